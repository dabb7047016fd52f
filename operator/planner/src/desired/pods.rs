//! The pod spec: what all pods of a cluster share, and the container of a member.

use std::collections::BTreeMap;

use contract::RECORD_FILE;
use crds::{
    cluster::{LogLevel, PullPolicy},
    quantity,
};
use serde_json::{Value, json};

use crate::{
    common::Common,
    desired::{DATA_MOUNT_PATH, Desired, MAX_LEARNERS, QUOTA_FLAG, to_json},
    names::{CLIENT_PORT, METRICS_PORT, PEER_PORT, SERVING_LABEL},
};

/// The user and group that the server runs as.
pub(super) const SERVER_UID: i64 = 65532;

/// File mode of mounted Secrets. They are readable by the group, because root owns them and the pod is not root.
pub(crate) const SECRET_MODE: i32 = 0o440;

/// The labels that keep a pod out of Istio, with sidecars or ambient, and out of Kuma. The NetworkPolicies admit neither
/// a mesh's control plane nor its tunnels.
const MESH_LABELS: [(&str, &str); 3] = [
    ("sidecar.istio.io/inject", "false"),
    ("istio.io/dataplane-mode", "none"),
    ("kuma.io/sidecar-injection", "disabled"),
];
/// The annotation that keeps a pod out of Linkerd.
const MESH_ANNOTATION: (&str, &str) = ("linkerd.io/inject", "disabled");

/// The Cluster Autoscaler removes no node with an emptyDir, unless this annotation of the pod names the volume.
const EXPENDABLE_VOLUMES: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";

/// The volume with the marker files of used bootstrap records.
pub(super) const MARKER_VOLUME: &str = "marks";
/// Its size limit.
const MARKER_VOLUME_SIZE: &str = "4Mi";

/// Flags for corruption checks. Members compare hashes after each compaction. A cluster might never compact, so they
/// also compare periodically, but only every few hours, because that reads all keys. The initial check stays off: a
/// healthy member would refuse to start beside a corrupt one, and both would be down.
const CORRUPTION_CHECK_FLAGS: [(&str, &str); 2] = [
    ("feature-gates", "CompactHashCheck=true"),
    ("corrupt-check-time", "4h"),
];
/// Without checkpoints, each election gives all leases their whole TTL again, so long ones may never expire.
const GATES_WITH_CHECKPOINTS: &str = "CompactHashCheck=true,LeaseCheckpoint=true";

/// Failures of the startup probe, two seconds apart, after which the kubelet restarts a member.
const STARTUP_FAILURES: u32 = 300;

