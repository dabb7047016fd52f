//! The invariants of steps, which must hold for any observed state.

use contract::{Action, Record};
use crds::{cluster::RetainPolicy, status::OperationType};
use jiff::SignedDuration;
use planner::{
    etcd::AlarmKind,
    observed::{
        Observed,
        member::ObservedMember,
        pod::{DISK_FAILED, FOREIGN_DATA},
    },
    plan::{Facts, Step, quorum},
};

use crate::planner::{defrag, picture::picture, recover, settled};

/// The default database quota. Generated specs set none.
const QUOTA: u64 = 2 << 30;

/// Whether a member may have had a pod.
fn may_have_run(member: &ObservedMember) -> bool {
    let said = member.bootstrap_record();
    let begun = said.is_some_and(|said| said.action != Action::Hold);
    begun || member.set.is_some() || member.pod.is_some()
}

pub fn runs(seen: &Observed) -> bool {
    Facts::of(seen).cluster_id.is_some() && seen.members.values().any(may_have_run)
}

/// Whether reconciliation is suspended: by `spec.paused`, or because a foreign object has the first member's name. A
/// running cluster may no longer need that name.
pub fn is_suspended(seen: &Observed) -> bool {
    let needed = seen.members.get(&0).is_some_and(may_have_run) || !runs(seen);
    seen.spec.paused || (needed && !seen.foreign.is_empty())
}

pub fn check(choices: Vec<u8>) {
    let (seen, step) = settled(picture(choices));
    let facts = Facts::of(&seen);
    let of = |number: &i64| seen.members.get(number);
    let idle = seen.deleting || is_suspended(&seen);
    let keeps = matches!(step, Step::OwnVolume { owned: false, .. });
    assert!(
        !idle || keeps || step == Step::Rest,
        "{step:?} while reconciliation is suspended"
    );
    match &step {
        Step::Hold(number) => {
            let operation = seen.status.operation.as_ref().expect("an operation");
            assert!(operation.members().any(|member| member == *number));
            assert!(
                seen.status.next_member > *number,
                "the number is not used up"
            );
            assert!(
                of(number).is_none_or(|member| member.set.is_none() && member.record.is_none())
            );
        }
        Step::CreateVolume(number) => {
            let member = of(number).unwrap();
            assert!(member.set.is_none() && member.volume.is_none());
            let said = member.bootstrap_record().unwrap().action;
            assert_eq!(
                said,
                Action::Hold,
                "an empty disk for a member that may have begun"
            );
        }
        Step::CreateSet(number) => {
            let member = of(number).unwrap();
            assert!(
                member.set.is_none()
                    && member.volume.is_some()
                    && member.bootstrap_record().is_some()
            );
        }
        Step::WriteRecord {
            member,
            record,
            volume_uid,
            ..
        } => check_record(&seen, &facts, *member, record, volume_uid.as_deref()),
        Step::AddLearner(number) => {
            check_joining(&seen, &facts, *number);
            assert!(facts.learners.len() < 2 && facts.list_entry(*number).is_none());
            assert!(of(number).unwrap().pod.as_ref().unwrap().running);
        }
        Step::Promote { member, .. } => {
            check_joining(&seen, &facts, *member);
            assert!(facts.is_caught_up(*member));
            assert_eq!(
                of(member).unwrap().bootstrap_record().unwrap().action,
                Action::Run
            );
        }
        Step::ServePod { member, .. } | Step::ServeSet { member, .. } => {
            assert!(
                facts
                    .list_entry(*member)
                    .is_some_and(|listed| !listed.learner)
            );
        }
        Step::CreateBudget(least) | Step::ApplyBudget(least) => {
            let voters = i32::try_from(facts.voters.len()).unwrap();
            assert!(*least > voters / 2, "{least} of {voters}");
        }
        Step::DeleteBudget(_) => assert!(facts.voters.len() <= 1 || seen.spec.hibernated),
        Step::Defragment { .. } if seen.alarms.is_empty() => {
            defrag::check(&seen, &facts, &step);
        }
        Step::MoveLeader { .. } if seen.alarms.is_empty() && defrag::is_under_way(&seen) => {
            defrag::check(&seen, &facts, &step);
        }
        Step::ReplaceSet { .. } | Step::EvictPod { .. } | Step::DeletePod { .. } => {
            check_restart(&seen, &facts, &step);
        }
        Step::ScaleSet {
            member, stopped, ..
        } => {
            let recovers = recover::is_under_way(&seen);
            // A replaced member may be stopped to free its node for its successor.
            let operation = seen.status.operation.as_ref();
            let leaves = operation.is_some_and(|operation| {
                operation.r#type == OperationType::Replace && operation.member == *member
            });
            let recovers = recovers || (leaves && *stopped);
            // A fenced member may be needed for the quorum.
            let needed = !*stopped && seen.member_list.is_none() && seen.fenced.contains(member);
            assert!(recovers || needed || *stopped == seen.should_stop(*member));
            if *stopped && !seen.spec.hibernated && facts.is_voter(*member) {
                let healthy = facts.healthy_voters() - usize::from(facts.is_healthy(*member));
                assert!(healthy >= quorum(facts.voters.len()), "the quorum is lost");
                assert!(!facts.is_leader(*member), "it leads");
            }
        }
        other => check_removal(&seen, &facts, other),
    }
}

