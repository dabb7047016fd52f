//! Foreign objects with the cluster's label or name: those of a user, or of an earlier cluster.

use crds::{cluster::RetainPolicy, status::condition};
use planner::{names::CLUSTER_UID, plan::plan};
use serde_json::{Value, json};

use crate::model::{
    CLUSTER_NAME,
    faults::{Faults, play_with_faults},
    scenario::{Action, Expect, adopt_old_pvcs, cluster_spec, create_cluster},
    simulation::{Simulation, final_members, play_to_end, runtime},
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
fn foreign_pvcs_block_no_running_cluster() {
    let scenario = vec![
        create_cluster(3),
        (Action::Mutate(ADD_FOREIGN_PVCS), Expect::Ready),
        (Action::WipeDisk("db-1"), Expect::Anything),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (Action::Reconcile(100), Expect::Ready),
        (Action::ScaleTo(5), Expect::Ready),
    ];
    let names = final_members(&scenario);
    assert_eq!(names, ["db-0", "db-2", "db-3", "db-4", "db-5"]);
    play_with_faults("foreign PVCs", &scenario, Faults::sparse_from_step(1));

    // They block the cluster only when it needs one of their names.
    let scenario = vec![
        create_cluster(5),
        (Action::Mutate(ADD_FOREIGN_PVCS), Expect::Ready),
        (Action::ScaleTo(9), Expect::Stalled("NameConflict")),
        (
            Action::Mutate(|world| world.delete_pvc("db-7")),
            Expect::Ready,
        ),
    ];
    play_to_end(&scenario);
}

/// A member's PVC has lost its label. Its owner is unknown, so the operator waits for a user.
#[test]
fn name_conflict_blocks_no_renewal() {
    let remove_uid_label: fn(&mut World) = |world| {
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-1", |pvc| {
                let labels = pvc["metadata"]["labels"].as_object_mut();
                labels.unwrap().remove(CLUSTER_UID);
            });
    };
    let mut spec = cluster_spec(3);
    spec.tls.enabled = Some(true);
    let conflict = Expect::Stalled("NameConflict");

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let scenario = vec![
            (Action::CreateCluster(spec), Expect::Ready),
            (Action::Mutate(remove_uid_label), conflict),
        ];
        sim.play(&scenario).await;
        sim.world.lock().skip_days(DAYS_UNTIL_RENEWAL);
        sim.play(&vec![(Action::Reconcile(100), conflict)]).await;
        let world = sim.world.lock();
        assert_eq!(world.processes.len(), 3);
        world.assert_certificates_are_fresh();
    });
}

/// Adopting a PVC that is about to be deleted would create a cluster without its data.
#[test]
fn pvcs_awaiting_deletion_are_not_adopted() {
    let mut spec = cluster_spec(3);
    spec.storage.retain.on_delete = RetainPolicy::Delete;
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![(Action::CreateCluster(spec), Expect::Ready)])
            .await;
        sim.apply(&Action::RecreateCluster(cluster_spec(3)));
        sim.apply(&Action::Mutate(adopt_old_pvcs));
        // The garbage collector has not run yet.
        for _ in 0..5 {
            sim.context.run_pass(NAMESPACE, CLUSTER_NAME).await.unwrap();
        }
        let message_of = |name: &str| sim.world.lock().condition(name).message;
        assert_eq!(message_of(condition::STALLED), "no action is needed");
        let message = message_of(condition::RECONCILING);
        assert!(message.starts_with("waiting until "), "{message}");
        sim.play(&vec![(Action::Reconcile(2), Expect::Ready)]).await;
    });
}

/// After `kubectl delete --cascade=orphan` the same cluster is created again. The members keep running without an
/// owner.
#[test]
fn orphans_are_reported_with_delete_command() {
    let orphan_and_recreate: fn(&mut World) = |world| {
        let cluster = ["etcdclusters", NAMESPACE, CLUSTER_NAME].map(str::to_owned);
        let cluster = world.store.objects.remove(&cluster.into()).unwrap();
        let is_owned = |object: &Value| {
            object["metadata"]["ownerReferences"][0]["uid"] == cluster["metadata"]["uid"]
        };
        let owned: Vec<_> = world
            .store
            .objects
            .iter()
            .filter(|(_, object)| is_owned(object))
            .map(|(key, _)| key.clone())
            .collect();
        for (plural, namespace, name) in owned {
            world.store.change(&plural, &namespace, &name, |object| {
                object["metadata"]["ownerReferences"].take();
            });
        }
        let recreated = json!({ "metadata": { "name": CLUSTER_NAME }, "spec": cluster["spec"] });
        world.store.create("etcdclusters", NAMESPACE, recreated);
    };

    // Does what the command in the message does.
    let delete_orphans: fn(&mut World) = |world| {
        let own_uid = world.cluster(CLUSTER_NAME).unwrap().metadata.uid.unwrap();
        world.store.objects.retain(|(plural, ..), object| {
            let uid = &object["metadata"]["labels"][CLUSTER_UID];
            let is_orphan = uid.is_string() && *uid != own_uid;
            !is_orphan || matches!(plural.as_str(), "persistentvolumeclaims" | "pods")
        });
    };

    let conflict = Expect::Stalled("NameConflict");
    let mut scenario = vec![
        create_cluster(3),
        (Action::Mutate(orphan_and_recreate), conflict),
        (Action::Mutate(adopt_old_pvcs), conflict),
    ];
    let sim = play_to_end(&scenario);
    let message = sim.world.lock().condition(condition::STALLED).message;
    let command = "kubectl -n prod delete statefulset,service,";
    assert!(message.contains(command), "{message}");
    assert_eq!(sim.world.lock().processes.len(), 3);

    scenario.push((Action::Mutate(delete_orphans), Expect::Ready));
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);
    play_with_faults("orphaned objects", &scenario, Faults::sparse_from_step(3));
}
