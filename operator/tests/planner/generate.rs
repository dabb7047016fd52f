//! Generates arbitrary observed states of a cluster from random bytes, so that proptest can shrink them.

use std::{borrow::Cow, collections::BTreeMap};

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

pub const GIB: u64 = 1 << 30;
/// The ID of the cluster, as members report it and as the status has it.
pub const OWN_CLUSTER_ID: u64 = 0xa;
pub const OWN_CLUSTER_ID_HEX: &str = "a";
pub const FOREIGN_CLUSTER_ID: u64 = 0xb;

/// A source of choices, one byte each. When the bytes run out, it always picks the first option.
pub struct RandomBytes(std::vec::IntoIter<u8>);

impl RandomBytes {
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(bytes.into_iter())
    }

    /// A number in `0..end`.
    pub fn below(&mut self, end: u8) -> u8 {
        self.0.next().unwrap_or_default() % end
    }

    /// True one time in `count`.
    pub fn one_in(&mut self, count: u8) -> bool {
        self.below(count) == count - 1
    }

    pub fn coin_flip(&mut self) -> bool {
        self.one_in(2)
    }

    pub fn maybe<T>(&mut self, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.coin_flip() {
            Some(make(self))
        } else {
            None
        }
    }

    pub fn rarely(&mut self) -> bool {
        self.one_in(16)
    }

    pub fn pick<T: Clone>(&mut self, options: &[T]) -> T {
        let index = self.below(u8::try_from(options.len()).unwrap());
        options[usize::from(index)].clone()
    }
}

/// The cluster's ID, rarely another.
fn random_cluster_id(random: &mut RandomBytes) -> u64 {
    if random.rarely() {
        FOREIGN_CLUSTER_ID
    } else {
        OWN_CLUSTER_ID
    }
}

fn random_object_version(random: &mut RandomBytes, kind: &str) -> ObjectVersion {
    ObjectVersion {
        uid: format!("{kind}-{}", random.below(2)),
        resource_version: "7".into(),
    }
}

pub fn cluster_names() -> Names {
    Names {
        namespace: "prod".into(),
        cluster: "db".into(),
        uid: "own".into(),
        identity: "own".into(),
        secure: false,
        accepts_tls_and_plaintext: false,
    }
}

/// The template hash of an object that is up to date.
pub const CURRENT_SPEC: &str = "same";
/// That of an object with the current spec, which another version of the operator created.
pub const OLDER_OPERATOR: &str = "older";
pub const OLDER_SPEC: &str = "other";

/// The settings that an object was created from.
pub fn template_of(hash: &str) -> TemplateId {
    TemplateId {
        spec_hash: hash.replace(OLDER_OPERATOR, CURRENT_SPEC),
        full_hash: hash.into(),
        version: "0.1.0".into(),
        restart: None,
        tls_mode: None,
    }
}

pub fn random_record(random: &mut RandomBytes, number: i64) -> Record {
    let actions = [
        Action::Hold,
        Action::New,
        Action::Join,
        Action::Run,
        Action::Restore,
    ];
    Record {
        record_id: format!("r-{}", random.below(2)),
        cluster_uid: "own".into(),
        member: cluster_names().member(number),
        action: random.pick(&actions),
        member_pod_uid: random.maybe(|random| format!("pod-{}", random.below(2))),
        initial_cluster: String::new(),
        token: String::new(),
    }
}

fn random_response(random: &mut RandomBytes) -> Result<StatusReport, String> {
    if random.rarely() {
        return Err("cannot connect".into());
    }
    Ok(StatusReport {
        cluster_id: random_cluster_id(random),
        member_id: u64::from(random.below(4)),
        leader: u64::from(random.below(8)),
        version: "3.7.3".into(),
        db_size: random.pick(&[1 << 20, 2 * GIB]),
        db_in_use: random.pick(&[1 << 20, 2 * GIB]),
        db_quota: 2 * GIB,
        revision: 100,
        learner: random.coin_flip(),
        raft_index: u64::from(random.below(4)) * 100,
        raft_term: 1,
        errors: Some(random.pick(&["alarm:NOSPACE", "no leader"]).to_owned())
            .filter(|_| random.rarely())
            .into_iter()
            .collect(),
        ..StatusReport::default()
    })
}

