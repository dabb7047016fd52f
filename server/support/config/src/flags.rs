//! The table of all flags: etcd 3.7's names, types and defaults, and each flag's effect in Cairn.

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any text.
    Text,
    /// `true` or `false`; given alone it means `true`.
    Bool,
    /// An integer.
    Int,
    /// An unsigned integer.
    Uint,
    /// An unsigned 32-bit integer.
    Uint32,
    /// A duration in Go's notation, such as `1h30m` or `100ms`.
    Duration,
    /// URLs, separated by commas.
    Urls,
    /// URLs, separated by commas, or `*`.
    Origins,
    /// Feature gates with `true` or `false`, separated by commas.
    Gates,
    /// A log level.
    Level,
    /// One of these words.
    OneOf(&'static [&'static str]),
}

/// Whether a flag of etcd has an effect in Cairn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The flag works as in etcd.
    Works,
    /// The flag is accepted and ignored: what it tunes does not exist in Cairn.
    Ignored,
    /// The flag is rejected. etcd lists it in its help, but rejects it too.
    Refused,
}

/// One flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flag {
    /// The name, without leading dashes.
    pub name: &'static str,
    /// The type of its value.
    pub kind: Kind,
    /// The default, as `--help` prints it.
    pub default: &'static str,
    /// Its effect in Cairn.
    pub effect: Effect,
    /// The help text. It must be understandable without the texts of other flags.
    pub about: &'static str,
    /// The section of `--help`.
    pub section: &'static str,
}

use Effect::{Ignored, Refused, Works};
use Kind::{Bool, Duration, Gates, Int, Level, OneOf, Origins, Text, Uint, Uint32, Urls};

macro_rules! flags {
    ($(#[$meta:meta])* $table:ident: $($section:literal {
        $($name:literal $kind:expr, $default:literal, $effect:expr, $about:literal;)*
    })*) => {
        $(#[$meta])*
        pub const $table: &[Flag] = &[$($(Flag {
            name: $name,
            kind: $kind,
            default: $default,
            effect: $effect,
            about: $about,
            section: $section,
        },)*)*];
    };
}

