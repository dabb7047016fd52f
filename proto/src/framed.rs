//! Server responses whose repeated field is already encoded ("framed"). The store keeps KeyValues in their wire format,
//! so they are copied into a range or watch response without decoding. Clients receive the same bytes as for the
//! `etcdserverpb` messages of the same names.

use std::{any::Any, sync::Arc};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::{
    DecodeError, Message,
    encoding::{self, DecodeContext, WireType},
};

use crate::{
    etcdserverpb::{self, ResponseHeader},
    mvccpb::{self, event::EventType},
};

// The protobuf field numbers of `RangeResponse` in `rpc.proto`.
const RANGE_HEADER: u32 = 1;
const RANGE_KVS_FIELD: u32 = 2;
const RANGE_MORE: u32 = 3;
const RANGE_COUNT: u32 = 4;

// The protobuf field numbers of `WatchResponse` in `rpc.proto`.
const WATCH_HEADER: u32 = 1;
const WATCH_ID: u32 = 2;
const WATCH_CREATED: u32 = 3;
const WATCH_CANCELED: u32 = 4;
const WATCH_COMPACT_REVISION: u32 = 5;
const WATCH_CANCEL_REASON: u32 = 6;
const WATCH_FRAGMENT: u32 = 7;
const WATCH_EVENTS_FIELD: u32 = 11;

// The protobuf field numbers of `mvccpb.Event`.
const EVENT_TYPE: u32 = 1;
const EVENT_KV: u32 = 2;
const EVENT_PREV_KV: u32 = 3;

/// The KeyValues of a [`RangeResponse`].
pub type KeyValues = Framed<RANGE_KVS_FIELD>;
/// The events of a [`WatchResponse`].
pub type Events = Framed<WATCH_EVENTS_FIELD>;

/// The encoded messages of the repeated field `FIELD`, each preceded by its tag and length. Clones share the bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Framed<const FIELD: u32> {
    bytes: Bytes,
    count: usize,
    guard: KeepAlive,
}

/// Keeps a value, such as a memory reservation, alive as long as the messages exist. It is not part of the wire format,
/// so all instances compare equal.
#[derive(Clone, Debug, Default)]
struct KeepAlive(Option<Arc<dyn Any + Send + Sync>>);

impl PartialEq for KeepAlive {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for KeepAlive {}

/// Builds the KeyValues of a [`RangeResponse`].
pub type KeyValuesBuilder = FramedBuilder<RANGE_KVS_FIELD>;
/// Builds the events of a [`WatchResponse`].
pub type EventsBuilder = FramedBuilder<WATCH_EVENTS_FIELD>;

/// Builds a [`Framed`], one message at a time.
#[derive(Debug, Default)]
pub struct FramedBuilder<const FIELD: u32> {
    bytes: BytesMut,
    count: usize,
}

/// `etcdserverpb.RangeResponse`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RangeResponse {
    /// The responding member and its revision.
    pub header: Option<ResponseHeader>,
    /// The matching keys, in the requested order.
    pub kvs: KeyValues,
    /// Whether there are more keys than the request's limit.
    pub more: bool,
    /// How many keys the range has.
    pub count: i64,
}

/// `etcdserverpb.WatchResponse`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WatchResponse {
    /// The responding member, and the revision up to which the watcher has all events.
    pub header: Option<ResponseHeader>,
    /// The watcher. -1 means no watcher, or all watchers of the stream.
    pub watch_id: i64,
    /// Whether this is the response to a create request.
    pub created: bool,
    /// Whether the watcher was canceled.
    pub canceled: bool,
    /// The oldest revision that can still be watched, when the watcher asked for an older one.
    pub compact_revision: i64,
    /// Why it was canceled.
    pub cancel_reason: String,
    /// Whether more fragments of this response follow.
    pub fragment: bool,
    /// The events.
    pub events: Events,
}

