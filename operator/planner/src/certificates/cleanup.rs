//! Deletes the Secrets and the CA bundle that nothing uses any more.

use crate::{
    certificates::{loaded::are_certificates_reissued, tls::tls_modes, trust::is_grace_over},
    facts::Facts,
    names::{Side, TlsMode},
    step::certificates::CertificateStep,
};

/// Deletes Secrets, and the CA bundle, that are no longer used.
pub(crate) fn delete_unused(facts: &Facts<'_>) -> Option<CertificateStep> {
    if facts.observed.names.tls_mode().has_certificates() {
        delete_superseded(facts)
    } else {
        delete_all(facts)
    }
}

/// Deletes the Secrets of members that have no other objects left, and Secrets that were superseded. The client Secret
/// is kept for the grace period.
fn delete_superseded(facts: &Facts<'_>) -> Option<CertificateStep> {
    let names = &facts.observed.names;
    let pki = &facts.observed.pki;
    let secrets_of_removed_members = pki
        .members
        .iter()
        .filter(|(number, _)| {
            let member = facts.observed.members.get(number);
            let has_pod = member.is_some_and(|member| member.pod.is_some());
            !has_pod && !facts.has_objects(**number) && facts.member_list_entry(**number).is_none()
        })
        .map(|(number, certificates)| (names.certificates(*number), &certificates.preconditions));

    let replaced_by_external = pki
        .external
        .keys()
        .filter(|side| are_certificates_reissued(facts, **side))
        .flat_map(|side| {
            let authority = pki.authority(*side);
            let client_secret = pki.client_secret.as_ref().filter(|client_secret| {
                let since = client_secret.since.filter(|_| *side == Side::Client);
                since.is_some_and(|since| is_grace_over(facts, *side, since))
            });
            let authority = authority.map(|secret| (names.authority(*side), &secret.preconditions));
            let client_secret =
                client_secret.map(|secret| (names.client_secret(), &secret.preconditions));
            authority.into_iter().chain(client_secret)
        });

    let unused_operator_secret = pki
        .operator_client
        .as_ref()
        .filter(|_| !pki.external.contains_key(&Side::Client))
        .map(|secret| (names.operator_secret(), &secret.preconditions));
    let (name, secret) = secrets_of_removed_members
        .chain(replaced_by_external)
        .chain(unused_operator_secret)
        .next()?;
    Some(CertificateStep::DeleteSecret {
        name,
        secret: secret.clone(),
    })
}

/// Deletes the Secrets and the CA bundle after TLS is disabled.
fn delete_all(facts: &Facts<'_>) -> Option<CertificateStep> {
    let names = &facts.observed.names;
    let pki = &facts.observed.pki;
    let mut members = facts.observed.members.values();
    if members.any(|member| tls_modes(member).any(TlsMode::has_certificates)) {
        return None;
    }

    let authorities = Side::ALL.into_iter().filter_map(|side| {
        let authority = pki.authority(side)?;
        Some((names.authority(side), &authority.preconditions))
    });
    let client_secret = pki
        .client_secret
        .iter()
        .map(|secret| (names.client_secret(), &secret.preconditions));
    let member_secrets = pki
        .members
        .iter()
        .map(|(number, secret)| (names.certificates(*number), &secret.preconditions));
    let operator_secret = pki
        .operator_client
        .iter()
        .map(|secret| (names.operator_secret(), &secret.preconditions));
    let mut secrets = authorities
        .chain(client_secret)
        .chain(operator_secret)
        .chain(member_secrets);
    if let Some((name, secret)) = secrets.next() {
        let secret = secret.clone();
        return Some(CertificateStep::DeleteSecret { name, secret });
    }
    pki.ca_bundles
        .as_ref()
        .map(|bundles| CertificateStep::DeleteCaBundles(bundles.preconditions.clone()))
}