/// How far the creation of a member has come.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Stage {
    HasRecord,
    HasVolume,
    HasPod,
    Starting,
    Running,
}

/// A member at some stage of its creation, or in an arbitrary state.
fn random_member(random: &mut RandomBytes, number: i64) -> ObservedMember {
    let mut member = arbitrary_member(random, number);
    let stage = match random.below(7) {
        0 => Stage::HasRecord,
        1 => Stage::HasVolume,
        2 => Stage::HasPod,
        3 => Stage::Starting,
        4 | 5 => Stage::Running,
        _ => return member,
    };

    let mut record = random_record(random, number);
    record.member_pod_uid = None;
    record.action = match stage {
        Stage::HasRecord | Stage::HasVolume | Stage::HasPod => Action::Hold,
        Stage::Starting => random.pick(&[Action::New, Action::Join]),
        Stage::Running => Action::Run,
    };
    if stage == Stage::Starting {
        record.member_pod_uid = Some(format!("pod-{}", random.below(2)));
    }

    let pod = member.pod.get_or_insert_default();
    pod.preconditions.uid = "pod-0".into();
    pod.ip = Some("10.0.0.1".into());
    pod.refused = None;
    pod.deleting = false;
    if stage >= Stage::Starting && !random.rarely() {
        pod.record = Some(record.record_id.clone());
    }

    let volume = member.volume.get_or_insert_default();
    volume.preconditions.uid = "volume-0".into();
    volume.deleting = false;
    if stage <= Stage::Starting && !random.rarely() {
        volume.cluster_id = None;
    }

    let set = member.set.get_or_insert_default();
    set.deleting = false;
    set.template = template_of(CURRENT_SPEC);
    set.stopped = false;
    if stage == Stage::Running && !random.rarely() {
        set.serving = true;
        pod.serving = true;
        volume.cluster_id = Some(OWN_CLUSTER_ID_HEX.into());
    }

    // Remove the objects that do not exist yet.
    match stage {
        Stage::HasRecord => (member.volume, member.set, member.pod) = (None, None, None),
        Stage::HasVolume => (member.set, member.pod) = (None, None),
        _ => {}
    }
    if stage == Stage::Running {
        member.response = Some(random_response(random));
    } else if !random.rarely() {
        member.response = None;
    }
    member.record = Some(ObservedRecord {
        preconditions: random_object_version(random, "record"),
        record: Some(record),
        volume_uid: random.maybe(|_| "volume-0".to_owned()),
    });
    member
}

