//! The TCP gateway. It opens one connection to a member for each client, and copies bytes both ways until both sides
//! are done.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use address::resolve;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf, copy_bidirectional_with_sizes},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tracing::{debug, info, warn};

use crate::pick::{Endpoint, EndpointPool, EndpointState};

/// The timeout for connecting to an endpoint. It is shorter than the system's timeout of about two minutes that etcd
/// uses, because the client waits meanwhile.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The default retry delay for unreachable endpoints.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(300);
/// The minimum retry delay.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The buffer size for each direction of a connection, in bytes.
const BUFFER_BYTES: usize = 16 << 10;
/// The TCP keepalive interval and probe count, as in Go. A connection whose peer is gone closes after a few minutes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_TRIES: u32 = 9;
/// The pause after a failed accept, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The settings of a TCP gateway.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The retry delay for an unreachable endpoint; 5 minutes when zero.
    pub retry_delay: Duration,
    /// Maximum number of concurrent clients; more wait to be accepted.
    pub max_connections: usize,
    /// Maximum number of connections to one endpoint that have received no byte from it; more wait. An endpoint that
    /// loops back to this gateway never responds, and would otherwise multiply connections without limit.
    pub max_unanswered: usize,
    /// A connection without a response is closed after this time, if others are waiting because of `max_unanswered`.
    pub answer_timeout: Duration,
}

/// A proxy for TCP connections.
#[derive(Debug)]
pub struct TcpGateway {
    pool: EndpointPool,
    retry_delay: Duration,
    answer_timeout: Duration,
    /// Limits the number of clients. The accept loop always holds one permit for the next client.
    pub(crate) connection_permits: Arc<Semaphore>,
}

impl TcpGateway {
    /// A proxy that forwards to these endpoints.
    pub fn new(endpoints: Vec<Endpoint>, options: Options) -> Arc<Self> {
        let retry_delay = match options.retry_delay {
            Duration::ZERO => DEFAULT_RETRY_DELAY,
            delay => delay.max(MIN_RETRY_DELAY),
        };
        Arc::new(Self {
            pool: EndpointPool::new(endpoints, options.max_unanswered),
            retry_delay,
            answer_timeout: options.answer_timeout,
            connection_permits: Arc::new(Semaphore::new(options.max_connections)),
        })
    }

