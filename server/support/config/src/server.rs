//! The configuration of a server: its settings, how they are read from flags, and their checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    ops::RangeInclusive,
    path::PathBuf,
    time::Duration,
};

use crate::{
    Audit, AuthToken, AutoCompaction, Command, Discovery, Effect, Environment, Error, FlagValues,
    Follow, Guard, Log, Security, SharedTlsSettings, Site, Tracing, Url, config_file, experimental,
    flags::{all_flags, default_of},
    gates, security, sources, values,
};

/// The longest election timeout, in milliseconds.
const MAX_ELECTION_MS: u64 = 50_000;
/// The minimum read or write timeout of a peer connection.
const MIN_PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The token TTL when the flag is 0.
const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(300);
/// etcd's recommended maximum of `--max-request-bytes`. Larger requests delay other requests.
const RECOMMENDED_MAX_REQUEST_BYTES: usize = 10 << 20;
/// The allowed sizes of a WAL segment. A smaller one is little more than its header; a larger one slows down a start.
const SEGMENT_BYTES_RANGE: RangeInclusive<u64> = (64 << 10)..=(1 << 30);
/// The smallest memory budget for clients. A smaller one would not hold one large request and its response.
const MIN_CLIENT_MEMORY: u64 = 64 << 20;
/// The smallest cache of the engine. A smaller one would not hold the indexes of its files.
const MIN_CACHE_BYTES: usize = 8 << 20;

/// The names of two flags that belong together: if the first is set, the second must be set too.
const LISTEN_CLIENT: &str = "listen-client-urls";
const ADVERTISE_CLIENT: &str = "advertise-client-urls";

/// The value of `--cors` that allows all origins.
const ALL_ORIGINS: &str = "*";

/// The members of a cluster: name to peer URLs.
pub(crate) type Members = BTreeMap<String, BTreeSet<String>>;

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
    pub tls: SharedTlsSettings,
    /// The advertised peer URLs.
    pub advertise_peer: Vec<String>,
    /// The advertised client URLs.
    pub advertise_client: Vec<String>,
    /// The initial members: name to peer URLs.
    pub initial_cluster: BTreeMap<String, BTreeSet<String>>,
    /// Why `--initial-cluster` could not be parsed. Only a member without data fails with this error, as in etcd.
    pub initial_cluster_error: Option<Error>,
    /// How the initial members are discovered when the flags do not list them. Before discovery has run,
    /// [`Config::initial_cluster`] is empty or holds only this member.
    pub discovery: Option<Discovery>,
    /// Whether the cluster exists and this member joins it.
    pub join: bool,
    /// The cluster token. Cluster and member IDs are derived from it and the URLs.
    pub cluster_token: String,
    /// Whether a membership change that endangers the quorum is rejected.
    pub strict_reconfig: bool,
    /// Whether an unhealthy member sends its clients to the others.
    pub drain_when_unhealthy: bool,
    /// The type of auth tokens.
    pub auth_token: AuthToken,
    /// The bcrypt cost of password hashes.
    pub bcrypt_cost: u32,
    /// How long an unused token stays valid; etcd's default if the flag is 0.
    pub auth_token_ttl: Duration,
    /// The storage quota, in bytes.
    pub quota_bytes: i64,
    /// An apply or a read that takes longer is logged.
    pub slow_apply_threshold: Duration,
    /// A unary call that takes longer is logged.
    pub slow_unary_threshold: Duration,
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
    /// The size of a WAL segment, in bytes. It also determines how much of the log is kept. `None` follows the volume.
    pub wal_segment_bytes: Option<u64>,
    /// The limit of the container's memory. It is no flag: the server looks it up.
    pub memory_limit: Option<u64>,
    /// The memory budget for all that clients hold: connections, streams, requests, responses and events. 0 means half of
    /// the available memory.
    pub client_memory_bytes: u64,
    /// The size of the storage engine's block cache. 0 means that it follows the limit of the memory.
    pub cache_bytes: usize,
    /// etcd's feature gates: name, stage, and whether the gate is enabled.
    pub feature_gates: Vec<(&'static str, &'static str, bool)>,
    /// Whether the member compares its keys with those of other members before it serves clients.
    pub initial_corrupt_check: bool,
    /// The interval of the periodic corruption check; zero disables it.
    pub corrupt_check_time: Duration,
    /// The interval for comparing the members' compaction hashes; `None` if its feature gate is off.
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
    /// Whether to discard keys of the v2 API when starting on the data directory of an old etcd.
    pub drop_v2_keys: bool,
    /// The etcd that this member copies before it serves.
    pub follow: Option<Follow>,
    /// Whether the member may replace that etcd without demanding the TLS or the client certificates that it does.
    pub allows_weaker_tls: bool,
    /// The settings for a standby cluster at another site, or for being one.
    pub site: Site,
    /// Whether fsync is disabled.
    pub unsafe_no_fsync: bool,
    /// Set by the operator: the guard that stops a member with a lost volume from bootstrapping again.
    pub guard: Option<Guard>,
    /// The path of the config file, if there is one. Flags and environment variables are then ignored.
    pub file: Option<String>,
    /// The name and redacted value of each environment variable that was used, for the log.
    pub variables: Vec<(String, String)>,
    /// Warnings to log, such as flags without effect and unrecognized variables.
    pub warnings: Vec<String>,
}