/// A member whose objects are unrelated to each other.
fn arbitrary_member(random: &mut RandomBytes, number: i64) -> ObservedMember {
    ObservedMember {
        set: random.maybe(|random| ObservedStatefulSet {
            preconditions: random_object_version(random, "set"),
            template: template_of(random.pick(&[CURRENT_SPEC, OLDER_OPERATOR, OLDER_SPEC])),
            quota: random.rarely().then_some(4 * GIB),
            serving: random.coin_flip(),
            stopped: random.rarely(),
            idle: false,
            deleting: random.one_in(8),
        }),
        volume: random.maybe(|random| Volume {
            preconditions: random_object_version(random, "volume"),
            cluster_id: random.maybe(|random| format!("{:x}", random_cluster_id(random))),
            owned: random.rarely(),
            requested_bytes: random.pick(&[8 * GIB, 4 * GIB]),
            size: random.pick(&[None, Some(8 * GIB), Some(16 * GIB)]),
            capacity: random.maybe(|_| 4 * GIB),
            expanded_at: random.maybe(|random| minutes_ago(random.below(20).into())),
            resizing: None,
            class: random.maybe(|_| "standard".to_owned()),
            spec_class: None,
            pending: random.rarely(),
            tls_mode: None,
            deleting: random.one_in(8),
            lost: random.rarely(),
            retired_by: None,
            retired_at: None,
            defragmented: None,
            wal: None,
        }),
        record: random.maybe(|random| ObservedRecord {
            preconditions: random_object_version(random, "record"),
            record: Some(random_record(random, number)).filter(|_| !random.one_in(8)),
            volume_uid: random.maybe(|random| format!("volume-{}", random.below(2))),
        }),
        pod: random.maybe(|random| ObservedPod {
            preconditions: random_object_version(random, "pod"),
            node: random.maybe(|random| format!("node-{}", random.below(2))),
            ip: Some("10.0.0.1".into()),
            created: random.maybe(|random| minutes_ago(random.below(20).into())),
            running: random.coin_flip(),
            ready: random.coin_flip(),
            since: random.maybe(|random| minutes_ago(random.below(10).into())),
            was_ready_before_node_loss: false,
            template: template_of(random.pick(&[CURRENT_SPEC, OLDER_OPERATOR, OLDER_SPEC])),
            template_updated_at: random.maybe(|random| minutes_ago(random.below(10).into())),
            deleting: random.one_in(8),
            deletion_deadline: None,
            record: random.maybe(|random| format!("r-{}", random.below(2))),
            serving: random.coin_flip(),
            refused: Some(Termination {
                reason: random.pick(&["DataLost", DISK_FAILED]).to_owned(),
                message: "gone".into(),
                exit_code: 64,
            })
            .filter(|_| random.one_in(8)),
            problem: random.maybe(|_| "not scheduled".to_owned()),
            last_termination: None,
            sandbox_not_ready_since: None,
        }),
        response: random.maybe(random_response),
        pod_missing_since: None,
    }
}

pub fn minutes_ago(minutes: i64) -> Timestamp {
    let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
    now - SignedDuration::from_mins(minutes)
}

pub fn in_minutes(minutes: i64) -> Timestamp {
    minutes_ago(-minutes)
}

fn random_retired_volume(random: &mut RandomBytes) -> Volume {
    let now = minutes_ago(0);
    Volume {
        preconditions: random_object_version(random, "volume"),
        cluster_id: random.maybe(|random| format!("{:x}", random_cluster_id(random))),
        deleting: random.rarely(),
        retired_by: Some(
            random
                .pick(&["Shrink", "Replace", "Abandon", "Unheard"])
                .to_owned(),
        ),
        retired_at: random
            .maybe(|random| now - SignedDuration::from_hours(random.below(48).into())),
        ..Volume::default()
    }
}

fn random_node(random: &mut RandomBytes) -> ObservedNode {
    let gone = random.rarely();
    ObservedNode {
        gone,
        ready: !gone && !random.one_in(4),
        since: random.maybe(|random| minutes_ago(random.below(20).into())),
        cordoned: random.coin_flip(),
        zone: random.maybe(|random| format!("zone-{}", random.below(2))),
    }
}

fn random_deferred_step(random: &mut RandomBytes) -> DeferredStep {
    DeferredStep {
        attempts: 1,
        until: random.pick(&[minutes_ago(1), in_minutes(1)]),
        message: "no".into(),
        refused: random.pick(&[None, Some("RequestRefused")]),
    }
}

fn random_alarm(random: &mut RandomBytes) -> Alarm {
    Alarm {
        kind: random.pick(&[AlarmKind::NoSpace, AlarmKind::Corrupt]),
        member: u64::from(random.below(6)),
    }
}

fn random_hash(random: &mut RandomBytes) -> Hash {
    Hash {
        revision: 100,
        compacted: 0,
        hash: u32::from(random.rarely()),
    }
}

