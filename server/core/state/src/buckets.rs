//! The whole state as etcd stores it: the rows of its buckets, byte for byte. [`export`] produces the rows of an etcd
//! database, and [`import`] loads them from one.

use std::fmt;

use bytes::Bytes;
use mvcc::{Engine, Family, Import, Read};
use prost::Message;
use proto::{etcdserverpb::AlarmMember, leasepb};

use crate::{
    auth,
    machine::{
        CLUSTER_VERSION_KEY, CONF_STATE_KEY, CONSISTENT_INDEX_KEY, DOWNGRADE_KEY,
        STORAGE_VERSION_KEY, TERM_KEY,
    },
    members::{Member, Members, member_key},
    version::{self, Downgrade, Version},
};

/// etcd's buckets, sorted by name. etcd creates all of them at its first start.
const BUCKETS: [Family; 10] = [
    Family::Alarm,
    Family::Auth,
    Family::AuthRoles,
    Family::AuthUsers,
    Family::Cluster,
    Family::Key,
    Family::Lease,
    Family::Members,
    Family::MembersRemoved,
    Family::Meta,
];
/// A bucket of etcd's own tests, which no server reads.
const TEST_BUCKET: &[u8] = b"test";
/// Bytes that one cursor reads before it is reopened. An open cursor keeps its data in memory and its files on disk,
/// even after RocksDB's compactions have replaced them.
const MAX_CURSOR_BYTES: usize = 64 << 20;
/// Maximum number of rows of `meta`, which are all held in memory. etcd has seven.
const MAX_META_ROWS: usize = 1000;

/// Receives the rows of buckets.
pub trait BucketSink {
    /// The sink's error.
    type Error;

    /// Begins the next bucket. Names ascend.
    ///
    /// # Errors
    /// An error of the sink.
    fn begin_bucket(&mut self, name: &str) -> Result<(), Self::Error>;

    /// Adds the next row of the bucket. Keys ascend.
    ///
    /// # Errors
    /// An error of the sink.
    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Self::Error>;

    /// Whether the sink needs the rows of a bucket. If not, [`export`] does not read them.
    fn needs_rows(&self, _bucket: &str) -> bool {
        true
    }
}

/// A row of a bucket as key and value, or an error.
pub type BucketRow<E> = Result<(Bytes, Bytes), E>;

/// Provides buckets with rows.
pub trait BucketSource {
    /// The source's error.
    type Error;

    /// The names of all buckets.
    ///
    /// # Errors
    /// An error of the source.
    fn buckets(&self) -> Result<Vec<Vec<u8>>, Self::Error>;

    /// The rows of a bucket in the order of keys; none when there is no such bucket.
    ///
    /// # Errors
    /// An error of the source.
    fn rows(
        &self,
        bucket: &[u8],
    ) -> Result<impl Iterator<Item = BucketRow<Self::Error>>, Self::Error>;
}

/// Why the state could not be copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyError<E> {
    /// The sink or the source failed.
    SinkOrSource(E),
    /// The store failed, or a row of the source is not one that etcd writes.
    Store(mvcc::Error),
    /// A bucket that this version does not know.
    Bucket(String),
    /// Written by a newer server.
    Newer {
        /// The name of the row that holds the version.
        row: &'static str,
        /// The version in that row.
        version: Version,
    },
}

impl<E: fmt::Display> fmt::Display for CopyError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SinkOrSource(error) => error.fmt(f),
            Self::Store(error) => error.fmt(f),
            Self::Bucket(name) => write!(
                f,
                "bucket {name:?} has rows, and this cairn knows no such bucket; run a version of cairn \
                 that is compatible with the etcd that wrote it"
            ),
            Self::Newer { row, version } => write!(
                f,
                "the row {row} says {version}, and this server is {}: run a newer one",
                version::SERVER
            ),
        }
    }
}

impl<E: fmt::Display + fmt::Debug> std::error::Error for CopyError<E> {}

impl<E> From<mvcc::Error> for CopyError<E> {
    fn from(error: mvcc::Error) -> Self {
        Self::Store(error)
    }
}

/// Passes all of etcd's buckets with their rows to `sink`, exactly as etcd would store them. Cairn's own indexes and
/// counters are left out. Two exports of one snapshot are equal.
///
/// # Errors
/// An error of the sink or of the engine.
pub fn export<S: Read, K: BucketSink>(
    snapshot: &S,
    sink: &mut K,
) -> Result<(), CopyError<K::Error>> {
    for family in BUCKETS {
        sink.begin_bucket(family.name())
            .map_err(CopyError::SinkOrSource)?;
        if !sink.needs_rows(family.name()) {
            continue;
        }
        let mut start_key = Vec::new();
        while let Some(next_key) =
            export_chunk(snapshot, sink, family, &start_key, MAX_CURSOR_BYTES)?
        {
            start_key = next_key;
        }
    }
    Ok(())
}

