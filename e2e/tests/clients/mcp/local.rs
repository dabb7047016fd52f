//! `cairn mcp --data-dir`: agents that start and share a store, with the configurations of the manual.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use e2e::{Kind, Server, process::signal, programs_folder, root, tool};
use serde_json::json;

use super::{
    clients::{TIMEOUT, client_sources_folder},
    harness::wait_until,
    stdio::StdioSession,
};
use crate::{
    clients::libraries::run,
    commands::inspect::{Ended, cairn},
};

/// Stops the store in this folder when it is dropped. Drop its agents first, or they start it again.
struct LocalStore(PathBuf);

impl LocalStore {
    fn pid(&self) -> Option<u32> {
        fs::read_to_string(self.0.join("store.pid"))
            .ok()?
            .trim()
            .parse()
            .ok()
    }
}

impl Drop for LocalStore {
    fn drop(&mut self) {
        // The file stays when the store ends.
        let runs_here = |pid: &u32| {
            fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|folder| folder == self.0)
        };
        self.pid()
            .filter(runs_here)
            .inspect(|pid| signal(*pid, "KILL"));
    }
}

#[test]
fn agents_share_a_store_that_outlives_them() {
    let folder = tempfile::tempdir().unwrap();
    let store = LocalStore(folder.path().join("a new/store"));
    let start = || StdioSession::with_arguments(&["mcp", "--data-dir", store.0.to_str().unwrap()]);

    // Two agents start at once, and share ten jobs.
    let [mut producer, second] = [start(), start()];
    for number in 0..10 {
        let add = json!({"queue": "q", "payload": number.to_string()});
        producer.call_tool("add_job", &add).unwrap();
    }
    let work = |mut agent: StdioSession| {
        let mut payloads = Vec::new();
        while let Some(job) = agent
            .call_tool("take_job", &json!({"queue": "q", "holder": "h"}))
            .unwrap()
            .get("job")
        {
            agent
                .call_tool("complete_job", &json!({"handle": job["handle"]}))
                .unwrap();
            payloads.push(job["payload"].as_str().unwrap().to_owned());
        }
        assert!(payloads.is_sorted(), "{payloads:?}");
        payloads
    };
    let workers = [producer, second].map(|agent| thread::spawn(move || work(agent)));
    let mut payloads = workers.map(|worker| worker.join().unwrap()).concat();
    payloads.sort();
    assert_eq!(payloads.concat(), "0123456789");

    // Both agents were killed. The store still serves, and only this user reaches it.
    let first_pid = store.pid().unwrap();
    let socket = store.0.join("store.sock");
    Ended::of(&mut cairn(
        &format!("unix://{}", socket.display()),
        "ls mcp/jobs/q/",
    ))
    .assert(0, &["10", "done/"]);
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o077, 0);

    // An agent starts it again when it dies.
    let mut agent = start();
    let list = json!({"space": "jobs", "prefix": "q/done/"});
    agent.call_tool("list", &list).unwrap();
    assert_eq!(store.pid(), Some(first_pid));
    signal(first_pid, "KILL");
    wait_until("a new store runs", || {
        store.pid().is_some_and(|pid| pid != first_pid) && agent.call_tool("list", &list).is_ok()
    });
    let entries = &agent.call_tool("list", &list).unwrap()["entries"];
    assert_eq!(entries.as_array().unwrap().len(), 10);

    // A store without its folder would grant claims beside the next one.
    let working_folder = PathBuf::from(format!("/proc/{}/cwd", store.pid().unwrap()));
    fs::rename(&store.0, folder.path().join("moved")).unwrap();
    let _moved = LocalStore(folder.path().join("moved"));
    wait_until("the store ends", || !working_folder.exists());
}

#[test]
fn unusable_data_dir_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let _server = Server::start(Kind::Cairn, folder.path(), &[]);
    let assert_refused = |name: &str, expected| {
        let line = format!("mcp --data-dir {}", folder.path().join(name).display());
        Ended::of(&mut cairn("127.0.0.1:1", &line)).assert(1, &[expected]);
    };

    assert_refused(&"x".repeat(100), "shorter --data-dir");
    // The store listens for a moment before it finds its data in use. Only some agents look at that moment.
    for _ in 0..20 {
        assert_refused("data", "use --endpoints");
    }
}

#[test]
#[ignore = "needs 500 MB of SDKs: make full SHARD=mcp"]
fn hosts_run_the_configurations_of_the_manual() {
    let sources = client_sources_folder("mcp-hosts");
    let programs = tool("clients/mcp-hosts").join("venv/bin");
    let folder = tempfile::tempdir().unwrap();
    let _store = LocalStore(folder.path().join(".local/share/cairn"));
    let run_program = |program: &Path, arguments: &[&str], last: &[PathBuf]| {
        let mut command = Command::new(program);
        let path = format!("{}:/usr/bin:/bin", programs_folder().display());
        command
            .args(arguments)
            .args(last)
            .current_dir(folder.path());
        command
            .env_clear()
            .env("HOME", folder.path())
            .env("PATH", path);
        run(command, folder.path(), TIMEOUT)
    };

    let script = [sources.join("hosts.py")];
    run_program(&programs.join("ruff"), &["check", "--no-cache"], &script);
    run_program(&programs.join("mypy"), &["--strict"], &script);
    // The SDKs get a network namespace of their own, so they cannot call home. The ports of the page are free there.
    let page = root().join("docs/applications/mcp.md");
    let files = [programs.join("python"), script[0].clone(), page];
    let output = run_program(Path::new("/usr/bin/unshare"), &["--net"], &files);
    assert_eq!(
        output,
        "mcpServers: 1\nservers: 2\nmcp_servers: 3\nOpenAI: 4\nClaude: connected\n\
         over HTTP, mcp_servers: 5\nover HTTP, OpenAI: 6\nover HTTP, Claude: connected\n"
    );
}
