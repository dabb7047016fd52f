//! etcd's flags, environment and config file, as a struct.
//!
//! Owns: every flag of etcd 3.7 with its default, Go's way to write flags and values, which
//! source wins, and the checks that need nothing but the values. Go's single dash before long
//! names is why no command-line library does this.
//!
//! Must never know: files (the caller reads them), sockets, or what a value is used for.
//!
//! Start reading in `flags.rs`, the table, then [`parse`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backup;
mod calls;
mod compaction;
mod discovery;
mod flags;
mod grpc_proxy;
mod logging;
mod pflags;
mod security;
mod snapshot;
mod sources;
mod tcp_gateway;
#[cfg(test)]
mod tests;
mod token;
mod tracing;
mod values;
mod yaml;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    path::PathBuf,
    time::Duration,
};

pub use address::Url;
pub use backup::{Backup, BackupRestore, BackupRun, BackupTask, RestoreOutput};
pub use calls::Client;
pub use compaction::AutoCompaction;
pub use discovery::{Discovery, Registry, Secret, Srv};
pub use flags::{Effect, FLAGS, Flag, Kind, OWN};
pub use grpc_proxy::{Calls, GrpcProxy, ListenTls};
pub use logging::{JOURNAL, Log, LogRotation};
pub use security::{KeyPair, Security, TlsLimits, is_secure};
pub use snapshot::{Snapshot, SnapshotRestore, SnapshotTask};
pub use tcp_gateway::TcpGateway;
pub use token::{AuthToken, Jwt};
pub use tracing::Tracing;

/// The longest election timeout, in milliseconds.
const MAX_ELECTION_MS: u64 = 50_000;
/// The shortest time that a silent connection between members is kept.
const MIN_PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a token is good for, when the flag says 0.
const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(300);

/// Why there is nothing to run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The command line is not understood: exit code 2.
    #[error("{0}")]
    Usage(String),
    /// The values are no configuration: exit code 1.
    #[error("{0}")]
    Invalid(String),
    /// The same, but what they say of the log is good, and it is told there.
    #[error("{0}")]
    Logged(String, Box<Log>),
    /// The command line of a sub-command of etcd's is not understood. The text is whole, with how the
    /// command is used: exit code 1.
    #[error("{0}")]
    Command(String),
}

/// What the command line asks for.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// To run a server.
    Run(Box<Config>),
    /// To write the data of a server that does not run so that etcd starts on them.
    Export {
        /// Where the data are.
        config: Box<Config>,
        /// The data directory to be made.
        output: PathBuf,
    },
    /// To read all data of a server that does not run, and say whether they are whole.
    Check {
        /// Where the data are.
        config: Box<Config>,
        /// Whether it is said in JSON.
        json: bool,
    },
    /// To lead clients' connections to members.
    TcpGateway(TcpGateway),
    /// To answer clients' requests with what members say.
    GrpcProxy(Box<GrpcProxy>),
    /// To write an archive of a cluster, or to read it.
    Backup(Box<Backup>),
    /// To save a snapshot of a member, or to use the file of one.
    Snapshot(Box<Snapshot>),
    /// To say a text: a sub-command's help.
    Say(String),
    /// To say the version.
    Version,
    /// To say what flags there are.
    Help,
}

