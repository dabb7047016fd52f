//! The invariants: what the operator must not do, and what must hold at each tick.

use planner::etcd::Member;
use serde_json::Value;

use super::{NAMESPACE, World, is_ready, text};

impl World {
    /// Checks the invariants that hold at each tick.
    pub(super) fn check(&mut self) {
        self.check_certificates();
        self.check_calls();
        self.check_restores();
        for id in self.clusters.keys().copied().collect::<Vec<_>>() {
            let cluster = &self.clusters[&id];
            let learners = cluster
                .members
                .iter()
                .filter(|member| member.learner)
                .count();
            if learners > 2 {
                self.record_violation(format!("{learners} learners at once"));
            }
            self.check_budget(id);
        }
        for service in self.store.all("services") {
            let selector = &service["spec"]["selector"];
            let name = text(&service["metadata"]["name"]);
            if name.ends_with("-client") && selector["cairn.dev/serving"] != "true" {
                self.record_violation(format!("{name} selects more than voters"));
            }
        }
        for pod in self.store.all("pods") {
            if pod["metadata"]["labels"]["cairn.dev/serving"] == "true" {
                let life = self.lives.get(&text(&pod["metadata"]["uid"]));
                let runs = life.and_then(|life| life.runs);
                let votes = runs.is_none_or(|(cluster, member)| {
                    self.clusters[&cluster]
                        .voters()
                        .any(|voter| voter == member)
                });
                if !votes {
                    self.record_violation("clients reach a learner".to_owned());
                }
            }
        }
    }

    /// Checks that a restarted member has transferred leadership, and that the others keep a quorum.
    pub(super) fn check_restart(&mut self, pod: &Value) {
        let name = text(&pod["metadata"]["name"]);
        let life = self.lives.get(&text(&pod["metadata"]["uid"]));
        let Some((cluster, member)) = life.and_then(|life| life.runs) else {
            return;
        };
        let voters = self.clusters[&cluster].voters().count();
        let leader = self.leader(cluster);
        if voters < 2 || leader.is_none() {
            return;
        }
        if leader == Some(member) {
            self.record_violation(format!("the leader {name} was restarted"));
        }
        let others = self.running(cluster).len() - 1;
        if self.clusters[&cluster]
            .voters()
            .any(|voter| voter == member)
            && others <= voters / 2
        {
            self.record_violation(format!("the restart of {name} took the quorum"));
        }
    }

    /// Checks that the operator deletes nothing that a cluster member still needs.
    pub fn check_deletion(&mut self, method: &http::Method, path: &str) {
        let parts: Vec<&str> = path.rsplit('/').collect();
        let &[name, plural, ..] = parts.as_slice() else {
            return;
        };
        if let (&http::Method::DELETE, "pods") = (method, plural) {
            let pod = self.store.get("pods", NAMESPACE, name);
            let serves = |pod: &Value| {
                pod["status"]["conditions"][0]["status"] == "True"
                    && pod["metadata"]["labels"]["cairn.dev/serving"] == "true"
            };
            if pod.is_some_and(|pod| serves(pod)) {
                self.record_violation(format!("{name} serves and was deleted past its budget"));
            }
        }
        if *method != http::Method::DELETE
            || !matches!(
                plural,
                "statefulsets" | "persistentvolumeclaims" | "configmaps"
            )
        {
            return;
        }
        let member = name.strip_suffix("-wal").unwrap_or(name);
        let claim = self.store.get("persistentvolumeclaims", NAMESPACE, member);
        let claim = claim.map(|claim| text(&claim["metadata"]["uid"]));
        let disk = claim.and_then(|uid| self.disks.get(&uid));
        let Some((cluster, member)) = disk.and_then(|disk| disk.data) else {
            return;
        };
        if !self.archive.is_in_use(cluster) {
            return;
        }
        let members = self.clusters.get(&cluster).map(|cluster| &cluster.members);
        if members.is_some_and(|members| members.iter().any(|line| line.id == member)) {
            self.record_violation(format!("{plural} {name} of a member was deleted"));
        }
    }

    /// Checks that the messages in a cluster's status and events are readable for users.
    pub(super) fn check_messages(&mut self, what: &str, object: &Value) {
        let status = &object["status"];
        let conditions = status["conditions"].as_array().into_iter().flatten();
        let members = status["members"].as_array().into_iter().flatten();
        let said = conditions.chain(members).map(|item| &item["message"]);
        let said = said.chain([&object["note"]]).filter_map(Value::as_str);
        let wrong = said.filter_map(|said| Some(format!("{:?} in {said}", find_slip(said)?)));
        let wrong: Vec<String> = wrong.collect();
        if let Some(wrong) = wrong
            .first()
            .filter(|_| what.contains("etcdclusters") || what.contains("events"))
        {
            self.record_violation(format!("a message for people has {wrong}"));
        }
    }

