//! Queries the members for their status and for the state of their cluster.

use std::time::Duration;

use crds::status::{LogEntry, Operation};
use futures::future::join_all;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::etcd::{ALARM, Alarm, AlarmKind, Entry, Etcd, StatusReport};

use super::{Observed, with_timeout};

/// Timeout of a request to a ready member.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a request to a member that is not ready. Most such members accept connections but do not respond yet, and
/// the reconciliation of their cluster waits meanwhile.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(1);

/// Fetches the status of each running member.
pub(super) async fn fetch_statuses<E: Etcd>(
    etcd: &E,
    of: &Observed,
) -> Vec<(i64, Result<StatusReport, String>)> {
    let asked = of
        .callable_members()
        .map(|(number, address, limit)| async move {
            (number, with_timeout(etcd.status(address, limit)).await)
        });
    join_all(asked).await
}

/// Records the members' statuses, and queries the member list, authentication, alarms and compaction.
pub(super) async fn members<E: Etcd>(
    etcd: &E,
    to: &mut Observed,
    answers: Vec<(i64, Result<StatusReport, String>)>,
) {
    for (number, answer) in answers {
        if let Some(seen) = to.members.get_mut(&number) {
            seen.answer = Some(answer);
        }
    }
    let addresses = to.voter_addresses(None);
    if addresses.is_empty() {
        return;
    }
    to.list = with_timeout(etcd.members(&addresses)).await.ok();
    if to.names.secure && to.spec.tls.enabled == Some(false) {
        to.authenticates = with_timeout(etcd.is_auth_enabled(&addresses)).await.ok();
    }
    if !to.has_alarm() {
        return;
    }
    match with_timeout(etcd.alarms(&addresses)).await {
        Ok(alarms) => to.alarms = alarms,
        // A corrupt member must not be mistaken for a healthy one.
        Err(_) => to.list = None,
    }
    if to.needs_hashes() {
        hashes(etcd, to).await;
    }
    if let Some(reclaimed) = &to.status.reclaimed {
        let revision = reclaimed.revision;
        to.compacted = with_timeout(etcd.is_compacted(&addresses, revision))
            .await
            .ok();
    }
}

/// Fetches the hashes of all members' keys. The alarm blocks writes, so the keys do not change meanwhile.
async fn hashes<E: Etcd>(etcd: &E, to: &mut Observed) {
    let answered = to.members.iter().filter_map(|(number, seen)| {
        let answer = seen.answer.as_ref()?.as_ref().ok()?;
        let ip = seen.pod.as_ref()?.ip.clone()?;
        to.can_ask(answer).then_some((*number, ip))
    });
    let answered: Vec<(i64, String)> = answered.collect();
    let addresses: Vec<String> = answered.iter().map(|(_, ip)| ip.clone()).collect();
    let alarms: Vec<Alarm> = to.corrupt_alarms().collect();
    let Ok(Some(sums)) = with_timeout(etcd.hashes(&addresses, &alarms)).await else {
        to.hashing = true;
        return;
    };
    to.hashes = answered
        .into_iter()
        .filter_map(|(number, ip)| Some((number, *sums.get(&ip)?)))
        .collect();
}

impl Observed {
    /// The active CORRUPT alarms.
    pub(crate) fn corrupt_alarms(&self) -> impl Iterator<Item = Alarm> {
        let alarms = self.alarms.iter().copied();
        alarms.filter(|alarm| alarm.kind == AlarmKind::Corrupt)
    }

    /// Whether a CORRUPT alarm is active and no member is being replaced for it.
    fn needs_hashes(&self) -> bool {
        let lost = self
            .status
            .operation
            .as_ref()
            .and_then(Operation::lost_member);
        let listed = self.list.iter().flatten();
        let mut listed =
            listed.filter_map(|member| self.names.number_of_url(member.peer_urls.first()?));
        let leaves = lost.is_some_and(|lost| listed.any(|number| number == lost));
        self.corrupt_alarms().next().is_some() && !leaves
    }

    /// Whether a member can be queried about the cluster. A learner refuses, and a member of another cluster would
    /// describe that one.
    fn can_ask(&self, answer: &StatusReport) -> bool {
        let own = self.status.cluster_id.as_ref();
        let same = own.is_none_or(|own| *own == format!("{:x}", answer.cluster_id));
        same && !answer.learner
    }

    /// The members that can be called, each with its address and timeout.
    pub(crate) fn callable_members(&self) -> impl Iterator<Item = (i64, &str, Duration)> {
        self.members.iter().filter_map(|(number, seen)| {
            let pod = seen.pod.as_ref()?;
            let limit = if pod.ready {
                CALL_TIMEOUT
            } else {
                NOT_READY_TIMEOUT
            };
            let address = pod.ip.as_deref()?;
            (pod.running && !pod.deleting).then_some((*number, address, limit))
        })
    }

    /// The newest log entry that any member has.
    pub fn newest_entry(&self) -> Option<LogEntry> {
        let numbers = self.members.keys();
        let known = numbers.filter_map(|number| self.entry(*number));
        known.max_by_key(|entry| (entry.term, entry.index))
    }

    /// The last log entry that a member reports, committed or not: a forced new cluster continues from it. For a member
    /// that does not report it, the commit index is a lower bound.
    pub fn entry(&self, number: i64) -> Option<LogEntry> {
        let answer = self.members.get(&number)?.answer.as_ref()?.as_ref().ok()?;
        let committed = Entry {
            term: answer.raft_term,
            index: answer.raft_index,
        };
        let last = answer.last_entry.unwrap_or(committed);
        let counted = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        Some(LogEntry {
            member: self.names.member(number),
            term: counted(last.term),
            index: counted(last.index),
            seen_at: Time(self.now),
        })
    }

    /// Whether any member reports an active alarm.
    fn has_alarm(&self) -> bool {
        let answers = self.members.values();
        let mut answers = answers.filter_map(|seen| seen.answer.as_ref()?.as_ref().ok());
        answers.any(|answer| answer.errors.iter().any(|error| error.contains(ALARM)))
    }

    /// Addresses of the voters that responded as members of this cluster. `without` excludes the member that a request
    /// is about, which may be gone before it responds.
    pub fn voter_addresses(&self, without: Option<i64>) -> Vec<String> {
        let others = self
            .members
            .iter()
            .filter(|(number, _)| Some(**number) != without);
        let answered = others.filter(|(_, seen)| {
            let answer = seen.answer.as_ref();
            answer.is_some_and(|answer| answer.as_ref().is_ok_and(|answer| self.can_ask(answer)))
        });
        let pods = answered.filter_map(|(_, seen)| seen.pod.as_ref());
        pods.filter_map(|pod| pod.ip.clone()).collect()
    }
}
