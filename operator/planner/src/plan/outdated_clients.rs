//! The connected clients that the next step of a CA rotation cuts off.
//!
//! A member cannot see which CAs a client trusts. But a client gets the new `ca.crt` no later than its certificate of the
//! new CA. So one that still presents a certificate of the old CA has not loaded the new files.

use std::{collections::BTreeSet, time::Duration};

use crds::status::OutdatedClients;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::time::saturating_add;

use super::Facts;

/// Maximum number of clients that the status names.
const MAX_NAMED: usize = 20;
/// Minimum time between two changes of the list. Clients come and go, and a pass that writes the status takes no step.
const UPDATE_EVERY: Duration = Duration::from_secs(20);

/// `status.tls.clientCA.outdatedClients`; `None` unless a client CA is being replaced.
pub(super) fn status(facts: &Facts<'_>) -> Option<OutdatedClients> {
    let observed = facts.observed;
    let outgoing = observed.pki.outgoing_client_cas();
    if outgoing.is_empty() {
        return None;
    }

    // The operator renews the archiver's certificate itself.
    let archiver = observed
        .backups
        .archiver_pod
        .as_ref()
        .and_then(|pod| pod.ip.as_ref());
    let connected = observed.pki.connected.values().flatten().flatten();
    let names: BTreeSet<String> = connected
        .filter(|client| outgoing.contains(&client.ca) && Some(&client.address) != archiver)
        .map(|client| format!("{} at {}", client.name, client.address))
        .collect();
    let unchecked = observed
        .pki
        .connected
        .iter()
        .filter(|(_, clients)| clients.is_none());
    let now = OutdatedClients {
        count: i64::try_from(names.len()).unwrap_or(i64::MAX),
        names: names.into_iter().take(MAX_NAMED).collect(),
        unchecked_members: unchecked
            .map(|(number, _)| observed.names.member(*number))
            .collect(),
        updated_at: Time(observed.now),
    };

    let ca = observed
        .status
        .tls
        .as_ref()
        .and_then(|tls| tls.client_ca.as_ref());
    let before = ca.and_then(|ca| ca.outdated_clients.clone());
    let kept = before.filter(|before| {
        let is_same = (before.count, &before.names, &before.unchecked_members)
            == (now.count, &now.names, &now.unchecked_members);
        is_same || observed.now < saturating_add(before.updated_at.0, UPDATE_EVERY)
    });
    kept.or(Some(now))
}

/// The sentences about them for the condition TLSReady, each after a full stop.
pub(super) fn describe(facts: &Facts<'_>) -> String {
    let Some(clients) = status(facts) else {
        return String::new();
    };
    let mut text = String::new();
    if clients.count > 0 {
        text += &format!(
            ". Connected clients that still use the old CA: {}, including {}. Restart them with the new files, or the \
             next step cuts them off",
            clients.count,
            clients.names.join(", ")
        );
    }
    if !clients.unchecked_members.is_empty() {
        let members = clients.unchecked_members.join(", ");
        text += &format!(". The clients of {members} are not known");
    }
    text
}
