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
        let new = event.is_ok_and(|event| is_new(&mut cordoned_nodes, event));
        ready(new.then_some(()))
    })
}

/// Whether an event is the first one for a cordoned node.
fn is_new(cordoned_nodes: &mut BTreeSet<String>, event: Event<Node>) -> bool {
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
        let mut cordoned_nodes = BTreeSet::new();
        let node = || {
            let mut node = Node::default();
            node.metadata.name = Some("a".into());
            node
        };
        assert!(!is_new(&mut cordoned_nodes, Event::Init));
        assert!(is_new(&mut cordoned_nodes, Event::InitApply(node())));
        // The kubelet keeps updating the node's status.
        assert!(!is_new(&mut cordoned_nodes, Event::Apply(node())));
        assert!(!is_new(&mut cordoned_nodes, Event::Delete(node())));
        assert!(is_new(&mut cordoned_nodes, Event::Apply(node())));
    }
}
