//! The volumes and environment variables that a user adds to the members.

use k8s_openapi::api::core::v1::{
    CSIVolumeSource, ConfigMapVolumeSource, EnvVar, SecretVolumeSource,
};
use kube::KubeSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cluster::undescribed_schema;

const MAX_VARIABLES: usize = 64;

/// Files that flags in spec.etcd.extraArgs can name.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("[has(self.secret), has(self.configMap), has(self.csi)].exists_one(set, set)").message("set one of secret, configMap and csi"))]
pub struct ExtraVolume {
    /// The name of its folder below /extra.
    #[schemars(regex(pattern = "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$"), length(max = 50))]
    pub name: String,
    /// A Secret, as in a pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "undescribed_schema::<SecretVolumeSource>")]
    pub secret: Option<SecretVolumeSource>,
    /// A ConfigMap, as in a pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "undescribed_schema::<ConfigMapVolumeSource>")]
    pub config_map: Option<ConfigMapVolumeSource>,
    /// An inline volume of a CSI driver, as in a pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "undescribed_schema::<CSIVolumeSource>")]
    pub csi: Option<CSIVolumeSource>,
}

/// The server's own variables could set the flags that `extraArgs` refuses.
pub(crate) fn env_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let mut schema = undescribed_schema::<Vec<EnvVar>>(generator);
    let rule = json!({
        "rule": "self.all(variable, !variable.name.startsWith('ETCD_') && !variable.name.startsWith('CAIRN_'))",
        "message": "variables that begin with ETCD_ or CAIRN_ are flags of the server: use spec.etcd.extraArgs",
    });
    schema.insert("maxItems".to_owned(), json!(MAX_VARIABLES));
    schema.insert("x-kubernetes-validations".to_owned(), json!([rule]));
    schema
}
