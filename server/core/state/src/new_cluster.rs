//! Rewrites etcd's buckets for a new cluster, as `etcdutl snapshot restore` does: it replaces the members and the log
//! position.

use std::collections::BTreeMap;

use bytes::Bytes;
use mvcc::{Revision, RowKey, SCHEDULED_COMPACT};

use crate::{
    BucketSink, CopyError,
    machine::{Applied, CONF_STATE_KEY, CONSISTENT_INDEX_KEY, TERM_KEY},
    members::{Members, conf_state_json},
};

/// Maximum number of rows of `meta`, which are all held in memory. etcd has seven.
const MAX_META_ROWS: usize = 1000;

/// What the new cluster begins with, besides the keys, leases and users of the old one.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// The new members. Those of the old cluster, and its removed ones, are forgotten.
    pub members: Members,
    /// The log position at which the state begins in the new cluster.
    pub applied: Applied,
    /// How much to add to the newest revision, so that clients never see a revision again that the old cluster may have
    /// issued after the snapshot.
    pub bump: u64,
    /// Whether all history up to the newest revision is compacted: a watcher that continues at an
    /// old revision then fails instead of missing events.
    pub mark_compacted: bool,
}

/// Buckets that are written even if the source has none, in the order of their names.
const REQUIRED_BUCKETS: [Bucket; 4] = [
    Bucket::Key,
    Bucket::Members,
    Bucket::MembersRemoved,
    Bucket::Meta,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bucket {
    Key,
    Members,
    MembersRemoved,
    Meta,
    /// Any other bucket. It is copied unchanged.
    Other,
}

impl Bucket {
    const fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Members => "members",
            Self::MembersRemoved => "members_removed",
            Self::Meta => "meta",
            Self::Other => "",
        }
    }
}

impl NewCluster {
    /// Returns a sink that receives the buckets of the old state, and writes those of the new state to `sink`. Call
    /// [`RestorePass::finish`] after the last row.
    pub fn rewriting_sink<'a, K: BucketSink>(&'a self, sink: &'a mut K) -> RestorePass<'a, K> {
        RestorePass {
            new_cluster: self,
            sink,
            bucket: Bucket::Other,
            pending_buckets: &REQUIRED_BUCKETS,
            newest_revision: 0,
            meta: BTreeMap::new(),
        }
    }
}

/// One pass that rewrites the rows for a new cluster. It is deterministic: the same input gives the same output.
pub struct RestorePass<'a, K> {
    new_cluster: &'a NewCluster,
    sink: &'a mut K,
    /// The bucket whose rows are being received.
    bucket: Bucket,
    /// The buckets of `REQUIRED_BUCKETS` that have not been written to `sink` yet.
    pending_buckets: &'static [Bucket],
    /// The newest revision so far; 0 without keys.
    newest_revision: i64,
    /// The rows of `meta`, held back until the bucket ends so that some can be replaced.
    meta: BTreeMap<Bytes, Bytes>,
}

impl<K: BucketSink> BucketSink for RestorePass<'_, K> {
    type Error = CopyError<K::Error>;

    fn begin_bucket(&mut self, name: &str) -> Result<(), Self::Error> {
        self.end_bucket()?;
        // Buckets must be written in order. So first write the required ones that sort before `name`, which the source
        // lacks. If `name` itself is required, begin it and return.
        while let Some((next, rest)) = self.pending_buckets.split_first()
            && next.name() <= name
        {
            self.pending_buckets = rest;
            self.begin_required_bucket(*next)?;
            if next.name() == name {
                return Ok(());
            }
            self.end_bucket()?;
        }
        self.bucket = Bucket::Other;
        self.sink
            .begin_bucket(name)
            .map_err(CopyError::SinkOrSource)
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Self::Error> {
        match self.bucket {
            // The old members are dropped. `end_bucket` writes the new ones.
            Bucket::Members | Bucket::MembersRemoved => return Ok(()),
            Bucket::Meta => {
                if self.meta.len() == MAX_META_ROWS {
                    return Err(invalid_row_error(
                        "meta",
                        key,
                        "its bucket has too many rows",
                    ));
                }
                let key = Bytes::copy_from_slice(key);
                let value = Bytes::copy_from_slice(value);
                self.meta.insert(key, value);
                return Ok(());
            }
            Bucket::Key => match RowKey::decode(key) {
                Some(row) => self.newest_revision = row.revision.main,
                None => return Err(invalid_row_error("key", key, "it is no revision")),
            },
            Bucket::Other => {}
        }
        self.sink
            .add_row(key, value)
            .map_err(CopyError::SinkOrSource)
    }
}

