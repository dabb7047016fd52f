//! The charts compared with those of the previous release: an upgrade changes no immutable field, and removes no field
//! of a schema.

use std::collections::BTreeMap;

use e2e::{
    Helm,
    previous::{self, Release},
};
use serde_json::Value;

use crate::kubernetes::charts::{CLUSTER, NAMESPACE, OPERATOR, documents, of_kind, render, text};

type Objects = BTreeMap<(String, String), Value>;

fn by_name(objects: Vec<Value>) -> Objects {
    let named = objects.into_iter().map(|object| {
        let (kind, name) = (text(&object, "/kind"), text(&object, "/metadata/name"));
        ((kind.to_owned(), name.to_owned()), object)
    });
    named.collect()
}

/// Both charts of a release, rendered with default values. `None` if this clone lacks the commit.
fn before(release: Release) -> Option<[Vec<Value>; 2]> {
    let folder = tempfile::tempdir().unwrap();
    release.extract(folder.path()).then(|| {
        [OPERATOR, CLUSTER].map(|chart| {
            let chart = folder.path().join(chart);
            let output = Helm::new().run([
                "template",
                "test",
                chart.to_str().unwrap(),
                "--namespace",
                NAMESPACE,
            ]);
            assert!(output.success, "{}", output.err);
            documents(&output.out)
        })
    })
}

/// Collects the parts of a schema that `new` removes or changes.
fn lost(old: &Value, new: &Value, path: &str, found: &mut Vec<String>) {
    for (name, old) in old["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        let Some(new) = new["properties"].get(name) else {
            found.push(format!("{path} is gone"));
            continue;
        };
        for word in ["type", "default"] {
            if old.get(word).is_some() && !old[word].is_object() && old[word] != new[word] {
                found.push(format!(
                    "{path}: {word} was {} and is {}",
                    old[word], new[word]
                ));
            }
        }
        lost(old, new, &path, found);
    }
    if old["items"].is_object() {
        lost(&old["items"], &new["items"], &format!("{path}[]"), found);
    }
}

#[test]
fn an_upgrade_from_the_landing_before_changes_nothing_that_is_fixed() {
    for release in previous::tried() {
        match before(release) {
            Some([operator, cluster]) => upgrade(operator, &cluster),
            None => println!("{} is not in this clone: not tried", release.commit()),
        }
    }
}

fn upgrade(operator: Vec<Value>, cluster: &[Value]) {
    let (old, new) = (by_name(operator), by_name(render(OPERATOR, &[])));
    for ((kind, name), old) in &old {
        // helm recreates hooks each time.
        if old["metadata"]["annotations"]["helm.sh/hook"].is_string() {
            continue;
        }
        let new = new.get(&(kind.clone(), name.clone()));
        let new = new.unwrap_or_else(|| panic!("{kind} {name} is gone with an upgrade"));
        let fixed: &[&str] = match kind.as_str() {
            "Deployment" => &["/spec/selector"],
            "ClusterRoleBinding" | "RoleBinding" => &["/roleRef"],
            _ => &[],
        };
        for pointer in fixed {
            assert_eq!(old.pointer(pointer), new.pointer(pointer), "{kind} {name}");
        }
    }
    let mut found = Vec::new();
    for (key, crd) in old
        .iter()
        .filter(|(_, object)| object["kind"] == "CustomResourceDefinition")
    {
        let schema = "/spec/versions/0/schema/openAPIV3Schema/properties/spec";
        lost(
            crd.pointer(schema).unwrap(),
            new[key].pointer(schema).unwrap(),
            "spec",
            &mut found,
        );
    }
    assert!(found.is_empty(), "{found:#?}");
    // The cluster chart renders the same spec as before.
    let new = render(CLUSTER, &[]);
    let specs = [cluster, &new].map(|objects| of_kind(objects, "EtcdCluster")[0]["spec"].clone());
    assert_eq!(specs[0], specs[1]);
}

/// The schema comparison can fail.
#[test]
fn a_field_that_is_taken_away_is_noticed() {
    let old = serde_json::json!({"properties": {
        "a": {"type": "string", "default": "x"},
        "b": {"type": "array", "items": {"properties": {"c": {"type": "integer"}}}},
    }});
    let new = serde_json::json!({"properties": {
        "a": {"type": "string", "default": "y"},
        "b": {"type": "array", "items": {"properties": {}}},
    }});
    let mut found = Vec::new();
    lost(&old, &new, "spec", &mut found);
    assert_eq!(found.len(), 2, "{found:?}");
    found.clear();
    lost(&old, &old, "spec", &mut found);
    assert!(found.is_empty());
}
