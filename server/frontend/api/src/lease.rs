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
    Leases, Meter,
    caller::Caller,
    gate, status,
    stream::{self, LeaderLoss},
};

pub(crate) struct LeaseService<B>(pub B);

#[tonic::async_trait]
impl<B: Leases> Lease for LeaseService<B> {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let caller = Caller::for_unary(&self.0, &request);
        let mut response = self
            .0
            .lease_grant(&caller, request.into_inner())
            .await
            .map_err(status::from)?;
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let caller = Caller::for_unary(&self.0, &request);
        let response = self.0.lease_revoke(&caller, request.into_inner()).await;
        let (mut response, revoked) = response.map_err(status::from)?;
        status::fill_header(&self.0, &mut response.header);
        let mut response = Response::new(response);
        if self.0.interceptor().is_some() {
            response.extensions_mut().insert(revoked);
        }
        Ok(response)
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let renewals = Box::new(Renewals {
            backend: self.0.clone(),
            caller: Caller::for_stream(&request),
            leader_loss: LeaderLoss::new(&self.0, request.metadata()).wait().boxed(),
            requests: request.into_inner(),
        });
        let span = spans::this_call();
        // No task: the connection polls the stream, so a renewal passes between no threads. A client that does not read
        // its responses gets no more renewals.
        let responses = try_unfold(renewals, move |mut renewals| {
            span.clone().run(async move {
                let response = renewals.next().await?;
                Ok(response.map(|response| (response, renewals)))
            })
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let caller = Caller::for_unary(&self.0, &request);
        let request = request.into_inner();
        let id = request.id;
        let mut response = match self.0.lease_time_to_live(&caller, request).await {
            Ok(response) => response,
            Err(Error::LeaseNotFound) => LeaseTimeToLiveResponse {
                id,
                ttl: -1,
                ..LeaseTimeToLiveResponse::default()
            },
            Err(error) => return Err(status::from(error)),
        };
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let caller = Caller::for_unary(&self.0, &request);
        let mut response = self.0.lease_leases(&caller).await.map_err(status::from)?;
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }
}

/// The state of a keepalive stream.
struct Renewals<B> {
    backend: B,
    caller: Caller,
    requests: Streaming<LeaseKeepAliveRequest>,
    /// Completes when the stream must end for lack of a leader.
    leader_loss: BoxFuture<'static, Status>,
}

impl<B: Leases> Renewals<B> {
    /// Renews the next lease; `None` after the last. A lease that does not exist gets a response with TTL 0.
    async fn next(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        let backend = &self.backend;
        let caller = &self.caller;
        let requests = &mut self.requests;
        let report_error = |status: &Status| {
            let count = Meter::keep_alive_failed;
            stream::report_receive_error(backend, "lease keepalive", count, status);
        };

        let renewed = async {
            let Some(request) = requests.message().await.inspect_err(report_error)? else {
                return Ok(None);
            };
            let mut response = LeaseKeepAliveResponse {
                id: request.id,
                ..LeaseKeepAliveResponse::default()
            };
            // As in etcd, the header is from before the renewal.
            status::fill_header(backend, &mut response.header);
            // Boxed: the future is large, and the stream would move it for each request.
            response.ttl = match Box::pin(backend.lease_keep_alive(caller, request.id)).await {
                Ok(ttl) => ttl,
                Err(Error::LeaseNotFound) => 0,
                Err(error) => return Err(status::from(error)),
            };
            Ok(Some(response))
        };
        tokio::select! {
            biased;
            renewed = renewed => renewed,
            status = &mut self.leader_loss => Err(status),
        }
    }
}
