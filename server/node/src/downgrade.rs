//! Cluster downgrade to the previous release, by etcd's rules. Clients validate, enable and cancel the job. The leader
//! ends it when all members run the target release. `state::version::next_cluster_version` derives the cluster version.

use std::{sync::Arc, time::Duration};

use api::Backend;
use proto::{
    etcdserverpb::{DowngradeRequest, InternalRaftRequest, downgrade_request::DowngradeAction},
    membershippb::DowngradeInfoSetRequest,
};
use state::{
    Error,
    version::{Downgrade, Version},
};
use tracing::{info, warn};

use super::{backend::NodeBackend, peers, shared::Shared};

impl NodeBackend {
    /// Executes a downgrade request, and returns the cluster version.
    pub(super) async fn handle_downgrade_request(
        &self,
        request: &DowngradeRequest,
    ) -> Result<Version, Error> {
        match request.action() {
            DowngradeAction::Validate => {
                self.downgrade_target(&request.version).await?;
            }
            DowngradeAction::Enable => {
                let target =
                    self.downgrade_target(&request.version)
                        .await
                        .inspect_err(|error| {
                            warn!(%error, "reject downgrade request");
                        })?;
                self.set_downgrade(Some(target)).await?;
            }
            DowngradeAction::Cancel => {
                // As in etcd, the client gets no error if no downgrade was in progress.
                if let Err(error) = self.cancel_downgrade().await {
                    warn!(%error, "failed to cancel downgrade");
                }
            }
        }
        self.cluster_version()
    }

    fn cluster_version(&self) -> Result<Version, Error> {
        let version = self.shared().published.load().cluster_version;
        version.ok_or(Error::ClusterVersionUnavailable)
    }

    fn downgrade_job(&self) -> Arc<Downgrade> {
        Arc::clone(&self.shared().published.load().downgrade)
    }

    /// Parses and validates the requested target version.
    async fn downgrade_target(&self, text: &str) -> Result<Version, Error> {
        let target = Version::of_release(text).ok_or(Error::WrongDowngradeVersionFormat)?;
        self.cluster_version()?;
        self.wait_linearizable().await?;
        if self.cluster_version()?.previous_minor() != Some(target) {
            return Err(Error::InvalidDowngradeTargetVersion);
        }
        if self.downgrade_job().enabled {
            Err(Error::DowngradeInProcess)
        } else {
            Ok(target)
        }
    }

    async fn cancel_downgrade(&self) -> Result<(), Error> {
        self.wait_linearizable().await?;
        if !self.downgrade_job().enabled {
            return Err(Error::NoInflightDowngrade);
        }
        self.set_downgrade(None).await
    }

    /// Starts the downgrade job with a target version, or ends it with `None`.
    async fn set_downgrade(&self, target: Option<Version>) -> Result<(), Error> {
        let proposal = InternalRaftRequest {
            downgrade_info_set: Some(DowngradeInfoSetRequest {
                enabled: target.is_some(),
                ver: target.map(|target| target.to_string()).unwrap_or_default(),
            }),
            ..InternalRaftRequest::default()
        };
        self.propose(proposal).await.map(|_| ())
    }
}

/// Checks every `period` whether the downgrade is complete, and then ends the job.
pub(crate) async fn run(shared: Arc<Shared>, period: Duration) {
    loop {
        tokio::time::sleep(period).await;
        let backend = NodeBackend::new(Arc::clone(&shared));
        let job = backend.downgrade_job();
        if !shared.is_leader() || !job.enabled || !job.is_done(peers::versions(&shared).await) {
            continue;
        }
        info!(
            "cluster-version" = job.target_version,
            "the cluster has been downgraded"
        );
        if let Err(error) = backend.cancel_downgrade().await {
            warn!(%error, "failed to cancel downgrade");
        }
    }
}
