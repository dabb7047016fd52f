//! Encodes and decodes the frames of etcd's two peer streams.
//!
//! Message stream: eight bytes of length, then the message. Append stream ("msgappv2"): a kind byte, where 0 is a link
//! heartbeat (a keepalive that raft never sees), 1 is entries that continue the last frame, and 2 is a full message.
//! Cairn sends only full messages, which every etcd reads, and reads all three kinds.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use proto::raftpb::{Entry, Message, MessageType};

/// Longer frames are rejected, as in etcd. In a frame of entries, each entry also counts with its size in memory,
/// because an empty entry takes almost no bytes on the wire.
const MAX_FRAME_BYTES: u64 = 512 << 20;
// The first byte of a frame on the append stream, which gives its kind.
const LINK_HEARTBEAT: u8 = 0;
const ENTRIES: u8 = 1;
const FULL_MESSAGE: u8 = 2;
/// The size of a big-endian `u64` on the wire: a length, a number of entries or a commit index.
const U64_BYTES: usize = 8;

/// One of the two streams that a member opens to each other member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// Carries all messages except appends, so that heartbeats never wait behind large entries.
    Message,
    /// Carries raft's `MsgApp` messages.
    Append,
}

impl StreamKind {
    /// Both streams.
    pub const BOTH: [Self; 2] = [Self::Message, Self::Append];

    /// The stream's segment in the path `/raft/stream/{segment}/{member ID}`.
    pub fn path_segment(self) -> &'static str {
        match self {
            Self::Message => "message",
            Self::Append => "msgapp",
        }
    }

    /// The stream's name in etcd's log.
    pub fn name(self) -> &'static str {
        match self {
            Self::Message => "stream Message",
            Self::Append => "stream MsgApp v2",
        }
    }

    /// The stream that a message goes through.
    pub fn for_message(message: &Message) -> Self {
        if message.r#type == Some(MessageType::MsgApp as i32) {
            Self::Append
        } else {
            Self::Message
        }
    }

    /// Encodes a message as a frame of this stream.
    pub fn encode(self, message: &Message) -> Bytes {
        let length = message.encoded_len();
        let mut frame = Vec::with_capacity(1 + U64_BYTES + length);
        if self == Self::Append {
            frame.put_u8(FULL_MESSAGE);
        }
        frame.put_u64(length as u64);
        message.encode_raw(&mut frame);
        frame.into()
    }

    /// The link heartbeat: the frame that keeps an idle stream alive.
    pub fn heartbeat(self) -> Bytes {
        match self {
            Self::Append => Bytes::from_static(&[LINK_HEARTBEAT]),
            Self::Message => self.encode(&Message {
                r#type: Some(MessageType::MsgHeartbeat as i32),
                ..Message::default()
            }),
        }
    }
}

/// Decodes messages from bytes as they arrive. Its memory is bounded by the longest frame.
pub struct Decoder {
    stream_kind: StreamKind,
    /// The IDs of this member (`to`) and of the sender (`from`). Frames of entries do not carry them.
    to: u64,
    from: u64,
    buffer: BytesMut,
    /// The term and index of the last entry on an append stream. The next frame of entries continues from there.
    last_term: u64,
    last_index: u64,
    /// A partly received frame of entries.
    partial_entries: Option<PartialFrame>,
}

/// A frame of entries of which only a part has arrived.
#[derive(Default)]
struct PartialFrame {
    /// Entries that are still to come.
    remaining_entries: u64,
    entries: Vec<Entry>,
    /// The size of the entries so far.
    bytes: u64,
}

impl Decoder {
    /// A decoder of what the member `from` sends to the member `to`.
    pub fn new(stream_kind: StreamKind, to: u64, from: u64) -> Self {
        Self {
            stream_kind,
            to,
            from,
            buffer: BytesMut::new(),
            last_term: 0,
            last_index: 0,
            partial_entries: None,
        }
    }

