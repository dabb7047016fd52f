//! Compares an object with its desired state, by hash or field by field.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{desired::to_json, names::DESIRED_HASH_ANNOTATION};

/// Lists to which other field managers may add entries. The API server merges them by key, so our apply never removes
/// those entries.
const SHARED_LISTS: [&str; 2] = ["/metadata/ownerReferences", "/spec/ports"];

/// Hashes JSON independently of the key order of the JSON library. Nulls count as absent, so a field that is added to a
/// type later changes no hash while it is unset.
pub fn hash(value: &Value) -> String {
    let mut text = String::new();
    write_canonical(value, &mut text);
    // The first 8 bytes are enough to detect a change.
    hex::encode(&Sha256::digest(text.as_bytes())[..8])
}

/// Appends a form of `value` with sorted keys and without null fields. It is only hashed, and need not be valid JSON.
fn write_canonical(value: &Value, text: &mut String) {
    match value {
        Value::Object(fields) => {
            let sorted: BTreeMap<_, _> = fields
                .iter()
                .filter(|(_, field)| !field.is_null())
                .collect();
            text.push('{');
            for (key, field) in sorted {
                text.push_str(&json!(key).to_string());
                text.push(':');
                write_canonical(field, text);
                text.push(',');
            }
            text.push('}');
        }
        Value::Array(items) => {
            text.push('[');
            for item in items {
                write_canonical(item, text);
                text.push(',');
            }
            text.push(']');
        }
        scalar => text.push_str(&scalar.to_string()),
    }
}

/// Annotates an object with the hash of its desired state. Extra labels are no drift, so only a changed hash shows that
/// the spec has dropped a label.
pub(crate) fn annotate_desired_hash(object: &mut Value) {
    let hash = hash(object);
    let annotations = &mut object["metadata"]["annotations"];
    match annotations.as_object_mut() {
        Some(annotations) => {
            annotations.insert(DESIRED_HASH_ANNOTATION.to_owned(), json!(hash));
        }
        None => *annotations = json!({ DESIRED_HASH_ANNOTATION: hash }),
    }
}

/// Whether an object has all desired fields. Fields that the API server or others added are ignored.
pub fn has_desired_fields<K: Serialize>(actual: &K, desired: &K) -> bool {
    let actual = to_json(actual);
    let mut desired = to_json(desired);
    // A shared list only has to include the desired entries. It is taken out of `desired`, because `has_fields_of` would
    // also require the same length and order.
    let has_shared_entries = SHARED_LISTS.iter().all(|list| {
        let desired_list = desired.pointer_mut(list).map(Value::take);
        let has_entry = |desired_entry| {
            let actual_entries = actual.pointer(list).and_then(Value::as_array);
            actual_entries.is_some_and(|entries| {
                entries
                    .iter()
                    .any(|entry| has_fields_of(entry, desired_entry))
            })
        };
        let desired_entries = desired_list.as_ref().and_then(Value::as_array);
        desired_entries.into_iter().flatten().all(has_entry)
    });
    // One more label in the selector of a Service would lead its clients nowhere.
    let selector = "/spec/selector";
    let has_same_selector =
        desired["kind"] != "Service" || actual.pointer(selector) == desired.pointer(selector);
    has_shared_entries && has_same_selector && has_fields_of(&actual, &desired)
}

/// Whether `actual` has everything in `desired`. Objects may have extra fields; arrays must match item by item.
fn has_fields_of(actual: &Value, desired: &Value) -> bool {
    match (actual, desired) {
        (Value::Object(actual), Value::Object(desired)) => {
            desired.iter().all(|(key, desired_field)| {
                match actual.get(key) {
                    Some(actual_field) if !desired_field.is_null() => {
                        has_fields_of(actual_field, desired_field)
                    }
                    // The API server omits empty fields, so those may be absent. A desired null matches any value.
                    _ => is_empty(desired_field),
                }
            })
        }
        (Value::Array(actual), Value::Array(desired)) => {
            actual.len() == desired.len()
                && actual.iter().zip(desired).all(|(a, b)| has_fields_of(a, b))
        }
        _ => actual == desired,
    }
}

/// Whether the API server may omit this value.
fn is_empty(desired: &Value) -> bool {
    match desired {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
        _ => false,
    }
}
