//! A cluster's certificates: its client CA and peer CA, the certificates that they sign, and the CA bundles. [`Pki`] is
//! their observed state, and [`step`] has the changes to it.
//!
//! A member never presents a certificate that another member does not trust yet. First all members trust a new CA, then
//! it signs, and only then is the old CA removed. The operator verifies at each member that it has loaded new files.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    time::Duration,
};

use aws_lc_rs::{
    encoding::{AsDer, EcPrivateKeyRfc5915Der},
    signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair},
};
use contract::clients::Client;
use jiff::{SignedDuration, Timestamp};
use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::KeyPair;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use sha2::{Digest, Sha256};
use x509::X509;

use crate::{
    message::Reason,
    metadata::ObjectVersion,
    names::{Names, Side},
};

/// Whether a new cluster uses TLS if its spec does not say.
pub const TLS_BY_DEFAULT: bool = true;
/// The lifetime of a leaf certificate.
pub const LEAF_LIFETIME: SignedDuration = SignedDuration::from_hours(90 * 24);
/// Number of hash digits in a pod's certificate annotations.
const ANNOTATED_HASH_DIGITS: usize = 16;
/// How long clients get to load a new CA before members present its certificates. Kubelets refresh mounted Secrets
/// within two minutes.
const CLIENT_RELOAD_TIME: SignedDuration = SignedDuration::from_mins(5);

/// A private key in PEM form. Logs do not show it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Key(pub String);

impl Key {
    /// The same key in the form of SEC 1, if it is one that the operator has generated.
    pub fn to_sec1(&self) -> Option<Self> {
        let pkcs8 = pem::parse(&self.0).ok()?;
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, pkcs8.contents()).ok()?;
        let der: EcPrivateKeyRfc5915Der<'_> = pair.private_key().as_der().ok()?;
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        Some(Self(pem::encode_config(
            &Pem::new("EC PRIVATE KEY", der.as_ref()),
            config,
        )))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

/// A parsed certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// Its common name. CA names are unique.
    pub name: String,
    /// The common name of the CA that signed it.
    pub issuer: String,
    /// The host names and IP addresses that it is valid for.
    pub hosts: BTreeSet<String>,
    /// The start of its validity.
    pub from: Timestamp,
    /// The end of its validity.
    pub until: Timestamp,
    der: Vec<u8>,
}

impl Certificate {
    /// Parses all certificates in a PEM text, and skips anything else.
    pub fn read(pem: &str) -> Vec<Self> {
        let found = CertificateDer::pem_slice_iter(pem.as_bytes());
        found.filter_map(|der| Self::from_der(&der.ok()?)).collect()
    }

    /// Parses one certificate.
    pub fn from_der(der: &CertificateDer<'_>) -> Option<Self> {
        let parsed = X509::read(der).ok()?;
        let addresses = parsed.addresses().iter().map(IpAddr::to_string);
        let hosts: BTreeSet<String> = parsed.hosts().iter().cloned().chain(addresses).collect();
        let (from, until) = parsed.validity();
        // RFC 5280 writes 99991231235959Z into a certificate without an end date. That is a day more than a
        // `Timestamp` can hold.
        let to_timestamp = |since_epoch: Duration| {
            let time = Timestamp::try_from(std::time::UNIX_EPOCH + since_epoch);
            time.unwrap_or(Timestamp::MAX)
        };
        Some(Self {
            name: parsed.common_name().unwrap_or_default(),
            issuer: parsed.issuer().unwrap_or_default(),
            hosts,
            from: to_timestamp(from),
            until: to_timestamp(until),
            der: der.to_vec(),
        })
    }

    /// The certificate in PEM form. Equal certificates always give the same text.
    pub fn pem(&self) -> String {
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        pem::encode_config(&Pem::new("CERTIFICATE", self.der.as_slice()), config)
    }

    /// Its SHA-256 fingerprint, in hexadecimal.
    pub fn sha256(&self) -> String {
        hex::encode(Sha256::digest(&self.der))
    }

    /// Whether it is valid for an IP address or a host name, directly or by a wildcard.
    pub fn is_for(&self, host: &str) -> bool {
        // Compare IP addresses in canonical form, in which `hosts` has them.
        if let Ok(address) = host.parse::<IpAddr>() {
            return self.hosts.contains(&address.to_string());
        }
        let wildcard = host.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        self.hosts.contains(host) || wildcard.is_some_and(|wildcard| self.hosts.contains(&wildcard))
    }

