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

use super::{CALL, Shared, rest};

/// The interval of progress requests on an idle stream.
const PROGRESS: Duration = Duration::from_millis(400);
/// A stream is closed if it answers no progress request for this long.
const SILENCE: Duration = Duration::from_secs(3);
/// On average, a watcher reconnects after this many responses.
const LEAVES: u32 = 150;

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
        next: from,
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
        next: from,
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
    next: i64,
    /// The revision from which it last restarted because `prev_kv` was missing.
    restarted_at: i64,
}

impl Watcher<'_> {
    async fn run(mut self) -> WatchRecord {
        loop {
            let end = self.end.load(Ordering::Relaxed);
            if end > 0 && self.next > end {
                self.record.reached = end;
                return self.record;
            }
            self.session().await;
            rest(&mut self.rng, self.shared.options.rest).await;
        }
    }

    fn note(&mut self, revision: i64, report: WatchReport) {
        self.record.responses.push(WatchResponse {
            at: self.shared.now(),
            revision,
            report,
        });
    }

    /// Runs one stream until either side closes it.
    async fn session(&mut self) {
        let target = self.shared.targets.pick(&mut self.rng);
        let (requests, receiver) = mpsc::channel(4);
        let create = WatchCreateRequest {
            key: self.record.keys.key.clone(),
            range_end: self.record.keys.end.clone(),
            start_revision: self.next,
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
        let Ok(Ok(answer)) = tokio::time::timeout(CALL, opened).await else {
            return;
        };
        let began = self.record.responses.len();
        let may_lack_prev_kv =
            target.is_etcd && self.record.prev_kv && self.restarted_at != self.next;
        self.follow(answer.into_inner(), requests, may_lack_prev_kv)
            .await;
        let closed = matches!(
            self.record.responses.last().map(|last| &last.report),
            Some(WatchReport::Compacted { .. } | WatchReport::Ended)
        );
        if self.record.responses.len() > began && !closed {
            let revision = self.record.responses.last().map_or(0, |last| last.revision);
            self.note(revision, WatchReport::Ended);
        }
    }

    async fn follow(
        &mut self,
        mut answers: Streaming<etcdserverpb::WatchResponse>,
        requests: mpsc::Sender<WatchRequest>,
        mut may_lack_prev_kv: bool,
    ) {
        let mut silent = Duration::ZERO;
        loop {
            let answer = match tokio::time::timeout(PROGRESS, answers.message()).await {
                Ok(Ok(Some(answer))) => answer,
                Ok(_) => return,
                Err(_) => {
                    silent += PROGRESS;
                    let ask = request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                    if silent > SILENCE || requests.try_send(ask).is_err() {
                        return;
                    }
                    continue;
                }
            };
            silent = Duration::ZERO;
            // etcd starts a watcher before it records that `prev_kv` is requested, so the first events may lack it.
            // Retry only once: if the previous values are compacted, they are missing again.
            if may_lack_prev_kv && !answer.events.is_empty() {
                if answer.events.iter().any(lacks_previous) {
                    self.restarted_at = self.next;
                    return;
                }
                may_lack_prev_kv = false;
            }
            if !self.record_response(answer) {
                return;
            }
            let end = self.end.load(Ordering::Relaxed);
            if (end > 0 && self.next > end) || self.rng.random_ratio(1, LEAVES) {
                return;
            }
            // A busy watcher requests progress too, because that is when the response may be wrong.
            if self.rng.random_ratio(1, 20) {
                let ask = request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                let _ = requests.try_send(ask);
            }
        }
    }

    /// Records a response. Returns false if it was the last one.
    fn record_response(&mut self, answer: etcdserverpb::WatchResponse) -> bool {
        let revision = answer.header.unwrap_or_default().revision;
        if answer.canceled {
            let compacted = answer.compact_revision;
            if compacted > 0 {
                self.next = self.next.max(compacted);
                let compact_revision = compacted;
                self.note(revision, WatchReport::Compacted { compact_revision });
            } else {
                self.note(revision, WatchReport::Ended);
            }
            return false;
        }
        if answer.created {
            let from = self.next;
            self.note(revision, WatchReport::Created { from });
            return true;
        }
        if answer.events.is_empty() {
            self.next = self.next.max(revision + 1);
            self.note(revision, WatchReport::Progress);
        } else {
            let events: Vec<checker::Event> = answer
                .events
                .into_iter()
                .map(checker::wire::of_watched)
                .collect();
            let last = events.last().map_or(0, |event| event.kv.mod_revision);
            self.next = self.next.max(last + 1);
            self.note(revision, WatchReport::Events(events));
        }
        if let Some(seen) = self.seen {
            seen.fetch_max(self.next - 1, Ordering::Relaxed);
        }
        true
    }
}

/// Whether an event lacks `prev_kv` although the key existed before.
fn lacks_previous(event: &mvccpb::Event) -> bool {
    let now = event.kv.as_ref();
    event.prev_kv.is_none() && now.is_none_or(|kv| kv.create_revision != kv.mod_revision)
}

fn request(union: RequestUnion) -> WatchRequest {
    WatchRequest {
        request_union: Some(union),
    }
}