/// Parses a command line without a sub-command, the environment and the config file, which `read_file` reads.
///
/// # Errors
/// The problem, and how to fix it.
pub fn parse(
    args: impl Iterator<Item = String>,
    env: impl Iterator<Item = (String, String)>,
    read_file: impl FnOnce(&str) -> std::io::Result<Vec<u8>>,
) -> Result<Command, Error> {
    let env: &Environment = &env.collect();
    let mut command_line = sources::parse_command_line(args)?;
    if command_line.help {
        return Ok(Command::Help);
    }
    if command_line.version {
        return Ok(Command::Version);
    }

    // A config file replaces all flags and variables.
    let file = [
        command_line.config_file.as_ref(),
        env.get("ETCD_CONFIG_FILE"),
    ]
    .into_iter()
    .flatten()
    .find(|path| !path.is_empty())
    .cloned();
    let mut warnings = Vec::new();
    let mut variables = Vec::new();
    let mut values = match &file {
        Some(path) => {
            let bytes = read_file(path)
                .map_err(|error| Error::Invalid(format!("the config file {path}: {error}")))?;
            let mut values = config_file::parse(path, &bytes, &mut warnings)?;
            if values.contains_key(LISTEN_CLIENT) {
                // Unlike on the command line, listen URLs in a file do not require advertise URLs. Fill in the default.
                let default = || default_of(ADVERTISE_CLIENT).to_owned();
                values.entry(ADVERTISE_CLIENT).or_insert_with(default);
            }
            values
        }
        None => {
            variables = sources::read_environment(&mut command_line, env, &mut warnings)?;
            command_line.values
        }
    };
    experimental::replace(&mut values, &mut warnings);

    let flags = FlagValues(&values);
    let log = Log::from_flags(&flags)?;
    // A member that does not start logs no warnings, but an ignored key may be the cause of its error.
    let causes: String = warnings.iter().flat_map(|text| ["; ", text]).collect();
    match Config::from_flags(&flags, log.clone(), warnings) {
        Ok(config) => Ok(Command::Run(Box::new(Config {
            file,
            variables,
            ..config
        }))),
        // As in etcd, a file's log settings apply only if the whole file is valid.
        Err(Error::Invalid(error)) if file.is_some() => Err(Error::Invalid(error + &causes)),
        Err(error) if file.is_some() => Err(error),
        Err(error) => Err(Error::Logged(error.to_string(), Box::new(log))),
    }
}

