//! etcdctl, clientv3 and REST log in, and bad tokens are refused.

use std::{fs, process::Command};

use e2e::{
    client::{LIMIT, channel, eventually},
    etcdctl::ok,
    tool,
};
use futures::future::join_all;
use proto::etcdserverpb::{
    AuthRoleAddRequest, PutRequest, auth_client::AuthClient, kv_client::KvClient,
};
use serde_json::{Value, json};

use super::{
    Fixture, INVALID_TOKEN_ERROR, ROOT, etcdctl,
    issuer::{AUDIENCE, Issuer, refusals, unsigned},
    request, with_token,
};
use crate::clients::libraries::run;

#[test]
fn token_grants_permissions_of_its_user() {
    let fixture = Fixture::start("rsa", &[], &[]);
    let server = &fixture.server;
    let token = fixture.issuer.token("app");
    ok(fixture.put(&token));
    assert_eq!(ok(with_token(server, &token, "get app/k")), "app/k\nv\n");
    for line in ["put other v", "get other", "user list"] {
        let errors = with_token(server, &token, line).errors;
        assert_eq!(errors, "Error: etcdserver: permission denied\n");
    }
    assert_eq!(fixture.metric("cairn_oidc_tokens_verified_total"), 1.0);
    let admin = fixture.issuer.token("admin");
    ok(with_token(server, &admin, "user revoke-role corp:app app"));
    assert!(fixture.put(&token).errors.contains("permission denied"));
    ok(with_token(server, &admin, "user delete corp:app"));
    fixture.assert_refused(&token, "user");
    // Passwords and simple tokens work beside it.
    ok(etcdctl(server, &format!("{ROOT} auth disable")));
    ok(fixture.put(&unsigned(&token)));
    ok(etcdctl(
        server,
        &format!("--user=corp:app --password={token} get k"),
    ));
}

#[test]
fn refusal_reason_appears_only_in_log() {
    let fixture = Fixture::start("ec", &[], &[]);
    let issuer = &fixture.issuer;
    let good = fixture.issuer.token("app");
    let admin = issuer.token("admin");
    let altered = format!(
        "{}.{}",
        admin.rsplit_once('.').unwrap().0,
        good.rsplit_once('.').unwrap().1
    );
    for (token, reason) in [
        (issuer.token_for("app", AUDIENCE, -60), "expired"),
        (issuer.token_for("app", "urn:other", 3600), "audience"),
        (unsigned(&good), "algorithm"),
        (altered, "signature"),
        (Issuer::start(&["ec"]).token("app"), "unknown_issuer"),
        (issuer.token("guest"), "user"),
        (issuer.token("locked"), "user"),
        (issuer.token("root"), "user"),
    ] {
        fixture.assert_refused(&token, reason);
        assert!(
            fixture.metric(&format!(
                "cairn_oidc_tokens_refused_total{{reason=\"{reason}\"}}"
            )) >= 1.0
        );
    }
    ok(fixture.put(&good));
}

#[tokio::test]
async fn token_refusal_log_is_limited_per_reason() {
    let fixture = Fixture::start("ec", &[], &[]);
    let mut kv = KvClient::new(channel(fixture.server.url()));
    let put = PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    };
    for n in 0..200 {
        let refused = kv.put(request(&format!("a.b.{n}"), put.clone())).await;
        assert_eq!(refused.unwrap_err().code(), tonic::Code::Unauthenticated);
    }
    // Ten in a minute. A busy machine may reach the second minute.
    assert!((10..=20).contains(&refusals(&fixture.server.log()).len()));
    fixture.assert_refused(&fixture.issuer.token_for("app", AUDIENCE, -60), "expired");
}

#[test]
fn clientv3_logs_in_by_token_password_or_file() {
    let fixture = Fixture::start("rsa", &[], &[]);
    let mut program = Command::new(tool("clients/go-oidc"));
    program
        .args([
            fixture.server.url(),
            "corp:app",
            &fixture.issuer.token("app"),
        ])
        .arg(fixture.issuer.token_for("app", AUDIENCE, -60))
        .arg(fixture.folder.path().join("token"));
    let expected = "token: written\npassword: written\nfile: written\n\
        token: etcdserver: invalid auth token\n\
        password: etcdserver: authentication failed, invalid user ID or password\n\
        file: etcdserver: invalid auth token\n";
    assert_eq!(run(program, fixture.folder.path(), LIMIT), expected);
}

