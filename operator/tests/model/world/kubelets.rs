//! The kubelets: they start pods, refresh their mounted files periodically, and report their status.

use std::collections::BTreeSet;

use planner::{names::VERSION, versions};
use serde_json::{Value, json};

use crate::model::{RELEASES, nodes::node_of, space::QUOTA};

use super::{
    CLOSED, NAMESPACE, NO_IMAGE, World, backups::is_of_backups, claim_of, text, wal_claim_of,
};

/// The interval at which a kubelet refreshes the mounted files of an unchanged pod, in ticks.
const LAG: u64 = 12;
/// The grace period of a deleted pod, in ticks.
const GRACE: u64 = 1;

impl World {
    /// Stops the servers of deleted pods at once, and removes the pods after the grace period.
    pub(super) fn end_pods(&mut self) {
        for pod in self.store.all("pods") {
            let since = pod["status"]["ends"].as_u64();
            let name = text(&pod["metadata"]["name"]);
            if self.is_stuck(&pod) {
                continue;
            }
            match since {
                Some(since) if self.tick > since + GRACE => self.delete_pod(&name),
                Some(_) => {}
                None if pod["metadata"]["deletionTimestamp"].is_string() => {
                    let tick = self.tick;
                    self.lives.remove(&text(&pod["metadata"]["uid"]));
                    self.store.change("pods", NAMESPACE, &name, |pod| {
                        pod["status"]["ends"] = json!(tick);
                    });
                }
                None => {}
            }
        }
    }

    pub(super) fn run_pods(&mut self) {
        for pod in self
            .store
            .all("pods")
            .into_iter()
            .filter(|pod| !is_of_backups(pod))
        {
            let uid = text(&pod["metadata"]["uid"]);
            if node_of(&pod).is_empty() || self.is_stuck(&pod) {
                continue;
            }
            let Some(claim) = self
                .store
                .get("persistentvolumeclaims", NAMESPACE, &claim_of(&pod))
                .cloned()
            else {
                continue;
            };
            let claim_uid = text(&claim["metadata"]["uid"]);
            let gone = claim["metadata"]["deletionTimestamp"].is_string()
                || claim["status"]["phase"] == "Lost"
                || self.detached.contains(&claim_of(&pod))
                || wal_claim_of(&pod).is_some_and(|_| self.wal_uid(&pod).is_none());
            if !self.lives.contains_key(&uid) && gone {
                continue;
            }
            if pod["metadata"]["deletionTimestamp"].is_string() {
                continue;
            }
            if let Some((code, words)) = self.crash_reason(&pod) {
                self.lives.remove(&uid);
                self.store
                    .change("pods", NAMESPACE, &text(&pod["metadata"]["name"]), |pod| {
                        let reason = if code == 137 { "OOMKilled" } else { "Error" };
                        pod["status"]["ended"] =
                            json!({ "exitCode": code, "reason": reason, "message": words });
                    });
                continue;
            }
            // A pod needs its image and its mounts to start.
            let can_start = || {
                self.has_image(&pod)
                    && !self.frozen.contains(&claim_of(&pod))
                    && self.files_of(&pod).is_ok()
            };
            if !self.lives.contains_key(&uid) && !can_start() {
                continue;
            }
            self.refresh(&pod, &uid);
            if self.lives.get(&uid).is_some_and(|life| life.runs.is_none()) {
                self.start(&pod, &uid, &claim_uid);
            }
        }
    }

    /// The UID of a pod's WAL PVC, if it has one that can be mounted.
    pub(super) fn wal_uid(&self, pod: &Value) -> Option<String> {
        let name = wal_claim_of(pod)?;
        let claim = self.store.get("persistentvolumeclaims", NAMESPACE, &name)?;
        let is_gone = claim["metadata"]["deletionTimestamp"].is_string()
            || claim["status"]["phase"] == "Lost";
        (!is_gone).then(|| text(&claim["metadata"]["uid"]))
    }

    fn has_image(&self, pod: &Value) -> bool {
        let mut gone = self.gone_image.into_iter().chain([NO_IMAGE]);
        !gone.any(|gone| image(pod).starts_with(gone))
    }

