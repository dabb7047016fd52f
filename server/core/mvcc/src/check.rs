//! The consistency check of a store: reads all rows and verifies that redundant data agree.

use bytes::Bytes;
use proto::mvccpb::KeyValue;

use crate::{
    engine::{Family, Read},
    error::Error,
    hash::KeyValueHash,
    reader::{decode_kv, decode_row_key},
    revision::{Revision, RowKey},
    rows::{self, Counters, Current, Superseded},
    size::sum_row_bytes,
    store::View,
};

/// Rows that are looked up together.
const BATCH_ROWS: usize = 512;

/// A summary of a store that passed the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckSummary {
    /// The keys that exist.
    pub keys: u64,
    /// The stored versions of keys, including tombstones.
    pub versions: u64,
    /// The keys that are attached to a lease.
    pub leased: u64,
    /// The revision of the last change.
    pub revision: i64,
    /// The compacted revision; -1 before the first compaction.
    pub compact_revision: i64,
    /// The bytes that the rows would take in an etcd database.
    pub bytes: i64,
    /// HashKV at the last revision.
    pub hash: KeyValueHash,
}

impl<S: Read> View<S> {
    /// Reads all rows, several times, in bounded memory. Checks each key's newest version against its history and its
    /// lease, the version that each change superseded, the index of changes, the counts of keys, and the counters.
    ///
    /// # Errors
    /// [`Error::Damaged`] with the first inconsistent row, or an engine error.
    pub fn check(&self) -> Result<CheckSummary, Error> {
        let (key_count, leased) = self.check_keys()?;
        let (superseded_count, history_changes) = self.check_history()?;
        let (puts, tombstones, uncompacted_versions) = self.check_versions()?;

        check_equal(
            "changes in the history since the last compaction",
            history_changes,
            "versions since then",
            uncompacted_versions,
        )?;
        check_equal(
            "versions that a key has or a change superseded",
            key_count + superseded_count,
            "versions that are there",
            puts,
        )?;

        let attachment_count = count_rows(&self.snapshot, Family::LeaseKey)?;
        check_equal(
            "keys with a lease",
            leased,
            "rows of family leasekey",
            attachment_count,
        )?;
        self.check_bytes()?;
        self.change_index.check(&self.snapshot, self.compacted)?;

        Ok(CheckSummary {
            keys: key_count,
            versions: puts + tombstones,
            leased,
            revision: self.revision(),
            compact_revision: self.compact_revision(),
            bytes: self.size_in_use(),
            hash: self.hash_kv(0)?,
        })
    }

    /// Returns how many keys there are, and how many of them are attached to a lease.
    fn check_keys(&self) -> Result<(u64, u64), Error> {
        let mut buckets = BucketCountCheck::new(self.counts.buckets().collect());
        let mut keys = 0;
        let mut leased = 0;
        for_each_batch(&self.snapshot, Family::Current, |batch| {
            keys += batch.len() as u64;
            let mut entries = Vec::with_capacity(batch.len());
            for (key, row) in batch {
                buckets.count(key)?;
                entries.push((key, rows::decode_current(row.clone())?));
            }
            self.check_newest(&entries)?;
            leased += self.check_leases(&entries)?;
            Ok(())
        })?;
        buckets.finish()?;
        Ok((keys, leased))
    }

    /// Checks that each row of family `cur` agrees with its version in family `key`.
    fn check_newest(&self, entries: &[(&Bytes, Current)]) -> Result<(), Error> {
        let revisions = entries.iter().map(|(_, current)| current.revision);
        for ((key, current), row) in entries.iter().zip(self.versions(revisions)?) {
            let damaged = |problem: &str| {
                let revision = current.revision;
                damage_error(key, revision, &format!("the newest version {problem}"))
            };
            let row = row.ok_or_else(|| damaged("is missing"))?;
            let version = decode_kv(&row)?;
            let same = match &current.inline_kv {
                Some(encoded) => *encoded == row,
                // Family `cur` stores a long KeyValue without its value.
                None => {
                    let without_value = KeyValue {
                        value: Bytes::new(),
                        ..version.clone()
                    };
                    without_value == current.kv
                }
            };
            if !same || version.key != **key {
                return Err(damaged("stands differently in families cur and key"));
            }
        }
        Ok(())
    }

