//! Migrations: the planner against a follower with the real rules of votes, and a source that is only its objects.

use crds::migration::MigrationPhase;
use cutover::{Activity, ClusterId, Clusters, Handover, Phase, Request, Status};
use k8s_openapi::api::{apps::v1::StatefulSet, core::v1::Pod};
use kube::ResourceExt;
use planner::{
    desired::migration::{move_patch, moved_selector, pod_names},
    names::{CUTOVER, EARLIER_REPLICAS, MIGRATE_TO, STOPPED_FOR},
    observed::{Observed, access::Password},
    plan::plan,
    step::{Step, migration::MigrationStep},
};
use serde_json::{from_value, json};

use super::generate::healthy_cluster;

const TARGET_ID: u64 = 0xbeef;

/// A cluster whose only member has copied the StatefulSet `etcd`.
pub fn start_following(observed: &mut Observed) {
    observed.members.retain(|number, _| *number == 0);
    (
        observed.member_list,
        observed.status.cluster_id,
        observed.budget,
    ) = (None, None, None);
    let member = observed.members.get_mut(&0).unwrap();
    member.response = Some(Err(planner::etcd::CallError::Timeout));
    member.volume.as_mut().unwrap().cluster_id = None;
    member
        .record
        .as_mut()
        .unwrap()
        .record
        .as_mut()
        .unwrap()
        .action = contract::Action::New;
    member.stateful_set.as_mut().unwrap().template = observed.template.clone();
    member.pod.as_mut().unwrap().template = observed.template.clone();

    let migrate = json!({ "endpoints": ["http://a:2379"], "statefulSet": "etcd", "services": ["etcd", "pods"] });
    observed.spec.bootstrap = from_value(json!({ "migrate": migrate })).unwrap();
    let metadata = |name: &str| json!({ "name": name, "labels": { MIGRATE_TO: "db" } });
    let source = &mut observed.migration;
    source.stateful_set =
        from_value(json!({ "metadata": metadata("etcd"), "spec": { "replicas": 3 } })).unwrap();
    source.pods = vec![Pod::default()];
    for (name, address) in [("etcd", "10.0.0.1"), ("pods", "None")] {
        let spec = json!({ "clusterIP": address, "selector": { "app": "etcd" }, "ports": [{ "port": 2379, "targetPort": 2379 }] });
        let service = from_value(json!({ "metadata": metadata(name), "spec": spec })).unwrap();
        source.services.insert(name.to_owned(), service);
    }
    source.pod_names.insert("pods".to_owned(), Ok(None));
    source.client_addresses = vec!["10.0.0.2".to_owned()];
    let status = Status {
        clusters: Some(Clusters {
            source: ClusterId(1),
            target: ClusterId(TARGET_ID),
        }),
        activity: Activity::Following,
        compared_revision: Some(5),
        ..Status::default()
    };
    source.follower = Some((0, status));
}

pub fn request_cutover(observed: &mut Observed) {
    start_following(observed);
    observed
        .annotations
        .insert(CUTOVER.to_owned(), "now".to_owned());
}

fn requested() -> Observed {
    let mut observed = healthy_cluster(1);
    request_cutover(&mut observed);
    observed
}

fn follower(observed: &mut Observed) -> &mut Status {
    &mut observed.migration.follower.as_mut().unwrap().1
}

fn source_set(observed: &mut Observed) -> &mut StatefulSet {
    observed.migration.stateful_set.as_mut().unwrap()
}

