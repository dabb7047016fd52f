//! `cairn-operator`: flags, signals, leader election and the controller. Under the name `kubectl-cairn` the program is
//! the kubectl plugin, of the crate [`plugin`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

use std::{
    collections::BTreeSet,
    ffi::OsString,
    net::{Ipv6Addr, SocketAddr},
    path::PathBuf,
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail};
use clap::{Args, Parser, Subcommand, ValueEnum};
use crds::{EtcdBackup, EtcdCluster, EtcdRestore};
use futures::{
    Stream, StreamExt,
    future::{join, join_all, ready},
    stream,
};
use http::uri::Authority;
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Service},
    networking::v1::NetworkPolicy,
    policy::v1::PodDisruptionBudget,
};
use kube::{
    Api, Client, Config, Resource, ResourceExt,
    client::ClientBuilder,
    core::NamespaceResourceScope,
    runtime::{controller, reflector::ObjectRef, watcher},
};
use operator::{
    access::workers,
    drain,
    etcd::Grpc,
    kind,
    lease::{Candidate, LeaseDeadline},
    probe,
    reconcile::{Context, on_error, run},
    requests,
    telemetry::{RequestCounterLayer, Telemetry},
    watched::Watched,
};
use planner::{Settings, names, versions::RELEASES};
use plugin::text::{error_chain, parse_duration};
use socket2::{Domain, Protocol, Socket, Type};
use spans::{Collector, WorkTracer};
use tokio::{
    net::TcpListener,
    runtime::{self, Runtime},
    signal::unix,
    sync::watch,
};
use tracing::{error, info};
use tracing_subscriber::EnvFilter;

/// Length of the accept queue of the metrics port.
const BACKLOG: i32 = 128;
/// Stack size of a thread. In a debug build, a reconciliation needs more than the default of 2 MiB.
const STACK_BYTES: usize = 8 << 20;
/// How long running reconciliations may take at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(12);
/// Changes within this time cause only one reconciliation.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Creates, repairs, updates and backs up the etcd clusters that EtcdCluster objects describe.
#[derive(Parser)]
#[command(
    name = "cairn-operator",
    version,
    args_conflicts_with_subcommands = true
)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Run the operator. This is the default.
    Run(RunArgs),
    /// Put, read back and delete one key through a cluster's client URL.
    Probe(ProbeArgs),
    /// Run the kubectl plugin. A link to this program named kubectl-cairn makes it `kubectl cairn`.
    #[command(disable_help_flag = true)]
    Kubectl {
        /// A command of the plugin with its arguments. --help lists the commands.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
}

#[derive(Args, Clone)]
struct RunArgs {
    /// Repository of the server image, without a tag.
    #[arg(long, env = "CAIRN_SERVER_IMAGE", default_value = "cairn")]
    server_image: String,
    /// Address on which metrics and health checks are served.
    #[arg(long, env = "CAIRN_METRICS_ADDRESS", default_value = "0.0.0.0:8080")]
    metrics_address: SocketAddr,
    /// DNS domain of the Kubernetes cluster.
    #[arg(long, env = "CAIRN_CLUSTER_DOMAIN", default_value = "cluster.local")]
    cluster_domain: String,
    /// Name of the Lease for leader election. Only the operator that holds it reconciles.
    #[arg(long, env = "CAIRN_LEASE_NAME", default_value = "cairn-operator")]
    lease_name: String,
    /// Namespace of the Lease. Default: the namespace of the kubeconfig.
    #[arg(long, env = "POD_NAMESPACE")]
    lease_namespace: Option<String>,
    /// Name of this operator in the Lease, in events and in traces. Default: a random name.
    #[arg(long, env = "POD_NAME")]
    identity: Option<String>,
    /// Namespaces to watch, separated by commas. Default: all. With a list, the operator needs no
    /// cluster-wide permissions.
    #[arg(long, env = "CAIRN_WATCH_NAMESPACES", value_delimiter = ',')]
    watch_namespaces: Vec<String>,
    /// Maximum number of clusters that are reconciled at the same time. With --watch-namespaces
    /// it applies to each namespace.
    #[arg(long, env = "CAIRN_CONCURRENCY", default_value_t = 8,
          value_parser = clap::value_parser!(u16).range(1..=256))]
    concurrency: u16,
    /// Log level: error, warn, info, debug or trace, or a filter such as info,kube=debug.
    #[arg(long, env = "CAIRN_LOG_LEVEL", default_value = "info")]
    log_level: String,
    /// Format of the log.
    #[arg(long, env = "CAIRN_LOG_FORMAT", value_enum, default_value = "json")]
    log_format: LogFormat,
    /// Host and port of an OpenTelemetry collector (OTLP over gRPC, without TLS), for example
    /// localhost:4317. Default: no tracing.
    #[arg(long, env = "CAIRN_TRACING_ADDRESS", value_parser = parse_host_and_port)]
    distributed_tracing_address: Option<String>,
    /// Number of reconciliations per million that are traced.
    #[arg(long, env = "CAIRN_TRACING_SAMPLING_RATE", default_value_t = 1_000_000,
          value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    distributed_tracing_sampling_rate: u32,
}

