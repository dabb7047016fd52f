//! Opens a data directory for a node. A new directory is bootstrapped and an existing one is recovered. One that
//! belongs to another member is refused, and left unchanged.

use std::{
    fs::File,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, ensure};
use config::Config;
use consensus::Boot;
use datadir::{
    DataPaths, LOG, create_private_folder,
    database::{self, Source},
    failure::Damaged,
    has_log, owner, received, sync_folder,
};
use engine::RocksEngine;
use process::{files, format_error};
use prost::Message;
use proto::raftpb::{Entry, EntryType, HardState};
use state::{Applied, Machine, Member, Members, members};
use tracing::{info, warn};
use wal::{Metadata, OsVfs, SnapshotMark, Vfs, Wal};

use super::{
    bootstrap::InitialCluster,
    force_new_cluster::{self, LocalState},
    recovery::Recovery,
    takeover,
};

/// The file name extension of data that is kept but no longer used.
const SUPERSEDED: &str = "superseded";
/// Advice for data with missing parts.
const REPLACE_ADVICE: &str = "Put the data back as it was, or remove this member from the cluster, \
                       delete its data directory and add it again";
/// Makes [`open_log`] use the newest snapshot record, whatever its index.
const ANY_SNAPSHOT_INDEX: u64 = u64::MAX;
/// The term of the bootstrap entries.
pub(super) const BOOTSTRAP_TERM: u64 = 1;

/// A WAL, and what it held when it was opened.
type OpenLog = (Wal<OsVfs>, wal::Recovered);

/// The opened contents of a data directory.
pub(crate) struct MemberData {
    pub metadata: Metadata,
    /// The initial peers. Later changes come from the log.
    pub members: Vec<Member>,
    pub wal: Wal<OsVfs>,
    pub engine: Arc<RocksEngine>,
    pub machine: Machine<RocksEngine>,
    /// The state that raft starts with.
    pub boot: Boot,
    /// Peers are ignored until this entry is applied. With `--force-new-cluster` it is the entry that removes the last
    /// other member. Otherwise 0.
    pub ignore_peers_until_index: u64,
    pub leftovers: Leftovers,
}

/// Files that were imported at startup and are no longer needed. They stay as long as the startup can still fail,
/// because the etcd that left them could not restart without them.
pub(crate) struct Leftovers {
    /// The path of etcd's database, and whether an etcd has left one.
    database: PathBuf,
    has_database: bool,
    /// Whether an etcd without `--wal-dir` would miss the WAL, whose locks otherwise keep it out.
    has_distant_log: bool,
    /// The folder for received snapshots.
    snapshots: PathBuf,
    /// The last applied index. Received snapshots up to it are obsolete.
    applied: u64,
}

impl Leftovers {
    fn find(paths: &DataPaths, applied: u64) -> Self {
        Self {
            database: paths.database(),
            has_database: paths.has_database(),
            has_distant_log: paths.log != paths.folder.join(datadir::LOG),
            snapshots: paths.snapshot_folder(),
            applied,
        }
    }

    /// Renames etcd's database, so that no etcd starts on the stale state. Deletes received snapshots that are partial
    /// or already installed. Returns the lock that keeps an etcd out while the member runs, if that needs one.
    ///
    /// # Errors
    /// The disk fails.
    pub fn retire_files(&self) -> anyhow::Result<Option<File>> {
        if self.has_database {
            rename_superseded(&self.database)?;
        }
        // The engine's lock is held, so no other process writes there.
        received::remove_partial(&self.snapshots)
            .and_then(|()| received::delete_received_in(&self.snapshots, self.applied))
            .with_context(|| format!("could not clean {}", self.snapshots.display()))?;
        if self.has_distant_log {
            return database::lock_out_etcd(&self.database).map(Some);
        }
        // A job that backs up etcd by copying this file must fail, and not copy an empty one.
        if self.database.metadata().is_ok_and(|file| file.len() == 0) {
            std::fs::remove_file(&self.database)
                .with_context(|| format!("could not delete {}", self.database.display()))?;
        }
        Ok(None)
    }
}

