//! Reads the metadata of Kubernetes objects.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::names::{self, Names};

/// Identifies one version of a Kubernetes object, for the preconditions of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectVersion {
    /// Its UID.
    pub uid: String,
    /// Its resourceVersion.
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
        == Some(&names.label_uid)
}

/// Whether an object has yet to get its owner: one of an adopted cluster, or a shared one that was restored alone. The
/// object of a member may be from before its removal.
pub fn is_adopted_orphan(metadata: &ObjectMeta, names: &Names) -> bool {
    let is_shared = |name: &str| names.member_number_from_object(name).is_none();
    metadata.owner_references.as_ref().is_none_or(Vec::is_empty)
        && is_labelled(metadata, names)
        && (names.label_uid != names.uid || metadata.name.as_deref().is_some_and(is_shared))
}

/// The value of an annotation.
pub fn annotation(metadata: &ObjectMeta, key: &str) -> Option<String> {
    metadata.annotations.as_ref()?.get(key).cloned()
}

/// Whether a pod or pod template has the label that the client Service selects.
pub(crate) fn is_serving(metadata: Option<&ObjectMeta>) -> bool {
    let labels = metadata.and_then(|metadata| metadata.labels.as_ref());
    labels.is_some_and(|labels| {
        labels
            .get(names::SERVING_LABEL)
            .is_some_and(|value| value == "true")
    })
}
