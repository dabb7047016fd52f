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

use super::{Facts, deferred::is_deferred};

use self::rotation::{is_held_for_clients, rotate};

/// The maximum number of old CAs that are trusted beside the signing one. At this number a further rotation waits.
const MAX_OLD_CAS: usize = 3;

type Check = fn(&Facts<'_>) -> Option<Step>;

/// The next step for certificates.
pub(super) fn next_certificate_step(facts: &Facts<'_>) -> Option<Step> {
    first_not_deferred(facts, due_steps(facts))
}

/// All steps that are due for certificates, including deferred ones. Prerequisites come first.
pub(super) fn due_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let checks: &[Check] = if facts.observed.names.tls_mode().has_certificates() {
        &[
            create_ca,
            publish_bundle,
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
    checks.iter().filter_map(|check| check(facts))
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

/// The next step while reconciliation is suspended. Certificates are still renewed, because they would expire, and the
/// CA bundle is kept up to date. Members reload both without a restart.
pub(super) fn renew_certificates(facts: &Facts<'_>) -> Option<Step> {
    if !facts.observed.names.tls_mode().has_certificates() {
        return None;
    }
    let checks: [Check; 6] = [
        publish_bundle,
        issue_certificates,
        track_reload,
        write_client_secret,
        save_operator_certificate,
        certify_archiver,
    ];
    first_not_deferred(facts, checks.iter().filter_map(|check| check(facts)))
}

/// Creates the client CA and the peer CA. A CA that replaces a lost or external one signs nothing until all members
/// trust it.
fn create_ca(facts: &Facts<'_>) -> Option<Step> {
    let pki = &facts.observed.pki;
    let mut own_sides = Side::ALL
        .into_iter()
        .filter(|side| !pki.external.contains_key(side));
    let side = own_sides.find(|side| {
        let authority = pki.authority(*side);
        authority.is_none_or(|authority| {
            let can_sign = authority.current.is_some() || authority.next.is_some();
            !can_sign || has_external_issuers(facts, *side, authority)
        })
    })?;
    let trusted_cas = pki.known_authorities(side);
    let sets = facts
        .observed
        .members
        .values()
        .filter_map(|member| member.set.as_ref());
    let mut tls_modes = sets.map(|set| set.template.effective_tls_mode(&facts.observed.names));
    let has_tls_members = tls_modes.any(TlsMode::has_certificates);
    Some(Step::CreateCa {
        side,
        replaces: pki
            .authority(side)
            .map(|authority| authority.preconditions.clone()),
        first: trusted_cas.is_empty() && pki.members.is_empty() && !has_tls_members,
        trusted_cas,
    })
}

/// Whether members have external certificates whose CAs are in the bundle but not in the operator's CA Secret. This
/// happens when a switch to external certificates is reverted. Those CAs stay trusted until all members have other
/// certificates.
fn has_external_issuers(facts: &Facts<'_>, side: Side, authority: &Authority) -> bool {
    let pki = &facts.observed.pki;
    let published = pki.ca_bundles.as_ref().map(|trust| trust.for_side(side));
    let mut external = Certificate::read(published.unwrap_or_default());
    external.retain(|certificate| !authority.trusted_cas().contains(&certificate));
    pki.members
        .values()
        .filter_map(|certificates| certificates.issuers.get(&side))
        .flatten()
        .any(|issuer| external.contains(issuer))
}

/// Publishes the CA bundle that members trust. For the operator's own CAs, the steps of a rotation determine its
/// content.
///
/// With external certificates, a CA stays in the bundle while a member may present one of its certificates, and for a
/// grace period for clients. The bundle does not change while the external certificates are unusable: members keep
/// their old certificates, and would refuse each other with other CAs.
fn publish_bundle(facts: &Facts<'_>) -> Option<Step> {
    let pki = &facts.observed.pki;
    let bundle = |side: Side| {
        let desired = pki.bundle(side)?;
        let trust = pki.ca_bundles.as_ref();
        let published = trust.map(|trust| trust.for_side(side)).unwrap_or_default();
        let external = pki.external.get(&side);
        if external.is_some_and(|external| external.problem.is_some()) {
            let known = pki.known_authorities(side);
            return Some(if Certificate::read(published).is_empty() {
                known.iter().map(Certificate::pem).collect()
            } else {
                published.to_owned()
            });
        }
        let since = trust.and_then(|trust| trust.since);
        let is_grace_ended = since.is_none_or(|since| is_grace_over(facts, side, since));
        let can_drop_old_cas = is_grace_ended
            && !has_own_secrets(facts, side)
            && is_operator_certificate_saved(facts, side);
        let is_switch_complete = || can_drop_old_cas && is_reissued(facts, side);
        if external.is_none() || is_switch_complete() {
            return Some(desired);
        }
        let known = Certificate::read(&desired);
        let mut former = Certificate::read(published);
        former.retain(|certificate| !known.contains(certificate));
        let all = former.iter().chain(&known);
        Some(all.map(Certificate::pem).collect::<String>())
    };

    let before = pki.ca_bundles.clone().unwrap_or_default();
    let client = bundle(Side::Client)?;
    let desired = CaBundles {
        since: if client == before.client {
            before.since
        } else {
            Some(facts.observed.now)
        },
        client,
        peer: bundle(Side::Peer)?,
        preconditions: before.preconditions,
    };
    (pki.ca_bundles.as_ref() != Some(&desired)).then(|| Step::WriteCaBundles {
        replaces: pki
            .ca_bundles
            .as_ref()
            .map(|trust| trust.preconditions.clone()),
        trust: desired,
    })
}

/// How urgent a renewal is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// After the other members have loaded their new certificates.
    Soon,
    Now,
}

/// Issues a member's certificates before its pod is created, and renews them when due. Unless it is urgent, one member
/// is renewed at a time, so that a bad certificate affects only one.
fn issue_certificates(facts: &Facts<'_>) -> Option<Step> {
    let (due, step) = most_urgent_renewal(facts)?;
    let healthy = facts.all_voters_healthy() && member_awaiting_reload(facts).is_none();
    if due == Urgency::Soon && !healthy {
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
        member.set.is_some() || volume.is_some_and(|volume| !volume.deleting)
    };
    let members = facts
        .observed
        .members
        .iter()
        .filter(|(_, member)| needs_certificates(member));
    let due = members.filter_map(|(number, _)| {
        let certificates = pki.members.get(number);
        let due = match certificates {
            Some(certificates) => renewal_urgency(facts, *number, certificates)?,
            None if Side::ALL.iter().all(|side| pki.can_certify(*side, *number)) => Urgency::Now,
            None => return None,
        };
        let step = Step::IssueMemberCertificates {
            member: *number,
            replaces: certificates.map(|certificates| certificates.preconditions.clone()),
        };
        Some((due, step))
    });
    due.min_by_key(|(due, step)| (is_deferred(facts, &step.key()), Reverse(*due)))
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
    let mut kept = Side::ALL.into_iter().filter(|side| !can_issue(side));
    if kept.any(|side| certificates.for_side(side).is_none()) {
        return None;
    }

    let domain = &observed.settings.cluster_domain;
    let extra_sans = &observed.spec.tls.client.extra_sans;
    let urgency_of = |side: Side| {
        let Some(certificate) = certificates.for_side(side) else {
            return Some(Urgency::Now);
        };
        let urgency_by_age = || {
            if certificate.urgent_renewal() <= observed.now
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
            return observed
                .pki
                .renewing_issuer(side, number)
                .and_then(|_| urgency_by_age());
        }
        if let Some(external) = observed.pki.external.get(&side) {
            let late =
                certificate.urgent_renewal() <= observed.now && is_bundle_loaded(facts, side);
            let due = if late { Urgency::Now } else { Urgency::Soon };
            return (external.certificate().as_ref() != Some(certificate)).then_some(due);
        }
        let issuer = signer(observed.pki.authority(side)?)?;
        let has_extra_sans = extra_sans.iter().all(|host| certificate.is_for(host));
        if side == Side::Client && has_extra_sans && is_held_for_clients(facts, certificate) {
            return None;
        }
        let is_current = certificate.issuer == issuer.name
            && certificate.hosts
                == subject_alt_names(&observed.names, number, side, domain, extra_sans);
        urgency_by_age().or((!is_current).then_some(Urgency::Soon))
    };
    Side::ALL.into_iter().filter_map(urgency_of).max()
}

/// Whether every responding member reports the current CA bundle. Members that do not respond are not waited for.
fn is_bundle_loaded(facts: &Facts<'_>, side: Side) -> bool {
    let trust = facts.observed.pki.ca_bundles.as_ref();
    let bundle = trust.map(|trust| trust.sha256(side));
    members_with_running_pod(facts).all(|number| {
        let reported =
            loaded_files(facts, number).map(|presented| &presented.for_side(side).bundle);
        reported.is_none_or(|reported| Some(reported) == bundle.as_ref())
    })
}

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

/// Annotates pods so that they get new files at once, and again when they have loaded them.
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
    observed.status.cluster_id.as_ref()?;
    let external = observed.pki.external.contains_key(&Side::Client);
    let signer = observed.pki.client.as_ref().and_then(signer);
    let trusted = observed.pki.trusted_by_clients()?;

    let Some(clients) = &observed.pki.client_secret else {
        let signer = signer.filter(|_| !external);
        return signer.map(|_| Step::WriteClientSecret {
            replaces: None,
            by_next: false,
        });
    };

    let certificate = clients.certificate.as_ref();
    let next = observed
        .pki
        .client
        .as_ref()
        .and_then(|certificate| certificate.next.as_ref())
        .map(|next| &next.certificate);
    // A client that reads its files once then needs only one restart to get the new CA and its certificate, long before
    // members present that CA. A member that goes down afterwards changes nothing, because it rereads its files when it
    // starts.
    let successor = next.filter(|next| {
        let has_switched = certificate.is_some_and(|certificate| certificate.issuer == next.name);
        let trusted = || all_members(facts, |number| trusts_bundle(facts, Side::Client, number));
        signer.is_some() && !external && (has_switched || trusted())
    });
    let needs_renewal = successor.or(signer).is_some_and(|signer| {
        certificate.is_none_or(|certificate| {
            certificate.issuer != signer.name
                || certificate.renewal_time() <= observed.now
                || certificate.is_not_yet_valid(observed.now)
        })
    });

    // Older operators did not record since when the Secret has its CA bundle.
    let lacks_timestamp = (external || next.is_some()) && clients.since.is_none();
    (needs_renewal || lacks_timestamp || clients.trusted != trusted).then(|| {
        Step::WriteClientSecret {
            replaces: Some(clients.preconditions.clone()),
            by_next: successor.is_some(),
        }
    })
}

/// Saves a copy of the operator's external client certificate once members accept it. The user's Secret for it may
/// change before the members' does, or be deleted. Members then keep their files, and accept only the earlier
/// certificate.
fn save_operator_certificate(facts: &Facts<'_>) -> Option<Step> {
    let pki = &facts.observed.pki;
    let external = pki.external.get(&Side::Client)?;
    let is_accepted = external.problem.is_none() && is_reissued(facts, Side::Client);
    (is_accepted && !is_operator_certificate_saved(facts, Side::Client)).then(|| {
        Step::SaveOperatorCertificate {
            replaces: pki
                .operator_client
                .as_ref()
                .map(|caller| caller.preconditions.clone()),
        }
    })
}

/// The archiver's client certificate, for as long as the cluster has backups and TLS.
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
    let existing = pki.archiver.as_ref().map(|(_, pair)| pair);
    let is_current = match pki.client.as_ref().and_then(signer) {
        Some(signer) => {
            let existing = existing
                .and_then(|existing| Certificate::read(&existing.certificates).into_iter().next());
            existing.is_some_and(|existing| {
                existing.issuer == signer.name
                    && observed.now < existing.renewal_time()
                    && !existing.is_not_yet_valid(observed.now)
            })
        }
        None => existing == Some(pki.operator_client.as_ref()?.pair.as_ref()?),
    };
    (!is_current).then_some(Step::CertifyArchiver)
}

