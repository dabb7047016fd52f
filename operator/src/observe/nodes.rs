//! The nodes that members run on.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use kube::{Api, Client, ResourceExt};

use crate::Error;

use super::{Observed, read};

/// Label of a node with its zone.
const ZONE: &str = "topology.kubernetes.io/zone";

/// A node that a member runs on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSeen {
    /// Whether the Node object no longer exists.
    pub gone: bool,
    /// Whether its condition `Ready` is true.
    pub ready: bool,
    /// The last transition time of that condition.
    pub since: Option<Timestamp>,
    /// Whether it is cordoned, and so about to be drained.
    pub cordoned: bool,
    /// Its zone.
    pub zone: Option<String>,
}

/// Reads the relevant nodes. The leader's node may be about to be drained. Whether a member that is not ready can
/// return depends on its node. All members' nodes are read when a leadership transferee or a scale-in candidate must be
/// chosen.
pub(super) async fn read_relevant_nodes(client: &Client, to: &mut Observed) -> Result<(), Error> {
    if !to.settings.everywhere {
        return Ok(());
    }
    let mut all = Vec::new();
    let mut first = Vec::new();
    for (number, seen) in &to.members {
        let name = to.names.member(*number);
        let pod = seen.pod.as_ref();
        let reported = to.status.members.iter().find(|member| member.name == name);
        let stands = pod.and_then(|pod| pod.node.clone());
        let Some(node) = stands.or_else(|| reported?.node.clone()) else {
            continue;
        };
        let ready = pod.is_some_and(|pod| pod.ready && !pod.deleting);
        if !ready || to.status.leader.as_ref() == Some(&name) {
            first.push(node.clone());
        }
        all.push(node);
    }
    read_nodes(client, first, to).await?;
    let sets = to.members.values().filter(|seen| seen.set.is_some());
    let many = sets.count() > usize::try_from(to.spec.replicas).unwrap_or_default();
    if many || to.nodes.values().any(|node| node.cordoned) {
        read_nodes(client, all, to).await?;
    }
    Ok(())
}

async fn read_nodes(client: &Client, names: Vec<String>, to: &mut Observed) -> Result<(), Error> {
    for name in names {
        if to.nodes.contains_key(&name) {
            continue;
        }
        let api: Api<Node> = Api::all(client.clone());
        let found = read("read the Node", api.get_opt(&name)).await?;
        let seen = match found {
            Some(node) => NodeSeen {
                gone: false,
                ready: ready_condition(&node).is_some_and(|condition| condition.status == "True"),
                since: ready_condition(&node)
                    .and_then(|condition| condition.last_transition_time.as_ref())
                    .map(|time| time.0),
                cordoned: node
                    .spec
                    .as_ref()
                    .is_some_and(|spec| spec.unschedulable == Some(true)),
                zone: node.labels().get(ZONE).cloned(),
            },
            None => NodeSeen {
                gone: true,
                ..NodeSeen::default()
            },
        };
        to.nodes.insert(name, seen);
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
