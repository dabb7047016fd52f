//! Responses that are sent before the request is complete.

use e2e::{Kind, Server};

use crate::security::hostile::frames::{
    ACK, DATA, END_STREAM, HEADERS, PING, RST_STREAM, Raw, call, frame,
};

/// What the server sends until it answers a ping.
async fn frames_until_ping_ack(raw: &mut Raw, ping: u8) -> Vec<(u8, u8)> {
    raw.send(&frame(PING, 0, 0, &[ping; 8])).await.unwrap();
    let mut seen = Vec::new();
    loop {
        let next = raw.next().await.expect("the server is there");
        if next.kind == PING && next.flags == ACK && next.payload == [ping; 8] {
            return seen;
        }
        seen.push((next.kind, next.flags));
    }
}

/// Some clients, such as curl, discard a complete response if its stream is then reset.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_response_does_not_reset_stream() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    // A 16 MiB message, which is rejected by its length prefix, and an unknown service.
    for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Nothing/Put"] {
        let mut raw = Raw::open(server.url()).await;
        let mut opening = call(1, path);
        opening.extend(frame(DATA, 0, 1, &[0, 1, 0, 0, 0, 10]));
        raw.send(&opening).await.unwrap();
        let response = raw.next_of(HEADERS).await.unwrap();
        assert_eq!(response.flags & END_STREAM, END_STREAM, "{path}");
        let more = frame(DATA, 0, 1, &[0; 16_000]);
        let last = frame(DATA, END_STREAM, 1, b"last");
        for (ping, data) in [more.clone(), more, last].into_iter().enumerate() {
            raw.send(&data).await.unwrap();
            let seen = frames_until_ping_ack(&mut raw, ping as u8).await;
            let is_reset = seen.iter().any(|(kind, _)| *kind == RST_STREAM);
            assert!(!is_reset, "{path}: {seen:?}");
        }
    }
}
