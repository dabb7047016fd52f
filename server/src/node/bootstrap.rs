//! From a data directory to a node that can start: a new one is founded, an old one is continued,
//! and one that belongs to somebody else is refused unchanged.

use std::{
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, ensure};
use config::Config;
use consensus::Boot;
use engine::RocksEngine;
use prost::Message;
use proto::raftpb::{Entry, EntryType, HardState};
use state::{Applied, Machine, Member, members};
use tracing::{info, warn};
use wal::{Metadata, OsVfs, SnapshotMark, Vfs, Wal};

use super::{
    forced::{self, Left},
    founding::Founding,
    snapshots,
};
use crate::{
    database::{self, Engines, Source},
    export,
    failure::{self, Damaged},
    files,
};

/// Below the data directory, as etcd has it.
const MEMBER: &str = "member";
const LOG: &str = "wal";
const ENGINE: &str = "engine";
/// Where an etcd keeps its database, and a member what comes from others.
const SNAPSHOTS: &str = "snap";
/// etcd's database.
const DATABASE: &str = "db";
/// The end of the name of what is kept and not used any more.
const ASIDE: &str = "superseded";
/// What to do about data that cannot be completed.
const REPLACE: &str = "Put the data back as it was, or remove this member from the cluster, \
                       delete its data directory and add it again";
/// The term of the entries that found a cluster.
const FOUNDING_TERM: u64 = 1;

/// A node's parts before it runs.
pub(crate) struct Parts {
    pub metadata: Metadata,
    /// Members to talk with from the start; the log brings what has changed since.
    pub members: Vec<Member>,
    pub wal: Wal<OsVfs>,
    pub engine: Arc<RocksEngine>,
    pub engines: Engines,
    /// Where snapshots of other members are kept.
    pub snapshot_folder: PathBuf,
    pub machine: Machine<RocksEngine>,
    pub boot: Boot,
    /// The entry by which the last of the others leaves a cluster that was forced to be new; 0 for any other.
    pub alone_from: u64,
    pub remains: Remains,
}

/// What the start has taken over and needs no more. It stays as long as something can refuse the start: an
/// etcd that left it could not go on without it.
pub(crate) struct Remains {
    /// etcd's database.
    database: Option<PathBuf>,
    /// Where the databases are that came from other members.
    snapshots: PathBuf,
    /// The last entry in the state.
    applied: u64,
}

impl Remains {
    /// Puts etcd's database aside, so that no etcd goes back to it, and removes those that came from other
    /// members and are in the state.
    ///
    /// # Errors
    /// The disk's.
    pub fn clear(&self) -> anyhow::Result<()> {
        if let Some(database) = &self.database {
            put_aside(database)?;
        }
        // The engine's lock is held: nobody else writes there.
        snapshots::remove_parts(&self.snapshots)
            .and_then(|()| snapshots::sweep(&self.snapshots, self.applied))
            .with_context(|| format!("could not clean {}", self.snapshots.display()))
    }
}

/// Where the parts of a data directory are.
pub(crate) struct Places {
    /// Of this member, below the data directory.
    pub folder: PathBuf,
    /// The log.
    pub log: PathBuf,
}

impl Places {
    pub fn of(config: &Config) -> Self {
        Self {
            folder: config.data_dir.join(MEMBER),
            log: log_folder(config),
        }
    }

    /// What is this member's, besides the log if that lies elsewhere.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Where the engines are.
    pub fn engines(&self) -> Engines {
        Engines::new(self.engine())
    }

    /// The folder that they lie in.
    pub fn engine(&self) -> PathBuf {
        self.folder.join(ENGINE)
    }

    /// Where an etcd keeps its database, and a member what comes from others.
    pub fn snapshots(&self) -> PathBuf {
        self.folder.join(SNAPSHOTS)
    }

    /// Where an etcd's database is, if it left one.
    pub fn database(&self) -> PathBuf {
        self.snapshots().join(DATABASE)
    }
}

