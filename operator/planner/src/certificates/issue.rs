//! Issues and renews the certificates of members, clients and the archiver.

use std::cmp::Reverse;

use crate::{
    certificates::{
        cleanup::delete_unused,
        loaded::{
            are_certificates_reissued, holds_for_all_members, is_bundle_loaded,
            member_awaiting_reload, track_reload, trusts_bundle,
        },
        rotation::{is_kept_for_old_clients, rotate},
        trust::{create_ca, publish_bundle, signer, write_signing_bundle},
    },
    facts::{
        Facts,
        ownership::moved_from,
        sites::{is_standby, is_whole_standby},
    },
    message::Reason,
    names::Side,
    observed::member::ObservedMember,
    pki::{Certificate, MemberCertificates, subject_alt_names},
    step::{Step, certificates::CertificateStep, deferred::is_deferred, verdict::Verdict},
};

/// Returns the step that one aspect of the certificates needs, if any.
type StepPlanner = fn(&Facts<'_>) -> Option<CertificateStep>;

/// The next step for certificates.
fn next_certificate_step(facts: &Facts<'_>) -> Option<CertificateStep> {
    first_not_deferred(facts, due_steps(facts))
}

/// All steps that are due for certificates, including deferred ones. Prerequisites come first.
pub(crate) fn due_steps(facts: &Facts<'_>) -> impl Iterator<Item = CertificateStep> {
    let planners: &[StepPlanner] = if facts.observed.names.tls_mode().has_certificates() {
        &[
            create_ca,
            publish_bundle,
            write_signing_bundle,
            issue_certificates,
            track_reload,
            write_client_secret,
            save_operator_certificate,
            certify_archiver,
            |facts| rotate(facts, Side::Client),
            |facts| rotate(facts, Side::Peer),
            delete_unused,
        ]
    } else {
        &[certify_archiver, delete_unused]
    };
    planners.iter().filter_map(|plan_step| plan_step(facts))
}

/// The first of these steps that is not deferred. A deferred change of a CA or the CA bundle blocks all later steps,
/// because trust must come before certificates.
fn first_not_deferred(
    facts: &Facts<'_>,
    steps: impl Iterator<Item = CertificateStep>,
) -> Option<CertificateStep> {
    for step in steps {
        match step {
            _ if !is_deferred(facts, &step.key()) => return Some(step),
            CertificateStep::CreateCa { .. } | CertificateStep::WriteCaBundles { .. } => {
                return None;
            }
            _ => {}
        }
    }
    None
}

/// The next renewal or update of the CA bundle, for a cluster that is otherwise left alone. These steps continue
/// because certificates would expire, and members reload both without a restart.
pub(crate) fn renew_certificates(facts: &Facts<'_>) -> Option<CertificateStep> {
    if !facts.observed.names.tls_mode().has_certificates() {
        return None;
    }
    let planners: [StepPlanner; 6] = [
        publish_bundle,
        issue_certificates,
        track_reload,
        write_client_secret,
        save_operator_certificate,
        certify_archiver,
    ];
    first_not_deferred(
        facts,
        planners.iter().filter_map(|plan_step| plan_step(facts)),
    )
}

/// How urgent a renewal is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// After the other members have loaded their new certificates.
    Soon,
    /// At once, whatever the state of the other members.
    Now,
}

/// Issues a member's certificates before its pod is created, and renews them when due. Unless it is urgent, one member
/// is renewed at a time, so that a bad certificate affects only one.
fn issue_certificates(facts: &Facts<'_>) -> Option<CertificateStep> {
    let (urgency, step) = most_urgent_renewal(facts)?;
    let are_members_up = facts.all_voters_healthy() || is_whole_standby(facts);
    let is_cluster_settled = are_members_up && member_awaiting_reload(facts).is_none();
    if urgency == Urgency::Soon && !is_cluster_settled {
        return None;
    }
    Some(step)
}

