//! A slow network that can be partitioned or lose a response, as TCP proxies on loopback.

use std::{
    io,
    net::TcpListener as StdListener,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use futures::future::join;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    runtime::{Builder, Runtime},
    sync::{Notify, mpsc},
    time::{Instant, sleep, sleep_until},
};

use crate::free_port;

/// At most this many chunks of this size are on their way in each direction, like a TCP window.
const WINDOW_CHUNKS: usize = 256;
const CHUNK_BYTES: usize = 64 << 10;
/// How often the rule of a stalled connection is asked again.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Whether a connection is stalled now, by the first bytes of its client as text in lower case.
type StallRule = dyn Fn(&str) -> bool + Send + Sync;

/// One proxy for each server. Dropping it closes all connections.
pub struct Link {
    urls: Vec<String>,
    faults: Arc<Faults>,
    runtime: Option<Runtime>,
}

#[derive(Default)]
struct Faults {
    delay: Duration,
    is_cut: AtomicBool,
    /// The text in the next request whose response is lost.
    loss_marker: Mutex<Option<&'static str>>,
    close: Notify,
}

impl Link {
    /// Leads to these URLs, and adds `round_trip` to each request.
    pub fn to(urls: &[String], round_trip: Duration) -> Self {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let mut link = Self {
            urls: Vec::new(),
            faults: Arc::new(Faults {
                delay: round_trip / 2,
                ..Faults::default()
            }),
            runtime: Some(runtime),
        };
        for url in urls {
            let (scheme, _) = url.split_once("://").unwrap();
            let listen_url = format!("{scheme}://127.0.0.1:{}", free_port());
            link.relay(&listen_url, url, |_| false);
            link.urls.push(listen_url);
        }
        link
    }

    /// Adds a proxy from `listen_url` to `target`. A connection stalls while `is_stalled` returns true for the start of
    /// its first request in lower case, which can identify the sender.
    pub fn relay(
        &self,
        listen_url: &str,
        target: &str,
        is_stalled: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) {
        let address = |url: &str| url.rsplit("://").next().unwrap().to_owned();
        self.runtime.as_ref().unwrap().spawn(serve(
            StdListener::bind(address(listen_url)).unwrap(),
            address(target),
            Arc::clone(&self.faults),
            Arc::new(is_stalled),
        ));
    }

    /// The URLs of the proxies, separated by commas.
    pub fn endpoints(&self) -> String {
        self.urls.join(",")
    }

    /// Begins or ends a partition. Connections stay open in it, and nothing arrives.
    pub fn set_cut(&self, is_cut: bool) {
        self.faults.is_cut.store(is_cut, SeqCst);
    }

    /// Delivers the next request that contains `marker`, and no further response on its connection.
    pub fn lose_response_to(&self, marker: &'static str) {
        *self.faults.loss_marker.lock() = Some(marker);
    }

    /// Closes the connections that are open now.
    pub fn close_connections(&self) {
        self.faults.close.notify_waiters();
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // A plain drop would panic in an asynchronous test.
        self.runtime.take().unwrap().shutdown_background();
    }
}

async fn serve(
    listener: StdListener,
    address: String,
    faults: Arc<Faults>,
    rule: Arc<StallRule>,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    loop {
        let (client, _) = listener.accept().await?;
        if let Ok(server) = TcpStream::connect(&address).await {
            tokio::spawn(connect(client, server, faults.clone(), rule.clone()));
        }
    }
}

async fn connect(client: TcpStream, server: TcpStream, faults: Arc<Faults>, rule: Arc<StallRule>) {
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let ((from_client, to_client), (from_server, to_server)) =
        (client.into_split(), server.into_split());

    let first_request = OnceLock::new();
    let loses_responses = AtomicBool::new(false);
    let passes_request = |chunk: &[u8]| {
        let text = || String::from_utf8_lossy(chunk);
        first_request.get_or_init(|| text().to_lowercase());
        let marker = faults
            .loss_marker
            .lock()
            .take_if(|marker| text().contains(*marker));
        loses_responses.fetch_or(marker.is_some(), SeqCst);
        true
    };
    let passes_response = |_: &[u8]| !loses_responses.load(SeqCst);
    let is_stalled =
        || faults.is_cut.load(SeqCst) || rule(first_request.get().map_or("", String::as_str));

    let both_ways = join(
        forward(
            from_client,
            to_server,
            faults.delay,
            passes_request,
            is_stalled,
        ),
        forward(
            from_server,
            to_client,
            faults.delay,
            passes_response,
            is_stalled,
        ),
    );
    tokio::select! {
        _ = both_ways => {}
        () = faults.close.notified() => {}
    }
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    passes: impl Fn(&[u8]) -> bool,
    is_stalled: impl Fn() -> bool,
) {
    let (sender, mut on_the_way) = mpsc::channel(WINDOW_CHUNKS);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let (due, chunk) = (Instant::now() + delay, buffer[..length].to_vec());
            if passes(&chunk) && sender.send((due, chunk)).await.is_err() {
                return;
            }
        }
        // A partition holds back the end of the stream too.
        let _ = sender.send((Instant::now() + delay, Vec::new())).await;
    };
    let write = async move {
        while let Some((due, chunk)) = on_the_way.recv().await {
            sleep_until(due).await;
            while is_stalled() {
                sleep(POLL_INTERVAL).await;
            }
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}
