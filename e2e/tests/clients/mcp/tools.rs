//! What each tool answers, and that a second instance answers the same.

use e2e::Kind;
use serde_json::{Value, json};

use super::harness::{Fixture, column, on_both_stores, outcome, until};

fn handle_of(answer: &Value) -> Value {
    json!({"handle": answer["handle"]})
}

#[test]
fn claim_has_one_holder_across_instances() {
    on_both_stores(&[], |fixture| {
        let one = &fixture.mcp;
        let two = fixture.add_instance(&[]);
        let claim = |holder| json!({"name": "jobs/1", "holder": holder, "ttl_seconds": 600});
        let first = one.ok("claim", claim("a"));
        let held = two.fails("held", "claim", claim("b"));
        assert_eq!(
            (&held["holder"], &held["revision"]),
            (&json!("a"), &first["token"])
        );
        assert!(held["retry_after_ms"].as_u64().unwrap() > 1000, "{held}");
        assert_eq!(two.ok("renew", handle_of(&first))["ttl_seconds"], 600);
        let read = two.ok("read", json!({"space": "claims", "key": "jobs/1"}));
        assert_eq!(
            (&read["value"], &read["revision"]),
            (&json!("a"), &first["token"])
        );

        let second = two.ok("hand_over", json!({"handle": first["handle"], "to": "b"}));
        assert!(second["token"].as_i64() > first["token"].as_i64());
        one.fails("lost", "renew", handle_of(&first));
        one.fails(
            "lost",
            "hand_over",
            json!({"handle": first["handle"], "to": "c"}),
        );
        assert_eq!(one.ok("release", handle_of(&first))["released"], false);
        assert_eq!(one.fails("held", "claim", claim("a"))["holder"], "b");

        let write = |key: &str, claim: &Value| {
            let fence = json!({"name": "jobs/1", "token": claim["token"]});
            json!({"key": key, "value": "v", "if_revision": 0, "fence": fence})
        };
        one.fails("fenced", "write", write("k", &first));
        one.ok("write", write("k", &second));
        assert_eq!(one.ok("release", handle_of(&second))["released"], true);
        one.fails("fenced", "write", write("l", &second));

        let third = two.ok("claim", claim("c"));
        assert!(third["token"].as_i64() > second["token"].as_i64());
        one.ok("release", handle_of(&third));
        assert_eq!(fixture.store.leases(), [0; 0]);
    });
}

#[test]
fn write_requires_current_revision() {
    on_both_stores(&["--allow-delete"], |fixture| {
        let mcp = &fixture.mcp;
        let read = || mcp.ok("read", json!({"key": "k"}));
        assert_eq!(
            (&read()["found"], &read()["revision"]),
            (&json!(false), &json!(0))
        );
        let first = mcp.create("k", "größe\n");
        assert_eq!(read()["value"], "größe\n");
        let again = json!({"key": "k", "value": "x", "if_revision": 0});
        assert_eq!(mcp.fails("conflict", "write", again)["revision"], first);

        let binary =
            json!({"key": "k", "value": "/wAB", "encoding": "base64", "if_revision": first});
        let second = mcp.ok("write", binary.clone())["revision"].clone();
        mcp.fails("conflict", "write", binary);
        assert_eq!(fixture.store.list("mcp/keys/k")[0].value(), [255, 0, 1]);
        assert_eq!(
            (&read()["value"], &read()["encoding"]),
            (&json!("/wAB"), &json!("base64"))
        );

        let delete = |revision: &Value, confirm: bool| json!({"key": "k", "if_revision": revision, "confirm": confirm});
        mcp.fails("invalid_argument", "delete", delete(&second, false));
        mcp.fails("conflict", "delete", delete(&first, true));
        assert_eq!(read()["found"], true);
        mcp.ok("delete", delete(&second, true));
        assert_eq!(read()["found"], false);
    });
}

