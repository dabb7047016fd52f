//! The server with failpoints enabled, for tests. Never ship it: any client that reaches the port in `GOFAIL_HTTP` can
//! kill it.
//!
//! As in a gofail build of etcd, `GOFAIL_FAILPOINTS` has the initial settings as `name=terms;name=terms`. `GOFAIL_HTTP`
//! is the address for setting failpoints at run time.

mod http;

use std::process::ExitCode;

use rustix::process::{Resource, Rlimit, setrlimit};

/// gofail's exit code for invalid settings.
const FAILED: u8 = 1;

fn main() -> ExitCode {
    failpoint::enable();
    // A failpoint that kills the process is not a bug, so a core dump is useless.
    let no_core = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    // If the limit cannot be set, a crash at worst leaves a core file.
    let _ = setrlimit(Resource::Core, no_core);
    if let Err(problem) = apply_environment() {
        eprintln!("cairn-failpoints cannot start: {problem}");
        return ExitCode::from(FAILED);
    }
    cairn::main()
}

/// Applies the `GOFAIL_*` environment variables.
fn apply_environment() -> Result<(), String> {
    if let Ok(text) = std::env::var("GOFAIL_FAILPOINTS") {
        let pairs = failpoint::split(&text)
            .map_err(|part| format!("GOFAIL_FAILPOINTS: bad failpoint {part:?}"))?;
        for (name, terms) in pairs {
            failpoint::set_terms(name, terms)
                .map_err(|error| format!("GOFAIL_FAILPOINTS: {name}={terms}: {error}"))?;
        }
    }
    match std::env::var("GOFAIL_HTTP") {
        Ok(address) if !address.is_empty() => http::serve(&address)
            .map_err(|error| format!("GOFAIL_HTTP: could not listen on {address}: {error}")),
        _ => Ok(()),
    }
}
