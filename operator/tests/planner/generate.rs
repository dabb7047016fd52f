//! Generates observed states of a cluster.

use std::collections::BTreeMap;

use contract::{Action, Record, Termination};
use crds::{
    EtcdClusterSpec, EtcdClusterStatus,
    cluster::NetworkAccess,
    status::{Abandoned, MemberPhase, MemberStatus, Operation, OperationType, Role},
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use planner::{
    Settings,
    desired::TemplateId,
    etcd::{Alarm, AlarmKind, Hash, Member, StatusReport},
    metadata::ObjectVersion,
    names::Names,
    observed::{
        Budget, DeferredStep, Failure, Foreign, Observed, ObservedNode, Policy,
        member::{ObservedMember, ObservedRecord, ObservedStatefulSet, Volume},
        pod::{DISK_FAILED, ObservedPod},
    },
    pki::Pki,
    plan::{Step, plan, quorum},
    schedule::Maintenance,
    versions::RELEASES,
};

use crate::planner::{defrag, recover};

/// A source of choices, one byte each. When the bytes run out, it always picks the first option.
pub struct Dice(pub std::vec::IntoIter<u8>);

impl Dice {
    pub fn roll(&mut self, sides: u8) -> u8 {
        self.0.next().unwrap_or_default() % sides
    }

    pub fn yes(&mut self) -> bool {
        self.roll(2) == 1
    }

    pub fn maybe<T>(&mut self, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.yes() { Some(make(self)) } else { None }
    }

    /// One time in sixteen.
    pub fn rarely(&mut self) -> bool {
        self.roll(16) == 15
    }

    pub fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        let index = self.roll(u8::try_from(from.len()).unwrap());
        from[usize::from(index)].clone()
    }
}

/// The cluster's ID, rarely another.
pub fn id(dice: &mut Dice) -> u64 {
    if dice.rarely() { 0xb } else { 0xa }
}

pub fn target(dice: &mut Dice, what: &str) -> ObjectVersion {
    ObjectVersion {
        uid: format!("{what}-{}", dice.roll(2)),
        resource_version: "7".into(),
    }
}

pub fn names() -> Names {
    Names {
        namespace: "prod".into(),
        cluster: "db".into(),
        uid: "own".into(),
        identity: "own".into(),
        secure: false,
        accepts_tls_and_plaintext: false,
    }
}

/// The settings that an object was created from. `older` has the current spec, but a different operator created it.
pub fn made(spec: &str) -> TemplateId {
    TemplateId {
        spec_hash: spec.replace("older", "same"),
        full_hash: spec.into(),
        version: "0.1.0".into(),
        restart: None,
        tls_mode: None,
    }
}

pub fn record(dice: &mut Dice, number: i64) -> Record {
    let actions = [
        Action::Hold,
        Action::New,
        Action::Join,
        Action::Run,
        Action::Restore,
    ];
    Record {
        record_id: format!("r-{}", dice.roll(2)),
        cluster_uid: "own".into(),
        member: names().member(number),
        action: dice.pick(&actions),
        member_pod_uid: dice.maybe(|dice| format!("pod-{}", dice.roll(2))),
        initial_cluster: String::new(),
        token: String::new(),
    }
}

pub fn answer(dice: &mut Dice) -> Result<StatusReport, String> {
    if dice.rarely() {
        return Err("cannot connect".into());
    }
    Ok(StatusReport {
        cluster_id: id(dice),
        member_id: u64::from(dice.roll(4)),
        leader: u64::from(dice.roll(8)),
        version: "3.7.3".into(),
        db_size: dice.pick(&[1 << 20, 2 << 30]),
        db_in_use: dice.pick(&[1 << 20, 2 << 30]),
        db_quota: 2 << 30,
        revision: 100,
        learner: dice.yes(),
        raft_index: u64::from(dice.roll(4)) * 100,
        raft_term: 1,
        errors: Some(dice.pick(&["alarm:NOSPACE", "no leader"]).to_owned())
            .filter(|_| dice.rarely())
            .into_iter()
            .collect(),
        ..StatusReport::default()
    })
}

