//! Parses and formats URLs as Go's `net/url` does. Member and cluster IDs are hashes of formatted URLs, so the format
//! must match Go's byte for byte.

use std::{fmt, net::Ipv6Addr, str::FromStr};

/// A URL parse error, with the same message as in Go.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parse {url:?}: {problem}")]
pub struct BadUrl {
    url: String,
    problem: String,
}

/// A URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    /// The whole URL, as Go's `URL.String` formats it.
    text: String,
    scheme: String,
    /// Host and port, as Go's `URL.Host`: unescaped, with brackets around an IPv6 address.
    host: String,
    /// The path, with percent escapes decoded.
    path: String,
    /// The text after the scheme, if it does not begin with a slash.
    opaque: String,
    query: String,
}

impl Url {
    /// Parses any URL, with or without a scheme.
    ///
    /// # Errors
    /// The text is not a valid URL.
    pub fn parse(text: &str) -> Result<Self, BadUrl> {
        let (before_fragment, fragment) = text.split_once('#').unwrap_or((text, ""));
        let parse_error = |url: &str, problem| BadUrl {
            url: url.to_owned(),
            problem,
        };
        let mut url = Self::parse_without_fragment(before_fragment)
            .map_err(|problem| parse_error(before_fragment, problem))?;
        if !fragment.is_empty() {
            let fragment = escape_if_needed(fragment, UrlComponent::Fragment)
                .map_err(|problem| parse_error(text, problem))?;
            url.text = format!("{}#{fragment}", url.text);
        }
        Ok(url)
    }

    fn parse_without_fragment(text: &str) -> Result<Self, String> {
        if text.bytes().any(|byte| byte.is_ascii_control()) {
            return Err("net/url: invalid control character in URL".to_owned());
        }

        let (scheme, rest) = split_scheme(text)?;
        let scheme = scheme.to_ascii_lowercase();
        let (rest, query) = match rest.split_once('?') {
            Some((rest, query)) => (rest, format!("?{query}")),
            None => (rest, String::new()),
        };
        let mut url = Self {
            text: String::new(),
            scheme,
            host: String::new(),
            path: String::new(),
            opaque: String::new(),
            query,
        };

        // Without a leading slash, the rest is opaque (as in `unix:a.sock`) or, if there is no scheme, a relative path.
        if !rest.starts_with('/') {
            if !url.scheme.is_empty() {
                rest.clone_into(&mut url.opaque);
                url.text = format!("{}:{rest}{}", url.scheme, url.query);
                return Ok(url);
            }
            let first_segment = rest.split('/').next().unwrap_or_default();
            if first_segment.contains(':') {
                return Err("first path segment in URL cannot contain colon".to_owned());
            }
        }

        // Go reads `///a` without a scheme as a path, not as an empty authority followed by a path.
        let may_have_authority = !url.scheme.is_empty() || !rest.starts_with("///");
        let after_slashes = rest.strip_prefix("//").filter(|_| may_have_authority);
        let (userinfo, path) = match after_slashes {
            Some(authority_and_path) => {
                let path_start = authority_and_path
                    .find('/')
                    .unwrap_or(authority_and_path.len());
                let (authority, path) = authority_and_path.split_at(path_start);
                let (userinfo, host_and_port) = match authority.rsplit_once('@') {
                    Some((userinfo, host_and_port)) => (Some(userinfo), host_and_port),
                    None => (None, authority),
                };
                url.host = parse_host(&url.scheme, host_and_port)?;
                (userinfo.map(normalize_userinfo).transpose()?, path)
            }
            None => (None, rest),
        };

        // Format the URL as Go does.
        let escaped_path = escape_if_needed(path, UrlComponent::Path)?;
        url.path = unescape(path, UrlComponent::Path)?;
        let scheme = match url.scheme.as_str() {
            "" => String::new(),
            scheme => format!("{scheme}:"),
        };
        let slashes = match after_slashes {
            Some(_) if !url.host.is_empty() || !url.path.is_empty() || userinfo.is_some() => "//",
            _ => "",
        };
        let userinfo = userinfo
            .map(|userinfo| format!("{userinfo}@"))
            .unwrap_or_default();
        let host = escape(&url.host, UrlComponent::Host);
        url.text = format!(
            "{scheme}{slashes}{userinfo}{host}{escaped_path}{}",
            url.query
        );
        Ok(url)
    }

