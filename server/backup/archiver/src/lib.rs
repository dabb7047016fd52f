//! `cairn backup`: writes an archive of a cluster, and restores a cluster from it.
//!
//! Owns: the archiver, and the commands that list, verify and restore what it wrote.
//!
//! Must never know: how an archive is laid out and encrypted (`archive`), or a running member's insides.
//!
//! Terms: a *history* is the backups of one cluster's log. It consists of *bases* (full snapshots) and log objects. The
//! *journal* is the stream of raft entries from a member. A *moment* is a log index with the time when it was current.
//!
//! Start reading in `run`. `grammar.rs` has the flags.
//!
//! Writing: `run.rs` is the archiver. In it `follow.rs` archives the journal with the times that `clocks.rs` chooses,
//! and `maintenance.rs` takes, verifies and deletes bases. `survey.rs` and `scrub.rs` check what the archive still has,
//! and `status.rs` reports on all of them. `history.rs` finds the cluster's history, and `base.rs` takes a database.
//! `forecast.rs` estimates the time of a restore and the growth of the archive.
//! `owner.rs` keeps other clusters out of the archive, and `site.rs` is the link to a standby.
//!
//! Reading: `newest.rs` chooses a history, `moment.rs` finds the objects for a moment, and `replay.rs` builds its
//! state, for `restore.rs`, `verify.rs`, `log.rs`, and `source.rs`, through which the crate `inspect` reads it.
//! `users.rs` chooses the users of a restored cluster. `import.rs` restores a snapshot in place of an archive.

mod base;
mod check;
mod clocks;
mod folder_owner;
mod follow;
mod forecast;
pub mod grammar;
mod history;
mod import;
mod list;
mod log;
mod maintenance;
mod moment;
mod newest;
mod next_steps;
mod owner;
mod pending;
mod progress;
mod replay;
mod restore;
mod rows;
mod run;
mod scratch;
mod scrub;
mod site;
mod source;
mod status;
mod survey;
mod users;
mod verify;

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, anyhow};
use archive::{Archive, Key, Keys, Location, Variables};
use client::Members;
use contract::backup::{FAILURE_CODES_VARIABLE, TaskFailure};
use inspect::value::Secrets;
use jiff::Timestamp;
use process::{
    allocator,
    command::{FAILED, wait_for_signal},
    files, format_error,
};
use serde::Serialize;

pub use self::source::{SourceFlags, open_source};
use self::{
    grammar::{Backup, BackupTask},
    scratch::ScratchDir,
};

/// How long threads get at exit to remove their temporary files. A thread may hang in a cancelled call.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a `cairn backup` command. Errors go to standard error.
pub fn start(backup: &Backup) -> ExitCode {
    // Archives and temporary files hold all keys, and password hashes.
    files::set_private_umask();
    // `run` and `verify` work in a small pod, so the memory that they free after each log object must return to the
    // system. A restore keeps freed pages, because it needs speed.
    if matches!(backup.task, BackupTask::Run(..) | BackupTask::Verify { .. }) {
        allocator::disable_page_retention();
    }

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let result = runtime.context("could not start the runtime").and_then(|runtime| {
        let is_service = matches!(backup.task, BackupTask::Run(..));
        let result = runtime.block_on(async {
            tokio::select! {
                result = run(backup) => result,
                // This branch is off for `run`, which handles signals itself to write its pending entries first.
                signal = wait_for_signal(), if !is_service => signal.and(Err(anyhow!("interrupted; run the command again"))),
            }
        });
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        logging::flush();
        result
    });

    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    if error.is::<OutputClosed>() {
        return ExitCode::SUCCESS;
    }
    let code = match error.downcast_ref() {
        Some(archive::Error::NoArchive(_))
            if std::env::var_os(FAILURE_CODES_VARIABLE).is_some() =>
        {
            TaskFailure::NoArchive as u8
        }
        _ => FAILED,
    };
    let error = format_error(&error);
    eprintln!("Error: {error}");
    if let Some(path) = &backup.result_file {
        let _ = fs::write(path, error);
    }
    ExitCode::from(code)
}

fn read_keys(current: Option<&Path>, former: &[PathBuf]) -> anyhow::Result<Keys> {
    let former = former.iter().map(|path| Key::read(path));
    Ok(Keys {
        current: current.map(Key::read).transpose()?,
        former: former.collect::<Result<_, _>>()?,
        allow_unencrypted: false,
    })
}

