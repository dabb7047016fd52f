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

use super::{ROOT, Site, enable_auth, etcdctl, issuer::AUDIENCE, request};

/// The lifetime of the tokens, in seconds.
const LIFETIME: i64 = 5;
/// How long after its expiry Cairn accepts an OIDC token, in seconds.
const CLOCK_SKEW: i64 = 30;

/// What the streams of a token do after it has expired. `None` if it expired before they were open.
async fn outlive(server: &Server, token: &str) -> Option<[String; 3]> {
    let (watches, sent) = mpsc::unbounded_channel();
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
    let events = client
        .watch(request(token, UnboundedReceiverStream::new(sent)))
        .await;
    let mut events = events.ok()?.into_inner();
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
    let (renewals, sent) = mpsc::unbounded_channel();
    renewals.send(renewal).unwrap();
    let renewed = client
        .lease_keep_alive(request(token, UnboundedReceiverStream::new(sent)))
        .await;
    let mut renewed = renewed.ok()?.into_inner();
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
async fn a_watch_continues_and_a_keepalive_ends_as_in_etcd() {
    let site = Site::start("ec", &[], &[]);
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    fs::write(&secret, "a secret of all members").unwrap();
    let jwt = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={},ttl={LIFETIME}s",
        secret.display()
    );
    let etcd = Server::start(Kind::Etcd, folder.path(), &[&jwt, "--bcrypt-cost=4"]);
    enable_auth(&etcd);
    let of_etcd = eventually("etcd's streams are open in time", async || {
        let login = AuthenticateRequest {
            name: "corp:locked".into(),
            password: "pw".into(),
        };
        let answer = AuthClient::new(channel(etcd.url()))
            .authenticate(login)
            .await;
        outlive(&etcd, &answer.unwrap().into_inner().token)
            .await
            .ok_or(())
    });
    let of_cairn = eventually("the streams are open in time", async || {
        let token = site
            .issuer
            .token_for("app", AUDIENCE, LIFETIME - CLOCK_SKEW);
        outlive(&site.server, &token).await.ok_or(())
    });
    let (of_etcd, of_cairn) = tokio::join!(of_etcd, of_cairn);
    assert_eq!(of_etcd, of_cairn);
    let refused = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
    assert_eq!(
        of_cairn,
        ["etcdserver: invalid auth token", "later", refused]
    );
}
