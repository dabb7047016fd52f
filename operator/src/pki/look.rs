//! What Secrets, the public bundle and pods say, as a part of the picture.

use std::collections::{BTreeMap, BTreeSet};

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
    desired::Made,
    etcd::Etcd,
    names::{
        CERTIFICATES, CERTIFICATES_SHOWN, CLIENTS_TRUST, LEAKED_CA, Names, ROTATE_CA, SINCE, WANTED,
    },
    observe::{Observed, Target, annotation, bounded},
};

use super::{
    Authority, BY_DEFAULT, Caller, Certificate, Cover, ForClients, Issuer, Key, Leaves, Pki, Pod,
    Shown, Side, Trust,
    given::Pair,
    mint,
    objects::{VOLUME, digest},
    reach::Reach,
};

/// What a Secret holds.
pub(super) type Data = BTreeMap<String, ByteString>;

pub(super) fn text(data: &Data, key: &str) -> String {
    let bytes = data.get(key).map(|bytes| bytes.0.as_slice());
    String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
}

impl Names {
    /// Finds out whether members are called by TLS, and whether they take both: as was latched; else
    /// by what their pods take, and those to come; else that the cluster has CAs, which are made before
    /// there are any; else by what its spec asks for, if it is new.
    pub fn take_cover(
        &mut self,
        (spec, status): (&EtcdClusterSpec, &EtcdClusterStatus),
        covers: &[Cover],
        has_secrets: bool,
        is_new: bool,
    ) {
        (self.secure, self.both) = match &status.tls {
            Some(latched) => (latched.enabled, takes_both(latched)),
            // Where some take only one of the two, that is how all can be called.
            None if !covers.is_empty() => {
                (covers.contains(&Cover::Tls), covers.contains(&Cover::Both))
            }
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

/// What the ports of a pod take. Older operators did not note it, and knew two of the three.
pub fn cover(metadata: Option<&ObjectMeta>, pod: Option<&PodSpec>) -> Cover {
    let made = Made::read(metadata.and_then(|metadata| metadata.annotations.as_ref()));
    let volumes = pod.and_then(|pod| pod.volumes.as_deref());
    let mut volumes = volumes.unwrap_or_default().iter();
    let mounts = volumes.any(|volume| volume.name == VOLUME);
    made.cover
        .unwrap_or(if mounts { Cover::Tls } else { Cover::Plain })
}

impl Pki {
    /// Takes in a Secret of the cluster.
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
            self.clients = Some(ForClients {
                target,
                certificate: certificate
                    .filter(|certificate| mint::belongs(certificate, &text(&data, "tls.key"))),
                trusted: text(&data, "ca.crt"),
                since: since(&secret.metadata),
            });
        } else if name == names.archiver_secret() {
            self.archiver = Some((target, Pair::of(&data)));
        } else if name == names.caller_secret() {
            let pair = Some(Pair::of(&data));
            self.caller = Some(Caller { target, pair });
        } else if let Some(number) = names.number_of_certificates(&name) {
            self.members
                .insert(number, leaves(target, &secret.metadata, &data));
        }
    }

    /// Takes in a ConfigMap of the cluster.
    pub fn take_trust(&mut self, names: &Names, map: &ConfigMap) {
        if map.name_any() != names.trust() {
            return;
        }
        let file = |side: Side| {
            let data = map.data.as_ref();
            data.and_then(|data| data.get(side.bundle()).cloned())
                .unwrap_or_default()
        };
        self.trust = Some(Trust {
            target: Target::of(&map.metadata),
            client: file(Side::Client),
            peer: file(Side::Peer),
            since: since(&map.metadata),
        });
    }

    /// Takes in a member's pod.
    pub fn take_pod(&mut self, number: i64, pod: &ObjectMeta) {
        let pod = Pod {
            told: annotation(pod, CERTIFICATES),
            noted: annotation(pod, CERTIFICATES_SHOWN),
            shown: None,
        };
        self.pods.insert(number, pod);
    }

    /// Takes in what members show.
    pub fn take_shown(&mut self, shown: Vec<(i64, Option<Shown>)>) {
        for (number, shown) in shown {
            if let Some(pod) = self.pods.get_mut(&number) {
                pod.shown = shown;
            }
        }
    }

    /// Takes in the cluster's object.
    pub fn take_cluster(&mut self, cluster: &ObjectMeta) {
        let names = |key: &str| -> BTreeSet<String> {
            let said = annotation(cluster, key).unwrap_or_default();
            let names = said.split(',').map(str::trim);
            let names = names.filter(|name| !name.is_empty());
            names.map(str::to_owned).collect()
        };
        self.asked = annotation(cluster, ROTATE_CA);
        self.clients_trust = names(CLIENTS_TRUST);
        self.leaked = names(LEAKED_CA);
    }
}

fn since(metadata: &ObjectMeta) -> Option<Timestamp> {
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
        // Its key is gone: it signs nothing any more, and what it signed is still in use.
        old.extend(Certificate::read(&text(data, "tls.crt")));
    }
    Authority {
        target,
        current,
        next: issuer("next"),
        old,
        since: since(metadata),
        heeded: annotation(metadata, ROTATE_CA),
    }
}

fn leaves(target: Target, metadata: &ObjectMeta, data: &Data) -> Leaves {
    let whole = annotation(metadata, WANTED) == Some(digest(data));
    let leaf = |side: Side| {
        let found = Certificate::read(&text(data, &format!("{}.crt", side.leaf())));
        found.into_iter().next().filter(|_| whole)
    };
    let pair = |side: Side| Pair {
        certificates: text(data, &format!("{}.crt", side.leaf())),
        key: Key(text(data, &format!("{}.key", side.leaf()))),
    };
    let issuers = Side::ALL.map(|side| (side, Certificate::read(&text(data, side.bundle()))));
    Leaves {
        target,
        client: leaf(Side::Client),
        peer: leaf(Side::Peer),
        pairs: Side::ALL.map(|side| (side, pair(side))).into(),
        issuers: issuers.into(),
    }
}

impl Observed {
    /// How this cluster's members are reached.
    pub fn reach(&self) -> Reach {
        if !self.names.cover().has_certificates() {
            return Reach::default();
        }
        let pods = self.members.iter().filter_map(|(number, seen)| {
            let address = seen.pod.as_ref()?.ip.clone()?;
            Some((address, self.names.host(*number)))
        });
        let reach = Reach::new(pods.collect(), &self.pki);
        if self.names.secure {
            reach
        } else {
            reach.plainly()
        }
    }
}

/// What members show, unless it stands on their pods that they show what they are to.
pub async fn shown<E: Etcd>(etcd: &E, of: &Observed) -> Vec<(i64, Option<Shown>)> {
    let asked = of.callable().filter_map(|(number, address, limit)| {
        let pod = of.pki.pods.get(&number)?;
        let made = &of.members.get(&number)?.pod.as_ref()?.made;
        let covers = [of.names.cover(), of.names.cover_of(made)];
        if !covers.iter().all(|cover| cover.has_certificates()) {
            return None;
        }
        let expected = of.pki.expected(number);
        let known = expected.filter(|expected| pod.noted == Some(expected.to_string()));
        Some(async move {
            let shown = match known {
                Some(known) => Some(known),
                None => bounded(etcd.shows(address, limit)).await.ok(),
            };
            (number, shown)
        })
    });
    join_all(asked).await
}