#[test]
fn list_pages_show_one_revision() {
    on_both_stores(&[], |fixture| {
        let one = &fixture.mcp;
        let two = fixture.add_instance(&[]);
        let keys: Vec<String> = (100..200).map(|n| format!("mcp/keys/p/{n}")).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        let revision = fixture.store.put(&keys, b"old", 0);
        fixture.store.put(&["mcp/keys/q", "mcp/keys/p"], b"", 0);
        let first = one.ok("list", json!({"prefix": "p/", "limit": 70}));
        assert_eq!(
            first["entries"][69],
            json!({"key": "p/169", "value": "old", "revision": revision})
        );
        let later = fixture
            .store
            .put(&["mcp/keys/p/199", "mcp/keys/p/200"], b"new", 0);
        let next = json!({"prefix": "p/", "limit": 30, "cursor": first["next_cursor"]});
        let second = two.ok("list", next.clone());
        assert_eq!(column(&second["entries"], "value"), json!(vec!["old"; 30]));
        assert_eq!(second["store_revision"], first["store_revision"]);
        assert_eq!(second.get("next_cursor"), None);
        fixture.store.compact(later);
        two.fails("resync", "list", next);
    });
}

#[test]
fn response_size_is_limited() {
    on_both_stores(&[], |fixture| {
        for n in 0..5 {
            fixture.mcp.create(&format!("a/{n}"), &"v".repeat(15 << 10));
        }
        let first = fixture.mcp.ok("list", json!({"prefix": "a/"}));
        assert_eq!(
            column(&first["entries"], "key"),
            json!(["a/0", "a/1", "a/2"])
        );
        let next = json!({"prefix": "a/", "cursor": first["next_cursor"]});
        let second = fixture.mcp.ok("list", next);
        assert_eq!(column(&second["entries"], "key"), json!(["a/3", "a/4"]));

        fixture.mcp.create("largest", &"v".repeat(64 << 10));
        let alone = fixture.mcp.ok("list", json!({"prefix": "largest"}));
        assert!(alone["entries"][0]["value"].is_string());

        // Together they exceed the limit for one response of the store.
        for n in 0..17 {
            fixture
                .store
                .put(&[&format!("mcp/keys/b/{n}")], &vec![0; 1 << 20], 0);
        }
        let large = fixture.mcp.ok("list", json!({"prefix": "b/"}));
        assert_eq!(
            column(&large["entries"], "omitted_bytes"),
            json!(vec![1 << 20; 17])
        );
    });
}

#[test]
fn service_instances_are_found_until_released_or_expired() {
    on_both_stores(&[], |fixture| {
        let mcp = &fixture.mcp;
        let register = |service: &str, address: &str, version: &str, ttl: u32| {
            let metadata = json!({"version": version});
            let arguments = json!({"service": service, "address": address, "metadata": metadata, "ttl_seconds": ttl});
            mcp.ok("register", arguments)
        };
        let find = |service| mcp.ok("find", json!({"service": service}))["instances"].clone();
        let old = register("db", "http://a/", "1", 600);
        let new = register("db", "http://a/", "2", 600);
        assert_eq!(fixture.store.leases().len(), 1);
        register("db2", "b", "1", 2);
        assert_eq!(
            find("db"),
            json!([{"address": "http://a/", "metadata": {"version": "2"}}])
        );
        mcp.fails("lost", "renew", handle_of(&old));
        mcp.ok("renew", handle_of(&new));
        mcp.fails(
            "invalid_argument",
            "hand_over",
            json!({"handle": new["handle"], "to": "b"}),
        );
        mcp.ok("release", handle_of(&new));
        assert_eq!(find("db"), json!([]));
        until("the registration expires", || find("db2") == json!([]));
    });
}

