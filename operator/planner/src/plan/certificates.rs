//! Certificates: creating CAs, publishing the CA bundle, and issuing and renewing certificates.
//!
//! All members must trust a certificate before one presents it. So a new CA is first added to the bundle, and signs
//! only when every member was seen to trust it. The old CA is dropped when none of its certificates is in use
//! (`rotation.rs`). The state of a rotation is stored in the CAs' Secrets.
//!
//! External certificates are those that the user provides in `spec.tls` (`Pki::given`).

// All files of the planner are in one folder.
#[path = "rotation.rs"]
mod rotation;

use std::{cmp::Reverse, time::Duration};

use crds::{
    duration,
    status::{AuthorityStatus, Rotation, TlsStatus},
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    names::{CLIENTS_TRUST, Names},
    observe::MemberSeen,
    pki::{
        Authority, Certificate, MemberCertificates, PresentedCertificates, Side, Step, TlsMode,
        Trust, external::ExternalCertificates, subject_alt_names,
    },
};

use self::rotation::{ClientsWait, active_clients_wait, is_held_for_clients, rotate};

use super::{
    ConditionReason, Facts, deferred::is_deferred, operation::saturating_add, outdated_clients, tls,
};

/// The maximum number of old CAs that are trusted beside the signing one. At this number a further rotation waits.
const MAX_OLD: usize = 3;

type Check = fn(&Facts<'_>) -> Option<Step>;

/// The next step for certificates.
pub(super) fn next_certificate_step(facts: &Facts<'_>) -> Option<Step> {
    first_not_deferred(facts, due_steps(facts))
}

/// All steps that are due for certificates, including deferred ones. Prerequisites come first.
pub(super) fn due_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let checks: &[Check] = if facts.seen.names.tls_mode().has_certificates() {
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
            Step::Found { .. } | Step::Publish { .. } => return None,
            _ => {}
        }
    }
    None
}

/// Deletes Secrets, and the CA bundle, that are no longer used.
pub(super) fn delete_unused(facts: &Facts<'_>) -> Option<Step> {
    if facts.seen.names.tls_mode().has_certificates() {
        delete_superseded(facts)
    } else {
        delete_all(facts)
    }
}

