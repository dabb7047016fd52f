//! A snapshot file: etcd's database, usually followed by its SHA-256.

use std::{
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use aws_lc_rs::digest;
use bolt::Database;
use state::{BucketRow, BucketSink, BucketSource, CopyError};

use crate::{Error, Rows};

/// The size of a SHA-256, and the smallest page size. With these, etcd's tools infer from a file's length whether it
/// has a checksum.
const SUM_BYTES: u64 = 32;
const MIN_PAGE_BYTES: u64 = 512;
/// Bytes that are read and summed at once.
const SUM_CHUNK: usize = 1 << 20;
/// How compressed files begin, with the program that decompresses them.
const COMPRESSED: [(&[u8], &str); 4] = [
    (b"\x1f\x8b", "gunzip"),
    (b"\x28\xb5\x2f\xfd", "unzstd"),
    (b"BZh", "bunzip2"),
    (b"\xfd7zXZ", "unxz"),
];

/// An open snapshot file. It is only read, and locked against an etcd that would write to it.
#[derive(Debug)]
pub struct Snapshot {
    path: PathBuf,
    file: File,
    database: Database<File>,
}

impl Snapshot {
    /// Opens a snapshot, or an etcd's `member/snap/db`. Only its first pages are read.
    ///
    /// # Errors
    /// Why the file is not a snapshot, and what to do.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let file = File::open(path).map_err(Error::disk("open", path))?;
        let unusable = |problem: String| Error::Snapshot {
            path: path.to_owned(),
            problem,
        };

        let metadata = file.metadata().map_err(Error::disk("read", path))?;
        if !metadata.is_file() {
            return Err(unusable("is no file: name the snapshot itself".to_owned()));
        }

        match file.try_lock_shared() {
            Err(std::fs::TryLockError::WouldBlock) => {
                return Err(unusable(
                    "is in use by another process: stop that etcd, or take a snapshot of it with \
                     'cairn snapshot save'"
                        .to_owned(),
                ));
            }
            // Some file systems have no locks.
            Ok(()) | Err(std::fs::TryLockError::Error(_)) => {}
        }

        if let Some(program) = decompressor(&file).map_err(Error::disk("read", path))? {
            return Err(unusable(format!(
                "is compressed: decompress it with {program} first"
            )));
        }
        if metadata.len() == 0 {
            return Err(unusable("is empty: use another file".to_owned()));
        }

        let database_file = file.try_clone().map_err(Error::disk("open", path))?;
        let database =
            Database::open(database_file).map_err(|error| unusable(describe_error(&error)))?;
        Ok(Self {
            path: path.to_owned(),
            file,
            database,
        })
    }

    /// The database in it.
    pub fn database(&self) -> &Database<File> {
        &self.database
    }

    /// Reads the whole file and compares it with its SHA-256. Without one all pages are checked, and a
    /// value that has changed is not noticed.
    ///
    /// # Errors
    /// What is damaged, and what to do.
    pub fn verify(&self) -> Result<(), Error> {
        match sum(&self.file).map_err(Error::disk("read", &self.path))? {
            Sum::Missing => self.check_pages(),
            Sum::Intact => Ok(()),
            Sum::Differs { expected, found } => Err(self.snapshot_error(format!(
                "is damaged: expected sha256 {}, got {}. Copy it again or use another snapshot",
                format_bytes(&expected),
                format_bytes(&found)
            ))),
        }
    }

    /// Whether there is a SHA-256 at its end.
    ///
    /// # Errors
    /// I/O errors.
    pub fn has_sum(&self) -> Result<bool, Error> {
        has_sum(&self.file).map_err(Error::disk("read", &self.path))
    }

    /// Checks that all pages are consistent.
    ///
    /// # Errors
    /// The first inconsistent page, and what to do.
    pub fn check_pages(&self) -> Result<(), Error> {
        self.database
            .check()
            .map_err(|error| self.snapshot_error(describe_error(&error)))
    }

    /// Checks each row by itself: whether a server could start with it. Returns how many there are.
    ///
    /// # Errors
    /// The first one that is wrong, and what to do.
    pub fn check_rows(&self) -> Result<u64, Error> {
        state::check_rows(self)
            .map_err(|error| self.snapshot_error(format!("cannot be restored: {error}")))
    }

    pub(crate) fn snapshot_error(&self, problem: String) -> Error {
        Error::Snapshot {
            path: self.path.clone(),
            problem,
        }
    }
}

