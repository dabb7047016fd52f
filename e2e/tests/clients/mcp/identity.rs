//! TLS, etcd users and client certificates.

use std::{path::Path, process::Command};

use base64::{Engine, prelude::BASE64_STANDARD};
use e2e::{
    Authority, CertificateSpec, Etcdctl, Kind, Member, client::LIMIT, etcdctl::assert_success,
    replace, tool,
};
use serde_json::{Value, json};

use super::harness::{
    Fixture, McpInstance, SECRET, request, required_headers_for, tool_call, tool_result,
};
use crate::clients::libraries::{run, write_tls_files};

/// The header line for HTTP Basic authentication with `user:password`.
pub fn basic_auth_header(credentials: &str) -> String {
    format!(
        "Authorization: Basic {}",
        BASE64_STANDARD.encode(credentials)
    )
}

/// Sends a request over HTTPS. Returns the status, which is 0 if the handshake fails, and the body.
fn curl(folder: &Path, mcp: &McpInstance, request: &Value, flags: &[&str]) -> (u16, Value) {
    // The shell hides curl's exit code, because some requests are meant to fail.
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
    for header in required_headers_for(request) {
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

/// Like `curl`, but returns only the HTTP status.
fn curl_status(folder: &Path, mcp: &McpInstance, request: &Value, flags: &[&str]) -> u16 {
    let (status, _body) = curl(folder, mcp, request, flags);
    status
}

#[test]
fn calls_use_permissions_of_etcd_user() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let (bundle, tls_flags) = write_tls_files(folder);
        let member = Member::new(kind, "m").with_tls(tls_flags.clone());
        let mut server = member.launch(folder, &[&member], "new");
        server.wait_ready();
        let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url()).with_ca(&bundle);
        let run_etcdctl =
            |line: &str| assert_success(etcdctl.run(&line.split(' ').collect::<Vec<_>>()));

        // Three users, each with a role of the same name for the prefix `mcp/`.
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
        let as_writer = McpInstance::start(folder, server.url(), &[&cacert, "--user=writer:pw"]);
        as_writer.create_key("before", "written while authentication was disabled");
        run_etcdctl("auth enable");

        // An instance acts as its own user, and logs in again after a password change has invalidated its token.
        let claim = as_writer.expect_success(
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
        assert_success(etcdctl.run_with_input(&change_password, "pw\n"));
        as_writer.expect_success("renew", json!({"handle": claim["handle"]}));
        let changes = as_writer.expect_success("wait", json!({"after_revision": 0}));
        assert_eq!(changes["changes"][0]["key"], "before");
        let anonymous = McpInstance::start(folder, server.url(), &[&cacert]);
        anonymous.expect_error("unauthenticated", "read", json!({"key": "k"}));
        // A password in place of the secret has its own permissions, and not those of the instance.
        let write = tool_call("write", json!({"key": "k", "value": "v", "if_revision": 0}));
        let (_, body) = as_writer.post(&write, &[&basic_auth_header("reader:pw")]);
        assert!(body.contains("permission_denied"), "{body}");

        // This instance serves HTTPS with the member's certificate, and requires each caller to log in as an etcd user.
        let (certificate_flag, key_flag) = (&tls_flags[0], &tls_flags[1]);
        let flags = [
            &cacert,
            certificate_flag,
            key_flag,
            "--require-user",
            "--user=root:pw",
        ];
        let mcp = McpInstance::start(folder, server.url(), &flags);
        let list = request("tools/list", json!({}));
        assert_eq!(curl_status(folder, &mcp, &list, &[]), 401);
        // A caller that is still slowly sending its request must receive the early refusal too.
        let long = request("tools/list", json!({"cursor": "c".repeat(100_000)}));
        assert_eq!(
            curl_status(folder, &mcp, &long, &["--limit-rate", "200k"]),
            401
        );
        assert_eq!(
            curl_status(folder, &mcp, &list, &["--user", "writer:wrong"]),
            401
        );

        // Each call has the permissions of its caller: the reader can neither write nor release.
        let call = |user: &str, tool: &str, arguments: Value| {
            let (_, body) = curl(folder, &mcp, &tool_call(tool, arguments), &["--user", user]);
            tool_result(&body)
        };
        let write =
            json!({"key": "k", "value": "v", "if_revision": 0, "idempotency_key": "the-same-key"});
        let error_code = |result: Result<Value, Value>| result.unwrap_err()["error"].clone();
        assert_eq!(
            error_code(call("reader:pw", "write", write.clone())),
            "permission_denied"
        );
        call("writer:pw", "write", write.clone()).unwrap();
        assert_eq!(
            call("reader:pw", "read", json!({"key": "k"})).unwrap()["value"],
            "v"
        );
        let release = json!({"handle": claim["handle"]});
        assert_eq!(
            error_code(call("reader:pw", "release", release.clone())),
            "permission_denied"
        );
        assert_eq!(
            call("writer:pw", "release", release).unwrap()["released"],
            true
        );
        // Another user with the same idempotency key does not get the writer's stored answer.
        assert_eq!(error_code(call("root:pw", "write", write)), "conflict");
        assert!(!mcp.process.log().contains(":pw"));
    }
}

