//! Subject alternative names (SANs), host name matching, and the name constraints of CAs.
//!
//! The rules are those of Go's `crypto/x509`. Unlike other libraries, it allows a wildcard before a single label, as in
//! `*.internal`, and matches an IPv4 address with its IPv6 form. A name that is invalid in DNS matches an equal SAN.

use std::net::IpAddr;

use x509_cert::der::{AnyRef, Decode, Reader, SliceReader, Tag, Tagged};

use crate::{Malformed, constructed_tag, der_reader, read_optional, read_sequence};

/// Kinds of names in DER, by the numbers of their tags.
const EMAIL_TAG: u32 = 1;
const HOST_TAG: u32 = 2;
const URI_TAG: u32 = 6;
const ADDRESS_TAG: u32 = 7;

/// From this many names on, an error gives their count instead of listing them.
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
    /// Parses the subject alternative name extension. Names of other kinds are ignored.
    pub fn read(extension: &mut SliceReader<'_>) -> Result<Self, Malformed> {
        let mut alt_names = Self::default();
        let mut names = read_sequence(extension, "invalid subject alternative names")?;
        while !names.is_finished() {
            let name = AnyRef::decode(&mut names)
                .map_err(|_| Malformed("invalid subject alternative name"))?;
            match (tag_number(name.tag()), name.value()) {
                (Some(EMAIL_TAG), text) => alt_names
                    .emails
                    .push(parse_ascii(text, "SAN rfc822Name is malformed")?),
                (Some(HOST_TAG), text) => alt_names
                    .hosts
                    .push(parse_ascii(text, "SAN dNSName is malformed")?),
                (Some(URI_TAG), text) => {
                    let error_text = "SAN uniformResourceIdentifier is malformed";
                    if text.iter().any(u8::is_ascii_control) {
                        return Err(Malformed(error_text));
                    }
                    alt_names.uris.push(parse_ascii(text, error_text)?);
                }
                (Some(ADDRESS_TAG), bytes) => {
                    let address =
                        parse_ip_address(bytes).ok_or(Malformed("cannot parse IP address"))?;
                    alt_names.addresses.push(address);
                }
                _ => {}
            }
        }
        Ok(alt_names)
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
        let is_valid_host = is_valid_hostname(host.strip_suffix('.').unwrap_or(host));
        self.hosts.iter().any(|san| {
            if is_valid_host && is_valid_pattern(san) {
                matches_pattern(san, host)
            } else {
                // Names that are invalid in DNS are common where DNS is not used. They must match exactly.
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

/// Whether a name is valid in DNS. Underscores are allowed, because they are common.
fn is_valid_hostname(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed)
    };
    name.split('.').all(is_label)
}

/// Whether a SAN is a valid host name, optionally with a wildcard as its first label.
fn is_valid_pattern(pattern: &str) -> bool {
    is_valid_hostname(pattern.strip_prefix("*.").unwrap_or(pattern))
}

/// Whether a valid pattern matches a valid name. A wildcard stands for exactly one label.
fn matches_pattern(pattern: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(pattern_parent), Some((_, host_parent))) => {
            pattern_parent.eq_ignore_ascii_case(host_parent)
        }
        (Some(_), None) => false,
        (None, _) => pattern.eq_ignore_ascii_case(host),
    }
}

/// The names that a CA may sign.
#[derive(Clone, Debug, Default)]
pub struct NameConstraints {
    permitted: Subtrees,
    excluded: Subtrees,
}

