//! The leases for the idempotency records of `write`, `delete` and `release`. Many records share one lease, because a
//! store can limit the number of leases of a client, and each claim needs a lease of its own.
//!
//! A lease lasts twice as long as a record must, and accepts new records during its first half. Its ID is a hash of a
//! family name and a slot number, so calls and processes find the same lease without a clock or a lock.

use std::sync::atomic::Ordering::Relaxed;

use sha2::{Digest, Sha256};

use crate::{
    call::Call,
    error::{Code, Error, Result},
    limits::RECORD_TTL_SECONDS,
};

/// With authentication, each put with a lease makes the store check all keys of that lease. So a lease must stay small.
const RECORDS_PER_LEASE: usize = 256;
/// The number of lease IDs per family: one lease accepts records, one is running out, and one has just expired.
const SLOTS: u8 = 3;

/// Returns the ID of a lease that lasts for at least another [`RECORD_TTL_SECONDS`].
pub(crate) async fn find_or_grant(call: &Call) -> Result<i64> {
    // After each `RECORDS_PER_LEASE` records, the process moves on to a new family of leases.
    let generation = call.shared.record_count.fetch_add(1, Relaxed) / RECORDS_PER_LEASE;
    // Some MCP clients start a process for each call, so the first records of all processes share one lease family.
    let common_family = call.layout().record_key("");
    let is_common = true;
    if generation == 0
        && let Some(id) = find_usable_lease(call, &common_family, is_common).await?
    {
        return Ok(id);
    }
    let process_family = format!("{}/{generation}", call.shared.process_id);
    let is_common = false;
    find_usable_lease(call, process_family.as_bytes(), is_common)
        .await?
        .ok_or_else(|| Error::unavailable("the store has not yet removed its expired leases"))
}

/// Returns a lease of `family` that accepts records, or grants one in a free slot. If `is_common`, the keys of each
/// lease are checked too: any client can compute the IDs of the common family, and may have attached its own keys.
async fn find_usable_lease(call: &Call, family: &[u8], is_common: bool) -> Result<Option<i64>> {
    let mut unused_id = None;
    for id in (0..SLOTS).map(|slot| lease_id(family, slot)) {
        let lease = match call.inspect_lease(id, is_common).await {
            Err(error) if matches!(error.code, Code::PermissionDenied | Code::StoreError) => {
                continue;
            }
            lease => lease?,
        };
        if lease.granted_ttl == 0 {
            // No lease has this ID.
            unused_id = unused_id.or(Some(id));
        } else if (RECORD_TTL_SECONDS..=2 * RECORD_TTL_SECONDS).contains(&lease.ttl)
            && lease.keys.len() < RECORDS_PER_LEASE
            && lease.keys.iter().all(|key| call.layout().is_record(key))
        {
            return Ok(Some(id));
        }
    }
    if let Some(id) = unused_id {
        call.grant_lease(id, 2 * RECORD_TTL_SECONDS).await?;
    }
    Ok(unused_id)
}

/// Derives a lease ID from the first 8 bytes of a hash.
fn lease_id(family: &[u8], slot: u8) -> i64 {
    let digest = Sha256::new_with_prefix([slot]).chain_update(family);
    let hash = digest
        .finalize()
        .into_iter()
        .take(size_of::<i64>())
        .fold(0_i64, |id, byte| id << 8 | i64::from(byte));
    // Clear the sign bit and set the lowest bit, so that the ID is positive and never 0.
    (hash & i64::MAX) | 1
}
