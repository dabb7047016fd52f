//! The invariants that are checked after each step.

use std::collections::{BTreeMap, BTreeSet};

use checker::Event;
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
    node::{Applied, COMPARE_EVERY, EXPIRY_FLAG, Node},
    world::Time,
};

/// A member's progress since its last start.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    incarnation: u64,
    term: u64,
    commit: u64,
    applied: u64,
    version: Option<Version>,
}

/// What all members have shown so far.
#[derive(Default)]
pub(crate) struct Checks {
    /// The leader of each term.
    pub leaders: BTreeMap<u64, u64>,
    /// The entries that were applied: term and checksum by index.
    pub entries: BTreeMap<u64, (u64, u32)>,
    /// The highest commit index of any member.
    commit: u64,
    progress: BTreeMap<u64, Progress>,
    /// The state at each comparison index, keyed also by the start revision of its hash: the stored hash of a
    /// compaction starts at the previous compaction.
    states: BTreeMap<(u64, i64), String>,
    /// The hashes of compactions, by the revisions that they cover.
    hashes: BTreeMap<(i64, i64), u32>,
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

    /// The last revision.
    pub fn revision(&self) -> i64 {
        self.events_by_revision
            .last_key_value()
            .map_or(1, |(revision, _)| *revision)
    }

    /// All events in order.
    pub fn log(&self) -> Vec<Event> {
        self.events_by_revision
            .values()
            .flatten()
            .cloned()
            .collect()
    }

    /// Runs after each step of a member. `durable` has the last durable index of each member that is down.
    pub fn check_step(
        &mut self,
        node: &Node,
        status: &Status,
        stopped: &BTreeMap<u64, u64>,
        running: &[&Node],
    ) {
        let id = node.id;
        let current = Progress {
            incarnation: node.incarnation,
            term: status.term,
            commit: status.commit,
            applied: node.machine.published().applied.index,
            version: node.machine.published().cluster_version,
        };
        self.versions.extend(current.version);

        let previous = self.progress.insert(id, current).unwrap_or_default();
        if previous.incarnation == current.incarnation {
            assert!(
                current.term >= previous.term && current.commit >= previous.commit,
                "member {id} went back from {previous:?} to {current:?}"
            );
            assert!(
                current.applied >= previous.applied && current.version >= previous.version,
                "member {id} went back from {previous:?} to {current:?}"
            );
        }

        assert!(
            status.applied <= current.applied.max(status.commit)
                && status.commit <= status.last_index,
            "member {id}: {status:?}"
        );

        if status.role == Role::Leader {
            self.check_leader(node, status, &previous, &current);
            if status.commit > self.commit {
                check_durable_on_quorum(node, status, stopped, running);
            }
        }
        self.commit = self.commit.max(status.commit);
    }

