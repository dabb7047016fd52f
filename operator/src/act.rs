//! Executes the steps of a plan. Each step is one mutating call, which times out before the leader election Lease
//! expires. It names the UID or resource version of its object, so the API server refuses it if the object has changed.
//!
//! [`Executor::execute_step`] dispatches each step to the submodule for its subject. `api.rs` has the shared requests.

pub(crate) mod api;
mod backups;
mod certificates;
mod client_service;
mod etcd_calls;
mod members;
mod migration;
mod shared_objects;
mod volumes;

use std::fmt::Debug;

use contract::backup::TAKE_ARCHIVE;
use crds::{EtcdCluster, EtcdClusterStatus};
use kube::Client;
use mtls::issue::IssueFn;
use planner::{
    desired::Desired,
    facts::{
        Facts,
        held::{PodKind, held_spec},
    },
    observed::Observed,
    step::{SetStep, Step, backup::BackupStep},
};

use self::api::write_status;
use crate::{Error, etcd::Etcd, lease::LeaseDeadline};

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The step is done. Observe again.
    Done,
    /// The step must be retried later. Nothing changed.
    NotYet,
}

/// Executes steps against Kubernetes and etcd.
pub struct Executor<'a, E> {
    /// The API server.
    pub client: &'a Client,
    /// The client for etcd's members.
    pub etcd: &'a E,
    /// Makes each call time out before the leader election Lease expires.
    pub lease_deadline: &'a LeaseDeadline,
    /// Generates certificates.
    pub issue_certificate: &'a IssueFn,
}

impl<E: Etcd> Executor<'_, E> {
    /// Writes the status, provided that the object still has the version that the plan was made from.
    ///
    /// # Errors
    /// The object changed, or the API server does not respond.
    pub async fn update_status(
        &self,
        observed: &Observed,
        status: &EtcdClusterStatus,
    ) -> Result<(), Error> {
        let mut cluster = EtcdCluster::new(&observed.names.cluster, observed.spec.clone());
        cluster.metadata.namespace = Some(observed.names.namespace.clone());
        cluster.metadata.uid = Some(observed.names.uid.clone());
        cluster.metadata.resource_version = Some(observed.resource_version.clone());
        cluster.status = Some(status.clone());
        write_status(self.client, self.lease_deadline, &cluster)
            .await
            .map(drop)
    }

    /// Executes one step.
    ///
    /// # Errors
    /// The request was refused or timed out, or the Lease is lost. The step may have taken effect anyway; the next
    /// observation shows that.
    pub async fn execute_step(&self, observed: &Observed, step: &Step) -> Result<Outcome, Error> {
        let kind = match step {
            Step::Set(SetStep::CreateSet(_)) => Some(PodKind::Member),
            // A member that an update has reached keeps it.
            Step::Set(SetStep::RevertSet { member, .. }) => {
                let set = members::stateful_set_of(observed, *member);
                let is_updated =
                    set.is_some_and(|set| set.template.spec_hash == observed.template.spec_hash);
                (!is_updated).then_some(PodKind::Member)
            }
            Step::Backup(step) => Some(match **step {
                BackupStep::StartRestore { .. }
                | BackupStep::CheckPlacement(..)
                | BackupStep::AdvanceRestore(..) => PodKind::Member,
                _ => PodKind::Backup,
            }),
            _ => None,
        };
        let held = kind
            .and_then(|kind| held_spec(&Facts::of(observed), kind))
            .map(Box::new);
        let version = observed.status.version.clone().unwrap_or_default();
        let desired = Desired {
            names: &observed.names,
            spec: &observed.spec,
            version: &version,
            restart: observed.template.restart.as_deref(),
            requests: observed.status.requests.as_ref(),
            settings: &observed.settings,
            takes_archive: observed.annotations.get(TAKE_ARCHIVE).map(String::as_str),
        }
        .with_held(held.as_deref());

        // Some futures are boxed, so that the future of this function stays small.
        match step {
            Step::Shared(step) => self.change_shared_object(observed, &desired, step).await,
            Step::Record(step) => self.change_record(observed, &desired, step).await,
            Step::Set(step) => self.change_stateful_set(observed, &desired, step).await,
            Step::Pod(step) => self.change_pod(observed, step).await,
            Step::Volume(step) => self.change_data_volume(observed, &desired, step).await,
            Step::Etcd(step) => self.change_etcd(observed, step).await,
            Step::Wal(member, step) => {
                Box::pin(self.change_wal_volume(observed, &desired, *member, step)).await
            }
            Step::Certificates(step) => {
                self.execute_certificate_step(observed, &desired, step)
                    .await
            }
            Step::Backup(step) => {
                Box::pin(self.execute_backup_step(observed, &desired, step)).await
            }
            Step::Migration(step) => {
                Box::pin(self.execute_migration_step(observed, &desired, step)).await
            }
            Step::Relabel(object) => Box::pin(self.relabel(observed, object)).await,
            // These steps have no effect, and the reconciler handles them without calling this function.
            Step::Wait(_) | Step::Rest => Ok(Outcome::NotYet),
        }
    }
}
