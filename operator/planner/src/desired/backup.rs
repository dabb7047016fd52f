//! Builds the objects for backups and restores. All their pods run `cairn backup` from the image of the members.

use std::collections::BTreeMap;

use crds::{
    EtcdBackup,
    backup::{ArchiveVolume, Backup, Bucket, Moment},
};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{PersistentVolumeClaim, Pod},
};
use serde_json::{Value, json};

use crate::{
    archive::{Location, Store},
    names::{
        ARCHIVE, ARCHIVER_COMPONENT, BACKUP_OF, BASE, CLUSTER_UID, COMPONENT, METRICS_PORT,
        SERVING, Side, TASK_COMPONENT, TEMPLATE_HASH,
    },
};

use super::{
    Desired, SpecError, VOLUME, annotate_desired_hash, claim_spec, hash, parse_object, value,
};

const DEFAULT_KEEP: &str = "336h";
/// The entries of a credentials Secret, each with whether it is optional.
const CREDENTIALS: [(&str, bool); 3] = [
    ("AWS_ACCESS_KEY_ID", false),
    ("AWS_SECRET_ACCESS_KEY", false),
    ("AWS_SESSION_TOKEN", true),
];
/// The pod's user reads Secrets through its group.
const SECRET_MODE: i32 = 0o440;

/// A pod under construction.
#[derive(Default)]
struct PodParts {
    args: Vec<String>,
    env: Vec<Value>,
    mounts: Vec<Value>,
    volumes: Vec<Value>,
    labels: BTreeMap<String, String>,
    /// Further fields of the pod's spec.
    spec: Value,
}

impl PodParts {
    /// A pod that runs `command` on an archive.
    fn new(command: &str, location: &Location, cluster_domain: &str) -> Self {
        let mut parts = Self {
            args: vec!["backup".to_owned(), command.to_owned()],
            ..Self::default()
        };
        match &location.store {
            Store::Volume(claim) => parts.use_volume(claim, &location.path),
            Store::Bucket(bucket) => {
                parts.add_flag("archive", location);
                parts.use_bucket(bucket, cluster_domain);
            }
        }

        if let Some(secret) = &location.key_secret {
            let file = parts.mount_secret("encryption", secret, "key");
            parts.add_flag("encryption-key-file", file);
        }
        for (index, secret) in location.former_key_secrets.iter().enumerate() {
            let file = parts.mount_secret(&format!("former-key-{index}"), secret, "key");
            parts.add_flag("former-encryption-key-file", file);
        }
        parts
    }

    /// Mounts the PVC of the archive.
    fn use_volume(&mut self, claim: &str, path: &str) {
        self.add_flag("archive", format!("/archive/{path}"));
        let source = json!({ "persistentVolumeClaim": { "claimName": claim } });
        self.add_mount("archive", "/archive", source);

        // Most volumes attach to one node at a time. The scheduler lets the first of these pods choose it.
        self.labels.insert(ARCHIVE.to_owned(), hash(&json!(claim)));
        let term = json!({
            "topologyKey": "kubernetes.io/hostname",
            "labelSelector": { "matchLabels": self.labels },
        });
        self.spec["affinity"]["podAffinity"] =
            json!({ "requiredDuringSchedulingIgnoredDuringExecution": [term] });
    }

    /// Sets the environment variables and the service account for a bucket.
    fn use_bucket(&mut self, bucket: &Bucket, cluster_domain: &str) {
        let ca_file = bucket
            .ca_secret_ref
            .as_ref()
            .map(|secret| self.mount_secret("store-ca", &secret.name, "ca.crt"));
        let proxy = bucket.proxy.as_ref();
        let proxy_url = proxy.map(|proxy| proxy.url.as_str());
        let no_proxy = proxy.map(|proxy| {
            let services = [".svc".to_owned(), format!(".svc.{cluster_domain}")];
            [&services[..], &proxy.no_proxy].concat().join(",")
        });
        let addressing_style = bucket.virtual_hosted.then_some("virtual");
        for (name, setting) in [
            ("AWS_REGION", bucket.region.as_deref()),
            ("AWS_ENDPOINT_URL", bucket.endpoint.as_deref()),
            ("AWS_SSE_KMS_KEY_ID", bucket.kms_key_id.as_deref()),
            ("AWS_S3_ADDRESSING_STYLE", addressing_style),
            ("AWS_CA_BUNDLE", ca_file.as_deref()),
            ("HTTPS_PROXY", proxy_url),
            ("HTTP_PROXY", proxy_url),
            ("NO_PROXY", no_proxy.as_deref()),
        ] {
            let variable = setting.map(|setting| json!({ "name": name, "value": setting }));
            self.env.extend(variable);
        }

        if let Some(secret) = &bucket.credentials_secret_ref {
            self.env.extend(CREDENTIALS.map(|(key, optional)| {
                let entry = json!({ "name": secret.name, "key": key, "optional": optional });
                json!({ "name": key, "valueFrom": { "secretKeyRef": entry } })
            }));
        }
        if let Some(account) = &bucket.service_account_name {
            self.spec["serviceAccountName"] = json!(account);
        }
    }

