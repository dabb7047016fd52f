//! Members with a second PVC for their WAL. `world/servers.rs` checks that a member always starts with its own WAL.

use crds::EtcdClusterSpec;
use serde_json::{Value, from_value, json};

use crate::model::{
    backups,
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, PASSES_TO_MAKE_PROGRESS, Scenario, SpecEdit, annotate_to_adopt_pvcs,
        create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::run_scenario,
    world::{NAMESPACE, World, string_of},
};

const PVCS: &str = "persistentvolumeclaims";

/// Sets `spec.storage.wal`. The PVCs of replaced members are deleted, so that only those of current members remain.
fn set_wal(spec: &mut EtcdClusterSpec, wal: Value) {
    spec.storage.wal = from_value(wal).unwrap();
    spec.storage.retain.on_replace = "Delete".to_owned();
}

const ADD_WAL: SpecEdit = |spec| set_wal(spec, json!({}));
const REMOVE_WAL: SpecEdit = |spec| set_wal(spec, Value::Null);
const ADD_EXPANDABLE_WAL: SpecEdit =
    |spec| set_wal(spec, json!({ "storageClassName": "expandable" }));

fn edited(mut spec: Box<EtcdClusterSpec>, change: SpecEdit) -> Box<EtcdClusterSpec> {
    change(&mut spec);
    spec
}

