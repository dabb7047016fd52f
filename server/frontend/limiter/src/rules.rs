//! Parses and validates the limits file, and finds the rule for a client or a prefix.

use std::{
    collections::HashSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytesize::ByteSize;
use ipnet::IpNet;
use serde::{Deserialize, de::Error as _};

use crate::Subject;

/// Maximum number of rules in each list. It bounds the cost of comparing each call with all prefixes.
const MAX_RULES: usize = 1000;
/// How long a call may wait by default. It is below etcdctl's timeout of 5 s, so that etcdctl gets the refusal.
const DEFAULT_MAX_WAIT: Duration = Duration::from_secs(3);
const MAX_WAIT_SECONDS: f64 = 60.0;
/// The range of a rate. It keeps each wait within what a timer can hold.
const RATE_RANGE: std::ops::RangeInclusive<f64> = 0.001..=1e9;
/// The default capacity for fair sharing. Each running call takes one or more seats, depending on its cost.
const DEFAULT_SEATS: u32 = 32;
/// Maximum of seats, weights and concurrent requests.
const MAX_COUNT: u32 = 1_000_000;
/// Stands for the client's name in `keyPrefix`.
const USER_PLACEHOLDER: &str = "{user}";
/// Wildcard rules never match this user, so that a rule for all clients cannot lock out the administrator.
const ROOT: &str = "root";
/// In a prefix, these characters suggest that its author meant a wildcard, a template or a regular expression.
const PATTERN_CHARACTERS: [char; 7] = ['*', '{', '}', '<', '>', '$', '^'];

/// Why a file of limits is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// The content of the limits file.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Rules {
    clients: Option<Vec<Rule>>,
    prefixes: Option<Vec<Rule>>,
    /// Without this key, fair sharing is off. An empty `fairShare:` enables it with the defaults.
    #[serde(default, deserialize_with = "default_if_empty")]
    fair_share: Option<FairShare>,
    max_wait_seconds: Option<f64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct FairShare {
    seats: Option<u32>,
}

fn default_if_empty<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<FairShare>, D::Error> {
    Option::deserialize(deserializer).map(|value| Some(value.unwrap_or_default()))
}

/// A template leaves a field empty if its variable is unset. That must not lift the limit.
fn limit<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Option::deserialize(deserializer)?
        .map(Some)
        .ok_or_else(|| D::Error::custom("a limit is empty: give a value, or remove the field"))
}

fn size_limit<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<ByteSize>, D::Error> {
    let text: String = limit(deserializer)?.unwrap_or_default();
    let bytes = units::parse_size(&text).or_else(|| serde_saphyr::from_str(&text).ok());
    bytes
        .map(|bytes| Some(ByteSize(bytes)))
        .ok_or_else(|| D::Error::custom(format!("{text:?} is no size: give one such as 10MiB")))
}

/// The limits for each client that the rule matches, or for one prefix. A field that is not set means no limit.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Rule {
    /// A user, the common name of a certificate, an address or a network. A trailing `*` matches any suffix.
    name: Option<String>,
    /// The key prefix that a rule of the `prefixes` list applies to.
    prefix: Option<String>,
    #[serde(default, deserialize_with = "limit")]
    pub(crate) requests_per_second: Option<f64>,
    burst: Option<u32>,
    #[serde(default, deserialize_with = "size_limit")]
    pub(crate) bytes_per_second: Option<ByteSize>,
    #[serde(default, deserialize_with = "limit")]
    pub(crate) concurrent_requests: Option<u32>,
    #[serde(default, deserialize_with = "limit")]
    pub(crate) watches: Option<u64>,
    #[serde(default, deserialize_with = "limit")]
    pub(crate) leases: Option<u64>,
    #[serde(default, deserialize_with = "size_limit")]
    stored_bytes: Option<ByteSize>,
    /// The keys that count for a client's `stored_bytes`. The store does not know which client wrote a key.
    key_prefix: Option<String>,
    weight: Option<u32>,
    /// Whether the name and prefixes are meant literally, even if they look like patterns.
    literal: Option<bool>,
}

