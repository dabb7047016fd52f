//! Certificates: creating CAs, publishing the CA bundle, and issuing and renewing certificates.
//!
//! All members must trust a certificate before one presents it. So a new CA is first added to the bundle, and signs
//! only when every member was seen to trust it. The old CA is dropped when none of its certificates is in use
//! (`rotation.rs`). The state of a rotation is stored in the CAs' Secrets.
//!
//! External certificates are those that the user provides in `spec.tls` (`Pki::external`).

mod rotation;
pub(super) mod status;

use std::{cmp::Reverse, time::Duration};

use crds::duration;
use jiff::Timestamp;

use crate::{
    names::{Names, Side, TlsMode},
    observed::member::ObservedMember,
    pki::{
        Authority, CaBundles, Certificate, ExternalCertificates, MemberCertificates,
        PresentedCertificates, step::Step, subject_alt_names,
    },
    time::saturating_add,
};

use super::{
    Facts,
    deferred::is_deferred,
    site::{is_standby, is_whole_standby},
};

use self::rotation::{is_kept_for_old_clients, rotate};

/// The maximum number of old CAs that are trusted beside the signing one. At this number a further rotation waits.
const MAX_OLD_CAS: usize = 3;

/// Returns the step that one aspect of the certificates needs, if any.
type StepPlanner = fn(&Facts<'_>) -> Option<Step>;

/// The next step for certificates.
pub(super) fn next_certificate_step(facts: &Facts<'_>) -> Option<Step> {
    first_not_deferred(facts, due_steps(facts))
}

/// All steps that are due for certificates, including deferred ones. Prerequisites come first.
pub(super) fn due_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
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

fn write_signing_bundle(facts: &Facts<'_>) -> Option<Step> {
    let authority = facts
        .observed
        .pki
        .client
        .as_ref()
        .filter(|authority| authority.lacks_signing_bundle)?;
    Some(Step::WriteSigningBundle(
        authority.preconditions.clone(),
        authority.signing_bundle()?,
    ))
}

/// The first of these steps that is not deferred. A deferred change of a CA or the CA bundle blocks all later steps,
/// because trust must come before certificates.
fn first_not_deferred(facts: &Facts<'_>, steps: impl Iterator<Item = Step>) -> Option<Step> {
    for step in steps {
        match step {
            _ if !is_deferred(facts, &step.key()) => return Some(step),
            Step::CreateCa { .. } | Step::WriteCaBundles { .. } => return None,
            _ => {}
        }
    }
    None
}

/// Deletes Secrets, and the CA bundle, that are no longer used.
pub(super) fn delete_unused(facts: &Facts<'_>) -> Option<Step> {
    if facts.observed.names.tls_mode().has_certificates() {
        delete_superseded(facts)
    } else {
        delete_all(facts)
    }
}

/// The next renewal or update of the CA bundle, for a cluster that is otherwise left alone. These steps continue
/// because certificates would expire, and members reload both without a restart.
pub(super) fn renew_certificates(facts: &Facts<'_>) -> Option<Step> {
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

/// Creates the client CA and the peer CA. A CA that replaces a lost or external one signs nothing until all members
/// trust it.
fn create_ca(facts: &Facts<'_>) -> Option<Step> {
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
    let mut tls_modes =
        stateful_sets.map(|set| set.template.effective_tls_mode(&facts.observed.names));
    let has_tls_members = tls_modes.any(TlsMode::has_certificates);
    Some(Step::CreateCa {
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
fn publish_bundle(facts: &Facts<'_>) -> Option<Step> {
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
    (pki.ca_bundles.as_ref() != Some(&desired)).then(|| Step::WriteCaBundles {
        replaces: pki
            .ca_bundles
            .as_ref()
            .map(|bundles| bundles.preconditions.clone()),
        trust: desired,
    })
}

/// How urgent a renewal is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// After the other members have loaded their new certificates.
    Soon,
    /// At once, whatever the state of the other members.
    Now,
}

/// Issues a member's certificates before its pod is created, and renews them when due. Unless it is urgent, one member
/// is renewed at a time, so that a bad certificate affects only one.
fn issue_certificates(facts: &Facts<'_>) -> Option<Step> {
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
fn most_urgent_renewal(facts: &Facts<'_>) -> Option<(Urgency, Step)> {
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
        let step = Step::IssueMemberCertificates {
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
        if !is_current
            && observed
                .members
                .get(&number)
                .and_then(super::moved::moved_from)
                .is_some()
        {
            return Some(Urgency::Now);
        }
        urgency_by_age().or((!is_current).then_some(Urgency::Soon))
    };
    Side::ALL.into_iter().filter_map(urgency_of).max()
}

/// Whether every responding member reports the current CA bundle. Members that do not respond are not waited for.
fn is_bundle_loaded(facts: &Facts<'_>, side: Side) -> bool {
    let bundles = facts.observed.pki.ca_bundles.as_ref();
    let current_hash = bundles.map(|bundles| bundles.sha256(side));
    members_with_running_pod(facts).all(|number| {
        let reported_hash =
            loaded_files(facts, number).map(|presented| &presented.for_side(side).bundle);
        reported_hash.is_none_or(|reported_hash| Some(reported_hash) == current_hash.as_ref())
    })
}

/// The certificate of the CA that currently signs, unless its key is lost.
fn signer(authority: &Authority) -> Option<&Certificate> {
    authority.current.as_ref().map(|issuer| &issuer.certificate)
}

/// Members whose pod runs and is not terminating.
fn members_with_running_pod(facts: &Facts<'_>) -> impl Iterator<Item = i64> {
    let members = facts.observed.members.iter();
    let running = members.filter(|(_, member)| {
        member
            .pod
            .as_ref()
            .is_some_and(|pod| pod.running && !pod.deleting)
    });
    running.map(|(number, _)| *number)
}

/// The certificates and CA bundles that a member's server was seen to use.
fn loaded_files<'a>(facts: &'a Facts<'_>, number: i64) -> Option<&'a PresentedCertificates> {
    facts.observed.pki.pods.get(&number)?.presented.as_ref()
}

/// A member that has not loaded its current certificates or CA bundle yet.
fn member_awaiting_reload(facts: &Facts<'_>) -> Option<i64> {
    let is_outdated = |number: &i64| {
        let presented = loaded_files(facts, *number);
        presented.is_some()
            && presented != facts.observed.pki.expected_certificates(*number).as_ref()
    };
    members_with_running_pod(facts).find(is_outdated)
}

/// Annotates a pod when its certificates change, so that the kubelet refreshes the mounted files at once. Annotates it
/// again when the server has loaded them.
fn track_reload(facts: &Facts<'_>) -> Option<Step> {
    members_with_running_pod(facts).find_map(|member| {
        let pki = &facts.observed.pki;
        let pod = pki.pods.get(&member)?;
        let expected = pki.expected_certificates(member)?;
        let is_loaded = pod.presented.as_ref()? == &expected;
        let presented = expected.to_string();
        let uid = facts
            .observed
            .members
            .get(&member)?
            .pod
            .as_ref()?
            .preconditions
            .uid
            .clone();

        if is_loaded {
            (pod.confirmed.as_ref() != Some(&presented)).then_some(Step::RecordLoadedCertificates {
                member,
                pod: uid,
                presented,
            })
        } else {
            (pod.announced.as_ref() != Some(&presented)).then_some(Step::AnnounceCertificates {
                member,
                pod: uid,
                presented,
            })
        }
    })
}

/// Writes the client Secret, once the cluster exists. With external certificates the Secret is not created, but an
/// existing one still gets the current CA bundle.
fn write_client_secret(facts: &Facts<'_>) -> Option<Step> {
    let observed = facts.observed;
    if observed.status.cluster_id.is_none() && !is_standby(facts) {
        return None;
    }
    let is_external = observed.pki.external.contains_key(&Side::Client);
    let signer = observed.pki.client.as_ref().and_then(signer);
    let desired_bundle = observed.pki.trusted_by_clients()?;

    let Some(client_secret) = &observed.pki.client_secret else {
        let signer = signer.filter(|_| !is_external);
        return signer.map(|_| Step::WriteClientSecret {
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

    // Older operators did not record since when the Secret has its CA bundle.
    let lacks_timestamp = (is_external || next_ca.is_some()) && client_secret.since.is_none();
    (needs_renewal || lacks_timestamp || client_secret.trusted != desired_bundle).then(|| {
        Step::WriteClientSecret {
            replaces: Some(client_secret.preconditions.clone()),
            signed_by_next_ca: trusted_next_ca.is_some(),
        }
    })
}

/// Saves a copy of the operator's external client certificate once members accept it. The operator needs the copy if
/// the user deletes that certificate, or replaces it before members trust the new one.
fn save_operator_certificate(facts: &Facts<'_>) -> Option<Step> {
    let pki = &facts.observed.pki;
    let external = pki.external.get(&Side::Client)?;
    let is_accepted = external.problem.is_none() && are_certificates_reissued(facts, Side::Client);
    (is_accepted && !is_operator_certificate_saved(facts, Side::Client)).then(|| {
        Step::SaveOperatorCertificate {
            replaces: pki
                .operator_client
                .as_ref()
                .map(|secret| secret.preconditions.clone()),
        }
    })
}

/// Issues and renews the archiver's client certificate while the cluster has backups and TLS, and deletes it
/// afterwards.
fn certify_archiver(facts: &Facts<'_>) -> Option<Step> {
    let observed = facts.observed;
    let pki = &facts.observed.pki;
    if observed.spec.backup.is_none() || !observed.names.tls_mode().has_certificates() {
        let (secret, _) = pki.archiver.clone().filter(|_| !observed.spec.paused)?;
        return Some(Step::DeleteSecret {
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
            })
        }
        // If the operator manages no client CA, the archiver uses a copy of the operator's external certificate.
        None => archiver_pair == Some(pki.operator_client.as_ref()?.pair.as_ref()?),
    };
    (!is_current).then_some(Step::CertifyArchiver)
}

/// Whether the saved copy of the operator's external client certificate is up to date.
fn is_operator_certificate_saved(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.observed.pki;
    let external = pki.external.get(&side).filter(|_| side == Side::Client);
    let saved_pair = pki
        .operator_client
        .as_ref()
        .and_then(|secret| secret.pair.as_ref());
    external.is_none_or(|external| saved_pair == Some(&external.operator_client))
}

/// How long clients get to replace their copies of a CA certificate, or of a certificate that it signed. Peers need no
/// grace period.
fn grace_period(facts: &Facts<'_>, side: Side) -> Duration {
    match side {
        Side::Client => {
            duration::parse(&facts.observed.spec.tls.client.bundle_grace).unwrap_or_default()
        }
        Side::Peer => Duration::ZERO,
    }
}

/// Whether the grace period is over for a CA that was replaced at `since`.
fn is_grace_over(facts: &Facts<'_>, side: Side, since: Timestamp) -> bool {
    saturating_add(since, grace_period(facts, side)) <= facts.observed.now
}

/// Whether `test` holds for all members in etcd's member list, and for all other running ones, which may join soon.
/// Members that are down are tested too, because nothing shows that they have the new files.
fn holds_for_all_members(facts: &Facts<'_>, test: impl Fn(i64) -> bool) -> bool {
    let mut numbers_in_member_list = facts
        .voters
        .iter()
        .chain(&facts.learners)
        .map(|member| facts.member_number(member));
    (facts.observed.has_quorum() || is_whole_standby(facts))
        && numbers_in_member_list.all(|number| number.is_some_and(&test))
        && members_with_running_pod(facts).all(&test)
}

/// Whether a member was seen to have the current CA bundle and to accept a certificate of the newest CA.
fn trusts_bundle(facts: &Facts<'_>, side: Side, number: i64) -> bool {
    let bundles = facts.observed.pki.ca_bundles.as_ref();
    let current_hash = bundles.map(|bundles| bundles.sha256(side));
    loaded_files(facts, number).is_some_and(|presented| {
        let port = presented.for_side(side);
        // The certificate hash is empty if the port rejected the operator's certificate of the newest CA.
        !port.certificate.is_empty() && Some(&port.bundle) == current_hash.as_ref()
    })
}

/// Whether all certificates in use are signed by the current CA, or are the current external ones.
fn are_certificates_reissued(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.observed.pki;
    let external = pki
        .external
        .get(&side)
        .map(ExternalCertificates::certificate);
    let signer = pki.authority(side).and_then(signer);
    let is_current = |certificate: Option<&Certificate>| match (certificate, &external, signer) {
        (Some(certificate), Some(external), _) => Some(certificate) == external.as_ref(),
        (Some(certificate), None, Some(signer)) => certificate.issuer == signer.name,
        _ => false,
    };
    let is_client_secret_current = pki
        .client_secret
        .as_ref()
        .filter(|_| external.is_none())
        .is_none_or(|secret| is_current(secret.certificate.as_ref()));
    let are_member_secrets_current = pki
        .members
        .values()
        .all(|certificates| is_current(certificates.for_side(side)));
    (side == Side::Peer || is_client_secret_current)
        && are_member_secrets_current
        && have_all_reloaded(facts)
}

/// Whether a Secret of the operator's own PKI is left after a switch to external certificates. The former CA must stay
/// trusted meanwhile, because clients and the operator may still present its certificates.
fn has_operator_issued_secrets(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.observed.pki;
    let has_client_secret = side == Side::Client && pki.client_secret.is_some();
    has_client_secret || pki.authority(side).is_some()
}

/// Whether the CA bundle still has a CA that the external bundle no longer has.
fn trusts_former_ca(facts: &Facts<'_>, side: Side, external: &ExternalCertificates) -> bool {
    let bundles = facts.observed.pki.ca_bundles.as_ref();
    let published = bundles.map(|bundles| bundles.for_side(side));
    let published_cas = Certificate::read(published.unwrap_or_default());
    let external_cas = Certificate::read(&external.trusted);
    published_cas.iter().any(|ca| !external_cas.contains(ca))
}

/// Deletes the Secrets of members that have no other objects left, and Secrets that were superseded. The client Secret
/// is kept for the grace period.
fn delete_superseded(facts: &Facts<'_>) -> Option<Step> {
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
    Some(Step::DeleteSecret {
        name,
        secret: secret.clone(),
    })
}

/// Deletes the Secrets and the CA bundle after TLS is disabled.
fn delete_all(facts: &Facts<'_>) -> Option<Step> {
    let names = &facts.observed.names;
    let pki = &facts.observed.pki;
    let mut members = facts.observed.members.values();
    if members.any(|member| tls_modes(names, member).any(TlsMode::has_certificates)) {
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
        return Some(Step::DeleteSecret { name, secret });
    }
    pki.ca_bundles
        .as_ref()
        .map(|bundles| Step::DeleteCaBundles(bundles.preconditions.clone()))
}

/// The TLS modes of a member's pod template and pod.
pub(super) fn tls_modes(names: &Names, member: &ObservedMember) -> impl Iterator<Item = TlsMode> {
    let set_template = member.stateful_set.as_ref().map(|set| &set.template);
    let pod_template = member.pod.as_ref().map(|pod| &pod.template);
    let templates = set_template.into_iter().chain(pod_template);
    templates.map(|template| template.effective_tls_mode(names))
}

/// Whether all members have loaded their current certificates and CA bundle, and so trust each other.
pub(super) fn have_all_reloaded(facts: &Facts<'_>) -> bool {
    holds_for_all_members(facts, |number| {
        let expected = facts.observed.pki.expected_certificates(number);
        expected.is_some() && loaded_files(facts, number) == expected.as_ref()
    })
}

/// Whether a member has yet to load new files. No watch reports that, so the operator must poll.
pub(super) fn is_reload_pending(facts: &Facts<'_>) -> bool {
    facts.observed.names.tls_mode().has_certificates() && member_awaiting_reload(facts).is_some()
}
