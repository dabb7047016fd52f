//! Enabling or disabling TLS on a running cluster, while every member stays reachable for peers and clients.
//!
//! 1. Every member is restarted to accept connections with and without TLS.
//! 2. The peer URLs in etcd's member list and the client endpoints change to the new scheme.
//! 3. Clients switch at their own pace. Only a user can confirm that all have, by an annotation.
//! 4. Every member is restarted to accept only the new scheme.
//!
//! An annotation from before the change began is ignored, because clients may have connected with the old scheme since.

use crds::{EtcdClusterStatus, status::TlsChange};

use crate::{names::CLIENTS_MOVED, pki::TlsMode};

use super::{
    ConditionReason, Facts, Step, Verdict,
    certificates::{have_all_reloaded, tls_modes},
};

/// The annotation value that confirms a change to TLS (`secure`) or away from it.
fn annotation_value(secure: bool) -> &'static str {
    if secure { "tls" } else { "plain" }
}

/// The annotation value from before the current change, as long as the annotation still has it.
pub(super) fn stale_confirmation(facts: &Facts<'_>) -> Option<String> {
    let confirmed = facts.seen.annotations.get(CLIENTS_MOVED);
    let confirmed = confirmed.filter(|confirmed| {
        [true, false]
            .map(annotation_value)
            .contains(&confirmed.as_str())
    });
    let asks = matches!(
        current_stage(facts),
        Some(TlsChange::Preparing | TlsChange::ChangingOver)
    );
    let latched = facts.seen.status.tls.as_ref().filter(|_| asks);
    let is_old = latched.is_none_or(|latched| latched.clients_said.as_ref() == confirmed);
    confirmed.filter(|_| is_old).cloned()
}

/// Whether the spec enables TLS. If the field is unset, the current mode is kept.
fn is_tls_desired(facts: &Facts<'_>) -> bool {
    facts
        .seen
        .spec
        .tls
        .enabled
        .unwrap_or(facts.seen.names.secure)
}

/// Whether any TLS Secret or the CA bundle is left.
fn has_tls_objects(facts: &Facts<'_>) -> bool {
    let pki = &facts.seen.pki;
    let authorities = pki.client.is_some() || pki.peer.is_some();
    authorities || pki.clients.is_some() || pki.trust.is_some() || !pki.members.is_empty()
}

/// The stage of the current change, also after the status was lost.
pub(super) fn current_stage(facts: &Facts<'_>) -> Option<TlsChange> {
    let names = &facts.seen.names;
    match &facts.seen.status.tls {
        Some(latched) => latched.change,
        None if names.both => Some(TlsChange::ChangingOver),
        None => (!names.secure && has_tls_objects(facts)).then_some(TlsChange::Finishing),
    }
}

/// Whether all pods and pod templates have this TLS mode.
fn all_have_mode(facts: &Facts<'_>, cover: TlsMode) -> bool {
    let names = &facts.seen.names;
    let mut members = facts.seen.members.values();
    members.all(|seen| tls_modes(names, seen).all(|own| own == cover))
}

