//! Parses etcd's flags, environment variables and config file into a struct.
//!
//! Owns: every flag of etcd 3.7 with its default, Go's syntax for flags and values, the precedence of sources, and the
//! checks that need only the values. No command-line library is used, because Go allows a single dash before long
//! names.
//!
//! Must never know: files (the caller reads them), sockets, or what a value is used for.
//!
//! Start reading in `flags.rs`, the table, then [`parse`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod audit;
mod backup;
mod client;
mod commands;
mod compaction;
mod discovery;
mod experimental;
mod flags;
mod grpc_proxy;
mod keys;
mod logging;
mod mcp;
mod pflags;
mod security;
mod snapshot;
mod sources;
mod spelling;
mod tcp_gateway;
#[cfg(test)]
mod tests;
mod token;
mod tracing;
mod usage;
mod values;
mod yaml;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    path::PathBuf,
    time::Duration,
};

pub use address::Url;
pub use audit::{Audit, AuditLog};
pub use backup::{Backup, BackupRestore, BackupRun, BackupTask, RestoreOutput};
pub use client::{Client, Credentials};
pub use compaction::AutoCompaction;
pub use discovery::{Discovery, Registry, Secret, Srv};
pub use flags::{Effect, FLAGS, Flag, Kind, OWN};
pub use grpc_proxy::{Calls, GrpcProxy, ListenTls};
pub use keys::{DelFlags, GetFlags, KeyCommand, KeyTask, PutFlags, WatchFlags};
pub use logging::{JOURNAL, Log, LogRotation};
pub use mcp::{Mcp, McpHttp, McpOAuth};
pub use security::{KeyPair, Security, TlsLimits, is_secure};
pub use snapshot::{Snapshot, SnapshotRestore, SnapshotTask};
pub use tcp_gateway::TcpGateway;
pub use token::{AuthToken, Jwt};
pub use tracing::Tracing;

/// The longest election timeout, in milliseconds.
const MAX_ELECTION_MS: u64 = 50_000;
/// The minimum read or write timeout of a peer connection.
const MIN_PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The token TTL when the flag is 0.
const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(300);

/// Why the configuration was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The command line cannot be parsed: exit code 2.
    #[error("{0}")]
    Usage(String),
    /// The values are invalid: exit code 1.
    #[error("{0}")]
    Invalid(String),
    /// The values are invalid, but the log settings are valid, so the error goes to that log.
    #[error("{0}")]
    Logged(String, Box<Log>),
    /// The command line of a sub-command cannot be parsed: exit code 1. The text is complete and includes the usage.
    #[error("{0}")]
    Command(String),
}

/// The command to run.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Run a server.
    Run(Box<Config>),
    /// Convert the data of a stopped server into a data directory for etcd.
    Export {
        /// Locates the data.
        config: Box<Config>,
        /// The data directory to create.
        output: PathBuf,
    },
    /// Read all data of a stopped server and report any corruption.
    Check {
        /// Locates the data.
        config: Box<Config>,
        /// Whether the output is JSON.
        json: bool,
    },
    /// Forward client connections to members.
    TcpGateway(TcpGateway),
    /// Run the gRPC proxy.
    GrpcProxy(Box<GrpcProxy>),
    /// Write or read a cluster's backup archive.
    Backup(Box<Backup>),
    /// Save a member's snapshot, or use a snapshot file.
    Snapshot(Box<Snapshot>),
    /// Serve the Model Context Protocol.
    Mcp(Box<Mcp>),
    /// Get, put, delete or watch keys.
    Keys(Box<KeyCommand>),
    /// Show what clients use of running members.
    Usage {
        /// How to connect to the members.
        client: Box<Client>,
        /// Whether the output is JSON.
        json: bool,
    },
    /// Print a sub-command's help.
    Say(String),
    /// Print the version.
    Version,
    /// Print the help.
    Help,
}

