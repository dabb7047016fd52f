//! `--force-new-cluster`: turns a surviving member into a cluster of one, as etcd does. The operator has a way of its
//! own, in `recovery.rs`.

use std::collections::BTreeSet;

use anyhow::Context;
use prost::Message;
use proto::raftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState};
use state::{Member, members};
use tracing::{info, warn};
use wal::{OsVfs, Reader, Wal};

/// Bytes of entries that are read at once.
pub(crate) const READ_BYTES: usize = 8 << 20;
/// The request ID of a membership change for which no client waits.
const NO_REQUEST_ID: u64 = 0;

/// The member's state and WAL before the new cluster is forced.
pub(crate) struct LocalState<'a> {
    /// This member. Its peer URLs are used if the membership does not include it.
    pub own: Member,
    /// Whether this member was removed from its cluster.
    pub is_removed: bool,
    /// The voters and learners as of entry `applied`.
    pub conf_state: &'a ConfState,
    /// The index of the last applied entry.
    pub applied: u64,
    /// Term and commit index from the WAL.
    pub hard_state: HardState,
}

impl LocalState<'_> {
    /// The last entry that is known to be committed.
    pub fn last_committed(&self) -> u64 {
        // The WAL's commit index is written without a sync, so it may be behind. Every applied entry was committed too.
        self.hard_state.commit().max(self.applied)
    }
}

/// The member cannot form a cluster by itself. Its WAL is unchanged.
#[derive(Debug, thiserror::Error)]
#[error("--force-new-cluster: {0}")]
pub(crate) struct CannotForce(&'static str);

/// Makes this member the only one. Entries not known to be committed are discarded. New entries, marked as
/// committed, then remove the other members.
///
/// Both steps are one WAL write. If a crash tears it, the part that remains is uncommitted, and the next start with
/// `--force-new-cluster` repeats the write.
///
/// Returns whether the WAL changed. The caller must then reopen it.
///
/// # Errors
/// [`CannotForce`] for a learner, a removed member, or a member without data. Otherwise the WAL could not be read or
/// written.
pub(crate) fn rewrite_wal_as_only_member(
    wal: &mut Wal<OsVfs>,
    local: &LocalState<'_>,
) -> anyhow::Result<bool> {
    let commit = local.last_committed();
    let members = members_at(&wal.reader(), local, commit)?;
    let own_id = local.own.id;
    if local.is_removed || members.removed.contains(&own_id) {
        return Err(CannotForce(
            "this member was removed from its cluster, and an ID never comes back. Force a member \
             that was not, or restore a snapshot with 'etcdutl snapshot restore'",
        )
        .into());
    }
    members.check_can_continue(own_id, commit)?;

    let mut changes = Vec::new();
    // Add this member first: there must be a voter at each step.
    if !members.all.contains(&own_id) {
        changes.push(members::add(NO_REQUEST_ID, &local.own));
    }
    let others = members.all.iter().filter(|&&id| id != own_id);
    changes.extend(others.map(|&id| members::remove(NO_REQUEST_ID, id)));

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
        if wal.last_index() == commit {
            return Ok(false);
        }
        // This member is already the only one, but its log has an uncommitted tail. An empty entry overwrites it.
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

    let sync = true;
    wal.append(&entries, Some(&hard_state), sync)
        .context("could not write the entries that force a new cluster")?;
    info!(
        removed = format_other_ids(&members.all, own_id),
        commit_index = hard_state.commit(),
        "forcing restart member"
    );
    Ok(true)
}

fn format_other_ids(all: &BTreeSet<u64>, own_id: u64) -> String {
    let others: Vec<String> = all
        .iter()
        .filter(|&&id| id != own_id)
        .map(|id| format!("{id:x}"))
        .collect();
    others.join(",")
}

/// The membership at one index of the log, as member IDs.
pub(crate) struct MemberIds {
    all: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    /// Members that unapplied entries remove. They are not in `all`.
    removed: BTreeSet<u64>,
}

/// The membership at index `commit`: the applied one, with the changes of the later entries.
pub(crate) fn members_at(
    reader: &Reader<OsVfs>,
    local: &LocalState<'_>,
    commit: u64,
) -> anyhow::Result<MemberIds> {
    let conf_state = local.conf_state;
    let learners: BTreeSet<u64> = conf_state.learners.iter().copied().collect();
    let mut members = MemberIds {
        all: conf_state
            .voters
            .iter()
            .copied()
            .chain(learners.clone())
            .collect(),
        learners,
        removed: BTreeSet::new(),
    };

    let mut next_index = local.applied + 1;
    while next_index <= commit {
        let entries = reader
            .read(next_index, commit + 1, READ_BYTES)
            .context("could not read the log")?;
        let Some(last_index) = entries.last().and_then(|entry| entry.index) else {
            break;
        };
        for entry in &entries {
            if entry.r#type == Some(EntryType::EntryConfChange as i32) {
                let change = ConfChange::decode(entry.data.clone().unwrap_or_default())
                    .context("could not decode a change of the members")?;
                members.apply_change(&change);
            }
        }
        next_index = last_index + 1;
    }
    Ok(members)
}

