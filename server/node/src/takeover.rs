//! Decides whether an etcd's data directory can be taken over. The data of a single-member cluster of etcd 3.4 or 3.5
//! is converted to the current format.
//!
//! [`inspect`] writes nothing. [`OldMember::convert`] leaves etcd's database and entries as they are, so etcd can still
//! start on them until a successful startup renames the database. After a crash before that, the conversion is
//! repeated.

use std::{path::PathBuf, sync::Arc};

use anyhow::{Context, bail, ensure};
use config::Config;
use datadir::{
    DataPaths,
    database::{self, Source},
};
use proto::raftpb::{Entry, Snapshot};
use state::{
    Applied, Machine, Members, Published, Version,
    takeover::{self, LogSurvey},
    version::{MIN_CLUSTER, OLDEST_DATA, UNDECIDED},
};
use tracing::{info, warn};
use wal::{LogSummary, OsVfs, Reader, SnapshotMark, Wal};

use super::{auth, bootstrap, open::BOOTSTRAP_TERM};

/// Bytes of entries that are read at once.
const BATCH_BYTES: usize = 4 << 20;
/// Advice for a cluster that Cairn cannot be a member of.
pub(super) const UPGRADE_OR_MOVE_ADVICE: &str = "Migrate the cluster while it runs: begin with 'cairn migrate check'. \
     Or upgrade it to etcd 3.6 first, one minor release at a time. Or stop the clients, and use 'cairn snapshot save' \
     and 'cairn snapshot restore'. A snapshot has no keys of the v2 API";
/// Advice for a database that lags behind its WAL, which only the etcd that wrote it can repair.
const RERUN_ETCD_ADVICE: &str =
    "Stop the clients, start that etcd once more, write a key, and stop it with SIGTERM";

/// A member of etcd 3.4 or 3.5 that is alone in its cluster.
pub(super) struct OldMember {
    /// The member's database; `None` if no entry is recorded as applied in it.
    database: Option<PathBuf>,
    /// The last entry in the database.
    pub applied: u64,
    /// The members according to raft's configuration.
    members: Members,
}

/// Checks the data that an etcd left, whose database ends with `etcd_applied`. Returns the member if it must be
/// converted, and `None` if the normal start can use the data.
///
/// # Errors
/// The data cannot be taken over. The error says what to do instead.
pub(super) async fn inspect(
    config: &Config,
    paths: &DataPaths,
    etcd_applied: Option<Applied>,
    client: &peer::Client,
) -> anyhow::Result<Option<OldMember>> {
    let has_engine = paths.engines().exists();
    // The data is already Cairn's.
    if has_engine && !paths.has_database() {
        return Ok(None);
    }
    let (stored_members, stored_version) = match etcd_applied {
        Some(_) => database::cluster_of(&paths.database())?,
        None => (Members::default(), None),
    };
    let applied = etcd_applied.map_or(0, |applied| applied.index);
    let data_dir = config.data_dir.display();

    let (summary, log) = match read_log(paths, applied) {
        Ok(read) => read,
        // The WAL has a gap after the old database. The normal start would install a received snapshot instead. An etcd
        // before 3.6 sent that one, so its member list may be wrong. Refuse.
        Err(wal::Error::SnapshotNotFound { .. } | wal::Error::Gap { .. })
            if !has_engine && stored_version.is_some_and(is_before_3_6) =>
        {
            bail!(
                "the database of the old etcd in {data_dir} is behind its log. {RERUN_ETCD_ADVICE}"
            )
        }
        // Otherwise the normal start either uses Cairn's own engine, or reports what is missing.
        Err(wal::Error::SnapshotNotFound { .. } | wal::Error::Gap { .. }) => return Ok(None),
        Err(error) => {
            return Err(error)
                .with_context(|| format!("could not open the log {}", paths.log.display()));
        }
    };
    let survey = survey_log(&log, summary.start, summary.last, applied)?;

    let version = survey.cluster_version.or(stored_version);
    // etcd before 3.5 stores no term in its database.
    let lacks_term = etcd_applied.is_some_and(|applied| applied.term == 0);
    // An entry with a later term than the bootstrap's shows that there was an election.
    let had_leader = log.term(summary.last) > Some(BOOTSTRAP_TERM);
    let must_convert = match version {
        // The data may be freshly restored. Its version is then that of the snapshot's cluster, and proves nothing.
        _ if !had_leader => lacks_term,
        Some(version) if version != UNDECIDED => is_before_3_6(version),
        _ => lacks_term || survey.has_v2_request,
    };
    if must_convert {
        let members = check_convertible(config, paths, &summary, &survey, version, applied)?;
        return Ok(Some(OldMember {
            database: etcd_applied.map(|_| paths.database()),
            applied,
            members,
        }));
    }

    if !has_engine
        && let Some(snapshot) = snapshot_at(paths, summary.start)?
        && let Some(id) = survey.misfiled_member(&snapshot, &stored_members)
    {
        bail!(
            "the database in {data_dir} and raft's configuration disagree about member {id:x}, as etcd before 3.6 could \
             leave them. Nothing was changed. Remove this member from the cluster and add Cairn as a new one, or move \
             the data with 'cairn snapshot save' and 'cairn snapshot restore'"
        );
    }
    if version.is_some_and(|version| version < MIN_CLUSTER) {
        bootstrap::refuse_pre_3_6_peers_at_start(
            client,
            stored_members.iter(),
            summary.metadata.node_id,
        )
        .await?;
    }
    Ok(None)
}

