//! Generated states of healthy clusters, in which members may be defragmented.

use std::collections::BTreeMap;

use contract::{Action, Record};
use crds::{
    cluster::{Defrag, DefragRule},
    status::{DefragCause, DefragRun, DefragStatus, OperationType},
};
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::Time};
use planner::{
    etcd::{Member, StatusReport},
    metadata::ObjectVersion,
    names,
    observed::{
        Observed,
        member::{ObservedMember, ObservedRecord, ObservedStatefulSet, Volume},
        pod::ObservedPod,
    },
    plan::{Facts, Step, report::are_all_ready},
};

use crate::planner::picture::{Dice, healthy_cluster, names as own};

/// A healthy voter.
fn healthy_voter(dice: &mut Dice, seen: &Observed, number: i64, leader: u64) -> ObservedMember {
    let target = ObjectVersion {
        uid: "u".into(),
        resource_version: "7".into(),
    };
    let free = u64::from(dice.roll(4)) << 28;
    let last = SignedDuration::from_secs(i64::from(dice.roll(3)) * 45);
    ObservedMember {
        set: Some(ObservedStatefulSet {
            preconditions: target.clone(),
            template: seen.template.clone(),
            serving: true,
            ..ObservedStatefulSet::default()
        }),
        volume: Some(Volume {
            preconditions: target.clone(),
            cluster_id: Some("a".into()),
            requested_bytes: 8 << 30,
            defragmented: dice.maybe(|_| seen.now - last),
            ..Volume::default()
        }),
        record: Some(ObservedRecord {
            preconditions: target.clone(),
            record: Some(Record {
                record_id: "r".into(),
                cluster_uid: "own".into(),
                member: own().member(number),
                action: Action::Run,
                member_pod_uid: None,
                initial_cluster: String::new(),
                token: String::new(),
            }),
            volume_uid: None,
        }),
        pod: Some(ObservedPod {
            preconditions: target,
            ip: Some("10.0.0.1".into()),
            template: seen.template.clone(),
            running: true,
            ready: true,
            record: Some("r".into()),
            serving: true,
            ..ObservedPod::default()
        }),
        response: Some(Ok(StatusReport {
            cluster_id: 0xa,
            leader,
            db_size: (1 << 30) + free,
            db_in_use: 1 << 30,
            db_quota: 2 << 30,
            ..StatusReport::default()
        })),
        pod_missing_since: None,
    }
}

/// Changes a state into a healthy cluster in which a run is due, in progress, or neither.
pub fn make_scenario(dice: &mut Dice, seen: &mut Observed) {
    let count = dice.pick(&[1, 3]);
    let leader = u64::from(dice.roll(3)) % u64::try_from(count).unwrap() + 1;
    seen.spec.replicas = i32::try_from(count).unwrap();
    seen.spec.version = None;
    seen.members = (0..count)
        .map(|number| (number, healthy_voter(dice, seen, number, leader)))
        .collect();
    let line = |number: i64| Member {
        id: u64::try_from(number).unwrap() + 1,
        name: own().member(number),
        peer_urls: vec![own().peer_url(number)],
        learner: false,
    };
    seen.member_list = Some((0..count).map(line).collect());
    (seen.retired, seen.foreign) = (BTreeMap::new(), Vec::new());
    seen.alarms.clear();
    seen.replace.clear();
    seen.fenced.clear();
    (seen.peer_service, seen.client_service) = (Some(true), Some(true));
    seen.spec.network_policy.enabled = seen.network_policy.is_some();
    seen.status.cluster_id = Some("a".into());
    let at = |minutes: i64| Time(seen.now + SignedDuration::from_mins(minutes));
    let run = dice.maybe(|dice| DefragRun {
        cause: dice.pick(&[
            DefragCause::Schedule,
            DefragCause::Rule,
            DefragCause::Annotation,
        ]),
        started_at: at(dice.pick(&[-1, -300])),
        ended_at: None,
        size_before: None,
        size_after: None,
        message: None,
    });
    let mut defrag = DefragStatus {
        run,
        ..DefragStatus::default()
    };
    let schedule = dice.pick(&[None, Some("0 3 * * *"), Some("0 3 31 2 *")]);
    if schedule.is_some() && dice.yes() {
        defrag.schedule = schedule.map(|cron| format!("{cron} UTC"));
        defrag.next_run_time = Some(at(dice.pick(&[-1, -90, 90])));
    }
    seen.spec.defrag = dice.maybe(|dice| Defrag {
        schedule: schedule.map(str::to_owned),
        time_zone: None,
        rule: dice.maybe(|dice| DefragRule {
            quota_usage_above: dice.maybe(|_| 60),
            free_space_above: dice.maybe(|_| Quantity("300Mi".into())),
            ..DefragRule::default()
        }),
    });
    if dice.yes() {
        let value = dice.pick(&["one", "two"]).to_owned();
        seen.annotations.insert(names::DEFRAGMENT.to_owned(), value);
        defrag.request = dice.maybe(|_| "one".to_owned());
    }
    seen.status.defrag = Some(defrag);
    match &mut seen.status.operation {
        Some(operation) if dice.yes() => {
            operation.r#type = OperationType::Defragment;
            operation.partner = None;
        }
        operation => *operation = None,
    }
}