/// A member at some stage of its creation, or in an arbitrary state.
pub fn member(dice: &mut Dice, number: i64) -> ObservedMember {
    let mut seen = anything(dice, number);
    let stage = dice.roll(7);
    if stage == 6 {
        return seen;
    }
    let mut said = record(dice, number);
    let pod = seen.pod.get_or_insert_default();
    pod.preconditions.uid = "pod-0".into();
    pod.ip = Some("10.0.0.1".into());
    pod.refused = None;
    pod.deleting = false;
    said.member_pod_uid = None;
    said.action = match stage {
        0..=2 => Action::Hold,
        3 => dice.pick(&[Action::New, Action::Join]),
        _ => Action::Run,
    };
    if stage == 3 {
        said.member_pod_uid = Some(format!("pod-{}", dice.roll(2)));
    }
    if stage >= 3 && !dice.rarely() {
        pod.record = Some(said.record_id.clone());
    }
    let volume = seen.volume.get_or_insert_default();
    volume.preconditions.uid = "volume-0".into();
    volume.deleting = false;
    if stage <= 3 && !dice.rarely() {
        volume.cluster_id = None;
    }
    let set = seen.set.get_or_insert_default();
    set.deleting = false;
    set.template = made("same");
    set.stopped = false;
    if stage >= 4 && !dice.rarely() {
        set.serving = true;
        pod.serving = true;
        volume.cluster_id = Some("a".into());
    }
    match stage {
        0 => (seen.volume, seen.set, seen.pod) = (None, None, None),
        1 => (seen.set, seen.pod) = (None, None),
        _ => {}
    }
    if stage >= 4 {
        seen.response = Some(answer(dice));
    } else if !dice.rarely() {
        seen.response = None;
    }
    seen.record = Some(ObservedRecord {
        preconditions: target(dice, "record"),
        record: Some(said),
        volume_uid: dice.maybe(|_| "volume-0".to_owned()),
    });
    seen
}

fn anything(dice: &mut Dice, number: i64) -> ObservedMember {
    ObservedMember {
        set: dice.maybe(|dice| ObservedStatefulSet {
            preconditions: target(dice, "set"),
            template: made(dice.pick(&["same", "older", "other"])),
            quota: dice.rarely().then_some(4 << 30),
            serving: dice.yes(),
            stopped: dice.rarely(),
            idle: false,
            deleting: dice.roll(8) == 7,
        }),
        volume: dice.maybe(|dice| Volume {
            preconditions: target(dice, "volume"),
            cluster_id: dice.maybe(|dice| format!("{:x}", id(dice))),
            owned: dice.rarely(),
            requested_bytes: dice.pick(&[8 << 30, 4 << 30]),
            size: dice.pick(&[None, Some(8 << 30), Some(16 << 30)]),
            capacity: dice.maybe(|_| 4 << 30),
            expanded_at: dice.maybe(|dice| ago(dice.roll(20).into())),
            resizing: None,
            class: dice.maybe(|_| "standard".to_owned()),
            spec_class: None,
            pending: dice.rarely(),
            tls_mode: None,
            deleting: dice.roll(8) == 7,
            lost: dice.rarely(),
            retired_by: None,
            retired_at: None,
            defragmented: None,
            wal: None,
        }),
        record: dice.maybe(|dice| ObservedRecord {
            preconditions: target(dice, "record"),
            record: Some(record(dice, number)).filter(|_| dice.roll(8) != 7),
            volume_uid: dice.maybe(|dice| format!("volume-{}", dice.roll(2))),
        }),
        pod: dice.maybe(|dice| ObservedPod {
            preconditions: target(dice, "pod"),
            node: dice.maybe(|dice| format!("node-{}", dice.roll(2))),
            ip: Some("10.0.0.1".into()),
            created: dice.maybe(|dice| ago(dice.roll(20).into())),
            running: dice.yes(),
            ready: dice.yes(),
            since: dice.maybe(|dice| ago(dice.roll(10).into())),
            was_ready_before_node_loss: false,
            template: made(dice.pick(&["same", "older", "other"])),
            template_updated_at: dice.maybe(|dice| ago(dice.roll(10).into())),
            deleting: dice.roll(8) == 7,
            deletion_deadline: None,
            record: dice.maybe(|dice| format!("r-{}", dice.roll(2))),
            serving: dice.yes(),
            refused: Some(Termination {
                reason: dice.pick(&["DataLost", DISK_FAILED]).to_owned(),
                message: "gone".into(),
                exit_code: 64,
            })
            .filter(|_| dice.roll(8) == 7),
            problem: dice.maybe(|_| "not scheduled".to_owned()),
            last_termination: None,
            sandbox_not_ready_since: None,
        }),
        response: dice.maybe(answer),
        pod_missing_since: None,
    }
}