impl Config {
    fn from_flags(
        flags: &FlagValues<'_>,
        log: Log,
        mut warnings: Vec<String>,
    ) -> Result<Self, Error> {
        warn_ineffective_flags(flags, &mut warnings);
        let (heartbeat, election_ticks) = read_raft_timing(flags)?;
        check_gate_and_client_flags(flags)?;

        let name = flags.text("name");
        let default_data_dir = format!("{name}.etcd").into();
        let advertise_peer = flags.url_texts("initial-advertise-peer-urls")?;
        let discovery = Discovery::from_flags(flags)?;
        // An invalid --initial-cluster is no error yet, because a member with data does not need the flag.
        let (initial_cluster, initial_cluster_error) =
            match read_initial_cluster(flags, discovery.as_ref(), &advertise_peer) {
                Ok(members) => (members, None),
                Err(error) => (Members::new(), Some(error)),
            };

        let mut config = Self {
            initial_cluster,
            initial_cluster_error,
            data_dir: flags.path("data-dir").unwrap_or(default_data_dir),
            wal_dir: flags.path("wal-dir"),
            name,
            heartbeat,
            election_ticks,
            election_tick_advance: flags.bool("initial-election-tick-advance"),
            pre_vote: flags.bool("pre-vote"),
            listen_peer: flags.urls("listen-peer-urls")?,
            listen_client: flags.urls("listen-client-urls")?,
            listen_client_http: flags.urls("listen-client-http-urls")?,
            listen_metrics: flags.urls("listen-metrics-urls")?,
            cors: read_cors(flags)?,
            host_whitelist: flags.allowlist("host-whitelist").into_iter().collect(),
            gateway: flags.bool("enable-grpc-gateway"),
            enable_pprof: flags.bool("enable-pprof"),
            tracing: Tracing::from_flags(flags)?,
            extensive_metrics: flags.text("metrics") == "extensive",
            client_tls: Security::client(flags, &mut warnings)?,
            peer_tls: Security::peer(flags, &mut warnings)?,
            tls: SharedTlsSettings::from_flags(flags)?,
            advertise_peer,
            advertise_client: flags.url_texts("advertise-client-urls")?,
            join: flags.text("initial-cluster-state") == "existing",
            cluster_token: read_cluster_token(flags, discovery.as_ref()),
            discovery,
            strict_reconfig: flags.bool("strict-reconfig-check"),
            drain_when_unhealthy: flags.bool("cairn-drain-when-unhealthy"),
            auth_token: AuthToken::parse(&flags.text("auth-token"), &mut warnings)
                .map_err(Error::Invalid)?,
            bcrypt_cost: flags.number("bcrypt-cost")?,
            auth_token_ttl: read_token_ttl(flags)?,
            quota_bytes: flags.number("quota-backend-bytes")?,
            max_txn_ops: flags.number("max-txn-ops")?,
            slow_apply_threshold: flags.duration("warning-apply-duration"),
            slow_unary_threshold: flags.duration_or_default("warning-unary-request-duration"),
            max_request_bytes: flags.number("max-request-bytes")?,
            max_concurrent_streams: read_max_streams(flags)?,
            max_learners: flags.number("max-learners")?,
            catch_up_entries: flags.number("snapshot-catchup-entries")?,
            wal_segment_bytes: read_segment_bytes(flags)?,
            memory_limit: None,
            client_memory_bytes: read_client_memory(flags)?,
            cache_bytes: read_cache_bytes(flags)?,
            oidc_file: flags.path("cairn-oidc-file"),
            limits_file: flags.path("cairn-limits-file"),
            audit: Audit::from_flags(flags)?,
            feature_gates: gates::list_all(&flags.text(gates::FLAG)),
            initial_corrupt_check: flags.is_gate_enabled(gates::INITIAL_CORRUPT_CHECK),
            corrupt_check_time: flags.duration("corrupt-check-time"),
            compact_hash_check_time: flags
                .is_gate_enabled(gates::COMPACT_HASH_CHECK)
                .then(|| flags.duration("compact-hash-check-time")),
            auto_compaction: AutoCompaction::from_flags(flags)?,
            lease_checkpoint: flags.is_gate_enabled(gates::LEASE_CHECKPOINT),
            fast_lease_keep_alive: flags.is_gate_enabled(gates::FAST_LEASE_KEEP_ALIVE),
            priority_request: flags.is_gate_enabled(gates::PRIORITY_REQUEST),
            stop_service_on_defrag: flags.is_gate_enabled(gates::STOP_SERVICE_ON_DEFRAG),
            set_member_local_addr: flags.is_gate_enabled(gates::SET_MEMBER_LOCAL_ADDR),
            downgrade_check_time: flags.duration("downgrade-check-time"),
            progress_interval: flags.duration_or_default("watch-progress-notify-interval"),
            keepalive_min_time: flags.duration("grpc-keepalive-min-time"),
            keepalive_interval: flags.duration("grpc-keepalive-interval"),
            keepalive_timeout: flags.duration("grpc-keepalive-timeout"),
            reuse_port: flags.bool("socket-reuse-port"),
            log,
            memory_mlock: flags.bool("memory-mlock"),
            raft_read_timeout: read_peer_timeout(flags, "raft-read-timeout", &mut warnings),
            raft_write_timeout: read_peer_timeout(flags, "raft-write-timeout", &mut warnings),
            force_new_cluster: flags.bool("force-new-cluster"),
            drop_v2_keys: flags.bool("cairn-drop-v2-keys"),
            follow: Follow::from_flags(flags, "cairn-follow")?,
            allows_weaker_tls: flags.bool("cairn-allow-weaker-tls"),
            site: Site::from_flags(flags)?,
            unsafe_no_fsync: flags.bool("unsafe-no-fsync"),
            guard: Guard::from_flags(flags)?,
            // The caller fills in where the values came from.
            file: None,
            variables: Vec::new(),
            warnings,
        };

        config.warn_large_requests();
        config.validate()?;
        security::check(&mut config)?;
        Ok(config)
    }

