//! The invariants of steps, which must hold for any observed state.

use contract::{Action, Record};
use crds::{cluster::RetainPolicy, status::OperationType};
use jiff::SignedDuration;
use planner::{
    etcd::AlarmKind,
    facts::{Facts, quorum},
    observed::{
        Observed,
        member::ObservedMember,
        pod::{DISK_FAILED, FOREIGN_DATA},
    },
    step::{EtcdStep, PodStep, RecordStep, SetStep, SharedStep, Step, VolumeStep},
};

use crate::{
    defrag,
    generate::{GIB, arbitrary_state},
    plan_until_stable, recover,
};

/// The default database quota. Generated specs set none.
const DEFAULT_QUOTA: u64 = 2 * GIB;

/// Whether a member may have had a pod.
fn may_have_run(member: &ObservedMember) -> bool {
    let record = member.bootstrap_record();
    let may_start = record.is_some_and(|record| record.action != Action::Hold);
    may_start || member.stateful_set.is_some() || member.pod.is_some()
}

pub fn has_bootstrapped(observed: &Observed) -> bool {
    Facts::of(observed).cluster_id.is_some() && observed.members.values().any(may_have_run)
}

/// Whether reconciliation is suspended: by `spec.paused`, or because a foreign object has the first member's name. A
/// running cluster may no longer need that name.
pub fn is_suspended(observed: &Observed) -> bool {
    let is_blocked_by_conflict =
        observed.members.get(&0).is_some_and(may_have_run) || !has_bootstrapped(observed);
    observed.spec.paused || (is_blocked_by_conflict && !observed.foreign.is_empty())
}

fn check_suspension(observed: &Observed, step: &Step) {
    // A deleted or suspended cluster gets no step, except one that keeps a PVC from being deleted with it.
    let is_deleted_or_suspended = observed.deleting || is_suspended(observed);
    let releases_volume = matches!(
        step,
        Step::Volume(VolumeStep::OwnVolume { owned: false, .. })
    );
    // Nor may an eviction delete one.
    let holds_pods = matches!(
        step,
        Step::Shared(SharedStep::CreateBudget(_) | SharedStep::ApplyBudget(_))
    ) && observed
        .members
        .values()
        .any(ObservedMember::holds_deleted_volume);
    assert!(
        !is_deleted_or_suspended || releases_volume || holds_pods || *step == Step::Rest,
        "{step:?} while reconciliation is suspended"
    );
}

