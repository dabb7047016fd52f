//! The invariants that are checked after each step.

use std::collections::{BTreeMap, BTreeSet};

use checker::{Base, Event};
use consensus::{Role, Status};
use mvcc::RevisionEvents;
use prost::Message as _;
use proto::{
    etcdserverpb::InternalRaftRequest,
    raftpb::{Entry, EntryType},
};
use state::Version;

use crate::{
    convert,
    node::{Applied, EXPIRY_FLAG, Node, STATE_COMPARISON_INTERVAL},
    world::Time,
};

/// The values of a member that must never decrease until it restarts, and so begins a new `incarnation`.
#[derive(Clone, Copy, Debug, Default)]
struct MemberProgress {
    incarnation: u64,
    term: u64,
    commit: u64,
    applied: u64,
    cluster_version: Option<Version>,
}

/// The combined observations of all members. Each new observation must agree with the earlier ones.
#[derive(Default)]
pub(crate) struct Checks {
    /// The leader of each term.
    pub leaders: BTreeMap<u64, u64>,
    /// The applied entries, by their indexes.
    pub entries: BTreeMap<u64, Entry>,
    /// The state before the first entry.
    pub base: Base,
    /// The index of the entry that has fenced the cluster for a standby, until that is promoted.
    pub fenced_at: Option<u64>,
    /// The highest commit index of any member.
    highest_commit: u64,
    progress_by_member: BTreeMap<u64, MemberProgress>,
    /// The state that members must have, as text, by (applied index, revision at which its hash starts). The text
    /// includes the hash, and hashes that start at different compact revisions are not comparable.
    states: BTreeMap<(u64, i64), String>,
    /// The hash of each compaction, by the (first, last) revision that it covers.
    compaction_hashes: BTreeMap<(i64, i64), u32>,
    /// All events, by their revisions.
    events_by_revision: BTreeMap<i64, Vec<Event>>,
    /// The versions that the cluster has had.
    pub versions: BTreeSet<Version>,
    /// The earliest allowed expiry of each renewed lease.
    renewed_until: BTreeMap<i64, Time>,
    /// The grant time of each live lease.
    granted_at: BTreeMap<i64, Time>,
    /// When a leader found a lease expired by its clock, by the ID of the revocation request.
    expiry_decided_at: BTreeMap<u64, Time>,
}

