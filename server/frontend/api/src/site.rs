//! The Site service shows and changes the roles of a primary and its standby. etcd does not have it.

use proto::cairnpb::{SiteChange, SiteChanged, SiteStatus, SiteStatusRequest, site_server::Site};
use tonic::{Request, Response, Status};

use crate::{MaintenanceBackend, caller::Caller, status};

pub(crate) struct SiteService<B> {
    pub backend: B,
}

#[tonic::async_trait]
impl<B: MaintenanceBackend> Site for SiteService<B> {
    async fn status(
        &self,
        request: Request<SiteStatusRequest>,
    ) -> Result<Response<SiteStatus>, Status> {
        let source = &request.get_ref().successors_of;
        if source.is_empty() {
            let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
            let permitted = self.backend.require_root(&caller).await;
            permitted.map_err(status::from_error)?;
        }
        let mut status = self
            .backend
            .site_status()
            .await
            .map_err(status::from_error)?;
        if !source.is_empty() {
            status.forks.retain(|fork| fork.source == *source);
            status = SiteStatus {
                forks: status.forks,
                ..SiteStatus::default()
            };
        }
        Ok(Response::new(status))
    }

    async fn change(&self, request: Request<SiteChange>) -> Result<Response<SiteChanged>, Status> {
        // A standby without a copy has no users, and so cannot check the caller.
        if self.backend.member_state().lacks_copy {
            return Err(Status::failed_precondition(state::Error::NoCopy.text()));
        }
        let change = request.into_inner().change;
        let change = change.ok_or_else(|| {
            Status::invalid_argument("cairn: this release does not know the change")
        })?;
        self.backend.change_site(change).await.map(Response::new)
    }
}
