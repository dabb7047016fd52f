//! What `--wait` waits for.

use crds::{
    EtcdCluster,
    migration::MigrationPhase,
    replication::SiteRole,
    status::{
        MemberPhase, OperationType, Phase,
        condition::{AVAILABLE, MEMBERS_UPDATED, READY, RECONCILING, STALLED},
    },
};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use planner::names::{RESTART, VERSION};

use crate::cluster::ClusterExt;

/// The state in which an operation on an `EtcdCluster` is complete. Right after a request the status is still `Ready`
/// from before, so each goal also checks an effect of the request.
#[derive(Clone, Debug, PartialEq)]
pub enum Goal {
    /// All pods were created with this value of the restart annotation.
    Restarted(String),
    /// All pods have this version, or the update does not continue without a user.
    Upgraded(String),
    /// The run for this value of the defragment annotation has ended.
    Defragmented(String),
    /// These members are gone, and the cluster is complete again.
    Replaced(Vec<String>),
    /// These members are stopped, and their pods have terminated.
    Stopped(Vec<String>),
    /// These members are healthy.
    Started(Vec<String>),
    Hibernated,
    Ready,
    /// The cluster has a quorum again.
    Recovered,
    /// The first member follows an etcd, which accepts writes.
    Following,
    /// The cut-over for this value of the annotation has ended.
    CutOver(String),
    /// The site has this role, or the operator says why it cannot get it.
    Site(SiteRole),
}

/// The state of an operation that is waited for.
#[derive(Debug, PartialEq)]
pub enum Progress {
    /// The operation is in progress. The text describes what it does or waits for, and may be empty.
    Running(String),
    Done,
    Failed(String),
}

impl Goal {
    /// Whether [`Self::progress`] needs the members' pods in addition to the cluster's status.
    pub fn needs_pods(&self) -> bool {
        matches!(
            self,
            Self::Restarted(_) | Self::Upgraded(_) | Self::Stopped(_) | Self::Hibernated
        )
    }

    /// How far the cluster is from this goal. `pods` are the members' pods, if the goal [needs them](Self::needs_pods).
    pub fn progress(&self, cluster: &EtcdCluster, pods: &[Pod]) -> Progress {
        if cluster.has_operator_seen_spec() && self.is_reached(cluster, pods) {
            // The operation has ended, though not necessarily with success.
            return match self.failure_message(cluster) {
                Some(message) => Progress::Failed(message),
                None => Progress::Done,
            };
        }
        let activity = cluster
            .true_condition(STALLED)
            .or_else(|| cluster.true_condition(RECONCILING))
            .map(|condition| format!("{}: {}", condition.reason, condition.message));
        Progress::Running(activity.unwrap_or_default())
    }

