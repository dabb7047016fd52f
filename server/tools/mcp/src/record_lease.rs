//! The leases of the records of `write`, `delete` and `release`. Records share them, because a store can limit the
//! leases of a client, and claims need those.
//!
//! A lease lasts twice as long as a record must, and takes records during its first half. Its ID is computed, so calls
//! and processes find the same lease without a clock or a lock.

use std::sync::atomic::Ordering::Relaxed;

use sha2::{Digest, Sha256};

use crate::{
    call::Call,
    error::{Code, Error, Result},
    limits::RECORD_TTL_SECONDS,
};

/// With authentication, the store checks each key of a lease for each put with it. So a lease must stay small.
const RECORDS_PER_LEASE: usize = 256;
/// One lease takes records, one waits for its end, and one has just expired.
const SLOTS: u8 = 3;

/// A lease that lasts for at least [`RECORD_TTL_SECONDS`].
pub(crate) async fn find_or_grant(call: &Call) -> Result<i64> {
    let generation = call.shared.records.fetch_add(1, Relaxed) / RECORDS_PER_LEASE;
    // Some hosts start a process for each call, so the first records of all processes go together.
    let common_family = call.layout().record("");
    if generation == 0
        && let Some(id) = find_usable_lease(call, &common_family, true).await?
    {
        return Ok(id);
    }
    let process_family = format!("{}/{generation}", call.shared.process);
    find_usable_lease(call, process_family.as_bytes(), false)
        .await?
        .ok_or_else(|| Error::unavailable("the store has not yet removed its expired leases"))
}

/// A usable lease among those that `family` names. Any client can compute the IDs of a common family, and may have
/// attached its keys.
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
            unused_id = unused_id.or(Some(id));
        } else if (RECORD_TTL_SECONDS..=2 * RECORD_TTL_SECONDS).contains(&lease.ttl)
            && lease.keys.len() < RECORDS_PER_LEASE
            && lease.keys.iter().all(|key| call.layout().is_record(key))
        {
            return Ok(Some(id));
        }
    }
    if let Some(id) = unused_id {
        call.grant(id, 2 * RECORD_TTL_SECONDS).await?;
    }
    Ok(unused_id)
}

/// A positive ID.
fn lease_id(family: &[u8], slot: u8) -> i64 {
    let digest = Sha256::new_with_prefix([slot]).chain_update(family);
    digest
        .finalize()
        .into_iter()
        .take(size_of::<i64>())
        .fold(0, |id, byte| id << 8 | i64::from(byte))
        & i64::MAX
        | 1
}