#[test]
fn passwords_are_refused_without_store_authentication() {
    let fixture = Fixture::start(Kind::Cairn, &["--require-user"]);
    let (status, body) = fixture.mcp.post(
        &request("tools/list", json!({})),
        &[&basic_auth_header("any:thing")],
    );
    assert_eq!(status, 401);
    // The reason is logged, but not revealed to the caller.
    let reason = "authentication is not enabled";
    assert!(!body.contains(reason) && fixture.mcp.process.log().contains(reason));
}

#[test]
fn foreign_origin_is_refused_before_login() {
    let fixture = Fixture::start(Kind::Cairn, &["--require-user"]);
    let list = request("tools/list", json!({}));
    for header in ["Host: other.test", "Origin: https://other.test"] {
        assert_eq!(
            fixture
                .mcp
                .post_for_status(&list, &[header, &basic_auth_header("a:guess")]),
            403
        );
    }
    assert!(!fixture.mcp.process.log().contains("a login failed"));
}

#[test]
fn client_certificate_authenticates_caller() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let folder = fixture.folder.path();
    let ca = Authority::new("ca");
    replace(&folder.join("ca.crt"), ca.pem().as_bytes());
    let server_files = ca.issue(folder, "server", &CertificateSpec::default());
    let flags = [
        &*format!("--cert-file={}", server_files.certificate.display()),
        &format!("--key-file={}", server_files.key.display()),
        &format!("--trusted-ca-file={}", folder.join("ca.crt").display()),
    ];
    let read = tool_call("read", json!({"key": "k"}));

    // TLS alone is no login.
    let mcp = fixture.add_mcp_instance(&flags[..2]);
    assert_eq!(curl_status(folder, &mcp, &read, &[]), 401);
    assert_eq!(
        curl_status(folder, &mcp, &read, &["--oauth2-bearer", SECRET]),
        200
    );

    let mcp = fixture.add_mcp_instance(&flags);
    // The handshake fails without a client certificate, and with one from another CA.
    let handshake_failed = 0;
    assert_eq!(curl_status(folder, &mcp, &read, &[]), handshake_failed);
    for (ca, status) in [(&Authority::new("other"), handshake_failed), (&ca, 200)] {
        let files = ca.issue(folder, "client", &CertificateSpec::default());
        let certificate = files.certificate.to_str().unwrap();
        let key = files.key.to_str().unwrap();
        assert_eq!(
            curl_status(folder, &mcp, &read, &["--cert", certificate, "--key", key]),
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
        assert_success(etcdctl.run(&line.split(' ').collect::<Vec<_>>()));
    }

    // Get a token from the store, and pass it to an instance instead of a password.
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

    let token_flag = format!("--auth-jwt-token={}", login["token"].as_str().unwrap());
    fixture
        .add_mcp_instance(&[&token_flag])
        .create_key("k", "v");
    let refused = fixture.add_mcp_instance(&["--auth-jwt-token=wrong"]);
    let error = refused.expect_error("unauthenticated", "read", json!({"key": "k"}));
    assert!(error.to_string().contains("--auth-jwt-token"), "{error}");
}
