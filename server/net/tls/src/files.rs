//! Parses TLS files: certificates with their keys, CA bundles and revocation lists (CRLs).

use std::{io::ErrorKind, path::PathBuf, sync::Arc, time::Duration};

use rustls::{
    DistinguishedName,
    crypto::{CryptoProvider, KeyProvider},
    sign::CertifiedKey,
};
use rustls_pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
    pem::{self, PemObject},
};
use sha2::{Digest, Sha256};
use x509::{MIN_RSA_BITS, RevocationList, X509};

use crate::{Error, Pair, chain::Pool};

/// Maximum file size. The largest revocation lists have a few hundred thousand entries.
const MAX_FILE_BYTES: usize = 16 << 20;

/// The first byte of every DER structure used here.
const DER_SEQUENCE: u8 = 0x30;

/// A digest that detects changed files.
pub(crate) type Digest256 = [u8; 32];

/// A file and what it should hold.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    pub what: &'static str,
    pub path: PathBuf,
}

impl Source {
    pub fn read(&self) -> Result<Vec<u8>, Error> {
        let what = self.what;
        let path = self.path.clone();
        ::reload::read(&self.path, MAX_FILE_BYTES).map_err(|error| match error.kind() {
            ErrorKind::FileTooLarge => Error::TooLong {
                what,
                path,
                limit: MAX_FILE_BYTES as u64,
            },
            _ => Error::Unreadable {
                what,
                path,
                problem: error.to_string(),
            },
        })
    }

    fn unusable_error(&self, problem: impl Into<String>) -> Error {
        Error::Unusable {
            what: self.what,
            path: self.path.clone(),
            problem: problem.into(),
        }
    }

    /// All certificates of a PEM file, at least one.
    fn certificates(&self, bytes: &[u8]) -> Result<Vec<(CertificateDer<'static>, X509)>, Error> {
        let found: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(bytes).collect();
        let found = found
            .map_err(|error| self.unusable_error(format!("it is not a PEM file: {error:?}")))?;
        if found.is_empty() {
            return Err(self.unusable_error("it holds no certificate in PEM form"));
        }
        found
            .into_iter()
            .map(|certificate| {
                let parsed = X509::read(&certificate).map_err(|error| {
                    self.unusable_error(format!("a certificate in it cannot be read: {error}"))
                })?;
                Ok((certificate, parsed))
            })
            .collect()
    }

    /// The first certificate of a PEM file, and all of them.
    fn chain(&self, bytes: &[u8]) -> Result<(X509, Vec<CertificateDer<'static>>), Error> {
        let (chain, mut parsed): (Vec<_>, Vec<_>) = self.certificates(bytes)?.into_iter().unzip();
        Ok((parsed.swap_remove(0), chain))
    }
}

/// The sources of a certificate and its key.
pub(crate) fn pair_sources(pair: &Pair) -> Vec<Source> {
    vec![
        Source {
            what: "the certificate",
            path: pair.certificate.clone(),
        },
        Source {
            what: "the key",
            path: pair.key.clone(),
        },
    ]
}

/// The digest of the contents of several files.
pub(crate) fn digest(contents: &[Vec<u8>]) -> Digest256 {
    let mut hash = Sha256::new();
    for content in contents {
        hash.update((content.len() as u64).to_be_bytes());
        hash.update(content);
    }
    hash.finalize().into()
}

/// A certificate with its private key.
#[derive(Debug)]
pub(crate) struct Identity {
    pub key: Arc<CertifiedKey>,
    /// The validity period, in seconds since the Unix epoch.
    pub not_before: i64,
    pub not_after: i64,
}

/// Reads a certificate and its key from their files' contents.
pub(crate) fn identity(
    sources: &[Source],
    contents: &[Vec<u8>],
    provider: &CryptoProvider,
) -> Result<Identity, Error> {
    let ([certificate, key], [chain, private_key]) = (sources, contents) else {
        return Err(Error::Settings("a certificate and a key".to_owned()));
    };
    let (leaf, chain) = certificate.chain(chain)?;
    let (not_before, not_after) = leaf.validity();
    let private_key = parse_private_key(key, private_key, provider.key_provider)?;
    // Some keys do not expose their public key. Then a mismatch shows only in a handshake.
    if private_key
        .public_key()
        .is_some_and(|public| public.as_ref() != leaf.key.info)
    {
        return Err(Error::KeyMismatch {
            certificate: certificate.path.clone(),
            key: key.path.clone(),
        });
    }
    let certified = CertifiedKey::new(chain, private_key);
    Ok(Identity {
        key: Arc::new(certified),
        not_before: seconds(not_before),
        not_after: seconds(not_after),
    })
}

/// Rejects a certificate with a common name.
pub(crate) fn reject_common_name(sources: &[Source], contents: &[Vec<u8>]) -> Result<(), Error> {
    let (Some(certificate), Some(chain)) = (sources.first(), contents.first()) else {
        return Ok(());
    };
    match certificate.chain(chain)?.0.common_name() {
        Some(name) if !name.is_empty() => Err(Error::HasCommonName {
            name,
            certificate: certificate.path.clone(),
        }),
        _ => Ok(()),
    }
}

