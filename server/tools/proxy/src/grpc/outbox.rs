//! The response buffer of one client's watch stream. It stays bounded however many shared watches fill it and however
//! slowly it is read.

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

/// Maximum size of buffered events, in bytes. The last batch may exceed it, because the size is checked before adding.
const MAX_BYTES: usize = 4 << 20;
/// Maximum number of buffered responses. Beyond it the client's requests are not read, and it gets no progress
/// notifications.
const MAX_RESPONSES: usize = 10_000;

#[derive(Debug, Default)]
struct ResponseQueue {
    responses: VecDeque<WatchResponse>,
    bytes: usize,
    /// The watch IDs and specs of the watchers that members canceled.
    canceled: Vec<(i64, Arc<WatchSpec>)>,
    /// Watchers that left their shared watch because their events did not fit. They rejoin one when the buffer is
    /// drained.
    parked: Vec<Watcher>,
    /// Watchers that have not reported progress since the client's progress request.
    awaited_watch_ids: HashSet<i64>,
    /// The header with the lowest revision among the watchers that have reported progress.
    lowest_progress: Option<ResponseHeader>,
    /// The error that ends the stream after the buffered responses.
    end_status: Option<Status>,
}

impl ResponseQueue {
    /// Drops the pending progress request. The client gets no response and has to ask again, as with etcd.
    fn drop_progress_request(&mut self) {
        self.awaited_watch_ids.clear();
        self.lowest_progress = None;
    }

    /// Records that a watcher has reported progress, or is gone (`header` is `None`). After the last watcher, queues
    /// the response to the progress request, with the lowest reported revision.
    fn record_progress(&mut self, id: i64, header: Option<ResponseHeader>) {
        if !self.awaited_watch_ids.remove(&id) {
            return;
        }
        let headers = self.lowest_progress.into_iter().chain(header);
        self.lowest_progress = headers.min_by_key(|header| header.revision);
        if self.awaited_watch_ids.is_empty()
            && let Some(lowest_progress) = self.lowest_progress.take()
        {
            self.responses.push_back(WatchResponse {
                header: Some(lowest_progress),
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
    /// Watchers that must rejoin a shared watch after these responses.
    pub parked: Vec<Watcher>,
}

/// The response buffer.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    queue: Mutex<ResponseQueue>,
    /// Notified when something is added.
    content_added: Notify,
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
        self.content_added.notify_one();
        true
    }

    /// Adds the response to a request. Check [`Outbox::has_capacity`] before reading the request.
    pub fn push_response(&self, response: WatchResponse) {
        self.queue.lock().responses.push_back(response);
        self.content_added.notify_one();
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
        // A pending progress request must not wait for the canceled watcher.
        queue.record_progress(watcher.id, None);
        drop(queue);
        self.content_added.notify_one();
    }

    /// Whether the client may send more requests.
    pub fn has_capacity(&self) -> bool {
        self.queue.lock().responses.len() < MAX_RESPONSES
    }

    /// Parks a watcher until the buffer is drained.
    pub fn park_watcher(&self, watcher: Watcher) {
        let mut queue = self.queue.lock();
        // A parked watcher is behind, so no progress can be reported for the whole stream.
        queue.drop_progress_request();
        queue.parked.push(watcher);
        drop(queue);
        self.content_added.notify_one();
    }

    /// Forgets a watcher that has left its shared watch.
    pub fn remove_watcher(&self, id: i64) {
        let mut queue = self.queue.lock();
        queue.parked.retain(|watcher| watcher.id != id);
        queue.record_progress(id, None);
        drop(queue);
        self.content_added.notify_one();
    }

    /// Starts a progress request for the watchers with these IDs. While a watcher is parked, the request is ignored.
    pub fn request_progress(&self, watchers: impl IntoIterator<Item = i64>) {
        let mut queue = self.queue.lock();
        queue.drop_progress_request();
        if queue.parked.is_empty() {
            queue.awaited_watch_ids.extend(watchers);
        }
    }

    /// Drops the pending progress request. Call this after adding a watcher, which may be behind the reported progress.
    pub fn cancel_progress_request(&self) {
        self.queue.lock().drop_progress_request();
    }

    /// Records a watcher's progress. The client gets its response when all watchers have reported.
    pub fn record_progress(&self, id: i64, header: ResponseHeader) {
        self.queue.lock().record_progress(id, Some(header));
        self.content_added.notify_one();
    }

    /// Ends the stream after the buffered responses.
    pub fn close_with(&self, status: Status) {
        self.queue.lock().end_status = Some(status);
        self.content_added.notify_one();
    }

    /// Clears the buffer once its watchers have left their shared watches. This breaks the reference cycle between the
    /// buffer and its parked watchers.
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
                if !queue.responses.is_empty() || !queue.parked.is_empty() {
                    queue.bytes = 0;
                    return Ok(ResponseBatch {
                        responses: queue.responses.drain(..).collect(),
                        canceled: std::mem::take(&mut queue.canceled),
                        parked: std::mem::take(&mut queue.parked),
                    });
                }
                if let Some(status) = &queue.end_status {
                    return Err(status.clone());
                }
            }
            self.content_added.notified().await;
        }
    }
}

fn response_bytes(response: &WatchResponse) -> usize {
    Events::byte_len(&response.events) + size_of::<WatchResponse>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header_at(revision: i64) -> ResponseHeader {
        ResponseHeader {
            revision,
            ..ResponseHeader::default()
        }
    }

    /// Drains the outbox, and returns the revisions of its progress responses.
    fn take_progress(outbox: &Outbox) -> Vec<i64> {
        let responses = std::mem::take(&mut outbox.queue.lock().responses);
        responses
            .into_iter()
            .filter_map(|response| response.header)
            .map(|header| header.revision)
            .collect()
    }

    const NO_PROGRESS: [i64; 0] = [];
    #[test]
    fn progress_is_minimum_of_all_watchers() {
        let outbox = Outbox::default();
        let (first_id, second_id, third_id) = (1, 2, 3);
        outbox.record_progress(first_id, header_at(3));
        assert_eq!(
            take_progress(&outbox),
            NO_PROGRESS,
            "no progress was requested"
        );

        // The response waits for all three watchers, and has their lowest revision. Only a watcher's first report
        // counts.
        outbox.request_progress([first_id, second_id, third_id]);
        outbox.record_progress(first_id, header_at(5));
        outbox.record_progress(second_id, header_at(4));
        outbox.record_progress(second_id, header_at(6));
        assert_eq!(
            take_progress(&outbox),
            NO_PROGRESS,
            "one watcher has not reported"
        );
        outbox.record_progress(third_id, header_at(7));
        assert_eq!(take_progress(&outbox), [4]);

        outbox.request_progress([first_id, second_id]);
        outbox.record_progress(first_id, header_at(8));
        outbox.remove_watcher(second_id);
        assert_eq!(
            take_progress(&outbox),
            [8],
            "a canceled watcher is not waited for"
        );

        // Adding a watcher cancels the request, because the new watcher may be at a lower revision.
        outbox.request_progress([first_id]);
        outbox.cancel_progress_request();
        outbox.record_progress(first_id, header_at(9));
        assert_eq!(
            take_progress(&outbox),
            NO_PROGRESS,
            "a new watcher may have less"
        );
    }
}