impl Rows for Snapshot {
    fn copy_to<K: BucketSink>(&self, sink: &mut K) -> Result<(), CopyError<K::Error>> {
        let damaged = |error: bolt::Error| mvcc::Error::Damaged(error.to_string());
        for bucket in self.database.buckets().map_err(damaged)? {
            let Ok(name) = std::str::from_utf8(&bucket) else {
                let name = String::from_utf8_lossy(&bucket).into_owned();
                return Err(CopyError::Bucket(name));
            };
            sink.bucket(name).map_err(CopyError::Outside)?;
            for row in self.database.rows(&bucket).map_err(damaged)? {
                let (key, value) = row.map_err(damaged)?;
                sink.row(&key, &value).map_err(CopyError::Outside)?;
            }
        }
        Ok(())
    }
}

impl BucketSource for Snapshot {
    type Error = bolt::Error;

    fn buckets(&self) -> Result<Vec<Vec<u8>>, bolt::Error> {
        self.database.buckets()
    }

    fn rows(
        &self,
        bucket: &[u8],
    ) -> Result<impl Iterator<Item = BucketRow<bolt::Error>>, bolt::Error> {
        self.database.rows(bucket)
    }
}

/// Bytes as etcd's tools print them.
fn format_bytes(bytes: &[u8]) -> String {
    let bytes: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("[{}]", bytes.join(" "))
}

/// Describes why a file cannot be used, without the name of the crate that found it.
fn describe_error(error: &bolt::Error) -> String {
    let error = error.to_string();
    let error = error.strip_prefix("bolt: ").unwrap_or(&error);
    format!("cannot be used: {error}")
}

/// The program that decompresses the file, if it is compressed.
fn decompressor(file: &File) -> io::Result<Option<&'static str>> {
    let mut head = [0; 8];
    match file.read_exact_at(&mut head, 0) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    Ok(COMPRESSED
        .iter()
        .find(|(magic, _)| head.starts_with(magic))
        .map(|(_, program)| *program))
}

/// The result of comparing a file with its checksum.
enum Sum {
    /// It has no checksum: it is a copy of an etcd's `member/snap/db`, or was truncated.
    Missing,
    /// The checksum matches.
    Intact,
    /// The checksum does not match.
    Differs { expected: Vec<u8>, found: Vec<u8> },
}

/// Whether a database file ends in the SHA-256 of the bytes before it.
///
/// # Errors
/// I/O errors, and [`ErrorKind::InvalidData`] if the checksum does not match.
pub fn has_intact_sum(file: &File) -> io::Result<bool> {
    match sum(file)? {
        Sum::Missing => Ok(false),
        Sum::Intact => Ok(true),
        Sum::Differs { .. } => Err(io::Error::new(
            ErrorKind::InvalidData,
            "its content does not match the checksum at its end",
        )),
    }
}

/// Infers from a file's length whether it has a checksum, as etcd's tools do: pages have at least 512 bytes.
fn has_sum(file: &File) -> io::Result<bool> {
    Ok(file.metadata()?.len() % MIN_PAGE_BYTES == SUM_BYTES)
}

/// Compares a file with its sum.
fn sum(file: &File) -> io::Result<Sum> {
    if !has_sum(file)? {
        return Ok(Sum::Missing);
    }
    let end = file.metadata()?.len() - SUM_BYTES;
    let mut context = digest::Context::new(&digest::SHA256);
    let mut chunk = vec![0; SUM_CHUNK];
    let mut offset = 0;
    while offset < end {
        let length = (end - offset).min(SUM_CHUNK as u64) as usize;
        file.read_exact_at(&mut chunk[..length], offset)?;
        context.update(&chunk[..length]);
        offset += length as u64;
    }
    let mut expected = vec![0; SUM_BYTES as usize];
    file.read_exact_at(&mut expected, end)?;
    let found = context.finish();
    Ok(if expected == found.as_ref() {
        Sum::Intact
    } else {
        Sum::Differs {
            expected,
            found: found.as_ref().to_vec(),
        }
    })
}
