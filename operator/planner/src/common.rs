//! `spec.commonLabels` and `spec.commonAnnotations` on the objects of a cluster.
//!
//! An object gets them whenever it is created or applied, because admission policies may require them. After a change
//! of the spec, each object is patched. An annotation lists the keys that came from the spec, and only those are
//! removed when the spec drops them. Pods get them from their templates.
//!
//! Objects also get the annotations that keep Argo CD from deleting them.

use std::collections::BTreeMap;

use crds::{EtcdCluster, EtcdClusterSpec};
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

use crate::names::{COMMON_KEYS_ANNOTATION, COMPONENT, NAMESPACE_ANNOTATION, Names};

type LabelsOrAnnotations = BTreeMap<String, String>;

pub(crate) const SYNC_OPTIONS: &str = "argocd.argoproj.io/sync-options";
/// With tracking by label, Argo CD takes an object that has the label `app.kubernetes.io/instance` and no owner for one
/// that was removed from Git.
const ARGO_OPTIONS: [(&str, &[&str]); 2] = [
    (SYNC_OPTIONS, &["Prune=false", "Delete=false"]),
    ("argocd.argoproj.io/compare-options", &["IgnoreExtraneous"]),
];

/// The kinds of objects that are patched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A bootstrap record or a CA bundle.
    ConfigMap,
    /// The cluster itself.
    EtcdCluster,
    /// The NetworkPolicy of the members or of the archiver.
    NetworkPolicy,
    /// A PVC of a member or of the archive.
    PersistentVolumeClaim,
    /// The PodDisruptionBudget of the members.
    PodDisruptionBudget,
    /// A CA or a certificate.
    Secret,
    /// The client Service or the peer Service.
    Service,
    /// The StatefulSet of a member.
    StatefulSet,
}

impl Kind {
    /// Its name in Kubernetes.
    pub fn name(self) -> &'static str {
        match self {
            Self::ConfigMap => ConfigMap::KIND,
            Self::EtcdCluster => "EtcdCluster",
            Self::NetworkPolicy => NetworkPolicy::KIND,
            Self::PersistentVolumeClaim => PersistentVolumeClaim::KIND,
            Self::PodDisruptionBudget => PodDisruptionBudget::KIND,
            Self::Secret => Secret::KIND,
            Self::Service => Service::KIND,
            Self::StatefulSet => StatefulSet::KIND,
        }
    }

    /// The API resource, for requests with untyped objects.
    pub fn resource(self) -> ApiResource {
        match self {
            Self::ConfigMap => ApiResource::erase::<ConfigMap>(&()),
            Self::EtcdCluster => ApiResource::erase::<EtcdCluster>(&()),
            Self::NetworkPolicy => ApiResource::erase::<NetworkPolicy>(&()),
            Self::PersistentVolumeClaim => ApiResource::erase::<PersistentVolumeClaim>(&()),
            Self::PodDisruptionBudget => ApiResource::erase::<PodDisruptionBudget>(&()),
            Self::Secret => ApiResource::erase::<Secret>(&()),
            Self::Service => ApiResource::erase::<Service>(&()),
            Self::StatefulSet => ApiResource::erase::<StatefulSet>(&()),
        }
    }
}

/// An object whose labels, annotations or owners are out of date.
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
#[derive(Debug, Default)]
pub struct Common {
    pub(crate) labels: LabelsOrAnnotations,
    pub(crate) annotations: LabelsOrAnnotations,
    is_protected: bool,
    /// For a PVC: the namespace to record, unless it has one.
    namespace: Option<String>,
}

impl Common {
    /// The common labels and annotations of the spec, without the keys that the operator sets itself.
    pub fn of(spec: &EtcdClusterSpec, names: &Names) -> Self {
        let operator_labels = names.labels();
        let prefix = format!("{}/", crds::GROUP);
        let without_reserved = |entries: &LabelsOrAnnotations| {
            let mut entries = entries.clone();
            entries.retain(|key, _| {
                !key.starts_with(&prefix) && key != COMPONENT && !operator_labels.contains_key(key)
            });
            entries
        };
        Self {
            labels: without_reserved(&spec.common_labels),
            annotations: without_reserved(&spec.common_annotations),
            ..Self::default()
        }
    }

