//! The protocol, frame by frame. h2spec (`e2e/tests/api/http2.rs`) checks the errors that RFC 9113 prescribes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;

use super::{
    pings::{ACK_DELAY, BYTES_PER_ACK},
    *,
};
use crate::{Pressure, Reservation, frame::FrameHeader};

const SETTINGS: Settings = Settings {
    max_concurrent_streams: u32::MAX,
    keepalive_interval: Duration::from_secs(100),
    keepalive_timeout: Duration::from_secs(20),
    min_ping_interval: Some(Duration::from_secs(5)),
};
/// The first stream that a client opens. Tests with a single request use it.
const STREAM_ID: u32 = 1;
/// The header block of a POST for `/` with the scheme `http`: three indexes into HPACK's static table.
const POST: &[u8] = b"\x83\x86\x84";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let header = FrameHeader {
        length: payload.len(),
        kind,
        flags,
        stream,
    };
    [&header.encode(), payload].concat()
}

/// The HEADERS frame of a POST request. Without `flag::END_STREAM`, a body must follow.
fn request(stream: u32, flags: u8) -> Vec<u8> {
    frame(kind::HEADERS, flag::END_HEADERS | flags, stream, POST)
}

fn window_update(stream: u32, increment: u32) -> Vec<u8> {
    frame(
        kind::WINDOW_UPDATE,
        flag::NONE,
        stream,
        &increment.to_be_bytes(),
    )
}

fn reset(stream: u32) -> Vec<u8> {
    frame(
        kind::RST_STREAM,
        flag::NONE,
        stream,
        &(ErrorCode::NoError as u32).to_be_bytes(),
    )
}

/// A SETTINGS frame that sets the initial window size of all streams.
fn initial_window(size: u32) -> Vec<u8> {
    let payload = [
        &setting::INITIAL_WINDOW_SIZE.to_be_bytes()[..],
        &size.to_be_bytes(),
    ]
    .concat();
    frame(kind::SETTINGS, flag::NONE, CONNECTION_STREAM_ID, &payload)
}

fn chunk(length: usize) -> Chunk {
    Chunk {
        bytes: vec![7; length].into(),
        reservation: None,
    }
}

/// The server's `Connection` after the exchange of settings, with a clock and methods that act as its client.
struct Fixture {
    server: Connection,
    now: Instant,
}

impl Fixture {
    fn new() -> Self {
        let now = Instant::now();
        let mut fixture = Self {
            server: Connection::new(SETTINGS, now),
            now,
        };
        fixture
            .client_sends(&frame(
                kind::SETTINGS,
                flag::NONE,
                CONNECTION_STREAM_ID,
                &[],
            ))
            .unwrap();
        fixture.read_frames();
        fixture
    }

    /// Passes bytes to the server. Returns the resulting events as text, such as "stream 1: request".
    fn client_sends(&mut self, bytes: &[u8]) -> Result<Vec<String>, ProtocolError> {
        let mut events = Vec::new();
        self.server.receive(bytes, self.now, |id, event| {
            events.push(match event {
                Event::Request(_) => format!("stream {id}: request"),
                Event::Data(data) => format!("stream {id}: data {}", data.len()),
                Event::End => format!("stream {id}: end"),
                Event::Reset => format!("stream {id}: reset"),
            });
        })?;
        Ok(events)
    }