impl<const FIELD: u32> Framed<FIELD> {
    /// How many messages there are.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The encoded size of all messages in bytes, including their tags and lengths.
    pub fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether there are no messages.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the same messages, which keep `guard` alive until their last clone is dropped.
    #[must_use]
    pub fn with_guard(self, guard: impl Any + Send + Sync) -> Self {
        Self {
            // The new guard wraps the previous one, so both stay alive.
            guard: KeepAlive(Some(Arc::new((self.guard.0, guard)))),
            ..self
        }
    }

    /// Copies the messages of all `parts` into one buffer. The result keeps none of their guards alive.
    pub fn concat(parts: &[Self]) -> Self {
        let bytes: Vec<&[u8]> = parts.iter().map(|part| &part.bytes[..]).collect();
        Self {
            bytes: bytes.concat().into(),
            count: parts.iter().map(Self::count).sum(),
            guard: KeepAlive::default(),
        }
    }

    /// Splits off the leading messages that together have less than `max_bytes`, but at least one message. Both parts
    /// share the buffer and the guard.
    #[must_use]
    pub fn split_first(&mut self, max_bytes: usize) -> Self {
        let mut rest = &self.bytes[..];
        let mut length = 0;
        let mut count = 0;
        // Skip one message at a time. `length` and `count` cover the messages that are known to fit.
        while let Ok((tag, wire_type)) = encoding::decode_key(&mut rest)
            && encoding::skip_field(wire_type, tag, &mut rest, DecodeContext::default()).is_ok()
            && (count == 0 || self.bytes.len() - rest.len() < max_bytes)
        {
            length = self.bytes.len() - rest.len();
            count += 1;
        }
        self.count -= count;
        Self {
            bytes: self.bytes.split_to(length),
            count,
            guard: self.guard.clone(),
        }
    }

    /// The encoded messages. The result keeps no guard alive.
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    fn encode(&self, buf: &mut impl BufMut) {
        buf.put_slice(&self.bytes);
    }

    /// Reads one message of the repeated field from `buf`, and appends it without decoding it.
    fn merge(
        &mut self,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        let mut message = Bytes::new();
        encoding::bytes::merge(wire_type, &mut message, buf, ctx)?;
        let mut builder = FramedBuilder {
            bytes: std::mem::take(&mut self.bytes).into(),
            count: self.count,
        };
        builder.push(&message);
        *self = builder.finish();
        Ok(())
    }
}

impl<const FIELD: u32> FramedBuilder<FIELD> {
    /// Reserves capacity for this many more bytes.
    pub fn reserve(&mut self, additional_bytes: usize) {
        self.bytes.reserve(additional_bytes);
    }

    /// The number of messages so far.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Their size so far, in bytes.
    pub fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    /// Adds an encoded message.
    pub fn push(&mut self, encoded: &[u8]) {
        self.push_parts(&[encoded]);
    }

    /// Adds an encoded message that comes in parts.
    pub fn push_parts(&mut self, parts: &[&[u8]]) {
        self.begin_message(parts.iter().map(|part| part.len()).sum());
        parts.iter().for_each(|part| self.bytes.put_slice(part));
    }

    /// Returns the messages that were added.
    pub fn finish(self) -> Framed<FIELD> {
        // The memory for clients counts the length, so a reservation that was far too large must not stay.
        let is_mostly_unused = self.bytes.len() < self.bytes.capacity() / 2;
        Framed {
            bytes: if is_mostly_unused {
                Bytes::copy_from_slice(&self.bytes)
            } else {
                self.bytes.freeze()
            },
            count: self.count,
            guard: KeepAlive::default(),
        }
    }

    /// Writes the tag and length of the next message. The caller must append exactly `length` bytes.
    fn begin_message(&mut self, length: usize) {
        encoding::encode_key(FIELD, WireType::LengthDelimited, &mut self.bytes);
        encoding::encode_varint(length as u64, &mut self.bytes);
        self.count += 1;
    }
}

