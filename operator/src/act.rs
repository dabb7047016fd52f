//! Executes the steps of a plan. Each step is one mutating call, bounded by the Lease. It names the UID or resource
//! version of its object, so the API server refuses it if the object changed since it was observed.

use std::{fmt::Debug, future::Future, time::Duration};

use contract::Action;
use crds::{EtcdCluster, EtcdClusterStatus};
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, PersistentVolumeClaim, Pod},
        networking::v1::NetworkPolicy,
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{LabelSelector, LabelSelectorRequirement},
    },
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams, Preconditions},
    core::NamespaceResourceScope,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::{
    Error,
    common::{Common, Relabel},
    desired::{Desired, has_desired_fields},
    etcd::{CallOutcome, Etcd},
    lease::Fence,
    names::{
        CLUSTER, CLUSTER_ID, CLUSTER_UID, COVER, DEFRAGMENTED, GROWN, IDENTITY, MEMBER, Names,
        RECORD, RETIRED, RETIRED_BY, SERVING, SIZE, TEMPLATE_SINCE,
    },
    observe::{Observed, Target},
    pki::issue::IssueFn,
    plan::{Facts, Step, WalStep, departing_members, record},
};

/// The operator's field manager name.
pub const MANAGER: &str = "cairn-operator";
/// Timeout of one mutating call. The remaining time of the Lease may shorten it.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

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
    /// The members.
    pub etcd: &'a E,
    /// Bounds each call by the Lease.
    pub fence: &'a Fence,
    /// Generates certificates.
    pub mint: &'a IssueFn,
}

/// Runs a call with a timeout that ends before the Lease does.
pub(crate) async fn within_lease<T>(
    fence: &Fence,
    action: &str,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let left = fence.remaining()?.min(CALL_TIMEOUT);
    match tokio::time::timeout(left, call).await {
        Ok(result) => result,
        Err(_) => Err(Error::Timeout(action.to_owned())),
    }
}

pub(crate) fn api_error(action: &str) -> impl FnOnce(kube::Error) -> Error + '_ {
    move |source| Error::Api {
        action: action.to_owned(),
        source: Box::new(source),
    }
}

/// A member's StatefulSet, with the volumes that the member has, as it is created or replaced now.
fn member_set(
    facts: &Facts<'_>,
    desired: &Desired<'_>,
    member: i64,
    serving: bool,
    stopped: bool,
) -> Result<StatefulSet, Error> {
    let seen = facts.seen;
    let mut set = desired.set(member, serving, stopped)?;
    let pod = set.spec.as_mut().and_then(|set| set.template.spec.as_mut());
    if let Some(pod) = pod.filter(|_| seen.has_wal_volume(member)) {
        desired.mount_wal(member, pod);
    }
    let set = with_template_time(set, seen.now);
    Ok(excluding_departing(
        set,
        &seen.names,
        &departing_members(facts),
    ))
}

/// The patch that expands a PVC.
fn expansion_patch(size: &Quantity, now: Timestamp, volume: &Target) -> Value {
    let change = json!({
        "metadata": { "annotations": { SIZE: size, GROWN: now.to_string() } },
        "spec": { "resources": { "requests": { "storage": size } } },
    });
    with_preconditions(volume, change)
}

/// Writes the status of exactly this version of an object.
pub(crate) async fn write_status<K>(
    client: &Client,
    fence: &Fence,
    object: &K,
) -> Result<Outcome, Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Serialize
        + DeserializeOwned
        + Debug,
{
    let action = "write the status";
    let api: Api<K> = Api::namespaced(client.clone(), &object.namespace().unwrap_or_default());
    let write = async {
        let written = api
            .replace_status(&object.name_any(), &as_manager(), object)
            .await;
        written.map_err(api_error(action))
    };
    within_lease(fence, action, write)
        .await
        .map(|_| Outcome::Done)
}