/// The configuration of a server.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// This member's name.
    pub name: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The WAL directory; inside the data directory when not set.
    pub wal_dir: Option<PathBuf>,
    /// Time between two heartbeats of the leader: one tick of raft.
    pub heartbeat: Duration,
    /// Ticks without a leader before an election.
    pub election_ticks: usize,
    /// Whether a restarted member waits less for a leader.
    pub election_tick_advance: bool,
    /// Whether raft's pre-vote phase is enabled.
    pub pre_vote: bool,
    /// Where other members connect.
    pub listen_peer: Vec<Url>,
    /// Where clients connect.
    pub listen_client: Vec<Url>,
    /// Where HTTP clients connect. If set, [`Config::listen_client`] serves only gRPC.
    pub listen_client_http: Vec<Url>,
    /// Additional listeners for metrics and probes.
    pub listen_metrics: Vec<Url>,
    /// The allowed origins of web pages; `*` allows all.
    pub cors: BTreeSet<String>,
    /// The allowed hosts of HTTP requests without TLS; `*` allows all.
    pub host_whitelist: BTreeSet<String>,
    /// Whether the JSON gateway is enabled.
    pub gateway: bool,
    /// Whether profiles can be taken over HTTP.
    pub enable_pprof: bool,
    /// Whether metrics include latency histograms by method.
    pub extensive_metrics: bool,
    /// The tracing settings, if tracing is enabled.
    pub tracing: Option<Tracing>,
    /// TLS for client connections.
    pub client_tls: Security,
    /// TLS for peer connections.
    pub peer_tls: Security,
    /// TLS settings shared by client and peer connections.
    pub tls: TlsLimits,
    /// The advertised peer URLs.
    pub advertise_peer: Vec<String>,
    /// The advertised client URLs.
    pub advertise_client: Vec<String>,
    /// The initial members: name to peer URLs.
    pub initial_cluster: BTreeMap<String, BTreeSet<String>>,
    /// Why `--initial-cluster` could not be parsed. As in etcd, a member with data ignores this.
    pub bad_cluster: Option<Error>,
    /// How the initial members are discovered when the flags do not list them. Until then [`Config::initial_cluster`]
    /// is empty or holds only this member.
    pub discovery: Option<Discovery>,
    /// Whether the cluster exists and this member joins it.
    pub join: bool,
    /// The cluster token. Cluster and member IDs are derived from it and the URLs.
    pub cluster_token: String,
    /// Whether a membership change that endangers the quorum is rejected.
    pub strict_reconfig: bool,
    /// The type of auth tokens.
    pub auth_token: AuthToken,
    /// The bcrypt cost of password hashes.
    pub bcrypt_cost: u32,
    /// How long an unused token stays valid; etcd's default if the flag is 0.
    pub auth_token_ttl: Duration,
    /// The storage quota, in bytes.
    pub quota_bytes: i64,
    /// An apply or a read that takes longer is logged.
    pub warning_apply: Duration,
    /// A unary call that takes longer is logged.
    pub warning_unary_request: Duration,
    /// Maximum number of operations in one transaction.
    pub max_txn_ops: usize,
    /// Maximum size of a request, in bytes.
    pub max_request_bytes: usize,
    /// Maximum number of streams on one connection.
    pub max_concurrent_streams: u32,
    /// Maximum number of learners in the cluster.
    pub max_learners: usize,
    /// Number of log entries kept for lagging members.
    pub catch_up_entries: u64,
    /// The size of a WAL segment, in bytes. It also determines how much of the log is kept.
    pub wal_segment_bytes: u64,
    /// The approximate memory budget for pending requests and for buffered responses and events. 0 means a quarter of
    /// the available memory.
    pub client_memory_bytes: u64,
    /// etcd's feature gates: name, stage, and whether the gate is enabled.
    pub feature_gates: Vec<(&'static str, &'static str, bool)>,
    /// Whether the member compares its keys with those of other members before it serves clients.
    pub initial_corrupt_check: bool,
    /// The interval of the periodic corruption check; zero disables it.
    pub corrupt_check_time: Duration,
    /// The interval for comparing the members' compaction hashes.
    pub compact_hash_check_time: Option<Duration>,
    /// How much history auto-compaction keeps; `None` keeps all.
    pub auto_compaction: Option<AutoCompaction>,
    /// Whether the leader checkpoints the remaining TTLs of leases.
    pub lease_checkpoint: bool,
    /// Whether a known lease is renewed without waiting for pending entries to be applied.
    pub fast_lease_keep_alive: bool,
    /// Whether leases are still revoked while an apply backlog causes other requests to be rejected.
    pub priority_request: bool,
    /// Whether the health service reports NOT_SERVING during defragmentation.
    pub stop_service_on_defrag: bool,
    /// Whether outgoing peer connections use an advertised address as their source.
    pub set_member_local_addr: bool,
    /// The interval for checking whether a downgrade is done; zero disables it.
    pub downgrade_check_time: Duration,
    /// Time between two progress notifications of a watcher.
    pub progress_interval: Duration,
    /// Minimum interval between a client's pings; 0 means Go's default.
    pub keepalive_min_time: Duration,
    /// Idle time before a client is pinged.
    pub keepalive_interval: Duration,
    /// The keepalive response timeout.
    pub keepalive_timeout: Duration,
    /// Whether several processes may listen on one port.
    pub reuse_port: bool,
    /// The log settings.
    pub log: Log,
    /// Whether the process locks its memory to prevent swapping.
    pub memory_mlock: bool,
    /// A peer connection that receives nothing for this long is closed.
    pub raft_read_timeout: Duration,
    /// A peer connection whose writes block for this long is closed.
    pub raft_write_timeout: Duration,
    /// The file with the OIDC issuers.
    pub oidc_file: Option<PathBuf>,
    /// The file with the limits for users and prefixes.
    pub limits_file: Option<PathBuf>,
    /// The settings of the audit stream, if there is one.
    pub audit: Option<Audit>,
    /// Whether to start as a single-member cluster with this member's data.
    pub force_new_cluster: bool,
    /// Whether the data of an old etcd is taken over without the keys of its v2 API.
    pub drop_v2_keys: bool,
    /// Whether fsync is disabled.
    pub unsafe_no_fsync: bool,
    /// Under an operator: the guard that stops a member with a lost disk from bootstrapping again.
    pub guard: Option<Guard>,
    /// The config file, if there is one. Flags and variables are then ignored.
    pub file: Option<String>,
    /// The environment variables that were used, with their values as they may be logged.
    pub variables: Vec<(String, String)>,
    /// Warnings to log, such as flags without effect and unrecognized variables.
    pub warnings: Vec<String>,
}

