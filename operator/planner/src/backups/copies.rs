//! Copies of one-time requests. A backup tool restores an object without its status, and Git applies it again.
//!
//! Each request gets its own UID as an annotation, which a copy keeps. A manifest has no such annotation, so the cluster
//! also lists the restores that it has completed.

use std::{collections::BTreeSet, time::Duration};

use crds::{EtcdRestore, requests::RestorePhase, status::condition};
use kube::ResourceExt;
use serde_json::json;

use crate::{
    desired::hash,
    facts::Facts,
    metadata::ObjectVersion,
    names::{COMPLETED_RESTORES, REQUEST_UID},
    observed::{
        Observed,
        requests::{Request, scheduled_base_name},
    },
    step::backup::BackupStep,
    time::saturating_add,
};

/// Velero's label on all that it restores, also on objects from before the annotation existed.
const VELERO_RESTORE: &str = "velero.io/restore-name";

/// The labels or annotations with which Argo CD, Flux and Helm mark their objects.
const GIT_MARKS: [&str; 4] = [
    "argocd.argoproj.io/tracking-id",
    "app.kubernetes.io/instance",
    "kustomize.toolkit.fluxcd.io/name",
    "meta.helm.sh/release-name",
];

/// The cluster lists this many restores.
const MAX_LISTED: usize = 100;

/// An EtcdRestore that has not begun after this time fails. A forgotten one must not undo the writes of weeks.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(3600);

/// An EtcdRestore that is created this soon after an adoption counts as one of the earlier cluster.
const ADOPTION_GRACE: Duration = Duration::from_secs(60);

/// The same for one from Git, after the cluster was created from a backup. A sync may wait for many other things.
const SYNC_GRACE: Duration = Duration::from_secs(24 * 3600);

pub(crate) fn is_copy(request: &impl Request) -> bool {
    let original = request.annotations().get(REQUEST_UID);
    original.is_some_and(|uid| Some(uid) != request.meta().uid.as_ref())
        || request.labels().contains_key(VELERO_RESTORE)
}

fn is_from_git(request: &EtcdRestore) -> bool {
    let mut keys = request.labels().keys().chain(request.annotations().keys());
    keys.any(|key| GIT_MARKS.contains(&key.as_str()))
}

fn was_completed(facts: &Facts<'_>, request: &EtcdRestore) -> bool {
    listed(facts).contains(&fingerprint(request).as_str())
}

pub(crate) fn mark_request(facts: &Facts<'_>) -> Option<BackupStep> {
    fn if_unmarked(request: &impl Request) -> Option<(String, ObjectVersion)> {
        (!request.annotations().contains_key(REQUEST_UID))
            .then(|| (request.name_any(), ObjectVersion::of(request.meta())))
    }
    let backups = &facts.observed.backups;
    if let Some((name, version)) = backups.restores.iter().find_map(if_unmarked) {
        return Some(BackupStep::MarkRestore(name, version));
    }
    let mut on_demand = backups
        .requests
        .iter()
        .filter(|request| scheduled_base_name(request).is_none());
    on_demand
        .find_map(if_unmarked)
        .map(|(name, version)| BackupStep::MarkBackup(name, version))
}

pub(crate) fn list_completed_restores(facts: &Facts<'_>) -> Option<BackupStep> {
    let newest_first = facts.observed.backups.restores.iter().rev();
    let completed = newest_first.filter(|request| may_have_written(request));
    let completed: Vec<String> = completed.take(MAX_LISTED).map(fingerprint).collect();
    let listed = listed(facts);
    let is_annotated =
        listed.is_empty() || facts.observed.annotations.contains_key(COMPLETED_RESTORES);
    if is_annotated
        && completed
            .iter()
            .all(|entry| listed.contains(&entry.as_str()))
    {
        return None;
    }

    let deleted = listed
        .into_iter()
        .filter(|entry| completed.iter().all(|other| other != entry));
    let all: Vec<&str> = completed
        .iter()
        .map(String::as_str)
        .chain(deleted)
        .take(MAX_LISTED)
        .collect();
    Some(BackupStep::ListRestores(all.join(",")))
}

