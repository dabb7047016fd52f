//! The KV service.

use proto::{
    etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, ResponseHeader, TxnRequest, TxnResponse, kv_server::Kv,
    },
    framed::RangeResponse,
};
use state::Error;
use tonic::{Request, Response, Status};

use crate::{
    Keys, Remote,
    caller::Caller,
    checks,
    gate::{self, Requirements},
    interceptor::{Call, Describe, Outcome, Source},
    methods, range_stream,
    slow::{CallTimer, LoggedRequest},
    status,
};

const SERVICE: &str = "etcdserverpb.KV";
/// The methods that log slow requests themselves.
pub(crate) const SELF_LOGGING: [usize; 4] = [
    RangeRequest::METHOD_INDEX,
    PutRequest::METHOD_INDEX,
    DeleteRangeRequest::METHOD_INDEX,
    TxnRequest::METHOD_INDEX,
];

pub(crate) struct KvService<B>(pub B);

#[tonic::async_trait]
impl<B: Keys> Kv for KvService<B> {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        self.serve(request).await
    }

    type RangeStreamStream = range_stream::Pieces;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        range_stream::open(&self.0, request).await
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.serve(request).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.serve(request).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.serve(request).await
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let caller = Caller::for_unary(&self.0, &request);
        self.0.require_root(&caller).await.map_err(status::from)?;
        let mut response = self
            .0
            .compact(&caller, request.into_inner())
            .await
            .map_err(status::from)?;
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }
}

impl<B: Keys> KvService<B> {
    async fn serve<Q: KvRequest>(&self, request: Request<Q>) -> Result<Response<Q::Reply>, Status> {
        // tonic decompresses into a buffer that grows by doubling, and the request's keys and values keep all of it. The
        // backend counts the request's length, and this counts the rest of the buffer.
        let encoding = request.metadata().get("grpc-encoding");
        let _spare_capacity = match encoding {
            Some(encoding) if encoding == "gzip" => self
                .0
                .budget()
                .hold_request(request.get_ref().encoded_len()),
            _ => None,
        };

        let mut call = KvCall {
            requirements: Requirements::from_metadata(request.metadata()),
            caller: Caller::for_unary(&self.0, &request),
            remote: request.extensions().get().copied(),
            source: Source::from_request(&self.0, &request),
        };
        call.serve(&self.0, request.into_inner())
            .await
            .map(Response::new)
    }
}

/// What a call has besides its request. Calls through the router and hot calls meet here.
pub(crate) struct KvCall {
    pub requirements: Requirements,
    pub caller: Caller,
    pub remote: Option<Remote>,
    /// Set if calls are intercepted.
    pub source: Option<Box<Source>>,
}

impl KvCall {
    /// Admits and executes a request, and logs it if it was slow.
    pub async fn serve<B: Keys, Q: KvRequest>(
        &mut self,
        backend: &B,
        request: Q,
    ) -> Result<Q::Reply, Status> {
        let call = match self.source.take() {
            None => None,
            source => Call::begin(backend, source, Q::METHOD_INDEX, &request).await?,
        };
        // A wait for a limit does not make the request slow.
        let timer = CallTimer::start(backend.limits().slow, self.remote);
        let admitted = gate::admit(backend, self.requirements, request.runs_on_learners()).await;
        let mut reply = match admitted {
            // The clone shares keys and values.
            Ok(()) => request
                .clone()
                .execute(backend, &self.caller)
                .await
                .map_err(status::from),
            Err(refusal) => Err(refusal),
        };
        if let Ok(reply) = &mut reply {
            status::fill_header(backend, Q::header(reply));
        }
        if timer.log_if_slow(&request, &reply) {
            backend.count_slow_read();
        }
        if let Some(call) = call {
            call.end(reply.as_ref());
        }
        reply
    }
}

/// A request that reads or writes keys.
pub(crate) trait KvRequest:
    LoggedRequest<Reply: Outcome> + Describe + Clone + Send + Sync + 'static
{
    /// The index of its method in [`methods::METHODS`].
    const METHOD_INDEX: usize;

    fn runs_on_learners(&self) -> bool {
        false
    }

    /// Validates the request and passes it to the backend.
    fn execute<B: Keys>(
        self,
        backend: &B,
        caller: &Caller,
    ) -> impl Future<Output = Result<Self::Reply, Error>> + Send;

    fn header(reply: &mut Self::Reply) -> &mut Option<ResponseHeader>;
}

impl KvRequest for RangeRequest {
    const METHOD_INDEX: usize = methods::index_of(SERVICE, "Range");

    fn runs_on_learners(&self) -> bool {
        self.serializable
    }

    async fn execute<B: Keys>(self, backend: &B, caller: &Caller) -> Result<Self::Reply, Error> {
        checks::range(&self)?;
        backend.range(caller, self).await
    }

    fn header(reply: &mut Self::Reply) -> &mut Option<ResponseHeader> {
        &mut reply.header
    }
}

impl KvRequest for PutRequest {
    const METHOD_INDEX: usize = methods::index_of(SERVICE, "Put");

    async fn execute<B: Keys>(self, backend: &B, caller: &Caller) -> Result<Self::Reply, Error> {
        checks::put(&self)?;
        backend.put(caller, self).await
    }

    fn header(reply: &mut Self::Reply) -> &mut Option<ResponseHeader> {
        &mut reply.header
    }
}

impl KvRequest for DeleteRangeRequest {
    const METHOD_INDEX: usize = methods::index_of(SERVICE, "DeleteRange");

    async fn execute<B: Keys>(self, backend: &B, caller: &Caller) -> Result<Self::Reply, Error> {
        checks::delete_range(&self)?;
        backend.delete_range(caller, self).await
    }

    fn header(reply: &mut Self::Reply) -> &mut Option<ResponseHeader> {
        &mut reply.header
    }
}

impl KvRequest for TxnRequest {
    const METHOD_INDEX: usize = methods::index_of(SERVICE, "Txn");

    async fn execute<B: Keys>(self, backend: &B, caller: &Caller) -> Result<Self::Reply, Error> {
        checks::txn(&self, backend.limits().max_txn_ops)?;
        backend.txn(caller, self).await
    }

    fn header(reply: &mut Self::Reply) -> &mut Option<ResponseHeader> {
        &mut reply.header
    }
}
