//! Keys that rotate, an issuer that is unreachable, and a file that changes.

use std::fs;

use e2e::{Authority, Kind, Server, etcdctl::ok, process::wait_for_page, replace};

use super::{Site, flag, issuer::AUDIENCE};

#[test]
fn a_new_key_works_at_once_and_a_withdrawn_one_stops() {
    let mut site = Site::start("rsa", &[], &[]);
    let old = site.issuer.token("app");
    ok(site.put(&old));
    site.issuer.restart(&["ec-unpublished"]);
    let unknown = site.issuer.token("app");
    site.issuer.restart(&["ec", "rsa"]);
    let new = site.issuer.token("app");
    ok(site.put(&new));
    ok(site.put(&old));
    site.assert_refused(&unknown, "unknown_key");

    site.issuer
        .write_file(&site.file(), AUDIENCE, &["refreshSeconds: 1"]);
    site.issuer.restart(&["ec"]);
    wait_for_page(
        site.port(),
        "/metrics",
        200,
        "cairn_oidc_keys{issuer=\"corp\"} 1\n",
    );
    site.assert_refused(&old, "unknown_key");
    ok(site.put(&new));
}

#[test]
fn an_unreachable_issuer_locks_out_no_known_key_even_after_a_restart() {
    let mut site = Site::start("rsa", &["refreshSeconds: 1"], &[]);
    let [first, second, third] = [(); 3].map(|()| site.issuer.token("app"));
    ok(site.put(&first));
    site.issuer.stop();
    let failures = "cairn_oidc_key_fetch_failures_total{issuer=\"corp\"}";
    crate::clients::mcp::until("a fetch fails", || site.metric(failures) > 0.0);
    ok(site.put(&second));
    site.server.kill();
    site.server.restart();
    ok(site.put(&third));

    // Without the saved keys it needs the issuer, and recovers when that returns.
    site.server.kill();
    fs::remove_file(site.folder.path().join("data/oidc-keys/corp.json")).unwrap();
    site.server.restart();
    site.assert_refused(&third, "unknown_key");
    assert!(
        site.server
            .log()
            .contains("could not fetch the keys of an OIDC issuer")
    );
    site.issuer.restart(&["rsa"]);
    wait_for_page(
        site.port(),
        "/metrics",
        200,
        "cairn_oidc_keys{issuer=\"corp\"} 1\n",
    );
    ok(site.put(&third));
}

#[test]
fn keys_are_fetched_only_from_a_trusted_certificate() {
    let mut site = Site::start("ec", &["refreshSeconds: 1"], &[]);
    ok(site.put(&site.issuer.token("app")));
    site.issuer.restart(&["ec-new"]);
    let token = site.issuer.token("app");
    let trusted = fs::read(site.issuer.ca_file()).unwrap();
    site.server.kill();
    fs::remove_dir_all(site.folder.path().join("data/oidc-keys")).unwrap();
    replace(
        &site.issuer.ca_file(),
        Authority::new("other").pem().as_bytes(),
    );
    site.server.restart();
    site.assert_refused(&token, "unknown_key");
    let log = site.server.log();
    assert!(
        log.lines()
            .any(|line| line.contains("could not fetch") && line.contains("certificate")),
        "{log}"
    );
    replace(&site.issuer.ca_file(), &trusted);
    wait_for_page(
        site.port(),
        "/metrics",
        200,
        "cairn_oidc_keys{issuer=\"corp\"} 1\n",
    );
    ok(site.put(&token));
}

#[test]
fn a_bad_file_fails_a_start_and_not_a_running_member() {
    let site = Site::start("ec", &[], &[]);
    let token = site.issuer.token("app");
    site.issuer
        .write_file(&site.file(), AUDIENCE, &["audience: typo"]);
    let problem = "unknown field `audience`";
    crate::clients::mcp::until("the reload fails", || site.server.log().contains(problem));
    assert_eq!(site.metric("cairn_oidc_reload_failing"), 1.0);
    ok(site.put(&token));

    let (data, log) = (
        site.folder.path().join("other"),
        site.folder.path().join("other.log"),
    );
    let mut other = Server::launch_single(Kind::Cairn, &data, log, &[&flag(&site.file())]);
    crate::clients::mcp::until("the start fails", || other.ended().is_some());
    assert!(!other.ended().unwrap().success() && other.log().contains(problem));

    replace(&site.file(), b"issuers: []");
    wait_for_page(
        site.port(),
        "/metrics",
        200,
        "cairn_oidc_reload_failing 0\n",
    );
    site.assert_refused(&token, "unknown_issuer");
}
