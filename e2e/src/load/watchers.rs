//! Watchers that resume on any member, from the revision that they have reached.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use checker::{KeyRange, WatchRecord, WatchReport, WatchResponse};
use proto::{
    etcdserverpb::{
        self, WatchCreateRequest, WatchProgressRequest, WatchRequest, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    mvccpb,
};
use rand::{Rng, rngs::StdRng};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{CALL_TIMEOUT, Shared, pause_randomly};
use crate::Kind;

/// The interval of progress requests on an idle stream.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(400);
/// A stream is closed if it answers no progress request for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// On average, a watcher reconnects after this many responses.
const RESPONSES_PER_STREAM: u32 = 150;

/// Watches all keys, for the checker's reference history. Stores its progress in `shared`, where compactions read it.
pub(super) async fn run_reference_watcher(shared: Arc<Shared>, index: usize, start_revision: i64) {
    let watcher = Watcher {
        // The offset keeps the random choices apart from those of the clients.
        rng: shared.rng(1_000 + index as u64),
        stop_revision: &shared.reference_stop_revision,
        shared_progress: Some(&shared.reference_revisions[index]),
        record: WatchRecord {
            keys: KeyRange::all(),
            prev_kv: true,
            ..WatchRecord::default()
        },
        next_revision: start_revision,
        prev_kv_retry_revision: 0,
        shared: &shared,
    };
    let record = watcher.run().await;
    shared.watches.lock().push(record);
}

/// Watches the keys that begin with one of the letters `a`, `b` and `c`.
pub(super) async fn run_range_watcher(shared: Arc<Shared>, index: usize, start_revision: i64) {
    let letter = b'a' + (index % 3) as u8;
    let watcher = Watcher {
        // The offset keeps the random choices apart from those of the clients and the reference watchers.
        rng: shared.rng(2_000 + index as u64),
        stop_revision: &shared.watchers_stop_revision,
        shared_progress: None,
        record: WatchRecord {
            keys: KeyRange {
                key: vec![letter].into(),
                end: vec![letter + 1].into(),
            },
            prev_kv: index.is_multiple_of(2),
            ..WatchRecord::default()
        },
        next_revision: start_revision,
        prev_kv_retry_revision: 0,
        shared: &shared,
    };
    let record = watcher.run().await;
    shared.watches.lock().push(record);
}

/// One logical watch, which continues over many streams and records all their responses.
struct Watcher<'a> {
    shared: &'a Shared,
    rng: StdRng,
    /// The watcher stops once it has seen this revision. It is 0 while the watcher must continue.
    stop_revision: &'a AtomicI64,
    /// Where a reference watcher publishes the revision that it has reached. `None` for other watchers.
    shared_progress: Option<&'a AtomicI64>,
    /// The watch's settings and all responses so far, for the checker.
    record: WatchRecord,
    /// The first revision that the watcher has not seen.
    next_revision: i64,
    /// etcd may omit `prev_kv` in a new watch's first events, and the watcher then restarts once. This is the revision
    /// of the last such restart, or 0.
    prev_kv_retry_revision: i64,
}

