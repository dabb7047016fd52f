//! `kubectl cairn`: the kubectl plugin, as a program of its own and inside the operator's.
//!
//! Owns: the commands, their output and their completion. It uses only what users can also do by hand: annotations,
//! spec fields, `EtcdBackup`, `EtcdRestore` and etcd's API.
//!
//! Must never know: how the operator reconciles. The operator checks each request again, so the checks here only make
//! errors come earlier.
//!
//! Start reading in `cli.rs`, then `commands.rs`. `changes.rs`, `backups.rs`, `recovery.rs`, `goal.rs`, `status.rs`,
//! `explain.rs` and `redact.rs` do no I/O.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod apply;
mod backups;
mod changes;
mod cli;
mod cluster;
mod commands;
mod complete;
mod credentials;
mod etcdctl;
mod explain;
#[cfg(test)]
mod fixtures;
mod goal;
mod import;
mod inspect;
mod leader;
mod members;
mod migrate;
mod platform;
mod proxy;
mod recovery;
mod redact;
mod report;
mod session;
mod site;
mod status;
mod terminal;
pub mod text;
mod tunnel;
mod upgrade;

use std::{env, ffi::OsString, iter, path::Path, pin::pin, process::ExitCode, time::Duration};

use anyhow::{Context as _, Result};
use clap::Parser;
use tokio::{runtime::Builder, time::timeout};

use self::cli::Cli;

/// The file name under which kubectl looks for the plugin.
const PROGRAM: &str = "kubectl-cairn";
/// The file name under which kubectl looks for the plugin's completion.
const COMPLETION_PROGRAM: &str = "kubectl_complete-cairn";
/// How long etcdctl may clean up after ctrl-C, for example to release a lock.
const ETCDCTL_GRACE: Duration = Duration::from_secs(3);

/// Runs the plugin if the program was started under one of the plugin's names.
pub fn run_if_invoked_as_plugin() -> Option<ExitCode> {
    let mut arguments = env::args_os();
    let program = arguments.next()?;
    match Path::new(&program).file_stem()?.to_str()? {
        PROGRAM => Some(run(arguments.collect())),
        COMPLETION_PROGRAM => {
            let words = arguments.map(|word| word.to_string_lossy().into_owned());
            Some(block_on(complete::run(words.collect())))
        }
        _ => None,
    }
}

/// Runs the plugin with the arguments that follow `kubectl cairn`.
pub fn run(arguments: Vec<OsString>) -> ExitCode {
    let cli = Cli::parse_from(iter::once(PROGRAM.into()).chain(arguments));
    block_on(commands::run(cli))
}

/// Runs a command on a new runtime, and prints its error.
fn block_on(work: impl Future<Output = Result<ExitCode>>) -> ExitCode {
    proxy::normalize_variables();
    let runtime = Builder::new_current_thread().enable_all().build();
    let result = runtime
        .context("could not start the runtime")
        .and_then(|runtime| {
            let result = runtime.block_on(run_until_signal(work));
            // Do not wait for blocking threads: one may still be reading a confirmation from stdin.
            runtime.shutdown_background();
            result
        });
    result.unwrap_or_else(|error| {
        terminal::print_note(&format!("error: {}", crate::text::error_chain(&error)));
        ExitCode::FAILURE
    })
}

/// Runs `work` until it ends or a signal arrives. The signal drops `work` instead of killing the process, so that its
/// temporary key files are removed and its child processes are killed.
async fn run_until_signal(work: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    let caught = platform::catch_signals().context("could not install a signal handler")?;

    let mut work = pin!(work);
    let signal = tokio::select! {
        biased;
        signal = caught => signal,
        result = &mut work => return result,
    };
    // The terminal has sent ctrl-C to etcdctl too, so give it time to clean up. If etcdctl has not started yet, `work`
    // is not polled again, because that would start it.
    if signal == platform::INTERRUPT && etcdctl::has_started() {
        let _ = timeout(ETCDCTL_GRACE, work).await;
    }
    Ok(signal_exit_code(signal))
}

/// The exit code that a shell reports for a process that a signal has ended.
fn signal_exit_code(signal: i32) -> ExitCode {
    u8::try_from(128 + signal).map_or(ExitCode::FAILURE, ExitCode::from)
}
