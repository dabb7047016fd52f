//! The Lease service. The renewals of all clients go to a member on one stream. Concurrent renewals of the same lease
//! are coalesced.

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::HeaderMap;
use parking_lot::Mutex;
use proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveResponse,
    lease_client::LeaseClient,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Status, Streaming, codec::CompressionEncoding, metadata::MetadataMap, server::Grpc,
};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::{
    Proxy,
    call::{self, Call, caller_identity, headers_without_deadline},
    members::Members,
};

/// Maximum number of pending renewals per client.
const MAX_PENDING_PER_CLIENT: usize = 64;
/// Maximum number of leases with a pending renewal on one stream. Further clients wait.
const MAX_PENDING: usize = 1024;
/// Number of consecutive streams that may fail without a response before clients get the error.
const MAX_ATTEMPTS: usize = 3;
/// A stream that is idle for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a renewal, which the member may have to forward to the leader.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);

type RenewalResult = Result<LeaseKeepAliveResponse, Status>;

/// A client's request to renew the lease `id`.
struct Renewal {
    id: i64,
    reply: oneshot::Sender<RenewalResult>,
}

/// The keepalive streams: one for each distinct set of caller credentials.
#[derive(Debug, Default)]
pub(crate) struct Renewals {
    streams: Mutex<HashMap<Bytes, mpsc::Sender<Renewal>>>,
}

impl Renewals {
    /// Renews a lease.
    ///
    /// # Errors
    /// No member responded to the renewal.
    pub async fn renew(&self, members: &Members, headers: &HeaderMap, id: i64) -> RenewalResult {
        let (reply, result) = oneshot::channel();
        let mut renewal = Renewal { id, reply };
        loop {
            let stream = self.stream_for_caller(members, headers);
            match stream.send(renewal).await {
                Ok(()) => break,
                // The stream has just closed because it was idle. Retry with a new one.
                Err(mpsc::error::SendError(unsent)) => renewal = unsent,
            }
        }
        let lost = |_| Err(Status::unavailable("the renewal was lost"));
        result.await.unwrap_or_else(lost)
    }

    /// Returns the keepalive stream for the caller's credentials, and starts one if there is none.
    fn stream_for_caller(&self, members: &Members, headers: &HeaderMap) -> mpsc::Sender<Renewal> {
        let mut streams = self.streams.lock();
        let caller = caller_identity(headers);
        if let Some(stream) = streams.get(&caller)
            && !stream.is_closed()
        {
            return stream.clone();
        }
        streams.retain(|_, stream| !stream.is_closed());
        let (stream, renewals) = mpsc::channel(1);
        let task = RenewalStream {
            members: members.clone(),
            headers: headers.clone(),
            waiting: HashMap::new(),
            failure_count: 0,
        };
        tokio::spawn(task.run(renewals));
        streams.insert(caller, stream.clone());
        stream
    }
}

/// One keepalive stream, which fails over between members.
struct RenewalStream {
    members: Members,
    headers: HeaderMap,
    /// The waiting clients, by lease ID.
    waiting: HashMap<i64, Vec<oneshot::Sender<RenewalResult>>>,
    /// Number of streams that failed since the last response.
    failure_count: usize,
}

impl RenewalStream {
    /// Serves renewals until the stream has been idle for too long.
    async fn run(mut self, mut renewals: mpsc::Receiver<Renewal>) {
        loop {
            match timeout(IDLE_TIMEOUT, renewals.recv()).await {
                // `renew_until_idle` sends the request, so the result of `add_waiter` is not needed.
                Ok(Some(renewal)) => self.add_waiter(renewal),
                Ok(None) => return,
                Err(_) => {
                    // Accept no more renewals, but still serve those that have just arrived.
                    renewals.close();
                    continue;
                }
            };
            // Each retry opens a stream to the next member. After a permanent error or too many attempts, fail all
            // clients.
            while let Err(status) = self.renew_until_idle(&mut renewals).await {
                self.failure_count += 1;
                if status.code() != Code::Unavailable || self.failure_count > MAX_ATTEMPTS {
                    let waiting = self.waiting.drain().flat_map(|(_, waiting)| waiting);
                    for reply in waiting {
                        // The send fails only if the client has disconnected.
                        let _ = reply.send(Err(status.clone()));
                    }
                    self.failure_count = 0;
                    break;
                }
            }
        }
    }

    /// Queues a client for the response. Returns whether a request must be sent, because none is pending for its lease.
    fn add_waiter(&mut self, renewal: Renewal) -> bool {
        let waiting = self.waiting.entry(renewal.id).or_default();
        waiting.push(renewal.reply);
        waiting.len() == 1
    }