    /// The URL as Go formats it: the input with its scheme in lower case and its percent escapes normalized.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The scheme, in lower case; empty when there is none.
    pub fn scheme(&self) -> &str {
        &self.scheme
    }

    /// Host and port, with an IPv6 address in brackets. As in Go, the field `host` holds both.
    pub fn authority(&self) -> &str {
        &self.host
    }

    /// The host without brackets. An IPv6 address may have a zone, as in `fe80::1%eth0`. `None` if there is no host.
    pub fn host_str(&self) -> Option<&str> {
        let host = match self.port_text() {
            Some(port) => &self.host[..self.host.len() - port.len() - 1],
            None => &self.host,
        };
        let without_brackets = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'));
        Some(without_brackets.unwrap_or(host)).filter(|host| !host.is_empty())
    }

    /// The port as written, which may be empty or too large; `None` without a colon.
    fn port_text(&self) -> Option<&str> {
        let (host, port) = self.host.rsplit_once(':')?;
        let is_numeric = port.bytes().all(|byte| byte.is_ascii_digit());
        // A colon within brackets belongs to the IPv6 address.
        let is_colon_in_brackets = host.starts_with('[') && !host.ends_with(']');
        (is_numeric && !is_colon_in_brackets).then_some(port)
    }

    /// The port that the URL names.
    pub fn port(&self) -> Option<u16> {
        self.port_text().and_then(|port| port.parse().ok())
    }

    /// The URL's port, or the scheme's default port.
    pub fn port_or_known_default(&self) -> Option<u16> {
        match self.port_text() {
            None | Some("") => match self.scheme.as_str() {
                "http" => Some(80),
                "https" => Some(443),
                _ => None,
            },
            Some(port) => port.parse().ok(),
        }
    }

    /// The unescaped path.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// The query with its question mark; empty when there is none.
    pub fn query(&self) -> &str {
        &self.query
    }

    /// The file that a URL for a unix socket names: an absolute path as in `unix:///run/etcd.sock`, or one
    /// relative to the working directory as in `unix://localhost:2380`. `None` for other schemes.
    pub fn socket_path(&self) -> Option<String> {
        let is_socket = matches!(self.scheme.as_str(), "unix" | "unixs");
        // The parser puts the socket path into `opaque` for `unix:a.sock`, and otherwise into `host` and `path`.
        is_socket.then(|| format!("{}{}{}", self.opaque, self.host, self.path))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl FromStr for Url {
    type Err = BadUrl;

    fn from_str(text: &str) -> Result<Self, BadUrl> {
        Self::parse(text)
    }
}

/// Splits `host:port` as Go's `net.SplitHostPort` does. An IPv6 address must be in brackets. The port is not validated.
/// `None` if the text has another form.
pub fn split_host_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = text.rsplit_once(':')?;
    let host = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?,
        None if host.contains(':') => return None,
        None => host,
    };
    let has_stray_bracket = host.contains(['[', ']']) || port.contains(['[', ']']);
    (!has_stray_bracket).then_some((host, port))
}

/// Splits a URL into its optional scheme and the text after the colon.
fn split_scheme(text: &str) -> Result<(&str, &str), String> {
    let is_letter = |c: char| c.is_ascii_alphabetic();
    // A scheme begins with a letter. Digits and some punctuation may follow.
    let is_digit_or_punctuation = |c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.');
    let end = text.find(|c| !is_letter(c) && !is_digit_or_punctuation(c));
    match end {
        Some(0) if text.starts_with(':') => Err("missing protocol scheme".to_owned()),
        Some(end) if text[end..].starts_with(':') && text.starts_with(is_letter) => {
            Ok((&text[..end], &text[end + 1..]))
        }
        _ => Ok(("", text)),
    }
}

/// The components of a URL. Each allows a different set of characters without escaping.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UrlComponent {
    User,
    Host,
    /// The zone of an IPv6 address: an interface name.
    Zone,
    Path,
    Fragment,
}

impl UrlComponent {
    /// Whether a character needs no escaping.
    fn needs_no_escaping(self, c: u8) -> bool {
        let punctuation: &[u8] = match self {
            Self::User => b"$&+,;=",
            Self::Host | Self::Zone => b"!$&'()*+,;=:[]<>\"",
            Self::Path => b"$&+,/:;=@",
            Self::Fragment => b"$&+,/:;=?@!()*",
        };
        c.is_ascii_alphanumeric() || b"-_.~".contains(&c) || punctuation.contains(&c)
    }
}

