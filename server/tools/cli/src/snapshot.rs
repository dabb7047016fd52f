//! `cairn snapshot`: saves, inspects, verifies and restores snapshot files, with the messages and exit codes of etcdctl
//! and etcdutl.

pub(crate) mod grammar;
mod restore;
mod save;
pub(crate) mod status;

use std::{path::Path, process::ExitCode};

use process::command::{self, BAD_ARGUMENTS, CommandError};

use self::grammar::{Snapshot, SnapshotTask};

/// Runs a `cairn snapshot` command.
pub fn start(snapshot: Snapshot) -> ExitCode {
    command::run_to_end(run(snapshot))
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
        SnapshotTask::Restore(settings) => restore::restore(file, *settings).await,
    }
}

/// Verifies the checksum, the pages and the rows of a snapshot file.
fn verify(file: &Path) -> Result<(), CommandError> {
    let snapshot = ::snapshot::Snapshot::open(file)?;
    snapshot.verify()?;
    // The checksum only proves that the file is unchanged since it was written, so check its structure too.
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
