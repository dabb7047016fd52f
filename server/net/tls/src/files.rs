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

/// A file to load. `what` describes it in error messages, such as "the certificate".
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
        let certificates: Result<Vec<_>, pem::Error> =
            CertificateDer::pem_slice_iter(bytes).collect();
        let certificates = certificates
            .map_err(|error| self.unusable_error(format!("it is not a PEM file: {error:?}")))?;
        if certificates.is_empty() {
            return Err(self.unusable_error("it holds no certificate in PEM form"));
        }
        certificates
            .into_iter()
            .map(|certificate| {
                let parsed = X509::read(&certificate).map_err(|error| {
                    self.unusable_error(format!("a certificate in it cannot be read: {error}"))
                })?;
                Ok((certificate, parsed))
            })
            .collect()
    }

    /// The parsed leaf of a PEM file, which is its first certificate, and the whole chain in DER.
    fn leaf_and_chain(&self, bytes: &[u8]) -> Result<(X509, Vec<CertificateDer<'static>>), Error> {
        let (chain, mut parsed): (Vec<_>, Vec<_>) = self.certificates(bytes)?.into_iter().unzip();
        // `certificates` never returns an empty list.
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
        // The length prefix makes the digest change when bytes move from one file to the next.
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

/// Parses a certificate and its key. `sources` and `contents` both hold the certificate first and the key second.
pub(crate) fn parse_identity(
    sources: &[Source],
    contents: &[Vec<u8>],
    provider: &CryptoProvider,
) -> Result<Identity, Error> {
    let ([certificate_file, key_file], [certificate_pem, key_pem]) = (sources, contents) else {
        return Err(Error::Settings("a certificate and a key".to_owned()));
    };
    let (leaf, chain) = certificate_file.leaf_and_chain(certificate_pem)?;
    let (not_before, not_after) = leaf.validity();
    let private_key = parse_private_key(key_file, key_pem, provider.key_provider)?;
    // Some keys do not expose their public key. Then a mismatch shows only in a handshake.
    if private_key
        .public_key()
        .is_some_and(|public| public.as_ref() != leaf.key.info)
    {
        return Err(Error::KeyMismatch {
            certificate: certificate_file.path.clone(),
            key: key_file.path.clone(),
        });
    }
    let certified = CertifiedKey::new(chain, private_key);
    Ok(Identity {
        key: Arc::new(certified),
        not_before: unix_seconds(not_before),
        not_after: unix_seconds(not_after),
    })
}

/// Rejects a certificate, the first of `sources`, if it has a common name. A server would treat that name as a user.
pub(crate) fn reject_common_name(sources: &[Source], contents: &[Vec<u8>]) -> Result<(), Error> {
    let (Some(certificate_file), Some(certificate_pem)) = (sources.first(), contents.first())
    else {
        return Ok(());
    };
    let (leaf, _) = certificate_file.leaf_and_chain(certificate_pem)?;
    match leaf.common_name() {
        Some(name) if !name.is_empty() => Err(Error::HasCommonName {
            name,
            certificate: certificate_file.path.clone(),
        }),
        _ => Ok(()),
    }
}

fn unix_seconds(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

fn parse_private_key(
    source: &Source,
    bytes: &[u8],
    provider: &dyn KeyProvider,
) -> Result<Arc<dyn rustls::sign::SigningKey>, Error> {
    let key = PrivateKeyDer::from_pem_slice(bytes).map_err(|error| match error {
        pem::Error::NoItemsFound => {
            let marker = b"ENCRYPTED";
            let is_encrypted = bytes.windows(marker.len()).any(|window| window == marker);
            source.unusable_error(if is_encrypted {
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
    /// All certificates of the bundle. A peer may present one of them directly, or a certificate that one has signed.
    /// Validity is checked in each handshake, because CAs expire while a server runs.
    pub pool: Pool,
    /// The subjects of the CAs, sent to clients as hints for choosing a certificate.
    pub hints: Vec<DistinguishedName>,
    /// SHA-256 of the file.
    pub sha256: Digest256,
}

impl Anchors {
    pub fn new(certificates: impl IntoIterator<Item = X509>, sha256: Digest256) -> Self {
        let pool = Pool::new(certificates);
        let subjects = pool
            .all()
            .iter()
            .map(|certificate| certificate.subject.clone());
        Self {
            hints: subjects.map(DistinguishedName::from).collect(),
            pool,
            sha256,
        }
    }
}

/// Parses a CA bundle. The slices have one element each; they are slices because all parsers share one signature.
pub(crate) fn parse_ca_bundle(sources: &[Source], contents: &[Vec<u8>]) -> Result<Anchors, Error> {
    let (Some(source), Some(bytes)) = (sources.first(), contents.first()) else {
        return Err(Error::Settings("a CA file".to_owned()));
    };
    let certificates = source
        .certificates(bytes)?
        .into_iter()
        .map(|(_, certificate)| certificate);
    Ok(Anchors::new(certificates, Sha256::digest(bytes).into()))
}

/// The system's CAs.
pub(crate) fn system_anchors() -> Result<Anchors, Error> {
    let system_store = rustls_native_certs::load_native_certs();
    let parsed = system_store
        .certs
        .iter()
        .filter_map(|certificate| X509::read(certificate).ok());
    let no_file_digest = Digest256::default();
    let anchors = Anchors::new(parsed, no_file_digest);
    if anchors.pool.all().is_empty() {
        let problems: Vec<String> = system_store
            .errors
            .iter()
            .map(ToString::to_string)
            .collect();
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
pub(crate) struct RevocationLists(Vec<RevocationList>);

impl RevocationLists {
    /// Whether a list has the certificate's serial number, regardless of its issuer. This is etcd's rule for incoming
    /// connections.
    pub fn has_serial(&self, certificate: &X509) -> bool {
        self.0
            .iter()
            .any(|list| list.serials.contains(certificate.serial()))
    }

    /// The first revoked certificate of a trusted chain. A certificate is looked up only in the lists of the CAs above
    /// it, because another CA may have revoked an unrelated certificate with the same serial number.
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

/// Parses a CRL file, the only element of `sources`: DER as etcd requires, or PEM with one or more lists.
pub(crate) fn parse_crl(
    sources: &[Source],
    contents: &[Vec<u8>],
) -> Result<RevocationLists, Error> {
    let (Some(source), Some(bytes)) = (sources.first(), contents.first()) else {
        return Err(Error::Settings("a revocation list".to_owned()));
    };
    // PEM may begin with any text; DER begins with a sequence tag.
    let is_pem = !bytes.starts_with(&[DER_SEQUENCE]);
    let der_lists: Vec<Vec<u8>> = if is_pem {
        let pem_lists: Result<Vec<_>, pem::Error> =
            CertificateRevocationListDer::pem_slice_iter(bytes).collect();
        let pem_lists = pem_lists.map_err(|error| source.unusable_error(format!("{error:?}")))?;
        pem_lists.iter().map(|list| list.to_vec()).collect()
    } else {
        vec![bytes.clone()]
    };
    if der_lists.is_empty() {
        return Err(source.unusable_error("it holds no revocation list"));
    }
    let parsed: Result<Vec<RevocationList>, _> = der_lists
        .iter()
        .map(|list| RevocationList::read(list))
        .collect();
    let parsed =
        parsed.map_err(|error| source.unusable_error(format!("it is no revocation list: {error}")));
    Ok(RevocationLists(parsed?))
}
