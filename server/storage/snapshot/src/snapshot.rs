//! A snapshot file: etcd's database, usually followed by its SHA-256.

use std::{
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use aws_lc_rs::digest;
use bolt::Database;
use crc32c::crc32c_append;
use state::{BucketRow, BucketSink, BucketSource, CopyError};

use crate::{Error, Rows, compressed::decompress, database::copy_buckets};

/// The size of a SHA-256, and the smallest page size. With these, etcd's tools infer from a file's length whether it
/// has a checksum.
const CHECKSUM_BYTES: u64 = 32;
const MIN_PAGE_BYTES: u64 = 512;
/// How many bytes are read at a time to compute the checksum.
const READ_CHUNK_BYTES: usize = 1 << 20;
/// The first bytes of compressed files that are not read, each with the program that decompresses them.
const COMPRESSION_MAGICS: [(&[u8], &str); 3] = [
    (b"\x28\xb5\x2f\xfd", "unzstd"),
    (b"BZh", "bunzip2"),
    (b"\xfd7zXZ", "unxz"),
];

/// A snapshot file, open for reading. A shared lock keeps an etcd from writing to it.
#[derive(Debug)]
pub struct Snapshot {
    path: PathBuf,
    file: File,
    bytes: u64,
    database: Database<File>,
    stop: Arc<AtomicBool>,
}

impl Snapshot {
    /// Opens a snapshot, or an etcd's `member/snap/db`. Only its first pages are read, unless it is in gzip or zip.
    ///
    /// # Errors
    /// Why the file is not a snapshot, and what to do.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::open_with_scratch(path, &std::env::temp_dir())
    }

    /// Like [`Snapshot::open`], with the folder in which a compressed file is unpacked.
    ///
    /// # Errors
    /// As there.
    pub fn open_with_scratch(path: &Path, scratch: &Path) -> Result<Self, Error> {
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
            // Some file systems do not support locks. The file is then read without one.
            Ok(()) | Err(std::fs::TryLockError::Error(_)) => {}
        }

        let file = decompress(file, scratch).map_err(|error| unusable(format!("cannot be unpacked in {}: {error}. Copy it again, or unpack it with gunzip or unzip", scratch.display())))?;
        let bytes = file.metadata().map_err(Error::disk("read", path))?.len();
        if let Some(program) = detect_decompressor(&file).map_err(Error::disk("read", path))? {
            return Err(unusable(format!(
                "is compressed: decompress it with {program} first"
            )));
        }
        if bytes == 0 {
            return Err(unusable("is empty: use another file".to_owned()));
        }

        let database_file = file.try_clone().map_err(Error::disk("open", path))?;
        let database =
            Database::open(database_file).map_err(|error| unusable(describe_error(&error)))?;
        Ok(Self {
            path: path.to_owned(),
            file,
            bytes,
            database,
            stop: Arc::default(),
        })
    }

    /// Lets the reading of rows fail once `stop` is set, so that an interrupted restore cleans up.
    pub fn until(self, stop: Arc<AtomicBool>) -> Self {
        Self { stop, ..self }
    }

    /// The size of the file, without compression.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The bbolt database in the file.
    pub fn database(&self) -> &Database<File> {
        &self.database
    }

    /// Reads the whole file and compares it with its SHA-256. If it has none, only the structure of the pages is
    /// checked, which does not detect a changed value.
    ///
    /// # Errors
    /// What is damaged, and what to do.
    pub fn verify(&self) -> Result<(), Error> {
        match verify_checksum(&self.file).map_err(Error::disk("read", &self.path))? {
            ChecksumResult::Missing => self.check_pages(),
            ChecksumResult::Intact => Ok(()),
            ChecksumResult::Differs { expected, found } => Err(self.snapshot_error(format!(
                "is damaged: expected sha256 {}, got {}. Copy it again or use another snapshot",
                format_bytes(&expected),
                format_bytes(&found)
            ))),
        }
    }

    /// Whether the file ends with a SHA-256.
    ///
    /// # Errors
    /// I/O errors.
    pub fn has_sum(&self) -> Result<bool, Error> {
        has_sum(&self.file).map_err(Error::disk("read", &self.path))
    }

    /// Checks that all pages are consistent.
    ///
    /// # Errors
    /// A page is inconsistent.
    pub fn check_pages(&self) -> Result<(), Error> {
        self.database
            .check()
            .map_err(|error| self.snapshot_error(describe_error(&error)))
    }

    /// Checks that a server could load each row. Relations between rows are not checked. Returns the number of rows.
    ///
    /// # Errors
    /// The first invalid row, and what to do.
    pub fn check_rows(&self) -> Result<u64, Error> {
        state::check_rows(self)
            .map_err(|error| self.snapshot_error(format!("cannot be restored: {error}")))
    }

    /// A checksum that tells states apart: of the newest row of `key`, and of all other buckets, which are small and have
    /// the position in the log. It does not depend on the layout of the file.
    ///
    /// # Errors
    /// A page is damaged.
    pub fn fingerprint(&self) -> Result<u32, Error> {
        let compute = || {
            let mut crc = 0;
            let mut add = |row: BucketRow<bolt::Error>| {
                row.map(|(key, value)| crc = crc32c_append(crc32c_append(crc, &key), &value))
            };
            for bucket in self.database.buckets()? {
                let mut rows = self.database.rows(&bucket)?;
                match &bucket[..] {
                    b"key" => rows.last().map_or(Ok(()), &mut add)?,
                    _ => rows.try_for_each(&mut add)?,
                }
            }
            Ok(crc)
        };
        compute().map_err(|error| self.snapshot_error(describe_error(&error)))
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
        copy_buckets(self, sink)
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
        Ok(StoppableRows {
            rows: self.database.rows(bucket)?,
            stop: &self.stop,
        })
    }
}

