//! Finds the endpoints at which a proxy would reach itself.

use std::net::{SocketAddr, UdpSocket};

/// Whether a connection to `endpoint` reaches the listener at `listener`. A proxy with such an endpoint connects to
/// itself without end.
pub(crate) fn leads_to(endpoint: SocketAddr, listener: SocketAddr) -> bool {
    let (to, own) = (endpoint.ip().to_canonical(), listener.ip().to_canonical());
    if endpoint.port() != listener.port() {
        return false;
    }
    // A connection to the unspecified address reaches this machine.
    let to_itself = to.is_unspecified() || to.is_loopback();
    if own.is_unspecified() {
        // Only an address of this machine can be bound. Nothing is sent.
        to_itself || UdpSocket::bind((to, 0)).is_ok()
    } else {
        to == own || to.is_unspecified() && own.is_loopback()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_proxy_knows_its_own_addresses() {
        let leads = |endpoint: &str, listener: &str| {
            leads_to(endpoint.parse().unwrap(), listener.parse().unwrap())
        };
        for (endpoint, listener) in [
            ("127.0.0.1:5", "127.0.0.1:5"),
            ("127.0.0.1:5", "0.0.0.0:5"),
            ("127.0.0.9:5", "[::]:5"),
            ("[::1]:5", "0.0.0.0:5"),
            ("[::ffff:127.0.0.1]:5", "127.0.0.1:5"),
            ("0.0.0.0:5", "127.0.0.1:5"),
        ] {
            assert!(leads(endpoint, listener), "{endpoint} {listener}");
        }
        for (endpoint, listener) in [
            ("127.0.0.1:6", "0.0.0.0:5"),
            ("127.0.0.2:5", "127.0.0.1:5"),
            // Addresses reserved for documentation, which no machine has.
            ("192.0.2.1:5", "0.0.0.0:5"),
            ("[2001:db8::1]:5", "[::]:5"),
        ] {
            assert!(!leads(endpoint, listener), "{endpoint} {listener}");
        }
    }
}
