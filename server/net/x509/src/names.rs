//! Subject alternative names (SANs), host name matching, and the name constraints of CAs.
//!
//! The rules are those of Go's `crypto/x509`. Unlike other libraries it treats `*.internal` as a wildcard, and matches
//! an IPv4 address with its IPv6 form. It also accepts host names that are invalid in DNS if they are equal.

use std::net::IpAddr;

use x509_cert::der::{AnyRef, Decode, Reader, SliceReader, Tag, Tagged};

use crate::{Malformed, context_tag, read_optional, read_sequence, reader};

/// Kinds of names in DER, by the numbers of their tags.
const EMAIL: u32 = 1;
const HOST: u32 = 2;
const URI: u32 = 6;
const ADDRESS: u32 = 7;

/// From this many names on, an error gives only their number.
const MAX_LISTED_NAMES: usize = 100;

/// The alternative names of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AltNames {
    /// DNS names.
    pub hosts: Vec<String>,
    /// IP addresses.
    pub addresses: Vec<IpAddr>,
    emails: Vec<String>,
    uris: Vec<String>,
}

impl AltNames {
    /// Parses the extension.
    pub fn read(extension: &mut SliceReader<'_>) -> Result<Self, Malformed> {
        let mut found = Self::default();
        let mut names = read_sequence(extension, "invalid subject alternative names")?;
        while !names.is_finished() {
            let name = AnyRef::decode(&mut names)
                .map_err(|_| Malformed("invalid subject alternative name"))?;
            match (tag_number(name.tag()), name.value()) {
                (Some(EMAIL), text) => found
                    .emails
                    .push(parse_ascii(text, "SAN rfc822Name is malformed")?),
                (Some(HOST), text) => found
                    .hosts
                    .push(parse_ascii(text, "SAN dNSName is malformed")?),
                (Some(URI), text) => {
                    let error_text = "SAN uniformResourceIdentifier is malformed";
                    if text.iter().any(u8::is_ascii_control) {
                        return Err(Malformed(error_text));
                    }
                    found.uris.push(parse_ascii(text, error_text)?);
                }
                (Some(ADDRESS), bytes) => {
                    let address = address(bytes).ok_or(Malformed("cannot parse IP address"))?;
                    found.addresses.push(address);
                }
                _ => {}
            }
        }
        Ok(found)
    }

    /// Whether there is no name of a known kind.
    pub fn is_empty(&self) -> bool {
        let texts = [&self.hosts, &self.emails, &self.uris];
        texts.iter().all(|names| names.is_empty()) && self.addresses.is_empty()
    }

    /// Whether a certificate with these names is valid for a host name or an address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let unbracketed = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'));
        if let Ok(address) = unbracketed.unwrap_or(host).parse::<IpAddr>() {
            let mut sans = self.addresses.iter().map(IpAddr::to_canonical);
            return sans.any(|san| san == address.to_canonical());
        }
        let is_valid = is_valid_hostname(host.strip_suffix('.').unwrap_or(host), false);
        self.hosts.iter().any(|san| {
            if is_valid && is_valid_hostname(san, true) {
                matches_pattern(san, host)
            } else {
                // Names that are invalid in DNS are common where DNS is not used.
                !matches!(host, "" | ".") && san.eq_ignore_ascii_case(host)
            }
        })
    }

    /// Go's error text for a certificate with these names and this common name that is not valid for a host.
    pub fn mismatch_error(&self, host: &str, common_name: Option<&str>) -> String {
        if self.is_empty() && common_name.is_some_and(|name| matches_pattern(name, host)) {
            return "x509: certificate relies on legacy Common Name field, use SANs instead"
                .to_owned();
        }
        let is_address = host.parse::<IpAddr>().is_ok();
        let sans: Vec<String> = if is_address {
            self.addresses.iter().map(IpAddr::to_string).collect()
        } else {
            self.hosts.clone()
        };
        match (is_address, sans.len()) {
            (true, 0) => format!(
                "x509: cannot validate certificate for {host} because it doesn't contain any IP SANs"
            ),
            (false, 0) => {
                format!("x509: certificate is not valid for any names, but wanted to match {host}")
            }
            (true, count @ MAX_LISTED_NAMES..) => {
                format!("x509: certificate is valid for {count} IP SANs, but none matched {host}")
            }
            (false, count @ MAX_LISTED_NAMES..) => {
                format!("x509: certificate is valid for {count} names, but none matched {host}")
            }
            _ => format!(
                "x509: certificate is valid for {}, not {host}",
                sans.join(", ")
            ),
        }
    }
}

/// Whether a name is valid in DNS. Underscores are allowed, because they are common. The first label of a pattern may
/// be a wildcard.
fn is_valid_hostname(name: &str, is_pattern: bool) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed)
    };
    let labels = match name.split_once('.') {
        Some(("*", rest)) if is_pattern => rest,
        _ => name,
    };
    labels.split('.').all(is_label)
}

