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
    go_errors::{BoxError, is_end, with_rejected_certificate},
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
    Left,
    /// The handshake took too long.
    #[error("the handshake took too long")]
    Late,
    /// This was the oldest unfinished handshake, and a new connection evicted it.
    #[error("{MAX_HANDSHAKES} later handshakes are under way")]
    Busy,
    /// The listener has no certificate.
    #[error("there is no certificate")]
    Bare,
    /// The handshake failed, or the certificate is not valid for the client's address. The text is Go's.
    #[error("{0}")]
    Failed(String),
}

impl Reason {
    fn of(error: &BoxError) -> Self {
        if is_end(error.as_ref()) {
            Self::Left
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
    names_users: bool,
    begun: Arc<Mutex<PendingHandshakes>>,
    limit: Duration,
}

/// Handshakes in progress, oldest first.
#[derive(Debug, Default)]
struct PendingHandshakes {
    last: u64,
    /// Dropping a sender aborts its handshake.
    places: BTreeMap<u64, oneshot::Sender<()>>,
}

impl PendingHandshakes {
    /// Registers a new handshake, and evicts the oldest if the limit is reached.
    fn take(&mut self) -> (u64, oneshot::Receiver<()>) {
        if self.places.len() >= MAX_HANDSHAKES {
            self.places.pop_first();
        }
        self.last += 1;
        let (place, lost) = oneshot::channel();
        self.places.insert(self.last, place);
        (self.last, lost)
    }
}

/// Keeps a handshake registered until it is dropped.
struct HandshakeGuard<'a>(&'a Mutex<PendingHandshakes>, u64);

impl Drop for HandshakeGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().places.remove(&self.1);
    }
}

impl Acceptor {
    /// Creates an acceptor with the certificates of `tls`. With `check_addresses`, a client certificate that has SANs
    /// must match the remote address.
    pub fn new(tls: Arc<Tls>, check_addresses: bool) -> Self {
        Self {
            tls,
            check_addresses,
            names_users: false,
            begun: Arc::default(),
            limit: HANDSHAKE_TIMEOUT,
        }
    }

    /// Sets whether common names of client certificates authenticate users.
    pub fn naming_users(self, names_users: bool) -> Self {
        Self {
            names_users,
            ..self
        }
    }

    /// The common name of the client certificate, empty if it has none. `None` if there is no certificate, or if it
    /// does not authenticate a user.
    pub fn user_of<S>(&self, stream: &TlsStream<S>) -> Option<String> {
        let (_, connection) = stream.get_ref();
        let shown = connection.peer_certificates().unwrap_or_default();
        let certificate = shown.first().filter(|_| self.names_users)?;
        // It passed the handshake, so it parses.
        let certificate = X509::read(certificate).ok()?;
        Some(certificate.common_name().unwrap_or_default())
    }

    /// The common names of the client certificate, and of the CA that signed the last certificate of its chain. `None`
    /// if there is no certificate.
    pub fn name_and_ca_of<S>(stream: &TlsStream<S>) -> Option<(String, String)> {
        let shown = stream.get_ref().1.peer_certificates()?;
        let own = X509::read(shown.first()?).ok()?;
        let ca = match shown {
            [_, .., last] => X509::read(last).ok()?.issuer(),
            _ => own.issuer(),
        };
        Some((
            own.common_name().unwrap_or_default(),
            ca.unwrap_or_default(),
        ))
    }

    /// Sets another handshake timeout.
    #[cfg(test)]
    pub(crate) fn with_timeout(self, limit: Duration) -> Self {
        Self { limit, ..self }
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
        let (number, lost) = self.begun.lock().take();
        let _place = HandshakeGuard(&self.begun, number);
        let (mut server_name, mut refused) = (String::new(), None);
        // Boxed, or the connection's task would keep this future's memory for its whole life.
        let accepted = Box::pin(async {
            let mut failed = |(error, certificate): (BoxError, Option<X509>)| {
                refused = certificate;
                Reason::of(&error)
            };
            let handshake = async {
                let config = self.tls.server_config().ok_or(Reason::Bare)?;
                // Boxed, or each wrapping future would hold a full copy. Many clients may connect and stay silent.
                let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream);
                let hello = with_rejected_certificate(Box::new(hello))
                    .await
                    .map_err(&mut failed)?;
                let name = hello.client_hello().server_name().map(str::to_owned);
                server_name = name.unwrap_or_default();
                let rest = Box::new(hello.into_stream(config));
                with_rejected_certificate(rest).await.map_err(&mut failed)
            };
            let made = timeout(self.limit, handshake).await;
            let stream = made.unwrap_or(Err(Reason::Late))?;
            let (_, connection) = stream.get_ref();
            let shown = connection.peer_certificates().unwrap_or_default();
            if let (true, Some(remote), Some(shown)) = (self.check_addresses, remote, shown.first())
            {
                let checked = Box::pin(addresses::check(shown, remote));
                let checked = timeout(SAN_CHECK_TIMEOUT, checked).await;
                let checked =
                    checked.unwrap_or_else(|_| Err(format!("lookup {remote}: i/o timeout")));
                checked.map_err(|error| failed((error.into(), X509::read(shown).ok())))?;
            }
            Ok(stream)
        });
        let made = tokio::select! {
            made = accepted => made,
            _ = lost => Err(Reason::Busy),
        };
        made.map_err(|reason| Rejected {
            reason,
            server_name,
            certificate: refused.map(Box::new),
        })
    }
}