/// The next step while reconciliation is suspended. Certificates are still renewed, because they would expire, and the
/// CA bundle is kept up to date. Members reload both without a restart.
pub(super) fn renew_certificates(facts: &Facts<'_>) -> Option<Step> {
    if !facts.seen.names.tls_mode().has_certificates() {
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
    let pki = &facts.seen.pki;
    let mut own = Side::ALL
        .into_iter()
        .filter(|side| !pki.given.contains_key(side));
    let side = own.find(|side| {
        let authority = pki.authority(*side);
        authority.is_none_or(|authority| {
            let signs = authority.current.is_some() || authority.next.is_some();
            !signs || has_external_issuers(facts, *side, authority)
        })
    })?;
    let believed = pki.known_authorities(side);
    let sets = facts
        .seen
        .members
        .values()
        .filter_map(|seen| seen.set.as_ref());
    let mut covers = sets.map(|set| facts.seen.names.cover_of(&set.made));
    let begun = covers.any(TlsMode::has_certificates);
    Some(Step::Found {
        side,
        replaces: pki
            .authority(side)
            .map(|authority| authority.target.clone()),
        first: believed.is_empty() && pki.members.is_empty() && !begun,
        believed,
    })
}

/// Whether members have external certificates whose CAs are in the bundle but not in the operator's CA Secret. This
/// happens when a switch to external certificates is reverted. Those CAs stay trusted until all members have other
/// certificates.
fn has_external_issuers(facts: &Facts<'_>, side: Side, authority: &Authority) -> bool {
    let pki = &facts.seen.pki;
    let published = pki.trust.as_ref().map(|trust| trust.of(side));
    let mut external = Certificate::read(published.unwrap_or_default());
    external.retain(|certificate| !authority.trusted_cas().contains(&certificate));
    let leaves = pki.members.values();
    let mut issuers = leaves
        .filter_map(|leaves| leaves.issuers.get(&side))
        .flatten();
    issuers.any(|issuer| external.contains(issuer))
}

/// Publishes the CA bundle that members trust. For the operator's own CAs, the steps of a rotation determine its
/// content.
///
/// With external certificates, a CA stays in the bundle while a member may present one of its certificates, and for a
/// grace period for clients. The bundle does not change while the external certificates are unusable: members keep
/// their old certificates, and would refuse each other with other CAs.
fn publish_bundle(facts: &Facts<'_>) -> Option<Step> {
    let pki = &facts.seen.pki;
    let bundle = |side: Side| {
        let wanted = pki.bundle(side)?;
        let trust = pki.trust.as_ref();
        let published = trust.map(|trust| trust.of(side)).unwrap_or_default();
        let given = pki.given.get(&side);
        if given.is_some_and(|given| given.problem.is_some()) {
            let survivors = pki.known_authorities(side);
            return Some(if Certificate::read(published).is_empty() {
                survivors.iter().map(Certificate::pem).collect()
            } else {
                published.to_owned()
            });
        }
        let since = trust.and_then(|trust| trust.since);
        let late = since.is_none_or(|since| is_grace_over(facts, side, since));
        let free =
            late && !has_own_secrets(facts, side) && is_operator_certificate_saved(facts, side);
        let over = || free && is_reissued(facts, side);
        if given.is_none() || over() {
            return Some(wanted);
        }
        let known = Certificate::read(&wanted);
        let mut more = Certificate::read(published);
        more.retain(|certificate| !known.contains(certificate));
        let all = more.iter().chain(&known);
        Some(all.map(Certificate::pem).collect::<String>())
    };
    let before = pki.trust.clone().unwrap_or_default();
    let client = bundle(Side::Client)?;
    let wanted = Trust {
        since: if client == before.client {
            before.since
        } else {
            Some(facts.seen.now)
        },
        client,
        peer: bundle(Side::Peer)?,
        target: before.target,
    };
    (pki.trust.as_ref() != Some(&wanted)).then(|| Step::Publish {
        replaces: pki.trust.as_ref().map(|trust| trust.target.clone()),
        trust: wanted,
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
    let pki = &facts.seen.pki;
    let needs = |seen: &MemberSeen| {
        let volume = seen.volume.as_ref();
        seen.set.is_some() || volume.is_some_and(|volume| !volume.deleting)
    };
    let members = facts.seen.members.iter().filter(|(_, seen)| needs(seen));
    let due = members.filter_map(|(number, _)| {
        let leaves = pki.members.get(number);
        let due = match leaves {
            Some(leaves) => renewal_urgency(facts, *number, leaves)?,
            None if Side::ALL.iter().all(|side| pki.can_certify(*side, *number)) => Urgency::Now,
            None => return None,
        };
        let step = Step::Certify {
            member: *number,
            replaces: leaves.map(|leaves| leaves.target.clone()),
        };
        Some((due, step))
    });
    due.min_by_key(|(due, step)| (is_deferred(facts, &step.key()), Reverse(*due)))
}

/// How urgently a member needs new certificates, if it does. If one side (client or peer) cannot be issued, the member
/// keeps that certificate, and the other side is still renewed.
fn renewal_urgency(facts: &Facts<'_>, number: i64, leaves: &MemberCertificates) -> Option<Urgency> {
    let seen = facts.seen;
    let can = |side: &Side| seen.pki.can_certify(*side, number);
    let mut kept = Side::ALL.into_iter().filter(|side| !can(side));
    if kept.any(|side| leaves.of(side).is_none()) {
        return None;
    }
    let domain = &seen.settings.cluster_domain;
    let more = &seen.spec.tls.client.extra_sans;
    let one = |side: Side| {
        let Some(own) = leaves.of(side) else {
            return Some(Urgency::Now);
        };
        let age = || {
            if own.urgent_renewal() <= seen.now || own.is_early(seen.now) {
                Some(Urgency::Now)
            } else if own.renewal_time() <= seen.now {
                Some(Urgency::Soon)
            } else {
                None
            }
        };
        if !can(&side) {
            return seen.pki.renewing_issuer(side, number).and_then(|_| age());
        }
        if let Some(given) = seen.pki.given.get(&side) {
            let late = own.urgent_renewal() <= seen.now && is_bundle_loaded(facts, side);
            let due = if late { Urgency::Now } else { Urgency::Soon };
            return (given.certificate().as_ref() != Some(own)).then_some(due);
        }
        let issuer = signer(seen.pki.authority(side)?)?;
        let named = more.iter().all(|host| own.is_for(host));
        if side == Side::Client && named && is_held_for_clients(facts, own) {
            return None;
        }
        let fits = own.issuer == issuer.name
            && own.hosts == subject_alt_names(&seen.names, number, side, domain, more);
        age().or((!fits).then_some(Urgency::Soon))
    };
    Side::ALL.into_iter().filter_map(one).max()
}

/// Whether every responding member reports the current CA bundle. Members that do not respond are not waited for.
fn is_bundle_loaded(facts: &Facts<'_>, side: Side) -> bool {
    let trust = facts.seen.pki.trust.as_ref();
    let bundle = trust.map(|trust| trust.sha256(side));
    members_with_running_pod(facts).all(|number| {
        let reported = loaded_files(facts, number).map(|shown| &shown.of(side).bundle);
        reported.is_none_or(|reported| Some(reported) == bundle.as_ref())
    })
}

fn signer(authority: &Authority) -> Option<&Certificate> {
    let current = authority.current.as_ref();
    current.map(|issuer| &issuer.certificate)
}

/// Members whose pod runs and is not terminating.
fn members_with_running_pod(facts: &Facts<'_>) -> impl Iterator<Item = i64> {
    let members = facts.seen.members.iter();
    let running = members.filter(|(_, seen)| {
        let pod = seen.pod.as_ref();
        pod.is_some_and(|pod| pod.running && !pod.deleting)
    });
    running.map(|(number, _)| *number)
}

fn loaded_files<'a>(facts: &'a Facts<'_>, number: i64) -> Option<&'a PresentedCertificates> {
    facts.seen.pki.pods.get(&number)?.shown.as_ref()
}

/// A member that has not loaded its current certificates or CA bundle yet.
fn member_awaiting_reload(facts: &Facts<'_>) -> Option<i64> {
    let other = |number: &i64| {
        let shown = loaded_files(facts, *number);
        shown.is_some() && shown != facts.seen.pki.expected_certificates(*number).as_ref()
    };
    members_with_running_pod(facts).find(other)
}

/// Annotates pods so that they get new files at once, and again when they have loaded them.
fn track_reload(facts: &Facts<'_>) -> Option<Step> {
    members_with_running_pod(facts).find_map(|member| {
        let pki = &facts.seen.pki;
        let (pod, expected) = (pki.pods.get(&member)?, pki.expected_certificates(member)?);
        let is_loaded = pod.shown.as_ref()? == &expected;
        let shown = expected.to_string();
        let uid = facts.seen.members.get(&member)?.pod.as_ref()?;
        let uid = uid.target.uid.clone();
        if is_loaded {
            (pod.noted.as_ref() != Some(&shown)).then_some(Step::Note {
                member,
                pod: uid,
                shown,
            })
        } else {
            (pod.announced.as_ref() != Some(&shown)).then_some(Step::Tell {
                member,
                pod: uid,
                shown,
            })
        }
    })
}

/// Writes the client Secret, once the cluster exists. With external certificates the Secret is not created, but an
/// existing one still gets the current CA bundle.
fn write_client_secret(facts: &Facts<'_>) -> Option<Step> {
    let seen = facts.seen;
    seen.status.cluster_id.as_ref()?;
    let given = seen.pki.given.contains_key(&Side::Client);
    let signer = seen.pki.client.as_ref().and_then(signer);
    let trusted = seen.pki.trusted_by_clients()?;
    let Some(clients) = &seen.pki.clients else {
        let signer = signer.filter(|_| !given);
        return signer.map(|_| Step::Equip {
            replaces: None,
            by_next: false,
        });
    };
    let own = clients.certificate.as_ref();
    let next = seen.pki.client.as_ref().and_then(|own| own.next.as_ref());
    let next = next.map(|next| &next.certificate);
    // A client that reads its files once then needs only one restart to get the new CA and its certificate, long before
    // members present that CA. A member that goes down afterwards changes nothing, because it rereads its files when it
    // starts.
    let successor = next.filter(|next| {
        let begun = own.is_some_and(|own| own.issuer == next.name);
        let trusted = || all_members(facts, |number| trusts_bundle(facts, Side::Client, number));
        signer.is_some() && !given && (begun || trusted())
    });
    let renew = successor.or(signer).is_some_and(|signer| {
        own.is_none_or(|own| {
            own.issuer != signer.name || own.renewal_time() <= seen.now || own.is_early(seen.now)
        })
    });
    // Older operators did not record since when the Secret has its CA bundle.
    let unnoted = (given || next.is_some()) && clients.since.is_none();
    (renew || unnoted || clients.trusted != trusted).then(|| Step::Equip {
        replaces: Some(clients.target.clone()),
        by_next: successor.is_some(),
    })
}

/// Saves a copy of the operator's external client certificate once members accept it. The user's Secret for it may
/// change before the members' does, or be deleted. Members then keep their files, and accept only the earlier
/// certificate.
fn save_operator_certificate(facts: &Facts<'_>) -> Option<Step> {
    let pki = &facts.seen.pki;
    let given = pki.given.get(&Side::Client)?;
    let taken = given.problem.is_none() && is_reissued(facts, Side::Client);
    (taken && !is_operator_certificate_saved(facts, Side::Client)).then(|| Step::Keep {
        replaces: pki.caller.as_ref().map(|caller| caller.target.clone()),
    })
}

/// The archiver's client certificate, for as long as the cluster has backups and TLS.
fn certify_archiver(facts: &Facts<'_>) -> Option<Step> {
    let (seen, pki) = (facts.seen, &facts.seen.pki);
    if seen.spec.backup.is_none() || !seen.names.tls_mode().has_certificates() {
        let (secret, _) = pki.archiver.clone().filter(|_| !seen.spec.paused)?;
        return Some(Step::Discard {
            name: seen.names.archiver_secret(),
            secret,
        });
    }
    let own = pki.archiver.as_ref().map(|(_, pair)| pair);
    let is_current = match pki.client.as_ref().and_then(signer) {
        Some(signer) => {
            let own = own.and_then(|own| Certificate::read(&own.certificates).into_iter().next());
            own.is_some_and(|own| {
                own.issuer == signer.name
                    && seen.now < own.renewal_time()
                    && !own.is_early(seen.now)
            })
        }
        None => own == Some(pki.caller.as_ref()?.pair.as_ref()?),
    };
    (!is_current).then_some(Step::CertifyArchiver)
}

/// Whether the saved copy of the operator's external client certificate is up to date.
fn is_operator_certificate_saved(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.seen.pki;
    let given = pki.given.get(&side).filter(|_| side == Side::Client);
    let kept = pki.caller.as_ref().and_then(|caller| caller.pair.as_ref());
    given.is_none_or(|given| kept == Some(&given.caller))
}

/// How long clients get to replace their copies of a CA certificate, or of a certificate that it signed. Peers need no
/// grace period.
fn grace_period(facts: &Facts<'_>, side: Side) -> Duration {
    match side {
        Side::Client => duration::of(&facts.seen.spec.tls.client.bundle_grace).unwrap_or_default(),
        Side::Peer => Duration::ZERO,
    }
}

/// Whether the grace period is over for a CA that was replaced at `since`.
fn is_grace_over(facts: &Facts<'_>, side: Side, since: Timestamp) -> bool {
    saturating_add(since, grace_period(facts, side)) <= facts.seen.now
}

/// Whether `test` holds for all members in etcd's member list, and for all other running ones, which may join soon.
/// Nothing is known about a member that is down.
fn all_members(facts: &Facts<'_>, test: impl Fn(i64) -> bool) -> bool {
    let mut listed = facts
        .voters
        .iter()
        .chain(&facts.learners)
        .map(|member| facts.member_number(member));
    facts.seen.list.is_some()
        && listed.all(|number| number.is_some_and(&test))
        && members_with_running_pod(facts).all(&test)
}

/// Whether a member was seen to have the current CA bundle and to accept a certificate of the newest CA.
fn trusts_bundle(facts: &Facts<'_>, side: Side, number: i64) -> bool {
    let bundle = facts
        .seen
        .pki
        .trust
        .as_ref()
        .map(|trust| trust.sha256(side));
    loaded_files(facts, number).is_some_and(|shown| {
        let port = shown.of(side);
        !port.certificate.is_empty() && Some(&port.bundle) == bundle.as_ref()
    })
}

/// Whether all certificates in use are signed by the current CA, or are the current external ones.
fn is_reissued(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.seen.pki;
    let given = pki.given.get(&side).map(ExternalCertificates::certificate);
    let signer = pki.authority(side).and_then(signer);
    let by_it = |certificate: Option<&Certificate>| match (certificate, &given, signer) {
        (Some(own), Some(given), _) => Some(own) == given.as_ref(),
        (Some(own), None, Some(signer)) => own.issuer == signer.name,
        _ => false,
    };
    let clients = pki.clients.as_ref().filter(|_| given.is_none());
    let clients = clients.is_none_or(|clients| by_it(clients.certificate.as_ref()));
    (side == Side::Peer || clients)
        && pki.members.values().all(|leaves| by_it(leaves.of(side)))
        && have_all_reloaded(facts)
}

/// Whether a Secret is left that external certificates replace. Clients' certificates stay trusted while the client
/// Secret exists, and the operator's certificate while its own CA exists.
fn has_own_secrets(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.seen.pki;
    let clients = side == Side::Client && pki.clients.is_some();
    clients || pki.authority(side).is_some()
}

/// Whether the CA bundle still has a CA that the external bundle no longer has.
fn trusts_former_ca(facts: &Facts<'_>, side: Side, given: &ExternalCertificates) -> bool {
    let trust = facts.seen.pki.trust.as_ref().map(|trust| trust.of(side));
    let trusted_cas = Certificate::read(trust.unwrap_or_default());
    let known = Certificate::read(&given.trusted);
    trusted_cas.iter().any(|ca| !known.contains(ca))
}

/// Deletes the Secrets of members that have no other objects left, and Secrets that were superseded. The client Secret
/// is kept for the grace period.
fn delete_superseded(facts: &Facts<'_>) -> Option<Step> {
    let (names, pki) = (&facts.seen.names, &facts.seen.pki);
    let gone = pki
        .members
        .iter()
        .filter(|(number, _)| {
            let seen = facts.seen.members.get(number);
            let pod = seen.is_some_and(|seen| seen.pod.is_some());
            !pod && !facts.has_objects(**number) && facts.list_entry(**number).is_none()
        })
        .map(|(number, leaves)| (names.certificates(*number), &leaves.target));
    let replaced = pki
        .given
        .keys()
        .filter(|side| is_reissued(facts, **side))
        .flat_map(|side| {
            let authority = pki.authority(*side);
            let clients = pki.clients.as_ref().filter(|clients| {
                let since = clients.since.filter(|_| *side == Side::Client);
                since.is_some_and(|since| is_grace_over(facts, *side, since))
            });
            let authority = authority.map(|own| (names.authority(*side), &own.target));
            let clients = clients.map(|own| (names.client_secret(), &own.target));
            authority.into_iter().chain(clients)
        });
    let unused = pki
        .caller
        .as_ref()
        .filter(|_| !pki.given.contains_key(&Side::Client))
        .map(|own| (names.caller_secret(), &own.target));
    let (name, secret) = gone.chain(replaced).chain(unused).next()?;
    Some(Step::Discard {
        name,
        secret: secret.clone(),
    })
}

/// Deletes the Secrets and the CA bundle after TLS is disabled.
fn delete_all(facts: &Facts<'_>) -> Option<Step> {
    let (names, pki) = (&facts.seen.names, &facts.seen.pki);
    let mut members = facts.seen.members.values();
    if members.any(|seen| tls_modes(names, seen).any(TlsMode::has_certificates)) {
        return None;
    }
    let authorities = Side::ALL.into_iter().filter_map(|side| {
        let authority = pki.authority(side)?;
        Some((names.authority(side), &authority.target))
    });
    let clients = pki
        .clients
        .iter()
        .map(|own| (names.client_secret(), &own.target));
    let members = pki
        .members
        .iter()
        .map(|(number, own)| (names.certificates(*number), &own.target));
    let caller = pki
        .caller
        .iter()
        .map(|own| (names.caller_secret(), &own.target));
    let mut secrets = authorities.chain(clients).chain(caller).chain(members);
    if let Some((name, secret)) = secrets.next() {
        let secret = secret.clone();
        return Some(Step::Discard { name, secret });
    }
    let trust = pki.trust.as_ref();
    trust.map(|trust| Step::Unpublish(trust.target.clone()))
}

/// The TLS modes of a member's pod template and pod.
pub(super) fn tls_modes(names: &Names, seen: &MemberSeen) -> impl Iterator<Item = TlsMode> {
    let set = seen.set.as_ref().map(|set| &set.made);
    let pod = seen.pod.as_ref().map(|pod| &pod.made);
    let made = set.into_iter().chain(pod);
    made.map(|made| names.cover_of(made))
}

/// Whether all members have loaded their current certificates and CA bundle, and so trust each other.
pub(super) fn have_all_reloaded(facts: &Facts<'_>) -> bool {
    all_members(facts, |number| {
        let expected = facts.seen.pki.expected_certificates(number);
        expected.is_some() && loaded_files(facts, number) == expected.as_ref()
    })
}

/// Whether a member has yet to load new files. No watch reports that, so the operator must poll.
pub(super) fn is_reload_pending(facts: &Facts<'_>) -> bool {
    facts.seen.names.tls_mode().has_certificates() && member_awaiting_reload(facts).is_some()
}

/// Computes `status.tls`.
pub(super) fn status(facts: &Facts<'_>) -> TlsStatus {
    let seen = facts.seen;
    let (enabled, change) = (seen.names.secure, tls::current_stage(facts));
    let clients_said = tls::stale_confirmation(facts);
    if !seen.names.tls_mode().has_certificates() {
        return TlsStatus {
            enabled,
            change,
            clients_said,
            ..TlsStatus::default()
        };
    }
    let leaves = seen.pki.members.values();
    let leaves = leaves.flat_map(|leaves| Side::ALL.map(|side| leaves.of(side)));
    let first = leaves.flatten().map(|leaf| leaf.until).min();
    TlsStatus {
        enabled,
        change,
        clients_said,
        client_secret: seen
            .pki
            .clients
            .as_ref()
            .map(|_| seen.names.client_secret()),
        client_ca: authority_status(facts, Side::Client),
        peer_ca: authority_status(facts, Side::Peer),
        not_after: first.map(Time),
    }
}

fn authority_status(facts: &Facts<'_>, side: Side) -> Option<AuthorityStatus> {
    let outdated_clients = match side {
        Side::Client => outdated_clients::status(facts),
        Side::Peer => None,
    };
    if let Some(given) = facts.seen.pki.given.get(&side) {
        let trusted = Certificate::read(&given.trusted).into_iter().next()?;
        return Some(AuthorityStatus {
            not_after: Time(trusted.until),
            name: trusted.name,
            rotation: if !has_own_secrets(facts, side) && !trusts_former_ca(facts, side, given) {
                None
            } else if given.is_early {
                Some(Rotation::Announcing)
            } else if is_reissued(facts, side) {
                Some(Rotation::Retiring)
            } else {
                Some(Rotation::Reissuing)
            },
            next: None,
            waits_for_clients_until: None,
            outdated_clients,
        });
    }
    let authority = facts.seen.pki.authority(side)?;
    let next = authority.next.as_ref().map(|issuer| &issuer.certificate);
    let certificate = signer(authority).or(next)?;
    let wait = active_clients_wait(facts).filter(|_| side == Side::Client);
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
        } else if is_reissued(facts, side) {
            Some(Rotation::Retiring)
        } else {
            Some(Rotation::Reissuing)
        },
    })
}

