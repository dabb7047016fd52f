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
use api::{CommonName, Remote, Secured};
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
    answers::Answered,
    coalesce, files,
    pings::{PREFACE, Pings, Rule},
    room::{ANSWERS, LONG_ANSWERS, Line},
};

/// What the listeners for clients are called.
pub(crate) const CLIENT: &str = "client";
/// What those for other members are called.
pub(crate) const PEER: &str = "peer";
/// Connections of one kind that are served at once; more wait to be accepted.
const MAX_CONNECTIONS: usize = 20_000;
/// Streams that a client may reset before they are served. Go clients cancel often.
const PENDING_RESETS: usize = 1024;
/// Bytes that a client may send ahead on one stream: more than the largest request.
const STREAM_WINDOW: u32 = 2 << 20;
/// Bytes that it may send ahead on all streams of a connection.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The first byte of a TLS connection: the record type of a handshake. No HTTP begins so.
const TLS_HANDSHAKE: u8 = 0x16;
/// How long the headers of an HTTP/1 request may take, or twice that, and the first byte where a port
/// takes both plain connections and TLS. Idle connections stay, as in etcd: clients keep some for their
/// next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// When the system asks whether the other side of an idle connection is still there, and how often, as
/// in etcd.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// After how long without a frame Go's gRPC server asks a client whether it lives, and how long that
/// has to answer, when nothing else is said.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(2 * 60 * 60), Duration::from_secs(20));
/// How long open requests may go on after the server was told to stop.
const DRAIN: Duration = Duration::from_millis(500);
/// Pending connections that the system holds.
const BACKLOG: i32 = 1024;
/// After a failed accept, as for want of file descriptors, the loop rests so long.
const ACCEPT_REST: Duration = Duration::from_millis(50);

/// Room for connections of clients, of other members, and of all who ask for metrics and health: each
/// kind has files of its own, so that clients in any number keep out neither members nor probes.
static ROOM: LazyLock<[Arc<Semaphore>; 3]> = LazyLock::new(|| {
    let eighth = files::for_connections() / 8;
    [6 * eighth, eighth, eighth]
        .map(|files| Arc::new(Semaphore::new(files.clamp(1, MAX_CONNECTIONS))))
});

/// Connections that clients have open, without TLS and with it: who changes a cluster from one to the
/// other wants to know who is left.
static CLIENTS: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// How many connections clients have open, with TLS or without.
pub(crate) fn clients(secured: bool) -> u64 {
    CLIENTS[usize::from(secured)].load(Relaxed)
}

