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

use crate::{Endpoint, Options, TcpGateway};

const MAX_CONNECTIONS: usize = 100;
const SHORT_DELAY: Duration = Duration::from_millis(20);
const MAX_UNANSWERED: usize = 5;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a test waits for something that must happen after `ANSWER_TIMEOUT`.
const TEST_TIMEOUT: Duration = ANSWER_TIMEOUT.saturating_mul(20);

/// A task that is aborted when this value is dropped.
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

/// Starts a gateway to `endpoints`, and returns the address that it listens on.
async fn start_gateway(endpoints: &[SocketAddr], max_connections: usize) -> (SocketAddr, Task) {
    let (listener, address) = listen().await;
    let endpoint = |address: &SocketAddr| Endpoint::new(address.ip().to_string(), address.port());
    let options = Options {
        retry_delay: SHORT_DELAY,
        max_connections,
        max_unanswered: MAX_UNANSWERED,
        answer_timeout: ANSWER_TIMEOUT,
    };
    let gateway = TcpGateway::new(endpoints.iter().map(endpoint).collect(), options);
    (address, Task(tokio::spawn(gateway.serve(listener))))
}

/// A fake member. After a client's half-close, it responds with the byte `name`, followed by the bytes it received.
async fn echo_with_name(listener: TcpListener, name: u8) {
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

/// Sends `request`, half-closes the connection, and returns the whole response.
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
    let (listener, member_address) = listen().await;
    let _echo = Task(tokio::spawn(echo_with_name(listener, b'a')));
    let (address, _gateway) = start_gateway(&[member_address], MAX_CONNECTIONS).await;
    let request = vec![7; 1 << 20];
    let response = exchange(address, &request).await.unwrap();
    // The first byte of the response is the member's name.
    assert_eq!(response.len(), request.len() + 1);
    assert_eq!(response[1..], request);
}

#[tokio::test]
async fn round_robin_skips_dead_endpoint_until_it_returns() {
    let (first, first_address) = listen().await;
    let (second, second_address) = listen().await;
    let first_echo = Task(tokio::spawn(echo_with_name(first, b'a')));
    let _second_echo = Task(tokio::spawn(echo_with_name(second, b'b')));
    let (address, _gateway) =
        start_gateway(&[first_address, second_address], MAX_CONNECTIONS).await;

    // Connections alternate between the members "a" and "b".
    let mut names = Vec::new();
    for _ in 0..4 {
        names.push(exchange(address, b"").await.unwrap()[0]);
    }
    assert_eq!(names, b"abab");

    // Stop "a", and wait until its socket is closed. All connections then go to "b".
    drop(first_echo);
    while TcpStream::connect(first_address).await.is_ok() {
        sleep(SHORT_DELAY).await;
    }
    for _ in 0..4 {
        assert_eq!(exchange(address, b"").await.unwrap(), b"b");
    }

    // A new member "c" at the address of "a" gets connections after the gateway's next retry.
    let restarted = TcpListener::bind(first_address).await.unwrap();
    let _restarted_echo = Task(tokio::spawn(echo_with_name(restarted, b'c')));
    while exchange(address, b"").await.unwrap() != b"c" {
        sleep(SHORT_DELAY).await;
    }
}

#[tokio::test]
async fn connection_closes_without_reachable_endpoint() {
    let (listener, dead_address) = listen().await;
    drop(listener);
    let (address, _gateway) = start_gateway(&[dead_address], MAX_CONNECTIONS).await;
    // The first connection finds the endpoint dead. The second finds it already deactivated.
    for _ in 0..2 {
        let response = exchange(address, b"").await;
        assert!(response.is_err() || response.unwrap().is_empty());
    }
}

#[tokio::test]
async fn client_beyond_connection_limit_waits() {
    let (listener, member_address) = listen().await;
    let max_connections = 1;
    let (address, _gateway) = start_gateway(&[member_address], max_connections).await;
    let first = TcpStream::connect(address).await.unwrap();
    let (first_at_member, _) = listener.accept().await.unwrap();
    let _second = TcpStream::connect(address).await.unwrap();
    // The second client is not forwarded until the first connection has closed.
    let early_accept = tokio::time::timeout(SHORT_DELAY * 5, listener.accept()).await;
    assert!(early_accept.is_err());
    drop((first, first_at_member));
    listener.accept().await.unwrap();
}

/// Indexes into the connection counts of a forwarder.
const CURRENT: usize = 0;
const PEAK: usize = 1;

