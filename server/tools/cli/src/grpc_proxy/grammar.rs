//! The command line of `cairn grpc-proxy start`.

use std::{path::PathBuf, time::Duration};

use config::{KeyPair, TLS12, TLS13};
use syntax::{
    EarlyExit, Error,
    pflags::{
        CommandSpec, Matches, START, ValueType, bool_flag, duration_flag, flag, int_flag, text_flag,
    },
};

/// The settings of the gRPC proxy, which serves clients from its cache or forwards to members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrpcProxy {
    /// Where clients connect, as `host:port`.
    pub listen_addr: String,
    /// An additional URL for metrics and health; none when empty.
    pub metrics_addr: String,
    /// TLS for client connections; `None` without TLS.
    pub listen_tls: Option<ListenTls>,
    /// The directory for the proxy's self-signed certificates.
    pub data_dir: PathBuf,
    /// Maximum number of streams on one connection.
    pub max_concurrent_streams: u32,
    /// Minimum interval between a client's pings on one connection; 0 means grpc-go's default.
    pub keepalive_min_time: Duration,
    /// Idle time before a client is pinged; never when zero.
    pub keepalive_interval: Duration,
    /// The keepalive response timeout.
    pub keepalive_timeout: Duration,
    /// The members to use without SRV discovery, as `host:port` with an optional scheme.
    pub endpoints: Vec<String>,
    /// The domain whose SRV records list the members; none when empty.
    pub discovery_srv: String,
    /// The suffix of the service name in those records.
    pub discovery_srv_name: String,
    /// Whether to accept discovered members without TLS, and without a test connection.
    pub insecure_discovery: bool,
    /// The settings for connections to members.
    pub calls: MemberConnections,
    /// The address advertised to clients; none when empty.
    pub advertise_client_url: String,
    /// The key prefix under which proxies register themselves; none when empty.
    pub resolver_prefix: String,
    /// The TTL of a proxy's registration, in seconds; 0 if `resolver_prefix` is empty.
    pub resolver_ttl: i64,
    /// The prefix added to all keys.
    pub namespace: String,
    /// The key prefix of etcd's leasing protocol, which records the client that may cache each key; empty disables it.
    pub leasing_prefix: String,
    /// Whether profiles are served.
    pub enable_pprof: bool,
    /// Whether a serializable read never returns an older revision than an earlier read.
    pub ordering: bool,
    /// Whether each request is logged.
    pub log_requests: bool,
    /// Whether debug logging is enabled.
    pub debug: bool,
}

/// TLS for client connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenTls {
    /// The server certificate; self-signed when `None`.
    pub certificate: Option<KeyPair>,
    /// The CA bundle that verifies client certificates; when `None`, clients need none.
    pub trusted_ca: Option<PathBuf>,
    /// The revocation list (CRL).
    pub crl: Option<PathBuf>,
    /// TLS 1.2 cipher suites by Go's names; all supported ones when empty.
    pub cipher_suites: Vec<String>,
    /// Whether the minimum version is TLS 1.3.
    pub min_is_tls13: bool,
    /// Whether the maximum version is TLS 1.2.
    pub max_is_tls12: bool,
    /// The validity of self-signed certificates, in years.
    pub self_signed_years: u32,
}

/// The settings for connections to members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberConnections {
    /// The client certificate.
    pub certificate: Option<KeyPair>,
    /// The CA bundle that verifies the members' certificates.
    pub ca: Option<PathBuf>,
    /// Whether verification of the members' certificates is skipped.
    pub insecure_skip_verify: bool,
    /// The interval for refreshing the member list; never when zero.
    pub auto_sync_interval: Duration,
    /// Idle time before a member is pinged; never when zero.
    pub keepalive_time: Duration,
    /// The keepalive response timeout.
    pub keepalive_timeout: Duration,
    /// Whether to ping while no call is active.
    pub permit_without_stream: bool,
    /// Maximum size of a request, in bytes.
    pub max_send_bytes: usize,
    /// Maximum size of a response, in bytes.
    pub max_recv_bytes: usize,
}

pub(crate) const GRPC_PROXY: &str = "grpc-proxy";

