//! The nodes that members run on.

use k8s_openapi::api::core::v1::{Node, NodeCondition, NodeSpec};
use kube::{Api, Client, ResourceExt};
use planner::observed::{Observed, ObservedNode};

use super::read;
use crate::Error;

/// Label of a node with its zone.
const ZONE: &str = "topology.kubernetes.io/zone";
/// The taints with which the Cluster Autoscaler and Karpenter, also before its version 1, begin a drain.
const DRAIN_TAINTS: [&str; 3] = [
    "ToBeDeletedByClusterAutoscaler",
    "karpenter.sh/disrupted",
    "karpenter.sh/disruption",
];

/// Reads only the nodes that the planner needs:
/// - the leader's node, which may be about to be drained;
/// - the node of each member that is not ready, which decides whether the member can return;
/// - a node whose zone the status lacks;
/// - all members' nodes, when a leadership transferee or a scale-in candidate must be chosen.
pub(super) async fn read_relevant_nodes(
    client: &Client,
    observed: &mut Observed,
) -> Result<(), Error> {
    // An operator that is limited to namespaces has no permission to read nodes.
    if !observed.settings.watches_all_namespaces {
        return Ok(());
    }
    let mut all_nodes = Vec::new();
    let mut needed_nodes = Vec::new();
    for (number, observed_member) in &observed.members {
        let name = observed.names.member(*number);
        let pod = observed_member.pod.as_ref();
        let member_status = observed
            .status
            .members
            .iter()
            .find(|member| member.name == name);
        // For a member without a scheduled pod, use the last node that the status recorded.
        let current_node = pod.and_then(|pod| pod.node.clone());
        let Some(node) = current_node.or_else(|| member_status?.node.clone()) else {
            continue;
        };
        let ready = pod.is_some_and(|pod| pod.ready && !pod.deleting);
        let has_zone = member_status
            .is_some_and(|member| member.zone.is_some() && member.node.as_ref() == Some(&node));
        if !ready || !has_zone || observed.status.leader.as_ref() == Some(&name) {
            needed_nodes.push(node.clone());
        }
        all_nodes.push(node);
    }

    read_nodes(client, needed_nodes, observed).await?;
    let members_with_stateful_set = observed
        .members
        .values()
        .filter(|member| member.stateful_set.is_some());
    let is_scaling_in = members_with_stateful_set.count()
        > usize::try_from(observed.spec.replicas).unwrap_or_default();
    // A cordon may require a leadership transfer, and the choice of the transferee depends on all members' nodes.
    // If one node has got another zone, the others may have too.
    let is_relabelled = observed.status.members.iter().any(|member| {
        let node = member
            .node
            .as_ref()
            .and_then(|node| observed.nodes.get(node));
        let zones = member.zone.as_deref().zip(node.filter(|node| !node.gone));
        zones.is_some_and(|(known, node)| known != node.zone.as_deref().unwrap_or_default())
    });
    if is_scaling_in || is_relabelled || observed.nodes.values().any(|node| node.cordoned) {
        read_nodes(client, all_nodes, observed).await?;
    }
    Ok(())
}

/// Reads the nodes with these names into `observed.nodes`, except those that are already there.
async fn read_nodes(
    client: &Client,
    names: Vec<String>,
    observed: &mut Observed,
) -> Result<(), Error> {
    for name in names {
        if observed.nodes.contains_key(&name) {
            continue;
        }
        let api: Api<Node> = Api::all(client.clone());
        let found = read("read the Node", api.get_opt(&name)).await?;
        let observed_node = match found {
            Some(node) => ObservedNode {
                gone: false,
                ready: ready_condition(&node).is_some_and(|condition| condition.status == "True"),
                since: ready_condition(&node)
                    .and_then(|condition| condition.last_transition_time.as_ref())
                    .map(|time| time.0),
                cordoned: node.spec.as_ref().is_some_and(is_drained),
                zone: node.labels().get(ZONE).cloned(),
            },
            None => ObservedNode {
                gone: true,
                ..ObservedNode::default()
            },
        };
        observed.nodes.insert(name, observed_node);
    }
    Ok(())
}

/// The node's condition `Ready`.
fn ready_condition(node: &Node) -> Option<&NodeCondition> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    conditions
        .iter()
        .find(|condition| condition.type_ == "Ready")
}

fn is_drained(node: &NodeSpec) -> bool {
    let mut taints = node.taints.iter().flatten();
    node.unschedulable == Some(true)
        || taints.any(|taint| DRAIN_TAINTS.contains(&taint.key.as_str()))
}
