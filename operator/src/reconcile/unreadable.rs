//! Takes the green conditions back when a cluster's objects cannot be read for some time.

use crds::EtcdCluster;
use jiff::SignedDuration;
use kube::Api;
use planner::status::unobserved::unobserved_status;

use crate::{Error, act::api::write_status, etcd::Etcd, observe::read, reconcile::Context};

/// A shorter failure may be the restart of an API server.
const UNREADABLE_TIMEOUT: SignedDuration = SignedDuration::from_secs(30);

impl<E: Etcd> Context<E> {
    /// Records that an observation has failed with `error`, and writes that into the status once it has lasted.
    pub(super) async fn report_unreadable(
        &self,
        key: (String, String),
        error: &Error,
    ) -> Result<(), Error> {
        let now = (self.clock)();
        let since = *self
            .cluster_states
            .lock()
            .entry(key.clone())
            .or_default()
            .unreadable_since
            .get_or_insert(now);
        if now.duration_since(since) < UNREADABLE_TIMEOUT {
            return Ok(());
        }

        let (namespace, name) = key;
        let api: Api<EtcdCluster> = Api::namespaced(self.client.clone(), &namespace);
        let Some(mut cluster) = read("read the EtcdCluster", api.get_opt(&name)).await? else {
            return Ok(());
        };
        let stored = cluster.status.take().unwrap_or_default();
        let status = unobserved_status(&stored, &error.to_string(), now);
        self.telemetry.record_cluster(&namespace, &name, &status);
        if status != stored {
            cluster.status = Some(status);
            write_status(&self.client, &self.lease_deadline, &cluster).await?;
        }
        Ok(())
    }
}
