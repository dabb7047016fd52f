//! Runs the planner on generated states, including impossible ones. It must always terminate, and its steps must keep
//! the invariants.

mod access;
mod backups;
mod certificates;
mod defrag;
mod generate;
mod invariants;
mod recover;
mod rules;
mod tls;

use std::collections::BTreeMap;

use crds::status::{Abandoned, OperationType, condition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use planner::{
    etcd::{Member, SnapshotRoom},
    observed::{Observed, ObservedNode},
    plan::{AT_REST, Facts, RULES, Step, plan},
};
use proptest::prelude::*;

use self::{
    generate::{
        GIB, OLDER_SPEC, arbitrary_state, healthy_cluster, minutes_ago, record_tls_mode,
        template_of,
    },
    invariants::check_invariants,
};

/// Plans until the status is stable. Returns that state and the next step. Panics if the status never stabilizes,
/// because the operator would write it forever and do nothing else.
fn plan_until_stable(mut observed: Observed) -> (Observed, Step) {
    for _ in 0..10 {
        let plan = plan(&observed);
        if plan.status == observed.status {
            return (observed, plan.step);
        }
        observed.status = plan.status;
        // The next observation depends on the status.
        observed.infer_tls_mode(&[], false, false);
        observed.template.tls_mode = observed
            .template
            .tls_mode
            .map(|_| observed.names.tls_mode());
        record_tls_mode(&mut observed);
    }
    panic!("the status does not come to rest: {:#?}", observed.status);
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
    let with_room = |room: Option<SnapshotRoom>| {
        let mut observed = healthy_cluster(3);
        for member in observed.members.values_mut() {
            if let Some(Ok(report)) = &mut member.response {
                report.snapshot_room = room;
            }
        }
        plan_until_stable(observed)
    };
    let room = |free, needed| Some(SnapshotRoom { free, needed });
    for enough in [None, room(5 * GIB, 5 * GIB)] {
        assert_eq!(stalled_reason(&with_room(enough).0), None);
    }
    let (observed, step) = with_room(room(5 * GIB - 1, 5 * GIB));
    assert_eq!(stalled_reason(&observed), Some("SnapshotDoesNotFit"));
    // Everything else continues.
    assert_eq!(step, Step::Rest);
}

#[test]
fn a_manually_added_member_causes_no_removal() {
    for (learner, name) in [(false, "outside"), (true, "outside"), (false, "db-1")] {
        let mut observed = healthy_cluster(3);
        assert_eq!(plan_until_stable(observed.clone()).1, Step::Rest);
        let unknown_member = Member {
            id: 77,
            name: name.into(),
            peer_urls: vec!["http://outside:2380".into()],
            learner,
        };
        observed.member_list.as_mut().unwrap().push(unknown_member);
        observed.budget.as_mut().unwrap().min_available = if learner { 2 } else { 3 };
        // A member restarts.
        observed.members.get_mut(&1).unwrap().response = Some(Err("cannot connect".into()));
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
    let mut observed = plan_until_stable(healthy_cluster(3)).0;
    let list = observed.member_list.as_mut().unwrap();
    (list[1].id, list[1].peer_urls) = (77, vec!["http://outside:2380".into()]);
    let facts = Facts::of(&observed);
    assert!(facts.is_removed(1) && facts.unknown_members().count() == 1);
    // The same member with another URL.
    observed.member_list.as_mut().unwrap()[1].id = 2;
    let facts = Facts::of(&observed);
    assert!(!facts.is_removed(1) && facts.unknown_members().count() == 0);
}

/// The member that was to join with it was abandoned repeatedly.
#[test]
fn caught_up_learner_is_not_abandoned() {
    for caught_up in [true, false] {
        let mut observed = healthy_cluster(2);
        observed.spec.replicas = 3;
        observed.member_list.as_mut().unwrap()[1].learner = true;
        let learner = observed.members.get_mut(&1).unwrap();
        learner.set.as_mut().unwrap().serving = false;
        learner.pod.as_mut().unwrap().serving = false;
        let report = learner.response.as_mut().unwrap().as_mut().unwrap();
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

/// For example, the API server is partitioned from all nodes while the members keep serving. Each deleted pod would
/// stop as soon as its node returns.
#[test]
fn update_skips_pods_on_unreachable_nodes() {
    for (ready, was_ready_before_node_loss) in [(true, false), (false, false), (true, true)] {
        let mut observed = healthy_cluster(3);
        observed.member_list = None;
        let node = ObservedNode {
            ready,
            ..ObservedNode::default()
        };
        observed.nodes.insert("node-0".into(), node);
        for member in observed.members.values_mut() {
            member.response = Some(Err("cannot connect".into()));
            member.set.as_mut().unwrap().template = template_of(OLDER_SPEC);
            let pod = member.pod.as_mut().unwrap();
            pod.template = template_of(OLDER_SPEC);
            (pod.ready, pod.since, pod.node) =
                (false, Some(minutes_ago(10)), Some("node-0".into()));
            pod.was_ready_before_node_loss = was_ready_before_node_loss;
        }

        let (_, step) = plan_until_stable(observed);
        let is_reachable = ready && !was_ready_before_node_loss;
        assert_eq!(
            matches!(step, Step::ReplaceSet { .. }),
            is_reachable,
            "{step:?}"
        );
        let is_idle = matches!(step, Step::Wait | Step::Rest);
        assert!(is_reachable || is_idle, "{step:?}");
    }
}

/// `docs/troubleshooting/conditions.md` must describe every reason of a condition. Reasons are the capitalized one-word
/// strings in the planner's sources, except steps, rules and the words listed below.
#[test]
fn every_condition_reason_is_documented() {
    let page = include_str!("../../docs/troubleshooting/conditions.md");
    let sources = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("planner/src");
    let folders = ["plan", "plan/certificates", "plan/report"].map(|folder| sources.join(folder));
    let files = folders
        .iter()
        .flat_map(|folder| std::fs::read_dir(folder).unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file() && !path.ends_with("step.rs"));
    let other_files = [
        "plan.rs",
        "../../src/observe/certificates.rs",
        "access/plan.rs",
        "access/settings.rs",
    ]
    .map(|file| sources.join(file));

    let mut reasons = 0;
    for path in files.chain(other_files) {
        let text = std::fs::read_to_string(&path).unwrap();
        for word in text.split('"') {
            let is_one_word = word.chars().all(|letter| letter.is_ascii_alphabetic());
            let is_capitalized = word.starts_with(|letter: char| letter.is_ascii_uppercase());
            let is_rule = word == AT_REST || RULES.iter().any(|is_rule| is_rule.name == word);
            if !is_one_word
                || !is_capitalized
                || is_rule
                || ["UTC", "PersistentVolumeClaim"].contains(&word)
            {
                continue;
            }
            assert!(
                page.split(|letter: char| !letter.is_ascii_alphanumeric())
                    .any(|known| known == word),
                "{path:?}: {word}"
            );
            reasons += 1;
        }
    }
    assert!(reasons > 60, "{reasons}");
}

/// The invariants would also hold if no generated state led to a step that could violate them.
#[test]
fn generated_states_reach_every_step() {
    use rand::{RngCore, SeedableRng};
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    let mut step_counts = BTreeMap::<String, u32>::new();
    let page = include_str!("../../docs/troubleshooting/conditions.md");

    for _ in 0..100_000 {
        let mut bytes = vec![0; 320];
        rng.fill_bytes(&mut bytes);
        let (observed, step) = plan_until_stable(arbitrary_state(bytes));
        for condition in &observed.status.conditions {
            let needs_description = ["Stalled", "Reconciling"].contains(&condition.type_.as_str());
            let is_described = !needs_description
                || condition.status != "True"
                || page.contains(&condition.reason);
            assert!(
                is_described,
                "docs/troubleshooting/conditions.md says nothing of {}",
                condition.reason
            );
        }

        let name = match &step {
            Step::WriteRecord { record, .. } => format!("{:?}", record.action),
            step => step.name().to_owned(),
        };
        *step_counts.entry(name).or_default() += 1;
    }

    // A step that is reached only once might be missed after the next change of the generator.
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
            "{count} states lead to {step}, of all: {step_counts:?}"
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
    fn steps_keep_invariants_in_any_state(bytes in prop::collection::vec(any::<u8>(), 0..320)) {
        check_invariants(bytes);
    }
}
