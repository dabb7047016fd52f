//! Generates the values schema of the chart `cairn-cluster` from the CRD. So the chart accepts every field of the spec,
//! with the same type.

use serde_json::{Map, Value, json};

use crate::{EtcdCluster, manifests::Unwritable};

/// The keywords that mean the same in JSON Schema as in a CRD. The others are left to the API server to check.
const SHARED_KEYWORDS: &[&str] = &[
    "type",
    "enum",
    "pattern",
    "minimum",
    "maximum",
    "minLength",
    "maxLength",
    "minItems",
    "maxItems",
    "required",
    "default",
];
/// The pattern of a Kubernetes quantity.
const QUANTITY_PATTERN: &str = "^[0-9]+([.][0-9]+)?([numkMGTPE]|[KMGTPE]i|[eE][0-9]+)?$";

/// The content of the chart's `values.schema.json`.
pub fn schema() -> Result<String, Unwritable> {
    let mut spec = to_strict_json_schema(&spec_of_the_crd()?);
    // An even `replicas` is the most common mistake. JSON Schema has no CEL, so list the odd values up to the maximum.
    let valid_replicas: Vec<i32> = (1..=9).step_by(2).collect();
    spec["properties"]["replicas"]["enum"] = json!(valid_replicas);
    let mut text = serde_json::to_string_pretty(&values_schema(&spec))
        .map_err(|error| Unwritable(error.to_string()))?;
    text.push('\n');
    Ok(text)
}

fn spec_of_the_crd() -> Result<Value, Unwritable> {
    use kube::CustomResourceExt;
    let mut crd =
        serde_json::to_value(EtcdCluster::crd()).map_err(|error| Unwritable(error.to_string()))?;
    let spec = crd
        .pointer_mut("/spec/versions/0/schema/openAPIV3Schema/properties/spec")
        .ok_or_else(|| Unwritable("it has no spec".into()))?;
    Ok(spec.take())
}

/// The schema of all values of the chart: `spec`, the object's metadata, and the settings of the chart's test.
fn values_schema(spec: &Value) -> Value {
    let string_map = json!({ "type": "object", "additionalProperties": { "type": "string" } });
    let tag_pattern = "^([A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?$";
    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "$comment": "Written by `make generate`; a test compares.",
        "title": "Values of cairn-cluster",
        "type": "object",
        "additionalProperties": false,
        "required": ["spec", "test"],
        "properties": {
            "global": {
                "type": "object",
                "description": "Shared with a parent chart; imageRegistry and imagePullSecrets are read.",
            },
            "name": {
                "type": "string",
                "description": "Name of the EtcdCluster; the release's when empty.",
                "maxLength": crate::cluster::MAX_NAME_BYTES,
                "pattern": "^([a-z]([-a-z0-9]*[a-z0-9])?)?$",
            },
            "labels": string_map,
            "annotations": string_map,
            "spec": spec,
            "test": {
                "type": "object",
                "additionalProperties": false,
                "required": ["image", "timeoutSeconds"],
                "properties": {
                    "enabled": { "type": "boolean" },
                    "image": {
                        "type": "object",
                        "additionalProperties": false,
                        "required": ["repository"],
                        "properties": {
                            "registry": {
                                "type": "string",
                                "pattern": "^([A-Za-z0-9][A-Za-z0-9._-]*(:[0-9]+)?(/[A-Za-z0-9._/-]*)?)?$",
                            },
                            "repository": {
                                "type": "string",
                                "maxLength": 255,
                                "pattern": "^[a-z0-9][a-z0-9./_-]*$",
                            },
                            "tag": { "type": "string", "pattern": tag_pattern },
                            "digest": {
                                "type": "string",
                                "pattern": "^(sha256:[0-9a-f]{64})?$",
                            },
                            "pullPolicy": { "enum": ["Always", "IfNotPresent", "Never"] },
                        },
                    },
                    "imagePullSecrets": {
                        "type": "array",
                        "items": {
                            "type": "object",
                            "additionalProperties": false,
                            "required": ["name"],
                            "properties": { "name": { "type": "string", "minLength": 1 } },
                        },
                    },
                    "timeoutSeconds": { "type": "integer", "minimum": 10, "maximum": 3600 },
                },
            },
        },
    })
}

/// Converts a CRD's schema to JSON Schema in which objects allow no additional properties. So helm refuses a field that
/// the API server would silently drop.
fn to_strict_json_schema(schema: &Value) -> Value {
    let Value::Object(fields) = schema else {
        return schema.clone();
    };

    let mut converted = Map::new();
    if fields.contains_key("x-kubernetes-int-or-string") {
        let forms = json!([{ "type": "string", "pattern": QUANTITY_PATTERN }, { "type": "number", "minimum": 0 }]);
        converted.insert("anyOf".into(), forms);
    }

    for (name, value) in fields {
        match name.as_str() {
            // Only the first paragraph: the descriptions of Kubernetes' own types are pages long.
            "description" => {
                let text = value.as_str().unwrap_or_default();
                let first_paragraph = text.split("\n\n").next().unwrap_or_default();
                converted.insert(name.clone(), first_paragraph.into());
            }
            "properties" => {
                let properties = value
                    .as_object()
                    .into_iter()
                    .flatten()
                    .map(|(name, schema)| (name.clone(), to_strict_json_schema(schema)));
                converted.insert(name.clone(), Value::Object(properties.collect()));
            }
            "items" | "additionalProperties" => {
                converted.insert(name.clone(), to_strict_json_schema(value));
            }
            keyword if SHARED_KEYWORDS.contains(&keyword) => {
                converted.insert(name.clone(), value.clone());
            }
            _ => {}
        }
    }

    if converted.contains_key("properties") && !converted.contains_key("additionalProperties") {
        converted.insert("additionalProperties".into(), false.into());
    }
    Value::Object(converted)
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    #[test]
    fn the_chart_has_the_schema_of_this_crate() {
        let file = "../charts/cairn-cluster/values.schema.json";
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
        let on_disk = fs::read_to_string(file).unwrap();
        let is_up_to_date = on_disk == schema().unwrap();
        assert!(is_up_to_date, "run `make generate`");
    }

    #[test]
    fn schema_closes_objects_and_omits_server_rules() {
        let strict_schema = to_strict_json_schema(&json!({
            "type": "object",
            "description": "First.\n\nSecond.",
            "nullable": true,
            "x-kubernetes-validations": [],
            "properties": {
                "size": { "x-kubernetes-int-or-string": true, "format": "int64" },
                "labels": { "type": "object", "additionalProperties": { "type": "string" } },
            },
        }));
        let size_forms = &strict_schema["properties"]["size"]["anyOf"];
        assert_eq!(size_forms[1]["type"], "number");
        assert_eq!(strict_schema["additionalProperties"], false);
        assert_eq!(
            strict_schema["properties"]["labels"]["additionalProperties"]["type"],
            "string"
        );
        assert_eq!(strict_schema["description"], "First.");
        assert!(strict_schema.get("nullable").is_none());
        assert!(strict_schema.get("x-kubernetes-validations").is_none());
    }
}
