//! A cluster's certificates: its client CA and peer CA, the certificates that they sign, and the CA bundles.
//!
//! Owns: the observed state of certificates, Secrets and CA bundles ([`Pki`]), generating certificates ([`issue`];
//! random, so never part of a plan), the objects that hold them, and TLS connections to members with the operator's own
//! client certificate ([`connect`]).
//!
//! A member never presents a certificate that another member does not trust yet. First all members trust a new CA, then
//! it signs, and only then is the old CA removed. The operator verifies at each member that it has loaded new files.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    time::Duration,
};

use contract::clients::Client;
use jiff::{SignedDuration, Timestamp};
use pem::{EncodeConfig, LineEnding, Pem};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use sha2::{Digest, Sha256};
use tls::X509;

pub mod connect;
mod execute;
pub mod external;
pub mod issue;
pub(crate) mod objects;
pub mod read;

use crate::{
    names::{COVER, Names},
    observe::Target,
};

use self::external::{ExternalCertificates, Pair};

/// Whether a new cluster uses TLS if its spec does not say.
pub const BY_DEFAULT: bool = true;
/// Number of hash digits in a pod's certificate annotations.
const DIGITS: usize = 16;
/// How long clients get to load a new CA before members present its certificates. Kubelets refresh mounted Secrets
/// within two minutes.
const CLIENT_RELOAD_TIME: SignedDuration = SignedDuration::from_mins(5);

/// A member's client port or peer port. Each has its own CA, so that a client certificate cannot be used to join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// Between clients and members.
    Client,
    /// Among members.
    Peer,
}

impl Side {
    /// Both sides.
    pub const ALL: [Self; 2] = [Self::Client, Self::Peer];

    /// Its name in objects and in the server's metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Peer => "peer",
        }
    }

    /// The file name, without extension, of a member's certificate and key.
    pub fn leaf(self) -> &'static str {
        match self {
            Self::Client => "server",
            Self::Peer => "peer",
        }
    }

    /// The file name of the CA bundle.
    pub fn bundle_file(self) -> &'static str {
        match self {
            Self::Client => "client-ca.crt",
            Self::Peer => "peer-ca.crt",
        }
    }
}

/// The TLS mode of a member: which connections its client and peer ports accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsMode {
    /// Only plain connections.
    Plain,
    /// Plain and TLS connections, while TLS is switched on or off.
    Both,
    /// Only TLS connections with a client certificate.
    Tls,
}

impl TlsMode {
    /// All modes.
    pub const ALL: [Self; 3] = [Self::Plain, Self::Both, Self::Tls];

    /// Its name in annotations.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Both => "both",
            Self::Tls => "tls",
        }
    }

    /// Reads it from annotations.
    pub fn read(annotations: &BTreeMap<String, String>) -> Option<Self> {
        let annotated = annotations.get(COVER)?;
        Self::ALL
            .into_iter()
            .find(|known| known.name() == annotated)
    }

    /// Whether members need certificates in this mode.
    pub fn has_certificates(self) -> bool {
        self != Self::Plain
    }

    /// The schemes of the listen URLs.
    pub fn schemes(self) -> &'static [&'static str] {
        match self {
            Self::Plain => &["http"],
            Self::Both => &["http", "https"],
            Self::Tls => &["https"],
        }
    }
}

