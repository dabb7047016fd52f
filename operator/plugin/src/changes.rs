//! Turns commands into merge patches of an `EtcdCluster`.

use anyhow::{Context as _, Result, bail, ensure};
use crds::{EtcdCluster, status::MemberPhase};
use jiff::Timestamp;
use kube::ResourceExt;
use planner::names::{CLIENTS_TRUST, DEFRAGMENT, FENCE, LEAKED_CA, REPLACE, RESTART, ROTATE_CA};
use serde_json::{Value, json};

use crate::{
    cli::Ca,
    cluster::{ClusterExt, is_named, is_voter, join_or_none},
    goal::Goal,
};

/// What a command does to an `EtcdCluster`.
#[derive(Debug, PartialEq)]
pub struct Change {
    /// A merge patch. `None` if the object needs no change.
    pub patch: Option<Value>,
    /// What was requested, for the user.
    pub summary: String,
    /// What `--wait` waits for.
    pub goal: Option<Goal>,
}

/// A patch that sets an annotation, or removes it for `None`. No patch if the annotation has this value already.
pub fn annotation_patch(cluster: &EtcdCluster, key: &str, value: Option<&str>) -> Option<Value> {
    let current = cluster.annotations().get(key).map(String::as_str);
    (current != value).then(|| json!({ "metadata": { "annotations": { key: value } } }))
}

fn set_list(cluster: &EtcdCluster, key: &str, entries: &[String]) -> Option<Value> {
    let value = (!entries.is_empty()).then(|| entries.join(","));
    annotation_patch(cluster, key, value.as_deref())
}

fn add_to_list(cluster: &EtcdCluster, key: &str, added: &[String]) -> Option<Value> {
    let mut entries = cluster.list_annotation(key);
    for entry in added {
        if !entries.contains(entry) {
            entries.push(entry.clone());
        }
    }
    set_list(cluster, key, &entries)
}

/// Removes members from a list, under both of their names. An entry that names no member can be removed too.
fn remove_from_list(cluster: &EtcdCluster, key: &str, names: &[String]) -> Result<Option<Value>> {
    let mut entries = cluster.list_annotation(key);
    let listed = entries.clone();
    for name in names {
        match cluster.find_member(name) {
            Ok(member) => entries.retain(|entry| !is_named(member, entry)),
            Err(_) if listed.contains(name) => entries.retain(|entry| entry != name),
            Err(error) => return Err(error),
        }
    }
    Ok(set_list(cluster, key, &entries))
}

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
        patch: add_to_list(cluster, REPLACE, &members),
        summary: format!("replacement of {} requested", members.join(", ")),
        goal: Some(Goal::Replaced(members)),
    })
}

pub fn cancel_replacement(cluster: &EtcdCluster, names: &[String]) -> Result<Change> {
    Ok(Change {
        patch: remove_from_list(cluster, REPLACE, names)?,
        summary: format!("request to replace {} withdrawn", names.join(", ")),
        goal: None,
    })
}

