//! Members with a second PVC for their WAL. `world/servers.rs` checks that a member always starts with its own WAL.

use crds::EtcdClusterSpec;
use serde_json::{Value, from_value, json};

use crate::model::{
    backups,
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, Scenario, SpecEdit, adopt_old_pvcs, cluster_spec, create_cluster},
    simulation::play_to_end,
    world::{NAMESPACE, World, string_of},
};

const PVCS: &str = "persistentvolumeclaims";

fn set_wal(spec: &mut EtcdClusterSpec, wal: Value) {
    spec.storage.wal = from_value(wal).unwrap();
    spec.storage.retain.on_replace = "Delete".to_owned();
}

const ADD_WAL: SpecEdit = |spec| set_wal(spec, json!({}));
const REMOVE_WAL: SpecEdit = |spec| set_wal(spec, Value::Null);
const USE_EXPANDABLE_CLASS: SpecEdit =
    |spec| set_wal(spec, json!({ "storageClassName": "elastic" }));

fn spec_with(change: SpecEdit, replicas: i32) -> Box<EtcdClusterSpec> {
    let mut spec = cluster_spec(replicas);
    change(&mut spec);
    spec
}

/// Plays a scenario, and returns the name, StorageClass and size of each WAL PVC that is left.
fn final_wal_pvcs(scenario: &Scenario) -> Vec<String> {
    let scenario = [
        scenario.clone(),
        vec![(Action::Reconcile(5), Expect::Ready)],
    ]
    .concat();
    let sim = play_to_end(&scenario);
    let world = sim.world.lock();
    world
        .store
        .all(PVCS)
        .into_iter()
        .filter_map(|pvc| {
            let metadata = &pvc["metadata"];
            let spec = &pvc["spec"];
            let name = string_of(&metadata["name"]);
            let data_pvc = world.store.get(PVCS, NAMESPACE, name.strip_suffix("-wal")?);
            let data_pvc = &data_pvc.unwrap()["metadata"];
            assert_eq!(metadata["ownerReferences"][0]["uid"], data_pvc["uid"]);
            assert_eq!(metadata["labels"], data_pvc["labels"]);
            let size = string_of(&spec["resources"]["requests"]["storage"]);
            Some(format!(
                "{name} {} {size}",
                string_of(&spec["storageClassName"])
            ))
        })
        .collect()
}

fn wal_pvcs_of(members: &[i64], class_and_size: &str) -> Vec<String> {
    let line = |member| format!("db-{member}-wal {class_and_size}");
    members.iter().map(line).collect()
}

/// A cluster whose WAL PVCs are created, expanded, adopted and deleted.
pub fn wal_lifecycle() -> Scenario {
    let larger: SpecEdit = |spec| {
        set_wal(
            spec,
            json!({ "storageClassName": "elastic", "size": "4Gi" }),
        )
    };
    vec![
        (
            Action::CreateCluster(spec_with(USE_EXPANDABLE_CLASS, 3)),
            Expect::Ready,
        ),
        (Action::EditSpec(larger), Expect::Ready),
        (
            Action::RecreateCluster(spec_with(larger, 3)),
            Expect::Stalled("AdoptionRequired"),
        ),
        (Action::Mutate(adopt_old_pvcs), Expect::Ready),
        (Action::ScaleTo(1), Expect::Ready),
    ]
}

#[test]
fn wal_volume_follows_its_data_volume() {
    assert_eq!(
        final_wal_pvcs(&wal_lifecycle()),
        wal_pvcs_of(&[0], "elastic 4Gi")
    );
    play_with_faults("WAL volumes", &wal_lifecycle(), Faults::sparse_from_step(0));
}

#[test]
fn wal_change_replaces_members() {
    let mut scenario = vec![
        create_cluster(3),
        (Action::EditSpec(ADD_WAL), Expect::Ready),
    ];
    assert_eq!(
        final_wal_pvcs(&scenario),
        wal_pvcs_of(&[3, 4, 5], "standard 2Gi")
    );

    scenario = vec![(Action::CreateCluster(spec_with(ADD_WAL, 1)), Expect::Ready)];
    let smaller: SpecEdit = |spec| set_wal(spec, json!({ "size": "1Gi" }));
    let larger: SpecEdit = |spec| set_wal(spec, json!({ "size": "4Gi" }));
    for (change, expected) in [
        (USE_EXPANDABLE_CLASS, wal_pvcs_of(&[1], "elastic 2Gi")),
        (smaller, wal_pvcs_of(&[1], "standard 1Gi")),
        (larger, wal_pvcs_of(&[1], "standard 4Gi")),
        (REMOVE_WAL, Vec::new()),
    ] {
        let changed = [
            scenario.clone(),
            vec![(Action::EditSpec(change), Expect::Ready)],
        ]
        .concat();
        assert_eq!(final_wal_pvcs(&changed), expected);
    }

    scenario = vec![
        create_cluster(1),
        (Action::EditSpec(ADD_WAL), Expect::Ready),
    ];
    play_with_faults(
        "a WAL volume is added",
        &scenario,
        Faults::sparse_from_step(1),
    );
}

