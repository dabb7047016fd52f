//! Whatever another tool does to the objects, no data is lost, and a one-time request runs once.

use crds::{
    cluster::{DEFAULT_VOLUME_SIZE, RepairMode},
    status::condition,
};
use planner::names::{ADOPT, COMPLETED_RESTORES, HAS_DATA, NAMESPACE_ANNOTATION, RECOVER};
use serde_json::{Value, json};

use crate::model::{
    backups::{
        BACKUP_IS_HEALTHY, REQUEST_BACKUP, REQUEST_RESTORE, REQUEST_UNDO, RESTORE_COMPLETED,
        RESTORE_FAILED, WAIT_UNTIL_SETTLED, backup_spec_with_replicas, manual_backup_phase,
        scenario_with_backups,
    },
    faults::{FaultPoints, assert_survives_faults},
    scenario::{
        Action, Expect, HIBERNATE, PASSES_IN_5_MINUTES, PASSES_TO_REACT, PASSES_TO_STAY_STABLE,
        Scenario, ScenarioStep, annotate_to_adopt_pvcs, create_cluster_with_replicas,
        spec_with_replicas,
    },
    simulation::{member_names_after, run_scenario},
    world::{NAMESPACE, World, string_of},
};

const CONFLICT: Expect = Expect::Stalled("NameConflict");
const IMPORT: ScenarioStep = Action::ChangeWorld(World::export_and_import).then_wait_for(CONFLICT);
const ADOPT_OBJECTS: Action = Action::ChangeWorld(World::adopt_objects);
const PRUNE: ScenarioStep = Action::ChangeWorld(World::prune).then_continue();
pub const DELETE_ALL_PVCS: Action = Action::ChangeWorld(|world| {
    ["db-0", "db-1", "db-2"]
        .into_iter()
        .for_each(|pvc| world.delete_pvc(pvc))
});
pub const IMPORT_ONLY_CLUSTER: Action = Action::ChangeWorld(|world| {
    let cluster = world
        .export()
        .into_iter()
        .find(|(plural, _)| plural == "etcdclusters");
    world.import(cluster.unwrap());
});

fn pod_uids_after(scenario: &Scenario) -> Vec<Value> {
    let pods = run_scenario(scenario)
        .world
        .lock()
        .store
        .list_objects("pods");
    pods.iter()
        .map(|pod| pod["metadata"]["uid"].clone())
        .collect()
}

fn annotate_pvcs(world: &mut World, key: &str, value: &str) {
    for pvc in world.store.list_objects("persistentvolumeclaims") {
        world.store.change(
            "persistentvolumeclaims",
            NAMESPACE,
            &string_of(&pvc["metadata"]["name"]),
            |pvc| pvc["metadata"]["annotations"][key] = json!(value),
        );
    }
}

#[test]
fn orphans_are_adopted_without_a_restart() {
    let mut scenario = vec![create_cluster_with_replicas(3)];
    let pods = pod_uids_after(&scenario);
    scenario.extend([
        Action::ChangeWorld(World::orphan_and_recreate).then_wait_for(CONFLICT),
        ADOPT_OBJECTS.then_wait_for(Expect::Ready),
        Action::RemoveAnnotation(ADOPT).then_wait_for(Expect::Ready),
        Action::WipeStatus.then_wait_for(Expect::Ready),
    ]);
    assert_eq!(pod_uids_after(&scenario), pods);
    assert_survives_faults("orphans", &scenario, FaultPoints::sampled_after_steps(2));

    // They go with their new owner, and the volumes can be adopted once more.
    scenario.extend([
        Action::ScaleTo(5).then_wait_for(Expect::Ready),
        Action::DeleteCluster.then_wait_for(Expect::NoCluster),
        Action::CreateCluster(spec_with_replicas(5))
            .then_wait_for(Expect::Stalled("AdoptionRequired")),
        Action::ChangeWorld(annotate_to_adopt_pvcs).then_wait_for(Expect::Ready),
    ]);
    assert_eq!(
        member_names_after(&scenario),
        ["db-0", "db-1", "db-2", "db-3", "db-4"]
    );
}

#[test]
fn restored_namespace_keeps_its_cas_and_repeats_no_request() {
    for request in [REQUEST_UNDO, REQUEST_RESTORE] {
        let mut spec = backup_spec_with_replicas(1);
        spec.tls.enabled = Some(true);
        let steps = vec![
            REQUEST_BACKUP.then_continue(),
            request.clone().then_wait_for(RESTORE_COMPLETED),
            WAIT_UNTIL_SETTLED,
            // A hook deletes the request, and Git replaces the cluster and applies the request again.
            Action::ChangeWorld(|world| {
                world
                    .store
                    .objects
                    .retain(|(plural, ..), _| plural != "etcdrestores")
            })
            .then_continue(),
            Action::RemoveAnnotation(COMPLETED_RESTORES).then_continue(),
            request.clone().then_wait_for(RESTORE_FAILED),
            IMPORT,
            PRUNE,
            ADOPT_OBJECTS.then_wait_for(RESTORE_FAILED),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(BACKUP_IS_HEALTHY),
            request.then_wait_for(RESTORE_FAILED),
            WAIT_UNTIL_SETTLED,
        ];
        let sim = run_scenario(&scenario_with_backups(spec, steps));
        let world = sim.world.lock();
        assert_eq!(world.archive.undos + world.archive.restores, 1);
        assert_eq!(manual_backup_phase(&world), "Failed");
    }
}