impl MemberIds {
    /// Refuses a member without data, and a learner. `last_index` is the last entry that the member keeps.
    pub fn check_can_continue(&self, own_id: u64, last_index: u64) -> Result<(), CannotForce> {
        if last_index == 0 || self.all.is_empty() {
            Err(CannotForce(
                "this member has received nothing of its cluster yet; force one that has data",
            ))
        } else if self.learners.contains(&own_id) {
            Err(CannotForce(
                "this member is a learner and has no vote; force a voter, or restore a snapshot with \
                 'etcdutl snapshot restore'",
            ))
        } else {
            Ok(())
        }
    }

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

    const OWN_ID: u64 = 1;

    fn conf_change_entry(index: u64, term: u64, change: &ConfChange) -> Entry {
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

    /// A WAL whose committed entries 1 to 3 add the members 1 to 3. The uncommitted entry 4, of term 2, adds member 4.
    fn create_wal(folder: &std::path::Path) -> (Arc<OsVfs>, Wal<OsVfs>) {
        let vfs = Arc::new(OsVfs::new());
        let metadata = Metadata {
            node_id: OWN_ID,
            cluster_id: 9,
        };
        let mut wal = Wal::create(Arc::clone(&vfs), folder, metadata, Options::default()).unwrap();
        let initial_members: Vec<Member> = (1..=3).map(member).collect();
        let mut entries: Vec<Entry> = (1..)
            .zip(members::bootstrap_changes(&initial_members))
            .map(|(index, change)| conf_change_entry(index, 1, &change))
            .collect();
        let request_id = 7;
        entries.push(conf_change_entry(
            4,
            2,
            &members::add(request_id, &member(4)),
        ));
        let state = HardState {
            term: Some(2),
            vote: Some(2),
            commit: Some(3),
        };
        wal.append(&entries, Some(&state), true).unwrap();
        (vfs, wal)
    }

    /// The state of member `OWN_ID` after applying entry `applied`, with the hard state that `create_wal` writes.
    fn state_applied_up_to(conf_state: &ConfState, applied: u64) -> LocalState<'_> {
        LocalState {
            own: member(OWN_ID),
            is_removed: false,
            conf_state,
            applied,
            hard_state: HardState {
                term: Some(2),
                vote: Some(2),
                commit: Some(3),
            },
        }
    }

