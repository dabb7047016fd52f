//! Checks that the chart grants exactly the RBAC permissions that the operator uses, because it may hold them in every
//! namespace.

use std::{collections::BTreeSet, fs, path::Path};

use crds::{
    EtcdClusterSpec,
    cluster::{ExtraArg, Services},
};
use kube::Client;
use operator::kind;
use planner::names::DEFRAGMENT;
use serde_json::{Value, json};

use crate::model::{
    Do, End, Run, Scenario, access,
    api::{Api, Right},
    backups,
    edited::neighbours,
    plan, replicas, runtime, sized,
    world::{NAMESPACE, World},
};

/// The verbs that the operator's watches need. The model has no watches.
const WATCHED: [&str; 2] = ["list", "watch"];
/// Kubernetes requires it to set `blockOwnerDeletion` in an owner reference. No request shows it.
const FINALIZERS: &str = "etcdclusters/finalizers";

/// Names that a cluster needs. If another object has one, the operator reads it to find its owner.
const TAKEN: [(&str, &str); 7] = [
    ("secrets", "db-client-ca"),
    ("services", "db-peer"),
    ("networkpolicies", "db"),
    ("poddisruptionbudgets", "db"),
    ("configmaps", "db-0"),
    ("persistentvolumeclaims", "db-0"),
    ("statefulsets", "db-0"),
];

/// The permissions that the chart grants. The template defines the rules above the objects that use them.
fn granted() -> BTreeSet<Right> {
    let file = "../charts/cairn-operator/templates/clusterrole.yaml";
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    let text = fs::read_to_string(file).unwrap();
    let (rules, _) = text.split_once("{{- if ").unwrap();
    let yaml: Vec<&str> = rules
        .lines()
        .filter(|line| !line.starts_with("{{"))
        .collect();
    let rules: Vec<Value> = serde_saphyr::from_str(&yaml.join("\n")).unwrap();
    let list = |rule: &Value, field: &str| -> Vec<String> {
        let list = rule[field].as_array().unwrap().iter();
        list.map(|item| item.as_str().unwrap().to_owned()).collect()
    };
    let mut rights = BTreeSet::new();
    for rule in &rules {
        for group in list(rule, "apiGroups") {
            for resource in list(rule, "resources") {
                for verb in list(rule, "verbs") {
                    rights.insert((group.clone(), resource.clone(), verb));
                }
            }
        }
    }
    rights
}

/// Scenarios that together make every kind of request of the operator. Add each new step of the planner to one of them.
pub fn lives() -> Vec<Scenario> {
    let labelled: fn(&mut EtcdClusterSpec) = |spec| {
        let labels = &mut spec.services.client.labels;
        labels.insert("a".into(), "b".into());
        spec.storage.size.0 = "16Gi".into();
        spec.network_policy.egress_to = vec![neighbours()];
    };
    let open: fn(&mut EtcdClusterSpec) = |spec| {
        spec.network_policy.enabled = false;
        spec.services = Services::default();
    };
    let wrong: fn(&mut EtcdClusterSpec) = |spec| {
        spec.etcd.extra_args = vec![ExtraArg {
            name: "frobnicate".into(),
            value: "yes".into(),
        }];
    };
    let right: fn(&mut EtcdClusterSpec) = |spec| spec.etcd.extra_args.clear();
    let mut elastic = sized(3);
    elastic.storage.storage_class_name = Some("elastic".into());
    elastic.tls.enabled = Some(true);
    let notes = &mut elastic.services.client.annotations;
    notes.insert("c".into(), "d".into());
    vec![
        backups::whole_life(),
        crate::model::wal::whole_life(),
        vec![
            (Do::Create(elastic), End::Ready),
            (Do::Spec(labelled), End::Ready),
            (Do::Annotate(DEFRAGMENT, Some("now")), End::Ready),
            (Do::Rotate("now"), End::Any),
            (Do::Passes(140), End::Ready),
            (Do::Spec(wrong), End::Stalled("InvalidExtraArgs")),
            (Do::Spec(right), End::Ready),
            (Do::Spec(replicas(5)), End::Ready),
            (Do::Spec(replicas(1)), End::Ready),
            (Do::Spec(open), End::Ready),
        ],
    ]
}

fn used() -> BTreeSet<Right> {
    let mut all = BTreeSet::new();
    // The operator reads the CRD before it starts.
    runtime().block_on(async {
        let world = World::new();
        let client = Client::new(Api(world.clone()), NAMESPACE);
        let _ = kind::check(&client).await;
        all.extend(world.lock().used.clone());
    });
    for life in lives() {
        let asked = runtime().block_on(async {
            let mut run = Run::new(plan);
            run.live(&life).await;
            let world = run.world.lock();
            world.used.clone()
        });
        all.extend(asked);
    }
    all.extend(access::used_rights());
    for (plural, name) in TAKEN {
        let asked = runtime().block_on(async {
            let mut run = Run::new(plan);
            let object = json!({ "metadata": { "name": name }, "spec": { "replicas": 1 } });
            run.world.lock().store.create(plural, NAMESPACE, object);
            let mut spec = sized(3);
            spec.tls.enabled = Some(true);
            run.act(&Do::Create(spec));
            for _ in 0..60 {
                run.pass().await;
            }
            let world = run.world.lock();
            world.used.clone()
        });
        all.extend(asked);
    }
    // An object that exists when it is created is read, as above. Pods and EtcdBackups have generated names.
    let created = all.iter().filter(|(_, resource, verb)| {
        ["deployments", "etcdbackups", "pods"].contains(&resource.as_str()) && verb == "create"
    });
    let read: Vec<Right> = created
        .map(|(group, resource, _)| (group.clone(), resource.clone(), "get".to_owned()))
        .collect();
    all.extend(read);
    all
}

#[test]
fn the_chart_grants_what_the_operator_uses_and_no_more() {
    let (granted, used) = (granted(), used());
    let missing: Vec<&Right> = used.difference(&granted).collect();
    assert!(
        missing.is_empty(),
        "used and not granted by charts/cairn-operator/templates/clusterrole.yaml: {missing:#?}"
    );
    let idle = granted
        .difference(&used)
        .filter(|(_, resource, verb)| !WATCHED.contains(&verb.as_str()) && resource != FINALIZERS);
    let idle: Vec<&Right> = idle.collect();
    assert!(
        idle.is_empty(),
        "granted, and no scenario in {} uses it: {idle:#?}",
        file!()
    );
}
