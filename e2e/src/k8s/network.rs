//! The addresses and the domain of a Kubernetes instance. `CAIRN_NETWORK=ipv6` selects unusual ones.

use std::{env, net::SocketAddr};

/// The address of the control plane in the usual network.
pub const CONTROL_PLANE_IP: &str = "10.99.0.1";

/// Patterns have `#` in place of a node's number.
pub struct Network {
    pub domain: &'static str,
    pub control_plane: &'static str,
    /// Of the link between the control plane and the nodes.
    pub prefix_length: u8,
    /// The gateway of the default route. No host has this address, so external traffic is dropped.
    pub blackhole: &'static str,
    pub anywhere: &'static str,
    pub services: &'static str,
    /// The address of the Service `kubernetes`.
    pub api_service: &'static str,
    pub pods: &'static str,
    node_pattern: &'static str,
    node_pods_pattern: &'static str,
    pub forwarding_sysctl: &'static str,
    pub bridge_filter_sysctl: &'static str,
}

const IPV4: Network = Network {
    domain: "cluster.local",
    control_plane: CONTROL_PLANE_IP,
    prefix_length: 24,
    blackhole: "10.99.0.254",
    anywhere: "0.0.0.0/0",
    services: "10.96.0.0/16",
    api_service: "10.96.0.1",
    pods: "10.244.0.0/16",
    node_pattern: "10.99.0.1#",
    node_pods_pattern: "10.244.#.0/24",
    forwarding_sysctl: "net/ipv4/ip_forward",
    bridge_filter_sysctl: "net/bridge/bridge-nf-call-iptables",
};

const IPV6: Network = Network {
    domain: "k8s.example",
    control_plane: "fd99::1",
    prefix_length: 64,
    blackhole: "fd99::254",
    anywhere: "::/0",
    services: "fd96::/112",
    api_service: "fd96::1",
    pods: "fd44::/48",
    node_pattern: "fd99::1#",
    node_pods_pattern: "fd44:0:0:#::/64",
    forwarding_sysctl: "net/ipv6/conf/all/forwarding",
    bridge_filter_sysctl: "net/bridge/bridge-nf-call-ip6tables",
};

pub fn network() -> Network {
    match env::var("CAIRN_NETWORK").as_deref() {
        Err(_) | Ok("ipv4") => IPV4,
        Ok("ipv6") => IPV6,
        Ok(other) => panic!("CAIRN_NETWORK={other}: use ipv4 or ipv6"),
    }
}

pub fn control_plane_port(port: u16) -> SocketAddr {
    SocketAddr::new(
        network().control_plane.parse().expect("it is a constant"),
        port,
    )
}

pub fn node_address(number: usize) -> String {
    network().node_pattern.replace('#', &number.to_string())
}

/// The address range of the pods on a node.
pub fn node_pod_cidr(number: usize) -> String {
    network()
        .node_pods_pattern
        .replace('#', &number.to_string())
}