/// True before the request ends, because a hook may delete it at once. An undo can fail after most of its writes.
fn may_have_written(request: &EtcdRestore) -> bool {
    match request.phase() {
        RestorePhase::CuttingOver | RestorePhase::Completed => true,
        RestorePhase::Restoring => request.spec.undo.is_some(),
        _ => {
            is_copy(request)
                || request
                    .status
                    .as_ref()
                    .is_some_and(|status| status.previous_revision.is_some())
        }
    }
}

/// The annotation outlasts a backup tool, the status a `kubectl replace`, and the lists on the PVCs a deletion.
pub fn merge_completed_restores<'a>(
    observed: &'a Observed,
    on_volumes: impl Iterator<Item = &'a String>,
) -> Option<String> {
    let own = [
        observed.annotations.get(COMPLETED_RESTORES),
        observed.status.completed_restores.as_ref(),
    ];
    let entries = own
        .into_iter()
        .flatten()
        .chain(on_volumes)
        .flat_map(|list| list.split(','));
    let mut seen = BTreeSet::new();
    let merged: Vec<&str> = entries
        .filter(|entry| seen.insert(*entry))
        .take(MAX_LISTED)
        .collect();
    (!merged.is_empty()).then(|| merged.join(","))
}

fn listed<'a>(facts: &Facts<'a>) -> Vec<&'a str> {
    facts
        .observed
        .status
        .completed_restores
        .iter()
        .flat_map(|list| list.split(','))
        .collect()
}

/// Only of what is restored, so that a new field with a default changes none.
fn fingerprint(request: &EtcdRestore) -> String {
    let spec = &request.spec;
    let undo = spec.undo.as_ref().map(|undo| match undo.original() {
        Some(_) => json!([undo.resume, undo.revert]),
        None => json!([undo.prefix, undo.to, undo.only_missing, undo.leases]),
    });
    hash(&json!([request.name_any(), spec.to, spec.backup, undo]))
}

/// Why a request that has not begun must not begin any more. GitOps can apply an old one to a new cluster.
pub(crate) fn find_staleness(facts: &Facts<'_>, request: &EtcdRestore) -> Option<String> {
    let observed = facts.observed;
    let created = request
        .creation_timestamp()
        .map_or(observed.now, |time| time.0);
    // A request may have waited for the adoption, or may have been applied together with the cluster.
    let adopted_at = observed
        .status
        .condition(condition::CLUSTER_ID_CONSISTENT)
        .filter(|_| observed.names.is_adopted());
    // An archive does not have the list of completed restores.
    let follows_rebuild = |grace| {
        let rebuilt_at = observed.status.created_from_backup_at.as_ref();
        rebuilt_at.is_some_and(|rebuilt| created <= saturating_add(rebuilt.0, grace))
    };
    let reason = if is_copy(request) || was_completed(facts, request) {
        "this is a copy of an earlier EtcdRestore, and does not run again. To repeat that, create a new one with another name"
    } else if adopted_at.is_some_and(|adopted| {
        created <= saturating_add(adopted.last_transition_time.0, ADOPTION_GRACE)
    }) {
        "the cluster has just adopted its data, which may have been restored already. If not, create this again in a minute"
    } else if facts.cluster_id.is_none() || Some(created) <= observed.backups.created {
        "the cluster did not exist yet: use spec.bootstrap.restore to create a cluster from a backup"
    } else if follows_rebuild(SYNC_GRACE) && is_from_git(request) {
        "the cluster was created from a backup, which may be later than this request from Git. To run it all the same, create it with kubectl"
    } else if follows_rebuild(ADOPTION_GRACE) {
        "the cluster has just been created from a backup, which may be later than this request. If not, create this again in a minute"
    } else if is_overdue(facts, request) {
        "the restore did not begin within an hour: create it again"
    } else {
        return None;
    };
    Some(reason.to_owned())
}

/// Whether it is too late for a request to begin.
pub(crate) fn is_overdue(facts: &Facts<'_>, request: &EtcdRestore) -> bool {
    request
        .creation_timestamp()
        .is_some_and(|created| saturating_add(created.0, BEGIN_TIMEOUT) < facts.observed.now)
}
