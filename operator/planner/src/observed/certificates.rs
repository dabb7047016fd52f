//! Reads the certificate state from Secrets, the CA bundles and pods.

use std::collections::{BTreeMap, BTreeSet};

use crds::status::{TlsChange, TlsStatus};
use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::core::v1::{ConfigMap, Secret},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;

use crate::{
    desired::certificates::digest,
    metadata::{ObjectVersion, annotation},
    names::{
        CERTIFICATES_ANNOTATION, CERTIFICATES_LOADED, CHANGED_AT_ANNOTATION, CLIENTS_TRUST,
        DESIRED_HASH_ANNOTATION, LEAKED_CA, Names, ROTATE_CA, Side, TlsMode,
    },
    pki::{
        Authority, CaBundles, Certificate, ClientSecret, Issuer, Key, MemberCertificates,
        OperatorSecret, Pair, Pki, Pod, PresentedCertificates, SIGNING_BUNDLE, SIGNING_KEY,
        TLS_BY_DEFAULT,
    },
};

use super::Observed;

/// The data of a Secret.
pub type Data = BTreeMap<String, ByteString>;

/// An entry of a Secret as text; empty if it is missing.
pub fn text(data: &Data, key: &str) -> String {
    let bytes = data.get(key).map(|bytes| bytes.0.as_slice());
    String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
}

/// The certificate chain and the key in a Secret of the type `kubernetes.io/tls`.
pub fn parse_pair(data: &Data) -> Pair {
    Pair {
        certificates: text(data, "tls.crt"),
        key: Key(text(data, "tls.key")),
    }
}

impl Observed {
    /// Determines the TLS mode from the first of these sources that exists:
    ///
    /// 1. The status.
    /// 2. The pods and pod templates.
    /// 3. The cluster's CAs, which are created before any pod.
    /// 4. The spec, if the cluster is new.
    pub fn infer_tls_mode(&mut self, pod_modes: &[TlsMode], has_secrets: bool, is_new: bool) {
        (self.names.uses_tls, self.names.accepts_tls_and_plaintext) = match &self.status.tls {
            Some(stored) => (stored.enabled, accepts_both(stored)),
            // The cluster uses TLS only if some pod requires it. A pod that also accepts plaintext does not decide.
            None if !pod_modes.is_empty() => (
                pod_modes.contains(&TlsMode::Tls),
                pod_modes.contains(&TlsMode::Both),
            ),
            None => {
                let new_cluster_wants_tls =
                    is_new && self.spec.tls.enabled.unwrap_or(TLS_BY_DEFAULT);
                (has_secrets || new_cluster_wants_tls, false)
            }
        };
    }
}

/// Whether the status shows a phase of a switch to or from TLS in which members accept both TLS and plaintext.
fn accepts_both(stored: &TlsStatus) -> bool {
    let change = stored.change;
    matches!(change, Some(TlsChange::Preparing | TlsChange::ChangingOver))
}

impl Pki {
    /// Records a Secret of the cluster.
    pub fn record_secret(&mut self, names: &Names, secret: &Secret) {
        let name = secret.name_any();
        let data = secret.data.clone().unwrap_or_default();
        let version = ObjectVersion::of(&secret.metadata);
        if name == names.authority(Side::Client) {
            self.client = Some(parse_authority(version, &secret.metadata, &data));
        } else if name == names.authority(Side::Peer) {
            self.peer = Some(parse_authority(version, &secret.metadata, &data));
        } else if name == names.client_secret() {
            let certificate = Certificate::read(&text(&data, "tls.crt"))
                .into_iter()
                .next();
            self.client_secret = Some(ClientSecret {
                preconditions: version,
                certificate: certificate
                    .filter(|certificate| certificate.has_key(&text(&data, "tls.key"))),
                trusted: text(&data, "ca.crt"),
                since: parse_since(&secret.metadata),
            });
        } else if name == names.archiver_secret() {
            self.archiver = Some((version, parse_pair(&data)));
        } else if name == names.operator_secret() {
            let pair = Some(parse_pair(&data));
            self.operator_client = Some(OperatorSecret {
                preconditions: version,
                pair,
            });
        } else if let Some(number) = names.member_number_from_secret(&name) {
            self.members.insert(
                number,
                parse_member_certificates(version, &secret.metadata, &data),
            );
        }
    }

