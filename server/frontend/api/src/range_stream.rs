//! KV.RangeStream: a range in chunks, all at one revision. A slow client costs only the memory of one chunk, because
//! nothing else is held between reads. If the revision is compacted meanwhile, the stream ends with that error, and the
//! client must discard what it has received.

use proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader,
        range_request::{SortOrder, SortTarget},
    },
    keys::next_key,
};
use spans::{Span, attribute, text};
use tonic::{Request, Response, Status};

use crate::{
    KvBackend,
    caller::{Caller, Spawner},
    checks, status,
    stream::{RaftLeaderMonitor, ResponseQueue, Responses},
};

/// Number of keys in the first chunk. Later chunks grow or shrink toward the maximum request size.
const FIRST_CHUNK_KEYS: i64 = 10;
/// A chunk has at most this many times the keys of the one before, because those may be misleadingly small. Slower
/// growth costs CPU: each chunk is a read of its own, with a count.
const MAX_GROWTH: i64 = 16;
/// The size of chunks while the memory for clients is short.
const SHORT_CHUNK_BYTES: usize = 16 << 10;
/// What a chunk of the usual size reserves while it is read, so that other streams do not count on the same room.
const RESERVED_BYTES: usize = 1536 << 10;
/// Approximate bytes that a key takes in a chunk besides its data.
const KEY_OVERHEAD: usize = 32;

pub(crate) type ChunkStream = Responses<RangeStreamResponse>;

/// Starts the stream. Validation errors are returned at once, all other errors in the stream.
pub(crate) async fn open<B: KvBackend>(
    backend: &B,
    request: Request<RangeRequest>,
) -> Result<Response<ChunkStream>, Status> {
    let raft_leader_monitor = RaftLeaderMonitor::new(backend, request.metadata());
    let caller = Caller::from_request_if_auth_enabled(backend, &request);
    let spawner = Spawner::of(&request);
    let request = request.into_inner();
    check_request(&request)?;

    let span = start_span(&request);
    if !request.serializable {
        backend
            .wait_readable(&caller)
            .await
            .map_err(|error| status::naming_primary(backend, error))?;
    }
    let permit = backend
        .permit_read(&caller, &request.key, &request.range_end)
        .await
        .map_err(status::from_error)?;

    let (chunk_sender, chunks) = ResponseQueue::new(backend.budget().clone(), caller.client());
    let send_all = send_chunks(backend.clone(), request, chunk_sender.clone());
    let backend = backend.clone();
    let send_and_recheck = async move {
        let _span = span;
        send_all.await?;
        // Permissions may have changed during the read.
        backend.recheck_permit(permit).map_err(status::from_error)
    };

    spawner.spawn(async move {
        let result = tokio::select! {
            result = send_and_recheck => result,
            status = raft_leader_monitor.wait() => Err(status),
            () = chunk_sender.closed() => Ok(()),
        };
        if let Err(status) = result {
            chunk_sender.send(Err(status)).await;
        }
    });
    Ok(Response::new(chunks))
}

/// Starts the trace span of a range stream, with etcd's name and attributes.
fn start_span(request: &RangeRequest) -> Span {
    spans::start_child("range_streaming", || {
        [
            attribute("range_begin", text(&request.key)),
            attribute("range_end", text(&request.range_end)),
            attribute("rev", request.revision),
            attribute("limit", request.limit),
            attribute("count_only", request.count_only),
        ]
    })
}

/// Validates the request. Only ascending key order is supported, and no revision filters.
fn check_request(request: &RangeRequest) -> Result<(), Status> {
    checks::validate_range(request).map_err(status::from_error)?;
    let is_ascending_by_key =
        request.sort_target() == SortTarget::Key && request.sort_order() == SortOrder::Ascend;
    if request.sort_order() != SortOrder::None && !is_ascending_by_key {
        let text = "RangeStream does not support custom sort orders";
        return Err(Status::unimplemented(text));
    }
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if filters.iter().any(|&revision| revision != 0) {
        let text = "RangeStream does not support revision filters";
        return Err(Status::unimplemented(text));
    }
    Ok(())
}