/// The status of a member, which may have been down for a long time.
fn random_member_status(random: &mut RandomBytes, number: i64, now: Timestamp) -> MemberStatus {
    MemberStatus {
        name: cluster_names().member(number),
        member_id: None,
        pod_name: cluster_names().pod(number),
        role: Role::Voter,
        phase: MemberPhase::Unhealthy,
        version: None,
        db_size: None,
        node: random.maybe(|random| format!("node-{}", random.below(2))),
        down_since: random
            .maybe(|random| Time(now - SignedDuration::from_mins(random.below(20).into()))),
        message: None,
    }
}

/// An observed state, which may be impossible. Most are biased towards a situation that one of the later rules handles.
pub fn arbitrary_state(bytes: Vec<u8>) -> Observed {
    let random = &mut RandomBytes::new(bytes);
    let mut observed = unbiased_state(random);

    if random.one_in(8) {
        defrag::make_scenario(random, &mut observed);
    }
    bias_to_leaving_leader(random, &mut observed);
    bias_to_healthy_scale_out(random, &mut observed);
    match random.below(8) {
        6 | 7 => {
            make_healthy_with_update(random, &mut observed);
            if random.rarely() {
                let kind = AlarmKind::NoSpace;
                let member = 1;
                observed.alarms.push(Alarm { kind, member });
            }
        }
        5 => recover::make_scenario(random, &mut observed),
        4 => make_healthy_with_join(random, &mut observed),
        _ => {}
    }

    record_tls_mode(&mut observed);
    // Mostly use the correct PodDisruptionBudget. Otherwise the planner would never reach a later rule.
    if !random.rarely() {
        correct_budget(&mut observed);
    }
    observed
}

/// A state whose fields are chosen independently of each other.
fn unbiased_state(random: &mut RandomBytes) -> Observed {
    let members = random_members(random);
    let member_list = random.maybe(random_member_list);
    let operation = random.maybe(random_operation);

    Observed {
        backups: Default::default(),
        names: cluster_names(),
        spec: random_spec(random),
        status: random_status(random, operation),
        generation: Some(3),
        resource_version: "9".into(),
        deleting: random.rarely(),
        annotations: BTreeMap::new(),
        now: minutes_ago(0),
        maintenance: Maintenance {
            open: random.pick(&[None, None, Some(false), Some(true)]),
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
        template: template_of(CURRENT_SPEC),
        fenced: if random.rarely() {
            [i64::from(random.below(4))].into()
        } else {
            [].into()
        },
        spec_hash: "spec".into(),
        members,
        foreign: random.rarely().then(foreign_pvc).into_iter().collect(),
        peer_service: random_service(random),
        client_service: random_service(random),
        budget: random.maybe(|random| Budget {
            min_available: random.pick(&[1, 2, 2, 3]),
            is_up_to_date: !random.rarely(),
            preconditions: random_object_version(random, "budget"),
        }),
        network_policy: random_network_policy(random),
        member_list,
        retired: if random.rarely() {
            BTreeMap::from([(7, random_retired_volume(random))])
        } else {
            BTreeMap::new()
        },
        nodes: BTreeMap::from([
            ("node-0".to_owned(), random_node(random)),
            ("node-1".to_owned(), random_node(random)),
        ]),
        replace: random
            .maybe(|random| i64::from(random.below(6)))
            .into_iter()
            .filter(|_| random.rarely())
            .collect(),
        alarms: match random.below(8) {
            7 => vec![random_alarm(random)],
            _ => Vec::new(),
        },
        hashes: (0..4)
            .filter_map(|number| Some((number, random.maybe(random_hash)?)))
            .collect(),
        is_hashing: random.rarely(),
        compacted: random.maybe(RandomBytes::coin_flip),
        expandable_classes: BTreeMap::from([("standard".to_owned(), random.coin_flip())]),
        pki: Pki::default(),
        failure: random.maybe(|_| Failure {
            step: "Hold".into(),
            reason: "RequestRefused".into(),
            message: "no".into(),
            attempts: 2,
        }),
        deferred: random_deferred_steps(random),
        last_seen: None,
        relabel: None,
        is_auth_enabled: Some(false),
    }
}

fn random_members(random: &mut RandomBytes) -> BTreeMap<i64, ObservedMember> {
    let mut members = BTreeMap::new();
    let count = random.below(5);
    for number in 0..4 {
        if i64::from(count) > number && !random.rarely() {
            members.insert(number, random_member(random, number));
        }
    }
    members
}

/// etcd's member list. A member that has not started has no name.
fn random_member_list(random: &mut RandomBytes) -> Vec<Member> {
    let mut entries = Vec::new();
    for number in 0..4 {
        if random.coin_flip() {
            entries.push(Member {
                id: u64::try_from(number).unwrap() + 1,
                name: random.pick(&[
                    cluster_names().member(number),
                    cluster_names().member(number),
                    String::new(),
                ]),
                peer_urls: vec![cluster_names().peer_url(number)],
                learner: random.one_in(3),
            });
        }
    }
    entries
}

fn random_operation(random: &mut RandomBytes) -> Operation {
    let now = minutes_ago(0);
    Operation {
        id: "op".into(),
        member_name: None,
        r#type: random.pick(&[
            OperationType::Bootstrap,
            OperationType::Grow,
            OperationType::Shrink,
            OperationType::Replace,
            OperationType::Abandon,
            OperationType::Roll,
        ]),
        member: i64::from(random.below(4)),
        partner: random.maybe(|random| i64::from(random.below(6))),
        learner_since: random
            .maybe(|random| Time(now - SignedDuration::from_mins(random.below(30).into()))),
        step: String::new(),
        spec_hash: "spec".into(),
        started_at: Time(now),
        attempt: 1,
        deadline: Time(now),
    }
}