    /// Returns how many of these keys are attached to a lease that exists.
    fn check_leases(&self, entries: &[(&Bytes, Current)]) -> Result<u64, Error> {
        let with_lease: Vec<_> = entries
            .iter()
            .filter(|(_, current)| current.kv.lease != 0)
            .collect();
        let leases = with_lease
            .iter()
            .map(|(_, current)| rows::lease_key(current.kv.lease));
        let lease_rows = self.get_all(Family::Lease, leases.collect())?;
        let attachment_keys = with_lease
            .iter()
            .map(|(key, current)| rows::lease_attachment_key(current.kv.lease, key));
        let attachment_rows = self.get_all(Family::LeaseKey, attachment_keys.collect())?;
        let mut attached_count = 0;
        for (((key, current), lease), attachment) in
            with_lease.iter().zip(lease_rows).zip(attachment_rows)
        {
            // As in etcd, a stored version may keep the ID of a lease that no longer exists.
            match (lease.is_some(), attachment.is_some()) {
                (true, false) => {
                    let problem = format!("is not attached to its lease {:x}", current.kv.lease);
                    return Err(damage_error(key, current.revision, &problem));
                }
                (_, is_attached) => attached_count += u64::from(is_attached),
            }
        }
        Ok(attached_count)
    }

    /// Returns how many versions of keys were superseded and are still there, and how many changes
    /// there were since the last compaction.
    fn check_history(&self) -> Result<(u64, u64), Error> {
        let finished_revision = self.finished_compaction()?;
        let mut superseded_count = 0;
        let mut changes = 0;
        for_each_batch(&self.snapshot, Family::History, |batch| {
            let mut entries = Vec::with_capacity(batch.len());
            for (key, row) in batch {
                let (key, superseding) = rows::decode_history_key(key)?;
                if superseding.main <= finished_revision {
                    return Err(damage_error(
                        &key,
                        superseding,
                        "was compacted and is in the history",
                    ));
                }
                changes += u64::from(superseding.main > self.compacted);
                entries.push((key, superseding, rows::decode_superseded(row)?));
            }
            self.check_changes_exist(&entries)?;
            superseded_count += self.check_superseded_versions(&entries)?;
            Ok(())
        })?;
        Ok((superseded_count, changes))
    }

    /// Checks that family `key` has each change of the history, as a put or a tombstone of the same key.
    fn check_changes_exist(
        &self,
        entries: &[(Vec<u8>, Revision, Superseded)],
    ) -> Result<(), Error> {
        let revisions = || entries.iter().map(|(_, superseding, _)| *superseding);
        let puts = self.versions(revisions())?;
        let tombstone_keys = revisions().map(|revision| {
            let row = RowKey {
                revision,
                tombstone: true,
            };
            row.encode()
        });
        let tombstones = self.get_all(Family::Key, tombstone_keys.collect())?;
        for ((key, superseding, _), (put, tombstone)) in
            entries.iter().zip(puts.into_iter().zip(tombstones))
        {
            let row = put
                .or(tombstone)
                .ok_or_else(|| damage_error(key, *superseding, "is missing"))?;
            if decode_kv(&row)?.key != *key {
                return Err(damage_error(key, *superseding, "is another key's"));
            }
        }
        Ok(())
    }

    /// Checks that family `key` has each superseded version, with the recorded key and size. Returns their number.
    fn check_superseded_versions(
        &self,
        entries: &[(Vec<u8>, Revision, Superseded)],
    ) -> Result<u64, Error> {
        let is_creation = |previous: &Superseded| previous.revision == Revision::NONE;
        for (key, superseding, previous) in entries {
            if is_creation(previous) && previous.row_bytes != 0 {
                return Err(damage_error(
                    key,
                    *superseding,
                    "superseded nothing that takes bytes",
                ));
            }
        }
        let replacements: Vec<_> = entries
            .iter()
            .filter(|(_, _, previous)| !is_creation(previous))
            .collect();
        let versions = self.versions(
            replacements
                .iter()
                .map(|(_, _, previous)| previous.revision),
        )?;
        for ((key, _, previous), row) in replacements.iter().zip(versions) {
            let damaged = |problem: &str| damage_error(key, previous.revision, problem);
            let row = row.ok_or_else(|| damaged("was superseded and is missing"))?;
            let bytes = rows::row_bytes(previous.revision.encode().len(), row.len());
            if decode_kv(&row)?.key != *key || bytes != i64::from(previous.row_bytes) {
                return Err(damaged("is not what was superseded"));
            }
        }
        Ok(replacements.len() as u64)
    }