/// The value of the two hexadecimal digits after a percent sign.
fn escaped_byte(after_percent: &[u8]) -> Option<u8> {
    let digits = after_percent.get(..2)?;
    // `from_str_radix` alone would also accept a leading plus sign.
    if !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

/// Decodes percent escapes, and rejects the characters and escapes that Go does not allow in this component.
fn unescape(text: &str, component: UrlComponent) -> Result<String, String> {
    let in_host = matches!(component, UrlComponent::Host | UrlComponent::Zone);
    let bytes = text.as_bytes();
    let mut unescaped = Vec::with_capacity(bytes.len());
    let mut index = 0;
    while let Some(&byte) = bytes.get(index) {
        if byte != b'%' {
            if in_host && byte.is_ascii() && !component.needs_no_escaping(byte) {
                let character = char::from(byte).to_string();
                return Err(format!("invalid character {character:?} in host name"));
            }
            unescaped.push(byte);
            index += 1;
            continue;
        }

        // An escape has three bytes: the percent sign and two hexadecimal digits.
        let end = bytes.len().min(index + 3);
        let escape = String::from_utf8_lossy(&bytes[index..end]).into_owned();
        let invalid_escape = || format!("invalid URL escape {escape:?}");
        let value = escaped_byte(&bytes[index + 1..]).ok_or_else(invalid_escape)?;
        let is_allowed = match component {
            // The only ASCII character that may be escaped is the percent sign before a zone.
            UrlComponent::Host => !value.is_ascii() || value == b'%',
            // A space is allowed in a zone, because interface names on Windows contain spaces.
            UrlComponent::Zone => {
                value == b'%' || value == b' ' || UrlComponent::Host.needs_no_escaping(value)
            }
            _ => true,
        };
        if !is_allowed {
            return Err(invalid_escape());
        }
        unescaped.push(value);
        index += 3;
    }
    String::from_utf8(unescaped).map_err(|_| format!("invalid UTF-8 in {text:?}"))
}

/// Decodes the name or the password of a URL's user.
#[cfg(feature = "dial")]
pub(crate) fn unescape_user(text: &str) -> Option<String> {
    unescape(text, UrlComponent::User).ok()
}

/// Percent-encodes each byte that this component does not allow.
fn escape(text: &str, component: UrlComponent) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if component.needs_no_escaping(byte) {
            escaped.push(char::from(byte))
        } else {
            escaped += &format!("%{byte:02X}");
        }
    }
    escaped
}

/// Keeps the original spelling of a component, as Go does, unless it has a character that must be escaped. In that case
/// the whole component is decoded and escaped again.
fn escape_if_needed(text: &str, component: UrlComponent) -> Result<String, String> {
    let plain = unescape(text, component)?;
    // Go also tolerates these characters if the input has them, although it would escape them itself.
    let is_valid = |c| component.needs_no_escaping(c) || b"!'()*,;[]%".contains(&c);
    Ok(if text.bytes().all(is_valid) {
        text.to_owned()
    } else {
        escape(&plain, component)
    })
}

/// Validates the `name:password` of a URL, and returns it with Go's escaping.
fn normalize_userinfo(text: &str) -> Result<String, String> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._:~!$&'()*+,;=%@".contains(c);
    if !text.chars().all(is_valid) {
        return Err("net/url: invalid userinfo".to_owned());
    }
    let normalize =
        |text| unescape(text, UrlComponent::User).map(|plain| escape(&plain, UrlComponent::User));
    match text.split_once(':') {
        Some((user, password)) => Ok(format!("{}:{}", normalize(user)?, normalize(password)?)),
        None => normalize(text),
    }
}

/// Checks the text after a host: it must be empty, or a colon followed only by digits.
fn check_port(port: &str) -> Result<(), String> {
    let digits = port.strip_prefix(':').unwrap_or(port);
    let is_valid = port.is_empty()
        || port.starts_with(':') && digits.bytes().all(|byte| byte.is_ascii_digit());
    if is_valid {
        Ok(())
    } else {
        Err(format!("invalid port {port:?} after host"))
    }
}