    /// Whether a private key in PEM form belongs to this certificate.
    pub fn has_key(&self, key: &str) -> bool {
        let parsed = X509::read(&CertificateDer::from(self.der.as_slice()));
        KeyPair::from_pem(key)
            .is_ok_and(|key| parsed.is_ok_and(|parsed| parsed.public_key() == key.public_key_raw()))
    }

    /// Whether it is not valid yet, because it was created with a clock that was ahead.
    pub fn is_not_yet_valid(&self, now: Timestamp) -> bool {
        now < self.from
    }

    /// When it is due for renewal: after two thirds of its lifetime.
    pub fn renewal_time(&self) -> Timestamp {
        self.at_fraction_of_lifetime(2, 3)
    }

    /// When its renewal is too urgent to wait for other members: after five sixths of its lifetime.
    pub fn urgent_renewal_time(&self) -> Timestamp {
        self.at_fraction_of_lifetime(5, 6)
    }

    fn at_fraction_of_lifetime(&self, numerator: i64, denominator: i64) -> Timestamp {
        let from = self.from.as_second();
        let until = self.until.as_second();
        let seconds = until.saturating_sub(from) / denominator * numerator;
        Timestamp::from_second(from.saturating_add(seconds)).unwrap_or(self.until)
    }
}

/// A CA that can sign.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issuer {
    /// Its certificate.
    pub certificate: Certificate,
    /// Its private key.
    pub key: Key,
}

impl Issuer {
    /// Parses a CA and its key; `None` if either is invalid or they do not match.
    pub fn read(certificate: &str, key: &str) -> Option<Self> {
        let certificate = Certificate::read(certificate).into_iter().next()?;
        certificate.has_key(key).then(|| Self {
            certificate,
            key: Key(key.to_owned()),
        })
    }
}

/// The content of a CA's Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authority {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// The signing CA; `None` if its key is lost.
    pub current: Option<Issuer>,
    /// The CA that will sign once all members trust it.
    pub next: Option<Issuer>,
    /// Previous CAs that are still trusted.
    pub old: Vec<Certificate>,
    /// When these CAs last changed.
    pub since: Option<Timestamp>,
    /// The last rotation request that was handled.
    pub handled_request: Option<String>,
    /// Whether the Secret lacks its [`Authority::signing_bundle`], or its [`SIGNING_KEY`].
    pub lacks_signing_bundle: bool,
}

/// The key of [`Authority::signing_bundle`] in the Secret of the client CA.
pub const SIGNING_BUNDLE: &str = "bundle.crt";
/// The signing key in that Secret once more, as [`Key::to_sec1`]. Kamaji before 26.7.5 cannot read PKCS#8.
pub const SIGNING_KEY: &str = "ec.key";

impl Authority {
    /// The trusted CAs with the signing one first. Kamaji signs with the first CA of the bundle that its tenants trust.
    pub fn signing_bundle(&self) -> Option<String> {
        let signer = &self.current.as_ref()?.certificate;
        let mut cas = self.trusted_cas();
        cas.sort_by_key(|ca| *ca != signer);
        Some(cas.into_iter().map(Certificate::pem).collect())
    }

    /// All trusted CAs, oldest first. A CA keeps its position when its role changes.
    pub fn trusted_cas(&self) -> Vec<&Certificate> {
        let issuers = self
            .current
            .iter()
            .chain(&self.next)
            .map(|issuer| &issuer.certificate);
        self.old.iter().chain(issuers).collect()
    }

    /// The CA bundle for members, in PEM form.
    pub fn bundle(&self) -> String {
        self.trusted_cas()
            .into_iter()
            .map(Certificate::pem)
            .collect()
    }
}

/// The ConfigMap with the CA bundles that members trust.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaBundles {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// The client CA bundle, in PEM form.
    pub client: String,
    /// The peer CA bundle, in PEM form.
    pub peer: String,
    /// When the client CA bundle last changed.
    pub since: Option<Timestamp>,
}

impl CaBundles {
    /// One side's CA bundle.
    pub fn for_side(&self, side: Side) -> &str {
        match side {
            Side::Client => &self.client,
            Side::Peer => &self.peer,
        }
    }

