//! The tools on a store with limits for its clients.

use e2e::{Kind, Server, replace};
use serde_json::{Value, json};

use super::harness::{Fixture, finish_call, until};

const FILE: &str = "limits.yaml";
const LOADED: &str = "loaded the limits";

fn start(limits: &str) -> Fixture {
    let folder = tempfile::tempdir().unwrap();
    replace(&folder.path().join(FILE), limits.as_bytes());
    let flag = format!("--cairn-limits-file={}", folder.path().join(FILE).display());
    let server = Server::start(Kind::Cairn, folder.path(), &[&flag]);
    Fixture::with_server(server, folder, &["--allow-delete"])
}

/// Replaces the limits, and waits until they apply.
fn replace_limits(fixture: &Fixture, limits: &str) {
    let loads = || fixture.server.log().matches(LOADED).count();
    until("the limits are loaded", || loads() > 0);
    let before = loads();
    replace(&fixture.folder.path().join(FILE), limits.as_bytes());
    until("the limits are reloaded", || loads() > before);
}

fn claim(name: &str) -> Value {
    json!({"name": name, "holder": "a", "ttl_seconds": 600, "idempotency_key": format!("claim-of-{name}")})
}

#[test]
fn rate_limit_makes_all_tools_but_renew_busy() {
    let fixture = start("");
    let mcp = &fixture.mcp;
    let handle = |name| json!({"handle": mcp.ok("claim", claim(name))["handle"]});
    let held = handle("held");
    let taken = handle("taken");
    fixture.store.put(&["mcp/claims/taken"], b"b", 0);

    // The read of `wait` passes, and its watcher is refused.
    replace_limits(
        &fixture,
        "clients: [{name: '*', requestsPerSecond: 0.001}]\nmaxWaitSeconds: 0",
    );
    for (tool, arguments) in [
        ("wait", json!({"after_revision": 1})),
        ("claim", claim("other")),
        ("release", held.clone()),
        ("hand_over", json!({"handle": held["handle"], "to": "b"})),
        ("read", json!({"key": "k"})),
        ("write", json!({"key": "k", "value": "", "if_revision": 0})),
        (
            "delete",
            json!({"key": "k", "if_revision": 1, "confirm": true}),
        ),
        ("list", json!({})),
        ("register", json!({"service": "s", "address": "a"})),
        ("find", json!({"service": "s"})),
    ] {
        assert!(mcp.fails("busy", tool, arguments)["retry_after_ms"].is_u64());
    }
    assert_eq!(mcp.ok("renew", held)["ttl_seconds"], 600);
    mcp.fails("lost", "renew", taken);
}

#[test]
fn idempotency_records_share_one_lease() {
    let fixture = start("clients: [{name: '*', leases: 2}]");
    let other = fixture.add_instance(&[]);
    for n in 0..12 {
        let key = format!("write-number-{n}");
        let write = json!({"key": key, "value": "v", "if_revision": 0, "idempotency_key": key});
        [&fixture.mcp, &other][n % 2].ok("write", write);
    }
    let handle = fixture.mcp.ok("claim", claim("n"))["handle"].take();
    let release = json!({"handle": handle, "idempotency_key": "the-release"});
    assert_eq!(fixture.mcp.ok("release", release)["released"], true);
    assert_eq!(fixture.store.leases().len(), 1);
}

#[test]
fn full_store_allows_deletes_and_leaks_no_lease() {
    let fixture = start("");
    let mcp = &fixture.mcp;
    let claimed = mcp.ok("claim", claim("n"));
    let revision = mcp.create("k", "v");
    replace_limits(&fixture, "prefixes: [{prefix: mcp/, storedBytes: 1}]");
    mcp.fails("store_full", "claim", claim("with-key"));
    mcp.fails(
        "store_full",
        "claim",
        json!({"name": "m", "holder": "a", "ttl_seconds": 600}),
    );
    assert_eq!(fixture.store.leases().len(), 1);

    let release = json!({"handle": claimed["handle"], "idempotency_key": "the-release"});
    assert_eq!(mcp.ok("release", release)["released"], true);
    let delete = json!({"key": "k", "if_revision": revision, "confirm": true, "idempotency_key": "the-delete"});
    mcp.ok("delete", delete);
    assert!(fixture.store.list("mcp/").is_empty());
}

#[test]
fn rate_limited_lease_revocation_is_retried() {
    // The read and the grant pass.
    let fixture =
        start("clients: [{name: '*', requestsPerSecond: 0.2, burst: 2}]\nmaxWaitSeconds: 0");
    fixture.mcp.fails("busy", "claim", claim("n"));
    replace_limits(&fixture, "");
    until("the lease is revoked", || fixture.store.leases().is_empty());
}

#[test]
fn claim_cancelled_during_transaction_is_undone() {
    // The transaction waits for the rate after the grant. On a busy machine, it can still be first.
    let fixture = start("prefixes: [{prefix: mcp/, requestsPerSecond: 1}]\nmaxWaitSeconds: 60");
    until("a cancellation is in time", || {
        let call = fixture.mcp.begin_call("claim", claim("n"));
        until("the lease is granted", || {
            !fixture.store.leases().is_empty()
        });
        fixture.mcp.cancel();
        let answer = finish_call(call);
        if let Ok(claimed) = &answer {
            fixture
                .mcp
                .ok("release", json!({"handle": claimed["handle"]}));
        }
        until("the lease is revoked", || fixture.store.leases().is_empty());
        answer.is_err()
    });
    let claimed = fixture.mcp.ok("claim", claim("n"));
    assert!(claimed["token"].as_i64() > Some(3), "{claimed}");
}
