//! The Watch service: a client's stream with its watchers, which get their events from feeds.

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::HeaderMap;
use proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest, WatchRequest,
        watch_create_request::FilterType, watch_request::RequestUnion,
    },
    framed::WatchResponse,
};
use tokio::{sync::mpsc, time::sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming, codec::CompressionEncoding, server::Grpc};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::{
    Proxy,
    call::{Call, shared_headers},
    feeds::{NO_LEADER, WatchSpec, Watcher, go_error_text},
    outbox::Outbox,
};

/// A watch ID that means no watcher, or all of the stream.
pub(crate) const NO_WATCHER: i64 = -1;
/// Batches between the queue and the connection.
const WAITING_BATCHES: usize = 1;
/// The retry delay for reaching a member for a new watcher.
const RETRY_DELAY: Duration = Duration::from_millis(200);

// etcd's error texts.
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

type Batch = Result<Vec<WatchResponse>, Status>;

impl Proxy {
    pub(super) async fn watch(self: Arc<Self>, request: Request) -> Response {
        let headers = Arc::new(shared_headers(request.headers()));
        let service = service_fn(move |requests: tonic::Request<Streaming<WatchRequest>>| {
            let client = Client::new(Arc::clone(&self), Arc::clone(&headers));
            let (batches, receiver) = mpsc::channel(WAITING_BATCHES);
            tokio::spawn(client.serve(requests.into_inner(), batches));
            let responses = ReceiverStream::new(receiver).flat_map(|batch: Batch| {
                let responses: Vec<Result<WatchResponse, Status>> = match batch {
                    Ok(batch) => batch.into_iter().map(Ok).collect(),
                    Err(status) => vec![Err(status)],
                };
                stream::iter(responses)
            });
            std::future::ready(Ok::<_, Status>(tonic::Response::new(responses)))
        });
        let codec = ProstCodec::<WatchResponse, WatchRequest>::default();
        let mut grpc = Grpc::new(codec).accept_compressed(CompressionEncoding::Gzip);
        grpc.streaming(service, request).await.map(Body::new)
    }
}

/// A client's stream.
struct Client {
    proxy: Arc<Proxy>,
    headers: Arc<HeaderMap>,
    /// Its number among the proxy's streams.
    stream: u64,
    outbox: Arc<Outbox>,
    watchers: HashMap<i64, Arc<WatchSpec>>,
    next_id: i64,
    /// The header of the latest response from a member.
    header: ResponseHeader,
}

impl Drop for Client {
    fn drop(&mut self) {
        for (id, spec) in &self.watchers {
            self.proxy.feeds.remove_watcher(spec, self.stream, *id);
        }
        self.outbox.close();
    }
}

impl Client {
    fn new(proxy: Arc<Proxy>, headers: Arc<HeaderMap>) -> Self {
        Self {
            stream: proxy.feeds.next_id(),
            proxy,
            headers,
            outbox: Arc::default(),
            watchers: HashMap::new(),
            next_id: 0,
            header: ResponseHeader::default(),
        }
    }

    async fn serve(mut self, requests: Streaming<WatchRequest>, batches: mpsc::Sender<Batch>) {
        let sender = batches.clone();
        let ended = tokio::select! {
            ended = self.serve_stream(requests, &batches) => ended,
            () = sender.closed() => Ok(()),
        };
        // Release the watchers first: the client may be slow to read the status.
        drop(self);
        if let Err(status) = ended {
            // The send fails only if the client has disconnected.
            let _ = batches.send(Err(status)).await;
        }
    }

    /// Handles requests and sends buffered responses until either side ends the stream.
    async fn serve_stream(
        &mut self,
        mut requests: Streaming<WatchRequest>,
        batches: &mpsc::Sender<Batch>,
    ) -> Result<(), Status> {
        // As in etcd, the stream continues after the client closes its sending side.
        let mut is_reading = true;
        loop {
            let outbox = Arc::clone(&self.outbox);
            let next = async {
                // Reserve channel space first: responses taken from the outbox must be sent.
                let slot = batches.reserve().await;
                (slot, outbox.take().await)
            };

            tokio::select! {
                request = requests.message(), if is_reading && outbox.has_capacity() => match request? {
                    Some(request) => self.handle(request).await?,
                    None => is_reading = false,
                },
                (slot, batch) = next => {
                    let batch = batch?;
                    let Ok(slot) = slot else {
                        return Ok(());
                    };
                    let headers = batch.responses.iter().filter_map(|response| response.header);
                    self.header = headers.fold(self.header, newer_header);
                    for (id, spec) in &batch.canceled {
                        // The ID may belong to another watcher by now.
                        let current = self.watchers.get(id);
                        if current.is_some_and(|current| Arc::ptr_eq(current, spec)) {
                            self.watchers.remove(id);
                        }
                    }
                    slot.send(Ok(batch.responses));
                    for watcher in batch.behind {
                        self.proxy.feeds.join(watcher);
                    }
                }
            }
        }
    }