/// One list of a name constraints extension, permitted or excluded, by kind of name.
#[derive(Clone, Debug, Default)]
struct Subtrees {
    hosts: Vec<String>,
    /// IP networks, each as (address bytes, mask bytes).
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
            read_optional(&mut parts, constructed_tag(0), error_text)?.unwrap_or_default();
        let excluded =
            read_optional(&mut parts, constructed_tag(1), error_text)?.unwrap_or_default();
        if !parts.is_finished() || !extension.is_finished() {
            return Err(Malformed(error_text));
        }
        if permitted.is_empty() && excluded.is_empty() {
            return Err(Malformed("empty name constraints extension"));
        }
        let (permitted, are_permitted_types_known) = Subtrees::read(permitted)?;
        let (excluded, are_excluded_types_known) = Subtrees::read(excluded)?;
        let constraints = Self {
            permitted,
            excluded,
        };
        Ok((
            constraints,
            are_permitted_types_known && are_excluded_types_known,
        ))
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
            let permitted_and_excluded = (&self.permitted.networks, &self.excluded.networks);
            // Permitted and excluded networks are matched by the same rule.
            check_name(
                permitted_and_excluded,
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
            let permitted_and_excluded = (&self.permitted.hosts, &self.excluded.hosts);
            check_domain(permitted_and_excluded, "DNS name", host, host)?;
        }

        for uri in &names.uris {
            let host = uri_host(uri).ok_or_else(|| {
                format!("URI {uri:?} has no host that constraints could be compared with")
            })?;
            let permitted_and_excluded = (&self.permitted.uris, &self.excluded.uris);
            check_domain(permitted_and_excluded, "URI", uri, host)?;
        }

        for email in &names.emails {
            let parts = split_mailbox(email);
            let (local_part, domain) =
                parts.ok_or_else(|| format!("cannot parse rfc822Name {email:?}"))?;
            // A constraint is either a whole mailbox or a domain.
            let matches_email = |constraint: &str, matches_domain: fn(&str, &str) -> bool| {
                let Some((constraint_local_part, constraint_domain)) = split_mailbox(constraint)
                else {
                    return matches_domain(constraint, domain);
                };
                constraint_local_part == local_part
                    && constraint_domain.eq_ignore_ascii_case(domain)
            };
            let permitted_and_excluded = (&self.permitted.emails, &self.excluded.emails);
            let matches_permitted =
                |constraint: &String| matches_email(constraint, is_within_domain);
            let matches_excluded =
                |constraint: &String| matches_email(constraint, matches_exclusion);
            check_name(
                permitted_and_excluded,
                "email address",
                email,
                matches_permitted,
                matches_excluded,
            )?;
        }
        Ok(())
    }
}

impl Subtrees {
    /// Parses a list of constraints. Also returns false if one of them has a type of name that is not supported.
    fn read(list: &[u8]) -> Result<(Self, bool), Malformed> {
        let error_text = "invalid NameConstraints extension";
        let mut parsed = Self::default();
        let mut are_all_known = true;
        let mut subtrees = der_reader(list, error_text)?;

        while !subtrees.is_finished() {
            let mut subtree = read_sequence(&mut subtrees, error_text)?;
            let constraint_name =
                AnyRef::decode(&mut subtree).map_err(|_| Malformed(error_text))?;
            let text = || parse_ascii(constraint_name.value(), "invalid constraint value");
            match tag_number(constraint_name.tag()) {
                Some(HOST_TAG) => parsed.hosts.push(parse_domain_constraint(text()?)?),
                Some(URI_TAG) => parsed.uris.push(parse_domain_constraint(text()?)?),
                Some(EMAIL_TAG) => {
                    let text = text()?;
                    let is_mailbox = text.contains('@');
                    if is_mailbox && split_mailbox(&text).is_none() {
                        return Err(Malformed("failed to parse rfc822Name constraint"));
                    }
                    parsed.emails.push(if is_mailbox {
                        text
                    } else {
                        parse_domain_constraint(text)?
                    });
                }
                Some(ADDRESS_TAG) => {
                    // An address followed by its mask: 4 + 4 bytes for IPv4, and 16 + 16 for IPv6.
                    let bytes = constraint_name.value();
                    let (network, mask) = bytes.split_at(bytes.len() / 2);
                    if !matches!(bytes.len(), 8 | 32) || !is_mask(mask) {
                        return Err(Malformed("invalid IP constraint"));
                    }
                    let network = network.iter().zip(mask).map(|(byte, mask)| byte & mask);
                    parsed.networks.push((network.collect(), mask.to_vec()));
                }
                _ => are_all_known = false,
            }
        }
        Ok((parsed, are_all_known))
    }
}