/// A private key in PEM form. The planner cannot read it, and logs do not show it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Key(String);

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
        found.filter_map(|der| Self::of(&der.ok()?)).collect()
    }

    fn of(der: &CertificateDer<'_>) -> Option<Self> {
        let read = X509::read(der).ok()?;
        let addresses = read.addresses().iter().map(IpAddr::to_string);
        let hosts: BTreeSet<String> = read.hosts().iter().cloned().chain(addresses).collect();
        let (from, until) = read.validity();
        // RFC 5280 writes 99991231235959Z into a certificate without an end date. That is a day more than a
        // `Timestamp` can hold.
        let time = |since: Duration| {
            let time = Timestamp::try_from(std::time::UNIX_EPOCH + since);
            time.unwrap_or(Timestamp::MAX)
        };
        Some(Self {
            name: read.common_name().unwrap_or_default(),
            issuer: read.issuer().unwrap_or_default(),
            hosts,
            from: time(from),
            until: time(until),
            der: der.to_vec(),
        })
    }

    /// In PEM form; the same text for the same certificate.
    pub fn pem(&self) -> String {
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        pem::encode_config(&Pem::new("CERTIFICATE", self.der.as_slice()), config)
    }

    /// Its SHA-256 fingerprint, in hexadecimal.
    pub fn sha256(&self) -> String {
        hex::encode(Sha256::digest(&self.der))
    }

    /// Whether it is valid for an IP address or a host name. Wildcards count.
    pub fn is_for(&self, host: &str) -> bool {
        // A certificate's addresses are in canonical form.
        if let Ok(address) = host.parse::<IpAddr>() {
            return self.hosts.contains(&address.to_string());
        }
        let wildcard = host.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        self.hosts.contains(host) || wildcard.is_some_and(|any| self.hosts.contains(&any))
    }

    /// Whether this certificate has this public key, given as raw bytes.
    fn has_key(&self, key: &[u8]) -> bool {
        let read = X509::read(&CertificateDer::from(self.der.as_slice()));
        read.is_ok_and(|read| read.public_key() == key)
    }

    /// Whether it is not valid yet, because it was created with a clock that was ahead.
    pub fn is_early(&self, now: Timestamp) -> bool {
        now < self.from
    }

    /// When it is due for renewal: after two thirds of its lifetime.
    pub fn renewal_time(&self) -> Timestamp {
        self.at_fraction_of_lifetime(2, 3)
    }

    /// When no time is left to renew members one at a time: after five sixths of its lifetime.
    pub fn urgent_renewal(&self) -> Timestamp {
        self.at_fraction_of_lifetime(5, 6)
    }

    fn at_fraction_of_lifetime(&self, part: i64, of: i64) -> Timestamp {
        let (from, until) = (self.from.as_second(), self.until.as_second());
        let seconds = until.saturating_sub(from) / of * part;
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

/// The content of a CA's Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authority {
    /// This version of it.
    pub target: Target,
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
}

impl Authority {
    /// All trusted CAs, oldest first. A CA keeps its position when its role changes.
    pub fn trusted_cas(&self) -> Vec<&Certificate> {
        let issuers = self.current.iter().chain(&self.next);
        let issuers = issuers.map(|issuer| &issuer.certificate);
        self.old.iter().chain(issuers).collect()
    }

    /// The CA bundle for members, in PEM form.
    pub fn bundle(&self) -> String {
        let believed = self.trusted_cas();
        believed.into_iter().map(Certificate::pem).collect()
    }
}

/// The ConfigMap with the CA bundles that members trust.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// This version of it.
    pub target: Target,
    /// The client CA bundle, in PEM form.
    pub client: String,
    /// The peer CA bundle, in PEM form.
    pub peer: String,
    /// When the client CA bundle last changed. Older operators did not record it.
    pub since: Option<Timestamp>,
}

impl Trust {
    /// One side's CA bundle.
    pub fn of(&self, side: Side) -> &str {
        match side {
            Side::Client => &self.client,
            Side::Peer => &self.peer,
        }
    }

    /// The hash of one side's CA bundle, as members report it.
    pub fn sha256(&self, side: Side) -> String {
        hex::encode(Sha256::digest(self.of(side).as_bytes()))
    }
}

/// The content of a member's certificate Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberCertificates {
    /// This version of it.
    pub target: Target,
    /// Its server certificate; `None` if the Secret was edited by hand.
    pub client: Option<Certificate>,
    /// Its peer certificate; `None` if the Secret was edited by hand.
    pub peer: Option<Certificate>,
    /// The same certificates with their chains and keys.
    pub pairs: BTreeMap<Side, Pair>,
    /// The CAs that signed them, if the Secret still has those.
    pub issuers: BTreeMap<Side, Vec<Certificate>>,
}

impl MemberCertificates {
    /// One side's certificate.
    pub fn of(&self, side: Side) -> Option<&Certificate> {
        match side {
            Side::Client => self.client.as_ref(),
            Side::Peer => self.peer.as_ref(),
        }
    }
}