/// Opens or creates the contents of the data directory.
pub(crate) async fn open(
    config: &Config,
    min_lease_ttl: i64,
    client: &peer::Client,
) -> anyhow::Result<MemberData> {
    let vfs = Arc::new(if config.unsafe_no_fsync {
        OsVfs::without_sync()
    } else {
        OsVfs::new()
    });
    let paths = DataPaths::of(config);
    for folder in [&config.data_dir, &paths.folder, &paths.snapshot_folder()] {
        files::warn_if_not_private(folder);
    }
    // Check the engine's folder first, because opening the WAL changes the WAL.
    engine::check(&paths.engine()).context("could not open the engine")?;
    check_log_belongs_to_state(&vfs, &paths)?;
    // This fails if an etcd runs on this directory, because etcd locks its database and its WAL.
    let mut etcd_db = find_etcd_state(&paths)?;

    // Inspect an existing WAL, or create one.
    let mut initial_cluster = None;
    let mut pre_3_6_member = None;
    if has_log(&vfs, &paths.log)? {
        let applied = etcd_db.as_ref().map(|etcd_db| etcd_db.applied);
        pre_3_6_member = takeover::inspect(config, &paths, applied, client).await?;
    } else {
        initial_cluster =
            Some(create_member(config, &vfs, &paths, etcd_db.as_ref(), client).await?);
    }

    // Open the WAL at its newest snapshot record. If the state turns out to be older, it is reopened below. For the
    // data of an etcd before 3.6, skip records newer than its database: an interrupted conversion may have added one.
    let max_snapshot_index = pre_3_6_member
        .as_ref()
        .map_or(ANY_SNAPSHOT_INDEX, |old| old.applied);
    let (mut wal, mut recovered) = open_log(config, &vfs, &paths.log, max_snapshot_index)?;
    if let Some(repair) = &recovered.repair {
        warn!(segment = %repair.segment.display(), copy = %repair.copy.display(),
            "cut a torn tail off the log; nothing in it was acknowledged");
    }
    if needs_bootstrap(config, &wal, &recovered) {
        let cluster = match initial_cluster {
            Some(cluster) => cluster,
            None => InitialCluster::find(config, client).await?,
        };
        write_bootstrap_entries(config, &paths.log, &cluster, &mut wal, &mut recovered)?;
        initial_cluster = Some(cluster);
    }

    // The engine's folder belongs to the member that the WAL names.
    let metadata = recovered.metadata;
    let owner = owner(&metadata);
    engine::record_owner(&paths.engine(), &owner).context("could not open the engine")?;
    failpoint::BOOT_AFTER_CLAIM.hit();

    let options = state::Options {
        member_id: metadata.node_id,
        quota_bytes: config.quota_bytes,
        max_learners: config.max_learners,
        min_lease_ttl,
    };
    // Convert the data of an etcd before 3.6. That adds a snapshot record, at which the WAL is reopened.
    if let Some(pre_3_6_member) = pre_3_6_member {
        pre_3_6_member.convert(config, &paths, options, &mut wal)?;
        drop(wal);
        (wal, recovered) = open_log(config, &vfs, &paths.log, ANY_SNAPSHOT_INDEX)?;
        etcd_db = None;
    }

    // Load the newest state, and ensure that the WAL has all entries after it.
    if let Some(etcd_db) = &mut etcd_db {
        etcd_db.is_from_other_wal = is_from_other_wal(&vfs, &paths, &wal, etcd_db.applied)?;
    }
    let engine = Arc::new(open_newest_state(
        &paths,
        &owner,
        etcd_db.as_ref(),
        &recovered,
    )?);
    datadir::complete_state(&engine, options, |index| wal.reader().term(index))?;
    let mut machine = Machine::open(Arc::clone(&engine), options)?;
    let etcd_applied = etcd_db.as_ref().map(|etcd_db| etcd_db.applied.index);
    let recovery = Recovery::find(config)?;
    let unlogged = [
        etcd_applied,
        recovery.as_ref().and_then(Recovery::planned_index),
    ];
    let mut log = align_log_with_state(config, &vfs, &machine, &unlogged, (wal, recovered))?;
    takeover::check_imported_members(&paths, &log.0, log.1.start.mark, &machine.published())?;

    // Forcing has no effect on a cluster that was bootstrapped in this very start.
    let mut ignore_peers_until_index = 0;
    if config.force_new_cluster && initial_cluster.is_none() {
        (machine, log) = continue_alone(config, &vfs, recovery, (&engine, options), machine, log)?;
        ignore_peers_until_index = log.1.hard_state.commit();
    }

    let (wal, recovered) = log;
    let applied = machine.published().applied.index;
    let boot = read_boot_state(&wal, &machine, recovered, applied)?;
    let published = machine.published();
    check_has_members(&paths, applied, &published.members)?;
    Ok(MemberData {
        metadata,
        members: find_peers(config, client, &published.members, initial_cluster).await,
        wal,
        engine,
        machine,
        boot,
        ignore_peers_until_index,
        leftovers: Leftovers::find(&paths, applied),
    })
}

