//! The kubelets: they start pods, show them their files now and then, and tell of them.

use std::collections::BTreeSet;

use operator::{names::VERSION, versions};
use serde_json::{Value, json};

use crate::model::{RELEASES, nodes::node_of, space::QUOTA};

use super::{CLOSED, NAMESPACE, NO_IMAGE, World, backups::is_of_backups, claim_of, text};

/// Ticks after which a kubelet shows a pod its record anew without being told.
const LAG: u64 = 12;
/// Ticks for which a pod is there after it was told to end.
const GRACE: u64 = 1;

impl World {
    /// Pods that are to end are there for a while: their servers stop at once.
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
                || self.detached.contains(&claim_of(&pod));
            if !self.lives.contains_key(&uid) && gone {
                continue;
            }
            if pod["metadata"]["deletionTimestamp"].is_string() {
                continue;
            }
            if let Some((code, words)) = self.breaks(&pod) {
                self.lives.remove(&uid);
                self.store
                    .change("pods", NAMESPACE, &text(&pod["metadata"]["name"]), |pod| {
                        let reason = if code == 137 { "OOMKilled" } else { "Error" };
                        pod["status"]["ended"] =
                            json!({ "exitCode": code, "reason": reason, "message": words });
                    });
                continue;
            }
            // Its image and its mounts have to be there.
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

    fn has_image(&self, pod: &Value) -> bool {
        let mut gone = self.gone_image.into_iter().chain([NO_IMAGE]);
        !gone.any(|gone| image(pod).starts_with(gone))
    }

    /// Whether a server ends as it is made: for a flag that it does not take, or for want of memory.
    fn breaks(&self, pod: &Value) -> Option<(u8, &'static str)> {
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

    /// The kubelet shows record and certificates at the start, when the pod changes, and now and then.
    fn refresh(&mut self, pod: &Value, uid: &str) {
        let told = pod["metadata"]["annotations"].clone();
        let born = !self.lives.contains_key(uid);
        let tick = self.tick;
        let life = self.lives.entry(uid.to_owned()).or_default();
        if !born && life.refreshed.0 == told && tick < life.refreshed.1 + LAG {
            return;
        }
        life.refreshed = (told, tick);
        let version = text(&pod["metadata"]["annotations"][VERSION]);
        life.release = versions::etcd(RELEASES, &version).unwrap_or_default();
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
            // What is gone stays mounted as it was.
            if let Ok(files) = files {
                life.files = files;
            }
        }
    }

    /// What Kubernetes tells of pods.
    pub(super) fn show_pods(&mut self) {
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
            // Of one that nobody has started Kubernetes says nothing else.
            let waits = life.is_none()
                && ended.is_null()
                && !self.is_stuck(&pod)
                && self.has_image(&pod)
                && !detached;
            let about = if waits { "PodScheduled" } else { "Ready" };
            let word = if ready { "True" } else { "False" };
            // Since when it is so.
            let before = &pod["status"]["conditions"][0];
            let since = if before["type"] == about && before["status"] == word {
                before["lastTransitionTime"].clone()
            } else {
                json!(self.now().to_string())
            };
            let mut told = json!([{ "type": about, "status": word, "lastTransitionTime": since }]);
            if waits && node_of(&pod).is_empty() {
                told[0]["message"] = json!(self.unscheduled(&pod));
            }
            if detached && let Some(told) = told.as_array_mut() {
                let about = "PodReadyToStartContainers";
                told.push(json!({ "type": about, "status": "False", "lastTransitionTime": since }));
            }
            let mut status = match (&life, ended.is_null()) {
                _ if self.is_stuck(&pod) => {
                    let mut last = pod["status"].clone();
                    last["conditions"] = told;
                    last
                }
                (None, true) if !self.has_image(&pod) => json!({
                    "phase": "Pending",
                    "conditions": told,
                    "containerStatuses": [{
                        "name": "cairn", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                        "state": { "waiting": {
                            "reason": "ImagePullBackOff",
                            "message": format!("Back-off pulling image {}", image(&pod)),
                        } },
                    }],
                }),
                (None, true) => json!({ "phase": "Pending", "conditions": told }),
                (Some(_), true) => json!({
                    "phase": "Running",
                    "podIP": uid,
                    "conditions": told,
                    "containerStatuses": [{
                        "name": "cairn", "image": "", "imageID": "", "ready": ready, "restartCount": 0,
                        "state": { "running": {} },
                    }],
                }),
                (_, false) => json!({
                    "phase": "Running",
                    "podIP": uid,
                    "conditions": told,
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
            self.store.tell("pods", &name, status);
        }
    }

    pub(super) fn is_stuck(&self, pod: &Value) -> bool {
        self.nodes.is_down(&node_of(pod))
    }

    /// The processes of a node run on, and nobody here reaches them any more; or they are back.
    pub fn cut_pods_of(&mut self, node: &str, cut: bool) {
        for pod in self.store.all("pods") {
            if node_of(&pod) == node
                && let Some(life) = self.lives.get_mut(&text(&pod["metadata"]["uid"]))
            {
                life.cut = cut;
            }
        }
    }

    /// How many members run beyond the cut.
    pub fn beyond(&self) -> usize {
        let cut = self.lives.values().filter(|life| life.cut);
        cut.filter(|life| life.runs.is_some()).count()
    }

    /// The processes of a node end.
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

/// The schemes by which a pod's server is reached: the same for clients and members.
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