pub fn fence(cluster: &EtcdCluster, names: &[String]) -> Result<Change> {
    let members = resolve_members(cluster, names)?;
    let mut fenced = cluster.list_annotation(FENCE);
    fenced.extend(members.iter().cloned());
    let voters = || cluster.members().iter().filter(|member| is_voter(member));
    let quorum = voters().count() / 2 + 1;
    // The unfenced members of a hibernated cluster start when it is resumed.
    let remaining = voters()
        .filter(|member| member.phase == MemberPhase::Ready || cluster.spec.hibernated)
        .filter(|member| !fenced.iter().any(|name| is_named(member, name)))
        .count();
    let patch = add_to_list(cluster, FENCE, &members);
    let stops_voter = voters().any(|member| members.contains(&member.name));
    ensure!(
        patch.is_none() || !stops_voter || remaining >= quorum,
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

/// Without names, all fenced members are started.
pub fn unfence(cluster: &EtcdCluster, names: &[String]) -> Result<Change> {
    let fenced = cluster.list_annotation(FENCE);
    let names = if names.is_empty() { &fenced } else { names };
    let members = names
        .iter()
        .filter_map(|name| cluster.find_member(name).ok())
        .map(|member| member.name.clone());
    Ok(Change {
        patch: remove_from_list(cluster, FENCE, names)?,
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

fn ensure_tls(cluster: &EtcdCluster) -> Result<()> {
    ensure!(
        cluster.tls().is_some(),
        "the cluster {} does not use TLS, so it has no CAs",
        cluster.name_any()
    );
    Ok(())
}

pub fn rotate(cluster: &EtcdCluster, now: Timestamp) -> Result<Change> {
    ensure_tls(cluster)?;
    let managed: Vec<&str> = Ca::ALL
        .into_iter()
        .filter(|ca| !cluster.has_external_ca(*ca))
        .map(Ca::name)
        .collect();
    ensure!(
        !managed.is_empty(),
        "the cluster uses your own certificates: to rotate them, update the Secrets that spec.tls names"
    );
    Ok(Change {
        patch: annotation_patch(cluster, ROTATE_CA, Some(&now.to_string())),
        summary: format!(
            "rotation of the {} CA requested",
            managed.join(" CA and the ")
        ),
        goal: None,
    })
}

/// Confirms that all clients trust the newest client CA.
pub fn skip_client_wait(cluster: &EtcdCluster) -> Result<Change> {
    ensure_tls(cluster)?;
    // After a lost key the new CA signs already, and members still wait for clients.
    let newest = cluster
        .ca_status(Ca::Client)
        .and_then(|ca| {
            let signing = ca.waits_for_clients_until.as_ref().map(|_| &ca.name);
            ca.next.as_ref().or(signing)
        })
        .context("no CA rotation waits for clients")?;
    Ok(Change {
        patch: add_to_list(cluster, CLIENTS_TRUST, std::slice::from_ref(newest)),
        summary: format!("confirmed that all clients trust {newest:?}"),
        goal: None,
    })
}

/// The names of the CAs whose keys are in the Secrets of `cas`. During a rotation a Secret has two keys.
pub fn leaked_ca_names(cluster: &EtcdCluster, cas: &[Ca]) -> Result<Vec<String>> {
    ensure_tls(cluster)?;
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
        patch: add_to_list(cluster, LEAKED_CA, names),
        summary: format!("replacement of {} requested", names.join(", ")),
        goal: None,
    }
}

/// Why the operator will not act on a request yet.
pub fn delay_warning(cluster: &EtcdCluster, goal: Option<&Goal>) -> Option<&'static str> {
    let needs_members = !matches!(goal, None | Some(Goal::Hibernated | Goal::Ready));
    if cluster.status.is_none() {
        Some("no operator has seen this cluster yet")
    } else if cluster.spec.paused {
        Some("spec.paused is true: the request waits until you set it to false")
    } else if cluster.spec.hibernated && needs_members {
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
    fn a_list_keeps_its_other_entries() {
        let cluster = with_annotation(cluster(), REPLACE, "db-2, db-9");
        let change = replace(&cluster, &strings(&["db-1-0", "db-2"])).unwrap();
        assert_eq!(patched_annotation(&change.patch, REPLACE), "db-2,db-9,db-1");
        let change = cancel_replacement(&cluster, &strings(&["db-9"])).unwrap();
        assert_eq!(patched_annotation(&change.patch, REPLACE), "db-2");
    }

    #[test]
    fn an_unknown_member_is_refused_with_the_members() {
        for command in [replace, cancel_replacement, fence, unfence] {
            let error = command(&cluster(), &strings(&["db-7"])).unwrap_err();
            assert!(error.to_string().ends_with("Members: db-0, db-1, db-2"));
        }
    }

    #[test]
    fn a_fence_must_leave_a_quorum() {
        let one = strings(&["db-1"]);
        let change = fence(&cluster(), &one).unwrap();
        assert_eq!(patched_annotation(&change.patch, FENCE), "db-1");
        assert!(fence(&cluster(), &strings(&["db-1", "db-2"])).is_err());
        assert!(fence(&with_annotation(cluster(), FENCE, "db-2-0"), &one).is_err());
        let mut degraded = cluster();
        status_mut(&mut degraded).members[2].phase = MemberPhase::Unhealthy;
        assert!(fence(&degraded, &one).is_err());
        assert!(fence(&degraded, &strings(&["db-2"])).is_ok());
    }

    #[test]
    fn unfence_knows_pod_names_and_removes_an_empty_annotation() {
        let fenced = with_annotation(cluster(), FENCE, "db-1-0,typo");
        let change = unfence(&fenced, &strings(&["db-1"])).unwrap();
        assert_eq!(patched_annotation(&change.patch, FENCE), "typo");
        let removal = json!({ "metadata": { "annotations": { FENCE: null } } });
        assert_eq!(unfence(&fenced, &[]).unwrap().patch, Some(removal));
        assert_eq!(unfence(&cluster(), &[]).unwrap().patch, None);
    }

    #[test]
    fn a_rotation_needs_cas_of_the_operator() {
        let mut cluster = cluster();
        assert!(skip_client_wait(&cluster).is_err());
        cluster.spec.tls.peer =
            serde_json::from_value(json!({ "secretRef": { "name": "own" } })).unwrap();
        let summary = rotate(&cluster, now()).unwrap().summary;
        assert_eq!(summary, "rotation of the client CA requested");
        assert!(leaked_ca_names(&cluster, &[Ca::Peer]).is_err());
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
        let leaked = leaked_ca_names(&cluster, &[Ca::Client]).unwrap();
        assert_eq!(leaked, ["client CA 1", "client CA 2"]);
    }

    #[test]
    fn a_request_that_has_to_wait_gets_a_warning() {
        let mut cluster = cluster();
        let goal = restart(&cluster, now()).goal;
        assert_eq!(delay_warning(&cluster, goal.as_ref()), None);
        cluster.spec.hibernated = true;
        assert!(delay_warning(&cluster, goal.as_ref()).is_some());
        let resume = set_hibernated(&cluster, false);
        assert_eq!(delay_warning(&cluster, resume.goal.as_ref()), None);
        assert_eq!(set_hibernated(&cluster, true).patch, None);
    }
}
