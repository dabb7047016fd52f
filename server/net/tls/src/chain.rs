//! Builds and verifies chains from a certificate to a trusted CA, by the rules of Go's `crypto/x509`.
//!
//! The TLS library's verifier is made for the web. It rejects version 1 leaves and leaves that are marked as CAs, and
//! it trusts every CA in a bundle, even an expired one. etcd's users have such leaves, and rely on expired CAs being
//! rejected.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use rustls_pki_types::SignatureVerificationAlgorithm;
use x509::{MIN_RSA_BITS, Usage, X509};
use x509_cert::der::{DateTime, Reader, SliceReader};

/// Maximum number of candidate issuers tried for one chain, as in Go. It bounds the work that untrusted certificates
/// can cause.
const MAX_CANDIDATES: usize = 100;

/// RSASSA-PSS, `1.2.840.113549.1.1.10`, with its tag and length.
const RSA_PSS: [u8; 11] = [
    0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0a,
];
/// Insecure signature algorithms: (OID in DER, Go's name).
const INSECURE_ALGORITHMS: [(&[u8], &str); 3] = [
    (
        &[
            0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x04,
        ],
        "MD5-RSA",
    ),
    (
        &[
            0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x05,
        ],
        "SHA1-RSA",
    ),
    (
        &[0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x01],
        "ECDSA-SHA1",
    ),
];

/// Go's error texts for a wrong signature: (OID of the key algorithm in DER, text).
const BAD_SIGNATURE_TEXTS: [(&[u8], &str); 3] = [
    (
        &[
            0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01,
        ],
        "crypto/rsa: verification error",
    ),
    (
        &[0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01],
        "x509: ECDSA verification failure",
    ),
    (
        &[0x06, 0x03, 0x2b, 0x65, 0x70],
        "x509: Ed25519 verification failure",
    ),
];

/// Why a certificate is not trusted, with Go's texts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Invalid {
    /// The certificate or a CA is outside its validity period.
    #[error("x509: certificate has expired or is not yet valid: {0}")]
    OutsideValidity(String),
    /// No trusted CA signed the certificate. The text is empty, or says why the first CA with the right name failed.
    #[error("x509: certificate signed by unknown authority{0}")]
    UnknownAuthority(String),
    /// A certificate has an unknown critical extension.
    #[error("x509: unhandled critical extension")]
    UnknownCriticalExtension,
    /// An intermediate is not a CA.
    #[error("x509: certificate is not authorized to sign other certificates")]
    NotCa,
    /// A CA's path length constraint is exceeded.
    #[error("x509: too many intermediates for path length constraint")]
    PathTooLong,
    /// The certificate or a CA has the wrong extended key usage.
    #[error("x509: certificate specifies an incompatible key usage")]
    Usage,
    /// A name violates a CA's name constraints.
    #[error(
        "x509: a root or intermediate certificate is not authorized to sign for this name: {0}"
    )]
    Name(String),
    /// A CA requires a policy.
    #[error("x509: no valid chains built: 1 candidate chains with invalid policies")]
    Policy,
    /// The certificate is not valid for the host.
    #[error("{0}")]
    Host(String),
    /// A signature that cannot be verified.
    #[error("{0}")]
    Signature(String),
    /// The limit on candidate issuers was reached.
    #[error("x509: signature check attempts limit reached while verifying certificate chain")]
    TooManyCandidates,
}

impl Invalid {
    /// Stores this error in `earlier`, unless that holds an error about usages, names or policies. Those are checked
    /// only for a complete chain, which came closest to success.
    fn record_unless_worse(self, earlier: &mut Option<Self>) {
        if !matches!(earlier, Some(Self::Usage | Self::Name(_) | Self::Policy)) {
            *earlier = Some(self);
        }
    }
}

/// A set of possible issuers.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    all: Vec<X509>,
    /// For each subject name in DER, the indexes of its certificates in `all`.
    by_subject: HashMap<Vec<u8>, Vec<usize>>,
    /// The DER of each certificate, to recognize duplicates and directly trusted leaves.
    encodings: HashSet<Vec<u8>>,
}

impl Pool {
    pub fn new(certificates: impl IntoIterator<Item = X509>) -> Self {
        let mut pool = Self::default();
        for certificate in certificates {
            if pool.encodings.insert(certificate.raw.clone()) {
                let same_subject = pool.by_subject.entry(certificate.subject.clone());
                same_subject.or_default().push(pool.all.len());
                pool.all.push(certificate);
            }
        }
        pool
    }

    pub fn all(&self) -> &[X509] {
        &self.all
    }

    /// Whether it has every certificate of `other`.
    pub fn includes(&self, other: &Self) -> bool {
        self.encodings.is_superset(&other.encodings)
    }