#[test]
fn rest_accepts_token_as_bearer_or_password() {
    let fixture = Fixture::start("ec", &[], &[]);
    let post = |path: &str, token: Option<&str>, body: Value| -> Value {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--data", &body.to_string()]);
        curl.args(token.map(|token| format!("-HAuthorization: Bearer {token}")));
        curl.arg(format!("{}/v3/{path}", fixture.server.url()));
        serde_json::from_str(&run(curl, fixture.folder.path(), LIMIT)).unwrap()
    };
    let token = fixture.issuer.token("app");
    // The key is app/k.
    let put = json!({"key": "YXBwL2s=", "value": "dg=="});
    assert_eq!(
        post("kv/put", Some(&token), put.clone())["header"]["revision"],
        "2"
    );
    let refused = post("kv/put", Some(&unsigned(&token)), put);
    assert_eq!(
        refused,
        json!({"code": 16, "message": "etcdserver: invalid auth token"})
    );

    let committed = || fixture.metric("etcd_server_proposals_committed_total");
    let before = committed();
    let log_in = |name: &str| {
        post(
            "auth/authenticate",
            None,
            json!({"name": name, "password": token}),
        )
    };
    let response = log_in("corp:app");
    assert_eq!(
        (&response["token"], &response["header"]["revision"]),
        (&json!(token), &json!("2"))
    );
    for other in ["root", "corp:admin", "corp:locked", "app"] {
        let expected = "etcdserver: authentication failed, invalid user ID or password";
        assert_eq!(log_in(other)["message"], expected);
    }
    assert_eq!(committed(), before);
}

#[test]
fn etcd_jwts_work_beside_oidc() {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    fs::write(&secret, "a secret of all members").unwrap();
    let jwt = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={}",
        secret.display()
    );
    let fixture = Fixture::start("ec", &[], &[&jwt]);
    let token = fixture.issuer.token("app");
    ok(fixture.put(&token));
    // It outlasts a change of roles, unlike those JWTs.
    ok(etcdctl(&fixture.server, &format!("{ROOT} role add more")));
    ok(with_token(&fixture.server, &token, "get app/k"));
    assert!(refusals(&fixture.server.log()).is_empty());
    fixture.assert_refused(&unsigned(&token), "algorithm");
    assert_eq!(fixture.put("a.b.c").errors, INVALID_TOKEN_ERROR);
}

#[tokio::test]
async fn role_change_fails_no_concurrent_write() {
    let fixture = Fixture::start("ec", &[], &[]);
    let admin = fixture.issuer.token("admin");
    let app = fixture.issuer.token("app");
    let channel = channel(fixture.server.url());
    let writers = 8;
    let writes = 5;

    let write = async |_| {
        let mut kv = KvClient::new(channel.clone());
        let put = PutRequest {
            key: "app/k".into(),
            ..PutRequest::default()
        };
        let mut last = 0;
        for _ in 0..writes {
            let response = kv.put(request(&app, put.clone())).await.unwrap();
            last = response.into_inner().header.unwrap().revision;
        }
        last
    };

    let committed = || fixture.metric("etcd_server_proposals_committed_total") as i64;
    let mut auth = AuthClient::new(channel.clone());
    let mut revision = 1;
    eventually("a change overtakes a write", async || {
        let before = committed();
        let role = AuthRoleAddRequest {
            name: format!("role-{revision}"),
        };
        let written = join_all((0..writers).map(&write));
        let (added, written) = tokio::join!(auth.role_add(request(&admin, role)), written);
        added.unwrap();
        // Each write is applied once, also one that took two entries.
        revision += writers * writes;
        assert_eq!(written.into_iter().max(), Some(revision));
        let repeated = committed() - before - writers * writes - 1;
        (repeated > 0).then_some(()).ok_or(repeated)
    })
    .await;
}
