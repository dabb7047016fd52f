//! The process of a member: signals, listeners, the order of start and shutdown, and the exit code.

use std::{process::ExitCode, sync::Arc, time::Duration};

use anyhow::Context;
use api::Serves;
use audit::Audit;
use axum::Router;
use config::{Config, Guard, Log, Url, is_secure};
use contract::Refusal;
use datadir::failure::Failure;
use listen::http2_debug;
use mvcc::Fault;
use nix::sys::signal::{SigSet, Signal};
use process::{allocator, command::FAILED, files, format_error, systemd};
use rustix::mm::{MlockAllFlags, mlockall};
use serde_json::json;
use spans::{Collector, Tracer};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
};
use tracing::{Level, enabled, error, info, warn};

use crate::{
    Node, StopReason, addresses, debug, discover, startup_router::Front, guard, security::MemberTls,
    settings,
};

/// With tracing or an audit stream, how long shutdown waits for the tasks of interrupted calls.
const TASK_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of characters of an error in the termination message. The kubelet reads 4 KiB.
const MAX_TERMINATION_CHARS: usize = 1500;

/// Reports invalid flags as etcd does, and returns the exit code. The error goes to the configured `log`, or to the
/// default one.
pub fn report_invalid_flags(problem: &str, log: Option<&Log>) -> ExitCode {
    let begun = match log {
        Some(log) => logging::init(log),
        None => logging::init_default(false),
    };
    match (begun, log) {
        (Ok(()), _) if enabled!(Level::WARN) => warn!(error = problem, "failed to verify flags"),
        // At this log level etcd exits silently.
        (Ok(()), _) => error!(error = problem, "failed to verify flags"),
        // The configured log is unusable, so report that in the default one.
        (Err(error), Some(_)) => return report_invalid_flags(&format_error(&error), None),
        (Err(error), None) => eprintln!("{problem}\n{}", format_error(&error)),
    }
    ExitCode::from(FAILED)
}

/// Runs a member until a signal or a fatal error, and returns the exit code.
pub fn start(mut config: Config) -> ExitCode {
    if let Err(error) = logging::init(&config.log) {
        return report_invalid_flags(&format_error(&error), None);
    }
    if has_profiles(&config) {
        allocator::start_sampling();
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
    let effective = settings::effective_settings(config, datadir::has_data(config)?);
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
        listen::pprof::router()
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
