//! Finds a member's role at its start, and completes a change of it. Each change can be repeated after a crash at any
//! step, because the record names it until its last step is durable. None reads the keys.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, bail, ensure};
use config::Config;
use datadir::{
    DataPaths, create_private_folder, folder_of, has_data, ignore_missing,
    role::{Following, Record, match_record_to_data},
    staged, sync_folder,
};
use proto::{
    cairnpb::{FirstMember, Fork, SiteRole, SiteStatus},
    raftpb::HardState,
};
use snapshot::{InitialCluster, InitialMember};
use state::{Applied, Members, Replica};
use succession::fork::{cluster_token, first_entry, log_start, own_promotion};
use tracing::{info, warn};
use wal::{Metadata, OsVfs, Wal};

use crate::{
    Answer, Remote,
    check::ask_neighbours,
    log::{self, NO_IDS},
    standby::initial_cluster,
};

/// What is appended to the name of a folder whose data is kept.
const KEPT_SUFFIX: &str = ".superseded";
/// The folder in the data directory that has a new copy until the swap.
const DRAFT_FOLDER: &str = "cairn-next-copy";

/// How a member starts.
#[derive(Clone, Debug, Default)]
pub struct Role {
    /// Its record, which names no incomplete change.
    pub record: Option<Record>,
    /// Whether this start has completed a change.
    pub is_new: bool,
}

impl Role {
    /// Whether it starts as a standby.
    pub fn is_standby(&self) -> bool {
        matches!(self.record, Some(Record::Standby(_)))
    }

    /// The fork that has replaced its cluster.
    pub fn successor(&self) -> Option<&Fork> {
        match &self.record {
            Some(Record::Superseded(fork)) => Some(fork),
            _ => None,
        }
    }

    /// Names the other members to one that has joined a fork without data. It needs them until its snapshot arrives.
    pub fn set_bootstrap_flags(&self, config: &mut Config) {
        if let Some(Record::Joined(fork)) = &self.record {
            let urls = fork.members.iter().flat_map(|member| {
                let urls = member.peer_urls.iter();
                urls.map(move |url| format!("{}={url}", member.name))
            });
            let join = false;
            // Ignore the error: the member may have got other URLs long after it has joined.
            let _ = config.begin(
                join,
                &urls.collect::<Vec<_>>().join(","),
                &cluster_token(fork),
            );
        }
    }
}

/// Whether a member would bootstrap an empty primary although the other site has the data. A former primary has such flags.
///
/// # Errors
/// The flags for the other site are unusable, or the disk fails.
pub async fn is_empty_beside_primary(
    config: &Config,
    peers: impl FnOnce() -> anyhow::Result<peer::Client>,
) -> anyhow::Result<bool> {
    let has_other_start = (config.site.begins_as_standby && !config.join)
        || config.guard.is_some()
        || config.discovery.is_some();
    if config.site.name.is_empty()
        || has_other_start
        || DataPaths::of(config).folder.exists()
        || Record::read(config)?.is_some()
    {
        return Ok(false);
    }
    let (site, members) = (&config.site.name, initial_cluster(config));
    let ask_neighbours = async || anyhow::Ok(ask_neighbours(&peers()?, site, &members).await);
    // A member that was once added to a primary keeps that flag, also when its site has become a standby.
    if config.join {
        let neighbours = ask_neighbours().await?;
        let is_standby = |status: &SiteStatus| status.role() == SiteRole::Standby;
        return Ok(!neighbours.is_empty() && neighbours.iter().all(is_standby));
    }

    let remote = Remote::new(&config.site)?;
    let answers = remote.ask().await;
    let is_primary = |(_, own): &Answer| own.role() != SiteRole::Standby && own.site != *site;
    if answers.is_login_refused || answers.statuses.iter().any(is_primary) {
        return Ok(true);
    }

    // The other site may be down or wiped, but the members beside this one know the role too.
    let has_changed_role =
        |status: &SiteStatus| status.role() == SiteRole::Standby || own_promotion(status).is_some();
    let is_beside_data = ask_neighbours().await?.iter().any(has_changed_role);
    Ok(is_beside_data || (answers.statuses.is_empty() && remote.has_recent_heartbeat().await))
}

