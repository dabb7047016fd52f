//! Keys that rotate, an issuer that is unreachable, and a file that changes.

use std::fs;

use e2e::{Authority, Kind, Server, etcdctl::assert_success, process::wait_for_page, replace};

use super::{Fixture, issuer::AUDIENCE, oidc_flag};

#[test]
fn added_key_works_and_withdrawn_key_stops() {
    let mut fixture = Fixture::with_signing_key("rsa");
    let old_key_token = fixture.issuer.token("app");
    assert_success(fixture.put_with_token(&old_key_token));
    fixture.issuer.restart(&["ec-unpublished"]);
    let unpublished_key_token = fixture.issuer.token("app");
    // The issuer adds a key. Tokens of both published keys work, and a token of a key that it has dropped does not.
    fixture.issuer.restart(&["ec", "rsa"]);
    let new_key_token = fixture.issuer.token("app");
    assert_success(fixture.put_with_token(&new_key_token));
    assert_success(fixture.put_with_token(&old_key_token));
    fixture.assert_refused(&unpublished_key_token, "unknown_key");

    // The issuer withdraws the old key. After the next refresh the member has one key, and refuses the old token.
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
    fixture.assert_refused(&old_key_token, "unknown_key");
    assert_success(fixture.put_with_token(&new_key_token));
}

#[test]
fn saved_keys_work_while_issuer_is_down() {
    let mut fixture = Fixture::start_with("rsa", &["refreshSeconds: 1"], &[]);
    // Each step uses a token that the member has not verified before.
    let [first, second, third] = [(); 3].map(|()| fixture.issuer.token("app"));
    assert_success(fixture.put_with_token(&first));
    fixture.issuer.stop();
    let failures = "cairn_oidc_key_fetch_failures_total{issuer=\"corp\"}";
    crate::clients::mcp::wait_until("a fetch fails", || fixture.metric(failures) > 0.0);
    assert_success(fixture.put_with_token(&second));
    // After a restart, the member uses the keys that it has saved in its data directory.
    fixture.server.kill();
    fixture.server.restart();
    assert_success(fixture.put_with_token(&third));

    // Without the saved keys, the member needs the issuer. It recovers when the issuer returns.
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
    assert_success(fixture.put_with_token(&third));
}

#[test]
fn keys_are_fetched_only_over_trusted_tls() {
    let mut fixture = Fixture::start_with("ec", &["refreshSeconds: 1"], &[]);
    assert_success(fixture.put_with_token(&fixture.issuer.token("app")));
    fixture.issuer.restart(&["ec-new"]);
    let token = fixture.issuer.token("app");
    let correct_ca_bundle = fs::read(fixture.issuer.ca_file()).unwrap();

    // Restart the member without saved keys, and with a CA bundle that does not match the issuer's certificate.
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

    // With the correct CA bundle, the next refresh fetches the key.
    replace(&fixture.issuer.ca_file(), &correct_ca_bundle);
    wait_for_page(
        fixture.port(),
        "/metrics",
        200,
        "cairn_oidc_keys{issuer=\"corp\"} 1\n",
    );
    assert_success(fixture.put_with_token(&token));
}

#[test]
fn invalid_file_fails_start_but_not_reload() {
    let fixture = Fixture::with_signing_key("ec");
    let token = fixture.issuer.token("app");
    // A running member reports an invalid file, and keeps its previous issuers.
    fixture
        .issuer
        .write_file(&fixture.file(), AUDIENCE, &["audience: typo"]);
    let problem = "unknown field `audience`";
    crate::clients::mcp::wait_until("the reload fails", || {
        fixture.server.log().contains(problem)
    });
    assert_eq!(fixture.metric("cairn_oidc_reload_failing"), 1.0);
    assert_success(fixture.put_with_token(&token));

    // A member that starts with the same file exits.
    let data = fixture.folder.path().join("other");
    let log = fixture.folder.path().join("other.log");
    let mut other = Server::launch_single(Kind::Cairn, &data, log, &[&oidc_flag(&fixture.file())]);
    crate::clients::mcp::wait_until("the start fails", || other.exit_status().is_some());
    assert!(!other.exit_status().unwrap().success() && other.log().contains(problem));

    // A valid file is loaded again. This one removes the issuer.
    replace(&fixture.file(), b"issuers: []");
    wait_for_page(
        fixture.port(),
        "/metrics",
        200,
        "cairn_oidc_reload_failing 0\n",
    );
    fixture.assert_refused(&token, "unknown_issuer");
}
