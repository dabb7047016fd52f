//! Nodes: scheduling, and what happens to pods when a node fails, is drained or is removed.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::model::world::{NAMESPACE, World, claim_of, claims_of, text};

/// The number of nodes. They are in three zones.
const NODES: usize = 7;
/// Ticks after which pods on a NotReady node are deleted: five minutes.
const PATIENCE: u64 = 60;

/// The state of nodes that is not in the Node objects.
#[derive(Clone, Debug, Default)]
pub struct Nodes {
    /// The tick at which each failed node went down.
    down: BTreeMap<String, u64>,
    /// Whether volumes are local to nodes.
    local_disks: bool,
    /// The node of each volume, by the UID of its PVC.
    disks: BTreeMap<String, String>,
}

impl Nodes {
    pub fn is_down(&self, node: &str) -> bool {
        self.down.contains_key(node)
    }
}

/// The required and the preferred anti-affinity terms.
const AFFINITIES: [&str; 2] = [
    "requiredDuringSchedulingIgnoredDuringExecution",
    "preferredDuringSchedulingIgnoredDuringExecution",
];

/// Whether one of these anti-affinity terms of `pod` matches `other`.
fn avoids(pod: &Value, other: &Value, terms: &str) -> bool {
    let terms = pod["spec"]["affinity"]["podAntiAffinity"][terms].as_array();
    let mut selectors = terms.into_iter().flatten().map(|term| {
        let term = term.get("podAffinityTerm").unwrap_or(term);
        &term["labelSelector"]
    });
    let labels = &other["metadata"]["labels"];
    selectors.any(|selector| {
        let mut wanted = selector["matchLabels"].as_object().into_iter().flatten();
        let mut more = selector["matchExpressions"]
            .as_array()
            .into_iter()
            .flatten();
        wanted.all(|(key, value)| labels[key] == *value)
            && more.all(|rule| {
                assert_eq!(rule["operator"], "NotIn");
                let values = rule["values"].as_array().unwrap();
                !values.contains(&labels[text(&rule["key"])])
            })
    })
}

/// The node that a pod is bound to.
pub fn node_of(pod: &Value) -> String {
    text(&pod["spec"]["nodeName"])
}

impl World {
    pub fn make_nodes(&mut self) {
        for node in 0..NODES {
            let node = json!({
                "metadata": {
                    "name": format!("node-{node}"),
                    "labels": { "topology.kubernetes.io/zone": format!("zone-{}", node % 3) },
                },
                "spec": {},
                "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
            });
            self.store.create("nodes", "", node);
        }
    }

    /// Makes each volume local to the node of its pod.
    pub fn keep_disks_on_nodes(&mut self) {
        self.nodes.local_disks = true;
        for pod in self.store.all("pods") {
            let claim = self
                .store
                .get("persistentvolumeclaims", NAMESPACE, &claim_of(&pod));
            if let Some(claim) = claim {
                let uid = text(&claim["metadata"]["uid"]);
                self.nodes.disks.insert(uid, node_of(&pod));
            }
        }
    }

    /// Schedules a pod. Returns `None` if its PVC is pending, its volume's node is unusable, or no node fits.
    pub fn schedule(&mut self, pod: &Value) -> Option<String> {
        let claim = self
            .store
            .get("persistentvolumeclaims", NAMESPACE, &claim_of(pod));
        if self.has_pending_claim(pod) {
            return None;
        }
        let claim = claim.map(|claim| text(&claim["metadata"]["uid"]));
        let pinned = claim.as_ref().and_then(|claim| self.nodes.disks.get(claim));
        let pinned = pinned.cloned();
        let usable = self.usable(pinned.as_ref());
        let pods = self.store.all("pods");
        let on = |node: &str| {
            let there = pods.iter().filter(|other| node_of(other) == node);
            there.cloned().collect::<Vec<_>>()
        };
        let (required, preferred) = (AFFINITIES[0], AFFINITIES[1]);
        let free = usable.into_iter().filter(|node| {
            let mut others = on(node).into_iter();
            others.all(|other| !avoids(pod, &other, required) && !avoids(&other, pod, required))
        });
        let node = free.min_by_key(|node| {
            let others = on(node);
            let each = others.iter().map(|other| {
                usize::from(avoids(pod, other, preferred))
                    + usize::from(avoids(other, pod, preferred))
            });
            (each.sum::<usize>(), others.len())
        })?;
        if self.nodes.local_disks {
            self.nodes.disks.insert(claim?, node.clone());
        }
        Some(node)
    }

    fn has_pending_claim(&self, pod: &Value) -> bool {
        let claim = |name: String| self.store.get("persistentvolumeclaims", NAMESPACE, &name);
        let mut claims = claims_of(pod).filter_map(claim);
        claims.any(|claim| claim["status"]["phase"] == "Pending")
    }

    /// The schedulable nodes. A pod with a local volume can use only the node `pinned`.
    fn usable(&self, pinned: Option<&String>) -> BTreeSet<String> {
        let all = self.store.all("nodes").into_iter();
        let usable = all.filter(|node| node["spec"]["unschedulable"] != json!(true));
        usable
            .map(|node| text(&node["metadata"]["name"]))
            .filter(|node| !self.nodes.is_down(node))
            .filter(|node| pinned.is_none_or(|pinned| pinned == node))
            .collect()
    }

