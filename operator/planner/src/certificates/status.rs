//! `status.tls` and the condition TLSReady.

use std::{collections::BTreeMap, time::Duration};

use crds::status::{AuthorityStatus, Rotation, TlsStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    certificates::{
        loaded::{are_certificates_reissued, member_awaiting_reload},
        outdated_clients::{describe_outdated_clients, outdated_clients_status},
        rotation::{WaitForClients, ongoing_wait_for_clients},
        tls::{current_stage, stale_confirmation, tls_change_progress},
        trust::{has_operator_issued_secrets, signer, trusts_former_ca},
    },
    facts::{
        Facts,
        members::is_hibernated,
        proof::{Finding, Proof},
    },
    message::{ConditionReason, Reason, remedy::Remedy, stall::Stall},
    names::{CLIENTS_TRUST, Side},
    pki::Certificate,
    time::saturating_add,
};

/// Computes `status.tls`.
pub(crate) fn tls_status(facts: &Facts<'_>) -> TlsStatus {
    let observed = facts.observed;
    let enabled = observed.names.uses_tls;
    let change = current_stage(facts);
    // This field holds a value of the clients-moved annotation that is too old to count.
    let clients_said = stale_confirmation(facts);
    if !observed.names.tls_mode().has_certificates() {
        return TlsStatus {
            enabled,
            change,
            clients_said,
            ..TlsStatus::default()
        };
    }
    let certificates = expiry_by_secret(facts);
    TlsStatus {
        enabled,
        change,
        clients_said,
        client_secret: observed
            .pki
            .client_secret
            .as_ref()
            .map(|_| observed.names.client_secret()),
        client_ca: authority_status(facts, Side::Client),
        peer_ca: authority_status(facts, Side::Peer),
        not_after: certificates.values().min_by_key(|time| time.0).cloned(),
        certificates,
    }
}

fn expiry_by_secret(facts: &Facts<'_>) -> BTreeMap<String, Time> {
    let (pki, names) = (&facts.observed.pki, &facts.observed.names);
    let members = pki.members.iter().map(|(number, certificates)| {
        let leaves = Side::ALL
            .into_iter()
            .filter_map(|side| certificates.for_side(side));
        (
            names.certificates(*number),
            leaves.map(|leaf| leaf.until).min(),
        )
    });
    let clients = pki
        .client_secret
        .as_ref()
        .and_then(|secret| Some(secret.certificate.as_ref()?.until));
    let archiver = pki
        .archiver
        .as_ref()
        .and_then(|(_, pair)| Some(Certificate::read(&pair.certificates).first()?.until));
    members
        .chain([
            (names.client_secret(), clients),
            (names.archiver_secret(), archiver),
        ])
        .filter_map(|(secret, until)| Some((secret, Time(until?))))
        .collect()
}

/// The status of the client CA or the peer CA, with the phase of its rotation.
fn authority_status(facts: &Facts<'_>, side: Side) -> Option<AuthorityStatus> {
    let outdated_clients = match side {
        Side::Client => outdated_clients_status(facts),
        Side::Peer => None,
    };
    if let Some(external) = facts.observed.pki.external.get(&side) {
        let external_ca = Certificate::read(&external.trusted).into_iter().next()?;
        return Some(AuthorityStatus {
            not_after: Time(external_ca.until),
            name: external_ca.name,
            rotation: if !has_operator_issued_secrets(facts, side)
                && !trusts_former_ca(facts, side, external)
            {
                None
            } else if external.awaits_client_reload {
                Some(Rotation::Announcing)
            } else if are_certificates_reissued(facts, side) {
                Some(Rotation::Retiring)
            } else {
                Some(Rotation::Reissuing)
            },
            next: None,
            waits_for_clients_until: None,
            outdated_clients,
        });
    }
    let authority = facts.observed.pki.authority(side)?;
    let next = authority.next.as_ref().map(|issuer| &issuer.certificate);
    // If the signing CA's key is lost, the next CA is shown in its place, and is then not repeated as `next`.
    let certificate = signer(authority).or(next)?;
    let wait = ongoing_wait_for_clients(facts).filter(|_| side == Side::Client);
    Some(AuthorityStatus {
        name: certificate.name.clone(),
        not_after: Time(certificate.until),
        next: next
            .filter(|next| *next != certificate)
            .map(|next| next.name.clone()),
        waits_for_clients_until: wait.map(|wait| Time(wait.until)),
        outdated_clients,
        rotation: if next.is_some() {
            Some(Rotation::Announcing)
        } else if authority.old.is_empty() {
            None
        } else if are_certificates_reissued(facts, side) {
            Some(Rotation::Retiring)
        } else {
            Some(Rotation::Reissuing)
        },
    })
}

/// Reports members whose host names an external certificate does not cover.
fn uncovered_members_problem(facts: &Facts<'_>) -> Option<ConditionReason> {
    let external = facts
        .observed
        .pki
        .external
        .values()
        .find(|external| !external.uncovered_members.is_empty())?;
    let hosts = external
        .uncovered_members
        .iter()
        .map(|number| facts.observed.names.host(*number));
    let message = format!(
        "the certificate in the Secret {} is not valid for {}. These members keep their current certificate, and new \
         ones are not added. The other members get the new certificate",
        external.secret,
        hosts.collect::<Vec<String>>().join(", ")
    );
    Some(ConditionReason::new(Reason::SANMismatch, message))
}

