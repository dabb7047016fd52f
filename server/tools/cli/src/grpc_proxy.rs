//! `cairn grpc-proxy start`: builds the gRPC proxy and its HTTP endpoints from flags and DNS records.

pub(crate) mod grammar;

use std::{process::ExitCode, sync::Arc, time::Duration};

use address::resolve;
use anyhow::{Context, anyhow, bail, ensure};
use api::{Meter, Remote, Serves, SlowThresholds, error_response, get, with_metrics};
use axum::{
    Router,
    extract::Request,
    http::{HeaderMap, StatusCode, header},
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::any,
};
use budget::Budget;
use config::{KeyPair, Url};
use listen::{
    BoundSockets, PingRule, TlsMode,
    certificates::{SELF_MADE, describe_options, self_signed_pair},
};
use metrics::process_metrics;
use process::{command::run_service, systemd};
use proxy::{AdvertiseOptions, GrpcOptions, MemberOptions};
use rustix::system::uname;
use serde_json::json;
use tls::{Acceptor, Pair, Tls, Version};
use tokio::{sync::watch, task::JoinSet};
use tracing::{info, warn};

use self::grammar::{GrpcProxy, ListenTls};
use crate::{proxy_loop::leads_to, srv::SrvQuery};

/// Runs the proxy until a signal stops it.
pub fn start(proxy: &GrpcProxy) -> ExitCode {
    run_service(proxy.debug, || run(proxy))
}

/// Starts the listeners and serves clients. Returns only on an error.
async fn run(proxy: &GrpcProxy) -> anyhow::Result<()> {
    let mut tasks = JoinSet::new();
    let tls = match &proxy.listen_tls {
        Some(tls) => Some(listen_tls(proxy, tls)?),
        None => None,
    };
    let listen_options = listen::Options {
        max_concurrent_streams: proxy.max_concurrent_streams,
        keepalive_interval: default_if_zero(proxy.keepalive_interval, listen::KEEPALIVE_INTERVAL),
        keepalive_timeout: default_if_zero(proxy.keepalive_timeout, listen::KEEPALIVE_TIMEOUT),
        reuse_port: false,
        records_local_address: false,
        write_timeout: None,
        pings: PingRule::of(Serves::Grpc, proxy.keepalive_min_time),
    };
    let bound = bind(&proxy.listen_addr, listen_options)?;
    info!(
        address = proxy.listen_addr,
        "listening for gRPC proxy client requests"
    );

    let calls = member_connection_settings(proxy).await?;
    tasks.spawn(Arc::clone(&calls.tls).reload_on_change());
    if let Some(tls) = &tls {
        tasks.spawn(Arc::clone(tls).reload_on_change());
    }
    refuse_looping_endpoints(&calls.endpoints, &bound, &proxy.listen_addr).await?;

    let endpoints = calls.endpoints.clone();
    let host = uname().nodename().to_string_lossy().into_owned();
    let grpc = proxy::GrpcProxy::new(&GrpcOptions {
        members: calls,
        namespace: proxy.namespace.clone(),
        leasing_prefix: proxy.leasing_prefix.clone(),
        monotonic_reads: proxy.ordering,
        advertised: AdvertiseOptions {
            url: proxy.advertise_client_url.clone(),
            host,
            prefix: proxy.resolver_prefix.clone(),
            ttl: proxy.resolver_ttl,
        },
    })?;
    let sync_interval = proxy.calls.auto_sync_interval;
    // An interval of zero disables the automatic sync of the endpoints.
    let _background_tasks = grpc.start((!sync_interval.is_zero()).then_some(sync_interval));

    let meter = Arc::new(Meter::default());
    let status_routes = status_router(&grpc, &meter);
    // The listeners are never asked to stop, because a signal ends the whole process.
    let (_stop, stopped) = watch::channel(false);
    let check_addresses = false;
    let tls_mode = || match &tls {
        Some(tls) => TlsMode::Tls(Acceptor::new(Arc::clone(tls), check_addresses)),
        None => TlsMode::Plain,
    };

    if !proxy.metrics_addr.is_empty() {
        let bound = bind_metrics(&proxy.metrics_addr, listen_options)?;
        info!(
            address = proxy.metrics_addr,
            "gRPC proxy listening for metrics"
        );
        let tls_mode = if proxy.metrics_addr.starts_with("https") {
            tls_mode()
        } else {
            TlsMode::Plain
        };
        let stopped = stopped.clone();
        let serving = listen::serve(
            bound,
            "metrics",
            tls_mode,
            status_routes.clone(),
            listen_options,
            stopped,
        );
        tasks.spawn(serving);
        info!("gRPC proxy server metrics URL serving");
    }

    let mut http_routes = status_routes;
    if proxy.enable_pprof {
        process::profile::heap::start_sampling();
        http_routes = http_routes.merge(listen::pprof::router());
        info!(path = "/debug/pprof", "gRPC proxy enabled pprof");
    }
    let no_slow_call_log = SlowThresholds {
        unary: Duration::MAX,
        apply: Duration::MAX,
    };
    // The budget here is unlimited, because the proxy limits the memory for its clients itself.
    let add_metrics =
        |calls| with_metrics(calls, meter, Budget::unlimited(), no_slow_call_log, None);
    let mut router = grpc.router(add_metrics, http_routes);
    if proxy.log_requests {
        router = router.layer(from_fn(log_request));
    }

    info!(
        address = proxy.listen_addr,
        ?endpoints,
        "started gRPC proxy"
    );
    systemd::notify_ready();
    listen::serve(bound, "client", tls_mode(), router, listen_options, stopped).await;
    Ok(())
}

