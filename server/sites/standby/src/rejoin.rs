//! Replaces a member's data with a new copy: it loads first, and then swaps. The member keeps its data and its role
//! until the copy is complete beside them, so a primary that dies meanwhile leaves the site as it was.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use archive::plan;
use client::{Member, Members};
use config::Config;
use datadir::{
    DataPaths, check_disk, create_private_folder,
    role::{Following, Record},
};
use proto::{
    cairnpb::{History, Position, SiteStatus},
    raftpb::Entry,
};
use succession::{fork::find_successor, history};
use tokio::{sync::OwnedRwLockWriteGuard, time::timeout};
use tracing::info;

use crate::{
    Log, Remote,
    base::{self, UNANSWERED, download_path},
    remote::leads,
    role::{draft_of, remove_draft},
    run_blocking,
};

/// How long a new copy gets after its import for the entries that the old one has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const OLDER_COPY: &str = "the new copy lacks writes that this member has";

/// A member that is to get a new copy.
pub struct Rejoin<'a> {
    /// Its settings.
    pub config: &'a Config,
    /// Its status. The new role keeps the members in it.
    pub own: SiteStatus,
    /// The log of a standby, unless the primary has shown another one.
    pub log: Option<&'a Log>,
    /// Whether the old data is only renamed.
    pub keep_data: bool,
}

/// The copy while it is loaded.
struct Draft {
    paths: DataPaths,
    log: Log,
    /// An import goes on after its task is dropped, and no other load may begin until it ends.
    turn: Arc<OwnedRwLockWriteGuard<AtomicBool>>,
}

