//! CA rotation.
//!
//! 1. `CreateNextCa` creates the next CA. Members and clients get it in their CA bundle.
//! 2. `SwitchToNextCa` makes it the signing CA, and members get certificates from it.
//! 3. `RemoveOldCas` drops the old CA from the bundle when none of its certificates is in use.
//!
//! The next step follows from the CA Secrets and the client Secret alone, so a restarted operator continues.
//!
//! Many clients, including etcd's Go client, read `ca.crt` only when they start. So members present certificates of the
//! old CA until `bundleGrace` after the client Secret got the new one. The old CA keeps its key for that time, and also
//! signs for new members. Clients get certificates of the new CA as soon as all members trust it, so one restart in
//! that time is enough.

use jiff::Timestamp;

use crate::{
    names::Side,
    pki::{Certificate, LEAF_LIFE, is_reload_over, step::Step},
    plan::Facts,
    time::saturating_add,
};

use super::{
    MAX_OLD_CAS, all_members, grace_period, is_grace_over, is_reissued, members_with_running_pod,
    signer, trusts_bundle,
};

/// The time in which a rotation of the client CA waits for clients to restart.
pub(super) struct ClientsWait {
    /// The name of the new CA.
    pub ca: String,
    /// When the wait ends by itself.
    pub until: Timestamp,
}

/// The next step of a CA rotation.
pub(super) fn rotate(facts: &Facts<'_>, side: Side) -> Option<Step> {
    let observed = facts.observed;
    if observed.pki.external.contains_key(&side) {
        return None;
    }
    let authority = observed.pki.authority(side)?;
    let target = authority.preconditions.clone();
    let since = authority.since.unwrap_or(observed.now);
    let has_leaked = |ca: &Certificate| observed.pki.leaked.contains(&ca.name);
    let next = authority.next.as_ref().map(|next| &next.certificate);
    if next.is_some_and(has_leaked) {
        // It has signed nothing that is in use, so it can simply be replaced.
        return Some(Step::CreateNextCa {
            side,
            authority: target,
        });
    }

    let do_clients_trust = side == Side::Peer || is_known_to_clients(facts, since);
    let Some(current) = signer(authority) else {
        // No certificate can be issued until the switch, so it does not wait for a member that:
        // - is down: it rereads its files when it starts;
        // - has lost its Secret: the kubelet does not update a volume with a missing source;
        // - has an expired certificate: it cannot prove its trust, and has nothing to lose.
        let ready =
            members_with_running_pod(facts).all(|number| match observed.pki.members.get(&number) {
                Some(certificates) => {
                    let expired = certificates
                        .for_side(side)
                        .is_some_and(|certificate| certificate.until <= observed.now);
                    expired || trusts_bundle(facts, side, number)
                }
                None => true,
            });
        return (ready && do_clients_trust && next.is_some()).then_some(Step::SwitchToNextCa {
            side,
            authority: target,
        });
    };

    if next.is_some() {
        let waits = side == Side::Client && clients_wait(facts).is_some();
        let ready = do_clients_trust
            && !waits
            && all_members(facts, |number| trusts_bundle(facts, side, number));
        return ready.then_some(Step::SwitchToNextCa {
            side,
            authority: target,
        });
    }

    let is_requested = observed.pki.rotation_request.is_some()
        && observed.pki.rotation_request != authority.handled_request;
    // A rotation by age has years of slack, and waits for a maintenance window. A CA that is about to expire does not.
    let aged = current.renewal_time() <= observed.now && observed.maintenance.is_allowed();
    let due = is_requested || aged || current.urgent_renewal() <= observed.now;
    if has_leaked(current) || due && authority.old.len() < MAX_OLD_CAS {
        return Some(Step::CreateNextCa {
            side,
            authority: target,
        });
    }

    if authority.old.is_empty() || !is_reissued(facts, side) {
        return None;
    }
    // The key of a leaked CA allows access as root, so there is no grace period. Clients that still present a
    // certificate of that CA must load their new one.
    let leaked = authority.old.iter().any(has_leaked);
    (leaked || is_grace_over(facts, side, since)).then_some(Step::RemoveOldCas {
        side,
        authority: target,
    })
}