    /// The hash of one side's CA bundle, as members report it.
    pub fn sha256(&self, side: Side) -> String {
        hex::encode(Sha256::digest(self.for_side(side).as_bytes()))
    }
}

/// The content of a member's certificate Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberCertificates {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// The certificate that it presents on its client port; `None` if the Secret was edited by hand.
    pub client: Option<Certificate>,
    /// Its peer certificate; `None` if the Secret was edited by hand.
    pub peer: Option<Certificate>,
    /// The same certificates with their chains and keys.
    pub pairs: BTreeMap<Side, Pair>,
    /// The CAs that signed these certificates, if the Secret still has them.
    pub issuers: BTreeMap<Side, Vec<Certificate>>,
}

impl MemberCertificates {
    /// One side's certificate.
    pub fn for_side(&self, side: Side) -> Option<&Certificate> {
        match side {
            Side::Client => self.client.as_ref(),
            Side::Peer => self.peer.as_ref(),
        }
    }
}

/// The content of the client Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientSecret {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// The client certificate; `None` if it is invalid or does not match its key.
    pub certificate: Option<Certificate>,
    /// The CA bundle for clients, in PEM form.
    pub trusted: String,
    /// When that bundle last changed, or the next CA began to sign the client certificate.
    pub since: Option<Timestamp>,
}

impl ClientSecret {
    /// Whether the Secret has had all CAs of the bundle `trusted` long enough for clients to load them.
    pub fn has_been_loaded(&self, trusted: &str, now: Timestamp) -> bool {
        let published_cas = Certificate::read(&self.trusted);
        let desired_cas = Certificate::read(trusted);
        desired_cas.iter().all(|ca| published_cas.contains(ca))
            && self.since.is_some_and(|since| is_reload_over(since, now))
    }
}

/// The content of the Secret with the operator's copy of its external client certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorSecret {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
    /// The last certificate and key that members were seen to accept; `None` if they would not accept it now.
    pub pair: Option<Pair>,
}

/// Whether clients have had enough time to load a CA bundle that changed at `since`.
pub fn is_reload_over(since: Timestamp, now: Timestamp) -> bool {
    now.duration_since(since) >= CLIENT_RELOAD_TIME
}

/// Hashes of the certificate and the CA bundle that one port of a member uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Port {
    /// SHA-256 of its certificate; empty if the port rejected the operator's certificate or presented an invalid one.
    pub certificate: String,
    /// SHA-256 of its CA bundle.
    pub bundle: String,
}

/// The certificates and CA bundles that a member uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PresentedCertificates {
    /// On its client port.
    pub client: Port,
    /// On its peer port.
    pub peer: Port,
}

impl PresentedCertificates {
    /// One side's port.
    pub fn for_side(&self, side: Side) -> &Port {
        match side {
            Side::Client => &self.client,
            Side::Peer => &self.peer,
        }
    }
}

/// The form for pod annotations, with shortened hashes: `<certificate>.<bundle>` of the client port, then the peer
/// port.
impl fmt::Display for PresentedCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = |hash: &str| hash.chars().take(ANNOTATED_HASH_DIGITS).collect::<String>();
        let [client, peer] = [&self.client, &self.peer]
            .map(|port| format!("{}.{}", short(&port.certificate), short(&port.bundle)));
        write!(f, "{client}.{peer}")
    }
}

/// The certificate state of a member's pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    /// The hashes of the certificates that the operator last asked it to load, from its annotation.
    pub announced: Option<String>,
    /// The hashes of the certificates that it was last seen to use, from its annotation.
    pub confirmed: Option<String>,
    /// The certificates that it uses now; `None` if it does not report them.
    pub presented: Option<PresentedCertificates>,
}

