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

/// After this many days a member's certificate is due for renewal. It expires after 90.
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
pub struct CaHistory {
    /// The name of each CA, and whether it is for client or peer TLS.
    known_cas: BTreeSet<(Side, String)>,
    /// The number of CAs that each side may have in addition to its first.
    pub extra_cas_allowed: usize,
    /// Each version of `ca.crt` in the client Secret: its CAs, and when the next version replaced it.
    client_bundles: Vec<(BTreeSet<String>, Option<Timestamp>)>,
    /// Whether members may present certificates that older versions of `ca.crt` do not verify. That is allowed if a
    /// CA's key was lost, or on request.
    is_bundle_grace_waived: bool,
}

impl CaHistory {
    /// Records the CAs that are in the client Secret now. Without that Secret (`None`), no client relies on any bundle.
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
/// result. Otherwise random keys would make all runs differ, and no run could end early in a known state.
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
        let use_newest_ca = false;
        let issuer = connection.issuer(Side::Client, use_newest_ca);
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
        let presented_on_port = |side: Side| {
            let use_newest_ca = true;
            let issuer = connection.issuer(side, use_newest_ca);
            let trusts_caller =
                issuer.is_some_and(|issuer| self.trusted_cas[&side].contains(&issuer));
            let is_accepted = trusts_caller && self.leaves[&side].until > now;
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
            client: presented_on_port(Side::Client),
            peer: presented_on_port(Side::Peer),
        }
    }
}

impl World {
    pub fn read<T: DeserializeOwned>(&self, plural: &str, name: &str) -> Option<T> {
        let object = self.store.get(plural, NAMESPACE, name)?;
        T::deserialize(object.as_ref()).ok()
    }

    /// The current content of a pod's certificate volume, or `Ok(None)` if it has none. Returns an error if its
    /// Secret or ConfigMap is missing, in which case the pod cannot start.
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
        // A server does not load files that a hand edit has ruined.
        let is_ruined =
            |side| leaf(side).is_none() || Certificate::read(bundles.for_side(side)).is_empty();
        if self.truth.is_some() && Side::ALL.into_iter().any(is_ruined) {
            return Err(());
        }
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
    /// that the scenario did not ask for.
    pub fn check_certificates(&mut self) {
        let running: Vec<(u64, &MountedCertificates)> = self
            .processes
            .values()
            .filter_map(|process| {
                let (cluster, _) = process.cluster_and_member_id?;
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

        // Members must trust the clients' certificate, unless a CA has leaked: that one is dropped without waiting.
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
        let trusted_by_clients =
            client_secret.map(|secret| certificate_names(&secret_file(&secret, "ca.crt")));
        let presented_cas: BTreeSet<String> = running
            .iter()
            .map(|(_, member)| member.leaves[&Side::Client].issuer.clone())
            .collect();
        if let Some(trusted_by_clients) = &trusted_by_clients {
            for issuer in presented_cas.difference(trusted_by_clients) {
                violations.push(format!(
                    "a member presents a certificate of {issuer}, which clients distrust"
                ));
            }
        }

        // One violation is enough to fail the test.
        if let Some(violation) = violations.pop() {
            self.record_violation(violation);
        }
        self.check_client_bundles(trusted_by_clients, &presented_cas);
        self.update_ca_history();
    }

    /// Checks that an old copy of `ca.crt` still verifies the members, until `bundleGrace` after it was replaced.
    fn check_client_bundles(
        &mut self,
        trusted: Option<BTreeSet<String>>,
        presented_cas: &BTreeSet<String>,
    ) {
        let now = self.now();
        self.ca_history.record_client_bundle(trusted, now);
        let cluster = self.cluster(CLUSTER_NAME);
        let Some(cluster) = cluster.filter(|_| !self.ca_history.client_bundles.is_empty()) else {
            // Without a cluster or a client Secret there are no clients to protect, and an earlier waiver ends.
            self.ca_history.is_bundle_grace_waived = false;
            return;
        };

        let annotations = cluster.metadata.annotations.unwrap_or_default();
        let is_waived_by_user =
            annotations.contains_key(CLIENTS_TRUST) || annotations.contains_key(LEAKED_CA);
        let client_tls = &cluster.spec.tls.client;
        let authority: Option<Secret> = self.read("secrets", &format!("{CLUSTER_NAME}-client-ca"));
        let has_lost_key =
            authority.is_none_or(|authority| secret_file(&authority, "tls.key").is_empty());
        // Users that provide their own certificates must update their clients themselves, as the docs describe.
        self.ca_history.is_bundle_grace_waived |=
            is_waived_by_user || has_lost_key || client_tls.secret_ref.is_some();

        let grace = crds::duration::parse(&client_tls.bundle_grace).unwrap();
        let may_be_in_use = |replaced_at: &Option<Timestamp>| {
            replaced_at.is_none_or(|replaced_at| now < replaced_at + grace)
        };
        let outdated = self
            .ca_history
            .client_bundles
            .iter()
            .filter(|(_, replaced_at)| may_be_in_use(replaced_at))
            .find(|(trusted, _)| !presented_cas.is_subset(trusted));
        if let Some((trusted, _)) = outdated.filter(|_| !self.ca_history.is_bundle_grace_waived) {
            let violation = format!(
                "members present certificates of {presented_cas:?}, and clients know {trusted:?}"
            );
            self.record_violation(violation);
        }
    }

    /// Records the CAs in each changed CA Secret. Checks that client and peer TLS each have only their initial CA and
    /// those that the scenario allows.
    fn update_ca_history(&mut self) {
        for secret in self.store.list_objects("secrets") {
            let name = secret["metadata"]["name"].as_str().unwrap().to_owned();
            let version = secret["metadata"]["resourceVersion"].clone();
            let side = Side::ALL
                .into_iter()
                .find(|side| name.ends_with(&format!("-{}-ca", side.name())));
            let Some(side) = side else { continue };
            if self.recorded_ca_versions.get(&name) == Some(&version) {
                continue;
            }

            self.recorded_ca_versions.insert(name, version);
            let secret: Secret = Secret::deserialize(secret.as_ref()).unwrap();
            let [signer, first] = ["tls.crt", "bundle.crt"].map(|file| secret_file(&secret, file));
            if !first.is_empty() && !first.starts_with(&signer) {
                self.record_violation("the bundle does not begin with the signing CA".to_owned());
            }
            let [key, sec1] =
                ["tls.key", "ec.key"].map(|file| planner::pki::Key(secret_file(&secret, file)));
            if !first.is_empty() && key.to_sec1().unwrap_or_default() != sec1 {
                self.record_violation("ec.key is not the signing key".to_owned());
            }
            for file in ["tls.crt", "next.crt", "old.crt"] {
                let names = certificate_names(&secret_file(&secret, file)).into_iter();
                self.ca_history
                    .known_cas
                    .extend(names.map(|name| (side, name)));
            }

            let count = self
                .ca_history
                .known_cas
                .iter()
                .filter(|(ca_side, _)| *ca_side == side)
                .count();
            if count > 1 + self.ca_history.extra_cas_allowed {
                self.record_violation(format!(
                    "{count} CAs for {side:?}, more than were requested"
                ));
            }
        }
    }
}