pub(crate) const COMMAND: CommandSpec = CommandSpec {
    group: GRPC_PROXY,
    name: START,
    positionals: "",
    global_flags: &[],
    summary: "start the grpc proxy",
    flags: &[
        text_flag(
            "advertise-client-url",
            "advertise address to register (must be reachable by client)",
        )
        .with_default("127.0.0.1:23790"),
        bool_flag("auto-tls", "proxy TLS using generated certificates"),
        text_flag(
            "cacert",
            "verify certificates of TLS-enabled secure etcd servers using this CA bundle",
        ),
        text_flag(
            "cert",
            "identify secure connections with etcd servers using this TLS certificate file",
        ),
        text_flag(
            "cert-file",
            "identify secure connections to the proxy using this TLS certificate file",
        ),
        text_flag(
            "client-crl-file",
            "proxy client certificate revocation list file.",
        ),
        text_flag("data-dir", "Data directory for persistent data").with_default("default.proxy"),
        bool_flag("debug", "Enable debug-level logging for grpc-proxy."),
        duration_flag(
            "dial-keepalive-time",
            "keepalive time for client(grpc-proxy) connections (default 0, disable).",
        ),
        duration_flag(
            "dial-keepalive-timeout",
            "keepalive timeout for client(grpc-proxy) connections (default 20s).",
        )
        .with_default("20s"),
        text_flag(
            "discovery-srv",
            "domain name to query for SRV records describing cluster endpoints",
        ),
        text_flag(
            "discovery-srv-name",
            "service name to query when using DNS discovery",
        ),
        bool_flag(
            "enable-pprof",
            "Enable runtime profiling data via HTTP server. Address is at client URL + \
             \"/debug/pprof/\"",
        ),
        flag(
            "endpoints",
            ValueType::List,
            "comma separated etcd cluster endpoints",
        )
        .with_default("127.0.0.1:2379"),
        duration_flag(
            "endpoints-auto-sync-interval",
            "etcd endpoints auto sync interval (disabled by default)",
        ),
        bool_flag(
            "experimental-enable-grpc-logging",
            "logging all grpc requests and responses",
        ),
        text_flag(
            "experimental-leasing-prefix",
            "leasing metadata prefix for disconnected linearized reads.",
        ),
        bool_flag(
            "experimental-serializable-ordering",
            "Ensure serializable reads have monotonically increasing store revisions across \
             endpoints.",
        ),
        duration_flag(
            "grpc-keepalive-interval",
            "Frequency duration of server-to-client ping to check if a connection is alive (0 to \
             disable).",
        )
        .with_default("2h0m0s"),
        duration_flag(
            "grpc-keepalive-min-time",
            "Minimum interval duration that a client should wait before pinging proxy.",
        )
        .with_default("5s"),
        duration_flag(
            "grpc-keepalive-timeout",
            "Additional duration of wait before closing a non-responsive connection (0 to \
             disable).",
        )
        .with_default("20s"),
        bool_flag("insecure-discovery", "accept insecure SRV records"),
        bool_flag(
            "insecure-skip-tls-verify",
            "skip authentication of etcd server TLS certificates (CAUTION: this option should be \
             enabled only for testing purposes)",
        ),
        text_flag(
            "key",
            "identify secure connections with etcd servers using this TLS key file",
        ),
        text_flag(
            "key-file",
            "identify secure connections to the proxy using this TLS key file",
        ),
        text_flag("listen-addr", "listen address").with_default("127.0.0.1:23790"),
        flag(
            "listen-cipher-suites",
            ValueType::List,
            "Comma-separated list of supported TLS cipher suites between client/proxy (empty will \
             be auto-populated by Go).",
        ),
        flag(
            "max-concurrent-streams",
            ValueType::Uint32,
            "Maximum concurrent streams that each client can open at a time.",
        )
        .with_default("4294967295"),
        int_flag(
            "max-recv-bytes",
            "message receive limits in bytes (default value is math.MaxInt32)",
        )
        .with_default("2147483647"),
        int_flag(
            "max-send-bytes",
            "message send limits in bytes (default value is 1.5 MiB)",
        )
        .with_default("1572864"),
        text_flag(
            "metrics-addr",
            "listen for endpoint /metrics requests on an additional interface",
        ),
        text_flag(
            "namespace",
            "string to prefix to all keys for namespacing requests",
        ),
        bool_flag(
            "permit-without-stream",
            "Enable client(grpc-proxy) to send keepalive pings even with no active RPCs.",
        ),
        text_flag(
            "resolver-prefix",
            "prefix to use for registering proxy (must be shared with other grpc-proxy members)",
        ),
        int_flag(
            "resolver-ttl",
            "specify TTL, in seconds, when registering proxy endpoints",
        ),
        flag(
            "self-signed-cert-validity",
            ValueType::Uint,
            "The validity period of the proxy certificates, unit is year",
        )
        .with_default("1"),
        text_flag(
            "tls-max-version",
            "Maximum TLS version supported by grpc proxy. Possible values: TLS1.2, TLS1.3 (empty \
             defers to Go).",
        ),
        text_flag(
            "tls-min-version",
            "Minimum TLS version supported by grpc proxy. Possible values: TLS1.2, TLS1.3.",
        )
        .with_default("TLS1.2"),
        text_flag(
            "trusted-ca-file",
            "verify certificates of TLS-enabled secure proxy using this CA bundle",
        ),
    ],
};

