//! The listeners of a server.
//!
//! Owns: sockets, the accept loop, and the endpoints that describe the process itself. One port serves HTTP/1.1
//! (through hyper) and HTTP/2 (through the crate `http2`), over TCP or a unix socket, plain or with TLS.
//!
//! Must never know: the store behind its routes.
//!
//! Start reading in `serve`.

pub mod certificates;
pub mod clients;
mod http1;
pub mod http2_debug;
mod options;
pub mod pprof;
mod secure;
mod service;
mod socket;

use std::{
    net::SocketAddr,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use api::CommonName;
use bytes::Bytes;
use http2::PREFACE;
use process::files;
use serde_json::json;
use tls::{Acceptor, Reason, Rejected};
use tokio::{
    io::AsyncReadExt,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::timeout,
};
use tokio_util::{
    either::Either,
    task::{AbortOnDropHandle, TaskTracker},
};
use tracing::{debug, warn};

use self::{
    clients::ClientRegistration,
    secure::SecureStream,
    service::{Peer, Service},
    socket::RawSocket,
};
pub use self::{
    options::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, Options, PingRule},
    service::Routes,
    socket::{BoundSockets, bind, bind_tcp},
};

/// The name of client listeners.
pub const CLIENT: &str = "client";
/// The name of peer listeners.
pub const PEER: &str = "peer";
/// Peers and probes each get this part of the connections that the limit of open files allows.
const CONNECTIONS_PER_RESERVED_ONE: usize = 64;
/// They get at least this many, or an eighth of all if that is less.
const MIN_RESERVED_CONNECTIONS: usize = 64;
/// The first byte of a TLS connection: the record type of a handshake. No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// Timeout for the headers of an HTTP/1 request. It is checked once per period, so it may take twice as long to fire.
/// It also limits the wait for the first byte on a port that accepts both plain and TLS connections. Idle connections
/// stay open, as in etcd, because clients keep them for later requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long open requests may continue during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// How often a connection that waits for its place asks the budget again to make room.
const MAKE_ROOM_INTERVAL: Duration = Duration::from_millis(250);

/// Connection limits for clients, for peers, and for metrics and health. Each kind has its own share of file
/// descriptors, so clients cannot lock out peers or probes.
static CONNECTION_LIMITS: LazyLock<ConnectionLimits> = LazyLock::new(|| {
    let semaphore = |connections: usize| Arc::new(Semaphore::new(connections));
    ConnectionLimits {
        clients: semaphore(max_clients()),
        peers: semaphore(reserved_connections()),
        metrics_and_health: semaphore(reserved_connections()),
    }
});

fn max_connections() -> usize {
    files::descriptors_for_connections().clamp(8, Semaphore::MAX_PERMITS)
}

fn reserved_connections() -> usize {
    let all = max_connections();
    (all / CONNECTIONS_PER_RESERVED_ONE).max(MIN_RESERVED_CONNECTIONS.min(all / 8))
}

/// How many connections of clients the limit of open files allows. Further ones wait to be accepted, unless the budget
/// finds idle ones of a client that has too many.
pub fn max_clients() -> usize {
    max_connections() - 2 * reserved_connections()
}

struct ConnectionLimits {
    clients: Arc<Semaphore>,
    peers: Arc<Semaphore>,
    metrics_and_health: Arc<Semaphore>,
}

/// Open client connections, without and with TLS. During a TLS migration, this shows whether clients still use the old
/// mode.
static CLIENT_CONNECTIONS: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// The number of open client connections that use TLS, or with `uses_tls` false of those that do not.
pub fn count_clients(uses_tls: bool) -> u64 {
    CLIENT_CONNECTIONS[usize::from(uses_tls)].load(Relaxed)
}

