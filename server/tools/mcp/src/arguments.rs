//! Converts arguments as hosts send them to the types of a tool's schema. Hosts change what the model wrote: they quote
//! numbers, fill in null, and add arguments of their own. The model cannot correct that.

use rmcp::model::JsonObject;
use serde_json::Value;

use crate::error::{Error, Result};

/// Maximum number of ignored arguments that an answer names.
const MAX_IGNORED: usize = 8;
/// Maximum length of a caller's text in an answer or an error.
const MAX_SHOWN_CHARS: usize = 64;
/// A shorter beginning of an argument's name is not taken for that argument.
const MIN_ABBREVIATION: usize = 3;
/// Beyond this, a float no longer shows which integer was meant.
const MAX_EXACT_FLOAT: f64 = (1_u64 << 53) as f64;

/// The arguments of a call.
#[derive(Debug)]
pub(crate) struct Arguments {
    /// Those of the schema, with its types.
    pub known: JsonObject,
    /// The names of the first others.
    pub ignored: Vec<String>,
}

impl Arguments {
    /// # Errors
    /// An argument has the wrong type, or an unknown one seems to stand for one that is left out.
    pub fn convert(schema: &JsonObject, given: JsonObject) -> Result<Self> {
        let mut unknown = Vec::new();
        let known = convert_object(schema, "", given, &mut unknown)?;

        // Ignoring these would give the caller a claim or a write with less protection than it has asked for.
        let names = schema
            .get("properties")
            .and_then(Value::as_object)
            .into_iter()
            .flat_map(JsonObject::keys);
        for missing in names.filter(|name| !known.contains_key(*name)) {
            if let Some(name) = unknown.iter().find(|name| is_spelling_of(name, missing)) {
                return Err(Error::invalid(format!(
                    "{} is not an argument of this tool: use {missing}",
                    shorten(name)
                )));
            }
        }

        let ignored = unknown.iter().take(MAX_IGNORED).map(|name| shorten(name));
        Ok(Self {
            known,
            ignored: ignored.collect(),
        })
    }
}

/// `path` precedes the name of each field.
fn convert_object(
    schema: &JsonObject,
    path: &str,
    given: JsonObject,
    unknown: &mut Vec<String>,
) -> Result<JsonObject> {
    let required = schema.get("required").and_then(Value::as_array);
    let is_required = |name: &str| {
        required.is_some_and(|names| names.iter().any(|required_name| required_name == name))
    };
    let mut known = JsonObject::new();
    for (name, value) in given {
        let property = schema
            .get("properties")
            .and_then(|properties| properties.get(&name));
        let is_empty = value == "" || value.as_object().is_some_and(JsonObject::is_empty);
        if value.is_null() || is_empty && property.is_some() && !is_required(&name) {
            continue;
        }
        let path = format!("{path}{}", shorten(&name));
        let field = property.or_else(|| schema.get("additionalProperties"));
        match field.and_then(Value::as_object) {
            Some(field) => {
                known.insert(name, convert_value(field, &path, value, unknown)?);
            }
            None => unknown.push(path),
        }
    }

    let mut names = required.into_iter().flatten().filter_map(Value::as_str);
    match names.find(|name| !known.contains_key(*name)) {
        Some(name) => Err(Error::invalid(format!("{path}{name} is missing"))),
        None => Ok(known),
    }
}

fn convert_value(
    schema: &JsonObject,
    path: &str,
    value: Value,
    unknown: &mut Vec<String>,
) -> Result<Value> {
    let kind = schema
        .get("type")
        .and_then(Value::as_str)
        .unwrap_or_default();
    let value = match value {
        Value::String(text) if kind != "string" => {
            serde_json::from_str(&text).unwrap_or(Value::String(text))
        }
        value => value,
    };
    let type_error = |expected: &str, value: &Value| {
        let found = shorten(&value.to_string());
        Error::invalid(format!("{path} is {found}; it must be {expected}"))
    };
    if let Some(allowed) = schema.get("enum")
        && allowed
            .as_array()
            .is_some_and(|values| !values.contains(&value))
    {
        return Err(type_error(&format!("one of {allowed}"), &value));
    }

    match (kind, value) {
        ("integer", value) => to_integer(&value).ok_or_else(|| type_error("an integer", &value)),
        ("object", Value::Object(fields)) => {
            convert_object(schema, &format!("{path}."), fields, unknown).map(Value::Object)
        }
        ("string", value @ Value::String(_)) | ("boolean", value @ Value::Bool(_)) => Ok(value),
        // A fraction or an object would not come back as the text that the model wrote.
        ("string", value) if value.is_i64() || value.is_boolean() => Ok(value.to_string().into()),
        (kind, value) => Err(type_error(&format!("a JSON {kind}"), &value)),
    }
}

fn to_integer(value: &Value) -> Option<Value> {
    let is_exact = |number: &f64| number.fract() == 0.0 && number.abs() < MAX_EXACT_FLOAT;
    let from_float = || Some(value.as_f64().filter(is_exact)? as i64);
    value.as_i64().or_else(from_float).map(Value::from)
}

/// Whether an unknown name is another spelling of `argument`, such as `ttl` or `ttlSeconds` for `ttl_seconds`.
fn is_spelling_of(name: &str, argument: &str) -> bool {
    let letters = |text: &str| text.replace(['_', '-'], "").to_lowercase();
    let name = letters(name);
    let is_fence = argument == "fence" && (name.starts_with("fenc") || name == "token");
    is_fence || name.len() >= MIN_ABBREVIATION && letters(argument).starts_with(&name)
}

fn shorten(text: &str) -> String {
    text.chars().take(MAX_SHOWN_CHARS).collect()
}
