//! Removes what a call leaves behind. The rate limit or the outage that failed the call refuses its cleanup too, so the
//! cleanup is retried after the answer.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
};
use tracing::warn;

use crate::{
    call::Call,
    error::{RETRY_AFTER, Result},
};

/// How long an answer is delayed for the first attempt.
const ANSWER_DELAY: Duration = Duration::from_secs(5);
/// How long a cleanup is retried. What is left then ends with its lease.
const RETRY_PERIOD: Duration = Duration::from_secs(600);

impl Call {
    /// Runs a step that is safe to repeat, until it succeeds or fails for good. Waits only for its first attempt.
    pub async fn clean_up<F: Future<Output = Result<()>> + Send + 'static>(
        &self,
        step: impl Fn(Self) -> F + Send + 'static,
    ) {
        let call = self.clone();
        let started = Instant::now();
        let slot = Arc::clone(&self.shared.cleanups).try_acquire_owned();
        let (attempted, first_attempt) = oneshot::channel();
        tokio::spawn(async move {
            let mut result = step(call.clone()).await;
            let _ = attempted.send(());
            while let Err(error) = result {
                let delay = error.retry_after_ms.map(Duration::from_millis);
                let delay = delay.filter(|delay| started.elapsed() + *delay < RETRY_PERIOD);
                let (Some(delay), Ok(_)) = (delay, &slot) else {
                    let error = error.message;
                    warn!(error, "could not remove a lease; it stays until it expires");
                    return;
                };
                sleep(delay.max(RETRY_AFTER)).await;
                result = step(call.clone()).await;
            }
        });
        let _ = timeout(ANSWER_DELAY, first_attempt).await;
    }

    /// Revokes a lease that this call granted, with its keys.
    pub async fn discard_lease(&self, id: i64) {
        let step = move |call: Self| async move { call.revoke(id).await };
        self.clean_up(step).await;
    }

    /// [`Call::revoke_if_unused`], with retries.
    pub async fn discard_unused_lease(&self, id: i64) {
        let step = move |call: Self| async move { call.revoke_if_unused(id).await };
        self.clean_up(step).await;
    }

    /// Revokes the lease of a handle if it has no keys but idempotency records.
    pub async fn revoke_if_unused(&self, id: i64) -> Result<()> {
        let lease = self.inspect_lease(id, true).await?;
        if lease.keys.iter().all(|key| self.layout().is_record(key)) {
            self.revoke(id).await?;
        }
        Ok(())
    }
}
