//! A user deletes pods, PVCs, the status or other parts of a cluster. The cluster must never be bootstrapped again.

use crate::model::{
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, PASSES_TO_REACT, PASSES_TO_STAY_STABLE, create_cluster_with_replicas,
        spec_with_replicas,
    },
    simulation::{Simulation, paused_clock_runtime, run_scenario, try_run_scenario},
    world::World,
};

#[test]
fn a_manually_removed_member_is_cleaned_up_and_replaced() {
    for member in ["db-0", "db-2"] {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::RemoveFromEtcd(member).then_continue(),
            Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Ready),
        ];
        assert_survives_faults(
            "removed by hand",
            &scenario,
            FaultPoints::sampled_after_steps(1),
        );
    }
}

#[test]
fn changed_peer_url_is_restored() {
    fn change_peer_urls(world: &mut World) {
        world.set_peer_url("db-0", "http://10.0.0.7:2380");
        for member in ["db-1", "db-2"] {
            let url = format!("http://{member}-0.db-peer.prod.svc.cluster.local:2380");
            world.set_peer_url(member, &url);
        }
    }
    // The second time, the status with the member IDs is lost too.
    let change_urls_and_wipe_status: fn(&mut World) = |world| {
        change_peer_urls(world);
        world.wipe_status();
    };

    for (size, names) in [(1, &["db-0"][..]), (3, &["db-0", "db-1", "db-2"])] {
        let scenario = vec![
            create_cluster_with_replicas(size),
            Action::ChangeWorld(change_peer_urls).then_wait_for(Expect::Ready),
            Action::ChangeWorld(change_urls_and_wipe_status).then_wait_for(Expect::Ready),
        ];
        let sim = run_scenario(&scenario);
        assert_eq!(sim.world.lock().member_names(), names);
        let expected_urls = names
            .iter()
            .map(|name| format!("http://{name}-0.db-peer.prod.svc:2380"));
        assert_eq!(
            sim.world.lock().peer_urls(),
            expected_urls.collect::<Vec<String>>()
        );
        assert_survives_faults(
            "peer URL changed",
            &scenario,
            FaultPoints::sampled_after_steps(1),
        );
    }
}

#[test]
fn deleted_pods_come_back() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::DeletePod("db-0-0").then_wait_for(Expect::Ready),
        Action::DeletePod("db-2-0").then_wait_for(Expect::Ready),
        Action::DeleteAllPods.then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "pods deleted",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}

#[test]
fn wiped_status_is_rebuilt() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::WipeStatus.then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "status wiped",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );

    // No member runs, but the PVCs have enough information to rebuild the status.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::DeleteAllPods.then_continue(),
        Action::WipeStatus.then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "status wiped with all pods gone",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}

#[test]
fn status_wipe_during_creation_bootstraps_once() {
    for delay_in_passes in sample_delays((1..170).step_by(2)) {
        let scenario = vec![
            Action::CreateCluster(spec_with_replicas(3)).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::WipeStatus.then_wait_for(Expect::Ready),
        ];
        try_run_scenario(&scenario)
            .unwrap_or_else(|report| panic!("after {delay_in_passes} passes: {report}"));
    }
}

#[test]
fn pod_deletion_during_creation_converges() {
    for pod in ["db-0-0", "db-1-0"] {
        for delay_in_passes in sample_delays((1..170).step_by(3)) {
            let scenario = vec![
                Action::CreateCluster(spec_with_replicas(3)).then_continue(),
                Action::ReconcileTimes(delay_in_passes).then_continue(),
                Action::DeletePod(pod).then_wait_for(Expect::Ready),
            ];
            try_run_scenario(&scenario)
                .unwrap_or_else(|report| panic!("{pod} after {delay_in_passes} passes: {report}"));
        }
    }
}

#[test]
fn data_loss_of_only_member_stalls() {
    // An empty disk of the only member looks most like a new cluster, so the risk of a second bootstrap is highest.
    for is_status_wiped in [false, true] {
        let mut scenario = vec![
            create_cluster_with_replicas(1),
            Action::WipeDisk("db-0").then_continue(),
            Action::DeleteAllPods.then_continue(),
        ];
        if is_status_wiped {
            scenario.push(Action::WipeStatus.then_continue());
        }
        scenario.push(
            Action::ReconcileTimes(PASSES_TO_STAY_STABLE)
                .then_wait_for(Expect::Stalled("DataLost")),
        );
        assert_survives_faults(
            "the only disk emptied",
            &scenario,
            FaultPoints::every_write_after_steps(1),
        );
    }
}

#[test]
fn pvc_loss_during_creation_bootstraps_once() {
    for delay_in_passes in 1..60 {
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.apply(&Action::CreateCluster(spec_with_replicas(1)));
            for _ in 0..delay_in_passes {
                sim.reconcile().await;
            }
            // Destroy the PVC and the pod, and later the status. The model reports a second bootstrap as a violation.
            sim.apply(&Action::DeletePvc("db-0"));
            sim.apply(&Action::DeleteAllPods);
            for _ in 0..60 {
                sim.reconcile().await;
            }
            sim.apply(&Action::WipeStatus);
            for _ in 0..60 {
                sim.reconcile().await;
            }
            sim.check_violations()
                .unwrap_or_else(|report| panic!("{report}"));
        });
    }
}

#[test]
fn manually_deleted_objects_are_recreated_without_harm() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::DeleteStatefulSet("db-1").then_wait_for(Expect::Ready),
        Action::DeleteBootstrapRecord("db-2").then_wait_for(Expect::Ready),
        Action::DeleteBootstrapRecord("db-0").then_continue(),
        Action::DeletePod("db-0-0").then_wait_for(Expect::Ready),
        // Delete all objects that say how the member must run.
        Action::DeleteStatefulSet("db-2").then_continue(),
        Action::DeleteBootstrapRecord("db-2").then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "deleted by hand",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}
