//! Handshakes of those who connect: bounded in time and number.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::oneshot,
    time::timeout,
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use crate::{
    Tls, addresses,
    words::{Failed, is_end, noted},
    x509::X509,
};

/// How long a handshake may take, as in etcd.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// How long it may take to find out whose address it is that a certificate comes from. Name servers that do not
/// answer take longer than handshakes may.
const ADDRESSES: Duration = Duration::from_secs(30);
/// Handshakes of one listener at once; for who comes beyond, the one that has taken longest ends. It
/// bounds what those take who connect and say nothing, and they keep nobody out.
pub(crate) const MAX_HANDSHAKES: usize = 4096;

/// A connection that was rejected.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Rejected {
    /// Why.
    pub reason: Reason,
    /// The name by which the client called, if it said one.
    pub server_name: String,
    /// The certificate that was refused.
    pub certificate: Option<Box<X509>>,
}

/// Why a connection is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// The client left in the middle of the handshake, as probes of the port do.
    #[error("EOF")]
    Left,
    /// The handshake took too long.
    #[error("the handshake took too long")]
    Late,
    /// Others came, and of all that had not finished theirs this one had taken longest.
    #[error("{MAX_HANDSHAKES} later handshakes are under way")]
    Busy,
    /// There is no certificate to show.
    #[error("there is no certificate")]
    Bare,
    /// The handshake failed, or the certificate is not valid for the client's address. In Go's words.
    #[error("{0}")]
    Failed(String),
}

impl Reason {
    fn of(error: &Failed) -> Self {
        if is_end(error.as_ref()) {
            Self::Left
        } else {
            Self::Failed(error.to_string())
        }
    }
}

/// Makes the handshakes of one listener.
#[derive(Clone, Debug)]
pub struct Acceptor {
    tls: Arc<Tls>,
    check_addresses: bool,
    names_users: bool,
    begun: Arc<Mutex<Begun>>,
    limit: Duration,
}

/// Handshakes that are under way, by their age.
#[derive(Debug, Default)]
struct Begun {
    last: u64,
    /// Whoever is dropped here gives up.
    places: BTreeMap<u64, oneshot::Sender<()>>,
}

impl Begun {
    /// Takes the newest place, if need be from who has the oldest.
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

/// A place among those that are under way, until it is dropped.
struct Place<'a>(&'a Mutex<Begun>, u64);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.lock().places.remove(&self.1);
    }
}

impl Acceptor {
    /// For a listener that shows what `tls` has. If it is to `check_addresses`, a certificate with
    /// names must be good for the address that it comes from.
    pub fn new(tls: Arc<Tls>, check_addresses: bool) -> Self {
        Self {
            tls,
            check_addresses,
            names_users: false,
            begun: Arc::default(),
            limit: HANDSHAKE,
        }
    }

    /// The same for certificates whose common names are those of users.
    pub fn naming_users(self, names_users: bool) -> Self {
        Self {
            names_users,
            ..self
        }
    }

    /// The common name of the certificate that was shown, empty when it has none; `None` when there
    /// is no certificate, or when it names no user.
    pub fn user_of<S>(&self, stream: &TlsStream<S>) -> Option<String> {
        let (_, connection) = stream.get_ref();
        let shown = connection.peer_certificates().unwrap_or_default();
        let certificate = shown.first().filter(|_| self.names_users)?;
        // It has passed the handshake, so it can be read.
        let certificate = X509::read(certificate).ok()?;
        Some(certificate.common_name().unwrap_or_default())
    }

    /// The same with another limit of time.
    #[cfg(test)]
    pub(crate) fn within(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Makes a handshake with a client that connected from `remote`, with the certificates of now.
    ///
    /// # Errors
    /// Why it was rejected; the stream is closed then.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        remote: Option<IpAddr>,
    ) -> Result<TlsStream<S>, Rejected> {
        let (number, lost) = self.begun.lock().take();
        let _place = Place(&self.begun, number);
        let (mut server_name, mut refused) = (String::new(), None);
        // In memory of its own, since the task of a connection keeps the room for this as long as it lives.
        let accepted = Box::pin(async {
            let mut failed = |(error, certificate): (Failed, Option<X509>)| {
                refused = certificate;
                Reason::of(&error)
            };
            let handshake = async {
                let config = self.tls.server_config().ok_or(Reason::Bare)?;
                // Boxed, or each wrapper would have room for all of it: many may connect and say nothing.
                let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream);
                let hello = noted(Box::new(hello)).await.map_err(&mut failed)?;
                let name = hello.client_hello().server_name().map(str::to_owned);
                server_name = name.unwrap_or_default();
                let rest = Box::new(hello.into_stream(config));
                noted(rest).await.map_err(&mut failed)
            };
            let made = timeout(self.limit, handshake).await;
            let stream = made.unwrap_or(Err(Reason::Late))?;
            let (_, connection) = stream.get_ref();
            let shown = connection.peer_certificates().unwrap_or_default();
            if let (true, Some(remote), Some(shown)) = (self.check_addresses, remote, shown.first())
            {
                let checked = Box::pin(addresses::check(shown, remote));
                let checked = timeout(ADDRESSES, checked).await;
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
