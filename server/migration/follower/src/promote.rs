//! Turns the copy into the data of a member, without reading its keys.
//!
//! The rename of the log is the last step. After a crash before it the member is still a follower, and repeats the
//! promotion. After it, the normal start finds an engine and a log that continues it.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use cutover::Handover;
use datadir::{create_private_folder, folder_of, sync_folder};
use state::Applied;
use tracing::info;

use crate::{Follower, replica::contents_of};

/// The suffix of the log's folder until it is complete.
const STAGING_SUFFIX: &str = ".promoting";

impl Follower {
    pub(crate) async fn promote(&self, handover: Handover) -> anyhow::Result<()> {
        let lacks_state = "the cut-over is committed, and this member lacks its final state. Remove it from the new \
                           cluster, delete its data directory, and add it again";
        let mut replica = self.replica.take().await.context(lacks_state)?;
        ensure!(contents_of(&replica)? == handover.contents, lacks_state);

        let source = self.status().clusters.context(lacks_state)?.source;
        let (metadata, members) = self.new_cluster(source).validate_and_derive_ids()?;
        let applied = Applied {
            index: handover.index,
            term: handover.term,
        };
        replica.promote(&members, applied)?;
        drop(replica);
        failpoint::PROMOTE_AFTER_STATE.hit();

        let log = &self.paths.log;
        let staged_log = staged(log);
        snapshot::write_log(&staged_log, &members, applied, metadata)?;
        failpoint::PROMOTE_BEFORE_RENAME.hit();
        fs::rename(&staged_log, log)
            .and_then(|()| sync_folder(folder_of(log)))
            .with_context(|| format!("could not create the log {}", log.display()))?;
        info!(
            revision = handover.contents.revision,
            "promoted the copy: this is now a member of the new cluster"
        );
        Ok(())
    }
}

/// Removes what an interrupted promotion has left, and tries the steps that could fail because of `--wal-dir`. Such a
/// failure must come at the start, and not after the source is stopped.
///
/// # Errors
/// The log could not be created.
pub fn prepare_log_folder(log: &Path) -> anyhow::Result<()> {
    let staged_log = staged(log);
    let try_steps = || -> anyhow::Result<()> {
        ignore_missing(fs::remove_dir_all(&staged_log))?;
        create_private_folder(&staged_log)?;
        fs::rename(&staged_log, log)?;
        Ok(fs::remove_dir(log)?)
    };
    try_steps().with_context(|| {
        format!(
            "could not create the log {}. Give a --wal-dir that is empty and no mount point, in a folder of this user",
            log.display()
        )
    })
}

/// The folder in which a log is written before it gets its name.
pub fn staged(log: &Path) -> PathBuf {
    // Collecting the components drops a trailing slash.
    let mut path = log.components().collect::<PathBuf>().into_os_string();
    path.push(STAGING_SUFFIX);
    path.into()
}

/// Counts the removal of something that does not exist as a success.
///
/// # Errors
/// Any other error.
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
