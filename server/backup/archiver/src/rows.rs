//! The rows of a replayed state that a restore changes, or that a verification compares.

use std::sync::Arc;

use mvcc::{Engine, Family, Read, Store};
use prost::Message;
use proto::leasepb::Lease;

/// The column families that hold users, roles, and whether authentication is enabled.
pub(super) const AUTH_FAMILIES: [Family; 3] = [Family::Auth, Family::AuthRoles, Family::AuthUsers];

/// All rows of a family, other than of one for keys. They fit in memory, because every member holds them too.
pub(super) struct FamilyRows {
    family: Family,
    rows: Vec<(Vec<u8>, Vec<u8>)>,
}

impl FamilyRows {
    pub fn read(state: &impl Read, family: Family) -> anyhow::Result<Self> {
        let mut rows = Vec::new();
        visit_rows(state, family, |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
        })?;
        Ok(Self { family, rows })
    }
}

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

/// Prepares a state for a restored cluster. Leases get their full TTL. Alarms are dropped, because they refer to the
/// disks and members of the old cluster. Each of `replacements` takes the place of its family.
pub(super) fn prepare_for_restore<E: Engine>(
    engine: &Arc<E>,
    mut replacements: Vec<FamilyRows>,
) -> anyhow::Result<()> {
    let mut leases = FamilyRows::read(&**engine, Family::Lease)?;
    for (_, row) in &mut leases.rows {
        *row = with_full_ttl(row);
    }
    let no_alarms = FamilyRows {
        family: Family::Alarm,
        rows: Vec::new(),
    };
    replacements.extend([leases, no_alarms]);

    let mut store = Store::open(Arc::clone(engine))?;
    for FamilyRows { family, rows } in replacements {
        let old = FamilyRows::read(&**engine, family)?;
        let mut writer = store.begin();
        for (key, _) in old.rows {
            writer.delete_row(family, &key)?;
        }
        for (key, row) in rows {
            writer.put_row(family, &key, &row)?;
        }
        writer.commit()?;
    }
    Ok(())
}
