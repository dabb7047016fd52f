//! The proxy on real sockets.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::sleep,
};

use crate::{Endpoint, Options, Tcp};

const MAX_CONNECTIONS: usize = 100;
const SHORT_DELAY: Duration = Duration::from_millis(20);
const MAX_UNANSWERED: usize = 5;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);

/// A task that ends with its owner.
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

async fn proxy(endpoints: &[SocketAddr], max_connections: usize) -> (SocketAddr, Task) {
    let (listener, address) = listen().await;
    let endpoint = |address: &SocketAddr| Endpoint::new(address.ip().to_string(), address.port());
    let options = Options {
        retry_delay: SHORT_DELAY,
        max_connections,
        max_unanswered: MAX_UNANSWERED,
        answer_timeout: ANSWER_TIMEOUT,
    };
    let proxy = Tcp::new(endpoints.iter().map(endpoint).collect(), options);
    (address, Task(tokio::spawn(proxy.serve(listener))))
}

/// After a client's half-close, responds with `name` and the bytes received.
async fn echo(listener: TcpListener, name: u8) {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        tokio::spawn(async move {
            let mut bytes = vec![name];
            if stream.read_to_end(&mut bytes).await.is_ok() {
                let _ = stream.write_all(&bytes).await;
            }
        });
    }
}

async fn exchange(address: SocketAddr, request: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request).await?;
    stream.shutdown().await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(response)
}

#[tokio::test]
async fn half_close_is_forwarded_and_response_arrives() {
    let (listener, member) = listen().await;
    let _echo = Task(tokio::spawn(echo(listener, b'a')));
    let (address, _proxy) = proxy(&[member], MAX_CONNECTIONS).await;
    let long = vec![7; 1 << 20];
    let response = exchange(address, &long).await.unwrap();
    assert_eq!(response.len(), long.len() + 1);
    assert_eq!(response[1..], long);
}

#[tokio::test]
async fn round_robin_skips_dead_endpoint_until_it_returns() {
    let (first, first_address) = listen().await;
    let (second, second_address) = listen().await;
    let first_echo = Task(tokio::spawn(echo(first, b'a')));
    let _second_echo = Task(tokio::spawn(echo(second, b'b')));
    let (address, _proxy) = proxy(&[first_address, second_address], MAX_CONNECTIONS).await;

    let mut names = Vec::new();
    for _ in 0..4 {
        names.push(exchange(address, b"").await.unwrap()[0]);
    }
    assert_eq!(names, b"abab");

    drop(first_echo);
    // The socket closes when the task is gone.
    while TcpStream::connect(first_address).await.is_ok() {
        sleep(SHORT_DELAY).await;
    }
    for _ in 0..4 {
        assert_eq!(exchange(address, b"").await.unwrap(), b"b");
    }

    let restarted = TcpListener::bind(first_address).await.unwrap();
    let _restarted_echo = Task(tokio::spawn(echo(restarted, b'c')));
    while exchange(address, b"").await.unwrap() != b"c" {
        sleep(SHORT_DELAY).await;
    }
}

#[tokio::test]
async fn connection_closes_without_reachable_endpoint() {
    let (listener, dead) = listen().await;
    drop(listener);
    let (address, _proxy) = proxy(&[dead], MAX_CONNECTIONS).await;
    for _ in 0..2 {
        let response = exchange(address, b"").await;
        assert!(response.is_err() || response.unwrap().is_empty());
    }
}

#[tokio::test]
async fn client_beyond_connection_limit_waits() {
    let (listener, member) = listen().await;
    let (address, _proxy) = proxy(&[member], 1).await;
    let first = TcpStream::connect(address).await.unwrap();
    let (held, _) = listener.accept().await.unwrap();
    let _second = TcpStream::connect(address).await.unwrap();
    // It is not forwarded while the first connection holds the permit.
    let early = tokio::time::timeout(SHORT_DELAY * 5, listener.accept()).await;
    assert!(early.is_err());
    drop((first, held));
    listener.accept().await.unwrap();
}

/// Indexes into the connection counts of a forwarder.
const CURRENT: usize = 0;
const PEAK: usize = 1;