/// Refuses a `--wal-dir` beside a state that came with a log of its own, and has never run with another. The other log
/// would be replayed over a restored state.
fn check_log_belongs_to_state(vfs: &OsVfs, paths: &DataPaths) -> anyhow::Result<()> {
    let inner = paths.folder.join(LOG);
    let is_used = inner.canonicalize().ok() == paths.log.canonicalize().ok();
    ensure!(
        is_used || !has_log(vfs, &inner)? || engine::owner(&paths.engine())?.is_some(),
        "the data directory has a log of its own in {inner}, as after a restore without --wal-dir. Set {outer} aside, and \
         move {inner} there. If {inner} is only left from before the log was moved, delete it instead",
        inner = inner.display(),
        outer = paths.log.display()
    );
    Ok(())
}

/// Finds the IDs of a member without a WAL, and creates its folders and an empty WAL.
async fn create_member(
    config: &Config,
    vfs: &Arc<OsVfs>,
    paths: &DataPaths,
    etcd_db: Option<&EtcdState>,
    client: &peer::Client,
) -> anyhow::Result<InitialCluster> {
    let cluster = InitialCluster::find(config, client).await?;
    create_private_folder(&config.data_dir)?;
    vfs.create_dir(&paths.folder)
        .with_context(|| format!("could not make {}", paths.folder.display()))?;
    create_log(config, vfs, paths, etcd_db, cluster.metadata())?;
    failpoint::BOOT_AFTER_CREATE_LOG.hit();
    Ok(cluster)
}

fn check_has_members(paths: &DataPaths, applied: u64, members: &Members) -> anyhow::Result<()> {
    ensure!(
        applied == 0 || !members.is_empty(),
        "the state in {} has no members: an etcd before 3.6 keeps them elsewhere; upgrade it to \
         3.6 first, and let it run once",
        paths.folder.display()
    );
    Ok(())
}