#[test]
fn existing_volumes_are_protected_and_keep_their_options() {
    const OPTIONS: &str = "argocd.argoproj.io/sync-options";
    let sim = run_scenario(&vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(|world| annotate_pvcs(world, OPTIONS, "Validate=false"))
            .then_wait_for(Expect::Ready),
        PRUNE,
    ]);
    let pvc = sim.world.lock().store.pvc("db-2").unwrap().clone();
    assert_eq!(
        pvc["metadata"]["annotations"][OPTIONS],
        "Validate=false,Prune=false,Delete=false"
    );
}

#[test]
fn data_leaves_deleted_volumes_before_any_pod_stops() {
    let danger = Expect::Stalled("VolumesTerminating");
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(|spec| {
            (spec.repair.mode, spec.repair.max_per_hour) = (RepairMode::Manual, 1)
        })
        .then_continue(),
        DELETE_ALL_PVCS.then_wait_for(danger),
        Action::EditSpec(HIBERNATE).then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(danger),
        Action::EditSpec(|spec| spec.repair.mode = RepairMode::Auto).then_wait_for(
            Expect::Predicate(|world| world.member_names() == ["db-0", "db-3", "db-4"]),
        ),
        Action::EditSpec(|spec| spec.repair.max_per_hour = 3).then_wait_for(Expect::Hibernated),
        Action::EditSpec(|spec| spec.hibernated = false).then_wait_for(Expect::Ready),
    ];
    assert_eq!(member_names_after(&scenario), ["db-3", "db-4", "db-5"]);
}

#[test]
fn deleted_archive_is_reported_and_its_pod_is_not_updated() {
    let is_reported = Expect::Predicate(|world| {
        world.condition(condition::BACKUP_HEALTHY).reason == "ArchiveTerminating"
    });
    let steps = vec![
        Action::DeletePvc("db-backup").then_wait_for(is_reported),
        Action::EditSpec(|spec| spec.pod.priority_class_name = Some("high".into())).then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(is_reported),
    ];
    run_scenario(&scenario_with_backups(backup_spec_with_replicas(1), steps));
}

#[test]
fn volumes_of_another_namespace_continue_with_one_member() {
    let only_volumes = Action::RecreateCluster(spec_with_replicas(3))
        .then_wait_for(Expect::Stalled("AdoptionRequired"));
    for copy in [IMPORT, only_volumes] {
        let scenario = vec![
            create_cluster_with_replicas(3),
            copy,
            Action::ChangeWorld(|world| annotate_pvcs(world, NAMESPACE_ANNOTATION, "old"))
                .then_continue(),
            Action::ChangeWorld(annotate_to_adopt_pvcs)
                .then_wait_for(Expect::Stalled("OtherNamespace")),
            Action::ChangeWorld(|world| {
                assert!(world.processes.is_empty());
                let advice = world.condition(condition::STALLED).message;
                world.edit_cluster(|cluster| {
                    cluster["metadata"]["annotations"][RECOVER] = json!(advice.split('\'').nth(1))
                });
            })
            .then_wait_for(Expect::Ready),
        ];
        assert_eq!(member_names_after(&scenario), ["db-0", "db-3", "db-4"]);
    }
}

#[test]
fn leader_leaves_a_node_that_an_autoscaler_drains() {
    let taint = Action::ChangeWorld(|world| {
        assert_eq!(world.leader_name(), "db-0");
        let node = string_of(&world.store.pod("db-0-0").unwrap()["spec"]["nodeName"]);
        let taints = json!([{ "key": "karpenter.sh/disrupted", "effect": "NoSchedule" }]);
        world
            .store
            .change("nodes", "", &node, |node| node["spec"]["taints"] = taints);
    });
    run_scenario(&vec![
        create_cluster_with_replicas(3),
        taint.then_wait_for(Expect::Predicate(|world| world.leader_name() != "db-0")),
    ]);
}

