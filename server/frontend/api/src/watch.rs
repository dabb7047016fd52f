//! The Watch service. It passes a stream's requests to the watch hub, which matches events to watchers, and the hub's
//! responses to the client.

use std::{
    collections::HashMap,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
    vec,
};

use budget::Held;
use bytes::Bytes;
use futures::{FutureExt, future::Fuse};
use limiter::{Account, LimitSlot};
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
    KvBackend, Meter,
    backend::{WatchHandle, WatchPermit},
    caller::{Caller, Spawner},
    eviction::resumes_streams,
    gate,
    interceptor::{Call, ClientInfo},
    methods, status,
    stream::{self, RaftLeaderMonitor},
};
use state::Error;

/// Number of response batches buffered between the watch hub and the connection. Further responses wait in the hub,
/// which bounds their memory.
const BUFFERED_BATCHES: usize = 1;

/// How long a stream that a drain ends may still send what the hub has queued.
const LAST_RESPONSES_WAIT: Duration = Duration::from_millis(20);

/// The start key of a watcher without a key.
const SMALLEST_KEY: &[u8] = b"\0";

const METHOD_INDEX: usize = methods::index_of("etcdserverpb.Watch", "Watch");

/// Responses that leave the hub together.
type Batch = Result<Vec<WatchResponse>, Status>;

pub(crate) struct WatchService<B> {
    pub backend: B,
}

#[tonic::async_trait]
impl<B: KvBackend> Watch for WatchService<B> {
    type WatchStream = ResponseStream;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (eviction, resumes) = (self.backend.eviction(), resumes_streams(request.metadata()));
        let evicted = eviction.next_round(move |_| resumes);
        // A watch that a drain has ended may come back. It then outlasts a short time without a leader, like an old one.
        let mut requirements = gate::Requirements::from_metadata(request.metadata());
        requirements.needs_leader &= eviction.trouble().is_none();
        let served_by = methods::METHODS[METHOD_INDEX].served_by;
        gate::admit(&self.backend, requirements, served_by).await?;
        let must_end = RaftLeaderMonitor::new(&self.backend, request.metadata()).wait();
        let (batch_sender, receiver) = mpsc::channel(BUFFERED_BATCHES);
        let spawner = Spawner::of(&request);

        let mut watcher_limits = WatcherLimits {
            caller: Caller::from_request(&request),
            client_info: ClientInfo::from_request(&self.backend, &request),
            watchers: HashMap::new(),
            client_account: None,
        };
        let (backend, mut requests) = (self.backend.clone(), request.into_inner());

        spawner.spawn(spans::current_span().run(async move {
            // A future that owned these would keep a second copy of each, in every idle stream.
            let (limits, sender) = (&mut watcher_limits, &batch_sender);
            let result = tokio::select! {
                result = serve(&backend, limits, &mut requests, sender, evicted) => result,
                status = must_end => Err(status),
                () = sender.closed() => Ok(()),
            };
            drop((watcher_limits, requests));
            if let Err(status) = result {
                // The send fails only if the client has disconnected.
                let _ = batch_sender.send(Err(status)).await;
            }
        }));
        Ok(Response::new(ResponseStream {
            batches: receiver,
            current_batch: Vec::new().into_iter(),
        }))
    }
}

/// Flattens batches into a stream of single responses.
pub(crate) struct ResponseStream {
    batches: mpsc::Receiver<Batch>,
    current_batch: vec::IntoIter<WatchResponse>,
}

