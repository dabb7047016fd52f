//! The listeners of a server.
//!
//! Owns: sockets and the accept loop: HTTP/1.1 and HTTP/2 on one port, over TCP or a unix socket, plain or with TLS.
//! hyper serves HTTP/1.1, and the crate `http2` the other. Also the endpoints that describe the process itself.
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
use tls::{Acceptor, Reason, Rejected, TlsStream};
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
    service::{Peer, Service},
    socket::Plain,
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
/// Maximum number of connections of one kind. Further ones wait to be accepted.
const MAX_CONNECTIONS: usize = 20_000;
/// The first byte of a TLS connection: the record type of a handshake. No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// Timeout for the headers of an HTTP/1 request. It fires after one to two of these periods. It also limits the wait
/// for the first byte on a port that accepts both plain and TLS connections. Idle connections stay open, as in etcd,
/// because clients keep them for later requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long open requests may continue during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Connection limits for clients, for peers, and for metrics and health. Each kind has its own share of file
/// descriptors, so clients cannot lock out peers or probes.
static CONNECTION_LIMITS: LazyLock<ConnectionLimits> = LazyLock::new(|| {
    let eighth = files::for_connections() / 8;
    let limit = |files: usize| Arc::new(Semaphore::new(files.clamp(1, MAX_CONNECTIONS)));
    ConnectionLimits {
        clients: limit(6 * eighth),
        peers: limit(eighth),
        others: limit(eighth),
    }
});

struct ConnectionLimits {
    clients: Arc<Semaphore>,
    peers: Arc<Semaphore>,
    others: Arc<Semaphore>,
}

/// Open client connections, without and with TLS. During a TLS migration, this shows whether clients still use the old
/// mode.
static CLIENT_CONNECTIONS: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// How many connections clients have open, with TLS or without.
pub fn count_clients(secured: bool) -> u64 {
    CLIENT_CONNECTIONS[usize::from(secured)].load(Relaxed)
}

