//! The process of a member: the order of its start and its shutdown.

mod exit;
pub(crate) mod listeners;

use std::{process::ExitCode, sync::Arc, time::Duration};

use anyhow::Context;
use audit::Audit;
use config::Config;
use process::{files, format_error, profile::heap, signals::ShutdownSignals, systemd};
use rustix::mm::{MlockAllFlags, mlockall};
use serde_json::json;
use spans::{Collector, Tracer};
use standby::Role;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

pub use self::exit::report_invalid_flags;
use self::listeners::{ClientRoutes, Listeners, Servers};
use crate::{
    addresses, discover, follow, guard, node::Node, security::MemberTls, settings,
    shared::StopReason, site, startup_router::StartupRouter,
};

/// How long shutdown waits for the tasks of interrupted calls to finish their spans and audit records.
const TASK_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// Before a restart for a new role, ports stay open this long, and then calls get this long to end.
const RESTART_DELAY: Duration = Duration::from_millis(20);
const RESTART_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// The arguments of this process, without the program's name, and its environment.
pub fn command_line() -> (
    impl Iterator<Item = String>,
    impl Iterator<Item = (String, String)>,
) {
    // Skip variables that are not UTF-8: they cannot be settings of Cairn.
    let env = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let args = std::env::args_os()
        .skip(1)
        .map(|arg| arg.to_string_lossy().into_owned());
    (args, env)
}

/// Parses the settings of this member again, with the present text of its config file.
pub(crate) fn parse_command_line() -> Result<config::Command, config::Error> {
    let (args, env) = command_line();
    config::parse(args, env, |path| std::fs::read(path))
}

/// Runs a member until a signal or a fatal error, and returns the exit code.
pub fn start(mut config: Config) -> ExitCode {
    // Mask the signals before any thread exists, so that all threads inherit the mask.
    let masked = ShutdownSignals::block();
    if let Err(error) = logging::init_queued(&config.log) {
        return report_invalid_flags(&format_error(&error), None);
    }
    if is_pprof_enabled(&config) {
        heap::start_sampling();
    }

    let outcome = masked.and_then(|()| run_in_runtime(&mut config));
    let code = exit::report_outcome(&config, outcome);
    logging::flush();
    code
}

/// Runs the member in a new runtime. The span exporter and the audit stream outlive that runtime, and are flushed last.
fn run_in_runtime(config: &mut Config) -> anyhow::Result<StopReason> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("could not start the runtime")?;
    let span_exporter = start_span_exporter(config)?;
    let tracer = span_exporter.as_ref().map(Collector::tracer);

    let mut audit = None;
    let outcome = runtime.block_on(run(config, tracer, &mut audit));

    let is_orderly = matches!(
        outcome,
        Ok(StopReason::Signal | StopReason::Removed | StopReason::NewRole)
    );
    if is_orderly && (span_exporter.is_some() || audit.is_some()) {
        // Wait for the tasks of interrupted calls, which finish their spans and audit records when they are dropped.
        runtime.shutdown_timeout(TASK_DRAIN_TIMEOUT);
    } else {
        // Do not wait: no records are left to finish, or a thread may hang in the call that failed.
        runtime.shutdown_background();
    }

    match span_exporter {
        Some(span_exporter) if is_orderly => span_exporter.shut_down(),
        Some(span_exporter) => span_exporter.abandon(),
        None => {}
    }
    if let Some(audit) = audit {
        audit.drain();
    }
    outcome
}

