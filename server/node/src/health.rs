//! Connects the verdict of [`consensus::health`] to clients, peers, the log and the metrics.

use std::{collections::HashSet, sync::Arc, time::Duration};

use api::{
    Backend,
    eviction::{Eviction, Trouble},
};
use consensus::health::{Answer, Monitor, Reason, Report, Verdict};
use contract::health::Problem;
use futures::future::select_ok;
use metrics::Text;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::{info, warn};

use crate::{backend::NodeBackend, raft::RaftInput, shared::Shared};

/// Clients are sent away again after this time, and whenever the drain has lasted twice as long. A load balancer brings
/// some of them back until it has noticed that the member is not ready.
const SECOND_ROUND_AFTER: Duration = Duration::from_secs(5);
/// A single member writes its log in the raft thread. After the first number of election timeouts without a tick its
/// probes fail, and after the second it reports a hung disk.
const BLOCKED_RAFT_ELECTION_TIMEOUTS: u32 = 2;
const HUNG_RAFT_ELECTION_TIMEOUTS: u32 = 5;
/// A single member's raft thread is late after this many ticks.
const LATE_RAFT_TICKS: u32 = 3;
/// A probe waits for progress for at most this many election timeouts. A hang is known earlier.
const PROBE_WAIT_ELECTION_TIMEOUTS: u32 = 3;
/// A read that a probe tries must end within this many ticks.
const TRIED_READ_TICKS: u32 = 2;
/// The field of a report by which a member says that it accepts a proposal only in its term.
const CHECKS_TERMS: &str = "checks-terms=true";

#[derive(Default)]
pub(crate) struct Health {
    pub eviction: Arc<Eviction>,
    state: Mutex<State>,
    needs_answers: watch::Sender<bool>,
    /// See [`Verdict::quorum_lacks_space`].
    pub quorum_lacks_space: watch::Sender<Option<bool>>,
    /// The peers whose last answer to a probe had [`CHECKS_TERMS`].
    term_checking_peers: Mutex<HashSet<u64>>,
}

#[derive(Default)]
struct State {
    verdict: Verdict,
    report: Report,
    updated_at: Option<Duration>,
    drain: Option<Drain>,
}

#[derive(Default)]
struct Drain {
    began: Duration,
    /// After how much of it the next round is due.
    round_due_after: Duration,
    was_blocked: bool,
    was_cut_off: bool,
}

impl Drain {
    /// Whether a round is due now, by the time or because the trouble is worse than ever in this drain.
    fn begins_round(&mut self, trouble: Trouble, now: Duration) -> bool {
        let is_worse =
            (trouble.is_blocked && !self.was_blocked) || (trouble.is_cut_off && !self.was_cut_off);
        self.was_blocked |= trouble.is_blocked;
        self.was_cut_off |= trouble.is_cut_off;
        let is_due = now >= self.began + self.round_due_after;
        if is_due {
            self.round_due_after = SECOND_ROUND_AFTER.max(2 * self.round_due_after);
        }
        is_due || is_worse
    }
}

/// Publishes the verdict of a tick.
pub(crate) fn publish(shared: &Shared, monitor: &Monitor) {
    let (health, now) = (&shared.health, shared.now());
    let mut verdict = monitor.verdict();
    // A superseded site serves reads and logins without a quorum.
    if shared.site.is_superseded() {
        verdict = Verdict {
            reason: verdict.reason,
            ..Verdict::default()
        };
    }
    send_if_changed(&health.needs_answers, monitor.needs_answers());
    send_if_changed(&health.quorum_lacks_space, verdict.quorum_lacks_space);

    let mut state = health.state.lock();
    let previous = std::mem::replace(&mut state.verdict, verdict);
    state.report = monitor.report();
    state.updated_at = Some(now);
    if verdict.is_draining {
        let trouble = Trouble {
            is_blocked: verdict.blocked_by.is_some(),
            is_cut_off: verdict.blocked_by == Some(Reason::NoLeader),
            has_slow_network: verdict.reason == Some(Reason::SlowNetwork),
        };
        let drain = state.drain.get_or_insert(Drain {
            began: now,
            ..Drain::default()
        });
        health
            .eviction
            .update(Some(trouble), drain.begins_round(trouble, now));
    } else if state.drain.take().is_some() {
        let begins_round = false;
        health.eviction.update(None, begins_round);
    }
    drop(state);

    if (notable_reason(verdict), verdict.is_draining)
        != (notable_reason(previous), previous.is_draining)
    {
        match notable_reason(verdict) {
            Some(reason) => warn!(
                ?reason,
                cause = reported(reason).explanation(),
                draining = verdict.is_draining,
                "member is unhealthy"
            ),
            None => info!("member is no longer worse off than the others"),
        }
    }
}