    /// The exit code and message if a server crashes: on an invalid flag, an I/O error, or out of memory.
    fn crash_reason(&self, pod: &Value) -> Option<(u8, &'static str)> {
        let container = &pod["spec"]["containers"][0];
        let flags = container["args"].as_array().into_iter().flatten();
        let flags: Vec<_> = flags.filter_map(Value::as_str).collect();
        if flags.iter().any(|flag| flag.starts_with("--frobnicate")) {
            return Some((2, "flag provided but not defined: -frobnicate"));
        }
        if flags.contains(&"--compact-hash-check-time=0s") {
            let said = r#"{"msg":"failed to verify flags","error":"--compact-hash-check-time must be >0 (set to 0s)"}"#;
            return Some((1, said));
        }
        let bad = self.bad_disks.get(&claim_of(pod));
        if bad.is_some_and(|bad| bad.is_none() || bad.as_deref() == pod["metadata"]["uid"].as_str())
        {
            let said = r#"{"reason":"DiskFailed","message":"Input/output error","exitCode":70}"#;
            return Some((70, said));
        }
        let memory = text(&container["resources"]["limits"]["memory"]);
        let enough = if self.hungry {
            memory == "4Gi"
        } else {
            memory != "1Mi"
        };
        (!enough).then_some((137, ""))
    }

    /// Refreshes the mounted record and certificates: at the start, when the pod changes, and periodically.
    fn refresh(&mut self, pod: &Value, uid: &str) {
        let annotations = pod["metadata"]["annotations"].clone();
        let born = !self.lives.contains_key(uid);
        let tick = self.tick;
        let life = self.lives.entry(uid.to_owned()).or_default();
        if !born && life.refreshed.0 == annotations && tick < life.refreshed.1 + LAG {
            return;
        }
        life.refreshed = (annotations, tick);
        let version = text(&pod["metadata"]["annotations"][VERSION]);
        life.release = versions::etcd_version(RELEASES, &version).unwrap_or_default();
        let map = self.store.get("configmaps", NAMESPACE, &claim_of(pod));
        let said = map.and_then(|map| map["data"]["record.json"].as_str());
        let said = said.and_then(|said| serde_json::from_str(said).ok());
        let files = self.files_of(pod);
        let takes = schemes(pod);
        let quota = flag(pod, "quota-backend-bytes").and_then(|bytes| bytes.parse().ok());
        if let Some(life) = self.lives.get_mut(uid) {
            life.mounted = said;
            life.takes = takes;
            life.quota = quota.map_or(QUOTA, |bytes: u64| bytes >> 20);
            life.closed = pod["metadata"]["labels"][CLOSED].is_string();
            // If a source is deleted, the mounted files stay.
            if let Ok(files) = files {
                life.files = files;
            }
        }
    }