/// Executes a step as the follower and Kubernetes would, and checks that it is safe.
fn execute(observed: &mut Observed, step: &MigrationStep) {
    let vote = follower(observed).vote;
    let migration = observed.status.migration.clone().unwrap();
    assert!(
        step.service().is_none() || vote.phase == Phase::Committed,
        "{step:?} in {vote:?}"
    );
    match step {
        MigrationStep::Ask(_, request) => {
            let is_stopped =
                observed.migration.source_replicas() == 0 && observed.migration.pods.is_empty();
            let status = follower(observed);
            status.is_prepared = true;
            status.vote = match *request {
                Request::Prepare { attempt, .. } => vote.prepare(attempt),
                Request::Pause { attempt } => vote.hold(attempt, Handover::default()),
                Request::Commit { attempt } if is_stopped => vote.commit(attempt),
                Request::Abort { attempt } => vote.abort(attempt),
                _ => panic!("{request:?}"),
            }
            .unwrap();
        }
        MigrationStep::StopSource(id) => {
            assert_eq!(vote.phase, Phase::Holding);
            let set = source_set(observed);
            set.spec.as_mut().unwrap().replicas = Some(0);
            let annotations = [(STOPPED_FOR, id.as_str()), (EARLIER_REPLICAS, "3")];
            set.annotations_mut()
                .extend(annotations.map(|(key, value)| (key.to_owned(), value.to_owned())));
        }
        MigrationStep::StartSource(replicas) => {
            assert_eq!(vote.phase, Phase::Aborted);
            source_set(observed).spec.as_mut().unwrap().replicas = Some(*replicas);
            source_set(observed).annotations_mut().clear();
            observed.migration.pods = vec![Pod::default()];
        }

        MigrationStep::MoveService(name) => {
            let recorded = migration
                .services
                .iter()
                .find(|service| service.name == *name)
                .unwrap();
            let service = observed.migration.services.get_mut(name).unwrap();
            let patch = move_patch(&observed.names, service, recorded).unwrap();
            assert_eq!(patch["spec"]["selector"].get("app"), Some(&json!(null)));
            service.spec.as_mut().unwrap().selector =
                Some(moved_selector(&observed.names, recorded.headless));
        }
        MigrationStep::KeepPodNames(name) => {
            assert_eq!(migration.pod_names, ["etcd-0", "etcd-1", "etcd-2"]);
            let slice = pod_names(
                &observed.names,
                &observed.migration.services[name],
                &migration.pod_names,
                "10.0.0.2",
            )
            .unwrap();
            observed
                .migration
                .pod_names
                .insert(name.clone(), Ok(Some(slice)));
        }
        MigrationStep::RecreateService(_) => panic!("no Service was deleted"),
    }
}

/// Runs passes until the planner has no step of a migration, or `limit` were executed. Returns their names.
fn run(observed: &mut Observed, limit: usize) -> Vec<&'static str> {
    let mut steps = Vec::new();
    for _ in 0..100 {
        let plan = plan(observed);
        match plan.step {
            _ if plan.status != observed.status => observed.status = plan.status,
            Step::Migration(step) if steps.len() < limit => {
                execute(observed, &step);
                steps.push(step.name());
            }
            // The pods end while the planner waits.
            Step::Wait(_)
                if observed.migration.source_replicas() == 0
                    && observed.migration.pods.pop().is_some() => {}
            _ => return steps,
        }
    }
    panic!("the migration does not come to rest: {steps:?}");
}

const ALL_STEPS: [&str; 7] = [
    "PrepareCutover",
    "PauseSource",
    "StopSource",
    "CommitCutover",
    "MoveService",
    "MoveService",
    "KeepPodNames",
];
/// The number of steps up to the first one that stops the source, and up to the commit.
const UNTIL_STOP: usize = 3;
const UNTIL_COMMIT: usize = 4;

fn stall_reason(observed: &Observed) -> &str {
    &observed.status.condition("Stalled").unwrap().reason
}

#[test]
fn cutover_ends_although_the_status_is_lost_after_any_step() {
    for done in 0..ALL_STEPS.len() {
        let mut observed = requested();
        let mut steps = run(&mut observed, done);
        observed.status.migration = None;
        steps.extend(run(&mut observed, usize::MAX));
        assert_eq!(steps, ALL_STEPS, "after {done} steps");
    }
}

#[test]
fn withdrawn_request_aborts_until_the_source_is_being_stopped() {
    for done in 1..ALL_STEPS.len() {
        let mut observed = requested();
        run(&mut observed, done);
        observed.annotations.clear();
        let expected = if done < UNTIL_STOP {
            &["AbortCutover"]
        } else {
            &ALL_STEPS[done..]
        };
        assert_eq!(
            run(&mut observed, usize::MAX),
            expected,
            "after {done} steps"
        );
    }
}

#[test]
fn source_runs_again_after_the_follower_aborts() {
    for done in 1..UNTIL_COMMIT {
        let mut observed = requested();
        run(&mut observed, done);
        follower(&mut observed).vote.phase = Phase::Aborted;
        run(&mut observed, usize::MAX);
        assert_eq!(observed.migration.source_replicas(), 3);
        assert_eq!(stall_reason(&observed), "CutoverFailed");

        observed
            .annotations
            .insert(CUTOVER.to_owned(), "again".to_owned());
        assert_eq!(run(&mut observed, usize::MAX), ALL_STEPS);
    }
}

#[test]
fn stopped_source_is_left_alone_while_the_follower_is_silent() {
    let mut observed = requested();
    run(&mut observed, UNTIL_STOP);
    observed.migration.follower = None;
    observed.now += std::time::Duration::from_secs(3600);
    assert_eq!(run(&mut observed, usize::MAX), [""; 0]);
    assert_eq!(stall_reason(&observed), "CutoverStuck");
}

