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

/// What is in a snapshot. All values are those of etcdutl for the same file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C of all buckets: two snapshots with the same hash have the same content.
    pub hash: u32,
    /// The newest revision; 0 without keys.
    pub revision: i64,
    /// Keys that exist at that revision.
    pub keys: usize,
    /// Length of the database in bytes, without the checksum.
    pub bytes: u64,
    /// The version of etcd's storage; `None` before etcd 3.6.
    pub version: Option<String>,
}

impl Snapshot {
    /// Reads all rows. Takes some 32 bytes of memory for each key.
    ///
    /// # Errors
    /// What is damaged, and what to do.
    pub fn status(&self) -> Result<Status, Error> {
        let mut summary = Summary {
            hash: 0,
            revision: 0,
            version: None,
            bucket: Bucket::Other,
            hashers: [RandomState::new(), RandomState::new()],
            keys: HashSet::new(),
            problem: None,
        };
        let damaged = |problem: String| self.snapshot_error(format!("is damaged: {problem}"));
        self.copy_to(&mut summary)
            .map_err(|error: CopyError<Infallible>| damaged(error.to_string()))?;
        match summary.problem {
            Some(problem) => Err(damaged(problem)),
            None => Ok(Status {
                hash: summary.hash,
                revision: summary.revision,
                keys: summary.keys.len(),
                bytes: self.database().used_bytes(),
                version: summary.version,
            }),
        }
    }
}

/// The only field of a KeyValue that counts here.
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

struct Summary {
    hash: u32,
    revision: i64,
    version: Option<String>,
    bucket: Bucket,
    /// Keys are identified by a 128-bit hash, which never collides by chance.
    hashers: [RandomState; 2],
    keys: HashSet<[u64; 2]>,
    /// The first row that is not understood.
    problem: Option<String>,
}

impl BucketSink for Summary {
    type Error = Infallible;

    fn bucket(&mut self, name: &str) -> Result<(), Infallible> {
        self.hash = crc32c::crc32c_append(self.hash, name.as_bytes());
        self.bucket = match name {
            "key" => Bucket::Key,
            "meta" => Bucket::Meta,
            _ => Bucket::Other,
        };
        Ok(())
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
        self.hash = crc32c::crc32c_append(self.hash, key);
        self.hash = crc32c::crc32c_append(self.hash, value);
        match self.bucket {
            Bucket::Key => match (RowKey::decode(key), KeyOnly::decode(value)) {
                (Some(row), Ok(kv)) => {
                    self.revision = row.revision.main;
                    let key_hash = self
                        .hashers
                        .each_ref()
                        .map(|hasher| hasher.hash_one(&kv.key));
                    if row.tombstone {
                        self.keys.remove(&key_hash)
                    } else {
                        self.keys.insert(key_hash)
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