pub fn ago(minutes: i64) -> Timestamp {
    let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
    now - SignedDuration::from_mins(minutes)
}

pub fn retired(dice: &mut Dice) -> Volume {
    let now = ago(0);
    Volume {
        preconditions: target(dice, "volume"),
        cluster_id: dice.maybe(|dice| format!("{:x}", id(dice))),
        deleting: dice.rarely(),
        retired_by: Some(
            dice.pick(&["Shrink", "Replace", "Abandon", "Unheard"])
                .to_owned(),
        ),
        retired_at: dice.maybe(|dice| now - SignedDuration::from_hours(dice.roll(48).into())),
        ..Volume::default()
    }
}

pub fn node(dice: &mut Dice) -> ObservedNode {
    let gone = dice.rarely();
    ObservedNode {
        gone,
        ready: !gone && dice.roll(4) != 3,
        since: dice.maybe(|dice| ago(dice.roll(20).into())),
        cordoned: dice.yes(),
        zone: dice.maybe(|dice| format!("zone-{}", dice.roll(2))),
    }
}

pub fn refused(dice: &mut Dice) -> DeferredStep {
    DeferredStep {
        attempts: 1,
        until: dice.pick(&[ago(1), ago(-1)]),
        message: "no".into(),
        refused: dice.pick(&[None, Some("RequestRefused")]),
    }
}

pub fn alarm(dice: &mut Dice) -> Alarm {
    Alarm {
        kind: dice.pick(&[AlarmKind::NoSpace, AlarmKind::Corrupt]),
        member: u64::from(dice.roll(6)),
    }
}

fn hash(dice: &mut Dice) -> Hash {
    Hash {
        revision: 100,
        compacted: 0,
        hash: u32::from(dice.rarely()),
    }
}

/// The status of a member, which may have been down for a long time.
pub fn member_status(dice: &mut Dice, number: i64, now: Timestamp) -> MemberStatus {
    MemberStatus {
        name: names().member(number),
        member_id: None,
        pod_name: names().pod(number),
        role: Role::Voter,
        phase: MemberPhase::Unhealthy,
        version: None,
        db_size: None,
        node: dice.maybe(|dice| format!("node-{}", dice.roll(2))),
        down_since: dice.maybe(|dice| Time(now - SignedDuration::from_mins(dice.roll(20).into()))),
        message: None,
    }
}