    /// The certificates whose subject is this certificate's issuer. A renewed CA often keeps its name and changes its
    /// key, so those with a matching key identifier come first.
    fn issuers_of(&self, certificate: &X509) -> Vec<&X509> {
        let indexes = self.by_subject.get(&certificate.issuer);
        let mut issuers: Vec<&X509> = indexes
            .into_iter()
            .flatten()
            .map(|&index| &self.all[index])
            .collect();
        issuers.sort_by_key(|issuer| {
            let subject_key_id = &issuer.extensions.subject_key_id;
            let authority_key_id = &certificate.extensions.authority_key_id;
            // Matching key IDs first, then missing ones, then those that differ.
            if subject_key_id == authority_key_id {
                0
            } else if subject_key_id.is_empty() || authority_key_id.is_empty() {
                1
            } else {
                2
            }
        });
        issuers
    }
}

/// The inputs of chain verification.
#[derive(Clone, Copy)]
pub(crate) struct Verification<'a> {
    /// The CAs that are trusted.
    pub roots: &'a Pool,
    /// The certificates that the peer sent after its own.
    pub intermediates: &'a Pool,
    pub usage: Usage,
    /// The time since the Unix epoch.
    pub now: Duration,
    pub algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
}

impl<'a> Verification<'a> {
    /// Checks the leaf's validity period and critical extensions. As in Go, this comes before its names are checked.
    ///
    /// # Errors
    /// The leaf is outside its validity period, or has an unknown critical extension.
    pub fn check_leaf(&self, leaf: &X509) -> Result<(), Invalid> {
        self.check_certificate(leaf)
    }

