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

use crate::{Keys, caller::Caller, checks, gate, status, stream::Leaderless};

/// Number of keys in the first piece. Later pieces grow or shrink toward the maximum request size.
const FIRST_KEYS: i64 = 10;
/// Pieces buffered for the connection.
const WAITING_PIECES: usize = 1;
/// Approximate bytes that a key takes in a piece besides its data.
const KEY_OVERHEAD: usize = 32;

pub(crate) type Pieces = ReceiverStream<Result<RangeStreamResponse, Status>>;
type Sender = mpsc::Sender<Result<RangeStreamResponse, Status>>;

/// Starts the stream. Validation errors are returned at once, all other errors in the stream.
pub(crate) async fn open<B: Keys>(
    backend: &B,
    request: Request<RangeRequest>,
) -> Result<Response<Pieces>, Status> {
    gate::admit_call(backend, request.metadata(), false).await?;
    let leaderless = Leaderless::of(backend, request.metadata());
    let caller = Caller::of(backend, &request);
    let request = request.into_inner();
    check(&request)?;
    let part = part_of(&request);
    if !request.serializable {
        backend.wait_linearizable().await.map_err(status::of)?;
    }
    let permit = backend.permit_read(&caller, &request.key, &request.range_end);
    let permit = permit.await.map_err(status::of)?;
    let (pieces, receiver) = mpsc::channel(WAITING_PIECES);
    let served = serve(backend.clone(), request, pieces.clone());
    let backend = backend.clone();
    let stream = async move {
        let _until_its_end = part;
        served.await?;
        // Permissions may have changed during the read.
        backend.recheck_permit(permit).map_err(status::of)
    };
    tokio::spawn(async move {
        let ended = tokio::select! {
            ended = stream => ended,
            ended = leaderless.wait() => Err(ended),
            () = pieces.closed() => Ok(()),
        };
        if let Err(status) = ended {
            // The send fails only if the client has disconnected.
            let _ = pieces.send(Err(status)).await;
        }
    });
    Ok(Response::new(ReceiverStream::new(receiver)))
}

/// etcd's span for a range stream.
fn part_of(r: &RangeRequest) -> Part {
    spans::start_child("range_streaming", || {
        [
            attribute("range_begin", text(&r.key)),
            attribute("range_end", text(&r.range_end)),
            attribute("rev", r.revision),
            attribute("limit", r.limit),
            attribute("count_only", r.count_only),
        ]
    })
}

/// Pieces come in key order, so other sort orders and filters are rejected.
fn check(r: &RangeRequest) -> Result<(), Status> {
    checks::range(r).map_err(status::of)?;
    let by_key = r.sort_target() == SortTarget::Key && r.sort_order() == SortOrder::Ascend;
    if r.sort_order() != SortOrder::None && !by_key {
        let text = "RangeStream does not support custom sort orders";
        return Err(Status::unimplemented(text));
    }
    let filters = [
        r.min_mod_revision,
        r.max_mod_revision,
        r.min_create_revision,
        r.max_create_revision,
    ];
    if filters.iter().any(|&revision| revision != 0) {
        let text = "RangeStream does not support revision filters";
        return Err(Status::unimplemented(text));
    }
    Ok(())
}

async fn serve<B: Keys>(backend: B, mut r: RangeRequest, pieces: Sender) -> Result<(), Status> {
    let wanted = match r.limit {
        0 => i64::MAX,
        limit => limit,
    };
    r.limit = FIRST_KEYS.min(wanted);
    let mut header = None;
    let mut sent = 0;
    loop {
        // Reserve buffer space first, so that nothing is read for a client that does not read.
        let Ok(slot) = pieces.reserve().await else {
            return Ok(());
        };
        let read = backend.read(r.clone()).await.map_err(status::of)?;
        let header = *header.get_or_insert_with(|| first_header(&backend, &mut r, &read));
        let keys = read.kvs.len() as i64;
        let behind = read
            .kvs
            .last()
            .filter(|_| read.more)
            .map(|kv| next_key(&kv.key));
        let done = r.count_only || behind.is_none() || sent + keys == wanted;
        let next = next_limit(r.limit, size(&read), backend.limits().max_request_bytes);
        let mut piece = RangeResponse {
            kvs: read.kvs,
            ..RangeResponse::default()
        };
        if done {
            piece.header = Some(header);
            piece.more = read.more;
            // This read counted only the keys after those already sent.
            piece.count = sent + read.count;
        }
        slot.send(Ok(RangeStreamResponse {
            range_response: Some(piece),
        }));
        let (Some(behind), false) = (behind, done) else {
            return Ok(());
        };
        sent += keys;
        r.key = behind.into();
        r.limit = next.min(wanted - sent);
    }
}

/// The header of the stream's first read. A request without a revision is pinned to that read's revision.
fn first_header<B: Keys>(
    backend: &B,
    r: &mut RangeRequest,
    read: &RangeResponse,
) -> ResponseHeader {
    let mut header = read.header.unwrap_or_default();
    if r.revision == 0 {
        r.revision = header.revision;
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

fn size(read: &RangeResponse) -> usize {
    let kvs = read.kvs.iter();
    kvs.map(|kv| kv.key.len() + kv.value.len() + KEY_OVERHEAD)
        .sum()
}

/// Doubles or halves the number of keys until a piece has about `wanted` bytes.
fn next_limit(limit: i64, size: usize, wanted: usize) -> i64 {
    if size < wanted / 2 {
        limit.saturating_mul(2)
    } else if size > wanted.saturating_mul(2) {
        (limit / 2).max(1)
    } else {
        limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_grow_and_shrink_towards_the_wanted_size() {
        assert_eq!(next_limit(10, 400, 1000), 20);
        assert_eq!(next_limit(10, 500, 1000), 10);
        assert_eq!(next_limit(10, 2000, 1000), 10);
        assert_eq!(next_limit(10, 2001, 1000), 5);
        assert_eq!(next_limit(1, 5000, 1000), 1);
    }
}
