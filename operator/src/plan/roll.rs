//! How running members take on what the spec says of their pods: one after the other, the leader last,
//! each restarted only while all are well.
//!
//! Which member is next follows from the pods, which say what they were made from: a lost status
//! forgets nothing, and a change of mind in the middle leads to the newest spec. Only a change that is halted
//! is noted there, since the member that shows why may leave.

use std::time::Duration;

use crds::{
    EtcdClusterStatus,
    cluster::AntiAffinity,
    status::{Halted, Operation, OperationType},
};
use record::Action;

use crate::{
    desired::Made,
    names::RESTART,
    observe::{INVALID_FLAGS, PodSeen, Seen, Set},
};

use super::{
    Because, Facts, Step, Verdict,
    alarms::tight,
    begin::is_crowded_out,
    later,
    leave::{dispensable, hand_over, node},
    operation::{after, begin, operate},
    quorum,
    storage::misfit,
    version,
};

/// A pod that is not ready for this long is not on its way any more: something is wrong with it.
const PATIENCE: Duration = Duration::from_secs(300);
/// The same where its node names what is wrong: an image that cannot be pulled, a server that ends
/// again and again. Long enough for a registry, or another member, that is away for a moment. Also for a pod
/// that Kubernetes does not make.
const PATIENCE_IN_TROUBLE: Duration = Duration::from_secs(60);

/// What is to become of members that run with something else than the spec says now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// There are none.
    Current,
    /// There are none, but this operator would make other pods from the same spec. That alone
    /// restarts nobody outside of a maintenance window.
    Pending,
    /// The spec itself holds the change back.
    Held(Because),
    /// One that took on the change does not run: the others stay as they are.
    Halted(Because),
    /// It goes on when this has come about.
    Waits(Because),
    /// This one is next.
    Next(i64),
}

/// Whether a pod was made from other words of the spec than it has now.
pub(super) fn is_behind(facts: &Facts<'_>, made: &Made) -> bool {
    let now = &facts.seen.template;
    // One that was asked for and is not any more has been done.
    let restart = now.restart.is_some() && made.restart != now.restart;
    let names = &facts.seen.names;
    // What only a newer operator asks for comes with the next restart, or in a maintenance window.
    let older = facts.seen.maintenance.open == Some(true) && made.whole != now.whole;
    made.spec != now.spec || restart || older || names.cover_of(made) != names.cover()
}

/// The same of a member that does not run: for that one, what only a newer operator asks for is no restart, and
/// may be what it lacks, as where its image is. It is one for who lets in everybody but the operator.
fn is_outdated(facts: &Facts<'_>, number: i64, seen: &Seen, made: &Made) -> bool {
    let older = made.whole != facts.seen.template.whole;
    is_behind(facts, made) || (older && !shuts_out(facts, number, seen))
}

/// Members whose pod, or the next one, is behind.
fn behind(facts: &Facts<'_>) -> Vec<i64> {
    let members = facts.seen.members.iter();
    let members = members.filter(|(number, seen)| {
        let set = seen.set.as_ref().filter(|set| !set.deleting);
        let pod = seen.pod.as_ref().filter(|pod| !pod.deleting);
        let made = set.map(|set| &set.made).into_iter();
        let mut made = made.chain(pod.map(|pod| &pod.made));
        !facts.removed(**number) && made.any(|made| is_behind(facts, made))
    });
    members.map(|(number, _)| *number).collect()
}

