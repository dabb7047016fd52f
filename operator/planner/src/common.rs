//! `spec.commonLabels` and `spec.commonAnnotations` on the objects of a cluster.
//!
//! An object gets them when it is written whole, since admission policies may demand them. After a change of the spec each
//! object is patched. An annotation lists the keys that came from the spec, so that only these are ever removed. Pods get
//! them by their templates.

use std::collections::BTreeMap;

use crds::EtcdClusterSpec;
use k8s_openapi::{
    Resource,
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, PersistentVolumeClaim, Secret, Service},
        networking::v1::NetworkPolicy,
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::core::ApiResource;
use serde_json::{Value, json};

use crate::names::{COMMON_KEYS, COMPONENT, Names};

type Entries = BTreeMap<String, String>;

/// The kinds of objects that are patched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A bootstrap record or a CA bundle.
    ConfigMap,
    /// That of the members or of the archiver.
    NetworkPolicy,
    /// A PVC of a member or of the archive.
    PersistentVolumeClaim,
    /// That of the members.
    PodDisruptionBudget,
    /// A CA or a certificate.
    Secret,
    /// That for clients or for peers.
    Service,
    /// That of a member.
    StatefulSet,
}

impl Kind {
    /// Its name in Kubernetes.
    pub fn name(self) -> &'static str {
        match self {
            Self::ConfigMap => ConfigMap::KIND,
            Self::NetworkPolicy => NetworkPolicy::KIND,
            Self::PersistentVolumeClaim => PersistentVolumeClaim::KIND,
            Self::PodDisruptionBudget => PodDisruptionBudget::KIND,
            Self::Secret => Secret::KIND,
            Self::Service => Service::KIND,
            Self::StatefulSet => StatefulSet::KIND,
        }
    }

    /// The kind for requests about untyped objects.
    pub fn resource(self) -> ApiResource {
        match self {
            Self::ConfigMap => ApiResource::erase::<ConfigMap>(&()),
            Self::NetworkPolicy => ApiResource::erase::<NetworkPolicy>(&()),
            Self::PersistentVolumeClaim => ApiResource::erase::<PersistentVolumeClaim>(&()),
            Self::PodDisruptionBudget => ApiResource::erase::<PodDisruptionBudget>(&()),
            Self::Secret => ApiResource::erase::<Secret>(&()),
            Self::Service => ApiResource::erase::<Service>(&()),
            Self::StatefulSet => ApiResource::erase::<StatefulSet>(&()),
        }
    }
}

/// An object whose common labels or annotations differ from the spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relabel {
    /// Its kind.
    pub kind: Kind,
    /// Its name.
    pub name: String,
    /// The merge patch that corrects it.
    pub patch: Value,
}

/// The common labels and annotations of one object.
#[derive(Debug)]
pub struct Common {
    pub(crate) labels: Entries,
    pub(crate) annotations: Entries,
}

impl Common {
    /// Without the keys that the operator sets itself.
    pub fn of(spec: &EtcdClusterSpec, names: &Names) -> Self {
        let operator_labels = names.labels();
        let prefix = format!("{}/", crds::GROUP);
        let without_reserved = |entries: &Entries| {
            let mut entries = entries.clone();
            entries.retain(|key, _| {
                !key.starts_with(&prefix) && key != COMPONENT && !operator_labels.contains_key(key)
            });
            entries
        };
        Self {
            labels: without_reserved(&spec.common_labels),
            annotations: without_reserved(&spec.common_annotations),
        }
    }

    /// The same for an object that exists. The client Service has keys of its own, which take precedence.
    pub fn of_object(spec: &EtcdClusterSpec, names: &Names, kind: Kind, name: &str) -> Self {
        let mut common = Self::of(spec, names);
        if kind == Kind::Service && name == names.client_service() {
            let client = &spec.services.client;
            common
                .labels
                .retain(|key, _| !client.labels.contains_key(key));
            common
                .annotations
                .retain(|key, _| !client.annotations.contains_key(key));
        }
        common
    }

