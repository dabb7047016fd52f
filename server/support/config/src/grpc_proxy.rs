//! The command line of `cairn grpc-proxy start`.

use std::{path::PathBuf, time::Duration};

use crate::{
    Command, Error, KeyPair,
    pflags::{PCommand, PFlag, PValues, START, ValueType},
    security::{TLS12, TLS13},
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
    pub calls: Calls,
    /// The address advertised to clients; none when empty.
    pub advertise_client_url: String,
    /// The key prefix under which proxies register themselves; none when empty.
    pub resolver_prefix: String,
    /// The TTL of a proxy's registration, in seconds; 0 without a prefix.
    pub resolver_ttl: i64,
    /// The prefix added to all keys.
    pub namespace: String,
    /// The key prefix that records the owners of keys; empty disables leasing.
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
    /// Whether TLS 1.2 is disabled.
    pub min_is_13: bool,
    /// Whether TLS 1.3 is disabled.
    pub max_is_12: bool,
    /// The validity of self-signed certificates, in years.
    pub self_made_years: u32,
}

/// The settings for connections to members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Calls {
    /// The client certificate.
    pub certificate: Option<KeyPair>,
    /// The CA bundle that verifies the members' certificates.
    pub ca: Option<PathBuf>,
    /// Whether any certificate is trusted.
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

/// The sub-command's name.
pub(crate) const GRPC_PROXY: &str = "grpc-proxy";

