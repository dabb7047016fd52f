//! The ports of a member, for clients, peers and metrics. All are bound at the start, and each is served once the
//! member can answer on it.

use api::{Backend, Serves};
use axum::Router;
use config::{Config, Url, is_secure};
use listen::{BoundSockets, Options, Routes, http2_debug};
use spans::Tracer;
use tokio::{runtime::Handle, sync::watch, task::JoinSet};
use tracing::info;

use super::is_pprof_enabled;
use crate::{debug, follow, node::Node, security::MemberTls};

/// The sockets of one address, with its plain URL, its TLS URL, or both.
pub(crate) struct Listener {
    sockets: BoundSockets,
    plain_url: Option<Url>,
    tls_url: Option<Url>,
}

impl Listener {
    fn urls(&self) -> impl Iterator<Item = &Url> {
        self.plain_url.iter().chain(&self.tls_url)
    }

    fn set_url(&mut self, url: &Url) {
        if is_secure(url) {
            self.tls_url = Some(url.clone());
        } else {
            self.plain_url = Some(url.clone());
        }
    }
}

/// The sockets of a member, before they are served.
pub(crate) struct Listeners {
    pub clients: Vec<(Listener, Serves)>,
    pub metrics: Vec<(Url, BoundSockets)>,
    pub peers: Vec<Listener>,
}

impl Listeners {
    pub fn bind(config: &Config, options: Options) -> anyhow::Result<Self> {
        // If HTTP has URLs of its own, the client URLs serve only gRPC.
        let client_traffic = if config.listen_client_http.is_empty() {
            Serves::All
        } else {
            Serves::Grpc
        };
        let mut clients = Vec::new();
        for listener in bind_urls(&config.listen_client, options)? {
            clients.push((listener, client_traffic));
        }
        for listener in bind_urls(&config.listen_client_http, options)? {
            clients.push((listener, Serves::Http));
        }

        Ok(Self {
            clients,
            ..Self::bind_without_clients(config, options)?
        })
    }

    pub fn bind_without_clients(config: &Config, options: Options) -> anyhow::Result<Self> {
        let mut metrics = Vec::new();
        for url in &config.listen_metrics {
            metrics.push((url.clone(), listen::bind(url, options)?));
        }

        let peers = bind_urls(&config.listen_peer, options)?;
        Ok(Self {
            clients: Vec::new(),
            metrics,
            peers,
        })
    }
}

/// Binds sockets. An address that is listed both plain and with TLS accepts both. etcd allows that for clients. Peers
/// use it to migrate to or from TLS.
fn bind_urls(urls: &[Url], options: Options) -> anyhow::Result<Vec<Listener>> {
    let mut listeners: Vec<Listener> = Vec::new();
    for url in urls {
        let address = tcp_address(url);
        let has_same_address = |listener: &&mut Listener| {
            address.is_some() && listener.urls().next().and_then(tcp_address) == address
        };
        if let Some(listener) = listeners.iter_mut().find(has_same_address) {
            listener.set_url(url);
            continue;
        }

        let mut listener = Listener {
            sockets: listen::bind(url, options)?,
            plain_url: None,
            tls_url: None,
        };
        listener.set_url(url);
        listeners.push(listener);
    }
    Ok(listeners)
}

/// The host and the port of a URL. `None` for a unix socket.
fn tcp_address(url: &Url) -> Option<(Option<&str>, Option<u16>)> {
    matches!(url.scheme(), "http" | "https").then(|| (url.host_str(), url.port_or_known_default()))
}

/// The routes of the client ports, for each kind of traffic.
pub(crate) struct ClientRoutes {
    all: Routes,
    grpc: Routes,
    http: Routes,
}

