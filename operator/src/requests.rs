//! Watches the requests for backups and restores: EtcdBackups and EtcdRestores. The reconciliation of their cluster
//! executes them. A request whose cluster is missing or has no `spec.backup` is refused here instead.

use std::time::Duration;

use crds::EtcdCluster;
use futures::{Stream, StreamExt};
use jiff::Timestamp;
use kube::{
    Api, Client, ResourceExt,
    runtime::{WatchStreamExt, reflector::ObjectRef, watcher},
};
use planner::observed::requests::{NO_BACKUP_MESSAGE, Request};
use tracing::warn;

use crate::{
    Error, act::api::write_request_status, lease::LeaseDeadline, observe::read, watched::Watched,
};

/// Helm and Flux create kinds in the order of the alphabet, so an EtcdBackup comes a moment before its cluster.
const CLUSTER_GRACE: Duration = Duration::from_secs(5);

/// Yields the cluster of each request that changes. This watch has its own backoff. If it shared the controller's, a
/// missing CRD would delay the events of all other kinds.
pub fn watch<K: Request>(
    api: Api<Watched<K>>,
    lease_deadline: LeaseDeadline,
) -> impl Stream<Item = ObjectRef<Watched<EtcdCluster>>> + Send {
    let client = api.clone().into_client();
    let changes = watcher(api, watcher::Config::default())
        .default_backoff()
        .touched_objects();
    changes.filter_map(move |request| {
        let client = client.clone();
        let lease_deadline = lease_deadline.clone();
        async move {
            let kind = K::kind(&());
            let request = request
                .inspect_err(|error| warn!(%kind, %error, "failed to watch; is its CRD installed?"))
                .ok()?;
            let name = request.name_any();
            let request = request
                .object
                .inspect_err(|error| warn!(%kind, name, error, "failed to parse the request"))
                .ok()?;
            if request.is_pending()
                && let Err(error) =
                    fail_if_cluster_has_no_backup(&client, &lease_deadline, &request).await
            {
                warn!(%kind, name = request.name_any(), %error, "failed to check the request");
            }
            Some(ObjectRef::new(request.cluster()).within(&request.namespace()?))
        }
    })
}

/// Marks a request as failed if its cluster does not exist or has no `spec.backup`.
async fn fail_if_cluster_has_no_backup<K: Request>(
    client: &Client,
    lease_deadline: &LeaseDeadline,
    request: &K,
) -> Result<(), Error> {
    let api: Api<EtcdCluster> =
        Api::namespaced(client.clone(), &request.namespace().unwrap_or_default());
    let mut cluster = read("read the EtcdCluster", api.get_opt(request.cluster())).await?;
    if cluster.is_none()
        && let Some(created) = request.creation_timestamp()
    {
        let age = Timestamp::now().duration_since(created.0).unsigned_abs();
        tokio::time::sleep(CLUSTER_GRACE.saturating_sub(age)).await;
        cluster = read("read the EtcdCluster", api.get_opt(request.cluster())).await?;
    }
    let failed_request = match cluster {
        None => request.with_failure(&format!(
            "there is no EtcdCluster {} in this namespace",
            request.cluster()
        )),
        Some(cluster) if cluster.spec.backup.is_none() => request.with_failure(NO_BACKUP_MESSAGE),
        Some(_) => return Ok(()),
    };
    write_request_status(client, lease_deadline, &*failed_request)
        .await
        .map(drop)
}
