//! A cluster's certificates: two CAs of its own, one between clients and members and one among
//! members, what they sign, and whom members believe.
//!
//! Owns: what certificates, Secrets and the public bundle say ([`Pki`], a part of the picture),
//! making them ([`mint`], random, so never in a plan), the objects that hold them, and calls of
//! members that show a certificate of the operator's own ([`reach`]).
//!
//! A member never shows what another one does not believe yet: a new CA is first believed by all,
//! then signs, and only then the one before it is believed no longer. That a member has taken new
//! files is seen at the member, never assumed.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    time::Duration,
};

use jiff::{SignedDuration, Timestamp};
use pem::{EncodeConfig, LineEnding, Pem};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use sha2::{Digest, Sha256};
use tls::X509;

mod certify;
pub mod given;
pub mod look;
pub mod mint;
mod objects;
pub mod reach;

use crate::{
    names::{COVER, Names},
    observe::Target,
};

use self::given::{Given, Pair};

/// Whether a new cluster speaks TLS whose spec does not say.
pub const BY_DEFAULT: bool = true;
/// Digits of a hash that tell things apart on a pod's annotation.
const DIGITS: usize = 16;
/// How long clients have to learn of a new CA before members show certificates of it. Kubelets bring
/// mounted Secrets up to date within two minutes.
const CLIENTS_LEARN: SignedDuration = SignedDuration::from_mins(5);

/// The two sides of a member. Each has a CA of its own: who may ask is not who may join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// Between clients and members.
    Client,
    /// Among members.
    Peer,
}

impl Side {
    /// Both.
    pub const ALL: [Self; 2] = [Self::Client, Self::Peer];

    /// Its name in objects and in the server's metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Peer => "peer",
        }
    }

    /// What the files of a member's own certificate are called.
    pub fn leaf(self) -> &'static str {
        match self {
            Self::Client => "server",
            Self::Peer => "peer",
        }
    }

    /// What the file with the CAs is called that members believe.
    pub fn bundle(self) -> &'static str {
        match self {
            Self::Client => "client-ca.crt",
            Self::Peer => "peer-ca.crt",
        }
    }
}

/// What a member's ports take, for clients and for members alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cover {
    /// Calls without TLS.
    Plain,
    /// Both: while a cluster changes from one to the other.
    Both,
    /// TLS, from who shows a certificate.
    Tls,
}

impl Cover {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Plain, Self::Both, Self::Tls];

    /// Its name on pods.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Both => "both",
            Self::Tls => "tls",
        }
    }

    /// What annotations say.
    pub fn read(annotations: &BTreeMap<String, String>) -> Option<Self> {
        let said = annotations.get(COVER)?;
        Self::ALL.into_iter().find(|known| known.name() == said)
    }

    /// Whether certificates are shown.
    pub fn has_certificates(self) -> bool {
        self != Self::Plain
    }

    /// The schemes of the URLs that are listened on.
    pub fn schemes(self) -> &'static [&'static str] {
        match self {
            Self::Plain => &["http"],
            Self::Both => &["http", "https"],
            Self::Tls => &["https"],
        }
    }
}

/// A private key in PEM form. Plans cannot look at it, and logs do not show it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Key(String);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

/// What a certificate says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// Its common name. Those of CAs are unique.
    pub name: String,
    /// The common name of the CA that signed it.
    pub issuer: String,
    /// Host names and addresses that it is good for.
    pub hosts: BTreeSet<String>,
    /// From when on it is good.
    pub from: Timestamp,
    /// Until when it is good.
    pub until: Timestamp,
    der: Vec<u8>,
}

impl Certificate {
    /// All certificates of a text in PEM form; what is none is left out.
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

    /// SHA-256 of it, in hexadecimal digits.
    pub fn sha256(&self) -> String {
        hex::encode(Sha256::digest(&self.der))
    }

    /// Whether it is good for a host name, also by a wildcard, or for an address.
    pub fn is_for(&self, host: &str) -> bool {
        // As a certificate has them: addresses in their one short form.
        if let Ok(address) = host.parse::<IpAddr>() {
            return self.hosts.contains(&address.to_string());
        }
        let wildcard = host.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        self.hosts.contains(host) || wildcard.is_some_and(|any| self.hosts.contains(&any))
    }

