//! Reads the rows of a replayed state, to restore a cluster or to compare two states.

use std::collections::BTreeMap;

use mvcc::{Family, Read};
use prost::Message;
use proto::leasepb::Lease;
use snapshot::Rows;
use state::{BucketSink, CopyError};

/// The column families that hold users, roles, and whether authentication is enabled.
pub(super) const AUTH_FAMILIES: [Family; 3] = [Family::Auth, Family::AuthRoles, Family::AuthUsers];

/// Calls `visit` with the key and value of each row of a family.
pub(super) fn visit_rows(
    state: &impl Read,
    family: Family,
    mut visit: impl FnMut(&[u8], &[u8]),
) -> anyhow::Result<()> {
    let mut cursor = state.scan(family, b"", None)?;
    while cursor.is_valid() {
        visit(cursor.key(), cursor.value());
        cursor.next()?;
    }
    Ok(())
}

/// The row of a lease, reset to its full TTL. Renewals are not in the log, so the remaining time is unknown.
pub(super) fn with_full_ttl(row: &[u8]) -> Vec<u8> {
    match Lease::decode(row) {
        Ok(lease) => Lease {
            // 0 means that the lease has no checkpoint, so it starts with its full TTL.
            remaining_ttl: 0,
            ..lease
        }
        .encode_to_vec(),
        Err(_) => row.to_vec(),
    }
}

/// The rows of users and roles, by bbolt bucket name and key. They fit in memory, because every member holds them too.
pub(super) struct AuthRows(BTreeMap<&'static str, BTreeMap<Vec<u8>, Vec<u8>>>);

impl AuthRows {
    pub fn read(state: &impl Read) -> anyhow::Result<Self> {
        let mut users = Self(BTreeMap::new());
        for family in AUTH_FAMILIES {
            let rows = users.0.entry(family.name()).or_default();
            visit_rows(state, family, |key, value| {
                rows.insert(key.to_vec(), value.to_vec());
            })?;
        }
        Ok(users)
    }
}

/// The initial state of a restored cluster. Leases get their full TTL. Alarms are dropped, because they refer to the
/// disks and members of the old cluster.
pub(super) struct RestoredRows<'a, S> {
    pub state: &'a S,
    /// If set, these users and roles replace those of `state`.
    pub users: Option<&'a AuthRows>,
}

impl<S: Read> Rows for RestoredRows<'_, S> {
    fn copy_to<K: BucketSink>(&self, sink: &mut K) -> Result<(), CopyError<K::Error>> {
        state::export(
            self.state,
            &mut Filter {
                sink,
                users: self.users,
                row_action: RowAction::Keep,
            },
        )
    }
}

/// What happens to the rows of a bucket.
#[derive(Clone, Copy)]
enum RowAction {
    Drop,
    ResetTtl,
    Keep,
}

/// Passes exported rows on to `sink`, but drops alarms, resets lease TTLs and replaces users.
struct Filter<'a, K> {
    sink: &'a mut K,
    users: Option<&'a AuthRows>,
    /// The treatment of the bucket that is being exported.
    row_action: RowAction,
}

impl<K: BucketSink> BucketSink for Filter<'_, K> {
    type Error = K::Error;

    fn begin_bucket(&mut self, name: &str) -> Result<(), K::Error> {
        let replacement = self.users.and_then(|users| users.0.get(name));
        self.row_action = match (name, replacement) {
            ("alarm", _) | (_, Some(_)) => RowAction::Drop,
            ("lease", _) => RowAction::ResetTtl,
            _ => RowAction::Keep,
        };
        self.sink.begin_bucket(name)?;
        // Write the replacement rows here. The original rows of the bucket follow, and are dropped.
        replacement
            .into_iter()
            .flatten()
            .try_for_each(|(key, value)| self.sink.add_row(key, value))
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), K::Error> {
        match self.row_action {
            RowAction::Drop => Ok(()),
            RowAction::ResetTtl => self.sink.add_row(key, &with_full_ttl(value)),
            RowAction::Keep => self.sink.add_row(key, value),
        }
    }
}