    fn member_ids_at(wal: &Wal<OsVfs>, commit: u64) -> Vec<u64> {
        let no_members = ConfState::default();
        members_at(&wal.reader(), &state_applied_up_to(&no_members, 0), commit)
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
        assert!(
            rewrite_wal_as_only_member(&mut wal, &state_applied_up_to(&no_members, 0)).unwrap()
        );
        drop(wal);
        let dir = folder.path().join("wal");
        let (mut wal, recovered) = Wal::open(vfs, &dir, 0, Options::default()).unwrap();
        // The removals of members 2 and 3 follow the three committed entries, and overwrite the uncommitted entry 4.
        assert_eq!(wal.last_index(), 5);
        assert_eq!(recovered.hard_state.commit(), 5);
        assert_eq!(member_ids_at(&wal, 5), [OWN_ID]);
        // Forcing a second time leaves the WAL unchanged.
        let again = LocalState {
            hard_state: recovered.hard_state,
            ..state_applied_up_to(&no_members, 0)
        };
        assert!(!rewrite_wal_as_only_member(&mut wal, &again).unwrap());
    }

    /// The applied index may be ahead of the WAL's commit index, which has no sync of its own.
    #[test]
    fn applied_entries_count_as_committed() {
        let folder = tempfile::tempdir().unwrap();
        let (_, mut wal) = create_wal(&folder.path().join("wal"));
        let conf_state = ConfState {
            voters: vec![1, 2, 3, 4],
            ..ConfState::default()
        };
        assert!(
            rewrite_wal_as_only_member(&mut wal, &state_applied_up_to(&conf_state, 4)).unwrap()
        );
        // The applied entry 4 is kept, although the WAL's commit index is 3. Three removals follow it.
        assert_eq!(wal.last_index(), 7);
        assert_eq!(member_ids_at(&wal, 7), [OWN_ID]);
    }

    #[test]
    fn empty_entry_overwrites_single_members_tail() {
        let folder = tempfile::tempdir().unwrap();
        let (_, mut wal) = create_wal(&folder.path().join("wal"));
        let conf_state = ConfState {
            voters: vec![OWN_ID],
            ..ConfState::default()
        };
        assert!(
            rewrite_wal_as_only_member(&mut wal, &state_applied_up_to(&conf_state, 3)).unwrap()
        );
        // The uncommitted entry 4 was a membership change. An empty entry has replaced it.
        assert_eq!(wal.last_index(), 4);
        let max_bytes = 1;
        let entry = wal.reader().read(4, 5, max_bytes).unwrap().remove(0);
        assert_eq!(entry.r#type(), EntryType::EntryNormal);
        assert_eq!(entry.data, None);
    }

    #[test]
    fn ineligible_member_is_refused_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let (_, mut wal) = create_wal(&folder.path().join("wal"));
        let learner = ConfState {
            voters: vec![2],
            learners: vec![OWN_ID],
            ..ConfState::default()
        };
        let mut assert_refused = |local: LocalState<'_>, expected: &str| {
            let error = rewrite_wal_as_only_member(&mut wal, &local)
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
            // The WAL still ends with the last entry of `create_wal`.
            assert_eq!(wal.last_index(), 4);
        };

        assert_refused(state_applied_up_to(&learner, 3), "is a learner");
        let no_members = ConfState::default();
        let empty = LocalState {
            hard_state: HardState::default(),
            ..state_applied_up_to(&no_members, 0)
        };
        assert_refused(empty, "has received nothing");

        let removed = LocalState {
            is_removed: true,
            ..state_applied_up_to(&learner, 3)
        };
        assert_refused(removed, "was removed");

        // A member is also refused if its removal is committed but not yet applied.
        let request_id = 7;
        let (index, term, sync) = (4, 2, true);
        let entry = conf_change_entry(index, term, &members::remove(request_id, OWN_ID));
        wal.append(&[entry], None, sync).unwrap();
        let mut committed = state_applied_up_to(&no_members, 0);
        committed.hard_state.commit = Some(index);
        let error = rewrite_wal_as_only_member(&mut wal, &committed)
            .unwrap_err()
            .to_string();
        assert!(error.contains("was removed"), "{error}");
    }
}
