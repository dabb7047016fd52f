//! `cairn check`: reads all data of a stopped member once, and checks that its WAL and its engine agree. Nothing is
//! opened for writing, and no server can start on the data meanwhile.
//!
//! It reads the WAL, every row of the engine, a database left by etcd, and received snapshots that are not installed
//! yet.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use anyhow::{Context, ensure};
use config::Config;
use datadir::{database, engine_files};
use engine::{OpenError, RocksEngine};
use process::{
    command::{FAILED, USAGE},
    format_error,
};
use serde_json::{Map, Value, json};
use state::Machine;
use wal::{LogSummary, OsVfs, Wal};

/// Runs `cairn check`. The exit code is 0 if the data is intact, 1 if it is damaged, and 2 if it could not be read.
pub fn start(config: &Config, as_json: bool) -> ExitCode {
    let report = check_data_dir(config);
    if as_json {
        print!("{}", report.to_json())
    } else {
        print!("{}", report.to_text())
    }
    match report.verdict() {
        Verdict::Intact => ExitCode::SUCCESS,
        Verdict::Damaged => ExitCode::from(FAILED),
        Verdict::Unchecked => ExitCode::from(USAGE),
    }
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    /// The data is intact.
    Intact,
    /// The data is damaged.
    Damaged,
    /// The data could not be read: a server uses it, or it does not exist.
    Unchecked,
}

/// The result for one part of a data directory: the WAL, the engine, etcd's database or a received snapshot.
struct PartReport {
    name: &'static str,
    path: PathBuf,
    verdict: Verdict,
    /// Statistics about its contents.
    statistics: Statistics,
    /// Why it is not intact.
    problem: Option<String>,
}

/// Statistics about a part, by name.
type Statistics = Map<String, Value>;

/// The results of all parts, and notes about unused files.
struct Report {
    parts: Vec<PartReport>,
    notes: Vec<String>,
}

impl Report {
    /// The verdict for the whole data directory.
    fn verdict(&self) -> Verdict {
        // Damage in one part decides the verdict. Otherwise the maximum is taken, and `Unchecked` outranks `Intact`.
        if self
            .parts
            .iter()
            .any(|part| part.verdict == Verdict::Damaged)
        {
            return Verdict::Damaged;
        }
        let verdicts = self.parts.iter().map(|part| part.verdict);
        verdicts.max().unwrap_or(Verdict::Unchecked)
    }

    /// Formats the report as text.
    fn to_text(&self) -> String {
        let mut text = String::new();
        for part in &self.parts {
            let statistics: Vec<String> = part
                .statistics
                .iter()
                .map(|(name, value)| format!("{name} {value}"))
                .collect();
            text += &match part.verdict {
                Verdict::Intact => format!("{} is whole", part.name),
                Verdict::Damaged => format!("{} is DAMAGED", part.name),
                Verdict::Unchecked => format!("{} could not be checked", part.name),
            };
            text += &format!(": {}\n", part.path.display());
            if !statistics.is_empty() {
                text += &format!("  {}\n", statistics.join(", "));
            }
            if let Some(problem) = &part.problem {
                text += &format!("  {problem}\n");
            }
        }
        for note in &self.notes {
            text += &format!("{note}\n");
        }
        text
    }

    /// Formats the report as JSON.
    fn to_json(&self) -> String {
        let parts: Vec<Value> = self
            .parts
            .iter()
            .map(|part| {
                json!({
                    "name": part.name,
                    "path": part.path,
                    "verdict": verdict_name(part.verdict),
                    "facts": part.statistics,
                    "problem": part.problem,
                })
            })
            .collect();
        let verdict = verdict_name(self.verdict());
        json!({ "verdict": verdict, "parts": parts, "notes": self.notes }).to_string() + "\n"
    }
}

fn verdict_name(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Intact => "whole",
        Verdict::Damaged => "damaged",
        Verdict::Unchecked => "unchecked",
    }
}