/// The maximum size of a gRPC message: Go holds its length in a signed 32-bit integer.
const MAX_MESSAGE_BYTES: usize = i32::MAX as usize;
/// The maximum request size when the flag is 0, as in etcd's client.
const DEFAULT_MAX_SEND_BYTES: usize = 2 << 20;

/// Parses the arguments after `grpc-proxy`.
pub(crate) fn parse(args: &[String]) -> Result<GrpcProxy, EarlyExit> {
    let matches = COMMAND.parse_start(args)?;
    check_flag_combinations(&matches).map_err(Error::Command)?;

    let streams = matches.integer("max-concurrent-streams");
    Ok(GrpcProxy {
        listen_addr: matches.text("listen-addr"),
        metrics_addr: matches.text("metrics-addr"),
        listen_tls: read_listen_tls(&matches)?,
        data_dir: PathBuf::from(matches.text("data-dir")),
        max_concurrent_streams: u32::try_from(streams).unwrap_or(u32::MAX),
        keepalive_min_time: matches.duration("grpc-keepalive-min-time"),
        keepalive_interval: matches.duration("grpc-keepalive-interval"),
        keepalive_timeout: matches.duration("grpc-keepalive-timeout"),
        endpoints: matches.list("endpoints"),
        discovery_srv: matches.text("discovery-srv"),
        discovery_srv_name: matches.text("discovery-srv-name"),
        insecure_discovery: matches.bool("insecure-discovery"),
        calls: read_member_connections(&matches)?,
        advertise_client_url: matches.text("advertise-client-url"),
        resolver_prefix: matches.text("resolver-prefix"),
        resolver_ttl: matches.integer("resolver-ttl"),
        namespace: matches.text("namespace"),
        leasing_prefix: matches.text("experimental-leasing-prefix"),
        enable_pprof: matches.bool("enable-pprof"),
        ordering: matches.bool("experimental-serializable-ordering"),
        log_requests: matches.bool("experimental-enable-grpc-logging"),
        debug: matches.bool("debug"),
    })
}

/// Checks that the flags are consistent, in etcd's order and with its messages.
fn check_flag_combinations(matches: &Matches) -> Result<(), String> {
    let prefix = matches.text("resolver-prefix");
    let ttl = matches.integer("resolver-ttl");
    if !prefix.is_empty() && ttl < 1 {
        return Err(format!("invalid resolver-ttl {ttl}"));
    }
    if prefix.is_empty() && ttl > 0 {
        return Err(format!("invalid resolver-prefix {prefix:?}"));
    }
    if !prefix.is_empty() && matches.text("advertise-client-url").is_empty() {
        return Err("invalid advertise-client-url \"\"".to_owned());
    }

    let years = matches.integer("self-signed-cert-validity");
    if matches.bool("auto-tls") && years == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
    }

    let min = matches.text("tls-min-version");
    let max = matches.text("tls-max-version");
    let versions = [("tls-min-version", &min), ("tls-max-version", &max)];
    for (flag, version) in versions {
        if !matches!(version.as_str(), "" | TLS12 | TLS13) {
            return Err(format!(
                "{flag} is invalid: unexpected TLS version {version:?} (must be one of: {TLS12}, \
                 {TLS13})"
            ));
        }
    }
    // The version names sort correctly as text: "TLS1.2" < "TLS1.3".
    if !max.is_empty() && min > max {
        return Err(format!(
            "min version ({min}) is greater than max version ({max})"
        ));
    }
    if min == TLS13 && !matches.list("listen-cipher-suites").is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned());
    }
    Ok(())
}

/// A certificate and its key. Both or neither must be set.
fn parse_key_pair(
    matches: &Matches,
    certificate_flag: &str,
    key_flag: &str,
) -> Result<Option<KeyPair>, Error> {
    match (matches.path(certificate_flag), matches.path(key_flag)) {
        (None, None) => Ok(None),
        (Some(certificate), Some(key)) => Ok(Some(KeyPair { certificate, key })),
        // Only one is set. etcd's message prints the missing path as an empty string.
        (certificate, key) => {
            let text = |path: Option<PathBuf>| path.unwrap_or_default().display().to_string();
            Err(Error::Command(format!(
                "KeyFile and CertFile must both be present[key: {}, cert: {}]",
                text(key),
                text(certificate)
            )))
        }
    }
}

