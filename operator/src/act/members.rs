//! Executes the steps for a member's bootstrap record, StatefulSet and pod.

use contract::Action;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, Pod},
    },
    apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement},
};
use kube::ResourceExt;
use planner::{
    desired::{Desired, certificates::Files},
    facts::{Facts, members::departing_members},
    names::{
        CLUSTER, CLUSTER_UID, EDITED_REVISION, MEMBER, Names, RECORD, SERVING_LABEL,
        TEMPLATE_SINCE, WRITTEN_GENERATION,
    },
    observed::{
        Observed,
        member::{Drift, ObservedStatefulSet},
    },
    step::{PodStep, RecordStep, SetStep, members::new_record},
};
use serde_json::{Value, json};

use super::{Executor, Outcome, api::with_preconditions};
use crate::{Error, etcd::Etcd};

impl<E: Etcd> Executor<'_, E> {
    /// Fails if a quota or a policy would refuse an object that a new member needs besides its volumes.
    pub(super) async fn check_member_is_admitted(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        member: i64,
    ) -> Result<(), Error> {
        let record = new_record(&Facts::of(observed), member, Action::Run, None);
        self.try_create(observed, desired.record(member, &record, None, None)?)
            .await?;
        if observed.names.tls_mode().has_certificates() {
            self.try_create(observed, desired.certificates(member, &Files::new())?)
                .await?;
        }
        let (serving, stopped) = (false, false);
        let set = build_stateful_set(observed, desired, member, serving, stopped)?;
        self.try_create(observed, set).await
    }

    /// Executes a step for the ConfigMap with a member's bootstrap record.
    pub(super) async fn change_record(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &RecordStep,
    ) -> Result<Outcome, Error> {
        match step {
            RecordStep::Hold(member) => {
                // A record with the action `hold` makes the member wait. It is not tied to a pod or a PVC.
                let hold = new_record(&Facts::of(observed), *member, Action::Hold, None);
                self.create(observed, desired.record(*member, &hold, None, None)?)
                    .await
            }
            RecordStep::WriteRecord {
                member,
                record,
                volume_uid,
                replaces,
            } => {
                let version = replaces.as_ref().map(|old| old.resource_version.as_str());
                let config_map = desired.record(*member, record, volume_uid.as_deref(), version)?;
                match replaces {
                    Some(_) => {
                        self.replace("write the bootstrap record", observed, &config_map)
                            .await
                    }
                    None => self.create(observed, config_map).await,
                }
            }
            RecordStep::DeleteRecord { member, record } => {
                self.delete::<ConfigMap>(observed, &observed.names.member(*member), record)
                    .await
            }
        }
    }

    /// Executes a step for a member's StatefulSet.
    pub(super) async fn change_stateful_set(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &SetStep,
    ) -> Result<Outcome, Error> {
        match step {
            SetStep::CreateSet(member) => {
                let serving = false;
                let stopped = observed.should_stop(*member);
                let set = build_stateful_set(observed, desired, *member, serving, stopped)?;
                self.create(observed, set).await
            }
            SetStep::ReplaceSet { member, set } | SetStep::RevertSet { member, set } => {
                let is_revert = matches!(step, SetStep::RevertSet { .. });
                let mut new_set = build_replacement(observed, desired, *member, is_revert)?;
                new_set.metadata.uid = Some(set.uid.clone());
                new_set.metadata.resource_version = Some(set.resource_version.clone());
                self.replace("change the StatefulSet", observed, &new_set)
                    .await
            }
            SetStep::NoteSet { member, set } => {
                let generation =
                    stateful_set_of(observed, *member).map(|set| set.generation.to_string());
                let metadata = json!({ "annotations": { WRITTEN_GENERATION: generation } });
                let change = with_preconditions(set, json!({ "metadata": metadata }));
                let name = observed.names.member(*member);
                self.merge::<StatefulSet>("annotate the StatefulSet", observed, &name, change)
                    .await
            }
            SetStep::ServeSet { member, set } | SetStep::UnserveSet { member, set } => {
                // The client Service selects pods by this label. `None` becomes null, which removes the label.
                let serving = matches!(step, SetStep::ServeSet { .. }).then_some("true");
                let template = json!({ "metadata": { "labels": { SERVING_LABEL: serving } } });
                let change = with_preconditions(set, json!({ "spec": { "template": template } }));
                self.patch_stateful_set("label the pod template", observed, *member, change)
                    .await
            }
            SetStep::ScaleSet {
                member,
                set,
                stopped,
            } => {
                let replicas: i32 = if *stopped { 0 } else { 1 };
                let change = with_preconditions(set, json!({ "spec": { "replicas": replicas } }));
                self.patch_stateful_set("scale the StatefulSet", observed, *member, change)
                    .await
            }
            SetStep::DeleteSet { member, set } => {
                self.delete::<StatefulSet>(observed, &observed.names.member(*member), set)
                    .await
            }
        }
    }

    /// Changes a part of the spec. `change` has preconditions, so the generation that it produces is known.
    async fn patch_stateful_set(
        &self,
        action: &str,
        observed: &Observed,
        member: i64,
        mut change: Value,
    ) -> Result<Outcome, Error> {
        // The rest of the spec stays, so an earlier hand edit must still show afterwards.
        if let Some(set) = stateful_set_of(observed, member).filter(|set| !set.is_edited()) {
            change["metadata"]["annotations"][WRITTEN_GENERATION] =
                json!((set.generation + 1).to_string());
        }
        self.merge::<StatefulSet>(action, observed, &observed.names.member(member), change)
            .await
    }

    /// Executes a step for a member's pod.
    pub(super) async fn change_pod(
        &self,
        observed: &Observed,
        step: &PodStep,
    ) -> Result<Outcome, Error> {
        let names = &observed.names;
        match step {
            PodStep::Announce {
                member,
                record,
                pod,
            } => {
                // A changed annotation makes the kubelet refresh the mounted bootstrap record at once.
                self.annotate_pod(observed, *member, pod, json!({ RECORD: record }))
                    .await
            }
            PodStep::ServePod { member, pod } | PodStep::UnservePod { member, pod } => {
                // The client Service selects pods by this label. `None` becomes null, which removes the label.
                let serving = matches!(step, PodStep::ServePod { .. }).then_some("true");
                let change =
                    json!({ "metadata": { "uid": pod, "labels": { SERVING_LABEL: serving } } });
                self.merge::<Pod>("label the pod", observed, &names.pod(*member), change)
                    .await
            }
            PodStep::EvictPod { member, pod } => {
                self.evict(observed, &names.pod(*member), pod).await
            }
            PodStep::DeletePod { member, pod } => {
                self.delete::<Pod>(observed, &names.pod(*member), pod).await
            }
        }
    }

    pub(super) async fn annotate_pod(
        &self,
        observed: &Observed,
        member: i64,
        pod_uid: &str,
        annotations: Value,
    ) -> Result<Outcome, Error> {
        let change = json!({ "metadata": { "uid": pod_uid, "annotations": annotations } });
        self.merge::<Pod>(
            "annotate the pod",
            observed,
            &observed.names.pod(member),
            change,
        )
        .await
    }
}

