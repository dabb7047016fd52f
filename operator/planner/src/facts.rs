//! Facts derived from the observed state: membership, health and quorum.

pub(crate) mod copies;
pub(crate) mod flags;
pub mod held;
pub mod members;
pub(crate) mod ownership;
pub(crate) mod pods;
pub(crate) mod proof;
pub(crate) mod sites;
pub(crate) mod updates;
pub(crate) mod volumes;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use contract::Action;
use crds::{
    EtcdClusterStatus, duration,
    status::{MemberStatus, Operation, Role},
};
use jiff::Timestamp;

use crate::{
    etcd::{ALARM_ERROR_MARKER, Alarm, AlarmKind, Hash, Member, StatusReport},
    facts::{
        members::{drain_reason, may_have_data, running_pod},
        sites::is_standby,
    },
    observed::{Observed, member::ObservedMember, pod::DATA_LOST},
    time::saturating_add,
};

/// The smallest majority.
pub fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// Wraps the observed state of a cluster with the queries that the planner's rules share.
#[derive(Clone, Debug)]
pub struct Facts<'a> {
    /// The observed state.
    pub observed: &'a Observed,
    /// The status with the changes of the earlier rules of this pass. `observed.status` is the stored one.
    pub status: Cow<'a, EtcdClusterStatus>,
    /// The etcd cluster ID: from the status or, if that was lost, from PVCs and members.
    pub cluster_id: Option<String>,
    /// The voting members in etcd's member list.
    pub voters: Vec<&'a Member>,
    /// The learners in etcd's member list.
    pub learners: Vec<&'a Member>,
    /// The numbers of the members that the operator manages, by etcd member ID.
    numbers: BTreeMap<u64, i64>,
}

impl<'a> Facts<'a> {
    /// Derives the facts from the observed state.
    pub fn of(observed: &'a Observed) -> Self {
        let list = observed.member_list.as_deref().unwrap_or_default();
        let (learners, voters) = list.iter().partition(|member| member.learner);
        // At the end of a restore, the restored cluster's ID replaces the one in the status. So does that of a promotion.
        let known_cluster_id = observed
            .backups
            .restored_cluster_id()
            .or(observed.promoted_cluster_id())
            .or(observed.status.cluster_id.as_ref());
        Self {
            cluster_id: known_cluster_id
                .cloned()
                .or_else(|| infer_cluster_id(observed)),
            observed,
            status: Cow::Borrowed(&observed.status),
            voters,
            learners,
            numbers: member_numbers(observed, list),
        }
    }

    /// The number of an etcd member, if the operator manages it.
    pub fn member_number(&self, member: &Member) -> Option<i64> {
        self.numbers.get(&member.id).copied()
    }

    /// The members' names, separated by commas, for messages.
    pub fn names_of(&self, numbers: impl IntoIterator<Item = i64>) -> String {
        let names = numbers
            .into_iter()
            .map(|number| self.observed.names.member(number));
        names.collect::<Vec<String>>().join(", ")
    }

