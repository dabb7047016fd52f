//! The feed that needs no route to the primary: the log objects in its archive.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use archive::{Archive, Heartbeat, HeartbeatObject, History, LogName, plan};
use proto::cairnpb::{LogObject, Position};
use state::journal::position;

use crate::{
    Standby,
    feed::{Next, replaced_error},
    now,
    problem::Problem,
    remote::within_timeout,
    standby::Fatal,
};

/// How long a history is followed before the member looks for a newer one: while all is well, and otherwise.
const HISTORY_LIFETIME: Duration = Duration::from_secs(600);
const DOUBTFUL_HISTORY_LIFETIME: Duration = Duration::from_secs(30);
/// The time between two polls while no object is expected. Each request is billed, and a heartbeat comes every 5 seconds.
const IDLE_INTERVAL: Duration = Duration::from_secs(6);
/// An archiver collects entries for at most this long, and needs about this long for their times and the upload.
const MAX_OBJECT_MILLIS: i64 = 8000;
const UPLOAD_MILLIS: i64 = 1500;
/// An upload may overtake a heartbeat. This many in a row that end before the copy show a primary on an older disk.
const MAX_LOWER_BEATS: u32 = 3;

/// The last poll, and when the next one is due.
#[derive(Default)]
pub(crate) struct Polls {
    cursor: Option<Cursor>,
    last: Option<(Result<Next, Problem>, Instant)>,
}

/// Where the next log objects are listed.
pub(crate) struct Cursor {
    history: History,
    /// No object that begins before this entry has entries after the log's end. `None` before the first listing.
    offset: Option<u64>,
    chosen_at: Instant,
    heartbeat: HeartbeatObject,
    /// The time in the last heartbeat.
    last_beat: Option<i64>,
    /// How many new heartbeats in a row have ended before a log that did not grow.
    lower_beats: u32,
    /// When a poll last found new entries, or a new heartbeat without any.
    confirmed_at: Instant,
    /// The time until the next poll.
    pause: Duration,
}

impl Standby {
    /// Polls the archive if it can have news, and otherwise repeats the last result.
    pub(crate) async fn poll_archive_when_due(&self, polls: &mut Polls) -> anyhow::Result<Next> {
        if let Some((result, due)) = &polls.last
            && Instant::now() < *due
            && !self.is_held()
        {
            return Ok(result.clone()?);
        }
        let polled = self.poll_archive(&mut polls.cursor).await;
        let (result, pause) = match &polled {
            Ok(next) => (Ok(*next), polls.cursor.as_ref().map(|cursor| cursor.pause)),
            Err(error) => (Err(Problem::of(error)), None),
        };
        polls.last = Some((result, Instant::now() + pause.unwrap_or(IDLE_INTERVAL)));
        polled
    }

    /// Appends all archived entries that continue the log.
    pub(crate) async fn poll_archive(&self, cursor: &mut Option<Cursor>) -> anyhow::Result<Next> {
        let archive = self.remote.archive().await?;
        let cursor = self.renew_cursor(&archive, cursor).await?;
        // The heartbeat is read first, so that a listing never looks late beside it.
        let history = &cursor.history;
        let heartbeat = archive.heartbeat(&history.cluster_id, &mut cursor.heartbeat);
        let heartbeat = within_timeout(heartbeat).await?;
        let time = heartbeat.as_ref().map(|beat| beat.time);
        let is_beating =
            std::mem::replace(&mut cursor.last_beat, time).is_some_and(|last| Some(last) != time);

        let earlier_end = self.log.extent().last_index();
        let archived_end = heartbeat.as_ref().map(|beat| beat.index);
        let is_idle = is_beating && archived_end == Some(earlier_end);
        let logs = match cursor.offset {
            _ if is_idle => Vec::new(),
            Some(offset) => archive.list_logs_from(history.id, offset).await?,
            None => archive.list_logs_around(history, earlier_end).await?,
        };
        let is_damaged = self.append_objects(&archive, history, &logs).await?;
        let extent = self.log.extent();
        let end = extent.last_index();
        if logs.iter().any(|log| Some(log.last) == extent.end) {
            self.adopt_histories(&history.lineage)?;
        }
        let is_needed = |log: &&LogName| log.last.index > end;
        let first_needed = logs.iter().find(is_needed).or(logs.last());
        cursor.offset = first_needed
            .map(|log| log.before.index.min(end))
            .or(cursor.offset);

        if end > earlier_end {
            self.update_record(|following| following.has_diverged = false)?;
        }
        if let Some(heartbeat) = &heartbeat {
            cursor.lower_beats = if heartbeat.index < end && end == earlier_end {
                cursor.lower_beats.saturating_add(is_beating.into())
            } else {
                0
            };
            self.take_heartbeat(heartbeat, is_beating)?;
        }
        if cursor.lower_beats >= MAX_LOWER_BEATS {
            // Once the primary has overtaken the copy, its entries could pass for a gap.
            self.update_record(|following| following.has_diverged = true)?;
            bail!(self.other_history("the archive"));
        }
        if is_idle || end > earlier_end {
            cursor.confirmed_at = Instant::now();
        }
        let is_missing = archived_end > Some(end);
        cursor.pause = match logs.last() {
            Some(last) if end > earlier_end => time_until_next(last),
            _ if is_missing && cursor.confirmed_at.elapsed() < DOUBTFUL_HISTORY_LIFETIME => {
                Duration::ZERO
            }
            _ => IDLE_INTERVAL,
        };
        // Objects are uploaded in order, so a later one shows that the next will not come.
        Ok(match () {
            () if is_damaged || logs.iter().any(|log| log.before.index > end) => Next::Lost,
            () if is_missing => Next::Missing,
            () => Next::Unknown,
        })
    }