/// Whether a valid pattern matches a valid name.
fn matches_pattern(pattern: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let same = |pattern: &str, host: &str| pattern.eq_ignore_ascii_case(host);
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(pattern), Some((_, host))) => same(pattern, host),
        (Some(_), None) => false,
        (None, _) => same(pattern, host),
    }
}

/// The names that a CA may sign.
#[derive(Clone, Debug, Default)]
pub struct NameConstraints {
    permitted: Subtrees,
    excluded: Subtrees,
}

#[derive(Clone, Debug, Default)]
struct Subtrees {
    hosts: Vec<String>,
    /// The bytes of addresses, and of their masks.
    networks: Vec<(Vec<u8>, Vec<u8>)>,
    emails: Vec<String>,
    uris: Vec<String>,
}

impl NameConstraints {
    /// Parses the extension. Also returns whether all its name types are known.
    pub fn read(extension: &mut SliceReader<'_>) -> Result<(Self, bool), Malformed> {
        let error_text = "invalid NameConstraints extension";
        let mut parts = read_sequence(extension, error_text)?;
        let permitted =
            read_optional(&mut parts, context_tag(0, true), error_text)?.unwrap_or_default();
        let excluded =
            read_optional(&mut parts, context_tag(1, true), error_text)?.unwrap_or_default();
        if !parts.is_finished() || !extension.is_finished() {
            return Err(Malformed(error_text));
        }
        if permitted.is_empty() && excluded.is_empty() {
            return Err(Malformed("empty name constraints extension"));
        }
        let (permitted, knows_permitted) = Subtrees::read(permitted)?;
        let (excluded, knows_excluded) = Subtrees::read(excluded)?;
        let found = Self {
            permitted,
            excluded,
        };
        Ok((found, knows_permitted && knows_excluded))
    }

    /// Checks all names of a certificate below the CA.
    ///
    /// # Errors
    /// The first name that violates a constraint.
    pub fn check(&self, names: &AltNames) -> Result<(), String> {
        for address in &names.addresses {
            let bytes = match address {
                IpAddr::V4(address) => address.octets().to_vec(),
                IpAddr::V6(address) => address.octets().to_vec(),
            };
            let is_in_network = |(network, mask): &(Vec<u8>, Vec<u8>)| {
                let masked = bytes.iter().zip(mask).map(|(byte, mask)| byte & mask);
                network.len() == bytes.len() && masked.eq(network.iter().copied())
            };
            let lists = (&self.permitted.networks, &self.excluded.networks);
            check_name(
                lists,
                "IP address",
                &address.to_string(),
                is_in_network,
                is_in_network,
            )?;
        }

        for host in &names.hosts {
            if !is_domain(host) {
                return Err(format!("x509: cannot parse dnsName {host:?}"));
            }
            let lists = (&self.permitted.hosts, &self.excluded.hosts);
            check_domain(lists, "DNS name", host, host)?;
        }

        for uri in &names.uris {
            let host = uri_host(uri).ok_or_else(|| {
                format!("URI {uri:?} has no host that constraints could be compared with")
            })?;
            let lists = (&self.permitted.uris, &self.excluded.uris);
            check_domain(lists, "URI", uri, host)?;
        }

        for email in &names.emails {
            let parts = split_mailbox(email);
            let (local_part, domain) =
                parts.ok_or_else(|| format!("cannot parse rfc822Name {email:?}"))?;
            let matches_email =
                |constraint: &str, is_excluded: bool| match split_mailbox(constraint) {
                    Some((user, constraint_domain)) => {
                        user == local_part && constraint_domain.eq_ignore_ascii_case(domain)
                    }
                    None => matches_constraint(constraint, domain, is_excluded),
                };
            let lists = (&self.permitted.emails, &self.excluded.emails);
            let permitted = |constraint: &String| matches_email(constraint, false);
            let excluded = |constraint: &String| matches_email(constraint, true);
            check_name(lists, "email address", email, permitted, excluded)?;
        }
        Ok(())
    }
}

impl Subtrees {
    fn read(list: &[u8]) -> Result<(Self, bool), Malformed> {
        let error_text = "invalid NameConstraints extension";
        let mut found = Self::default();
        let mut are_all_known = true;
        let mut subtrees = reader(list, error_text)?;

        while !subtrees.is_finished() {
            let mut subtree = read_sequence(&mut subtrees, error_text)?;
            let base = AnyRef::decode(&mut subtree).map_err(|_| Malformed(error_text))?;
            let text = || parse_ascii(base.value(), "invalid constraint value");
            match tag_number(base.tag()) {
                Some(HOST) => found.hosts.push(parse_constraint(text()?)?),
                Some(URI) => found.uris.push(parse_constraint(text()?)?),
                Some(EMAIL) => {
                    let text = text()?;
                    let is_mailbox = text.contains('@');
                    if is_mailbox && split_mailbox(&text).is_none() {
                        return Err(Malformed("failed to parse rfc822Name constraint"));
                    }
                    found.emails.push(if is_mailbox {
                        text
                    } else {
                        parse_constraint(text)?
                    });
                }
                Some(ADDRESS) => {
                    let bytes = base.value();
                    let (network, mask) = bytes.split_at(bytes.len() / 2);
                    if !matches!(bytes.len(), 8 | 32) || !is_mask(mask) {
                        return Err(Malformed("invalid IP constraint"));
                    }
                    let network = network.iter().zip(mask).map(|(byte, mask)| byte & mask);
                    found.networks.push((network.collect(), mask.to_vec()));
                }
                _ => are_all_known = false,
            }
        }
        Ok((found, are_all_known))
    }
}