// Each row has the name, the type, the default, the effect in Cairn (`Works`: as in etcd, `Ignored`: ignored, `Refused`:
// rejected), and the help text.
flags! {
    /// All of etcd's flags, in the order of `--help`.
    FLAGS:
    "Member" {
        "name" Text, "default", Works,
            "Name of this member. It must be unique in the cluster.";
        "data-dir" Text, "", Works,
            "Path to the data directory; NAME.etcd when empty, where NAME is --name.";
        "wal-dir" Text, "", Works,
            "Path to the write-ahead log (WAL) directory; inside the data directory when empty.";
        "snapshot-count" Uint, "10000", Ignored,
            "Number of log entries between two raft snapshots in etcd.";
        "heartbeat-interval" Uint, "100", Works,
            "Interval between the leader's heartbeats, in milliseconds.";
        "election-timeout" Uint, "1000", Works,
            "Time without a leader before a member starts a leader election, in milliseconds.";
        "initial-election-tick-advance" Bool, "true", Works,
            "Shorten the first election timeout after a start, so that a leader is elected sooner.";
        "listen-peer-urls" Urls, "http://localhost:2380", Works,
            "Comma-separated URLs to listen on for traffic from other members.";
        "listen-client-urls" Urls, "http://localhost:2379", Works,
            "Comma-separated URLs to listen on for gRPC clients, and for HTTP unless --listen-client-http-urls is set.";
        "listen-client-http-urls" Urls, "", Works,
            "Comma-separated URLs to listen on for HTTP clients. If set, --listen-client-urls serves only gRPC.";
        "max-snapshots" Uint, "5", Ignored,
            "Maximum number of snapshot files that etcd keeps.";
        "max-wals" Uint, "5", Ignored,
            "Maximum number of WAL files that etcd keeps.";
        "memory-mlock" Bool, "false", Works,
            "Lock the process's memory in RAM, so that it is never swapped out.";
        "quota-backend-bytes" Int, "0", Works,
            "Storage quota in bytes. Beyond it the NOSPACE alarm is raised and writes are rejected; 0 means 2 GiB.";
        "backend-bbolt-freelist-type" Text, "map", Ignored,
            "Type of the free page list in etcd's bbolt database.";
        "backend-batch-interval" Duration, "0s", Ignored,
            "Maximum time between two commits of etcd's bbolt database.";
        "backend-batch-limit" Int, "0", Ignored,
            "Maximum number of operations between two commits of etcd's bbolt database.";
        "max-txn-ops" Uint, "128", Works,
            "Maximum number of operations in one transaction.";
        "max-request-bytes" Uint, "1572864", Works,
            "Maximum size of a client request, in bytes.";
        "max-concurrent-streams" Uint32, "4294967295", Works,
            "Maximum number of concurrent gRPC streams on one client connection.";
        "grpc-keepalive-min-time" Duration, "5s", Works,
            "Minimum interval between a client's keepalive pings. Clients that ping more often are disconnected.";
        "grpc-keepalive-interval" Duration, "2h0m0s", Works,
            "Idle time after which the server sends a keepalive ping to a client.";
        "grpc-keepalive-timeout" Duration, "20s", Works,
            "Time to wait for a client's response to a keepalive ping before closing the connection.";
        "socket-reuse-port" Bool, "false", Works,
            "Set SO_REUSEPORT on listeners, so that several processes can listen on one port.";
        "socket-reuse-address" Bool, "false", Works,
            "Set SO_REUSEADDR on listeners, to bind a port with connections in TIME_WAIT. Cairn always sets it.";
        "enable-grpc-gateway" Bool, "true", Works,
            "Serve the API as JSON over HTTP, under /v3/.";
        "raft-read-timeout" Duration, "5s", Works,
            "Close a peer connection that receives no data for this long; at least 5s.";
        "raft-write-timeout" Duration, "5s", Works,
            "Close a peer connection whose writes block for this long; at least 5s.";
        "feature-gates" Gates, "", Works,
            "Feature gates to enable or disable, such as LeaseCheckpoint=true,CompactHashCheck=false.";
    }
    "Clustering" {
        "initial-advertise-peer-urls" Urls, "http://localhost:2380", Works,
            "Comma-separated peer URLs of this member to advertise to the other members.";
        "initial-cluster" Text, "default=http://localhost:2380", Works,
            "Names and peer URLs of the members at bootstrap, as name=URL,name=URL.";
        "initial-cluster-state" OneOf(&["new", "existing"]), "new", Works,
            "'new' to bootstrap a cluster, 'existing' to join one.";
        "initial-cluster-token" Text, "etcd-cluster", Works,
            "Token from which the cluster ID is derived at bootstrap. It distinguishes clusters with the same URLs.";
        "advertise-client-urls" Urls, "http://localhost:2379", Works,
            "Comma-separated client URLs of this member to advertise in the member list.";
        "discovery" Text, "", Refused,
            "URL of a v2 discovery service. Use --discovery-token and --discovery-endpoints instead.";
        "discovery-token" Text, "", Works,
            "Token under which the initial members register with the v3 discovery service (another cluster).";
        "discovery-endpoints" Text, "", Works,
            "Comma-separated endpoints of the v3 discovery service.";
        "discovery-dial-timeout" Duration, "2s", Works,
            "Timeout for connecting to the discovery service.";
        "discovery-request-timeout" Duration, "5s", Works,
            "Timeout for each request to the discovery service.";
        "discovery-keepalive-time" Duration, "2s", Works,
            "Idle time after which a keepalive ping is sent to the discovery service. Values below 10s count as 10s.";
        "discovery-keepalive-timeout" Duration, "6s", Works,
            "Time to wait for the discovery service's response to a keepalive ping.";
        "discovery-insecure-transport" Bool, "true", Works,
            "Connect to the discovery service without TLS.";
        "discovery-insecure-skip-tls-verify" Bool, "false", Works,
            "Skip verification of the discovery service's certificate. This is insecure.";
        "discovery-cert" Text, "", Works,
            "Path to the client certificate for connections to the discovery service.";
        "discovery-key" Text, "", Works,
            "Path to the private key of --discovery-cert.";
        "discovery-cacert" Text, "", Works,
            "Path to the CA bundle that verifies the discovery service's certificate.";
        "discovery-user" Text, "", Works,
            "User name for authenticating to the discovery service.";
        "discovery-password" Text, "", Works,
            "Password of --discovery-user.";
        "discovery-fallback" OneOf(&["exit", "proxy"]), "exit", Works,
            "Action when v2 discovery fails. Only 'exit' is still accepted.";
        "discovery-proxy" Text, "", Refused,
            "HTTP proxy for a v2 discovery service.";
        "discovery-srv" Text, "", Works,
            "DNS domain whose SRV records list the initial members.";
        "discovery-srv-name" Text, "", Works,
            "Suffix of the service name in the SRV records of --discovery-srv.";
        "strict-reconfig-check" Bool, "true", Works,
            "Reject membership changes that could cause a loss of quorum.";
        "pre-vote" Bool, "true", Works,
            "Enable raft's pre-vote phase, so that a rejoining member does not force a leader election.";
        "auto-compaction-retention" Text, "0", Works,
            "History that auto-compaction keeps: a duration or hours in periodic mode, revisions in revision mode; 0 disables it.";
        "auto-compaction-mode" Text, "periodic", Works,
            "Meaning of --auto-compaction-retention: 'periodic' for a time, 'revision' for a number of revisions.";
        "v2-deprecation" OneOf(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "write-only", Ignored,
            "Deprecation stage of etcd's v2 store.";
    }
    "Security" {
        "cert-file" Text, "", Works,
            "Path to the server certificate for client connections.";
        "key-file" Text, "", Works,
            "Path to the private key of --cert-file.";
        "client-cert-auth" Bool, "false", Works,
            "Require clients to present a certificate signed by a CA in --trusted-ca-file.";
        "client-cert-file" Text, "", Works,
            "Path to the certificate that the member presents as a client of itself; --cert-file when empty.";
        "client-key-file" Text, "", Works,
            "Path to the private key of --client-cert-file.";
        "client-crl-file" Text, "", Works,
            "Path to the certificate revocation list (CRL) for client certificates.";
        "client-cert-allowed-hostname" Text, "", Works,
            "Comma-separated host names. If set, a client certificate must be valid for one of them.";
        "trusted-ca-file" Text, "", Works,
            "Path to the CA bundle that verifies client certificates. If set, clients must present a certificate.";
        "auto-tls" Bool, "false", Works,
            "Generate a self-signed certificate for client connections.";
        "peer-cert-file" Text, "", Works,
            "Path to the certificate for peer connections.";
        "peer-key-file" Text, "", Works,
            "Path to the private key of --peer-cert-file.";
        "peer-client-cert-auth" Bool, "false", Works,
            "Require other members to present a certificate signed by a CA in --peer-trusted-ca-file.";
        "peer-client-cert-file" Text, "", Works,
            "Path to the client certificate for outgoing peer connections; --peer-cert-file when empty.";
        "peer-client-key-file" Text, "", Works,
            "Path to the private key of --peer-client-cert-file.";
        "peer-trusted-ca-file" Text, "", Works,
            "Path to the CA bundle that verifies the certificates of other members.";
        "peer-cert-allowed-cn" Text, "", Works,
            "Comma-separated common names. If set, a peer certificate must have one of them.";
        "peer-cert-allowed-hostname" Text, "", Works,
            "Comma-separated host names. If set, a peer certificate must be valid for one of them.";
        "peer-auto-tls" Bool, "false", Works,
            "Generate a self-signed certificate for peer connections.";
        "self-signed-cert-validity" Uint, "1", Works,
            "Validity of the certificates that --auto-tls and --peer-auto-tls generate, in years.";
        "peer-crl-file" Text, "", Works,
            "Path to the certificate revocation list (CRL) for peer certificates.";
        "cipher-suites" Text, "", Works,
            "Comma-separated TLS 1.2 cipher suites, by Go's names; all supported suites when empty.";
        "cors" Origins, "*", Works,
            "Comma-separated origins of web pages that may send requests (CORS); * allows all.";
        "host-whitelist" Text, "*", Works,
            "Comma-separated host names that HTTP requests without TLS may have in their Host header; * allows all.";
        "tls-min-version" Text, "TLS1.2", Works,
            "Minimum TLS version: TLS1.2 or TLS1.3.";
        "tls-max-version" Text, "", Works,
            "Maximum TLS version: TLS1.2 or TLS1.3; no limit when empty.";
    }
    "Auth" {
        "auth-token" Text, "simple", Works,
            "Type of auth tokens: 'simple', or 'jwt' with options, such as jwt,sign-method=RS256,priv-key=FILE,ttl=10m.";
        "bcrypt-cost" Uint, "10", Works,
            "Cost of bcrypt password hashes. Each increment doubles the work.";
        "auth-token-ttl" Uint, "300", Works,
            "Time after which an unused simple auth token expires, in seconds.";
    }
    "Profiling and Monitoring" {
        "enable-pprof" Bool, "false", Works,
            "Serve profiles at /debug/pprof/.";
        "metrics" Text, "basic", Works,
            "Detail of metrics: 'basic', or 'extensive' to add gRPC latency histograms.";
        "listen-metrics-urls" Urls, "", Works,
            "Comma-separated additional URLs to listen on for metrics and health checks.";
    }
    "Logging" {
        "logger" Text, "zap", Works,
            "Logger to use. Only 'zap' is accepted.";
        "log-outputs" Text, "default", Works,
            "Comma-separated log destinations: stderr, stdout, systemd/journal or file paths.";
        "log-level" Level, "info", Works,
            "Log level: debug, info, warn, error, panic or fatal.";
        "log-format" Text, "json", Works,
            "Log format: 'json', or the human-readable 'console'.";
        "enable-log-rotation" Bool, "false", Works,
            "Rotate the log file in --log-outputs, as --log-rotation-config-json specifies.";
        "log-rotation-config-json" Text, "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}", Works,
            "Log rotation settings: maxsize (megabytes), maxage (days), maxbackups (files), localtime and compress.";
        "warning-unary-request-duration" Duration, "300ms", Works,
            "Log a warning for unary requests that take longer than this.";
    }
    "Distributed tracing" {
        "enable-distributed-tracing" Bool, "false", Works,
            "Send traces of requests to an OpenTelemetry collector.";
        "distributed-tracing-address" Text, "localhost:4317", Works,
            "Address of the OpenTelemetry collector (OTLP over gRPC), as host:port.";
        "distributed-tracing-service-name" Text, "etcd", Works,
            "Service name in traces. Use the same one for all members.";
        "distributed-tracing-instance-id" Text, "", Works,
            "Instance ID in traces. Use a different one for each member.";
        "distributed-tracing-sampling-rate" Int, "0", Works,
            "Number of requests to trace per million.";
    }
    "Features" {
        "corrupt-check-time" Duration, "0s", Works,
            "Interval of the corruption check, which compares the keys of all members; 0 disables it.";
        "compact-hash-check-time" Duration, "1m0s", Works,
            "Interval for comparing the members' compaction hashes. Requires the feature gate CompactHashCheck.";
        "compaction-batch-limit" Int, "1000", Ignored,
            "Maximum number of revisions that etcd deletes in one compaction batch.";
        "peer-skip-client-san-verification" Bool, "false", Works,
            "Do not check that a peer certificate's SANs match the address that the connection comes from.";
        "watch-progress-notify-interval" Duration, "10m0s", Works,
            "Interval between progress notifications to idle watchers that requested them.";
        "warning-apply-duration" Duration, "100ms", Works,
            "Log a warning for reads and writes that take longer than this to apply.";
        "bootstrap-defrag-threshold-megabytes" Uint, "0", Ignored,
            "Minimum space to reclaim, in megabytes, for etcd to defragment at startup.";
        "max-learners" Int, "1", Works,
            "Maximum number of learner members in the cluster.";
        "compaction-sleep-interval" Duration, "10ms", Ignored,
            "Pause between two compaction batches in etcd.";
        "downgrade-check-time" Duration, "5s", Works,
            "Interval for checking whether a cluster downgrade has finished.";
        "snapshot-catchup-entries" Uint, "5000", Works,
            "Number of log entries to keep, so that a lagging member can catch up without a snapshot.";
    }
    "Unsafe feature" {
        "force-new-cluster" Bool, "false", Works,
            "Start a single-member cluster from this member's data. Use it only when all other members are lost.";
        "unsafe-no-fsync" Bool, "false", Works,
            "Disable fsync. A power failure can then lose or corrupt all data.";
    }
}

flags! {
    /// Cairn's own flags. They begin with `cairn-`, and their variables with `CAIRN_`, so they never collide with
    /// etcd's.
    OWN:
    "Cairn" {
        "cairn-bootstrap-record" Text, "", Works,
            "Set by the operator: path to the bootstrap record, which allows a member without data to start.";
        "cairn-bootstrap-marks" Text, "", Works,
            "Set by the operator: a directory with the pod's lifetime, where used bootstrap records are marked.";
        "cairn-pod-uid" Text, "", Works,
            "Set by the operator: UID of this member's pod.";
        "cairn-cluster-uid" Text, "", Works,
            "Set by the operator: UID of the EtcdCluster that this member belongs to.";
        "cairn-termination-log" Text, "/dev/termination-log", Works,
            "Path to the file from which the kubelet reads why the member exited.";
        "cairn-wal-segment-bytes" Uint, "0", Works,
            "Size of one write-ahead log (WAL) file, in bytes; 0 means 64 MiB, or a 32nd of a volume below 2 GiB.";
        "cairn-client-memory-bytes" Uint, "0", Works,
            "Memory budget in bytes for the connections, streams, requests, responses and watch events of clients; 0 means half of the available memory.";
        "cairn-cache-bytes" Uint, "0", Works,
            "Memory in bytes for the storage engine's cache; 0 means a sixteenth of the container's memory limit, and 64 MiB at least or without a limit.";
        "cairn-drain-when-unhealthy" Bool, "true", Works,
            "Send clients to the other members while this member is much slower than they are, cut off, or short of disk space.";
        "cairn-allow-weaker-tls" Bool, "false", Works,
            "Allow a cut-over although the followed etcd demands TLS or client certificates, and this member does not.";
        "cairn-drop-v2-keys" Bool, "false", Works,
            "Take over the data of etcd 3.4 or 3.5 although keys were written through its v2 API. Those keys are lost.";
        "cairn-follow" Text, "", Works,
            "Client URLs of all members of an etcd. This member copies it, and serves only after 'cairn migrate cutover'.";
        "cairn-follow-cacert" Text, "", Works,
            "Path to the CA bundle that verifies the followed etcd.";
        "cairn-follow-cert" Text, "", Works,
            "Path to the client certificate for the followed etcd.";
        "cairn-follow-key" Text, "", Works,
            "Path to the key of that certificate.";
        "cairn-follow-insecure-skip-tls-verify" Bool, "false", Works,
            "Do not verify the followed etcd. Only for one that runs with --auto-tls.";
        "cairn-follow-user" Text, "root", Works,
            "A user of the followed etcd with the role root.";
        "cairn-follow-password-file" Text, "", Works,
            "Path to a file with the password of that user. Without it, the member does not log in.";
        "cairn-site" Text, "", Works,
            "Name of this member's site, such as east. A standby cluster and its primary have different ones.";
        "cairn-standby" Bool, "false", Works,
            "With an empty data directory, begin as a member of a standby of the other site. Afterwards the data has the role.";
        "cairn-standby-delay" Duration, "0s", Works,
            "As a standby, apply each write only this long after the primary did.";
        "cairn-standby-stale-reads" Bool, "false", Works,
            "As a standby, answer linearizable reads from the copy instead of refusing them.";
        "cairn-remote" Text, "", Works,
            "Client URLs of the cluster at the other site. A standby follows them, and a primary asks them whether it is replaced.";
        "cairn-remote-cacert" Text, "", Works,
            "Path to the CA bundle that verifies the other site.";
        "cairn-remote-cert" Text, "", Works,
            "Path to the client certificate for the other site.";
        "cairn-remote-key" Text, "", Works,
            "Path to the key of the client certificate for the other site.";
        "cairn-remote-insecure-skip-tls-verify" Bool, "false", Works,
            "Do not verify the other site. Only for one that runs with --auto-tls.";
        "cairn-remote-user" Text, "root", Works,
            "A user with the role root, for the other site.";
        "cairn-remote-password-file" Text, "", Works,
            "Path to a file with the password for the other site. Without it, the member does not log in.";
        "cairn-remote-archive" Text, "", Works,
            "Location of the other site's backups. A standby follows it while it cannot reach --cairn-remote, and claims a promotion in it.";
        "cairn-remote-archive-key-file" Text, "", Works,
            "Paths to the keys with which the other site's backups are encrypted, separated by commas.";
        "cairn-client-cert-optional" Bool, "false", Works,
            "Accept clients without a certificate in spite of --client-cert-auth. A certificate that is shown must be valid.";
        "cairn-oidc-file" Text, "", Works,
            "Path to a file with the OIDC issuers whose tokens log users in. It is reloaded when it changes.";
        "cairn-limits-file" Text, "", Works,
            "Path to a file with limits for users and prefixes. It is reloaded when it changes.";
        "cairn-audit-log" Text, "", Works,
            "Path to a file for the audit stream, or 'stdout'.";
        "cairn-audit-log-rotation" Text, r#"{"maxsize": 100, "maxbackups": 10}"#, Works,
            "When the audit file is rotated and which old files are kept, in the format of --log-rotation-config-json.";
        "cairn-audit-otlp-endpoint" Text, "", Works,
            "URL of a collector that receives the audit stream as OTLP logs over gRPC.";
        "cairn-audit-otlp-ca-file" Text, "", Works,
            "Path to the CA bundle that verifies that collector; the system's if empty.";
        "cairn-audit-reads" Bool, "false", Works,
            "Record reads and watches too. Changes, logins, snapshots and denied calls are always recorded.";
        "cairn-audit-values" Bool, "false", Works,
            "Record the values of writes.";
        "cairn-audit-required" Bool, "false", Works,
            "Refuse calls while an output of the audit stream is too far behind, instead of dropping their records.";
    }
}

/// Etcd's flags and Cairn's own.
pub fn all_flags() -> impl Iterator<Item = &'static Flag> {
    FLAGS.iter().chain(OWN)
}

/// The flags that the server accepts: all current ones that are not refused, plus the experimental ones of etcd 3.6.
pub(crate) fn accepted_flags() -> impl Iterator<Item = &'static Flag> {
    let current = all_flags().filter(|flag| flag.effect != Refused);
    current.chain(crate::experimental::flags())
}

/// Flags of past versions, which are accepted and ignored.
pub const IGNORED: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "peer-heartbeat-interval",
    "peer-election-timeout",
    "retry-interval",
    "snapshot",
    "v",
    "vv",
];

/// Finds an accepted flag by name.
pub fn find(name: &str) -> Option<&'static Flag> {
    accepted_flags().find(|flag| flag.name == name)
}

/// The default of a flag; empty for an unknown flag.
pub fn default_of(name: &str) -> &'static str {
    find(name).map_or("", |flag| flag.default)
}