/// Counts a connection in [`CLIENT_CONNECTIONS`] until it is dropped.
struct ConnectionGuard(&'static AtomicU64);

impl ConnectionGuard {
    fn new(secured: bool) -> Self {
        let count = &CLIENT_CONNECTIONS[usize::from(secured)];
        count.fetch_add(1, Relaxed);
        Self(count)
    }
}

impl Drop for ConnectionGuard {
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
type Stream = Either<Plain, Box<TlsStream<Plain>>>;

/// Serves routes on a bound socket until `stop` turns true, then drains open requests briefly. `name` is the kind of
/// listener.
pub async fn serve(
    bound: BoundSockets,
    name: &'static str,
    tls_mode: TlsMode,
    routes: impl Into<Routes>,
    options: Options,
    mut stop: watch::Receiver<bool>,
) {
    let listener = Arc::new(Listener {
        name,
        tls_mode,
        routes: routes.into(),
        options,
        stop: stop.clone(),
    });
    let limit = match name {
        CLIENT => &CONNECTION_LIMITS.clients,
        PEER => &CONNECTION_LIMITS.peers,
        _ => &CONNECTION_LIMITS.others,
    };

    let connections = TaskTracker::new();
    while let Ok(permit) = Arc::clone(limit).acquire_owned().await {
        tokio::select! {
            () = wait_for_stop(&mut stop) => break,
            accepted = socket::accept(&bound, options.write_timeout) => match accepted {
                Ok((stream, remote)) => listener.spawn(&connections, stream, remote, permit),
                Err(error) => {
                    warn!(%error, "could not accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            },
        }
    }

    drop(bound);
    connections.close();
    // Endless streams, such as watches, are cut off after this timeout.
    let _ = timeout(DRAIN_TIMEOUT, connections.wait()).await;
}

/// What the connections of one listener share.
struct Listener {
    name: &'static str,
    tls_mode: TlsMode,
    routes: Routes,
    options: Options,
    stop: watch::Receiver<bool>,
}

impl Listener {
    fn spawn(
        self: &Arc<Self>,
        connections: &TaskTracker,
        stream: Plain,
        remote: Option<SocketAddr>,
        permit: OwnedSemaphorePermit,
    ) {
        let local = self
            .options
            .names_local
            .then(|| socket::local_address(&stream));
        let service = Service::new(&self.routes, Peer::plain(remote, local.flatten()));
        let listener = Arc::clone(self);
        let client = service.client.clone();
        let task = connections.spawn(async move {
            listener.serve(stream, service).await;
            drop(permit);
        });
        if let Some(client) = client {
            client.set_task(task.abort_handle());
        }
    }

    async fn serve(&self, stream: Plain, mut service: Service) {
        let mut stop = self.stop.clone();
        let opened = tokio::select! {
            biased;
            // Boxed, so that the state of a handshake does not stay with the connection.
            opened = Box::pin(self.open(stream, &mut service.peer)) => opened,
            () = wait_for_stop(&mut stop) => None,
        };
        let Some((stream, opening)) = opened else {
            return;
        };

        let secured = service.peer.secured;
        let _counted = (self.name == CLIENT).then(|| ConnectionGuard::new(secured));
        let _registration = match &stream {
            Either::Right(stream) if self.name == CLIENT => Acceptor::name_and_ca_of(stream)
                .map(|names| ClientRegistration::new(names, service.peer.remote)),
            _ => None,
        };

        let ended = if opening == PREFACE {
            // In a task of its own: the connection's task would lock the channel each time that it is polled.
            let stop =
                AbortOnDropHandle::new(tokio::spawn(async move { wait_for_stop(&mut stop).await }));
            let stop = async { _ = stop.await };
            http2::serve(stream, service, self.options.for_http2(secured), stop).await
        } else {
            Box::pin(http1::serve(
                stream,
                opening,
                service,
                wait_for_stop(&mut stop),
            ))
            .await
        };
        if let Err(error) = ended {
            debug!(%error, "a connection ended");
        }
    }

    /// Does the TLS handshake, if there is one, and reads until the HTTP version is known.
    async fn open(&self, stream: Plain, peer: &mut Peer) -> Option<(Stream, Bytes)> {
        let acceptor = match &self.tls_mode {
            TlsMode::Plain => None,
            TlsMode::Tls(acceptor) => Some(acceptor),
            TlsMode::Both(acceptor) => begins_with_tls(&stream).await.then_some(acceptor),
        };
        let mut stream = match acceptor {
            None => Either::Left(stream),
            Some(acceptor) => {
                let accepted = acceptor.accept(stream, peer.remote.map(|remote| remote.ip()));
                let log = |rejected| log_rejected(self.name, peer.remote, &rejected);
                let stream = accepted.await.map_err(log).ok()?;
                peer.secured = true;
                peer.user = acceptor
                    .user_of(&stream)
                    .map(|user| CommonName(user.into()));
                Either::Right(Box::new(stream))
            }
        };

        match read_opening(&mut stream).await {
            Ok(opening) => Some((stream, opening)),
            Err(error) => {
                debug!(%error, ?peer, "a connection closed before its HTTP version was known");
                None
            }
        }
    }
}

/// Reads until it is clear whether the client uses HTTP/2.
async fn read_opening(stream: &mut Stream) -> std::io::Result<Bytes> {
    let mut opening = [0; PREFACE.len()];
    let mut length = 0;
    while length < opening.len() && opening[..length] == PREFACE[..length] {
        let read = stream.read(&mut opening[length..]);
        let count = match length {
            0 => read.await?,
            _ => timeout(HEADER_TIMEOUT, read).await??,
        };
        if count == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        length += count;
    }
    Ok(Bytes::copy_from_slice(&opening[..length]))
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

    /// More than the buffers of both sides.
    const CHUNK_BYTES: usize = 1 << 20;

    #[tokio::test]
    async fn write_timeout_disconnects_stalled_client() {
        let options = Options {
            max_concurrent_streams: 10,
            keepalive_interval: Duration::from_secs(7200),
            keepalive_timeout: Duration::from_secs(20),
            reuse_port: false,
            names_local: false,
            write_timeout: Some(Duration::from_secs(1)),
            pings: None,
        };
        let bound = bind(&"http://127.0.0.1:0".parse().unwrap(), options).unwrap();
        let BoundSockets::Tcp(listener) = &bound else {
            panic!("no port")
        };
        let address = listener.local_addr().unwrap();

        // The channel closes when the connection drops the body.
        let (body_alive, mut body_dropped) = mpsc::channel::<()>(1);
        let endless = move || {
            let body_alive = body_alive.clone();
            let chunks = tokio_stream::iter(std::iter::repeat_with(move || {
                let _held = &body_alive;
                Ok::<_, Infallible>(Bytes::from(vec![0; CHUNK_BYTES]))
            }));
            async move { Body::from_stream(chunks) }
        };
        let router = Router::new().route("/", get(endless));
        let (stop, stopped) = watch::channel(false);
        let server = serve(bound, "test", TlsMode::Plain, router, options, stopped);
        let server = tokio::spawn(server);

        // The client reads one byte of an endless response, and no more.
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
        let body_dropped = timeout(Duration::from_secs(60), body_dropped.recv()).await;
        assert_eq!(body_dropped.unwrap(), None);
        drop(client);
    }
}
