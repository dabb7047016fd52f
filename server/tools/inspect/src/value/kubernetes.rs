//! What a Kubernetes API server stores: built-in kinds as protobuf in an envelope, custom resources as JSON.

use std::fmt::Debug;

use k8s_pb::{Resource, api, apimachinery::pkg::runtime::Unknown};
use prost::Message;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Format, Secrets, Shown, debug, hex_dump};

const ENVELOPE: &[u8] = b"k8s\0";
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// How Kubernetes 1.38 begins a value that it may have compressed. The kind is inside.
const COMPRESSED: &[u8] = b"\0k8s";
/// The tag with which Kubernetes begins an object in CBOR.
const CBOR: &[u8] = b"\xd9\xd9\xf7";
const SECRET: &str = "Secret";
const HIDDEN: &str = "(hidden)";

/// Decodes `bytes` as the first of these types that has this API version and kind.
macro_rules! decode_as_any {
    ($api_version:expr, $kind:expr, $bytes:expr; $($group:ident::$version:ident::{$($name:ident),+},)+) => {
        None$($(.or_else(|| decode_as::<api::$group::$version::$name>($api_version, $kind, $bytes)))+)+
    };
}

/// The value as a Kubernetes object; `None` if it is none, or if plain JSON shows it well.
pub(super) fn show(key: &[u8], value: &[u8], secrets: Secrets) -> Option<Shown> {
    if let Some(rest) = value.strip_prefix(ENCRYPTED) {
        let provider = rest.split(|byte| *byte == b':').next().unwrap_or_default();
        let provider = String::from_utf8_lossy(&provider[..provider.len().min(32)]);
        let text = format!("(encrypted by the API server, with the provider {provider})");
        return Some(Shown::plain(Format::Encrypted, text, value));
    }

    let hides = secrets == Secrets::Hidden && is_secret(key, value);
    let (kind, object) = match open_envelope(value) {
        Some((api_version, kind, bytes)) => {
            let object = decode(&api_version, &kind, &bytes);
            (Some(kind), object)
        }
        None if hides => (None, serde_json::from_slice(value).ok()),
        None => return None,
    };

    let text = object.and_then(|mut object| {
        if hides {
            hide_values(&mut object)?;
        }
        serde_saphyr::to_string(&object).ok()
    });
    let (format, text) = match text {
        Some(text) => (Format::Kubernetes, text.trim_end().to_owned()),
        None if hides => (Format::Binary, HIDDEN.to_owned()),
        // The kind is newer than these schemas.
        None => (Format::Binary, hex_dump(value)),
    };
    Some(Shown {
        kind,
        is_hidden: hides,
        ..Shown::plain(format, text, value)
    })
}

/// The kind of a value that should not be shown as it is.
pub(super) fn describe(key: &[u8], value: &[u8]) -> Option<String> {
    match open_envelope(value) {
        Some((_, kind, _)) => Some(kind),
        None if value.starts_with(ENCRYPTED) => Some("encrypted".to_owned()),
        None if value.starts_with(COMPRESSED) => Some("compressed".to_owned()),
        None => is_secret(key, value).then(|| SECRET.to_owned()),
    }
}

/// The API version, the kind and the encoded object.
fn open_envelope(value: &[u8]) -> Option<(String, String, Vec<u8>)> {
    let envelope = Unknown::decode(value.strip_prefix(ENVELOPE)?).ok()?;
    let types = envelope.type_meta?;
    Some((types.api_version?, types.kind?, envelope.raw?))
}

/// Whether a value may be a Secret: by its own word, by the place where an API server keeps them, or because an API
/// server has stored it in a form that does not show its kind.
fn is_secret(key: &[u8], value: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Object<'a> {
        kind: &'a str,
    }
    key.starts_with(b"/registry/secrets/")
        || match open_envelope(value) {
            Some((_, kind, _)) => kind == SECRET,
            None if [COMPRESSED, ENVELOPE, CBOR]
                .iter()
                .any(|start| value.starts_with(start)) =>
            {
                true
            }
            None => serde_json::from_slice(value).is_ok_and(|Object { kind }| kind == SECRET),
        }
}

/// Keeps the names of a Secret's entries. Returns `None` if the object does not have the form of a Secret.
fn hide_values(secret: &mut Value) -> Option<()> {
    if secret.get("kind")? != SECRET {
        return None;
    }
    // `kubectl apply` and other tools keep a copy of the whole Secret in an annotation.
    for pointer in ["/data", "/stringData", "/metadata/annotations"] {
        if let Some(entries) = secret.pointer_mut(pointer) {
            entries
                .as_object_mut()?
                .values_mut()
                .for_each(|value| *value = json!(HIDDEN));
        }
    }
    Some(())
}

