//! CA rotation.
//!
//! 1. `CreateNextCa` creates the next CA. Members and clients get it in their CA bundle.
//! 2. `SwitchToNextCa` makes it the signing CA, and members get certificates from it.
//! 3. `RemoveOldCas` drops the old CA from the bundle when none of its certificates is in use.
//!
//! The next step follows from the CA Secrets and the client Secret alone, so a restarted operator continues.
//!
//! Many clients, including etcd's Go client, read `ca.crt` only when they start. So step 2 waits for the duration
//! `bundleGrace` after the client Secret got the new CA. Until then the old CA keeps signing, also for new members.
//! Clients get certificates of the new CA as soon as all members trust it, so each client needs only one restart.
//!
//! The archiver gets a new pod after steps 1 and 2. The next step waits while its old pod runs.

use std::time::Duration;

use jiff::Timestamp;

use crate::{
    certificates::{
        loaded::{
            are_certificates_reissued, holds_for_all_members, members_with_running_pod,
            trusts_bundle,
        },
        trust::{grace_period, is_grace_over, signer},
    },
    facts::Facts,
    names::Side,
    pki::{Certificate, LEAF_LIFETIME, is_reload_over},
    step::certificates::CertificateStep,
    time::saturating_add,
};

/// The maximum number of old CAs that are trusted beside the signing one. At this number a further rotation waits.
const MAX_OLD_CAS: usize = 3;

/// How long a step waits for an archiver that cannot be updated. Its kubelet has refreshed the files long before.
const ARCHIVER_TIME: Duration = Duration::from_mins(8);

/// The time in which a rotation of the client CA waits for clients to restart.
pub(crate) struct WaitForClients {
    /// The name of the new CA.
    pub ca: String,
    /// When the wait ends by itself.
    pub until: Timestamp,
}

/// The next step of a CA rotation.
pub(crate) fn rotate(facts: &Facts<'_>, side: Side) -> Option<CertificateStep> {
    let observed = facts.observed;
    if observed.pki.external.contains_key(&side) {
        return None;
    }
    let authority = observed.pki.authority(side)?;
    let ca_secret = authority.preconditions.clone();
    let ca_changed_at = authority.since.unwrap_or(observed.now);
    let has_leaked = |ca: &Certificate| observed.pki.leaked.contains(&ca.name);
    let next = authority.next.as_ref().map(|next| &next.certificate);
    if next.is_some_and(has_leaked) {
        // The next CA has signed nothing that is in use, so it can simply be replaced.
        return Some(CertificateStep::CreateNextCa {
            side,
            authority: ca_secret,
        });
    }

    let waits_for_archiver = side == Side::Client
        && observed.now < saturating_add(ca_changed_at, ARCHIVER_TIME)
        && has_archiver_old_files(facts, signer(authority));
    let clients_have_next_ca =
        side == Side::Peer || (could_clients_load_ca(facts, ca_changed_at) && !waits_for_archiver);
    let Some(current) = signer(authority) else {
        // The signing CA has no key, so no certificate can be issued until the switch to the next CA. The switch
        // therefore does not wait for a member that:
        // - is down: it rereads its files when it starts;
        // - has lost its Secret: the kubelet does not update a volume with a missing source;
        // - has an expired certificate: it cannot prove its trust, and has nothing to lose.
        let members_trust_next_ca =
            members_with_running_pod(facts).all(|number| match observed.pki.members.get(&number) {
                Some(certificates) => {
                    let is_expired = certificates
                        .for_side(side)
                        .is_some_and(|certificate| certificate.until <= observed.now);
                    is_expired || trusts_bundle(facts, side, number)
                }
                None => true,
            });
        // No client gains by a wait during which all members are down, and one of them for lack of certificates.
        let mut numbers = observed.members.keys();
        let is_down = members_with_running_pod(facts).next().is_none()
            && numbers.any(|number| !observed.pki.members.contains_key(number));
        let can_switch = members_trust_next_ca && (clients_have_next_ca || is_down);
        return (can_switch && next.is_some()).then_some(CertificateStep::SwitchToNextCa {
            side,
            authority: ca_secret,
        });
    };

    if next.is_some() {
        let waits_for_clients = side == Side::Client && wait_for_clients(facts).is_some();
        let can_switch = clients_have_next_ca
            && !waits_for_clients
            && holds_for_all_members(facts, |number| trusts_bundle(facts, side, number));
        return can_switch.then_some(CertificateStep::SwitchToNextCa {
            side,
            authority: ca_secret,
        });
    }

    let is_requested = observed.pki.rotation_request.is_some()
        && observed.pki.rotation_request != authority.handled_request;
    // A rotation by age has years of slack, and waits for a maintenance window unless the CA is about to expire.
    let is_due_by_age = current.renewal_time() <= observed.now && observed.maintenance.is_allowed();
    let is_due = is_requested || is_due_by_age || current.urgent_renewal_time() <= observed.now;
    if has_leaked(current) || (is_due && authority.old.len() < MAX_OLD_CAS) {
        return Some(CertificateStep::CreateNextCa {
            side,
            authority: ca_secret,
        });
    }

    if authority.old.is_empty() || waits_for_archiver || !are_certificates_reissued(facts, side) {
        return None;
    }
    // The key of a leaked CA allows access as root, so there is no grace period. Clients that still present a
    // certificate of that CA must load their new one.
    let has_old_ca_leaked = authority.old.iter().any(has_leaked);
    (has_old_ca_leaked || is_grace_over(facts, side, ca_changed_at)).then_some(
        CertificateStep::RemoveOldCas {
            side,
            authority: ca_secret,
        },
    )
}