const COMMAND: PCommand = PCommand {
    group: GRPC_PROXY,
    name: START,
    words: "",
    shared: &[],
    short: "start the grpc proxy",
    flags: &[
        PFlag::new(
            "advertise-client-url",
            ValueType::Text,
            "127.0.0.1:23790",
            "advertise address to register (must be reachable by client)",
        ),
        PFlag::new(
            "auto-tls",
            ValueType::Bool,
            "false",
            "proxy TLS using generated certificates",
        ),
        PFlag::new(
            "cacert",
            ValueType::Text,
            "",
            "verify certificates of TLS-enabled secure etcd servers using this CA bundle",
        ),
        PFlag::new(
            "cert",
            ValueType::Text,
            "",
            "identify secure connections with etcd servers using this TLS certificate file",
        ),
        PFlag::new(
            "cert-file",
            ValueType::Text,
            "",
            "identify secure connections to the proxy using this TLS certificate file",
        ),
        PFlag::new(
            "client-crl-file",
            ValueType::Text,
            "",
            "proxy client certificate revocation list file.",
        ),
        PFlag::new(
            "data-dir",
            ValueType::Text,
            "default.proxy",
            "Data directory for persistent data",
        ),
        PFlag::new(
            "debug",
            ValueType::Bool,
            "false",
            "Enable debug-level logging for grpc-proxy.",
        ),
        PFlag::new(
            "dial-keepalive-time",
            ValueType::Duration,
            "0s",
            "keepalive time for client(grpc-proxy) connections (default 0, disable).",
        ),
        PFlag::new(
            "dial-keepalive-timeout",
            ValueType::Duration,
            "20s",
            "keepalive timeout for client(grpc-proxy) connections (default 20s).",
        ),
        PFlag::new(
            "discovery-srv",
            ValueType::Text,
            "",
            "domain name to query for SRV records describing cluster endpoints",
        ),
        PFlag::new(
            "discovery-srv-name",
            ValueType::Text,
            "",
            "service name to query when using DNS discovery",
        ),
        PFlag::new(
            "enable-pprof",
            ValueType::Bool,
            "false",
            "Enable runtime profiling data via HTTP server. Address is at client URL + \
             \"/debug/pprof/\"",
        ),
        PFlag::new(
            "endpoints",
            ValueType::Texts,
            "127.0.0.1:2379",
            "comma separated etcd cluster endpoints",
        ),
        PFlag::new(
            "endpoints-auto-sync-interval",
            ValueType::Duration,
            "0s",
            "etcd endpoints auto sync interval (disabled by default)",
        ),
        PFlag::new(
            "experimental-enable-grpc-logging",
            ValueType::Bool,
            "false",
            "logging all grpc requests and responses",
        ),
        PFlag::new(
            "experimental-leasing-prefix",
            ValueType::Text,
            "",
            "leasing metadata prefix for disconnected linearized reads.",
        ),
        PFlag::new(
            "experimental-serializable-ordering",
            ValueType::Bool,
            "false",
            "Ensure serializable reads have monotonically increasing store revisions across \
             endpoints.",
        ),
        PFlag::new(
            "grpc-keepalive-interval",
            ValueType::Duration,
            "2h0m0s",
            "Frequency duration of server-to-client ping to check if a connection is alive (0 to \
             disable).",
        ),
        PFlag::new(
            "grpc-keepalive-min-time",
            ValueType::Duration,
            "5s",
            "Minimum interval duration that a client should wait before pinging proxy.",
        ),
        PFlag::new(
            "grpc-keepalive-timeout",
            ValueType::Duration,
            "20s",
            "Additional duration of wait before closing a non-responsive connection (0 to \
             disable).",
        ),
        PFlag::new(
            "insecure-discovery",
            ValueType::Bool,
            "false",
            "accept insecure SRV records",
        ),
        PFlag::new(
            "insecure-skip-tls-verify",
            ValueType::Bool,
            "false",
            "skip authentication of etcd server TLS certificates (CAUTION: this option should be \
             enabled only for testing purposes)",
        ),
        PFlag::new(
            "key",
            ValueType::Text,
            "",
            "identify secure connections with etcd servers using this TLS key file",
        ),
        PFlag::new(
            "key-file",
            ValueType::Text,
            "",
            "identify secure connections to the proxy using this TLS key file",
        ),
        PFlag::new(
            "listen-addr",
            ValueType::Text,
            "127.0.0.1:23790",
            "listen address",
        ),
        PFlag::new(
            "listen-cipher-suites",
            ValueType::Texts,
            "",
            "Comma-separated list of supported TLS cipher suites between client/proxy (empty will \
             be auto-populated by Go).",
        ),
        PFlag::new(
            "max-concurrent-streams",
            ValueType::Uint32,
            "4294967295",
            "Maximum concurrent streams that each client can open at a time.",
        ),
        PFlag::new(
            "max-recv-bytes",
            ValueType::Int,
            "2147483647",
            "message receive limits in bytes (default value is math.MaxInt32)",
        ),
        PFlag::new(
            "max-send-bytes",
            ValueType::Int,
            "1572864",
            "message send limits in bytes (default value is 1.5 MiB)",
        ),
        PFlag::new(
            "metrics-addr",
            ValueType::Text,
            "",
            "listen for endpoint /metrics requests on an additional interface",
        ),
        PFlag::new(
            "namespace",
            ValueType::Text,
            "",
            "string to prefix to all keys for namespacing requests",
        ),
        PFlag::new(
            "permit-without-stream",
            ValueType::Bool,
            "false",
            "Enable client(grpc-proxy) to send keepalive pings even with no active RPCs.",
        ),
        PFlag::new(
            "resolver-prefix",
            ValueType::Text,
            "",
            "prefix to use for registering proxy (must be shared with other grpc-proxy members)",
        ),
        PFlag::new(
            "resolver-ttl",
            ValueType::Int,
            "0",
            "specify TTL, in seconds, when registering proxy endpoints",
        ),
        PFlag::new(
            "self-signed-cert-validity",
            ValueType::Uint,
            "1",
            "The validity period of the proxy certificates, unit is year",
        ),
        PFlag::new(
            "tls-max-version",
            ValueType::Text,
            "",
            "Maximum TLS version supported by grpc proxy. Possible values: TLS1.2, TLS1.3 (empty \
             defers to Go).",
        ),
        PFlag::new(
            "tls-min-version",
            ValueType::Text,
            "TLS1.2",
            "Minimum TLS version supported by grpc proxy. Possible values: TLS1.2, TLS1.3.",
        ),
        PFlag::new(
            "trusted-ca-file",
            ValueType::Text,
            "",
            "verify certificates of TLS-enabled secure proxy using this CA bundle",
        ),
    ],
};

/// The maximum size of a gRPC message: Go holds its length in a signed 32-bit integer.
const MAX_MESSAGE_BYTES: usize = i32::MAX as usize;
/// The maximum request size when the flag is 0, as in etcd's client.
const DEFAULT_MAX_SEND: usize = 2 << 20;

