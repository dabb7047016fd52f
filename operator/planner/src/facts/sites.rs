//! Whether the cluster is a standby or replaces another etcd, and which members a standby has.

use crds::{EtcdClusterStatus, migration::MigrationPhase, replication::SiteRole};

use crate::{
    facts::{Facts, members::may_have_data},
    observed::member::ObservedMember,
};

/// Whether the cluster follows a source, or is about to.
pub(crate) fn is_migrating(status: &EtcdClusterStatus) -> bool {
    let migration = status.migration.as_ref();
    migration.is_some_and(|migration| migration.phase != MigrationPhase::Completed)
}

pub(crate) fn is_standby(facts: &Facts<'_>) -> bool {
    facts.observed.site_role() == SiteRole::Standby
}

/// Whether this is a standby whose members all answer. It has no member list or quorum that would show that.
pub(crate) fn is_whole_standby(facts: &Facts<'_>) -> bool {
    let mut members = facts
        .observed
        .members
        .keys()
        .filter(|number| facts.has_objects(**number))
        .peekable();
    members.peek().is_some() && members.all(|number| facts.observed.is_standby_member(*number))
}

/// Whether a member's PVC is retired, or is gone together with its StatefulSet.
pub(crate) fn is_leaving(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
    let is_gone = member.stateful_set.as_ref().is_none_or(|set| set.deleting)
        && member.volume.as_ref().is_none_or(|volume| volume.deleting);
    facts.observed.retired.contains_key(&number) || (may_have_data(member) && is_gone)
}

pub(crate) fn standby_members<'a>(
    facts: &Facts<'a>,
) -> impl Iterator<Item = (i64, &'a ObservedMember)> {
    let members = facts
        .observed
        .members
        .iter()
        .map(|(number, member)| (*number, member));
    members.filter(|(number, member)| {
        facts.has_objects(*number) && !is_leaving(facts, *number, member)
    })
}