    /// A member's entry in etcd's member list.
    pub fn member_list_entry(&self, number: i64) -> Option<&'a Member> {
        let all = self.voters.iter().chain(&self.learners);
        all.copied()
            .find(|member| self.member_number(member) == Some(number))
    }

    /// The numbers of the voters that the operator manages.
    pub fn voter_numbers(&self) -> impl Iterator<Item = i64> {
        self.voters
            .iter()
            .filter_map(|voter| self.member_number(voter))
    }

    /// The members that updates and repairs are about: the voters, or the members of a standby, which has none.
    pub(crate) fn full_members(&self) -> Vec<i64> {
        if !is_standby(self) {
            return self.voter_numbers().collect();
        }
        let members = self.observed.members.iter();
        let begun = members.filter(|(_, member)| {
            may_have_data(member)
                && member
                    .stateful_set
                    .as_ref()
                    .is_some_and(|set| !set.deleting)
        });
        begun
            .map(|(number, _)| *number)
            .filter(|number| !self.observed.retired.contains_key(number))
            .collect()
    }

    /// Whether a member is healthy, or runs as a standby. A new pod or volume would not bring a lost primary back.
    pub(crate) fn is_working(&self, number: i64) -> bool {
        self.is_healthy(number) || (self.observed.is_standby_member(number) && is_standby(self))
    }

    /// The numbers of all managed members in etcd's member list, learners last.
    pub fn numbers_in_member_list(&self) -> impl Iterator<Item = i64> {
        let all = self.voters.iter().chain(&self.learners);
        all.filter_map(|member| self.member_number(member))
    }

    /// Whether a member has ever started in the cluster: etcd's member list has its name.
    pub fn has_started(&self, number: i64) -> bool {
        self.member_list_entry(number)
            .is_some_and(|member| !member.name.is_empty())
    }

    /// Whether a member responds, has a leader and reports no error.
    ///
    /// Alarms do not count as errors, because every member reports the alarms of all. Nor does a nearly full volume: that
    /// member still votes, and its way to a larger volume needs a healthy cluster. A corrupt member is found by its
    /// hash, and is unhealthy. So is a member whose StatefulSet is scaled to zero, although it responds until the
    /// StatefulSet controller acts.
    pub fn is_healthy(&self, number: i64) -> bool {
        let set = self
            .observed
            .members
            .get(&number)
            .and_then(|member| member.stateful_set.as_ref());
        let response = self
            .status_of(number)
            .filter(|_| set.is_none_or(|set| !set.stopped));
        response.is_some_and(|response| {
            let is_alarm = |error: &String| error.contains(ALARM_ERROR_MARKER);
            let has_leader = response.leader != 0 && !self.observed.is_standby_member(number);
            let errors = response.errors.iter().filter(|error| !is_alarm(error));
            has_leader
                && errors.count() <= usize::from(self.lacks_space(number))
                && !self.is_corrupt(number)
        })
    }

    /// Whether a member reports that its volume is nearly full.
    pub(crate) fn lacks_space(&self, number: i64) -> bool {
        let problem = self.status_of(number).and_then(|response| response.health);
        problem.is_some_and(|problem| problem.reason == contract::health::Reason::LowSpace)
    }

    /// Whether a member is healthy, or only has a slow disk. It then still votes, and has the data.
    pub(crate) fn keeps_up(&self, number: i64) -> bool {
        self.is_healthy(number)
            || (self.status_of(number).is_some()
                && drain_reason(self, number) == Some(contract::health::Reason::SlowDisk))
    }

    /// Whether a CORRUPT alarm is active. No member may join during one, because it could receive corrupt data.
    pub fn has_corrupt_alarm(&self) -> bool {
        self.observed.corrupt_alarms().next().is_some()
    }

    /// Whether a voter's data differs from the majority's. This needs an active CORRUPT alarm. The member that the
    /// alarm names is verified by hashes, because a corrupt leader accuses the others.
    pub fn is_corrupt(&self, number: i64) -> bool {
        if !self.has_corrupt_alarm() || !self.is_voter(number) {
            return false;
        }
        // If the member is already being replaced, the hashes were compared when the replacement began. Hashing takes
        // long, so it is not repeated.
        let operation = self.observed.status.operation.as_ref();
        if operation.and_then(Operation::lost_member) == Some(number) {
            return true;
        }
        let is_in_alarm = self.member_list_entry(number).is_some_and(|entry| {
            let kind = AlarmKind::Corrupt;
            self.observed.alarms.contains(&Alarm {
                kind,
                member: entry.id,
            })
        });
        match (self.majority_hash(), self.observed.hashes.get(&number)) {
            // The hash of a lagging member proves nothing yet.
            (Some(majority), Some(hash)) => hash.revision >= majority.revision && *hash != majority,
            (Some(_), None) => is_in_alarm,
            // Without a majority, hashes cannot decide. Only a sole voter then counts as corrupt, if the alarm names it
            // and the replace annotation does not name another member instead.
            (None, _) => {
                let replace = &self.observed.members_to_replace;
                let is_other_annotated = !replace.is_empty() && !replace.contains(&number);
                is_in_alarm && self.voters.len() == 1 && !is_other_annotated
            }
        }
    }

    /// The key hash that a quorum of voters shares. At least two voters must share it.
    pub fn majority_hash(&self) -> Option<Hash> {
        let voters = self.voter_numbers();
        let hashes: Vec<&Hash> = voters
            .filter_map(|number| self.observed.hashes.get(&number))
            .collect();
        let min_voters = quorum(self.voters.len()).max(2);
        let count_voters_with = |hash: &Hash| hashes.iter().filter(|other| **other == hash).count();
        hashes
            .iter()
            .copied()
            .find(|hash| count_voters_with(hash) >= min_voters)
            .copied()
    }

    /// Whether a member responds at all, even if only with an authentication error.
    pub fn is_responding(&self, number: i64) -> bool {
        self.status_of(number).is_some() || self.refuses_operator(number)
    }

    /// Whether a member rejects the operator, because authentication is enabled and the operator presents no user name.
    pub fn refuses_operator(&self, number: i64) -> bool {
        let member = self.observed.members.get(&number);
        let response = member.and_then(|member| member.response.as_ref());
        response.is_some_and(|response| {
            let error = response.as_ref().err();
            error.is_some_and(|error| error.is_refusal(proto::errors::USER_EMPTY))
        })
    }

    /// Members in etcd's member list that the operator did not add. Their health is unknown.
    pub fn unknown_members(&self) -> impl Iterator<Item = &'a Member> {
        self.voters
            .iter()
            .chain(&self.learners)
            .copied()
            .filter(|member| self.member_number(member).is_none())
    }

    /// Whether there are more managed voters than `spec.replicas`. Unknown members never cause a scale-in.
    pub fn has_too_many_voters(&self) -> bool {
        self.voter_numbers().count() > self.desired_voters()
    }

    /// How many voters are healthy.
    pub fn healthy_voter_count(&self) -> usize {
        let voters = self.voter_numbers();
        voters.filter(|number| self.is_healthy(*number)).count()
    }

    /// Whether there is at least one voter, all voters are healthy, and no CORRUPT alarm is active.
    pub fn all_voters_healthy(&self) -> bool {
        let are_all_healthy = self.healthy_voter_count() == self.voters.len();
        are_all_healthy && !self.voters.is_empty() && !self.has_corrupt_alarm()
    }

    /// Whether all voters other than this member are healthy.
    pub fn others_healthy(&self, number: i64) -> bool {
        let is_healthy_voter = self.is_voter(number) && self.is_healthy(number);
        let others = self.voters.len() - usize::from(self.is_voter(number));
        self.healthy_voter_count() - usize::from(is_healthy_voter) == others
    }

    /// Whether a member may be added: no CORRUPT alarm is active, and etcd would accept it. Even for a learner, etcd
    /// requires a connected quorum of the enlarged cluster, unless there is only one voter.
    pub fn can_add_member(&self) -> bool {
        let voters = self.voters.len();
        // A member with a slow disk still votes. To remove it before its successor joins would cost fault tolerance.
        let connected = self
            .voter_numbers()
            .filter(|number| self.keeps_up(*number))
            .count();
        !self.has_corrupt_alarm() && (voters == 1 || connected >= quorum(voters + 1))
    }

    /// Whether a member may join to reach `spec.replicas`. With an even number of voters it may also join while one is
    /// unhealthy: the quorum stays the same, and the cluster tolerates one more failure.
    pub fn can_join(&self) -> bool {
        let is_even = self.voters.len().is_multiple_of(2);
        self.all_voters_healthy() || (is_even && self.can_add_member())
    }

    /// The desired number of members, `spec.replicas`.
    pub fn desired_voters(&self) -> usize {
        usize::try_from(self.observed.spec.replicas).unwrap_or_default()
    }

    /// How many voters are missing.
    pub fn missing_voter_count(&self) -> usize {
        self.desired_voters().saturating_sub(self.voters.len())
    }

    /// How many members join together: two, or one if the number of voters is even. The goal is an odd number of
    /// voters, because the next even number has a larger quorum and tolerates no more failures.
    pub fn join_batch_size(&self) -> usize {
        match self.voters.len() % 2 {
            1 => self.missing_voter_count().min(2),
            _ => self.missing_voter_count().min(1),
        }
    }

    /// Whether a member is a voter in etcd's member list.
    pub fn is_voter(&self, number: i64) -> bool {
        self.member_list_entry(number)
            .is_some_and(|member| !member.learner)
    }

    /// A member's entry in the last written status.
    pub fn last_status(&self, number: i64) -> Option<&'a MemberStatus> {
        let name = self.observed.names.member(number);
        self.observed
            .status
            .members
            .iter()
            .find(|member| member.name == name)
    }

    /// Whether a member was a voter according to the last written status.
    pub fn was_voter(&self, number: i64) -> bool {
        let last = self.last_status(number).map(|last| last.role);
        matches!(last, Some(Role::Leader | Role::Voter))
    }

    /// Whether a member has answered the write of this pass with an error.
    pub(crate) fn refuses_writes(&self, number: i64) -> bool {
        let member = self.observed.members.get(&number);
        member.is_some_and(|member| member.write_refusal().is_some())
    }

    /// The members whose bootstrap record says `run`. Without etcd's member list this is the best estimate of the
    /// voters.
    pub fn members_with_run_record(&self) -> Vec<i64> {
        let has_run_record = |member: &ObservedMember| {
            member.bootstrap_record().map(|record| record.action) == Some(Action::Run)
        };
        let established = self
            .observed
            .members
            .iter()
            .filter(|(_, member)| has_run_record(member));
        established.map(|(number, _)| *number).collect()
    }

    /// A member's response to the status request.
    pub(crate) fn status_of(&self, number: i64) -> Option<&'a StatusReport> {
        let member = self.observed.members.get(&number)?;
        member.response.as_ref()?.as_ref().ok()
    }

    /// Whether a member reports another cluster ID than the known one.
    pub fn is_foreign(&self, number: i64) -> bool {
        let reported_id = self
            .status_of(number)
            .map(|response| response.cluster_id)
            .filter(|id| *id != 0)
            .map(hex);
        reported_id.is_some() && self.cluster_id.is_some() && reported_id != self.cluster_id
    }

    /// Whether a member reports itself as the leader.
    pub fn is_leader(&self, number: i64) -> bool {
        let member_id = self.member_list_entry(number).map(|member| member.id);
        let reported_leader_id = self.status_of(number).map(|response| response.leader);
        member_id.is_some() && reported_leader_id == member_id
    }

    /// Whether a learner is healthy and has nearly all of the voters' log.
    pub fn is_caught_up(&self, number: i64) -> bool {
        self.is_healthy(number) && self.has_recent_log(number)
    }

    /// Whether a member's raft index is at least 90% of the voters' highest, which is etcd's criterion for promotion.
    pub fn has_recent_log(&self, number: i64) -> bool {
        let voters = self.voter_numbers();
        let indexes = voters.filter_map(|voter| Some(self.status_of(voter)?.raft_index));
        let highest_index = u128::from(indexes.max().unwrap_or_default());
        let member_index = self.status_of(number).map(|response| response.raft_index);
        member_index.is_some_and(|index| u128::from(index) * 10 >= highest_index * 9)
    }

    /// Whether the replace annotation names a voter, and another voter that it does not name is healthy.
    fn is_corrupt_voter_annotated(&self) -> bool {
        let is_named = |number: &i64| self.observed.members_to_replace.contains(number);
        let mut others = self.voter_numbers().filter(|number| !is_named(number));
        others.any(|number| self.is_healthy(number))
            && self.voter_numbers().any(|number| is_named(&number))
    }

    /// Whether this voter can be removed. The other voters must have a quorum without it. If it still serves clients,
    /// all other voters must be healthy.
    ///
    /// During a CORRUPT alarm only a corrupt member is removed, because the others determine which data is right. Once
    /// a user has named the corrupt member, an unhealthy one may be removed first.
    pub fn can_remove_voter(&self, number: i64) -> bool {
        let is_healthy = self.is_healthy(number);
        let is_suspect =
            self.is_corrupt(number) || self.observed.members_to_replace.contains(&number);
        if self.has_corrupt_alarm()
            && !is_suspect
            && (is_healthy || !self.is_corrupt_voter_annotated())
        {
            return false;
        }
        let other_voters = self.voters.len().saturating_sub(1);
        let healthy_others = self
            .healthy_voter_count()
            .saturating_sub(usize::from(is_healthy));
        // During a CORRUPT alarm no member serves clients.
        let serves_clients = is_healthy && !self.has_corrupt_alarm();
        other_voters > 0
            && healthy_others >= quorum(other_voters)
            && (!serves_clients || healthy_others == other_voters)
    }

    /// Whether the others keep a quorum while this voter is down for a moment.
    pub fn keeps_quorum_without(&self, number: i64) -> bool {
        // Members refuse writes while those with free space are no quorum.
        let others = self.voter_numbers().filter(|other| {
            *other != number && self.is_healthy(*other) && !self.lacks_space(*other)
        });
        others.count() >= quorum(self.voters.len())
    }

    /// Whether the certificates that a member's pod mounts exist, or it needs none.
    pub fn has_certificates(&self, number: i64) -> bool {
        !self.observed.names.tls_mode().has_certificates()
            || self.observed.pki.members.contains_key(&number)
    }

    /// Whether a member has a StatefulSet, a bootstrap record or a PVC. A terminating pod alone does not count.
    pub fn has_objects(&self, number: i64) -> bool {
        let member = self.observed.members.get(&number);
        member.is_some_and(|member| {
            member.stateful_set.is_some() || member.record.is_some() || member.volume.is_some()
        })
    }

    /// Whether a member was removed from etcd. Its bootstrap record says that it belongs to the cluster, but the member
    /// list, which was read after the record, lacks it. A member that never joined counts once its PVC is retired.
    pub fn is_removed(&self, number: i64) -> bool {
        let member = self.observed.members.get(&number);
        let action = member
            .and_then(ObservedMember::bootstrap_record)
            .map(|record| record.action);
        let has_joined = matches!(action, Some(Action::Run | Action::Join | Action::ForceNew));
        let is_retired = action.is_some() && self.observed.retired.contains_key(&number);
        self.observed.has_quorum()
            && self.cluster_id.is_some()
            && (has_joined || is_retired)
            && self.member_list_entry(number).is_none()
    }

    /// Members whose bootstrap record says `force-new`: the survivor of a quorum recovery. The record keeps that action
    /// until all objects of the discarded members are gone.
    pub fn recovery_survivors(&self) -> impl Iterator<Item = i64> {
        let is_forced = |member: &ObservedMember| {
            let action = member.bootstrap_record().map(|record| record.action);
            action == Some(Action::ForceNew)
        };
        self.observed
            .members
            .iter()
            .filter(move |(_, member)| is_forced(member))
            .map(|(number, _)| *number)
    }

    /// Members that exist and are not voters yet. Those that have caught up come first, then those with a running pod,
    /// then the lowest number.
    pub fn pending_members(&self) -> Vec<i64> {
        let learners = self
            .learners
            .iter()
            .filter_map(|learner| self.member_number(learner));
        let observed_numbers = self.observed.members.keys().copied();
        let all: BTreeSet<i64> = observed_numbers
            .filter(|number| self.has_objects(*number))
            .chain(learners)
            .collect();
        let mut pending: Vec<i64> = all
            .into_iter()
            .filter(|number| !self.is_voter(*number) && !self.is_removed(*number))
            .collect();
        let has_running_pod = |number| {
            self.observed
                .members
                .get(&number)
                .and_then(running_pod)
                .is_some()
        };
        pending.sort_by_key(|number| (!self.is_caught_up(*number), !has_running_pod(*number)));
        pending
    }

    /// Why a member is unreachable, if the cause is its node, pod or volume attachment rather than its process.
    pub fn unreachable_reason(&self, number: i64) -> Option<String> {
        self.node_problem(number)
            .or_else(|| self.stuck_terminating(number, Duration::ZERO))
            .or_else(|| self.stuck_attaching(number))
    }

    /// Since when a member's node is unreachable, or when its pod should have terminated, if known.
    pub fn unreachable_since(&self, number: i64) -> Option<Timestamp> {
        if self.node_problem(number).is_some() {
            let node = self.last_status(number)?.node.as_ref()?;
            return self.observed.nodes.get(node)?.since;
        }
        self.observed
            .members
            .get(&number)?
            .pod
            .as_ref()?
            .deletion_deadline
    }

    /// A message if a member's node is gone or not ready.
    pub fn node_problem(&self, number: i64) -> Option<String> {
        let member = self.observed.names.member(number);
        let name = self.last_status(number)?.node.as_ref()?;
        let node = self.observed.nodes.get(name)?;
        if node.gone {
            Some(format!("the node {name} of member {member} is gone"))
        } else if !node.ready {
            Some(format!("the node {name} of member {member} is not ready"))
        } else {
            None
        }
    }

    /// A message if a member's pod still exists `timeout` after it should have terminated.
    pub fn stuck_terminating(&self, number: i64, timeout: Duration) -> Option<String> {
        let pod = self.observed.members.get(&number)?.pod.as_ref()?;
        let is_overdue = saturating_add(pod.deletion_deadline?, timeout) < self.observed.now;
        let member = self.observed.names.member(number);
        is_overdue.then(|| format!("the pod of member {member} does not terminate"))
    }

    /// A message if a member's pod has had no sandbox for longer than `unreachableTimeout`. The sandbox needs the pod's
    /// volumes, so this suggests a volume that cannot be attached.
    fn stuck_attaching(&self, number: i64) -> Option<String> {
        let pod = self.observed.members.get(&number)?.pod.as_ref()?;
        let timeout = duration::parse(&self.observed.spec.repair.unreachable_timeout)?;
        let is_overdue = saturating_add(pod.sandbox_not_ready_since?, timeout) <= self.observed.now;
        let member = self.observed.names.member(number);
        is_overdue.then(|| format!("the volume of member {member} cannot be attached to its node"))
    }

    /// Whether a member's data is lost: its PVC or volume is gone, or the server found the volume empty.
    pub fn has_lost_data(&self, number: i64) -> bool {
        let Some(member) = self.observed.members.get(&number) else {
            // A member without Kubernetes objects has lost its data if it is still in etcd's member list.
            return self.member_list_entry(number).is_some();
        };
        let was_allowed_to_start = member
            .bootstrap_record()
            .is_some_and(|record| record.action != Action::Hold);
        let needs_volume = member.stateful_set.is_some() || was_allowed_to_start;
        let is_volume_lost = member
            .volume
            .as_ref()
            .is_none_or(|volume| volume.is_lost_or_deleting() || volume.lacks_wal());
        let refusal = member
            .pod
            .as_ref()
            .and_then(|pod| pod.start_refusal.as_ref());
        let server_reports_loss = refusal.is_some_and(|refusal| refusal.reason == DATA_LOST);
        (needs_volume && is_volume_lost) || server_reports_loss
    }
}