pub fn picture(choices: Vec<u8>) -> Observed {
    let mut dice = Dice(choices.into_iter());
    let dice = &mut dice;
    let mut members = BTreeMap::new();
    let count = dice.roll(5);
    for number in 0..4 {
        if i64::from(count) > number && !dice.rarely() {
            members.insert(number, member(dice, number));
        }
    }
    let list = dice.maybe(|dice| {
        let mut list = Vec::new();
        for number in 0..4 {
            if dice.yes() {
                list.push(Member {
                    id: u64::try_from(number).unwrap() + 1,
                    name: dice.pick(&[
                        names().member(number),
                        names().member(number),
                        String::new(),
                    ]),
                    peer_urls: vec![names().peer_url(number)],
                    learner: dice.roll(3) == 2,
                });
            }
        }
        list
    });
    let now = ago(0);
    let operation = dice.maybe(|dice| Operation {
        id: "op".into(),
        member_name: None,
        r#type: dice.pick(&[
            OperationType::Bootstrap,
            OperationType::Grow,
            OperationType::Shrink,
            OperationType::Replace,
            OperationType::Abandon,
            OperationType::Roll,
        ]),
        member: i64::from(dice.roll(4)),
        partner: dice.maybe(|dice| i64::from(dice.roll(6))),
        learner_since: dice
            .maybe(|dice| Time(now - SignedDuration::from_mins(dice.roll(30).into()))),
        step: String::new(),
        spec_hash: "spec".into(),
        started_at: Time(now),
        attempt: 1,
        deadline: Time(now),
    });
    let mut seen = Observed {
        backups: Default::default(),
        names: names(),
        spec: EtcdClusterSpec {
            replicas: dice.pick(&[1, 3, 5]),
            paused: dice.rarely(),
            network_policy: NetworkAccess {
                enabled: !dice.rarely(),
                ..NetworkAccess::default()
            },
            hibernated: dice.rarely(),
            version: dice.maybe(|dice| dice.pick(&["0.1.0", "0.2.0"]).to_owned()),
            ..EtcdClusterSpec::default()
        },
        status: EtcdClusterStatus {
            cluster_id: dice.maybe(|dice| format!("{:x}", id(dice))),
            version: dice.maybe(|_| "0.1.0".to_owned()),
            next_member: i64::from(dice.roll(4)),
            replicas: i32::from(dice.roll(4)),
            abandoned: dice.maybe(|dice| Abandoned {
                count: dice.roll(40).into(),
                last: Time(now - SignedDuration::from_mins(dice.roll(90).into())),
            }),
            operation,
            members: (0..4)
                .map(|number| member_status(dice, number, now))
                .collect(),
            ..EtcdClusterStatus::default()
        },
        generation: Some(3),
        resource_version: "9".into(),
        deleting: dice.rarely(),
        annotations: BTreeMap::new(),
        now,
        maintenance: Maintenance {
            open: dice.pick(&[None, None, Some(false), Some(true)]),
            ..Maintenance::default()
        },
        settings: Settings {
            server_image: "cairn".into(),
            version: "0.1.0".into(),
            releases: RELEASES,
            cluster_domain: "cluster.local".into(),
            namespace: "cairn-system".into(),
            watches_all_namespaces: true,
        },
        template: made("same"),
        fenced: if dice.rarely() {
            [i64::from(dice.roll(4))].into()
        } else {
            [].into()
        },
        spec_hash: "spec".into(),
        members,
        foreign: if dice.rarely() {
            vec![Foreign {
                kind: "PersistentVolumeClaim",
                name: "db-0".into(),
                cluster_uid: "old".into(),
                ..Foreign::default()
            }]
        } else {
            Vec::new()
        },
        peer_service: if dice.rarely() {
            dice.pick(&[Some(false), None])
        } else {
            Some(true)
        },
        client_service: if dice.rarely() {
            dice.pick(&[Some(false), None])
        } else {
            Some(true)
        },
        budget: dice.maybe(|dice| Budget {
            min_available: dice.pick(&[1, 2, 2, 3]),
            is_up_to_date: !dice.rarely(),
            preconditions: target(dice, "budget"),
        }),
        network_policy: if dice.rarely() {
            dice.maybe(|dice| Policy {
                is_up_to_date: false,
                preconditions: target(dice, "policy"),
            })
        } else {
            Some(Policy {
                is_up_to_date: true,
                preconditions: ObjectVersion::default(),
            })
        },
        member_list: list,
        retired: if dice.rarely() {
            BTreeMap::from([(7, retired(dice))])
        } else {
            BTreeMap::new()
        },
        nodes: BTreeMap::from([
            ("node-0".to_owned(), node(dice)),
            ("node-1".to_owned(), node(dice)),
        ]),
        replace: dice
            .maybe(|dice| i64::from(dice.roll(6)))
            .into_iter()
            .filter(|_| dice.rarely())
            .collect(),
        alarms: match dice.roll(8) {
            7 => vec![alarm(dice)],
            _ => Vec::new(),
        },
        hashes: (0..4)
            .filter_map(|number| Some((number, dice.maybe(hash)?)))
            .collect(),
        is_hashing: dice.rarely(),
        compacted: dice.maybe(Dice::yes),
        expandable_classes: BTreeMap::from([("standard".to_owned(), dice.yes())]),
        pki: Pki::default(),
        failure: dice.maybe(|_| Failure {
            step: "Hold".into(),
            reason: "RequestRefused".into(),
            message: "no".into(),
            attempts: 2,
        }),
        deferred: if dice.rarely() {
            BTreeMap::from([(
                dice.pick(&[
                    "GrowVolume",
                    "ApplyClientService",
                    "ReplaceSet",
                    "CreateSet",
                ])
                .into(),
                refused(dice),
            )])
        } else {
            BTreeMap::new()
        },
        last_seen: None,
        relabel: None,
        is_auth_enabled: Some(false),
    };
    if dice.roll(8) == 7 {
        defrag::make_scenario(dice, &mut seen);
    }
    // Often make the leaving member the leader, with its client traffic removed. Few random states would get this far
    // otherwise.
    let operation = seen.status.operation.as_ref();
    let leaving = operation.filter(|operation| operation.r#type.removes_member());
    if let Some(number) = leaving.map(|operation| operation.member)
        && dice.yes()
    {
        if let Some(member) = seen.members.get_mut(&number) {
            member.set.iter_mut().for_each(|set| set.serving = false);
            member.pod.iter_mut().for_each(|pod| pod.serving = false);
        }
        for member in seen.members.values_mut() {
            if let Some(Ok(answer)) = &mut member.response {
                answer.leader = u64::try_from(number).unwrap() + 1;
            }
        }
    }
    // Often make all members healthy while some join.
    let operation = seen.status.operation.as_mut();
    let joining = operation.filter(|operation| operation.r#type == OperationType::Grow);
    if let Some(operation) = joining
        && dice.yes()
    {
        operation.learner_since = None;
        let known = |number: &i64| seen.members.contains_key(number);
        operation.partner = operation
            .partner
            .filter(|partner| *partner != operation.member && known(partner));
        let up = |member: &mut ObservedMember| {
            let pod = member.pod.as_mut()?;
            pod.running = true;
            (pod.refused, pod.problem, pod.template) = (None, None, made("same"));
            let answer = StatusReport {
                cluster_id: 0xa,
                leader: 1,
                raft_index: 100,
                db_quota: 2 << 30,
                ..StatusReport::default()
            };
            member.response = Some(Ok(answer));
            Some(())
        };
        let numbers: Vec<i64> = operation.members().collect();
        seen.members.values_mut().map(up).for_each(drop);
        seen.spec.replicas = 5;
        seen.alarms.clear();
        seen.replace.clear();
        seen.fenced.clear();
        seen.nodes.clear();
        // Sometimes the joining members have caught up and wait for their promotion.
        if dice.yes() {
            for line in seen.member_list.iter_mut().flatten() {
                let number = i64::try_from(line.id).unwrap() - 1;
                line.name = names().member(number);
                line.learner = numbers.contains(&number);
            }
            for number in numbers {
                if let Some(member) = seen.members.get_mut(&number) {
                    let written = member.record.get_or_insert_default();
                    let said = written.record.get_or_insert_with(|| record(dice, number));
                    said.action = Action::Run;
                }
            }
            // No member needs any other step.
            for member in seen.members.values_mut() {
                let said = member.bootstrap_record().map(|said| said.record_id.clone());
                if let Some(pod) = &mut member.pod {
                    (pod.record, pod.serving, pod.deleting) = (said, true, false);
                }
                if let Some(set) = &mut member.set {
                    (set.serving, set.stopped, set.deleting) = (true, false, false);
                    set.template = made("same");
                }
                if let Some(volume) = &mut member.volume {
                    (volume.cluster_id, volume.deleting) = (Some("a".into()), false);
                    (volume.owned, volume.requested_bytes) = (false, 8 << 30);
                }
            }
            seen.status.cluster_id = Some("a".into());
            seen.status.version = Some("0.1.0".into());
            seen.spec.version = None;
            (seen.peer_service, seen.client_service) = (Some(true), Some(true));
            seen.network_policy = Some(Policy {
                is_up_to_date: true,
                preconditions: ObjectVersion::default(),
            });
            seen.spec.network_policy.enabled = true;
        }
        let members = &seen.members;
        let is_up = |line: &Member| {
            let number = i64::try_from(line.id).unwrap() - 1;
            members
                .get(&number)
                .is_some_and(|member| member.response.is_some())
        };
        seen.member_list
            .iter_mut()
            .for_each(|list| list.retain(is_up));
    }
    match dice.roll(8) {
        6 | 7 => {
            make_healthy_with_update(dice, &mut seen);
            if dice.rarely() {
                let (kind, member) = (AlarmKind::NoSpace, 1);
                seen.alarms.push(Alarm { kind, member });
            }
        }
        5 => recover::make_scenario(dice, &mut seen),
        4 => make_healthy_with_join(dice, &mut seen),
        _ => {}
    }
    note_covers(&mut seen);
    // Mostly use the correct PodDisruptionBudget. Otherwise the planner would never reach a later rule.
    if !dice.rarely() {
        let intact = |min_available| Budget {
            min_available,
            is_up_to_date: true,
            preconditions: ObjectVersion::default(),
        };
        let mut look = seen.clone();
        for _ in 0..6 {
            look.status = plan(&look).status;
        }
        match plan(&look).step {
            Step::CreateBudget(least) | Step::ApplyBudget(least) => {
                seen.budget = Some(intact(least))
            }
            Step::DeleteBudget(_) => seen.budget = None,
            _ => {}
        }
    }
    seen
}

/// Sets the TLS mode on the PVCs. The planner updates it before anything else.
pub fn note_covers(seen: &mut Observed) {
    let cover = seen.names.tls_mode();
    let volumes = seen.members.values_mut();
    let volumes = volumes.filter_map(|member| member.volume.as_mut());
    volumes.for_each(|volume| volume.tls_mode = Some(cover));
}

/// Makes all members healthy. Some were created from an older spec.
pub fn make_healthy_with_update(dice: &mut Dice, seen: &mut Observed) {
    let operation = seen.status.operation.take();
    seen.status.operation =
        operation.filter(|operation| operation.r#type == OperationType::Roll && dice.yes());
    seen.alarms.clear();
    seen.replace.clear();
    seen.status.cluster_id = Some("a".into());
    seen.status.version = Some("0.1.0".into());
    seen.spec.version = None;
    seen.spec.update.paused = dice.rarely();
    seen.spec.update.canary.soak_seconds = dice.pick(&[0, 0, 0, 120]);
    seen.members.retain(|_, member| member.record.is_some());
    let count = seen.members.len();
    seen.spec.replicas = [1, 1, 3, 3, 5][count];
    let leader = u64::from(dice.roll(4)) + 1;
    let mut list = Vec::new();
    for (number, member) in &mut seen.members {
        let written = member.record.get_or_insert_default();
        let said = written.record.get_or_insert_with(|| record(dice, *number));
        said.action = Action::Run;
        said.member_pod_uid = None;
        let volume = member.volume.get_or_insert_default();
        (volume.deleting, volume.cluster_id) = (false, Some("a".into()));
        (volume.owned, volume.requested_bytes) = (false, 8 << 30);
        let set = member.set.get_or_insert_default();
        (set.deleting, set.serving, set.stopped) = (false, true, false);
        set.template = made(dice.pick(&["same", "older", "other"]));
        let pod = member.pod.get_or_insert_default();
        pod.ip = Some("10.0.0.1".into());
        pod.record = Some(said.record_id.clone());
        (pod.running, pod.ready, pod.serving, pod.deleting) = (true, true, true, false);
        (pod.refused, pod.problem) = (None, None);
        pod.template = made(dice.pick(&["same", "older", "other"]));
        let id = u64::try_from(*number).unwrap() + 1;
        member.response = Some(Ok(StatusReport {
            cluster_id: 0xa,
            member_id: id,
            leader,
            raft_index: 100,
            db_quota: 2 << 30,
            errors: if dice.rarely() {
                vec!["memberID:1 alarm:NOSPACE ".into()]
            } else {
                Vec::new()
            },
            ..StatusReport::default()
        }));
        if dice.rarely() {
            pod.ready = false;
            member.response = Some(Err("cannot connect".into()));
        }
        list.push(Member {
            id,
            name: names().member(*number),
            peer_urls: vec![names().peer_url(*number)],
            learner: false,
        });
    }
    seen.member_list = Some(list);
}

/// Makes all members healthy, and lets the newest join: up to two more, or one replacement. They wait to be added, are
/// learners, or were just promoted.
fn make_healthy_with_join(dice: &mut Dice, seen: &mut Observed) {
    make_healthy_with_update(dice, seen);
    let numbers: Vec<i64> = seen.members.keys().copied().collect();
    let count = usize::from(dice.roll(2)) + 1;
    let Some(voters) = numbers.len().checked_sub(count).filter(|left| *left > 0) else {
        return;
    };
    let (voters, joining) = numbers.split_at(voters);
    let replaced = voters.first().filter(|_| count == 1 && dice.yes());
    let (first, second) = (joining[0], joining.get(1).copied());
    let (r#type, member, partner, wanted) = match replaced {
        Some(old) => (OperationType::Replace, *old, Some(first), voters.len()),
        None => (OperationType::Grow, first, second, numbers.len()),
    };
    seen.spec.replicas = i32::try_from(wanted).unwrap() | 1;
    seen.status.operation = Some(Operation {
        id: "join".into(),
        member_name: None,
        r#type,
        member,
        partner,
        step: String::new(),
        spec_hash: "spec".into(),
        started_at: Time(seen.now),
        attempt: 1,
        deadline: Time(seen.now),
        learner_since: None,
    });
    let coming = dice.pick(&["learns", "learns", "waits", "votes"]);
    for (number, member) in &mut seen.members {
        let joins = joining.contains(number);
        let learner = joins && coming != "votes";
        let (set, pod) = (member.set.as_mut().unwrap(), member.pod.as_mut().unwrap());
        (set.template, pod.template) = (made("same"), made("same"));
        (set.serving, pod.serving) = (!learner, !joins);
        if joins && coming == "waits" {
            let said = member.record.as_mut().and_then(|own| own.record.as_mut());
            said.unwrap().action = Action::Hold;
            member.volume.as_mut().unwrap().cluster_id = None;
            member.response = None;
        }
        if let Some(Ok(answer)) = &mut member.response {
            answer.leader = u64::try_from(voters[0]).unwrap() + 1;
            answer.learner = learner;
            if learner && dice.rarely() {
                answer.raft_index = 10;
            }
        }
    }
    let joins = |line: &Member| joining.contains(&(i64::try_from(line.id).unwrap() - 1));
    let list = seen.member_list.as_mut().unwrap();
    list.retain(|line| coming != "waits" || !joins(line));
    for line in list {
        line.learner = coming == "learns" && joins(line);
    }
}

/// A cluster of `count` healthy members.
pub fn healthy_cluster(count: i64) -> Observed {
    let mut seen = picture(Vec::new());
    let dice = &mut Dice(Vec::new().into_iter());
    for number in 0..count {
        let record = Some(ObservedRecord::default());
        let member = ObservedMember {
            record,
            ..ObservedMember::default()
        };
        seen.members.insert(number, member);
    }
    make_healthy_with_update(dice, &mut seen);
    seen.budget = Some(Budget {
        min_available: i32::try_from(quorum(seen.members.len())).unwrap(),
        is_up_to_date: true,
        preconditions: ObjectVersion::default(),
    });
    note_covers(&mut seen);
    seen
}
