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
/// Insecure signature algorithms, with Go's names.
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

/// Go's error texts for a wrong signature, by key algorithm.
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
    Time(String),
    /// No trusted CA signed it.
    #[error("x509: certificate signed by unknown authority{0}")]
    Authority(String),
    /// It has an unknown critical extension.
    #[error("x509: unhandled critical extension")]
    Extension,
    /// An intermediate is not a CA.
    #[error("x509: certificate is not authorized to sign other certificates")]
    NoCa,
    /// A CA's path length constraint is exceeded.
    #[error("x509: too many intermediates for path length constraint")]
    Length,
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
    /// It is not valid for the host.
    #[error("{0}")]
    Host(String),
    /// A signature that cannot be verified.
    #[error("{0}")]
    Signature(String),
    /// The limit on candidate issuers was reached.
    #[error("x509: signature check attempts limit reached while verifying certificate chain")]
    Candidates,
}

impl Invalid {
    /// Replaces an earlier error, unless that one concerns a complete chain, which came closest to success.
    fn replace(self, earlier: &mut Option<Self>) {
        if !matches!(earlier, Some(Self::Usage | Self::Name(_) | Self::Policy)) {
            *earlier = Some(self);
        }
    }
}

/// A set of possible issuers.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    all: Vec<X509>,
    by_subject: HashMap<Vec<u8>, Vec<usize>>,
    raw: HashSet<Vec<u8>>,
}

