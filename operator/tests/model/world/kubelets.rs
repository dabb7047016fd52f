//! The kubelets: they start pods, refresh their mounted files periodically, and report their status.

use std::collections::BTreeSet;

use planner::{names::VERSION, versions};
use serde_json::{Value, json};

use crate::model::{
    RELEASES,
    world::{
        BLOCK_OPERATOR_LABEL, MISSING_IMAGE, NAMESPACE, PodProcess, World, backups::is_backup_pod,
        data_pvc_of, databases::DEFAULT_QUOTA_MIB, nodes::node_of, string_of, wal_pvc_of,
        writes::is_audit_blocked,
    },
};

/// The interval at which a kubelet refreshes the mounted files of an unchanged pod, in ticks.
const REFRESH_TICKS: u64 = 12;
/// The grace period of a deleted pod, in ticks.
const GRACE_TICKS: u64 = 1;

impl World {
    /// Stops the servers of deleted pods at once, and removes the pods after the grace period.
    pub(super) fn terminate_pods(&mut self) {
        for pod in self.store.list_objects("pods") {
            // `modelTerminatingSince` is the model's own status field, and holds a tick.
            let terminating_since = pod["status"]["modelTerminatingSince"].as_u64();
            let name = string_of(&pod["metadata"]["name"]);
            // The kubelet of a failed node cannot terminate the pod.
            if self.is_on_failed_node(&pod) {
                continue;
            }
            match terminating_since {
                Some(terminating_since) if self.tick > terminating_since + GRACE_TICKS => {
                    self.delete_pod(&name)
                }
                Some(_) => {}
                None if pod["metadata"]["deletionTimestamp"].is_string() => {
                    let tick = self.tick;
                    self.processes.remove(&string_of(&pod["metadata"]["uid"]));
                    self.store.change("pods", NAMESPACE, &name, |pod| {
                        pod["status"]["modelTerminatingSince"] = json!(tick);
                    });
                }
                None => {}
            }
        }
    }

    /// Starts each member pod that can start, and crashes each server that has a reason to crash.
    pub(super) fn run_pods(&mut self) {
        for pod in self
            .store
            .list_objects("pods")
            .into_iter()
            .filter(|pod| !is_backup_pod(pod))
        {
            let uid = string_of(&pod["metadata"]["uid"]);
            if node_of(&pod).is_empty() || self.is_on_failed_node(&pod) {
                continue;
            }

            let Some(pvc) = self.store.pvc(&data_pvc_of(&pod)).cloned() else {
                continue;
            };
            let pvc_uid = string_of(&pvc["metadata"]["uid"]);
            let is_unmountable = pvc["metadata"]["deletionTimestamp"].is_string()
                || pvc["status"]["phase"] == "Lost"
                || self.unattachable_pvcs.contains(&data_pvc_of(&pod))
                || wal_pvc_of(&pod).is_some_and(|_| self.wal_pvc_uid(&pod).is_none());
            if !self.processes.contains_key(&uid) && is_unmountable {
                continue;
            }
            if pod["metadata"]["deletionTimestamp"].is_string() {
                continue;
            }

            if let Some((code, message)) = self.crash_reason(&pod) {
                self.processes.remove(&uid);
                self.store.change(
                    "pods",
                    NAMESPACE,
                    &string_of(&pod["metadata"]["name"]),
                    |pod| {
                        // 137 is the exit code after SIGKILL.
                        let reason = if code == 137 { "OOMKilled" } else { "Error" };
                        pod["status"]["modelLastCrash"] =
                            json!({ "exitCode": code, "reason": reason, "message": message });
                    },
                );
                continue;
            }

            // A pod needs its image and its mounts to start.
            let can_start = || {
                self.can_pull_image(&pod)
                    && !self.unstartable_members.contains(&data_pvc_of(&pod))
                    && self.certificates_of(&pod).is_ok()
            };
            if !self.processes.contains_key(&uid) && !can_start() {
                continue;
            }
            self.refresh_mounts(&pod, &uid);
            if self
                .processes
                .get(&uid)
                .is_some_and(|process| !process.has_server())
            {
                self.start_server(&pod, &uid, &pvc_uid);
            }
        }
    }

    /// The UID of a pod's WAL PVC, if it has one that can be mounted.
    pub(super) fn wal_pvc_uid(&self, pod: &Value) -> Option<String> {
        let name = wal_pvc_of(pod)?;
        let pvc = self.store.pvc(&name)?;
        let is_gone =
            pvc["metadata"]["deletionTimestamp"].is_string() || pvc["status"]["phase"] == "Lost";
        (!is_gone).then(|| string_of(&pvc["metadata"]["uid"]))
    }

    /// Whether the pod's image can be pulled.
    pub(super) fn can_pull_image(&self, pod: &Value) -> bool {
        !self
            .unpullable_image_prefix
            .into_iter()
            .chain([MISSING_IMAGE])
            .any(|prefix| image_of(pod).starts_with(prefix))
    }

