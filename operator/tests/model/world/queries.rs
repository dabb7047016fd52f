//! What tests ask about the world.

use crds::status::DefragRun;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use planner::etcd::Member;

use crate::model::{
    CLUSTER_NAME,
    world::{World, databases::Databases},
};

impl World {
    /// Voters and learners of the only cluster.
    pub fn voters_and_learners(&self) -> (usize, usize) {
        let members = self.clusters.values().flat_map(|cluster| &cluster.members);
        let (learners, voters): (Vec<&Member>, Vec<&Member>) =
            members.partition(|member| member.learner);
        (voters.len(), learners.len())
    }

    /// Names of the members in the list of the only cluster.
    pub fn member_names(&self) -> Vec<String> {
        let mut names: Vec<String> = self
            .clusters
            .values()
            .flat_map(|cluster| &cluster.members)
            .map(|member| member.name.clone())
            .collect();
        names.sort();
        names
    }

    /// The peer URLs of the only cluster's members, ordered by name.
    pub fn peer_urls(&self) -> Vec<String> {
        let mut members: Vec<&Member> = self
            .clusters
            .values()
            .flat_map(|cluster| &cluster.members)
            .collect();
        members.sort_by_key(|member| &member.name);
        members
            .into_iter()
            .flat_map(|member| &member.peer_urls)
            .cloned()
            .collect()
    }

    /// A condition of the cluster.
    pub fn condition(&self, name: &str) -> Condition {
        let status = self.cluster(CLUSTER_NAME).unwrap().status.unwrap();
        status
            .conditions
            .into_iter()
            .find(|condition| condition.type_ == name)
            .unwrap()
    }

    /// The name of the only cluster's leader.
    pub fn leader_name(&self) -> String {
        let (id, cluster) = self.clusters.iter().next().unwrap();
        let leader = self.leader(*id);
        cluster
            .members
            .iter()
            .find(|member| Some(member.id) == leader)
            .map(|member| member.name.clone())
            .unwrap_or_default()
    }

    /// The databases of the only cluster, and the ID of a member.
    pub fn databases_and_member_id(&mut self, name: &str) -> (&mut Databases, u64) {
        let cluster = self.clusters.values_mut().next().unwrap();
        let member = cluster.members.iter().find(|member| member.name == name);
        let member_id = member.unwrap().id;
        (&mut cluster.databases, member_id)
    }

    /// The number of alarms in the only cluster.
    pub fn alarm_count(&self) -> usize {
        self.clusters
            .values()
            .next()
            .unwrap()
            .databases
            .alarms
            .len()
    }

    /// The defragmentation runs in the status, newest first.
    pub fn defrag_history(&self) -> Vec<DefragRun> {
        self.cluster(CLUSTER_NAME)
            .and_then(|cluster| cluster.status?.defrag)
            .map(|defrag| defrag.history)
            .unwrap_or_default()
    }

    /// Whether no database has space left to reclaim.
    pub fn is_defragmented(&self) -> bool {
        self.clusters
            .values()
            .all(|cluster| cluster.databases.is_defragmented())
    }

    /// Whether exactly this many members have a StatefulSet, a bootstrap record and, with TLS, a certificate, and the
    /// PodDisruptionBudget keeps their quorum.
    pub fn has_only_objects_of(&self, member_count: usize) -> bool {
        let count = |plural| self.store.list_objects(plural).len();
        let budgets = self.store.list_objects("poddisruptionbudgets");
        let min_available: Vec<u64> = budgets
            .iter()
            .filter_map(|budget| budget["spec"]["minAvailable"].as_u64())
            .collect();
        // A single member has no PodDisruptionBudget.
        let expected_min_available: Vec<u64> = match member_count {
            1 => Vec::new(),
            _ => vec![(member_count / 2 + 1) as u64],
        };
        let bootstrap_records = self
            .store
            .list_objects("configmaps")
            .into_iter()
            .filter(|map| map["data"]["record.json"].is_string());
        let certificate_count = self
            .store
            .list_objects("secrets")
            .into_iter()
            .filter(|secret| secret["data"]["server.crt"].is_string())
            .count();
        // A cluster without TLS has no certificates.
        count("statefulsets") == member_count
            && bootstrap_records.count() == member_count
            && (certificate_count == member_count || certificate_count == 0)
            && min_available == expected_min_available
    }
}
