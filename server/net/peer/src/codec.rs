//! The frames of the two streams.
//!
//! Message stream: eight bytes of length, then the message. Append stream ("msgappv2"): a kind byte, where 0 is a link
//! heartbeat, 1 is entries that continue the last frame, and 2 is a whole message. We send only whole messages, which
//! every etcd reads, and read all three kinds.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use proto::raftpb::{Entry, Message, MessageType};

/// Longer frames are rejected, as in etcd. In a frame of entries, each counts with its size in memory, since empty
/// entries take almost nothing on the wire.
const MAX_FRAME_BYTES: u64 = 512 << 20;
const LINK_HEARTBEAT: u8 = 0;
const ENTRIES: u8 = 1;
const FULL_MESSAGE: u8 = 2;
/// Bytes of a length.
const LENGTH_BYTES: usize = 8;

/// Which of the two streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    /// Everything but appends.
    Message,
    /// Appends.
    Append,
}

impl Stream {
    /// Both.
    pub const BOTH: [Self; 2] = [Self::Message, Self::Append];

    /// Its part of the path.
    pub fn path(self) -> &'static str {
        match self {
            Self::Message => "message",
            Self::Append => "msgapp",
        }
    }

    /// What etcd's log calls it.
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

    /// A message as a frame.
    pub fn encode(self, message: &Message) -> Bytes {
        let length = message.encoded_len();
        let mut frame = Vec::with_capacity(1 + LENGTH_BYTES + length);
        if self == Self::Append {
            frame.put_u8(FULL_MESSAGE);
        }
        frame.put_u64(length as u64);
        message.encode_raw(&mut frame);
        frame.into()
    }

    /// What keeps an idle stream alive.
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
    stream: Stream,
    /// This member and the other one. Frames of entries do not carry them.
    to: u64,
    from: u64,
    buffer: BytesMut,
    /// The position that the next entries of an append stream continue from.
    term: u64,
    index: u64,
    /// A partly received frame of entries.
    partial: Option<PartialFrame>,
}