fn read_variables() -> Variables {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Opens an archive with the credentials of the environment.
async fn open_archive(
    location: &str,
    keys: Keys,
    create_if_missing: bool,
) -> anyhow::Result<Archive> {
    let archive = Archive::open(&location.parse()?, &read_variables(), create_if_missing).await?;
    Ok(archive.with_keys(keys))
}

async fn run(backup: &Backup) -> anyhow::Result<()> {
    let location: Location = backup.archive.parse()?;
    let keys = Keys {
        allow_unencrypted: backup.allow_unencrypted,
        ..read_keys(backup.key_file.as_deref(), &backup.former_key_files)?
    };
    let open_or_create = async || open_archive(&backup.archive, keys.clone(), true).await;
    let open_existing = async || open_archive(&backup.archive, keys.clone(), false).await;
    let new_scratch = || {
        ScratchDir::new(
            backup
                .scratch_dir
                .clone()
                .unwrap_or_else(std::env::temp_dir),
        )
    };
    let new_members =
        |client| Members::new(client).map(|members| members.with_discovery(backup.all_members));

    match backup.task {
        BackupTask::Run(..)
        | BackupTask::Now(_)
        | BackupTask::Verify { .. }
        | BackupTask::Check { read_only: false } => folder_owner::check(&location)?,
        BackupTask::Check { read_only: true }
        | BackupTask::List
        | BackupTask::Log { .. }
        | BackupTask::Restore(_) => {}
    }
    match &backup.task {
        BackupTask::Run(client, settings) => {
            logging::init_default(false)?;
            let members = new_members(client)?;
            let scratch = new_scratch()?;
            run::run(open_or_create().await?, members, settings, scratch).await
        }
        BackupTask::Now(client) => {
            let members = new_members(client)?;
            let scratch = new_scratch()?;
            // Create no archive unless a member responds.
            members.check().await?;
            let base = base::back_up_now(&open_or_create().await?, &members, &scratch).await?;
            let text = format!(
                "Backed up revision {} (index {}) to {location}: {} bytes, {} compressed",
                base.revision, base.index, base.bytes, base.compressed_bytes
            );
            print_result(backup, &base, &text)
        }
        BackupTask::Check { read_only } => {
            check::check(&location, keys.clone(), *read_only, backup.json).await
        }
        BackupTask::List => list::list(&open_existing().await?, backup.json).await,
        BackupTask::Verify { history, all } => {
            let archive = open_existing().await?;
            verify::verify_history(&archive, history, *all, &new_scratch()?, backup.json).await
        }
        BackupTask::Log {
            key,
            history,
            show_secrets,
        } => {
            let (archive, secrets) = (open_existing().await?, Secrets::shown_if(*show_secrets));
            log::log(
                &archive,
                key,
                history,
                secrets,
                &new_scratch()?,
                backup.json,
            )
            .await
        }
        BackupTask::Restore(settings) => {
            let output = restore::Output::from_flags(&settings.output)?;
            let target = moment::parse(&settings.to)?;
            let outcome = match output.check_or_reuse()? {
                Some(earlier_result) => earlier_result.into(),
                None => {
                    let folder = backup.scratch_dir.as_deref().unwrap_or(output.folder());
                    let scratch = ScratchDir::new(folder.to_owned())?;
                    match &settings.stdin_sha256 {
                        Some(sha256) => import::import(sha256.clone(), output.clone(), scratch)
                            .await?
                            .into(),
                        None => {
                            restore::restore(
                                &open_existing().await?,
                                settings,
                                target,
                                output.clone(),
                                &scratch,
                            )
                            .await?
                        }
                    }
                }
            };
            print_result(backup, &outcome.restored, &outcome.describe(&output))
        }
    }
}

/// Prints `text`, or `result` as JSON if that was requested. The result file, if there is one, always gets the JSON.
fn print_result(backup: &Backup, result: &impl Serialize, text: &str) -> anyhow::Result<()> {
    let json = serde_json::to_string(result)?;
    if let Some(path) = &backup.result_file {
        fs::write(path, &json).with_context(|| format!("could not write {}", path.display()))?;
    }
    print_line(if backup.json { &json } else { text })
}

/// The reader closed standard output early, as `head` does. The command still exits with success.
#[derive(Debug, thiserror::Error)]
#[error("standard output is closed")]
struct OutputClosed;

fn print_line(line: &str) -> anyhow::Result<()> {
    match writeln!(io::stdout(), "{line}") {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(OutputClosed.into()),
        written => written.context("could not write to standard output"),
    }
}

/// The current time, in milliseconds since 1970.
fn now() -> i64 {
    Timestamp::now().as_millisecond()
}

/// The delay after consecutive failures: one second, doubled each time up to `max`.
fn backoff(failures: u32, max: Duration) -> Duration {
    // Limit the exponent, so that the shift cannot overflow.
    Duration::from_secs(1 << failures.saturating_sub(1).min(16)).min(max)
}
