//! Pre-encoded ranges and events, compared with the plain messages that they represent.

use prost::Message;
use proto::{
    etcdserverpb::{self, ResponseHeader},
    framed,
    mvccpb::{Event, KeyValue},
};

/// Decodes the input as a range and as a watch response. If the plain and the pre-encoded (`framed`) type both accept
/// it, they must agree.
pub(super) fn decode(input: &[u8]) {
    let plain = etcdserverpb::RangeResponse::decode(input);
    if let (Ok(plain), Ok(framed)) = (&plain, framed::RangeResponse::decode(input)) {
        assert_eq!(framed.kvs.count(), plain.kvs.len());
        assert_eq!((framed.more, framed.count), (plain.more, plain.count));
        // The frames keep their original bytes, and decode to the same message.
        let decoded = etcdserverpb::RangeResponse::decode(&framed.encode_to_vec()[..]);
        assert_eq!(decoded.as_ref(), Ok(plain));
        assert_eq!(framed.encoded_len(), framed.encode_to_vec().len());
    }

    let plain = etcdserverpb::WatchResponse::decode(input);
    if let (Ok(plain), Ok(framed)) = (&plain, framed::WatchResponse::decode(input)) {
        assert_eq!(framed.events.count(), plain.events.len());
        let decoded = etcdserverpb::WatchResponse::decode(&framed.encode_to_vec()[..]);
        assert_eq!(decoded.as_ref(), Ok(plain));
        assert_eq!(framed.encoded_len(), framed.encode_to_vec().len());
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    // The numbers in the seeds are arbitrary. `n` varies the lengths and the revisions.
    let kv = |n: i64| KeyValue {
        key: vec![b'k'; n as usize].into(),
        value: vec![b'v'; 3 * n as usize].into(),
        create_revision: n,
        mod_revision: n + 1,
        version: 2,
        lease: n,
    };
    let header = Some(ResponseHeader {
        cluster_id: 1,
        member_id: 2,
        revision: 3,
        raft_term: 4,
    });

    let range = etcdserverpb::RangeResponse {
        header,
        kvs: (0..5).map(kv).collect(),
        more: true,
        count: 9,
    };

    let watch = etcdserverpb::WatchResponse {
        header,
        watch_id: 7,
        created: true,
        events: (1..4)
            .map(|n| Event {
                // Puts and deletes alternate.
                r#type: (n % 2) as i32,
                kv: Some(kv(n)),
                prev_kv: (n == 3).then(|| kv(1)),
            })
            .collect(),
        ..Default::default()
    };
    vec![range.encode_to_vec(), watch.encode_to_vec()]
}
