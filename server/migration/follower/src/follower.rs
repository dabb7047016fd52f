//! A follower's start, its tasks, and the state that they share.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use anyhow::{Context, anyhow, bail, ensure};
use client::Members;
use config::{Config, Follow};
use cutover::{Activity, ClusterId, Clusters, Status, Vote};
use datadir::{
    DataPaths, create_private_folder, has_data, prepare_log_folder,
    role::{Migration, Record},
    with_password,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use process::format_error;
use proto::cairnpb::{Fork, SiteStatus};
use snapshot::{InitialCluster, InitialMember};
use succession::fork::find_successor;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::{
    Source, Voter,
    replica::{Replica, SharedReplica},
};

/// How a member starts.
pub enum Start {
    /// It copies this source first.
    Follow(Box<Follow>),
    /// It serves at once. Its peer port must show other followers that this migration has promoted it.
    Serve(Option<Box<Migration>>),
}

/// Why a piece of work has ended early.
#[derive(Debug)]
pub(crate) enum Interruption {
    /// The source cannot be used now, or a user must act. The work is retried.
    Retry(anyhow::Error),
    /// The copy cannot continue, for this reason. It is replaced with a new snapshot.
    Stale(&'static str),
    /// The disk has failed.
    Fatal(anyhow::Error),
}

impl From<anyhow::Error> for Interruption {
    fn from(error: anyhow::Error) -> Self {
        Self::Retry(error)
    }
}

/// The tasks that can have a problem. The status shows that of the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    Vote,
    Feed,
    Compare,
}

/// The state that the tasks and the routes share.
#[derive(Default)]
pub(crate) struct Progress {
    /// All of the status except `revision` and `problem`.
    pub status: Status,
    pub max_pause_millis: u64,
    pub is_verify_requested: bool,
    pub is_commit_requested: bool,
    pub problems: BTreeMap<Task, String>,
    /// When the source was last examined for the operator, and why it was refused.
    pub survey: Option<(Instant, Option<String>)>,
    /// When the source last answered a linearizable read.
    pub last_contact: Option<Instant>,
    /// A raft index that the source has shown since the copy was begun.
    pub source_index: u64,
    /// The number of snapshots that the source has begun to send.
    pub snapshots: u64,
    /// The bytes of the events since the last flush.
    pub unflushed_bytes: usize,
}

/// Asks the other site of this member for the promotions that have replaced the cluster with an ID.
pub type AskOtherSite = Box<dyn Fn(String) -> BoxFuture<'static, Vec<Fork>> + Send + Sync>;

/// A member that copies a source.
pub struct Follower {
    pub(crate) config: Config,
    pub(crate) paths: DataPaths,
    pub(crate) source: Source,
    /// The same with the members that the flags do not name.
    pub(crate) whole_source: Mutex<Source>,
    /// A client of the source without the certificate of `--cairn-follow-cert`; `None` without that flag.
    pub(crate) without_certificate: Option<Members>,
    pub(crate) peers: peer::Client,
    ask_other_site: AskOtherSite,
    pub(crate) replica: SharedReplica,
    pub(crate) progress: Mutex<Progress>,
    /// The revision of the copy; 0 without one.
    pub(crate) revision: watch::Sender<i64>,
    /// Wakes the tasks after a change of the vote, or a new request.
    pub(crate) wake: watch::Sender<()>,
}

impl Start {
    /// Decides from the flags and the data directory, and writes nothing.
    ///
    /// # Errors
    /// They contradict each other, so that the member could serve something else than the migrated data.
    pub fn decide(config: &Config) -> anyhow::Result<Self> {
        let data_dir = config.data_dir.display();
        let record = match Record::read(config)? {
            None => None,
            Some(Record::Migration(record)) => Some(record),
            // A member with a role in a pair of sites is past its migration, whatever its flags say.
            Some(Record::Standby(_)) => return Ok(Self::Serve(None)),
            Some(_) => return Ok(Self::Serve(Migration::read(config)?.map(Box::new))),
        };
        if record.is_none() && config.follow.is_none() {
            return Ok(Self::Serve(None));
        }

        match (record, &config.follow, has_data(config)?) {
            (Some(record), _, true) => Ok(Self::Serve(Some(Box::new(record)))),
            // A member that is added later may have the settings of the first ones.
            (None, _, _) if config.join => Ok(Self::Serve(None)),
            // All pods of a cluster have the same flags, and the guard checks whose data these are.
            (None, _, true) if config.guard.is_some() => Ok(Self::Serve(None)),
            (None, _, true) => bail!(
                "--cairn-follow needs an empty data directory, and {data_dir} has the data of a member. Give another \
                 --data-dir, or remove the flag"
            ),
            (Some(_), None, false) => bail!(
                "{data_dir} has an unfinished migration. Start with --cairn-follow and --wal-dir as before, or delete \
                 the directory"
            ),
            (_, Some(follow), false) => Ok(Self::Follow(Box::new(follow.clone()))),
            (None, None, false) => Ok(Self::Serve(None)),
        }
    }
}

impl Follower {
    /// Checks the settings, and opens the copy if there is one. `peers` reaches the other followers.
    ///
    /// # Errors
    /// A setting is unusable, or the disk fails.
    pub fn open(
        config: &Config,
        follow: &Follow,
        peers: peer::Client,
        ask_other_site: AskOtherSite,
    ) -> anyhow::Result<Arc<Self>> {
        ensure!(
            config.discovery.is_none() && !config.force_new_cluster && !config.join,
            "--cairn-follow needs a new cluster with all its members in --initial-cluster. Remove the flags of \
             discovery, --force-new-cluster and --initial-cluster-state=existing"
        );
        config.check_bootstrap()?;
        let members = config.initial_cluster.iter();
        let members = members.map(|(name, urls)| (name.clone(), urls.iter().cloned().collect()));
        let progress = Progress {
            status: Status {
                name: config.name.clone(),
                members: members.collect(),
                ..Status::default()
            },
            ..Progress::default()
        };
        let mut stranger = follow.source.clone();
        let without_certificate = stranger.certificate.take().map(|_| Members::new(&stranger));
        let follow = follow.clone();
        let client =
            Members::with_changing_password(move || with_password(&follow, "--cairn-follow"));
        let source = Source::of(client.context("--cairn-follow cannot be used")?);
        let follower = Self {
            config: config.clone(),
            paths: DataPaths::of(config),
            whole_source: Mutex::new(source.clone()),
            source,
            without_certificate: without_certificate.transpose()?,
            peers,
            ask_other_site,
            replica: SharedReplica::default(),
            progress: Mutex::new(progress),
            revision: watch::Sender::new(0),
            wake: watch::Sender::new(()),
        };
        // The source's ID has no influence on whether the list is valid.
        follower
            .new_cluster(ClusterId(0))
            .validate_and_derive_ids()?;

        match Migration::read(config)? {
            Some(record) => follower.resume(record)?,
            None => ensure!(
                !follower.paths.engine().exists() && !follower.paths.has_database(),
                "--cairn-follow needs an empty data directory, and {} has data. Give another --data-dir",
                config.data_dir.display()
            ),
        }
        create_private_folder(&config.data_dir)?;
        create_private_folder(&follower.paths.folder)?;
        create_private_folder(&follower.paths.snapshot_folder())?;
        prepare_log_folder(&follower.paths.log)?;
        Ok(Arc::new(follower))
    }

    /// Continues from the record and the copy of an earlier process.
    fn resume(&self, mut record: Migration) -> anyhow::Result<()> {
        let clusters = self.clusters_for(record.clusters.source)?;
        if clusters != record.clusters {
            ensure!(
                !record.vote.is_holding(),
                "--initial-cluster or --initial-cluster-token has changed during a cut-over. Start with the earlier values"
            );
            // The earlier attempts were those of another cluster.
            record.vote = Vote::default();
        }
        self.set_source_urls(record.source_urls);
        self.progress.lock().source_index = record.source_index;
        let mut progress = self.progress.lock();
        progress.max_pause_millis = record.max_pause_millis;
        progress.status.clusters = Some(clusters);
        progress.status.vote = record.vote;

        let engines = self.paths.engines();
        if engines.exists() {
            let replica = Replica::open(Arc::new(engines.open()?))?;
            // An interrupted load leaves an empty engine, at revision 1. The copy of an empty source looks the same.
            let revision = replica.view().revision();
            if revision > 1 || record.vote.handover.is_some() {
                self.revision.send_replace(revision);
                self.replica.set(replica);
            }
        }
        Ok(())
    }

    /// Copies the source until a cut-over is committed, and then turns the copy into the data of a member. Its engine
    /// is closed afterwards. `can_serve` checks that the member could listen for clients now.
    ///
    /// # Errors
    /// The disk fails, or the copy is not that of the committed cut-over.
    pub async fn run(&self, can_serve: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        info!("following the source; clients are served after 'cairn migrate cutover'");
        let handover = tokio::select! {
            error = self.keep_copy() => return Err(error),
            handover = self.vote_until_committed(can_serve) => handover?,
        };
        self.promote(handover).await
    }

    /// The follower's state now.
    pub fn status(&self) -> Status {
        let progress = self.progress.lock();
        let revision = *self.revision.borrow();
        Status {
            revision,
            source_revision: progress.status.source_revision.max(revision),
            problem: progress.problems.values().next().cloned(),
            ..progress.status.clone()
        }
    }

    pub(crate) fn set_source_urls(&self, urls: Vec<String>) {
        let mut source = self.source.clone();
        source.add_members(&urls);
        *self.whole_source.lock() = source;
        self.progress.lock().status.source_urls = urls;
    }

    pub(crate) fn vote(&self) -> Vote {
        self.progress.lock().status.vote
    }

    pub(crate) fn set_activity(&self, activity: Activity) {
        self.progress.lock().status.activity = activity;
    }

    /// Sets or clears the problem of a task. A problem is logged once.
    pub(crate) fn report(&self, task: Task, problem: Option<&anyhow::Error>) {
        let problems = &mut self.progress.lock().problems;
        match problem.map(format_error) {
            Some(problem) => {
                if !problems.values().any(|known| *known == problem) {
                    warn!(problem, "the migration cannot go on now; retrying");
                }
                problems.insert(task, problem);
            }
            None => _ = problems.remove(&task),
        }
    }

    /// Chooses a member of the source. The first one that ever answers decides which cluster is copied.
    pub(crate) async fn choose_voter(&self) -> Result<Voter, Interruption> {
        let clusters = self.progress.lock().status.clusters;
        let voter = self
            .source
            .choose_voter(clusters.map(|clusters| clusters.source));
        let voter = voter.await?;

        let mut progress = self.progress.lock();
        // A new log begins near zero, so a rough bound is enough, and it needs few writes.
        if voter.status.raft_index
            > progress
                .source_index
                .saturating_add(progress.source_index / 8)
        {
            progress.source_index = voter.status.raft_index;
            if let Some(mut record) = Migration::read(&self.config)? {
                record.source_index = progress.source_index;
                Record::Migration(record).write(&self.config)?;
            }
        }
        if progress.status.clusters.is_none() {
            let clusters = self.clusters_for(voter.cluster_id())?;
            let record = Migration {
                clusters,
                members: progress.status.members.clone(),
                vote: Vote::default(),
                max_pause_millis: 0,
                source_urls: Vec::new(),
                source_index: progress.source_index,
            };
            Record::Migration(record)
                .write(&self.config)
                .map_err(Interruption::Fatal)?;
            progress.status.clusters = Some(clusters);
        }
        Ok(voter)
    }

    /// A second migration with the same flags gets the ID of the first. A successor of that would fence it at once.
    pub(crate) async fn check_other_site(&self) -> Result<(), Interruption> {
        let Some(clusters) = self.status().clusters else {
            return Ok(());
        };
        let cluster_id = clusters.target.to_string();
        let known = (self.ask_other_site)(cluster_id.clone()).await;
        let forks = self
            .replica
            .with(|replica| Ok(state::site::forks(&replica.view())?))
            .await?;
        let own = SiteStatus {
            cluster_id,
            forks,
            ..SiteStatus::default()
        };
        match find_successor(&own, &known) {
            Some(fork) => Err(anyhow!(
                "site {} has replaced an earlier cluster with the ID {}, and would fence this one. If its data is only \
                 that of a rehearsal, restart all followers with a new --initial-cluster-token",
                fork.site,
                fork.source
            )
            .into()),
            None => Ok(()),
        }
    }

    /// The cluster that replaces `source`. Its IDs differ from those of a cluster that the same flags would bootstrap,
    /// so a member that is started without `--cairn-follow` cannot take part with its empty data.
    pub(crate) fn new_cluster(&self, source: ClusterId) -> InitialCluster {
        let members = self.config.initial_cluster.iter();
        let members = members.map(|(name, urls)| InitialMember {
            name: name.clone(),
            peer_urls: urls.iter().cloned().collect(),
        });
        InitialCluster {
            name: self.config.name.clone(),
            members: members.collect(),
            token: format!("{}/{source}", self.config.cluster_token),
        }
    }

    fn clusters_for(&self, source: ClusterId) -> anyhow::Result<Clusters> {
        let (metadata, _) = self.new_cluster(source).validate_and_derive_ids()?;
        let target = ClusterId(metadata.cluster_id);
        Ok(Clusters { source, target })
    }
}