/// The settings of the bootstrap guard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    /// The file with the record that the operator wrote for this member.
    pub record: PathBuf,
    /// A directory that lives as long as the pod. Records that were used are marked there.
    pub marks: PathBuf,
    /// UID of the pod.
    pub pod_uid: String,
    /// UID of the object that the cluster belongs to.
    pub cluster_uid: String,
    /// The container's termination log; written only if the file exists.
    pub termination_log: PathBuf,
}

/// The guard's flags.
const GUARD: [&str; 4] = [
    "cairn-bootstrap-record",
    "cairn-bootstrap-marks",
    "cairn-pod-uid",
    "cairn-cluster-uid",
];

/// A smaller segment is little more than its header. With a larger one, a start reads too much.
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = (64 << 10)..=(1 << 30);

fn segment_bytes(bytes: u64) -> Result<u64, Error> {
    if SEGMENT_BYTES.contains(&bytes) {
        return Ok(bytes);
    }
    let (least, most) = (SEGMENT_BYTES.start(), SEGMENT_BYTES.end());
    Err(Error::Invalid(format!(
        "--cairn-wal-segment-bytes is {bytes}; give {least} to {most}"
    )))
}

/// Less does not hold one large request and its response.
const MIN_CLIENT_MEMORY: u64 = 64 << 20;

fn client_memory(bytes: u64) -> Result<u64, Error> {
    match bytes {
        0 | MIN_CLIENT_MEMORY.. => Ok(bytes),
        _ => Err(Error::Invalid(format!(
            "--cairn-client-memory-bytes is {bytes}; give at least {MIN_CLIENT_MEMORY}, or 0 for a \
             quarter of the available memory"
        ))),
    }
}

impl Guard {
    /// All four flags or none must be set.
    fn of(v: &Values<'_>) -> Result<Option<Self>, Error> {
        let [record, marks, pod_uid, cluster_uid] = GUARD.map(|name| v.text(name));
        let given = [&record, &marks, &pod_uid, &cluster_uid];
        let given = given.iter().filter(|text| !text.is_empty()).count();
        if given == 0 {
            return Ok(None);
        }
        if given < GUARD.len() {
            let names = GUARD.map(|name| format!("--{name}")).join(", ");
            return Err(Error::Invalid(format!(
                "{names} belong together: give all of them or none"
            )));
        }
        Ok(Some(Self {
            record: PathBuf::from(record),
            marks: PathBuf::from(marks),
            pod_uid,
            cluster_uid,
            termination_log: PathBuf::from(v.text("cairn-termination-log")),
        }))
    }
}

/// Parses the command line (without the program name), the environment and the config file, which `read_file` reads.
/// With a config file, flags and variables are ignored.
///
/// # Errors
/// The problem, and how to fix it.
pub fn parse(
    args: impl Iterator<Item = String>,
    env: impl Iterator<Item = (String, String)>,
    read_file: impl FnOnce(&str) -> std::io::Result<Vec<u8>>,
) -> Result<Command, Error> {
    let mut args: Vec<String> = args.collect();
    let name = commands::take_name(&mut args)?;
    if let Some(command) = keys::COMMANDS
        .iter()
        .find(|command| Some(command.name) == name)
    {
        return keys::parse(command, &args, &env.collect());
    }
    match name {
        Some(tcp_gateway::GATEWAY) => return tcp_gateway::parse(&args),
        Some(grpc_proxy::GRPC_PROXY) => return grpc_proxy::parse(&args),
        Some(backup::BACKUP) => return backup::parse(&args, &env.collect()),
        Some(mcp::MCP) => return mcp::parse(&args, &env.collect()),
        Some(usage::USAGE) => return usage::parse(&args, &env.collect()),
        Some(snapshot::SNAPSHOT) => return snapshot::parse(&args, &env.collect()),
        Some(EXPORT) => return export(args, env, read_file),
        Some(CHECK) => return check(args, env, read_file),
        Some(commands::VERSION) => args.insert(0, "--version".to_owned()),
        _ => {}
    }
    let mut line = sources::command_line(args.into_iter())?;
    if line.help {
        return Ok(Command::Help);
    }
    if line.version {
        return Ok(Command::Version);
    }
    let env: BTreeMap<String, String> = env.collect();
    let mut warnings = Vec::new();
    let mut variables = Vec::new();
    let from_env = env.get("ETCD_CONFIG_FILE").cloned();
    let mut paths = line.config_file.take().into_iter().chain(from_env);
    let path = paths.find(|path| !path.is_empty());
    let mut values = match &path {
        Some(path) => {
            let bytes = read_file(path)
                .map_err(|error| Error::Invalid(format!("the config file {path}: {error}")))?;
            let mut values = sources::file(path, &bytes, &mut warnings)?;
            if values.contains_key(LISTEN_CLIENT) {
                // An advertise URL is required only if the listen URLs are set by a flag.
                let advertised = || flags::default_of(ADVERTISE_CLIENT).to_owned();
                values.entry(ADVERTISE_CLIENT).or_insert_with(advertised);
            }
            values
        }
        None => {
            variables = sources::read_environment(&mut line, &env, &mut warnings)?;
            line.values
        }
    };
    experimental::replace(&mut values, &mut warnings);
    let v = Values(&values);
    let log = Log::of(&v)?;
    match (Config::of(&v, log.clone(), variables, warnings), path) {
        (Ok(config), file) => Ok(Command::Run(Box::new(Config { file, ..config }))),
        // As in etcd, a file's log settings apply only if the whole file is valid.
        (Err(error), Some(_)) => Err(error),
        (Err(error), None) => Err(Error::Logged(error.to_string(), Box::new(log))),
    }
}

