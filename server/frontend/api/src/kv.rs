//! The KV service.

use prost::Message;
use proto::{
    Undecoded,
    etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, ResponseHeader, TxnRequest, TxnResponse, kv_server::Kv,
    },
    framed::RangeResponse,
};
use state::Error;
use tonic::{Request, Response, Status};

use crate::{
    KvBackend, Remote,
    caller::{Caller, client_of, connection_of},
    checks,
    gate::{self, Requirements},
    interceptor::{Call, ClientInfo, Describe, DescribeResponse},
    methods::{self, METHODS, ServedBy},
    range_stream,
    request_body::too_many_requests,
    slow::{CallTimer, LoggedRequest},
    status,
};

const SERVICE: &str = "etcdserverpb.KV";
/// The indexes of the methods that log their own slow requests, so that the gRPC layer does not log them again.
pub(crate) const METHODS_WITH_OWN_SLOW_LOG: [usize; 4] = [
    RangeRequest::METHOD_INDEX,
    PutRequest::METHOD_INDEX,
    DeleteRangeRequest::METHOD_INDEX,
    TxnRequest::METHOD_INDEX,
];

pub(crate) struct KvService<B> {
    pub backend: B,
}

#[tonic::async_trait]
impl<B: KvBackend> Kv for KvService<B> {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        self.serve(request).await
    }

    type RangeStreamStream = range_stream::ChunkStream;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        range_stream::open(&self.backend, request).await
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

    async fn txn(&self, request: Request<Undecoded>) -> Result<Response<TxnResponse>, Status> {
        let (metadata, extensions, Undecoded(bytes)) = request.into_parts();
        let count = state::count_operations(&bytes);
        if count > checks::max_total_operations(self.backend.limits().max_txn_ops) {
            return Err(status::from_error(Error::TooManyOps));
        }
        let client = client_of(connection_of(&extensions));
        let operations = self.backend.budget().hold_operations(client, count);
        let _operations = operations.map_err(too_many_requests)?;

        let txn = TxnRequest::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
        self.serve(Request::from_parts(metadata, extensions, txn))
            .await
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let mut response = self
            .backend
            .compact(&caller, request.into_inner())
            .await
            .map_err(|error| status::naming_primary(&self.backend, error))?;
        status::fill_header(&self.backend, &mut response.header);
        Ok(Response::new(response))
    }
}

impl<B: KvBackend> KvService<B> {
    async fn serve<Q: KvRequest>(&self, request: Request<Q>) -> Result<Response<Q::Reply>, Status> {
        // tonic decompresses into a buffer that grows by doubling, and the request keeps the whole buffer alive. The
        // unused part can be as large as the request, so charge that much to the memory budget in addition.
        let encoding = request.metadata().get("grpc-encoding");
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let _spare_capacity = match encoding {
            Some(encoding) if encoding == "gzip" => self
                .backend
                .budget()
                .hold_request(caller.client(), request.get_ref().encoded_len()),
            _ => None,
        };

        let mut call = KvCall {
            requirements: Requirements::from_metadata(request.metadata()),
            caller,
            remote: request.extensions().get().copied(),
            client_info: ClientInfo::from_request(&self.backend, &request),
        };
        call.serve(&self.backend, request.into_inner())
            .await
            .map(Response::new)
    }
}

/// The context of a KV call, apart from its request. Both the router and the fast path serve calls through it.
pub(crate) struct KvCall {
    pub requirements: Requirements,
    pub caller: Caller,
    pub remote: Option<Remote>,
    /// The client's connection details; `None` unless calls are intercepted.
    pub client_info: Option<Box<ClientInfo>>,
}