impl<E: Etcd> Executor<'_, E> {
    fn api<K>(&self, seen: &Observed) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.client.clone(), &seen.names.namespace)
    }

    /// Writes the status, provided that the object still has the version that the plan was made from.
    ///
    /// # Errors
    /// The object changed, or the API server does not respond.
    pub async fn update_status(
        &self,
        seen: &Observed,
        status: &EtcdClusterStatus,
    ) -> Result<(), Error> {
        let mut cluster = EtcdCluster::new(&seen.names.cluster, seen.spec.clone());
        cluster.metadata.namespace = Some(seen.names.namespace.clone());
        cluster.metadata.uid = Some(seen.names.uid.clone());
        cluster.metadata.resource_version = Some(seen.resource_version.clone());
        cluster.status = Some(status.clone());
        write_status(self.client, self.fence, &cluster)
            .await
            .map(drop)
    }

    /// Executes one step.
    ///
    /// # Errors
    /// The request was refused or timed out, or the Lease is lost. The step may have taken effect anyway; the next
    /// observation shows that.
    pub async fn execute_step(&self, seen: &Observed, step: &Step) -> Result<Outcome, Error> {
        let version = seen.status.version.clone().unwrap_or_default();
        let desired = Desired {
            names: &seen.names,
            spec: &seen.spec,
            version: &version,
            restart: seen.template.restart.as_deref(),
            requests: seen.status.requests.as_ref(),
            settings: &seen.settings,
        };
        let facts = Facts::of(seen);
        match step {
            Step::CreatePeerService => self.create("Service", seen, desired.peer_service()?).await,
            Step::ApplyPeerService => self.apply("Service", seen, desired.peer_service()?).await,
            Step::CreateClientService => {
                self.create("Service", seen, desired.first_client_service()?)
                    .await
            }
            Step::ApplyClientService => {
                self.apply("Service", seen, desired.client_service()?).await
            }
            Step::CreateBudget(least) => {
                self.create(
                    "PodDisruptionBudget",
                    seen,
                    desired.disruption_budget(*least)?,
                )
                .await
            }
            Step::ApplyBudget(least) => {
                self.change_budget(seen, &desired.disruption_budget(*least)?)
                    .await
            }
            Step::DeleteBudget(target) => {
                let name = seen.names.disruption_budget();
                self.delete::<PodDisruptionBudget>("PodDisruptionBudget", seen, &name, target)
                    .await
            }
            Step::CreateNetworkPolicy => {
                self.create("NetworkPolicy", seen, desired.network_policy()?)
                    .await
            }
            Step::ApplyNetworkPolicy => {
                self.apply("NetworkPolicy", seen, desired.network_policy()?)
                    .await
            }
            Step::DeleteNetworkPolicy(target) => {
                let name = seen.names.network_policy();
                self.delete::<NetworkPolicy>("NetworkPolicy", seen, &name, target)
                    .await
            }
            Step::Hold(member) => {
                let hold = record(&facts, *member, Action::Hold, None);
                let map = desired.record(*member, &hold, None, None)?;
                self.create("ConfigMap", seen, map).await
            }
            Step::CreateVolume(member) => {
                self.create("PersistentVolumeClaim", seen, desired.data_pvc(*member)?)
                    .await
            }
            Step::CreateSet(member) => {
                let set = member_set(&facts, &desired, *member, false, seen.should_stop(*member))?;
                self.create("StatefulSet", seen, set).await
            }
            Step::WriteRecord {
                member,
                record,
                volume_uid,
                replaces,
            } => {
                let version = replaces
                    .as_ref()
                    .map(|target| target.resource_version.as_str());
                let map = desired.record(*member, record, volume_uid.as_deref(), version)?;
                match replaces {
                    Some(_) => self.replace("write the bootstrap record", seen, &map).await,
                    None => self.create("ConfigMap", seen, map).await,
                }
            }
            Step::ReplaceSet { member, set } => {
                let old = seen.members.get(member).and_then(|seen| seen.set.as_ref());
                let (serving, stopped) =
                    old.map_or_else(Default::default, |old| (old.serving, old.stopped));
                let mut new = member_set(&facts, &desired, *member, serving, stopped)?;
                new.metadata.uid = Some(set.uid.clone());
                new.metadata.resource_version = Some(set.resource_version.clone());
                self.replace("change the StatefulSet", seen, &new).await
            }
            Step::Certificates(step) => self.execute_certificate_step(seen, &desired, step).await,
            Step::Relabel(object) => Box::pin(self.relabel(seen, object)).await,
            Step::Backup(step) => Box::pin(self.back_up(seen, &desired, step)).await,
            Step::Wal(member, step) => {
                Box::pin(self.change_wal_volume(seen, &desired, *member, step)).await
            }
            other => self.patch_or_call_etcd(seen, &desired, other).await,
        }
    }

    /// Executes a step for a member's WAL PVC.
    async fn change_wal_volume(
        &self,
        seen: &Observed,
        desired: &Desired<'_>,
        member: i64,
        step: &WalStep,
    ) -> Result<Outcome, Error> {
        let (kind, name) = ("PersistentVolumeClaim", seen.names.wal_volume(member));
        let (action, change) = match step {
            WalStep::Create(data_uid) => {
                let claim = desired.wal_volume(member, data_uid)?;
                return self.create(kind, seen, claim).await;
            }
            WalStep::Delete(volume) => {
                return self
                    .delete::<PersistentVolumeClaim>(kind, seen, &name, volume)
                    .await;
            }
            WalStep::Adopt(data_uid, volume) => {
                let change = json!({ "metadata": {
                    "labels": { CLUSTER_UID: seen.names.uid },
                    "ownerReferences": [desired.wal_owner(member, data_uid)],
                } });
                ("adopt the WAL PVC", with_preconditions(volume, change))
            }
            WalStep::Grow(volume) => {
                let size = seen.spec.storage.wal.clone().unwrap_or_default().size;
                (
                    "expand the WAL PVC",
                    expansion_patch(&size, seen.now, volume),
                )
            }
        };
        self.merge::<PersistentVolumeClaim>(action, seen, &name, change)
            .await
    }

    /// Executes steps that patch one field of an existing object, and steps that call etcd.
    async fn patch_or_call_etcd(
        &self,
        seen: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        let names = &seen.names;
        match step {
            Step::Announce {
                member,
                record,
                pod,
            } => {
                let change =
                    json!({ "metadata": { "uid": pod, "annotations": { RECORD: record } } });
                self.merge::<Pod>("annotate the pod", seen, &names.pod(*member), change)
                    .await
            }
            Step::ServePod { member, pod } => {
                let change = json!({ "metadata": { "uid": pod, "labels": { SERVING: "true" } } });
                self.merge::<Pod>("label the pod", seen, &names.pod(*member), change)
                    .await
            }
            Step::UnservePod { member, pod } => {
                let change = json!({ "metadata": { "uid": pod, "labels": { SERVING: null } } });
                self.merge::<Pod>("label the pod", seen, &names.pod(*member), change)
                    .await
            }
            Step::ServeSet { member, set } | Step::UnserveSet { member, set } => {
                let serves = matches!(step, Step::ServeSet { .. }).then_some("true");
                let label = json!({ "metadata": { "labels": { SERVING: serves } } });
                let change = with_preconditions(set, json!({ "spec": { "template": label } }));
                let name = names.member(*member);
                self.merge::<StatefulSet>("label the pod template", seen, &name, change)
                    .await
            }
            Step::ScaleSet {
                member,
                set,
                stopped,
            } => {
                let change = json!({ "spec": { "replicas": i32::from(!stopped) } });
                let name = names.member(*member);
                self.merge::<StatefulSet>(
                    "scale the StatefulSet",
                    seen,
                    &name,
                    with_preconditions(set, change),
                )
                .await
            }
            Step::NoteCluster {
                member,
                cluster_id,
                volume,
            } => {
                let notes = json!({ CLUSTER_ID: cluster_id, COVER: names.tls_mode().name() });
                let note = json!({ "metadata": { "annotations": notes } });
                self.patch_pvc(
                    "annotate the PVC with the cluster ID",
                    seen,
                    *member,
                    with_preconditions(volume, note),
                )
                .await
            }
            Step::AdoptVolume {
                name,
                identity,
                volume,
            } => {
                let change = json!({ "metadata": {
                    "labels": { CLUSTER_UID: names.uid },
                    "annotations": { IDENTITY: identity },
                } });
                let action = "adopt the PVC";
                self.merge::<PersistentVolumeClaim>(
                    action,
                    seen,
                    name,
                    with_preconditions(volume, change),
                )
                .await
            }
            Step::GrowVolume { member, volume } => {
                let change = expansion_patch(&seen.spec.storage.size, seen.now, volume);
                self.patch_pvc("expand the PVC", seen, *member, change)
                    .await
            }
            Step::OwnVolume {
                member,
                owned,
                volume,
            } => {
                let owners = if *owned {
                    json!([desired.owner()])
                } else {
                    json!([])
                };
                let change = json!({ "metadata": { "ownerReferences": owners } });
                self.patch_pvc(
                    "change the PVC's owner reference",
                    seen,
                    *member,
                    with_preconditions(volume, change),
                )
                .await
            }
            Step::AddLearner(member) => {
                let addresses = seen.voter_addresses(None);
                let url = names.peer_url(*member);
                let add = self.etcd.add_learner(&addresses, &url);
                self.call_etcd("add the member as a learner", add).await
            }
            Step::Promote { id, .. } => {
                let addresses = seen.voter_addresses(None);
                let promote = self.etcd.promote(&addresses, *id);
                self.call_etcd("promote the learner", promote).await
            }
            Step::MoveMember { member, id } => {
                let addresses = seen.voter_addresses(None);
                let url = names.called_url(*member);
                let moved = self.etcd.update_peer_url(&addresses, *id, &url);
                self.call_etcd("update the member's peer URL", moved).await
            }
            Step::MoveLeader { leader, to, .. } => {
                let moved = self.etcd.move_leader(leader, *to);
                self.call_etcd("transfer leadership", moved).await
            }
            Step::Compact(revision) => {
                let addresses = seen.voter_addresses(None);
                let compact = self.etcd.compact(&addresses, *revision);
                self.call_etcd("compact the history", compact).await
            }
            Step::Defragment {
                member,
                address,
                volume,
            } => {
                let defragment = self.etcd.defragment(address);
                let done = self.call_etcd("defragment the member", defragment).await?;
                if done == Outcome::NotYet {
                    return Ok(done);
                }
                // If this annotation is lost, the member is defragmented again, which only costs time. The patch names
                // no resource version, because the PVC may have changed during the defragmentation.
                let note = json!({ DEFRAGMENTED: seen.now.to_string() });
                let change = json!({ "metadata": { "uid": volume, "annotations": note } });
                self.patch_pvc(
                    "record the defragmentation on the PVC",
                    seen,
                    *member,
                    change,
                )
                .await
            }
            Step::Disarm(alarm) => {
                let addresses = seen.voter_addresses(None);
                let disarm = self.etcd.disarm(&addresses, *alarm);
                self.call_etcd("disarm the alarm", disarm).await
            }
            Step::Downgrade(to) => {
                let addresses = seen.voter_addresses(None);
                let downgrade = self.etcd.downgrade(&addresses, to.as_deref());
                self.call_etcd("enable or cancel the downgrade", downgrade)
                    .await
            }
            Step::RemoveMember { member, id } => {
                let addresses = seen.voter_addresses(Some(*member));
                let remove = self.etcd.remove(&addresses, *id);
                self.call_etcd("remove the member from etcd's member list", remove)
                    .await
            }
            other => self.remove_object(seen, other).await,
        }
    }

    /// Executes steps that delete or retire a member's objects.
    async fn remove_object(&self, seen: &Observed, step: &Step) -> Result<Outcome, Error> {
        let names = &seen.names;
        match step {
            Step::DeleteSet { member, set } => {
                self.delete::<StatefulSet>("StatefulSet", seen, &names.member(*member), set)
                    .await
            }
            Step::DeletePod { member, pod } => {
                self.delete::<Pod>("Pod", seen, &names.pod(*member), pod)
                    .await
            }
            Step::EvictPod { member, pod } => self.evict(seen, &names.pod(*member), pod).await,
            Step::DeleteRecord { member, record } => {
                self.delete::<ConfigMap>("ConfigMap", seen, &names.member(*member), record)
                    .await
            }
            Step::RetireVolume { member, volume, by } => {
                let notes = json!({ RETIRED: seen.now.to_string(), RETIRED_BY: by });
                let change =
                    with_preconditions(volume, json!({ "metadata": { "annotations": notes } }));
                self.patch_pvc("mark the PVC as retired", seen, *member, change)
                    .await
            }
            Step::DeleteVolume { member, volume } => {
                let name = names.member(*member);
                self.delete::<PersistentVolumeClaim>("PersistentVolumeClaim", seen, &name, volume)
                    .await
            }
            _ => Ok(Outcome::NotYet),
        }
    }

    /// Creates an object. If it already exists and is ours, an earlier attempt created it and the response was lost. A
    /// foreign object is not changed.
    pub(crate) async fn create<K>(
        &self,
        kind: &'static str,
        seen: &Observed,
        mut object: K,
    ) -> Result<Outcome, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + Serialize
            + DeserializeOwned
            + Debug,
    {
        Common::of(&seen.spec, &seen.names).add_to(object.meta_mut());
        let action = format!("create {kind} {}", object.name_any());
        let api: Api<K> = self.api(seen);
        let parameters = as_manager();
        let create = async {
            match api.create(&parameters, &object).await {
                Ok(_) => Ok(true),
                Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(false),
                Err(error) => Err(api_error(&action)(error)),
            }
        };
        if within_lease(self.fence, &action, create).await? {
            return Ok(Outcome::Done);
        }
        self.check_owner(kind, &api, seen, &object.name_any()).await
    }

    async fn check_owner<K>(
        &self,
        kind: &'static str,
        api: &Api<K>,
        seen: &Observed,
        name: &str,
    ) -> Result<Outcome, Error>
    where
        K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug,
    {
        let action = format!("read {kind} {name}");
        let read = async { api.get_opt(name).await.map_err(api_error(&action)) };
        let Some(there) = within_lease(self.fence, &action, read).await? else {
            return Ok(Outcome::Done);
        };
        let labels = there.labels();
        let own = labels.get(CLUSTER_UID) == Some(&seen.names.uid)
            && labels.get(CLUSTER) == Some(&seen.names.cluster);
        if own {
            Ok(Outcome::Done)
        } else {
            Err(Error::NameConflict {
                kind,
                name: name.to_owned(),
            })
        }
    }

    /// Restores the desired state of an object by server-side apply. The observation must have found the object to be
    /// ours.
    pub(crate) async fn apply<K>(
        &self,
        kind: &'static str,
        seen: &Observed,
        object: K,
    ) -> Result<Outcome, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + Serialize
            + DeserializeOwned
            + Debug,
    {
        let parameters = PatchParams::apply(MANAGER).force();
        self.patch_and_verify(kind, seen, &object, &parameters, &Patch::Apply(&object))
            .await
    }

    /// Restores the desired state of the PodDisruptionBudget by a merge patch. A user may have set `maxUnavailable`. An
    /// apply would keep that field, and the API server rejects `minAvailable` beside it.
    async fn change_budget(
        &self,
        seen: &Observed,
        budget: &PodDisruptionBudget,
    ) -> Result<Outcome, Error> {
        let mut change = json!(budget);
        change["spec"]["maxUnavailable"] = Value::Null;
        if let Some(there) = &seen.budget {
            change = with_preconditions(&there.target, change);
        }
        let (parameters, change) = (merge_params(), Patch::Merge(&change));
        self.patch_and_verify("PodDisruptionBudget", seen, budget, &parameters, &change)
            .await
    }

    /// Patches an object and verifies the result. Without the check, a change that does not stick would be repeated
    /// forever.
    async fn patch_and_verify<K, P>(
        &self,
        kind: &'static str,
        seen: &Observed,
        object: &K,
        parameters: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<Outcome, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + Serialize
            + DeserializeOwned
            + Debug,
        P: Serialize + Debug,
    {
        let name = object.name_any();
        let action = format!("apply {kind} {name}");
        let there: K = self.patch(&action, seen, &name, parameters, patch).await?;
        if has_desired_fields(&there, object) {
            Ok(Outcome::Done)
        } else {
            Err(Error::NotKept { kind, name })
        }
    }

    /// Replaces an object, provided that it still has the resource version of `object`.
    pub(crate) async fn replace<K>(
        &self,
        action: &str,
        seen: &Observed,
        object: &K,
    ) -> Result<Outcome, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + Serialize
            + DeserializeOwned
            + Debug,
    {
        let api: Api<K> = self.api(seen);
        let parameters = as_manager();
        let name = object.name_any();
        let mut object = object.clone();
        Common::of(&seen.spec, &seen.names).add_to(object.meta_mut());
        let write = async {
            let written = api.replace(&name, &parameters, &object).await;
            written.map_err(api_error(action))
        };
        within_lease(self.fence, action, write)
            .await
            .map(|_| Outcome::Done)
    }

    /// Deletes exactly this version of an object. Its dependents are deleted in the background.
    pub(crate) async fn delete<K>(
        &self,
        kind: &'static str,
        seen: &Observed,
        name: &str,
        target: &Target,
    ) -> Result<Outcome, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + DeserializeOwned
            + Debug,
    {
        let action = format!("delete {kind} {name}");
        let api: Api<K> = self.api(seen);
        let parameters = DeleteParams::background().preconditions(Preconditions {
            uid: Some(target.uid.clone()),
            resource_version: Some(target.resource_version.clone()),
        });
        let delete = async {
            match api.delete(name, &parameters).await {
                Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
                answer => answer.map(|_| ()).map_err(api_error(&action)),
            }
        };
        within_lease(self.fence, &action, delete)
            .await
            .map(|()| Outcome::Done)
    }

    /// Corrects the common labels and annotations of an object.
    async fn relabel(&self, seen: &Observed, object: &Relabel) -> Result<Outcome, Error> {
        let Relabel { kind, name, patch } = object;
        let resource = kind.resource();
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.client.clone(), &seen.names.namespace, &resource);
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
        match Common::of_object(&seen.spec, &seen.names, *kind, name).patch_for(&changed.metadata) {
            None => Ok(Outcome::Done),
            Some(_) => Err(Error::NotKept {
                kind: kind.name(),
                name: name.clone(),
            }),
        }
    }

    /// Evicts exactly this pod. Returns `NotYet` if the PodDisruptionBudget refuses.
    async fn evict(&self, seen: &Observed, name: &str, pod: &Target) -> Result<Outcome, Error> {
        let action = format!("evict pod {name}");
        let api: Api<Pod> = self.api(seen);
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
            let asked = api.create_subresource("eviction", name, &parameters, &eviction);
            let answer: kube::Result<Value> = asked.await;
            match answer {
                Ok(_) => Ok(Outcome::Done),
                Err(kube::Error::Api(status)) if status.is_not_found() => Ok(Outcome::Done),
                Err(kube::Error::Api(status)) if status.code == 429 => Ok(Outcome::NotYet),
                Err(error) => Err(api_error(&action)(error)),
            }
        };
        within_lease(self.fence, &action, evict).await
    }

    pub(crate) async fn patch_pvc(
        &self,
        action: &str,
        seen: &Observed,
        member: i64,
        change: Value,
    ) -> Result<Outcome, Error> {
        let name = seen.names.member(member);
        self.merge::<PersistentVolumeClaim>(action, seen, &name, change)
            .await
    }

    pub(crate) async fn merge<K>(
        &self,
        action: &str,
        seen: &Observed,
        name: &str,
        change: Value,
    ) -> Result<Outcome, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + DeserializeOwned
            + Debug,
    {
        let (parameters, change) = (merge_params(), Patch::Merge(&change));
        let merged: Result<K, Error> = self.patch(action, seen, name, &parameters, &change).await;
        merged.map(|_| Outcome::Done)
    }

    /// Patches an object and returns the stored result.
    async fn patch<K, P>(
        &self,
        action: &str,
        seen: &Observed,
        name: &str,
        parameters: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<K, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + DeserializeOwned
            + Debug,
        P: Serialize + Debug,
    {
        let api: Api<K> = self.api(seen);
        let change = async {
            let changed = api.patch(name, parameters, patch).await;
            changed.map_err(api_error(action))
        };
        within_lease(self.fence, action, change).await
    }

    async fn call_etcd(
        &self,
        action: &str,
        call: impl Future<Output = Result<CallOutcome, String>>,
    ) -> Result<Outcome, Error> {
        let call = async {
            call.await.map_err(|answer| Error::Etcd {
                action: action.to_owned(),
                answer,
            })
        };
        Ok(match within_lease(self.fence, action, call).await? {
            CallOutcome::Done => Outcome::Done,
            CallOutcome::NotYet => Outcome::NotYet,
        })
    }
}

