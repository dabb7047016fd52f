//! The proxy for the API server, by kubectl's rules.
//!
//! kube has other rules. It sends loopback through the proxy, so that kind is out of reach. It applies `NO_PROXY` to a
//! `proxy-url` too, but not to subdomains, and fails on an entry that it cannot parse.

use std::{env, net::IpAddr};

use anyhow::{Context as _, Result};
use http::Uri;

/// The first of a variable's two spellings that has a value.
fn variable(name: &str) -> Option<String> {
    [env::var(name), env::var(name.to_lowercase())]
        .into_iter()
        .flatten()
        .find(|value| !value.trim().is_empty())
}

fn with_scheme(url: &str) -> String {
    let scheme = if url.contains("://") { "" } else { "http://" };
    format!("{scheme}{url}")
}

/// The proxy through which `server` is reached. `configured` is the `proxy-url` of the kubeconfig.
pub fn choose(server: &Uri, configured: Option<String>) -> Result<Option<Uri>> {
    let (name, default_port) = match server.scheme_str() {
        Some("http") => ("HTTP_PROXY", 80),
        _ => ("HTTPS_PROXY", 443),
    };
    let is_direct = address::bypasses_proxy(
        &variable("NO_PROXY").unwrap_or_default(),
        server.host().unwrap_or_default(),
        server.port_u16().unwrap_or(default_port),
    );
    let (source, url) = match (configured, variable(name)) {
        (Some(url), _) if !url.is_empty() => ("proxy-url", url),
        (_, Some(url)) if !is_direct => (name, url),
        _ => return Ok(None),
    };

    // The error omits the URL, because it may contain a password.
    let url = with_scheme(&url).parse();
    url.map(Some)
        .with_context(|| format!("{source} must have the form http://[USER:PASSWORD@]HOST:PORT"))
}

/// Rewrites what kubectl accepts, and what would keep kube from loading the kubeconfig: a proxy without a scheme, and
/// entries of `NO_PROXY` that name no host. It must run before the process has a second thread.
#[allow(unsafe_code)]
pub fn normalize_variables() {
    // SAFETY: no other thread reads the environment. Both programs run the plugin first in their `main`.
    let set = |name: &str, value: String| unsafe { env::set_var(name, value) };
    if let Some(url) = variable("HTTPS_PROXY") {
        set("HTTPS_PROXY", with_scheme(&url));
    }

    let names_hosts = |entry: &&str| {
        let (network, bits) = entry.split_once('/').unwrap_or((entry, "0"));
        match (network.parse::<IpAddr>(), bits.parse::<u8>()) {
            (Ok(network), Ok(bits)) => bits <= if network.is_ipv4() { 32 } else { 128 },
            _ => entry.parse::<Uri>().is_ok_and(|uri| uri.host().is_some()),
        }
    };
    for name in ["NO_PROXY", "no_proxy"] {
        let Ok(value) = env::var(name) else { continue };
        let entries = value.split(',').map(str::trim);
        let cleaned = if entries.clone().any(|entry| entry == "*") {
            "*".to_owned()
        } else {
            entries.filter(names_hosts).collect::<Vec<_>>().join(",")
        };
        set(name, cleaned);
    }
}
