//! Bootstrapping: the first member creates the etcd cluster. That happens only once.

use contract::Action;

use crate::{
    facts::Facts,
    members::create::{create_objects, refuse_replaced_volume},
    message::{Reason, remedy::Remedy, stall::Stall},
    observed::member::ObservedMember,
    step::{RecordStep, Step, members::new_record, verdict::Verdict, wait::Awaited},
};

/// The next step for the first member; `None` once its bootstrap record says `run`, which marks it as a full member.
pub(crate) fn bootstrap(facts: &Facts<'_>, number: i64) -> Option<Verdict> {
    let member = facts.observed.names.member(number);
    let working = |step, message: &str| {
        Some(Verdict::working(
            step,
            Reason::Bootstrapping,
            format!("{member}: {message}"),
        ))
    };

    if facts.cluster_id.is_some() {
        let record = facts
            .observed
            .members
            .get(&number)
            .and_then(ObservedMember::bootstrap_record);
        return if record.is_some_and(|record| record.action == Action::Run) {
            None
        } else {
            working(
                Step::Wait(Awaited::Members),
                "waiting until the new cluster is healthy",
            )
        };
    }

    if let Some(step) = create_objects(facts, number) {
        return working(step, "creating the first member");
    }
    let observed_member = facts.observed.members.get(&number)?;
    let Some(pod) = observed_member.pod.as_ref().filter(|pod| !pod.deleting) else {
        return working(Step::Wait(Awaited::Pod(number)), "waiting for its pod");
    };
    let new_cluster_record = observed_member
        .bootstrap_record()
        .filter(|record| record.action == Action::New);
    if new_cluster_record
        .is_some_and(|record| record.member_pod_uid.as_ref() == Some(&pod.preconditions.uid))
    {
        return working(
            Step::Wait(Awaited::Pod(number)),
            "bootstrapping the cluster",
        );
    }

    let volume = observed_member.volume.as_ref()?;
    // The bootstrap record is tied to the PVC's UID. So wait while the PVC is Pending and may still be recreated.
    if volume.pending || volume.wal_volume().is_some_and(|wal| wal.pending) {
        return working(
            Step::Wait(Awaited::Volume(number)),
            "waiting for its volume",
        );
    }
    if let Some(refused) =
        refuse_replaced_volume(&member, observed_member, &volume.preconditions.uid)
    {
        return Some(refused);
    }

    // Only a record with `hold` or `new` may bootstrap: any other action was written for a cluster that exists.
    let action = observed_member
        .bootstrap_record()
        .map(|record| record.action);
    let may_bootstrap = matches!(action, Some(Action::Hold | Action::New));
    // A PVC with a cluster ID already holds data, so it never bootstraps either.
    if facts.observed.members.len() > 1 || !may_bootstrap || volume.cluster_id.is_some() {
        let cause = "members of this cluster exist, but none reports an etcd cluster ID, so no new cluster is created \
                     over their data";
        return Some(
            Stall::choice(
                Reason::AdoptionRequired,
                cause,
                "If none holds data",
                Remedy::StartOver,
            )
            .into(),
        );
    }

    let mut record = new_record(facts, number, Action::New, Some(&pod.preconditions.uid));
    record.initial_cluster = format!("{member}={}", facts.observed.names.peer_url(number));
    record.token = facts.observed.names.token();
    working(
        Step::Record(RecordStep::WriteRecord {
            member: number,
            record,
            volume_uid: Some(volume.preconditions.uid.clone()),
            replaces: observed_member
                .record
                .as_ref()
                .map(|record| record.preconditions.clone()),
        }),
        "allowing its pod to bootstrap the cluster",
    )
}
