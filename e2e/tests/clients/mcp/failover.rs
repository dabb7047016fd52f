//! How `cairn mcp` behaves when the store is down, a member fails, or a response is lost.

use std::time::Duration;

use e2e::{Kind, Link, Member, Server};
use serde_json::{Value, json};

use super::{
    harness::{Fixture, McpInstance, finish_call, on_etcd_and_cairn, wait_until},
    store::StoreClient,
};

#[test]
fn unreachable_store_fails_calls_until_restart() {
    let mut fixture = Fixture::start(Kind::Cairn, &[]);
    fixture.server.kill();
    let mcp = fixture.add_mcp_instance(&["--command-timeout=1s"]);
    let error = mcp.expect_error("unavailable", "read", json!({"key": "k"}));
    assert_eq!(error["retry_after_ms"], 1000);
    assert!(
        error["message"]
            .as_str()
            .unwrap()
            .contains(fixture.server.url()),
        "{error}"
    );
    fixture.server.restart();
    wait_until("the store answers", || {
        mcp.try_call("read", json!({"key": "k"})).unwrap().is_ok()
    });
}

#[test]
fn wait_continues_on_another_member() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let members = ["a", "b", "c"].map(|name| Member::new(kind, name));
        let mut servers = Server::start_cluster(folder.path(), &members);
        let endpoints: Vec<&str> = servers.iter().map(Server::url).collect();
        // Long enough for a leader election on a busy machine.
        let mcp = McpInstance::start(
            folder.path(),
            &endpoints.join(","),
            &["--command-timeout=50s"],
        );

        let claim = mcp.expect_success(
            "claim",
            json!({"name": "n", "holder": "a", "ttl_seconds": 600}),
        );
        // A claim's token is the revision that wrote it.
        let waiting = mcp.begin_call(
            "wait",
            json!({"after_revision": claim["token"], "wait_seconds": 100}),
        );

        // Kill the member that serves the waiting call's watcher.
        let count_watchers = |server: &Server| StoreClient::new(server.url()).count_watchers();
        wait_until("the call waits", || {
            servers.iter().map(count_watchers).sum::<usize>() == 1
        });
        servers
            .iter_mut()
            .find(|server| count_watchers(server) == 1)
            .unwrap()
            .kill();

        // The claim is still held, and the waiting call reports the next write.
        mcp.expect_success("renew", json!({"handle": claim["handle"]}));
        let write =
            json!({"key": "k", "value": "v", "if_revision": 0, "idempotency_key": "only-once"});
        let written = mcp.expect_success("write", write);
        assert_eq!(
            finish_call(waiting).unwrap()["changes"][0]["revision"],
            written["revision"]
        );
    }
}

/// A text that a test puts into the request whose response must be lost.
const LOSS_MARKER: &str = "lose-the-response";

#[test]
#[ignore = "it waits for timeouts: make full SHARD=mcp"]
fn change_with_lost_response_applies_once() {
    on_etcd_and_cairn(&[], |fixture| {
        let relay = Link::to(&[fixture.server.url().to_owned()], Duration::ZERO);
        let mcp = McpInstance::start(
            fixture.folder.path(),
            &relay.endpoints(),
            &["--command-timeout=50s"],
        );
        // Calls a tool, loses the store's response, and breaks the connection. Asserts that the retry writes nothing
        // more at `changed_prefix`. Returns the call's result, and the revision of the first attempt's write.
        let call_losing_response = |tool: &str, changed_prefix: &str, arguments: Value| {
            let mod_revision = || {
                fixture
                    .store
                    .list(changed_prefix)
                    .first()
                    .map(|found| found.mod_revision())
            };
            let before = mod_revision();
            relay.lose_response_to(LOSS_MARKER);
            let call = mcp.begin_call(tool, arguments);
            wait_until("the change is applied", || mod_revision() != before);
            let revision = mod_revision();
            relay.close_connections();
            let result = finish_call(call);
            assert_eq!(mod_revision(), revision, "{tool}");
            (result, json!(revision))
        };

        // Claims, hand-overs and registrations recognize their own first attempt, and return a valid handle.
        let claim = json!({"name": "n", "holder": LOSS_MARKER, "ttl_seconds": 600});
        let (claimed, revision) = call_losing_response("claim", "mcp/claims/n", claim);
        let claimed = claimed.unwrap();
        assert_eq!(claimed["token"], revision);
        let hand_over = json!({"handle": claimed["handle"], "to": LOSS_MARKER});
        let (handed_over, revision) = call_losing_response("hand_over", "mcp/claims/n", hand_over);
        assert_eq!(handed_over.as_ref().unwrap()["token"], revision);
        mcp.expect_success("renew", json!({"handle": handed_over.unwrap()["handle"]}));
        let register = json!({"service": "s", "address": LOSS_MARKER});
        let (registered, _) = call_losing_response("register", "mcp/services/", register);
        mcp.expect_success("renew", json!({"handle": registered.unwrap()["handle"]}));

        // A write whose response is lost succeeds if it has an idempotency key. Otherwise its outcome is unknown.
        let write = json!({"key": "a", "value": LOSS_MARKER, "if_revision": 0, "idempotency_key": "only-once"});
        let (written, revision) = call_losing_response("write", "mcp/keys/a", write);
        assert_eq!(written.unwrap()["revision"], revision);
        let write = json!({"key": "b", "value": LOSS_MARKER, "if_revision": 0});
        let (written, _) = call_losing_response("write", "mcp/keys/b", write);
        assert_eq!(written.unwrap_err()["error"], "outcome_unknown");
    });
}
