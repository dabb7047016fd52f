//! What a picture comes to.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crds::{
    duration,
    status::{MemberStatus, Operation, Role},
};
use jiff::Timestamp;
use record::Action;

use crate::{
    etcd::{ALARM, Alarm, AlarmKind, Answer, Hash, Member, NAMELESS},
    observe::{DATA_LOST, Observed, Seen},
};

use super::{grow::running, hex, operation::after};

/// The smallest majority.
pub fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// What the picture comes to.
#[derive(Clone, Debug)]
pub struct Facts<'a> {
    /// The picture.
    pub seen: &'a Observed,
    /// The cluster's ID as it is latched or can be from what outlived the status.
    pub cluster_id: Option<String>,
    /// Voting members of etcd's list.
    pub voters: Vec<&'a Member>,
    /// Members without a vote.
    pub learners: Vec<&'a Member>,
    /// The numbers of those that are ours, by etcd's IDs.
    numbers: BTreeMap<u64, i64>,
}

impl<'a> Facts<'a> {
    /// What a picture comes to.
    pub fn of(seen: &'a Observed) -> Self {
        let list = seen.list.as_deref().unwrap_or_default();
        let (learners, voters) = list.iter().partition(|member| member.learner);
        let latched = seen
            .backups
            .next_cluster_id()
            .or(seen.status.cluster_id.as_ref());
        Self {
            cluster_id: latched.cloned().or_else(|| survived_id(seen)),
            seen,
            voters,
            learners,
            numbers: numbers(seen, list),
        }
    }

    /// The number of one of etcd's members, if it is one of ours.
    pub fn number(&self, member: &Member) -> Option<i64> {
        self.numbers.get(&member.id).copied()
    }

    /// Members' names, for messages.
    pub fn named(&self, numbers: impl IntoIterator<Item = i64>) -> String {
        let names = numbers.into_iter();
        let names = names.map(|number| self.seen.names.member(number));
        names.collect::<Vec<String>>().join(", ")
    }

