//! The feed that needs no route to the primary: the log objects in its archive.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use archive::{Archive, History, LogName, plan};
use proto::cairnpb::{LogObject, Position};
use state::journal::position;

use crate::{
    Standby,
    feed::{Next, replaced_error},
    remote::within_timeout,
    standby::Interruption,
};

/// How long a history is followed before the member looks for a newer one.
const HISTORY_LIFETIME: Duration = Duration::from_secs(30);

/// Where the next log objects are listed.
pub(crate) struct Cursor {
    history: History,
    /// No object that begins before this entry has entries after the log's end.
    offset: u64,
    chosen_at: Instant,
    /// The time in the last heartbeat.
    last_beat: Option<i64>,
}

impl Standby {
    /// Appends all archived entries that continue the log.
    pub(crate) async fn poll_archive(
        &self,
        cursor: &mut Option<Cursor>,
    ) -> Result<Next, Interruption> {
        let archive = self.remote.archive().await?;
        let cursor = match cursor {
            Some(cursor) if cursor.chosen_at.elapsed() < HISTORY_LIFETIME => cursor,
            _ => {
                let history = self.choose_history(archive).await?;
                let earlier = cursor
                    .as_ref()
                    .filter(|cursor| cursor.history.id == history.id);
                let (offset, last_beat) =
                    earlier.map_or((0, None), |cursor| (cursor.offset, cursor.last_beat));
                cursor.insert(Cursor {
                    history,
                    offset,
                    chosen_at: Instant::now(),
                    last_beat,
                })
            }
        };

        // The heartbeat is read first, so that a listing never looks late beside it.
        let heartbeat = within_timeout(archive.heartbeat(&cursor.history.cluster_id)).await?;
        let logs = archive
            .list_logs_from(cursor.history.id, cursor.offset)
            .await;
        let logs = logs.map_err(anyhow::Error::from)?;
        let is_damaged = self.append_objects(archive, &cursor.history, &logs).await?;
        let end = self.log.extent().last_index();
        let is_needed = |log: &&LogName| log.last.index > end;
        let first_needed = logs.iter().find(is_needed).or(logs.last());
        cursor.offset = first_needed.map_or(cursor.offset, |log| log.before.index.min(end));

        if let Some(heartbeat) = &heartbeat {
            let delay = self.delay_millis();
            let mut progress = self.progress.lock();
            // A mark beyond the log would hide those of the objects that are still to come.
            if heartbeat.index <= end {
                progress.times.add(heartbeat.index, heartbeat.time, delay);
            }
            progress.primary_index = heartbeat.index;
            progress.archived_hash = heartbeat.hash;
            if cursor
                .last_beat
                .replace(heartbeat.time)
                .is_some_and(|last| last != heartbeat.time)
            {
                progress.last_contact = Some(Instant::now());
            }
        }
        // Objects are uploaded in order, so a later one shows that the next will not come.
        Ok(
            if is_damaged || logs.iter().any(|log| log.before.index > end) {
                Next::Lost
            } else if heartbeat.is_some_and(|heartbeat| heartbeat.index > end) {
                Next::Missing
            } else {
                Next::Unknown
            },
        )
    }

    /// The newest history, which must be one of the followed cluster.
    pub(crate) async fn choose_history(&self, archive: &Archive) -> Result<History, Interruption> {
        let mut histories = within_timeout(archive.list_histories()).await?;
        let newest = histories.pop().context("the archive has no backup yet")?;
        archive.check_key(&newest).map_err(anyhow::Error::from)?;
        let heartbeat = within_timeout(archive.heartbeat(&newest.cluster_id))
            .await?
            .unwrap_or_default();

        // After a promotion the archive lags behind: its newest history is still that of an ancestor.
        let own = self.status().await.map_err(Interruption::Fatal)?;
        if own.cluster_id != newest.cluster_id
            && own
                .forks
                .iter()
                .any(|fork| fork.source == newest.cluster_id)
        {
            return Err(anyhow!("the archive has no backup of the new primary yet").into());
        }
        self.check_source(&newest.cluster_id, &heartbeat.forks)
            .await?;
        match within_timeout(archive.successor(&newest.cluster_id)).await? {
            // The old primary may have archived writes that the new one lacks.
            Some(fork) if fork.site != self.config.site.name => Err(replaced_error(&fork).into()),
            _ => Ok(newest),
        }
    }

    /// Appends the objects that continue the log. Returns whether the next one is damaged.
    async fn append_objects(
        &self,
        archive: &Archive,
        history: &History,
        logs: &[LogName],
    ) -> Result<bool, Interruption> {
        let mut end = self.log.extent().end.context("the member has no base")?;
        for name in plan::chain(logs, end.index, end.term) {
            let object = match archive.get_log(history.id, name).await {
                Err(error) if error.is_damage() => return Ok(true),
                read => read.map_err(anyhow::Error::from)?,
            };
            if position_in(&object, end.index) != Some(end) {
                return Err(anyhow!(
                    "the archive has another entry {} than this copy: the primary was restored, or created again. If \
                     its data is the right one, 'cairn standby rejoin' replaces the copy",
                    end.index
                )
                .into());
            }
            self.take_entries(object.entries, &object.moments).await?;
            self.progress.lock().last_contact = Some(Instant::now());
            end = name.last;
        }
        Ok(false)
    }
}

/// The position of the entry at `index`, if a log object has that entry or follows it.
pub(crate) fn position_in(object: &LogObject, index: u64) -> Option<Position> {
    let entry = object.entries.iter().find(|entry| entry.index() == index);
    entry
        .map(position)
        .or(object.before.filter(|before| before.index == index))
}
