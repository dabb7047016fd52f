//! The URLs that keys may be fetched from.

use std::{fmt, net::IpAddr};

use http::Uri;

use crate::refusal::quote;

/// A URL with HTTPS, or with HTTP on loopback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CheckedUrl(Uri);

impl CheckedUrl {
    pub fn parse(text: &str) -> Result<Self, String> {
        let refuse = |problem: &str| Err(format!("{} {problem}", quote(text)));
        let uri = text.parse::<Uri>().ok();
        let Some(location) = uri.map(Self).filter(|url| !url.host().is_empty()) else {
            return refuse("is not a URL: write it as https://HOST/PATH");
        };
        let authority = location
            .uri()
            .authority()
            .map_or("", |authority| authority.as_str());
        if authority.contains('@') {
            // The message does not quote the URL, because it may contain a password.
            return Err("a URL must not contain a user or a password: use tokenFile".to_owned());
        }
        // `Uri` reports an invalid port as no port, so the connection would go to the default port.
        if location.uri().port().is_none() && authority != location.host() {
            return refuse("has an invalid port");
        }
        if location.address().is_some_and(is_link_local) {
            return refuse("is a link-local address, where clouds serve credentials");
        }
        match location.uri().scheme_str() {
            Some("https") => Ok(location),
            Some("http") if location.is_loopback() => Ok(location),
            _ => refuse("must use https; http is allowed only on loopback"),
        }
    }

    /// The URL with `/.well-known/NAME` between its host and its path (RFC 8414).
    pub fn well_known(&self, name: &str) -> Option<Self> {
        let scheme = self.0.scheme()?;
        let authority = self.0.authority()?;
        let path = self.0.path().trim_end_matches('/');
        Self::parse(&format!("{scheme}://{authority}/.well-known/{name}{path}")).ok()
    }

    pub fn uri(&self) -> &Uri {
        &self.0
    }

    pub fn is_https(&self) -> bool {
        self.0.scheme_str() == Some("https")
    }

    pub fn is_loopback(&self) -> bool {
        self.host().eq_ignore_ascii_case("localhost")
            || self.address().is_some_and(|address| address.is_loopback())
    }

    /// Whether scheme, host and port are the same.
    pub fn has_origin_of(&self, other: &Self) -> bool {
        self.is_https() == other.is_https()
            && self.host().eq_ignore_ascii_case(other.host())
            && self.port() == other.port()
    }

    fn host(&self) -> &str {
        self.0.host().unwrap_or_default()
    }

    fn port(&self) -> u16 {
        let default = if self.is_https() { 443 } else { 80 };
        self.0.port_u16().unwrap_or(default)
    }

    /// The host as an IP address, if it is one. An IPv4-mapped IPv6 address becomes IPv4.
    fn address(&self) -> Option<IpAddr> {
        let address: IpAddr = self.host().trim_matches(['[', ']']).parse().ok()?;
        Some(address.to_canonical())
    }
}

impl fmt::Display for CheckedUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}