/// Starts a forwarder to `to`. Returns its address, and its current and peak numbers of connections.
async fn start_counting_forwarder(to: SocketAddr) -> (SocketAddr, Arc<[AtomicUsize; 2]>, Task) {
    let (listener, address) = listen().await;
    let connection_counts = Arc::new([const { AtomicUsize::new(0) }; 2]);
    let task_counts = Arc::clone(&connection_counts);
    let task = tokio::spawn(async move {
        loop {
            let (mut from, _) = listener.accept().await.unwrap();
            let connection_counts = Arc::clone(&task_counts);
            tokio::spawn(async move {
                let open = connection_counts[CURRENT].fetch_add(1, Relaxed) + 1;
                connection_counts[PEAK].fetch_max(open, Relaxed);
                if let Ok(mut to) = TcpStream::connect(to).await {
                    let _ = tokio::io::copy_bidirectional(&mut from, &mut to).await;
                }
                connection_counts[CURRENT].fetch_sub(1, Relaxed);
            });
        }
    });
    (address, connection_counts, Task(task))
}

#[tokio::test]
async fn gateway_loop_opens_bounded_connections() {
    let (listener, address) = listen().await;
    // The gateway's only endpoint is a forwarder that leads back to the gateway.
    let (forwarder, connection_counts, _forwarder_task) = start_counting_forwarder(address).await;
    let endpoint = Endpoint::new(forwarder.ip().to_string(), forwarder.port());
    let options = Options {
        retry_delay: SHORT_DELAY,
        max_connections: MAX_CONNECTIONS,
        max_unanswered: MAX_UNANSWERED,
        answer_timeout: ANSWER_TIMEOUT,
    };
    let _gateway = Task(tokio::spawn(
        TcpGateway::new(vec![endpoint], options).serve(listener),
    ));

    // Clients get no response, and the limit of unanswered connections stops the forwarding cycle from growing.
    for bytes in [&b"x"[..], b""] {
        let response = tokio::time::timeout(TEST_TIMEOUT, exchange(address, bytes)).await;
        assert!(!matches!(response, Ok(Ok(response)) if !response.is_empty()));
    }
    let peak = connection_counts[PEAK].load(Relaxed);
    assert!(
        (MAX_UNANSWERED..=MAX_UNANSWERED + 1).contains(&peak),
        "{peak}"
    );

    // The connections of the cycle close after the client disconnects.
    let started = std::time::Instant::now();
    while connection_counts[CURRENT].load(Relaxed) > 0 {
        assert!(started.elapsed() < TEST_TIMEOUT, "{connection_counts:?}");
        sleep(SHORT_DELAY).await;
    }
}

#[tokio::test]
async fn unanswered_connections_close_when_others_wait() {
    let (listener, member_address) = listen().await;
    let (address, _gateway) = start_gateway(&[member_address], MAX_CONNECTIONS).await;
    // Use up all permits with connections that the member accepts but never answers.
    let mut silent = Vec::new();
    for _ in 0..MAX_UNANSWERED {
        silent.push(TcpStream::connect(address).await.unwrap());
    }
    let mut forwarded = Vec::new();
    for _ in 0..MAX_UNANSWERED {
        forwarded.push(listener.accept().await.unwrap().0);
    }

    // No other client is queued, so the unanswered connections stay open.
    sleep(ANSWER_TIMEOUT * 2).await;
    assert_eq!(silent[0].try_write(b"x").unwrap(), 1);

    // One more client is queued. The endpoint then counts as hung, so all connections close, including the queued one.
    let mut one_more = TcpStream::connect(address).await.unwrap();
    let ended = tokio::time::timeout(TEST_TIMEOUT, one_more.read(&mut [0])).await;
    assert!(matches!(ended, Ok(Ok(0) | Err(_))), "{ended:?}");
    // The permits are free again, so the next client is forwarded.
    let _next = TcpStream::connect(address).await.unwrap();
    let next_forwarded = tokio::time::timeout(TEST_TIMEOUT, listener.accept()).await;
    assert!(next_forwarded.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_in_a_loop_close_all_connections() {
    let listeners = [listen().await, listen().await];
    let addresses = listeners.each_ref().map(|(_, address)| *address);
    let mut gateways = Vec::new();
    // Each of the two gateways has the other as its only endpoint.
    for (index, (listener, _)) in listeners.into_iter().enumerate() {
        let other = addresses[1 - index];
        let options = Options {
            retry_delay: SHORT_DELAY,
            max_connections: MAX_CONNECTIONS,
            max_unanswered: MAX_UNANSWERED,
            answer_timeout: ANSWER_TIMEOUT,
        };
        let endpoint = Endpoint::new(other.ip().to_string(), other.port());
        let gateway = TcpGateway::new(vec![endpoint], options);
        gateways.push((
            Arc::clone(&gateway),
            Task(tokio::spawn(gateway.serve(listener))),
        ));
    }

    let client = TcpStream::connect(addresses[0]).await.unwrap();
    sleep(ANSWER_TIMEOUT / 2).await;
    drop(client);

    let started = std::time::Instant::now();
    // All connections between the gateways must close. An idle gateway holds one permit, for its next client.
    let is_busy =
        |gateway: &TcpGateway| gateway.connection_permits.available_permits() < MAX_CONNECTIONS - 1;
    while gateways.iter().any(|(gateway, _)| is_busy(gateway)) {
        assert!(started.elapsed() < TEST_TIMEOUT);
        sleep(SHORT_DELAY).await;
    }
}
