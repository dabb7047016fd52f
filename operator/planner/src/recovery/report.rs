//! The messages about a lost quorum, and about what a recovery loses.

use crds::{EtcdClusterStatus, status::LogEntry};
use serde_json::json;

use crate::{
    facts::{Facts, members::data_loss, quorum},
    message::{ConditionReason, Reason},
    names::RECOVER,
    recovery::request::{is_pod_timeout_over, is_stale},
    step::verdict::Verdict,
};

fn report_moved_members(facts: &Facts<'_>) -> Option<Verdict> {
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
    Some(Verdict::stalled(Reason::OtherNamespace, message))
}

/// The message of the event for a recovery: which log entries may be lost, and which clients must be restarted.
pub fn recovery_message(status: &EtcdClusterStatus) -> Option<String> {
    let recovery_status = status.recovery.as_ref()?;
    let survivor = recovery_status.survivor.as_ref()?;
    let own_entry = match survivor.index {
        // Index 0 is stored when the survivor did not respond before the recovery began.
        0 => "its last entry is unknown".to_owned(),
        index => format!("it has entry {index} of term {}", survivor.term),
    };
    let last_seen = recovery_status
        .last_seen
        .as_ref()
        .map(describe_last_entry)
        .unwrap_or_default();
    Some(format!(
        "member {} continues alone; {own_entry}{last_seen}. If entries are lost, restart all clients that watch or cache once it \
         serves: revisions that they have seen are used again for other writes",
        survivor.member
    ))
}

fn describe_last_entry(last: &LogEntry) -> String {
    format!(
        "; the last entry seen before the failure is entry {} of term {}, at {} on member {}",
        last.index, last.term, last.seen_at.0, last.member
    )
}

/// The last raft entries of the responding members, and the last one seen with a quorum, for messages. The survivor
/// should have the longest log.
fn describe_logs(facts: &Facts<'_>) -> String {
    let members = facts.observed.members.keys();
    let entries = members
        .filter_map(|number| facts.observed.entry(*number))
        .map(|entry| {
            format!(
                "; {} has entry {} of term {}",
                entry.member, entry.index, entry.term
            )
        });
    let recovery_status = facts.observed.status.recovery.as_ref();
    let last = recovery_status
        .and_then(|recovery_status| recovery_status.last_seen.as_ref())
        .map(describe_last_entry)
        .unwrap_or_default();
    entries.collect::<String>() + &last
}

/// Why a member is unavailable.
struct Outage {
    is_data_lost: bool,
    cause: String,
}

/// Reports that too many members are lost, fenced or unreachable for a quorum.
fn lost_quorum_verdict(facts: &Facts<'_>) -> Option<Verdict> {
    let former_voters = facts.members_with_run_record();
    let outage_of = |number: &i64| -> Option<Outage> {
        if facts.observed.fenced.contains(number) {
            let member = facts.observed.names.member(*number);
            return Some(Outage {
                is_data_lost: false,
                cause: format!("member {member} is fenced"),
            });
        }
        if let Some(loss) = data_loss(facts, *number) {
            return Some(Outage {
                is_data_lost: true,
                cause: loss.message,
            });
        }
        Some(Outage {
            is_data_lost: false,
            cause: facts.unreachable_reason(*number)?,
        })
    };
    let outages: Vec<Outage> = former_voters.iter().filter_map(outage_of).collect();
    let remaining = former_voters.len() - outages.len();
    if remaining >= quorum(former_voters.len()) {
        return None;
    }

    let members_without_data = outages.iter().filter(|outage| outage.is_data_lost).count();
    let causes: Vec<&str> = outages.iter().map(|outage| outage.cause.as_str()).collect();
    let remedy = if former_voters.len() - members_without_data >= quorum(former_voters.len()) {
        "Bring the other members back: the cluster then recovers by itself. If they are lost for good"
    } else {
        "Restore the volumes. If they are lost for good"
    };
    let alternatives = if former_voters.len() == members_without_data {
        "restore the cluster from a snapshot (documentation: 'Recover from a lost quorum')"
    } else {
        "continue with the data of one member, or restore the cluster from a snapshot (documentation: 'Recover \
             from a lost quorum')"
    };

    let message = format!(
        "{}. {remaining} of {} members are left, which is no quorum: reads and writes fail. {remedy}, {alternatives}. The remaining \
         volumes are not changed{}{}",
        causes.join("; "),
        former_voters.len(),
        describe_logs(facts),
        stale_annotation_hint(facts)
    );
    Some(Verdict::stalled(Reason::QuorumLost, message))
}

