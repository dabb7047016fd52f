//! `--force-new-cluster`: turns a surviving member into a cluster of one, as etcd does.

use std::collections::BTreeSet;

use anyhow::Context;
use prost::Message;
use proto::raftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState};
use state::{Member, members};
use tracing::{info, warn};
use wal::{OsVfs, Reader, Wal};

/// Bytes of entries that are read at once.
const READ_BYTES: usize = 8 << 20;

/// The member's state and WAL before the new cluster is forced.
pub(crate) struct LocalState<'a> {
    /// This member. Its peer URLs are used if the membership does not include it.
    pub own: Member,
    /// Whether this member was removed from its cluster.
    pub is_removed: bool,
    /// The voters and learners as of entry `applied`.
    pub conf_state: &'a ConfState,
    /// The last entry in the state.
    pub applied: u64,
    /// Term and commit index from the WAL.
    pub hard_state: HardState,
    /// Whether uncommitted entries are kept, as the operator's record requires. The last acknowledged writes are often
    /// in the WAL but not yet known to be committed. etcd's flag discards them.
    pub keeps_uncommitted: bool,
}

/// The member cannot form a cluster by itself. Its WAL is unchanged.
#[derive(Debug, thiserror::Error)]
#[error("--force-new-cluster: {0}")]
pub(crate) struct CannotForce(&'static str);

/// Makes this member the only one. Entries not known to be committed are discarded, unless
/// [`LocalState::keeps_uncommitted`] is set. Entries that count as committed then remove the other members.
///
/// Both steps are one durable write. A crash can leave a part of it, which does not count as committed. Starting with
/// the same flag repeats the write.
///
/// Returns whether the WAL changed. The caller must then reopen it.
///
/// # Errors
/// [`CannotForce`] for a learner, a removed member, or a member without data. Otherwise the WAL could not be read or written.
pub(crate) fn restart_alone(wal: &mut Wal<OsVfs>, local: &LocalState<'_>) -> anyhow::Result<bool> {
    // The commit index is written without its own sync. Every applied entry was committed.
    let known_commit = local.hard_state.commit().max(local.applied);
    let commit = if local.keeps_uncommitted {
        wal.last_index()
    } else {
        known_commit
    };

    let members = members_at(&wal.reader(), local, commit)?;
    let own = local.own.id;
    let obstacle = if local.is_removed || members.removed.contains(&own) {
        Some(
            "this member was removed from its cluster, and an ID never comes back. Force a member \
             that was not, or restore a snapshot with 'etcdutl snapshot restore'",
        )
    } else if commit == 0 || members.all.is_empty() {
        Some("this member has received nothing of its cluster yet; force one that has data")
    } else if members.learners.contains(&own) {
        Some(
            "this member is a learner and has no vote; force a voter, or restore a snapshot with \
             'etcdutl snapshot restore'",
        )
    } else {
        None
    };
    if let Some(reason) = obstacle {
        return Err(CannotForce(reason).into());
    }

    let mut changes = Vec::new();
    // Add this member first: there must be a voter at each step.
    if !members.all.contains(&own) {
        changes.push(members::add(0, &local.own));
    }
    let others = members.all.iter().filter(|&&id| id != own);
    changes.extend(others.map(|&id| members::remove(0, id)));

    let term = local.hard_state.term();
    let mut entries: Vec<Entry> = (commit + 1..)
        .zip(&changes)
        .map(|(index, change)| Entry {
            r#type: Some(EntryType::EntryConfChange as i32),
            term: Some(term),
            index: Some(index),
            data: Some(change.encode_to_vec().into()),
        })
        .collect();

    let discarded = wal.last_index().saturating_sub(commit);
    if entries.is_empty() {
        if wal.last_index() == known_commit {
            return Ok(false);
        }
        // An empty entry overwrites the discarded entries, or carries the commit index for the kept ones. A crash may
        // have left the removals uncommitted, and committing them would need the votes of members that no longer run.
        entries.push(Entry {
            r#type: Some(EntryType::EntryNormal as i32),
            term: Some(term),
            index: Some(commit + 1),
            data: None,
        });
    }

    let hard_state = HardState {
        commit: Some(commit + entries.len() as u64),
        ..local.hard_state
    };
    if discarded > 0 {
        warn!(
            after = commit,
            discarded, "discarding uncommitted WAL entries"
        );
    }

    wal.append(&entries, Some(&hard_state), true)
        .context("could not write the entries that force a new cluster")?;
    info!(
        removed = format_other_ids(&members.all, own),
        commit_index = hard_state.commit(),
        "forcing restart member"
    );
    Ok(true)
}

fn format_other_ids(all: &BTreeSet<u64>, own: u64) -> String {
    let others: Vec<String> = all
        .iter()
        .filter(|&&id| id != own)
        .map(|id| format!("{id:x}"))
        .collect();
    others.join(",")
}

/// Members at an entry of the log.
struct Members {
    all: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    /// Members that are removed by unapplied entries.
    removed: BTreeSet<u64>,
}

/// The membership at index `commit`: that of the state, plus the later changes.
fn members_at(
    reader: &Reader<OsVfs>,
    local: &LocalState<'_>,
    commit: u64,
) -> anyhow::Result<Members> {
    let state = local.conf_state;
    let learners: BTreeSet<u64> = state.learners.iter().copied().collect();
    let mut members = Members {
        all: state
            .voters
            .iter()
            .copied()
            .chain(learners.clone())
            .collect(),
        learners,
        removed: BTreeSet::new(),
    };

    let mut next = local.applied + 1;
    while next <= commit {
        let entries = reader
            .read(next, commit + 1, READ_BYTES)
            .context("could not read the log")?;
        let Some(last) = entries.last().and_then(|entry| entry.index) else {
            break;
        };
        for entry in &entries {
            if entry.r#type == Some(EntryType::EntryConfChange as i32) {
                let change = ConfChange::decode(entry.data.clone().unwrap_or_default())
                    .context("could not decode a change of the members")?;
                members.apply_change(&change);
            }
        }
        next = last + 1;
    }
    Ok(members)
}

