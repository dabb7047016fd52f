//! Runs the planner on generated states, including impossible ones. It must always terminate, and its steps must keep
//! the invariants.

#![allow(clippy::unwrap_used, missing_docs)]

mod access;
mod backups;
mod certificates;
mod defaults;
mod defrag;
mod generate;
mod invariants;
mod laws;
mod migration;
mod recover;
mod rules;
mod sites;
mod tls;

use std::collections::BTreeMap;

use crds::status::{Abandoned, OperationType, condition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use planner::{
    etcd::{Member, SnapshotRoom},
    facts::Facts,
    message::Reason,
    observed::{Observed, ObservedNode},
    plan::plan,
    step::{RecordStep, SetStep, Step},
};
use proptest::prelude::*;

use self::{
    generate::{
        GIB, OLDER_SPEC, RANDOM_BYTES_PER_STATE, arbitrary_state, healthy_cluster, minutes_ago,
        set_tls_mode_on_pvcs, template_of,
    },
    invariants::check_invariants,
};

/// The etcd member ID of a member that the operator did not add.
const UNKNOWN_MEMBER_ID: u64 = 77;
/// Plans repeatedly until the status no longer changes. Returns the observed state with that status, and the next step.
/// Panics if the status never stabilizes, because the operator would write it forever and do nothing else.
fn plan_until_stable(mut observed: Observed) -> (Observed, Step) {
    for _ in 0..10 {
        let plan = plan(&observed);
        if plan.status == observed.status {
            return (observed, plan.step);
        }
        observed.status = plan.status;
        // The operator derives the TLS mode from the status when it observes the cluster, so do that here too.
        let has_secrets = false;
        let is_new = false;
        observed.infer_tls_mode(&[], has_secrets, is_new);
        observed.template.tls_mode = observed.names.tls_mode();
        set_tls_mode_on_pvcs(&mut observed);
    }
    panic!("the status does not come to rest: {:#?}", observed.status);
}

/// The state after the planner has written all its changes to the status.
fn with_stable_status(observed: Observed) -> Observed {
    let (stable, _) = plan_until_stable(observed);
    stable
}
fn stalled_reason(observed: &Observed) -> Option<&str> {
    let condition = observed
        .status
        .conditions
        .iter()
        .find(|condition| condition.type_ == condition::STALLED)?;
    (condition.status == "True").then_some(condition.reason.as_str())
}

#[test]
fn volume_too_small_for_snapshot_is_reported() {
    let plan_with_space = |disk_space: Option<SnapshotRoom>| {
        let mut observed = healthy_cluster(3);
        for member in observed.members.values_mut() {
            if let Some(Ok(report)) = &mut member.response {
                report.snapshot_room = disk_space;
            }
        }
        plan_until_stable(observed)
    };
    let disk_space = |free, needed| Some(SnapshotRoom { free, needed });
    // Nothing is reported if the members do not say how much disk space they have, or if they have just enough.
    for enough_space in [None, disk_space(5 * GIB, 5 * GIB)] {
        let (observed, _) = plan_with_space(enough_space);
        assert_eq!(stalled_reason(&observed), None);
    }
    let (observed, step) = plan_with_space(disk_space(5 * GIB - 1, 5 * GIB));
    assert_eq!(stalled_reason(&observed), Some("SnapshotDoesNotFit"));
    // The problem is only reported: no step follows from it.
    assert_eq!(step, Step::Rest);
}

#[test]
fn a_manually_added_member_causes_no_removal() {
    // In the last case, the added member has the same name as one of the operator's members.
    for (learner, name) in [(false, "outside"), (true, "outside"), (false, "db-1")] {
        let mut observed = healthy_cluster(3);
        let (_, step_before) = plan_until_stable(observed.clone());
        assert_eq!(step_before, Step::Rest);
        let unknown_member = Member {
            id: UNKNOWN_MEMBER_ID,
            name: name.into(),
            peer_urls: vec!["http://outside:2380".into()],
            learner,
        };
        observed.member_list.as_mut().unwrap().push(unknown_member);
        // The PodDisruptionBudget is already a quorum of the voters: 2 of 3, or 3 of 4 with the unknown voter.
        observed.budget.as_mut().unwrap().min_available = if learner { 2 } else { 3 };
        // db-1 is restarting. Although it is unhealthy, it must not be removed to make room for the unknown member.
        observed.members.get_mut(&1).unwrap().response =
            Some(Err(planner::etcd::CallError::Timeout));
        let (observed, step) = plan_until_stable(observed);
        assert_eq!(
            (stalled_reason(&observed), step),
            (Some("UnknownMember"), Step::Rest)
        );
    }
}

/// A user removed a member and added another one with the same name, as in a migration.
#[test]
fn reused_member_name_is_unknown() {
    let mut observed = with_stable_status(healthy_cluster(3));
    let entry = &mut observed.member_list.as_mut().unwrap()[1];
    let original_id = entry.id;
    entry.id = UNKNOWN_MEMBER_ID;
    entry.peer_urls = vec!["http://outside:2380".into()];
    let facts = Facts::of(&observed);
    assert!(facts.is_removed(1) && facts.unknown_members().count() == 1);
    // With its original ID, the entry is db-1 again, although its URL differs.
    observed.member_list.as_mut().unwrap()[1].id = original_id;
    let facts = Facts::of(&observed);
    assert!(!facts.is_removed(1) && facts.unknown_members().count() == 0);
}

/// After repeated failed joins, the operator backs off before it adds the second new member. The first learner then
/// waits beyond its timeout, and must be abandoned only if it has not caught up.
#[test]
fn caught_up_learner_is_not_abandoned() {
    for caught_up in [true, false] {
        let mut observed = healthy_cluster(2);
        observed.spec.replicas = 3;
        observed.member_list.as_mut().unwrap()[1].learner = true;
        let learner = observed.members.get_mut(&1).unwrap();
        learner.stateful_set.as_mut().unwrap().serving = false;
        learner.pod.as_mut().unwrap().serving = false;
        let report = learner.response.as_mut().unwrap().as_mut().unwrap();
        // The voter's raft index is 100.
        report.raft_index = if caught_up { 100 } else { 10 };

        observed.status.abandoned = Some(Abandoned {
            count: 8,
            last: Time(minutes_ago(20)),
        });
        observed.status.operation = Some(crds::status::Operation {
            id: "grow-1".into(),
            member_name: None,
            r#type: OperationType::Grow,
            member: 1,
            partner: None,
            step: String::new(),
            spec_hash: "spec".into(),
            started_at: Time(minutes_ago(20)),
            attempt: 1,
            deadline: Time(minutes_ago(10)),
            learner_since: Some(Time(minutes_ago(20))),
        });

        let (observed, _) = plan_until_stable(observed);
        let operation = observed.status.operation.map(|operation| operation.r#type);
        let expected = if caught_up {
            OperationType::Grow
        } else {
            OperationType::Abandon
        };
        assert_eq!(operation, Some(expected));
    }
}

/// If the API server is partitioned from all nodes, the members keep serving although their pods are not ready. An
/// update must leave these pods alone, because all deleted pods would stop at once when the partition ends.
#[test]
fn update_skips_pods_on_unreachable_nodes() {
    // The pod counts as unreachable if its node is not ready, or if the pod's own status shows the loss of its node.
    for (ready, was_ready_before_node_loss) in [(true, false), (false, false), (true, true)] {
        let mut observed = healthy_cluster(3);
        observed.member_list = None;
        let node = ObservedNode {
            ready,
            ..ObservedNode::default()
        };
        observed.nodes.insert("node-0".into(), node);
        // All members have an outdated spec, and have not been ready for ten minutes.
        for member in observed.members.values_mut() {
            member.response = Some(Err(planner::etcd::CallError::Timeout));
            member.stateful_set.as_mut().unwrap().template = template_of(OLDER_SPEC);
            let pod = member.pod.as_mut().unwrap();
            pod.template = template_of(OLDER_SPEC);
            pod.ready = false;
            pod.readiness_changed_at = Some(minutes_ago(10));
            pod.node = Some("node-0".into());
            pod.was_ready_before_node_loss = was_ready_before_node_loss;
        }

        let (_, step) = plan_until_stable(observed);
        let is_reachable = ready && !was_ready_before_node_loss;
        assert_eq!(
            matches!(step, Step::Set(SetStep::ReplaceSet { .. })),
            is_reachable,
            "{step:?}"
        );
        let is_idle = matches!(step, Step::Wait(_) | Step::Rest);
        assert!(is_reachable || is_idle, "{step:?}");
    }
}

#[test]
fn every_condition_reason_is_documented() {
    let page = include_str!("../../../../docs/troubleshooting/conditions.md");
    let is_documented = |name| {
        page.split(|character: char| !character.is_ascii_alphanumeric())
            .any(|word| word == name)
    };
    let mut missing: Vec<&str> = Reason::ALL.iter().map(|reason| reason.name()).collect();
    missing.retain(|name| !is_documented(*name));
    assert!(missing.is_empty(), "{missing:?}");
}

/// The generator must reach every step, or the invariants would hold without being tested.
#[test]
fn generated_states_reach_every_step() {
    use rand::{RngCore, SeedableRng};
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    let mut step_counts = BTreeMap::<String, u32>::new();

    for _ in 0..100_000 {
        let mut bytes = vec![0; RANDOM_BYTES_PER_STATE];
        rng.fill_bytes(&mut bytes);
        let (_, step) = plan_until_stable(arbitrary_state(bytes));

        // Writes of a bootstrap record are counted by the record's action.
        let name = match &step {
            Step::Record(RecordStep::WriteRecord { record, .. }) => format!("{:?}", record.action),
            step => step.name().to_owned(),
        };
        *step_counts.entry(name).or_default() += 1;
    }

    // Each step must be reached at least ten times, so that a small change of the generator does not lose it.
    for step in [
        "Hold",
        "New",
        "Join",
        "Run",
        "ForceNew",
        "CreatePeerService",
        "ApplyPeerService",
        "CreateNetworkPolicy",
        "ApplyNetworkPolicy",
        "DeleteNetworkPolicy",
        "CreateClientService",
        "ApplyClientService",
        "CreateBudget",
        "ApplyBudget",
        "DeleteBudget",
        "CreateVolume",
        "CreateSet",
        "Announce",
        "NoteCluster",
        "ServeSet",
        "ServePod",
        "AddLearner",
        "Promote",
        "UnserveSet",
        "UnservePod",
        "MoveLeader",
        "Defragment",
        "RemoveMember",
        "DeleteSet",
        "RetireVolume",
        "DeleteRecord",
        "DeleteVolume",
        "Compact",
        "Disarm",
        "ReplaceSet",
        "EvictPod",
        "DeletePod",
        "ScaleSet",
        "GrowVolume",
        "OwnVolume",
        "Wait",
        "Rest",
    ] {
        let count = step_counts.get(step).copied().unwrap_or_default();
        assert!(
            count >= 10,
            "only {count} states lead to {step}; the counts of all steps: {step_counts:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 60_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn steps_keep_invariants_in_any_state(bytes in prop::collection::vec(any::<u8>(), 0..RANDOM_BYTES_PER_STATE)) {
        check_invariants(bytes);
    }
}
