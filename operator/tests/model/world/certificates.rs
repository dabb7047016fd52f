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

use crate::model::{
    CLUSTER_NAME,
    world::{NAMESPACE, World},
};

/// An age at which a member's certificate is due for renewal, and has not expired.
pub const DAYS_UNTIL_RENEWAL: u64 = 61;

/// The certificates that a pod has mounted.
#[derive(Clone, Debug, Default)]
pub struct MountedCertificates {
    /// The member's own certificate for its client port, and for its peer port.
    pub leaves: BTreeMap<Side, Certificate>,
    /// The names of the trusted CAs.
    pub trusted_cas: BTreeMap<Side, BTreeSet<String>>,
    bundles: CaBundles,
}

/// All CAs that were ever stored.
#[derive(Clone, Debug, Default)]
pub struct CaLedger {
    /// Their names, by side.
    known_cas: BTreeSet<(Side, String)>,
    /// The number of CAs that each side may have in addition to its first.
    pub extra_cas_allowed: usize,
    /// Whether members may lose trust in each other, because all their trust data was deleted.
    pub ignores_distrust: bool,
    /// Each version of `ca.crt` in the client Secret: its CAs, and when the next version replaced it.
    client_bundles: Vec<(BTreeSet<String>, Option<Timestamp>)>,
    /// Whether members may present certificates that older versions do not verify. That is allowed if a CA's key was
    /// lost, or on request.
    is_grace_waived: bool,
}

impl CaLedger {
    /// Allows members to present certificates that clients with an older `ca.crt` reject.
    pub fn waive_grace_period(&mut self) {
        self.is_grace_waived = true;
    }

    /// Records the CAs that are in the client Secret now. `None` means that it does not exist.
    fn record_client_bundle(&mut self, trusted: Option<BTreeSet<String>>, now: Timestamp) {
        let Some(trusted) = trusted else {
            self.client_bundles.clear();
            return;
        };
        match self.client_bundles.last_mut() {
            Some((last, _)) if *last == trusted => return,
            Some((_, until)) => *until = Some(now),
            None => {}
        }
        self.client_bundles.push((trusted, None));
    }
}

/// A cache of issued certificates, shared by a world and its clones. The same request at the same time gets the same
/// result. Otherwise random keys would make all runs differ.
#[derive(Clone, Default)]
pub struct CertificateCache(Arc<Mutex<HashMap<String, IssuedCertificate>>>);

impl CertificateCache {
    pub fn issue(
        &self,
        request: CertificateRequest<'_>,
        now: Timestamp,
    ) -> Result<IssuedCertificate, mtls::issue::IssueError> {
        let mut cache = self.0.lock();
        match cache.entry(format!("{now} {request:?}")) {
            Entry::Occupied(cached) => Ok(cached.get().clone()),
            Entry::Vacant(slot) => {
                issue_certificate(request, now).map(|issued| slot.insert(issued).clone())
            }
        }
    }
}

/// The common names of the certificates in a PEM file.
pub fn certificate_names(pem: &str) -> BTreeSet<String> {
    Certificate::read(pem)
        .into_iter()
        .map(|certificate| certificate.name)
        .collect()
}

pub fn secret_file(secret: &Secret, file: &str) -> String {
    let bytes = secret
        .data
        .as_ref()
        .and_then(|data| data.get(file))
        .map(|bytes| bytes.0.clone())
        .unwrap_or_default();
    String::from_utf8(bytes).unwrap()
}

impl MountedCertificates {
    /// Whether the handshake succeeds: the member trusts the caller's CA, and its own certificate has not expired.
    pub fn accepts(&self, connection: &ConnectionSettings, now: Timestamp) -> bool {
        let issuer = connection.issuer(Side::Client, false);
        let is_valid = self.leaves[&Side::Client].until > now;
        is_valid && issuer.is_some_and(|issuer| self.trusted_cas[&Side::Client].contains(&issuer))
    }

