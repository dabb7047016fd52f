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

const ROOM: usize = 100;
const SOON: Duration = Duration::from_millis(20);
const UNANSWERED: usize = 5;
const ANSWER: Duration = Duration::from_millis(300);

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
    let endpoint = |at: &SocketAddr| Endpoint::new(at.ip().to_string(), at.port());
    let options = Options {
        retry_delay: SOON,
        max_connections,
        max_unanswered: UNANSWERED,
        answer_timeout: ANSWER,
    };
    let proxy = Tcp::new(endpoints.iter().map(endpoint).collect(), options);
    (address, Task(tokio::spawn(proxy.serve(listener))))
}

/// After a client's half-close, responds with `name` and the bytes received.
async fn echo(listener: TcpListener, name: u8) {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        tokio::spawn(async move {
            let mut said = vec![name];
            if stream.read_to_end(&mut said).await.is_ok() {
                let _ = stream.write_all(&said).await;
            }
        });
    }
}

async fn say(address: SocketAddr, what: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(what).await?;
    stream.shutdown().await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    Ok(answer)
}

#[tokio::test]
async fn an_end_is_passed_on_and_the_answer_still_comes() {
    let (listener, member) = listen().await;
    let _echo = Task(tokio::spawn(echo(listener, b'a')));
    let (address, _proxy) = proxy(&[member], ROOM).await;
    let long = vec![7; 1 << 20];
    let answer = say(address, &long).await.unwrap();
    assert_eq!(answer.len(), long.len() + 1);
    assert_eq!(answer[1..], long);
}

#[tokio::test]
async fn connections_take_turns_and_go_round_what_is_dead_until_it_is_back() {
    let (first, at_first) = listen().await;
    let (second, at_second) = listen().await;
    let one = Task(tokio::spawn(echo(first, b'a')));
    let _other = Task(tokio::spawn(echo(second, b'b')));
    let (address, _proxy) = proxy(&[at_first, at_second], ROOM).await;
    let mut names = Vec::new();
    for _ in 0..4 {
        names.push(say(address, b"").await.unwrap()[0]);
    }
    assert_eq!(names, b"abab");
    drop(one);
    // The socket closes when the task is gone.
    while TcpStream::connect(at_first).await.is_ok() {
        sleep(SOON).await;
    }
    for _ in 0..4 {
        assert_eq!(say(address, b"").await.unwrap(), b"b");
    }
    let back = TcpListener::bind(at_first).await.unwrap();
    let _back = Task(tokio::spawn(echo(back, b'c')));
    while say(address, b"").await.unwrap() != b"c" {
        sleep(SOON).await;
    }
}

