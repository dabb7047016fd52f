//! Simulated watch clients. Each has one stream with several watchers, and recreates them when it reconnects.

use bytes::Bytes;
use checker::{Event, KeyRange, WatchRecord, WatchReport, WatchResponse, wire};
use prost::Message as _;
use proto::etcdserverpb::{self, WatchCreateRequest};
use rand::{Rng, rngs::StdRng};

use crate::{convert, node::Node, world::Time};

const WATCHERS_PER_STREAM: usize = 3;
/// The approximate number of bytes that a client reads from its stream at once.
const READ_BYTES: usize = 2000;
/// Bytes of history that are read at once. This is small, so that a watcher catches up in several steps.
pub(crate) const CATCH_UP_BYTES: usize = 400;

/// One watcher, across all its streams.
struct Watcher {
    record: WatchRecord,
    progress_notify: bool,
    accepts_fragments: bool,
    /// The revision from which the watcher resumes when it is recreated; 0 for future events only.
    next_revision: i64,
    /// The events of a fragmented response that have arrived so far.
    partial_events: Vec<Event>,
}

/// Where a watch stream is open.
#[derive(Clone, Copy)]
struct Connection {
    member_id: u64,
    incarnation: u64,
    /// The ID of the stream in that member's watch hub.
    stream: u64,
}

/// A client with several watchers on one stream. It reopens the stream whenever the connection is lost.
pub(crate) struct WatchClient {
    connection: Option<Connection>,
    /// The watcher at index n has the watch ID n + 1.
    watchers: Vec<Watcher>,
}

impl WatchClient {
    /// Creates watchers with random options. The first watches all keys, and each other one a single key or a range.
    pub fn new(rng: &mut StdRng) -> Self {
        let random_watcher = |watcher_index| Watcher {
            record: WatchRecord {
                keys: match (watcher_index, rng.random_range(0..3)) {
                    (0, _) => KeyRange::all(),
                    (_, 0) => KeyRange::one(format!("k{:02}", rng.random_range(0..12))),
                    _ => KeyRange {
                        key: Bytes::from_static(b"k03"),
                        end: Bytes::from_static(b"k08"),
                    },
                },
                prev_kv: rng.random_bool(0.5),
                ..WatchRecord::default()
            },
            progress_notify: rng.random_bool(0.5),
            accepts_fragments: rng.random_bool(0.3),
            // The watcher starts either at the current revision (0) or at the beginning of the history (1).
            next_revision: rng.random_range(0..2),
            partial_events: Vec::new(),
        };
        Self {
            connection: None,
            watchers: (0..WATCHERS_PER_STREAM).map(random_watcher).collect(),
        }
    }

    /// Makes the watchers begin at the current revision, as after a new list.
    pub fn skip_history(&mut self) {
        for watcher in &mut self.watchers {
            watcher.next_revision = 0;
        }
    }

    /// The (ID, incarnation) of the member that the stream is connected to.
    pub fn member(&self) -> Option<(u64, u64)> {
        self.connection
            .map(|connection| (connection.member_id, connection.incarnation))
    }

    /// Opens a stream at a member, and resumes all watchers there.
    pub fn open(&mut self, node: &mut Node) {
        let stream = node.watch_hub.open_stream();
        self.connection = Some(Connection {
            member_id: node.id,
            incarnation: node.incarnation,
            stream,
        });
        for (watcher, watch_id) in self.watchers.iter_mut().zip(1..) {
            // An incomplete response from the lost stream will be sent again in full.
            watcher.partial_events.clear();
            watcher.create(node, stream, watch_id);
        }
    }

    /// Ends the stream, and records that for each watcher. `node` is `None` if the member is gone.
    pub fn close(&mut self, node: Option<&mut Node>, now: Time) {
        let Some(Connection { stream, .. }) = self.connection.take() else {
            return;
        };
        if let Some(node) = node {
            node.watch_hub.close_stream(stream);
        }
        for watcher in &mut self.watchers {
            // No response marks the end of a stream, so there is no header revision.
            watcher.record_report(now, 0, WatchReport::Ended);
        }
    }

