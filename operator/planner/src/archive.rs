//! Where the archive of a cluster is: in a bucket, or on a PVC.

use std::fmt;

use crds::{
    EtcdClusterSpec,
    backup::{Backup, BootstrapRestore, Moment, SecretRef},
};

use crate::{bucket::Bucket, names::Names};

/// The location of an archive.
#[derive(Clone, Debug, PartialEq)]
pub struct Location {
    /// The bucket or volume.
    pub store: Store,
    /// The prefix or folder in it.
    pub path: String,
    /// The Secret with the encryption key.
    pub key_secret: Option<String>,
    /// The Secrets with keys that only decrypt.
    pub former_key_secrets: Vec<String>,
}

/// Where a restore reads its data.
#[derive(Clone, Debug, PartialEq)]
pub enum Origin {
    /// A moment in an archive.
    Archive(Location, Moment),
    /// A snapshot with this SHA-256, which a user uploads to the pod.
    Upload(String),
}

/// The storage of an archive.
#[derive(Clone, Debug, PartialEq)]
pub enum Store {
    /// A bucket.
    Bucket(Box<Bucket>),
    /// A PVC, by its name.
    Volume(String),
}

impl Location {
    /// The archive that a cluster writes to.
    pub fn of_backup(names: &Names, backup: &Backup) -> Self {
        let pvc_name = backup
            .volume
            .as_ref()
            .and_then(|volume| volume.claim_name.as_ref());
        Self::new(
            names,
            &names.cluster,
            Bucket::of_backup(backup),
            pvc_name,
            backup.encryption_key_secret_ref.as_ref(),
            &backup.former_encryption_key_secret_refs,
        )
    }

    /// The archive that a new cluster starts from.
    pub fn of_source(names: &Names, source: &BootstrapRestore) -> Self {
        let cluster = source.cluster.as_ref().unwrap_or(&names.cluster);
        let pvc_name = source.volume.as_ref().map(|volume| &volume.claim_name);
        Self::new(
            names,
            cluster,
            Bucket::of_source(source),
            pvc_name,
            source.encryption_key_secret_ref.as_ref(),
            &source.former_encryption_key_secret_refs,
        )
    }

    /// The archive of the other site, without its keys.
    pub fn of_other_site(names: &Names, spec: &EtcdClusterSpec) -> Option<Self> {
        let bucket = Some(Bucket::of_other_site(spec)?);
        Some(Self::new(names, &names.cluster, bucket, None, None, &[]))
    }

    /// The archive of `cluster`: in `bucket` if there is one, otherwise on a PVC, by default the archiver's own.
    fn new(
        names: &Names,
        cluster: &str,
        bucket: Option<Bucket>,
        pvc_name: Option<&String>,
        key: Option<&SecretRef>,
        former_keys: &[SecretRef],
    ) -> Self {
        let (store, path) = match bucket {
            Some(bucket) => {
                let default_prefix = || format!("{}/{cluster}", names.namespace);
                let prefix = bucket.prefix.clone().unwrap_or_else(default_prefix);
                (Store::Bucket(Box::new(bucket)), prefix)
            }
            None => (
                Store::Volume(pvc_name.cloned().unwrap_or_else(|| names.archiver())),
                cluster.to_owned(),
            ),
        };
        Self {
            store,
            path,
            key_secret: key.map(|key| key.name.clone()),
            former_key_secrets: former_keys.iter().map(|key| key.name.clone()).collect(),
        }
    }

    /// Whether both name the same archive, whatever their credentials and keys.
    pub fn is_same_archive(&self, other: &Self) -> bool {
        let is_same_store = match (&self.store, &other.store) {
            (Store::Bucket(this), Store::Bucket(other)) => this.is_same(other),
            (this, other) => this == other,
        };
        is_same_store && self.path.trim_matches('/') == other.path.trim_matches('/')
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.store {
            Store::Bucket(bucket) => write!(f, "{}/{}", bucket.url, self.path),
            Store::Volume(pvc_name) => write!(f, "PVC {pvc_name}, folder {}", self.path),
        }
    }
}

/// The SHA-256 in `spec.bootstrap.snapshot`.
pub fn bootstrap_snapshot(spec: &EtcdClusterSpec) -> Option<&String> {
    Some(&spec.bootstrap.as_ref()?.snapshot.as_ref()?.sha256)
}

/// `spec.bootstrap.restore`.
pub(crate) fn bootstrap_source(spec: &EtcdClusterSpec) -> Option<&BootstrapRestore> {
    spec.bootstrap.as_ref()?.restore.as_ref()
}
