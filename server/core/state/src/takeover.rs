//! What a takeover must know about an etcd's log, and how the state of etcd 3.4 and 3.5 becomes complete.
//!
//! Those releases keep their members in the v2 store. The database may list members of another cluster, or miss
//! promotions, and that of 3.4 has no term. Their logs hold v2 requests, and those of 3.4 passwords in clear.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mvcc::{Engine, Family, Store};
use prost::Message;
use proto::raftpb::{ConfChange, ConfState, Entry, EntryType, Snapshot};

use crate::{
    auth,
    error::Error,
    fatal::Fatal,
    machine::{CONF_STATE, Machine, TERM},
    members::{self, MemberChange, Members},
    request, v2request, v2store,
    version::Version,
};

/// What the entries after a raft snapshot say about the cluster.
#[derive(Debug, Default)]
pub struct LogSurvey {
    /// The last entry in the state that the log is compared with.
    applied: u64,
    /// Membership changes with their indexes, including those that were rejected when they were applied.
    changes: Vec<(u64, MemberChange)>,
    /// The last cluster version that an entry after the state sets.
    pub cluster_version: Option<Version>,
    /// Whether there is a v2 request. etcd proposes none since 3.6.
    pub has_v2_request: bool,
    /// A key that a client wrote through the v2 API.
    v2_key: Option<String>,
}

/// The cluster of an etcd 3.4 or 3.5 at the end of its log.
#[derive(Debug)]
pub struct OldCluster {
    /// The members by raft's configuration, with their peer URLs.
    pub members: Members,
    /// One of the keys of the v2 API, if there may be any.
    pub v2_key: Option<String>,
}

