//! Chains from a certificate to a CA that is trusted, built and verified by the rules of Go's `crypto/x509`.
//!
//! The verifier of the TLS library is made for the web: it refuses leaves of version 1 and leaves that are marked as
//! CAs, and it takes each CA of a bundle as it stands, expired or not. etcd's users have such certificates, and count
//! on such CAs being out.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use rustls_pki_types::SignatureVerificationAlgorithm;
use x509_cert::der::{DateTime, Reader, SliceReader};

use crate::x509::{MIN_RSA_BITS, Usage, X509};

/// The maximum number of candidates for which one chain is tried, as in Go: it bounds what a stranger's certificates
/// can cost.
const MAX_CANDIDATES: usize = 100;

/// RSA with a padding of parameters, `1.2.840.113549.1.1.10`, with its tag and length.
const RSA_PSS: [u8; 11] = [
    0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0a,
];
/// Algorithms of signatures that are broken, with Go's names.
const INSECURE: [(&[u8], &str); 3] = [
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

/// What Go says of a wrong signature, by the algorithm of the key.
const WRONG: [(&[u8], &str); 3] = [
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

/// Why a certificate is not trusted, in Go's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Invalid {
    /// Its own time, or that of a CA.
    #[error("x509: certificate has expired or is not yet valid: {0}")]
    Time(String),
    /// No CA that is trusted signed it.
    #[error("x509: certificate signed by unknown authority{0}")]
    Authority(String),
    /// A critical extension that is not known here.
    #[error("x509: unhandled critical extension")]
    Extension,
    /// A CA in between is none.
    #[error("x509: certificate is not authorized to sign other certificates")]
    NoCa,
    /// More CAs in between than one of them allows.
    #[error("x509: too many intermediates for path length constraint")]
    Length,
    /// It is for another purpose, or a CA is.
    #[error("x509: certificate specifies an incompatible key usage")]
    Usage,
    /// A CA may not sign for one of its names.
    #[error(
        "x509: a root or intermediate certificate is not authorized to sign for this name: {0}"
    )]
    Name(String),
    /// A CA demands a policy.
    #[error("x509: no valid chains built: 1 candidate chains with invalid policies")]
    Policy,
    /// Another host's.
    #[error("{0}")]
    Host(String),
    /// A signature that cannot be verified.
    #[error("{0}")]
    Signature(String),
    /// More candidates than are tried.
    #[error("x509: signature check attempts limit reached while verifying certificate chain")]
    Candidates,
}

impl Invalid {
    /// Takes the place of an earlier reason, unless that one is about a whole chain: that came closest.
    fn replace(self, earlier: &mut Option<Self>) {
        if !matches!(earlier, Some(Self::Usage | Self::Name(_) | Self::Policy)) {
            *earlier = Some(self);
        }
    }
}

/// Certificates that may have signed others.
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
                let same = pool.by_subject.entry(certificate.subject.clone());
                same.or_default().push(pool.all.len());
                pool.all.push(certificate);
            }
        }
        pool
    }

    pub fn all(&self) -> &[X509] {
        &self.all
    }

    /// Those that have the name of who signed a certificate, the likeliest first: CAs that were renewed often have
    /// one name and several keys.
    fn issuers_of(&self, certificate: &X509) -> Vec<&X509> {
        let places = self.by_subject.get(&certificate.issuer);
        let found = places.into_iter().flatten().map(|&at| &self.all[at]);
        let mut found: Vec<&X509> = found.collect();
        found.sort_by_key(|issuer| {
            let (own, asked) = (
                &issuer.extensions.subject_key,
                &certificate.extensions.authority_key,
            );
            match own == asked {
                true => 0,
                false if own.is_empty() || asked.is_empty() => 1,
                false => 2,
            }
        });
        found
    }
}

/// What a chain is verified by.
#[derive(Clone, Copy)]
pub(crate) struct Verification<'a> {
    /// The CAs that are trusted.
    pub roots: &'a Pool,
    /// What the other side sent behind its own certificate.
    pub intermediates: &'a Pool,
    pub usage: Usage,
    /// Since 1970.
    pub now: Duration,
    pub algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
}

impl<'a> Verification<'a> {
    /// Checks what a certificate says of itself: before its names are looked at, as in Go.
    ///
    /// # Errors
    /// It is outside of its time, or says something critical that is not known.
    pub fn check_leaf(&self, leaf: &X509) -> Result<(), Invalid> {
        self.check_one(leaf)
    }