fn send_if_changed<T: Copy + PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|old| std::mem::replace(old, value) != value);
}

/// Takes the report in a peer's answer to a probe. An etcd has none.
pub(crate) fn record_probe(shared: &Shared, id: u64, report: Option<&str>) {
    let published = shared.published.load();
    let mut peers = shared.health.term_checking_peers.lock();
    peers.retain(|peer| *peer != id && published.members.get(*peer).is_some());
    if report.is_some_and(|report| report.split(' ').any(|field| field == CHECKS_TERMS)) {
        peers.insert(id);
    }
}

/// Whether each voter is known to accept a proposal only in the term in which it was made.
pub(crate) fn do_all_check_terms(shared: &Shared) -> bool {
    let (published, peers) = (
        shared.published.load(),
        shared.health.term_checking_peers.lock(),
    );
    let mut voters = published.members.voters();
    voters.all(|voter| voter.id == shared.settings.member_id || peers.contains(&voter.id))
}

/// The reason, unless the whole cluster lacks a leader. The log has etcd's words for that.
fn notable_reason(verdict: Verdict) -> Option<Reason> {
    verdict
        .reason
        .filter(|reason| verdict.is_draining || *reason != Reason::NoLeader)
}

/// The reason as clients and the operator know it.
fn reported(reason: Reason) -> contract::health::Reason {
    use contract::health::Reason as Reported;
    match reason {
        Reason::NoLeader => Reported::NoLeader,
        Reason::HungDisk => Reported::HungDisk,
        Reason::SlowDisk => Reported::SlowDisk,
        Reason::StalledApply => Reported::StalledApply,
        Reason::SlowNetwork => Reported::SlowNetwork,
        Reason::FarBehind => Reported::FarBehind,
        Reason::LowSpace => Reported::LowSpace,
    }
}

fn verdict(shared: &Shared) -> Verdict {
    let state = shared.health.state.lock();
    let is_late_by = |limit| {
        state.updated_at.is_some_and(|at| shared.now() > at + limit)
            && shared.published.load().members.len() == 1
    };
    let is_hung_for = |timeouts: u32| {
        is_late_by(timeouts * shared.settings.election_timeout).then_some(Reason::HungDisk)
    };
    Verdict {
        is_in_doubt: state.verdict.is_in_doubt
            || is_late_by(LATE_RAFT_TICKS * shared.settings.tick),
        reason: state
            .verdict
            .reason
            .or(is_hung_for(HUNG_RAFT_ELECTION_TIMEOUTS)),
        blocked_by: state
            .verdict
            .blocked_by
            .or(is_hung_for(BLOCKED_RAFT_ELECTION_TIMEOUTS)),
        ..state.verdict
    }
}

fn to_problem(reason: Reason, verdict: Verdict) -> Problem {
    Problem {
        reason: reported(reason),
        is_draining: verdict.is_draining,
    }
}

/// The error for probes.
pub(crate) fn probe_problem(shared: &Shared) -> Option<String> {
    let verdict = verdict(shared);
    // Probes notice a missing leader themselves, and report it in etcd's words.
    let blocked_by = verdict
        .blocked_by
        .filter(|reason| *reason != Reason::NoLeader);
    let lacks_quorum = verdict.is_commit_hung && shared.leader() != 0;
    let reason = verdict
        .reason
        .filter(|_| verdict.is_draining)
        .or(blocked_by)
        .or(lacks_quorum.then_some(Reason::NoLeader))?;
    Some(to_problem(reason, verdict).to_string())
}

/// Whether a missing leader is the only problem, and a linearizable read disproves it. The verdict takes up to a second
/// to notice the end of a partition.
pub(crate) async fn has_leader_again(backend: &NodeBackend) -> bool {
    let shared = backend.shared();
    let verdict = verdict(shared);
    let limit = TRIED_READ_TICKS * shared.settings.tick;
    verdict.reason == Some(Reason::NoLeader)
        && verdict
            .blocked_by
            .is_none_or(|reason| reason == Reason::NoLeader)
        && !verdict.is_commit_hung
        && shared.leader() != 0
        && matches!(
            timeout(limit, backend.wait_linearizable()).await,
            Ok(Ok(()))
        )
}