/// The content of the client Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientSecret {
    /// This version of it.
    pub target: Target,
    /// The client certificate; `None` if it is invalid or does not match its key.
    pub certificate: Option<Certificate>,
    /// The CA bundle for clients, in PEM form.
    pub trusted: String,
    /// When that bundle last changed, or the next CA began to sign the client certificate.
    pub since: Option<Timestamp>,
}

impl ClientSecret {
    /// Whether the Secret has had these CAs long enough for clients to load them.
    pub fn have_loaded(&self, trusted: &str, now: Timestamp) -> bool {
        let known = Certificate::read(&self.trusted);
        let wanted = Certificate::read(trusted);
        wanted.iter().all(|wanted| known.contains(wanted))
            && self.since.is_some_and(|since| is_reload_over(since, now))
    }
}

/// The content of the Secret with the operator's copy of its external client certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// This version of it.
    pub target: Target,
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
    /// SHA-256 of its certificate; empty if it rejected ours or presented an invalid one.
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
    pub fn of(&self, side: Side) -> &Port {
        match side {
            Side::Client => &self.client,
            Side::Peer => &self.peer,
        }
    }
}

/// The form that is used in pod annotations.
impl fmt::Display for PresentedCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = |hash: &str| hash.chars().take(DIGITS).collect::<String>();
        let [client, peer] = [&self.client, &self.peer]
            .map(|port| format!("{}.{}", short(&port.certificate), short(&port.bundle)));
        write!(f, "{client}.{peer}")
    }
}

/// The certificate state of a member's pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    /// The certificates that were last announced to it, from its annotation.
    pub announced: Option<String>,
    /// The certificates that it was last seen to use, from its annotation.
    pub noted: Option<String>,
    /// The certificates that it uses now; `None` if it does not report them.
    pub shown: Option<PresentedCertificates>,
}

