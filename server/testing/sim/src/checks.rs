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
struct Mark {
    life: u64,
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
    marks: BTreeMap<u64, Mark>,
    /// The state at each comparison index, keyed also by the start revision of its hash: the stored hash of a
    /// compaction starts at the previous compaction.
    states: BTreeMap<(u64, i64), String>,
    /// The hashes of compactions, by the revisions that they cover.
    hashes: BTreeMap<(i64, i64), u32>,
    /// All events, by their revisions.
    truth: BTreeMap<i64, Vec<Event>>,
    /// The versions that the cluster has had.
    pub versions: BTreeSet<Version>,
    /// The earliest allowed expiry of each renewed lease.
    kept: BTreeMap<i64, Time>,
    /// The grant time of each live lease.
    granted: BTreeMap<i64, Time>,
    /// When a leader found a lease expired by its clock, by the ID of the revocation request.
    decided: BTreeMap<u64, Time>,
}

impl Checks {
    /// The last index that any member applied.
    pub fn last_applied(&self) -> u64 {
        self.entries.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// The last revision.
    pub fn revision(&self) -> i64 {
        self.truth.last_key_value().map_or(1, |(of, _)| *of)
    }

    /// All events in order.
    pub fn log(&self) -> Vec<Event> {
        self.truth.values().flatten().cloned().collect()
    }

    /// Runs after each step of a member. `durable` has the last durable index of each member that is down.
    pub fn step(
        &mut self,
        node: &Node,
        status: &Status,
        others: &BTreeMap<u64, u64>,
        ups: &[&Node],
    ) {
        let id = node.id;
        let now = Mark {
            life: node.life,
            term: status.term,
            commit: status.commit,
            applied: node.machine.published().applied.index,
            version: node.machine.published().cluster_version,
        };
        self.versions.extend(now.version);
        let before = self.marks.insert(id, now).unwrap_or_default();
        if before.life == now.life {
            assert!(
                now.term >= before.term && now.commit >= before.commit,
                "member {id} went back from {before:?} to {now:?}"
            );
            assert!(
                now.applied >= before.applied && now.version >= before.version,
                "member {id} went back from {before:?} to {now:?}"
            );
        }
        assert!(
            status.applied <= now.applied.max(status.commit) && status.commit <= status.last_index,
            "member {id}: {status:?}"
        );
        if status.role == Role::Leader {
            self.leader(node, status, &before, &now);
            if status.commit > self.commit {
                on_quorum(node, status, others, ups);
            }
        }
        self.commit = self.commit.max(status.commit);
    }

    /// A term has one leader, and that leader has all committed entries.
    fn leader(&mut self, node: &Node, status: &Status, before: &Mark, now: &Mark) {
        let id = node.id;
        let leader = *self.leaders.entry(now.term).or_insert(id);
        assert_eq!(leader, id, "two leaders in term {}", now.term);
        if before.term == now.term && before.life == now.life {
            return;
        }
        assert!(
            status.last_index >= self.commit || status.term < self.newest_term(),
            "member {id} leads term {} up to {}, and {} is committed",
            now.term,
            status.last_index,
            self.commit
        );
    }

    fn newest_term(&self) -> u64 {
        self.leaders.last_key_value().map_or(0, |(term, _)| *term)
    }

    /// Records a renewal: the lease must not expire before `until`.
    pub fn record_renewal(&mut self, lease: i64, until: Time) {
        self.kept.insert(lease, until);
    }

    /// Records the requests with which a leader revokes expired leases.
    pub fn record_revocations(&mut self, requests: Vec<u64>, now: Time) {
        let requests = requests.into_iter();
        self.decided.extend(requests.map(|request| (request, now)));
    }

    /// Runs after each batch of entries.
    pub fn applied_batch(&mut self, node: &Node, applied: &Applied, now: Time) {
        self.entries_and_events(node.id, &applied.entries, &applied.events, now);
        if let Some(hash) = &applied.hash {
            let covered = (hash.compact_revision, hash.revision);
            let before = *self.hashes.entry(covered).or_insert(hash.hash);
            assert_eq!(before, hash.hash, "member {}: {hash:?}", node.id);
        }
        let index = node.machine.published().applied.index;
        if index > 0 && index.is_multiple_of(COMPARE_EVERY) {
            self.compare(node, index);
        }
    }

    /// Checks the entries and events that a member has applied.
    pub fn entries_and_events(
        &mut self,
        id: u64,
        entries: &[Entry],
        events: &[RevisionEvents],
        now: Time,
    ) {
        for entry in entries {
            if self.last_applied() < entry.index() {
                self.lease_end(entry, now);
            }
            self.entry(id, entry);
        }
        for events in events {
            self.events(id, events);
        }
    }

    /// At an index all members apply the same entry.
    fn entry(&mut self, id: u64, entry: &Entry) {
        let own = (entry.term(), crc32c::crc32c(&entry.encode_to_vec()));
        let before = *self.entries.entry(entry.index()).or_insert(own);
        let index = entry.index();
        assert_eq!(before, own, "member {id} applied another entry {index}");
    }

    /// A lease must not expire before the deadline of its last renewal. As in etcd, there is one exception: a
    /// revocation names only the ID, so it also removes a lease that was granted meanwhile with the expired lease's ID.
    fn lease_end(&mut self, entry: &Entry, now: Time) {
        let data = entry.data.clone().unwrap_or_default();
        if entry.r#type() != EntryType::EntryNormal || data.is_empty() {
            return;
        }
        let request = InternalRaftRequest::decode(data).unwrap();
        let id = request.header.unwrap().id;
        let by_clock = id & EXPIRY_FLAG != 0;
        if let Some(grant) = &request.lease_grant {
            self.granted.entry(grant.id).or_insert(now);
        }
        if let Some(revoke) = request.lease_revoke {
            let kept = self.kept.remove(&revoke.id).unwrap_or_default();
            let granted = self.granted.remove(&revoke.id).unwrap_or_default();
            let is_meant = self.decided.remove(&id).is_none_or(|at| granted < at);
            assert!(
                !by_clock || kept <= now || !is_meant,
                "lease {} was renewed until {kept}, and ended at {now} by entry {}",
                revoke.id,
                entry.index()
            );
        }
    }

