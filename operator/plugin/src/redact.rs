//! Removes what may be a credential from the objects and logs of a report.
//!
//! Users can write anything into annotations, `extraArgs` and the containers of sidecars. So these are hidden
//! unless they are known to be harmless. A hidden value is also removed from messages and logs that quote it.

use std::{cmp::Reverse, collections::BTreeSet, mem};

use serde_json::{Value, json};

const HIDDEN: &str = "REDACTED";
/// The containers of Cairn's own pods. All others are sidecars.
pub const OWN_CONTAINERS: [&str; 2] = ["cairn", "operator"];
/// Parts of the names of flags and variables that hold credentials.
const SENSITIVE_WORDS: [&str; 6] = ["pass", "secret", "token", "user", "credential", "key"];
/// Prefixes of flags whose values are no numbers, but harmless.
const HARMLESS_FLAGS: [&str; 6] = [
    "auto-compaction-",
    "cipher-suites",
    "feature-gates",
    "log-format",
    "metrics",
    "tls-m",
];
/// Prefixes of annotations that the operator, Kubernetes and helm write.
const HARMLESS_ANNOTATIONS: [&str; 6] = [
    "cairn.dev/",
    "deployment.kubernetes.io/",
    "meta.helm.sh/",
    "pv.kubernetes.io/",
    "volume.beta.kubernetes.io/",
    "volume.kubernetes.io/",
];
/// Shorter values of flags are not searched for in other texts: they would match ordinary words.
const MIN_FLAG_LENGTH: usize = 4;
/// The same for annotations and variables, whose short values are mostly words such as `enabled`.
const MIN_OTHER_LENGTH: usize = 12;

/// Pass all objects to [`Self::hide_fields`] first, so that [`Self::scrub`] knows all hidden values.
#[derive(Default)]
pub struct Redactor {
    hidden: BTreeSet<String>,
}

impl Redactor {
    /// Hides the values of fields that may hold credentials, and remembers them.
    pub fn hide_fields(&mut self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.hide_fields(item)),
            Value::Object(fields) => {
                fields.remove("managedFields");
                for (key, field) in fields {
                    match key.as_str() {
                        "annotations" => self.hide_annotations(field),
                        "extraArgs" => array_items(field).for_each(|arg| self.hide_extra_arg(arg)),
                        "containers" | "initContainers" | "ephemeralContainers" => {
                            array_items(field).for_each(|container| self.hide_container(container));
                        }
                        _ => self.hide_fields(field),
                    }
                }
            }
            _ => {}
        }
    }

    fn hide(&mut self, value: &mut Value, min_length: usize) {
        if let Value::String(text) = mem::replace(value, json!(HIDDEN)) {
            self.remember(&text, min_length);
        }
    }

    fn remember(&mut self, text: &str, min_length: usize) {
        if text.len() >= min_length {
            // Logs are JSON, where quotes and backslashes are escaped.
            let quoted = json!(text).to_string();
            self.hidden.insert(quoted[1..quoted.len() - 1].to_owned());
            self.hidden.insert(text.to_owned());
        }
    }

    fn hide_annotations(&mut self, annotations: &mut Value) {
        for (key, value) in annotations.as_object_mut().into_iter().flatten() {
            if !has_prefix(key, &HARMLESS_ANNOTATIONS) {
                self.hide(value, MIN_OTHER_LENGTH);
            }
        }
    }

    fn hide_extra_arg(&mut self, arg: &mut Value) {
        let name = text(&arg["name"]);
        let value = text(&arg["value"]);
        let is_harmless = is_number_or_switch(value) || has_prefix(name, &HARMLESS_FLAGS);
        if (is_sensitive(name) || !is_harmless)
            && let Some(value) = arg.get_mut("value")
        {
            self.hide(value, MIN_FLAG_LENGTH);
        }
    }

    fn hide_container(&mut self, container: &mut Value) {
        let is_own = OWN_CONTAINERS.contains(&text(&container["name"]));
        for (key, field) in container.as_object_mut().into_iter().flatten() {
            match key.as_str() {
                "name" | "image" | "resources" | "ports" | "volumeMounts" | "securityContext" => {}
                "env" => array_items(field).for_each(|variable| self.hide_variable(variable)),
                "args" if is_own => array_items(field).for_each(|arg| self.hide_flag(arg)),
                _ if is_own => {}
                _ => *field = json!(HIDDEN),
            }
        }
    }

    fn hide_variable(&mut self, variable: &mut Value) {
        let name = text(&variable["name"]);
        if (is_sensitive(name) || !name.starts_with("CAIRN_"))
            && let Some(value) = variable.get_mut("value")
        {
            self.hide(value, MIN_OTHER_LENGTH);
        }
    }

    /// A pod can still have a flag that `extraArgs` no longer has.
    fn hide_flag(&mut self, arg: &mut Value) {
        if let Some((name, value)) = text(arg).split_once('=')
            && is_sensitive(name)
        {
            self.remember(value, MIN_FLAG_LENGTH);
            *arg = json!(format!("{name}={HIDDEN}"));
        }
    }

    /// Removes the hidden values, and the user and password of each URL.
    pub fn scrub(&self, text: &str) -> String {
        // Longest first: a value can contain another one.
        let mut hidden: Vec<&String> = self.hidden.iter().collect();
        hidden.sort_by_key(|value| Reverse(value.len()));
        let text = hidden
            .into_iter()
            .fold(text.to_owned(), |text, value| text.replace(value, HIDDEN));
        hide_url_credentials(&text)
    }

    /// Applies [`Self::scrub`] to all strings of an object.
    pub fn scrub_strings(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.scrub(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.scrub_strings(item)),
            Value::Object(fields) => fields
                .values_mut()
                .for_each(|field| self.scrub_strings(field)),
            _ => {}
        }
    }
}

