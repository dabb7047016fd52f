//! Reads and validates external certificates before any member gets them, and fetches the certificates that members
//! use. Problems are reported, and members keep their current certificates.

use std::collections::{BTreeMap, BTreeSet};

use crds::cluster::Tls;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use planner::{
    message::Reason,
    names::{Names, Side},
    observed::{
        Observed,
        certificates::{parse_pair, text},
    },
    pki::{ExternalCertificates, Pair, PresentedCertificates},
};

use super::{read, with_timeout};
use crate::{Error, etcd::Etcd};

/// Files of a certificate and its key.
const PAIR_FILES: &[&str] = &["tls.crt", "tls.key"];
/// The file of a CA bundle.
const BUNDLE_FILES: &[&str] = &["ca.crt"];

/// Checks that members that trust the CAs in `trusted` would accept `pair` as the operator's client certificate.
/// Otherwise the operator could not manage them.
fn check_operator_certificate(pair: &Pair, trusted: &str) -> Result<(), String> {
    tls::check_client(trusted, &pair.certificates, &pair.key.0)
        .map_err(|error| describe_error(&error))
}

/// Describes a certificate error without the file path, because there is no file.
pub(super) fn describe_error(error: &tls::Error) -> String {
    match error {
        tls::Error::Unusable { what, problem, .. } => format!("{what}: {problem}"),
        other => other.to_string(),
    }
}

/// Checks an external certificate against the members' host names, and against the Service's if one is given. Records
/// the result in `external.uncovered_members` and `external.problem`.
fn validate_external(
    external: &mut ExternalCertificates,
    member_hosts: &BTreeMap<i64, String>,
    service_host: Option<String>,
) {
    if external.problem.is_some() {
        return;
    }

    if let Some(certificate) = external.certificate() {
        external.uncovered_members = member_hosts
            .iter()
            .filter(|(_, host)| !certificate.is_for(host))
            .map(|(number, _)| *number)
            .collect();
        let covers_no_member =
            !member_hosts.is_empty() && external.uncovered_members.len() == member_hosts.len();
        if covers_no_member
            || service_host
                .as_ref()
                .is_some_and(|host| !certificate.is_for(host))
        {
            // Report all missing names at once, so that a user need not add them one by one.
            let missing: Vec<&str> = member_hosts
                .values()
                .chain(&service_host)
                .filter(|host| !certificate.is_for(host))
                .map(String::as_str)
                .collect();
            let message = format!(
                "the certificate in the Secret {} is not valid for {}",
                external.secret,
                missing.join(", ")
            );
            external.problem = Some((Reason::SANMismatch, message));
            return;
        }
    }

    // Verify the chain and the key for each host that the certificate names, then the operator's client certificate.
    let Pair { certificates, key } = &external.presented;
    let first_error = member_hosts
        .iter()
        .filter(|(number, _)| !external.uncovered_members.contains(number))
        .map(|(_, host)| host)
        .chain(&service_host)
        .find_map(|host| tls::check(&external.trusted, certificates, &key.0, host).err());
    if let Some(error) = first_error {
        let problem = describe_error(&error);
        let message = format!("the Secret {} is not usable: {problem}", external.secret);
        external.problem = Some((Reason::CertificateUnusable, message));
    } else if let Err(error) =
        check_operator_certificate(&external.operator_client, &external.trusted)
    {
        let message = format!("members would reject the operator's client certificate: {error}");
        external.problem = Some((Reason::CertificateUnusable, message));
    }
}

/// Reads the Secrets that the spec names, and validates them for the current members and the next ones.
pub(crate) async fn read_external_certificates(
    client: &Client,
    observed: &mut Observed,
) -> Result<(), Error> {
    if !observed.names.tls_mode().has_certificates() {
        return Ok(());
    }

    let mut member_numbers: Vec<i64> = observed.members.keys().copied().collect();
    let replicas = usize::try_from(observed.spec.replicas).unwrap_or_default();
    // Also check the members that a scale-out adds next. At most two of them join at a time.
    let next_numbers = observed.status.next_member..observed.status.next_member.saturating_add(2);
    let missing_count = replicas.saturating_sub(member_numbers.len());
    member_numbers.extend(next_numbers.take(missing_count));
    let hosts: BTreeMap<i64, String> = member_numbers
        .iter()
        .map(|number| (*number, observed.names.host(*number)))
        .collect();

    let service = observed.names.service_host();
    for side in Side::ALL {
        if let Some(mut external) =
            read_external(client, &observed.names, &observed.spec.tls, side).await?
        {
            validate_external(
                &mut external,
                &hosts,
                (side == Side::Client).then(|| service.clone()),
            );
            // Members must not present the certificate before clients have had time to load the CA bundle for it.
            let client_secret = observed
                .pki
                .client_secret
                .as_ref()
                .filter(|_| side == Side::Client);
            external.awaits_client_reload = client_secret.is_some_and(|client_secret| {
                !client_secret.has_been_loaded(&external.trusted, observed.now)
            });
            observed.pki.external.insert(side, external);
        }
    }

    // Discard the saved copy of the operator's client certificate if the members no longer trust it.
    if let (Some(saved), Some(ca_bundles)) =
        (&mut observed.pki.operator_client, &observed.pki.ca_bundles)
    {
        let pair = saved.pair.take();
        saved.pair =
            pair.filter(|pair| check_operator_certificate(pair, &ca_bundles.client).is_ok());
    }
    Ok(())
}

