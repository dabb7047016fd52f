//! The locked watch hub, and the handles of watch streams.

use std::{
    collections::HashMap,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use api::backend::{PERMISSION_DENIED, WatchHandle, WatchPermit};
use budget::{MIN_COUNTED_BYTES, Reservation};
use bytes::Bytes;
use mvcc::{Changes, View};
use parking_lot::{Mutex, MutexGuard};
use proto::{etcdserverpb::WatchCreateRequest, framed::WatchResponse};
use spans::Part;
use state::AuthInfo;
use tokio::{
    sync::Notify,
    time::{Instant, Interval, MissedTickBehavior, interval_at},
};
use watch::{Demand, Gauges, History, Hub, PublishOutcome, StreamId};

use super::{
    child_spans,
    shared::{Shared, Snapshot},
};

/// Bytes of responses that a stream takes from the hub at once.
const TAKE_BYTES: usize = 256 << 10;
/// Bytes of history that are read while the hub is locked.
const CATCH_UP_BYTES: usize = 256 << 10;
/// The default interval of progress notifications.
const DEFAULT_PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// The minimum interval, as in etcd.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Each stream adds a jitter of up to the interval divided by this, as in etcd. Clients that reconnected together then
/// get their notifications at different times.
const PROGRESS_SPREAD: u32 = 10;

/// The hub, and the wakers of its streams.
pub(crate) struct Watches {
    hub: Mutex<HubState>,
    /// Wakes the task that reads history for watchers that are behind.
    behind: Notify,
}

struct HubState {
    hub: Hub,
    streams: HashMap<StreamId, Arc<Notify>>,
    /// The interval of progress notifications.
    progress: Duration,
}

impl HubState {
    fn wake(&self, streams: Vec<StreamId>) {
        for stream in streams {
            if let Some(notify) = self.streams.get(&stream) {
                notify.notify_one();
            }
        }
    }
}

impl Watches {
    /// Creates a hub whose streams queue at most `bytes` of events in total.
    pub fn new(revision: i64, fragment_bytes: usize, bytes: usize) -> Self {
        let mut hub = Hub::new(revision, fragment_bytes);
        hub.limit_total(bytes);
        hub.hold_ids();
        Self {
            hub: Mutex::new(HubState {
                hub,
                streams: HashMap::new(),
                progress: DEFAULT_PROGRESS_INTERVAL,
            }),
            behind: Notify::new(),
        }
    }

    /// Sends the changes of a batch to the watchers. `view` is the state after it.
    ///
    /// # Errors
    /// Previous values cannot be read.
    pub fn publish(&self, changes: &Changes, view: &View<Snapshot>) -> Result<(), mvcc::Error> {
        let mut locked = self.hub.lock();
        let events = match locked.hub.demand(changes) {
            Demand::History => {
                locked.hub.publish_in_history(changes, view.revision());
                self.wake_reader_if_behind(&locked);
                return Ok(());
            }
            Demand::Nothing => Vec::new(),
            Demand::Events => changes.events_without_previous(),
            // Streams go on during these reads. The result serves any watcher that is created meanwhile.
            Demand::EventsWithPrevious => {
                MutexGuard::unlocked(&mut locked, || changes.events(view))?
            }
        };
        let PublishOutcome { wake, behind } = locked.hub.publish(&events, view.revision());
        locked.wake(wake);
        if behind {
            self.behind.notify_one();
        }
        Ok(())
    }

    /// Wakes all streams to check their watchers' permissions, after a change of users or roles.
    pub fn notify_auth_change(&self) {
        let locked = self.hub.lock();
        locked
            .streams
            .values()
            .for_each(|notify| notify.notify_one());
    }

    /// Makes watchers read the events that they missed, after a snapshot replaced the state.
    pub fn resync_after_snapshot(&self, revision: i64) {
        let mut locked = self.hub.lock();
        locked.hub.resync_after_snapshot(revision);
        self.wake_reader_if_behind(&locked);
    }

    /// Sets the interval of progress notifications for new streams.
    pub fn set_progress_interval(&self, period: Duration) {
        self.hub.lock().progress = period.max(MIN_PROGRESS_INTERVAL);
    }

    /// Waits until a watcher is behind.
    pub async fn wait_behind(&self) {
        self.behind.notified().await;
    }

    /// Reads history for unsynced watchers, until each has caught up or its stream is full.
    pub fn catch_up(&self, history: impl Fn() -> Box<dyn History>) -> Result<(), mvcc::Error> {
        loop {
            let view = history();
            let mut locked = self.hub.lock();
            if !locked.hub.is_behind() {
                return Ok(());
            }
            let wake = locked.hub.catch_up(&*view, CATCH_UP_BYTES)?;
            locked.wake(wake);
            // Otherwise this thread could take the lock again before those that wait for it.
            MutexGuard::unlock_fair(locked);
        }
    }

    /// Whether slow clients have filled the event budget, so that other watchers must read history.
    pub fn is_full(&self) -> bool {
        self.hub.lock().hub.is_full()
    }

    pub fn gauges(&self) -> Gauges {
        self.hub.lock().hub.gauges()
    }

    fn wake_reader_if_behind(&self, locked: &HubState) {
        if locked.hub.is_behind() {
            self.behind.notify_one();
        }
    }
}

/// The user of a watcher, and the keys that it reads.
struct WatchedRange {
    user: Arc<str>,
    key: Bytes,
    range_end: Bytes,
}

/// One client's stream.
pub(crate) struct Handle {
    shared: Arc<Shared>,
    stream: StreamId,
    notify: Arc<Notify>,
    /// The timer for progress notifications.
    progress: Interval,
    /// The spans of the watchers, by ID. Only sampled calls have any.
    spans: HashMap<i64, Part>,
    /// The permissions that the watchers need, by ID. Watchers without a user are not listed.
    watched_ranges: HashMap<i64, WatchedRange>,
    /// The state of the auth store (enabled, revision) at the last check of all watchers.
    permitted_at: Option<(bool, u64)>,
}

impl Handle {
    pub fn open(shared: &Arc<Shared>) -> Self {
        let notify = Arc::new(Notify::new());
        let mut locked = shared.watches.hub.lock();
        let stream = locked.hub.open_stream();
        locked.streams.insert(stream, Arc::clone(&notify));
        let period = locked.progress;
        drop(locked);
        let period = period + (period / PROGRESS_SPREAD).mul_f64(rand::random());
        let mut progress = interval_at(Instant::now() + period, period);
        progress.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self {
            shared: Arc::clone(shared),
            stream,
            notify,
            progress,
            spans: HashMap::new(),
            watched_ranges: HashMap::new(),
            permitted_at: None,
        }
    }

    /// Cancels watchers whose users may no longer read their keys, and removes their events from `responses`. Writes after
    /// the permission change are published after it, so none of them is sent.
    ///
    /// It does real work only after a change of users or roles.
    fn revoke(&mut self, responses: &mut Vec<WatchResponse>) {
        if self.watched_ranges.is_empty() {
            return;
        }
        for response in responses.iter().filter(|response| response.canceled) {
            // A new watcher may already use the same ID.
            if !self.has_watcher(response.watch_id) {
                self.watched_ranges.remove(&response.watch_id);
            }
        }

        let published = self.shared.published.load();
        let auth = &published.auth;
        let now = Some((auth.is_enabled(), auth.revision()));
        if self.permitted_at == now {
            return;
        }
        self.permitted_at = now;

        let is_revoked = |(_, range): &(&i64, &WatchedRange)| {
            let user = AuthInfo {
                username: range.user.to_string(),
                revision: auth.revision(),
            };
            auth.check_read(&user, &range.key, &range.range_end)
                .is_err()
        };
        let revoked: Vec<i64> = self
            .watched_ranges
            .iter()
            .filter(is_revoked)
            .map(|(id, _)| *id)
            .collect();
        drop(published);

        for id in revoked {
            self.watched_ranges.remove(&id);
            self.spans.remove(&id);
            responses.retain(|response| response.watch_id != id || response.events.is_empty());
            self.with_hub(|hub| hub.revoke(self.stream, id, PERMISSION_DENIED));
        }
    }

    fn with_hub<T>(&self, action: impl FnOnce(&mut Hub) -> T) -> T {
        let watches = &self.shared.watches;
        let mut locked = watches.hub.lock();
        let done = action(&mut locked.hub);
        watches.wake_reader_if_behind(&locked);
        drop(locked);
        self.notify.notify_one();
        done
    }

    /// Whether progress notifications are due. True once in each interval.
    fn is_progress_due(&mut self) -> bool {
        let mut noop_context = Context::from_waker(Waker::noop());
        self.progress.poll_tick(&mut noop_context).is_ready()
    }

    /// Sends progress notifications to the watchers that requested them.
    fn notify_progress(&self) {
        self.with_hub(|hub| hub.notify_progress(self.stream));
    }

    /// Waits for memory budget for the encoded copy of the queued responses. `None` if no reservation is needed.
    async fn reserve_budget(&self) -> Option<Reservation> {
        let budget = &self.shared.budget;
        if budget.admits_response(MIN_COUNTED_BYTES) {
            return None;
        }
        let bytes = {
            let locked = self.shared.watches.hub.lock();
            locked.hub.next_bytes(self.stream, TAKE_BYTES)
        };
        budget.wait_for_responses(bytes).await
    }

    /// Takes the queued responses. `None` if the stream was closed.
    fn take(&mut self) -> Option<Vec<WatchResponse>> {
        let watches = &self.shared.watches;
        let mut locked = watches.hub.lock();
        let responses = locked.hub.take(self.stream, TAKE_BYTES)?;
        // A stream that was full may accept events again.
        watches.wake_reader_if_behind(&locked);
        Some(responses)
    }
}

impl WatchHandle for Handle {
    fn create(&mut self, request: WatchCreateRequest, user: WatchPermit) -> Option<i64> {
        // As in etcd, a refused watcher has no span.
        let id = self.with_hub(|hub| hub.create(self.stream, &request))?;
        if let WatchPermit(Some(user)) = user {
            let range = WatchedRange {
                user,
                key: request.key.clone(),
                range_end: request.range_end.clone(),
            };
            self.watched_ranges.insert(id, range);
            // Users or roles may have changed since the permission check.
            self.permitted_at = None;
        }
        let span = child_spans::watch(&request);
        if span.is_traced() {
            self.spans.insert(id, span);
        }
        Some(id)
    }

    fn has_watcher(&self, watch_id: i64) -> bool {
        let locked = self.shared.watches.hub.lock();
        locked.hub.has_watcher(self.stream, watch_id)
    }

    fn reject_create(&mut self, reason: &str) {
        self.with_hub(|hub| hub.reject_create(self.stream, reason));
    }

    fn cancel(&mut self, watch_id: i64) {
        self.with_hub(|hub| hub.cancel(self.stream, watch_id));
        self.spans.remove(&watch_id);
        self.watched_ranges.remove(&watch_id);
    }

    fn progress(&mut self) {
        self.with_hub(|hub| hub.request_progress(self.stream));
    }

    async fn next(&mut self) -> Option<Vec<WatchResponse>> {
        loop {
            // Check on a busy stream too, because some of its watchers may have no events.
            if self.is_progress_due() {
                self.notify_progress();
            }
            // Wait before taking responses. They would be lost if the caller cancelled this future.
            let reservation = self.reserve_budget().await;
            let mut responses = self.take()?;
            self.revoke(&mut responses);
            if let (Some(held), Some(last)) = (reservation, responses.last_mut()) {
                last.events = std::mem::take(&mut last.events).with_guard(held);
            }
            if !responses.is_empty() {
                return Some(responses);
            }
            tokio::select! {
                () = self.notify.notified() => {}
                _ = self.progress.tick() => self.notify_progress(),
            }
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut locked = self.shared.watches.hub.lock();
        locked.hub.close_stream(self.stream);
        locked.streams.remove(&self.stream);
    }
}
