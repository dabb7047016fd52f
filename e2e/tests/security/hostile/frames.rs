//! A raw HTTP/2 client that can misbehave: it sends any frame in any order, and reads only on demand.

use std::{io::Write, time::Duration};

use bytes::{BufMut, BytesMut};
use flate2::{Compression, write::GzEncoder};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpStream, UnixStream},
    time::timeout,
};
use tokio_util::either::Either;

// Frame types (RFC 9113, section 6).
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

// Frame flags. Their meaning depends on the frame type.
pub const NO_FLAGS: u8 = 0;
pub const ACK: u8 = 1;
pub const END_STREAM: u8 = 1;
pub const END_HEADERS: u8 = 4;

// The identifiers of settings.
pub const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE_ID: u16 = 4;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The largest flow-control window that HTTP/2 allows.
pub const MAX_WINDOW: u32 = u32::MAX >> 1;
/// The initial window of every connection.
const DEFAULT_WINDOW: u32 = 65_535;
/// The size of the read buffer.
const READ_BYTES: usize = 64 << 10;
/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A received frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

impl Frame {
    /// The value of a setting, if this frame has it.
    pub fn setting(&self, id: u16) -> Option<u32> {
        // Each setting has 2 bytes of identifier and 4 bytes of value.
        let mut settings = self.payload.chunks(6).filter(|_| self.kind == SETTINGS);
        let found = settings.find(|setting| setting[..2] == id.to_be_bytes())?;
        Some(u32::from_be_bytes(found[2..].try_into().unwrap()))
    }
}

/// A connection on which frames are sent as they are given.
pub struct RawConnection {
    stream: BufReader<Either<TcpStream, UnixStream>>,
}

impl RawConnection {
    /// Connects and sends nothing.
    pub async fn connect_without_preface(url: &str) -> Self {
        let stream = match url.split_once("://").unwrap() {
            ("unix", path) => Either::Right(UnixStream::connect(path).await.unwrap()),
            (_, address) => {
                let stream = timeout(TIMEOUT, TcpStream::connect(address)).await.unwrap();
                Either::Left(stream.unwrap())
            }
        };
        Self {
            stream: BufReader::with_capacity(READ_BYTES, stream),
        }
    }

    /// Connects as an HTTP/2 client with a stream window of `window` bytes.
    pub async fn connect_with_window(url: &str, window: u32) -> Self {
        let mut connection = Self::connect_without_preface(url).await;
        connection.send(&opening(window)).await.unwrap();
        connection
    }

    /// Connects as an HTTP/2 client with the largest stream window, so that flow control never delays a response.
    pub async fn connect(url: &str) -> Self {
        Self::connect_with_window(url, MAX_WINDOW).await
    }

    /// Sends bytes. An error means that the server has closed the connection or does not read.
    pub async fn send(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        match timeout(TIMEOUT, self.stream.write_all(bytes)).await {
            Ok(sent) => sent,
            Err(_) => Err(std::io::ErrorKind::TimedOut.into()),
        }
    }

    /// Calls a method with one message.
    pub async fn call(&mut self, stream: u32, path: &str, message: &impl Message) {
        let mut frames = call_headers(stream, path);
        frames.extend(frame(DATA, END_STREAM, stream, &grpc_message(message)));
        self.send(&frames).await.unwrap();
    }

    /// The next frame; `None` when the server has closed the connection.
    pub async fn next(&mut self) -> Option<Frame> {
        let mut head = [0; 9];
        let read = timeout(TIMEOUT, self.stream.read_exact(&mut head)).await;
        read.expect("a frame or a close in time").ok()?;

        // The head of a frame: 3 bytes of length, the type, the flags, and 4 bytes of stream ID.
        let [
            length_high,
            length_mid,
            length_low,
            kind,
            flags,
            stream @ ..,
        ] = head;
        let length = u32::from_be_bytes([0, length_high, length_mid, length_low]);
        let mut payload = vec![0; length as usize];
        self.stream.read_exact(&mut payload).await.ok()?;
        Some(Frame {
            kind,
            flags,
            stream: u32::from_be_bytes(stream),
            payload,
        })
    }

