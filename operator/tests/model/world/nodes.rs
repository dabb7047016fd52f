//! Nodes: scheduling, and what happens to pods when a node fails, is drained or is removed.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::model::world::{
    CLUSTER_SCOPED, NAMESPACE, World, backups::is_backup_pod, data_pvc_of, is_ready, pvcs_of,
    string_of,
};

/// The number of nodes. They are in three zones.
const NODE_COUNT: usize = 7;
/// Ticks after which pods on a NotReady node are deleted: five minutes.
const TOLERATION_TICKS: u64 = 60;

/// The state of nodes that is not in the Node objects.
#[derive(Clone, Debug, Default)]
pub struct Nodes {
    /// The tick at which each failed node went down.
    down_since_tick: BTreeMap<String, u64>,
    /// Whether volumes are local to nodes.
    has_local_volumes: bool,
    /// The node of each volume, by the UID of its PVC.
    volume_nodes: BTreeMap<String, String>,
    /// Whether the nodes have room only for the small pods of backups.
    pub are_full: bool,
    /// What the scheduler has to choose from, and since when.
    room: ((BTreeSet<String>, bool), String),
    /// The pods that served when their StatefulSets were scaled to zero.
    stopped_while_serving: BTreeSet<String>,
}

impl Nodes {
    pub fn is_down(&self, node: &str) -> bool {
        self.down_since_tick.contains_key(node)
    }
}

/// The fields with the required and the preferred anti-affinity terms.
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Whether `other` matches an anti-affinity term of `pod`. `terms_field` is [`REQUIRED`] or [`PREFERRED`].
fn has_anti_affinity(pod: &Value, other: &Value, terms_field: &str) -> bool {
    let mut selectors = pod["spec"]["affinity"]["podAntiAffinity"][terms_field]
        .as_array()
        .into_iter()
        .flatten()
        .map(|term| {
            let term = term.get("podAffinityTerm").unwrap_or(term);
            &term["labelSelector"]
        });
    let labels = &other["metadata"]["labels"];
    selectors.any(|selector| {
        let mut match_labels = selector["matchLabels"].as_object().into_iter().flatten();
        let mut expressions = selector["matchExpressions"]
            .as_array()
            .into_iter()
            .flatten();
        // The members' match expressions only use NotIn, so the model supports nothing else.
        match_labels.all(|(key, value)| labels[key] == *value)
            && expressions.all(|expression| {
                assert_eq!(expression["operator"], "NotIn");
                let values = expression["values"].as_array().unwrap();
                !values.contains(&labels[string_of(&expression["key"])])
            })
    })
}

/// Whether the pod's node affinity admits this node. The model knows one expression, which lists host names.
fn matches_node_affinity(pod: &Value, node: &str) -> bool {
    let term = &pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"][0];
    let names = term["matchExpressions"][0]["values"].as_array();
    names.is_none_or(|names| names.contains(&json!(node)))
}

/// The node that a pod is bound to.
pub fn node_of(pod: &Value) -> String {
    string_of(&pod["spec"]["nodeName"])
}

impl World {
    pub fn create_nodes(&mut self) {
        for node in 0..NODE_COUNT {
            let node = json!({
                "metadata": {
                    "name": format!("node-{node}"),
                    "labels": { "topology.kubernetes.io/zone": format!("zone-{}", node % 3) },
                },
                "spec": {},
                "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
            });
            self.store.create("nodes", CLUSTER_SCOPED, node);
        }
    }

    /// Makes each volume local to the node of its pod.
    pub fn use_local_volumes(&mut self) {
        self.nodes.has_local_volumes = true;
        for pod in self.store.list_objects("pods") {
            let pvc = self.store.pvc(&data_pvc_of(&pod));
            if let Some(pvc) = pvc {
                let uid = string_of(&pvc["metadata"]["uid"]);
                self.nodes.volume_nodes.insert(uid, node_of(&pod));
            }
        }
    }