impl Stream for ResponseStream {
    type Item = Result<WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(response) = self.current_batch.next() {
                return Poll::Ready(Some(Ok(response)));
            }
            // An idle stream keeps no buffer.
            self.current_batch = vec::IntoIter::default();
            match ready!(self.batches.poll_recv(cx)) {
                Some(Ok(batch)) => self.current_batch = batch.into_iter(),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// Serves a stream until the client or the server ends it. Requests are read even while the client does not read
/// responses: unread requests would use up the connection's flow-control window.
async fn serve<B: KvBackend>(
    backend: &B,
    watcher_limits: &mut WatcherLimits,
    requests: &mut Streaming<WatchRequest>,
    batch_sender: &mpsc::Sender<Batch>,
    evicted: impl Future<Output = ()>,
) -> Result<(), Status> {
    let mut watch = backend.watch(&watcher_limits.caller);
    let (mut evicted, mut has_ended) = (pin!(evicted.fuse()), pin!(Fuse::terminated()));
    // As in etcd, the stream continues after the client closes its sending side.
    let mut is_receiving = true;
    let report_error = |status: &Status| {
        stream::report_receive_error(backend, "watch", Meter::watch_failed, status)
    };

    loop {
        let next_batch = async {
            // Reserve buffer space first: responses taken from the hub must be sent.
            let send_permit = batch_sender.reserve().await;
            // Pause while the client is above its byte rate. Meanwhile events stay in the hub or in history.
            if let Some(client_account) = &watcher_limits.client_account {
                client_account.wait_to_send().await;
            }
            (send_permit, watch.next().await)
        };
        tokio::select! {
            () = &mut evicted => {
                watch.prepare_to_resume();
                has_ended.set(tokio::time::sleep(LAST_RESPONSES_WAIT).fuse());
            }
            () = &mut has_ended => return Err(status::from_error(Error::MemberUnhealthy)),
            request = requests.message(), if is_receiving => match request.inspect_err(report_error)? {
                Some(request) => {
                    // Boxed, because an idle stream would otherwise keep the memory of this large future.
                    Box::pin(watcher_limits.handle(backend, &mut watch, request)).await;
                    // Each step of another call waits for a turn of all busy streams, so keep the turns short.
                    tokio::task::yield_now().await;
                }
                None => is_receiving = false,
            },
            (send_permit, batch) = next_batch => match (send_permit, batch) {
                (Ok(send_permit), Some(mut batch)) => {
                    let headers = batch.iter_mut().map(|r| r.header.get_or_insert_default());
                    status::set_ids_and_term_in_headers(backend, headers);
                    if let Some(pause) = failpoint::BEFORE_SEND_WATCH_RESPONSE.pause() {
                        tokio::time::sleep(pause).await;
                    }
                    watcher_limits.count_sent(&watch, &batch);
                    send_permit.send(Ok(batch));
                }
                // The hub ended the stream, because the server is stopping.
                (Ok(_), None) => return Err(status::from_error(state::Error::Stopped)),
                // The client has disconnected.
                (Err(_), _) => return Ok(()),
            },
        }
    }
}

/// The caller of a stream, and the limits that its watchers count against.
struct WatcherLimits {
    caller: Caller,
    /// Set if limits or the audit stream are enabled. Each new watcher is then intercepted like a call.
    client_info: Option<Box<ClientInfo>>,
    /// For each watch ID, the watcher's memory, and the slots that it takes in the limits on watchers.
    watchers: HashMap<i64, (Held, Vec<LimitSlot>)>,
    /// The client's account, to which the bytes of responses are charged.
    client_account: Option<Arc<Account>>,
}

impl WatcherLimits {
    /// Handles one request of the stream. A request of an unknown type is ignored, as in etcd.
    async fn handle<B: KvBackend>(
        &mut self,
        backend: &B,
        watch: &mut B::Watch,
        request: WatchRequest,
    ) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                if let Err(status) = self.create(backend, watch, create).await {
                    // Clients recognize the cancel reason in the format of a Go gRPC error.
                    let code = methods::CODES[status.code() as usize];
                    let text = status.message();
                    watch.reject_create(&format!("rpc error: code = {code} desc = {text}"));
                }
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                watch.cancel(cancel.watch_id);
                self.watchers.remove(&cancel.watch_id);
            }
            Some(RequestUnion::ProgressRequest(_)) => watch.progress(),
            None => {}
        }
    }

    /// Creates a watcher, if the limits and the caller's permissions allow it.
    async fn create<B: KvBackend>(
        &mut self,
        backend: &B,
        watch: &mut B::Watch,
        mut request: WatchCreateRequest,
    ) -> Result<(), Status> {
        if request.key.is_empty() {
            request.key = Bytes::from_static(SMALLEST_KEY);
        }
        // As slices, they would keep the whole buffer in which the request has arrived, and count for less.
        request.key = Bytes::copy_from_slice(&request.key);
        request.range_end = Bytes::copy_from_slice(&request.range_end);
        let call = Call::begin(backend, self.client_info.clone(), METHOD_INDEX, &request).await?;

        // etcd reports an invalid revision before a permission error. So skip the check, and let the backend reject it.
        let permitted = if request.start_revision < 0 {
            Ok(WatchPermit::default())
        } else {
            backend
                .permit_watch(&self.caller, &request.key, &request.range_end)
                .await
        };
        let created = permitted
            .map(|permit| {
                let key_bytes = request.key.len() + request.range_end.len();
                let Ok(memory) = backend
                    .budget()
                    .hold_watcher(self.caller.client(), key_bytes)
                else {
                    watch.reject_create(&Error::TooManyRequests.to_string());
                    return None;
                };
                Some((watch.create(request, permit)?, memory))
            })
            .map_err(|refusal| match refusal {
                Error::InvalidAuthToken | Error::AuthOldRevision | Error::UserEmpty => {
                    status::from_error(refusal)
                }
                _ => status::from_error(Error::PermissionDenied),
            });

        // The first account is the client's.
        let client_account = call
            .as_ref()
            .and_then(|call| call.accounts().into_iter().next());
        let limit_slots = call.map(|call| call.end(created.as_ref().map(|_| &())));
        if let Some((id, memory)) = created? {
            self.watchers
                .insert(id, (memory, limit_slots.unwrap_or_default()));
            self.client_account = client_account.or(self.client_account.take());
        }
        Ok(())
    }

    /// Charges a batch's bytes to the client, and releases the watchers that the server has canceled.
    fn count_sent(&mut self, watch: &impl WatchHandle, batch: &[WatchResponse]) {
        if let Some(client_account) = &self.client_account {
            client_account.count_sent(batch.iter().map(Message::encoded_len).sum());
        }
        for response in batch.iter().filter(|response| response.canceled) {
            // A new watcher may already use the same ID.
            if !watch.has_watcher(response.watch_id) {
                self.watchers.remove(&response.watch_id);
            }
        }
    }
}