    /// Returns the numbers of stored puts, of stored tombstones, and of both written since the last compaction.
    fn check_versions(&self) -> Result<(u64, u64, u64), Error> {
        let mut puts = 0;
        let mut tombstones = 0;
        let mut uncompacted_count = 0;
        let mut cursor = self.snapshot.scan(Family::Key, b"", None)?;
        while cursor.is_valid() {
            let row_key = decode_row_key(cursor.key())?;
            let kv = decode_kv(cursor.value())?;
            let revision = row_key.revision;
            if revision.main > self.revision() {
                let problem = format!("is above the store's revision {}", self.revision());
                return Err(damage_error(&kv.key, revision, &problem));
            }

            let is_consistent = if row_key.tombstone {
                kv.mod_revision == 0 && kv.value.is_empty()
            } else if cursor.value().is_empty() {
                // `etcdutl snapshot restore --bump-revision` leaves such an empty row.
                true
            } else {
                let created = kv.create_revision;
                kv.mod_revision == revision.main
                    && created > 0
                    && created <= revision.main
                    && kv.version > 0
            };
            if !is_consistent {
                return Err(damage_error(
                    &kv.key,
                    revision,
                    "has revisions that cannot be",
                ));
            }

            uncompacted_count += u64::from(revision.main > self.compacted);
            if row_key.tombstone {
                tombstones += 1;
            } else {
                puts += 1;
            }
            cursor.next()?;
        }
        Ok((puts, tombstones, uncompacted_count))
    }

    /// Checks the size counters. The size in use must equal the pages of an empty etcd database plus the rows of all
    /// families. The total size also includes freed space, so it may be larger.
    fn check_bytes(&self) -> Result<(), Error> {
        let bytes = Counters::EMPTY.used_bytes + sum_row_bytes(&self.snapshot, |_| true)?;
        let counted = self.size_in_use();
        if counted == bytes && self.size() >= bytes {
            Ok(())
        } else {
            Err(Error::Damaged(format!(
                "the rows take {bytes} bytes, and the counters say {counted} of {}",
                self.size()
            )))
        }
    }

    /// The revision of the last finished compaction; -1 if there is none.
    fn finished_compaction(&self) -> Result<i64, Error> {
        match self
            .snapshot
            .get(Family::Meta, rows::FINISHED_COMPACT_KEY)?
        {
            Some(row) => Ok(decode_row_key(&row)?.revision.main),
            None => Ok(-1),
        }
    }

    fn versions(
        &self,
        revisions: impl Iterator<Item = Revision>,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        self.get_all(Family::Key, revisions.map(Revision::encode).collect())
    }

    fn get_all(&self, family: Family, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>, Error> {
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        Ok(self.snapshot.multi_get(family, &keys)?)
    }
}

/// Compares the counts of buckets with the keys, which arrive in order.
struct BucketCountCheck {
    /// The buckets that are not checked yet, in reverse order. The last one is the current bucket.
    remaining: Vec<(Bytes, u32)>,
    /// The keys found so far in the current bucket.
    counted: u32,
}

impl BucketCountCheck {
    fn new(mut buckets: Vec<(Bytes, u32)>) -> Self {
        buckets.reverse();
        Self {
            remaining: buckets,
            counted: 0,
        }
    }

    fn count(&mut self, key: &[u8]) -> Result<(), Error> {
        while self
            .next_bucket()
            .is_some_and(|(first_key, _)| *first_key <= key)
        {
            self.check_bucket_and_advance()?;
        }
        self.counted += 1;
        Ok(())
    }

    /// The bucket after the current one, which is the second last in the reversed list.
    fn next_bucket(&self) -> Option<&(Bytes, u32)> {
        self.remaining.get(self.remaining.len().checked_sub(2)?)
    }

    /// Compares the current bucket's stored count with the keys found, and moves to the next bucket.
    fn check_bucket_and_advance(&mut self) -> Result<(), Error> {
        let counted = std::mem::take(&mut self.counted);
        match self.remaining.pop() {
            Some((first_key, stored)) if stored != counted => Err(Error::Damaged(format!(
                "{counted} keys are in the bucket of \"{}\", and family count says {stored}",
                first_key.escape_ascii()
            ))),
            _ => Ok(()),
        }
    }