/// The step for the member that needs certificates most urgently. A member whose step is deferred does not block the
/// others.
fn most_urgent_renewal(facts: &Facts<'_>) -> Option<(Urgency, CertificateStep)> {
    let pki = &facts.observed.pki;
    let needs_certificates = |member: &ObservedMember| {
        let volume = member.volume.as_ref();
        member.stateful_set.is_some() || volume.is_some_and(|volume| !volume.deleting)
    };
    let members = facts
        .observed
        .members
        .iter()
        .filter(|(_, member)| needs_certificates(member));
    let renewals = members.filter_map(|(number, _)| {
        let certificates = pki.members.get(number);
        let urgency = match certificates {
            Some(certificates) => renewal_urgency(facts, *number, certificates)?,
            None if Side::ALL.iter().all(|side| pki.can_certify(*side, *number)) => Urgency::Now,
            None => return None,
        };
        let step = CertificateStep::IssueMemberCertificates {
            member: *number,
            replaces: certificates.map(|certificates| certificates.preconditions.clone()),
        };
        Some((urgency, step))
    });
    renewals.min_by_key(|(urgency, step)| (is_deferred(facts, &step.key()), Reverse(*urgency)))
}

/// How urgently a member needs new certificates, if it does. If one side (client or peer) cannot be issued, the member
/// keeps that certificate, and the other side is still renewed.
fn renewal_urgency(
    facts: &Facts<'_>,
    number: i64,
    certificates: &MemberCertificates,
) -> Option<Urgency> {
    let observed = facts.observed;
    let can_issue = |side: &Side| observed.pki.can_certify(*side, number);
    // The Secret needs both certificates, so it cannot be written if one is missing and cannot be issued.
    let mut unissuable_sides = Side::ALL.into_iter().filter(|side| !can_issue(side));
    if unissuable_sides.any(|side| certificates.for_side(side).is_none()) {
        return None;
    }

    let domain = &observed.settings.cluster_domain;
    let extra_sans = &observed.spec.tls.client.extra_sans;
    let urgency_of = |side: Side| {
        let Some(certificate) = certificates.for_side(side) else {
            return Some(Urgency::Now);
        };
        let urgency_by_age = || {
            if certificate.urgent_renewal_time() <= observed.now
                || certificate.is_not_yet_valid(observed.now)
            {
                Some(Urgency::Now)
            } else if certificate.renewal_time() <= observed.now {
                Some(Urgency::Soon)
            } else {
                None
            }
        };
        if !can_issue(&side) {
            // No regular source can provide the certificate. If the cluster's former CA still can, renew it when due.
            return observed
                .pki
                .renewing_issuer(side, number)
                .and_then(|_| urgency_by_age());
        }
        if let Some(external) = observed.pki.external.get(&side) {
            // An external certificate is copied to the member whenever it differs from the member's.
            let is_urgent =
                certificate.urgent_renewal_time() <= observed.now && is_bundle_loaded(facts, side);
            let urgency = if is_urgent {
                Urgency::Now
            } else {
                Urgency::Soon
            };
            return (external.certificate().as_ref() != Some(certificate)).then_some(urgency);
        }
        let issuer = signer(observed.pki.authority(side)?)?;
        let has_extra_sans = extra_sans.iter().all(|host| certificate.is_for(host));
        // Keep a certificate of an old CA while clients may not trust the new one, unless it lacks a name.
        if side == Side::Client && has_extra_sans && is_kept_for_old_clients(facts, certificate) {
            return None;
        }
        let is_current = certificate.issuer == issuer.name
            && certificate.hosts
                == subject_alt_names(&observed.names, number, side, domain, extra_sans);
        // With the names of another namespace, no member would become healthy.
        if !is_current && observed.members.get(&number).and_then(moved_from).is_some() {
            return Some(Urgency::Now);
        }
        urgency_by_age().or((!is_current).then_some(Urgency::Soon))
    };
    Side::ALL.into_iter().filter_map(urgency_of).max()
}

