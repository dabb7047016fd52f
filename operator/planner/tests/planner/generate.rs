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
    etcd::{Alarm, AlarmKind, CallError, Hash, Member, StatusReport},
    facts::quorum,
    message::Reason,
    metadata::ObjectVersion,
    names::{Names, TlsMode},
    observed::{
        Budget, DeferredStep, Failure, Foreign, Observed, ObservedNode, Policy,
        member::{ObservedMember, ObservedRecord, ObservedStatefulSet, Volume},
        pod::{DISK_FAILED, ObservedPod},
    },
    pki::Pki,
    plan::plan,
    schedule::Maintenance,
    step::{SharedStep, Step},
    versions::RELEASES,
};

use crate::{defrag, recover};

pub const GIB: u64 = 1 << 30;
/// The number of random bytes from which a state is generated.
pub const RANDOM_BYTES_PER_STATE: usize = 320;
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

    /// True one time in `count`. It tests for the last value, so that it is false once the bytes have run out.
    pub fn one_in(&mut self, count: u8) -> bool {
        self.below(count) == count - 1
    }

    pub fn coin_flip(&mut self) -> bool {
        self.one_in(2)
    }

    /// A value from `make` half of the time, and otherwise `None`.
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

    pub fn usually(&mut self) -> bool {
        !self.rarely()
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

/// The etcd member ID of a generated member. IDs begin at 1, because a leader ID of 0 means that there is no leader.
pub fn etcd_id_of(number: i64) -> u64 {
    u64::try_from(number).unwrap() + 1
}

/// The number of the member that an entry of etcd's member list stands for.
fn number_of(entry: &Member) -> i64 {
    i64::try_from(entry.id).unwrap() - 1
}

/// Makes the headless Service and the client Service exist and match their desired state.
pub fn make_services_up_to_date(observed: &mut Observed) {
    observed.peer_service = Some(true);
    observed.client_service = Some(true);
}
pub fn cluster_names() -> Names {
    Names {
        namespace: "prod".into(),
        cluster: "db".into(),
        uid: "own".into(),
        label_uid: "own".into(),
        identity: "own".into(),
        uses_tls: false,
        accepts_tls_and_plaintext: false,
    }
}

/// The template hash of an object that is up to date.
pub const CURRENT_SPEC: &str = "same";
/// The template hash of an object with the current spec, which an older version of the operator created.
pub const OLDER_OPERATOR: &str = "older";
/// The template hash of an object that was created from an older spec.
pub const OLDER_SPEC: &str = "other";

/// The pod template that an object with this template hash was created from.
pub fn template_of(hash: &str) -> TemplateId {
    TemplateId {
        // An older operator changes only the full hash, not that of the spec.
        spec_hash: hash.replace(OLDER_OPERATOR, CURRENT_SPEC),
        full_hash: hash.into(),
        version: "0.3.0".into(),
        restart: None,
        tls_mode: TlsMode::Plain,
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

fn random_response(random: &mut RandomBytes) -> Result<StatusReport, CallError> {
    if random.rarely() {
        return Err(planner::etcd::CallError::Timeout);
    }
    Ok(StatusReport {
        cluster_id: random_cluster_id(random),
        member_id: u64::from(random.below(4)),
        leader: u64::from(random.below(8)),
        version: "3.7.3".into(),
        // Nearly empty, or at the quota.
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
    let mut member = inconsistent_member(random, number);
    let stage = match random.below(7) {
        0 => Stage::HasRecord,
        1 => Stage::HasVolume,
        2 => Stage::HasPod,
        3 => Stage::Starting,
        4 | 5 => Stage::Running,
        _ => return member,
    };

    // Make the arbitrary objects consistent with the stage, except for rare deviations.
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
    // A record that names a pod names this one half of the time.
    pod.preconditions.uid = "pod-0".into();
    pod.ip = Some("10.0.0.1".into());
    pod.start_refusal = None;
    pod.deleting = false;
    if stage >= Stage::Starting && random.usually() {
        pod.record = Some(record.record_id.clone());
    }

    let volume = member.volume.get_or_insert_default();
    volume.preconditions.uid = "volume-0".into();
    volume.deleting = false;
    if stage <= Stage::Starting && random.usually() {
        volume.cluster_id = None;
    }

    let stateful_set = member.stateful_set.get_or_insert_default();
    stateful_set.deleting = false;
    stateful_set.template = template_of(CURRENT_SPEC);
    stateful_set.stopped = false;
    if stage == Stage::Running && random.usually() {
        stateful_set.serving = true;
        pod.serving = true;
        volume.cluster_id = Some(OWN_CLUSTER_ID_HEX.into());
    }

    // Remove the objects that do not exist yet.
    match stage {
        Stage::HasRecord => (member.volume, member.stateful_set, member.pod) = (None, None, None),
        Stage::HasVolume => (member.stateful_set, member.pod) = (None, None),
        _ => {}
    }
    if stage == Stage::Running {
        member.response = Some(random_response(random));
    } else if random.usually() {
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
fn inconsistent_member(random: &mut RandomBytes, number: i64) -> ObservedMember {
    ObservedMember {
        stateful_set: random.maybe(|random| ObservedStatefulSet {
            is_orphaned: false,
            preconditions: random_object_version(random, "set"),
            template: template_of(random.pick(&[CURRENT_SPEC, OLDER_OPERATOR, OLDER_SPEC])),
            // Larger than the default quota of the spec, so an update would lower it.
            quota: random.rarely().then_some(4 * GIB),
            serving: random.coin_flip(),
            stopped: random.rarely(),
            fully_stopped: false,
            deleting: random.one_in(8),
            ..ObservedStatefulSet::default()
        }),
        volume: random.maybe(|random| Volume {
            moved_from: None,
            preconditions: random_object_version(random, "volume"),
            cluster_id: random.maybe(|random| format!("{:x}", random_cluster_id(random))),
            owned: random.rarely(),
            requested_bytes: random.pick(&[8 * GIB, 4 * GIB]),
            size: random.pick(&[None, Some(8 * GIB), Some(16 * GIB)]),
            capacity: random.maybe(|_| 4 * GIB),
            created_at: None,
            expanded_at: random.maybe(|random| minutes_ago(random.below(20).into())),
            resizing: None,
            class: random.maybe(|_| "standard".to_owned()),
            spec_class: None,
            pending: random.rarely(),
            awaits_pod: false,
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
            readiness_changed_at: random.maybe(|random| minutes_ago(random.below(10).into())),
            was_ready_before_node_loss: false,
            needs: String::new(),
            has_required_anti_affinity: false,
            template: template_of(random.pick(&[CURRENT_SPEC, OLDER_OPERATOR, OLDER_SPEC])),
            template_updated_at: random.maybe(|random| minutes_ago(random.below(10).into())),
            deleting: random.one_in(8),
            deletion_deadline: None,
            record: random.maybe(|random| format!("r-{}", random.below(2))),
            serving: random.coin_flip(),
            start_refusal: Some(Termination {
                reason: random.pick(&["DataLost", DISK_FAILED]).to_owned(),
                message: "gone".into(),
                exit_code: 64,
            })
            .filter(|_| random.one_in(8)),
            problem: random.maybe(|_| "not scheduled".to_owned()),
            last_termination: None,
            out_of_memory: false,
            sandbox_not_ready_since: None,
        }),
        response: random.maybe(random_response),
        write: None,
        pod_missing_since: None,
    }
}

/// A time before the fixed present of all generated states.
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
                // "Unheard" stands for an operation type that this operator does not know.
                .pick(&["Shrink", "Replace", "Abandon", "Unheard"])
                .to_owned(),
        ),
        // Before or after the end of the default retention of 24 hours.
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
        refused: random.pick(&[None, Some(Reason::RequestRefused)]),
    }
}

fn random_alarm(random: &mut RandomBytes) -> Alarm {
    Alarm {
        kind: random.pick(&[AlarmKind::NoSpace, AlarmKind::Corrupt]),
        member: u64::from(random.below(6)),
    }
}

/// The hash of a member's keys, which rarely differs from that of the others.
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
        zone: None,
        drain_reason: None,
        out_of_memory: false,
        down_since: random
            .maybe(|random| Time(now - SignedDuration::from_mins(random.below(20).into()))),
        message: None,
    }
}

/// An observed state, which may be impossible. Most are biased towards a situation that only a rule of low priority
/// handles, because purely random states rarely get past the first rules.
pub fn arbitrary_state(bytes: Vec<u8>) -> Observed {
    let random = &mut RandomBytes::new(bytes);
    let mut observed = unbiased_state(random);

    if random.one_in(8) {
        defrag::apply_scenario(random, &mut observed);
    }
    bias_to_leaving_leader(random, &mut observed);
    bias_to_healthy_scale_out(random, &mut observed);
    // Of eight states, two become a rolling update, one a quorum recovery and one a join. Four stay as they are.
    match random.below(8) {
        6 | 7 => {
            make_members_healthy(random, &mut observed);
            if random.rarely() {
                observed.alarms.push(Alarm {
                    kind: AlarmKind::NoSpace,
                    member: etcd_id_of(0),
                });
            }
        }
        5 => recover::apply_scenario(random, &mut observed),
        4 => make_healthy_with_join(random, &mut observed),
        _ => {}
    }

    set_tls_mode_on_pvcs(&mut observed);
    // Mostly use the correct PodDisruptionBudget. Otherwise the planner would never reach a later rule.
    if random.usually() {
        set_desired_disruption_budget(&mut observed);
    }
    observed
}

/// A state whose fields are chosen independently of each other.
fn unbiased_state(random: &mut RandomBytes) -> Observed {
    let members = random_members(random);
    let member_list = random.maybe(random_member_list);
    let operation = random.maybe(random_operation);

    Observed {
        held_spec_hash: None,
        backups: Default::default(),
        migration: Box::default(),
        sites: BTreeMap::new(),
        root_password: None,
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
            version: "0.3.0".into(),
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
        peer_service: random_service_state(random),
        client_service: random_service_state(random),
        budget: random.maybe(|random| Budget {
            min_available: random.pick(&[1, 2, 2, 3]),
            is_up_to_date: random.usually(),
            preconditions: random_object_version(random, "budget"),
        }),
        network_policy: random_network_policy(random),
        member_list,
        retired: if random.rarely() {
            // The PVC of db-7, a number that no generated member has.
            BTreeMap::from([(7, random_retired_volume(random))])
        } else {
            BTreeMap::new()
        },
        nodes: BTreeMap::from([
            ("node-0".to_owned(), random_node(random)),
            ("node-1".to_owned(), random_node(random)),
        ]),
        // Rarely, the replace annotation names one member, which may not exist.
        members_to_replace: random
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
        waits: None,
        does_service_select_members: true,
        relabel: None,
        is_auth_enabled: Some(false),
    }
}

/// Up to four members, numbered from 0, rarely with a gap.
fn random_members(random: &mut RandomBytes) -> BTreeMap<i64, ObservedMember> {
    let mut members = BTreeMap::new();
    let count = random.below(5);
    for number in 0..4 {
        if i64::from(count) > number && random.usually() {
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
                id: etcd_id_of(number),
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
            enabled: random.usually(),
            ..NetworkAccess::default()
        },
        hibernated: random.rarely(),
        version: random.maybe(|random| random.pick(&["0.3.0", "0.2.0"]).to_owned()),
        storage: serde_json::from_value(serde_json::json!({ "size": "8Gi" })).unwrap(),
        ..EtcdClusterSpec::default()
    }
}

fn random_status(random: &mut RandomBytes, operation: Option<Operation>) -> EtcdClusterStatus {
    let now = minutes_ago(0);
    EtcdClusterStatus {
        cluster_id: random.maybe(|random| format!("{:x}", random_cluster_id(random))),
        version: random.maybe(|_| "0.3.0".to_owned()),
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
fn random_service_state(random: &mut RandomBytes) -> Option<bool> {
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
    if random.usually() {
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
    let removal = operation.filter(|operation| operation.r#type.removes_member());
    if let Some(number) = removal.map(|operation| operation.member)
        && random.coin_flip()
    {
        if let Some(member) = observed.members.get_mut(&number) {
            member
                .stateful_set
                .iter_mut()
                .for_each(|stateful_set| stateful_set.serving = false);
            member.pod.iter_mut().for_each(|pod| pod.serving = false);
        }
        for member in observed.members.values_mut() {
            if let Some(Ok(report)) = &mut member.response {
                report.leader = etcd_id_of(number);
            }
        }
    }
}

/// In half of the states with a scale-out, makes all members healthy, so that the planner gets to add and promote
/// learners.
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
        pod.start_refusal = None;
        pod.problem = None;
        pod.template = template_of(CURRENT_SPEC);
        let report = StatusReport {
            cluster_id: OWN_CLUSTER_ID,
            leader: etcd_id_of(0),
            raft_index: 100,
            db_quota: 2 * GIB,
            ..StatusReport::default()
        };
        member.response = Some(Ok(report));
        member.write = Some(Ok(()));
    }
    observed.spec.replicas = 5;
    observed.alarms.clear();
    observed.members_to_replace.clear();
    observed.fenced.clear();
    observed.nodes.clear();

    if random.coin_flip() {
        make_learners_promotable(random, observed, joining);
    }

    // Remove the members without a response from the generated member list.
    let members = &observed.members;
    let is_up = |entry: &Member| {
        let number = number_of(entry);
        members
            .get(&number)
            .is_some_and(|member| member.response.is_some())
    };
    observed
        .member_list
        .iter_mut()
        .for_each(|member_list| member_list.retain(is_up));
}

/// Lets the joining members catch up, so that their promotion is the next step.
fn make_learners_promotable(random: &mut RandomBytes, observed: &mut Observed, joining: Vec<i64>) {
    for entry in observed.member_list.iter_mut().flatten() {
        let number = number_of(entry);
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

    // Bring all objects up to date, so that no other step comes before the promotion.
    for member in observed.members.values_mut() {
        let record_id = member
            .bootstrap_record()
            .map(|record| record.record_id.clone());
        if let Some(pod) = &mut member.pod {
            pod.record = record_id;
            pod.serving = true;
            pod.deleting = false;
        }
        if let Some(stateful_set) = &mut member.stateful_set {
            stateful_set.serving = true;
            stateful_set.stopped = false;
            stateful_set.deleting = false;
            stateful_set.template = template_of(CURRENT_SPEC);
        }
        if let Some(volume) = &mut member.volume {
            make_volume_up_to_date(volume);
        }
    }

    observed.status.cluster_id = Some(OWN_CLUSTER_ID_HEX.into());
    observed.status.version = Some("0.3.0".into());
    observed.spec.version = None;
    make_services_up_to_date(observed);
    observed.network_policy = Some(Policy {
        is_up_to_date: true,
        preconditions: ObjectVersion::default(),
    });
    observed.spec.network_policy.enabled = true;
}

/// Makes a PVC one of this cluster that needs no step under the default spec.
fn make_volume_up_to_date(volume: &mut Volume) {
    volume.cluster_id = Some(OWN_CLUSTER_ID_HEX.into());
    volume.deleting = false;
    // The default spec retains PVCs, so they have no owner reference.
    volume.owned = false;
    volume.requested_bytes = 8 * GIB;
}
/// Sets the PodDisruptionBudget that the planner would ask for.
fn set_desired_disruption_budget(observed: &mut Observed) {
    let budget_of = |min_available| Budget {
        min_available,
        is_up_to_date: true,
        preconditions: ObjectVersion::default(),
    };
    // The budget depends on the status, so let the status settle first.
    let mut stable = observed.clone();
    for _ in 0..6 {
        stable.status = plan(&stable).status;
    }
    match plan(&stable).step {
        Step::Shared(SharedStep::CreateBudget(min_available))
        | Step::Shared(SharedStep::ApplyBudget(min_available)) => {
            observed.budget = Some(budget_of(min_available))
        }
        Step::Shared(SharedStep::DeleteBudget(_)) => observed.budget = None,
        _ => {}
    }
}

/// Records the cluster's TLS mode on the PVCs. Otherwise the planner would do so first, and hide the step under test.
pub fn set_tls_mode_on_pvcs(observed: &mut Observed) {
    let tls_mode = observed.names.tls_mode();
    observed
        .members
        .values_mut()
        .filter_map(|member| member.volume.as_mut())
        .for_each(|volume| volume.tls_mode = Some(tls_mode));
}

/// Makes all members healthy. Some were created from an older spec.
pub fn make_members_healthy(random: &mut RandomBytes, observed: &mut Observed) {
    let operation = observed.status.operation.take();
    observed.status.operation =
        operation.filter(|operation| operation.r#type == OperationType::Roll && random.coin_flip());
    observed.alarms.clear();
    observed.members_to_replace.clear();
    observed.status.cluster_id = Some(OWN_CLUSTER_ID_HEX.into());
    observed.status.version = Some("0.3.0".into());
    observed.spec.version = None;
    observed.spec.update.paused = random.rarely();
    observed.spec.update.canary.soak_seconds = random.pick(&[0, 0, 0, 120]);

    observed.members.retain(|_, member| member.record.is_some());
    let count = observed.members.len();
    // Indexed by the member count: the smallest odd number that is not below it.
    observed.spec.replicas = [1, 1, 3, 3, 5][count];
    let leader = etcd_id_of(random.below(4).into());

    let mut member_list = Vec::new();
    for (number, member) in &mut observed.members {
        let config_map = member.record.get_or_insert_default();
        let record = config_map
            .record
            .get_or_insert_with(|| random_record(random, *number));
        record.action = Action::Run;
        record.member_pod_uid = None;

        make_volume_up_to_date(member.volume.get_or_insert_default());
        let stateful_set = member.stateful_set.get_or_insert_default();
        stateful_set.deleting = false;
        stateful_set.serving = true;
        stateful_set.stopped = false;
        stateful_set.template =
            template_of(random.pick(&[CURRENT_SPEC, OLDER_OPERATOR, OLDER_SPEC]));
        let pod = member.pod.get_or_insert_default();
        pod.ip = Some("10.0.0.1".into());
        pod.record = Some(record.record_id.clone());
        pod.running = true;
        pod.ready = true;
        pod.serving = true;
        pod.deleting = false;
        pod.start_refusal = None;
        pod.problem = None;
        pod.template = template_of(random.pick(&[CURRENT_SPEC, OLDER_OPERATOR, OLDER_SPEC]));

        let id = etcd_id_of(*number);
        member.write = Some(Ok(()));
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
            member.response = Some(Err(planner::etcd::CallError::Timeout));
        }
        member_list.push(Member {
            id,
            name: cluster_names().member(*number),
            peer_urls: vec![cluster_names().peer_url(*number)],
            learner: false,
        });
    }
    observed.member_list = Some(member_list);
}

/// Makes all members healthy, and turns the newest one or two into joining members of a scale-out or a replacement.
/// They wait to be added, are learners, or were just promoted.
fn make_healthy_with_join(random: &mut RandomBytes, observed: &mut Observed) {
    make_members_healthy(random, observed);
    let numbers: Vec<i64> = observed.members.keys().copied().collect();
    let joining_count = usize::from(random.below(2)) + 1;
    if numbers.len() <= joining_count {
        return;
    }
    let (voters, joining) = numbers.split_at(numbers.len() - joining_count);

    // A single joining member may be the successor of the first voter. Otherwise the cluster scales out.
    let replaced = voters
        .first()
        .filter(|_| joining_count == 1 && random.coin_flip());
    let first_joining = joining[0];
    let second_joining = joining.get(1).copied();
    let (r#type, member, partner, desired_voters) = match replaced {
        Some(old) => (
            OperationType::Replace,
            *old,
            Some(first_joining),
            voters.len(),
        ),
        None => (
            OperationType::Grow,
            first_joining,
            second_joining,
            numbers.len(),
        ),
    };
    // Round up to an odd number, as `spec.replicas` must be.
    observed.spec.replicas = i32::try_from(desired_voters).unwrap() | 1;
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

    // How far the joining members have come.
    let progress = random.pick(&["learner", "learner", "not added", "promoted"]);
    for (number, member) in &mut observed.members {
        let is_joining = joining.contains(number);
        let learner = is_joining && progress != "promoted";
        let stateful_set = member.stateful_set.as_mut().unwrap();
        let pod = member.pod.as_mut().unwrap();
        stateful_set.template = template_of(CURRENT_SPEC);
        pod.template = template_of(CURRENT_SPEC);
        // A member that was just promoted has the serving label on its StatefulSet, but not yet on its pod.
        stateful_set.serving = !learner;
        pod.serving = !is_joining;
        if is_joining && progress == "not added" {
            let config_map = member.record.as_mut().unwrap();
            config_map.record.as_mut().unwrap().action = Action::Hold;
            member.volume.as_mut().unwrap().cluster_id = None;
            member.response = None;
        }
        if let Some(Ok(report)) = &mut member.response {
            report.leader = etcd_id_of(voters[0]);
            report.learner = learner;
            if learner && random.rarely() {
                // The learner lags behind the voters, whose raft index is 100.
                report.raft_index = 10;
            }
        }
    }

    let is_joining = |entry: &Member| joining.contains(&number_of(entry));
    let member_list = observed.member_list.as_mut().unwrap();
    member_list.retain(|entry| progress != "not added" || !is_joining(entry));
    for entry in member_list {
        entry.learner = progress == "learner" && is_joining(entry);
    }
}

/// A cluster of `count` healthy members, with db-0 as the leader.
pub fn healthy_cluster(count: i64) -> Observed {
    // Without random bytes, every choice is the first option.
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
    make_members_healthy(random, &mut observed);
    observed.budget = Some(Budget {
        min_available: i32::try_from(quorum(observed.members.len())).unwrap(),
        is_up_to_date: true,
        preconditions: ObjectVersion::default(),
    });
    set_tls_mode_on_pvcs(&mut observed);
    observed
}