/// Completes a change of the role, and returns the role.
///
/// # Errors
/// The flags contradict the data, or the disk fails.
pub fn prepare(config: &Config) -> anyhow::Result<Role> {
    let paths = DataPaths::of(config);
    let record = match Record::read(config)? {
        // A member that is added to a promoted standby may have the flags of the first ones.
        None if config.site.begins_as_standby && !config.join => begin_standby(config, &paths)?,
        Some(Record::Migration(_)) if config.site.begins_as_standby && !config.join => bail!(
            "--cairn-standby needs an empty data directory, and {} has that of a migration. Give another --data-dir, or \
             remove the flag",
            config.data_dir.display()
        ),
        Some(Record::Promoting(fork)) => promote(config, &paths, &fork)?,
        Some(Record::Joining { fork, keep_data }) => join(config, &paths, fork, keep_data)?,
        Some(Record::Demoting(fork, members)) => demote(&paths, &fork, members)?,
        Some(Record::Returning(following)) => leave_cluster(&paths, following)?,
        Some(Record::Clearing { keep_data, members }) => clear(&paths, keep_data, members)?,
        Some(Record::Swapping {
            keep_data,
            following,
        }) => swap(config, keep_data, following)?,
        Some(Record::Resuming(suffix)) => resume(config, &paths, &suffix)?,
        record => {
            let is_new = false;
            return Ok(Role { record, is_new });
        }
    };
    failpoint::SITE_AFTER_LOG.hit();
    record.write(config)?;
    Ok(Role {
        record: Some(record),
        is_new: true,
    })
}

fn begin_standby(config: &Config, paths: &DataPaths) -> anyhow::Result<Record> {
    ensure!(
        !has_data(config)? && !paths.engine().exists() && !paths.has_database(),
        "--cairn-standby needs an empty data directory, and {} has the data of a primary. Give another --data-dir, or \
         remove the flag. 'cairn standby switchover' changes the role of a running cluster",
        config.data_dir.display()
    );
    ensure!(
        config.discovery.is_none(),
        "--cairn-standby needs the members of the standby in --initial-cluster. Remove the flags of discovery"
    );
    config.check_bootstrap()?;
    Ok(Record::new_standby())
}

/// The cluster that a fork makes, as one of its members sees it.
pub(crate) fn new_cluster(fork: &Fork, name: &str) -> anyhow::Result<(Metadata, Members)> {
    let members = fork.members.iter().map(|member| InitialMember {
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
    });
    let cluster = InitialCluster {
        name: name.to_owned(),
        members: members.collect(),
        token: cluster_token(fork),
    };
    Ok(cluster.validate_and_derive_ids()?)
}

fn promote(config: &Config, paths: &DataPaths, fork: &Fork) -> anyhow::Result<Record> {
    let (metadata, members) = new_cluster(fork, &config.name)?;
    let replica = Replica::open(Arc::new(paths.engines().open()?))?;
    ensure!(
        is_at(&replica, fork)?,
        "this member was promoted at revision {}, and its engine has another state. Remove it from the new cluster, \
         delete its data directory, and add it again",
        fork.revision
    );
    replica.fork(fork, &members)?;
    failpoint::SITE_AFTER_STATE.hit();

    // No raft has run on this log, because the record would have been replaced before.
    replace_folder(&paths.log, |folder| {
        write_first_log(folder, fork, &members, metadata)
    })?;
    remove_folder(&log::folder(paths))?;
    info!(
        revision = fork.revision,
        "cluster-id" = fork.cluster_id,
        "promoted: this is now a member of the primary"
    );
    Ok(Record::Promoted)
}