/// Whether the archiver may still use the files from before the last change of the CAs. A pod that does not run reads
/// the new ones when it starts.
fn has_archiver_old_files(facts: &Facts<'_>, signer: Option<&Certificate>) -> bool {
    let observed = facts.observed;
    let issuer_and_signer = observed.pki.archiver_issuer().zip(signer);
    observed.backups.runs_outdated_archiver
        || issuer_and_signer.is_some_and(|(issuer, signer)| issuer != signer.name)
}

/// Whether clients had time to load the newest CA. The time counts from when the client Secret got it, which may be
/// late. If a member's certificate has expired, clients fail anyway, so it counts from `ca_changed_at`.
fn could_clients_load_ca(facts: &Facts<'_>, ca_changed_at: Timestamp) -> bool {
    let pki = &facts.observed.pki;
    let now = facts.observed.now;
    let client_secret = pki
        .client_secret
        .as_ref()
        .filter(|_| !has_expired_member_certificate(facts));
    let bundle = pki.trusted_by_clients().unwrap_or_default();
    match client_secret {
        Some(secret) => secret.has_been_loaded(&bundle, now),
        None => is_reload_over(ca_changed_at, now),
    }
}

/// Whether clients refuse a member already, since its certificate has expired.
fn has_expired_member_certificate(facts: &Facts<'_>) -> bool {
    let members = facts.observed.pki.members.values();
    let mut presented = members.filter_map(|certificates| certificates.client.as_ref());
    presented.any(|certificate| certificate.until <= facts.observed.now)
}

/// The wait for clients that read `ca.crt` before the newest CA was in it. `None` when it is over, or when a user has
/// ended it.
fn wait_for_clients(facts: &Facts<'_>) -> Option<WaitForClients> {
    let pki = &facts.observed.pki;
    let authority = pki.client.as_ref()?;
    let mut older_cas = authority.trusted_cas();
    let newest = older_cas.pop()?;
    let has_older_ca_leaked = older_cas.iter().any(|ca| pki.leaked.contains(&ca.name));
    if has_older_ca_leaked
        || pki.clients_trust.contains(&newest.name)
        || has_expired_member_certificate(facts)
    {
        return None;
    }
    // The wait starts at the last change of the client Secret. The later switch of the signing CA does not change it.
    let since = match &pki.client_secret {
        Some(client_secret) => client_secret.since?,
        None => authority.since?,
    };
    let mut until = saturating_add(since, grace_period(facts, Side::Client));
    if let (Some(current), Some(_)) = (signer(authority), &authority.next) {
        // The wait ends one certificate lifetime before the signing CA expires. No certificate outlives its CA, and
        // clients would refuse all members when the CA expires.
        let latest_end = current.until.checked_sub(LEAF_LIFETIME);
        until = until.min(latest_end.unwrap_or(since));
    }
    // Round down to whole seconds, as Kubernetes stores the time in the status.
    let until = Timestamp::from_second(until.as_second()).unwrap_or(until);
    (facts.observed.now < until).then(|| WaitForClients {
        ca: newest.name.clone(),
        until,
    })
}

/// Whether a member keeps a server certificate of an old CA, because clients may not trust the new CA yet. That happens
/// if the old CA's key was lost.
pub(crate) fn is_kept_for_old_clients(facts: &Facts<'_>, certificate: &Certificate) -> bool {
    let now = facts.observed.now;
    let authority = facts.observed.pki.client.as_ref();
    let mut old_cas = authority.into_iter().flat_map(|authority| &authority.old);
    let is_valid = now < certificate.urgent_renewal_time() && !certificate.is_not_yet_valid(now);
    is_valid && old_cas.any(|ca| ca.name == certificate.issuer) && wait_for_clients(facts).is_some()
}

/// The wait for clients, if the rotation in progress is in that phase.
pub(crate) fn ongoing_wait_for_clients(facts: &Facts<'_>) -> Option<WaitForClients> {
    let pki = &facts.observed.pki;
    let authority = pki.client.as_ref()?;
    // The wait is reported only once the client Secret has a certificate of the next CA. A client that restarted
    // earlier would have to restart again.
    let next = authority
        .next
        .as_ref()
        .filter(|_| authority.current.is_some());
    let certificate = pki
        .client_secret
        .as_ref()
        .and_then(|secret| secret.certificate.as_ref());
    let is_signed_by_next_ca = next.is_some_and(|next| {
        certificate.is_some_and(|certificate| certificate.issuer == next.certificate.name)
    });
    let mut presented = pki
        .members
        .values()
        .flat_map(|certificates| &certificates.client);
    let is_waiting = is_signed_by_next_ca
        || presented.any(|certificate| is_kept_for_old_clients(facts, certificate));
    wait_for_clients(facts).filter(|_| is_waiting && !pki.external.contains_key(&Side::Client))
}