/// The observed state of a cluster's certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pki {
    /// The client CA.
    pub client: Option<Authority>,
    /// The peer CA.
    pub peer: Option<Authority>,
    /// The CA bundles.
    pub trust: Option<Trust>,
    /// Members' certificates, by their number.
    pub members: BTreeMap<i64, MemberCertificates>,
    /// The client Secret.
    pub clients: Option<ClientSecret>,
    /// Members' pods, by their number.
    pub pods: BTreeMap<i64, Pod>,
    /// External certificates, for each side on which the spec names them.
    pub given: BTreeMap<Side, ExternalCertificates>,
    /// The operator's copy of its last accepted external client certificate.
    pub caller: Option<Caller>,
    /// The archiver's Secret, with its certificate and key.
    pub archiver: Option<(Target, Pair)>,
    /// The CA rotation request in the EtcdCluster's annotation.
    pub asked: Option<String>,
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

    /// Whether a certificate for this member and side can be issued, or taken from an external Secret.
    pub fn can_certify(&self, side: Side, number: i64) -> bool {
        match self.given.get(&side) {
            Some(given) => {
                given.problem.is_none() && !given.is_early && !given.unnamed.contains(&number)
            }
            None => {
                let authority = self.authority(side);
                authority.is_some_and(|authority| authority.current.is_some())
            }
        }
    }

    /// The CA that renews a member's certificate while external certificates cannot replace it yet. That is the
    /// cluster's own CA, if it signed the certificate and members still trust it.
    pub fn renewing_issuer(&self, side: Side, number: i64) -> Option<&Issuer> {
        if self.can_certify(side, number) {
            return None;
        }
        let issuer = self.authority(side)?.current.as_ref()?;
        let own = self.members.get(&number)?.of(side)?;
        let believed = Certificate::read(self.trust.as_ref()?.of(side));
        let signed = own.issuer == issuer.certificate.name;
        (signed && believed.contains(&issuer.certificate)).then_some(issuer)
    }

    /// The desired CA bundle of one side; `None` until there is a CA.
    pub fn bundle(&self, side: Side) -> Option<String> {
        match self.given.get(&side) {
            Some(given) => {
                let trusted = Certificate::read(&given.trusted);
                Some(trusted.iter().map(Certificate::pem).collect())
            }
            None => self.authority(side).map(Authority::bundle),
        }
    }

    /// The CA bundle for clients, in PEM form. With external certificates it is the members' bundle, which includes the
    /// previous CAs during the switch.
    pub fn trusted_by_clients(&self) -> Option<String> {
        if self.given.contains_key(&Side::Client) {
            self.trust.as_ref().map(|trust| trust.client.clone())
        } else {
            self.client.as_ref().map(Authority::bundle)
        }
    }

    /// The names of the client CAs that members trust now, and no longer after the rotation in progress.
    pub fn outgoing_client_cas(&self) -> BTreeSet<String> {
        let names = |pem: &str| -> BTreeSet<String> {
            let all = Certificate::read(pem).into_iter();
            all.map(|ca| ca.name).collect()
        };
        if let Some(given) = self.given.get(&Side::Client) {
            let published = self.trust.as_ref().filter(|_| given.problem.is_none());
            let published = published.map(|trust| names(&trust.client));
            return &published.unwrap_or_default() - &names(&given.trusted);
        }
        let mut trusted = self
            .client
            .as_ref()
            .map_or(Vec::new(), Authority::trusted_cas);
        trusted.pop();
        trusted.into_iter().map(|ca| ca.name.clone()).collect()
    }

    /// The CAs of a side that are known even if their Secret is lost: from the CA bundle, the members' Secrets and the
    /// client Secret.
    pub fn known_authorities(&self, side: Side) -> Vec<Certificate> {
        let mut known = match &self.trust {
            Some(trust) => Certificate::read(trust.of(side)),
            None => Vec::new(),
        };
        if let Some(authority) = self.authority(side) {
            known.extend(authority.trusted_cas().into_iter().cloned());
        }
        let members = self.members.values();
        known.extend(
            members.flat_map(|leaves| leaves.issuers.get(&side).cloned().unwrap_or_default()),
        );
        if let (Side::Client, Some(clients)) = (side, &self.clients) {
            known.extend(Certificate::read(&clients.trusted));
        }
        let mut names = BTreeSet::new();
        known.retain(|certificate| names.insert(certificate.sha256()));
        known
    }

    /// The certificates and CA bundles that a member should use, from its Secret and the ConfigMap.
    pub fn expected_certificates(&self, number: i64) -> Option<PresentedCertificates> {
        let (trust, leaves) = (self.trust.as_ref()?, self.members.get(&number)?);
        let port = |side| {
            Some(Port {
                certificate: leaves.of(side)?.sha256(),
                bundle: trust.sha256(side),
            })
        };
        Some(PresentedCertificates {
            client: port(Side::Client)?,
            peer: port(Side::Peer)?,
        })
    }
}

/// A member's own DNS names.
fn own_hosts(names: &Names, number: i64, domain: &str) -> BTreeSet<String> {
    let host = names.host(number);
    BTreeSet::from([format!("{host}.{domain}"), host])
}

/// The subject alternative names of a member's certificate. It has no wildcards and no pod IPs, so that it is valid for
/// one member only.
pub fn subject_alt_names(
    names: &Names,
    number: i64,
    side: Side,
    domain: &str,
    more: &[String],
) -> BTreeSet<String> {
    let mut hosts = own_hosts(names, number, domain);
    if side == Side::Peer {
        return hosts;
    }
    let (service, namespace) = (names.client_service(), &names.namespace);
    hosts.extend([
        service.clone(),
        format!("{service}.{namespace}"),
        format!("{service}.{namespace}.svc"),
        format!("{service}.{namespace}.svc.{domain}"),
    ]);
    hosts.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    // A certificate's addresses are in canonical form.
    hosts.extend(more.iter().map(|host| match host.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => host.clone(),
    }));
    hosts
}

