//! The official Python MCP client runs the example programs in `clients/mcp-python`.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use e2e::{Kind, Process, programs_folder, tool};
use serde_json::json;

use super::harness::{Fixture, SECRET, field_of_each};
use crate::clients::libraries::run;

/// How long a program may take on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(240);

/// Where the programs find the secret of a URL.
const SECRET_VARIABLE: &str = "CAIRN_MCP_SECRET";

/// The output of `recipes.py`.
const RECIPES_OUTPUT: &str = "\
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

pub fn client_sources_folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("clients")
        .join(name)
}

/// The command that runs a program of `clients/mcp-python`.
pub fn python(program: &str) -> Command {
    let mut command = Command::new(tool("clients/mcp-python").join("venv/bin/python"));
    // -B keeps compiled files out of the source tree. Clearing the variables makes sure that no HTTP proxy is used.
    command
        .env_clear()
        .arg("-B")
        .arg(client_sources_folder("mcp-python").join(program));
    command
}

#[test]
fn recipes_run_over_http_against_etcd() {
    let mut command = python("recipes.py");
    let fixture = Fixture::start(Kind::Etcd, &[]);
    command.arg(fixture.mcp.url()).env(SECRET_VARIABLE, SECRET);
    assert_eq!(run(command, fixture.folder.path(), TIMEOUT), RECIPES_OUTPUT);
}

#[test]
fn recipes_run_over_stdio_against_cairn() {
    let mut command = python("recipes.py");
    let fixture = Fixture::start(Kind::Cairn, &[]);
    command.arg(programs_folder().join("cairn"));
    command.args(["mcp", "--endpoints", fixture.server.url()]);
    assert_eq!(run(command, fixture.folder.path(), TIMEOUT), RECIPES_OUTPUT);
}

#[test]
#[ignore = "it starts three agents, and waits for a lease: make full SHARD=mcp"]
fn three_agents_survive_one_being_killed() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    // Six tasks. An agent claims a task, works for `work_seconds`, and writes the square of the task's number.
    for n in 1..=6 {
        fixture
            .mcp
            .create_key(&format!("tasks/{n}"), &n.to_string());
    }
    let start_agent = |name: &str, work_seconds: &str| {
        let log = fixture.folder.path().join(name);
        Process::spawn(
            python("agent.py"),
            &log,
            &[name, work_seconds, &fixture.mcp.url()],
            &[(SECRET_VARIABLE, SECRET)],
        )
    };

    // Agent a takes task 1 and never finishes it. It is killed once the others have completed task 2.
    let mut slow = start_agent("a", "1000");
    slow.wait_for("working on 1");
    let mut others = [start_agent("b", "0.2"), start_agent("c", "0.2")];
    let wait_for_task_2 = json!({"key": "results/2", "after_revision": 0, "wait_seconds": 100});
    fixture.mcp.expect_success("wait", wait_for_task_2);
    slow.kill();
    for agent in &mut others {
        assert!(agent.wait_for_exit().success(), "{}", agent.log());
    }

    // Each of the six results is the square of its task's number. None comes from the killed agent a.
    let results = fixture
        .mcp
        .expect_success("list", json!({"prefix": "results/"}));
    let results: Vec<String> =
        serde_json::from_value(field_of_each(&results["entries"], "value")).unwrap();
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