/// The sub-command's name.
const EXPORT: &str = "export";

fn export(
    mut args: Vec<String>,
    env: impl Iterator<Item = (String, String)>,
    read_file: impl FnOnce(&str) -> std::io::Result<Vec<u8>>,
) -> Result<Command, Error> {
    if let Some(help) = commands::help_of(EXPORT, &args) {
        return Ok(help);
    }
    let Some(output) = sources::first_word(&args).map(|at| args.remove(at)) else {
        let usage = "usage: cairn export --data-dir DIRECTORY [--wal-dir DIRECTORY] NEW-DIRECTORY";
        return Err(Error::Usage(usage.to_owned()));
    };
    match parse(args.into_iter(), env, read_file)? {
        Command::Run(config) => Ok(Command::Export {
            config,
            output: PathBuf::from(output),
        }),
        other => Ok(other),
    }
}

/// The sub-command's name.
const CHECK: &str = "check";

fn check(
    args: Vec<String>,
    env: impl Iterator<Item = (String, String)>,
    read_file: impl FnOnce(&str) -> std::io::Result<Vec<u8>>,
) -> Result<Command, Error> {
    if let Some(help) = commands::help_of(CHECK, &args) {
        return Ok(help);
    }
    let usage = "usage: cairn check --data-dir DIRECTORY [--wal-dir DIRECTORY] [-w simple|json]";
    let mut rest = Vec::new();
    let mut form = None;
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        let (name, value) = match arg.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (arg.clone(), None),
        };
        match name.as_str() {
            "-w" | "--write-out" => form = value.or_else(|| args.next()).or(Some(String::new())),
            _ => rest.push(arg),
        }
    }
    let json = match form.as_deref() {
        None | Some("simple") => false,
        Some("json") => true,
        Some(_) => return Err(Error::Usage(usage.to_owned())),
    };
    // Require the flag: a server's default directory is unlikely to be the intended one.
    let names_data = |arg: &String| arg.trim_start_matches('-').starts_with("data-dir");
    let env: Vec<_> = env.collect();
    let from_env = env.iter().any(|(name, _)| name == "ETCD_DATA_DIR");
    let asks = |arg: &String| arg == "--version";
    if !from_env && !rest.iter().any(|arg| names_data(arg) || asks(arg)) {
        return Err(Error::Usage(usage.to_owned()));
    }
    match parse(rest.into_iter(), env.into_iter(), read_file)? {
        Command::Run(config) => Ok(Command::Check { config, json }),
        other => Ok(other),
    }
}

/// What `--help` prints.
pub fn help() -> String {
    let mut text = String::from(
        "Usage:\n\n  cairn [flags]\n    Start a cairn server.\n\n  \
         cairn get|put|del|watch KEY [--help]\n    \
         Read, write, delete or watch keys, as etcdctl does.\n\n  \
         cairn export --data-dir DIRECTORY [--wal-dir DIRECTORY] NEW-DIRECTORY\n    \
         Convert the data of a stopped server into a data directory for etcd.\n\n  \
         cairn check --data-dir DIRECTORY [--wal-dir DIRECTORY] [-w simple|json]\n    \
         Read all data of a stopped server, and report any corruption.\n\n  \
         cairn gateway start [--help]\n    \
         Start a TCP gateway that forwards client connections to the members of a cluster.\n\n  \
         cairn grpc-proxy start [--help]\n    \
         Start a gRPC proxy that caches reads and coalesces watches and lease renewals.\n\n  \
         cairn snapshot save|status|verify|restore [--help]\n    \
         Save, inspect, check and restore snapshots of a cluster.\n\n  \
         cairn backup run|now|list|verify|log|restore [--help]\n    \
         Back up a cluster, and restore it to any point in time.\n\n  \
         cairn mcp [--help]\n    \
         Serve claims, keys and services to agents, over the Model Context Protocol.\n\n  \
         cairn usage [--help]\n    \
         Show what each client and prefix uses of the members, beside its limits.\n\n  \
         cairn help [COMMAND]\n    \
         Print this help, or that of a command.\n",
    );
    let mut section = "";
    for flag in flags::all_flags() {
        if flag.section != section {
            section = flag.section;
            text += &format!("\n{section}:\n");
        }
        let note = match flag.effect {
            Effect::Full => "",
            Effect::Never => "  (accepted for compatibility; no effect in Cairn)",
            Effect::Refused => "  (removed; not accepted)",
        };
        let (name, default, about) = (flag.name, flag.default, flag.about);
        text += &format!("  --{name} '{default}'{note}\n    {about}\n");
    }
    text + "\nOther:\n  --config-file ''\n    Path to a config file in YAML or JSON. If set, other flags \
            and environment variables are ignored.\n  --version\n    Print the version.\n  --help\n    \
            Print this help.\n"
}

