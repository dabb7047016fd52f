//! The stdio transport: protocol versions with and without a handshake, cancellation, and how the process ends.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, channel},
};

use e2e::{Kind, client::LIMIT, process::signal, programs_folder};
use serde_json::{Value, json};

use super::harness::{
    Fixture, field_of_each, on_etcd_and_cairn, tool_call, tool_result, wait_until,
};

/// `cairn mcp` as the child of a client.
pub(super) struct StdioSession {
    child: Child,
    output_lines: Receiver<String>,
}

impl StdioSession {
    fn start(fixture: &Fixture) -> Self {
        Self::with_flags(fixture, &[])
    }

    fn with_flags(fixture: &Fixture, flags: &[&str]) -> Self {
        Self::with_arguments(&[&["mcp", "--endpoints", fixture.server.url()], flags].concat())
    }

    pub fn with_arguments(arguments: &[&str]) -> Self {
        let mut child = Command::new(programs_folder().join("cairn"))
            .args(arguments)
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, output_lines) = channel();
        std::thread::spawn(move || {
            output
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        Self {
            child,
            output_lines,
        }
    }

    fn send(&mut self, message: &Value) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{message}").unwrap();
    }

    /// Reads the next line of standard output, which must be JSON-RPC: logs belong on standard error.
    fn receive(&self) -> Value {
        let message: Value =
            serde_json::from_str(&self.output_lines.recv_timeout(LIMIT).unwrap()).unwrap();
        assert_eq!(message["jsonrpc"], "2.0", "{message}");
        message
    }

    fn call(&mut self, message: &Value) -> Value {
        self.send(message);
        self.receive()
    }

    pub fn begin_tool(&mut self, tool: &str, arguments: &Value) {
        self.send(&tool_call(tool, arguments.clone()));
    }

    pub fn call_tool(&mut self, tool: &str, arguments: &Value) -> Result<Value, Value> {
        self.begin_tool(tool, arguments);
        tool_result(&self.receive())
    }

    fn close_input(&mut self) {
        self.child.stdin = None;
    }

    fn assert_clean_exit(&mut self) {
        wait_until("the process exits", || {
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
    on_etcd_and_cairn(&[], |fixture| {
        let claim = json!({"name": "n", "holder": "a", "ttl_seconds": 600});
        for version in ["2024-11-05", "2025-03-26", "2025-06-18", "2025-11-25"] {
            // A client of an older version performs the handshake, and claims the name without `_meta`.
            let mut old_client = StdioSession::start(fixture);
            let client = json!({"name": "e2e", "version": "1"});
            let params =
                json!({"protocolVersion": version, "capabilities": {}, "clientInfo": client});
            let opened = old_client.call(
                &json!({"jsonrpc": "2.0", "id": 0, "method": "initialize", "params": params}),
            );
            assert_eq!(opened["result"]["protocolVersion"], version);
            old_client.send(&json!({"jsonrpc": "2.0", "method": "notifications/initialized"}));
            let mut call = tool_call("claim", claim.clone());
            call["params"].as_object_mut().unwrap().remove("_meta");
            let claimed = tool_result(&old_client.call(&call)).unwrap();

            // The newest version has no handshake. Its call is answered even if the input ends right after it.
            let mut new_client = StdioSession::start(fixture);
            new_client.send(&tool_call("release", json!({"handle": claimed["handle"]})));
            new_client.close_input();
            assert_eq!(
                tool_result(&new_client.receive()).unwrap()["released"],
                true
            );
            new_client.assert_clean_exit();
        }
    });
}

#[test]
fn waiting_claim_ends_on_cancel_signal_or_eof() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let claim = json!({"name": "n", "holder": "a", "ttl_seconds": 600, "wait_seconds": 300});
    fixture.mcp.expect_success("claim", claim.clone());
    let begin_waiting_claim = || {
        let mut session = StdioSession::start(&fixture);
        session.send(&tool_call("claim", claim.clone()));
        // A claim that waits has a watcher in the store.
        fixture.store.wait_for_watchers(1);
        session
    };

    // A cancelled call (with the default ID 1) stops watching and gets no response. The session stays usable.
    let mut cancelled_session = begin_waiting_claim();
    cancelled_session.send(
        &json!({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 1}}),
    );
    fixture.store.wait_for_watchers(0);
    let mut read = tool_call("read", json!({"key": "k"}));
    read["id"] = json!(2);
    assert_eq!(cancelled_session.call(&read)["id"], 2);

    // SIGINT ends the process cleanly.
    let mut interrupted_session = begin_waiting_claim();
    signal(interrupted_session.child.id(), "INT");
    interrupted_session.assert_clean_exit();
    fixture.store.wait_for_watchers(0);

    // At the end of the input, the waiting call fails and the process exits.
    let mut closed_session = begin_waiting_claim();
    closed_session.close_input();
    assert_eq!(
        tool_result(&closed_session.receive()).unwrap_err()["error"],
        "unavailable"
    );
    closed_session.assert_clean_exit();

    // The process also exits cleanly if the input ends before any request.
    let mut unused = StdioSession::start(&fixture);
    unused.close_input();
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
        tool_result(&StdioSession::with_flags(&fixture, flags).call(call))
    };

