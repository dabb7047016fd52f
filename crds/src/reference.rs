//! The API reference, `docs/reference/crds.md`: every field of every kind, from the schemas.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    JSONSchemaProps as Schema, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool,
};
use kube::CustomResourceExt;

use crate::{EtcdBackup, EtcdCluster, EtcdRestore, EtcdRole, EtcdUser};

const INTRODUCTION: &str = "# API reference

The kinds of `cairn.dev/v1alpha1`. [kubernetes/configuration.md](../kubernetes/configuration.md), [kubernetes/backups.md](../kubernetes/backups.md) and [kubernetes/users.md](../kubernetes/users.md) have examples.

This page is generated from the CRDs by `make generate`. To change it, change the comments in `crds/src`.
";
/// Fields whose type is defined by Kubernetes. Their subfields get no rows, because Kubernetes documents them.
const FIELDS_DOCUMENTED_BY_KUBERNETES: [&str; 7] = [
    "affinity",
    "conditions",
    "containerSecurityContext",
    "resources",
    "securityContext",
    "tolerations",
    "topologySpreadConstraints",
];

/// The page, in Markdown.
pub fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for crd in [
        EtcdCluster::crd(),
        EtcdBackup::crd(),
        EtcdRestore::crd(),
        EtcdUser::crd(),
        EtcdRole::crd(),
    ] {
        let versions = crd.spec.versions.iter();
        let schemas =
            versions.filter_map(|version| version.schema.as_ref()?.open_api_v3_schema.as_ref());
        // Each kind has one table for `spec` and one for `status`.
        for (section, schema) in schemas
            .flat_map(properties)
            .filter(|(name, _)| *name != "metadata")
        {
            page += &format!(
                "\n## {} {section}\n\n| field | type | default | description |\n|---|---|---|---|\n",
                crd.spec.names.kind
            );
            write_rows(&mut page, "", schema);
        }
    }
    page
}

fn properties(schema: &Schema) -> impl Iterator<Item = (&String, &Schema)> {
    schema.properties.iter().flatten()
}

/// The schema of a list's items; `None` if this is no list.
fn items(schema: &Schema) -> Option<&Schema> {
    match &schema.items {
        Some(JSONSchemaPropsOrArray::Schema(item)) => Some(item),
        _ => None,
    }
}

/// Appends a table row for each field of `parent`, recursively. `prefix` is the path of `parent`, such as `etcd.`.
fn write_rows(page: &mut String, prefix: &str, parent: &Schema) {
    for (name, field) in properties(parent) {
        let is_required = parent.required.iter().flatten().any(|other| other == name);
        let default = match &field.default {
            // The default of an object is not shown, because the rows of its fields have their own.
            Some(default) if !default.0.is_object() && !default.0.is_null() => {
                format!("`{}`", default.0)
            }
            _ if is_required => "required".to_owned(),
            _ => String::new(),
        };
        let description = field
            .description
            .as_deref()
            .unwrap_or_default()
            .replace('\n', " ")
            .replace('|', "\\|");
        *page += &format!(
            "| `{prefix}{name}` | {} | {default} | {description} |\n",
            type_name(field)
        );

        if FIELDS_DOCUMENTED_BY_KUBERNETES.contains(&name.as_str()) {
            continue;
        }
        match items(field) {
            Some(item) => write_rows(page, &format!("{prefix}{name}[]."), item),
            None => write_rows(page, &format!("{prefix}{name}."), field),
        }
    }
}

/// The text of the column "type": the values of an enum, or the name of the type.
fn type_name(schema: &Schema) -> String {
    if let Some(values) = &schema.enum_ {
        let values: Vec<_> = values
            .iter()
            .filter(|value| !value.0.is_null())
            .map(|value| format!("`{}`", value.0).replace('"', ""))
            .collect();
        values.join(", ")
    } else if let Some(item) = items(schema) {
        format!("list of {}", type_name(item))
    } else if let Some(JSONSchemaPropsOrBool::Schema(value)) = &schema.additional_properties {
        format!("map of {}", type_name(value))
    } else if schema.x_kubernetes_int_or_string == Some(true) {
        "quantity".to_owned()
    } else {
        schema.type_.clone().unwrap_or_default()
    }
}
