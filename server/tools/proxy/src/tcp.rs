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

use crate::pick::{Endpoint, Remote, Remotes};

/// The timeout for connecting to an endpoint. etcd uses the system's timeout of about two minutes, while the client
/// waits.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The default retry delay for unreachable endpoints.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(300);
/// The minimum retry delay.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The buffer size for each direction of a connection, in bytes.
const BUFFER_BYTES: usize = 16 << 10;
/// The TCP keepalive interval and probe count, as in Go. A connection whose peer is gone closes after a few minutes.
const KEEPALIVE: Duration = Duration::from_secs(15);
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
    /// A connection without a response is closed after this time, if others wait for its permit.
    pub answer_timeout: Duration,
}

/// A proxy for TCP connections.
#[derive(Debug)]
pub struct Tcp {
    remotes: Remotes,
    retry_delay: Duration,
    answer_timeout: Duration,
    /// One permit is always held for the next client.
    pub(crate) connection_permits: Arc<Semaphore>,
}

impl Tcp {
    /// A proxy that forwards to these endpoints.
    pub fn new(endpoints: Vec<Endpoint>, options: Options) -> Arc<Self> {
        let retry_delay = match options.retry_delay {
            Duration::ZERO => DEFAULT_RETRY_DELAY,
            delay => delay.max(MIN_RETRY_DELAY),
        };
        Arc::new(Self {
            remotes: Remotes::new(endpoints, options.max_unanswered),
            retry_delay,
            answer_timeout: options.answer_timeout,
            connection_permits: Arc::new(Semaphore::new(options.max_connections)),
        })
    }

    /// Serves clients forever. Dropping the future closes all connections.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        let endpoints: Vec<&str> = self
            .remotes
            .all()
            .iter()
            .map(|remote| remote.address.as_str())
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
        let Some((remote, mut member)) = self.connect(&client).await else {
            return;
        };
        for stream in [&client, &member.stream] {
            keep_alive(stream);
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
            () = self.wait_unanswered(remote, &is_answered) => {
                debug!(address = remote.address, "left a connection without an answer");
            }
        }
    }

    /// Returns when a connection has had no response for too long while others wait for its permit. If the endpoint
    /// responded to no connection in that time, all unanswered connections close at once: in a loop, any that remained
    /// would cause new ones.
    async fn wait_unanswered(&self, remote: &Remote, is_answered: &AtomicBool) {
        loop {
            let answered = remote.answered.load(Relaxed);
            let is_late = tokio::select! {
                biased;
                () = remote.close_unanswered.notified() => false,
                () = sleep(self.answer_timeout) => true,
            };
            if is_answered.load(Relaxed) {
                return std::future::pending().await;
            }
            match is_late {
                true if remote.queued.load(Relaxed) == 0 => {}
                true if remote.answered.load(Relaxed) == answered => {
                    warn!(
                        address = remote.address,
                        "the endpoint does not answer its connections; it hangs, or leads back to \
                         this gateway"
                    );
                    remote.close_unanswered.notify_waiters();
                    return;
                }
                _ => return,
            }
        }
    }

    async fn connect(&self, client: &TcpStream) -> Option<(&Remote, EndpointConnection<'_>)> {
        while let Some(index) = self.remotes.pick() {
            let remote = &self.remotes.all()[index];
            let mut permit = Arc::clone(&remote.unanswered).try_acquire_owned().ok();
            if permit.is_none() {
                remote.queued.fetch_add(1, Relaxed);
                // Permits freed by closing all connections must not go to the connections queued behind them.
                permit = tokio::select! {
                    biased;
                    () = remote.close_unanswered.notified() => None,
                    permit = Arc::clone(&remote.unanswered).acquire_owned() => permit.ok(),
                };
                remote.queued.fetch_sub(1, Relaxed);
                if permit.is_none() || has_ended(client).await {
                    return None;
                }
            }

            match dial(remote).await {
                Ok(stream) => {
                    let member = EndpointConnection {
                        stream,
                        remote,
                        permit,
                        is_answered: Arc::default(),
                    };
                    return Some((remote, member));
                }
                Err(error) => {
                    remote.set_active(false);
                    warn!(
                        address = remote.address,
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
            for index in 0..self.remotes.all().len() {
                if !self.remotes.all()[index].is_active() {
                    attempts.spawn(Arc::clone(&self).retry_endpoint(index));
                }
            }
            while attempts.join_next().await.is_some() {}
        }
    }

    async fn retry_endpoint(self: Arc<Self>, index: usize) {
        let remote = &self.remotes.all()[index];
        match dial(remote).await {
            Ok(_) => {
                remote.set_active(true);
                info!(address = remote.address, "activated");
            }
            Err(error) => warn!(
                address = remote.address,
                interval = ?self.retry_delay,
                %error,
                "failed to activate endpoint (stay inactive for another interval)"
            ),
        }
    }
}

/// A connection to an endpoint. It holds a permit for unanswered connections until its first byte arrives.
struct EndpointConnection<'a> {
    stream: TcpStream,
    remote: &'a Remote,
    permit: Option<OwnedSemaphorePermit>,
    is_answered: Arc<AtomicBool>,
}

impl AsyncRead for EndpointConnection<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        // EOF is not a response: it may come from a connection that loops back here.
        if buffer.filled().len() > before && self.permit.take().is_some() {
            self.is_answered.store(true, Relaxed);
            self.remote.answered.fetch_add(1, Relaxed);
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

/// Resolves the name on each attempt, because a member may have moved.
async fn dial(remote: &Remote) -> io::Result<TcpStream> {
    let dial = async {
        let addresses = resolve(remote.host(), remote.port()).await?;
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

fn keep_alive(stream: &TcpStream) {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE)
        .with_retries(KEEPALIVE_TRIES);
    // The connection also works without these options.
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
    let _ = stream.set_nodelay(true);
}
