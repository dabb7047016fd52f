//! Identifies the template that a pod was created from.

use std::collections::BTreeMap;

use crate::names::{RESTART, SPEC_HASH, TEMPLATE_HASH, TLS_MODE_ANNOTATION, TlsMode, VERSION};

/// Identifies the template of a pod. It is stored in annotations of the pod and of its StatefulSet's template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TemplateId {
    /// Hash of the user's pod settings.
    pub spec_hash: String,
    /// Hash of the whole template. Another operator version may build a different pod from the same spec.
    pub full_hash: String,
    /// Version of the server.
    pub version: String,
    /// The value of the restart annotation.
    pub restart: Option<String>,
    /// The TLS mode of the pod's ports.
    pub tls_mode: TlsMode,
}

impl TemplateId {
    /// Reads it from annotations.
    pub fn read(annotations: Option<&BTreeMap<String, String>>) -> Self {
        let annotation = |key: &str| annotations.and_then(|all| all.get(key)).cloned();
        Self {
            spec_hash: annotation(SPEC_HASH).unwrap_or_default(),
            full_hash: annotation(TEMPLATE_HASH).unwrap_or_default(),
            version: annotation(VERSION).unwrap_or_default(),
            restart: annotation(RESTART),
            tls_mode: annotations.and_then(TlsMode::read).unwrap_or_default(),
        }
    }

    pub(super) fn annotations(self) -> impl Iterator<Item = (String, String)> {
        let annotated = [
            (SPEC_HASH, Some(self.spec_hash)),
            (TEMPLATE_HASH, Some(self.full_hash)),
            (VERSION, Some(self.version)),
            (RESTART, self.restart),
            (TLS_MODE_ANNOTATION, Some(self.tls_mode.name().to_owned())),
        ];
        annotated
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value?)))
    }
}
