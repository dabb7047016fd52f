//! `wait`, and `claim` with a wait.

use e2e::Kind;
use serde_json::{Value, json};

use super::harness::{Site, column, finish, on_both};

#[test]
fn each_change_is_reported_once_and_in_order() {
    on_both(&["--allow-delete"], |site| {
        let mcp = &site.mcp;
        let wait = |after: &Value, seconds: u32| json!({"prefix": "a/", "after_revision": after, "wait_seconds": seconds});
        let start = mcp.ok("list", json!({}))["store_revision"].clone();
        let waiting = mcp.begin("wait", wait(&start, 100));
        site.store.wait_for_watchers(1);
        mcp.create("other", "");
        let created = mcp.create("a/1", "one");
        let first = finish(waiting).unwrap();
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
        let newest = site.store.put(&["outside"], b"", 0);
        let quiet = mcp.ok("wait", wait(&second["store_revision"], 1));
        assert_eq!(quiet, json!({"changes": [], "store_revision": newest}));
        site.store.compact(newest);
        mcp.ok("wait", wait(&quiet["store_revision"], 0));
        let compacted = mcp.fails("resync", "wait", wait(&created, 100));
        assert!(compacted["next"].as_str().unwrap().contains("list"));
        mcp.fails("resync", "wait", wait(&json!(newest + 1000), 100));
    });
}

#[test]
fn an_answer_has_only_whole_revisions() {
    on_both(&[], |site| {
        // More than one fragment of the store, in revisions of which only one fits in an answer.
        let value = vec![b'v'; 15 << 10];
        let mut revisions = Vec::new();
        for _ in 0..60 {
            revisions.push(
                site.store
                    .put(&["mcp/keys/a", "mcp/keys/b", "mcp/keys/c"], &value, 0),
            );
        }
        let six = ["0", "1", "2", "3", "4", "5"].map(|n| format!("mcp/keys/{n}"));
        site.store
            .put(&six.each_ref().map(String::as_str), &value, 0);
        let mut after = json!(0);
        for revision in revisions {
            let answer = site.mcp.ok("wait", json!({"after_revision": after}));
            assert_eq!(
                column(&answer["changes"], "revision"),
                json!(vec![revision; 3])
            );
            after = answer["store_revision"].clone();
        }
        let answer = site.mcp.ok("wait", json!({"after_revision": after}));
        assert_eq!(
            column(&answer["changes"], "omitted_bytes"),
            json!(vec![value.len(); 6])
        );
    });
}

#[test]
fn a_waiting_claim_gets_the_name_after_a_release_or_an_expiry() {
    on_both(&[], |site| {
        let mcp = &site.mcp;
        let claim = |holder: &str, ttl: u32, wait: u32| json!({"name": "n", "holder": holder, "ttl_seconds": ttl, "wait_seconds": wait});
        let first = mcp.ok("claim", claim("a", 600, 0));
        mcp.fails("held", "claim", claim("b", 600, 1));
        site.store.wait_for_watchers(0);
        let waiting = mcp.begin("claim", claim("b", 2, 100));
        site.store.wait_for_watchers(1);
        mcp.ok("release", json!({"handle": first["handle"]}));
        let second = finish(waiting).unwrap();
        let third = mcp.ok("claim", claim("c", 600, 100));
        assert!(third["token"].as_i64() > second["token"].as_i64());
        mcp.fails("lost", "renew", json!({"handle": second["handle"]}));
    });
}

#[test]
fn a_wait_ends_with_its_connection_a_cancellation_and_with_the_instance() {
    let mut site = Site::start(Kind::Cairn, &[]);
    let claim = json!({"name": "n", "holder": "a", "ttl_seconds": 600, "wait_seconds": 300});
    site.mcp.ok("claim", claim.clone());
    let abandoned = site.mcp.begin("claim", claim.clone());
    site.store.wait_for_watchers(1);
    drop(abandoned);
    site.store.wait_for_watchers(0);

    // Clients before 2026-07-28 leave the request open.
    let cancelled = site.mcp.begin("claim", claim.clone());
    site.store.wait_for_watchers(1);
    site.mcp.cancel();
    assert_eq!(finish(cancelled).unwrap_err()["error"], "unavailable");
    site.store.wait_for_watchers(0);

    let _waiting = site.mcp.begin("claim", claim);
    site.store.wait_for_watchers(1);
    site.mcp.process.signal("TERM");
    assert!(site.mcp.process.wait_end().success());
    site.store.wait_for_watchers(0);
}
