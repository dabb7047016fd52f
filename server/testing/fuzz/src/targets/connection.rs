//! An HTTP/2 connection: frames in any pieces, with an application that answers in several ways.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http2::{Chunk, Connection, End, Event, Settings};

use super::{join, pieces};

const SETTINGS: Settings = Settings {
    max_concurrent_streams: 16,
    keepalive_interval: Duration::from_secs(1),
    keepalive_timeout: Duration::from_secs(1),
    min_ping_interval: Some(Duration::from_millis(1)),
};
/// More than the initial windows.
static RESPONSE: [u8; 70_000] = [7; 70_000];
const FRAME_HEADER: usize = 9;

// Frame types and flags of RFC 9113.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RST_STREAM: u8 = 3;
const SETTINGS_FRAME: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const ACK: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const HAS_PRIORITY: u8 = 0x20;

pub(super) fn serve(input: &[u8]) {
    let mut now = Instant::now();
    let mut connection = Connection::new(SETTINGS, now);
    let mut open = BTreeSet::new();
    let mut written = Vec::new();
    for piece in pieces(input) {
        let mut started = Vec::new();
        let mut received = Vec::new();
        let result = connection.receive(piece, now, |id, event| match event {
            Event::Request(head) => {
                assert!(open.insert(id), "stream {id} began twice");
                // Whether it is valid or not, it must not panic.
                let _ = head.to_request(());
                started.push(id);
            }
            Event::Data(data) => {
                assert!(
                    open.contains(&id),
                    "data on stream {id} outside its request"
                );
                received.push((id, data.len()));
            }
            Event::End => assert!(open.remove(&id), "stream {id} ended outside its request"),
            Event::Reset => _ = open.remove(&id),
        });

        for (id, bytes) in received {
            connection.release(id, bytes);
        }
        for id in started {
            respond(&mut connection, id);
        }
        if piece.is_empty() {
            connection.shut_down();
        }

        now += Duration::from_millis(piece.len() as u64 % 8);
        let is_alive = result.is_ok() && connection.tick(now).is_ok();
        write_all(&mut connection, &mut written);
        if !is_alive {
            break;
        }
    }
}

fn respond(connection: &mut Connection, id: u32) {
    let length = [0, 10, 5000, RESPONSE.len()][(id / 2 % 4) as usize];
    connection.send_grpc_head(id, None);
    let bytes = Bytes::from_static(&RESPONSE[..length]);
    let receipt = None;
    connection.send_data(id, Chunk { bytes, receipt });
    match id % 3 {
        0 => connection.discard_request(id),
        1 => connection.send_end(id, End::GrpcOk),
        _ => {
            connection.send_end(id, End::Plain);
            connection.discard_request(id);
        }
    }
}

/// Takes all output, which must be whole frames.
fn write_all(connection: &mut Connection, written: &mut Vec<u8>) {
    loop {
        connection.send_queued(|_| {});
        let output = connection.output();
        if output.is_empty() {
            return;
        }
        written.clear();
        for slice in output.slices() {
            written.extend_from_slice(&slice);
        }
        assert_eq!(written.len(), output.len());
        output.advance(written.len());
        let mut rest = &written[..];
        // A frame begins with its 24-bit length.
        while let [high, middle, low, ..] = *rest {
            rest = &rest[FRAME_HEADER + u32::from_be_bytes([0, high, middle, low]) as usize..];
        }
        assert!(rest.is_empty());
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        let header = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream];
        [&header, payload].concat()
    };
    // From RFC 7541, appendix C.4: Huffman codes, and references to the table.
    let first = b"\x83\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
    let second = b"\x83\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf\x0f\x0d\x013";

    // Type, flags, stream and payload.
    let frames = [
        frame(
            SETTINGS_FRAME,
            0,
            0,
            b"\0\x04\0\0\x10\0\0\x01\0\0\0\0\0\x05\0\x01\0\0",
        ),
        frame(HEADERS, END_HEADERS, 1, first),
        frame(DATA, PADDED | END_STREAM, 1, b"\x02abc\0\0"),
        frame(
            HEADERS,
            HAS_PRIORITY,
            3,
            &[b"\0\0\0\x01\x10", &second[..5]].concat(),
        ),
        frame(CONTINUATION, END_HEADERS, 3, &second[5..]),
        frame(DATA, 0, 3, b"abc"),
        frame(HEADERS, END_HEADERS | END_STREAM, 3, b"\xbe"),
        frame(HEADERS, END_HEADERS, 5, b"\x20\x82\x87\x85"),
        frame(HEADERS, END_HEADERS | END_STREAM, 7, &first[..3]),
        frame(WINDOW_UPDATE, 0, 7, b"\0\x10\0\0"),
        frame(WINDOW_UPDATE, 0, 0, b"\0\x10\0\0"),
        frame(SETTINGS_FRAME, 0, 0, b"\0\x04\0\0\0\0"),
        frame(PRIORITY, 0, 9, b"\0\0\0\0\0"),
        frame(RST_STREAM, 0, 5, b"\0\0\0\x08"),
        frame(PING, 0, 0, b"12345678"),
        // An empty piece starts the shutdown.
        Vec::new(),
        frame(PING, ACK, 0, b"shutdown"),
        frame(GOAWAY, 0, 0, &[0; 8]),
    ];
    let bytes = frames.concat();
    vec![join(frames), join([&bytes]), join(bytes.chunks(7))]
}