/// Larger requests delay other requests. The value is etcd's.
const RECOMMENDED_REQUEST_BYTES: usize = 10 << 20;

/// Setting the first flag requires the second.
const LISTEN_CLIENT: &str = "listen-client-urls";
const ADVERTISE_CLIENT: &str = "advertise-client-urls";

/// The value of `--cors` that allows all origins.
const ALL_ORIGINS: &str = "*";

/// The flag of feature gates.
const GATES: &str = "feature-gates";

/// Typed access to checked values.
struct Values<'a>(&'a BTreeMap<&'static str, String>);

impl Values<'_> {
    fn set(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    fn text(&self, name: &str) -> String {
        let default = || flags::default_of(name).to_owned();
        self.0.get(name).cloned().unwrap_or_else(default)
    }

    fn bool(&self, name: &str) -> bool {
        values::parse_bool(&self.text(name)).unwrap_or_default()
    }

    fn number<N: TryFrom<i128>>(&self, name: &str) -> Result<N, Error> {
        let text = self.text(name);
        let number = values::parse_integer::<i128>(&text).ok();
        let number = number.and_then(|number| N::try_from(number).ok());
        number.ok_or_else(|| Error::Invalid(format!("--{name}[{text}] is out of range")))
    }

    fn duration(&self, name: &str) -> Duration {
        values::duration(&self.text(name)).unwrap_or_default()
    }

    /// Like `duration`, for a flag where 0 means the default.
    fn duration_or_default(&self, name: &str) -> Duration {
        match self.duration(name) {
            Duration::ZERO => values::duration(flags::default_of(name)).unwrap_or_default(),
            given => given,
        }
    }

    /// Whether a feature gate is enabled.
    fn gate(&self, name: &str) -> bool {
        let gates = self.text(GATES);
        let gate = values::GATES.iter().find(|gate| gate.name == name);
        gate.is_some_and(|gate| values::is_enabled(&gates, gate))
    }

    fn urls(&self, name: &str) -> Result<Vec<Url>, Error> {
        values::urls(&self.text(name)).map_err(Error::Invalid)
    }

    /// A comma-separated list.
    fn list(&self, name: &str) -> Vec<String> {
        let text = self.text(name);
        let words = text.split(',').map(str::trim);
        let words = words.filter(|word| !word.is_empty());
        words.map(str::to_owned).collect()
    }

    /// An allowlist. A flag that is set but empty allows nothing, rather than everything. Launchers pass an empty value
    /// when a variable is missing.
    fn allowed(&self, name: &str) -> Vec<String> {
        let words = self.list(name);
        if words.is_empty() && self.set(name) {
            vec![String::new()]
        } else {
            words
        }
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        let path = self.text(name);
        (!path.is_empty()).then(|| PathBuf::from(path))
    }

    /// URLs as etcd formats them, without duplicates. IDs are derived from this text.
    fn url_texts(&self, name: &str) -> Result<Vec<String>, Error> {
        let urls: BTreeSet<Url> = self.urls(name)?.into_iter().collect();
        Ok(urls.iter().map(Url::to_string).collect())
    }
}