    async fn renew_cursor<'a>(
        &self,
        archive: &Archive,
        slot: &'a mut Option<Cursor>,
    ) -> anyhow::Result<&'a mut Cursor> {
        let is_valid = |cursor: &mut Cursor| {
            cursor.chosen_at.elapsed() < HISTORY_LIFETIME
                && cursor.confirmed_at.max(cursor.chosen_at).elapsed() < DOUBTFUL_HISTORY_LIFETIME
        };
        if let Some(cursor) = slot.take_if(is_valid) {
            return Ok(slot.insert(cursor));
        }
        let history = self.choose_history(archive).await?;
        let chosen_at = Instant::now();
        let cursor = match slot.take().filter(|cursor| cursor.history.id == history.id) {
            Some(earlier) => Cursor {
                history,
                chosen_at,
                ..earlier
            },
            None => Cursor {
                history,
                offset: None,
                chosen_at,
                heartbeat: HeartbeatObject::default(),
                last_beat: None,
                lower_beats: 0,
                confirmed_at: chosen_at,
                pause: Duration::ZERO,
            },
        };
        Ok(slot.insert(cursor))
    }

    fn take_heartbeat(&self, heartbeat: &Heartbeat, is_new: bool) -> anyhow::Result<()> {
        // A restored primary writes to the same object, and its indexes say nothing about this copy.
        self.note_revision(heartbeat.revision)?;
        self.check_history(&heartbeat.lineage, self.applied(), "the archive")?;

        let mut progress = self.progress.lock();
        // A mark beyond the log would hide those of the objects that are still to come. One before its end may be of a
        // primary that has lost entries.
        if heartbeat.index == self.log.extent().last_index() {
            progress
                .times
                .add(heartbeat.index, heartbeat.time, self.delay_millis());
        }
        progress.primary_index = heartbeat.index;
        progress.archived_hash = heartbeat.hash;
        if is_new {
            progress.last_contact = Some(Instant::now());
        }
        Ok(())
    }

    /// The newest history, which must be one of the followed cluster.
    pub(crate) async fn choose_history(&self, archive: &Archive) -> anyhow::Result<History> {
        let (newest, heartbeat) = self.remote.current_history().await?;
        archive.check_key(&newest)?;
        self.note_revision(heartbeat.revision)?;

        // After a promotion the archive lags behind: its newest history is still that of an ancestor.
        let own = self.status().await.map_err(Fatal)?;
        let id = &newest.cluster_id;
        if own.cluster_id != *id && own.forks.iter().any(|fork| fork.source == *id) {
            bail!("the archive has no backup of the new primary yet");
        }
        self.check_source(id, &heartbeat.forks).await?;
        // Whether a recovery has kept all entries of the copy shows when they are compared.
        let first_index = 1;
        self.check_history(&newest.lineage, first_index, "the archive")?;
        let claim = within_timeout(archive.successor(id, &heartbeat.forks)).await?;
        self.note_successor(claim.as_slice()).await?;
        match claim {
            // The old primary may have archived writes that the new one lacks.
            Some(fork) if fork.site != self.config.site.name => Err(replaced_error(&fork)),
            _ => Ok(newest),
        }
    }

    /// Appends the objects that continue the log. Returns whether the next one is damaged.
    async fn append_objects(
        &self,
        archive: &Archive,
        history: &History,
        logs: &[LogName],
    ) -> anyhow::Result<bool> {
        let mut end = self.log.extent().end.context("the member has no base")?;
        for name in plan::chain(logs, end.index, end.term) {
            let object = match archive.get_log(history.id, name).await {
                Err(error) if error.is_damage() => return Ok(true),
                read => read?,
            };
            if position_in(&object, end.index) != Some(end) {
                bail!(self.other_history("the archive"));
            }
            self.take_entries(object.entries, &object.moments).await?;
            self.progress.lock().last_contact = Some(Instant::now());
            end = name.last;
        }
        Ok(false)
    }
}

/// How long the object after this one takes, if the writes go on as they were. A wrong clock adds at most one object's time.
fn time_until_next(last: &LogName) -> Duration {
    let collected_for = last.until.saturating_sub(last.since);
    let period = collected_for.clamp(0, MAX_OBJECT_MILLIS) + UPLOAD_MILLIS;
    let age = now().saturating_sub(last.until).clamp(0, period);
    Duration::from_millis(period.abs_diff(age))
}

/// The position of the entry at `index`, if a log object has that entry or follows it.
pub(crate) fn position_in(object: &LogObject, index: u64) -> Option<Position> {
    let entry = object.entries.iter().find(|entry| entry.index() == index);
    entry
        .map(position)
        .or(object.before.filter(|before| before.index == index))
}
