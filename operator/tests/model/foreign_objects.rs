//! Foreign objects with the cluster's label or name: those of a user, or of an earlier cluster.

use crds::{cluster::RetainPolicy, status::condition};
use planner::names::CLUSTER_UID;
use serde_json::{Value, json};

use crate::model::{
    ADOPT, Do, End, NAME, Run, created, plan, play_to_end, play_with_faults, replicas, runtime,
    sized, some,
    world::{NAMESPACE, World},
};

fn claim(name: &str, labels: Value) -> Value {
    json!({
        "metadata": { "name": name, "labels": labels },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": "8Gi" } },
        },
    })
}

/// Creates a backup PVC, and a PVC of an earlier cluster whose name no member needs.
const BRING: fn(&mut World) = |world| {
    let backup = claim("backup", json!({ "cairn.dev/cluster": NAME }));
    let old = json!({ "cairn.dev/cluster": NAME, CLUSTER_UID: "old" });
    for claim in [backup, claim("db-7", old)] {
        world
            .store
            .create("persistentvolumeclaims", NAMESPACE, claim);
    }
};

#[test]
fn foreign_pvcs_block_no_running_cluster() {
    let scenario = vec![
        created(3),
        (Do::Hand(BRING), End::Ready),
        (Do::EmptyDisk("db-1"), End::Any),
        (Do::DeletePod("db-1-0"), End::Any),
        (Do::Passes(100), End::Ready),
        (Do::Spec(replicas(5)), End::Ready),
    ];
    let names = play_to_end(&scenario).world.lock().names();
    assert_eq!(names, ["db-0", "db-2", "db-3", "db-4", "db-5"]);
    play_with_faults("disks brought", &scenario, some(1));
    // They block the cluster only when it needs one of their names.
    let scenario = vec![
        created(5),
        (Do::Hand(BRING), End::Ready),
        (Do::Spec(replicas(9)), End::Stalled("NameConflict")),
        (Do::Hand(|world| world.delete_claim("db-7")), End::Ready),
    ];
    play_to_end(&scenario);
}

/// A member's PVC has lost its label. Its owner is unknown, so the operator waits for a user.
#[test]
fn certificates_are_renewed_also_when_a_name_of_the_cluster_is_taken() {
    let strip: fn(&mut World) = |world| {
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-1", |claim| {
                let labels = claim["metadata"]["labels"].as_object_mut();
                labels.unwrap().remove(CLUSTER_UID);
            });
    };
    let mut spec = sized(3);
    spec.tls.enabled = Some(true);
    let conflict = End::Stalled("NameConflict");
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let scenario = vec![(Do::Create(spec), End::Ready), (Do::Hand(strip), conflict)];
        run.live(&scenario).await;
        run.world.lock().tick += 61 * 24 * 3600 / 5;
        run.live(&vec![(Do::Passes(100), conflict)]).await;
        let world = run.world.lock();
        assert_eq!(world.lives.len(), 3);
        for life in world.lives.values() {
            let leaves = &life.files.as_ref().unwrap().leaves;
            assert!(
                leaves
                    .values()
                    .all(|leaf| leaf.renewal_time() > world.now())
            );
        }
    });
}

/// Adopting a PVC that is about to be deleted would create a cluster without its data.
#[test]
fn what_goes_with_an_earlier_cluster_is_waited_for_and_not_taken_over() {
    let mut spec = sized(3);
    spec.storage.retain.on_delete = RetainPolicy::Delete;
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&vec![(Do::Create(spec), End::Ready)]).await;
        run.act(&Do::Replace(sized(3)));
        run.act(&Do::Hand(ADOPT));
        // The garbage collector has not run yet.
        for _ in 0..5 {
            run.context.run_pass(NAMESPACE, NAME).await.unwrap();
        }
        let message_of = |name: &str| run.world.lock().condition(name).message;
        assert_eq!(message_of(condition::STALLED), "no action is needed");
        let waits = message_of(condition::RECONCILING);
        assert!(waits.starts_with("waiting until "), "{waits}");
        run.live(&vec![(Do::Passes(2), End::Ready)]).await;
    });
}

/// After `kubectl delete --cascade=orphan` the same cluster is created again. The members keep running without an
/// owner.
#[test]
fn orphaned_objects_are_reported_with_the_command_that_deletes_them() {
    let orphan: fn(&mut World) = |world| {
        let cluster = ["etcdclusters", NAMESPACE, NAME].map(str::to_owned);
        let cluster = world.store.objects.remove(&cluster.into()).unwrap();
        let owned = |object: &Value| {
            object["metadata"]["ownerReferences"][0]["uid"] == cluster["metadata"]["uid"]
        };
        let objects = world.store.objects.iter();
        let owned: Vec<_> = objects.filter(|(_, object)| owned(object)).collect();
        let owned: Vec<_> = owned.into_iter().map(|(key, _)| key.clone()).collect();
        for (plural, namespace, name) in owned {
            world.store.change(&plural, &namespace, &name, |object| {
                object["metadata"]["ownerReferences"].take();
            });
        }
        let again = json!({ "metadata": { "name": NAME }, "spec": cluster["spec"] });
        world.store.create("etcdclusters", NAMESPACE, again);
    };
    // Does what the command in the message does.
    let remove: fn(&mut World) = |world| {
        let own = world.cluster(NAME).unwrap().metadata.uid.unwrap();
        world.store.objects.retain(|(plural, ..), object| {
            let uid = &object["metadata"]["labels"][CLUSTER_UID];
            let others = uid.is_string() && *uid != own;
            !others || matches!(plural.as_str(), "persistentvolumeclaims" | "pods")
        });
    };
    let conflict = End::Stalled("NameConflict");
    let mut scenario = vec![
        created(3),
        (Do::Hand(orphan), conflict),
        (Do::Hand(ADOPT), conflict),
    ];
    let run = play_to_end(&scenario);
    let message = run.world.lock().condition(condition::STALLED).message;
    let command = "kubectl -n prod delete statefulset,service,";
    assert!(message.contains(command), "{message}");
    assert_eq!(run.world.lock().lives.len(), 3);
    scenario.push((Do::Hand(remove), End::Ready));
    assert_eq!(
        play_to_end(&scenario).world.lock().names(),
        ["db-0", "db-1", "db-2"]
    );
    play_with_faults("left behind", &scenario, some(3));
}
