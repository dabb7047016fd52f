//! Resolves member URLs, so that callers can compare them by address, as etcd does.

use address::{Url, resolve};

/// Resolves URLs to sorted pairs of scheme and address. An address is an IP with its port, or the path of a unix
/// socket. Returns `None` if a URL is invalid or its host does not resolve.
pub async fn resolve_urls(urls: impl Iterator<Item = &String>) -> Option<Vec<(String, String)>> {
    let mut resolved_urls = Vec::new();
    for url in urls {
        let url = Url::parse(url).ok()?;
        let address = match url.socket_path() {
            Some(path) => path,
            None => {
                let addresses = resolve(url.host_str()?, url.port_or_known_default()?)
                    .await
                    .ok()?;
                // As in Go, an IPv4 address is preferred.
                let first_ipv4 = addresses.iter().find(|address| address.is_ipv4());
                first_ipv4.or(addresses.first())?.to_string()
            }
        };
        resolved_urls.push((url.scheme().to_owned(), address));
    }
    resolved_urls.sort();
    Some(resolved_urls)
}
