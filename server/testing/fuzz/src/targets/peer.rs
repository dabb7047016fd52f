//! Fuzzes what other members send: the message stream, the append stream, and requests with their bodies.

use std::{io, sync::Arc, time::Duration};

use ::peer::{
    Client, Config, Decoder, Handler, HandlerFuture, ListedFile, MemberHash, OutgoingSnapshot,
    SnapshotBody, SnapshotForm, StreamKind, Transport, read_content, read_list, router,
    write_content, write_list,
};
use bytes::Bytes;
use http_body_util::BodyExt;
use prost::Message as _;
use proto::{
    etcdserverpb::{LeaseKeepAliveRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse},
    leasepb::LeaseInternalRequest,
    raftpb::{Entry, EntryType, Message, MessageType, Snapshot, SnapshotMetadata},
};
use state::{Error, Member, Version, validate};
use tokio_stream::StreamExt as _;
use tower::ServiceExt;

const LOCAL_ID: u64 = 1;
/// The member that sends.
const PEER_ID: u64 = 2;
/// A member that the handler reports as removed.
const REMOVED_ID: u64 = 9;
const CLUSTER_ID: u64 = 0xc;
/// The type byte of an entries-only frame on the append stream.
const ENTRIES_FRAME: u8 = 1;
/// The value does not matter, because the target makes no outgoing calls.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Decodes the input both in chunks and at once. Both ways must give the same messages. The lowest bit of the first
/// byte selects the stream, and the other bits are the chunk size minus one.
pub(super) fn streams(input: &[u8]) {
    let (&selector, frames) = input.split_first().unwrap_or((&0, &[]));
    let stream = StreamKind::BOTH[usize::from(selector % 2)];
    // Returns the decoded messages, and whether decoding failed.
    let decode = |chunk_size: usize| {
        let mut decoder = Decoder::new(stream, LOCAL_ID, PEER_ID);
        let mut messages = Vec::new();
        for chunk in frames.chunks(chunk_size) {
            match decoder.feed(chunk) {
                Ok(decoded) => messages.extend(decoded),
                // The messages of the failing chunk are lost with the stream.
                Err(_) => return (messages, true),
            }
        }
        (messages, false)
    };

    let (at_once, has_failed) = decode(usize::MAX);
    let (in_chunks, has_failed_in_chunks) = decode(usize::from(selector / 2) + 1);
    assert_eq!(has_failed, has_failed_in_chunks);
    assert!(has_failed || at_once == in_chunks);

    for message in &in_chunks {
        // Validation may refuse the message, but must not panic.
        let _ = validate::admit_message(message);
        // Every decoded message can be encoded and decoded again.
        let frame = StreamKind::for_message(message).encode(message);
        let decoded = Decoder::new(StreamKind::for_message(message), LOCAL_ID, PEER_ID)
            .feed(&frame)
            .unwrap();
        assert!(decoded.len() <= 1);
    }
}

/// A `MsgApp` with the one entry after `index`.
fn append(index: u64) -> Message {
    Message {
        r#type: Some(MessageType::MsgApp as i32),
        from: Some(PEER_ID),
        to: Some(LOCAL_ID),
        term: Some(3),
        log_term: Some(3),
        index: Some(index),
        commit: Some(index),
        entries: vec![Entry {
            r#type: Some(EntryType::EntryNormal as i32),
            term: Some(3),
            index: Some(index + 1),
            data: Some(Bytes::from_static(b"data")),
        }],
        ..Message::default()
    }
}

