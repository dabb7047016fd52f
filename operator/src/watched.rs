//! The type of all objects in watches. A watch fails as a whole if one object does not parse, and Kubernetes lets any
//! tenant store metadata that does not, such as a time in the year 9999.

use std::borrow::Cow;

use kube::{Resource, api::ObjectMeta};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;

/// An object that may not parse, with the metadata that says which one it is.
#[derive(Clone, Debug)]
pub struct Watched<K> {
    metadata: ObjectMeta,
    /// The object, or why it does not parse.
    pub object: Result<K, String>,
}

impl<K: Resource> From<K> for Watched<K> {
    fn from(object: K) -> Self {
        Self {
            metadata: object.meta().clone(),
            object: Ok(object),
        }
    }
}

impl<'de, K: Resource + DeserializeOwned> Deserialize<'de> for Watched<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut json = Value::deserialize(deserializer)?;
        // It is large, and nothing reads it.
        if let Some(metadata) = json["metadata"].as_object_mut() {
            metadata.remove("managedFields");
        }
        Ok(match K::deserialize(&json) {
            Ok(object) => object.into(),
            Err(error) => {
                let text = |field: &str| json["metadata"][field].as_str().map(str::to_owned);
                let metadata =
                    ObjectMeta::deserialize(&json["metadata"]).unwrap_or_else(|_| ObjectMeta {
                        name: text("name"),
                        namespace: text("namespace"),
                        uid: text("uid"),
                        resource_version: text("resourceVersion"),
                        ..ObjectMeta::default()
                    });
                Self {
                    metadata,
                    object: Err(error.to_string()),
                }
            }
        })
    }
}

impl<K: Resource<DynamicType = ()>> Resource for Watched<K> {
    type DynamicType = ();
    type Scope = K::Scope;

    fn kind((): &()) -> Cow<'_, str> {
        K::kind(&())
    }

    fn group((): &()) -> Cow<'_, str> {
        K::group(&())
    }

    fn version((): &()) -> Cow<'_, str> {
        K::version(&())
    }

    fn plural((): &()) -> Cow<'_, str> {
        K::plural(&())
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use kube::{ResourceExt, core::ObjectList};
    use serde_json::json;

    use super::*;

    #[test]
    fn object_that_does_not_parse_fails_no_list() {
        let time = "9999-12-31T23:59:59Z";
        let list = json!({ "metadata": {}, "items": [
            { "metadata": { "name": "a", "managedFields": [{ "time": time }] } },
            { "metadata": { "name": "b", "deletionTimestamp": time } },
            { "metadata": { "name": "c" }, "status": { "startTime": time } },
        ] });
        ObjectList::<Pod>::deserialize(&list).unwrap_err();

        let list = ObjectList::<Watched<Pod>>::deserialize(&list).unwrap();
        let parsed: Vec<_> = list
            .iter()
            .map(|pod| (pod.name_any(), pod.object.is_ok()))
            .collect();
        assert_eq!(
            parsed,
            [("a".into(), true), ("b".into(), false), ("c".into(), false)]
        );
    }
}