impl LogSurvey {
    /// Begins a survey, for a state that ends with entry `applied`.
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
        let set = request.and_then(|request| request.cluster_version_set);
        if let Some(set) = set.filter(|_| entry.index() > self.applied) {
            self.cluster_version = set.ver.parse().ok();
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
            // Without a limit of learners, a doubt counts as one more member.
            if members.validate(change, usize::MAX).is_ok() {
                members.apply(change);
            }
        }
        Ok(OldCluster {
            members,
            v2_key: v2_key.or_else(|| self.v2_key.clone()),
        })
    }

    /// A member for which the state's list certainly differs from raft's configuration. Raft starts from that list here,
    /// so it would count another quorum than the other members.
    pub fn misfiled_member(&self, snapshot: &Snapshot, listed: &Members) -> Option<u64> {
        // For each member with a change, whether its last one is a promotion that the state must have.
        let mut is_promoted = BTreeMap::new();
        for (index, change) in &self.changes {
            match change {
                MemberChange::Promote(id) => is_promoted.insert(*id, *index <= self.applied),
                MemberChange::Add(member) => is_promoted.insert(member.id, false),
                MemberChange::Remove(id) => is_promoted.insert(*id, false),
                MemberChange::Update(_) => None,
            };
        }

        let raft = conf_state_of(snapshot);
        let state = listed.conf_state();
        let role = |conf_state: &ConfState, id| {
            (
                conf_state.voters.contains(&id),
                conf_state.learners.contains(&id),
            )
        };
        let all = [&raft.voters, &raft.learners, &state.voters, &state.learners];
        let mut all = all.into_iter().flatten().copied();
        all.find(|id| match is_promoted.get(id) {
            // Other changes may have been rejected, so they prove nothing.
            Some(is_promoted) => *is_promoted && state.learners.contains(id),
            None => role(&raft, *id) != role(&state, *id),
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
    let mut stale = Vec::new();
    for family in [Family::Members, Family::MembersRemoved] {
        let rows = crate::machine::all_rows(&*engine, family)?;
        stale.extend(rows.into_iter().map(|(key, _)| (family, key)));
    }

    let mut store = Store::open(engine)?;
    let mut writer = store.begin();
    for (family, key) in stale {
        writer.delete_row(family, &key)?;
    }
    for (key, row) in members.iter().map(members::Member::row) {
        writer.put_row(Family::Members, &key, &row)?;
    }
    for key in members.removed().map(members::member_key) {
        writer.put_row(Family::MembersRemoved, &key, members::REMOVED)?;
    }
    let conf_state = members::conf_state_json(&members.conf_state());
    writer.put_row(Family::Meta, CONF_STATE, &conf_state)?;
    writer.put_row(Family::Meta, TERM, &term.to_be_bytes())?;
    writer.commit()?;
    Ok(())
}

/// Applies entries that etcd 3.4 or 3.5 wrote, to a state that has its final members. Membership changes and v2
/// requests have no effect. `hash` hashes a password as log entries have it since 3.5.
///
/// Returns whether a request was denied for its user's permissions. Their rules differ between releases, so that etcd
/// may have acknowledged it.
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
    let mut is_denied = false;
    while !rest.is_empty() {
        let outcome = machine.apply(rest, Duration::ZERO, &|_| false)?;
        is_denied |= outcome.replies.iter().any(|(_, reply)| {
            matches!(reply, Err(Error::PermissionDenied | Error::AuthOldRevision))
        });
        rest = outcome.rest_of(rest);
    }
    Ok(is_denied)
}

fn modernize(
    entry: &mut Entry,
    hash: &dyn Fn(&str) -> Result<String, String>,
) -> Result<(), String> {
    let data = entry.data.clone().unwrap_or_default();
    if is_conf_change(entry) || v2request::summarize(data.clone()).is_some() {
        (entry.r#type, entry.data) = (None, None);
        return Ok(());
    }

    let Some(mut request) = request::decode(data).ok().filter(auth::has_clear_password) else {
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

    fn member(id: u64, is_learner: bool) -> Member {
        Member {
            id,
            peer_urls: vec![format!("http://10.0.0.{id}:2380")],
            is_learner,
            ..Member::default()
        }
    }

    fn listed(members: &[(u64, bool)]) -> Members {
        members
            .iter()
            .map(|&(id, learner)| member(id, learner))
            .collect()
    }

    /// A snapshot at entry 10, and a survey of the changes after it.
    fn log(
        at_start: &[(u64, bool)],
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
        (bootstrap_snapshot(&listed(at_start), start), survey)
    }

    #[test]
    fn old_cluster_applies_valid_changes_to_snapshot() {
        let same_url = Member {
            id: 9,
            ..member(1, false)
        };
        let changes = [
            members::add(1, &member(3, true)),
            members::promote(2, 3),
            members::remove(3, 2),
            members::add(4, &same_url),
        ];
        let (snapshot, survey) = log(&[(1, false), (2, true)], &changes, 10);
        let found = survey.old_cluster(&snapshot).unwrap();
        let expected = listed(&[(1, false), (3, false)]);
        assert!(found.members.iter().eq(expected.iter()), "{found:?}");
        assert!(found.members.is_removed(2));
        assert_eq!((found.v2_key, survey.last_change()), (None, 14));

        let no_store = Snapshot {
            data: None,
            ..snapshot
        };
        assert!(survey.old_cluster(&no_store).is_err());
    }

    #[test]
    fn only_certain_membership_differences_are_reported() {
        let check = |changes: &[ConfChange], applied, state: &[(u64, bool)], expected| {
            let (snapshot, survey) = log(&[(1, false), (2, true)], changes, applied);
            let found = survey.misfiled_member(&snapshot, &listed(state));
            assert_eq!(found, expected, "{changes:?} {applied} {state:?}");
        };

        // The members of the state as (ID, is learner), and the member that is reported.
        let unchanged = [(1, false), (2, true)];
        check(&[], 10, &unchanged, None);
        check(&[], 10, &[(1, false)], Some(2));
        check(&[], 10, &[(1, true), (2, true)], Some(1));
        check(&[], 10, &[(1, false), (2, true), (7, false)], Some(7));

        let promotion = [members::promote(1, 2), members::update(2, &member(2, true))];
        check(&promotion, 12, &unchanged, Some(2));
        check(&promotion, 12, &[(1, false), (2, false)], None);
        check(&promotion, 10, &unchanged, None);
        // A second learner, which `--max-learners` rejected.
        check(&[members::add(1, &member(3, true))], 11, &unchanged, None);
    }
}
