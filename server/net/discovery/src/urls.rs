//! Compares the URLs of members by the addresses that they lead to, as etcd does.

use address::{Url, resolve};

/// Resolves URLs to sorted pairs of scheme and address. An address is an IP with its port, or the path of a unix
/// socket. Returns `None` if a name does not resolve.
pub async fn resolve_urls(urls: impl Iterator<Item = &String>) -> Option<Vec<(String, String)>> {
    let mut found = Vec::new();
    for url in urls {
        let url = Url::parse(url).ok()?;
        let address = match url.socket_path() {
            Some(path) => path,
            None => {
                let all = resolve(url.host_str()?, url.port_or_known_default()?)
                    .await
                    .ok()?;
                let v4 = all.iter().find(|found| found.is_ipv4());
                v4.or(all.first())?.to_string()
            }
        };
        found.push((url.scheme().to_owned(), address));
    }
    found.sort();
    Some(found)
}
