//! Executes the steps that call etcd: changes of membership and leadership, and maintenance.

use std::future::Future;

use planner::{etcd::CallError, names::DEFRAGMENTED, observed::Observed, step::EtcdStep};
use serde_json::json;

use super::{Executor, Outcome, api::within_lease};
use crate::{
    Error,
    etcd::{CallOutcome, Etcd},
};

impl<E: Etcd> Executor<'_, E> {
    pub(super) async fn change_etcd(
        &self,
        observed: &Observed,
        step: &EtcdStep,
    ) -> Result<Outcome, Error> {
        let excluded_member = None;
        let voters = observed.voter_addresses(excluded_member);
        match step {
            EtcdStep::AddLearner(member) => {
                let url = observed.names.peer_url(*member);
                let call = self.etcd.add_learner(&voters, &url);
                self.call_etcd("add the member as a learner", call).await
            }
            EtcdStep::Promote { id, .. } => {
                let call = self.etcd.promote(&voters, *id);
                self.call_etcd("promote the learner", call).await
            }
            EtcdStep::MoveMember { member, id } => {
                let url = observed.names.desired_peer_url(*member);
                let call = self.etcd.update_peer_url(&voters, *id, &url);
                self.call_etcd("update the member's peer URL", call).await
            }
            EtcdStep::RemoveMember { member, id } => {
                let voters = observed.addresses_for_removal(*member);
                let call = self.etcd.remove(&voters, *id);
                self.call_etcd("remove the member from etcd's member list", call)
                    .await
            }
            EtcdStep::MoveLeader { leader, to, .. } => {
                let call = self.etcd.move_leader(leader, *to);
                self.call_etcd("transfer leadership", call).await
            }
            EtcdStep::Compact(revision) | EtcdStep::CompactEarly(revision) => {
                let call = self.etcd.compact(&voters, *revision);
                self.call_etcd("compact the history", call).await
            }
            EtcdStep::Defragment {
                member,
                address,
                volume,
            } => self.defragment(observed, *member, address, volume).await,
            EtcdStep::Disarm(alarm) => {
                let call = self.etcd.disarm(&voters, *alarm);
                self.call_etcd("disarm the alarm", call).await
            }
            EtcdStep::Downgrade(version) => {
                let call = self.etcd.downgrade(&voters, version.as_deref());
                self.call_etcd("enable or cancel the downgrade", call).await
            }
            EtcdStep::Site(step) => {
                let call = Box::pin(self.etcd.change_site(&step.address, step.change.clone()));
                self.call_etcd("change the role of the site", call).await
            }
        }
    }

    /// Defragments a member, and records the time on its PVC.
    async fn defragment(
        &self,
        observed: &Observed,
        member: i64,
        address: &str,
        pvc_uid: &str,
    ) -> Result<Outcome, Error> {
        let call = self.etcd.defragment(address);
        if self.call_etcd("defragment the member", call).await? == Outcome::NotYet {
            return Ok(Outcome::NotYet);
        }

        // If this annotation is lost, the member is defragmented again, which only costs time. The patch names
        // no resource version, because the PVC may have changed during the defragmentation.
        let annotations = json!({ DEFRAGMENTED: observed.now.to_string() });
        let change = json!({ "metadata": { "uid": pvc_uid, "annotations": annotations } });
        let action = "record the defragmentation on the PVC";
        self.patch_pvc(action, observed, member, change).await
    }

    /// Runs a call to etcd with a timeout that ends before the leader election Lease expires.
    async fn call_etcd(
        &self,
        action: &str,
        call: impl Future<Output = Result<CallOutcome, CallError>>,
    ) -> Result<Outcome, Error> {
        let call = async {
            call.await.map_err(|response| Error::Etcd {
                action: action.to_owned(),
                response,
            })
        };
        Ok(
            match within_lease(self.lease_deadline, action, call).await? {
                CallOutcome::Done => Outcome::Done,
                CallOutcome::NotYet => Outcome::NotYet,
            },
        )
    }
}