/// Validates and unescapes the host and port of a URL, as Go's `parseHost` does.
fn parse_host(scheme: &str, text: &str) -> Result<String, String> {
    let invalid_literal = || "invalid IP-literal".to_owned();
    match text.rfind('[') {
        // An IPv6 address in brackets. Its optional zone begins with an escaped percent sign, `%25`.
        Some(0) => {
            let (inner, port) = text[1..].rsplit_once(']').ok_or("missing ']' in host")?;
            check_port(port)?;
            let (address, zone) = inner.split_at(inner.find("%25").unwrap_or(inner.len()));
            let address = unescape(address, UrlComponent::Host)?;
            let zone = unescape(zone, UrlComponent::Zone)?;
            if address.parse::<std::net::Ipv4Addr>().is_ok() {
                return Err(invalid_literal());
            }
            let name = format!("{address}{zone}");
            let invalid_host =
                |reason: &str| format!("invalid host: ParseAddr({name:?}): {reason}");
            address
                .parse::<Ipv6Addr>()
                .map_err(|_| invalid_host("unable to parse IP"))?;
            if zone == "%" {
                return Err(invalid_host("zone must be a non-empty string"));
            }
            return Ok(format!("[{name}]{port}"));
        }
        Some(_) => return Err(invalid_literal()),
        None => {}
    }

    // Go allows only one colon with http and https. Other schemes may list several hosts, so their last colon counts.
    let colon = match scheme {
        "http" | "https" => text.find(':'),
        _ => text.rfind(':'),
    };
    if let Some(colon) = colon {
        check_port(&text[colon..])?;
    }
    unescape(text, UrlComponent::Host)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each URL as Go 1.26 reads and writes it: `url.Parse`, then `String`, `Hostname` and `Port`.
    #[test]
    fn urls_parse_and_format_like_go() {
        for (text, formatted, host, port) in [
            // (input, formatted URL, host, port)
            ("http://x:80", "http://x:80", "x", "80"),
            ("https://x:443", "https://x:443", "x", "443"),
            (
                "HTTP://Host.Example:2380",
                "http://Host.Example:2380",
                "Host.Example",
                "2380",
            ),
            ("http://127.1:2380", "http://127.1:2380", "127.1", "2380"),
            ("http://0x7f.1:2380", "http://0x7f.1:2380", "0x7f.1", "2380"),
            (
                "http://[fe80::1%25eth0]:2380",
                "http://[fe80::1%25eth0]:2380",
                "fe80::1%eth0",
                "2380",
            ),
            (
                "http://[FE80::1%25eth%200]:1",
                "http://[FE80::1%25eth%200]:1",
                "FE80::1%eth 0",
                "1",
            ),
            ("http://[::1]", "http://[::1]", "::1", ""),
            (
                "http://[::ffff:1.2.3.4]:5",
                "http://[::ffff:1.2.3.4]:5",
                "::ffff:1.2.3.4",
                "5",
            ),
            (
                "http://b\u{fc}cher:1",
                "http://b%C3%BCcher:1",
                "b\u{fc}cher",
                "1",
            ),
            (
                "http://b%c3%bccher:1",
                "http://b%C3%BCcher:1",
                "b\u{fc}cher",
                "1",
            ),
            (
                "http://ann:se%41cret@a:1",
                "http://ann:seAcret@a:1",
                "a",
                "1",
            ),
            ("http://a:1/", "http://a:1/", "a", "1"),
            // A space makes Go escape the whole path again, which decodes `%2f`. Without a space, `%2f` is kept.
            ("http://a:1/b c/%2f", "http://a:1/b%20c//", "a", "1"),
            ("http://a:1/%2f", "http://a:1/%2f", "a", "1"),
            ("http://a:1?", "http://a:1?", "a", "1"),
            ("http://a:1?b=/c#d e", "http://a:1?b=/c#d%20e", "a", "1"),
            ("http://a:1#", "http://a:1", "a", "1"),
            ("http://a:", "http://a:", "a", ""),
            ("http://:1", "http://:1", "", "1"),
            ("http://a_b:99999", "http://a_b:99999", "a_b", "99999"),
            ("http:a:1", "http:a:1", "", ""),
            ("http:/a:1", "http:/a:1", "", ""),
            ("localhost:2379", "localhost:2379", "", ""),
            ("unix:///run/a.sock", "unix:///run/a.sock", "", ""),
            ("unix:/run/a%20b", "unix:/run/a%20b", "", ""),
            (
                "unix://localhost:2380",
                "unix://localhost:2380",
                "localhost",
                "2380",
            ),
            ("unix://a:b:1", "unix://a:b:1", "a:b", "1"),
            ("/a", "/a", "", ""),
            ("", "", "", ""),
        ] {
            let url = Url::parse(text).unwrap();
            assert_eq!(url.as_str(), formatted, "{text}");
            assert_eq!(
                url.host_str(),
                Some(host).filter(|host| !host.is_empty()),
                "{text}"
            );
            assert_eq!(url.port_text().unwrap_or_default(), port, "{text}");
            // Formatting and parsing again gives the same URL.
            assert_eq!(Url::parse(url.as_str()), Ok(url.clone()), "{text}");
        }
    }

    #[test]
    fn invalid_urls_get_go_error_texts() {
        // (input, Go's error text)
        for (text, problem) in [
            (
                "127.0.0.1:2379",
                "first path segment in URL cannot contain colon",
            ),
            (":1", "missing protocol scheme"),
            ("http://a b:1", "invalid character \" \" in host name"),
            ("http://a%20b:1", "invalid URL escape \"%20\""),
            ("http://[fe80::1%eth0]:1", "invalid URL escape \"%et\""),
            (
                "http://[fe80::1%25]:1",
                "invalid host: ParseAddr(\"fe80::1%\"): zone must be a non-empty string",
            ),
            ("http://[127.0.0.1]:1", "invalid IP-literal"),
            ("http://a[::1]:1", "invalid IP-literal"),
            ("http://[::1:1", "missing ']' in host"),
            ("http://[::1]1", "invalid port \"1\" after host"),
            ("http://::1:1", "invalid port \"::1:1\" after host"),
            ("http://a:b", "invalid port \":b\" after host"),
            ("http://a:-1", "invalid port \":-1\" after host"),
            ("http://a{b@c:1", "net/url: invalid userinfo"),
            ("http://a:1/%zz", "invalid URL escape \"%zz\""),
            ("http://a:1\n", "net/url: invalid control character in URL"),
        ] {
            let error = Url::parse(text).unwrap_err();
            assert_eq!(error.to_string(), format!("parse {text:?}: {problem}"));
        }
    }

    #[test]
    fn port_falls_back_to_scheme_default() {
        let ports = |text: &str| {
            let url = Url::parse(text).unwrap();
            (url.port(), url.port_or_known_default())
        };
        // Each pair is (the explicit port, that port or else the scheme's default).
        assert_eq!(ports("http://a:1"), (Some(1), Some(1)));
        assert_eq!(ports("https://a"), (None, Some(443)));
        assert_eq!(ports("http://a:"), (None, Some(80)));
        assert_eq!(ports("http://a:65536"), (None, None));
        assert_eq!(ports("unix://a"), (None, None));
    }

    #[test]
    fn unix_urls_yield_socket_paths() {
        // (URL, expected socket path)
        for (text, path) in [
            ("unix:/run/a.sock", Some("/run/a.sock")),
            ("unix:///run/a%20b", Some("/run/a b")),
            ("unixs://localhost:2380", Some("localhost:2380")),
            ("unix://a/b", Some("a/b")),
            ("unix:a.sock", Some("a.sock")),
            ("http://a:1", None),
        ] {
            assert_eq!(
                Url::parse(text).unwrap().socket_path().as_deref(),
                path,
                "{text}"
            );
        }
    }

    #[test]
    fn hosts_and_ports_are_split_as_in_go() {
        // (input, expected host and port)
        for (text, expected) in [
            ("a:1", Some(("a", "1"))),
            (":1", Some(("", "1"))),
            ("a:", Some(("a", ""))),
            ("[::1]:1", Some(("::1", "1"))),
            ("[fe80::1%eth0]:1", Some(("fe80::1%eth0", "1"))),
            ("a", None),
            ("::1:1", None),
            ("[::1]", None),
            ("[::1]1:1", None),
            ("a[:1", None),
            ("a:1]", None),
        ] {
            assert_eq!(split_host_port(text), expected, "{text}");
        }
    }
}
