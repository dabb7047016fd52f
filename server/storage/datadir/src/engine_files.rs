//! Sends and receives a snapshot as engine files, between two Cairn members.
//!
//! The receiver stores the files in a folder under `member/snap`, with a list of checksums. The list detects damage
//! that occurs before the install, which RocksDB would notice only when it reads the affected block.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    path::Path,
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context, ensure};
use engine::{Checkpoint, RocksEngine};
use peer::ListedFile;
use state::{Applied, Machine, Published};

use crate::{ReceivedFile, SaveError, SavedSnapshot};

/// The file that lists the received files, with one line "checksum length name" for each.
const CHECKSUMS_FILE: &str = "CAIRN_SUMS";
/// The block cache size for an engine whose rows are read only once.
const CACHE_BYTES: usize = 8 << 20;
/// Options for a state machine that is only inspected, so their values do not matter.
const INSPECTION_OPTIONS: state::Options = state::Options {
    member_id: 0,
    // No quota.
    quota_bytes: -1,
    max_learners: usize::MAX,
    min_lease_ttl: 1,
};
/// The sender pauses after each chunk to leave disk time for requests, but never longer than this.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Opens a folder with an engine's files. Nothing in it is changed.
fn open(folder: &Path) -> anyhow::Result<RocksEngine> {
    let options = engine::Options {
        cache_bytes: CACHE_BYTES,
        ..engine::Options::default()
    };
    Ok(RocksEngine::open_files(folder, &options)?)
}

/// The state in a checkpoint. It may be newer than the state that the checkpoint was requested for.
///
/// # Errors
/// The engine fails.
pub fn read_checkpoint(
    checkpoint: &Checkpoint,
) -> anyhow::Result<Arc<Published<engine::RocksSnapshot>>> {
    let engine = Arc::new(open(checkpoint.folder())?);
    Ok(Machine::open(engine, INSPECTION_OPTIONS)?.published())
}

/// Writes the files of a checkpoint in the format of [`peer::read_list`].
///
/// After each read it pauses as long as the read took. That leaves half of the disk's time for this member's requests.
///
/// # Errors
/// The disk or the sink fails.
pub fn send(checkpoint: &Checkpoint, mut sink: impl Write) -> io::Result<()> {
    let files: Vec<_> = checkpoint
        .files()?
        .into_iter()
        .map(|(name, bytes)| ListedFile { name, bytes })
        .collect();
    peer::write_list(&files, &mut sink)?;
    for file in &files {
        let mut source = File::open(checkpoint.folder().join(&file.name))?;
        peer::write_content(&mut source, file.bytes, &mut sink, |read_time| {
            thread::sleep(read_time.min(MAX_PAUSE));
        })?;
    }
    sink.flush()
}

/// Writes the files from `source` to the new `folder`, and syncs them. Calls `check_space` periodically with the number
/// of remaining bytes.
///
/// # Errors
/// The stream is not exactly the complete files of one engine.
pub fn receive(
    source: &mut impl Read,
    folder: &Path,
    check_space: impl Fn(u64) -> anyhow::Result<()>,
) -> Result<SavedSnapshot, SaveError> {
    /// Bytes received between two checks of the free space.
    const SPACE_CHECK_BYTES: u64 = 16 << 20;

    let files = peer::read_list(source)?;
    let unknown = files
        .iter()
        .find(|file| !engine::is_checkpoint_file(&file.name));
    if let Some(unknown) = unknown {
        return Err(anyhow::anyhow!("{} is no file of an engine", unknown.name).into());
    }

    let bytes = files.iter().map(|file| file.bytes).sum();
    let mut remaining = bytes;
    // The initial value forces a check before the first chunk.
    let mut remaining_at_last_check = u64::MAX;
    let mut sync_time = Duration::ZERO;
    let mut checksums = Vec::new();
    for file in &files {
        let mut target = ReceivedFile::new(File::create_new(folder.join(&file.name))?);
        let checksum = peer::read_content(source, file.bytes, |chunk| {
            if remaining_at_last_check - remaining >= SPACE_CHECK_BYTES {
                remaining_at_last_check = remaining;
                check_space(remaining)?;
            }
            remaining -= chunk.len() as u64;
            target.append(chunk)
        })?;
        sync_time += target.finish()?;
        checksums.push((file, checksum));
    }
    ensure_end(source)?;

    let mut text = String::new();
    for (file, checksum) in checksums {
        text += &format!("{checksum:08x} {} {}\n", file.bytes, file.name);
    }
    failpoint::SNAP_BEFORE_BODY_SYNC.hit();
    let mut list = File::create_new(folder.join(CHECKSUMS_FILE))?;
    list.write_all(text.as_bytes())?;
    list.sync_all().map_err(SaveError::from_sync_error)?;
    // If the files are invalid, only this snapshot is refused. Any other error counts as a failed sync, which is fatal.
    engine::complete_checkpoint(folder).map_err(|error| match error.kind() {
        ErrorKind::InvalidData => error.into(),
        _ => SaveError::from_sync_error(error),
    })?;
    Ok(SavedSnapshot {
        bytes,
        sync: sync_time,
    })
}

/// Refuses data after the announced files. A truncated body fails in the read itself.
fn ensure_end(source: &mut impl Read) -> io::Result<()> {
    match source.read(&mut [0])? {
        0 => Ok(()),
        _ => Err(io::Error::new(
            ErrorKind::InvalidData,
            "more than its files were received",
        )),
    }
}

