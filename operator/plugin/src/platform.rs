//! What differs between Unix and Windows: signals, process groups and the modes of files.

#[cfg(unix)]
pub use unix::*;
#[cfg(windows)]
pub use windows::*;

/// The number of SIGINT, which ctrl-C sends.
pub const INTERRUPT: i32 = 2;

#[cfg(unix)]
mod unix {
    use std::{
        fs::{File, Permissions},
        io,
        os::unix::{
            fs::{OpenOptionsExt, PermissionsExt},
            process::ExitStatusExt,
        },
        path::Path,
        process::ExitStatus,
    };

    use futures::future::select_all;
    use tempfile::TempDir;
    use tokio::{
        process::Command,
        signal::unix::{SignalKind, signal},
    };

    /// Catches the signals that would end the process. The future returns the number of the first.
    pub fn catch_signals() -> io::Result<impl Future<Output = i32>> {
        let kinds = [
            SignalKind::interrupt(),
            SignalKind::terminate(),
            SignalKind::hangup(),
            SignalKind::quit(),
        ];
        let mut signals = Vec::new();
        for kind in kinds {
            let mut stream = signal(kind)?;
            signals.push(Box::pin(async move {
                stream.recv().await;
                kind.as_raw_value()
            }));
        }
        Ok(async { select_all(signals).await.0 })
    }

    /// The signal that has ended a child process.
    pub fn ending_signal(status: ExitStatus) -> Option<i32> {
        status.signal()
    }

    /// Keeps the terminal's ctrl-C from a child process.
    pub fn in_own_process_group(command: &mut Command) -> &mut Command {
        command.process_group(0)
    }

    /// Creates a temporary folder that only the user can enter.
    pub fn create_private_folder(prefix: &str) -> io::Result<TempDir> {
        tempfile::Builder::new()
            .prefix(prefix)
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
    }

    /// Creates a file that only the user can read. It fails if the file exists.
    pub fn create_private_file(path: &Path) -> io::Result<File> {
        File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
    }
}

/// A file inherits the access list of its folder here, and the temporary folder is the user's own.
#[cfg(windows)]
mod windows {
    use std::{fs::File, io, path::Path, process::ExitStatus};

    use tempfile::TempDir;
    use tokio::{
        process::Command,
        signal::windows::{ctrl_break, ctrl_c, ctrl_close},
    };

    const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
    /// The number of SIGTERM.
    const TERMINATE: i32 = 15;

    pub fn catch_signals() -> io::Result<impl Future<Output = i32>> {
        let (mut interrupt, mut quit, mut close) = (ctrl_c()?, ctrl_break()?, ctrl_close()?);
        Ok(async move {
            tokio::select! {
                _ = interrupt.recv() => super::INTERRUPT,
                _ = quit.recv() => TERMINATE,
                _ = close.recv() => TERMINATE,
            }
        })
    }

    pub fn ending_signal(_: ExitStatus) -> Option<i32> {
        None
    }

    pub fn in_own_process_group(command: &mut Command) -> &mut Command {
        command.creation_flags(CREATE_NEW_PROCESS_GROUP)
    }

    pub fn create_private_folder(prefix: &str) -> io::Result<TempDir> {
        TempDir::with_prefix(prefix)
    }

    pub fn create_private_file(path: &Path) -> io::Result<File> {
        File::create_new(path)
    }
}
