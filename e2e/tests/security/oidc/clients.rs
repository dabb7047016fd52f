//! etcdctl, clientv3 and REST log in, and bad tokens are refused.

use std::{fs, process::Command};

use e2e::{
    client::{LIMIT, channel, eventually},
    etcdctl::assert_success,
    tool,
};
use futures::future::join_all;
use proto::etcdserverpb::{
    AuthRoleAddRequest, PutRequest, auth_client::AuthClient, kv_client::KvClient,
};
use serde_json::{Value, json};

use super::{
    Fixture, INVALID_TOKEN_ERROR, ROOT_USER_FLAG, etcdctl, etcdctl_with_token,
    issuer::{AUDIENCE, Issuer, refusals, unsigned},
    request,
};
use crate::clients::libraries::run;

#[test]
fn token_grants_permissions_of_its_user() {
    let fixture = Fixture::with_signing_key("rsa");
    let server = &fixture.server;
    let token = fixture.issuer.token("app");
    assert_success(fixture.put_with_token(&token));
    assert_eq!(
        assert_success(etcdctl_with_token(server, &token, "get app/k")),
        "app/k\nv\n"
    );
    for line in ["put other v", "get other", "user list"] {
        let errors = etcdctl_with_token(server, &token, line).errors;
        assert_eq!(errors, "Error: etcdserver: permission denied\n");
    }
    // The server has verified the token only once for all these calls.
    assert_eq!(fixture.metric("cairn_oidc_tokens_verified_total"), 1.0);

    // A revoked role and a deleted user take effect at once, although the token is still valid.
    let admin_token = fixture.issuer.token("admin");
    assert_success(etcdctl_with_token(
        server,
        &admin_token,
        "user revoke-role corp:app app",
    ));
    assert!(
        fixture
            .put_with_token(&token)
            .errors
            .contains("permission denied")
    );
    assert_success(etcdctl_with_token(
        server,
        &admin_token,
        "user delete corp:app",
    ));
    fixture.assert_refused(&token, "user");
    // Root still logs in with its password. With authentication disabled, even an unsigned token is no obstacle.
    assert_success(etcdctl(server, &format!("{ROOT_USER_FLAG} auth disable")));
    assert_success(fixture.put_with_token(&unsigned(&token)));
    assert_success(etcdctl(
        server,
        &format!("--user=corp:app --password={token} get k"),
    ));
}

#[test]
fn refusal_reason_appears_only_in_log() {
    let fixture = Fixture::with_signing_key("ec");
    let issuer = &fixture.issuer;
    let valid_token = fixture.issuer.token("app");
    let admin_token = issuer.token("admin");
    let (admin_header_and_claims, _) = admin_token.rsplit_once('.').unwrap();
    let (_, app_signature) = valid_token.rsplit_once('.').unwrap();
    let altered = format!("{admin_header_and_claims}.{app_signature}");
    // (token, the reason in the log and in the metric)
    for (token, reason) in [
        (issuer.token_for("app", AUDIENCE, -60), "expired"),
        (issuer.token_for("app", "urn:other", 3600), "audience"),
        (unsigned(&valid_token), "algorithm"),
        (altered, "signature"),
        (Issuer::start(&["ec"]).token("app"), "unknown_issuer"),
        (issuer.token("guest"), "user"),
        (issuer.token("locked"), "user"),
        (issuer.token("root"), "user"),
    ] {
        fixture.assert_refused(&token, reason);
        let series = format!("cairn_oidc_tokens_refused_total{{reason=\"{reason}\"}}");
        assert!(fixture.metric(&series) >= 1.0);
    }
    assert_success(fixture.put_with_token(&valid_token));
}

#[tokio::test]
async fn token_refusal_log_is_limited_per_reason() {
    let fixture = Fixture::with_signing_key("ec");
    let mut kv = KvClient::new(channel(fixture.server.url()));
    let put = PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    };
    for n in 0..200 {
        let refused = kv.put(request(&format!("a.b.{n}"), put.clone())).await;
        assert_eq!(refused.unwrap_err().code(), tonic::Code::Unauthenticated);
    }
    // The server logs ten refusals a minute for each reason. A busy machine may reach the second minute.
    assert!((10..=20).contains(&refusals(&fixture.server.log()).len()));
    // A refusal for another reason is still logged.
    fixture.assert_refused(&fixture.issuer.token_for("app", AUDIENCE, -60), "expired");
}