/// Statistics about intact engine files.
pub struct FilesSummary {
    /// The last applied entry.
    pub applied: Applied,
    /// The number of rows.
    pub rows: u64,
}

/// Reads every row of the files in `folder`, so that RocksDB verifies its checksums. The sender's disk may have damaged
/// them before they were sent.
///
/// # Errors
/// The files are damaged, or hold no state.
pub fn check(folder: &Path) -> anyhow::Result<FilesSummary> {
    let engine = open(folder)?;
    let rows = engine.verify()?;
    let state = state::persisted(&engine)?.context("the engine's files hold no state")?;
    Ok(FilesSummary {
        applied: state.applied,
        rows,
    })
}

/// Compares the files in `folder` with the checksums that they arrived with. Returns their last applied entry.
///
/// # Errors
/// A file is missing or differs.
pub fn verify(folder: &Path) -> anyhow::Result<Applied> {
    let checksums =
        fs::read_to_string(folder.join(CHECKSUMS_FILE)).context("could not read its checksums")?;
    ensure!(!checksums.is_empty(), "its list of checksums is empty");
    for line in checksums.lines() {
        let mut fields = line.splitn(3, ' ');
        let mut next_field = || fields.next().context("its list of checksums is damaged");
        let checksum = next_field()?;
        let bytes = next_field()?;
        let name = next_field()?;
        // This also keeps the path inside `folder`.
        ensure!(
            engine::is_checkpoint_file(name),
            "its list of checksums names {name:?}"
        );

        let file = folder.join(name);
        ensure!(file.exists(), "{name} is missing");
        let (actual_checksum, actual_bytes) =
            checksum_and_length(&file).with_context(|| name.to_owned())?;
        ensure!(
            checksum == format!("{actual_checksum:08x}") && bytes == actual_bytes.to_string(),
            "{name} differs from its checksum"
        );
    }

    let state = state::persisted(&open(folder)?)?;
    Ok(state.context("the engine's files hold no state")?.applied)
}

/// Checksum and length of a file.
fn checksum_and_length(path: &Path) -> io::Result<(u32, u64)> {
    let mut file = File::open(path)?;
    let mut chunk = vec![0; 1 << 20];
    let mut checksum = 0;
    let mut bytes = 0;
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok((checksum, bytes)),
            count => {
                checksum = crc32c::crc32c_append(checksum, &chunk[..count]);
                bytes += count as u64;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proto::raftpb::Entry;

    use super::*;

    /// The files of an engine with one entry, as they are sent.
    fn send_engine_files(root: &Path) -> Vec<u8> {
        let engine = RocksEngine::open(&root.join("engine"), &engine::Options::default());
        let engine = Arc::new(engine.unwrap());
        let mut machine = Machine::open(Arc::clone(&engine), INSPECTION_OPTIONS).unwrap();
        let entry = Entry {
            index: Some(1),
            term: Some(1),
            ..Entry::default()
        };
        machine.apply(&[entry], Duration::ZERO, &|_| None).unwrap();
        let checkpoint = engine.checkpoint().unwrap();
        assert_eq!(read_checkpoint(&checkpoint).unwrap().applied.index, 1);
        let mut sent = Vec::new();
        send(&checkpoint, &mut sent).unwrap();
        sent
    }

    fn receive_with_free_bytes(
        root: &Path,
        mut sent: &[u8],
        free: u64,
    ) -> Result<SavedSnapshot, SaveError> {
        let folder = root.join("received");
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).unwrap();
        receive(&mut sent, &folder, |remaining| {
            ensure!(remaining <= free, "no room for {remaining} bytes");
            Ok(())
        })
    }

    #[test]
    fn receive_refuses_incomplete_or_damaged_files() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path();
        let sent = send_engine_files(root);
        let mut damaged = sent.clone();
        *damaged.last_mut().unwrap() ^= 1;
        // A list with a name that `engine::is_checkpoint_file` does not accept.
        let mut unknown_file = Vec::new();
        let name = "CURRENT".to_owned();
        peer::write_list(&[ListedFile { name, bytes: 0 }], &mut unknown_file).unwrap();

        // The stream, the free bytes of the disk, and a part of the expected error.
        for (sent, free, expected) in [
            (&sent[..sent.len() - 1], u64::MAX, "fill whole buffer"),
            (&[&sent[..], b"x"].concat(), u64::MAX, "more than its files"),
            (&damaged, u64::MAX, "differs from its checksum"),
            (&unknown_file, u64::MAX, "is no file of an engine"),
            (&sent, 10, "no room for"),
        ] {
            let error = receive_with_free_bytes(root, sent, free)
                .err()
                .unwrap()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }

        receive_with_free_bytes(root, &sent, u64::MAX).unwrap();
        let folder = root.join("received");
        assert_eq!(check(&folder).unwrap().applied.index, 1);
        assert_eq!(verify(&folder).unwrap().index, 1);
    }

    #[test]
    fn verify_detects_change_in_any_file() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path();
        receive_with_free_bytes(root, &send_engine_files(root), u64::MAX).unwrap();
        let folder = root.join("received");
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let original = fs::read(&path).unwrap();
            let mut changed = original.clone();
            changed[original.len() / 2] ^= 1;
            fs::write(&path, changed).unwrap();
            assert!(verify(&folder).is_err(), "{}", path.display());
            fs::write(&path, original).unwrap();
        }
        verify(&folder).unwrap();
    }
}