#[tokio::test]
async fn without_any_endpoint_a_connection_ends() {
    let (listener, dead) = listen().await;
    drop(listener);
    let (address, _proxy) = proxy(&[dead], ROOM).await;
    for _ in 0..2 {
        let answer = say(address, b"").await;
        assert!(answer.is_err() || answer.unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_client_beyond_the_connection_limit_waits() {
    let (listener, member) = listen().await;
    let (address, _proxy) = proxy(&[member], 1).await;
    let first = TcpStream::connect(address).await.unwrap();
    let (held, _) = listener.accept().await.unwrap();
    let _second = TcpStream::connect(address).await.unwrap();
    // It is not forwarded while the first connection holds the permit.
    let early = tokio::time::timeout(SOON * 5, listener.accept()).await;
    assert!(early.is_err());
    drop((first, held));
    listener.accept().await.unwrap();
}

/// Starts a forwarder to `to`. Returns its address, and its current and peak numbers of connections.
async fn counted(to: SocketAddr) -> (SocketAddr, Arc<[AtomicUsize; 2]>, Task) {
    let (listener, address) = listen().await;
    let counts = Arc::new([const { AtomicUsize::new(0) }; 2]);
    let counting = Arc::clone(&counts);
    let task = tokio::spawn(async move {
        loop {
            let (mut from, _) = listener.accept().await.unwrap();
            let counts = Arc::clone(&counting);
            tokio::spawn(async move {
                let now = counts[0].fetch_add(1, Relaxed) + 1;
                counts[1].fetch_max(now, Relaxed);
                if let Ok(mut to) = TcpStream::connect(to).await {
                    let _ = tokio::io::copy_bidirectional(&mut from, &mut to).await;
                }
                counts[0].fetch_sub(1, Relaxed);
            });
        }
    });
    (address, counts, Task(task))
}

#[tokio::test]
async fn a_gateway_that_leads_to_itself_through_another_makes_few_connections() {
    let (listener, address) = listen().await;
    let (other, counts, _other) = counted(address).await;
    let endpoint = Endpoint::new(other.ip().to_string(), other.port());
    let options = Options {
        retry_delay: SOON,
        max_connections: ROOM,
        max_unanswered: UNANSWERED,
        answer_timeout: ANSWER,
    };
    let _proxy = Task(tokio::spawn(
        Tcp::new(vec![endpoint], options).serve(listener),
    ));
    for said in [&b"x"[..], b""] {
        let answer = tokio::time::timeout(ANSWER * 20, say(address, said)).await;
        assert!(!matches!(answer, Ok(Ok(answer)) if !answer.is_empty()));
    }
    let most = counts[1].load(Relaxed);
    assert!((UNANSWERED..=UNANSWERED + 1).contains(&most), "{most}");
    // The loop ends when the client disconnects.
    let began = std::time::Instant::now();
    while counts[0].load(Relaxed) > 0 {
        assert!(began.elapsed() < ANSWER * 20, "{counts:?}");
        sleep(SOON).await;
    }
}

#[tokio::test]
async fn connections_to_a_member_that_hangs_end_when_others_want_their_places() {
    let (listener, member) = listen().await;
    let (address, _proxy) = proxy(&[member], ROOM).await;
    let mut silent = Vec::new();
    for _ in 0..UNANSWERED {
        silent.push(TcpStream::connect(address).await.unwrap());
    }
    let mut led = Vec::new();
    for _ in 0..UNANSWERED {
        led.push(listener.accept().await.unwrap().0);
    }
    // No other client waits, so they stay open.
    sleep(ANSWER * 2).await;
    assert_eq!(silent[0].try_write(b"x").unwrap(), 1);
    // One more waits for a permit, until all of them are closed. The next one is forwarded again.
    let mut one_more = TcpStream::connect(address).await.unwrap();
    let ended = tokio::time::timeout(ANSWER * 20, one_more.read(&mut [0])).await;
    assert!(matches!(ended, Ok(Ok(0) | Err(_))), "{ended:?}");
    let _next = TcpStream::connect(address).await.unwrap();
    let led_too = tokio::time::timeout(ANSWER * 20, listener.accept()).await;
    assert!(led_too.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_that_lead_to_each_other_end_all_connections() {
    let listeners = [listen().await, listen().await];
    let addresses = listeners.each_ref().map(|(_, address)| *address);
    let mut proxies = Vec::new();
    for (at, (listener, _)) in listeners.into_iter().enumerate() {
        let other = addresses[1 - at];
        let options = Options {
            retry_delay: SOON,
            max_connections: ROOM,
            max_unanswered: UNANSWERED,
            answer_timeout: ANSWER,
        };
        let endpoint = Endpoint::new(other.ip().to_string(), other.port());
        let proxy = Tcp::new(vec![endpoint], options);
        proxies.push((
            Arc::clone(&proxy),
            Task(tokio::spawn(proxy.serve(listener))),
        ));
    }
    let client = TcpStream::connect(addresses[0]).await.unwrap();
    sleep(ANSWER / 2).await;
    drop(client);
    let began = std::time::Instant::now();
    let is_busy = |proxy: &Tcp| proxy.room.available_permits() < ROOM - 1;
    while proxies.iter().any(|(proxy, _)| is_busy(proxy)) {
        assert!(began.elapsed() < ANSWER * 20);
        sleep(SOON).await;
    }
}