/// Counts a connection in [`CLIENT_CONNECTIONS`] until it is dropped.
struct ClientConnectionCount(&'static AtomicU64);

impl ClientConnectionCount {
    fn new(uses_tls: bool) -> Self {
        let count = &CLIENT_CONNECTIONS[usize::from(uses_tls)];
        count.fetch_add(1, Relaxed);
        Self(count)
    }
}

impl Drop for ClientConnectionCount {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Whether a listener uses TLS.
#[derive(Clone, Debug)]
pub enum TlsMode {
    /// No TLS.
    Plain,
    /// TLS.
    Tls(Acceptor),
    /// Both. The first byte of a connection decides.
    Both(Acceptor),
}

/// The stream below HTTP. The TLS variant is boxed, so that plain connections stay small.
type Stream = Either<RawSocket, Box<SecureStream>>;

/// Serves routes on a bound socket until `stop` turns true, then drains open requests briefly. `kind` is [`CLIENT`],
/// [`PEER`], or any other label for a port that serves metrics or health.
pub async fn serve(
    sockets: BoundSockets,
    kind: &'static str,
    tls_mode: TlsMode,
    routes: impl Into<Routes>,
    options: Options,
    mut stop: watch::Receiver<bool>,
) {
    let listener = Arc::new(Listener {
        kind,
        tls_mode,
        routes: routes.into(),
        options,
        stop: stop.clone(),
    });
    let limit = match kind {
        CLIENT => &CONNECTION_LIMITS.clients,
        PEER => &CONNECTION_LIMITS.peers,
        _ => &CONNECTION_LIMITS.metrics_and_health,
    };

    let connections = TaskTracker::new();
    loop {
        let accept = async {
            let accepted = socket::accept(&sockets, options.write_timeout).await?;
            std::io::Result::Ok((accepted, listener.wait_for_place(limit).await))
        };
        tokio::select! {
            () = wait_for_stop(&mut stop) => break,
            accepted = accept => match accepted {
                Ok(((stream, remote), permit)) => listener.spawn(&connections, stream, remote, permit),
                Err(error) => {
                    warn!(%error, "could not accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            },
        }
    }

    drop(sockets);
    connections.close();
    // Endless streams, such as watches, are cut off after this timeout.
    let _ = timeout(DRAIN_TIMEOUT, connections.wait()).await;
}

/// What the connections of one listener share.
struct Listener {
    kind: &'static str,
    tls_mode: TlsMode,
    routes: Routes,
    options: Options,
    stop: watch::Receiver<bool>,
}

impl Listener {
    /// Waits until the limit and the memory allow one more connection.
    async fn wait_for_place(&self, limit: &Arc<Semaphore>) -> OwnedSemaphorePermit {
        loop {
            if let Some(budget) = &self.routes.budget {
                let has_memory = budget.has_memory_for_connection();
                if !has_memory || limit.available_permits() == 0 {
                    budget.make_room_for_connection();
                }
                if !has_memory {
                    tokio::time::sleep(MAKE_ROOM_INTERVAL).await;
                    continue;
                }
            }
            // The semaphore is never closed.
            if let Ok(Ok(permit)) =
                timeout(MAKE_ROOM_INTERVAL, Arc::clone(limit).acquire_owned()).await
            {
                return permit;
            }
        }
    }

    /// Serves an accepted connection in a new task, which holds `permit` until the connection ends.
    fn spawn(
        self: &Arc<Self>,
        connections: &TaskTracker,
        stream: RawSocket,
        remote: Option<SocketAddr>,
        permit: OwnedSemaphorePermit,
    ) {
        if self.kind == PEER {
            socket::retransmit_sooner(&stream);
        }
        let local = if self.options.records_local_address {
            socket::local_address(&stream)
        } else {
            None
        };
        let service = Service::new(&self.routes, Peer::plain(remote, local));
        let listener = Arc::clone(self);
        let account = service.budget_account.clone();
        let must_close = account.as_ref().map(|account| account.must_close().clone());
        connections.spawn(budget::scheduled(account, async move {
            let served = std::pin::pin!(listener.serve(stream, service, permit));
            must_close
                .unwrap_or_default()
                .run_until_cancelled(served)
                .await;
        }));
    }

    async fn serve(&self, stream: RawSocket, mut service: Service, permit: OwnedSemaphorePermit) {
        let mut stop = self.stop.clone();
        let trust = match &self.tls_mode {
            TlsMode::Plain => None,
            TlsMode::Tls(acceptor) | TlsMode::Both(acceptor) => acceptor.watch_trust(),
        };
        let opened = tokio::select! {
            biased;
            // Box the future, so that the handshake's state is freed afterwards instead of enlarging the task.
            opened = Box::pin(self.negotiate(stream, &mut service.remote_end)) => opened,
            () = wait_for_stop(&mut stop) => None,
        };
        let Some((mut stream, first_bytes)) = opened else {
            return;
        };

        if let (Some(account), Some(CommonName(name))) =
            (&service.budget_account, &service.remote_end.user)
        {
            account.set_certificate_name(name);
        }
        let uses_tls = service.remote_end.secured;
        if let Some(account) = service.budget_account.as_ref().filter(|_| uses_tls) {
            account.count_tls();
        }
        let _counted_until_closed =
            (self.kind == CLIENT).then(|| ClientConnectionCount::new(uses_tls));
        // While a TLS client with a certificate is connected, `clients::router` lists it with its name and CA.
        let _registration = match &stream {
            Either::Right(stream) if self.kind == CLIENT => Acceptor::name_and_ca_of(&stream.tls)
                .map(|names| ClientRegistration::new(names, service.remote_end.remote)),
            _ => None,
        };

        if let (Either::Right(stream), Some(trust)) = (&mut stream, trust) {
            stream.end_with_trust(trust, &mut stop, service.remote_end.remote);
        }

        let result = if first_bytes == PREFACE {
            if let Some(delay) = service
                .visit
                .as_ref()
                .and_then(|visit| visit.handshake_delay())
            {
                Box::pin(tokio::time::sleep(delay)).await;
            }
            let evicted = service.visit.clone().map(api::eviction::Visit::end);
            // Wait for the stop signal in a separate task. Polling it here would take a lock shared by all.
            let stop_waiter = AbortOnDropHandle::new(tokio::spawn(async move {
                match evicted {
                    Some(evicted) => tokio::select! {
                        () = wait_for_stop(&mut stop) => {}
                        () = evicted => {}
                    },
                    None => wait_for_stop(&mut stop).await,
                }
            }));
            let stopped = async { _ = stop_waiter.await };
            http2::serve(stream, service, self.options.for_http2(uses_tls), stopped).await
        } else {
            Box::pin(http1::serve(
                stream,
                first_bytes,
                service,
                permit,
                wait_for_stop(&mut stop),
            ))
            .await
        };
        if let Err(error) = result {
            debug!(%error, "a connection ended");
        }
    }

    /// Does the TLS handshake, if there is one, and reads until the HTTP version is known.
    async fn negotiate(&self, stream: RawSocket, remote_end: &mut Peer) -> Option<(Stream, Bytes)> {
        let acceptor = match &self.tls_mode {
            TlsMode::Plain => None,
            TlsMode::Tls(acceptor) => Some(acceptor),
            TlsMode::Both(acceptor) => begins_with_tls(&stream).await.then_some(acceptor),
        };
        let mut stream = match acceptor {
            None => Either::Left(stream),
            Some(acceptor) => {
                let accepted = acceptor.accept(stream, remote_end.remote.map(|remote| remote.ip()));
                let log_rejection =
                    |rejected| log_rejected(self.kind, remote_end.remote, &rejected);
                let stream = accepted.await.map_err(log_rejection).ok()?;
                remote_end.secured = true;
                remote_end.user = acceptor
                    .user_of(&stream)
                    .map(|user| CommonName(user.into()));
                Either::Right(Box::new(SecureStream::new(stream)))
            }
        };

        match read_first_bytes(&mut stream).await {
            Ok(first_bytes) => Some((stream, first_bytes)),
            Err(error) => {
                debug!(%error, peer = ?remote_end, "a connection closed before its HTTP version was known");
                None
            }
        }
    }
}

/// Reads until the input either is the whole HTTP/2 preface or differs from it. Returns the bytes that were read.
async fn read_first_bytes(stream: &mut Stream) -> std::io::Result<Bytes> {
    let mut first_bytes = [0; PREFACE.len()];
    let mut length = 0;
    while length < first_bytes.len() && first_bytes[..length] == PREFACE[..length] {
        let read = stream.read(&mut first_bytes[length..]);
        // Clients may open connections for later use, so the first byte has no timeout. The following ones have.
        let count = match length {
            0 => read.await?,
            _ => timeout(HEADER_TIMEOUT, read).await??,
        };
        if count == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        length += count;
    }
    Ok(Bytes::copy_from_slice(&first_bytes[..length]))
}

/// Waits until the server is stopped or the sender is dropped.
async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Whether a connection begins with a TLS handshake, on a port that accepts both. A unix socket is not inspected, and
/// counts as TLS.
async fn begins_with_tls(stream: &RawSocket) -> bool {
    let Either::Left(tcp_stream) = stream else {
        return true;
    };
    let mut first = [0];
    let peeked = timeout(HEADER_TIMEOUT, tcp_stream.peek(&mut first)).await;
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
    if rejected.reason == Reason::Disconnected {
        debug!("remote-addr" = remote, %settings, error = %rejected, "rejected connection on {name} endpoint");
    } else {
        warn!("remote-addr" = remote, %settings, error = %rejected, "rejected connection on {name} endpoint");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::convert::Infallible;

    use axum::{Router, body::Body, routing::get};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
        sync::mpsc,
    };

    use super::*;

    /// A chunk size that exceeds the socket buffers of both client and server.
    const CHUNK_BYTES: usize = 1 << 20;

    #[tokio::test]
    async fn write_timeout_disconnects_stalled_client() {
        let options = Options {
            max_concurrent_streams: 10,
            keepalive_interval: KEEPALIVE_INTERVAL,
            keepalive_timeout: KEEPALIVE_TIMEOUT,
            reuse_port: false,
            records_local_address: false,
            write_timeout: Some(Duration::from_secs(1)),
            pings: None,
        };
        let sockets = bind(&"http://127.0.0.1:0".parse().unwrap(), options).unwrap();
        let BoundSockets::Tcp(listener) = &sockets else {
            panic!("no port")
        };
        let address = listener.local_addr().unwrap();

        // The route and each response body hold a sender. The channel closes when all of them are dropped.
        let (body_alive, mut body_dropped) = mpsc::channel::<()>(1);
        let endless_response = move || {
            let body_alive = body_alive.clone();
            let chunks = tokio_stream::iter(std::iter::repeat_with(move || {
                // Move the sender into the body's stream.
                let _held = &body_alive;
                Ok::<_, Infallible>(Bytes::from(vec![0; CHUNK_BYTES]))
            }));
            async move { Body::from_stream(chunks) }
        };
        let router = Router::new().route("/", get(endless_response));
        let (stop, stopped) = watch::channel(false);
        let server = serve(sockets, "test", TlsMode::Plain, router, options, stopped);
        let server = tokio::spawn(server);

        // The client reads one byte of an endless response, and no more.
        let mut client = TcpStream::connect(address).await.unwrap();
        client
            .write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            .await
            .unwrap();
        let mut first_byte = [0; 1];
        client.read_exact(&mut first_byte).await.unwrap();

        // Stopping the server drops the route's sender. The body's is dropped when the write timeout closes the socket.
        stop.send(true).unwrap();
        server.await.unwrap();
        let body_dropped = timeout(Duration::from_secs(60), body_dropped.recv()).await;
        assert_eq!(body_dropped.unwrap(), None);
        drop(client);
    }
}