/// Reports members whose host names an external certificate does not cover.
fn uncovered_members(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut given = facts.seen.pki.given.values();
    let given = given.find(|given| !given.unnamed.is_empty())?;
    let hosts = given
        .unnamed
        .iter()
        .map(|number| facts.seen.names.host(*number));
    let message = format!(
        "the certificate in the Secret {} is not valid for {}. These members keep their current certificate, and new \
         ones are not added. The other members get the new certificate",
        given.secret,
        hosts.collect::<Vec<String>>().join(", ")
    );
    Some(ConditionReason::new("SANMismatch", message))
}

/// Reports names in `extraSANs` that the external certificate does not cover. Members still use it, because other
/// clients connect by the names that it has.
fn uncovered_sans(facts: &Facts<'_>) -> Option<ConditionReason> {
    let given = facts.seen.pki.given.get(&Side::Client)?;
    let own = given.certificate()?;
    let more = facts.seen.spec.tls.client.extra_sans.iter();
    let missing: Vec<&str> = more
        .filter(|host| !own.is_for(host))
        .map(String::as_str)
        .collect();
    let message = format!(
        "the certificate in the Secret {} is not valid for {}, which spec.tls.client.extraSANs lists. Members use it, \
         but clients that connect by these names refuse it",
        given.secret,
        missing.join(", ")
    );
    (!missing.is_empty()).then(|| ConditionReason::new("SANMismatch", message))
}

