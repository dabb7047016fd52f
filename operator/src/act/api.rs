//! The mutating requests to the API server. Each one times out before the leader election Lease expires.

use std::{fmt::Debug, future::Future, time::Duration};

use crds::requests::add_conditions;
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
    core::NamespaceResourceScope,
};
use planner::{
    common::Common,
    desired::has_desired_fields,
    metadata::ObjectVersion,
    names::{CLUSTER, CLUSTER_UID},
    observed::{Observed, requests::Request},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{Executor, Outcome};
use crate::{Error, etcd::Etcd, lease::LeaseDeadline};

/// The operator's field manager name.
pub const MANAGER: &str = "cairn-operator";

/// Timeout of one mutating call. The remaining time of the Lease may shorten it.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A kind of object that lives in a namespace.
pub(crate) trait Namespaced:
    Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Clone
    + Debug
    + Serialize
    + DeserializeOwned
{
}

impl<K> Namespaced for K where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + Serialize
        + DeserializeOwned
{
}

/// Runs a call with a timeout that ends before the leader election Lease expires.
pub(crate) async fn within_lease<T>(
    lease_deadline: &LeaseDeadline,
    action: &str,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let remaining = lease_deadline.remaining()?.min(CALL_TIMEOUT);
    match tokio::time::timeout(remaining, call).await {
        Ok(result) => result,
        Err(_) => Err(Error::Timeout(action.to_owned())),
    }
}

/// Returns a function for `map_err` that adds the attempted action to an error of the API server.
pub(crate) fn api_error(action: &str) -> impl FnOnce(kube::Error) -> Error + '_ {
    move |source| Error::Api {
        action: action.to_owned(),
        source: Box::new(source),
    }
}

/// Writes the status of an object. Fails with a conflict if its resource version is out of date.
pub(crate) async fn write_status<K: Namespaced>(
    client: &Client,
    lease_deadline: &LeaseDeadline,
    object: &K,
) -> Result<Outcome, Error> {
    replace_status(client, lease_deadline, object, json!(object)).await
}

/// Like [`write_status`], with the conditions that follow from the request's phase.
pub(crate) async fn write_request_status<K: Request>(
    client: &Client,
    lease_deadline: &LeaseDeadline,
    request: &K,
) -> Result<Outcome, Error> {
    let mut body = json!(request);
    add_conditions(&mut body["status"]);
    replace_status(client, lease_deadline, request, body).await
}

async fn replace_status<K: Namespaced>(
    client: &Client,
    lease_deadline: &LeaseDeadline,
    object: &K,
    body: Value,
) -> Result<Outcome, Error> {
    let action = "write the status";
    let api: Api<K> = Api::namespaced(client.clone(), &object.namespace().unwrap_or_default());
    let write = async {
        let written = api
            .replace_subresource("status", &object.name_any(), &post_params(), &body)
            .await;
        written.map_err(api_error(action))
    };
    within_lease(lease_deadline, action, write)
        .await
        .map(|_| Outcome::Done)
}

