//! Watches EtcdBackups and EtcdRestores. The reconciliation of their cluster executes them. Requests that no
//! reconciliation would see are refused here.

use crds::EtcdCluster;
use futures::{Stream, StreamExt};
use kube::{
    Api, Client, ResourceExt,
    core::DeserializeGuard,
    runtime::{WatchStreamExt, reflector::ObjectRef, watcher},
};
use planner::backup::{NO_BACKUP, Request};
use tracing::warn;

use crate::{Error, act::api::write_status, lease::Fence, observe::read};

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
        let client = client.clone();
        let fence = fence.clone();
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
