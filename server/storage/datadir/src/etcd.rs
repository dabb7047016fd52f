//! The raft metadata that a state needs, besides its rows, when it is taken over from etcd or handed to etcd.

use std::{path::Path, sync::Arc};

use anyhow::Context;
use engine::RocksEngine;
use mvcc::Engine;
use state::{Machine, Published, takeover};

/// Adds the applied entry's term and raft's membership to a state that lacks them. Earlier versions of Cairn imported
/// the database of etcd 3.4 without them. `term_of` returns the term of an entry in the log.
///
/// # Errors
/// The engine fails.
pub fn complete_state(
    engine: &Arc<RocksEngine>,
    options: state::Options,
    term_of: impl FnOnce(u64) -> Option<u64>,
) -> anyhow::Result<()> {
    let Some(state) = state::persisted(&**engine)? else {
        return Ok(());
    };
    let is_complete = state.applied.term > 0 && !state.conf_state.voters.is_empty();
    if is_complete || state.applied.index == 0 {
        return Ok(());
    }
    // If the log lacks the applied entry, it does not match the state. The caller reports that.
    let Some(term) = term_of(state.applied.index) else {
        return Ok(());
    };
    let members = Arc::clone(
        &Machine::open(Arc::clone(engine), options)?
            .published()
            .members,
    );
    takeover::set_term_and_members(Arc::clone(engine), term, &members)?;
    let wait = true;
    Ok(engine.flush_all(wait)?)
}

/// Writes etcd's `.snap` file, which etcd 3.6 reads its members from.
pub fn write_snap(
    published: &Published<engine::RocksSnapshot>,
    folder: &Path,
) -> anyhow::Result<()> {
    snapshot::write_snap(&state::raft_snapshot(published), folder)
        .with_context(|| format!("could not write a .snap file into {}", folder.display()))
}
