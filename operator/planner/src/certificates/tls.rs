//! Enabling or disabling TLS on a running cluster, while every member stays reachable for peers and clients.
//!
//! 1. Every member is restarted to accept connections with and without TLS.
//! 2. The peer URLs in etcd's member list and the client endpoints change to the new scheme.
//! 3. Clients switch at their own pace. Only a user can confirm that all have, by an annotation.
//! 4. Every member is restarted to accept only the new scheme.
//!
//! An annotation from before the change began is ignored, because clients may have connected with the old scheme since.

use crds::status::TlsChange;

use crate::{
    certificates::loaded::have_all_reloaded,
    facts::Facts,
    message::{ConditionReason, Reason, remedy::Remedy, stall::Stall},
    names::{CLIENTS_MOVED, TlsMode},
    observed::member::ObservedMember,
    step::{EtcdStep, Step, change::StatusChange, verdict::Verdict, wait::Awaited},
};

/// The annotation value that confirms a change to TLS (`uses_tls`) or away from it.
fn confirmation_value(uses_tls: bool) -> &'static str {
    if uses_tls { "tls" } else { "plain" }
}

/// The value of the clients-moved annotation, if it was set before the current change and so confirms nothing. It is
/// stored in `status.tls.clientsSaid`, and is ignored until the annotation changes.
pub(crate) fn stale_confirmation(facts: &Facts<'_>) -> Option<String> {
    let valid_values = [true, false].map(confirmation_value);
    let confirmation = facts
        .observed
        .annotations
        .get(CLIENTS_MOVED)
        .filter(|value| valid_values.contains(&value.as_str()));
    let needs_confirmation = matches!(
        current_stage(facts),
        Some(TlsChange::Preparing | TlsChange::ChangingOver)
    );
    // Outside of a change, any value of the annotation is stale. During one, only the value that was stored as stale is.
    let stored = facts
        .observed
        .status
        .tls
        .as_ref()
        .filter(|_| needs_confirmation);
    let is_stale = stored.is_none_or(|stored| stored.clients_said.as_ref() == confirmation);
    confirmation.filter(|_| is_stale).cloned()
}

/// Whether the spec enables TLS. If the field is unset, the current mode is kept.
fn is_tls_desired(facts: &Facts<'_>) -> bool {
    facts
        .observed
        .spec
        .tls
        .enabled
        .unwrap_or(facts.observed.names.uses_tls)
}

/// Whether any TLS Secret or the CA bundle is left.
fn has_tls_objects(facts: &Facts<'_>) -> bool {
    let pki = &facts.observed.pki;
    let has_ca = pki.client.is_some() || pki.peer.is_some();
    has_ca || pki.client_secret.is_some() || pki.ca_bundles.is_some() || !pki.members.is_empty()
}

/// The stage of the current change, also after the status was lost.
pub(crate) fn current_stage(facts: &Facts<'_>) -> Option<TlsChange> {
    let names = &facts.observed.names;
    match &facts.observed.status.tls {
        Some(stored) => stored.change,
        None if names.accepts_tls_and_plaintext => Some(TlsChange::ChangingOver),
        None => (!names.uses_tls && has_tls_objects(facts)).then_some(TlsChange::Finishing),
    }
}

/// Whether all pods and pod templates have this TLS mode.
fn all_have_mode(facts: &Facts<'_>, tls_mode: TlsMode) -> bool {
    facts
        .observed
        .members
        .values()
        .all(|member| tls_modes(member).all(|actual| actual == tls_mode))
}

/// The next step of enabling or disabling TLS. This rule runs only while no operation is in progress.
pub(crate) fn plan_tls_change(facts: &Facts<'_>) -> Option<Verdict> {
    facts.cluster_id.as_ref()?;
    let names = &facts.observed.names;
    let should_use_tls = is_tls_desired(facts);
    let tls_status = facts.status.tls.as_ref()?;
    // The next pass observes the new stage, and goes on from there.
    let enter = |enabled, stage, message: &str| {
        Some(
            Verdict::wait(Awaited::Certificates, Reason::ChangingTLS, message)
                .with(StatusChange::Tls(enabled, stage)),
        )
    };

    // Preparing: restart all members to accept both schemes, then switch to the desired one.
    if names.uses_tls != should_use_tls {
        // With authentication but no TLS, members would refuse the operator, which could not even revert the change.
        if !should_use_tls && facts.observed.is_auth_enabled != Some(false) {
            return None;
        }
        if tls_status.change != Some(TlsChange::Preparing) {
            return enter(
                tls_status.enabled,
                Some(TlsChange::Preparing),
                "restarting members to accept connections with and without TLS",
            );
        }
        let exists = |number: i64| facts.observed.members.contains_key(&number);
        let all_exist = facts.numbers_in_member_list().all(exists);
        // Disabling TLS does not need valid certificates.
        let are_certificates_ready = !should_use_tls || have_all_reloaded(facts);
        if all_exist && are_certificates_ready && all_have_mode(facts, TlsMode::Both) {
            return enter(
                should_use_tls,
                Some(TlsChange::ChangingOver),
                "all members accept connections with and without TLS: switching the peer URLs and client endpoints",
            );
        }
        return None;
    }

    let stage = tls_status.change?;
    // Finishing: the change ends when all members have only the new scheme, and no unused TLS object is left.
    if !names.accepts_tls_and_plaintext {
        if all_have_mode(facts, names.tls_mode()) && (names.uses_tls || !has_tls_objects(facts)) {
            return enter(
                tls_status.enabled,
                None,
                "all members accept only what the spec sets",
            );
        }
        return None;
    }

    // ChangingOver: update the peer URLs, then wait for a user to confirm that all clients have switched.
    if let Some(step) = update_peer_url(facts) {
        let message = "updating the members' peer URLs";
        return Some(Verdict::working(step, Reason::ChangingTLS, message));
    }

    // `clients_said` holds an annotation value from before this change, which does not count.
    let confirmation = facts.observed.annotations.get(CLIENTS_MOVED);
    let is_fresh_confirmation = confirmation != tls_status.clients_said.as_ref();
    let is_confirmed = is_fresh_confirmation
        && confirmation.map(String::as_str) == Some(confirmation_value(should_use_tls));
    // A change that was reverted while preparing never changed the client endpoints, so it needs no confirmation.
    if facts.all_voters_healthy() && (is_confirmed || stage == TlsChange::Preparing) {
        return enter(
            tls_status.enabled,
            Some(TlsChange::Finishing),
            "restarting members to accept only what the spec sets",
        );
    }
    None
}

