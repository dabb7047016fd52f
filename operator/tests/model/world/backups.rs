//! Models `cairn backup`, which runs in the archiver's pod and in one-off pods that take a backup, list the archive or
//! restore. Also checks the invariants of a restore.

use std::collections::BTreeSet;

use contract::{
    Identity,
    backup::{BaseInfo, Gap, Problem, Report, Restored, TaskFailure, UNDO_HAD_CONFLICTS, Undone},
};
use planner::{
    etcd::Member,
    names::{ARCHIVER_COMPONENT, COMPONENT, RESTORE, SERVING_LABEL, TASK_COMPONENT},
};
use serde_json::{Value, json};

use crate::model::world::{
    Cluster, Disk, NAMESPACE, World, bucket::Bucket, kubelets::flag_value, members::COMMIT_INDEX,
    pvcs_of, string_of, version::ClusterVersion,
};

/// A time that no archive covers.
pub const TOO_EARLY: &str = "2001-01-01T00:00:00Z";
const NO_ARCHIVE: &str = "Error: there is no archive in /archive/db: no such folder";
/// The ID of the only history in the model's archive.
const HISTORY: &str = "00000000000000aa";

#[derive(Clone, Debug, Default)]
pub struct Archive {
    /// The base backups, newest first.
    pub bases: Vec<BaseInfo>,
    /// Whether the store refuses writes.
    pub is_full: bool,
    /// Whether the store refuses to list the archive.
    pub is_unreadable: bool,
    /// Whether the archive was emptied, and gets no new base.
    pub is_lost: bool,
    pub gaps: Vec<Gap>,
    /// The warnings that every restore reports.
    pub warnings: Vec<String>,
    /// The IDs of restored clusters before the cut-over, which is when they replace the old cluster.
    staged: BTreeSet<u64>,
    /// Clusters that a restored one has replaced.
    replaced: BTreeSet<u64>,
    /// How many restores were cut over.
    pub restores: usize,
    /// How many undos have run.
    pub undos: usize,
    /// The PVCs that have the plan of one, and how many were reverted.
    undo_plans: BTreeSet<String>,
    pub reverts: usize,
    /// The keys that clients change during each undo.
    pub undo_conflicts: u64,
    pub bucket: Bucket,
    /// The size of the keys that a restore or an import brings, in MiB, if it is not the usual one.
    pub restored_mib: Option<u64>,
    /// The namespace that this world stands for, if it has a copy of another world's cluster.
    pub namespace: Option<&'static str>,
}

impl Archive {
    /// Whether a cluster has the live data: it is neither staged nor replaced.
    pub fn is_in_use(&self, cluster: u64) -> bool {
        !self.staged.contains(&cluster) && !self.replaced.contains(&cluster)
    }
}

pub fn is_backup_pod(pod: &Value) -> bool {
    let component = &pod["metadata"]["labels"][COMPONENT];
    component == ARCHIVER_COMPONENT || component == TASK_COMPONENT
}

impl World {
    /// Acts as the Deployment controller for the archiver, and runs all backup pods. A pod's name ends with the
    /// generation of its Deployment, and pods of other generations are removed.
    pub(super) fn run_backups(&mut self) {
        for deployment in self.store.list_objects("deployments") {
            let name = string_of(&deployment["metadata"]["name"]);
            let pod_name = format!("{name}-g{}", deployment["metadata"]["generation"]);
            self.store.objects.retain(|(plural, _, object_name), _| {
                plural != "pods"
                    || *object_name == pod_name
                    || !object_name.starts_with(&format!("{name}-g"))
            });
            if deployment["spec"]["replicas"] == 1 {
                let mut pod = deployment["spec"]["template"].clone();
                pod["metadata"]["name"] = json!(pod_name);
                let uid = &deployment["metadata"]["uid"];
                pod["metadata"]["ownerReferences"] = json!([{ "apiVersion": "apps/v1", "kind": "Deployment", "name": name, "uid": uid }]);
                self.store.create("pods", NAMESPACE, pod);
            }
        }
        self.run_backup_pods();
    }

