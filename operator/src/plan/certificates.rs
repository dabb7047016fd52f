//! Certificates: who signs, what members show, and how one CA follows another.
//!
//! What a member shows is believed by all others before it shows it. So a new CA is first announced,
//! signs when every member was seen to believe it, and takes the place of the one before when
//! nobody shows anything of that one any more (`rotation.rs`). Where this stands is in the CAs' own Secrets.

// It lies beside this file, as all of the planner does.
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
    observe::Seen,
    pki::{Authority, Certificate, Cover, Leaves, Shown, Side, Step, Trust, given::Given, hosts},
};

use self::rotation::{ClientsWait, awaited_clients, is_held_for_clients, rotate};

use super::{Because, Facts, later::is_put_off, operation::after, tls};

/// CAs that may be believed beside the one that signs. With more a further change waits.
const MAX_OLD: usize = 3;

type Look = fn(&Facts<'_>) -> Option<Step>;

/// The next thing that is to be done about certificates.
pub(super) fn certificates(facts: &Facts<'_>) -> Option<Step> {
    first(facts, due(facts))
}

/// All that is to be done about them now, also what is put off. What others rest on goes first.
pub(super) fn due(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let looks: &[Look] = if facts.seen.names.cover().has_certificates() {
        &[
            found,
            publish,
            certify,
            prove,
            equip,
            keep,
            certify_archiver,
            |facts| rotate(facts, Side::Client),
            |facts| rotate(facts, Side::Peer),
            needless,
        ]
    } else {
        &[certify_archiver, needless]
    };
    looks.iter().filter_map(|look| look(facts))
}

/// The first of these steps that is not put off. Whom members are to believe comes before all that they show.
fn first(facts: &Facts<'_>, steps: impl Iterator<Item = Step>) -> Option<Step> {
    for step in steps {
        match step {
            _ if !is_put_off(facts, &step.key()) => return Some(step),
            Step::Found { .. } | Step::Publish { .. } => return None,
            _ => {}
        }
    }
    None
}

/// Takes away what nobody uses any more.
pub(super) fn needless(facts: &Facts<'_>) -> Option<Step> {
    if facts.seen.names.cover().has_certificates() {
        discard(facts)
    } else {
        clear(facts)
    }
}

/// The same of a cluster that is to be left alone: what members and clients show is kept good, since it
/// would expire, and so is whom they believe. They take new files without a restart.
pub(super) fn renew(facts: &Facts<'_>) -> Option<Step> {
    if !facts.seen.names.cover().has_certificates() {
        return None;
    }
    let looks: [Look; 6] = [publish, certify, prove, equip, keep, certify_archiver];
    first(facts, looks.iter().filter_map(|look| look(facts)))
}

/// A CA for each side. One that takes the place of a lost one, or of one from elsewhere, signs nothing until
/// all believe it.
fn found(facts: &Facts<'_>) -> Option<Step> {
    let pki = &facts.seen.pki;
    let own = Side::ALL.into_iter();
    let mut own = own.filter(|side| !pki.given.contains_key(side));
    let side = own.find(|side| {
        let authority = pki.authority(*side);
        authority.is_none_or(|authority| {
            let signs = authority.current.is_some() || authority.next.is_some();
            !signs || has_strangers(facts, *side, authority)
        })
    })?;
    let believed = pki.survivors(side);
    let sets = facts
        .seen
        .members
        .values()
        .filter_map(|seen| seen.set.as_ref());
    let mut covers = sets.map(|set| facts.seen.names.cover_of(&set.made));
    let begun = covers.any(Cover::has_certificates);
    Some(Step::Found {
        side,
        replaces: pki
            .authority(side)
            .map(|authority| authority.target.clone()),
        first: believed.is_empty() && pki.members.is_empty() && !begun,
        believed,
    })
}

/// Whether members have certificates from elsewhere, whose CAs they believe and our own knows nothing of: those
/// were to take its place, and somebody has changed his mind. Nobody forgets them before all have others.
fn has_strangers(facts: &Facts<'_>, side: Side, authority: &Authority) -> bool {
    let pki = &facts.seen.pki;
    let published = pki.trust.as_ref().map(|trust| trust.of(side));
    let mut strange = Certificate::read(published.unwrap_or_default());
    strange.retain(|certificate| !authority.believed().contains(&certificate));
    let leaves = pki.members.values();
    let mut issuers = leaves
        .filter_map(|leaves| leaves.issuers.get(&side))
        .flatten();
    issuers.any(|issuer| strange.contains(issuer))
}

/// Whom members are to believe. When certificates come from elsewhere, nobody is forgotten whose a
/// member may still show, or for some time a client, and nothing changes while they would not do: with other
/// CAs than those of what members show nobody takes anybody any more. Otherwise the CA's own steps see to that.
fn publish(facts: &Facts<'_>) -> Option<Step> {
    let pki = &facts.seen.pki;
    let bundle = |side: Side| {
        let wanted = pki.bundle(side)?;
        let trust = pki.trust.as_ref();
        let published = trust.map(|trust| trust.of(side)).unwrap_or_default();
        let given = pki.given.get(&side);
        if given.is_some_and(|given| given.problem.is_some()) {
            let survivors = pki.survivors(side);
            return Some(if Certificate::read(published).is_empty() {
                survivors.iter().map(Certificate::pem).collect()
            } else {
                published.to_owned()
            });
        }
        let since = trust.and_then(|trust| trust.since);
        let late = since.is_none_or(|since| is_over(facts, side, since));
        let free = late && !has_own(facts, side) && is_kept(facts, side);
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

/// How much of a hurry there is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    /// After the others have taken theirs.
    Soon,
    Now,
}

/// Certificates for members before their pods are made, and new ones when their time has come. One
/// member after the other, as long as there is time: what is wrong with a new one shows at one.
fn certify(facts: &Facts<'_>) -> Option<Step> {
    let (due, step) = uncertified(facts)?;
    let well = facts.all_voters_healthy() && unproven(facts).is_none();
    if due == Due::Soon && !well {
        return None;
    }
    Some(step)
}

/// The step for the member that needs certificates first. One whose step is put off keeps no other from its own.
fn uncertified(facts: &Facts<'_>) -> Option<(Due, Step)> {
    let pki = &facts.seen.pki;
    let needs = |seen: &Seen| {
        let volume = seen.volume.as_ref();
        seen.set.is_some() || volume.is_some_and(|volume| !volume.deleting)
    };
    let members = facts.seen.members.iter();
    let members = members.filter(|(_, seen)| needs(seen));
    let due = members.filter_map(|(number, _)| {
        let leaves = pki.members.get(number);
        let due = match leaves {
            Some(leaves) => renewal(facts, *number, leaves)?,
            None if Side::ALL.iter().all(|side| pki.can_certify(*side, *number)) => Due::Now,
            None => return None,
        };
        let step = Step::Certify {
            member: *number,
            replaces: leaves.map(|leaves| leaves.target.clone()),
        };
        Some((due, step))
    });
    due.min_by_key(|(due, step)| (is_put_off(facts, &step.key()), Reverse(*due)))
}

/// Whether a member needs new certificates. What is wrong on one side, where it keeps those that it has,
/// lets none expire on the other.
fn renewal(facts: &Facts<'_>, number: i64, leaves: &Leaves) -> Option<Due> {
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
            return Some(Due::Now);
        };
        let age = || {
            if own.last_call() <= seen.now || own.is_early(seen.now) {
                Some(Due::Now)
            } else if own.renewal() <= seen.now {
                Some(Due::Soon)
            } else {
                None
            }
        };
        if !can(&side) {
            return seen.pki.renews(side, number).and_then(|_| age());
        }
        if let Some(given) = seen.pki.given.get(&side) {
            let late = own.last_call() <= seen.now && is_announced(facts, side);
            let due = if late { Due::Now } else { Due::Soon };
            return (given.certificate().as_ref() != Some(own)).then_some(due);
        }
        let issuer = signer(seen.pki.authority(side)?)?;
        let named = more.iter().all(|host| own.is_for(host));
        if side == Side::Client && named && is_held_for_clients(facts, own) {
            return None;
        }
        let fits = own.issuer == issuer.name
            && own.hosts == hosts(&seen.names, number, side, domain, more);
        age().or((!fits).then_some(Due::Soon))
    };
    Side::ALL.into_iter().filter_map(one).max()
}