fn default_if_zero(time: Duration, default: Duration) -> Duration {
    if time.is_zero() { default } else { time }
}

/// Refuses endpoints that resolve to this proxy, because each call to them would loop forever.
async fn refuse_looping_endpoints(
    endpoints: &[String],
    bound: &BoundSockets,
    listen_addr: &str,
) -> anyhow::Result<()> {
    let BoundSockets::Tcp(listener) = bound else {
        return Ok(());
    };
    let bound_address = listener.local_addr()?;
    for endpoint in endpoints {
        let url = if endpoint.contains("://") {
            Url::parse(endpoint)
        } else {
            Url::parse(&format!("http://{endpoint}"))
        };
        let host_and_port = url
            .ok()
            .and_then(|url| Some((url.host_str()?.to_owned(), url.port()?)));
        // Endpoints that are invalid or cannot be resolved yet are skipped here. They are reported when they are
        // called.
        let Some((host, port)) = host_and_port else {
            continue;
        };
        if port != bound_address.port() {
            continue;
        }
        let addresses = resolve(&host, port).await.unwrap_or_default();
        ensure!(
            !addresses
                .iter()
                .any(|address| leads_to(*address, bound_address)),
            "the endpoint {endpoint} is this proxy itself, which listens on {listen_addr}: give those of \
             members in --endpoints"
        );
    }
    Ok(())
}

/// Binds `host:port`. An empty host means all addresses of the machine.
fn bind(address: &str, options: listen::Options) -> anyhow::Result<BoundSockets> {
    let missing_port = || anyhow!("listen tcp: address {address}: missing port in address");
    let (host, port) = address.rsplit_once(':').ok_or_else(missing_port)?;
    let bind_host = |host: &str| {
        // In a URL, the `%` before an IPv6 zone is escaped.
        let host = host.replace('%', "%25");
        let url = Url::parse(&format!("http://{host}:{port}"))
            .with_context(|| format!("listen tcp: lookup tcp/{port}: unknown port"))?;
        listen::bind(&url, options).with_context(|| format!("listen tcp {address}"))
    };
    match host {
        "" => bind_host("[::]").or_else(|_| bind_host("0.0.0.0")),
        host => bind_host(host),
    }
}

fn bind_metrics(address: &str, options: listen::Options) -> anyhow::Result<BoundSockets> {
    let url = Url::parse(address)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
        .with_context(|| format!("cannot parse {address:?}"))?;
    listen::bind(&url, options)
}

fn to_tls_pair(pair: &KeyPair) -> Pair {
    Pair {
        certificate: pair.certificate.clone(),
        key: pair.key.clone(),
    }
}

/// Loads the TLS settings of the listener. Without a configured certificate, a self-signed one is used.
fn listen_tls(proxy: &GrpcProxy, tls: &ListenTls) -> anyhow::Result<Arc<Tls>> {
    let certificate = match &tls.certificate {
        Some(certificate) => to_tls_pair(certificate),
        None => {
            let folder = proxy.data_dir.join(SELF_MADE).join("proxy");
            let url = Url::parse(&format!("https://{}", proxy.listen_addr))
                .with_context(|| format!("cannot parse {:?}", proxy.listen_addr))?;
            self_signed_pair(&folder, &[url], tls.self_signed_years)?
        }
    };

    let options = tls::Options {
        certificate: Some(certificate),
        trusted_ca: tls.trusted_ca.clone(),
        revoked: tls.crl.clone(),
        min_version: if tls.min_is_tls13 {
            Version::Tls13
        } else {
            Version::default()
        },
        max_version: tls.max_is_tls12.then_some(Version::Tls12),
        cipher_suites: tls.cipher_suites.clone(),
        ..tls::Options::default()
    };
    info!(
        "tls-info" = describe_options(&options),
        "gRPC proxy server TLS"
    );
    Ok(Tls::load("proxy", options)?)
}