impl Members {
    fn apply_change(&mut self, change: &ConfChange) {
        let id = change.node_id();
        match change.r#type() {
            ConfChangeType::ConfChangeAddNode => {
                self.all.insert(id);
                self.learners.remove(&id);
            }
            ConfChangeType::ConfChangeAddLearnerNode => {
                self.all.insert(id);
                self.learners.insert(id);
            }
            ConfChangeType::ConfChangeRemoveNode => {
                self.all.remove(&id);
                self.learners.remove(&id);
                self.removed.insert(id);
            }
            ConfChangeType::ConfChangeUpdateNode => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use wal::{Metadata, Options};

    use super::*;

    const OWN: u64 = 1;

    fn change(index: u64, term: u64, change: &ConfChange) -> Entry {
        Entry {
            r#type: Some(EntryType::EntryConfChange as i32),
            term: Some(term),
            index: Some(index),
            data: Some(change.encode_to_vec().into()),
        }
    }

    fn member(id: u64) -> Member {
        Member {
            id,
            peer_urls: vec![format!("http://127.0.0.1:{id}")],
            ..Member::default()
        }
    }

    /// A WAL with three initial members, and an uncommitted entry that adds a fourth.
    fn create_wal(folder: &std::path::Path) -> (Arc<OsVfs>, Wal<OsVfs>) {
        let vfs = Arc::new(OsVfs::new());
        let metadata = Metadata {
            node_id: OWN,
            cluster_id: 9,
        };
        let mut wal = Wal::create(Arc::clone(&vfs), folder, metadata, Options::default()).unwrap();
        let initial_members: Vec<Member> = (1..=3).map(member).collect();
        let mut entries: Vec<Entry> = (1..)
            .zip(members::bootstrap_changes(&initial_members))
            .map(|(index, found)| change(index, 1, &found))
            .collect();
        entries.push(change(4, 2, &members::add(7, &member(4))));
        let state = HardState {
            term: Some(2),
            vote: Some(2),
            commit: Some(3),
        };
        wal.append(&entries, Some(&state), true).unwrap();
        (vfs, wal)
    }

    fn local_state(conf_state: &ConfState, applied: u64) -> LocalState<'_> {
        LocalState {
            own: member(OWN),
            is_removed: false,
            conf_state,
            applied,
            hard_state: HardState {
                term: Some(2),
                vote: Some(2),
                commit: Some(3),
            },
            keeps_uncommitted: false,
        }
    }

    fn member_ids_at(wal: &Wal<OsVfs>, commit: u64) -> Vec<u64> {
        let no_members = ConfState::default();
        members_at(&wal.reader(), &local_state(&no_members, 0), commit)
            .unwrap()
            .all
            .into_iter()
            .collect()
    }