pub(super) fn stateful_set_of(observed: &Observed, member: i64) -> Option<&ObservedStatefulSet> {
    observed.members.get(&member)?.stateful_set.as_ref()
}

/// Builds the StatefulSet that replaces a member's. It serves and runs if the old one does.
fn build_replacement(
    observed: &Observed,
    desired: &Desired<'_>,
    member: i64,
    is_revert: bool,
) -> Result<StatefulSet, Error> {
    let old = stateful_set_of(observed, member)
        .cloned()
        .unwrap_or_default();
    let mut set = build_stateful_set(observed, desired, member, old.serving, old.stopped)?;
    // A revert is no update. With the old time, a template that was not edited also keeps its revision.
    if is_revert && old.template.spec_hash == desired.template_id().spec_hash {
        set = with_template_time(set, old.template_updated_at);
    }

    let has_pod = observed
        .members
        .get(&member)
        .is_some_and(|member| member.pod.is_some());
    let edited_now = match old.drift {
        Drift::Edited(revision) => revision,
        Drift::None | Drift::Unrecorded => None,
    };
    let edited = old.edited_revision.filter(|_| has_pod).or(edited_now);
    let annotations = set.annotations_mut();
    annotations.insert(
        WRITTEN_GENERATION.to_owned(),
        (old.generation + 1).to_string(),
    );
    annotations.extend(edited.map(|revision| (EDITED_REVISION.to_owned(), revision)));
    Ok(set)
}

