//! Requests that are arriving, or wait to be executed.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::{Budget, MIN_COUNTED_BYTES};

/// The part of the memory budget for requests is used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the memory for requests is used up")]
pub struct Exhausted;

/// The share of the budget for requests.
#[derive(Debug)]
pub(crate) struct RequestShare {
    max_bytes: usize,
    bytes: AtomicUsize,
    /// The part of `bytes` held by callers that wait for other callers, such as for a lock.
    blocked_bytes: AtomicUsize,
}

impl RequestShare {
    pub fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            max_bytes,
            bytes: AtomicUsize::new(0),
            blocked_bytes: AtomicUsize::new(0),
        })
    }
}

/// Counts the bytes of a request that have arrived so far.
#[derive(Debug)]
pub struct ArrivingRequest {
    requests: Arc<RequestShare>,
    bytes: usize,
}

/// Counts the bytes of a complete request until it has been executed.
#[derive(Debug)]
pub struct HeldRequest {
    requests: Arc<RequestShare>,
    bytes: usize,
    /// Whether its caller is blocked by other callers, such as by the owner of a lock.
    is_blocked: bool,
}

impl Budget {
    /// Begins to count the requests that arrive on one stream.
    pub fn begin_request(&self) -> ArrivingRequest {
        ArrivingRequest {
            requests: Arc::clone(&self.shares.requests),
            bytes: 0,
        }
    }

    /// Counts a request that waits to be executed, if it is large.
    pub fn hold_request(&self, bytes: usize) -> Option<HeldRequest> {
        (bytes >= MIN_COUNTED_BYTES).then(|| {
            self.shares.requests.bytes.fetch_add(bytes, Relaxed);
            HeldRequest {
                requests: Arc::clone(&self.shares.requests),
                bytes,
                is_blocked: false,
            }
        })
    }

    /// Like [`Budget::hold_request`], for a request that may wait forever for other callers, such as for a lock.
    ///
    /// # Errors
    /// Such requests already use half of the share for requests.
    pub fn hold_blocked_request(&self, bytes: usize) -> Result<Option<HeldRequest>, Exhausted> {
        let Some(mut held) = self.hold_request(bytes) else {
            return Ok(None);
        };
        let requests = &self.shares.requests;
        if requests.blocked_bytes.load(Relaxed) >= requests.max_bytes / 2 {
            return Err(Exhausted);
        }
        requests.blocked_bytes.fetch_add(bytes, Relaxed);
        held.is_blocked = true;
        Ok(Some(held))
    }
}

impl ArrivingRequest {
    /// Counts more received bytes.
    ///
    /// # Errors
    /// The share for requests was already used up before these bytes.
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
        if self.is_blocked {
            self.requests.blocked_bytes.fetch_sub(self.bytes, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A budget of 8 MiB, of which 3 MiB are the share for requests.
    const BUDGET_BYTES: u64 = 8 << 20;

    #[test]
    fn requests_are_refused_when_share_is_full() {
        let budget = Budget::new(BUDGET_BYTES);
        // A small request is not counted at all.
        assert!(budget.hold_request(MIN_COUNTED_BYTES - 1).is_none());
        // An arriving request of 2 MiB and a held one of 1 MiB fill the share.
        let mut arriving = budget.begin_request();
        arriving.add(2 << 20).unwrap();
        let held = budget.hold_request(1 << 20);
        assert_eq!(budget.begin_request().add(1), Err(Exhausted));
        arriving.finish();
        assert_eq!(budget.begin_request().add(1), Ok(()));
        drop((arriving, held));
        assert_eq!(budget.shares.requests.bytes.load(Relaxed), 0);
    }

    #[test]
    fn waiting_callers_use_only_half_the_share() {
        let budget = Budget::new(BUDGET_BYTES);
        // 1.5 MiB (3 << 19) is half of the memory for requests. Beyond it, blocked requests are refused unless small.
        let waiting = budget.hold_blocked_request(3 << 19).unwrap();
        let refused = budget.hold_blocked_request(MIN_COUNTED_BYTES);
        assert_eq!(refused.unwrap_err(), Exhausted);
        let small = budget.hold_blocked_request(MIN_COUNTED_BYTES - 1);
        assert!(small.unwrap().is_none());
        assert_eq!(budget.begin_request().add(1), Ok(()));
        drop(waiting);
        drop(budget.hold_blocked_request(MIN_COUNTED_BYTES).unwrap());
        assert_eq!(budget.shares.requests.bytes.load(Relaxed), 0);
    }
}