    /// Whether a public key, in its algorithm's own bytes, is that of this certificate.
    fn has_key(&self, key: &[u8]) -> bool {
        let read = X509::read(&CertificateDer::from(self.der.as_slice()));
        read.is_ok_and(|read| read.public_key() == key)
    }

    /// Whether nobody takes it yet: it was made by a clock that was ahead.
    pub fn is_early(&self, now: Timestamp) -> bool {
        now < self.from
    }

    /// When two thirds of its life are over.
    pub fn renewal(&self) -> Timestamp {
        self.at(2, 3)
    }

    /// When there is no time left to renew one after the other.
    pub fn last_call(&self) -> Timestamp {
        self.at(5, 6)
    }

    fn at(&self, part: i64, of: i64) -> Timestamp {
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
    /// The key that belongs to it.
    pub key: Key,
}

/// What the Secret of a CA holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authority {
    /// This version of it.
    pub target: Target,
    /// Who signs. `None` when its key is lost.
    pub current: Option<Issuer>,
    /// Who will sign when all believe it.
    pub next: Option<Issuer>,
    /// Who signed before and is still believed.
    pub old: Vec<Certificate>,
    /// When the above changed last.
    pub since: Option<Timestamp>,
    /// The request for a new one that was heeded last.
    pub heeded: Option<String>,
}

impl Authority {
    /// All that are believed, oldest first: a CA keeps its place when its part changes.
    pub fn believed(&self) -> Vec<&Certificate> {
        let issuers = self.current.iter().chain(&self.next);
        let issuers = issuers.map(|issuer| &issuer.certificate);
        self.old.iter().chain(issuers).collect()
    }

    /// The file that members are to have of it.
    pub fn bundle(&self) -> String {
        let believed = self.believed();
        believed.into_iter().map(Certificate::pem).collect()
    }
}

/// The public bundle: whom members believe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// This version of it.
    pub target: Target,
    /// For clients, in PEM form.
    pub client: String,
    /// For members.
    pub peer: String,
    /// When that for clients changed last. Older operators did not note it.
    pub since: Option<Timestamp>,
}

impl Trust {
    /// One side's file.
    pub fn of(&self, side: Side) -> &str {
        match side {
            Side::Client => &self.client,
            Side::Peer => &self.peer,
        }
    }

    /// The hash of one side's file, as members tell it.
    pub fn sha256(&self, side: Side) -> String {
        hex::encode(Sha256::digest(self.of(side).as_bytes()))
    }
}

/// What the Secret of a member holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leaves {
    /// This version of it.
    pub target: Target,
    /// What it shows to clients; `None` when somebody changed it by hand.
    pub client: Option<Certificate>,
    /// What it shows to members.
    pub peer: Option<Certificate>,
    /// The same with those that lead to its CA, and their keys.
    pub pairs: BTreeMap<Side, Pair>,
    /// The CAs that signed them, as far as they are still there.
    pub issuers: BTreeMap<Side, Vec<Certificate>>,
}

impl Leaves {
    /// One side's certificate.
    pub fn of(&self, side: Side) -> Option<&Certificate> {
        match side {
            Side::Client => self.client.as_ref(),
            Side::Peer => self.peer.as_ref(),
        }
    }
}

/// What the Secret for clients holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForClients {
    /// This version of it.
    pub target: Target,
    /// What a client shows; `None` when it is none or its key is another's.
    pub certificate: Option<Certificate>,
    /// Whom clients are to believe, in PEM form.
    pub trusted: String,
    /// When that changed last, or the next CA took over to sign for clients.
    pub since: Option<Timestamp>,
}

impl ForClients {
    /// Whether clients had the time to learn to believe these CAs.
    pub fn know(&self, trusted: &str, now: Timestamp) -> bool {
        let known = Certificate::read(&self.trusted);
        let wanted = Certificate::read(trusted);
        wanted.iter().all(|wanted| known.contains(wanted))
            && self.since.is_some_and(|since| have_learnt(since, now))
    }
}

/// What the Secret with the operator's own certificate from elsewhere holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// This version of it.
    pub target: Target,
    /// What the operator showed when members were seen to take it, last; `None` when they would not take it now.
    pub pair: Option<Pair>,
}

