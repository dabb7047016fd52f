//! The Watch service: a client's stream with its watchers, which get their events from shared watches.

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
    call::{Call, headers_without_deadline},
    feeds::{NO_LEADER, WatchSpec, Watcher, go_error_text},
    outbox::Outbox,
};

/// The watch ID of responses that belong to no single watcher: refusals, and progress of the whole stream.
pub(crate) const NO_WATCHER: i64 = -1;
/// The number of response batches that may wait between the outbox and the connection.
const MAX_WAITING_BATCHES: usize = 1;
/// The delay between attempts to reach a member while a watcher is being created.
const RETRY_DELAY: Duration = Duration::from_millis(200);

// etcd's error texts.
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

type Batch = Result<Vec<WatchResponse>, Status>;

impl Proxy {
    pub(super) async fn watch(self: Arc<Self>, request: Request) -> Response {
        let headers = Arc::new(headers_without_deadline(request.headers()));
        let service = service_fn(move |requests: tonic::Request<Streaming<WatchRequest>>| {
            let client = ClientStream::new(Arc::clone(&self), Arc::clone(&headers));
            let (batches, receiver) = mpsc::channel(MAX_WAITING_BATCHES);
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

/// The state of one client's watch stream.
struct ClientStream {
    proxy: Arc<Proxy>,
    headers: Arc<HeaderMap>,
    /// The unique ID of this stream within the proxy.
    stream_id: u64,
    outbox: Arc<Outbox>,
    /// The specs of the client's watchers, by watch ID.
    watchers: HashMap<i64, Arc<WatchSpec>>,
    /// The next watch ID to try when the client lets the proxy choose one.
    next_watch_id: i64,
    /// The header of the latest response from a member.
    header: ResponseHeader,
}

impl Drop for ClientStream {
    fn drop(&mut self) {
        for (id, spec) in &self.watchers {
            self.proxy
                .shared_watches
                .remove_watcher(spec, self.stream_id, *id);
        }
        self.outbox.close();
    }
}

impl ClientStream {
    fn new(proxy: Arc<Proxy>, headers: Arc<HeaderMap>) -> Self {
        Self {
            stream_id: proxy.shared_watches.next_id(),
            proxy,
            headers,
            outbox: Arc::default(),
            watchers: HashMap::new(),
            next_watch_id: 0,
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
            let next_batch = async {
                // Reserve channel space first: responses taken from the outbox must be sent.
                let slot = batches.reserve().await;
                (slot, outbox.take().await)
            };

            tokio::select! {
                request = requests.message(), if is_reading && outbox.has_capacity() => match request? {
                    Some(request) => self.handle(request).await?,
                    None => is_reading = false,
                },
                (slot, batch) = next_batch => {
                    let batch = batch?;
                    let Ok(slot) = slot else {
                        return Ok(());
                    };
                    // Remember the newest header, for the responses that the proxy creates itself.
                    let headers = batch.responses.iter().filter_map(|response| response.header);
                    self.header = headers.fold(self.header, newer_header);
                    for (id, spec) in &batch.canceled {
                        // The client may have reused the ID for another watcher by now, so compare the
                        // specs too.
                        let current = self.watchers.get(id);
                        if current.is_some_and(|current| Arc::ptr_eq(current, spec)) {
                            self.watchers.remove(id);
                        }
                    }
                    slot.send(Ok(batch.responses));
                    // The outbox is drained, so watchers that had fallen behind can receive events again.
                    for watcher in batch.parked {
                        self.proxy.shared_watches.join(watcher);
                    }
                }
            }
        }
    }

    /// Handles one request of the client. A request of an unknown type is ignored, as in etcd.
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
        let access = self.check_access(&request).await?;
        if let Ok(header) = access {
            self.header = header;
        }

        let refusal = match access {
            // etcd also refuses a negative start revision as compacted.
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

        // Watch ID 0 asks the server to choose one.
        let id = match request.watch_id {
            0 => self.allocate_id(),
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
                .get(proto::HAS_LEADER)
                .is_some_and(|value| value == "true"),
        });
        self.watchers.insert(id, Arc::clone(&spec));
        // The new watcher may be behind the progress that the others have reported.
        self.outbox.cancel_progress_request();
        self.proxy.shared_watches.join(Watcher {
            stream_id: self.stream_id,
            id,
            outbox: Arc::clone(&self.outbox),
            headers: Arc::clone(&self.headers),
            spec,
            next_revision: match request.start_revision {
                // Start revision 0 means the changes after the current revision.
                0 => self.header.revision + 1,
                start => start,
            },
            no_put: request.filters.contains(&(FilterType::Noput as i32)),
            no_delete: request.filters.contains(&(FilterType::Nodelete as i32)),
            progress_notify: request.progress_notify,
            fragment: request.fragment,
        });
        Ok(())
    }

    /// Returns the next watch ID that is not in use.
    fn allocate_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_watch_id) {
            self.next_watch_id += 1;
        }
        self.next_watch_id += 1;
        self.next_watch_id - 1
    }

    /// Asks a member whether the client may read the watched range. Returns the member's header, which has the current
    /// revision, or the reason for a refusal. While no member is reachable, retries and lets the client wait.
    ///
    /// # Errors
    /// There is no leader, and the client requires one.
    async fn check_access(
        &self,
        create: &WatchCreateRequest,
    ) -> Result<Result<ResponseHeader, String>, Status> {
        let mut request = RangeRequest {
            // A watch accepts an empty key as the smallest key, but a Range call does not. A namespace adds a prefix.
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

    /// Cancels a watcher. An unknown ID is ignored, as in etcd.
    fn cancel(&mut self, id: i64) {
        let Some(spec) = self.watchers.remove(&id) else {
            return;
        };
        // Leave the shared watch first. Otherwise it could park the watcher in the outbox after the removal there.
        self.proxy
            .shared_watches
            .remove_watcher(&spec, self.stream_id, id);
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
            self.proxy
                .shared_watches
                .request_progress(spec, self.stream_id, *id);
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
        // A single key, or all keys from `key` on.
        [] | [0] => false,
        end => request.key[..] >= *end,
    }
}
