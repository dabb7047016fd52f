//! Plans the recovery from a lost quorum, and describes what it loses.

use anyhow::{Context as _, Result, bail, ensure};
use crds::{
    EtcdCluster,
    status::{MemberPhase, MemberStatus, Role, condition::AVAILABLE},
};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use planner::{
    names::{CLUSTER, FENCE, RECOVER},
    observed::member::parse_pvc,
    recovery::request::hash_recovery_request,
};
use serde_json::json;

use crate::{
    changes::{Change, annotation_patch},
    cli::RecoverArgs,
    cluster::{ClusterExt, has_member_or_pod_name, join_or_none},
    goal::Goal,
    members::LiveStatuses,
    session::{Session, api_error},
};

/// The reasons for which a cluster with a quorum is not available.
const REASONS_WITH_QUORUM: [&str; 4] = ["NoSpace", "Corrupt", "WritesRefused", "MembersNotReady"];

/// A recovery that the user has yet to confirm.
#[derive(Debug)]
pub struct Recovery {
    /// The member that continues alone.
    survivor: String,
    /// The members that are removed, together with any writes that only they have.
    discard: Vec<String>,
    accept_split_risk: bool,
    /// Whether the survivor has left the cluster, and only its PVC remains.
    is_retired: bool,
}

pub fn ensure_quorum_is_lost(cluster: &EtcdCluster) -> Result<()> {
    let name = cluster.name_any();
    ensure!(
        cluster.true_condition(AVAILABLE).is_none(),
        "the cluster {name} has a quorum and needs no recovery. To replace single members, use replace"
    );
    if let Some(available) = cluster
        .status
        .as_ref()
        .and_then(|status| status.condition(AVAILABLE))
    {
        let (reason, message) = (&available.reason, &available.message);
        ensure!(
            available.status != "Unknown",
            "the cluster {name} may have a quorum ({reason}: {message}). Run explain first"
        );
        ensure!(
            !REASONS_WITH_QUORUM.contains(&reason.as_str()),
            "the cluster {name} has a quorum, so a recovery would not help ({reason}: {message}). Run explain"
        );
    }
    ensure!(
        !cluster.spec.hibernated,
        "the cluster {name} is hibernated: resume it first"
    );
    Ok(())
}

/// The name in `--from`, if it is not that of a member but of a retired PVC of this cluster.
pub async fn find_retired_pvc<'a>(
    session: &Session,
    cluster: &EtcdCluster,
    args: &'a RecoverArgs,
) -> Result<Option<&'a String>> {
    let Some(name) = args
        .from
        .as_ref()
        .filter(|name| cluster.find_member(name).is_err())
    else {
        return Ok(None);
    };
    let pvc = session.api::<PersistentVolumeClaim>().get_opt(name).await;
    let pvc = pvc.map_err(|error| api_error(&format!("read the PVC {name}"), error))?;
    let is_retired = pvc.is_some_and(|pvc| {
        pvc.labels().get(CLUSTER) == Some(&cluster.name_any())
            && parse_pvc(&pvc, "").retired_by.is_some()
    });
    Ok(is_retired.then_some(name))
}

/// The term and index of a member's last log entry, if it responds.
fn last_entry(live_statuses: &LiveStatuses, member: &str) -> Option<(u64, u64)> {
    Some(live_statuses.get(member)?.as_ref().ok()?.last_entry)
}

/// Whether a member was ever added to etcd. The operator refuses to discard one that was not.
fn has_joined(member: &MemberStatus) -> bool {
    let was_never_added = member.role == Role::None && member.phase == MemberPhase::Provisioning;
    !was_never_added
}