    /// The value of the annotation that lists the keys; `None` without any.
    fn list_keys(&self) -> Option<String> {
        let keys =
            [&self.labels, &self.annotations].map(|entries| entries.keys().collect::<Vec<_>>());
        keys.iter()
            .any(|keys| !keys.is_empty())
            .then(|| json!(keys).to_string())
    }

    /// Adds them to an object that is about to be written. Keys that it has stay as they are.
    pub fn add_to(self, metadata: &mut ObjectMeta) {
        let Some(keys) = self.list_keys() else {
            return;
        };
        let annotations = metadata.annotations.get_or_insert_default();
        annotations.insert(COMMON_KEYS.to_owned(), keys);
        for (key, value) in self.annotations {
            annotations.entry(key).or_insert(value);
        }
        let labels = metadata.labels.get_or_insert_default();
        for (key, value) in self.labels {
            labels.entry(key).or_insert(value);
        }
    }

    /// The merge patch that gives them to an object; `None` if it has them.
    pub fn patch_for(&self, metadata: &ObjectMeta) -> Option<Value> {
        let listed = metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(COMMON_KEYS));
        let [old_labels, mut old_annotations]: [Vec<String>; 2] = listed
            .and_then(|keys| serde_json::from_str(keys).ok())
            .unwrap_or_default();
        old_annotations.push(COMMON_KEYS.to_owned());
        let mut annotations = self.annotations.clone();
        annotations.extend(self.list_keys().map(|keys| (COMMON_KEYS.to_owned(), keys)));
        let labels = diff(metadata.labels.as_ref(), &self.labels, old_labels);
        let annotations = diff(metadata.annotations.as_ref(), &annotations, old_annotations);
        (!labels.is_empty() || !annotations.is_empty()).then(|| {
            json!({ "metadata": { "uid": metadata.uid, "labels": labels, "annotations": annotations } })
        })
    }
}

/// Whether an object may need a patch. In most clusters none does, which this finds without an allocation.
pub fn is_affected(spec: &EtcdClusterSpec, metadata: &ObjectMeta) -> bool {
    let mut annotations = metadata.annotations.iter();
    !spec.common_labels.is_empty()
        || !spec.common_annotations.is_empty()
        || annotations.any(|annotations| annotations.contains_key(COMMON_KEYS))
}

/// The entries to set, and with `None` those of `old` to remove.
fn diff(
    actual: Option<&Entries>,
    desired: &Entries,
    old: Vec<String>,
) -> BTreeMap<String, Option<String>> {
    let mut changes: BTreeMap<_, _> = old.into_iter().map(|key| (key, None)).collect();
    changes.extend(
        desired
            .iter()
            .map(|(key, value)| (key.clone(), Some(value.clone()))),
    );
    changes.retain(|key, value| actual.and_then(|actual| actual.get(key)) != value.as_ref());
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn common(labels: &[(&str, &str)]) -> Common {
        Common {
            labels: labels
                .iter()
                .map(|(key, value)| (key.to_string(), value.to_string()))
                .collect(),
            annotations: Entries::new(),
        }
    }

    #[test]
    fn only_keys_that_came_from_the_spec_are_removed() {
        let mut metadata = ObjectMeta {
            labels: Some(common(&[("theirs", "1")]).labels),
            ..ObjectMeta::default()
        };
        assert_eq!(common(&[]).patch_for(&metadata), None);
        common(&[("a", "1"), ("b", "1")]).add_to(&mut metadata);
        assert_eq!(common(&[("a", "1"), ("b", "1")]).patch_for(&metadata), None);
        let patch = common(&[("a", "2")]).patch_for(&metadata).unwrap();
        assert_eq!(patch["metadata"]["labels"], json!({ "a": "2", "b": null }));
        let patch = common(&[]).patch_for(&metadata).unwrap();
        assert_eq!(patch["metadata"]["labels"], json!({ "a": null, "b": null }));
        assert_eq!(
            patch["metadata"]["annotations"],
            json!({ COMMON_KEYS: null })
        );
    }
}
