//! The invariants: what the operator must not do, and what must hold at each tick.

use planner::etcd::Member;
use serde_json::Value;

use crate::model::{
    CLUSTER_NAME,
    world::{World, is_ready, string_of},
};

impl World {
    /// Checks the invariants that hold at each tick.
    pub(super) fn check_invariants(&mut self) {
        self.check_certificates();
        self.check_url_schemes();
        self.check_restores();
        self.check_successors();

        for id in self.clusters.keys().copied().collect::<Vec<_>>() {
            let cluster = &self.clusters[&id];
            let learners = cluster
                .members
                .iter()
                .filter(|member| member.learner)
                .count();
            // The modelled etcd accepts at most two learners.
            if learners > 2 {
                self.record_violation(format!("{learners} learners at once"));
            }
            self.check_disruption_budget(id);
        }

        // The client Service selects only pods with the serving label, and only voters may have that label.
        for service in self.store.list_objects("services") {
            let selector = &service["spec"]["selector"];
            let name = string_of(&service["metadata"]["name"]);
            if name.ends_with("-client") && selector["cairn.dev/serving"] != "true" {
                self.record_violation(format!("{name} selects more than voters"));
            }
        }

        for pod in self.store.list_objects("pods") {
            if pod["metadata"]["labels"]["cairn.dev/serving"] == "true" {
                let process = self.processes.get(&string_of(&pod["metadata"]["uid"]));
                let is_learner = process
                    .and_then(|process| process.cluster_and_member_id)
                    .is_some_and(|(cluster, member)| !self.clusters[&cluster].is_voter(member));
                if is_learner {
                    self.record_violation("clients reach a learner".to_owned());
                }
            }
        }
    }

    /// Checks that a restarted member has transferred leadership, and that the others keep a quorum.
    pub(super) fn check_restart(&mut self, pod: &Value) {
        let name = string_of(&pod["metadata"]["name"]);
        let process = self.processes.get(&string_of(&pod["metadata"]["uid"]));
        let Some((cluster, member)) = process.and_then(|process| process.cluster_and_member_id)
        else {
            return;
        };
        let voter_count = self.clusters[&cluster].voters().count();
        let leader = self.leader(cluster);
        // A single voter cannot transfer leadership, and a cluster without a leader has no quorum to keep.
        if voter_count < 2 || leader.is_none() {
            return;
        }

        // A leader that refuses writes refuses a transfer too.
        if leader == Some(member) && process.is_some_and(|process| !process.is_audit_blocked) {
            self.record_violation(format!("the leader {name} was restarted"));
        }
        let other_running_members = self.running_members(cluster).len() - 1;
        if self.clusters[&cluster].is_voter(member) && other_running_members <= voter_count / 2 {
            self.record_violation(format!("the restart of {name} took the quorum"));
        }
    }

