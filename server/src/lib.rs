//! `cairn`: an etcd-compatible server.
//!
//! Owns: the dispatch of the command line, to `node` for a member, and to `cli` or `archiver` for a sub-command.
//!
//! Must never know: that its failpoints can be enabled. Only `bin/cairn-failpoints` enables them.
//!
//! Start reading in [`main`].

use std::process::ExitCode;

use cli::{
    Command, Error, admin, check, export, grpc_proxy, inspect, keys, mcp_server, migrate, snapshot,
    standby, tcp_gateway, usage,
};
use process::{
    allocator::{self, Jemalloc},
    command::{FAILED, USAGE},
};

#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// The settings that jemalloc reads at its start. With its defaults, a third of a long list's CPU is page faults.
/// - Blocks from 1 MiB on share one arena, so a response reuses the pages of one that another thread has built.
/// - Freed pages stay for two seconds. Without a background thread, that arena would return them at once.
/// - The profiler can only be switched on here. It takes no samples before `heap::start_sampling`.
#[allow(unsafe_code)]
// SAFETY: jemalloc defines this symbol weakly, as a pointer to a C string.
#[unsafe(export_name = "_rjem_malloc_conf")]
static JEMALLOC_SETTINGS: &u8 = &concat!(
    cfg_select! {
        target_env = "gnu" => {
            "oversize_threshold:1048576,dirty_decay_ms:2000,background_thread:true,max_background_threads:1,"
        }
        _ => { "" }
    },
    "prof:true,prof_active:false,prof_accum:true\0"
)
.as_bytes()[0];

/// Runs the command line, and returns the exit code.
pub fn main() -> ExitCode {
    // Each of glibc's arenas keeps the pages that it once needed, so limit them before any thread starts.
    allocator::limit_arenas();

    let (args, env) = node::command_line();
    match cli::parse(args, env, |path| std::fs::read(path)) {
        Ok(Command::Version) => {
            print!("{}", version());
            ExitCode::SUCCESS
        }
        Ok(Command::Help) => {
            print!("{}", cli::help());
            ExitCode::SUCCESS
        }
        Ok(Command::Run(config)) => node::start(*config),
        Ok(Command::Export { config, output }) => export::start(&config, &output),
        Ok(Command::Check { config, json }) => check::start(&config, json),
        Ok(Command::TcpGateway(gateway)) => tcp_gateway::start(&gateway),
        Ok(Command::GrpcProxy(proxy)) => grpc_proxy::start(&proxy),
        Ok(Command::Backup(backup)) => archiver::start(&backup),
        Ok(Command::Snapshot(snapshot)) => snapshot::start(*snapshot),
        Ok(Command::Migrate(command)) => migrate::start(&command),
        Ok(Command::Standby(command)) => standby::start(&command),
        Ok(Command::Mcp(settings)) => mcp_server::start(&settings),
        Ok(Command::Keys(command)) => keys::start(&command),
        Ok(Command::Admin(command)) => admin::start(&command),
        Ok(Command::Inspect(command)) => inspect::start(&command),
        Ok(Command::Usage { client, json }) => usage::start(&client, json),
        Ok(Command::Print(text)) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(Error::Command(message)) => {
            eprintln!("{message}");
            ExitCode::from(FAILED)
        }
        Err(Error::Server(config::Error::Usage(problem))) => {
            eprintln!("{problem}\nSee 'cairn --help' for all flags.");
            ExitCode::from(USAGE)
        }
        Err(Error::Server(config::Error::Logged(problem, log))) => {
            node::report_invalid_flags(&problem, Some(&log))
        }
        Err(Error::Server(config::Error::Invalid(problem))) => {
            node::report_invalid_flags(&problem, None)
        }
    }
}

/// The output of `--version`: etcd's lines, which launchers parse, then Cairn's own.
fn version() -> String {
    let os = std::env::consts::OS;
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!(
        "etcd Version: {}\nGit SHA: none\nGo Version: none\nGo OS/Arch: {os}/{arch}\n\
         cairn Version: {}\n",
        state::version::SERVER,
        env!("CARGO_PKG_VERSION")
    )
}