/// Starts a forwarder to `to`. Returns its address, and its current and peak numbers of connections.
async fn start_counting_forwarder(to: SocketAddr) -> (SocketAddr, Arc<[AtomicUsize; 2]>, Task) {
    let (listener, address) = listen().await;
    let counts = Arc::new([const { AtomicUsize::new(0) }; 2]);
    let counting = Arc::clone(&counts);
    let task = tokio::spawn(async move {
        loop {
            let (mut from, _) = listener.accept().await.unwrap();
            let counts = Arc::clone(&counting);
            tokio::spawn(async move {
                let open = counts[CURRENT].fetch_add(1, Relaxed) + 1;
                counts[PEAK].fetch_max(open, Relaxed);
                if let Ok(mut to) = TcpStream::connect(to).await {
                    let _ = tokio::io::copy_bidirectional(&mut from, &mut to).await;
                }
                counts[CURRENT].fetch_sub(1, Relaxed);
            });
        }
    });
    (address, counts, Task(task))
}

#[tokio::test]
async fn gateway_loop_opens_bounded_connections() {
    let (listener, address) = listen().await;
    let (other, counts, _other) = start_counting_forwarder(address).await;
    let endpoint = Endpoint::new(other.ip().to_string(), other.port());
    let options = Options {
        retry_delay: SHORT_DELAY,
        max_connections: MAX_CONNECTIONS,
        max_unanswered: MAX_UNANSWERED,
        answer_timeout: ANSWER_TIMEOUT,
    };
    let _proxy = Task(tokio::spawn(
        Tcp::new(vec![endpoint], options).serve(listener),
    ));

    for bytes in [&b"x"[..], b""] {
        let response = tokio::time::timeout(ANSWER_TIMEOUT * 20, exchange(address, bytes)).await;
        assert!(!matches!(response, Ok(Ok(response)) if !response.is_empty()));
    }
    let peak = counts[PEAK].load(Relaxed);
    assert!(
        (MAX_UNANSWERED..=MAX_UNANSWERED + 1).contains(&peak),
        "{peak}"
    );

    // The loop ends when the client disconnects.
    let started = std::time::Instant::now();
    while counts[CURRENT].load(Relaxed) > 0 {
        assert!(started.elapsed() < ANSWER_TIMEOUT * 20, "{counts:?}");
        sleep(SHORT_DELAY).await;
    }
}

#[tokio::test]
async fn unanswered_connections_close_when_others_wait() {
    let (listener, member) = listen().await;
    let (address, _proxy) = proxy(&[member], MAX_CONNECTIONS).await;
    let mut silent = Vec::new();
    for _ in 0..MAX_UNANSWERED {
        silent.push(TcpStream::connect(address).await.unwrap());
    }
    let mut forwarded = Vec::new();
    for _ in 0..MAX_UNANSWERED {
        forwarded.push(listener.accept().await.unwrap().0);
    }

    // No other client waits, so they stay open.
    sleep(ANSWER_TIMEOUT * 2).await;
    assert_eq!(silent[0].try_write(b"x").unwrap(), 1);

    // One more waits for a permit, until all of them are closed. The next one is forwarded again.
    let mut one_more = TcpStream::connect(address).await.unwrap();
    let ended = tokio::time::timeout(ANSWER_TIMEOUT * 20, one_more.read(&mut [0])).await;
    assert!(matches!(ended, Ok(Ok(0) | Err(_))), "{ended:?}");
    let _next = TcpStream::connect(address).await.unwrap();
    let next_forwarded = tokio::time::timeout(ANSWER_TIMEOUT * 20, listener.accept()).await;
    assert!(next_forwarded.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_in_a_loop_close_all_connections() {
    let listeners = [listen().await, listen().await];
    let addresses = listeners.each_ref().map(|(_, address)| *address);
    let mut proxies = Vec::new();
    for (index, (listener, _)) in listeners.into_iter().enumerate() {
        let other = addresses[1 - index];
        let options = Options {
            retry_delay: SHORT_DELAY,
            max_connections: MAX_CONNECTIONS,
            max_unanswered: MAX_UNANSWERED,
            answer_timeout: ANSWER_TIMEOUT,
        };
        let endpoint = Endpoint::new(other.ip().to_string(), other.port());
        let proxy = Tcp::new(vec![endpoint], options);
        proxies.push((
            Arc::clone(&proxy),
            Task(tokio::spawn(proxy.serve(listener))),
        ));
    }

    let client = TcpStream::connect(addresses[0]).await.unwrap();
    sleep(ANSWER_TIMEOUT / 2).await;
    drop(client);

    let started = std::time::Instant::now();
    let is_busy = |proxy: &Tcp| proxy.connection_permits.available_permits() < MAX_CONNECTIONS - 1;
    while proxies.iter().any(|(proxy, _)| is_busy(proxy)) {
        assert!(started.elapsed() < ANSWER_TIMEOUT * 20);
        sleep(SHORT_DELAY).await;
    }
}
