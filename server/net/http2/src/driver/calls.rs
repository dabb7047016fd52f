//! The requests of a connection, from their headers to the end of their responses.

use std::{
    collections::{HashMap, VecDeque},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker, ready},
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use http::{
    HeaderValue, Response,
    header::{CONTENT_TYPE, DATE},
};
use http_body::Body;
use tokio_util::task::AbortOnDropHandle;

use super::{
    body::{self, BodySender},
    signals::{CallWaker, Signals},
    spawn_policy::SpawnPolicy,
};
use crate::{
    Chunk, Connection, End, ErrorCode, Event, Head, HotCall, HotReply, MAX_HOT_BYTES, Service,
    connection::IDLE_STREAMS,
};

/// How long a request that may be hot waits for the rest of its body. After that it is served like any other, with the
/// application's timeouts.
const BODY_WAIT: Duration = Duration::from_millis(10);
/// Maximum number of times that one turn polls the calls that have become ready meanwhile.
const MAX_PASSES: usize = 8;

/// The calls of a connection.
pub(super) struct Calls<S: Service> {
    service: S,
    /// Requests that have not been passed to the service.
    arriving: HashMap<u32, Arriving>,
    /// Those of them that changed since the last turn.
    changed: Vec<u32>,
    /// Those of them that wait for their body, each with its deadline.
    waiting: VecDeque<(u32, Instant)>,
    running: HashMap<u32, Running<S::Body>>,
    signals: Arc<Signals>,
    /// Lists that are swapped with those of `signals`.
    ready: Vec<u32>,
    consumed: Vec<(u32, usize)>,
    spawn_policy: SpawnPolicy,
}

struct Arriving {
    head: Head,
    body: Vec<u8>,
    is_ended: bool,
    is_changed: bool,
    is_waiting: bool,
}

struct Running<B> {
    stage: Stage<B>,
    /// `None` once the request has ended or is discarded.
    request: Option<BodySender>,
    waker: Arc<CallWaker>,
}

enum Stage<B> {
    Hot(HotCall),
    Spawned(AbortOnDropHandle<HotReply>),
    Handler(AbortOnDropHandle<Response<B>>),
    Body(B),
    /// The whole response is with the connection.
    Done,
}

impl<S: Service> Calls<S> {
    pub fn new(service: S) -> Self {
        Self {
            service,
            arriving: HashMap::new(),
            changed: Vec::new(),
            waiting: VecDeque::new(),
            running: HashMap::new(),
            signals: Arc::default(),
            ready: Vec::new(),
            consumed: Vec::new(),
            spawn_policy: SpawnPolicy::default(),
        }
    }

    pub fn service(&self) -> &S {
        &self.service
    }

    pub fn signals(&self) -> &Signals {
        &self.signals
    }

    /// When [`Calls::run`] is due without an event.
    pub fn deadline(&self) -> Option<Instant> {
        self.waiting.front().map(|(_, deadline)| *deadline)
    }

    /// Records an event. Requests start only in [`Calls::run`], after all input of the turn.
    pub fn handle(&mut self, id: u32, event: Event<'_>) {
        match event {
            Event::Request(head) => {
                let request = Arriving {
                    head,
                    body: Vec::new(),
                    is_ended: false,
                    is_changed: true,
                    is_waiting: false,
                };
                self.arriving.insert(id, request);
                self.changed.push(id);
            }
            Event::Data(data) => {
                if let Some(request) = self.change_arriving(id) {
                    request.body.extend_from_slice(data);
                } else if let Some(call) = self.running.get(&id)
                    && let Some(request) = &call.request
                {
                    request.push(data);
                }
            }
            Event::End => {
                if let Some(request) = self.change_arriving(id) {
                    request.is_ended = true;
                } else if let Some(call) = self.running.get_mut(&id)
                    && let Some(request) = call.request.take()
                {
                    request.finish();
                    if matches!(call.stage, Stage::Done) {
                        self.running.remove(&id);
                    }
                }
            }
            Event::Reset => {
                self.arriving.remove(&id);
                self.running.remove(&id);
            }
        }
    }

    fn change_arriving(&mut self, id: u32) -> Option<&mut Arriving> {
        let request = self.arriving.get_mut(&id)?;
        if !std::mem::replace(&mut request.is_changed, true) {
            self.changed.push(id);
        }
        Some(request)
    }

