//! The promises: what the operator must not do, and what holds at each tick.

use operator::etcd::Member;
use serde_json::Value;

use super::{NAMESPACE, World, is_ready, text};

impl World {
    /// Promises that hold at each tick.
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
                self.break_promise(format!("{learners} learners at once"));
            }
            self.check_budget(id);
        }
        for service in self.store.all("services") {
            let selector = &service["spec"]["selector"];
            let name = text(&service["metadata"]["name"]);
            if name.ends_with("-client") && selector["cairn.dev/serving"] != "true" {
                self.break_promise(format!("{name} selects more than voters"));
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
                    self.break_promise("clients reach a learner".to_owned());
                }
            }
        }
    }

    /// A member that ends has handed the lead over, and the others go on without it.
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
            self.break_promise(format!("the leader {name} was restarted"));
        }
        let others = self.running(cluster).len() - 1;
        if self.clusters[&cluster]
            .voters()
            .any(|voter| voter == member)
            && others <= voters / 2
        {
            self.break_promise(format!("the restart of {name} took the quorum"));
        }
    }

    /// The operator deletes something: nothing that a member of a cluster still needs.
    pub fn watch_deletion(&mut self, method: &http::Method, path: &str) {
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
                self.break_promise(format!("{name} serves and was deleted past its budget"));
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
        let claim = self.store.get("persistentvolumeclaims", NAMESPACE, name);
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
            self.break_promise(format!("{plural} {name} of a member was deleted"));
        }
    }

    /// What the operator says of a cluster, in its status and in events, is said for people.
    pub(super) fn check_words(&mut self, what: &str, object: &Value) {
        let status = &object["status"];
        let conditions = status["conditions"].as_array().into_iter().flatten();
        let members = status["members"].as_array().into_iter().flatten();
        let said = conditions.chain(members).map(|told| &told["message"]);
        let said = said.chain([&object["note"]]).filter_map(Value::as_str);
        let wrong = said.filter_map(|said| Some(format!("{:?} in {said}", slip(said)?)));
        let wrong: Vec<String> = wrong.collect();
        if let Some(wrong) = wrong
            .first()
            .filter(|_| what.contains("etcdclusters") || what.contains("events"))
        {
            self.break_promise(format!("a message for people has {wrong}"));
        }
    }

    /// Members reach each other at the URLs of etcd's list, and clients reach them as they are used to.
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
                    "somebody without a certificate has to call {}",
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
            self.break_promise(wrong);
        }
    }

    /// A leader hands over before it leaves, and clients have been led away from who does.
    pub(super) fn check_removal(&mut self, member: &Member, leader: Option<u64>, left: usize) {
        if leader == Some(member.id) && left > 0 {
            self.break_promise(format!("the leader {} was removed", member.name));
        }
        let serving = self.store.all("pods").into_iter().any(|pod| {
            let life = self.lives.get(&text(&pod["metadata"]["uid"]));
            let runs = life.and_then(|life| life.runs);
            runs.is_some_and(|(_, id)| id == member.id)
                && pod["metadata"]["labels"]["cairn.dev/serving"] == "true"
        });
        if serving {
            self.break_promise(format!("clients reach {} when it is removed", member.name));
        }
    }

    /// Nobody who serves leaves before there are more than are asked for, unless its keys may be wrong.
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
            self.break_promise(what);
        }
    }

    /// While several vote, no eviction may take the quorum.
    pub(super) fn check_budget(&mut self, cluster: u64) {
        let voters: Vec<u64> = self.clusters[&cluster].voters().collect();
        // Others that are ready could stay in place of voters.
        let pods = self.store.all("pods").into_iter();
        let others = pods.filter(|pod| {
            let life = self.lives.get(&text(&pod["metadata"]["uid"]));
            let runs = life.and_then(|life| life.runs);
            let other = runs.is_some_and(|(of, id)| of == cluster && !voters.contains(&id));
            other && is_ready(pod)
        });
        let (voters, others) = (voters.len(), others.count());
        // Of clusters whose object is gone nothing is promised.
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
        // Nobody has a pod that could be evicted.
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
            self.break_promise(what);
        }
    }
}

/// What no message for people has: dumps of the program's own types, and words that were put together without a look.
const SLIPS: [&str; 9] = [
    "{ ", "Some(", "None", "Err(", "..", ". .", "  ", ": ;", "\n",
];

/// What a message has of these.
pub fn slip(message: &str) -> Option<&'static str> {
    let mut slips = SLIPS.into_iter();
    slips.find(|slip| message.contains(slip))
}

/// How many pods a budget keeps of so many.
pub(super) fn kept(budget: &Value, pods: usize) -> Option<u64> {
    let most = budget["spec"]["maxUnavailable"].as_u64();
    let least = most.map(|most| (pods as u64).saturating_sub(most));
    least.or_else(|| budget["spec"]["minAvailable"].as_u64())
}
