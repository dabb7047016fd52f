//! The file of limits.

use std::{
    collections::HashSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytesize::ByteSize;
use ipnet::IpNet;
use serde::Deserialize;

use crate::Subject;

/// Maximum number of rules in each list. Each call is compared with all prefixes.
const MAX_RULES: usize = 1000;
/// How long a call waits by default. etcdctl gives up after 5 s.
const DEFAULT_WAIT: Duration = Duration::from_secs(3);
const MAX_WAIT_SECONDS: f64 = 60.0;
/// The range of a rate. It keeps each wait within what a timer can hold.
const RATE_RANGE: std::ops::RangeInclusive<f64> = 0.001..=1e9;
const DEFAULT_SEATS: u32 = 32;
/// Maximum of seats, weights and concurrent requests.
const MAX_COUNT: u32 = 1_000_000;
/// Stands for the client's name in `keyPrefix`.
const USER_PLACEHOLDER: &str = "{user}";
/// Only a rule with exactly this name limits this user, so that a rule for all cannot lock out the administrator.
const ROOT: &str = "root";
/// In a prefix, these show a wildcard, a template or a regular expression.
const PATTERN_SIGNS: [char; 7] = ['*', '{', '}', '<', '>', '$', '^'];

/// Why a file of limits is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Rules {
    clients: Option<Vec<Rule>>,
    prefixes: Option<Vec<Rule>>,
    /// An empty value, as `fairShare:` alone, means the default.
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

/// The limits of each client that it matches, or of one prefix. What is not set has no limit.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Rule {
    /// A user, the common name of a certificate, an address or a network. A `*` at its end matches any rest.
    name: Option<String>,
    prefix: Option<String>,
    pub(crate) requests_per_second: Option<f64>,
    burst: Option<u32>,
    pub(crate) bytes_per_second: Option<ByteSize>,
    pub(crate) concurrent_requests: Option<u32>,
    pub(crate) watches: Option<u64>,
    pub(crate) leases: Option<u64>,
    stored_bytes: Option<ByteSize>,
    /// The keys that count for a client's `stored_bytes`. The store does not know which client wrote a key.
    key_prefix: Option<String>,
    weight: Option<u32>,
    /// Whether its texts are meant as they stand, though they look like patterns.
    literal: Option<bool>,
}

impl Rules {
    /// Parses YAML or JSON. An empty file has no limits.
    ///
    /// # Errors
    /// The place of the problem, and how to fix it.
    pub fn parse(bytes: &[u8]) -> Result<Self, Error> {
        let text = str::from_utf8(bytes)
            .map_err(|_| Error("it is not UTF-8: save it in that encoding".into()))?;
        let rules: Option<Self> = serde_saphyr::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| Error(error.without_snippet().to_string()))?;
        let rules = rules.unwrap_or_default();
        rules.check().map_err(Error)?;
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
        for (list, rules) in [("clients", self.clients()), ("prefixes", self.prefixes())] {
            if rules.len() > MAX_RULES {
                return Err(format!("{list} has more than {MAX_RULES} rules"));
            }
        }
        for (index, rule) in self.clients().iter().enumerate() {
            rule.check_for_client(&self.clients()[..index])
                .map_err(|problem| format!("clients[{index}]: {problem}"))?;
        }
        let mut seen = HashSet::new();
        for (index, rule) in self.prefixes().iter().enumerate() {
            let checked = match rule.check_for_prefix() {
                Ok(()) if !seen.insert(&rule.prefix) => {
                    Err("an earlier rule has the same prefix: join the two".to_owned())
                }
                checked => checked,
            };
            checked.map_err(|problem| format!("prefixes[{index}]: {problem}"))?;
        }
        Ok(())
    }

    /// The first rule that is valid but would not match what it seems to name, and how to fix it. Earlier releases
    /// accepted such rules, so the caller decides whether to refuse them.
    pub fn find_unmatchable(&self) -> Option<String> {
        let lists = [("clients", self.clients()), ("prefixes", self.prefixes())];
        lists.into_iter().find_map(|(list, rules)| {
            rules
                .iter()
                .enumerate()
                .filter(|(_, rule)| rule.literal != Some(true))
                .find_map(|(index, rule)| {
                    let problem = rule
                        .find_unmatchable_name(&rules[..index])
                        .or_else(|| rule.find_pattern())?;
                    Some(format!("{list}[{index}]: {problem}"))
                })
        })
    }

    fn clients(&self) -> &[Rule] {
        self.clients.as_deref().unwrap_or_default()
    }

    fn prefixes(&self) -> &[Rule] {
        self.prefixes.as_deref().unwrap_or_default()
    }

    /// The prefixes that have a rule, in order.
    pub(crate) fn prefix_subjects(&self) -> Vec<Subject> {
        let mut prefixes: Vec<_> = self
            .prefixes()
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
                .prefixes()
                .iter()
                .find(|rule| rule.prefix.as_ref() == Some(&name)),
            Subject::Address(Some(address)) => self.clients().iter().find(|rule| {
                rule.matches(&name)
                    || rule
                        .network()
                        .is_some_and(|network| network.contains(address))
            }),
            _ => self.clients().iter().find(|rule| rule.matches(&name)),
        };
        found.cloned().unwrap_or_default()
    }

    /// The seats of the fair share; `None` if it is off.
    pub(crate) fn seats(&self) -> Option<u32> {
        self.fair_share
            .map(|share| share.seats.unwrap_or(DEFAULT_SEATS))
    }

    pub(crate) fn max_wait(&self) -> Duration {
        self.max_wait_seconds
            .map_or(DEFAULT_WAIT, Duration::from_secs_f64)
    }
}

