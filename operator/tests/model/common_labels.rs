//! `spec.commonLabels` and `spec.commonAnnotations`.

use crds::EtcdClusterSpec;
use serde_json::{Value, json};

use crate::model::{
    Do, End,
    backups::backed_up,
    play_to_end, play_with_faults, some,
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
fn all_objects_get_common_labels_and_lose_only_these() {
    let mut spec = backed_up(3);
    spec.tls.enabled = Some(true);
    spec.services
        .client
        .labels
        .insert("team".into(), "own".into());
    set_team(&mut spec, "shop");
    let settle = || (Do::Passes(30), End::Ready);
    let label_by_hand: fn(&mut World) = |world| {
        let label = |claim: &mut Value| claim["metadata"]["labels"]["theirs"] = json!("1");
        world
            .store
            .change("persistentvolumeclaims", NAMESPACE, "db-0", label);
    };
    let mut scenario = vec![(Do::Create(spec), End::Ready), settle()];
    assert_team(&play_to_end(&scenario).world.lock(), &json!("shop"));

    scenario.extend([
        (Do::Hand(label_by_hand), End::Ready),
        (Do::Spec(|spec| set_team(spec, "orders")), End::Ready),
        settle(),
    ]);
    assert_team(&play_to_end(&scenario).world.lock(), &json!("orders"));
    play_with_faults("common labels change", &scenario, some(3));

    let remove: fn(&mut EtcdClusterSpec) = |spec| {
        spec.common_labels.clear();
        spec.common_annotations.clear();
    };
    scenario.extend([(Do::Spec(remove), End::Ready), settle()]);
    let run = play_to_end(&scenario);
    let world = run.world.lock();
    assert_team(&world, &Value::Null);
    let claim = world.store.get("persistentvolumeclaims", NAMESPACE, "db-0");
    assert_eq!(claim.unwrap()["metadata"]["labels"]["theirs"], "1");
}