/// Writes the client Secret, once the cluster exists. With external certificates the Secret is not created, but an
/// existing one still gets the current CA bundle.
fn write_client_secret(facts: &Facts<'_>) -> Option<CertificateStep> {
    let observed = facts.observed;
    if observed.status.cluster_id.is_none() && !is_standby(facts) {
        return None;
    }
    let is_external = observed.pki.external.contains_key(&Side::Client);
    let signer = observed.pki.client.as_ref().and_then(signer);
    let desired_bundle = observed.pki.trusted_by_clients()?;

    let Some(client_secret) = &observed.pki.client_secret else {
        let signer = signer.filter(|_| !is_external);
        return signer.map(|_| CertificateStep::WriteClientSecret {
            replaces: None,
            signed_by_next_ca: false,
        });
    };

    let certificate = client_secret.certificate.as_ref();
    let next_ca = observed
        .pki
        .client
        .as_ref()
        .and_then(|authority| authority.next.as_ref())
        .map(|next| &next.certificate);
    // During a CA rotation, the next CA signs the clients' certificate as soon as all members trust it. A client that
    // reads its files only at startup then gets the new CA and its new certificate with a single restart. The next CA
    // keeps signing if a member goes down afterwards, because a member rereads its files when it starts.
    let trusted_next_ca = next_ca.filter(|next| {
        let has_switched = certificate.is_some_and(|certificate| certificate.issuer == next.name);
        let is_trusted_by_all =
            || holds_for_all_members(facts, |number| trusts_bundle(facts, Side::Client, number));
        signer.is_some() && !is_external && (has_switched || is_trusted_by_all())
    });
    let needs_renewal = trusted_next_ca.or(signer).is_some_and(|signer| {
        certificate.is_none_or(|certificate| {
            certificate.issuer != signer.name
                || certificate.renewal_time() <= observed.now
                || certificate.is_not_yet_valid(observed.now)
        })
    });

    (needs_renewal || client_secret.trusted != desired_bundle).then(|| {
        CertificateStep::WriteClientSecret {
            replaces: Some(client_secret.preconditions.clone()),
            signed_by_next_ca: trusted_next_ca.is_some(),
        }
    })
}

/// Saves a copy of the operator's external client certificate once members accept it. The operator needs the copy if
/// the user deletes that certificate, or replaces it before members trust the new one.
fn save_operator_certificate(facts: &Facts<'_>) -> Option<CertificateStep> {
    let pki = &facts.observed.pki;
    let external = pki.external.get(&Side::Client)?;
    let is_accepted = external.problem.is_none() && are_certificates_reissued(facts, Side::Client);
    (is_accepted && !is_operator_certificate_saved(facts, Side::Client)).then(|| {
        CertificateStep::SaveOperatorCertificate {
            replaces: pki
                .operator_client
                .as_ref()
                .map(|secret| secret.preconditions.clone()),
        }
    })
}

/// Issues and renews the archiver's client certificate while the cluster has backups and TLS, and deletes it
/// afterwards.
fn certify_archiver(facts: &Facts<'_>) -> Option<CertificateStep> {
    let observed = facts.observed;
    let pki = &facts.observed.pki;
    if observed.spec.backup.is_none() || !observed.names.tls_mode().has_certificates() {
        let (secret, _) = pki.archiver.clone().filter(|_| !observed.spec.paused)?;
        return Some(CertificateStep::DeleteSecret {
            name: observed.names.archiver_secret(),
            secret,
        });
    }
    let archiver_pair = pki.archiver.as_ref().map(|(_, pair)| pair);
    let is_current = match pki.client.as_ref().and_then(signer) {
        Some(signer) => {
            let certificate = archiver_pair
                .and_then(|pair| Certificate::read(&pair.certificates).into_iter().next());
            certificate.is_some_and(|certificate| {
                certificate.issuer == signer.name
                    && observed.now < certificate.renewal_time()
                    && !certificate.is_not_yet_valid(observed.now)
                    && archiver_pair.is_some_and(|pair| certificate.has_key(&pair.key.0))
            })
        }
        // If the operator manages no client CA, the archiver uses a copy of the operator's external certificate.
        None => archiver_pair == Some(pki.operator_client.as_ref()?.pair.as_ref()?),
    };
    (!is_current).then_some(CertificateStep::CertifyArchiver)
}

/// Whether the saved copy of the operator's external client certificate is up to date.
pub(crate) fn is_operator_certificate_saved(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.observed.pki;
    let external = pki.external.get(&side).filter(|_| side == Side::Client);
    let saved_pair = pki
        .operator_client
        .as_ref()
        .and_then(|secret| secret.pair.as_ref());
    external.is_none_or(|external| saved_pair == Some(&external.operator_client))
}

pub(crate) fn maintain_certificates(facts: &Facts<'_>) -> Option<Verdict> {
    let step = Step::Certificates(next_certificate_step(facts)?);
    let message = "updating certificates";
    Some(Verdict::working(step, Reason::Certifying, message))
}
