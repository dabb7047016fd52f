//! Which HTTP proxy leads to a host: `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, by the rules of Go's programs.
//!
//! The matcher of the HTTP library has other rules. It sends loopback through the proxy, knows neither ports nor `*.`
//! in `NO_PROXY`, and ignores a proxy that it cannot parse.

use std::net::IpAddr;

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{HeaderValue, Uri};
use ipnet::IpNet;

use crate::{Url, request_uri, server_name, split_host_port, url::unescape_user};

/// The proxies of a process. The default has none.
#[derive(Clone, Debug, Default)]
pub struct Proxies {
    /// An invalid variable fails only the connections that would use it.
    https: Option<Result<Proxy, String>>,
    http: Option<Result<Proxy, String>>,
    /// The entries of `NO_PROXY`, in lower case.
    exceptions: Vec<String>,
    is_grpc: bool,
}

/// An HTTP proxy.
#[derive(Clone, Debug)]
pub(crate) struct Proxy {
    /// The variable that names it.
    pub variable: &'static str,
    /// Without the user.
    pub uri: Uri,
    /// The value of `Proxy-Authorization`.
    pub authorization: Option<HeaderValue>,
}

/// How a host is reached.
#[derive(Debug)]
pub(crate) enum Route {
    Direct,
    /// Through a `CONNECT` tunnel.
    Tunnel(Proxy),
    /// The proxy gets the requests themselves. Most proxies open tunnels only to the port of HTTPS.
    Forward(Proxy),
}

