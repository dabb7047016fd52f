//! Executes the steps of a migration. They change objects that belong to the source, so they add no common labels.

use futures::future::try_join_all;
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{Pod, Service},
};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
};
use planner::{
    desired::{
        Desired,
        migration::{move_patch, pod_names},
    },
    names::{EARLIER_REPLICAS, STOPPED_FOR},
    observed::Observed,
    step::migration::MigrationStep as Step,
};
use serde_json::{Value, json};

use super::{
    Executor, Outcome,
    api::{api_error, merge_params, post_params, within_lease},
};
use crate::{Error, etcd::Etcd};

impl<E: Etcd> Executor<'_, E> {
    pub(super) async fn execute_migration_step(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        let source = &observed.migration;
        let migration = observed.status.migration.clone().unwrap_or_default();
        let recorded = migration
            .services
            .iter()
            .find(|service| Some(service.name.as_str()) == step.service());
        match (step, recorded) {
            (Step::Ask(address, request), _) => {
                let action = "ask the member that follows the source";
                let ask = async {
                    let answer = self.etcd.ask_follower(address, Some(*request)).await;
                    answer.map_err(|response| Error::Etcd {
                        action: action.to_owned(),
                        response,
                    })
                };
                within_lease(self.lease_deadline, action, ask).await?;
                // The follower commits a moment later. Until then the plan repeats this step.
                let is_commit = matches!(request, cutover::Request::Commit { .. });
                Ok(if is_commit {
                    Outcome::NotYet
                } else {
                    Outcome::Done
                })
            }
            (Step::StopSource(cluster_id), _) => {
                let replicas = source.source_replicas().to_string();
                let annotations = json!({ STOPPED_FOR: cluster_id, EARLIER_REPLICAS: replicas });
                // The pods are deleted first. The StatefulSet's controller would give them their whole grace period,
                // which a kubelet does not shorten once it has begun. If the operator dies between the two, the pods
                // come back fenced, and the next operator repeats the step.
                self.scale_source(observed, 0, &annotations, merge_params().dry_run())
                    .await?;
                // The annotations forbid an abort from now on, because a pod that ends may remove its member.
                self.scale_source(
                    observed,
                    source.source_replicas(),
                    &annotations,
                    merge_params(),
                )
                .await?;
                try_join_all(
                    source
                        .pods
                        .iter()
                        .map(|pod| self.delete_source_pod(observed, pod)),
                )
                .await?;
                self.scale_source(observed, 0, &annotations, merge_params())
                    .await
            }
            (Step::StartSource(replicas), _) => {
                let annotations = json!({ STOPPED_FOR: null, EARLIER_REPLICAS: null });
                self.scale_source(observed, *replicas, &annotations, merge_params())
                    .await
            }
            (Step::MoveService(name), Some(recorded)) => {
                let service = source.services.get(name);
                let Some(patch) =
                    service.and_then(|service| move_patch(&observed.names, service, recorded))
                else {
                    return Ok(Outcome::NotYet);
                };
                self.merge::<Service>(&format!("change the Service {name}"), observed, name, patch)
                    .await
            }
            (Step::RecreateService(name), Some(recorded)) => {
                let action = format!("create the Service {name}");
                let api: Api<Service> = self.api(observed);
                // Clients may have the address in their settings. If another Service has taken it, the name still works.
                let mut recorded = recorded.clone();
                let failed = observed
                    .deferred
                    .get(planner::step::Step::from(step.clone()).key().as_ref())
                    .cloned();
                recorded
                    .cluster_ip
                    .take_if(|_| failed.is_some_and(|failed| failed.refused.is_some()));
                let service = desired.recreated_service(&recorded)?;
                let create = async {
                    api.create(&post_params(), &service)
                        .await
                        .map_err(api_error(&action))
                };
                within_lease(self.lease_deadline, &action, create)
                    .await
                    .map(|_| Outcome::Done)
            }
            (Step::KeepPodNames(name), _) => {
                let (Some(service), Some(address)) =
                    (source.services.get(name), source.client_addresses.first())
                else {
                    return Ok(Outcome::NotYet);
                };
                // An apply creates the object too, and a Role can limit it to this name.
                self.apply(
                    observed,
                    pod_names(&observed.names, service, &migration.pod_names, address)?,
                )
                .await
            }
            (Step::MoveService(_) | Step::RecreateService(_), None) => Ok(Outcome::NotYet),
        }
    }

    /// The patch has no resource version, which the source's own controller changes all the time.
    async fn scale_source(
        &self,
        observed: &Observed,
        replicas: i32,
        annotations: &Value,
        parameters: PatchParams,
    ) -> Result<Outcome, Error> {
        let Some(set) = &observed.migration.stateful_set else {
            return Ok(Outcome::NotYet);
        };
        let change = json!({
            "metadata": { "uid": set.uid(), "annotations": annotations },
            "spec": { "replicas": replicas },
        });
        let (action, name, change) = (
            "scale the source's StatefulSet",
            set.name_any(),
            Patch::Merge(change),
        );
        let scaled = self.patch::<StatefulSet, _>(action, observed, &name, &parameters, &change);
        scaled.await.map(|_| Outcome::Done)
    }

    /// A fenced member has nothing to finish, and would wait for its clients' streams. With a grace period of 1 the
    /// kubelet still confirms the end of the containers. With 0 it would not.
    async fn delete_source_pod(&self, observed: &Observed, pod: &Pod) -> Result<Outcome, Error> {
        let parameters = DeleteParams::default()
            .grace_period(1)
            .preconditions(Preconditions {
                uid: pod.uid(),
                resource_version: None,
            });
        self.delete_with::<Pod>(observed, &pod.name_any(), parameters)
            .await
    }
}
