//! How a running cluster changes to TLS, or away from it, without a moment in which members or clients
//! cannot reach a member.
//!
//! First every member is restarted to take both. When all do, etcd's list says the new URLs, and clients
//! are led to what the spec asks for. They change over in their own time: only somebody who knows them
//! can say that all have. Then every member is restarted to take nothing else. What was said before a change
//! began is an answer to an earlier question, and somebody may have come in the other way since.

use crds::{EtcdClusterStatus, status::TlsChange};

use crate::{names::CLIENTS_MOVED, pki::Cover};

use super::{
    Because, Facts, Step, Verdict,
    certificates::{all_show, covers},
};

/// Value of the annotation that ends a change, by whether it is one to TLS.
fn word(secure: bool) -> &'static str {
    if secure { "tls" } else { "plain" }
}

/// What the annotation said before the change that is under way, as long as it still says so.
pub(super) fn said_before(facts: &Facts<'_>) -> Option<String> {
    let said = facts.seen.annotations.get(CLIENTS_MOVED);
    let said = said.filter(|said| [true, false].map(word).contains(&said.as_str()));
    let asks = matches!(
        stage(facts),
        Some(TlsChange::Preparing | TlsChange::ChangingOver)
    );
    let latched = facts.seen.status.tls.as_ref().filter(|_| asks);
    let is_old = latched.is_none_or(|latched| latched.clients_said.as_ref() == said);
    said.filter(|_| is_old).cloned()
}

/// Whether the spec asks for TLS; when it does not say, all stays as it is.
fn is_asked(facts: &Facts<'_>) -> bool {
    facts
        .seen
        .spec
        .tls
        .enabled
        .unwrap_or(facts.seen.names.secure)
}

/// Whether there are Secrets of a cluster that has left TLS, or its public bundle.
fn is_left(facts: &Facts<'_>) -> bool {
    let pki = &facts.seen.pki;
    let authorities = pki.client.is_some() || pki.peer.is_some();
    authorities || pki.clients.is_some() || pki.trust.is_some() || !pki.members.is_empty()
}

/// Where a change stands, also when the status that told it was lost.
pub(super) fn stage(facts: &Facts<'_>) -> Option<TlsChange> {
    let names = &facts.seen.names;
    match &facts.seen.status.tls {
        Some(latched) => latched.change,
        None if names.both => Some(TlsChange::ChangingOver),
        None => (!names.secure && is_left(facts)).then_some(TlsChange::Finishing),
    }
}

/// Whether all pods of all members, and those to come, take the same.
fn all_take(facts: &Facts<'_>, cover: Cover) -> bool {
    let names = &facts.seen.names;
    let mut members = facts.seen.members.values();
    members.all(|seen| covers(names, seen).all(|own| own == cover))
}

/// The next step of a change. Nothing else is in flight.
pub(super) fn change(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    facts.cluster_id.as_ref()?;
    let names = &facts.seen.names;
    let asked = is_asked(facts);
    let told = status.tls.as_mut()?;
    let goes_on = |message: &str| Some(Verdict::working(Step::Wait, "ChangingTLS", message));
    if names.secure != asked {
        // Without TLS members would refuse the operator, which could not even take the change back.
        if !asked && facts.seen.authenticates != Some(false) {
            return None;
        }
        if told.change != Some(TlsChange::Preparing) {
            told.change = Some(TlsChange::Preparing);
            return goes_on("restarting members to accept connections with and without TLS");
        }
        let there = |number: i64| facts.seen.members.contains_key(&number);
        let all = facts.enlisted().all(there);
        // Who leaves TLS needs no certificates that are good.
        let ready = !asked || all_show(facts);
        if all && ready && all_take(facts, Cover::Both) {
            told.enabled = asked;
            told.change = Some(TlsChange::ChangingOver);
            return goes_on(
                "all members accept both: they now connect to each other in the new way",
            );
        }
        return None;
    }
    let stage = told.change?;
    if !names.both {
        if all_take(facts, names.cover()) && (names.secure || !is_left(facts)) {
            told.change = None;
            return goes_on("all members accept only what the spec sets");
        }
        return None;
    }
    if let Some(step) = moved(facts) {
        let message = "updating the members' peer URLs";
        return Some(Verdict::working(step, "ChangingTLS", message));
    }
    let said = facts.seen.annotations.get(CLIENTS_MOVED);
    let is_new = said != told.clients_said.as_ref();
    let free = is_new && said.map(String::as_str) == Some(word(asked));
    // Clients were never led elsewhere by a change that was taken back.
    if facts.all_voters_healthy() && (free || stage == TlsChange::Preparing) {
        told.change = Some(TlsChange::Finishing);
        return goes_on("restarting members to accept only what the spec sets");
    }
    None
}

/// The next member whose URL in etcd's list is not the one by which it is to be called.
fn moved(facts: &Facts<'_>) -> Option<Step> {
    let names = &facts.seen.names;
    let listed = facts.voters.iter().chain(&facts.learners);
    let mut other = listed.filter_map(|line| {
        let member = facts.number(line)?;
        let known = line.peer_urls == [names.called_url(member)];
        (!known).then_some(Step::MoveMember {
            member,
            id: line.id,
        })
    });
    let step = other.next()?;
    Some(if facts.all_voters_healthy() {
        step
    } else {
        Step::Wait
    })
}

/// That authentication keeps the operator out, or would do so once the cluster has left TLS: nothing but its
/// certificate says that it is root.
pub fn nameless(facts: &Facts<'_>) -> Option<Because> {
    let secure = facts.seen.names.secure;
    let mut members = facts.seen.members.keys();
    let message = match members.any(|number| facts.refuses(*number)) {
        true if secure => {
            "authentication is enabled, and members refuse the operator: its certificate names no user. The \
             certificate in spec.tls.client.secretRef.operatorClient needs the common name root"
        }
        true => {
            "authentication is enabled, and members refuse the operator, which has no user without TLS. Clients are \
             served, but the operator cannot repair or change the cluster. Disable authentication ('etcdctl auth \
             disable'), set spec.tls.enabled to true, and enable authentication again when status.tls.enabled is true"
        }
        false if facts.seen.authenticates == Some(true) => {
            "authentication is enabled, and without TLS members would refuse the operator, so TLS stays enabled. Set \
             spec.tls.enabled to true, or disable authentication ('etcdctl auth disable')"
        }
        false => return None,
    };
    Some(Because::new("AuthenticationOn", message))
}

/// What is told of a change that is under way.
pub(super) fn progress(facts: &Facts<'_>) -> Option<Because> {
    let (old, new) = if is_asked(facts) {
        ("without TLS", "by TLS")
    } else {
        ("by TLS", "without TLS")
    };
    let message = match stage(facts)? {
        TlsChange::Preparing => format!(
            "restarting members one by one to accept connections with and without TLS; clients stay {old}"
        ),
        TlsChange::ChangingOver => {
            let word = word(is_asked(facts));
            let old_answer = match said_before(facts) {
                Some(said) if said == word => {
                    ". The existing annotation is older than this change and is ignored: remove it first"
                }
                _ => "",
            };
            let message = format!(
                "members accept connections with and without TLS. Change all clients to the endpoints in the status, \
                 {new}. Then annotate the cluster with {CLIENTS_MOVED}={word}: after that, connections {old} are \
                 refused{old_answer}"
            );
            return Some(Because::new("ClientsChangeOver", message));
        }
        TlsChange::Finishing => {
            format!("restarting members one by one to accept only connections {new}")
        }
    };
    Some(Because::new("ChangingTLS", message))
}
