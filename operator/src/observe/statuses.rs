//! Queries the members for their status and for the state of their cluster.

use futures::future::{join, join_all};
use planner::{
    etcd::{Alarm, CallError, StatusReport},
    observed::Observed,
};
use proto::errors::NO_COPY;

use crate::etcd::Etcd;

use super::with_timeout;

/// Fetches the status of each running member.
pub(super) async fn fetch_statuses<E: Etcd>(
    etcd: &E,
    observed: &Observed,
) -> Vec<(i64, Result<StatusReport, CallError>)> {
    let requests = observed
        .callable_members()
        .map(|(number, address, timeout)| async move {
            (number, with_timeout(etcd.status(address, timeout)).await)
        });
    join_all(requests).await
}

/// Records the members' statuses, tries a write, and queries the member list, authentication, alarms and compaction.
pub(super) async fn query_cluster<E: Etcd>(
    etcd: &E,
    observed: &mut Observed,
    statuses: Vec<(i64, Result<StatusReport, CallError>)>,
) {
    for (number, response) in statuses {
        if let Some(member) = observed.members.get_mut(&number) {
            member.response = Some(response);
        }
    }

    if observed.may_have_site() {
        Box::pin(fetch_sites(etcd, observed)).await;
    }

    let excluded_member = None;
    let addresses = observed.voter_addresses(excluded_member);
    if addresses.is_empty() {
        return;
    }
    let writes = observed
        .writable_members()
        .map(|(number, address, timeout)| async move {
            (number, with_timeout(etcd.try_write(address, timeout)).await)
        });
    let (writes, member_list) =
        join(join_all(writes), with_timeout(etcd.members(&addresses))).await;
    observed.member_list = member_list.ok();
    for (number, write) in writes {
        observed.members.entry(number).or_default().write = Some(write);
    }
    // TLS is about to be switched off. With authentication enabled, the operator would then be unable to log in.
    if observed.names.uses_tls && observed.spec.tls.enabled == Some(false) {
        observed.is_auth_enabled = with_timeout(etcd.is_auth_enabled(&addresses)).await.ok();
    }

    if !observed.has_alarm() {
        if let Some(due) = observed
            .status
            .next_compaction
            .as_ref()
            .filter(|next| next.at_bytes == 0)
        {
            observed.compacted = with_timeout(etcd.is_compacted(&addresses, due.revision))
                .await
                .ok();
        }
        return;
    }
    match with_timeout(etcd.alarms(&addresses)).await {
        Ok(alarms) => observed.alarms = alarms,
        // Without the alarms, a corrupt member would look healthy. Discard the member list, as if there were no quorum.
        Err(_) => observed.member_list = None,
    }
    if observed.needs_hashes() {
        fetch_hashes(etcd, observed).await;
    }

    // The status records a compaction that was planned to free space. Check whether it has taken effect.
    if let Some(reclaimed) = &observed.status.reclaimed {
        let revision = reclaimed.revision;
        observed.compacted = with_timeout(etcd.is_compacted(&addresses, revision))
            .await
            .ok();
    }
}

/// Asks the members that have responded for the role of their site.
async fn fetch_sites<E: Etcd>(etcd: &E, observed: &mut Observed) {
    let has_responded = |number: &i64| {
        let member = observed.members.get(number);
        match member.and_then(|member| member.response.as_ref()) {
            Some(Ok(_)) => true,
            // A standby without a copy refuses etcd's calls. Only its site's status says why it has none.
            Some(Err(error)) => error.is_refusal(NO_COPY),
            None => false,
        }
    };
    let requests = observed
        .callable_members()
        .filter(|(number, ..)| has_responded(number))
        .map(|(number, address, timeout)| async move {
            (
                number,
                with_timeout(etcd.site_status(address, timeout)).await,
            )
        });
    let answers = join_all(requests).await;
    for (number, answer) in answers {
        match (answer, observed.members.get_mut(&number)) {
            (Ok(site), _) => _ = observed.sites.insert(number, site),
            // A standby has no cluster ID. It must not pass for a member of the primary.
            (Err(error), Some(member))
                if observed.status.replication.is_some()
                    && member
                        .response
                        .iter()
                        .flatten()
                        .any(|status| status.cluster_id == 0) =>
            {
                member.response = Some(Err(error));
            }
            (Err(_), _) => {}
        }
    }
}

/// Fetches the hashes of all members' keys. The alarm blocks writes, so the keys do not change meanwhile.
async fn fetch_hashes<E: Etcd>(etcd: &E, observed: &mut Observed) {
    // (member number, pod IP)
    let responding: Vec<(i64, String)> = observed
        .members
        .iter()
        .filter_map(|(number, member)| {
            let response = member.response.as_ref()?.as_ref().ok()?;
            let ip = member.pod.as_ref()?.ip.clone()?;
            observed.can_query(response).then_some((*number, ip))
        })
        .collect();
    let addresses: Vec<String> = responding.iter().map(|(_, ip)| ip.clone()).collect();
    let alarms: Vec<Alarm> = observed.corrupt_alarms().collect();
    let Ok(Some(hashes_by_address)) = with_timeout(etcd.hashes(&addresses, &alarms)).await else {
        // Hashing is still running or has failed. The next reconciliation asks again.
        observed.is_hashing = true;
        return;
    };
    observed.hashes = responding
        .into_iter()
        .filter_map(|(number, ip)| Some((number, *hashes_by_address.get(&ip)?)))
        .collect();
}
