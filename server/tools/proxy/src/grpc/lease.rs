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
    call::{self, Call, caller_key, shared_headers},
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

struct Renewal {
    id: i64,
    answer: oneshot::Sender<RenewalResult>,
}

/// The keepalive streams: one for each distinct set of caller credentials.
#[derive(Debug, Default)]
pub(crate) struct Renewals {
    lines: Mutex<HashMap<Bytes, mpsc::Sender<Renewal>>>,
}

impl Renewals {
    /// Renews a lease.
    ///
    /// # Errors
    /// No member renewed it.
    pub async fn renew(&self, members: &Members, headers: &HeaderMap, id: i64) -> RenewalResult {
        let (answer, answered) = oneshot::channel();
        let mut ask = Renewal { id, answer };
        loop {
            let line = self.stream_for_caller(members, headers);
            match line.send(ask).await {
                Ok(()) => break,
                // The stream has just closed because it was idle.
                Err(unsent) => ask = unsent.0,
            }
        }
        let lost = |_| Err(Status::unavailable("the renewal was lost"));
        answered.await.unwrap_or_else(lost)
    }

    fn stream_for_caller(&self, members: &Members, headers: &HeaderMap) -> mpsc::Sender<Renewal> {
        let mut lines = self.lines.lock();
        let caller = caller_key(headers);
        if let Some(line) = lines.get(&caller)
            && !line.is_closed()
        {
            return line.clone();
        }
        lines.retain(|_, line| !line.is_closed());
        let (line, asks) = mpsc::channel(1);
        let line_task = RenewalStream {
            members: members.clone(),
            headers: headers.clone(),
            waiting: HashMap::new(),
            broken: 0,
        };
        tokio::spawn(line_task.run(asks));
        lines.insert(caller, line.clone());
        line
    }
}

/// One keepalive stream, which fails over between members.
struct RenewalStream {
    members: Members,
    headers: HeaderMap,
    /// The waiting clients, by lease ID.
    waiting: HashMap<i64, Vec<oneshot::Sender<RenewalResult>>>,
    /// Number of streams that failed since the last response.
    broken: usize,
}

impl RenewalStream {
    /// Serves renewals until the stream has been idle for too long.
    async fn run(mut self, mut asks: mpsc::Receiver<Renewal>) {
        loop {
            match timeout(IDLE_TIMEOUT, asks.recv()).await {
                Ok(Some(ask)) => self.add(ask),
                Ok(None) => return,
                Err(_) => {
                    // Renewals that have just arrived are still served.
                    asks.close();
                    continue;
                }
            };
            while let Err(status) = self.renew_until_idle(&mut asks).await {
                self.broken += 1;
                if status.code() != Code::Unavailable || self.broken > MAX_ATTEMPTS {
                    let waiting = self.waiting.drain().flat_map(|(_, waiting)| waiting);
                    for answer in waiting {
                        // The send fails only if the client has disconnected.
                        let _ = answer.send(Err(status.clone()));
                    }
                    self.broken = 0;
                    break;
                }
            }
        }
    }

    /// Returns whether a renewal must be sent, because none is pending for this lease.
    fn add(&mut self, ask: Renewal) -> bool {
        let waiting = self.waiting.entry(ask.id).or_default();
        waiting.push(ask.answer);
        waiting.len() == 1
    }

    /// Renews leases on one stream to one member, until it has been idle for too long.
    async fn renew_until_idle(&mut self, asks: &mut mpsc::Receiver<Renewal>) -> Result<(), Status> {
        // The channel holds all pending renewals, so sending never waits.
        let (requests, receiver) = mpsc::channel(MAX_PENDING);
        let send = |id| {
            let sent = requests.try_send(LeaseKeepAliveRequest { id });
            sent.map_err(|_| Status::unavailable("the member takes no renewals"))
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
        let late = |_| Status::unavailable("the member does not answer renewals");
        let opened = timeout(RENEWAL_TIMEOUT, client.lease_keep_alive(request)).await;
        let mut answers = opened.map_err(late)??.into_inner();
        loop {
            let (limit, is_idle) = if self.waiting.is_empty() {
                (IDLE_TIMEOUT, true)
            } else {
                (RENEWAL_TIMEOUT, false)
            };
            let next = async {
                tokio::select! {
                    ask = asks.recv(), if self.waiting.len() < MAX_PENDING => Next::Renewal(ask),
                    answer = answers.message() => Next::RenewalResult(answer),
                }
            };
            match timeout(limit, next).await {
                Ok(Next::Renewal(Some(ask))) => {
                    let id = ask.id;
                    if self.add(ask) {
                        send(id)?;
                    }
                }
                Ok(Next::RenewalResult(Ok(Some(answer)))) => {
                    self.broken = 0;
                    for waiting in self.waiting.remove(&answer.id).into_iter().flatten() {
                        // The send fails only if the client has disconnected.
                        let _ = waiting.send(Ok(answer));
                    }
                }
                Ok(Next::RenewalResult(Ok(None))) => {
                    return Err(Status::unavailable(
                        "the member ended the stream of renewals",
                    ));
                }
                Ok(Next::RenewalResult(Err(status))) => return Err(status),
                Ok(Next::Renewal(None)) => return Ok(()),
                Err(_) if is_idle => return Ok(()),
                Err(elapsed) => return Err(late(elapsed)),
            }
        }
    }
}

enum Next {
    Renewal(Option<Renewal>),
    RenewalResult(Result<Option<LeaseKeepAliveResponse>, Status>),
}

impl Proxy {
    pub(super) async fn keep_alive(self: Arc<Self>, request: Request) -> Response {
        let headers = Arc::new(shared_headers(request.headers()));
        let service = service_fn(move |requests: tonic::Request<_>| {
            let answers =
                Arc::clone(&self).renew_leases(Arc::clone(&headers), requests.into_inner());
            std::future::ready(Ok::<_, Status>(tonic::Response::new(answers)))
        });
        let codec = ProstCodec::<LeaseKeepAliveResponse, LeaseKeepAliveRequest>::default();
        let mut grpc = Grpc::new(codec).accept_compressed(CompressionEncoding::Gzip);
        let response = grpc.streaming(service, request).await;
        response.map(Body::new)
    }

    /// The responses to a client's renewals, in request order.
    fn renew_leases(
        self: Arc<Self>,
        headers: Arc<HeaderMap>,
        requests: Streaming<LeaseKeepAliveRequest>,
    ) -> impl Stream<Item = RenewalResult> + Send + 'static {
        let renew = move |request: Result<LeaseKeepAliveRequest, Status>| {
            let (proxy, headers) = (Arc::clone(&self), Arc::clone(&headers));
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
        let mut answer: LeaseTimeToLiveResponse = self.answer(&call).await?;
        let keys = std::mem::take(&mut answer.keys);
        let known = keys.iter().filter_map(|key| self.namespace.strip(key));
        answer.keys = known.collect();
        Ok(call::reply(&answer))
    }
}
