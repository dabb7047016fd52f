//! TLS for all listeners and outgoing connections: certificates, trust, reload, handshakes.
//!
//! Owns: reading certificates, keys, CA bundles and revocation lists; which certificates are trusted; self-signed
//! certificates for `--auto-tls`; reloading files without a restart; handshake timeouts. All cryptography comes from
//! aws-lc-rs, which is passed to rustls explicitly instead of through a process-wide default.
//!
//! A certificate is trusted when Go's `crypto/x509` trusts it: etcd's users have certificates that the TLS library's
//! own verifier rejects. `e2e/tests/security/tls/chains.rs` compares this crate with Go on random chains.
//!
//! Must never know: HTTP, flags, raft, or the data on a connection.
//!
//! Changed files are detected by their content. Three parts reload independently: a certificate with its key, the CA
//! bundle, and the revocation list. A part whose new files are invalid keeps its previous value.
//!
//! Start reading in `reload.rs`, [`Tls`], then `trust.rs` and `chain.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod addresses;
mod chain;
mod error;
mod files;
mod go_errors;
mod handshake;
mod memory;
mod recheck;
mod reload;
// The kubectl plugin uses this crate on Windows too, where a key file cannot get its mode.
#[cfg(unix)]
mod self_signed;
mod suites;
#[cfg(test)]
mod tests;
mod trust;

use std::path::PathBuf;

pub use error::Error;
pub use go_errors::with_go_errors;
pub use handshake::{Acceptor, Reason, Rejected};
pub use memory::{check, check_client, client_config};
pub use recheck::{ServerTrustWatch, TrustWatch};
pub use reload::{Tls, TlsState};
pub use rustls::ClientConfig;
pub use rustls_pki_types::{CertificateDer, ServerName};
#[cfg(unix)]
pub use self_signed::self_signed_pair;
pub use suites::Version;
pub use tokio_rustls::server::TlsStream;
pub use trust::{Allowed, ExpectedName};

/// A certificate, followed by its intermediates, and its key, both as PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The file with the certificates, the leaf first.
    pub certificate: PathBuf,
    /// The file with the key.
    pub key: PathBuf,
}

/// The TLS settings of one side: clients or peers.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The certificate of listeners. Without it only outgoing connections are possible.
    pub certificate: Option<Pair>,
    /// The certificate of outgoing connections; the listeners' certificate when `None`.
    pub client_certificate: Option<Pair>,
    /// Whether `client_certificate` must not have a common name. A proxy needs this: members would treat the name as a
    /// user, and give that user's permissions to every client of the proxy.
    pub forbids_common_name: bool,
    /// The trusted CA bundle; the system's CAs when `None`. If it is set, all clients must present a certificate.
    pub trusted_ca: Option<PathBuf>,
    /// Whether all clients must present a certificate.
    pub client_cert_auth: bool,
    /// Whether clients without a certificate are accepted in spite of `trusted_ca` and `client_cert_auth`.
    pub client_cert_optional: bool,
    /// The revocation list (CRL), in DER or PEM. It applies to both incoming and outgoing connections.
    pub revoked: Option<PathBuf>,
    /// Which trusted certificates are allowed.
    pub allowed: Allowed,
    /// Whether outgoing connections trust any certificate, because members use self-signed ones.
    pub insecure_skip_verify: bool,
    /// The name that a server's certificate must be valid for.
    pub expected_name: ExpectedName,
    /// The minimum TLS version.
    pub min_version: Version,
    /// The maximum TLS version; no limit when `None`.
    pub max_version: Option<Version>,
    /// TLS 1.2 cipher suites by Go's names; all supported ones when empty. As in Go, TLS 1.3 suites are always enabled.
    pub cipher_suites: Vec<String>,
}