impl Config {
    fn of(
        v: &Values<'_>,
        log: Log,
        variables: Vec<(String, String)>,
        mut warnings: Vec<String>,
    ) -> Result<Self, Error> {
        warn_ineffective_flags(v, &mut warnings);
        let heartbeat_ms: u64 = v.number("heartbeat-interval")?;
        let election_ms: u64 = v.number("election-timeout")?;
        if heartbeat_ms == 0 {
            return Err(Error::Invalid(
                "--heartbeat-interval must be >0 (set to 0ms)".to_owned(),
            ));
        }
        if election_ms / 5 < heartbeat_ms {
            return Err(Error::Invalid(format!(
                "--election-timeout[{election_ms}ms] should be at least as 5 times as \
                 --heartbeat-interval[{heartbeat_ms}ms]"
            )));
        }
        if election_ms > MAX_ELECTION_MS {
            return Err(Error::Invalid(format!(
                "--election-timeout[{election_ms}ms] is too long, and should be set less than \
                 {MAX_ELECTION_MS}ms"
            )));
        }
        if v.gate(values::LEASE_CHECKPOINT_PERSIST) && !v.gate(values::LEASE_CHECKPOINT) {
            return Err(Error::Invalid(
                "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
                 LeaseCheckpoint"
                    .to_owned(),
            ));
        }
        if v.duration("compact-hash-check-time").is_zero() {
            return Err(Error::Invalid(
                "--compact-hash-check-time must be >0 (set to 0s)".to_owned(),
            ));
        }
        if v.set(LISTEN_CLIENT) && !v.set(ADVERTISE_CLIENT) {
            return Err(Error::Invalid(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly"
                    .to_owned(),
            ));
        }
        let name = v.text("name");
        let advertise_peer = v.url_texts("initial-advertise-peer-urls")?;
        let discovery = Discovery::of(v)?;
        let mut bad_cluster = None;
        let mut config = Self {
            initial_cluster: match (&discovery, v.set("initial-cluster")) {
                (None, true) => initial_cluster(&v.text("initial-cluster")).unwrap_or_else(|bad| {
                    bad_cluster = Some(bad);
                    BTreeMap::new()
                }),
                (Some(Discovery::Srv(_)), _) => BTreeMap::new(),
                // As in etcd, `--discovery-srv-name` without a domain leaves the list empty.
                (None, false) if v.set("discovery-srv-name") => BTreeMap::new(),
                _ => {
                    let urls = advertise_peer.iter().cloned().collect();
                    // As in etcd, a member with an empty name is not in the default list, and cannot bootstrap.
                    let founder = match name.as_str() {
                        "" => flags::default_of("name"),
                        name => name,
                    };
                    BTreeMap::from([(founder.to_owned(), urls)])
                }
            },
            bad_cluster,
            data_dir: match v.text("data-dir") {
                none if none.is_empty() => PathBuf::from(format!("{name}.etcd")),
                dir => PathBuf::from(dir),
            },
            wal_dir: Some(v.text("wal-dir"))
                .filter(|dir| !dir.is_empty())
                .map(PathBuf::from),
            name,
            heartbeat: Duration::from_millis(heartbeat_ms),
            election_ticks: usize::try_from(election_ms / heartbeat_ms).unwrap_or(usize::MAX),
            election_tick_advance: v.bool("initial-election-tick-advance"),
            pre_vote: v.bool("pre-vote"),
            listen_peer: v.urls("listen-peer-urls")?,
            listen_client: v.urls("listen-client-urls")?,
            listen_client_http: v.urls("listen-client-http-urls")?,
            listen_metrics: v.urls("listen-metrics-urls")?,
            cors: match v.text("cors").as_str() {
                ALL_ORIGINS => BTreeSet::from([ALL_ORIGINS.to_owned()]),
                _ => v.url_texts("cors")?.into_iter().collect(),
            },
            host_whitelist: v.allowed("host-whitelist").into_iter().collect(),
            gateway: v.bool("enable-grpc-gateway"),
            enable_pprof: v.bool("enable-pprof"),
            tracing: Tracing::of(v)?,
            extensive_metrics: v.text("metrics") == "extensive",
            client_tls: Security::client(v, &mut warnings)?,
            peer_tls: Security::peer(v, &mut warnings)?,
            tls: TlsLimits::of(v)?,
            advertise_peer,
            advertise_client: v.url_texts("advertise-client-urls")?,
            join: v.text("initial-cluster-state") == "existing",
            cluster_token: match &discovery {
                Some(Discovery::Registry(registry)) => registry.token.clone(),
                _ => v.text("initial-cluster-token"),
            },
            discovery,
            strict_reconfig: v.bool("strict-reconfig-check"),
            auth_token: AuthToken::parse(&v.text("auth-token"), &mut warnings)
                .map_err(Error::Invalid)?,
            bcrypt_cost: v.number("bcrypt-cost")?,
            auth_token_ttl: match v.number("auth-token-ttl")? {
                0 => DEFAULT_TOKEN_TTL,
                seconds => Duration::from_secs(seconds),
            },
            quota_bytes: v.number("quota-backend-bytes")?,
            max_txn_ops: v.number("max-txn-ops")?,
            warning_apply: v.duration("warning-apply-duration"),
            warning_unary_request: v.duration_or_default("warning-unary-request-duration"),
            max_request_bytes: v.number("max-request-bytes")?,
            max_concurrent_streams: match v.number("max-concurrent-streams")? {
                0 => u32::MAX,
                streams => streams,
            },
            max_learners: v.number("max-learners")?,
            catch_up_entries: v.number("snapshot-catchup-entries")?,
            wal_segment_bytes: segment_bytes(v.number("cairn-wal-segment-bytes")?)?,
            client_memory_bytes: client_memory(v.number("cairn-client-memory-bytes")?)?,
            oidc_file: v.path("cairn-oidc-file"),
            limits_file: v.path("cairn-limits-file"),
            audit: Audit::of(v)?,
            feature_gates: values::all_gates(&v.text(GATES)),
            initial_corrupt_check: v.gate(values::INITIAL_CORRUPT_CHECK),
            corrupt_check_time: v.duration("corrupt-check-time"),
            compact_hash_check_time: v
                .gate(values::COMPACT_HASH_CHECK)
                .then(|| v.duration("compact-hash-check-time")),
            auto_compaction: AutoCompaction::of(
                &v.text("auto-compaction-mode"),
                &v.text("auto-compaction-retention"),
            )?,
            lease_checkpoint: v.gate(values::LEASE_CHECKPOINT),
            fast_lease_keep_alive: v.gate(values::FAST_LEASE_KEEP_ALIVE),
            priority_request: v.gate(values::PRIORITY_REQUEST),
            stop_service_on_defrag: v.gate(values::STOP_SERVICE_ON_DEFRAG),
            set_member_local_addr: v.gate(values::SET_MEMBER_LOCAL_ADDR),
            downgrade_check_time: v.duration("downgrade-check-time"),
            progress_interval: v.duration_or_default("watch-progress-notify-interval"),
            keepalive_min_time: v.duration("grpc-keepalive-min-time"),
            keepalive_interval: v.duration("grpc-keepalive-interval"),
            keepalive_timeout: v.duration("grpc-keepalive-timeout"),
            reuse_port: v.bool("socket-reuse-port"),
            log,
            memory_mlock: v.bool("memory-mlock"),
            raft_read_timeout: peer_timeout(v, "raft-read-timeout", &mut warnings),
            raft_write_timeout: peer_timeout(v, "raft-write-timeout", &mut warnings),
            force_new_cluster: v.bool("force-new-cluster"),
            drop_v2_keys: v.bool("cairn-drop-v2-keys"),
            unsafe_no_fsync: v.bool("unsafe-no-fsync"),
            guard: Guard::of(v)?,
            file: None,
            variables,
            warnings,
        };
        if config.max_request_bytes > RECOMMENDED_REQUEST_BYTES {
            config.warnings.push(format!(
                "exceeded recommended request limit: --max-request-bytes is {}, the recommended \
                 maximum is {RECOMMENDED_REQUEST_BYTES}",
                config.max_request_bytes
            ));
        }
        config.check_listeners()?;
        security::check(&mut config)?;
        Ok(config)
    }