/// Whether no member says that it believes others than it is to. One that does not answer is not waited for.
fn is_announced(facts: &Facts<'_>, side: Side) -> bool {
    let trust = facts.seen.pki.trust.as_ref();
    let bundle = trust.map(|trust| trust.sha256(side));
    running(facts).all(|number| {
        let said = shown(facts, number).map(|shown| &shown.of(side).bundle);
        said.is_none_or(|said| Some(said) == bundle.as_ref())
    })
}

fn signer(authority: &Authority) -> Option<&Certificate> {
    let current = authority.current.as_ref();
    current.map(|issuer| &issuer.certificate)
}

/// Members whose server runs, by what Kubernetes says.
fn running(facts: &Facts<'_>) -> impl Iterator<Item = i64> {
    let members = facts.seen.members.iter();
    let running = members.filter(|(_, seen)| {
        let pod = seen.pod.as_ref();
        pod.is_some_and(|pod| pod.running && !pod.deleting)
    });
    running.map(|(number, _)| *number)
}

fn shown<'a>(facts: &'a Facts<'_>, number: i64) -> Option<&'a Shown> {
    facts.seen.pki.pods.get(&number)?.shown.as_ref()
}

/// A member that shows something else than it is to.
fn unproven(facts: &Facts<'_>) -> Option<i64> {
    let other = |number: &i64| {
        let shown = shown(facts, *number);
        shown.is_some() && shown != facts.seen.pki.expected(*number).as_ref()
    };
    running(facts).find(other)
}