    /// The exit code and message if a server crashes: on an invalid flag, an I/O error, or out of memory.
    fn crash_reason(&self, pod: &Value) -> Option<(u8, &'static str)> {
        let container = &pod["spec"]["containers"][0];
        let flags: Vec<_> = container["args"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        if flags.iter().any(|flag| flag.starts_with("--frobnicate")) {
            return Some((2, "flag provided but not defined: -frobnicate"));
        }
        if flags.contains(&"--compact-hash-check-time=0s") {
            let message = r#"{"msg":"failed to verify flags","error":"--compact-hash-check-time must be >0 (set to 0s)"}"#;
            return Some((1, message));
        }

        // A volume fails either for all pods, or only for the pod with the recorded UID.
        let failure = self.failing_disks.get(&data_pvc_of(pod));
        if failure.is_some_and(|affected_pod| {
            affected_pod.is_none() || affected_pod.as_deref() == pod["metadata"]["uid"].as_str()
        }) {
            let message = r#"{"reason":"DiskFailed","message":"Input/output error","exitCode":70}"#;
            return Some((70, message));
        }

        let memory = string_of(&container["resources"]["limits"]["memory"]);
        let has_enough_memory = if self.needs_4gi_memory {
            memory == "4Gi"
        } else {
            // Tests set a limit of 1Mi to make a server run out of memory.
            memory != "1Mi"
        };
        // The kernel kills a process that exceeds its limit: exit code 137, and no message.
        (!has_enough_memory).then_some((137, ""))
    }

    /// Refreshes the mounted bootstrap record and certificates: at the start, when the pod changes, and periodically.
    fn refresh_mounts(&mut self, pod: &Value, uid: &str) {
        let annotations = pod["metadata"]["annotations"].clone();
        let is_new = !self.processes.contains_key(uid);
        let tick = self.tick;
        let process = self.processes.entry(uid.to_owned()).or_default();
        if !is_new
            && process.annotations_at_refresh == annotations
            && tick < process.refreshed_at_tick + REFRESH_TICKS
        {
            return;
        }
        process.annotations_at_refresh = annotations;
        process.refreshed_at_tick = tick;

        let version = string_of(&pod["metadata"]["annotations"][VERSION]);
        process.etcd_version = versions::etcd_version(RELEASES, &version).unwrap_or_default();
        // A member's PVC and the ConfigMap with its bootstrap record have the same name.
        let config_map = self.store.get("configmaps", NAMESPACE, &data_pvc_of(pod));
        let record = config_map
            .and_then(|map| map["data"]["record.json"].as_str())
            .and_then(|json| serde_json::from_str(json).ok());
        let certificates = self.certificates_of(pod);
        let schemes = listen_schemes(pod);
        let quota_bytes =
            flag_value(pod, "quota-backend-bytes").and_then(|bytes| bytes.parse().ok());

        if let Some(process) = self.processes.get_mut(uid) {
            process.mounted_record = record;
            process.schemes = schemes;
            process.is_audit_blocked = is_audit_blocked(pod);
            process.quota = quota_bytes.map_or(DEFAULT_QUOTA_MIB, |bytes: u64| bytes >> 20);
            process.is_ready_but_unresponsive =
                pod["metadata"]["labels"][BLOCK_OPERATOR_LABEL].is_string();
            // If the Secret or ConfigMap of a volume is deleted, the mounted files stay.
            if let Ok(certificates) = certificates {
                process.certificates = certificates;
            }
        }
    }

    /// Reports the phase, the conditions and the container state of each member pod.
    pub(super) fn update_pod_statuses(&mut self) {
        for pod in self
            .store
            .list_objects("pods")
            .into_iter()
            .filter(|pod| !is_backup_pod(pod))
        {
            let uid = string_of(&pod["metadata"]["uid"]);
            let name = string_of(&pod["metadata"]["name"]);
            let termination = pod["status"]["modelLastCrash"].clone();
            if pod["metadata"]["deletionTimestamp"].is_string() {
                continue;
            }

            let process = self.processes.get(&uid).cloned();
            let is_ready = process
                .as_ref()
                .is_some_and(|process| self.passes_readiness_probe(process));

            let is_unattachable =
                process.is_none() && self.unattachable_pvcs.contains(&data_pvc_of(&pod));
            // A pod that has not started has only the condition PodScheduled.
            let awaits_start = process.is_none()
                && termination.is_null()
                && !self.is_on_failed_node(&pod)
                && self.can_pull_image(&pod)
                && !is_unattachable;
            let condition_type = if awaits_start {
                "PodScheduled"
            } else {
                "Ready"
            };
            let condition_status = if is_ready { "True" } else { "False" };
            // Keep the transition time while the condition stays the same.
            let previous = &pod["status"]["conditions"][0];
            let since =
                if previous["type"] == condition_type && previous["status"] == condition_status {
                    previous["lastTransitionTime"].clone()
                } else {
                    json!(self.now().to_string())
                };
            let mut conditions = json!([{ "type": condition_type, "status": condition_status, "lastTransitionTime": since }]);
            if awaits_start && node_of(&pod).is_empty() {
                conditions[0]["message"] = json!(self.scheduler_message(&pod));
            }
            if is_unattachable && let Some(conditions) = conditions.as_array_mut() {
                let condition_type = "PodReadyToStartContainers";
                conditions
                    .push(json!({ "type": condition_type, "status": "False", "lastTransitionTime": since }));
            }

            let has_crashed = !termination.is_null();
            let mut status = match (&process, has_crashed) {
                // The kubelet of a failed node reports nothing, so only the conditions change.
                _ if self.is_on_failed_node(&pod) => {
                    let mut last_status = pod["status"].clone();
                    last_status["conditions"] = conditions;
                    last_status
                }
                (None, false) if !self.can_pull_image(&pod) => json!({
                    "phase": "Pending",
                    "conditions": conditions,
                    "containerStatuses": [{
                        "name": "cairn", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                        "state": { "waiting": {
                            "reason": "ImagePullBackOff",
                            "message": format!("Back-off pulling image {}", image_of(&pod)),
                        } },
                    }],
                }),
                (None, false) => json!({ "phase": "Pending", "conditions": conditions }),
                // In the model, a pod's UID serves as its address.
                (Some(_), false) => json!({
                    "phase": "Running",
                    "podIP": uid,
                    "conditions": conditions,
                    "containerStatuses": [{
                        "name": "cairn", "image": "", "imageID": "", "ready": is_ready, "restartCount": 0,
                        "state": { "running": {} },
                    }],
                }),
                (_, true) => json!({
                    "phase": "Running",
                    "podIP": uid,
                    "conditions": conditions,
                    "containerStatuses": [{
                        "name": "cairn", "image": "", "imageID": "", "ready": false, "restartCount": 1,
                        "state": { "waiting": { "reason": "CrashLoopBackOff" } },
                        "lastState": { "terminated": termination },
                    }],
                }),
            };

            // Keep the model's own record of the crash for the next tick.
            if has_crashed {
                status["modelLastCrash"] = termination;
            }
            self.store.set_status("pods", &name, status);
        }
    }

    /// A member is ready if it runs as a standby, or as a voter in a cluster that has a leader.
    pub(super) fn passes_readiness_probe(&self, process: &PodProcess) -> bool {
        let serves = |(cluster, member)| {
            self.leader(cluster).is_some()
                && self.clusters[&cluster].is_voter(member)
                && !self.sites.is_replaced(cluster)
                && !self.is_among(&self.slow_members, cluster, member)
                && !self
                    .low_space(cluster, member)
                    .is_some_and(|problem| problem.is_draining)
        };
        !process.is_partitioned
            && (process.is_standby
                || process.follower.is_some()
                || process.cluster_and_member_id.is_some_and(serves))
    }

    pub(super) fn is_on_failed_node(&self, pod: &Value) -> bool {
        self.nodes.is_down(&node_of(pod))
    }

    /// Partitions the pods of a node, which keep running, or heals the partition.
    pub fn set_partitioned(&mut self, node: &str, is_partitioned: bool) {
        for pod in self.store.list_objects("pods") {
            if node_of(&pod) == node
                && let Some(process) = self.processes.get_mut(&string_of(&pod["metadata"]["uid"]))
            {
                process.is_partitioned = is_partitioned;
            }
        }
    }

    /// The number of members that run behind a partition.
    pub fn count_partitioned(&self) -> usize {
        self.processes
            .values()
            .filter(|process| process.is_partitioned && process.cluster_and_member_id.is_some())
            .count()
    }

    /// Stops the servers in the pods of a node.
    pub fn stop_servers_on_node(&mut self, node: &str) {
        for pod in self.store.list_objects("pods") {
            if node_of(&pod) == node
                && let Some(process) = self.processes.get_mut(&string_of(&pod["metadata"]["uid"]))
            {
                process.stop_server();
            }
        }
    }
}

fn image_of(pod: &Value) -> String {
    string_of(&pod["spec"]["containers"][0]["image"])
}

/// The value of a flag of a pod's server.
pub(super) fn flag_value(pod: &Value, name: &str) -> Option<String> {
    let flags = pod["spec"]["containers"][0]["args"].as_array()?;
    let mut flags = flags.iter().filter_map(Value::as_str);
    let prefix = format!("--{name}=");
    flags.find_map(|flag| Some(flag.strip_prefix(&prefix)?.to_owned()))
}

/// The URL schemes that a pod's server listens on. They are the same for clients and peers.
fn listen_schemes(pod: &Value) -> BTreeSet<String> {
    let schemes_of = |name: &str| -> BTreeSet<String> {
        let urls = flag_value(pod, name).unwrap_or_default();
        urls.split(',')
            .filter_map(|url| Some(url.split_once("://")?.0.to_owned()))
            .collect()
    };
    let client_schemes = schemes_of("listen-client-urls");
    assert_eq!(client_schemes, schemes_of("listen-peer-urls"));
    client_schemes
}