    /// Overrides the bootstrap flags: creates or joins the cluster that `cluster_text` describes, in the notation of
    /// `--initial-cluster`.
    ///
    /// # Errors
    /// The text is invalid.
    pub fn begin(&mut self, join: bool, cluster_text: &str, token: &str) -> Result<(), Error> {
        self.initial_cluster = initial_cluster(cluster_text)?;
        self.bad_cluster = None;
        self.join = join;
        self.discovery = None;
        token.clone_into(&mut self.cluster_token);
        self.check_founding()
    }

    /// Sets the initial members that discovery found, in the notation of `--initial-cluster`.
    ///
    /// # Errors
    /// The text is invalid.
    pub fn discovered(&mut self, cluster_text: &str) -> Result<(), Error> {
        self.initial_cluster = initial_cluster(cluster_text)?;
        Ok(())
    }

    /// Whether two initial members share a peer URL, which prevents bootstrapping.
    pub fn has_duplicate_url(&self) -> bool {
        let urls = || self.initial_cluster.values().flatten();
        urls().count() > urls().collect::<BTreeSet<_>>().len()
    }

    /// The URLs of this member in `--initial-cluster`.
    ///
    /// # Errors
    /// The flag is invalid or does not list this member. The texts are etcd's.
    pub fn listed(&self) -> Result<&BTreeSet<String>, Error> {
        if let Some(bad) = &self.bad_cluster {
            return Err(bad.clone());
        }
        let name = &self.name;
        self.initial_cluster.get(name).ok_or_else(|| {
            Error::Invalid(format!(
                "couldn't find local name {name:?} in the initial cluster configuration"
            ))
        })
    }

    /// Checks that `--initial-cluster` lists this member with its advertised URLs. Only a member without data needs
    /// this: later the log defines the membership.
    ///
    /// # Errors
    /// The mismatch, with etcd's text.
    pub fn check_founding(&self) -> Result<(), Error> {
        let own = self.listed()?;
        let advertised: BTreeSet<String> = self.advertise_peer.iter().cloned().collect();
        if *own != advertised {
            let name = &self.name;
            let join = |urls: &BTreeSet<String>| urls.iter().cloned().collect::<Vec<_>>().join(",");
            return Err(Error::Invalid(format!(
                "--initial-cluster has {name}={} but missing from \
                 --initial-advertise-peer-urls={}",
                join(own),
                join(&advertised)
            )));
        }
        Ok(())
    }

