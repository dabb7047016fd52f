//! Support for taking over an etcd's data directory: scans its log, and brings a database of 3.4 or 3.5 up to date.
//!
//! Those releases keep their members in the v2 store, and their database may list members of another cluster or miss
//! promotions. So the members are recomputed. The term, which 3.4 does not store, is added. When the log is replayed,
//! v2 requests are skipped and the plaintext passwords of 3.4 are hashed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mvcc::{Engine, Family, Store};
use prost::Message;
use proto::raftpb::{ConfChange, ConfState, Entry, EntryType, Snapshot};

use crate::{
    auth,
    error::Error,
    fatal::Fatal,
    machine::{CONF_STATE_KEY, Machine, TERM_KEY},
    members::{self, MemberChange, Members},
    request, v2request, v2store,
    version::Version,
};

/// Facts about the cluster, collected from the log entries after a raft snapshot.
#[derive(Debug, Default)]
pub struct LogSurvey {
    /// The index of the last entry that etcd's database includes.
    applied: u64,
    /// Membership changes with their indexes, including those that were rejected when they were applied.
    changes: Vec<(u64, MemberChange)>,
    /// The last cluster version set by an entry that the database does not include yet.
    pub cluster_version: Option<Version>,
    /// Whether there is a v2 request. etcd proposes none since 3.6.
    pub has_v2_request: bool,
    /// A key that a client wrote through the v2 API.
    v2_key: Option<String>,
}

/// The members of an etcd 3.4 or 3.5 cluster, after all changes in its log.
#[derive(Debug)]
pub struct OldCluster {
    /// The members by raft's configuration, with their peer URLs.
    pub members: Members,
    /// A key written through the v2 API, as an example; `None` if there are none.
    pub v2_key: Option<String>,
}

impl LogSurvey {
    /// Begins a survey. `applied` is the index of the last entry that etcd's database includes.
    pub fn new(applied: u64) -> Self {
        Self {
            applied,
            ..Self::default()
        }
    }

    /// Adds the next entry. One that cannot be decoded is skipped, since apply reports it.
    pub fn add(&mut self, entry: &Entry) {
        let data = entry.data.clone().unwrap_or_default();
        if is_conf_change(entry) {
            let change = ConfChange::decode(data)
                .ok()
                .and_then(|change| members::decode(&change).ok());
            self.changes
                .extend(change.map(|change| (entry.index(), change)));
            return;
        }

        let request = match v2request::summarize(data.clone()) {
            Some(summary) => {
                self.has_v2_request = true;
                self.v2_key = self.v2_key.take().or(summary.written_key);
                v2request::translate(data)
            }
            None => request::decode(data).ok(),
        };
        let version_request = request.and_then(|request| request.cluster_version_set);
        if let Some(version_request) = version_request
            && entry.index() > self.applied
        {
            self.cluster_version = version_request.ver.parse().ok();
        }
    }

    /// The index of the last membership change; 0 if there is none.
    pub fn last_change(&self) -> u64 {
        self.changes.last().map_or(0, |(index, _)| *index)
    }

    /// The cluster that results from the raft snapshot at which the log begins, and the entries after it.
    ///
    /// # Errors
    /// The snapshot's v2 store cannot be read, or lacks one of raft's members.
    pub fn old_cluster(&self, snapshot: &Snapshot) -> Result<OldCluster, String> {
        let store = snapshot.data.as_deref().unwrap_or_default();
        let (mut members, v2_key) = v2store::read(store, &conf_state_of(snapshot))?;
        for (_, change) in &self.changes {
            // etcd's `--max-learners` is unknown here, so no limit is applied. That may keep a learner that etcd
            // rejected.
            if members.validate(change, usize::MAX).is_ok() {
                members.apply(change);
            }
        }
        Ok(OldCluster {
            members,
            v2_key: v2_key.or_else(|| self.v2_key.clone()),
        })
    }

