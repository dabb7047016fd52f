//! Reads the rows of a replayed state, to restore a cluster or to compare two states.

use std::collections::BTreeMap;

use mvcc::{Family, Read};
use prost::Message;
use proto::leasepb::Lease;
use snapshot::Rows;
use state::{BucketSink, CopyError};

/// The families with users, roles and whether authentication is on.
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
            remaining_ttl: 0,
            ..lease
        }
        .encode_to_vec(),
        Err(_) => row.to_vec(),
    }
}

/// The users and roles of a state, by bucket and key. Every member holds them in memory too.
pub(super) struct Users(BTreeMap<&'static str, BTreeMap<Vec<u8>, Vec<u8>>>);

impl Users {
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
pub(super) struct Restorable<'a, S> {
    pub state: &'a S,
    /// Replaces the users and roles of the state.
    pub users: Option<&'a Users>,
}

impl<S: Read> Rows for Restorable<'_, S> {
    fn copy_to<K: BucketSink>(&self, sink: &mut K) -> Result<(), CopyError<K::Error>> {
        state::export(
            self.state,
            &mut Filter {
                sink,
                users: self.users,
                treatment: Treatment::Keep,
            },
        )
    }
}

/// What happens to the rows of a bucket.
#[derive(Clone, Copy)]
enum Treatment {
    Drop,
    ResetTtl,
    Keep,
}

struct Filter<'a, K> {
    sink: &'a mut K,
    users: Option<&'a Users>,
    treatment: Treatment,
}

impl<K: BucketSink> BucketSink for Filter<'_, K> {
    type Error = K::Error;

    fn bucket(&mut self, name: &str) -> Result<(), K::Error> {
        let replacement = self.users.and_then(|users| users.0.get(name));
        self.treatment = match (name, replacement) {
            ("alarm", _) | (_, Some(_)) => Treatment::Drop,
            ("lease", _) => Treatment::ResetTtl,
            _ => Treatment::Keep,
        };
        self.sink.bucket(name)?;
        replacement
            .into_iter()
            .flatten()
            .try_for_each(|(key, value)| self.sink.row(key, value))
    }

    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), K::Error> {
        match self.treatment {
            Treatment::Drop => Ok(()),
            Treatment::ResetTtl => self.sink.row(key, &with_full_ttl(value)),
            Treatment::Keep => self.sink.row(key, value),
        }
    }
}