/// The observed state of a cluster's certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pki {
    /// The client CA.
    pub client: Option<Authority>,
    /// The peer CA.
    pub peer: Option<Authority>,
    /// The CA bundles.
    pub ca_bundles: Option<CaBundles>,
    /// Members' certificates, by their number.
    pub members: BTreeMap<i64, MemberCertificates>,
    /// The client Secret.
    pub client_secret: Option<ClientSecret>,
    /// Members' pods, by their number.
    pub pods: BTreeMap<i64, Pod>,
    /// External certificates, for each side on which the spec names them.
    pub external: BTreeMap<Side, ExternalCertificates>,
    /// The operator's copy of its last accepted external client certificate.
    pub operator_client: Option<OperatorSecret>,
    /// The archiver's Secret, with its certificate and key.
    pub archiver: Option<(ObjectVersion, Pair)>,
    /// The CA rotation request in the EtcdCluster's annotation.
    pub rotation_request: Option<String>,
    /// Names of new CAs that all clients trust, as confirmed by a user.
    pub clients_trust: BTreeSet<String>,
    /// Names of CAs whose key has leaked, as reported by a user.
    pub leaked: BTreeSet<String>,
    /// While a client CA is being replaced: the clients of each running member, `None` if it does not report them.
    pub connected: BTreeMap<i64, Option<Vec<Client>>>,
}

impl Pki {
    /// One side's CA.
    pub fn authority(&self, side: Side) -> Option<&Authority> {
        match side {
            Side::Client => self.client.as_ref(),
            Side::Peer => self.peer.as_ref(),
        }
    }

    /// The name of the newest CA in the client CA bundle.
    pub fn newest_published_client_ca(&self) -> Option<String> {
        Some(
            Certificate::read(&self.ca_bundles.as_ref()?.client)
                .pop()?
                .name,
        )
    }

    /// The name of the CA that has signed the certificate in the archiver's Secret.
    pub fn archiver_issuer(&self) -> Option<String> {
        let (_, pair) = self.archiver.as_ref()?;
        Some(
            Certificate::read(&pair.certificates)
                .into_iter()
                .next()?
                .issuer,
        )
    }

    /// Whether a certificate for this member and side can be issued, or taken from an external Secret.
    pub fn can_certify(&self, side: Side, number: i64) -> bool {
        match self.external.get(&side) {
            Some(external) => {
                external.problem.is_none()
                    && !external.awaits_client_reload
                    && !external.uncovered_members.contains(&number)
            }
            None => {
                let authority = self.authority(side);
                authority.is_some_and(|authority| authority.current.is_some())
            }
        }
    }

    /// The CA that renews a member's certificate during a switch to external certificates, while those cannot be used
    /// yet. It is the cluster's own CA, provided that it signed the certificate and members still trust it.
    pub fn renewing_issuer(&self, side: Side, number: i64) -> Option<&Issuer> {
        // The regular source of certificates works, so no substitute is needed.
        if self.can_certify(side, number) {
            return None;
        }
        let issuer = self.authority(side)?.current.as_ref()?;
        let certificate = self.members.get(&number)?.for_side(side)?;
        let trusted_cas = Certificate::read(self.ca_bundles.as_ref()?.for_side(side));
        let is_signer = certificate.issuer == issuer.certificate.name;
        (is_signer && trusted_cas.contains(&issuer.certificate)).then_some(issuer)
    }

    /// The desired CA bundle of one side; `None` until there is a CA.
    pub fn bundle(&self, side: Side) -> Option<String> {
        match self.external.get(&side) {
            Some(external) => {
                let trusted = Certificate::read(&external.trusted);
                Some(trusted.iter().map(Certificate::pem).collect())
            }
            None => self.authority(side).map(Authority::bundle),
        }
    }

    /// The CA bundle for clients, in PEM form. With external certificates it is the members' bundle, which includes the
    /// previous CAs during the switch.
    pub fn trusted_by_clients(&self) -> Option<String> {
        if self.external.contains_key(&Side::Client) {
            self.ca_bundles
                .as_ref()
                .map(|bundles| bundles.client.clone())
        } else {
            self.client.as_ref().map(Authority::bundle)
        }
    }

    /// The names of the client CAs that members trust now, but will no longer trust after the rotation in progress.
    pub fn retiring_client_cas(&self) -> BTreeSet<String> {
        let ca_names = |pem: &str| -> BTreeSet<String> {
            Certificate::read(pem)
                .into_iter()
                .map(|ca| ca.name)
                .collect()
        };
        if let Some(external) = self.external.get(&Side::Client) {
            // The published CAs that the external bundle lacks. While that bundle is unusable, no CA is dropped.
            let published = self
                .ca_bundles
                .as_ref()
                .filter(|_| external.problem.is_none())
                .map(|bundles| ca_names(&bundles.client));
            return &published.unwrap_or_default() - &ca_names(&external.trusted);
        }
        let mut older_cas = self
            .client
            .as_ref()
            .map_or(Vec::new(), Authority::trusted_cas);
        // The newest CA is last, and is the only one that stays trusted.
        older_cas.pop();
        older_cas.into_iter().map(|ca| ca.name.clone()).collect()
    }