    /// Starts the pods of the archiver and of tasks, and executes their commands.
    fn run_backup_pods(&mut self) {
        for pod in self
            .store
            .list_objects("pods")
            .into_iter()
            .filter(|pod| is_backup_pod(pod) && pod["metadata"]["deletionTimestamp"].is_null())
        {
            if self.keep_backup_pod_pending(&pod) {
                continue;
            }
            let phase = pod["status"]["phase"].as_str();
            let phase = phase.filter(|phase| self.truth.is_none() || *phase != "Pending");
            // The arguments begin with `backup <command>`, or with `undo`.
            let arguments = &pod["spec"]["containers"][0]["args"];
            let command = string_of(&arguments[usize::from(arguments[0] == "backup")]);
            // `result` is the outcome of a command that ends at this tick. It is `None` for a pod that only starts.
            let result = match (phase, &command[..]) {
                (None, "undo")
                    if pvcs_of(&pod).any(|name| {
                        self.store
                            .pvc(&name)
                            .is_none_or(|pvc| pvc["status"]["phase"] == "Pending")
                    }) =>
                {
                    continue;
                }
                (None, "--version") if pod["spec"]["nodeName"].is_null() => continue,
                (None, _) => None,
                // The archiver keeps running, and takes the first base of an empty archive.
                (Some("Running"), "run") => {
                    if self.write_to_bucket(&pod)
                        && self.archive.bases.is_empty()
                        && !self.archive.is_lost
                    {
                        let is_scheduled = true;
                        let _ = self.create_base_backup(is_scheduled);
                    }
                    continue;
                }
                (Some("Running"), "now") if self.is_refused_by_bucket(&pod) => {
                    Some(Err("the archive belongs to another EtcdCluster"))
                }
                (Some("Running"), "now") if !self.write_to_bucket(&pod) => continue,
                (Some("Running"), "now") => {
                    let is_scheduled = false;
                    Some(self.create_base_backup(is_scheduled))
                }
                (Some("Running"), "list") => Some(self.list_archive()),
                (Some("Running"), "restore") => Some(self.restore(&pod)),
                (Some("Running"), "undo") => Some(self.undo(&pod)),
                _ => continue,
            };

            let terminated =
                |code, message| json!({ "terminated": { "exitCode": code, "message": message } });
            let (phase, ready, state) = match result {
                None => ("Running", "True", json!({ "running": {} })),
                Some(Ok(result)) if result["conflicts"].as_u64() > Some(0) => (
                    "Failed",
                    "False",
                    terminated(UNDO_HAD_CONFLICTS, result.to_string()),
                ),
                Some(Ok(result)) => ("Succeeded", "False", terminated(0, result.to_string())),
                Some(Err(NO_ARCHIVE)) => (
                    "Failed",
                    "False",
                    terminated(TaskFailure::NoArchive as u8, NO_ARCHIVE.to_owned()),
                ),
                Some(Err(error)) => ("Failed", "False", terminated(1, error.to_owned())),
            };
            // In the model, a pod's UID serves as its address.
            let status = json!({
                "phase": phase,
                "podIP": pod["metadata"]["uid"],
                "conditions": [{ "type": "Ready", "status": ready, "lastTransitionTime": self.store.now }],
                "containerStatuses": [{
                    "name": "cairn", "image": "", "imageID": "", "ready": ready == "True", "restartCount": 0,
                    "state": state,
                }],
            });
            self.store
                .set_status("pods", &string_of(&pod["metadata"]["name"]), status);
        }
    }

    /// In a world that knows the truth, a backup pod needs a node and its image. Returns whether this one lacks either.
    fn keep_backup_pod_pending(&mut self, pod: &Value) -> bool {
        let has_started = pod["status"]["phase"]
            .as_str()
            .is_some_and(|phase| phase != "Pending");
        if self.truth.is_none() || has_started {
            return false;
        }
        let status = if pod["spec"]["nodeName"].is_null() {
            if self.schedule(pod).is_some() {
                return true;
            }
            json!({ "phase": "Pending", "conditions": [{
                "type": "PodScheduled", "status": "False", "reason": "Unschedulable",
                "message": self.scheduler_message(pod), "lastTransitionTime": pod["metadata"]["creationTimestamp"],
            }] })
        } else if self.can_pull_image(pod) {
            return false;
        } else {
            json!({ "phase": "Pending", "containerStatuses": [{
                "name": "cairn", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                "state": { "waiting": { "reason": "ImagePullBackOff", "message": "Back-off pulling image" } },
            }] })
        };
        self.store
            .set_status("pods", &string_of(&pod["metadata"]["name"]), status);
        true
    }