/// The rows of a bucket. Each is an error once `stop` is set.
struct StoppableRows<'a> {
    rows: bolt::Rows<'a, File>,
    stop: &'a AtomicBool,
}

impl Iterator for StoppableRows<'_> {
    type Item = BucketRow<bolt::Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.rows.next()?;
        if self.stop.load(Relaxed) {
            let (action, source) = ("read on", ErrorKind::Interrupted.into());
            return Some(Err(bolt::Error::Io { action, source }));
        }
        Some(row)
    }

    /// Reads only the pages on the path to that row.
    fn last(self) -> Option<Self::Item> {
        self.rows.last()
    }
}

/// Formats bytes as etcd's tools print them, in Go's notation: `[1 2 3]`.
fn format_bytes(bytes: &[u8]) -> String {
    let bytes: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("[{}]", bytes.join(" "))
}

/// Describes why a file cannot be used. The prefix "bolt: " is removed, because it means nothing to users.
fn describe_error(error: &bolt::Error) -> String {
    let error = error.to_string();
    let error = error.strip_prefix("bolt: ").unwrap_or(&error);
    format!("cannot be used: {error}")
}

/// The program that decompresses the file, if it is compressed.
fn detect_decompressor(file: &File) -> io::Result<Option<&'static str>> {
    let mut head = [0; 8];
    match file.read_exact_at(&mut head, 0) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    Ok(COMPRESSION_MAGICS
        .iter()
        .find(|(magic, _)| head.starts_with(magic))
        .map(|(_, program)| *program))
}

/// The result of comparing a file with its checksum.
enum ChecksumResult {
    /// The file has no checksum: it is a copy of an etcd's `member/snap/db`, or was truncated.
    Missing,
    /// The checksum matches.
    Intact,
    /// The checksum does not match.
    Differs { expected: Vec<u8>, found: Vec<u8> },
}

/// Verifies the SHA-256 at the end of a database file. Returns `false` if the file has none.
///
/// # Errors
/// I/O errors, and [`ErrorKind::InvalidData`] if the checksum does not match.
pub fn has_intact_sum(file: &File) -> io::Result<bool> {
    match verify_checksum(file)? {
        ChecksumResult::Missing => Ok(false),
        ChecksumResult::Intact => Ok(true),
        ChecksumResult::Differs { .. } => Err(io::Error::new(
            ErrorKind::InvalidData,
            "its content does not match the checksum at its end",
        )),
    }
}

/// Whether a file has a checksum. Like etcd's tools, this infers it from the length: whole pages plus 32 bytes. Every
/// page size is a multiple of the smallest one.
fn has_sum(file: &File) -> io::Result<bool> {
    Ok(file.metadata()?.len() % MIN_PAGE_BYTES == CHECKSUM_BYTES)
}

/// Compares a file's content with the SHA-256 at its end.
fn verify_checksum(file: &File) -> io::Result<ChecksumResult> {
    if !has_sum(file)? {
        return Ok(ChecksumResult::Missing);
    }
    let content_length = file.metadata()?.len() - CHECKSUM_BYTES;
    let mut context = digest::Context::new(&digest::SHA256);
    let mut chunk = vec![0; READ_CHUNK_BYTES];
    let mut offset = 0;
    while offset < content_length {
        let length = (content_length - offset).min(READ_CHUNK_BYTES as u64) as usize;
        file.read_exact_at(&mut chunk[..length], offset)?;
        context.update(&chunk[..length]);
        offset += length as u64;
    }
    let mut expected = vec![0; CHECKSUM_BYTES as usize];
    file.read_exact_at(&mut expected, content_length)?;
    let found = context.finish();
    Ok(if expected == found.as_ref() {
        ChecksumResult::Intact
    } else {
        ChecksumResult::Differs {
            expected,
            found: found.as_ref().to_vec(),
        }
    })
}
