//! `wait`, and `claim` with a wait.

use e2e::Kind;
use serde_json::{Value, json};

use super::harness::{Fixture, column, finish_call, on_both_stores};

#[test]
fn wait_reports_changes_once_in_order() {
    on_both_stores(&["--allow-delete"], |fixture| {
        let mcp = &fixture.mcp;
        let wait = |after: &Value, seconds: u32| json!({"prefix": "a/", "after_revision": after, "wait_seconds": seconds});
        let start = mcp.ok("list", json!({}))["store_revision"].clone();
        let waiting = mcp.begin_call("wait", wait(&start, 100));
        fixture.store.wait_for_watchers(1);
        mcp.create("other", "");
        let created = mcp.create("a/1", "one");
        let first = finish_call(waiting).unwrap();
        let expected =
            json!([{"key": "a/1", "value": "one", "revision": created, "deleted": false}]);
        assert_eq!(
            first,
            json!({"changes": expected, "store_revision": created})
        );

        // These happen while no call waits.
        mcp.create("a/2", "two");
        mcp.ok(
            "delete",
            json!({"key": "a/1", "if_revision": created, "confirm": true}),
        );
        let second = mcp.ok("wait", wait(&created, 0));
        assert_eq!(column(&second["changes"], "key"), json!(["a/2", "a/1"]));
        assert_eq!(column(&second["changes"], "deleted"), json!([false, true]));
        let none = json!({"changes": [], "store_revision": second["store_revision"]});
        assert_eq!(mcp.ok("wait", wait(&second["store_revision"], 0)), none);

        // A quiet prefix stays ahead of compaction.
        let newest = fixture.store.put(&["outside"], b"", 0);
        let quiet = mcp.ok("wait", wait(&second["store_revision"], 1));
        assert_eq!(quiet, json!({"changes": [], "store_revision": newest}));
        fixture.store.compact(newest);
        mcp.ok("wait", wait(&quiet["store_revision"], 0));
        let compacted = mcp.fails("resync", "wait", wait(&created, 100));
        assert!(compacted["next"].as_str().unwrap().contains("list"));
        mcp.fails("resync", "wait", wait(&json!(newest + 1000), 100));
    });
}

#[test]
fn wait_never_splits_revision() {
    on_both_stores(&[], |fixture| {
        // More than one fragment of the store, in revisions of which only one fits in an answer.
        let value = vec![b'v'; 15 << 10];
        let mut revisions = Vec::new();
        for _ in 0..60 {
            revisions.push(fixture.store.put(
                &["mcp/keys/a", "mcp/keys/b", "mcp/keys/c"],
                &value,
                0,
            ));
        }
        let six_keys = ["0", "1", "2", "3", "4", "5"].map(|n| format!("mcp/keys/{n}"));
        fixture
            .store
            .put(&six_keys.each_ref().map(String::as_str), &value, 0);
        let mut after = json!(0);
        for revision in revisions {
            let answer = fixture.mcp.ok("wait", json!({"after_revision": after}));
            assert_eq!(
                column(&answer["changes"], "revision"),
                json!(vec![revision; 3])
            );
            after = answer["store_revision"].clone();
        }
        let answer = fixture.mcp.ok("wait", json!({"after_revision": after}));
        assert_eq!(
            column(&answer["changes"], "omitted_bytes"),
            json!(vec![value.len(); 6])
        );
    });
}

#[test]
fn waiting_claim_succeeds_after_release_or_expiry() {
    on_both_stores(&[], |fixture| {
        let mcp = &fixture.mcp;
        let claim = |holder: &str, ttl: u32, wait: u32| json!({"name": "n", "holder": holder, "ttl_seconds": ttl, "wait_seconds": wait});
        let first = mcp.ok("claim", claim("a", 600, 0));
        mcp.fails("held", "claim", claim("b", 600, 1));
        fixture.store.wait_for_watchers(0);
        let waiting = mcp.begin_call("claim", claim("b", 2, 100));
        fixture.store.wait_for_watchers(1);
        mcp.ok("release", json!({"handle": first["handle"]}));
        let second = finish_call(waiting).unwrap();
        let third = mcp.ok("claim", claim("c", 600, 100));
        assert!(third["token"].as_i64() > second["token"].as_i64());
        mcp.fails("lost", "renew", json!({"handle": second["handle"]}));
    });
}

#[test]
fn wait_ends_on_disconnect_cancel_or_shutdown() {
    let mut fixture = Fixture::start(Kind::Cairn, &[]);
    let claim = json!({"name": "n", "holder": "a", "ttl_seconds": 600, "wait_seconds": 300});
    fixture.mcp.ok("claim", claim.clone());
    let abandoned = fixture.mcp.begin_call("claim", claim.clone());
    fixture.store.wait_for_watchers(1);
    drop(abandoned);
    fixture.store.wait_for_watchers(0);

    // Clients before 2026-07-28 leave the request open.
    let cancelled = fixture.mcp.begin_call("claim", claim.clone());
    fixture.store.wait_for_watchers(1);
    fixture.mcp.cancel();
    assert_eq!(finish_call(cancelled).unwrap_err()["error"], "unavailable");
    fixture.store.wait_for_watchers(0);

    let _waiting = fixture.mcp.begin_call("claim", claim);
    fixture.store.wait_for_watchers(1);
    fixture.mcp.process.signal("TERM");
    assert!(fixture.mcp.process.wait_end().success());
    fixture.store.wait_for_watchers(0);
}