#[test]
fn same_idempotency_key_repeats_response() {
    on_both_stores(&["--allow-delete"], |fixture| {
        let one = &fixture.mcp;
        let two = fixture.add_instance(&["--allow-delete"]);
        let twice = |tool: &str, mut arguments: Value| {
            arguments["idempotency_key"] = json!(format!("key-of-{tool}"));
            let answer = one.ok(tool, arguments.clone());
            assert_eq!(two.ok(tool, arguments), answer, "{tool}");
            answer
        };
        let claimed = twice("claim", json!({"name": "n", "holder": "a"}));
        let handed = twice("hand_over", json!({"handle": claimed["handle"], "to": "b"}));
        one.ok("renew", handle_of(&handed));
        assert_eq!(twice("release", handle_of(&handed))["released"], true);
        let written = twice("write", json!({"key": "k", "value": "1", "if_revision": 0}));
        twice(
            "delete",
            json!({"key": "k", "if_revision": written["revision"], "confirm": true}),
        );
        twice("register", json!({"service": "s", "address": "a"}));

        let other =
            json!({"key": "k", "value": "2", "if_revision": 0, "idempotency_key": "key-of-write"});
        one.fails("idempotency_key_reused", "write", other);
        let other = json!({"name": "m", "holder": "a", "idempotency_key": "key-of-write"});
        one.fails("idempotency_key_reused", "claim", other);
        let records = fixture.store.list("mcp/requests/");
        assert_eq!(records.len(), 4);
        assert!(records.iter().all(|record| record.lease() != 0));
        // One for the registration and its record, and one for the other records.
        assert_eq!(fixture.store.leases().len(), 2);
    });
}

#[test]
fn repeated_call_returns_no_stale_handle() {
    on_both_stores(&[], |fixture| {
        let mcp = &fixture.mcp;
        let claim =
            json!({"name": "n", "holder": "a", "ttl_seconds": 600, "idempotency_key": "the-claim"});
        let first = mcp.ok("claim", claim.clone());
        let hand_over =
            json!({"handle": first["handle"], "to": "b", "idempotency_key": "the-hand-over"});
        let second = mcp.ok("hand_over", hand_over.clone());
        assert_eq!(mcp.fails("held", "claim", claim.clone())["holder"], "b");
        mcp.ok("release", handle_of(&second));
        mcp.fails("lost", "hand_over", hand_over);
        let third = mcp.ok("claim", claim.clone());
        assert!(third["token"].as_i64() > second["token"].as_i64());

        // Another client takes the name, and leaves the lease with the record.
        fixture.store.put(&["mcp/claims/n"], b"c", 0);
        mcp.fails("lost", "claim", claim);
    });
}

#[test]
fn lenient_paths_headers_and_arguments_are_accepted() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    for (n, (path, accept)) in [
        ("/mcp", &["Accept: application/json"][..]),
        ("/mcp/", &["Accept: text/html, */*;q=0.8"]),
        ("/mcp", &[]),
    ]
    .into_iter()
    .enumerate()
    {
        let arguments = json!({"name": n, "holder": "a", "ttl_seconds": "90", "wait_seconds": null, "toolCallId": "c"});
        let params = json!({"name": "claim", "arguments": arguments});
        let call = json!({"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params});
        let (_, body) = fixture.mcp.post_plain(path, accept, &call);
        let claimed = outcome(&serde_json::from_str(&body).expect(&body)).unwrap();
        assert_eq!(claimed["ttl_seconds"], 90);
        assert_eq!(claimed["ignored_arguments"], json!(["toolCallId"]));
        assert_eq!(
            fixture
                .mcp
                .post_plain(path, &["Accept: text/html"], &call)
                .0,
            406
        );
    }
}

#[test]
fn concurrent_calls_with_one_key_get_one_claim() {
    on_both_stores(&[], |fixture| {
        let arguments = json!({"name": "n", "holder": "a", "idempotency_key": "the-same-key"});
        let calls: Vec<_> = (0..8)
            .map(|_| fixture.mcp.begin_call("claim", arguments.clone()))
            .collect();
        let answers: Vec<_> = calls.into_iter().map(super::harness::finish_call).collect();
        assert!(
            answers
                .iter()
                .all(|answer| answer.is_ok() && *answer == answers[0]),
            "{answers:?}"
        );
        fixture
            .mcp
            .ok("renew", handle_of(answers[0].as_ref().unwrap()));
    });
}