/// Pods are told of new files, and it is noted on them that they have taken them.
fn prove(facts: &Facts<'_>) -> Option<Step> {
    running(facts).find_map(|member| {
        let pki = &facts.seen.pki;
        let (pod, expected) = (pki.pods.get(&member)?, pki.expected(member)?);
        let is = pod.shown.as_ref()? == &expected;
        let shown = expected.to_string();
        let uid = facts.seen.members.get(&member)?.pod.as_ref()?;
        let uid = uid.target.uid.clone();
        match is {
            true if pod.noted.as_ref() != Some(&shown) => Some(Step::Note {
                member,
                pod: uid,
                shown,
            }),
            false if pod.told.as_ref() != Some(&shown) => Some(Step::Tell {
                member,
                pod: uid,
                shown,
            }),
            _ => None,
        }
    })
}

/// What clients need, once there is something to connect to. When certificates come from elsewhere nobody
/// new is to use it, and who does learns whom to believe for as long as it is there.
fn equip(facts: &Facts<'_>) -> Option<Step> {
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
    // A client that reads its files once gets all of the new CA by one restart, long before members show anything of it.
    // A member that goes down after that changes nothing: it reads its files anew when it starts.
    let successor = next.filter(|next| {
        let begun = own.is_some_and(|own| own.issuer == next.name);
        let trusted = || everybody(facts, |number| believes(facts, Side::Client, number));
        signer.is_some() && !given && (begun || trusted())
    });
    let renew = successor.or(signer).is_some_and(|signer| {
        own.is_none_or(|own| {
            own.issuer != signer.name || own.renewal() <= seen.now || own.is_early(seen.now)
        })
    });
    // Older operators did not note since when clients know whom to believe.
    let unnoted = (given || next.is_some()) && clients.since.is_none();
    (renew || unnoted || clients.trusted != trusted).then(|| Step::Equip {
        replaces: Some(clients.target.clone()),
        by_next: successor.is_some(),
    })
}

/// What the operator shows of certificates from elsewhere, as soon as members take it. Its Secret may change
/// before theirs does, or go: they then go on with what they have, and take only the one before.
fn keep(facts: &Facts<'_>) -> Option<Step> {
    let pki = &facts.seen.pki;
    let given = pki.given.get(&Side::Client)?;
    let taken = given.problem.is_none() && is_reissued(facts, Side::Client);
    (taken && !is_kept(facts, Side::Client)).then(|| Step::Keep {
        replaces: pki.caller.as_ref().map(|caller| caller.target.clone()),
    })
}

/// The archiver's client certificate, for as long as the cluster has backups and TLS.
fn certify_archiver(facts: &Facts<'_>) -> Option<Step> {
    let (seen, pki) = (facts.seen, &facts.seen.pki);
    if seen.spec.backup.is_none() || !seen.names.cover().has_certificates() {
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
                own.issuer == signer.name && seen.now < own.renewal() && !own.is_early(seen.now)
            })
        }
        None => own == Some(pki.caller.as_ref()?.pair.as_ref()?),
    };
    (!is_current).then_some(Step::CertifyArchiver)
}

/// Whether what the operator shows is the newest that was given.
fn is_kept(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.seen.pki;
    let given = pki.given.get(&side).filter(|_| side == Side::Client);
    let kept = pki.caller.as_ref().and_then(|caller| caller.pair.as_ref());
    given.is_none_or(|given| kept == Some(&given.caller))
}

/// How long those that have copies of a CA's certificate, or of one that it signed, may take to replace them.
fn grace(facts: &Facts<'_>, side: Side) -> Duration {
    match side {
        Side::Client => duration::of(&facts.seen.spec.tls.client.bundle_grace).unwrap_or_default(),
        Side::Peer => Duration::ZERO,
    }
}