impl EventsBuilder {
    /// Adds an event of encoded KeyValues.
    pub fn push_event(&mut self, kind: EventType, kv: &[u8], prev_kv: Option<&[u8]>) {
        self.begin_message(unprefixed_event_bytes(kind, kv, prev_kv));
        let kind = kind as i32;
        // Protobuf omits a field with its default value, here `PUT`.
        if kind != 0 {
            encoding::int32::encode(EVENT_TYPE, &kind, &mut self.bytes);
        }
        self.put_field(EVENT_KV, kv);
        if let Some(prev) = prev_kv {
            self.put_field(EVENT_PREV_KV, prev);
        }
    }

    fn put_field(&mut self, field: u32, encoded: &[u8]) {
        encoding::encode_key(field, WireType::LengthDelimited, &mut self.bytes);
        encoding::encode_varint(encoded.len() as u64, &mut self.bytes);
        self.bytes.put_slice(encoded);
    }
}

/// The number of bytes that [`EventsBuilder::push_event`] adds.
pub fn event_bytes(kind: EventType, kv: &[u8], prev_kv: Option<&[u8]>) -> usize {
    field_bytes(
        WATCH_EVENTS_FIELD,
        unprefixed_event_bytes(kind, kv, prev_kv),
    )
}

/// The encoded size of an event, without the tag and length that precede it.
fn unprefixed_event_bytes(kind: EventType, kv: &[u8], prev_kv: Option<&[u8]>) -> usize {
    let mut length = field_bytes(EVENT_KV, kv.len());
    length += prev_kv.map_or(0, |prev| field_bytes(EVENT_PREV_KV, prev.len()));
    let kind = kind as i32;
    // Protobuf omits a field with its default value, here `PUT`.
    if kind != 0 {
        length += encoding::int32::encoded_len(EVENT_TYPE, &kind);
    }
    length
}

/// The encoded size of a field with `length` bytes of content.
fn field_bytes(field: u32, length: usize) -> usize {
    encoding::key_len(field) + encoding::encoded_len_varint(length as u64) + length
}

/// Encodes messages as the repeated field `FIELD`.
fn encode_repeated<'a, const FIELD: u32, M: Message + 'a>(
    messages: impl IntoIterator<Item = &'a M>,
) -> Framed<FIELD> {
    let mut builder = FramedBuilder::default();
    for message in messages {
        let length = message.encoded_len();
        builder.reserve(field_bytes(FIELD, length));
        builder.begin_message(length);
        message.encode_raw(&mut builder.bytes);
    }
    builder.finish()
}

impl<'a> FromIterator<&'a mvccpb::KeyValue> for KeyValues {
    fn from_iter<I: IntoIterator<Item = &'a mvccpb::KeyValue>>(kvs: I) -> Self {
        encode_repeated(kvs)
    }
}

impl<'a> FromIterator<&'a mvccpb::Event> for Events {
    fn from_iter<I: IntoIterator<Item = &'a mvccpb::Event>>(events: I) -> Self {
        encode_repeated(events)
    }
}

impl From<etcdserverpb::RangeResponse> for RangeResponse {
    fn from(response: etcdserverpb::RangeResponse) -> Self {
        Self {
            header: response.header,
            kvs: response.kvs.iter().collect(),
            more: response.more,
            count: response.count,
        }
    }
}

