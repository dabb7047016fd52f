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
    connection::RETAINED_STREAM_CAPACITY,
};

/// How long a request that could become a hot call (a small unary call that bypasses the router) waits for the rest of
/// its body. After that it is served like any other request, with the application's timeouts.
const BODY_WAIT: Duration = Duration::from_millis(10);
/// How often one [`Calls::run`] may collect and poll the calls that have become ready meanwhile.
const MAX_PASSES: usize = 8;

/// The calls of a connection.
pub(super) struct Calls<S: Service> {
    service: S,
    /// Requests that have not been passed to the service.
    arriving: HashMap<u32, ArrivingRequest>,
    /// The stream IDs of the arriving requests that got new input since the last [`Calls::run`].
    ids_with_new_input: Vec<u32>,
    /// The IDs of the arriving requests that wait for their body, each with its deadline, oldest first.
    body_deadlines: VecDeque<(u32, Instant)>,
    running: HashMap<u32, RunningCall<S::Body>>,
    signals: Arc<Signals>,
    /// Buffers that are swapped with the lists in `signals`, so that both keep their allocations.
    ready_streams: Vec<u32>,
    consumed_by_stream: Vec<(u32, usize)>,
    spawn_policy: SpawnPolicy,
}

/// A request that has not been passed to the service yet.
struct ArrivingRequest {
    head: Head,
    body: Vec<u8>,
    is_body_complete: bool,
    has_new_input: bool,
    has_body_deadline: bool,
}

struct RunningCall<B> {
    stage: Stage<B>,
    /// Feeds the request's body to its handler. `None` once the request has ended or is discarded.
    body_sender: Option<BodySender>,
    waker: Arc<CallWaker>,
}

/// How far the response to a call has progressed.
enum Stage<B> {
    /// A small unary ("hot") call that the connection's task polls itself.
    Inline(HotCall),
    /// A small unary call that runs in a task of its own, because recent calls were slow.
    Spawned(AbortOnDropHandle<HotReply>),
    /// Any other request. Its handler runs in a task of its own, and has not returned a response yet.
    Handler(AbortOnDropHandle<Response<B>>),
    /// The response headers are sent, and the body is being streamed.
    Body(B),
    /// The whole response has been passed to the connection.
    Done,
}

impl<S: Service> Calls<S> {
    pub fn new(service: S) -> Self {
        Self {
            service,
            arriving: HashMap::new(),
            ids_with_new_input: Vec::new(),
            body_deadlines: VecDeque::new(),
            running: HashMap::new(),
            signals: Arc::default(),
            ready_streams: Vec::new(),
            consumed_by_stream: Vec::new(),
            spawn_policy: SpawnPolicy::default(),
        }
    }

    pub fn service(&self) -> &S {
        &self.service
    }

    pub fn signals(&self) -> &Signals {
        &self.signals
    }

    /// The time at which [`Calls::run`] must be called even if no event arrives.
    pub fn deadline(&self) -> Option<Instant> {
        self.body_deadlines.front().map(|(_, deadline)| *deadline)
    }

