//! Migration: the first member follows a running etcd, the *source*, and replaces it when an annotation asks for that.
//!
//! The follower's durable vote decides a cut-over, so the operator may die at any step:
//!
//! | The vote | The operator's step |
//! |---|---|
//! | Following, Aborted | Starts the source if it has stopped it. Begins an attempt for a new request. |
//! | Prepared | Asks the follower to fence the source, once clients could be sent to its pod. |
//! | Holding | Stops the source, and asks to commit when its pods are gone. |
//! | Committed | Moves the Services. The bootstrap then ends as for any cluster. |
//!
//! The follower itself aborts and lifts the fence if the source runs on. Nothing is done to a stopped source while the
//! follower does not answer, because it may have committed.

pub mod policies;
pub(crate) mod services;

use std::time::Duration;

use crds::{
    EtcdClusterStatus, duration,
    migration::{Cutover, MigrationPhase, MigrationProgress, MigrationStatus},
    quantity,
};
use cutover::{Activity, Phase, Request, Status};
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use kube::ResourceExt;

use crate::{
    facts::{
        Facts,
        sites::{is_migrating, is_standby},
    },
    message::{Reason, remedy::Remedy, stall::Stall, truncate_message},
    names::{CLIENT_PORT, CUTOVER, Names},
    sites::migration::services::{
        find_failure, find_lost_address, find_refusal, find_unmoved, is_any_moved, move_services,
        record_services,
    },
    step::{
        PodStep, SetStep, SharedStep, Step, change::StatusChange, migration::MigrationStep,
        verdict::Verdict, wait::Awaited,
    },
};

const DEFAULT_MAX_PAUSE: Duration = Duration::from_secs(30);

/// How often the progress in the status changes. Each write of the status causes another reconciliation.
const PROGRESS_INTERVAL: SignedDuration = SignedDuration::from_secs(10);

/// After writes were paused for this long, a user must look at the cut-over.
const STUCK_AFTER: SignedDuration = SignedDuration::from_secs(60);

/// The value of the annotation is cut to this many characters.
const MAX_REQUEST_CHARS: usize = 64;

/// Whether clients wait for the operator, so that it must not wait between its passes.
pub fn is_cutting_over(status: &EtcdClusterStatus, now: jiff::Timestamp) -> bool {
    paused_for(status.migration.as_deref(), now).is_some_and(|pause| pause < STUCK_AFTER)
}

fn paused_for(migration: Option<&MigrationStatus>, now: jiff::Timestamp) -> Option<SignedDuration> {
    let migration = migration?;
    let paused_at = migration.cutover.as_ref()?.paused_at.as_ref()?;
    (migration.phase == MigrationPhase::CuttingOver).then(|| now.duration_since(paused_at.0))
}

/// The rule for all steps. While writes are paused, it also keeps later rules from deciding.
pub(crate) fn cut_over(facts: &Facts<'_>) -> Option<Verdict> {
    let (verdict, migration) = decide(facts)?;
    let is_urgent = paused_for(migration.as_deref(), facts.observed.now)
        .is_some_and(|pause| pause < STUCK_AFTER);
    let verdict = verdict.filter(|verdict| verdict.changes_anything() || is_urgent);
    Some(
        verdict
            .unwrap_or_else(Verdict::pass)
            .with(StatusChange::Migration(migration)),
    )
}

/// The rule that waits for the follower or for a user. It comes after the rules that may help the follower.
pub(crate) fn follow_source(facts: &Facts<'_>) -> Option<Verdict> {
    let (verdict, migration) = decide(facts)?;
    Some(verdict?.with(StatusChange::Migration(migration)))
}

/// The verdict, and the next `status.migration`. `None` for a cluster without a migration.
fn decide(facts: &Facts<'_>) -> Option<(Option<Verdict>, Option<Box<MigrationStatus>>)> {
    let mut migration = facts.status.migration.clone();
    (migration.is_some() || facts.observed.spec.migrate().is_some())
        .then(|| (advance(facts, &mut migration), migration))
}