    /// Starts the requests that have arrived, and polls the calls that are ready.
    pub fn run(&mut self, connection: &mut Connection, now: Instant) {
        // Data that has waited goes first, or newer responses could keep it out of the output.
        self.send_queued(connection);
        let mut hot_polls = self.start_arrived(connection, now);

        for _ in 0..MAX_PASSES {
            self.send_queued(connection);
            self.signals.take(&mut self.ready, &mut self.consumed);
            for (id, bytes) in self.consumed.drain(..) {
                connection.release(id, bytes);
            }
            if self.ready.is_empty() {
                break;
            }
            for id in self.ready.drain(..) {
                let Some(call) = self.running.get_mut(&id) else {
                    continue;
                };
                hot_polls += u32::from(matches!(call.stage, Stage::Hot(_)));
                if call.poll(id, &self.service, connection).is_ready() {
                    self.running.remove(&id);
                }
            }
        }

        // A single call, which may be polled twice, delays no other.
        if hot_polls > 2 {
            let ended = tokio::time::Instant::now().into_std();
            self.spawn_policy.record(hot_polls, now, ended);
        }
        if self.running.is_empty() {
            self.running.shrink_to(IDLE_STREAMS);
        }
    }

    fn send_queued(&mut self, connection: &mut Connection) {
        connection.send_queued(|id| {
            if let Some(call) = self.running.get(&id) {
                call.waker.wake_by_ref();
            }
        });
    }

    /// Returns the number of hot calls that it polled.
    fn start_arrived(&mut self, connection: &mut Connection, now: Instant) -> u32 {
        let mut hot_polls = 0;
        let mut changed = std::mem::take(&mut self.changed);
        for id in changed.drain(..) {
            let Some(mut request) = self.arriving.remove(&id) else {
                continue;
            };
            if request.body.len() > MAX_HOT_BYTES || !self.service.is_hot(&request.head) {
                self.start_handler(id, request, connection);
            } else if request.is_ended {
                hot_polls += u32::from(self.start_hot(id, request, connection, now));
            } else {
                request.is_changed = false;
                if !std::mem::replace(&mut request.is_waiting, true) {
                    self.waiting.push_back((id, now + BODY_WAIT));
                }
                self.arriving.insert(id, request);
            }
        }
        self.changed = changed;
        while let Some(&(id, deadline)) = self.waiting.front()
            && (deadline <= now || !self.arriving.contains_key(&id))
        {
            self.waiting.pop_front();
            if let Some(request) = self.arriving.remove(&id) {
                self.start_handler(id, request, connection);
            }
        }
        hot_polls
    }

    /// Returns whether the call was polled in this task.
    fn start_hot(
        &mut self,
        id: u32,
        mut request: Arriving,
        connection: &mut Connection,
        now: Instant,
    ) -> bool {
        let body = Bytes::from(std::mem::take(&mut request.body));
        let Some(call) = self.service.call_hot(&request.head, &body) else {
            request.body = body.into();
            self.start_handler(id, request, connection);
            return false;
        };
        connection.release(id, body.len());
        let should_spawn = self.spawn_policy.is_on(now);
        let stage = if should_spawn {
            Stage::Spawned(AbortOnDropHandle::new(tokio::spawn(call)))
        } else {
            Stage::Hot(call)
        };
        self.start(id, stage, None, connection);
        !should_spawn
    }

    fn start_handler(&mut self, id: u32, request: Arriving, connection: &mut Connection) {
        let (sender, body) = body::open(id, request.body, &self.signals);
        let sender = if request.is_ended {
            sender.finish();
            None
        } else {
            Some(sender)
        };
        let Ok(request) = request.head.to_request(body) else {
            return connection.reset(id, ErrorCode::Protocol);
        };
        let handler = AbortOnDropHandle::new(tokio::spawn(self.service.call(request)));
        self.start(id, Stage::Handler(handler), sender, connection);
    }

