//! Rotates a log file by size, with the rules and file names of lumberjack, the library that etcd uses.
//!
//! No existing crate fits. tracing-appender, logroller and flexi_logger lack lumberjack's file names (`etcd-<time>.log`),
//! so they would never delete the files that etcd rotated, and they cannot combine `maxage` with `maxbackups`.
//! file-rotate compresses inside the logging call, which would stall the raft thread, and it silently drops lines when
//! it cannot open the file.

use std::{
    fs::{self, DirBuilder, File, Metadata, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    thread,
    time::Duration,
};

use anyhow::Context;
use config::LogRotation;
use flate2::{Compression, write::GzEncoder};
use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::TimeZone};
use tracing::warn;

/// Bytes in a megabyte of the configuration.
const MEGABYTE: u64 = 1 << 20;
/// Permissions of a new file.
const FILE_MODE: u32 = 0o600;
/// Permissions of new parent folders.
const FOLDER_MODE: u32 = 0o755;
/// The time format in the name of a rotated file, with milliseconds.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
/// The same format, for parsing.
const TIME_PARSE_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.f";
/// Suffix of a compressed file.
const GZIP_SUFFIX: &str = ".gz";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A rotating log file. Each write is one line, and no line is split between files.
///
/// Other programs, such as logrotate, may move, remove or truncate it. Later lines then go to the file at its path.
pub struct RotatingFile {
    path: PathBuf,
    rotation: LogRotation,
    file: File,
    /// The device and the inode of `file`.
    file_id: (u64, u64),
    /// Wakes the cleanup thread.
    cleanup_requests: SyncSender<()>,
}

impl RotatingFile {
    /// Opens `path` for appending, or creates it.
    ///
    /// # Errors
    /// The file cannot be opened, or the cleanup thread cannot be started.
    pub fn open(path: &Path, rotation: &LogRotation) -> anyhow::Result<Self> {
        let file = open_for_append(path, FILE_MODE)
            .with_context(|| format!("could not open the log output {}", path.display()))?;
        let file_id = device_and_inode(&file.metadata().context("a log output")?);

        // A capacity of one is enough: a cleanup covers all rotations that happened before it starts.
        let (cleanup_requests, requests) = sync_channel(1);
        let cleanup = Cleanup {
            path: path.to_owned(),
            rotation: rotation.clone(),
        };
        thread::Builder::new()
            .name("log-rotation".to_owned())
            .spawn(move || cleanup.run(&requests))
            .context("could not start the log cleanup thread")?;

        let rotating = Self {
            path: path.to_owned(),
            rotation: rotation.clone(),
            file,
            file_id,
            cleanup_requests,
        };
        // Clean up the files of an earlier process.
        rotating.request_cleanup();
        Ok(rotating)
    }

    fn request_cleanup(&self) {
        // A full channel means that a request is already queued.
        let _ = self.cleanup_requests.try_send(());
    }