impl Watcher<'_> {
    /// Opens one stream after the other, until the watcher has passed the stop revision.
    async fn run(mut self) -> WatchRecord {
        loop {
            let stop_revision = self.stop_revision.load(Ordering::Relaxed);
            if stop_revision > 0 && self.next_revision > stop_revision {
                self.record.reached = stop_revision;
                return self.record;
            }
            self.run_stream().await;
            pause_randomly(&mut self.rng, self.shared.options.max_pause).await;
        }
    }

    fn append_to_history(&mut self, revision: i64, report: WatchReport) {
        self.record.responses.push(WatchResponse {
            at: self.shared.now(),
            revision,
            report,
        });
    }

    /// Runs one stream until either side closes it.
    async fn run_stream(&mut self) {
        let target = self.shared.targets.pick(&mut self.rng);
        let (requests, receiver) = mpsc::channel(4);
        let create = WatchCreateRequest {
            key: self.record.keys.key.clone(),
            range_end: self.record.keys.end.clone(),
            start_revision: self.next_revision,
            progress_notify: true,
            prev_kv: self.record.prev_kv,
            ..WatchCreateRequest::default()
        };
        let create = RequestUnion::CreateRequest(create);
        if requests.send(watch_request(create)).await.is_err() {
            return;
        }

        let mut client = WatchClient::new(target.channel);
        let open_stream = client.watch(ReceiverStream::new(receiver));
        let Ok(Ok(response)) = tokio::time::timeout(CALL_TIMEOUT, open_stream).await else {
            return;
        };

        let responses_before = self.record.responses.len();
        // The first events from real etcd may lack `prev_kv`. The watcher then restarts, but only once for each
        // revision.
        let has_retried = self.prev_kv_retry_revision == self.next_revision;
        let is_etcd = !matches!(target.kind, Kind::Cairn | Kind::CairnRelease(_));
        let may_lack_prev_kv = is_etcd && self.record.prev_kv && !has_retried;
        self.read_responses(
            response.into_inner(),
            requests,
            target.kind,
            may_lack_prev_kv,
        )
        .await;

        // If the stream delivered responses and broke off without a cancellation, record its end for the checker.
        let is_closed = matches!(
            self.record.responses.last().map(|last| &last.report),
            Some(WatchReport::Compacted { .. } | WatchReport::Ended)
        );
        if self.record.responses.len() > responses_before && !is_closed {
            let revision = self.record.responses.last().map_or(0, |last| last.revision);
            self.append_to_history(revision, WatchReport::Ended);
        }
    }

    /// Records the responses of one stream, until it ends, stays silent, or the watcher decides to reconnect.
    async fn read_responses(
        &mut self,
        mut responses: Streaming<etcdserverpb::WatchResponse>,
        requests: mpsc::Sender<WatchRequest>,
        kind: Kind,
        mut may_lack_prev_kv: bool,
    ) {
        let mut silent_for = Duration::ZERO;
        loop {
            let response = match tokio::time::timeout(PROGRESS_INTERVAL, responses.message()).await
            {
                Ok(Ok(Some(response))) => response,
                // The stream ended or failed.
                Ok(_) => return,
                // The stream is idle. Request progress, to find out whether the member still responds.
                Err(_timeout) => {
                    silent_for += PROGRESS_INTERVAL;
                    let progress =
                        watch_request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                    if silent_for > SILENCE_TIMEOUT || requests.try_send(progress).is_err() {
                        return;
                    }
                    continue;
                }
            };
            silent_for = Duration::ZERO;

            // In these releases, the answer to a progress request may overtake events.
            let is_progress = response.events.is_empty() && !response.created && !response.canceled;
            if is_progress && matches!(kind, Kind::Etcd34 | Kind::Etcd3512) {
                return;
            }

            // etcd starts a watcher before it records that `prev_kv` is requested, so the first events may lack it.
            // Retry only once: if the previous values are compacted, they are missing again.
            if may_lack_prev_kv && !response.events.is_empty() {
                if response.events.iter().any(lacks_prev_kv) {
                    self.prev_kv_retry_revision = self.next_revision;
                    return;
                }
                may_lack_prev_kv = false;
            }

            let is_still_open = self.record_response(response);
            if !is_still_open {
                return;
            }
            let stop_revision = self.stop_revision.load(Ordering::Relaxed);
            let is_finished = stop_revision > 0 && self.next_revision > stop_revision;
            // Also close the stream at random, to test that a watch resumes on any member.
            if is_finished || self.rng.random_ratio(1, RESPONSES_PER_STREAM) {
                return;
            }

            // Request progress on a busy stream too: a progress notification could wrongly overtake pending events.
            if self.rng.random_ratio(1, 20) {
                let progress =
                    watch_request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                let _ = requests.try_send(progress);
            }
        }
    }

    /// Records a response, and advances `next_revision`. Returns false if the server canceled the watch.
    fn record_response(&mut self, response: etcdserverpb::WatchResponse) -> bool {
        let revision = response.header.unwrap_or_default().revision;
        if response.canceled {
            let compact_revision = response.compact_revision;
            if compact_revision > 0 {
                // The events before the compact revision are gone, so the next stream starts there.
                self.next_revision = self.next_revision.max(compact_revision);
                self.append_to_history(revision, WatchReport::Compacted { compact_revision });
            } else {
                self.append_to_history(revision, WatchReport::Ended);
            }
            return false;
        }

        if response.created {
            let from = self.next_revision;
            self.append_to_history(revision, WatchReport::Created { from });
            return true;
        }

        if response.events.is_empty() {
            // A progress notification: all events up to its revision have been delivered.
            self.next_revision = self.next_revision.max(revision + 1);
            self.append_to_history(revision, WatchReport::Progress);
        } else {
            let events: Vec<checker::Event> = response
                .events
                .into_iter()
                .map(checker::wire::from_event)
                .collect();
            let last_event_revision = events.last().map_or(0, |event| event.kv.mod_revision);
            self.next_revision = self.next_revision.max(last_event_revision + 1);
            self.append_to_history(revision, WatchReport::Events(events));
        }

        if let Some(shared_progress) = self.shared_progress {
            shared_progress.fetch_max(self.next_revision - 1, Ordering::Relaxed);
        }
        true
    }
}

/// Whether an event lacks `prev_kv` although the key existed before.
fn lacks_prev_kv(event: &mvccpb::Event) -> bool {
    let is_creation = event
        .kv
        .as_ref()
        .is_some_and(|kv| kv.create_revision == kv.mod_revision);
    event.prev_kv.is_none() && !is_creation
}

fn watch_request(union: RequestUnion) -> WatchRequest {
    WatchRequest {
        request_union: Some(union),
    }
}
