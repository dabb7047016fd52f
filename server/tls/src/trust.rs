//! Which certificates are trusted: the verifiers of both ends.
//!
//! A certificate is trusted as Go trusts it (`chain.rs`). Then come etcd's own rules: a revocation list speaks of serial
//! numbers, and who is allowed is asked of clients' certificates and of those that calls meet.

use std::{sync::Arc, time::Duration};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved,
    SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};

use crate::{
    chain::{Invalid, Pool, Verification},
    files::{Anchors, Revoked},
    words::note,
    x509::{MIN_RSA_BITS, Malformed, PublicKey, Usage, X509},
};

/// Who is allowed, of those whose certificate is trusted.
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

/// Which name the certificates of called servers must be valid for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Called {
    /// That by which they are called.
    #[default]
    Host,
    /// This one, whatever they are called by: the names that they are called by were found out in a
    /// way that anybody may have meddled with.
    Only(ServerName<'static>),
    /// This one or that by which they are called.
    Either(ServerName<'static>),
}

impl Called {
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
        Err(Invalid::Host(names.mismatch(&host, common_name.as_deref())))
    }
}

impl Allowed {
    fn has(&self, certificate: &X509) -> bool {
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
pub(crate) enum Refused {
    /// It cannot be read.
    #[error("tls: failed to parse certificate: {0}")]
    Malformed(#[from] Malformed),
    /// It is not trusted.
    #[error("tls: failed to verify certificate: {0}")]
    Invalid(#[from] Invalid),
    /// It is trusted and not allowed.
    #[error("client certificate authentication failed")]
    NotAllowed,
    /// Its key is too short for the TLS library.
    #[error("tls: the certificate's RSA key has {0} bits, and at least {MIN_RSA_BITS} are needed")]
    ShortKey(usize),
    /// It was revoked.
    #[error("transport: certificate serial {0} revoked")]
    Revoked(String),
}

impl Refused {
    /// Notes the reason for the log. The other side gets the alert that Go sends, or a closer one.
    fn into_alert(self, certificate: &CertificateDer<'_>) -> Error {
        note(self.to_string(), X509::read(certificate).ok());
        Error::InvalidCertificate(match self {
            Self::Invalid(Invalid::Time(_)) => CertificateError::Expired,
            Self::Invalid(Invalid::Authority(_)) => CertificateError::UnknownIssuer,
            Self::Invalid(Invalid::Host(_)) => CertificateError::NotValidForName,
            Self::Revoked(_) => CertificateError::Revoked,
            // The alert of this one is "bad certificate".
            _ => CertificateError::BadEncoding,
        })
    }
}

/// A certificate as it was sent, with those behind it.
struct Sent {
    leaf: X509,
    others: Pool,
}

impl Sent {
    fn read(leaf: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Result<Self, Refused> {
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

fn check_allowed(allowed: &Allowed, certificate: &X509) -> Result<(), Refused> {
    if allowed.has(certificate) {
        Ok(())
    } else {
        Err(Refused::NotAllowed)
    }
}

fn revoked(certificate: &X509) -> Refused {
    Refused::Revoked(hex::encode(certificate.serial()))
}

/// Verifies the certificates of those that connect.
#[derive(Debug)]
pub(crate) struct Clients {
    pub anchors: Arc<Anchors>,
    pub revoked: Option<Arc<Revoked>>,
    pub allowed: Allowed,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl Clients {
    /// Checks a certificate, with those behind it, of somebody that connects.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Refused> {
        let sent = Sent::read(leaf, others)?;
        let by = sent.verification(&self.anchors, Usage::Client, now, &self.algorithms);
        by.check_leaf(&sent.leaf)?;
        by.chain(&sent.leaf)?;
        check_allowed(&self.allowed, &sent.leaf)?;
        // As in etcd, of all that were sent, whoever signed them.
        let mut all = std::iter::once(&sent.leaf).chain(sent.others.all());
        match &self.revoked {
            Some(list) => match all.find(|one| list.has_serial(one)) {
                Some(found) => Err(revoked(found)),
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

/// Verifies called servers. Without anchors all are trusted: they made their own
/// certificates, and only the connection is kept secret.
#[derive(Debug)]
pub(crate) struct Servers {
    pub anchors: Option<Arc<Anchors>>,
    pub called: Called,
    pub revoked: Option<Arc<Revoked>>,
    pub allowed: Allowed,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl Servers {
    /// Checks a certificate, with those behind it, of a server that is called by `host`.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Refused> {
        let Some(anchors) = &self.anchors else {
            return Ok(());
        };
        let sent = Sent::read(leaf, others)?;
        let by = sent.verification(anchors, Usage::Server, now, &self.algorithms);
        by.check_leaf(&sent.leaf)?;
        self.called.check(&sent.leaf, host)?;
        let chain = by.chain(&sent.leaf)?;
        check_allowed(&self.allowed, &sent.leaf)?;
        match self.revoked.as_ref().and_then(|list| list.find(&chain)) {
            Some(found) => Err(revoked(found)),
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
    let key = X509::read(certificate).map_err(Refused::from);
    let key = key.and_then(|read| match read.key.short_rsa() {
        Some(bits) => Err(Refused::ShortKey(bits)),
        None => Ok(read.key),
    });
    key.map_err(|refused| refused.into_alert(certificate))
}

/// Checks that the other side has the key of its certificate. The library's own check reads the certificate by the
/// stricter rules; this one takes the key alone.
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
