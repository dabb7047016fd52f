//! Checks that the chart grants exactly the RBAC permissions that the operator uses. They may apply in every namespace,
//! so none must be superfluous.

use std::{collections::BTreeSet, fs, path::Path};

use crds::cluster::{ExtraArg, ServiceType, Services};
use kube::Client;
use operator::kind;
use planner::names::DEFRAGMENT;
use serde_json::{Value, json};

use crate::model::{
    access,
    api::{ModelApi, Permission},
    backups,
    edited_objects::same_namespace,
    scenario::{Action, Expect, PASSES_TO_ROTATE_CA, Scenario, SpecEdit, spec_with_replicas},
    simulation::{Simulation, paused_clock_runtime},
    wal,
    world::{NAMESPACE, World},
};

/// The verbs that the operator's watches need. The model has no watches.
const WATCH_VERBS: [&str; 2] = ["list", "watch"];
/// Kubernetes requires this permission to set `blockOwnerDeletion` in an owner reference. No request uses it directly.
const FINALIZERS: &str = "etcdclusters/finalizers";

/// Objects that the operator creates for a cluster. If such a name is taken, it reads the object to find its owner.
const OBJECTS_OF_CLUSTER: [(&str, &str); 7] = [
    ("secrets", "db-client-ca"),
    ("services", "db-peer"),
    ("networkpolicies", "db"),
    ("poddisruptionbudgets", "db"),
    ("configmaps", "db-0"),
    ("persistentvolumeclaims", "db-0"),
    ("statefulsets", "db-0"),
];

/// The permissions that the chart grants. The template defines the rules above the objects that use them.
fn granted_permissions() -> BTreeSet<Permission> {
    let file = "../charts/cairn-operator/templates/clusterrole.yaml";
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    let text = fs::read_to_string(file).unwrap();
    let (rules, _) = text.split_once("{{- if ").unwrap();
    let yaml: Vec<&str> = rules
        .lines()
        .filter(|line| !line.starts_with("{{"))
        .collect();
    let rules: Vec<Value> = serde_saphyr::from_str(&yaml.join("\n")).unwrap();
    let strings_of = |rule: &Value, field: &str| -> Vec<String> {
        rule[field]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item.as_str().unwrap().to_owned())
            .collect()
    };
    let mut permissions = BTreeSet::new();
    for rule in &rules {
        for group in strings_of(rule, "apiGroups") {
            for resource in strings_of(rule, "resources") {
                for verb in strings_of(rule, "verbs") {
                    permissions.insert((group.clone(), resource.clone(), verb));
                }
            }
        }
    }
    permissions
}

/// Scenarios that together make every kind of request of the operator. Add each new step of the planner to one of them.
pub fn scenarios_with_all_requests() -> Vec<Scenario> {
    let change_service_storage_and_policy: SpecEdit = |spec| {
        let labels = &mut spec.services.client.labels;
        labels.insert("a".into(), "b".into());
        spec.services.client.r#type = ServiceType::LoadBalancer;
        spec.storage.size.0 = "16Gi".into();
        spec.network_policy.egress_to = vec![same_namespace()];
    };
    let remove_policy_and_labels: SpecEdit = |spec| {
        spec.network_policy.enabled = false;
        spec.services = Services::default();
    };
    let add_unknown_flag: SpecEdit = |spec| {
        spec.etcd.extra_args = vec![ExtraArg {
            name: "frobnicate".into(),
            value: "yes".into(),
        }];
    };
    let remove_flags: SpecEdit = |spec| spec.etcd.extra_args.clear();

    let mut spec = spec_with_replicas(3);
    spec.storage.storage_class_name = Some("expandable".into());
    spec.tls.enabled = Some(true);
    let annotations = &mut spec.services.client.annotations;
    annotations.insert("c".into(), "d".into());

    vec![
        backups::backup_lifecycle(),
        wal::wal_lifecycle(),
        vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
            Action::EditSpec(change_service_storage_and_policy).then_wait_for(Expect::Ready),
            Action::SetAnnotation(DEFRAGMENT, "now").then_wait_for(Expect::Ready),
            Action::AnnotateRotateCa("any-token").then_continue(),
            Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_wait_for(Expect::Ready),
            Action::EditSpec(add_unknown_flag).then_wait_for(Expect::Stalled("InvalidExtraArgs")),
            Action::EditSpec(remove_flags).then_wait_for(Expect::Ready),
            Action::ScaleTo(5).then_wait_for(Expect::Ready),
            Action::ScaleTo(1).then_wait_for(Expect::Ready),
            Action::EditSpec(remove_policy_and_labels).then_wait_for(Expect::Ready),
        ],
    ]
}

/// The permissions that the operator's requests need, in all scenarios together.
fn used_permissions() -> BTreeSet<Permission> {
    let mut used = access::used_permissions();

    // The operator reads the CRD before it starts.
    paused_clock_runtime().block_on(async {
        let world = World::new();
        let client = Client::new(ModelApi(world.clone()), NAMESPACE);
        let _ = kind::check(&client).await;
        used.extend(world.lock().used_permissions.clone());
    });

    for scenario in scenarios_with_all_requests() {
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&scenario).await;
            used.extend(sim.world.lock().used_permissions.clone());
        });
    }

    // A foreign object with one of the cluster's names makes the operator read it.
    for (plural, name) in OBJECTS_OF_CLUSTER {
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            let object = json!({ "metadata": { "name": name }, "spec": { "replicas": 1 } });
            sim.world.lock().store.create(plural, NAMESPACE, object);
            let mut spec = spec_with_replicas(3);
            spec.tls.enabled = Some(true);
            sim.apply(&Action::CreateCluster(spec));
            for _ in 0..60 {
                sim.reconcile().await;
            }
            used.extend(sim.world.lock().used_permissions.clone());
        });
    }

    // No scenario has a name conflict for these kinds, but the operator would need to read the object in that case.
    let reads: Vec<Permission> = used
        .iter()
        .filter(|(_, resource, verb)| {
            ["deployments", "etcdbackups", "pods"].contains(&resource.as_str()) && verb == "create"
        })
        .map(|(group, resource, _)| (group.clone(), resource.clone(), "get".to_owned()))
        .collect();
    used.extend(reads);
    used
}

#[test]
fn chart_grants_exactly_the_used_permissions() {
    let granted = granted_permissions();
    let used = used_permissions();
    let missing: Vec<&Permission> = used.difference(&granted).collect();
    assert!(
        missing.is_empty(),
        "used and not granted by charts/cairn-operator/templates/clusterrole.yaml: {missing:#?}"
    );

    // The model has no watches, and Kubernetes requires the finalizers permission only implicitly.
    let unused: Vec<&Permission> = granted
        .difference(&used)
        .filter(|(_, resource, verb)| {
            !WATCH_VERBS.contains(&verb.as_str()) && resource != FINALIZERS
        })
        .collect();
    assert!(
        unused.is_empty(),
        "granted, and no scenario in {} uses it: {unused:#?}",
        file!()
    );
}

/// OpenShift enables `OwnerReferencesPermissionEnforcement`: a change of owners needs the right to delete.
#[test]
fn each_kind_that_gets_an_owner_may_be_deleted() {
    let granted = granted_permissions();
    for (plural, _) in OBJECTS_OF_CLUSTER {
        let may_delete = granted
            .iter()
            .any(|(_, resource, verb)| resource == plural && verb == "delete");
        assert!(may_delete, "{plural}");
    }
}