    /// A member's line in etcd's list.
    pub fn listed(&self, number: i64) -> Option<&'a Member> {
        let all = self.voters.iter().chain(&self.learners);
        all.copied()
            .find(|member| self.number(member) == Some(number))
    }

    /// The numbers of the voters that are ours.
    pub fn voting(&self) -> impl Iterator<Item = i64> {
        self.voters.iter().filter_map(|voter| self.number(voter))
    }

    /// The numbers of all of etcd's members that are ours, those without a vote last.
    pub fn enlisted(&self) -> impl Iterator<Item = i64> {
        let all = self.voters.iter().chain(&self.learners);
        all.filter_map(|member| self.number(member))
    }

    /// Whether a member has been part of the cluster: it has said its name.
    pub fn started(&self, number: i64) -> bool {
        self.listed(number)
            .is_some_and(|member| !member.name.is_empty())
    }

    /// Whether a member answers, knows a leader and complains of nothing. An alarm is told by all
    /// members, whoever it is about: one that is full is a good member, a corrupt one is not. Neither is one
    /// that is told to stop: it answers until its StatefulSet's controller has heard of that.
    pub fn healthy(&self, number: i64) -> bool {
        let set = self.seen.members.get(&number);
        let set = set.and_then(|seen| seen.set.as_ref());
        let answer = self.answer(number);
        let answer = answer.filter(|_| set.is_none_or(|set| !set.stopped));
        answer.is_some_and(|answer| {
            let alarm = |error: &String| error.contains(ALARM);
            answer.leader != 0 && answer.errors.iter().all(alarm) && !self.corrupt(number)
        })
    }

    /// Whether an alarm says that members' keys differ. Who joins then might be given wrong ones.
    pub fn differ(&self) -> bool {
        self.seen.suspicions().next().is_some()
    }

    /// Whether a voter's keys are not those that most have. Nobody is suspected before an alarm says
    /// that some differ, and whom it names is checked: a corrupt leader names the others.
    pub fn corrupt(&self, number: i64) -> bool {
        if !self.differ() || !self.votes(number) {
            return false;
        }
        // Its keys were summed up when that began, which takes long.
        let operation = self.seen.status.operation.as_ref();
        if operation.and_then(Operation::lost) == Some(number) {
            return true;
        }
        let named = self.listed(number).is_some_and(|member| {
            let kind = AlarmKind::Corrupt;
            let member = member.id;
            self.seen.alarms.contains(&Alarm { kind, member })
        });
        match (self.agreed(), self.seen.hashes.get(&number)) {
            // One that is behind says nothing yet.
            (Some(most), Some(own)) => own.revision >= most.revision && *own != most,
            (Some(_), None) => named,
            // Somebody may have said that the other one was wrong.
            (None, _) => {
                let replace = &self.seen.replace;
                let chosen = !replace.is_empty() && !replace.contains(&number);
                named && self.voters.len() == 1 && !chosen
            }
        }
    }

    /// The sum of keys that a quorum of several voters has.
    pub fn agreed(&self) -> Option<Hash> {
        let voters = self.voting();
        let hashes = voters.filter_map(|number| self.seen.hashes.get(&number));
        let hashes: Vec<&Hash> = hashes.collect();
        let least = quorum(self.voters.len()).max(2);
        let same = |hash: &&&Hash| hashes.iter().filter(|other| *other == *hash).count() >= least;
        hashes.iter().find(same).map(|hash| **hash)
    }

    /// Whether a member answers at all, if only that it does not know who asks.
    pub fn answers(&self, number: i64) -> bool {
        self.answer(number).is_some() || self.refuses(number)
    }

    /// Whether a member has authentication on, and the operator has no certificate that says who it is.
    pub fn refuses(&self, number: i64) -> bool {
        let seen = self.seen.members.get(&number);
        let answer = seen.and_then(|seen| seen.answer.as_ref());
        answer.is_some_and(|answer| {
            let refused = answer.as_ref().err();
            refused.is_some_and(|error| error.contains(NAMELESS))
        })
    }

    /// Members of etcd's list that are not of this cluster's making. Nobody here knows how they are.
    pub fn outsiders(&self) -> impl Iterator<Item = &'a Member> {
        let all = self.voters.iter().chain(&self.learners).copied();
        all.filter(|member| self.number(member).is_none())
    }

    /// Whether more of our members vote than are asked for. Nobody leaves because others were let in.
    pub fn too_many(&self) -> bool {
        self.voting().count() > self.target()
    }

    /// How many voters are healthy.
    pub fn healthy_voters(&self) -> usize {
        let voters = self.voting();
        voters.filter(|number| self.healthy(*number)).count()
    }

    /// Whether every voter is healthy, and there is one.
    pub fn all_voters_healthy(&self) -> bool {
        let all = self.healthy_voters() == self.voters.len();
        all && !self.voters.is_empty() && !self.differ()
    }

    /// Whether all voters but one are healthy.
    pub fn others_healthy(&self, number: i64) -> bool {
        let own = self.votes(number) && self.healthy(number);
        let others = self.voters.len() - usize::from(self.votes(number));
        self.healthy_voters() - usize::from(own) == others
    }

    /// Whether etcd lets one more member in, also one without a vote: a quorum of as many as there
    /// would be must be connected.
    pub fn may_add(&self) -> bool {
        let voters = self.voters.len();
        !self.differ() && (voters == 1 || self.healthy_voters() >= quorum(voters + 1))
    }

    /// Whether a member may join for the size that is asked for. To an even number of voters one may also while another
    /// one is unwell: their quorum stays as it is, and survives one failure more.
    pub fn may_join(&self) -> bool {
        let even = self.voters.len().is_multiple_of(2);
        self.all_voters_healthy() || (even && self.may_add())
    }

    /// How many members the spec asks for.
    pub fn target(&self) -> usize {
        usize::try_from(self.seen.spec.replicas).unwrap_or_default()
    }

    /// How many voters are missing.
    pub fn wanted(&self) -> usize {
        self.target().saturating_sub(self.voters.len())
    }

    /// How many members join together: two, or the one that makes an even number odd again. An
    /// even number of voters costs one more and survives no more failures.
    pub fn batch(&self) -> usize {
        match self.voters.len() % 2 {
            1 => self.wanted().min(2),
            _ => self.wanted().min(1),
        }
    }

    /// Whether a member votes.
    pub fn votes(&self, number: i64) -> bool {
        self.listed(number).is_some_and(|member| !member.learner)
    }

    /// What was told of a member last.
    pub fn told(&self, number: i64) -> Option<&'a MemberStatus> {
        let name = self.seen.names.member(number);
        let mut told = self.seen.status.members.iter();
        told.find(|member| member.name == name)
    }

    /// Whether a member voted when that was seen last.
    pub fn voted(&self, number: i64) -> bool {
        let told = self.told(number).map(|told| told.role);
        matches!(told, Some(Role::Leader | Role::Voter))
    }

    /// The members that were told to run for good: without a list nobody knows better who votes.
    pub fn settled(&self) -> Vec<i64> {
        let runs = |seen: &Seen| seen.said().map(|record| record.action) == Some(Action::Run);
        let settled = self.seen.members.iter().filter(|(_, seen)| runs(seen));
        settled.map(|(number, _)| *number).collect()
    }

    /// What a member said of itself.
    pub(super) fn answer(&self, number: i64) -> Option<&'a Answer> {
        let seen = self.seen.members.get(&number)?;
        seen.answer.as_ref()?.as_ref().ok()
    }

    /// Whether a member says that it is of another cluster than the one that is known.
    pub fn foreign(&self, number: i64) -> bool {
        let said = self.answer(number).map(|answer| answer.cluster_id);
        let said = said.filter(|id| *id != 0).map(hex);
        said.is_some() && self.cluster_id.is_some() && said != self.cluster_id
    }

    /// Whether a member leads, by its own word.
    pub fn leads(&self, number: i64) -> bool {
        let own = self.listed(number).map(|member| member.id);
        own.is_some() && self.answer(number).map(|answer| answer.leader) == own
    }

    /// Whether a learner is healthy and has nearly all that the voters have.
    pub fn caught_up(&self, number: i64) -> bool {
        self.healthy(number) && self.is_level(number)
    }

    /// Whether a member has nearly all that the voters have, by etcd's measure.
    pub fn is_level(&self, number: i64) -> bool {
        let voters = self.voting();
        let indexes = voters.filter_map(|voter| Some(self.answer(voter)?.raft_index));
        let leader = u128::from(indexes.max().unwrap_or_default());
        let own = self.answer(number).map(|answer| answer.raft_index);
        own.is_some_and(|own| u128::from(own) * 10 >= leader * 9)
    }

    /// Whether somebody has said whose keys are wrong, and one whose keys are right is there.
    fn is_decided(&self) -> bool {
        let named = |number: &i64| self.seen.replace.contains(number);
        let mut right = self.voting().filter(|number| !named(number));
        right.any(|number| self.healthy(number)) && self.voting().any(|number| named(&number))
    }

    /// Whether the others have a quorum without this voter, and are all well unless it is the one
    /// that is not. While keys differ, only who has wrong ones leaves: the others decide which are
    /// right. Once people have done that, one that is away may leave first.
    pub fn can_spare(&self, number: i64) -> bool {
        let own = self.healthy(number);
        let wrong = self.corrupt(number) || self.seen.replace.contains(&number);
        if self.differ() && !wrong && (own || !self.is_decided()) {
            return false;
        }
        let others = self.voters.len().saturating_sub(1);
        let healthy = self.healthy_voters().saturating_sub(usize::from(own));
        // With wrong keys nobody is served.
        let serves = own && !self.differ();
        others > 0 && healthy >= quorum(others) && (!serves || healthy == others)
    }

    /// Whether the others are a quorum while this voter is away for a moment.
    pub fn can_pause(&self, number: i64) -> bool {
        let own = self.votes(number) && self.healthy(number);
        self.healthy_voters() - usize::from(own) >= quorum(self.voters.len())
    }

    /// Whether a member has the certificates that its pod mounts, if it needs any.
    pub fn certified(&self, number: i64) -> bool {
        !self.seen.names.cover().has_certificates() || self.seen.pki.members.contains_key(&number)
    }

    /// Whether anything of a member is there but a pod that ends.
    pub fn traces(&self, number: i64) -> bool {
        let seen = self.seen.members.get(&number);
        seen.is_some_and(|seen| {
            seen.set.is_some() || seen.record.is_some() || seen.volume.is_some()
        })
    }

    /// Whether the cluster has removed a member for good: it was told that it is of the cluster,
    /// and is not in the list, which was read after that.
    pub fn removed(&self, number: i64) -> bool {
        let seen = self.seen.members.get(&number);
        let said = seen.and_then(Seen::said).map(|record| record.action);
        self.seen.list.is_some()
            && self.cluster_id.is_some()
            && matches!(said, Some(Action::Run | Action::Join | Action::ForceNew))
            && self.listed(number).is_none()
    }

    /// Members that were told to go on alone, while anything of the others is left.
    pub fn forced(&self) -> impl Iterator<Item = i64> {
        let forced = |seen: &Seen| {
            let said = seen.said().map(|record| record.action);
            said == Some(Action::ForceNew)
        };
        let members = self.seen.members.iter();
        members.filter_map(move |(number, seen)| forced(seen).then_some(*number))
    }

    /// Members that exist and do not vote yet: first who has what the others have, then whose pod runs, then
    /// the lowest number.
    pub fn pending(&self) -> Vec<i64> {
        let learners = self.learners.iter();
        let learners = learners.filter_map(|learner| self.number(learner));
        let known = self.seen.members.keys().copied();
        let all: BTreeSet<i64> = known
            .filter(|number| self.traces(*number))
            .chain(learners)
            .collect();
        let pending = all.into_iter();
        let pending = pending.filter(|number| !self.votes(*number) && !self.removed(*number));
        let mut pending: Vec<i64> = pending.collect();
        let runs = |number| self.seen.members.get(&number).and_then(running).is_some();
        pending.sort_by_key(|number| (!self.caught_up(*number), !runs(*number)));
        pending
    }

    /// What says that a member is out of reach, and that more than its process is the reason.
    pub fn away(&self, number: i64) -> Option<String> {
        self.node_away(number)
            .or_else(|| self.late(number, Duration::ZERO))
            .or_else(|| self.unprepared(number))
    }

    /// Since when a member's node is out of reach, or its pod was to have ended, as far as anybody says.
    pub fn away_since(&self, number: i64) -> Option<Timestamp> {
        if self.node_away(number).is_some() {
            let node = self.told(number)?.node.as_ref()?;
            return self.seen.nodes.get(node)?.since;
        }
        self.seen.members.get(&number)?.pod.as_ref()?.ends_at
    }

    /// What says that a member's node is out of reach.
    pub fn node_away(&self, number: i64) -> Option<String> {
        let member = self.seen.names.member(number);
        let name = self.told(number)?.node.as_ref()?;
        let node = self.seen.nodes.get(name)?;
        if node.gone {
            Some(format!("the node {name} of member {member} is gone"))
        } else if !node.ready {
            Some(format!("the node {name} of member {member} is not ready"))
        } else {
            None
        }
    }

    /// That a member's pod is there so long after it was to have ended.
    pub fn late(&self, number: i64, patience: Duration) -> Option<String> {
        let pod = self.seen.members.get(&number)?.pod.as_ref()?;
        let late = after(pod.ends_at?, patience) < self.seen.now;
        let member = self.seen.names.member(number);
        late.then(|| format!("the pod of member {member} does not terminate"))
    }

    /// That a member's node has not got its pod ready for containers for so long that its disk, which it
    /// waits for, may never come.
    fn unprepared(&self, number: i64) -> Option<String> {
        let pod = self.seen.members.get(&number)?.pod.as_ref()?;
        let patience = duration::of(&self.seen.spec.repair.unreachable_timeout)?;
        let over = after(pod.unprepared?, patience) <= self.seen.now;
        let member = self.seen.names.member(number);
        over.then(|| format!("the volume of member {member} cannot be attached to its node"))
    }

    /// Whether a member's data are gone: its claim or what is behind it is, or the server found the disk
    /// empty.
    pub fn lost(&self, number: i64) -> bool {
        let Some(seen) = self.seen.members.get(&number) else {
            // One of etcd's list of which nothing is left here.
            return self.listed(number).is_some();
        };
        let began = seen
            .said()
            .is_some_and(|record| record.action != Action::Hold);
        let volume = seen.volume.as_ref();
        let volume = volume.is_none_or(|volume| volume.deleting || volume.lost)
            && (seen.set.is_some() || began);
        let refused = seen.pod.as_ref().and_then(|pod| pod.refused.as_ref());
        volume || refused.is_some_and(|refused| refused.reason == DATA_LOST)
    }
}