/// Compares a name with lists of what is permitted and excluded. An empty list permits everything.
fn check_name<T>(
    (permitted, excluded): (&Vec<T>, &Vec<T>),
    kind: &str,
    name: &str,
    is_permitted: impl Fn(&T) -> bool,
    is_excluded: impl Fn(&T) -> bool,
) -> Result<(), String> {
    if !permitted.is_empty() && !permitted.iter().any(is_permitted) {
        return Err(format!(
            "{kind} {name:?} is not permitted by any constraint"
        ));
    }
    if excluded.iter().any(is_excluded) {
        Err(format!("{kind} {name:?} is excluded by a constraint"))
    } else {
        Ok(())
    }
}

fn check_domain(
    lists: (&Vec<String>, &Vec<String>),
    kind: &str,
    name: &str,
    domain: &str,
) -> Result<(), String> {
    let permitted = |constraint: &String| matches_constraint(constraint, domain, false);
    let excluded = |constraint: &String| matches_constraint(constraint, domain, true);
    check_name(lists, kind, name, permitted, excluded)
}

/// Whether a domain equals a constraint or is a subdomain of it. A constraint with a leading dot matches only
/// subdomains. A wildcard counts as excluded if it would match an excluded name.
fn matches_constraint(constraint: &str, domain: &str, is_excluded: bool) -> bool {
    let constraint = constraint.to_ascii_lowercase();
    let domain = domain.to_ascii_lowercase();
    if is_excluded && domain.starts_with('*') {
        let parent = |name: &str| name.split_once('.').map(|(_, rest)| rest.to_owned());
        if parent(&constraint).is_some_and(|constraint_parent| {
            parent(&domain).is_some_and(|domain_parent| domain_parent == constraint_parent)
        }) {
            return true;
        }
    }
    match domain.strip_suffix(constraint.as_str()) {
        Some(before) => {
            let needs_no_boundary = constraint.is_empty() || constraint.starts_with('.');
            needs_no_boundary || before.is_empty() || before.ends_with('.')
        }
        None => false,
    }
}

fn parse_constraint(domain: String) -> Result<String, Malformed> {
    if domain != "." && is_domain(domain.strip_prefix('.').unwrap_or(&domain)) {
        Ok(domain)
    } else {
        Err(Malformed("failed to parse name constraint"))
    }
}

/// The local part and domain of an email address. Go also parses quoted local parts. Here they are invalid, which only
/// rejects more.
fn split_mailbox(email: &str) -> Option<(&str, &str)> {
    let (user, domain) = email.split_once('@')?;
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~".contains(&byte);
    let is_atom = |atom: &str| !atom.is_empty() && atom.bytes().all(is_allowed);
    (user.split('.').all(is_atom) && is_domain(domain)).then_some((user, domain))
}

/// Whether a name can be compared with constraints: labels of visible characters.
fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}

/// The host name of a URI; `None` if it has no host, or an IP address.
fn uri_host(uri: &str) -> Option<&str> {
    let (_, rest) = uri.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?;
    let host = if host.ends_with(']') {
        host
    } else {
        host.rsplit_once(':').map_or(host, |(host, _)| host)
    };
    let is_name = !host.is_empty() && !host.starts_with('[') && host.parse::<IpAddr>().is_err();
    (is_name && is_domain(host)).then_some(host)
}

fn is_mask(mask: &[u8]) -> bool {
    let ones: u32 = mask.iter().map(|byte| byte.leading_ones()).sum();
    let set: u32 = mask.iter().map(|byte| byte.count_ones()).sum();
    let full_bytes = mask.iter().take_while(|byte| **byte == 0xff).count();
    ones == set && mask.iter().skip(full_bytes + 1).all(|byte| *byte == 0)
}

/// The number of a context-specific tag.
fn tag_number(tag: Tag) -> Option<u32> {
    match tag {
        Tag::ContextSpecific {
            constructed: false,
            number,
        } => Some(number.0),
        _ => None,
    }
}

fn parse_ascii(bytes: &[u8], error_text: &'static str) -> Result<String, Malformed> {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.is_ascii() => Ok(text.to_owned()),
        _ => Err(Malformed(error_text)),
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}