    #[test]
    fn removes_others_and_discards_uncommitted_entries() {
        let folder = tempfile::tempdir().unwrap();
        let (vfs, mut wal) = create_wal(&folder.path().join("wal"));
        let no_members = ConfState::default();
        assert!(restart_alone(&mut wal, &local_state(&no_members, 0)).unwrap());
        drop(wal);
        let dir = folder.path().join("wal");
        let (mut wal, recovered) = Wal::open(vfs, &dir, 0, Options::default()).unwrap();
        assert_eq!(wal.last_index(), 5);
        assert_eq!(recovered.hard_state.commit(), 5);
        assert_eq!(member_ids_at(&wal, 5), [OWN]);
        // The second time there is nothing to do.
        let again = LocalState {
            hard_state: recovered.hard_state,
            ..local_state(&no_members, 0)
        };
        assert!(!restart_alone(&mut wal, &again).unwrap());
    }

    #[test]
    fn operator_keeps_uncommitted_entries() {
        let folder = tempfile::tempdir().unwrap();
        let (_, mut wal) = create_wal(&folder.path().join("wal"));
        let no_members = ConfState::default();
        let local = LocalState {
            keeps_uncommitted: true,
            ..local_state(&no_members, 0)
        };
        assert!(restart_alone(&mut wal, &local).unwrap());
        // The fourth entry, which is not known to be committed, and three removals.
        assert_eq!(wal.last_index(), 7);
        assert_eq!(member_ids_at(&wal, 4), [1, 2, 3, 4]);
        assert_eq!(member_ids_at(&wal, 7), [OWN]);
    }

    /// A power cut may tear the write between its entries and its hard state.
    #[test]
    fn retry_commits_removals_of_torn_write() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("wal");
        let (vfs, mut wal) = create_wal(&dir);
        // Entries 5 to 7 remove the members 2 to 4.
        let removals: Vec<Entry> = (5..)
            .zip(2..=4)
            .map(|(index, id)| change(index, 2, &members::remove(0, id)))
            .collect();
        wal.append(&removals, None, true).unwrap();
        let no_members = ConfState::default();
        let torn = LocalState {
            keeps_uncommitted: true,
            ..local_state(&no_members, 0)
        };
        assert!(restart_alone(&mut wal, &torn).unwrap());
        drop(wal);
        let (wal, recovered) = Wal::open(vfs, &dir, 0, Options::default()).unwrap();
        assert_eq!((wal.last_index(), recovered.hard_state.commit()), (8, 8));
        assert_eq!(member_ids_at(&wal, 8), [OWN]);
    }

    /// The applied index may be ahead of the WAL's commit index, which has no sync of its own.
    #[test]
    fn applied_entries_count_as_committed() {
        let folder = tempfile::tempdir().unwrap();
        let (_, mut wal) = create_wal(&folder.path().join("wal"));
        let state = ConfState {
            voters: vec![1, 2, 3, 4],
            ..ConfState::default()
        };
        assert!(restart_alone(&mut wal, &local_state(&state, 4)).unwrap());
        assert_eq!(wal.last_index(), 7);
        assert_eq!(member_ids_at(&wal, 7), [OWN]);
    }

    #[test]
    fn empty_entry_overwrites_single_members_tail() {
        let folder = tempfile::tempdir().unwrap();
        let (_, mut wal) = create_wal(&folder.path().join("wal"));
        let state = ConfState {
            voters: vec![OWN],
            ..ConfState::default()
        };
        assert!(restart_alone(&mut wal, &local_state(&state, 3)).unwrap());
        assert_eq!(wal.last_index(), 4);
        let entry = wal.reader().read(4, 5, 1).unwrap().remove(0);
        assert_eq!(entry.r#type(), EntryType::EntryNormal);
        assert_eq!(entry.data, None);
    }

    #[test]
    fn ineligible_member_is_refused_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let (_, mut wal) = create_wal(&folder.path().join("wal"));
        let learner = ConfState {
            voters: vec![2],
            learners: vec![OWN],
            ..ConfState::default()
        };
        let mut check = |local: LocalState<'_>, expected: &str| {
            let error = restart_alone(&mut wal, &local).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            assert_eq!(wal.last_index(), 4);
        };

        check(local_state(&learner, 3), "is a learner");
        let no_members = ConfState::default();
        let empty = LocalState {
            hard_state: HardState::default(),
            ..local_state(&no_members, 0)
        };
        check(empty, "has received nothing");

        let removed = LocalState {
            is_removed: true,
            ..local_state(&learner, 3)
        };
        check(removed, "was removed");

        // Also when the state does not know it yet.
        let entry = change(4, 2, &members::remove(7, OWN));
        wal.append(&[entry], None, true).unwrap();
        let no_members = ConfState::default();
        let all = LocalState {
            keeps_uncommitted: true,
            ..local_state(&no_members, 0)
        };
        let error = restart_alone(&mut wal, &all).unwrap_err().to_string();
        assert!(error.contains("was removed"), "{error}");
    }
}
