//! The Lease service.

use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, try_unfold},
};
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server::Lease,
};
use state::Error;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    LeaseBackend, Meter,
    caller::Caller,
    eviction::{Trouble, resumes_streams},
    gate,
    interceptor::{ClientInfo, grant_lease},
    methods::index_of,
    status,
    stream::{self, RaftLeaderMonitor},
};

pub(crate) struct LeaseService<B> {
    pub backend: B,
}

#[tonic::async_trait]
impl<B: LeaseBackend> Lease for LeaseService<B> {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let client_info = ClientInfo::from_request(&self.backend, &request);
        let mut response = grant_lease(
            &self.backend,
            &caller,
            client_info.as_deref(),
            request.into_inner(),
        )
        .await?
        .map_err(|error| status::naming_primary(&self.backend, error))?;
        status::fill_header(&self.backend, &mut response.header);
        Ok(Response::new(response))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let response = self
            .backend
            .lease_revoke(&caller, request.into_inner())
            .await;
        let (mut response, deleted_keys) =
            response.map_err(|error| status::naming_primary(&self.backend, error))?;
        status::fill_header(&self.backend, &mut response.header);
        let mut response = Response::new(response);
        if self.backend.interceptor().is_some() {
            // The interceptor adds the deleted keys to the audit record.
            response.extensions_mut().insert(deleted_keys);
        }
        Ok(response)
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        // The client's next stream may reach a member that has a leader.
        let (eviction, resumes) = (self.backend.eviction(), resumes_streams(request.metadata()));
        let must_move = move |trouble: Trouble| resumes && trouble.is_cut_off;
        let evicted = eviction.next_round(must_move);
        if eviction.trouble().is_some_and(must_move) {
            return Err(status::from_error(Error::MemberUnhealthy));
        }
        let method = const { index_of("etcdserverpb.Lease", "LeaseKeepAlive") };
        gate::check(&self.backend, method, &request).await?;

        let leaderless = RaftLeaderMonitor::new(&self.backend, request.metadata()).wait();
        let must_end = async move {
            tokio::select! {
                status = leaderless => status,
                () = evicted => status::from_error(Error::MemberUnhealthy),
            }
        };
        let renewals = Box::new(KeepAliveStream {
            backend: self.backend.clone(),
            caller: Caller::from_request(&request),
            raft_leader_monitor: must_end.boxed(),
            requests: request.into_inner(),
        });
        let span = spans::current_span();
        // The connection polls this stream directly, without a task, so a renewal needs no switch between threads. If
        // the client stops reading responses, its leases are no longer renewed.
        let responses = try_unfold(renewals, move |mut renewals| {
            span.clone().run(async move {
                let response = renewals.renew_next_lease().await?;
                Ok(response.map(|response| (response, renewals)))
            })
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let request = request.into_inner();
        let id = request.id;
        let mut response = match self.backend.lease_time_to_live(&caller, request).await {
            Ok(response) => response,
            // etcd reports a missing lease as TTL -1, not as an error.
            Err(Error::LeaseNotFound) => LeaseTimeToLiveResponse {
                id,
                ttl: -1,
                ..LeaseTimeToLiveResponse::default()
            },
            Err(error) => return Err(status::naming_primary(&self.backend, error)),
        };
        status::fill_header(&self.backend, &mut response.header);
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let mut response = self
            .backend
            .lease_leases(&caller)
            .await
            .map_err(|error| status::naming_primary(&self.backend, error))?;
        status::fill_header(&self.backend, &mut response.header);
        Ok(Response::new(response))
    }
}

/// The state of a keepalive stream.
struct KeepAliveStream<B> {
    backend: B,
    caller: Caller,
    requests: Streaming<LeaseKeepAliveRequest>,
    /// Completes when the stream must end for lack of a leader.
    raft_leader_monitor: BoxFuture<'static, Status>,
}

impl<B: LeaseBackend> KeepAliveStream<B> {
    /// Renews the lease of the next request; `None` when the client ends the stream. A missing lease gets TTL 0.
    async fn renew_next_lease(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        let backend = &self.backend;
        let caller = &self.caller;
        let requests = &mut self.requests;
        let report_error = |status: &Status| {
            let count_failure = Meter::keep_alive_failed;
            stream::report_receive_error(backend, "lease keepalive", count_failure, status);
        };

        let renew_next = async {
            let Some(request) = requests.message().await.inspect_err(report_error)? else {
                return Ok(None);
            };
            let mut response = LeaseKeepAliveResponse {
                id: request.id,
                ..LeaseKeepAliveResponse::default()
            };
            // As in etcd, the header is from before the renewal.
            status::fill_header(backend, &mut response.header);
            // The future is large. Without the box, the stream would copy it for each request.
            response.ttl = match Box::pin(backend.lease_keep_alive(caller, request.id)).await {
                Ok(ttl) => ttl,
                // TTL 0 is how etcd reports an expired lease.
                Err(Error::LeaseNotFound) => 0,
                Err(error) => return Err(status::naming_primary(backend, error)),
            };
            Ok(Some(response))
        };
        tokio::select! {
            biased;
            result = renew_next => result,
            status = &mut self.raft_leader_monitor => Err(status),
        }
    }
}