impl Pool {
    pub fn new(certificates: impl IntoIterator<Item = X509>) -> Self {
        let mut pool = Self::default();
        for certificate in certificates {
            if pool.raw.insert(certificate.raw.clone()) {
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

    /// The certificates whose subject is this certificate's issuer, the likeliest first. Renewed CAs often share a name
    /// and have different keys.
    fn issuers_of(&self, certificate: &X509) -> Vec<&X509> {
        let indexes = self.by_subject.get(&certificate.issuer);
        let mut issuers: Vec<&X509> = indexes
            .into_iter()
            .flatten()
            .map(|&index| &self.all[index])
            .collect();
        issuers.sort_by_key(|issuer| {
            let subject_key = &issuer.extensions.subject_key;
            let authority_key = &certificate.extensions.authority_key;
            // Matching key IDs first, then missing ones, then those that differ.
            if subject_key == authority_key {
                0
            } else if subject_key.is_empty() || authority_key.is_empty() {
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
    /// Checks the leaf alone. As in Go, this comes before its names are checked.
    ///
    /// # Errors
    /// It is outside its validity period, or has an unknown critical extension.
    pub fn check_leaf(&self, leaf: &X509) -> Result<(), Invalid> {
        self.check_certificate(leaf)
    }

    /// Finds a chain from a certificate to a trusted CA. A certificate that is itself trusted is its own chain.
    ///
    /// # Errors
    /// Why no chain is valid.
    pub fn chain(&self, leaf: &'a X509) -> Result<Vec<&'a X509>, Invalid> {
        let mut chain = vec![leaf];
        if self.roots.raw.contains(&leaf.raw) {
            self.check_complete_chain(&chain)?
        } else {
            self.extend(&mut chain, &mut 0)?
        }
        Ok(chain)
    }

    /// Adds CAs to a chain until one is trusted.
    fn extend(&self, chain: &mut Vec<&'a X509>, attempts: &mut usize) -> Result<(), Invalid> {
        let Some(&child) = chain.last() else {
            return Err(Invalid::Authority(String::new()));
        };
        let mut hint = String::new();
        let mut error = None;
        for (pool, is_root) in [(self.roots, true), (self.intermediates, false)] {
            for issuer in pool.issuers_of(child) {
                *attempts += 1;
                if *attempts > MAX_CANDIDATES {
                    return Err(Invalid::Candidates);
                }
                if chain
                    .iter()
                    .any(|certificate| has_same_identity(certificate, issuer))
                {
                    continue;
                }

                let signed = self.check_signature(child, issuer);
                let is_signed = signed.is_ok();
                if let Err(reason) = signed.and_then(|()| self.check_issuer(issuer, is_root, chain))
                {
                    if hint.is_empty() {
                        let name = issuer.common_name().unwrap_or_default();
                        hint = format!(
                            " (possibly because of {:?} while trying to verify candidate authority \
                             certificate {name:?})",
                            reason.to_string()
                        );
                    }
                    // An error about the actual issuer is more useful than "unknown authority".
                    if is_signed {
                        reason.replace(&mut error);
                    }
                    continue;
                }

                chain.push(issuer);
                let extended = if is_root {
                    self.check_complete_chain(chain)
                } else {
                    self.extend(chain, attempts)
                };
                match extended {
                    Ok(()) => return Ok(()),
                    Err(Invalid::Candidates) => return Err(Invalid::Candidates),
                    Err(reason) => reason.replace(&mut error),
                }
                chain.pop();
            }
        }
        Err(error.unwrap_or(Invalid::Authority(hint)))
    }

    /// The checks for each certificate of a chain.
    fn check_certificate(&self, certificate: &X509) -> Result<(), Invalid> {
        if certificate.extensions.has_unknown_critical {
            return Err(Invalid::Extension);
        }
        let (not_before, not_after) = certificate.validity();
        let time_error = |relation: &str, limit: Duration| {
            let now = format_date(self.now);
            Err(Invalid::Time(format!(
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

    fn check_issuer(&self, issuer: &X509, is_root: bool, chain: &[&X509]) -> Result<(), Invalid> {
        self.check_certificate(issuer)?;
        let constraints = issuer.extensions.constraints;
        // Trusted roots may predate basic constraints. Intermediates from the peer must have them.
        if !is_root && !matches!(constraints, Some((true, _))) {
            return Err(Invalid::NoCa);
        }
        match constraints {
            Some((_, Some(length))) if chain.len() - 1 > length => Err(Invalid::Length),
            _ => Ok(()),
        }
    }

    fn check_signature(&self, child: &X509, issuer: &X509) -> Result<(), Invalid> {
        let failed = |reason: &str| Err(Invalid::Signature(reason.to_owned()));
        if !issuer.may_sign() {
            return failed(
                "x509: invalid signature: parent certificate cannot sign this kind of certificate",
            );
        }

        let requested = child.algorithm.as_slice();
        let is_usable = |algorithm: &&&dyn SignatureVerificationAlgorithm| {
            let supported = algorithm.signature_alg_id();
            let key = algorithm.public_key_alg_id();
            // Some CAs write parameters for algorithms that have none.
            let is_same_algorithm = supported.as_ref() == requested || {
                let id = algorithm_identifier(requested);
                id != Some(&RSA_PSS) && id.is_some() && algorithm_identifier(&supported) == id
            };
            is_same_algorithm && key.as_ref() == issuer.key.algorithm
        };
        let Some(algorithm) = self.algorithms.iter().find(is_usable) else {
            let insecure = INSECURE_ALGORITHMS
                .iter()
                .find(|(id, _)| requested.starts_with(id));
            return failed(&match insecure {
                Some((_, name)) => {
                    format!("x509: cannot verify signature: insecure algorithm {name}")
                }
                None => "x509: cannot verify signature: algorithm unimplemented".to_owned(),
            });
        };

        if let Some(bits) = issuer.key.short_rsa_bits() {
            return failed(&format!(
                "the CA's RSA key has {bits} bits, and at least {MIN_RSA_BITS} are needed"
            ));
        }

        algorithm
            .verify_signature(&issuer.key.bits, &child.signed, &child.signature)
            .or_else(|_| {
                let kind = algorithm_identifier(&issuer.key.algorithm).unwrap_or_default();
                let text = BAD_SIGNATURE_TEXTS.iter().find(|(id, _)| *id == kind);
                failed(text.map_or("x509: verification failure", |(_, text)| text))
            })
    }

    /// The checks for a complete chain.
    fn check_complete_chain(&self, chain: &[&X509]) -> Result<(), Invalid> {
        // Go would validate the policy. CAs used with etcd require none, and rejecting is safe.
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

/// Whether two certificates have the same subject and key. A chain through both would be a cycle.
fn has_same_identity(first: &X509, second: &X509) -> bool {
    first.subject == second.subject
        && first.key.info == second.key.info
        && first.extensions.alt_names == second.extensions.alt_names
}

/// The object identifier that an algorithm begins with, with its tag and length.
fn algorithm_identifier(algorithm: &[u8]) -> Option<&[u8]> {
    SliceReader::new(algorithm).ok()?.tlv_bytes().ok()
}

fn format_date(since_epoch: Duration) -> String {
    DateTime::from_unix_duration(Duration::from_secs(since_epoch.as_secs())).map_or_else(
        |_| format!("{} s", since_epoch.as_secs()),
        |date| date.to_string(),
    )
}
