//! User actions and failures that affect a cluster, and queries for tests.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use planner::etcd::Member;
use serde_json::json;

use crate::model::{NAME, space::Space};

use super::{Cluster, Disk, NAMESPACE, World, text};

impl World {
    /// Deletes a pod. On a failed node it stays Terminating.
    pub fn delete_pod(&mut self, name: &str) {
        let key = ("pods".to_owned(), NAMESPACE.to_owned(), name.to_owned());
        let pod = self.store.objects.get(&key);
        if pod.is_some_and(|pod| self.is_stuck(pod)) {
            let now = json!(self.now().to_string());
            self.store.change("pods", NAMESPACE, name, |pod| {
                let end = &mut pod["metadata"]["deletionTimestamp"];
                if end.is_null() {
                    *end = now;
                }
            });
            return;
        }
        if let Some(pod) = self.store.objects.remove(&key) {
            self.lives.remove(&text(&pod["metadata"]["uid"]));
        }
    }

    /// Deletes all pods at once.
    pub fn delete_all_pods(&mut self) {
        for pod in self.store.all("pods") {
            self.delete_pod(&text(&pod["metadata"]["name"]));
        }
    }

    /// Deletes a PVC. It is removed when its pod is.
    pub fn delete_claim(&mut self, name: &str) {
        self.store
            .change("persistentvolumeclaims", NAMESPACE, name, |claim| {
                claim["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            });
    }

    /// Makes a member's volume return I/O errors, optionally only for the current pod's mount.
    pub fn break_disk(&mut self, name: &str, only_as_mounted: bool) {
        let pod = self.store.get("pods", NAMESPACE, &format!("{name}-0"));
        let pod = pod.map(|pod| text(&pod["metadata"]["uid"]));
        let pod = pod.filter(|_| only_as_mounted);
        self.bad_disks.insert(name.to_owned(), pod);
    }

    /// Marks a PVC as Lost, as Kubernetes does when its volume is gone.
    pub fn lose_disk(&mut self, name: &str) {
        self.store
            .change("persistentvolumeclaims", NAMESPACE, name, |claim| {
                claim["status"]["phase"] = json!("Lost");
            });
    }

    /// Erases the data on a volume.
    pub fn empty_disk(&mut self, claim: &str) {
        let uid = self.store.get("persistentvolumeclaims", NAMESPACE, claim);
        let uid = uid
            .map(|claim| text(&claim["metadata"]["uid"]))
            .unwrap_or_default();
        self.disks.insert(uid, Disk::default());
    }

    /// Gives a member's volume the identity of another member.
    pub fn mislabel_disk(&mut self, member: &str) {
        let claim = self.store.get("persistentvolumeclaims", NAMESPACE, member);
        let uid = text(&claim.unwrap()["metadata"]["uid"]);
        let identity = &mut self.disks.get_mut(&uid).unwrap().identity;
        identity.as_mut().unwrap().member = "db-9".to_owned();
    }

    /// Gives a member's volume the data of another cluster, in which it is the only member.
    pub fn graft_foreign_data(&mut self, member: &str) {
        let claim = self.store.get("persistentvolumeclaims", NAMESPACE, member);
        let uid = text(&claim.unwrap()["metadata"]["uid"]);
        let (cluster, id) = (self.allocate_id(), self.allocate_id());
        let alone = Member {
            id,
            name: member.to_owned(),
            peer_urls: vec!["http://elsewhere:2380".to_owned()],
            learner: false,
        };
        let other = Cluster {
            members: vec![alone],
            ..Cluster::default()
        };
        self.clusters.insert(cluster, other);
        self.disks.get_mut(&uid).unwrap().data = Some((cluster, id));
    }

    /// Fills the databases up to the quota, mostly with history.
    pub fn fill(&mut self) {
        for cluster in self.clusters.values_mut() {
            cluster.space.fill(100, 950);
        }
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
            .lives
            .values()
            .filter_map(|life| Some(life.runs?.1))
            .collect();
        self.clusters.values().any(|cluster| {
            let named = cluster.members.iter().any(|member| member.name == name);
            let others: Vec<u64> = cluster
                .voters()
                .filter(|id| {
                    cluster
                        .members
                        .iter()
                        .any(|member| member.id == *id && member.name != name)
                })
                .collect();
            let up = others.iter().filter(|id| running.contains(id)).count();
            // With corrupt members, the majority is needed to decide which keys are correct.
            named && up > others.len() / 2 && cluster.space.wrong.is_empty()
        })
    }

    /// Whether the members with intact data are still a quorum if this member loses its data.
    pub fn can_lose(&self, name: &str) -> bool {
        let claims = self.store.all("persistentvolumeclaims").into_iter();
        let claims = claims.filter(|claim| claim["metadata"]["deletionTimestamp"].is_null());
        let disks = claims.filter_map(|claim| self.disks.get(&text(&claim["metadata"]["uid"])));
        let kept: BTreeSet<(u64, u64)> = disks.filter_map(|disk| disk.data).collect();
        self.clusters.iter().any(|(id, cluster)| {
            let named = |voter: u64| {
                let mut members = cluster.members.iter();
                members.any(|member| member.id == voter && member.name == name)
            };
            let wrong = &cluster.space.wrong;
            let whole = |voter: &u64| kept.contains(&(*id, *voter)) && !wrong.contains(voter);
            let others = cluster.voters().filter(|voter| !named(*voter));
            let voters = cluster.voters().count();
            cluster.voters().any(named) && others.filter(whole).count() > voters / 2
        })
    }

    /// Restarts all members, this one without its data. Does nothing if that would lose the quorum.
    pub fn restart_without(&mut self, name: &str) -> bool {
        let may = self.can_lose(name);
        if may {
            self.empty_disk(name);
            self.delete_all_pods();
        }
        may
    }

    /// Voters and learners of the only cluster.
    pub fn counts(&self) -> (usize, usize) {
        let members = self.clusters.values().flat_map(|cluster| &cluster.members);
        let (learners, voters): (Vec<&Member>, Vec<&Member>) =
            members.partition(|member| member.learner);
        (voters.len(), learners.len())
    }

    /// Names of the members in the list of the only cluster.
    pub fn names(&self) -> Vec<String> {
        let members = self.clusters.values().flat_map(|cluster| &cluster.members);
        let mut names: Vec<String> = members.map(|member| member.name.clone()).collect();
        names.sort();
        names
    }

    /// The peer URLs of the only cluster's members, ordered by name.
    pub fn peer_urls(&self) -> Vec<String> {
        let members = self.clusters.values().flat_map(|cluster| &cluster.members);
        let mut members: Vec<&Member> = members.collect();
        members.sort_by_key(|member| &member.name);
        let urls = members.into_iter().flat_map(|member| &member.peer_urls);
        urls.cloned().collect()
    }

    /// A condition of the cluster.
    pub fn condition(&self, name: &str) -> Condition {
        let status = self.cluster(NAME).unwrap().status.unwrap();
        let mut conditions = status.conditions.into_iter();
        conditions
            .find(|condition| condition.type_ == name)
            .unwrap()
    }

    /// The name of the only cluster's leader.
    pub fn leader_name(&self) -> String {
        let (id, cluster) = self.clusters.iter().next().unwrap();
        let leader = self.leader(*id);
        let mut members = cluster.members.iter();
        let leader = members.find(|line| Some(line.id) == leader);
        leader.map(|line| line.name.clone()).unwrap_or_default()
    }

    /// The store of the only cluster, and the ID of a member.
    pub fn space(&mut self, member: &str) -> (&mut Space, u64) {
        let cluster = self.clusters.values_mut().next().unwrap();
        let mut members = cluster.members.iter();
        let member = members.find(|line| line.name == member).unwrap().id;
        (&mut cluster.space, member)
    }

    /// Whether no database has free space.
    pub fn is_packed(&self) -> bool {
        let mut clusters = self.clusters.values();
        clusters.all(|cluster| cluster.space.is_packed())
    }

    /// Whether removed members have left no objects, except possibly their PVCs.
    pub fn is_tidy(&self, members: usize) -> bool {
        let count = |plural| self.store.all(plural).len();
        let budgets = self.store.all("poddisruptionbudgets");
        let kept: Vec<u64> = budgets
            .iter()
            .filter_map(|budget| budget["spec"]["minAvailable"].as_u64())
            .collect();
        let quorum: Vec<u64> = match members {
            1 => Vec::new(),
            _ => vec![(members / 2 + 1) as u64],
        };
        let records = self.store.all("configmaps").into_iter();
        let records = records.filter(|map| map["data"]["record.json"].is_string());
        let certificates = self.store.all("secrets").into_iter();
        let certificates = certificates.filter(|secret| secret["data"]["server.crt"].is_string());
        let certificates = certificates.count();
        count("statefulsets") == members
            && records.count() == members
            && (certificates == members || certificates == 0)
            && kept == quorum
    }
}
