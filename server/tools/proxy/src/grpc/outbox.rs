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
    feeds::{Interest, Watcher},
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
    /// Watchers that members canceled, with their interests.
    over: Vec<(i64, Arc<Interest>)>,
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
        let both = self.reported.into_iter().chain(header);
        self.reported = both.min_by_key(|header| header.revision);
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
    pub over: Vec<(i64, Arc<Interest>)>,
    /// Watchers that must rejoin a feed after these responses.
    pub behind: Vec<Watcher>,
}

/// The response buffer.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    waiting: Mutex<ResponseQueue>,
    /// Notified when something is added.
    filled: Notify,
}

impl Outbox {
    /// Adds events, in one or more responses. Returns false if the buffer is full.
    pub fn events(&self, responses: Vec<WatchResponse>) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.bytes >= MAX_BYTES || waiting.responses.len() >= MAX_RESPONSES {
            return false;
        }
        let bytes = responses.iter().map(bytes).sum::<usize>();
        waiting.bytes += bytes;
        waiting.responses.extend(responses);
        drop(waiting);
        self.filled.notify_one();
        true
    }

    /// Adds the response to a request. Check [`Outbox::has_room`] before reading the request.
    pub fn push_response(&self, response: WatchResponse) {
        self.waiting.lock().responses.push_back(response);
        self.filled.notify_one();
    }

    /// Reports that a member canceled a watcher.
    pub fn push_canceled(&self, watcher: &Watcher, response: WatchResponse) {
        let mut waiting = self.waiting.lock();
        waiting.responses.push_back(WatchResponse {
            watch_id: watcher.id,
            canceled: true,
            ..response
        });
        let over = (watcher.id, Arc::clone(&watcher.interest));
        waiting.over.push(over);
        waiting.record_progress(watcher.id, None);
        drop(waiting);
        self.filled.notify_one();
    }

    /// Whether the client may send more requests.
    pub fn has_room(&self) -> bool {
        self.waiting.lock().responses.len() < MAX_RESPONSES
    }

    /// Parks a watcher until the buffer is drained.
    pub fn fell_behind(&self, watcher: Watcher) {
        let mut waiting = self.waiting.lock();
        waiting.drop_progress_request();
        waiting.behind.push(watcher);
        drop(waiting);
        self.filled.notify_one();
    }

    /// Forgets a watcher that has left its feed.
    pub fn remove_watcher(&self, id: i64) {
        let mut waiting = self.waiting.lock();
        waiting.behind.retain(|watcher| watcher.id != id);
        waiting.record_progress(id, None);
        drop(waiting);
        self.filled.notify_one();
    }

    /// Starts a progress request for all of the client's watchers.
    pub fn ask_progress(&self, watchers: impl IntoIterator<Item = i64>) {
        let mut waiting = self.waiting.lock();
        waiting.drop_progress_request();
        if waiting.behind.is_empty() {
            waiting.unreported.extend(watchers);
        }
    }

    /// Drops the pending progress request after a watcher was added: the others' progress does not hold for it.
    pub fn cancel_progress_request(&self) {
        self.waiting.lock().drop_progress_request();
    }

    /// Records a watcher's progress. The client gets its response when all watchers have reported.
    pub fn progress(&self, id: i64, header: ResponseHeader) {
        self.waiting.lock().record_progress(id, Some(header));
        self.filled.notify_one();
    }

    /// Ends the stream after the buffered responses.
    pub fn close_with(&self, status: Status) {
        self.waiting.lock().ended = Some(status);
        self.filled.notify_one();
    }

    /// Clears the buffer once its watchers have left their feeds. This breaks the reference cycle between the buffer
    /// and its parked watchers.
    pub fn close(&self) {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        drop(waiting);
    }

    /// Waits until the buffer is not empty, and takes its content. Cancel-safe.
    ///
    /// # Errors
    /// The status that ends the stream.
    pub async fn take(&self) -> Result<ResponseBatch, Status> {
        loop {
            {
                let mut waiting = self.waiting.lock();
                if !waiting.responses.is_empty() || !waiting.behind.is_empty() {
                    waiting.bytes = 0;
                    return Ok(ResponseBatch {
                        responses: waiting.responses.drain(..).collect(),
                        over: std::mem::take(&mut waiting.over),
                        behind: std::mem::take(&mut waiting.behind),
                    });
                }
                if let Some(status) = &waiting.ended {
                    return Err(status.clone());
                }
            }
            self.filled.notified().await;
        }
    }
}

fn bytes(response: &WatchResponse) -> usize {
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
        let responses = std::mem::take(&mut outbox.waiting.lock().responses);
        let headers = responses.into_iter().filter_map(|response| response.header);
        headers.map(|header| header.revision).collect()
    }

    #[test]
    fn progress_is_up_to_where_all_watchers_have_everything() {
        let outbox = Outbox::default();
        outbox.progress(1, header(3));
        assert_eq!(take_progress(&outbox), [0; 0], "no progress was requested");
        outbox.ask_progress([1, 2, 3]);
        outbox.progress(1, header(5));
        outbox.progress(2, header(4));
        outbox.progress(2, header(6));
        assert_eq!(
            take_progress(&outbox),
            [0; 0],
            "one watcher has not reported"
        );
        outbox.progress(3, header(7));
        assert_eq!(take_progress(&outbox), [4]);
        outbox.ask_progress([1, 2]);
        outbox.progress(1, header(8));
        outbox.remove_watcher(2);
        assert_eq!(
            take_progress(&outbox),
            [8],
            "a canceled watcher is not waited for"
        );
        outbox.ask_progress([1]);
        outbox.cancel_progress_request();
        outbox.progress(1, header(9));
        assert_eq!(
            take_progress(&outbox),
            [0; 0],
            "a new watcher may have less"
        );
    }
}
