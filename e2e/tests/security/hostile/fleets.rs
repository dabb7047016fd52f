//! Many processes behind one address. None of them is refused or cut off while the member has room.

use std::process::Command;

use e2e::{
    Kind, Process, Server,
    client::{self, channel},
    free_port,
    population::raise_file_limit,
    program,
};
use prost::Message;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, WatchCreateRequest, WatchRequest,
    kv_client::KvClient, lease_client::LeaseClient, watch_request::RequestUnion,
};

use super::{
    KEEP_ALIVE, MIB, RANGE, RANGE_STREAM, WATCH, ZERO_WINDOW, all_keys, client_stream_id,
    frames::{
        DATA, END_STREAM, HEADERS, MAX_WINDOW, NO_FLAGS, RawConnection, WINDOW_UPDATE,
        call_headers, frame, grpc_message,
    },
    put,
};

const FLAGS: [&str; 2] = ["--unsafe-no-fsync", "--cairn-client-memory-bytes=67108864"];
const VALUES: usize = 100;
const VALUE_BYTES: usize = 30_000;

/// Opens a stream with one request, and leaves it open.
async fn open(connection: &mut RawConnection, index: u32, path: &str, request: &impl Message) {
    let stream = client_stream_id(index);
    let request = frame(DATA, NO_FLAGS, stream, &grpc_message(request));
    let frames = [call_headers(stream, path), request].concat();
    connection.send(&frames).await.unwrap();
}

async fn fill(server: &Server) {
    let mut kv = KvClient::new(channel(server.url()));
    for number in 0..VALUES {
        kv.put(put(format!("k{number:03}"), VALUE_BYTES))
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_watch_is_cut_at_the_limit_of_open_files() {
    // The member has room for 150 connections, and for 141 busy ones of one client.
    const FITTING: usize = 140;
    raise_file_limit();
    let folder = tempfile::tempdir().unwrap();
    let url = format!("http://127.0.0.1:{}", free_port());
    let flags = [
        format!("--data-dir={}", folder.path().join("data").display()),
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--listen-peer-urls=http://127.0.0.1:{}", free_port()),
    ];
    let mut limited = Command::new("/usr/bin/prlimit");
    limited.arg("--nofile=400:400").arg(program(Kind::Cairn));
    let mut server = Process::spawn(limited, &folder.path().join("log"), &flags, &[]);
    server.wait_for("ready to serve client requests");

    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
        key: "k".into(),
        ..WatchCreateRequest::default()
    }));
    let request = WatchRequest { request_union };
    let mut fleet = Vec::new();
    for number in 0..FITTING + 40 {
        let mut connection = RawConnection::connect(&url).await;
        open(&mut connection, 0, WATCH, &request).await;
        if number < FITTING {
            connection
                .next_frame_of_kind(DATA)
                .await
                .expect("a created watch");
        }
        fleet.push(connection);
    }
    server.wait_for("no further connection fits");

    let mut kv = KvClient::new(channel(&url));
    client::eventually("a put", async || kv.put(put("k".into(), 1)).await).await;
    for connection in &mut fleet[..FITTING] {
        connection.next_frame_of_kind(DATA).await.expect("an event");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_agents_renew_their_leases() {
    const AGENTS: u32 = 7000;
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--cairn-client-memory-bytes=268435456"];
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    let mut leases = LeaseClient::new(channel(server.url()));
    let grant = |id| LeaseGrantRequest { id, ttl: 600 };
    leases.lease_grant(grant(1)).await.unwrap();

    let mut agents = RawConnection::connect(server.url()).await;
    for index in 0..AGENTS {
        open(
            &mut agents,
            index,
            KEEP_ALIVE,
            &LeaseKeepAliveRequest { id: 1 },
        )
        .await;
        let headers = agents.next_frame_of_kind(HEADERS).await.unwrap();
        assert_eq!(headers.flags & END_STREAM, 0, "agent {index} is refused");
        agents.next_frame_of_kind(DATA).await.unwrap();
    }
    leases.lease_grant(grant(2)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn process_that_does_not_read_delays_neither_a_sibling_nor_its_own_stream() {
    const STREAMS: u32 = 40;
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &FLAGS);
    fill(&server).await;

    // Together, the pages and the parts of the streams are far more than the memory.
    let mut stalled = RawConnection::connect_with_window(server.url(), ZERO_WINDOW).await;
    for index in 0..20 {
        stalled
            .call(client_stream_id(index), RANGE, &all_keys())
            .await;
    }
    // At least twelve pages fit.
    for _ in 0..12 {
        stalled.next_frame_of_kind(HEADERS).await.unwrap();
    }
    for index in 20..20 + STREAMS {
        stalled
            .call(client_stream_id(index), RANGE_STREAM, &all_keys())
            .await;
        stalled.next_frame_of_kind(HEADERS).await.unwrap();
    }

    let get = RangeRequest {
        key: "k000".into(),
        ..RangeRequest::default()
    };
    let got = KvClient::new(channel(server.url())).range(get).await;
    assert_eq!(got.unwrap().into_inner().kvs.len(), 1);

    let last = client_stream_id(20 + STREAMS - 1);
    let window = frame(WINDOW_UPDATE, NO_FLAGS, last, &MAX_WINDOW.to_be_bytes());
    stalled.send(&window).await.unwrap();
    assert!((2 * MIB..4 * MIB).contains(&stalled.next_body().await.len()));
}
