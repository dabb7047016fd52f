//! The connected clients that the next step of a CA rotation cuts off.
//!
//! A member cannot see which CAs a client trusts, only its certificate. The client Secret has the new CA by the time it
//! has a certificate of that CA. So a client that presents a certificate of the old CA has not loaded the new files.

use std::{collections::BTreeSet, time::Duration};

use crds::status::OutdatedClients;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{facts::Facts, time::saturating_add};

/// Maximum number of clients that the status names.
const MAX_NAMED: usize = 20;

/// Minimum time between two changes of the list. A reconciliation that writes the status executes no step, so a list
/// that changes all the time would stall the rotation.
const UPDATE_EVERY: Duration = Duration::from_secs(20);

/// `status.tls.clientCA.outdatedClients`; `None` unless a client CA is being replaced.
pub(crate) fn outdated_clients_status(facts: &Facts<'_>) -> Option<OutdatedClients> {
    let observed = facts.observed;
    let retiring_cas = observed.pki.retiring_client_cas();
    if retiring_cas.is_empty() {
        return None;
    }

    // The operator renews the archiver's certificate itself.
    let archiver_ip = observed
        .backups
        .archiver_pod
        .as_ref()
        .and_then(|pod| pod.ip.as_ref());
    // The clients of all members, skipping members that do not report theirs.
    let connected = observed.pki.connected.values().flatten().flatten();
    let names: BTreeSet<String> = connected
        .filter(|client| retiring_cas.contains(&client.ca) && Some(&client.address) != archiver_ip)
        .map(|client| format!("{} at {}", client.name, client.address))
        .collect();
    let unchecked = observed
        .pki
        .connected
        .iter()
        .filter(|(_, clients)| clients.is_none());
    let current = OutdatedClients {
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
    let previous = ca.and_then(|ca| ca.outdated_clients.clone());
    // Keep the stored list if nothing has changed, or if it was written less than `UPDATE_EVERY` ago.
    let unchanged_previous = previous.filter(|previous| {
        let is_same = previous.count == current.count
            && previous.names == current.names
            && previous.unchecked_members == current.unchecked_members;
        is_same || observed.now < saturating_add(previous.updated_at.0, UPDATE_EVERY)
    });
    unchanged_previous.or(Some(current))
}

/// Sentences about outdated clients, to append to the message of the condition TLSReady. Each begins with a full stop.
pub(crate) fn describe_outdated_clients(facts: &Facts<'_>) -> String {
    let Some(clients) = outdated_clients_status(facts) else {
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