    /// A request of an unknown type is ignored, as in etcd.
    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(inner)) => self.create(inner).await?,
            Some(RequestUnion::CancelRequest(inner)) => self.cancel(inner.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.request_progress(),
            None => {}
        }
        Ok(())
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Status> {
        let checked = self.check_access(&request).await?;
        if let Ok(header) = checked {
            self.header = header;
        }

        let refusal = match checked {
            _ if request.start_revision < 0 => Some(COMPACTED.to_owned()),
            Err(reason) => Some(reason),
            Ok(_) if is_empty_range(&request) => Some(EMPTY_RANGE.to_owned()),
            Ok(_) if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) => {
                Some(DUPLICATE_ID.to_owned())
            }
            Ok(_) => None,
        };
        if let Some(reason) = refusal {
            self.outbox.push_response(WatchResponse {
                header: Some(self.header),
                watch_id: NO_WATCHER,
                created: true,
                canceled: true,
                cancel_reason: reason,
                ..WatchResponse::default()
            });
            return Ok(());
        }

        let id = match request.watch_id {
            0 => self.free_id(),
            id => id,
        };
        self.outbox.push_response(WatchResponse {
            header: Some(self.header),
            watch_id: id,
            created: true,
            ..WatchResponse::default()
        });

        let spec = Arc::new(WatchSpec {
            key: request.key,
            end: request.range_end,
            prev_kv: request.prev_kv,
            needs_leader: self
                .headers
                .get("hasleader")
                .is_some_and(|value| value == "true"),
        });
        self.watchers.insert(id, Arc::clone(&spec));
        self.outbox.cancel_progress_request();
        self.proxy.feeds.join(Watcher {
            stream: self.stream,
            id,
            outbox: Arc::clone(&self.outbox),
            headers: Arc::clone(&self.headers),
            spec,
            next: match request.start_revision {
                0 => self.header.revision + 1,
                start => start,
            },
            no_put: request.filters.contains(&(FilterType::Noput as i32)),
            no_delete: request.filters.contains(&(FilterType::Nodelete as i32)),
            progress: request.progress_notify,
            fragment: request.fragment,
        });
        Ok(())
    }

    fn free_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Asks a member whether the client may read the watched range, and for the current revision. While no member is
    /// reachable the client waits, as it would for a member that is down.
    ///
    /// # Errors
    /// There is no leader, and the client requires one. `Ok(Err(_))` is the reason why it may not watch.
    async fn check_access(
        &self,
        create: &WatchCreateRequest,
    ) -> Result<Result<ResponseHeader, String>, Status> {
        let mut request = RangeRequest {
            key: if create.key.is_empty() && self.proxy.namespace.is_empty() {
                Bytes::from_static(&[0])
            } else {
                create.key.clone()
            },
            range_end: create.range_end.clone(),
            serializable: true,
            count_only: true,
            limit: 1,
            ..RangeRequest::default()
        };
        self.proxy.namespace.prefix_range(&mut request);
        let call = Call::new("/etcdserverpb.KV/Range", &self.headers, &request);
        loop {
            let response = self.proxy.call_unary::<RangeResponse>(&call).await;
            match response {
                Ok(response) => return Ok(Ok(response.header.unwrap_or_default())),
                Err(status) if status.message() == NO_LEADER => return Err(status),
                Err(status) if status.code() == Code::Unavailable => sleep(RETRY_DELAY).await,
                Err(status) => return Ok(Err(go_error_text(&status))),
            }
        }
    }

    /// An unknown ID is ignored, as in etcd.
    fn cancel(&mut self, id: i64) {
        let Some(spec) = self.watchers.remove(&id) else {
            return;
        };
        // Keep this order: a feed may be parking the watcher right now.
        self.proxy.feeds.remove_watcher(&spec, self.stream, id);
        self.outbox.remove_watcher(id);
        self.outbox.push_response(WatchResponse {
            header: Some(self.header),
            watch_id: id,
            canceled: true,
            ..WatchResponse::default()
        });
    }

    /// Requests a progress response, which is sent once all watchers have caught up.
    fn request_progress(&self) {
        self.outbox.request_progress(self.watchers.keys().copied());
        for (id, spec) in &self.watchers {
            self.proxy.feeds.request_progress(spec, self.stream, *id);
        }
    }
}

fn newer_header(first: ResponseHeader, second: ResponseHeader) -> ResponseHeader {
    if first.revision < second.revision {
        second
    } else {
        first
    }
}

/// Whether no key is in the range.
fn is_empty_range(request: &WatchCreateRequest) -> bool {
    match &request.range_end[..] {
        [] | [0] => false,
        end => request.key[..] >= *end,
    }
}
