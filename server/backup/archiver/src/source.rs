//! An archive or a snapshot file as a source for `cairn ls`, `du`, `history`, `diff`, `undo` and the console. Both are
//! imported into an engine in a temporary folder.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail, ensure};
use archive::{
    Archive, Cause, Coverage, Listing,
    plan::{self, Plan, Stop, Stretch, format_time},
};
use clap::Args;
use inspect::{
    Change, ChangeKind, LocalStore, Period, Point, Query, Source, State, Visit, read_events,
};
use jiff::Timestamp;
use mvcc::Revision;
use prost::Message;
use proto::{etcdserverpb::InternalRaftRequest, keys};
use succession::history::ids;
use tokio::{sync::mpsc, task::spawn_blocking};
use tonic::async_trait;

use super::{
    moment::{self, RestoreSource, to_target},
    newest, open_archive,
    progress::with_progress,
    read_keys,
    replay::{self, Observer, ReplayedEntry},
    scratch::ScratchDir,
};

/// The year 2017. A restore raises the revision by less.
const SMALLEST_UNIX_TIME: i64 = 1_500_000_000;

/// The flags that name a snapshot file or an archive.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceFlags {
    /// Read this snapshot file of Cairn or etcd
    #[arg(long, value_name = "FILE", conflicts_with = "archive")]
    pub snapshot: Option<PathBuf>,
    /// Read this archive of 'cairn backup': a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX
    #[arg(long, value_name = "LOCATION")]
    pub archive: Option<String>,
    /// The file with the key that the archive is encrypted with
    #[arg(long, value_name = "FILE")]
    pub encryption_key_file: Option<PathBuf>,
    /// A file with an earlier key of the archive; repeat the flag for each key
    #[arg(long, value_name = "FILE")]
    pub former_encryption_key_file: Vec<PathBuf>,
    /// Read only this history of the archive, as 'cairn backup list' shows it
    #[arg(long, value_name = "ID")]
    pub history: Option<String>,
    /// The directory for temporary files and the plans of undo; a snapshot or an archive needs free space for the database
    #[arg(long, value_name = "DIRECTORY")]
    pub scratch_dir: Option<PathBuf>,
}

impl SourceFlags {
    /// Refuses flags that contradict each other.
    pub fn check(&self) -> Result<(), String> {
        let has_archive_flags = self.encryption_key_file.is_some()
            || !self.former_encryption_key_file.is_empty()
            || self.history.is_some();
        match self.archive.as_deref() {
            Some("") => Err(
                "--archive is empty: give a folder, or a URL such as s3://BUCKET/PREFIX".to_owned(),
            ),
            None if has_archive_flags => {
                Err("--history and the encryption keys need --archive".to_owned())
            }
            _ => Ok(()),
        }
    }
}

/// Opens the snapshot file or the archive that the flags name; `None` if they name neither.
///
/// # Errors
/// It does not exist, is damaged, or there is no space for a temporary copy.
pub async fn open_source(flags: &SourceFlags) -> Result<Option<Source>> {
    let scratch = || ScratchDir::new(flags.scratch_dir.clone().unwrap_or_else(std::env::temp_dir));
    if let Some(path) = &flags.snapshot {
        let store = import_snapshot(path, &scratch()?).await;
        return Ok(Some(
            store.with_context(|| format!("could not read {}", path.display()))?,
        ));
    }
    let Some(location) = &flags.archive else {
        return Ok(None);
    };

    let keys = read_keys(
        flags.encryption_key_file.as_deref(),
        &flags.former_encryption_key_file,
    )?;
    let create_if_missing = false;
    let reader = Reader {
        archive: open_archive(location, keys, create_if_missing).await?,
        history: flags.history.clone().unwrap_or_default(),
        scratch: scratch()?,
    };
    Ok(Some(Source::Archive(Arc::new(reader))))
}

async fn import_snapshot(path: &Path, scratch: &ScratchDir) -> Result<Source> {
    let (path, scratch) = (path.to_owned(), scratch.clone());
    let import = spawn_blocking(move || {
        let snapshot =
            snapshot::Snapshot::open_with_scratch(&path, scratch.create_temp_dir(0)?.path())?;
        let temp_dir =
            scratch.create_temp_dir(contract::room::free_bytes_to_install(snapshot.bytes()))?;
        snapshot.verify()?;
        // Engines are named after a raft index above 0. Nothing here depends on it.
        let index = 1;
        let engine = replay::engines_in(&temp_dir).clear_and_build(index, None)?;
        state::import(&engine, &snapshot)?;
        let view = mvcc::Store::open(Arc::new(engine))?.view();
        let history = ids(&state::site::read_histories(view.snapshot())?).to_vec();
        Ok(Source::Store(Arc::new(LocalStore::new(
            view, history, temp_dir,
        ))))
    });
    with_progress(|| "importing the snapshot".to_owned(), import).await?
}

struct Reader {
    archive: Archive,
    /// The ID of the only history to read; empty for all.
    history: String,
    scratch: ScratchDir,
}

fn to_timestamp(millis: i64) -> Timestamp {
    Timestamp::from_millisecond(millis).unwrap_or_default()
}