    /// The CAs of a side that are known even if their Secret is lost: from the CA bundle, the members' Secrets and the
    /// client Secret.
    pub fn known_authorities(&self, side: Side) -> Vec<Certificate> {
        let mut known = match &self.ca_bundles {
            Some(bundles) => Certificate::read(bundles.for_side(side)),
            None => Vec::new(),
        };
        if let Some(authority) = self.authority(side) {
            known.extend(authority.trusted_cas().into_iter().cloned());
        }
        let members = self.members.values();
        known.extend(
            members.flat_map(|certificates| {
                certificates.issuers.get(&side).cloned().unwrap_or_default()
            }),
        );
        if let (Side::Client, Some(client_secret)) = (side, &self.client_secret) {
            known.extend(Certificate::read(&client_secret.trusted));
        }
        // Remove duplicates, and keep the order.
        let mut fingerprints = BTreeSet::new();
        known.retain(|certificate| fingerprints.insert(certificate.sha256()));
        known
    }

    /// The hashes of the certificates and CA bundles that a member should use, from its Secret and the ConfigMap.
    pub fn expected_certificates(&self, number: i64) -> Option<PresentedCertificates> {
        let bundles = self.ca_bundles.as_ref()?;
        let certificates = self.members.get(&number)?;
        let port = |side| {
            Some(Port {
                certificate: certificates.for_side(side)?.sha256(),
                bundle: bundles.sha256(side),
            })
        };
        Some(PresentedCertificates {
            client: port(Side::Client)?,
            peer: port(Side::Peer)?,
        })
    }
}

/// A member's own DNS names.
fn member_hosts(names: &Names, number: i64, domain: &str) -> BTreeSet<String> {
    let host = names.host(number);
    BTreeSet::from([format!("{host}.{domain}"), host])
}

/// The subject alternative names of a member's certificate. It has no wildcards and no pod IPs, so no member can pose
/// as another. The certificate of the client port also has the names that all members share.
pub fn subject_alt_names(
    names: &Names,
    number: i64,
    side: Side,
    domain: &str,
    extra_sans: &[String],
) -> BTreeSet<String> {
    let mut hosts = member_hosts(names, number, domain);
    if side == Side::Peer {
        return hosts;
    }
    let service = names.client_service();
    let namespace = &names.namespace;
    hosts.extend([
        service.clone(),
        format!("{service}.{namespace}"),
        format!("{service}.{namespace}.svc"),
        format!("{service}.{namespace}.svc.{domain}"),
    ]);
    hosts.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    // Write IP addresses in canonical form, so that they compare equal to those parsed from a certificate.
    hosts.extend(extra_sans.iter().map(|host| match host.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => host.clone(),
    }));
    hosts
}

/// A certificate chain and its key, in PEM form.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pair {
    /// The chain, leaf first.
    pub certificates: String,
    /// The key of the leaf.
    pub key: Key,
}

/// The certificates that the user provides for the client port or the peer port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalCertificates {
    /// The name of the Secret with the members' certificate.
    pub secret: String,
    /// The certificate that members present.
    pub presented: Pair,
    /// The CA bundle, in PEM form.
    pub trusted: String,
    /// The operator's client certificate.
    pub operator_client: Pair,
    /// Whether clients that use the cluster's client Secret still need time to load these CAs.
    pub awaits_client_reload: bool,
    /// Members that the certificate is not valid for. The other members can use it.
    pub uncovered_members: BTreeSet<i64>,
    /// A problem that affects all members, as the reason and message of the condition TLSReady.
    pub problem: Option<(Reason, String)>,
}

impl ExternalCertificates {
    /// The leaf certificate that members present.
    pub fn certificate(&self) -> Option<Certificate> {
        Certificate::read(&self.presented.certificates)
            .into_iter()
            .next()
    }
}
