//! The protocol, frame by frame. h2spec (`e2e/tests/api/http2.rs`) checks the errors that RFC 9113 prescribes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;

use super::{pings::ACK_DELAY, *};
use crate::{Receipt, frame::Header};

const SETTINGS: Settings = Settings {
    max_concurrent_streams: u32::MAX,
    keepalive_interval: Duration::from_secs(100),
    keepalive_timeout: Duration::from_secs(20),
    min_ping_interval: Some(Duration::from_secs(5)),
};
/// `POST http:///`, from the static table.
const POST: &[u8] = b"\x83\x86\x84";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let header = Header {
        length: payload.len(),
        kind,
        flags,
        stream,
    };
    [&header.encode(), payload].concat()
}

fn request(stream: u32, flags: u8) -> Vec<u8> {
    frame(kind::HEADERS, flag::END_HEADERS | flags, stream, POST)
}

fn window_update(stream: u32, increment: u32) -> Vec<u8> {
    frame(kind::WINDOW_UPDATE, 0, stream, &increment.to_be_bytes())
}

fn reset(stream: u32) -> Vec<u8> {
    frame(
        kind::RST_STREAM,
        0,
        stream,
        &(ErrorCode::NoError as u32).to_be_bytes(),
    )
}

fn initial_window(size: u32) -> Vec<u8> {
    let setting = [
        &setting::INITIAL_WINDOW_SIZE.to_be_bytes()[..],
        &size.to_be_bytes(),
    ]
    .concat();
    frame(kind::SETTINGS, 0, 0, &setting)
}

fn chunk(length: usize) -> Chunk {
    Chunk {
        bytes: vec![7; length].into(),
        receipt: None,
    }
}

/// A connection after the exchange of settings.
struct Client {
    server: Connection,
    now: Instant,
}

impl Client {
    fn new() -> Self {
        let now = Instant::now();
        let mut client = Self {
            server: Connection::new(SETTINGS, now),
            now,
        };
        client.send(&frame(kind::SETTINGS, 0, 0, &[])).unwrap();
        client.read();
        client
    }

    /// Returns the events as text.
    fn send(&mut self, bytes: &[u8]) -> Result<Vec<String>, ProtocolError> {
        let mut events = Vec::new();
        self.server.receive(bytes, self.now, |id, event| {
            events.push(match event {
                Event::Request(_) => format!("{id} request"),
                Event::Data(data) => format!("{id} data {}", data.len()),
                Event::End => format!("{id} end"),
                Event::Reset => format!("{id} reset"),
            });
        })?;
        Ok(events)
    }

    /// All frames that the server can send now, each with its payload.
    fn read(&mut self) -> Vec<(Header, Vec<u8>)> {
        let mut bytes = Vec::new();
        loop {
            self.server.send_queued(|_| {});
            let output = self.server.output();
            if output.is_empty() {
                break;
            }
            for slice in output.slices() {
                bytes.extend_from_slice(&slice);
            }
            output.advance(output.len());
        }
        let mut frames = Vec::new();
        let mut rest = &bytes[..];
        while let Some((header, after)) = rest.split_first_chunk() {
            let header = Header::parse(header);
            frames.push((header, after[..header.length].to_vec()));
            rest = &after[header.length..];
        }
        frames
    }

    /// The type, stream and length of those frames.
    fn read_frame_headers(&mut self) -> Vec<(u8, u32, usize)> {
        let headers = self.read().into_iter().map(|(header, _)| header);
        headers
            .map(|header| (header.kind, header.stream, header.length))
            .collect()
    }

    fn read_data_bytes(&mut self) -> usize {
        self.read_frame_headers()
            .into_iter()
            .filter(|(kind, ..)| *kind == kind::DATA)
            .map(|(.., length)| length)
            .sum()
    }

    fn wait(&mut self, time: Duration) -> Result<(), ProtocolError> {
        self.now += time;
        self.server.tick(self.now)
    }
}