/// A frame of entries that has begun.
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
    pub fn new(stream: Stream, to: u64, from: u64) -> Self {
        Self {
            stream,
            to,
            from,
            buffer: BytesMut::new(),
            term: 0,
            index: 0,
            partial: None,
        }
    }

    /// Adds bytes, and returns all complete messages.
    ///
    /// # Errors
    /// What is wrong; the stream must be closed.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<Vec<Message>, String> {
        self.buffer.extend_from_slice(bytes);
        let mut messages = Vec::new();
        while let Some(frame) = self.next_frame()? {
            if let Frame::Message(message) = frame
                && !is_heartbeat(&message)
            {
                messages.push(*message);
            }
        }
        Ok(messages)
    }

    fn next_frame(&mut self) -> Result<Option<Frame>, String> {
        if self.stream == Stream::Message {
            let Some(length) = self.length_at(0)? else {
                return Ok(None);
            };
            return self
                .take_frame(LENGTH_BYTES, length)
                .map(Some)
                .or_else(wait_if_incomplete);
        }

        if self.partial.is_some() {
            return self.read_entries();
        }

        match self.buffer.first() {
            None => Ok(None),
            Some(&LINK_HEARTBEAT) => {
                self.buffer.advance(1);
                Ok(Some(Frame::Heartbeat))
            }
            Some(&FULL_MESSAGE) => match self.length_at(1)? {
                Some(length) => self
                    .take_frame(1 + LENGTH_BYTES, length)
                    .map(Some)
                    .or_else(wait_if_incomplete),
                None => Ok(None),
            },
            Some(&ENTRIES) => {
                let Some(mut count) = self.buffer.get(1..1 + LENGTH_BYTES) else {
                    return Ok(None);
                };
                self.partial = Some(PartialFrame {
                    remaining_entries: count.get_u64(),
                    ..PartialFrame::default()
                });
                self.buffer.advance(1 + LENGTH_BYTES);
                self.read_entries()
            }
            Some(kind) => Err(format!("an append frame of unknown kind {kind}")),
        }
    }

    fn length_at(&self, offset: usize) -> Result<Option<usize>, String> {
        let Some(mut bytes) = self.buffer.get(offset..offset + LENGTH_BYTES) else {
            return Ok(None);
        };
        match bytes.get_u64() {
            length if length > MAX_FRAME_BYTES => Err(format!("a frame of {length} bytes")),
            length => Ok(Some(length as usize)),
        }
    }

    fn take_frame(&mut self, header_length: usize, length: usize) -> Result<Frame, FrameError> {
        if self.buffer.len() < header_length + length {
            return Err(FrameError::Incomplete);
        }
        self.buffer.advance(header_length);
        let body = self.buffer.split_to(length).freeze();
        let message =
            Message::decode(body).map_err(|error| FrameError::Invalid(error.to_string()))?;
        if self.stream == Stream::Append {
            self.term = message.log_term.unwrap_or_default();
            self.index = message.index.unwrap_or_default();
            if let Some(last) = message.entries.last() {
                self.term = last.term.unwrap_or_default();
                self.index = last.index.unwrap_or_default();
            }
        }
        Ok(Frame::Message(Box::new(message)))
    }

    /// Entries that continue the last frame, then the commit index. Each entry is decoded when it is complete, so a
    /// frame that arrives in many pieces is parsed only once.
    fn read_entries(&mut self) -> Result<Option<Frame>, String> {
        while let Some(partial) = self
            .partial
            .as_ref()
            .filter(|partial| partial.remaining_entries > 0)
        {
            let Some(length) = self.length_at(0)? else {
                return Ok(None);
            };
            let bytes = partial.bytes + (length + size_of::<Entry>()) as u64;
            if bytes > MAX_FRAME_BYTES {
                return Err(format!("a frame of more than {MAX_FRAME_BYTES} bytes"));
            }
            if self.buffer.len() < LENGTH_BYTES + length {
                return Ok(None);
            }
            self.buffer.advance(LENGTH_BYTES);
            let body = self.buffer.split_to(length).freeze();
            let entry = Entry::decode(body).map_err(|error| error.to_string())?;
            if let Some(partial) = &mut self.partial {
                partial.entries.push(entry);
                partial.bytes = bytes;
                partial.remaining_entries -= 1;
            }
        }

        let Some(mut commit) = self.buffer.get(..LENGTH_BYTES) else {
            return Ok(None);
        };
        let commit = commit.get_u64();
        self.buffer.advance(LENGTH_BYTES);

        let message = Message {
            r#type: Some(MessageType::MsgApp as i32),
            from: Some(self.from),
            to: Some(self.to),
            term: Some(self.term),
            log_term: Some(self.term),
            index: Some(self.index),
            commit: Some(commit),
            entries: self.partial.take().unwrap_or_default().entries,
            ..Message::default()
        };
        if let Some(last) = message.entries.last() {
            self.index = last.index.unwrap_or_default();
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

/// An incomplete frame waits; a bad one ends the stream.
fn wait_if_incomplete(error: FrameError) -> Result<Option<Frame>, String> {
    match error {
        FrameError::Incomplete => Ok(None),
        FrameError::Invalid(error) => Err(error),
    }
}

/// The message stream's link heartbeat: a heartbeat without a sender.
fn is_heartbeat(message: &Message) -> bool {
    message.r#type == Some(MessageType::MsgHeartbeat as i32)
        && message.from.unwrap_or_default() == 0
        && message.to.unwrap_or_default() == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An append from member 2 to member 1. Each entry is its term and its index.
    fn append(term: u64, index: u64, entries: &[(u64, u64)], commit: u64) -> Message {
        Message {
            r#type: Some(MessageType::MsgApp as i32),
            from: Some(2),
            to: Some(1),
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
        for stream in Stream::BOTH {
            let messages = [append(3, 7, &[(3, 8), (3, 9)], 7), append(3, 9, &[], 9)];
            let mut bytes = stream.heartbeat().to_vec();
            for message in &messages {
                bytes.extend(stream.encode(message));
                bytes.extend(stream.heartbeat());
            }
            for piece in [1, 2, 7, 1000] {
                let mut decoder = Decoder::new(stream, 1, 2);
                let mut decoded = Vec::new();
                for piece in bytes.chunks(piece) {
                    decoded.extend(decoder.feed(piece).unwrap());
                }
                assert_eq!(decoded, messages, "{stream:?} in pieces of {piece}");
            }
        }
    }

    #[test]
    fn entries_frame_continues_previous_frame() {
        let first = append(3, 7, &[(3, 8)], 7);
        let second = append(3, 8, &[(3, 9), (3, 10)], 8);
        let mut bytes = Stream::Append.encode(&first).to_vec();
        bytes.push(ENTRIES);
        // The number of entries, each entry with its length, and the commit index.
        bytes.extend(2u64.to_be_bytes());
        for entry in &second.entries {
            let entry = entry.encode_to_vec();
            bytes.extend((entry.len() as u64).to_be_bytes());
            bytes.extend(entry);
        }
        bytes.extend(8u64.to_be_bytes());
        for piece in [1, 5, 1000] {
            let mut decoder = Decoder::new(Stream::Append, 1, 2);
            let mut decoded = Vec::new();
            for piece in bytes.chunks(piece) {
                decoded.extend(decoder.feed(piece).unwrap());
            }
            assert_eq!(decoded, [first.clone(), second.clone()]);
        }
    }

    #[test]
    fn link_heartbeat_matches_etcd() {
        let heartbeat = Stream::Message.heartbeat();
        assert_eq!(&heartbeat[..], b"\0\0\0\0\0\0\0\x02\x08\x08");
        assert_eq!(&Stream::Append.heartbeat()[..], b"\0");
    }

    #[test]
    fn invalid_frame_ends_stream() {
        let check = |stream, bytes: &[u8]| {
            let mut decoder = Decoder::new(stream, 1, 2);
            assert!(decoder.feed(bytes).is_err(), "{bytes:?}");
        };
        // An unknown kind, a frame that is too long, and two messages that cannot be decoded.
        check(Stream::Append, b"\x07");
        check(Stream::Message, b"\xff\xff\xff\xff\xff\xff\xff\xff");
        check(Stream::Message, b"\0\0\0\0\0\0\0\x02\xff\xff");
        check(Stream::Append, b"\x02\0\0\0\0\0\0\0\x01\xff");
        // Entries that are too long, together or alone.
        let mut long = b"\x01\xff\xff\xff\xff\xff\xff\xff\xff".to_vec();
        long.extend(MAX_FRAME_BYTES.to_be_bytes());
        check(Stream::Append, &long);
    }

    #[test]
    fn empty_entries_count_toward_frame_limit() {
        let mut decoder = Decoder::new(Stream::Append, 1, 2);
        decoder
            .feed(b"\x01\xff\xff\xff\xff\xff\xff\xff\xff")
            .unwrap();
        let partial = decoder.partial.as_mut().unwrap();
        partial.bytes = MAX_FRAME_BYTES - 2 * size_of::<Entry>() as u64;
        let fed = decoder.feed(&[0; 2 * LENGTH_BYTES]);
        assert_eq!(fed.unwrap(), []);
        assert!(decoder.feed(&[0; LENGTH_BYTES]).is_err());
    }
}
