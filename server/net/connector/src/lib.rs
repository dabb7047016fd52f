//! Connections to members, over TCP or unix sockets, plain or secured as their URL says.
//!
//! Owns: the TLS handshake on a connection of `address`, with the certificates that `tls` has at that time; and
//! the end of a connection whose server `tls` no longer trusts.
//!
//! Must never know: what is sent on a connection.
//!
//! Start reading at [`Connector`].

mod stream;

use std::{
    error::Error,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use address::server_name;
use http::Uri;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use tls::{ServerName, Tls};
use tokio::time::timeout;
use tower_service::Service;

pub use crate::stream::Stream;

type BoxError = Box<dyn Error + Send + Sync>;

/// The error after [`Connector::handshake_timeout`].
#[derive(Debug, thiserror::Error)]
#[error("the TLS handshake took too long")]
pub struct HandshakeTimeout;

/// Opens connections for hyper and tonic.
#[derive(Clone)]
pub struct Connector {
    /// Opens the socket.
    pub plain: address::Connector,
    /// The certificates, and which servers are trusted.
    pub tls: Arc<Tls>,
    /// The application protocol to ask for with ALPN, if any.
    pub protocol: Option<&'static [u8]>,
    /// The timeout for connecting and the TLS handshake together.
    pub handshake_timeout: Duration,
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
            // Plain HTTP needs no CA bundle, and the machine may have none.
            let connecting = self.plain.call(uri);
            return Box::pin(
                async move { Ok(Stream::new(MaybeHttpsStream::Http(connecting.await?))) },
            );
        }

        let Self {
            plain,
            tls,
            protocol,
            handshake_timeout,
        } = self.clone();
        Box::pin(async move {
            let trust = tls.watch_server_trust();
            let mut config = tls.client_config()?;
            if let Some(protocol) = protocol {
                Arc::make_mut(&mut config).alpn_protocols = vec![protocol.to_vec()];
            }
            let resolve_name = |uri: &Uri| ServerName::try_from(server_name(uri));
            let host = resolve_name(&uri)?;
            let force_https = true;
            let connecting =
                HttpsConnector::new(plain, config, force_https, Arc::new(resolve_name)).call(uri);
            match timeout(handshake_timeout, tls::with_go_errors(connecting)).await {
                Ok(connected) => Ok(Stream::new(connected?).end_with_trust(trust, host)),
                Err(_) => Err(HandshakeTimeout.into()),
            }
        })
    }
}