/// Updates the migration's status, and decides. `None` leaves the first member to the bootstrap.
fn advance(facts: &Facts<'_>, status: &mut Option<Box<MigrationStatus>>) -> Option<Verdict> {
    let observed = facts.observed;
    if observed.spec.migrate().is_none() {
        // The next pod would have no source, and start an empty cluster.
        if is_migrating(&facts.status) && facts.cluster_id.is_none() {
            let cause = "spec.bootstrap.migrate was removed before the migration was completed";
            let stall = Stall::new(
                Reason::MigrationRemoved,
                cause,
                Remedy::correct("spec.bootstrap.migrate"),
            );
            return Some(
                stall
                    .in_case("To give the migration up", Remedy::StartOver)
                    .into(),
            );
        }
        *status = None;
        return None;
    }

    if facts.cluster_id.is_some() {
        // A cluster that had its data before, or from a backup, replaces nothing.
        let phase = status.as_ref().map(|migration| migration.phase);
        if !has_replaced_source(facts)
            && !matches!(
                phase,
                Some(MigrationPhase::CuttingOver | MigrationPhase::Completed)
            )
        {
            *status = None;
            return None;
        }
        return complete(facts, status.get_or_insert_default());
    }

    // Neither does a standby.
    if is_standby(facts) {
        *status = None;
        return None;
    }

    let migration = status.get_or_insert_default();
    match &observed.migration.follower {
        Some((number, follower)) => {
            record_progress(facts, follower, migration);
            Some(continue_with(facts, *number, follower, migration))
        }
        None if migration.phase == MigrationPhase::CuttingOver => None,
        None => {
            (migration.phase, migration.progress) = (MigrationPhase::Copying, None);
            update_first_member(facts)
        }
    }
}

/// Whether the source's objects show a cut-over to this cluster.
fn has_replaced_source(facts: &Facts<'_>) -> bool {
    let has_stopped = |id: &String| facts.observed.migration.replicas_before_stop(id).is_some();
    facts.cluster_id.as_ref().is_some_and(has_stopped) || is_any_moved(facts)
}

fn complete(facts: &Facts<'_>, migration: &mut MigrationStatus) -> Option<Verdict> {
    record_services(facts, migration);
    if let Some(verdict) = move_services(facts, migration) {
        return Some(verdict);
    }
    if migration.phase != MigrationPhase::Completed {
        migration.phase = MigrationPhase::Completed;
        migration.progress = None;
        if let Some(cutover) = &mut migration.cutover {
            let pause = cutover
                .paused_at
                .as_ref()
                .map(|time| facts.observed.now.duration_since(time.0));
            cutover.pause_milliseconds = pause.and_then(|pause| pause.as_millis().try_into().ok());
        }
    }
    None
}

fn record_progress(facts: &Facts<'_>, follower: &Status, migration: &mut MigrationStatus) {
    let now = facts.observed.now;
    migration.source_cluster_id = follower
        .clusters
        .map(|clusters| clusters.source.to_string());
    let is_recent = migration.progress.as_ref().is_some_and(|progress| {
        progress.compared_revision == follower.compared_revision
            && now.duration_since(progress.observed_at.0).abs() < PROGRESS_INTERVAL
    });
    if is_recent || migration.phase == MigrationPhase::CuttingOver {
        return;
    }

    let message = match follower.activity {
        Activity::Waiting => "waiting for the source".to_owned(),
        Activity::Downloading { bytes, total_bytes } => {
            let [done, total] = [bytes, total_bytes].map(quantity::format_rounded);
            format!("downloading a snapshot: {done} of {total}")
        }
        Activity::Importing => "importing the snapshot".to_owned(),
        Activity::Following | Activity::Promoted => {
            format!(
                "at revision {}, {} behind the source",
                follower.revision,
                follower.lag()
            )
        }
    };
    migration.progress = Some(MigrationProgress {
        message,
        revision: follower.revision,
        lag: follower.lag(),
        compared_revision: follower.compared_revision,
        observed_at: Time(now),
    });
}

fn working(step: impl Into<Step>, message: &str) -> Verdict {
    Verdict::working(step.into(), Reason::CuttingOver, message)
}

/// The verdict that sends a request to the follower.
fn ask(facts: &Facts<'_>, number: i64, request: Request, message: &str) -> Verdict {
    let member = facts.observed.members.get(&number);
    match member.and_then(|member| member.pod.as_ref()?.ip.clone()) {
        Some(address) => working(MigrationStep::Ask(address, request), message),
        None => working(Step::Wait(Awaited::Source), message),
    }
}

/// The value of the annotation that asks for a cut-over.
fn request(facts: &Facts<'_>) -> Option<String> {
    let value = facts
        .observed
        .annotations
        .get(CUTOVER)
        .filter(|value| !value.is_empty())?;
    Some(value.chars().take(MAX_REQUEST_CHARS).collect())
}