/// Builds a member's StatefulSet for a create or replace request. It mounts the WAL volume if the member has one.
fn build_stateful_set(
    observed: &Observed,
    desired: &Desired<'_>,
    member: i64,
    serving: bool,
    stopped: bool,
) -> Result<StatefulSet, Error> {
    let mut set = desired.set(member, serving, stopped)?;
    set.annotations_mut()
        .insert(WRITTEN_GENERATION.to_owned(), "1".to_owned());
    let pod_spec = set
        .spec
        .as_mut()
        .and_then(|spec| spec.template.spec.as_mut());
    if let Some(pod_spec) = pod_spec
        && observed.has_wal_volume(member)
    {
        desired.mount_wal(member, pod_spec);
    }
    // Held settings are older than the canary's. With a later time, they would look like a change that was reverted.
    if desired.template_id().spec_hash == observed.template.spec_hash {
        set = with_template_time(set, Some(observed.now));
    }
    let departing = departing_members(&Facts::of(observed));
    Ok(exclude_departing_members(set, &observed.names, &departing))
}

/// Annotates the pod template with the time at which it was written.
fn with_template_time(mut set: StatefulSet, time: Option<Timestamp>) -> StatefulSet {
    let spec = set.spec.as_mut();
    if let Some(pod_metadata) = spec.and_then(|spec| spec.template.metadata.as_mut()) {
        let annotations = pod_metadata.annotations.get_or_insert_default();
        annotations.remove(TEMPLATE_SINCE);
        annotations.extend(time.map(|time| (TEMPLATE_SINCE.to_owned(), time.to_string())));
    }
    set
}

/// Excludes departing members from the anti-affinity and topology spread of the pod template. Otherwise the node of a
/// departing member would count as taken, and its successor would permanently share a node with another member. Member
/// numbers are never reused, so the exclusion can stay in the template.
fn exclude_departing_members(
    mut set: StatefulSet,
    names: &Names,
    departing: &[i64],
) -> StatefulSet {
    let pod = set
        .spec
        .as_mut()
        .and_then(|spec| spec.template.spec.as_mut());
    let Some(pod) = pod.filter(|_| !departing.is_empty()) else {
        return set;
    };

    // Collect the label selectors of all anti-affinity terms and topology spread constraints.
    let affinity = pod
        .affinity
        .as_mut()
        .and_then(|affinity| affinity.pod_anti_affinity.as_mut());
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
    let preferred = preferred
        .into_iter()
        .flatten()
        .map(|weighted| &mut weighted.pod_affinity_term.label_selector);
    let required = required.into_iter().flatten();
    let spread = pod.topology_spread_constraints.iter_mut().flatten();
    let selectors = preferred
        .chain(required.map(|term| &mut term.label_selector))
        .chain(spread.map(|constraint| &mut constraint.label_selector));

    let departing_numbers: Vec<String> = departing.iter().map(i64::to_string).collect();
    // A user's term may select the members of other clusters, which have the same numbers. Leave such terms unchanged.
    let selects_this_cluster = |selector: &&mut LabelSelector| {
        selector.match_labels.iter().flatten().any(|(key, value)| {
            (key == CLUSTER && *value == names.cluster)
                || (key == CLUSTER_UID && *value == names.label_uid)
        })
    };

    for selector in selectors.flatten().filter(selects_this_cluster) {
        let not_departing = LabelSelectorRequirement {
            key: MEMBER.to_owned(),
            operator: "NotIn".to_owned(),
            values: Some(departing_numbers.clone()),
        };
        selector
            .match_expressions
            .get_or_insert_default()
            .push(not_departing);
    }
    set
}