#[test]
fn wal_removal_during_creation_converges() {
    for passes in sample_of(1..30) {
        let scenario = vec![
            (
                Action::CreateCluster(spec_with(ADD_WAL, 1)),
                Expect::Anything,
            ),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::EditSpec(REMOVE_WAL), Expect::Ready),
        ];
        assert!(
            final_wal_pvcs(&scenario).is_empty(),
            "after {passes} passes"
        );
    }
}

#[test]
fn wrong_wal_storage_class_is_correctable() {
    let misspell_wal_class: SpecEdit =
        |spec| set_wal(spec, json!({ "storageClassName": "elastik" }));
    let misspell_both_classes: SpecEdit = |spec| {
        set_wal(spec, json!({ "storageClassName": "elastik" }));
        spec.storage.storage_class_name = Some("elastik".to_owned());
    };
    let correct_classes: SpecEdit = |spec| {
        USE_EXPANDABLE_CLASS(spec);
        spec.storage.storage_class_name = None;
    };

    for (mistake, correction, expected) in [
        (
            misspell_wal_class,
            correct_classes,
            wal_pvcs_of(&[0], "elastic 2Gi"),
        ),
        (
            misspell_both_classes,
            correct_classes,
            wal_pvcs_of(&[0], "elastic 2Gi"),
        ),
        (misspell_wal_class, REMOVE_WAL, Vec::new()),
    ] {
        let scenario = vec![
            (
                Action::CreateCluster(spec_with(mistake, 1)),
                Expect::Anything,
            ),
            (Action::Reconcile(30), Expect::Anything),
            (Action::EditSpec(correction), Expect::Ready),
        ];
        assert_eq!(final_wal_pvcs(&scenario), expected);
        play_with_faults(
            "the class of the WAL corrected",
            &scenario,
            Faults::sparse_from_step(2),
        );
    }
}

#[test]
fn a_member_that_loses_its_wal_is_replaced() {
    let deleted: fn(&mut World) = |world| world.delete_pvc("db-1-wal");
    let lost: fn(&mut World) = |world| world.mark_pvc_lost("db-1-wal");
    for loss in [deleted, lost] {
        for restart in [
            Action::DeletePod("db-1-0"),
            Action::DeleteStatefulSet("db-1"),
        ] {
            let scenario = vec![
                (Action::CreateCluster(spec_with(ADD_WAL, 3)), Expect::Ready),
                (Action::Mutate(loss), Expect::Anything),
                (restart, Expect::Ready),
            ];
            assert_eq!(
                final_wal_pvcs(&scenario),
                wal_pvcs_of(&[0, 2, 3], "standard 2Gi")
            );
        }
    }
}

/// Velero, for one, drops owner references.
#[test]
fn wal_volume_regains_its_owner() {
    let remove_owner: fn(&mut World) = |world| {
        world.store.change(PVCS, NAMESPACE, "db-0-wal", |pvc| {
            pvc["metadata"]["ownerReferences"] = json!([]);
        });
    };
    let scenario = vec![
        (Action::CreateCluster(spec_with(ADD_WAL, 1)), Expect::Ready),
        (Action::Mutate(remove_owner), Expect::Anything),
        (
            Action::RecreateCluster(spec_with(ADD_WAL, 1)),
            Expect::Stalled("AdoptionRequired"),
        ),
        (Action::Mutate(remove_owner), Expect::Anything),
        (Action::Mutate(adopt_old_pvcs), Expect::Ready),
    ];
    assert_eq!(final_wal_pvcs(&scenario), wal_pvcs_of(&[0], "standard 2Gi"));
}

#[test]
fn leftover_wal_volume_blocks_new_cluster() {
    let leave_only_the_wal: fn(&mut World) = |world| {
        world.store.change(PVCS, NAMESPACE, "db-0-wal", |pvc| {
            pvc["metadata"]["ownerReferences"] = json!([]);
        });
        world.delete_pvc("db-0");
    };
    let scenario = vec![
        (Action::CreateCluster(spec_with(ADD_WAL, 1)), Expect::Ready),
        (Action::DeleteCluster, Expect::NoCluster),
        (Action::Mutate(leave_only_the_wal), Expect::NoCluster),
        (
            Action::CreateCluster(spec_with(ADD_WAL, 1)),
            Expect::Stalled("NameConflict"),
        ),
        (Action::DeletePvc("db-0-wal"), Expect::Ready),
    ];
    assert_eq!(final_wal_pvcs(&scenario), wal_pvcs_of(&[0], "standard 2Gi"));
}

#[test]
fn a_restore_fills_both_volumes() {
    let mut spec = backups::spec_with_backups(1);
    ADD_WAL(&mut spec);
    let restore = vec![(backups::REQUEST_RESTORE, backups::RESTORE_COMPLETED)];
    let scenario = backups::after_first_backup(spec, restore);
    assert_eq!(final_wal_pvcs(&scenario), wal_pvcs_of(&[1], "standard 2Gi"));
    play_with_faults(
        "a restore with a WAL volume",
        &scenario,
        Faults::sparse_from_step(2),
    );
}