impl<E: Etcd> Executor<'_, E> {
    pub(crate) fn api<K: Namespaced>(&self, observed: &Observed) -> Api<K> {
        Api::namespaced(self.client.clone(), &observed.names.namespace)
    }

    /// Creates an object. If it already exists and belongs to this cluster, an earlier attempt created it and the
    /// response was lost. An existing object of another owner is not changed.
    pub(crate) async fn create<K: Namespaced>(
        &self,
        observed: &Observed,
        object: K,
    ) -> Result<Outcome, Error> {
        self.create_with(observed, object, post_params()).await
    }

    /// Fails as [`Self::create`] would, but changes nothing.
    pub(crate) async fn try_create<K: Namespaced>(
        &self,
        observed: &Observed,
        object: K,
    ) -> Result<(), Error> {
        let parameters = PostParams {
            dry_run: true,
            ..post_params()
        };
        self.create_with(observed, object, parameters)
            .await
            .map(drop)
    }

    async fn create_with<K: Namespaced>(
        &self,
        observed: &Observed,
        mut object: K,
        parameters: PostParams,
    ) -> Result<Outcome, Error> {
        Common::of_kind(
            &observed.spec,
            &observed.names,
            &K::kind(&()),
            &object.name_any(),
        )
        .add_to(object.meta_mut());
        let action = format!("create {} {}", K::kind(&()), object.name_any());
        let api: Api<K> = self.api(observed);
        let create = async {
            match api.create(&parameters, &object).await {
                Ok(_) => Ok(true),
                Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(false),
                Err(error) => Err(api_error(&action)(error)),
            }
        };
        let is_created = within_lease(self.lease_deadline, &action, create).await?;
        if is_created {
            return Ok(Outcome::Done);
        }
        self.check_owner(&api, observed, &object.name_any()).await
    }

    /// Fails with [`Error::NameConflict`] if an object with this name exists and lacks the cluster's labels.
    async fn check_owner<K: Namespaced>(
        &self,
        api: &Api<K>,
        observed: &Observed,
        name: &str,
    ) -> Result<Outcome, Error> {
        let kind = K::kind(&()).into_owned();
        let action = format!("read {kind} {name}");
        let read = async { api.get_opt(name).await.map_err(api_error(&action)) };
        let Some(existing) = within_lease(self.lease_deadline, &action, read).await? else {
            // The object was deleted meanwhile. The next pass sees that it is missing.
            return Ok(Outcome::Done);
        };
        let labels = existing.labels();
        let is_ours = labels.get(CLUSTER_UID) == Some(&observed.names.label_uid)
            && labels.get(CLUSTER) == Some(&observed.names.cluster);
        if is_ours {
            Ok(Outcome::Done)
        } else {
            Err(Error::NameConflict {
                kind,
                name: name.to_owned(),
            })
        }
    }

    /// Restores the desired state of an object by server-side apply. Call it only for an object that was observed to
    /// belong to this cluster.
    pub(crate) async fn apply<K: Namespaced>(
        &self,
        observed: &Observed,
        object: K,
    ) -> Result<Outcome, Error> {
        let parameters = PatchParams::apply(MANAGER).force();
        self.patch_and_verify(observed, &object, &parameters, &Patch::Apply(&object))
            .await
    }

    /// Patches an object and verifies that the result has the fields of `object`. Without the check, a change that an
    /// admission webhook reverts would be repeated forever.
    pub(super) async fn patch_and_verify<K: Namespaced, P: Serialize + Debug>(
        &self,
        observed: &Observed,
        object: &K,
        parameters: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<Outcome, Error> {
        let kind = K::kind(&()).into_owned();
        let name = object.name_any();
        let action = format!("apply {kind} {name}");
        let stored: K = self
            .patch(&action, observed, &name, parameters, patch)
            .await?;
        if has_desired_fields(&stored, object) {
            Ok(Outcome::Done)
        } else {
            Err(Error::ChangeReverted { kind, name })
        }
    }

    /// Replaces an object, provided that it still has the resource version of `object`.
    pub(crate) async fn replace<K: Namespaced>(
        &self,
        action: &str,
        observed: &Observed,
        object: &K,
    ) -> Result<Outcome, Error> {
        let api: Api<K> = self.api(observed);
        let parameters = post_params();
        let name = object.name_any();
        let mut object = object.clone();
        Common::of_kind(
            &observed.spec,
            &observed.names,
            &K::kind(&()),
            &object.name_any(),
        )
        .add_to(object.meta_mut());
        let write = async {
            let written = api.replace(&name, &parameters, &object).await;
            written.map_err(api_error(action))
        };
        within_lease(self.lease_deadline, action, write)
            .await
            .map(|_| Outcome::Done)
    }

    /// Deletes an object, provided that it still has the version `preconditions`. Its dependents are deleted in the
    /// background.
    pub(crate) async fn delete<K: Namespaced>(
        &self,
        observed: &Observed,
        name: &str,
        preconditions: &ObjectVersion,
    ) -> Result<Outcome, Error> {
        let parameters = DeleteParams::background().preconditions(Preconditions {
            uid: Some(preconditions.uid.clone()),
            resource_version: Some(preconditions.resource_version.clone()),
        });
        self.delete_with::<K>(observed, name, parameters).await
    }

    /// Like [`Self::delete`], with the caller's own preconditions and grace period.
    pub(crate) async fn delete_with<K: Namespaced>(
        &self,
        observed: &Observed,
        name: &str,
        parameters: DeleteParams,
    ) -> Result<Outcome, Error> {
        let action = format!("delete {} {name}", K::kind(&()));
        let api: Api<K> = self.api(observed);
        let delete = async {
            match api.delete(name, &parameters).await {
                Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
                response => response.map(|_| ()).map_err(api_error(&action)),
            }
        };
        within_lease(self.lease_deadline, &action, delete)
            .await
            .map(|()| Outcome::Done)
    }

    /// Evicts a pod, provided that it still has the observed version. Returns `NotYet` if the PodDisruptionBudget
    /// refuses.
    pub(super) async fn evict(
        &self,
        observed: &Observed,
        name: &str,
        pod: &ObjectVersion,
    ) -> Result<Outcome, Error> {
        let action = format!("evict pod {name}");
        let api: Api<Pod> = self.api(observed);
        // Built by hand, because kube's `evict` drops the preconditions.
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": { "name": name },
            "deleteOptions": { "preconditions": {
                "uid": pod.uid,
                "resourceVersion": pod.resource_version,
            } },
        });
        let parameters = PostParams::default();
        let evict = async {
            let request = api.create_subresource("eviction", name, &parameters, &eviction);
            let response: kube::Result<Value> = request.await;
            match response {
                Ok(_) => Ok(Outcome::Done),
                Err(kube::Error::Api(status)) if status.is_not_found() => Ok(Outcome::Done),
                // The API server responds with 429 when the PodDisruptionBudget allows no disruption.
                Err(kube::Error::Api(status)) if status.code == 429 => Ok(Outcome::NotYet),
                Err(error) => Err(api_error(&action)(error)),
            }
        };
        within_lease(self.lease_deadline, &action, evict).await
    }

    /// Sends a JSON merge patch.
    pub(crate) async fn merge<K: Namespaced>(
        &self,
        action: &str,
        observed: &Observed,
        name: &str,
        change: Value,
    ) -> Result<Outcome, Error> {
        let parameters = merge_params();
        let change = Patch::Merge(&change);
        let merged: Result<K, Error> = self
            .patch(action, observed, name, &parameters, &change)
            .await;
        merged.map(|_| Outcome::Done)
    }

    /// Patches an object and returns the stored result.
    pub(super) async fn patch<K: Namespaced, P: Serialize + Debug>(
        &self,
        action: &str,
        observed: &Observed,
        name: &str,
        parameters: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<K, Error> {
        let api: Api<K> = self.api(observed);
        let request = async {
            let patched = api.patch(name, parameters, patch).await;
            patched.map_err(api_error(action))
        };
        within_lease(self.lease_deadline, action, request).await
    }
}

/// Parameters to create or replace an object as the operator's field manager.
pub(crate) fn post_params() -> PostParams {
    PostParams {
        field_manager: Some(MANAGER.to_owned()),
        ..PostParams::default()
    }
}

/// Parameters to patch single fields as the operator's field manager.
pub(crate) fn merge_params() -> PatchParams {
    PatchParams {
        field_manager: Some(MANAGER.to_owned()),
        ..PatchParams::default()
    }
}

/// Adds the UID and resource version of `preconditions` to a patch, as preconditions.
pub(crate) fn with_preconditions(preconditions: &ObjectVersion, mut change: Value) -> Value {
    let metadata = &mut change["metadata"];
    if metadata.is_null() {
        *metadata = json!({});
    }
    metadata["uid"] = json!(preconditions.uid);
    metadata["resourceVersion"] = json!(preconditions.resource_version);
    change
}