    /// Finds a chain from a certificate to a CA that is trusted. A certificate that is itself among the trusted
    /// ones needs no other.
    ///
    /// # Errors
    /// Why there is none.
    pub fn chain(&self, leaf: &'a X509) -> Result<Vec<&'a X509>, Invalid> {
        let mut chain = vec![leaf];
        if self.roots.raw.contains(&leaf.raw) {
            self.check_whole(&chain)?
        } else {
            self.extend(&mut chain, &mut 0)?
        }
        Ok(chain)
    }

    /// Adds CAs to a chain until one is trusted.
    fn extend(&self, chain: &mut Vec<&'a X509>, tried: &mut usize) -> Result<(), Invalid> {
        let Some(&child) = chain.last() else {
            return Err(Invalid::Authority(String::new()));
        };
        let (mut hint, mut error) = (String::new(), None);
        for (pool, is_root) in [(self.roots, true), (self.intermediates, false)] {
            for issuer in pool.issuers_of(child) {
                *tried += 1;
                if *tried > MAX_CANDIDATES {
                    return Err(Invalid::Candidates);
                }
                if chain.iter().any(|one| is_same(one, issuer)) {
                    continue;
                }
                let signed = self.check_signature(child, issuer);
                let is_signed = signed.is_ok();
                if let Err(why) = signed.and_then(|()| self.check_issuer(issuer, is_root, chain)) {
                    if hint.is_empty() {
                        let name = issuer.common_name().unwrap_or_default();
                        hint = format!(
                            " (possibly because of {:?} while trying to verify candidate authority \
                             certificate {name:?})",
                            why.to_string()
                        );
                    }
                    // The right CA with something wrong says more than an unknown one.
                    if is_signed {
                        why.replace(&mut error);
                    }
                    continue;
                }
                chain.push(issuer);
                let extended = if is_root {
                    self.check_whole(chain)
                } else {
                    self.extend(chain, tried)
                };
                match extended {
                    Ok(()) => return Ok(()),
                    Err(Invalid::Candidates) => return Err(Invalid::Candidates),
                    Err(why) => why.replace(&mut error),
                }
                chain.pop();
            }
        }
        Err(error.unwrap_or(Invalid::Authority(hint)))
    }

    /// Checks what holds for each certificate of a chain.
    fn check_one(&self, certificate: &X509) -> Result<(), Invalid> {
        if certificate.extensions.has_unknown {
            return Err(Invalid::Extension);
        }
        let (not_before, not_after) = certificate.validity();
        let is_off = |than: &str, limit: Duration| {
            let now = date(self.now);
            Err(Invalid::Time(format!(
                "current time {now} is {than} {}",
                date(limit)
            )))
        };
        match self.now {
            now if now < not_before => is_off("before", not_before),
            now if now > not_after => is_off("after", not_after),
            _ => Ok(()),
        }
    }

    fn check_issuer(&self, issuer: &X509, is_root: bool, chain: &[&X509]) -> Result<(), Invalid> {
        self.check_one(issuer)?;
        let constraints = issuer.extensions.constraints;
        // Trusted CAs may be older than the extension; those that strangers send may not.
        if !is_root && !matches!(constraints, Some((true, _))) {
            return Err(Invalid::NoCa);
        }
        match constraints {
            Some((_, Some(length))) if chain.len() - 1 > length => Err(Invalid::Length),
            _ => Ok(()),
        }
    }

    fn check_signature(&self, child: &X509, issuer: &X509) -> Result<(), Invalid> {
        let failed = |why: &str| Err(Invalid::Signature(why.to_owned()));
        if !issuer.may_sign() {
            return failed(
                "x509: invalid signature: parent certificate cannot sign this kind of certificate",
            );
        }
        let asked = child.algorithm.as_slice();
        let fits = |algorithm: &&&dyn SignatureVerificationAlgorithm| {
            let (own, key) = (algorithm.signature_alg_id(), algorithm.public_key_alg_id());
            // Some CAs write parameters where there are none to write.
            let is_named = own.as_ref() == asked || {
                let id = identifier(asked);
                id != Some(&RSA_PSS) && id.is_some() && identifier(&own) == id
            };
            is_named && key.as_ref() == issuer.key.algorithm
        };
        let Some(algorithm) = self.algorithms.iter().find(fits) else {
            let insecure = INSECURE.iter().find(|(id, _)| asked.starts_with(id));
            return failed(&match insecure {
                Some((_, name)) => {
                    format!("x509: cannot verify signature: insecure algorithm {name}")
                }
                None => "x509: cannot verify signature: algorithm unimplemented".to_owned(),
            });
        };
        if let Some(bits) = issuer.key.short_rsa() {
            return failed(&format!(
                "the CA's RSA key has {bits} bits, and at least {MIN_RSA_BITS} are needed"
            ));
        }
        let verified =
            algorithm.verify_signature(&issuer.key.bits, &child.signed, &child.signature);
        verified.or_else(|_| {
            let kind = identifier(&issuer.key.algorithm).unwrap_or_default();
            let words = WRONG.iter().find(|(id, _)| *id == kind);
            failed(words.map_or("x509: verification failure", |(_, words)| words))
        })
    }

    /// Checks what holds for a chain as a whole.
    fn check_whole(&self, chain: &[&X509]) -> Result<(), Invalid> {
        // Go would look for the policy. CAs of etcds demand none, and to refuse is safe.
        let below = chain.iter().rev().skip(1);
        if below
            .into_iter()
            .any(|one| one.extensions.has_policy_demands)
        {
            return Err(Invalid::Policy);
        }
        if !chain.iter().all(|one| one.is_for(self.usage)) {
            return Err(Invalid::Usage);
        }
        for (at, issuer) in chain.iter().enumerate() {
            let Some(constraints) = &issuer.extensions.name_constraints else {
                continue;
            };
            for one in &chain[..at] {
                let names = &one.extensions.alt_names;
                constraints.check(names).map_err(Invalid::Name)?;
            }
        }
        Ok(())
    }
}

/// Whether two certificates are of one owner with one key: chains through both would go in circles.
fn is_same(one: &X509, other: &X509) -> bool {
    one.subject == other.subject
        && one.key.info == other.key.info
        && one.extensions.alt_names == other.extensions.alt_names
}

/// The object identifier that an algorithm begins with, with its tag and length.
fn identifier(algorithm: &[u8]) -> Option<&[u8]> {
    SliceReader::new(algorithm).ok()?.tlv_bytes().ok()
}

fn date(since: Duration) -> String {
    let date = DateTime::from_unix_duration(Duration::from_secs(since.as_secs()));
    date.map_or_else(
        |_| format!("{} s", since.as_secs()),
        |date| date.to_string(),
    )
}
