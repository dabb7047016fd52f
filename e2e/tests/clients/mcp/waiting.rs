//! The tools that block: `wait`, and `claim` with `wait_seconds`.

use e2e::Kind;
use serde_json::{Value, json};

use super::{
    harness::{Fixture, field_of_each, finish_call, on_etcd_and_cairn},
    store::NO_LEASE,
};

#[test]
fn wait_reports_changes_once_in_order() {
    on_etcd_and_cairn(&["--allow-delete"], |fixture| {
        let mcp = &fixture.mcp;
        let wait_arguments = |after: &Value, seconds: u32| json!({"prefix": "a/", "after_revision": after, "wait_seconds": seconds});

        // A waiting call ignores a key outside its prefix, and returns the first change inside it.
        let start_revision = mcp.expect_success("list", json!({}))["store_revision"].clone();
        let waiting = mcp.begin_call("wait", wait_arguments(&start_revision, 100));
        fixture.store.wait_for_watchers(1);
        mcp.create_key("other", "");
        let created_revision = mcp.create_key("a/1", "one");
        let first = finish_call(waiting).unwrap();
        let expected =
            json!([{"key": "a/1", "value": "one", "revision": created_revision, "deleted": false}]);
        assert_eq!(
            first,
            json!({"changes": expected, "store_revision": created_revision})
        );

        // Changes that happen while no call waits are returned by the next call, and only once.
        mcp.create_key("a/2", "two");
        mcp.expect_success(
            "delete",
            json!({"key": "a/1", "if_revision": created_revision, "confirm": true}),
        );
        let second = mcp.expect_success("wait", wait_arguments(&created_revision, 0));
        assert_eq!(
            field_of_each(&second["changes"], "key"),
            json!(["a/2", "a/1"])
        );
        assert_eq!(
            field_of_each(&second["changes"], "deleted"),
            json!([false, true])
        );
        let none = json!({"changes": [], "store_revision": second["store_revision"]});
        assert_eq!(
            mcp.expect_success("wait", wait_arguments(&second["store_revision"], 0)),
            none
        );

        // A wait without changes (1 s) returns the newest revision, so the next wait is not hit by a compaction.
        let newest = fixture.store.put(&["outside"], b"", NO_LEASE);
        let quiet = mcp.expect_success("wait", wait_arguments(&second["store_revision"], 1));
        assert_eq!(quiet, json!({"changes": [], "store_revision": newest}));
        fixture.store.compact(newest);
        mcp.expect_success("wait", wait_arguments(&quiet["store_revision"], 0));

        // A compacted revision, or one in the future, requires a new list.
        let compacted = mcp.expect_error("resync", "wait", wait_arguments(&created_revision, 100));
        assert!(compacted["next"].as_str().unwrap().contains("list"));
        mcp.expect_error("resync", "wait", wait_arguments(&json!(newest + 1000), 100));
    });
}

#[test]
fn wait_never_splits_revision() {
    on_etcd_and_cairn(&[], |fixture| {
        // Write 60 revisions of 3 × 15 KiB. Together they exceed one watch fragment, and only one fits into a result.
        let value = vec![b'v'; 15 << 10];
        let mut revisions = Vec::new();
        for _ in 0..60 {
            revisions.push(fixture.store.put(
                &["mcp/keys/a", "mcp/keys/b", "mcp/keys/c"],
                &value,
                NO_LEASE,
            ));
        }
        // The last revision is too large for an answer.
        let six_keys = ["0", "1", "2", "3", "4", "5"].map(|n| format!("mcp/keys/{n}"));
        fixture
            .store
            .put(&six_keys.each_ref().map(String::as_str), &value, NO_LEASE);

        // Each result has exactly one whole revision.
        let mut after = json!(0);
        for revision in revisions {
            let answer = fixture
                .mcp
                .expect_success("wait", json!({"after_revision": after}));
            assert_eq!(
                field_of_each(&answer["changes"], "revision"),
                json!(vec![revision; 3])
            );
            after = answer["store_revision"].clone();
        }
        // The revision with six keys is returned whole too, but without its values.
        let answer = fixture
            .mcp
            .expect_success("wait", json!({"after_revision": after}));
        assert_eq!(
            field_of_each(&answer["changes"], "omitted_bytes"),
            json!(vec![value.len(); 6])
        );
    });
}

#[test]
fn waiting_claim_succeeds_after_release_or_expiry() {
    on_etcd_and_cairn(&[], |fixture| {
        let mcp = &fixture.mcp;
        let claim = |holder: &str, ttl: u32, wait: u32| json!({"name": "n", "holder": holder, "ttl_seconds": ttl, "wait_seconds": wait});
        // The arguments are holder, TTL and wait, in seconds. A short wait for a held claim times out.
        let first = mcp.expect_success("claim", claim("a", 600, 0));
        mcp.expect_error("held", "claim", claim("b", 600, 1));
        fixture.store.wait_for_watchers(0);

        // A waiting claim succeeds on a release. The next one succeeds when that claim's two seconds have expired.
        let waiting = mcp.begin_call("claim", claim("b", 2, 100));
        fixture.store.wait_for_watchers(1);
        mcp.expect_success("release", json!({"handle": first["handle"]}));
        let second = finish_call(waiting).unwrap();
        let third = mcp.expect_success("claim", claim("c", 600, 100));
        assert!(third["token"].as_i64() > second["token"].as_i64());
        mcp.expect_error("lost", "renew", json!({"handle": second["handle"]}));
    });
}

#[test]
fn wait_ends_on_disconnect_cancel_or_shutdown() {
    let mut fixture = Fixture::start(Kind::Cairn, &[]);
    let claim = json!({"name": "n", "holder": "a", "ttl_seconds": 600, "wait_seconds": 300});
    fixture.mcp.expect_success("claim", claim.clone());

    // A client that disconnects ends its waiting call, and the watcher in the store with it.
    let abandoned = fixture.mcp.begin_call("claim", claim.clone());
    fixture.store.wait_for_watchers(1);
    drop(abandoned);
    fixture.store.wait_for_watchers(0);

    // MCP versions before 2026-07-28 cancel with a notification instead, and leave the request open.
    let cancelled = fixture.mcp.begin_call("claim", claim.clone());
    fixture.store.wait_for_watchers(1);
    fixture.mcp.cancel();
    assert_eq!(finish_call(cancelled).unwrap_err()["error"], "unavailable");
    fixture.store.wait_for_watchers(0);

    // A waiting call does not keep the instance from shutting down.
    let _waiting = fixture.mcp.begin_call("claim", claim);
    fixture.store.wait_for_watchers(1);
    fixture.mcp.process.signal("TERM");
    assert!(fixture.mcp.process.wait_for_exit().success());
    fixture.store.wait_for_watchers(0);
}
