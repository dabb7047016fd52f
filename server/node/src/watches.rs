//! The watch streams of clients, and the mutex around the `Hub`, which holds all watchers and routes events to them.

use std::{
    collections::HashMap,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use api::{
    Caller,
    backend::{PERMISSION_DENIED, WatchHandle, WatchPermit},
};
use budget::{BuiltResponse, Held, MIN_COUNTED_BYTES};
use bytes::Bytes;
use mvcc::{Changes, View};
use parking_lot::{Mutex, MutexGuard};
use proto::{etcdserverpb::WatchCreateRequest, framed::WatchResponse};
use spans::Span;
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
const MAX_TAKE_BYTES: usize = 256 << 10;
/// Bytes of history that are read while the hub is locked.
const MAX_CATCH_UP_BYTES: usize = 256 << 10;
/// The default interval of progress notifications.
const DEFAULT_PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// The minimum interval, as in etcd.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Each stream adds a jitter of up to the interval divided by this, as in etcd. Clients that reconnected together then
/// get their notifications at different times.
const PROGRESS_JITTER_DIVISOR: u32 = 10;

/// The hub, and the wakers of its streams.
pub(crate) struct Watches {
    state: Mutex<HubState>,
    /// Wakes the task that reads history for watchers that are behind.
    catch_up_signal: Notify,
}

struct HubState {
    hub: Hub,
    stream_wakers: HashMap<StreamId, Arc<Notify>>,
    /// The interval of progress notifications.
    progress_interval: Duration,
}

impl HubState {
    fn wake(&self, streams: Vec<StreamId>) {
        for stream in streams {
            if let Some(notify) = self.stream_wakers.get(&stream) {
                notify.notify_one();
            }
        }
    }
}

impl Watches {
    /// Creates a hub whose streams queue at most `max_event_bytes` of events in total.
    pub fn new(revision: i64, fragment_bytes: usize, max_event_bytes: usize) -> Self {
        let mut hub = Hub::new(revision, fragment_bytes);
        hub.set_memory_budget(max_event_bytes);
        hub.hold_compacted_ids();
        Self {
            state: Mutex::new(HubState {
                hub,
                stream_wakers: HashMap::new(),
                progress_interval: DEFAULT_PROGRESS_INTERVAL,
            }),
            catch_up_signal: Notify::new(),
        }
    }

    /// Sends the changes of a batch to the watchers. `view` is the state after it.
    ///
    /// # Errors
    /// Previous values cannot be read.
    pub fn publish(&self, changes: &Changes, view: &View<Snapshot>) -> Result<(), mvcc::Error> {
        let mut locked = self.state.lock();
        let events = match locked.hub.demand(changes) {
            Demand::History => {
                locked.hub.publish_in_history(changes, view.revision());
                self.wake_catch_up_task(&mut locked);
                return Ok(());
            }
            Demand::Nothing => Vec::new(),
            Demand::Events => changes.events_without_previous(),
            // Previous values are read without the lock, so that streams go on. The resulting events are complete, so
            // they also serve any watcher that is created meanwhile.
            Demand::EventsWithPrevious => {
                MutexGuard::unlocked(&mut locked, || changes.events(view))?
            }
        };
        let PublishOutcome { wake, behind } = locked.hub.publish(&events, view.revision());
        locked.wake(wake);
        if behind {
            self.catch_up_signal.notify_one();
        }
        Ok(())
    }

    /// Wakes all streams to check their watchers' permissions, after a change of users or roles.
    pub fn notify_auth_change(&self) {
        let locked = self.state.lock();
        locked
            .stream_wakers
            .values()
            .for_each(|notify| notify.notify_one());
    }

    /// Makes watchers read the events that they missed, after a snapshot replaced the state.
    pub fn resync_after_snapshot(&self, revision: i64) {
        let mut locked = self.state.lock();
        locked.hub.resync_after_snapshot(revision);
        self.wake_catch_up_task(&mut locked);
    }

    /// Sets the interval of progress notifications for new streams.
    pub fn set_progress_interval(&self, period: Duration) {
        self.state.lock().progress_interval = period.max(MIN_PROGRESS_INTERVAL);
    }

    /// Waits until a watcher is behind.
    pub async fn wait_for_lagging_watcher(&self) {
        self.catch_up_signal.notified().await;
    }

    /// Reads history for unsynced watchers, until each has caught up or its stream is full.
    pub fn catch_up(&self, history: impl Fn() -> Box<dyn History>) -> Result<(), mvcc::Error> {
        loop {
            let view = history();
            let mut locked = self.state.lock();
            if !locked.hub.can_catch_up() {
                return Ok(());
            }
            let streams_to_wake = locked.hub.catch_up(&*view, MAX_CATCH_UP_BYTES)?;
            locked.wake(streams_to_wake);
            // Unlock fairly, or this thread could take the lock again before the threads that wait for it.
            MutexGuard::unlock_fair(locked);
        }
    }

    /// Whether slow clients have filled the event budget. Other watchers then get their events by reading history.
    pub fn is_full(&self) -> bool {
        self.state.lock().hub.is_full()
    }

    pub fn gauges(&self) -> Gauges {
        self.state.lock().hub.gauges()
    }

    fn wake_catch_up_task(&self, locked: &mut HubState) {
        if locked.hub.can_catch_up() {
            self.catch_up_signal.notify_one();
        }
    }
}

/// The user of a watcher, and the keys that it reads.
struct WatchedRange {
    user: Arc<str>,
    password_hash: Option<Bytes>,
    key: Bytes,
    range_end: Bytes,
}

/// One client's stream.
pub(crate) struct WatchStream {
    shared: Arc<Shared>,
    caller: Caller,
    stream_id: StreamId,
    _memory: Held,
    notify: Arc<Notify>,
    /// The timer for progress notifications.
    progress_timer: Interval,
    /// The spans of the watchers, by ID. Only sampled calls have any.
    trace_spans: HashMap<i64, Span>,
    /// The permissions that the watchers need, by ID. Watchers without a user are not listed.
    watched_ranges: HashMap<i64, WatchedRange>,
    /// The state of the auth store (enabled, revision) at the last check of all watchers.
    checked_auth_state: Option<(bool, u64)>,
    /// The watchers that were created since then.
    unchecked: Vec<i64>,
    /// The revision of the store when the stream was opened.
    first_revision: i64,
}

impl WatchStream {
    pub fn open(shared: &Arc<Shared>, caller: Caller) -> Self {
        let notify = Arc::new(Notify::new());
        let mut locked = shared.watches.state.lock();
        let stream_id = locked.hub.open_stream();
        locked.stream_wakers.insert(stream_id, Arc::clone(&notify));
        let period = locked.progress_interval;
        drop(locked);
        // Add a random jitter, so that streams that were opened together are not notified together.
        let period = period + (period / PROGRESS_JITTER_DIVISOR).mul_f64(rand::random());
        let mut progress_timer = interval_at(Instant::now() + period, period);
        progress_timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self {
            shared: Arc::clone(shared),
            _memory: shared.budget.hold_watch_stream(caller.client()),
            caller,
            stream_id,
            notify,
            progress_timer,
            trace_spans: HashMap::new(),
            watched_ranges: HashMap::new(),
            checked_auth_state: None,
            unchecked: Vec::new(),
            first_revision: shared.published.load().view.revision(),
        }
    }

    /// Cancels watchers whose users may no longer read their keys or have another password, and removes their events from `responses`. A
    /// permission change is published before any later write, so no event of such a write is sent.
    ///
    /// It does real work only after a change of users or roles.
    fn revoke_denied_watchers(&mut self, responses: &mut Vec<WatchResponse>) {
        if self.watched_ranges.is_empty() {
            return;
        }
        let published = self.shared.published.load();
        let auth = &published.auth;
        let auth_state = Some((auth.is_enabled(), auth.revision()));
        let mut revoked = std::mem::take(&mut self.unchecked);
        if std::mem::replace(&mut self.checked_auth_state, auth_state) != auth_state {
            revoked = self.watched_ranges.keys().copied().collect();
        }

        let is_revoked = |range: &WatchedRange| {
            let user = AuthInfo {
                username: range.user.to_string(),
                revision: auth.revision(),
            };
            let has_other_password = auth.is_enabled()
                && range
                    .password_hash
                    .as_ref()
                    .is_some_and(|hash| auth.password_hash(&range.user) != Some(hash));
            has_other_password
                || auth
                    .check_read(&user, &range.key, &range.range_end)
                    .is_err()
        };
        revoked.retain(|id| self.watched_ranges.get(id).is_some_and(is_revoked));
        drop(published);

        for id in revoked {
            self.watched_ranges.remove(&id);
            self.trace_spans.remove(&id);
            responses.retain(|response| response.watch_id != id || response.events.is_empty());
            self.with_hub(|hub| hub.revoke(self.stream_id, id, PERMISSION_DENIED));
        }
    }

    /// Runs `action` on the locked hub, then wakes this stream for the responses that it may have queued.
    fn with_hub<T>(&self, action: impl FnOnce(&mut Hub) -> T) -> T {
        let watches = &self.shared.watches;
        let mut locked = watches.state.lock();
        let result = action(&mut locked.hub);
        watches.wake_catch_up_task(&mut locked);
        drop(locked);
        self.notify.notify_one();
        result
    }

    /// Consumes the timer's tick if progress notifications are due, and returns whether they are.
    fn take_progress_tick(&mut self) -> bool {
        let mut noop_context = Context::from_waker(Waker::noop());
        self.progress_timer.poll_tick(&mut noop_context).is_ready()
    }

    /// Sends progress notifications to the watchers that requested them.
    fn notify_progress(&self) {
        self.with_hub(|hub| hub.notify_progress(self.stream_id));
    }

    /// Waits for memory budget for the encoded copy of the queued responses. `None` if no reservation is needed.
    async fn reserve_budget(&self) -> Option<BuiltResponse> {
        let (budget, client) = (&self.shared.budget, self.caller.client());
        if budget.admits_response(client, MIN_COUNTED_BYTES) {
            return None;
        }
        let bytes = {
            let locked = self.shared.watches.state.lock();
            locked.hub.next_bytes(self.stream_id, MAX_TAKE_BYTES)
        };
        budget.wait_for_events(client, bytes).await
    }

    /// Takes the queued responses. `None` if the stream was closed.
    fn take(&mut self) -> Option<Vec<WatchResponse>> {
        let watches = &self.shared.watches;
        let mut locked = watches.state.lock();
        let responses = locked.hub.take(self.stream_id, MAX_TAKE_BYTES)?;
        // A stream that was full may accept events again.
        watches.wake_catch_up_task(&mut locked);
        Some(responses)
    }
}

impl WatchHandle for WatchStream {
    fn create(&mut self, request: WatchCreateRequest, permit: WatchPermit) -> Option<i64> {
        let id = self.with_hub(|hub| hub.create(self.stream_id, &request))?;
        if let Some(user) = permit.user {
            let range = WatchedRange {
                user,
                password_hash: permit.password_hash,
                key: request.key.clone(),
                range_end: request.range_end.clone(),
            };
            self.watched_ranges.insert(id, range);
            // Users or roles may have changed since the first check.
            self.unchecked.push(id);
        }
        // As in etcd, only a watcher that was created gets a span.
        let span = child_spans::watch(&request);
        if span.is_traced() {
            self.trace_spans.insert(id, span);
        }
        Some(id)
    }

    fn has_watcher(&self, watch_id: i64) -> bool {
        let locked = self.shared.watches.state.lock();
        locked.hub.has_watcher(self.stream_id, watch_id)
    }

    fn reject_create(&mut self, reason: &str) {
        self.with_hub(|hub| hub.reject_create(self.stream_id, reason));
    }

    fn cancel(&mut self, watch_id: i64) {
        self.with_hub(|hub| hub.cancel(self.stream_id, watch_id));
        // Its queued events are still sent, so this is the last chance to check them.
        self.revoke_denied_watchers(&mut Vec::new());
        self.trace_spans.remove(&watch_id);
        self.watched_ranges.remove(&watch_id);
    }

    fn progress(&mut self) {
        self.with_hub(|hub| hub.request_progress(self.stream_id));
    }

    fn prepare_to_resume(&mut self) {
        if self.shared.published.load().view.compact_revision() > self.first_revision {
            self.progress();
        }
    }

    async fn next(&mut self) -> Option<Vec<WatchResponse>> {
        loop {
            // Check on a busy stream too, because some of its watchers may have no events.
            if self.take_progress_tick() {
                self.notify_progress();
            }
            // Reserve memory before taking the responses. Responses taken before this wait would be lost if the caller
            // cancelled the future.
            let reservation = self.reserve_budget().await;
            let mut responses = self.take()?;
            self.revoke_denied_watchers(&mut responses);
            for response in responses.iter().filter(|response| response.canceled) {
                // Forget the range of a cancelled watcher, unless a new watcher already uses the same ID.
                if !self.has_watcher(response.watch_id) {
                    self.watched_ranges.remove(&response.watch_id);
                }
            }
            let reservation = reservation.or_else(|| {
                let bytes = responses.iter().map(|response| response.events.byte_len());
                self.shared
                    .budget
                    .hold_response(self.caller.client(), bytes.sum())
            });
            // Attach the reservation to the last response, so that it lasts until that response is sent.
            if let (Some(reservation), Some(last)) = (reservation, responses.last_mut()) {
                last.events = std::mem::take(&mut last.events).with_guard(reservation);
            }
            if !responses.is_empty() {
                return Some(responses);
            }
            tokio::select! {
                () = self.notify.notified() => {}
                _ = self.progress_timer.tick() => self.notify_progress(),
            }
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let mut locked = self.shared.watches.state.lock();
        locked.hub.close_stream(self.stream_id);
        locked.stream_wakers.remove(&self.stream_id);
    }
}
