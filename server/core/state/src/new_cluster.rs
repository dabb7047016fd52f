//! Rewrites a state for a new cluster: the rows of etcd's buckets with new members, as `etcdutl snapshot restore`
//! changes them.

use std::collections::BTreeMap;

use bytes::Bytes;
use mvcc::{Revision, RowKey, SCHEDULED_COMPACT};

use crate::{
    BucketSink, CopyError,
    machine::{Applied, CONF_STATE, CONSISTENT_INDEX, TERM},
    members::{Members, conf_state_json},
};

/// Maximum number of rows of `meta`, which are all held in memory. etcd has seven.
const MAX_META_ROWS: usize = 1000;

/// What the new cluster begins with, besides the keys, leases and users of the old one.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// The new members. Those of the old cluster, and its removed ones, are forgotten.
    pub members: Members,
    /// The entry that the state stands for in the log of the new cluster.
    pub applied: Applied,
    /// By how much the newest revision rises, so that clients never see a revision again that the
    /// old cluster may have given out.
    pub bump: u64,
    /// Whether all history up to the newest revision is compacted: a watcher that continues at an
    /// old revision then fails instead of missing events.
    pub mark_compacted: bool,
}

/// Buckets that are written even if the source has none, in the order of their names.
const REWRITTEN: [Bucket; 4] = [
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
    /// Copied as it is.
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
    /// Takes all buckets of the old state and gives `sink` those of the new one. Call
    /// [`RestorePass::finish`] after the last row.
    pub fn into_sink<'a, K: BucketSink>(&'a self, sink: &'a mut K) -> RestorePass<'a, K> {
        RestorePass {
            new_cluster: self,
            sink,
            bucket: Bucket::Other,
            missing: &REWRITTEN,
            newest: 0,
            meta: BTreeMap::new(),
        }
    }
}

/// A pass over the rows. Two passes over the same rows give the same rows.
pub struct RestorePass<'a, K> {
    new_cluster: &'a NewCluster,
    sink: &'a mut K,
    bucket: Bucket,
    /// Buckets that the sink has not got yet.
    missing: &'static [Bucket],
    /// The newest revision so far; 0 without keys.
    newest: i64,
    meta: BTreeMap<Bytes, Bytes>,
}