pub(super) fn stream_seeds() -> Vec<Vec<u8>> {
    let seed = |stream: StreamKind, chunk_size_minus_one: u8| {
        // The first byte has the chunk size in its upper bits, and selects the stream with its lowest bit.
        let mut bytes = vec![chunk_size_minus_one * 2 + u8::from(stream == StreamKind::Append)];
        for index in 1..4 {
            bytes.extend(stream.heartbeat());
            bytes.extend(stream.encode(&append(index)));
        }
        bytes
    };

    // Only etcd sends this frame, which continues the previous one: its type, the number of entries, each entry after
    // its length, and the commit index.
    let entry_count: u64 = 2;
    let commit_index: u64 = 4;
    // The second argument of `seed` selects a chunk size of six bytes.
    let mut seed_with_entries_frame = seed(StreamKind::Append, 5);
    seed_with_entries_frame.push(ENTRIES_FRAME);
    seed_with_entries_frame.extend(entry_count.to_be_bytes());
    for index in 5..5 + entry_count {
        let entry = append(index).entries[0].encode_to_vec();
        seed_with_entries_frame.extend((entry.len() as u64).to_be_bytes());
        seed_with_entries_frame.extend(entry);
    }
    seed_with_entries_frame.extend(commit_index.to_be_bytes());

    vec![
        // The stream is decoded in chunks of this number plus one bytes.
        seed(StreamKind::Message, 0),
        seed(StreamKind::Message, 100),
        seed(StreamKind::Append, 2),
        seed_with_entries_frame,
    ]
}

/// Parses the input as the engine files of a snapshot: a list of names and sizes, followed by the contents.
pub(super) fn files(mut input: &[u8]) {
    let Ok(files) = read_list(&mut input) else {
        return;
    };
    for file in &files {
        // An accepted name must not lead out of the snapshot's folder.
        assert!(!file.name.contains('/') && !file.name.starts_with('.'));
        if read_content(&mut input, file.bytes, |_| std::io::Result::Ok(())).is_err() {
            return;
        }
    }
}

pub(super) fn file_seeds() -> Vec<Vec<u8>> {
    let contents: [(&str, &[u8]); 2] = [("000007.sst", b"rows"), ("MANIFEST-000005", b"")];
    let listed = contents.map(|(name, content)| ListedFile {
        name: name.to_owned(),
        bytes: content.len() as u64,
    });
    let mut seed = Vec::new();
    write_list(&listed, &mut seed).unwrap();
    for (_, mut content) in contents {
        let bytes = content.len() as u64;
        write_content(&mut content, bytes, &mut seed, |_| ()).unwrap();
    }
    vec![seed]
}

/// A stub of the member behind the peer endpoints. It accepts every message, and answers with fixed values.
struct AcceptingHandler;

impl Handler for AcceptingHandler {
    fn step(&self, message: Message) -> HandlerFuture<'_, ()> {
        // Validation may refuse the message, but must not panic.
        let _ = validate::admit_message(&message);
        Box::pin(async {})
    }

    fn report_unreachable(&self, _id: u64) {}

    fn report_snapshot(&self, _id: u64, _ok: bool) {}

    fn open_snapshot(
        &self,
        _message: Message,
        _best: SnapshotForm,
    ) -> HandlerFuture<'_, Result<OutgoingSnapshot, String>> {
        Box::pin(async { Err("it has none".to_owned()) })
    }

    fn receive_snapshot(
        &self,
        _message: Message,
        _form: SnapshotForm,
        mut body: SnapshotBody,
    ) -> HandlerFuture<'_, Result<(), String>> {
        Box::pin(async move {
            while let Some(piece) = body.next().await {
                piece.map_err(|error: io::Error| error.to_string())?;
            }
            Ok(())
        })
    }

    fn report_self_removed(&self) {}

    fn is_removed(&self, id: u64) -> bool {
        id == REMOVED_ID
    }

    fn members(&self) -> Vec<Member> {
        vec![Member::default()]
    }

    fn promote(
        &self,
        id: u64,
        _token: Option<String>,
    ) -> HandlerFuture<'_, Result<Vec<Member>, Error>> {
        Box::pin(async move {
            match id {
                LOCAL_ID => Ok(self.members()),
                _ => Err(Error::MemberNotFound),
            }
        })
    }

    fn renew_lease(&self, id: i64) -> HandlerFuture<'_, Result<i64, Error>> {
        // Any TTL will do, so return the ID as one.
        Box::pin(async move { Ok(id) })
    }

    fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> HandlerFuture<'_, Result<LeaseTimeToLiveResponse, Error>> {
        Box::pin(async move {
            Ok(LeaseTimeToLiveResponse {
                id: request.id,
                ..LeaseTimeToLiveResponse::default()
            })
        })
    }

    fn hash_kv(&self, revision: i64) -> HandlerFuture<'_, Result<MemberHash, Error>> {
        Box::pin(async move {
            Ok(MemberHash {
                current: revision,
                hash: 7,
                compact_revision: -1,
                revision,
            })
        })
    }

    fn versions(&self) -> String {
        "{}".to_owned()
    }

    fn downgrading(&self) -> bool {
        false
    }

    fn wall_clock(&self) -> String {
        "2026-01-01T00:00:00Z".to_owned()
    }
}