/// Updates the next peer URL in etcd's member list that differs from the desired one.
fn update_peer_url(facts: &Facts<'_>) -> Option<Step> {
    let names = &facts.observed.names;
    let listed = facts.voters.iter().chain(&facts.learners);
    let mut url_updates = listed.filter_map(|entry| {
        let member = facts.member_number(entry)?;
        let is_up_to_date = entry.peer_urls == [names.desired_peer_url(member)];
        (!is_up_to_date).then_some(Step::Etcd(EtcdStep::MoveMember {
            member,
            id: entry.id,
        }))
    });
    let step = url_updates.next()?;
    Some(if facts.all_voters_healthy() {
        step
    } else {
        Step::Wait(Awaited::Members)
    })
}

/// Reports that authentication locks the operator out, or that it would if TLS were disabled as the spec asks. Its
/// client certificate or root's password identifies the operator.
pub(crate) fn authentication_lockout(facts: &Facts<'_>) -> Option<Stall> {
    let uses_tls = facts.observed.names.uses_tls;
    let mut members = facts.observed.members.keys();
    let is_refused = members.any(|number| facts.refuses_operator(*number));
    let stall = |cause: &str, remedy| {
        Stall::new(
            Reason::AuthenticationOn,
            format!("authentication is enabled, and {cause}"),
            remedy,
        )
    };
    let disable = || Remedy::elsewhere("disable authentication ('etcdctl auth disable')");
    Some(if is_refused && uses_tls {
        let remedy =
            "give the certificate in spec.tls.client.secretRef.operatorClient the common name root";
        stall(
            "members refuse the operator: its certificate names no user",
            Remedy::elsewhere(remedy),
        )
    } else if is_refused && facts.observed.spec.root_password().is_some() {
        let remedy = "put the password of root into the Secret of spec.auth.rootPasswordSecretRef";
        stall("the operator cannot log in", Remedy::elsewhere(remedy))
            .note("A login also needs a quorum")
    } else if is_refused {
        let cause = "members refuse the operator, which has no user without TLS. Clients are served, but the operator \
                     cannot repair or change the cluster";
        stall(cause, disable())
            .in_case("Then", Remedy::set("spec.tls.enabled", true))
            .note("Enable authentication again when status.tls.enabled is true")
    } else if facts.observed.is_auth_enabled == Some(true) {
        let cause = "without TLS members would refuse the operator, so TLS stays enabled";
        stall(cause, Remedy::set("spec.tls.enabled", true)).or(disable())
    } else {
        return None;
    })
}

/// The reason and message for a change in progress.
pub(crate) fn tls_change_progress(facts: &Facts<'_>) -> Option<ConditionReason> {
    let (old_mode, new_mode) = if is_tls_desired(facts) {
        ("without TLS", "with TLS")
    } else {
        ("with TLS", "without TLS")
    };

    let message = match current_stage(facts)? {
        TlsChange::Preparing => format!(
            "restarting members one by one to accept connections with and without TLS; clients still connect {old_mode}"
        ),
        TlsChange::ChangingOver => {
            let value = confirmation_value(is_tls_desired(facts));
            let stale_hint = match stale_confirmation(facts) {
                Some(confirmation) if confirmation == value => {
                    ". The existing annotation is older than this change and is ignored: remove it first"
                }
                _ => "",
            };
            let message = format!(
                "members accept connections with and without TLS. Change all clients to the endpoints in the status, \
                 {new_mode}. Then annotate the cluster with {CLIENTS_MOVED}={value}: after that, connections {old_mode} are \
                 refused{stale_hint}"
            );
            return Some(ConditionReason::new(Reason::ClientsChangeOver, message));
        }
        TlsChange::Finishing => {
            format!("restarting members one by one to accept only connections {new_mode}")
        }
    };
    Some(ConditionReason::new(Reason::ChangingTLS, message))
}

/// The TLS modes of a member's pod template and pod.
pub(crate) fn tls_modes(member: &ObservedMember) -> impl Iterator<Item = TlsMode> {
    let set_template = member.stateful_set.as_ref().map(|set| &set.template);
    let pod_template = member.pod.as_ref().map(|pod| &pod.template);
    let templates = set_template.into_iter().chain(pod_template);
    templates.map(|template| template.tls_mode)
}