/// Checks the data directory that `config` names.
fn check_data_dir(config: &Config) -> Report {
    let paths = datadir::DataPaths::of(config);
    let mut report = Report {
        parts: Vec::new(),
        notes: Vec::new(),
    };

    let verified = Wal::verify(&OsVfs::new(), &paths.log, u64::MAX);
    let log_summary = verified.as_ref().ok().cloned();
    let statistics = verified.map(|log_summary| wal_statistics(&log_summary));
    report.add_part("log", &paths.log, statistics.map_err(anyhow::Error::from));
    if paths.engines().exists() {
        report.add_part("engine", &paths.engine(), check_engine(&paths, log_summary));
    }

    if paths.has_database() {
        let has_engine = paths.engines().exists();
        report.add_etcd_database(&paths.database(), has_engine);
    }

    match datadir::received::list_received(&paths.snapshot_folder()) {
        Ok(received) => {
            for (_, path) in received {
                let statistics = if path.is_dir() {
                    check_engine_files(&path)
                } else {
                    check_database(&path)
                };
                report.add_part("received snapshot", &path, statistics);
            }
        }
        Err(error) => report.add_part("snapshots", &paths.snapshot_folder(), Err(error.into())),
    }

    // If the WAL is the only part, the directory has no state at all.
    if report.parts.len() == 1 {
        let not_found = io::Error::new(
            ErrorKind::NotFound,
            "neither a cairn's engine nor an etcd's",
        );
        report.add_part("state", &config.data_dir, Err(not_found.into()));
    }

    for folder in [
        &paths.log,
        &paths.snapshot_folder(),
        &paths.folder().to_owned(),
    ] {
        report.note_leftovers(folder);
    }
    report
}

impl Report {
    /// Records the result of checking one part.
    fn add_part(&mut self, name: &'static str, path: &Path, result: anyhow::Result<Statistics>) {
        let (verdict, statistics, problem) = match result {
            Ok(statistics) => (Verdict::Intact, statistics, None),
            Err(error) => {
                let problem = format_error(&error);
                (classify_error(&error), Map::new(), Some(problem))
            }
        };
        self.parts.push(PartReport {
            name,
            path: path.to_owned(),
            verdict,
            statistics,
            problem,
        });
    }

    /// Checks the database that etcd left in the directory. If a starting server would ignore it, only adds a note.
    fn add_etcd_database(&mut self, file: &Path, has_engine: bool) {
        let reason = match database::inspect_etcd(file) {
            Ok(database::EtcdDatabase::Nothing(reason)) => reason.to_owned(),
            // A server that has its own engine starts on that, so damage in etcd's old database does not matter.
            Ok(database::EtcdDatabase::Damaged(error)) if has_engine => format_error(&error),
            Ok(_) | Err(_) => return self.add_part("etcd's database", file, check_database(file)),
        };
        self.notes.push(format!(
            "not checked: {}, which an etcd left and no start needs: {reason}",
            file.display()
        ));
    }

    /// Adds a note for each leftover file in `folder`. A starting server ignores such files.
    fn note_leftovers(&mut self, folder: &Path) {
        // If the folder is unreadable, the checks of its contents have reported that.
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let path = entry.path();
            let description = match path.extension().and_then(|extension| extension.to_str()) {
                Some("broken") => "a copy of a segment whose end a power cut had torn",
                Some("superseded") => "older data that was renamed when newer data was imported",
                Some("part") => "an incompletely received snapshot",
                _ => continue,
            };
            self.notes
                .push(format!("not checked: {}, {description}", path.display()));
        }
    }
}

/// Classifies an error as damage or as a failure to read.
fn classify_error(error: &anyhow::Error) -> Verdict {
    // A missing or locked file, or an engine that this version cannot open read-only, does not prove damage.
    let is_unreadable = |cause: &(dyn std::error::Error + 'static)| {
        let is_inaccessible = cause.downcast_ref::<io::Error>().is_some_and(|cause| {
            matches!(
                cause.kind(),
                ErrorKind::WouldBlock | ErrorKind::PermissionDenied | ErrorKind::NotFound
            )
        });
        let is_unopenable = cause.downcast_ref::<OpenError>().is_some_and(|cause| {
            matches!(
                cause,
                OpenError::Busy { .. } | OpenError::Newer { .. } | OpenError::Torn { .. }
            )
        });
        let has_no_log = matches!(cause.downcast_ref(), Some(wal::Error::NotFound(_)));
        is_inaccessible || is_unopenable || has_no_log || cause.is::<fs::TryLockError>()
    };
    if error.chain().any(is_unreadable) {
        Verdict::Unchecked
    } else {
        Verdict::Damaged
    }
}

