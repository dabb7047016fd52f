//! `cairn mcp` as an OAuth resource server, with a real issuer.

use std::path::Path;

use e2e::{Etcdctl, Kind, Process, Server, etcdctl::assert_success, process::page, replace, tool};
use serde_json::{Value, json};

use super::{
    clients::{TIMEOUT, python},
    harness::{McpInstance, request, tool_call, tool_result, wait_until},
    identity::basic_auth_header,
};
use crate::{
    clients::libraries::run,
    security::oidc::issuer::{AUDIENCE, Issuer, refusals, unsigned},
};

/// The lifetime of valid tokens, in seconds.
const TOKEN_LIFETIME: i64 = 3600;
/// The path at which an OAuth resource server publishes its metadata.
const METADATA_PATH: &str = "/.well-known/oauth-protected-resource";

/// Starts an instance that accepts the issuer's tokens for its own URL, for the users `corp:app` and `corp:ad*`.
fn start_instance(
    folder: &Path,
    store: &Server,
    issuer: &Issuer,
    extra_flags: &[&str],
) -> McpInstance {
    let file = folder.join("oidc.yaml");
    replace(&file, b"issuers: []");
    let flags = [
        &*format!("--oidc-file={}", file.display()),
        // The harness replaces `{port}`.
        "--resource-url=http://127.0.0.1:{port}/mcp",
        "--allowed-users=corp:app,corp:ad*",
    ];
    let mcp = McpInstance::start(folder, store.url(), &[&flags, extra_flags].concat());
    // The issuer is configured only after the start, because the audience contains the instance's port.
    issuer.write_file(&file, &mcp.url(), &[]);
    wait_until("the file is reloaded", || {
        let (_, metadata) = page(mcp.port, METADATA_PATH).unwrap();
        metadata.contains(&issuer.url())
    });
    mcp
}

fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}

/// Calls `tools/list`, and returns the HTTP status and the `WWW-Authenticate` headers of the response.
fn get_challenges(mcp: &McpInstance, headers: &[&str]) -> (u16, Vec<String>) {
    let pending = mcp.send(&request("tools/list", json!({})), headers);
    let response = pending.unwrap().response();
    let challenges = response
        .headers
        .get("www-authenticate")
        .map_or("", String::as_str);
    (
        response.status,
        challenges.lines().map(str::to_owned).collect(),
    )
}

#[test]
fn official_client_discovers_issuer_and_logs_in() {
    let issuer = Issuer::start(&["rsa"]);
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Etcd, folder.path(), &[]);
    let mcp = start_instance(folder.path(), &store, &issuer, &[]);
    let mut client = python("oauth.py");
    client.env("SSL_CERT_FILE", issuer.ca_file()).args([
        &mcp.url(),
        &issuer.url(),
        "app",    // The client ID.
        "secret", // The client secret.
    ]);
    assert_eq!(run(client, folder.path(), TIMEOUT), "the leader is app\n");
}

