//! The messages about a lost quorum, and about what a recovery loses.

use crds::{EtcdClusterStatus, status::LogEntry};
use serde_json::json;

use crate::{
    facts::{Facts, members::data_loss, quorum},
    message::{ConditionReason, Reason, remedy::Remedy, stall::Stall},
    names::RECOVER,
    recovery::request::{
        can_reinstate, has_survivor, is_pod_timeout_over, is_stale, other_members,
    },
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
    let cause = format!(
        "the volumes are from the namespace {namespace}, where the members would look for each other. If spec.backup \
         names a prefix, change it first. Continue with the volume that was saved last; the others are kept"
    );
    let recover = Remedy::Annotate(
        RECOVER,
        json!({ "from": first, "discard": others }).to_string(),
    );
    Some(
        Stall::choice(
            Reason::OtherNamespace,
            cause,
            &format!("For {first}"),
            recover,
        )
        .into(),
    )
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
        "member {} continues alone; {own_entry}{last_seen}. Its revision is raised, so clients that watch must list their keys again",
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
    let cause = format!(
        "{}. {remaining} of {} members are left, which is no quorum: reads and writes fail",
        causes.join("; "),
        former_voters.len(),
    );
    let remedy = if former_voters.len() - members_without_data >= quorum(former_voters.len()) {
        let mut away = former_voters.clone();
        away.retain(|number| outage_of(number).is_some_and(|outage| !outage.is_data_lost));
        Remedy::BringBack(away)
    } else {
        Remedy::RestoreVolumes
    };
    Some(with_ways_out(
        facts,
        Stall::new(Reason::QuorumLost, cause, remedy),
    ))
}

/// Adds what helps if the missing members are lost for good: each copy of the data that is left.
fn with_ways_out(facts: &Facts<'_>, stall: Stall) -> Verdict {
    let observed = facts.observed;
    let if_lost = "If they are lost for good";
    if has_survivor(facts) {
        let note = format!(
            "The remaining volumes are not changed{}{}",
            describe_logs(facts),
            stale_annotation_hint(facts)
        );
        return stall
            .in_case(if_lost, Remedy::Recover)
            .or(Remedy::Restore)
            .note(note)
            .into();
    }
    if facts.cluster_id.is_none() {
        return stall
            .in_case("If you do not need the data", Remedy::StartOver)
            .into();
    }

    let stall = stall.in_case(if_lost, Remedy::Restore);
    let retired = observed
        .retired
        .iter()
        .filter(|(_, volume)| can_reinstate(facts, volume));
    let Some((number, _)) = retired.max_by_key(|(_, volume)| volume.retired_at) else {
        return stall.into();
    };
    let from = observed.names.member(*number);
    let discard: Vec<String> = other_members(facts, *number)
        .map(|(number, _)| observed.names.member(number))
        .collect();
    let case = format!(
        "To continue with the retired PVC {from}, which lacks all writes since its member left"
    );
    stall
        .in_case(
            &case,
            Remedy::Annotate(
                RECOVER,
                json!({ "from": from, "discard": discard }).to_string(),
            ),
        )
        .into()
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
         missing",
        facts.names_of(former_voters),
    );
    Some(with_ways_out(
        facts,
        Stall::new(Reason::QuorumLost, message, Remedy::RestoreVolumes),
    ))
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
    if facts.cluster_id.is_some()
        && facts
            .observed
            .members
            .keys()
            .all(|number| !facts.has_objects(*number))
    {
        let cause = "the PVCs of all members are missing: reads and writes fail";
        return Some(with_ways_out(
            facts,
            Stall::new(Reason::QuorumLost, cause, Remedy::RestoreVolumes),
        ));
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
    let cause = format!("{}. No other member has this data", causes.join("; "));
    Some(with_ways_out(
        facts,
        Stall::new(first.reason, cause, Remedy::RestoreVolumes),
    ))
}
