//! Sends recorded requests to members. `checker::wire` converts the messages.

use checker::{
    Outcome, Refusal, Request, Response, ResponseKind,
    wire::{from_delete, from_put, from_range, from_txn, to_delete, to_put, to_range, to_txn},
};
use proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, ResponseHeader, kv_client::KvClient,
    lease_client::LeaseClient,
};
use tonic::{Code, Status, transport::Channel};

/// Nanoseconds in a second.
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Sends a request of the checker's model to a member over gRPC, and converts the response back.
pub(super) async fn call(channel: Channel, request: &Request) -> Result<Response, Status> {
    let mut kv_client = KvClient::new(channel.clone());
    let mut lease_client = LeaseClient::new(channel);
    let (header, kind) = match request {
        Request::Range {
            keys,
            limit,
            revision,
            serializable,
            count_only,
        } => {
            let mut range = to_range(keys, *limit, *revision, *count_only);
            range.serializable = *serializable;
            let response = kv_client.range(range).await?.into_inner();
            (response.header, from_range(response))
        }
        Request::Put {
            key,
            value,
            lease,
            prev_kv,
        } => {
            let put = to_put(key, value, *lease, *prev_kv);
            let response = kv_client.put(put).await?.into_inner();
            (response.header, from_put(response))
        }
        Request::Delete { keys, prev_kv } => {
            let response = kv_client
                .delete_range(to_delete(keys, *prev_kv))
                .await?
                .into_inner();
            (response.header, from_delete(response))
        }
        Request::Txn(txn) => {
            let response = kv_client.txn(to_txn(txn)).await?.into_inner();
            (response.header, from_txn(response))
        }
        Request::Compact { revision } => {
            let compaction = CompactionRequest {
                revision: *revision,
                // Half of the compactions wait until the rows are deleted.
                physical: revision % 2 == 0,
            };
            let response = kv_client.compact(compaction).await?.into_inner();
            (response.header, ResponseKind::Nothing)
        }
        Request::LeaseGrant { id, ttl } => {
            let grant = LeaseGrantRequest {
                id: *id,
                ttl: ttl_seconds(*ttl),
            };
            let response = lease_client.lease_grant(grant).await?.into_inner();
            (response.header, ResponseKind::Nothing)
        }
        Request::LeaseRevoke { id } => {
            let response = lease_client
                .lease_revoke(LeaseRevokeRequest { id: *id })
                .await?;
            (response.into_inner().header, ResponseKind::Nothing)
        }
    };

    Ok(Response {
        revision: header_revision(header),
        kind,
    })
}

/// Converts a recorded TTL in nanoseconds to the seconds to request. 0 marks a lease that its holder keeps renewing.
fn ttl_seconds(ttl_nanos: u64) -> i64 {
    match ttl_nanos {
        0 => super::leases::RENEWED_TTL_SECONDS,
        ttl_nanos => i64::try_from(ttl_nanos / NANOS_PER_SECOND).unwrap_or(i64::MAX),
    }
}

/// Classifies an error: either the request was refused and certainly not applied, or its outcome is unknown.
pub fn outcome_of_error(status: &Status) -> Outcome {
    match status.code() {
        Code::OutOfRange if status.message().contains("compacted") => {
            Outcome::Refused(Refusal::Compacted)
        }
        Code::OutOfRange => Outcome::Refused(Refusal::FutureRevision),
        Code::InvalidArgument
        | Code::NotFound
        | Code::FailedPrecondition
        | Code::ResourceExhausted => Outcome::Refused(Refusal::Other),
        // Cairn promises that these have had no effect.
        Code::Unavailable
            if ["is a standby", "is fenced"]
                .iter()
                .any(|text| status.message().contains(text)) =>
        {
            Outcome::Refused(Refusal::Other)
        }
        _ => Outcome::Unknown,
    }
}

fn header_revision(header: Option<ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}