#[test]
fn token_needs_right_audience_and_allowed_user() {
    let issuer = Issuer::start(&["ec"]);
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Cairn, folder.path(), &[]);
    let mcp = start_instance(folder.path(), &store, &issuer, &[]);
    let url = mcp.url();
    // The metadata names the resource and its issuer, with and without the resource's path.
    for path in [METADATA_PATH, &format!("{METADATA_PATH}/mcp")] {
        let metadata: Value = serde_json::from_str(&page(mcp.port, path).unwrap().1).unwrap();
        assert_eq!(metadata["resource"], url);
        assert_eq!(metadata["authorization_servers"], json!([issuer.url()]));
    }
    assert_eq!(
        page(mcp.port, &format!("{METADATA_PATH}/other")).unwrap().0,
        404
    );

    let challenge = format!(
        r#"Bearer resource_metadata="http://127.0.0.1:{}{METADATA_PATH}/mcp""#,
        mcp.port
    );
    // A token is required even on loopback. A password gets the same challenge, and is not even tried.
    for headers in [&[][..], &[&*basic_auth_header("root:pw")]] {
        assert_eq!(
            get_challenges(&mcp, headers),
            (401, vec![challenge.clone()])
        );
    }
    assert!(!mcp.process.log().contains("a login failed"));

    // (invalid token, logged reason). The caller gets the same error for all of them.
    let good = issuer.token_for("app", &url, TOKEN_LIFETIME);
    for (token, reason) in [
        (
            // This audience is not the instance's URL.
            issuer.token_for("app", AUDIENCE, TOKEN_LIFETIME),
            "audience",
        ),
        (issuer.token_for("app", &url, -60), "expired"),
        (unsigned(&good), "algorithm"),
        ("opaque".to_owned(), "malformed"),
    ] {
        let expected_challenges = vec![format!(r#"{challenge}, error="invalid_token""#)];
        assert_eq!(
            get_challenges(&mcp, &[&bearer(&token)]),
            (401, expected_challenges)
        );
        let (_, body) = mcp.post(&request("tools/list", json!({})), &[&bearer(&token)]);
        assert!(body.contains(r#""message":"invalid auth token""#), "{body}");
        assert_eq!(
            refusals(&mcp.process.log()).last().unwrap()["reason"],
            reason
        );
    }

    // A valid token is forbidden for a user that is not allowed, and under a foreign host name.
    let guest = bearer(&issuer.token_for("guest", &url, TOKEN_LIFETIME));
    assert_eq!(get_challenges(&mcp, &[&guest]), (403, vec![]));
    assert!(mcp.process.log().contains("corp:guest"));
    assert_eq!(get_challenges(&mcp, &[&bearer(&good)]), (200, vec![]));
    let (status, _) = get_challenges(&mcp, &[&bearer(&good), "Host: other.test"]);
    assert_eq!(status, 403);
}

#[test]
fn token_calls_run_as_server_user() {
    let issuer = Issuer::start(&["ec"]);
    let folder = tempfile::tempdir().unwrap();
    // The store is real etcd, which would refuse any call on which the caller's token was passed along.
    let store = Server::start(Kind::Etcd, folder.path(), &["--bcrypt-cost=4"]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), store.url());
    for line in ["user add root:pw", "user add ann:pw", "auth enable"] {
        assert_success(etcdctl.run(&line.split(' ').collect::<Vec<_>>()));
    }
    let mcp = start_instance(
        folder.path(),
        &store,
        &issuer,
        &["--user=root:pw", "--require-user"],
    );

    let write =
        json!({"key": "k", "value": "v", "if_revision": 0, "idempotency_key": "the-same-key"});
    let call = |header: &str| {
        let (_, body) = mcp.post(&tool_call("write", write.clone()), &[header]);
        tool_result(&serde_json::from_str(&body).unwrap()).map_err(|error| error["error"].clone())
    };
    let bearer_for = |user| bearer(&issuer.token_for(user, &mcp.url(), TOKEN_LIFETIME));
    let written = call(&bearer_for("app")).unwrap();
    // An idempotency key belongs to its user: a new token of that user gets the stored answer, another user does not.
    assert_eq!(call(&bearer_for("app")), Ok(written));
    assert_eq!(call(&bearer_for("admin")), Err(json!("conflict")));
    // A caller with a password acts as that etcd user. A caller without credentials is offered both methods.
    assert_eq!(
        call(&basic_auth_header("ann:pw")),
        Err(json!("permission_denied"))
    );
    let (status, offered) = get_challenges(&mcp, &[]);
    assert!(status == 401 && offered[0].starts_with("Bearer ") && offered[1].starts_with("Basic "));
}

#[test]
fn scopes_are_advertised_and_changes_name_user() {
    let issuer = Issuer::start(&["ec"]);
    let folder = tempfile::tempdir().unwrap();
    let audit = folder.path().join("audit.log");
    let flag = format!("--cairn-audit-log={}", audit.display());
    let mut store = Server::start(Kind::Cairn, folder.path(), &[&flag]);
    let mcp = start_instance(
        folder.path(),
        &store,
        &issuer,
        &["--scopes=openid api://cairn/use,mcp"],
    );
    let metadata: Value = serde_json::from_str(&page(mcp.port, METADATA_PATH).unwrap().1).unwrap();
    assert_eq!(
        metadata["scopes_supported"],
        json!(["openid", "api://cairn/use", "mcp"])
    );
    let (_, offered) = get_challenges(&mcp, &[]);
    assert!(offered[0].ends_with(r#", scope="openid api://cairn/use mcp""#));

    // A write names the token's user in the store's audit log, and in the instance's own log.
    let write = tool_call("write", json!({"key": "k", "value": "v", "if_revision": 0}));
    mcp.post(
        &write,
        &[&bearer(&issuer.token_for(
            "app",
            &mcp.url(),
            TOKEN_LIFETIME,
        ))],
    );
    // Stopping the store flushes its audit log. The write is the store's first, so it has revision 2.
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
    // (flags, expected error text)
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
        assert_eq!(process.wait_for_exit().code(), Some(1), "{flags:?}");
        assert!(process.log().contains(expected), "{}", process.log());
    }
}

#[test]
fn groups_get_the_permissions_of_their_roles() {
    let issuer = Issuer::start(&["ec"]);
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Etcd, folder.path(), &[]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), store.url());
    let administer = |line: &str| assert_success(etcdctl.run(&line.split(' ').collect::<Vec<_>>()));
    administer("role add worker");
    administer("role grant-permission worker read mcp/keys/ --prefix");
    administer("role grant-permission worker readwrite mcp/jobs/build/ --prefix");
    let flags = [
        "--group-roles=corp:guest=worker,corp:guest=missing",
        "--allow-inspect",
    ];
    let mcp = start_instance(folder.path(), &store, &issuer, &flags);

    let guest = bearer(&issuer.token_for("guest", &mcp.url(), TOKEN_LIFETIME));
    assert_eq!(get_challenges(&mcp, &[&guest]).0, 403);
    // The issuer's tokens have no groups, so their subject stands for one.
    issuer.write_file(
        &folder.path().join("oidc.yaml"),
        &mcp.url(),
        &["groupsClaim: sub"],
    );
    wait_until("the file is reloaded", || {
        get_challenges(&mcp, &[&guest]).0 == 200
    });
    let is_allowed = |tool: &str, arguments: &Value| {
        let (_, body) = mcp.post(&tool_call(tool, arguments.clone()), &[&guest]);
        let result = tool_result(&serde_json::from_str(&body).unwrap());
        result
            .inspect_err(|error| assert_eq!(error["error"], "permission_denied"))
            .is_ok()
    };
    for (tool, arguments, expected) in [
        ("list", json!({}), true),
        ("add_job", json!({"queue": "build", "payload": "p"}), true),
        ("take_job", json!({"queue": "build", "holder": "g"}), true),
        ("add_job", json!({"queue": "deploy", "payload": "p"}), false),
        (
            "write",
            json!({"key": "k", "value": "v", "if_revision": 0}),
            false,
        ),
        ("claim", json!({"name": "n", "holder": "g"}), false),
        ("release", json!({"handle": "claims:1:1:n"}), false),
        ("list", json!({"space": "jobs"}), false),
        ("du", json!({"space": "store"}), false),
    ] {
        assert_eq!(is_allowed(tool, &arguments), expected, "{tool} {arguments}");
    }

    administer("role revoke-permission worker mcp/keys/ --prefix");
    wait_until("the permission is gone", || !is_allowed("list", &json!({})));
}
