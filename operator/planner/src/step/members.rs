//! The steps for one member that several subjects take.

use contract::{Action, Record};

use crate::{
    facts::{Facts, members::live_stateful_set},
    observed::member::{ObservedMember, Volume, Wal},
    step::{PodStep, RecordStep, SetStep, Step, WalStep, wait::Awaited},
};

/// Builds a bootstrap record. Its ID depends only on the action, the member and the pod, so repeating a write whose
/// response was lost is idempotent. Callers fill in `initial_cluster` and `token` for `new` and `join`.
pub fn new_record(facts: &Facts<'_>, number: i64, action: Action, pod_uid: Option<&str>) -> Record {
    let names = &facts.observed.names;
    let member = names.member(number);
    let action_name = match action {
        Action::Hold => "hold",
        Action::New => "new",
        Action::Join => "join",
        Action::Run => "run",
        Action::Restore => "restore",
        Action::ForceNew => "force-new",
        Action::Standby => "standby",
    };
    let suffix = pod_uid.map(|uid| format!("-{uid}")).unwrap_or_default();
    Record {
        record_id: format!("{action_name}-{member}{suffix}"),
        cluster_uid: names.identity.clone(),
        member,
        action,
        member_pod_uid: pod_uid.map(str::to_owned),
        initial_cluster: String::new(),
        token: String::new(),
    }
}

/// Removes a member from the client Service, because requests would fail while it leaves. The template is changed
/// before the pod, so that a pod that is recreated meanwhile does not get the label.
pub(crate) fn remove_from_service(number: i64, member: &ObservedMember) -> Option<Step> {
    if let Some(set) = member
        .stateful_set
        .as_ref()
        .filter(|set| set.serving && !set.deleting)
    {
        return Some(Step::Set(SetStep::UnserveSet {
            member: number,
            set: set.preconditions.clone(),
        }));
    }
    let pod = member
        .pod
        .as_ref()
        .filter(|pod| pod.serving && !pod.deleting)?;
    Some(Step::Pod(PodStep::UnservePod {
        member: number,
        pod: pod.preconditions.uid.clone(),
    }))
}

pub(crate) fn record_as_standby(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
) -> Option<Step> {
    let action = member.bootstrap_record().map(|record| record.action);
    (action != Some(Action::Standby)).then(|| {
        Step::Record(RecordStep::WriteRecord {
            member: number,
            record: new_record(facts, number, Action::Standby, None),
            volume_uid: None,
            replaces: member
                .record
                .as_ref()
                .map(|record| record.preconditions.clone()),
        })
    })
}

/// The step that scales a member's StatefulSet to zero; `None` if the member is already stopped.
pub(crate) fn stop_member(number: i64, member: &ObservedMember) -> Option<Step> {
    let stopped = true;
    scale_set(number, member, stopped)
}

/// The step that scales a member's StatefulSet back to one; `None` if the member is not stopped.
pub(crate) fn start_member(number: i64, member: &ObservedMember) -> Option<Step> {
    let stopped = false;
    scale_set(number, member, stopped)
}

fn scale_set(member: i64, observed_member: &ObservedMember, stopped: bool) -> Option<Step> {
    let set = live_stateful_set(observed_member).filter(|set| set.stopped != stopped)?;
    Some(Step::Set(SetStep::ScaleSet {
        member,
        set: set.preconditions.clone(),
        stopped,
    }))
}

/// The step that is due before a pod can first mount a new member's volumes, if any.
pub(crate) fn create_wal_volume(facts: &Facts<'_>, member: i64, data: &Volume) -> Option<Step> {
    match data.wal.as_ref()? {
        Wal::Missing if !data.deleting => Some(Step::Wal(
            member,
            WalStep::Create(data.preconditions.uid.clone()),
        )),
        Wal::Present(wal) if !wal.deleting => None,
        // An old PVC must be gone first, because the new one needs the same name.
        Wal::Missing | Wal::Stale | Wal::Present(_) => Some(Step::Wait(Awaited::Removal(
            "pvc",
            facts.observed.names.wal_volume(member),
        ))),
    }
}