/// A sentence about a stale annotation, for messages; empty if there is none.
fn stale_annotation_hint(facts: &Facts<'_>) -> String {
    let annotation = facts.observed.annotations.get(RECOVER);
    if annotation.is_some_and(|text| is_stale(facts, text)) {
        format!(
            ". The annotation {RECOVER} is older than this failure and is ignored: remove it, and set it again some \
             seconds later"
        )
    } else {
        String::new()
    }
}

/// Reports that all existing members run but find no leader, because other members have no objects left. This happens
/// when only some PVCs of a deleted cluster are adopted. In a cluster of several members that was not adopted, no
/// member is missing, and the cause is a network partition.
pub(crate) fn missing_members_verdict(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    facts.cluster_id.as_ref()?;
    let former_voters = facts.members_with_run_record();
    let is_leaderless = |number: &i64| {
        let pod = observed
            .members
            .get(number)
            .and_then(|member| member.pod.as_ref());
        let reports_no_leader = facts
            .status_of(*number)
            .is_some_and(|response| response.leader == 0);
        reports_no_leader && pod.is_some_and(|pod| !pod.deleting && is_pod_timeout_over(facts, pod))
    };
    if former_voters.is_empty()
        || (former_voters.len() > 1 && !facts.observed.names.is_adopted())
        || !former_voters.iter().all(is_leaderless)
    {
        return None;
    }
    let message = format!(
        "{} found no leader for a minute: reads and writes fail. The cluster had other members, and their volumes are \
         missing. Restore those volumes. If they are lost for good, continue with the data of one member, or restore \
         the cluster from a snapshot (documentation: 'Recover from a lost quorum'). The remaining volumes are not \
         changed{}{}",
        facts.names_of(former_voters),
        describe_logs(facts),
        stale_annotation_hint(facts)
    );
    Some(Verdict::stalled(Reason::QuorumLost, message))
}

/// Reports a loss that no replacement can repair. No new operation begins meanwhile.
pub(crate) fn report_lost_quorum(facts: &Facts<'_>) -> Option<Verdict> {
    // A replacement needs a quorum.
    if facts.observed.has_quorum() && facts.cluster_id.is_some() {
        return None;
    }
    if let Some(verdict) = report_moved_members(facts) {
        return Some(verdict);
    }
    let former_voters = facts.members_with_run_record();
    if former_voters.len() > 1 && facts.cluster_id.is_some() {
        return lost_quorum_verdict(facts).or_else(|| missing_members_verdict(facts));
    }

    // The cluster has at most one established member, or no ID yet. Report the members whose data is lost.
    let is_relevant = |number: &i64| former_voters.is_empty() || former_voters.contains(number);
    let numbers = facts
        .observed
        .members
        .keys()
        .filter(|number| is_relevant(number));
    let losses: Vec<ConditionReason> = numbers
        .filter_map(|number| data_loss(facts, *number))
        .collect();
    let Some(first) = losses.first() else {
        return missing_members_verdict(facts);
    };
    let causes: Vec<&str> = losses
        .iter()
        .map(|reason| reason.message.as_str())
        .collect();
    let message = format!(
        "{}. No other member has this data: restore the volume. If you do not need the data, delete the cluster with \
         its PVCs and create it again",
        causes.join("; ")
    );
    Some(Verdict::stalled(first.reason, message))
}
