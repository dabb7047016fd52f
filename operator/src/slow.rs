//! Calls to etcd that outlast a reconciliation. A call runs in the background. A request is one attempt to get its
//! result: the first request starts the call, and later ones wait for the same call.

use planner::etcd::CallError;
use std::{collections::HashMap, future::Future, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long one request waits for the call.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A call that no request has waited for during this time is dropped. Its result would be stale, so a later request
/// starts a new call.
const STALE_AFTER: Duration = Duration::from_secs(60);

struct Call<T> {
    result: Shared<BoxFuture<'static, Result<T, CallError>>>,
    /// The time of the last request.
    last_requested_at: Instant,
}

/// Running calls, by name. Clones share them. Losing them is harmless: a new process starts the calls again.
#[derive(Clone, Default)]
pub struct SlowCalls<T>(Arc<Mutex<HashMap<String, Call<T>>>>);

impl<T: Clone + Send + Sync + 'static> SlowCalls<T> {
    /// Starts a call, or joins one with this name that was requested within the last minute, and waits for a few
    /// seconds. Returns `None` if it is still running.
    ///
    /// # Errors
    /// The error of the call.
    pub async fn start_or_join<F>(
        &self,
        name: &str,
        make_call: impl FnOnce() -> F,
    ) -> Result<Option<T>, CallError>
    where
        F: Future<Output = Result<T, CallError>> + Send + 'static,
    {
        let running = {
            let mut calls = self.0.lock();
            let now = Instant::now();
            calls.retain(|_, call| now - call.last_requested_at < STALE_AFTER);
            let start_call = || {
                let task = tokio::spawn(make_call()).map(|joined| match joined {
                    Ok(result) => result,
                    Err(error) => Err(CallError::connection(error)),
                });
                Call {
                    result: task.boxed().shared(),
                    last_requested_at: now,
                }
            };
            let call = calls.entry(name.to_owned()).or_insert_with(start_call);
            // Joining a running call keeps it from becoming stale.
            call.last_requested_at = now;
            call.result.clone()
        };
        match tokio::time::timeout(WAIT_TIMEOUT, running).await {
            Ok(result) => {
                self.0.lock().remove(name);
                result.map(Some)
            }
            Err(_) => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_repeated_request_joins_the_running_call() {
        let slow_calls = SlowCalls::default();
        let started_calls = Arc::new(AtomicU32::new(0));
        let request = |seconds: u64, result: Result<u32, CallError>| {
            let started_calls = started_calls.clone();
            slow_calls.start_or_join("db-0", move || async move {
                started_calls.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                result
            })
        };
        // The first request starts a call of 12 s that returns 1. Each request waits for 5 s at most.
        assert_eq!(request(12, Ok(1)).await, Ok(None));
        // A cancelled request does not end the call.
        let cancelled_request = tokio::time::timeout(Duration::from_secs(1), request(12, Ok(2)));
        assert!(cancelled_request.await.is_err());
        // Later requests join the same call: it still runs after 11 s, and then returns the first request's result.
        assert_eq!(request(12, Ok(3)).await, Ok(None));
        assert_eq!(request(12, Ok(4)).await, Ok(Some(1)));
        assert_eq!(started_calls.load(Ordering::Relaxed), 1);
        // A finished call is forgotten, so the next request starts a new one.
        assert_eq!(
            request(1, Err(CallError::Timeout)).await,
            Err(CallError::Timeout)
        );
        assert_eq!(started_calls.load(Ordering::Relaxed), 2);
        assert!(slow_calls.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stale_call_does_not_answer_a_later_request() {
        let slow_calls = SlowCalls::default();
        let request = |name: &'static str, seconds: u64, result: u32| {
            slow_calls.start_or_join(name, move || async move {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                Ok(result)
            })
        };
        // The arguments are (name, duration in seconds, result). After 600 s without a request, a call of 6 s has ended
        // and one of 1800 s still runs. Both are stale, so the next request starts a new call, which returns 2.
        for seconds in [6, 1800] {
            assert_eq!(request("db-0", seconds, 1).await, Ok(None));
            tokio::time::sleep(Duration::from_secs(600)).await;
            assert_eq!(request("db-0", 1, 2).await, Ok(Some(2)));
        }
        // A request with another name also drops a stale call.
        assert_eq!(request("db-1", 6, 1).await, Ok(None));
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert_eq!(request("db-0", 1, 2).await, Ok(Some(2)));
        assert!(slow_calls.0.lock().is_empty());
    }
}
