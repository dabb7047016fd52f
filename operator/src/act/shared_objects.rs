//! Executes the steps for the objects that all members share, and for common labels and annotations.

use k8s_openapi::api::{networking::v1::NetworkPolicy, policy::v1::PodDisruptionBudget};
use kube::{
    Api,
    api::{DynamicObject, Patch},
};
use planner::{
    common::{Common, Relabel},
    desired::Desired,
    observed::Observed,
    plan::Step,
};
use serde_json::{Value, json};

use crate::{Error, etcd::Etcd};

use super::{
    Executor, Outcome,
    api::{api_error, merge_params, with_preconditions, within_lease},
};

impl<E: Etcd> Executor<'_, E> {
    /// Executes a step for a Service, the PodDisruptionBudget or the members' NetworkPolicy.
    pub(super) async fn change_shared_object(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        match step {
            Step::CreatePeerService => self.create(observed, desired.peer_service()?).await,
            Step::ApplyPeerService => self.apply(observed, desired.peer_service()?).await,
            Step::CreateClientService => {
                self.create(observed, desired.first_client_service()?).await
            }
            Step::ApplyClientService => self.apply(observed, desired.client_service()?).await,
            Step::CreateBudget(min_available) => {
                self.create(observed, desired.disruption_budget(*min_available)?)
                    .await
            }
            Step::ApplyBudget(min_available) => {
                self.change_budget(observed, &desired.disruption_budget(*min_available)?)
                    .await
            }
            Step::DeleteBudget(target) => {
                let name = observed.names.disruption_budget();
                self.delete::<PodDisruptionBudget>(observed, &name, target)
                    .await
            }
            Step::CreateNetworkPolicy => self.create(observed, desired.network_policy()?).await,
            Step::ApplyNetworkPolicy => self.apply(observed, desired.network_policy()?).await,
            Step::DeleteNetworkPolicy(target) => {
                let name = observed.names.network_policy();
                self.delete::<NetworkPolicy>(observed, &name, target).await
            }
            _ => Ok(Outcome::NotYet),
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
        object: &Relabel,
    ) -> Result<Outcome, Error> {
        let Relabel { kind, name, patch } = object;
        let resource = kind.resource();
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.client.clone(), &observed.names.namespace, &resource);
        let action = format!(
            "set the common labels and annotations of {} {name}",
            kind.name()
        );

        let change = async {
            let changed = api.patch(name, &merge_params(), &Patch::Merge(patch)).await;
            changed.map_err(api_error(&action))
        };
        let changed = within_lease(self.fence, &action, change).await?;

        // An admission webhook may revert it. The same step would then be repeated for ever.
        match Common::of_object(&observed.spec, &observed.names, *kind, name)
            .patch_for(&changed.metadata)
        {
            None => Ok(Outcome::Done),
            Some(_) => Err(Error::NotKept {
                kind: kind.name().to_owned(),
                name: name.clone(),
            }),
        }
    }
}
