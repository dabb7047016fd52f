//! The accept loop: HTTP/1.1 and HTTP/2 on one port, over TCP or a unix socket, plain or with TLS.

use std::{
    convert::Infallible,
    net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, bail};
use api::{CommonName, OverTls, Remote};
use axum::Router;
use bytes::Bytes;
use config::{Config, Url};
use http::{Extensions, Request};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::{
        conn::auto,
        graceful::{GracefulShutdown, Watcher},
    },
};
use rustix::io::Errno;
use serde_json::json;
use spans::Local;
use tls::{Acceptor, Reason, Rejected, TlsStream};
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::timeout,
};
use tokio_util::either::Either;
use tower::ServiceExt;
use tracing::{debug, warn};

use crate::{
    answers::CountedBody,
    coalesce, files,
    pings::{PREFACE, Pings, Rule},
    room::{ConnectionTracker, LARGE_RESPONSES, RESPONSES},
};

/// The name of client listeners.
pub(crate) const CLIENT: &str = "client";
/// The name of peer listeners.
pub(crate) const PEER: &str = "peer";
/// Maximum number of connections of one kind. Further ones wait to be accepted.
const MAX_CONNECTIONS: usize = 20_000;
/// Streams that a client may reset before they are served. Go clients cancel often.
const MAX_PENDING_RESETS: usize = 1024;
/// Flow control window of one stream. It is larger than the largest request.
const STREAM_WINDOW: u32 = 2 << 20;
/// Flow control window of a connection.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The first byte of a TLS connection: the record type of a handshake. No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// Timeout for the headers of an HTTP/1 request. It fires after one to two of these periods. It also limits the wait
/// for the first byte on a port that accepts both plain and TLS connections. Idle connections stay open, as in etcd,
/// because clients keep them for later requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time and interval of TCP keepalive probes, as in etcd.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// The default keepalive interval and timeout of Go's gRPC server.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(2 * 60 * 60), Duration::from_secs(20));
/// How long open requests may continue during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// The listen backlog.
const BACKLOG: i32 = 1024;
/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Connection limits for clients, for peers, and for metrics and health. Each kind has its own share of file
/// descriptors, so clients cannot lock out peers or probes.
static CONNECTION_LIMITS: LazyLock<[Arc<Semaphore>; 3]> = LazyLock::new(|| {
    let eighth = files::for_connections() / 8;
    [6 * eighth, eighth, eighth]
        .map(|files| Arc::new(Semaphore::new(files.clamp(1, MAX_CONNECTIONS))))
});

/// Open client connections, without and with TLS. During a TLS migration, this shows whether clients still use the old
/// mode.
static CLIENTS: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// How many connections clients have open, with TLS or without.
pub(crate) fn count_clients(secured: bool) -> u64 {
    CLIENTS[usize::from(secured)].load(Relaxed)
}