/// Parses the arguments after `grpc-proxy`.
pub(crate) fn parse(args: &[String]) -> Result<Command, Error> {
    let values = match COMMAND.of_group(args)? {
        Ok(values) => values,
        Err(said) => return Ok(said),
    };
    check(&values).map_err(Error::Command)?;
    let text = |name| COMMAND.text(&values, name);
    let bool = |name| COMMAND.get_bool(&values, name);
    let duration = |name| COMMAND.duration(&values, name);
    let streams = COMMAND.get_integer(&values, "max-concurrent-streams");
    Ok(Command::GrpcProxy(Box::new(GrpcProxy {
        listen_addr: text("listen-addr"),
        metrics_addr: text("metrics-addr"),
        listen_tls: listen_tls(&values)?,
        data_dir: PathBuf::from(text("data-dir")),
        max_concurrent_streams: u32::try_from(streams).unwrap_or(u32::MAX),
        keepalive_min_time: duration("grpc-keepalive-min-time"),
        keepalive_interval: duration("grpc-keepalive-interval"),
        keepalive_timeout: duration("grpc-keepalive-timeout"),
        endpoints: COMMAND.get_list(&values, "endpoints"),
        discovery_srv: text("discovery-srv"),
        discovery_srv_name: text("discovery-srv-name"),
        insecure_discovery: bool("insecure-discovery"),
        calls: parse_call_limits(&values)?,
        advertise_client_url: text("advertise-client-url"),
        resolver_prefix: text("resolver-prefix"),
        resolver_ttl: COMMAND.get_integer(&values, "resolver-ttl"),
        namespace: text("namespace"),
        leasing_prefix: text("experimental-leasing-prefix"),
        enable_pprof: bool("enable-pprof"),
        ordering: bool("experimental-serializable-ordering"),
        log_requests: bool("experimental-enable-grpc-logging"),
        debug: bool("debug"),
    })))
}

/// Checks that the flags are consistent, in etcd's order and with its messages.
fn check(values: &PValues) -> Result<(), String> {
    let text = |name| COMMAND.text(values, name);
    let (prefix, ttl) = (
        text("resolver-prefix"),
        COMMAND.get_integer(values, "resolver-ttl"),
    );
    if !prefix.is_empty() && ttl < 1 {
        return Err(format!("invalid resolver-ttl {ttl}"));
    }
    if prefix.is_empty() && ttl > 0 {
        return Err(format!("invalid resolver-prefix {prefix:?}"));
    }
    if !prefix.is_empty() && text("advertise-client-url").is_empty() {
        return Err("invalid advertise-client-url \"\"".to_owned());
    }
    let years = COMMAND.get_integer(values, "self-signed-cert-validity");
    if COMMAND.get_bool(values, "auto-tls") && years == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
    }
    let (min, max) = (text("tls-min-version"), text("tls-max-version"));
    let versions = [("tls-min-version", &min), ("tls-max-version", &max)];
    for (flag, version) in versions {
        if !matches!(version.as_str(), "" | TLS12 | TLS13) {
            return Err(format!(
                "{flag} is invalid: unexpected TLS version {version:?} (must be one of: {TLS12}, \
                 {TLS13})"
            ));
        }
    }
    if !max.is_empty() && min > max {
        return Err(format!(
            "min version ({min}) is greater than max version ({max})"
        ));
    }
    if min == TLS13 && !COMMAND.get_list(values, "listen-cipher-suites").is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned());
    }
    Ok(())
}

fn path(values: &PValues, name: &str) -> Option<PathBuf> {
    let text = COMMAND.text(values, name);
    (!text.is_empty()).then(|| PathBuf::from(text))
}