/// Whether the saved copy of the operator's external client certificate is up to date.
fn is_operator_certificate_saved(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.observed.pki;
    let external = pki.external.get(&side).filter(|_| side == Side::Client);
    let kept = pki
        .operator_client
        .as_ref()
        .and_then(|caller| caller.pair.as_ref());
    external.is_none_or(|external| kept == Some(&external.operator_client))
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
/// Nothing is known about a member that is down.
fn all_members(facts: &Facts<'_>, test: impl Fn(i64) -> bool) -> bool {
    let mut listed = facts
        .voters
        .iter()
        .chain(&facts.learners)
        .map(|member| facts.member_number(member));
    facts.observed.member_list.is_some()
        && listed.all(|number| number.is_some_and(&test))
        && members_with_running_pod(facts).all(&test)
}

/// Whether a member was seen to have the current CA bundle and to accept a certificate of the newest CA.
fn trusts_bundle(facts: &Facts<'_>, side: Side, number: i64) -> bool {
    let bundle = facts
        .observed
        .pki
        .ca_bundles
        .as_ref()
        .map(|trust| trust.sha256(side));
    loaded_files(facts, number).is_some_and(|presented| {
        let port = presented.for_side(side);
        !port.certificate.is_empty() && Some(&port.bundle) == bundle.as_ref()
    })
}

/// Whether all certificates in use are signed by the current CA, or are the current external ones.
fn is_reissued(facts: &Facts<'_>, side: Side) -> bool {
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
    let clients = pki
        .client_secret
        .as_ref()
        .filter(|_| external.is_none())
        .is_none_or(|clients| is_current(clients.certificate.as_ref()));
    (side == Side::Peer || clients)
        && pki
            .members
            .values()
            .all(|certificates| is_current(certificates.for_side(side)))
        && have_all_reloaded(facts)
}

/// Whether a Secret is left that external certificates replace. Clients' certificates stay trusted while the client
/// Secret exists, and the operator's certificate while its own CA exists.
fn has_own_secrets(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.observed.pki;
    let clients = side == Side::Client && pki.client_secret.is_some();
    clients || pki.authority(side).is_some()
}

/// Whether the CA bundle still has a CA that the external bundle no longer has.
fn trusts_former_ca(facts: &Facts<'_>, side: Side, external: &ExternalCertificates) -> bool {
    let trust = facts
        .observed
        .pki
        .ca_bundles
        .as_ref()
        .map(|trust| trust.for_side(side));
    let trusted_cas = Certificate::read(trust.unwrap_or_default());
    let known = Certificate::read(&external.trusted);
    trusted_cas.iter().any(|ca| !known.contains(ca))
}

/// Deletes the Secrets of members that have no other objects left, and Secrets that were superseded. The client Secret
/// is kept for the grace period.
fn delete_superseded(facts: &Facts<'_>) -> Option<Step> {
    let names = &facts.observed.names;
    let pki = &facts.observed.pki;
    let of_removed_members = pki
        .members
        .iter()
        .filter(|(number, _)| {
            let member = facts.observed.members.get(number);
            let pod = member.is_some_and(|member| member.pod.is_some());
            !pod && !facts.has_objects(**number) && facts.list_entry(**number).is_none()
        })
        .map(|(number, certificates)| (names.certificates(*number), &certificates.preconditions));

    let replaced = pki
        .external
        .keys()
        .filter(|side| is_reissued(facts, **side))
        .flat_map(|side| {
            let authority = pki.authority(*side);
            let clients = pki.client_secret.as_ref().filter(|clients| {
                let since = clients.since.filter(|_| *side == Side::Client);
                since.is_some_and(|since| is_grace_over(facts, *side, since))
            });
            let authority = authority.map(|secret| (names.authority(*side), &secret.preconditions));
            let clients = clients.map(|secret| (names.client_secret(), &secret.preconditions));
            authority.into_iter().chain(clients)
        });

    let unused = pki
        .operator_client
        .as_ref()
        .filter(|_| !pki.external.contains_key(&Side::Client))
        .map(|secret| (names.operator_secret(), &secret.preconditions));
    let (name, secret) = of_removed_members.chain(replaced).chain(unused).next()?;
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
    let clients = pki
        .client_secret
        .iter()
        .map(|secret| (names.client_secret(), &secret.preconditions));
    let members = pki
        .members
        .iter()
        .map(|(number, secret)| (names.certificates(*number), &secret.preconditions));
    let caller = pki
        .operator_client
        .iter()
        .map(|secret| (names.operator_secret(), &secret.preconditions));
    let mut secrets = authorities.chain(clients).chain(caller).chain(members);
    if let Some((name, secret)) = secrets.next() {
        let secret = secret.clone();
        return Some(Step::DeleteSecret { name, secret });
    }
    pki.ca_bundles
        .as_ref()
        .map(|trust| Step::DeleteCaBundles(trust.preconditions.clone()))
}

/// The TLS modes of a member's pod template and pod.
pub(super) fn tls_modes(names: &Names, member: &ObservedMember) -> impl Iterator<Item = TlsMode> {
    let set = member.set.as_ref().map(|set| &set.template);
    let pod = member.pod.as_ref().map(|pod| &pod.template);
    let template = set.into_iter().chain(pod);
    template.map(|template| template.effective_tls_mode(names))
}

/// Whether all members have loaded their current certificates and CA bundle, and so trust each other.
pub(super) fn have_all_reloaded(facts: &Facts<'_>) -> bool {
    all_members(facts, |number| {
        let expected = facts.observed.pki.expected_certificates(number);
        expected.is_some() && loaded_files(facts, number) == expected.as_ref()
    })
}

/// Whether a member has yet to load new files. No watch reports that, so the operator must poll.
pub(super) fn is_reload_pending(facts: &Facts<'_>) -> bool {
    facts.observed.names.tls_mode().has_certificates() && member_awaiting_reload(facts).is_some()
}
