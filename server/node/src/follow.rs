//! The time before a migrated member serves: it follows the source, with only its peer and metrics ports open. The
//! client ports stay free, so the source may still use them on the same machine.

use std::{io, sync::Arc};

use anyhow::Context;
use axum::Router;
use config::{Config, Follow, Url};
use follower::{Follower, Start};
use listen::Options;
use process::systemd;
use tls::ExpectedName;

use crate::{
    addresses,
    auth::Authenticator,
    interceptor,
    run::listeners::{Listeners, Servers},
    security::MemberTls,
    startup_router::StartupRouter,
};

/// Follows the source until the cut-over, if this member is part of a migration. Returns additional routes for its
/// peer port.
///
/// # Errors
/// The member cannot follow, or could not serve afterwards.
pub(crate) async fn wait_until_promoted(config: &Config) -> anyhow::Result<Router> {
    loop {
        match Start::decide(config)? {
            Start::Serve(routes) => return Ok(routes),
            Start::Follow(settings) => follow(config, &settings).await?,
        }
    }
}

async fn follow(config: &Config, settings: &Follow) -> anyhow::Result<()> {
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

    let local_address = addresses::local_address(config);
    let peers = peer::Client::new(tls.peer(), config.raft_write_timeout, local_address);
    let follower = Follower::open(config, settings, peers)?;

    let startup_router = StartupRouter::new();
    startup_router.set_wait_reason("the member follows an etcd until the cut-over");
    let metrics_routes = follower
        .metrics_routes()
        .fallback_service(startup_router.router());
    let mut servers = Servers::new(&tls, options);
    servers.serve_metrics(listeners.metrics, &metrics_routes);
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
