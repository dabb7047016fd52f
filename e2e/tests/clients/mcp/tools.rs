//! What each MCP tool answers. A second instance of `cairn mcp` must give the same answers.

use e2e::Kind;
use serde_json::{Value, json};

use super::{
    harness::{Fixture, field_of_each, on_etcd_and_cairn, tool_result, wait_until},
    store::NO_LEASE,
};

/// The arguments for `renew` or `release` of the claim or registration in `answer`.
fn handle_args(answer: &Value) -> Value {
    json!({"handle": answer["handle"]})
}

#[test]
fn claim_has_one_holder_across_instances() {
    on_etcd_and_cairn(&[], |fixture| {
        let instance_a = &fixture.mcp;
        let instance_b = fixture.add_mcp_instance(&[]);
        let claim_for = |holder| json!({"name": "jobs/1", "holder": holder, "ttl_seconds": 600});

        // A claim through instance a blocks others on instance b. Its token is the revision that wrote it.
        let first_claim = instance_a.expect_success("claim", claim_for("a"));
        let held = instance_b.expect_error("held", "claim", claim_for("b"));
        assert_eq!(
            (&held["holder"], &held["revision"]),
            (&json!("a"), &first_claim["token"])
        );
        assert!(held["retry_after_ms"].as_u64().unwrap() > 1000, "{held}");
        assert_eq!(
            instance_b.expect_success("renew", handle_args(&first_claim))["ttl_seconds"],
            600
        );
        let read = instance_b.expect_success("read", json!({"space": "claims", "key": "jobs/1"}));
        assert_eq!(
            (&read["value"], &read["revision"]),
            (&json!("a"), &first_claim["token"])
        );

        // A hand-over raises the fencing token, and the old handle can no longer change anything.
        let second_claim = instance_b.expect_success(
            "hand_over",
            json!({"handle": first_claim["handle"], "to": "b"}),
        );
        assert!(second_claim["token"].as_i64() > first_claim["token"].as_i64());
        instance_a.expect_error("lost", "renew", handle_args(&first_claim));
        instance_a.expect_error(
            "lost",
            "hand_over",
            json!({"handle": first_claim["handle"], "to": "c"}),
        );
        assert_eq!(
            instance_a.expect_success("release", handle_args(&first_claim))["released"],
            false
        );
        assert_eq!(
            instance_a.expect_error("held", "claim", claim_for("a"))["holder"],
            "b"
        );

        // A fenced write succeeds only with the current token, and only until the claim is released.
        let write = |key: &str, claim: &Value| {
            let fence = json!({"name": "jobs/1", "token": claim["token"]});
            json!({"key": key, "value": "v", "if_revision": 0, "fence": fence})
        };
        instance_a.expect_error("fenced", "write", write("k", &first_claim));
        instance_a.expect_success("write", write("k", &second_claim));
        assert_eq!(
            instance_a.expect_success("release", handle_args(&second_claim))["released"],
            true
        );
        instance_a.expect_error("fenced", "write", write("l", &second_claim));

        // The name is free again. After the last release, no lease remains.
        let third_claim = instance_b.expect_success("claim", claim_for("c"));
        assert!(third_claim["token"].as_i64() > second_claim["token"].as_i64());
        instance_a.expect_success("release", handle_args(&third_claim));
        assert_eq!(fixture.store.leases(), Vec::<i64>::new());
    });
}

#[test]
fn write_requires_current_revision() {
    on_etcd_and_cairn(&["--allow-delete"], |fixture| {
        let mcp = &fixture.mcp;
        let read = || mcp.expect_success("read", json!({"key": "k"}));
        assert_eq!(
            (&read()["found"], &read()["revision"]),
            (&json!(false), &json!(0))
        );

        // Create the key. Another write with `if_revision` 0, which requires a missing key, conflicts.
        let first_revision = mcp.create_key("k", "größe\n");
        assert_eq!(read()["value"], "größe\n");
        let again = json!({"key": "k", "value": "x", "if_revision": 0});
        assert_eq!(
            mcp.expect_error("conflict", "write", again)["revision"],
            first_revision
        );

        // A write at the current revision succeeds once. The base64 text `/wAB` is the bytes 255, 0 and 1.
        let binary = json!({"key": "k", "value": "/wAB", "encoding": "base64", "if_revision": first_revision});
        let second_revision = mcp.expect_success("write", binary.clone())["revision"].clone();
        mcp.expect_error("conflict", "write", binary);
        assert_eq!(fixture.store.list("mcp/keys/k")[0].value(), [255, 0, 1]);
        assert_eq!(
            (&read()["value"], &read()["encoding"]),
            (&json!("/wAB"), &json!("base64"))
        );

        // A delete needs both the confirmation and the current revision.
        let delete = |revision: &Value, confirm: bool| json!({"key": "k", "if_revision": revision, "confirm": confirm});
        let (confirmed, unconfirmed) = (true, false);
        mcp.expect_error(
            "invalid_argument",
            "delete",
            delete(&second_revision, unconfirmed),
        );
        mcp.expect_error("conflict", "delete", delete(&first_revision, confirmed));
        assert_eq!(read()["found"], true);
        mcp.expect_success("delete", delete(&second_revision, confirmed));
        assert_eq!(read()["found"], false);
    });
}