    /// Serves clients forever. Dropping the future closes all connections.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        let endpoints: Vec<&str> = self
            .pool
            .all()
            .iter()
            .map(|endpoint_state| endpoint_state.address.as_str())
            .collect();
        info!(?endpoints, "ready to proxy client requests");
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&self).retry_unreachable());
        loop {
            // Reap finished tasks, so that the set does not outgrow the number of connections.
            while tasks.try_join_next().is_some() {}
            let Ok(permit) = Arc::clone(&self.connection_permits).acquire_owned().await else {
                return;
            };
            match listener.accept().await {
                Ok((client, _)) => {
                    tasks.spawn(Arc::clone(&self).forward(client, permit));
                }
                Err(error) => {
                    debug!(%error, "could not accept a connection");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Forwards a client to an endpoint. If none is reachable, its connection is closed.
    async fn forward(self: Arc<Self>, mut client: TcpStream, _permit: OwnedSemaphorePermit) {
        let Some((endpoint_state, mut member)) = self.connect(&client).await else {
            return;
        };
        for stream in [&client, &member.stream] {
            set_socket_options(stream);
        }
        let is_answered = Arc::clone(&member.is_answered);
        // A half-close is forwarded, so a side that has finished sending still gets its response. The connection ends
        // when both sides have closed, or when one fails.
        let copied =
            copy_bidirectional_with_sizes(&mut client, &mut member, BUFFER_BYTES, BUFFER_BYTES);
        tokio::select! {
            copied = copied => if let Err(error) = copied {
                debug!(%error, "a connection broke");
            },
            () = self.wait_unanswered(endpoint_state, &is_answered) => {
                debug!(address = endpoint_state.address, "left a connection without an answer");
            }
        }
    }

    /// Returns when a connection must be closed: it has had no response for too long, and others are queued behind it.
    /// If the endpoint answered no connection in that time, it may loop back to this gateway. All unanswered
    /// connections are then closed at once, because each remaining one would cause new ones.
    async fn wait_unanswered(&self, endpoint_state: &EndpointState, is_answered: &AtomicBool) {
        loop {
            let answered_before = endpoint_state.answered_count.load(Relaxed);
            let has_timed_out = tokio::select! {
                biased;
                () = endpoint_state.close_unanswered.notified() => false,
                () = sleep(self.answer_timeout) => true,
            };
            if is_answered.load(Relaxed) {
                return std::future::pending().await;
            }
            if !has_timed_out {
                // Another connection has asked to close all unanswered ones.
                return;
            }
            if endpoint_state.queued_count.load(Relaxed) == 0 {
                // No other connection needs the permit, so keep waiting.
                continue;
            }
            if endpoint_state.answered_count.load(Relaxed) == answered_before {
                warn!(
                    address = endpoint_state.address,
                    "the endpoint does not answer its connections; it hangs, or leads back to \
                     this gateway"
                );
                endpoint_state.close_unanswered.notify_waiters();
            }
            return;
        }
    }

    /// Connects to the next reachable endpoint, and deactivates those that fail. Returns `None` if none is reachable,
    /// or if the client was queued and has disconnected or must be closed.
    async fn connect(
        &self,
        client: &TcpStream,
    ) -> Option<(&EndpointState, EndpointConnection<'_>)> {
        while let Some(index) = self.pool.pick() {
            let endpoint_state = &self.pool.all()[index];
            let mut permit = Arc::clone(&endpoint_state.unanswered_permits)
                .try_acquire_owned()
                .ok();
            if permit.is_none() {
                endpoint_state.queued_count.fetch_add(1, Relaxed);
                // When all unanswered connections are closed, queued ones must close too, and not take the freed
                // permits.
                permit = tokio::select! {
                    biased;
                    () = endpoint_state.close_unanswered.notified() => None,
                    permit = Arc::clone(&endpoint_state.unanswered_permits).acquire_owned() => permit.ok(),
                };
                endpoint_state.queued_count.fetch_sub(1, Relaxed);
                if permit.is_none() || has_ended(client).await {
                    return None;
                }
            }

            match dial(endpoint_state).await {
                Ok(stream) => {
                    let member = EndpointConnection {
                        stream,
                        endpoint_state,
                        permit,
                        is_answered: Arc::default(),
                    };
                    return Some((endpoint_state, member));
                }
                Err(error) => {
                    endpoint_state.set_reachable(false);
                    warn!(
                        address = endpoint_state.address,
                        interval = ?self.retry_delay,
                        %error,
                        "deactivated endpoint"
                    );
                }
            }
        }
        None
    }

    /// Retries unreachable endpoints periodically.
    async fn retry_unreachable(self: Arc<Self>) {
        let mut rounds = interval(self.retry_delay);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The first tick is immediate.
        rounds.tick().await;
        loop {
            rounds.tick().await;
            let mut attempts = JoinSet::new();
            for index in 0..self.pool.all().len() {
                if !self.pool.all()[index].is_reachable() {
                    attempts.spawn(Arc::clone(&self).retry_endpoint(index));
                }
            }
            while attempts.join_next().await.is_some() {}
        }
    }

    async fn retry_endpoint(self: Arc<Self>, index: usize) {
        let endpoint_state = &self.pool.all()[index];
        match dial(endpoint_state).await {
            Ok(_) => {
                endpoint_state.set_reachable(true);
                info!(address = endpoint_state.address, "activated");
            }
            Err(error) => warn!(
                address = endpoint_state.address,
                interval = ?self.retry_delay,
                %error,
                "failed to activate endpoint (stay inactive for another interval)"
            ),
        }
    }
}

/// A connection to an endpoint. Until its first byte arrives, it counts against `max_unanswered` through `permit`.
struct EndpointConnection<'a> {
    stream: TcpStream,
    endpoint_state: &'a EndpointState,
    permit: Option<OwnedSemaphorePermit>,
    is_answered: Arc<AtomicBool>,
}

impl AsyncRead for EndpointConnection<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        // The first byte releases the permit. EOF does not count: an endpoint that leads back to this gateway sends it
        // too.
        if buffer.filled().len() > filled_before && self.permit.take().is_some() {
            self.is_answered.store(true, Relaxed);
            self.endpoint_state.answered_count.fetch_add(1, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for EndpointConnection<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Whether a client has closed its connection and left nothing to read.
async fn has_ended(client: &TcpStream) -> bool {
    let peeked = timeout(Duration::ZERO, client.peek(&mut [0])).await;
    matches!(peeked, Ok(Ok(0) | Err(_)))
}

/// Connects to an endpoint. Resolves its name on each attempt, because the member may have moved.
async fn dial(endpoint_state: &EndpointState) -> io::Result<TcpStream> {
    let dial = async {
        let addresses = resolve(endpoint_state.host(), endpoint_state.port()).await?;
        TcpStream::connect(addresses.as_slice()).await
    };
    match timeout(CONNECT_TIMEOUT, dial).await {
        Ok(dialled) => dialled,
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "no answer to the connection in time",
        )),
    }
}

fn set_socket_options(stream: &TcpStream) {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_TRIES);
    // Errors are ignored, because the connection also works without these options.
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
    let _ = stream.set_nodelay(true);
}