/// Opens or makes what is in the data directory.
pub(crate) async fn open(
    config: &Config,
    min_lease_ttl: i64,
    client: &peer::Client,
) -> anyhow::Result<Parts> {
    let vfs = Arc::new(if config.unsafe_no_fsync {
        OsVfs::without_sync()
    } else {
        OsVfs::new()
    });
    let places = Places::of(config);
    let (folder, log) = (&places.folder, &places.log);
    for folder in [&config.data_dir, folder, &places.snapshots()] {
        files::warn_of_access(folder);
    }
    // Before the log is opened, which changes it.
    engine::check(&places.engine()).context("could not open the engine")?;
    let mut founding = None;
    // Fails if an etcd runs on this directory: it locks its database, and its log as well.
    let mut left = left_by_etcd(&places)?;
    if !has_log(&vfs, log)? {
        let new = Founding::find(config, client).await?;
        make_private(&config.data_dir)?;
        vfs.create_dir(folder)
            .with_context(|| format!("could not make {}", folder.display()))?;
        create_log(config, &vfs, &places, left.as_ref(), new.metadata())?;
        failpoint::BOOT_AFTER_CREATE_LOG.hit();
        founding = Some(new);
    }
    // The newest record of a snapshot is where the log begins, if there is the state for it.
    let (mut wal, mut recovered) = open_log(config, &vfs, log, u64::MAX)?;
    if let Some(repair) = &recovered.repair {
        warn!(segment = %repair.segment.display(), copy = %repair.copy.display(),
            "cut a torn tail off the log; nothing in it was acknowledged");
    }
    if is_unfounded(config, &wal, &recovered) {
        let new = match founding {
            Some(new) => new,
            None => Founding::find(config, client).await?,
        };
        found(config, log, &new, &mut wal, &mut recovered)?;
        founding = Some(new);
    }
    let metadata = recovered.metadata;
    let owner = owner(&metadata);
    engine::claim(&places.engine(), &owner).context("could not open the engine")?;
    failpoint::BOOT_AFTER_CLAIM.hit();
    if let Some(left) = &mut left {
        left.is_of_other_log = is_of_other_log(&vfs, &places, &wal, left.applied)?;
    }
    let engine = Arc::new(newest_state(&places, &owner, left.as_ref(), &recovered)?);
    let machine = Machine::open(
        Arc::clone(&engine),
        state::Options {
            member_id: metadata.node_id,
            quota_bytes: config.quota_bytes,
            max_learners: config.max_learners,
            min_lease_ttl,
        },
    )?;
    let applied = machine.published().applied.index;
    let opened = (wal, recovered);
    let end_of_etcd = left.as_ref().map(|left| left.applied.index);
    let (mut wal, mut recovered) = continued(config, &vfs, &places, &machine, end_of_etcd, opened)?;
    let mut alone_from = 0;
    // A cluster that is founded just now has lost nothing.
    if config.force_new_cluster && founding.is_none() {
        let left = Left {
            own: Member {
                id: metadata.node_id,
                peer_urls: config.advertise_peer.clone(),
                ..Member::default()
            },
            removed: machine.published().members.is_removed(metadata.node_id),
            conf_state: &machine.conf_state(),
            applied,
            hard_state: in_the_term_of_the_log(
                recovered.hard_state,
                wal.reader().term(wal.last_index()).unwrap_or_default(),
            ),
            keeps_all: config.guard.is_some(),
        };
        if forced::restart_alone(&mut wal, &left)? {
            drop(wal);
            (wal, recovered) = open_log(config, &vfs, log, applied)?;
        }
        alone_from = recovered.hard_state.commit();
    }
    let boot = boot(&wal, &machine, recovered, applied)?;
    let published = machine.published();
    ensure!(
        applied == 0 || !published.members.is_empty(),
        "the state in {} has no members: an etcd before 3.6 keeps them elsewhere; upgrade it to \
         3.6 first, and let it run once",
        folder.display()
    );
    let members = match (published.members.is_empty(), founding) {
        (false, _) => published.members.iter().cloned().collect(),
        (true, Some(founding)) => founding.members,
        // Nothing is applied yet of a log that others wrote, and only they know their IDs. Should
        // none of them answer they still find this member, by its URLs.
        (true, None) if config.join => match Founding::join(config, client).await {
            Ok(founding) => founding.members,
            Err(error) => {
                warn!(error = failure::told(&error), "going on by the log alone");
                Vec::new()
            }
        },
        (true, None) => Founding::of(config).members,
    };
    Ok(Parts {
        metadata,
        members,
        wal,
        engine,
        engines: places.engines(),
        snapshot_folder: places.snapshots(),
        machine,
        boot,
        alone_from,
        remains: Remains {
            database: Some(places.database()).filter(|database| database.exists()),
            snapshots: places.snapshots(),
            applied,
        },
    })
}

