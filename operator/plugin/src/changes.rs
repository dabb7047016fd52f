//! Turns commands into merge patches of an `EtcdCluster`.

use anyhow::{Context as _, Result, bail, ensure};
use crds::{EtcdCluster, status::MemberPhase};
use jiff::Timestamp;
use kube::ResourceExt;
use planner::names::{CLIENTS_TRUST, DEFRAGMENT, FENCE, LEAKED_CA, REPLACE, RESTART, ROTATE_CA};
use serde_json::{Value, json};

use crate::{
    cli::Ca,
    cluster::{ClusterExt, has_member_or_pod_name, is_voter, join_or_none},
    goal::Goal,
};

/// What a command does to an `EtcdCluster`.
#[derive(Debug, PartialEq)]
pub struct Change {
    /// A merge patch. `None` if the object needs no change.
    pub patch: Option<Value>,
    /// The description of the request that is shown to the user.
    pub summary: String,
    /// What `--wait` waits for.
    pub goal: Option<Goal>,
}

/// A patch that sets an annotation, or removes it for `None`. No patch if the annotation has this value already.
pub fn annotation_patch(cluster: &EtcdCluster, key: &str, value: Option<&str>) -> Option<Value> {
    let current = cluster.annotations().get(key).map(String::as_str);
    (current != value).then(|| json!({ "metadata": { "annotations": { key: value } } }))
}

/// A patch that writes a comma-separated list to an annotation. An empty list removes the annotation.
fn list_annotation_patch(cluster: &EtcdCluster, key: &str, entries: &[String]) -> Option<Value> {
    let value = (!entries.is_empty()).then(|| entries.join(","));
    annotation_patch(cluster, key, value.as_deref())
}

fn patch_adding_entries(cluster: &EtcdCluster, key: &str, added: &[String]) -> Option<Value> {
    let mut entries = cluster.annotation_entries(key);
    for entry in added {
        if !entries.contains(entry) {
            entries.push(entry.clone());
        }
    }
    list_annotation_patch(cluster, key, &entries)
}

/// A patch that removes members from a list annotation, whether it lists them by member name or by pod name. A name
/// that is no member is accepted only if the annotation lists it, so that a mistyped entry can be removed.
fn patch_removing_members(
    cluster: &EtcdCluster,
    key: &str,
    names: &[String],
) -> Result<Option<Value>> {
    let mut entries = cluster.annotation_entries(key);
    let original_entries = entries.clone();
    for name in names {
        match cluster.find_member(name) {
            Ok(member) => entries.retain(|entry| !has_member_or_pod_name(member, entry)),
            Err(_) if original_entries.contains(name) => entries.retain(|entry| entry != name),
            Err(error) => return Err(error),
        }
    }
    Ok(list_annotation_patch(cluster, key, &entries))
}

/// Maps member names or pod names to member names. An unknown name is an error.
fn resolve_members(cluster: &EtcdCluster, names: &[String]) -> Result<Vec<String>> {
    names
        .iter()
        .map(|name| Ok(cluster.find_member(name)?.name.clone()))
        .collect()
}

pub fn restart(cluster: &EtcdCluster, now: Timestamp) -> Change {
    let value = now.to_string();
    Change {
        patch: annotation_patch(cluster, RESTART, Some(&value)),
        summary: "restart of all members requested".to_owned(),
        goal: Some(Goal::Restarted(value)),
    }
}

pub fn defragment(cluster: &EtcdCluster, now: Timestamp) -> Change {
    let value = now.to_string();
    Change {
        patch: annotation_patch(cluster, DEFRAGMENT, Some(&value)),
        summary: "defragmentation requested".to_owned(),
        goal: Some(Goal::Defragmented(value)),
    }
}

pub fn replace(cluster: &EtcdCluster, names: &[String]) -> Result<Change> {
    let members = resolve_members(cluster, names)?;
    Ok(Change {
        patch: patch_adding_entries(cluster, REPLACE, &members),
        summary: format!("replacement of {} requested", members.join(", ")),
        goal: Some(Goal::Replaced(members)),
    })
}

pub fn cancel_replacement(cluster: &EtcdCluster, names: &[String]) -> Result<Change> {
    Ok(Change {
        patch: patch_removing_members(cluster, REPLACE, names)?,
        summary: format!("request to replace {} withdrawn", names.join(", ")),
        goal: None,
    })
}

