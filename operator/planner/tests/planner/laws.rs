//! The three laws on single states: the last copy stays, green needs a proof, and each wait ends.

use std::collections::BTreeMap;

use contract::backup::Report;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Pod;
use planner::{
    etcd::CallError,
    message::remedy::Remedy,
    names::FENCE,
    observed::{Observed, member::Volume, pod::parse_pod},
    plan::plan,
    status::unobserved::unobserved_status,
    step::Step,
};
use serde_json::{from_value, json};

use crate::{
    generate::{healthy_cluster, minutes_ago},
    plan_until_stable, stalled_reason, with_stable_status,
};

fn condition(observed: &Observed, name: &str) -> String {
    let status = plan(observed).status;
    let found = status.condition(name).unwrap();
    format!("{}/{}", found.status, found.reason)
}

fn single_member() -> Observed {
    with_stable_status(Observed {
        budget: None,
        ..healthy_cluster(1)
    })
}

fn with_writes(write: Result<(), CallError>) -> Observed {
    let mut observed = healthy_cluster(3);
    for member in observed.members.values_mut() {
        member.write = Some(write.clone());
    }
    observed
}

#[test]
fn available_needs_a_committed_write() {
    for (write, available, ready) in [
        (Ok(()), "True/QuorumAnswers", "True/AllMembersReady"),
        (
            Err(CallError::Refused("no audit".into())),
            "False/WritesRefused",
            "False/MembersNotReady",
        ),
        (
            Err(CallError::Timeout),
            "Unknown/MembersNotReady",
            "False/MembersNotReady",
        ),
    ] {
        let observed = with_writes(write);
        assert_eq!(condition(&observed, "Available"), available);
        assert_eq!(condition(&observed, "Ready"), ready);
    }
}

#[test]
fn silence_of_ready_pods_is_no_outage() {
    let mut observed = with_stable_status(healthy_cluster(3));
    observed.member_list = None;
    for member in observed.members.values_mut() {
        (member.response, member.write) = (Some(Err(CallError::Timeout)), None);
    }
    for name in ["Ready", "Available", "AllMembersReady", "AlarmsClear"] {
        assert_eq!(
            condition(&observed, name),
            "Unknown/MemberOutOfReach",
            "{name}"
        );
    }

    for member in observed.members.values_mut() {
        member.pod.as_mut().unwrap().ready = false;
    }
    assert_eq!(condition(&observed, "Available"), "False/NoQuorum");
}

#[test]
fn unreadable_objects_leave_only_stalled_true() {
    let observed = with_stable_status(healthy_cluster(3));
    let status = unobserved_status(&observed.status, "could not list pods", observed.now);
    let true_ones = status
        .conditions
        .iter()
        .filter(|found| found.status == "True");
    assert_eq!(
        true_ones.map(|found| &found.type_).collect::<Vec<_>>(),
        ["Stalled"]
    );
}

#[test]
fn overdue_wait_is_stalled_until_it_ends() {
    let mut observed = with_writes(Err(CallError::Timeout));
    let wait = plan(&observed).wait.unwrap();
    observed.waits = Some(BTreeMap::from([(wait.key, wait.since)]));
    observed.now += SignedDuration::from_mins(4);
    observed = with_stable_status(observed);
    assert_eq!(stalled_reason(&observed), None);

    observed.now += SignedDuration::from_mins(2);
    observed = with_stable_status(observed);
    assert_eq!(stalled_reason(&observed), Some("NoProgress"));
    // A restart of the operator does not take the report back.
    observed.waits = None;
    assert_eq!(plan(&observed).status, observed.status);

    observed.members = healthy_cluster(3).members;
    assert_eq!(stalled_reason(&with_stable_status(observed)), None);
}

#[test]
fn expired_volume_stays_until_a_lasting_copy_is_seen() {
    let deletes_after = |change: fn(&mut Observed)| {
        let mut observed = single_member();
        let volume = Volume {
            retired_by: Some("Replace".into()),
            retired_at: Some(minutes_ago(48 * 60)),
            ..Volume::default()
        };
        observed.retired.insert(7, volume);
        change(&mut observed);
        plan_until_stable(observed).1.name() == "DeleteVolume"
    };
    assert!(deletes_after(|_| {}));
    assert!(!deletes_after(|observed| {
        observed.member_list = None;
        observed.members.get_mut(&0).unwrap().response = None;
    }));
    // It has the data of another cluster.
    assert!(!deletes_after(|observed| observed
        .retired
        .get_mut(&7)
        .unwrap()
        .cluster_id =
        Some("other".into())));
}

#[test]
fn lost_volume_of_the_only_member_names_the_backup() {
    let mut observed = single_member();
    observed.spec.backup = from_value(json!({ "volume": { "claimName": "archive" } })).unwrap();
    observed.member_list = None;
    let member = observed.members.get_mut(&0).unwrap();
    (member.volume, member.response, member.write) = (None, None, None);
    // The archiver is up to date, or its steps would come first.
    observed.backups.unreadable = Some("not needed".into());

    let plan = plan(&observed);
    let remedies: Vec<Remedy> = plan.stall.unwrap().remedies().cloned().collect();
    assert_eq!(remedies, [Remedy::RestoreVolumes, Remedy::Restore]);
    let message = &plan.status.condition("Stalled").unwrap().message;
    assert!(
        message.contains("kubectl cairn restore db --latest"),
        "{message}"
    );
}

