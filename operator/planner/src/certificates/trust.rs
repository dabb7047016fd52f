//! Creates the CAs, and publishes the bundle of those that members trust.

use std::time::Duration;

use crds::duration;
use jiff::Timestamp;

use crate::{
    certificates::{issue::is_operator_certificate_saved, loaded::are_certificates_reissued},
    facts::Facts,
    names::{Side, TlsMode},
    pki::{Authority, CaBundles, Certificate, ExternalCertificates},
    step::certificates::CertificateStep,
    time::saturating_add,
};

pub(crate) fn write_signing_bundle(facts: &Facts<'_>) -> Option<CertificateStep> {
    let authority = facts
        .observed
        .pki
        .client
        .as_ref()
        .filter(|authority| authority.lacks_signing_bundle)?;
    Some(CertificateStep::WriteSigningBundle(
        authority.preconditions.clone(),
        authority.signing_bundle()?,
    ))
}

/// Creates the client CA and the peer CA. A CA that replaces a lost or external one signs nothing until all members
/// trust it.
pub(crate) fn create_ca(facts: &Facts<'_>) -> Option<CertificateStep> {
    let pki = &facts.observed.pki;
    let mut operator_managed_sides = Side::ALL
        .into_iter()
        .filter(|side| !pki.external.contains_key(side));
    let side = operator_managed_sides.find(|side| {
        let authority = pki.authority(*side);
        authority.is_none_or(|authority| {
            let can_sign = authority.current.is_some() || authority.next.is_some();
            !can_sign || has_external_issuers(facts, *side, authority)
        })
    })?;
    let trusted_cas = pki.known_authorities(side);
    let stateful_sets = facts
        .observed
        .members
        .values()
        .filter_map(|member| member.stateful_set.as_ref());
    let mut tls_modes = stateful_sets.map(|set| set.template.tls_mode);
    let has_tls_members = tls_modes.any(TlsMode::has_certificates);
    Some(CertificateStep::CreateCa {
        side,
        replaces: pki
            .authority(side)
            .map(|authority| authority.preconditions.clone()),
        // Only the cluster's very first CA signs at once: no member has to learn to trust it.
        first: trusted_cas.is_empty() && pki.members.is_empty() && !has_tls_members,
        trusted_cas,
    })
}

/// Whether members have external certificates whose CAs are in the bundle but not in the operator's CA Secret. This
/// happens when a switch to external certificates is reverted. Those CAs stay trusted until all members have other
/// certificates.
fn has_external_issuers(facts: &Facts<'_>, side: Side, authority: &Authority) -> bool {
    let pki = &facts.observed.pki;
    let published = pki
        .ca_bundles
        .as_ref()
        .map(|bundles| bundles.for_side(side));
    let mut external_cas = Certificate::read(published.unwrap_or_default());
    external_cas.retain(|certificate| !authority.trusted_cas().contains(&certificate));
    pki.members
        .values()
        .filter_map(|certificates| certificates.issuers.get(&side))
        .flatten()
        .any(|issuer| external_cas.contains(issuer))
}

/// Publishes the CA bundle that members trust. For the operator's own CAs, the steps of a rotation determine its
/// content.
///
/// With external certificates, a CA stays in the bundle while a member may present one of its certificates, and during
/// the clients' grace period. The bundle does not change while the external certificates are unusable: members then
/// keep their old certificates, so they must keep trusting the old CAs.
pub(crate) fn publish_bundle(facts: &Facts<'_>) -> Option<CertificateStep> {
    let pki = &facts.observed.pki;
    let bundle_for = |side: Side| {
        let desired = pki.bundle(side)?;
        let bundles = pki.ca_bundles.as_ref();
        let published = bundles
            .map(|bundles| bundles.for_side(side))
            .unwrap_or_default();
        let external = pki.external.get(&side);
        if external.is_some_and(|external| external.problem.is_some()) {
            // The external certificates are unusable: keep the published bundle or, if it is empty, use the known CAs.
            let known_cas = pki.known_authorities(side);
            return Some(if Certificate::read(published).is_empty() {
                known_cas.iter().map(Certificate::pem).collect()
            } else {
                published.to_owned()
            });
        }
        let client_bundle_changed_at = bundles.and_then(|bundles| bundles.since);
        let has_grace_passed =
            client_bundle_changed_at.is_none_or(|since| is_grace_over(facts, side, since));
        let can_drop_old_cas = has_grace_passed
            && !has_operator_issued_secrets(facts, side)
            && is_operator_certificate_saved(facts, side);
        let is_switch_complete = || can_drop_old_cas && are_certificates_reissued(facts, side);
        if external.is_none() || is_switch_complete() {
            return Some(desired);
        }
        // The switch to the external CAs is in progress, so the former CAs stay in the bundle.
        let desired_cas = Certificate::read(&desired);
        let mut former_cas = Certificate::read(published);
        former_cas.retain(|certificate| !desired_cas.contains(certificate));
        let all_cas = former_cas.iter().chain(&desired_cas);
        Some(all_cas.map(Certificate::pem).collect::<String>())
    };

    let published_bundles = pki.ca_bundles.clone().unwrap_or_default();
    let client = bundle_for(Side::Client)?;
    let desired = CaBundles {
        since: if client == published_bundles.client {
            published_bundles.since
        } else {
            Some(facts.observed.now)
        },
        client,
        peer: bundle_for(Side::Peer)?,
        preconditions: published_bundles.preconditions,
    };
    (pki.ca_bundles.as_ref() != Some(&desired)).then(|| CertificateStep::WriteCaBundles {
        replaces: pki
            .ca_bundles
            .as_ref()
            .map(|bundles| bundles.preconditions.clone()),
        trust: desired,
    })
}

/// The certificate of the CA that currently signs, unless its key is lost.
pub(crate) fn signer(authority: &Authority) -> Option<&Certificate> {
    authority.current.as_ref().map(|issuer| &issuer.certificate)
}

/// How long clients get to replace their copies of a CA certificate, or of a certificate that it signed. Peers need no
/// grace period.
pub(crate) fn grace_period(facts: &Facts<'_>, side: Side) -> Duration {
    match side {
        Side::Client => {
            duration::parse(&facts.observed.spec.tls.client.bundle_grace).unwrap_or_default()
        }
        Side::Peer => Duration::ZERO,
    }
}

/// Whether the grace period is over for a CA that was replaced at `since`.
pub(crate) fn is_grace_over(facts: &Facts<'_>, side: Side, since: Timestamp) -> bool {
    saturating_add(since, grace_period(facts, side)) <= facts.observed.now
}

/// Whether a Secret of the operator's own PKI is left after a switch to external certificates. The former CA must stay
/// trusted meanwhile, because clients and the operator may still present its certificates.
pub(crate) fn has_operator_issued_secrets(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.observed.pki;
    let has_client_secret = side == Side::Client && pki.client_secret.is_some();
    has_client_secret || pki.authority(side).is_some()
}

/// Whether the CA bundle still has a CA that the external bundle no longer has.
pub(crate) fn trusts_former_ca(
    facts: &Facts<'_>,
    side: Side,
    external: &ExternalCertificates,
) -> bool {
    let bundles = facts.observed.pki.ca_bundles.as_ref();
    let published = bundles.map(|bundles| bundles.for_side(side));
    let published_cas = Certificate::read(published.unwrap_or_default());
    let external_cas = Certificate::read(&external.trusted);
    published_cas.iter().any(|ca| !external_cas.contains(ca))
}
