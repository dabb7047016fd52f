//! How a command runs and ends: its runtime, its signals, and the exit codes and errors of etcd's tools.

use std::{fmt, process::ExitCode};

use anyhow::Context;

use crate::{format_error, signals::ShutdownSignals};

/// The exit code of a failure that has no more specific code.
pub const FAILED: u8 = 1;
/// The exit code for an invalid command line, as in Go's flag package.
pub const USAGE: u8 = 2;
/// etcdctl's exit code when no member can be reached.
pub const BAD_CONNECTION: u8 = 2;
/// etcdctl's exit code for a value of a flag that is not supported.
pub const BAD_FEATURE: u8 = 4;
/// etcdctl's exit code for a stream that broke off.
pub const INTERRUPTED: u8 = 5;
/// etcdctl's exit code for failed input or output.
pub const IO_FAILED: u8 = 6;
/// etcdctl's exit code for invalid arguments.
pub const BAD_ARGUMENTS: u8 = 128;
/// The exit code that shells report for a program that was ended by SIGINT.
pub const SIGNALED: u8 = 130;
/// The exit code that shells report for a program that was ended by SIGPIPE.
pub const PIPE_CLOSED: u8 = 141;

/// Why a command failed, with its exit code.
#[derive(Debug)]
pub struct CommandError {
    /// The exit code.
    pub code: u8,
    /// The error that is printed.
    pub why: anyhow::Error,
}

impl CommandError {
    /// An error with this exit code and message.
    pub fn new(code: u8, why: impl fmt::Display + fmt::Debug + Send + Sync + 'static) -> Self {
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

/// Runs a future on a new runtime, and does not wait for its threads: one may hang in a cancelled call, or in a read of
/// standard input.
///
/// # Errors
/// The future fails, or the runtime cannot start.
pub fn block_on<T, E: From<anyhow::Error>>(
    future: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("could not start the runtime")?;
    let result = runtime.block_on(future);
    runtime.shutdown_background();
    logging::flush();
    result
}

/// Runs a command, prints its error, and returns its exit code.
pub fn run_to_end(command: impl Future<Output = Result<(), CommandError>>) -> ExitCode {
    let Err(CommandError { code, why }) = block_on(command) else {
        return ExitCode::SUCCESS;
    };
    // A closed pipe is not worth a message: a reader such as `head` closes it when it has read enough.
    if code != PIPE_CLOSED {
        eprintln!("Error: {}", format_error(&why));
    }
    ExitCode::from(code)
}

/// Runs a service (`gateway`, `grpc-proxy`) until it fails. Like etcd, it prints the error without a prefix. `verbose`
/// enables debug logging.
pub fn run_service<F>(verbose: bool, serve: impl FnOnce() -> F) -> ExitCode
where
    F: Future<Output = anyhow::Result<()>>,
{
    if let Err(error) = logging::init_default(verbose) {
        eprintln!("cairn cannot start: {}", format_error(&error));
    } else if let Err(error) = block_on(async { serve().await }) {
        eprintln!("{}", format_error(&error));
    }
    ExitCode::from(FAILED)
}

/// Waits for SIGINT or SIGTERM.
pub async fn wait_for_signal() -> anyhow::Result<()> {
    ShutdownSignals::listen()?.recv().await;
    Ok(())
}
