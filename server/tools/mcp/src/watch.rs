//! Waits for changes after a revision. A broken stream is reopened on another member, at the same revision.

use std::time::Duration;

use futures::{StreamExt, stream};
use proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use tokio::time::{Instant, interval_at, sleep, timeout_at};
use tokio_stream::wrappers::IntervalStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::{
    batch::Batch,
    call::Call,
    error::{Error, Result},
    layout::KeyRange,
    limits::MAX_STORE_RESPONSE_BYTES,
    store::Reply,
    txn,
};

/// How often progress is requested after the deadline. etcd ignores the request while a watcher catches up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// How long after the deadline a member may take to catch up and report its progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a broken stream is reopened.
const REOPEN_BACKOFF: Duration = Duration::from_millis(100);

/// Returns the next changes. At the deadline it returns none, with the revision up to which there are none. So a
/// caller that waits on a quiet key stays ahead of compaction.
pub(crate) async fn next_changes(
    call: &Call,
    span: &KeyRange,
    after_revision: i64,
    deadline: Instant,
) -> Result<Batch> {
    let mut batch = Batch::new(after_revision, span.folder_bytes);
    loop {
        // Dropping the responses does not end a stream: the member keeps the watcher until the requests end too.
        let stream_closed = CancellationToken::new();
        let _close_on_drop = stream_closed.clone().drop_guard();
        let reply = open_stream(call, span, batch.revision, deadline, &stream_closed).await?;
        let read_deadline = deadline.max(Instant::now()) + PROGRESS_TIMEOUT;
        if let Ok(end) =
            timeout_at(read_deadline, read_into_batch(reply.response, &mut batch)).await
            && end? == StreamEnd::Answered
        {
            return Ok(batch);
        }

        call.shared.store.avoid(reply.member);
        batch.discard_open_revision();
        if !batch.changes.is_empty() {
            return Ok(batch);
        }
        if Instant::now() >= deadline {
            // An empty answer would claim that nothing has changed.
            return Err(Error::unavailable("the watch on the store was interrupted"));
        }
        sleep(REOPEN_BACKOFF).await;
    }
}

#[derive(PartialEq, Eq)]
enum StreamEnd {
    Answered,
    Broken,
}

async fn read_into_batch(
    mut responses: Streaming<WatchResponse>,
    batch: &mut Batch,
) -> Result<StreamEnd> {
    while let Ok(Some(response)) = responses.message().await {
        if response.compact_revision != 0 {
            return Err(Error::compacted());
        }
        if response.canceled {
            // The next attempt gets the reason as an error, if it lasts.
            break;
        }
        if response.events.is_empty() {
            let progress = txn::revision_of(response.header.as_ref());
            batch.revision = batch.revision.max(progress);
            return Ok(StreamEnd::Answered);
        }
        for event in &response.events {
            batch.push(event)?;
        }
        if !response.fragment {
            batch.close_revision()?;
        }
        if batch.is_full || !response.fragment && !batch.changes.is_empty() {
            return Ok(StreamEnd::Answered);
        }
    }
    Ok(StreamEnd::Broken)
}

/// Opens a stream with one watcher, which requests progress from the deadline on. Its requests last until `stream_closed`.
async fn open_stream(
    call: &Call,
    span: &KeyRange,
    after_revision: i64,
    deadline: Instant,
    stream_closed: &CancellationToken,
) -> Result<Reply<Streaming<WatchResponse>>> {
    let create = WatchCreateRequest {
        key: span.start.clone(),
        range_end: span.end.clone(),
        // One revision early: etcd reports no progress to a watcher that starts in the future. 0 would mean "now".
        start_revision: after_revision.max(1),
        // Without fragments, one response can have a thousand revisions.
        fragment: true,
        ..WatchCreateRequest::default()
    };

    let sent = call.send(create, |channel, request| async move {
        let request = request.map(|create| {
            let progress = IntervalStream::new(interval_at(deadline, PROGRESS_INTERVAL))
                .map(|_| RequestUnion::ProgressRequest(WatchProgressRequest {}));
            stream::iter([RequestUnion::CreateRequest(create)])
                .chain(progress)
                .take_until(stream_closed.clone().cancelled_owned())
                .map(|request| WatchRequest {
                    request_union: Some(request),
                })
        });

        let mut client =
            WatchClient::new(channel).max_decoding_message_size(MAX_STORE_RESPONSE_BYTES);
        let mut responses = client.watch(request).await?.into_inner();
        loop {
            match responses.message().await? {
                Some(response) if response.canceled => {
                    return Err(to_status(response.cancel_reason));
                }
                Some(response) if response.created => return Ok(responses),
                // Progress from before the watcher exists says nothing about it.
                Some(_) => {}
                None => return Err(Status::unavailable("the member closed the stream")),
            }
        }
    });
    Ok(sent.await?)
}

/// The store refuses a watcher with a text, and without a code. A limit of watchers passes too, when other waits end.
fn to_status(cancel_reason: String) -> Status {
    let limits = ["too many requests", "is at its limit"];
    if limits.iter().any(|text| cancel_reason.contains(text)) {
        Status::resource_exhausted(cancel_reason)
    } else {
        Status::failed_precondition(cancel_reason)
    }
}
