//! What the members say, of themselves and of their cluster.

use std::time::Duration;

use crds::status::{LogEntry, Operation};
use futures::future::join_all;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::etcd::{ALARM, Alarm, AlarmKind, Answer, Entry, Etcd};

use super::{Observed, bounded};

/// How long a member has to answer a question.
const CALL: Duration = Duration::from_secs(3);
/// The same for one that is not ready: most of those do not serve yet. They take connections and
/// leave them waiting, and nothing else is done for their cluster meanwhile.
const CALL_NOT_READY: Duration = Duration::from_secs(1);

/// What each member says of itself.
pub(super) async fn answers<E: Etcd>(
    etcd: &E,
    of: &Observed,
) -> Vec<(i64, Result<Answer, String>)> {
    let asked = of.callable().map(|(number, address, limit)| async move {
        (number, bounded(etcd.status(address, limit)).await)
    });
    join_all(asked).await
}

/// Takes in what the members say of themselves, and asks them of the cluster.
pub(super) async fn members<E: Etcd>(
    etcd: &E,
    to: &mut Observed,
    answers: Vec<(i64, Result<Answer, String>)>,
) {
    for (number, answer) in answers {
        if let Some(seen) = to.members.get_mut(&number) {
            seen.answer = Some(answer);
        }
    }
    let addresses = to.addresses(None);
    if addresses.is_empty() {
        return;
    }
    to.list = bounded(etcd.members(&addresses)).await.ok();
    if to.names.secure && to.spec.tls.enabled == Some(false) {
        to.authenticates = bounded(etcd.authenticates(&addresses)).await.ok();
    }
    if !to.alarmed() {
        return;
    }
    match bounded(etcd.alarms(&addresses)).await {
        Ok(alarms) => to.alarms = alarms,
        // Who is corrupt must not pass for a good member.
        Err(_) => to.list = None,
    }
    if to.is_suspicious() {
        hashes(etcd, to).await;
    }
    if let Some(reclaimed) = &to.status.reclaimed {
        let revision = reclaimed.revision;
        to.compacted = bounded(etcd.is_compacted(&addresses, revision)).await.ok();
    }
}

/// Has all members sum up their keys, which no request changes now.
async fn hashes<E: Etcd>(etcd: &E, to: &mut Observed) {
    let answered = to.members.iter().filter_map(|(number, seen)| {
        let answer = seen.answer.as_ref()?.as_ref().ok()?;
        let ip = seen.pod.as_ref()?.ip.clone()?;
        to.can_ask(answer).then_some((*number, ip))
    });
    let answered: Vec<(i64, String)> = answered.collect();
    let addresses: Vec<String> = answered.iter().map(|(_, ip)| ip.clone()).collect();
    let alarms: Vec<Alarm> = to.suspicions().collect();
    let Ok(Some(sums)) = bounded(etcd.hashes(&addresses, &alarms)).await else {
        to.hashing = true;
        return;
    };
    let known = answered.into_iter();
    let known = known.filter_map(|(number, ip)| Some((number, *sums.get(&ip)?)));
    to.hashes = known.collect();
}

impl Observed {
    /// The alarms that say that members' keys differ.
    pub(crate) fn suspicions(&self) -> impl Iterator<Item = Alarm> {
        let alarms = self.alarms.iter().copied();
        alarms.filter(|alarm| alarm.kind == AlarmKind::Corrupt)
    }

    /// Whether members' keys differ, and nobody is being replaced for it.
    fn is_suspicious(&self) -> bool {
        let lost = self.status.operation.as_ref().and_then(Operation::lost);
        let listed = self.list.iter().flatten();
        let mut listed =
            listed.filter_map(|member| self.names.number_of_url(member.peer_urls.first()?));
        let leaves = lost.is_some_and(|lost| listed.any(|number| number == lost));
        self.suspicions().next().is_some() && !leaves
    }

    /// Whether a member can be asked of the cluster: a learner refuses, and one that is of another
    /// cluster would tell of that one.
    fn can_ask(&self, answer: &Answer) -> bool {
        let own = self.status.cluster_id.as_ref();
        let same = own.is_none_or(|own| *own == format!("{:x}", answer.cluster_id));
        same && !answer.learner
    }

    /// The members that can be asked something: their addresses, and how long each has to answer.
    pub(crate) fn callable(&self) -> impl Iterator<Item = (i64, &str, Duration)> {
        self.members.iter().filter_map(|(number, seen)| {
            let pod = seen.pod.as_ref()?;
            let limit = if pod.ready { CALL } else { CALL_NOT_READY };
            let address = pod.ip.as_deref()?;
            (pod.running && !pod.deleting).then_some((*number, address, limit))
        })
    }

    /// The last entry of the log that a member has.
    pub fn furthest(&self) -> Option<LogEntry> {
        let numbers = self.members.keys();
        let known = numbers.filter_map(|number| self.entry(*number));
        known.max_by_key(|entry| (entry.term, entry.index))
    }

    /// The last entry of the log that a member says it has. With it a member goes on alone, known to be committed
    /// or not. Who does not say it has at least what it knows to be committed.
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

    /// Whether a member says that an alarm stands.
    fn alarmed(&self) -> bool {
        let answers = self.members.values();
        let mut answers = answers.filter_map(|seen| seen.answer.as_ref()?.as_ref().ok());
        answers.any(|answer| answer.errors.iter().any(|error| error.contains(ALARM)))
    }

    /// Addresses of voters that answered as part of this cluster, but not of a member that the
    /// question is about: it may be gone before it has answered.
    pub fn addresses(&self, without: Option<i64>) -> Vec<String> {
        let others = self.members.iter();
        let others = others.filter(|(number, _)| Some(**number) != without);
        let answered = others.filter(|(_, seen)| {
            let answer = seen.answer.as_ref();
            answer.is_some_and(|answer| answer.as_ref().is_ok_and(|answer| self.can_ask(answer)))
        });
        let pods = answered.filter_map(|(_, seen)| seen.pod.as_ref());
        pods.filter_map(|pod| pod.ip.clone()).collect()
    }
}