impl RunArgs {
    fn watches_all_namespaces(&self) -> bool {
        // An environment variable that is set but empty is parsed as one empty name.
        self.watch_namespaces.iter().all(String::is_empty)
    }

    fn identity(&self) -> String {
        let configured = self.identity.clone().filter(|name| !name.is_empty());
        configured.unwrap_or_else(|| format!("cairn-operator-{:08x}", rand::random::<u32>()))
    }

    /// The namespaces to watch. A single entry `None` stands for all namespaces.
    fn watched_namespaces(&self) -> Vec<Option<String>> {
        let named: BTreeSet<&String> = self
            .watch_namespaces
            .iter()
            .filter(|name| !name.is_empty())
            .collect();
        if named.is_empty() {
            vec![None]
        } else {
            named.into_iter().cloned().map(Some).collect()
        }
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum LogFormat {
    /// One JSON object per line.
    Json,
    /// Plain text.
    Console,
}

#[derive(Args)]
struct ProbeArgs {
    /// The cluster's client URL, for example https://db-client.default.svc:2379.
    #[arg(long)]
    endpoint: String,
    /// File with the CA bundle: ca.crt of the cluster's client Secret.
    #[arg(long, requires_all = ["cert", "key"])]
    cacert: Option<PathBuf>,
    /// File with the client certificate: tls.crt of that Secret.
    #[arg(long, requires = "cacert")]
    cert: Option<PathBuf>,
    /// File with the private key: tls.key of that Secret.
    #[arg(long, requires = "cacert")]
    key: Option<PathBuf>,
    /// How long to retry before the probe fails.
    #[arg(long, default_value = "60s", value_parser = parse_duration)]
    timeout: Duration,
}

fn parse_host_and_port(text: &str) -> Result<String, String> {
    let address: Option<Authority> = text.parse().ok();
    // `Authority` also parses `user@host:port`, which is refused here.
    let is_host_and_port =
        |address: &Authority| address.port_u16().is_some() && !text.contains('@');
    match address.filter(is_host_and_port) {
        Some(_) => Ok(text.to_owned()),
        None => Err("expected a host and a port, such as localhost:4317".to_owned()),
    }
}

fn main() -> ExitCode {
    // If the program was started under the name of the kubectl plugin, the operator's flags do not apply.
    if let Some(code) = plugin::run_if_invoked_as_plugin() {
        return code;
    }
    let cli = Cli::parse();
    let result = match cli.command {
        Some(Command::Kubectl { arguments }) => return plugin::run(arguments),
        Some(Command::Probe(args)) => run_probe(args),
        Some(Command::Run(args)) => run_operator(&args),
        None => run_operator(&cli.run),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cairn-operator: {}", error_chain(&error));
            ExitCode::FAILURE
        }
    }
}

fn start_runtime() -> anyhow::Result<Runtime> {
    let mut builder = runtime::Builder::new_multi_thread();
    let builder = builder.enable_all().thread_stack_size(STACK_BYTES);
    builder.build().context("could not start threads")
}

fn run_operator(args: &RunArgs) -> anyhow::Result<()> {
    let runtime = start_runtime()?;
    init_logging(args)?;
    let identity = args.identity();
    let collector = args
        .distributed_tracing_address
        .clone()
        .map(|address| {
            Collector::start(&spans::Settings {
                address,
                service_name: "cairn-operator".to_owned(),
                instance_id: Some(identity.clone()),
                samples_per_million: args.distributed_tracing_sampling_rate,
            })
        })
        .transpose()?;
    let tracer = collector
        .as_ref()
        .map(|collector| collector.background_tracer("cairn-operator"));
    let result = runtime.block_on(lead_and_reconcile(args, &identity, tracer));
    // Do not wait for running tasks: none may continue once this process no longer holds the Lease.
    runtime.shutdown_background();
    // After an error, exit at once instead of waiting for the remaining spans to be exported.
    match (collector, &result) {
        (Some(collector), Ok(())) => collector.shut_down(),
        (Some(collector), Err(_)) => collector.abandon(),
        (None, _) => {}
    }
    result
}

fn run_probe(args: ProbeArgs) -> anyhow::Result<()> {
    let certificates = match (args.cacert, args.cert, args.key) {
        (Some(trusted), Some(certificate), Some(key)) => Some(probe::Certificates {
            trusted,
            certificate,
            key,
        }),
        // clap accepts only all three flags or none of them.
        _ => None,
    };
    let runtime = start_runtime()?;
    let result = runtime.block_on(probe::probe(
        &args.endpoint,
        certificates.as_ref(),
        args.timeout,
    ));
    runtime.shutdown_background();
    println!("{}", result?);
    Ok(())
}

fn init_logging(args: &RunArgs) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(&args.log_level).with_context(|| {
        format!(
            "--log-level {}: use error, warn, info, debug or trace",
            args.log_level
        )
    })?;
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    match args.log_format {
        LogFormat::Json => subscriber
            .json()
            .flatten_event(true)
            .with_current_span(true)
            .with_span_list(false)
            .init(),
        LogFormat::Console => subscriber.init(),
    }
    Ok(())
}

