//! `spec.commonLabels` and `spec.commonAnnotations`.

use crds::{EtcdClusterSpec, cluster::Services};
use serde_json::{Value, json};

use crate::model::{
    backups::backup_spec_with_replicas,
    faults::{FaultPoints, assert_survives_faults},
    scenario::{Action, Expect, PASSES_TO_MAKE_PROGRESS, Scenario, SpecEdit, spec_with_replicas},
    simulation::run_scenario,
    world::{NAMESPACE, World},
};

/// The kinds of objects that get the common labels and annotations.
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

fn set_common_team_metadata(spec: &mut EtcdClusterSpec, team: &str) {
    spec.common_labels.insert("team".into(), team.into());
    spec.common_annotations.insert("owner".into(), team.into());
    // The operator's own label takes precedence.
    let name = "app.kubernetes.io/name";
    spec.common_labels.insert(name.into(), "other".into());
}

/// Asserts that every object has `team` as its label and annotation. Only the client Service overrides the label.
fn assert_team(world: &World, team: &Value) {
    for kind in KINDS {
        let objects = world.store.list_objects(kind);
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
    let mut spec = spec_with_replicas(1);
    let client = &mut spec.services.client;
    client.labels.insert("team".into(), "shop".into());
    client.annotations.insert("internal".into(), "true".into());
    let has_label_and_annotation = |scenario: &Scenario| {
        let sim = run_scenario(scenario);
        let world = sim.world.lock();
        let service = world.store.get("services", NAMESPACE, "db-client");
        let metadata = &service.unwrap()["metadata"];
        (
            metadata["labels"]["team"].is_string(),
            metadata["annotations"]["internal"].is_string(),
        )
    };

    let mut scenario = vec![Action::CreateCluster(spec).then_wait_for(Expect::Ready)];
    assert_eq!(has_label_and_annotation(&scenario), (true, true));

    let reset_services: SpecEdit = |spec| spec.services = Services::default();
    scenario.push(Action::EditSpec(reset_services).then_wait_for(Expect::Ready));
    assert_eq!(has_label_and_annotation(&scenario), (false, false));
}

#[test]
fn common_labels_are_applied_and_removed() {
    let mut spec = backup_spec_with_replicas(3);
    spec.tls.enabled = Some(true);
    spec.services
        .client
        .labels
        .insert("team".into(), "own".into());
    set_common_team_metadata(&mut spec, "shop");
    let settle = || Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_wait_for(Expect::Ready);
    let label_by_hand: fn(&mut World) = |world| {
        let label = |pvc: &mut Value| pvc["metadata"]["labels"]["manual"] = json!("1");
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-0", label);
    };
    let mut scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        settle(),
    ];
    assert_team(&run_scenario(&scenario).world.lock(), &json!("shop"));

    // A changed value reaches all objects.
    scenario.extend([
        Action::ChangeWorld(label_by_hand).then_wait_for(Expect::Ready),
        Action::EditSpec(|spec| set_common_team_metadata(spec, "orders"))
            .then_wait_for(Expect::Ready),
        settle(),
    ]);
    assert_team(&run_scenario(&scenario).world.lock(), &json!("orders"));
    assert_survives_faults(
        "common labels change",
        &scenario,
        FaultPoints::sampled_after_steps(3),
    );

    // Removed labels and annotations disappear from all objects, but the label that a user added stays.
    let remove_common_metadata: SpecEdit = |spec| {
        spec.common_labels.clear();
        spec.common_annotations.clear();
    };
    scenario.extend([
        Action::EditSpec(remove_common_metadata).then_wait_for(Expect::Ready),
        settle(),
    ]);
    let sim = run_scenario(&scenario);
    let world = sim.world.lock();
    assert_team(&world, &Value::Null);
    let pvc = world.store.pvc("db-0");
    assert_eq!(pvc.unwrap()["metadata"]["labels"]["manual"], "1");
}