    /// Reopens the path if another program has moved or removed the open file. Returns the size of the file to write
    /// to.
    fn reopen_if_moved(&mut self) -> io::Result<u64> {
        if let Ok(metadata) = fs::metadata(&self.path)
            && device_and_inode(&metadata) == self.file_id
        {
            return Ok(metadata.len());
        }
        let old_metadata = self.file.metadata()?;
        match open_for_append(&self.path, old_metadata.mode()) {
            Ok(file) => self.switch_to(file),
            // The path cannot be opened, but the moved file still exists: keep writing there. Size 0 prevents a
            // rotation.
            Err(_) if old_metadata.nlink() > 0 => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Writes further lines to `file`. Returns its size.
    fn switch_to(&mut self, file: File) -> io::Result<u64> {
        let metadata = file.metadata()?;
        self.file = file;
        self.file_id = device_and_inode(&metadata);
        Ok(metadata.len())
    }

    /// Renames the current file and creates a new one.
    fn rotate(&mut self) -> io::Result<()> {
        let old_metadata = self.file.metadata()?;
        let mut time = Timestamp::now();
        let rotated_path = |time| rotated_name(&self.path, self.rotation.local_time, time);
        // A second rotation in one millisecond would replace the file of the first.
        while rotated_path(time).exists() {
            time += SignedDuration::from_millis(1);
        }
        fs::rename(&self.path, rotated_path(time))?;

        let new_file = open_for_append(&self.path, old_metadata.mode())?;
        // Keep the permissions of the old file, regardless of the umask.
        new_file.set_permissions(fs::Permissions::from_mode(old_metadata.mode()))?;
        // Only root may change the owner, so a failure is ignored.
        let _ = fchown(
            &new_file,
            Some(old_metadata.uid()),
            Some(old_metadata.gid()),
        );
        self.switch_to(new_file)?;
        self.request_cleanup();
        Ok(())
    }

    /// Removes the last `bytes`, the start of a line that did not fit on the disk. Otherwise the rest of that line
    /// could go to another file.
    fn remove_partial_line(&self, bytes: usize) -> io::Result<()> {
        let size = self.file.metadata()?.len();
        self.file.set_len(size.saturating_sub(bytes as u64))
    }
}

fn device_and_inode(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// Opens a log file, and creates it and its folders if they are missing. Without append mode, a write after another
/// program has truncated the file would go to the old offset, and leave zeros before it.
fn open_for_append(path: &Path, mode: u32) -> io::Result<File> {
    if let Some(folder) = path.parent() {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(FOLDER_MODE).create(folder)?;
    }
    let mut options = OpenOptions::new();
    options.create(true).append(true).mode(mode).open(path)
}

impl Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let file_bytes = self.reopen_if_moved()?;
        let max_bytes = self.rotation.max_megabytes.saturating_mul(MEGABYTE);
        let is_full = file_bytes.saturating_add(line.len() as u64) > max_bytes;
        // An empty file is never rotated, so a line above the size limit gets a file of its own.
        if is_full && file_bytes > 0 {
            // If rotation fails, the file grows and the next line retries.
            if let Err(error) = self.rotate() {
                eprintln!("could not rotate {}: {error}", self.path.display());
            }
        }

        let written = self.file.write(line)?;
        // A short write means that the disk is full. Do not leave half a line in the file.
        if written < line.len() && self.remove_partial_line(written).is_ok() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// The prefix and suffix around the time in the names of rotated files: `etcd.log` gives `etcd-` and `.log`.
fn split_name(path: &Path) -> (String, String) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    // As with Go's `filepath.Ext`, the extension includes its dot, even in a file that is named just `.log`.
    match name.rfind('.') {
        Some(dot) => (format!("{}-", &name[..dot]), name[dot..].to_owned()),
        None => (format!("{name}-"), String::new()),
    }
}

fn rotated_name(path: &Path, use_local_time: bool, now: Timestamp) -> PathBuf {
    let zone = if use_local_time {
        TimeZone::system()
    } else {
        TimeZone::UTC
    };
    let time = now.to_zoned(zone).strftime(TIME_FORMAT).to_string();
    let (prefix, suffix) = split_name(path);
    path.with_file_name(format!("{prefix}{time}{suffix}"))
}

/// An old log file, with the time of its rotation from its name.
struct RotatedFile {
    path: PathBuf,
    time: DateTime,
    compressed: bool,
}

/// Deletes old rotated files, and compresses the others.
struct Cleanup {
    path: PathBuf,
    rotation: LogRotation,
}

impl Cleanup {
    fn run(&self, requests: &Receiver<()>) {
        while requests.recv().is_ok() {
            if let Err(error) = self.clean_up() {
                // This logs to the same file, which is safe because this thread does not hold its lock.
                warn!(%error, path = %self.path.display(), "could not clean up rotated logs");
            }
        }
    }

    /// Goes through the rotated files, newest first. Deletes those beyond the count or age limit, and compresses the
    /// rest.
    fn clean_up(&self) -> io::Result<()> {
        let rotation = &self.rotation;
        if rotation.max_backups.is_none() && rotation.max_days.is_none() && !rotation.compress {
            return Ok(());
        }

        let now = now(rotation.local_time);
        let mut rotation_times: Vec<DateTime> = Vec::new();
        for file in self.list_rotated()? {
            // A crash can leave a file both plain and compressed. The two count as one.
            if rotation_times.last() != Some(&file.time) {
                rotation_times.push(file.time);
            }
            let too_many = rotation
                .max_backups
                .is_some_and(|max| rotation_times.len() > max);
            let too_old = rotation.max_days.is_some_and(|max_days| {
                let age = now.duration_since(file.time).unsigned_abs();
                file.time < now && age > DAY * max_days
            });
            if too_many || too_old {
                fs::remove_file(&file.path)?;
            } else if rotation.compress && !file.compressed {
                compress(&file.path)?;
            }
        }
        Ok(())
    }

    /// Lists the rotated files, newest first.
    fn list_rotated(&self) -> io::Result<Vec<RotatedFile>> {
        let folder = match self.path.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => folder,
            _ => Path::new("."),
        };
        let (prefix, suffix) = split_name(&self.path);

        let mut rotated = Vec::new();
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let (uncompressed_name, compressed) = match name.strip_suffix(GZIP_SUFFIX) {
                Some(uncompressed_name) if name.starts_with(&prefix) => {
                    (uncompressed_name.to_owned(), true)
                }
                _ => (name, false),
            };
            let time = uncompressed_name
                .strip_prefix(&prefix)
                .and_then(|time| time.strip_suffix(&suffix))
                .and_then(|time| DateTime::strptime(TIME_PARSE_FORMAT, time).ok());
            if let Some(time) = time {
                rotated.push(RotatedFile {
                    path: entry.path(),
                    time,
                    compressed,
                });
            }
        }

        rotated.sort_by_key(|file| std::cmp::Reverse((file.time, file.compressed)));
        Ok(rotated)
    }
}