impl<K: BucketSink> RestorePass<'_, K> {
    /// Ends the last bucket. Returns the newest revision; 0 if there never was a key.
    ///
    /// # Errors
    /// An error of the sink, or a revision that is too large.
    pub fn finish(mut self) -> Result<i64, CopyError<K::Error>> {
        self.end_bucket()?;
        while let Some((next, rest)) = self.pending_buckets.split_first() {
            self.pending_buckets = rest;
            self.begin_required_bucket(*next)?;
            self.end_bucket()?;
        }
        Ok(self.newest_revision)
    }

    fn begin_required_bucket(&mut self, bucket: Bucket) -> Result<(), CopyError<K::Error>> {
        self.bucket = bucket;
        self.sink
            .begin_bucket(bucket.name())
            .map_err(CopyError::SinkOrSource)
    }

    /// Ends the current bucket by writing the rows that the new cluster adds to it or replaces in it.
    fn end_bucket(&mut self) -> Result<(), CopyError<K::Error>> {
        let rows = match self.bucket {
            Bucket::Key => self.revision_bump_row()?,
            Bucket::Members => {
                let members = self.new_cluster.members.iter();
                // The keys are unpadded hexadecimal IDs. Collecting into a `BTreeMap` sorts them as bytes.
                members.map(|member| member.row()).collect()
            }
            Bucket::Meta => self.changed_meta(),
            Bucket::MembersRemoved | Bucket::Other => BTreeMap::new(),
        };
        self.bucket = Bucket::Other;
        for (key, value) in rows {
            self.sink
                .add_row(&key, &value)
                .map_err(CopyError::SinkOrSource)?;
        }
        Ok(())
    }

    /// A row with an empty value at the bumped revision, which makes that the newest one. No row if `bump` is 0.
    fn revision_bump_row(&mut self) -> Result<BTreeMap<Bytes, Bytes>, CopyError<K::Error>> {
        if self.new_cluster.bump == 0 {
            return Ok(BTreeMap::new());
        }
        let bumped = self
            .newest_revision
            .checked_add_unsigned(self.new_cluster.bump);
        let Some(bumped) = bumped.filter(|revision| *revision < i64::MAX) else {
            let key = Revision::start(self.newest_revision).encode();
            return Err(invalid_row_error(
                "key",
                &key,
                "the newest revision cannot rise by so much",
            ));
        };
        self.newest_revision = bumped;
        let row = (Revision::start(bumped).encode(), Bytes::new());
        Ok(BTreeMap::from([row]))
    }

    /// The rows of `meta` with the new cluster's log position and membership, and its compaction if one is requested.
    fn changed_meta(&mut self) -> BTreeMap<Bytes, Bytes> {
        let mut meta = std::mem::take(&mut self.meta);
        let mut put = |key: &'static [u8], value| meta.insert(Bytes::from_static(key), value);
        let encode_number = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
        let NewCluster {
            members, applied, ..
        } = self.new_cluster;
        put(CONSISTENT_INDEX_KEY, encode_number(applied.index));
        put(TERM_KEY, encode_number(applied.term));
        put(CONF_STATE_KEY, conf_state_json(&members.conf_state()));
        if self.new_cluster.mark_compacted && self.newest_revision > 0 {
            put(
                SCHEDULED_COMPACT,
                Revision::start(self.newest_revision).encode(),
            );
        }
        meta
    }
}

