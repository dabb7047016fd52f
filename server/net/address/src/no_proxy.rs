//! The hosts that Go's programs reach without a proxy.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::split_host_port;

/// Whether a host is reached directly: it is this machine, or `no_proxy`, the value of `NO_PROXY`, covers it.
pub fn bypasses_proxy(no_proxy: &str, host: &str, port: u16) -> bool {
    let host = host.trim_end_matches('.').to_lowercase();
    let is_loopback =
        host == "localhost" || parse_address(&host).is_some_and(|ip| ip.is_loopback());
    let mut entries = no_proxy.split(',').flat_map(str::split_whitespace);
    is_loopback || entries.any(|entry| matches_exception(&entry.to_lowercase(), &host, port))
}

fn parse_address(host: &str) -> Option<IpAddr> {
    let address: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    Some(address.to_canonical())
}

/// Whether an entry of `NO_PROXY` covers a host. Names are not resolved for this.
fn matches_exception(entry: &str, host: &str, port: u16) -> bool {
    if entry == "*" {
        return true;
    }
    if let Ok(network) = entry.parse::<IpNet>() {
        return parse_address(host).is_some_and(|address| network.contains(&address));
    }
    // An entry with a port covers only that port.
    let name = match split_host_port(entry) {
        Some((name, entry_port)) if entry_port.parse() == Ok(port) => name,
        Some(_) => return false,
        None => entry,
    };
    if let Some(address) = parse_address(host) {
        return parse_address(name) == Some(address);
    }
    // `example.com` covers itself and its subdomains; `.example.com` and `*.example.com` cover only the subdomains.
    // A trailing dot is ignored.
    let name = name.trim_start_matches('*').trim_end_matches('.');
    if name.is_empty() {
        return false;
    }
    let Some(prefix) = host.strip_suffix(name) else {
        return false;
    };
    let is_same_host = prefix.is_empty();
    let is_subdomain = prefix.ends_with('.') || name.starts_with('.');
    is_same_host || is_subdomain
}
