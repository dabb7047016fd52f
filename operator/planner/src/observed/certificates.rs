//! Reads the certificate state from Secrets, the CA bundles and pods.

use std::collections::{BTreeMap, BTreeSet};

use contract::clients::Client;
use crds::{
    EtcdClusterSpec, EtcdClusterStatus,
    status::{TlsChange, TlsStatus},
};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::core::v1::{ConfigMap, PodSpec, Secret},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;

use crate::{
    desired::TemplateId,
    etcd::Etcd,
    names::{
        CERTIFICATES, CERTIFICATES_SHOWN, CLIENTS_TRUST, LEAKED_CA, Names, ROTATE_CA, SINCE, WANTED,
    },
    observe::{Observed, Target, annotation, with_timeout},
};

use super::{
    Authority, BY_DEFAULT, Caller, Certificate, ClientSecret, Issuer, Key, MemberCertificates, Pki,
    Pod, PresentedCertificates, Side, TlsMode, Trust,
    connect::ConnectionSettings,
    external::Pair,
    issue,
    objects::{VOLUME, digest},
};

/// The data of a Secret.
pub(super) type Data = BTreeMap<String, ByteString>;

pub(crate) fn text(data: &Data, key: &str) -> String {
    let bytes = data.get(key).map(|bytes| bytes.0.as_slice());
    String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
}

impl Names {
    /// Determines the TLS mode from the first of these sources that exists:
    ///
    /// 1. The status.
    /// 2. The pods and pod templates.
    /// 3. The cluster's CAs, which are created before any pod.
    /// 4. The spec, if the cluster is new.
    pub fn take_cover(
        &mut self,
        (spec, status): (&EtcdClusterSpec, &EtcdClusterStatus),
        covers: &[TlsMode],
        has_secrets: bool,
        is_new: bool,
    ) {
        (self.secure, self.both) = match &status.tls {
            Some(latched) => (latched.enabled, takes_both(latched)),
            // If some pods accept only one kind of connection, all pods are called that way.
            None if !covers.is_empty() => (
                covers.contains(&TlsMode::Tls),
                covers.contains(&TlsMode::Both),
            ),
            None => {
                let asked = is_new && spec.tls.enabled.unwrap_or(BY_DEFAULT);
                (has_secrets || asked, false)
            }
        };
    }
}

fn takes_both(latched: &TlsStatus) -> bool {
    let change = latched.change;
    matches!(change, Some(TlsChange::Preparing | TlsChange::ChangingOver))
}

/// The TLS mode of a pod. Older operators did not record it, and had no mode `Both`.
pub fn pod_tls_mode(metadata: Option<&ObjectMeta>, pod: Option<&PodSpec>) -> TlsMode {
    let made = TemplateId::read(metadata.and_then(|metadata| metadata.annotations.as_ref()));
    let volumes = pod.and_then(|pod| pod.volumes.as_deref());
    let mut volumes = volumes.unwrap_or_default().iter();
    let mounts = volumes.any(|volume| volume.name == VOLUME);
    made.cover
        .unwrap_or(if mounts { TlsMode::Tls } else { TlsMode::Plain })
}

impl Pki {
    /// Records a Secret of the cluster.
    pub fn take_secret(&mut self, names: &Names, secret: &Secret) {
        let name = secret.name_any();
        let data = secret.data.clone().unwrap_or_default();
        let target = Target::of(&secret.metadata);
        if name == names.authority(Side::Client) {
            self.client = Some(authority(target, &secret.metadata, &data));
        } else if name == names.authority(Side::Peer) {
            self.peer = Some(authority(target, &secret.metadata, &data));
        } else if name == names.client_secret() {
            let certificate = Certificate::read(&text(&data, "tls.crt"));
            let certificate = certificate.into_iter().next();
            self.clients = Some(ClientSecret {
                target,
                certificate: certificate
                    .filter(|certificate| issue::is_key_of(certificate, &text(&data, "tls.key"))),
                trusted: text(&data, "ca.crt"),
                since: parse_since(&secret.metadata),
            });
        } else if name == names.archiver_secret() {
            self.archiver = Some((target, Pair::of(&data)));
        } else if name == names.caller_secret() {
            let pair = Some(Pair::of(&data));
            self.caller = Some(Caller { target, pair });
        } else if let Some(number) = names.number_of_certificates(&name) {
            self.members.insert(
                number,
                parse_member_certificates(target, &secret.metadata, &data),
            );
        }
    }

    /// Records the ConfigMap with the CA bundles, and ignores any other.
    pub fn take_trust(&mut self, names: &Names, map: &ConfigMap) {
        if map.name_any() != names.ca_config_map() {
            return;
        }
        let file = |side: Side| {
            let data = map.data.as_ref();
            data.and_then(|data| data.get(side.bundle_file()).cloned())
                .unwrap_or_default()
        };
        self.trust = Some(Trust {
            target: Target::of(&map.metadata),
            client: file(Side::Client),
            peer: file(Side::Peer),
            since: parse_since(&map.metadata),
        });
    }