/// Executes a `force-new` bootstrap record, or else `--force-new-cluster`.
fn continue_alone(
    config: &Config,
    vfs: &Arc<OsVfs>,
    recovery: Option<Recovery>,
    (engine, options): (&Arc<RocksEngine>, state::Options),
    machine: Machine<RocksEngine>,
    (mut wal, mut recovered): OpenLog,
) -> anyhow::Result<(Machine<RocksEngine>, OpenLog)> {
    let paths = DataPaths::of(config);
    let last_term = wal.reader().term(wal.last_index()).unwrap_or_default();
    let local = LocalState {
        own: Member {
            id: options.member_id,
            peer_urls: config.advertise_peer.clone(),
            ..Member::default()
        },
        is_removed: machine.published().members.is_removed(options.member_id),
        conf_state: &machine.conf_state(),
        applied: machine.published().applied.index,
        hard_state: raise_to_log_term(recovered.hard_state, last_term),
    };

    let Some(mut recovery) = recovery else {
        if force_new_cluster::rewrite_wal_as_only_member(&mut wal, &local)? {
            drop(wal);
            (wal, recovered) = open_log(config, vfs, &paths.log, local.applied)?;
        }
        return Ok((machine, (wal, recovered)));
    };
    recovery.change_state(&paths, (engine, machine), &wal, &local)?;
    let machine = Machine::open(Arc::clone(engine), options)?;
    let unlogged = [recovery.planned_index()];
    let log = align_log_with_state(config, vfs, &machine, &unlogged, (wal, recovered))?;
    Ok((machine, log))
}

/// The members to connect to at the start: those in the state, or the initial ones while the state has none.
async fn find_peers(
    config: &Config,
    client: &peer::Client,
    stored: &Members,
    initial_cluster: Option<InitialCluster>,
) -> Vec<Member> {
    if !stored.is_empty() {
        return stored.iter().cloned().collect();
    }
    match initial_cluster {
        Some(cluster) => cluster.members,
        // This member has applied no entry yet, so it must ask the existing members for their IDs. If none responds,
        // they can still connect to this member.
        None if config.join => match InitialCluster::join(config, client).await {
            Ok(cluster) => cluster.members,
            Err(error) => {
                warn!(
                    error = format_error(&error),
                    "could not get the member list from peers; continuing with the local log"
                );
                Vec::new()
            }
        },
        None => InitialCluster::from_config(config).members,
    }
}

/// Ensures that the WAL has no gap after the last applied entry, and reopens it if needed. The WAL passed in was opened
/// at its newest snapshot record. `unlogged` has the indexes at which the state may be ahead of the WAL.
fn align_log_with_state(
    config: &Config,
    vfs: &Arc<OsVfs>,
    machine: &Machine<RocksEngine>,
    unlogged: &[Option<u64>],
    (mut wal, mut recovered): OpenLog,
) -> anyhow::Result<OpenLog> {
    let paths = &DataPaths::of(config);
    let log = &paths.log;
    let applied = machine.published().applied.index;
    if applied < recovered.start.mark.index {
        // The snapshot of that record was never installed. Reopen the WAL at an earlier record, if it has one.
        drop(wal);
        (wal, recovered) = open_log(config, vfs, log, applied).with_context(|| {
            Damaged(format!(
                "the engine in {} ends at entry {applied}, and the log begins behind it: parts of \
                 this member's data are missing. {REPLACE_ADVICE}",
                paths.engine().display()
            ))
        })?;
    }

    // etcd crashed after it had applied entries that its WAL did not have yet, or a recovery has changed the state.
    if applied > wal.last_index() && unlogged.contains(&Some(applied)) {
        restart_wal_at_applied_index(&mut wal, paths, machine, recovered.hard_state)?;
        drop(wal);
        (wal, recovered) = open_log(config, vfs, log, applied)?;
    }

    let last_index = wal.last_index();
    ensure!(
        applied <= last_index,
        Damaged(format!(
            "the engine in {} holds entry {applied}, but the log in {} ends at {last_index}: parts of \
             the log are missing. {REPLACE_ADVICE}",
            paths.engine().display(),
            log.display()
        ))
    );
    Ok((wal, recovered))
}