#[test]
fn refusals_come_before_the_first_step() {
    type Change = fn(&mut Observed);
    let changes: [(Change, &str); 9] = [
        (
            |observed| observed.root_password = Some(Password("a\n".into())),
            "line break",
        ),
        (
            |observed| {
                observed.spec.auth = Some(Box::default());
                follower(observed).has_auth = Some(false);
            },
            "spec.auth.enabled to false",
        ),
        (
            |observed| source_set(observed).labels_mut().clear(),
            "may not change statefulset/etcd",
        ),
        (
            |observed| observed.migration.stateful_set = None,
            "no StatefulSet etcd",
        ),
        (
            |observed| _ = observed.migration.services.remove("pods"),
            "no Service pods",
        ),
        (
            |observed| {
                _ = observed
                    .migration
                    .pod_names
                    .insert("pods".into(), Err("forbidden".into()))
            },
            "pods-cairn",
        ),
        (
            |observed| observed.migration.certificate_problem = Some("wrong name".into()),
            "wrong name",
        ),
        (
            |observed| follower(observed).problem = Some("v2 keys".into()),
            "v2 keys",
        ),
        (
            |observed| {
                let policy = from_value(json!({ "whenScaled": "Delete" })).unwrap();
                source_set(observed)
                    .spec
                    .as_mut()
                    .unwrap()
                    .persistent_volume_claim_retention_policy = policy;
            },
            "would delete its volumes",
        ),
    ];
    for (change, expected) in changes {
        let mut observed = requested();
        change(&mut observed);
        assert_eq!(run(&mut observed, usize::MAX), [""; 0], "{expected}");
        let stalled = observed.status.condition("Stalled").unwrap();
        assert!(stalled.message.contains(expected), "{stalled:?}");
    }
}

#[test]
fn only_the_cluster_that_stopped_the_source_takes_its_services() {
    for (cluster_id, expected) in [(TARGET_ID, true), (7, false)] {
        let mut observed = requested();
        run(&mut observed, UNTIL_COMMIT);
        observed.status.migration = None;
        observed.status.cluster_id = Some(format!("{cluster_id:x}"));
        assert_eq!(matches!(plan(&observed).step, Step::Migration(_)), expected);
    }
}

#[test]
fn pod_names_follow_the_client_service_after_an_adoption() {
    let mut observed = requested();
    run(&mut observed, usize::MAX);
    (observed.status.migration, observed.migration.stateful_set) = (None, None);
    observed.status.cluster_id = Some("7".to_owned());
    let migration = plan(&observed).status.migration.unwrap();
    assert_eq!(
        (migration.phase, migration.pod_names.len()),
        (MigrationPhase::Completed, 3)
    );

    observed.migration.client_addresses = vec!["10.0.0.9".to_owned()];
    assert_eq!(plan(&observed).step.name(), "KeepPodNames");
}

#[test]
fn abort_is_reported_only_after_the_fence_is_lifted() {
    let mut observed = requested();
    run(&mut observed, UNTIL_STOP - 1);
    observed.annotations.clear();
    for (is_fenced, expected) in [
        (true, MigrationPhase::CuttingOver),
        (false, MigrationPhase::Following),
    ] {
        follower(&mut observed).is_fenced = is_fenced;
        run(&mut observed, usize::MAX);
        assert_eq!(observed.status.migration.as_ref().unwrap().phase, expected);
    }
}

#[test]
fn removed_source_never_leads_to_an_empty_cluster() {
    let mut observed = requested();
    run(&mut observed, 0);
    observed.spec.bootstrap = None;
    *observed.migration = Default::default();
    run(&mut observed, 0);
    assert_eq!(stall_reason(&observed), "MigrationRemoved");
}

#[test]
fn cutover_ends_although_the_stopped_source_is_uninstalled() {
    let mut observed = requested();
    run(&mut observed, UNTIL_STOP);
    observed.migration.stateful_set = None;
    assert_eq!(run(&mut observed, usize::MAX), ALL_STEPS[UNTIL_STOP..]);
}

#[test]
fn fence_that_stays_is_reported_after_a_lost_status() {
    let mut observed = requested();
    run(&mut observed, UNTIL_STOP - 1);
    follower(&mut observed).vote.phase = Phase::Aborted;
    follower(&mut observed).is_fenced = true;
    observed.status.migration = None;
    run(&mut observed, 0);
    observed.now += std::time::Duration::from_secs(60);
    run(&mut observed, 0);
    assert_eq!(stall_reason(&observed), "CutoverStuck");
}
