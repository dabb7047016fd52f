//! How a command that stands for one of etcd's tools ends: with that tool's exit code, and its form of an error.

use std::{fmt, process::ExitCode};

use anyhow::Context;

use crate::{FAILED, failure};

/// Exit codes of etcd's tools.
pub(crate) const BAD_CONNECTION: u8 = 2;
pub(crate) const BAD_FEATURE: u8 = 4;
pub(crate) const INTERRUPTED: u8 = 5;
pub(crate) const IO_FAILED: u8 = 6;
pub(crate) const BAD_ARGUMENTS: u8 = 128;
/// The exit codes of a program that SIGINT or SIGPIPE ended, as shells have them.
pub(crate) const SIGNALED: u8 = 130;
pub(crate) const PIPE_CLOSED: u8 = 141;

/// Why a command failed, with its exit code.
#[derive(Debug)]
pub(crate) struct CommandError {
    pub code: u8,
    pub why: anyhow::Error,
}

impl CommandError {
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

/// Runs a command, prints its error, and returns its exit code.
pub(crate) fn run_to_end(command: impl Future<Output = Result<(), CommandError>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("could not start the runtime");
    let done = runtime.map_err(CommandError::from).and_then(|runtime| {
        let done = runtime.block_on(command);
        // A thread may hang in a cancelled call.
        runtime.shutdown_background();
        done
    });

    let Err(CommandError { code, why }) = done else {
        return ExitCode::SUCCESS;
    };
    // A reader such as `head` closes the pipe when it has enough.
    if code != PIPE_CLOSED {
        eprintln!("Error: {}", failure::describe(&why));
    }
    ExitCode::from(code)
}