fn read_listen_tls(matches: &Matches) -> Result<Option<ListenTls>, Error> {
    let certificate = parse_key_pair(matches, "cert-file", "key-file")?;
    let trusted_ca = matches.path("trusted-ca-file");
    if certificate.is_none() && trusted_ca.is_some() {
        return Err(Error::Command(
            "--trusted-ca-file needs --cert-file and --key-file: without a certificate of its own \
             the proxy cannot listen with TLS"
                .to_owned(),
        ));
    }
    if certificate.is_none() && !matches.bool("auto-tls") {
        return Ok(None);
    }

    let years = matches.integer("self-signed-cert-validity");
    Ok(Some(ListenTls {
        certificate,
        trusted_ca,
        crl: matches.path("client-crl-file"),
        cipher_suites: matches.list("listen-cipher-suites"),
        min_is_tls13: matches.text("tls-min-version") == TLS13,
        max_is_tls12: matches.text("tls-max-version") == TLS12,
        self_signed_years: u32::try_from(years).unwrap_or(u32::MAX),
    }))
}

fn read_member_connections(matches: &Matches) -> Result<MemberConnections, Error> {
    // Zero or a negative number selects the default.
    let message_size_limit = |name, default: usize| {
        let number = matches.integer(name);
        match usize::try_from(number) {
            Ok(0) | Err(_) => default,
            Ok(number) => number.min(MAX_MESSAGE_BYTES),
        }
    };
    Ok(MemberConnections {
        certificate: parse_key_pair(matches, "cert", "key")?,
        ca: matches.path("cacert"),
        insecure_skip_verify: matches.bool("insecure-skip-tls-verify"),
        auto_sync_interval: matches.duration("endpoints-auto-sync-interval"),
        keepalive_time: matches.duration("dial-keepalive-time"),
        keepalive_timeout: matches.duration("dial-keepalive-timeout"),
        permit_without_stream: matches.bool("permit-without-stream"),
        max_send_bytes: message_size_limit("max-send-bytes", DEFAULT_MAX_SEND_BYTES),
        max_recv_bytes: message_size_limit("max-recv-bytes", MAX_MESSAGE_BYTES),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_start(args: &[&str]) -> Result<GrpcProxy, EarlyExit> {
        let args = [START].iter().chain(args);
        parse(&args.map(|&arg| arg.into()).collect::<Vec<_>>())
    }

    fn parse_proxy(args: &[&str]) -> GrpcProxy {
        parse_start(args).unwrap()
    }

    #[test]
    fn defaults_match_etcd() {
        let defaults = parse_proxy(&[]);
        assert_eq!(defaults.endpoints, ["127.0.0.1:2379"]);
        assert_eq!(defaults.keepalive_interval, Duration::from_secs(7200));
        assert_eq!(defaults.max_concurrent_streams, u32::MAX);
        assert_eq!(defaults.calls.max_send_bytes, 1_572_864);
        assert_eq!(defaults.calls.max_recv_bytes, MAX_MESSAGE_BYTES);
        assert_eq!(defaults.listen_tls, None);
        assert_eq!(defaults.calls.certificate, None);
    }

    #[test]
    fn numbers_follow_go_syntax() {
        // (value of the flag, limit in bytes). A leading 0 means octal. Zero or less selects the default of 2 MiB.
        for (text, bytes) in [
            ("0x10", 16),
            ("010", 8),
            ("+5", 5),
            ("0", 2 << 20),
            ("-1", 2 << 20),
        ] {
            let flag = format!("--max-send-bytes={text}");
            assert_eq!(parse_proxy(&[&flag]).calls.max_send_bytes, bytes, "{text}");
        }
        for text in ["", "x", "1.5", "--1", "08", "99999999999999999999"] {
            assert!(
                parse_start(&[&format!("--max-send-bytes={text}")]).is_err(),
                "{text}"
            );
        }
    }

    #[test]
    fn tls_needs_certificate_or_auto_tls() {
        let from_files =
            parse_proxy(&["--cert-file=c", "--key-file=k", "--tls-max-version=TLS1.2"])
                .listen_tls
                .unwrap();
        assert!(from_files.certificate.is_some() && from_files.max_is_tls12);

        let self_signed = parse_proxy(&["--auto-tls", "--self-signed-cert-validity=3"])
            .listen_tls
            .unwrap();
        assert_eq!(self_signed.certificate, None);
        assert_eq!(self_signed.self_signed_years, 3);

        // Half of a key pair is refused, and so is a CA bundle without a certificate file.
        for args in [
            &["--cert-file=c"][..],
            &["--key=k"],
            &["--trusted-ca-file=a"],
            &["--trusted-ca-file=a", "--auto-tls"],
        ] {
            assert!(
                matches!(parse_start(args), Err(EarlyExit::Error(_))),
                "{args:?}"
            );
        }
    }
}
