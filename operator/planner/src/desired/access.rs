//! The volume and flags for `spec.auth`, `spec.clientLimits` and `spec.audit`. Pods of clusters without these fields
//! have none of them.

use crds::EtcdClusterSpec;
use serde_json::{Value, json};

use crate::desired::{Desired, pods::SECRET_MODE};

/// The name of a pod's volume with the ConfigMap of OIDC issuers and client limits.
pub const ACCESS_VOLUME: &str = "access";
/// Its mount path. No subPath is used: the kubelet never refreshes a file that is mounted alone.
pub(crate) const ACCESS_FOLDER: &str = "/access";
/// The name of a pod's volume with the key for JWTs.
const JWT_VOLUME: &str = "jwt";
/// The file of issuers in the ConfigMap.
pub(crate) const ISSUERS_FILE: &str = "issuers.json";
/// The file of limits in the ConfigMap.
pub(crate) const LIMITS_FILE: &str = "limits.json";
/// (prefix of a server flag, the field of the spec that sets flags with this prefix).
pub(crate) const ACCESS_FLAGS: [(&str, &str); 3] = [
    ("cairn-oidc", "spec.auth"),
    ("cairn-limits", "spec.clientLimits"),
    ("cairn-audit", "spec.audit"),
];

/// The flags that name files of the ConfigMap. They do not depend on the content, so changing it restarts no member.
pub(crate) fn access_file_flags(spec: &EtcdClusterSpec) -> Vec<String> {
    // (is needed, flag, file name)
    let files = [
        (spec.has_issuers(), "oidc", ISSUERS_FILE),
        (spec.client_limits.is_some(), "limits", LIMITS_FILE),
    ];
    let needed = files.into_iter().filter(|(is_needed, ..)| *is_needed);
    let flags = needed.map(|(_, flag, file)| format!("--cairn-{flag}-file={ACCESS_FOLDER}/{file}"));
    flags.collect()
}

impl Desired<'_> {
    /// The volume with the ConfigMap of OIDC issuers and client limits, if the spec has any. The pod must wait for the
    /// ConfigMap, because the server would exit without the files.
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

    /// The volume with the key for JWTs, if the spec has one.
    pub(super) fn jwt_volume(&self) -> Option<Value> {
        let key = &self.spec.auth.as_ref()?.jwt.as_ref()?.key_secret_ref;
        let items = json!([{ "key": key.key, "path": "key" }]);
        let secret = json!({ "secretName": key.name, "items": items, "defaultMode": SECRET_MODE });
        Some(json!({ "name": JWT_VOLUME, "secret": secret }))
    }

    /// The server's flags for logins, issuers, limits and the audit stream.
    pub(super) fn access_flags(&self) -> Vec<String> {
        let mut flags = access_file_flags(self.spec);
        if let Some(jwt) = self.spec.auth.as_ref().and_then(|auth| auth.jwt.as_ref()) {
            let method = &jwt.sign_method;
            let ttl = jwt
                .ttl
                .as_ref()
                .map(|ttl| format!(",ttl={ttl}"))
                .unwrap_or_default();
            flags.push(format!(
                "--auth-token=jwt,priv-key=/{JWT_VOLUME}/key,sign-method={method}{ttl}"
            ));
        }
        if self.spec.tls.client.certificates_optional == Some(true) {
            flags.push("--cairn-client-cert-optional=true".to_owned());
        }
        if let Some(audit) = &self.spec.audit {
            let true_or_unset = |is_on: bool| is_on.then_some("true");
            let values = [
                ("log", audit.stdout.then_some("stdout")),
                ("otlp-endpoint", audit.otlp_endpoint.as_deref()),
                ("reads", true_or_unset(audit.reads)),
                ("values", true_or_unset(audit.values)),
                ("required", true_or_unset(audit.required)),
            ];
            let format_flag = |(suffix, value): (&str, Option<&str>)| {
                Some(format!("--cairn-audit-{suffix}={}", value?))
            };
            flags.extend(values.into_iter().filter_map(format_flag));
        }
        flags
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::with_spec, *};

    #[test]
    fn only_the_first_and_the_last_issuer_restart_members() {
        let template_id_for = |auth: Value| {
            let auth = serde_json::from_value(auth).unwrap();
            with_spec(|spec| spec.auth = auth, |desired| desired.template_id())
        };
        let without_auth = template_id_for(Value::Null);
        assert_eq!(template_id_for(json!({ "enabled": true })), without_auth);
        // ServiceAccounts count as an issuer. The first issuer adds a flag and a volume to the pod.
        let with_one_issuer = template_id_for(json!({ "serviceAccounts": {} }));
        assert_ne!(with_one_issuer.spec_hash, without_auth.spec_hash);
        let issuer = json!({ "name": "a", "url": "https://a.example", "audiences": ["b"] });
        // Which issuer it is makes no difference to the pod.
        assert_eq!(
            template_id_for(json!({ "issuers": [issuer] })),
            with_one_issuer
        );
    }

    #[test]
    fn limits_and_audit_set_their_flags() {
        let build_flags_and_volume = |spec: Value| {
            let spec = serde_json::from_value(spec).unwrap();
            with_spec(
                |default| *default = spec,
                |desired| (desired.access_flags(), desired.access_volume().is_some()),
            )
        };
        let (flags, has_volume) =
            build_flags_and_volume(json!({ "clientLimits": { "maxWaitSeconds": 1 } }));
        assert_eq!(flags, ["--cairn-limits-file=/access/limits.json"]);
        assert!(has_volume);

        // The audit stream is configured by flags alone.
        let (flags, has_volume) = build_flags_and_volume(json!({ "audit": {} }));
        assert_eq!(flags, ["--cairn-audit-log=stdout"]);
        assert!(!has_volume);

        let audit = json!({ "stdout": false, "otlpEndpoint": "http://a:4317", "required": true });
        let expected = [
            "--cairn-audit-otlp-endpoint=http://a:4317",
            "--cairn-audit-required=true",
        ];
        let (flags, _) = build_flags_and_volume(json!({ "audit": audit }));
        assert_eq!(flags, expected);
    }
}
