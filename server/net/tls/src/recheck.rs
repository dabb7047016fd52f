//! Ends the trust in a client or server that is connected: its CA has left the bundle, or its certificate was revoked.

use std::sync::Arc;

use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::sync::{Mutex, oneshot, watch};
use tracing::warn;

use crate::{
    TlsStream,
    trust::{ClientVerifier, Rejection, ServerVerifier},
};

/// Connections are verified again one by one, so that thousands of them occupy only one thread.
static TURN: Mutex<()> = Mutex::const_new(());

/// The trust in one incoming connection. Take it before the handshake, so that it misses no reload.
#[derive(Debug)]
pub struct TrustWatch {
    verifiers: watch::Receiver<Option<Arc<ClientVerifier>>>,
    verified_by: Arc<ClientVerifier>,
}

impl TrustWatch {
    /// `None` if clients present no certificates.
    pub(crate) fn new(mut verifiers: watch::Receiver<Option<Arc<ClientVerifier>>>) -> Option<Self> {
        let verified_by = verifiers.borrow_and_update().clone()?;
        Some(Self {
            verifiers,
            verified_by,
        })
    }

    /// A future that completes, with the reason, when the client's certificate is no longer trusted. `None` if the
    /// client has presented none.
    pub fn until_withdrawn<S>(
        mut self,
        stream: &TlsStream<S>,
    ) -> Option<impl Future<Output = String> + use<S>> {
        let (leaf, intermediates) = stream.get_ref().1.peer_certificates()?.split_first()?;
        let (leaf, intermediates) = (leaf.clone(), intermediates.to_vec());
        let accepted_at = UnixTime::now();
        Some(async move {
            while self.verifiers.changed().await.is_ok() {
                let _turn = TURN.lock().await;
                if let Err(rejection) = self.verify_again(&leaf, &intermediates, accepted_at) {
                    return rejection.to_string();
                }
            }
            std::future::pending().await
        })
    }

    fn verify_again(
        &mut self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        accepted_at: UnixTime,
    ) -> Result<(), Rejection> {
        let Some(verifier) = self.verifiers.borrow_and_update().clone() else {
            return Ok(());
        };
        let previous = std::mem::replace(&mut self.verified_by, Arc::clone(&verifier));
        if verifier.anchors.pool.includes(&previous.anchors.pool) {
            return verifier.check_revocation(leaf, intermediates);
        }

        // As in etcd, a connection outlasts the expiry of its certificate. A renewed CA may be valid only since then.
        verifier
            .verify(leaf, intermediates, accepted_at)
            .or_else(|_| verifier.verify(leaf, intermediates, UnixTime::now()))
    }
}

/// The trust in the server of one outgoing connection. Take it before the client configuration, so that it misses no
/// reload.
#[derive(Debug)]
pub struct ServerTrustWatch(pub(crate) watch::Receiver<Option<Arc<ServerVerifier>>>);

impl ServerTrustWatch {
    /// Verifies the certificates that `host` has presented again after each reload. The receiver gets the reason when
    /// they are no longer trusted. Dropping it ends the task that does this.
    pub fn spawn(
        self,
        host: ServerName<'static>,
        presented: Vec<CertificateDer<'static>>,
    ) -> oneshot::Receiver<String> {
        let (mut sender, receiver) = oneshot::channel();
        let connected_at = UnixTime::now();
        tokio::spawn(async move {
            let error = tokio::select! {
                () = sender.closed() => return,
                Some(rejection) = self.find_rejection(&host, &presented, connected_at) => rejection.to_string(),
            };
            warn!(host = %host.to_str(), error, "closing a connection whose certificate is no longer trusted");
            // Fails only if the connection has just ended.
            let _ = sender.send(error);
        });
        receiver
    }

    /// Waits for a reload that rejects the certificates. `None` if none can follow.
    async fn find_rejection(
        mut self,
        host: &ServerName<'_>,
        presented: &[CertificateDer<'_>],
        connected_at: UnixTime,
    ) -> Option<Rejection> {
        let (leaf, intermediates) = presented.split_first()?;
        loop {
            self.0.changed().await.ok()?;
            let _turn = TURN.lock().await;
            let verifier = self.0.borrow_and_update().clone()?;
            // A connection outlasts the expiry of its certificate, as an incoming one does.
            let verify = |time| verifier.verify(leaf, intermediates, host, time);
            if let Err(rejection) = verify(connected_at).or_else(|_| verify(UnixTime::now())) {
                return Some(rejection);
            }
        }
    }
}
