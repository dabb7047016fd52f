//! A user deletes pods, PVCs, the status or other parts of a cluster. It is never bootstrapped a second time.

use planner::plan::plan;

use crate::model::{
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, cluster_spec, create_cluster},
    simulation::{Simulation, play_to_end, runtime, try_play},
    world::World,
};

#[test]
fn a_manually_removed_member_is_cleaned_up_and_replaced() {
    for member in ["db-0", "db-2"] {
        let scenario = vec![
            create_cluster(3),
            (Action::RemoveFromEtcd(member), Expect::Anything),
            (Action::Reconcile(20), Expect::Ready),
        ];
        play_with_faults("removed by hand", &scenario, Faults::sparse_from_step(1));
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
    // The status with the member IDs is lost too.
    let change_urls_and_wipe_status: fn(&mut World) = |world| {
        change_peer_urls(world);
        world.wipe_status();
    };

    for (size, names) in [(1, &["db-0"][..]), (3, &["db-0", "db-1", "db-2"])] {
        let scenario = vec![
            create_cluster(size),
            (Action::Mutate(change_peer_urls), Expect::Ready),
            (Action::Mutate(change_urls_and_wipe_status), Expect::Ready),
        ];
        let sim = play_to_end(&scenario);
        assert_eq!(sim.world.lock().member_names(), names);
        let own_urls = names
            .iter()
            .map(|name| format!("http://{name}-0.db-peer.prod.svc:2380"));
        assert_eq!(
            sim.world.lock().peer_urls(),
            own_urls.collect::<Vec<String>>()
        );
        play_with_faults("peer URL changed", &scenario, Faults::sparse_from_step(1));
    }
}

#[test]
fn deleted_pods_come_back() {
    let scenario = vec![
        create_cluster(3),
        (Action::DeletePod("db-0-0"), Expect::Ready),
        (Action::DeletePod("db-2-0"), Expect::Ready),
        (Action::DeleteAllPods, Expect::Ready),
    ];
    play_with_faults("pods deleted", &scenario, Faults::from_step(1));
}

#[test]
fn wiped_status_is_rebuilt() {
    let scenario = vec![create_cluster(3), (Action::WipeStatus, Expect::Ready)];
    play_with_faults("status wiped", &scenario, Faults::from_step(1));

    // No member runs, but the PVCs have enough information.
    let scenario = vec![
        create_cluster(3),
        (Action::DeleteAllPods, Expect::Anything),
        (Action::WipeStatus, Expect::Ready),
    ];
    play_with_faults(
        "status wiped with all pods gone",
        &scenario,
        Faults::from_step(1),
    );
}

#[test]
fn status_wipe_during_creation_bootstraps_once() {
    for passes in sample_of((1..170).step_by(2)) {
        let scenario = vec![
            (Action::CreateCluster(cluster_spec(3)), Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::WipeStatus, Expect::Ready),
        ];
        try_play(&scenario, plan)
            .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
    }
}

#[test]
fn pod_deletion_during_creation_converges() {
    for pod in ["db-0-0", "db-1-0"] {
        for passes in sample_of((1..170).step_by(3)) {
            let scenario = vec![
                (Action::CreateCluster(cluster_spec(3)), Expect::Anything),
                (Action::Reconcile(passes), Expect::Anything),
                (Action::DeletePod(pod), Expect::Ready),
            ];
            try_play(&scenario, plan)
                .unwrap_or_else(|report| panic!("{pod} after {passes} passes: {report}"));
        }
    }
}

#[test]
fn data_loss_of_only_member_stalls() {
    // This is the case with the highest risk of a second bootstrap.
    for wiped in [false, true] {
        let mut scenario = vec![
            create_cluster(1),
            (Action::WipeDisk("db-0"), Expect::Anything),
            (Action::DeleteAllPods, Expect::Anything),
        ];
        if wiped {
            scenario.push((Action::WipeStatus, Expect::Anything));
        }
        scenario.push((Action::Reconcile(40), Expect::Stalled("DataLost")));
        play_with_faults("the only disk emptied", &scenario, Faults::from_step(1));
    }
}

#[test]
fn pvc_loss_during_creation_bootstraps_once() {
    for passes in 1..60 {
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.apply(&Action::CreateCluster(cluster_spec(1)));
            for _ in 0..passes {
                sim.reconcile().await;
            }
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
        create_cluster(3),
        (Action::DeleteStatefulSet("db-1"), Expect::Ready),
        (Action::DeleteBootstrapRecord("db-2"), Expect::Ready),
        (Action::DeleteBootstrapRecord("db-0"), Expect::Anything),
        (Action::DeletePod("db-0-0"), Expect::Ready),
        // Delete all objects that say how the member must run.
        (Action::DeleteStatefulSet("db-2"), Expect::Anything),
        (Action::DeleteBootstrapRecord("db-2"), Expect::Ready),
    ];
    play_with_faults("deleted by hand", &scenario, Faults::from_step(1));
}
