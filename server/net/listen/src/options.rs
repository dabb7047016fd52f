//! The settings of a listener.

use std::time::Duration;

use api::Serves;
use config::Config;

/// The default keepalive interval of Go's gRPC server.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
/// The default timeout for the response to a keepalive ping.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The minimum ping interval of Go's gRPC server when `--grpc-keepalive-min-time` is 0.
const DEFAULT_MIN_PING_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Settings for the connections of a listener.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Maximum number of streams on one connection.
    pub max_concurrent_streams: u32,
    /// Idle time before the server sends a keepalive ping.
    pub keepalive_interval: Duration,
    /// Timeout for the response to a keepalive ping.
    pub keepalive_timeout: Duration,
    /// Whether other processes may listen on the port too.
    pub reuse_port: bool,
    /// Whether requests carry the local address. Only tracing spans need it.
    pub records_local_address: bool,
    /// A connection is closed if the other side accepts no data for this long.
    pub write_timeout: Option<Duration>,
    /// How often clients may send keepalive pings. `None` is no limit.
    pub pings: Option<PingRule>,
}

impl Options {
    /// Options for a port that serves only short HTTP responses.
    pub const PAGES: Self = Self {
        max_concurrent_streams: 16,
        keepalive_interval: KEEPALIVE_INTERVAL,
        keepalive_timeout: KEEPALIVE_TIMEOUT,
        reuse_port: false,
        records_local_address: false,
        write_timeout: Some(Duration::from_secs(30)),
        pings: None,
    };

    /// Options for client and metrics ports, without a [`PingRule`].
    pub fn of(config: &Config) -> Self {
        // As in etcd, if either flag is zero, Go's defaults apply to both.
        let interval = config.keepalive_interval;
        let timeout = config.keepalive_timeout;
        let (interval, timeout) = if interval.is_zero() || timeout.is_zero() {
            (KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT)
        } else {
            (interval, timeout)
        };
        Self {
            max_concurrent_streams: config.max_concurrent_streams,
            keepalive_interval: interval,
            keepalive_timeout: timeout,
            reuse_port: config.reuse_port,
            records_local_address: config.tracing.is_some(),
            write_timeout: None,
            pings: None,
        }
    }

    /// The settings of an HTTP/2 connection, with TLS or without.
    pub(super) fn for_http2(&self, uses_tls: bool) -> http2::Settings {
        let ping_rule = self.pings.filter(|rule| rule.applies_to_tls || !uses_tls);
        http2::Settings {
            max_concurrent_streams: self.max_concurrent_streams,
            keepalive_interval: self.keepalive_interval,
            keepalive_timeout: self.keepalive_timeout,
            min_ping_interval: ping_rule.map(|rule| rule.min_interval),
        }
    }
}

/// How often clients may ping.
#[derive(Clone, Copy, Debug)]
pub struct PingRule {
    /// The minimum ping interval during a call.
    pub min_interval: Duration,
    /// Whether the rule also applies to TLS connections. On a port that serves both gRPC and HTTP it does not, because
    /// etcd passes TLS connections there to Go's web server, which does not limit pings.
    pub applies_to_tls: bool,
}

impl PingRule {
    /// The rule of a client port, from `--grpc-keepalive-min-time`. `None` for a port that serves no gRPC.
    pub fn of(serves: Serves, min_interval: Duration) -> Option<Self> {
        // As in etcd, zero selects the default of Go's gRPC server.
        let min_interval = if min_interval.is_zero() {
            DEFAULT_MIN_PING_INTERVAL
        } else {
            min_interval
        };
        (serves != Serves::Http).then_some(Self {
            min_interval,
            applies_to_tls: serves == Serves::Grpc,
        })
    }
}