    /// Finds a chain from a certificate to a trusted CA. A certificate that is itself trusted is its own chain.
    ///
    /// # Errors
    /// Why no chain is valid.
    pub fn build_trusted_chain(&self, leaf: &'a X509) -> Result<Vec<&'a X509>, Invalid> {
        let mut chain = vec![leaf];
        if self.roots.encodings.contains(&leaf.raw) {
            self.check_complete_chain(&chain)?
        } else {
            let mut candidates_tried = 0;
            self.extend(&mut chain, &mut candidates_tried)?
        }
        Ok(chain)
    }

    /// Adds CAs to a chain, depth first, until one is trusted. `candidates_tried` covers the whole search.
    fn extend(
        &self,
        chain: &mut Vec<&'a X509>,
        candidates_tried: &mut usize,
    ) -> Result<(), Invalid> {
        let Some(&child) = chain.last() else {
            return Err(Invalid::UnknownAuthority(String::new()));
        };
        let mut first_failure_hint = String::new();
        let mut best_error = None;
        for (pool, is_root) in [(self.roots, true), (self.intermediates, false)] {
            for issuer in pool.issuers_of(child) {
                *candidates_tried += 1;
                if *candidates_tried > MAX_CANDIDATES {
                    return Err(Invalid::TooManyCandidates);
                }
                let would_form_cycle = chain
                    .iter()
                    .any(|certificate| has_same_identity(certificate, issuer));
                if would_form_cycle {
                    continue;
                }

                let signature_check = self.check_signature(child, issuer);
                let is_signed = signature_check.is_ok();
                if let Err(reason) =
                    signature_check.and_then(|()| self.check_issuer(issuer, is_root, chain))
                {
                    // As in Go, the first rejected candidate is named in the "unknown authority" error.
                    if first_failure_hint.is_empty() {
                        let name = issuer.common_name().unwrap_or_default();
                        first_failure_hint = format!(
                            " (possibly because of {:?} while trying to verify candidate authority \
                             certificate {name:?})",
                            reason.to_string()
                        );
                    }
                    // An error about the actual issuer is more useful than "unknown authority".
                    if is_signed {
                        reason.record_unless_worse(&mut best_error);
                    }
                    continue;
                }

                chain.push(issuer);
                let extend_result = if is_root {
                    self.check_complete_chain(chain)
                } else {
                    self.extend(chain, candidates_tried)
                };
                // If this issuer leads to no trusted CA, remove it again and try the next candidate.
                match extend_result {
                    Ok(()) => return Ok(()),
                    // The limit applies to the whole search, so no other candidate may be tried.
                    Err(Invalid::TooManyCandidates) => return Err(Invalid::TooManyCandidates),
                    Err(reason) => reason.record_unless_worse(&mut best_error),
                }
                chain.pop();
            }
        }
        Err(best_error.unwrap_or(Invalid::UnknownAuthority(first_failure_hint)))
    }

    /// Checks what applies to every certificate of a chain: its critical extensions and its validity period.
    fn check_certificate(&self, certificate: &X509) -> Result<(), Invalid> {
        if certificate.extensions.has_unknown_critical {
            return Err(Invalid::UnknownCriticalExtension);
        }
        let (not_before, not_after) = certificate.validity();
        let time_error = |relation: &str, limit: Duration| {
            let now = format_date(self.now);
            Err(Invalid::OutsideValidity(format!(
                "current time {now} is {relation} {}",
                format_date(limit)
            )))
        };
        match self.now {
            now if now < not_before => time_error("before", not_before),
            now if now > not_after => time_error("after", not_after),
            _ => Ok(()),
        }
    }

    /// Checks that `issuer` may be the next CA above `chain`.
    fn check_issuer(&self, issuer: &X509, is_root: bool, chain: &[&X509]) -> Result<(), Invalid> {
        self.check_certificate(issuer)?;
        let constraints = issuer.extensions.basic_constraints;
        // Trusted roots may predate basic constraints. Intermediates from the peer must have them.
        let (is_ca, max_path_length) = constraints.unwrap_or_default();
        if !is_root && !is_ca {
            return Err(Invalid::NotCa);
        }
        let cas_below_issuer = chain.len() - 1;
        if max_path_length.is_some_and(|max| cas_below_issuer > max) {
            return Err(Invalid::PathTooLong);
        }
        Ok(())
    }

    /// Checks that `issuer` may sign certificates, and that its key has signed `child`.
    fn check_signature(&self, child: &X509, issuer: &X509) -> Result<(), Invalid> {
        let signature_error = |reason: &str| Err(Invalid::Signature(reason.to_owned()));
        if !issuer.may_sign() {
            return signature_error(
                "x509: invalid signature: parent certificate cannot sign this kind of certificate",
            );
        }

        let requested_algorithm = child.algorithm.as_slice();
        let is_usable = |algorithm: &&&dyn SignatureVerificationAlgorithm| {
            let supported_algorithm = algorithm.signature_alg_id();
            let key_algorithm = algorithm.public_key_alg_id();
            // Some CAs write parameters for algorithms that have none, so an equal OID is enough. The exception is
            // RSA-PSS, whose parameters select the hash.
            let requested_oid = leading_oid(requested_algorithm);
            let is_oid_sufficient = requested_oid != Some(&RSA_PSS)
                && requested_oid.is_some()
                && leading_oid(&supported_algorithm) == requested_oid;
            let is_same_algorithm =
                supported_algorithm.as_ref() == requested_algorithm || is_oid_sufficient;
            is_same_algorithm && key_algorithm.as_ref() == issuer.key.algorithm
        };
        let Some(algorithm) = self.algorithms.iter().find(is_usable) else {
            let insecure = INSECURE_ALGORITHMS
                .iter()
                .find(|(id, _)| requested_algorithm.starts_with(id));
            return signature_error(&match insecure {
                Some((_, name)) => {
                    format!("x509: cannot verify signature: insecure algorithm {name}")
                }
                None => "x509: cannot verify signature: algorithm unimplemented".to_owned(),
            });
        };

        if let Some(bits) = issuer.key.short_rsa_bits() {
            return signature_error(&format!(
                "the CA's RSA key has {bits} bits, and at least {MIN_RSA_BITS} are needed"
            ));
        }

        algorithm
            .verify_signature(&issuer.key.bits, &child.signed, &child.signature)
            .or_else(|_| {
                let key_oid = leading_oid(&issuer.key.algorithm).unwrap_or_default();
                let text = BAD_SIGNATURE_TEXTS.iter().find(|(id, _)| *id == key_oid);
                signature_error(text.map_or("x509: verification failure", |(_, text)| text))
            })
    }

    /// Checks what applies to a complete chain: policies, extended key usages and name constraints.
    fn check_complete_chain(&self, chain: &[&X509]) -> Result<(), Invalid> {
        // Unlike Go, Cairn cannot validate certificate policies. To be safe, it rejects a chain that requires one.
        let mut below_root = chain.iter().rev().skip(1);
        if below_root.any(|certificate| certificate.extensions.requires_policy) {
            return Err(Invalid::Policy);
        }
        if !chain
            .iter()
            .all(|certificate| certificate.is_valid_for(self.usage))
        {
            return Err(Invalid::Usage);
        }
        // The name constraints of a CA apply to every certificate below it.
        for (index, issuer) in chain.iter().enumerate() {
            let Some(constraints) = &issuer.extensions.name_constraints else {
                continue;
            };
            for certificate in &chain[..index] {
                let names = &certificate.extensions.alt_names;
                constraints.check(names).map_err(Invalid::Name)?;
            }
        }
        Ok(())
    }
}

/// Whether two certificates have the same subject, public key and SANs. A chain through both would be a cycle.
fn has_same_identity(first: &X509, second: &X509) -> bool {
    first.subject == second.subject
        && first.key.info == second.key.info
        && first.extensions.alt_names == second.extensions.alt_names
}

/// The OID, with its tag and length, at the start of the content of a DER `AlgorithmIdentifier`.
fn leading_oid(algorithm: &[u8]) -> Option<&[u8]> {
    SliceReader::new(algorithm).ok()?.tlv_bytes().ok()
}

fn format_date(since_epoch: Duration) -> String {
    DateTime::from_unix_duration(Duration::from_secs(since_epoch.as_secs())).map_or_else(
        |_| format!("{} s", since_epoch.as_secs()),
        |date| date.to_string(),
    )
}