impl Rules {
    /// Parses YAML or JSON. An empty file has no limits.
    ///
    /// # Errors
    /// The file is invalid. The error says where the problem is, and how to fix it.
    pub fn parse(bytes: &[u8]) -> Result<Self, Error> {
        let text = units::decode_text(bytes).map_err(|error| Error(error.to_string()))?;
        let invalid = |problem: String| Error(problem + &units::no_break_space_hint(&text));
        let rules: Option<Self> = serde_saphyr::from_str(&text)
            .map_err(|error| invalid(error.without_snippet().to_string()))?;
        let rules = rules.unwrap_or_default();
        rules.check().map_err(invalid)?;
        Ok(rules)
    }

    fn check(&self) -> Result<(), String> {
        if self
            .max_wait_seconds
            .is_some_and(|wait| !(0.0..=MAX_WAIT_SECONDS).contains(&wait))
        {
            return Err(format!("maxWaitSeconds must be 0 to {MAX_WAIT_SECONDS}"));
        }
        check_count("fairShare.seats", self.seats())?;
        for (list_name, rules) in [
            ("clients", self.client_rules()),
            ("prefixes", self.prefix_rules()),
        ] {
            if rules.len() > MAX_RULES {
                return Err(format!("{list_name} has more than {MAX_RULES} rules"));
            }
        }
        for (index, rule) in self.client_rules().iter().enumerate() {
            rule.validate_client_rule(&self.client_rules()[..index])
                .map_err(|problem| format!("clients[{index}]: {problem}"))?;
        }
        let mut seen_prefixes = HashSet::new();
        for (index, rule) in self.prefix_rules().iter().enumerate() {
            let result = match rule.validate_prefix_rule() {
                Ok(()) if !seen_prefixes.insert(&rule.prefix) => {
                    Err("an earlier rule has the same prefix: join the two".to_owned())
                }
                result => result,
            };
            result.map_err(|problem| format!("prefixes[{index}]: {problem}"))?;
        }
        Ok(())
    }

    /// Describes the first rule that is valid but would not match what its author meant, and how to fix it. Earlier
    /// releases accepted such rules, so the caller decides whether to refuse them.
    pub fn find_unmatchable(&self) -> Option<String> {
        let lists = [
            ("clients", self.client_rules()),
            ("prefixes", self.prefix_rules()),
        ];
        lists.into_iter().find_map(|(list_name, rules)| {
            rules
                .iter()
                .enumerate()
                .filter(|(_, rule)| rule.literal != Some(true))
                .find_map(|(index, rule)| {
                    let problem = rule
                        .find_unmatchable_name(&rules[..index])
                        .or_else(|| rule.find_pattern_in_prefix())
                        .or_else(|| rule.find_space_around_prefix())?;
                    Some(format!("{list_name}[{index}]: {problem}"))
                })
        })
    }

    fn client_rules(&self) -> &[Rule] {
        self.clients.as_deref().unwrap_or_default()
    }

    fn prefix_rules(&self) -> &[Rule] {
        self.prefixes.as_deref().unwrap_or_default()
    }

    /// The prefixes that have a rule, sorted.
    pub(crate) fn prefix_subjects(&self) -> Vec<Subject> {
        let mut prefixes: Vec<_> = self
            .prefix_rules()
            .iter()
            .filter_map(|rule| rule.prefix.as_deref())
            .collect();
        prefixes.sort_unstable();
        let subject = |prefix| Subject::Prefix(Arc::from(prefix));
        prefixes.into_iter().map(subject).collect()
    }

    /// The first rule that matches, or one without limits.
    pub(crate) fn rule_for(&self, subject: &Subject) -> Rule {
        let name = subject.name();
        let found = match subject {
            Subject::Prefix(_) => self
                .prefix_rules()
                .iter()
                .find(|rule| rule.prefix.as_ref() == Some(&name)),
            Subject::Address(Some(address)) => self.client_rules().iter().find(|rule| {
                rule.matches(&name)
                    || rule
                        .network()
                        .is_some_and(|network| network.contains(address))
            }),
            _ => self.client_rules().iter().find(|rule| rule.matches(&name)),
        };
        found.cloned().unwrap_or_default()
    }