/// What is to become of members that run with something else than the spec says now.
pub fn outlook(facts: &Facts<'_>) -> Outlook {
    let seen = facts.seen;
    if let Some(outlook) = version::outlook(facts) {
        return outlook;
    }
    if !seen.members.is_empty() && version::version(facts) != seen.version() {
        return waits(
            "Updating",
            "updating the members to another version".to_owned(),
        );
    }
    let behind = behind(facts);
    let names = facts.named(behind.iter().copied());
    if behind.is_empty() {
        // Other disks are a change of the spec, too.
        let moving = facts.voting();
        let moving = moving.filter(|number| misfit(facts, *number).is_some());
        let moving: Vec<i64> = moving.collect();
        if let Some(because) = held(facts, &moving) {
            return Outlook::Held(because);
        }
        let pods = seen.members.values().filter_map(|seen| seen.pod.as_ref());
        let older = pods
            .map(|pod| &pod.made)
            .any(|made| made.whole != seen.template.whole);
        return if older {
            Outlook::Pending
        } else {
            Outlook::Current
        };
    }
    if let Some(because) = halted(facts, &behind) {
        return Outlook::Halted(because);
    }
    if let Some(because) = tight(facts) {
        return Outlook::Halted(because);
    }
    if let Some(outlook) = refused(facts, &behind) {
        return outlook;
    }
    if let Some(because) = held(facts, &behind) {
        return Outlook::Held(because);
    }
    if behind.iter().any(|number| !facts.certified(*number)) {
        return waits(
            "Updating",
            format!("the update of {names} waits until all of them have certificates"),
        );
    }
    let voters: Vec<i64> = facts.voting().collect();
    if facts.differ() {
        return waits(
            "Updating",
            format!("the update of {names} waits until all members have the same data"),
        );
    }
    if facts.outsiders().next().is_some() {
        let message = "until etcd's member list has no members from other clusters";
        return waits("Updating", format!("the update of {names} waits {message}"));
    }
    if let Some(unwell) = voters.iter().find(|number| !is_steady(facts, **number)) {
        let unwell = seen.names.member(*unwell);
        return waits(
            "Updating",
            format!("the update of {names} waits: {unwell} is not healthy"),
        );
    }
    let most = quorum(voters.len().max(facts.target()));
    if voters.len() > 1 && voters.len() <= most || voters.len() < facts.target() {
        return waits(
            "Updating",
            format!("the update of {names} waits until the others are a quorum without one member"),
        );
    }
    if let Some(outlook) = canary(facts, &voters, &behind) {
        return outlook;
    }
    let returning = returning(facts, &voters, &behind);
    let mut next = voters
        .into_iter()
        .filter(|number| behind.contains(number))
        .collect::<Vec<_>>();
    next.sort_by_key(|number| (!returning.contains(number), facts.leads(*number), *number));
    match next.first() {
        Some(next) => Outlook::Next(*next),
        None => waits(
            "Updating",
            format!("the update of {names} waits until they are voters"),
        ),
    }
}

/// Whether somebody asks for a restart now.
fn is_urged(facts: &Facts<'_>, behind: &[i64]) -> bool {
    let asked = facts.seen.template.restart.as_ref();
    let pods = behind
        .iter()
        .filter_map(|number| facts.seen.members.get(number)?.pod.as_ref());
    let mut pods = pods.map(|pod| pod.made.restart.as_ref());
    asked.is_some() && pods.any(|made| made != asked)
}

/// What of the spec holds its own changes back from members that are to take them on.
pub(super) fn held(facts: &Facts<'_>, members: &[i64]) -> Option<Because> {
    if members.is_empty() {
        return None;
    }
    let (update, maintenance) = (&facts.seen.spec.update, &facts.seen.maintenance);
    let names = facts.named(members.iter().copied());
    if update.paused {
        let message = format!("spec.update.paused is true: {names} are not updated");
        return Some(Because::new("UpdatePaused", message));
    }
    let waits = update.only_in_windows && !maintenance.lets() && !is_urged(facts, members);
    waits.then(|| {
        let window = maintenance.told();
        let message = format!("the update of {names} waits for {window}");
        Because::new("AwaitingWindow", message)
    })
}

fn waits(reason: &'static str, message: String) -> Outlook {
    Outlook::Waits(Because::new(reason, message))
}

/// Members that have taken on a change since others took on what the spec says now: it was taken back. What those
/// have run with all along needs no trial.
fn returning(facts: &Facts<'_>, voters: &[i64], behind: &[i64]) -> Vec<i64> {
    let since = |number: &i64| Some(facts.seen.members.get(number)?.pod.as_ref()?.made_since);
    let done = voters.iter().filter(|number| !behind.contains(number));
    let Some(first) = done.filter_map(since).min() else {
        return Vec::new();
    };
    let behind = behind.iter().copied();
    behind
        .filter(|number| since(number) > Some(first))
        .collect()
}