/// Sends the input to the peer endpoints: a path, one `name: value` header on each line, an empty line, and the body.
pub(super) fn requests(input: &[u8]) {
    let method_for_path = |path: &str| {
        if path.starts_with("/members") || path.contains("stream") {
            "GET"
        } else {
            "POST"
        }
    };
    let Some(request) = super::request(input, method_for_path) else {
        return;
    };

    super::block_on(async {
        let config = Config {
            member_id: LOCAL_ID,
            cluster_id: CLUSTER_ID,
            peer_urls: Vec::new(),
            version: Version::new(3, 7, 3),
            min_version: Version::new(3, 0, 0),
            read_timeout: TIMEOUT,
            engine_format: 1,
        };
        let tls = ::tls::Tls::load("fuzz", ::tls::Options::default()).unwrap();
        let transport = Transport::new(
            config,
            Client::new(tls, TIMEOUT, None),
            Arc::new(AcceptingHandler),
            tokio::runtime::Handle::current(),
        );

        let response = router(transport)
            .oneshot(request)
            .await
            .unwrap_or_else(|never| match never {});
        // Bad input may be refused, but must never cause an internal server error.
        assert_ne!(response.status().as_u16(), 500, "{:?}", response.status());
        let _ = response.into_body().collect().await;
    });
}

pub(super) fn request_seeds() -> Vec<Vec<u8>> {
    let seed = |path: &str, body: &[u8]| {
        let head = format!("{path}\nx-etcd-cluster-id: c\nx-server-from: 2\nx-raft-to: 1\n\n");
        [head.as_bytes(), body].concat()
    };

    let snapshot = Message {
        r#type: Some(MessageType::MsgSnap as i32),
        snapshot: Some(Snapshot {
            metadata: Some(SnapshotMetadata {
                index: Some(7),
                term: Some(2),
                ..SnapshotMetadata::default()
            }),
            data: None,
        }),
        ..append(7)
    };
    // The body of a snapshot request: the length of the raft message, the message, and the database.
    let message = snapshot.encode_to_vec();
    let length = (message.len() as u64).to_be_bytes();
    let snapshot_body = [&length[..], &message, b"database"].concat();
    let time_to_live_request = LeaseInternalRequest {
        lease_time_to_live_request: Some(LeaseTimeToLiveRequest { id: 7, keys: true }),
    };

    vec![
        seed("/raft", &append(3).encode_to_vec()),
        seed("/raft/snapshot", &snapshot_body),
        seed("/raft/probing", b""),
        seed("/raft/stream/msgapp/2", b""),
        seed("/members", b""),
        seed("/members/hashkv", br#"{"revision":7}"#),
        seed("/members/promote/1", b""),
        seed("/leases", &LeaseKeepAliveRequest { id: 7 }.encode_to_vec()),
        seed("/leases/internal", &time_to_live_request.encode_to_vec()),
        seed("/version", b"x"),
    ]
}