    /// Overrides the bootstrap flags: creates or joins the cluster that `cluster_text` describes, in the notation of
    /// `--initial-cluster`.
    ///
    /// # Errors
    /// The text is invalid.
    pub fn begin(&mut self, join: bool, cluster_text: &str, token: &str) -> Result<(), Error> {
        self.initial_cluster = parse_members(cluster_text)?;
        self.initial_cluster_error = None;
        self.join = join;
        self.discovery = None;
        token.clone_into(&mut self.cluster_token);
        self.check_bootstrap()
    }

    /// Sets the initial members that discovery found, in the notation of `--initial-cluster`.
    ///
    /// # Errors
    /// The text is invalid.
    pub fn discovered(&mut self, cluster_text: &str) -> Result<(), Error> {
        self.initial_cluster = parse_members(cluster_text)?;
        Ok(())
    }

    /// Whether two initial members share a peer URL, which prevents bootstrapping.
    pub fn has_duplicate_url(&self) -> bool {
        let urls: Vec<&String> = self.initial_cluster.values().flatten().collect();
        let distinct_urls: BTreeSet<&String> = urls.iter().copied().collect();
        distinct_urls.len() < urls.len()
    }

    /// The URLs of this member in `--initial-cluster`.
    ///
    /// # Errors
    /// The flag is invalid or does not list this member. The texts are etcd's.
    pub fn listed(&self) -> Result<&BTreeSet<String>, Error> {
        if let Some(error) = &self.initial_cluster_error {
            return Err(error.clone());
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
    pub fn check_bootstrap(&self) -> Result<(), Error> {
        let listed_urls = self.listed()?;
        let advertised: BTreeSet<String> = self.advertise_peer.iter().cloned().collect();
        if *listed_urls != advertised {
            let name = &self.name;
            let join_urls =
                |urls: &BTreeSet<String>| urls.iter().cloned().collect::<Vec<_>>().join(",");
            return Err(Error::Invalid(format!(
                "--initial-cluster has {name}={} but missing from \
                 --initial-advertise-peer-urls={}",
                join_urls(listed_urls),
                join_urls(&advertised)
            )));
        }
        Ok(())
    }

    fn warn_large_requests(&mut self) {
        if self.max_request_bytes > RECOMMENDED_MAX_REQUEST_BYTES {
            self.warnings.push(format!(
                "exceeded recommended request limit: --max-request-bytes is {}, the recommended \
                 maximum is {RECOMMENDED_MAX_REQUEST_BYTES}",
                self.max_request_bytes
            ));
        }
    }

    /// Checks the URLs and the request limits, in etcd's order.
    fn validate(&self) -> Result<(), Error> {
        let listeners = [
            &self.listen_peer,
            &self.listen_client,
            &self.listen_client_http,
            &self.listen_metrics,
        ];
        for url in listeners.into_iter().flatten().filter(|url| is_http(url)) {
            let host = url.host_str().unwrap_or_default();
            if !is_ip_or_localhost(host) {
                return Err(Error::Invalid(format!(
                    "expected IP in URL for binding ({url}): {host:?} is not an IP address; listen on \
                     an IP address or on 0.0.0.0"
                )));
            }
        }

        check_advertised_hosts(
            "initial-advertise-peer-urls",
            &self.advertise_peer,
            "must be \"host:port\"",
        )?;
        check_advertised_hosts(
            ADVERTISE_CLIENT,
            &self.advertise_client,
            "must be in the format \"host:port\", \"unix:/path/to/socket\" or \"unixs:/path/to/socket\"",
        )?;

        if self.listen_client.is_empty() || self.listen_peer.is_empty() {
            return Err(Error::Invalid(
                "--listen-client-urls and --listen-peer-urls need at least one URL".to_owned(),
            ));
        }
        for url in &self.listen_client_http {
            if self
                .listen_client
                .iter()
                .any(|other| is_same_address(other, url))
            {
                return Err(Error::Invalid(format!(
                    "cannot bind both --listen-client-urls and --listen-client-http-urls on the \
                     same url {url}"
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

/// Returns the heartbeat interval, and the election timeout as a number of heartbeats.
fn read_raft_timing(flags: &FlagValues<'_>) -> Result<(Duration, usize), Error> {
    let heartbeat_ms: u64 = flags.number("heartbeat-interval")?;
    let election_ms: u64 = flags.number("election-timeout")?;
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

    let election_ticks = usize::try_from(election_ms / heartbeat_ms).unwrap_or(usize::MAX);
    Ok((Duration::from_millis(heartbeat_ms), election_ticks))
}

fn check_gate_and_client_flags(flags: &FlagValues<'_>) -> Result<(), Error> {
    if flags.is_gate_enabled(gates::LEASE_CHECKPOINT_PERSIST)
        && !flags.is_gate_enabled(gates::LEASE_CHECKPOINT)
    {
        return Err(Error::Invalid(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
                 LeaseCheckpoint"
                .to_owned(),
        ));
    }
    if flags.duration("compact-hash-check-time").is_zero() {
        return Err(Error::Invalid(
            "--compact-hash-check-time must be >0 (set to 0s)".to_owned(),
        ));
    }
    if flags.is_set(LISTEN_CLIENT) && !flags.is_set(ADVERTISE_CLIENT) {
        return Err(Error::Invalid(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly"
                .to_owned(),
        ));
    }
    Ok(())
}

/// The initial members, as far as they are known before discovery.
fn read_initial_cluster(
    flags: &FlagValues<'_>,
    discovery: Option<&Discovery>,
    advertise_peer: &[String],
) -> Result<Members, Error> {
    match discovery {
        None if flags.is_set("initial-cluster") => parse_members(&flags.text("initial-cluster")),
        // As in etcd, `--discovery-srv-name` without a domain leaves the list empty.
        None if flags.is_set("discovery-srv-name") => Ok(Members::new()),
        // The SRV records list all members, including this one.
        Some(Discovery::Srv(_)) => Ok(Members::new()),
        None | Some(Discovery::Registry(_)) => {
            // The default list has only this member. Like etcd, Cairn lists an empty name as "default". A member with
            // an empty name therefore does not find itself in the list, and cannot bootstrap.
            let name = match flags.text("name").as_str() {
                "" => default_of("name").to_owned(),
                name => name.to_owned(),
            };
            Ok([(name, advertise_peer.iter().cloned().collect())].into())
        }
    }
}

fn read_cors(flags: &FlagValues<'_>) -> Result<BTreeSet<String>, Error> {
    match flags.text("cors").as_str() {
        ALL_ORIGINS => Ok([ALL_ORIGINS.to_owned()].into()),
        _ => Ok(flags.url_texts("cors")?.into_iter().collect()),
    }
}

fn read_token_ttl(flags: &FlagValues<'_>) -> Result<Duration, Error> {
    Ok(match flags.number("auth-token-ttl")? {
        0 => DEFAULT_TOKEN_TTL,
        seconds => Duration::from_secs(seconds),
    })
}

fn read_max_streams(flags: &FlagValues<'_>) -> Result<u32, Error> {
    Ok(match flags.number("max-concurrent-streams")? {
        0 => u32::MAX,
        streams => streams,
    })
}

fn read_cluster_token(flags: &FlagValues<'_>, discovery: Option<&Discovery>) -> String {
    match discovery {
        Some(Discovery::Registry(registry)) => registry.token.clone(),
        _ => flags.text("initial-cluster-token"),
    }
}

fn read_segment_bytes(flags: &FlagValues<'_>) -> Result<Option<u64>, Error> {
    let bytes = flags.number("cairn-wal-segment-bytes")?;
    if bytes == 0 || SEGMENT_BYTES_RANGE.contains(&bytes) {
        return Ok((bytes > 0).then_some(bytes));
    }
    let (min, max) = SEGMENT_BYTES_RANGE.into_inner();
    Err(Error::Invalid(format!(
        "--cairn-wal-segment-bytes is {bytes}; give {min} to {max}"
    )))
}

fn read_client_memory(flags: &FlagValues<'_>) -> Result<u64, Error> {
    let bytes = flags.number("cairn-client-memory-bytes")?;
    match bytes {
        0 | MIN_CLIENT_MEMORY.. => Ok(bytes),
        _ => Err(Error::Invalid(format!(
            "--cairn-client-memory-bytes is {bytes}; give at least {MIN_CLIENT_MEMORY}, or 0 for \
             half of the available memory"
        ))),
    }
}

fn read_cache_bytes(flags: &FlagValues<'_>) -> Result<usize, Error> {
    let bytes = flags.number("cairn-cache-bytes")?;
    match bytes {
        0 | MIN_CACHE_BYTES.. => Ok(bytes),
        _ => Err(Error::Invalid(format!(
            "--cairn-cache-bytes is {bytes}; give at least {MIN_CACHE_BYTES}, or 0 for a size that \
             follows the memory limit"
        ))),
    }
}

/// Rejects an HTTP URL without a host. `requirement` is etcd's wording for this flag.
fn check_advertised_hosts(flag: &str, urls: &[String], requirement: &str) -> Result<(), Error> {
    let without_host = urls
        .iter()
        .filter_map(|url| Url::parse(url).ok())
        .find(|url| is_http(url) && url.host_str().is_none());
    match without_host {
        Some(url) => Err(Error::Invalid(format!(
            "--{flag} {:?} {requirement} (unexpected empty host ({url}))",
            urls.join(",")
        ))),
        None => Ok(()),
    }
}

fn is_http(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
}

/// Whether a host is `localhost` or an IP address, with an optional zone. As in Go, unusual notations such as `127.1`
/// are rejected.
fn is_ip_or_localhost(host: &str) -> bool {
    let (address, zone) = host.split_once('%').unwrap_or((host, ""));
    let is_address = match zone {
        "" => address.parse::<IpAddr>().is_ok(),
        _ => address.parse::<Ipv6Addr>().is_ok(),
    };
    is_address || host.eq_ignore_ascii_case("localhost")
}

/// Whether two URLs name the same listen address.
fn is_same_address(one: &Url, other: &Url) -> bool {
    let address = |url: &Url| {
        let host = url.host_str().map(str::to_owned);
        // The path identifies a unix socket. Other URLs have none.
        (host, url.port_or_known_default(), url.path().to_owned())
    };
    address(one) == address(other)
}

/// (flag, etcd's warning) for each deprecated flag. The warning is logged whenever the flag is set, whatever its value.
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
fn warn_ineffective_flags(flags: &FlagValues<'_>, warnings: &mut Vec<String>) {
    let deprecated = DEPRECATED.iter().filter(|(name, _)| flags.is_set(name));
    warnings.extend(deprecated.map(|(_, warning)| (*warning).to_owned()));
    for flag in all_flags().filter(|flag| flag.effect == Effect::Ignored) {
        if flags.text(flag.name) != flag.default {
            warnings.push(format!(
                "--{} has no effect in Cairn; you can remove it",
                flag.name
            ));
        }
    }
    let feature_gates = flags.text(gates::FLAG);
    for gate in gates::GATES.iter().filter(|gate| !gate.has_effect) {
        if gate.is_enabled(&feature_gates) != gate.is_enabled_by_default() {
            warnings.push(format!("the feature gate {} has no effect", gate.name));
        }
    }
}

/// Reads a peer connection timeout, and raises it to the minimum, so that an idle stream's heartbeats arrive in time.
fn read_peer_timeout(flags: &FlagValues<'_>, flag: &str, warnings: &mut Vec<String>) -> Duration {
    let given = flags.duration(flag);
    if given < MIN_PEER_TIMEOUT {
        warnings.push(format!(
            "{flag} increased to minimum value: {}s",
            MIN_PEER_TIMEOUT.as_secs()
        ));
    }
    given.max(MIN_PEER_TIMEOUT)
}

/// Parses the initial members from `name=URL` pairs. A name may occur several times.
pub fn parse_members(text: &str) -> Result<Members, Error> {
    let mut cluster = Members::new();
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
        let url = values::parse_url(url.trim())
            .map_err(|error| Error::Invalid(format!("--initial-cluster: {error}")))?;
        let urls = cluster.entry(name.to_owned()).or_default();
        urls.insert(url.to_string());
    }
    Ok(cluster)
}
