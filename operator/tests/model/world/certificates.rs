//! The certificates that pods have mounted, the CAs that members trust, and a record of all CAs that ever existed.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, hash_map::Entry},
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use mtls::{
    connect::ConnectionSettings,
    issue::{CertificateRequest, IssuedCertificate, issue_certificate},
};
use parking_lot::Mutex;
use planner::{
    names::{CLIENTS_TRUST, LEAKED_CA, Side},
    pki::{CaBundles, Certificate, Port, PresentedCertificates},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use crate::model::NAME;

use super::{NAMESPACE, World};

/// The certificates that a pod has mounted.
#[derive(Clone, Debug, Default)]
pub struct Files {
    pub leaves: BTreeMap<Side, Certificate>,
    /// The names of the trusted CAs.
    pub believed: BTreeMap<Side, BTreeSet<String>>,
    trust: CaBundles,
}

/// All CAs that were ever stored.
#[derive(Clone, Debug, Default)]
pub struct CaLedger {
    /// Their names, by side.
    seen: BTreeSet<(Side, String)>,
    /// The number of CAs that each side may have in addition to its first.
    pub allowed: usize,
    /// Whether members may lose trust in each other, because all their trust data was deleted.
    pub lawless: bool,
    /// Each version of `ca.crt` in the client Secret: its CAs, and when the next version replaced it.
    copies: Vec<(BTreeSet<String>, Option<Timestamp>)>,
    /// Whether members may present certificates that older versions do not verify. That is allowed if a CA's key was
    /// lost, or on request.
    hurried: bool,
}

impl CaLedger {
    /// Allows members to present certificates that clients with an older `ca.crt` reject.
    pub fn hurry(&mut self) {
        self.hurried = true;
    }

    /// Records the CAs that are in the client Secret now. `None` means that it does not exist.
    fn copy(&mut self, trusted: Option<BTreeSet<String>>, now: Timestamp) {
        let Some(trusted) = trusted else {
            self.copies.clear();
            return;
        };
        match self.copies.last_mut() {
            Some((last, _)) if *last == trusted => return,
            Some((_, until)) => *until = Some(now),
            None => {}
        }
        self.copies.push((trusted, None));
    }
}

/// A cache of issued certificates, shared by a world and its clones. The same order at the same time gets the same
/// result. Otherwise random keys would make all runs differ.
#[derive(Clone, Default)]
pub struct Mints(Arc<Mutex<HashMap<String, IssuedCertificate>>>);

impl Mints {
    pub fn mint(
        &self,
        order: CertificateRequest<'_>,
        now: Timestamp,
    ) -> Result<IssuedCertificate, mtls::issue::IssueError> {
        let mut made = self.0.lock();
        match made.entry(format!("{now} {order:?}")) {
            Entry::Occupied(made) => Ok(made.get().clone()),
            Entry::Vacant(new) => {
                issue_certificate(order, now).map(|made| new.insert(made).clone())
            }
        }
    }
}

pub fn names(pem: &str) -> BTreeSet<String> {
    let certificates = Certificate::read(pem).into_iter();
    certificates.map(|certificate| certificate.name).collect()
}

pub fn text(secret: &Secret, file: &str) -> String {
    let data = secret.data.as_ref().and_then(|data| data.get(file));
    let bytes = data.map(|bytes| bytes.0.clone()).unwrap_or_default();
    String::from_utf8(bytes).unwrap()
}

impl Files {
    /// Whether the handshake succeeds: the member trusts the caller's CA, and its own certificate has not expired.
    pub fn takes(&self, reach: &ConnectionSettings, now: Timestamp) -> bool {
        let issuer = reach.issuer(Side::Client, false);
        let good = self.leaves[&Side::Client].until > now;
        good && issuer.is_some_and(|issuer| self.believed[&Side::Client].contains(&issuer))
    }

    /// The certificates and CA bundles that a caller sees on the member's ports. A caller accepts no expired
    /// certificate.
    pub fn shown(&self, reach: &ConnectionSettings, now: Timestamp) -> PresentedCertificates {
        let port = |side: Side| {
            let issuer = reach.issuer(side, true);
            let taken = issuer.is_some_and(|issuer| self.believed[&side].contains(&issuer));
            let taken = taken && self.leaves[&side].until > now;
            Port {
                certificate: if taken {
                    self.leaves[&side].sha256()
                } else {
                    String::new()
                },
                bundle: self.trust.sha256(side),
            }
        };
        PresentedCertificates {
            client: port(Side::Client),
            peer: port(Side::Peer),
        }
    }
}

impl World {
    pub fn read<T: DeserializeOwned>(&self, plural: &str, name: &str) -> Option<T> {
        let object = self.store.get(plural, NAMESPACE, name)?;
        T::deserialize(object.as_ref()).ok()
    }

    /// The current content of a pod's certificate volume, or `Ok(None)` if it has none. Returns an error if a source is
    /// missing, in which case the pod cannot start.
    pub fn files_of(&self, pod: &Value) -> Result<Option<Files>, ()> {
        let mut volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
        let volume = volumes.find(|volume| volume["name"] == "certificates");
        let Some(sources) = volume.map(|volume| &volume["projected"]["sources"]) else {
            return Ok(None);
        };
        let name = |value: &Value| value["name"].as_str().unwrap_or_default().to_owned();
        let secret: Secret = self
            .read("secrets", &name(&sources[0]["secret"]))
            .ok_or(())?;
        let map: ConfigMap = self
            .read("configmaps", &name(&sources[1]["configMap"]))
            .ok_or(())?;
        let bundles = map.data.unwrap_or_default();
        let leaf = |side: Side| {
            let found = Certificate::read(&text(&secret, &format!("{}.crt", side.leaf())));
            Some((side, found.into_iter().next()?))
        };
        let trust = CaBundles {
            client: bundles[Side::Client.bundle_file()].clone(),
            peer: bundles[Side::Peer.bundle_file()].clone(),
            ..CaBundles::default()
        };
        Ok(Some(Files {
            leaves: Side::ALL.into_iter().filter_map(leaf).collect(),
            believed: Side::ALL
                .map(|side| (side, names(trust.for_side(side))))
                .into(),
            trust,
        }))
    }

    /// Checks that members trust each other's certificates, that clients trust the members, and that no CA is created
    /// without a request.
    pub fn check_certificates(&mut self) {
        let running = self.lives.values().filter_map(|life| {
            let (cluster, _) = life.runs?;
            Some((cluster, life.files.as_ref()?))
        });
        let running: Vec<(u64, &Files)> = running.collect();
        let mut wrong = Vec::new();
        for (cluster, own) in &running {
            let issuer = &own.leaves[&Side::Peer].issuer;
            for (other, theirs) in &running {
                if cluster == other && !theirs.believed[&Side::Peer].contains(issuer) {
                    wrong.push(format!(
                        "a member presents a certificate of {issuer}, which another does not trust"
                    ));
                }
            }
        }
        let clients: Option<Secret> = self.read("secrets", &format!("{NAME}-client-tls"));
        let own = clients
            .iter()
            .flat_map(|own| Certificate::read(&text(own, "tls.crt")));
        let own: Vec<Certificate> = own.collect();
        let refuses = |files: &Files| {
            let mut own = own.iter();
            own.any(|own| !files.believed[&Side::Client].contains(&own.issuer))
        };
        // Certificates of a leaked CA are refused at once.
        let cluster = self.store.get("etcdclusters", NAMESPACE, NAME);
        let leaked =
            cluster.is_some_and(|own| own["metadata"]["annotations"][LEAKED_CA].is_string());
        if !leaked && running.iter().any(|(_, files)| refuses(files)) {
            wrong.push("a member does not trust the certificate of clients".to_owned());
        }
        let trusted = clients.map(|clients| names(&text(&clients, "ca.crt")));
        let shown: BTreeSet<String> = running
            .iter()
            .map(|(_, own)| own.leaves[&Side::Client].issuer.clone())
            .collect();
        if let Some(believed) = trusted.clone().filter(|_| !running.is_empty()) {
            let strange = running
                .iter()
                .map(|(_, own)| &own.leaves[&Side::Client].issuer);
            wrong.extend(
                strange
                    .filter(|issuer| !believed.contains(*issuer))
                    .map(|issuer| {
                        format!(
                            "a member presents a certificate of {issuer}, which clients distrust"
                        )
                    }),
            );
        }
        if let Some(wrong) = wrong.pop().filter(|_| !self.books.lawless) {
            self.record_violation(wrong);
        }
        self.check_copies(trusted, &shown);
        self.update_ca_ledger();
    }

    /// Checks that clients that read `ca.crt` once can verify members, until `bundleGrace` after the file changed.
    fn check_copies(&mut self, trusted: Option<BTreeSet<String>>, shown: &BTreeSet<String>) {
        let now = self.now();
        self.books.copy(trusted, now);
        let cluster = self.cluster(NAME);
        let Some(cluster) = cluster.filter(|_| !self.books.copies.is_empty()) else {
            self.books.hurried = false;
            return;
        };
        let annotations = cluster.metadata.annotations.unwrap_or_default();
        let hurries = [CLIENTS_TRUST, LEAKED_CA].map(|key| annotations.contains_key(key));
        let client = &cluster.spec.tls.client;
        let authority: Option<Secret> = self.read("secrets", &format!("{NAME}-client-ca"));
        let keyless = authority.is_none_or(|authority| text(&authority, "tls.key").is_empty());
        // Users that provide certificates or enable TLS must update their clients, as the docs describe.
        self.books.hurried |= hurries.contains(&true) || keyless || client.secret_ref.is_some();
        let grace = crds::duration::parse(&client.bundle_grace).unwrap();
        let current = |until: &Option<Timestamp>| until.is_none_or(|until| now < until + grace);
        let mut copies = self.books.copies.iter().filter(|(_, until)| current(until));
        let cut_off = copies.find(|(trusted, _)| !shown.is_subset(trusted));
        if let Some((trusted, _)) = cut_off.filter(|_| !self.books.hurried) {
            let what =
                format!("members present certificates of {shown:?}, and clients know {trusted:?}");
            self.record_violation(what);
        }
    }

    fn update_ca_ledger(&mut self) {
        for secret in self.store.all("secrets") {
            let name = secret["metadata"]["name"].as_str().unwrap().to_owned();
            let version = secret["metadata"]["resourceVersion"].clone();
            let side = Side::ALL
                .into_iter()
                .find(|side| name.ends_with(&format!("-{}-ca", side.name())));
            let Some(side) = side.filter(|_| self.booked.get(&name) != Some(&version)) else {
                continue;
            };
            self.booked.insert(name, version);
            let secret: Secret = Secret::deserialize(secret.as_ref()).unwrap();
            for file in ["tls.crt", "next.crt", "old.crt"] {
                let found = names(&text(&secret, file)).into_iter();
                self.books.seen.extend(found.map(|name| (side, name)));
            }
            let made = self.books.seen.iter().filter(|(of, _)| *of == side).count();
            if made > 1 + self.books.allowed {
                self.record_violation(format!("{made} CAs for {side:?}, more than were requested"));
            }
        }
    }
}
