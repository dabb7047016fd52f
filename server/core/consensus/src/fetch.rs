//! Reads from the log of entries that are no longer in memory.

use std::collections::VecDeque;

use raft::{GetEntriesContext, eraftpb::Entry};

use crate::FetchRequest;

/// Maximum number of outstanding requests. Further followers are served after their next message.
const MAX_REQUESTS: usize = 16;
/// Maximum number of raft's calls that wait for one request.
const MAX_WAITING: usize = 8;

#[derive(Debug)]
pub(crate) enum Purpose {
    /// raft's calls for followers; each is repeated when the entries are there.
    Send(Vec<GetEntriesContext>),
    /// The next entries to be handed out.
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
    unsent: VecDeque<FetchRequest>,
    /// Entries that have just arrived: they live as long as raft is called about them.
    pub(crate) arrived: Vec<Entry>,
    /// Entries that arrived for apply: they live until they are handed out.
    pub(crate) to_apply: Vec<Entry>,
}

impl Fetches {
    /// raft needs `lo..hi` for a follower.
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
