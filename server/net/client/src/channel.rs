//! gRPC channels, plain or with TLS.

use std::{sync::Arc, time::Duration};

use address::{DialOptions, Proxies, Url, request_uri};
use anyhow::Context;
use connector::{Connector, HandshakeTimeout, Stream};
use futures::TryFutureExt;
use tls::Tls;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{BoxError, Service, service_fn};

use crate::alert::{AlertRecorder, LastAlert};

/// The minimum keepalive interval. gRPC servers disconnect clients that ping more often.
const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings for connecting to an endpoint: TLS, proxies, the connect timeout and the keepalive.
#[derive(Clone)]
pub struct Dialer {
    /// The certificates, and which servers are trusted.
    pub tls: Arc<Tls>,
    /// The HTTP proxies.
    pub proxies: Proxies,
    /// The timeout for connecting, including the TLS handshake.
    pub connect_timeout: Duration,
    /// Idle time before a keepalive ping. A time below the servers' minimum is raised.
    pub keepalive_interval: Duration,
    /// The keepalive response timeout.
    pub keepalive_timeout: Duration,
}

/// A channel to an OTLP collector. Unlike members, a collector may be behind a proxy.
pub fn collector_channel(url: &Url, tls: &Arc<Tls>, timeout: Duration) -> anyhow::Result<Channel> {
    let dialer = Dialer {
        tls: Arc::clone(tls),
        proxies: Proxies::from_environment().for_grpc(),
        connect_timeout: timeout,
        keepalive_interval: MIN_KEEPALIVE_INTERVAL,
        keepalive_timeout: KEEPALIVE_TIMEOUT,
    };
    // `default_to_tls` has no effect here, because the URL has a scheme.
    let default_to_tls = false;
    channel(parse_endpoint(url.as_str(), default_to_tls)?, &dialer)
}

/// The URI of an endpoint. `default_to_tls` chooses the scheme of an endpoint that has none.
pub fn parse_endpoint(endpoint: &str, default_to_tls: bool) -> anyhow::Result<Uri> {
    let url = if endpoint.contains("://") {
        Url::parse(endpoint)
    } else if default_to_tls {
        Url::parse(&format!("https://{endpoint}"))
    } else {
        Url::parse(&format!("http://{endpoint}"))
    };
    let url = url.ok().filter(|url| {
        let has_host_and_port = url.port().is_some() && url.host_str().is_some();
        (has_host_and_port && matches!(url.scheme(), "http" | "https")) || url.scheme() == "unix"
    });
    url.and_then(|url| request_uri(&url, "/").ok()).with_context(|| {
        format!(
            "the endpoint {endpoint:?} names no member: give host:port, with http:// or https:// in front or nothing"
        )
    })
}

impl Dialer {
    /// Opens a connection. With TLS, it asks for the application `protocol`.
    pub(crate) async fn connect(
        self,
        uri: Uri,
        protocol: &'static [u8],
    ) -> Result<Stream, BoxError> {
        let plain = address::Connector::new(DialOptions {
            timeout: self.connect_timeout,
            source_address: None,
            write_timeout: None,
        });
        let mut connector = Connector {
            plain: plain.with_proxies(self.proxies),
            tls: self.tls,
            protocol: Some(protocol),
            handshake_timeout: self.connect_timeout,
        };
        match connector.call(uri).await {
            // One timeout covers both steps here, so the handshake may not have begun.
            Err(error) if error.is::<HandshakeTimeout>() => {
                Err("the connection took too long".into())
            }
            connected => connected,
        }
    }
}

/// A channel that connects on first use, and reconnects after a failure.
pub fn channel(uri: Uri, dialer: &Dialer) -> anyhow::Result<Channel> {
    recording_channel(uri, dialer, LastAlert::default())
}

/// Like [`channel`], and keeps the alert if the server refuses the client's certificate.
pub(crate) fn recording_channel(
    uri: Uri,
    dialer: &Dialer,
    last_alert: LastAlert,
) -> anyhow::Result<Channel> {
    let connect = {
        let dialer = dialer.clone();
        let uri = uri.clone();
        // tonic passes its own http:// URL, which is ignored in favor of the real one.
        move |_: Uri| {
            let last_alert = Arc::clone(&last_alert);
            last_alert.lock().take();
            let connecting = dialer.clone().connect(uri.clone(), b"h2");
            connecting.map_ok(|stream| AlertRecorder::new(stream, last_alert))
        }
    };

    // `connect` handles TLS itself. tonic therefore gets an http:// URL, and the real one only as the request origin.
    let authority = uri.authority().context("the endpoint has no host")?;
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))?
        .origin(uri)
        // By this name a draining member knows that the watches of this client resume.
        .user_agent("cairn")?
        .http2_keep_alive_interval(dialer.keepalive_interval.max(MIN_KEEPALIVE_INTERVAL))
        .keep_alive_timeout(dialer.keepalive_timeout);
    Ok(endpoint.connect_with_connector_lazy(service_fn(connect)))
}
