//! Watch and keepalive streams that outlive their OIDC token behave as on a real etcd when one of its JWTs expires.

use std::fs;

use e2e::{
    Kind, Server,
    client::{channel, eventually},
    etcdctl::assert_success,
};
use proto::etcdserverpb::{
    AuthenticateRequest, LeaseGrantRequest, LeaseKeepAliveRequest, WatchCreateRequest,
    WatchRequest, auth_client::AuthClient, lease_client::LeaseClient, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{Fixture, ROOT_USER_FLAG, enable_auth, etcdctl, issuer::AUDIENCE, request};

/// The lifetime of the tokens, in seconds.
const LIFETIME: i64 = 5;
/// How long after its expiry Cairn accepts an OIDC token, in seconds.
const CLOCK_SKEW: i64 = 30;

/// Opens a watch and a keepalive stream, and waits until the token expires. Returns the keepalive's error, the watch's
/// next value, and the cancel reason of a new watcher. Returns `None` if the token expired before both were open.
async fn observe_streams_after_expiry(server: &Server, token: &str) -> Option<[String; 3]> {
    let (watch_requests, outbound) = mpsc::unbounded_channel();
    let create_watcher = || {
        let create = WatchCreateRequest {
            key: "app/k".into(),
            ..WatchCreateRequest::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        watch_requests.send(WatchRequest { request_union }).unwrap();
    };
    create_watcher();
    let mut client = WatchClient::new(channel(server.url()));
    let mut events = client
        .watch(request(token, UnboundedReceiverStream::new(outbound)))
        .await
        .ok()?
        .into_inner();
    events
        .message()
        .await
        .ok()?
        .filter(|created| !created.canceled)?;

    let mut client = LeaseClient::new(channel(server.url()));
    let granted = client
        .lease_grant(request(token, LeaseGrantRequest { ttl: 600, id: 0 }))
        .await;
    let renewal = LeaseKeepAliveRequest {
        id: granted.ok()?.into_inner().id,
    };
    let (renewals, outbound) = mpsc::unbounded_channel();
    renewals.send(renewal).unwrap();
    let mut renewed = client
        .lease_keep_alive(request(token, UnboundedReceiverStream::new(outbound)))
        .await
        .ok()?
        .into_inner();
    renewed.message().await.ok()?;
    // Renew until the stream fails. The results are swapped, so that `eventually` retries on success.
    let keepalive_error = eventually("the token expires", async || {
        renewals.send(renewal).unwrap();
        renewed.message().await.map_or_else(Ok, Err)
    })
    .await;

    assert_success(etcdctl(
        server,
        &format!("{ROOT_USER_FLAG} put app/k later"),
    ));
    let event = events.message().await.unwrap().unwrap().events.remove(0);
    create_watcher();
    Some([
        keepalive_error.message().to_owned(),
        String::from_utf8_lossy(&event.kv.unwrap().value).into_owned(),
        events.message().await.unwrap().unwrap().cancel_reason,
    ])
}

#[tokio::test]
async fn expiry_ends_keepalive_but_not_watch() {
    let fixture = Fixture::with_signing_key("ec");
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    fs::write(&secret, "a secret of all members").unwrap();
    let jwt = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={},ttl={LIFETIME}s",
        secret.display()
    );
    let etcd = Server::start(Kind::Etcd, folder.path(), &[&jwt, "--bcrypt-cost=4"]);
    enable_auth(&etcd);

    let on_etcd = eventually("etcd's streams are open in time", async || {
        let login = AuthenticateRequest {
            name: "corp:locked".into(),
            password: "pw".into(),
        };
        let response = AuthClient::new(channel(etcd.url()))
            .authenticate(login)
            .await;
        observe_streams_after_expiry(&etcd, &response.unwrap().into_inner().token)
            .await
            .ok_or(())
    });
    let on_cairn = eventually("the streams are open in time", async || {
        // Cairn tolerates clock skew, so a token that has already expired is accepted for `LIFETIME` more seconds.
        let token = fixture
            .issuer
            .token_for("app", AUDIENCE, LIFETIME - CLOCK_SKEW);
        observe_streams_after_expiry(&fixture.server, &token)
            .await
            .ok_or(())
    });

    let (on_etcd, on_cairn) = tokio::join!(on_etcd, on_cairn);
    assert_eq!(on_etcd, on_cairn);
    let refused = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
    assert_eq!(
        on_cairn,
        ["etcdserver: invalid auth token", "later", refused]
    );
}
