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
    facts::{Facts, members::are_all_ready},
    metadata::ObjectVersion,
    names,
    observed::{
        Observed,
        member::{ObservedMember, ObservedRecord, ObservedStatefulSet, Volume},
        pod::ObservedPod,
    },
    step::{EtcdStep, Step},
};

use crate::{
    generate::{
        GIB, OWN_CLUSTER_ID, OWN_CLUSTER_ID_HEX, RandomBytes, cluster_names, etcd_id_of,
        healthy_cluster, make_services_up_to_date,
    },
    plan_until_stable,
};

/// A healthy voter whose database has some free space. `leader` is the leader's etcd member ID.
fn healthy_voter(
    random: &mut RandomBytes,
    observed: &Observed,
    number: i64,
    leader: u64,
) -> ObservedMember {
    let version = ObjectVersion {
        uid: "u".into(),
        resource_version: "7".into(),
    };
    // 0, 256, 512 or 768 MiB.
    let unused_db_bytes = u64::from(random.below(4)) << 28;
    // 0, 45 or 90 seconds. If a run began a minute ago, the member was defragmented during it or before it.
    let since_defragmented = SignedDuration::from_secs(i64::from(random.below(3)) * 45);

    ObservedMember {
        stateful_set: Some(ObservedStatefulSet {
            preconditions: version.clone(),
            template: observed.template.clone(),
            serving: true,
            ..ObservedStatefulSet::default()
        }),
        volume: Some(Volume {
            preconditions: version.clone(),
            cluster_id: Some(OWN_CLUSTER_ID_HEX.into()),
            requested_bytes: 8 * GIB,
            defragmented: random.maybe(|_| observed.now - since_defragmented),
            ..Volume::default()
        }),
        record: Some(ObservedRecord {
            preconditions: version.clone(),
            record: Some(Record {
                record_id: "r".into(),
                cluster_uid: "own".into(),
                member: cluster_names().member(number),
                action: Action::Run,
                member_pod_uid: None,
                initial_cluster: String::new(),
                token: String::new(),
            }),
            volume_uid: None,
        }),
        pod: Some(ObservedPod {
            preconditions: version,
            ip: Some("10.0.0.1".into()),
            template: observed.template.clone(),
            running: true,
            ready: true,
            record: Some("r".into()),
            serving: true,
            ..ObservedPod::default()
        }),
        response: Some(Ok(StatusReport {
            cluster_id: OWN_CLUSTER_ID,
            leader,
            db_size: GIB + unused_db_bytes,
            db_in_use: GIB,
            db_quota: 2 * GIB,
            ..StatusReport::default()
        })),
        write: Some(Ok(())),
        pod_missing_since: None,
    }
}

/// Changes a state into a healthy cluster in which a run of defragmentation is due, in progress, or neither.
pub fn apply_scenario(random: &mut RandomBytes, observed: &mut Observed) {
    let count = random.pick(&[1, 3]);
    let leader = etcd_id_of(i64::from(random.below(3)) % count);
    observed.spec.replicas = i32::try_from(count).unwrap();
    observed.spec.version = None;
    observed.members = (0..count)
        .map(|number| (number, healthy_voter(random, observed, number, leader)))
        .collect();

    let member_list_entry = |number: i64| Member {
        id: etcd_id_of(number),
        name: cluster_names().member(number),
        peer_urls: vec![cluster_names().peer_url(number)],
        learner: false,
    };
    observed.member_list = Some((0..count).map(member_list_entry).collect());

    observed.retired = BTreeMap::new();
    observed.foreign = Vec::new();
    observed.alarms.clear();
    observed.members_to_replace.clear();
    observed.fenced.clear();
    make_services_up_to_date(observed);
    observed.spec.network_policy.enabled = observed.network_policy.is_some();
    observed.status.cluster_id = Some(OWN_CLUSTER_ID_HEX.into());

    // A run may have been in progress for a minute, or for five hours, which exceeds its time limit.
    let minutes_from_now = |minutes: i64| Time(observed.now + SignedDuration::from_mins(minutes));
    let run = random.maybe(|random| DefragRun {
        cause: random.pick(&[
            DefragCause::Schedule,
            DefragCause::Rule,
            DefragCause::Annotation,
        ]),
        started_at: minutes_from_now(random.pick(&[-1, -300])),
        ended_at: None,
        size_before: None,
        size_after: None,
        message: None,
    });
    let mut defrag = DefragStatus {
        run,
        ..DefragStatus::default()
    };

    // The spec may have a rule and a schedule. The second schedule is impossible: February 31.
    let schedule = random.pick(&[None, Some("0 3 * * *"), Some("0 3 31 2 *")]);
    if schedule.is_some() && random.coin_flip() {
        // The status records the schedule together with its time zone.
        defrag.schedule = schedule.map(|cron| format!("{cron} UTC"));
        // The next run is due, was missed, or is in the future.
        defrag.next_run_time = Some(minutes_from_now(random.pick(&[-1, -90, 90])));
    }
    observed.spec.defrag = random.maybe(|random| Defrag {
        schedule: schedule.map(str::to_owned),
        time_zone: None,
        rule: random.maybe(|random| DefragRule {
            quota_usage_above: random.maybe(|_| 60),
            free_space_above: random.maybe(|_| Quantity("300Mi".into())),
            ..DefragRule::default()
        }),
    });

    // The annotation may request a run. The request "one" may have been handled already.
    if random.coin_flip() {
        let value = random.pick(&["one", "two"]).to_owned();
        observed
            .annotations
            .insert(names::DEFRAGMENT.to_owned(), value);
        defrag.request = random.maybe(|_| "one".to_owned());
    }

    observed.status.defrag = Some(defrag);
    match &mut observed.status.operation {
        Some(operation) if random.coin_flip() => {
            operation.r#type = OperationType::Defragment;
            operation.partner = None;
        }
        operation => *operation = None,
    }
}