    /// Checks that the operator deletes nothing that a cluster member still needs.
    pub fn check_deletion(&mut self, method: &http::Method, path: &str) {
        let parts: Vec<&str> = path.rsplit('/').collect();
        let &[name, plural, ..] = parts.as_slice() else {
            return;
        };

        // A serving pod may only be evicted, because a deletion bypasses the PodDisruptionBudget.
        if let (&http::Method::DELETE, "pods") = (method, plural) {
            let pod = self.store.pod(name);
            let is_serving = |pod: &Value| {
                pod["status"]["conditions"][0]["status"] == "True"
                    && pod["metadata"]["labels"]["cairn.dev/serving"] == "true"
            };
            if pod.is_some_and(|pod| is_serving(pod)) {
                self.record_violation(format!(
                    "{name} serves clients and was deleted instead of evicted"
                ));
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

        // The objects of a member may be deleted only after its removal from etcd, or after a restore replaced its
        // cluster.
        let member_name = name.strip_suffix("-wal").unwrap_or(name);
        let disk = self
            .store
            .pvc(member_name)
            .map(|pvc| string_of(&pvc["metadata"]["uid"]))
            .and_then(|uid| self.disks.get(&uid));
        let Some((cluster, member_id)) = disk.and_then(|disk| disk.data) else {
            return;
        };
        if !self.archive.is_in_use(cluster) || self.sites.is_replaced(cluster) {
            return;
        }

        let members = self.clusters.get(&cluster).map(|cluster| &cluster.members);
        if members.is_some_and(|members| members.iter().any(|entry| entry.id == member_id)) {
            self.record_violation(format!("{plural} {name} of a member was deleted"));
        }
    }

    /// Checks that the messages in a cluster's status and events are readable for users.
    pub(super) fn check_messages(&mut self, request: &str, object: &Value) {
        let status = &object["status"];
        let conditions = status["conditions"].as_array().into_iter().flatten();
        let members = status["members"].as_array().into_iter().flatten();
        let flaw = conditions
            .chain(members)
            .map(|item| &item["message"])
            .chain([&object["note"]])
            .filter_map(Value::as_str)
            .find_map(|message| Some(format!("{:?} in {message}", find_formatting_flaw(message)?)));
        let is_for_users = request.contains("etcdclusters") || request.contains("events");
        if is_for_users && let Some(flaw) = flaw {
            self.record_violation(format!("a message for users has {flaw}"));
        }
    }

    /// Checks that members reach each other at the URLs in etcd's member list, and that clients can use their schemes.
    fn check_url_schemes(&mut self) {
        let mut violations = Vec::new();
        for process in self.processes.values() {
            let Some((cluster, id)) = process.cluster_and_member_id else {
                continue;
            };
            let members = &self.clusters[&cluster].members;
            let Some(member) = members.iter().find(|member| member.id == id) else {
                continue;
            };

            let scheme = member.peer_urls[0].split(':').next().unwrap_or_default();
            if !process.schemes.contains(scheme) {
                violations.push(format!(
                    "{} has a peer URL with {scheme}, and does not listen for it",
                    member.name
                ));
            }

            let has_peer_without_tls = self
                .processes
                .values()
                .any(|other| other.is_member_of(cluster) && other.certificates.is_none());
            if scheme == "https" && has_peer_without_tls {
                violations.push(format!(
                    "a member without a certificate has to call {}",
                    member.name
                ));
            }

            let mut client_schemes = self.client_schemes.iter();
            if let Some(scheme) = client_schemes.find(|scheme| !process.schemes.contains(**scheme))
            {
                violations.push(format!(
                    "clients use {scheme}, and {} does not listen for it",
                    member.name
                ));
            }
        }

        // One violation is enough to fail the test.
        if let Some(violation) = violations.pop() {
            self.record_violation(violation);
        }
    }

    /// Checks that a removed member is not the leader and no longer gets client traffic.
    pub(super) fn check_removal(
        &mut self,
        member: &Member,
        leader: Option<u64>,
        remaining_running_voters: usize,
    ) {
        // If no other voter runs, the leader had no member to transfer leadership to.
        // A server whose pod terminates hands over by itself, and a Service sends no clients to such a pod.
        let pod = self.store.pod(&format!("{}-0", member.name));
        let is_stopping = pod.is_some_and(|pod| pod["metadata"]["deletionTimestamp"].is_string());
        if leader == Some(member.id) && remaining_running_voters > 0 && !is_stopping {
            self.record_violation(format!("the leader {} was removed", member.name));
        }
        let is_serving = self.store.list_objects("pods").into_iter().any(|pod| {
            let process = self.processes.get(&string_of(&pod["metadata"]["uid"]));
            process
                .and_then(|process| process.cluster_and_member_id)
                .is_some_and(|(_, id)| id == member.id)
                && pod["metadata"]["labels"]["cairn.dev/serving"] == "true"
        });
        if is_serving && !is_stopping {
            self.record_violation(format!("clients reach {} when it is removed", member.name));
        }
    }

    /// Checks that a serving member is removed only if there are more voters than desired, or if its keys may be
    /// corrupt.
    pub(super) fn check_removed_voter_is_surplus(&mut self, cluster: u64, member: &Member) {
        let Some(desired) = self
            .cluster(CLUSTER_NAME)
            .map(|object| object.spec.replicas)
        else {
            return;
        };
        let etcd_cluster = &self.clusters[&cluster];
        let voters = etcd_cluster.voters().count();
        let corrupt = &etcd_cluster.databases.corrupt_members;
        let is_serving = !member.learner && self.running_members(cluster).contains(&member.id);
        let is_draining = self
            .low_space(cluster, member.id)
            .is_some_and(|problem| problem.is_draining);
        if is_serving
            && !is_draining
            && corrupt.is_empty()
            && voters <= usize::try_from(desired).unwrap_or_default()
        {
            let violation = format!(
                "{} was removed while it served, as one of {voters} voters",
                member.name
            );
            self.record_violation(violation);
        }
    }

    /// Checks that no eviction can break the quorum of a cluster with several voters.
    pub(super) fn check_disruption_budget(&mut self, cluster: u64) {
        let voters: Vec<u64> = self.clusters[&cluster].voters().collect();
        // Ready pods of non-voters could satisfy the budget in place of voters.
        let ready_non_voters = self.store.list_objects("pods").into_iter().filter(|pod| {
            let process = self.processes.get(&string_of(&pod["metadata"]["uid"]));
            let is_non_voter = process
                .and_then(|process| process.cluster_and_member_id)
                .is_some_and(|(cluster_id, id)| cluster_id == cluster && !voters.contains(&id));
            is_non_voter && is_ready(pod)
        });
        let voter_count = voters.len();
        let ready_non_voters = ready_non_voters.count();

        // The invariant does not apply once the EtcdCluster is deleted. The cluster's disks record that object's UID.
        let cluster_uid = self.disks.values().find_map(|disk| {
            let is_of_cluster = disk
                .data
                .is_some_and(|(cluster_id, _)| cluster_id == cluster);
            disk.identity
                .as_ref()
                .filter(|_| is_of_cluster)
                .map(|identity| identity.cluster_uid.clone())
        });
        let cluster_object_exists = self
            .store
            .list_objects("etcdclusters")
            .iter()
            .any(|object| Some(string_of(&object["metadata"]["uid"])) == cluster_uid);
        // A hibernated cluster has no pod to evict.
        let statefulsets = self.store.list_objects("statefulsets");
        let is_hibernated = statefulsets.iter().all(|set| set["spec"]["replicas"] == 0);
        if voter_count < 2
            || !self.archive.is_in_use(cluster)
            || self.sites.is_replaced(cluster)
            || !cluster_object_exists
            || is_hibernated
        {
            return;
        }

        let budgets = self.store.list_objects("poddisruptionbudgets");
        let kept_available = budgets
            .iter()
            .filter_map(|budget| min_available(budget, voter_count))
            .max();
        // Ready non-voters count towards the budget too, so it must keep them in addition to a quorum.
        let required_available = (voter_count / 2 + 1 + ready_non_voters) as u64;
        if kept_available.is_none_or(|kept_available| kept_available < required_available) {
            let violation = format!(
                "{voter_count} members vote, {ready_non_voters} others are ready and the budget keeps {kept_available:?}"
            );
            self.record_violation(violation);
        }
    }
}

/// Fragments that no user-facing message may contain: debug output of Rust types, and punctuation from careless
/// concatenation.
const FORMATTING_FLAWS: [&str; 9] = [
    "{ ", "Some(", "None", "Err(", "..", ". .", "  ", ": ;", "\n",
];

/// The first of [`FORMATTING_FLAWS`] that a message contains.
pub fn find_formatting_flaw(message: &str) -> Option<&'static str> {
    FORMATTING_FLAWS
        .into_iter()
        .find(|flaw| message.contains(flaw))
}

/// The number of pods that a PodDisruptionBudget keeps available, out of `pods`.
pub(super) fn min_available(budget: &Value, pods: usize) -> Option<u64> {
    let max_unavailable = budget["spec"]["maxUnavailable"].as_u64();
    max_unavailable
        .map(|max_unavailable| (pods as u64).saturating_sub(max_unavailable))
        .or_else(|| budget["spec"]["minAvailable"].as_u64())
}
