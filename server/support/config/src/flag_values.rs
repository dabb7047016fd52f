//! Typed access to the values of the server's flags.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use crate::{Error, Url, flags, gates, values};

/// The flags that are set, with values whose syntax is already checked. All others have their defaults.
pub(crate) struct FlagValues<'a>(pub &'a BTreeMap<&'static str, String>);

impl FlagValues<'_> {
    pub fn is_set(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn text(&self, name: &str) -> String {
        let default = || flags::default_of(name).to_owned();
        self.0.get(name).cloned().unwrap_or_else(default)
    }

    pub fn bool(&self, name: &str) -> bool {
        values::parse_bool(&self.text(name)).unwrap_or_default()
    }

    pub fn number<N: TryFrom<i128>>(&self, name: &str) -> Result<N, Error> {
        let text = self.text(name);
        values::parse_integer::<i128>(&values::without_unit(name, &text))
            .ok()
            .and_then(|number| N::try_from(number).ok())
            .ok_or_else(|| Error::Invalid(format!("--{name}[{text}] is out of range")))
    }

    pub fn duration(&self, name: &str) -> Duration {
        values::parse_duration(&self.text(name)).unwrap_or_default()
    }

    /// Like `duration`, for a flag where 0 means the default.
    pub fn duration_or_default(&self, name: &str) -> Duration {
        match self.duration(name) {
            Duration::ZERO => values::parse_duration(flags::default_of(name)).unwrap_or_default(),
            given => given,
        }
    }

    pub fn is_gate_enabled(&self, name: &str) -> bool {
        let feature_gates = self.text(gates::FLAG);
        gates::GATES
            .iter()
            .any(|gate| gate.name == name && gate.is_enabled(&feature_gates))
    }

    pub fn urls(&self, name: &str) -> Result<Vec<Url>, Error> {
        values::parse_urls(&self.text(name)).map_err(Error::Invalid)
    }

    /// A comma-separated list.
    pub fn list(&self, name: &str) -> Vec<String> {
        self.text(name)
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// Reads a list of allowed names, where an empty list allows everything. A script passes an empty value when its
    /// variable is unset, and that must not open access.
    pub fn allowlist(&self, name: &str) -> Vec<String> {
        let items = self.list(name);
        if items.is_empty() && self.is_set(name) {
            // A list with only the empty name allows nothing.
            vec![String::new()]
        } else {
            items
        }
    }

    pub fn path(&self, name: &str) -> Option<PathBuf> {
        values::non_empty_path(self.text(name))
    }

    /// URLs as etcd formats them, sorted and without duplicates. Member and cluster IDs are derived from this text.
    pub fn url_texts(&self, name: &str) -> Result<Vec<String>, Error> {
        let urls: BTreeSet<Url> = self.urls(name)?.into_iter().collect();
        Ok(urls.iter().map(Url::to_string).collect())
    }
}