/// After the first one the others wait for as long as the spec says. Whoever joins meanwhile has the change
/// as well: that lets nobody else go sooner.
fn canary(facts: &Facts<'_>, voters: &[i64], behind: &[i64]) -> Option<Outlook> {
    if !returning(facts, voters, behind).is_empty() {
        return None;
    }
    let canary = &facts.seen.spec.update.canary;
    let done = voters.iter().filter(|number| !behind.contains(number));
    let ready = done.filter_map(|number| {
        let pod = facts.seen.members.get(number)?.pod.as_ref()?;
        Some((pod.since?, *number))
    });
    let (since, first) = ready.min()?;
    let member = facts.seen.names.member(first);
    if canary.pause_after_canary {
        let message = format!(
            "{member} is updated; the others follow when you set spec.update.canary.pauseAfterCanary to false"
        );
        return Some(Outlook::Held(Because::new("CanaryPaused", message)));
    }
    let soak = Duration::from_secs(u64::try_from(canary.soak_seconds).unwrap_or_default());
    let until = after(since, soak);
    (facts.seen.now < until).then(|| {
        waits(
            "CanarySoaking",
            format!("{member} is updated; the next member follows after {until}"),
        )
    })
}

/// One that took on the change and does not run with it, while others have not taken it on. What its disk or its
/// node did to it says nothing of the change.
fn failed<'a>(facts: &Facts<'a>, behind: &[i64]) -> Option<(i64, &'a Seen)> {
    let members = facts.seen.members.iter();
    let members = members.map(|(number, seen)| (*number, seen));
    let mut failed = members.filter(|(number, seen)| {
        let stuck = is_stuck(facts, *number, seen) && !is_beyond_mending(facts, *number, seen);
        stuck && !behind.contains(number) && facts.votes(*number)
    });
    failed.next().filter(|_| !behind.is_empty())
}

/// What is known of such a one that has left, or that is just started once more.
fn known<'a>(facts: &Facts<'a>, behind: &[i64]) -> Option<&'a Halted> {
    let (halted, now) = (facts.seen.status.halted.as_ref()?, &facts.seen.template);
    let urged = now.restart.is_some() && now.restart != halted.restart;
    let mut updated = facts.voting().filter(|number| !behind.contains(number));
    let over = behind.is_empty() || updated.any(|number| is_steady(facts, number));
    (halted.spec_hash == now.spec && !urged && !over).then_some(halted)
}

/// Keeps which change a member did not run with: it is the first to leave when fewer are asked for, and the
/// next one would be restarted with the same.
pub(super) fn note_halted(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let behind = behind(facts);
    let now = &facts.seen.template;
    let halted = failed(facts, &behind).map(|(number, _)| Halted {
        member: facts.seen.names.member(number),
        spec_hash: now.spec.clone(),
        restart: now.restart.clone(),
    });
    status.halted = halted.or_else(|| known(facts, &behind).cloned());
}

/// Why those that have not taken on the change do not.
fn halted(facts: &Facts<'_>, behind: &[i64]) -> Option<Because> {
    let Some((number, failed)) = failed(facts, behind) else {
        let member = &known(facts, behind)?.member;
        let message = format!(
            "member {member} did not run after its update, so the others are not updated. Correct the spec, revert the \
             change, or retry with the annotation {RESTART}"
        );
        return Some(Because::new("UpdateHalted", message));
    };
    let trouble = failed.pod.as_ref().and_then(|pod| pod.trouble.clone());
    let trouble = trouble.or_else(|| unmade(facts, number, failed));
    let trouble = trouble.unwrap_or_else(|| "its pod is not ready".to_owned());
    let wrong = if shuts_out(facts, number, failed) {
        "does not answer the operator although its pod is ready".to_owned()
    } else {
        format!("does not run: {trouble}")
    };
    let member = facts.seen.names.member(number);
    Some(Because::new(
        "UpdateHalted",
        format!(
            "member {member} is updated, but {wrong}, so the others are not updated. Correct the spec or revert the \
             change: {member} is then updated at once"
        ),
    ))
}

