//! TLS, etcd users and client certificates.

use std::{path::Path, process::Command};

use base64::{Engine, prelude::BASE64_STANDARD};
use e2e::{Authority, Etcdctl, Issue, Kind, Member, client::LIMIT, etcdctl::ok, replace, tool};
use serde_json::{Value, json};

use super::harness::{Fixture, Instance, headers_of, outcome, request, tool_call};
use crate::clients::libraries::{run, write_tls_files};

pub fn basic(user: &str) -> String {
    format!("Authorization: Basic {}", BASE64_STANDARD.encode(user))
}

/// Sends a request over HTTPS. Returns the status, which is 0 if the handshake fails, and the body.
fn curl(folder: &Path, mcp: &Instance, request: &Value, flags: &[&str]) -> (u16, Value) {
    let mut command = Command::new("sh");
    command.args([
        "-c",
        "curl \"$@\" || true",
        "sh",
        "--silent",
        "--noproxy",
        "*",
    ]);

    command
        .args(["--write-out", "\n%{http_code}", "--cacert"])
        .arg(folder.join("ca.crt"));
    for header in headers_of(request) {
        command.args(["--header", &header]);
    }
    command
        .args(["--data-binary", &request.to_string()])
        .args(flags);
    command.arg(mcp.url().replace("http", "https"));

    let output = run(command, folder, LIMIT);
    let (body, status) = output.rsplit_once('\n').unwrap();
    (
        status.parse().unwrap(),
        serde_json::from_str(body).unwrap_or_default(),
    )
}

#[test]
fn calls_use_permissions_of_etcd_user() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let (bundle, flags) = write_tls_files(folder);
        let member = Member::new(kind, "m").with_tls(flags.clone());
        let mut server = member.launch(folder, &[&member], "new");
        server.wait_ready();
        let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url()).with_ca(&bundle);
        let run_etcdctl = |line: &str| ok(etcdctl.run(&line.split(' ').collect::<Vec<_>>()));

        for (user, permission) in [
            ("root", "readwrite"),
            ("writer", "readwrite"),
            ("reader", "read"),
        ] {
            run_etcdctl(&format!("user add {user}:pw"));
            run_etcdctl(&format!("role add {user}"));
            run_etcdctl(&format!(
                "role grant-permission {user} {permission} mcp/ --prefix"
            ));
            run_etcdctl(&format!("user grant-role {user} {user}"));
        }

        let cacert = format!("--cacert={}", bundle.display());
        let as_writer = Instance::start(folder, server.url(), &[&cacert, "--user=writer:pw"]);
        as_writer.create("before", "authentication is enabled");
        run_etcdctl("auth enable");

        // The instance's own user, also after its token has become invalid.
        let claim = as_writer.ok(
            "claim",
            json!({"name": "n", "holder": "a", "ttl_seconds": 600}),
        );
        let change_password = [
            "--user=root:pw",
            "user",
            "passwd",
            "writer",
            "--interactive=false",
        ];
        ok(etcdctl.run_with(&change_password, "pw\n"));
        as_writer.ok("renew", json!({"handle": claim["handle"]}));
        let changes = as_writer.ok("wait", json!({"after_revision": 0}));
        assert_eq!(changes["changes"][0]["key"], "before");
        let anonymous = Instance::start(folder, server.url(), &[&cacert]);
        anonymous.fails("unauthenticated", "read", json!({"key": "k"}));

        // The first two flags of the server are its certificate and key.
        let flags = [
            &cacert,
            &flags[0],
            &flags[1],
            "--require-user",
            "--user=root:pw",
        ];
        let mcp = Instance::start(folder, server.url(), &flags);
        let list = request("tools/list", json!({}));
        assert_eq!(curl(folder, &mcp, &list, &[]).0, 401);
        // The refusal is sent long before the end of this request.
        let long = request("tools/list", json!({"cursor": "c".repeat(100_000)}));
        assert_eq!(curl(folder, &mcp, &long, &["--limit-rate", "200k"]).0, 401);
        assert_eq!(
            curl(folder, &mcp, &list, &["--user", "writer:wrong"]).0,
            401
        );

        let call = |user: &str, tool: &str, arguments: Value| {
            outcome(&curl(folder, &mcp, &tool_call(tool, arguments), &["--user", user]).1)
        };
        let write =
            json!({"key": "k", "value": "v", "if_revision": 0, "idempotency_key": "the-same-key"});
        let code = |result: Result<Value, Value>| result.unwrap_err()["error"].clone();
        assert_eq!(
            code(call("reader:pw", "write", write.clone())),
            "permission_denied"
        );
        call("writer:pw", "write", write.clone()).unwrap();
        assert_eq!(
            call("reader:pw", "read", json!({"key": "k"})).unwrap()["value"],
            "v"
        );
        let release = json!({"handle": claim["handle"]});
        assert_eq!(
            code(call("reader:pw", "release", release.clone())),
            "permission_denied"
        );
        assert_eq!(
            call("writer:pw", "release", release).unwrap()["released"],
            true
        );
        // Another user does not get the first one's answer.
        assert_eq!(code(call("root:pw", "write", write)), "conflict");
        assert!(!mcp.process.log().contains(":pw"));
    }
}