    /// The scheduler's message for an unschedulable pod.
    pub fn unscheduled(&self, pod: &Value) -> String {
        let claim = self
            .store
            .get("persistentvolumeclaims", NAMESPACE, &claim_of(pod));
        if self.has_pending_claim(pod) {
            return "pod has unbound immediate PersistentVolumeClaims.".to_owned();
        }
        let claim = claim.map(|claim| text(&claim["metadata"]["uid"]));
        let pinned = claim.and_then(|claim| self.nodes.disks.get(&claim));
        match self.usable(pinned).len() {
            0 => "no node has room.".to_owned(),
            count => format!(
                "no node has room: {count} node(s) didn't match pod anti-affinity rules. preemption: no victims found."
            ),
        }
    }

    /// Cordons all nodes except the first `count`.
    pub fn keep_nodes(&mut self, count: usize) {
        for node in count..NODES {
            self.cordon(&format!("node-{node}"), true);
        }
    }

    /// Whether members share a node.
    pub fn is_crowded(&self) -> bool {
        let pods = self.store.all("pods");
        let nodes: BTreeSet<String> = pods.iter().map(|pod| node_of(pod)).collect();
        nodes.len() < pods.len()
    }

    /// Schedules pending pods, and deletes pods whose node has been down too long.
    pub fn update_nodes(&mut self) {
        for pod in self.store.all("pods") {
            let name = text(&pod["metadata"]["name"]);
            let node = node_of(&pod);
            let since = self.nodes.down.get(&node).copied();
            if node.is_empty() {
                if let Some(node) = self.schedule(&pod) {
                    self.store.change("pods", NAMESPACE, &name, |pod| {
                        pod["spec"]["nodeName"] = json!(node);
                    });
                }
            } else if since.is_some_and(|since| self.tick > since + PATIENCE) {
                self.delete_pod(&name);
            }
        }
    }

    fn set_ready(&mut self, node: &str, word: &str) {
        let now = self.now().to_string();
        self.store.change("nodes", "", node, |node| {
            let ready = &mut node["status"]["conditions"][0];
            ready["status"] = json!(word);
            ready["lastTransitionTime"] = json!(now);
        });
    }

    /// Powers off the node of a pod.
    pub fn fail_node(&mut self, pod: &str) {
        let node = self.node(pod);
        self.nodes.down.insert(node.clone(), self.tick);
        self.set_ready(&node, "Unknown");
        self.stop_pods_of(&node);
    }

    /// Takes all cordoned nodes down, as a reboot after a drain does. They have no pods.
    pub fn restart_cordoned(&mut self) {
        for node in self.store.all("nodes") {
            if node["spec"]["unschedulable"] == json!(true) {
                let name = text(&node["metadata"]["name"]);
                self.nodes.down.insert(name.clone(), self.tick);
                self.set_ready(&name, "Unknown");
            }
        }
    }

    /// Partitions the node of a pod. Its pods keep running, and its kubelet sees no deletions.
    pub fn cut_node(&mut self, pod: &str) {
        let node = self.node(pod);
        self.nodes.down.insert(node.clone(), self.tick);
        self.set_ready(&node, "Unknown");
        self.cut_pods_of(&node, true);
    }

    /// Gives the node of a pod the out-of-service taint, so that Kubernetes removes its pods.
    pub fn put_out_of_service(&mut self, pod: &str) {
        let node = self.node(pod);
        for pod in self.store.all("pods") {
            if node_of(&pod) == node {
                let name = text(&pod["metadata"]["name"]);
                let key = ("pods".to_owned(), NAMESPACE.to_owned(), name);
                self.store.objects.remove(&key);
                self.lives.remove(&text(&pod["metadata"]["uid"]));
            }
        }
    }

    /// Restores power and network of all nodes. Their Terminating pods are removed.
    pub fn return_nodes(&mut self) {
        for node in std::mem::take(&mut self.nodes.down).into_keys() {
            self.set_ready(&node, "True");
            self.cut_pods_of(&node, false);
            for pod in self.store.all("pods") {
                if node_of(&pod) == node && pod["metadata"]["deletionTimestamp"].is_string() {
                    self.delete_pod(&text(&pod["metadata"]["name"]));
                }
            }
        }
    }

    /// Deletes the node of a pod permanently, with its pods.
    pub fn lose_node(&mut self, pod: &str) {
        let node = self.node(pod);
        self.nodes.down.remove(&node);
        let key = ("nodes".to_owned(), String::new(), node.clone());
        self.store.objects.remove(&key);
        for pod in self.store.all("pods") {
            if node_of(&pod) == node {
                self.delete_pod(&text(&pod["metadata"]["name"]));
            }
        }
    }

    pub fn cordon(&mut self, node: &str, cordoned: bool) {
        self.store.change("nodes", "", node, |node| {
            node["spec"]["unschedulable"] = json!(cordoned);
        });
    }

    pub fn cordon_node_of(&mut self, pod: &str) {
        let node = self.node(pod);
        self.cordon(&node, true);
    }

    pub fn uncordon_all(&mut self) {
        for node in self.store.all("nodes") {
            self.cordon(&text(&node["metadata"]["name"]), false);
        }
    }

    fn node(&self, pod: &str) -> String {
        let pod = self.store.get("pods", NAMESPACE, pod);
        pod.map(|pod| node_of(pod)).unwrap_or_default()
    }

    /// Evicts a pod as `kubectl drain` does. Returns false if the PodDisruptionBudget refuses.
    pub fn drain(&mut self, pod: &str) -> bool {
        self.evict(pod, &Value::Null).0 < 300
    }
}
