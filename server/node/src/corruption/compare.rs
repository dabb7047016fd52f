//! Pure functions that decide from hashes which members differ, by etcd's rules.

use std::collections::BTreeMap;

use mvcc::KeyValueHash;
use peer::{HashError, MemberHash};

/// The member ID of the alarm when the corrupt members cannot be identified.
pub(super) const WHOLE_CLUSTER: u64 = 0;

/// A peer and its response.
#[derive(Clone, Debug)]
pub(super) struct PeerHash {
    pub id: u64,
    pub urls: Vec<String>,
    pub response: Result<MemberHash, HashError>,
}

/// This member's hash, and its current revision at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaderHash {
    pub hash: KeyValueHash,
    pub current: i64,
}

impl LeaderHash {
    pub fn new(hash: MemberHash) -> Self {
        Self {
            current: hash.current,
            hash: KeyValueHash {
                hash: hash.hash,
                compact_revision: hash.compact_revision,
                revision: hash.revision,
            },
        }
    }
}

/// The result of the initial check against one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InitialVerdict {
    Equal,
    /// The same history with different contents: one of the two is corrupt.
    Differs,
    /// The compact revisions differ, so the hashes cannot be compared.
    OtherCompaction,
    /// The peer has not reached the revision.
    PeerBehind,
    /// The peer has compacted the revision.
    PeerCompacted,
    /// The peer belongs to another cluster.
    OtherCluster,
    /// The peer does not respond.
    Unreachable,
}

/// Compares a starting member with a peer.
pub(super) fn compare_initial(own: &KeyValueHash, peer: &PeerHash) -> InitialVerdict {
    match &peer.response {
        Ok(other) if other.hash == own.hash => InitialVerdict::Equal,
        Ok(other) if other.compact_revision == own.compact_revision => InitialVerdict::Differs,
        Ok(_) => InitialVerdict::OtherCompaction,
        Err(HashError::FutureRevision) => InitialVerdict::PeerBehind,
        Err(HashError::Compacted) => InitialVerdict::PeerCompacted,
        Err(HashError::ClusterMismatch) => InitialVerdict::OtherCluster,
        Err(HashError::NoAnswer(_)) => InitialVerdict::Unreachable,
    }
}

/// An inconsistency that the leader found. A healthy cluster has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// The leader's own hash changed for the same revisions.
    LeaderHashChanged {
        member: u64,
        before: KeyValueHash,
        after: KeyValueHash,
    },
    /// A member has revisions that the leader never made.
    RevisionAhead { member: u64, own: i64, other: i64 },
    /// A member has compacted further than the leader.
    CompactedAhead { member: u64, own: i64, other: i64 },
    /// A member has different contents.
    Differs {
        member: u64,
        own: KeyValueHash,
        other: MemberHash,
    },
}

impl Finding {
    /// The member to raise the alarm for.
    pub fn member(&self) -> u64 {
        match self {
            Self::LeaderHashChanged { member, .. }
            | Self::RevisionAhead { member, .. }
            | Self::CompactedAhead { member, .. }
            | Self::Differs { member, .. } => *member,
        }
    }
}

/// Evaluates the leader's check of all keys. `before` is its own hash when it queried the peers. `after` is its hash
/// after their responses arrived and it caught up with all committed entries.
pub(super) fn compare_keys(
    leader: u64,
    before: &LeaderHash,
    after: &LeaderHash,
    peers: &[PeerHash],
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let hash_before = before.hash;
    let hash_after = after.hash;
    let same_revisions = hash_before.revision == hash_after.revision
        && hash_before.compact_revision == hash_after.compact_revision;
    if same_revisions && hash_before.hash != hash_after.hash {
        findings.push(Finding::LeaderHashChanged {
            member: leader,
            before: hash_before,
            after: hash_after,
        });
    }

    for peer in peers {
        let Ok(response) = peer.response else {
            continue;
        };
        let member = peer.id;
        // The leader had caught up at `after`, so no healthy peer can be further. The peers hashed the revision of
        // `before`, so their hashes are compared with that one.
        if response.current > after.current {
            findings.push(Finding::RevisionAhead {
                member,
                own: after.current,
                other: response.current,
            });
        }
        if response.compact_revision > hash_after.compact_revision {
            findings.push(Finding::CompactedAhead {
                member,
                own: hash_after.compact_revision,
                other: response.compact_revision,
            });
        }
        if response.compact_revision == hash_before.compact_revision
            && response.hash != hash_before.hash
        {
            findings.push(Finding::Differs {
                member,
                own: hash_before,
                other: response,
            });
        }
    }
    findings
}

