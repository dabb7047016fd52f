//! The flags, variables and volumes with which a pod opens an archive.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::{
    archive::{Location, Store},
    bucket::{Bucket, Entries},
    desired::{compare::hash, pods::SECRET_MODE},
    names::{ARCHIVE_LABEL, ARCHIVE_VOLUME},
};

/// A pod under construction.
#[derive(Default)]
pub(crate) struct PodBuilder {
    pub args: Vec<String>,
    pub env: Vec<Value>,
    pub mounts: Vec<Value>,
    pub volumes: Vec<Value>,
    pub labels: BTreeMap<String, String>,
    /// Whether its container reads from the first client that attaches.
    pub reads_stdin: bool,
    /// The resources of its container, if they are not those for backups.
    pub resources: Option<Value>,
    /// Further fields of the pod's spec.
    pub spec: Value,
}

impl PodBuilder {
    /// A pod that runs `command`, such as `backup now`, on an archive.
    pub fn new(command: &str, location: &Location, cluster_domain: &str) -> Self {
        let mut builder = Self {
            args: command.split(' ').map(str::to_owned).collect(),
            ..Self::default()
        };
        match &location.store {
            Store::Volume(pvc_name) => builder.use_volume(pvc_name, &location.path),
            Store::Bucket(bucket) => {
                builder.add_flag("archive", location);
                builder.use_bucket(bucket, cluster_domain);
            }
        }

        if let Some(secret) = &location.key_secret {
            let file = builder.mount_secret("encryption", secret, "key");
            builder.add_flag("encryption-key-file", file);
        }
        for (index, secret) in location.former_key_secrets.iter().enumerate() {
            let file = builder.mount_secret(&format!("former-key-{index}"), secret, "key");
            builder.add_flag("former-encryption-key-file", file);
        }
        builder
    }

    /// Mounts the PVC of the archive.
    fn use_volume(&mut self, pvc_name: &str, path: &str) {
        self.add_flag("archive", format!("/archive/{path}"));
        let source = json!({ "persistentVolumeClaim": { "claimName": pvc_name } });
        self.add_mount(ARCHIVE_VOLUME, "/archive", source);

        // Most volumes attach to one node at a time, so all pods that use this PVC must run on the same node. The
        // scheduler places the first of them freely.
        self.labels
            .insert(ARCHIVE_LABEL.to_owned(), hash(&json!(pvc_name)));
        let term = json!({
            "topologyKey": "kubernetes.io/hostname",
            "labelSelector": { "matchLabels": self.labels },
        });
        self.spec["affinity"]["podAffinity"] =
            json!({ "requiredDuringSchedulingIgnoredDuringExecution": [term] });
    }

    /// Sets the environment variables and the service account for a bucket.
    pub fn use_bucket(&mut self, bucket: &Bucket, cluster_domain: &str) {
        let ca_file = bucket
            .ca_secret
            .as_ref()
            .map(|secret| self.mount_secret("store-ca", &secret.name, "ca.crt"));
        let proxy = bucket.proxy.as_ref();
        let proxy_url = proxy.map(|proxy| proxy.url.as_str());
        let no_proxy = proxy.map(|proxy| {
            // Services inside the Kubernetes cluster, such as the members, are reached without the proxy.
            let cluster_suffixes = [".svc".to_owned(), format!(".svc.{cluster_domain}")];
            [&cluster_suffixes[..], &proxy.no_proxy].concat().join(",")
        });
        let own_variables = bucket
            .variables
            .iter()
            .map(|(name, value)| (*name, value.as_deref()));
        for (name, setting) in own_variables.chain([
            (bucket.ca_variable, ca_file.as_deref()),
            ("HTTPS_PROXY", proxy_url),
            ("HTTP_PROXY", proxy_url),
            ("NO_PROXY", no_proxy.as_deref()),
            (
                "CAIRN_AMBIENT_CREDENTIALS",
                bucket.is_ambient.then_some("true"),
            ),
        ]) {
            let variable = setting.map(|setting| json!({ "name": name, "value": setting }));
            self.env.extend(variable);
        }

        match (&bucket.credentials_secret, bucket.credentials) {
            (None, _) => {}
            (Some(secret), Entries::Variables { required, optional }) => {
                self.env.extend(required.iter().chain(optional).map(|key| {
                    let entry = json!({ "name": secret.name, "key": key, "optional": optional.contains(key) });
                    json!({ "name": key, "valueFrom": { "secretKeyRef": entry } })
                }));
            }
            // Only Google has its key in a file.
            (Some(secret), Entries::File(entry)) => {
                let file = self.mount_secret("store-credentials", &secret.name, entry);
                self.env
                    .push(json!({ "name": "GOOGLE_APPLICATION_CREDENTIALS", "value": file }));
            }
        }
        if let Some(account) = &bucket.service_account {
            self.spec["serviceAccountName"] = json!(account);
        }
        let identity_label = bucket
            .identity_label
            .map(|label| (label.to_owned(), "true".to_owned()));
        self.labels.extend(identity_label);
    }

    pub fn add_flag(&mut self, name: &str, setting: impl std::fmt::Display) {
        self.args.push(format!("--{name}={setting}"));
    }

    pub fn add_mount(&mut self, name: &str, path: &str, mut volume: Value) {
        volume["name"] = json!(name);
        self.volumes.push(volume);
        self.mounts.push(json!({ "name": name, "mountPath": path }));
    }

    /// Mounts one entry of a Secret, and returns its path.
    pub fn mount_secret(&mut self, name: &str, secret: &str, key: &str) -> String {
        let items = json!([{ "key": key, "path": key }]);
        let source = json!({ "secretName": secret, "items": items, "defaultMode": SECRET_MODE });
        self.add_mount(name, &format!("/{name}"), json!({ "secret": source }));
        format!("/{name}/{key}")
    }
}
