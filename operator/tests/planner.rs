//! Runs the planner on generated states, including impossible ones. It must always terminate, and its steps must keep
//! the invariants.

mod access;
mod backups;
mod certificates;
mod defrag;
mod picture;
mod promises;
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
    picture::{ago, healthy_cluster, made, note_covers, picture},
    promises::check,
};

/// Plans until the status is stable. Returns that state and the next step. Panics if the status never stabilizes,
/// because the operator would write it forever and do nothing else.
fn settled(mut seen: Observed) -> (Observed, Step) {
    for _ in 0..10 {
        let plan = plan(&seen);
        if plan.status == seen.status {
            return (seen, plan.step);
        }
        seen.status = plan.status;
        // The next observation depends on the status.
        seen.infer_tls_mode(&[], false, false);
        seen.template.tls_mode = seen.template.tls_mode.map(|_| seen.names.tls_mode());
        note_covers(&mut seen);
    }
    panic!("the status does not come to rest: {:#?}", seen.status);
}

fn stalled(seen: &Observed) -> Option<&str> {
    let mut conditions = seen.status.conditions.iter();
    let condition = conditions.find(|condition| condition.type_ == condition::STALLED)?;
    (condition.status == "True").then_some(condition.reason.as_str())
}

#[test]
fn a_volume_without_room_for_a_snapshot_is_reported() {
    let with_room = |room: Option<SnapshotRoom>| {
        let mut seen = healthy_cluster(3);
        for member in seen.members.values_mut() {
            if let Some(Ok(answer)) = &mut member.response {
                answer.snapshot_room = room;
            }
        }
        settled(seen)
    };
    let room = |free, needed| Some(SnapshotRoom { free, needed });
    for enough in [None, room(5 << 30, 5 << 30)] {
        assert_eq!(stalled(&with_room(enough).0), None);
    }
    let (seen, step) = with_room(room((5 << 30) - 1, 5 << 30));
    assert_eq!(stalled(&seen), Some("SnapshotDoesNotFit"));
    // Everything else continues.
    assert_eq!(step, Step::Rest);
}

#[test]
fn a_manually_added_member_causes_no_removal() {
    for (learner, name) in [(false, "outside"), (true, "outside"), (false, "db-1")] {
        let mut seen = healthy_cluster(3);
        assert_eq!(settled(seen.clone()).1, Step::Rest);
        let outside = Member {
            id: 77,
            name: name.into(),
            peer_urls: vec!["http://outside:2380".into()],
            learner,
        };
        seen.member_list.as_mut().unwrap().push(outside);
        seen.budget.as_mut().unwrap().min_available = if learner { 2 } else { 3 };
        // A member restarts.
        seen.members.get_mut(&1).unwrap().response = Some(Err("cannot connect".into()));
        let (seen, step) = settled(seen);
        assert_eq!((stalled(&seen), step), (Some("UnknownMember"), Step::Rest));
    }
}

/// A user removed a member and added another one with the same name, as in a migration.
#[test]
fn a_new_member_with_the_name_of_a_removed_one_is_unknown() {
    let mut seen = settled(healthy_cluster(3)).0;
    let list = seen.member_list.as_mut().unwrap();
    (list[1].id, list[1].peer_urls) = (77, vec!["http://outside:2380".into()]);
    let facts = Facts::of(&seen);
    assert!(facts.is_removed(1) && facts.unknown_members().count() == 1);
    // The same member with another URL.
    seen.member_list.as_mut().unwrap()[1].id = 2;
    let facts = Facts::of(&seen);
    assert!(!facts.is_removed(1) && facts.unknown_members().count() == 0);
}

