//! Creates a data directory with an engine from a snapshot, so that its member starts at once.

use std::{panic::resume_unwind, thread};

use contract::room;
use process::format_error;
use snapshot::{Error, InitialCluster, Restored, Revisions, Snapshot, StagingDir, Target};
use state::NewCluster;

use crate::database::Engines;

/// Restores `snapshot`, by the rules of [`snapshot::restore_with`]. `check` runs beside the import, and the directory
/// gets its content only if that passes too.
///
/// The IDs also depend on the state, so that members which were restored from different ones refuse each other.
///
/// # Errors
/// What is wrong and what to do. The target is unchanged.
pub fn restore_snapshot(
    snapshot: &Snapshot,
    check: impl FnOnce() -> Result<(), Error> + Send,
    cluster: &InitialCluster,
    revisions: &Revisions,
    target: &Target,
) -> Result<Restored, Error> {
    let fingerprint = match snapshot.fingerprint() {
        Ok(fingerprint) => fingerprint,
        Err(error) => return check().and(Err(error)),
    };
    let cluster = InitialCluster {
        token: format!("{}/{fingerprint:08x}/{}", cluster.token, revisions.bump),
        ..cluster.clone()
    };
    snapshot::restore_with(&cluster, revisions, target, |staging, new_cluster| {
        thread::scope(|scope| {
            let checked = scope.spawn(check);
            let imported = import(snapshot, staging, new_cluster);
            // Damage explains a failed import best.
            let checked = checked.join().unwrap_or_else(|panic| resume_unwind(panic));
            checked.and(imported)
        })
    })
}

fn import(
    snapshot: &Snapshot,
    staging: &StagingDir<'_>,
    new_cluster: &NewCluster,
) -> Result<i64, Error> {
    let rows = new_cluster.rewrite(snapshot)?;
    let fits = |bytes| staging.check_free_space(room::free_bytes_to_install(bytes));
    // Most of the file may be free pages, but only a pass over all rows tells.
    if fits(snapshot.bytes()).is_err() {
        let plan = snapshot::plan(&rows).map_err(|error| Error::Rows(error.to_string()))?;
        fits(plan.file_bytes())?;
    }
    let engines = Engines::of_member(staging.member_dir()).fit_to_restore();
    let imported = engines.import_rows(new_cluster.applied.index, &rows);
    imported.map_err(|error| Error::Rows(format_error(&error)))?;
    Ok(rows.revision)
}
