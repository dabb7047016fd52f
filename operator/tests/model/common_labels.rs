//! `spec.commonLabels` and `spec.commonAnnotations`.

use crds::{EtcdClusterSpec, cluster::Services};
use serde_json::{Value, json};

use crate::model::{
    backups::spec_with_backups,
    faults::{Faults, play_with_faults},
    scenario::{Action, Expect, Scenario, SpecEdit, cluster_spec},
    simulation::play_to_end,
    world::{NAMESPACE, World},
};

const KINDS: [&str; 9] = [
    "configmaps",
    "deployments",
    "networkpolicies",
    "persistentvolumeclaims",
    "poddisruptionbudgets",
    "pods",
    "secrets",
    "services",
    "statefulsets",
];

fn set_team(spec: &mut EtcdClusterSpec, team: &str) {
    spec.common_labels.insert("team".into(), team.into());
    spec.common_annotations.insert("owner".into(), team.into());
    // The operator's own label takes precedence.
    let name = "app.kubernetes.io/name";
    spec.common_labels.insert(name.into(), "other".into());
}

/// Checks every object. The client Service has a label of its own.
fn assert_team(world: &World, team: &Value) {
    for kind in KINDS {
        let objects = world.store.all(kind);
        assert!(!objects.is_empty(), "{kind}");
        for object in objects {
            let metadata = &object["metadata"];
            let is_client_service = kind == "services" && metadata["name"] == "db-client";
            let label = if is_client_service {
                &json!("own")
            } else {
                team
            };
            assert_eq!(metadata["labels"]["team"], *label, "{kind}: {metadata}");
            assert_eq!(
                metadata["annotations"]["owner"], *team,
                "{kind}: {metadata}"
            );
            assert_ne!(metadata["labels"]["app.kubernetes.io/name"], "other");
        }
    }
}

#[test]
fn client_service_loses_metadata_removed_from_spec() {
    let mut spec = cluster_spec(1);
    let client = &mut spec.services.client;
    client.labels.insert("team".into(), "shop".into());
    client.annotations.insert("internal".into(), "true".into());
    let has_label_and_annotation = |scenario: &Scenario| {
        let sim = play_to_end(scenario);
        let world = sim.world.lock();
        let service = world.store.get("services", NAMESPACE, "db-client");
        let metadata = &service.unwrap()["metadata"];
        (
            metadata["labels"]["team"].is_string(),
            metadata["annotations"]["internal"].is_string(),
        )
    };

    let mut scenario = vec![(Action::CreateCluster(spec), Expect::Ready)];
    assert_eq!(has_label_and_annotation(&scenario), (true, true));

    let reset_services: SpecEdit = |spec| spec.services = Services::default();
    scenario.push((Action::EditSpec(reset_services), Expect::Ready));
    assert_eq!(has_label_and_annotation(&scenario), (false, false));
}

#[test]
fn common_labels_are_applied_and_removed() {
    let mut spec = spec_with_backups(3);
    spec.tls.enabled = Some(true);
    spec.services
        .client
        .labels
        .insert("team".into(), "own".into());
    set_team(&mut spec, "shop");
    let settle = || (Action::Reconcile(30), Expect::Ready);
    let label_by_hand: fn(&mut World) = |world| {
        let label = |pvc: &mut Value| pvc["metadata"]["labels"]["manual"] = json!("1");
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-0", label);
    };
    let mut scenario = vec![(Action::CreateCluster(spec), Expect::Ready), settle()];
    assert_team(&play_to_end(&scenario).world.lock(), &json!("shop"));

    scenario.extend([
        (Action::Mutate(label_by_hand), Expect::Ready),
        (
            Action::EditSpec(|spec| set_team(spec, "orders")),
            Expect::Ready,
        ),
        settle(),
    ]);
    assert_team(&play_to_end(&scenario).world.lock(), &json!("orders"));
    play_with_faults(
        "common labels change",
        &scenario,
        Faults::sparse_from_step(3),
    );

    let remove_common_metadata: SpecEdit = |spec| {
        spec.common_labels.clear();
        spec.common_annotations.clear();
    };
    scenario.extend([
        (Action::EditSpec(remove_common_metadata), Expect::Ready),
        settle(),
    ]);
    let sim = play_to_end(&scenario);
    let world = sim.world.lock();
    assert_team(&world, &Value::Null);
    let pvc = world.store.pvc("db-0");
    assert_eq!(pvc.unwrap()["metadata"]["labels"]["manual"], "1");
}