/// Reads the Secrets that `spec.tls` names for one side. Returns `None` if that side has no external certificates.
async fn read_external(
    client: &Client,
    names: &Names,
    tls: &Tls,
    side: Side,
) -> Result<Option<ExternalCertificates>, Error> {
    let client_secrets = tls.client.secrets();
    let [presented, trusted, operator_client] = match (side, &client_secrets, &tls.peer.secret_ref)
    {
        (Side::Client, Some(secrets), _) => [
            &secrets.server,
            &secrets.trusted_ca,
            &secrets.operator_client,
        ],
        // On the peer side, one Secret fills all three roles, because a peer certificate is also a client certificate.
        (Side::Peer, _, Some(secret)) => [&secret.name, &secret.name, &secret.name],
        _ => return Ok(None),
    };

    let api: Api<Secret> = Api::namespaced(client.clone(), &names.namespace);
    let mut problem = None;
    let mut files = Vec::new();
    for (name, required_files) in [
        (presented, PAIR_FILES),
        (trusted, BUNDLE_FILES),
        (operator_client, PAIR_FILES),
    ] {
        let secret = read("read a Secret of certificates", api.get_opt(name)).await?;
        let data = secret.and_then(|secret| secret.data).unwrap_or_default();
        if let Some(file) = required_files
            .iter()
            .find(|file| !data.contains_key(**file))
        {
            let message = format!("the Secret {name}, which spec.tls names, has no {file}");
            problem.get_or_insert((Reason::SecretMissing, message));
        }
        files.push(data);
    }

    // `files` has the data of the three Secrets, in the order of the loop above.
    Ok(Some(ExternalCertificates {
        secret: presented.clone(),
        presented: parse_pair(&files[0]),
        trusted: text(&files[1], "ca.crt"),
        operator_client: parse_pair(&files[2]),
        awaits_client_reload: false,
        uncovered_members: BTreeSet::new(),
        problem,
    }))
}

/// Fetches the certificates that members use. A member is not queried if its pod's annotation already confirms the
/// expected ones.
pub async fn fetch_presented_certificates<E: Etcd>(
    etcd: &E,
    observed: &Observed,
) -> Vec<(i64, Option<PresentedCertificates>)> {
    let requests = observed
        .callable_members()
        .filter_map(|(number, address, timeout)| {
            let pod = observed.pki.pods.get(&number)?;
            let template = &observed.members.get(&number)?.pod.as_ref()?.template;
            // Skip the member unless both the cluster and its running pod use certificates.
            let tls_modes = [observed.names.tls_mode(), template.tls_mode];
            if !tls_modes.iter().all(|tls_mode| tls_mode.has_certificates()) {
                return None;
            }
            let expected = observed.pki.expected_certificates(number);
            // The pod's annotation records the certificates that it has loaded. If they match, no query is needed.
            let confirmed = expected.filter(|expected| pod.confirmed == Some(expected.to_string()));
            Some(async move {
                let presented = match confirmed {
                    Some(confirmed) => Some(confirmed),
                    None => with_timeout(etcd.fetch_certificates(address, timeout))
                        .await
                        .ok(),
                };
                (number, presented)
            })
        });
    join_all(requests).await
}

/// Fetches the connected clients of each member, while a client CA is being replaced.
pub async fn fetch_connected_clients<E: Etcd>(
    etcd: &E,
    observed: &Observed,
) -> BTreeMap<i64, Option<Vec<contract::clients::Client>>> {
    if observed.pki.retiring_client_cas().is_empty() {
        return BTreeMap::new();
    }
    let requests = observed
        .callable_members()
        .map(|(number, address, timeout)| async move {
            let clients = with_timeout(etcd.fetch_clients(address, timeout)).await;
            (number, clients.ok())
        });
    join_all(requests).await.into_iter().collect()
}
