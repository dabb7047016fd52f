//! Which certificates are trusted: the verifiers of both ends.
//!
//! A certificate is verified as in Go (`chain.rs`). Then etcd's own rules apply: the revocation list matches serial
//! numbers, and the allowlist applies to the certificates of both clients and servers.

use std::{sync::Arc, time::Duration};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved,
    SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use x509::{MIN_RSA_BITS, Malformed, PublicKey, Usage, X509};

use crate::{
    chain::{Invalid, Pool, Verification},
    files::{Anchors, Revoked},
    go_errors::record_rejection,
};

/// Which trusted certificates are allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Allowed {
    /// All.
    #[default]
    All,
    /// Those with one of these common names.
    CommonNames(Vec<String>),
    /// Those whose certificate is valid for one of these host names or addresses.
    Hostnames(Vec<String>),
}

/// The name that a server's certificate must be valid for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ExpectedName {
    /// The host that was dialed.
    #[default]
    Host,
    /// This name, whatever host was dialed. The host came from a source that could be spoofed.
    Only(ServerName<'static>),
    /// This name or the host that was dialed.
    Either(ServerName<'static>),
}

impl ExpectedName {
    fn check(&self, certificate: &X509, host: &ServerName<'_>) -> Result<(), Invalid> {
        match self {
            Self::Host => check_host(certificate, host),
            Self::Only(name) => check_host(certificate, name),
            Self::Either(name) => {
                check_host(certificate, name).or_else(|_| check_host(certificate, host))
            }
        }
    }
}

fn check_host(certificate: &X509, host: &ServerName<'_>) -> Result<(), Invalid> {
    let (names, host) = (&certificate.extensions.alt_names, host.to_str());
    if names.is_for(&host) {
        Ok(())
    } else {
        let common_name = certificate.common_name();
        Err(Invalid::Host(
            names.mismatch_error(&host, common_name.as_deref()),
        ))
    }
}

impl Allowed {
    fn allows(&self, certificate: &X509) -> bool {
        match self {
            Self::All => true,
            Self::CommonNames(names) => {
                let own = certificate.common_name().unwrap_or_default();
                names.contains(&own)
            }
            Self::Hostnames(hosts) => {
                let names = &certificate.extensions.alt_names;
                hosts.iter().any(|host| names.is_for(host))
            }
        }
    }
}

/// Why a certificate is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    /// It cannot be parsed.
    #[error("tls: failed to parse certificate: {0}")]
    Malformed(#[from] Malformed),
    /// It is not trusted.
    #[error("tls: failed to verify certificate: {0}")]
    Invalid(#[from] Invalid),
    /// It is trusted, but not on the allowlist.
    #[error("client certificate authentication failed")]
    NotAllowed,
    /// Its key is too short for the TLS library.
    #[error("tls: the certificate's RSA key has {0} bits, and at least {MIN_RSA_BITS} are needed")]
    ShortKey(usize),
    /// It was revoked.
    #[error("transport: certificate serial {0} revoked")]
    Revoked(String),
}

impl Rejection {
    /// Records the reason for the log. The peer gets the alert that Go sends, or a more specific one.
    fn into_alert(self, certificate: &CertificateDer<'_>) -> Error {
        record_rejection(self.to_string(), X509::read(certificate).ok());
        Error::InvalidCertificate(match self {
            Self::Invalid(Invalid::Time(_)) => CertificateError::Expired,
            Self::Invalid(Invalid::Authority(_)) => CertificateError::UnknownIssuer,
            Self::Invalid(Invalid::Host(_)) => CertificateError::NotValidForName,
            Self::Revoked(_) => CertificateError::Revoked,
            // This error sends the alert "bad certificate".
            _ => CertificateError::BadEncoding,
        })
    }
}

/// A peer's certificate with its intermediates.
struct PeerChain {
    leaf: X509,
    others: Pool,
}

impl PeerChain {
    fn read(leaf: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Result<Self, Rejection> {
        let leaf = X509::read(leaf)?;
        let others: Result<Vec<X509>, Malformed> = others.iter().map(X509::read).collect();
        Ok(Self {
            leaf,
            others: Pool::new(others?),
        })
    }

    fn verification<'a>(
        &'a self,
        anchors: &'a Anchors,
        usage: Usage,
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Verification<'a> {
        Verification {
            roots: &anchors.pool,
            intermediates: &self.others,
            usage,
            now: Duration::from_secs(now.as_secs()),
            algorithms: algorithms.all,
        }
    }
}

fn check_allowed(allowed: &Allowed, certificate: &X509) -> Result<(), Rejection> {
    if allowed.allows(certificate) {
        Ok(())
    } else {
        Err(Rejection::NotAllowed)
    }
}

fn revoked_error(certificate: &X509) -> Rejection {
    Rejection::Revoked(hex::encode(certificate.serial()))
}

/// Verifies client certificates.
#[derive(Debug)]
pub(crate) struct Clients {
    pub anchors: Arc<Anchors>,
    pub revoked: Option<Arc<Revoked>>,
    pub allowed: Allowed,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl Clients {
    /// Verifies a client's certificate with its intermediates.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let sent = PeerChain::read(leaf, others)?;
        let by = sent.verification(&self.anchors, Usage::Client, now, &self.algorithms);
        by.check_leaf(&sent.leaf)?;
        by.chain(&sent.leaf)?;
        check_allowed(&self.allowed, &sent.leaf)?;
        // As in etcd, check every certificate that was sent, regardless of its issuer.
        let mut all = std::iter::once(&sent.leaf).chain(sent.others.all());
        match &self.revoked {
            Some(list) => match all.find(|one| list.has_serial(one)) {
                Some(found) => Err(revoked_error(found)),
                None => Ok(()),
            },
            None => Ok(()),
        }
    }
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.anchors.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.verify(end_entity, intermediates, now);
        verified.map_err(|refused| refused.into_alert(end_entity))?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls12_signature(&self.algorithms, message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls13_signature(&self.algorithms, message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Verifies server certificates. Without anchors all are trusted: servers use self-signed certificates, and TLS only
/// encrypts.
#[derive(Debug)]
pub(crate) struct Servers {
    pub anchors: Option<Arc<Anchors>>,
    pub called: ExpectedName,
    pub revoked: Option<Arc<Revoked>>,
    pub allowed: Allowed,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl Servers {
    /// Verifies the certificate of the server `host`, with its intermediates.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let Some(anchors) = &self.anchors else {
            return Ok(());
        };
        let sent = PeerChain::read(leaf, others)?;
        let by = sent.verification(anchors, Usage::Server, now, &self.algorithms);
        by.check_leaf(&sent.leaf)?;
        self.called.check(&sent.leaf, host)?;
        let chain = by.chain(&sent.leaf)?;
        check_allowed(&self.allowed, &sent.leaf)?;
        match self.revoked.as_ref().and_then(|list| list.find(&chain)) {
            Some(found) => Err(revoked_error(found)),
            None => Ok(()),
        }
    }
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.verify(end_entity, intermediates, server_name, now);
        verified.map_err(|refused| refused.into_alert(end_entity))?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls12_signature(&self.algorithms, message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls13_signature(&self.algorithms, message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn key_of(certificate: &CertificateDer<'_>) -> Result<PublicKey, Error> {
    let key = X509::read(certificate).map_err(Rejection::from);
    let key = key.and_then(|read| match read.key.short_rsa() {
        Some(bits) => Err(Rejection::ShortKey(bits)),
        None => Ok(read.key),
    });
    key.map_err(|refused| refused.into_alert(certificate))
}

/// Checks that the peer has its certificate's private key. The library's own check parses the certificate by stricter
/// rules; this one uses only the public key.
fn check_tls13_signature(
    algorithms: &WebPkiSupportedAlgorithms,
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = SubjectPublicKeyInfoDer::from(key_of(certificate)?.info);
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}

/// The same for TLS 1.2, where a scheme does not name the curve.
fn check_tls12_signature(
    algorithms: &WebPkiSupportedAlgorithms,
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = key_of(certificate)?;
    let of_scheme = algorithms.mapping.iter();
    let mut of_scheme = of_scheme.filter(|(scheme, _)| *scheme == signed.scheme);
    let Some((_, candidates)) = of_scheme.next() else {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    };
    let mut candidates = candidates.iter();
    let found = candidates.find(|one| one.public_key_alg_id().as_ref() == key.algorithm);
    let is_good = found.is_some_and(|algorithm| {
        let verified = algorithm.verify_signature(&key.bits, message, signed.signature());
        verified.is_ok()
    });
    if is_good {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(Error::InvalidCertificate(CertificateError::BadSignature))
    }
}
