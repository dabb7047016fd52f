//! Errors in TLS files and settings.

use std::path::PathBuf;

/// Why TLS cannot be set up, and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A file cannot be read.
    #[error(
        "could not read {what} {}: {problem}; is the path right, and may this user read it?",
        path.display()
    )]
    Unreadable {
        /// What the file should hold.
        what: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The system's error.
        problem: String,
    },
    /// A file exceeds the size limit.
    #[error("{what} {} is longer than {limit} bytes; check the path", path.display())]
    TooLong {
        /// What the file should hold.
        what: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The size limit, in bytes.
        limit: u64,
    },
    /// A file's content is invalid.
    #[error("{what} {} cannot be used: {problem}", path.display())]
    Unusable {
        /// What the file should hold.
        what: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The problem, and how to fix it.
        problem: String,
    },
    /// The key does not match the certificate.
    #[error(
        "the key {} does not belong to the certificate {}: give the key that the certificate was \
         made for", key.display(), certificate.display()
    )]
    KeyMismatch {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
    /// A client certificate has a common name where none is allowed. The text is etcd's.
    #[error("cert has non empty Common Name ({name}): {}", certificate.display())]
    HasCommonName {
        /// The name.
        name: String,
        /// The certificate's file.
        certificate: PathBuf,
    },
    /// A cipher suite is unknown. The text is etcd's.
    #[error("unexpected TLS cipher suite {0:?}")]
    UnknownSuite(String),
    /// All configured suites are known but unsupported.
    #[error(
        "none of the cipher suites {0:?} is supported: choose suites with ECDHE and GCM or CHACHA20"
    )]
    NoSuite(Vec<String>),
    /// The system has no CAs.
    #[error("the system has no CA certificates ({0}): give a trusted CA file")]
    NoSystemCa(String),
    /// A self-signed certificate could not be created.
    #[error("could not make a certificate in {}: {problem}", path.display())]
    GenerationFailed {
        /// Its directory.
        path: PathBuf,
        /// The cause.
        problem: String,
    },
    /// The TLS library rejects the settings.
    #[error("invalid TLS settings: {0}")]
    Settings(String),
}
