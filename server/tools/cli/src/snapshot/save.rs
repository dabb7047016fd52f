//! `cairn snapshot save`.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use client::{Members, receive};
use config::Client;
use datadir::{folder_of, free_bytes, sync_folder};
use process::command::{CommandError, INTERRUPTED, SIGNALED, wait_for_signal};
use tokio::{select, time::timeout};

/// Suffix of an incomplete file.
const PARTIAL_SUFFIX: &str = ".part";
/// The file is private because it contains password hashes.
const FILE_MODE: u32 = 0o600;

/// Downloads a snapshot from the one member that `client` names, and saves it as `file`.
pub(super) async fn save(
    client: &Client,
    time_limit: Option<Duration>,
    file: &Path,
) -> Result<(), CommandError> {
    if client.endpoints.len() != 1 {
        // etcdctl exits with `INTERRUPTED` for any failure of a save, so Cairn does too.
        return Err(CommandError::new(
            INTERRUPTED,
            format!(
                "snapshot must be requested to one selected node, not multiple [{}]: name one with --endpoints",
                client.endpoints.join(" ")
            ),
        ));
    }

    let download = async {
        match time_limit {
            None => download_snapshot(client, file).await,
            Some(time_limit) => timeout(time_limit, download_snapshot(client, file))
                .await
                .unwrap_or_else(|_| {
                    bail!("the snapshot was not received within --command-timeout")
                }),
        }
    };
    let version = select! {
        // The handler must exist before the partial file does.
        biased;
        interrupt = wait_for_signal() => {
            interrupt?;
            return Err(CommandError::new(SIGNALED, "interrupted; nothing was saved"));
        }
        result = download => result.map_err(|why| CommandError { code: INTERRUPTED, why })?,
    };

    println!("Snapshot saved at {}", file.display());
    if !version.is_empty() {
        println!("Server version {version}");
    }
    Ok(())
}

/// The file of an incomplete download. It is deleted on drop, unless it was renamed to its final name.
struct PartialFile {
    path: PathBuf,
    file: File,
}

impl PartialFile {
    fn create(target: &Path) -> anyhow::Result<Self> {
        let mut path: OsString = target.into();
        path.push(PARTIAL_SUFFIX);
        let path = PathBuf::from(path);
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(FILE_MODE)
            .open(&path)
            .with_context(|| format!("could not open {}", path.display()))?;
        Ok(Self { path, file })
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // Fails harmlessly after the rename.
        let _ = fs::remove_file(&self.path);
    }
}

/// Downloads the snapshot to `path`. Returns the member's storage version.
async fn download_snapshot(client: &Client, path: &Path) -> anyhow::Result<String> {
    ensure!(
        !path.is_dir(),
        "{} is a folder: name a file in it",
        path.display()
    );
    let members = Members::new(client)?;
    let mut partial_file = PartialFile::create(path)?;

    let (_, mut chunks) = members.snapshot().await?;
    let mut version = None;
    receive(&mut chunks, |chunk| {
        // The first chunk gives the version and the remaining size.
        if version.is_none() {
            version = Some(chunk.version.clone());
            check_space(path, chunk.remaining_bytes)?;
        }
        partial_file
            .file
            .write_all(&chunk.blob)
            .with_context(|| format!("could not write {}", partial_file.path.display()))
    })
    .await?;

    partial_file
        .file
        .sync_all()
        .and_then(|()| fs::rename(&partial_file.path, path))
        .and_then(|()| sync_folder(folder_of(path)))
        .with_context(|| format!("could not save {}", path.display()))?;
    Ok(version.unwrap_or_default())
}

/// Checks the free space before the download fills the disk.
fn check_space(path: &Path, bytes: u64) -> anyhow::Result<()> {
    let free = free_bytes(folder_of(path))?;
    ensure!(
        free >= bytes,
        "the snapshot needs {bytes} bytes more, and {} has {free} free: free space there or choose another disk",
        path.display()
    );
    Ok(())
}
