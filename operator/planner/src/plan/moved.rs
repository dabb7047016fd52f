//! Volumes that were copied from another namespace. Their members would call the original ones there, with the same IDs
//! and CAs. So they are stopped, until a recovery lets one of them continue alone.

use contract::Action;
use crds::replication::SiteRole;
use serde_json::json;

use super::{Facts, Step, Verdict, stopped::stop_member};
use crate::{
    names::RECOVER,
    observed::{Observed, member::ObservedMember},
};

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

pub(super) fn moved_from(member: &ObservedMember) -> Option<&String> {
    member.volume.as_ref()?.moved_from.as_ref()
}

pub(super) fn stop_moved_members(facts: &Facts<'_>) -> Option<Verdict> {
    let namespace = facts.observed.original_namespace()?;
    let members = &facts.observed.members;
    let stop = members
        .iter()
        .find_map(|(number, member)| stop_member(*number, member));
    let step = stop.or(members
        .values()
        .any(|member| member.pod.is_some())
        .then_some(Step::Wait))?;
    Some(Verdict::working(
        step,
        "Stopping",
        format!("stopping the members, which would call those in the namespace {namespace}"),
    ))
}

pub(super) fn report_moved_members(facts: &Facts<'_>) -> Option<Verdict> {
    let namespace = facts.observed.original_namespace()?;
    let names = &facts.observed.names;
    let members: Vec<_> = facts
        .members_with_run_record()
        .into_iter()
        .map(|number| names.member(number))
        .collect();
    let (first, others) = members.split_first()?;
    let message = format!(
        "the volumes are from the namespace {namespace}, where the members would look for each other. If spec.backup \
         names a prefix, change it first. Continue with the volume that was saved last; the others are kept. \
         For {first}, run: kubectl -n {} annotate etcd {} --overwrite \
         {RECOVER}='{}'",
        names.namespace,
        names.cluster,
        json!({ "from": first, "discard": others })
    );
    Some(Verdict::stalled("OtherNamespace", message))
}
