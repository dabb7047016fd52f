//! Detects the addresses that the flags do not set, the same way as etcd.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
};

use config::{Config, Url};
use tracing::{info, warn};

/// The default advertised URLs.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";
const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";
/// The listen address that means all addresses of the machine.
const ALL_INTERFACES: &str = "0.0.0.0";
/// Pairs of a local address and a remote one that no network uses, so the system reaches it by the default route.
const DEFAULT_ROUTE_PROBES: [(&str, &str); 2] =
    [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")];

/// Advertises the address of the default route instead of `localhost`, if the member listens on all addresses.
pub(crate) fn advertise_default_host(config: &mut Config) {
    // Returns the port of the first listen URL in sorted order. Returns `None`, which leaves the advertised URL as it
    // is, unless the member listens on all addresses and that URL still has its default.
    let port_to_advertise = |listen: &[Url], advertised: &[String], default: &str| {
        let url = listen.iter().min_by_key(|url| url.as_str())?;
        let port = url.port_or_known_default()?;
        (advertised == [default] && url.host_str() == Some(ALL_INTERFACES)).then_some(port)
    };

    let client_port = port_to_advertise(
        &config.listen_client,
        &config.advertise_client,
        DEFAULT_CLIENT_URL,
    );
    // The advertised peer URLs must match this member's entry in the initial cluster. So they are replaced only if
    // that entry has its default too. As in etcd, a member with the name "default" keeps them.
    let default_peer_urls = BTreeSet::from([DEFAULT_PEER_URL.to_owned()]);
    let listed_peer_urls = config.initial_cluster.get(&config.name);
    let peer_port = port_to_advertise(
        &config.listen_peer,
        &config.advertise_peer,
        DEFAULT_PEER_URL,
    )
    .filter(|_| config.name != "default" && listed_peer_urls == Some(&default_peer_urls));

    if client_port.is_none() && peer_port.is_none() {
        return;
    }
    let host = match default_host() {
        Ok(host) => host,
        Err(error) => {
            info!(%error, "failed to detect default host");
            return;
        }
    };

    info!(%host, "detected default host for advertise");
    let url = |port| format!("http://{}", SocketAddr::new(host, port));
    if let Some(port) = client_port {
        config.advertise_client = vec![url(port)];
    }
    if let Some(port) = peer_port {
        let name = config.name.clone();
        config.advertise_peer = vec![url(port)];
        config
            .initial_cluster
            .insert(name, BTreeSet::from([url(port)]));
    }
}

/// The source address of the default route. No packet is sent.
fn default_host() -> io::Result<IpAddr> {
    let source_address = |(local, remote): (&str, &str)| {
        let socket = UdpSocket::bind(local)?;
        socket.connect(remote)?;
        Ok(socket.local_addr()?.ip())
    };
    let [ipv4_probe, ipv6_probe] = DEFAULT_ROUTE_PROBES;
    source_address(ipv4_probe)
        .or_else(|ipv4_error| source_address(ipv6_probe).map_err(|_| ipv4_error))
}

/// The source address for calls to peers, with the feature gate `SetMemberLocalAddr`: the first suitable advertised
/// peer address.
pub(crate) fn local_address(config: &Config) -> Option<IpAddr> {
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
