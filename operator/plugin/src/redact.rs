//! Removes what may be a credential from the objects and logs of a report.
//!
//! Users can write anything into annotations, `extraArgs` and the containers of sidecars. So these are hidden
//! unless they are known to be harmless. A hidden value is also removed from messages and logs that quote it.

use std::{cmp::Reverse, collections::BTreeSet, mem};

use serde_json::{Value, json};

const REDACTED: &str = "REDACTED";
/// The containers of Cairn's own pods. All others are sidecars.
pub const OWN_CONTAINERS: [&str; 2] = ["cairn", "operator"];
/// Parts of the names of flags and variables that hold credentials.
const SENSITIVE_WORDS: [&str; 6] = ["pass", "secret", "token", "user", "credential", "key"];
/// Prefixes of flags whose values are never hidden. Other flags keep only numbers, durations and booleans.
const HARMLESS_FLAGS: [&str; 6] = [
    "auto-compaction-",
    "cipher-suites",
    "feature-gates",
    "log-format",
    "metrics",
    "tls-m", // tls-min-version and tls-max-version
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
/// Minimum length of a hidden flag value that is also removed from other texts. Shorter ones match ordinary words.
const MIN_SCRUBBED_FLAG_LENGTH: usize = 4;
/// The minimum length for annotations and variables, whose short values are mostly words such as `enabled`.
const MIN_SCRUBBED_VALUE_LENGTH: usize = 12;

/// Hides credentials. Pass all objects to [`Self::hide_fields`] first, so that [`Self::scrub`] knows all hidden values.
#[derive(Default)]
pub struct Redactor {
    hidden_values: BTreeSet<String>,
}

impl Redactor {
    /// Hides the values of fields that may hold credentials, and remembers them.
    pub fn hide_fields(&mut self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.hide_fields(item)),
            Value::Object(fields) => {
                // This bookkeeping of the API server is long and of no use in a report.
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

    /// Replaces a value with [`REDACTED`], and remembers it if it has at least `min_length` bytes.
    fn hide(&mut self, value: &mut Value, min_length: usize) {
        if let Value::String(text) = mem::replace(value, json!(REDACTED)) {
            self.remember(&text, min_length);
        }
    }

    /// Remembers a hidden value, so that [`Self::scrub`] removes it from logs and messages.
    fn remember(&mut self, text: &str, min_length: usize) {
        if text.len() >= min_length {
            // Also remember the value as it appears in a JSON log: escaped, but without the enclosing quotes.
            let quoted = json!(text).to_string();
            self.hidden_values
                .insert(quoted[1..quoted.len() - 1].to_owned());
            self.hidden_values.insert(text.to_owned());
        }
    }

    fn hide_annotations(&mut self, annotations: &mut Value) {
        for (key, value) in annotations.as_object_mut().into_iter().flatten() {
            if !has_prefix(key, &HARMLESS_ANNOTATIONS) {
                self.hide(value, MIN_SCRUBBED_VALUE_LENGTH);
            }
        }
    }

    fn hide_extra_arg(&mut self, arg: &mut Value) {
        let name = str_or_empty(&arg["name"]);
        let value = str_or_empty(&arg["value"]);
        let is_harmless = is_number_duration_or_boolean(value) || has_prefix(name, &HARMLESS_FLAGS);
        if (is_sensitive(name) || !is_harmless)
            && let Some(value) = arg.get_mut("value")
        {
            self.hide(value, MIN_SCRUBBED_FLAG_LENGTH);
        }
    }

    /// Hides variables and flags that may be credentials. In a sidecar it hides every field not known to be harmless.
    fn hide_container(&mut self, container: &mut Value) {
        let is_own_container = OWN_CONTAINERS.contains(&str_or_empty(&container["name"]));
        for (key, field) in container.as_object_mut().into_iter().flatten() {
            match key.as_str() {
                "name" | "image" | "resources" | "ports" | "volumeMounts" | "securityContext" => {}
                "env" => array_items(field).for_each(|variable| self.hide_variable(variable)),
                "args" if is_own_container => {
                    array_items(field).for_each(|arg| self.hide_flag(arg))
                }
                _ if is_own_container => {}
                _ => *field = json!(REDACTED),
            }
        }
    }

    fn hide_variable(&mut self, variable: &mut Value) {
        let name = str_or_empty(&variable["name"]);
        if (is_sensitive(name) || !name.starts_with("CAIRN_"))
            && let Some(value) = variable.get_mut("value")
        {
            self.hide(value, MIN_SCRUBBED_VALUE_LENGTH);
        }
    }

    /// Hides the value of a sensitive `--name=value` argument. Hiding the values of `extraArgs` is not enough, because
    /// a pod can still have a flag that was removed from there.
    fn hide_flag(&mut self, arg: &mut Value) {
        if let Some((name, value)) = str_or_empty(arg).split_once('=')
            && is_sensitive(name)
        {
            self.remember(value, MIN_SCRUBBED_FLAG_LENGTH);
            *arg = json!(format!("{name}={REDACTED}"));
        }
    }

    /// Removes the hidden values, and the user and password of each URL.
    pub fn scrub(&self, text: &str) -> String {
        // Replace the longest values first, because one value can contain another.
        let mut hidden_values: Vec<&String> = self.hidden_values.iter().collect();
        hidden_values.sort_by_key(|value| Reverse(value.len()));
        let text = hidden_values
            .into_iter()
            .fold(text.to_owned(), |text, value| text.replace(value, REDACTED));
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

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn has_prefix(name: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether the name of a flag or variable suggests a credential. A name that ends in `-file` only holds a path.
fn is_sensitive(name: &str) -> bool {
    let name = name.to_lowercase();
    SENSITIVE_WORDS.iter().any(|word| name.contains(word)) && !name.ends_with("-file")
}

/// Whether a value is a number, a duration such as `1h30m`, a boolean or empty.
fn is_number_duration_or_boolean(value: &str) -> bool {
    let is_number = value.starts_with(|c: char| c.is_ascii_digit())
        && value
            .chars()
            // A decimal point, or a letter of the units h, m, s, ms and ns.
            .all(|c| c.is_ascii_digit() || ".hmns".contains(c));
    is_number || matches!(value, "" | "true" | "false")
}

/// Replaces the `user:password` of each URL in a text.
fn hide_url_credentials(text: &str) -> String {
    let mut parts = text.split("://");
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        result.push_str("://");
        // The credentials end at the last `@` before the path.
        let authority_end = part.find(|c: char| c.is_whitespace() || "/\"".contains(c));
        match part[..authority_end.unwrap_or(part.len())].rfind('@') {
            Some(at_sign) => result.extend([REDACTED, &part[at_sign..]]),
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
        // Each value that must disappear contains "leak", except for the numeric password 90210.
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
                        // A misspelled flag is not known to be harmless, so its value is hidden, also in the status.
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
        // The password is escaped in the JSON log. The annotation's value "true" is too short to be scrubbed from logs.
        let (redactor, _) = redact(json!({
            "extraArgs": [{ "name": "discovery-password", "value": "a\"b\"c" }],
            "annotations": { "example.com/mesh": "true" },
        }));
        let line = r#"{"args":"--discovery-password=a\"b\"c","ok":true}"#;
        let expected = r#"{"args":"--discovery-password=REDACTED","ok":true}"#;
        assert_eq!(redactor.scrub(line), expected);
    }
}
