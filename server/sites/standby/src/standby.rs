//! A standby's start, its tasks, and the state that they share.

use std::{
    convert::{Infallible, identity},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, bail, ensure};
use archive::KeysHash;
use config::Config;
use datadir::{
    DataPaths, create_private_folder, received,
    role::{Following, Record},
};
use engine::RocksEngine;
use parking_lot::Mutex;
use process::format_error;
use proto::{
    cairnpb::{FirstMember, Promote, SiteRole, SiteStatus},
    raftpb::Entry,
};
use succession::fork::has_copy_of;
use tokio::sync::watch;
use tonic::async_trait;
use tracing::{info, warn};

use crate::{
    Log, Rejoin, Remote, State, ask_neighbours, check::Checks, hold::Hold, problem::Problem,
    role::remove_draft, times::Times,
};

/// The node that serves a standby's state, and applies entries to it.
#[async_trait]
pub trait Host: Send + Sync {
    /// The applied state.
    fn state(&self) -> Arc<State>;
    /// Applies entries that follow the state, and returns when they are visible.
    async fn apply(&self, entries: Vec<Entry>);
    /// Replaces the state with the received snapshot that ends at `index`, and returns when that is visible.
    async fn install(&self, index: u64);
    /// Returns when all earlier work is done, and the engine is durable.
    async fn flush(&self);
    /// Sets the shortest lease, which affects how a grant is applied.
    fn set_min_lease_ttl(&self, seconds: i64);
    /// Shows clients a leader with this ID, or none for 0.
    fn show_leader(&self, id: u64);
    /// Reads the settings, and the files that they name, as a new process would. It blocks.
    ///
    /// # Errors
    /// That process may not start.
    fn check_restart(&self) -> anyhow::Result<()>;
    /// Starts the process again.
    fn restart(&self);
}

/// A failure of the disk, which ends the member. After any other error a feed is tried again.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct Fatal(pub anyhow::Error);

/// What the tasks report.
#[derive(Default)]
pub(crate) struct Progress {
    /// The name of the feed in use.
    pub feed: &'static str,
    /// The endpoint whose journal was last read.
    pub journal_endpoint: String,
    /// How far the primary's clock is ahead of this member's, as last measured.
    pub clock_lead_millis: i64,
    /// When a feed last showed that the primary runs.
    pub last_contact: Option<Instant>,
    /// The primary's last entry, as far as it is known.
    pub primary_index: u64,
    pub times: Times,
    pub is_loading: bool,
    /// The number of bases that were loaded.
    pub bases: u64,
    /// The hash in the primary's last heartbeat.
    pub archived_hash: Option<KeysHash>,
    pub compared_revision: i64,
    pub differs: bool,
    /// The copy's revision and the primary's term when they were last compared before a base.
    pub compared_for_base: Option<(i64, u64)>,
    /// How far the log was searched for this site's fence, and whether it is raised there. The next attempt continues.
    pub fence_search: (u64, bool),
    pub problem: Problem,
    pub checks: Checks,
    pub failed_promotion: Option<Promote>,
    pub promotion_failure: String,
}

/// What a promotion or a base demands of the tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Control {
    pub stops_feeds: bool,
    pub skips_delay: bool,
}

/// A member that follows a primary.
pub struct Standby {
    pub(crate) config: Config,
    pub(crate) paths: DataPaths,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) remote: Arc<Remote>,
    pub(crate) peers: peer::Client,
    pub(crate) log: Log,
    /// `None` once the record names the next role.
    following: Mutex<Option<Following>>,
    /// The ID of the followed cluster; empty before the first contact.
    source: Mutex<String>,
    pub(crate) progress: Mutex<Progress>,
    pub(crate) control: watch::Sender<Control>,
    pub(crate) hold: Mutex<Option<Hold>>,
    pub(crate) started_at: Instant,
}