/// The log, which was opened for the newest state that it knows, as one that continues the state of
/// `machine`. `end_of_etcd` is the last entry in the database that an etcd left.
fn continued(
    config: &Config,
    vfs: &Arc<OsVfs>,
    places: &Places,
    machine: &Machine<RocksEngine>,
    end_of_etcd: Option<u64>,
    (mut wal, mut recovered): (Wal<OsVfs>, wal::Recovered),
) -> anyhow::Result<(Wal<OsVfs>, wal::Recovered)> {
    let (log, applied) = (&places.log, machine.published().applied.index);
    if applied < recovered.start.mark.index {
        // A snapshot that never came to be the state; the log may reach further back.
        drop(wal);
        (wal, recovered) = open_log(config, vfs, log, applied).with_context(|| {
            Damaged(format!(
                "the engine in {} ends at entry {applied}, and the log begins behind it: parts of \
                 this member's data are missing. {REPLACE}",
                places.engine().display()
            ))
        })?;
    }
    if applied > wal.last_index() && end_of_etcd == Some(applied) {
        begin_behind(&mut wal, places, machine, recovered.hard_state)?;
        drop(wal);
        (wal, recovered) = open_log(config, vfs, log, applied)?;
    }
    let last = wal.last_index();
    ensure!(
        applied <= last,
        Damaged(format!(
            "the engine in {} holds entry {applied}, but the log in {} ends at {last}: parts of \
             the log are missing. {REPLACE}",
            places.engine().display(),
            log.display()
        ))
    );
    Ok((wal, recovered))
}

/// Has the log begin anew behind a state that an etcd left ahead of it, as behind a snapshot of another
/// member. etcd applies committed entries while it writes them to its log, so a crash can leave them in its
/// database alone; it has acknowledged neither them nor any behind them to others. etcd, too, can go on from
/// such a log, and should the start be refused it may have to.
fn begin_behind(
    wal: &mut Wal<OsVfs>,
    places: &Places,
    machine: &Machine<RocksEngine>,
    hard_state: HardState,
) -> anyhow::Result<()> {
    let published = machine.published();
    let Applied { index, term } = published.applied;
    warn!(
        applied = index,
        "last-index" = wal.last_index(),
        "etcd ended before its log had all that it had applied; the log begins anew behind that"
    );
    let mark = SnapshotMark { index, term };
    // The file before the record: etcd looks for a file for each record, not the other way round.
    export::write_snap(&published, &places.snapshots())?;
    sync_folder(&places.snapshots())?;
    let hard_state = in_the_term_of_the_log(hard_state, term);
    wal.restart_at(mark, machine.conf_state(), &hard_state)
        .context("could not begin the log anew")
}

/// The state in the database that an etcd left.
struct LeftByEtcd {
    file: PathBuf,
    applied: Applied,
    /// Whether it belongs to another log than this member's.
    is_of_other_log: bool,
}