    /// Like [`Self::of`], with the operator's annotations for this kind of object.
    pub fn of_kind(spec: &EtcdClusterSpec, names: &Names, kind: &str, name: &str) -> Self {
        // The annotations of the spec are applied as they are.
        let has_own_options = ARGO_OPTIONS
            .iter()
            .any(|(key, _)| spec.services.client.annotations.contains_key(*key))
            && kind == Service::KIND
            && name == names.client_service();
        Self {
            is_protected: is_protected(kind) && !has_own_options,
            namespace: (kind == PersistentVolumeClaim::KIND).then(|| names.namespace.clone()),
            ..Self::of(spec, names)
        }
    }

    /// The operator's annotations for an object that would otherwise have `others`. A user's options are kept.
    fn own_annotations(&self, others: &LabelsOrAnnotations) -> LabelsOrAnnotations {
        let options = ARGO_OPTIONS
            .iter()
            .filter(|_| self.is_protected)
            .map(|(key, needed)| ((*key).to_owned(), add_options(others.get(*key), needed)));
        let namespace = self
            .namespace
            .clone()
            .filter(|_| !others.contains_key(NAMESPACE_ANNOTATION));
        options
            .chain(namespace.map(|name| (NAMESPACE_ANNOTATION.to_owned(), name)))
            .collect()
    }

    /// Like [`Self::of`], for one existing object. The client Service omits keys that `spec.services.client` sets.
    pub fn of_object(spec: &EtcdClusterSpec, names: &Names, kind: Kind, name: &str) -> Self {
        let mut common = Self::of_kind(spec, names, kind.name(), name);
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

    /// Copies the common labels and annotations of an existing object to one that is applied, so that they stay.
    pub fn keep(existing: &ObjectMeta, applied: &mut ObjectMeta) {
        let listed =
            crate::metadata::annotation(existing, COMMON_KEYS_ANNOTATION).unwrap_or_default();
        let [labels, mut annotations]: [Vec<String>; 2] =
            serde_json::from_str(&listed).unwrap_or_default();
        annotations.push(COMMON_KEYS_ANNOTATION.to_owned());
        for (keys, from, to) in [
            (labels, &existing.labels, &mut applied.labels),
            (annotations, &existing.annotations, &mut applied.annotations),
        ] {
            for (key, value) in from.iter().flatten().filter(|(key, _)| keys.contains(key)) {
                to.get_or_insert_default()
                    .entry(key.clone())
                    .or_insert_with(|| value.clone());
            }
        }
    }

    /// The value of the annotation that lists the keys, as JSON: `[label keys, annotation keys]`. `None` without keys.
    fn key_list_annotation(&self) -> Option<String> {
        let keys =
            [&self.labels, &self.annotations].map(|entries| entries.keys().collect::<Vec<_>>());
        keys.iter()
            .any(|keys| !keys.is_empty())
            .then(|| json!(keys).to_string())
    }

    /// Adds the labels and annotations to an object that is about to be written. Its existing keys keep their values.
    pub fn add_to(self, metadata: &mut ObjectMeta) {
        if self.is_protected {
            metadata
                .annotations
                .get_or_insert_default()
                .extend(self.own_annotations(&self.annotations));
        }
        let Some(keys) = self.key_list_annotation() else {
            return;
        };
        let annotations = metadata.annotations.get_or_insert_default();
        annotations.insert(COMMON_KEYS_ANNOTATION.to_owned(), keys);
        for (key, value) in self.annotations {
            annotations.entry(key).or_insert(value);
        }
        let labels = metadata.labels.get_or_insert_default();
        for (key, value) in self.labels {
            labels.entry(key).or_insert(value);
        }
    }

    /// The merge patch that brings an object's common labels and annotations up to date; `None` if they already are.
    pub fn patch_for(&self, metadata: &ObjectMeta) -> Option<Value> {
        let key_list = metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(COMMON_KEYS_ANNOTATION));
        let [old_label_keys, mut old_annotation_keys]: [Vec<String>; 2] = key_list
            .and_then(|keys| serde_json::from_str(keys).ok())
            .unwrap_or_default();
        // The annotation with the key list is itself updated, or removed when no key is left.
        old_annotation_keys.push(COMMON_KEYS_ANNOTATION.to_owned());
        let mut annotations = self.annotations.clone();
        annotations.extend(
            self.key_list_annotation()
                .map(|keys| (COMMON_KEYS_ANNOTATION.to_owned(), keys)),
        );
        let mut others = metadata.annotations.clone().unwrap_or_default();
        others.retain(|key, _| !old_annotation_keys.contains(key));
        others.extend(annotations.clone());
        annotations.extend(self.own_annotations(&others));

        let labels = diff(metadata.labels.as_ref(), &self.labels, old_label_keys);
        let annotations = diff(
            metadata.annotations.as_ref(),
            &annotations,
            old_annotation_keys,
        );
        // The UID makes the patch fail if the object was recreated meanwhile.
        (!labels.is_empty() || !annotations.is_empty()).then(|| {
            json!({ "metadata": { "uid": metadata.uid, "labels": labels, "annotations": annotations } })
        })
    }
}