fn array_items(value: &mut Value) -> impl Iterator<Item = &mut Value> {
    value.as_array_mut().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn has_prefix(name: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

fn is_sensitive(name: &str) -> bool {
    let name = name.to_lowercase();
    SENSITIVE_WORDS.iter().any(|word| name.contains(word)) && !name.ends_with("-file")
}

/// Also durations, such as `1h30m`.
fn is_number_or_switch(value: &str) -> bool {
    let is_number = value.starts_with(|c: char| c.is_ascii_digit())
        && value
            .chars()
            .all(|c| c.is_ascii_digit() || ".hmns".contains(c));
    is_number || matches!(value, "" | "true" | "false")
}

fn hide_url_credentials(text: &str) -> String {
    let mut parts = text.split("://");
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        result.push_str("://");
        let end = part.find(|c: char| c.is_whitespace() || "/\"".contains(c));
        match part[..end.unwrap_or(part.len())].rfind('@') {
            Some(index) => result.extend([HIDDEN, &part[index..]]),
            None => result.push_str(part),
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redact(mut objects: Value) -> (Redactor, String) {
        let mut redactor = Redactor::default();
        redactor.hide_fields(&mut objects);
        redactor.scrub_strings(&mut objects);
        (redactor, objects.to_string())
    }

    #[test]
    fn credentials_are_hidden_wherever_users_can_write_them() {
        let (_, text) = redact(json!([
            {
                "metadata": {
                    "annotations": {
                        "kubectl.kubernetes.io/last-applied-configuration": "{leak1}",
                        "cairn.dev/fence": "db-1",
                    },
                    "managedFields": [{ "manager": "leak2" }],
                },
                "spec": {
                    "etcd": { "extraArgs": [
                        { "name": "discovery-password", "value": "90210" },
                        { "name": "pasword", "value": "leak3" },
                        { "name": "corrupt-check-time", "value": "1h30m" },
                    ] },
                    "pod": { "annotations": { "example.com/api": "leak4" } },
                    "backup": { "s3": { "endpoint": "https://me:leak5@s3.example.com/a@b" } },
                },
                "status": { "message": "flag provided but not defined: -pasword=leak3" },
            },
            { "spec": { "containers": [
                {
                    "name": "cairn",
                    "args": ["--key-file=/server.key", "--auth-token=leak6", "--pasword=leak3"],
                    "env": [
                        { "name": "PROXY", "value": "leak7" },
                        { "name": "CAIRN_CLUSTER_UID", "value": "u1" },
                    ],
                },
                { "name": "sidecar", "image": "mesh:1", "command": ["run", "leak8"] },
            ] } },
        ]));
        assert!(!text.contains("leak") && !text.contains("90210"), "{text}");
        for kept in [
            "db-1",
            "1h30m",
            "@s3.example.com/a@b",
            "/server.key",
            "u1",
            "mesh:1",
        ] {
            assert!(text.contains(kept), "{kept}: {text}");
        }
    }

    #[test]
    fn hidden_values_are_removed_from_logs() {
        let (redactor, _) = redact(json!({
            "extraArgs": [{ "name": "discovery-password", "value": "a\"b\"c" }],
            "annotations": { "example.com/mesh": "true" },
        }));
        let line = r#"{"args":"--discovery-password=a\"b\"c","ok":true}"#;
        let expected = r#"{"args":"--discovery-password=REDACTED","ok":true}"#;
        assert_eq!(redactor.scrub(line), expected);
    }
}