/// Restarts the WAL at the applied index, when the state is ahead of it. A received snapshot has the same effect.
///
/// etcd applies committed entries while it writes them to its WAL, so a crash can leave them only in its database. It
/// has acknowledged neither those entries nor later ones to its peers. If this start fails, etcd can still use the
/// restarted WAL.
fn restart_wal_at_applied_index(
    wal: &mut Wal<OsVfs>,
    paths: &DataPaths,
    machine: &Machine<RocksEngine>,
    hard_state: HardState,
) -> anyhow::Result<()> {
    let published = machine.published();
    let Applied { index, term } = published.applied;
    warn!(
        applied = index,
        "last-index" = wal.last_index(),
        "the state is ahead of the log; restarting the log after the applied index"
    );

    let mark = SnapshotMark { index, term };
    // Write the .snap file first. etcd needs one for each snapshot record in the WAL, but tolerates an extra file.
    create_private_folder(&paths.snapshot_folder())?;
    datadir::write_snap(&published, &paths.snapshot_folder())?;
    sync_folder(&paths.snapshot_folder())?;
    let hard_state = raise_to_log_term(hard_state, term);
    wal.restart_at(mark, machine.conf_state(), &hard_state)
        .context("could not restart the log after the applied index")
}

/// The state in the database that an etcd left.
struct EtcdState {
    file: PathBuf,
    applied: Applied,
    /// Whether it was built from another WAL than this member's, and so holds another cluster's data.
    is_from_other_wal: bool,
}

/// Finds the state in the database that an etcd left. `None` if there is no database, or it can be ignored. For
/// example, an etcd that is started on Cairn's data fails, but leaves a database without a state.
///
/// # Errors
/// When an etcd runs on this directory, or the file is damaged and the member has no engine.
fn find_etcd_state(paths: &DataPaths) -> anyhow::Result<Option<EtcdState>> {
    let file = paths.database();
    if !paths.has_database() {
        return Ok(None);
    }
    match database::inspect_etcd(&file)? {
        database::EtcdDatabase::State(applied) => Ok(Some(EtcdState {
            file,
            applied,
            is_from_other_wal: false,
        })),
        database::EtcdDatabase::Nothing(why) => {
            warn!(file = %file.display(), why, "ignoring a database of etcd that holds no state");
            Ok(None)
        }
        // The member's own engine can replace the damaged file: everything that etcd acknowledged is in the WAL, and
        // the start checks that the WAL continues the engine.
        database::EtcdDatabase::Damaged(error) if paths.engines().exists() => {
            warn!(file = %file.display(), error = format_error(&error),
                "ignoring a damaged database of etcd; this member has a state of its own");
            Ok(None)
        }
        database::EtcdDatabase::Damaged(error) => {
            Err(error).with_context(|| format!("could not read etcd's database {}", file.display()))
        }
    }
}

/// Whether a database that ends with `applied` was built from another WAL than this member's. That happens if an etcd
/// is started without the member's `--wal-dir`: it finds no WAL, and bootstraps a new cluster in the data directory.
fn is_from_other_wal(
    vfs: &OsVfs,
    paths: &DataPaths,
    wal: &Wal<OsVfs>,
    applied: Applied,
) -> anyhow::Result<bool> {
    let default_log = paths.folder.join(LOG);
    let term_in_log = wal.reader().term(applied.index);
    // etcd before 3.5 does not store the term, which then reads as 0.
    let has_other_term = applied.term > 0 && term_in_log.is_some_and(|term| term != applied.term);
    Ok(has_other_term || (default_log != paths.log && has_log(vfs, &default_log)?))
}

