//! The state with which one member continues alone: after a lost quorum, or as a restored cluster.

use std::sync::Arc;

use mvcc::{Engine, Family, Store};
use succession::{fork::SKIPPED_REVISIONS, history};

use crate::{
    Applied, Fatal, Member, Members,
    machine::{CONF_STATE_KEY, CONSISTENT_INDEX_KEY, TERM_KEY, load_published},
    members::{REMOVED, conf_state_json, member_key},
    site::HISTORIES_KEY,
    takeover::set_term_and_members,
};

/// Durably makes `own` the only member of the state in `engine`, also if it was removed. As in a restore, the revision
/// rises above all that the lost members may have issued, and the history before it is compacted.
///
/// No entry causes this change, so the log must restart after `applied`. `shared_index` is the last entry that
/// every copy of the old cluster agrees on. No `Machine` may be open on the engine.
///
/// # Errors
/// The engine fails, or a row is damaged. The change is one write, so the state is the old one or the new one.
pub fn continue_alone<E: Engine>(
    engine: Arc<E>,
    own: &Member,
    applied: Applied,
    shared_index: u64,
) -> Result<(), Fatal> {
    let mut store = Store::open(engine)?;
    let old = load_published(store.view())?;
    let revision = old.view.revision().saturating_add(SKIPPED_REVISIONS);
    let own = old.members.get(own.id).unwrap_or(own);
    let mut writer = store.begin();

    for other in old.members.iter().filter(|member| member.id != own.id) {
        let key = member_key(other.id);
        writer.delete_row(Family::Members, &key)?;
        writer.put_row(Family::MembersRemoved, &key, REMOVED)?;
    }
    let (key, row) = own.row();
    writer.delete_row(Family::MembersRemoved, &key)?;
    writer.put_row(Family::Members, &key, &row)?;
    let conf_state = conf_state_json(&Members::from_iter([own.clone()]).conf_state());
    writer.put_row(Family::Meta, CONF_STATE_KEY, &conf_state)?;
    writer.put_row(
        Family::Meta,
        CONSISTENT_INDEX_KEY,
        &applied.index.to_be_bytes(),
    )?;
    writer.put_row(Family::Meta, TERM_KEY, &applied.term.to_be_bytes())?;

    if !old.histories.is_empty() {
        let mut histories = old.histories.to_vec();
        history::begin(&mut histories, shared_index, revision);
        // Serializing strings and numbers cannot fail.
        let row = serde_json::to_vec(&histories).unwrap_or_default();
        writer.put_row(Family::Cluster, HISTORIES_KEY, &row)?;
    }
    let unused_key = format!("cairn/recovery/{:x}/{}", own.id, applied.index);
    writer.skip_to(revision, unused_key.into())?;
    writer.commit()?;

    let wait = true;
    Ok(store.engine().flush_all(wait).map_err(mvcc::Error::from)?)
}

/// Makes the state in `engine` the first one of a new cluster, at the log position `applied`. Its revision rises by
/// `bump`, and the history before it is compacted. Returns that revision. No `Machine` may be open on the engine.
///
/// # Errors
/// The engine fails, or a row is damaged. The engine must then be discarded.
pub fn begin_cluster<E: Engine>(
    engine: Arc<E>,
    members: &Members,
    applied: Applied,
    bump: u64,
) -> Result<i64, Fatal> {
    set_term_and_members(Arc::clone(&engine), applied.term, members)?;
    let mut store = Store::open(engine)?;
    let revision = store.view().revision().saturating_add_unsigned(bump);
    let mut writer = store.begin();
    let index = applied.index.to_be_bytes();
    writer.put_row(Family::Meta, CONSISTENT_INDEX_KEY, &index)?;
    writer.skip_to(revision, format!("cairn/restore/{revision}").into())?;
    writer.commit()?;
    // The quota counts the largest size so far, which is the old cluster's.
    store.record_defragmentation()?;
    Ok(revision)
}
