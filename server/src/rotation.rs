//! Rotates a log file by size, with the rules and file names of lumberjack, the library that etcd uses.
//!
//! With tracing-appender, logroller or flexi_logger, users would lose lumberjack's names (`etcd-<time>.log`), so etcd's
//! old backups would never be deleted, and could not combine `maxage` with `maxbackups`. file-rotate allows both
//! through a custom scheme. But it compresses inside the logging call, which would stall the raft thread, and it
//! silently drops lines when it cannot open the file.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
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
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use tracing::warn;

/// Bytes in a megabyte of the configuration.
const MEGABYTE: u64 = 1 << 20;
/// Permissions of a new file.
const FILE_MODE: u32 = 0o600;
/// Permissions of new parent folders.
const FOLDER_MODE: u32 = 0o755;
/// The time format in the name of a rotated file, with milliseconds.
const TIME: &str = "%Y-%m-%dT%H-%M-%S%.3f";
/// The same format, for parsing.
const READ_TIME: &str = "%Y-%m-%dT%H-%M-%S%.f";
/// Suffix of a compressed file.
const COMPRESSED: &str = ".gz";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A rotating log file. Each write is one line, and no line is split between files.
pub(crate) struct RotatingFile {
    path: PathBuf,
    rotation: LogRotation,
    file: File,
    bytes: u64,
    /// Wakes the cleanup thread.
    full: SyncSender<()>,
}

impl RotatingFile {
    /// Opens `path` for appending, or creates it.
    ///
    /// # Errors
    /// The file cannot be opened, or the cleanup thread cannot be started.
    pub fn open(path: &Path, rotation: &LogRotation) -> anyhow::Result<Self> {
        if let Some(folder) = path.parent().filter(|of| !of.as_os_str().is_empty()) {
            let made = DirBuilder::new()
                .recursive(true)
                .mode(FOLDER_MODE)
                .create(folder);
            made.with_context(|| format!("could not make the folder {}", folder.display()))?;
        }
        let file = append_to(path)
            .with_context(|| format!("could not open the log output {}", path.display()))?;
        let bytes = file.metadata().context("a log output")?.len();
        // One queued request covers all that arrive before the thread takes it.
        let (full, inbox) = sync_channel(1);
        let aside = Cleanup {
            path: path.to_owned(),
            rotation: rotation.clone(),
        };
        thread::Builder::new()
            .name("log-rotation".to_owned())
            .spawn(move || aside.run(&inbox))
            .context("could not start the log cleanup thread")?;
        let rotating = Self {
            path: path.to_owned(),
            rotation: rotation.clone(),
            file,
            bytes,
            full,
        };
        // Clean up the files of an earlier process.
        rotating.clean_up();
        Ok(rotating)
    }

    fn clean_up(&self) {
        // A full channel means that a request is already queued.
        let _ = self.full.try_send(());
    }

