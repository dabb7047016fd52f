//! `cairn`: an etcd-compatible server.
//!
//! Owns: the process (flags, logging, signals, the exit code) and the wiring of all other crates. `node` runs the
//! member, `listen` its sockets, `security` their TLS.
//!
//! Must never know: that its failpoints can be enabled. Only `bin/cairn-failpoints` does that.
//!
//! Start reading in `run`, then `node.rs`.

mod addresses;
mod backup;
mod check;
mod command;
mod database;
mod debug;
mod discover;
mod engine_files;
mod export;
mod failure;
mod files;
mod front;
mod grpc_proxy;
mod guard;
mod http2_debug;
mod journald;
mod keys;
mod listen;
mod logging;
mod mcp_server;
mod node;
mod profile;
mod rotation;
mod security;
mod settings;
mod snapshot;
mod srv;
mod systemd;
mod tcp_gateway;
mod usage;

use std::{path::Path, process::ExitCode, sync::Arc, time::Duration};

use anyhow::Context;
use api::Serves;
use audit::Audit;
use axum::Router;
use check::Verdict;
use config::{Command, Config, Guard, Log, Url, is_secure};
use contract::Refusal;
use failure::Failure;
use front::Front;
use mvcc::Fault;
use nix::sys::signal::{SigSet, Signal};
use node::{Node, StopReason};
use rustix::mm::{MlockAllFlags, mlockall};
use security::MemberTls;
use serde_json::json;
use spans::{Collector, Tracer};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
};
use tracing::{Level, enabled, error, info, warn};

#[global_allocator]
static ALLOCATOR: profile::Allocator = profile::Allocator;

/// The exit code for an invalid command line, as in Go's flag package.
const USAGE: u8 = 2;
/// The exit code of a server that cannot start or continue.
const FAILED: u8 = 1;
/// With tracing or an audit stream, how long shutdown waits for the tasks of interrupted calls.
const TASK_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of characters of an error in the termination message. The kubelet reads 4 KiB.
const MAX_TERMINATION_CHARS: usize = 1500;

/// Runs the command line, and returns the exit code.
pub fn main() -> ExitCode {
    // Variables that are not UTF-8 cannot be ours.
    let env = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let args = std::env::args_os().skip(1);
    let args = args.map(|arg| arg.to_string_lossy().into_owned());
    match config::parse(args, env, |path| std::fs::read(path)) {
        Ok(Command::Version) => {
            print!("{}", version());
            ExitCode::SUCCESS
        }
        Ok(Command::Help) => {
            print!("{}", config::help());
            ExitCode::SUCCESS
        }
        Ok(Command::Run(config)) => start(*config),
        Ok(Command::Export { config, output }) => export(&config, &output),
        Ok(Command::Check { config, json }) => check(&config, json),
        Ok(Command::TcpGateway(gateway)) => tcp_gateway::start(&gateway),
        Ok(Command::GrpcProxy(proxy)) => grpc_proxy::start(&proxy),
        Ok(Command::Backup(backup)) => backup::start(&backup),
        Ok(Command::Snapshot(snapshot)) => snapshot::start(*snapshot),
        Ok(Command::Mcp(settings)) => mcp_server::start(&settings),
        Ok(Command::Keys(command)) => keys::start(&command),
        Ok(Command::Usage { client, json }) => usage::start(&client, json),
        Ok(Command::Say(text)) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(config::Error::Command(message)) => {
            eprintln!("{message}");
            ExitCode::from(FAILED)
        }
        Err(config::Error::Usage(problem)) => {
            eprintln!("{problem}\nSee 'cairn --help' for all flags.");
            ExitCode::from(USAGE)
        }
        Err(config::Error::Logged(problem, log)) => report_invalid_flags(&problem, Some(&log)),
        Err(config::Error::Invalid(problem)) => report_invalid_flags(&problem, None),
    }
}

/// Reports invalid flags as etcd does, and returns the exit code. The error goes to the configured `log`, or to the
/// default one.
fn report_invalid_flags(problem: &str, log: Option<&Log>) -> ExitCode {
    let begun = match log {
        Some(log) => logging::init(log),
        None => logging::init_default(false),
    };
    match (begun, log) {
        (Ok(()), _) if enabled!(Level::WARN) => warn!(error = problem, "failed to verify flags"),
        // At this log level etcd exits silently.
        (Ok(()), _) => error!(error = problem, "failed to verify flags"),
        // The configured log is unusable, so report that in the default one.
        (Err(error), Some(_)) => return report_invalid_flags(&failure::describe(&error), None),
        (Err(error), None) => eprintln!("{problem}\n{}", failure::describe(&error)),
    }
    ExitCode::from(FAILED)
}