/// Finds the state in the database that an etcd left. `None` if there is no database, or it can be ignored: an etcd that
/// is started on Cairn's data creates one before it fails.
///
/// # Errors
/// When an etcd runs on this directory, or the file is damaged and the member has no engine.
fn left_by_etcd(places: &Places) -> anyhow::Result<Option<LeftByEtcd>> {
    let file = places.database();
    if !file.exists() {
        return Ok(None);
    }
    match database::left(&file)? {
        database::Left::State(applied) => Ok(Some(LeftByEtcd {
            file,
            applied,
            is_of_other_log: false,
        })),
        database::Left::Nothing(why) => {
            warn!(file = %file.display(), why, "ignoring a database of etcd that holds no state");
            Ok(None)
        }
        // Everything that the etcd acknowledged is in the log, and the start checks that the log continues the engine.
        database::Left::Damaged(error) if places.engines().exists() => {
            warn!(file = %file.display(), error = failure::told(&error),
                "ignoring a damaged database of etcd; this member has a state of its own");
            Ok(None)
        }
        database::Left::Damaged(error) => {
            Err(error).with_context(|| format!("could not read etcd's database {}", file.display()))
        }
    }
}

/// Whether a state that ends with `applied` belongs to another log than this member's. An etcd that is started without
/// the member's `--wal-dir` finds no log and founds a new cluster in the data directory.
fn is_of_other_log(
    vfs: &OsVfs,
    places: &Places,
    wal: &Wal<OsVfs>,
    applied: Applied,
) -> anyhow::Result<bool> {
    let usual = places.folder.join(LOG);
    let differs = wal
        .reader()
        .term(applied.index)
        .is_some_and(|term| term != applied.term);
    // etcd before 3.5 does not store the term.
    Ok((differs && applied.term > 0) || (usual != places.log && has_log(vfs, &usual)?))
}

/// Whose an engine is, in the words that lie beside it.
pub(crate) fn owner(metadata: &Metadata) -> String {
    format!(
        "member {:x} of cluster {:x}",
        metadata.node_id, metadata.cluster_id
    )
}

/// The engine with the newest state that lies here: its own, or one made of the database that an
/// etcd left, or of one that came with the snapshot that the log begins behind.
fn newest_state(
    places: &Places,
    owner: &str,
    left: Option<&LeftByEtcd>,
    log: &wal::Recovered,
) -> anyhow::Result<RocksEngine> {
    let engines = places.engines();
    let own = if engines.exists() {
        let engine = engines.open()?;
        let applied = state::persisted(&engine)?.map_or(0, |state| state.applied.index);
        Some((engine, applied))
    } else {
        None
    };
    let own_applied = own.as_ref().map_or(0, |(_, applied)| *applied);
    // Ignoring it loses nothing if the log continues the engine.
    let left = left.filter(|left| {
        let is_needed = !left.is_of_other_log || own_applied < log.continues || own.is_none();
        if !is_needed {
            warn!(file = %left.file.display(), "ignoring a database of etcd that belongs to another log");
        }
        is_needed
    });
    let left_applied = left.map_or(0, |left| left.applied.index);
    let folder = places.snapshots();
    let received = snapshots::received(&folder)
        .with_context(|| format!("could not look into {}", folder.display()))?
        .into_iter()
        .find(|(index, _)| *index == log.start.mark.index);
    match (own, received, left) {
        (own, Some((index, file)), _) if index > own_applied.max(left_applied) => {
            drop(own);
            info!(index, file = %file.display(), "installing a snapshot that was received");
            let source = Source::open(&file)?;
            if own_applied < log.continues {
                engines.import_alone(&source)
            } else {
                engines.import(&source)
            }
        }
        (mut own, _, Some(left)) if left_applied > own_applied || own.is_none() => {
            if own.take().is_some() {
                put_aside(&places.engine())?;
                engine::claim(&places.engine(), owner)?;
            }
            info!(index = left_applied, file = %left.file.display(), "taking over a database of etcd");
            engines.import(&Source::open(&left.file)?)
        }
        (Some((engine, _)), ..) => Ok(engine),
        (None, ..) => engines.open(),
    }
}

/// Renames what is not used any more, durably, to a name that is free, and keeps it.
fn put_aside(path: &Path) -> anyhow::Result<()> {
    let mut aside = path.with_extension(ASIDE);
    for number in 2.. {
        if !aside.exists() {
            break;
        }
        aside = path.with_extension(format!("{number}.{ASIDE}"));
    }
    let folder = path.parent().unwrap_or(path);
    failpoint::TAKEOVER_BEFORE_ASIDE.hit();
    std::fs::rename(path, &aside)
        .inspect(|()| failpoint::TAKEOVER_BEFORE_DIR_SYNC.hit())
        .and_then(|()| sync_folder(folder))
        .with_context(|| format!("could not put {} aside", path.display()))?;
    info!(to = %aside.display(), "put older data aside");
    Ok(())
}