/// The endpoints of the members, and the settings for calling them.
async fn member_connection_settings(proxy: &GrpcProxy) -> anyhow::Result<MemberOptions> {
    let calls = &proxy.calls;
    let mut endpoints = proxy.endpoints.clone();
    if !proxy.discovery_srv.is_empty() {
        let query = SrvQuery {
            domain: &proxy.discovery_srv,
            service_name: &proxy.discovery_srv_name,
            insecure: proxy.insecure_discovery,
            trusted_ca: calls.ca.as_deref(),
        };
        // If DNS yields no usable member, the endpoints from `--endpoints` are kept.
        let discovered = query.lookup_members().await?.urls();
        if !discovered.is_empty() {
            endpoints = discovered;
        }
    }
    if endpoints.is_empty() {
        bail!("etcdclient: no available endpoints");
    }

    let options = tls::Options {
        client_certificate: calls.certificate.as_ref().map(to_tls_pair),
        forbids_common_name: true,
        trusted_ca: calls.ca.clone(),
        // The listener's revocation list applies to members too. If it is from another CA, it has no effect here.
        revoked: proxy.listen_tls.as_ref().and_then(|tls| tls.crl.clone()),
        insecure_skip_verify: calls.insecure_skip_verify,
        ..tls::Options::default()
    };
    let secure = calls.certificate.is_some() || calls.ca.is_some() || calls.insecure_skip_verify;
    if calls.insecure_skip_verify {
        warn!(
            "--insecure-skip-tls-verify was given, this grpc proxy process skips authentication of \
             etcd server TLS certificates. This option should be enabled only for testing purposes."
        );
    }
    if secure {
        info!(
            "tls-info" = describe_options(&options),
            "gRPC proxy client TLS"
        );
    }

    Ok(MemberOptions {
        endpoints,
        secure,
        tls: Tls::load("members", options)?,
        keepalive_time: (!calls.keepalive_time.is_zero()).then_some(calls.keepalive_time),
        keepalive_timeout: default_if_zero(calls.keepalive_timeout, listen::KEEPALIVE_TIMEOUT),
        keepalive_while_idle: calls.permit_without_stream,
        max_send_bytes: calls.max_send_bytes,
        max_recv_bytes: calls.max_recv_bytes,
    })
}

/// The HTTP endpoints: `/health` and `/metrics` of the members, and the same under `/proxy` for the proxy itself.
fn status_router(grpc: &proxy::GrpcProxy, meter: &Arc<Meter>) -> Router {
    let grpc_for_health = grpc.clone();
    let health = move || {
        let grpc = grpc_for_health.clone();
        async move { health_response(grpc.health().await) }
    };

    let grpc_for_proxy_health = grpc.clone();
    let proxy_health = move || {
        let grpc = grpc_for_proxy_health.clone();
        async move { health_response(grpc.proxy_health().await) }
    };

    let grpc_for_metrics = grpc.clone();
    let member_metrics = move |headers: HeaderMap| {
        let grpc = grpc_for_metrics.clone();
        async move {
            match grpc.member_metrics(&headers).await {
                Ok(body) => ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], body).into_response(),
                Err(error) => {
                    warn!(%error, "could not get metrics from any member");
                    let text = "Internal server error".to_owned();
                    error_response(StatusCode::INTERNAL_SERVER_ERROR, text)
                }
            }
        }
    };

    let grpc = grpc.clone();
    let meter = Arc::clone(meter);
    let proxy_metrics = move || {
        let mut text = process_metrics();
        grpc.write_metrics(&mut text);
        meter.write(&mut text);
        async move { ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text.0).into_response() }
    };

    Router::new()
        .route("/health", get(health))
        .route("/proxy/health", get(proxy_health))
        .route("/metrics", any(member_metrics))
        .route("/proxy/metrics", any(proxy_metrics))
        .fallback(|| async {
            error_response(StatusCode::NOT_FOUND, "404 page not found".to_owned())
        })
}

/// A health response in etcd's format: JSON that is served as plain text, with `health` as a quoted boolean.
fn health_response(health: Result<(), String>) -> Response {
    let reason = json!(health.as_ref().err().cloned().unwrap_or_default());
    let body = format!("{{\"health\":\"{}\",\"reason\":{reason}}}", health.is_ok());
    if health.is_ok() {
        return ([(header::CONTENT_TYPE, "text/plain; charset=utf-8")], body).into_response();
    }
    warn!(output = body, "/health error");
    error_response(StatusCode::SERVICE_UNAVAILABLE, body)
}

/// Logs each call. The request body is not logged, because it may contain a password.
async fn log_request(request: Request, next: Next) -> Response {
    let path = request.uri().path().trim_start_matches('/');
    let (service, method) = path.split_once('/').unwrap_or((path, ""));
    let remote = request
        .extensions()
        .get::<Remote>()
        .map(|remote| remote.0.to_string())
        .unwrap_or_default();
    info!(
        "grpc.service" = service,
        "grpc.method" = method,
        "peer.address" = remote,
        "received a call"
    );
    next.run(request).await
}
