//! Ends the trust in a client that is connected: its CA has left the bundle, or its certificate was revoked.

use std::sync::Arc;

use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::sync::{Mutex, watch};

use crate::{
    TlsStream,
    trust::{ClientVerifier, Rejection},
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