/// Runs the server until a signal or a fatal error. It stores the audit log in `audit`, so that the caller can flush
/// it.
async fn run(
    config: &mut Config,
    tracer: Option<Tracer>,
    audit: &mut Option<Arc<Audit>>,
) -> anyhow::Result<StopReason> {
    log_config_sources(config);
    files::raise_limit()?;
    addresses::advertise_default_host(config);
    if config.memory_mlock {
        lock_memory()?;
    }
    let mut signals = ShutdownSignals::listen()?;
    // Zero selects the default budget.
    if config.client_memory_bytes == 0 {
        config.client_memory_bytes = budget::default_bytes();
    }
    config.memory_limit = budget::cgroup_limit();
    if config.cache_bytes == 0 {
        config.cache_bytes = engine::default_cache_bytes(config.memory_limit);
    }
    process::priority::in_background("engine-start", engine::start_background_threads)?;

    datadir::role::match_record_to_data(config)?;
    if standby::is_empty_beside_primary(config, || site::peer_client(config)).await? {
        warn!("this member has no data, and the other site has: it begins as a standby");
        (config.site.begins_as_standby, config.join) = (true, false);
    }
    let role = prepare_role(config)?;
    let Some(migration) = follow::wait_until_promoted(config, &mut signals).await? else {
        return Ok(StopReason::Signal);
    };

    // Bind sockets first, so that a port in use fails the start before the data is touched.
    let listen_options = listen::Options::of(config);
    let listeners = Listeners::bind(config, listen_options)?;
    // Restrict the umask only now, so that unix sockets keep the permissions of the original one, as in etcd.
    files::set_private_umask();

    // Discovery decides which name the certificates of peers must have.
    let peer_certificate_name = tokio::select! {
        peer_certificate_name = discover::discover_srv_and_peer_name(config) => peer_certificate_name?,
        () = signals.recv() => return Ok(StopReason::Signal),
    };
    let effective_settings = settings::effective_settings(config, datadir::has_data(config)?);
    info!(settings = %json!(effective_settings), "starting an etcd server");
    let tls = MemberTls::load(config, peer_certificate_name)?;

    // Serve probes from the start: a member that waits, or replays its WAL, is alive.
    let mut servers = Servers::new(&tls, listen_options);
    let startup_router = StartupRouter::new();
    servers.serve_metrics(listeners.metrics, &startup_router.router());

    let start_node = async {
        match config.guard.clone() {
            Some(guard) => guard::start(config, role.clone(), &guard, &startup_router, &tls).await,
            None => {
                let is_guarded = false;
                Node::start(config, &role, is_guarded, &tls).await
            }
        }
    };
    let node = tokio::select! {
        started = start_node => started?,
        () = signals.recv() => return Ok(StopReason::Signal),
    };
    *audit = node.audit();

    startup_router.forward_to(api::metrics_router(node.backend()));
    let peer_routes = node.peer_router(migration);
    servers.serve_peers(listeners.peers, config, &peer_routes, node.peer_runtime());
    let urls = json!(settings::select(
        &effective_settings,
        &settings::URL_SETTINGS
    ));
    info!("local-member-id" = %format_args!("{:x}", node.member_id()), settings = %urls,
        "now serving peer/client/metrics");

    // Clients are served once the cluster knows this member.
    let client_routes = ClientRoutes::new(config, &node, tracer)?;
    let serve_clients = async {
        node.wait_until_ready(role.is_new).await;
        servers.serve_clients(listeners.clients, config, &client_routes);
        // A systemd unit of type "notify" counts as started only when clients are served.
        systemd::notify_ready();
        node.wait_stop_reason().await
    };
    let reason = tokio::select! {
        reason = serve_clients => reason,
        reason = node.wait_stop_reason() => reason,
        () = signals.recv() => StopReason::Signal,
    };

    shut_down(reason, node, servers, signals).await
}

/// Completes a change of the member's role, if there is one.
fn prepare_role(config: &mut Config) -> anyhow::Result<Role> {
    files::set_private_umask();
    let role = standby::prepare(config);
    files::restore_umask();
    role.inspect(|role| role.set_bootstrap_flags(config))
}

async fn shut_down(
    reason: StopReason,
    node: Node,
    mut servers: Servers<'_>,
    mut signals: ShutdownSignals,
) -> anyhow::Result<StopReason> {
    match reason {
        // Do not wait: a thread may hang in the call that failed.
        StopReason::Fatal(_) => return Ok(reason),
        // Clients wait for the new role, and the data is as safe as in a crash. So only responses are waited for.
        StopReason::NewRole => {
            node.prepare_restart().await;
            // A later signal waits for the new process.
            ShutdownSignals::block()?;
            let finish = async {
                sleep(RESTART_DELAY).await;
                let _ = timeout(RESTART_DRAIN_TIMEOUT, servers.shut_down()).await;
            };
            return Ok(tokio::select! {
                () = finish => reason,
                () = signals.recv() => StopReason::Signal,
            });
        }
        StopReason::Signal => {
            info!("received signal; shutting down");
            node.transfer_leadership().await;
        }
        StopReason::Removed => {}
    }
    servers.shut_down().await;
    node.stop().await;
    Ok(reason)
}

/// Logs the config file, the variables and the arguments, and the warnings about them.
fn log_config_sources(config: &Config) {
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
}

/// Whether the pprof endpoints are served. As in etcd, the debug log level enables them too.
fn is_pprof_enabled(config: &Config) -> bool {
    config.enable_pprof || config.log.level == "debug"
}

/// Starts the span exporter, if tracing is enabled.
fn start_span_exporter(config: &Config) -> anyhow::Result<Option<Collector>> {
    let Some(tracing) = &config.tracing else {
        return Ok(None);
    };
    let span_exporter = Collector::start(&spans::Settings {
        address: tracing.address.clone(),
        service_name: tracing.service_name.clone(),
        instance_id: tracing.instance_id.clone(),
        samples_per_million: tracing.samples_per_million,
    })?;
    info!("distributed tracing setup enabled");
    Ok(Some(span_exporter))
}

/// Keeps all current and future memory of the process out of swap. etcd locks only its mapped database. Cairn's data is
/// in caches on the heap, so it locks everything.
fn lock_memory() -> anyhow::Result<()> {
    // Lock pages on first use: stacks and arenas are far larger than their used part.
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    mlockall(flags).context(
        "could not lock memory for --memory-mlock: raise the limit of locked memory (ulimit -l), \
         give the process CAP_IPC_LOCK, or start without",
    )
}