#[test]
fn list_pages_show_one_revision() {
    on_etcd_and_cairn(&[], |fixture| {
        let instance_a = &fixture.mcp;
        let instance_b = fixture.add_mcp_instance(&[]);
        // 100 keys under `p/`, and two just outside that prefix. The first page has 70 of them.
        let keys: Vec<String> = (100..200).map(|n| format!("mcp/keys/p/{n}")).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        let revision = fixture.store.put(&keys, b"old", NO_LEASE);
        fixture
            .store
            .put(&["mcp/keys/q", "mcp/keys/p"], b"", NO_LEASE);
        let first_page = instance_a.expect_success("list", json!({"prefix": "p/", "limit": 70}));
        assert_eq!(
            first_page["entries"][69],
            json!({"key": "p/169", "value": "old", "revision": revision})
        );

        // The second page does not show later writes, even through another instance.
        let later_revision =
            fixture
                .store
                .put(&["mcp/keys/p/199", "mcp/keys/p/200"], b"new", NO_LEASE);
        let next_page_arguments =
            json!({"prefix": "p/", "limit": 30, "cursor": first_page["next_cursor"]});
        let second_page = instance_b.expect_success("list", next_page_arguments.clone());
        assert_eq!(
            field_of_each(&second_page["entries"], "value"),
            json!(vec!["old"; 30])
        );
        assert_eq!(second_page["store_revision"], first_page["store_revision"]);
        assert_eq!(second_page.get("next_cursor"), None);

        // Once that revision is compacted, the cursor is no longer valid.
        fixture.store.compact(later_revision);
        instance_b.expect_error("resync", "list", next_page_arguments);
    });
}

#[test]
fn response_size_is_limited() {
    on_etcd_and_cairn(&[], |fixture| {
        // Only three values of 15 KiB fit into one page.
        for n in 0..5 {
            fixture
                .mcp
                .create_key(&format!("a/{n}"), &"v".repeat(15 << 10));
        }
        let first = fixture.mcp.expect_success("list", json!({"prefix": "a/"}));
        assert_eq!(
            field_of_each(&first["entries"], "key"),
            json!(["a/0", "a/1", "a/2"])
        );
        let next_page_arguments = json!({"prefix": "a/", "cursor": first["next_cursor"]});
        let second = fixture.mcp.expect_success("list", next_page_arguments);
        assert_eq!(
            field_of_each(&second["entries"], "key"),
            json!(["a/3", "a/4"])
        );

        // A value of the maximum size is still returned, on a page of its own.
        fixture.mcp.create_key("largest", &"v".repeat(64 << 10));
        let alone = fixture
            .mcp
            .expect_success("list", json!({"prefix": "largest"}));
        assert!(alone["entries"][0]["value"].is_string());

        // Larger values are omitted and only their size is listed, even if together (17 MiB here) they exceed the
        // store's response limit.
        for n in 0..17 {
            fixture
                .store
                .put(&[&format!("mcp/keys/b/{n}")], &vec![0; 1 << 20], NO_LEASE);
        }
        let large = fixture.mcp.expect_success("list", json!({"prefix": "b/"}));
        assert_eq!(
            field_of_each(&large["entries"], "omitted_bytes"),
            json!(vec![1 << 20; 17])
        );
    });
}

#[test]
fn service_instances_are_found_until_released_or_expired() {
    on_etcd_and_cairn(&[], |fixture| {
        let mcp = &fixture.mcp;
        let register = |service: &str, address: &str, version: &str, ttl: u32| {
            let metadata = json!({"version": version});
            let arguments = json!({"service": service, "address": address, "metadata": metadata, "ttl_seconds": ttl});
            mcp.expect_success("register", arguments)
        };
        let find =
            |service| mcp.expect_success("find", json!({"service": service}))["instances"].clone();

        // Registering an address again replaces the old registration and its lease.
        let (long_ttl, short_ttl) = (600, 2);
        let old = register("db", "http://a/", "1", long_ttl);
        let new = register("db", "http://a/", "2", long_ttl);
        assert_eq!(fixture.store.leases().len(), 1);
        register("db2", "b", "1", short_ttl);
        assert_eq!(
            find("db"),
            json!([{"address": "http://a/", "metadata": {"version": "2"}}])
        );

        // Only the new handle is valid, and a registration cannot be handed over.
        mcp.expect_error("lost", "renew", handle_args(&old));
        mcp.expect_success("renew", handle_args(&new));
        mcp.expect_error(
            "invalid_argument",
            "hand_over",
            json!({"handle": new["handle"], "to": "b"}),
        );
        mcp.expect_success("release", handle_args(&new));
        assert_eq!(find("db"), json!([]));
        wait_until("the registration expires", || find("db2") == json!([]));
    });
}