/// The stored time of the next run was calculated by a clock that was 90 days ahead. It must be calculated again.
#[test]
fn next_run_beyond_schedule_is_corrected() {
    let mut observed = healthy_cluster(3);
    observed.spec.defrag = Some(Defrag {
        schedule: Some("0 3 * * *".into()),
        time_zone: None,
        rule: None,
    });
    let far_future = observed.now + SignedDuration::from_hours(90 * 24);
    observed.status.defrag = Some(DefragStatus {
        schedule: Some("0 3 * * * UTC".into()),
        next_run_time: Some(Time(far_future)),
        ..DefragStatus::default()
    });
    let (observed, _) = plan_until_stable(observed);
    let defrag = observed.status.defrag.unwrap();
    let next = defrag.next_run_time.unwrap().0;
    assert!(next.duration_since(observed.now) <= SignedDuration::from_hours(24));
    assert!(defrag.history.is_empty());
}

/// Whether a member is being defragmented.
pub fn is_in_progress(observed: &Observed) -> bool {
    let operation = observed.status.operation.as_ref();
    operation.is_some_and(|operation| operation.r#type == OperationType::Defragment)
}

/// Checks that members are defragmented one at a time, and only while all are healthy. The leader is defragmented only
/// if it is the only voter.
pub fn check_step(observed: &Observed, facts: &Facts<'_>, step: &Step) {
    assert!(is_in_progress(observed) && are_all_ready(facts), "{step:?}");
    let operation = observed.status.operation.as_ref().unwrap();
    let defrag_status = observed.status.defrag.as_ref().unwrap();
    let run = defrag_status.run.as_ref().unwrap();
    let limit = SignedDuration::from_hours(3);
    assert!(
        run.started_at.0 + limit > observed.now,
        "the run exceeds its time limit"
    );
    match step {
        Step::Etcd(EtcdStep::Defragment { member, .. }) => {
            assert_eq!(*member, operation.member);
            assert!(
                !facts.is_leader(*member) || facts.voters.len() == 1,
                "the leader must not be defragmented"
            );
        }
        Step::Etcd(EtcdStep::MoveLeader { member, to, .. }) => {
            assert_eq!(*member, operation.member);
            let transferee = facts.voters.iter().find(|voter| voter.id == *to).unwrap();
            assert!(facts.is_leader(*member) && facts.member_number(transferee) != Some(*member));
            // The leader is defragmented last.
            let others = observed
                .members
                .iter()
                .filter(|(number, _)| *number != member);
            let is_pending = |other: &ObservedMember| {
                let defragmented_at = other.volume.as_ref().unwrap().defragmented;
                defragmented_at.is_none_or(|defragmented_at| defragmented_at < run.started_at.0)
            };
            let covers_all_members = run.cause != DefragCause::Rule;
            assert!(!covers_all_members || !others.into_iter().any(|(_, other)| is_pending(other)));
        }
        other => panic!("{other:?}"),
    }
}
