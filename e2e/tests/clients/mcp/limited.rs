//! The tools on a store with limits for its clients.

use e2e::{Kind, Server, replace};
use serde_json::{Value, json};

use super::harness::{Site, finish, until};

const FILE: &str = "limits.yaml";
const LOADED: &str = "loaded the limits";

fn start(limits: &str) -> Site {
    let folder = tempfile::tempdir().unwrap();
    replace(&folder.path().join(FILE), limits.as_bytes());
    let flag = format!("--cairn-limits-file={}", folder.path().join(FILE).display());
    let server = Server::start(Kind::Cairn, folder.path(), &[&flag]);
    Site::around(server, folder, &["--allow-delete"])
}

/// Replaces the limits, and waits until they apply.
fn change(site: &Site, limits: &str) {
    let loads = || site.server.log().matches(LOADED).count();
    until("the limits are loaded", || loads() > 0);
    let before = loads();
    replace(&site.folder.path().join(FILE), limits.as_bytes());
    until("the limits are reloaded", || loads() > before);
}

fn claim(name: &str) -> Value {
    json!({"name": name, "holder": "a", "ttl_seconds": 600, "idempotency_key": format!("claim-of-{name}")})
}

#[test]
fn a_rate_is_busy_in_each_tool_and_a_renewal_passes_and_stays_true() {
    let site = start("");
    let mcp = &site.mcp;
    let handle = |name| json!({"handle": mcp.ok("claim", claim(name))["handle"]});
    let (held, taken) = (handle("held"), handle("taken"));
    site.store.put(&["mcp/claims/taken"], b"b", 0);

    // The read of `wait` passes, and its watcher is refused.
    change(
        &site,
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
fn records_share_a_lease_also_between_processes() {
    let site = start("clients: [{name: '*', leases: 2}]");
    let other = site.add_instance(&[]);
    for n in 0..12 {
        let key = format!("write-number-{n}");
        let write = json!({"key": key, "value": "v", "if_revision": 0, "idempotency_key": key});
        [&site.mcp, &other][n % 2].ok("write", write);
    }
    let handle = site.mcp.ok("claim", claim("n"))["handle"].take();
    let release = json!({"handle": handle, "idempotency_key": "the-release"});
    assert_eq!(site.mcp.ok("release", release)["released"], true);
    assert_eq!(site.store.leases().len(), 1);
}

#[test]
fn a_full_store_allows_deletions_and_a_refused_claim_leaves_no_lease() {
    let site = start("");
    let mcp = &site.mcp;
    let (claimed, revision) = (mcp.ok("claim", claim("n")), mcp.create("k", "v"));
    change(&site, "prefixes: [{prefix: mcp/, storedBytes: 1}]");
    mcp.fails("store_full", "claim", claim("with-key"));
    mcp.fails(
        "store_full",
        "claim",
        json!({"name": "m", "holder": "a", "ttl_seconds": 600}),
    );
    assert_eq!(site.store.leases().len(), 1);

    let release = json!({"handle": claimed["handle"], "idempotency_key": "the-release"});
    assert_eq!(mcp.ok("release", release)["released"], true);
    let delete = json!({"key": "k", "if_revision": revision, "confirm": true, "idempotency_key": "the-delete"});
    mcp.ok("delete", delete);
    assert!(site.store.list("mcp/").is_empty());
}

#[test]
fn a_lease_is_revoked_later_if_a_rate_refuses_that_too() {
    // The read and the grant pass.
    let site = start("clients: [{name: '*', requestsPerSecond: 0.2, burst: 2}]\nmaxWaitSeconds: 0");
    site.mcp.fails("busy", "claim", claim("n"));
    change(&site, "");
    until("the lease is revoked", || site.store.leases().is_empty());
}

#[test]
fn a_claim_that_is_cancelled_during_its_transaction_is_undone() {
    // The transaction waits for the rate after the grant. On a busy machine, it can still be first.
    let site = start("prefixes: [{prefix: mcp/, requestsPerSecond: 1}]\nmaxWaitSeconds: 60");
    until("a cancellation is in time", || {
        let call = site.mcp.begin("claim", claim("n"));
        until("the lease is granted", || !site.store.leases().is_empty());
        site.mcp.cancel();
        let answer = finish(call);
        if let Ok(claimed) = &answer {
            site.mcp.ok("release", json!({"handle": claimed["handle"]}));
        }
        until("the lease is revoked", || site.store.leases().is_empty());
        answer.is_err()
    });
    let claimed = site.mcp.ok("claim", claim("n"));
    assert!(claimed["token"].as_i64() > Some(3), "{claimed}");
}