/// The next step of enabling or disabling TLS. No operation is in progress.
pub(super) fn plan_tls_change(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    facts.cluster_id.as_ref()?;
    let names = &facts.seen.names;
    let asked = is_tls_desired(facts);
    let state = status.tls.as_mut()?;
    let goes_on = |message: &str| Some(Verdict::working(Step::Wait, "ChangingTLS", message));
    if names.secure != asked {
        // With authentication but no TLS, members would refuse the operator, which could not even revert the change.
        if !asked && facts.seen.authenticates != Some(false) {
            return None;
        }
        if state.change != Some(TlsChange::Preparing) {
            state.change = Some(TlsChange::Preparing);
            return goes_on("restarting members to accept connections with and without TLS");
        }
        let there = |number: i64| facts.seen.members.contains_key(&number);
        let all = facts.listed_numbers().all(there);
        // Disabling TLS does not need valid certificates.
        let ready = !asked || have_all_reloaded(facts);
        if all && ready && all_have_mode(facts, TlsMode::Both) {
            state.enabled = asked;
            state.change = Some(TlsChange::ChangingOver);
            return goes_on(
                "all members accept connections with and without TLS: switching the peer URLs and client endpoints",
            );
        }
        return None;
    }
    let stage = state.change?;
    if !names.both {
        if all_have_mode(facts, names.tls_mode()) && (names.secure || !has_tls_objects(facts)) {
            state.change = None;
            return goes_on("all members accept only what the spec sets");
        }
        return None;
    }
    if let Some(step) = update_peer_url(facts) {
        let message = "updating the members' peer URLs";
        return Some(Verdict::working(step, "ChangingTLS", message));
    }
    let confirmed = facts.seen.annotations.get(CLIENTS_MOVED);
    let is_new = confirmed != state.clients_said.as_ref();
    let free = is_new && confirmed.map(String::as_str) == Some(annotation_value(asked));
    // A change that was reverted while preparing never changed the client endpoints, so it needs no confirmation.
    if facts.all_voters_healthy() && (free || stage == TlsChange::Preparing) {
        state.change = Some(TlsChange::Finishing);
        return goes_on("restarting members to accept only what the spec sets");
    }
    None
}

/// Updates the next peer URL in etcd's member list that differs from the desired one.
fn update_peer_url(facts: &Facts<'_>) -> Option<Step> {
    let names = &facts.seen.names;
    let listed = facts.voters.iter().chain(&facts.learners);
    let mut other = listed.filter_map(|entry| {
        let member = facts.member_number(entry)?;
        let known = entry.peer_urls == [names.called_url(member)];
        (!known).then_some(Step::MoveMember {
            member,
            id: entry.id,
        })
    });
    let step = other.next()?;
    Some(if facts.all_voters_healthy() {
        step
    } else {
        Step::Wait
    })
}

/// Reports that authentication locks the operator out, or would without TLS: only its client certificate identifies it
/// as root.
pub fn authentication_lockout(facts: &Facts<'_>) -> Option<ConditionReason> {
    let secure = facts.seen.names.secure;
    let mut members = facts.seen.members.keys();
    let is_refused = members.any(|number| facts.refuses_operator(*number));
    let message = if is_refused && secure {
        "authentication is enabled, and members refuse the operator: its certificate names no user. The \
         certificate in spec.tls.client.secretRef.operatorClient needs the common name root"
    } else if is_refused {
        "authentication is enabled, and members refuse the operator, which has no user without TLS. Clients are \
         served, but the operator cannot repair or change the cluster. Disable authentication ('etcdctl auth \
         disable'), set spec.tls.enabled to true, and enable authentication again when status.tls.enabled is true"
    } else if facts.seen.authenticates == Some(true) {
        "authentication is enabled, and without TLS members would refuse the operator, so TLS stays enabled. Set \
         spec.tls.enabled to true, or disable authentication ('etcdctl auth disable')"
    } else {
        return None;
    };
    Some(ConditionReason::new("AuthenticationOn", message))
}

/// The reason and message for a change in progress.
pub(super) fn progress(facts: &Facts<'_>) -> Option<ConditionReason> {
    let (old, new) = if is_tls_desired(facts) {
        ("without TLS", "with TLS")
    } else {
        ("with TLS", "without TLS")
    };
    let message = match current_stage(facts)? {
        TlsChange::Preparing => format!(
            "restarting members one by one to accept connections with and without TLS; clients still connect {old}"
        ),
        TlsChange::ChangingOver => {
            let word = annotation_value(is_tls_desired(facts));
            let old_answer = match stale_confirmation(facts) {
                Some(confirmed) if confirmed == word => {
                    ". The existing annotation is older than this change and is ignored: remove it first"
                }
                _ => "",
            };
            let message = format!(
                "members accept connections with and without TLS. Change all clients to the endpoints in the status, \
                 {new}. Then annotate the cluster with {CLIENTS_MOVED}={word}: after that, connections {old} are \
                 refused{old_answer}"
            );
            return Some(ConditionReason::new("ClientsChangeOver", message));
        }
        TlsChange::Finishing => {
            format!("restarting members one by one to accept only connections {new}")
        }
    };
    Some(ConditionReason::new("ChangingTLS", message))
}
