//! Lease holders. They check that a lease exists as long as its renewals succeed.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use checker::{Outcome, Request};
use rand::{Rng, rngs::StdRng};

use super::{CALL_TIMEOUT, Shared, pause_randomly};
use crate::client::renew;

/// The TTL of the leases that a holder keeps renewing.
pub(super) const RENEWED_TTL_SECONDS: i64 = 30;
/// Maximum interval between two renewals.
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_millis(800);

/// Repeatedly grants a lease, renews it for a while, and revokes it.
pub(super) async fn run_lease_holder(shared: Arc<Shared>, client_id: u64) {
    let mut rng = shared.rng(client_id);
    while !shared.is_stopping() {
        let id = shared.next_lease.fetch_add(1, Ordering::Relaxed);
        let target = shared.targets.pick(&mut rng);
        // The checker cannot predict this lease's expiry, so the history records TTL 0. On the wire, it is the real
        // TTL.
        let grant = Request::LeaseGrant { id, ttl: 0 };
        if !matches!(
            shared.send(client_id, &target, grant).await,
            Outcome::Done(_)
        ) {
            continue;
        }

        let put = Request::Put {
            // The "c" puts the key in a watched range.
            key: format!("c-held-{client_id}").into(),
            value: format!("{id}").into(),
            lease: id,
            prev_kv: false,
        };
        shared.send(client_id, &target, put).await;
        keep_renewing(&shared, &mut rng, id).await;

        // Retry, a limited number of times, until a member confirms or rejects the revocation.
        for _ in 0..20 {
            let target = shared.targets.pick(&mut rng);
            let revoke = Request::LeaseRevoke { id };
            if shared.send(client_id, &target, revoke).await != Outcome::Unknown {
                break;
            }
        }
    }
}

/// Renews a lease several times, on random members. Records a failure if the lease expires before its TTL is over.
async fn keep_renewing(shared: &Shared, rng: &mut StdRng, id: i64) {
    let mut renewed_at = Instant::now();
    let renewals = rng.random_range(3..15);
    for _ in 0..renewals {
        if shared.is_stopping() {
            return;
        }

        pause_randomly(rng, MAX_RENEWAL_INTERVAL).await;
        let target = shared.targets.pick(rng);
        let sent_at = Instant::now();
        let response = tokio::time::timeout(CALL_TIMEOUT, renew(target.channel.clone(), id)).await;

        let may_have_expired =
            renewed_at.elapsed() >= Duration::from_secs(RENEWED_TTL_SECONDS.unsigned_abs());
        match response {
            Ok(Ok(ttl)) if ttl > 0 => renewed_at = sent_at,
            // A TTL of 0 means that the lease no longer exists.
            Ok(Ok(_)) if !may_have_expired => {
                shared.failures.lock().push(format!(
                    "{} says that lease {id} is gone, {:?} after its last renewal",
                    target.name,
                    renewed_at.elapsed()
                ));
                return;
            }
            _ if may_have_expired => return,
            // The call failed or timed out. The next renewal may reach another member.
            _ => {}
        }
    }
}
