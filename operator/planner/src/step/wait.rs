//! What the operator can wait for, how long that usually takes, and what a person can do after that time.
//!
//! Each match here has no wildcard, so a new kind of wait does not compile without its deadline and its remedy.

use std::time::Duration;

use crds::quantity;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::{
    facts::{Facts, members::is_ready},
    message::{Reason, remedy::Remedy, stall::Stall},
    names::{FENCE, REPLACE},
    step::{EtcdStep, PodStep, Step},
    time::saturating_add,
};

/// How long members take to start and to agree, with the pull of an image.
const START_TIME: Duration = Duration::from_mins(5);

/// A pod may also need a new node, or the node of the member that it replaces.
const POD_TIME: Duration = Duration::from_mins(8);

/// How long a request may keep failing. It outlasts the restart of an API server or of an admission webhook.
const REQUEST_TIME: Duration = Duration::from_mins(3);

/// How long the work on one GiB of data may take, in addition to [`START_TIME`].
const TIME_PER_GIB: Duration = Duration::from_mins(1);

/// What a wait is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// A quorum of members.
    Quorum,
    /// The health of members, as far as the next step needs it.
    Members,
    /// That this member's pod runs.
    Pod(i64),
    /// That a volume is bound to this member's PVC.
    Volume(i64),
    /// That this member has the data of the others, or of the primary.
    Data(i64),
    /// That this member has hashed, compacted or defragmented its database; `None` for all members.
    Maintenance(Option<i64>),
    /// That a member takes over as the leader.
    Leader,
    /// That members have their certificates, and use them.
    Certificates,
    /// That the object of this kind and name is gone.
    Removal(&'static str, String),
    /// That the PodDisruptionBudgets allow the eviction of this member's pod.
    Eviction(i64),
    /// That the API server accepts the step with this name.
    Request(String),
    /// That members accept the step with this name.
    Call(String),
    /// The result of the task in the pod with this name.
    Task(String),
    /// The base backup before an upgrade.
    Backup,
    /// That users, roles and `spec.auth` are applied.
    Access,
    /// That the sizes in the spec fit the data.
    Sizes,
    /// That a user removes the fence of a member.
    Unfenced,
    /// That the limits of `spec.repair` allow another attempt for this member.
    Attempt(Option<i64>),
    /// That another copy of the data exists.
    OtherCopy,
    /// The copy of a migration's source, or its next step in a cut-over.
    Source,
    /// The other site.
    OtherSite,
    /// A time that the spec sets, after which the operator goes on by itself.
    Time(Timestamp),
}

impl Awaited {
    /// What has to happen before a step is done. `None` if there is no step.
    pub(crate) fn of(step: &Step) -> Option<Self> {
        Some(match step {
            Step::Rest => return None,
            Step::Wait(awaited) => awaited.clone(),
            // These succeed only when the cluster is ready for them.
            Step::Etcd(EtcdStep::MoveLeader { .. }) => Self::Leader,
            Step::Etcd(EtcdStep::Promote { member, .. }) => Self::Data(*member),
            Step::Etcd(EtcdStep::Defragment { member, .. }) => Self::Maintenance(Some(*member)),
            Step::Etcd(EtcdStep::Site(_)) => Self::OtherSite,
            Step::Etcd(_) => Self::Call(step.name().to_owned()),
            Step::Pod(PodStep::EvictPod { member, .. }) => Self::Eviction(*member),
            step => Self::Request(step.name().to_owned()),
        })
    }

    /// When a wait that began at `since` has taken too long.
    pub(crate) fn deadline(&self, facts: &Facts<'_>, since: Timestamp) -> Timestamp {
        let observed = facts.observed;
        let time_for = |size: Option<&Quantity>| {
            let gibibytes = size.and_then(quantity::bytes).unwrap_or_default() >> 30;
            START_TIME + TIME_PER_GIB * u32::try_from(gibibytes).unwrap_or(u32::MAX)
        };
        let usual_time = match self {
            Self::Leader
            | Self::Request(_)
            | Self::Call(_)
            | Self::Eviction(_)
            | Self::Sizes
            | Self::Unfenced => REQUEST_TIME,
            Self::Quorum | Self::Members | Self::Removal(..) | Self::Access | Self::Attempt(_) => {
                START_TIME
            }
            // A CA that replaces a lost one first waits five minutes for clients.
            Self::Pod(_) | Self::Volume(_) | Self::Certificates => POD_TIME,
            Self::Data(_) | Self::Maintenance(_) | Self::OtherCopy | Self::Backup => {
                time_for(observed.status.db_size.clone().map(Quantity).as_ref())
            }
            // The size of external data is not known, but it fits into a volume.
            Self::Task(_) | Self::Source | Self::OtherSite => {
                time_for(Some(&observed.spec.storage.size))
            }
            Self::Time(end) => return saturating_add(since.max(*end), REQUEST_TIME),
        };
        saturating_add(since, usual_time)
    }