#[test]
fn input_may_be_split_anywhere() {
    let input = [
        frame(kind::HEADERS, 0, 1, &POST[..1]),
        frame(kind::CONTINUATION, flag::END_HEADERS, 1, &POST[1..]),
        frame(kind::DATA, flag::PADDED, 1, b"\x02abc\0\0"),
        frame(kind::DATA, 0, 1, &[]),
        frame(0xff, 0, 0, b"unknown"),
        frame(kind::DATA, flag::END_STREAM, 1, &[1; 100]),
    ];
    let input = input.concat();
    for chunk_size in 1..=input.len() {
        let mut client = Client::new();
        let events: Vec<_> = input
            .chunks(chunk_size)
            .flat_map(|piece| client.send(piece).unwrap())
            .collect();
        assert_eq!(events, ["1 request", "1 data 3", "1 data 100", "1 end"]);
    }
}

#[test]
fn response_waits_for_stream_and_connection_windows() {
    let mut client = Client::new();
    client.send(&initial_window(10)).unwrap();
    client.send(&request(1, flag::END_STREAM)).unwrap();
    client.server.send_grpc_head(1, None);
    assert!(!client.server.send_data(1, chunk(100_000)));
    client.server.send_end(1, End::GrpcOk);
    assert_eq!(client.read_data_bytes(), 10);

    // A smaller initial window makes the stream's window negative.
    client.send(&initial_window(0)).unwrap();
    client.send(&window_update(1, 15)).unwrap();
    assert_eq!(client.read_data_bytes(), 5);
    client.send(&initial_window(1 << 20)).unwrap();
    assert_eq!(client.read_data_bytes(), DEFAULT_WINDOW as usize - 15);

    client.send(&window_update(0, 1 << 20)).unwrap();
    let frames = client.read();
    let (trailers, _) = frames.last().unwrap();
    assert!(trailers.kind == kind::HEADERS && trailers.has(flag::END_STREAM));
    assert!(client.server.streams.is_empty());
}

#[test]
fn long_response_does_not_delay_short_one() {
    let mut client = Client::new();
    let open = [initial_window(1 << 30), window_update(0, 1 << 30)];
    client.send(&open.concat()).unwrap();
    for (id, length) in [(1, 10 << 20), (3, 20_000)] {
        client.send(&request(id, flag::END_STREAM)).unwrap();
        client.server.send_data(id, chunk(length));
    }
    let frames = client.read_frame_headers();
    let last_short = frames.iter().rposition(|(_, stream, _)| *stream == 3);
    assert!(last_short.unwrap() < 10, "{last_short:?}");
}

#[test]
fn chunk_is_counted_until_freed() {
    #[derive(Default)]
    struct Sent(AtomicUsize);
    impl Receipt for Sent {
        fn record_sent(&self, bytes: usize) {
            self.0.fetch_add(bytes, Relaxed);
        }
    }
    let mut client = Client::new();
    let sent = Arc::new(Sent::default());
    client.send(&request(1, flag::END_STREAM)).unwrap();
    let counted = Chunk {
        receipt: Some(sent.clone()),
        ..chunk(1 << 20)
    };
    client.server.send_data(1, counted);
    client.server.send_queued(|_| {});
    assert_eq!(sent.0.load(Relaxed), DEFAULT_WINDOW as usize);

    // The output still refers to the chunk after a reset.
    client.send(&reset(1)).unwrap();
    assert!(Arc::strong_count(&sent) > 1);
    client.read();
    assert_eq!(Arc::strong_count(&sent), 1);
}

#[test]
fn windows_reopen_only_for_consumed_bytes() {
    let mut client = Client::new();
    client.send(&request(1, 0)).unwrap();
    let data_frame = frame(kind::DATA, 0, 1, &[0; 16 << 10]);
    // This fills the stream's window of 2 MiB.
    client.send(&data_frame.repeat(128)).unwrap();
    assert_eq!(client.read(), []);

    client.server.release(1, 1 << 20);
    let frames = client.read();
    assert_eq!(frames[0].1, (1_u32 << 20).to_be_bytes());

    client.send(&data_frame.repeat(64)).unwrap();
    assert_eq!(client.send(&data_frame).unwrap(), ["1 reset"]);
    assert_eq!(client.read()[0].1, [0, 0, 0, ErrorCode::FlowControl as u8]);
}

