//! How a member or a command connects to a cluster.

use std::{path::PathBuf, time::Duration};

use crate::KeyPair;

/// How a client connects to the members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Client {
    /// Members, as `host:port`, with a scheme or without.
    pub endpoints: Vec<String>,
    /// Whether endpoints without a scheme use TLS.
    pub secure: bool,
    /// The client certificate.
    pub certificate: Option<KeyPair>,
    /// The CA bundle that verifies the members' certificates.
    pub ca: Option<PathBuf>,
    /// Whether verification of the members' certificates is skipped.
    pub insecure_skip_verify: bool,
    /// How the client authenticates, apart from its certificate.
    pub credentials: Option<Credentials>,
    /// The timeout for connecting.
    pub dial_timeout: Duration,
    /// The value of `--command-timeout`, which limits short-running commands.
    pub command_timeout: Duration,
    /// The interval between pings.
    pub keepalive_time: Duration,
    /// How long a member may take to answer a ping; 0 for the default.
    pub keepalive_timeout: Duration,
}

/// How a client authenticates.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// The client logs in with a password, and again whenever its token has expired.
    Password {
        /// The user.
        name: String,
        /// The user's password.
        password: String,
    },
    /// The client sends this token, which is printable ASCII.
    Token(String),
}

/// Keeps passwords and tokens out of logs.
impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Password { name, .. } => write!(f, "Password of {name:?}"),
            Self::Token(_) => f.write_str("Token"),
        }
    }
}
