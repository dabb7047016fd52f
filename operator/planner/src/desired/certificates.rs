//! Builds the objects that hold certificates, and the volume, mount and flags with which a pod uses them.

use std::collections::BTreeMap;

use k8s_openapi::{
    ByteString,
    api::core::v1::{ConfigMap, Secret},
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{Desired, SpecError, parse_object};
use crate::{
    names::{CHANGED_AT_ANNOTATION, DESIRED_HASH_ANNOTATION, Side},
    pki::CaBundles,
};

/// The name of a pod's certificate volume.
const CERTIFICATES_VOLUME: &str = "certificates";
/// Its mount path. No subPath is used: the kubelet never refreshes a file that is mounted alone.
const CERTIFICATES_FOLDER: &str = "/certificates";

/// File contents by file name.
pub type Files = BTreeMap<String, String>;

/// The data of a Secret with these files.
pub fn secret_data(files: &Files) -> BTreeMap<String, ByteString> {
    files
        .iter()
        .map(|(name, text)| (name.clone(), ByteString(text.clone().into_bytes())))
        .collect()
}

/// A hash of the files that the operator writes into a member's Secret, to detect manual edits. Entries that others add
/// are ignored.
pub fn digest(data: &BTreeMap<String, ByteString>) -> String {
    let is_managed = |name: &str| {
        let stem = name.strip_suffix(".crt").or(name.strip_suffix(".key"));
        Side::ALL
            .iter()
            .any(|side| name == side.bundle_file() || stem == Some(side.leaf()))
    };
    let mut hash = Sha256::new();
    for (name, bytes) in data.iter().filter(|(name, _)| is_managed(name)) {
        for part in [name.as_bytes(), &bytes.0] {
            // The length keeps the boundary between a name and its content unambiguous.
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
    }
    hex::encode(&hash.finalize()[..8])
}

impl Desired<'_> {
    /// A Secret that the cluster owns.
    pub fn secret(
        &self,
        name: String,
        r#type: &str,
        annotations: &BTreeMap<&str, String>,
        files: &Files,
    ) -> Result<Secret, SpecError> {
        let mut metadata = self.metadata(name, &self.names.labels());
        metadata["annotations"] = json!(annotations);
        parse_object(
            "the Secret",
            json!({ "metadata": metadata, "type": r#type, "data": secret_data(files) }),
        )
    }

    /// The Secret with a member's certificates.
    pub fn certificates(&self, number: i64, files: &Files) -> Result<Secret, SpecError> {
        let annotations = BTreeMap::from([(DESIRED_HASH_ANNOTATION, digest(&secret_data(files)))]);
        let name = self.names.certificates(number);
        self.secret(name, "Opaque", &annotations, files)
    }

    /// The ConfigMap with the CA bundles.
    pub fn ca_config_map(&self, bundles: &CaBundles) -> Result<ConfigMap, SpecError> {
        let mut metadata = self.metadata(self.names.ca_config_map(), &self.names.labels());
        metadata["annotations"] = bundle_annotations(bundles);
        parse_object(
            "the CA bundle",
            json!({ "metadata": metadata, "data": bundle_files(bundles) }),
        )
    }

    /// The projected volume with a member's certificates and the CA bundles.
    pub(crate) fn certificates_volume(&self, number: i64) -> Value {
        let items: Vec<Value> = Side::ALL
            .into_iter()
            .map(Side::leaf)
            .flat_map(|leaf| ["crt", "key"].map(|extension| format!("{leaf}.{extension}")))
            .map(|file| json!({ "key": file, "path": file }))
            .collect();
        let secret = json!({ "name": self.names.certificates(number), "items": items });
        let bundles = json!({ "name": self.names.ca_config_map() });
        json!({
            "name": CERTIFICATES_VOLUME,
            "projected": {
                "defaultMode": super::pods::SECRET_MODE,
                "sources": [{ "secret": secret }, { "configMap": bundles }],
            },
        })
    }

    /// The mount of that volume in the server's container.
    pub(crate) fn certificates_mount(&self) -> Value {
        json!({ "name": CERTIFICATES_VOLUME, "mountPath": CERTIFICATES_FOLDER, "readOnly": true })
    }

    /// The server's flags for mutual TLS. A peer's address is not checked against its certificate, because that needs
    /// forward and reverse DNS, which lag behind pods. This is safe, because only members have peer certificates.
    pub(crate) fn certificates_flags(&self) -> Vec<String> {
        let file = |flag: &str, name: &str| format!("--{flag}={CERTIFICATES_FOLDER}/{name}");
        vec![
            file("cert-file", "server.crt"),
            file("key-file", "server.key"),
            file("trusted-ca-file", Side::Client.bundle_file()),
            "--client-cert-auth=true".to_owned(),
            file("peer-cert-file", "peer.crt"),
            file("peer-key-file", "peer.key"),
            file("peer-trusted-ca-file", Side::Peer.bundle_file()),
            "--peer-client-cert-auth=true".to_owned(),
            "--peer-skip-client-san-verification=true".to_owned(),
        ]
    }
}

/// The annotations of the ConfigMap with the CA bundles.
pub fn bundle_annotations(bundles: &CaBundles) -> Value {
    let since = bundles
        .since
        .map(|since| (CHANGED_AT_ANNOTATION, since.to_string()));
    json!(since.into_iter().collect::<BTreeMap<&str, String>>())
}

/// The data of the ConfigMap with the CA bundles.
pub fn bundle_files(bundles: &CaBundles) -> Files {
    let files = Side::ALL.map(|side| {
        (
            side.bundle_file().to_owned(),
            bundles.for_side(side).to_owned(),
        )
    });
    files.into()
}
