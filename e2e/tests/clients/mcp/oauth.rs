//! `cairn mcp` as an OAuth resource server, with a real issuer.

use std::{io::Read, path::Path};

use e2e::{Etcdctl, Kind, Process, Server, etcdctl::ok, process::page, replace, tool};
use serde_json::{Value, json};

use super::{
    clients::{TIMEOUT, python},
    harness::{Instance, outcome, request, tool_call, until},
    identity::basic,
};
use crate::{
    clients::libraries::run,
    security::oidc::issuer::{AUDIENCE, Issuer, refusals, unsigned},
};

const METADATA: &str = "/.well-known/oauth-protected-resource";

/// Starts an instance that takes the issuer's tokens for its own URL, from `corp:app` and `corp:admin`.
fn start(folder: &Path, store: &Server, issuer: &Issuer, more: &[&str]) -> Instance {
    let file = folder.join("oidc.yaml");
    replace(&file, b"issuers: []");
    let flags = [
        &*format!("--oidc-file={}", file.display()),
        "--resource-url=http://127.0.0.1:{port}/mcp",
        "--allowed-users=corp:app,corp:ad*",
    ];
    let mcp = Instance::start(folder, store.url(), &[&flags, more].concat());
    // The audience has the port, which is known only now.
    issuer.write_file(&file, &mcp.url(), &[]);
    until("the file is reloaded", || {
        page(mcp.port, METADATA).unwrap().1.contains(&issuer.url())
    });
    mcp
}

fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}

/// The status and the challenges of the response to `tools/list`.
fn challenges(mcp: &Instance, headers: &[&str]) -> (u16, Vec<String>) {
    let mut response = String::new();
    let mut stream = mcp
        .send(&request("tools/list", json!({})), headers)
        .unwrap();
    // A reset after the response does not matter.
    let _ = stream.read_to_string(&mut response);
    let found = response
        .lines()
        .filter_map(|line| line.strip_prefix("www-authenticate: "));
    (
        response[9..12].parse().unwrap(),
        found.map(str::to_owned).collect(),
    )
}

#[test]
fn official_client_discovers_issuer_and_logs_in() {
    let issuer = Issuer::start(&["rsa"]);
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Etcd, folder.path(), &[]);
    let mcp = start(folder.path(), &store, &issuer, &[]);
    let mut client = python("oauth.py");
    client.env("SSL_CERT_FILE", issuer.ca_file()).args([
        &mcp.url(),
        &issuer.url(),
        "app",
        "secret",
    ]);
    assert_eq!(run(client, folder.path(), TIMEOUT), "the leader is app\n");
}

