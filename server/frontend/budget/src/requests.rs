//! Requests that are arriving, or wait to be executed.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::{Budget, MIN_COUNTED_BYTES};

/// The share for requests is used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the memory for requests is used up")]
pub struct Exhausted;

#[derive(Debug)]
pub(crate) struct Requests {
    max_bytes: usize,
    bytes: AtomicUsize,
    /// The part of `bytes` held by callers that wait for other callers.
    waiting_bytes: AtomicUsize,
}

impl Requests {
    pub fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            max_bytes,
            bytes: AtomicUsize::new(0),
            waiting_bytes: AtomicUsize::new(0),
        })
    }
}

/// The received part of a request.
#[derive(Debug)]
pub struct ArrivingRequest {
    requests: Arc<Requests>,
    bytes: usize,
}

/// A whole request that waits.
#[derive(Debug)]
pub struct HeldRequest {
    requests: Arc<Requests>,
    bytes: usize,
    /// Whether its caller waits for other callers.
    is_waiting: bool,
}

impl Budget {
    /// Begins to count the requests that arrive on one stream.
    pub fn begin_request(&self) -> ArrivingRequest {
        ArrivingRequest {
            requests: Arc::clone(&self.0.requests),
            bytes: 0,
        }
    }

    /// Counts a request that waits to be executed, if it is large.
    pub fn hold_request(&self, bytes: usize) -> Option<HeldRequest> {
        (bytes >= MIN_COUNTED_BYTES).then(|| {
            self.0.requests.bytes.fetch_add(bytes, Relaxed);
            HeldRequest {
                requests: Arc::clone(&self.0.requests),
                bytes,
                is_waiting: false,
            }
        })
    }

    /// Like [`Budget::hold_request`], for a request that waits for other callers, possibly forever.
    ///
    /// # Errors
    /// Such requests use half of the share.
    pub fn hold_waiting(&self, bytes: usize) -> Result<Option<HeldRequest>, Exhausted> {
        let Some(mut held) = self.hold_request(bytes) else {
            return Ok(None);
        };
        let requests = &self.0.requests;
        if requests.waiting_bytes.load(Relaxed) >= requests.max_bytes / 2 {
            return Err(Exhausted);
        }
        requests.waiting_bytes.fetch_add(bytes, Relaxed);
        held.is_waiting = true;
        Ok(Some(held))
    }
}

impl ArrivingRequest {
    /// Counts more received bytes.
    ///
    /// # Errors
    /// The share was used up before.
    pub fn add(&mut self, bytes: usize) -> Result<(), Exhausted> {
        self.bytes += bytes;
        if self.requests.bytes.fetch_add(bytes, Relaxed) < self.requests.max_bytes {
            Ok(())
        } else {
            Err(Exhausted)
        }
    }

    /// Stops counting the current request.
    pub fn finish(&mut self) {
        if self.bytes > 0 {
            let bytes = std::mem::take(&mut self.bytes);
            self.requests.bytes.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Drop for ArrivingRequest {
    fn drop(&mut self) {
        self.finish();
    }
}

impl Drop for HeldRequest {
    fn drop(&mut self) {
        self.requests.bytes.fetch_sub(self.bytes, Relaxed);
        if self.is_waiting {
            self.requests.waiting_bytes.fetch_sub(self.bytes, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three MiB of it are for requests.
    const BYTES: u64 = 8 << 20;

    #[test]
    fn requests_are_refused_when_share_is_full() {
        let budget = Budget::new(BYTES);
        assert!(budget.hold_request(MIN_COUNTED_BYTES - 1).is_none());
        let mut arriving = budget.begin_request();
        arriving.add(2 << 20).unwrap();
        let held = budget.hold_request(1 << 20);
        assert_eq!(budget.begin_request().add(1), Err(Exhausted));
        arriving.finish();
        assert_eq!(budget.begin_request().add(1), Ok(()));
        drop((arriving, held));
        assert_eq!(budget.0.requests.bytes.load(Relaxed), 0);
    }

    #[test]
    fn waiting_callers_use_only_half_the_share() {
        let budget = Budget::new(BYTES);
        let waiting = budget.hold_waiting(3 << 19).unwrap();
        let refused = budget.hold_waiting(MIN_COUNTED_BYTES);
        assert_eq!(refused.unwrap_err(), Exhausted);
        let small = budget.hold_waiting(MIN_COUNTED_BYTES - 1);
        assert!(small.unwrap().is_none());
        assert_eq!(budget.begin_request().add(1), Ok(()));
        drop(waiting);
        drop(budget.hold_waiting(MIN_COUNTED_BYTES).unwrap());
        assert_eq!(budget.0.requests.bytes.load(Relaxed), 0);
    }
}