/// Plays a scenario, and returns the name, StorageClass and size of each WAL PVC that is left.
fn wal_pvcs_after(scenario: &Scenario) -> Vec<String> {
    let scenario = [
        scenario.clone(),
        vec![Action::ReconcileTimes(5).then_wait_for(Expect::Ready)],
    ]
    .concat();
    let sim = run_scenario(&scenario);
    let world = sim.world.lock();
    world
        .store
        .list_objects(PVCS)
        .into_iter()
        .filter_map(|pvc| {
            let metadata = &pvc["metadata"];
            let spec = &pvc["spec"];
            let name = string_of(&metadata["name"]);
            let data_pvc = world.store.get(PVCS, NAMESPACE, name.strip_suffix("-wal")?);
            let data_pvc = &data_pvc.unwrap()["metadata"];
            // A WAL PVC is owned by its member's data PVC, and has the same labels.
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

/// The result of [`wal_pvcs_after`] if the members with these numbers have such a WAL PVC.
fn wal_pvcs_of_members(members: &[i64], class_and_size: &str) -> Vec<String> {
    let line = |member| format!("db-{member}-wal {class_and_size}");
    members.iter().map(line).collect()
}

/// A cluster whose WAL PVCs are created, expanded, adopted and deleted.
pub fn wal_lifecycle() -> Scenario {
    let expand_wal_to_4_gi: SpecEdit = |spec| {
        set_wal(
            spec,
            json!({ "storageClassName": "expandable", "size": "4Gi" }),
        )
    };
    vec![
        Action::CreateCluster(edited(spec_with_replicas(3), ADD_EXPANDABLE_WAL))
            .then_wait_for(Expect::Ready),
        Action::EditSpec(expand_wal_to_4_gi).then_wait_for(Expect::Ready),
        Action::RecreateCluster(edited(spec_with_replicas(3), expand_wal_to_4_gi))
            .then_wait_for(Expect::Stalled("AdoptionRequired")),
        Action::ChangeWorld(annotate_to_adopt_pvcs).then_wait_for(Expect::Ready),
        Action::ScaleTo(1).then_wait_for(Expect::Ready),
    ]
}

#[test]
fn wal_volume_follows_its_data_volume() {
    assert_eq!(
        wal_pvcs_after(&wal_lifecycle()),
        wal_pvcs_of_members(&[0], "expandable 4Gi")
    );
    assert_survives_faults(
        "WAL volumes",
        &wal_lifecycle(),
        FaultPoints::sampled_after_steps(0),
    );
}

#[test]
fn wal_change_replaces_members() {
    let mut scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(ADD_WAL).then_wait_for(Expect::Ready),
    ];
    assert_eq!(
        wal_pvcs_after(&scenario),
        wal_pvcs_of_members(&[3, 4, 5], "standard 2Gi")
    );

    // Each of these changes replaces the only member db-0 by db-1.
    scenario = vec![
        Action::CreateCluster(edited(spec_with_replicas(1), ADD_WAL)).then_wait_for(Expect::Ready),
    ];
    let smaller: SpecEdit = |spec| set_wal(spec, json!({ "size": "1Gi" }));
    let larger: SpecEdit = |spec| set_wal(spec, json!({ "size": "4Gi" }));
    for (change, expected) in [
        (
            ADD_EXPANDABLE_WAL,
            wal_pvcs_of_members(&[1], "expandable 2Gi"),
        ),
        (smaller, wal_pvcs_of_members(&[1], "standard 1Gi")),
        (larger, wal_pvcs_of_members(&[1], "standard 4Gi")),
        (REMOVE_WAL, Vec::new()),
    ] {
        let changed = [
            scenario.clone(),
            vec![Action::EditSpec(change).then_wait_for(Expect::Ready)],
        ]
        .concat();
        assert_eq!(wal_pvcs_after(&changed), expected);
    }

    scenario = vec![
        create_cluster_with_replicas(1),
        Action::EditSpec(ADD_WAL).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "a WAL volume is added",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

#[test]
fn wal_removal_during_creation_converges() {
    for delay_in_passes in sample_delays(1..30) {
        let scenario = vec![
            Action::CreateCluster(edited(spec_with_replicas(1), ADD_WAL)).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::EditSpec(REMOVE_WAL).then_wait_for(Expect::Ready),
        ];
        assert!(
            wal_pvcs_after(&scenario).is_empty(),
            "after {delay_in_passes} passes"
        );
    }
}

#[test]
fn wrong_wal_storage_class_is_correctable() {
    let misspell_wal_class: SpecEdit =
        |spec| set_wal(spec, json!({ "storageClassName": "expandible" }));
    let misspell_both_classes: SpecEdit = |spec| {
        set_wal(spec, json!({ "storageClassName": "expandible" }));
        spec.storage.storage_class_name = Some("expandible".to_owned());
    };
    let correct_classes: SpecEdit = |spec| {
        ADD_EXPANDABLE_WAL(spec);
        spec.storage.storage_class_name = None;
    };

    for (mistake, correction, expected) in [
        (
            misspell_wal_class,
            correct_classes,
            wal_pvcs_of_members(&[0], "expandable 2Gi"),
        ),
        (
            misspell_both_classes,
            correct_classes,
            wal_pvcs_of_members(&[0], "expandable 2Gi"),
        ),
        (misspell_wal_class, REMOVE_WAL, Vec::new()),
    ] {
        let scenario = vec![
            Action::CreateCluster(edited(spec_with_replicas(1), mistake)).then_continue(),
            Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_continue(),
            Action::EditSpec(correction).then_wait_for(Expect::Ready),
        ];
        assert_eq!(wal_pvcs_after(&scenario), expected);
        assert_survives_faults(
            "the class of the WAL corrected",
            &scenario,
            FaultPoints::sampled_after_steps(2),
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
                Action::CreateCluster(edited(spec_with_replicas(3), ADD_WAL))
                    .then_wait_for(Expect::Ready),
                Action::ChangeWorld(loss).then_continue(),
                restart.then_wait_for(Expect::Ready),
            ];
            assert_eq!(
                wal_pvcs_after(&scenario),
                wal_pvcs_of_members(&[0, 2, 3], "standard 2Gi")
            );
        }
    }
}

/// Some backup tools, such as Velero, drop owner references when they restore a PVC.
#[test]
fn wal_volume_regains_its_owner() {
    let remove_owner: fn(&mut World) = |world| {
        world.store.change(PVCS, NAMESPACE, "db-0-wal", |pvc| {
            pvc["metadata"]["ownerReferences"] = json!([]);
        });
    };
    let scenario = vec![
        Action::CreateCluster(edited(spec_with_replicas(1), ADD_WAL)).then_wait_for(Expect::Ready),
        Action::ChangeWorld(remove_owner).then_continue(),
        Action::RecreateCluster(edited(spec_with_replicas(1), ADD_WAL))
            .then_wait_for(Expect::Stalled("AdoptionRequired")),
        Action::ChangeWorld(remove_owner).then_continue(),
        Action::ChangeWorld(annotate_to_adopt_pvcs).then_wait_for(Expect::Ready),
    ];
    assert_eq!(
        wal_pvcs_after(&scenario),
        wal_pvcs_of_members(&[0], "standard 2Gi")
    );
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
        Action::CreateCluster(edited(spec_with_replicas(1), ADD_WAL)).then_wait_for(Expect::Ready),
        Action::DeleteCluster.then_wait_for(Expect::NoCluster),
        Action::ChangeWorld(leave_only_the_wal).then_wait_for(Expect::NoCluster),
        Action::CreateCluster(edited(spec_with_replicas(1), ADD_WAL))
            .then_wait_for(Expect::Stalled("NameConflict")),
        Action::DeletePvc("db-0-wal").then_wait_for(Expect::Ready),
    ];
    assert_eq!(
        wal_pvcs_after(&scenario),
        wal_pvcs_of_members(&[0], "standard 2Gi")
    );
}

#[test]
fn a_restore_fills_both_volumes() {
    let mut spec = backups::backup_spec_with_replicas(1);
    ADD_WAL(&mut spec);
    let restore = vec![(backups::REQUEST_RESTORE, backups::RESTORE_COMPLETED)];
    let scenario = backups::scenario_with_backups(spec, restore);
    assert_eq!(
        wal_pvcs_after(&scenario),
        wal_pvcs_of_members(&[1], "standard 2Gi")
    );
    assert_survives_faults(
        "a restore with a WAL volume",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );
}