/// Stops members by adding them to the fence annotation. Refuses if the cluster would lose its quorum.
pub fn fence(cluster: &EtcdCluster, names: &[String]) -> Result<Change> {
    let members = resolve_members(cluster, names)?;
    let mut fenced = cluster.annotation_entries(FENCE);
    fenced.extend(members.iter().cloned());
    let voters = || cluster.members().iter().filter(|member| is_voter(member));
    let quorum = voters().count() / 2 + 1;
    // Count the voters that stay available. In a hibernated cluster, all unfenced members start when it is resumed.
    let remaining = voters()
        .filter(|member| member.phase == MemberPhase::Ready || cluster.spec.hibernated)
        .filter(|member| {
            !fenced
                .iter()
                .any(|name| has_member_or_pod_name(member, name))
        })
        .count();
    let patch = patch_adding_entries(cluster, FENCE, &members);
    let stops_voter = voters().any(|member| members.contains(&member.name));
    let is_already_fenced = patch.is_none();
    ensure!(
        is_already_fenced || !stops_voter || remaining >= quorum,
        "fencing {} would lose the quorum: it needs {quorum} healthy voting members, and {remaining} would remain. \
         To stop all members, use hibernate",
        members.join(", ")
    );
    Ok(Change {
        patch,
        summary: format!("fencing of {} requested", members.join(", ")),
        goal: Some(Goal::Stopped(members)),
    })
}

/// Starts fenced members again. If `names` is empty, all of them are started.
pub fn unfence(cluster: &EtcdCluster, names: &[String]) -> Result<Change> {
    let fenced = cluster.annotation_entries(FENCE);
    let names = if names.is_empty() { &fenced } else { names };
    let members = names
        .iter()
        .filter_map(|name| cluster.find_member(name).ok())
        .map(|member| member.name.clone());
    Ok(Change {
        patch: patch_removing_members(cluster, FENCE, names)?,
        summary: format!("no longer fenced: {}", join_or_none(names)),
        goal: Some(Goal::Started(members.collect())),
    })
}

pub fn set_hibernated(cluster: &EtcdCluster, hibernated: bool) -> Change {
    let (summary, goal) = if hibernated {
        ("hibernation requested", Goal::Hibernated)
    } else {
        ("start of all members requested", Goal::Ready)
    };
    let patch = json!({ "spec": { "hibernated": hibernated } });
    Change {
        patch: (cluster.spec.hibernated != hibernated).then_some(patch),
        summary: summary.to_owned(),
        goal: Some(goal),
    }
}

fn check_uses_tls(cluster: &EtcdCluster) -> Result<()> {
    ensure!(
        cluster.tls().is_some(),
        "the cluster {} does not use TLS, so it has no CAs",
        cluster.name_any()
    );
    Ok(())
}

/// Requests a rotation of the CAs that the operator manages.
pub fn rotate(cluster: &EtcdCluster, now: Timestamp) -> Result<Change> {
    check_uses_tls(cluster)?;
    let managed_cas: Vec<&str> = Ca::ALL
        .into_iter()
        .filter(|ca| !cluster.has_external_ca(*ca))
        .map(Ca::name)
        .collect();
    ensure!(
        !managed_cas.is_empty(),
        "the cluster uses your own certificates: to rotate them, update the Secrets that spec.tls names"
    );
    Ok(Change {
        patch: annotation_patch(cluster, ROTATE_CA, Some(&now.to_string())),
        summary: format!(
            "rotation of the {} CA requested",
            managed_cas.join(" CA and the ")
        ),
        goal: None,
    })
}

/// Ends a CA rotation's wait for clients, by declaring that all of them trust the newest client CA.
pub fn skip_client_wait(cluster: &EtcdCluster) -> Result<Change> {
    check_uses_tls(cluster)?;
    // In a normal rotation the newest CA is `next`. A CA that replaces a lost key signs at once, so there is no `next`.
    let newest_ca = cluster
        .ca_status(Ca::Client)
        .and_then(|ca| {
            let is_waiting = ca.waits_for_clients_until.is_some();
            ca.next.as_ref().or(is_waiting.then_some(&ca.name))
        })
        .context("no CA rotation waits for clients")?;
    Ok(Change {
        patch: patch_adding_entries(cluster, CLIENTS_TRUST, std::slice::from_ref(newest_ca)),
        summary: format!("confirmed that all clients trust {newest_ca:?}"),
        goal: None,
    })
}

/// The names of the CAs whose keys are in the Secrets of `cas`. During a rotation a Secret has two keys.
pub fn current_and_next_ca_names(cluster: &EtcdCluster, cas: &[Ca]) -> Result<Vec<String>> {
    check_uses_tls(cluster)?;
    let mut names = Vec::new();
    for ca in cas {
        let Some(status) = cluster
            .ca_status(*ca)
            .filter(|_| !cluster.has_external_ca(*ca))
        else {
            bail!(
                "the operator does not manage the {} CA: update the Secrets that spec.tls names",
                ca.name()
            );
        };
        names.push(status.name.clone());
        names.extend(status.next.clone());
    }
    Ok(names)
}

pub fn replace_leaked_cas(cluster: &EtcdCluster, names: &[String]) -> Change {
    Change {
        patch: patch_adding_entries(cluster, LEAKED_CA, names),
        summary: format!("replacement of {} requested", names.join(", ")),
        goal: None,
    }
}