    /// The next frame of a kind; `None` when the server has closed the connection.
    pub async fn next_frame_of_kind(&mut self, kind: u8) -> Option<Frame> {
        loop {
            let frame = self.next().await?;
            if frame.kind == kind {
                return Some(frame);
            }
        }
    }

    /// The body of the next response, up to the end of its stream.
    pub async fn next_body(&mut self) -> Vec<u8> {
        let mut body = Vec::new();
        loop {
            let frame = self.next().await.expect("a response to its end");
            assert!(!matches!(frame.kind, RST_STREAM | GOAWAY), "{frame:?}");
            if frame.kind == DATA {
                body.extend(&frame.payload);
            }
            if matches!(frame.kind, DATA | HEADERS) && frame.flags & END_STREAM != 0 {
                return body;
            }
        }
    }

    /// Reads until the server closes the connection.
    pub async fn read_until_closed(&mut self) {
        while self.next().await.is_some() {}
    }
}

/// The first bytes of an HTTP/2 client with a stream window of `window` bytes.
pub fn opening(window: u32) -> Vec<u8> {
    let mut settings = BytesMut::new();
    settings.put_u16(INITIAL_WINDOW_SIZE_ID);
    settings.put_u32(window);
    let mut opening = PREFACE.to_vec();
    opening.extend(frame(SETTINGS, NO_FLAGS, 0, &settings));
    let window_increment = (MAX_WINDOW - DEFAULT_WINDOW).to_be_bytes();
    opening.extend(frame(WINDOW_UPDATE, NO_FLAGS, 0, &window_increment));
    opening
}

/// Encodes a frame: 3 bytes of length, the type, the flags, the stream ID and the payload.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// The HEADERS frame that starts a gRPC call.
pub fn call_headers(stream: u32, path: &str) -> Vec<u8> {
    call_headers_with(stream, path, &[])
}

/// The HEADERS frame that starts a gRPC call, with extra headers.
pub fn call_headers_with(stream: u32, path: &str, extra_headers: &[(&str, &str)]) -> Vec<u8> {
    call_headers_to("localhost", stream, path, extra_headers)
}

/// The HEADERS frame that starts a gRPC call to `authority`, with extra headers.
pub fn call_headers_to(
    authority: &str,
    stream: u32,
    path: &str,
    extra_headers: &[(&str, &str)],
) -> Vec<u8> {
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", authority),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    let block: Vec<u8> = headers
        .iter()
        .chain(extra_headers)
        .flat_map(|(name, value)| header(name, value))
        .collect();
    frame(HEADERS, END_HEADERS, stream, &block)
}

/// A header as an HPACK literal, without tables and Huffman coding. Its value must be shorter than 127 bytes.
pub fn header(name: &str, value: &str) -> Vec<u8> {
    // The first byte, 0, means "literal with a new name, not indexed".
    let mut header = vec![0, name.len() as u8];
    header.extend(name.bytes());
    header.push(value.len() as u8);
    header.extend(value.bytes());
    header
}

/// A compressed gRPC message: the flag 1, 4 bytes of length, and the message in gzip.
pub fn gzip_grpc_message(message: &impl Message) -> Vec<u8> {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::best());
    gzip.write_all(&message.encode_to_vec()).unwrap();
    let compressed = gzip.finish().unwrap();
    let mut encoded = vec![1];
    encoded.extend((compressed.len() as u32).to_be_bytes());
    encoded.extend(compressed);
    encoded
}

/// An uncompressed gRPC message: the flag 0, 4 bytes of length, and the message.
pub fn grpc_message(message: &impl Message) -> Vec<u8> {
    let mut encoded = vec![0];
    encoded.extend((message.encoded_len() as u32).to_be_bytes());
    encoded.extend(message.encode_to_vec());
    encoded
}
