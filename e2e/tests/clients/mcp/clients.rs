//! The official Python client runs the recipes, and the example of three agents.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
    time::Duration,
};

use e2e::{Kind, Process, programs};
use serde_json::json;

use super::harness::{Fixture, column};
use crate::clients::libraries::{fetch_pinned, install_python_packages, run};

/// How long a program may take on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(240);

const EXPECTED: &str = "\
leader: a
leader: then none b c
lock: the paused holder is fenced
lock: the balance is 2
queue: jobs done: 6
configuration: a stale write is a conflict
configuration: info became debug
registry: a:80 b:80
registry: gone: search/a:80
";

pub fn sources(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("clients")
        .join(name)
}

static ENVIRONMENT: LazyLock<PathBuf> = LazyLock::new(|| {
    fetch_pinned(
        &sources("mcp-python"),
        &["requirements.txt"],
        install_python_packages,
    )
});

pub fn python(program: &str) -> Command {
    let mut command = Command::new(ENVIRONMENT.join("venv/bin/python"));
    // -B keeps compiled files out of the tree, and without an environment no proxy is used.
    command
        .env_clear()
        .arg("-B")
        .arg(sources("mcp-python").join(program));
    command
}

#[test]
fn recipes_run_over_http_against_etcd() {
    let mut command = python("recipes.py");
    let fixture = Fixture::start(Kind::Etcd, &[]);
    command.arg(fixture.mcp.url());
    assert_eq!(run(command, fixture.folder.path(), TIMEOUT), EXPECTED);
}

#[test]
fn recipes_run_over_stdio_against_cairn() {
    let mut command = python("recipes.py");
    let fixture = Fixture::start(Kind::Cairn, &[]);
    command.arg(programs().join("cairn"));
    command.args(["mcp", "--endpoints", fixture.server.url()]);
    assert_eq!(run(command, fixture.folder.path(), TIMEOUT), EXPECTED);
}

#[test]
fn three_agents_survive_one_being_killed() {
    LazyLock::force(&ENVIRONMENT);
    let fixture = Fixture::start(Kind::Cairn, &[]);
    for n in 1..=6 {
        fixture.mcp.create(&format!("tasks/{n}"), &n.to_string());
    }
    let start = |name: &str, seconds: &str| {
        let log = fixture.folder.path().join(name);
        Process::spawn(
            python("agent.py"),
            &log,
            &[name, seconds, &fixture.mcp.url()],
            &[],
        )
    };

    let mut slow = start("a", "1000");
    slow.wait_for("working on 1");
    let mut others = [start("b", "0.2"), start("c", "0.2")];
    let second_result = json!({"key": "results/2", "after_revision": 0, "wait_seconds": 100});
    fixture.mcp.ok("wait", second_result);
    slow.kill();
    for agent in &mut others {
        assert!(agent.wait_end().success(), "{}", agent.log());
    }

    let results = fixture.mcp.ok("list", json!({"prefix": "results/"}));
    let results: Vec<String> =
        serde_json::from_value(column(&results["entries"], "value")).unwrap();
    assert_eq!(results.len(), 6);
    for (n, result) in (1..).zip(results) {
        assert!(
            ["b", "c"]
                .iter()
                .any(|agent| result == format!("{} by {agent}", n * n)),
            "{result}"
        );
    }
}
