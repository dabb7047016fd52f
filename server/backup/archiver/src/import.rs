//! `cairn backup restore --stdin-sha256`: restores a snapshot that `kubectl cairn import` uploads to a pod.

use std::{
    fs::File,
    io::{self, Read, Write},
};

use anyhow::{Context, ensure};
use aws_lc_rs::digest;
use contract::backup::Restored;
use snapshot::Snapshot;
use tokio::task::spawn_blocking;

use super::{
    restore::{Output, REVISION_MARGIN, write_output},
    scratch::ScratchDir,
};

const BUFFER_BYTES: usize = 1 << 20;

pub(super) async fn import(
    sha256: String,
    output: Output,
    scratch: ScratchDir,
) -> anyhow::Result<Restored> {
    spawn_blocking(move || {
        let folder = scratch.create_temp_dir(0)?;
        let path = folder.path().join("snapshot");
        let found = receive(File::create(&path)?).context("could not store the snapshot: raise spec.storage.size")?;
        ensure!(
            found == sha256,
            "the upload was interrupted, or is another file: its SHA-256 is {found}, and not {sha256}"
        );

        let snapshot = Snapshot::open_with_scratch(&path, folder.path())?;
        snapshot.verify()?;
        let restored = Restored {
            revision: snapshot.status()?.revision,
            bump_revision: REVISION_MARGIN,
            ..Restored::default()
        };
        write_output(&snapshot, &output, restored, |cluster, revisions, target| {
            datadir::restore_snapshot(&snapshot, || Ok(()), cluster, revisions, target)
        })
    })
    .await?
}

/// Copies standard input to a file. Returns its SHA-256 in hexadecimal digits.
fn receive(mut file: File) -> io::Result<String> {
    let mut hasher = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = io::stdin().read(&mut buffer)?;
        if length == 0 {
            return Ok(hex::encode(hasher.finish()));
        }
        hasher.update(&buffer[..length]);
        file.write_all(&buffer[..length])?;
    }
}
