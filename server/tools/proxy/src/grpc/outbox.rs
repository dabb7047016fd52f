//! The response buffer of one client's watch stream. It stays bounded however many feeds fill it and however slowly it
//! is read.

use std::{
    collections::{HashSet, VecDeque},
    sync::Arc,
};

use parking_lot::Mutex;
use proto::{
    etcdserverpb::ResponseHeader,
    framed::{Events, WatchResponse},
};
use tokio::sync::Notify;
use tonic::Status;

use super::{
    feeds::{WatchSpec, Watcher},
    watch::NO_WATCHER,
};

/// Maximum size of buffered events, in bytes. One batch may exceed it, because the check comes first.
const MAX_BYTES: usize = 4 << 20;
/// Maximum number of buffered responses. Beyond it the client's requests are not read, and it gets no progress
/// notifications.
const MAX_RESPONSES: usize = 10_000;

#[derive(Debug, Default)]
struct ResponseQueue {
    responses: VecDeque<WatchResponse>,
    bytes: usize,
    /// Watchers that members canceled, with their specs.
    canceled: Vec<(i64, Arc<WatchSpec>)>,
    /// Watchers whose events did not fit. They resume when the buffer is drained.
    behind: Vec<Watcher>,
    /// Watchers that have not reported progress since the client's progress request.
    unreported: HashSet<i64>,
    /// The progress of the watchers that have reported.
    reported: Option<ResponseHeader>,
    ended: Option<Status>,
}

impl ResponseQueue {
    /// Drops the pending progress request, because a watcher is behind. As in etcd, the client gets no response and
    /// asks again.
    fn drop_progress_request(&mut self) {
        self.unreported.clear();
        self.reported = None;
    }

    /// Records that a watcher has reported progress, or is gone.
    fn record_progress(&mut self, id: i64, header: Option<ResponseHeader>) {
        if !self.unreported.remove(&id) {
            return;
        }
        let headers = self.reported.into_iter().chain(header);
        self.reported = headers.min_by_key(|header| header.revision);
        if self.unreported.is_empty()
            && let Some(reported) = self.reported.take()
        {
            self.responses.push_back(WatchResponse {
                header: Some(reported),
                watch_id: NO_WATCHER,
                ..WatchResponse::default()
            });
        }
    }
}

/// What a stream takes from the buffer at once.
#[derive(Debug)]
pub(crate) struct ResponseBatch {
    /// The responses, in order.
    pub responses: Vec<WatchResponse>,
    /// Watchers whose cancellation is among the responses.
    pub canceled: Vec<(i64, Arc<WatchSpec>)>,
    /// Watchers that must rejoin a feed after these responses.
    pub behind: Vec<Watcher>,
}

/// The response buffer.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    queue: Mutex<ResponseQueue>,
    /// Notified when something is added.
    filled: Notify,
}

impl Outbox {
    /// Adds events, in one or more responses. Returns false if the buffer is full.
    pub fn push_events(&self, responses: Vec<WatchResponse>) -> bool {
        let mut queue = self.queue.lock();
        if queue.bytes >= MAX_BYTES || queue.responses.len() >= MAX_RESPONSES {
            return false;
        }
        queue.bytes += responses.iter().map(response_bytes).sum::<usize>();
        queue.responses.extend(responses);
        drop(queue);
        self.filled.notify_one();
        true
    }

    /// Adds the response to a request. Check [`Outbox::has_capacity`] before reading the request.
    pub fn push_response(&self, response: WatchResponse) {
        self.queue.lock().responses.push_back(response);
        self.filled.notify_one();
    }

    /// Reports that a member canceled a watcher.
    pub fn push_canceled(&self, watcher: &Watcher, response: WatchResponse) {
        let mut queue = self.queue.lock();
        queue.responses.push_back(WatchResponse {
            watch_id: watcher.id,
            canceled: true,
            ..response
        });
        let canceled = (watcher.id, Arc::clone(&watcher.spec));
        queue.canceled.push(canceled);
        queue.record_progress(watcher.id, None);
        drop(queue);
        self.filled.notify_one();
    }

    /// Whether the client may send more requests.
    pub fn has_capacity(&self) -> bool {
        self.queue.lock().responses.len() < MAX_RESPONSES
    }

