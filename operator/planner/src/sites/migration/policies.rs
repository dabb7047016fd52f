//! Which clients may call the source, according to the NetworkPolicies of its namespace.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::{
        core::v1::PodSpec,
        networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort},
    },
    apimachinery::pkg::{apis::meta::v1::LabelSelector, util::intstr::IntOrString},
};
use kube::core::{Selector, SelectorExt};

/// Whether a selector matches an object with these labels.
pub fn selects(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    Selector::try_from(selector.clone()).is_ok_and(|selector| selector.matches(labels))
}

/// The peers that may connect to a port of a pod with these labels; `None` if all may.
pub fn allowed_peers(
    policies: &[NetworkPolicy],
    labels: &BTreeMap<String, String>,
    pod: &PodSpec,
    port: i32,
) -> Option<Vec<NetworkPolicyPeer>> {
    let mut allowed: Option<Vec<NetworkPolicyPeer>> = None;
    for spec in policies.iter().filter_map(|policy| policy.spec.clone()) {
        let limits_ingress = spec
            .policy_types
            .is_none_or(|types| types.iter().any(|kind| kind == "Ingress"));
        if !limits_ingress || !selects(&spec.pod_selector.unwrap_or_default(), labels) {
            continue;
        }

        let allowed = allowed.get_or_insert_default();
        for rule in spec.ingress.into_iter().flatten() {
            let ports = rule.ports.unwrap_or_default();
            if ports.is_empty() || ports.iter().any(|rule| covers_port(rule, pod, port)) {
                // A rule without peers admits all.
                allowed.extend(rule.from.filter(|peers| !peers.is_empty())?);
            }
        }
    }
    allowed
}

fn covers_port(rule: &NetworkPolicyPort, pod: &PodSpec, number: i32) -> bool {
    let mut ports = pod
        .containers
        .iter()
        .flat_map(|container| container.ports.iter().flatten());
    rule.protocol
        .as_ref()
        .is_none_or(|protocol| protocol == "TCP")
        && match &rule.port {
            None => true,
            Some(IntOrString::Int(first)) => {
                (*first..=rule.end_port.unwrap_or(*first)).contains(&number)
            }
            Some(IntOrString::String(name)) => {
                ports.any(|port| port.name.as_ref() == Some(name) && port.container_port == number)
            }
        }
}
