//! Whether a member commits a client's write: its quorum, its alarms, its quota, its free space and its audit log.

use contract::health::{LOW_SPACE_ALARM_ID, Problem, Reason};
use planner::etcd::{Alarm, AlarmKind, CallError};
use serde_json::Value;

use crate::model::world::{World, kubelets::flag_value, string_of};

/// An audit collector that does not answer.
pub const SILENT_COLLECTOR: &str = "http://collector.test:1";
pub(super) const AUDIT_REFUSAL: &str = "cairn: the audit log cannot be written";

/// The model has no queue of audit records, so such a server refuses from its start.
pub(super) fn is_audit_blocked(pod: &Value) -> bool {
    flag_value(pod, "cairn-audit-required").is_some()
        && flag_value(pod, "cairn-audit-otlp-endpoint").as_deref() == Some(SILENT_COLLECTOR)
}

fn requested_size(pvc: &Value) -> &Value {
    &pvc["spec"]["resources"]["requests"]["storage"]
}

impl World {
    /// Whether the member at this address would commit a client's write now. This changes nothing.
    pub fn try_write(&self, pod_ip: &str) -> Result<(), CallError> {
        let refusal = |message: &str| Err(CallError::Refused(message.to_owned()));
        let process = self.processes.get(pod_ip);
        let Some(process) = process.filter(|process| process.has_server()) else {
            return Err(CallError::connection("cannot connect"));
        };
        let Some((id, member)) = process.cluster_and_member_id else {
            return refusal("cairn: a standby accepts no writes");
        };
        if process.is_partitioned {
            return Err(CallError::Timeout);
        }
        self.pass_audit_gate(pod_ip).map_err(CallError::Refused)?;

        let cluster = &self.clusters[&id];
        if !cluster.is_voter(member) {
            return refusal("etcdserver: rpc not supported for learner");
        }
        if self.sites.is_fenced(id) {
            return refusal("cairn: the cluster is fenced");
        }
        if self.leader(id).is_none() {
            return Err(CallError::Timeout);
        }
        let alarms = &cluster.databases.alarms;
        if alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt) {
            return refusal("etcdserver: corrupt cluster");
        }
        if !alarms.is_empty() || cluster.databases.size(member) >= process.quota {
            return refusal("etcdserver: mvcc: database space exceeded");
        }
        Ok(())
    }

    /// Fails if the server at this address refuses writes and administrative changes, because it cannot audit them.
    pub(super) fn pass_audit_gate(&self, address: &str) -> Result<(), String> {
        match self.processes.get(address) {
            Some(process) if process.is_audit_blocked => Err(AUDIT_REFUSAL.to_owned()),
            _ => Ok(()),
        }
    }

    /// Makes a volume nearly full, until its PVC is expanded.
    pub fn fill_volume(&mut self, name: &str) {
        if let Some(pvc) = self.store.pvc(name) {
            let uid = string_of(&pvc["metadata"]["uid"]);
            self.full_volumes.insert(uid, requested_size(pvc).clone());
        }
    }

    fn lacks_space(&self, cluster: u64, member: u64) -> bool {
        self.full_volumes.iter().any(|(uid, size)| {
            let disk = self.disks.get(uid);
            disk.is_some_and(|disk| disk.data == Some((cluster, member)))
                && (self.store.list_objects("persistentvolumeclaims").iter())
                    .any(|pvc| pvc["metadata"]["uid"] == **uid && requested_size(pvc) == size)
        })
    }

    /// What a member with a nearly full volume reports. It drains only if the others with space are a quorum.
    pub(super) fn low_space(&self, cluster: u64, member: u64) -> Option<Problem> {
        self.lacks_space(cluster, member).then(|| {
            let running = self.running_members(cluster);
            let voters = || self.clusters[&cluster].voters();
            let well =
                voters().filter(|id| running.contains(id) && !self.lacks_space(cluster, *id));
            Problem {
                reason: Reason::LowSpace,
                is_draining: well.count() > voters().count() / 2,
            }
        })
    }

    /// Members raise NOSPACE while those with space are no quorum, and disarm it themselves. They change nothing while
    /// the answer depends on members that are down.
    pub(super) fn keep_low_space_alarm(&mut self, id: u64) {
        if self.full_volumes.is_empty() || self.leader(id).is_none() {
            return;
        }
        let running = self.running_members(id);
        let (up, down): (Vec<u64>, Vec<u64>) = self.clusters[&id]
            .voters()
            .partition(|voter| running.contains(voter));
        let quorum = (up.len() + down.len()) / 2 + 1;
        let with_space = up
            .iter()
            .filter(|voter| !self.lacks_space(id, **voter))
            .count();

        let alarm = Alarm {
            kind: AlarmKind::NoSpace,
            member: LOW_SPACE_ALARM_ID,
        };
        let alarms = &mut self.clusters.get_mut(&id).unwrap().databases.alarms;
        if with_space >= quorum {
            alarms.remove(&alarm);
        } else if with_space + down.len() < quorum {
            alarms.insert(alarm);
        }
    }
}