/// Reports names in `extraSANs` that the external certificate does not cover. Members still use it, because other
/// clients connect by the names that it has.
fn uncovered_sans_problem(facts: &Facts<'_>) -> Option<ConditionReason> {
    let external = facts.observed.pki.external.get(&Side::Client)?;
    let certificate = external.certificate()?;
    let extra_sans = facts.observed.spec.tls.client.extra_sans.iter();
    let missing: Vec<&str> = extra_sans
        .filter(|host| !certificate.is_for(host))
        .map(String::as_str)
        .collect();
    let message = format!(
        "the certificate in the Secret {} is not valid for {}, which spec.tls.client.extraSANs lists. Members use it, \
         but clients that connect by these names refuse it",
        external.secret,
        missing.join(", ")
    );
    (!missing.is_empty()).then(|| ConditionReason::new(Reason::SANMismatch, message))
}

/// Secrets may be unusable for a moment, while one after the other is renewed.
const RENEWAL_TIMEOUT: Duration = Duration::from_mins(5);

/// Reports certificates of the user that stay unusable.
pub(crate) fn unusable_certificates(facts: &Facts<'_>) -> Option<Stall> {
    let observed = facts.observed;
    let (reason, cause) = observed
        .pki
        .external
        .values()
        .find_map(|external| external.problem.as_ref())?;
    let stored = observed
        .status
        .condition(crds::status::condition::TLS_READY)?;
    let has_lasted = saturating_add(stored.last_transition_time.0, RENEWAL_TIMEOUT) < observed.now;
    (stored.status == "False" && has_lasted).then(|| {
        let cause = format!("the certificates that spec.tls names cannot be used: {cause}");
        Stall::new(*reason, cause, Remedy::correct("spec.tls or those Secrets"))
    })
}

/// The condition TLSReady: whether certificates are valid and in use.
pub(crate) fn certificates_condition(facts: &Facts<'_>) -> Finding {
    let observed = facts.observed;
    if !observed.names.tls_mode().has_certificates() {
        let message = "TLS is disabled, by spec.tls.enabled or since the cluster was created";
        return match tls_change_progress(facts) {
            Some(cause) => cause.into(),
            None => Finding::proved(
                facts,
                Proof::of_objects(facts),
                Reason::TLSDisabled,
                message,
            ),
        };
    }

    let problem = observed
        .pki
        .external
        .values()
        .find_map(|external| external.problem.as_ref());
    if let Some((reason, message)) = problem {
        let message = format!(
            "the certificates that spec.tls names cannot be used: {message}. Members keep their current certificates, \
             and no member is added"
        );
        return Finding::refuted(*reason, message);
    }
    if let Some(cause) = uncovered_members_problem(facts).or_else(|| uncovered_sans_problem(facts))
    {
        return cause.into();
    }

    let is_operator_managed = |side: &Side| !observed.pki.external.contains_key(side);
    let side_without_ca_key = Side::ALL
        .into_iter()
        .filter(is_operator_managed)
        .find(|side| {
            let authority = observed.pki.authority(*side);
            authority.is_some_and(|authority| authority.current.is_none())
        });
    if let Some(side) = side_without_ca_key {
        let message = format!(
            "the {0} CA has no key: its Secret {1} was deleted or changed, or the certificates were provided by you \
             before. A new CA replaces it once all members trust the new one. Clients with copies of ca.crt need the \
             new file",
            side.name(),
            observed.names.authority(side)
        );
        return Finding::refuted(Reason::CAKeyLost, message);
    }

    if let Some(number) = member_awaiting_reload(facts) {
        let member = observed.names.member(number);
        let message = format!("waiting until member {member} uses its new certificates");
        return Finding::refuted(Reason::MembersReload, message);
    }
    if let Some(cause) = tls_change_progress(facts) {
        return cause.into();
    }

    // Members that answer the operator have shown a valid certificate. In hibernation none is in use.
    let proof = if is_hibernated(facts) {
        Some(Proof::of_objects(facts))
    } else {
        Proof::of_answers(facts)
    };
    let rotating_side = Side::ALL.into_iter().find(|side| {
        let status = authority_status(facts, *side);
        status.is_some_and(|status| status.rotation.is_some())
    });
    match rotating_side {
        Some(side) => {
            let message = match ongoing_wait_for_clients(facts) {
                Some(WaitForClients { ca, until }) => format!(
                    "the client CA is being replaced. Many clients read ca.crt only when they start, so members use \
                     certificates of the old CA until {until}. Restart these clients before that time. When all \
                     clients have the new ca.crt, you can end the wait: annotate the cluster with \
                     {CLIENTS_TRUST}=\"{ca}\""
                ),
                None => format!(
                    "the {} CA is being replaced; status.tls shows the progress",
                    side.name()
                ),
            };
            let message = message + &describe_outdated_clients(facts);
            Finding::proved(facts, proof, Reason::CARotation, message)
        }
        None => {
            let message = "all members use their current certificates";
            Finding::proved(facts, proof, Reason::CertificatesInUse, message)
        }
    }
}