impl Standby {
    /// Opens the engine and the log of a data directory whose record is that of a standby.
    ///
    /// # Errors
    /// A setting is unusable, or the disk fails.
    pub fn open_data(config: &Config) -> anyhow::Result<(RocksEngine, Log)> {
        ensure!(
            !config.force_new_cluster,
            "--force-new-cluster cannot promote a standby. Remove it, and use 'cairn standby promote'"
        );
        let paths = DataPaths::of(config);
        for folder in [&paths.folder, &paths.snapshot_folder()] {
            create_private_folder(folder)?;
        }
        // The engine's lock keeps a second process out.
        let engine = paths.engines().open()?;
        ensure!(
            !datadir::has_data(config)?,
            "{} is the data directory of a standby, and {} has a raft log. Give --wal-dir as before",
            config.data_dir.display(),
            paths.log.display()
        );
        // A failure because of --wal-dir must come now, and not in a promotion.
        datadir::prepare_log_folder(&paths.log)?;
        remove_draft(config)?;
        received::delete_received_in(&paths.snapshot_folder(), u64::MAX)
            .context("could not remove an interrupted download")?;
        let log = Log::open(config, read_following(config)?.log_start)?;
        Ok((engine, log))
    }

    /// A standby on that data. `peers` reaches the other members of its site.
    ///
    /// # Errors
    /// The disk fails.
    pub fn new(
        config: &Config,
        log: Log,
        host: Arc<dyn Host>,
        remote: Arc<Remote>,
        peers: peer::Client,
    ) -> anyhow::Result<Self> {
        let following = read_following(config)?;
        if following.min_lease_ttl > 0 {
            host.set_min_lease_ttl(following.min_lease_ttl);
        }
        let standby = Self {
            config: config.clone(),
            paths: DataPaths::of(config),
            host,
            remote,
            peers,
            log,
            source: Mutex::new(following.source.clone()),
            following: Mutex::new(Some(following)),
            progress: Mutex::default(),
            control: watch::Sender::default(),
            hold: Mutex::default(),
            started_at: Instant::now(),
        };
        standby.progress.lock().times = standby.read_times();
        Ok(standby)
    }

    /// Follows the primary, until the disk fails.
    pub async fn run(&self) -> anyhow::Error {
        info!(site = self.config.site.name, "this member is a standby");
        let result: anyhow::Result<Infallible> = tokio::select! {
            result = self.receive() => result,
            result = self.replay() => result,
            result = self.compare() => result,
            result = self.keep_time() => result,
            result = self.keep_checking_members() => result,
            result = self.keep_checking_archive() => result,
            result = self.keep_checking_archiver() => result,
            result = self.keep_checking_restart() => result,
        };
        let Err(error) = result;
        error
    }

    /// Loads a new copy, and restarts with it.
    ///
    /// # Errors
    /// A promotion is in progress, no primary has a copy that is as new as this one, or the disk fails.
    pub async fn rejoin(&self, keep_data: bool) -> anyhow::Result<()> {
        let source = self.source();
        ensure!(!self.is_held(), "a promotion is in progress");
        let Err(error) = self.remote.check_rejoin(&source, SiteRole::Standby).await else {
            return self.replace_copy(keep_data).await.map_err(|error| {
                anyhow!("{}. If the primary is gone, run 'cairn standby promote --abandon {source}' here", format_error(&error))
            });
        };

        // Without a primary, the promotion of a neighbour's copy gives it the data.
        let neighbours = self.ask_neighbours().await;
        let is_beside_copy = neighbours.iter().any(|status| has_copy_of(status, &source));
        ensure!(
            self.has_returned() && is_beside_copy && !self.is_held(),
            error
        );
        let members = self.following().members;
        self.restart_as(&Record::Clearing { keep_data, members })
    }

    pub(crate) async fn replace_copy(&self, keep_data: bool) -> anyhow::Result<()> {
        let (following, mut own) = (self.following(), self.status().await?);
        own.members = following.members;
        let rejoin = Rejoin {
            config: &self.config,
            own,
            log: (!following.has_diverged).then_some(&self.log),
            keep_data,
        };
        let restart_as = |record: &Record| {
            ensure!(!self.is_held(), "a promotion is in progress");
            self.restart_as(record)
        };
        rejoin.run(&self.remote, restart_as).await
    }

    /// Whether its data is that of its own former cluster, and no feed has shown that the primary continues it.
    pub(crate) fn has_returned(&self) -> bool {
        let following = self.following();
        following.has_returned && following.has_diverged
    }

