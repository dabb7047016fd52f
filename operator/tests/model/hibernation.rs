//! Hibernated and paused clusters.

use crds::{
    cluster::RetainPolicy,
    status::{Phase, condition},
};
use planner::plan::plan;

use crate::model::{
    CLUSTER_NAME,
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, HIBERNATE, SpecEdit, WAKE_UP, cluster_spec, create_cluster},
    simulation::{Simulation, play_to_end, runtime, try_play},
    world::World,
};

const PAUSE: SpecEdit = |spec| spec.paused = true;

#[test]
fn hibernated_cluster_resumes_with_its_data() {
    for replicas in [1, 3] {
        let scenario = vec![
            create_cluster(replicas),
            (Action::EditSpec(HIBERNATE), Expect::Hibernated),
            (Action::WipeStatus, Expect::Hibernated),
            (Action::EditSpec(WAKE_UP), Expect::Ready),
        ];
        play_with_faults("hibernate", &scenario, Faults::from_step(1));
    }

    // A new cluster is not bootstrapped while it is hibernated.
    let mut spec = cluster_spec(3);
    HIBERNATE(&mut spec);
    let scenario = vec![
        (Action::CreateCluster(spec), Expect::Hibernated),
        (Action::EditSpec(WAKE_UP), Expect::Ready),
    ];
    play_with_faults("created hibernated", &scenario, Faults::sparse_from_step(0));
}

#[test]
fn hibernation_during_scaling_converges() {
    for passes in sample_of((1..80).step_by(3)) {
        for replicas in [1, 5] {
            let scenario = vec![
                create_cluster(3),
                (Action::ScaleTo(replicas), Expect::Anything),
                (Action::Reconcile(passes), Expect::Anything),
                (Action::EditSpec(HIBERNATE), Expect::Hibernated),
                (Action::EditSpec(WAKE_UP), Expect::Ready),
            ];
            try_play(&scenario, plan).unwrap_or_else(|report| panic!("after {passes}: {report}"));
            let scenario = vec![
                create_cluster(3),
                (Action::EditSpec(HIBERNATE), Expect::Anything),
                (Action::Reconcile(passes), Expect::Anything),
                (Action::EditSpec(WAKE_UP), Expect::Anything),
                (Action::ScaleTo(replicas), Expect::Ready),
            ];
            try_play(&scenario, plan).unwrap_or_else(|report| panic!("{passes} later: {report}"));
        }
    }
}

/// A user deletes the cluster as soon as the status shows the new `observedGeneration`.
#[test]
fn pvc_retention_applies_when_hibernated_or_paused() {
    const RETAIN_PVCS: SpecEdit = |spec| {
        spec.storage.retain.on_delete = RetainPolicy::Retain;
    };
    const DELETE_PVCS: SpecEdit = |spec| {
        spec.storage.retain.on_delete = RetainPolicy::Delete;
    };
    let pvc_count = |sim: &Simulation| sim.world.lock().store.all("persistentvolumeclaims").len();

    for (mode, expected) in [
        (WAKE_UP, Expect::Ready),
        (HIBERNATE, Expect::Hibernated),
        (PAUSE, Expect::Anything),
    ] {
        let mut spec = cluster_spec(3);
        DELETE_PVCS(&mut spec);
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            let scenario = vec![
                (Action::CreateCluster(spec), Expect::Ready),
                (Action::EditSpec(mode), expected),
            ];
            sim.play(&scenario).await;

            sim.apply(&Action::EditSpec(RETAIN_PVCS));
            let is_observed = |sim: &Simulation| {
                let cluster = sim.world.lock().cluster(CLUSTER_NAME).unwrap();
                let status = cluster.status.unwrap();
                let generation = cluster.metadata.generation;
                let are_conditions_current = status
                    .conditions
                    .iter()
                    .all(|condition| condition.observed_generation == generation);
                are_conditions_current && status.observed_generation == generation
            };
            for _ in 0..20 {
                if !is_observed(&sim) {
                    sim.reconcile().await;
                }
            }

            sim.play(&vec![(Action::DeleteCluster, Expect::NoCluster)])
                .await;
            assert_eq!(pvc_count(&sim), 3);
        });
    }

    let scenario = vec![
        create_cluster(3),
        (Action::EditSpec(HIBERNATE), Expect::Hibernated),
        (Action::EditSpec(DELETE_PVCS), Expect::Hibernated),
        (Action::DeleteCluster, Expect::NoCluster),
    ];
    assert_eq!(pvc_count(&play_to_end(&scenario)), 0);
    play_with_faults(
        "PVCs deleted in hibernation",
        &scenario,
        Faults::sparse_from_step(2),
    );
}

/// The operator repairs nothing while the cluster is paused.
#[test]
fn failures_of_a_paused_cluster_are_reported() {
    let lose_two_disks: fn(&mut World) = |world| {
        for pvc in ["db-1", "db-2"] {
            world.mark_pvc_lost(pvc);
            world.delete_pod(&format!("{pvc}-0"));
            world.block_pod_start(pvc);
        }
    };
    let scenario = vec![
        create_cluster(3),
        (Action::EditSpec(PAUSE), Expect::Anything),
        (
            Action::Mutate(lose_two_disks),
            Expect::Stalled("QuorumLost"),
        ),
    ];

    let sim = play_to_end(&scenario);
    let status = sim.world.lock().cluster(CLUSTER_NAME).unwrap().status;
    assert_eq!(status.unwrap().phase, Some(Phase::QuorumLost));
    let condition = sim.world.lock().condition(condition::STALLED);
    let hint = "spec.paused is true";
    assert!(condition.message.contains(hint), "{}", condition.message);

    // Members that are stopped on request are not reported as a failure.
    let scenario = vec![
        create_cluster(3),
        (Action::EditSpec(HIBERNATE), Expect::Hibernated),
        (Action::EditSpec(PAUSE), Expect::Anything),
        (Action::EditSpec(WAKE_UP), Expect::Anything),
        (Action::Reconcile(20), Expect::Anything),
    ];
    let status = play_to_end(&scenario)
        .world
        .lock()
        .cluster(CLUSTER_NAME)
        .unwrap()
        .status;
    assert_eq!(status.unwrap().phase, Some(Phase::Paused));
}