    /// Updates the status of pods.
    pub(super) fn update_pod_statuses(&mut self) {
        for pod in self
            .store
            .all("pods")
            .into_iter()
            .filter(|pod| !is_of_backups(pod))
        {
            let uid = text(&pod["metadata"]["uid"]);
            let name = text(&pod["metadata"]["name"]);
            let ended = pod["status"]["ended"].clone();
            if pod["metadata"]["deletionTimestamp"].is_string() {
                continue;
            }
            let life = self.lives.get(&uid).cloned();
            let ready = life
                .as_ref()
                .filter(|life| !life.cut)
                .and_then(|life| life.runs)
                .is_some_and(|(cluster, member)| {
                    self.leader(cluster).is_some()
                        && self.clusters[&cluster]
                            .voters()
                            .any(|voter| voter == member)
                });
            let detached = life.is_none() && self.detached.contains(&claim_of(&pod));
            // A pod that has not started has only the condition PodScheduled.
            let waits = life.is_none()
                && ended.is_null()
                && !self.is_stuck(&pod)
                && self.has_image(&pod)
                && !detached;
            let about = if waits { "PodScheduled" } else { "Ready" };
            let word = if ready { "True" } else { "False" };
            // Keep the transition time while the condition stays the same.
            let before = &pod["status"]["conditions"][0];
            let since = if before["type"] == about && before["status"] == word {
                before["lastTransitionTime"].clone()
            } else {
                json!(self.now().to_string())
            };
            let mut conditions =
                json!([{ "type": about, "status": word, "lastTransitionTime": since }]);
            if waits && node_of(&pod).is_empty() {
                conditions[0]["message"] = json!(self.unscheduled(&pod));
            }
            if detached && let Some(conditions) = conditions.as_array_mut() {
                let about = "PodReadyToStartContainers";
                conditions
                    .push(json!({ "type": about, "status": "False", "lastTransitionTime": since }));
            }
            let mut status = match (&life, ended.is_null()) {
                _ if self.is_stuck(&pod) => {
                    let mut last = pod["status"].clone();
                    last["conditions"] = conditions;
                    last
                }
                (None, true) if !self.has_image(&pod) => json!({
                    "phase": "Pending",
                    "conditions": conditions,
                    "containerStatuses": [{
                        "name": "cairn", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                        "state": { "waiting": {
                            "reason": "ImagePullBackOff",
                            "message": format!("Back-off pulling image {}", image(&pod)),
                        } },
                    }],
                }),
                (None, true) => json!({ "phase": "Pending", "conditions": conditions }),
                (Some(_), true) => json!({
                    "phase": "Running",
                    "podIP": uid,
                    "conditions": conditions,
                    "containerStatuses": [{
                        "name": "cairn", "image": "", "imageID": "", "ready": ready, "restartCount": 0,
                        "state": { "running": {} },
                    }],
                }),
                (_, false) => json!({
                    "phase": "Running",
                    "podIP": uid,
                    "conditions": conditions,
                    "containerStatuses": [{
                        "name": "cairn", "image": "", "imageID": "", "ready": false, "restartCount": 1,
                        "state": { "waiting": { "reason": "CrashLoopBackOff" } },
                        "lastState": { "terminated": ended },
                    }],
                }),
            };
            if !ended.is_null() {
                status["ended"] = ended;
            }
            self.store.set_status("pods", &name, status);
        }
    }

    pub(super) fn is_stuck(&self, pod: &Value) -> bool {
        self.nodes.is_down(&node_of(pod))
    }

    /// Partitions the pods of a node, which keep running, or heals the partition.
    pub fn cut_pods_of(&mut self, node: &str, cut: bool) {
        for pod in self.store.all("pods") {
            if node_of(&pod) == node
                && let Some(life) = self.lives.get_mut(&text(&pod["metadata"]["uid"]))
            {
                life.cut = cut;
            }
        }
    }

    /// The number of members that run behind a partition.
    pub fn count_partitioned(&self) -> usize {
        let cut = self.lives.values().filter(|life| life.cut);
        cut.filter(|life| life.runs.is_some()).count()
    }

    /// Stops the processes on a node.
    pub fn stop_pods_of(&mut self, node: &str) {
        for pod in self.store.all("pods") {
            if node_of(&pod) == node
                && let Some(life) = self.lives.get_mut(&text(&pod["metadata"]["uid"]))
            {
                life.runs = None;
            }
        }
    }
}

fn image(pod: &Value) -> String {
    text(&pod["spec"]["containers"][0]["image"])
}

/// The value of a flag of a pod's server.
pub(super) fn flag(pod: &Value, name: &str) -> Option<String> {
    let flags = pod["spec"]["containers"][0]["args"].as_array()?;
    let mut flags = flags.iter().filter_map(Value::as_str);
    let start = format!("--{name}=");
    flags.find_map(|flag| Some(flag.strip_prefix(&start)?.to_owned()))
}

/// The URL schemes that a pod's server listens on. They are the same for clients and peers.
fn schemes(pod: &Value) -> BTreeSet<String> {
    let schemes = |name: &str| -> BTreeSet<String> {
        let urls = flag(pod, name).unwrap_or_default();
        let urls = urls.split(',');
        urls.filter_map(|url| Some(url.split_once("://")?.0.to_owned()))
            .collect()
    };
    let both = ["listen-client-urls", "listen-peer-urls"].map(schemes);
    assert_eq!(both[0], both[1]);
    both[0].clone()
}