/// Whether clients had time to get the CA that was created at `since`. The content of the client Secret counts, because
/// its update may have been refused or late. Once a member's certificate has expired, clients have nothing to lose.
fn is_known_to_clients(facts: &Facts<'_>, since: Timestamp) -> bool {
    let pki = &facts.observed.pki;
    let now = facts.observed.now;
    let clients = pki.client_secret.as_ref().filter(|_| !has_expired(facts));
    let trusted = pki.trusted_by_clients().unwrap_or_default();
    clients.map_or_else(
        || is_reload_over(since, now),
        |clients| clients.has_been_loaded(&trusted, now),
    )
}

/// Whether clients refuse a member already, since its certificate has expired.
fn has_expired(facts: &Facts<'_>) -> bool {
    let members = facts.observed.pki.members.values();
    let mut presented = members.filter_map(|certificates| certificates.client.as_ref());
    presented.any(|own| own.until <= facts.observed.now)
}

/// The wait for clients that read `ca.crt` before the newest CA was in it. `None` when it is over, or when a user has
/// ended it.
fn clients_wait(facts: &Facts<'_>) -> Option<ClientsWait> {
    let pki = &facts.observed.pki;
    let authority = pki.client.as_ref()?;
    let mut before = authority.trusted_cas();
    let newest = before.pop()?;
    let leaked = before.iter().any(|ca| pki.leaked.contains(&ca.name));
    if leaked || pki.clients_trust.contains(&newest.name) || has_expired(facts) {
        return None;
    }
    // The client Secret does not change when the new CA begins to sign for members, so this is when it got both CAs.
    let since = match &pki.client_secret {
        Some(clients) => clients.since?,
        None => authority.since?,
    };
    let mut until = saturating_add(since, grace_period(facts, Side::Client));
    if let (Some(current), Some(_)) = (signer(authority), &authority.next) {
        // No certificate outlives its CA, and clients would refuse all members when the CA expires.
        let last = current.until.checked_sub(LEAF_LIFE);
        until = until.min(last.unwrap_or(since));
    }
    let until = Timestamp::from_second(until.as_second()).unwrap_or(until);
    (facts.observed.now < until).then(|| ClientsWait {
        ca: newest.name.clone(),
        until,
    })
}

/// Whether a member keeps its server certificate although its CA no longer signs. The CA's key was lost, or deleted by
/// an older operator that did not wait for clients.
pub(super) fn is_held_for_clients(facts: &Facts<'_>, certificate: &Certificate) -> bool {
    let now = facts.observed.now;
    let authority = facts.observed.pki.client.as_ref();
    let mut old = authority.into_iter().flat_map(|authority| &authority.old);
    let is_valid = now < certificate.urgent_renewal() && !certificate.is_not_yet_valid(now);
    is_valid && old.any(|ca| ca.name == certificate.issuer) && clients_wait(facts).is_some()
}

/// The wait for clients, if the rotation in progress is in that phase.
pub(super) fn active_clients_wait(facts: &Facts<'_>) -> Option<ClientsWait> {
    let pki = &facts.observed.pki;
    let authority = pki.client.as_ref()?;
    // Until the client Secret has a certificate of the next CA, a restarted client would need a second restart.
    let next = authority
        .next
        .as_ref()
        .filter(|_| authority.current.is_some());
    let certificate = pki
        .client_secret
        .as_ref()
        .and_then(|certificate| certificate.certificate.as_ref());
    let announced = next.is_some_and(|next| {
        certificate.is_some_and(|certificate| certificate.issuer == next.certificate.name)
    });
    let mut presented = pki
        .members
        .values()
        .flat_map(|certificates| &certificates.client);
    let waits = announced || presented.any(|certificate| is_held_for_clients(facts, certificate));
    clients_wait(facts).filter(|_| waits && !pki.external.contains_key(&Side::Client))
}