    /// Reads the responses that are queued at the member.
    pub fn read_responses(&mut self, node: &mut Node, now: Time) {
        let Some(Connection { stream, .. }) = self.connection else {
            return;
        };
        catch_up(node);
        let Some(responses) = node.watch_hub.take(stream, READ_BYTES) else {
            // The member has closed the stream.
            self.close(Some(node), now);
            return;
        };
        for response in responses {
            // Encode and decode, as on the wire.
            let bytes = response.encode_to_vec();
            let response = etcdserverpb::WatchResponse::decode(&bytes[..]).unwrap();
            self.record_response(node, stream, response, now);
        }
    }

    /// Records one response in the history of its watcher, and reacts to it as a client does.
    fn record_response(
        &mut self,
        node: &mut Node,
        stream: u64,
        response: etcdserverpb::WatchResponse,
        now: Time,
    ) {
        let revision = convert::revision(response.header.as_ref());
        // A negative watch ID marks a progress notification for all watchers of the stream.
        if response.watch_id < 0 {
            assert!(!response.created, "{response:?}");
            for watcher in &mut self.watchers {
                watcher.record_progress(now, revision);
            }
            return;
        }

        let watch_id = response.watch_id;
        // Watch IDs begin at 1.
        let watcher = &mut self.watchers[watch_id as usize - 1];
        if response.created {
            let from = watcher.next_revision;
            // A watcher without a start revision begins after the revision in the header.
            watcher.next_revision = if from == 0 { revision + 1 } else { from };
            watcher.record_report(now, revision, WatchReport::Created { from });
        } else if response.compact_revision > 0 {
            // The watcher was canceled by a compaction. Recreate it at the oldest revision that remains.
            let compact_revision = response.compact_revision;
            watcher.record_report(now, revision, WatchReport::Compacted { compact_revision });
            watcher.next_revision = compact_revision;
            watcher.create(node, stream, watch_id);
        } else if response.canceled {
            panic!("a watcher was ended: {response:?}");
        } else if response.events.is_empty() {
            watcher.record_progress(now, revision);
        } else {
            // Collect the fragments of a response, and record them as one response when the last has arrived.
            let events = response.events.into_iter().map(wire::from_event);
            watcher.partial_events.extend(events);
            if !response.fragment {
                let events = std::mem::take(&mut watcher.partial_events);
                watcher.next_revision = events.last().map_or(0, |last| last.kv.mod_revision) + 1;
                watcher.record_report(now, revision, WatchReport::Events(events));
            }
        }
    }

    /// Requests a progress notification for the whole stream.
    pub fn request_progress(&self, node: &mut Node) {
        if let Some(Connection { stream, .. }) = self.connection {
            node.watch_hub.request_progress(stream);
        }
    }

    /// The record of each watcher. The checker will require that it received all events up to revision `reached`.
    pub fn into_records(self, reached: i64) -> impl Iterator<Item = WatchRecord> {
        self.watchers.into_iter().map(move |watcher| WatchRecord {
            reached,
            ..watcher.record
        })
    }
}

impl Watcher {
    fn create(&self, node: &mut Node, stream: u64, watch_id: i64) {
        let request = WatchCreateRequest {
            key: self.record.keys.key.clone(),
            range_end: self.record.keys.end.clone(),
            start_revision: self.next_revision,
            progress_notify: self.progress_notify,
            prev_kv: self.record.prev_kv,
            watch_id,
            fragment: self.accepts_fragments,
            ..WatchCreateRequest::default()
        };
        node.watch_hub.create(stream, &request);
    }

    fn record_progress(&mut self, now: Time, revision: i64) {
        self.next_revision = self.next_revision.max(revision + 1);
        self.record_report(now, revision, WatchReport::Progress);
    }

    fn record_report(&mut self, now: Time, revision: i64, report: WatchReport) {
        self.record.responses.push(WatchResponse {
            at: now,
            revision,
            report,
        });
    }
}

/// Reads a piece of history for watchers that are behind, as the server's task does.
pub(crate) fn catch_up(node: &mut Node) {
    if node.watch_hub.can_catch_up() {
        let view = node.machine.published().view.clone();
        node.watch_hub.catch_up(&view, CATCH_UP_BYTES).unwrap();
    }
}