    fn start(
        &mut self,
        id: u32,
        stage: Stage<S::Body>,
        request: Option<BodySender>,
        connection: &mut Connection,
    ) {
        let mut call = Running {
            stage,
            request,
            waker: CallWaker::new(id, &self.signals),
        };
        if call.poll(id, &self.service, connection).is_pending() {
            self.running.insert(id, call);
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Running<B> {
    /// Ready when nothing is left to do for the stream.
    fn poll(&mut self, id: u32, service: &impl Service, connection: &mut Connection) -> Poll<()> {
        self.waker.rearm();
        let waker = Waker::from(Arc::clone(&self.waker));
        let mut responder = Responder {
            id,
            service,
            connection,
        };
        let responded = responder.poll(&mut self.stage, &mut Context::from_waker(&waker));
        if responded == Poll::Ready(Err(Failed)) {
            connection.reset(id, ErrorCode::Internal);
            return Poll::Ready(());
        }
        let unread = self.request.take_if(|request| request.is_reader_dropped());
        if unread.is_some() {
            connection.discard_request(id);
        }
        if responded.is_ready() && self.request.is_none() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

/// A call panicked, or its body failed.
#[derive(Debug, PartialEq, Eq)]
struct Failed;

/// Passes the response of one stream to the connection.
struct Responder<'a, S> {
    id: u32,
    service: &'a S,
    connection: &'a mut Connection,
}

impl<S: Service> Responder<'_, S> {
    fn poll<B: Body<Data = Bytes> + Unpin>(
        &mut self,
        stage: &mut Stage<B>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Failed>> {
        loop {
            *stage = match stage {
                Stage::Hot(call) => self.send_reply(ready!(call.as_mut().poll(cx))),
                Stage::Spawned(task) => {
                    self.send_reply(ready!(Pin::new(task).poll(cx)).map_err(|_| Failed)?)
                }
                Stage::Handler(task) => {
                    self.send_head(ready!(Pin::new(task).poll(cx)).map_err(|_| Failed)?)
                }
                Stage::Body(body) => {
                    let end = ready!(self.poll_body(body, cx))?;
                    self.connection.send_end(self.id, end);
                    Stage::Done
                }
                Stage::Done => return Poll::Ready(Ok(())),
            };
        }
    }

    fn send_reply<B>(&mut self, reply: HotReply) -> Stage<B> {
        match reply {
            Ok(parts) => {
                self.connection.send_grpc_head(self.id, None);
                for part in parts.into_iter().filter(|part| !part.is_empty()) {
                    self.send_data(part);
                }
                self.connection.send_end(self.id, End::GrpcOk);
            }
            Err(status) => self.connection.send_grpc_head(self.id, Some(&status)),
        }
        Stage::Done
    }

    fn send_head<B: Body>(&mut self, response: Response<B>) -> Stage<B> {
        let (mut head, body) = response.into_parts();
        let is_grpc = head
            .headers
            .get(CONTENT_TYPE)
            .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"));
        // HTTP requires the date. gRPC servers send none.
        if !is_grpc
            && let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now()))
        {
            head.headers.entry(DATE).or_insert(now);
        }
        let ends_stream = body.is_end_stream();
        self.connection
            .send_head(self.id, head.status, &head.headers, ends_stream);
        if ends_stream {
            Stage::Done
        } else {
            Stage::Body(body)
        }
    }

    /// Pending also while a chunk is queued. The call is woken when that is sent.
    fn poll_body<B: Body<Data = Bytes> + Unpin>(
        &mut self,
        body: &mut B,
        cx: &mut Context<'_>,
    ) -> Poll<Result<End, Failed>> {
        let mut wants_more = !self.connection.has_queued(self.id);
        while wants_more {
            let Some(frame) = ready!(Pin::new(&mut *body).poll_frame(cx)) else {
                return Poll::Ready(Ok(End::Plain));
            };
            match frame.map_err(|_| Failed)?.into_data() {
                Ok(data) => wants_more = self.send_data(data),
                Err(frame) => {
                    let trailers = frame.into_trailers().map_err(|_| Failed)?;
                    return Poll::Ready(Ok(End::Trailers(Box::new(trailers))));
                }
            }
        }
        Poll::Pending
    }

    fn send_data(&mut self, bytes: Bytes) -> bool {
        let receipt = self.service.count_response(bytes.len());
        self.connection.send_data(self.id, Chunk { bytes, receipt })
    }
}
