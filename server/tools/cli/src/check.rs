//! `cairn check`: reads all data of a stopped member once and cross-checks it. Nothing is opened for writing, and no
//! server can start on the data meanwhile.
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

/// Exits with 0 if the data is intact, 1 if it is damaged, and 2 if it could not be read.
pub fn start(config: &Config, json: bool) -> ExitCode {
    let report = check_data_dir(config);
    if json {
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

/// One part of a data directory.
struct Part {
    name: &'static str,
    path: PathBuf,
    verdict: Verdict,
    /// Statistics about its contents.
    facts: Facts,
    /// Why it is not intact.
    problem: Option<String>,
}

/// Statistics about a part, by name.
type Facts = Map<String, Value>;

/// The results of all parts, and notes about unused files.
struct Report {
    parts: Vec<Part>,
    notes: Vec<String>,
}

impl Report {
    /// The worst verdict of all parts.
    fn verdict(&self) -> Verdict {
        let verdicts = self.parts.iter().map(|part| part.verdict);
        // Certain damage outranks an unreadable part, which only may be damaged.
        let damaged = verdicts
            .clone()
            .find(|verdict| *verdict == Verdict::Damaged);
        damaged.or(verdicts.max()).unwrap_or(Verdict::Unchecked)
    }

    /// Formats the report as text.
    fn to_text(&self) -> String {
        let mut text = String::new();
        for part in &self.parts {
            let facts: Vec<String> = part
                .facts
                .iter()
                .map(|(name, value)| format!("{name} {value}"))
                .collect();
            text += &match part.verdict {
                Verdict::Intact => format!("{} is whole", part.name),
                Verdict::Damaged => format!("{} is DAMAGED", part.name),
                Verdict::Unchecked => format!("{} could not be checked", part.name),
            };
            text += &format!(": {}\n", part.path.display());
            if !facts.is_empty() {
                text += &format!("  {}\n", facts.join(", "));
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
                    "facts": part.facts,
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
    let log = verified.as_ref().ok().cloned();
    let facts = verified.map(|log| log_facts(&log));
    report.add("log", &paths.log, facts.map_err(anyhow::Error::from));
    if paths.engines().exists() {
        report.add("engine", &paths.engine(), check_engine(&paths, log));
    }

    let etcd_database = paths.database();
    if etcd_database.exists() {
        report.add_etcd_database(&etcd_database, paths.engines().exists());
    }

    match datadir::received::list_received(&paths.snapshot_folder()) {
        Ok(received) => {
            for (_, path) in received {
                let facts = if path.is_dir() {
                    check_files(&path)
                } else {
                    check_database(&path)
                };
                report.add("received snapshot", &path, facts);
            }
        }
        Err(error) => report.add("snapshots", &paths.snapshot_folder(), Err(error.into())),
    }

    // Only the log was found.
    if report.parts.len() == 1 {
        let not_found = io::Error::new(
            ErrorKind::NotFound,
            "neither a cairn's engine nor an etcd's",
        );
        report.add("state", &config.data_dir, Err(not_found.into()));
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
    fn add(&mut self, name: &'static str, path: &Path, result: anyhow::Result<Facts>) {
        let (verdict, facts, problem) = match result {
            Ok(facts) => (Verdict::Intact, facts, None),
            Err(error) => {
                let problem = format_error(&error);
                (classify_error(&error), Map::new(), Some(problem))
            }
        };
        self.parts.push(Part {
            name,
            path: path.to_owned(),
            verdict,
            facts,
            problem,
        });
    }

    /// Checks the database that an etcd left, unless a start would ignore it.
    fn add_etcd_database(&mut self, file: &Path, has_engine: bool) {
        let reason = match database::inspect_etcd(file) {
            Ok(database::EtcdDatabase::Nothing(reason)) => reason.to_owned(),
            Ok(database::EtcdDatabase::Damaged(error)) if has_engine => format_error(&error),
            Ok(_) | Err(_) => return self.add("etcd's database", file, check_database(file)),
        };
        self.notes.push(format!(
            "not checked: {}, which an etcd left and no start needs: {reason}",
            file.display()
        ));
    }

    /// Lists the files that a start ignores.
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

fn into_facts(json: Value) -> Facts {
    match json {
        Value::Object(facts) => facts,
        _ => Map::new(),
    }
}

fn log_facts(log: &LogSummary) -> Facts {
    let mut facts = into_facts(json!({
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
        facts.insert("torn".to_owned(), message.into());
    }
    facts
}

/// Reads the engine, and compares it with the WAL if that is intact.
fn check_engine(paths: &datadir::DataPaths, log: Option<LogSummary>) -> anyhow::Result<Facts> {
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

    let applied = persisted.applied.index;
    ensure!(
        applied == 0 || !published.members.is_empty(),
        "the state has no members"
    );
    if let Some(log) = log {
        check_log_continues(paths, &log, applied)?;
    }

    Ok(into_facts(json!({
        "rows": rows,
        "applied": applied,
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

/// Checks that the WAL continues the engine, as a start requires.
fn check_log_continues(
    paths: &datadir::DataPaths,
    log: &LogSummary,
    applied: u64,
) -> anyhow::Result<()> {
    let folder = paths.engine();
    let owner = engine::owner(&folder)?.unwrap_or_default();
    let log_owner = datadir::owner(&log.metadata);
    ensure!(
        owner == log_owner,
        "the engine in {} is that of {owner:?}, and the log is that of {log_owner:?}",
        folder.display()
    );
    if applied < log.start.index {
        // The WAL must reach further back, unless the snapshot of its record is waiting to be installed.
        let received = datadir::received::list_received(&paths.snapshot_folder())?;
        if !received.iter().any(|(index, _)| *index == log.start.index) {
            Wal::verify(&OsVfs::new(), &paths.log, applied)?;
        }
    }
    ensure!(
        applied <= log.last,
        "the engine holds entry {applied}, and the log ends at {}: parts of the log are missing",
        log.last
    );
    Ok(())
}

/// Reads the engine files that another member has sent.
fn check_files(folder: &Path) -> anyhow::Result<Facts> {
    database::Source::open(folder)?;
    let checked = engine_files::check(folder)?;
    Ok(into_facts(json!({
        "applied": checked.applied.index,
        "rows": checked.rows,
        "checksum": "fits",
    })))
}

/// Reads a database in etcd's format.
fn check_database(file: &Path) -> anyhow::Result<Facts> {
    let checked = database::check(file)?;
    Ok(into_facts(json!({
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
