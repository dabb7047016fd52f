//! The connected clients that presented a certificate. During a CA rotation, this shows which ones still need the old CA.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::SocketAddr,
    sync::Arc,
};

use axum::{Json, Router};
use contract::clients::{CLIENTS_PATH, Client};
use parking_lot::Mutex;

/// Maximum number of reported clients per CA, so that the clients of one CA cannot crowd out those of another.
const MAX_REPORTED_PER_CA: usize = 200;
/// Maximum number of reported clients.
const MAX_REPORTED: usize = 2000;
/// Maximum number of characters that are kept of a common name. RFC 5280 allows 64.
const MAX_NAME_CHARS: usize = 128;

/// The number of open connections of each client.
static CONNECTED: Mutex<BTreeMap<Arc<Client>, usize>> = Mutex::new(BTreeMap::new());

/// Keeps a client in `CONNECTED` until this registration is dropped with its connection.
pub(super) struct ClientRegistration(Arc<Client>);

impl ClientRegistration {
    pub fn new((name, ca): (String, String), remote: Option<SocketAddr>) -> Self {
        let truncate = |name: String| name.chars().take(MAX_NAME_CHARS).collect();
        let address = remote.map(|remote| remote.ip().to_canonical().to_string());
        let client = Arc::new(Client {
            ca: truncate(ca),
            name: truncate(name),
            address: address.unwrap_or_default(),
        });
        let mut connected = CONNECTED.lock();
        let entry = connected.entry(client);
        // All connections of a client share the map's `Arc<Client>`.
        let client = Arc::clone(entry.key());
        *entry.or_default() += 1;
        Self(client)
    }
}

impl Drop for ClientRegistration {
    fn drop(&mut self) {
        if let Entry::Occupied(mut connection_count) = CONNECTED.lock().entry(Arc::clone(&self.0)) {
            *connection_count.get_mut() -= 1;
            if *connection_count.get() == 0 {
                connection_count.remove();
            }
        }
    }
}

/// The route that lists the connected clients as JSON.
pub fn router() -> Router {
    Router::new().route(CLIENTS_PATH, api::get(async || Json(report())))
}

/// The connected clients, capped per CA and in total. The map is ordered by CA, so the clients of a CA are adjacent.
fn report() -> Vec<Client> {
    let connected: Vec<Arc<Client>> = CONNECTED.lock().keys().cloned().collect();
    connected
        .chunk_by(|client, next| client.ca == next.ca)
        .flat_map(|clients| clients.iter().take(MAX_REPORTED_PER_CA))
        .take(MAX_REPORTED)
        .map(|client| Client::clone(client))
        .collect()
}