    /// Records an event. Requests start only in [`Calls::run`], after all input of one read.
    pub fn handle(&mut self, id: u32, event: Event<'_>) {
        match event {
            Event::Request(head) => {
                let request = ArrivingRequest {
                    head,
                    body: Vec::new(),
                    is_body_complete: false,
                    has_new_input: true,
                    has_body_deadline: false,
                };
                self.arriving.insert(id, request);
                self.ids_with_new_input.push(id);
            }
            Event::Data(data) => {
                if let Some(request) = self.get_and_mark_new_input(id) {
                    request.body.extend_from_slice(data);
                } else if let Some(call) = self.running.get(&id)
                    && let Some(body_sender) = &call.body_sender
                {
                    body_sender.push(data, &self.service);
                }
            }
            Event::End => {
                if let Some(request) = self.get_and_mark_new_input(id) {
                    request.is_body_complete = true;
                } else if let Some(call) = self.running.get_mut(&id)
                    && let Some(body_sender) = call.body_sender.take()
                {
                    body_sender.finish();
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

    /// Returns an arriving request, and marks it so that the next [`Calls::run`] checks whether it can start.
    fn get_and_mark_new_input(&mut self, id: u32) -> Option<&mut ArrivingRequest> {
        let request = self.arriving.get_mut(&id)?;
        if !request.has_new_input {
            request.has_new_input = true;
            self.ids_with_new_input.push(id);
        }
        Some(request)
    }

    /// Starts the requests that have arrived, and polls the calls that are ready.
    pub fn run(&mut self, connection: &mut Connection, now: Instant) {
        // Send queued data first. Otherwise newer responses could keep filling the output and starve it.
        self.send_queued(connection);
        let mut inline_polls = self.start_arrived(connection, now);

        for _ in 0..MAX_PASSES {
            self.send_queued(connection);
            self.signals
                .take(&mut self.ready_streams, &mut self.consumed_by_stream);
            for (id, bytes) in self.consumed_by_stream.drain(..) {
                connection.reopen_windows(id, bytes);
            }
            if self.ready_streams.is_empty() {
                break;
            }
            for id in self.ready_streams.drain(..) {
                let Some(call) = self.running.get_mut(&id) else {
                    continue;
                };
                inline_polls += u32::from(matches!(call.stage, Stage::Inline(_)));
                if call.poll(id, &self.service, connection).is_ready() {
                    self.running.remove(&id);
                }
            }
        }

        // Time only batches of several calls: a single call, polled at its start and when it is ready, delays no other.
        if inline_polls > 2 {
            let ended = tokio::time::Instant::now().into_std();
            self.spawn_policy.record(inline_polls, now, ended);
        }
        if self.running.is_empty() {
            self.running.shrink_to(RETAINED_STREAM_CAPACITY);
        }
    }

    /// Moves queued response data to the output, and wakes the calls that may produce their next chunk.
    fn send_queued(&mut self, connection: &mut Connection) {
        connection.send_queued(|id| {
            if let Some(call) = self.running.get(&id) {
                call.waker.wake_by_ref();
            }
        });
    }

    /// Starts the arriving requests that are complete or cannot be hot calls. Returns how many hot calls it polled.
    fn start_arrived(&mut self, connection: &mut Connection, now: Instant) -> u32 {
        let mut inline_polls = 0;
        let mut ids_with_new_input = std::mem::take(&mut self.ids_with_new_input);
        for id in ids_with_new_input.drain(..) {
            let Some(mut request) = self.arriving.remove(&id) else {
                continue;
            };
            if request.body.len() > MAX_HOT_BYTES || !self.service.is_hot(&request.head) {
                if self.admit(id, &request.head, &[], connection) {
                    self.start_handler(id, request, connection);
                }
            } else if request.is_body_complete {
                let was_polled = self.admit(id, &request.head, &request.body, connection)
                    && self.start_hot(id, request, connection, now);
                inline_polls += u32::from(was_polled);
            } else {
                // The request may become a hot call, so it waits briefly for the rest of its body.
                request.has_new_input = false;
                if !request.has_body_deadline {
                    request.has_body_deadline = true;
                    self.body_deadlines.push_back((id, now + BODY_WAIT));
                }
                self.arriving.insert(id, request);
            }
        }
        self.ids_with_new_input = ids_with_new_input;

        // A request whose body is late goes to a regular handler. Deadlines of started or reset requests are dropped.
        while let Some(&(id, deadline)) = self.body_deadlines.front()
            && (deadline <= now || !self.arriving.contains_key(&id))
        {
            self.body_deadlines.pop_front();
            if let Some(request) = self.arriving.remove(&id)
                && self.admit(id, &request.head, &[], connection)
            {
                self.start_handler(id, request, connection);
            }
        }
        inline_polls
    }

    /// Asks the service whether a request may start, and ends its stream if not.
    fn admit(&self, id: u32, head: &Head, body: &[u8], connection: &mut Connection) -> bool {
        let Some(status) = self.service.refusal(head, body) else {
            return true;
        };
        connection.send_grpc_head(id, Some(&status));
        connection.discard_request(id);
        false
    }

    /// Starts a complete request as a hot (small unary) call. Returns true only if it was polled in this task.
    fn start_hot(
        &mut self,
        id: u32,
        mut request: ArrivingRequest,
        connection: &mut Connection,
        now: Instant,
    ) -> bool {
        let body = Bytes::from(std::mem::take(&mut request.body));
        let Some(call) = self.service.call_hot(&request.head, &body) else {
            // The service declined the hot call, so a regular handler serves the request.
            request.body = body.into();
            self.start_handler(id, request, connection);
            return false;
        };
        connection.reopen_windows(id, body.len());
        let should_spawn = self.spawn_policy.should_spawn(now);
        let stage = if should_spawn {
            Stage::Spawned(AbortOnDropHandle::new(self.service.spawn(call)))
        } else {
            Stage::Inline(call)
        };
        let body_sender = None;
        self.start(id, stage, body_sender, connection);
        !should_spawn
    }

    /// Starts a request in a task of its own, with a streamed body.
    fn start_handler(&mut self, id: u32, request: ArrivingRequest, connection: &mut Connection) {
        if self.arriving.is_empty() {
            // After opening its streams, a connection may send no further request for days.
            self.arriving.shrink_to_fit();
        }
        let (sender, body) = body::open(id, request.body, &self.signals, &self.service);
        let sender = if request.is_body_complete {
            sender.finish();
            None
        } else {
            Some(sender)
        };
        let Ok(request) = request.head.to_request(body) else {
            return connection.reset(id, ErrorCode::Protocol);
        };
        let handler = AbortOnDropHandle::new(self.service.spawn(self.service.call(request)));
        self.start(id, Stage::Handler(handler), sender, connection);
    }

    /// Polls a new call once, and keeps it only if it is not finished.
    fn start(
        &mut self,
        id: u32,
        stage: Stage<S::Body>,
        body_sender: Option<BodySender>,
        connection: &mut Connection,
    ) {
        let mut call = RunningCall {
            stage,
            body_sender,
            waker: CallWaker::new(id, &self.signals),
        };
        if call.poll(id, &self.service, connection).is_pending() {
            self.running.insert(id, call);
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> RunningCall<B> {
    /// Advances the call. Ready when the call has failed, or when both its response and its request are finished.
    fn poll(&mut self, id: u32, service: &impl Service, connection: &mut Connection) -> Poll<()> {
        // Rearm before polling, so that a wake-up during the poll is not lost.
        self.waker.rearm();
        let waker = Waker::from(Arc::clone(&self.waker));
        let mut responder = Responder {
            id,
            service,
            connection,
        };
        let response_poll = responder.poll(&mut self.stage, &mut Context::from_waker(&waker));
        if response_poll == Poll::Ready(Err(CallFailed)) {
            connection.reset(id, ErrorCode::Internal);
            return Poll::Ready(());
        }
        // If the handler has dropped the request's body, the rest of the request is not needed.
        let abandoned_sender = self
            .body_sender
            .take_if(|sender| sender.is_reader_dropped());
        if abandoned_sender.is_some() {
            connection.discard_request(id);
        }
        if response_poll.is_ready() && self.body_sender.is_none() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

/// A call panicked, or its body failed.
#[derive(Debug, PartialEq, Eq)]
struct CallFailed;

/// Passes the response of one stream to the connection.
struct Responder<'a, S> {
    id: u32,
    service: &'a S,
    connection: &'a mut Connection,
}

impl<S: Service> Responder<'_, S> {
    /// Moves a call through its stages, as far as it can go without waiting.
    fn poll<B: Body<Data = Bytes> + Unpin>(
        &mut self,
        stage: &mut Stage<B>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), CallFailed>> {
        loop {
            *stage = match stage {
                Stage::Inline(call) => self.send_unary_reply(ready!(call.as_mut().poll(cx))),
                Stage::Spawned(task) => {
                    self.send_unary_reply(ready!(Pin::new(task).poll(cx)).map_err(|_| CallFailed)?)
                }
                Stage::Handler(task) => {
                    self.send_head(ready!(Pin::new(task).poll(cx)).map_err(|_| CallFailed)?)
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

    /// Sends the whole response of a small unary call, and returns the next stage.
    fn send_unary_reply<B>(&mut self, reply: HotReply) -> Stage<B> {
        match reply {
            Ok(parts) => {
                let error_status = None;
                self.connection.send_grpc_head(self.id, error_status);
                for part in parts.into_iter().filter(|part| !part.is_empty()) {
                    self.send_data(part);
                }
                self.connection.send_end(self.id, End::GrpcOk);
            }
            Err(status) => self.connection.send_grpc_head(self.id, Some(&status)),
        }
        Stage::Done
    }

    /// Sends the headers of a handler's response, and returns the next stage.
    fn send_head<B: Body>(&mut self, response: Response<B>) -> Stage<B> {
        let (mut head, body) = response.into_parts();
        let is_grpc = head
            .headers
            .get(CONTENT_TYPE)
            .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"));
        // HTTP requires a `date` header, but gRPC servers send none.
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

    /// Streams a response's body. It pauses while a chunk is queued, and the call is woken when that chunk is sent.
    fn poll_body<B: Body<Data = Bytes> + Unpin>(
        &mut self,
        body: &mut B,
        cx: &mut Context<'_>,
    ) -> Poll<Result<End, CallFailed>> {
        let mut is_queue_empty = !self.connection.has_queued(self.id);
        while is_queue_empty {
            let Some(frame) = ready!(Pin::new(&mut *body).poll_frame(cx)) else {
                return Poll::Ready(Ok(End::NoTrailers));
            };
            match frame.map_err(|_| CallFailed)?.into_data() {
                Ok(data) => is_queue_empty = self.send_data(data),
                Err(frame) => {
                    let trailers = frame.into_trailers().map_err(|_| CallFailed)?;
                    return Poll::Ready(Ok(End::Trailers(Box::new(trailers))));
                }
            }
        }
        Poll::Pending
    }

    /// Sends a chunk, counted against the memory budget. Returns false if the chunk had to be queued.
    fn send_data(&mut self, bytes: Bytes) -> bool {
        let reservation = self.service.count_response(bytes.len());
        self.connection
            .send_data(self.id, Chunk { bytes, reservation })
    }
}