/// How a server runs.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// This member's name.
    pub name: String,
    /// Where its data is.
    pub data_dir: PathBuf,
    /// Where its log is; beside the data when not set.
    pub wal_dir: Option<PathBuf>,
    /// Time between two heartbeats of the leader: one tick of raft.
    pub heartbeat: Duration,
    /// Ticks without a leader before an election.
    pub election_ticks: usize,
    /// Whether a restarted member waits less for a leader.
    pub election_tick_advance: bool,
    /// Whether a member asks before it disturbs.
    pub pre_vote: bool,
    /// Where other members connect.
    pub listen_peer: Vec<Url>,
    /// Where clients connect.
    pub listen_client: Vec<Url>,
    /// Where clients connect that speak HTTP and no gRPC; then [`Config::listen_client`] is for gRPC
    /// alone.
    pub listen_client_http: Vec<Url>,
    /// Where probes and scrapers connect besides.
    pub listen_metrics: Vec<Url>,
    /// Origins of pages that may ask over HTTP; `*` is all.
    pub cors: BTreeSet<String>,
    /// Hosts that plain HTTP requests may be sent to; `*` is all.
    pub host_whitelist: BTreeSet<String>,
    /// Whether there is a JSON gateway.
    pub gateway: bool,
    /// Whether profiles can be taken over HTTP.
    pub enable_pprof: bool,
    /// Whether metrics say how long calls took, by method.
    pub extensive_metrics: bool,
    /// Where spans of calls go, if there are any.
    pub tracing: Option<Tracing>,
    /// How clients' connections are secured.
    pub client_tls: Security,
    /// How other members' connections are secured.
    pub peer_tls: Security,
    /// What is the same for both.
    pub tls: TlsLimits,
    /// What other members are told to connect to.
    pub advertise_peer: Vec<String>,
    /// What clients are told to connect to.
    pub advertise_client: Vec<String>,
    /// The founding members: name to peer URLs.
    pub initial_cluster: BTreeMap<String, BTreeSet<String>>,
    /// Why `--initial-cluster` could not be read. As in etcd a member with data does not mind.
    pub bad_cluster: Option<Error>,
    /// Where the founding members are found out, when the flags do not list them. Until then
    /// [`Config::initial_cluster`] holds nobody or this member alone.
    pub discovery: Option<Discovery>,
    /// Whether the cluster exists and this member joins it.
    pub join: bool,
    /// What the cluster's and members' IDs are made of besides URLs.
    pub cluster_token: String,
    /// Whether a change of members that endangers the quorum is refused.
    pub strict_reconfig: bool,
    /// Which tokens users get.
    pub auth_token: AuthToken,
    /// The cost of a password's hash.
    pub bcrypt_cost: u32,
    /// How long a token that nobody uses is good for; etcd's default in place of 0.
    pub auth_token_ttl: Duration,
    /// Bytes that the store may take; see etcd's quota.
    pub quota_bytes: i64,
    /// An apply or a read that takes longer is told of in the log.
    pub warning_apply: Duration,
    /// A call of one request and one answer that takes longer is told of in the log.
    pub warning_unary_request: Duration,
    /// Operations in one transaction, at most.
    pub max_txn_ops: usize,
    /// Bytes of one request, at most.
    pub max_request_bytes: usize,
    /// Streams on one connection, at most.
    pub max_concurrent_streams: u32,
    /// Learners in the cluster, at most.
    pub max_learners: usize,
    /// Entries of the log that are kept for members that lag.
    pub catch_up_entries: u64,
    /// Length of a segment of the log, in bytes; how much of it is kept follows from this.
    pub wal_segment_bytes: u64,
    /// What requests, answers and events may take of the process' memory, about, while they wait for
    /// clients or to be carried out; 0 is for a quarter of what there is.
    pub client_memory_bytes: u64,
    /// etcd's feature gates as they are set: name, stage, whether it is open.
    pub feature_gates: Vec<(&'static str, &'static str, bool)>,
    /// Whether keys are compared with the other members' before anybody is served.
    pub initial_corrupt_check: bool,
    /// Time between two comparisons of all members' keys; zero for none.
    pub corrupt_check_time: Duration,
    /// Time between two comparisons of what members keep of compactions.
    pub compact_hash_check_time: Option<Duration>,
    /// What of the history is kept without anybody asking; `None` keeps all of it.
    pub auto_compaction: Option<AutoCompaction>,
    /// Whether the leader tells others what is left of leases.
    pub lease_checkpoint: bool,
    /// Whether a lease that is known is renewed also while entries wait to be applied.
    pub fast_lease_keep_alive: bool,
    /// Whether leases are revoked also while other requests are refused, since too many entries wait.
    pub priority_request: bool,
    /// Whether the health service says that nobody is served during a defragmentation.
    pub stop_service_on_defrag: bool,
    /// Whether other members are called from an address that they are told.
    pub set_member_local_addr: bool,
    /// Time between two looks whether a downgrade is done; zero for none.
    pub downgrade_check_time: Duration,
    /// Time between two progress notifications of a watcher.
    pub progress_interval: Duration,
    /// The least time between two pings of a client; 0 is for Go's default.
    pub keepalive_min_time: Duration,
    /// Time after which an idle connection is asked whether it lives.
    pub keepalive_interval: Duration,
    /// Time that it has to answer.
    pub keepalive_timeout: Duration,
    /// Whether several processes may listen on one port.
    pub reuse_port: bool,
    /// What is logged, how and where.
    pub log: Log,
    /// Whether the process keeps its memory out of the swap space.
    pub memory_mlock: bool,
    /// After so long a connection of another member that brings nothing is left.
    pub raft_read_timeout: Duration,
    /// After so long a connection to another member that takes nothing is left.
    pub raft_write_timeout: Duration,
    /// Whether to go on as a cluster of one, with this member's data.
    pub force_new_cluster: bool,
    /// Whether the disk is never asked to sync.
    pub unsafe_no_fsync: bool,
    /// Under an operator: how it is kept from beginning anew on a lost disk.
    pub guard: Option<Guard>,
    /// The config file that all settings are from, if there is one: flags and variables count for nothing then.
    pub file: Option<String>,
    /// Variables that were taken for flags, with what may be shown of their values.
    pub variables: Vec<(String, String)>,
    /// What the operator should know: flags without effect, variables that nobody knows.
    pub warnings: Vec<String>,
}