    fn finish(mut self) -> Result<(), Error> {
        while !self.remaining.is_empty() {
            self.check_bucket_and_advance()?;
        }
        Ok(())
    }
}

/// Passes all rows of a family to `visit`, in batches.
fn for_each_batch<R: Read>(
    rows: &R,
    family: Family,
    mut visit: impl FnMut(&[(Bytes, Bytes)]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut batch = Vec::with_capacity(BATCH_ROWS);
    let mut cursor = rows.scan(family, b"", None)?;
    while cursor.is_valid() {
        let row = Bytes::copy_from_slice(cursor.value());
        batch.push((Bytes::copy_from_slice(cursor.key()), row));
        if batch.len() == BATCH_ROWS {
            visit(&batch)?;
            batch.clear();
        }
        cursor.next()?;
    }
    visit(&batch)
}

fn count_rows<R: Read>(rows: &R, family: Family) -> Result<u64, Error> {
    let mut count = 0;
    let mut cursor = rows.scan(family, b"", None)?;
    while cursor.is_valid() {
        count += 1;
        cursor.next()?;
    }
    Ok(count)
}

fn check_equal(
    found_label: &str,
    found: u64,
    expected_label: &str,
    expected: u64,
) -> Result<(), Error> {
    if found == expected {
        Ok(())
    } else {
        Err(Error::Damaged(format!(
            "there are {found} {found_label}, and {expected} {expected_label}"
        )))
    }
}

fn damage_error(key: &[u8], revision: Revision, problem: &str) -> Error {
    let key = key.escape_ascii();
    let main = revision.main;
    let sub = revision.sub;
    Error::Damaged(format!("key \"{key}\" at revision {main}.{sub}: {problem}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use super::*;
    use crate::{Engine, MemEngine, MemSnapshot, Store, WriteBatch};

    /// A store with history, a lease, tombstones and long values.
    fn filled_engine() -> Arc<MemEngine> {
        let engine = Arc::new(MemEngine::default());
        let mut store = Store::open(Arc::clone(&engine)).unwrap();
        let mut writer = store.begin();
        const LEASE: i64 = 7;
        writer
            .put_row(Family::Lease, &rows::lease_key(LEASE), b"x")
            .unwrap();
        writer.commit().unwrap();
        // Puts cycle through nine keys, of which "k5" has the lease. Every fourth value is long, and every tenth put is
        // followed by a delete.
        for n in 0..40_usize {
            let mut writer = store.begin();
            let put = PutRequest {
                key: format!("k{}", n % 9).into(),
                value: vec![b'v'; if n % 4 == 0 { 2000 } else { 10 }].into(),
                lease: if n % 9 == 5 { LEASE } else { 0 },
                ..PutRequest::default()
            };
            writer.put(&put).unwrap();
            if n % 10 == 9 {
                let delete = DeleteRangeRequest {
                    key: format!("k{}", n / 10).into(),
                    ..DeleteRangeRequest::default()
                };
                writer.delete_range(&delete).unwrap();
            }
            writer.commit().unwrap();
        }
        engine
    }

    fn view(engine: &Arc<MemEngine>) -> View<MemSnapshot> {
        Store::open(Arc::clone(engine)).unwrap().view()
    }

    #[test]
    fn check_finds_every_lost_or_changed_row() {
        let checked = view(&filled_engine()).check().unwrap();
        assert!(checked.keys > 5 && checked.leased == 1, "{checked:?}");
        assert!(checked.versions > checked.keys, "{checked:?}");

        let mut damage_count = 0;
        for family in [
            Family::Key,
            Family::Current,
            Family::History,
            Family::ChangeIndex,
            Family::Count,
            Family::LeaseKey,
        ] {
            let rows = view(&filled_engine());
            let mut cursor = rows.snapshot().scan(family, b"", None).unwrap();
            // Without its last row, the extent, the index of changes is a valid one that begins later.
            while cursor.is_valid() && cursor.key() != b"extent" {
                let key = Bytes::copy_from_slice(cursor.key());
                let value = cursor.value().to_vec();
                // Each row is damaged in two ways, each in a new store: deleted (`None`), and changed.
                let mut damages = vec![None];
                if !value.is_empty() {
                    let mut changed_value = value.clone();
                    match family {
                        // Other families record only the length of an old version, so the damage must change that.
                        Family::Key => drop(changed_value.pop()),
                        // The position of the flipped bit varies with the running count.
                        _ => changed_value[damage_count % value.len()] ^= 1,
                    }
                    damages.push(Some(changed_value));
                }

                for damage in damages {
                    let engine = filled_engine();
                    let mut batch = WriteBatch::default();
                    match &damage {
                        Some(value) => batch.put(family, key.clone(), value.clone()),
                        None => batch.delete(family, key.clone()),
                    }
                    engine.write(batch).unwrap();
                    // Some damage is already found when the store is opened.
                    let result =
                        Store::open(Arc::clone(&engine)).and_then(|store| store.view().check());
                    let what = format!("{} {key:?} {damage:?}", family.name());
                    assert!(
                        matches!(result, Err(Error::Damaged(_))),
                        "{what}: {result:?}"
                    );
                    damage_count += 1;
                }
                cursor.next().unwrap();
            }
        }
        assert!(damage_count > 100, "only {damage_count}");
    }
}
