//! Handshakes of incoming connections, limited in time and number.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::oneshot,
    time::timeout,
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};
use x509::X509;

use crate::{
    Tls, addresses,
    go_errors::{BoxError, is_unexpected_eof, with_rejected_certificate},
};

/// The handshake timeout, as in etcd.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for checking a certificate's SANs against the remote address. Unresponsive name servers take longer than
/// the handshake timeout.
const SAN_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of concurrent handshakes per listener. A new connection beyond it evicts the oldest handshake. So
/// silent connections use bounded memory, and cannot lock other clients out.
pub(crate) const MAX_HANDSHAKES: usize = 4096;

/// A connection that was rejected.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Rejected {
    /// The reason.
    pub reason: Reason,
    /// The server name (SNI) that the client sent, if any.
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
    check_addresses: bool,
    authenticates_users: bool,
    pending: Arc<Mutex<PendingHandshakes>>,
    handshake_timeout: Duration,
}

/// Handshakes in progress, oldest first.
#[derive(Debug, Default)]
struct PendingHandshakes {
    last_id: u64,
    /// Dropping a sender aborts its handshake.
    by_id: BTreeMap<u64, oneshot::Sender<()>>,
}

impl PendingHandshakes {
    /// Registers a new handshake, and evicts the oldest if the limit is reached.
    fn register(&mut self) -> (u64, oneshot::Receiver<()>) {
        if self.by_id.len() >= MAX_HANDSHAKES {
            self.by_id.pop_first();
        }
        self.last_id += 1;
        let (abort, evicted) = oneshot::channel();
        self.by_id.insert(self.last_id, abort);
        (self.last_id, evicted)
    }
}

/// Keeps a handshake registered until it is dropped.
struct HandshakeGuard<'a>(&'a Mutex<PendingHandshakes>, u64);

impl Drop for HandshakeGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().by_id.remove(&self.1);
    }
}

impl Acceptor {
    /// Creates an acceptor with the certificates of `tls`. With `check_addresses`, a client certificate that has SANs
    /// must match the remote address.
    pub fn new(tls: Arc<Tls>, check_addresses: bool) -> Self {
        Self {
            tls,
            check_addresses,
            authenticates_users: false,
            pending: Arc::default(),
            handshake_timeout: HANDSHAKE_TIMEOUT,
        }
    }

    /// Sets whether common names of client certificates authenticate users.
    pub fn naming_users(self, authenticates_users: bool) -> Self {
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
        // It passed the handshake, so it parses.
        let certificate = X509::read(certificate).ok()?;
        Some(certificate.common_name().unwrap_or_default())
    }

    /// The common names of the client certificate, and of the CA that signed the last certificate of its chain. `None`
    /// if there is no certificate.
    pub fn name_and_ca_of<S>(stream: &TlsStream<S>) -> Option<(String, String)> {
        let presented = stream.get_ref().1.peer_certificates()?;
        let leaf = X509::read(presented.first()?).ok()?;
        let ca = match presented {
            [_, .., last] => X509::read(last).ok()?.issuer(),
            _ => leaf.issuer(),
        };
        Some((
            leaf.common_name().unwrap_or_default(),
            ca.unwrap_or_default(),
        ))
    }

    /// Sets another handshake timeout.
    #[cfg(test)]
    pub(crate) fn with_timeout(self, handshake_timeout: Duration) -> Self {
        Self {
            handshake_timeout,
            ..self
        }
    }

    /// Performs the handshake with a client at `remote`, using the current certificates.
    ///
    /// # Errors
    /// Why the connection was rejected. The stream is then closed.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        remote: Option<IpAddr>,
    ) -> Result<TlsStream<S>, Rejected> {
        let (id, evicted) = self.pending.lock().register();
        let _guard = HandshakeGuard(&self.pending, id);
        let mut server_name = String::new();
        let mut rejected_certificate = None;

        // Boxed, or the connection's task would keep this future's memory for its whole life.
        let accepted = Box::pin(async {
            let mut record_failure = |(error, certificate): (BoxError, Option<X509>)| {
                rejected_certificate = certificate;
                Reason::from_error(&error)
            };
            let handshake = async {
                let config = self.tls.server_config().ok_or(Reason::NoCertificate)?;
                // Boxed, or each wrapping future would hold a full copy. Many clients may connect and stay silent.
                let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream);
                let hello = with_rejected_certificate(Box::new(hello))
                    .await
                    .map_err(&mut record_failure)?;
                let name = hello.client_hello().server_name().map(str::to_owned);
                server_name = name.unwrap_or_default();
                let rest = Box::new(hello.into_stream(config));
                with_rejected_certificate(rest)
                    .await
                    .map_err(&mut record_failure)
            };
            let stream = timeout(self.handshake_timeout, handshake)
                .await
                .unwrap_or(Err(Reason::TimedOut))?;

            let (_, connection) = stream.get_ref();
            let presented = connection.peer_certificates().unwrap_or_default();
            if self.check_addresses
                && let Some(remote) = remote
                && let Some(presented) = presented.first()
            {
                let checked = Box::pin(addresses::check(presented, remote));
                timeout(SAN_CHECK_TIMEOUT, checked)
                    .await
                    .unwrap_or_else(|_| Err(format!("lookup {remote}: i/o timeout")))
                    .map_err(|error| record_failure((error.into(), X509::read(presented).ok())))?;
            }
            Ok(stream)
        });

        let result = tokio::select! {
            result = accepted => result,
            _ = evicted => Err(Reason::Evicted),
        };
        result.map_err(|reason| Rejected {
            reason,
            server_name,
            certificate: rejected_certificate.map(Box::new),
        })
    }
}
