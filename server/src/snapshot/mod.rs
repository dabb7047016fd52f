//! `cairn snapshot`: saves, inspects, verifies and restores snapshot files, with the messages and exit codes of etcdctl
//! and etcdutl.

mod restore;
mod save;
mod status;

use std::{fmt, path::Path, process::ExitCode};

use anyhow::Context;
use config::{Snapshot, SnapshotTask};
use tokio::{
    select,
    signal::unix::{SignalKind, signal},
};

use crate::{FAILED, failure};

/// Exit codes of etcd's tools.
const BAD_FEATURE: u8 = 4;
const INTERRUPTED: u8 = 5;
const BAD_ARGUMENTS: u8 = 128;
/// The exit code of a program that SIGINT ended, as shells have it.
const SIGNALED: u8 = 130;

/// Why a command failed, with its exit code.
#[derive(Debug)]
struct CommandError {
    code: u8,
    why: anyhow::Error,
}

impl CommandError {
    fn new(code: u8, why: impl fmt::Display + fmt::Debug + Send + Sync + 'static) -> Self {
        Self {
            code,
            why: anyhow::Error::msg(why),
        }
    }
}

impl<E: Into<anyhow::Error>> From<E> for CommandError {
    fn from(error: E) -> Self {
        Self {
            code: FAILED,
            why: error.into(),
        }
    }
}

/// Runs a `cairn snapshot` command.
pub(crate) fn start(snapshot: Snapshot) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("could not start the runtime");
    let done = runtime.map_err(CommandError::from).and_then(|runtime| {
        let done = runtime.block_on(run(snapshot));
        // A thread may hang in a cancelled call.
        runtime.shutdown_background();
        done
    });
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(CommandError { code, why }) => {
            eprintln!("Error: {}", failure::describe(&why));
            ExitCode::from(code)
        }
    }
}

async fn run(Snapshot { files, task }: Snapshot) -> Result<(), CommandError> {
    let [file] = &files[..] else {
        let problem = match task {
            SnapshotTask::Save { .. } => "snapshot save expects one argument <filename>",
            SnapshotTask::Status { .. } => "snapshot status requires exactly one argument",
            SnapshotTask::Verify => "snapshot verify requires exactly one argument",
            SnapshotTask::Restore(_) => "snapshot restore requires exactly one argument",
        };
        return Err(CommandError::new(BAD_ARGUMENTS, problem));
    };
    let file = Path::new(file);
    match task {
        SnapshotTask::Save { client, limit } => save::save(&client, limit, file).await,
        SnapshotTask::Status { write_out } => status::print(file, &write_out),
        SnapshotTask::Verify => verify(file),
        SnapshotTask::Restore(wanted) => restore::restore(file, *wanted).await,
    }
}

/// Checks everything in a file that can be checked.
fn verify(file: &Path) -> Result<(), CommandError> {
    let snapshot = ::restore::Snapshot::open(file)?;
    snapshot.verify()?;
    // A checksum only says that the file is as it was written.
    snapshot.check_pages()?;
    let rows = snapshot.check_rows()?;
    println!("{} is intact: {rows} rows", file.display());
    if !snapshot.has_sum()? {
        println!(
            "It has no SHA-256, so a changed value is not noticed: it is a copy of a database, and not of \
             'snapshot save'"
        );
    }
    Ok(())
}

/// Waits for SIGINT or SIGTERM.
pub(crate) async fn wait_for_signal() -> anyhow::Result<()> {
    let watch = |kind| signal(kind).context("could not watch for signals");
    let mut interrupt = watch(SignalKind::interrupt())?;
    let mut terminate = watch(SignalKind::terminate())?;
    select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}