    /// Schedules a pod. Returns `None` if its PVC is pending, its volume's node is unusable, or no node fits.
    pub fn schedule(&mut self, pod: &Value) -> Option<String> {
        if self.has_pending_pvc(pod) || self.absent_pvc(pod).is_some() {
            return None;
        }
        let pvcs = pvcs_of(pod).filter_map(|name| self.store.pvc(&name));
        let pvc_uids: Vec<String> = pvcs.map(|pvc| string_of(&pvc["metadata"]["uid"])).collect();
        let volume_node = pvc_uids
            .iter()
            .find_map(|uid| self.nodes.volume_nodes.get(uid))
            .cloned();
        let usable = self.usable_nodes(volume_node.as_ref());

        // Required anti-affinity excludes nodes. Of the others, take the one that violates the fewest preferred terms,
        // then the one with the fewest pods.
        let pods = self.store.list_objects("pods");
        let pods_on = |node: &str| {
            pods.iter()
                .filter(|other| node_of(other) == node)
                .cloned()
                .collect::<Vec<_>>()
        };
        let is_small = pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] == "50m";
        let node = usable
            .into_iter()
            .filter(|node| matches_node_affinity(pod, node))
            .filter(|_| is_small || !self.nodes.are_full)
            .filter(|node| {
                pods_on(node).into_iter().all(|other| {
                    !has_anti_affinity(pod, &other, REQUIRED)
                        && !has_anti_affinity(&other, pod, REQUIRED)
                })
            })
            .min_by_key(|node| {
                let others = pods_on(node);
                let conflicts = others.iter().map(|other| {
                    usize::from(has_anti_affinity(pod, other, PREFERRED))
                        + usize::from(has_anti_affinity(other, pod, PREFERRED))
                });
                (conflicts.sum::<usize>(), others.len())
            })?;