/// Maps etcd member IDs to member numbers. A member is recognized by its peer URL or, if a user changed that, by its ID
/// or name.
fn member_numbers(observed: &Observed, list: &[Member]) -> BTreeMap<u64, i64> {
    let by_url = list.iter().filter_map(|entry| {
        Some((
            entry.id,
            observed.names.member_number_from_urls(&entry.peer_urls)?,
        ))
    });
    let mut numbers: BTreeMap<u64, i64> = by_url.collect();
    for entry in list {
        let matched_numbers: BTreeSet<i64> = numbers.values().copied().collect();
        let mut candidates = observed.members.iter();
        let matching = candidates.find(|(number, member)| {
            !matched_numbers.contains(number) && is_entry_of(observed, **number, member, entry)
        });
        if let Some((number, _)) = matching {
            numbers.entry(entry.id).or_insert(*number);
        }
    }
    numbers
}

/// Whether an entry of the member list is this member, although the entry lacks the member's peer URL. The member ID
/// decides, if the status has it. Otherwise the name decides, except for a member that has yet to join (its bootstrap
/// record says `hold`): an unknown member can have the same name.
fn is_entry_of(observed: &Observed, number: i64, member: &ObservedMember, entry: &Member) -> bool {
    let name = observed.names.member(number);
    let last_status = observed
        .status
        .members
        .iter()
        .find(|last_status| last_status.name == name);
    match last_status.and_then(|last_status| last_status.member_id.as_ref()) {
        Some(id) => *id == hex(entry.id),
        None => {
            let has_yet_to_join =
                member.bootstrap_record().map(|record| record.action) == Some(Action::Hold);
            entry.name == name && !has_yet_to_join
        }
    }
}

/// Recovers the cluster ID from PVCs and members after the status was lost. All of them must agree.
fn infer_cluster_id(observed: &Observed) -> Option<String> {
    let ids = observed
        .members
        .values()
        .filter_map(|member| member.volume.as_ref()?.cluster_id.clone());
    let retired = observed
        .retired
        .values()
        .filter_map(|volume| volume.cluster_id.clone());
    let mut ids: Vec<String> = ids.chain(retired).collect();
    let responses = observed
        .members
        .iter()
        .filter(|(number, _)| !observed.backups.is_being_restored(**number))
        .filter_map(|(_, member)| member.response.as_ref()?.as_ref().ok());
    // The cluster ID of a first member is not durable until it has elected itself leader.
    let responses = responses.filter(|response| response.leader != 0 && response.cluster_id != 0);
    ids.extend(responses.map(|response| hex(response.cluster_id)));
    ids.sort();
    ids.dedup();
    match ids.as_slice() {
        [only_id] => Some(only_id.clone()),
        _ => None,
    }
}

/// Formats a cluster or member ID as etcd prints it.
pub(crate) fn hex(id: u64) -> String {
    format!("{id:x}")
}
