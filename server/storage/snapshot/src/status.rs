//! What `etcdutl snapshot status` reports about a snapshot.

use std::{
    collections::HashSet,
    convert::Infallible,
    hash::{BuildHasher, RandomState},
};

use mvcc::RowKey;
use prost::Message;
use state::{BucketSink, CopyError};

use crate::{Error, Rows, Snapshot};

/// A summary of a snapshot. All values equal those that etcdutl reports for the same file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C of all buckets. Snapshots with the same content have the same hash.
    pub hash: u32,
    /// The newest revision; 0 without keys.
    pub revision: i64,
    /// The number of keys that exist at that revision.
    pub keys: usize,
    /// Length of the database in bytes, without the checksum.
    pub bytes: u64,
    /// The version of etcd's storage; `None` before etcd 3.6.
    pub version: Option<String>,
}

impl Snapshot {
    /// Reads all rows to compute the status. This takes about 32 bytes of memory for each key.
    ///
    /// # Errors
    /// The snapshot is damaged.
    pub fn status(&self) -> Result<Status, Error> {
        let mut builder = StatusBuilder {
            crc: 0,
            revision: 0,
            version: None,
            bucket: Bucket::Other,
            // To save memory, each key is stored as two independent 64-bit hashes.
            key_hashers: [RandomState::new(), RandomState::new()],
            key_hashes: HashSet::new(),
            problem: None,
        };
        let damaged = |problem: String| self.snapshot_error(format!("is damaged: {problem}"));
        self.copy_to(&mut builder)
            .map_err(|error: CopyError<Infallible>| damaged(error.to_string()))?;
        match builder.problem {
            Some(problem) => Err(damaged(problem)),
            None => Ok(Status {
                hash: builder.crc,
                revision: builder.revision,
                keys: builder.key_hashes.len(),
                bytes: self.database().used_bytes(),
                version: builder.version,
            }),
        }
    }
}

/// A `KeyValue` with only its key, so that decoding does not copy the value.
#[derive(Clone, PartialEq, Message)]
struct KeyOnly {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Bucket {
    Key,
    Meta,
    Other,
}

/// Computes a [`Status`] from the rows that it receives.
struct StatusBuilder {
    crc: u32,
    revision: i64,
    version: Option<String>,
    /// The bucket whose rows are being received.
    bucket: Bucket,
    /// Two independent 64-bit hashers. To save memory, keys are identified by their combined 128-bit hash.
    key_hashers: [RandomState; 2],
    /// The hashes of the keys that exist after the rows so far.
    key_hashes: HashSet<[u64; 2]>,
    /// The error for the first row that cannot be parsed.
    problem: Option<String>,
}

impl BucketSink for StatusBuilder {
    type Error = Infallible;

    fn begin_bucket(&mut self, name: &str) -> Result<(), Infallible> {
        self.crc = crc32c::crc32c_append(self.crc, name.as_bytes());
        self.bucket = match name {
            "key" => Bucket::Key,
            "meta" => Bucket::Meta,
            _ => Bucket::Other,
        };
        Ok(())
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
        self.crc = crc32c::crc32c_append(self.crc, key);
        self.crc = crc32c::crc32c_append(self.crc, value);
        match self.bucket {
            Bucket::Key => match (RowKey::decode(key), KeyOnly::decode(value)) {
                (Some(row), Ok(kv)) => {
                    self.revision = row.revision.main;
                    let key_hash = self
                        .key_hashers
                        .each_ref()
                        .map(|hasher| hasher.hash_one(&kv.key));
                    if row.tombstone {
                        self.key_hashes.remove(&key_hash)
                    } else {
                        self.key_hashes.insert(key_hash)
                    };
                }
                _ => {
                    let text =
                        || format!("cannot parse the row {:?}", key.escape_ascii().to_string());
                    self.problem.get_or_insert_with(text);
                }
            },
            Bucket::Meta if key == b"storageVersion" => {
                self.version = Some(String::from_utf8_lossy(value).into_owned());
            }
            Bucket::Meta | Bucket::Other => {}
        }
        Ok(())
    }
}
