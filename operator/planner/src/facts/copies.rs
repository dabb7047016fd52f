//! The copies of a cluster's data that this pass has seen.

use crate::facts::{
    Facts,
    sites::{is_leaving, is_standby},
};

/// How long a member's copy lasts, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DataCopy {
    /// Its PVC is deleted, so it ends with its pod.
    Held,
    Lasting,
}

pub(crate) fn has_standby_copy(facts: &Facts<'_>, number: i64) -> bool {
    facts
        .observed
        .sites
        .get(&number)
        .is_some_and(|site| site.index > 0)
}

/// The copy that a member has shown by its answer: as a voter with a leader, or as a standby.
pub(crate) fn seen_copy(facts: &Facts<'_>, number: i64) -> Option<DataCopy> {
    let member = facts.observed.members.get(&number)?;
    let has_data = if is_standby(facts) {
        has_standby_copy(facts, number) && !is_leaving(facts, number, member)
    } else {
        facts.is_voter(number) && facts.keeps_up(number)
    };
    if has_data && member.holds_deleted_volume() {
        return Some(DataCopy::Held);
    }
    (has_data && !facts.has_lost_data(number)).then_some(DataCopy::Lasting)
}

/// The best copy that a member other than this one has shown.
pub(crate) fn best_other_copy(facts: &Facts<'_>, number: i64) -> Option<DataCopy> {
    let others = facts
        .observed
        .members
        .keys()
        .filter(|other| **other != number);
    others.filter_map(|other| seen_copy(facts, *other)).max()
}