/// A request to shut down, by SIGTERM or SIGINT. All clones see it.
#[derive(Clone)]
struct Shutdown(watch::Receiver<bool>);

impl Shutdown {
    fn on_signals() -> anyhow::Result<Self> {
        let signal = |kind| unix::signal(kind).context("could not install a signal handler");
        let mut terminated = signal(unix::SignalKind::terminate())?;
        let mut interrupted = signal(unix::SignalKind::interrupt())?;
        let (stop_sender, is_stop_requested) = watch::channel(false);
        tokio::spawn(async move {
            tokio::select! {
                _ = terminated.recv() => {}
                _ = interrupted.recv() => {}
            }
            let _ = stop_sender.send(true);
        });
        Ok(Self(is_stop_requested))
    }

    async fn wait_for_signal(mut self) {
        // A dropped sender also means shutdown.
        let _ = self
            .0
            .wait_for(|is_stop_requested| *is_stop_requested)
            .await;
    }
}

/// Waits for the Lease and then reconciles, until a signal arrives or the Lease is lost.
async fn lead_and_reconcile(
    args: &RunArgs,
    identity: &str,
    tracer: Option<WorkTracer>,
) -> anyhow::Result<()> {
    let shutdown = Shutdown::on_signals()?;
    let leader = tokio::select! {
        leader = become_leader(args, identity, tracer) => leader?,
        () = shutdown.clone().wait_for_signal() => {
            info!("stopped by a signal");
            return Ok(());
        }
    };
    run_as_leader(args, leader, shutdown).await
}

/// The state of an operator that holds the leader election Lease.
struct Leader {
    client: Client,
    context: Context<Grpc>,
    election: Candidate,
}

/// Binds an address. `0.0.0.0` also listens on IPv6, because the primary address of a pod can be IPv6. On a machine
/// without IPv6 it falls back to IPv4.
fn bind_dual_stack_or_ipv4(address: SocketAddr) -> std::io::Result<TcpListener> {
    let dual_stack = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
    if address.ip().is_unspecified() {
        bind(dual_stack).or_else(|_| bind(address))
    } else {
        bind(address)
    }
}

fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    let domain = Domain::for_address(address);
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        // Set IPV6_V6ONLY explicitly, because its default depends on the machine. Only `[::]` also accepts IPv4.
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Serves metrics, waits for the CRD, and acquires the Lease.
async fn become_leader(
    args: &RunArgs,
    identity: &str,
    tracer: Option<WorkTracer>,
) -> anyhow::Result<Leader> {
    let telemetry = Telemetry::new();
    let listener = bind_dual_stack_or_ipv4(args.metrics_address)
        .with_context(|| format!("--metrics-address {}", args.metrics_address))?;
    let router = telemetry.router();
    tokio::spawn(async move {
        if let Err(error) = axum::serve(listener, router).await {
            error!(%error, "the server for metrics and health checks failed");
        }
    });

    let config = Config::infer().await.context(
        "found no Kubernetes configuration: run in a pod, or set KUBECONFIG to a kubeconfig file",
    )?;
    let namespace = args
        .lease_namespace
        .clone()
        .unwrap_or_else(|| config.default_namespace.clone());
    let client = build_client(config, &telemetry)?;

    // An operator that is limited to namespaces has no permission to read CRDs, so it uses API discovery.
    if args.watches_all_namespaces() {
        kind::wait(&client).await?
    } else {
        kind::wait_for_discovery(&client).await?
    }
    telemetry.mark_ready();

    let lease_deadline = LeaseDeadline::expired();
    let mut election = Candidate::new(
        client.clone(),
        &namespace,
        &args.lease_name,
        identity,
        lease_deadline.clone(),
    );
    election.acquire().await.with_context(|| {
        format!(
            "could not acquire the Lease {} in namespace {namespace}",
            args.lease_name
        )
    })?;
    // The wait for the Lease may have been long, so check the CRD again.
    if args.watches_all_namespaces()
        && let Err(error) = kind::check(&client).await
    {
        election.release().await;
        return Err(error.into());
    }
    telemetry.record_leadership();

    let settings = Settings {
        server_image: args.server_image.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        releases: RELEASES,
        cluster_domain: args.cluster_domain.clone(),
        namespace,
        watches_all_namespaces: args.watches_all_namespaces(),
    };
    let context = Context::new(
        client.clone(),
        Grpc::default(),
        settings,
        lease_deadline,
        telemetry,
        identity,
    )
    .with_traces(tracer);
    Ok(Leader {
        client,
        context,
        election,
    })
}

/// Reconciles while this operator holds the Lease. The Lease is released only after the last change.
async fn run_as_leader(args: &RunArgs, leader: Leader, shutdown: Shutdown) -> anyhow::Result<()> {
    let Leader {
        client,
        context,
        mut election,
    } = leader;
    let context = Arc::new(context);
    // Each watched namespace has two loops: one for the members, and one for users and roles.
    let loops = args
        .watched_namespaces()
        .into_iter()
        .map(|watched_namespace| {
            let shutdown_signal = shutdown.clone().wait_for_signal();
            let apis = Apis {
                client: client.clone(),
                watched_namespace,
            };
            let clusters = apis.api();
            let users = apis.api();
            let roles = apis.api();
            join(
                run_controller(args.concurrency, apis, context.clone(), shutdown_signal),
                workers::run(context.clone(), args.concurrency, clusters, users, roles),
            )
        });
    let mut reconcilers = tokio::spawn(join_all(loops.collect::<Vec<_>>()));

    let crd_outdated = async {
        // An operator that is limited to namespaces has no permission to read the CRD.
        if args.watches_all_namespaces() {
            kind::wait_until_outdated(&client).await
        } else {
            std::future::pending().await
        }
    };
    tokio::select! {
        // After either error the process exits, which ends all running reconciliations.
        error = election.keep_renewing() => return Err(error.into()),
        error = crd_outdated => return Err(error.into()),
        () = shutdown.wait_for_signal() => info!("shutting down: no new reconciliations are started"),
        done = &mut reconcilers => bail!("the controller stopped unexpectedly: {done:?}"),
    }

    context.begin_shutdown();
    // If a reconciliation is still running after the grace period, the Lease is not released but left to expire.
    if tokio::time::timeout(SHUTDOWN_GRACE, &mut reconcilers)
        .await
        .is_ok()
    {
        election.release().await;
    }
    Ok(())
}

