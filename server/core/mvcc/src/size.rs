//! The bytes that rows take in etcd's database, and that keys take with their values.

use crate::{
    engine::{Family, Read},
    error::Error,
    import::is_internal_row,
    rows,
    store::View,
};

/// The size of the current keys of a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LiveSize {
    /// Their encoded KeyValues.
    pub stored_bytes: i64,
    /// What their tombstones would take of the quota.
    pub deletion_bytes: i64,
}

impl<S: Read> View<S> {
    /// An upper bound of the total bytes that the rows of family `key` take in etcd's database. It is too high by the
    /// 20 KiB of an empty database. Only the other families are read, which are small.
    ///
    /// # Errors
    /// An engine error.
    pub fn max_version_bytes(&self) -> Result<u64, Error> {
        let others = sum_row_bytes(&self.snapshot, |family| family != Family::Key)?;
        Ok(u64::try_from(self.size_in_use() - others).unwrap_or_default())
    }

    /// The size of the current keys from `lower` up to `upper`. This reads every key of the range.
    ///
    /// # Errors
    /// An engine error, or damage.
    pub fn live_size(&self, lower: &[u8], upper: Option<&[u8]>) -> Result<LiveSize, Error> {
        let reader = self.reader();
        let length = |row: &[u8]| match rows::split_current(row)? {
            (_, Some(encoded)) => Ok(encoded.len() as u64),
            (revision, None) => reader.read_version_row(revision).map(|kv| kv.len() as u64),
        };
        let mut cursor = self.snapshot.scan(Family::Current, lower, upper)?;
        let mut size = LiveSize::default();
        while cursor.is_valid() {
            size.stored_bytes += length(cursor.value())? as i64;
            size.deletion_bytes += crate::event::tombstone_bytes(cursor.key());
            cursor.next()?;
        }
        Ok(size)
    }
}

/// Adds up the rows of the `wanted` etcd buckets, as [`View::size_in_use`] counts them. Derived families never count.
pub(crate) fn sum_row_bytes(
    snapshot: &impl Read,
    wanted: impl Fn(Family) -> bool,
) -> Result<i64, Error> {
    let mut bytes = 0;
    let is_counted = |family: &Family| !Family::DERIVED.contains(family) && wanted(*family);
    for family in Family::ALL.into_iter().filter(is_counted) {
        let mut cursor = snapshot.scan(family, b"", None)?;
        while cursor.is_valid() {
            if !is_internal_row(family, cursor.key()) {
                bytes += rows::row_bytes(cursor.key().len(), cursor.value().len());
            }
            cursor.next()?;
        }
    }
    Ok(bytes)
}