/// Runs one of etcd's sub-commands until a signal or an error. Errors are printed as etcd prints them. `details`
/// enables debug logging.
fn run_command<F>(details: bool, serve: impl FnOnce() -> F) -> ExitCode
where
    F: Future<Output = anyhow::Result<()>>,
{
    if let Err(error) = logging::init_default(details) {
        eprintln!("cairn cannot start: {}", failure::describe(&error));
        return ExitCode::from(FAILED);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("could not start the runtime");
    let ended = runtime.and_then(|runtime| runtime.block_on(async { serve().await }));
    if let Err(error) = ended {
        eprintln!("{}", failure::describe(&error));
    }
    ExitCode::from(FAILED)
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

fn export(config: &Config, output: &Path) -> ExitCode {
    let exported = logging::init(&config.log).and_then(|()| export::run(config, output));
    match exported {
        Ok(()) => {
            println!(
                "{} is a data directory that etcd starts on",
                output.display()
            );
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("cairn cannot export: {}", failure::describe(&error));
            ExitCode::from(FAILED)
        }
    }
}

/// Exits with 0 if the data is intact, 1 if it is damaged, and 2 if it could not be read.
fn check(config: &Config, json: bool) -> ExitCode {
    let report = check::run(config);
    if json {
        print!("{}", report.to_json())
    } else {
        print!("{}", report.to_text())
    }
    match report.verdict() {
        Verdict::Whole => ExitCode::SUCCESS,
        Verdict::Damaged => ExitCode::from(FAILED),
        Verdict::Unchecked => ExitCode::from(USAGE),
    }
}

fn start(mut config: Config) -> ExitCode {
    if let Err(error) = logging::init(&config.log) {
        return report_invalid_flags(&failure::describe(&error), None);
    }
    if has_profiles(&config) {
        profile::start_sampling();
    }
    // Block them before any other thread exists, so that all threads inherit the mask.
    let held = shutdown_signals()
        .thread_block()
        .context("could not block signals");
    let runtime = held.and_then(|()| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime
            .enable_all()
            .build()
            .context("could not start the runtime")
    });
    let ended = runtime.and_then(|runtime| {
        let collector = start_collector(&config)?;
        let tracer = collector.as_ref().map(Collector::tracer);
        let mut audit = None;
        let ended = runtime.block_on(run(&mut config, tracer, &mut audit));
        let is_orderly = matches!(ended, Ok(StopReason::Asked | StopReason::Removed));
        if is_orderly && (collector.is_some() || audit.is_some()) {
            // Interrupted calls end with their tasks, and so do their spans and audit records.
            runtime.shutdown_timeout(TASK_DRAIN_TIMEOUT);
        } else {
            // Do not wait: a thread may hang in the call that failed.
            runtime.shutdown_background();
        }
        match collector {
            Some(collector) if is_orderly => collector.shut_down(),
            Some(collector) => collector.abandon(),
            None => {}
        }
        if let Some(audit) = audit {
            audit.drain();
        }
        ended
    });
    match ended {
        Ok(StopReason::Asked) => ExitCode::SUCCESS,
        Ok(StopReason::Removed) => {
            error!("the member has been permanently removed from the cluster");
            match &config.guard {
                // Under the operator, a plain exit would restart the member. etcd's launchers expect success.
                Some(guard) => report_refusal(guard, &Refusal::Removed),
                None => ExitCode::SUCCESS,
            }
        }
        Ok(StopReason::Fatal(failure)) => {
            error!(error = failure.why, "cairn cannot go on");
            report_failure(&config, failure)
        }
        Err(error) => {
            let failure = Failure::from(&error);
            error!(error = failure.why, "cairn cannot start");
            match (&config.guard, error.downcast_ref::<Refusal>()) {
                (Some(guard), Some(refusal)) => report_refusal(guard, refusal),
                _ => report_failure(&config, failure),
            }
        }
    }
}

/// Whether the pprof endpoints are served. As in etcd, the debug log level enables them too.
fn has_profiles(config: &Config) -> bool {
    config.enable_pprof || config.log.level == "debug"
}

/// The shutdown signals. They are blocked until a task listens for them. A signal that arrived after the handler is
/// installed but before the listener exists would be lost, and it is sent only once.
fn shutdown_signals() -> SigSet {
    SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM])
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