impl Desired<'_> {
    /// The labels that the spec gives to all pods.
    pub(crate) fn configured_pod_labels(&self) -> BTreeMap<String, String> {
        let mut labels = Common::of(self.spec, self.names).labels;
        labels.extend(self.spec.pod.labels.clone());
        labels
    }

    /// The annotations that the spec gives to all pods.
    pub(crate) fn configured_pod_annotations(&self) -> BTreeMap<String, String> {
        let mut annotations = Common::of(self.spec, self.names).annotations;
        annotations.extend(self.spec.pod.annotations.clone());
        annotations
    }

    /// The labels of all pods: those of the spec, and the operator's defaults.
    pub(crate) fn shared_pod_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.configured_pod_labels();
        // Only the operator decides which pods the client Service selects.
        labels.remove(SERVING_LABEL);
        // These meshes also read annotations of the same names, which a label would override.
        let annotations = self.configured_pod_annotations();
        for (key, value) in MESH_LABELS {
            if !annotations.contains_key(key) {
                labels
                    .entry(key.to_owned())
                    .or_insert_with(|| value.to_owned());
            }
        }
        labels
    }

    /// The annotations of a pod with this emptyDir: those of the spec, and the operator's defaults.
    pub(crate) fn pod_annotations(&self, empty_dir: &str) -> BTreeMap<String, String> {
        let defaults = [MESH_ANNOTATION, (EXPENDABLE_VOLUMES, empty_dir)];
        let mut annotations =
            BTreeMap::from(defaults.map(|(key, value)| (key.to_owned(), value.to_owned())));
        annotations.extend(self.configured_pod_annotations());
        annotations
    }

    pub(crate) fn pod_labels(&self, number: i64) -> BTreeMap<String, String> {
        let mut labels = self.shared_pod_labels();
        labels.extend(self.site_parts().labels);
        labels.extend(self.names.member_labels(number));
        labels
    }

    /// The pod spec fields that all pods of the cluster share, extended by `fields`.
    pub(crate) fn pod_with(&self, fields: Value) -> Value {
        let pod = &self.spec.pod;
        let mut spec = json!({
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": SERVER_UID,
                "runAsGroup": SERVER_UID,
                "fsGroup": SERVER_UID,
                "fsGroupChangePolicy": "OnRootMismatch",
                "seccompProfile": { "type": "RuntimeDefault" },
            },
        });

        let mut set_field = |key: &str, field: Value| {
            spec[key] = field;
        };
        if let Some(context) = &pod.security_context {
            set_field("securityContext", to_json(context));
        }

        if !pod.node_selector.is_empty() {
            set_field("nodeSelector", to_json(&pod.node_selector));
        }
        if !pod.tolerations.is_empty() {
            set_field("tolerations", to_json(&pod.tolerations));
        }
        if let Some(class) = &pod.priority_class_name {
            set_field("priorityClassName", json!(class));
        }
        if let Some(account) = &pod.service_account_name {
            set_field("serviceAccountName", json!(account));
        }
        let image = self.spec.image.clone().unwrap_or_default();
        if !image.pull_secrets.is_empty() {
            set_field("imagePullSecrets", to_json(&image.pull_secrets));
        }

        // This comes last, because `fields` may have an affinity to other pods.
        let mut spec = merge_fields(spec, fields);
        if let Some(node_affinity) = pod
            .affinity
            .as_ref()
            .and_then(|affinity| affinity.node_affinity.as_ref())
        {
            spec["affinity"]["nodeAffinity"] = to_json(node_affinity);
        }
        spec
    }

    /// The pod spec of the member with this number.
    pub(crate) fn pod(&self, number: i64) -> Value {
        let member = self.names.member(number);
        let site = self.site_parts();
        let mut spec = self.pod_with(json!({
            "terminationGracePeriodSeconds": self.spec.pod.termination_grace_period_seconds,
            "topologySpreadConstraints": self.topology_spread(),
            "containers": [self.container(number)],
            "volumes": [
                { "name": "data", "persistentVolumeClaim": { "claimName": member } },
                { "name": "record", "configMap": { "name": member, "optional": true } },
                // The server notes here which bootstrap records it has used.
                { "name": MARKER_VOLUME, "emptyDir": { "sizeLimit": MARKER_VOLUME_SIZE } },
            ],
        }));
        if let Some(affinity) = self.affinity() {
            spec["affinity"] = to_json(&affinity);
        }
        if self.names.tls_mode().has_certificates()
            && let Some(volumes) = spec["volumes"].as_array_mut()
        {
            volumes.push(self.certificates_volume(number));
        }
        if let Some(volumes) = spec["volumes"].as_array_mut() {
            volumes.extend(self.access_volume());
            volumes.extend(self.secret_volumes());
            volumes.extend(site.volumes);
            volumes.extend(self.spec.pod.volumes.iter().map(|volume| {
                merge_fields(
                    to_json(volume),
                    json!({ "name": format!("extra-{}", volume.name) }),
                )
            }));
        }
        if let Some(account) = site.spec.get("serviceAccountName") {
            spec["serviceAccountName"] = account.clone();
        }
        spec
    }

    /// The volumes with the user's Secrets. Each is mounted at the root, under its name.
    fn secret_volumes(&self) -> impl Iterator<Item = Value> {
        self.jwt_volume().into_iter().chain(self.source_volume())
    }

    /// The fields that all containers of the cluster share, extended by `fields`.
    pub(crate) fn container_with(&self, fields: Value) -> Value {
        let image = self.spec.image.clone().unwrap_or_default();
        let pull_policy = match image.pull_policy {
            PullPolicy::Always => "Always",
            PullPolicy::IfNotPresent => "IfNotPresent",
            PullPolicy::Never => "Never",
        };
        let mut container = json!({
            "name": "cairn",
            "image": self.image(),
            "imagePullPolicy": pull_policy,
            // If a server exits without a termination message, its last log lines show why.
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "command": ["/usr/local/bin/cairn"],
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"] },
            },
        });
        if let Some(context) = &self.spec.pod.container_security_context {
            container["securityContext"] = to_json(context);
        }
        merge_fields(container, fields)
    }

    /// The server's container in the pod of the member with this number.
    fn container(&self, number: i64) -> Value {
        let probe = |path: &str| json!({ "path": path, "port": "metrics" });
        let mut container = self.container_with(json!({
            "args": self.arguments(number),
            "env": [
                { "name": "CAIRN_BOOTSTRAP_RECORD", "value": format!("/record/{RECORD_FILE}") },
                { "name": "CAIRN_BOOTSTRAP_MARKS", "value": "/marks" },
                { "name": "CAIRN_POD_UID",
                  "valueFrom": { "fieldRef": { "fieldPath": "metadata.uid" } } },
                { "name": "CAIRN_CLUSTER_UID", "value": self.names.identity },
            ],
            "ports": [
                { "name": "client", "containerPort": CLIENT_PORT },
                { "name": "peer", "containerPort": PEER_PORT },
                { "name": "metrics", "containerPort": METRICS_PORT },
            ],
            "startupProbe": {
                "httpGet": probe("/livez"),
                "periodSeconds": 2,
                "timeoutSeconds": 5,
                "failureThreshold": STARTUP_FAILURES,
            },
            "livenessProbe": {
                "httpGet": probe("/livez"),
                "periodSeconds": 10,
                "timeoutSeconds": 5,
                "failureThreshold": 6,
            },
            "readinessProbe": {
                "httpGet": probe(self.readiness_path()),
                "periodSeconds": 3,
                "timeoutSeconds": 3,
                "failureThreshold": 3,
            },
            "volumeMounts": [
                { "name": "data", "mountPath": DATA_MOUNT_PATH },
                // No subPath: the kubelet never refreshes a file that is mounted alone.
                { "name": "record", "mountPath": "/record", "readOnly": true },
                { "name": MARKER_VOLUME, "mountPath": "/marks" },
            ],
        }));

        match (&self.spec.pod.resources, self.requests) {
            (Some(resources), _) => container["resources"] = to_json(resources),
            (None, Some(requests)) => container["resources"] = json!({ "requests": requests }),
            (None, None) => {}
        }

        if self.names.tls_mode().has_certificates()
            && let Some(mounts) = container["volumeMounts"].as_array_mut()
        {
            mounts.push(self.certificates_mount());
        }
        let site = self.site_parts();
        if let Some(env) = container["env"].as_array_mut() {
            env.extend(site.env);
            env.extend(self.spec.pod.env.iter().map(to_json));
        }
        if let Some(mounts) = container["volumeMounts"].as_array_mut() {
            mounts.extend(site.mounts);
            mounts.extend(self.spec.pod.volumes.iter().map(|volume| {
                let name = &volume.name;
                json!({ "name": format!("extra-{name}"), "mountPath": format!("/extra/{name}"), "readOnly": true })
            }));
            mounts.extend(self.access_mount());
            mounts.extend(self.secret_volumes().map(|volume| {
                let name = volume["name"].as_str().unwrap_or_default();
                json!({ "name": name, "mountPath": format!("/{name}"), "readOnly": true })
            }));
        }
        container
    }

    /// The repository of the server's image.
    pub fn repository(&self) -> &str {
        let image = self.spec.image.as_ref();
        image
            .and_then(|image| image.repository.as_deref())
            .unwrap_or(&self.settings.server_image)
    }

    /// The server's image.
    pub fn image(&self) -> String {
        let repository = self.repository();
        match self
            .spec
            .image
            .as_ref()
            .and_then(|image| image.digest.as_ref())
        {
            Some(digest) => format!("{repository}@{digest}"),
            None => format!("{repository}:{}", self.version),
        }
    }

    /// The server's command line for the member with this number.
    pub(super) fn arguments(&self, number: i64) -> Vec<String> {
        let names = self.names;
        let tls_mode = names.tls_mode();
        let listen_urls = |port: i32| {
            tls_mode
                .schemes()
                .iter()
                .map(|scheme| format!("{scheme}://0.0.0.0:{port}"))
                .collect::<Vec<_>>()
                .join(",")
        };
        let mut arguments = vec![
            format!("--name={}", names.member(number)),
            format!("--data-dir={DATA_MOUNT_PATH}/data"),
            format!("--listen-client-urls={}", listen_urls(CLIENT_PORT)),
            format!("--listen-peer-urls={}", listen_urls(PEER_PORT)),
            format!("--listen-metrics-urls=http://0.0.0.0:{METRICS_PORT}"),
            format!("--advertise-client-urls={}", names.client_url(number)),
            format!("--initial-advertise-peer-urls={}", names.peer_url(number)),
            format!("--max-learners={MAX_LEARNERS}"),
        ];

        if tls_mode.has_certificates() {
            arguments.extend(self.certificates_flags());
        }
        arguments.extend(self.access_flags());
        arguments.extend(self.follow_flags());
        arguments.extend(self.site_parts().args);

        let etcd = &self.spec.etcd;
        let level = match etcd.log_level {
            LogLevel::Debug => "debug",
            LogLevel::Info => "info",
            LogLevel::Warn => "warn",
            LogLevel::Error => "error",
        };
        arguments.push(format!("--log-level={level}"));
        let quota = etcd.quota_backend_bytes.as_ref().and_then(quantity::bytes);
        arguments.extend(quota.map(|bytes| format!("{QUOTA_FLAG}={bytes}")));

        let numeric_flags = [
            (
                "heartbeat-interval",
                etcd.heartbeat_interval.map(|ms| ms.to_string()),
            ),
            (
                "election-timeout",
                etcd.election_timeout.map(|ms| ms.to_string()),
            ),
            (
                "max-request-bytes",
                etcd.max_request_bytes.map(|bytes| bytes.to_string()),
            ),
            (
                "max-txn-ops",
                etcd.max_txn_ops.map(|count| count.to_string()),
            ),
        ];
        for (flag, setting) in numeric_flags {
            arguments.extend(setting.map(|setting| format!("--{flag}={setting}")));
        }

        if let Some(compaction) = &etcd.auto_compaction {
            let (mode, retention) = match compaction.revisions {
                Some(revisions) => ("revision", revisions.to_string()),
                None => ("periodic", compaction.retention.clone().unwrap_or_default()),
            };
            arguments.push(format!("--auto-compaction-mode={mode}"));
            arguments.push(format!("--auto-compaction-retention={retention}"));
        }

        // A flag in `spec.etcd.extraArgs` replaces the default corruption check flag of the same name.
        let extra_flags = etcd
            .extra_args
            .iter()
            .map(|arg| (arg.name.as_str(), arg.value.as_str()));
        let is_overridden = |flag: &str| etcd.extra_args.iter().any(|arg| arg.name == flag);
        let has_checkpoints = !is_overridden("experimental-enable-lease-checkpoint");
        let corruption_check_flags = CORRUPTION_CHECK_FLAGS
            .into_iter()
            .map(|(flag, value)| match flag {
                "feature-gates" if has_checkpoints => (flag, GATES_WITH_CHECKPOINTS),
                _ => (flag, value),
            })
            .filter(|(flag, _)| !is_overridden(flag));
        arguments.extend(
            corruption_check_flags
                .chain(extra_flags)
                .map(|(flag, value)| format!("--{flag}={value}")),
        );
        arguments
    }
}

/// Adds the top-level fields of `extra` to `object`, replacing those with the same key.
fn merge_fields(mut object: Value, extra: Value) -> Value {
    if let (Some(fields), Value::Object(extra)) = (object.as_object_mut(), extra) {
        fields.extend(extra);
    }
    object
}