/// What the API server said to what the next pods are made from, until it is asked again.
fn refused(facts: &Facts<'_>, behind: &[i64]) -> Option<Outlook> {
    let member = |number: &i64| Some((*number, facts.seen.members.get(number)?.set.as_ref()?));
    let (number, set) = behind.iter().find_map(member)?;
    let told = later::told(facts, &renew(number, set))?;
    let halted = told.stalled.map(Outlook::Halted);
    halted.or_else(|| told.working.map(Outlook::Waits))
}

/// Lets the next pod of a member be made from what the spec says now.
fn renew(member: i64, set: &Set) -> Step {
    Step::ReplaceSet {
        member,
        set: set.target.clone(),
    }
}

/// Whether a member serves, is ready and has what the others have.
fn is_steady(facts: &Facts<'_>, number: i64) -> bool {
    let seen = facts.seen.members.get(&number);
    let pod = seen.and_then(|seen| seen.pod.as_ref());
    let ready = pod.is_some_and(|pod| pod.ready && !pod.deleting);
    ready && facts.healthy(number) && facts.is_level(number)
}

/// The pod of a member that does not serve.
fn idle<'a>(facts: &Facts<'_>, number: i64, seen: &'a Seen) -> Option<&'a PodSeen> {
    let pod = seen.pod.as_ref().filter(|pod| !pod.deleting && !pod.ready);
    pod.filter(|_| !facts.healthy(number))
}

/// That Kubernetes makes no pod for a member: the API server takes its StatefulSet and refuses what is made
/// from it.
pub fn unmade(facts: &Facts<'_>, number: i64, seen: &Seen) -> Option<String> {
    let late = after(seen.podless?, PATIENCE_IN_TROUBLE) < facts.seen.now;
    let names = &facts.seen.names;
    late.then(|| {
        format!(
            "Kubernetes creates no pod for it. A ResourceQuota or an admission rule may forbid it, or its \
             PriorityClass or service account may be missing. See 'kubectl -n {} describe statefulset {}'",
            names.namespace,
            names.member(number)
        )
    })
}

/// Whether Kubernetes calls a member ready, and it has not answered for long: it may run with something that keeps
/// out nobody but the operator, as a flag does, or a label that a NetworkPolicy selects.
pub fn shuts_out(facts: &Facts<'_>, number: i64, seen: &Seen) -> bool {
    let pod = seen.pod.as_ref().filter(|pod| pod.ready && !pod.deleting);
    let ready = pod.and_then(|pod| pod.since);
    let told = facts.told(number);
    let down = told.and_then(|told| told.down_since.as_ref());
    let since = ready.zip(down).map(|(ready, down)| ready.max(down.0));
    let late = since.is_some_and(|since| after(since, PATIENCE) < facts.seen.now);
    late && !facts.answers(number)
}

/// Whether a member that serves, and only not for the operator, may be restarted: nobody else is missed, and the
/// spec lets it.
fn may_pause(facts: &Facts<'_>, number: i64) -> bool {
    let enough = match facts.seen.list {
        Some(_) => facts.can_pause(number),
        None => facts.seen.members.len() == 1,
    };
    enough && held(facts, &[number]).is_none()
}

/// Whether a member is not going to serve by itself: it refuses to start, has not been ready for long, gets
/// no pod, or does not let the operator in.
fn is_stuck(facts: &Facts<'_>, number: i64, seen: &Seen) -> bool {
    let idles = idle(facts, number, seen).is_some_and(|pod| {
        // A pod that has no node yet may wait for one that is being added.
        let patience = if pod.trouble.is_some() && pod.node.is_some() {
            PATIENCE_IN_TROUBLE
        } else {
            PATIENCE
        };
        let until = pod.since.map(|since| after(since, patience));
        pod.refused.is_some() || until.is_some_and(|until| until < facts.seen.now)
    });
    idles || shuts_out(facts, number, seen) || unmade(facts, number, seen).is_some()
}