    /// Renames the current file and creates a new one.
    fn rotate(&mut self) -> io::Result<()> {
        let old = self.file.metadata()?;
        let aside = rotated_name(&self.path, self.rotation.local_time, Timestamp::now());
        match fs::rename(&self.path, aside) {
            // A user has removed the file, or the last rotation could not create one.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        let new = OpenOptions::new()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(old.mode())
            .open(&self.path)?;
        // Keep the permissions of the old file, regardless of the umask.
        new.set_permissions(fs::Permissions::from_mode(old.mode()))?;
        // Only root may change the owner. For the process's own file no change is needed.
        let _ = fchown(&new, Some(old.uid()), Some(old.gid()));
        self.file = new;
        self.bytes = 0;
        self.clean_up();
        Ok(())
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(FILE_MODE)
        .open(path)
}

impl Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let max = self.rotation.megabytes.saturating_mul(MEGABYTE);
        let is_full = self.bytes.saturating_add(line.len() as u64) > max;
        // A line above the size limit gets a file of its own.
        if is_full && self.bytes > 0 {
            // If rotation fails, the file grows and the next line retries.
            if let Err(error) = self.rotate() {
                eprintln!("could not rotate {}: {error}", self.path.display());
            }
        }
        let n = self.file.write(line)?;
        self.bytes += n as u64;
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// The parts of a rotated file's name before and after the time.
fn split_name(path: &Path) -> (String, String) {
    let text = |of: Option<&std::ffi::OsStr>| of.unwrap_or_default().to_string_lossy().into_owned();
    let name = text(path.file_name());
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
    let time = now.to_zoned(zone).strftime(TIME).to_string();
    let (before, after) = split_name(path);
    path.with_file_name(format!("{before}{time}{after}"))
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
        let mut kept: Vec<DateTime> = Vec::new();
        for old in self.list_rotated()? {
            // A crash can leave a file both plain and compressed. The two count as one.
            if kept.last() != Some(&old.time) {
                kept.push(old.time);
            }
            let too_many = rotation.backups.is_some_and(|max| kept.len() > max);
            let too_old = rotation.days.is_some_and(|days| {
                let age = now.duration_since(old.time).unsigned_abs();
                old.time < now && age > DAY * days
            });
            if too_many || too_old {
                fs::remove_file(&old.path)?;
            } else if rotation.compress && !old.compressed {
                compress(&old.path)?;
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
        let (before, after) = split_name(&self.path);
        let mut found = Vec::new();
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let (plain, compressed) = match name.strip_suffix(COMPRESSED) {
                Some(plain) if name.starts_with(&before) => (plain.to_owned(), true),
                _ => (name, false),
            };
            let time = plain.strip_prefix(&before);
            let time = time.and_then(|time| time.strip_suffix(&after));
            let time = time.and_then(|time| DateTime::strptime(READ_TIME, time).ok());
            if let Some(time) = time {
                found.push(RotatedFile {
                    path: entry.path(),
                    time,
                    compressed,
                });
            }
        }
        found.sort_by_key(|old| std::cmp::Reverse((old.time, old.compressed)));
        Ok(found)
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
    let mut from = File::open(path)?;
    let is = from.metadata()?;
    let mut target = path.as_os_str().to_owned();
    target.push(COMPRESSED);
    let to = OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(is.mode())
        .open(&target)?;
    // Only root may change the owner.
    let _ = fchown(&to, Some(is.uid()), Some(is.gid()));
    let mut encoder = GzEncoder::new(to, Compression::default());
    let copied = io::copy(&mut from, &mut encoder).and_then(|_| encoder.finish());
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
        let entries = fs::read_dir(folder).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    #[test]
    fn names_are_lumberjacks() {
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
    fn a_full_file_is_put_aside_and_no_line_is_cut() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("below").join("x.log");
        let rotation = LogRotation {
            megabytes: 1,
            ..LogRotation::default()
        };
        let line = vec![b'x'; 400 << 10];
        let mut log = RotatingFile::open(&path, &rotation).unwrap();
        for _ in 0..3 {
            log.write_all(&line).unwrap();
        }
        let below = folder.path().join("below");
        assert_eq!(names(&below).len(), 2);
        assert_eq!(fs::metadata(&path).unwrap().len(), line.len() as u64);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, FILE_MODE);
        // A line above the size limit is not lost.
        log.write_all(&vec![b'y'; 2 << 20]).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 2 << 20);
        drop(log);
        let mut log = RotatingFile::open(&path, &rotation).unwrap();
        log.write_all(b"after a restart\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"after a restart\n");
        // Two in one millisecond would share a name.
        assert!(names(&below).len() >= 3);
        // A file that was removed is created again when the removed one is full.
        fs::remove_file(&path).unwrap();
        log.write_all(&vec![b'z'; 1 << 20]).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 1 << 20);
    }

    #[test]
    fn what_was_put_aside_is_compressed_and_goes_in_time() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("x.log");
        let aside = |backups, days, compress| Cleanup {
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
        let recent = rotated_name(&path, false, Timestamp::now());
        let recent = recent.file_name().unwrap().to_str().unwrap().to_owned();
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
        let all = names(folder.path());
        aside(None, None, false).clean_up().unwrap();
        assert_eq!(names(folder.path()), all);
        aside(Some(3), None, true).clean_up().unwrap();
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
        aside(None, Some(1), false).clean_up().unwrap();
        let mut expected = vec!["other.log", "x-1.log", &gz, "x.log"];
        expected.sort_unstable();
        assert_eq!(names(folder.path()), expected);
    }
}