    /// The total number of seats that clients share; `None` if fair sharing is disabled.
    pub(crate) fn seats(&self) -> Option<u32> {
        self.fair_share
            .map(|share| share.seats.unwrap_or(DEFAULT_SEATS))
    }

    pub(crate) fn max_wait(&self) -> Duration {
        self.max_wait_seconds
            .map_or(DEFAULT_MAX_WAIT, Duration::from_secs_f64)
    }
}

impl Rule {
    /// Whether the rule's name matches a client's name, exactly or by a trailing `*`. A `*` never matches root, so that
    /// it cannot lock out the administrator.
    fn matches(&self, name: &str) -> bool {
        let pattern = self.name.as_deref().unwrap_or_default();
        match pattern.strip_suffix('*') {
            Some(name_prefix) => name != ROOT && name.starts_with(name_prefix),
            None => pattern == name,
        }
    }

    /// The rule's name as an IP network, if it is one. A single address, in any notation, is a network of one address.
    fn network(&self) -> Option<IpNet> {
        let name = self.name.as_deref()?;
        let address = name
            .trim_matches(['[', ']'])
            .parse::<IpAddr>()
            .map(|address| address.to_canonical().into());
        address.ok().or_else(|| name.parse().ok())
    }

    /// Describes why the rule's name would never match a client. `earlier` are the rules before it.
    fn find_unmatchable_name(&self, earlier: &[Self]) -> Option<String> {
        let name = self.name.as_deref()?;
        if let Some(network) = self.network() {
            let covers = |rule: &Self| rule.network().is_some_and(|other| other.contains(&network));
            let index = earlier.iter().position(covers)?;
            return Some(format!(
                "{name:?} would never apply, because clients[{index}] matches first: move it up"
            ));
        }
        // A name that begins like an address but is not a network is probably a mistyped range or list, or has a port.
        let first_part = name.split(['/', ',', '-', ' ']).next().unwrap_or_default();
        let problem = if name.parse::<SocketAddr>().is_ok() || first_part.parse::<IpAddr>().is_ok()
        {
            "is not an address or a network: give one, such as 10.0.0.0/8, without a port"
        } else if name.trim() != name {
            "begins or ends with a space: remove it"
        } else if name.contains(USER_PLACEHOLDER) {
            "has a placeholder, which only keyPrefix can have: write \"*\" for each client"
        } else {
            return None;
        };
        Some(format!("{name:?} {problem}"))
    }

    /// Describes a `prefix` or `keyPrefix` that looks like a pattern, although prefixes are matched literally.
    fn find_pattern_in_prefix(&self) -> Option<String> {
        let advice = "would match only keys with exactly these characters: give the beginning of the keys, as in";
        if let Some(prefix) = self
            .prefix
            .as_ref()
            .filter(|prefix| prefix.contains(PATTERN_CHARACTERS))
        {
            return Some(format!("prefix {prefix:?} {advice} /events/"));
        }
        let prefix = self.key_prefix.as_ref()?;
        let is_pattern = prefix
            .replace(USER_PLACEHOLDER, "")
            .contains(PATTERN_CHARACTERS);
        is_pattern.then(|| format!("keyPrefix {prefix:?} {advice} /home/{USER_PLACEHOLDER}/"))
    }

    /// YAML strips ordinary spaces from an unquoted value, but not those that come with text copied from a web page.
    fn find_space_around_prefix(&self) -> Option<String> {
        let prefix = self.prefix.as_ref().or(self.key_prefix.as_ref())?;
        (prefix.trim() != prefix.trim_ascii())
            .then(|| format!("{prefix:?} begins or ends with a no-break space: remove it"))
    }