/// The result of checking one compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CompactionVerdict {
    /// All members have the same hash.
    Agreed,
    /// The compared members agree, but some members could not be compared.
    Incomplete { compared: usize },
    /// The hashes differ.
    Differ {
        /// The members to raise alarms for: all outside the majority, or [`WHOLE_CLUSTER`].
        alarms: Vec<u64>,
        /// The hashes that differ from the majority's, with their members.
        groups: Vec<(u32, Vec<u64>)>,
    },
}

/// Evaluates the members' stored hashes of one compaction.
pub(super) fn compare_compaction(
    leader: u64,
    own: &KeyValueHash,
    peers: &[PeerHash],
) -> CompactionVerdict {
    // The IDs of the members, grouped by their hash.
    let mut groups = BTreeMap::from([(own.hash, vec![leader])]);
    let mut compared = 0;
    for peer in peers {
        let Ok(response) = peer.response else {
            continue;
        };
        // Hashes that start at different compact revisions are not comparable.
        if response.compact_revision == own.compact_revision {
            compared += 1;
            groups.entry(response.hash).or_default().push(peer.id);
        }
    }

    if groups.len() == 1 {
        return if compared == peers.len() {
            CompactionVerdict::Agreed
        } else {
            CompactionVerdict::Incomplete { compared }
        };
    }

    let member_count = peers.len() + 1;
    let quorum = member_count / 2 + 1;
    let majority_hash = groups
        .iter()
        .find(|(_, ids)| ids.len() >= quorum)
        .map(|(hash, _)| *hash);
    if let Some(hash) = majority_hash {
        groups.remove(&hash);
    }

    let alarms = match majority_hash {
        Some(_) => groups.values().flatten().copied().collect(),
        None => vec![WHOLE_CLUSTER],
    };
    CompactionVerdict::Differ {
        alarms,
        groups: groups.into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const LEADER: u64 = 1;

    fn kv_hash(hash: u32, compact_revision: i64, revision: i64) -> KeyValueHash {
        KeyValueHash {
            hash,
            compact_revision,
            revision,
        }
    }

    fn own_hash(hash: KeyValueHash, current: i64) -> LeaderHash {
        LeaderHash { hash, current }
    }

    fn peer(id: u64, hash: u32, compact_revision: i64, current: i64) -> PeerHash {
        PeerHash {
            id,
            urls: Vec::new(),
            response: Ok(MemberHash {
                current,
                hash,
                compact_revision,
                revision: 10,
            }),
        }
    }

    fn failed_peer(id: u64, error: HashError) -> PeerHash {
        PeerHash {
            id,
            urls: Vec::new(),
            response: Err(error),
        }
    }

    #[test]
    fn initial_check_classifies_peer_responses() {
        // Arguments: kv_hash(hash, compact revision, hashed revision).
        let own = kv_hash(7, 5, 10);
        let check = |peer: PeerHash, expected| {
            assert_eq!(compare_initial(&own, &peer), expected, "{peer:?}")
        };
        // Arguments: peer(ID, hash, compact revision, current revision).
        check(peer(2, 7, 5, 12), InitialVerdict::Equal);
        // As in etcd, equal hashes pass even if the compact revisions differ.
        check(peer(2, 7, 6, 12), InitialVerdict::Equal);
        check(peer(2, 8, 5, 12), InitialVerdict::Differs);
        check(peer(2, 8, 6, 12), InitialVerdict::OtherCompaction);
        check(
            failed_peer(2, HashError::FutureRevision),
            InitialVerdict::PeerBehind,
        );
        check(
            failed_peer(2, HashError::Compacted),
            InitialVerdict::PeerCompacted,
        );
        check(
            failed_peer(2, HashError::ClusterMismatch),
            InitialVerdict::OtherCluster,
        );
        check(
            failed_peer(2, HashError::NoAnswer(String::new())),
            InitialVerdict::Unreachable,
        );
    }

    #[test]
    fn healthy_members_raise_no_alarm() {
        // Arguments: kv_hash(hash, compact revision, hashed revision), then the leader's current revision.
        let before = own_hash(kv_hash(7, 5, 10), 10);
        // Requests and a compaction were applied during the check.
        let after = own_hash(kv_hash(9, 6, 14), 14);
        let no_answer = HashError::NoAnswer(String::new());
        // Arguments: peer(ID, hash, compact revision, current revision). The hashes of peers 3 and 4 are not
        // comparable, because their compact revisions differ from the 5 in `before`.
        let peers = [
            peer(2, 7, 5, 14),
            peer(3, 8, 6, 11),
            peer(4, 8, 4, 10),
            failed_peer(5, no_answer),
            failed_peer(6, HashError::FutureRevision),
        ];
        assert_eq!(compare_keys(LEADER, &before, &after, &peers), []);
        assert_eq!(compare_keys(LEADER, &before, &before, &[]), []);
    }

    #[test]
    fn key_check_finds_differing_members() {
        // The leader has hash 7, compact revision 5 and current revision 10.
        let before = own_hash(kv_hash(7, 5, 10), 10);
        let flagged_members = |after: LeaderHash, peers: &[PeerHash]| -> Vec<u64> {
            compare_keys(LEADER, &before, &after, peers)
                .iter()
                .map(Finding::member)
                .collect()
        };
        // Arguments: peer(ID, hash, compact revision, current revision). Member 2 is flagged for another hash, for a
        // revision ahead of the leader's, and for a compaction ahead of the leader's.
        assert_eq!(flagged_members(before, &[peer(2, 8, 5, 10)]), [2]);
        assert_eq!(flagged_members(before, &[peer(2, 7, 5, 11)]), [2]);
        assert_eq!(flagged_members(before, &[peer(2, 8, 6, 10)]), [2]);
        // The leader's own finding comes first. Member 3 is flagged twice: for its revision and for its hash.
        let changed = own_hash(kv_hash(8, 5, 10), 10);
        let peers = [peer(2, 7, 5, 10), peer(3, 9, 5, 11)];
        assert_eq!(flagged_members(changed, &peers), [LEADER, 3, 3]);
        // The leader's hash may change together with its revision.
        assert!(flagged_members(own_hash(kv_hash(8, 5, 11), 11), &peers[..1]).is_empty());
    }

    #[test]
    fn compaction_check_needs_every_hash() {
        // The leader and the agreeing peers have hash 7 at compact revision 5.
        let own = kv_hash(7, 5, 10);
        let agreeing = |id| peer(id, 7, 5, 12);
        let verdict_for = |peers: &[PeerHash]| compare_compaction(LEADER, &own, peers);
        assert_eq!(
            verdict_for(&[agreeing(2), agreeing(3)]),
            CompactionVerdict::Agreed
        );
        // One member has another compact revision, and one returns no hash.
        let other_compaction = peer(2, 9, 4, 12);
        let without_hash = failed_peer(3, HashError::Compacted);
        let incomplete = CompactionVerdict::Incomplete { compared: 0 };
        assert_eq!(
            verdict_for(&[other_compaction.clone(), without_hash.clone()]),
            incomplete
        );
        let incomplete = CompactionVerdict::Incomplete { compared: 1 };
        assert_eq!(verdict_for(&[agreeing(2), without_hash]), incomplete);
    }

    #[test]
    fn a_majority_identifies_the_corrupt_members() {
        // The leader has hash 7.
        let own = kv_hash(7, 5, 10);
        let check =
            |peers: &[PeerHash], expected_alarms: &[u64], expected_minority_hashes: &[u32]| {
                let CompactionVerdict::Differ { alarms, groups } =
                    compare_compaction(LEADER, &own, peers)
                else {
                    panic!("{peers:?}");
                };
                assert_eq!(alarms, expected_alarms, "{peers:?}");
                let minority_hashes: Vec<u32> = groups.iter().map(|(hash, _)| *hash).collect();
                assert_eq!(minority_hashes, expected_minority_hashes, "{peers:?}");
            };

        // Arguments: check(peers, IDs of the members that get an alarm, hashes outside the majority). The leader has
        // hash 7.
        let (compact_revision, current_revision) = (5, 12);
        let with_hash = |id, hash| peer(id, hash, compact_revision, current_revision);
        let unreachable = |id| failed_peer(id, HashError::NoAnswer(String::new()));
        check(&[with_hash(2, 7), with_hash(3, 8)], &[3], &[8]);
        // Both peers agree on hash 8, so the leader with its hash 7 is the corrupt member.
        check(&[with_hash(2, 8), with_hash(3, 8)], &[LEADER], &[7]);
        // Without a majority, the alarm is for the whole cluster.
        check(&[with_hash(2, 8)], &[WHOLE_CLUSTER], &[7, 8]);
        check(
            &[with_hash(2, 8), with_hash(3, 9)],
            &[WHOLE_CLUSTER],
            &[7, 8, 9],
        );
        // An unreachable member counts for the size of the majority, but supports neither hash.
        check(
            &[with_hash(2, 8), unreachable(3)],
            &[WHOLE_CLUSTER],
            &[7, 8],
        );
        // The leader and two peers are a majority of five.
        let four_peers = [
            with_hash(2, 7),
            with_hash(3, 7),
            with_hash(4, 8),
            with_hash(5, 9),
        ];
        check(&four_peers, &[4, 5], &[8, 9]);
    }
}