#[test]
fn passwords_are_refused_without_store_authentication() {
    let fixture = Fixture::start(Kind::Cairn, &["--require-user"]);
    let (status, body) = fixture
        .mcp
        .post(&request("tools/list", json!({})), &[&basic("any:thing")]);
    assert_eq!(status, 401);
    let reason = "authentication is not enabled";
    assert!(!body.contains(reason) && fixture.mcp.process.log().contains(reason));
}

#[test]
fn foreign_origin_is_refused_before_login() {
    let fixture = Fixture::start(Kind::Cairn, &["--require-user"]);
    let list = request("tools/list", json!({}));
    for header in ["Host: other.test", "Origin: https://other.test"] {
        assert_eq!(fixture.mcp.post(&list, &[header, &basic("a:guess")]).0, 403);
    }
    assert!(!fixture.mcp.process.log().contains("a login failed"));
}

#[test]
fn client_certificate_authenticates_caller() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let folder = fixture.folder.path();
    let ca = Authority::new("ca");
    replace(&folder.join("ca.crt"), ca.pem().as_bytes());
    let server_files = ca.issue(folder, "server", &Issue::default());
    let mcp = fixture.add_instance(&[
        &format!("--cert-file={}", server_files.certificate.display()),
        &format!("--key-file={}", server_files.key.display()),
        &format!("--trusted-ca-file={}", folder.join("ca.crt").display()),
    ]);
    let read = tool_call("read", json!({"key": "k"}));
    assert_eq!(curl(folder, &mcp, &read, &[]).0, 0);
    for (ca, status) in [(&Authority::new("other"), 0), (&ca, 200)] {
        let files = ca.issue(folder, "client", &Issue::default());
        let certificate = files.certificate.to_str().unwrap();
        let key = files.key.to_str().unwrap();
        assert_eq!(
            curl(folder, &mcp, &read, &["--cert", certificate, "--key", key]).0,
            status
        );
    }
}

#[test]
fn auth_jwt_token_flag_authenticates_server() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), fixture.server.url());
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        ok(etcdctl.run(&line.split(' ').collect::<Vec<_>>()));
    }
    let mut login = Command::new("curl");
    login.args([
        "--silent",
        "--noproxy",
        "*",
        "--data",
        r#"{"name":"root","password":"secret"}"#,
    ]);
    login.arg(format!("{}/v3/auth/authenticate", fixture.server.url()));
    let login: Value = serde_json::from_str(&run(login, fixture.folder.path(), LIMIT)).unwrap();

    let token = format!("--auth-jwt-token={}", login["token"].as_str().unwrap());
    fixture.add_instance(&[&token]).create("k", "v");
    let refused = fixture.add_instance(&["--auth-jwt-token=wrong"]);
    let error = refused.fails("unauthenticated", "read", json!({"key": "k"}));
    assert!(error.to_string().contains("--auth-jwt-token"), "{error}");
}