/// Reads the range chunk by chunk, and sends each chunk until the range or the request's limit is exhausted.
async fn send_chunks<B: KvBackend>(
    backend: B,
    mut request: RangeRequest,
    chunk_sender: ResponseQueue<RangeStreamResponse>,
) -> Result<(), Status> {
    let total_limit = match request.limit {
        // As in a range, a negative limit is none.
        ..=0 => i64::MAX,
        limit => limit,
    };
    request.limit = FIRST_CHUNK_KEYS.min(total_limit);
    let mut header = None;
    let mut keys_sent = 0;
    let mut short_limit = 1;
    let target_bytes = backend.limits().max_request_bytes;

    loop {
        chunk_sender.ready().await;
        let (budget, client) = (backend.budget(), chunk_sender.client);
        let _reserved = if budget.admits_response(client, target_bytes) {
            budget.hold_response(client, RESERVED_BYTES)
        } else {
            request.limit = request.limit.min(short_limit);
            None
        };
        let read_response = backend
            .read(chunk_sender.client, request.clone())
            .await
            .map_err(status::from_error)?;
        let header = *header.get_or_insert_with(|| {
            pin_revision_and_build_header(&backend, &mut request, &read_response)
        });
        let keys_read = read_response.kvs.len() as i64;
        let next_start = read_response
            .kvs
            .last()
            .filter(|_| read_response.more)
            .map(|kv| next_key(&kv.key));
        let is_last =
            request.count_only || next_start.is_none() || keys_sent + keys_read == total_limit;
        let chunk_bytes = approximate_bytes(&read_response);
        let next_chunk_limit = next_limit(request.limit, chunk_bytes, target_bytes);
        short_limit = next_limit(request.limit, chunk_bytes, SHORT_CHUNK_BYTES);

        let mut chunk = RangeResponse {
            kvs: read_response.kvs,
            ..RangeResponse::default()
        };
        // Only the last chunk has the header and the totals.
        if is_last {
            chunk.header = Some(header);
            chunk.more = read_response.more;
            // This read's count covers only the remaining keys, so add those already sent.
            chunk.count = keys_sent + read_response.count;
        }
        let range_response = Some(chunk);
        chunk_sender
            .send(Ok(RangeStreamResponse { range_response }))
            .await;

        let Some(next_start) = next_start.filter(|_| !is_last) else {
            return Ok(());
        };
        keys_sent += keys_read;
        request.key = next_start;
        request.limit = next_chunk_limit.min(total_limit - keys_sent);
    }
}

/// The header of the stream's first read. A request without a revision is pinned to that read's revision.
fn pin_revision_and_build_header<B: KvBackend>(
    backend: &B,
    request: &mut RangeRequest,
    read_response: &RangeResponse,
) -> ResponseHeader {
    let mut header = read_response.header.unwrap_or_default();
    if request.revision <= 0 {
        request.revision = header.revision;
    }
    status::set_ids_and_term(backend, &mut header);
    header
}

fn approximate_bytes(read_response: &RangeResponse) -> usize {
    read_response
        .kvs
        .iter()
        .map(|kv| kv.key.len() + kv.value.len() + KEY_OVERHEAD)
        .sum()
}

/// The key limit of the next chunk, by the size of the last one.
fn next_limit(limit: i64, chunk_bytes: usize, target_bytes: usize) -> i64 {
    let fitting_keys = (limit as usize).saturating_mul(target_bytes) / chunk_bytes.max(1);
    (fitting_keys as i64).clamp(1, limit.saturating_mul(MAX_GROWTH))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_limit_adapts_to_target_size() {
        let target_bytes = 1000;
        // (keys in the last chunk, bytes in the last chunk, keys in the next chunk)
        for (limit, chunk_bytes, expected) in [
            (10, 1, 160),
            (10, 400, 25),
            (10, 1000, 10),
            (10, 2000, 5),
            (1, 5000, 1),
        ] {
            assert_eq!(next_limit(limit, chunk_bytes, target_bytes), expected);
        }
    }
}
