//! The Lease service.

use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server::Lease,
};
use state::Error;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    Backend, Meter,
    caller::Caller,
    gate, status,
    stream::{self, Leaderless},
};

/// Responses buffered for a slow client. When the buffer is full, its requests wait too.
const BUFFERED_RESPONSES: usize = 16;

pub(crate) struct LeaseService<B>(pub B);

#[tonic::async_trait]
impl<B: Backend> Lease for LeaseService<B> {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let caller = Caller::of(&self.0, &request);
        let response = self.0.lease_grant(&caller, request.into_inner()).await;
        let mut response = response.map_err(status::of)?;
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let caller = Caller::of(&self.0, &request);
        let response = self.0.lease_revoke(&caller, request.into_inner()).await;
        let mut response = response.map_err(status::of)?;
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }

    type LeaseKeepAliveStream = ReceiverStream<Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let leaderless = Leaderless::of(&self.0, request.metadata());
        let (answers, receiver) = mpsc::channel(BUFFERED_RESPONSES);
        let caller = Caller::of_stream(&request);
        let stream = keep_alive(
            self.0.clone(),
            caller,
            request.into_inner(),
            answers.clone(),
        );
        tokio::spawn(spans::this_call().run(async move {
            let ended = tokio::select! {
                ended = stream => ended,
                ended = leaderless.wait() => Err(ended),
                () = answers.closed() => Ok(()),
            };
            if let Err(status) = ended {
                // The send fails only if the client has disconnected.
                let _ = answers.send(Err(status)).await;
            }
        }));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let caller = Caller::of(&self.0, &request);
        let request = request.into_inner();
        let id = request.id;
        let mut response = match self.0.lease_time_to_live(&caller, request).await {
            Ok(response) => response,
            Err(Error::LeaseNotFound) => LeaseTimeToLiveResponse {
                id,
                ttl: -1,
                ..LeaseTimeToLiveResponse::default()
            },
            Err(error) => return Err(status::of(error)),
        };
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let caller = Caller::of(&self.0, &request);
        let leases = self.0.lease_leases(&caller).await;
        let mut response = leases.map_err(status::of)?;
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }
}

/// Renews leases in order. A lease that does not exist gets a response with TTL 0.
async fn keep_alive<B: Backend>(
    backend: B,
    caller: Caller,
    mut requests: Streaming<LeaseKeepAliveRequest>,
    answers: mpsc::Sender<Result<LeaseKeepAliveResponse, Status>>,
) -> Result<(), Status> {
    let unreceived = |status: &Status| {
        let count = Meter::keep_alive_failed;
        stream::report_receive_error(&backend, "lease keepalive", count, status);
    };
    while let Some(request) = requests.message().await.inspect_err(unreceived)? {
        let mut response = LeaseKeepAliveResponse {
            id: request.id,
            ..LeaseKeepAliveResponse::default()
        };
        // As in etcd, the header is from before the renewal.
        status::fill_header(&backend, &mut response.header);
        response.ttl = match backend.lease_keep_alive(&caller, request.id).await {
            Ok(ttl) => ttl,
            Err(Error::LeaseNotFound) => 0,
            Err(error) => return Err(status::of(error)),
        };
        if answers.send(Ok(response)).await.is_err() {
            break;
        }
    }
    Ok(())
}
