//! Plans the recovery from a lost quorum, and says what it loses.

use anyhow::{Context as _, Result, ensure};
use crds::{
    EtcdCluster,
    status::{MemberPhase, MemberStatus, Role, condition::AVAILABLE},
};
use kube::ResourceExt;
use planner::{
    names::{FENCE, RECOVER},
    plan::hash_recovery_request,
};
use serde_json::json;

use crate::{
    changes::{Change, annotation_patch},
    cli::RecoverArgs,
    cluster::{ClusterExt, is_named, join_or_none},
    goal::Goal,
    members::LiveMembers,
};

/// A recovery that the user has yet to confirm.
#[derive(Debug)]
pub struct Recovery {
    from: String,
    discard: Vec<String>,
    accept_split_risk: bool,
}

pub fn ensure_quorum_is_lost(cluster: &EtcdCluster) -> Result<()> {
    let name = cluster.name_any();
    ensure!(
        cluster.true_condition(AVAILABLE).is_none(),
        "the cluster {name} has a quorum and needs no recovery. To replace single members, use replace"
    );
    ensure!(
        !cluster.spec.hibernated,
        "the cluster {name} is hibernated: resume it first"
    );
    Ok(())
}

fn last_entry(live: &LiveMembers, member: &str) -> Option<(u64, u64)> {
    Some(live.get(member)?.as_ref().ok()?.last_entry)
}

/// Whether a member may have data. The operator refuses to discard one that was never added to etcd.
fn has_joined(member: &MemberStatus) -> bool {
    member.role != Role::None || member.phase != MemberPhase::Provisioning
}

