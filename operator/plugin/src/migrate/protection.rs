//! What keeps the source's pods running and closed to strangers, as fields of the EtcdCluster that replaces them.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::{
        core::v1::{Container, PodSpec},
        networking::v1::NetworkPolicy,
    },
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use planner::{
    names::{CLUSTER, COMPONENT, MEMBER_COMPONENT},
    sites::migration::policies::{allowed_peers, selects},
};
use serde_json::{Value, json};

/// The pods of the source.
pub struct Pods<'a> {
    pub spec: &'a PodSpec,
    pub container: &'a Container,
    pub labels: BTreeMap<String, String>,
    pub client_port: i32,
    /// The name of the EtcdCluster that replaces them.
    pub successor: &'a str,
}

impl Pods<'_> {
    /// `spec.pod`. Selectors of the old pods become those of the members.
    pub fn settings(&self) -> Value {
        let mut affinity = self.spec.affinity.clone();
        let mut spread = self.spec.topology_spread_constraints.clone();
        let anti_affinity = affinity
            .iter_mut()
            .flat_map(|affinity| &mut affinity.pod_anti_affinity);
        let terms = anti_affinity.flat_map(|rules| {
            let required = rules
                .required_during_scheduling_ignored_during_execution
                .iter_mut()
                .flatten();
            let preferred = rules
                .preferred_during_scheduling_ignored_during_execution
                .iter_mut()
                .flatten();
            required.chain(preferred.map(|weighted| &mut weighted.pod_affinity_term))
        });
        let selectors = terms
            .map(|term| (&mut term.label_selector, &mut term.match_label_keys))
            .chain(
                spread
                    .iter_mut()
                    .flatten()
                    .map(|rule| (&mut rule.label_selector, &mut rule.match_label_keys)),
            );
        for (selector, label_keys) in selectors {
            if selector
                .as_ref()
                .is_some_and(|selector| self.are_selected_by(selector))
            {
                // Each member has a StatefulSet of its own, so keys such as that of the revision would match no other.
                (*selector, *label_keys) = (Some(self.members()), None);
            }
        }

        let fields = [
            ("affinity", json!(affinity)),
            ("nodeSelector", json!(self.spec.node_selector)),
            ("priorityClassName", json!(self.spec.priority_class_name)),
            ("resources", json!(self.container.resources)),
            ("tolerations", json!(self.spec.tolerations)),
            ("topologySpreadConstraints", json!(spread)),
        ];
        fields
            .into_iter()
            .filter(|(_, value)| !value.is_null() && *value != json!({}))
            .collect()
    }

    /// `spec.networkPolicy.clientFrom`; `None` if the policies let every pod reach the source.
    pub fn allowed_clients(
        &self,
        policies: &[NetworkPolicy],
        notes: &mut Vec<String>,
    ) -> Option<Value> {
        for policy in policies {
            let (name, spec) = (
                policy.metadata.name.as_deref().unwrap_or_default(),
                policy.spec.clone().unwrap_or_default(),
            );
            let targets = spec
                .egress
                .iter()
                .flatten()
                .flat_map(|rule| rule.to.iter().flatten());
            if targets
                .flat_map(|peer| &peer.pod_selector)
                .any(|target| *target != LabelSelector::default() && self.are_selected_by(target))
            {
                notes.push(format!(
                    "the NetworkPolicy {name} lets clients call the old pods by their labels: \
                     add the label {CLUSTER}={} before the cut-over",
                    self.successor
                ));
            }
        }

        let clients = allowed_peers(policies, &self.labels, self.spec, self.client_port)?;
        notes.push(format!(
            "spec.networkPolicy admits the same clients as the source does. \
             Let pods with the label {CLUSTER}={} reach the source",
            self.successor
        ));
        // An empty list would admit all.
        if clients.is_empty() {
            return Some(json!([{ "podSelector": self.members() }]));
        }
        Some(json!(clients))
    }

    fn are_selected_by(&self, selector: &LabelSelector) -> bool {
        selects(selector, &self.labels)
    }

    fn members(&self) -> LabelSelector {
        let labels = [(CLUSTER, self.successor), (COMPONENT, MEMBER_COMPONENT)];
        LabelSelector {
            match_labels: Some(
                labels
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
            ),
            match_expressions: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    fn pods(spec: &PodSpec) -> Pods<'_> {
        Pods {
            spec,
            container: &spec.containers[0],
            labels: [("app".to_owned(), "etcd".to_owned())].into(),
            client_port: 2379,
            successor: "db",
        }
    }

    fn selector(app: &str) -> Value {
        json!({ "matchLabels": { "app": app } })
    }

    #[test]
    fn members_avoid_each_other_and_not_the_source() {
        let affinity = |own: Value| {
            let terms = [own, selector("other")]
                .map(|pods| json!({ "topologyKey": "zone", "labelSelector": pods }));
            json!({ "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": terms } })
        };
        let containers = json!([{ "name": "etcd", "resources": {} }]);
        let spec = json!({ "containers": containers, "affinity": affinity(selector("etcd")), "priorityClassName": "high" });
        let spec = from_value(spec).unwrap();
        let expected = affinity(json!(pods(&spec).members()));
        assert_eq!(
            pods(&spec).settings(),
            json!({ "affinity": expected, "priorityClassName": "high" })
        );
    }

    #[test]
    fn only_rules_for_the_client_port_admit_clients() {
        let ports = json!([{ "name": "client", "containerPort": 2379 }]);
        let spec =
            from_value(json!({ "containers": [{ "name": "etcd", "ports": ports }] })).unwrap();
        let shop = json!([{ "podSelector": selector("shop") }]);
        let only_members = json!([{ "podSelector": pods(&spec).members() }]);
        for (app, rules, expected) in [
            ("other", json!([]), None),
            ("etcd", json!([]), Some(&only_members)),
            (
                "etcd",
                json!([{ "ports": [{ "port": 2380 }] }, { "from": shop }]),
                Some(&shop),
            ),
            (
                "etcd",
                json!([{ "ports": [{ "port": "client" }], "from": shop }]),
                Some(&shop),
            ),
            (
                "etcd",
                json!([{ "ports": [{ "port": 2000, "endPort": 3000 }] }, { "from": shop }]),
                None,
            ),
        ] {
            let policy = json!({ "spec": { "podSelector": selector(app), "ingress": rules } });
            let allowed =
                pods(&spec).allowed_clients(&[from_value(policy).unwrap()], &mut Vec::new());
            assert_eq!(allowed.as_ref(), expected, "{rules}");
        }
    }
}