    /// Validates a rule of the `clients` list. `earlier` are the rules before it.
    fn validate_client_rule(&self, earlier: &[Self]) -> Result<(), String> {
        let Some(name) = self.name.as_deref().filter(|name| !name.is_empty()) else {
            return Err(r#"name is missing: give a user, an address, or "*" for all"#.to_owned());
        };
        if name.strip_suffix('*').unwrap_or(name).contains('*') {
            return Err(format!("{name:?} may have a * only at its end"));
        }
        if let Some(index) = earlier.iter().position(|rule| rule.matches(name)) {
            return Err(format!(
                "{name:?} would never apply, because clients[{index}] matches first: move it up"
            ));
        }
        if self.prefix.is_some() {
            return Err("a rule with a prefix belongs under prefixes".to_owned());
        }
        if self.stored_bytes.is_some() != self.key_prefix.is_some() {
            return Err(format!(
                "storedBytes and keyPrefix belong together: give both, as in keyPrefix: \"/home/{USER_PLACEHOLDER}/\""
            ));
        }
        self.check_numbers()
    }

    /// Validates a rule of the `prefixes` list.
    fn validate_prefix_rule(&self) -> Result<(), String> {
        if self.prefix.is_none() {
            return Err(r#"prefix is missing: give one, or "" for all keys"#.to_owned());
        }
        let client_fields = [
            ("name", self.name.is_some()),
            ("leases", self.leases.is_some()),
            ("keyPrefix", self.key_prefix.is_some()),
            ("weight", self.weight.is_some()),
        ];
        match client_fields.iter().find(|(_, is_set)| *is_set) {
            Some((field, _)) => Err(format!("only a rule under clients has {field}")),
            None => self.check_numbers(),
        }
    }

    fn check_numbers(&self) -> Result<(), String> {
        if self
            .requests_per_second
            .is_some_and(|rate| !RATE_RANGE.contains(&rate))
        {
            return Err(format!(
                "requestsPerSecond must be {} to {}; leave it out for no limit",
                RATE_RANGE.start(),
                RATE_RANGE.end()
            ));
        }
        if self.burst.is_some() && self.requests_per_second.is_none() {
            return Err("burst needs requestsPerSecond".to_owned());
        }
        if self.bytes_per_second == Some(ByteSize(0)) {
            return Err("bytesPerSecond must be above 0; leave it out for no limit".to_owned());
        }
        check_count("burst", self.burst)?;
        check_count("concurrentRequests", self.concurrent_requests)?;
        check_count("weight", self.weight)
    }

    /// How many requests may pass at once after an idle period: by default one second's worth, and at least one.
    pub(crate) fn burst(&self) -> f64 {
        let default = || self.requests_per_second.unwrap_or_default().max(1.0);
        self.burst.map_or_else(default, f64::from)
    }

    pub(crate) fn weight(&self) -> u32 {
        self.weight.unwrap_or(1)
    }

    /// The storage limit as (prefix, bytes). A prefix rule limits its `prefix`, and a client rule its `key_prefix`.
    pub(crate) fn storage_limit_for(&self, subject: &Subject) -> Option<(String, u64)> {
        let ByteSize(limit_bytes) = self.stored_bytes?;
        let prefix = match &self.prefix {
            Some(prefix) => prefix.clone(),
            None => self
                .key_prefix
                .as_ref()?
                .replace(USER_PLACEHOLDER, &subject.name()),
        };
        Some((prefix, limit_bytes))
    }

    /// The limits that are set, by their names in the file.
    pub fn limits(&self) -> impl Iterator<Item = (&'static str, f64)> {
        let bytes = |size: Option<ByteSize>| size.map(|size| size.0 as f64);
        let limits = [
            ("requestsPerSecond", self.requests_per_second),
            ("bytesPerSecond", bytes(self.bytes_per_second)),
            (
                "concurrentRequests",
                self.concurrent_requests.map(f64::from),
            ),
            ("watches", self.watches.map(|count| count as f64)),
            ("leases", self.leases.map(|count| count as f64)),
            ("storedBytes", bytes(self.stored_bytes)),
        ];
        limits
            .into_iter()
            .filter_map(|(name, limit)| Some((name, limit?)))
    }
}

fn check_count(field: &str, count: Option<u32>) -> Result<(), String> {
    match count {
        None | Some(1..=MAX_COUNT) => Ok(()),
        Some(_) => Err(format!("{field} must be 1 to {MAX_COUNT}, or left out")),
    }
}
