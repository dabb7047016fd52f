//! Connections to other members, over TCP or unix sockets, plain or secured as their URL says.

use std::{
    error::Error,
    future::Future,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use address::{DialOptions, server_name};
use http::Uri;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::rt::TokioIo;
use tls::{ServerName, Tls};
use tokio::time::timeout;
use tower_service::Service;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for connecting and the TLS handshake together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

type Stream = MaybeHttpsStream<TokioIo<address::Stream>>;
type BoxError = Box<dyn Error + Send + Sync>;

/// Opens connections with the current certificates.
#[derive(Clone)]
pub(crate) struct Connector {
    plain: address::Connector,
    tls: Arc<Tls>,
}

impl Connector {
    pub fn new(tls: Arc<Tls>, write_timeout: Duration, source_address: Option<IpAddr>) -> Self {
        let plain = address::Connector::new(DialOptions {
            timeout: CONNECT_TIMEOUT,
            source_address,
            write_timeout: Some(write_timeout),
        });
        Self { plain, tls }
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Stream, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.plain.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        if uri.scheme_str() != Some("https") {
            let connecting = self.plain.call(uri);
            return Box::pin(async move { Ok(MaybeHttpsStream::Http(connecting.await?)) });
        }
        let config = self.tls.client_config();
        let plain = self.plain.clone();
        Box::pin(async move {
            let resolve_name = |uri: &Uri| ServerName::try_from(server_name(uri));
            let force_https = true;
            let connecting =
                HttpsConnector::new(plain, config?, force_https, Arc::new(resolve_name)).call(uri);
            match timeout(HANDSHAKE_TIMEOUT, tls::with_go_errors(connecting)).await {
                Ok(connected) => connected,
                Err(_) => Err("the TLS handshake took too long".into()),
            }
        })
    }
}