    /// The ID of the cluster that has the live data and a leader.
    pub(super) fn serving_cluster(&self) -> Option<u64> {
        self.clusters
            .keys()
            .copied()
            .find(|id| self.archive.is_in_use(*id) && self.leader(*id).is_some())
    }

    /// Adds a base backup to the archive. `scheduled` is false for one that an EtcdBackup requested.
    pub fn create_base_backup(&mut self, scheduled: bool) -> Result<Value, &'static str> {
        self.serving_cluster().ok_or("no member answers")?;
        if self.archive.is_full {
            return Err("no space left on device");
        }
        let base = BaseInfo {
            history: HISTORY.to_owned(),
            name: format!("base-{}", self.tick),
            index: self.tick,
            taken: self.now().as_millisecond(),
            scheduled,
            ..BaseInfo::default()
        };
        self.archive.bases.insert(0, base.clone());
        Ok(json!(base))
    }

    /// Models only whether listing the archive succeeds.
    fn list_archive(&self) -> Result<Value, &'static str> {
        if self.archive.is_unreadable {
            Err("Error: could not list the archive: the store denies access")
        } else if self.archive.bases.is_empty() {
            Err(NO_ARCHIVE)
        } else {
            Ok(Value::Null)
        }
    }

    fn undo(&mut self, pod: &Value) -> Result<Value, &'static str> {
        if flag_value(pod, "to").as_deref() == Some(TOO_EARLY) {
            return Err("the archive does not have this moment");
        }
        let plan = pvcs_of(pod).find(|name| name.contains("-undo"));
        let is_saved = plan
            .as_ref()
            .is_some_and(|name| self.archive.undo_plans.contains(name));
        if flag_value(pod, "to").is_none() && !is_saved {
            return Err("could not open the plan");
        }
        self.archive.reverts += usize::from(flag_value(pod, "revert").is_some());
        self.archive.undos += usize::from(!is_saved);
        self.archive.undo_plans.extend(plan);
        Ok(json!(Undone {
            planned_at: 9,
            recreated: 2,
            conflicts: self.archive.undo_conflicts,
            ..Undone::default()
        }))
    }

    /// Runs the restore command of a pod. Returns its termination message, or its error.
    fn restore(&mut self, pod: &Value) -> Result<Value, &'static str> {
        if flag_value(pod, "to").as_deref() == Some(TOO_EARLY) {
            return Err("the archive does not have this moment");
        }

        self.check_restored_data(pod);

        let initial_cluster = flag_value(pod, "initial-cluster").unwrap();
        let (name, url) = initial_cluster.split_once('=').unwrap();
        let pvc = self.store.pvc(name).ok_or("no volume")?;
        let pvc_uid = string_of(&pvc["metadata"]["uid"]);

        // The first attempt writes the data of a new cluster with one member.
        if !self.disks.contains_key(&pvc_uid) {
            let cluster_id = self.allocate_id();
            let member_id = self.allocate_id();
            let members = vec![Member {
                id: member_id,
                name: name.to_owned(),
                peer_urls: vec![url.to_owned()],
                learner: false,
            }];
            self.clusters.insert(
                cluster_id,
                Cluster {
                    members,
                    version: ClusterVersion::new((3, 7)),
                    ..Cluster::default()
                },
            );
            self.archive.staged.insert(cluster_id);
            if let Some(mebibytes) = self.archive.restored_mib {
                let cluster = self.clusters.get_mut(&cluster_id).unwrap();
                cluster.databases.fill(mebibytes, 0);
            }
            self.restore_writes(pod, &pvc_uid);

            let identity = Identity {
                cluster_uid: flag_value(pod, "cluster-uid").unwrap(),
                member: name.to_owned(),
                cluster_id: None,
                last_record_id: None,
                begun: None,
                forcing: None,
            };
            self.disks.insert(
                pvc_uid.clone(),
                Disk {
                    identity: Some(identity),
                    data: Some((cluster_id, member_id)),
                    wal: self.wal_pvc_uid(pod),
                },
            );
        }

        let (cluster_id, _) = self.disks[&pvc_uid].data.unwrap();
        Ok(json!(Restored {
            revision: 7,
            warnings: self.archive.warnings.clone(),
            cluster_id: format!("{cluster_id:x}"),
            ..Restored::default()
        }))
    }

    /// The archiver's report. Its times differ in each report, as on a busy cluster.
    pub(super) fn backup_report(&self) -> Report {
        let now = Some(self.now().as_millisecond());
        let lag_seconds = self.archive_lag_seconds();
        let is_behind = self.truth.is_some() && self.count_unarchived_writes() > 0;
        let is_cut_off = self.truth.is_some() && self.serving_cluster().is_none();
        let problem = |reason: &str| Problem {
            reason: reason.to_owned(),
            message: "it fails".to_owned(),
        };
        let is_refused = self.store.list_objects("pods").iter().any(|pod| {
            pod["metadata"]["labels"][COMPONENT] == ARCHIVER_COMPONENT
                && self.is_refused_by_bucket(pod)
        });
        let problems = [
            is_refused.then(|| problem("ArchiveNotOwned")),
            self.archive.is_full.then(|| problem("StoreFailing")),
            self.archive.is_lost.then(|| problem("ArchiveLost")),
            is_cut_off.then(|| problem("ClusterUnreachable")),
            self.archive
                .bases
                .is_empty()
                .then(|| problem("AwaitingBase")),
        ];
        // The base backups are listed newest first.
        Report {
            history: HISTORY.to_owned(),
            cluster_id: format!("{:x}", self.serving_cluster().unwrap_or_default()),
            recoverable_from: self.archive.bases.last().map(|base| base.taken),
            recoverable_to: now.map(|now| now - 1000 * lag_seconds.cast_signed()),
            lag_seconds,
            archived_index: COMMIT_INDEX - u64::from(is_behind),
            listed: now,
            bases: self.archive.bases.clone(),
            last_base: self.archive.bases.first().map(|base| base.taken),
            gaps: self.archive.gaps.clone(),
            problems: problems.into_iter().flatten().collect(),
            ..Report::default()
        }
    }

    /// No client reaches a restored cluster before the cut-over, and the old one has no quorum from then on.
    pub fn check_restores(&mut self) {
        if self.archive.staged.is_empty() && self.archive.replaced.is_empty() {
            return;
        }

        // The annotation on the restored member's PVC marks the cut-over, after which all other clusters count as
        // replaced.
        let mut is_routed = true;
        for pvc in self.store.list_objects("persistentvolumeclaims") {
            let disk = self.disks.get(&string_of(&pvc["metadata"]["uid"]));
            if string_of(&pvc["metadata"]["annotations"][RESTORE]).contains("CuttingOver")
                && let Some((cluster, _)) = disk.and_then(|disk| disk.data)
            {
                if self.archive.staged.remove(&cluster) {
                    self.archive.restores += 1;
                    self.archive
                        .replaced
                        .extend(self.clusters.keys().filter(|other| **other != cluster));
                }
                // For clients the restore happens when they reach its member. Until then a user can start an old one.
                if !self.do_clients_reach(cluster) {
                    self.give_up_writes_beyond(&string_of(&pvc["metadata"]["uid"]));
                    is_routed = false;
                }
            }
        }

        let mut staged = self.archive.staged.iter();
        if staged.any(|cluster| self.do_clients_reach(*cluster)) {
            self.record_violation("clients reach a restored member before the cut-over".to_owned());
        }

        for old_cluster in self.archive.replaced.clone() {
            // This includes members behind a partition.
            let running = self
                .processes
                .values()
                .filter(|process| process.is_member_of(old_cluster));
            let has_quorum = 2 * running.count() > self.clusters[&old_cluster].voters().count();
            if has_quorum && is_routed {
                self.record_violation("the old cluster has a quorum after the cut-over".to_owned());
            }
        }
    }

    fn do_clients_reach(&self, cluster: u64) -> bool {
        self.store.list_objects("pods").iter().any(|pod| {
            let process = self.processes.get(&string_of(&pod["metadata"]["uid"]));
            pod["metadata"]["labels"][SERVING_LABEL] == "true"
                && process.is_some_and(|process| process.is_member_of(cluster))
        })
    }
}