/// Whether who had copies of a CA, that was replaced at a time, has had long enough.
fn is_over(facts: &Facts<'_>, side: Side, since: Timestamp) -> bool {
    after(since, grace(facts, side)) <= facts.seen.now
}

/// Whether something is true of all members of the cluster and of all that may soon be. One that is
/// down is not known.
fn everybody(facts: &Facts<'_>, test: impl Fn(i64) -> bool) -> bool {
    let listed = facts.voters.iter().chain(&facts.learners);
    let mut listed = listed.map(|member| facts.number(member));
    facts.seen.list.is_some()
        && listed.all(|number| number.is_some_and(&test))
        && running(facts).all(&test)
}

/// Whether a member was seen to believe all that it is to, and to take a certificate of the newest CA.
fn believes(facts: &Facts<'_>, side: Side, number: i64) -> bool {
    let bundle = facts
        .seen
        .pki
        .trust
        .as_ref()
        .map(|trust| trust.sha256(side));
    shown(facts, number).is_some_and(|shown| {
        let port = shown.of(side);
        !port.certificate.is_empty() && Some(&port.bundle) == bundle.as_ref()
    })
}

/// Whether all that is in use was signed by the CA that signs now, or is what was given.
fn is_reissued(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.seen.pki;
    let given = pki.given.get(&side).map(Given::certificate);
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
        && all_show(facts)
}

/// Whether something is left that certificates from elsewhere take the place of: as long as there is a Secret for
/// clients, what they show is believed, and as long as there is our own CA, what the operator shows.
fn has_own(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.seen.pki;
    let clients = side == Side::Client && pki.clients.is_some();
    clients || pki.authority(side).is_some()
}

/// Whether members still believe a CA that is given no longer.
fn has_older(facts: &Facts<'_>, side: Side, given: &Given) -> bool {
    let trust = facts.seen.pki.trust.as_ref().map(|trust| trust.of(side));
    let believed = Certificate::read(trust.unwrap_or_default());
    let known = Certificate::read(&given.trusted);
    believed.iter().any(|believed| !known.contains(believed))
}

/// Secrets of members of which nothing else is left, and those in whose place others are used. Clients
/// have some time to change over.
fn discard(facts: &Facts<'_>) -> Option<Step> {
    let (names, pki) = (&facts.seen.names, &facts.seen.pki);
    let gone = pki.members.iter().filter(|(number, _)| {
        let seen = facts.seen.members.get(number);
        let pod = seen.is_some_and(|seen| seen.pod.is_some());
        !pod && !facts.traces(**number) && facts.listed(**number).is_none()
    });
    let gone = gone.map(|(number, leaves)| (names.certificates(*number), &leaves.target));
    let replaced = pki.given.keys().filter(|side| is_reissued(facts, **side));
    let replaced = replaced.flat_map(|side| {
        let authority = pki.authority(*side);
        let clients = pki.clients.as_ref().filter(|clients| {
            let since = clients.since.filter(|_| *side == Side::Client);
            since.is_some_and(|since| is_over(facts, *side, since))
        });
        let authority = authority.map(|own| (names.authority(*side), &own.target));
        let clients = clients.map(|own| (names.client_secret(), &own.target));
        authority.into_iter().chain(clients)
    });
    let unused = pki.caller.as_ref();
    let unused = unused.filter(|_| !pki.given.contains_key(&Side::Client));
    let unused = unused.map(|own| (names.caller_secret(), &own.target));
    let (name, secret) = gone.chain(replaced).chain(unused).next()?;
    Some(Step::Discard {
        name,
        secret: secret.clone(),
    })
}

/// What a cluster that has left TLS no longer needs.
fn clear(facts: &Facts<'_>) -> Option<Step> {
    let (names, pki) = (&facts.seen.names, &facts.seen.pki);
    let mut members = facts.seen.members.values();
    if members.any(|seen| covers(names, seen).any(Cover::has_certificates)) {
        return None;
    }
    let authorities = Side::ALL.into_iter().filter_map(|side| {
        let authority = pki.authority(side)?;
        Some((names.authority(side), &authority.target))
    });
    let clients = pki.clients.iter();
    let clients = clients.map(|own| (names.client_secret(), &own.target));
    let members = pki.members.iter();
    let members = members.map(|(number, own)| (names.certificates(*number), &own.target));
    let caller = pki.caller.iter();
    let caller = caller.map(|own| (names.caller_secret(), &own.target));
    let mut secrets = authorities.chain(clients).chain(caller).chain(members);
    if let Some((name, secret)) = secrets.next() {
        let secret = secret.clone();
        return Some(Step::Discard { name, secret });
    }
    let trust = pki.trust.as_ref();
    trust.map(|trust| Step::Unpublish(trust.target.clone()))
}