/// The condition TLSReady: whether certificates are valid and in use.
pub fn condition(facts: &Facts<'_>) -> (bool, ConditionReason) {
    let seen = facts.seen;
    if !seen.names.tls_mode().has_certificates() {
        let message = "TLS is disabled, by spec.tls.enabled or since the cluster was created";
        let plain = || (true, ConditionReason::new("TLSDisabled", message));
        return tls::progress(facts).map_or_else(plain, |because| (false, because));
    }
    let wrong = seen
        .pki
        .given
        .values()
        .find_map(|given| given.problem.as_ref());
    if let Some((reason, message)) = wrong {
        let message = format!(
            "the certificates that spec.tls names cannot be used: {message}. Members keep their current certificates, \
             and no member is added"
        );
        return (false, ConditionReason::new(reason, message));
    }
    if let Some(because) = uncovered_members(facts).or_else(|| uncovered_sans(facts)) {
        return (false, because);
    }
    let own = |side: &Side| !seen.pki.given.contains_key(side);
    let lost = Side::ALL.into_iter().filter(own).find(|side| {
        let authority = seen.pki.authority(*side);
        authority.is_some_and(|authority| authority.current.is_none())
    });
    if let Some(side) = lost {
        let message = format!(
            "the {0} CA has no key: its Secret {1} was deleted or changed, or the certificates were provided by you \
             before. A new CA replaces it once all members trust the new one. Clients with copies of ca.crt need the \
             new file",
            side.name(),
            seen.names.authority(side)
        );
        return (false, ConditionReason::new("CAKeyLost", message));
    }
    if let Some(number) = member_awaiting_reload(facts) {
        let member = seen.names.member(number);
        let message = format!("waiting until member {member} uses its new certificates");
        return (false, ConditionReason::new("MembersReload", message));
    }
    if let Some(because) = tls::progress(facts) {
        return (false, because);
    }
    let rotating = Side::ALL.into_iter().find(|side| {
        let status = authority_status(facts, *side);
        status.is_some_and(|status| status.rotation.is_some())
    });
    match rotating {
        Some(side) => {
            let message = match active_clients_wait(facts) {
                Some(ClientsWait { ca, until }) => format!(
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
            let message = message + &outdated_clients::describe(facts);
            (true, ConditionReason::new("CARotation", message))
        }
        None => {
            let message = "all members use their current certificates";
            (true, ConditionReason::new("CertificatesInUse", message))
        }
    }
}