/// Opens or builds the engine with the newest local state. The candidates are the member's own engine, the database
/// that etcd left, and the received snapshot at which the WAL begins.
fn open_newest_state(
    paths: &DataPaths,
    owner: &str,
    etcd_db: Option<&EtcdState>,
    recovered: &wal::Recovered,
) -> anyhow::Result<RocksEngine> {
    let engines = paths.engines();
    let own_engine = if engines.exists() {
        let engine = engines.open()?;
        let applied = state::persisted(&engine)?.map_or(0, |state| state.applied.index);
        Some((engine, applied))
    } else {
        None
    };
    let own_applied = own_engine.as_ref().map_or(0, |(_, applied)| *applied);

    // Ignore a database from another WAL if the member has its own engine, and its WAL has all entries after that.
    let wal_has_gap_after_engine = own_applied < recovered.oldest_start_index;
    let etcd_db = etcd_db.filter(|etcd_db| {
let is_needed = !etcd_db.is_from_other_wal || wal_has_gap_after_engine || own_engine.is_none();
        if !is_needed {
            warn!(file = %etcd_db.file.display(), "ignoring a database of etcd that belongs to another log");
        }
        is_needed
    });
    let etcd_applied = etcd_db.map_or(0, |etcd_db| etcd_db.applied.index);

    let folder = paths.snapshot_folder();
    let received = received::list_received(&folder)
        .with_context(|| format!("could not list {}", folder.display()))?
        .into_iter()
        .find(|(index, _)| *index == recovered.start.mark.index);

    match (own_engine, received, etcd_db) {
        // The received snapshot is the newest state: its installation was interrupted.
        (own_engine, Some((index, file)), _) if index > own_applied.max(etcd_applied) => {
            drop(own_engine);
            info!(index, file = %file.display(), "installing a snapshot that was received");
            let source = Source::open(&file)?;
            if wal_has_gap_after_engine {
                // The old engine could never catch up, so it is deleted.
                engines.clear_and_import(&source)
            } else {
                engines.import(&source)
            }
        }
        // etcd's database is the newest state, or the only one.
        (mut own_engine, _, Some(etcd_db))
            if etcd_applied > own_applied || own_engine.is_none() =>
        {
            // Close the old engine and move it aside. Its new, empty folder needs the owner again.
            if own_engine.take().is_some() {
                rename_superseded(&paths.engine())?;
                engine::record_owner(&paths.engine(), owner)?;
            }
            info!(index = etcd_applied, file = %etcd_db.file.display(), "taking over a database of etcd");
            engines.import(&Source::open(&etcd_db.file)?)
        }
        // The member's own engine is the newest state. A new member gets an empty one.
        (Some((engine, _)), ..) => Ok(engine),
        (None, ..) => engines.open(),
    }
}

/// Durably renames superseded data to an unused name, so that it is kept.
fn rename_superseded(path: &Path) -> anyhow::Result<()> {
    let mut new_path = path.with_extension(SUPERSEDED);
    for number in 2.. {
        if !new_path.exists() {
            break;
        }
        new_path = path.with_extension(format!("{number}.{SUPERSEDED}"));
    }
    let folder = path.parent().unwrap_or(path);
    failpoint::TAKEOVER_BEFORE_ASIDE.hit();
    std::fs::rename(path, &new_path)
        .inspect(|()| failpoint::TAKEOVER_BEFORE_DIR_SYNC.hit())
        .and_then(|()| sync_folder(folder))
        .with_context(|| format!("could not rename the superseded {}", path.display()))?;
    info!(to = %new_path.display(), "renamed superseded data");
    Ok(())
}

/// Collects what raft needs to start from the WAL and the state.
fn read_boot_state(
    wal: &Wal<OsVfs>,
    machine: &Machine<RocksEngine>,
    recovered: wal::Recovered,
    applied: u64,
) -> anyhow::Result<Boot> {
    let (first_index, last_index) = (wal.first_index(), wal.last_index());
    let reader = wal.reader();
    // Raft also needs the term of the entry before the first one. Indexes begin at 1.
    let first_with_term = first_index.saturating_sub(1).max(1);
    let terms = consensus::term_runs(first_with_term, last_index, |index| reader.term(index));
    let last_term = reader.term(last_index).unwrap_or_default();
    Ok(Boot {
        hard_state: raise_to_log_term(recovered.hard_state, last_term),
        conf_state: machine.conf_state(),
        applied,
        entries: recovered.entries,
        first_index,
        last_index,
        last_term,
        terms: terms.context("the log has entries without a term")?,
    })
}