/// After a lost status, the follower's attempt counts as that of the current request.
fn current_cutover<'a>(
    facts: &Facts<'_>,
    follower: &Status,
    migration: &'a mut MigrationStatus,
) -> &'a mut Cutover {
    migration.cutover.get_or_insert_with(|| Cutover {
        request: request(facts).unwrap_or_default(),
        attempt: follower.vote.attempt.into(),
        ..Cutover::default()
    })
}

/// Records that clients wait, and since when, so that the wait has a deadline.
fn record_pause(facts: &Facts<'_>, follower: &Status, migration: &mut MigrationStatus) {
    migration.phase = MigrationPhase::CuttingOver;
    current_cutover(facts, follower, migration)
        .paused_at
        .get_or_insert(MicroTime(facts.observed.now));
}

fn continue_with(
    facts: &Facts<'_>,
    number: i64,
    follower: &Status,
    migration: &mut MigrationStatus,
) -> Verdict {
    let attempt = follower.vote.attempt;
    if matches!(follower.vote.phase, Phase::Following | Phase::Aborted) {
        return follow(facts, number, follower, migration);
    }

    if follower.is_pausing || follower.vote.is_holding() {
        record_pause(facts, follower, migration);
    }
    let cutover = current_cutover(facts, follower, migration);
    cutover.final_revision = follower
        .vote
        .handover
        .map(|handover| handover.contents.revision);
    if follower.vote.phase == Phase::Committed {
        record_services(facts, migration);
        let moving = move_services(facts, migration);
        return moving
            .unwrap_or_else(|| working(Step::Wait(Awaited::Source), "starting the first member"));
    }

    // Once the source is being stopped, finishing is safer: a member that stops may remove itself from its cluster.
    let target = follower
        .clusters
        .map(|clusters| clusters.target.to_string())
        .unwrap_or_default();
    // If its chart was uninstalled, an abort would leave clients with no store at all.
    let source = &facts.observed.migration;
    let is_stopping = source.replicas_before_stop(&target).is_some()
        || (follower.vote.is_holding() && source.stateful_set.is_none());
    if cutover.failure.is_none() && !is_stopping {
        let is_withdrawn = request(facts).as_ref() != Some(&cutover.request);
        let problem = follower
            .problem
            .clone()
            .filter(|_| !follower.vote.is_holding());
        let failure = is_withdrawn
            .then(|| format!("the annotation {CUTOVER} was changed or removed"))
            .or_else(|| find_refusal(facts).map(|refusal| refusal.describe(facts.observed).message))
            .or(problem);
        cutover.failure = failure.map(truncate_message);
    }
    if cutover.failure.is_some() {
        return ask(
            facts,
            number,
            Request::Abort { attempt },
            "aborting the cut-over",
        );
    }
    if follower.vote.is_holding() {
        return stop_source(facts, target).unwrap_or_else(|| {
            ask(
                facts,
                number,
                Request::Commit { attempt },
                "the source is stopped",
            )
        });
    }
    if follower.is_pausing {
        return working(
            Step::Wait(Awaited::Source),
            "writes are paused: comparing the last changes",
        );
    }

    let pod = facts
        .observed
        .members
        .get(&number)
        .and_then(|member| member.pod.as_ref());
    if let Some(pod) = pod.filter(|pod| !pod.serving) {
        let pod = pod.preconditions.uid.clone();
        return working(
            Step::Pod(PodStep::ServePod {
                member: number,
                pod,
            }),
            "preparing the first member for clients",
        );
    }
    if facts.observed.client_service.is_none() {
        return working(
            Step::Shared(SharedStep::CreateClientService),
            "preparing the first member for clients",
        );
    }
    if !follower.is_prepared || !pod.is_some_and(|pod| pod.ready) {
        return working(
            Step::Wait(Awaited::Source),
            "comparing the hashes of the copy and the source",
        );
    }
    record_pause(facts, follower, migration);
    ask(facts, number, Request::Pause { attempt }, "pausing writes")
}

/// The next step that stops the source; `None` once its pods are gone.
fn stop_source(facts: &Facts<'_>, target: String) -> Option<Verdict> {
    let source = &facts.observed.migration;
    let message = "writes are paused: stopping the source";
    if source.source_replicas() > 0 {
        return Some(working(MigrationStep::StopSource(target), message));
    }

    (!source.pods.is_empty()).then(|| working(Step::Wait(Awaited::Source), message))
}