fn join(config: &Config, paths: &DataPaths, fork: Fork, keep_data: bool) -> anyhow::Result<Record> {
    let (metadata, _) = new_cluster(&fork, &config.name)?;
    remove_data(paths, keep_data)?;
    create_private_folder(&paths.folder)?;
    // The hard state keeps the start from bootstrapping. The member has never voted in the new cluster.
    replace_folder(&paths.log, |folder| {
        let hard_state = HardState {
            term: Some(1),
            vote: Some(0),
            commit: Some(0),
        };
        let mut log = Wal::create(
            Arc::new(OsVfs::new()),
            folder,
            metadata,
            closed_log_options(),
        )?;
        let sync = true;
        Ok(log.append(&[], Some(&hard_state), sync)?)
    })?;
    warn!(
        "cluster-id" = fork.cluster_id,
        "promoted without the last state: the other members send a snapshot"
    );
    Ok(Record::Joined(fork))
}

fn demote(paths: &DataPaths, fork: &Fork, members: Vec<FirstMember>) -> anyhow::Result<Record> {
    let replica = Replica::open(Arc::new(paths.engines().open()?))?;
    if !is_at(&replica, fork)? {
        // The fence was lifted by force just before the restart.
        return Ok(Record::Superseded(fork.clone()));
    }
    replica.fork(fork, &Members::default())?;
    failpoint::SITE_AFTER_STATE.hit();

    engine::forget_owner(&paths.engine())?;
    remove_folder(&paths.log)?;
    remove_folder(&paths.snapshot_folder())?;
    replace_folder(&log::folder(paths), |folder| {
        write_first_log(folder, fork, &Members::default(), NO_IDS)
    })?;
    info!(
        revision = fork.revision,
        site = fork.site,
        "this member now follows the new primary, without a copy"
    );
    Ok(Record::Standby(Following {
        source: fork.cluster_id.clone(),
        members,
        ..Following::default()
    }))
}

fn leave_cluster(paths: &DataPaths, following: Following) -> anyhow::Result<Record> {
    engine::forget_owner(&paths.engine())?;
    // Without a quorum, the last entries may not have been applied.
    set_aside(std::slice::from_ref(&paths.log))?;
    // A member that has gone back to kept data may have entries of the cluster that it abandons.
    remove_folder(&log::folder(paths))?;
    remove_folder(&paths.snapshot_folder())?;
    Ok(Record::Standby(following))
}

fn clear(paths: &DataPaths, keep_data: bool, members: Vec<FirstMember>) -> anyhow::Result<Record> {
    remove_data(paths, keep_data)?;
    Ok(Record::Standby(Following {
        members,
        ..Following::default()
    }))
}

/// The settings whose paths are those of the copy that a member loads beside its data. Each folder is on the disk of the
/// one that it replaces.
pub(crate) fn draft_of(config: &Config) -> Config {
    let (paths, mut draft) = (DataPaths::of(config), config.clone());
    draft.data_dir.push(DRAFT_FOLDER);
    draft.wal_dir = Some(match paths.log.strip_prefix(&paths.folder) {
        Ok(inner) => DataPaths::of(&draft).folder.join(inner),
        Err(_) => log::with_suffix(&paths.log, &format!(".{DRAFT_FOLDER}")),
    });
    draft
}

/// Removes what a load has left, unless the record relies on it.
pub(crate) fn remove_draft(config: &Config) -> anyhow::Result<()> {
    let is_needed = matches!(Record::read(config)?, Some(Record::Swapping { .. }));
    ensure!(!is_needed, "the member must restart");
    let draft = draft_of(config);
    remove_folder(&log::folder(&DataPaths::of(&draft)))?;
    remove_folder(&draft.data_dir)
}

fn swap(config: &Config, keep_data: bool, following: Following) -> anyhow::Result<Record> {
    let (paths, draft) = (DataPaths::of(config), DataPaths::of(&draft_of(config)));
    // The new log moves first. After a crash, its place shows whether the folders of the member are still the old ones.
    if log::folder(&draft).exists() {
        remove_data(&paths, keep_data)?;
    }
    for (new, place) in data_folders(&draft).iter().zip(data_folders(&paths)) {
        if new.exists() {
            failpoint::STANDBY_DURING_SWAP.hit();
            rename(new, &place)?;
            sync_folder(folder_of(new))?;
        }
    }
    Ok(Record::Standby(following))
}

