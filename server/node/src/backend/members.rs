//! The members of the cluster.

use api::{AuthBackend, Backend, Caller};
use proto::etcdserverpb::{Member, MemberAddRequest, MemberUpdateRequest};
use state::Error;

use super::NodeBackend;
use crate::membership;

impl NodeBackend {
    pub(super) fn refuse_on_standby(&self) -> Result<(), Error> {
        if self.shared.site.is_standby {
            Err(Error::Standby)
        } else {
            Ok(())
        }
    }
}

impl api::ClusterBackend for NodeBackend {
    async fn member_add(&self, request: MemberAddRequest) -> Result<(Member, Vec<Member>), Error> {
        self.refuse_on_standby()?;
        membership::add(&self.shared, request).await
    }

    async fn member_remove(&self, id: u64) -> Result<Vec<Member>, Error> {
        self.refuse_on_standby()?;
        membership::remove(&self.shared, id).await
    }

    async fn member_update(&self, request: MemberUpdateRequest) -> Result<Vec<Member>, Error> {
        self.refuse_on_standby()?;
        membership::update(&self.shared, request).await
    }

    async fn member_promote(&self, caller: &Caller, id: u64) -> Result<Vec<Member>, Error> {
        self.refuse_on_standby()?;
        let promote = || membership::promote(&self.shared, id, caller.token());
        self.retry_while_leaderless(promote).await
    }

    async fn member_list(&self, caller: &Caller, linearizable: bool) -> Result<Vec<Member>, Error> {
        let settings = &self.shared.settings;
        // The members in a standby's state are those that the primary once had.
        if self.shared.site.is_standby {
            self.require_user(caller).await?;
            return Ok(vec![Member {
                id: settings.member_id,
                name: settings.name.clone(),
                peer_ur_ls: settings.advertise_peer.clone(),
                client_ur_ls: settings.advertise_client.clone(),
                is_learner: false,
            }]);
        }
        if linearizable {
            self.wait_linearizable().await?;
        }
        self.require_user(caller).await?;
        Ok(self.published().members.to_proto())
    }
}