/// Whether a member does not run as it was made, maybe only for now.
fn fails(facts: &Facts<'_>, number: i64, seen: &Seen) -> bool {
    let in_trouble = idle(facts, number, seen).is_some_and(|pod| pod.trouble.is_some());
    in_trouble || is_stuck(facts, number, seen)
}

/// Whether its disk or its node keeps a member from running, whatever its pod was made from.
fn is_beyond_mending(facts: &Facts<'_>, number: i64, seen: &Seen) -> bool {
    let refused = seen.pod.as_ref().and_then(|pod| pod.refused.as_ref());
    let by_its_data = refused.is_some_and(|refused| refused.reason != INVALID_FLAGS);
    let away = facts.away(number).is_some() || is_drained(facts, number, seen);
    by_its_data || facts.lost(number) || away
}

/// Whether a pod waits for a node since the one that it stood on is being emptied: its disk may be there, or one of
/// the others on each other node.
fn is_drained(facts: &Facts<'_>, number: i64, seen: &Seen) -> bool {
    let told = facts.told(number).and_then(|told| told.node.as_ref());
    let node = told.and_then(|node| facts.seen.nodes.get(node));
    let pod = seen.pod.as_ref().filter(|pod| pod.node.is_none());
    pod.is_some() && node.is_some_and(|node| node.cordoned)
}

/// Whether the spec holds a change back from a member that only waits for its node: node after node may be emptied.
fn is_held(facts: &Facts<'_>, number: i64, seen: &Seen, behind: &[i64]) -> bool {
    let held =
        || held(facts, &[number]).is_some() || canary(facts, &facts.settled(), behind).is_some();
    is_drained(facts, number, seen) && held()
}

/// Whether Kubernetes does not reach the node of a member's pod: it may serve there all the same. Who may not
/// look at nodes sees it by the pod.
pub(super) fn is_cut_off(facts: &Facts<'_>, number: i64, seen: &Seen) -> bool {
    let unheard = seen.pod.as_ref().is_some_and(|pod| pod.unheard);
    unheard || node(facts, number).is_some_and(|node| !node.ready)
}

/// A member that does not run takes on at once what the spec says now: that may be what mends it, and
/// it takes nothing from anybody. So a change reaches it also when no quorum is left to ask.
pub(super) fn update_failed_members(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    let seen = facts.seen;
    if seen.spec.update.paused || tight(facts).is_some() {
        return None;
    }
    let leaving = dispensable(facts, status);
    let members = seen.members.iter();
    let members =
        members.filter(|(number, _)| Some(**number) != leaving && !facts.removed(**number));
    let has_it = |number: i64, seen: &Seen| {
        let set = seen.set.as_ref();
        let pod = seen.pod.as_ref().filter(|pod| !pod.deleting);
        let current = |made| !is_outdated(facts, number, seen, made);
        set.is_some_and(|set| current(&set.made)) && pod.is_none_or(|pod| current(&pod.made))
    };
    let holds_data = |seen: &Seen| seen.said().is_some_and(|said| said.action == Action::Run);
    // One after the other, or a wrong word would end them all: the last one that was mended has to
    // answer. Those that have no data yet are waited for by nobody.
    let tried = members.clone().any(|(number, seen)| {
        let runs = seen.set.as_ref().is_some_and(|set| !set.stopped);
        let awaited = runs && !is_beyond_mending(facts, *number, seen);
        awaited && has_it(*number, seen) && holds_data(seen) && !facts.answers(*number)
    });
    let behind = behind(facts);
    let tried = tried || known(facts, &behind).is_some();
    let failing = members.filter(|(number, seen)| {
        facts.certified(**number)
            && !is_cut_off(facts, **number, seen)
            && !has_it(**number, seen)
            && fails(facts, **number, seen)
            && (!shuts_out(facts, **number, seen) || may_pause(facts, **number))
            && !(tried && holds_data(seen))
            && !is_held(facts, **number, seen, &behind)
    });
    let mut steps = failing.filter_map(|(number, seen)| {
        let set = seen.set.as_ref().filter(|set| !set.deleting)?;
        if is_outdated(facts, *number, seen, &set.made) {
            return Some((number, renew(*number, set)));
        }
        let (member, pod) = (*number, seen.pod.as_ref()?);
        let target = pod.target.clone();
        // While a cluster is founded nobody uses its pod, and the budget is that of all who are to come.
        let step = if pod.ready && facts.cluster_id.is_some() {
            Step::EvictPod {
                member,
                pod: target,
            }
        } else {
            Step::DeletePod {
                member,
                pod: target,
            }
        };
        Some((number, step))
    });
    let (number, step) = steps.find(|(_, step)| !later::is_put_off(facts, step.name()))?;
    let member = seen.names.member(*number);
    let message = format!("{member}: it does not run; starting it with the current spec");
    Some(Verdict::working(step, "Updating", message))
}