fn random_spec(random: &mut RandomBytes) -> EtcdClusterSpec {
    EtcdClusterSpec {
        replicas: random.pick(&[1, 3, 5]),
        paused: random.rarely(),
        network_policy: NetworkAccess {
            enabled: !random.rarely(),
            ..NetworkAccess::default()
        },
        hibernated: random.rarely(),
        version: random.maybe(|random| random.pick(&["0.1.0", "0.2.0"]).to_owned()),
        ..EtcdClusterSpec::default()
    }
}

fn random_status(random: &mut RandomBytes, operation: Option<Operation>) -> EtcdClusterStatus {
    let now = minutes_ago(0);
    EtcdClusterStatus {
        cluster_id: random.maybe(|random| format!("{:x}", random_cluster_id(random))),
        version: random.maybe(|_| "0.1.0".to_owned()),
        next_member: i64::from(random.below(4)),
        replicas: i32::from(random.below(4)),
        abandoned: random.maybe(|random| Abandoned {
            count: random.below(40).into(),
            last: Time(now - SignedDuration::from_mins(random.below(90).into())),
        }),
        operation,
        members: (0..4)
            .map(|number| random_member_status(random, number, now))
            .collect(),
        ..EtcdClusterStatus::default()
    }
}

fn foreign_pvc() -> Foreign {
    Foreign {
        kind: "PersistentVolumeClaim",
        name: "db-0".into(),
        cluster_uid: "old".into(),
        ..Foreign::default()
    }
}

/// Whether a Service is up to date, or `None` if it is missing.
fn random_service(random: &mut RandomBytes) -> Option<bool> {
    if random.rarely() {
        random.pick(&[Some(false), None])
    } else {
        Some(true)
    }
}

fn random_network_policy(random: &mut RandomBytes) -> Option<Policy> {
    if random.rarely() {
        random.maybe(|random| Policy {
            is_up_to_date: false,
            preconditions: random_object_version(random, "policy"),
        })
    } else {
        Some(Policy {
            is_up_to_date: true,
            preconditions: ObjectVersion::default(),
        })
    }
}

