//! The stdio transport: both lifecycles, cancellation, and the ways in which the process ends.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, channel},
};

use e2e::{Kind, client::LIMIT, process::signal, programs};
use serde_json::{Value, json};

use super::harness::{Site, on_both, outcome, tool_call, until};

/// `cairn mcp` as the child of a client.
struct Piped {
    child: Child,
    lines: Receiver<String>,
}

impl Piped {
    fn start(site: &Site) -> Self {
        Self::with_flags(site, &[])
    }

    fn with_flags(site: &Site, flags: &[&str]) -> Self {
        let mut child = Command::new(programs().join("cairn"))
            .args(["mcp", "--endpoints", site.server.url()])
            .args(flags)
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            output
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        Self { child, lines }
    }

    fn send(&mut self, message: &Value) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{message}").unwrap();
    }

    /// Each line must be JSON-RPC: logs belong on standard error.
    fn receive(&self) -> Value {
        let message: Value =
            serde_json::from_str(&self.lines.recv_timeout(LIMIT).unwrap()).unwrap();
        assert_eq!(message["jsonrpc"], "2.0", "{message}");
        message
    }

    fn ask(&mut self, message: &Value) -> Value {
        self.send(message);
        self.receive()
    }

    fn assert_clean_exit(&mut self) {
        until("the process exits", || {
            self.child.try_wait().unwrap().is_some()
        });
        assert_eq!(self.child.wait().unwrap().code(), Some(0));
    }
}

impl Drop for Piped {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn each_version_of_the_specification_can_claim_and_release() {
    on_both(&[], |site| {
        let claim = json!({"name": "n", "holder": "a", "ttl_seconds": 600});
        for version in ["2024-11-05", "2025-03-26", "2025-06-18", "2025-11-25"] {
            let mut old = Piped::start(site);
            let client = json!({"name": "e2e", "version": "1"});
            let params =
                json!({"protocolVersion": version, "capabilities": {}, "clientInfo": client});
            let opened = old
                .ask(&json!({"jsonrpc": "2.0", "id": 0, "method": "initialize", "params": params}));
            assert_eq!(opened["result"]["protocolVersion"], version);
            old.send(&json!({"jsonrpc": "2.0", "method": "notifications/initialized"}));
            let mut call = tool_call("claim", claim.clone());
            call["params"].as_object_mut().unwrap().remove("_meta");
            let claimed = outcome(&old.ask(&call)).unwrap();

            // The newest version has no handshake. A call is answered even if the input ends behind it.
            let mut new = Piped::start(site);
            new.send(&tool_call("release", json!({"handle": claimed["handle"]})));
            new.child.stdin = None;
            assert_eq!(outcome(&new.receive()).unwrap()["released"], true);
            new.assert_clean_exit();
        }
    });
}

#[test]
fn a_waiting_claim_ends_with_a_cancellation_a_signal_or_the_input() {
    let site = Site::start(Kind::Cairn, &[]);
    let claim = json!({"name": "n", "holder": "a", "ttl_seconds": 600, "wait_seconds": 300});
    site.mcp.ok("claim", claim.clone());
    let begin = || {
        let mut piped = Piped::start(&site);
        piped.send(&tool_call("claim", claim.clone()));
        site.store.wait_for_watchers(1);
        piped
    };
    let mut cancelled = begin();
    cancelled.send(
        &json!({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 1}}),
    );
    site.store.wait_for_watchers(0);
    let mut read = tool_call("read", json!({"key": "k"}));
    read["id"] = json!(2);
    assert_eq!(cancelled.ask(&read)["id"], 2);

    let mut interrupted = begin();
    signal(interrupted.child.id(), "INT");
    interrupted.assert_clean_exit();
    site.store.wait_for_watchers(0);

    let mut closed = begin();
    closed.child.stdin = None;
    assert_eq!(
        outcome(&closed.receive()).unwrap_err()["error"],
        "unavailable"
    );
    closed.assert_clean_exit();

    let mut unused = Piped::start(&site);
    unused.child.stdin = None;
    unused.assert_clean_exit();
}

#[test]
fn two_agents_with_one_idempotency_key_do_not_share_a_claim() {
    let site = Site::start(Kind::Cairn, &[]);
    let claim = |name| {
        let arguments = json!({"name": name, "holder": "assistant", "ttl_seconds": 600, "idempotency_key": name});
        tool_call("claim", arguments)
    };
    let in_new_process =
        |flags: &[&str], call: &Value| outcome(&Piped::with_flags(&site, flags).ask(call));
    let mut first = Piped::start(&site);
    let claimed = outcome(&first.ask(&claim("first-job"))).unwrap();
    assert_eq!(outcome(&first.ask(&claim("first-job"))), Ok(claimed));
    let held = in_new_process(&[], &claim("first-job")).unwrap_err();
    assert!(
        held["error"] == "held" && held["next"].to_string().contains("--caller-id"),
        "{held}"
    );

    // A host that starts a process for each call.
    let of = |id| in_new_process(&[id], &claim("second-job"));
    let claimed = of("--caller-id=a").unwrap();
    assert_eq!(of("--caller-id=a"), Ok(claimed));
    assert_eq!(of("--caller-id=b").unwrap_err()["error"], "held");
    let write = json!({"key": "k", "value": "v", "if_revision": 0, "idempotency_key": "the-write"});
    let write = tool_call("write", write);
    let written = in_new_process(&[], &write).unwrap();
    assert_eq!(in_new_process(&[], &write), Ok(written));
}

#[test]
fn a_line_that_is_too_long_or_not_json_does_not_end_the_session() {
    let site = Site::start(Kind::Cairn, &[]);
    let mut piped = Piped::start(&site);
    let mut read = tool_call("read", json!({"key": "k"}));
    outcome(&piped.ask(&read)).unwrap();
    piped.send(&tool_call("read", json!({"key": "k".repeat(512 << 10)})));
    writeln!(piped.child.stdin.as_mut().unwrap(), "{{ no JSON").unwrap();
    read["id"] = json!(2);
    let mut response = piped.ask(&read);
    while response["id"] != 2 {
        assert!(response["error"].is_object(), "{response}");
        response = piped.receive();
    }
    outcome(&response).unwrap();
}