impl Checks {
    /// The last index that any member applied.
    pub fn last_applied(&self) -> u64 {
        self.entries.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// The last revision that any member applied.
    pub fn revision(&self) -> i64 {
        self.events_by_revision
            .last_key_value()
            .map_or(self.base.revision, |(revision, _)| *revision)
    }

    /// All events in order.
    pub fn all_events(&self) -> Vec<Event> {
        self.events_by_revision
            .values()
            .flatten()
            .cloned()
            .collect()
    }

    /// Checks the raft invariants after a step of `node`. `durable_index_of_stopped` has the last durable log index of
    /// each member that is down.
    pub fn check_step(
        &mut self,
        node: &Node,
        status: &Status,
        durable_index_of_stopped: &BTreeMap<u64, u64>,
        running: &[&Node],
    ) {
        let id = node.id;
        let current = MemberProgress {
            incarnation: node.incarnation,
            term: status.term,
            commit: status.commit,
            applied: node.machine.published().applied.index,
            cluster_version: node.machine.published().cluster_version,
        };
        self.versions.extend(current.cluster_version);

        // Until a member restarts, its term, commit index, applied index and cluster version never decrease.
        let previous = self
            .progress_by_member
            .insert(id, current)
            .unwrap_or_default();
        if previous.incarnation == current.incarnation {
            assert!(
                current.term >= previous.term && current.commit >= previous.commit,
                "member {id} went back from {previous:?} to {current:?}"
            );
            assert!(
                current.applied >= previous.applied
                    && current.cluster_version >= previous.cluster_version,
                "member {id} went back from {previous:?} to {current:?}"
            );
        }

        // Raft's applied index must not exceed both the state machine's applied index and the commit index. The log
        // must have all committed entries.
        assert!(
            status.applied <= current.applied.max(status.commit)
                && status.commit <= status.last_index,
            "member {id}: {status:?}"
        );

        if status.role == Role::Leader {
            self.check_leader(node, status, &previous, &current);
            if status.commit > self.highest_commit {
                check_durable_on_quorum(node, status, durable_index_of_stopped, running);
            }
        }
        self.highest_commit = self.highest_commit.max(status.commit);
    }

    /// A term has one leader, and that leader has all committed entries.
    fn check_leader(
        &mut self,
        node: &Node,
        status: &Status,
        previous: &MemberProgress,
        current: &MemberProgress,
    ) {
        let id = node.id;
        let leader = *self.leaders.entry(current.term).or_insert(id);
        assert_eq!(leader, id, "two leaders in term {}", current.term);
        let is_same_term_as_before =
            previous.term == current.term && previous.incarnation == current.incarnation;
        if is_same_term_as_before {
            return;
        }
        // A new leader has all committed entries, unless a leader of a later term has already replaced it.
        assert!(
            status.last_index >= self.highest_commit || status.term < self.newest_term(),
            "member {id} leads term {} up to {}, and {} is committed",
            current.term,
            status.last_index,
            self.highest_commit
        );
    }

    fn newest_term(&self) -> u64 {
        self.leaders.last_key_value().map_or(0, |(term, _)| *term)
    }

    /// Records a renewal: the lease must not expire before `until`.
    pub fn record_renewal(&mut self, lease: i64, until: Time) {
        self.renewed_until.insert(lease, until);
    }

    /// Records the requests with which a leader revokes expired leases.
    pub fn record_revocations(&mut self, request_ids: Vec<u64>, now: Time) {
        let request_ids = request_ids.into_iter();
        self.expiry_decided_at
            .extend(request_ids.map(|request| (request, now)));
    }

    /// Compares a batch that `node` has applied with what the other members have applied.
    pub fn check_batch(&mut self, node: &Node, batch: &Applied, now: Time) {
        self.check_entries_and_events(node.id, &batch.entries, &batch.events, now);
        if let Some(hash) = &batch.hash {
            let covered_revisions = (hash.compact_revision, hash.revision);
            let expected_hash = *self
                .compaction_hashes
                .entry(covered_revisions)
                .or_insert(hash.hash);
            assert_eq!(expected_hash, hash.hash, "member {}: {hash:?}", node.id);
        }
        let index = node.machine.published().applied.index;
        if index > 0 && index.is_multiple_of(STATE_COMPARISON_INTERVAL) {
            self.check_state(node, index);
        }
    }

    /// Checks the entries and events that a member has applied.
    pub fn check_entries_and_events(
        &mut self,
        id: u64,
        entries: &[Entry],
        events: &[RevisionEvents],
        now: Time,
    ) {
        for entry in entries {
            // A lease ends when the first member applies its revocation, so only that moment is checked.
            let is_first_to_apply = self.last_applied() < entry.index();
            if is_first_to_apply {
                self.check_lease_expiry(entry, now);
            }
            self.check_entry(id, entry);
        }
        for revision_events in events {
            self.check_events(id, revision_events);
        }
    }

    /// All members must apply the same entry at an index. The first member to apply it sets the expectation.
    fn check_entry(&mut self, id: u64, entry: &Entry) {
        let index = entry.index();
        let expected = self.entries.entry(index).or_insert_with(|| entry.clone());
        assert_eq!(expected, entry, "member {id} applied another entry {index}");
    }

    /// A lease must not expire before the deadline of its last renewal. As in etcd, there is one exception: a
    /// revocation names only the ID, so it also removes a lease that was granted meanwhile with the expired lease's ID.
    fn check_lease_expiry(&mut self, entry: &Entry, now: Time) {
        let data = entry.data.clone().unwrap_or_default();
        if entry.r#type() != EntryType::EntryNormal || data.is_empty() {
            return;
        }
        let request = InternalRaftRequest::decode(data).unwrap();
        if request.alarm.is_some_and(|alarm| alarm.member_id != 0) {
            self.fenced_at.get_or_insert(entry.index());
        }
        // A fence refuses grants and revocations.
        if self.fenced_at.is_some() {
            return;
        }
        let request_id = request.header.unwrap().id;
        let is_expiry = request_id & EXPIRY_FLAG != 0;
        if let Some(grant) = &request.lease_grant {
            self.granted_at.entry(grant.id).or_insert(now);
        }
        if let Some(revoke) = request.lease_revoke {
            let renewed_until = self.renewed_until.remove(&revoke.id).unwrap_or_default();
            let granted_at = self.granted_at.remove(&revoke.id).unwrap_or_default();
            // If the lease was granted after the leader decided on the expiry, the revocation was meant for an earlier
            // lease with the same ID.
            let targets_this_grant = self
                .expiry_decided_at
                .remove(&request_id)
                .is_none_or(|decided_at| granted_at < decided_at);
            let expires_early = is_expiry && targets_this_grant && now < renewed_until;
            assert!(
                !expires_early,
                "lease {} was renewed until {renewed_until}, and ended at {now} by entry {}",
                revoke.id,
                entry.index()
            );
        }
    }

