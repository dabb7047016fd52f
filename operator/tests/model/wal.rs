//! Members with a second PVC for their WAL. `world/servers.rs` checks that a member always starts with its own WAL.

use crds::EtcdClusterSpec;
use serde_json::{Value, from_value, json};

use crate::model::{
    ADOPT, Do, End, Scenario, backups, created, moments, play_to_end, play_with_faults, replicas,
    sized, some,
    world::{NAMESPACE, World, text},
};

const CLAIMS: &str = "persistentvolumeclaims";

fn set_wal(spec: &mut EtcdClusterSpec, wal: Value) {
    spec.storage.wal = from_value(wal).unwrap();
    spec.storage.retain.on_replace = "Delete".to_owned();
}

const ADD: fn(&mut EtcdClusterSpec) = |spec| set_wal(spec, json!({}));
const REMOVE: fn(&mut EtcdClusterSpec) = |spec| set_wal(spec, Value::Null);
const ELASTIC: fn(&mut EtcdClusterSpec) =
    |spec| set_wal(spec, json!({ "storageClassName": "elastic" }));

fn with(change: fn(&mut EtcdClusterSpec), replicas: i32) -> Box<EtcdClusterSpec> {
    let mut spec = sized(replicas);
    change(&mut spec);
    spec
}

/// Plays a scenario, and returns the name, StorageClass and size of each WAL PVC that is left.
fn wal_claims(scenario: &Scenario) -> Vec<String> {
    let scenario = [scenario.clone(), vec![(Do::Passes(5), End::Ready)]].concat();
    let run = play_to_end(&scenario);
    let world = run.world.lock();
    let claims = world.store.all(CLAIMS).into_iter();
    let claims = claims.filter_map(|claim| {
        let (metadata, spec) = (&claim["metadata"], &claim["spec"]);
        let name = text(&metadata["name"]);
        let data = world
            .store
            .get(CLAIMS, NAMESPACE, name.strip_suffix("-wal")?);
        let data = &data.unwrap()["metadata"];
        assert_eq!(metadata["ownerReferences"][0]["uid"], data["uid"]);
        assert_eq!(metadata["labels"], data["labels"]);
        let size = text(&spec["resources"]["requests"]["storage"]);
        Some(format!("{name} {} {size}", text(&spec["storageClassName"])))
    });
    claims.collect()
}

fn of(members: &[i64], claim: &str) -> Vec<String> {
    let line = |member| format!("db-{member}-wal {claim}");
    members.iter().map(line).collect()
}

/// A cluster whose WAL PVCs are created, expanded, adopted and deleted.
pub fn whole_life() -> Scenario {
    let larger: fn(&mut EtcdClusterSpec) = |spec| {
        set_wal(
            spec,
            json!({ "storageClassName": "elastic", "size": "4Gi" }),
        )
    };
    vec![
        (Do::Create(with(ELASTIC, 3)), End::Ready),
        (Do::Spec(larger), End::Ready),
        (
            Do::Replace(with(larger, 3)),
            End::Stalled("AdoptionRequired"),
        ),
        (Do::Hand(ADOPT), End::Ready),
        (Do::Spec(replicas(1)), End::Ready),
    ]
}

#[test]
fn a_wal_volume_is_expanded_adopted_and_deleted_with_its_data_volume() {
    assert_eq!(wal_claims(&whole_life()), of(&[0], "elastic 4Gi"));
    play_with_faults("WAL volumes", &whole_life(), some(0));
}

#[test]
fn members_are_replaced_to_get_change_or_lose_a_wal_volume() {
    let mut scenario = vec![created(3), (Do::Spec(ADD), End::Ready)];
    assert_eq!(wal_claims(&scenario), of(&[3, 4, 5], "standard 2Gi"));
    scenario = vec![(Do::Create(with(ADD, 1)), End::Ready)];
    let smaller: fn(&mut EtcdClusterSpec) = |spec| set_wal(spec, json!({ "size": "1Gi" }));
    let larger: fn(&mut EtcdClusterSpec) = |spec| set_wal(spec, json!({ "size": "4Gi" }));
    for (change, left) in [
        (ELASTIC, of(&[1], "elastic 2Gi")),
        (smaller, of(&[1], "standard 1Gi")),
        (larger, of(&[1], "standard 4Gi")),
        (REMOVE, Vec::new()),
    ] {
        let changed = [scenario.clone(), vec![(Do::Spec(change), End::Ready)]].concat();
        assert_eq!(wal_claims(&changed), left);
    }
    scenario = vec![created(1), (Do::Spec(ADD), End::Ready)];
    play_with_faults("a WAL volume is added", &scenario, some(1));
}

