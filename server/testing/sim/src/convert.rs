//! Conversions between the log, the state machine and the recorded history. `checker::wire` converts client messages.

use checker::{
    Event, EventKind, Request, ResponseKind,
    wire::{from_delete, from_kv, from_put, from_txn, to_delete, to_put, to_txn},
};
use prost::Message as _;
use proto::{
    etcdserverpb::{
        CompactionRequest, InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest,
        ResponseHeader,
    },
    mvccpb,
};
use state::Reply;

/// The TTL of all leases, in seconds.
pub(crate) const LEASE_SECONDS: i64 = 3;

/// The log entry for a write request.
pub(crate) fn to_raft_request(request: &Request) -> InternalRaftRequest {
    let mut entry = InternalRaftRequest::default();
    match request {
        Request::Range { .. } => unreachable!("reads do not go into the log"),
        Request::Put {
            key,
            value,
            lease,
            prev_kv,
        } => entry.put = Some(to_put(key, value, *lease, *prev_kv)),
        Request::Delete { keys, prev_kv } => entry.delete_range = Some(to_delete(keys, *prev_kv)),
        Request::Txn(txn) => entry.txn = Some(to_txn(txn)),
        Request::Compact { revision } => {
            entry.compaction = Some(CompactionRequest {
                revision: *revision,
                physical: false,
            });
        }
        Request::LeaseGrant { id, .. } => {
            entry.lease_grant = Some(LeaseGrantRequest {
                id: *id,
                ttl: LEASE_SECONDS,
            });
        }
        Request::LeaseRevoke { id } => entry.lease_revoke = Some(LeaseRevokeRequest { id: *id }),
    }
    entry
}

/// Converts a reply of the state machine.
pub(crate) fn from_reply(reply: Reply) -> checker::Response {
    let (header, kind) = match reply {
        Reply::Put(response) => (response.header, from_put(response)),
        Reply::DeleteRange(response) => (response.header, from_delete(response)),
        Reply::Txn(response) => (response.header, from_txn(response)),
        Reply::Compaction(response) => (response.header, ResponseKind::Nothing),
        Reply::LeaseGrant(response) => (response.header, ResponseKind::Nothing),
        Reply::LeaseRevoke(response, _) => (response.header, ResponseKind::Nothing),
        other => panic!("no client asked for {other:?}"),
    };
    checker::Response {
        revision: revision(header.as_ref()),
        kind,
    }
}

/// The revision in a response header; 0 if there is no header.
pub(crate) fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Converts an event of the store, without its previous value.
pub(crate) fn from_event(event: &mvcc::Event) -> Event {
    Event {
        kind: match event.kind {
            mvcc::EventKind::Put { .. } => EventKind::Put,
            mvcc::EventKind::Delete => EventKind::Delete,
        },
        kv: from_kv(mvccpb::KeyValue::decode(event.kv.clone()).unwrap()),
        prev: None,
    }
}
