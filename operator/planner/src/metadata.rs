//! Reads the metadata of Kubernetes objects.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::names::{self, Names};

/// One version of one object.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectVersion {
    /// Its UID.
    pub uid: String,
    /// Its version.
    pub resource_version: String,
}

impl ObjectVersion {
    /// The UID and resourceVersion of an object.
    pub fn of(metadata: &ObjectMeta) -> Self {
        Self {
            uid: metadata.uid.clone().unwrap_or_default(),
            resource_version: metadata.resource_version.clone().unwrap_or_default(),
        }
    }
}

/// Whether an object has this cluster's UID in its label.
pub fn is_labelled(metadata: &ObjectMeta, names: &Names) -> bool {
    metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(names::CLUSTER_UID))
        == Some(&names.uid)
}

/// The value of an annotation.
pub fn annotation(metadata: &ObjectMeta, key: &str) -> Option<String> {
    metadata.annotations.as_ref()?.get(key).cloned()
}

pub(crate) fn is_serving(metadata: Option<&ObjectMeta>) -> bool {
    let labels = metadata.and_then(|metadata| metadata.labels.as_ref());
    labels.is_some_and(|labels| {
        labels
            .get(names::SERVING)
            .is_some_and(|value| value == "true")
    })
}