/// Runs the server until a signal or a fatal error. It sets `audit` to the stream that the caller must drain.
async fn run(
    config: &mut Config,
    tracer: Option<Tracer>,
    audit: &mut Option<Arc<Audit>>,
) -> anyhow::Result<StopReason> {
    if let Some(path) = &config.file {
        info!(
            path,
            "loaded server configuration, other configuration command line flags and environment \
             variables will be ignored if provided"
        );
    }
    for (name, value) in &config.variables {
        info!(
            "variable-name" = name,
            "variable-value" = value,
            "recognized and used environment variable"
        );
    }
    for warning in &config.warnings {
        warn!("{warning}");
    }
    logging::log_arguments();
    files::raise_limit()?;
    addresses::advertise_default_host(config);
    if config.memory_mlock {
        lock_memory()?;
    }
    let mut interrupt = signal(SignalKind::interrupt()).context("could not watch for signals")?;
    let mut terminate = signal(SignalKind::terminate()).context("could not watch for signals")?;
    // This is the main thread. All others keep the signals blocked.
    let listening = shutdown_signals().thread_unblock();
    listening.context("could not unblock signals")?;
    if config.client_memory_bytes == 0 {
        config.client_memory_bytes = budget::default_bytes();
    }
    let options = listen::Options::of(config);
    let peer_options = listen::Options {
        write_timeout: Some(config.raft_write_timeout),
        ..options
    };
    // Bind sockets first, so that a port in use fails the start before the data is touched.
    let bind = |urls: &[Url]| -> anyhow::Result<Vec<(Url, listen::BoundSockets)>> {
        let bound = urls
            .iter()
            .map(|url| Ok((url.clone(), listen::bind(url, options)?)));
        bound.collect()
    };
    let grpc = if config.listen_client_http.is_empty() {
        Serves::All
    } else {
        Serves::Grpc
    };
    let for_clients = |urls: &[Url], serves: Serves| -> anyhow::Result<_> {
        let listeners = bind_listeners(urls, options)?.into_iter();
        Ok(listeners.map(move |listener| (listener, serves)))
    };
    let clients = for_clients(&config.listen_client, grpc)?;
    let clients = clients.chain(for_clients(&config.listen_client_http, Serves::Http)?);
    let metrics = bind(&config.listen_metrics)?;
    let peers = bind_listeners(&config.listen_peer, options)?;
    files::keep_private();
    let called = tokio::select! {
        called = discover::begin(config) => called?,
        _ = interrupt.recv() => return Ok(StopReason::Asked),
        _ = terminate.recv() => return Ok(StopReason::Asked),
    };
    let effective = settings::effective_settings(config, node::has_data(config)?);
    info!(settings = %json!(effective), "starting an etcd server");
    let secured = MemberTls::load(config, called)?;
    let (stop, stopped) = watch::channel(false);
    let mut servers = JoinSet::new();
    // Serve probes from the start: a member that waits, or replays its WAL, is alive.
    let front = Front::new();
    for (url, bound) in metrics {
        info!(address = %url, "serving metrics");
        let tls_mode = secured.metrics_tls_mode(&url);
        let (router, stop) = (front.router(), stopped.clone());
        servers.spawn(listen::serve(
            bound, "metrics", tls_mode, router, options, stop,
        ));
    }
    let start = async {
        match config.guard.clone() {
            Some(guard) => guard::start(config, &guard, &front, &secured).await,
            None => Node::start(config, false, &secured).await,
        }
    };
    let node = tokio::select! {
        started = start => started?,
        _ = interrupt.recv() => return Ok(StopReason::Asked),
        _ = terminate.recv() => return Ok(StopReason::Asked),
    };
    *audit = node.audit();
    front.open(api::metrics_router(node.backend()));
    for Listener {
        bound,
        plain,
        secure,
    } in peers
    {
        let tls_mode = secured.peer_tls_mode(plain.is_some(), secure.is_some());
        for url in plain.iter().chain(&secure) {
            info!(address = display_address(url), "serving peer traffic");
        }
        let (router, stop) = (node.peer_router(), stopped.clone());
        let served = listen::serve(bound, listen::PEER, tls_mode, router, peer_options, stop);
        servers.spawn_on(served, node.peer_runtime());
    }
    let served = json!(settings::select(&effective, &settings::SERVED));
    let id = node.member_id();
    info!("local-member-id" = %format_args!("{id:x}"), settings = %served,
        "now serving peer/client/metrics");
    let profiles = if has_profiles(config) {
        profile::router()
    } else {
        Router::new()
    };
    let edge = api::RouterConfig {
        access: api::Access {
            origins: config.cors.iter().cloned().collect(),
            hosts: config.host_whitelist.iter().cloned().collect(),
        },
        gateway: config.gateway,
        tracer,
        extra_routes: debug::router(&node)
            .merge(profiles)
            .merge(listen::clients::router()),
    };
    let routes_of = |serves| -> anyhow::Result<_> {
        let router = edge.router(node.backend(), serves)?;
        // Hot calls would bypass the layer that prints headers.
        let hot = edge.hot_calls(node.backend(), serves);
        let routes = listen::Routes {
            router: http2_debug::wrap(router),
            hot: hot.filter(|_| !http2_debug::is_enabled()),
            budget: Some(node.budget()),
        };
        Ok((serves, routes))
    };
    let routes = [Serves::All, Serves::Grpc, Serves::Http].map(routes_of);
    let routes: Vec<_> = routes.into_iter().collect::<anyhow::Result<_>>()?;
    let serving = async {
        node.wait_ready().await;
        for (listener, serves) in clients {
            let (plain, secure) = (listener.plain, listener.secure);
            let tls_mode = secured.client_tls_mode(plain.is_some(), secure.is_some());
            let Some((_, routes)) = routes.iter().find(|(of, _)| *of == serves) else {
                continue;
            };
            let stop = stopped.clone();
            let options = listen::Options {
                pings: listen::PingRule::of(serves, config.keepalive_min_time),
                ..options
            };
            servers.spawn(listen::serve(
                listener.bound,
                listen::CLIENT,
                tls_mode,
                routes.clone(),
                options,
                stop,
            ));
            info!("ready to serve client requests");
            let traffic = match serves {
                Serves::All => "grpc+http",
                Serves::Grpc => "grpc",
                Serves::Http => "http",
            };
            if let Some(url) = plain {
                info!(
                    traffic,
                    address = display_address(&url),
                    "serving client traffic insecurely; this is strongly discouraged!"
                );
            }
            if let Some(url) = secure {
                info!(
                    traffic,
                    address = display_address(&url),
                    "serving client traffic securely"
                );
            }
        }
        // A systemd unit of type "notify" counts as started only now.
        systemd::notify_ready();
        node.wait_ended().await
    };
    let ended = tokio::select! {
        ended = serving => ended,
        ended = node.wait_ended() => ended,
        _ = interrupt.recv() => StopReason::Asked,
        _ = terminate.recv() => StopReason::Asked,
    };
    if let StopReason::Fatal(_) = ended {
        // Do not wait: a thread may hang in the call that failed.
        return Ok(ended);
    }
    if ended == StopReason::Asked {
        info!("received signal; shutting down");
        node.transfer_leadership().await;
    }
    // Fails only if there are no listeners.
    let _ = stop.send(true);
    while servers.join_next().await.is_some() {}
    node.stop().await;
    Ok(ended)
}

