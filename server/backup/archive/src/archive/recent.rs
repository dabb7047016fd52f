//! Lists the end of a log, at a cost that does not grow with the age of the archive.

use futures::{Stream, StreamExt, TryStreamExt, future::ready};

use super::{Archive, STALL_TIMEOUT, history_folder, inventory::MAX_OBJECTS};
use crate::{
    deadline::with_timeout,
    error::Error,
    layout::{Base, History, HistoryId, LOG_FOLDER, LogName},
    plan::{self, Target},
};

/// The number of names in one page of a listing.
const PAGE: usize = 1000;
/// Each attempt that finds nothing looks this many times farther back.
const GROWTH: u64 = 32;
/// The objects of two archivers overlap, so the last one that begins before an entry need not reach farthest.
const MIN_EARLIER: usize = 16;

/// The index of the base from which the log is needed for a target.
pub(super) fn first_needed_index(bases: &[Base], target: Target) -> Option<u64> {
    let earlier = bases.iter().take_while(|base| match target {
        Target::Newest => true,
        Target::Time(time) => base.time() <= time,
        Target::Revision(revision) => base.manifest.revision <= revision,
        Target::Index(index) => base.name.index <= index,
    });
    // The clocks of archiver and members differ, and may have been set back.
    let margin = usize::from(matches!(target, Target::Time(_)));
    Some(bases[earlier.count().checked_sub(1 + margin)?].name.index)
}

impl Archive {
    /// The log objects of a history that begin after the entry at `index` or later, sorted.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list_logs_from(
        &self,
        history: HistoryId,
        index: u64,
    ) -> Result<Vec<LogName>, Error> {
        search(|offset| self.log_names(history, offset), index, index).await
    }

    /// Like [`Archive::list_logs_from`], with the object that has the entry at `index`, and perhaps some before it.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list_logs_around(
        &self,
        history: &History,
        index: u64,
    ) -> Result<Vec<LogName>, Error> {
        let start = history.start.map_or(0, |(start, ..)| start.min(index));
        search(|offset| self.log_names(history.id, offset), start, index).await
    }

    fn log_names(
        &self,
        history: HistoryId,
        offset: u64,
    ) -> impl Stream<Item = object_store::Result<LogName>> + Unpin + use<> {
        let folder = history_folder(history).join(LOG_FOLDER);
        let offset = folder.clone().join(format!("{offset:020}"));
        let objects = self.store.list_with_offset(Some(&folder), &offset);
        objects
            .try_filter_map(|object| ready(Ok(object.location.filename().and_then(LogName::parse))))
            .boxed()
    }
}

/// A store lists only forwards, and an object has any number of entries. So this searches between `low` and `index` for an
/// offset that yields some objects before `index`, and at most a page of them.
async fn search<S: Stream<Item = object_store::Result<LogName>> + Unpin>(
    list_from: impl Fn(u64) -> S,
    mut low: u64,
    index: u64,
) -> Result<Vec<LogName>, Error> {
    let (mut high, mut distance) = (index, PAGE as u64);
    'attempt: loop {
        let offset = high.saturating_sub(distance).max(low);
        let mut names = list_from(offset);
        let (mut logs, mut earlier) = (Vec::new(), Vec::new());
        while let Some(log) =
            with_timeout(STALL_TIMEOUT, "list the log objects", names.try_next()).await?
        {
            if log.before.index < index {
                earlier.push(log.before.index);
                if earlier.len() == PAGE + 1 {
                    // A directory is listed in any order.
                    earlier.sort_unstable();
                    if earlier[PAGE - MIN_EARLIER] > offset {
                        low = earlier[PAGE - MIN_EARLIER];
                        distance = high.saturating_sub(low).div_ceil(2);
                        continue 'attempt;
                    }
                }
            }
            if logs.len() == MAX_OBJECTS {
                return Err(Error::Config(format!(
                    "more than {MAX_OBJECTS} log objects follow entry {index}: take a new base"
                )));
            }
            logs.push(log);
        }
        if earlier.len() >= MIN_EARLIER || offset == low {
            plan::sort(&mut logs);
            return Ok(logs);
        }
        high = offset;
        distance = distance
            .saturating_mul(GROWTH)
            .min((high - low).div_ceil(2))
            .max(PAGE as u64);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::stream;
    use proto::cairnpb::Position;

    use super::*;

    fn object(before: u64, last: u64) -> LogName {
        let [before, last] = [before, last].map(|index| Position {
            index,
            ..Position::default()
        });
        LogName {
            before,
            last,
            since: 0,
            until: 0,
            revision: 0,
            random_id: 0,
            sealed: false,
        }
    }

    #[tokio::test]
    async fn short_object_does_not_hide_the_long_one_of_another_archiver() {
        let all = [object(100, 5000), object(3500, 4200)];
        let list_from = |offset| {
            stream::iter(
                all.iter()
                    .filter(move |log| log.before.index >= offset)
                    .copied()
                    .map(Ok),
            )
        };
        assert_eq!(search(list_from, 0, 4000).await.unwrap(), all);
    }

    #[tokio::test]
    async fn end_of_a_long_log_takes_few_pages() {
        // Those of 140 days.
        const OBJECTS: u64 = 1_512_000;
        // The entries in each old object, and in the last one.
        for (old, new, max_pages) in [(1, 2, 2), (50_000, 50_000, 3), (1, 200_000, 20)] {
            let name = |number: u64| {
                object(
                    number * old,
                    number * old + if number == OBJECTS { new } else { old },
                )
            };
            let pages = Cell::new(0);
            let list_from =
                |offset: u64| {
                    pages.update(|pages| pages + 1);
                    stream::iter((offset.div_ceil(old)..=OBJECTS).enumerate().map(
                        |(count, number)| {
                            pages.update(|pages| {
                                pages + usize::from(count > 0 && count % PAGE == 0)
                            });
                            Ok(name(number))
                        },
                    ))
                };
            let logs = search(list_from, 0, OBJECTS * old + new - 1).await.unwrap();
            assert_eq!(logs.last(), Some(&name(OBJECTS)));
            assert!(pages.get() <= max_pages, "{old}, {new}: {pages:?}");
        }
    }
}