    /// A term has one leader, and that leader has all committed entries.
    fn check_leader(
        &mut self,
        node: &Node,
        status: &Status,
        previous: &Progress,
        current: &Progress,
    ) {
        let id = node.id;
        let leader = *self.leaders.entry(current.term).or_insert(id);
        assert_eq!(leader, id, "two leaders in term {}", current.term);
        if previous.term == current.term && previous.incarnation == current.incarnation {
            return;
        }
        assert!(
            status.last_index >= self.commit || status.term < self.newest_term(),
            "member {id} leads term {} up to {}, and {} is committed",
            current.term,
            status.last_index,
            self.commit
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
    pub fn record_revocations(&mut self, requests: Vec<u64>, now: Time) {
        let requests = requests.into_iter();
        self.expiry_decided_at
            .extend(requests.map(|request| (request, now)));
    }

    /// Runs after each batch of entries.
    pub fn check_batch(&mut self, node: &Node, applied: &Applied, now: Time) {
        self.check_entries_and_events(node.id, &applied.entries, &applied.events, now);
        if let Some(hash) = &applied.hash {
            let covered = (hash.compact_revision, hash.revision);
            let before = *self.hashes.entry(covered).or_insert(hash.hash);
            assert_eq!(before, hash.hash, "member {}: {hash:?}", node.id);
        }
        let index = node.machine.published().applied.index;
        if index > 0 && index.is_multiple_of(COMPARE_EVERY) {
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
            if self.last_applied() < entry.index() {
                self.check_lease_expiry(entry, now);
            }
            self.check_entry(id, entry);
        }
        for revision_events in events {
            self.check_events(id, revision_events);
        }
    }

    /// At an index all members apply the same entry.
    fn check_entry(&mut self, id: u64, entry: &Entry) {
        let actual = (entry.term(), crc32c::crc32c(&entry.encode_to_vec()));
        let expected = *self.entries.entry(entry.index()).or_insert(actual);
        let index = entry.index();
        assert_eq!(
            expected, actual,
            "member {id} applied another entry {index}"
        );
    }

    /// A lease must not expire before the deadline of its last renewal. As in etcd, there is one exception: a
    /// revocation names only the ID, so it also removes a lease that was granted meanwhile with the expired lease's ID.
    fn check_lease_expiry(&mut self, entry: &Entry, now: Time) {
        let data = entry.data.clone().unwrap_or_default();
        if entry.r#type() != EntryType::EntryNormal || data.is_empty() {
            return;
        }
        let request = InternalRaftRequest::decode(data).unwrap();
        let id = request.header.unwrap().id;
        let is_expiry = id & EXPIRY_FLAG != 0;
        if let Some(grant) = &request.lease_grant {
            self.granted_at.entry(grant.id).or_insert(now);
        }
        if let Some(revoke) = request.lease_revoke {
            let renewed_until = self.renewed_until.remove(&revoke.id).unwrap_or_default();
            let granted_at = self.granted_at.remove(&revoke.id).unwrap_or_default();
            let targets_this_grant = self
                .expiry_decided_at
                .remove(&id)
                .is_none_or(|decided_at| granted_at < decided_at);
            assert!(
                !is_expiry || renewed_until <= now || !targets_this_grant,
                "lease {} was renewed until {renewed_until}, and ended at {now} by entry {}",
                revoke.id,
                entry.index()
            );
        }
    }

    /// At a revision all members see the same events.
    fn check_events(&mut self, id: u64, events: &RevisionEvents) {
        let actual: Vec<Event> = events.events.iter().map(convert::from_event).collect();
        let revision = events.revision;
        let expected = self
            .events_by_revision
            .entry(revision)
            .or_insert_with(|| actual.clone());
        assert_eq!(*expected, actual, "member {id} at revision {revision}");
    }

    /// At an entry all members have the same state.
    pub fn check_state(&mut self, node: &Node, index: u64) {
        let published = node.machine.published();
        let view = &published.view;
        let hash = view.hash_kv(view.revision()).unwrap();
        let leases: BTreeSet<i64> = node
            .with_leases(|leases| leases.expiries())
            .into_iter()
            .map(|(_, id)| id)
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
        let key = (index, hash.compact_revision);
        let expected = self.states.entry(key).or_insert_with(|| actual.clone());
        assert_eq!(*expected, actual, "member {} at entry {index}", node.id);
    }
}

/// Committed entries are durable on a quorum.
fn check_durable_on_quorum(
    node: &Node,
    status: &Status,
    stopped: &BTreeMap<u64, u64>,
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
        None => stopped.get(*id).is_some_and(|last| *last >= status.commit),
    };
    let durable_count = voters.iter().filter(has_entry).count();

    let describe = |id: &u64| match running.iter().find(|other| other.id == *id) {
        Some(up) => format!(
            "{id}: synced {} of {}, term {:?} there",
            up.synced,
            up.wal.last_index(),
            up.wal.reader().term(status.commit)
        ),
        None => format!("{id}: down with {:?}", stopped.get(id)),
    };
    assert!(
        durable_count > voters.len() / 2,
        "member {} commits {} with {durable_count} of {:?}",
        node.id,
        status.commit,
        voters.iter().map(describe).collect::<Vec<_>>()
    );
}

/// Whether a member has the leader's entry at an index, durably.
fn has_durable_entry(node: &Node, leader: &Node, index: u64) -> bool {
    // Read the log itself: raft's view of durability may lag.
    let own = node.wal.reader();
    let leaders = leader.wal.reader();
    let differs = match (own.term(index), leaders.term(index)) {
        (Some(own), Some(leaders)) => own != leaders,
        _ => false,
    };
    node.synced >= index && !differs
}