    /// Parks a watcher until the buffer is drained.
    pub fn park_watcher(&self, watcher: Watcher) {
        let mut queue = self.queue.lock();
        queue.drop_progress_request();
        queue.behind.push(watcher);
        drop(queue);
        self.filled.notify_one();
    }

    /// Forgets a watcher that has left its feed.
    pub fn remove_watcher(&self, id: i64) {
        let mut queue = self.queue.lock();
        queue.behind.retain(|watcher| watcher.id != id);
        queue.record_progress(id, None);
        drop(queue);
        self.filled.notify_one();
    }

    /// Starts a progress request for all of the client's watchers.
    pub fn request_progress(&self, watchers: impl IntoIterator<Item = i64>) {
        let mut queue = self.queue.lock();
        queue.drop_progress_request();
        if queue.behind.is_empty() {
            queue.unreported.extend(watchers);
        }
    }

    /// Drops the pending progress request after a watcher was added: the others' progress does not hold for it.
    pub fn cancel_progress_request(&self) {
        self.queue.lock().drop_progress_request();
    }

    /// Records a watcher's progress. The client gets its response when all watchers have reported.
    pub fn record_progress(&self, id: i64, header: ResponseHeader) {
        self.queue.lock().record_progress(id, Some(header));
        self.filled.notify_one();
    }

    /// Ends the stream after the buffered responses.
    pub fn close_with(&self, status: Status) {
        self.queue.lock().ended = Some(status);
        self.filled.notify_one();
    }

    /// Clears the buffer once its watchers have left their feeds. This breaks the reference cycle between the buffer
    /// and its parked watchers.
    pub fn close(&self) {
        let queue = std::mem::take(&mut *self.queue.lock());
        drop(queue);
    }

    /// Waits until the buffer is not empty, and takes its content. Cancel-safe.
    ///
    /// # Errors
    /// The status that ends the stream.
    pub async fn take(&self) -> Result<ResponseBatch, Status> {
        loop {
            {
                let mut queue = self.queue.lock();
                if !queue.responses.is_empty() || !queue.behind.is_empty() {
                    queue.bytes = 0;
                    return Ok(ResponseBatch {
                        responses: queue.responses.drain(..).collect(),
                        canceled: std::mem::take(&mut queue.canceled),
                        behind: std::mem::take(&mut queue.behind),
                    });
                }
                if let Some(status) = &queue.ended {
                    return Err(status.clone());
                }
            }
            self.filled.notified().await;
        }
    }
}

fn response_bytes(response: &WatchResponse) -> usize {
    Events::byte_len(&response.events) + size_of::<WatchResponse>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(revision: i64) -> ResponseHeader {
        ResponseHeader {
            revision,
            ..ResponseHeader::default()
        }
    }

    /// The revisions of the progress responses that the client got.
    fn take_progress(outbox: &Outbox) -> Vec<i64> {
        let responses = std::mem::take(&mut outbox.queue.lock().responses);
        responses
            .into_iter()
            .filter_map(|response| response.header)
            .map(|header| header.revision)
            .collect()
    }

    #[test]
    fn progress_is_minimum_of_all_watchers() {
        let outbox = Outbox::default();
        outbox.record_progress(1, header(3));
        assert_eq!(take_progress(&outbox), [0; 0], "no progress was requested");

        outbox.request_progress([1, 2, 3]);
        outbox.record_progress(1, header(5));
        outbox.record_progress(2, header(4));
        outbox.record_progress(2, header(6));
        assert_eq!(
            take_progress(&outbox),
            [0; 0],
            "one watcher has not reported"
        );
        outbox.record_progress(3, header(7));
        assert_eq!(take_progress(&outbox), [4]);

        outbox.request_progress([1, 2]);
        outbox.record_progress(1, header(8));
        outbox.remove_watcher(2);
        assert_eq!(
            take_progress(&outbox),
            [8],
            "a canceled watcher is not waited for"
        );

        outbox.request_progress([1]);
        outbox.cancel_progress_request();
        outbox.record_progress(1, header(9));
        assert_eq!(
            take_progress(&outbox),
            [0; 0],
            "a new watcher may have less"
        );
    }
}
