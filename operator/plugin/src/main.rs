//! `kubectl-cairn`: the plugin without the operator, for the machines that people work on.

use std::{env, process::ExitCode};

fn main() -> ExitCode {
    // A downloaded file may have any name.
    plugin::run_if_invoked_as_plugin()
        .unwrap_or_else(|| plugin::run(env::args_os().skip(1).collect()))
}
