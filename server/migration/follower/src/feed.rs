//! Keeps the copy current: applies the source's events, and replaces a copy that cannot continue.

use std::{convert::Infallible, time::Duration};

use anyhow::anyhow;
use cutover::Activity;
use mvcc::Engine;
use prost::Message;
use proto::mvccpb::Event;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::{
    Follower,
    events::Events,
    follower::{Interruption, Task},
};

/// The pause before a broken watch is opened again. It may fall into a cut-over's pause.
const WATCH_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The first and the longest pause before another snapshot. It doubles while snapshots lead to no equal hash, because
/// each one is work for the source.
const MIN_LOAD_DELAY: Duration = Duration::from_millis(500);
const MAX_LOAD_DELAY: Duration = Duration::from_secs(600);
/// A watch that is behind and sends nothing for this long is opened again. See [`IdleTimeout`].
const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// How often the copy is checked for a compaction to finish.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The engine is flushed after this many bytes of events. A follower has no log, and fetches the rest again after a crash.
const FLUSH_AT_BYTES: usize = 16 << 20;
const SOURCE_IS_BEHIND: &str = "the source lacks writes of the copy, as after a restore";

/// How long a watch may be silent. It doubles with each stall at the same revision: etcd's time to cut a revision into
/// fragments grows with the square of its events, so a watch that starts over too soon would never get a large one.
#[derive(Default)]
struct IdleTimeout {
    revision: i64,
    stalls: u32,
}

impl IdleTimeout {
    /// The timeout for a copy that is at `revision`.
    fn at(&mut self, revision: i64) -> Duration {
        if revision != self.revision {
            *self = Self {
                revision,
                stalls: 0,
            };
        }
        MIN_IDLE_TIMEOUT
            .saturating_mul(2_u32.saturating_pow(self.stalls))
            .min(MAX_IDLE_TIMEOUT)
    }
}

impl Follower {
    /// Keeps a copy of the source. Returns only a fatal error.
    pub(crate) async fn keep_copy(&self) -> anyhow::Error {
        let mut load_delay = MIN_LOAD_DELAY;
        loop {
            let snapshots_before = self.progress.lock().snapshots;
            let Err(interruption) = self.load_and_follow().await;
            let was_ahead = matches!(interruption, Interruption::Stale(SOURCE_IS_BEHIND));
            let problem = match interruption {
                Interruption::Fatal(error) => return error,
                Interruption::Retry(error) => error,
                Interruption::Stale(reason) => {
                    anyhow!("{reason}; a new snapshot replaces the copy")
                }
            };

            let (was_equal, took_snapshot) = {
                let mut progress = self.progress.lock();
                progress.status.activity = Activity::Waiting;
                progress.status.is_prepared = false;
                // From now on the follower refuses to hold.
                progress.status.verified = None;
                progress.problems.remove(&Task::Compare);
                let was_equal = progress.status.compared_revision.take().is_some();
                (was_equal, progress.snapshots > snapshots_before)
            };
            if was_equal {
                info!(reason = %problem, "the copy is stale");
                load_delay = MIN_LOAD_DELAY;
            } else {
                self.report(Task::Feed, Some(&problem));
                if took_snapshot {
                    load_delay = (load_delay * 2).min(MAX_LOAD_DELAY);
                }
            }
            sleep(load_delay).await;

            // A copy that may be promoted is the only one once the source is stopped.
            while self.vote().is_holding() {
                sleep(MIN_LOAD_DELAY).await;
            }
            while let Err(Interruption::Retry(error) | Interruption::Fatal(error)) =
                self.save_copy_if_ahead(was_ahead).await
            {
                self.report(Task::Feed, Some(&error));
                sleep(MIN_LOAD_DELAY).await;
            }
            drop(self.replica.take().await);
            self.revision.send_replace(0);
        }
    }

