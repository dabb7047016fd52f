//! Rotates a log file by size, with the rules and file names of lumberjack, the library that etcd uses.
//!
//! With tracing-appender, logroller or flexi_logger, users would lose lumberjack's names (`etcd-<time>.log`), so etcd's
//! old backups would never be deleted, and could not combine `maxage` with `maxbackups`. file-rotate allows both
//! through a custom scheme. But it compresses inside the logging call, which would stall the raft thread, and it
//! silently drops lines when it cannot open the file.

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
/// Other programs, such as logrotate, may move, remove or truncate it. The next line goes to the file at its path.
pub struct RotatingFile {
    path: PathBuf,
    rotation: LogRotation,
    file: File,
    /// The device and the inode of `file`.
    id: (u64, u64),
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
        let id = device_and_inode(&file.metadata().context("a log output")?);

        // One queued request covers all that arrive before the thread takes it.
        let (cleanup_requests, inbox) = sync_channel(1);
        let cleanup = Cleanup {
            path: path.to_owned(),
            rotation: rotation.clone(),
        };
        thread::Builder::new()
            .name("log-rotation".to_owned())
            .spawn(move || cleanup.run(&inbox))
            .context("could not start the log cleanup thread")?;

        let rotating = Self {
            path: path.to_owned(),
            rotation: rotation.clone(),
            file,
            id,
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

    /// Switches to the file that is at the path now, or creates one. Returns its size.
    fn follow_path(&mut self) -> io::Result<u64> {
        if let Ok(metadata) = fs::metadata(&self.path)
            && device_and_inode(&metadata) == self.id
        {
            return Ok(metadata.len());
        }
        let old = self.file.metadata()?;
        match open_for_append(&self.path, old.mode()) {
            Ok(file) => self.switch_to(file),
            // The lines are not lost while the moved file exists.
            Err(_) if old.nlink() > 0 => Ok(0),
            Err(error) => Err(error),
        }
    }

    fn switch_to(&mut self, file: File) -> io::Result<u64> {
        let metadata = file.metadata()?;
        (self.file, self.id) = (file, device_and_inode(&metadata));
        Ok(metadata.len())
    }

    /// Renames the current file and creates a new one.
    fn rotate(&mut self) -> io::Result<()> {
        let old = self.file.metadata()?;
        let mut time = Timestamp::now();
        let name = |time| rotated_name(&self.path, self.rotation.local_time, time);
        // A second rotation in one millisecond would replace the file of the first.
        while name(time).exists() {
            time += SignedDuration::from_millis(1);
        }
        fs::rename(&self.path, name(time))?;

        let new = open_for_append(&self.path, old.mode())?;
        // Keep the permissions of the old file, regardless of the umask.
        new.set_permissions(fs::Permissions::from_mode(old.mode()))?;
        // Only root may change the owner. For the process's own file no change is needed.
        let _ = fchown(&new, Some(old.uid()), Some(old.gid()));
        self.switch_to(new)?;
        self.request_cleanup();
        Ok(())
    }

    /// Removes the beginning of a line that the disk had no space for. Its rest could otherwise go to another file.
    fn remove_partial_line(&self, bytes: usize) -> io::Result<()> {
        let size = self.file.metadata()?.len();
        self.file.set_len(size.saturating_sub(bytes as u64))
    }
}

fn device_and_inode(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

/// Creates the file and its folders, if they are missing. Without `append`, a write after a truncation would leave zeros
/// before it.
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
        let file_bytes = self.follow_path()?;
        let max_bytes = self.rotation.megabytes.saturating_mul(MEGABYTE);
        let is_full = file_bytes.saturating_add(line.len() as u64) > max_bytes;
        // A line above the size limit gets a file of its own.
        if is_full && file_bytes > 0 {
            // If rotation fails, the file grows and the next line retries.
            if let Err(error) = self.rotate() {
                eprintln!("could not rotate {}: {error}", self.path.display());
            }
        }

        let written = self.file.write(line)?;
        if written < line.len() && self.remove_partial_line(written).is_ok() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// The parts of a rotated file's name before and after the time.
fn split_name(path: &Path) -> (String, String) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    // As in Go, a name that begins with its only dot is all extension.
    match name.rfind('.') {
        Some(dot) => (format!("{}-", &name[..dot]), name[dot..].to_owned()),
        None => (format!("{name}-"), String::new()),
    }
}

fn rotated_name(path: &Path, local: bool, now: Timestamp) -> PathBuf {
    let zone = if local {
        TimeZone::system()
    } else {
        TimeZone::UTC
    };
    let time = now.to_zoned(zone).strftime(TIME_FORMAT).to_string();
    let (prefix, suffix) = split_name(path);
    path.with_file_name(format!("{prefix}{time}{suffix}"))
}

/// A rotated file.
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
    fn run(&self, inbox: &Receiver<()>) {
        while inbox.recv().is_ok() {
            if let Err(error) = self.clean_up() {
                // This logs to the same file, which is safe because this thread does not hold its lock.
                warn!(%error, path = %self.path.display(), "could not clean up rotated logs");
            }
        }
    }