    /// Adds bytes, and returns all complete raft messages. Link heartbeats only keep the stream alive, and are dropped.
    ///
    /// # Errors
    /// A frame is invalid or too long. The caller must close the stream.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<Vec<Message>, String> {
        self.buffer.extend_from_slice(bytes);
        let mut messages = Vec::new();
        while let Some(frame) = self.next_frame()? {
            if let Frame::Message(message) = frame
                && !is_link_heartbeat(&message)
            {
                messages.push(*message);
            }
        }
        Ok(messages)
    }

    /// Takes the next complete frame from the buffer; `None` if more bytes are needed.
    fn next_frame(&mut self) -> Result<Option<Frame>, String> {
        if self.stream_kind == StreamKind::Message {
            let Some(length) = self.length_at_offset(0)? else {
                return Ok(None);
            };
            return self
                .take_frame(U64_BYTES, length)
                .map(Some)
                .or_else(none_if_incomplete);
        }

        if self.partial_entries.is_some() {
            return self.read_entries();
        }

        // On the append stream, each frame begins with one byte for its kind.
        match self.buffer.first() {
            None => Ok(None),
            Some(&LINK_HEARTBEAT) => {
                self.buffer.advance(1);
                Ok(Some(Frame::Heartbeat))
            }
            Some(&FULL_MESSAGE) => match self.length_at_offset(1)? {
                Some(length) => self
                    .take_frame(1 + U64_BYTES, length)
                    .map(Some)
                    .or_else(none_if_incomplete),
                None => Ok(None),
            },
            Some(&ENTRIES) => {
                let Some(mut count_bytes) = self.buffer.get(1..1 + U64_BYTES) else {
                    return Ok(None);
                };
                self.partial_entries = Some(PartialFrame {
                    remaining_entries: count_bytes.get_u64(),
                    ..PartialFrame::default()
                });
                self.buffer.advance(1 + U64_BYTES);
                self.read_entries()
            }
            Some(kind) => Err(format!("an append frame of unknown kind {kind}")),
        }
    }

    /// Reads the length prefix at `offset` without consuming it; `None` if it has not arrived completely.
    fn length_at_offset(&self, offset: usize) -> Result<Option<usize>, String> {
        let Some(mut bytes) = self.buffer.get(offset..offset + U64_BYTES) else {
            return Ok(None);
        };
        match bytes.get_u64() {
            length if length > MAX_FRAME_BYTES => Err(format!("a frame of {length} bytes")),
            length => Ok(Some(length as usize)),
        }
    }

    /// Consumes a frame that holds a whole message of `length` bytes after `header_length` bytes of header.
    fn take_frame(&mut self, header_length: usize, length: usize) -> Result<Frame, FrameError> {
        if self.buffer.len() < header_length + length {
            return Err(FrameError::Incomplete);
        }
        self.buffer.advance(header_length);
        let body = self.buffer.split_to(length).freeze();
        let message =
            Message::decode(body).map_err(|error| FrameError::Invalid(error.to_string()))?;
        // Remember the position in the log, from which a later frame of entries continues.
        if self.stream_kind == StreamKind::Append {
            self.last_term = message.log_term.unwrap_or_default();
            self.last_index = message.index.unwrap_or_default();
            if let Some(last) = message.entries.last() {
                self.last_term = last.term.unwrap_or_default();
                self.last_index = last.index.unwrap_or_default();
            }
        }
        Ok(Frame::Message(Box::new(message)))
    }

    /// Continues reading a frame of entries: the entries, and then the commit index. Each entry is decoded when it is
    /// complete, so a frame that arrives in many pieces is parsed only once.
    fn read_entries(&mut self) -> Result<Option<Frame>, String> {
        while let Some(partial_entries) = self
            .partial_entries
            .as_ref()
            .filter(|partial_entries| partial_entries.remaining_entries > 0)
        {
            let Some(length) = self.length_at_offset(0)? else {
                return Ok(None);
            };
            // Count each entry's size in memory too, or a flood of empty entries would never reach the limit.
            let frame_bytes = partial_entries.bytes + (length + size_of::<Entry>()) as u64;
            if frame_bytes > MAX_FRAME_BYTES {
                return Err(format!("a frame of more than {MAX_FRAME_BYTES} bytes"));
            }
            if self.buffer.len() < U64_BYTES + length {
                return Ok(None);
            }
            self.buffer.advance(U64_BYTES);
            let body = self.buffer.split_to(length).freeze();
            let entry = Entry::decode(body).map_err(|error| error.to_string())?;
            if let Some(partial_entries) = &mut self.partial_entries {
                partial_entries.entries.push(entry);
                partial_entries.bytes = frame_bytes;
                partial_entries.remaining_entries -= 1;
            }
        }

        let Some(mut commit_bytes) = self.buffer.get(..U64_BYTES) else {
            return Ok(None);
        };
        let commit = commit_bytes.get_u64();
        self.buffer.advance(U64_BYTES);

        // The frame omits everything that follows from the stream's state, so rebuild the whole append from that.
        let message = Message {
            r#type: Some(MessageType::MsgApp as i32),
            from: Some(self.from),
            to: Some(self.to),
            term: Some(self.last_term),
            log_term: Some(self.last_term),
            index: Some(self.last_index),
            commit: Some(commit),
            entries: self.partial_entries.take().unwrap_or_default().entries,
            ..Message::default()
        };
        if let Some(last) = message.entries.last() {
            self.last_index = last.index.unwrap_or_default();
        }
        Ok(Some(Frame::Message(Box::new(message))))
    }
}

