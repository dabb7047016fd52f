//! Grants each lease, whether a client asks for it or a lock needs it, and counts it toward the caller's limit.

use limiter::{LimitSlot, Limiter};
use proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse};
use state::Error;
use tonic::Status;

use super::{ClientInfo, REJECTION_CODES, refusal};
use crate::{Caller, LeaseBackend, status};

/// Keeps counting a lease if its caller gives up, because the grant may be in the log already.
struct PendingGrant<'a> {
    limiter: &'a Limiter,
    id: i64,
    slot: Option<LimitSlot>,
}

impl Drop for PendingGrant<'_> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot.take() {
            self.limiter.leases().insert_uncertain(self.id, slot);
        }
    }
}

/// The outer error is the refusal of the limit, and the inner one the backend's.
pub(crate) async fn grant_lease<B: LeaseBackend>(
    backend: &B,
    caller: &Caller,
    client_info: Option<&ClientInfo>,
    mut request: LeaseGrantRequest,
) -> Result<Result<LeaseGrantResponse, Error>, Status> {
    if request.id == 0 {
        // With etcd's rising IDs, a client could take the next ones, or revoke the leases of others by guessing.
        request.id = rand::random_range(1..=i64::MAX);
    }
    let limiter = backend
        .interceptor()
        .and_then(|interceptor| interceptor.limiter.as_deref());
    let Some((limiter, client_info)) = limiter.zip(client_info) else {
        return Ok(backend.lease_grant(caller, request).await);
    };

    let user = backend.user_name(caller).await;
    let account = limiter.client_account(client_info.subject(user.as_deref()));
    let slot = account
        .hold_lease()
        .map_err(|refused| refusal::to_status(&refused))?;
    let mut pending = PendingGrant {
        limiter,
        id: request.id,
        slot: Some(slot),
    };
    let granted = backend.lease_grant(caller, request).await;
    let is_rejected = |error: &Error| REJECTION_CODES.contains(&status::from_error(*error).code());
    if granted.as_ref().is_err_and(is_rejected) {
        pending.slot = None;
    } else if let Some(slot) = pending.slot.take_if(|_| granted.is_ok()) {
        limiter.leases().insert(request.id, slot);
    }
    Ok(granted)
}
