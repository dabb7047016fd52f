//! A cluster is deleted, and another one is created with the same name.

use crds::cluster::RetainPolicy;
use planner::plan::plan;

use crate::model::{
    faults::{Faults, play_with_faults},
    scenario::{Action, Expect, SpecEdit, adopt_old_pvcs, cluster_spec, create_cluster},
    simulation::{Simulation, runtime},
};

#[test]
fn recreated_cluster_requires_adoption() {
    let scenario = vec![
        create_cluster(3),
        (Action::DeleteCluster, Expect::NoCluster),
        (
            Action::CreateCluster(cluster_spec(3)),
            Expect::Stalled("AdoptionRequired"),
        ),
        (Action::DeletePvc("db-0"), Expect::Anything),
        (Action::DeletePvc("db-1"), Expect::Anything),
        (Action::DeletePvc("db-2"), Expect::Ready),
    ];
    play_with_faults("recreated", &scenario, Faults::sparse_from_step(1));

    let scenario = vec![
        create_cluster(3),
        (
            Action::RecreateCluster(cluster_spec(3)),
            Expect::Stalled("AdoptionRequired"),
        ),
    ];
    play_with_faults("replaced", &scenario, Faults::from_step(1));
}

#[test]
fn an_earlier_cluster_is_adopted_on_request() {
    let mut tls_spec = cluster_spec(3);
    tls_spec.tls.enabled = Some(true);
    for spec in [cluster_spec(3), tls_spec] {
        let first_adoption = vec![
            (Action::CreateCluster(spec.clone()), Expect::Ready),
            (Action::DeleteCluster, Expect::NoCluster),
            (
                Action::CreateCluster(spec.clone()),
                Expect::Stalled("AdoptionRequired"),
            ),
            (Action::Mutate(adopt_old_pvcs), Expect::Ready),
        ];

        play_with_faults("adopted", &first_adoption, Faults::sparse_from_step(2));
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.play(&first_adoption).await;
            assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-2"]);
            // A second adoption works too, including members that joined after the first.
            let second_adoption = vec![
                (Action::ScaleTo(5), Expect::Ready),
                (
                    Action::RecreateCluster(spec.clone()),
                    Expect::Stalled("AdoptionRequired"),
                ),
                (Action::Mutate(adopt_old_pvcs), Expect::Ready),
            ];
            sim.play(&second_adoption).await;
        });
    }
}

#[test]
fn pvcs_are_deleted_with_the_cluster_if_configured() {
    let delete_pvcs_with_cluster: SpecEdit = |spec| {
        spec.storage.retain.on_delete = RetainPolicy::Delete;
    };
    let scenario = vec![
        create_cluster(1),
        (Action::EditSpec(delete_pvcs_with_cluster), Expect::Ready),
        (Action::DeleteCluster, Expect::NoCluster),
        create_cluster(1),
    ];
    play_with_faults(
        "PVCs deleted with the cluster",
        &scenario,
        Faults::from_step(1),
    );
}