/// The member that was to join with it was abandoned repeatedly.
#[test]
fn a_learner_that_has_caught_up_is_not_given_up_for_another_one() {
    for caught_up in [true, false] {
        let mut seen = healthy_cluster(2);
        seen.spec.replicas = 3;
        seen.member_list.as_mut().unwrap()[1].learner = true;
        let learner = seen.members.get_mut(&1).unwrap();
        learner.set.as_mut().unwrap().serving = false;
        learner.pod.as_mut().unwrap().serving = false;
        let answer = learner.response.as_mut().unwrap().as_mut().unwrap();
        answer.raft_index = if caught_up { 100 } else { 10 };
        seen.status.abandoned = Some(Abandoned {
            count: 8,
            last: Time(ago(20)),
        });
        seen.status.operation = Some(crds::status::Operation {
            id: "grow-1".into(),
            member_name: None,
            r#type: OperationType::Grow,
            member: 1,
            partner: None,
            step: String::new(),
            spec_hash: "spec".into(),
            started_at: Time(ago(20)),
            attempt: 1,
            deadline: Time(ago(10)),
            learner_since: Some(Time(ago(20))),
        });
        let (seen, _) = settled(seen);
        let operation = seen.status.operation.map(|operation| operation.r#type);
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
fn a_change_ends_no_pod_whose_node_is_out_of_reach() {
    for (ready, unheard) in [(true, false), (false, false), (true, true)] {
        let mut seen = healthy_cluster(3);
        seen.member_list = None;
        let node = ObservedNode {
            ready,
            ..ObservedNode::default()
        };
        seen.nodes.insert("node-0".into(), node);
        for member in seen.members.values_mut() {
            member.response = Some(Err("cannot connect".into()));
            member.set.as_mut().unwrap().template = made("other");
            let pod = member.pod.as_mut().unwrap();
            pod.template = made("other");
            (pod.ready, pod.since, pod.node) = (false, Some(ago(10)), Some("node-0".into()));
            pod.was_ready_before_node_loss = unheard;
        }
        let (_, step) = settled(seen);
        let reached = ready && !unheard;
        assert_eq!(matches!(step, Step::ReplaceSet { .. }), reached, "{step:?}");
        let idle = matches!(step, Step::Wait | Step::Rest);
        assert!(reached || idle, "{step:?}");
    }
}

/// `docs/troubleshooting/conditions.md` must describe every reason of a condition. Reasons are the capitalized one-word strings in the
/// planner's sources, except steps, rules and the words listed below.
#[test]
fn every_reason_has_its_words() {
    let page = include_str!("../../docs/troubleshooting/conditions.md");
    let sources = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("planner/src");
    let folders = ["plan", "plan/certificates", "plan/report"].map(|folder| sources.join(folder));
    let files = folders
        .iter()
        .flat_map(|folder| std::fs::read_dir(folder).unwrap());
    let files = files.map(|entry| entry.unwrap().path());
    let files = files.filter(|path| path.is_file() && !path.ends_with("step.rs"));
    let more = [
        "plan.rs",
        "../../src/observe/certificates.rs",
        "access/plan.rs",
        "access/settings.rs",
    ]
    .map(|file| sources.join(file));
    let mut reasons = 0;
    for path in files.chain(more) {
        let text = std::fs::read_to_string(&path).unwrap();
        for word in text.split('"') {
            let plain = word.chars().all(|c| c.is_ascii_alphabetic());
            let capital = word.starts_with(|c: char| c.is_ascii_uppercase());
            let rule = word == AT_REST || RULES.iter().any(|rule| rule.name == word);
            if !plain || !capital || rule || ["UTC", "PersistentVolumeClaim"].contains(&word) {
                continue;
            }
            let mut words = page.split(|c: char| !c.is_ascii_alphanumeric());
            assert!(words.any(|known| known == word), "{path:?}: {word}");
            reasons += 1;
        }
    }
    assert!(reasons > 60, "{reasons}");
}

/// The invariants would also hold if no generated state led to a step that could violate them.
#[test]
fn the_pictures_lead_to_every_step() {
    use rand::{RngCore, SeedableRng};
    let mut chance = rand::rngs::StdRng::seed_from_u64(1);
    let mut seen = BTreeMap::<String, u32>::new();
    let page = include_str!("../../docs/troubleshooting/conditions.md");
    for _ in 0..100_000 {
        let mut choices = vec![0; 320];
        chance.fill_bytes(&mut choices);
        let (settled, step) = settled(picture(choices));
        for condition in &settled.status.conditions {
            let asks = ["Stalled", "Reconciling"].contains(&condition.type_.as_str());
            let known = !asks || condition.status != "True" || page.contains(&condition.reason);
            assert!(
                known,
                "docs/troubleshooting/conditions.md says nothing of {}",
                condition.reason
            );
        }
        let word = match &step {
            Step::WriteRecord { record, .. } => format!("{:?}", record.action),
            step => step.name().to_owned(),
        };
        *seen.entry(word).or_default() += 1;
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
        let count = seen.get(step).copied().unwrap_or_default();
        assert!(
            count >= 10,
            "{count} pictures lead to {step}, of all: {seen:?}"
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
    fn whatever_is_seen_the_promises_hold(choices in prop::collection::vec(any::<u8>(), 0..320)) {
        check(choices);
    }
}
