//! Chooses the HTTP proxy for a host from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, by the rules of Go's programs.
//!
//! The matcher of the HTTP library has other rules. It sends loopback through the proxy, knows neither ports nor `*.`
//! in `NO_PROXY`, and ignores a proxy that it cannot parse.

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{HeaderValue, Uri};

use crate::{Url, bypasses_proxy, request_uri, server_name, url::unescape_user};

/// The proxies of a process. The default has none.
#[derive(Clone, Debug, Default)]
pub struct Proxies {
    /// The parsed `HTTPS_PROXY`. A parse error is kept, so that it fails only the connections that would use the proxy.
    https: Option<Result<Proxy, String>>,
    /// The parsed `HTTP_PROXY`, or its parse error.
    http: Option<Result<Proxy, String>>,
    /// The value of `NO_PROXY`.
    no_proxy: String,
    /// Whether every connection tunnels through `HTTPS_PROXY`, even without TLS, as in gRPC libraries.
    is_grpc: bool,
}

/// An HTTP proxy.
#[derive(Clone, Debug)]
pub(crate) struct Proxy {
    /// The environment variable that configures this proxy, for error messages.
    pub variable: &'static str,
    /// The proxy's address, without user name and password.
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
    /// The proxy receives and forwards each plain HTTP request, because most proxies open tunnels only to port 443.
    Forward(Proxy),
}

