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

/// The interval of progress requests on an idle stream.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(400);
/// A stream is closed if it answers no progress request for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// On average, a watcher reconnects after this many responses.
const RESPONSES_PER_STREAM: u32 = 150;

/// Watches all keys, and publishes the revision up to which the history is known.
pub(super) async fn witness(shared: Arc<Shared>, number: usize, from: i64) {
    let watcher = Watcher {
        rng: shared.rng(1_000 + number as u64),
        end: &shared.witnesses_end,
        seen: Some(&shared.seen[number]),
        record: WatchRecord {
            keys: KeyRange::all(),
            prev_kv: true,
            ..WatchRecord::default()
        },
        next_revision: from,
        restarted_at: 0,
        shared: &shared,
    };
    let record = watcher.run().await;
    shared.watches.lock().push(record);
}

/// A watcher of the keys of one letter.
pub(super) async fn watcher(shared: Arc<Shared>, number: usize, from: i64) {
    let letter = b'a' + (number % 3) as u8;
    let watcher = Watcher {
        rng: shared.rng(2_000 + number as u64),
        end: &shared.watchers_end,
        seen: None,
        record: WatchRecord {
            keys: KeyRange {
                key: vec![letter].into(),
                end: vec![letter + 1].into(),
            },
            prev_kv: number.is_multiple_of(2),
            ..WatchRecord::default()
        },
        next_revision: from,
        restarted_at: 0,
        shared: &shared,
    };
    let record = watcher.run().await;
    shared.watches.lock().push(record);
}

struct Watcher<'a> {
    shared: &'a Shared,
    rng: StdRng,
    /// The revision at which it must stop.
    end: &'a AtomicI64,
    seen: Option<&'a AtomicI64>,
    record: WatchRecord,
    /// The first revision that it has not seen.
    next_revision: i64,
    /// The revision from which it last restarted because `prev_kv` was missing.
    restarted_at: i64,
}

impl Watcher<'_> {
    async fn run(mut self) -> WatchRecord {
        loop {
            let end = self.end.load(Ordering::Relaxed);
            if end > 0 && self.next_revision > end {
                self.record.reached = end;
                return self.record;
            }
            self.run_stream().await;
            pause_randomly(&mut self.rng, self.shared.options.max_pause).await;
        }
    }

    fn record_report(&mut self, revision: i64, report: WatchReport) {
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
        if requests.send(request(create)).await.is_err() {
            return;
        }

        let mut client = WatchClient::new(target.channel);
        let opened = client.watch(ReceiverStream::new(receiver));
        let Ok(Ok(response)) = tokio::time::timeout(CALL_TIMEOUT, opened).await else {
            return;
        };

        let recorded_before = self.record.responses.len();
        let may_lack_prev_kv =
            target.is_etcd && self.record.prev_kv && self.restarted_at != self.next_revision;
        self.read_responses(response.into_inner(), requests, may_lack_prev_kv)
            .await;

        let is_closed = matches!(
            self.record.responses.last().map(|last| &last.report),
            Some(WatchReport::Compacted { .. } | WatchReport::Ended)
        );
        if self.record.responses.len() > recorded_before && !is_closed {
            let revision = self.record.responses.last().map_or(0, |last| last.revision);
            self.record_report(revision, WatchReport::Ended);
        }
    }

    async fn read_responses(
        &mut self,
        mut responses: Streaming<etcdserverpb::WatchResponse>,
        requests: mpsc::Sender<WatchRequest>,
        mut may_lack_prev_kv: bool,
    ) {
        let mut silent = Duration::ZERO;
        loop {
            let response = match tokio::time::timeout(PROGRESS_INTERVAL, responses.message()).await
            {
                Ok(Ok(Some(response))) => response,
                Ok(_) => return,
                Err(_) => {
                    silent += PROGRESS_INTERVAL;
                    let progress = request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                    if silent > SILENCE_TIMEOUT || requests.try_send(progress).is_err() {
                        return;
                    }
                    continue;
                }
            };
            silent = Duration::ZERO;

            // etcd starts a watcher before it records that `prev_kv` is requested, so the first events may lack it.
            // Retry only once: if the previous values are compacted, they are missing again.
            if may_lack_prev_kv && !response.events.is_empty() {
                if response.events.iter().any(lacks_previous) {
                    self.restarted_at = self.next_revision;
                    return;
                }
                may_lack_prev_kv = false;
            }

            if !self.record_response(response) {
                return;
            }
            let end = self.end.load(Ordering::Relaxed);
            if (end > 0 && self.next_revision > end)
                || self.rng.random_ratio(1, RESPONSES_PER_STREAM)
            {
                return;
            }

            // A busy watcher requests progress too, because that is when the response may be wrong.
            if self.rng.random_ratio(1, 20) {
                let progress = request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                let _ = requests.try_send(progress);
            }
        }
    }

    /// Records a response. Returns false if it was the last one.
    fn record_response(&mut self, response: etcdserverpb::WatchResponse) -> bool {
        let revision = response.header.unwrap_or_default().revision;
        if response.canceled {
            let compacted = response.compact_revision;
            if compacted > 0 {
                self.next_revision = self.next_revision.max(compacted);
                let compact_revision = compacted;
                self.record_report(revision, WatchReport::Compacted { compact_revision });
            } else {
                self.record_report(revision, WatchReport::Ended);
            }
            return false;
        }

        if response.created {
            let from = self.next_revision;
            self.record_report(revision, WatchReport::Created { from });
            return true;
        }

        if response.events.is_empty() {
            self.next_revision = self.next_revision.max(revision + 1);
            self.record_report(revision, WatchReport::Progress);
        } else {
            let events: Vec<checker::Event> = response
                .events
                .into_iter()
                .map(checker::wire::from_event)
                .collect();
            let last = events.last().map_or(0, |event| event.kv.mod_revision);
            self.next_revision = self.next_revision.max(last + 1);
            self.record_report(revision, WatchReport::Events(events));
        }

        if let Some(seen) = self.seen {
            seen.fetch_max(self.next_revision - 1, Ordering::Relaxed);
        }
        true
    }
}

/// Whether an event lacks `prev_kv` although the key existed before.
fn lacks_previous(event: &mvccpb::Event) -> bool {
    let current = event.kv.as_ref();
    event.prev_kv.is_none() && current.is_none_or(|kv| kv.create_revision != kv.mod_revision)
}

fn request(union: RequestUnion) -> WatchRequest {
    WatchRequest {
        request_union: Some(union),
    }
}