impl KvCall {
    /// Admits and executes a request, and logs it if it was slow.
    pub async fn serve<B: KvBackend, Q: KvRequest>(
        &mut self,
        backend: &B,
        request: Q,
    ) -> Result<Q::Reply, Status> {
        let intercepted_call = match self.client_info.take() {
            None => None,
            client_info => Call::begin(backend, client_info, Q::METHOD_INDEX, &request).await?,
        };
        // Start the timer after `Call::begin`, so that waiting for a rate limit does not count as slowness.
        let timer = CallTimer::start(backend.limits().slow, self.remote);
        let admitted = gate::admit(backend, self.requirements, request.served_by()).await;
        let mut reply = match admitted {
            // The request is still needed for the slow-request log. Its clone shares keys and values.
            Ok(()) => request
                .clone()
                .execute(backend, &self.caller)
                .await
                .map_err(|error| status::naming_primary(backend, error)),
            Err(refusal) => Err(refusal),
        };
        if let Ok(reply) = &mut reply {
            status::fill_header(backend, Q::header(reply));
        }
        let was_slow_read = timer.log_if_slow(&request, &reply);
        if was_slow_read {
            backend.count_slow_read();
        }
        if let Some(intercepted_call) = intercepted_call {
            intercepted_call.end(reply.as_ref());
        }
        reply
    }
}

/// A request that reads or writes keys.
pub(crate) trait KvRequest:
    LoggedRequest<Reply: DescribeResponse> + Describe + Clone + Send + Sync + 'static
{
    /// The index of its method in [`methods::METHODS`].
    const METHOD_INDEX: usize;

    /// The members that serve the request.
    fn served_by(&self) -> ServedBy {
        METHODS[Self::METHOD_INDEX].served_by
    }

    /// Validates the request and passes it to the backend.
    fn execute<B: KvBackend>(
        self,
        backend: &B,
        caller: &Caller,
    ) -> impl Future<Output = Result<Self::Reply, Error>> + Send;

    fn header(reply: &mut Self::Reply) -> &mut Option<ResponseHeader>;
}

impl KvRequest for RangeRequest {
    const METHOD_INDEX: usize = methods::index_of(SERVICE, "Range");

    fn served_by(&self) -> ServedBy {
        if self.serializable {
            ServedBy::Learners
        } else {
            METHODS[Self::METHOD_INDEX].served_by
        }
    }

    async fn execute<B: KvBackend>(
        self,
        backend: &B,
        caller: &Caller,
    ) -> Result<Self::Reply, Error> {
        checks::validate_range(&self)?;
        backend.range(caller, self).await
    }

    fn header(reply: &mut Self::Reply) -> &mut Option<ResponseHeader> {
        &mut reply.header
    }
}

impl KvRequest for PutRequest {
    const METHOD_INDEX: usize = methods::index_of(SERVICE, "Put");

    async fn execute<B: KvBackend>(
        self,
        backend: &B,
        caller: &Caller,
    ) -> Result<Self::Reply, Error> {
        checks::validate_put(&self)?;
        backend.put(caller, self).await
    }

    fn header(reply: &mut Self::Reply) -> &mut Option<ResponseHeader> {
        &mut reply.header
    }
}

impl KvRequest for DeleteRangeRequest {
    const METHOD_INDEX: usize = methods::index_of(SERVICE, "DeleteRange");

    async fn execute<B: KvBackend>(
        self,
        backend: &B,
        caller: &Caller,
    ) -> Result<Self::Reply, Error> {
        checks::validate_delete_range(&self)?;
        backend.delete_range(caller, self).await
    }

    fn header(reply: &mut Self::Reply) -> &mut Option<ResponseHeader> {
        &mut reply.header
    }
}

impl KvRequest for TxnRequest {
    const METHOD_INDEX: usize = methods::index_of(SERVICE, "Txn");

    async fn execute<B: KvBackend>(
        self,
        backend: &B,
        caller: &Caller,
    ) -> Result<Self::Reply, Error> {
        checks::validate_txn(&self, backend.limits().max_txn_ops)?;
        backend.txn(caller, self).await
    }

    fn header(reply: &mut Self::Reply) -> &mut Option<ResponseHeader> {
        &mut reply.header
    }
}
