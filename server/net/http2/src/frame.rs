//! Frame headers, and the numbers of RFC 9113.

/// The first bytes that a client sends.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const FRAME_HEADER_BYTES: usize = 9;
/// The frame payload size that every endpoint must accept. This server accepts no larger frames.
pub(crate) const DEFAULT_MAX_PAYLOAD: usize = 16 << 10;
/// The highest valid value of a client's SETTINGS_MAX_FRAME_SIZE.
pub(crate) const MAX_PAYLOAD: usize = (1 << 24) - 1;
/// The window of a connection and of its streams before any settings.
pub(crate) const DEFAULT_WINDOW: u32 = 65_535;
/// The stream ID of frames that concern the whole connection.
pub(crate) const CONNECTION_STREAM_ID: u32 = 0;
/// The largest stream ID and the largest window. The highest bit of both fields is reserved.
pub(crate) const MAX_U31: u32 = u32::MAX >> 1;

/// Frame types.
pub(crate) mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const PRIORITY: u8 = 2;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PUSH_PROMISE: u8 = 5;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
}

/// Frame flags.
pub(crate) mod flag {
    pub const NONE: u8 = 0;
    pub const ACK: u8 = 0x1;
    pub const END_STREAM: u8 = 0x1;
    pub const END_HEADERS: u8 = 0x4;
    pub const PADDED: u8 = 0x8;
    pub const PRIORITY: u8 = 0x20;
}

/// Identifiers of settings.
pub(crate) mod setting {
    pub const HEADER_TABLE_SIZE: u16 = 1;
    pub const ENABLE_PUSH: u16 = 2;
    pub const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub const INITIAL_WINDOW_SIZE: u16 = 4;
    pub const MAX_FRAME_SIZE: u16 = 5;
    pub const MAX_HEADER_LIST_SIZE: u16 = 6;
}

/// The error codes that this server sends.
#[expect(missing_docs, reason = "each is the code of its name in RFC 9113")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCode {
    NoError = 0,
    Protocol = 1,
    Internal = 2,
    FlowControl = 3,
    StreamClosed = 5,
    FrameSize = 6,
    RefusedStream = 7,
    Compression = 9,
    EnhanceYourCalm = 11,
}

/// Why a connection is closed. The client gets both fields in a GOAWAY frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("HTTP/2 error {code:?}: {reason}")]
pub struct ProtocolError {
    /// The error code.
    pub code: ErrorCode,
    /// The debug data.
    pub reason: &'static str,
}

impl ErrorCode {
    /// A connection error with this code.
    pub(crate) fn because(self, reason: &'static str) -> ProtocolError {
        ProtocolError { code: self, reason }
    }

    /// A connection error with this code and no debug data.
    pub(crate) fn without_reason(self) -> ProtocolError {
        self.because("")
    }
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    /// The length of the payload.
    pub length: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
}

impl FrameHeader {
    /// Parses the nine bytes of a header: three of length, the type, the flags, and four of stream ID.
    pub fn parse(bytes: &[u8; FRAME_HEADER_BYTES]) -> Self {
        let [len0, len1, len2, kind, flags, stream @ ..] = *bytes;
        Self {
            length: u32::from_be_bytes([0, len0, len1, len2]) as usize,
            kind,
            flags,
            stream: read_u31(stream),
        }
    }

    pub fn encode(self) -> [u8; FRAME_HEADER_BYTES] {
        // The length field has only three bytes.
        let [_, len0, len1, len2] = (self.length as u32).to_be_bytes();
        let [id0, id1, id2, id3] = self.stream.to_be_bytes();
        [len0, len1, len2, self.kind, self.flags, id0, id1, id2, id3]
    }

    pub fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The payload of a DATA or HEADERS frame without its padding.
    pub fn strip_padding(self, payload: &[u8]) -> Result<&[u8], ProtocolError> {
        if !self.has(flag::PADDED) {
            return Ok(payload);
        }
        // The first byte holds the length of the padding at the end.
        payload
            .split_first()
            .and_then(|(padding_length, rest)| {
                let length = rest.len().checked_sub(usize::from(*padding_length))?;
                Some(&rest[..length])
            })
            .ok_or(ErrorCode::Protocol.because("padding is longer than its frame"))
    }
}

/// Reads a stream ID or a window increment.
pub(crate) fn read_u31(bytes: [u8; 4]) -> u32 {
    u32::from_be_bytes(bytes) & MAX_U31
}