impl<K: BucketSink> BucketSink for RestorePass<'_, K> {
    type Error = CopyError<K::Error>;

    fn bucket(&mut self, name: &str) -> Result<(), Self::Error> {
        self.end_bucket()?;
        while let Some((next, rest)) = self.missing.split_first()
            && next.name() <= name
        {
            self.missing = rest;
            self.begin_bucket(*next)?;
            if next.name() == name {
                return Ok(());
            }
            self.end_bucket()?;
        }
        self.bucket = Bucket::Other;
        self.sink.bucket(name).map_err(CopyError::Outside)
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Self::Error> {
        match self.bucket {
            Bucket::Members | Bucket::MembersRemoved => return Ok(()),
            Bucket::Meta => {
                if self.meta.len() == MAX_META_ROWS {
                    return Err(foreign_row_error(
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
                Some(row) => self.newest = row.revision.main,
                None => return Err(foreign_row_error("key", key, "it is no revision")),
            },
            Bucket::Other => {}
        }
        self.sink.row(key, value).map_err(CopyError::Outside)
    }
}

impl<K: BucketSink> RestorePass<'_, K> {
    /// Ends the last bucket. Returns the newest revision; 0 if there never was a key.
    ///
    /// # Errors
    /// An error of the sink, or a revision that is too large.
    pub fn finish(mut self) -> Result<i64, CopyError<K::Error>> {
        self.end_bucket()?;
        while let Some((next, rest)) = self.missing.split_first() {
            self.missing = rest;
            self.begin_bucket(*next)?;
            self.end_bucket()?;
        }
        Ok(self.newest)
    }

    fn begin_bucket(&mut self, bucket: Bucket) -> Result<(), CopyError<K::Error>> {
        self.bucket = bucket;
        self.sink.bucket(bucket.name()).map_err(CopyError::Outside)
    }

    /// Writes the rows that are new.
    fn end_bucket(&mut self) -> Result<(), CopyError<K::Error>> {
        let rows = match self.bucket {
            Bucket::Key => self.revision_bump_row()?,
            Bucket::Members => {
                let members = self.new_cluster.members.iter();
                // IDs are hexadecimal without padding, so their order is not that of the keys.
                members.map(|member| member.row()).collect()
            }
            Bucket::Meta => self.changed_meta(),
            Bucket::MembersRemoved | Bucket::Other => BTreeMap::new(),
        };
        self.bucket = Bucket::Other;
        for (key, value) in rows {
            self.sink.row(&key, &value).map_err(CopyError::Outside)?;
        }
        Ok(())
    }

    /// The row without a value that raises the newest revision.
    fn revision_bump_row(&mut self) -> Result<BTreeMap<Bytes, Bytes>, CopyError<K::Error>> {
        if self.new_cluster.bump == 0 {
            return Ok(BTreeMap::new());
        }
        let newest = self.newest.checked_add_unsigned(self.new_cluster.bump);
        let Some(newest) = newest.filter(|newest| *newest < i64::MAX) else {
            let key = Revision::start(self.newest).encode();
            return Err(foreign_row_error(
                "key",
                &key,
                "the newest revision cannot rise by so much",
            ));
        };
        self.newest = newest;
        let row = (Revision::start(newest).encode(), Bytes::new());
        Ok(BTreeMap::from([row]))
    }

    fn changed_meta(&mut self) -> BTreeMap<Bytes, Bytes> {
        let mut meta = std::mem::take(&mut self.meta);
        let mut put = |key: &'static [u8], value| meta.insert(Bytes::from_static(key), value);
        let number = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
        let NewCluster {
            members, applied, ..
        } = self.new_cluster;
        put(CONSISTENT_INDEX, number(applied.index));
        put(TERM, number(applied.term));
        put(CONF_STATE, conf_state_json(&members.conf_state()));
        if self.new_cluster.mark_compacted && self.newest > 0 {
            put(SCHEDULED_COMPACT, Revision::start(self.newest).encode());
        }
        meta
    }
}

fn foreign_row_error<E>(bucket: &'static str, key: &[u8], reason: &str) -> CopyError<E> {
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

    type Rows = Vec<(String, Vec<(Vec<u8>, Vec<u8>)>)>;
    type SourceBuckets<'a> = [(&'a str, Vec<(Vec<u8>, &'a [u8])>)];

    #[derive(Default)]
    struct RecordingSink(Rows);

    impl BucketSink for RecordingSink {
        type Error = Infallible;

        fn bucket(&mut self, name: &str) -> Result<(), Infallible> {
            self.0.push((name.to_owned(), Vec::new()));
            Ok(())
        }

        fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
            let (_, rows) = self.0.last_mut().unwrap();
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
            // As text the larger one comes first.
            members: [member(0xf), member(0x1f)].into_iter().collect(),
            applied: Applied { index: 2, term: 1 },
            bump,
            mark_compacted,
        }
    }

    fn restore(
        new_cluster: &NewCluster,
        buckets: &SourceBuckets<'_>,
    ) -> Result<(Rows, i64), CopyError<Infallible>> {
        let mut recorded = RecordingSink::default();
        let mut sink = new_cluster.into_sink(&mut recorded);
        for (name, rows) in buckets {
            sink.bucket(name)?;
            for (key, value) in rows {
                sink.row(key, value)?;
            }
        }
        let newest = sink.finish()?;
        Ok((recorded.0, newest))
    }

    fn revision(main: i64) -> Vec<u8> {
        Revision::start(main).encode().to_vec()
    }

    #[test]
    fn restore_replaces_members_and_log_position() {
        let old = [
            ("auth", vec![(b"a".to_vec(), &b"1"[..])]),
            ("key", vec![(revision(7), b"kv")]),
            ("members", vec![(b"9".to_vec(), b"old")]),
            ("members_removed", vec![(b"8".to_vec(), b"removed")]),
            (
                "meta",
                vec![(b"confState".to_vec(), b"old"), (b"x".to_vec(), b"kept")],
            ),
            ("test", vec![]),
        ];

        let (rows, newest) = restore(&new_cluster(0, false), &old).unwrap();
        assert_eq!(newest, 7);
        let names: Vec<&str> = rows.iter().map(|(name, _)| &name[..]).collect();
        assert_eq!(
            names,
            ["auth", "key", "members", "members_removed", "meta", "test"]
        );

        assert_eq!(rows[0].1, [(b"a".to_vec(), b"1".to_vec())]);
        assert_eq!(rows[1].1, [(revision(7), b"kv".to_vec())]);
        let keys = |bucket: usize| -> Vec<&[u8]> {
            rows[bucket].1.iter().map(|(key, _)| &key[..]).collect()
        };
        assert_eq!(keys(2), [&b"1f"[..], b"f"]);
        assert!(keys(3).is_empty());
        assert_eq!(
            keys(4),
            [&b"confState"[..], b"consistent_index", b"term", b"x"]
        );
        let conf_state = br#"{"voters":[15,31],"auto_leave":false}"#;
        assert_eq!(rows[4].1[0].1, conf_state);
    }

    #[test]
    fn bump_raises_and_compacts_revision() {
        let old = [("key", vec![(revision(7), &b"kv"[..])])];
        let (rows, newest) = restore(&new_cluster(100, true), &old).unwrap();
        assert_eq!(newest, 107);
        assert_eq!(rows[0].1[1], (revision(107), Vec::new()));
        let scheduled = rows[3].1.iter().find(|(key, _)| key == SCHEDULED_COMPACT);
        assert_eq!(scheduled.unwrap().1, revision(107));
        for bump in [i64::MAX as u64 - 7, u64::MAX] {
            let refused = restore(&new_cluster(bump, true), &old).unwrap_err();
            assert!(refused.to_string().contains("cannot rise"), "{refused}");
        }
    }

    #[test]
    fn empty_state_gets_required_buckets() {
        let (rows, newest) = restore(&new_cluster(0, true), &[]).unwrap();
        assert_eq!(newest, 0);
        let names: Vec<&str> = rows.iter().map(|(name, _)| &name[..]).collect();
        assert_eq!(names, ["key", "members", "members_removed", "meta"]);
    }
}