impl Proxies {
    /// Reads the environment of this process.
    pub fn from_environment() -> Self {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    /// Reads variables by `get`. A name in upper case wins over the one in lower case.
    pub fn from_variables(get: impl Fn(&str) -> Option<String>) -> Self {
        let read_variable = |name: &str| {
            [get(name), get(&name.to_lowercase())]
                .into_iter()
                .flatten()
                .find(|value| !value.trim().is_empty())
        };
        let parse_proxy =
            |variable| read_variable(variable).map(|text| Proxy::parse(variable, text.trim()));
        Self {
            https: parse_proxy("HTTPS_PROXY"),
            http: parse_proxy("HTTP_PROXY"),
            no_proxy: read_variable("NO_PROXY").unwrap_or_default(),
            is_grpc: false,
        }
    }

    /// Switches to the rules of gRPC libraries: always tunnel through `HTTPS_PROXY`, even for connections without TLS.
    pub fn for_grpc(self) -> Self {
        Self {
            is_grpc: true,
            ..self
        }
    }

    /// The `Proxy-Authorization` header that a request for `uri` must carry. Only a request that the proxy forwards
    /// needs one: a tunnel sends the header with its `CONNECT`.
    pub fn authorization(&self, uri: &Uri) -> Option<HeaderValue> {
        match self.route(uri) {
            Ok(Route::Forward(proxy)) => proxy.authorization,
            _ => None,
        }
    }

    /// Decides whether `uri` is reached directly or through a proxy.
    ///
    /// # Errors
    /// The variable for this URI is invalid.
    pub(crate) fn route(&self, uri: &Uri) -> Result<Route, String> {
        let (parse_result, make_route): (_, fn(Proxy) -> Route) = if self.is_grpc || is_https(uri) {
            (&self.https, Route::Tunnel)
        } else {
            (&self.http, Route::Forward)
        };
        let Some(parse_result) = parse_result else {
            return Ok(Route::Direct);
        };

        let host = server_name(uri).to_lowercase();
        let port = port_of(uri);
        let host = host.trim_end_matches('.');
        if bypasses_proxy(&self.no_proxy, host, port) {
            return Ok(Route::Direct);
        }
        let add_hint = |problem| format!("{problem}. To connect directly, add {host} to NO_PROXY");
        parse_result.clone().map(make_route).map_err(add_hint)
    }
}

impl Proxy {
    fn parse(variable: &'static str, text: &str) -> Result<Self, String> {
        let parse = || {
            let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
            let (userinfo, host) = rest.rsplit_once('@').unwrap_or(("", rest));
            let url = Url::parse(&format!("{scheme}://{host}"))
                .ok()
                .filter(|url| url.scheme() == "http" && url.host_str().is_some())?;
            let authorization = match userinfo {
                "" => None,
                userinfo => Some(basic_authorization(userinfo)?),
            };
            Some(Self {
                variable,
                uri: request_uri(&url, "/").ok()?,
                authorization,
            })
        };
        // The error omits the variable's value, because it may contain a password.
        parse().ok_or_else(|| {
            format!("{variable} must have the form http://[USER:PASSWORD@]HOST:PORT")
        })
    }
}

/// The header value for HTTP basic authentication, from the percent-encoded `name:password` of a URL.
fn basic_authorization(userinfo: &str) -> Option<HeaderValue> {
    let (name, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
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

/// The `host:port` of a URI of [`request_uri`], in the form that a `CONNECT` request needs.
pub(crate) fn destination(uri: &Uri) -> String {
    match (server_name(uri), port_of(uri)) {
        (host, port) if host.contains(':') => format!("[{host}]:{port}"),
        (host, port) => format!("{host}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The proxies of an environment that has only these (variable, value) pairs.
    fn proxies_from(pairs: &[(&str, &str)]) -> Proxies {
        Proxies::from_variables(|name| {
            pairs
                .iter()
                .find(|(variable, _)| *variable == name)
                .map(|(_, value)| (*value).to_owned())
        })
    }

    fn route_or_error(proxies: &Proxies, uri: &str) -> String {
        match proxies.route(&uri.parse().unwrap()) {
            Ok(Route::Direct) => "direct".to_owned(),
            Ok(Route::Tunnel(proxy)) => format!("tunnel {}", proxy.uri),
            Ok(Route::Forward(proxy)) => format!("forward {}", proxy.uri),
            Err(error) => error,
        }
    }

    #[test]
    fn scheme_selects_proxy_variable() {
        // The upper-case variable wins, unless it is empty. The scheme is optional, and whitespace is trimmed.
        let both = proxies_from(&[
            ("HTTPS_PROXY", "a:1"),
            ("https_proxy", "http://b:2"),
            ("HTTP_PROXY", ""),
            ("http_proxy", "http://ann:p%40ss@c:3/\n"),
        ]);
        assert_eq!(
            route_or_error(&both, "https://s.test"),
            "tunnel http://a:1/"
        );
        assert_eq!(
            route_or_error(&both, "http://s.test"),
            "forward http://c:3/"
        );
        let header = |uri: &str| both.authorization(&uri.parse().unwrap());
        // The credentials are "ann:p@ss" in base64.
        assert_eq!(header("http://s.test").unwrap(), "Basic YW5uOnBAc3M=");
        // The proxy's password must not reach other hosts.
        assert_eq!(header("http://localhost"), None);
        assert_eq!(header("https://s.test"), None);

        // gRPC uses HTTPS_PROXY even without TLS. Plain HTTP never does.
        let grpc = both.for_grpc();
        assert_eq!(route_or_error(&grpc, "http://s.test"), "tunnel http://a:1/");
        let https_only = proxies_from(&[("HTTPS_PROXY", "a:1")]);
        assert_eq!(route_or_error(&https_only, "http://s.test"), "direct");
    }

    #[test]
    fn loopback_and_exceptions_are_reached_directly() {
        // (value of NO_PROXY, destination, whether the proxy is bypassed)
        for (no_proxy_entries, host, is_direct) in [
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
            // An address is never matched by its suffix, as a name is.
            ("0.1", "10.0.0.1", false),
            ("fd00::1", "[fd00:0::1]", true),
            ("[fd00::1]:9", "[fd00::1]:9", true),
            // Empty entries match nothing.
            (",.,", "s.test", false),
        ] {
            let proxies = proxies_from(&[("HTTPS_PROXY", "a:1"), ("no_proxy", no_proxy_entries)]);
            let route = route_or_error(&proxies, &format!("https://{host}"));
            assert_eq!(route == "direct", is_direct, "{no_proxy_entries} {host}");
        }
    }

    #[test]
    fn invalid_proxy_fails_without_leaking_password() {
        for value in ["socks5://ann:secret@a:1", "https://a:1", "http://", "a:b"] {
            let proxies = proxies_from(&[("HTTPS_PROXY", value)]);
            let error = route_or_error(&proxies, "https://s.test");
            assert!(error.starts_with("HTTPS_PROXY must have"), "{error}");
            assert!(!error.contains("secret"), "{error}");
            assert_eq!(route_or_error(&proxies, "https://localhost"), "direct");
        }
    }
}
