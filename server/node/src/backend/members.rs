//! The members of the cluster.

use api::{AuthBackend, Backend, Caller};
use proto::etcdserverpb::{Member, MemberAddRequest, MemberUpdateRequest};
use state::Error;

use super::NodeBackend;
use crate::membership;

impl api::ClusterBackend for NodeBackend {
    async fn member_add(&self, request: MemberAddRequest) -> Result<(Member, Vec<Member>), Error> {
        membership::add(&self.shared, request).await
    }

    async fn member_remove(&self, id: u64) -> Result<Vec<Member>, Error> {
        membership::remove(&self.shared, id).await
    }

    async fn member_update(&self, request: MemberUpdateRequest) -> Result<Vec<Member>, Error> {
        membership::update(&self.shared, request).await
    }

    async fn member_promote(&self, caller: &Caller, id: u64) -> Result<Vec<Member>, Error> {
        let promote = || membership::promote(&self.shared, id, caller.token());
        self.retry_while_leaderless(promote).await
    }

    async fn member_list(&self, caller: &Caller, linearizable: bool) -> Result<Vec<Member>, Error> {
        if linearizable {
            self.wait_linearizable().await?;
        }
        self.require_user(caller).await?;
        Ok(self.published().members.to_proto())
    }
}
