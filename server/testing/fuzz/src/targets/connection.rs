//! Fuzzes the server side of an HTTP/2 connection, with frames that are split arbitrarily across reads.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http2::{Chunk, Connection, End, Event, Settings};

use super::{join, pieces};

const CONNECTION_SETTINGS: Settings = Settings {
    max_concurrent_streams: 16,
    keepalive_interval: Duration::from_secs(1),
    keepalive_timeout: Duration::from_secs(1),
    min_ping_interval: Some(Duration::from_millis(1)),
};
/// A response body that is larger than HTTP/2's initial flow-control window of 65,535 bytes.
static RESPONSE: [u8; 70_000] = [7; 70_000];
const FRAME_HEADER_BYTES: usize = 9;

// Frame types and flags of RFC 9113.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const ACK: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const HAS_PRIORITY: u8 = 0x20;

/// Feeds each length-prefixed piece of the input to a server connection, as one read from the socket.
pub(super) fn serve(input: &[u8]) {
    let mut now = Instant::now();
    let mut connection = Connection::new(CONNECTION_SETTINGS, now);
    let mut open_streams = BTreeSet::new();
    let mut scratch = Vec::new();
    for piece in pieces(input) {
        let mut new_streams = Vec::new();
        let mut received_lengths = Vec::new();
        let result = connection.receive(piece, now, |stream_id, event| match event {
            Event::Request(head) => {
                assert!(
                    open_streams.insert(stream_id),
                    "stream {stream_id} began twice"
                );
                // Converting the headers may fail, but must not panic.
                let _ = head.to_request(());
                new_streams.push(stream_id);
            }
            Event::Data(data) => {
                assert!(
                    open_streams.contains(&stream_id),
                    "data on stream {stream_id} outside its request"
                );
                received_lengths.push((stream_id, data.len()));
            }
            Event::End => assert!(
                open_streams.remove(&stream_id),
                "stream {stream_id} ended outside its request"
            ),
            Event::Reset => _ = open_streams.remove(&stream_id),
        });

        for (stream_id, bytes) in received_lengths {
            connection.reopen_windows(stream_id, bytes);
        }
        for stream_id in new_streams {
            respond(&mut connection, stream_id);
        }
        // An empty piece stands for a graceful shutdown of the server.
        if piece.is_empty() {
            connection.shut_down();
        }

        // Let the input control the clock too, so that timers fire.
        now += Duration::from_millis(piece.len() as u64 % 8);
        let is_alive = result.is_ok() && connection.tick(now).is_ok();
        drain_and_check_output(&mut connection, &mut scratch);
        if !is_alive {
            break;
        }
    }
}

/// Answers a request. The stream ID selects the length of the response and how it ends; client stream IDs are odd.
fn respond(connection: &mut Connection, stream_id: u32) {
    let length = [0, 10, 5000, RESPONSE.len()][(stream_id / 2 % 4) as usize];
    connection.send_grpc_head(stream_id, None);
    let bytes = Bytes::from_static(&RESPONSE[..length]);
    let reservation = None;
    connection.send_data(stream_id, Chunk { bytes, reservation });
    match stream_id % 3 {
        0 => connection.discard_request(stream_id),
        1 => connection.send_end(stream_id, End::GrpcOk),
        _ => {
            connection.send_end(stream_id, End::NoTrailers);
            connection.discard_request(stream_id);
        }
    }
}

/// Takes all pending output, and asserts that it consists of whole frames.
fn drain_and_check_output(connection: &mut Connection, scratch: &mut Vec<u8>) {
    loop {
        connection.send_queued(|_| {});
        let output = connection.output();
        if output.is_empty() {
            return;
        }
        scratch.clear();
        for slice in output.slices() {
            scratch.extend_from_slice(&slice);
        }
        assert_eq!(scratch.len(), output.len());
        output.advance(scratch.len());
        let mut rest = &scratch[..];
        // A frame begins with its 24-bit length.
        while let [high, middle, low, ..] = *rest {
            rest =
                &rest[FRAME_HEADER_BYTES + u32::from_be_bytes([0, high, middle, low]) as usize..];
        }
        assert!(rest.is_empty());
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        let header = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream];
        [&header, payload].concat()
    };
    // HPACK header blocks, adapted from RFC 7541, appendix C.4. They have Huffman codes and references to the table.
    let first_headers = b"\x83\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
    let second_headers = b"\x83\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf\x0f\x0d\x013";

    // Type, flags, stream and payload.
    let frames = [
        // INITIAL_WINDOW_SIZE = 4096, HEADER_TABLE_SIZE = 0, MAX_FRAME_SIZE = 65536.
        frame(
            SETTINGS,
            0,
            0,
            b"\0\x04\0\0\x10\0\0\x01\0\0\0\0\0\x05\0\x01\0\0",
        ),
        // Stream 1: a request whose data has two bytes of padding.
        frame(HEADERS, END_HEADERS, 1, first_headers),
        frame(DATA, PADDED | END_STREAM, 1, b"\x02abc\0\0"),
        // Stream 3: headers with a priority, split over two frames; then data and trailers.
        frame(
            HEADERS,
            HAS_PRIORITY,
            3,
            &[b"\0\0\0\x01\x10", &second_headers[..5]].concat(),
        ),
        frame(CONTINUATION, END_HEADERS, 3, &second_headers[5..]),
        frame(DATA, 0, 3, b"abc"),
        frame(HEADERS, END_HEADERS | END_STREAM, 3, b"\xbe"),
        // Stream 5: a table size update to 0, then GET, https and /index.html from the static table.
        frame(HEADERS, END_HEADERS, 5, b"\x20\x82\x87\x85"),
        // Stream 7: only method, scheme and path, without a body.
        frame(HEADERS, END_HEADERS | END_STREAM, 7, &first_headers[..3]),
        // The windows of stream 7 and of the connection grow by 1 MiB. Then INITIAL_WINDOW_SIZE becomes 0.
        frame(WINDOW_UPDATE, 0, 7, b"\0\x10\0\0"),
        frame(WINDOW_UPDATE, 0, 0, b"\0\x10\0\0"),
        frame(SETTINGS, 0, 0, b"\0\x04\0\0\0\0"),
        frame(PRIORITY, 0, 9, b"\0\0\0\0\0"),
        // The error code 8 is CANCEL.
        frame(RST_STREAM, 0, 5, b"\0\0\0\x08"),
        frame(PING, 0, 0, b"12345678"),
        // An empty read makes the target start a graceful shutdown.
        Vec::new(),
        frame(PING, ACK, 0, b"shutdown"),
        frame(GOAWAY, 0, 0, &[0; 8]),
    ];
    let bytes = frames.concat();
    // The same bytes arrive frame by frame, all at once, and in reads of 7 bytes.
    vec![join(frames), join([&bytes]), join(bytes.chunks(7))]
}