    fn is_reached(&self, cluster: &EtcdCluster, pods: &[Pod]) -> bool {
        let Some(status) = &cluster.status else {
            return false;
        };
        let is_available = cluster.true_condition(AVAILABLE).is_some();
        let is_ready = is_available && cluster.true_condition(READY).is_some();
        let find_member = |name: &String| cluster.find_member(name).ok();
        match self {
            Self::Restarted(request) => {
                let is_restarted = |pod: &Pod| pod.annotations().get(RESTART) == Some(request);
                is_ready && !pods.is_empty() && pods.iter().all(is_restarted)
            }
            Self::Upgraded(version) => {
                let is_upgraded = |pod: &Pod| pod.annotations().get(VERSION) == Some(version);
                let is_done = [READY, MEMBERS_UPDATED]
                    .iter()
                    .all(|name| cluster.true_condition(name).is_some());
                (is_done && !pods.is_empty() && pods.iter().all(is_upgraded))
                    || self.failure_message(cluster).is_some()
            }
            // The operator has accepted this value of the annotation, and no run is in progress any more.
            Self::Defragmented(request) => status.defrag.as_ref().is_some_and(|defrag| {
                defrag.request.as_ref() == Some(request) && defrag.run.is_none()
            }),
            Self::Replaced(names) => {
                is_ready && names.iter().all(|name| find_member(name).is_none())
            }
            Self::Stopped(names) => names.iter().filter_map(find_member).all(|member| {
                let has_pod = pods.iter().any(|pod| pod.name_any() == member.pod_name);
                member.phase == MemberPhase::Stopped && !has_pod
            }),
            Self::Started(names) => names
                .iter()
                .filter_map(find_member)
                .all(|member| member.phase == MemberPhase::Ready),
            Self::Hibernated => status.phase == Some(Phase::Hibernated) && pods.is_empty(),
            Self::Ready => is_ready,
            Self::Following => cluster.migration().is_some_and(|migration| {
                let is_following = cluster
                    .true_condition(RECONCILING)
                    .is_some_and(|condition| condition.reason == "Following");
                migration.phase == MigrationPhase::Completed
                    || (migration.phase == MigrationPhase::Following && is_following)
            }),
            Self::CutOver(request) => cluster.migration().is_some_and(|migration| match migration
                .phase
            {
                // The clients of a Service that could not be moved are not served.
                MigrationPhase::Completed => cluster
                    .true_condition(STALLED)
                    .is_none_or(|condition| condition.reason != "ServiceNotMoved"),
                MigrationPhase::Preparing | MigrationPhase::CuttingOver => false,
                _ => migration.cutover.as_ref().is_some_and(|cutover| {
                    cutover.request == *request && cutover.failure.is_some()
                }),
            }),
            Self::Site(role) => {
                let has_role = match (role, crate::site::role(cluster)) {
                    (SiteRole::Primary, Some(SiteRole::Primary)) => is_available,
                    (SiteRole::Standby, Some(SiteRole::Standby)) => {
                        cluster.true_condition(READY).is_some()
                    }
                    // The successor may have been quick.
                    (SiteRole::Fenced, Some(SiteRole::Fenced | SiteRole::Standby)) => true,
                    _ => false,
                };
                has_role || crate::site::refusal(cluster).is_some()
            }
            Self::Recovered => {
                let operation = status.operation.as_ref();
                is_available
                    && operation.is_none_or(|operation| operation.r#type != OperationType::Recover)
            }
        }
    }

    /// Why a finished operation failed. A defragmentation fails by ending before it has reached all members.
    fn failure_message(&self, cluster: &EtcdCluster) -> Option<String> {
        let is_completed = || {
            cluster
                .migration()
                .is_some_and(|migration| migration.phase == MigrationPhase::Completed)
        };
        match self {
            Self::Defragmented(_) => {
                let defrag = cluster.status.as_ref()?.defrag.as_ref()?;
                defrag.history.first()?.message.clone()
            }
            Self::Upgraded(_) => {
                let update = cluster.status.as_ref()?.condition(MEMBERS_UPDATED);
                let paused = update.filter(|update| {
                    ["CanaryPaused", "UpdatePaused"].contains(&update.reason.as_str())
                });
                // A halted member stays reported for a moment after the spec has gone back.
                let stalled = cluster
                    .true_condition(STALLED)
                    .filter(|stalled| stalled.reason != "PodNotRunning");
                stalled
                    .or(paused)
                    .map(|halt| format!("{}: {}", halt.reason, halt.message))
            }
            Self::Site(_) => crate::site::refusal(cluster),
            Self::Following if is_completed() => Some("the cut-over is completed".to_owned()),
            Self::CutOver(_) if !is_completed() => {
                cluster.migration()?.cutover.as_ref()?.failure.clone()
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{cluster, set_condition, strings};

    #[test]
    fn the_status_from_before_a_request_reaches_no_goal() {
        let old_pods = [Pod::default()];
        for goal in [
            Goal::Restarted("now".to_owned()),
            Goal::Defragmented("now".to_owned()),
            Goal::Replaced(strings(&["db-1"])),
            Goal::Stopped(strings(&["db-1"])),
            Goal::Hibernated,
            Goal::Upgraded("0.2.9".to_owned()),
        ] {
            let progress = goal.progress(&cluster(), &old_pods);
            assert_eq!(progress, Progress::Running(String::new()), "{goal:?}");
        }
        // Even `Ready` is not reached while the status describes an older generation of the spec.
        let mut changed = cluster();
        changed.metadata.generation = Some(2);
        assert_ne!(Goal::Ready.progress(&changed, &[]), Progress::Done);
    }

    #[test]
    fn restart_goal_needs_new_pods_and_readiness() {
        let goal = Goal::Restarted("now".to_owned());
        let mut pods = [Pod::default()];
        pods[0]
            .annotations_mut()
            .insert(RESTART.to_owned(), "now".to_owned());
        let mut cluster = cluster();
        assert_eq!(goal.progress(&cluster, &pods), Progress::Done);
        // Restarted pods are not enough while the cluster is not ready.
        set_condition(&mut cluster, READY, "False", "Updating", "");
        set_condition(&mut cluster, RECONCILING, "True", "Updating", "db-0");
        let running = Progress::Running("Updating: db-0".to_owned());
        assert_eq!(goal.progress(&cluster, &pods), running);
    }
}