/// Raises the term of the hard state to that of the last entry.
///
/// Entries and their hard state are one write, and a power cut may lose the hard state but keep the entries. They may
/// then have a later term than the stored state. A vote is sent only after that write is durable, so no vote was sent
/// in that term. It is safe to begin the term without a vote.
fn raise_to_log_term(mut state: HardState, last_term: u64) -> HardState {
    if state.term.unwrap_or_default() < last_term {
        warn!(
            term = last_term,
            "the log lacks the hard state of its last entries; continuing in their term"
        );
        state.term = Some(last_term);
        state.vote = Some(0);
    }
    state
}

/// Creates an empty WAL. Refuses if the data directory already has a state, because its WAL must then be elsewhere.
fn create_log(
    config: &Config,
    vfs: &Arc<OsVfs>,
    paths: &DataPaths,
    etcd_db: Option<&EtcdState>,
    metadata: Metadata,
) -> anyhow::Result<()> {
    let (folder, log) = (&paths.folder, &paths.log);
    ensure!(
        !paths.engine().exists(),
        "{} holds an engine, but there is no log in {}: give --wal-dir as before, or delete the \
         data directory if its data is not needed",
        folder.display(),
        log.display()
    );

    if let Some(parent) = log.parent() {
        vfs.create_dir(parent)
            .with_context(|| format!("could not make {}", parent.display()))?;
        ensure!(
            !is_mount_point(log, parent),
            "{} is a mount point, which a new log cannot take the place of: give a folder in it as \
             --wal-dir",
            log.display()
        );
    }

    ensure!(
        etcd_db.is_none(),
        "{} is a database of etcd, but there is no log in {}: give --wal-dir as that etcd had it, \
         or make a data directory of the database with 'etcdutl snapshot restore'",
        paths.database().display(),
        log.display()
    );

    let created = Wal::create(Arc::clone(vfs), log, metadata, log_options(config));
    created.with_context(|| format!("could not make the log {}", log.display()))?;
    Ok(())
}

fn is_mount_point(folder: &Path, parent: &Path) -> bool {
    let device = |path: &Path| std::fs::metadata(path).map(|found| found.dev()).ok();
    device(folder).is_some_and(|folder_device| device(parent) != Some(folder_device))
}

fn log_options(config: &Config) -> wal::Options {
    wal::Options {
        segment_bytes: datadir::segment_bytes(config),
        ..wal::Options::default()
    }
}

/// Opens the WAL at its newest snapshot record with an index of at most `max_snapshot_index`.
fn open_log(
    config: &Config,
    vfs: &Arc<OsVfs>,
    log: &Path,
    max_snapshot_index: u64,
) -> anyhow::Result<OpenLog> {
    Wal::open(
        Arc::clone(vfs),
        log,
        max_snapshot_index,
        log_options(config),
    )
    .with_context(|| format!("could not open the log {}", log.display()))
}

/// Whether the member's bootstrap must be done, or repeated with the same ID.
///
/// A crash between creating the WAL and its first append leaves it empty. A crash during the bootstrap leaves a WAL
/// without a hard state, which every later append would have written. After a power cut it may hold some of the
/// bootstrap entries. A joining member writes none of those, so only an empty WAL counts for it.
fn needs_bootstrap(config: &Config, wal: &Wal<OsVfs>, recovered: &wal::Recovered) -> bool {
    recovered.hard_state == HardState::default() && (!config.join || wal.last_index() == 0)
}