fn boot(
    wal: &Wal<OsVfs>,
    machine: &Machine<RocksEngine>,
    recovered: wal::Recovered,
    applied: u64,
) -> anyhow::Result<Boot> {
    let (first_index, last_index) = (wal.first_index(), wal.last_index());
    let reader = wal.reader();
    // Raft looks at the term of the entry before the first one, too.
    let known = first_index.saturating_sub(1).max(1);
    let terms = consensus::term_runs(known, last_index, |index| reader.term(index));
    let last_term = reader.term(last_index).unwrap_or_default();
    Ok(Boot {
        hard_state: in_the_term_of_the_log(recovered.hard_state, last_term),
        conf_state: machine.conf_state(),
        applied,
        entries: recovered.entries,
        first_index,
        last_index,
        last_term,
        terms: terms.context("the log has entries without a term")?,
    })
}

/// The state to begin with. Entries and the state that belongs to them are one write, of which a
/// power cut can keep the entries alone: they may be of a later term than the state before them.
/// Nobody was told of a vote in that term, since that needs the write to be durable; so none is
/// taken back by beginning the term without one.
fn in_the_term_of_the_log(mut state: HardState, last_term: u64) -> HardState {
    if state.term.unwrap_or_default() < last_term {
        warn!(
            term = last_term,
            "the log ends before the state that belongs to its last entries; going on in their term"
        );
        state.term = Some(last_term);
        state.vote = Some(0);
    }
    state
}

/// Whether the data directory holds a member's data: a log.
///
/// # Errors
/// A folder that cannot be read, which must not pass for an empty one.
pub(crate) fn has_data(config: &Config) -> anyhow::Result<bool> {
    has_log(&OsVfs::new(), &log_folder(config))
}

fn log_folder(config: &Config) -> PathBuf {
    let beside = || config.data_dir.join(MEMBER).join(LOG);
    config.wal_dir.clone().unwrap_or_else(beside)
}

fn has_log(vfs: &OsVfs, log: &Path) -> anyhow::Result<bool> {
    match vfs.list(log) {
        Ok(names) => Ok(names.iter().any(|name| name.ends_with(".wal"))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).with_context(|| {
            format!(
                "could not read the log's folder {}; it must be one, and this user's",
                log.display()
            )
        }),
    }
}

fn create_log(
    config: &Config,
    vfs: &Arc<OsVfs>,
    places: &Places,
    left: Option<&LeftByEtcd>,
    metadata: Metadata,
) -> anyhow::Result<()> {
    let (folder, log) = (&places.folder, &places.log);
    ensure!(
        !places.engine().exists(),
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
        left.is_none(),
        "{} is a database of etcd, but there is no log in {}: give --wal-dir as that etcd had it, \
         or make a data directory of the database with 'etcdutl snapshot restore'",
        places.database().display(),
        log.display()
    );
    let created = Wal::create(Arc::clone(vfs), log, metadata, log_options(config));
    created.with_context(|| format!("could not make the log {}", log.display()))?;
    Ok(())
}

fn is_mount_point(folder: &Path, parent: &Path) -> bool {
    let device = |path: &Path| std::fs::metadata(path).map(|found| found.dev()).ok();
    device(folder).is_some_and(|own| device(parent) != Some(own))
}

fn log_options(config: &Config) -> wal::Options {
    wal::Options {
        segment_bytes: config.wal_segment_bytes,
        ..wal::Options::default()
    }
}

fn open_log(
    config: &Config,
    vfs: &Arc<OsVfs>,
    log: &Path,
    at_most: u64,
) -> anyhow::Result<(Wal<OsVfs>, wal::Recovered)> {
    Wal::open(Arc::clone(vfs), log, at_most, log_options(config))
        .with_context(|| format!("could not open the log {}", log.display()))
}

