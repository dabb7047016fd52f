//! The stdio transport: both lifecycles, cancellation, and the ways in which the process ends.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, channel},
};

use e2e::{Kind, client::LIMIT, process::signal, programs};
use serde_json::{Value, json};

use super::harness::{Fixture, on_both_stores, outcome, tool_call, until};

/// `cairn mcp` as the child of a client.
struct StdioSession {
    child: Child,
    lines: Receiver<String>,
}

impl StdioSession {
    fn start(fixture: &Fixture) -> Self {
        Self::with_flags(fixture, &[])
    }

    fn with_flags(fixture: &Fixture, flags: &[&str]) -> Self {
        let mut child = Command::new(programs().join("cairn"))
            .args(["mcp", "--endpoints", fixture.server.url()])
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

    fn call(&mut self, message: &Value) -> Value {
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

impl Drop for StdioSession {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn every_protocol_version_claims_and_releases() {
    on_both_stores(&[], |fixture| {
        let claim = json!({"name": "n", "holder": "a", "ttl_seconds": 600});
        for version in ["2024-11-05", "2025-03-26", "2025-06-18", "2025-11-25"] {
            let mut old = StdioSession::start(fixture);
            let client = json!({"name": "e2e", "version": "1"});
            let params =
                json!({"protocolVersion": version, "capabilities": {}, "clientInfo": client});
            let opened = old.call(
                &json!({"jsonrpc": "2.0", "id": 0, "method": "initialize", "params": params}),
            );
            assert_eq!(opened["result"]["protocolVersion"], version);
            old.send(&json!({"jsonrpc": "2.0", "method": "notifications/initialized"}));
            let mut call = tool_call("claim", claim.clone());
            call["params"].as_object_mut().unwrap().remove("_meta");
            let claimed = outcome(&old.call(&call)).unwrap();

            // The newest version has no handshake. A call is answered even if the input ends behind it.
            let mut new = StdioSession::start(fixture);
            new.send(&tool_call("release", json!({"handle": claimed["handle"]})));
            new.child.stdin = None;
            assert_eq!(outcome(&new.receive()).unwrap()["released"], true);
            new.assert_clean_exit();
        }
    });
}

#[test]
fn waiting_claim_ends_on_cancel_signal_or_eof() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let claim = json!({"name": "n", "holder": "a", "ttl_seconds": 600, "wait_seconds": 300});
    fixture.mcp.ok("claim", claim.clone());
    let begin_waiting_claim = || {
        let mut session = StdioSession::start(&fixture);
        session.send(&tool_call("claim", claim.clone()));
        fixture.store.wait_for_watchers(1);
        session
    };
    let mut cancelled = begin_waiting_claim();
    cancelled.send(
        &json!({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 1}}),
    );
    fixture.store.wait_for_watchers(0);
    let mut read = tool_call("read", json!({"key": "k"}));
    read["id"] = json!(2);
    assert_eq!(cancelled.call(&read)["id"], 2);

    let mut interrupted = begin_waiting_claim();
    signal(interrupted.child.id(), "INT");
    interrupted.assert_clean_exit();
    fixture.store.wait_for_watchers(0);

    let mut closed = begin_waiting_claim();
    closed.child.stdin = None;
    assert_eq!(
        outcome(&closed.receive()).unwrap_err()["error"],
        "unavailable"
    );
    closed.assert_clean_exit();

    let mut unused = StdioSession::start(&fixture);
    unused.child.stdin = None;
    unused.assert_clean_exit();
}

#[test]
fn agents_with_same_idempotency_key_get_separate_claims() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let claim = |name| {
        let arguments = json!({"name": name, "holder": "assistant", "ttl_seconds": 600, "idempotency_key": name});
        tool_call("claim", arguments)
    };
    let in_new_process = |flags: &[&str], call: &Value| {
        outcome(&StdioSession::with_flags(&fixture, flags).call(call))
    };
    let mut first = StdioSession::start(&fixture);
    let claimed = outcome(&first.call(&claim("first-job"))).unwrap();
    assert_eq!(outcome(&first.call(&claim("first-job"))), Ok(claimed));
    let held = in_new_process(&[], &claim("first-job")).unwrap_err();
    assert!(
        held["error"] == "held" && held["next"].to_string().contains("--caller-id"),
        "{held}"
    );

    // A host that starts a process for each call.
    let claim_as = |id| in_new_process(&[id], &claim("second-job"));
    let claimed = claim_as("--caller-id=a").unwrap();
    assert_eq!(claim_as("--caller-id=a"), Ok(claimed));
    assert_eq!(claim_as("--caller-id=b").unwrap_err()["error"], "held");
    let write = json!({"key": "k", "value": "v", "if_revision": 0, "idempotency_key": "the-write"});
    let write = tool_call("write", write);
    let written = in_new_process(&[], &write).unwrap();
    assert_eq!(in_new_process(&[], &write), Ok(written));
}

#[test]
fn oversized_or_invalid_line_keeps_session_open() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let mut session = StdioSession::start(&fixture);
    let mut read = tool_call("read", json!({"key": "k"}));
    outcome(&session.call(&read)).unwrap();
    session.send(&tool_call("read", json!({"key": "k".repeat(512 << 10)})));
    writeln!(session.child.stdin.as_mut().unwrap(), "{{ no JSON").unwrap();
    read["id"] = json!(2);
    let mut response = session.call(&read);
    while response["id"] != 2 {
        assert!(response["error"].is_object(), "{response}");
        response = session.receive();
    }
    outcome(&response).unwrap();
}
