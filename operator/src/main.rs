//! cairn-operator.

use std::{
    collections::BTreeSet,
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
    future::{join_all, ready},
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
    core::{DeserializeGuard, NamespaceResourceScope},
    runtime::{controller, reflector::ObjectRef, watcher},
};
use operator::{
    Settings,
    backup::requests,
    drain,
    etcd::Grpc,
    kind,
    lease::{Candidate, Fence},
    names, probe,
    reconcile::{Context, on_error, run},
    telemetry::{Counted, Telemetry},
    versions::RELEASES,
};
use snafu::CleanedErrorText;
use socket2::{Domain, Protocol, Socket, Type};
use spans::{Collector, Work};
use tokio::{net::TcpListener, runtime::Runtime, signal::unix, sync::watch};
use tracing::{error, info};
use tracing_subscriber::EnvFilter;

/// Connections that may wait to be taken: Prometheus, the kubelet, and whoever looks.
const BACKLOG: i32 = 128;
/// How long reconciliations under way may take at the end.
const GRACE: Duration = Duration::from_secs(12);
/// Changes that come within this time are reconciled once.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Turns EtcdCluster objects into clusters that look after themselves.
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
    /// Run the operator (the default).
    Run(RunArgs),
    /// Put, read back and delete one key through a cluster's client URL.
    Probe(ProbeArgs),
}

#[derive(Args, Clone)]
struct RunArgs {
    /// Repository of the server's image, without tag.
    #[arg(long, env = "CAIRN_SERVER_IMAGE", default_value = "cairn")]
    server_image: String,
    /// Where metrics and health are served.
    #[arg(long, env = "CAIRN_METRICS_ADDRESS", default_value = "0.0.0.0:8080")]
    metrics_address: SocketAddr,
    /// The Kubernetes cluster's domain in DNS.
    #[arg(long, env = "CAIRN_CLUSTER_DOMAIN", default_value = "cluster.local")]
    cluster_domain: String,
    /// Name of the Lease: of several operators only its holder works.
    #[arg(long, env = "CAIRN_LEASE_NAME", default_value = "cairn-operator")]
    lease_name: String,
    /// Namespace of the Lease; the one of the kubeconfig when unset.
    #[arg(long, env = "POD_NAMESPACE")]
    lease_namespace: Option<String>,
    /// This process's name in the Lease and in events.
    #[arg(long, env = "POD_NAME")]
    identity: Option<String>,
    /// Namespaces whose EtcdClusters it runs, separated by commas; all when there is none. It then
    /// needs no rights to what is of no namespace.
    #[arg(long, env = "CAIRN_WATCH_NAMESPACES", value_delimiter = ',')]
    watch_namespaces: Vec<String>,
    /// Clusters that are worked on at a time, in each namespace that is named.
    #[arg(long, env = "CAIRN_CONCURRENCY", default_value_t = 8,
          value_parser = clap::value_parser!(u16).range(1..=256))]
    concurrency: u16,
    /// error, warn, info, debug or trace, or a filter such as info,kube=debug.
    #[arg(long, env = "CAIRN_LOG_LEVEL", default_value = "info")]
    log_level: String,
    /// How log lines look.
    #[arg(long, env = "CAIRN_LOG_FORMAT", value_enum, default_value = "json")]
    log_format: LogFormat,
    /// Host and port of a collector that takes traces of what the operator does (OTLP over gRPC,
    /// without TLS), for example localhost:4317; none are made when unset.
    #[arg(long, env = "CAIRN_TRACING_ADDRESS", value_parser = host_and_port)]
    distributed_tracing_address: Option<String>,
    /// Of a million reconciliations so many are traced.
    #[arg(long, env = "CAIRN_TRACING_SAMPLING_RATE", default_value_t = 1_000_000,
          value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    distributed_tracing_sampling_rate: u32,
}

impl RunArgs {
    fn is_everywhere(&self) -> bool {
        self.watch_namespaces.iter().all(String::is_empty)
    }