    /// All members must produce the same events at a revision.
    fn check_events(&mut self, id: u64, events: &RevisionEvents) {
        let actual: Vec<Event> = events.events.iter().map(convert::from_event).collect();
        let revision = events.revision;
        let expected = self
            .events_by_revision
            .entry(revision)
            .or_insert_with(|| actual.clone());
        assert_eq!(*expected, actual, "member {id} at revision {revision}");
    }

    /// All members must have the same keys, leases, membership and cluster version after they apply entry `index`.
    pub fn check_state(&mut self, node: &Node, index: u64) {
        let published = node.machine.published();
        let view = &published.view;
        let hash = view.hash_kv(view.revision()).unwrap();
        let leases: BTreeSet<i64> = node
            .with_leases(|leases| leases.expiries())
            .into_iter()
            .map(|(_expiry, lease_id)| lease_id)
            .collect();
        let actual = format!(
            "hash {}, revision {}, compacted {}, keys {}, leases {leases:?}, members {:?}, {:?}",
            hash.hash,
            view.revision(),
            view.compact_revision(),
            view.key_count(),
            published.members,
            published.cluster_version
        );
        // Hashes are comparable only if they start at the same compact revision.
        let key = (index, hash.compact_revision);
        let expected = self.states.entry(key).or_insert_with(|| actual.clone());
        assert_eq!(*expected, actual, "member {} at entry {index}", node.id);
    }
}

/// The entry at the commit index of the leader `node` must be durable on a quorum of voters, running or stopped.
fn check_durable_on_quorum(
    node: &Node,
    status: &Status,
    durable_index_of_stopped: &BTreeMap<u64, u64>,
    running: &[&Node],
) {
    let voters: Vec<u64> = status
        .peers
        .iter()
        .filter(|peer| !peer.is_learner)
        .map(|peer| peer.id)
        .collect();
    let has_entry = |id: &&u64| match running.iter().find(|other| other.id == **id) {
        Some(other) => has_durable_entry(other, node, status.commit),
        None => durable_index_of_stopped
            .get(*id)
            .is_some_and(|last| *last >= status.commit),
    };
    let durable_count = voters.iter().filter(has_entry).count();

    let describe_voter = |id: &u64| match running.iter().find(|other| other.id == *id) {
        Some(running_voter) => format!(
            "{id}: synced {} of {}, term {:?} there",
            running_voter.synced_index,
            running_voter.wal.last_index(),
            running_voter.wal.reader().term(status.commit)
        ),
        None => format!("{id}: down with {:?}", durable_index_of_stopped.get(id)),
    };
    assert!(
        durable_count > voters.len() / 2,
        "member {} commits {} with {durable_count} of {:?}",
        node.id,
        status.commit,
        voters.iter().map(describe_voter).collect::<Vec<_>>()
    );
}

/// Whether `node` has synced the leader's entry at `index` to its log.
fn has_durable_entry(node: &Node, leader: &Node, index: u64) -> bool {
    // Read the log itself, because raft's view of what is durable may lag.
    let own_log = node.wal.reader();
    let leader_log = leader.wal.reader();
    let has_conflicting_entry = match (own_log.term(index), leader_log.term(index)) {
        (Some(own_term), Some(leader_term)) => own_term != leader_term,
        _ => false,
    };
    node.synced_index >= index && !has_conflicting_entry
}