#[test]
fn token_needs_right_audience_and_allowed_user() {
    let issuer = Issuer::start(&["ec"]);
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Cairn, folder.path(), &[]);
    let mcp = start(folder.path(), &store, &issuer, &[]);
    let url = mcp.url();
    for path in [METADATA, &format!("{METADATA}/mcp")] {
        let metadata: Value = serde_json::from_str(&page(mcp.port, path).unwrap().1).unwrap();
        assert_eq!(metadata["resource"], url);
        assert_eq!(metadata["authorization_servers"], json!([issuer.url()]));
    }
    assert_eq!(page(mcp.port, &format!("{METADATA}/other")).unwrap().0, 404);

    let challenge = format!(
        r#"Bearer resource_metadata="http://127.0.0.1:{}{METADATA}/mcp""#,
        mcp.port
    );
    // Also on loopback, and a password is not even tried.
    for headers in [&[][..], &[&*basic("root:pw")]] {
        assert_eq!(challenges(&mcp, headers), (401, vec![challenge.clone()]));
    }
    assert!(!mcp.process.log().contains("a login failed"));

    let good = issuer.token_for("app", &url, 3600);
    for (token, reason) in [
        (issuer.token_for("app", AUDIENCE, 3600), "audience"),
        (issuer.token_for("app", &url, -60), "expired"),
        (unsigned(&good), "algorithm"),
        ("opaque".to_owned(), "malformed"),
    ] {
        let refused = vec![format!(r#"{challenge}, error="invalid_token""#)];
        assert_eq!(challenges(&mcp, &[&bearer(&token)]), (401, refused));
        let (_, body) = mcp.post(&request("tools/list", json!({})), &[&bearer(&token)]);
        assert!(body.contains(r#""message":"invalid auth token""#), "{body}");
        assert_eq!(
            refusals(&mcp.process.log()).last().unwrap()["reason"],
            reason
        );
    }

    let guest = bearer(&issuer.token_for("guest", &url, 3600));
    assert_eq!(challenges(&mcp, &[&guest]), (403, vec![]));
    assert!(mcp.process.log().contains("corp:guest"));
    assert_eq!(challenges(&mcp, &[&bearer(&good)]), (200, vec![]));
    assert_eq!(
        challenges(&mcp, &[&bearer(&good), "Host: other.test"]).0,
        403
    );
}

#[test]
fn token_calls_run_as_server_user() {
    let issuer = Issuer::start(&["ec"]);
    let folder = tempfile::tempdir().unwrap();
    // A real etcd would refuse each call that had the token.
    let store = Server::start(Kind::Etcd, folder.path(), &["--bcrypt-cost=4"]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), store.url());
    for line in ["user add root:pw", "user add ann:pw", "auth enable"] {
        ok(etcdctl.run(&line.split(' ').collect::<Vec<_>>()));
    }
    let mcp = start(
        folder.path(),
        &store,
        &issuer,
        &["--user=root:pw", "--require-user"],
    );

    let write =
        json!({"key": "k", "value": "v", "if_revision": 0, "idempotency_key": "the-same-key"});
    let call = |header: &str| {
        let (_, body) = mcp.post(&tool_call("write", write.clone()), &[header]);
        outcome(&serde_json::from_str(&body).unwrap()).map_err(|error| error["error"].clone())
    };
    let bearer_for = |client| bearer(&issuer.token_for(client, &mcp.url(), 3600));
    let written = call(&bearer_for("app")).unwrap();
    // An idempotency key belongs to the user, and outlasts its token.
    assert_eq!(call(&bearer_for("app")), Ok(written));
    assert_eq!(call(&bearer_for("admin")), Err(json!("conflict")));
    assert_eq!(call(&basic("ann:pw")), Err(json!("permission_denied")));
    let (status, offered) = challenges(&mcp, &[]);
    assert!(status == 401 && offered[0].starts_with("Bearer ") && offered[1].starts_with("Basic "));
}

#[test]
fn scopes_are_advertised_and_changes_name_user() {
    let issuer = Issuer::start(&["ec"]);
    let folder = tempfile::tempdir().unwrap();
    let audit = folder.path().join("audit.log");
    let flag = format!("--cairn-audit-log={}", audit.display());
    let mut store = Server::start(Kind::Cairn, folder.path(), &[&flag]);
    let mcp = start(
        folder.path(),
        &store,
        &issuer,
        &["--scopes=openid api://cairn/use,mcp"],
    );
    let metadata: Value = serde_json::from_str(&page(mcp.port, METADATA).unwrap().1).unwrap();
    assert_eq!(
        metadata["scopes_supported"],
        json!(["openid", "api://cairn/use", "mcp"])
    );
    assert!(challenges(&mcp, &[]).1[0].ends_with(r#", scope="openid api://cairn/use mcp""#));

    let write = tool_call("write", json!({"key": "k", "value": "v", "if_revision": 0}));
    mcp.post(
        &write,
        &[&bearer(&issuer.token_for("app", &mcp.url(), 3600))],
    );
    store.stop();
    let record: Value = serde_json::from_str(&std::fs::read_to_string(audit).unwrap()).unwrap();
    assert_eq!(
        (&record["onBehalfOf"], &record["revision"]),
        (&json!("corp:app"), &json!(2))
    );

    let log = mcp.process.log();
    let line = log
        .lines()
        .find(|line| line.contains("changed a key"))
        .unwrap();
    assert!(
        line.contains("corp:app") && line.contains("mcp/keys/k"),
        "{line}"
    );
}

#[test]
fn incomplete_flags_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let file = "--oidc-file=missing.yaml";
    let url = "--resource-url=https://mcp.test/mcp";
    for (flags, expected) in [
        (&[url][..], "also give --oidc-file"),
        (&["--oidc-file="], "also give --oidc-file"),
        (&[file], "needs --resource-url"),
        (
            &[file, "--resource-url=http://mcp.test/mcp"],
            "needs --resource-url",
        ),
        (
            &[file, "--resource-url=https://mcp.test/mcp#a"],
            "needs --resource-url",
        ),
        (&[file, url], "needs --allowed-users"),
        (&["--scopes=a"], "also give --oidc-file"),
        (
            &[file, url, "--allowed-users=*", "--scopes=a\\b"],
            "--scopes has",
        ),
        (
            &[file, url, "--allowed-users=*@example.com"],
            "only at the end",
        ),
        (
            &[file, url, "--allowed-users=*"],
            "missing.yaml: could not read it",
        ),
    ] {
        let arguments = [&["mcp", "--listen-addr=127.0.0.1:0"], flags].concat();
        let mut process = Process::cairn(&folder.path().join("log"), &arguments, &[]);
        assert_eq!(process.wait_end().code(), Some(1), "{flags:?}");
        assert!(process.log().contains(expected), "{}", process.log());
    }
}