impl Rule {
    fn matches(&self, name: &str) -> bool {
        let pattern = self.name.as_deref().unwrap_or_default();
        match pattern.strip_suffix('*') {
            Some(start) => name != ROOT && name.starts_with(start),
            None => pattern == name,
        }
    }

    /// Its name as a network. An address is a network of one, in any of its spellings.
    fn network(&self) -> Option<IpNet> {
        let name = self.name.as_deref()?;
        let address = name
            .trim_matches(['[', ']'])
            .parse::<IpAddr>()
            .map(|address| address.to_canonical().into());
        address.ok().or_else(|| name.parse().ok())
    }

    fn find_unmatchable_name(&self, earlier: &[Self]) -> Option<String> {
        let name = self.name.as_deref()?;
        if let Some(network) = self.network() {
            let covers = |rule: &Self| rule.network().is_some_and(|other| other.contains(&network));
            let index = earlier.iter().position(covers)?;
            return Some(format!(
                "{name:?} would never apply, because clients[{index}] matches first: move it up"
            ));
        }
        let start = name.split(['/', ',', '-', ' ']).next().unwrap_or_default();
        let problem = if name.parse::<SocketAddr>().is_ok() || start.parse::<IpAddr>().is_ok() {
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

    fn find_pattern(&self) -> Option<String> {
        let advice = "would match only keys with exactly these characters: give the beginning of the keys, as in";
        if let Some(prefix) = self
            .prefix
            .as_ref()
            .filter(|prefix| prefix.contains(PATTERN_SIGNS))
        {
            return Some(format!("prefix {prefix:?} {advice} /events/"));
        }
        let prefix = self.key_prefix.as_ref()?;
        let is_pattern = prefix.replace(USER_PLACEHOLDER, "").contains(PATTERN_SIGNS);
        is_pattern.then(|| format!("keyPrefix {prefix:?} {advice} /home/{USER_PLACEHOLDER}/"))
    }

    fn check_for_client(&self, earlier: &[Self]) -> Result<(), String> {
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

    fn check_for_prefix(&self) -> Result<(), String> {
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

    /// How many requests pass at once after a pause: by default those of one second.
    pub(crate) fn burst(&self) -> f64 {
        let default = || self.requests_per_second.unwrap_or_default().max(1.0);
        self.burst.map_or_else(default, f64::from)
    }

    pub(crate) fn weight(&self) -> u32 {
        self.weight.unwrap_or(1)
    }

    /// The prefix whose keys are limited for a subject, and the limit in bytes.
    pub(crate) fn stored_limit(&self, subject: &Subject) -> Option<(String, u64)> {
        let client_prefix = || {
            Some(
                self.key_prefix
                    .as_ref()?
                    .replace(USER_PLACEHOLDER, &subject.name()),
            )
        };
        Some((
            self.prefix.clone().or_else(client_prefix)?,
            self.stored_bytes?.0,
        ))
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