#[test]
fn wait_for_an_object_that_never_goes_needs_action() {
    let stuck_service = Action::ChangeWorld(|world| {
        world.orphan_and_recreate();
        let now = json!(world.store.now);
        world
            .store
            .change("services", NAMESPACE, "db-peer", |service| {
                service["metadata"]["deletionTimestamp"] = now;
                service["metadata"]["finalizers"] = json!(["example.com/never"]);
            });
    });
    let is_patient =
        Expect::Predicate(|world| world.condition(condition::STALLED).status == "False");
    run_scenario(&vec![
        create_cluster_with_replicas(1),
        stuck_service.then_continue(),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(is_patient),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Stalled("NoProgress")),
    ]);
}

#[test]
fn recreated_cluster_repeats_no_restore() {
    let spec = backup_spec_with_replicas(1);
    let steps = vec![
        REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
        WAIT_UNTIL_SETTLED,
        Action::ChangeWorld(|world| {
            world
                .store
                .objects
                .retain(|(plural, ..), _| plural != "etcdrestores")
        })
        .then_continue(),
        Action::RecreateCluster(spec.clone()).then_wait_for(Expect::Stalled("AdoptionRequired")),
        Action::ChangeWorld(annotate_to_adopt_pvcs).then_wait_for(BACKUP_IS_HEALTHY),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
        REQUEST_RESTORE.then_wait_for(RESTORE_FAILED),
    ];
    let sim = run_scenario(&scenario_with_backups(spec, steps));
    let world = sim.world.lock();
    assert_eq!(world.archive.restores, 1);
    let stalled = &world.store.list_objects("etcdrestores")[0]["status"]["conditions"][1];
    assert_eq!([&stalled["type"], &stalled["status"]], ["Stalled", "True"]);
}

#[test]
fn copy_without_volumes_starts_empty_only_on_request() {
    run_scenario(&vec![
        create_cluster_with_replicas(1),
        IMPORT_ONLY_CLUSTER.then_wait_for(Expect::Stalled("VolumesMissing")),
        Action::RemoveAnnotation(HAS_DATA).then_wait_for(Expect::Ready),
    ]);
}

#[test]
fn service_that_is_restored_alone_is_owned_again() {
    let restore = Action::ChangeWorld(|world| {
        let service = world
            .store
            .get("services", NAMESPACE, "db-client")
            .unwrap()
            .as_ref()
            .clone();
        world.store.remove("services", "db-client");
        world.import(("services".into(), service));
    });
    let sim = run_scenario(&vec![
        create_cluster_with_replicas(1),
        restore.then_wait_for(Expect::Ready),
    ]);
    let services = sim.world.lock().store.list_objects("services");
    assert!(
        services
            .iter()
            .all(|service| service["metadata"]["ownerReferences"][0]["name"] == "db")
    );
}

#[test]
fn pod_with_the_last_copy_cannot_be_evicted() {
    run_scenario(&vec![
        create_cluster_with_replicas(1),
        Action::EditSpec(|spec| spec.paused = true).then_continue(),
        Action::DeletePvc("db-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT)
            .then_wait_for(Expect::Stalled("VolumesTerminating")),
        Action::ChangeWorld(|world| assert_eq!(world.evict("db-0-0", &json!({})).0, 429))
            .then_continue(),
        Action::EditSpec(|spec| spec.paused = false).then_wait_for(Expect::Ready),
    ]);
}

#[test]
fn volumes_that_are_deleted_before_the_adoption_are_reported_and_saved() {
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::ChangeWorld(World::orphan_and_recreate).then_wait_for(CONFLICT),
        Action::DeletePvc("db-0").then_wait_for(Expect::Stalled("VolumesTerminating")),
        ADOPT_OBJECTS.then_wait_for(Expect::Ready),
    ];
    assert_eq!(member_names_after(&scenario), ["db-1"]);
}

#[test]
fn new_default_size_is_only_for_new_clusters() {
    let mut scenario = vec![create_cluster_with_replicas(3)];
    let pods = pod_uids_after(&scenario);
    scenario.push(
        Action::EditSpec(|spec| spec.storage.size.0 = DEFAULT_VOLUME_SIZE.into())
            .then_wait_for(Expect::Ready),
    );
    assert_eq!(pod_uids_after(&scenario), pods);

    let sim = run_scenario(&vec![
        Action::CreateCluster(Box::default()).then_wait_for(Expect::Ready),
    ]);
    let pvc = sim.world.lock().store.pvc("db-2").unwrap().clone();
    assert_eq!(
        pvc["spec"]["resources"]["requests"]["storage"],
        format!("{}Mi", 4 * 2048 + 512)
    );
}

#[test]
fn options_of_the_client_service_leave_the_peer_service_protected() {
    const OPTIONS: &str = "argocd.argoproj.io/sync-options";
    let mut spec = spec_with_replicas(1);
    spec.services
        .client
        .annotations
        .insert(OPTIONS.into(), "Prune=false".into());
    run_scenario(&vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        IMPORT,
        PRUNE,
    ]);
}
