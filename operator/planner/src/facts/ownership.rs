//! Whose objects and data these are: those of a new cluster, an earlier one, or one in another namespace.

use contract::Action;
use crds::{backup::ExistingBackupPolicy, replication::SiteRole};

use crate::{
    facts::{Facts, members::may_have_data},
    observed::{Foreign, Observed, member::ObservedMember},
};

/// Whether a member has a pod, or may have had one.
fn is_deployed(member: &ObservedMember) -> bool {
    member.stateful_set.is_some() || member.pod.is_some() || may_have_data(member)
}

/// Whether the cluster has an ID and deployed members, rather than only PVCs that it may adopt.
pub(crate) fn has_deployed_members(facts: &Facts<'_>) -> bool {
    facts.cluster_id.is_some() && facts.observed.members.values().any(is_deployed)
}

/// Foreign objects whose names the cluster needs. A deployed cluster needs only the names of its deployed members and
/// its shared objects. An object that is named after another member, such as a PVC that a user restored, is no conflict
/// until a step needs that name. That step then reports it.
pub(crate) fn conflicting_objects<'a>(facts: &Facts<'a>) -> impl Iterator<Item = &'a Foreign> {
    let names = &facts.observed.names;
    let members = &facts.observed.members;
    let has_unused_name = |object: &Foreign| {
        let number = names.member_number_from_object(&object.name);
        number.is_some_and(|number| !members.get(&number).is_some_and(is_deployed))
    };
    let is_cluster_deployed = has_deployed_members(facts);
    facts
        .observed
        .foreign
        .iter()
        .filter(move |object| !(is_cluster_deployed && has_unused_name(object)))
}

impl Observed {
    /// The other namespace in which the members would look for each other.
    pub(crate) fn original_namespace(&self) -> Option<&String> {
        // A standby has no peers in its data, and gets the right ones when it is promoted.
        let is_standby = |member: &&ObservedMember| {
            member
                .bootstrap_record()
                .is_some_and(|record| record.action == Action::Standby)
        };
        let mut moved = self
            .members
            .values()
            .filter(|member| !is_standby(member))
            .filter_map(moved_from);
        let namespace = moved.next()?;
        let has_recovered = self.members.len() > 1
            || self
                .status
                .recovery
                .as_ref()
                .is_some_and(|recovery| recovery.survivor.is_some());
        if moved.next().is_none() && (self.spec.replicas == 1 || has_recovered) {
            return None;
        }

        let mut records = self
            .members
            .values()
            .filter_map(ObservedMember::bootstrap_record);
        let is_recovering = records.any(|record| record.action == Action::ForceNew);
        (!is_recovering && self.site_role() != SiteRole::Standby).then_some(namespace)
    }
}

pub(crate) fn moved_from(member: &ObservedMember) -> Option<&String> {
    member.volume.as_ref()?.moved_from.as_ref()
}

/// Whether the cluster is new: it has no ID, and no member has objects, except the one that a restore is filling.
pub(crate) fn is_new(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    let mut members = observed.members.keys();
    facts.cluster_id.is_none()
        && observed.retired.is_empty()
        && members.all(|number| {
            observed.backups.is_being_restored(*number) || !facts.has_objects(*number)
        })
}

pub(crate) fn existing_backup_policy(facts: &Facts<'_>) -> ExistingBackupPolicy {
    facts
        .observed
        .spec
        .bootstrap
        .as_ref()
        .and_then(|bootstrap| bootstrap.on_existing_backup)
        .unwrap_or_default()
}

/// Describes each member and PVC whose cluster ID differs from the cluster's.
pub(crate) fn cluster_id_mismatches(facts: &Facts<'_>) -> Vec<String> {
    // (description, cluster ID) for each member and PVC that has an ID.
    let mut found_ids: Vec<(String, String)> = Vec::new();
    let backups = &facts.observed.backups;
    for (number, observed_member) in &facts.observed.members {
        // During a restore two IDs are expected. Skip the new member before the cut-over, and the old members after it.
        let is_after_cut_over = backups.restored_cluster_id().is_some();
        let is_new_member = backups.is_being_restored(*number);
        if is_new_member != is_after_cut_over {
            continue;
        }
        let member = facts.observed.names.member(*number);
        if let Some(Ok(response)) = &observed_member.response
            && response.cluster_id != 0
        {
            let id = format!("{:x}", response.cluster_id);
            found_ids.push((format!("member {member} belongs to cluster {id}"), id));
        }
        let pvc_cluster_id = observed_member
            .volume
            .as_ref()
            .and_then(|volume| volume.cluster_id.clone());
        if let Some(id) = pvc_cluster_id {
            found_ids.push((format!("the PVC {member} holds data of cluster {id}"), id));
        }
    }

    let expected_id = match &facts.cluster_id {
        Some(id) => Some(id.clone()),
        // No cluster ID is recorded, so if any two differ, all are reported.
        None => found_ids
            .first()
            .map(|(_, id)| id.clone())
            .filter(|first| found_ids.iter().all(|(_, id)| id == first)),
    };
    found_ids
        .into_iter()
        .filter(|(_, id)| Some(id) != expected_id.as_ref())
        .map(|(text, _)| text)
        .collect()
}