    /// Renews leases on one stream to one member, until it has been idle for too long.
    async fn renew_until_idle(
        &mut self,
        renewals: &mut mpsc::Receiver<Renewal>,
    ) -> Result<(), Status> {
        // The channel has capacity for all pending renewals, so sending never has to wait.
        let (requests, receiver) = mpsc::channel(MAX_PENDING);
        let send = |id| {
            requests
                .try_send(LeaseKeepAliveRequest { id })
                .map_err(|_| Status::unavailable("the member takes no renewals"))
        };
        for id in self.waiting.keys() {
            send(*id)?;
        }

        let request = tonic::Request::from_parts(
            MetadataMap::from_headers(self.headers.clone()),
            http::Extensions::default(),
            ReceiverStream::new(receiver),
        );
        let mut client = LeaseClient::new(self.members.clone());
        let timed_out = |_| Status::unavailable("the member does not answer renewals");
        let mut responses = timeout(RENEWAL_TIMEOUT, client.lease_keep_alive(request))
            .await
            .map_err(timed_out)??
            .into_inner();

        loop {
            let (time_limit, is_idle) = if self.waiting.is_empty() {
                (IDLE_TIMEOUT, true)
            } else {
                (RENEWAL_TIMEOUT, false)
            };
            let next_input = async {
                tokio::select! {
                    renewal = renewals.recv(), if self.waiting.len() < MAX_PENDING => Input::Renewal(renewal),
                    response = responses.message() => Input::Response(response),
                }
            };
            match timeout(time_limit, next_input).await {
                Ok(Input::Renewal(Some(renewal))) => {
                    let id = renewal.id;
                    if self.add_waiter(renewal) {
                        send(id)?;
                    }
                }
                Ok(Input::Response(Ok(Some(response)))) => {
                    self.failure_count = 0;
                    for reply in self.waiting.remove(&response.id).into_iter().flatten() {
                        // The send fails only if the client has disconnected.
                        let _ = reply.send(Ok(response));
                    }
                }
                Ok(Input::Response(Ok(None))) => {
                    return Err(Status::unavailable(
                        "the member ended the stream of renewals",
                    ));
                }
                Ok(Input::Response(Err(status))) => return Err(status),
                Ok(Input::Renewal(None)) => return Ok(()),
                Err(_) if is_idle => return Ok(()),
                Err(elapsed) => return Err(timed_out(elapsed)),
            }
        }
    }
}

/// What wakes a keepalive stream: a client's renewal, or a member's response.
enum Input {
    Renewal(Option<Renewal>),
    Response(Result<Option<LeaseKeepAliveResponse>, Status>),
}

impl Proxy {
    pub(super) async fn keep_alive(self: Arc<Self>, request: Request) -> Response {
        let headers = Arc::new(headers_without_deadline(request.headers()));
        let service = service_fn(move |requests: tonic::Request<_>| {
            let responses =
                Arc::clone(&self).renew_leases(Arc::clone(&headers), requests.into_inner());
            std::future::ready(Ok::<_, Status>(tonic::Response::new(responses)))
        });
        let codec = ProstCodec::<LeaseKeepAliveResponse, LeaseKeepAliveRequest>::default();
        let mut grpc = Grpc::new(codec).accept_compressed(CompressionEncoding::Gzip);
        grpc.streaming(service, request).await.map(Body::new)
    }

    /// The responses to a client's renewals, in request order.
    fn renew_leases(
        self: Arc<Self>,
        headers: Arc<HeaderMap>,
        requests: Streaming<LeaseKeepAliveRequest>,
    ) -> impl Stream<Item = RenewalResult> + Send + 'static {
        let renew = move |request: Result<LeaseKeepAliveRequest, Status>| {
            let proxy = Arc::clone(&self);
            let headers = Arc::clone(&headers);
            async move {
                proxy
                    .renewals
                    .renew(&proxy.members, &headers, request?.id)
                    .await
            }
        };
        requests.map(renew).buffered(MAX_PENDING_PER_CLIENT)
    }

    /// The remaining TTL of a lease, with only those of its keys that are in the namespace.
    pub(super) async fn time_to_live(&self, call: Call) -> Result<Response, Status> {
        if self.namespace.is_empty() {
            return self.forward(&call).await;
        }
        let mut response: LeaseTimeToLiveResponse = self.call_unary(&call).await?;
        let keys = std::mem::take(&mut response.keys);
        let in_namespace = keys.iter().filter_map(|key| self.namespace.strip(key));
        response.keys = in_namespace.collect();
        Ok(call::reply(&response))
    }
}
