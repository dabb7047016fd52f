//! Authentication, TLS, limits for clients, the audit stream, and hostile clients.

pub(crate) mod access;
pub(crate) mod auth;
pub(crate) mod auth_clusters;
pub(crate) mod hostile;
pub(crate) mod hunt;
pub(crate) mod oidc;
pub(crate) mod policy;
pub(crate) mod sites;
pub(crate) mod tls;
pub(crate) mod tokens;
