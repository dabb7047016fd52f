//! Watches EtcdBackups and EtcdRestores. The reconciliation of their cluster executes them. Requests that no
//! reconciliation would see are refused here.

use std::fmt::Debug;

use crds::{
    EtcdBackup, EtcdCluster, EtcdRestore,
    requests::{BackupPhase, RestorePhase},
};
use futures::{Stream, StreamExt};
use kube::{
    Api, Client, Resource, ResourceExt,
    core::{DeserializeGuard, NamespaceResourceScope},
    runtime::{WatchStreamExt, reflector::ObjectRef, watcher},
};
use serde::{Serialize, de::DeserializeOwned};
use tracing::warn;

use crate::{Error, act::write_status, lease::Fence, observe::read};

/// Why a request for a cluster without backups fails.
pub(crate) const NO_BACKUP: &str =
    "the cluster has no spec.backup: set it, and create this object again";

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
        (status.phase, status.message) = (BackupPhase::Failed, Some(message.to_owned()));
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
        (status.phase, status.message) = (RestorePhase::Failed, message.to_owned());
        failed
    }
}

/// Yields the clusters whose requests change. This watch has its own backoff: as one of the controller's watches, a
/// missing CRD would delay the events of all other kinds.
pub fn watch<K: Request>(
    api: Api<K>,
    fence: Fence,
) -> impl Stream<Item = ObjectRef<DeserializeGuard<EtcdCluster>>> + Send {
    let client = api.clone().into_client();
    let changes = watcher(api, watcher::Config::default())
        .default_backoff()
        .touched_objects();
    changes.filter_map(move |request| {
        let (client, fence) = (client.clone(), fence.clone());
        async move {
            let kind = K::kind(&());
            let request = request
                .inspect_err(|error| warn!(%kind, %error, "failed to watch; is its CRD installed?"))
                .ok()?;
            if request.is_pending()
                && let Err(error) = refuse_if_unserved(&client, &fence, &request).await
            {
                warn!(%kind, name = request.name_any(), %error, "failed to check the request");
            }
            Some(ObjectRef::new(request.cluster()).within(&request.namespace()?))
        }
    })
}

async fn refuse_if_unserved<K: Request>(
    client: &Client,
    fence: &Fence,
    request: &K,
) -> Result<(), Error> {
    let api: Api<EtcdCluster> =
        Api::namespaced(client.clone(), &request.namespace().unwrap_or_default());
    let failed = match read("read the EtcdCluster", api.get_opt(request.cluster())).await? {
        None => request.with_failure(&format!(
            "there is no EtcdCluster {} in this namespace",
            request.cluster()
        )),
        Some(cluster) if cluster.spec.backup.is_none() => request.with_failure(NO_BACKUP),
        Some(_) => return Ok(()),
    };
    write_status(client, fence, &*failed).await.map(drop)
}