fn random_deferred_steps(random: &mut RandomBytes) -> BTreeMap<Cow<'static, str>, DeferredStep> {
    if !random.rarely() {
        return BTreeMap::new();
    }
    let step = random.pick(&[
        "GrowVolume",
        "ApplyClientService",
        "ReplaceSet",
        "CreateSet",
    ]);
    BTreeMap::from([(step.into(), random_deferred_step(random))])
}

/// Often makes the leaving member the leader, with its client traffic removed. Few random states would get this far
/// otherwise.
fn bias_to_leaving_leader(random: &mut RandomBytes, observed: &mut Observed) {
    let operation = observed.status.operation.as_ref();
    let leaving = operation.filter(|operation| operation.r#type.removes_member());
    if let Some(number) = leaving.map(|operation| operation.member)
        && random.coin_flip()
    {
        if let Some(member) = observed.members.get_mut(&number) {
            member.set.iter_mut().for_each(|set| set.serving = false);
            member.pod.iter_mut().for_each(|pod| pod.serving = false);
        }
        for member in observed.members.values_mut() {
            if let Some(Ok(report)) = &mut member.response {
                report.leader = u64::try_from(number).unwrap() + 1;
            }
        }
    }
}

/// Often makes all members healthy while some join.
fn bias_to_healthy_scale_out(random: &mut RandomBytes, observed: &mut Observed) {
    let Some(operation) = &mut observed.status.operation else {
        return;
    };
    if operation.r#type != OperationType::Grow || !random.coin_flip() {
        return;
    }

    operation.learner_since = None;
    let exists = |number: &i64| observed.members.contains_key(number);
    operation.partner = operation
        .partner
        .filter(|partner| *partner != operation.member && exists(partner));
    let joining: Vec<i64> = operation.members().collect();

    for member in observed.members.values_mut() {
        let Some(pod) = &mut member.pod else { continue };
        pod.running = true;
        (pod.refused, pod.problem, pod.template) = (None, None, template_of(CURRENT_SPEC));
        let report = StatusReport {
            cluster_id: OWN_CLUSTER_ID,
            leader: 1,
            raft_index: 100,
            db_quota: 2 * GIB,
            ..StatusReport::default()
        };
        member.response = Some(Ok(report));
    }
    observed.spec.replicas = 5;
    observed.alarms.clear();
    observed.replace.clear();
    observed.fenced.clear();
    observed.nodes.clear();

    if random.coin_flip() {
        make_learners_promotable(random, observed, joining);
    }

    // etcd lists only the members that respond.
    let members = &observed.members;
    let is_up = |entry: &Member| {
        let number = i64::try_from(entry.id).unwrap() - 1;
        members
            .get(&number)
            .is_some_and(|member| member.response.is_some())
    };
    observed
        .member_list
        .iter_mut()
        .for_each(|list| list.retain(is_up));
}

/// Lets the joining members catch up, so that their promotion is the next step.
fn make_learners_promotable(random: &mut RandomBytes, observed: &mut Observed, joining: Vec<i64>) {
    for entry in observed.member_list.iter_mut().flatten() {
        let number = i64::try_from(entry.id).unwrap() - 1;
        entry.name = cluster_names().member(number);
        entry.learner = joining.contains(&number);
    }
    for number in joining {
        if let Some(member) = observed.members.get_mut(&number) {
            let config_map = member.record.get_or_insert_default();
            let record = config_map
                .record
                .get_or_insert_with(|| random_record(random, number));
            record.action = Action::Run;
        }
    }

    // No member needs any other step.
    for member in observed.members.values_mut() {
        let record_id = member
            .bootstrap_record()
            .map(|record| record.record_id.clone());
        if let Some(pod) = &mut member.pod {
            (pod.record, pod.serving, pod.deleting) = (record_id, true, false);
        }
        if let Some(set) = &mut member.set {
            (set.serving, set.stopped, set.deleting) = (true, false, false);
            set.template = template_of(CURRENT_SPEC);
        }
        if let Some(volume) = &mut member.volume {
            (volume.cluster_id, volume.deleting) = (Some(OWN_CLUSTER_ID_HEX.into()), false);
            (volume.owned, volume.requested_bytes) = (false, 8 * GIB);
        }
    }

    observed.status.cluster_id = Some(OWN_CLUSTER_ID_HEX.into());
    observed.status.version = Some("0.1.0".into());
    observed.spec.version = None;
    (observed.peer_service, observed.client_service) = (Some(true), Some(true));
    observed.network_policy = Some(Policy {
        is_up_to_date: true,
        preconditions: ObjectVersion::default(),
    });
    observed.spec.network_policy.enabled = true;
}

