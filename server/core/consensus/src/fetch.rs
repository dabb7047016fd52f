//! Tracks requests to read entries from the log on disk, after they were evicted from the cache.

use std::collections::VecDeque;

use raft::{GetEntriesContext, eraftpb::Entry};

use crate::FetchRequest;

/// Maximum number of outstanding requests. Further ones are dropped: raft retries on the follower's next message.
const MAX_REQUESTS: usize = 16;
/// Maximum number of raft's deferred reads that share one request. Further ones are dropped and retried likewise.
const MAX_WAITING: usize = 8;

/// Why entries are fetched.
#[derive(Debug)]
pub(crate) enum Purpose {
    /// To send them to followers. Each context is a deferred read, which raft repeats when the entries arrive.
    Send(Vec<GetEntriesContext>),
    /// To hand them out for apply.
    Apply,
}

#[derive(Debug)]
struct Pending {
    request: FetchRequest,
    purpose: Purpose,
}

#[derive(Debug, Default)]
pub(crate) struct Fetches {
    last_id: u64,
    pending: Vec<Pending>,
    /// Pending requests that [`crate::Driver::poll`] has not yet returned.
    unsent: VecDeque<FetchRequest>,
    /// Entries fetched for followers. They are kept only while raft repeats its deferred reads.
    pub(crate) arrived: Vec<Entry>,
    /// Entries fetched for apply. They are kept until [`crate::Driver::poll`] returns them.
    pub(crate) to_apply: Vec<Entry>,
}

impl Fetches {
    /// Requests entries that raft needs for a follower. Calls that start at the same index share one request.
    pub(crate) fn request_for_follower(
        &mut self,
        request: FetchRequest,
        context: GetEntriesContext,
    ) {
        for pending in &mut self.pending {
            if let Purpose::Send(waiting) = &mut pending.purpose
                && pending.request.lo == request.lo
            {
                if waiting.len() < MAX_WAITING {
                    waiting.push(context);
                }
                return;
            }
        }
        if self.pending.len() < MAX_REQUESTS {
            self.add_request(request, Purpose::Send(vec![context]));
        }
    }

    pub(crate) fn request_for_apply(&mut self, request: FetchRequest) {
        if !self.is_fetching_for_apply() {
            self.add_request(request, Purpose::Apply);
        }
    }

    pub(crate) fn is_fetching_for_apply(&self) -> bool {
        self.pending
            .iter()
            .any(|pending| matches!(pending.purpose, Purpose::Apply))
    }

    fn add_request(&mut self, request: FetchRequest, purpose: Purpose) {
        self.last_id += 1;
        let request = FetchRequest {
            id: self.last_id,
            ..request
        };
        self.pending.push(Pending { request, purpose });
        self.unsent.push_back(request);
    }

    pub(crate) fn next_unsent(&mut self) -> Option<FetchRequest> {
        self.unsent.pop_front()
    }

    /// Drops all requests, because a snapshot has replaced the log.
    pub(crate) fn clear(&mut self) {
        *self = Self {
            last_id: self.last_id,
            ..Self::default()
        };
    }

    /// Removes the request `id` and returns its purpose.
    pub(crate) fn take_request(&mut self, id: u64) -> Option<Purpose> {
        let position = self
            .pending
            .iter()
            .position(|pending| pending.request.id == id)?;
        Some(self.pending.swap_remove(position).purpose)
    }
}
