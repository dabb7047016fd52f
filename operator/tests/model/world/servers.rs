//! Models the start of `cairn`, with the real function that decides whether it bootstraps, joins, restarts or refuses.

use std::collections::BTreeSet;

use contract::{
    Action, Decision, Disk as DiskContent, Identity, Pod, Record, Refusal, decide_start,
};
use planner::etcd::Member;
use serde_json::{Value, json};

use crate::model::world::{
    Cluster, Disk, NAMESPACE, World, data_pvc_of, kubelets::flag_value, string_of,
    version::ClusterVersion,
};

impl World {
    /// Starts the server of a pod.
    pub(super) fn start_server(&mut self, pod: &Value, pod_uid: &str, pvc_uid: &str) {
        let environment = pod["spec"]["containers"][0]["env"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let cluster_uid = environment
            .iter()
            .find(|variable| variable["name"] == "CAIRN_CLUSTER_UID");
        let starting_pod = Pod {
            uid: pod_uid.to_owned(),
            cluster_uid: cluster_uid
                .map(|variable| string_of(&variable["value"]))
                .unwrap_or_default(),
            // A member and its data PVC have the same name.
            member: data_pvc_of(pod),
        };

        // The WAL volume that a member first starts with belongs to its data. It must never start with another one.
        let wal_pvc_uid = self.wal_pvc_uid(pod);
        let is_unmountable = wal_pvc_uid.is_none() && flag_value(pod, "wal-dir").is_some();
        let disk = self.disks.entry(pvc_uid.to_owned()).or_default();
        if disk.data.is_none() {
            disk.wal.clone_from(&wal_pvc_uid);
        }
        let disk = disk.clone();
        if is_unmountable {
            return;
        }
        if disk.wal != wal_pvc_uid {
            self.record_violation(format!("{} starts with another WAL", starting_pod.member));
        }

        let content = DiskContent {
            data: disk.data.is_some() || self.sites.is_standby(pvc_uid),
            identity: disk.identity.clone(),
        };
        let Some(process) = self.processes.get(pod_uid).cloned() else {
            return;
        };
        let bootstrap_record = process.mounted_record.as_ref();
        let is_record_used = bootstrap_record.is_some_and(|bootstrap_record| {
            process
                .used_record_ids
                .contains(&bootstrap_record.record_id)
        });
        let decision = decide_start(&content, bootstrap_record, is_record_used, &starting_pod);

        // `decide_start` lets a removed member run, but etcd then refuses it.
        let is_removed = disk.data.is_some_and(|(cluster, member)| {
            let members = self.clusters.get(&cluster).map(|cluster| &cluster.members);
            members.is_some_and(|members| members.iter().all(|entry| entry.id != member))
        });
        let is_discarded = disk
            .data
            .is_some_and(|(_, member)| self.discarded.contains(&member));
        if decision == Decision::Run && is_discarded {
            // With the other discarded members, it could form the old cluster again.
            self.record_violation(format!(
                "{} was discarded and runs again",
                starting_pod.member
            ));
        }
        let decision = match decision {
            Decision::Run if is_removed => Decision::Refuse(Refusal::Removed),
            other => other,
        };

        match decision {
            Decision::Run => self.run_member(pod_uid, disk.data),
            Decision::Force(record_id) => self.force_new_cluster(pod_uid, pvc_uid, record_id),
            Decision::Begin => {
                if let Some(bootstrap_record) = bootstrap_record {
                    // The record must list this member with the peer URL that its pod advertises.
                    let url = flag_value(pod, "initial-advertise-peer-urls");
                    let own_entry = format!("{}={}", starting_pod.member, url.unwrap_or_default());
                    if !bootstrap_record
                        .initial_cluster
                        .split(',')
                        .any(|other| other == own_entry)
                    {
                        self.record_violation(format!("a record has another URL than {own_entry}"));
                        return;
                    }
                    let follows = bootstrap_record.action == Action::New
                        && flag_value(pod, "cairn-follow").is_some();
                    if follows && !self.follow_until_committed(pod_uid) {
                        return;
                    }
                    self.initialize_member(bootstrap_record, &starting_pod, pvc_uid);
                }
            }
            Decision::Standby => self.begin_standby(&starting_pod, pvc_uid),
            Decision::Wait(_) => {}
            Decision::Refuse(refusal) => {
                let message = serde_json::to_string(&refusal.termination()).unwrap_or_default();
                let code = refusal.exit_code();
                self.store.change(
                    "pods",
                    NAMESPACE,
                    &string_of(&pod["metadata"]["name"]),
                    |pod| {
                        pod["status"]["modelLastCrash"] =
                            json!({ "exitCode": code, "message": message });
                    },
                );
            }
        }
    }

    /// Runs the pod's server with these cluster and member IDs, or as a standby. Checks that it is not too old.
    fn run_member(&mut self, pod_uid: &str, ids: Option<(u64, u64)>) {
        let tick = self.tick;
        let etcd_version = self
            .processes
            .get(pod_uid)
            .map(|process| process.etcd_version);
        let cluster_version = ids.map(|(cluster, _)| self.clusters[&cluster].version.clone());
        if etcd_version.zip(cluster_version.as_ref()).is_some_and(
            |(server_version, cluster_version)| !cluster_version.admits(server_version),
        ) {
            self.record_violation(format!(
                "a server of etcd {etcd_version:?} starts at {cluster_version:?}"
            ));
            return;
        }
        if let Some(process) = self.processes.get_mut(pod_uid) {
            process.cluster_and_member_id = ids;
            process.is_standby = ids.is_none();
            process.started_at_tick = tick;
        }
    }

    /// Forces a new cluster from one member's data.
    fn force_new_cluster(&mut self, pod_uid: &str, pvc_uid: &str, record_id: String) {
        let disk = self.disks.entry(pvc_uid.to_owned()).or_default();
        let (Some((cluster, member)), Some(identity)) = (disk.data, &mut disk.identity) else {
            return;
        };
        identity.last_record_id = Some(record_id);
        let ids = disk.data;

        let has_other_running_members = self
            .processes
            .values()
            .filter_map(|process| process.cluster_and_member_id)
            .any(|(cluster_id, id)| cluster_id == cluster && id != member);
        if has_other_running_members && !self.accepts_split_brain {
            self.record_violation("a member forced a new cluster while others run".to_owned());
        }

        if let Some(cluster) = self.clusters.get_mut(&cluster) {
            let (survivor, others) = std::mem::take(&mut cluster.members)
                .into_iter()
                .partition(|entry| entry.id == member);
            cluster.members = survivor;
            let others: Vec<Member> = others;
            if others.is_empty() {
                // Only an earlier force leaves a single member. Forcing again could lose what was written since.
                self.violations
                    .push("a member forced a new cluster twice".to_owned());
            }
            self.discarded.extend(others.iter().map(|entry| entry.id));
        }
        self.give_up_writes_beyond(pvc_uid);
        self.run_member(pod_uid, ids);
    }

    /// Fills an empty disk by bootstrapping or joining a cluster, as the record says, and runs the member.
    fn initialize_member(&mut self, record: &Record, pod: &Pod, pvc_uid: &str) {
        let initial_cluster: Vec<(String, String)> = record
            .initial_cluster
            .split(',')
            .filter_map(|pair| pair.split_once('='))
            .map(|(name, url)| (name.to_owned(), url.to_owned()))
            .collect();
        let Some(url) = initial_cluster
            .iter()
            .find(|(name, _)| *name == pod.member)
            .map(|(_, url)| url.clone())
        else {
            self.record_violation(format!("the record of {} does not name it", pod.member));
            return;
        };

        let ids = match record.action {
            Action::New => self.bootstrap_cluster(record, pod, url),
            _ => self.join_cluster(&initial_cluster, pod, &url),
        };
        let Some((cluster_id, member_id)) = ids else {
            return;
        };

        let wal = self.disks.get(pvc_uid).and_then(|disk| disk.wal.clone());
        self.disks.insert(
            pvc_uid.to_owned(),
            Disk {
                wal,
                identity: Some(Identity {
                    cluster_uid: pod.cluster_uid.clone(),
                    member: pod.member.clone(),
                    cluster_id: Some(format!("{cluster_id:x}")),
                    last_record_id: Some(record.record_id.clone()),
                    begun: record.bootstrap_settings(),
                    forcing: None,
                }),
                data: Some((cluster_id, member_id)),
            },
        );

        if let Some(process) = self.processes.get_mut(&pod.uid) {
            process.used_record_ids.insert(record.record_id.clone());
        }
        self.run_member(&pod.uid, Some((cluster_id, member_id)));
    }

    /// Creates a cluster with one member, and returns the cluster ID and member ID. Checks that it is the first
    /// bootstrap, and that the initial cluster token is unique to this EtcdCluster.
    fn bootstrap_cluster(&mut self, record: &Record, pod: &Pod, url: String) -> Option<(u64, u64)> {
        let count = self.bootstraps.entry(pod.cluster_uid.clone()).or_default();
        *count += 1;
        if *count > 1 {
            let violation = format!("a second cluster was bootstrapped for {}", pod.cluster_uid);
            self.record_violation(violation);
        }
        if !record.token.contains(&pod.cluster_uid) {
            self.record_violation("the token could be another cluster's".to_owned());
        }

        let cluster_id = self
            .source
            .successor()
            .unwrap_or_else(|| self.allocate_id());
        let member_id = self.allocate_id();
        let etcd_version = self
            .processes
            .get(&pod.uid)
            .map(|process| process.etcd_version);
        let first_member = Member {
            id: member_id,
            name: pod.member.clone(),
            peer_urls: vec![url],
            learner: false,
        };
        self.clusters.insert(
            cluster_id,
            Cluster {
                members: vec![first_member],
                version: ClusterVersion::new(etcd_version.unwrap_or_default()),
                ..Cluster::default()
            },
        );
        Some((cluster_id, member_id))
    }

    /// Joins the cluster whose members have exactly the peer URLs in `initial_cluster`, if it has a quorum. `url` is
    /// the joining member's peer URL. Returns the cluster ID and member ID.
    fn join_cluster(
        &mut self,
        initial_cluster: &[(String, String)],
        pod: &Pod,
        url: &str,
    ) -> Option<(u64, u64)> {
        let urls: BTreeSet<&String> = initial_cluster.iter().map(|(_, url)| url).collect();
        let with_quorum: Vec<u64> = self
            .clusters
            .keys()
            .copied()
            .filter(|cluster_id| self.leader(*cluster_id).is_some())
            .collect();

        for cluster_id in with_quorum {
            let Some(cluster) = self.clusters.get_mut(&cluster_id) else {
                continue;
            };
            let member_urls: BTreeSet<&String> = cluster
                .members
                .iter()
                .flat_map(|member| &member.peer_urls)
                .collect();
            if member_urls != urls {
                continue;
            }

            let member = cluster
                .members
                .iter_mut()
                .find(|member| member.peer_urls[0] == url)?;
            // A member that was added has no name until it starts for the first time.
            let previous_name = std::mem::replace(&mut member.name, pod.member.clone());
            let ids = (cluster_id, member.id);
            if !previous_name.is_empty() {
                let violation = format!("{previous_name} joined again with an empty disk");
                self.record_violation(violation);
            }
            return Some(ids);
        }
        None
    }
}