    /// Finds a member that the database (`listed`) and raft's configuration definitely disagree on: whether it is a
    /// voter, a learner or absent. Cairn starts raft from the database's list, so it would compute a different quorum
    /// than the other members.
    pub fn misfiled_member(&self, snapshot: &Snapshot, listed: &Members) -> Option<u64> {
        // For each member that the log changes: whether its last change is a promotion that the database must include.
        let mut must_be_voter = BTreeMap::new();
        for (index, change) in &self.changes {
            match change {
                MemberChange::Promote(id) => must_be_voter.insert(*id, *index <= self.applied),
                MemberChange::Add(member) => must_be_voter.insert(member.id, false),
                MemberChange::Remove(id) => must_be_voter.insert(*id, false),
                MemberChange::Update(_) => None,
            };
        }

        let in_raft = conf_state_of(snapshot);
        let in_database = listed.conf_state();
        let mut all_ids = [
            &in_raft.voters,
            &in_raft.learners,
            &in_database.voters,
            &in_database.learners,
        ]
        .into_iter()
        .flatten()
        .copied();
        all_ids.find(|id| match must_be_voter.get(id) {
            // A promoted member must not be a learner. Other changes may have been rejected, so they prove nothing.
            Some(is_promoted_in_log) => *is_promoted_in_log && in_database.learners.contains(id),
            // The log does not change this member, so both lists must agree.
            None => {
                in_raft.voters.contains(id) != in_database.voters.contains(id)
                    || in_raft.learners.contains(id) != in_database.learners.contains(id)
            }
        })
    }
}

fn conf_state_of(snapshot: &Snapshot) -> ConfState {
    let metadata = snapshot.metadata.as_ref();
    let conf_state = metadata.and_then(|metadata| metadata.conf_state.clone());
    conf_state.unwrap_or_default()
}

fn is_conf_change(entry: &Entry) -> bool {
    entry.r#type == Some(EntryType::EntryConfChange as i32)
}

/// Stores the term of the state's last entry, and replaces its members. No [`Machine`] may have the engine open.
///
/// # Errors
/// An engine error, or damage.
pub fn set_term_and_members<E: Engine>(
    engine: Arc<E>,
    term: u64,
    members: &Members,
) -> Result<(), Fatal> {
    let mut old_member_rows = Vec::new();
    for family in [Family::Members, Family::MembersRemoved] {
        let rows = crate::machine::all_rows(&*engine, family)?;
        old_member_rows.extend(rows.into_iter().map(|(key, _)| (family, key)));
    }

    let mut store = Store::open(engine)?;
    let mut writer = store.begin();
    for (family, key) in old_member_rows {
        writer.delete_row(family, &key)?;
    }
    for (key, row) in members.iter().map(members::Member::row) {
        writer.put_row(Family::Members, &key, &row)?;
    }
    for key in members.removed().map(members::member_key) {
        writer.put_row(Family::MembersRemoved, &key, members::REMOVED)?;
    }
    let conf_state = members::conf_state_json(&members.conf_state());
    writer.put_row(Family::Meta, CONF_STATE_KEY, &conf_state)?;
    writer.put_row(Family::Meta, TERM_KEY, &term.to_be_bytes())?;
    writer.commit()?;
    Ok(())
}

/// Applies entries that etcd 3.4 or 3.5 wrote. Call [`set_term_and_members`] first, because membership changes and v2
/// requests are skipped here. `hash` converts a plaintext password to the form that log entries carry since 3.5.
///
/// Returns whether any request was denied for lack of permissions. The permission rules differ between releases, so
/// the old etcd may have applied and acknowledged such a request.
///
/// # Errors
/// An entry cannot be applied.
pub fn replay<E: Engine>(
    machine: &mut Machine<E>,
    mut entries: Vec<Entry>,
    hash: &dyn Fn(&str) -> Result<String, String>,
) -> Result<bool, Fatal> {
    for entry in &mut entries {
        let index = entry.index();
        modernize(entry, hash).map_err(|reason| Fatal::Entry { index, reason })?;
    }

    let mut rest = &entries[..];
    let mut was_any_denied = false;
    while !rest.is_empty() {
        // No client waits, but errors are reported anyway. The time affects only lease deadlines and tokens.
        let response_limit = |_: u64| None;
        let outcome = machine.apply(rest, Duration::ZERO, &response_limit)?;
        was_any_denied |= outcome.replies.iter().any(|(_, reply)| {
            matches!(reply, Err(Error::PermissionDenied | Error::AuthOldRevision))
        });
        rest = outcome.rest_of(rest);
    }
    Ok(was_any_denied)
}

