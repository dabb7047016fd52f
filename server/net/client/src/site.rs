//! Calls about the roles of two sites, which Cairn serves and etcd does not.

use std::time::Duration;

use futures::future::join_all;
use proto::{
    cairnpb::{
        Fork, SiteChange, SiteChanged, SiteStatus, SiteStatusRequest, site_change::Change,
        site_client::SiteClient,
    },
    etcdserverpb::{HashKvRequest, HashKvResponse, maintenance_client::MaintenanceClient},
};
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::{Member, Members, describe_status};

/// The timeout of a hash, for which the member reads all keys.
const HASH_TIMEOUT: Duration = Duration::from_secs(1800);

/// What the members of a site have said about their roles.
#[derive(Default)]
pub struct SiteStatuses {
    /// The members that have answered, in the order of their endpoints.
    pub statuses: Vec<(Member, SiteStatus)>,
    /// Why the others have not.
    pub errors: Vec<String>,
    /// Whether one of those runs, and has refused the credentials.
    pub is_login_refused: bool,
}

impl Members {
    /// The hash of a member's keys with their history up to `revision`, where 0 is the newest. It reads all of them.
    ///
    /// # Errors
    /// The call fails.
    pub async fn hash_keys(
        &self,
        member: &Member,
        revision: i64,
    ) -> Result<HashKvResponse, Status> {
        let patient = self.with_call_timeout(HASH_TIMEOUT);
        let request = HashKvRequest { revision };
        let response = patient.send(member, &request, async |channel, request| {
            MaintenanceClient::new(channel).hash_kv(request).await
        });
        Ok(response.await?.into_inner())
    }

    /// Asks all members for their roles at once.
    pub async fn site_statuses(&self) -> SiteStatuses {
        let request = SiteStatusRequest::default();
        let ask = async |member: Member| {
            let response = self.send(&member, &request, async |channel, request| {
                SiteClient::new(channel).status(request).await
            });
            let status = response.await.map(tonic::Response::into_inner);
            (member, status.map_err(explain_unimplemented))
        };
        let mut answers = SiteStatuses::default();
        for (member, status) in join_all(self.current().await.into_iter().map(ask)).await {
            match status {
                Ok(status) => answers.statuses.push((member, status)),
                Err(error) => {
                    answers.is_login_refused |= matches!(
                        error.code(),
                        Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated
                    );
                    answers.errors.push(describe_status(&member, &error));
                }
            }
        }
        answers
    }

    /// The promotions that have replaced a cluster, as far as the members answer within `limit`. It does not log in.
    pub async fn successors_of(&self, cluster_id: &str, limit: Duration) -> Vec<Fork> {
        let ask = async |member: Member| {
            let successors_of = cluster_id.to_owned();
            let mut client = SiteClient::new(member.channel);
            let response = timeout(limit, client.status(SiteStatusRequest { successors_of })).await;
            Some(response.ok()?.ok()?.into_inner().forks)
        };
        let answers = join_all(self.current().await.into_iter().map(ask)).await;
        answers.into_iter().flatten().flatten().collect()
    }

    /// Asks one member for a change of roles.
    ///
    /// # Errors
    /// The call fails, or the member refuses. `site.proto` has the codes.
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
        Code::Unimplemented => {
            Status::unimplemented("it knows no standby: it is an etcd or a proxy")
        }
        _ => status,
    }
}