impl Recovery {
    /// Chooses the member that continues: the one in `--from`, or else the responding voter with the newest log entry.
    /// All other members are discarded.
    pub fn plan(
        cluster: &EtcdCluster,
        args: &RecoverArgs,
        live_statuses: &LiveStatuses,
    ) -> Result<Self> {
        let joined_members = || cluster.members().iter().filter(|member| has_joined(member));
        let survivor = match &args.from {
            Some(name) => cluster.find_member(name)?,
            None => joined_members()
                .filter(|member| member.role != Role::Learner)
                .filter(|member| last_entry(live_statuses, &member.name).is_some())
                .max_by_key(|member| last_entry(live_statuses, &member.name))
                .with_context(|| {
                    format!(
                        "no voting member responds: name the one that continues with --from. Members: {}",
                        join_or_none(joined_members().map(|member| &member.name))
                    )
                })?,
        };

        let name = &survivor.name;
        ensure!(
            survivor.role != Role::Learner,
            "{name} is a learner and may lack any write: name another member with --from"
        );
        let fenced = cluster.annotation_entries(FENCE);
        ensure!(
            !fenced
                .iter()
                .any(|entry| has_member_or_pod_name(survivor, entry)),
            "{name} is fenced: unfence it first"
        );

        Self::continue_with(cluster, args, name)
    }

    /// Continues from the retired PVC with this name. The operator accepts that only if no member has data.
    pub fn from_retired_pvc(
        cluster: &EtcdCluster,
        args: &RecoverArgs,
        live_statuses: &LiveStatuses,
        name: &String,
    ) -> Result<Self> {
        let has_log = |member: &&String| {
            last_entry(live_statuses, member).is_some_and(|(_, index)| index > 0)
        };
        if let Some(member) = live_statuses.keys().find(has_log) {
            bail!(
                "the PVC {name} is retired, and {member} has later data: name a member with --from"
            );
        }
        Ok(Self {
            is_retired: true,
            ..Self::continue_with(cluster, args, name)?
        })
    }

    fn continue_with(cluster: &EtcdCluster, args: &RecoverArgs, name: &String) -> Result<Self> {
        let mut discard: Vec<String> = cluster
            .members()
            .iter()
            .filter(|member| has_joined(member))
            .map(|member| member.name.clone())
            .filter(|member| member != name)
            .collect();
        // `--discard` can name members that the status does not list, so only the form `CLUSTER-NUMBER` is checked.
        let prefix = format!("{}-", cluster.name_any());
        for other in &args.discard {
            // Translate a pod name to its member's name.
            let other = cluster
                .find_member(other)
                .map_or(other, |member| &member.name);
            let number = other.strip_prefix(&prefix);
            ensure!(
                other != name && number.is_some_and(|number| number.parse::<u32>().is_ok()),
                "--discard {other}: expected the name of a member other than {name}"
            );
            if !discard.contains(other) {
                discard.push(other.clone());
            }
        }
        Ok(Self {
            survivor: name.clone(),
            discard,
            accept_split_risk: args.accept_split_risk,
            is_retired: false,
        })
    }

    /// What the recovery does and loses.
    pub fn describe(&self, cluster: &EtcdCluster, live_statuses: &LiveStatuses) -> String {
        let survivor = &self.survivor;
        let describe_log = |member: &str| match last_entry(live_statuses, member) {
            Some((term, index)) => format!("it has entry {index} of term {term}"),
            None if self.is_retired && member == survivor => {
                "its PVC is retired, and LACKS ALL WRITES SINCE IT LEFT THE CLUSTER".to_owned()
            }
            None => "it does not respond".to_owned(),
        };
        let mut lines = vec![format!(
            "{survivor} continues alone: {}.",
            describe_log(survivor)
        )];
        let survivor_entry = last_entry(live_statuses, survivor);
        for member in &self.discard {
            let is_ahead =
                survivor_entry.is_some() && last_entry(live_statuses, member) > survivor_entry;
            let remark = if is_ahead { ", WHICH IS NEWER" } else { "" };
            lines.push(format!(
                "{member} is discarded: {}{remark}.",
                describe_log(member)
            ));
        }

        let recovery = cluster
            .status
            .as_ref()
            .and_then(|status| status.recovery.as_ref());
        if let Some(last_seen) = recovery.and_then(|recovery| recovery.last_seen.as_ref()) {
            lines.push(format!(
                "Before the failure, {} had entry {} of term {} at {}.",
                last_seen.member, last_seen.index, last_seen.term, last_seen.seen_at.0
            ));
            let seen_index = u64::try_from(last_seen.index).unwrap_or_default();
            if let Some((_, index)) = survivor_entry.filter(|(_, index)| *index < seen_index) {
                lines.push(format!(
                    "Log entries lost: at least {}.",
                    seen_index - index
                ));
            }
        }

        lines.push(
            "WRITES THAT ONLY THE DISCARDED MEMBERS HAVE ARE LOST. Their PVCs are kept.".to_owned(),
        );
        if self.accept_split_risk {
            lines.push(
                "If discarded members still run on unreachable nodes, THERE WILL BE TWO CLUSTERS."
                    .to_owned(),
            );
        }
        lines.push(
            "Afterwards the revision is raised, so clients that watch must list their keys again."
                .to_owned(),
        );

        format!(
            "This recovers the cluster {} in the namespace {} from one member.\n  {}",
            cluster.name_any(),
            cluster.namespace().unwrap_or_default(),
            lines.join("\n  ")
        )
    }