    pub(crate) fn site(&self) -> &str {
        &self.config.site.name
    }

    pub(crate) async fn ask_neighbours(&self) -> Vec<SiteStatus> {
        ask_neighbours(&self.peers, self.site(), &self.members()).await
    }

    pub(crate) fn source(&self) -> String {
        self.source.lock().clone()
    }

    pub(crate) fn applied(&self) -> u64 {
        self.host.state().applied.index
    }

    /// Whether the log does not continue the state.
    pub(crate) fn needs_base(&self) -> bool {
        let (extent, applied) = (self.log.extent(), self.applied());
        applied == 0 || extent.end.is_none() || applied < extent.start
    }

    pub(crate) fn delay_millis(&self) -> i64 {
        i64::try_from(self.config.site.delay.as_millis()).unwrap_or(i64::MAX)
    }

    /// The time by the primary's clock, which has stamped the entries.
    pub(crate) fn primary_now(&self) -> i64 {
        crate::now().saturating_add(self.progress.lock().clock_lead_millis)
    }

    /// The record; an empty one once the member restarts.
    pub(crate) fn following(&self) -> Following {
        self.following.lock().clone().unwrap_or_default()
    }

    /// The members of this site.
    pub(crate) fn members(&self) -> Vec<FirstMember> {
        let stored = self.following().members;
        if stored.is_empty() {
            initial_cluster(&self.config)
        } else {
            stored
        }
    }

    /// Like [`Standby::update_record`], for work that reports a failure of the disk like any other.
    pub(crate) fn remember(&self, change: impl FnOnce(&mut Following)) -> anyhow::Result<()> {
        self.update_record(change)
            .map_err(|error| error.downcast().map_or_else(identity, |Fatal(error)| error))
    }

    /// Changes the record durably.
    pub(crate) fn update_record(&self, change: impl FnOnce(&mut Following)) -> anyhow::Result<()> {
        let mut guard = self.following.lock();
        let following = guard.as_mut().context("the member restarts")?;
        let mut changed = following.clone();
        change(&mut changed);
        if changed != *following {
            let record = Record::Standby(changed.clone());
            record.write(&self.config).map_err(Fatal)?;
            self.source.lock().clone_from(&changed.source);
            self.host.set_min_lease_ttl(changed.min_lease_ttl);
            *following = changed;
        }
        Ok(())
    }

    /// Records the next role, and restarts to get it. Only the first call counts.
    pub(crate) fn restart_as(&self, record: &Record) -> anyhow::Result<()> {
        let following = self.following.lock().take();
        ensure!(following.is_some(), "the member restarts");
        // After a failure the file may have either content, and only a start finds out which.
        let written = record.write(&self.config);
        failpoint::SITE_AFTER_RECORD.hit();
        self.host.restart();
        written
    }

    /// Sets or clears the reason why the member cannot follow. It is logged once.
    pub(crate) fn report(&self, problem: Option<&anyhow::Error>) {
        let problem = problem.map(Problem::of).unwrap_or_default();
        let mut progress = self.progress.lock();
        if !problem.text.is_empty() && problem != progress.problem {
            warn!(
                problem = problem.text,
                "the standby cannot follow as it should; retrying"
            );
        }
        progress.problem = problem;
    }

    /// Whether a feed has shown within `limit` that the primary runs.
    pub(crate) fn has_contact(&self, limit: Duration) -> bool {
        let last_contact = self.progress.lock().last_contact;
        last_contact.is_some_and(|time| time.elapsed() < limit)
    }
}

pub(crate) fn initial_cluster(config: &Config) -> Vec<FirstMember> {
    let listed = config.initial_cluster.iter();
    listed
        .map(|(name, urls)| FirstMember {
            name: name.clone(),
            peer_urls: urls.iter().cloned().collect(),
        })
        .collect()
}

fn read_following(config: &Config) -> anyhow::Result<Following> {
    match Record::read(config)? {
        Some(Record::Standby(following)) => Ok(following),
        _ => bail!(
            "{} is no data directory of a standby",
            config.data_dir.display()
        ),
    }
}
