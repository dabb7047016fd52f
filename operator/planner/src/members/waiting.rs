//! What the operator waits for when it has no step left.

use crate::{
    facts::{
        Facts,
        members::{is_out_of_sight, missing_answers},
        pods::is_replacing_lost_ca,
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    step::{verdict::Verdict, wait::Awaited},
};

pub(crate) fn report_unknown_cluster(facts: &Facts<'_>) -> Option<Verdict> {
    let message = "members of this cluster exist, but their etcd cluster ID is unknown, so no new cluster is created \
                   over their data";
    let stall = || {
        Stall::new(
            Reason::AdoptionRequired,
            message,
            Remedy::BringBack(Vec::new()),
        )
        .or(Remedy::Restore)
    };
    facts.cluster_id.is_none().then(|| {
        stall()
            .in_case("If you do not need the data", Remedy::StartOver)
            .into()
    })
}

pub(crate) fn await_quorum(facts: &Facts<'_>) -> Option<Verdict> {
    // The member list is known only if a quorum returned it.
    let is_quorum_lost = !facts.observed.has_quorum();
    is_quorum_lost.then(|| {
        let cause = missing_answers(facts);
        // No recovery helps members that may be serving.
        let awaited = match is_out_of_sight(facts) {
            true if is_replacing_lost_ca(facts) => Awaited::Certificates,
            true => Awaited::Members,
            false => Awaited::Quorum,
        };
        Verdict::wait(awaited, cause.reason, cause.message)
    })
}