fn resume(config: &Config, paths: &DataPaths, suffix: &str) -> anyhow::Result<Record> {
    for folder in data_folders(paths) {
        let kept = log::with_suffix(&folder, suffix);
        if kept.exists() {
            remove_folder(&folder)?;
            rename(&kept, &folder)?;
            warn!(from = %kept.display(), "went back to the kept data");
        }
    }
    match_record_to_data(config)?;
    Ok(match Record::read(config)? {
        // A person has just deleted the kept folder.
        None | Some(Record::Resuming(_)) => Record::new_standby(),
        Some(record) => record,
    })
}

/// The logs if `--wal-dir` puts them elsewhere, and then the folder `member`. That has the role, so it moves last.
fn data_folders(paths: &DataPaths) -> Vec<PathBuf> {
    let logs = [paths.log.clone(), log::folder(paths)].into_iter();
    logs.filter(|log| !log.starts_with(&paths.folder))
        .chain([paths.folder.clone()])
        .collect()
}

/// With `keep_data` the folders are only renamed.
fn remove_data(paths: &DataPaths, keep_data: bool) -> anyhow::Result<()> {
    let folders = data_folders(paths);
    if keep_data {
        set_aside(&folders)?;
    }
    folders.iter().try_for_each(|folder| remove_folder(folder))
}

/// Renames folders with one suffix, and never to the name of one that was kept before.
fn set_aside(folders: &[PathBuf]) -> anyhow::Result<()> {
    let folders: Vec<&PathBuf> = folders.iter().filter(|folder| folder.exists()).collect();
    let (mut suffix, mut number) = (KEPT_SUFFIX.to_owned(), 1);
    while folders
        .iter()
        .any(|folder| log::with_suffix(folder, &suffix).exists())
    {
        number += 1;
        suffix = format!("{KEPT_SUFFIX}-{number}");
    }
    for folder in folders {
        let kept = log::with_suffix(folder, &suffix);
        rename(folder, &kept)?;
        warn!(to = %kept.display(), "kept the old data; delete it when it is not needed any more");
    }
    Ok(())
}

/// Whether a state is that at a fork, before or after it has become the new cluster's.
fn is_at(replica: &Replica<engine::RocksEngine>, fork: &Fork) -> anyhow::Result<bool> {
    let view = replica.view();
    Ok(state::site::forks(&view)?.last() == Some(fork)
        || (view.revision(), state::site::digest(&view)?) == (fork.revision, fork.digest))
}

fn write_first_log(
    folder: &Path,
    fork: &Fork,
    members: &Members,
    metadata: Metadata,
) -> anyhow::Result<()> {
    let (index, term) = log_start(fork);
    snapshot::write_log(folder, members, Applied { index, term }, metadata)?;
    let (mut log, recovered) =
        Wal::open(Arc::new(OsVfs::new()), folder, index, closed_log_options())?;
    let entry = first_entry(fork);
    // All members begin with this entry, so it counts as committed.
    let hard_state = HardState {
        commit: entry.index,
        ..recovered.hard_state
    };
    let sync = true;
    Ok(log.append(&[entry], Some(&hard_state), sync)?)
}

/// The options of a log that is closed at once, and so needs no next segment.
fn closed_log_options() -> wal::Options {
    wal::Options {
        prepare_ahead: false,
        ..wal::Options::default()
    }
}

/// Fills a new folder, and gives it its name when it is complete.
fn replace_folder(
    folder: &Path,
    fill: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let draft = staged(folder);
    remove_folder(&draft)?;
    fill(&draft)?;
    remove_folder(folder)?;
    rename(&draft, folder)
}

fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::rename(from, to)
        .and_then(|()| sync_folder(folder_of(to)))
        .with_context(|| format!("could not rename {}", from.display()))
}

fn remove_folder(folder: &Path) -> anyhow::Result<()> {
    ignore_missing(fs::remove_dir_all(folder).and_then(|()| sync_folder(folder_of(folder))))
        .with_context(|| format!("could not remove {}", folder.display()))
}