/// Sets the PodDisruptionBudget that the planner would ask for.
fn correct_budget(observed: &mut Observed) {
    let budget_of = |min_available| Budget {
        min_available,
        is_up_to_date: true,
        preconditions: ObjectVersion::default(),
    };
    let mut stable = observed.clone();
    for _ in 0..6 {
        stable.status = plan(&stable).status;
    }
    match plan(&stable).step {
        Step::CreateBudget(min_available) | Step::ApplyBudget(min_available) => {
            observed.budget = Some(budget_of(min_available))
        }
        Step::DeleteBudget(_) => observed.budget = None,
        _ => {}
    }
}

/// Sets the TLS mode on the PVCs. The planner updates it before anything else.
pub fn record_tls_mode(observed: &mut Observed) {
    let tls_mode = observed.names.tls_mode();
    observed
        .members
        .values_mut()
        .filter_map(|member| member.volume.as_mut())
        .for_each(|volume| volume.tls_mode = Some(tls_mode));
}

/// Makes all members healthy. Some were created from an older spec.
pub fn make_healthy_with_update(random: &mut RandomBytes, observed: &mut Observed) {
    let operation = observed.status.operation.take();
    observed.status.operation =
        operation.filter(|operation| operation.r#type == OperationType::Roll && random.coin_flip());
    observed.alarms.clear();
    observed.replace.clear();
    observed.status.cluster_id = Some(OWN_CLUSTER_ID_HEX.into());
    observed.status.version = Some("0.1.0".into());
    observed.spec.version = None;
    observed.spec.update.paused = random.rarely();
    observed.spec.update.canary.soak_seconds = random.pick(&[0, 0, 0, 120]);

    observed.members.retain(|_, member| member.record.is_some());
    let count = observed.members.len();
    // The smallest odd number that is not below the count, and at least one.
    observed.spec.replicas = [1, 1, 3, 3, 5][count];
    let leader = u64::from(random.below(4)) + 1;

    let mut list = Vec::new();
    for (number, member) in &mut observed.members {
        let config_map = member.record.get_or_insert_default();
        let record = config_map
            .record
            .get_or_insert_with(|| random_record(random, *number));
        record.action = Action::Run;
        record.member_pod_uid = None;

        let volume = member.volume.get_or_insert_default();
        (volume.deleting, volume.cluster_id) = (false, Some(OWN_CLUSTER_ID_HEX.into()));
        (volume.owned, volume.requested_bytes) = (false, 8 * GIB);
        let set = member.set.get_or_insert_default();
        (set.deleting, set.serving, set.stopped) = (false, true, false);
        set.template = template_of(random.pick(&[CURRENT_SPEC, OLDER_OPERATOR, OLDER_SPEC]));
        let pod = member.pod.get_or_insert_default();
        pod.ip = Some("10.0.0.1".into());
        pod.record = Some(record.record_id.clone());
        (pod.running, pod.ready, pod.serving, pod.deleting) = (true, true, true, false);
        (pod.refused, pod.problem) = (None, None);
        pod.template = template_of(random.pick(&[CURRENT_SPEC, OLDER_OPERATOR, OLDER_SPEC]));

        let id = u64::try_from(*number).unwrap() + 1;
        member.response = Some(Ok(StatusReport {
            cluster_id: OWN_CLUSTER_ID,
            member_id: id,
            leader,
            raft_index: 100,
            db_quota: 2 * GIB,
            errors: if random.rarely() {
                vec!["memberID:1 alarm:NOSPACE ".into()]
            } else {
                Vec::new()
            },
            ..StatusReport::default()
        }));

        if random.rarely() {
            pod.ready = false;
            member.response = Some(Err("cannot connect".into()));
        }
        list.push(Member {
            id,
            name: cluster_names().member(*number),
            peer_urls: vec![cluster_names().peer_url(*number)],
            learner: false,
        });
    }
    observed.member_list = Some(list);
}

/// Makes all members healthy, and lets the newest join: up to two more, or one replacement. They wait to be added, are
/// learners, or were just promoted.
fn make_healthy_with_join(random: &mut RandomBytes, observed: &mut Observed) {
    make_healthy_with_update(random, observed);
    let numbers: Vec<i64> = observed.members.keys().copied().collect();
    let count = usize::from(random.below(2)) + 1;
    let Some(voters) = numbers.len().checked_sub(count).filter(|count| *count > 0) else {
        return;
    };
    let (voters, joining) = numbers.split_at(voters);

    let replaced = voters.first().filter(|_| count == 1 && random.coin_flip());
    let first = joining[0];
    let second = joining.get(1).copied();
    let (r#type, member, partner, desired) = match replaced {
        Some(old) => (OperationType::Replace, *old, Some(first), voters.len()),
        None => (OperationType::Grow, first, second, numbers.len()),
    };
    // `spec.replicas` is odd.
    observed.spec.replicas = i32::try_from(desired).unwrap() | 1;
    observed.status.operation = Some(Operation {
        id: "join".into(),
        member_name: None,
        r#type,
        member,
        partner,
        step: String::new(),
        spec_hash: "spec".into(),
        started_at: Time(observed.now),
        attempt: 1,
        deadline: Time(observed.now),
        learner_since: None,
    });

    let progress = random.pick(&["learner", "learner", "not added", "promoted"]);
    for (number, member) in &mut observed.members {
        let is_joining = joining.contains(number);
        let learner = is_joining && progress != "promoted";
        let set = member.set.as_mut().unwrap();
        let pod = member.pod.as_mut().unwrap();
        (set.template, pod.template) = (template_of(CURRENT_SPEC), template_of(CURRENT_SPEC));
        (set.serving, pod.serving) = (!learner, !is_joining);
        if is_joining && progress == "not added" {
            member
                .record
                .as_mut()
                .and_then(|config_map| config_map.record.as_mut())
                .unwrap()
                .action = Action::Hold;
            member.volume.as_mut().unwrap().cluster_id = None;
            member.response = None;
        }
        if let Some(Ok(report)) = &mut member.response {
            report.leader = u64::try_from(voters[0]).unwrap() + 1;
            report.learner = learner;
            if learner && random.rarely() {
                report.raft_index = 10;
            }
        }
    }

    let is_joining = |entry: &Member| joining.contains(&(i64::try_from(entry.id).unwrap() - 1));
    let list = observed.member_list.as_mut().unwrap();
    list.retain(|entry| progress != "not added" || !is_joining(entry));
    for entry in list {
        entry.learner = progress == "learner" && is_joining(entry);
    }
}

/// A cluster of `count` healthy members.
pub fn healthy_cluster(count: i64) -> Observed {
    let mut observed = arbitrary_state(Vec::new());
    let random = &mut RandomBytes::new(Vec::new());
    for number in 0..count {
        let record = Some(ObservedRecord::default());
        let member = ObservedMember {
            record,
            ..ObservedMember::default()
        };
        observed.members.insert(number, member);
    }
    make_healthy_with_update(random, &mut observed);
    observed.budget = Some(Budget {
        min_available: i32::try_from(quorum(observed.members.len())).unwrap(),
        is_up_to_date: true,
        preconditions: ObjectVersion::default(),
    });
    record_tls_mode(&mut observed);
    observed
}
