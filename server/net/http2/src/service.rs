//! What a connection needs from the application.

use std::{fmt::Debug, pin::Pin, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use tokio::task::JoinHandle;

use crate::{Aborted, Head, RequestBody};

/// Maximum size of the body of a hot call: a small unary gRPC call that is answered from its raw headers and bytes.
pub const MAX_HOT_BYTES: usize = 16 << 10;

/// The result of a hot call: the gRPC message with its prefix, in up to three parts that are sent without joining
/// them; or the headers of an error status.
pub type HotReply = Result<[Bytes; 3], Box<HeaderMap>>;

/// A hot call in progress. It is dropped if the client cancels it.
pub type HotCall = Pin<Box<dyn Future<Output = HotReply> + Send>>;

/// Counts bytes of a request until it is dropped.
pub type CountedRequest = Box<dyn Debug + Send + Sync>;

/// Answers the requests of one connection.
pub trait Service {
    /// The body of a response. The connection's task polls it, but not while its previous chunk is unsent.
    type Body: http_body::Body<Data = Bytes> + Unpin + Send + 'static;

    /// The headers of a gRPC status with which a request fails before it starts. `body` is empty, except for a hot call.
    fn refusal(&self, _head: &Head, _body: &[u8]) -> Option<Box<HeaderMap>> {
        None
    }

    /// Whether a request may be a hot call. The driver then waits briefly for its whole body.
    fn is_hot(&self, head: &Head) -> bool;

    /// Starts a hot call. `None` passes the request to [`Service::call`].
    fn call_hot(&self, head: &Head, body: &Bytes) -> Option<HotCall>;

    /// Answers any request. The future runs as a task, which is aborted if the client cancels the request.
    fn call(
        &self,
        request: Request<RequestBody>,
    ) -> impl Future<Output = Response<Self::Body>> + Send + 'static;

    /// Starts the task of a call.
    fn spawn<T: Send + 'static>(
        &self,
        call: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        tokio::spawn(call)
    }

    /// Counts the bytes of a request that its handler has not read yet. Returns `None` if they are not counted.
    ///
    /// # Errors
    /// The client holds too much. The body then fails with this error.
    fn count_request(&self, _bytes: usize) -> Result<Option<CountedRequest>, Aborted> {
        Ok(None)
    }

    /// Counts a chunk of a response against the application's memory budget. Returns `None` if it is not counted.
    fn count_response(&self, bytes: usize) -> Option<Arc<dyn Reservation>>;

    /// Reports how many bytes of chunks below 16 KiB this connection has queued in total.
    fn report_small_response_bytes(&self, bytes: usize) -> Pressure {
        Pressure::without_budget(bytes)
    }
}

/// How short of memory a server is, for a connection whose client leaves small responses unread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// There is room.
    None,
    /// The connection refuses new streams.
    Full,
    /// Streams that were already open have queued even more. The connection is closed.
    Overdrawn,
}

impl Pressure {
    /// The pressure on a connection that no memory budget covers, such as one for metrics.
    pub fn without_budget(queued_bytes: usize) -> Self {
        const MAX_QUEUED_BYTES: usize = 64 << 20;
        match queued_bytes / MAX_QUEUED_BYTES {
            0 => Self::None,
            1 => Self::Full,
            _ => Self::Overdrawn,
        }
    }
}

/// A response chunk's share of the memory budget. It is dropped when the connection no longer holds the chunk.
pub trait Reservation: Send + Sync {
    /// Records that the client's windows and its socket have admitted more bytes.
    fn record_sent(&self, bytes: usize);
}
