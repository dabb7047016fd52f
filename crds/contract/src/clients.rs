//! The clients that are connected to a member, as it reports them in JSON. The operator reads them during a CA rotation.

use serde::{Deserialize, Serialize};

/// Where a member serves its list of [`Client`]s, on its client port.
pub const CLIENTS_PATH: &str = "/debug/clients";

/// A connected client. Connections with the same address, certificate name and CA count as one client.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Client {
    /// The common name of the CA at the top of its certificate chain.
    pub ca: String,
    /// The common name of its certificate.
    pub name: String,
    /// Its IP address; empty for a unix socket.
    pub address: String,
}