/// What the bootstrap guard needs to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    /// The file with the record that the operator wrote for this member.
    pub record: PathBuf,
    /// A folder that lives as long as the pod: records that were acted on are marked there.
    pub marks: PathBuf,
    /// UID of the pod.
    pub pod_uid: String,
    /// UID of the object that the cluster belongs to.
    pub cluster_uid: String,
    /// Where the kubelet finds the container's last words; written only where it exists.
    pub termination_log: PathBuf,
}

/// The guard's settings.
const GUARD: [&str; 4] = [
    "cairn-bootstrap-record",
    "cairn-bootstrap-marks",
    "cairn-pod-uid",
    "cairn-cluster-uid",
];

/// Below, a segment is little more than its head; above, a start would read too much.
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

/// With less there is no room for one large request and its answer.
const LEAST_CLIENT_MEMORY: u64 = 64 << 20;

fn client_memory(bytes: u64) -> Result<u64, Error> {
    match bytes {
        0 | LEAST_CLIENT_MEMORY.. => Ok(bytes),
        _ => Err(Error::Invalid(format!(
            "--cairn-client-memory-bytes is {bytes}; give at least {LEAST_CLIENT_MEMORY}, or 0 for a \
             quarter of the memory that there is"
        ))),
    }
}

impl Guard {
    /// The four settings belong together.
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

/// Reads the command line (without the program's name), the environment, and, if one is named,
/// the config file, by `read_file`. A file stands alone: flags and variables are ignored beside it.
///
/// # Errors
/// What is wrong, with what to do.
pub fn parse(
    args: impl Iterator<Item = String>,
    env: impl Iterator<Item = (String, String)>,
    read_file: impl FnOnce(&str) -> std::io::Result<Vec<u8>>,
) -> Result<Command, Error> {
    let mut args: Vec<String> = args.collect();
    // As in etcd these two come first of all.
    match args.first().map(String::as_str) {
        Some(tcp_gateway::GATEWAY) => return tcp_gateway::parse(&args[1..]),
        Some(grpc_proxy::GRPC_PROXY) => return grpc_proxy::parse(&args[1..]),
        Some(backup::BACKUP) => return backup::parse(&args[1..], &env.collect()),
        Some(snapshot::SNAPSHOT) => return snapshot::parse(&args[1..], &env.collect()),
        _ => {}
    }
    if let Some(at) = sources::first_word(&args) {
        match args[at].as_str() {
            EXPORT => {
                args.remove(at);
                return export(args, env, read_file);
            }
            CHECK => {
                args.remove(at);
                return check(args, env, read_file);
            }
            _ => {}
        }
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
    let values = match &path {
        Some(path) => {
            let bytes = read_file(path)
                .map_err(|error| Error::Invalid(format!("the config file {path}: {error}")))?;
            let mut values = sources::file(path, &bytes, &mut warnings)?;
            if values.contains_key(LISTEN_CLIENT) {
                // Only who says the one in flags must say the other there.
                let advertised = || flags::default_of(ADVERTISE_CLIENT).to_owned();
                values.entry(ADVERTISE_CLIENT).or_insert_with(advertised);
            }
            values
        }
        None => {
            variables = sources::environment(&mut line, &env, &mut warnings)?;
            line.values
        }
    };
    let v = Values(&values);
    let log = Log::of(&v)?;
    match (Config::of(&v, log.clone(), variables, warnings), path) {
        (Ok(config), file) => Ok(Command::Run(Box::new(Config { file, ..config }))),
        // As in etcd what a file says of the log counts only when all of it is good.
        (Err(error), Some(_)) => Err(error),
        (Err(error), None) => Err(Error::Logged(error.to_string(), Box::new(log))),
    }
}

/// The word that asks for an export.
const EXPORT: &str = "export";

fn export(
    mut args: Vec<String>,
    env: impl Iterator<Item = (String, String)>,
    read_file: impl FnOnce(&str) -> std::io::Result<Vec<u8>>,
) -> Result<Command, Error> {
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

/// The word that asks for a check.
const CHECK: &str = "check";

fn check(
    args: Vec<String>,
    env: impl Iterator<Item = (String, String)>,
    read_file: impl FnOnce(&str) -> std::io::Result<Vec<u8>>,
) -> Result<Command, Error> {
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
    // Nobody means the folder that a server without flags would make.
    let names_data = |arg: &String| arg.trim_start_matches('-').starts_with("data-dir");
    let env: Vec<_> = env.collect();
    let from_env = env.iter().any(|(name, _)| name == "ETCD_DATA_DIR");
    let asks = |arg: &String| matches!(arg.as_str(), "-h" | "--help" | "--version");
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
         cairn export --data-dir DIRECTORY [--wal-dir DIRECTORY] NEW-DIRECTORY\n    \
         Write the data of a server that does not run so that etcd starts on them.\n\n  \
         cairn check --data-dir DIRECTORY [--wal-dir DIRECTORY] [-w simple|json]\n    \
         Read all data of a server that does not run, and say whether they are whole.\n\n  \
         cairn gateway start [--help]\n    \
         Lead clients' connections to the members of a cluster.\n\n  \
         cairn grpc-proxy start [--help]\n    \
         Answer clients with what members say, and ask those once for what many want.\n\n  \
         cairn snapshot save|status|verify|restore [--help]\n    \
         Save, inspect, check and restore snapshots of a cluster.\n\n  \
         cairn backup run|now|list|verify|log|restore [--help]\n    \
         Back up a cluster, and restore it to any moment.\n",
    );
    let mut section = "";
    for flag in flags::all() {
        if flag.section != section {
            section = flag.section;
            text += &format!("\n{section}:\n");
        }
        let note = match flag.effect {
            Effect::Full => "",
            Effect::Never => "  (no effect: nothing here needs it)",
            Effect::Refused => "  (gone: refused)",
        };
        let (name, default, about) = (flag.name, flag.default, flag.about);
        text += &format!("  --{name} '{default}'{note}\n    {about}\n");
    }
    text + "\nBesides:\n  --config-file ''\n    A file with all settings, in YAML or JSON; flags and \
            variables count for nothing beside it.\n  --version\n    Say the version.\n  --help\n    \
            Say this.\n"
}

/// Longer requests hold up those of others, as in etcd.
const RECOMMENDED_REQUEST_BYTES: usize = 10 << 20;

/// Flags of which the one wants the other.
const LISTEN_CLIENT: &str = "listen-client-urls";
const ADVERTISE_CLIENT: &str = "advertise-client-urls";

/// Of `--cors`: every web page may ask.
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
        values::bool(&self.text(name)).unwrap_or_default()
    }

