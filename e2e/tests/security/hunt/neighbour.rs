//! The greedy tenant. It writes prepared bytes to its connections, and so needs little CPU beside the member.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use prost_reflect::Value;
use rustix::process::{Resource, getrlimit};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, tcp::ReadHalf},
    runtime::{Builder, Runtime},
    time::{sleep, timeout},
};

use super::plan::{Plan, Reading, to_json};
use crate::security::hostile::frames::{
    DATA, END_STREAM, MAX_WINDOW, NO_FLAGS, RST_STREAM, call_headers_with, frame, grpc_message,
    opening,
};

/// Another address than the quiet tenant's, as on another machine.
const ADDRESS: &str = "127.0.0.2:0";
const SLOW_BYTES_PER_SECOND: f64 = 2e6;
/// How long a connection lasts if the plan replaces them, and the pause after one that has ended.
const CONNECTION_LIFE: Duration = Duration::from_millis(300);
const RECONNECT_PAUSE: Duration = Duration::from_millis(10);
/// The descriptors that are left for the rest of the test.
const SPARE_DESCRIPTORS: u64 = 500;
const FRAME_BYTES: usize = 16 << 10;
const READ_BYTES: usize = 16 << 10;
/// HTTP/2's error code `CANCEL`.
const CANCEL: [u8; 4] = [0, 0, 0, 8];
/// Begins a whole, masked text message of a websocket, whose length follows in 64 bits.
const TEXT_FRAME: [u8; 2] = [0x81, 0xff];
const NO_MASK: [u8; 4] = [0; 4];

/// Dropping it closes all connections.
pub struct Neighbour(Option<Runtime>);

impl Neighbour {
    /// Runs in a thread of its own, so that its many tasks do not delay the quiet client's.
    pub fn start(url: &str, plan: &Plan, token: &str) -> Self {
        let server: SocketAddr = url.trim_start_matches("http://").parse().unwrap();
        let token = plan.has_token.then_some(token);
        let bytes: Arc<[u8]> = match plan.rest_path {
            Some(path) if plan.is_websocket => websocket(plan, path, token),
            Some(path) => http_request(plan, path, token),
            None => grpc_calls(plan, token),
        }
        .into();
        let (reading, reconnects) = (plan.reading, plan.reconnects);
        let life = match reading {
            Reading::Cancels => CONNECTION_LIFE / 10,
            _ if reconnects => CONNECTION_LIFE,
            _ => Duration::MAX,
        };

        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        for _ in 0..(plan.connections as u64).min(descriptors - SPARE_DESCRIPTORS) {
            let bytes = Arc::clone(&bytes);
            runtime.spawn(async move {
                loop {
                    // The member may refuse or close the neighbour's connections.
                    let _ = timeout(life, connect_and_call(server, &bytes, reading)).await;
                    sleep(RECONNECT_PAUSE).await;
                }
            });
        }
        Self(Some(runtime))
    }
}

impl Drop for Neighbour {
    fn drop(&mut self) {
        // The next round needs the descriptors, so this waits until they are closed.
        tokio::task::block_in_place(|| drop(self.0.take()));
    }
}

async fn connect_and_call(server: SocketAddr, bytes: &[u8], reading: Reading) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    // A closed connection frees its port at once.
    socket.set_zero_linger()?;
    socket.bind(ADDRESS.parse().unwrap())?;
    let mut stream = socket.connect(server).await?;
    let (from_server, mut to_server) = stream.split();
    tokio::try_join!(to_server.write_all(bytes), read(from_server, reading))?;
    Ok(())
}

async fn read(mut from_server: ReadHalf<'_>, reading: Reading) -> io::Result<()> {
    if reading == Reading::Never {
        return std::future::pending().await;
    }
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match from_server.read(&mut buffer).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length if reading == Reading::SlowLink => {
                sleep(Duration::from_secs_f64(
                    length as f64 / SLOW_BYTES_PER_SECOND,
                ))
                .await;
            }
            _ => {}
        }
    }
}

/// All that one HTTP/2 connection sends.
fn grpc_calls(plan: &Plan, token: Option<&str>) -> Vec<u8> {
    let method = &plan.method;
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let headers = token.map(|token| ("token", token));
    let body = grpc_message(&plan.request).repeat(plan.messages_per_call);

    let mut bytes = opening(MAX_WINDOW);
    for stream in (1..).step_by(2).take(plan.calls_per_connection) {
        bytes.extend(call_headers_with(stream, &path, headers.as_slice()));
        for piece in body.chunks(FRAME_BYTES) {
            bytes.extend(frame(DATA, NO_FLAGS, stream, piece));
        }
        if !method.is_client_streaming() {
            bytes.extend(frame(DATA, END_STREAM, stream, &[]));
        }
    }
    if plan.reading == Reading::Cancels {
        for stream in (1..).step_by(2).take(plan.calls_per_connection) {
            bytes.extend(frame(RST_STREAM, NO_FLAGS, stream, &CANCEL));
        }
    }
    bytes
}

fn http_request(plan: &Plan, path: &str, token: Option<&str>) -> Vec<u8> {
    let json = to_json(&Value::Message(plan.request.clone()));
    let body = json.to_string().repeat(plan.messages_per_call);
    let token = token.map_or(String::new(), |token| format!("authorization: {token}\r\n"));
    let length = body.len();
    format!(
        "POST {path} HTTP/1.1\r\nhost: localhost\r\n{token}content-length: {length}\r\n\r\n{body}"
    )
    .into_bytes()
}

fn websocket(plan: &Plan, path: &str, token: Option<&str>) -> Vec<u8> {
    let token = token.map_or(String::new(), |token| format!("cookie: token={token}\r\n"));
    let mut bytes = format!(
        "GET {path} HTTP/1.1\r\nhost: localhost\r\n{token}connection: upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    .into_bytes();
    let json = to_json(&Value::Message(plan.request.clone())).to_string();
    for _ in 0..plan.messages_per_call {
        bytes.extend(TEXT_FRAME);
        bytes.extend((json.len() as u64).to_be_bytes());
        bytes.extend(NO_MASK);
        bytes.extend(json.as_bytes());
    }
    bytes
}
