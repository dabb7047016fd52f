//! User actions and failures that affect a cluster.

use std::collections::BTreeSet;

use planner::etcd::Member;
use serde_json::{Value, json};

use crate::model::{
    CLUSTER_NAME,
    world::{CLUSTER_SCOPED, Cluster, Disk, NAMESPACE, TICK_SECONDS, World, string_of},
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
        self.unstartable_members.insert(member.to_owned());
    }

    pub fn unblock_pod_starts(&mut self) {
        self.unstartable_members = BTreeSet::new();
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
        for pod in self.store.list_objects("pods") {
            self.delete_pod(&string_of(&pod["metadata"]["name"]));
        }
    }

    /// Requests the deletion of a PVC. It is removed once no pod uses it.
    pub fn delete_pvc(&mut self, name: &str) {
        self.store
            .change("persistentvolumeclaims", NAMESPACE, name, |pvc| {
                pvc["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            });
    }

    /// Makes a member's volume return I/O errors, whichever pod mounts it.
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

    /// Provisions the volume of each Pending PVC whose StorageClass exists by now.
    pub fn bind_pending_pvcs(&mut self) {
        for pvc in self.store.list_objects("persistentvolumeclaims") {
            let class = string_of(&pvc["spec"]["storageClassName"]);
            let has_class = self
                .store
                .get("storageclasses", CLUSTER_SCOPED, &class)
                .is_some();
            if has_class && pvc["status"]["phase"] == "Pending" {
                let name = string_of(&pvc["metadata"]["name"]);
                self.store
                    .set_status("persistentvolumeclaims", &name, json!({ "phase": "Bound" }));
            }
        }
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
    pub fn give_identity_of_other_member(&mut self, member: &str) {
        let pvc = self.store.pvc(member);
        let uid = string_of(&pvc.unwrap()["metadata"]["uid"]);
        let identity = &mut self.disks.get_mut(&uid).unwrap().identity;
        identity.as_mut().unwrap().member = "db-9".to_owned();
    }

    /// Gives a member's volume the data of another cluster, in which it is the only member.
    pub fn give_data_of_other_cluster(&mut self, member: &str) {
        let pvc = self.store.pvc(member);
        let uid = string_of(&pvc.unwrap()["metadata"]["uid"]);
        let cluster_id = self.allocate_id();
        let member_id = self.allocate_id();
        let only_member = Member {
            id: member_id,
            name: member.to_owned(),
            peer_urls: vec!["http://elsewhere:2380".to_owned()],
            learner: false,
        };
        let foreign_cluster = Cluster {
            members: vec![only_member],
            ..Cluster::default()
        };
        self.clusters.insert(cluster_id, foreign_cluster);
        self.disks.get_mut(&uid).unwrap().data = Some((cluster_id, member_id));
    }

    /// Sets the size of the live keys and of the old revisions, in MiB.
    pub fn fill_databases(&mut self, live_mib: u64, old_revisions_mib: u64) {
        for cluster in self.clusters.values_mut() {
            cluster.databases.fill(live_mib, old_revisions_mib);
        }
    }

    /// Exceeds the default quota with old revisions, which a compaction can reclaim.
    pub fn fill_quota_with_old_revisions(&mut self) {
        let (live_mib, old_revisions_mib) = (100, 950);
        self.fill_databases(live_mib, old_revisions_mib);
    }

    /// Exceeds the default quota with keys that only a user can delete.
    pub fn fill_quota_with_live_keys(&mut self) {
        let (live_mib, old_revisions_mib) = (950, 100);
        self.fill_databases(live_mib, old_revisions_mib);
    }

    /// Corrupts the keys of `member`, and raises a CORRUPT alarm that names it.
    pub fn corrupt_member(&mut self, member: &str) {
        self.corrupt_member_with_alarm_on(member, member);
    }

    /// Corrupts the keys of `member`, and raises a CORRUPT alarm that names `accused`.
    pub fn corrupt_member_with_alarm_on(&mut self, member: &str, accused: &str) {
        let (_, accused_id) = self.databases_and_member_id(accused);
        let (databases, corrupt_id) = self.databases_and_member_id(member);
        databases.corrupt(corrupt_id, accused_id);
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
            .filter_map(|process| process.cluster_and_member_id)
            .map(|(_, member_id)| member_id)
            .collect();
        self.clusters.values().any(|cluster| {
            let is_member = cluster.members.iter().any(|member| member.name == name);
            let other_voters: Vec<u64> = cluster
                .voters()
                .filter(|id| {
                    cluster
                        .members
                        .iter()
                        .any(|member| member.id == *id && member.name != name)
                })
                .collect();
            let running_others = other_voters
                .iter()
                .filter(|id| running.contains(id))
                .count();
            let keeps_quorum = running_others > other_voters.len() / 2;
            // While a member is corrupt, none may be removed: all are needed to decide which keys are correct.
            is_member && keeps_quorum && cluster.databases.corrupt_members.is_empty()
        })
    }

    /// Whether the members with intact data are still a quorum if this member loses its data.
    pub fn can_lose_data_of(&self, name: &str) -> bool {
        // The cluster ID and member ID of the data on each PVC that is not being deleted.
        let ids_on_disks: BTreeSet<(u64, u64)> = self
            .store
            .list_objects("persistentvolumeclaims")
            .into_iter()
            .filter(|pvc| pvc["metadata"]["deletionTimestamp"].is_null())
            .filter_map(|pvc| self.disks.get(&string_of(&pvc["metadata"]["uid"])))
            .filter_map(|disk| disk.data)
            .collect();
        self.clusters.iter().any(|(id, cluster)| {
            let is_given_member = |voter: u64| {
                cluster
                    .members
                    .iter()
                    .any(|member| member.id == voter && member.name == name)
            };
            let corrupt = &cluster.databases.corrupt_members;
            let is_intact =
                |voter: &u64| ids_on_disks.contains(&(*id, *voter)) && !corrupt.contains(voter);
            let others = cluster.voters().filter(|voter| !is_given_member(*voter));
            let voter_count = cluster.voters().count();
            cluster.voters().any(is_given_member)
                && others.filter(is_intact).count() > voter_count / 2
        })
    }

    /// Restarts all members, the named one without its data. Does nothing and returns false if that would lose the
    /// quorum.
    pub fn restart_all_and_wipe(&mut self, name: &str) -> bool {
        let keeps_quorum = self.can_lose_data_of(name);
        if keeps_quorum {
            self.wipe_disk(name);
            self.delete_all_pods();
        }
        keeps_quorum
    }
}
