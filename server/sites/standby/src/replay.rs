//! Applies the entries of the log when they are due.

use std::{convert::Infallible, time::Duration};

use datadir::{read_small_file, write_synced};
use prost::Message;
use proto::etcdserverpb::{InternalRaftRequest, alarm_request::AlarmAction};
use state::journal::without_members;
use succession::Fence;
use tokio::time::{sleep, timeout};

use crate::{Standby, run_blocking, times::Times};

/// How often a delayed standby looks for entries that have become due.
const DUE_INTERVAL: Duration = Duration::from_millis(100);
/// The file with the times of the entries. Without it, each restart would begin their delay again, and forget the lag.
const TIMES_FILE: &str = "cairn-standby-times.json";
/// How often the contact is judged, and after how many of these turns the times are saved.
const TICK: Duration = Duration::from_millis(250);
const TICKS_PER_SAVE: u64 = 20;
/// After this time without a sign of the primary, the member shows no leader. Watches that require one then end.
const MAX_SILENCE: Duration = Duration::from_secs(30);

impl Standby {
    pub(crate) async fn replay(&self) -> anyhow::Result<Infallible> {
        let mut extent = self.log.extent.subscribe();
        loop {
            let last = extent.borrow_and_update().last_index();
            let applied = self.applied();
            let due = self.last_due_index(applied).min(last);
            let entries = if applied < due && !self.needs_base() {
                self.log.read(applied, due).await?
            } else {
                Vec::new()
            };
            if entries.is_empty() {
                let _ = timeout(DUE_INTERVAL, extent.changed()).await;
            } else {
                self.host
                    .apply(entries.into_iter().map(without_members).collect())
                    .await;
            }
        }
    }

    fn last_due_index(&self, applied: u64) -> u64 {
        let (skips_delay, now) = (self.control.borrow().skips_delay, self.primary_now());
        let mut progress = self.progress.lock();
        progress.times.forget_before(applied);
        match self.delay_millis() {
            delay if delay == 0 || skips_delay || progress.is_loading => u64::MAX,
            delay => progress.times.index_at(now.saturating_sub(delay)),
        }
    }

    /// Returns when the log ends behind this fence. It applies nothing, so a void token leaves the delay as it is.
    pub(crate) async fn wait_for_fence(&self, fence: Fence) -> anyhow::Result<()> {
        let (mut index, mut is_raised) = self.progress.lock().fence_search;
        loop {
            self.progress.lock().fence_search = (index, is_raised);
            let state = self.host.state();
            if state.applied.index >= index {
                (index, is_raised) = (state.applied.index, state.alarms.fence() == Some(fence));
            }
            let last = self.log.extent().last_index();
            if is_raised && index >= last {
                return Ok(());
            }

            let entries = if index < last {
                self.log.read(index, last).await?
            } else {
                Vec::new()
            };
            if entries.is_empty() {
                sleep(DUE_INTERVAL).await;
            }
            for entry in entries.into_iter().map(without_members) {
                index = entry.index();
                if let Ok(InternalRaftRequest {
                    alarm: Some(alarm), ..
                }) = Message::decode(entry.data.unwrap_or_default())
                    && alarm.action() != AlarmAction::Get
                    && Fence::of_alarm(alarm.alarm, alarm.member_id) == Some(fence)
                {
                    is_raised = alarm.action() == AlarmAction::Activate;
                }
            }
        }
    }

    /// Returns when all entries of the log are applied that can be, and the engine is durable. The delay must be off.
    pub(crate) async fn finish_replay(&self) {
        let applied_before = self.applied();
        // A base that is being imported may let the log continue.
        self.host.flush().await;
        if let Some(pause) = failpoint::STANDBY_AFTER_FLUSH.pause() {
            sleep(pause).await;
        }

        while self.has_unapplied_entries() {
            sleep(Duration::from_millis(5)).await;
        }
        // Entries may also have been applied while this task waited for the first flush, which lacks them.
        if self.applied() != applied_before {
            self.host.flush().await;
        }
    }

    /// Returns when the entries that were due at the start are applied. The member may have served them before a crash.
    pub async fn wait_until_replayed(&self) {
        let last = self
            .last_due_index(self.applied())
            .min(self.log.extent().last_index());
        while !self.needs_base() && self.applied() < last {
            sleep(DUE_INTERVAL / 10).await;
        }
    }

    pub(crate) fn has_unapplied_entries(&self) -> bool {
        !self.needs_base() && self.applied() < self.log.extent().last_index()
    }

    /// Shows whether the primary runs, and saves the times.
    pub(crate) async fn keep_time(&self) -> anyhow::Result<Infallible> {
        let mut ticks = 0_u64;
        loop {
            let source = u64::from_str_radix(&self.source(), 16).unwrap_or_default();
            self.host.show_leader(if self.has_contact(MAX_SILENCE) {
                source
            } else {
                0
            });

            ticks += 1;
            if ticks.is_multiple_of(TICKS_PER_SAVE) {
                let content = serde_json::to_vec(&self.progress.lock().times)?;
                let folder = self.paths.folder.clone();
                // Older times are still true, and a member with a full disk keeps serving.
                let _ = run_blocking(move || write_synced(&folder, TIMES_FILE, &content)).await;
            }
            sleep(TICK).await;
        }
    }

    /// The saved times. A file that cannot be read only makes entries wait longer.
    pub(crate) fn read_times(&self) -> Times {
        let text = read_small_file(&self.paths.folder.join(TIMES_FILE))
            .ok()
            .flatten();
        text.and_then(|text| serde_json::from_str(&text).ok())
            .unwrap_or_default()
    }
}