/// Whether clients know by now whom they were told at a time to believe.
pub fn have_learnt(since: Timestamp, now: Timestamp) -> bool {
    now.duration_since(since) >= CLIENTS_LEARN
}

/// What one port of a member shows, and whom it believes, as hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Port {
    /// SHA-256 of its certificate; empty when it did not take ours or showed a bad one.
    pub certificate: String,
    /// SHA-256 of its file of CAs.
    pub bundle: String,
}

/// What a member shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shown {
    /// To clients.
    pub client: Port,
    /// To members.
    pub peer: Port,
}

impl Shown {
    /// One side's port.
    pub fn of(&self, side: Side) -> &Port {
        match side {
            Side::Client => &self.client,
            Side::Peer => &self.peer,
        }
    }
}

/// As it stands on a pod's annotation.
impl fmt::Display for Shown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = |hash: &str| hash.chars().take(DIGITS).collect::<String>();
        let [client, peer] = [&self.client, &self.peer]
            .map(|port| format!("{}.{}", short(&port.certificate), short(&port.bundle)));
        write!(f, "{client}.{peer}")
    }
}

/// What a member's pod was told and shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    /// What it was told to show, last.
    pub told: Option<String>,
    /// What it was seen to show, as was noted on it.
    pub noted: Option<String>,
    /// What it shows. `None` when it does not tell.
    pub shown: Option<Shown>,
}

/// What there is of a cluster's certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pki {
    /// The CA between clients and members.
    pub client: Option<Authority>,
    /// The CA among members.
    pub peer: Option<Authority>,
    /// The public bundle.
    pub trust: Option<Trust>,
    /// Members' certificates, by their number.
    pub members: BTreeMap<i64, Leaves>,
    /// What clients need.
    pub clients: Option<ForClients>,
    /// Members' pods, by their number.
    pub pods: BTreeMap<i64, Pod>,
    /// Certificates from elsewhere, where the spec names some.
    pub given: BTreeMap<Side, Given>,
    /// What the operator showed of those, last.
    pub caller: Option<Caller>,
    /// The archiver's Secret, with its certificate and key.
    pub archiver: Option<(Target, Pair)>,
    /// What asks for new CAs, on the cluster's object.
    pub asked: Option<String>,
    /// Names of new CAs that all clients trust, by the word of a user.
    pub clients_trust: BTreeSet<String>,
    /// Names of CAs whose key has leaked, by the word of a user.
    pub leaked: BTreeSet<String>,
}

impl Pki {
    /// One side's CA.
    pub fn authority(&self, side: Side) -> Option<&Authority> {
        match side {
            Side::Client => self.client.as_ref(),
            Side::Peer => self.peer.as_ref(),
        }
    }

    /// Whether there is something that a member could be given to show on one side.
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

    /// Who renews what a member shows on one side while certificates from elsewhere do not take its place: the
    /// cluster's own CA, if it signed that and members still believe it.
    pub fn renews(&self, side: Side, number: i64) -> Option<&Issuer> {
        if self.can_certify(side, number) {
            return None;
        }
        let issuer = self.authority(side)?.current.as_ref()?;
        let own = self.members.get(&number)?.of(side)?;
        let believed = Certificate::read(self.trust.as_ref()?.of(side));
        let signed = own.issuer == issuer.certificate.name;
        (signed && believed.contains(&issuer.certificate)).then_some(issuer)
    }

    /// The file that members are to have of one side's CAs; `None` until there are some.
    pub fn bundle(&self, side: Side) -> Option<String> {
        match self.given.get(&side) {
            Some(given) => {
                let trusted = Certificate::read(&given.trusted);
                Some(trusted.iter().map(Certificate::pem).collect())
            }
            None => self.authority(side).map(Authority::bundle),
        }
    }

    /// Whom clients are to believe, in PEM form. While certificates from elsewhere take the place of ours
    /// that is whom members believe, also those before.
    pub fn trusted_by_clients(&self) -> Option<String> {
        if self.given.contains_key(&Side::Client) {
            self.trust.as_ref().map(|trust| trust.client.clone())
        } else {
            self.client.as_ref().map(Authority::bundle)
        }
    }