#[async_trait]
impl inspect::Archive for Reader {
    async fn state_at(&self, point: Point) -> Result<(State, Vec<String>)> {
        let target = to_target(point);
        let listings = moment::list_for_target(&self.archive, target).await?;
        let source = moment::find_source(&self.archive, &listings, &self.history, target).await?;
        let warnings = source.warnings.clone();
        let replayed =
            replay::replay_from_any_base(&self.archive, &listings, source, &self.scratch, |_| ())
                .await?;

        let view = replayed.machine.published().view.clone();
        let history = ids(&replayed.machine.published().histories).to_vec();
        let state = State {
            revision: view.revision(),
            store: Arc::new(LocalStore::new(view, history, replayed.into_files())),
        };
        Ok((state, warnings))
    }

    async fn changes(&self, query: &Query, visit: Visit<'_>) -> Result<inspect::Coverage> {
        let query = &self.with_revisions_for_indexes(query.clone()).await?;
        let listings = moment::list_for_target(&self.archive, to_target(query.up_to)).await?;
        let mut notes = Vec::new();
        let mut searched = Vec::new();
        check_start(self.select(&listings)?, query)?;
        for listing in self.select(&listings)? {
            let gaps = Coverage::of(listing).gaps.into_iter();
            // An untimed period has all its entries.
            let gaps = gaps.filter(|gap| gap.cause != Cause::Untimed);
            notes.extend(gaps.map(|gap| format!("Changes are missing {gap}.")));
            if let Err(error) = self.archive.check_key(&listing.history) {
                notes.push(format!(
                    "History {} is left out: {error}.",
                    listing.history.id
                ));
                continue;
            }

            let listing = listing.intact();
            for stretch in plan::restorable_stretches(&listing.bases, &listing.logs) {
                if let Some(source) = choose_objects(&listing, &stretch, query) {
                    if !ends_before(&source, query) {
                        self.replay_changes(&source, query, visit).await?;
                    }
                    searched.push(stretch);
                }
            }
        }

        let (Some(first), Some(last)) = (searched.first(), searched.last()) else {
            bail!(
                "the archive has no log for this period; 'cairn backup list' shows what it has. {}",
                notes.join(" ")
            );
        };
        let (since, until) = (format_time(first.since), format_time(last.until));
        notes.push(format!(
            "The archive's log reaches from {since} to {until}."
        ));
        Ok(inspect::Coverage {
            first_revision: first
                .first_revision
                .max(revision_of(query.after).unwrap_or(0))
                + 1,
            last_revision: last
                .last_revision
                .min(revision_of(Some(query.up_to)).unwrap_or(i64::MAX)),
            notes,
        })
    }

    async fn periods(&self) -> Result<Vec<Period>> {
        let listings = self.archive.list_all().await?;
        let mut periods = Vec::new();
        for listing in self.select(&listings)? {
            let period = |from, to, gap| Period {
                history: listing.history.id.to_string(),
                from: to_timestamp(from),
                to: to_timestamp(to),
                gap,
            };
            let Coverage { ranges, gaps } = Coverage::of(listing);
            periods.extend(
                ranges
                    .iter()
                    .map(|range| period(range.since, range.until, None)),
            );
            periods.extend(
                gaps.iter()
                    .map(|gap| period(gap.from, gap.to, Some(gap.cause.to_string()))),
            );
        }
        periods.sort_by_key(|period| (period.from, period.to));
        Ok(periods)
    }
}

impl Reader {
    async fn with_revisions_for_indexes(&self, mut query: Query) -> Result<Query> {
        for point in query.after.iter_mut().chain([&mut query.up_to]) {
            if let Point::Index(_) = point {
                *point =
                    Point::Revision(inspect::Archive::state_at(self, *point).await?.0.revision);
            }
        }
        Ok(query)
    }

    /// The histories to read, the oldest first.
    fn select<'a>(&self, listings: &'a [Listing]) -> Result<&'a [Listing]> {
        if self.history.is_empty() {
            return Ok(listings);
        }
        newest::select_history(&self.archive, listings, &self.history).map(std::slice::from_ref)
    }

    /// Replays on a thread, and visits its changes here.
    async fn replay_changes(
        &self,
        source: &RestoreSource,
        query: &Query,
        visit: Visit<'_>,
    ) -> Result<()> {
        let (sender, mut receiver) = mpsc::channel(1);
        let observer = observe_changes(query.clone(), sender);
        let replay = async {
            replay::replay(&self.archive, source, &self.scratch, Some(observer))
                .await
                .map(drop)
        };
        let visit_all = async move {
            while let Some(changes) = receiver.recv().await {
                changes.into_iter().try_for_each(&mut *visit)?;
            }
            Ok(())
        };
        // A failed visit closes the channel, which ends the replay. So its error is the cause.
        let (replayed, visited) = tokio::join!(replay, visit_all);
        visited.and(replayed)
    }
}

