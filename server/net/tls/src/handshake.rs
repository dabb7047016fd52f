//! Handshakes of incoming connections, limited in time and number.

use std::{collections::BTreeMap, net::IpAddr, pin::pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::{Notify, oneshot},
    time::timeout,
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};
use x509::X509;

use crate::{
    Tls, TrustWatch, addresses,
    go_errors::{BoxError, capture_rejection, is_unexpected_eof},
};

/// The handshake timeout, as in etcd.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long, and for how many bytes, a connection stays open after a failed handshake.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_LINGER_BYTES: u64 = 64 << 10;
/// The timeout for checking a certificate's SANs against the remote address. It is longer than the handshake timeout,
/// because lookups through unresponsive name servers take longer than that.
const SAN_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of concurrent handshakes per listener, which bounds their memory. Further connections wait.
pub(crate) const MAX_HANDSHAKES: usize = 4096;
/// An address with more of them loses its oldest to a connection from another address, and so cannot lock that out.
const FAIR_HANDSHAKES: usize = MAX_HANDSHAKES / 4;

/// A connection that was rejected.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Rejected {
    /// The reason.
    pub reason: Reason,
    /// The server name (SNI) that the client sent; empty if it sent none.
    pub server_name: String,
    /// The certificate that was refused.
    pub certificate: Option<Box<X509>>,
}

/// Why a connection is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// The client disconnected during the handshake, as TCP probes do.
    #[error("EOF")]
    Disconnected,
    /// The handshake took too long.
    #[error("the handshake took too long")]
    TimedOut,
    /// This was the oldest unfinished handshake, and a new connection evicted it.
    #[error("{MAX_HANDSHAKES} later handshakes are under way")]
    Evicted,
    /// The listener has no certificate.
    #[error("there is no certificate")]
    NoCertificate,
    /// The handshake failed, or the certificate is not valid for the client's address. The text is Go's.
    #[error("{0}")]
    Failed(String),
}

impl Reason {
    fn from_error(error: &BoxError) -> Self {
        if is_unexpected_eof(error.as_ref()) {
            Self::Disconnected
        } else {
            Self::Failed(error.to_string())
        }
    }
}

/// Performs the handshakes of one listener.
#[derive(Clone, Debug)]
pub struct Acceptor {
    tls: Arc<Tls>,
    checks_client_sans: bool,
    authenticates_users: bool,
    pending_handshakes: Arc<Mutex<PendingHandshakes>>,
    handshake_ended: Arc<Notify>,
    handshake_timeout: Duration,
}

/// Handshakes in progress, oldest first.
#[derive(Debug, Default)]
struct PendingHandshakes {
    last_id: u64,
    /// Dropping a sender aborts its handshake.
    by_id: BTreeMap<u64, (Option<IpAddr>, oneshot::Sender<()>)>,
}

impl PendingHandshakes {
    /// Registers a new handshake, unless it must wait. Returns its ID, and a receiver that completes if it is evicted.
    fn register(&mut self, remote: Option<IpAddr>) -> Option<(u64, oneshot::Receiver<()>)> {
        if self.by_id.len() >= MAX_HANDSHAKES {
            let mut addresses = self.by_id.values().map(|(address, _)| *address);
            let oldest = addresses.next().filter(|oldest| *oldest != remote)?;
            addresses
                .filter(|other| *other == oldest)
                .nth(FAIR_HANDSHAKES)?;
            self.by_id.pop_first();
        }
        self.last_id += 1;
        let (abort, eviction) = oneshot::channel();
        self.by_id.insert(self.last_id, (remote, abort));
        Some((self.last_id, eviction))
    }
}

/// Keeps a handshake registered until it is dropped.
struct HandshakeGuard<'a> {
    acceptor: &'a Acceptor,
    id: u64,
}

impl Drop for HandshakeGuard<'_> {
    fn drop(&mut self) {
        self.acceptor
            .pending_handshakes
            .lock()
            .by_id
            .remove(&self.id);
        self.acceptor.handshake_ended.notify_one();
    }
}

impl Acceptor {
    /// An acceptor with the certificates of `tls`. With `checks_client_sans`, a client certificate that has SANs
    /// must match the remote address.
    pub fn new(tls: Arc<Tls>, checks_client_sans: bool) -> Self {
        Self {
            tls,
            checks_client_sans,
            authenticates_users: false,
            pending_handshakes: Arc::default(),
            handshake_ended: Arc::default(),
            handshake_timeout: HANDSHAKE_TIMEOUT,
        }
    }

    /// Sets whether common names of client certificates authenticate users.
    pub fn with_common_name_auth(self, authenticates_users: bool) -> Self {
        Self {
            authenticates_users,
            ..self
        }
    }

