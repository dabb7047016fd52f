//! The Watch service passes a stream's requests to its handle, and the handle's responses to the client.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    vec,
};

use bytes::Bytes;
use proto::{
    etcdserverpb::{
        WatchCreateRequest, WatchRequest, watch_request::RequestUnion, watch_server::Watch,
    },
    framed::WatchResponse,
};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    Keys, Meter,
    backend::{PERMISSION_DENIED, WatchHandle, WatchPermit},
    caller::Caller,
    gate, status,
    stream::{self, Leaderless},
};
use state::Error;

/// Batches of responses buffered between the hub and the connection. Further responses wait in the hub, which limits
/// their size and that of the batches.
const WAITING_BATCHES: usize = 1;

/// The start key of a watcher without a key.
const SMALLEST_KEY: &[u8] = b"\0";

/// Responses that leave the hub together.
type Batch = Result<Vec<WatchResponse>, Status>;

pub(crate) struct WatchService<B>(pub B);

#[tonic::async_trait]
impl<B: Keys> Watch for WatchService<B> {
    type WatchStream = Responses;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let leaderless = Leaderless::of(&self.0, request.metadata());
        let (responses, receiver) = mpsc::channel(WAITING_BATCHES);
        let caller = Caller::of_stream(&request);
        let stream = serve(
            self.0.clone(),
            caller,
            request.into_inner(),
            responses.clone(),
        );
        tokio::spawn(spans::this_call().run(async move {
            let ended = tokio::select! {
                ended = stream => ended,
                ended = leaderless.wait() => Err(ended),
                () = responses.closed() => Ok(()),
            };
            if let Err(status) = ended {
                // The send fails only if the client has disconnected.
                let _ = responses.send(Err(status)).await;
            }
        }));
        Ok(Response::new(Responses {
            batches: receiver,
            batch: Vec::new().into_iter(),
        }))
    }
}

/// The responses of a stream, one by one. Responses that are ready together share a frame.
pub(crate) struct Responses {
    batches: mpsc::Receiver<Batch>,
    batch: vec::IntoIter<WatchResponse>,
}

impl Stream for Responses {
    type Item = Result<WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(response) = self.batch.next() {
                return Poll::Ready(Some(Ok(response)));
            }
            match ready!(self.batches.poll_recv(cx)) {
                Some(Ok(batch)) => self.batch = batch.into_iter(),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// Serves a stream until the client or the server ends it. Requests are read even while the client does not read
/// responses: unread requests would use up the connection's flow-control window.
async fn serve<B: Keys>(
    backend: B,
    caller: Caller,
    mut requests: Streaming<WatchRequest>,
    responses: mpsc::Sender<Batch>,
) -> Result<(), Status> {
    let mut watch = backend.watch();
    // As in etcd, the stream continues after the client closes its sending side.
    let mut asked = true;
    let unreceived = |status: &Status| {
        stream::report_receive_error(&backend, "watch", Meter::watch_failed, status)
    };
    loop {
        let next = async {
            // Reserve buffer space first: responses taken from the hub must be sent.
            let slot = responses.reserve().await;
            (slot, watch.next().await)
        };
        tokio::select! {
            request = requests.message(), if asked => match request.inspect_err(unreceived)? {
                Some(request) => handle(&backend, &caller, &mut watch, request).await,
                None => asked = false,
            },
            (slot, batch) = next => match (slot, batch) {
                (Ok(slot), Some(mut batch)) => {
                    let headers = batch.iter_mut().map(|r| r.header.get_or_insert_default());
                    status::complete_all(&backend, headers);
                    if let Some(pause) = failpoint::BEFORE_SEND_WATCH_RESPONSE.pause() {
                        tokio::time::sleep(pause).await;
                    }
                    slot.send(Ok(batch));
                }
                (Ok(_), None) => return Err(status::of(state::Error::Stopped)),
                (Err(_), _) => return Ok(()),
            },
        }
    }
}

/// A request of an unknown type is ignored, as in etcd.
async fn handle<B: Keys>(
    backend: &B,
    caller: &Caller,
    watch: &mut B::Watch,
    request: WatchRequest,
) {
    match request.request_union {
        Some(RequestUnion::CreateRequest(mut r)) => {
            if r.key.is_empty() {
                r.key = Bytes::from_static(SMALLEST_KEY);
            }
            // As in etcd, an invalid revision is reported before a permission error.
            let permitted = if r.start_revision < 0 {
                Ok(WatchPermit::default())
            } else {
                check_permission(backend, caller, &r).await
            };
            match permitted {
                Ok(by) => watch.create(r, by),
                Err(reason) => watch.reject_create(reason),
            }
        }
        Some(RequestUnion::CancelRequest(r)) => watch.cancel(r.watch_id),
        Some(RequestUnion::ProgressRequest(_)) => watch.progress(),
        None => {}
    }
}

/// The user whose permissions allow the watcher, or the cancel reason, formatted as a Go gRPC error.
async fn check_permission<B: Keys>(
    backend: &B,
    caller: &Caller,
    r: &WatchCreateRequest,
) -> Result<WatchPermit, &'static str> {
    let permitted = backend.permit_watch(caller, &r.key, &r.range_end).await;
    permitted.map_err(|refusal| match refusal {
        Error::InvalidAuthToken => {
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
        }
        Error::AuthOldRevision => {
            "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old"
        }
        Error::UserEmpty => {
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
        }
        _ => PERMISSION_DENIED,
    })
}