    /// The certificates and CA bundles that a caller sees on the member's ports. A caller accepts no expired
    /// certificate.
    pub fn presented_to(
        &self,
        connection: &ConnectionSettings,
        now: Timestamp,
    ) -> PresentedCertificates {
        let port = |side: Side| {
            let issuer = connection.issuer(side, true);
            let is_accepted =
                issuer.is_some_and(|issuer| self.trusted_cas[&side].contains(&issuer));
            let is_accepted = is_accepted && self.leaves[&side].until > now;
            Port {
                certificate: if is_accepted {
                    self.leaves[&side].sha256()
                } else {
                    String::new()
                },
                bundle: self.bundles.sha256(side),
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
    pub fn certificates_of(&self, pod: &Value) -> Result<Option<MountedCertificates>, ()> {
        let volume = pod["spec"]["volumes"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|volume| volume["name"] == "certificates");
        let Some(sources) = volume.map(|volume| &volume["projected"]["sources"]) else {
            return Ok(None);
        };

        let name = |value: &Value| value["name"].as_str().unwrap_or_default().to_owned();
        let secret: Secret = self
            .read("secrets", &name(&sources[0]["secret"]))
            .ok_or(())?;
        let config_map: ConfigMap = self
            .read("configmaps", &name(&sources[1]["configMap"]))
            .ok_or(())?;
        let bundle_files = config_map.data.unwrap_or_default();

        let leaf = |side: Side| {
            let certificates =
                Certificate::read(&secret_file(&secret, &format!("{}.crt", side.leaf())));
            Some((side, certificates.into_iter().next()?))
        };
        let bundles = CaBundles {
            client: bundle_files[Side::Client.bundle_file()].clone(),
            peer: bundle_files[Side::Peer.bundle_file()].clone(),
            ..CaBundles::default()
        };
        Ok(Some(MountedCertificates {
            leaves: Side::ALL.into_iter().filter_map(leaf).collect(),
            trusted_cas: Side::ALL
                .map(|side| (side, certificate_names(bundles.for_side(side))))
                .into(),
            bundles,
        }))
    }

    /// The certificates of each pod that uses TLS.
    pub fn mounted_certificates(&self) -> impl Iterator<Item = &MountedCertificates> {
        self.processes
            .values()
            .filter_map(|process| process.certificates.as_ref())
    }

    /// Asserts that every pod has certificates, and that none of them is due for renewal.
    pub fn assert_certificates_are_fresh(&self) {
        let now = self.now();
        for process in self.processes.values() {
            let leaves = &process.certificates.as_ref().unwrap().leaves;
            assert!(leaves.values().all(|leaf| leaf.renewal_time() > now));
        }
    }

    /// Checks that members trust each other's certificates, that clients trust the members, and that no CA is created
    /// without a request.
    pub fn check_certificates(&mut self) {
        let running: Vec<(u64, &MountedCertificates)> = self
            .processes
            .values()
            .filter_map(|process| {
                let (cluster, _) = process.running_as?;
                Some((cluster, process.certificates.as_ref()?))
            })
            .collect();

        // Members trust each other.
        let mut violations = Vec::new();
        for (cluster, presenter) in &running {
            let issuer = &presenter.leaves[&Side::Peer].issuer;
            for (other_cluster, verifier) in &running {
                if cluster == other_cluster && !verifier.trusted_cas[&Side::Peer].contains(issuer) {
                    violations.push(format!(
                        "a member presents a certificate of {issuer}, which another does not trust"
                    ));
                }
            }
        }

        // Members trust clients. Only certificates of a leaked CA are refused at once.
        let client_secret: Option<Secret> =
            self.read("secrets", &format!("{CLUSTER_NAME}-client-tls"));
        let client_certificates: Vec<Certificate> = client_secret
            .iter()
            .flat_map(|secret| Certificate::read(&secret_file(secret, "tls.crt")))
            .collect();
        let refuses_clients = |member: &MountedCertificates| {
            let trusted = &member.trusted_cas[&Side::Client];
            client_certificates
                .iter()
                .any(|certificate| !trusted.contains(&certificate.issuer))
        };
        let has_leaked_ca = self
            .store
            .get("etcdclusters", NAMESPACE, CLUSTER_NAME)
            .is_some_and(|cluster| cluster["metadata"]["annotations"][LEAKED_CA].is_string());
        if !has_leaked_ca && running.iter().any(|(_, member)| refuses_clients(member)) {
            violations.push("a member does not trust the certificate of clients".to_owned());
        }

        // Clients trust members.
        let trusted =
            client_secret.map(|secret| certificate_names(&secret_file(&secret, "ca.crt")));
        let presented_cas: BTreeSet<String> = running
            .iter()
            .map(|(_, member)| member.leaves[&Side::Client].issuer.clone())
            .collect();
        if let Some(trusted) = &trusted {
            for issuer in presented_cas.difference(trusted) {
                violations.push(format!(
                    "a member presents a certificate of {issuer}, which clients distrust"
                ));
            }
        }

        if let Some(violation) = violations
            .pop()
            .filter(|_| !self.ca_ledger.ignores_distrust)
        {
            self.record_violation(violation);
        }
        self.check_client_bundles(trusted, &presented_cas);
        self.update_ca_ledger();
    }

    /// Checks that clients that read `ca.crt` once can verify members, until `bundleGrace` after the file changed.
    fn check_client_bundles(
        &mut self,
        trusted: Option<BTreeSet<String>>,
        presented_cas: &BTreeSet<String>,
    ) {
        let now = self.now();
        self.ca_ledger.record_client_bundle(trusted, now);
        let cluster = self.cluster(CLUSTER_NAME);
        let Some(cluster) = cluster.filter(|_| !self.ca_ledger.client_bundles.is_empty()) else {
            self.ca_ledger.is_grace_waived = false;
            return;
        };

        let annotations = cluster.metadata.annotations.unwrap_or_default();
        let waivers = [CLIENTS_TRUST, LEAKED_CA].map(|key| annotations.contains_key(key));
        let client = &cluster.spec.tls.client;
        let authority: Option<Secret> = self.read("secrets", &format!("{CLUSTER_NAME}-client-ca"));
        let has_lost_key =
            authority.is_none_or(|authority| secret_file(&authority, "tls.key").is_empty());
        // Users that provide certificates or enable TLS must update their clients, as the docs describe.
        self.ca_ledger.is_grace_waived |=
            waivers.contains(&true) || has_lost_key || client.secret_ref.is_some();

        let grace = crds::duration::parse(&client.bundle_grace).unwrap();
        let may_be_in_use =
            |until: &Option<Timestamp>| until.is_none_or(|until| now < until + grace);
        let outdated = self
            .ca_ledger
            .client_bundles
            .iter()
            .filter(|(_, until)| may_be_in_use(until))
            .find(|(trusted, _)| !presented_cas.is_subset(trusted));
        if let Some((trusted, _)) = outdated.filter(|_| !self.ca_ledger.is_grace_waived) {
            let violation = format!(
                "members present certificates of {presented_cas:?}, and clients know {trusted:?}"
            );
            self.record_violation(violation);
        }
    }

    fn update_ca_ledger(&mut self) {
        for secret in self.store.all("secrets") {
            let name = secret["metadata"]["name"].as_str().unwrap().to_owned();
            let version = secret["metadata"]["resourceVersion"].clone();
            let side = Side::ALL
                .into_iter()
                .find(|side| name.ends_with(&format!("-{}-ca", side.name())));
            let Some(side) =
                side.filter(|_| self.recorded_ca_versions.get(&name) != Some(&version))
            else {
                continue;
            };

            self.recorded_ca_versions.insert(name, version);
            let secret: Secret = Secret::deserialize(secret.as_ref()).unwrap();
            for file in ["tls.crt", "next.crt", "old.crt"] {
                let names = certificate_names(&secret_file(&secret, file)).into_iter();
                self.ca_ledger
                    .known_cas
                    .extend(names.map(|name| (side, name)));
            }

            let count = self
                .ca_ledger
                .known_cas
                .iter()
                .filter(|(ca_side, _)| *ca_side == side)
                .count();
            if count > 1 + self.ca_ledger.extra_cas_allowed {
                self.record_violation(format!(
                    "{count} CAs for {side:?}, more than were requested"
                ));
            }
        }
    }
}