#[test]
fn clientv3_logs_in_by_token_password_or_file() {
    let fixture = Fixture::with_signing_key("rsa");
    let mut program = Command::new(tool("clients/go-oidc"));
    program
        .args([
            fixture.server.url(),
            "corp:app",
            &fixture.issuer.token("app"),
        ])
        .arg(fixture.issuer.token_for("app", AUDIENCE, -60))
        .arg(fixture.folder.path().join("token"));
    // The program logs in in three ways: first with the valid token, and then with the expired one.
    let expected = "token: written\npassword: written\nfile: written\n\
        token: etcdserver: invalid auth token\n\
        password: etcdserver: authentication failed, invalid user ID or password\n\
        file: etcdserver: invalid auth token\n";
    assert_eq!(run(program, fixture.folder.path(), LIMIT), expected);
}

#[test]
fn rest_accepts_token_as_bearer_or_password() {
    let fixture = Fixture::with_signing_key("ec");
    let post = |path: &str, token: Option<&str>, body: Value| -> Value {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--data", &body.to_string()]);
        curl.args(token.map(|token| format!("-HAuthorization: Bearer {token}")));
        curl.arg(format!("{}/v3/{path}", fixture.server.url()));
        serde_json::from_str(&run(curl, fixture.folder.path(), LIMIT)).unwrap()
    };
    let token = fixture.issuer.token("app");
    // In base64, the key is `app/k` and the value is `v`.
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

    // A login with the token as the password returns the same token, works only for its user, and proposes nothing.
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
    assert_eq!(response["token"], json!(token));
    assert_eq!(response["header"]["revision"], json!("2"));
    for other_user in ["root", "corp:admin", "corp:locked", "app"] {
        let expected = "etcdserver: authentication failed, invalid user ID or password";
        assert_eq!(log_in(other_user)["message"], expected);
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
    let fixture = Fixture::start_with("ec", &[], &[&jwt]);
    let token = fixture.issuer.token("app");
    assert_success(fixture.put_with_token(&token));
    // An OIDC token stays valid after a change of roles, unlike etcd's own JWTs.
    assert_success(etcdctl(
        &fixture.server,
        &format!("{ROOT_USER_FLAG} role add more"),
    ));
    assert_success(etcdctl_with_token(&fixture.server, &token, "get app/k"));
    assert!(refusals(&fixture.server.log()).is_empty());
    fixture.assert_refused(&unsigned(&token), "algorithm");
    assert_eq!(fixture.put_with_token("a.b.c").errors, INVALID_TOKEN_ERROR);
}

#[tokio::test]
async fn role_change_fails_no_concurrent_write() {
    let fixture = Fixture::with_signing_key("ec");
    let admin_token = fixture.issuer.token("admin");
    let app_token = fixture.issuer.token("app");
    let channel = channel(fixture.server.url());
    let writers = 8;
    let writes_per_writer = 5;

    let run_writer = async |_| {
        let mut kv = KvClient::new(channel.clone());
        let put = PutRequest {
            key: "app/k".into(),
            ..PutRequest::default()
        };
        let mut last_revision = 0;
        for _ in 0..writes_per_writer {
            let response = kv.put(request(&app_token, put.clone())).await.unwrap();
            last_revision = response.into_inner().header.unwrap().revision;
        }
        last_revision
    };

    let committed = || fixture.metric("etcd_server_proposals_committed_total") as i64;
    let mut auth = AuthClient::new(channel.clone());
    let mut revision = 1;
    // Add a role during concurrent writes. Repeat until the change has overtaken a write, which is then proposed again.
    eventually("a change overtakes a write", async || {
        let before = committed();
        let role = AuthRoleAddRequest {
            name: format!("role-{revision}"),
        };
        let written = join_all((0..writers).map(&run_writer));
        let (added, written) = tokio::join!(auth.role_add(request(&admin_token, role)), written);
        added.unwrap();
        // Each write is applied once, also one that was proposed twice.
        revision += writers * writes_per_writer;
        assert_eq!(written.into_iter().max(), Some(revision));
        // Count the entries beyond one for each write and one for the role.
        let repeated = committed() - before - writers * writes_per_writer - 1;
        if repeated > 0 { Ok(()) } else { Err(repeated) }
    })
    .await;
}