#[test]
fn same_idempotency_key_repeats_response() {
    on_etcd_and_cairn(&["--allow-delete"], |fixture| {
        let instance_a = &fixture.mcp;
        let instance_b = fixture.add_mcp_instance(&["--allow-delete"]);
        // Calls a tool through both instances with one idempotency key. The answers must be equal.
        let call_twice = |tool: &str, mut arguments: Value| {
            arguments["idempotency_key"] = json!(format!("key-of-{tool}"));
            let answer = instance_a.expect_success(tool, arguments.clone());
            assert_eq!(instance_b.expect_success(tool, arguments), answer, "{tool}");
            answer
        };
        let claimed = call_twice("claim", json!({"name": "n", "holder": "a"}));
        let handed_over = call_twice("hand_over", json!({"handle": claimed["handle"], "to": "b"}));
        instance_a.expect_success("renew", handle_args(&handed_over));
        assert_eq!(
            call_twice("release", handle_args(&handed_over))["released"],
            true
        );
        let written = call_twice("write", json!({"key": "k", "value": "1", "if_revision": 0}));
        call_twice(
            "delete",
            json!({"key": "k", "if_revision": written["revision"], "confirm": true}),
        );
        call_twice("register", json!({"service": "s", "address": "a"}));

        // An idempotency key cannot be reused with other arguments, or for another tool.
        let other =
            json!({"key": "k", "value": "2", "if_revision": 0, "idempotency_key": "key-of-write"});
        instance_a.expect_error("idempotency_key_reused", "write", other);
        let other = json!({"name": "m", "holder": "a", "idempotency_key": "key-of-write"});
        instance_a.expect_error("idempotency_key_reused", "claim", other);

        // Every stored answer has a lease, so that it expires.
        let stored_answers = fixture.store.list("mcp/requests/");
        assert_eq!(stored_answers.len(), 4);
        assert!(stored_answers.iter().all(|record| record.lease() != 0));
        // One lease holds the registration and its stored answer, and one holds the other stored answers.
        assert_eq!(fixture.store.leases().len(), 2);
    });
}

#[test]
fn repeated_call_returns_no_stale_handle() {
    on_etcd_and_cairn(&[], |fixture| {
        let mcp = &fixture.mcp;
        let claim =
            json!({"name": "n", "holder": "a", "ttl_seconds": 600, "idempotency_key": "the-claim"});
        let first = mcp.expect_success("claim", claim.clone());
        let hand_over =
            json!({"handle": first["handle"], "to": "b", "idempotency_key": "the-hand-over"});
        let second = mcp.expect_success("hand_over", hand_over.clone());
        // A call with the same idempotency key does not get its old answer once that claim is handed over or released.
        assert_eq!(
            mcp.expect_error("held", "claim", claim.clone())["holder"],
            "b"
        );
        mcp.expect_success("release", handle_args(&second));
        mcp.expect_error("lost", "hand_over", hand_over);
        let third = mcp.expect_success("claim", claim.clone());
        assert!(third["token"].as_i64() > second["token"].as_i64());

        // Another client overwrites the claim. The lease and the stored answer remain, but the repeat must still fail.
        fixture.store.put(&["mcp/claims/n"], b"c", NO_LEASE);
        mcp.expect_error("lost", "claim", claim);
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
        // The name is a number, the TTL is a string, the wait is null, and `toolCallId` is unknown.
        let arguments = json!({"name": n, "holder": "a", "ttl_seconds": "90", "wait_seconds": null, "toolCallId": "c"});
        let params = json!({"name": "claim", "arguments": arguments});
        let call = json!({"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params});
        let (_, body) = fixture.mcp.post_without_mcp_headers(path, accept, &call);
        let claimed = tool_result(&serde_json::from_str(&body).expect(&body)).unwrap();
        assert_eq!(claimed["ttl_seconds"], 90);
        assert_eq!(claimed["ignored_arguments"], json!(["toolCallId"]));
        // A client that cannot accept JSON is refused.
        let (status, _) = fixture
            .mcp
            .post_without_mcp_headers(path, &["Accept: text/html"], &call);
        assert_eq!(status, 406);
    }
}

#[test]
fn concurrent_calls_with_one_key_get_one_claim() {
    on_etcd_and_cairn(&[], |fixture| {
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
            .expect_success("renew", handle_args(answers[0].as_ref().unwrap()));
    });
}

#[test]
fn page_of_the_history_ends_between_revisions_or_says_so() {
    on_etcd_and_cairn(&[], |fixture| {
        let large = fixture
            .store
            .put(&["mcp/keys/a", "mcp/keys/b", "mcp/keys/c"], b"v", 0);
        fixture.store.put(&["mcp/keys/d"], b"v", 0);
        let first = fixture.mcp.expect_success("history", json!({"limit": 2}));
        assert_eq!(
            (field_of_each(&first["changes"], "key"), &first["more"]),
            (json!(["d"]), &json!(true))
        );
        let second = fixture
            .mcp
            .expect_success("history", json!({"limit": 2, "to_revision": large}));
        assert!(
            second["notes"].to_string().contains("call diff"),
            "{second}"
        );
    });
}
