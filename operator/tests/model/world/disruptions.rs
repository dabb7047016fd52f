//! User actions and failures that affect a cluster.

use std::collections::BTreeSet;

use planner::etcd::Member;
use serde_json::{Value, json};

use crate::model::{
    CLUSTER_NAME,
    world::{Cluster, Disk, NAMESPACE, TICK_SECONDS, World, string_of},
};

impl World {
    /// Edits the JSON of the EtcdCluster.
    pub fn edit_cluster(&mut self, edit: impl FnOnce(&mut Value)) {
        self.store
            .change("etcdclusters", NAMESPACE, CLUSTER_NAME, edit);
    }

    pub fn wipe_status(&mut self) {
        self.edit_cluster(|cluster| cluster["status"] = json!({}));
    }

    /// Advances the clock. Nothing happens meanwhile.
    pub fn skip_days(&mut self, days: u64) {
        self.tick += days * 24 * 3600 / TICK_SECONDS.unsigned_abs();
    }

    /// Keeps the next pods of a member from starting.
    pub fn block_pod_start(&mut self, member: &str) {
        self.unstartable.insert(member.to_owned());
    }

    pub fn unblock_pod_starts(&mut self) {
        self.unstartable = BTreeSet::new();
    }

    /// Deletes a pod. On a failed node it stays Terminating.
    pub fn delete_pod(&mut self, name: &str) {
        let key = ("pods".to_owned(), NAMESPACE.to_owned(), name.to_owned());
        let pod = self.store.objects.get(&key);
        if pod.is_some_and(|pod| self.is_on_failed_node(pod)) {
            let now = json!(self.now().to_string());
            self.store.change("pods", NAMESPACE, name, |pod| {
                let deleted_at = &mut pod["metadata"]["deletionTimestamp"];
                if deleted_at.is_null() {
                    *deleted_at = now;
                }
            });
            return;
        }
        if let Some(pod) = self.store.objects.remove(&key) {
            self.processes.remove(&string_of(&pod["metadata"]["uid"]));
        }
    }

    /// Deletes all pods at once.
    pub fn delete_all_pods(&mut self) {
        for pod in self.store.all("pods") {
            self.delete_pod(&string_of(&pod["metadata"]["name"]));
        }
    }