fn decode(api_version: &str, kind: &str, bytes: &[u8]) -> Option<Value> {
    let message = decode_as_any!(api_version, kind, bytes;
        admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingAdmissionPolicy,
            ValidatingAdmissionPolicyBinding, ValidatingWebhookConfiguration},
        apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet},
        autoscaling::v2::{HorizontalPodAutoscaler},
        batch::v1::{CronJob, Job},
        certificates::v1::{CertificateSigningRequest},
        coordination::v1::{Lease},
        core::v1::{ConfigMap, Endpoints, Event, LimitRange, Namespace, Node, PersistentVolume, PersistentVolumeClaim,
            Pod, PodTemplate, ReplicationController, ResourceQuota, Secret, Service, ServiceAccount},
        discovery::v1::{EndpointSlice},
        flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration},
        networking::v1::{IPAddress, Ingress, IngressClass, NetworkPolicy, ServiceCIDR},
        node::v1::{RuntimeClass},
        policy::v1::{PodDisruptionBudget},
        rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding},
        resource::v1::{DeviceClass, ResourceClaim, ResourceClaimTemplate, ResourceSlice},
        scheduling::v1::{PriorityClass},
        storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment, VolumeAttributesClass},
    )?;
    let mut object = debug::to_json(&format!("{message:?}"))?;
    let fields = object.as_object_mut()?;
    fields.insert("apiVersion".to_owned(), json!(api_version));
    fields.insert("kind".to_owned(), json!(kind));
    // kubectl omits them too: they are often longer than the object.
    if let Some(Value::Object(metadata)) = fields.get_mut("metadata") {
        metadata.remove("managedFields");
    }
    Some(object)
}

fn decode_as<T: Resource + Message + Debug + Default + 'static>(
    api_version: &str,
    kind: &str,
    bytes: &[u8],
) -> Option<Box<dyn Debug>> {
    let is_this_type = T::API_VERSION == api_version && T::KIND == kind;
    Some(Box::new(is_this_type.then(|| T::decode(bytes))?.ok()?))
}

#[cfg(test)]
mod tests {
    use k8s_pb::{
        api::core::v1::{Container, Pod, PodSpec, PodStatus, Secret, Volume, VolumeSource},
        apimachinery::pkg::{
            apis::meta::v1::{ObjectMeta, Time},
            runtime::TypeMeta,
        },
    };

    use super::*;
    use crate::value::{Json, patch, preview};

    fn envelope(kind: &str, object: &impl Message) -> Vec<u8> {
        let unknown = Unknown {
            type_meta: Some(TypeMeta {
                api_version: Some("v1".into()),
                kind: Some(kind.into()),
            }),
            raw: Some(object.encode_to_vec()),
            ..Unknown::default()
        };
        [ENVELOPE, &unknown.encode_to_vec()].concat()
    }

    #[test]
    fn pod_reads_as_kubectl_shows_it() {
        let odd_text = "a\"\\ }), \n\u{301}é";
        let pod = Pod {
            metadata: Some(ObjectMeta {
                generate_name: Some(String::new()),
                annotations: [("x".into(), odd_text.into())].into(),
                creation_timestamp: Some(Time {
                    seconds: Some(1_798_135_200),
                    nanos: Some(0),
                }),
                ..ObjectMeta::default()
            }),
            spec: Some(PodSpec {
                containers: vec![Container {
                    args: vec!["1".into()],
                    ..Container::default()
                }],
                volumes: vec![Volume {
                    name: Some("v".into()),
                    volume_source: Some(VolumeSource {
                        empty_dir: Some(Default::default()),
                        ..VolumeSource::default()
                    }),
                }],
                priority: Some(-1),
                ..PodSpec::default()
            }),
            status: Some(PodStatus {
                pod_ip: Some("10.0.0.1".into()),
                ..PodStatus::default()
            }),
        };
        let shown = Shown::new(b"key", &envelope("Pod", &pod), Secrets::Hidden);
        let expected = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "annotations": { "x": odd_text }, "creationTimestamp": "2026-12-24T18:00:00Z" },
            "spec": { "containers": [{ "args": ["1"] }], "priority": -1, "volumes": [{ "name": "v", "emptyDir": {} }] },
            "status": { "podIP": "10.0.0.1" },
        });
        assert_eq!(
            serde_saphyr::from_str::<Value>(&shown.text).unwrap(),
            expected
        );
    }

    #[test]
    fn secret_stays_hidden_in_every_form() {
        // "aHVudGVyMg" is "hunter2" in base64.
        let secret = Secret {
            metadata: Some(ObjectMeta {
                annotations: [("last-applied".into(), "aHVudGVyMg==".into())].into(),
                ..ObjectMeta::default()
            }),
            data: [("password".into(), "hunter2".into())].into(),
            ..Secret::default()
        };
        let protobuf = envelope(SECRET, &secret);
        let json = br#"{"data":{"password":"aHVudGVyMg=="},"kind":"Secret"}"#;
        let truncated = &protobuf[..protobuf.len() - 1];
        for (key, value) in [
            ("/custom/secrets/a", &protobuf[..]),
            ("/custom/secrets/a", json),
            ("/registry/secrets/a", truncated),
        ] {
            let key = key.as_bytes();
            let all_forms = |secrets| {
                let json = serde_json::to_string(&Json::new(key, value, secrets)).unwrap();
                json + &patch(key, [None, Some(value)], secrets).concat() + &preview(key, value)
            };
            let hidden = all_forms(Secrets::Hidden);
            let reveals = |text: &str| {
                ["hunter", "aHVudGVy", "base64"]
                    .iter()
                    .any(|part| text.contains(part))
            };
            assert!(!reveals(&hidden) && hidden.contains(HIDDEN), "{hidden}");
            assert!(reveals(&all_forms(Secrets::Shown)));
        }
    }
}
