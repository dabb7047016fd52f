//! Turns the copy into the data of a member, without reading its keys.
//!
//! The rename of the log is the last step. After a crash before it the member is still a follower, and repeats the
//! promotion. After it, the normal start finds an engine and a log that continues it.

use std::fs;

use anyhow::{Context, ensure};
use cutover::Handover;
use datadir::{folder_of, staged, sync_folder};
use state::Applied;
use tracing::info;

use crate::{Follower, replica::contents_of};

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