/// A certificate and its key. Both or neither must be set.
fn parse_key_pair(
    values: &PValues,
    certificate: &str,
    key: &str,
) -> Result<Option<KeyPair>, Error> {
    match (path(values, certificate), path(values, key)) {
        (None, None) => Ok(None),
        (Some(certificate), Some(key)) => Ok(Some(KeyPair { certificate, key })),
        // As in etcd, the missing one is printed as an empty string.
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

fn listen_tls(values: &PValues) -> Result<Option<ListenTls>, Error> {
    let certificate = parse_key_pair(values, "cert-file", "key-file")?;
    let trusted_ca = path(values, "trusted-ca-file");
    let made = COMMAND.get_bool(values, "auto-tls");
    if certificate.is_none() && (trusted_ca.is_some() || !made) {
        return match trusted_ca {
            None => Ok(None),
            Some(_) => Err(Error::Command(
                "--trusted-ca-file needs --cert-file and --key-file: without a certificate of its \
                 own the proxy cannot listen with TLS"
                    .to_owned(),
            )),
        };
    }
    let years = COMMAND.get_integer(values, "self-signed-cert-validity");
    Ok(Some(ListenTls {
        certificate,
        trusted_ca,
        crl: path(values, "client-crl-file"),
        cipher_suites: COMMAND.get_list(values, "listen-cipher-suites"),
        min_is_13: COMMAND.text(values, "tls-min-version") == TLS13,
        max_is_12: COMMAND.text(values, "tls-max-version") == TLS12,
        self_made_years: u32::try_from(years).unwrap_or(u32::MAX),
    }))
}

fn parse_call_limits(values: &PValues) -> Result<Calls, Error> {
    let limit = |name, default: usize| {
        let number = COMMAND.get_integer(values, name);
        match usize::try_from(number) {
            Ok(0) | Err(_) => default,
            Ok(number) => number.min(MAX_MESSAGE_BYTES),
        }
    };
    Ok(Calls {
        certificate: parse_key_pair(values, "cert", "key")?,
        ca: path(values, "cacert"),
        insecure_skip_verify: COMMAND.get_bool(values, "insecure-skip-tls-verify"),
        auto_sync_interval: COMMAND.duration(values, "endpoints-auto-sync-interval"),
        keepalive_time: COMMAND.duration(values, "dial-keepalive-time"),
        keepalive_timeout: COMMAND.duration(values, "dial-keepalive-timeout"),
        permit_without_stream: COMMAND.get_bool(values, "permit-without-stream"),
        max_send_bytes: limit("max-send-bytes", DEFAULT_MAX_SEND),
        max_recv_bytes: limit("max-recv-bytes", MAX_MESSAGE_BYTES),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(args: &[&str]) -> Result<Command, Error> {
        let args = ["start"].iter().chain(args);
        parse(&args.map(|&arg| arg.to_owned()).collect::<Vec<_>>())
    }

    fn proxy(args: &[&str]) -> GrpcProxy {
        match run(args) {
            Ok(Command::GrpcProxy(proxy)) => *proxy,
            other => panic!("{args:?}: {other:?}"),
        }
    }

    #[test]
    fn defaults_are_those_of_etcds_command() {
        let found = proxy(&[]);
        assert_eq!(found.endpoints, ["127.0.0.1:2379"]);
        assert_eq!(found.keepalive_interval, Duration::from_secs(7200));
        assert_eq!(found.max_concurrent_streams, u32::MAX);
        assert_eq!(found.calls.max_send_bytes, 3 << 19);
        assert_eq!(found.calls.max_recv_bytes, MAX_MESSAGE_BYTES);
        assert_eq!((found.listen_tls, found.calls.certificate), (None, None));
    }

    #[test]
    fn numbers_are_read_as_go_reads_them() {
        for (text, bytes) in [
            ("0x10", 16),
            ("010", 8),
            ("+5", 5),
            ("0", 2 << 20),
            ("-1", 2 << 20),
        ] {
            let flag = format!("--max-send-bytes={text}");
            assert_eq!(proxy(&[&flag]).calls.max_send_bytes, bytes, "{text}");
        }
        for text in ["", "x", "1.5", "--1", "08", "99999999999999999999"] {
            assert!(
                run(&[&format!("--max-send-bytes={text}")]).is_err(),
                "{text}"
            );
        }
    }

    #[test]
    fn tls_needs_a_certificate_given_or_made() {
        let given = proxy(&["--cert-file=c", "--key-file=k", "--tls-max-version=TLS1.2"]);
        let given = given
            .listen_tls
            .map(|tls| (tls.certificate.is_some(), tls.max_is_12));
        assert_eq!(given, Some((true, true)));
        let made = proxy(&["--auto-tls", "--self-signed-cert-validity=3"]).listen_tls;
        let made = made.map(|tls| (tls.certificate, tls.self_made_years));
        assert_eq!(made, Some((None, 3)));
        for args in [
            &["--cert-file=c"][..],
            &["--key=k"],
            &["--trusted-ca-file=a"],
            &["--trusted-ca-file=a", "--auto-tls"],
        ] {
            assert!(matches!(run(args), Err(Error::Command(_))), "{args:?}");
        }
    }
}