/// Counts a connection in [`CLIENTS`] until it is dropped.
struct ConnectionGuard(&'static AtomicU64);

impl ConnectionGuard {
    fn new(secured: bool) -> Self {
        let count = &CLIENTS[usize::from(secured)];
        count.fetch_add(1, Relaxed);
        Self(count)
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Settings for the connections of a listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    /// Maximum number of streams on one connection.
    pub max_concurrent_streams: u32,
    /// Idle time before the server sends a keepalive ping.
    pub keepalive_interval: Duration,
    /// Timeout for the response to a keepalive ping.
    pub keepalive_timeout: Duration,
    /// Whether other processes may listen on the port too.
    pub reuse_port: bool,
    /// Whether requests carry the local address. Only spans need it.
    pub names_local: bool,
    /// A connection is closed if the other side accepts no data for this long.
    pub write_timeout: Option<Duration>,
    /// How often clients may send keepalive pings. `None` is no limit.
    pub pings: Option<Rule>,
    /// Whether large responses count against the memory budget.
    pub counted: bool,
}

impl Options {
    /// Options for a port that serves only short pages.
    pub const PAGES: Self = Self {
        max_concurrent_streams: 16,
        keepalive_interval: KEEPALIVE.0,
        keepalive_timeout: KEEPALIVE.1,
        reuse_port: false,
        names_local: false,
        write_timeout: Some(Duration::from_secs(30)),
        pings: None,
        counted: false,
    };

    /// Options for client and metrics ports, without the ping policy.
    pub fn of(config: &Config) -> Self {
        // As in etcd, if either flag is zero, Go's defaults apply to both.
        let (interval, answer) = (config.keepalive_interval, config.keepalive_timeout);
        let (interval, answer) = if interval.is_zero() || answer.is_zero() {
            KEEPALIVE
        } else {
            (interval, answer)
        };
        Self {
            max_concurrent_streams: config.max_concurrent_streams,
            keepalive_interval: interval,
            keepalive_timeout: answer,
            reuse_port: config.reuse_port,
            names_local: config.tracing.is_some(),
            write_timeout: None,
            pings: None,
            counted: true,
        }
    }
}

/// Sockets that are bound and do not accept yet.
pub(crate) enum BoundSockets {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// Whether a listener uses TLS.
#[derive(Clone, Debug)]
pub(crate) enum TlsMode {
    /// No TLS.
    Plain,
    /// TLS.
    Tls(Acceptor),
    /// Both. The first byte of a connection decides.
    Both(Acceptor),
}

/// Binds the address of a URL.
pub(crate) fn bind(url: &Url, options: Options) -> anyhow::Result<BoundSockets> {
    if let Some(path) = url.socket_path() {
        // Remove a stale socket of an earlier process.
        let _ = std::fs::remove_file(&path);
        let listener =
            UnixListener::bind(path).with_context(|| format!("could not listen on {url}"))?;
        return Ok(BoundSockets::Unix(listener));
    }
    let (Some(host), Some(port)) = (url.host_str(), url.port_or_known_default()) else {
        bail!("{url} has no host and port to listen on");
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let addresses = (host, port).to_socket_addrs();
    let addresses = addresses.with_context(|| format!("could not find the address of {url}"))?;
    // Use one address, as Go's net.Listen does: the first IPv4 address, if there is one.
    let address = addresses
        .min_by_key(SocketAddr::is_ipv6)
        .with_context(|| format!("{url} has no address"))?;
    let listener = bind_tcp(address, options.reuse_port).with_context(|| {
        format!("could not listen on {url}; is another server running on that port?")
    })?;
    Ok(BoundSockets::Tcp(listener))
}

/// Binds an address. As with Go's `net.Listen`, both `0.0.0.0` and `[::]` listen on IPv4 and IPv6. On a machine without
/// IPv6, `0.0.0.0` listens on IPv4 only.
pub(crate) fn bind_tcp(mut address: SocketAddr, reuse_port: bool) -> std::io::Result<TcpListener> {
    if let ip @ IpAddr::V4(_) = address.ip().to_canonical() {
        // It may be an IPv4-mapped IPv6 address.
        address.set_ip(ip);
    }
    if address.ip().is_unspecified() {
        let both = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
        let bound = bind_one(both, reuse_port);
        let missing = |error: &std::io::Error| {
            let code = error.raw_os_error().map(Errno::from_raw_os_error);
            matches!(code, Some(Errno::AFNOSUPPORT | Errno::ADDRNOTAVAIL))
        };
        if address.is_ipv6() || !bound.as_ref().is_err_and(missing) {
            return bound;
        }
    }
    bind_one(address, reuse_port)
}

fn bind_one(address: SocketAddr, reuse_port: bool) -> std::io::Result<TcpListener> {
    use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    // Accepted connections inherit this from the listener.
    let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE);
    socket.set_tcp_keepalive(&keepalive.with_interval(TCP_KEEPALIVE))?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Serves a router on a bound socket until `stop` turns true, then drains open requests briefly. `name` is the kind of
/// listener.
pub(crate) async fn serve(
    bound: BoundSockets,
    name: &'static str,
    tls_mode: TlsMode,
    router: Router,
    options: Options,
    stop: watch::Receiver<bool>,
) {
    let connections = Connections {
        name,
        tls_mode,
        http: Http {
            server: server(options),
            router,
            pings: options.pings,
            counted: options.counted,
            stop: stop.clone(),
        },
        names_local: options.names_local,
        write_timeout: options.write_timeout,
        graceful: GracefulShutdown::new(),
        connection_limit: Arc::clone(match name {
            CLIENT => &CONNECTION_LIMITS[0],
            PEER => &CONNECTION_LIMITS[1],
            _ => &CONNECTION_LIMITS[2],
        }),
    };
    connections.accept(bound, stop).await;
}

fn server(options: Options) -> auto::Builder<TokioExecutor> {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http1()
        .timer(TokioTimer::new())
        // This timeout would also close idle connections. `ConnectionTracker::wait_stalled` does not.
        .header_read_timeout(None);
    server
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(options.max_concurrent_streams)
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .keep_alive_interval(Some(options.keepalive_interval))
        .keep_alive_timeout(options.keepalive_timeout);
    server
}

/// The connections of one listener.
struct Connections {
    name: &'static str,
    tls_mode: TlsMode,
    http: Http,
    names_local: bool,
    write_timeout: Option<Duration>,
    graceful: GracefulShutdown,
    connection_limit: Arc<Semaphore>,
}

impl Connections {
    async fn accept(self, listener: BoundSockets, mut stop: watch::Receiver<bool>) {
        loop {
            let Ok(permit) = Arc::clone(&self.connection_limit).acquire_owned().await else {
                break;
            };
            tokio::select! {
                () = wait_for_stop(&mut stop) => break,
                accepted = accept(&listener, self.write_timeout) => match accepted {
                    Ok((stream, remote)) => self.serve(stream, remote, permit),
                    Err(error) => {
                        warn!(%error, "could not accept a connection");
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                    }
                },
            }
        }
        drop(listener);
        // Endless streams, such as watches, are cut off after this timeout.
        let _ = timeout(DRAIN_TIMEOUT, self.graceful.shutdown()).await;
    }

    fn serve(&self, stream: Plain, remote: Option<SocketAddr>, permit: OwnedSemaphorePermit) {
        let local = self.names_local.then(|| local_of(&stream)).flatten();
        let peer = Peer::plain(remote, local);
        let tracker = self.http.track_connection();
        let connection = Connection {
            http: self.http.clone(),
            watcher: self.graceful.watcher(),
            permit,
            tracker: Arc::clone(&tracker),
            is_client: self.name == CLIENT,
        };
        let (acceptor, both) = match &self.tls_mode {
            TlsMode::Plain => {
                let served = connection.serve(Either::Left(stream), peer);
                tracker.set_task(tokio::spawn(served).abort_handle());
                return;
            }
            TlsMode::Tls(acceptor) => (acceptor.clone(), false),
            TlsMode::Both(acceptor) => (acceptor.clone(), true),
        };
        let name = self.name;
        // Do the handshake in the connection's task, so that it does not block the accept loop.
        let task = tokio::spawn(async move {
            if both && !begins_with_tls(&stream).await {
                connection.serve(Either::Left(stream), peer).await;
                return;
            }
            match acceptor
                .accept(stream, remote.map(|remote| remote.ip()))
                .await
            {
                Ok(stream) => {
                    let user = acceptor.user_of(&stream);
                    let user = user.map(|user| CommonName(user.into()));
                    let stream = Either::Right(Box::new(stream));
                    let peer = Peer {
                        secured: true,
                        user,
                        ..peer
                    };
                    connection.serve(stream, peer).await;
                }
                Err(rejected) => log_rejected(name, remote, &rejected),
            }
        });
        tracker.set_task(task.abort_handle());
    }
}

/// How connections are served.
#[derive(Clone)]
struct Http {
    server: auto::Builder<TokioExecutor>,
    router: Router,
    pings: Option<Rule>,
    counted: bool,
    stop: watch::Receiver<bool>,
}

impl Http {
    /// Creates the tracking state of a connection, and registers it with the memory budgets.
    fn track_connection(&self) -> Arc<ConnectionTracker> {
        let tracker = Arc::new(ConnectionTracker::default());
        if self.counted {
            RESPONSES.open(&tracker);
            LARGE_RESPONSES.open(&tracker);
        }
        tracker
    }
}

/// A connection that was accepted.
struct Connection {
    http: Http,
    watcher: Watcher,
    permit: OwnedSemaphorePermit,
    tracker: Arc<ConnectionTracker>,
    is_client: bool,
}

impl Connection {
    async fn serve(mut self, mut stream: Stream, peer: Peer) {
        let opening = tokio::select! {
            biased;
            opening = read_opening(&mut stream) => opening,
            () = wait_for_stop(&mut self.http.stop) => return,
        };
        let opening = match opening {
            Ok(opening) => opening,
            Err(error) => {
                debug!(%error, ?peer, "a connection closed before its HTTP version was known");
                return;
            }
        };
        let _open = self.is_client.then(|| ConnectionGuard::new(peer.secured));
        let is_http2 = opening[..] == *PREFACE;
        let rule = self.http.pings.filter(|rule| {
            let holds = rule.with_tls || !peer.secured;
            is_http2 && holds
        });
        let tracker = Arc::clone(&self.tracker);
        let pings = rule.map(|rule| Pings::new(rule.min_interval, Arc::clone(&tracker)));
        let (stream, writer) = coalesce::split_stream(stream, opening, Arc::clone(&tracker), pings);
        let Http {
            router, counted, ..
        } = self.http;
        let service = service_fn(move |mut request: Request<Incoming>| {
            peer.put_into(request.extensions_mut());
            let call = self.tracker.call();
            let answer = router.clone().oneshot(request);
            async move {
                let answer = answer.await?;
                Ok::<_, Infallible>(answer.map(|body| CountedBody {
                    body,
                    call,
                    counted,
                }))
            }
        });
        let connection = self
            .http
            .server
            .serve_connection_with_upgrades(TokioIo::new(stream), service)
            .into_owned();
        let stalled = async {
            if is_http2 {
                std::future::pending().await
            } else {
                tracker.wait_stalled(HEADER_TIMEOUT).await
            }
        };
        tokio::select! {
            ended = writer.serve(self.watcher.watch(connection)) => if let Err(error) = ended {
                debug!(%error, "a connection ended");
            },
            () = stalled => debug!("closed a connection with an incomplete request"),
        }
        drop(self.permit);
    }
}

/// Reads until it is clear whether the client uses HTTP/2.
async fn read_opening(stream: &mut Stream) -> std::io::Result<Bytes> {
    let mut read = [0; PREFACE.len()];
    let mut length = 0;
    while length < read.len() && read[..length] == PREFACE[..length] {
        let more = stream.read(&mut read[length..]);
        let more = match length {
            0 => more.await?,
            _ => timeout(HEADER_TIMEOUT, more).await??,
        };
        if more == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        length += more;
    }
    Ok(Bytes::copy_from_slice(&read[..length]))
}

/// The other end of a connection.
#[derive(Clone, Debug)]
struct Peer {
    /// `None` for a unix socket.
    remote: Option<SocketAddr>,
    /// The local address, if spans need it.
    local: Option<Local>,
    /// Whether the connection uses TLS.
    secured: bool,
    /// The user in the client certificate, if certificates authenticate users.
    user: Option<CommonName>,
}

impl Peer {
    fn plain(remote: Option<SocketAddr>, local: Option<Local>) -> Self {
        Self {
            remote,
            local,
            secured: false,
            user: None,
        }
    }

    fn put_into(&self, extensions: &mut Extensions) {
        if let Some(remote) = self.remote {
            extensions.insert(Remote(remote));
        }
        if let Some(local) = &self.local {
            extensions.insert(local.clone());
        }
        if self.secured {
            extensions.insert(OverTls);
        }
        if let Some(user) = &self.user {
            extensions.insert(user.clone());
        }
    }
}

/// The local address of a connection.
fn local_of(stream: &Plain) -> Option<Local> {
    match stream {
        Either::Left(stream) => stream.local_addr().ok().map(Local::from),
        Either::Right(stream) => {
            let address = stream.local_addr().ok()?;
            address.as_pathname().map(Local::from)
        }
    }
}

/// Waits until the server is stopped or the sender is dropped.
async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Whether a connection begins with a TLS handshake, on a port that accepts both. Unix sockets never accept both.
async fn begins_with_tls(stream: &Plain) -> bool {
    let Either::Left(stream) = stream else {
        return true;
    };
    let mut first = [0];
    let peeked = timeout(HEADER_TIMEOUT, stream.peek(&mut first)).await;
    matches!(peeked, Ok(Ok(1..))) && first[0] == TLS_HANDSHAKE
}

/// Logs a failed handshake with etcd's message.
fn log_rejected(name: &str, remote: Option<SocketAddr>, rejected: &Rejected) {
    // etcd has no separate message for metrics ports.
    let name = if name == PEER { PEER } else { CLIENT };
    let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
    let mut settings = json!({ "server-name": rejected.server_name });
    if let Some(certificate) = &rejected.certificate {
        settings["ip-addresses"] = json!(certificate.addresses());
        settings["dns-names"] = json!(certificate.hosts());
    }
    // Probes that only connect are not worth a warning.
    if rejected.reason == Reason::Left {
        debug!("remote-addr" = remote, %settings, error = %rejected, "rejected connection on {name} endpoint");
    } else {
        warn!("remote-addr" = remote, %settings, error = %rejected, "rejected connection on {name} endpoint");
    }
}

/// An accepted socket.
type Plain = Either<TcpStream, UnixStream>;
/// The stream below HTTP. The TLS variant is boxed, so that plain connections stay small.
type Stream = Either<Plain, Box<TlsStream<Plain>>>;

async fn accept(
    listener: &BoundSockets,
    write_timeout: Option<Duration>,
) -> std::io::Result<(Plain, Option<SocketAddr>)> {
    match listener {
        BoundSockets::Tcp(listener) => {
            let (stream, remote) = listener.accept().await?;
            stream.set_nodelay(true)?;
            if write_timeout.is_some() {
                // The kernel enforces it, even while the other side's receive window is closed.
                socket2::SockRef::from(&stream).set_tcp_user_timeout(write_timeout)?;
            }
            // A dual-stack listener reports IPv4 clients as IPv4-mapped IPv6 addresses.
            let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
            Ok((Either::Left(stream), Some(remote)))
        }
        BoundSockets::Unix(listener) => Ok((Either::Right(listener.accept().await?.0), None)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use axum::{body::Body, routing::get};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        sync::mpsc,
    };

    use super::*;

    /// More than the buffers of both sides.
    const PIECE: usize = 1 << 20;

    #[tokio::test]
    async fn a_client_that_does_not_read_is_disconnected_after_the_write_timeout() {
        let options = Options {
            max_concurrent_streams: 10,
            keepalive_interval: Duration::from_secs(7200),
            keepalive_timeout: Duration::from_secs(20),
            reuse_port: false,
            names_local: false,
            write_timeout: Some(Duration::from_secs(1)),
            pings: None,
            counted: true,
        };
        let bound = bind(&"http://127.0.0.1:0".parse().unwrap(), options).unwrap();
        let BoundSockets::Tcp(listener) = &bound else {
            panic!("no port")
        };
        let address = listener.local_addr().unwrap();
        // The channel closes when the connection drops the body.
        let (alive, mut ended) = mpsc::channel::<()>(1);
        let endless = move || {
            let alive = alive.clone();
            let pieces = tokio_stream::iter(std::iter::repeat_with(move || {
                let _of = &alive;
                Ok::<_, Infallible>(Bytes::from(vec![0; PIECE]))
            }));
            async move { Body::from_stream(pieces) }
        };
        let router = Router::new().route("/", get(endless));
        let (stop, stopped) = watch::channel(false);
        let server = serve(bound, "test", TlsMode::Plain, router, options, stopped);
        let server = tokio::spawn(server);
        let mut client = TcpStream::connect(address).await.unwrap();
        client
            .write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            .await
            .unwrap();
        let mut first = [0; 1];
        client.read_exact(&mut first).await.unwrap();
        // The route itself holds one sender; the body's goes with the connection.
        stop.send(true).unwrap();
        server.await.unwrap();
        let ended = timeout(Duration::from_secs(60), ended.recv()).await;
        assert_eq!(ended.unwrap(), None);
        drop(client);
    }
}