/// Reads the WAL from its newest snapshot record that is not after `applied` and has a `.snap` file, as etcd does. That
/// skips the record of an interrupted conversion, which has no such file.
fn read_log(paths: &DataPaths, applied: u64) -> Result<(LogSummary, Reader<OsVfs>), wal::Error> {
    let read_from_record_not_after = |max_index| Wal::read(&OsVfs::new(), &paths.log, max_index);
    let (mut summary, mut reader) = read_from_record_not_after(applied)?;
    while matches!(snapshot_at(paths, summary.start), Ok(None))
        && let Ok(older) = read_from_record_not_after(summary.start.index - 1)
    {
        (summary, reader) = older;
    }
    Ok((summary, reader))
}

/// Whether a cluster version is that of an etcd before 3.6.
fn is_before_3_6(version: Version) -> bool {
    version < MIN_CLUSTER && version != UNDECIDED
}

/// Checks that the data of an etcd before 3.6 can be converted without a loss, and returns its members.
fn check_convertible(
    config: &Config,
    paths: &DataPaths,
    summary: &LogSummary,
    survey: &LogSurvey,
    version: Option<Version>,
    applied: u64,
) -> anyhow::Result<Members> {
    let version = version.filter(|version| is_before_3_6(*version));
    let release = version.map_or_else(|| "before 3.6".to_owned(), Version::major_minor);
    let error_prefix = format!(
        "could not take over the data of etcd {release} in {}, and nothing was changed",
        config.data_dir.display()
    );
    ensure!(
        version.is_none_or(|version| version >= OLDEST_DATA),
        "{error_prefix}: the oldest supported release is {}. {UPGRADE_OR_MOVE_ADVICE}",
        OLDEST_DATA.major_minor()
    );

    let snapshot = snapshot_at(paths, summary.start)?.with_context(|| {
        let index = summary.start.index;
        format!(
            "{error_prefix}: the .snap file of entry {index} is missing or damaged. {UPGRADE_OR_MOVE_ADVICE}"
        )
    })?;
    let cluster = survey
        .old_cluster(&snapshot)
        .map_err(|reason| anyhow::anyhow!("{error_prefix}: {reason}. {UPGRADE_OR_MOVE_ADVICE}"))?;
    let voters = cluster.members.conf_state().voters;
    ensure!(
        cluster.members.len() == 1 && voters == [summary.metadata.node_id],
        "{error_prefix}: its cluster has {} members, and only a member that is alone can be taken over. \
         {UPGRADE_OR_MOVE_ADVICE}",
        cluster.members.len()
    );
    // The last membership change must be committed. While a removal is not, the removed member may have a longer log.
    ensure!(
        applied <= summary.last && survey.last_change() <= summary.commit.max(applied),
        "{error_prefix}: that etcd stopped before its log was complete. {RERUN_ETCD_ADVICE}"
    );

    if let Some(key) = cluster.v2_key {
        ensure!(
            config.drop_v2_keys,
            "{error_prefix}: keys were written through the v2 API, such as {key:?}, and Cairn has no such API. Move \
             their clients to the v3 API, then start with --cairn-drop-v2-keys"
        );
        warn!(example = key, "dropping the keys of the v2 API");
    }
    Ok(cluster.members)
}

