//! Helpers for streams: counting their queued responses, ending them when the cluster has no leader, and reporting
//! requests that cannot be received.

use std::time::Duration;

use budget::{Budget, BuiltResponse, Client};
use futures::{StreamExt, stream::BoxStream};
use prost::Message;
use state::Error;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, metadata::MetadataMap};
use tracing::warn;

use crate::{Backend, Meter, gate, status};

/// How often a stream that requires a leader checks for one.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) type Responses<T> = BoxStream<'static, Result<T, Status>>;

/// Passes responses from the task that makes them to the connection. Each counts for its client until then.
#[derive(Clone)]
pub(crate) struct ResponseQueue<T> {
    sender: mpsc::Sender<(Result<T, Status>, Option<BuiltResponse>)>,
    budget: Budget,
    pub client: Client,
}

impl<T: Message + 'static> ResponseQueue<T> {
    pub fn new(budget: Budget, client: Client) -> (Self, Responses<T>) {
        let (sender, receiver) = mpsc::channel(1);
        let responses = ReceiverStream::new(receiver).map(|(response, _held)| response);
        (
            Self {
                sender,
                budget,
                client,
            },
            responses.boxed(),
        )
    }

    /// Waits until the connection has taken the last response, so that nothing is read for a client that does not read.
    pub async fn ready(&self) {
        // An error means that the client has gone, which `closed` reports.
        let _ = self.sender.reserve().await;
    }

    /// Queues a response, unless the client has gone.
    pub async fn send(&self, response: Result<T, Status>) {
        let bytes = response.as_ref().map_or(0, Message::encoded_len);
        let held = self.budget.hold_response(self.client, bytes);
        let _ = self.sender.send((response, held)).await;
    }

    /// Returns when the client has gone.
    pub async fn closed(&self) {
        self.sender.closed().await;
    }
}

/// Ends a stream that requires a leader when there has been none for too long.
pub(crate) struct RaftLeaderMonitor<B> {
    /// `None` if the client does not require a leader.
    backend: Option<B>,
}

impl<B: Backend> RaftLeaderMonitor<B> {
    pub fn new(backend: &B, metadata: &MetadataMap) -> Self {
        Self {
            backend: gate::Requirements::from_metadata(metadata)
                .needs_leader
                .then(|| backend.clone()),
        }
    }

    /// Waits until the stream must end, and returns the status for the client.
    pub async fn wait(self) -> Status {
        let Some(backend) = self.backend else {
            return std::future::pending().await;
        };
        let grace = backend.limits().leaderless_grace;
        let mut pause = POLL_INTERVAL;
        loop {
            tokio::time::sleep(pause).await;
            let leaderless_for = backend.member_state().leaderless_for;
            // The grace cannot end sooner. Thousands of idle streams would otherwise keep a core busy.
            pause = grace
                .saturating_sub(leaderless_for.unwrap_or_default())
                .max(POLL_INTERVAL);
            if leaderless_for.is_some_and(|time| time > grace) {
                return status::from_error(Error::NoLeader);
            }
        }
    }
}

/// Counts and logs a failure to receive a stream's request, with etcd's message. Disconnects and cancellations are
/// normal, so they are not reported.
pub(crate) fn report_receive_error<B: Backend>(
    backend: &B,
    stream_name: &str,
    count_failure: impl FnOnce(&Meter),
    status: &Status,
) {
    // Connection errors have a source; errors about a message have none.
    let is_connection_error = std::error::Error::source(status).is_some();
    let is_client_cancellation = matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded);
    if is_client_cancellation || is_connection_error {
        return;
    }
    count_failure(backend.meter());
    warn!(error = %status, "failed to receive {stream_name} request from gRPC stream");
}