    /// Builds the change that requests this recovery. It checks again that the quorum is lost, because the quorum may
    /// have returned while the user read the warning.
    pub fn to_change(&self, cluster: &EtcdCluster) -> Result<Change> {
        ensure_quorum_is_lost(cluster)?;
        let mut request = json!({ "from": self.survivor, "discard": self.discard });
        if self.accept_split_risk {
            // The risk is accepted by naming the cluster, not by a boolean.
            request["acceptSplitRisk"] = json!(cluster.name_any());
        }
        let mut value = request.to_string();
        // The operator ignores a request that dates from before the quorum was lost, and the status holds its hash. If
        // this request has the same text, a trailing space gives it a new hash.
        let recovery = cluster
            .status
            .as_ref()
            .and_then(|status| status.recovery.as_ref());
        let outdated_request_hash = recovery.and_then(|recovery| recovery.request.as_ref());
        if outdated_request_hash == Some(&hash_recovery_request(&value)) {
            value.push(' ');
        }
        Ok(Change {
            patch: annotation_patch(cluster, RECOVER, Some(&value)),
            summary: format!("recovery from {} requested", self.survivor),
            goal: Some(Goal::Recovered),
        })
    }
}

pub fn cancel(cluster: &EtcdCluster) -> Change {
    Change {
        patch: annotation_patch(cluster, RECOVER, None),
        summary: "request for a recovery withdrawn".to_owned(),
        goal: None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_str, from_value};

    use super::*;
    use crate::{
        cli::Command,
        fixtures::{
            cluster, parse, patched_annotation, set_condition, status_mut, statuses_at_indexes,
            with_annotation,
        },
    };

    fn cluster_without_quorum() -> EtcdCluster {
        let mut cluster = cluster();
        set_condition(&mut cluster, AVAILABLE, "False", "NoQuorum", "");
        cluster
    }

    fn plan(command_line: &str, live_statuses: &LiveStatuses) -> Result<Recovery> {
        let Command::Recover(args) = parse(command_line).unwrap().command else {
            panic!("another command");
        };
        Recovery::plan(&cluster_without_quorum(), &args, live_statuses)
    }

    /// The value that a recovery writes to the annotation.
    fn annotation_value(recovery: &Recovery, cluster: &EtcdCluster) -> String {
        let change = recovery.to_change(cluster).unwrap();
        let value = patched_annotation(&change.patch, RECOVER);
        value.as_str().unwrap().to_owned()
    }

    #[test]
    fn the_member_with_the_newest_entry_continues() {
        // db-0 has log index 8, db-1 has index 9, and db-2 does not respond. db-5 is a member that the status lacks.
        let live_statuses = statuses_at_indexes(&[Some(8), Some(9), None]);
        let recovery = plan(
            "recover db --discard db-5 --accept-split-risk",
            &live_statuses,
        )
        .unwrap();
        assert_eq!(
            from_str::<Value>(&annotation_value(&recovery, &cluster_without_quorum())).unwrap(),
            json!({ "from": "db-1", "discard": ["db-0", "db-2", "db-5"], "acceptSplitRisk": "db" })
        );
        // The request is refused once the cluster has a quorum again.
        assert!(recovery.to_change(&cluster()).is_err());
    }

    #[test]
    fn wrong_members_are_refused() {
        let live_statuses = statuses_at_indexes(&[None, None, None]);
        for command_line in [
            // No member responds, so there is no default for --from.
            "recover db",
            // db-7 does not exist.
            "recover db --from db-7",
            // db-0-0 is the pod of the member that continues.
            "recover db --from db-0 --discard db-0-0",
            // other-1 belongs to another cluster.
            "recover db --from db-0 --discard other-1",
        ] {
            assert!(
                plan(command_line, &live_statuses).is_err(),
                "{command_line}"
            );
        }
    }

    #[test]
    fn only_a_lost_quorum_is_recovered() {
        for (status, reason, is_lost) in [
            ("False", "NoQuorum", true),
            ("False", "NoSpace", false),
            ("False", "WritesRefused", false),
            ("Unknown", "MemberOutOfReach", false),
        ] {
            let mut cluster = cluster();
            set_condition(&mut cluster, AVAILABLE, status, reason, "");
            assert_eq!(ensure_quorum_is_lost(&cluster).is_ok(), is_lost, "{reason}");
        }
    }

    #[test]
    fn a_retired_pvc_continues_if_no_member_has_data() {
        let Command::Recover(args) = parse("recover db --from db-7").unwrap().command else {
            panic!("another command");
        };
        let (cluster, pvc) = (cluster_without_quorum(), "db-7".to_owned());
        let one_responds = statuses_at_indexes(&[Some(8), None, None]);
        assert!(Recovery::from_retired_pvc(&cluster, &args, &one_responds, &pvc).is_err());

        let none_responds = statuses_at_indexes(&[None, None, None]);
        let recovery = Recovery::from_retired_pvc(&cluster, &args, &none_responds, &pvc).unwrap();
        assert_eq!(
            from_str::<Value>(&annotation_value(&recovery, &cluster)).unwrap(),
            json!({ "from": "db-7", "discard": ["db-0", "db-1", "db-2"] })
        );
        assert!(
            recovery
                .describe(&cluster, &none_responds)
                .contains("its PVC is retired")
        );
    }

    #[test]
    fn the_warning_counts_lost_entries() {
        // db-0 continues from index 8. db-2 was last seen at index 11, so at least 3 entries are lost.
        let live_statuses = statuses_at_indexes(&[Some(8), Some(9), None]);
        let mut cluster = cluster_without_quorum();
        let last_seen =
            json!({ "member": "db-2", "term": 7, "index": 11, "seenAt": "2026-12-24T17:00:00Z" });
        status_mut(&mut cluster).recovery = from_value(json!({ "lastSeen": last_seen })).unwrap();
        let recovery = plan("recover db --from db-0", &live_statuses).unwrap();
        let warning = recovery.describe(&cluster, &live_statuses);
        for part in [
            "db-1 is discarded: it has entry 9 of term 7, WHICH IS NEWER",
            "db-2 is discarded: it does not respond.",
            "at least 3",
        ] {
            assert!(warning.contains(part), "{warning}");
        }
    }

    #[test]
    fn a_request_from_before_the_failure_is_renewed() {
        let recovery = plan("recover db", &statuses_at_indexes(&[Some(8), None, None])).unwrap();
        let old_value = annotation_value(&recovery, &cluster_without_quorum());
        let mut cluster = with_annotation(cluster_without_quorum(), RECOVER, &old_value);
        // Repeating a pending request changes nothing.
        assert_eq!(recovery.to_change(&cluster).unwrap().patch, None);
        // Once the status holds that value's hash as an outdated request, a trailing space makes the hash differ.
        status_mut(&mut cluster).recovery =
            from_value(json!({ "request": hash_recovery_request(&old_value) })).unwrap();
        assert_eq!(
            annotation_value(&recovery, &cluster),
            format!("{old_value} ")
        );
    }
}