/// What the ports of a member's pod take, and those of its next one.
pub(super) fn covers(names: &Names, seen: &Seen) -> impl Iterator<Item = Cover> {
    let set = seen.set.as_ref().map(|set| &set.made);
    let pod = seen.pod.as_ref().map(|pod| &pod.made);
    let made = set.into_iter().chain(pod);
    made.map(|made| names.cover_of(made))
}

/// Whether all members show what they are to, and so believe each other.
pub(super) fn all_show(facts: &Facts<'_>) -> bool {
    everybody(facts, |number| {
        let expected = facts.seen.pki.expected(number);
        expected.is_some() && shown(facts, number) == expected.as_ref()
    })
}

/// Whether a member is still to take new files, which no watch tells of.
pub(super) fn is_pending(facts: &Facts<'_>) -> bool {
    facts.seen.names.cover().has_certificates() && unproven(facts).is_some()
}

/// What is told of certificates.
pub(super) fn status(facts: &Facts<'_>) -> TlsStatus {
    let seen = facts.seen;
    let (enabled, change) = (seen.names.secure, tls::stage(facts));
    let clients_said = tls::said_before(facts);
    if !seen.names.cover().has_certificates() {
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
    if let Some(given) = facts.seen.pki.given.get(&side) {
        let trusted = Certificate::read(&given.trusted).into_iter().next()?;
        return Some(AuthorityStatus {
            not_after: Time(trusted.until),
            name: trusted.name,
            rotation: if !has_own(facts, side) && !has_older(facts, side, given) {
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
        });
    }
    let authority = facts.seen.pki.authority(side)?;
    let next = authority.next.as_ref().map(|issuer| &issuer.certificate);
    let certificate = signer(authority).or(next)?;
    let wait = awaited_clients(facts).filter(|_| side == Side::Client);
    Some(AuthorityStatus {
        name: certificate.name.clone(),
        not_after: Time(certificate.until),
        next: next
            .filter(|next| *next != certificate)
            .map(|next| next.name.clone()),
        waits_for_clients_until: wait.map(|wait| Time(wait.until)),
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

/// Members that a certificate from elsewhere is not good for.
fn unnamed(facts: &Facts<'_>) -> Option<Because> {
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
    Some(Because::new("SANMismatch", message))
}

/// Names by which clients are to come, and that a certificate from elsewhere is not good for. Members use it all
/// the same: others come by the names that it has.
fn unmet(facts: &Facts<'_>) -> Option<Because> {
    let given = facts.seen.pki.given.get(&Side::Client)?;
    let own = given.certificate()?;
    let more = facts.seen.spec.tls.client.extra_sans.iter();
    let missing = more.filter(|host| !own.is_for(host));
    let missing: Vec<&str> = missing.map(String::as_str).collect();
    let message = format!(
        "the certificate in the Secret {} is not valid for {}, which spec.tls.client.extraSANs lists. Members use it, \
         but clients that connect by these names refuse it",
        given.secret,
        missing.join(", ")
    );
    (!missing.is_empty()).then(|| Because::new("SANMismatch", message))
}

/// The condition that certificates are good and in use.
pub fn condition(facts: &Facts<'_>) -> (bool, Because) {
    let seen = facts.seen;
    if !seen.names.cover().has_certificates() {
        let message = "TLS is disabled, by spec.tls.enabled or since the cluster was created";
        let plain = || (true, Because::new("TLSDisabled", message));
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
        return (false, Because::new(reason, message));
    }
    if let Some(because) = unnamed(facts).or_else(|| unmet(facts)) {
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
        return (false, Because::new("CAKeyLost", message));
    }
    if let Some(number) = unproven(facts) {
        let member = seen.names.member(number);
        let message = format!("waiting until member {member} uses its new certificates");
        return (false, Because::new("MembersReload", message));
    }
    if let Some(because) = tls::progress(facts) {
        return (false, because);
    }
    let rotating = Side::ALL.into_iter().find(|side| {
        let told = authority_status(facts, *side);
        told.is_some_and(|told| told.rotation.is_some())
    });
    match rotating {
        Some(side) => {
            let message = match awaited_clients(facts) {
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
            (true, Because::new("CARotation", message))
        }
        None => {
            let message = "all members use their current certificates";
            (true, Because::new("CertificatesInUse", message))
        }
    }
}