        if self.nodes.has_local_volumes {
            self.nodes
                .volume_nodes
                .extend(pvc_uids.into_iter().map(|uid| (uid, node.clone())));
        }
        Some(node)
    }

    /// Called for the pod of each StatefulSet that is scaled to zero.
    pub(super) fn note_stop(&mut self, name: &str) {
        let is_serving = self.store.pod(name).is_some_and(|pod| {
            is_ready(pod)
                && pod["metadata"]["deletionTimestamp"].is_null()
                && !self.nodes.is_down(&node_of(pod))
        });
        if is_serving {
            self.nodes.stopped_while_serving.insert(name.to_owned());
        }
    }

    /// Checks that no healthy member has stopped for a successor that cannot start. Nodes that change after the
    /// successor's PVC was created are not the operator's fault.
    pub(super) fn check_successors(&mut self) {
        let room = (self.usable_nodes(None), self.nodes.are_full);
        if self.nodes.room.0 != room {
            self.nodes.room = (room, self.store.now.clone());
        }
        self.nodes.stopped_while_serving.retain(|pod| {
            let set = self
                .store
                .get("statefulsets", NAMESPACE, pod.trim_end_matches("-0"));
            set.is_some_and(|set| set["spec"]["replicas"] == 0)
        });
        let stopped = &self.nodes.stopped_while_serving;
        if stopped.is_empty() || stopped.iter().any(|pod| self.store.pod(pod).is_some()) {
            return;
        }

        let stopped = format!("{stopped:?}");
        for pod in self.store.list_objects("pods") {
            let pvc = self.store.pvc(&data_pvc_of(&pod));
            let was_foreseeable = pvc.is_some_and(|pvc| {
                string_of(&pvc["metadata"]["creationTimestamp"]) > self.nodes.room.1
            });
            if !is_backup_pod(&pod) && node_of(&pod).is_empty() && was_foreseeable {
                let successor = &pod["metadata"]["name"];
                self.record_violation(format!(
                    "{stopped} stopped for {successor}, which no node takes"
                ));
            }
        }
    }

    /// A PVC of the pod that is missing or terminating, in a world that knows the truth.
    pub(super) fn absent_pvc(&self, pod: &Value) -> Option<String> {
        self.truth.as_ref()?;
        pvcs_of(pod).find(|name| {
            let pvc = self.store.pvc(name);
            pvc.is_none_or(|pvc| pvc["metadata"]["deletionTimestamp"].is_string())
        })
    }

    fn has_pending_pvc(&self, pod: &Value) -> bool {
        let pvc = |name: String| self.store.pvc(&name);
        pvcs_of(pod)
            .filter_map(pvc)
            .any(|pvc| pvc["status"]["phase"] == "Pending")
    }

    /// The schedulable nodes. A pod with a local volume can use only `volume_node`.
    fn usable_nodes(&self, volume_node: Option<&String>) -> BTreeSet<String> {
        self.store
            .list_objects("nodes")
            .into_iter()
            .filter(|node| node["spec"]["unschedulable"] != json!(true))
            .map(|node| string_of(&node["metadata"]["name"]))
            .filter(|node| !self.nodes.is_down(node))
            .filter(|node| volume_node.is_none_or(|volume_node| volume_node == node))
            .collect()
    }

    /// The scheduler's message for an unschedulable pod.
    pub fn scheduler_message(&self, pod: &Value) -> String {
        let pvc = self.store.pvc(&data_pvc_of(pod));
        if self.has_pending_pvc(pod) {
            return "pod has unbound immediate PersistentVolumeClaims.".to_owned();
        }
        if let Some(name) = self.absent_pvc(pod) {
            return format!("persistentvolumeclaim \"{name}\" not found.");
        }
        let pvc_uid = pvc.map(|pvc| string_of(&pvc["metadata"]["uid"]));
        let volume_node = pvc_uid.and_then(|uid| self.nodes.volume_nodes.get(&uid));
        match self.usable_nodes(volume_node).len() {
            0 => "no node has room.".to_owned(),
            count if self.nodes.are_full => format!("no node has room: {count} Insufficient cpu."),
            count => format!(
                "no node has room: {count} node(s) didn't match pod anti-affinity rules. preemption: no victims found."
            ),
        }
    }

    pub fn cordon_all(&mut self) {
        self.limit_schedulable_nodes(0);
    }

    /// Cordons all nodes except the first `count`.
    pub fn limit_schedulable_nodes(&mut self, count: usize) {
        for node in count..NODE_COUNT {
            self.cordon(&format!("node-{node}"));
        }
    }

    /// Whether members share a node.
    pub fn has_shared_node(&self) -> bool {
        let pods = self.store.list_objects("pods");
        let nodes: BTreeSet<String> = pods.iter().map(|pod| node_of(pod)).collect();
        nodes.len() < pods.len()
    }

    /// Schedules pending pods, and deletes pods whose node has been down too long.
    pub fn schedule_and_expel_pods(&mut self) {
        for pod in self.store.list_objects("pods") {
            let name = string_of(&pod["metadata"]["name"]);
            let node = node_of(&pod);
            let down_since = self.nodes.down_since_tick.get(&node).copied();
            if node.is_empty() {
                if let Some(node) = self.schedule(&pod) {
                    self.store.change("pods", NAMESPACE, &name, |pod| {
                        pod["spec"]["nodeName"] = json!(node);
                    });
                }
            } else if down_since.is_some_and(|down_since| self.tick > down_since + TOLERATION_TICKS)
            {
                self.delete_pod(&name);
            }
        }
    }

    fn set_node_ready_condition(&mut self, node: &str, status: &str) {
        let now = self.now().to_string();
        self.store.change("nodes", CLUSTER_SCOPED, node, |node| {
            let ready = &mut node["status"]["conditions"][0];
            ready["status"] = json!(status);
            ready["lastTransitionTime"] = json!(now);
        });
    }

    /// Powers off the node of a pod.
    pub fn fail_node_of(&mut self, pod: &str) {
        let node = self.node_of_pod(pod);
        self.nodes.down_since_tick.insert(node.clone(), self.tick);
        self.set_node_ready_condition(&node, "Unknown");
        self.stop_servers_on_node(&node);
    }

    /// Takes all cordoned nodes down, as a reboot after a drain does. They have no pods.
    pub fn power_off_cordoned_nodes(&mut self) {
        for node in self.store.list_objects("nodes") {
            if node["spec"]["unschedulable"] == json!(true) {
                let name = string_of(&node["metadata"]["name"]);
                self.nodes.down_since_tick.insert(name.clone(), self.tick);
                self.set_node_ready_condition(&name, "Unknown");
            }
        }
    }

    /// Partitions the node of a pod. Its pods keep running, and its kubelet sees no deletions.
    pub fn partition_node_of(&mut self, pod: &str) {
        let node = self.node_of_pod(pod);
        self.nodes.down_since_tick.insert(node.clone(), self.tick);
        self.set_node_ready_condition(&node, "Unknown");
        self.set_partitioned(&node, true);
    }

    /// Gives the node of a pod the out-of-service taint, so that Kubernetes removes its pods.
    pub fn put_node_out_of_service(&mut self, pod: &str) {
        let node = self.node_of_pod(pod);
        for pod in self.store.list_objects("pods") {
            if node_of(&pod) == node {
                let name = string_of(&pod["metadata"]["name"]);
                let key = ("pods".to_owned(), NAMESPACE.to_owned(), name);
                self.store.objects.remove(&key);
                self.processes.remove(&string_of(&pod["metadata"]["uid"]));
            }
        }
    }

    /// Restores power and network of all nodes. Their Terminating pods are removed.
    pub fn restore_nodes(&mut self) {
        for node in std::mem::take(&mut self.nodes.down_since_tick).into_keys() {
            self.set_node_ready_condition(&node, "True");
            self.set_partitioned(&node, false);
            for pod in self.store.list_objects("pods") {
                if node_of(&pod) == node && pod["metadata"]["deletionTimestamp"].is_string() {
                    self.delete_pod(&string_of(&pod["metadata"]["name"]));
                }
            }
        }
    }

    /// Deletes the node of a pod permanently, with its pods.
    pub fn delete_node_of(&mut self, pod: &str) {
        let node = self.node_of_pod(pod);
        self.nodes.down_since_tick.remove(&node);
        let key = ("nodes".to_owned(), CLUSTER_SCOPED.to_owned(), node.clone());
        self.store.objects.remove(&key);
        for pod in self.store.list_objects("pods") {
            if node_of(&pod) == node {
                self.delete_pod(&string_of(&pod["metadata"]["name"]));
            }
        }
    }

    pub fn cordon(&mut self, node: &str) {
        let is_unschedulable = true;
        self.set_unschedulable(node, is_unschedulable);
    }

    pub fn uncordon(&mut self, node: &str) {
        let is_unschedulable = false;
        self.set_unschedulable(node, is_unschedulable);
    }

    fn set_unschedulable(&mut self, node: &str, is_unschedulable: bool) {
        self.store.change("nodes", CLUSTER_SCOPED, node, |node| {
            node["spec"]["unschedulable"] = json!(is_unschedulable);
        });
    }

    pub fn cordon_node_of(&mut self, pod: &str) {
        let node = self.node_of_pod(pod);
        self.cordon(&node);
    }

    pub fn uncordon_all(&mut self) {
        for node in self.store.list_objects("nodes") {
            self.uncordon(&string_of(&node["metadata"]["name"]));
        }
    }

    fn node_of_pod(&self, pod: &str) -> String {
        let pod = self.store.pod(pod);
        pod.map(|pod| node_of(pod)).unwrap_or_default()
    }

    /// Evicts a pod as `kubectl drain` does. Returns false if the PodDisruptionBudget refuses.
    pub fn try_evict(&mut self, pod: &str) -> bool {
        let empty_body = Value::Null;
        let (status_code, _) = self.evict(pod, &empty_body);
        status_code < 300
    }
}
