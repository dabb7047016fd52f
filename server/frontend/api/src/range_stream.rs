//! KV.RangeStream: a range in pieces, all at one revision. Nothing is held between pieces, so a slow client costs one
//! piece of memory. If the revision is compacted meanwhile, the stream ends with that error, and the client must
//! discard what it has received.

use proto::etcdserverpb::{
    RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader,
    range_request::{SortOrder, SortTarget},
};
use spans::{Part, attribute, text};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::{Keys, caller::Caller, checks, gate, status, stream::LeaderLoss};

/// Number of keys in the first piece. Later pieces grow or shrink toward the maximum request size.
const FIRST_PIECE_KEYS: i64 = 10;
/// Pieces buffered for the connection.
const BUFFERED_PIECES: usize = 1;
/// Approximate bytes that a key takes in a piece besides its data.
const KEY_OVERHEAD: usize = 32;

pub(crate) type Pieces = ReceiverStream<Result<RangeStreamResponse, Status>>;
type Sender = mpsc::Sender<Result<RangeStreamResponse, Status>>;

/// Starts the stream. Validation errors are returned at once, all other errors in the stream.
pub(crate) async fn open<B: Keys>(
    backend: &B,
    request: Request<RangeRequest>,
) -> Result<Response<Pieces>, Status> {
    gate::admit_on_voter(backend, request.metadata()).await?;
    let leader_loss = LeaderLoss::new(backend, request.metadata());
    let caller = Caller::for_unary(backend, &request);
    let request = request.into_inner();
    check(&request)?;

    let span = start_span(&request);
    if !request.serializable {
        backend.wait_linearizable().await.map_err(status::from)?;
    }
    let permit = backend
        .permit_read(&caller, &request.key, &request.range_end)
        .await
        .map_err(status::from)?;

    let (pieces, receiver) = mpsc::channel(BUFFERED_PIECES);
    let served = serve(backend.clone(), request, pieces.clone());
    let backend = backend.clone();
    let stream = async move {
        let _span = span;
        served.await?;
        // Permissions may have changed during the read.
        backend.recheck_permit(permit).map_err(status::from)
    };

    tokio::spawn(async move {
        let result = tokio::select! {
            result = stream => result,
            status = leader_loss.wait() => Err(status),
            () = pieces.closed() => Ok(()),
        };
        if let Err(status) = result {
            // The send fails only if the client has disconnected.
            let _ = pieces.send(Err(status)).await;
        }
    });
    Ok(Response::new(ReceiverStream::new(receiver)))
}

/// etcd's span for a range stream.
fn start_span(request: &RangeRequest) -> Part {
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

/// Pieces come in key order, so other sort orders and filters are rejected.
fn check(request: &RangeRequest) -> Result<(), Status> {
    checks::range(request).map_err(status::from)?;
    let by_key =
        request.sort_target() == SortTarget::Key && request.sort_order() == SortOrder::Ascend;
    if request.sort_order() != SortOrder::None && !by_key {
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

async fn serve<B: Keys>(
    backend: B,
    mut request: RangeRequest,
    pieces: Sender,
) -> Result<(), Status> {
    let total_limit = match request.limit {
        0 => i64::MAX,
        limit => limit,
    };
    request.limit = FIRST_PIECE_KEYS.min(total_limit);
    let mut header = None;
    let mut sent = 0;

    loop {
        // Reserve buffer space first, so that nothing is read for a client that does not read.
        let Ok(slot) = pieces.reserve().await else {
            return Ok(());
        };
        let read = backend.read(request.clone()).await.map_err(status::from)?;
        let header = *header.get_or_insert_with(|| first_header(&backend, &mut request, &read));
        let keys = read.kvs.len() as i64;
        let next_start = read
            .kvs
            .last()
            .filter(|_| read.more)
            .map(|kv| next_key(&kv.key));
        let is_last = request.count_only || next_start.is_none() || sent + keys == total_limit;
        let next = next_limit(
            request.limit,
            approximate_bytes(&read),
            backend.limits().max_request_bytes,
        );

        let mut piece = RangeResponse {
            kvs: read.kvs,
            ..RangeResponse::default()
        };
        if is_last {
            piece.header = Some(header);
            piece.more = read.more;
            // This read counted only the keys after those already sent.
            piece.count = sent + read.count;
        }
        slot.send(Ok(RangeStreamResponse {
            range_response: Some(piece),
        }));

        let (Some(next_start), false) = (next_start, is_last) else {
            return Ok(());
        };
        sent += keys;
        request.key = next_start.into();
        request.limit = next.min(total_limit - sent);
    }
}

/// The header of the stream's first read. A request without a revision is pinned to that read's revision.
fn first_header<B: Keys>(
    backend: &B,
    request: &mut RangeRequest,
    read: &RangeResponse,
) -> ResponseHeader {
    let mut header = read.header.unwrap_or_default();
    if request.revision == 0 {
        request.revision = header.revision;
    }
    status::set_ids_and_term(backend, &mut header);
    header
}

/// The first key after `key`.
fn next_key(key: &[u8]) -> Vec<u8> {
    let mut after = Vec::with_capacity(key.len() + 1);
    after.extend_from_slice(key);
    after.push(0);
    after
}

fn approximate_bytes(read: &RangeResponse) -> usize {
    read.kvs
        .iter()
        .map(|kv| kv.key.len() + kv.value.len() + KEY_OVERHEAD)
        .sum()
}

/// Doubles or halves the number of keys until a piece has about `target_bytes`.
fn next_limit(limit: i64, piece_bytes: usize, target_bytes: usize) -> i64 {
    if piece_bytes < target_bytes / 2 {
        limit.saturating_mul(2)
    } else if piece_bytes > target_bytes.saturating_mul(2) {
        (limit / 2).max(1)
    } else {
        limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn piece_limit_adapts_to_target_size() {
        assert_eq!(next_limit(10, 400, 1000), 20);
        assert_eq!(next_limit(10, 500, 1000), 10);
        assert_eq!(next_limit(10, 2000, 1000), 10);
        assert_eq!(next_limit(10, 2001, 1000), 5);
        assert_eq!(next_limit(1, 5000, 1000), 1);
    }
}