    /// At a revision all members see the same events.
    fn events(&mut self, id: u64, events: &RevisionEvents) {
        let own: Vec<Event> = events.events.iter().map(convert::of_event).collect();
        let revision = events.revision;
        let before = self.truth.entry(revision).or_insert_with(|| own.clone());
        assert_eq!(*before, own, "member {id} at revision {revision}");
    }

    /// At an entry all members have the same state.
    pub fn compare(&mut self, node: &Node, index: u64) {
        let published = node.machine.published();
        let view = &published.view;
        let hash = view.hash_kv(view.revision()).unwrap();
        let leases = node.with_leases(|leases| leases.expiries());
        let leases: BTreeSet<i64> = leases.into_iter().map(|(_, id)| id).collect();
        let own = format!(
            "hash {}, revision {}, compacted {}, keys {}, leases {leases:?}, members {:?}, {:?}",
            hash.hash,
            view.revision(),
            view.compact_revision(),
            view.key_count(),
            published.members,
            published.cluster_version
        );
        let at = (index, hash.compact_revision);
        let before = self.states.entry(at).or_insert_with(|| own.clone());
        assert_eq!(*before, own, "member {} at entry {index}", node.id);
    }
}

/// Committed entries are durable on a quorum.
fn on_quorum(node: &Node, status: &Status, others: &BTreeMap<u64, u64>, ups: &[&Node]) {
    let voters = status.peers.iter().filter(|peer| !peer.is_learner);
    let voters: Vec<u64> = voters.map(|peer| peer.id).collect();
    let holds = |id: &&u64| match ups.iter().find(|other| other.id == **id) {
        Some(other) => has_durable_entry(other, node, status.commit),
        None => others.get(*id).is_some_and(|last| *last >= status.commit),
    };
    let have = voters.iter().filter(holds).count();
    let describe = |id: &u64| match ups.iter().find(|other| other.id == *id) {
        Some(up) => format!(
            "{id}: synced {} of {}, term {:?} there",
            up.synced,
            up.wal.last_index(),
            up.wal.reader().term(status.commit)
        ),
        None => format!("{id}: down with {:?}", others.get(id)),
    };
    assert!(
        have > voters.len() / 2,
        "member {} commits {} with {have} of {:?}",
        node.id,
        status.commit,
        voters.iter().map(describe).collect::<Vec<_>>()
    );
}

/// Whether a member has the leader's entry at an index, durably.
fn has_durable_entry(node: &Node, leader: &Node, index: u64) -> bool {
    // Read the log itself: raft's view of durability may lag.
    let (own, leaders) = (node.wal.reader(), leader.wal.reader());
    let differs = match (own.term(index), leaders.term(index)) {
        (Some(own), Some(leaders)) => own != leaders,
        _ => false,
    };
    node.synced >= index && !differs
}