/// Refuses a search that could only find nothing.
fn check_start(listings: &[Listing], query: &Query) -> Result<()> {
    let is_reversed = match (query.after, query.up_to) {
        (Some(Point::Revision(start)), Point::Revision(end)) => start > end,
        (Some(Point::Time(start)), Point::Time(end)) => start > end,
        _ => false,
    };
    ensure!(
        !is_reversed,
        "the start is after the end: swap --from and --to"
    );

    let logs = listings.iter().flat_map(|listing| &listing.logs);
    let revision = logs
        .clone()
        .map(|log| log.revision)
        .max()
        .unwrap_or(i64::MAX);
    // A log object without times may be of any time.
    let until = logs
        .map(|log| if log.until == 0 { i64::MAX } else { log.until })
        .max()
        .unwrap_or(i64::MAX);
    if let Point::Revision(end) = query.up_to {
        // The cluster may be ahead of its archive, but not by that much.
        ensure!(
            end < revision.saturating_add(SMALLEST_UNIX_TIME),
            "the archive ends at revision {revision}. A number is a revision: write a Unix time as @{end}"
        );
    }
    match query.after {
        Some(Point::Revision(start)) if start > revision => bail!(
            "the start is after revision {revision}, where the archive's log ends. A number is a revision: write a Unix time as @{start}"
        ),
        Some(Point::Time(start)) if start.as_millisecond() > until => bail!(
            "the start is after {}, where the archive's log ends. For later changes, read the cluster with --from {revision}",
            format_time(until)
        ),
        _ => Ok(()),
    }
}

fn revision_of(point: Option<Point>) -> Option<i64> {
    match point? {
        Point::Revision(revision) => Some(revision),
        _ => None,
    }
}

/// Whether the state with this revision and time (0 if unknown) is known to be later than `point`.
fn is_later(revision: i64, time: i64, point: Point) -> bool {
    match point {
        Point::Newest | Point::Index(_) => false,
        Point::Revision(limit) => revision > limit,
        Point::Time(limit) => time > limit.as_millisecond(),
    }
}

/// The latest base of a stretch that precedes the query, and the log objects up to its end. `None` if the stretch has no
/// log in that period.
fn choose_objects(listing: &Listing, stretch: &Stretch, query: &Query) -> Option<RestoreSource> {
    let mut bases = (listing.bases.iter())
        .filter(|base| (stretch.first..=stretch.last).contains(&base.name.index));
    let first_base = bases.next()?;
    let precedes = |revision, time| {
        query
            .after
            .is_some_and(|after| !is_later(revision, time, after))
    };
    let base = bases
        .rfind(|base| precedes(base.manifest.revision, base.time()))
        .unwrap_or(first_base);
    if is_later(base.manifest.revision, base.time(), query.up_to) {
        return None;
    }

    let mut objects = plan::chain(&listing.logs, base.name.index, base.manifest.term);
    let last_needed =
        (objects.iter()).position(|log| is_later(log.revision, log.until, query.up_to));
    objects.truncate(last_needed.map_or(usize::MAX, |position| position + 1));
    let stop = Stop::End;
    (!objects.is_empty()).then(|| {
        RestoreSource::new(
            listing,
            Plan {
                base,
                objects,
                stop,
            },
        )
    })
}

/// Whether all log objects of `source` are known to precede the period of `query`.
fn ends_before(source: &RestoreSource, query: &Query) -> bool {
    let last = source.objects.last().filter(|log| log.until != 0);
    last.zip(query.after)
        .is_some_and(|(log, after)| !is_later(log.revision, log.until, after))
}

/// Sends the changes of each replayed entry that `query` selects.
fn observe_changes(query: Query, sender: mpsc::Sender<Vec<Change>>) -> Observer {
    let end = keys::prefix_end(query.span.name());
    Box::new(move |replayed: &ReplayedEntry<'_>| {
        let view = &replayed.outcome.published.view;
        let (revision, time) = (view.revision(), replayed.time);
        // An entry without a time may be in the period, so it is shown.
        let may_be_after = |after| {
            is_later(revision, time, after) || (time == 0 && matches!(after, Point::Time(_)))
        };
        if !query.after.is_none_or(may_be_after)
            || is_later(revision, time, query.up_to)
            || !replayed
                .outcome
                .changes
                .touches(query.span.name(), end.as_deref())
        {
            return Ok(());
        }

        // Only deeply nested transactions fail to decode here. Their changes are shown without the user.
        let request = InternalRaftRequest::decode(replayed.entry.data.clone().unwrap_or_default());
        let request = request.unwrap_or_default();
        let user = request
            .header
            .map(|header| header.username)
            .filter(|name| !name.is_empty());
        let describe = |change: Change| Change {
            kind: request
                .lease_revoke
                .map_or(change.kind, |_| ChangeKind::Expired),
            time: (time != 0).then(|| to_timestamp(time)),
            user: user.clone(),
            ..change
        };

        // One entry can delete millions of keys, so its revision is read in pieces.
        let mut next = Revision::start(revision);
        while next.main == revision {
            let events;
            (events, next) = read_events(view, &query.span, next, revision)?;
            let changes = events.into_iter().map(Change::from).map(describe);
            sender
                .blocking_send(changes.collect())
                .context("the search has ended")?;
        }
        Ok(())
    })
}