    async fn load_and_follow(&self) -> Result<Infallible, Interruption> {
        self.check_no_saved_copy()?;
        let events = if self.replica.exists() {
            None
        } else {
            self.load().await?
        };
        self.set_activity(Activity::Following);
        tokio::select! {
            result = self.follow(events) => result,
            result = self.compare_when_due() => result,
            result = self.sweep() => result,
        }
    }

    /// Applies events, from `events` first and then from further watches.
    async fn follow(&self, mut events: Option<Events>) -> Result<Infallible, Interruption> {
        let mut idle_timeout = IdleTimeout::default();
        loop {
            match self.apply_watch(events.take(), &mut idle_timeout).await {
                // During a cut-over, the source is expected to stop.
                Err(Interruption::Retry(_)) if self.vote().is_holding() => {}
                Err(Interruption::Retry(error)) => self.report(Task::Feed, Some(&error)),
                Err(interruption) => return Err(interruption),
            }
            sleep(WATCH_RETRY_DELAY).await;
        }
    }

    async fn apply_watch(
        &self,
        events: Option<Events>,
        idle_timeout: &mut IdleTimeout,
    ) -> Result<Infallible, Interruption> {
        let mut events = match events {
            Some(events) => events,
            None => self.resume_watch().await?,
        };
        self.report(Task::Feed, None);
        loop {
            let is_behind = self.status().lag() > 0;
            let limit = idle_timeout.at(*self.revision.borrow());
            match timeout(limit, events.next_batch()).await {
                Ok(batch) => self.apply(batch?).await?,
                Err(_) if is_behind => {
                    idle_timeout.stalls += 1;
                    return Err(anyhow!("the watch of the source has stalled").into());
                }
                Err(_) => {}
            }
        }
    }

    async fn resume_watch(&self) -> Result<Events, Interruption> {
        let voter = self.choose_voter().await?;
        let revision = *self.revision.borrow();
        if voter.revision().await? < revision
            || self.has_last_change(&voter, revision).await? == Some(false)
        {
            return Err(Interruption::Stale(SOURCE_IS_BEHIND));
        }
        Ok(voter.watch(revision).await?)
    }

    /// Applies whole revisions.
    pub(crate) async fn apply(&self, events: Vec<Event>) -> Result<(), Interruption> {
        let is_flush_due = {
            let unflushed_bytes = &mut self.progress.lock().unflushed_bytes;
            *unflushed_bytes += events.iter().map(Event::encoded_len).sum::<usize>();
            let is_due = *unflushed_bytes >= FLUSH_AT_BYTES;
            *unflushed_bytes %= FLUSH_AT_BYTES;
            is_due
        };
        let revision = self.replica.with(move |replica| {
            let has_followed = replica.replay(&events)?;
            if is_flush_due {
                let wait = false;
                replica.engine().flush_all(wait)?;
            }
            Ok(has_followed.then(|| replica.view().revision()))
        });
        let revision = revision.await?;
        let revision = revision.ok_or(Interruption::Stale(
            "the source's events do not continue the copy",
        ))?;
        self.revision.send_replace(revision);
        Ok(())
    }

    /// Deletes the rows of the compactions that were copied, in steps between the batches of events.
    async fn sweep(&self) -> Result<Infallible, Interruption> {
        loop {
            while self
                .replica
                .with(|replica| Ok(replica.compaction_step()?))
                .await?
            {}
            sleep(SWEEP_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_timeout_grows_until_the_copy_advances() {
        let mut idle_timeout = IdleTimeout::default();
        for seconds in [20, 40, 80] {
            // A new watch first repeats the copy's own revision, which is no progress.
            assert_eq!(idle_timeout.at(5).as_secs(), seconds);
            assert_eq!(idle_timeout.at(5).as_secs(), seconds);
            idle_timeout.stalls += 1;
        }
        idle_timeout.stalls = 100;
        assert_eq!(idle_timeout.at(5), MAX_IDLE_TIMEOUT);
        assert_eq!(idle_timeout.at(6), MIN_IDLE_TIMEOUT);
    }
}
