//! The CRDs as files: `crds/yaml` for users that apply them by hand, and the operator chart's copy.

use kube::CustomResourceExt;
use serde_json::{Value, json};

use crate::{EtcdBackup, EtcdCluster, EtcdRestore, EtcdRole, EtcdUser, requests};

/// Annotation with the schema's generation, an integer that grows with each change. The operator refuses to start if
/// the installed CRD has a lower one, because the API server would drop fields that the operator relies on.
pub const SCHEMA_ANNOTATION: &str = "cairn.dev/schema";
/// The generation of the schema in this crate. `tests/schema.rs` has the digest of each generation.
pub const SCHEMA: u32 = 21;
/// Annotations that keep Argo CD and Flux from deleting a CRD, which would delete even protected clusters.
const NO_PRUNING: [(&str, &str); 2] = [
    (
        "argocd.argoproj.io/sync-options",
        "Prune=false,Delete=false",
    ),
    ("kustomize.toolkit.fluxcd.io/prune", "disabled"),
];

/// One CRD file: its name and its content.
#[derive(Debug)]
pub struct Manifest {
    /// File name.
    pub file: &'static str,
    /// YAML.
    pub yaml: String,
}

/// Why a CRD could not be written as YAML.
#[derive(Debug)]
pub struct Unwritable(pub(crate) String);

impl std::fmt::Display for Unwritable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the CRD cannot be written as YAML: {}", self.0)
    }
}

impl std::error::Error for Unwritable {}

/// All CRDs of this crate.
pub fn all() -> Result<Vec<Manifest>, Unwritable> {
    // The default status of new objects. Without it, a client such as `helm install --wait` would consider a cluster
    // ready before the operator has seen it.
    let not_observed = || json!({ "observedGeneration": -1 });
    let pending = || json!({ "phase": "Pending" });
    Ok(vec![
        manifest::<EtcdCluster>("etcdclusters.yaml", not_observed())?,
        manifest::<EtcdBackup>("etcdbackups.yaml", pending())?,
        manifest::<EtcdRestore>("etcdrestores.yaml", pending())?,
        manifest::<EtcdUser>("etcdusers.yaml", not_observed())?,
        manifest::<EtcdRole>("etcdroles.yaml", not_observed())?,
    ])
}

/// Renders the CRD of the kind `K`. `default_status` is the status that new objects get.
fn manifest<K: CustomResourceExt>(
    file: &'static str,
    default_status: Value,
) -> Result<Manifest, Unwritable> {
    let mut crd = K::crd();
    let annotations = crd.metadata.annotations.get_or_insert_default();
    annotations.insert(SCHEMA_ANNOTATION.into(), SCHEMA.to_string());
    annotations.extend(NO_PRUNING.map(|(key, value)| (key.into(), value.into())));
    // Convert to JSON first, which sorts the keys. So their order does not depend on a library.
    let mut value = serde_json::to_value(&crd).map_err(|error| Unwritable(error.to_string()))?;
    let status = value
        .pointer_mut("/spec/versions/0/schema/openAPIV3Schema/properties/status")
        .ok_or_else(|| Unwritable("it has no status".into()))?;
    status["default"] = default_status;
    if status["default"].get("phase").is_some() {
        status["properties"]["conditions"] = requests::conditions_schema();
        requests::add_conditions(&mut status["default"]);
    }
    let body = serde_saphyr::to_string(&value).map_err(|error| Unwritable(error.to_string()))?;
    let yaml = format!("# Written by `make generate`; a test compares.\n{body}");
    Ok(Manifest { file, yaml })
}