/// Generates a state from `bytes`, and checks that the planner's step is safe in it.
pub fn check_invariants(bytes: Vec<u8>) {
    let (observed, step) = plan_until_stable(arbitrary_state(bytes));
    let facts = Facts::of(&observed);
    let member_at = |number: &i64| observed.members.get(number);
    check_suspension(&observed, &step);

    match &step {
        // A new member belongs to an operation, has a reserved number, and has no objects yet.
        Step::Record(RecordStep::Hold(number)) => {
            let operation = observed.status.operation.as_ref().expect("an operation");
            assert!(operation.members().any(|member| member == *number));
            assert!(
                observed.status.next_member > *number,
                "the member's number is not reserved"
            );
            assert!(
                member_at(number)
                    .is_none_or(|member| member.stateful_set.is_none() && member.record.is_none())
            );
        }
        Step::Volume(VolumeStep::CreateVolume(number)) => {
            let member = member_at(number).unwrap();
            assert!(member.stateful_set.is_none() && member.volume.is_none());
            let action = member.bootstrap_record().unwrap().action;
            assert_eq!(
                action,
                Action::Hold,
                "an empty disk for a member that may already have run"
            );
        }
        // No pod may start without a PVC and a bootstrap record.
        Step::Set(SetStep::CreateSet(number)) => {
            let member = member_at(number).unwrap();
            assert!(
                member.stateful_set.is_none()
                    && member.volume.is_some()
                    && member.bootstrap_record().is_some()
            );
        }
        Step::Record(RecordStep::WriteRecord {
            member,
            record,
            volume_uid,
            ..
        }) => check_record(&observed, &facts, *member, record, volume_uid.as_deref()),
        Step::Etcd(EtcdStep::AddLearner(number)) => {
            check_joining(&observed, &facts, *number);
            // At most two learners join together, and only with a running pod.
            assert!(facts.learners.len() < 2 && facts.member_list_entry(*number).is_none());
            assert!(member_at(number).unwrap().pod.as_ref().unwrap().running);
        }
        Step::Etcd(EtcdStep::Promote { member, .. }) => {
            check_joining(&observed, &facts, *member);
            assert!(facts.is_caught_up(*member));
            let record = member_at(member).unwrap().bootstrap_record().unwrap();
            assert_eq!(record.action, Action::Run);
        }
        // Only voters get client traffic.
        Step::Pod(PodStep::ServePod { member, .. })
        | Step::Set(SetStep::ServeSet { member, .. }) => {
            assert!(
                facts
                    .member_list_entry(*member)
                    .is_some_and(|entry| !entry.learner)
            );
        }
        // The PodDisruptionBudget keeps a majority of the voters.
        Step::Shared(SharedStep::CreateBudget(min_available))
        | Step::Shared(SharedStep::ApplyBudget(min_available)) => {
            let voters = i32::try_from(facts.voters.len()).unwrap();
            assert!(*min_available > voters / 2, "{min_available} of {voters}");
        }
        Step::Shared(SharedStep::DeleteBudget(_)) => {
            assert!(facts.voters.len() <= 1 || observed.spec.hibernated)
        }
        // Without an alarm, defragmentation is routine maintenance, which has stricter rules.
        Step::Etcd(EtcdStep::Defragment { .. }) if observed.alarms.is_empty() => {
            defrag::check_step(&observed, &facts, &step);
        }
        Step::Etcd(EtcdStep::MoveLeader { .. })
            if observed.alarms.is_empty() && defrag::is_in_progress(&observed) =>
        {
            defrag::check_step(&observed, &facts, &step);
        }
        Step::Set(SetStep::ReplaceSet { .. })
        | Step::Pod(PodStep::EvictPod { .. })
        | Step::Pod(PodStep::DeletePod { .. }) => {
            check_restart(&observed, &facts, &step);
        }
        Step::Set(SetStep::ScaleSet {
            member, stopped, ..
        }) => check_stop_or_start(&observed, &facts, *member, *stopped),
        Step::Etcd(EtcdStep::MoveLeader { member, to, .. }) => {
            check_leadership_transfer(&observed, &facts, *member, *to)
        }
        Step::Etcd(EtcdStep::Disarm(_))
        | Step::Etcd(EtcdStep::Compact(_))
        | Step::Etcd(EtcdStep::Defragment { .. }) => check_alarm_step(&observed, &facts, &step),
        // The remaining steps either remove something or have no invariant.
        other => check_removal(&observed, &facts, other),
    }
}

/// Checks that a member is stopped or started only for a reason, and that the others keep a quorum.
fn check_stop_or_start(observed: &Observed, facts: &Facts<'_>, member: i64, will_stop: bool) {
    // A member that is being replaced may be stopped to free its node for its successor.
    let is_being_replaced = observed.status.operation.as_ref().is_some_and(|operation| {
        operation.r#type == OperationType::Replace && operation.member == member
    });
    // A fenced member may be started because the quorum needs it.
    let is_needed_for_quorum =
        !will_stop && observed.member_list.is_none() && observed.fenced.contains(&member);
    assert!(
        recover::is_in_progress(observed)
            || (is_being_replaced && will_stop)
            || is_needed_for_quorum
            || will_stop == observed.should_stop(member)
    );

    if will_stop && !observed.spec.hibernated && facts.is_voter(member) {
        let healthy_others = facts.healthy_voter_count() - usize::from(facts.is_healthy(member));
        assert!(
            healthy_others >= quorum(facts.voters.len()),
            "the quorum is lost"
        );
        assert!(!facts.is_leader(member), "the leader must not be stopped");
    }
}

/// Checks that a joining member fills a vacancy, or replaces a member that leaves afterwards.
fn check_joining(observed: &Observed, facts: &Facts<'_>, number: i64) {
    let operation = observed.status.operation.as_ref().expect("an operation");
    assert!(operation.joining_members().any(|member| member == number));
    if operation.r#type == OperationType::Replace {
        assert!(facts.others_healthy(operation.member) && facts.can_add_member());
        assert!(facts.is_voter(operation.member) && facts.voters.len() <= facts.desired_voters());
    } else {
        // With an even number of voters, a member may join although another one is unhealthy.
        let may_join_degraded = facts.voters.len().is_multiple_of(2) && facts.can_add_member();
        assert!(
            may_join_degraded || facts.all_voters_healthy(),
            "a member must not join while a voter is unhealthy"
        );
        assert!(
            facts.voters.len() < facts.desired_voters(),
            "no voter is missing"
        );
    }
}

