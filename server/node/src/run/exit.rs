//! How the process ends: its last log lines, its exit code, and the termination message for the operator.

use std::{
    env, io,
    os::unix::process::CommandExt,
    process::{Command, ExitCode},
};

use config::{Config, Guard, Log};
use contract::Refusal;
use datadir::failure::Failure;
use mvcc::Fault;
use process::{command::FAILED, files, format_error};
use tracing::{Level, enabled, error, info, warn};

use crate::{guard, shared::StopReason};

/// Maximum number of characters of an error in the termination message, which must fit in the kubelet's 4 KiB.
const MAX_TERMINATION_CHARS: usize = 1500;

/// Reports invalid flags as etcd does, and returns the exit code. The error goes to the configured `log`, or to the
/// default one.
pub fn report_invalid_flags(problem: &str, log: Option<&Log>) -> ExitCode {
    let initialized = match log {
        Some(log) => logging::init(log),
        None => {
            let verbose = false;
            logging::init_default(verbose)
        }
    };
    match (initialized, log) {
        (Ok(()), _) if enabled!(Level::WARN) => warn!(error = problem, "failed to verify flags"),
        // The log level hides warnings. etcd would exit silently, but Cairn logs an error.
        (Ok(()), _) => error!(error = problem, "failed to verify flags"),
        // The configured log is unusable, so report that in the default one.
        (Err(error), Some(_)) => return report_invalid_flags(&format_error(&error), None),
        (Err(error), None) => eprintln!("{problem}\n{}", format_error(&error)),
    }
    logging::flush();
    ExitCode::from(FAILED)
}

/// Logs why the member stopped or did not start, and returns the exit code.
pub(super) fn report_outcome(config: &Config, outcome: anyhow::Result<StopReason>) -> ExitCode {
    match outcome {
        Ok(StopReason::Signal) => ExitCode::SUCCESS,
        Ok(StopReason::NewRole) => {
            info!("restarting for the new role");
            let error = restart();
            error!(%error, "could not restart; start this member again");
            ExitCode::from(FAILED)
        }
        Ok(StopReason::Removed) => {
            error!("the member has been permanently removed from the cluster");
            match &config.guard {
                // Under the operator, a plain exit would only restart the member, so it reports a refusal. Without
                // the operator it exits with success, as etcd does.
                Some(guard) => report_refusal(guard, &Refusal::Removed),
                None => ExitCode::SUCCESS,
            }
        }
        Ok(StopReason::Fatal(failure)) => {
            error!(error = failure.why, "cairn cannot go on");
            report_failure(config, failure)
        }
        Err(error) => {
            let failure = Failure::from(&error);
            error!(error = failure.why, "cairn cannot start");
            match (&config.guard, error.downcast_ref::<Refusal>()) {
                (Some(guard), Some(refusal)) => report_refusal(guard, refusal),
                _ => report_failure(config, failure),
            }
        }
    }
}

/// Replaces this process with a new one that has the same ID, so that no supervisor notices. Returns only on a failure.
fn restart() -> io::Error {
    logging::flush();
    files::restore_umask();
    // The link still works after an upgrade has replaced the file, but would name the process "exe".
    let program = env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = env::args_os();
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    command
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .exec()
}

/// Returns the exit code of a member that cannot start or continue. If a restart cannot help, the operator gets a
/// termination message.
fn report_failure(config: &Config, Failure { why, fault }: Failure) -> ExitCode {
    if fault == Fault::FullDisk {
        error!(
            "the disk is full: free space on it or enlarge it, and start again; nothing that was \
             acknowledged is lost"
        );
    }
    if fault == Fault::FailedDisk {
        error!(
            "the disk fails: check its device and its mount. No acknowledged write is lost as long as a quorum of \
             members has its data"
        );
    }

    let message = || why.chars().take(MAX_TERMINATION_CHARS).collect();
    // Only a member under the operator has a guard. Damaged data or a failed disk makes it refuse to run again.
    match (&config.guard, fault) {
        (Some(guard), Fault::Data) => report_refusal(guard, &Refusal::Damaged(message())),
        (Some(guard), Fault::FailedDisk) => report_refusal(guard, &Refusal::DiskFailed(message())),
        _ => ExitCode::from(FAILED),
    }
}

/// Writes the termination message of a refusal, and returns its exit code.
fn report_refusal(guard: &Guard, refusal: &Refusal) -> ExitCode {
    guard::write_termination_message(guard, refusal);
    ExitCode::from(refusal.exit_code())
}