/// Whether the member has yet to begin, as the same one. A crash between making the log and its
/// first append leaves an empty log. One within the founding leaves a log without a state, which
/// every later append brings; it may hold some of the founding entries, since a power cut can tear
/// them off the rest.
fn is_unfounded(config: &Config, wal: &Wal<OsVfs>, recovered: &wal::Recovered) -> bool {
    recovered.hard_state == HardState::default() && (!config.join || wal.last_index() == 0)
}

/// Begins such a log: with the founding entries, or with nothing when it joins.
fn found(
    config: &Config,
    log: &Path,
    founding: &Founding,
    wal: &mut Wal<OsVfs>,
    recovered: &mut wal::Recovered,
) -> anyhow::Result<()> {
    ensure!(
        recovered.metadata == founding.metadata(),
        "the log in {} was made for another member or cluster: give the --initial-cluster and \
         --initial-cluster-token that it was made with, or delete the data directory",
        log.display()
    );
    if config.join {
        return Ok(());
    }
    let (entries, hard_state) = founding_entries(&founding.members);
    wal.append(&entries, Some(&hard_state), true)
        .context("could not write the founding entries")?;
    failpoint::BOOT_AFTER_FOUND.hit();
    recovered.entries = entries;
    recovered.hard_state = hard_state;
    info!(member = %format_args!("{:x}", founding.member_id),
        cluster = %format_args!("{:x}", founding.cluster_id), "founded a cluster");
    Ok(())
}

/// The entries that every log of a founding member begins with. They are equal on all members and
/// so count as committed.
fn founding_entries(members: &[Member]) -> (Vec<Entry>, HardState) {
    let changes = members::found(members);
    let count = changes.len() as u64;
    let entries = changes.iter().zip(1..).map(|(change, index)| Entry {
        r#type: Some(EntryType::EntryConfChange as i32),
        term: Some(FOUNDING_TERM),
        index: Some(index),
        data: Some(change.encode_to_vec().into()),
    });
    let hard_state = HardState {
        term: Some(FOUNDING_TERM),
        vote: Some(0),
        commit: Some(count),
    };
    (entries.collect(), hard_state)
}

/// Makes the names in a directory durable.
pub(crate) fn sync_folder(folder: &Path) -> std::io::Result<()> {
    OsVfs::new().sync_dir(folder)
}

/// Makes a directory that only its owner may look into, as etcd does, durably.
pub(crate) fn make_private(folder: &Path) -> anyhow::Result<()> {
    OsVfs::new()
        .create_dir(folder)
        .with_context(|| format!("could not make the data directory {}", folder.display()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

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
    fn entries_that_lost_their_state_begin_their_term_without_a_vote() {
        let state = |term, vote| HardState {
            term: Some(term),
            vote: Some(vote),
            commit: Some(5),
        };
        assert_eq!(in_the_term_of_the_log(state(2, 7), 3), state(3, 0));
        for last_term in [0, 1, 2] {
            assert_eq!(in_the_term_of_the_log(state(2, 7), last_term), state(2, 7));
        }
    }

    /// The founding entries and the state behind them are one write, of which a power cut keeps a
    /// part.
    #[test]
    fn a_founding_that_a_power_cut_tore_is_done_again() {
        let folder = tempfile::tempdir().unwrap();
        let config = config(folder.path());
        let founding = Founding::of(&config);
        let (entries, hard_state) = founding_entries(&founding.members);
        assert_eq!(entries.len(), 2);
        for whole in 0..=entries.len() {
            let vfs = Arc::new(OsVfs::new());
            let log = folder.path().join(format!("wal{whole}"));
            let options = wal::Options::default();
            let made = Wal::create(Arc::clone(&vfs), &log, founding.metadata(), options);
            made.unwrap().append(&entries[..whole], None, true).unwrap();
            for _ in 0..2 {
                let (mut wal, mut recovered) = open_log(&config, &vfs, &log, u64::MAX).unwrap();
                if is_unfounded(&config, &wal, &recovered) {
                    found(&config, &log, &founding, &mut wal, &mut recovered).unwrap();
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