    /// Checks that members reach each other at the URLs in etcd's member list, and that clients can use their schemes.
    fn check_calls(&mut self) {
        let mut wrong = Vec::new();
        for life in self.lives.values() {
            let Some((cluster, id)) = life.runs else {
                continue;
            };
            let members = &self.clusters[&cluster].members;
            let Some(line) = members.iter().find(|line| line.id == id) else {
                continue;
            };
            let scheme = line.peer_urls[0].split(':').next().unwrap_or_default();
            if !life.takes.contains(scheme) {
                wrong.push(format!(
                    "{} is called by {scheme}, and does not take it",
                    line.name
                ));
            }
            let mut others = self.lives.values();
            let bare = others.any(|other| {
                other.runs.is_some_and(|(of, _)| of == cluster) && other.files.is_none()
            });
            if scheme == "https" && bare {
                wrong.push(format!(
                    "a member without a certificate has to call {}",
                    line.name
                ));
            }
            let mut used = self.clients.iter();
            if let Some(scheme) = used.find(|scheme| !life.takes.contains(**scheme)) {
                wrong.push(format!(
                    "clients come by {scheme}, and {} is closed to them",
                    line.name
                ));
            }
        }
        if let Some(wrong) = wrong.pop() {
            self.record_violation(wrong);
        }
    }

    /// Checks that a removed member is not the leader and no longer gets client traffic.
    pub(super) fn check_removal(&mut self, member: &Member, leader: Option<u64>, left: usize) {
        if leader == Some(member.id) && left > 0 {
            self.record_violation(format!("the leader {} was removed", member.name));
        }
        let serving = self.store.all("pods").into_iter().any(|pod| {
            let life = self.lives.get(&text(&pod["metadata"]["uid"]));
            let runs = life.and_then(|life| life.runs);
            runs.is_some_and(|(_, id)| id == member.id)
                && pod["metadata"]["labels"]["cairn.dev/serving"] == "true"
        });
        if serving {
            self.record_violation(format!("clients reach {} when it is removed", member.name));
        }
    }

    /// Checks that a serving member is removed only if there are more voters than desired, or if its keys may be
    /// corrupt.
    pub(super) fn check_surplus(&mut self, cluster: u64, member: &Member) {
        let Some(asked) = self
            .cluster(crate::model::NAME)
            .map(|object| object.spec.replicas)
        else {
            return;
        };
        let own = &self.clusters[&cluster];
        let (voters, wrong) = (own.voters().count(), &own.space.wrong);
        let serves = !member.learner && self.running(cluster).contains(&member.id);
        if serves && wrong.is_empty() && voters <= usize::try_from(asked).unwrap_or_default() {
            let what = format!("{} served and left, one of {voters}", member.name);
            self.record_violation(what);
        }
    }

    /// Checks that no eviction can break the quorum of a cluster with several voters.
    pub(super) fn check_budget(&mut self, cluster: u64) {
        let voters: Vec<u64> = self.clusters[&cluster].voters().collect();
        // Ready pods of non-voters could satisfy the budget in place of voters.
        let pods = self.store.all("pods").into_iter();
        let others = pods.filter(|pod| {
            let life = self.lives.get(&text(&pod["metadata"]["uid"]));
            let runs = life.and_then(|life| life.runs);
            let other = runs.is_some_and(|(of, id)| of == cluster && !voters.contains(&id));
            other && is_ready(pod)
        });
        let (voters, others) = (voters.len(), others.count());
        // The invariant does not apply if the EtcdCluster is deleted.
        let uid = self.disks.values().find_map(|disk| {
            let own = disk.data.is_some_and(|(of, _)| of == cluster);
            disk.identity
                .as_ref()
                .filter(|_| own)
                .map(|identity| identity.cluster_uid.clone())
        });
        let lives = self.store.all("etcdclusters");
        let lives = lives
            .iter()
            .any(|object| Some(text(&object["metadata"]["uid"])) == uid);
        // A hibernated cluster has no pod to evict.
        let sets = self.store.all("statefulsets");
        let asleep = sets.iter().all(|set| set["spec"]["replicas"] == 0);
        if voters < 2 || !self.archive.is_in_use(cluster) || !lives || asleep {
            return;
        }
        let budgets = self.store.all("poddisruptionbudgets");
        let least = budgets
            .iter()
            .filter_map(|budget| kept(budget, voters))
            .max();
        let quorum = (voters / 2 + 1 + others) as u64;
        if least.is_none_or(|least| least < quorum) {
            let what = format!(
                "{voters} members vote, {others} others are ready and the budget keeps {least:?}"
            );
            self.record_violation(what);
        }
    }
}

/// Fragments that no user-facing message may contain: debug output of Rust types, and punctuation from careless
/// concatenation.
const SLIPS: [&str; 9] = [
    "{ ", "Some(", "None", "Err(", "..", ". .", "  ", ": ;", "\n",
];

/// The first of [`SLIPS`] that a message contains.
pub fn find_slip(message: &str) -> Option<&'static str> {
    let mut slips = SLIPS.into_iter();
    slips.find(|slip| message.contains(slip))
}

/// The number of pods that a PodDisruptionBudget keeps available, out of `pods`.
pub(super) fn kept(budget: &Value, pods: usize) -> Option<u64> {
    let most = budget["spec"]["maxUnavailable"].as_u64();
    let least = most.map(|most| (pods as u64).saturating_sub(most));
    least.or_else(|| budget["spec"]["minAvailable"].as_u64())
}