fn build_client(mut config: Config, telemetry: &Telemetry) -> anyhow::Result<Client> {
    // A failed request is not retried: the next reconciliation plans again from the current state.
    config.default_retry = false;
    let builder = ClientBuilder::try_from(config).context("could not use the kubeconfig")?;
    Ok(builder
        .with_layer(&RequestCounterLayer(telemetry.clone()))
        .build())
}

/// The APIs of one namespace, or of all.
struct Apis {
    client: Client,
    /// The namespace; `None` means all.
    watched_namespace: Option<String>,
}

impl Apis {
    fn api<K>(&self) -> Api<Watched<K>>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        match &self.watched_namespace {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        }
    }

    /// Yields when a node is cordoned. With `--watch-namespaces` it never yields, for lack of permission to read nodes.
    fn watch_cordons(&self) -> impl Stream<Item = ()> + Send + 'static {
        match self.watched_namespace {
            None => drain::watch_cordons(self.client.clone()).left_stream(),
            Some(_) => stream::pending().right_stream(),
        }
    }
}

/// Reconciles until `shutdown` resolves, then completes the running reconciliations.
async fn run_controller(
    concurrency: u16,
    apis: Apis,
    context: Arc<Context<Grpc>>,
    shutdown: impl Future<Output = ()> + Send + Sync + 'static,
) {
    let clusters: Api<Watched<EtcdCluster>> = apis.api();
    let managed_by_operator =
        watcher::Config::default().labels("app.kubernetes.io/managed-by=cairn-operator");
    let config = controller::Config::default()
        .concurrency(concurrency)
        .debounce(DEBOUNCE);

    controller::Controller::new(clusters, watcher::Config::default())
        .with_config(config)
        .owns(apis.api::<StatefulSet>(), managed_by_operator.clone())
        .owns(apis.api::<Service>(), managed_by_operator.clone())
        .owns(apis.api::<ConfigMap>(), managed_by_operator.clone())
        .owns(
            apis.api::<PodDisruptionBudget>(),
            managed_by_operator.clone(),
        )
        .owns(apis.api::<NetworkPolicy>(), managed_by_operator.clone())
        // Pods and PVCs are mapped to their cluster by label, because it need not be their owner.
        .watches(apis.api::<Pod>(), managed_by_operator.clone(), |pod| {
            cluster_in_label(&pod, names::CLUSTER)
        })
        .watches(
            apis.api::<PersistentVolumeClaim>(),
            managed_by_operator,
            |pvc| cluster_in_label(&pvc, names::CLUSTER),
        )
        // Clients of a migrated etcd fail until a Service that Helm has reverted is moved again.
        .watches(
            apis.api::<Service>(),
            watcher::Config::default().labels(names::MIGRATE_TO),
            |service| cluster_in_label(&service, names::MIGRATE_TO),
        )
        .reconcile_on(requests::watch(
            apis.api::<EtcdBackup>(),
            context.lease_deadline(),
        ))
        .reconcile_on(requests::watch(
            apis.api::<EtcdRestore>(),
            context.lease_deadline(),
        ))
        .reconcile_all_on(apis.watch_cordons())
        .graceful_shutdown_on(shutdown)
        .run(run, on_error, context.clone())
        .for_each(|result| {
            // The reconciler is not called for a deleted cluster, so that cluster's state and metrics are dropped here.
            if let Err(controller::Error::ObjectNotFound(cluster)) = result {
                context.forget_cluster(
                    cluster.namespace.as_deref().unwrap_or_default(),
                    &cluster.name,
                );
            }
            ready(())
        })
        .await;
}

/// The cluster that an object's label names.
fn cluster_in_label<K: ResourceExt>(
    object: &K,
    label: &str,
) -> Option<ObjectRef<Watched<EtcdCluster>>> {
    let name = object.labels().get(label)?;
    Some(ObjectRef::new(name).within(&object.namespace()?))
}
