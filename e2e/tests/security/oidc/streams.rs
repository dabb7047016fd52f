//! Streams that outlive their token behave as those of a real etcd that outlive one of its JWTs.

use std::fs;

use e2e::{
    Kind, Server,
    client::{channel, eventually},
    etcdctl::ok,
};
use proto::etcdserverpb::{
    AuthenticateRequest, LeaseGrantRequest, LeaseKeepAliveRequest, WatchCreateRequest,
    WatchRequest, auth_client::AuthClient, lease_client::LeaseClient, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{Fixture, ROOT, enable_auth, etcdctl, issuer::AUDIENCE, request};

/// The lifetime of the tokens, in seconds.
const LIFETIME: i64 = 5;
/// How long after its expiry Cairn accepts an OIDC token, in seconds.
const CLOCK_SKEW: i64 = 30;

/// The keepalive's error, the watch's next value and a new watcher's cancel reason after the token has expired.
/// `None` if it expired before the streams were open.
async fn observe_streams_after_expiry(server: &Server, token: &str) -> Option<[String; 3]> {
    let (watches, outbound) = mpsc::unbounded_channel();
    let create = || {
        let create = WatchCreateRequest {
            key: "app/k".into(),
            ..WatchCreateRequest::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        watches.send(WatchRequest { request_union }).unwrap();
    };
    create();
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
    let ended = eventually("the token expires", async || {
        renewals.send(renewal).unwrap();
        renewed.message().await.map_or_else(Ok, Err)
    })
    .await;

    ok(etcdctl(server, &format!("{ROOT} put app/k later")));
    let event = events.message().await.unwrap().unwrap().events.remove(0);
    create();
    Some([
        ended.message().to_owned(),
        String::from_utf8_lossy(&event.kv.unwrap().value).into_owned(),
        events.message().await.unwrap().unwrap().cancel_reason,
    ])
}

#[tokio::test]
async fn expiry_ends_keepalive_but_not_watch() {
    let fixture = Fixture::start("ec", &[], &[]);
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