/// The decision while the follower is in no attempt.
fn follow(
    facts: &Facts<'_>,
    number: i64,
    follower: &Status,
    migration: &mut MigrationStatus,
) -> Verdict {
    let source = &facts.observed.migration;
    let last_attempt = i32::from(follower.vote.attempt);
    let is_copied =
        follower.activity == Activity::Following && follower.compared_revision.is_some();
    migration.phase = if is_copied {
        MigrationPhase::Following
    } else {
        MigrationPhase::Copying
    };
    if let Some(cutover) = migration
        .cutover
        .as_mut()
        .filter(|cutover| cutover.attempt <= last_attempt)
    {
        let reason = follower
            .abort_reason
            .as_deref()
            .unwrap_or("the follower has aborted it");
        cutover.failure.get_or_insert_with(|| reason.to_owned());
    }

    let target = follower
        .clusters
        .map(|clusters| clusters.target.to_string());
    if let Some(replicas) = target.and_then(|target| source.replicas_before_stop(&target)) {
        record_pause(facts, follower, migration);
        return working(
            MigrationStep::StartSource(replicas),
            "aborted: starting the source again",
        );
    }
    if let Some(verdict) = update_first_member(facts) {
        return verdict;
    }
    if follower.is_fenced {
        record_pause(facts, follower, migration);
        return working(Step::Wait(Awaited::Source), "aborted: lifting the fence");
    }
    if let Some(refusal) = find_refusal(facts) {
        return Verdict::without_reason(Step::Wait(Awaited::Source)).stalled_by(refusal);
    }
    record_services(facts, migration);
    if let Some(problem) = &follower.problem {
        let cause = format!("the source cannot be migrated now: {problem}");
        let stall = Stall::new(
            Reason::SourceUnusable,
            cause,
            Remedy::elsewhere("mend that at the source"),
        );
        return Verdict::without_reason(Step::Wait(Awaited::Source))
            .stalled_by(stall.or(Remedy::correct("spec.bootstrap.migrate")));
    }
    if !is_copied {
        return Verdict::working(
            Step::Wait(Awaited::Source),
            Reason::Copying,
            "copying the source: see status.migration",
        );
    }
    begin_if_requested(facts, number, last_attempt, migration)
}

/// Begins the attempt after `last_attempt`, if the annotation has a new value.
fn begin_if_requested(
    facts: &Facts<'_>,
    number: i64,
    last_attempt: i32,
    migration: &mut MigrationStatus,
) -> Verdict {
    let request = request(facts);
    let is_known = |request: &String| {
        migration
            .cutover
            .as_ref()
            .is_some_and(|cutover| cutover.request == *request)
    };
    if let Some(request) = request.clone().filter(|request| !is_known(request)) {
        migration.cutover = Some(Cutover {
            request,
            attempt: last_attempt + 1,
            ..Cutover::default()
        });
    }
    let requested = migration
        .cutover
        .as_ref()
        .filter(|cutover| Some(&cutover.request) == request.as_ref());
    match requested.map(|cutover| (&cutover.failure, cutover.attempt.try_into())) {
        Some((None, Ok(attempt))) => {
            migration.phase = MigrationPhase::Preparing;
            let max_pause = facts
                .observed
                .spec
                .migrate()
                .and_then(|migrate| migrate.max_pause.as_deref());
            let max_pause = max_pause
                .and_then(duration::parse)
                .unwrap_or(DEFAULT_MAX_PAUSE);
            let max_pause_millis = max_pause.as_millis().try_into().unwrap_or(u64::MAX);
            let message = "comparing the hashes of the copy and the source";
            ask(
                facts,
                number,
                Request::Prepare {
                    attempt,
                    max_pause_millis,
                },
                message,
            )
        }
        Some((Some(failure), _)) => {
            let message = format!("the cut-over was aborted: {failure}");
            Stall::new(
                Reason::CutoverFailed,
                message,
                Remedy::elsewhere("run 'kubectl cairn cutover' again"),
            )
            .into()
        }
        _ => Verdict::working(
            Step::Rest,
            Reason::Following,
            "the copy follows the source: run 'kubectl cairn cutover'",
        ),
    }
}