/// Which of etcd's members are ours: those with a URL of ours, and those that had one until somebody changed it.
fn numbers(seen: &Observed, list: &[Member]) -> BTreeMap<u64, i64> {
    let called = list
        .iter()
        .filter_map(|line| Some((line.id, seen.names.number_called(&line.peer_urls)?)));
    let mut numbers: BTreeMap<u64, i64> = called.collect();
    for line in list {
        let known: BTreeSet<i64> = numbers.values().copied().collect();
        let mut others = seen.members.iter();
        let own = others.find(|(number, member)| {
            !known.contains(number) && is_line_of(seen, **number, member, line)
        });
        if let Some((number, _)) = own {
            numbers.entry(line.id).or_insert(*number);
        }
    }
    numbers
}

/// Whether a member is the one of a line that has none of its URLs. Its ID says so, if that was noted. Otherwise its
/// name does, which an outsider may bear as well: so not of one that has yet to join.
fn is_line_of(seen: &Observed, number: i64, member: &Seen, line: &Member) -> bool {
    let name = seen.names.member(number);
    let mut told = seen.status.members.iter();
    let told = told.find(|told| told.name == name);
    match told.and_then(|told| told.member_id.as_ref()) {
        Some(id) => *id == hex(line.id),
        None => {
            let held = member.said().map(|said| said.action) == Some(Action::Hold);
            line.name == name && !held
        }
    }
}

/// The ID that claims or members still know when the status was lost.
fn survived_id(seen: &Observed) -> Option<String> {
    let noted = seen
        .members
        .values()
        .filter_map(|seen| seen.volume.as_ref()?.cluster_id.clone());
    let retired = seen.retired.values();
    let retired = retired.filter_map(|volume| volume.cluster_id.clone());
    let mut noted: Vec<String> = noted.chain(retired).collect();
    let answered = seen
        .members
        .iter()
        .filter(|(number, _)| !seen.backups.is_staged(**number))
        .filter_map(|(_, seen)| seen.answer.as_ref()?.as_ref().ok());
    // A member that has not yet elected a leader, itself, has founded nothing that lasts.
    let answered = answered.filter(|answer| answer.leader != 0 && answer.cluster_id != 0);
    noted.extend(answered.map(|answer| hex(answer.cluster_id)));
    noted.sort();
    noted.dedup();
    match noted.as_slice() {
        [one] => Some(one.clone()),
        _ => None,
    }
}