    fn number<N: TryFrom<i128>>(&self, name: &str) -> Result<N, Error> {
        let text = self.text(name);
        let number = values::integer::<i128>(&text).ok();
        let number = number.and_then(|number| N::try_from(number).ok());
        number.ok_or_else(|| Error::Invalid(format!("--{name}[{text}] is out of range")))
    }

    fn duration(&self, name: &str) -> Duration {
        values::duration(&self.text(name)).unwrap_or_default()
    }

    /// The same of a flag for which 0 is what it is without a word.
    fn duration_or_default(&self, name: &str) -> Duration {
        match self.duration(name) {
            Duration::ZERO => values::duration(flags::default_of(name)).unwrap_or_default(),
            given => given,
        }
    }

    /// Whether a feature gate is open.
    fn gate(&self, name: &str) -> bool {
        let gates = self.text(GATES);
        let gate = values::GATES.iter().find(|gate| gate.name == name);
        gate.is_some_and(|gate| values::is_open(&gates, gate))
    }

    fn urls(&self, name: &str) -> Result<Vec<Url>, Error> {
        values::urls(&self.text(name)).map_err(Error::Invalid)
    }

    /// Words that are separated by commas.
    fn list(&self, name: &str) -> Vec<String> {
        let text = self.text(name);
        let words = text.split(',').map(str::trim);
        let words = words.filter(|word| !word.is_empty());
        words.map(str::to_owned).collect()
    }

    /// The same of a flag that says who may: one without a word is for nobody, and not for everybody.
    /// Launchers write it so when a variable is missing.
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