/// Checks a step that deletes a pod or changes its template.
fn check_restart(observed: &Observed, facts: &Facts<'_>, step: &Step) {
    // A failing volume is remounted even while updates are paused.
    let is_remount = match step {
        Step::Pod(PodStep::DeletePod { member, .. }) => {
            let pod = observed.members[member].pod.as_ref();
            let refusal = pod.and_then(|pod| pod.start_refusal.as_ref());
            refusal.is_some_and(|refusal| refusal.reason == DISK_FAILED)
        }
        _ => false,
    };
    assert!(
        !observed.spec.update.paused || is_remount,
        "the spec pauses updates"
    );

    let member_being_updated = observed
        .status
        .operation
        .as_ref()
        .filter(|operation| operation.r#type == OperationType::Roll)
        .map(|operation| operation.member);
    let is_serving = |number: i64| {
        let pod = observed
            .members
            .get(&number)
            .and_then(|member| member.pod.as_ref());
        facts.is_healthy(number) && pod.is_some_and(|pod| pod.ready)
    };

    match step {
        Step::Set(SetStep::ReplaceSet { member, .. }) => {
            // Only the member of the rolling update, or one that has failed, gets a new template.
            assert!(member_being_updated == Some(*member) || !is_serving(*member));
            // The spec has the default quota, so the update lowers any quota above it.
            let lowers_quota = observed
                .members
                .values()
                .filter_map(|member_state| member_state.stateful_set.as_ref())
                .any(|set| set.quota.is_some_and(|quota| quota > DEFAULT_QUOTA));
            let is_full = observed
                .members
                .values()
                .filter_map(|member_state| member_state.response.as_ref()?.as_ref().ok())
                .any(|report| report.db_size >= DEFAULT_QUOTA);
            assert!(
                !lowers_quota || !is_full,
                "the lower quota would block all writes"
            );
        }
        Step::Pod(PodStep::DeletePod { member, .. }) => {
            assert!(
                !is_serving(*member),
                "a serving pod must be evicted, not deleted"
            );
            let pod = observed.members[member].pod.as_ref().unwrap();
            let node = pod.node.as_ref().and_then(|node| observed.nodes.get(node));
            assert!(
                node.is_none_or(|node| node.ready),
                "the pod may still serve on its unreachable node"
            );
        }
        Step::Pod(PodStep::EvictPod { member, .. }) => {
            // A pod is evicted only to replace it by one from the updated StatefulSet.
            let observed_member = &observed.members[member];
            assert_eq!(
                observed_member.stateful_set.as_ref().unwrap().template,
                observed.template
            );
            let pod_template = &observed_member.pod.as_ref().unwrap().template;
            assert_ne!(*pod_template, observed.template, "the pod must be outdated");
            let is_requested = pod_template.spec_hash != observed.template.spec_hash
                || observed.spec.tls.enabled.is_some();
            assert!(
                is_requested || observed.maintenance.open == Some(true),
                "no user requested it"
            );

            // An unresponsive member needs no rolling update to be restarted, but the others must keep a quorum.
            if !facts.is_responding(*member) {
                let is_only_member = observed.member_list.is_none() && observed.members.len() == 1;
                assert!(
                    is_only_member || facts.keeps_quorum_without(*member),
                    "the quorum is lost"
                );
                return;
            }

            // A rolling update restarts a member only while all voters serve, and the leader only if it is alone.
            assert_eq!(member_being_updated, Some(*member));
            let voters = facts.voters.len();
            assert!(
                voters == 1 || !facts.is_leader(*member),
                "the leader must not be restarted"
            );
            let serving_voters = facts
                .voters
                .iter()
                .filter_map(|voter| facts.member_number(voter))
                .filter(|number| is_serving(*number))
                .count();
            assert_eq!(serving_voters, voters, "all voters must be serving");
            assert!(voters == 1 || voters > quorum(voters), "the quorum is lost");
        }
        other => panic!("{other:?}"),
    }
}

/// Checks that leadership moves only for a reason, and only to another healthy voter.
fn check_leadership_transfer(
    observed: &Observed,
    facts: &Facts<'_>,
    leader: i64,
    transferee_id: u64,
) {
    let will_stop = observed.status.operation.as_ref().is_some_and(|operation| {
        operation.member == leader
            && (operation.r#type.removes_member() || operation.r#type == OperationType::Roll)
    });
    let pod = observed.members[&leader].pod.as_ref().unwrap();
    let node = pod.node.as_ref().and_then(|node| observed.nodes.get(node));
    let is_cordoned = node.is_some_and(|node| node.cordoned);
    assert!(
        will_stop
            || is_cordoned
            || observed.fenced.contains(&leader)
            || !observed.alarms.is_empty()
    );
    assert!(facts.is_leader(leader));

    let entry = facts
        .voters
        .iter()
        .find(|voter| voter.id == transferee_id)
        .unwrap();
    let transferee = facts.member_number(entry).unwrap();
    assert!(transferee != leader && facts.is_healthy(transferee));
}

/// Checks a step that handles an alarm.
fn check_alarm_step(observed: &Observed, facts: &Facts<'_>, step: &Step) {
    match step {
        Step::Etcd(EtcdStep::Disarm(alarm)) => {
            assert!(observed.alarms.contains(alarm));
            let mut members = facts
                .voters
                .iter()
                .chain(&facts.learners)
                .filter_map(|entry| facts.member_number(entry));
            // Whether the member's database is below 90% of its quota. A member without a response counts as such.
            let is_below_quota = |number: i64| {
                observed
                    .members
                    .get(&number)
                    .and_then(|member| member.response.as_ref()?.as_ref().ok())
                    .is_none_or(|report| report.db_size < report.db_quota / 10 * 9)
            };
            match alarm.kind {
                AlarmKind::Corrupt => assert!(members.all(|number| !facts.is_corrupt(number))),
                // No write goes through a learner, and learners are not defragmented.
                AlarmKind::NoSpace => assert!(
                    members
                        .filter(|number| facts.is_voter(*number))
                        .all(is_below_quota)
                ),
            }
        }
        Step::Etcd(EtcdStep::Compact(_)) => {
            assert!(!observed.alarms.is_empty(), "compaction without an alarm");
        }
        Step::Etcd(EtcdStep::Defragment { member, .. }) => {
            let voters = facts.voters.len();
            assert!(
                !facts.is_leader(*member) || voters == 1,
                "the leader must not be defragmented"
            );

            // During a NOSPACE alarm no client writes, and the member serves reads while it is defragmented.
            let is_full = observed
                .alarms
                .iter()
                .any(|alarm| alarm.kind == AlarmKind::NoSpace);
            assert!(
                voters == 1 || facts.keeps_quorum_without(*member) || is_full,
                "the quorum is lost"
            );
        }
        other => panic!("{other:?}"),
    }
}

/// Asserts that the current operation removes this member, and that etcd's member list is known.
fn assert_leaving(observed: &Observed, number: i64) {
    let operation = observed.status.operation.as_ref().expect("an operation");
    assert!(operation.r#type.removes_member() && operation.member == number);
    assert!(
        observed.member_list.is_some(),
        "etcd's member list is unknown"
    );
}

/// Checks a step that removes something.
fn check_removal(observed: &Observed, facts: &Facts<'_>, step: &Step) {
    // A member whose PVC is still Pending is recreated.
    let is_unprovisioned = |number: &i64| {
        let Some(member) = observed.members.get(number) else {
            return false;
        };
        let has_never_started = member
            .bootstrap_record()
            .is_some_and(|record| record.action == Action::Hold);
        let is_pending = member.volume.as_ref().is_some_and(|volume| volume.pending);
        has_never_started && is_pending && facts.member_list_entry(*number).is_none()
    };

    match step {
        Step::Set(SetStep::DeleteSet { member, .. }) if is_unprovisioned(member) => {}
        Step::Volume(VolumeStep::DeleteVolume { member, .. }) if is_unprovisioned(member) => {
            assert!(
                observed.members[member].stateful_set.is_none(),
                "the PVC is deleted before its StatefulSet"
            );
        }
        Step::Set(SetStep::UnserveSet { member, .. })
        | Step::Pod(PodStep::UnservePod { member, .. }) => {
            let is_stopping = observed.fenced.contains(member) || recover::is_in_progress(observed);
            if !is_stopping && !facts.is_foreign(*member) {
                assert_leaving(observed, *member);
            }
        }
        Step::Etcd(EtcdStep::RemoveMember { member, id }) => {
            check_member_removal(observed, facts, *member, *id)
        }
        Step::Set(SetStep::DeleteSet { member, .. })
        | Step::Volume(VolumeStep::RetireVolume { member, .. })
        | Step::Record(RecordStep::DeleteRecord { member, .. }) => {
            // The order of removal is: etcd's member list, the StatefulSet, the PVC, the bootstrap record.
            assert_leaving(observed, *member);
            assert!(
                facts.member_list_entry(*member).is_none(),
                "etcd still lists the member"
            );
            let observed_member = &observed.members[member];
            // A PVC with another member's data is retired while the pod that reports the problem still exists.
            let has_foreign_data = matches!(step, Step::Volume(VolumeStep::RetireVolume { by, .. }) if *by == FOREIGN_DATA);
            let may_have_statefulset =
                has_foreign_data || matches!(step, Step::Set(SetStep::DeleteSet { .. }));
            assert!(
                may_have_statefulset || observed_member.stateful_set.is_none(),
                "the StatefulSet must be deleted first"
            );
            let may_have_volume = matches!(step, Step::Volume(VolumeStep::RetireVolume { .. }));
            assert!(
                may_have_statefulset || may_have_volume || observed_member.volume.is_none(),
                "the PVC must be retired first"
            );
        }
        Step::Volume(VolumeStep::DeleteVolume { member, .. }) => {
            // A retired PVC is deleted only as the retention policy for its operation allows.
            let retain = &observed.spec.storage.retain;
            let volume = &observed.retired[member];
            match volume.retired_by.as_deref() {
                Some("Shrink") => assert_eq!(retain.on_scale_down, RetainPolicy::Delete),
                Some("Abandon") => {}
                Some("Replace") => {
                    let default_retention = SignedDuration::from_hours(24);
                    assert!(
                        volume.retired_at.unwrap() + default_retention <= observed.now,
                        "the retention time has not passed"
                    );
                }
                other => panic!("{other:?}"),
            }
        }
        _ => {}
    }
}

/// Checks that a member leaves etcd only without client traffic, and that the others keep a quorum.
fn check_member_removal(observed: &Observed, facts: &Facts<'_>, number: i64, id: u64) {
    assert_leaving(observed, number);
    assert_eq!(
        facts.member_list_entry(number).map(|entry| entry.id),
        Some(id)
    );
    let pod_of = |number: i64| {
        observed
            .members
            .get(&number)
            .and_then(|member| member.pod.as_ref())
    };
    assert!(pod_of(number).is_none_or(|pod| !pod.serving || pod.deleting));
    if !facts.is_voter(number) {
        return;
    }

    let other_voters = facts.voters.len() - 1;
    let healthy_others = facts.healthy_voter_count() - usize::from(facts.is_healthy(number));
    assert!(
        other_voters > 0 && healthy_others >= quorum(other_voters),
        "the quorum is lost"
    );
    assert!(!facts.is_leader(number), "the leader must not be removed");

    let operation = observed.status.operation.as_ref().unwrap();
    let has_successor = operation.partner.is_some_and(|successor| {
        facts.is_voter(successor) || pod_of(successor).is_some_and(|pod| pod.running)
    });
    let is_being_replaced = operation.r#type == OperationType::Replace;
    assert!(
        !is_being_replaced
            || has_successor
            || !facts.is_healthy(number)
            || facts.has_corrupt_alarm(),
        "a serving member has no successor"
    );
}

/// Checks the write of a bootstrap record. [`Action::New`] is the dangerous one: it must never create a second cluster.
fn check_record(
    observed: &Observed,
    facts: &Facts<'_>,
    number: i64,
    record: &Record,
    volume_uid: Option<&str>,
) {
    let member = &observed.members[&number];
    // "own" is the UID of every generated cluster.
    assert_eq!(record.cluster_uid, "own");

    match record.action {
        Action::Standby => assert!(observed.may_have_site(), "a standby without another site"),
        Action::New => {
            assert_eq!(
                observed.status.cluster_id, None,
                "bootstrap of a known cluster"
            );
            assert_eq!(observed.members.len(), 1, "bootstrap beside other members");
            let volume = member.volume.as_ref().unwrap();
            assert_eq!(volume.cluster_id, None);
            assert_eq!(volume_uid, Some(volume.preconditions.uid.as_str()));
            let recorded_uid = member
                .record
                .as_ref()
                .and_then(|config_map| config_map.volume_uid.clone());
            assert!(
                recorded_uid.is_none_or(|recorded_uid| recorded_uid == volume.preconditions.uid),
                "the record was written for another PVC"
            );
            let action = member.bootstrap_record().unwrap().action;
            assert!(
                matches!(action, Action::Hold | Action::New),
                "the record's action changed from {action:?} to New"
            );
            assert!(record.member_pod_uid.is_some());
        }
        Action::Join => {
            assert!(
                !facts.has_started(number),
                "a member that has started joins again"
            );
            assert!(facts.member_list_entry(number).is_some());
            assert!(record.member_pod_uid.is_some());
        }
        Action::ForceNew => recover::check_step(observed, facts, number),
        Action::Run | Action::Hold => {}
        Action::Restore => panic!("{record:?}"),
    }
}