fn into_statistics(json: Value) -> Statistics {
    match json {
        Value::Object(statistics) => statistics,
        _ => Map::new(),
    }
}

fn wal_statistics(log: &LogSummary) -> Statistics {
    let mut statistics = into_statistics(json!({
        "member": format!("{:x}", log.metadata.node_id),
        "cluster": format!("{:x}", log.metadata.cluster_id),
        "segments": log.segments,
        "bytes": log.bytes,
        "begins behind entry": log.start.index,
        "committed": log.commit,
        "last entry": log.last,
    }));
    if let Some((segment, offset)) = &log.torn {
        let message = format!(
            "{} at byte {offset}: the next start cuts off what a power cut tore there",
            segment.display()
        );
        statistics.insert("torn".to_owned(), message.into());
    }
    statistics
}

/// Reads every row of the engine, and compares it with the WAL. `log` is `None` if the WAL could not be verified.
fn check_engine(paths: &datadir::DataPaths, log: Option<LogSummary>) -> anyhow::Result<Statistics> {
    let folder = paths.engine();
    let engine = RocksEngine::open_to_read(&folder, &engine::Options::default())?;
    let rows = engine.verify()?;
    let engine = Arc::new(engine);

    let persisted = state::persisted(&*engine)?.context("the engine has no state")?;
    let options = state::Options {
        member_id: log.as_ref().map_or(0, |log| log.metadata.node_id),
        // No quota.
        quota_bytes: -1,
        max_learners: usize::MAX,
        min_lease_ttl: 1,
    };
    let published = Machine::open(Arc::clone(&engine), options)?.published();
    let checked = published.view.check()?;

    let applied_index = persisted.applied.index;
    ensure!(
        applied_index == 0 || !published.members.is_empty(),
        "the state has no members"
    );
    if let Some(log) = log {
        check_wal_matches_engine(paths, &log, applied_index)?;
    }

    Ok(into_statistics(json!({
        "rows": rows,
        "applied": applied_index,
        "revision": checked.revision,
        "compacted": checked.compact_revision,
        "keys": checked.keys,
        "versions": checked.versions,
        "leased": checked.leased,
        "bytes": checked.bytes,
        "hash": checked.hash.hash,
        "members": published.members.iter().count(),
    })))
}

/// Checks what a server needs to start: the WAL belongs to the same member as the engine, and has the entries that
/// follow the engine's applied index.
fn check_wal_matches_engine(
    paths: &datadir::DataPaths,
    log: &LogSummary,
    applied_index: u64,
) -> anyhow::Result<()> {
    let folder = paths.engine();
    let engine_owner = engine::owner(&folder)?.unwrap_or_default();
    let log_owner = datadir::owner(&log.metadata);
    ensure!(
        engine_owner == log_owner,
        "the engine in {} is that of {engine_owner:?}, and the log is that of {log_owner:?}",
        folder.display()
    );
    if applied_index < log.start.index {
        // The engine is behind the WAL's last snapshot record. Either that snapshot was received and waits to be
        // installed, or the WAL must still have the older entries.
        let received = datadir::received::list_received(&paths.snapshot_folder())?;
        if !received.iter().any(|(index, _)| *index == log.start.index) {
            Wal::verify(&OsVfs::new(), &paths.log, applied_index)?;
        }
    }
    ensure!(
        applied_index <= log.last,
        "the engine holds entry {applied_index}, and the log ends at {}: parts of the log are missing",
        log.last
    );
    Ok(())
}

/// Reads the engine files that another member has sent.
fn check_engine_files(folder: &Path) -> anyhow::Result<Statistics> {
    // Opening verifies the checksums of the files. The opened source itself is not needed.
    database::Source::open(folder)?;
    let checked = engine_files::check(folder)?;
    Ok(into_statistics(json!({
        "applied": checked.applied.index,
        "rows": checked.rows,
        "checksum": "fits",
    })))
}

/// Reads a database in etcd's format.
fn check_database(file: &Path) -> anyhow::Result<Statistics> {
    let checked = database::check(file)?;
    Ok(into_statistics(json!({
        "applied": checked.applied,
        "buckets": checked.buckets,
        "rows": checked.rows,
        "checksum": if checked.has_checksum {
            "fits"
        } else {
            "none: pages are checked, and a value that changed is not seen"
        },
    })))
}