/// The current wall-clock time, in the zone that the names of rotated files use.
fn now(use_local_time: bool) -> DateTime {
    let zone = if use_local_time {
        TimeZone::system()
    } else {
        TimeZone::UTC
    };
    Timestamp::now().to_zoned(zone).datetime()
}

/// Replaces a file with a compressed one that has the same permissions. A partial file from a crash is overwritten.
fn compress(path: &Path) -> io::Result<()> {
    let mut source = File::open(path)?;
    let metadata = source.metadata()?;
    let mut target = path.as_os_str().to_owned();
    target.push(GZIP_SUFFIX);
    let compressed = OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(metadata.mode())
        .open(&target)?;
    // Only root may change the owner, so a failure is ignored.
    let _ = fchown(&compressed, Some(metadata.uid()), Some(metadata.gid()));

    let mut encoder = GzEncoder::new(compressed, Compression::default());
    let copied = io::copy(&mut source, &mut encoder).and_then(|_| encoder.finish());
    match copied {
        Ok(_) => fs::remove_file(path),
        Err(error) => {
            // Remove the partial file.
            let _ = fs::remove_file(&target);
            Err(error)
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Read;

    use flate2::read::GzDecoder;

    use super::*;

    fn file_names(folder: &Path) -> Vec<String> {
        let mut file_names: Vec<String> = fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        file_names.sort();
        file_names
    }

    #[test]
    fn rotated_names_match_lumberjack() {
        let use_local_time = false;
        let now = Timestamp::from_millisecond(1_700_000_000_012).unwrap();
        // (path of the log, path after a rotation)
        for (path, expected) in [
            ("/a/etcd.log", "/a/etcd-2023-11-14T22-13-20.012.log"),
            ("etcd", "etcd-2023-11-14T22-13-20.012"),
            ("/a/b.c/x.y.z", "/a/b.c/x.y-2023-11-14T22-13-20.012.z"),
            ("/a/.log", "/a/-2023-11-14T22-13-20.012.log"),
        ] {
            assert_eq!(
                rotated_name(Path::new(path), use_local_time, now),
                Path::new(expected)
            );
        }
    }

    #[test]
    fn full_file_is_rotated_between_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("below").join("x.log");
        let rotation = LogRotation {
            max_megabytes: 1,
            ..LogRotation::default()
        };
        let line = vec![b'x'; 400 << 10];
        let mut log = RotatingFile::open(&path, &rotation).unwrap();

        // Two lines of 400 KiB fit into the limit of 1 MiB. The third one rotates the file, so there are two files.
        for _ in 0..3 {
            log.write_all(&line).unwrap();
        }
        let log_folder = folder.path().join("below");
        assert_eq!(file_names(&log_folder).len(), 2);
        assert_eq!(fs::metadata(&path).unwrap().len(), line.len() as u64);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, FILE_MODE);

        // A line above the size limit is not lost.
        log.write_all(&vec![b'y'; 2 << 20]).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 2 << 20);

        // After a restart the oversized file is rotated too, which makes three rotated files and the current one.
        drop(log);
        let mut log = RotatingFile::open(&path, &rotation).unwrap();
        log.write_all(b"after a restart\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"after a restart\n");
        assert_eq!(file_names(&log_folder).len(), 4);
    }

    #[test]
    fn writes_follow_path_after_external_rotation() {
        let folder = tempfile::tempdir().unwrap();
        let log_folder = folder.path().join("below");
        let moved = folder.path().join("moved");
        let path = log_folder.join("x.log");
        let mut log = RotatingFile::open(&path, &LogRotation::default()).unwrap();

        // Another program truncates, moves, replaces or removes the file, or removes its folder.
        let changes: [&dyn Fn() -> io::Result<()>; 5] = [
            &|| fs::write(&path, ""),
            &|| fs::rename(&path, &moved),
            &|| fs::rename(&path, &moved).and_then(|()| fs::write(&path, "")),
            &|| fs::remove_file(&path),
            &|| fs::remove_dir_all(&log_folder),
        ];
        for (index, change) in changes.into_iter().enumerate() {
            log.rotate().unwrap();
            log.write_all(b"before\n").unwrap();
            change().unwrap();
            log.write_all(b"after\n").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"after\n", "change {index}");
        }

        // A directory blocks the path. Lines go to the moved file while it exists, and fail once it is removed.
        fs::rename(&path, &moved).unwrap();
        fs::create_dir(&path).unwrap();
        log.write_all(b"moved\n").unwrap();
        assert_eq!(fs::read(&moved).unwrap(), b"after\nmoved\n");
        fs::remove_file(&moved).unwrap();
        log.write_all(b"lost\n").unwrap_err();
    }

    #[test]
    fn cleanup_compresses_and_expires_rotated_files() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("x.log");
        let cleanup_with = |max_backups, max_days, compress| Cleanup {
            path: path.clone(),
            rotation: LogRotation {
                max_megabytes: 1,
                max_days,
                max_backups,
                local_time: false,
                compress,
            },
        };

        let write = |name: &str| fs::write(folder.path().join(name), name).unwrap();
        let use_local_time = false;
        let recent_name = rotated_name(&path, use_local_time, Timestamp::now())
            .file_name()
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned();
        // The first three names are not those of rotated files, so the cleanup must never touch them.
        for name in [
            "x.log",
            "x-1.log",
            "other.log",
            "x-2020-01-02T03-04-05.678.log",
            "x-2020-01-03T03-04-05.678.log.gz",
            "x-2020-01-04T03-04-05.678.log",
            &recent_name,
        ] {
            write(name);
        }

        // Without limits and compression nothing changes.
        let all = file_names(folder.path());
        let (max_backups, max_days, compress) = (None, None, false);
        cleanup_with(max_backups, max_days, compress)
            .clean_up()
            .unwrap();
        assert_eq!(file_names(folder.path()), all);

        // The three newest rotated files are kept, and compressed.
        let (max_backups, max_days, compress) = (Some(3), None, true);
        cleanup_with(max_backups, max_days, compress)
            .clean_up()
            .unwrap();
        let recent_compressed = format!("{recent_name}.gz");
        let mut expected = vec![
            "other.log",
            "x-1.log",
            "x-2020-01-03T03-04-05.678.log.gz",
            "x-2020-01-04T03-04-05.678.log.gz",
            &recent_compressed,
            "x.log",
        ];
        expected.sort_unstable();
        assert_eq!(file_names(folder.path()), expected);
        // Each file was written with its own name as its content.
        let mut text = String::new();
        let compressed = File::open(folder.path().join(&recent_compressed)).unwrap();
        GzDecoder::new(compressed)
            .read_to_string(&mut text)
            .unwrap();
        assert_eq!(text, recent_name);

        // Files older than one day are deleted.
        let (max_backups, max_days, compress) = (None, Some(1), false);
        cleanup_with(max_backups, max_days, compress)
            .clean_up()
            .unwrap();
        let mut expected = vec!["other.log", "x-1.log", &recent_compressed, "x.log"];
        expected.sort_unstable();
        assert_eq!(file_names(folder.path()), expected);
    }
}