/// Adds options of Argo CD to the list in an annotation.
pub(crate) fn add_options(list: Option<&String>, needed: &[&str]) -> String {
    let mut options: Vec<&str> = list.into_iter().flat_map(|list| list.split(',')).collect();
    options.retain(|option| !needed.contains(&option.trim()));
    [&options, needed].concat().join(",")
}

/// All that members need: it has no owner between the restore of a namespace and the adoption.
fn is_protected(kind: &str) -> bool {
    matches!(
        kind,
        ConfigMap::KIND
            | NetworkPolicy::KIND
            | PersistentVolumeClaim::KIND
            | PodDisruptionBudget::KIND
            | Secret::KIND
            | Service::KIND
            | StatefulSet::KIND
    )
}

/// Whether an object may need a patch. Most clusters have no common labels, so this check avoids most allocations.
pub fn is_affected(spec: &EtcdClusterSpec, kind: Kind, metadata: &ObjectMeta) -> bool {
    let annotations = metadata.annotations.as_ref();
    let has_key_list =
        annotations.is_some_and(|annotations| annotations.contains_key(COMMON_KEYS_ANNOTATION));
    let has_options = ARGO_OPTIONS.iter().all(|(key, needed)| {
        let list = annotations.and_then(|annotations| annotations.get(*key));
        list.is_some_and(|list| needed.iter().all(|option| list.contains(option)))
    });
    !spec.common_labels.is_empty()
        || !spec.common_annotations.is_empty()
        || has_key_list
        || !has_options
        || kind == Kind::PersistentVolumeClaim
}

/// The entries of a merge patch: the desired values that `actual` lacks, and `None` for each of `old_keys` to remove.
fn diff(
    actual: Option<&LabelsOrAnnotations>,
    desired: &LabelsOrAnnotations,
    old_keys: Vec<String>,
) -> BTreeMap<String, Option<String>> {
    let mut changes: BTreeMap<_, _> = old_keys.into_iter().map(|key| (key, None)).collect();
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

    fn with_labels(labels: &[(&str, &str)]) -> Common {
        Common {
            labels: labels
                .iter()
                .map(|(key, value)| (key.to_string(), value.to_string()))
                .collect(),
            ..Common::default()
        }
    }

    #[test]
    fn only_keys_that_came_from_the_spec_are_removed() {
        let mut metadata = ObjectMeta {
            labels: Some(with_labels(&[("theirs", "1")]).labels),
            ..ObjectMeta::default()
        };
        assert_eq!(with_labels(&[]).patch_for(&metadata), None);
        with_labels(&[("a", "1"), ("b", "1")]).add_to(&mut metadata);
        assert_eq!(
            with_labels(&[("a", "1"), ("b", "1")]).patch_for(&metadata),
            None
        );
        // The spec changes `a` and drops `b`. No patch touches the label `theirs`.
        let patch = with_labels(&[("a", "2")]).patch_for(&metadata).unwrap();
        assert_eq!(patch["metadata"]["labels"], json!({ "a": "2", "b": null }));
        let patch = with_labels(&[]).patch_for(&metadata).unwrap();
        assert_eq!(patch["metadata"]["labels"], json!({ "a": null, "b": null }));
        assert_eq!(
            patch["metadata"]["annotations"],
            json!({ COMMON_KEYS_ANNOTATION: null })
        );
    }
}
