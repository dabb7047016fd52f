//! Leases. Renewals of all clients go to a member on one stream; those of one lease that come while one
//! is under way are one.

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
    call::{self, Call, caller, shared},
    members::Members,
};

/// Renewals of one client that are under way at once.
const OF_CLIENT: usize = 64;
/// Leases that are renewed at once on one stream; more clients wait.
const UNDER_WAY: usize = 1024;
/// Streams that may break one after the other without an answer before clients are told.
const TRIES: usize = 3;
/// A stream that nobody uses for so long ends.
const IDLE: Duration = Duration::from_secs(60);
/// How long a member may take for a renewal, which may have to reach the leader.
const ANSWER: Duration = Duration::from_secs(10);

type Answer = Result<LeaseKeepAliveResponse, Status>;

struct Ask {
    id: i64,
    answer: oneshot::Sender<Answer>,
}

/// The streams on which leases are renewed: one for each kind of caller.
#[derive(Debug, Default)]
pub(crate) struct Renewals {
    lines: Mutex<HashMap<Bytes, mpsc::Sender<Ask>>>,
}

impl Renewals {
    /// Renews a lease.
    ///
    /// # Errors
    /// No member did.
    pub async fn renew(&self, members: &Members, headers: &HeaderMap, id: i64) -> Answer {
        let (answer, answered) = oneshot::channel();
        let mut ask = Ask { id, answer };
        loop {
            let line = self.line(members, headers);
            match line.send(ask).await {
                Ok(()) => break,
                // It ended for want of work in this very moment.
                Err(unsent) => ask = unsent.0,
            }
        }
        let lost = |_| Err(Status::unavailable("the renewal was lost"));
        answered.await.unwrap_or_else(lost)
    }

    fn line(&self, members: &Members, headers: &HeaderMap) -> mpsc::Sender<Ask> {
        let mut lines = self.lines.lock();
        let caller = caller(headers);
        if let Some(line) = lines.get(&caller)
            && !line.is_closed()
        {
            return line.clone();
        }
        lines.retain(|_, line| !line.is_closed());
        let (line, asks) = mpsc::channel(1);
        let line_task = Line {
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

/// One stream, to one member after the other.
struct Line {
    members: Members,
    headers: HeaderMap,
    /// Who waits for which lease.
    waiting: HashMap<i64, Vec<oneshot::Sender<Answer>>>,
    /// Streams that broke since the last answer.
    broken: usize,
}

impl Line {
    /// Renews what is asked for until nobody has asked for long.
    async fn run(mut self, mut asks: mpsc::Receiver<Ask>) {
        loop {
            match timeout(IDLE, asks.recv()).await {
                Ok(Some(ask)) => self.add(ask),
                Ok(None) => return,
                Err(_) => {
                    // What came in this moment is still taken.
                    asks.close();
                    continue;
                }
            };
            while let Err(status) = self.exchange(&mut asks).await {
                self.broken += 1;
                if status.code() != Code::Unavailable || self.broken > TRIES {
                    let waiting = self.waiting.drain().flat_map(|(_, waiting)| waiting);
                    for answer in waiting {
                        // A client that is gone needs no answer.
                        let _ = answer.send(Err(status.clone()));
                    }
                    self.broken = 0;
                    break;
                }
            }
        }
    }

    /// Returns whether the lease has to be asked for: nobody waits for it yet.
    fn add(&mut self, ask: Ask) -> bool {
        let waiting = self.waiting.entry(ask.id).or_default();
        waiting.push(ask.answer);
        waiting.len() == 1
    }

    /// Asks one member on one stream until nothing is to be done for long.
    async fn exchange(&mut self, asks: &mut mpsc::Receiver<Ask>) -> Result<(), Status> {
        // Room for all: what is sent never waits.
        let (requests, receiver) = mpsc::channel(UNDER_WAY);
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
        let opened = timeout(ANSWER, client.lease_keep_alive(request)).await;
        let mut answers = opened.map_err(late)??.into_inner();
        loop {
            let (limit, is_idle) = if self.waiting.is_empty() {
                (IDLE, true)
            } else {
                (ANSWER, false)
            };
            let next = async {
                tokio::select! {
                    ask = asks.recv(), if self.waiting.len() < UNDER_WAY => Next::Ask(ask),
                    answer = answers.message() => Next::Answer(answer),
                }
            };
            match timeout(limit, next).await {
                Ok(Next::Ask(Some(ask))) => {
                    let id = ask.id;
                    if self.add(ask) {
                        send(id)?;
                    }
                }
                Ok(Next::Answer(Ok(Some(answer)))) => {
                    self.broken = 0;
                    for waiting in self.waiting.remove(&answer.id).into_iter().flatten() {
                        // A client that is gone needs no answer.
                        let _ = waiting.send(Ok(answer));
                    }
                }
                Ok(Next::Answer(Ok(None))) => {
                    return Err(Status::unavailable(
                        "the member ended the stream of renewals",
                    ));
                }
                Ok(Next::Answer(Err(status))) => return Err(status),
                Ok(Next::Ask(None)) => return Ok(()),
                Err(_) if is_idle => return Ok(()),
                Err(elapsed) => return Err(late(elapsed)),
            }
        }
    }
}

enum Next {
    Ask(Option<Ask>),
    Answer(Result<Option<LeaseKeepAliveResponse>, Status>),
}

impl Proxy {
    pub(super) async fn keep_alive(self: Arc<Self>, request: Request) -> Response {
        let headers = Arc::new(shared(request.headers()));
        let service = service_fn(move |requests: tonic::Request<_>| {
            let answers = Arc::clone(&self).renewed(Arc::clone(&headers), requests.into_inner());
            std::future::ready(Ok::<_, Status>(tonic::Response::new(answers)))
        });
        let codec = ProstCodec::<LeaseKeepAliveResponse, LeaseKeepAliveRequest>::default();
        let mut grpc = Grpc::new(codec).accept_compressed(CompressionEncoding::Gzip);
        let response = grpc.streaming(service, request).await;
        response.map(Body::new)
    }

    /// The answers to a client's renewals, in their order.
    fn renewed(
        self: Arc<Self>,
        headers: Arc<HeaderMap>,
        requests: Streaming<LeaseKeepAliveRequest>,
    ) -> impl Stream<Item = Answer> + Send + 'static {
        let renew = move |request: Result<LeaseKeepAliveRequest, Status>| {
            let (proxy, headers) = (Arc::clone(&self), Arc::clone(&headers));
            async move {
                proxy
                    .renewals
                    .renew(&proxy.members, &headers, request?.id)
                    .await
            }
        };
        requests.map(renew).buffered(OF_CLIENT)
    }

    /// What is left of a lease; of its keys those that clients know.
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