/// Checks that a joining member fills a vacancy, or replaces a member that leaves afterwards.
fn check_joining(seen: &Observed, facts: &Facts<'_>, number: i64) {
    let operation = seen.status.operation.as_ref().expect("an operation");
    assert!(operation.joining_members().any(|member| member == number));
    if operation.r#type == OperationType::Replace {
        assert!(facts.others_healthy(operation.member) && facts.can_add_member());
        assert!(facts.is_voter(operation.member) && facts.voters.len() <= facts.desired_voters());
    } else {
        let free = facts.voters.len().is_multiple_of(2) && facts.can_add_member();
        assert!(
            free || facts.all_voters_healthy(),
            "while a voter is unhealthy"
        );
        assert!(facts.voters.len() < facts.desired_voters(), "one too many");
    }
}

/// Checks a step that deletes a pod or changes its template.
fn check_restart(seen: &Observed, facts: &Facts<'_>, step: &Step) {
    // A failing volume is remounted even while updates are paused.
    let remounts = match step {
        Step::DeletePod { member, .. } => {
            let pod = seen.members[member].pod.as_ref();
            let refused = pod.and_then(|pod| pod.refused.as_ref());
            refused.is_some_and(|refused| refused.reason == DISK_FAILED)
        }
        _ => false,
    };
    assert!(
        !seen.spec.update.paused || remounts,
        "the spec pauses updates"
    );
    let rolled = seen.status.operation.as_ref();
    let rolled = rolled.filter(|operation| operation.r#type == OperationType::Roll);
    let rolled = rolled.map(|operation| operation.member);
    let serves = |number: i64| {
        let pod = seen
            .members
            .get(&number)
            .and_then(|member| member.pod.as_ref());
        facts.is_healthy(number) && pod.is_some_and(|pod| pod.ready)
    };
    match step {
        Step::ReplaceSet { member, .. } => {
            assert!(rolled == Some(*member) || !serves(*member));
            let mut sets = seen.members.values().filter_map(|own| own.set.as_ref());
            let lowered = sets.any(|set| set.quota.is_some_and(|quota| quota > QUOTA));
            let answers = seen.members.values();
            let mut answers = answers.filter_map(|own| own.response.as_ref()?.as_ref().ok());
            let full = answers.any(|answer| answer.db_size >= QUOTA);
            assert!(!lowered || !full, "it would end all writes");
        }
        Step::DeletePod { member, .. } => {
            assert!(!serves(*member), "past the budget");
            let pod = seen.members[member].pod.as_ref().unwrap();
            let node = pod.node.as_ref().and_then(|node| seen.nodes.get(node));
            assert!(node.is_none_or(|node| node.ready), "it may serve there");
        }
        Step::EvictPod { member, .. } => {
            let own = &seen.members[member];
            assert_eq!(own.set.as_ref().unwrap().template, seen.template);
            let pod = &own.pod.as_ref().unwrap().template;
            assert_ne!(*pod, seen.template, "for nothing");
            let asked = pod.spec_hash != seen.template.spec_hash || seen.spec.tls.enabled.is_some();
            assert!(
                asked || seen.maintenance.open == Some(true),
                "no user requested it"
            );
            if !facts.is_responding(*member) {
                let alone = seen.member_list.is_none() && seen.members.len() == 1;
                assert!(alone || facts.can_pause(*member), "the quorum is lost");
                return;
            }
            assert_eq!(rolled, Some(*member));
            let voters = facts.voters.len();
            assert!(voters == 1 || !facts.is_leader(*member), "it leads");
            let well = facts
                .voters
                .iter()
                .filter_map(|voter| facts.member_number(voter));
            let well = well.filter(|number| serves(*number)).count();
            assert_eq!(well, voters, "while another one is unhealthy");
            assert!(voters == 1 || voters > quorum(voters), "the quorum is lost");
        }
        other => panic!("{other:?}"),
    }
}

/// Checks a step that removes something.
fn check_removal(seen: &Observed, facts: &Facts<'_>, step: &Step) {
    let leaves = |number: i64| {
        let operation = seen.status.operation.as_ref().expect("an operation");
        assert!(operation.r#type.removes_member() && operation.member == number);
        assert!(seen.member_list.is_some(), "without asking etcd");
        true
    };
    // A member whose PVC is still Pending is recreated.
    let empty = |number: &i64| {
        let own = seen.members.get(number);
        let held = own
            .and_then(ObservedMember::bootstrap_record)
            .map(|said| said.action)
            == Some(Action::Hold);
        let pending = own
            .and_then(|own| own.volume.as_ref())
            .is_some_and(|own| own.pending);
        held && pending && facts.list_entry(*number).is_none()
    };
    match step {
        Step::DeleteSet { member, .. } if empty(member) => {}
        Step::DeleteVolume { member, .. } if empty(member) => {
            assert!(seen.members[member].set.is_none(), "before its pod");
        }
        Step::UnserveSet { member, .. } | Step::UnservePod { member, .. } => {
            let stops = seen.fenced.contains(member) || recover::is_under_way(seen);
            assert!(stops || facts.is_foreign(*member) || leaves(*member));
        }
        Step::MoveLeader { member, to, .. } => {
            let operation = seen.status.operation.as_ref();
            let own = operation.filter(|operation| operation.member == *member);
            let goes = own
                .map(|own| own.r#type)
                .is_some_and(|own| own.removes_member() || own == OperationType::Roll);
            let pod = seen.members[member].pod.as_ref().unwrap();
            let node = pod.node.as_ref().and_then(|node| seen.nodes.get(node));
            let cordoned = node.is_some_and(|node| node.cordoned);
            assert!(goes || cordoned || seen.fenced.contains(member) || !seen.alarms.is_empty());
            assert!(facts.is_leader(*member));
            let transferee = facts.voters.iter().find(|voter| voter.id == *to).unwrap();
            let transferee = facts.member_number(transferee).unwrap();
            assert!(transferee != *member && facts.is_healthy(transferee));
        }
        Step::RemoveMember { member, id } => {
            assert!(leaves(*member));
            assert_eq!(facts.list_entry(*member).map(|listed| listed.id), Some(*id));
            let own = seen.members.get(member);
            assert!(own.is_none_or(|own| {
                own.pod
                    .as_ref()
                    .is_none_or(|pod| !pod.serving || pod.deleting)
            }));
            if facts.is_voter(*member) {
                let others = facts.voters.len() - 1;
                let healthy = facts.healthy_voters() - usize::from(facts.is_healthy(*member));
                assert!(
                    others > 0 && healthy >= quorum(others),
                    "the quorum is lost"
                );
                assert!(!facts.is_leader(*member), "it leads");
                let operation = seen.status.operation.as_ref().unwrap();
                let successor = operation
                    .partner
                    .and_then(|partner| seen.members.get(&partner));
                let pod = successor.and_then(|seen| seen.pod.as_ref());
                let votes = operation
                    .partner
                    .is_some_and(|partner| facts.is_voter(partner));
                let runs = votes || pod.is_some_and(|pod| pod.running);
                let replaced = operation.r#type == OperationType::Replace;
                assert!(
                    !replaced || runs || !facts.is_healthy(*member) || facts.has_corrupt_alarm(),
                    "a serving member has no successor"
                );
            }
        }
        Step::DeleteSet { member, .. }
        | Step::RetireVolume { member, .. }
        | Step::DeleteRecord { member, .. } => {
            assert!(leaves(*member));
            assert!(
                facts.list_entry(*member).is_none(),
                "of a member of the cluster"
            );
            let own = &seen.members[member];
            // A volume with another member's data is retired while its pod still reports that.
            let foreign = matches!(step, Step::RetireVolume { by, .. } if *by == FOREIGN_DATA);
            let set = foreign || matches!(step, Step::DeleteSet { .. });
            assert!(set || own.set.is_none(), "before its pod");
            let volume = matches!(step, Step::RetireVolume { .. });
            assert!(set || volume || own.volume.is_none(), "before its disk");
        }
        Step::Disarm(alarm) => {
            assert!(seen.alarms.contains(alarm));
            let listed = facts.voters.iter().chain(&facts.learners);
            let mut listed = listed.filter_map(|member| facts.member_number(member));
            match alarm.kind {
                AlarmKind::Corrupt => assert!(listed.all(|number| !facts.is_corrupt(number))),
                // No write goes through a learner, and learners are not defragmented.
                AlarmKind::NoSpace => {
                    assert!(
                        listed
                            .filter(|number| facts.is_voter(*number))
                            .all(|number| {
                                let answer = seen
                                    .members
                                    .get(&number)
                                    .and_then(|own| own.response.as_ref());
                                let answer = answer.and_then(|answer| answer.as_ref().ok());
                                answer
                                    .is_none_or(|answer| answer.db_size < answer.db_quota / 10 * 9)
                            })
                    )
                }
            }
        }
        Step::Compact(_) => {
            assert!(!seen.alarms.is_empty(), "compaction without an alarm");
        }
        Step::Defragment { member, .. } => {
            let voters = facts.voters.len();
            assert!(!facts.is_leader(*member) || voters == 1, "it leads");
            // During a NOSPACE alarm no client writes, and the member serves reads while it is defragmented.
            let full = seen.alarms.iter();
            let mut full = full.filter(|alarm| alarm.kind == AlarmKind::NoSpace);
            assert!(
                voters == 1 || facts.can_pause(*member) || full.next().is_some(),
                "the quorum is lost"
            );
        }
        Step::DeleteVolume { member, .. } => {
            let retain = &seen.spec.storage.retain;
            let volume = &seen.retired[member];
            match volume.retired_by.as_deref() {
                Some("Shrink") => assert_eq!(retain.on_scale_down, RetainPolicy::Delete),
                Some("Abandon") => {}
                Some("Replace") => {
                    let day = SignedDuration::from_hours(24);
                    assert!(volume.retired_at.unwrap() + day <= seen.now, "too early");
                }
                other => panic!("{other:?}"),
            }
        }
        _ => {}
    }
}

fn check_record(
    seen: &Observed,
    facts: &Facts<'_>,
    number: i64,
    record: &Record,
    volume_uid: Option<&str>,
) {
    let member = &seen.members[&number];
    assert_eq!(record.cluster_uid, "own");
    match record.action {
        Action::New => {
            assert_eq!(seen.status.cluster_id, None, "founded over a known cluster");
            assert_eq!(seen.members.len(), 1, "founded beside other members");
            let volume = member.volume.as_ref().unwrap();
            assert_eq!(volume.cluster_id, None);
            assert_eq!(volume_uid, Some(volume.preconditions.uid.as_str()));
            let before = member
                .record
                .as_ref()
                .and_then(|written| written.volume_uid.clone());
            assert!(
                before.is_none_or(|before| before == volume.preconditions.uid),
                "for another disk"
            );
            let said = member.bootstrap_record().unwrap().action;
            assert!(
                matches!(said, Action::Hold | Action::New),
                "{said:?} became new"
            );
            assert!(record.member_pod_uid.is_some());
        }
        Action::Join => {
            assert!(
                !facts.has_started(number),
                "a member that has started joins again"
            );
            assert!(facts.list_entry(number).is_some());
            assert!(record.member_pod_uid.is_some());
        }
        Action::ForceNew => recover::check(seen, facts, number),
        Action::Run | Action::Hold => {}
        Action::Restore => panic!("{record:?}"),
    }
}