impl Proxies {
    /// Reads the environment of this process.
    pub fn from_environment() -> Self {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    /// Reads variables by `get`. A name in upper case wins over the one in lower case.
    pub fn from_variables(get: impl Fn(&str) -> Option<String>) -> Self {
        let get = |name: &str| {
            [get(name), get(&name.to_lowercase())]
                .into_iter()
                .flatten()
                .find(|value| !value.trim().is_empty())
        };
        let proxy = |variable| get(variable).map(|text| Proxy::parse(variable, text.trim()));
        let exceptions = get("NO_PROXY").unwrap_or_default().to_lowercase();
        let exceptions = exceptions.split(',').flat_map(str::split_whitespace);
        Self {
            https: proxy("HTTPS_PROXY"),
            http: proxy("HTTP_PROXY"),
            exceptions: exceptions.map(str::to_owned).collect(),
            is_grpc: false,
        }
    }

    /// The same for gRPC, which needs a tunnel also without TLS. Its libraries always use `HTTPS_PROXY`.
    pub fn for_grpc(self) -> Self {
        Self {
            is_grpc: true,
            ..self
        }
    }

    /// The `Proxy-Authorization` that a request for `uri` must carry. A tunnel sends it itself.
    pub fn authorization(&self, uri: &Uri) -> Option<HeaderValue> {
        match self.route(uri) {
            Ok(Route::Forward(proxy)) => proxy.authorization,
            _ => None,
        }
    }

    /// # Errors
    /// The variable for this URI is invalid.
    pub(crate) fn route(&self, uri: &Uri) -> Result<Route, String> {
        let (proxy, route): (_, fn(Proxy) -> Route) = if self.is_grpc || is_https(uri) {
            (&self.https, Route::Tunnel)
        } else {
            (&self.http, Route::Forward)
        };
        let Some(proxy) = proxy else {
            return Ok(Route::Direct);
        };

        let host = server_name(uri).to_lowercase();
        let port = port_of(uri);
        let host = host.trim_end_matches('.');
        let is_loopback =
            host == "localhost" || parse_address(host).is_some_and(|ip| ip.is_loopback());
        if is_loopback
            || self
                .exceptions
                .iter()
                .any(|entry| matches_exception(entry, host, port))
        {
            return Ok(Route::Direct);
        }
        let invalid = |problem| format!("{problem}. To connect directly, add {host} to NO_PROXY");
        proxy.clone().map(route).map_err(invalid)
    }
}

impl Proxy {
    fn parse(variable: &'static str, text: &str) -> Result<Self, String> {
        let parse = || {
            let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
            let (user, host) = rest.rsplit_once('@').unwrap_or(("", rest));
            let url = Url::parse(&format!("{scheme}://{host}"))
                .ok()
                .filter(|url| url.scheme() == "http" && url.host_str().is_some())?;
            let authorization = match user {
                "" => None,
                user => Some(basic_authorization(user)?),
            };
            Some(Self {
                variable,
                uri: request_uri(&url, "/").ok()?,
                authorization,
            })
        };
        // The value is not quoted, because it may contain a password.
        parse().ok_or_else(|| {
            format!("{variable} must have the form http://[USER:PASSWORD@]HOST:PORT")
        })
    }
}

fn basic_authorization(user: &str) -> Option<HeaderValue> {
    let (name, password) = user.split_once(':').unwrap_or((user, ""));
    let pair = format!("{}:{}", unescape_user(name)?, unescape_user(password)?);
    let mut value =
        HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(pair))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

fn is_https(uri: &Uri) -> bool {
    uri.scheme_str() == Some("https")
}

fn port_of(uri: &Uri) -> u16 {
    let default = if is_https(uri) { 443 } else { 80 };
    uri.port_u16().unwrap_or(default)
}

/// The host and port of a URI of [`request_uri`], as a proxy gets them.
pub(crate) fn destination(uri: &Uri) -> String {
    match (server_name(uri), port_of(uri)) {
        (host, port) if host.contains(':') => format!("[{host}]:{port}"),
        (host, port) => format!("{host}:{port}"),
    }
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
    let name = match split_host_port(entry) {
        Some((name, entry_port)) if entry_port.parse() == Ok(port) => name,
        Some(_) => return false,
        None => entry,
    };
    if let Some(address) = parse_address(host) {
        return parse_address(name) == Some(address);
    }
    // `example.com` covers itself and its subdomains; `.example.com` and `*.example.com` cover only those.
    let name = name.trim_start_matches('*').trim_end_matches('.');
    host.strip_suffix(name)
        .filter(|_| !name.is_empty())
        .is_some_and(|subdomain| {
            subdomain.is_empty() || subdomain.ends_with('.') || name.starts_with('.')
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxies(pairs: &[(&str, &str)]) -> Proxies {
        Proxies::from_variables(|name| {
            pairs
                .iter()
                .find(|(variable, _)| *variable == name)
                .map(|(_, value)| (*value).to_owned())
        })
    }

    fn route(proxies: &Proxies, uri: &str) -> String {
        match proxies.route(&uri.parse().unwrap()) {
            Ok(Route::Direct) => "direct".to_owned(),
            Ok(Route::Tunnel(proxy)) => format!("tunnel {}", proxy.uri),
            Ok(Route::Forward(proxy)) => format!("forward {}", proxy.uri),
            Err(error) => error,
        }
    }

    #[test]
    fn scheme_selects_proxy_variable() {
        let both = proxies(&[
            ("HTTPS_PROXY", "a:1"),
            ("https_proxy", "http://b:2"),
            ("HTTP_PROXY", ""),
            ("http_proxy", "http://ann:p%40ss@c:3/\n"),
        ]);
        assert_eq!(route(&both, "https://s.test"), "tunnel http://a:1/");
        assert_eq!(route(&both, "http://s.test"), "forward http://c:3/");
        let header = |uri: &str| both.authorization(&uri.parse().unwrap());
        assert_eq!(header("http://s.test").unwrap(), "Basic YW5uOnBAc3M=");
        // The proxy's password must not reach other hosts.
        assert_eq!(header("http://localhost"), None);
        assert_eq!(header("https://s.test"), None);
        let grpc = both.for_grpc();
        assert_eq!(route(&grpc, "http://s.test"), "tunnel http://a:1/");
        let https = proxies(&[("HTTPS_PROXY", "a:1")]);
        assert_eq!(route(&https, "http://s.test"), "direct");
    }

    #[test]
    fn loopback_and_exceptions_are_reached_directly() {
        for (exceptions, host, is_direct) in [
            ("", "LOCALHOST:9", true),
            ("", "127.0.0.2", true),
            ("", "[::1]", true),
            ("", "s.test", false),
            ("*", "10.0.0.1", true),
            ("a.test, S.test", "s.TEST", true),
            ("s.test", "b.s.test.", true),
            ("s.test", "bs.test", false),
            (".s.test", "b.s.test", true),
            ("*.s.test", "b.s.test", true),
            (".s.test", "s.test", false),
            ("s.test:443", "s.test", true),
            ("s.test:443", "s.test:9000", false),
            ("10.0.0.0/8", "10.1.2.3:9", true),
            ("10.0.0.0/8", "11.1.2.3", false),
            ("0.1", "10.0.0.1", false),
            ("fd00::1", "[fd00:0::1]", true),
            ("[fd00::1]:9", "[fd00::1]:9", true),
            (",.,", "s.test", false),
        ] {
            let proxies = proxies(&[("HTTPS_PROXY", "a:1"), ("no_proxy", exceptions)]);
            let route = route(&proxies, &format!("https://{host}"));
            assert_eq!(route == "direct", is_direct, "{exceptions} {host}");
        }
    }

    #[test]
    fn invalid_proxy_fails_without_leaking_password() {
        for value in ["socks5://ann:secret@a:1", "https://a:1", "http://", "a:b"] {
            let proxies = proxies(&[("HTTPS_PROXY", value)]);
            let error = route(&proxies, "https://s.test");
            assert!(error.starts_with("HTTPS_PROXY must have"), "{error}");
            assert!(!error.contains("secret"), "{error}");
            assert_eq!(route(&proxies, "https://localhost"), "direct");
        }
    }
}