#[test]
fn a_change_of_mind_about_the_wal_ends_as_the_spec_says() {
    for passes in moments(30, 1) {
        let scenario = vec![
            (Do::Create(with(ADD, 1)), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Spec(REMOVE), End::Ready),
        ];
        assert!(wal_claims(&scenario).is_empty(), "after {passes} passes");
    }
}

#[test]
fn a_wrong_storage_class_of_the_wal_can_be_corrected() {
    let wrong: fn(&mut EtcdClusterSpec) =
        |spec| set_wal(spec, json!({ "storageClassName": "elastik" }));
    let both: fn(&mut EtcdClusterSpec) = |spec| {
        set_wal(spec, json!({ "storageClassName": "elastik" }));
        spec.storage.storage_class_name = Some("elastik".to_owned());
    };
    let right: fn(&mut EtcdClusterSpec) = |spec| {
        ELASTIC(spec);
        spec.storage.storage_class_name = None;
    };
    for (first, then, left) in [
        (wrong, right, of(&[0], "elastic 2Gi")),
        (both, right, of(&[0], "elastic 2Gi")),
        (wrong, REMOVE, Vec::new()),
    ] {
        let scenario = vec![
            (Do::Create(with(first, 1)), End::Any),
            (Do::Passes(30), End::Any),
            (Do::Spec(then), End::Ready),
        ];
        assert_eq!(wal_claims(&scenario), left);
        play_with_faults("the class of the WAL corrected", &scenario, some(2));
    }
}

#[test]
fn a_member_that_loses_its_wal_is_replaced() {
    let deleted: fn(&mut World) = |world| world.delete_claim("db-1-wal");
    let lost: fn(&mut World) = |world| world.lose_disk("db-1-wal");
    for loss in [deleted, lost] {
        for end_pod in [Do::DeletePod("db-1-0"), Do::DeleteSet("db-1")] {
            let scenario = vec![
                (Do::Create(with(ADD, 3)), End::Ready),
                (Do::Hand(loss), End::Any),
                (end_pod, End::Ready),
            ];
            assert_eq!(wal_claims(&scenario), of(&[0, 2, 3], "standard 2Gi"));
        }
    }
}

/// Velero, for one, drops owner references.
#[test]
fn a_wal_volume_without_an_owner_gets_its_data_volume_again() {
    let disown: fn(&mut World) = |world| {
        world.store.change(CLAIMS, NAMESPACE, "db-0-wal", |claim| {
            claim["metadata"]["ownerReferences"] = json!([]);
        });
    };
    let scenario = vec![
        (Do::Create(with(ADD, 1)), End::Ready),
        (Do::Hand(disown), End::Any),
        (Do::Replace(with(ADD, 1)), End::Stalled("AdoptionRequired")),
        (Do::Hand(disown), End::Any),
        (Do::Hand(ADOPT), End::Ready),
    ];
    assert_eq!(wal_claims(&scenario), of(&[0], "standard 2Gi"));
}

#[test]
fn a_new_member_never_gets_the_wal_of_an_earlier_cluster() {
    let leave_only_the_wal: fn(&mut World) = |world| {
        world.store.change(CLAIMS, NAMESPACE, "db-0-wal", |claim| {
            claim["metadata"]["ownerReferences"] = json!([]);
        });
        world.delete_claim("db-0");
    };
    let scenario = vec![
        (Do::Create(with(ADD, 1)), End::Ready),
        (Do::Delete, End::Gone),
        (Do::Hand(leave_only_the_wal), End::Gone),
        (Do::Create(with(ADD, 1)), End::Stalled("NameConflict")),
        (Do::DeleteClaim("db-0-wal"), End::Ready),
    ];
    assert_eq!(wal_claims(&scenario), of(&[0], "standard 2Gi"));
}

#[test]
fn a_restore_fills_both_volumes() {
    let mut spec = backups::backed_up(1);
    ADD(&mut spec);
    let restore = vec![(backups::RESTORE_IT, backups::COMPLETED)];
    let scenario = backups::with_backups(spec, restore);
    assert_eq!(wal_claims(&scenario), of(&[1], "standard 2Gi"));
    play_with_faults("a restore with a WAL volume", &scenario, some(2));
}