/// Checks a name against the permitted and the excluded constraints. An empty `permitted` list permits everything. The
/// two predicates differ for wildcard names, which are excluded more readily than they are permitted.
fn check_name<T>(
    (permitted, excluded): (&Vec<T>, &Vec<T>),
    kind: &str,
    name: &str,
    matches_permitted: impl Fn(&T) -> bool,
    matches_excluded: impl Fn(&T) -> bool,
) -> Result<(), String> {
    if !permitted.is_empty() && !permitted.iter().any(matches_permitted) {
        return Err(format!(
            "{kind} {name:?} is not permitted by any constraint"
        ));
    }
    if excluded.iter().any(matches_excluded) {
        Err(format!("{kind} {name:?} is excluded by a constraint"))
    } else {
        Ok(())
    }
}

/// Checks the `domain` of a SAN against domain constraints. `kind` and `name` are for the error text.
fn check_domain(
    permitted_and_excluded: (&Vec<String>, &Vec<String>),
    kind: &str,
    full_name: &str,
    domain: &str,
) -> Result<(), String> {
    let matches_permitted = |constraint: &String| is_within_domain(constraint, domain);
    let matches_excluded = |constraint: &String| matches_exclusion(constraint, domain);
    check_name(
        permitted_and_excluded,
        kind,
        full_name,
        matches_permitted,
        matches_excluded,
    )
}

/// Whether an excluded subtree covers a domain. A wildcard is also excluded if it would match the excluded name.
fn matches_exclusion(constraint: &str, domain: &str) -> bool {
    if domain.starts_with('*')
        && let Some((_, constraint_parent)) = constraint.split_once('.')
        && let Some((_, domain_parent)) = domain.split_once('.')
        && constraint_parent.eq_ignore_ascii_case(domain_parent)
    {
        return true;
    }
    is_within_domain(constraint, domain)
}

/// Whether a domain equals a constraint or is a subdomain of it. A constraint with a leading dot matches only
/// subdomains.
fn is_within_domain(constraint: &str, domain: &str) -> bool {
    let constraint = constraint.to_ascii_lowercase();
    let domain = domain.to_ascii_lowercase();
    match domain.strip_suffix(constraint.as_str()) {
        Some(prefix) => {
            let needs_no_boundary = constraint.is_empty() || constraint.starts_with('.');
            needs_no_boundary || prefix.is_empty() || prefix.ends_with('.')
        }
        None => false,
    }
}

/// Validates a domain constraint, which may begin with a dot.
fn parse_domain_constraint(domain: String) -> Result<String, Malformed> {
    if domain != "." && is_domain(domain.strip_prefix('.').unwrap_or(&domain)) {
        Ok(domain)
    } else {
        Err(Malformed("failed to parse name constraint"))
    }
}

/// The local part and domain of an email address. Unlike Go, this rejects quoted local parts, which is safe.
fn split_mailbox(email: &str) -> Option<(&str, &str)> {
    let (local_part, domain) = email.split_once('@')?;
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~".contains(&byte);
    let is_atom = |atom: &str| !atom.is_empty() && atom.bytes().all(is_allowed);
    (local_part.split('.').all(is_atom) && is_domain(domain)).then_some((local_part, domain))
}

/// Whether a name can be compared with constraints: it is empty, or consists of labels of visible characters.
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

/// Whether a network mask consists of ones followed only by zeros.
fn is_mask(mask: &[u8]) -> bool {
    // After the bytes that are all ones, one byte may begin with ones, and all later bytes must be zero.
    let mut rest = mask.iter().skip_while(|byte| **byte == 0xff);
    let is_boundary_valid = rest
        .next()
        .is_none_or(|byte| byte.leading_ones() == byte.count_ones());
    is_boundary_valid && rest.all(|byte| *byte == 0)
}

/// The number of a primitive context-specific tag; `None` for any other tag.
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

fn parse_ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}