/// The hash that `Maintenance.Hash` returns: CRC-32C over each bucket's name and rows, in order. It equals etcd's hash
/// for the same history. Memory use is bounded.
///
/// # Errors
/// An engine error.
pub fn hash<S: Read>(snapshot: &S) -> Result<u32, mvcc::Error> {
    let mut sink = HashingSink {
        crc: 0,
        in_meta: false,
    };
    export(snapshot, &mut sink)
        .map(|()| sink.crc)
        .map_err(|error| match error {
            CopyError::Store(error) => error,
            // Unreachable: an export has no other errors, and this sink never fails.
            error => mvcc::Error::Damaged(error.to_string()),
        })
}

/// The rows of `meta` that etcd leaves out of the hash. The index and the term change even with an empty entry.
const UNHASHED_META_KEYS: [&[u8]; 3] = [CONSISTENT_INDEX_KEY, TERM_KEY, STORAGE_VERSION_KEY];

struct HashingSink {
    crc: u32,
    in_meta: bool,
}

impl BucketSink for HashingSink {
    type Error = std::convert::Infallible;

    fn begin_bucket(&mut self, name: &str) -> Result<(), Self::Error> {
        self.crc = crc32c::crc32c_append(self.crc, name.as_bytes());
        self.in_meta = name == Family::Meta.name();
        Ok(())
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Self::Error> {
        if !(self.in_meta && UNHASHED_META_KEYS.contains(&key)) {
            self.crc = crc32c::crc32c_append(self.crc, key);
            self.crc = crc32c::crc32c_append(self.crc, value);
        }
        Ok(())
    }
}

/// Exports rows with one cursor, until it has read `max_bytes`. Returns the first key of the next chunk, or `None`
/// at the end of the family.
fn export_chunk<S: Read, K: BucketSink>(
    snapshot: &S,
    sink: &mut K,
    family: Family,
    from: &[u8],
    max_bytes: usize,
) -> Result<Option<Vec<u8>>, CopyError<K::Error>> {
    let mut cursor = snapshot
        .scan(family, from, None)
        .map_err(mvcc::Error::from)?;
    let mut bytes_read = 0;
    while cursor.is_valid() {
        let key = cursor.key();
        let value = cursor.value();
        if bytes_read >= max_bytes {
            return Ok(Some(key.to_vec()));
        }
        bytes_read += key.len() + value.len();
        if !mvcc::is_internal_row(family, key) {
            sink.add_row(key, value).map_err(CopyError::SinkOrSource)?;
        }
        cursor.next().map_err(mvcc::Error::from)?;
    }
    Ok(None)
}

/// Fills an empty engine with the rows of etcd's buckets, derives Cairn's own indexes, and makes it durable. The
/// store's revision is that of the last row or compaction. Its size is that of the rows, as after a defragmentation.
///
/// Memory use is bounded. After an error, or a crash before the end, the engine cannot be opened: discard it.
///
/// # Errors
/// The source or the engine fails, or a row is malformed.
pub fn import<E: Engine, B: BucketSource>(
    engine: &E,
    source: &B,
) -> Result<(), CopyError<B::Error>> {
    check_bucket_names(source)?;
    let meta = read_meta(source)?;
    let mut import = Import::begin(engine, meta)?;
    for family in buckets_without_meta_and_key() {
        let rows = source.rows(family.name().as_bytes());
        for row in rows.map_err(CopyError::SinkOrSource)? {
            let (key, value) = row.map_err(CopyError::SinkOrSource)?;
            check_non_key_row(family, &key, &value)?;
            import.add_row(family, key, value)?;
        }
    }
    for row in source.rows(b"key").map_err(CopyError::SinkOrSource)? {
        let (key, value) = row.map_err(CopyError::SinkOrSource)?;
        import.add_version(key, value)?;
    }
    Ok(import.finish()?)
}

/// Reads all rows and validates each on its own, as [`import`] does. Returns their number.
///
/// # Errors
/// The source fails, or a row is malformed.
pub fn check_rows<B: BucketSource>(source: &B) -> Result<u64, CopyError<B::Error>> {
    check_bucket_names(source)?;
    let mut count = read_meta(source)?.len() as u64;
    for family in buckets_without_meta_and_key() {
        let rows = source.rows(family.name().as_bytes());
        for row in rows.map_err(CopyError::SinkOrSource)? {
            let (key, value) = row.map_err(CopyError::SinkOrSource)?;
            check_non_key_row(family, &key, &value)?;
            count += 1;
        }
    }
    let mut previous_revision = None;
    for row in source.rows(b"key").map_err(CopyError::SinkOrSource)? {
        let (key, value) = row.map_err(CopyError::SinkOrSource)?;
        let (row_key, _) = mvcc::read_version(&key, &value, previous_revision)?;
        previous_revision = Some(row_key.revision);
        count += 1;
    }
    Ok(count)
}

/// All buckets except `meta` and `key`, which are read separately.
fn buckets_without_meta_and_key() -> impl Iterator<Item = Family> {
    BUCKETS
        .into_iter()
        .filter(|family| !matches!(family, Family::Meta | Family::Key))
}
/// Refuses rows in buckets that this server does not know.
fn check_bucket_names<B: BucketSource>(source: &B) -> Result<(), CopyError<B::Error>> {
    for name in source.buckets().map_err(CopyError::SinkOrSource)? {
        let known = BUCKETS
            .iter()
            .any(|family| family.name().as_bytes() == name);
        if known || name == TEST_BUCKET {
            continue;
        }
        let mut rows = source.rows(&name).map_err(CopyError::SinkOrSource)?;
        if rows.next().is_some() {
            let name = String::from_utf8_lossy(&name).into_owned();
            return Err(CopyError::Bucket(name));
        }
    }
    Ok(())
}

/// All rows of the bucket `meta`.
pub(crate) fn read_meta<B: BucketSource>(
    source: &B,
) -> Result<Vec<(Bytes, Bytes)>, CopyError<B::Error>> {
    let mut meta = Vec::new();
    for row in source.rows(b"meta").map_err(CopyError::SinkOrSource)? {
        let (key, value) = row.map_err(CopyError::SinkOrSource)?;
        check_non_key_row(Family::Meta, &key, &value)?;
        meta.push((key, value));
        if meta.len() > MAX_META_ROWS {
            // The error must name some row, so it names the first.
            let (key, _) = meta.swap_remove(0);
            return Err(malformed_row_error(
                Family::Meta,
                &key,
                "its bucket has too many rows",
            ));
        }
    }
    Ok(meta)
}

/// Checks that the server could read a row at startup. It applies to all buckets except `key`.
fn check_non_key_row<E>(family: Family, key: &Bytes, value: &Bytes) -> Result<(), CopyError<E>> {
    let refuse = |reason: &str| Err(malformed_row_error(family, key, reason));
    match family {
        Family::Meta if [CONSISTENT_INDEX_KEY, TERM_KEY].contains(&&key[..]) => match value.len() {
            8 => Ok(()),
            _ => refuse("its value is no number of 8 bytes"),
        },
        Family::Meta if key == CONF_STATE_KEY => {
            if is_json(value) {
                Ok(())
            } else {
                refuse("its value is no JSON")
            }
        }
        Family::Meta if key == STORAGE_VERSION_KEY => check_version(
            family,
            key,
            value,
            "storageVersion",
            version::SERVER.release(),
        ),
        Family::Cluster if key == CLUSTER_VERSION_KEY => {
            check_version(family, key, value, "clusterVersion", version::SERVER)
        }
        Family::Cluster if key == DOWNGRADE_KEY => match serde_json::from_slice::<Downgrade>(value)
        {
            Ok(_) => Ok(()),
            Err(error) => refuse(&error.to_string()),
        },
        Family::Lease => match leasepb::Lease::decode(value.clone()) {
            Ok(lease) if lease.id.to_be_bytes()[..] == key[..] => Ok(()),
            Ok(_) => refuse("its value is of another lease"),
            Err(error) => refuse(&error.to_string()),
        },
        // An alarm is encoded in its key.
        Family::Alarm => match AlarmMember::decode(key.clone()) {
            Ok(_) => Ok(()),
            Err(error) => refuse(&error.to_string()),
        },
        Family::Members => match serde_json::from_slice::<Member>(value) {
            Ok(member) if member_key(member.id) == key => Ok(()),
            Ok(_) => refuse("its value is of another member"),
            Err(error) => refuse(&error.to_string()),
        },
        // The key must be a member ID, which is checked by loading it as the only removed member.
        Family::MembersRemoved => Members::load([].into_iter(), [key.clone()].into_iter())
            .map(|_| ())
            .or_else(|reason| refuse(&reason)),
        Family::Auth | Family::AuthUsers | Family::AuthRoles => {
            auth::check_row(family, key, value).or_else(|reason| refuse(&reason))
        }
        _ => Ok(()),
    }
}

fn is_json(value: &[u8]) -> bool {
    serde_json::from_slice::<serde::de::IgnoredAny>(value).is_ok()
}

/// Checks that the value of a row is a version, and no newer than `newest`. `row` names the row in the error.
fn check_version<E>(
    family: Family,
    key: &[u8],
    value: &[u8],
    row: &'static str,
    newest: Version,
) -> Result<(), CopyError<E>> {
    let text = String::from_utf8_lossy(value);
    match text.parse::<Version>() {
        Ok(version) if version > newest => Err(CopyError::Newer { row, version }),
        Ok(_) => Ok(()),
        Err(reason) => Err(malformed_row_error(family, key, &reason)),
    }
}

/// The error for a row that etcd would not have written.
fn malformed_row_error<E>(family: Family, key: &[u8], reason: &str) -> CopyError<E> {
    CopyError::Store(mvcc::Error::Foreign {
        bucket: family.name(),
        key: Bytes::copy_from_slice(key),
        reason: reason.to_owned(),
    })
}