/// A clock that was ahead calculated the next run time.
#[test]
fn a_run_that_is_later_than_the_schedule_says_comes_at_its_time() {
    let mut seen = healthy_cluster(3);
    seen.spec.defrag = Some(Defrag {
        schedule: Some("0 3 * * *".into()),
        time_zone: None,
        rule: None,
    });
    let late = seen.now + SignedDuration::from_hours(90 * 24);
    seen.status.defrag = Some(DefragStatus {
        schedule: Some("0 3 * * * UTC".into()),
        next_run_time: Some(Time(late)),
        ..DefragStatus::default()
    });
    let (seen, _) = crate::planner::settled(seen);
    let defrag = seen.status.defrag.unwrap();
    let next = defrag.next_run_time.unwrap().0;
    assert!(next.duration_since(seen.now) <= SignedDuration::from_hours(24));
    assert!(defrag.history.is_empty());
}

/// Whether a member is being defragmented.
pub fn is_under_way(seen: &Observed) -> bool {
    let operation = seen.status.operation.as_ref();
    operation.is_some_and(|operation| operation.r#type == OperationType::Defragment)
}

/// Checks that members are defragmented one at a time, only while all are healthy, and never as the leader of other
/// voters.
pub fn check(seen: &Observed, facts: &Facts<'_>, step: &Step) {
    assert!(is_under_way(seen) && are_all_ready(facts), "{step:?}");
    let operation = seen.status.operation.as_ref().unwrap();
    let run = seen.status.defrag.as_ref().unwrap().run.as_ref().unwrap();
    let limit = SignedDuration::from_hours(3);
    assert!(run.started_at.0 + limit > seen.now, "it goes on for ever");
    match step {
        Step::Defragment { member, .. } => {
            assert_eq!(*member, operation.member);
            assert!(
                !facts.is_leader(*member) || facts.voters.len() == 1,
                "it leads"
            );
        }
        Step::MoveLeader { member, to, .. } => {
            assert_eq!(*member, operation.member);
            let transferee = facts.voters.iter().find(|voter| voter.id == *to).unwrap();
            assert!(facts.is_leader(*member) && facts.member_number(transferee) != Some(*member));
            // The leader is defragmented last.
            let others = seen.members.iter().filter(|(number, _)| *number != member);
            let waits = |other: &ObservedMember| {
                let last = other.volume.as_ref().unwrap().defragmented;
                last.is_none_or(|last| last < run.started_at.0)
            };
            let all = run.cause != DefragCause::Rule;
            assert!(!all || !others.into_iter().any(|(_, other)| waits(other)));
        }
        other => panic!("{other:?}"),
    }
}
