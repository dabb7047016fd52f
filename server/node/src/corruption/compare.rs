//! Pure functions that decide from hashes which members differ, by etcd's rules.

use std::collections::BTreeMap;

use mvcc::KeyValueHash;
use peer::{HashError, MemberHash};

/// The member ID of the alarm when the corrupt members cannot be identified.
pub(super) const WHOLE_CLUSTER: u64 = 0;

/// A peer and its response.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub id: u64,
    pub urls: Vec<String>,
    pub response: Result<MemberHash, HashError>,
}

/// This member's hash, and its current revision at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OwnHash {
    pub hash: KeyValueHash,
    pub current: i64,
}

impl OwnHash {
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
pub(super) fn compare_initial(own: &KeyValueHash, peer: &Peer) -> InitialVerdict {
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
    OwnChanged {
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
            Self::OwnChanged { member, .. }
            | Self::RevisionAhead { member, .. }
            | Self::CompactedAhead { member, .. }
            | Self::Differs { member, .. } => *member,
        }
    }
}

/// Evaluates the leader's check of all keys. `before` is its own hash when it queried the peers. `after` is its hash
/// after it applied all entries committed by then.
pub(super) fn compare_keys(
    leader: u64,
    before: &OwnHash,
    after: &OwnHash,
    peers: &[Peer],
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let old = before.hash;
    let new = after.hash;
    let same_revisions =
        (old.revision, old.compact_revision) == (new.revision, new.compact_revision);
    if same_revisions && old.hash != new.hash {
        findings.push(Finding::OwnChanged {
            member: leader,
            before: old,
            after: new,
        });
    }

    for peer in peers {
        let Ok(response) = peer.response else {
            continue;
        };
        let member = peer.id;
        if response.current > after.current {
            findings.push(Finding::RevisionAhead {
                member,
                own: after.current,
                other: response.current,
            });
        }
        if response.compact_revision > new.compact_revision {
            findings.push(Finding::CompactedAhead {
                member,
                own: new.compact_revision,
                other: response.compact_revision,
            });
        }
        if response.compact_revision == old.compact_revision && response.hash != old.hash {
            findings.push(Finding::Differs {
                member,
                own: old,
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
    peers: &[Peer],
) -> CompactionVerdict {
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

    let members = peers.len() + 1;
    let quorum = members / 2 + 1;
    let majority = groups
        .iter()
        .find(|(_, ids)| ids.len() >= quorum)
        .map(|(hash, _)| *hash);
    if let Some(hash) = majority {
        groups.remove(&hash);
    }

    let alarms = match majority {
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

    fn hash(hash: u32, compact_revision: i64, revision: i64) -> KeyValueHash {
        KeyValueHash {
            hash,
            compact_revision,
            revision,
        }
    }

    fn own(hash: KeyValueHash, current: i64) -> OwnHash {
        OwnHash { hash, current }
    }

    fn peer(id: u64, hash: u32, compact_revision: i64, current: i64) -> Peer {
        Peer {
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

    fn failed(id: u64, error: HashError) -> Peer {
        Peer {
            id,
            urls: Vec::new(),
            response: Err(error),
        }
    }

    #[test]
    fn initial_check_classifies_peer_responses() {
        let own = hash(7, 5, 10);
        let check =
            |peer: Peer, expected| assert_eq!(compare_initial(&own, &peer), expected, "{peer:?}");
        // A peer has an ID, a hash, a compact revision and a current revision.
        check(peer(2, 7, 5, 12), InitialVerdict::Equal);
        // As in etcd, equal hashes pass even if the compact revisions differ.
        check(peer(2, 7, 6, 12), InitialVerdict::Equal);
        check(peer(2, 8, 5, 12), InitialVerdict::Differs);
        check(peer(2, 8, 6, 12), InitialVerdict::OtherCompaction);
        check(
            failed(2, HashError::FutureRevision),
            InitialVerdict::PeerBehind,
        );
        check(
            failed(2, HashError::Compacted),
            InitialVerdict::PeerCompacted,
        );
        check(
            failed(2, HashError::ClusterMismatch),
            InitialVerdict::OtherCluster,
        );
        check(
            failed(2, HashError::NoAnswer(String::new())),
            InitialVerdict::Unreachable,
        );
    }

    #[test]
    fn healthy_members_raise_no_alarm() {
        // The hash 7, compacted at revision 5, at revision 10. A peer has its ID before these three.
        let before = own(hash(7, 5, 10), 10);
        // Requests and a compaction came in between.
        let after = own(hash(9, 6, 14), 14);
        let none = HashError::NoAnswer(String::new());
        let peers = [
            peer(2, 7, 5, 14),
            peer(3, 8, 6, 11),
            peer(4, 8, 4, 10),
            failed(5, none),
            failed(6, HashError::FutureRevision),
        ];
        assert_eq!(compare_keys(LEADER, &before, &after, &peers), []);
        assert_eq!(compare_keys(LEADER, &before, &before, &[]), []);
    }

    #[test]
    fn key_check_finds_differing_members() {
        // The hash 7, compacted at revision 5, at revision 10. A peer has its ID before these three.
        let before = own(hash(7, 5, 10), 10);
        let found = |after: OwnHash, peers: &[Peer]| -> Vec<u64> {
            compare_keys(LEADER, &before, &after, peers)
                .iter()
                .map(Finding::member)
                .collect()
        };
        assert_eq!(found(before, &[peer(2, 8, 5, 10)]), [2]);
        assert_eq!(found(before, &[peer(2, 7, 5, 11)]), [2]);
        assert_eq!(found(before, &[peer(2, 8, 6, 10)]), [2]);
        // The leader's own finding comes first, then all findings of each member.
        let changed = own(hash(8, 5, 10), 10);
        let peers = [peer(2, 7, 5, 10), peer(3, 9, 5, 11)];
        assert_eq!(found(changed, &peers), [LEADER, 3, 3]);
        assert!(found(own(hash(8, 5, 11), 11), &peers[..1]).is_empty());
    }

    #[test]
    fn compaction_check_needs_every_hash() {
        let own = hash(7, 5, 10);
        let agreeing = |id| peer(id, 7, 5, 12);
        let judge = |peers: &[Peer]| compare_compaction(LEADER, &own, peers);
        assert_eq!(
            judge(&[agreeing(2), agreeing(3)]),
            CompactionVerdict::Agreed
        );
        // One member has another compact revision, and one returns no hash.
        let other = peer(2, 9, 4, 12);
        let none = failed(3, HashError::Compacted);
        let incomplete = CompactionVerdict::Incomplete { compared: 0 };
        assert_eq!(judge(&[other.clone(), none.clone()]), incomplete);
        let incomplete = CompactionVerdict::Incomplete { compared: 1 };
        assert_eq!(judge(&[agreeing(2), none]), incomplete);
    }

    #[test]
    fn a_majority_identifies_the_corrupt_members() {
        let own = hash(7, 5, 10);
        let check = |peers: &[Peer], expected: &[u64], hashes: &[u32]| {
            let CompactionVerdict::Differ { alarms, groups } =
                compare_compaction(LEADER, &own, peers)
            else {
                panic!("{peers:?}");
            };
            assert_eq!(alarms, expected, "{peers:?}");
            let found: Vec<u32> = groups.iter().map(|(hash, _)| *hash).collect();
            assert_eq!(found, hashes, "{peers:?}");
        };

        // Each check has the peers, the members that get an alarm, and the hashes outside the majority.
        let with_hash = |id, hash| peer(id, hash, 5, 12);
        let unreachable = |id| failed(id, HashError::NoAnswer(String::new()));
        check(&[with_hash(2, 7), with_hash(3, 8)], &[3], &[8]);
        // The leader itself.
        check(&[with_hash(2, 8), with_hash(3, 8)], &[LEADER], &[7]);
        check(&[with_hash(2, 8)], &[WHOLE_CLUSTER], &[7, 8]);
        check(
            &[with_hash(2, 8), with_hash(3, 9)],
            &[WHOLE_CLUSTER],
            &[7, 8, 9],
        );
        // Members that cannot be compared count for the quorum, and not for a side.
        check(
            &[with_hash(2, 8), unreachable(3)],
            &[WHOLE_CLUSTER],
            &[7, 8],
        );
        let five = [
            with_hash(2, 7),
            with_hash(3, 7),
            with_hash(4, 8),
            with_hash(5, 9),
        ];
        check(&five, &[4, 5], &[8, 9]);
    }
}
