//! What the operator waits for when it has no step left.

use crate::{
    facts::{Facts, members::no_quorum_message},
    message::Reason,
    step::{Step, verdict::Verdict},
};

pub(crate) fn report_unknown_cluster(facts: &Facts<'_>) -> Option<Verdict> {
    let message = "members of this cluster exist, but their etcd cluster ID is unknown, so no new cluster is created \
                   over their data. Bring one member up, or delete the EtcdCluster with its PVCs and create it again";
    let is_cluster_id_unknown = facts.cluster_id.is_none();
    is_cluster_id_unknown.then(|| Verdict::stalled(Reason::AdoptionRequired, message))
}

pub(crate) fn await_quorum(facts: &Facts<'_>) -> Option<Verdict> {
    // The member list is known only if a quorum returned it.
    let is_quorum_lost = !facts.observed.has_quorum();
    is_quorum_lost.then(|| Verdict::working(Step::Wait, Reason::NoQuorum, no_quorum_message(facts)))
}
