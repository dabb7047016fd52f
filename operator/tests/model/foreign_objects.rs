//! Foreign objects with the cluster's label or name: those of a user, or of an earlier cluster.

use crds::{cluster::RetainPolicy, status::condition};
use planner::names::CLUSTER_UID;
use serde_json::{Value, json};

use crate::model::{
    CLUSTER_NAME,
    faults::{FaultPoints, assert_survives_faults},
    scenario::{
        Action, Expect, PASSES_TO_RENEW_CERTIFICATES, PASSES_TO_REPLACE_MEMBER,
        annotate_to_adopt_pvcs, create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::{Simulation, member_names_after, paused_clock_runtime, run_scenario},
    world::{NAMESPACE, World, certificates::DAYS_UNTIL_RENEWAL},
};

fn pvc_object(name: &str, labels: Value) -> Value {
    json!({
        "metadata": { "name": name, "labels": labels },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": "8Gi" } },
        },
    })
}

/// Creates a backup PVC, and a PVC of an earlier cluster whose name no member needs.
const ADD_FOREIGN_PVCS: fn(&mut World) = |world| {
    let backup = pvc_object("backup", json!({ "cairn.dev/cluster": CLUSTER_NAME }));
    let old = json!({ "cairn.dev/cluster": CLUSTER_NAME, CLUSTER_UID: "old" });
    for pvc in [backup, pvc_object("db-7", old)] {
        world.store.create("persistentvolumeclaims", NAMESPACE, pvc);
    }
};

#[test]
fn running_cluster_ignores_foreign_pvcs() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(ADD_FOREIGN_PVCS).then_wait_for(Expect::Ready),
        Action::WipeDisk("db-1").then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REPLACE_MEMBER).then_wait_for(Expect::Ready),
        Action::ScaleTo(5).then_wait_for(Expect::Ready),
    ];
    let names = member_names_after(&scenario);
    assert_eq!(names, ["db-0", "db-2", "db-3", "db-4", "db-5"]);
    assert_survives_faults(
        "foreign PVCs",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );

    // Foreign PVCs block the cluster only when it needs one of their names: here db-7.
    let scenario = vec![
        create_cluster_with_replicas(5),
        Action::ChangeWorld(ADD_FOREIGN_PVCS).then_wait_for(Expect::Ready),
        Action::ScaleTo(9).then_wait_for(Expect::Stalled("NameConflict")),
        Action::ChangeWorld(|world| world.delete_pvc("db-7")).then_wait_for(Expect::Ready),
    ];
    run_scenario(&scenario);
}

/// A member's PVC has lost its label. Its owner is unknown, so the operator waits for a user.
#[test]
fn certificates_are_renewed_despite_name_conflict() {
    let remove_uid_label: fn(&mut World) = |world| {
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-1", |pvc| {
                let labels = pvc["metadata"]["labels"].as_object_mut();
                labels.unwrap().remove(CLUSTER_UID);
            });
    };
    let mut spec = spec_with_replicas(3);
    spec.tls.enabled = Some(true);
    let conflict = Expect::Stalled("NameConflict");

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let scenario = vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
            Action::ChangeWorld(remove_uid_label).then_wait_for(conflict),
        ];
        sim.run_steps(&scenario).await;
        sim.world.lock().skip_days(DAYS_UNTIL_RENEWAL);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_TO_RENEW_CERTIFICATES).then_wait_for(conflict),
        ])
        .await;
        let world = sim.world.lock();
        assert_eq!(world.processes.len(), 3);
        world.assert_certificates_are_fresh();
    });
}

/// Adopting a PVC that is about to be deleted would create a cluster without its data.
#[test]
fn pvcs_awaiting_deletion_are_not_adopted() {
    let mut spec = spec_with_replicas(3);
    spec.storage.retain.on_delete = RetainPolicy::Delete;
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        ])
        .await;
        sim.apply(&Action::RecreateCluster(spec_with_replicas(3)));
        sim.apply(&Action::ChangeWorld(annotate_to_adopt_pvcs));
        // Reconcile without advancing the world, so that the garbage collector does not run yet.
        for _ in 0..5 {
            sim.operator
                .run_pass(NAMESPACE, CLUSTER_NAME)
                .await
                .unwrap();
        }
        let message_of = |name: &str| sim.world.lock().condition(name).message;
        assert_eq!(message_of(condition::STALLED), "no action is needed");
        let message = message_of(condition::RECONCILING);
        assert!(message.starts_with("waiting until "), "{message}");
        sim.run_steps(&vec![
            Action::ReconcileTimes(2).then_wait_for(Expect::Ready),
        ])
        .await;
    });
}