    /// CAs of a side that are known although their Secret is gone: from the public bundle, from what
    /// they signed, from what clients believe.
    pub fn survivors(&self, side: Side) -> Vec<Certificate> {
        let mut known = match &self.trust {
            Some(trust) => Certificate::read(trust.of(side)),
            None => Vec::new(),
        };
        if let Some(authority) = self.authority(side) {
            known.extend(authority.believed().into_iter().cloned());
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

    /// What a member is to show: what lies in its Secret and in the public bundle.
    pub fn expected(&self, number: i64) -> Option<Shown> {
        let (trust, leaves) = (self.trust.as_ref()?, self.members.get(&number)?);
        let port = |side| {
            Some(Port {
                certificate: leaves.of(side)?.sha256(),
                bundle: trust.sha256(side),
            })
        };
        Some(Shown {
            client: port(Side::Client)?,
            peer: port(Side::Peer)?,
        })
    }
}

/// The names by which a member is reached.
fn own_hosts(names: &Names, number: i64, domain: &str) -> BTreeSet<String> {
    let host = names.host(number);
    BTreeSet::from([format!("{host}.{domain}"), host])
}

/// The host names and addresses that a member's certificate is to be good for. No wildcards and no
/// addresses of pods: a certificate is one member's.
pub fn hosts(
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
    // As a certificate has them: addresses in their one short form.
    hosts.extend(more.iter().map(|host| match host.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => host.clone(),
    }));
    hosts
}

/// What is done to certificates: one effect each.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Make a CA. It signs at once when it is the first; otherwise when all members believe it.
    Found {
        /// Whose.
        side: Side,
        /// What is left of the one before.
        replaces: Option<Target>,
        /// Those that are believed meanwhile.
        believed: Vec<Certificate>,
        /// Whether nobody can have believed another one.
        first: bool,
    },
    /// Make the CA that comes next.
    Prepare {
        /// Whose.
        side: Side,
        /// The CA's Secret.
        authority: Target,
    },
    /// Let the next CA sign.
    Switch {
        /// Whose.
        side: Side,
        /// The CA's Secret.
        authority: Target,
    },
    /// Believe those before it no longer.
    Forget {
        /// Whose.
        side: Side,
        /// The CA's Secret.
        authority: Target,
    },
    /// Write the public bundle.
    Publish {
        /// The one that is there.
        replaces: Option<Target>,
        /// What it is to say.
        trust: Trust,
    },
    /// Give a member its certificates. A side for which there are none now keeps its own.
    Certify {
        /// The member.
        member: i64,
        /// Those that it has.
        replaces: Option<Target>,
    },
    /// Write the Secret for clients.
    Equip {
        /// The one that is there.
        replaces: Option<Target>,
        /// Whether the next CA signs what clients show: all members trust it already.
        by_next: bool,
    },
    /// Keep what the operator shows of certificates from elsewhere.
    Keep {
        /// The Secret that is there.
        replaces: Option<Target>,
    },
    /// Write the archiver's client certificate.
    CertifyArchiver,
    /// Touch a pod, so that its kubelet shows it the new files at once.
    Tell {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
        /// What it is to show.
        shown: String,
    },
    /// Note on a pod what it was seen to show: it is asked no more.
    Note {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
        /// What it shows.
        shown: String,
    },
    /// Delete a Secret that nobody needs any more: of a member that is gone, in whose place
    /// certificates come from elsewhere, or of a cluster that has left TLS.
    Discard {
        /// Its name.
        name: String,
        /// The Secret.
        secret: Target,
    },
    /// Delete the public bundle of a cluster that has left TLS.
    Unpublish(Target),
}

impl Step {
    /// By what it is put off when it fails: its name, and whose certificates it renews, so that the other
    /// members get theirs.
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

    /// What people are told once it is done, if they want to know: whether it is bad, a reason and a
    /// note.
    pub fn news(&self) -> Option<(bool, &'static str, String)> {
        let ca = |side: &Side| format!("the {} CA", side.name());
        match self {
            Self::Found {
                side, first: false, ..
            } => {
                let note = format!(
                    "{} had no key, lost or never needed beside certificates from elsewhere; a new one takes \
                     its place",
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
                    "all members believe the new one: {} signs with it now",
                    ca(side)
                );
                Some((false, "CASwitched", note))
            }
            _ => None,
        }
    }
}
