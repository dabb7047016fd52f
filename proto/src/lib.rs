//! etcd's messages: the client API, raft, the write-ahead log, membership, and the content of raft entries. The
//! `.proto` files are ours; packages, names, types and field numbers are etcd's.
//!
//! Owns: the wire format of everything that crosses a process boundary or is stored in the log.
//!
//! Must never know: what any message means. It has no logic, and no tonic unless the feature `grpc` enables clients and
//! servers.
//!
//! Start reading in `proto/etcdserverpb/rpc.proto`, then `raft_internal.proto`. `framed.rs` builds range and watch
//! responses from stored bytes. `text.rs` formats requests for logs, and `keys.rs` turns a prefix into a range.

#[cfg(feature = "grpc")]
mod codec;
pub mod entries;
pub mod errors;
pub mod framed;
pub mod keys;
pub mod text;
mod undecoded;

pub use undecoded::Undecoded;

/// The gRPC metadata key with which a client requires a leader. If its value is `true`, a member without a leader refuses
/// the call instead of letting it wait.
pub const HAS_LEADER: &str = "hasleader";
/// The metadata key of a caller that has another member to try. A member that drains its clients then refuses the call
/// without executing it, and returns the key.
pub const REDIRECT: &str = "cairn-redirect";
/// The metadata key in which a proxy, such as `cairn mcp`, names its own caller. Cairn audits the name without trusting
/// it, and etcd ignores it.
pub const ON_BEHALF_OF: &str = "cairn-on-behalf-of-bin";

// Generated items have no documentation of their own: see the .proto files.
macro_rules! package {
    ($name:ident, $doc:literal) => {
        #[doc = $doc]
        #[allow(missing_docs, clippy::all, clippy::too_many_lines)]
        pub mod $name {
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".rs"));
        }
    };
}

package!(authpb, "Users, roles and permissions.");
package!(
    cairnpb,
    "Cairn's own messages: the stream of log entries for backups, their archived form, the roles of sites, and usage reports."
);
package!(
    etcdserverpb,
    "The client API and the content of raft entries."
);
package!(leasepb, "Leases as the store keeps them.");
package!(membershippb, "Membership as it goes through the log.");
package!(mvccpb, "Keys with their revisions, and events.");
package!(raftpb, "Raft messages, entries and states.");
package!(snappb, "The frame of a `.snap` file.");
package!(
    v3electionpb,
    "Elections that the server runs for the client."
);
package!(v3lockpb, "Locks that the server takes for the client.");
package!(walpb, "Records of the write-ahead log.");

/// The health service, which is gRPC's own.
#[allow(missing_docs, clippy::all, clippy::too_many_lines)]
pub mod health {
    include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
}

/// etcd's `.proto` files, compiled: an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
/// The same with Cairn's own files.
pub const ALL_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/all_descriptors.bin"));

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use prost::Message;

    use super::*;

    /// Asserts that a message encodes to exactly these bytes, and decodes from them.
    fn assert_encoding<M: Message + Default + PartialEq + std::fmt::Debug>(
        message: &M,
        expected: &[u8],
    ) {
        assert_eq!(message.encode_to_vec(), expected);
        assert_eq!(&M::decode(expected).unwrap(), message);
    }

    #[test]
    fn key_value_encodes_like_etcd() {
        let kv = mvccpb::KeyValue {
            key: "foo".into(),
            create_revision: 2,
            mod_revision: 3,
            version: 2,
            value: "bar".into(),
            lease: 0,
        };
        // Each field starts with a tag: 0x0a key, 0x10 create_revision, 0x18 mod_revision, 0x20 version, 0x2a value.
        assert_encoding(&kv, b"\x0a\x03foo\x10\x02\x18\x03\x20\x02\x2a\x03bar");
    }

    #[test]
    fn put_entry_has_etcd_field_numbers() {
        let entry = etcdserverpb::InternalRaftRequest {
            header: Some(etcdserverpb::RequestHeader {
                id: 7,
                ..Default::default()
            }),
            put: Some(etcdserverpb::PutRequest {
                key: "k".into(),
                value: "v".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        // The tag 0x22 is field 4, the put. The tag 0xa2 0x06 is field 100, the header.
        assert_encoding(&entry, b"\x22\x06\x0a\x01k\x12\x01v\xa2\x06\x02\x08\x07");
    }

    #[test]
    fn raft_messages_can_write_explicit_zeros() {
        let state = raftpb::HardState {
            term: Some(1),
            vote: Some(0),
            commit: Some(0),
        };
        // Pairs of tag and value: 0x08 term, 0x10 vote, 0x18 commit. The zeros are written, not omitted.
        assert_encoding(&state, b"\x08\x01\x10\x00\x18\x00");
    }

    #[test]
    fn link_heartbeat_encodes_to_two_bytes() {
        let heartbeat = raftpb::Message {
            r#type: Some(raftpb::MessageType::MsgHeartbeat as i32),
            ..Default::default()
        };
        // The tag of field 1, the type, and then 8, the number of `MsgHeartbeat`.
        assert_encoding(&heartbeat, b"\x08\x08");
    }

    #[test]
    fn conf_change_types_have_etcd_numbers() {
        assert_eq!(raftpb::ConfChangeType::ConfChangeAddLearnerNode as i32, 3);
        assert_eq!(raftpb::ConfChangeType::ConfChangeUpdateNode as i32, 2);
    }

    #[test]
    fn decoding_garbage_fails_without_panic() {
        // An unfinished varint, a field that announces 127 missing bytes, and a tag without a value.
        for bytes in [&b"\xff\xff\xff"[..], b"\x0a\x7f", b"\x08"] {
            assert!(etcdserverpb::InternalRaftRequest::decode(bytes).is_err());
            assert!(raftpb::Message::decode(bytes).is_err());
        }
    }
}
