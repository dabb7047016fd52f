//! What the members of one of two sites need to reach the other. Nothing here depends on the role, so a change of roles
//! replaces no pod.

use crds::replication::Reads;

use crate::{
    archive::{Location, Store},
    desired::{Desired, builder::PodBuilder},
};

impl Desired<'_> {
    /// The additions to a member's pod. They are empty without `spec.replication`.
    pub(super) fn site_parts(&self) -> PodBuilder {
        let mut parts = PodBuilder::default();
        let Some(replication) = &self.spec.replication else {
            return parts;
        };
        parts.add_flag("cairn-site", &replication.site);
        if let Some(delay) = &replication.delay {
            parts.add_flag("cairn-standby-delay", delay);
        }
        if replication.reads == Some(Reads::Stale) {
            parts.add_flag("cairn-standby-stale-reads", true);
        }

        let source = &replication.source;
        if !source.endpoints.is_empty() {
            parts.add_flag("cairn-remote", source.endpoints.join(","));
            let tls_files = source.tls_secret_ref.iter().flat_map(|secret| {
                [
                    ("cacert", "ca.crt"),
                    ("cert", "tls.crt"),
                    ("key", "tls.key"),
                ]
                .map(|(flag, entry)| (flag, &secret.name, entry))
            });
            let password = self
                .spec
                .root_password()
                .map(|password| ("password-file", &password.name, &password.key[..]));
            for (flag, secret, entry) in tls_files.chain(password) {
                let file = parts.mount_secret(&format!("remote-{flag}"), secret, entry);
                parts.add_flag(&format!("cairn-remote-{flag}"), file);
            }
        }

        if let (Some(archive), Some(location)) = (
            &source.archive,
            Location::of_other_site(self.names, self.spec),
        ) && let Store::Bucket(bucket) = &location.store
        {
            parts.add_flag("cairn-remote-archive", &location);
            parts.use_bucket(bucket, &self.settings.cluster_domain);
            let keys = archive.encryption_key_secret_refs.iter().enumerate();
            let files: Vec<String> = keys
                .map(|(index, secret)| {
                    parts.mount_secret(&format!("remote-archive-key-{index}"), &secret.name, "key")
                })
                .collect();
            if !files.is_empty() {
                parts.add_flag("cairn-remote-archive-key-file", files.join(","));
            }
        }
        parts
    }

    /// The path of the readiness probe. A standby serves reads, and a fenced primary its last entries.
    pub(super) fn readiness_path(&self) -> &'static str {
        match self.spec.replication {
            Some(_) => "/readyz?standby=true",
            None => "/readyz",
        }
    }
}
