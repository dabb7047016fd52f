//! `cairn export`: converts the data of a stopped member to an etcd data directory for the same member.
//!
//! The WAL is in etcd's format already. It is copied completely, including entries that are not applied yet. The state
//! becomes etcd's database, and a `.snap` file records its applied index, from which etcd replays the WAL.

use std::{
    fs::{self, File},
    io::{BufWriter, ErrorKind, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use anyhow::{Context, bail, ensure};
use config::Config;
use datadir::{database, folder_of, write_snap};
use process::{command::FAILED, files, format_error};
use state::{Machine, Published};
use tracing::info;
use wal::{OsVfs, SnapshotMark, Wal};

/// Size of the write buffer for the database file.
const BUFFER_BYTES: usize = 1 << 20;
/// Suffix of the output directory while it is incomplete. Only exports use it, so a leftover is safe to delete.
const TEMPORARY_SUFFIX: &str = ".cairn-export";

/// Runs `cairn export`, and returns its exit code.
pub fn start(config: &Config, output: &Path) -> ExitCode {
    let exported = logging::init(&config.log).and_then(|()| run(config, output));
    match exported {
        Ok(()) => {
            println!(
                "{} is a data directory that etcd starts on",
                output.display()
            );
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("cairn cannot export: {}", format_error(&error));
            ExitCode::from(FAILED)
        }
    }
}

/// Exports the data directory in `config` to `output`.
///
/// # Errors
/// The export failed. `output` does not exist then.
fn run(config: &Config, output: &Path) -> anyhow::Result<()> {
    files::set_private_umask();
    let paths = datadir::DataPaths::of(config);
    ensure!(
        !output.exists(),
        "{} is there already; name a directory that is not",
        output.display()
    );
    ensure!(
        datadir::has_data(config)? && paths.engines().exists(),
        "there is no data of a cairn in {}",
        config.data_dir.display()
    );

    // Build under a temporary name, so that a directory with the final name is always complete.
    let temporary_dir = temporary_path(output)?;
    remove_interrupted_export(&temporary_dir)?;
    let exported = write_data_dir(&paths, &temporary_dir, datadir::segment_bytes(config))
        .inspect(|()| failpoint::EXPORT_BEFORE_RENAME.hit())
        .and_then(|()| Ok(fs::rename(&temporary_dir, output)?))
        .inspect(|()| failpoint::EXPORT_BEFORE_DIR_SYNC.hit())
        .and_then(|()| sync_folder(folder_of(&temporary_dir)));
    if exported.is_err() {
        // Remove the partial output.
        let _ = fs::remove_dir_all(&temporary_dir);
    }
    exported.with_context(|| format!("could not export to {}", output.display()))
}

/// Removes the leftovers of an interrupted export. Refuses a folder of that name that holds anything else.
fn remove_interrupted_export(temporary_dir: &Path) -> anyhow::Result<()> {
    let entries = match fs::read_dir(temporary_dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => {
            entries.with_context(|| format!("could not read {}", temporary_dir.display()))?
        }
    };
    for entry in entries {
        let path = entry?.path();
        // An export writes nothing but the folder `member`.
        ensure!(
            path.ends_with("member"),
            "{} is in the way, and no export has left it there; move it away",
            path.display()
        );
    }
    fs::remove_dir_all(temporary_dir)
        .with_context(|| format!("could not remove {}", temporary_dir.display()))
}

fn temporary_path(output: &Path) -> anyhow::Result<PathBuf> {
    let Some(name) = output.file_name() else {
        bail!("{} is no name for a directory", output.display());
    };
    let mut temporary_dir = name.to_owned();
    temporary_dir.push(TEMPORARY_SUFFIX);
    Ok(output.with_file_name(temporary_dir))
}

/// Writes a complete etcd data directory to `temporary_dir`: the WAL, the database and the `.snap` file.
fn write_data_dir(
    paths: &datadir::DataPaths,
    temporary_dir: &Path,
    segment_bytes: u64,
) -> anyhow::Result<()> {
    // Opening the engine takes RocksDB's lock, so no server can start during the export.
    let engine = Arc::new(paths.engines().open()?);
    // The export applies no entries, so the member ID and the limits are placeholders.
    let state_options = state::Options {
        member_id: 0,
        // No quota.
        quota_bytes: -1,
        max_learners: usize::MAX,
        min_lease_ttl: 1,
    };
    datadir::complete_state(&engine, state_options, |index| {
        let (_, log) = Wal::read(&OsVfs::new(), &paths.log, index).ok()?;
        log.term(index)
    })?;
    let persisted = state::persisted(&*engine)?.context("nothing is in it yet")?;
    let published = Machine::open(Arc::clone(&engine), state_options)?.published();
    ensure!(
        published.applied == persisted.applied,
        "the engine was not closed properly; start cairn on it once and end it"
    );

    let wal_dir = temporary_dir.join("member/wal");
    let snap_dir = temporary_dir.join("member/snap");
    for folder in [&wal_dir, &snap_dir] {
        datadir::create_private_folder(folder)?;
    }
    copy_log(&paths.log, &wal_dir)?;
    failpoint::EXPORT_AFTER_LOG.hit();
    write_database(&published, &snap_dir.join("db"))?;
    failpoint::EXPORT_AFTER_DATABASE.hit();

    let snapshot_record = SnapshotMark {
        index: persisted.applied.index,
        term: persisted.applied.term,
    };
    // Write the `.snap` file before the WAL's snapshot record: etcd needs a file for each record, but not the reverse.
    write_snap(&published, &snap_dir)?;
    failpoint::EXPORT_AFTER_SNAP.hit();

    let wal_options = wal::Options {
        segment_bytes,
        prepare_ahead: false,
    };
    let (mut log, _) = Wal::open(
        Arc::new(OsVfs::new()),
        &wal_dir,
        snapshot_record.index,
        wal_options,
    )
    .context("could not open the copy of the log")?;
    log.save_snapshot_mark(snapshot_record, published.members.conf_state())
        .context("could not write to the copy of the log")?;
    log.release(snapshot_record.index)
        .context("could not shorten the copy of the log")?;

    for folder in [&snap_dir, &temporary_dir.join("member"), temporary_dir] {
        sync_folder(folder)?;
    }
    info!(
        "snapshot-index" = snapshot_record.index,
        revision = published.view.revision(),
        "exported"
    );
    Ok(())
}

/// Copies and syncs the segments of a WAL.
fn copy_log(from: &Path, to: &Path) -> anyhow::Result<()> {
    let entries =
        fs::read_dir(from).with_context(|| format!("could not read {}", from.display()))?;
    for entry in entries {
        let path = entry?.path();
        let Some(name) = path.file_name() else {
            continue;
        };
        if path.extension().is_none_or(|extension| extension != "wal") {
            continue;
        }
        let copy = to.join(name);
        fs::copy(&path, &copy)
            .and_then(|_| File::open(&copy)?.sync_all())
            .with_context(|| format!("could not copy {}", path.display()))?;
    }
    sync_folder(to)
}

/// Writes the state as etcd's bbolt database, and syncs the file.
fn write_database(published: &Published<engine::RocksSnapshot>, path: &Path) -> anyhow::Result<()> {
    let rows = published.view.snapshot();
    let write = || -> std::io::Result<()> {
        let plan = database::plan(rows)?;
        let mut file = BufWriter::with_capacity(BUFFER_BYTES, File::create(path)?);
        database::write(rows, plan, &mut file)?;
        file.flush()?;
        file.get_ref().sync_all()
    };
    write().with_context(|| format!("could not write {}", path.display()))
}

fn sync_folder(folder: &Path) -> anyhow::Result<()> {
    datadir::sync_folder(folder).with_context(|| format!("could not sync {}", folder.display()))
}