impl Rejoin<'_> {
    /// Loads the copy, and gives the record of the swap to `restart_as`. A second call waits for the first.
    ///
    /// # Errors
    /// No copy could be loaded, or it is an older state of the member's own history. The member is unchanged.
    pub async fn run(
        &self,
        remote: &Remote,
        restart_as: impl FnOnce(&Record) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let has_swapped = Arc::new(Arc::clone(&remote.has_swapped).write_owned().await);
        if has_swapped.load(Ordering::Relaxed) {
            return Ok(());
        }
        let swap = async {
            remove_draft(self.config)?;
            let config = draft_of(self.config);
            let paths = DataPaths::of(&config);
            create_private_folder(&paths.snapshot_folder())?;
            let (log, turn) = (Log::open(&config, None)?, Arc::clone(&has_swapped));
            let draft = Draft { paths, log, turn };

            let answers = remote.ask().await;
            let primary = answers.statuses.iter().find(|(_, status)| leads(status));
            let following = match remote.members.as_ref().zip(primary) {
                Some((members, (member, _))) => {
                    self.load_from_primary(&draft, members, member).await?
                }
                None => self.load_from_archive(&draft, remote).await?,
            };
            draft.log.set_closed(true).await?;
            failpoint::STANDBY_BEFORE_SWAP.hit();
            let keep_data = self.keep_data;
            restart_as(&Record::Swapping {
                keep_data,
                following,
            })
        };
        let swapped = swap.await;
        has_swapped.store(swapped.is_ok(), Ordering::Relaxed);
        // The next load or start removes what is left otherwise.
        swapped
            .inspect_err(|_| drop(remove_draft(self.config)))
            .context("this member keeps its data")
    }

    /// The journal goes into the new log meanwhile, so neither the primary's truncation nor the old copy overtakes it.
    async fn load_from_primary(
        &self,
        draft: &Draft,
        members: &Members,
        member: &Member,
    ) -> anyhow::Result<Following> {
        let journal = members.open_journal_at(member, None).await;
        let mut journal = journal.context(UNANSWERED)?;
        let (opened, start) = (journal.opened.clone(), journal.after);
        let source = format!("{:x}", opened.cluster_id);
        let bytes = base::size_of_base(members, member).await?;
        draft.begin(start, bytes).await?;

        let load = async {
            base::download(members, member, &download_path(&draft.paths)).await?;
            let imported = draft.import().await?;
            let needed = self.last_own_index(&source, &opened.histories);
            let mut extent = draft.log.extent.subscribe();
            let caught_up = extent.wait_for(|extent| extent.last_index().max(imported) >= needed);
            let has_caught_up = timeout(CATCH_UP_TIMEOUT, caught_up).await.is_ok();
            has_caught_up.then_some(()).context(OLDER_COPY)
        };
        let spool = async {
            while let Ok(response) = journal.next().await {
                draft.append(response.entries).await?;
            }
            std::future::pending().await
        };
        tokio::select! {
            result = load => result?,
            result = spool => return result,
        }
        Ok(self.following(source, opened.min_lease_ttl, start))
    }

    async fn load_from_archive(&self, draft: &Draft, remote: &Remote) -> anyhow::Result<Following> {
        ensure!(
            remote.has_archive(),
            "no member of the primary has a leader"
        );
        let (archive, (history, beat)) = (remote.archive().await?, remote.current_history().await?);
        let archived = SiteStatus {
            cluster_id: history.cluster_id.clone(),
            forks: beat.forks,
            ..SiteStatus::default()
        };
        let is_ancestor = find_successor(&archived, &self.own.forks).is_some();
        ensure!(
            !is_ancestor,
            "the archive has no backup of the new primary yet"
        );

        // What the old copy reads from the archive after this, the new one can read there too.
        let needed = self.last_own_index(&history.cluster_id, &history.lineage);
        let listing = base::list_newest(&archive, history).await?;
        let (id, base) = (listing.history.id, listing.bases.last());
        let base = base.context("the archive has no base yet")?;
        let start = base::find_start(&archive, &listing, base).await?;
        let objects = plan::chain(&listing.logs, start.index, start.term);
        let last = objects.last().map_or(start.index, |name| name.last.index);
        ensure!(last >= needed, OLDER_COPY);

        draft.begin(start, base.manifest.bytes).await?;
        let path = download_path(&draft.paths);
        archive.get_base(id, base, &path).await?;
        draft.import().await?;
        for name in objects {
            let object = archive.get_log(id, name).await?;
            draft.append(object.entries).await?;
        }
        Ok(self.following(archived.cluster_id, base.manifest.min_lease_ttl, start))
    }

    /// The entry that a new copy of this history must reach. 0 if the member has another history, which it gives up.
    fn last_own_index(&self, cluster_id: &str, histories: &[History]) -> u64 {
        let own = &self.own;
        let last = self
            .log
            .map_or(0, |log| log.extent().last_index().max(own.index));
        let is_own = own.cluster_id == cluster_id
            && history::continues(histories, &own.histories, last) != Some(false);
        if is_own { last } else { 0 }
    }

    fn following(&self, source: String, min_lease_ttl: i64, start: Position) -> Following {
        Following {
            source,
            min_lease_ttl,
            log_start: Some((start.index, start.term, start.checksum)),
            members: self.own.members.clone(),
            ..Following::default()
        }
    }
}

impl Draft {
    async fn begin(&self, start: Position, bytes: u64) -> anyhow::Result<()> {
        base::check_room(&self.paths, bytes)?;
        let index = start.index;
        info!(index, "downloading a base beside the member's data");
        self.log.begin_after(start).await?;
        failpoint::STANDBY_BEFORE_BASE.hit();
        Ok(())
    }

    /// Builds the engine from the download, and returns its last entry.
    async fn import(&self) -> anyhow::Result<u64> {
        let (engines, path) = (self.paths.engines(), download_path(&self.paths));
        let (start, turn) = (self.log.extent().start, Arc::clone(&self.turn));
        run_blocking(move || {
            let (_turn, base) = (turn, base::open_base(&path, start)?);
            engines.import(&base)?;
            fs::remove_file(path)?;
            Ok(base.last_index())
        })
        .await
    }

    async fn append(&self, entries: Vec<Entry>) -> anyhow::Result<()> {
        check_disk(&self.log.folder, 0)?;
        self.log.append(entries).await
    }
}
