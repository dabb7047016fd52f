//! Detects endpoints that are the proxy's own listener.

use std::net::{SocketAddr, UdpSocket};

/// Whether a connection to `endpoint` reaches the listener at `listener`. A proxy with such an endpoint connects to
/// itself without end.
pub(crate) fn leads_to(endpoint: SocketAddr, listener: SocketAddr) -> bool {
    let endpoint_ip = endpoint.ip().to_canonical();
    let listener_ip = listener.ip().to_canonical();
    if endpoint.port() != listener.port() {
        return false;
    }
    // A connection to the unspecified address reaches this machine.
    let is_local = endpoint_ip.is_unspecified() || endpoint_ip.is_loopback();
    if listener_ip.is_unspecified() {
        // The listener accepts on all addresses of this machine. Binding a UDP socket succeeds only for such an
        // address, and sends nothing.
        is_local || UdpSocket::bind((endpoint_ip, 0)).is_ok()
    } else {
        endpoint_ip == listener_ip || (endpoint_ip.is_unspecified() && listener_ip.is_loopback())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loop_is_detected_for_own_addresses_only() {
        let is_loop = |endpoint: &str, listener: &str| {
            leads_to(endpoint.parse().unwrap(), listener.parse().unwrap())
        };
        // These endpoints reach the listener.
        for (endpoint, listener) in [
            ("127.0.0.1:5", "127.0.0.1:5"),
            ("127.0.0.1:5", "0.0.0.0:5"),
            ("127.0.0.9:5", "[::]:5"),
            ("[::1]:5", "0.0.0.0:5"),
            ("[::ffff:127.0.0.1]:5", "127.0.0.1:5"),
            ("0.0.0.0:5", "127.0.0.1:5"),
        ] {
            assert!(is_loop(endpoint, listener), "{endpoint} {listener}");
        }
        // These endpoints do not: they have another port or another address.
        for (endpoint, listener) in [
            ("127.0.0.1:6", "0.0.0.0:5"),
            ("127.0.0.2:5", "127.0.0.1:5"),
            // Addresses reserved for documentation, which no machine has.
            ("192.0.2.1:5", "0.0.0.0:5"),
            ("[2001:db8::1]:5", "[::]:5"),
        ] {
            assert!(!is_loop(endpoint, listener), "{endpoint} {listener}");
        }
    }
}
