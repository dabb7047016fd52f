//! Certificates: creating CAs, publishing the CA bundle, and issuing and renewing certificates.
//!
//! All members must trust a certificate before one presents it. So a new CA is first added to the bundle, and signs
//! only when every member was seen to trust it. The old CA is dropped when none of its certificates is in use
//! (`rotation.rs`). The state of a rotation is stored in the CAs' Secrets.
//!
//! External certificates are those that the user provides in `spec.tls` (`Pki::external`).

pub(crate) mod cleanup;
pub(crate) mod issue;
pub(crate) mod loaded;
pub(crate) mod outdated_clients;
pub(crate) mod rotation;
pub(crate) mod status;
pub(crate) mod tls;
pub(crate) mod trust;