/// Returns a warning if the operator will not act on a request yet.
pub fn delay_warning(cluster: &EtcdCluster, goal: Option<&Goal>) -> Option<&'static str> {
    // Hibernating and resuming (`Ready`) work on a hibernated cluster. A request without a goal gets no such warning.
    let needs_running_members = !matches!(goal, None | Some(Goal::Hibernated | Goal::Ready));
    if cluster.status.is_none() {
        Some("no operator has seen this cluster yet")
    } else if cluster.spec.paused {
        Some("spec.paused is true: the request waits until you set it to false")
    } else if cluster.spec.hibernated && needs_running_members {
        Some("the cluster is hibernated: the request waits until you resume it")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{cluster, now, patched_annotation, status_mut, strings, with_annotation};

    #[test]
    fn a_list_annotation_keeps_its_other_entries() {
        let cluster = with_annotation(cluster(), REPLACE, "db-2, db-9");
        // "db-1-0" is the pod of db-1, and db-2 is listed already.
        let change = replace(&cluster, &strings(&["db-1-0", "db-2"])).unwrap();
        assert_eq!(patched_annotation(&change.patch, REPLACE), "db-2,db-9,db-1");
        // db-9 is no member, but its entry can still be removed.
        let change = cancel_replacement(&cluster, &strings(&["db-9"])).unwrap();
        assert_eq!(patched_annotation(&change.patch, REPLACE), "db-2");
    }

    #[test]
    fn the_error_for_an_unknown_member_lists_the_members() {
        for command in [replace, cancel_replacement, fence, unfence] {
            let error = command(&cluster(), &strings(&["db-7"])).unwrap_err();
            assert!(error.to_string().ends_with("Members: db-0, db-1, db-2"));
        }
    }

    #[test]
    fn a_fence_must_leave_a_quorum() {
        // One of three members can be fenced, but not two, whether at once or one after the other.
        let one_member = strings(&["db-1"]);
        let change = fence(&cluster(), &one_member).unwrap();
        assert_eq!(patched_annotation(&change.patch, FENCE), "db-1");
        assert!(fence(&cluster(), &strings(&["db-1", "db-2"])).is_err());
        assert!(fence(&with_annotation(cluster(), FENCE, "db-2-0"), &one_member).is_err());
        // While db-2 is unhealthy, only db-2 itself can be fenced.
        let mut degraded = cluster();
        status_mut(&mut degraded).members[2].phase = MemberPhase::Unhealthy;
        assert!(fence(&degraded, &one_member).is_err());
        assert!(fence(&degraded, &strings(&["db-2"])).is_ok());
    }

    #[test]
    fn unfence_knows_pod_names_and_removes_an_empty_annotation() {
        let fenced = with_annotation(cluster(), FENCE, "db-1-0,typo");
        let change = unfence(&fenced, &strings(&["db-1"])).unwrap();
        assert_eq!(patched_annotation(&change.patch, FENCE), "typo");
        // Without names, all entries are removed.
        let removal = json!({ "metadata": { "annotations": { FENCE: null } } });
        assert_eq!(unfence(&fenced, &[]).unwrap().patch, Some(removal));
        assert_eq!(unfence(&cluster(), &[]).unwrap().patch, None);
    }

    #[test]
    fn a_rotation_needs_an_operator_managed_ca() {
        let mut cluster = cluster();
        // No rotation is in progress, so there is no wait to skip.
        assert!(skip_client_wait(&cluster).is_err());
        // With the user's own peer certificates, the operator manages only the client CA.
        cluster.spec.tls.peer =
            serde_json::from_value(json!({ "secretRef": { "name": "own" } })).unwrap();
        let summary = rotate(&cluster, now()).unwrap().summary;
        assert_eq!(summary, "rotation of the client CA requested");
        assert!(current_and_next_ca_names(&cluster, &[Ca::Peer]).is_err());
        // Without TLS there is nothing to rotate.
        status_mut(&mut cluster).tls = None;
        assert!(rotate(&cluster, now()).is_err());
    }

    #[test]
    fn a_rotation_in_progress_has_two_cas() {
        let mut cluster = cluster();
        let tls = status_mut(&mut cluster).tls.as_mut().unwrap();
        tls.client_ca.as_mut().unwrap().next = Some("client CA 2".to_owned());
        let change = skip_client_wait(&cluster).unwrap();
        assert_eq!(
            patched_annotation(&change.patch, CLIENTS_TRUST),
            "client CA 2"
        );
        let leaked = current_and_next_ca_names(&cluster, &[Ca::Client]).unwrap();
        assert_eq!(leaked, ["client CA 1", "client CA 2"]);
    }

    #[test]
    fn a_request_that_has_to_wait_gets_a_warning() {
        let mut cluster = cluster();
        let goal = restart(&cluster, now()).goal;
        assert_eq!(delay_warning(&cluster, goal.as_ref()), None);
        // A restart has to wait while the cluster is hibernated, but a resume does not.
        cluster.spec.hibernated = true;
        assert!(delay_warning(&cluster, goal.as_ref()).is_some());
        let resume = set_hibernated(&cluster, false);
        assert_eq!(delay_warning(&cluster, resume.goal.as_ref()), None);
        // Hibernating a hibernated cluster changes nothing.
        assert_eq!(set_hibernated(&cluster, true).patch, None);
    }
}