    /// The problem after the deadline. `cause` says what is in progress.
    pub(crate) fn overdue(&self, facts: &Facts<'_>, cause: String) -> Stall {
        let observed = facts.observed;
        let names = &observed.names;
        let stall = |remedy| {
            let remedy = if observed.spec.paused {
                Remedy::set("spec.paused", false)
            } else {
                remedy
            };
            Stall::new(Reason::NoProgress, &cause, remedy)
        };
        let inspect_pod = |member: i64| match observed
            .members
            .get(&member)
            .and_then(|member| member.pod.as_ref())
        {
            Some(_) => Remedy::Inspect("pod", names.pod(member)),
            None => Remedy::Inspect("statefulset", names.member(member)),
        };
        let replace = |member: i64| Remedy::Annotate(REPLACE, names.member(member));
        let mut unready = facts.members_with_run_record();
        unready.retain(|number| !is_ready(facts, *number));
        let first_unready = unready.first().copied();
        let is_any_fenced = unready
            .iter()
            .any(|number| observed.fenced.contains(number));
        let bring_back = Remedy::BringBack(unready);

        match self {
            // The operator neither starts nor replaces a member that a user has stopped.
            Self::Quorum | Self::Members | Self::Leader | Self::OtherCopy if is_any_fenced => {
                stall(Remedy::RemoveAnnotation(FENCE))
            }
            Self::Quorum => stall(bring_back)
                .or(first_unready.map(inspect_pod))
                .in_case("If they are lost for good", Remedy::Recover)
                .or(Remedy::Restore),
            Self::Members | Self::Leader | Self::Time(_) => {
                let stall = stall(bring_back).or(first_unready.map(inspect_pod));
                match first_unready.filter(|number| facts.can_remove_voter(*number)) {
                    Some(number) => stall.in_case("To replace it", replace(number)),
                    None => stall,
                }
            }
            Self::Pod(member) => {
                stall(inspect_pod(*member)).or(Remedy::correct("spec.pod or spec.storage"))
            }
            Self::Volume(member) => stall(Remedy::Inspect("pvc", names.member(*member)))
                .or(Remedy::correct("spec.storage")),
            Self::Data(member) | Self::Maintenance(Some(member)) => {
                stall(Remedy::elsewhere(format!(
                    "check the log, the disk and the network of the pod {}",
                    names.pod(*member)
                )))
            }
            Self::Maintenance(None) => stall(Remedy::elsewhere(
                "check the logs and the disks of the members",
            )),
            Self::Certificates => stall(Remedy::elsewhere("follow the condition TLSReady"))
                .or(Remedy::correct("spec.tls")),
            Self::Removal(kind, name) => stall(Remedy::Inspect(kind, name.clone())).note(
                "A finalizer, a pod that uses the object, or a node that is down can keep it",
            ),
            Self::Eviction(_) => stall(Remedy::Inspect(
                "poddisruptionbudget",
                names.disruption_budget(),
            ))
            .or(Remedy::elsewhere(
                "remove another PodDisruptionBudget that selects the pod",
            )),
            Self::Request(_) => stall(Remedy::Permit),
            Self::Call(_) => stall(Remedy::mend_error()).or(Remedy::correct("the spec")),
            Self::Task(pod) => stall(Remedy::Inspect("pod", pod.clone()))
                .or(Remedy::correct("spec.backup or spec.bootstrap")),
            Self::Backup => stall(Remedy::elsewhere("follow the condition BackupHealthy"))
                .or(Remedy::set("spec.backup.beforeUpgrade", false)),
            Self::Access => stall(Remedy::elsewhere(
                "follow the conditions of the EtcdUsers and EtcdRoles",
            ))
            .or(Remedy::correct("spec.auth or spec.clientLimits")),
            Self::Sizes => stall(Remedy::Increase("spec.storage.size"))
                .or(Remedy::Increase("spec.etcd.quotaBackendBytes")),
            Self::Unfenced => stall(Remedy::RemoveAnnotation(FENCE)),
            Self::Attempt(member) => {
                let stall = stall(Remedy::elsewhere(
                    "find out in the cluster's events why members fail",
                ));
                match member {
                    Some(member) => stall.in_case("To replace this one now", replace(*member)),
                    None => stall,
                }
            }
            Self::OtherCopy => {
                stall(bring_back).in_case("If they are lost for good", Remedy::Restore)
            }
            Self::Source => stall(Remedy::elsewhere(
                "check the source, and the log of the first member",
            )),
            Self::OtherSite => stall(Remedy::elsewhere(
                "check the other site, and the network between the sites",
            ))
            .or(Remedy::correct("spec.replication")),
        }
    }
}