/// Like [`probe_problem`], but first waits until a late write has ended or counts as hung. In etcd the probe's read
/// waits behind such a write.
pub(crate) async fn settled_probe_problem(shared: &Shared) -> Option<String> {
    let deadline = shared.now() + PROBE_WAIT_ELECTION_TIMEOUTS * shared.settings.election_timeout;
    loop {
        let is_in_doubt = verdict(shared).is_in_doubt;
        let problem = probe_problem(shared);
        if problem.is_some() || !is_in_doubt || shared.now() >= deadline {
            return problem;
        }
        sleep(shared.settings.tick / 2).await;
    }
}

/// The error for the member's status. Tools take a member with an error for unusable, so a slow one that keeps its
/// clients has none.
pub(crate) fn problem(shared: &Shared) -> Option<Problem> {
    let verdict = verdict(shared);
    let reason = verdict.reason.filter(|reason| {
        verdict.is_draining || matches!(reason, Reason::HungDisk | Reason::StalledApply)
    })?;
    Some(to_problem(reason, verdict))
}

pub(crate) fn write_metrics(shared: &Shared, text: &mut Text) {
    let verdict = verdict(shared);
    let name = "cairn_member_unhealthy";
    text.family(
        name,
        "gauge",
        "1 for the reason why this member is unhealthy.",
    );
    for reason in Reason::ALL {
        text.value(
            name,
            &format!("reason=\"{reason:?}\""),
            f64::from(verdict.reason == Some(reason)),
        );
    }
    text.gauge(
        "cairn_member_draining",
        "1 while this member sends its clients to the others.",
        f64::from(verdict.is_draining),
    );
}

/// This member's report, such as `well=true connected=true delay-us=1200 round-trip-us=300 lacks-space=false links=2 …`.
/// Readers ignore further fields.
pub(crate) fn format_report(shared: &Shared) -> String {
    let report = shared.health.state.lock().report;
    let traffic = shared.transport().map(|transport| transport.traffic());
    format!(
        "well={} connected={} delay-us={} round-trip-us={} lacks-space={} links={} {CHECKS_TERMS}",
        report.is_well,
        report.can_serve,
        report.delay.as_micros(),
        report.round_trip.as_micros(),
        report.lacks_space,
        traffic.iter().flatten().filter(|link| link.active).count()
    )
}

fn parse_report(text: &str) -> Option<Report> {
    let field = |name| text.split(' ').find_map(|field| field.strip_prefix(name));
    Some(Report {
        is_well: field("well=")?.parse().ok()?,
        can_serve: field("connected=")?.parse().ok()?,
        lacks_space: field("lacks-space=")?.parse().ok()?,
        links: field("links=")?.parse().ok()?,
        round_trip: Duration::from_micros(field("round-trip-us=")?.parse().ok()?),
        delay: Duration::from_micros(field("delay-us=")?.parse().ok()?),
    })
}

/// Asks a member for its report. `None` if it is silent for `limit`.
pub(crate) async fn ask(shared: &Shared, id: u64, limit: Duration) -> Option<Answer> {
    let client = shared.transport()?.client();
    let urls = shared.published.load().members.get(id)?.peer_urls.clone();
    if urls.is_empty() {
        return None;
    }
    let calls = urls.iter().map(|url| Box::pin(client.health(url)));
    match timeout(limit, select_ok(calls)).await.ok()? {
        Ok((text, _)) => Some(
            text.as_deref()
                .and_then(parse_report)
                .map_or(Answer::NoReport, Answer::Report),
        ),
        Err(error) => {
            let transport = shared.transport()?;
            let is_down = error.is_refused && transport.has_hung_up(id) && !transport.was_reset(id);
            is_down.then_some(Answer::Down)
        }
    }
}

/// Asks the other voters once a tick, while the monitor needs their answers.
pub(crate) async fn ask_peers(shared: Arc<Shared>) {
    let mut needs_answers = shared.health.needs_answers.subscribe();
    let mut calls = JoinSet::new();
    let mut asked = HashSet::new();
    while needs_answers.wait_for(|is_needed| *is_needed).await.is_ok() {
        while let Some(Ok(id)) = calls.try_join_next() {
            asked.remove(&id);
        }
        for id in shared
            .published
            .load()
            .members
            .voters()
            .map(|voter| voter.id)
        {
            if id != shared.settings.member_id && asked.insert(id) {
                let shared = Arc::clone(&shared);
                calls.spawn(async move {
                    if let Some(answer) =
                        ask(&shared, id, 2 * shared.settings.election_timeout).await
                    {
                        // Fails only during shutdown.
                        let _ = shared.to_raft.send(RaftInput::PeerHealth(id, answer));
                    }
                    id
                });
            }
        }
        sleep(shared.settings.tick).await;
    }
}