/// Begins to restart the next member that is behind.
pub(super) fn update_member(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let Outlook::Next(number) = outlook(facts) else {
        return None;
    };
    status.operation = Some(begin(facts.seen, OperationType::Roll, number, None));
    let verdict = operate(facts, status);
    if verdict.is_none() {
        status.operation = None;
    }
    verdict
}

/// Updates members first that keep a pod off their nodes as the spec asked for when they were made, and no longer does: an
/// operation waits for that pod, and no other change begins before it has ended.
pub(super) fn update_crowding_members(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    let operation = status.operation.as_ref();
    let rolls = operation.is_some_and(|operation| operation.r#type == OperationType::Roll);
    let required = facts.seen.spec.pod.anti_affinity == AntiAffinity::Required;
    let mut members = facts.seen.members.keys();
    if rolls || required || !members.any(|number| is_crowded_out(facts, *number)) {
        return None;
    }
    update_member(facts, status)
}

/// Whether a restart is still what is wanted: it gives way when its member, or another one, needs help.
pub(super) fn is_meant(facts: &Facts<'_>, number: i64) -> bool {
    let gone = facts.seen.list.is_some() && !facts.votes(number);
    let gone = gone || facts.differ();
    let Some(seen) = facts.seen.members.get(&number).filter(|_| !gone) else {
        return false;
    };
    if seen.set.as_ref().is_some_and(|set| set.stopped) {
        return false;
    }
    // The next pod may be behind where this one is not: somebody changed the spec and changed it back.
    let set = seen.set.as_ref().map(|set| &set.made);
    let pod = seen.pod.as_ref().filter(|pod| !pod.deleting);
    let mut made = set.into_iter().chain(pod.map(|pod| &pod.made));
    if made.any(|made| is_behind(facts, made)) {
        matches!(outlook(facts), Outlook::Next(_))
    } else {
        !is_stuck(facts, number, seen)
    }
}

/// The next step of a member that is restarted; `None` when it is back and well.
pub(super) fn restart(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let number = operation.member;
    let seen = facts.seen.members.get(&number)?;
    let member = facts.seen.names.member(number);
    let working = |step, message: &str| {
        Some(Verdict::working(
            step,
            "Updating",
            format!("{member}: {message}"),
        ))
    };
    // First what its next pod is made from, whoever ends this one. What only a newer operator asks for
    // is no reason to touch it.
    let set = seen.set.as_ref()?;
    let pod = seen.pod.as_ref().filter(|pod| !pod.deleting);
    let mut made = pod.map(|pod| &pod.made).into_iter().chain([&set.made]);
    if set.made != facts.seen.template && made.any(|made| is_behind(facts, made)) {
        return working(renew(number, set), "updating its StatefulSet");
    }
    let Some(pod) = pod else {
        return working(Step::Wait, "waiting for its new pod");
    };
    if !is_behind(facts, &pod.made) {
        return if is_steady(facts, number) {
            None
        } else {
            working(Step::Wait, "waiting until it runs again and has caught up")
        };
    }
    if facts.leads(number) && facts.voters.len() > 1 {
        return match hand_over(facts, number, seen) {
            Some(step) => working(step, "transferring leadership"),
            None => working(Step::Wait, "waiting for a member that can become leader"),
        };
    }
    let step = Step::EvictPod {
        member: number,
        pod: pod.target.clone(),
    };
    working(step, "it is restarted")
}
