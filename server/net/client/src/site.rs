//! Calls about the roles of two sites, which Cairn serves and etcd does not.

use std::time::Duration;

use futures::future::join_all;
use proto::{
    cairnpb::{
        SiteChange, SiteChanged, SiteStatus, SiteStatusRequest, site_change::Change,
        site_client::SiteClient,
    },
    etcdserverpb::{HashKvRequest, HashKvResponse, maintenance_client::MaintenanceClient},
};
use tonic::{Code, Status};

use crate::{Member, Members};

/// The timeout of a hash, for which the member reads all keys.
const HASH_TIMEOUT: Duration = Duration::from_secs(1800);

impl Members {
    /// The hash of a member's keys at its newest revision.
    ///
    /// # Errors
    /// The call fails.
    pub async fn hash_keys(&self, member: &Member) -> Result<HashKvResponse, Status> {
        let patient = self.with_call_timeout(HASH_TIMEOUT);
        let request = HashKvRequest::default();
        let response = patient.send(member, &request, async |channel, request| {
            MaintenanceClient::new(channel).hash_kv(request).await
        });
        Ok(response.await?.into_inner())
    }

    /// Asks all members for their roles at once.
    pub async fn site_statuses(&self) -> Vec<(Member, Result<SiteStatus, Status>)> {
        let ask = async |member: Member| {
            let response = self.send(&member, &SiteStatusRequest {}, async |channel, request| {
                SiteClient::new(channel).status(request).await
            });
            let status = response.await.map(tonic::Response::into_inner);
            (member, status.map_err(explain_unimplemented))
        };
        join_all(self.current().await.into_iter().map(ask)).await
    }

    /// Asks one member for a change of roles.
    ///
    /// # Errors
    /// The call fails, or has the code `FailedPrecondition` if the member refuses.
    pub async fn change_site(
        &self,
        member: &Member,
        change: Change,
    ) -> Result<SiteChanged, Status> {
        let change = Some(change);
        let request = SiteChange { change };
        let response = self.send(member, &request, async |channel, request| {
            SiteClient::new(channel).change(request).await
        });
        Ok(response.await.map_err(explain_unimplemented)?.into_inner())
    }
}

fn explain_unimplemented(status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => Status::unimplemented(
            "it knows no standby: it is an etcd, a proxy, or a Cairn before 0.2.2",
        ),
        _ => status,
    }
}
