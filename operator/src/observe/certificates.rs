//! Validates external certificates before any member gets them. Problems are reported, and members keep their current
//! certificates.

use std::collections::{BTreeMap, BTreeSet};

use crds::cluster::Tls;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};

use crate::{
    Error,
    names::Names,
    observe::{Observed, read},
};

use super::{
    Certificate, Key, Side,
    read::{Data, text},
};

/// Files of a certificate and its key.
const PAIR: &[&str] = &["tls.crt", "tls.key"];
/// The file of a CA bundle.
const BUNDLE: &[&str] = &["ca.crt"];

/// A certificate chain and its key, in PEM form.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pair {
    /// The chain, leaf first.
    pub certificates: String,
    /// The key of the leaf.
    pub key: Key,
}

impl Pair {
    /// Reads it from a Secret's data.
    pub(super) fn of(data: &Data) -> Self {
        Self {
            certificates: text(data, "tls.crt"),
            key: Key(text(data, "tls.key")),
        }
    }

    /// Checks that members with these CAs accept it as the operator's client certificate. Otherwise the operator cannot
    /// manage them.
    fn check_caller(&self, trusted: &str) -> Result<(), String> {
        let Self { certificates, key } = self;
        let checked = tls::check_client(trusted, certificates, &key.0);
        checked.map_err(|error| describe_error(&error))
    }
}

/// Describes a certificate error without the file path, because there is no file.
fn describe_error(error: &tls::Error) -> String {
    match error {
        tls::Error::Unusable { what, problem, .. } => format!("{what}: {problem}"),
        other => other.to_string(),
    }
}

/// The external certificates of one side.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalCertificates {
    /// The name of the Secret with the members' certificate.
    pub secret: String,
    /// The certificate that members present.
    pub shown: Pair,
    /// The CA bundle, in PEM form.
    pub trusted: String,
    /// The operator's client certificate.
    pub caller: Pair,
    /// Whether clients that use the cluster's client Secret still need time to load these CAs.
    pub is_early: bool,
    /// Members that the certificate is not valid for. The other members can use it.
    pub unnamed: BTreeSet<i64>,
    /// A problem that affects all members: a reason and a message.
    pub problem: Option<(&'static str, String)>,
}

impl ExternalCertificates {
    /// The leaf certificate that members present.
    pub fn certificate(&self) -> Option<Certificate> {
        Certificate::read(&self.shown.certificates)
            .into_iter()
            .next()
    }

    /// Checks for which of these members the certificate is valid, and on the client side whether it is valid for the
    /// Service.
    fn check(&mut self, members: &BTreeMap<i64, String>, service: Option<String>) {
        if self.problem.is_some() {
            return;
        }
        if let Some(own) = self.certificate() {
            let unnamed = members.iter().filter(|(_, host)| !own.is_for(host));
            self.unnamed = unnamed.map(|(number, _)| *number).collect();
            let names_no_member = !members.is_empty() && self.unnamed.len() == members.len();
            if names_no_member || service.as_ref().is_some_and(|host| !own.is_for(host)) {
                // Report all missing names at once, so that a user need not add them one by one.
                let hosts = members.values().chain(&service);
                let missing: Vec<&str> = hosts
                    .filter(|host| !own.is_for(host))
                    .map(String::as_str)
                    .collect();
                let message = format!(
                    "the certificate in the Secret {} is not valid for {}",
                    self.secret,
                    missing.join(", ")
                );
                self.problem = Some(("SANMismatch", message));
                return;
            }
        }
        let named = members
            .iter()
            .filter(|(number, _)| !self.unnamed.contains(number));
        let hosts = named.map(|(_, host)| host).chain(&service);
        let Pair { certificates, key } = &self.shown;
        let mut wrong =
            hosts.filter_map(|host| tls::check(&self.trusted, certificates, &key.0, host).err());
        if let Some(error) = wrong.next() {
            let problem = describe_error(&error);
            let message = format!("the Secret {} is not usable: {problem}", self.secret);
            self.problem = Some(("CertificateUnusable", message));
        } else if let Err(error) = self.caller.check_caller(&self.trusted) {
            let message =
                format!("members would reject the operator's client certificate: {error}");
            self.problem = Some(("CertificateUnusable", message));
        }
    }
}

/// Reads the Secrets that the spec names, and validates them for the current members and the next ones.
pub(crate) async fn take(client: &Client, to: &mut Observed) -> Result<(), Error> {
    if !to.names.tls_mode().has_certificates() {
        return Ok(());
    }
    let mut numbers: Vec<i64> = to.members.keys().copied().collect();
    let asked = usize::try_from(to.spec.replicas).unwrap_or_default();
    // Two members join at once.
    let next = to.status.next_member..to.status.next_member.saturating_add(2);
    numbers.extend(next.take(asked.saturating_sub(numbers.len())));
    let hosts = numbers
        .iter()
        .map(|number| (*number, to.names.host(*number)));
    let hosts: BTreeMap<i64, String> = hosts.collect();
    let service = to.names.service_host();
    for side in Side::ALL {
        if let Some(mut given) = read_external(client, &to.names, &to.spec.tls, side).await? {
            given.check(&hosts, (side == Side::Client).then(|| service.clone()));
            let clients = to.pki.clients.as_ref().filter(|_| side == Side::Client);
            given.is_early =
                clients.is_some_and(|clients| !clients.have_loaded(&given.trusted, to.now));
            to.pki.given.insert(side, given);
        }
    }
    if let (Some(caller), Some(trust)) = (&mut to.pki.caller, &to.pki.trust) {
        let pair = caller.pair.take();
        caller.pair = pair.filter(|pair| pair.check_caller(&trust.client).is_ok());
    }
    Ok(())
}

async fn read_external(
    client: &Client,
    names: &Names,
    tls: &Tls,
    side: Side,
) -> Result<Option<ExternalCertificates>, Error> {
    let of_clients = tls.client.secrets();
    let [shown, trusted, caller] = match (side, &of_clients, &tls.peer.secret_ref) {
        (Side::Client, Some(secrets), _) => [
            &secrets.server,
            &secrets.trusted_ca,
            &secrets.operator_client,
        ],
        (Side::Peer, _, Some(secret)) => [&secret.name, &secret.name, &secret.name],
        _ => return Ok(None),
    };
    let api: Api<Secret> = Api::namespaced(client.clone(), &names.namespace);
    let mut problem = None;
    let mut files = Vec::new();
    for (name, wanted) in [(shown, PAIR), (trusted, BUNDLE), (caller, PAIR)] {
        let secret = read("read a Secret of certificates", api.get_opt(name)).await?;
        let data = secret.and_then(|secret| secret.data).unwrap_or_default();
        if let Some(file) = wanted.iter().find(|file| !data.contains_key(**file)) {
            let message = format!("the Secret {name}, which spec.tls names, has no {file}");
            problem.get_or_insert(("SecretMissing", message));
        }
        files.push(data);
    }
    Ok(Some(ExternalCertificates {
        secret: shown.clone(),
        shown: Pair::of(&files[0]),
        trusted: text(&files[1], "ca.crt"),
        caller: Pair::of(&files[2]),
        is_early: false,
        unnamed: BTreeSet::new(),
        problem,
    }))
}