    fn clean_up(&self) -> io::Result<()> {
        let rotation = &self.rotation;
        if rotation.backups.is_none() && rotation.days.is_none() && !rotation.compress {
            return Ok(());
        }

        let now = now(rotation.local_time);
        let mut times_seen: Vec<DateTime> = Vec::new();
        for file in self.list_rotated()? {
            // A crash can leave a file both plain and compressed. The two count as one.
            if times_seen.last() != Some(&file.time) {
                times_seen.push(file.time);
            }
            let too_many = rotation.backups.is_some_and(|max| times_seen.len() > max);
            let too_old = rotation.days.is_some_and(|days| {
                let age = now.duration_since(file.time).unsigned_abs();
                file.time < now && age > DAY * days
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
            let (plain, compressed) = match name.strip_suffix(GZIP_SUFFIX) {
                Some(plain) if name.starts_with(&prefix) => (plain.to_owned(), true),
                _ => (name, false),
            };
            let time = plain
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

fn now(local: bool) -> DateTime {
    let zone = if local {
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
    // Only root may change the owner.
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

    fn names(folder: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn rotated_names_match_lumberjack() {
        let now = Timestamp::from_millisecond(1_700_000_000_012).unwrap();
        for (path, expected) in [
            ("/a/etcd.log", "/a/etcd-2023-11-14T22-13-20.012.log"),
            ("etcd", "etcd-2023-11-14T22-13-20.012"),
            ("/a/b.c/x.y.z", "/a/b.c/x.y-2023-11-14T22-13-20.012.z"),
            ("/a/.log", "/a/-2023-11-14T22-13-20.012.log"),
        ] {
            assert_eq!(
                rotated_name(Path::new(path), false, now),
                Path::new(expected)
            );
        }
    }

    #[test]
    fn full_file_is_rotated_between_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("below").join("x.log");
        let rotation = LogRotation {
            megabytes: 1,
            ..LogRotation::default()
        };
        let line = vec![b'x'; 400 << 10];
        let mut log = RotatingFile::open(&path, &rotation).unwrap();

        // Two lines fit into a file, and the third one rotates it.
        for _ in 0..3 {
            log.write_all(&line).unwrap();
        }
        let log_folder = folder.path().join("below");
        assert_eq!(names(&log_folder).len(), 2);
        assert_eq!(fs::metadata(&path).unwrap().len(), line.len() as u64);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, FILE_MODE);

        // A line above the size limit is not lost.
        log.write_all(&vec![b'y'; 2 << 20]).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 2 << 20);

        drop(log);
        let mut log = RotatingFile::open(&path, &rotation).unwrap();
        log.write_all(b"after a restart\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"after a restart\n");
        assert_eq!(names(&log_folder).len(), 4);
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

        // While the path is unusable, a moved file takes the lines, and a removed one does not.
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
        let cleanup = |backups, days, compress| Cleanup {
            path: path.clone(),
            rotation: LogRotation {
                megabytes: 1,
                days,
                backups,
                local_time: false,
                compress,
            },
        };

        let write = |name: &str| fs::write(folder.path().join(name), name).unwrap();
        let recent = rotated_name(&path, false, Timestamp::now())
            .file_name()
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned();
        for name in [
            "x.log",
            "x-1.log",
            "other.log",
            "x-2020-01-02T03-04-05.678.log",
            "x-2020-01-03T03-04-05.678.log.gz",
            "x-2020-01-04T03-04-05.678.log",
            &recent,
        ] {
            write(name);
        }

        // Without limits and compression nothing changes.
        let all = names(folder.path());
        cleanup(None, None, false).clean_up().unwrap();
        assert_eq!(names(folder.path()), all);

        // The three newest rotated files are kept, and compressed.
        cleanup(Some(3), None, true).clean_up().unwrap();
        let gz = format!("{recent}.gz");
        let mut expected = vec![
            "other.log",
            "x-1.log",
            "x-2020-01-03T03-04-05.678.log.gz",
            "x-2020-01-04T03-04-05.678.log.gz",
            &gz,
            "x.log",
        ];
        expected.sort_unstable();
        assert_eq!(names(folder.path()), expected);
        let mut text = String::new();
        let compressed = File::open(folder.path().join(&gz)).unwrap();
        GzDecoder::new(compressed)
            .read_to_string(&mut text)
            .unwrap();
        assert_eq!(text, recent);

        // Files older than one day are deleted.
        cleanup(None, Some(1), false).clean_up().unwrap();
        let mut expected = vec!["other.log", "x-1.log", &gz, "x.log"];
        expected.sort_unstable();
        assert_eq!(names(folder.path()), expected);
    }
}