    /// Records the certificate annotations of a member's pod.
    pub fn take_pod(&mut self, number: i64, pod: &ObjectMeta) {
        let pod = Pod {
            announced: annotation(pod, CERTIFICATES),
            noted: annotation(pod, CERTIFICATES_SHOWN),
            shown: None,
        };
        self.pods.insert(number, pod);
    }

    /// Records the certificates that members use.
    pub fn take_shown(&mut self, shown: Vec<(i64, Option<PresentedCertificates>)>) {
        for (number, shown) in shown {
            if let Some(pod) = self.pods.get_mut(&number) {
                pod.shown = shown;
            }
        }
    }

    /// Records the certificate annotations of the EtcdCluster.
    pub fn take_cluster(&mut self, cluster: &ObjectMeta) {
        let names = |key: &str| -> BTreeSet<String> {
            let annotated = annotation(cluster, key).unwrap_or_default();
            annotated
                .split(',')
                .map(str::trim)
                .filter(|name| !name.is_empty())
                .map(str::to_owned)
                .collect()
        };
        self.asked = annotation(cluster, ROTATE_CA);
        self.clients_trust = names(CLIENTS_TRUST);
        self.leaked = names(LEAKED_CA);
    }
}

fn parse_since(metadata: &ObjectMeta) -> Option<Timestamp> {
    annotation(metadata, SINCE)?.parse().ok()
}

fn authority(target: Target, metadata: &ObjectMeta, data: &Data) -> Authority {
    let issuer = |name: &str| {
        let [certificate, key] = ["crt", "key"].map(|end| text(data, &format!("{name}.{end}")));
        Issuer::read(&certificate, &key)
    };
    let current = issuer("tls");
    let mut old = Certificate::read(&text(data, "old.crt"));
    if current.is_none() {
        // The key is lost, so this CA cannot sign. Its certificates are still in use.
        old.extend(Certificate::read(&text(data, "tls.crt")));
    }
    Authority {
        target,
        current,
        next: issuer("next"),
        old,
        since: parse_since(metadata),
        handled_request: annotation(metadata, ROTATE_CA),
    }
}

fn parse_member_certificates(
    target: Target,
    metadata: &ObjectMeta,
    data: &Data,
) -> MemberCertificates {
    let whole = annotation(metadata, WANTED) == Some(digest(data));
    let leaf = |side: Side| {
        let found = Certificate::read(&text(data, &format!("{}.crt", side.leaf())));
        found.into_iter().next().filter(|_| whole)
    };
    let pair = |side: Side| Pair {
        certificates: text(data, &format!("{}.crt", side.leaf())),
        key: Key(text(data, &format!("{}.key", side.leaf()))),
    };
    let issuers = Side::ALL.map(|side| (side, Certificate::read(&text(data, side.bundle_file()))));
    MemberCertificates {
        target,
        client: leaf(Side::Client),
        peer: leaf(Side::Peer),
        pairs: Side::ALL.map(|side| (side, pair(side))).into(),
        issuers: issuers.into(),
    }
}

impl Observed {
    /// The connection settings for this cluster's members.
    pub fn connection_settings(&self) -> ConnectionSettings {
        if !self.names.tls_mode().has_certificates() {
            return ConnectionSettings::default();
        }
        let pods = self.members.iter().filter_map(|(number, seen)| {
            let address = seen.pod.as_ref()?.ip.clone()?;
            Some((address, self.names.host(*number)))
        });
        let reach = ConnectionSettings::new(pods.collect(), &self.pki);
        if self.names.secure {
            reach
        } else {
            reach.without_tls()
        }
    }
}

/// Fetches the certificates that members use. A member is not queried if its pod's annotation already confirms the
/// expected ones.
pub async fn fetch_presented<E: Etcd>(
    etcd: &E,
    of: &Observed,
) -> Vec<(i64, Option<PresentedCertificates>)> {
    let asked = of
        .callable_members()
        .filter_map(|(number, address, limit)| {
            let pod = of.pki.pods.get(&number)?;
            let made = &of.members.get(&number)?.pod.as_ref()?.made;
            let covers = [of.names.tls_mode(), of.names.cover_of(made)];
            if !covers.iter().all(|cover| cover.has_certificates()) {
                return None;
            }
            let expected = of.pki.expected_certificates(number);
            let known = expected.filter(|expected| pod.noted == Some(expected.to_string()));
            Some(async move {
                let shown = match known {
                    Some(known) => Some(known),
                    None => with_timeout(etcd.fetch_certificates(address, limit))
                        .await
                        .ok(),
                };
                (number, shown)
            })
        });
    join_all(asked).await
}

/// Fetches the connected clients of each member, while a client CA is being replaced.
pub async fn fetch_connected<E: Etcd>(
    etcd: &E,
    of: &Observed,
) -> BTreeMap<i64, Option<Vec<Client>>> {
    if of.pki.outgoing_client_cas().is_empty() {
        return BTreeMap::new();
    }
    let asked = of
        .callable_members()
        .map(|(number, address, limit)| async move {
            let clients = with_timeout(etcd.fetch_clients(address, limit)).await;
            (number, clients.ok())
        });
    join_all(asked).await.into_iter().collect()
}
