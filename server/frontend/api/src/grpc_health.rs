//! The gRPC health service, for kubelets and load balancers. It knows only the empty service name, which means the
//! whole server. `/health`, `/livez` and `/readyz` are in `http_health.rs`.

use std::{collections::HashMap, time::Duration};

use proto::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
    health_check_response::ServingStatus, health_server::Health,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::{AuthBackend, caller::Spawner, gate, methods::index_of, stream::RaftLeaderMonitor};

const SERVICE: &str = "grpc.health.v1.Health";

/// How often a health watch polls the status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct HealthService<B> {
    pub backend: B,
}

impl<B: AuthBackend> HealthService<B> {
    async fn serving_status(&self, is_whole_server: bool) -> ServingStatus {
        if !is_whole_server {
            ServingStatus::ServiceUnknown
        } else if self.backend.is_serving().await {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }
}

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status as i32,
    }
}

#[tonic::async_trait]
impl<B: AuthBackend> Health for HealthService<B> {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let method = const { index_of(SERVICE, "Check") };
        gate::check(&self.backend, method, &request).await?;
        match self
            .serving_status(request.get_ref().service.is_empty())
            .await
        {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(health_response(status))),
        }
    }

    async fn list(
        &self,
        request: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        let method = const { index_of(SERVICE, "List") };
        gate::check(&self.backend, method, &request).await?;
        let is_whole_server = true;
        let status = health_response(self.serving_status(is_whole_server).await);
        let statuses = HashMap::from([(String::new(), status)]);
        Ok(Response::new(HealthListResponse { statuses }))
    }

    type WatchStream = ReceiverStream<Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let method = const { index_of(SERVICE, "Watch") };
        gate::check(&self.backend, method, &request).await?;
        let raft_leader_monitor = RaftLeaderMonitor::new(&self.backend, request.metadata());
        let spawner = Spawner::of(&request);
        // The name may be as long as a request, so the stream does not keep it.
        let is_whole_server = request.into_inner().service.is_empty();
        let health = Self {
            backend: self.backend.clone(),
        };
        let (sender, receiver) = mpsc::channel(1);
        spawner.spawn(async move {
            let send_changes = async {
                let mut last_sent = None;
                loop {
                    let status = health.serving_status(is_whole_server).await;
                    if last_sent != Some(status)
                        && sender.send(Ok(health_response(status))).await.is_err()
                    {
                        return;
                    }
                    last_sent = Some(status);
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            let error_status = tokio::select! {
                () = send_changes => return,
                () = sender.closed() => return,
                error_status = raft_leader_monitor.wait() => error_status,
            };
            // The send fails only if the client has disconnected.
            let _ = sender.send(Err(error_status)).await;
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}