    /// Records the ConfigMap with the CA bundles, and ignores any other.
    pub fn record_ca_bundles(&mut self, names: &Names, map: &ConfigMap) {
        if map.name_any() != names.ca_config_map() {
            return;
        }
        let file = |side: Side| {
            map.data
                .as_ref()
                .and_then(|data| data.get(side.bundle_file()).cloned())
                .unwrap_or_default()
        };
        self.ca_bundles = Some(CaBundles {
            preconditions: ObjectVersion::of(&map.metadata),
            client: file(Side::Client),
            peer: file(Side::Peer),
            since: parse_since(&map.metadata),
        });
    }

    /// Records the certificate annotations of a member's pod.
    pub fn record_pod(&mut self, number: i64, pod: &ObjectMeta) {
        let pod = Pod {
            announced: annotation(pod, CERTIFICATES_ANNOTATION),
            confirmed: annotation(pod, CERTIFICATES_LOADED),
            presented: None,
        };
        self.pods.insert(number, pod);
    }

    /// Records the certificates that members use.
    pub fn record_presented(&mut self, presented: Vec<(i64, Option<PresentedCertificates>)>) {
        for (number, presented) in presented {
            if let Some(pod) = self.pods.get_mut(&number) {
                pod.presented = presented;
            }
        }
    }

    /// Records the certificate annotations of the EtcdCluster.
    pub fn record_annotations(&mut self, cluster: &ObjectMeta) {
        let parse_ca_names = |key: &str| -> BTreeSet<String> {
            let comma_separated = annotation(cluster, key).unwrap_or_default();
            comma_separated
                .split(',')
                .map(str::trim)
                .filter(|name| !name.is_empty())
                .map(str::to_owned)
                .collect()
        };
        self.rotation_request = annotation(cluster, ROTATE_CA);
        self.clients_trust = parse_ca_names(CLIENTS_TRUST);
        self.leaked = parse_ca_names(LEAKED_CA);
    }
}

fn parse_since(metadata: &ObjectMeta) -> Option<Timestamp> {
    annotation(metadata, CHANGED_AT_ANNOTATION)?.parse().ok()
}

/// Parses the Secret of a CA. `tls.*` is the signing CA, `next.*` its successor, and `old.crt` has the previous CAs.
fn parse_authority(version: ObjectVersion, metadata: &ObjectMeta, data: &Data) -> Authority {
    let read_issuer = |name: &str| {
        let [certificate, key] =
            ["crt", "key"].map(|extension| text(data, &format!("{name}.{extension}")));
        Issuer::read(&certificate, &key)
    };
    let current = read_issuer("tls");
    let mut old = Certificate::read(&text(data, "old.crt"));
    if current.is_none() {
        // The key is lost, so this CA cannot sign. It must stay trusted, because its certificates are still in use.
        old.extend(Certificate::read(&text(data, "tls.crt")));
    }
    let next = read_issuer("next");
    // A request whose new CA was damaged is open again, or the rotation would end without a word.
    let is_next_damaged = next.is_none()
        && ["next.crt", "next.key"]
            .iter()
            .any(|name| !text(data, name).is_empty());
    let mut authority = Authority {
        preconditions: version,
        current,
        next,
        old,
        since: parse_since(metadata),
        handled_request: annotation(metadata, ROTATE_CA).filter(|_| !is_next_damaged),
        lacks_signing_bundle: false,
    };
    authority.lacks_signing_bundle = authority
        .signing_bundle()
        .is_some_and(|bundle| bundle != text(data, SIGNING_BUNDLE))
        || (authority.current.as_ref())
            .and_then(|issuer| issuer.key.to_sec1())
            .is_some_and(|key| key.0 != text(data, SIGNING_KEY));
    authority
}

fn parse_member_certificates(
    version: ObjectVersion,
    metadata: &ObjectMeta,
    data: &Data,
) -> MemberCertificates {
    // The certificates of a Secret that was edited by hand count as missing, so that they are issued again.
    let is_unmodified = annotation(metadata, DESIRED_HASH_ANNOTATION) == Some(digest(data));
    let leaf = |side: Side| {
        let chain = Certificate::read(&text(data, &format!("{}.crt", side.leaf())));
        chain.into_iter().next().filter(|_| is_unmodified)
    };
    let pair = |side: Side| Pair {
        certificates: text(data, &format!("{}.crt", side.leaf())),
        key: Key(text(data, &format!("{}.key", side.leaf()))),
    };
    let issuers = Side::ALL.map(|side| (side, Certificate::read(&text(data, side.bundle_file()))));
    MemberCertificates {
        preconditions: version,
        client: leaf(Side::Client),
        peer: leaf(Side::Peer),
        pairs: Side::ALL.map(|side| (side, pair(side))).into(),
        issuers: issuers.into(),
    }
}
