//! Rewrites etcd's buckets for a new cluster, as `etcdutl snapshot restore` does: it replaces the members and the log
//! position.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mvcc::{Family, Revision, RowKey, SCHEDULED_COMPACT};

use crate::{
    BucketRow, BucketSource, CopyError,
    buckets::read_meta,
    machine::{Applied, CONF_STATE_KEY, CONSISTENT_INDEX_KEY, TERM_KEY},
    members::{Members, conf_state_json},
};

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

/// The buckets of a new cluster's first state.
pub struct Rewritten<'a, B> {
    /// The newest revision; 0 if there never was a key.
    pub revision: i64,
    old: &'a B,
    /// By the names of their buckets. They follow the old rows of `key`, and replace those of any other bucket.
    new_rows: BTreeMap<&'static [u8], Rows>,
}

type Rows = BTreeMap<Bytes, Bytes>;

impl NewCluster {
    /// The buckets of `old`, as the new cluster begins with them.
    ///
    /// # Errors
    /// An error of the source, a row that etcd does not write, or a revision that is too large.
    pub fn rewrite<'a, B: BucketSource>(
        &self,
        old: &'a B,
    ) -> Result<Rewritten<'a, B>, CopyError<B::Error>> {
        let last_row = old.rows(b"key").and_then(|rows| rows.last().transpose());
        let newest = match last_row.map_err(CopyError::SinkOrSource)? {
            Some((key, _)) => {
                let row = RowKey::decode(&key).ok_or_else(|| key_error(&key, "it is no revision"));
                row?.revision.main
            }
            None => 0,
        };
        let revision = newest.checked_add_unsigned(self.bump);
        let Some(revision) = revision.filter(|revision| *revision < i64::MAX) else {
            let key = Revision::start(newest).encode();
            return Err(key_error(
                &key,
                "the newest revision cannot rise by so much",
            ));
        };

        // A row with an empty value makes its revision the newest one.
        let bump_row = (self.bump > 0).then(|| (Revision::start(revision).encode(), Bytes::new()));
        let members = self.members.iter().map(|member| member.row());
        let new_rows = [
            (Family::Key, Rows::from_iter(bump_row)),
            (Family::Members, members.collect()),
            (Family::MembersRemoved, Rows::new()),
            (Family::Meta, self.changed_meta(read_meta(old)?, revision)),
        ];
        let new_rows = new_rows.map(|(family, rows)| (family.name().as_bytes(), rows));
        Ok(Rewritten {
            revision,
            old,
            new_rows: new_rows.into(),
        })
    }

    /// The rows of `meta` with the new cluster's log position and membership, and its compaction if one is requested.
    fn changed_meta(&self, old: Vec<(Bytes, Bytes)>, revision: i64) -> Rows {
        let mut meta = Rows::from_iter(old);
        let mut put = |key: &'static [u8], value| meta.insert(Bytes::from_static(key), value);
        let encode_number = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
        put(CONSISTENT_INDEX_KEY, encode_number(self.applied.index));
        put(TERM_KEY, encode_number(self.applied.term));
        put(CONF_STATE_KEY, conf_state_json(&self.members.conf_state()));
        if self.mark_compacted && revision > 0 {
            put(SCHEDULED_COMPACT, Revision::start(revision).encode());
        }
        meta
    }
}

impl<B: BucketSource> BucketSource for Rewritten<'_, B> {
    type Error = B::Error;

    fn buckets(&self) -> Result<Vec<Vec<u8>>, B::Error> {
        let mut names = BTreeSet::from_iter(self.old.buckets()?);
        names.extend(self.new_rows.keys().map(|name| name.to_vec()));
        Ok(names.into_iter().collect())
    }

    fn rows(&self, bucket: &[u8]) -> Result<impl Iterator<Item = BucketRow<B::Error>>, B::Error> {
        let new_rows = self.new_rows.get(bucket).cloned();
        let old_rows = (new_rows.is_none() || bucket == b"key").then(|| self.old.rows(bucket));
        let old_rows = old_rows.transpose()?.into_iter().flatten();
        Ok(old_rows.chain(new_rows.into_iter().flatten().map(Ok)))
    }
}

fn key_error<E>(key: &[u8], reason: &str) -> CopyError<E> {
    CopyError::Store(mvcc::Error::Foreign {
        bucket: "key",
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

    struct Source<'a>(&'a SourceBuckets<'a>);

    impl BucketSource for Source<'_> {
        type Error = Infallible;

        fn buckets(&self) -> Result<Vec<Vec<u8>>, Infallible> {
            Ok(self.0.iter().map(|(name, _)| Vec::from(*name)).collect())
        }

        fn rows(
            &self,
            bucket: &[u8],
        ) -> Result<impl Iterator<Item = BucketRow<Infallible>>, Infallible> {
            let found = self.0.iter().find(|(name, _)| name.as_bytes() == bucket);
            let rows = found.into_iter().flat_map(|(_, rows)| rows);
            Ok(rows.map(|(key, value)| Ok((key.clone().into(), value.to_vec().into()))))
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
        let source = Source(buckets);
        let new = new_cluster.rewrite(&source)?;
        let read = |name: Vec<u8>| {
            let rows = new.rows(&name).unwrap().flatten();
            let rows = rows.map(|(key, value)| (key.to_vec(), value.to_vec()));
            let rows = rows.collect();
            (String::from_utf8(name).unwrap(), rows)
        };
        let buckets = new.buckets().unwrap().into_iter().map(read);
        Ok((buckets.collect(), new.revision))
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
                vec![(b"confState".to_vec(), b"{}"), (b"x".to_vec(), b"kept")],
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