impl OldMember {
    /// Builds an engine with all entries of the log, and records a snapshot at the last one. Uncommitted entries are
    /// included, because the only voter would commit them anyway. The reopened log begins at that record, so neither a
    /// restart nor a new member ever reads an entry in the old format.
    ///
    /// # Errors
    /// An entry cannot be applied as that etcd did, or the disk fails.
    pub fn convert(
        &self,
        config: &Config,
        paths: &DataPaths,
        options: state::Options,
        wal: &mut Wal<OsVfs>,
    ) -> anyhow::Result<()> {
        let log = wal.reader();
        let last_index = wal.last_index();
        let term_of = |index| {
            log.term(index)
                .with_context(|| format!("the log has no entry {index}"))
        };
        info!(
            index = self.applied,
            "last-index" = last_index,
            "taking over the data of an etcd before 3.6"
        );

        let source = self.database.as_deref().map(Source::open).transpose()?;
        let engine = Arc::new(
            paths
                .engines()
                .clear_and_build(last_index, source.as_ref())?,
        );
        // Without a database, no entry is applied, and the term is 0.
        let term = source.map_or(Ok(0), |_database| term_of(self.applied))?;
        takeover::set_term_and_members(Arc::clone(&engine), term, &self.members)?;

        let mut machine = Machine::open(Arc::clone(&engine), options)?;
        let hash_password =
            |password: &str| auth::hash_for_raft_entry(password, config.bcrypt_cost);
        read_batches(&log, self.applied, last_index, |entries| {
            let is_denied = takeover::replay(&mut machine, entries, &hash_password)?;
            ensure!(
                !is_denied,
                "could not take over the data in {}: permission is denied for one of the last requests in the log, \
                 but the old etcd may have acknowledged it. {RERUN_ETCD_ADVICE}",
                config.data_dir.display()
            );
            Ok(())
        })?;
        engine.make_current()?;
        failpoint::TAKEOVER_AFTER_CONVERT.hit();

        let mark = SnapshotMark {
            index: last_index,
            term: term_of(last_index)?,
        };
        wal.save_snapshot_mark(mark, self.members.conf_state())
            .context("could not write a snapshot record to the log")
    }
}

/// Refuses a state with wrong members, which an earlier Cairn may have imported from an etcd before 3.6. Such a member
/// never has a quorum, or commits without one. `start` is the snapshot record at which the log was opened.
///
/// # Errors
/// The state's members differ from raft's configuration.
pub(super) fn check_imported_members<S>(
    paths: &DataPaths,
    wal: &Wal<OsVfs>,
    start: SnapshotMark,
    state: &Published<S>,
) -> anyhow::Result<()> {
    if !state.cluster_version.is_some_and(is_before_3_6) {
        return Ok(());
    }
    let Some(snapshot) = snapshot_at(paths, start)? else {
        return Ok(());
    };
    let survey = survey_log(&wal.reader(), start, wal.last_index(), state.applied.index)?;
    let Some(id) = survey.misfiled_member(&snapshot, &state.members) else {
        return Ok(());
    };
    bail!(
        "the data in {} was taken over from an etcd before 3.6, and disagrees with raft's configuration about member \
         {id:x}. If this member is alone, rename snap/db.superseded there to snap/db, and start again. Otherwise \
         remove it from the cluster, and delete its data directory",
        paths.folder().display()
    )
}

/// The raft snapshot of a record in the log; `None` if it has no intact file, as after Cairn has truncated the log.
fn snapshot_at(paths: &DataPaths, mark: SnapshotMark) -> anyhow::Result<Option<Snapshot>> {
    if mark.index == 0 {
        return Ok(Some(Snapshot::default()));
    }
    let folder = paths.snapshot_folder();
    snapshot::read_snap(mark, &folder)
        .with_context(|| format!("could not read a .snap file in {}", folder.display()))
}

/// Scans the entries after `start`, up to `last`, for the cluster version, membership changes and v2 requests.
fn survey_log(
    log: &Reader<OsVfs>,
    start: SnapshotMark,
    last: u64,
    applied: u64,
) -> anyhow::Result<LogSurvey> {
    let mut survey = LogSurvey::new(applied);
    read_batches(log, start.index, last, |entries| {
        entries.iter().for_each(|entry| survey.add(entry));
        Ok(())
    })?;
    Ok(survey)
}

/// Passes the entries after index `after`, up to `last`, to `visit`.
fn read_batches(
    log: &Reader<OsVfs>,
    mut after: u64,
    last: u64,
    mut visit: impl FnMut(Vec<Entry>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    while after < last {
        let entries = log.read(after + 1, last + 1, BATCH_BYTES)?;
        ensure!(!entries.is_empty(), "the log has no entry {}", after + 1);
        after += entries.len() as u64;
        visit(entries)?;
    }
    Ok(())
}
