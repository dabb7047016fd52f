//! What other members send: the two streams, and requests with their bodies.

use std::{io, sync::Arc, time::Duration};

use ::peer::{
    Client, Config, Decoder, Handler, HandlerFuture, ListedFile, MemberHash, OutgoingSnapshot,
    SnapshotBody, SnapshotForm, Stream, Transport, read_content, read_list, router, write_content,
    write_list,
};
use bytes::Bytes;
use http_body_util::BodyExt;
use prost::Message as _;
use proto::{
    etcdserverpb::{LeaseKeepAliveRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse},
    leasepb::LeaseInternalRequest,
    raftpb::{Entry, Message, MessageType, Snapshot, SnapshotMetadata},
};
use state::{Error, Member, Version, validate};
use tokio_stream::StreamExt as _;
use tower::ServiceExt;

const OWN: u64 = 1;
const CLUSTER: u64 = 0xc;
/// Unused: the target makes no outgoing calls.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Decodes the input both in chunks and at once. The first byte selects the stream and the chunk size. Both
/// ways must give the same messages.
pub(super) fn streams(input: &[u8]) {
    let (&size, frames) = input.split_first().unwrap_or((&0, &[]));
    let stream = Stream::BOTH[usize::from(size % 2)];
    let decode = |size: usize| {
        let mut decoder = Decoder::new(stream, OWN, 2);
        let mut messages = Vec::new();
        for piece in frames.chunks(size) {
            match decoder.feed(piece) {
                Ok(more) => messages.extend(more),
                // The messages of the failing chunk are lost with the stream.
                Err(_) => return (messages, true),
            }
        }
        (messages, false)
    };
    let (at_once, bad) = decode(usize::MAX);
    let (in_pieces, bad_in_pieces) = decode(usize::from(size / 2) + 1);
    assert_eq!(bad, bad_in_pieces);
    assert!(bad || at_once == in_pieces);
    for message in &in_pieces {
        let _ = validate::admit_message(message);
        // An accepted message can be encoded and decoded again.
        let frame = Stream::of(message).encode(message);
        let mut again = Decoder::new(Stream::of(message), OWN, 2);
        let again = again.feed(&frame).unwrap();
        assert!(again.len() <= 1);
    }
}

fn append(index: u64) -> Message {
    Message {
        r#type: Some(MessageType::MsgApp as i32),
        from: Some(2),
        to: Some(OWN),
        term: Some(3),
        log_term: Some(3),
        index: Some(index),
        commit: Some(index),
        entries: vec![Entry {
            r#type: Some(0),
            term: Some(3),
            index: Some(index + 1),
            data: Some(Bytes::from_static(b"data")),
        }],
        ..Message::default()
    }
}

pub(super) fn stream_seeds() -> Vec<Vec<u8>> {
    let seed = |stream: Stream, size: u8| {
        let mut bytes = vec![size * 2 + u8::from(stream == Stream::Append)];
        for index in 1..4 {
            bytes.extend(stream.heartbeat());
            bytes.extend(stream.encode(&append(index)));
        }
        bytes
    };
    // Entries that continue the previous frame, which only etcd sends.
    let mut entries = seed(Stream::Append, 5);
    entries.push(1);
    entries.extend(2u64.to_be_bytes());
    for index in 5..7 {
        let entry = append(index).entries[0].encode_to_vec();
        entries.extend((entry.len() as u64).to_be_bytes());
        entries.extend(entry);
    }
    entries.extend(4u64.to_be_bytes());
    vec![
        seed(Stream::Message, 0),
        seed(Stream::Message, 100),
        seed(Stream::Append, 2),
        entries,
    ]
}

/// Parses the engine files of a snapshot.
pub(super) fn files(mut input: &[u8]) {
    let Ok(files) = read_list(&mut input) else {
        return;
    };
    for file in &files {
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

/// A member that accepts everything.
struct Taking;

impl Handler for Taking {
    fn step(&self, message: Message) -> HandlerFuture<'_, ()> {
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

    fn removed(&self) {}

    fn is_removed(&self, id: u64) -> bool {
        id == 9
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
                1 => Ok(self.members()),
                _ => Err(Error::MemberNotFound),
            }
        })
    }

    fn renew_lease(&self, id: i64) -> HandlerFuture<'_, Result<i64, Error>> {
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

/// A path, then headers as `name: value`, a line each, an empty line, the body.
pub(super) fn requests(input: &[u8]) {
    let method = |path: &str| {
        if path.starts_with("/members") || path.contains("stream") {
            "GET"
        } else {
            "POST"
        }
    };
    let Some(request) = super::request(input, method) else {
        return;
    };
    super::block_on(async {
        let config = Config {
            member_id: OWN,
            cluster_id: CLUSTER,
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
            Arc::new(Taking),
            tokio::runtime::Handle::current(),
        );
        let response = router(transport).oneshot(request).await;
        let response = response.unwrap_or_else(|never| match never {});
        assert_ne!(response.status().as_u16(), 500, "{:?}", response.status());
        let _ = response.into_body().collect().await;
    });
}

pub(super) fn request_seeds() -> Vec<Vec<u8>> {
    let of = |path: &str, body: &[u8]| {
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
    let message = snapshot.encode_to_vec();
    let length = (message.len() as u64).to_be_bytes();
    let snapshot = [&length[..], &message, b"database"].concat();
    let internal = LeaseInternalRequest {
        lease_time_to_live_request: Some(LeaseTimeToLiveRequest { id: 7, keys: true }),
    };
    vec![
        of("/raft", &append(3).encode_to_vec()),
        of("/raft/snapshot", &snapshot),
        of("/raft/probing", b""),
        of("/raft/stream/msgapp/2", b""),
        of("/members", b""),
        of("/members/hashkv", br#"{"revision":7}"#),
        of("/members/promote/1", b""),
        of("/leases", &LeaseKeepAliveRequest { id: 7 }.encode_to_vec()),
        of("/leases/internal", &internal.encode_to_vec()),
        of("/version", b"x"),
    ]
}