/// Annotates the pod template with the time at which it was written.
fn with_template_time(mut set: StatefulSet, now: Timestamp) -> StatefulSet {
    let spec = set.spec.as_mut();
    if let Some(pod) = spec.and_then(|spec| spec.template.metadata.as_mut()) {
        let notes = pod.annotations.get_or_insert_default();
        notes.insert(TEMPLATE_SINCE.to_owned(), now.to_string());
    }
    set
}

/// Excludes departing members from the anti-affinity and topology spread of the pod template. Otherwise the node of a
/// departing member would count as taken, and its successor would permanently share a node with another member. Member
/// numbers are never reused, so the exclusion can stay in the template.
fn excluding_departing(mut set: StatefulSet, names: &Names, departing: &[i64]) -> StatefulSet {
    let pod = set
        .spec
        .as_mut()
        .and_then(|spec| spec.template.spec.as_mut());
    let Some(pod) = pod.filter(|_| !departing.is_empty()) else {
        return set;
    };
    let affinity = pod.affinity.as_mut();
    let affinity = affinity.and_then(|affinity| affinity.pod_anti_affinity.as_mut());
    let (preferred, required) = affinity.map_or_else(Default::default, |affinity| {
        (
            affinity
                .preferred_during_scheduling_ignored_during_execution
                .as_mut(),
            affinity
                .required_during_scheduling_ignored_during_execution
                .as_mut(),
        )
    });
    let preferred = preferred.into_iter().flatten();
    let preferred = preferred.map(|weighted| &mut weighted.pod_affinity_term.label_selector);
    let required = required.into_iter().flatten();
    let spread = pod.topology_spread_constraints.iter_mut().flatten();
    let selectors = preferred
        .chain(required.map(|term| &mut term.label_selector))
        .chain(spread.map(|constraint| &mut constraint.label_selector));
    let numbers: Vec<String> = departing.iter().map(i64::to_string).collect();
    // Members of other clusters, which a configured term may select, have the same numbers.
    let selects_own = |selector: &&mut LabelSelector| {
        let mut labels = selector.match_labels.iter().flatten();
        labels.any(|(key, value)| {
            (key == CLUSTER && *value == names.cluster)
                || (key == CLUSTER_UID && *value == names.uid)
        })
    };
    for selector in selectors.flatten().filter(selects_own) {
        let others = LabelSelectorRequirement {
            key: MEMBER.to_owned(),
            operator: "NotIn".to_owned(),
            values: Some(numbers.clone()),
        };
        selector
            .match_expressions
            .get_or_insert_default()
            .push(others);
    }
    set
}

/// Parameters to create or replace an object as the operator's field manager.
pub(crate) fn as_manager() -> PostParams {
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

/// Adds the UID and resource version of `target` to a patch, as preconditions.
pub(crate) fn with_preconditions(target: &Target, mut change: Value) -> Value {
    let metadata = &mut change["metadata"];
    if metadata.is_null() {
        *metadata = json!({});
    }
    metadata["uid"] = json!(target.uid);
    metadata["resourceVersion"] = json!(target.resource_version);
    change
}
