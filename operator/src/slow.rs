//! Calls that take longer than a pass. They continue in the background, and a repeated request joins the running call.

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
    result: Shared<BoxFuture<'static, Result<T, String>>>,
    /// The time of the last request.
    requested_at: Instant,
}

/// Running calls, by name. Clones share them. Nothing depends on this state: a new process starts the calls again.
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
        call: impl FnOnce() -> F,
    ) -> Result<Option<T>, String>
    where
        F: Future<Output = Result<T, String>> + Send + 'static,
    {
        let running = {
            let mut calls = self.0.lock();
            let now = Instant::now();
            calls.retain(|_, call| now - call.requested_at < STALE_AFTER);
            let start = || {
                let task = tokio::spawn(call()).map(|ended| match ended {
                    Ok(result) => result,
                    Err(error) => Err(error.to_string()),
                });
                Call {
                    result: task.boxed().shared(),
                    requested_at: now,
                }
            };
            let call = calls.entry(name.to_owned()).or_insert_with(start);
            call.requested_at = now;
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
        let slow = SlowCalls::default();
        let started = Arc::new(AtomicU32::new(0));
        let request = |seconds: u64, result: Result<u32, String>| {
            let started = started.clone();
            slow.start_or_join("db-0", move || async move {
                started.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                result
            })
        };
        assert_eq!(request(12, Ok(1)).await, Ok(None));
        // A cancelled request does not end the call.
        let impatient = tokio::time::timeout(Duration::from_secs(1), request(12, Ok(2)));
        assert!(impatient.await.is_err());
        assert_eq!(request(12, Ok(3)).await, Ok(None));
        assert_eq!(request(12, Ok(4)).await, Ok(Some(1)));
        assert_eq!(started.load(Ordering::Relaxed), 1);
        assert_eq!(request(1, Err("no".into())).await, Err("no".into()));
        assert_eq!(started.load(Ordering::Relaxed), 2);
        assert!(slow.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stale_call_does_not_answer_a_later_request() {
        let slow = SlowCalls::default();
        let request = |name: &'static str, seconds: u64, result: u32| {
            slow.start_or_join(name, move || async move {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                Ok(result)
            })
        };
        // One call ends soon, the other one is still running.
        for seconds in [6, 1800] {
            assert_eq!(request("db-0", seconds, 1).await, Ok(None));
            tokio::time::sleep(Duration::from_secs(600)).await;
            assert_eq!(request("db-0", 1, 2).await, Ok(Some(2)));
        }
        // A request with another name also drops a stale call.
        assert_eq!(request("db-1", 6, 1).await, Ok(None));
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert_eq!(request("db-0", 1, 2).await, Ok(Some(2)));
        assert!(slow.0.lock().is_empty());
    }
}
