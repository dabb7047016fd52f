//! Derives a change of each field of the spec from the CRD's schema, so that a new field needs no new test.

use std::sync::LazyLock;

use crds::{EtcdCluster, EtcdClusterSpec};
use kube::{
    CustomResourceExt,
    core::cel::{CompiledSchema, compile_schema, validate_compiled},
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::model::api::merge_patch;

/// A string field gets the first of these that its rules accept.
const STRINGS: [&str; 8] = [
    "other",
    "2m",
    "0.2.0",
    "http://other.test:4318",
    "0 3 * * *",
    "HS256",
    "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
    "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
];

static SCHEMA: LazyLock<Value> = LazyLock::new(|| {
    let crd = json!(EtcdCluster::crd());
    let mut spec =
        crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"].clone();
    turn_patterns_into_rules(&mut spec);
    spec
});

/// All changes: `a.b` sets a field, `a.b=X` chooses a value of an enum, and `a.b=null` removes an object.
pub static CHANGES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let mut changes = Vec::new();
    collect_changes(&SCHEMA, "", &mut changes);
    changes
});

/// The validator runs only CEL.
fn turn_patterns_into_rules(schema: &mut Value) {
    if let Some(pattern) = schema["pattern"].as_str() {
        let rule = json!({ "rule": format!("string(self).matches(r'{pattern}')") });
        let rules = &mut schema["x-kubernetes-validations"];
        *rules = rules
            .as_array()
            .into_iter()
            .flatten()
            .cloned()
            .chain([rule])
            .collect();
    }
    if let Some(properties) = schema.get_mut("properties").and_then(Value::as_object_mut) {
        properties.values_mut().for_each(turn_patterns_into_rules);
    }
    if let Some(items) = schema.get_mut("items") {
        turn_patterns_into_rules(items);
    }
}

fn collect_changes(schema: &Value, prefix: &str, changes: &mut Vec<String>) {
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{prefix}{name}");
        if field["properties"].is_object() {
            changes.push(format!("{path}=null"));
            collect_changes(field, &format!("{path}."), changes);
        } else if let Some(values) = field["enum"].as_array() {
            let values = values.iter().filter_map(Value::as_str);
            changes.extend(values.map(|value| format!("{path}={value}")));
        } else {
            changes.push(path);
        }
    }
}

/// Values that the field's own rules accept, other than its current one.
fn values_for(schema: &Value, current: &Value) -> Vec<Value> {
    let current = if current.is_null() {
        &schema["default"]
    } else {
        current
    };
    let mut values: Vec<Value> = match schema["type"].as_str() {
        _ if schema["enum"].is_array() => schema["enum"].as_array().unwrap().clone(),
        Some("boolean") => vec![json!(current != true)],
        Some("integer") => {
            let bound = |name: &str| schema[name].as_f64().map(|bound| bound as i64);
            let (min, max) = (
                bound("minimum").unwrap_or(0),
                bound("maximum").unwrap_or(i64::MAX),
            );
            let near = current.as_i64().unwrap_or(min) + 2;
            [near, min, min + 1000]
                .map(|number| json!(number.min(max)))
                .into()
        }
        Some("string") => STRINGS.map(Value::from).into(),
        Some("array") => {
            let items = values_for(&schema["items"], &Value::Null);
            items.into_iter().map(|item| json!([item])).collect()
        }
        Some("object") if schema["additionalProperties"].is_object() => {
            let entries = values_for(&schema["additionalProperties"], &Value::Null);
            entries
                .into_iter()
                .map(|entry| json!({ "memory": entry }))
                .collect()
        }
        Some("object") => vec![required_fields(schema)],
        // A quantity has no type.
        _ => vec![json!("16Gi")],
    };
    let rules = compile_schema(schema);
    values.retain(|value| value != current && validate_compiled(&rules, value, None).is_ok());
    values.truncate(3);
    values
}

fn required_fields(schema: &Value) -> Value {
    let names = schema["required"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    let fields = names.filter_map(|name| {
        let values = values_for(&schema["properties"][name], &Value::Null);
        Some((name.to_owned(), values.into_iter().next()?))
    });
    Value::Object(fields.collect())
}

/// Merge patches that set the field at `path`. They create the missing objects above it.
fn patches(schema: &Value, current: &Value, path: &[&str], chosen: Option<&Value>) -> Vec<Value> {
    let Some((name, rest)) = path.split_first() else {
        return match chosen {
            Some(value) if value == current => Vec::new(),
            Some(value) => vec![value.clone()],
            None => values_for(schema, current),
        };
    };
    let values = patches(&schema["properties"][name], &current[name], rest, chosen);
    let wrap = |value| {
        let mut object = if current.is_null() {
            required_fields(schema)
        } else {
            json!({})
        };
        object[name] = value;
        object
    };
    values.into_iter().map(wrap).collect()
}

/// The spec after a merge patch, with its defaults. `None` if a required field is missing.
pub fn patched(spec: &Value, patch: &Value) -> Option<Value> {
    let mut spec = spec.clone();
    merge_patch(&mut spec, patch);
    let mut without_nulls = json!({});
    merge_patch(
        &mut without_nulls,
        &json!(EtcdClusterSpec::deserialize(spec).ok()?),
    );
    Some(without_nulls)
}

/// The merge patch for one of [`CHANGES`]. `None` if it changes nothing, or the API server would refuse it.
pub fn patch_for(change: &str, spec: &Value) -> Option<Value> {
    thread_local! {
        static RULES: CompiledSchema = compile_schema(&SCHEMA);
    }
    let (path, chosen) = match change.split_once('=') {
        Some((path, "null")) => (path, Some(Value::Null)),
        Some((path, value)) => (path, Some(json!(value))),
        None => (change, None),
    };
    let path: Vec<&str> = path.split('.').collect();
    let before = patched(spec, &json!({}))?;
    patches(&SCHEMA, &before, &path, chosen.as_ref())
        .into_iter()
        .find(|patch| {
            patched(spec, patch).is_some_and(|after| {
                after != before
                    && RULES.with(|rules| validate_compiled(rules, &after, Some(&before)).is_ok())
            })
        })
}

/// The merge patch that reverts `patch`.
pub fn inverse(before: &Value, patch: &Value) -> Value {
    match patch.as_object().filter(|_| before.is_object()) {
        Some(fields) => {
            let inverses = fields
                .iter()
                .map(|(name, field)| (name.clone(), inverse(&before[name], field)));
            Value::Object(inverses.collect())
        }
        None => before.clone(),
    }
}
