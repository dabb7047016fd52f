//! The time before a migrated member serves: it follows the source, with only its peer and metrics ports open. The
//! client ports stay free, so the source may still use them on the same machine.

use std::{io, sync::Arc};

use anyhow::Context;
use axum::{
    Router,
    extract::Request,
    middleware::{self, Next},
    response::Response,
};
use config::{Config, Follow, Url};
use cutover::OPERATOR_HEADER;
use datadir::role::{Migration, Record};
use follower::{Follower, Start};
use futures::FutureExt;
use listen::Options;
use process::{signals::ShutdownSignals, systemd};
use tls::ExpectedName;

use crate::{
    addresses,
    auth::Authenticator,
    guard, interceptor,
    run::listeners::{Listeners, Servers},
    security::MemberTls,
    startup_router::StartupRouter,
};

/// Follows the source until the cut-over, if this member is part of a migration. Returns the migration that has
/// promoted it if there is one, or `None` after a signal.
///
/// # Errors
/// The member cannot follow, or could not serve afterwards.
pub(crate) async fn wait_until_promoted(
    config: &mut Config,
    signals: &mut ShutdownSignals,
) -> anyhow::Result<Option<Option<Box<Migration>>>> {
    loop {
        let settings = match Start::decide(config)? {
            Start::Serve(migration) => return Ok(Some(migration)),
            Start::Follow(settings) => settings,
        };
        let mut follower = None;
        tokio::select! {
            result = follow(config, &settings, &mut follower) => result?,
            () = signals.recv() => {
                if let Some(follower) = follower {
                    follower.abandon().await;
                }
                return Ok(None);
            }
        }
    }
}

/// Returns when the member can start. It puts the follower into `opened`, for the caller to use after a signal.
async fn follow(
    config: &mut Config,
    settings: &Follow,
    opened: &mut Option<Arc<Follower>>,
) -> anyhow::Result<()> {
    // Try all that could fail the later start. By then the source is stopped.
    let options = Options::of(config);
    let listeners = Listeners::bind_without_clients(config, options)?;
    for url in tcp_client_urls(config) {
        match listen::bind(url, options) {
            Err(error) if !may_be_used_by_source(&error, url, settings) => return Err(error),
            _ => {}
        }
    }
    let tls = MemberTls::load(config, ExpectedName::Host)?;
    Authenticator::from_config(config, Arc::default())?;
    interceptor::open(config)?;

    let startup_router = StartupRouter::new();
    let mut servers = Servers::new(&tls, options);
    servers.serve_metrics(listeners.metrics, &startup_router.router());
    if let Some(guard) = config.guard.clone() {
        let has_begun = Record::read(config)?.is_some();
        guard::admit_follower(config, &guard, &startup_router, has_begun).await?;
        if config.join {
            servers.shut_down().await;
            return Ok(());
        }
    }

    let local_address = addresses::local_address(config);
    let peers = peer::Client::new(tls.peer(), config.raft_write_timeout, local_address);
    let remote = Arc::new(standby::Remote::new(&config.site)?);
    let ask_other_site = Box::new(move |cluster_id: String| {
        let remote = Arc::clone(&remote);
        let ask = async move {
            let (forks, archived) =
                tokio::join!(remote.ask_for_successors(&cluster_id), remote.ask_archive());
            [forks, archived.unwrap_or_default().forks].concat()
        };
        ask.boxed()
    });
    let follower = opened.insert(Follower::open(config, settings, peers, ask_other_site)?);
    let waiting = StartupRouter::new();
    waiting.set_wait_reason("the member follows an etcd until the cut-over");
    startup_router.forward_to(follower.metrics_routes().fallback_service(waiting.router()));
    let runtime = tokio::runtime::Handle::current();
    servers.serve_peers(listeners.peers, config, &follower.peer_routes(), &runtime);
    // Otherwise `systemctl start` would wait for the cut-over.
    systemd::notify_ready();

    let can_serve = || {
        let mut urls = tcp_client_urls(config);
        let result = urls.try_for_each(|url| listen::bind(url, options).map(drop));
        result.context("the member cannot serve clients yet")
    };
    follower.run(can_serve).await?;
    servers.shut_down().await;
    Ok(())
}

/// Under the operator, refuses changes of the membership from other clients. The old etcd's chart reaches this cluster
/// by its old names and password. Its hooks remove the members that they do not know, and its pods add themselves.
pub(crate) fn protect_members(config: &Config, router: Router) -> Router {
    if config.guard.is_none() || config.follow.is_none() {
        return router;
    }
    router.layer(middleware::from_fn(async |request: Request, next: Next| -> Response {
        let method = request.uri().path().strip_prefix("/etcdserverpb.Cluster/");
        let is_change = method.is_some_and(|method| method != "MemberList");
        if !is_change || request.headers().contains_key(OPERATOR_HEADER) {
            return next.run(request).await;
        }
        let message = "cairn: this cluster has replaced an etcd, and only its operator changes members while the \
                       EtcdCluster has spec.bootstrap.migrate. Switch the old etcd's chart off";
        tonic::Status::failed_precondition(message).into_http()
    }))
}

/// The client URLs, without unix sockets: binding one would remove that of the source.
fn tcp_client_urls(config: &Config) -> impl Iterator<Item = &Url> {
    let urls = config
        .listen_client
        .iter()
        .chain(&config.listen_client_http);
    urls.filter(|url| url.socket_path().is_none())
}

/// Whether binding `url` has failed because its port is in use, and a member of the source has a port of that number.
fn may_be_used_by_source(error: &anyhow::Error, url: &Url, settings: &Follow) -> bool {
    let cause = error.root_cause().downcast_ref::<io::Error>();
    let suffix = format!(":{}", url.port_or_known_default().unwrap_or_default());
    let has_same_port = |endpoint: &String| endpoint.trim_end_matches('/').ends_with(&suffix);
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::AddrInUse)
        && settings.source.endpoints.iter().any(has_same_port)
}
