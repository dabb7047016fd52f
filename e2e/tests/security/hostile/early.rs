//! Responses that are sent before the request is complete.

use e2e::{Kind, Server};

use crate::security::hostile::frames::{
    ACK, DATA, END_STREAM, HEADERS, NO_FLAGS, PING, RST_STREAM, RawConnection, call_headers, frame,
};

/// Sends a ping, and returns the kind and the flags of each frame that arrives before its acknowledgement.
async fn frames_until_ping_ack(connection: &mut RawConnection, ping_id: u8) -> Vec<(u8, u8)> {
    connection
        .send(&frame(PING, NO_FLAGS, 0, &[ping_id; 8]))
        .await
        .unwrap();
    let mut received = Vec::new();
    loop {
        let next = connection.next().await.expect("the connection stays open");
        if next.kind == PING && next.flags == ACK && next.payload == [ping_id; 8] {
            return received;
        }
        received.push((next.kind, next.flags));
    }
}

/// Some clients, such as curl, discard a complete response if its stream is then reset.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_response_does_not_reset_stream() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    // The server answers both calls early: the first for the size of its message, the second for its unknown service.
    for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Nothing/Put"] {
        let mut connection = RawConnection::connect(server.url()).await;
        let mut opening = call_headers(1, path);
        // The start of a gRPC message: uncompressed (0), 16 MiB long (1, 0, 0, 0), and its first byte.
        opening.extend(frame(DATA, NO_FLAGS, 1, &[0, 1, 0, 0, 0, 10]));
        connection.send(&opening).await.unwrap();
        let response = connection.next_frame_of_kind(HEADERS).await.unwrap();
        assert_eq!(response.flags & END_STREAM, END_STREAM, "{path}");
        // The client keeps sending after the response has ended. The server must not reset the stream for that.
        let middle = frame(DATA, NO_FLAGS, 1, &[0; 16_000]);
        let last = frame(DATA, END_STREAM, 1, b"last");
        for (ping_id, data) in [middle.clone(), middle, last].into_iter().enumerate() {
            connection.send(&data).await.unwrap();
            let received = frames_until_ping_ack(&mut connection, ping_id as u8).await;
            let is_reset = received.iter().any(|(kind, _)| *kind == RST_STREAM);
            assert!(!is_reset, "{path}: {received:?}");
        }
    }
}
