//! gRPC channels, plain or with TLS.

use std::{sync::Arc, time::Duration};

use address::{Dial, Proxies, Url, request_uri, server_name};
use anyhow::{Context, anyhow};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use tls::{ServerName, Tls};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{Service, service_fn};

/// The minimum keepalive interval. gRPC servers disconnect clients that ping more often.
pub(crate) const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of connections.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub tls: Arc<Tls>,
    pub proxies: Proxies,
    pub timeout: Duration,
    pub keepalive: Duration,
    pub keepalive_timeout: Duration,
}

/// A channel to an OTLP collector. Unlike members, a collector may be behind a proxy.
pub fn collector_channel(url: &Url, tls: &Arc<Tls>, timeout: Duration) -> anyhow::Result<Channel> {
    let dialer = Dialer {
        tls: Arc::clone(tls),
        proxies: Proxies::from_environment().for_grpc(),
        timeout,
        keepalive: MIN_KEEPALIVE_INTERVAL,
        keepalive_timeout: KEEPALIVE_TIMEOUT,
    };
    channel(url.as_str(), false, &dialer)
}

/// A channel that connects on first use, and reconnects after a failure.
pub(crate) fn channel(endpoint: &str, secure: bool, dialer: &Dialer) -> anyhow::Result<Channel> {
    let invalid_endpoint = || {
        anyhow!(
            "the endpoint {endpoint:?} names no member: give host:port, with http:// or https:// in front or nothing"
        )
    };
    let url = match (endpoint.contains("://"), secure) {
        (true, _) => Url::parse(endpoint),
        (false, true) => Url::parse(&format!("https://{endpoint}")),
        (false, false) => Url::parse(&format!("http://{endpoint}")),
    };
    let url = url.ok().filter(|url| {
        let has_port = url.port().is_some() && url.host_str().is_some();
        has_port && matches!(url.scheme(), "http" | "https")
    });
    let uri = url
        .and_then(|url| request_uri(&url, "/").ok())
        .with_context(invalid_endpoint)?;

    let connect_timeout = dialer.timeout;
    let plain = address::Connector::new(Dial {
        timeout: connect_timeout,
        local: None,
        write_timeout: None,
    })
    .with_proxies(dialer.proxies.clone());
    let tls = Arc::clone(&dialer.tls);
    let target = uri.clone();
    let connect = move |_: Uri| {
        let mut plain = plain.clone();
        let tls = Arc::clone(&tls);
        let uri = target.clone();
        async move {
            if uri.scheme_str() == Some("http") {
                // Plain HTTP needs no CA bundle, and the machine may have none.
                return Ok(MaybeHttpsStream::Http(plain.call(uri).await?));
            }
            let mut config = (*tls.client_config()?).clone();
            config.alpn_protocols = vec![b"h2".to_vec()];
            let name = |uri: &Uri| ServerName::try_from(server_name(uri));
            let mut connector = HttpsConnector::new(plain, Arc::new(config), false, Arc::new(name));
            match timeout(connect_timeout, tls::with_go_errors(connector.call(uri))).await {
                Ok(connected) => connected,
                Err(_) => Err("the connection took too long".into()),
            }
        }
    };

    // The connector above handles TLS, so the library must not act on the scheme.
    let authority = uri.authority().with_context(invalid_endpoint)?;
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))?
        .origin(uri)
        .http2_keep_alive_interval(dialer.keepalive)
        .keep_alive_timeout(dialer.keepalive_timeout);
    Ok(endpoint.connect_with_connector_lazy(service_fn(connect)))
}