    /// URLs as etcd writes them, each once: IDs are made of the text.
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
        without_effect(v, &mut warnings);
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
                // As in etcd: half of what names a domain leaves nobody.
                (None, false) if v.set("discovery-srv-name") => BTreeMap::new(),
                _ => {
                    let urls = advertise_peer.iter().cloned().collect();
                    // As in etcd a member without a name is not among them, and founds nothing.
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
            unsafe_no_fsync: v.bool("unsafe-no-fsync"),
            guard: Guard::of(v)?,
            file: None,
            variables,
            warnings,
        };
        if config.max_request_bytes > RECOMMENDED_REQUEST_BYTES {
            config.warnings.push(format!(
                "exceeded recommended request limit: --max-request-bytes is {}, the most that is \
                 recommended is {RECOMMENDED_REQUEST_BYTES}",
                config.max_request_bytes
            ));
        }
        config.check_listeners()?;
        security::check(&mut config)?;
        Ok(config)
    }

    /// Begins as somebody else says and not as the flags do: founds the cluster that
    /// `cluster_text` (in the notation of `--initial-cluster`) describes, or joins it.
    ///
    /// # Errors
    /// What is wrong with the text.
    pub fn begin(&mut self, join: bool, cluster_text: &str, token: &str) -> Result<(), Error> {
        self.initial_cluster = initial_cluster(cluster_text)?;
        self.bad_cluster = None;
        self.join = join;
        self.discovery = None;
        token.clone_into(&mut self.cluster_token);
        self.check_founding()
    }

    /// Takes the founding members that discovery found, in the notation of `--initial-cluster`.
    ///
    /// # Errors
    /// What is wrong with the text.
    pub fn discovered(&mut self, cluster_text: &str) -> Result<(), Error> {
        self.initial_cluster = initial_cluster(cluster_text)?;
        Ok(())
    }

    /// Whether two founding members have a peer URL in common; no cluster comes of that.
    pub fn has_duplicate_url(&self) -> bool {
        let urls = || self.initial_cluster.values().flatten();
        urls().count() > urls().collect::<BTreeSet<_>>().len()
    }

    /// The URLs of this member in `--initial-cluster`.
    ///
    /// # Errors
    /// In etcd's words: what is wrong with the flag, or that this member is not there.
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

    /// Checks that this member is one of those that found the cluster, under the URLs that it tells
    /// others. Only a member without data needs that: later the log says who is in the cluster.
    ///
    /// # Errors
    /// In etcd's words.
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
                    "expected IP in URL for binding ({url}): {host:?} is no address; listen on an \
                     address or on 0.0.0.0"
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

/// Whether a host is this machine's own name, or an address: as in Go not one in an odd notation, as `127.1`.
/// Behind an address may be the name of the interface that it belongs to.
fn can_bind(host: &str) -> bool {
    let (address, interface) = host.split_once('%').unwrap_or((host, ""));
    let is_address = match interface {
        "" => address.parse::<IpAddr>().is_ok(),
        _ => address.parse::<Ipv6Addr>().is_ok(),
    };
    is_address || host.eq_ignore_ascii_case("localhost")
}

/// Whether two URLs name one address to listen on.
fn same_address(one: &Url, other: &Url) -> bool {
    let address = |url: &Url| {
        let host = url.host_str().map(str::to_owned);
        // Of a socket the path counts, which others do not have.
        (host, url.port_or_known_default(), url.path().to_owned())
    };
    address(one) == address(other)
}

/// Flags that etcd is about to drop, with its words. As there it says so whatever they are set to.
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

/// Says of every flag that was set and does nothing, or will soon be gone, that it is so.
fn without_effect(v: &Values<'_>, warnings: &mut Vec<String>) {
    let deprecated = DEPRECATED.iter().filter(|(name, _)| v.set(name));
    warnings.extend(deprecated.map(|(_, words)| (*words).to_owned()));
    for flag in flags::all().filter(|flag| flag.effect == Effect::Never) {
        if v.text(flag.name) != flag.default {
            warnings.push(format!(
                "--{} has no effect: nothing here needs it",
                flag.name
            ));
        }
    }
    let gates = v.text(GATES);
    for gate in values::GATES.iter().filter(|gate| !gate.works) {
        if values::is_open(&gates, gate) != values::is_open_by_default(gate) {
            warnings.push(format!("the feature gate {} has no effect", gate.name));
        }
    }
}

/// A time that a connection between members may do nothing for: heartbeats of the link come often,
/// but not more often than this allows.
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

/// The founding members, as `name=URL` pairs; a name may come several times.
fn initial_cluster(text: &str) -> Result<BTreeMap<String, BTreeSet<String>>, Error> {
    let mut cluster: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for pair in text
        .split(',')
        .map(str::trim)
        .filter(|pair| !pair.is_empty())
    {
        let (name, url) = pair.split_once('=').ok_or_else(|| {
            Error::Invalid(format!(
                "--initial-cluster: {pair:?} has not the form name=URL"
            ))
        })?;
        let url = values::url(url.trim())
            .map_err(|error| Error::Invalid(format!("--initial-cluster: {error}")))?;
        let urls = cluster.entry(name.to_owned()).or_default();
        urls.insert(url.to_string());
    }
    Ok(cluster)
}
