//! `cairn export`: converts the data of a stopped member to an etcd data directory for the same member.
//!
//! The WAL is in etcd's format already. It is copied completely, including entries that are not applied yet. The state
//! becomes etcd's database, and a `.snap` file records the index where the two meet.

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
/// Suffix of the directory while it is incomplete. Only the export uses it.
const DRAFT_SUFFIX: &str = ".cairn-export";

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
    files::keep_private();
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
    let draft = draft_path(output)?;
    remove_old_draft(&draft)?;
    let exported = write_data_dir(&paths, &draft, config.wal_segment_bytes)
        .inspect(|()| failpoint::EXPORT_BEFORE_RENAME.hit())
        .and_then(|()| Ok(fs::rename(&draft, output)?))
        .inspect(|()| failpoint::EXPORT_BEFORE_DIR_SYNC.hit())
        .and_then(|()| sync_folder(folder_of(&draft)));
    if exported.is_err() {
        // Remove the partial output.
        let _ = fs::remove_dir_all(&draft);
    }
    exported.with_context(|| format!("could not export to {}", output.display()))
}

/// Removes the leftovers of an interrupted export. Refuses a folder of that name that holds anything else.
fn remove_old_draft(draft: &Path) -> anyhow::Result<()> {
    let names = match fs::read_dir(draft) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        names => names.with_context(|| format!("could not read {}", draft.display()))?,
    };
    for name in names {
        let path = name?.path();
        ensure!(
            path.ends_with("member"),
            "{} is in the way, and no export has left it there; move it away",
            path.display()
        );
    }
    fs::remove_dir_all(draft).with_context(|| format!("could not remove {}", draft.display()))
}

fn draft_path(output: &Path) -> anyhow::Result<PathBuf> {
    let Some(name) = output.file_name() else {
        bail!("{} is no name for a directory", output.display());
    };
    let mut draft = name.to_owned();
    draft.push(DRAFT_SUFFIX);
    Ok(output.with_file_name(draft))
}

fn write_data_dir(
    paths: &datadir::DataPaths,
    draft: &Path,
    segment_bytes: u64,
) -> anyhow::Result<()> {
    // RocksDB's lock keeps other processes out.
    let engine = Arc::new(paths.engines().open()?);
    let options = state::Options {
        member_id: 0,
        // No quota.
        quota_bytes: -1,
        max_learners: usize::MAX,
        min_lease_ttl: 1,
    };
    datadir::complete_state(&engine, options, |index| {
        let (_, log) = Wal::read(&OsVfs::new(), &paths.log, index).ok()?;
        log.term(index)
    })?;
    let persisted = state::persisted(&*engine)?.context("nothing is in it yet")?;
    let published = Machine::open(Arc::clone(&engine), options)?.published();
    ensure!(
        published.applied == persisted.applied,
        "the engine was not closed properly; start cairn on it once and end it"
    );

    let wal = draft.join("member/wal");
    let snap = draft.join("member/snap");
    for folder in [&wal, &snap] {
        datadir::make_private(folder)?;
    }
    copy_log(&paths.log, &wal)?;
    failpoint::EXPORT_AFTER_LOG.hit();
    write_database(&published, &snap.join("db"))?;
    failpoint::EXPORT_AFTER_DATABASE.hit();

    let mark = SnapshotMark {
        index: persisted.applied.index,
        term: persisted.applied.term,
    };
    // Write the file before the WAL record: etcd needs a file for each record, but no record for each file.
    write_snap(&published, &snap)?;
    failpoint::EXPORT_AFTER_SNAP.hit();

    let options = wal::Options {
        segment_bytes,
        prepare_ahead: false,
    };
    let (mut log, _) = Wal::open(Arc::new(OsVfs::new()), &wal, mark.index, options)
        .context("could not open the copy of the log")?;
    log.save_snapshot_mark(mark, published.members.conf_state())
        .context("could not write to the copy of the log")?;
    log.release(mark.index)
        .context("could not shorten the copy of the log")?;

    for folder in [&snap, &draft.join("member"), draft] {
        sync_folder(folder)?;
    }
    info!(
        "snapshot-index" = mark.index,
        revision = published.view.revision(),
        "exported"
    );
    Ok(())
}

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