enum Frame {
    Message(Box<Message>),
    Heartbeat,
}

enum FrameError {
    Incomplete,
    Invalid(String),
}

/// Maps an incomplete frame to "no frame yet", and an invalid one to an error that ends the stream.
fn none_if_incomplete(error: FrameError) -> Result<Option<Frame>, String> {
    match error {
        FrameError::Incomplete => Ok(None),
        FrameError::Invalid(error) => Err(error),
    }
}

/// Whether this is the message stream's link heartbeat: a heartbeat without sender and receiver.
fn is_link_heartbeat(message: &Message) -> bool {
    message.r#type == Some(MessageType::MsgHeartbeat as i32)
        && message.from.unwrap_or_default() == 0
        && message.to.unwrap_or_default() == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECEIVER_ID: u64 = 1;
    const SENDER_ID: u64 = 2;
    const TERM: u64 = 3;

    /// An append of `entries` that follow the log position `index`. Each entry is given as (term, index).
    fn append(term: u64, index: u64, entries: &[(u64, u64)], commit: u64) -> Message {
        Message {
            r#type: Some(MessageType::MsgApp as i32),
            from: Some(SENDER_ID),
            to: Some(RECEIVER_ID),
            term: Some(term),
            log_term: Some(term),
            index: Some(index),
            commit: Some(commit),
            entries: entries
                .iter()
                .map(|(term, index)| Entry {
                    r#type: Some(0),
                    term: Some(*term),
                    index: Some(*index),
                    data: Some("data".into()),
                })
                .collect(),
            ..Message::default()
        }
    }

    #[test]
    fn messages_decode_at_any_chunk_size() {
        for stream_kind in StreamKind::BOTH {
            // An append of the entries 8 and 9, and an empty one that commits them. Keepalive frames surround both.
            // The arguments are (term, previous index, entries, commit index).
            let messages = [
                append(TERM, 7, &[(TERM, 8), (TERM, 9)], 7),
                append(TERM, 9, &[], 9),
            ];
            let mut bytes = stream_kind.heartbeat().to_vec();
            for message in &messages {
                bytes.extend(stream_kind.encode(message));
                bytes.extend(stream_kind.heartbeat());
            }
            for chunk_size in [1, 2, 7, 1000] {
                let mut decoder = Decoder::new(stream_kind, RECEIVER_ID, SENDER_ID);
                let mut decoded = Vec::new();
                for chunk in bytes.chunks(chunk_size) {
                    decoded.extend(decoder.feed(chunk).unwrap());
                }
                assert_eq!(
                    decoded, messages,
                    "{stream_kind:?} in pieces of {chunk_size}"
                );
            }
        }
    }

    #[test]
    fn entries_frame_continues_previous_frame() {
        // The first append is sent as a whole message. The second continues at index 8, as a frame of entries.
        let first = append(TERM, 7, &[(TERM, 8)], 7);
        let second = append(TERM, 8, &[(TERM, 9), (TERM, 10)], 8);
        let mut bytes = StreamKind::Append.encode(&first).to_vec();
        bytes.push(ENTRIES);
        // The number of entries, each entry with its length, and the commit index.
        bytes.extend(2u64.to_be_bytes());
        for entry in &second.entries {
            let entry = entry.encode_to_vec();
            bytes.extend((entry.len() as u64).to_be_bytes());
            bytes.extend(entry);
        }
        bytes.extend(8u64.to_be_bytes());
        for chunk_size in [1, 5, 1000] {
            let mut decoder = Decoder::new(StreamKind::Append, RECEIVER_ID, SENDER_ID);
            let mut decoded = Vec::new();
            for chunk in bytes.chunks(chunk_size) {
                decoded.extend(decoder.feed(chunk).unwrap());
            }
            assert_eq!(decoded, [first.clone(), second.clone()]);
        }
    }

    #[test]
    fn link_heartbeat_matches_etcd() {
        let heartbeat = StreamKind::Message.heartbeat();
        // The length 2, and a message with only its type (field 1) set to MsgHeartbeat (8).
        assert_eq!(&heartbeat[..], b"\0\0\0\0\0\0\0\x02\x08\x08");
        assert_eq!(&StreamKind::Append.heartbeat()[..], b"\0");
    }

    #[test]
    fn invalid_frame_ends_stream() {
        let assert_rejected = |stream_kind, bytes: &[u8]| {
            let mut decoder = Decoder::new(stream_kind, RECEIVER_ID, SENDER_ID);
            assert!(decoder.feed(bytes).is_err(), "{bytes:?}");
        };
        // An unknown kind, a frame that is too long, and two messages that cannot be decoded.
        assert_rejected(StreamKind::Append, b"\x07");
        assert_rejected(StreamKind::Message, b"\xff\xff\xff\xff\xff\xff\xff\xff");
        assert_rejected(StreamKind::Message, b"\0\0\0\0\0\0\0\x02\xff\xff");
        assert_rejected(StreamKind::Append, b"\x02\0\0\0\0\0\0\0\x01\xff");
        // A frame of entries whose first entry has the maximum length, so that its size in memory exceeds the limit.
        let mut long = vec![ENTRIES];
        long.extend(u64::MAX.to_be_bytes());
        long.extend(MAX_FRAME_BYTES.to_be_bytes());
        assert_rejected(StreamKind::Append, &long);
    }

    #[test]
    fn empty_entries_count_toward_frame_limit() {
        let mut decoder = Decoder::new(StreamKind::Append, RECEIVER_ID, SENDER_ID);
        // Begin a frame of entries that announces `u64::MAX` of them, and leave space for just two in its size limit.
        decoder.feed(&[ENTRIES]).unwrap();
        decoder.feed(&u64::MAX.to_be_bytes()).unwrap();
        let partial_entries = decoder.partial_entries.as_mut().unwrap();
        partial_entries.bytes = MAX_FRAME_BYTES - 2 * size_of::<Entry>() as u64;
        // Each entry of length 0 counts with its size in memory. Two still fit, and the third exceeds the limit.
        let messages = decoder.feed(&[0; 2 * U64_BYTES]);
        assert_eq!(messages.unwrap(), []);
        assert!(decoder.feed(&[0; U64_BYTES]).is_err());
    }
}
