//! The objects that request a backup or a restore.

use std::fmt::Debug;

use crds::{
    EtcdBackup, EtcdRestore,
    requests::{BackupPhase, RestorePhase},
};
use kube::{Resource, ResourceExt, core::NamespaceResourceScope};
use serde::{Serialize, de::DeserializeOwned};

use crate::names::BASE_BACKUP_ANNOTATION;

/// Why a request for a cluster without backups fails.
pub const NO_BACKUP_MESSAGE: &str =
    "the cluster has no spec.backup: set it, and create this object again";

/// The name of the scheduled base backup that an EtcdBackup represents; `None` for an on-demand backup.
pub(crate) fn scheduled_base_name(backup: &EtcdBackup) -> Option<&String> {
    backup.annotations().get(BASE_BACKUP_ANNOTATION)
}

/// An EtcdBackup or an EtcdRestore.
pub trait Request:
    Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Clone
    + Debug
    + Serialize
    + DeserializeOwned
    + Send
    + Sync
    + 'static
{
    /// The name of its cluster.
    fn cluster(&self) -> &str;
    /// Whether it has not started.
    fn is_pending(&self) -> bool;
    /// Returns a copy with the phase `Failed` and this message.
    fn with_failure(&self, message: &str) -> Box<Self>;
}

impl Request for EtcdBackup {
    fn cluster(&self) -> &str {
        &self.spec.cluster
    }

    fn is_pending(&self) -> bool {
        self.phase() == BackupPhase::Pending
    }

    fn with_failure(&self, message: &str) -> Box<Self> {
        let mut failed = Box::new(self.clone());
        let status = failed.status.get_or_insert_default();
        status.phase = BackupPhase::Failed;
        status.message = Some(message.to_owned());
        failed
    }
}

impl Request for EtcdRestore {
    fn cluster(&self) -> &str {
        &self.spec.cluster
    }

    fn is_pending(&self) -> bool {
        self.phase() == RestorePhase::Pending
    }

    fn with_failure(&self, message: &str) -> Box<Self> {
        let mut failed = Box::new(self.clone());
        let status = failed.status.get_or_insert_default();
        status.phase = RestorePhase::Failed;
        status.message = message.to_owned();
        failed
    }
}