#[test]
fn unready_sidecar_is_no_lost_node() {
    let parse = |is_sidecar_ready: bool| {
        let container = |name, ready| json!({ "name": name, "ready": ready, "image": "", "imageID": "", "restartCount": 0, "state": { "running": {} } });
        let pod: Pod = from_value(json!({ "spec": { "containers": [] }, "status": {
            "conditions": [{ "type": "Ready", "status": "False" }],
            "containerStatuses": [container("cairn", true), container("agent", is_sidecar_ready)],
        } }))
        .unwrap();
        let pod = parse_pod(&pod);
        (pod.was_ready_before_node_loss, pod.problem)
    };
    assert_eq!(parse(true), (true, None));
    assert_eq!(
        parse(false),
        (false, Some("container agent is not ready".into()))
    );
}

#[test]
fn available_needs_the_client_service() {
    let observed = Observed {
        does_service_select_members: false,
        ..healthy_cluster(3)
    };
    assert_eq!(condition(&observed, "Available"), "False/MembersNotReady");
}

/// A cluster whose members stopped a minute ago.
fn hibernated() -> Observed {
    let mut observed = single_member();
    (observed.spec.hibernated, observed.member_list) = (true, None);
    let member = observed.members.get_mut(&0).unwrap();
    (member.pod, member.response, member.write) = (None, None, None);
    member.stateful_set.as_mut().unwrap().stopped = true;
    let mut observed = with_stable_status(observed);
    observed.now += SignedDuration::from_mins(1);
    observed
}

#[test]
fn volume_that_is_lost_in_hibernation_is_reported() {
    let mut observed = hibernated();
    assert_eq!(condition(&observed, "Ready"), "True/Hibernated");
    observed.members.get_mut(&0).unwrap().volume = None;
    assert_eq!(condition(&observed, "Ready"), "False/VolumeLost");
}

#[test]
fn hibernated_archive_needs_the_last_writes() {
    for (lag_seconds, minutes, expected) in [
        (55, 0, "True/Hibernated"),
        (75, 0, "Unknown/Hibernated"),
        (375, 5, "False/Hibernated"),
    ] {
        let mut observed = hibernated();
        observed.now += SignedDuration::from_mins(minutes);
        let mut archiver = single_member().members[&0].pod.clone().unwrap();
        archiver.created = Some(minutes_ago(60));
        observed.backups.archiver_pod = Some(archiver);
        observed.spec.backup = from_value(json!({ "volume": { "claimName": "archive" } })).unwrap();
        observed.backups.unreadable = Some("no step for backups comes first".into());
        observed.backups.report = Some(Report {
            lag_seconds,
            ..Report::default()
        });
        assert_eq!(
            condition(&with_stable_status(observed), "BackupHealthy"),
            expected
        );
    }
}

#[test]
fn last_member_runs_until_the_archive_has_its_entries() {
    for (missing_entries, minutes, expected, is_stopped) in [
        (0, 0, "True/Hibernated", true),
        (1, 0, "Unknown/Hibernated", false),
        (1, 4, "Unknown/Hibernated", true),
    ] {
        let mut observed = healthy_cluster(3);
        (observed.spec.hibernated, observed.member_list) = (true, None);
        observed.spec.backup = from_value(json!({ "volume": { "claimName": "archive" } })).unwrap();
        observed.backups.unreadable = Some("no step for backups comes first".into());
        for (number, member) in &mut observed.members {
            member.write = None;
            if *number != 0 {
                (member.pod, member.response) = (None, None);
                member.stateful_set.as_mut().unwrap().stopped = true;
            }
        }
        let last = observed.members[&0].response.clone().unwrap().unwrap();
        // By its clock, the archiver is up to date in each case.
        observed.backups.report = Some(Report {
            archived_index: last.raft_index - missing_entries,
            ..Report::default()
        });
        let mut observed = with_stable_status(observed);
        observed.now += SignedDuration::from_mins(minutes);
        let observed = with_stable_status(observed);
        assert_eq!(condition(&observed, "BackupHealthy"), expected);
        assert_eq!(matches!(plan(&observed).step, Step::Set(_)), is_stopped);
    }
}

#[test]
fn wait_for_a_fenced_member_names_the_fence() {
    let mut observed = healthy_cluster(3);
    observed.fenced.insert(1);
    let member = observed.members.get_mut(&1).unwrap();
    (member.pod, member.response, member.write) = (None, None, None);
    member.stateful_set.as_mut().unwrap().stopped = true;
    let mut observed = with_stable_status(observed);
    let wait = plan(&observed).wait.unwrap();
    observed.waits = Some(BTreeMap::from([(wait.key, minutes_ago(4))]));
    let stall = plan(&observed).stall.unwrap();
    assert_eq!(
        stall.remedies().collect::<Vec<_>>(),
        [&Remedy::RemoveAnnotation(FENCE)]
    );
}

#[test]
fn held_volume_without_a_quorum_promises_no_rescue() {
    let mut observed = single_member();
    observed.member_list = None;
    let member = observed.members.get_mut(&0).unwrap();
    (member.response, member.write) = (None, None);
    member.volume.as_mut().unwrap().deleting = true;
    let pod = member.pod.as_mut().unwrap();
    (pod.node, pod.ready) = (Some("node".into()), false);
    let status = plan(&observed).status;
    let message = &status.condition("Stalled").unwrap().message;
    assert!(
        message.contains("to Retain") && !message.contains("moves the data"),
        "{message}"
    );
}
