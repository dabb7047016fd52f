//! Hibernated and paused clusters.

use crds::{
    cluster::RetainPolicy,
    status::{Phase, condition},
};

use crate::model::{
    CLUSTER_NAME,
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, HIBERNATE, PASSES_TO_REACT, SpecEdit, WAKE_UP,
        create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::{Simulation, paused_clock_runtime, run_scenario, try_run_scenario},
    world::World,
};

const PAUSE: SpecEdit = |spec| spec.paused = true;

#[test]
fn hibernated_cluster_resumes_with_its_data() {
    for replicas in [1, 3] {
        let scenario = vec![
            create_cluster_with_replicas(replicas),
            Action::EditSpec(HIBERNATE).then_wait_for(Expect::Hibernated),
            Action::WipeStatus.then_wait_for(Expect::Hibernated),
            Action::EditSpec(WAKE_UP).then_wait_for(Expect::Ready),
        ];
        assert_survives_faults(
            "hibernate",
            &scenario,
            FaultPoints::every_write_after_steps(1),
        );
    }

    // A new cluster is not bootstrapped while it is hibernated.
    let mut spec = spec_with_replicas(3);
    HIBERNATE(&mut spec);
    let scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Hibernated),
        Action::EditSpec(WAKE_UP).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "created hibernated",
        &scenario,
        FaultPoints::sampled_after_steps(0),
    );
}

#[test]
fn hibernation_during_scaling_converges() {
    for delay_in_passes in sample_delays((1..80).step_by(3)) {
        for replicas in [1, 5] {
            // The cluster is hibernated during scaling.
            let scenario = vec![
                create_cluster_with_replicas(3),
                Action::ScaleTo(replicas).then_continue(),
                Action::ReconcileTimes(delay_in_passes).then_continue(),
                Action::EditSpec(HIBERNATE).then_wait_for(Expect::Hibernated),
                Action::EditSpec(WAKE_UP).then_wait_for(Expect::Ready),
            ];
            try_run_scenario(&scenario)
                .unwrap_or_else(|report| panic!("after {delay_in_passes}: {report}"));
            // The cluster is woken up and scaled while it is going into hibernation.
            let scenario = vec![
                create_cluster_with_replicas(3),
                Action::EditSpec(HIBERNATE).then_continue(),
                Action::ReconcileTimes(delay_in_passes).then_continue(),
                Action::EditSpec(WAKE_UP).then_continue(),
                Action::ScaleTo(replicas).then_wait_for(Expect::Ready),
            ];
            try_run_scenario(&scenario)
                .unwrap_or_else(|report| panic!("{delay_in_passes} later: {report}"));
        }
    }
}

/// A user changes the retention policy, and deletes the cluster as soon as the status shows the new
/// `observedGeneration`. The new policy must be in effect by then.
#[test]
fn pvc_retention_applies_when_hibernated_or_paused() {
    const RETAIN_PVCS: SpecEdit = |spec| {
        spec.storage.retain.on_delete = RetainPolicy::Retain;
    };
    const DELETE_PVCS: SpecEdit = |spec| {
        spec.storage.retain.on_delete = RetainPolicy::Delete;
    };
    let pvc_count = |sim: &Simulation| {
        sim.world
            .lock()
            .store
            .list_objects("persistentvolumeclaims")
            .len()
    };

    for (mode_edit, expected) in [
        (WAKE_UP, Expect::Ready),
        (HIBERNATE, Expect::Hibernated),
        (PAUSE, Expect::AnyState),
    ] {
        let mut spec = spec_with_replicas(3);
        DELETE_PVCS(&mut spec);
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            let scenario = vec![
                Action::CreateCluster(spec).then_wait_for(Expect::Ready),
                Action::EditSpec(mode_edit).then_wait_for(expected),
            ];
            sim.run_steps(&scenario).await;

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
            // Stop as soon as the status shows the new generation, because a user may delete the cluster then.
            for _ in 0..20 {
                if !is_observed(&sim) {
                    sim.reconcile().await;
                }
            }

            sim.run_steps(&vec![
                Action::DeleteCluster.then_wait_for(Expect::NoCluster),
            ])
            .await;
            assert_eq!(pvc_count(&sim), 3);
        });
    }

    // The opposite change, from Retain to Delete, also takes effect during hibernation.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(HIBERNATE).then_wait_for(Expect::Hibernated),
        Action::EditSpec(DELETE_PVCS).then_wait_for(Expect::Hibernated),
        Action::DeleteCluster.then_wait_for(Expect::NoCluster),
    ];
    assert_eq!(pvc_count(&run_scenario(&scenario)), 0);
    assert_survives_faults(
        "PVCs deleted in hibernation",
        &scenario,
        FaultPoints::sampled_after_steps(2),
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
        create_cluster_with_replicas(3),
        Action::EditSpec(PAUSE).then_continue(),
        Action::ChangeWorld(lose_two_disks).then_wait_for(Expect::Stalled("QuorumLost")),
    ];

    let sim = run_scenario(&scenario);
    let status = sim.world.lock().cluster(CLUSTER_NAME).unwrap().status;
    assert_eq!(status.unwrap().phase, Some(Phase::QuorumLost));
    let condition = sim.world.lock().condition(condition::STALLED);
    let hint = "spec.paused is true";
    assert!(condition.message.contains(hint), "{}", condition.message);

    // Members that are stopped on request are not reported as a failure.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(HIBERNATE).then_wait_for(Expect::Hibernated),
        Action::EditSpec(PAUSE).then_continue(),
        Action::EditSpec(WAKE_UP).then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_continue(),
    ];
    let status = run_scenario(&scenario)
        .world
        .lock()
        .cluster(CLUSTER_NAME)
        .unwrap()
        .status;
    assert_eq!(status.unwrap().phase, Some(Phase::Paused));
}
