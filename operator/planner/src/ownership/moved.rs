//! Volumes that were copied from another namespace. Their members would call the original ones there, with the same IDs
//! and CAs. So they are stopped, until a recovery lets one of them continue alone.

use crate::{
    facts::Facts,
    message::Reason,
    step::{Step, members::stop_member, verdict::Verdict, wait::Awaited},
};

pub(crate) fn stop_moved_members(facts: &Facts<'_>) -> Option<Verdict> {
    let namespace = facts.observed.original_namespace()?;
    let members = &facts.observed.members;
    let stop = members
        .iter()
        .find_map(|(number, member)| stop_member(*number, member));
    let step = stop.or_else(|| {
        let (number, _) = members.iter().find(|(_, member)| member.pod.is_some())?;
        Some(Step::Wait(Awaited::Removal(
            "pod",
            facts.observed.names.pod(*number),
        )))
    })?;
    Some(Verdict::working(
        step,
        Reason::Stopping,
        format!("stopping the members, which would call those in the namespace {namespace}"),
    ))
}
