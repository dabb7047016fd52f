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

use crate::{Backend, gate, stream::LeaderLoss};

/// How often a health watch polls the status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct HealthService<B>(pub B);

impl<B: Backend> HealthService<B> {
    fn serving_status(&self, service: &str) -> ServingStatus {
        match (service.is_empty(), self.0.is_serving()) {
            (false, _) => ServingStatus::ServiceUnknown,
            (true, true) => ServingStatus::Serving,
            (true, false) => ServingStatus::NotServing,
        }
    }
}

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status as i32,
    }
}

#[tonic::async_trait]
impl<B: Backend> Health for HealthService<B> {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        match self.serving_status(&request.get_ref().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(health_response(status))),
        }
    }

    async fn list(
        &self,
        request: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let statuses = HashMap::from([(String::new(), health_response(self.serving_status("")))]);
        Ok(Response::new(HealthListResponse { statuses }))
    }

    type WatchStream = ReceiverStream<Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let leader_loss = LeaderLoss::new(&self.0, request.metadata());
        let service = request.into_inner().service;
        let health = Self(self.0.clone());
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let send_changes = async {
                let mut last = None;
                loop {
                    let status = health.serving_status(&service);
                    if last != Some(status)
                        && sender.send(Ok(health_response(status))).await.is_err()
                    {
                        return;
                    }
                    last = Some(status);
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            let status = tokio::select! {
                () = send_changes => return,
                () = sender.closed() => return,
                status = leader_loss.wait() => status,
            };
            // The send fails only if the client has disconnected.
            let _ = sender.send(Err(status)).await;
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}
