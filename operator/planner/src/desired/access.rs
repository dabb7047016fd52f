//! The volume and flags for `spec.auth`, `spec.clientLimits` and `spec.audit`. Pods of clusters without these fields
//! have none of them.

use crds::EtcdClusterSpec;
use serde_json::{Value, json};

use super::Desired;

/// The name of a pod's volume with the ConfigMap of issuers and limits.
pub const ACCESS_VOLUME: &str = "access";
/// Its mount path. No subPath is used: the kubelet never refreshes a file that is mounted alone.
pub(crate) const ACCESS_FOLDER: &str = "/access";
/// The file of issuers in the ConfigMap.
pub(crate) const ISSUERS_FILE: &str = "issuers.json";
/// The file of limits in the ConfigMap.
pub(crate) const LIMITS_FILE: &str = "limits.json";
/// The beginnings of the server's flags, each with the field that sets them.
pub(crate) const ACCESS_FLAGS: [(&str, &str); 3] = [
    ("cairn-oidc", "spec.auth"),
    ("cairn-limits", "spec.clientLimits"),
    ("cairn-audit", "spec.audit"),
];

/// The flags that name files of the ConfigMap. They say nothing of the content, so that its change restarts no member.
pub(crate) fn access_file_flags(spec: &EtcdClusterSpec) -> Vec<String> {
    let files = [
        (spec.has_issuers(), "oidc", ISSUERS_FILE),
        (spec.client_limits.is_some(), "limits", LIMITS_FILE),
    ];
    let needed = files.into_iter().filter(|(is_needed, ..)| *is_needed);
    let flags = needed.map(|(_, flag, file)| format!("--cairn-{flag}-file={ACCESS_FOLDER}/{file}"));
    flags.collect()
}

impl Desired<'_> {
    /// The volume. It is not optional: a pod waits for it, where its server would exit without the files.
    pub(super) fn access_volume(&self) -> Option<Value> {
        let map = json!({ "name": self.names.access_config_map() });
        let volume = json!({ "name": ACCESS_VOLUME, "configMap": map });
        self.spec.needs_access_files().then_some(volume)
    }

    /// The mount of that volume in the server's container.
    pub(super) fn access_mount(&self) -> Option<Value> {
        let mount = json!({ "name": ACCESS_VOLUME, "mountPath": ACCESS_FOLDER, "readOnly": true });
        self.spec.needs_access_files().then_some(mount)
    }

    /// The server's flags.
    pub(super) fn access_flags(&self) -> Vec<String> {
        let mut flags = access_file_flags(self.spec);
        if let Some(audit) = &self.spec.audit {
            let on = |is_on: bool| is_on.then_some("true");
            let values = [
                ("log", audit.stdout.then_some("stdout")),
                ("otlp-endpoint", audit.otlp_endpoint.as_deref()),
                ("reads", on(audit.reads)),
                ("values", on(audit.values)),
                ("required", on(audit.required)),
            ];
            let flag = |(flag, value): (&str, Option<&str>)| {
                Some(format!("--cairn-audit-{flag}={}", value?))
            };
            flags.extend(values.into_iter().filter_map(flag));
        }
        flags
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::with, *};

    #[test]
    fn only_the_first_and_the_last_issuer_restart_members() {
        let template = |auth: Value| {
            let auth = serde_json::from_value(auth).unwrap();
            with(|spec| spec.auth = auth, |desired| desired.template_id())
        };
        let plain = template(Value::Null);
        assert_eq!(template(json!({ "enabled": true })), plain);
        let one = template(json!({ "serviceAccounts": {} }));
        assert_ne!(one.spec_hash, plain.spec_hash);
        let issuer = json!({ "name": "a", "url": "https://a.example", "audiences": ["b"] });
        assert_eq!(template(json!({ "issuers": [issuer] })), one);
    }

    #[test]
    fn limits_and_audit_set_their_flags() {
        let flags = |spec: Value| {
            let spec = serde_json::from_value(spec).unwrap();
            with(
                |own| *own = spec,
                |desired| (desired.access_flags(), desired.access_volume().is_some()),
            )
        };
        let limits = flags(json!({ "clientLimits": { "maxWaitSeconds": 1 } }));
        assert_eq!(
            limits,
            (
                vec!["--cairn-limits-file=/access/limits.json".to_owned()],
                true
            )
        );
        let audit = flags(json!({ "audit": {} }));
        assert_eq!(audit, (vec!["--cairn-audit-log=stdout".to_owned()], false));
        let audit = json!({ "stdout": false, "otlpEndpoint": "http://a:4317", "required": true });
        let expected = [
            "--cairn-audit-otlp-endpoint=http://a:4317",
            "--cairn-audit-required=true",
        ];
        assert_eq!(flags(json!({ "audit": audit })).0, expected);
    }
}
