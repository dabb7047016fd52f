//! Watches for cordoned nodes, so that leadership is transferred before a drain evicts the leader.

use std::collections::BTreeSet;

use futures::{Stream, StreamExt, future::ready};
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api, Client, ResourceExt,
    runtime::{
        WatchStreamExt,
        watcher::{self, Event},
    },
};

/// Yields an item for each newly cordoned node. Only cordoned nodes are watched, because all nodes update their status
/// constantly.
pub fn watch_cordons(client: Client) -> impl Stream<Item = ()> + Send + 'static {
    let cordoned = watcher::Config::default().fields("spec.unschedulable=true");
    let events = watcher::watcher(Api::<Node>::all(client), cordoned).default_backoff();
    let mut cordoned_nodes = BTreeSet::new();
    events.filter_map(move |event| {
        let is_new_cordon = event.is_ok_and(|event| record_new_cordon(&mut cordoned_nodes, event));
        ready(is_new_cordon.then_some(()))
    })
}

/// Updates the set of cordoned nodes from an event, and returns whether the event added a node.
fn record_new_cordon(cordoned_nodes: &mut BTreeSet<String>, event: Event<Node>) -> bool {
    match event {
        Event::Apply(node) | Event::InitApply(node) => cordoned_nodes.insert(node.name_any()),
        Event::Delete(node) => {
            cordoned_nodes.remove(&node.name_any());
            false
        }
        Event::Init | Event::InitDone => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cordon_counts_once() {
        // The watch selects only cordoned nodes, so every node that it reports counts as cordoned.
        let mut cordoned_nodes = BTreeSet::new();
        let node = || {
            let mut node = Node::default();
            node.metadata.name = Some("a".into());
            node
        };
        assert!(!record_new_cordon(&mut cordoned_nodes, Event::Init));
        assert!(record_new_cordon(
            &mut cordoned_nodes,
            Event::InitApply(node())
        ));
        // The kubelet keeps updating the node's status.
        assert!(!record_new_cordon(
            &mut cordoned_nodes,
            Event::Apply(node())
        ));
        // An uncordoned node leaves the watch, which reports a deletion. Its next cordon counts again.
        assert!(!record_new_cordon(
            &mut cordoned_nodes,
            Event::Delete(node())
        ));
        assert!(record_new_cordon(&mut cordoned_nodes, Event::Apply(node())));
    }
}