    /// What it is called in the lease, in events and in traces.
    fn identity(&self) -> String {
        let given = self.identity.clone().filter(|name| !name.is_empty());
        given.unwrap_or_else(|| format!("cairn-operator-{:08x}", rand::random::<u32>()))
    }

    /// The namespaces to work in; `None` stands for all.
    fn scopes(&self) -> Vec<Option<String>> {
        let named = self.watch_namespaces.iter().filter(|name| !name.is_empty());
        let named: BTreeSet<&String> = named.collect();
        if named.is_empty() {
            vec![None]
        } else {
            named.into_iter().cloned().map(Some).collect()
        }
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum LogFormat {
    /// One JSON object a line.
    Json,
    /// For people.
    Console,
}

#[derive(Args)]
struct ProbeArgs {
    /// The cluster's client URL, for example https://db-client.default.svc:2379.
    #[arg(long)]
    endpoint: String,
    /// File with the CAs to believe: ca.crt of the cluster's client Secret.
    #[arg(long, requires_all = ["cert", "key"])]
    cacert: Option<PathBuf>,
    /// File with the certificate to show: its tls.crt.
    #[arg(long, requires = "cacert")]
    cert: Option<PathBuf>,
    /// File with the certificate's key: its tls.key.
    #[arg(long, requires = "cacert")]
    key: Option<PathBuf>,
    /// How long it may take, for example 60s.
    #[arg(long, default_value = "60s", value_parser = duration)]
    timeout: Duration,
}

/// A time such as 500ms, 60s or 2m.
fn duration(text: &str) -> Result<Duration, String> {
    let parsed: Result<jiff::SignedDuration, _> = text.parse();
    let parsed = parsed.ok().and_then(|time| Duration::try_from(time).ok());
    parsed
        .filter(|time| !time.is_zero())
        .ok_or_else(|| "a time such as 500ms, 60s or 2m".to_owned())
}

/// An address such as localhost:4317.
fn host_and_port(text: &str) -> Result<String, String> {
    let address: Option<Authority> = text.parse().ok();
    let plain = |address: &Authority| address.port_u16().is_some() && !text.contains('@');
    match address.filter(plain) {
        Some(_) => Ok(text.to_owned()),
        None => Err("a host and a port, such as localhost:4317".to_owned()),
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("cairn-operator: could not start threads: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = match cli.command {
        Some(Command::Probe(args)) => {
            let looked = runtime.block_on(look(args));
            runtime.shutdown_background();
            looked
        }
        Some(Command::Run(args)) => run_traced(runtime, &args),
        None => run_traced(runtime, &cli.run),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Errors of others hold the words of their causes: each is said once.
            let told = CleanedErrorText::new(error.as_ref()).map(|(_, text, _)| text);
            let told: Vec<String> = told.filter(|text| !text.is_empty()).collect();
            eprintln!("cairn-operator: {}", told.join(": "));
            ExitCode::FAILURE
        }
    }
}

/// Runs the operator, and sends traces of it to where they are wanted.
fn run_traced(runtime: Runtime, args: &RunArgs) -> anyhow::Result<()> {
    log(args)?;
    let identity = args.identity();
    let collector = args.distributed_tracing_address.clone().map(|address| {
        Collector::start(&spans::Settings {
            address,
            service_name: "cairn-operator".to_owned(),
            instance_id: Some(identity.clone()),
            per_million: args.distributed_tracing_sampling_rate,
        })
    });
    let collector = collector.transpose()?;
    let traces = collector
        .as_ref()
        .map(|collector| collector.work("cairn-operator"));
    let result = runtime.block_on(operate(args, &identity, traces));
    // Nothing that is still under way may outlive the lease.
    runtime.shutdown_background();
    match (collector, &result) {
        (Some(collector), Ok(())) => collector.end(),
        (Some(collector), Err(_)) => collector.abandon(),
        (None, _) => {}
    }
    result
}

async fn look(args: ProbeArgs) -> anyhow::Result<()> {
    let files = args.cacert.zip(args.cert).zip(args.key);
    let certificates = files.map(|((trusted, certificate), key)| probe::Certificates {
        trusted,
        certificate,
        key,
    });
    let said = probe::probe(&args.endpoint, certificates.as_ref(), args.timeout).await;
    println!("{}", said.map_err(anyhow::Error::msg)?);
    Ok(())
}

fn log(args: &RunArgs) -> anyhow::Result<()> {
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

/// Resolves when the process is told to end. Clones resolve together.
#[derive(Clone)]
struct Stop(watch::Receiver<bool>);

impl Stop {
    fn on_signals() -> anyhow::Result<Self> {
        let signal = |kind| unix::signal(kind).context("could not wait for signals");
        let mut terminated = signal(unix::SignalKind::terminate())?;
        let mut interrupted = signal(unix::SignalKind::interrupt())?;
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(async move {
            tokio::select! {
                _ = terminated.recv() => {}
                _ = interrupted.recv() => {}
            }
            let _ = stop.send(true);
        });
        Ok(Self(stopped))
    }

    async fn told(mut self) {
        // A sender that is gone tells the same.
        let _ = self.0.wait_for(|stopped| *stopped).await;
    }
}

async fn operate(args: &RunArgs, identity: &str, traces: Option<Work>) -> anyhow::Result<()> {
    let stop = Stop::on_signals()?;
    let begun = tokio::select! {
        begun = begin(args, identity, traces) => begun?,
        () = stop.clone().told() => {
            info!("stopped by a signal");
            return Ok(());
        }
    };
    lead(args, begun, stop).await
}

/// What leads once the lease is ours.
struct Leader {
    client: Client,
    context: Context<Grpc>,
    candidate: Candidate,
}

/// Binds an address. All addresses of the machine are those of IPv6, too, as where pods have these first; of IPv4
/// alone where the machine knows no other.
fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let both = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
    if address.ip().is_unspecified() {
        bind(both).or_else(|_| bind(address))
    } else {
        bind(address)
    }
}

fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    let domain = Domain::for_address(address);
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        // Whatever the machine's default is.
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Everything up to the moment when the lease is ours.
async fn begin(args: &RunArgs, identity: &str, traces: Option<Work>) -> anyhow::Result<Leader> {
    let telemetry = Telemetry::new();
    let listener = listen(args.metrics_address)
        .with_context(|| format!("--metrics-address {}", args.metrics_address))?;
    let router = telemetry.router();
    tokio::spawn(async move {
        if let Err(error) = axum::serve(listener, router).await {
            error!(%error, "metrics and health are no longer served");
        }
    });
    let config = Config::infer().await.context(
        "no Kubernetes to talk to: run inside of a pod, or set KUBECONFIG to a kubeconfig file",
    )?;
    let namespace = args
        .lease_namespace
        .clone()
        .unwrap_or_else(|| config.default_namespace.clone());
    let client = client(config, &telemetry)?;
    if args.is_everywhere() {
        kind::wait(&client).await?
    } else {
        kind::wait_unseen(&client).await?
    }
    telemetry.serve();
    let fence = Fence::shut();
    let mut candidate = Candidate::new(
        client.clone(),
        &namespace,
        &args.lease_name,
        identity,
        fence.clone(),
    );
    candidate
        .acquire()
        .await
        .with_context(|| format!("no Lease {} in namespace {namespace}", args.lease_name))?;
    if args.is_everywhere()
        && let Err(error) = kind::check(&client).await
    {
        candidate.release().await;
        return Err(error.into());
    }
    telemetry.lead();
    let settings = Settings {
        server_image: args.server_image.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        releases: RELEASES,
        cluster_domain: args.cluster_domain.clone(),
        namespace,
        everywhere: args.is_everywhere(),
    };
    let context = Context::new(
        client.clone(),
        Grpc::default(),
        settings,
        fence,
        telemetry,
        identity,
    );
    let context = context.with_traces(traces);
    Ok(Leader {
        client,
        context,
        candidate,
    })
}

/// Works for as long as the lease is ours. It is given back only after the last change.
async fn lead(args: &RunArgs, leader: Leader, stop: Stop) -> anyhow::Result<()> {
    let Leader {
        client,
        context,
        mut candidate,
    } = leader;
    let context = Arc::new(context);
    let work = args.scopes().into_iter().map(|scope| {
        let ended = stop.clone().told();
        let apis = Apis {
            client: client.clone(),
            scope,
        };
        controller(args.concurrency, apis, context.clone(), ended)
    });
    let mut work = tokio::spawn(join_all(work.collect::<Vec<_>>()));
    let outdated = async {
        if args.is_everywhere() {
            kind::outdated(&client).await
        } else {
            std::future::pending().await
        }
    };
    tokio::select! {
        // The process ends, and with it whatever is under way.
        lost = candidate.keep() => return Err(lost.into()),
        old = outdated => return Err(old.into()),
        () = stop.told() => info!("ending: no new work is begun"),
        done = &mut work => bail!("the controller ended by itself: {done:?}"),
    }
    context.end();
    if tokio::time::timeout(GRACE, &mut work).await.is_ok() {
        candidate.release().await;
    }
    Ok(())
}

fn client(config: Config, telemetry: &Telemetry) -> anyhow::Result<Client> {
    let mut config = config;
    // What failed is planned anew from a fresh look, not sent again.
    config.default_retry = false;
    let builder = ClientBuilder::try_from(config).context("the kubeconfig")?;
    Ok(builder.with_layer(&Counted(telemetry.clone())).build())
}

/// What is looked at: one namespace, or all.
struct Apis {
    client: Client,
    scope: Option<String>,
}

impl Apis {
    fn of<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope>,
        K::DynamicType: Default,
    {
        match &self.scope {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        }
    }

    /// An item for each node that is about to be emptied. Who works in named namespaces sees none.
    fn cordons(&self) -> impl Stream<Item = ()> + Send + 'static {
        match self.scope {
            None => drain::cordons(self.client.clone()).left_stream(),
            Some(_) => stream::pending().right_stream(),
        }
    }
}

/// Reconciles until told to end, and then what is under way.
async fn controller(
    concurrency: u16,
    apis: Apis,
    context: Arc<Context<Grpc>>,
    ended: impl Future<Output = ()> + Send + Sync + 'static,
) {
    let clusters: Api<DeserializeGuard<EtcdCluster>> = apis.of();
    let ours = watcher::Config::default().labels("app.kubernetes.io/managed-by=cairn-operator");
    let config = controller::Config::default()
        .concurrency(concurrency)
        .debounce(DEBOUNCE);
    controller::Controller::new(clusters, watcher::Config::default())
        .with_config(config)
        .owns(apis.of::<StatefulSet>(), ours.clone())
        .owns(apis.of::<Service>(), ours.clone())
        .owns(apis.of::<ConfigMap>(), ours.clone())
        .owns(apis.of::<PodDisruptionBudget>(), ours.clone())
        .owns(apis.of::<NetworkPolicy>(), ours.clone())
        .watches(apis.of::<Pod>(), ours.clone(), |pod| by_label(&pod))
        .watches(apis.of::<PersistentVolumeClaim>(), ours, |claim| {
            by_label(&claim)
        })
        .reconcile_on(requests::watch(apis.of::<EtcdBackup>(), context.fence()))
        .reconcile_on(requests::watch(apis.of::<EtcdRestore>(), context.fence()))
        .reconcile_all_on(apis.cordons())
        .graceful_shutdown_on(ended)
        .run(run, on_error, context.clone())
        .for_each(|ended| {
            // The reconciler is not called for a cluster that is gone.
            if let Err(controller::Error::ObjectNotFound(gone)) = ended {
                context.forget(gone.namespace.as_deref().unwrap_or_default(), &gone.name);
            }
            ready(())
        })
        .await;
}

/// The cluster whose name an object bears.
fn by_label<K: ResourceExt>(object: &K) -> Option<ObjectRef<DeserializeGuard<EtcdCluster>>> {
    let name = object.labels().get(names::CLUSTER)?;
    Some(ObjectRef::new(name).within(&object.namespace()?))
}
