//! Lease holders. They check that a lease exists as long as its renewals succeed.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use checker::{Outcome, Request};
use rand::{Rng, rngs::StdRng};

use super::{CALL_TIMEOUT, Shared, pause_randomly};
use crate::client::renew;

/// The time to live of leases that are held, in seconds.
pub(super) const HELD_TTL: i64 = 30;
/// Maximum interval between two renewals.
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_millis(800);

/// Repeatedly grants a lease, renews it for a while, and revokes it.
pub(super) async fn holder(shared: Arc<Shared>, client: u64) {
    let mut rng = shared.rng(client);
    while !shared.is_stopping() {
        let id = shared.next_lease.fetch_add(1, Ordering::Relaxed);
        let target = shared.targets.pick(&mut rng);
        // Its lifetime depends on renewals, so the history cannot predict the expiry.
        let grant = Request::LeaseGrant { id, ttl: 0 };
        if !matches!(shared.send(client, &target, grant).await, Outcome::Done(_)) {
            continue;
        }

        let put = Request::Put {
            key: format!("c-held-{client}").into(),
            value: format!("{id}").into(),
            lease: id,
            prev_kv: false,
        };
        shared.send(client, &target, put).await;
        hold(&shared, &mut rng, id).await;

        // Retry until a member confirms or rejects the revocation.
        for _ in 0..20 {
            let target = shared.targets.pick(&mut rng);
            let revoke = Request::LeaseRevoke { id };
            if shared.send(client, &target, revoke).await != Outcome::Unknown {
                break;
            }
        }
    }
}

async fn hold(shared: &Shared, rng: &mut StdRng, id: i64) {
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

        let is_overdue = renewed_at.elapsed() >= Duration::from_secs(HELD_TTL.unsigned_abs());
        match response {
            Ok(Ok(ttl)) if ttl > 0 => renewed_at = sent_at,
            Ok(Ok(_)) if !is_overdue => {
                shared.failures.lock().push(format!(
                    "{} says that lease {id} is gone, {:?} after its last renewal",
                    target.name,
                    renewed_at.elapsed()
                ));
                return;
            }
            _ if is_overdue => return,
            _ => {}
        }
    }
}
