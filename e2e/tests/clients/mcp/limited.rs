//! The MCP tools on a store that limits its clients' rates, leases and stored bytes.

use e2e::{Kind, Server, replace};
use serde_json::{Value, json};

use super::{
    harness::{Fixture, finish_call, wait_until},
    store::NO_LEASE,
};

const LIMITS_FILE: &str = "limits.yaml";
const NO_LIMITS: &str = "";
const LIMITS_LOADED: &str = "loaded the limits";

/// Starts a Cairn with this text as its limits file, and a `cairn mcp` in front of it.
fn start_with_limits(limits: &str) -> Fixture {
    let folder = tempfile::tempdir().unwrap();
    replace(&folder.path().join(LIMITS_FILE), limits.as_bytes());
    let flag = format!(
        "--cairn-limits-file={}",
        folder.path().join(LIMITS_FILE).display()
    );
    let server = Server::start(Kind::Cairn, folder.path(), &[&flag]);
    Fixture::with_server(server, folder, &["--allow-delete"])
}

/// Replaces the limits, and waits until they apply.
fn replace_limits(fixture: &Fixture, limits: &str) {
    let loads = || fixture.server.log().matches(LIMITS_LOADED).count();
    wait_until("the limits are loaded", || loads() > 0);
    let before = loads();
    replace(&fixture.folder.path().join(LIMITS_FILE), limits.as_bytes());
    wait_until("the limits are reloaded", || loads() > before);
}

/// The arguments of a `claim` call for a name, with a long TTL and an idempotency key.
fn claim_arguments(name: &str) -> Value {
    json!({"name": name, "holder": "a", "ttl_seconds": 600, "idempotency_key": format!("claim-of-{name}")})
}

#[test]
fn rate_limit_makes_all_tools_but_renew_busy() {
    let fixture = start_with_limits(NO_LIMITS);
    let mcp = &fixture.mcp;
    // Take two claims. Another client then overwrites the second.
    let claim_handle =
        |name| json!({"handle": mcp.expect_success("claim", claim_arguments(name))["handle"]});
    let held_handle = claim_handle("held");
    let overwritten_handle = claim_handle("taken");
    fixture.store.put(&["mcp/claims/taken"], b"b", NO_LEASE);

    // Allow almost no requests. The initial burst admits one, the read of `wait`, whose watcher is then refused.
    replace_limits(
        &fixture,
        "clients: [{name: '*', requestsPerSecond: 0.001}]\nmaxWaitSeconds: 0",
    );
    for (tool, arguments) in [
        ("wait", json!({"after_revision": 1})),
        ("claim", claim_arguments("other")),
        ("release", held_handle.clone()),
        (
            "hand_over",
            json!({"handle": held_handle["handle"], "to": "b"}),
        ),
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
        assert!(mcp.expect_error("busy", tool, arguments)["retry_after_ms"].is_u64());
    }
    // Renewals are not limited, and still detect a lost claim.
    assert_eq!(mcp.expect_success("renew", held_handle)["ttl_seconds"], 600);
    mcp.expect_error("lost", "renew", overwritten_handle);
}

#[test]
fn idempotency_records_share_one_lease() {
    let fixture = start_with_limits("clients: [{name: '*', leases: 2}]");
    let other = fixture.add_mcp_instance(&[]);
    // Twelve idempotent writes through two instances must fit into the limit of two leases.
    for n in 0..12 {
        let key = format!("write-number-{n}");
        let write = json!({"key": key, "value": "v", "if_revision": 0, "idempotency_key": key});
        [&fixture.mcp, &other][n % 2].expect_success("write", write);
    }
    let handle = fixture.mcp.expect_success("claim", claim_arguments("n"))["handle"].take();
    let release = json!({"handle": handle, "idempotency_key": "the-release"});
    assert_eq!(
        fixture.mcp.expect_success("release", release)["released"],
        true
    );
    assert_eq!(fixture.store.leases().len(), 1);
}

#[test]
fn full_store_allows_deletes_and_leaks_no_lease() {
    let fixture = start_with_limits(NO_LIMITS);
    let mcp = &fixture.mcp;
    let claimed = mcp.expect_success("claim", claim_arguments("n"));
    let revision = mcp.create_key("k", "v");
    // With the prefix over its quota, claims fail and leave no lease behind. Only the first claim's lease exists.
    replace_limits(&fixture, "prefixes: [{prefix: mcp/, storedBytes: 1}]");
    mcp.expect_error("store_full", "claim", claim_arguments("with-key"));
    mcp.expect_error(
        "store_full",
        "claim",
        json!({"name": "m", "holder": "a", "ttl_seconds": 600}),
    );
    assert_eq!(fixture.store.leases().len(), 1);

    // Releases and deletes still work, even with an idempotency key.
    let release = json!({"handle": claimed["handle"], "idempotency_key": "the-release"});
    assert_eq!(mcp.expect_success("release", release)["released"], true);
    let delete = json!({"key": "k", "if_revision": revision, "confirm": true, "idempotency_key": "the-delete"});
    mcp.expect_success("delete", delete);
    assert!(fixture.store.list("mcp/").is_empty());
}

#[test]
fn rate_limited_lease_revocation_is_retried() {
    // The burst of two lets the claim's read and lease grant pass. Its transaction and the revocation are refused.
    let fixture = start_with_limits(
        "clients: [{name: '*', requestsPerSecond: 0.2, burst: 2}]\nmaxWaitSeconds: 0",
    );
    fixture
        .mcp
        .expect_error("busy", "claim", claim_arguments("n"));
    replace_limits(&fixture, NO_LIMITS);
    wait_until("the lease is revoked", || fixture.store.leases().is_empty());
}

#[test]
fn claim_cancelled_during_transaction_is_undone() {
    // The rate limit delays the claim's transaction after the lease grant, so that a cancellation can arrive meanwhile.
    // On a busy machine the transaction may still finish first. The test then releases the claim and tries again.
    let fixture =
        start_with_limits("prefixes: [{prefix: mcp/, requestsPerSecond: 1}]\nmaxWaitSeconds: 60");
    wait_until("a cancellation arrives before the claim completes", || {
        let call = fixture.mcp.begin_call("claim", claim_arguments("n"));
        wait_until("the lease is granted", || {
            !fixture.store.leases().is_empty()
        });
        fixture.mcp.cancel();
        let answer = finish_call(call);
        if let Ok(claimed) = &answer {
            fixture
                .mcp
                .expect_success("release", json!({"handle": claimed["handle"]}));
        }
        wait_until("the lease is revoked", || fixture.store.leases().is_empty());
        // Only a call that was cancelled in time fails.
        answer.is_err()
    });
    // A token is the claim's revision. The cancelled claim took revisions 2 (write) and 3 (delete).
    let claimed = fixture.mcp.expect_success("claim", claim_arguments("n"));
    assert!(claimed["token"].as_i64() > Some(3), "{claimed}");
}
