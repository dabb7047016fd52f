//! `cairn migrate back`: ends the writes of a cluster, and saves its final state for an etcd.

use std::{io::Write, path::Path};

use anyhow::{Context, anyhow, bail, ensure};
use bytesize::ByteSize;
use config::Client;
use datadir::{folder_of, free_bytes, sync_folder};
use follower::{Alarm, Source, Voter, alarms_of};
use process::{format_error, signals::ShutdownSignals};
use snapshot::{Rows, Snapshot};
use state::{
    BucketSink, CopyError, ForRelease, Version,
    version::{OLDEST_DATA, SERVER},
};
use succession::Fence;
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;

use super::{abort::lift, print};

/// The folder must have space for this many databases: the downloaded one, the rewritten one, and their free pages.
const SPACE_FACTOR: u64 = 3;

pub(super) async fn run(source: &Client, release: &str, file: &Path) -> anyhow::Result<()> {
    let release = Version::of_release(release)
        .filter(|release| (OLDEST_DATA..=SERVER).contains(release))
        .with_context(|| {
            format!(
                "--etcd-version must be from {} to {}",
                OLDEST_DATA.major_minor(),
                SERVER.major_minor()
            )
        })?;
    ensure!(
        !file.exists(),
        "{} exists already: name a file that does not",
        file.display()
    );
    let folder = folder_of(file);
    let create = || {
        NamedTempFile::new_in(folder)
            .with_context(|| format!("could not create a file in {}", folder.display()))
    };
    let (download, draft) = (create()?, create()?);

    let source = Source::new(source)?;
    let voter = source.choose_voter(None).await?;
    let needed = voter
        .status
        .db_size
        .unsigned_abs()
        .saturating_mul(SPACE_FACTOR);
    ensure!(
        free_bytes(folder)? >= needed,
        "{} needs {} free",
        folder.display(),
        ByteSize(needed)
    );

    let fence = Fence::for_return(voter.cluster_id().0);
    let mut was_fenced = false;
    for alarm in alarms_of(&voter.current_status().await?) {
        if let Alarm::Fence(raised) = alarm {
            // The cluster has another successor, whose writes the file would lack.
            ensure!(raised == fence, raised.describe());
            was_fenced = true;
        }
    }

    let mut signals = ShutdownSignals::listen()?;
    let save = async {
        print("Ending writes, and saving the data");
        voter.raise(fence).await?;
        let revision = save_final_state(&voter, &download, &draft, release).await?;
        draft.persist_noclobber(file).map_err(|error| error.error)?;
        sync_folder(folder)?;
        anyhow::Ok(revision)
    };
    let result = tokio::select! {
        result = save => result,
        () = signals.recv() => Err(anyhow!("interrupted")),
    };

    let revision = match result {
        Ok(revision) => revision,
        // An earlier run has saved the final state, and later writes would be missing from its file.
        Err(error) if was_fenced => bail!(
            "{}\nNothing was saved, and the earlier fence stays",
            format_error(&error)
        ),
        Err(error) => {
            let error = format_error(&error);
            let lifted = lift(&source, Some(voter.cluster_id()), |raised| raised == fence).await;
            lifted.with_context(|| {
                format!("{error}\nThe cluster may be fenced: run 'cairn migrate abort --force'")
            })?;
            bail!("{error}\nNothing was saved, and the fence is lifted");
        }
    };
    print(&format!(
        "Saved revision {revision} as {} for etcd {}. The cluster stays fenced.\n\
         Stop all its members. Then create each etcd's data with 'cairn snapshot restore --for-etcd', and start them.\n\
         To go on with this cluster instead, run 'cairn migrate abort --force'.",
        file.display(),
        release.major_minor()
    ));
    Ok(())
}

/// Writes the state of the fenced cluster to `draft`, and returns its revision.
async fn save_final_state(
    voter: &Voter,
    download: &NamedTempFile,
    draft: &NamedTempFile,
    release: Version,
) -> anyhow::Result<i64> {
    let auth = voter.auth().await?;
    // After this read, the member has all that came before the fence.
    let revision = voter.revision().await?;
    let mut chunks = voter.snapshot().await?;
    let mut file = download.as_file();
    client::receive(&mut chunks, |chunk| Ok(file.write_all(&chunk.blob)?)).await?;

    let snapshot = Snapshot::open(download.path())?;
    let draft = draft.reopen()?;
    let rewrite = spawn_blocking(move || {
        snapshot::write_with_checksum(&SnapshotFor { snapshot, release }, &draft)?;
        draft.sync_all()
    });
    rewrite.await?.context("could not write the snapshot")?;
    ensure!(
        voter.revision().await? == revision,
        "the cluster has accepted a write in spite of the fence"
    );
    // The fence does not stop these changes.
    ensure!(
        voter.auth().await? == auth,
        "users or roles have changed meanwhile. Try again"
    );
    Ok(revision)
}

/// The rows of a snapshot as `release` must find them.
struct SnapshotFor {
    snapshot: Snapshot,
    release: Version,
}

impl Rows for SnapshotFor {
    fn copy_to<K: BucketSink>(&self, sink: &mut K) -> Result<(), CopyError<K::Error>> {
        self.snapshot
            .copy_to(&mut ForRelease::new(sink, self.release))
    }
}