/// Starts the span exporter, if tracing is enabled.
fn start_collector(config: &Config) -> anyhow::Result<Option<Collector>> {
    let Some(tracing) = &config.tracing else {
        return Ok(None);
    };
    let collector = Collector::start(&spans::Settings {
        address: tracing.address.clone(),
        service_name: tracing.service_name.clone(),
        instance_id: tracing.instance_id.clone(),
        per_million: tracing.per_million,
    })?;
    info!("distributed tracing setup enabled");
    Ok(Some(collector))
}

/// Keeps all current and future memory of the process out of swap. etcd locks its mapped database. Cairn maps none, and
/// holds its data in caches instead.
fn lock_memory() -> anyhow::Result<()> {
    // Lock pages on first use: stacks and arenas are far larger than their used part.
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    mlockall(flags).context(
        "could not lock memory for --memory-mlock: raise the limit of locked memory (ulimit -l), \
         give the process CAP_IPC_LOCK, or start without",
    )
}

/// The address of a URL as etcd logs it: host and port, or the path of a unix socket.
fn display_address(url: &Url) -> String {
    url.socket_path()
        .unwrap_or_else(|| url.authority().to_owned())
}

/// A socket, with its plain URL, its TLS URL, or both.
struct Listener {
    bound: listen::BoundSockets,
    plain: Option<Url>,
    secure: Option<Url>,
}

/// Binds sockets. An address that is listed both plain and with TLS accepts both. etcd allows that for clients. Peers
/// use it to migrate to or from TLS.
fn bind_listeners(urls: &[Url], options: listen::Options) -> anyhow::Result<Vec<Listener>> {
    let mut listeners: Vec<Listener> = Vec::new();
    let address = |url: &Url| {
        let tcp = matches!(url.scheme(), "http" | "https");
        tcp.then(|| {
            (
                url.host_str().map(str::to_owned),
                url.port_or_known_default(),
            )
        })
    };
    for url in urls {
        let same = listeners.iter_mut().find(|listener| {
            let known = listener.plain.iter().chain(&listener.secure).next();
            address(url).is_some() && known.and_then(address) == address(url)
        });
        let listener = match same {
            Some(listener) => listener,
            None => {
                listeners.push(Listener {
                    bound: listen::bind(url, options)?,
                    plain: None,
                    secure: None,
                });
                let Some(listener) = listeners.last_mut() else {
                    continue;
                };
                listener
            }
        };
        if is_secure(url) {
            listener.secure = Some(url.clone());
        } else {
            listener.plain = Some(url.clone());
        }
    }
    Ok(listeners)
}
