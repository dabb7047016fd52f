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
    files::{Anchors, RevocationLists},
    go_errors::record_rejection,
};

/// Which trusted certificates are allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Allowed {
    /// Every trusted certificate.
    #[default]
    All,
    /// Certificates with one of these common names.
    CommonNames(Vec<String>),
    /// Certificates that are valid for one of these host names or addresses.
    Hostnames(Vec<String>),
}

/// The name that a server's certificate must be valid for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ExpectedName {
    /// The host that was dialed.
    #[default]
    Host,
    /// Only this name, whatever host was dialed. It is used when the host comes from a source that could be spoofed.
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
    let names = &certificate.extensions.alt_names;
    let host = host.to_str();
    if names.is_valid_for(&host) {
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
                let common_name = certificate.common_name().unwrap_or_default();
                names.contains(&common_name)
            }
            Self::Hostnames(hosts) => {
                let names = &certificate.extensions.alt_names;
                hosts.iter().any(|host| names.is_valid_for(host))
            }
        }
    }
}

/// Why a certificate is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    /// The certificate cannot be parsed.
    #[error("tls: failed to parse certificate: {0}")]
    Malformed(#[from] Malformed),
    /// The certificate has no valid chain to a trusted CA, or is for another host.
    #[error("tls: failed to verify certificate: {0}")]
    Invalid(#[from] Invalid),
    /// The certificate is trusted, but not on the allowlist.
    #[error("client certificate authentication failed")]
    NotAllowed,
    /// The certificate's RSA key, of this many bits, is too short for the TLS library.
    #[error("tls: the certificate's RSA key has {0} bits, and at least {MIN_RSA_BITS} are needed")]
    ShortKey(usize),
    /// The certificate with this serial number was revoked.
    #[error("transport: certificate serial {0} revoked")]
    Revoked(String),
}

impl Rejection {
    /// Records the reason for the log. The peer gets the alert that Go sends, or a more specific one.
    fn record_and_convert(self, certificate: &CertificateDer<'_>) -> Error {
        record_rejection(self.to_string(), X509::read(certificate).ok());
        Error::InvalidCertificate(match self {
            Self::Invalid(Invalid::OutsideValidity(_)) => CertificateError::Expired,
            Self::Invalid(Invalid::UnknownAuthority(_)) => CertificateError::UnknownIssuer,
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
    intermediates: Pool,
}

impl PeerChain {
    fn read(
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<Self, Rejection> {
        let leaf = X509::read(leaf)?;
        let intermediates: Result<Vec<X509>, Malformed> =
            intermediates.iter().map(X509::read).collect();
        Ok(Self {
            leaf,
            intermediates: Pool::new(intermediates?),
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
            intermediates: &self.intermediates,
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

/// Implements the signature methods that rustls requires of client and server verifiers, using `self.algorithms`.
macro_rules! handshake_signature_methods {
    () => {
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
    };
}

/// Verifies client certificates.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    /// Whether a client without a certificate is accepted.
    pub is_optional: bool,
    pub anchors: Arc<Anchors>,
    pub revoked: Option<Arc<RevocationLists>>,
    pub allowed: Allowed,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    /// Verifies a client's certificate with its intermediates.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let peer = PeerChain::read(leaf, intermediates)?;
        let verification = peer.verification(&self.anchors, Usage::Client, now, &self.algorithms);
        verification.check_leaf(&peer.leaf)?;
        verification.build_trusted_chain(&peer.leaf)?;
        check_allowed(&self.allowed, &peer.leaf)?;
        self.check_serials(&peer)
    }

    /// The part of [`Self::verify`] that needs no cryptography.
    pub fn check_revocation(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Rejection> {
        match self.revoked {
            Some(_) => self.check_serials(&PeerChain::read(leaf, intermediates)?),
            None => Ok(()),
        }
    }

    fn check_serials(&self, peer: &PeerChain) -> Result<(), Rejection> {
        // As in etcd, look up every presented certificate in the revocation lists, regardless of its issuer.

        let mut presented = std::iter::once(&peer.leaf).chain(peer.intermediates.all());
        let Some(crls) = &self.revoked else {
            return Ok(());
        };
        match presented.find(|certificate| crls.has_serial(certificate)) {
            Some(revoked) => Err(revoked_error(revoked)),
            None => Ok(()),
        }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_optional
    }
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.anchors.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(end_entity, intermediates, now)
            .map_err(|rejection| rejection.record_and_convert(end_entity))?;
        Ok(ClientCertVerified::assertion())
    }

    handshake_signature_methods!();
}

/// Verifies server certificates. Without `anchors`, every certificate is trusted and TLS only encrypts, as members with
/// self-signed certificates need.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    pub anchors: Option<Arc<Anchors>>,
    pub expected_name: ExpectedName,
    pub revoked: Option<Arc<RevocationLists>>,
    pub allowed: Allowed,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    /// Verifies the certificate of the server `host`, with its intermediates.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let Some(anchors) = &self.anchors else {
            return Ok(());
        };
        let peer = PeerChain::read(leaf, intermediates)?;
        let verification = peer.verification(anchors, Usage::Server, now, &self.algorithms);
        verification.check_leaf(&peer.leaf)?;
        self.expected_name.check(&peer.leaf, host)?;
        let chain = verification.build_trusted_chain(&peer.leaf)?;
        check_allowed(&self.allowed, &peer.leaf)?;
        match self.revoked.as_ref().and_then(|crls| crls.find(&chain)) {
            Some(revoked) => Err(revoked_error(revoked)),
            None => Ok(()),
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(end_entity, intermediates, server_name, now)
            .map_err(|rejection| rejection.record_and_convert(end_entity))?;
        Ok(ServerCertVerified::assertion())
    }

    handshake_signature_methods!();
}

/// The public key of a peer's certificate, for checking its handshake signature. A short RSA key is rejected.
fn parse_public_key(certificate: &CertificateDer<'_>) -> Result<PublicKey, Error> {
    X509::read(certificate)
        .map_err(Rejection::from)
        .and_then(|parsed| match parsed.key.short_rsa_bits() {
            Some(bits) => Err(Rejection::ShortKey(bits)),
            None => Ok(parsed.key),
        })
        .map_err(|rejection| rejection.record_and_convert(certificate))
}

/// Checks that the peer has its certificate's private key. The library's own check parses the certificate by stricter
/// rules; this one uses only the public key.
fn check_tls13_signature(
    algorithms: &WebPkiSupportedAlgorithms,
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = SubjectPublicKeyInfoDer::from(parse_public_key(certificate)?.info);
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}

/// Checks that a TLS 1.2 peer has its certificate's private key. In TLS 1.2 a signature scheme does not name the curve,
/// so the algorithm is chosen among the scheme's candidates by the key's type.
fn check_tls12_signature(
    algorithms: &WebPkiSupportedAlgorithms,
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = parse_public_key(certificate)?;
    let mut scheme_mappings = algorithms
        .mapping
        .iter()
        .filter(|(scheme, _)| *scheme == signed.scheme);
    let Some((_, candidates)) = scheme_mappings.next() else {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    };
    let is_valid = candidates
        .iter()
        .find(|algorithm| algorithm.public_key_alg_id().as_ref() == key.algorithm)
        .is_some_and(|algorithm| {
            let verified = algorithm.verify_signature(&key.bits, message, signed.signature());
            verified.is_ok()
        });
    if is_valid {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(Error::InvalidCertificate(CertificateError::BadSignature))
    }
}