    fn check_listeners(&self) -> Result<(), Error> {
        let listeners = self.listen_peer.iter().chain(&self.listen_client);
        let listeners = listeners.chain(&self.listen_client_http);
        for url in listeners.chain(&self.listen_metrics) {
            let is_http = matches!(url.scheme(), "http" | "https");
            let host = url.host_str().unwrap_or_default();
            if is_http && !can_bind(host) {
                return Err(Error::Invalid(format!(
                    "expected IP in URL for binding ({url}): {host:?} is not an IP address; listen on \
                     an IP address or on 0.0.0.0"
                )));
            }
        }
        for (flag, urls, form) in [
            (
                "initial-advertise-peer-urls",
                &self.advertise_peer,
                "must be \"host:port\"",
            ),
            (
                "advertise-client-urls",
                &self.advertise_client,
                "must be in the format \"host:port\", \"unix:/path/to/socket\" or \
                 \"unixs:/path/to/socket\"",
            ),
        ] {
            let parsed = urls.iter().filter_map(|url| Url::parse(url).ok());
            let mut parsed = parsed.filter(|url| matches!(url.scheme(), "http" | "https"));
            if let Some(url) = parsed.find(|url| url.host_str().is_none()) {
                let urls = urls.join(",");
                return Err(Error::Invalid(format!(
                    "--{flag} {urls:?} {form} (unexpected empty host ({url}))"
                )));
            }
        }
        if self.listen_client.is_empty() || self.listen_peer.is_empty() {
            return Err(Error::Invalid(
                "--listen-client-urls and --listen-peer-urls need at least one URL".to_owned(),
            ));
        }
        for url in &self.listen_client_http {
            if self
                .listen_client
                .iter()
                .any(|other| same_address(other, url))
            {
                return Err(Error::Invalid(format!(
                    "cannot bind both --listen-client-urls and --listen-client-http-urls on the \
                     same url {}",
                    url
                )));
            }
        }
        if self.max_txn_ops == 0 || self.max_request_bytes == 0 {
            return Err(Error::Invalid(
                "--max-txn-ops and --max-request-bytes must be more than 0".to_owned(),
            ));
        }
        Ok(())
    }
}

/// Whether a host is `localhost` or an IP address, with an optional zone. As in Go, unusual notations such as `127.1`
/// are rejected.
fn can_bind(host: &str) -> bool {
    let (address, interface) = host.split_once('%').unwrap_or((host, ""));
    let is_address = match interface {
        "" => address.parse::<IpAddr>().is_ok(),
        _ => address.parse::<Ipv6Addr>().is_ok(),
    };
    is_address || host.eq_ignore_ascii_case("localhost")
}

/// Whether two URLs name the same listen address.
fn same_address(one: &Url, other: &Url) -> bool {
    let address = |url: &Url| {
        let host = url.host_str().map(str::to_owned);
        // The path identifies a unix socket. Other URLs have none.
        (host, url.port_or_known_default(), url.path().to_owned())
    };
    address(one) == address(other)
}

/// Deprecated flags with etcd's warnings. As in etcd, the warning does not depend on the value.
const DEPRECATED: [(&str, &str); 2] = [
    (
        "max-snapshots",
        "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
    ),
    (
        "v2-deprecation",
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is \
         enforced, ignoring user input.",
    ),
];

/// Warns about each flag that is set and has no effect or is deprecated.
fn warn_ineffective_flags(v: &Values<'_>, warnings: &mut Vec<String>) {
    let deprecated = DEPRECATED.iter().filter(|(name, _)| v.set(name));
    warnings.extend(deprecated.map(|(_, words)| (*words).to_owned()));
    for flag in flags::all_flags().filter(|flag| flag.effect == Effect::Never) {
        if v.text(flag.name) != flag.default {
            warnings.push(format!(
                "--{} has no effect in Cairn; you can remove it",
                flag.name
            ));
        }
    }
    let gates = v.text(GATES);
    for gate in values::GATES.iter().filter(|gate| !gate.works) {
        if values::is_enabled(&gates, gate) != values::is_enabled_by_default(gate) {
            warnings.push(format!("the feature gate {} has no effect", gate.name));
        }
    }
}

/// Reads a peer connection timeout. It has a minimum, so that it stays above the link's heartbeat interval.
fn peer_timeout(v: &Values<'_>, flag: &str, warnings: &mut Vec<String>) -> Duration {
    let given = v.duration(flag);
    if given < MIN_PEER_TIMEOUT {
        warnings.push(format!(
            "{flag} increased to minimum value: {}s",
            MIN_PEER_TIMEOUT.as_secs()
        ));
    }
    given.max(MIN_PEER_TIMEOUT)
}

/// Parses the initial members from `name=URL` pairs. A name may occur several times.
fn initial_cluster(text: &str) -> Result<BTreeMap<String, BTreeSet<String>>, Error> {
    let mut cluster: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for pair in text
        .split(',')
        .map(str::trim)
        .filter(|pair| !pair.is_empty())
    {
        let (name, url) = pair.split_once('=').ok_or_else(|| {
            Error::Invalid(format!(
                "--initial-cluster: {pair:?} does not have the form name=URL"
            ))
        })?;
        let url = values::url(url.trim())
            .map_err(|error| Error::Invalid(format!("--initial-cluster: {error}")))?;
        let urls = cluster.entry(name.to_owned()).or_default();
        urls.insert(url.to_string());
    }
    Ok(cluster)
}
