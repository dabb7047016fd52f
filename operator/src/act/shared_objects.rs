//! Executes the steps for the objects that all members share, and for common labels and annotations.

use k8s_openapi::api::{networking::v1::NetworkPolicy, policy::v1::PodDisruptionBudget};
use kube::{
    Api,
    api::{DynamicObject, Patch},
};
use planner::{common::Relabel, desired::Desired, observed::Observed, step::SharedStep};
use serde_json::{Value, json};

use super::{
    Executor, Outcome,
    api::{api_error, merge_params, with_preconditions, within_lease},
};
use crate::{Error, etcd::Etcd};

impl<E: Etcd> Executor<'_, E> {
    /// Executes a step for a Service, the PodDisruptionBudget or the members' NetworkPolicy.
    pub(super) async fn change_shared_object(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &SharedStep,
    ) -> Result<Outcome, Error> {
        match step {
            SharedStep::CreatePeerService => self.create(observed, desired.peer_service()?).await,
            SharedStep::ApplyPeerService => self.apply(observed, desired.peer_service()?).await,
            SharedStep::CreateClientService => {
                Box::pin(self.create_client_service(observed, desired)).await
            }
            SharedStep::ApplyClientService => {
                Box::pin(self.change_client_service(observed, desired)).await
            }
            SharedStep::CreateBudget(min_available) => {
                self.create(observed, desired.disruption_budget(*min_available)?)
                    .await
            }
            SharedStep::ApplyBudget(min_available) => {
                self.change_budget(observed, &desired.disruption_budget(*min_available)?)
                    .await
            }
            SharedStep::DeleteBudget(preconditions) => {
                let name = observed.names.disruption_budget();
                self.delete::<PodDisruptionBudget>(observed, &name, preconditions)
                    .await
            }
            SharedStep::CreateNetworkPolicy => {
                self.create(observed, desired.network_policy()?).await
            }
            SharedStep::ApplyNetworkPolicy => self.apply(observed, desired.network_policy()?).await,
            SharedStep::DeleteNetworkPolicy(preconditions) => {
                let name = observed.names.network_policy();
                self.delete::<NetworkPolicy>(observed, &name, preconditions)
                    .await
            }
        }
    }

    /// Restores the desired state of the PodDisruptionBudget by a merge patch. A user may have set `maxUnavailable`. An
    /// apply would keep that field, and the API server rejects `minAvailable` beside it.
    async fn change_budget(
        &self,
        observed: &Observed,
        budget: &PodDisruptionBudget,
    ) -> Result<Outcome, Error> {
        let mut change = json!(budget);
        change["spec"]["maxUnavailable"] = Value::Null;
        if let Some(existing) = &observed.budget {
            change = with_preconditions(&existing.preconditions, change);
        }
        let parameters = merge_params();
        let change = Patch::Merge(&change);
        self.patch_and_verify(observed, budget, &parameters, &change)
            .await
    }

    /// Corrects the common labels and annotations of an object.
    pub(super) async fn relabel(
        &self,
        observed: &Observed,
        Relabel { kind, name, patch }: &Relabel,
    ) -> Result<Outcome, Error> {
        let resource = kind.resource();
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.client.clone(), &observed.names.namespace, &resource);
        let action = format!(
            "set the common labels and annotations of {} {name}",
            kind.name()
        );

        let request = async {
            let patched = api.patch(name, &merge_params(), &Patch::Merge(patch)).await;
            patched.map_err(api_error(&action))
        };
        let stored = within_lease(self.lease_deadline, &action, request).await?;

        // An admission webhook may have reverted the patch. Without this check, the step would be repeated forever.
        if !is_applied(&patch["metadata"], &json!(stored.metadata)) {
            return Err(Error::ChangeReverted {
                kind: kind.name().to_owned(),
                name: name.clone(),
            });
        }
        Ok(Outcome::Done)
    }
}

/// Whether a merge patch would change nothing.
fn is_applied(patch: &Value, stored: &Value) -> bool {
    match patch {
        Value::Object(fields) => fields
            .iter()
            .all(|(key, value)| is_applied(value, &stored[key])),
        value => value == stored,
    }
}
