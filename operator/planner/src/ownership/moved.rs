//! Volumes that were copied from another namespace. Their members would call the original ones there, with the same IDs
//! and CAs. So they are stopped, until a recovery lets one of them continue alone.

use crate::{
    facts::Facts,
    message::Reason,
    step::{Step, members::stop_member, verdict::Verdict},
};

pub(crate) fn stop_moved_members(facts: &Facts<'_>) -> Option<Verdict> {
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
        Reason::Stopping,
        format!("stopping the members, which would call those in the namespace {namespace}"),
    ))
}