    /// All frames that the server can send now, each with its payload.
    fn read_frames(&mut self) -> Vec<(FrameHeader, Vec<u8>)> {
        let mut bytes = Vec::new();
        loop {
            self.server.send_queued(|_drained_stream| {});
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
        while let Some((header, after_header)) = rest.split_first_chunk() {
            let header = FrameHeader::parse(header);
            frames.push((header, after_header[..header.length].to_vec()));
            rest = &after_header[header.length..];
        }
        frames
    }

    /// The (type, stream ID, payload length) of all frames that the server can send now.
    fn read_frame_headers(&mut self) -> Vec<(u8, u32, usize)> {
        let headers = self.read_frames().into_iter().map(|(header, _)| header);
        headers
            .map(|header| (header.kind, header.stream, header.length))
            .collect()
    }

    /// The total payload of the DATA frames that the server can send now.
    fn read_data_bytes(&mut self) -> usize {
        self.read_frame_headers()
            .into_iter()
            .filter(|(kind, ..)| *kind == kind::DATA)
            .map(|(.., length)| length)
            .sum()
    }

    fn advance_time(&mut self, time: Duration) -> Result<(), ProtocolError> {
        self.now += time;
        self.server.tick(self.now)
    }
}

#[test]
fn input_may_be_split_anywhere() {
    let input = [
        frame(kind::HEADERS, flag::NONE, STREAM_ID, &POST[..1]),
        frame(kind::CONTINUATION, flag::END_HEADERS, STREAM_ID, &POST[1..]),
        // Three bytes of data, preceded by the padding length 2 and followed by the padding.
        frame(kind::DATA, flag::PADDED, STREAM_ID, b"\x02abc\0\0"),
        frame(kind::DATA, flag::NONE, STREAM_ID, &[]),
        // A frame of an unknown type must be ignored.
        frame(0xff, 0, CONNECTION_STREAM_ID, b"unknown"),
        frame(kind::DATA, flag::END_STREAM, STREAM_ID, &[1; 100]),
    ];
    let input = input.concat();
    for chunk_size in 1..=input.len() {
        let mut fixture = Fixture::new();
        let events: Vec<_> = input
            .chunks(chunk_size)
            .flat_map(|piece| fixture.client_sends(piece).unwrap())
            .collect();
        let expected = ["request", "data 3", "data 100", "end"];
        assert_eq!(events, expected.map(|event| format!("stream 1: {event}")));
    }
}

#[test]
fn response_waits_for_stream_and_connection_windows() {
    let mut fixture = Fixture::new();
    // The stream's window admits only the first 10 bytes of the response.
    fixture.client_sends(&initial_window(10)).unwrap();
    fixture
        .client_sends(&request(STREAM_ID, flag::END_STREAM))
        .unwrap();
    let error_status = None;
    fixture.server.send_grpc_head(STREAM_ID, error_status);
    let is_sent_at_once = fixture.server.send_data(STREAM_ID, chunk(100_000));
    assert!(!is_sent_at_once);
    fixture.server.send_end(STREAM_ID, End::GrpcOk);
    assert_eq!(fixture.read_data_bytes(), 10);

    // Shrinking the initial window to 0 makes the stream's window -10, so an increment of 15 admits 5 bytes.
    fixture.client_sends(&initial_window(0)).unwrap();
    fixture.client_sends(&window_update(STREAM_ID, 15)).unwrap();
    assert_eq!(fixture.read_data_bytes(), 5);

    // With a large stream window, the connection's window is the limit. 15 bytes of it are already used.
    fixture.client_sends(&initial_window(1 << 20)).unwrap();
    assert_eq!(fixture.read_data_bytes(), DEFAULT_WINDOW as usize - 15);

    // Once the connection's window opens too, the response ends with its trailers.
    fixture
        .client_sends(&window_update(CONNECTION_STREAM_ID, 1 << 20))
        .unwrap();
    let frames = fixture.read_frames();
    let (trailers, _) = frames.last().unwrap();
    assert!(trailers.kind == kind::HEADERS && trailers.has(flag::END_STREAM));
    assert!(fixture.server.streams.is_empty());
}

#[test]
fn long_response_does_not_delay_short_one() {
    let mut fixture = Fixture::new();
    let open_windows = [
        initial_window(1 << 30),
        window_update(CONNECTION_STREAM_ID, 1 << 30),
    ];
    fixture.client_sends(&open_windows.concat()).unwrap();
    // Stream 1 queues a long response first, and then stream 3 a short one.
    for (id, length) in [(1, 10 << 20), (3, 20_000)] {
        fixture
            .client_sends(&request(id, flag::END_STREAM))
            .unwrap();
        fixture.server.send_data(id, chunk(length));
    }
    let frames = fixture.read_frame_headers();
    // The streams take turns, so stream 3 is complete within the first ten frames.
    let last_short_frame = frames.iter().rposition(|(_, stream, _)| *stream == 3);
    assert!(last_short_frame.unwrap() < 10, "{last_short_frame:?}");
}

#[test]
fn chunk_is_counted_until_freed() {
    #[derive(Default)]
    struct SentBytes(AtomicUsize);
    impl Reservation for SentBytes {
        fn record_sent(&self, bytes: usize) {
            self.0.fetch_add(bytes, Relaxed);
        }
    }
    let mut fixture = Fixture::new();
    let reservation = Arc::new(SentBytes::default());
    fixture
        .client_sends(&request(STREAM_ID, flag::END_STREAM))
        .unwrap();
    let counted_chunk = Chunk {
        reservation: Some(reservation.clone()),
        ..chunk(1 << 20)
    };
    fixture.server.send_data(STREAM_ID, counted_chunk);
    fixture.server.send_queued(|_drained_stream| {});
    // The reservation records only the bytes that the client's window admitted.
    assert_eq!(reservation.0.load(Relaxed), DEFAULT_WINDOW as usize);

    // After a reset the output still refers to the chunk, so the reservation lives until the output is written.
    fixture.client_sends(&reset(STREAM_ID)).unwrap();
    assert!(Arc::strong_count(&reservation) > 1);
    fixture.read_frames();
    assert_eq!(Arc::strong_count(&reservation), 1);
}

#[test]
fn windows_reopen_only_for_consumed_bytes() {
    let mut fixture = Fixture::new();
    fixture
        .client_sends(&request(STREAM_ID, flag::NONE))
        .unwrap();
    let data_frame = frame(kind::DATA, flag::NONE, STREAM_ID, &[0; 16 << 10]);
    // 128 frames of 16 KiB fill the stream's window of 2 MiB. Nothing is consumed, so no WINDOW_UPDATE is sent.
    fixture.client_sends(&data_frame.repeat(128)).unwrap();
    assert_eq!(fixture.read_frames(), []);

    // The application consumes 1 MiB, and a WINDOW_UPDATE returns exactly that much to the client.
    fixture.server.reopen_windows(STREAM_ID, 1 << 20);
    let frames = fixture.read_frames();
    let (_, increment) = &frames[0];
    assert_eq!(*increment, (1_u32 << 20).to_be_bytes());

    // 64 frames use up that 1 MiB. One more exceeds the window, and the stream is reset.
    fixture.client_sends(&data_frame.repeat(64)).unwrap();
    assert_eq!(
        fixture.client_sends(&data_frame).unwrap(),
        ["stream 1: reset"]
    );
    let (_, error_code) = fixture.read_frames().remove(0);
    assert_eq!(error_code, [0, 0, 0, ErrorCode::FlowControl as u8]);
}

/// However a stream ends, the connection's window gets all its bytes again.
#[test]
fn connection_window_does_not_leak() {
    let mut fixture = Fixture::new();
    // The connection's window as the client sees it.
    let mut window = CONNECTION_WINDOW as usize;
    const FRAME_BYTES: usize = 8000;
    for id in (1..8000).step_by(2) {
        // The first byte, 9, is the length of the padding.
        let data = frame(kind::DATA, flag::PADDED, id, &[9; FRAME_BYTES]);
        fixture
            .client_sends(&[request(id, flag::NONE), data.clone()].concat())
            .unwrap();
        // The IDs are odd, so `id % 8` rotates through a reset by either side, a discarded and a consumed body.
        match id % 8 {
            1 => fixture.server.reset(id, ErrorCode::Internal),
            3 => _ = fixture.client_sends(&reset(id)),
            5 => fixture.server.discard_request(id),
            _ => fixture.server.reopen_windows(id, usize::MAX),
        }
        fixture.client_sends(&data).unwrap();
        fixture.server.send_end(id, End::NoTrailers);
        fixture.server.discard_request(id);
        // The client has sent `data` twice on this stream.
        window -= 2 * FRAME_BYTES;
        for (header, payload) in fixture.read_frames() {
            if header.kind == kind::WINDOW_UPDATE && header.stream == CONNECTION_STREAM_ID {
                window += u32::from_be_bytes(payload.try_into().unwrap()) as usize;
            }
        }
        // The server sends an update when half of the window is used, so the window never falls much below half.
        assert!(
            window >= CONNECTION_WINDOW as usize / 2 - 2 * FRAME_BYTES,
            "{id}"
        );
    }
    assert!(fixture.server.streams.is_empty());
}

#[test]
fn discarded_request_is_reset_after_response() {
    let mut fixture = Fixture::new();
    fixture
        .client_sends(&request(STREAM_ID, flag::NONE))
        .unwrap();
    fixture.server.discard_request(STREAM_ID);
    // Data of a discarded request causes neither an event nor a reply.
    let events = fixture
        .client_sends(&frame(kind::DATA, flag::NONE, STREAM_ID, b"x"))
        .unwrap();
    assert!(events.is_empty());
    assert_eq!(fixture.read_frames(), []);

    // The response ends with an empty DATA frame, and a reset with its four-byte code stops the request.
    fixture.server.send_end(STREAM_ID, End::NoTrailers);
    let expected_frames = [(kind::DATA, STREAM_ID, 0), (kind::RST_STREAM, STREAM_ID, 4)];
    assert_eq!(fixture.read_frame_headers(), expected_frames);

    // A frame that was still in flight gets no second reset.
    fixture
        .client_sends(&frame(kind::DATA, flag::NONE, STREAM_ID, b"late"))
        .unwrap();
    assert_eq!(fixture.read_frames(), []);
}

#[test]
fn oversized_headers_get_431_and_endless_ones_goaway() {
    let mut fixture = Fixture::new();
    // An HPACK bomb: it adds the field `x` to the table (0x40), with a value whose length 4000 is encoded as 7f a1 1e.
    // Then it refers to that entry (0xbe) 1000 times.
    let bomb = [POST, b"\x40\x01x\x7f\xa1\x1e", &[b'v'; 4000], &[0xbe; 1000]].concat();
    let flags = flag::END_HEADERS | flag::END_STREAM;
    let events = fixture
        .client_sends(&frame(kind::HEADERS, flags, STREAM_ID, &bomb))
        .unwrap();
    assert!(events.is_empty());
    let (_, response_headers) = fixture.read_frames().remove(0);
    assert!(response_headers.ends_with(b"431"));

    // On the next stream, 3, a header block never ends. That fails the whole connection.
    fixture
        .client_sends(&frame(kind::HEADERS, flag::NONE, 3, POST))
        .unwrap();
    let endless = frame(kind::CONTINUATION, flag::NONE, 3, &[]).repeat(10_000);
    let error = fixture.client_sends(&endless).unwrap_err();
    assert_eq!(error.code, ErrorCode::EnhanceYourCalm);
}

#[test]
fn long_response_headers_are_continued() {
    let mut fixture = Fixture::new();
    fixture
        .client_sends(&request(STREAM_ID, flag::END_STREAM))
        .unwrap();
    let mut status = http::HeaderMap::new();
    // This message exceeds the maximum frame size of 16 KiB.
    status.insert("grpc-message", "m".repeat(20_000).parse().unwrap());
    fixture.server.send_grpc_head(STREAM_ID, Some(&status));
    let frames = fixture.read_frames().into_iter();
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
    let report = |server: &mut Connection| {
        server.set_pressure(Pressure::without_budget(server.small_response_bytes()));
    };
    let mut fixture = Fixture::new();
    // With a closed window every response stays queued. Open streams until one is refused and causes no event.
    fixture.client_sends(&initial_window(0)).unwrap();
    // Just below 16 KiB, the response counts as small.
    let response = Bytes::from(vec![0; 16_000]);
    let mut id = 1;
    while !fixture
        .client_sends(&request(id, flag::END_STREAM))
        .unwrap()
        .is_empty()
    {
        let bytes = response.clone();
        let reservation = None;
        fixture.server.send_data(id, Chunk { bytes, reservation });
        report(&mut fixture.server);
        id += 2;
    }
    assert_eq!(fixture.server.streams.len(), (64 << 20) / 16_000 + 1);

    // Resetting one stream frees its response, so the next stream is accepted again.
    fixture.client_sends(&reset(STREAM_ID)).unwrap();
    report(&mut fixture.server);
    assert!(
        !fixture
            .client_sends(&request(id + 2, flag::NONE))
            .unwrap()
            .is_empty()
    );

    // Each change of the initial window adjusts all these streams, so a flood of changes fails the connection.
    let changes = [initial_window(1), initial_window(0)].concat();
    let error = fixture.client_sends(&changes.repeat(10_000)).unwrap_err();
    assert_eq!(error.code, ErrorCode::EnhanceYourCalm);
}

#[test]
fn shared_small_response_limit_spares_light_connections() {
    let mut fixture = Fixture::new();
    fixture.client_sends(&initial_window(0)).unwrap();
    // Other connections have used up the shared limit. Open streams until one is refused and causes no event.
    fixture.server.set_pressure(Pressure::Full);
    let mut id = 1;
    while !fixture
        .client_sends(&request(id, flag::END_STREAM))
        .unwrap()
        .is_empty()
    {
        let bytes = Bytes::from(vec![0; 16_000]);
        let reservation = None;
        fixture.server.send_data(id, Chunk { bytes, reservation });
        id += 2;
    }
    // A connection may always queue 64 KiB. The fifth response of 16,000 bytes exceeds that, so no sixth stream opens.
    assert_eq!(fixture.server.streams.len(), 5);
    fixture.server.check_small_responses().unwrap();

    fixture.server.set_pressure(Pressure::Overdrawn);
    let error = fixture.server.check_small_responses().unwrap_err();
    assert_eq!(error.code, ErrorCode::EnhanceYourCalm);
}

#[test]
fn reset_streams_are_freed_despite_closed_window() {
    let mut fixture = Fixture::new();
    // The client never reopens the connection's window, so most of these responses are still queued at their reset.
    for id in (1..20_000).step_by(2) {
        fixture
            .client_sends(&request(id, flag::END_STREAM))
            .unwrap();
        fixture.server.send_data(id, chunk(1000));
        fixture.read_frames();
        fixture.client_sends(&reset(id)).unwrap();
    }
    assert!(fixture.server.sendable_streams.len() <= RETAINED_STREAM_CAPACITY);
    assert_eq!(fixture.server.small_response_bytes, 0);
}

#[test]
fn ping_ack_waits_unless_responses_are_large() {
    let mut fixture = Fixture::new();
    let ping = frame(kind::PING, flag::NONE, CONNECTION_STREAM_ID, b"12345678");
    let acknowledgement = (kind::PING, CONNECTION_STREAM_ID, 8);
    // A small response leaves the acknowledgement waiting until `ACK_DELAY` has passed.
    fixture
        .client_sends(&[request(STREAM_ID, flag::NONE), ping.clone()].concat())
        .unwrap();
    fixture.server.send_data(STREAM_ID, chunk(5));
    assert_eq!(fixture.read_frame_headers(), [(kind::DATA, STREAM_ID, 5)]);
    assert_eq!(fixture.server.deadline(), Some(fixture.now + ACK_DELAY));
    fixture.advance_time(ACK_DELAY).unwrap();
    let (_, ping_payload) = fixture.read_frames().remove(0);
    assert_eq!(ping_payload, b"12345678");

    // A large response ends the wait, whether the ping arrives before or after it.
    fixture.client_sends(&ping).unwrap();
    assert_eq!(fixture.read_frames(), []);
    fixture.server.send_data(STREAM_ID, chunk(BYTES_PER_ACK));
    assert_eq!(fixture.read_frame_headers().last(), Some(&acknowledgement));
    fixture
        .client_sends(&window_update(CONNECTION_STREAM_ID, 1 << 20))
        .unwrap();
    fixture
        .client_sends(&window_update(STREAM_ID, 1 << 20))
        .unwrap();
    fixture.server.send_data(STREAM_ID, chunk(BYTES_PER_ACK));
    fixture.read_frames();
    fixture.client_sends(&ping).unwrap();
    assert_eq!(fixture.read_frame_headers(), [acknowledgement]);
}

/// Sends pings, each given as (seconds since the previous ping, whether a response precedes it). Returns whether the
/// server closes the connection.
fn pings_cause_disconnect(has_call: bool, pings: &[(u64, bool)]) -> bool {
    let mut fixture = Fixture::new();
    if has_call {
        fixture
            .client_sends(&request(STREAM_ID, flag::NONE))
            .unwrap();
    }
    pings.iter().any(|(interval, is_after_response)| {
        if *is_after_response {
            fixture.server.send_data(STREAM_ID, chunk(1));
        }
        fixture.now += Duration::from_secs(*interval);
        fixture
            .client_sends(&frame(
                kind::PING,
                flag::NONE,
                CONNECTION_STREAM_ID,
                &[0; 8],
            ))
            .is_err()
    })
}

#[test]
fn frequent_pings_disconnect_client() {
    let (with_open_call, without_open_call) = (true, false);
    let ping_after = |seconds: u64| (seconds, false);
    let response_then_ping_after = |seconds: u64| (seconds, true);

    // The minimum interval is 5 s. The first ping is free, two early ones are tolerated, and the third is not.
    assert!(pings_cause_disconnect(with_open_call, &[ping_after(1); 4]));
    assert!(!pings_cause_disconnect(with_open_call, &[ping_after(1); 3]));
    assert!(!pings_cause_disconnect(
        with_open_call,
        &[ping_after(5); 10]
    ));
    // Without a call, a much longer interval applies.
    assert!(pings_cause_disconnect(
        without_open_call,
        &[ping_after(5); 4]
    ));
    // Each response resets the count of early pings.
    let alternating = [response_then_ping_after(1), ping_after(1)];
    assert!(!pings_cause_disconnect(
        with_open_call,
        &alternating.repeat(10)
    ));
}

#[test]
fn silent_client_is_pinged_then_disconnected() {
    let mut fixture = Fixture::new();
    // Any input restarts the keepalive interval. The second round's input acknowledges the first round's ping in time.
    for _ in 0..2 {
        fixture
            .client_sends(&frame(kind::PING, flag::ACK, CONNECTION_STREAM_ID, &[0; 8]))
            .unwrap();
        fixture
            .advance_time(SETTINGS.keepalive_interval / 2)
            .unwrap();
        assert_eq!(fixture.read_frames(), []);
        fixture
            .advance_time(SETTINGS.keepalive_interval / 2)
            .unwrap();
        assert_eq!(
            fixture.read_frame_headers(),
            [(kind::PING, CONNECTION_STREAM_ID, KEEPALIVE_PING.len())]
        );
        fixture
            .advance_time(SETTINGS.keepalive_timeout / 2)
            .unwrap();
    }
    // The second ping is never acknowledged.
    assert!(
        fixture
            .advance_time(SETTINGS.keepalive_timeout / 2)
            .is_err()
    );
}

#[test]
fn shutdown_serves_requests_in_flight() {
    let mut fixture = Fixture::new();
    fixture.server.shut_down();
    let frames = fixture.read_frames();
    let (_, first_goaway) = &frames[0];
    let (_, shutdown_ping) = &frames[1];
    // A GOAWAY holds the last stream ID that is served, and an error code. The first one allows every ID.
    assert_eq!(*first_goaway, [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0]);

    // Stream 1 arrives before the ping's acknowledgement and is served. Stream 3 arrives after it.
    let acknowledgement = frame(kind::PING, flag::ACK, CONNECTION_STREAM_ID, shutdown_ping);
    let input = [
        request(STREAM_ID, flag::END_STREAM),
        acknowledgement,
        request(3, flag::NONE),
    ];
    assert_eq!(
        fixture.client_sends(&input.concat()).unwrap(),
        ["stream 1: request", "stream 1: end"]
    );

    // The final GOAWAY holds the last stream ID 1 and the error code 0, and stream 3 is refused. The shutdown ends with
    // the response to stream 1.
    let frames = fixture.read_frames();
    let (_, final_goaway) = &frames[0];
    let (_, reset_code) = &frames[1];
    assert_eq!(*final_goaway, [0, 0, 0, 1, 0, 0, 0, 0]);
    assert_eq!(*reset_code, [0, 0, 0, ErrorCode::RefusedStream as u8]);
    assert!(!fixture.server.is_drained());
    fixture.server.send_end(STREAM_ID, End::NoTrailers);
    assert!(fixture.server.is_drained());
}