/// However a stream ends, the connection's window gets all its bytes again.
#[test]
fn connection_window_does_not_leak() {
    let mut client = Client::new();
    let mut window = CONNECTION_WINDOW as usize;
    for id in (1..8000).step_by(2) {
        let data = frame(kind::DATA, flag::PADDED, id, &[9; 8000]);
        client
            .send(&[request(id, 0), data.clone()].concat())
            .unwrap();
        match id % 8 {
            1 => client.server.reset(id, ErrorCode::Internal),
            3 => _ = client.send(&reset(id)),
            5 => client.server.discard_request(id),
            _ => client.server.release(id, usize::MAX),
        }
        client.send(&data).unwrap();
        client.server.send_end(id, End::Plain);
        client.server.discard_request(id);
        window -= 2 * 8000;
        for (header, payload) in client.read() {
            if (header.kind, header.stream) == (kind::WINDOW_UPDATE, 0) {
                window += u32::from_be_bytes(payload.try_into().unwrap()) as usize;
            }
        }
        assert!(window >= CONNECTION_WINDOW as usize / 2 - 16_000, "{id}");
    }
    assert!(client.server.streams.is_empty());
}

#[test]
fn discarded_request_is_reset_after_response() {
    let mut client = Client::new();
    client.send(&request(1, 0)).unwrap();
    client.server.discard_request(1);
    assert!(
        client
            .send(&frame(kind::DATA, 0, 1, b"x"))
            .unwrap()
            .is_empty()
    );
    assert_eq!(client.read(), []);
    client.server.send_end(1, End::Plain);
    let ended = [(kind::DATA, 1, 0), (kind::RST_STREAM, 1, 4)];
    assert_eq!(client.read_frame_headers(), ended);
    client.send(&frame(kind::DATA, 0, 1, b"late")).unwrap();
    assert_eq!(client.read(), []);
}

#[test]
fn oversized_headers_get_431_and_endless_ones_goaway() {
    let mut client = Client::new();
    // One table entry of 4000 bytes, and a thousand references to it.
    let bomb = [POST, b"\x40\x01x\x7f\xa1\x1e", &[b'v'; 4000], &[0xbe; 1000]].concat();
    let flags = flag::END_HEADERS | flag::END_STREAM;
    assert!(
        client
            .send(&frame(kind::HEADERS, flags, 1, &bomb))
            .unwrap()
            .is_empty()
    );
    assert!(client.read()[0].1.ends_with(b"431"));

    client.send(&frame(kind::HEADERS, 0, 3, POST)).unwrap();
    let endless = frame(kind::CONTINUATION, 0, 3, &[]).repeat(10_000);
    let error = client.send(&endless).unwrap_err();
    assert_eq!(error.code, ErrorCode::EnhanceYourCalm);
}

#[test]
fn long_response_headers_are_continued() {
    let mut client = Client::new();
    client.send(&request(1, flag::END_STREAM)).unwrap();
    let mut status = http::HeaderMap::new();
    status.insert("grpc-message", "m".repeat(20_000).parse().unwrap());
    client.server.send_grpc_head(1, Some(&status));
    let frames = client.read().into_iter();
    let frames: Vec<_> = frames
        .map(|(header, _)| (header.kind, header.flags))
        .collect();
    let expected = [
        (kind::HEADERS, flag::END_STREAM),
        (kind::CONTINUATION, flag::END_HEADERS),
    ];
    assert_eq!(frames, expected);
}

#[test]
fn streams_are_refused_while_many_small_responses_wait() {
    let mut client = Client::new();
    client.send(&initial_window(0)).unwrap();
    let response = Bytes::from(vec![0; 16_000]);
    let mut id = 1;
    while !client
        .send(&request(id, flag::END_STREAM))
        .unwrap()
        .is_empty()
    {
        let bytes = response.clone();
        let receipt = None;
        client.server.send_data(id, Chunk { bytes, receipt });
        id += 2;
    }
    assert_eq!(client.server.streams.len(), MAX_SMALL_BYTES / 16_000 + 1);

    client.send(&reset(1)).unwrap();
    assert!(!client.send(&request(id + 2, 0)).unwrap().is_empty());

    // Each change of the window visits all these streams.
    let changes = [initial_window(1), initial_window(0)].concat();
    let error = client.send(&changes.repeat(10_000)).unwrap_err();
    assert_eq!(error.code, ErrorCode::EnhanceYourCalm);
}

