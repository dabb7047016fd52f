//! Where the pods of members may run: affinity and topology spread.

use crds::cluster::AntiAffinity;
use k8s_openapi::{
    api::core::v1::{Affinity, PodAffinityTerm, TopologySpreadConstraint, WeightedPodAffinityTerm},
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};

use super::Desired;

impl Desired<'_> {
    fn member_selector(&self) -> Option<LabelSelector> {
        Some(LabelSelector {
            match_labels: Some(self.names.pod_selector()),
            match_expressions: None,
        })
    }

    /// `spec.pod.affinity`, with the term of `spec.pod.antiAffinity` added.
    pub(super) fn affinity(&self) -> Option<Affinity> {
        let pod = &self.spec.pod;
        if pod.anti_affinity == AntiAffinity::None {
            return pod.affinity.clone();
        }
        let term = PodAffinityTerm {
            topology_key: "kubernetes.io/hostname".to_owned(),
            label_selector: self.member_selector(),
            ..PodAffinityTerm::default()
        };
        let mut affinity = pod.affinity.clone().unwrap_or_default();
        let anti_affinity = affinity.pod_anti_affinity.get_or_insert_default();
        if pod.anti_affinity == AntiAffinity::Required {
            anti_affinity
                .required_during_scheduling_ignored_during_execution
                .get_or_insert_default()
                .push(term);
        } else {
            anti_affinity
                .preferred_during_scheduling_ignored_during_execution
                .get_or_insert_default()
                .push(WeightedPodAffinityTerm {
                    weight: 100,
                    pod_affinity_term: term,
                });
        }
        Some(affinity)
    }

    /// `spec.pod.topologySpreadConstraints`, or else a spread over zones where possible.
    pub(super) fn topology_spread(&self) -> Vec<TopologySpreadConstraint> {
        let zones = TopologySpreadConstraint {
            max_skew: 1,
            topology_key: "topology.kubernetes.io/zone".to_owned(),
            when_unsatisfiable: "ScheduleAnyway".to_owned(),
            ..TopologySpreadConstraint::default()
        };
        let configured = self.spec.pod.topology_spread_constraints.clone();
        let mut constraints = configured.unwrap_or_else(|| vec![zones]);
        for constraint in &mut constraints {
            // A constraint without a selector matches no pod, and so would have no effect.
            if constraint.label_selector.is_none() {
                constraint.label_selector = self.member_selector();
            }
        }
        constraints
    }

    /// The required constraints for a pod that stands in for the only member. They count no other pod, so they only
    /// demand their labels of the node.
    pub(crate) fn required_topologies(&self) -> Vec<TopologySpreadConstraint> {
        let constraints = self.topology_spread().into_iter();
        constraints
            .filter(|constraint| constraint.when_unsatisfiable == "DoNotSchedule")
            .map(|constraint| TopologySpreadConstraint {
                label_selector: None,
                match_label_keys: None,
                ..constraint
            })
            .collect()
    }
}
