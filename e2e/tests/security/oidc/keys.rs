//! Keys that rotate, an issuer that is unreachable, and a file that changes.

use std::fs;

use e2e::{Authority, Kind, Server, etcdctl::ok, process::wait_for_page, replace};

use super::{Fixture, issuer::AUDIENCE, oidc_flag};

#[test]
fn added_key_works_and_withdrawn_key_stops() {
    let mut fixture = Fixture::start("rsa", &[], &[]);
    let old = fixture.issuer.token("app");
    ok(fixture.put(&old));
    fixture.issuer.restart(&["ec-unpublished"]);
    let unknown = fixture.issuer.token("app");
    fixture.issuer.restart(&["ec", "rsa"]);
    let new = fixture.issuer.token("app");
    ok(fixture.put(&new));
    ok(fixture.put(&old));
    fixture.assert_refused(&unknown, "unknown_key");

    fixture
        .issuer
        .write_file(&fixture.file(), AUDIENCE, &["refreshSeconds: 1"]);
    fixture.issuer.restart(&["ec"]);
    wait_for_page(
        fixture.port(),
        "/metrics",
        200,
        "cairn_oidc_keys{issuer=\"corp\"} 1\n",
    );
    fixture.assert_refused(&old, "unknown_key");
    ok(fixture.put(&new));
}

#[test]
fn saved_keys_work_while_issuer_is_down() {
    let mut fixture = Fixture::start("rsa", &["refreshSeconds: 1"], &[]);
    let [first, second, third] = [(); 3].map(|()| fixture.issuer.token("app"));
    ok(fixture.put(&first));
    fixture.issuer.stop();
    let failures = "cairn_oidc_key_fetch_failures_total{issuer=\"corp\"}";
    crate::clients::mcp::until("a fetch fails", || fixture.metric(failures) > 0.0);
    ok(fixture.put(&second));
    fixture.server.kill();
    fixture.server.restart();
    ok(fixture.put(&third));

    // Without the saved keys it needs the issuer, and recovers when that returns.
    fixture.server.kill();
    fs::remove_file(fixture.folder.path().join("data/oidc-keys/corp.json")).unwrap();
    fixture.server.restart();
    fixture.assert_refused(&third, "unknown_key");
    assert!(
        fixture
            .server
            .log()
            .contains("could not fetch the keys of an OIDC issuer")
    );
    fixture.issuer.restart(&["rsa"]);
    wait_for_page(
        fixture.port(),
        "/metrics",
        200,
        "cairn_oidc_keys{issuer=\"corp\"} 1\n",
    );
    ok(fixture.put(&third));
}

#[test]
fn keys_are_fetched_only_over_trusted_tls() {
    let mut fixture = Fixture::start("ec", &["refreshSeconds: 1"], &[]);
    ok(fixture.put(&fixture.issuer.token("app")));
    fixture.issuer.restart(&["ec-new"]);
    let token = fixture.issuer.token("app");
    let trusted = fs::read(fixture.issuer.ca_file()).unwrap();

    fixture.server.kill();
    fs::remove_dir_all(fixture.folder.path().join("data/oidc-keys")).unwrap();
    replace(
        &fixture.issuer.ca_file(),
        Authority::new("other").pem().as_bytes(),
    );
    fixture.server.restart();
    fixture.assert_refused(&token, "unknown_key");
    let log = fixture.server.log();
    assert!(
        log.lines()
            .any(|line| line.contains("could not fetch") && line.contains("certificate")),
        "{log}"
    );

    replace(&fixture.issuer.ca_file(), &trusted);
    wait_for_page(
        fixture.port(),
        "/metrics",
        200,
        "cairn_oidc_keys{issuer=\"corp\"} 1\n",
    );
    ok(fixture.put(&token));
}

#[test]
fn invalid_file_fails_start_but_not_reload() {
    let fixture = Fixture::start("ec", &[], &[]);
    let token = fixture.issuer.token("app");
    fixture
        .issuer
        .write_file(&fixture.file(), AUDIENCE, &["audience: typo"]);
    let problem = "unknown field `audience`";
    crate::clients::mcp::until("the reload fails", || {
        fixture.server.log().contains(problem)
    });
    assert_eq!(fixture.metric("cairn_oidc_reload_failing"), 1.0);
    ok(fixture.put(&token));

    let data = fixture.folder.path().join("other");
    let log = fixture.folder.path().join("other.log");
    let mut other = Server::launch_single(Kind::Cairn, &data, log, &[&oidc_flag(&fixture.file())]);
    crate::clients::mcp::until("the start fails", || other.ended().is_some());
    assert!(!other.ended().unwrap().success() && other.log().contains(problem));

    replace(&fixture.file(), b"issuers: []");
    wait_for_page(
        fixture.port(),
        "/metrics",
        200,
        "cairn_oidc_reload_failing 0\n",
    );
    fixture.assert_refused(&token, "unknown_issuer");
}