impl Recovery {
    pub fn plan(cluster: &EtcdCluster, args: &RecoverArgs, live: &LiveMembers) -> Result<Self> {
        let members = || cluster.members().iter().filter(|member| has_joined(member));
        let from = match &args.from {
            Some(name) => cluster.find_member(name)?,
            None => members()
                .filter(|member| member.role != Role::Learner)
                .filter(|member| last_entry(live, &member.name).is_some())
                .max_by_key(|member| last_entry(live, &member.name))
                .with_context(|| {
                    format!(
                        "no voting member responds: name the one that continues with --from. Members: {}",
                        join_or_none(members().map(|member| &member.name))
                    )
                })?,
        };

        let name = &from.name;
        ensure!(
            from.role != Role::Learner,
            "{name} is a learner and may lack any write: name another member with --from"
        );
        let fenced = cluster.list_annotation(FENCE);
        ensure!(
            !fenced.iter().any(|entry| is_named(from, entry)),
            "{name} is fenced: unfence it first"
        );

        let mut discard: Vec<String> = members()
            .map(|member| member.name.clone())
            .filter(|member| member != name)
            .collect();
        let prefix = format!("{}-", cluster.name_any());
        for other in &args.discard {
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
            from: name.clone(),
            discard,
            accept_split_risk: args.accept_split_risk,
        })
    }

    /// What the recovery does and loses.
    pub fn describe(&self, cluster: &EtcdCluster, live: &LiveMembers) -> String {
        let from = &self.from;
        let position = |member: &str| match last_entry(live, member) {
            Some((term, index)) => format!("it has entry {index} of term {term}"),
            None => "it does not respond".to_owned(),
        };
        let mut lines = vec![format!("{from} continues alone: {}.", position(from))];
        let survivor_entry = last_entry(live, from);
        for member in &self.discard {
            let is_ahead = survivor_entry.is_some() && last_entry(live, member) > survivor_entry;
            let remark = if is_ahead { ", WHICH IS NEWER" } else { "" };
            lines.push(format!(
                "{member} is discarded: {}{remark}.",
                position(member)
            ));
        }

        let recovery = cluster
            .status
            .as_ref()
            .and_then(|status| status.recovery.as_ref());
        if let Some(last) = recovery.and_then(|recovery| recovery.last_seen.as_ref()) {
            lines.push(format!(
                "Before the failure, {} had entry {} of term {} at {}.",
                last.member, last.index, last.term, last.seen_at.0
            ));
            let seen_index = u64::try_from(last.index).unwrap_or_default();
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
            "Afterwards, restart all clients that watch or cache: revisions may be reused."
                .to_owned(),
        );

        format!(
            "This recovers the cluster {} in the namespace {} from one member.\n  {}",
            cluster.name_any(),
            cluster.namespace().unwrap_or_default(),
            lines.join("\n  ")
        )
    }

    /// The quorum may have returned while the user read the question, so it is checked again.
    pub fn to_change(&self, cluster: &EtcdCluster) -> Result<Change> {
        ensure_quorum_is_lost(cluster)?;
        let mut request = json!({ "from": self.from, "discard": self.discard });
        if self.accept_split_risk {
            request["acceptSplitRisk"] = json!(cluster.name_any());
        }
        let mut value = request.to_string();
        // The operator ignores the value that the annotation had while there was a quorum. A space makes it a new one.
        let recovery = cluster
            .status
            .as_ref()
            .and_then(|status| status.recovery.as_ref());
        if recovery.and_then(|recovery| recovery.request.as_ref())
            == Some(&hash_recovery_request(&value))
        {
            value.push(' ');
        }
        Ok(Change {
            patch: annotation_patch(cluster, RECOVER, Some(&value)),
            summary: format!("recovery from {} requested", self.from),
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
            cluster, live_members, parse, patched_annotation, set_condition, status_mut,
            with_annotation,
        },
    };

    fn without_quorum() -> EtcdCluster {
        let mut cluster = cluster();
        set_condition(&mut cluster, AVAILABLE, "False", "NoQuorum", "");
        cluster
    }

    fn plan(line: &str, live: &LiveMembers) -> Result<Recovery> {
        let Command::Recover(args) = parse(line).unwrap().command else {
            panic!("another command");
        };
        Recovery::plan(&without_quorum(), &args, live)
    }

    fn value(recovery: &Recovery, cluster: &EtcdCluster) -> String {
        let change = recovery.to_change(cluster).unwrap();
        let value = patched_annotation(&change.patch, RECOVER);
        value.as_str().unwrap().to_owned()
    }

    #[test]
    fn the_member_with_the_newest_entry_continues() {
        let live = live_members(&[Some(8), Some(9), None]);
        let recovery = plan("recover db --discard db-5 --accept-split-risk", &live).unwrap();
        assert_eq!(
            from_str::<Value>(&value(&recovery, &without_quorum())).unwrap(),
            json!({ "from": "db-1", "discard": ["db-0", "db-2", "db-5"], "acceptSplitRisk": "db" })
        );
        assert!(recovery.to_change(&cluster()).is_err());
    }

    #[test]
    fn wrong_members_are_refused() {
        let live = live_members(&[None, None, None]);
        for line in [
            "recover db",
            "recover db --from db-7",
            "recover db --from db-0 --discard db-0-0",
            "recover db --from db-0 --discard other-1",
        ] {
            assert!(plan(line, &live).is_err(), "{line}");
        }
    }

    #[test]
    fn the_warning_counts_lost_entries() {
        let live = live_members(&[Some(8), Some(9), None]);
        let mut cluster = without_quorum();
        let seen =
            json!({ "member": "db-2", "term": 7, "index": 11, "seenAt": "2026-12-24T17:00:00Z" });
        status_mut(&mut cluster).recovery = from_value(json!({ "lastSeen": seen })).unwrap();
        let recovery = plan("recover db --from db-0", &live).unwrap();
        let warning = recovery.describe(&cluster, &live);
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
        let recovery = plan("recover db", &live_members(&[Some(8), None, None])).unwrap();
        let old = value(&recovery, &without_quorum());
        let mut cluster = with_annotation(without_quorum(), RECOVER, &old);
        assert_eq!(recovery.to_change(&cluster).unwrap().patch, None);
        status_mut(&mut cluster).recovery =
            from_value(json!({ "request": hash_recovery_request(&old) })).unwrap();
        assert_eq!(value(&recovery, &cluster), format!("{old} "));
    }
}