/// A step that changes certificates. Each has one effect.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Create a CA. The first one signs at once; a later one signs when all members trust it.
    Found {
        /// The CA's side.
        side: Side,
        /// The Secret of the previous CA, if it still exists.
        replaces: Option<Target>,
        /// The CAs that stay trusted meanwhile.
        believed: Vec<Certificate>,
        /// Whether it is the first CA, so that no other one can have been trusted.
        first: bool,
    },
    /// Create the next CA.
    Prepare {
        /// The CA's side.
        side: Side,
        /// The CA's Secret.
        authority: Target,
    },
    /// Make the next CA the signing CA.
    Switch {
        /// The CA's side.
        side: Side,
        /// The CA's Secret.
        authority: Target,
    },
    /// Stop trusting the previous CAs.
    Forget {
        /// The CA's side.
        side: Side,
        /// The CA's Secret.
        authority: Target,
    },
    /// Write the ConfigMap with the CA bundles.
    Publish {
        /// The existing ConfigMap.
        replaces: Option<Target>,
        /// Its desired content.
        trust: Trust,
    },
    /// Write a member's certificates. If none is available for a side, that side keeps its current one.
    Certify {
        /// The member.
        member: i64,
        /// Its existing Secret.
        replaces: Option<Target>,
    },
    /// Write the client Secret.
    Equip {
        /// The existing Secret.
        replaces: Option<Target>,
        /// Whether the next CA signs the client certificate. All members trust it already.
        by_next: bool,
    },
    /// Save a copy of the operator's external client certificate.
    Keep {
        /// The existing Secret.
        replaces: Option<Target>,
    },
    /// Write the archiver's client certificate.
    CertifyArchiver,
    /// Annotate a pod, so that its kubelet refreshes the mounted files at once.
    Tell {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
        /// The certificates that it should use.
        shown: String,
    },
    /// Record on a pod which certificates it was seen to use, so that it is not queried again.
    Note {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
        /// The certificates that it uses.
        shown: String,
    },
    /// Delete a Secret that is no longer needed: its member is gone, external certificates replace it, or TLS was
    /// switched off.
    Discard {
        /// Its name.
        name: String,
        /// The Secret.
        secret: Target,
    },
    /// Delete the ConfigMap with the CA bundles after TLS was switched off.
    Unpublish(Target),
}

impl Step {
    /// The key for the backoff after a failure: the step's name, plus the member for a renewal, so that other members
    /// are still renewed.
    pub fn key(&self) -> Cow<'static, str> {
        match self {
            Self::Certify { member, .. } => format!("{} {member}", self.name()).into(),
            _ => self.name().into(),
        }
    }

    /// The step's name, for logs, metrics and the operation's record.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Found { .. } => "FoundAuthority",
            Self::Prepare { .. } => "PrepareAuthority",
            Self::Switch { .. } => "SwitchAuthority",
            Self::Forget { .. } => "ForgetAuthority",
            Self::Publish { .. } => "PublishTrust",
            Self::Certify { .. } => "CertifyMember",
            Self::Equip { .. } => "EquipClients",
            Self::Keep { .. } => "KeepCaller",
            Self::CertifyArchiver => "CertifyArchiver",
            Self::Tell { .. } => "TellCertificates",
            Self::Note { .. } => "NoteCertificates",
            Self::Discard { .. } => "DiscardSecret",
            Self::Unpublish(_) => "UnpublishTrust",
        }
    }

    /// The event after this step, if there is one: whether it is a warning, its reason and its note.
    pub fn event(&self) -> Option<(bool, &'static str, String)> {
        let ca = |side: &Side| format!("the {} CA", side.name());
        match self {
            Self::Found {
                side, first: false, ..
            } => {
                let note = format!(
                    "{} has no key and is replaced by a new CA: the key was lost, or the cluster used external \
                     certificates",
                    ca(side)
                );
                Some((true, "CAKeyLost", note))
            }
            Self::Prepare { side, .. } => {
                let note = format!("{} is being replaced", ca(side));
                Some((false, "CARotationStarted", note))
            }
            Self::Switch { side, .. } => {
                let note = format!(
                    "{} was switched: all members trust the new CA, which signs from now on",
                    ca(side)
                );
                Some((false, "CASwitched", note))
            }
            _ => None,
        }
    }
}