#[test]
fn shared_small_response_limit_spares_light_connections() {
    let mut client = Client::new();
    client.send(&initial_window(0)).unwrap();
    client.server.set_small_bytes_elsewhere(MAX_SMALL_BYTES);
    let mut id = 1;
    while !client
        .send(&request(id, flag::END_STREAM))
        .unwrap()
        .is_empty()
    {
        let bytes = Bytes::from(vec![0; 16_000]);
        let receipt = None;
        client.server.send_data(id, Chunk { bytes, receipt });
        id += 2;
    }
    assert_eq!(client.server.streams.len(), 5);
    client.server.check_small_responses().unwrap();
    client.server.set_small_bytes_elsewhere(2 * MAX_SMALL_BYTES);
    let error = client.server.check_small_responses().unwrap_err();
    assert_eq!(error.code, ErrorCode::EnhanceYourCalm);
}

#[test]
fn reset_streams_are_freed_despite_closed_window() {
    let mut client = Client::new();
    for id in (1..20_000).step_by(2) {
        client.send(&request(id, flag::END_STREAM)).unwrap();
        client.server.send_data(id, chunk(1000));
        client.read();
        client.send(&reset(id)).unwrap();
    }
    assert!(client.server.sendable.len() <= IDLE_STREAMS);
    assert_eq!(client.server.small_bytes, 0);
}

#[test]
fn ping_ack_waits_briefly_for_other_output() {
    let mut client = Client::new();
    let ping = frame(kind::PING, 0, 0, b"12345678");
    client
        .send(&[request(1, 0), ping.clone()].concat())
        .unwrap();
    assert_eq!(client.read(), []);
    client.server.send_data(1, chunk(5));
    assert_eq!(
        client.read_frame_headers(),
        [(kind::DATA, 1, 5), (kind::PING, 0, 8)]
    );

    client.send(&ping).unwrap();
    assert_eq!(client.server.deadline(), Some(client.now + ACK_DELAY));
    client.wait(ACK_DELAY).unwrap();
    assert_eq!(client.read()[0].1, b"12345678");
}

/// Sends pings at these intervals in seconds, each after a response or not. Returns whether the connection is closed.
fn is_disconnected(has_call: bool, pings: &[(u64, bool)]) -> bool {
    let mut client = Client::new();
    if has_call {
        client.send(&request(1, 0)).unwrap();
    }
    pings.iter().any(|(interval, is_after_response)| {
        if *is_after_response {
            client.server.send_data(1, chunk(1));
        }
        client.now += Duration::from_secs(*interval);
        client.send(&frame(kind::PING, 0, 0, &[0; 8])).is_err()
    })
}

#[test]
fn frequent_pings_disconnect_client() {
    assert!(is_disconnected(true, &[(1, false); 4]));
    assert!(!is_disconnected(true, &[(1, false); 3]));
    assert!(!is_disconnected(true, &[(5, false); 10]));
    // Without a call, a much longer interval applies.
    assert!(is_disconnected(false, &[(5, false); 4]));
    assert!(!is_disconnected(true, &[(1, true), (1, false)].repeat(10)));
}

#[test]
fn silent_client_is_pinged_then_disconnected() {
    let mut client = Client::new();
    for _ in 0..2 {
        client
            .send(&frame(kind::PING, flag::ACK, 0, &[0; 8]))
            .unwrap();
        client.wait(SETTINGS.keepalive_interval / 2).unwrap();
        assert_eq!(client.read(), []);
        client.wait(SETTINGS.keepalive_interval / 2).unwrap();
        assert_eq!(client.read_frame_headers(), [(kind::PING, 0, 8)]);
        client.wait(SETTINGS.keepalive_timeout / 2).unwrap();
    }
    assert!(client.wait(SETTINGS.keepalive_timeout / 2).is_err());
}

#[test]
fn shutdown_serves_requests_in_flight() {
    let mut client = Client::new();
    client.server.shut_down();
    let frames = client.read();
    // The payload of a GOAWAY: the last stream that is served, and the error code.
    assert_eq!(frames[0].1, [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0]);

    let acknowledgement = frame(kind::PING, flag::ACK, 0, &frames[1].1);
    let input = [request(1, flag::END_STREAM), acknowledgement, request(3, 0)];
    assert_eq!(
        client.send(&input.concat()).unwrap(),
        ["1 request", "1 end"]
    );

    let frames = client.read();
    assert_eq!(frames[0].1, [0, 0, 0, 1, 0, 0, 0, 0]);
    assert_eq!(frames[1].1, [0, 0, 0, ErrorCode::RefusedStream as u8]);
    assert!(!client.server.is_drained());
    client.server.send_end(1, End::Plain);
    assert!(client.server.is_drained());
}
