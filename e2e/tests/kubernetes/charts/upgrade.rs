//! The charts compared with those of the newest release: an upgrade changes no immutable field, and removes no field
//! of a schema.

use std::collections::BTreeMap;

use e2e::{
    Helm,
    previous::{self, Release},
};
use serde_json::Value;

use crate::kubernetes::charts::{
    CLUSTER_CHART, NAMESPACE, OPERATOR_CHART, documents, of_kind, render, text_at,
};

/// Rendered objects by (kind, name).
type Objects = BTreeMap<(String, String), Value>;

fn by_kind_and_name(objects: Vec<Value>) -> Objects {
    objects
        .into_iter()
        .map(|object| {
            let kind = text_at(&object, "/kind");
            let name = text_at(&object, "/metadata/name");
            ((kind.to_owned(), name.to_owned()), object)
        })
        .collect()
}

/// Both charts of a release, rendered with default values.
fn render_release(release: Release) -> [Vec<Value>; 2] {
    let folder = tempfile::tempdir().unwrap();
    release.extract_charts(folder.path());
    [OPERATOR_CHART, CLUSTER_CHART].map(|chart| {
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
}

/// Collects the fields of the schema `old` that `new` removes, or whose type or default it changes.
fn find_breaking_changes(old: &Value, new: &Value, path: &str, changes: &mut Vec<String>) {
    for (name, old) in old["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        let Some(new) = new["properties"].get(name) else {
            changes.push(format!("{path} is gone"));
            continue;
        };
        for keyword in ["type", "default"] {
            if old.get(keyword).is_some()
                && !old[keyword].is_object()
                && old[keyword] != new[keyword]
            {
                changes.push(format!(
                    "{path}: {keyword} was {} and is {}",
                    old[keyword], new[keyword]
                ));
            }
        }
        find_breaking_changes(old, new, &path, changes);
    }
    if old["items"].is_object() {
        find_breaking_changes(&old["items"], &new["items"], &format!("{path}[]"), changes);
    }
}

#[test]
fn chart_upgrade_changes_no_immutable_field() {
    let [operator, cluster] = render_release(previous::newest());
    let old = by_kind_and_name(operator);
    let new = by_kind_and_name(render(OPERATOR_CHART, &[]));
    for ((kind, name), old) in &old {
        // helm recreates hooks each time.
        if old["metadata"]["annotations"]["helm.sh/hook"].is_string() {
            continue;
        }
        let new = new
            .get(&(kind.clone(), name.clone()))
            .unwrap_or_else(|| panic!("{kind} {name} is gone with an upgrade"));
        let immutable: &[&str] = match kind.as_str() {
            "Deployment" => &["/spec/selector"],
            "ClusterRoleBinding" | "RoleBinding" => &["/roleRef"],
            _ => &[],
        };
        for pointer in immutable {
            assert_eq!(old.pointer(pointer), new.pointer(pointer), "{kind} {name}");
        }
    }

    // No CRD loses a field of its spec, or changes the type or the default of one.
    let mut changes = Vec::new();
    for (key, crd) in old
        .iter()
        .filter(|(_, object)| object["kind"] == "CustomResourceDefinition")
    {
        let schema = "/spec/versions/0/schema/openAPIV3Schema/properties/spec";
        find_breaking_changes(
            crd.pointer(schema).unwrap(),
            new[key].pointer(schema).unwrap(),
            "spec",
            &mut changes,
        );
    }
    assert!(changes.is_empty(), "{changes:#?}");

    // The cluster chart renders the same spec as before.
    let new = render(CLUSTER_CHART, &[]);
    let [old_spec, new_spec] =
        [&cluster, &new].map(|objects| of_kind(objects, "EtcdCluster")[0]["spec"].clone());
    assert_eq!(old_spec, new_spec);
}

/// Checks that `find_breaking_changes` finds a changed default (`a`) and a removed field (`c`).
#[test]
fn removed_schema_field_is_detected() {
    let old = serde_json::json!({"properties": {
        "a": {"type": "string", "default": "x"},
        "b": {"type": "array", "items": {"properties": {"c": {"type": "integer"}}}},
    }});
    let new = serde_json::json!({"properties": {
        "a": {"type": "string", "default": "y"},
        "b": {"type": "array", "items": {"properties": {}}},
    }});
    let mut changes = Vec::new();
    find_breaking_changes(&old, &new, "spec", &mut changes);
    assert_eq!(changes.len(), 2, "{changes:?}");
    changes.clear();
    find_breaking_changes(&old, &old, "spec", &mut changes);
    assert!(changes.is_empty());
}