    // A repeat in the same process gets the same claim. Another process counts as another agent, and is refused.
    let mut first = StdioSession::start(&fixture);
    let claimed = tool_result(&first.call(&claim("first-job"))).unwrap();
    assert_eq!(tool_result(&first.call(&claim("first-job"))), Ok(claimed));
    let refusal = in_new_process(&[], &claim("first-job")).unwrap_err();
    assert!(
        refusal["error"] == "held" && refusal["next"].to_string().contains("--caller-id"),
        "{refusal}"
    );

    // An application that starts a process for each call can give it a caller ID, so that repeats are recognized.
    let claim_as = |caller_id_flag| in_new_process(&[caller_id_flag], &claim("second-job"));
    let claimed = claim_as("--caller-id=a").unwrap();
    assert_eq!(claim_as("--caller-id=a"), Ok(claimed));
    assert_eq!(claim_as("--caller-id=b").unwrap_err()["error"], "held");

    // A repeated write is recognized across processes even without a caller ID.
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
    tool_result(&session.call(&read)).unwrap();

    // An oversized line and a line that is not JSON may get error responses. The next call, with ID 2, must succeed.
    session.send(&tool_call("read", json!({"key": "k".repeat(512 << 10)})));
    writeln!(session.child.stdin.as_mut().unwrap(), "{{ no JSON").unwrap();
    read["id"] = json!(2);
    let mut response = session.call(&read);
    while response["id"] != 2 {
        assert!(response["error"].is_object(), "{response}");
        response = session.receive();
    }
    tool_result(&response).unwrap();
}

#[test]
#[ignore = "it waits for a lease: make full SHARD=mcp"]
fn claim_is_renewed_while_its_agent_is_connected() {
    on_etcd_and_cairn(&[], |fixture| {
        let start = |id: &str| StdioSession::with_flags(fixture, &["--caller-id", id]);
        let claim = |agent: &mut StdioSession, name: &str, ttl_seconds: i64, hold_seconds: i64| {
            let arguments = json!({"name": name, "holder": "a", "ttl_seconds": ttl_seconds, "hold_seconds": hold_seconds});
            agent.call_tool("claim", &arguments).unwrap()
        };
        let my_claims = |agent: &mut StdioSession| {
            agent.call_tool("my_claims", &json!({})).unwrap()["claims"].clone()
        };
        let is_held = |name: &str| !fixture.store.list(&format!("mcp/claims/{name}")).is_empty();

        // Only the claim with a long hold outlasts the two that begin after it.
        let mut agent = start("one");
        let held = claim(&mut agent, "held", 5, 600);
        claim(&mut agent, "short hold", 5, 2);
        claim(&mut agent, "no hold", 6, 0);
        wait_until("two claims expire", || {
            // A listing prolongs no hold.
            my_claims(&mut agent);
            !is_held("short hold") && !is_held("no hold")
        });
        assert_eq!(
            field_of_each(&my_claims(&mut agent), "handle"),
            json!([held["handle"]])
        );

        // A new process of that agent recovers the handle and renews it. Another agent with the same name does not.
        agent = start("one");
        assert_eq!(my_claims(&mut agent)[0]["hold_seconds"], 600);
        assert_eq!(my_claims(&mut start("two")), json!([]));
        claim(&mut agent, "timer", 6, 0);
        wait_until("the timer expires", || !is_held("timer"));
        assert!(is_held("held"));
        drop(agent);
        wait_until("the claim expires", || !is_held("held"));

        // A model that sets nothing gets an hour. Over HTTP no connection shows that it lives.
        let plain = |name| json!({"name": name, "holder": "a"});
        assert_eq!(
            start("one").call_tool("claim", &plain("x")).unwrap()["hold_seconds"],
            3600
        );
        assert_eq!(
            fixture.mcp.expect_success("claim", plain("y"))["hold_seconds"],
            0
        );
        fixture
            .mcp
            .expect_error("invalid_argument", "my_claims", json!({}));
        let own = fixture
            .mcp
            .expect_success("my_claims", json!({"holder": "a"}));
        assert_eq!(field_of_each(&own["claims"], "name"), json!(["y"]));
    });
}