/// Gives the first member a pod with the current spec. No rolling update does that for a member without a cluster.
fn update_first_member(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    let (number, member) = observed
        .members
        .first_key_value()
        .filter(|_| observed.members.len() == 1)?;
    let set = member.stateful_set.as_ref().filter(|set| !set.deleting)?;
    let step = if set.template != observed.template {
        Step::Set(SetStep::ReplaceSet {
            member: *number,
            set: set.preconditions.clone(),
        })
    } else {
        let pod = member
            .pod
            .as_ref()
            .filter(|pod| !pod.deleting && pod.template != set.template)?;
        Step::Pod(PodStep::DeletePod {
            member: *number,
            pod: pod.preconditions.clone(),
        })
    };
    Some(Verdict::working(
        step,
        Reason::Copying,
        "restarting the first member with the current spec",
    ))
}

/// A problem that needs a user, whichever rule has decided.
pub(crate) fn migration_problem(facts: &Facts<'_>) -> Option<Stall> {
    let observed = facts.observed;
    let source = &observed.migration;
    let set = &observed.spec.migrate()?.stateful_set;
    let Some(migration) = &facts.status.migration else {
        return find_unmoved(facts, None)
            .filter(|_| facts.cluster_id.is_some() && !has_replaced_source(facts));
    };
    if migration.phase == MigrationPhase::Completed {
        return find_failure(facts, migration).or_else(|| find_unmoved(facts, Some(migration))).or_else(|| find_lost_address(facts)).or_else(|| {
            let message = format!(
                "the StatefulSet {set} of the old etcd was scaled up again. Its data stays fenced, and it gets no clients from \
                 the moved Services"
            );
            let stall = Stall::new(Reason::SourceRestarted, message, Remedy::elsewhere("scale it to zero"));
            (source.source_replicas() > 0).then(|| stall.note(helm_advice(&observed.names)))
        });
    }

    paused_for(Some(migration), observed.now).filter(|pause| *pause >= STUCK_AFTER)?;
    let stall = |cause: &str, remedy| Stall::new(Reason::CutoverStuck, cause, remedy);
    let bring_back = || Remedy::elsewhere("bring its pod back");
    Some(match (&source.follower, source.pods.first()) {
        _ if observed.spec.paused => stall(
            "spec.paused is true in the middle of a cut-over",
            Remedy::set("spec.paused", false),
        ),
        (Some((_, follower)), _) if follower.vote.phase == Phase::Aborted => stall(
            &format!(
                "the cut-over was aborted, and the fence stays until the StatefulSet {set} has a quorum again"
            ),
            Remedy::Inspect("statefulset", set.clone()),
        ),
        (None, _) if source.source_replicas() > 0 => {
            let abort = Remedy::elsewhere("run 'cairn migrate abort --force' against the source");
            stall(
                "the first member does not answer, and the source may be fenced",
                bring_back(),
            )
            .in_case("If that is impossible", abort)
        }
        (None, _) => stall(
            "the source is stopped, and the first member does not answer",
            bring_back(),
        ),
        (Some(_), Some(pod)) => {
            let cause = format!("the pod {} of the source does not end", pod.name_any());
            Stall::choice(
                Reason::CutoverStuck,
                cause,
                "If its node is off",
                Remedy::Delete(format!("pod {} --force", pod.name_any())),
            )
        }
        (Some((_, follower)), None) => {
            let cause =
                format!("the StatefulSet {set} is stopped, and the first member does not start");
            match &follower.problem {
                Some(problem) => stall(
                    &format!("{cause}: {problem}"),
                    Remedy::elsewhere("mend what the error names"),
                ),
                None => stall(
                    &format!("{cause}: an endpoint of the source still answers"),
                    Remedy::elsewhere("stop that member too"),
                ),
            }
        }
    })
}

/// How to keep Helm from reverting a migration.
pub fn helm_advice(names: &Names) -> String {
    let host = format!("{}:{}", names.service_host(), CLIENT_PORT);
    let url = format!("{}://{host}", names.scheme());
    format!(
        "Switch the old etcd off in the release that installs it. A subchart has the value etcd.enabled=false. Milvus \
         then needs externalEtcd.enabled=true and externalEtcd.endpoints={{{host}}}, APISIX \
         externalEtcd.host={{{url}}} and its externalEtcd.user, and Mayastor etcd.externalUrl={host}"
    )
}