// Like generated code, these implementations omit fields that have their default value.
impl Message for RangeResponse {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        if let Some(header) = &self.header {
            encoding::message::encode(RANGE_HEADER, header, buf);
        }
        self.kvs.encode(buf);
        if self.more {
            encoding::bool::encode(RANGE_MORE, &self.more, buf);
        }
        if self.count != 0 {
            encoding::int64::encode(RANGE_COUNT, &self.count, buf);
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            RANGE_HEADER => {
                let header = self.header.get_or_insert_default();
                encoding::message::merge(wire_type, header, buf, ctx)
            }
            RANGE_KVS_FIELD => self.kvs.merge(wire_type, buf, ctx),
            RANGE_MORE => encoding::bool::merge(wire_type, &mut self.more, buf, ctx),
            RANGE_COUNT => encoding::int64::merge(wire_type, &mut self.count, buf, ctx),
            _ => encoding::skip_field(wire_type, tag, buf, ctx),
        }
    }

    fn encoded_len(&self) -> usize {
        let mut length = self.kvs.byte_len();
        if let Some(header) = &self.header {
            length += encoding::message::encoded_len(RANGE_HEADER, header);
        }
        if self.more {
            length += encoding::bool::encoded_len(RANGE_MORE, &self.more);
        }
        if self.count != 0 {
            length += encoding::int64::encoded_len(RANGE_COUNT, &self.count);
        }
        length
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Message for WatchResponse {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        if let Some(header) = &self.header {
            encoding::message::encode(WATCH_HEADER, header, buf);
        }
        if self.watch_id != 0 {
            encoding::int64::encode(WATCH_ID, &self.watch_id, buf);
        }
        for (field, flag) in [
            (WATCH_CREATED, self.created),
            (WATCH_CANCELED, self.canceled),
        ] {
            if flag {
                encoding::bool::encode(field, &flag, buf);
            }
        }
        if self.compact_revision != 0 {
            encoding::int64::encode(WATCH_COMPACT_REVISION, &self.compact_revision, buf);
        }
        if !self.cancel_reason.is_empty() {
            encoding::string::encode(WATCH_CANCEL_REASON, &self.cancel_reason, buf);
        }
        if self.fragment {
            encoding::bool::encode(WATCH_FRAGMENT, &self.fragment, buf);
        }
        self.events.encode(buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            WATCH_HEADER => {
                let header = self.header.get_or_insert_default();
                encoding::message::merge(wire_type, header, buf, ctx)
            }
            WATCH_ID => encoding::int64::merge(wire_type, &mut self.watch_id, buf, ctx),
            WATCH_CREATED => encoding::bool::merge(wire_type, &mut self.created, buf, ctx),
            WATCH_CANCELED => encoding::bool::merge(wire_type, &mut self.canceled, buf, ctx),
            WATCH_COMPACT_REVISION => {
                encoding::int64::merge(wire_type, &mut self.compact_revision, buf, ctx)
            }
            WATCH_CANCEL_REASON => {
                encoding::string::merge(wire_type, &mut self.cancel_reason, buf, ctx)
            }
            WATCH_FRAGMENT => encoding::bool::merge(wire_type, &mut self.fragment, buf, ctx),
            WATCH_EVENTS_FIELD => self.events.merge(wire_type, buf, ctx),
            _ => encoding::skip_field(wire_type, tag, buf, ctx),
        }
    }

    fn encoded_len(&self) -> usize {
        let mut length = self.events.byte_len();
        if let Some(header) = &self.header {
            length += encoding::message::encoded_len(WATCH_HEADER, header);
        }
        if self.watch_id != 0 {
            length += encoding::int64::encoded_len(WATCH_ID, &self.watch_id);
        }
        for (field, flag) in [
            (WATCH_CREATED, self.created),
            (WATCH_CANCELED, self.canceled),
            (WATCH_FRAGMENT, self.fragment),
        ] {
            if flag {
                length += encoding::bool::encoded_len(field, &flag);
            }
        }
        if self.compact_revision != 0 {
            length += encoding::int64::encoded_len(WATCH_COMPACT_REVISION, &self.compact_revision);
        }
        if !self.cancel_reason.is_empty() {
            length += encoding::string::encoded_len(WATCH_CANCEL_REASON, &self.cancel_reason);
        }
        length
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fmt::Debug;

    use super::*;

    /// A KeyValue with a value of `value_bytes` bytes. The numbers are arbitrary, with varints of different lengths.
    fn key_value(key: &'static str, value_bytes: usize) -> mvccpb::KeyValue {
        mvccpb::KeyValue {
            key: key.into(),
            create_revision: 2,
            mod_revision: 300,
            version: 4,
            value: vec![7; value_bytes].into(),
            lease: -1,
        }
    }

    fn header() -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: u64::MAX,
            member_id: 1,
            revision: 7,
            raft_term: 2,
        })
    }

    /// Asserts that the framed message encodes to the same bytes as the generated one, decodes from them, and fails to
    /// decode if they are truncated.
    fn assert_same_encoding<P, F>(generated: &P, framed: &F)
    where
        P: Message + Default + PartialEq + Debug,
        F: Message + Default + PartialEq + Debug,
    {
        let bytes = generated.encode_to_vec();
        assert_eq!(framed.encode_to_vec(), bytes);
        assert_eq!(framed.encoded_len(), bytes.len());
        assert_eq!(&F::decode(&bytes[..]).unwrap(), framed);
        let truncated = &bytes[..bytes.len().saturating_sub(1)];
        assert_eq!(F::decode(truncated).is_err(), !bytes.is_empty());
    }

    #[test]
    fn range_response_encodes_like_generated_message() {
        let lists = [
            vec![],
            vec![key_value("", 0)],
            vec![key_value("a", 1), key_value("b", 300)],
        ];
        for kvs in lists {
            // Once with default values, which are omitted, and once with all fields set.
            for (header, more, count) in [(None, false, 0), (header(), true, -1)] {
                let generated = etcdserverpb::RangeResponse {
                    header,
                    kvs: kvs.clone(),
                    more,
                    count,
                };
                let framed = RangeResponse::from(generated.clone());
                assert_eq!(framed.kvs.count(), kvs.len());
                assert_same_encoding(&generated, &framed);
            }
        }
    }

    #[test]
    fn watch_response_encodes_like_generated_message() {
        let event = |kind: EventType, prev_kv: Option<mvccpb::KeyValue>| mvccpb::Event {
            r#type: kind as i32,
            // A value of 200 bytes needs a two-byte length prefix.
            kv: Some(key_value("a", 200)),
            prev_kv,
        };
        let events = vec![
            event(EventType::Put, None),
            event(EventType::Put, Some(key_value("a", 3))),
            event(EventType::Delete, Some(key_value("", 0))),
            event(EventType::Delete, None),
        ];

        // Build the same events from encoded KeyValues. `event_bytes` must predict the size of each.
        let mut builder = EventsBuilder::default();
        for event in &events {
            let kind = event.r#type();
            let encode = |kv: &Option<mvccpb::KeyValue>| kv.as_ref().map(Message::encode_to_vec);
            let prev = encode(&event.prev_kv);
            let kv = encode(&event.kv).unwrap();
            let length_before = builder.byte_len();
            builder.push_event(kind, &kv, prev.as_deref());
            let added = builder.byte_len() - length_before;
            assert_eq!(added, event_bytes(kind, &kv, prev.as_deref()));
        }
        let pre_encoded_events = builder.finish();
        assert_eq!(pre_encoded_events, events.iter().collect());

        // Once with default values, which are omitted, and once with all fields set.
        for (header, bool_value, int_value, reason) in
            [(None, false, 0, ""), (header(), true, -1, "gone")]
        {
            let generated = etcdserverpb::WatchResponse {
                header,
                watch_id: int_value,
                created: bool_value,
                canceled: bool_value,
                compact_revision: int_value,
                cancel_reason: reason.to_owned(),
                fragment: bool_value,
                events: events.clone(),
            };
            let framed = WatchResponse {
                header,
                watch_id: int_value,
                created: bool_value,
                canceled: bool_value,
                compact_revision: int_value,
                cancel_reason: reason.to_owned(),
                fragment: bool_value,
                events: pre_encoded_events.clone(),
            };
            assert_same_encoding(&generated, &framed);
        }
    }
}