    /// The common name of the client certificate, empty if it has none. `None` if there is no certificate, or if it
    /// does not authenticate a user.
    pub fn user_of<S>(&self, stream: &TlsStream<S>) -> Option<String> {
        let (_, connection) = stream.get_ref();
        let presented = connection.peer_certificates().unwrap_or_default();
        let certificate = presented.first().filter(|_| self.authenticates_users)?;
        // The certificate passed the handshake, so parsing it cannot fail.
        let certificate = X509::read(certificate).ok()?;
        Some(certificate.common_name().unwrap_or_default())
    }

    /// The common names of the client certificate, and of the CA that signed the last certificate of its chain. `None`
    /// if there is no certificate.
    pub fn name_and_ca_of<S>(stream: &TlsStream<S>) -> Option<(String, String)> {
        let (_, connection) = stream.get_ref();
        let presented = connection.peer_certificates()?;
        let leaf = X509::read(presented.first()?).ok()?;
        let ca = match presented {
            [_leaf, .., last_intermediate] => X509::read(last_intermediate).ok()?.issuer(),
            _ => leaf.issuer(),
        };
        Some((
            leaf.common_name().unwrap_or_default(),
            ca.unwrap_or_default(),
        ))
    }

    /// Begins to watch the trust in the next connection. `None` if clients present no certificates.
    pub fn watch_trust(&self) -> Option<TrustWatch> {
        self.tls.watch_trust()
    }

    /// Sets another handshake timeout.
    #[cfg(test)]
    pub(crate) fn with_timeout(self, handshake_timeout: Duration) -> Self {
        Self {
            handshake_timeout,
            ..self
        }
    }

    /// Performs the handshake with a client at `remote` (`None` on a unix socket), using the current certificates.
    ///
    /// # Errors
    /// Why the connection was rejected. The stream is then closed.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        remote: Option<IpAddr>,
    ) -> Result<TlsStream<S>, Rejected> {
        let (id, eviction) = loop {
            let mut ended = pin!(self.handshake_ended.notified());
            ended.as_mut().enable();
            if let Some(registered) = self.pending_handshakes.lock().register(remote) {
                break registered;
            }
            ended.await;
        };
        let _guard = HandshakeGuard { acceptor: self, id };
        let mut server_name = String::new();
        let mut rejected_certificate = None;
        let mut refused_stream = None;

        // Box the future. Otherwise the connection's task would keep its memory long after the handshake.
        let handshake_and_checks = Box::pin(async {
            let mut record_failure = |(error, certificate): (BoxError, Option<X509>)| {
                rejected_certificate = certificate;
                Reason::from_error(&error)
            };
            let handshake = async {
                let config = self.tls.server_config().ok_or(Reason::NoCertificate)?;
                // Read the ClientHello first, so that the server name is known even if the handshake fails later.
                // Box both steps: otherwise each future that wraps them would reserve their size again.
                let read_hello =
                    LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream);
                let hello = capture_rejection(Box::new(read_hello))
                    .await
                    .map_err(&mut record_failure)?;
                let name = hello.client_hello().server_name().map(str::to_owned);
                server_name = name.unwrap_or_default();
                let finish_handshake = Box::new(hello.into_stream(config).into_fallible());
                let keep_stream = |(error, stream)| {
                    refused_stream = Some(stream);
                    error
                };
                capture_rejection(async { finish_handshake.await.map_err(keep_stream) })
                    .await
                    .map_err(&mut record_failure)
            };
            let stream = timeout(self.handshake_timeout, handshake)
                .await
                .unwrap_or(Err(Reason::TimedOut))?;

            let (_, connection) = stream.get_ref();
            let presented = connection.peer_certificates().unwrap_or_default();
            if self.checks_client_sans
                && let Some(remote) = remote
                && let Some(leaf) = presented.first()
            {
                // A SAN may be a host name, so this check can need DNS lookups.
                let san_check = Box::pin(addresses::check(leaf, remote));
                timeout(SAN_CHECK_TIMEOUT, san_check)
                    .await
                    .unwrap_or_else(|_| Err(format!("lookup {remote}: i/o timeout")))
                    .map_err(|error| record_failure((error.into(), X509::read(leaf).ok())))?;
            }
            Ok(stream)
        });

        let result = tokio::select! {
            result = handshake_and_checks => result,
            _ = eviction => Err(Reason::Evicted),
        };
        if let Some(stream) = refused_stream {
            let _ = Box::pin(timeout(LINGER_TIMEOUT, linger(stream))).await;
        }
        result.map_err(|reason| Rejected {
            reason,
            server_name,
            certificate: rejected_certificate.map(Box::new),
        })
    }
}

/// Discards the input of a refused client until it closes. In TLS 1.3 a client writes before it learns of the refusal. A
/// closed socket would answer with a reset, and the client would report a broken pipe instead of the alert.
async fn linger(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<u64> {
    stream.shutdown().await?;
    io::copy(&mut stream.take(MAX_LINGER_BYTES), &mut io::sink()).await
}
