//! The tools that only read, and the pages for monitoring.

use e2e::{Kind, process::page};
use serde_json::json;

use super::harness::{Fixture, field_of_each, on_etcd_and_cairn, wait_until};

#[test]
fn tools_show_size_and_history_of_their_prefix() {
    on_etcd_and_cairn(&[], |fixture| {
        let mcp = &fixture.mcp;
        let first = mcp.create_key("config/level", "info");
        mcp.expect_success(
            "write",
            json!({"key": "config/level", "value": "debug", "if_revision": first}),
        );
        fixture.store.put(&["outside"], b"private", 0);

        assert_eq!(
            mcp.expect_success("ls", json!({}))["rows"],
            json!([{"name": "config/", "keys": 1}])
        );
        // The key in the store has 21 bytes.
        let size = json!({"name": "config/", "keys": 1, "live_bytes": 26, "history_bytes": 25});
        assert_eq!(mcp.expect_success("du", json!({}))["prefixes"][1], size);
        let history = mcp.expect_success("history", json!({"key": "config/level"}));
        assert_eq!(
            field_of_each(&history["changes"], "patch"),
            json!(["-info\n+debug", "+info"])
        );
        let compared = mcp.expect_success("diff", json!({"from_revision": 1}));
        assert_eq!(
            compared["differences"],
            json!([{"key": "config/level", "change": "created", "patch": "+debug"}])
        );
        mcp.expect_error("invalid_argument", "diff", json!({"from_revision": 99}));

        // The whole store needs a flag, and even then no record shows the lease of a handle.
        let everything = json!({"space": "store", "from_revision": 1});
        mcp.expect_error("permission_denied", "diff", everything.clone());
        mcp.expect_success(
            "claim",
            json!({"name": "n", "holder": "a", "idempotency_key": "12345678"}),
        );
        let compared = fixture
            .add_mcp_instance(&["--allow-inspect"])
            .expect_success("diff", everything);
        let patches = json!(["+a", "+debug", "(hidden)", "(hidden)", "+private"]);
        assert_eq!(field_of_each(&compared["differences"], "patch"), patches);
    });
}

#[test]
fn du_finds_prefixes_without_a_slash() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    for number in 10..30 {
        fixture.mcp.create_key(&format!("order:{number}"), "paid");
    }
    fixture.mcp.create_key("order:big", &"x".repeat(50_000));

    let prefixes = &fixture.mcp.expect_success("du", json!({}))["prefixes"];
    let names = field_of_each(prefixes, "name");
    assert_eq!(names, json!(["", "order:", "order:big"]));
    assert_eq!(prefixes[1]["rest"]["keys"], 20);
}

#[test]
fn health_follows_the_store_and_metrics_count_calls() {
    let mut fixture = Fixture::start(Kind::Cairn, &["--command-timeout=200ms"]);
    let port = fixture.mcp.port;
    fixture.mcp.create_key("k", "v");
    fixture.mcp.expect_error(
        "conflict",
        "write",
        json!({"key": "k", "value": "v", "if_revision": 0}),
    );
    let (_, metrics) = page(port, "/metrics").unwrap();
    for line in [
        r#"cairn_mcp_calls_total{result="ok",tool="write"} 1"#,
        r#"cairn_mcp_calls_total{result="conflict",tool="write"} 1"#,
        r#"cairn_mcp_call_duration_seconds_count{tool="write"} 2"#,
    ] {
        assert!(metrics.contains(line), "{metrics}");
    }

    let has_health = |status| page(port, "/health").is_some_and(|(found, _)| found == status);
    wait_until("it is healthy", || has_health(200));
    fixture.server.kill();
    wait_until("it is unhealthy", || has_health(503));
    fixture.server.restart();
    wait_until("it is healthy again", || has_health(200));
}
