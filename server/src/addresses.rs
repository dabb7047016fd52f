//! Addresses that flags leave to the machine, as etcd finds them.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
};

use config::{Config, Url};
use tracing::{info, warn};

/// What others are told when no flag says it.
const PEER: &str = "http://localhost:2380";
const CLIENT: &str = "http://localhost:2379";
/// Listening there means every address of the machine.
const ALL: &str = "0.0.0.0";
/// Addresses that belong to nobody, and the ones to leave from: the way there is the default route.
const FAR: [(&str, &str); 2] = [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")];

/// Where this member listens on all addresses and would tell others to find it at `localhost`, it tells
/// them the address by which the machine reaches the world.
pub(crate) fn advertise(config: &mut Config) {
    let found = |listen: &[Url], advertised: &[String], default: &str| {
        let url = listen.iter().min_by_key(|url| url.as_str())?;
        let port = url.port_or_known_default()?;
        (advertised == [default] && url.host_str() == Some(ALL)).then_some(port)
    };
    let client = found(&config.listen_client, &config.advertise_client, CLIENT);
    // Only where nothing else says what this member's URLs are: they have to be those that found it.
    let alone = BTreeSet::from([PEER.to_owned()]);
    let own = config.initial_cluster.get(&config.name);
    let peer = found(&config.listen_peer, &config.advertise_peer, PEER)
        .filter(|_| config.name != "default" && own == Some(&alone));
    if client.is_none() && peer.is_none() {
        return;
    }
    let host = match default_host() {
        Ok(host) => host,
        Err(error) => return info!(%error, "failed to detect default host"),
    };
    info!(%host, "detected default host for advertise");
    let url = |port| format!("http://{}", SocketAddr::new(host, port));
    if let Some(port) = client {
        config.advertise_client = vec![url(port)];
    }
    if let Some(port) = peer {
        let name = config.name.clone();
        config.advertise_peer = vec![url(port)];
        config
            .initial_cluster
            .insert(name, BTreeSet::from([url(port)]));
    }
}

/// The address that a packet to the world would leave from. None is sent.
fn default_host() -> io::Result<IpAddr> {
    let leave = |(from, to): (&str, &str)| {
        let socket = UdpSocket::bind(from)?;
        socket.connect(to)?;
        Ok(socket.local_addr()?.ip())
    };
    leave(FAR[0]).or_else(|error| leave(FAR[1]).map_err(|_| error))
}

/// From where other members are called, if the gate `SetMemberLocalAddr` asks for one: the first
/// address that they are told.
pub(crate) fn local(config: &Config) -> Option<IpAddr> {
    if !config.set_member_local_addr {
        return None;
    }
    let urls = config.advertise_peer.iter();
    let mut addresses = urls.filter_map(|url| {
        let url: Url = url.parse().ok()?;
        url.host_str()?.parse::<IpAddr>().ok()
    });
    let local = addresses.find(|address| !address.is_loopback() && !address.is_unspecified());
    if local.is_none() {
        warn!(
            "advertise-peer-urls" = ?config.advertise_peer,
            "unable to set a member local address due to lack of suitable local addresses"
        );
    }
    local
}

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
            // Documentation's, which no machine has.
            ("192.0.2.1:5", "0.0.0.0:5"),
            ("[2001:db8::1]:5", "[::]:5"),
        ] {
            assert!(!leads(endpoint, listener), "{endpoint} {listener}");
        }
    }
}