    fn add_flag(&mut self, name: &str, setting: impl std::fmt::Display) {
        self.args.push(format!("--{name}={setting}"));
    }

    fn add_mount(&mut self, name: &str, path: &str, mut volume: Value) {
        volume["name"] = json!(name);
        self.volumes.push(volume);
        self.mounts.push(json!({ "name": name, "mountPath": path }));
    }

    /// Mounts one entry of a Secret, and returns its path.
    fn mount_secret(&mut self, name: &str, secret: &str, key: &str) -> String {
        let items = json!([{ "key": key, "path": key }]);
        let source = json!({ "secretName": secret, "items": items, "defaultMode": SECRET_MODE });
        self.add_mount(name, &format!("/{name}"), json!({ "secret": source }));
        format!("/{name}/{key}")
    }
}

impl Desired<'_> {
    /// The archiver's Deployment. `secrets` is a hash of the Secrets that it reads only at startup, so a change
    /// restarts it.
    pub fn archiver_deployment(
        &self,
        backup: &Backup,
        secrets: &str,
        stopped: bool,
    ) -> Result<Deployment, SpecError> {
        let mut parts = self.client_parts("run", backup);
        parts.add_flag(
            "listen-metrics-url",
            format!("http://0.0.0.0:{METRICS_PORT}"),
        );
        if let Some(interval) = &backup.base_interval {
            parts.add_flag("base-interval", interval);
        }
        let keep = &backup.keep;
        parts.add_flag("keep", keep.within.as_deref().unwrap_or(DEFAULT_KEEP));
        for (flag, count) in [
            ("last", keep.last),
            ("hourly", keep.hourly),
            ("daily", keep.daily),
            ("weekly", keep.weekly),
            ("monthly", keep.monthly),
        ] {
            parts
                .args
                .extend(count.map(|count| format!("--keep-{flag}={count}")));
        }

        let mut template = self.pod_template(parts, ARCHIVER_COMPONENT);
        let container = &mut template["spec"]["containers"][0];
        let livez = json!({ "path": "/livez", "port": "metrics" });
        container["ports"] = json!([{ "name": "metrics", "containerPort": METRICS_PORT }]);
        container["readinessProbe"] =
            json!({ "httpGet": livez, "periodSeconds": 5, "timeoutSeconds": 5 });
        container["livenessProbe"] =
            json!({ "httpGet": livez, "timeoutSeconds": 5, "failureThreshold": 18 });
        template["metadata"]["annotations"][TEMPLATE_HASH] =
            json!(hash(&json!([template, secrets])));

        let mut deployment = json!({
            "metadata": self.metadata(self.names.archiver(), &self.names.labels()),
            "spec": {
                "replicas": i32::from(!stopped),
                "revisionHistoryLimit": 1,
                // `Recreate` would wait forever for a pod on a failed node. Two archivers at once are harmless.
                "strategy": { "type": "RollingUpdate", "rollingUpdate": { "maxSurge": 0, "maxUnavailable": 1 } },
                "selector": { "matchLabels": { CLUSTER_UID: self.names.uid, COMPONENT: ARCHIVER_COMPONENT } },
                "template": template,
            },
        });
        annotate_desired_hash(&mut deployment);
        parse_object("the archiver", deployment)
    }

    /// The PVC of the archive. It has no owner: backups outlive their cluster.
    pub fn archive_volume(
        &self,
        volume: &ArchiveVolume,
    ) -> Result<PersistentVolumeClaim, SpecError> {
        let claim = json!({
            "metadata": { "name": self.names.archiver(), "labels": { BACKUP_OF: self.names.cluster } },
            "spec": claim_spec(&value(&volume.size), volume.storage_class_name.as_deref()),
        });
        parse_object("the PVC of the archive", claim)
    }

    /// A pod that takes one base.
    pub fn backup_pod(&self, name: &str, backup: &Backup) -> Result<Pod, SpecError> {
        self.task_pod(name, self.client_parts("now", backup))
    }

    /// A pod that lists the archive, which the server of every release can do. Its result is its exit code, and after a
    /// failure the end of its log.
    pub fn archive_check_pod(&self, name: &str, backup: &Backup) -> Result<Pod, SpecError> {
        let location = Location::of_backup(self.names, backup);
        let parts = PodParts::new("list", &location, &self.settings.cluster_domain);
        self.bare_pod(name, parts)
    }

    /// A pod that restores a moment to the PVC of a member, as the only member of a new cluster.
    pub fn restore_pod(
        &self,
        number: i64,
        from: &Location,
        to: &Moment,
        keep_users: bool,
    ) -> Result<Pod, SpecError> {
        let names = self.names;
        let member = self.names.member(number);
        let mut parts = PodParts::new("restore", from, &self.settings.cluster_domain);
        parts.add_mount(
            "data",
            VOLUME,
            json!({ "persistentVolumeClaim": { "claimName": member } }),
        );
        parts.add_flag("data-dir", format!("{VOLUME}/data"));
        parts.add_flag("name", &member);
        // Member numbers are never reused, so this yields a new cluster ID.
        parts.add_flag(
            "initial-cluster",
            format!("{member}={}", names.peer_url(number)),
        );
        parts.add_flag("initial-cluster-token", names.token());
        parts.add_flag("cluster-uid", &names.identity);
        parts.add_flag("keep-users", keep_users);

        let moment = [
            to.time.as_ref().map(|time| format!("--to={time}")),
            to.revision
                .map(|revision| format!("--to=revision={revision}")),
            to.index.map(|index| format!("--to=index={index}")),
            to.history
                .as_ref()
                .map(|history| format!("--history={history}")),
        ];
        parts.args.extend(moment.into_iter().flatten());
        self.task_pod(&names.restore_pod(number), parts)
    }

    /// An EtcdBackup that represents a scheduled base, or requests one if `base` is `None`.
    pub fn backup_request(&self, name: &str, base: Option<&str>) -> Result<EtcdBackup, SpecError> {
        let mut metadata = self.metadata(name.to_owned(), &self.names.labels());
        if let Some(base) = base {
            metadata["annotations"] = json!({ BASE: base });
        }
        parse_object(
            "the EtcdBackup",
            json!({ "metadata": metadata, "spec": { "cluster": self.names.cluster } }),
        )
    }

    /// A pod that reads from the members and writes to the archive.
    fn client_parts(&self, command: &str, backup: &Backup) -> PodParts {
        let names = self.names;
        let location = Location::of_backup(names, backup);
        let mut parts = PodParts::new(command, &location, &self.settings.cluster_domain);
        // Older servers do not know this flag, so it is given only when it is set.
        if backup.allow_unencrypted {
            parts.add_flag("allow-unencrypted", true);
        }
        parts.add_flag("endpoints", names.endpoint(&names.service_host()));
        parts.add_flag("cluster", true);

        if names.tls_mode().has_certificates() {
            let sources = json!([
                { "secret": { "name": names.archiver_secret() } },
                { "configMap": { "name": names.ca_config_map() } },
            ]);
            parts.add_mount(
                "client-tls",
                "/tls",
                json!({ "projected": { "defaultMode": SECRET_MODE, "sources": sources } }),
            );
            parts.add_flag("cacert", format!("/tls/{}", Side::Client.bundle_file()));
            parts.add_flag("cert", "/tls/tls.crt");
            parts.add_flag("key", "/tls/tls.key");
        }

        let scratch = backup.scratch.as_ref().map(|scratch| {
            let spec = claim_spec(&value(&scratch.size), scratch.storage_class_name.as_deref());
            json!({ "ephemeral": { "volumeClaimTemplate": { "spec": spec } } })
        });
        parts.add_mount(
            "scratch",
            "/scratch",
            scratch.unwrap_or(json!({ "emptyDir": {} })),
        );
        parts.add_flag("scratch-dir", "/scratch");
        parts
    }

    /// A pod whose result is in its container's termination message.
    fn task_pod(&self, name: &str, mut parts: PodParts) -> Result<Pod, SpecError> {
        parts.add_flag("result-file", "/dev/termination-log");
        self.bare_pod(name, parts)
    }

    /// A bare pod instead of a Job: the planner decides about retries, and a sidecar would keep a Job from completing.
    fn bare_pod(&self, name: &str, mut parts: PodParts) -> Result<Pod, SpecError> {
        parts.spec["restartPolicy"] = json!("Never");
        let mut pod = self.pod_template(parts, TASK_COMPONENT);
        pod["metadata"]["name"] = json!(name);
        pod["metadata"]["ownerReferences"] = json!([self.owner()]);
        parse_object("the pod", pod)
    }

    fn pod_template(&self, mut parts: PodParts, component: &str) -> Value {
        let mut labels = self.configured_pod_labels();
        labels.remove(SERVING);
        labels.extend(self.names.labels().into_iter().chain(parts.labels));
        labels.insert(COMPONENT.to_owned(), component.to_owned());
        let resources = self
            .spec
            .backup
            .as_ref()
            .and_then(|backup| backup.resources.as_ref());
        let default = json!({ "requests": { "cpu": "50m", "memory": "128Mi" } });
        let container = self.container_with(json!({
            "args": parts.args,
            "env": parts.env,
            "volumeMounts": parts.mounts,
            "resources": resources.map_or(default, value),
        }));
        parts.spec["containers"] = json!([container]);
        parts.spec["volumes"] = json!(parts.volumes);
        json!({
            "metadata": { "labels": labels, "annotations": self.configured_pod_annotations() },
            "spec": self.pod_with(parts.spec),
        })
    }
}