impl ClientRoutes {
    pub fn new(config: &Config, node: &Node, tracer: Option<Tracer>) -> anyhow::Result<Self> {
        let pprof_routes = if is_pprof_enabled(config) {
            listen::pprof::router()
        } else {
            Router::new()
        };
        let router_config = api::RouterConfig {
            access: api::Access {
                origins: config.cors.iter().cloned().collect(),
                hosts: config.host_whitelist.iter().cloned().collect(),
            },
            gateway: config.gateway,
            tracer,
            extra_routes: debug::router(node)
                .merge(pprof_routes)
                .merge(listen::clients::router()),
        };

        let build_routes = |traffic_kind| -> anyhow::Result<Routes> {
            let router = router_config.router(node.backend(), traffic_kind)?;
            let hot_calls = router_config.hot_calls(node.backend(), traffic_kind);
            Ok(Routes {
                router: http2_debug::wrap(follow::protect_members(config, router)),
                // Hot calls skip the router, and with it the debug layer that prints headers. So debugging disables
                // them.
                hot: hot_calls.filter(|_| !http2_debug::is_enabled()),
                budget: Some(node.budget()),
                eviction: Some(node.backend().eviction().clone()),
            })
        };
        Ok(Self {
            all: build_routes(Serves::All)?,
            grpc: build_routes(Serves::Grpc)?,
            http: build_routes(Serves::Http)?,
        })
    }
}

/// The tasks that serve the ports. Dropping this value aborts them.
pub(crate) struct Servers<'a> {
    tasks: JoinSet<()>,
    stop_receiver: watch::Receiver<bool>,
    stop: watch::Sender<bool>,
    tls: &'a MemberTls,
    options: Options,
}

impl<'a> Servers<'a> {
    pub fn new(tls: &'a MemberTls, options: Options) -> Self {
        let (stop, stop_receiver) = watch::channel(false);
        Self {
            tasks: JoinSet::new(),
            stop_receiver,
            stop,
            tls,
            options,
        }
    }

    pub fn serve_metrics(&mut self, listeners: Vec<(Url, BoundSockets)>, routes: &Router) {
        for (url, sockets) in listeners {
            info!(address = %url, "serving metrics");
            self.tasks.spawn(listen::serve(
                sockets,
                "metrics",
                self.tls.metrics_tls_mode(&url),
                routes.clone(),
                self.options,
                self.stop_receiver.clone(),
            ));
        }
    }

    pub fn serve_peers(
        &mut self,
        listeners: Vec<Listener>,
        config: &Config,
        routes: &Router,
        runtime: &Handle,
    ) {
        let options = Options {
            write_timeout: Some(config.raft_write_timeout),
            ..self.options
        };
        for listener in listeners {
            let tls_mode = self
                .tls
                .peer_tls_mode(listener.plain_url.is_some(), listener.tls_url.is_some());
            for url in listener.urls() {
                info!(address = display_address(url), "serving peer traffic");
            }
            let server = listen::serve(
                listener.sockets,
                listen::PEER,
                tls_mode,
                routes.clone(),
                options,
                self.stop_receiver.clone(),
            );
            self.tasks.spawn_on(server, runtime);
        }
    }

    pub fn serve_clients(
        &mut self,
        listeners: Vec<(Listener, Serves)>,
        config: &Config,
        routes: &ClientRoutes,
    ) {
        for (listener, traffic_kind) in listeners {
            let tls_mode = self
                .tls
                .client_tls_mode(listener.plain_url.is_some(), listener.tls_url.is_some());
            let (routes, traffic) = match traffic_kind {
                Serves::All => (&routes.all, "grpc+http"),
                Serves::Grpc => (&routes.grpc, "grpc"),
                Serves::Http => (&routes.http, "http"),
            };
            let options = Options {
                pings: listen::PingRule::of(traffic_kind, config.keepalive_min_time),
                ..self.options
            };
            self.tasks.spawn(listen::serve(
                listener.sockets,
                listen::CLIENT,
                tls_mode,
                routes.clone(),
                options,
                self.stop_receiver.clone(),
            ));

            info!("ready to serve client requests");
            if let Some(url) = listener.plain_url {
                info!(
                    traffic,
                    address = display_address(&url),
                    "serving client traffic insecurely; this is strongly discouraged!"
                );
            }
            if let Some(url) = listener.tls_url {
                info!(
                    traffic,
                    address = display_address(&url),
                    "serving client traffic securely"
                );
            }
        }
    }

    /// Stops all servers, and waits until they have ended.
    pub async fn shut_down(&mut self) {
        // Sending cannot fail, because `self.stop_receiver` still exists.
        let _ = self.stop.send(true);
        while self.tasks.join_next().await.is_some() {}
    }
}

/// The address of a URL as etcd logs it: host and port, or the path of a unix socket.
fn display_address(url: &Url) -> String {
    url.socket_path()
        .unwrap_or_else(|| url.authority().to_owned())
}