    /// Deletes a PVC. It is removed when its pod is.
    pub fn delete_pvc(&mut self, name: &str) {
        self.store
            .change("persistentvolumeclaims", NAMESPACE, name, |pvc| {
                pvc["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            });
    }

    /// Makes a member's volume return I/O errors, for all pods.
    pub fn break_disk(&mut self, member: &str) {
        self.failing_disks.insert(member.to_owned(), None);
    }

    /// Makes a member's volume return I/O errors until another pod mounts it.
    pub fn break_mount(&mut self, member: &str) {
        let pod = self.store.pod(&format!("{member}-0"));
        let pod_uid = pod.map(|pod| string_of(&pod["metadata"]["uid"]));
        self.failing_disks.insert(member.to_owned(), pod_uid);
    }

    /// Marks a PVC as Lost, as Kubernetes does when its volume is gone.
    pub fn mark_pvc_lost(&mut self, name: &str) {
        self.store
            .change("persistentvolumeclaims", NAMESPACE, name, |pvc| {
                pvc["status"]["phase"] = json!("Lost");
            });
    }

    /// Erases the data on a volume.
    pub fn wipe_disk(&mut self, pvc: &str) {
        let uid = self
            .store
            .pvc(pvc)
            .map(|pvc| string_of(&pvc["metadata"]["uid"]))
            .unwrap_or_default();
        self.disks.insert(uid, Disk::default());
    }

    /// Gives a member's volume the identity of another member.
    pub fn mislabel_disk(&mut self, member: &str) {
        let pvc = self.store.pvc(member);
        let uid = string_of(&pvc.unwrap()["metadata"]["uid"]);
        let identity = &mut self.disks.get_mut(&uid).unwrap().identity;
        identity.as_mut().unwrap().member = "db-9".to_owned();
    }

    /// Gives a member's volume the data of another cluster, in which it is the only member.
    pub fn graft_foreign_data(&mut self, member: &str) {
        let pvc = self.store.pvc(member);
        let uid = string_of(&pvc.unwrap()["metadata"]["uid"]);
        let cluster = self.allocate_id();
        let id = self.allocate_id();
        let only_member = Member {
            id,
            name: member.to_owned(),
            peer_urls: vec!["http://elsewhere:2380".to_owned()],
            learner: false,
        };
        let foreign_cluster = Cluster {
            members: vec![only_member],
            ..Cluster::default()
        };
        self.clusters.insert(cluster, foreign_cluster);
        self.disks.get_mut(&uid).unwrap().data = Some((cluster, id));
    }

    /// Sets the size of the live keys and of the history, in MiB.
    pub fn fill_databases(&mut self, live_mib: u64, history_mib: u64) {
        for cluster in self.clusters.values_mut() {
            cluster.databases.fill(live_mib, history_mib);
        }
    }

    /// Exceeds the default quota with history, which a compaction can reclaim.
    pub fn fill_quota_with_history(&mut self) {
        self.fill_databases(100, 950);
    }

    /// Exceeds the default quota with keys that only a user can delete.
    pub fn fill_quota_with_live_keys(&mut self) {
        self.fill_databases(950, 100);
    }

    /// Corrupts the keys of `member`, and raises a CORRUPT alarm that names `accused`.
    pub fn corrupt(&mut self, member: &str, accused: &str) {
        let (_, accused) = self.databases_and_member_id(accused);
        let (databases, member) = self.databases_and_member_id(member);
        databases.corrupt(member, accused);
    }

    /// Removes a member from etcd's member list manually.
    pub fn remove_member(&mut self, name: &str) {
        for cluster in self.clusters.values_mut() {
            cluster.members.retain(|member| member.name != name);
        }
    }

    /// Changes a member's peer URL, as `etcdctl member update` does.
    pub fn set_peer_url(&mut self, name: &str, url: &str) {
        let members = self.clusters.values_mut();
        for member in members.flat_map(|cluster| &mut cluster.members) {
            if member.name == name {
                member.peer_urls = vec![url.to_owned()];
            }
        }
    }

    /// Whether the others keep a quorum if a member is removed manually. Otherwise etcd refuses the removal.
    pub fn may_remove(&self, name: &str) -> bool {
        let running: BTreeSet<u64> = self
            .processes
            .values()
            .filter_map(|process| Some(process.running_as?.1))
            .collect();
        self.clusters.values().any(|cluster| {
            let is_member = cluster.members.iter().any(|member| member.name == name);
            let others: Vec<u64> = cluster
                .voters()
                .filter(|id| {
                    cluster
                        .members
                        .iter()
                        .any(|member| member.id == *id && member.name != name)
                })
                .collect();
            let running_others = others.iter().filter(|id| running.contains(id)).count();
            // With corrupt members, the majority is needed to decide which keys are correct.
            is_member
                && running_others > others.len() / 2
                && cluster.databases.corrupt_members.is_empty()
        })
    }

    /// Whether the members with intact data are still a quorum if this member loses its data.
    pub fn can_lose_data_of(&self, name: &str) -> bool {
        let with_data: BTreeSet<(u64, u64)> = self
            .store
            .all("persistentvolumeclaims")
            .into_iter()
            .filter(|pvc| pvc["metadata"]["deletionTimestamp"].is_null())
            .filter_map(|pvc| self.disks.get(&string_of(&pvc["metadata"]["uid"])))
            .filter_map(|disk| disk.data)
            .collect();
        self.clusters.iter().any(|(id, cluster)| {
            let is_named = |voter: u64| {
                cluster
                    .members
                    .iter()
                    .any(|member| member.id == voter && member.name == name)
            };
            let corrupt = &cluster.databases.corrupt_members;
            let is_intact =
                |voter: &u64| with_data.contains(&(*id, *voter)) && !corrupt.contains(voter);
            let others = cluster.voters().filter(|voter| !is_named(*voter));
            let voters = cluster.voters().count();
            cluster.voters().any(is_named) && others.filter(is_intact).count() > voters / 2
        })
    }

    /// Restarts all members, this one without its data. Does nothing if that would lose the quorum.
    pub fn restart_all_and_wipe(&mut self, name: &str) -> bool {
        let keeps_quorum = self.can_lose_data_of(name);
        if keeps_quorum {
            self.wipe_disk(name);
            self.delete_all_pods();
        }
        keeps_quorum
    }
}