/// Writes the bootstrap entries to a WAL that [`needs_bootstrap`]. A joining member writes none.
fn write_bootstrap_entries(
    config: &Config,
    log: &Path,
    cluster: &InitialCluster,
    wal: &mut Wal<OsVfs>,
    recovered: &mut wal::Recovered,
) -> anyhow::Result<()> {
    ensure!(
        recovered.metadata == cluster.metadata(),
        "the log in {} was made for another member or cluster: give the --initial-cluster and \
         --initial-cluster-token that it was made with, or delete the data directory",
        log.display()
    );
    if config.join {
        return Ok(());
    }

    let (entries, hard_state) = bootstrap_entries(&cluster.members);
    let sync = true;
    wal.append(&entries, Some(&hard_state), sync)
        .context("could not write the founding entries")?;
    failpoint::BOOT_AFTER_FOUND.hit();
    recovered.entries = entries;
    recovered.hard_state = hard_state;
    info!(member = %format_args!("{:x}", cluster.member_id),
        cluster = %format_args!("{:x}", cluster.cluster_id), "founded a cluster");
    Ok(())
}

/// The first entries of a new cluster's log. They are identical on all members, so they count as committed.
fn bootstrap_entries(members: &[Member]) -> (Vec<Entry>, HardState) {
    let changes = members::bootstrap_changes(members);
    let count = changes.len() as u64;
    let entries = changes.iter().zip(1..).map(|(change, index)| Entry {
        r#type: Some(EntryType::EntryConfChange as i32),
        term: Some(BOOTSTRAP_TERM),
        index: Some(index),
        data: Some(change.encode_to_vec().into()),
    });
    let hard_state = HardState {
        term: Some(BOOTSTRAP_TERM),
        vote: Some(0),
        commit: Some(count),
    };
    (entries.collect(), hard_state)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// The configuration of member `a` in a new cluster of two members.
    fn config(folder: &Path) -> Config {
        let args = [
            format!("--data-dir={}", folder.display()),
            "--name=a".to_owned(),
            "--initial-advertise-peer-urls=http://127.0.0.1:1".to_owned(),
            "--initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2".to_owned(),
        ];
        let parsed = config::parse(args.into_iter(), std::iter::empty(), |_| {
            unreachable!("no file is named")
        });
        match parsed {
            Ok(config::Command::Run(config)) => *config,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn lost_hard_state_raises_term_without_vote() {
        let hard_state = |term, vote| HardState {
            term: Some(term),
            vote: Some(vote),
            commit: Some(5),
        };
        // The stored term is 2, with a vote for member 7. An entry of term 3 raises the term and clears the vote.
        assert_eq!(raise_to_log_term(hard_state(2, 7), 3), hard_state(3, 0));
        // Entries up to the stored term change nothing.
        for last_term in [0, 1, 2] {
            assert_eq!(
                raise_to_log_term(hard_state(2, 7), last_term),
                hard_state(2, 7)
            );
        }
    }

    /// The bootstrap entries and their hard state are one write. A power cut can keep a part of it.
    #[test]
    fn torn_bootstrap_is_repeated() {
        let folder = tempfile::tempdir().unwrap();
        let config = config(folder.path());
        let cluster = InitialCluster::from_config(&config);
        let (entries, hard_state) = bootstrap_entries(&cluster.members);
        assert_eq!(entries.len(), 2);

        // The power cut leaves none, some or all of the entries, and never the hard state.
        for written_count in 0..=entries.len() {
            let vfs = Arc::new(OsVfs::new());
            let log = folder.path().join(format!("wal{written_count}"));
            let options = wal::Options::default();
            Wal::create(Arc::clone(&vfs), &log, cluster.metadata(), options)
                .unwrap()
                .append(&entries[..written_count], None, true)
                .unwrap();
            // The first start repeats the bootstrap, and the second one finds it complete.
            for _ in 0..2 {
                let (mut wal, mut recovered) =
                    open_log(&config, &vfs, &log, ANY_SNAPSHOT_INDEX).unwrap();
                if needs_bootstrap(&config, &wal, &recovered) {
                    write_bootstrap_entries(&config, &log, &cluster, &mut wal, &mut recovered)
                        .unwrap();
                }
                assert_eq!(wal.last_index(), 2);
                assert_eq!(
                    (&recovered.entries, recovered.hard_state),
                    (&entries, hard_state)
                );
            }
        }
    }
}