fn seconds(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

fn parse_private_key(
    source: &Source,
    bytes: &[u8],
    provider: &dyn KeyProvider,
) -> Result<Arc<dyn rustls::sign::SigningKey>, Error> {
    let key = PrivateKeyDer::from_pem_slice(bytes).map_err(|error| match error {
        pem::Error::NoItemsFound => {
            let encrypted = bytes.windows(9).any(|word| word == b"ENCRYPTED");
            source.unusable_error(if encrypted {
                "it is encrypted; decrypt it, as with 'openssl pkey'"
            } else {
                "it holds no private key in PEM form"
            })
        }
        error => source.unusable_error(format!("it is not a PEM file: {error:?}")),
    })?;
    provider.load_private_key(key).map_err(|error| {
        source.unusable_error(format!(
            "its key is neither RSA of {MIN_RSA_BITS} bits or more, nor ECDSA on the curve P-256, P-384 or P-521, \
             nor Ed25519: {error}"
        ))
    })
}

/// The trusted CAs of a CA bundle.
#[derive(Debug)]
pub(crate) struct Anchors {
    /// All certificates of the bundle. Each is trusted itself, and as an issuer if it may sign. Validity is checked in
    /// each handshake, because CAs expire while a server runs.
    pub pool: Pool,
    /// Their subjects, sent to clients as hints for choosing a certificate.
    pub hints: Vec<DistinguishedName>,
    /// SHA-256 of the file.
    pub sha256: Digest256,
}

impl Anchors {
    pub fn new(certificates: impl IntoIterator<Item = X509>, sha256: Digest256) -> Self {
        let pool = Pool::new(certificates);
        let names = pool
            .all()
            .iter()
            .map(|certificate| certificate.subject.clone());
        Self {
            hints: names.map(DistinguishedName::from).collect(),
            pool,
            sha256,
        }
    }
}

/// Parses a CA bundle.
pub(crate) fn parse_ca_bundle(sources: &[Source], contents: &[Vec<u8>]) -> Result<Anchors, Error> {
    let (Some(source), Some(bytes)) = (sources.first(), contents.first()) else {
        return Err(Error::Settings("a CA file".to_owned()));
    };
    let found = source
        .certificates(bytes)?
        .into_iter()
        .map(|(_, certificate)| certificate);
    Ok(Anchors::new(found, Sha256::digest(bytes).into()))
}

/// The system's CAs.
pub(crate) fn system_anchors() -> Result<Anchors, Error> {
    let found = rustls_native_certs::load_native_certs();
    let parsed = found
        .certs
        .iter()
        .filter_map(|certificate| X509::read(certificate).ok());
    let anchors = Anchors::new(parsed, Digest256::default());
    if anchors.pool.all().is_empty() {
        let problems: Vec<String> = found.errors.iter().map(ToString::to_string).collect();
        return Err(Error::NoSystemCa(if problems.is_empty() {
            "none found".to_owned()
        } else {
            problems.join("; ")
        }));
    }
    Ok(anchors)
}

/// The revocation lists of one file.
#[derive(Debug)]
pub(crate) struct Revoked(Vec<RevocationList>);

impl Revoked {
    /// Whether a list has the certificate's serial number, regardless of its issuer. This is etcd's rule for incoming
    /// connections.
    pub fn has_serial(&self, certificate: &X509) -> bool {
        self.0
            .iter()
            .any(|list| list.serials.contains(certificate.serial()))
    }

    /// The first revoked certificate of a trusted chain. Only lists of the CAs above a certificate count: a server's
    /// certificate may come from another CA than the clients', with the same serial number.
    pub fn find<'a>(&self, chain: &[&'a X509]) -> Option<&'a X509> {
        let is_revoked = |index: usize| {
            let is_from_issuer_above = |list: &&RevocationList| {
                chain[index..]
                    .iter()
                    .any(|certificate| certificate.issuer == list.issuer)
            };
            self.0
                .iter()
                .filter(is_from_issuer_above)
                .any(|list| list.serials.contains(chain[index].serial()))
        };
        (0..chain.len())
            .find(|index| is_revoked(*index))
            .map(|index| chain[index])
    }
}

/// Parses a CRL file: DER as etcd requires, or PEM with one or more lists.
pub(crate) fn parse_crl(sources: &[Source], contents: &[Vec<u8>]) -> Result<Revoked, Error> {
    let (Some(source), Some(bytes)) = (sources.first(), contents.first()) else {
        return Err(Error::Settings("a revocation list".to_owned()));
    };
    // PEM may begin with any text; DER begins with a sequence tag.
    let is_pem = !bytes.starts_with(&[DER_SEQUENCE]);
    let lists: Vec<Vec<u8>> = if is_pem {
        let lists: Result<Vec<_>, pem::Error> =
            CertificateRevocationListDer::pem_slice_iter(bytes).collect();
        let lists = lists.map_err(|error| source.unusable_error(format!("{error:?}")))?;
        lists.iter().map(|list| list.to_vec()).collect()
    } else {
        vec![bytes.clone()]
    };
    if lists.is_empty() {
        return Err(source.unusable_error("it holds no revocation list"));
    }
    let parsed: Result<Vec<RevocationList>, _> = lists
        .iter()
        .map(|list| RevocationList::read(list))
        .collect();
    let parsed =
        parsed.map_err(|error| source.unusable_error(format!("it is no revocation list: {error}")));
    Ok(Revoked(parsed?))
}