/// Rewrites an entry of etcd 3.4 or 3.5 so that Cairn can apply it. A conf change or a v2 request becomes an empty
/// entry, since the members are already final. A request with a plaintext password gets its hash added.
fn modernize(
    entry: &mut Entry,
    hash: &dyn Fn(&str) -> Result<String, String>,
) -> Result<(), String> {
    let data = entry.data.clone().unwrap_or_default();
    if is_conf_change(entry) || v2request::summarize(data.clone()).is_some() {
        (entry.r#type, entry.data) = (None, None);
        return Ok(());
    }

    let Some(mut request) = request::decode(data)
        .ok()
        .filter(auth::has_plaintext_password)
    else {
        return Ok(());
    };
    if let Some(add) = &mut request.auth_user_add {
        add.hashed_password = hash(&add.password)?;
    }
    if let Some(change) = &mut request.auth_user_change_password {
        change.hashed_password = hash(&change.password)?;
    }
    entry.data = Some(request.encode_to_vec().into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Applied, Member, bootstrap_snapshot};

    fn voter(id: u64) -> Member {
        Member {
            id,
            peer_urls: vec![format!("http://10.0.0.{id}:2380")],
            ..Member::default()
        }
    }

    fn learner(id: u64) -> Member {
        Member {
            is_learner: true,
            ..voter(id)
        }
    }

    fn members_of(members: &[Member]) -> Members {
        members.iter().cloned().collect()
    }

    /// A snapshot at index 10, and a survey of `changes` as the entries from index 11 on.
    fn snapshot_and_survey(
        initial_members: &[Member],
        changes: &[ConfChange],
        applied: u64,
    ) -> (Snapshot, LogSurvey) {
        let mut survey = LogSurvey::new(applied);
        for (change, index) in changes.iter().zip(11..) {
            survey.add(&Entry {
                r#type: Some(EntryType::EntryConfChange as i32),
                index: Some(index),
                term: Some(2),
                data: Some(change.encode_to_vec().into()),
            });
        }
        let start = Applied { index: 10, term: 2 };
        (
            bootstrap_snapshot(&members_of(initial_members), start),
            survey,
        )
    }

    #[test]
    fn old_cluster_applies_valid_changes_to_snapshot() {
        // Member 3 joins and is promoted, and 2 leaves. Adding member 9 is rejected: it has the URL of member 1.
        let same_url = Member { id: 9, ..voter(1) };
        // The first argument of each change is its request ID.
        let changes = [
            members::add(1, &learner(3)),
            members::promote(2, 3),
            members::remove(3, 2),
            members::add(4, &same_url),
        ];
        let applied = 10;
        let (snapshot, survey) = snapshot_and_survey(&[voter(1), learner(2)], &changes, applied);
        let cluster = survey.old_cluster(&snapshot).unwrap();
        let expected = members_of(&[voter(1), voter(3)]);
        assert!(cluster.members.iter().eq(expected.iter()), "{cluster:?}");
        assert!(cluster.members.is_removed(2));
        assert_eq!(cluster.v2_key, None);
        // The four changes are the entries 11 to 14.
        assert_eq!(survey.last_change(), 14);

        let without_v2_store = Snapshot {
            data: None,
            ..snapshot
        };
        assert!(survey.old_cluster(&without_v2_store).is_err());
    }

    #[test]
    fn only_certain_membership_differences_are_reported() {
        // Raft's snapshot at index 10 has voter 1 and learner 2.
        let check = |changes: &[ConfChange], applied, in_database: &[Member], expected| {
            let (snapshot, survey) = snapshot_and_survey(&[voter(1), learner(2)], changes, applied);
            let found = survey.misfiled_member(&snapshot, &members_of(in_database));
            assert_eq!(found, expected, "{changes:?} {applied} {in_database:?}");
        };

        // (changes in the log, applied index, members in the database, ID of the member that is reported)
        let unchanged = [voter(1), learner(2)];
        check(&[], 10, &unchanged, None);
        check(&[], 10, &[voter(1)], Some(2));
        check(&[], 10, &[learner(1), learner(2)], Some(1));
        check(&[], 10, &[voter(1), learner(2), voter(7)], Some(7));

        // Entry 11 promotes member 2, and a later update does not undo that. The database must list a voter only if it
        // has applied the entry. (changes, applied index, members in the database, reported member)
        let promotion = [members::promote(1, 2), members::update(2, &learner(2))];
        check(&promotion, 12, &unchanged, Some(2));
        check(&promotion, 12, &[voter(1), voter(2)], None);
        check(&promotion, 10, &unchanged, None);
        // The database may lack a second learner, because `--max-learners` may have rejected it.
        check(&[members::add(1, &learner(3))], 11, &unchanged, None);
    }
}