fn invalid_row_error<E>(bucket: &'static str, key: &[u8], reason: &str) -> CopyError<E> {
    CopyError::Store(mvcc::Error::Foreign {
        bucket,
        key: Bytes::copy_from_slice(key),
        reason: reason.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::Member;

    /// Buckets as (name, rows), and each row as (key, value).
    type BucketList = Vec<(String, Vec<(Vec<u8>, Vec<u8>)>)>;
    type SourceBuckets<'a> = [(&'a str, Vec<(Vec<u8>, &'a [u8])>)];

    #[derive(Default)]
    struct RecordingSink {
        buckets: BucketList,
    }

    impl BucketSink for RecordingSink {
        type Error = Infallible;

        fn begin_bucket(&mut self, name: &str) -> Result<(), Infallible> {
            self.buckets.push((name.to_owned(), Vec::new()));
            Ok(())
        }

        fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
            let (_, rows) = self.buckets.last_mut().unwrap();
            rows.push((key.to_vec(), value.to_vec()));
            Ok(())
        }
    }

    fn new_cluster(bump: u64, mark_compacted: bool) -> NewCluster {
        let member = |id| Member {
            id,
            ..Member::default()
        };
        NewCluster {
            // As a key, "1f" sorts before "f", although it is the larger ID.
            members: [member(0xf), member(0x1f)].into_iter().collect(),
            applied: Applied { index: 2, term: 1 },
            bump,
            mark_compacted,
        }
    }

    /// Returns the rewritten buckets and their newest revision.
    fn restore(
        new_cluster: &NewCluster,
        buckets: &SourceBuckets<'_>,
    ) -> Result<(BucketList, i64), CopyError<Infallible>> {
        let mut recording_sink = RecordingSink::default();
        let mut sink = new_cluster.rewriting_sink(&mut recording_sink);
        for (name, rows) in buckets {
            sink.begin_bucket(name)?;
            for (key, value) in rows {
                sink.add_row(key, value)?;
            }
        }
        let newest_revision = sink.finish()?;
        Ok((recording_sink.buckets, newest_revision))
    }

    fn revision_key(main: i64) -> Vec<u8> {
        Revision::start(main).encode().to_vec()
    }

    /// The rows of one bucket, as (key, value).
    fn rows_in<'a>(buckets: &'a BucketList, name: &str) -> &'a [(Vec<u8>, Vec<u8>)] {
        let (_, rows) = buckets.iter().find(|(bucket, _)| bucket == name).unwrap();
        rows
    }
    #[test]
    fn restore_replaces_members_and_log_position() {
        let old = [
            ("auth", vec![(b"a".to_vec(), &b"1"[..])]),
            ("key", vec![(revision_key(7), b"kv")]),
            ("members", vec![(b"9".to_vec(), b"old")]),
            ("members_removed", vec![(b"8".to_vec(), b"removed")]),
            (
                "meta",
                vec![(b"confState".to_vec(), b"old"), (b"x".to_vec(), b"kept")],
            ),
            ("test", vec![]),
        ];

        let (bump, mark_compacted) = (0, false);
        let (buckets, newest_revision) = restore(&new_cluster(bump, mark_compacted), &old).unwrap();
        assert_eq!(newest_revision, 7);
        let names: Vec<&str> = buckets.iter().map(|(name, _)| &name[..]).collect();
        assert_eq!(
            names,
            ["auth", "key", "members", "members_removed", "meta", "test"]
        );

        assert_eq!(rows_in(&buckets, "auth"), [(b"a".to_vec(), b"1".to_vec())]);
        assert_eq!(
            rows_in(&buckets, "key"),
            [(revision_key(7), b"kv".to_vec())]
        );
        let keys = |bucket: &str| -> Vec<&[u8]> {
            rows_in(&buckets, bucket)
                .iter()
                .map(|(key, _)| &key[..])
                .collect()
        };
        // Only the new members 0x1f and 0xf remain.
        assert_eq!(keys("members"), [&b"1f"[..], b"f"]);
        assert!(keys("members_removed").is_empty());
        assert_eq!(
            keys("meta"),
            [&b"confState"[..], b"consistent_index", b"term", b"x"]
        );
        let (_, conf_state) = &rows_in(&buckets, "meta")[0];
        assert_eq!(*conf_state, br#"{"voters":[15,31],"auto_leave":false}"#);
    }

    #[test]
    fn bump_raises_and_compacts_revision() {
        let old = [("key", vec![(revision_key(7), &b"kv"[..])])];
        let (bump, mark_compacted) = (100, true);
        let (buckets, newest_revision) = restore(&new_cluster(bump, mark_compacted), &old).unwrap();
        assert_eq!(newest_revision, 107);
        // An empty row at the bumped revision makes it the newest one.
        assert_eq!(rows_in(&buckets, "key")[1], (revision_key(107), Vec::new()));
        let (_, compacted) = rows_in(&buckets, "meta")
            .iter()
            .find(|(key, _)| key == SCHEDULED_COMPACT)
            .unwrap();
        assert_eq!(*compacted, revision_key(107));

        // These bumps would raise revision 7 to `i64::MAX` or beyond.
        for bump in [i64::MAX as u64 - 7, u64::MAX] {
            let refused = restore(&new_cluster(bump, mark_compacted), &old).unwrap_err();
            assert!(refused.to_string().contains("cannot rise"), "{refused}");
        }
    }

    #[test]
    fn empty_state_gets_required_buckets() {
        let (bump, mark_compacted) = (0, true);
        let (buckets, newest_revision) = restore(&new_cluster(bump, mark_compacted), &[]).unwrap();
        assert_eq!(newest_revision, 0);
        let names: Vec<&str> = buckets.iter().map(|(name, _)| &name[..]).collect();
        assert_eq!(names, ["key", "members", "members_removed", "meta"]);
    }
}