/// A connection of [`CLIENTS`], until it is dropped.
struct Open(&'static AtomicU64);

impl Open {
    fn new(secured: bool) -> Self {
        let count = &CLIENTS[usize::from(secured)];
        count.fetch_add(1, Relaxed);
        Self(count)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// How connections are kept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    /// Streams of one connection, at most.
    pub max_concurrent_streams: u32,
    /// After so long without a frame the client is asked whether it lives.
    pub keepalive_interval: Duration,
    /// How long it has to answer.
    pub keepalive_timeout: Duration,
    /// Whether other processes may listen on the port too.
    pub reuse_port: bool,
    /// Whether requests say which address they came to: only spans want to know.
    pub names_local: bool,
    /// A connection whose other side takes nothing of what is sent for so long ends.
    pub write_timeout: Option<Duration>,
    /// How often clients may ask whether the connection lives; `None` is as often as they like.
    pub pings: Option<Rule>,
    /// Whether long answers take of the room that there is for them.
    pub counted: bool,
}

impl Options {
    /// Those of a port that serves only short pages.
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

    /// Those of ports for clients and for metrics, but for the rule for pings.
    pub fn of(config: &Config) -> Self {
        // As in etcd either of the two turns the flags off, and Go's defaults hold.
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
pub(crate) enum Bound {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// What a listener speaks below HTTP.
#[derive(Clone, Debug)]
pub(crate) enum Cover {
    /// Nothing.
    Plain,
    /// TLS.
    Tls(Acceptor),
    /// Both: the first byte of a connection tells.
    Both(Acceptor),
}

/// Binds what a URL names.
pub(crate) fn bind(url: &Url, options: Options) -> anyhow::Result<Bound> {
    if let Some(path) = url.socket_path() {
        // A socket left behind by a process that is gone.
        let _ = std::fs::remove_file(&path);
        let listener =
            UnixListener::bind(path).with_context(|| format!("could not listen on {url}"))?;
        return Ok(Bound::Unix(listener));
    }
    let (Some(host), Some(port)) = (url.host_str(), url.port_or_known_default()) else {
        bail!("{url} has no host and port to listen on");
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let addresses = (host, port).to_socket_addrs();
    let addresses = addresses.with_context(|| format!("could not find the address of {url}"))?;
    // One address, as Go's net.Listen takes it: the first of IPv4, if there is one.
    let address = addresses
        .min_by_key(SocketAddr::is_ipv6)
        .with_context(|| format!("{url} has no address"))?;
    let listener = bind_tcp(address, options.reuse_port).with_context(|| {
        format!("could not listen on {url}; is another server running on that port?")
    })?;
    Ok(Bound::Tcp(listener))
}

/// Binds an address. All addresses of the machine are those of IPv6, too, whichever way they are
/// written, as with Go's `net.Listen`; of IPv4 alone where the machine knows no other.
pub(crate) fn bind_tcp(mut address: SocketAddr, reuse_port: bool) -> std::io::Result<TcpListener> {
    if let ip @ IpAddr::V4(_) = address.ip().to_canonical() {
        // It may be written as one of IPv6.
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
    // Accepted connections have it from their listener.
    let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE);
    socket.set_tcp_keepalive(&keepalive.with_interval(TCP_KEEPALIVE))?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Serves a router on a bound socket until `stop` turns true; then open requests get a short while.
/// `name` says whose socket it is.
pub(crate) async fn serve(
    bound: Bound,
    name: &'static str,
    cover: Cover,
    router: Router,
    options: Options,
    stop: watch::Receiver<bool>,
) {
    let connections = Connections {
        name,
        cover,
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
        room: Arc::clone(match name {
            CLIENT => &ROOM[0],
            PEER => &ROOM[1],
            _ => &ROOM[2],
        }),
    };
    connections.accept(bound, stop).await;
}

fn server(options: Options) -> auto::Builder<TokioExecutor> {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http1()
        .timer(TokioTimer::new())
        // It would hold for idle connections too; `Line::stalled` does not.
        .header_read_timeout(None);
    server
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(options.max_concurrent_streams)
        .max_pending_accept_reset_streams(PENDING_RESETS)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .keep_alive_interval(Some(options.keepalive_interval))
        .keep_alive_timeout(options.keepalive_timeout);
    server
}

/// The connections of one listener.
struct Connections {
    name: &'static str,
    cover: Cover,
    http: Http,
    names_local: bool,
    write_timeout: Option<Duration>,
    graceful: GracefulShutdown,
    room: Arc<Semaphore>,
}

impl Connections {
    async fn accept(self, listener: Bound, mut stop: watch::Receiver<bool>) {
        loop {
            let Ok(permit) = Arc::clone(&self.room).acquire_owned().await else {
                break;
            };
            tokio::select! {
                () = stopped(&mut stop) => break,
                accepted = accept(&listener, self.write_timeout) => match accepted {
                    Ok((stream, remote)) => self.serve(stream, remote, permit),
                    Err(error) => {
                        warn!(%error, "could not accept a connection");
                        tokio::time::sleep(ACCEPT_REST).await;
                    }
                },
            }
        }
        drop(listener);
        // Streams that never end, as watches, are cut off after this while.
        let _ = timeout(DRAIN, self.graceful.shutdown()).await;
    }

    fn serve(&self, stream: Plain, remote: Option<SocketAddr>, permit: OwnedSemaphorePermit) {
        let local = self.names_local.then(|| local_of(&stream)).flatten();
        let peer = Peer::plain(remote, local);
        let line = self.http.line();
        let connection = Connection {
            http: self.http.clone(),
            watcher: self.graceful.watcher(),
            permit,
            line: Arc::clone(&line),
            is_client: self.name == CLIENT,
        };
        let (acceptor, both) = match &self.cover {
            Cover::Plain => {
                let served = connection.serve(Either::Left(stream), peer);
                line.served_by(tokio::spawn(served).abort_handle());
                return;
            }
            Cover::Tls(acceptor) => (acceptor.clone(), false),
            Cover::Both(acceptor) => (acceptor.clone(), true),
        };
        let name = self.name;
        // The handshake is made here, so that nobody else waits for it.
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
        line.served_by(task.abort_handle());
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
    /// A new connection, known to who waits for the room that its answers take.
    fn line(&self) -> Arc<Line> {
        let line = Arc::new(Line::default());
        if self.counted {
            ANSWERS.open(&line);
            LONG_ANSWERS.open(&line);
        }
        line
    }
}

/// A connection that was accepted.
struct Connection {
    http: Http,
    watcher: Watcher,
    permit: OwnedSemaphorePermit,
    line: Arc<Line>,
    is_client: bool,
}

impl Connection {
    async fn serve(mut self, mut stream: Stream, peer: Peer) {
        let opening = tokio::select! {
            biased;
            opening = opening(&mut stream) => opening,
            () = stopped(&mut self.http.stop) => return,
        };
        let opening = match opening {
            Ok(opening) => opening,
            Err(error) => {
                debug!(%error, ?peer, "a connection ended before it said what it speaks");
                return;
            }
        };
        let _open = self.is_client.then(|| Open::new(peer.secured));
        let is_http2 = opening[..] == *PREFACE;
        let rule = self.http.pings.filter(|rule| {
            let holds = rule.with_tls || !peer.secured;
            is_http2 && holds
        });
        let line = Arc::clone(&self.line);
        let pings = rule.map(|rule| Pings::new(rule.least, Arc::clone(&line)));
        let (stream, writer) = coalesce::gather(stream, opening, Arc::clone(&line), pings);
        let Http {
            router, counted, ..
        } = self.http;
        let service = service_fn(move |mut request: Request<Incoming>| {
            peer.put_into(request.extensions_mut());
            let call = self.line.call();
            let answer = router.clone().oneshot(request);
            async move {
                let answer = answer.await?;
                Ok::<_, Infallible>(answer.map(|body| Answered {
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
                line.stalled(HEADER_TIMEOUT).await
            }
        };
        tokio::select! {
            ended = writer.serve(self.watcher.watch(connection)) => if let Err(error) = ended {
                debug!(%error, "a connection ended");
            },
            () = stalled => debug!("left a connection whose request does not go on"),
        }
        drop(self.permit);
    }
}

/// Reads until it is clear whether a client speaks HTTP/2.
async fn opening(stream: &mut Stream) -> std::io::Result<Bytes> {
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

/// Who is at the other end of a connection.
#[derive(Clone, Debug)]
struct Peer {
    /// `None` of a unix socket.
    remote: Option<SocketAddr>,
    /// Where it connected to, if anybody wants to know.
    local: Option<Local>,
    /// Whether it speaks TLS.
    secured: bool,
    /// Whom its certificate names, if certificates name users.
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
            extensions.insert(Secured);
        }
        if let Some(user) = &self.user {
            extensions.insert(user.clone());
        }
    }
}

/// The address that a connection came to.
fn local_of(stream: &Plain) -> Option<Local> {
    match stream {
        Either::Left(stream) => stream.local_addr().ok().map(Local::from),
        Either::Right(stream) => {
            let address = stream.local_addr().ok()?;
            address.as_pathname().map(Local::from)
        }
    }
}

/// Waits until the server is told to stop, or its owner is gone.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Whether TLS begins, on a port that takes both. Unix sockets are never both.
async fn begins_with_tls(stream: &Plain) -> bool {
    let Either::Left(stream) = stream else {
        return true;
    };
    let mut first = [0];
    let peeked = timeout(HEADER_TIMEOUT, stream.peek(&mut first)).await;
    matches!(peeked, Ok(Ok(1..))) && first[0] == TLS_HANDSHAKE
}

/// Logs in etcd's words that a handshake failed.
fn log_rejected(name: &str, remote: Option<SocketAddr>, rejected: &Rejected) {
    // etcd has no words of its own for ports that show metrics.
    let name = if name == PEER { PEER } else { CLIENT };
    let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
    let mut settings = json!({ "server-name": rejected.server_name });
    if let Some(certificate) = &rejected.certificate {
        settings["ip-addresses"] = json!(certificate.addresses());
        settings["dns-names"] = json!(certificate.hosts());
    }
    // Probes that only connect are no news.
    if rejected.reason == Reason::Left {
        debug!("remote-addr" = remote, %settings, error = %rejected, "rejected connection on {name} endpoint");
    } else {
        warn!("remote-addr" = remote, %settings, error = %rejected, "rejected connection on {name} endpoint");
    }
}

/// What was accepted.
type Plain = Either<TcpStream, UnixStream>;
/// What HTTP is spoken on. Boxed where it is large, so that plain connections stay small.
type Stream = Either<Plain, Box<TlsStream<Plain>>>;

async fn accept(
    listener: &Bound,
    write_timeout: Option<Duration>,
) -> std::io::Result<(Plain, Option<SocketAddr>)> {
    match listener {
        Bound::Tcp(listener) => {
            let (stream, remote) = listener.accept().await?;
            stream.set_nodelay(true)?;
            if write_timeout.is_some() {
                // The system looks at it, also while the other side's window is closed.
                socket2::SockRef::from(&stream).set_tcp_user_timeout(write_timeout)?;
            }
            // Of a listener for both kinds of addresses one of IPv4 comes in the form of IPv6.
            let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
            Ok((Either::Left(stream), Some(remote)))
        }
        Bound::Unix(listener) => Ok((Either::Right(listener.accept().await?.0), None)),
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
    async fn who_takes_nothing_is_left_after_the_write_timeout() {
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
        let Bound::Tcp(listener) = &bound else {
            panic!("no port")
        };
        let address = listener.local_addr().unwrap();
        // Ends with the body, whose connection drops it.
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
        let server = serve(bound, "test", Cover::Plain, router, options, stopped);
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
