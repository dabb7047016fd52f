//! The Watch service passes a stream's requests to its handle, and the handle's responses to the client.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    vec,
};

use bytes::Bytes;
use limiter::{Account, Held};
use prost::Message;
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
    backend::{WatchHandle, WatchPermit},
    caller::Caller,
    gate,
    interceptor::{Call, Source},
    methods, status,
    stream::{self, LeaderLoss},
};
use state::Error;

/// Batches of responses buffered between the hub and the connection. Further responses wait in the hub, which limits
/// their size and that of the batches.
const BUFFERED_BATCHES: usize = 1;

/// The start key of a watcher without a key.
const SMALLEST_KEY: &[u8] = b"\0";

const METHOD_INDEX: usize = methods::index_of("etcdserverpb.Watch", "Watch");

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
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let leader_loss = LeaderLoss::new(&self.0, request.metadata());
        let (responses, receiver) = mpsc::channel(BUFFERED_BATCHES);

        let watchers = Watchers {
            caller: Caller::for_stream(&request),
            source: Source::from_request(&self.0, &request),
            held: HashMap::new(),
            account: None,
        };
        let stream = serve(
            self.0.clone(),
            watchers,
            request.into_inner(),
            responses.clone(),
        );

        tokio::spawn(spans::this_call().run(async move {
            let result = tokio::select! {
                result = stream => result,
                status = leader_loss.wait() => Err(status),
                () = responses.closed() => Ok(()),
            };
            if let Err(status) = result {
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
    mut watchers: Watchers,
    mut requests: Streaming<WatchRequest>,
    responses: mpsc::Sender<Batch>,
) -> Result<(), Status> {
    let mut watch = backend.watch();
    // As in etcd, the stream continues after the client closes its sending side.
    let mut is_receiving = true;
    let report_error = |status: &Status| {
        stream::report_receive_error(&backend, "watch", Meter::watch_failed, status)
    };

    loop {
        let next = async {
            // Reserve buffer space first: responses taken from the hub must be sent.
            let slot = responses.reserve().await;
            // Events wait in the hub or in history meanwhile, as for a slow client.
            if let Some(account) = &watchers.account {
                account.wait_to_send().await;
            }
            (slot, watch.next().await)
        };
        tokio::select! {
            request = requests.message(), if is_receiving => match request.inspect_err(report_error)? {
                Some(request) => watchers.handle(&backend, &mut watch, request).await,
                None => is_receiving = false,
            },
            (slot, batch) = next => match (slot, batch) {
                (Ok(slot), Some(mut batch)) => {
                    let headers = batch.iter_mut().map(|r| r.header.get_or_insert_default());
                    status::set_ids_and_term_of_all(&backend, headers);
                    if let Some(pause) = failpoint::BEFORE_SEND_WATCH_RESPONSE.pause() {
                        tokio::time::sleep(pause).await;
                    }
                    watchers.count_sent(&watch, &batch);
                    slot.send(Ok(batch));
                }
                (Ok(_), None) => return Err(status::from(state::Error::Stopped)),
                (Err(_), _) => return Ok(()),
            },
        }
    }
}

/// The caller of a stream, and the limits that its watchers count against.
struct Watchers {
    caller: Caller,
    /// Set if calls are intercepted. Each new watcher is then a call.
    source: Option<Box<Source>>,
    held: HashMap<i64, Vec<Held>>,
    /// The account that the responses count for.
    account: Option<Arc<Account>>,
}

impl Watchers {
    /// A request of an unknown type is ignored, as in etcd.
    async fn handle<B: Keys>(&mut self, backend: &B, watch: &mut B::Watch, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(r)) => {
                if let Err(status) = self.create(backend, watch, r).await {
                    // Clients recognize the cancel reason in the format of a Go gRPC error.
                    let code = methods::CODES[status.code() as usize];
                    let text = status.message();
                    watch.reject_create(&format!("rpc error: code = {code} desc = {text}"));
                }
            }
            Some(RequestUnion::CancelRequest(r)) => {
                watch.cancel(r.watch_id);
                self.held.remove(&r.watch_id);
            }
            Some(RequestUnion::ProgressRequest(_)) => watch.progress(),
            None => {}
        }
    }

    async fn create<B: Keys>(
        &mut self,
        backend: &B,
        watch: &mut B::Watch,
        mut r: WatchCreateRequest,
    ) -> Result<(), Status> {
        if r.key.is_empty() {
            r.key = Bytes::from_static(SMALLEST_KEY);
        }
        let call = Call::begin(backend, self.source.clone(), METHOD_INDEX, &r).await?;

        // As in etcd, an invalid revision is reported before a permission error.
        let permitted = if r.start_revision < 0 {
            Ok(WatchPermit::default())
        } else {
            backend
                .permit_watch(&self.caller, &r.key, &r.range_end)
                .await
        };
        let created = permitted
            .map(|permit| watch.create(r, permit))
            .map_err(|refusal| match refusal {
                Error::InvalidAuthToken | Error::AuthOldRevision | Error::UserEmpty => {
                    status::from(refusal)
                }
                _ => status::from(Error::PermissionDenied),
            });

        if let Some(call) = call {
            let account = call.accounts().into_iter().next();
            let held = call.end(created.as_ref().map(|_| &()));
            if let (Ok(Some(id)), Some(account)) = (&created, account) {
                self.held.insert(*id, held);
                self.account = Some(account);
            }
        }
        created.map(drop)
    }

    /// Counts responses, and stops counting the watchers that the server has canceled.
    fn count_sent(&mut self, watch: &impl WatchHandle, batch: &[WatchResponse]) {
        let Some(account) = &self.account else {
            return;
        };
        account.count_sent(batch.iter().map(Message::encoded_len).sum());
        for response in batch.iter().filter(|response| response.canceled) {
            // A new watcher may already use the same ID.
            if !watch.has_watcher(response.watch_id) {
                self.held.remove(&response.watch_id);
            }
        }
    }
}
