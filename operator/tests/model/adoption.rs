//! A cluster is deleted, and another one with the same name is created. It may take over ("adopt") the old PVCs.

use crds::cluster::RetainPolicy;

use crate::model::{
    faults::{FaultPoints, assert_survives_faults},
    scenario::{
        Action, Expect, SpecEdit, annotate_to_adopt_pvcs, create_cluster_with_replicas,
        spec_with_replicas,
    },
    simulation::{Simulation, paused_clock_runtime, run_scenario},
};

#[test]
fn recreated_cluster_requires_adoption() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::DeleteCluster.then_wait_for(Expect::NoCluster),
        Action::CreateCluster(spec_with_replicas(3))
            .then_wait_for(Expect::Stalled("AdoptionRequired")),
        // Once the old PVCs are gone, a new cluster starts without adoption.
        Action::DeletePvc("db-0").then_continue(),
        Action::DeletePvc("db-1").then_continue(),
        Action::DeletePvc("db-2").then_wait_for(Expect::Ready),
    ];
    assert_survives_faults("recreated", &scenario, FaultPoints::sampled_after_steps(1));

    // The same holds if the cluster is recreated before the garbage collector has removed anything.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::RecreateCluster(spec_with_replicas(3))
            .then_wait_for(Expect::Stalled("AdoptionRequired")),
    ];
    assert_survives_faults(
        "replaced",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}

#[test]
fn an_earlier_cluster_is_adopted_on_request() {
    let mut tls_spec = spec_with_replicas(3);
    tls_spec.tls.enabled = Some(true);
    for spec in [spec_with_replicas(3), tls_spec] {
        let first_adoption = vec![
            Action::CreateCluster(spec.clone()).then_wait_for(Expect::Ready),
            Action::DeleteCluster.then_wait_for(Expect::NoCluster),
            Action::CreateCluster(spec.clone()).then_wait_for(Expect::Stalled("AdoptionRequired")),
            Action::ChangeWorld(annotate_to_adopt_pvcs).then_wait_for(Expect::Ready),
        ];

        assert_survives_faults(
            "adopted",
            &first_adoption,
            FaultPoints::sampled_after_steps(2),
        );
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&first_adoption).await;
            assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-2"]);
            // A second adoption also includes the members that joined after the first adoption.
            let second_adoption = vec![
                Action::ScaleTo(5).then_wait_for(Expect::Ready),
                Action::RecreateCluster(spec.clone())
                    .then_wait_for(Expect::Stalled("AdoptionRequired")),
                Action::ChangeWorld(annotate_to_adopt_pvcs).then_wait_for(Expect::Ready),
            ];
            sim.run_steps(&second_adoption).await;
        });
    }
}

#[test]
fn pvcs_are_deleted_with_the_cluster_if_configured() {
    let delete_pvcs_with_cluster: SpecEdit = |spec| {
        spec.storage.retain.on_delete = RetainPolicy::Delete;
    };
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::EditSpec(delete_pvcs_with_cluster).then_wait_for(Expect::Ready),
        Action::DeleteCluster.then_wait_for(Expect::NoCluster),
        create_cluster_with_replicas(1),
    ];
    assert_survives_faults(
        "PVCs deleted with the cluster",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}

/// The deletion of the CRD passes no admission policy.
#[test]
fn protected_cluster_keeps_its_pvcs_if_it_is_deleted_anyway() {
    let mut spec = spec_with_replicas(1);
    spec.storage.retain.on_delete = RetainPolicy::Delete;
    spec.deletion_protection = true;
    run_scenario(&vec![
        Action::CreateCluster(spec.clone()).then_wait_for(Expect::Ready),
        Action::DeleteCluster.then_wait_for(Expect::NoCluster),
        Action::CreateCluster(spec).then_wait_for(Expect::Stalled("AdoptionRequired")),
    ]);
}
