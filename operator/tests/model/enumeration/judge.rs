//! Compares what the operator does and says with the truth.

use std::collections::BTreeMap;

use crds::status::condition::{
    ALARMS_CLEAR, ALL_MEMBERS_READY, AVAILABLE, BACKUP_HEALTHY, MEMBERS_UPDATED, READY,
    RECONCILING, STALLED, TLS_READY,
};
use planner::names::{ARCHIVER_COMPONENT, COMPONENT, REPLACE, SPEC_HASH};
use serde_json::Value;

use crate::model::{
    enumeration::events::{Applied, Event, cluster_of},
    world::{
        NAMESPACE, TICK_SECONDS, World, backups::is_backup_pod, data_pvc_of, string_of,
        truth::Copies,
    },
};

pub const MINUTE: u64 = 60 / TICK_SECONDS.unsigned_abs();

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Law {
    /// No request of the operator ends the last copy of a write, or the archive.
    LastCopy,
    /// Each green condition is true.
    Green,
    /// No outage is reported while clients write.
    NoFalseOutage,
    /// The cluster converges, or is Stalled in time.
    Deadline,
    /// The cluster converges after the remedy.
    Remedy,
    /// The operator's calls keep the invariants of the world, and nothing panics.
    Invariant,
}

/// A law, and how it was broken.
pub type Finding = (Law, String);

pub fn condition<'a>(world: &'a World, name: &str) -> &'a Value {
    let mut conditions = cluster_of(world)["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    conditions
        .find(|condition| condition["type"] == name)
        .unwrap_or(&Value::Null)
}

pub fn is_true(world: &World, name: &str) -> bool {
    condition(world, name)["status"] == "True"
}

pub fn reason(world: &World, name: &str) -> String {
    string_of(&condition(world, name)["reason"])
}

/// Judges one pass by the copies before and after it. No time passes in between, so each loss is the operator's.
pub fn lost_copy(before: &Copies, after: &Copies) -> Option<Finding> {
    let reason = if before.held.count_missing_in(&after.held) > 0 {
        "the last copy of a write is ended"
    } else if before.intact.count_missing_in(&after.intact) > 0 {
        "only a terminating PVC is left"
    } else if before.has_archive && !after.has_archive {
        "the archive is ended"
    } else {
        return None;
    };
    Some((Law::LastCopy, reason.to_owned()))
}

/// What the status claims now, and is not so. The operator has a minute to notice each.
pub fn untruths(world: &World) -> Vec<Finding> {
    let cluster = cluster_of(world);
    let health = world.health();
    let accepts_writes = world.accepts_writes();
    let is_standby = cluster["spec"]["replication"]["role"] == "Standby";
    let is_ready_by_design = is_standby || reason(world, READY) == "Hibernated";
    let are_all_healthy = health.voters > 0 && health.healthy_voters == health.voters;

    let claims: [(&str, &dyn Fn() -> bool); 7] = [
        (AVAILABLE, &|| is_standby || accepts_writes),
        (READY, &|| {
            is_ready_by_design || (accepts_writes && are_all_healthy)
        }),
        (ALL_MEMBERS_READY, &|| is_standby || are_all_healthy),
        (ALARMS_CLEAR, &|| !health.has_alarm),
        (BACKUP_HEALTHY, &|| {
            is_standby || world.count_unarchived_writes() == 0
        }),
        (MEMBERS_UPDATED, &|| are_pods_updated(world)),
        (TLS_READY, &|| are_certificates_in_use(world)),
    ];
    let false_claims = claims
        .iter()
        .filter(|(name, holds)| is_true(world, name) && !holds());
    let mut untruths: Vec<Finding> = false_claims
        .map(|(name, _)| (Law::Green, format!("{name}/{}", reason(world, name))))
        .collect();

    // Without the Service, no client reaches a member that commits.
    let has_service = world
        .store
        .get("services", NAMESPACE, "db-client")
        .is_some();
    if has_service && world.truth.as_ref().unwrap().has_committed {
        let phase = &cluster["status"]["phase"];
        if condition(world, AVAILABLE)["status"] == "False" {
            untruths.push((
                Law::NoFalseOutage,
                format!("{AVAILABLE}/{}", reason(world, AVAILABLE)),
            ));
        } else if phase == "Unavailable" || phase == "QuorumLost" {
            untruths.push((Law::NoFalseOutage, format!("phase {}", string_of(phase))));
        }
    }
    untruths
}

/// Whether each running member has the settings of its StatefulSet and of the spec, and no image of a hand edit.
fn are_pods_updated(world: &World) -> bool {
    let level = string_of(&cluster_of(world)["spec"]["etcd"]["logLevel"]);
    world
        .store
        .list_objects("pods")
        .iter()
        .filter(|pod| !is_backup_pod(pod))
        .all(|pod| {
            let container = &pod["spec"]["containers"][0];
            let mut flags = container["args"].as_array().into_iter().flatten();
            let used_level = flags.find_map(|flag| flag.as_str()?.strip_prefix("--log-level="));
            let hash = |pod: &Value| pod["metadata"]["annotations"][SPEC_HASH].clone();
            let set = world
                .store
                .get("statefulsets", NAMESPACE, &data_pvc_of(pod));
            let is_member = world.processes.get(&string_of(&pod["metadata"]["uid"]));
            is_member.is_none_or(|process| process.cluster_and_member_id.is_none())
                || (used_level.unwrap_or("info") == level
                    && !string_of(&container["image"]).starts_with("edited")
                    && set.is_none_or(|set| hash(&set["spec"]["template"]) == hash(pod)))
        })
}

/// Whether each running member has valid certificates, which its Secret still has.
fn are_certificates_in_use(world: &World) -> bool {
    world.store.list_objects("pods").iter().all(|pod| {
        let process = world.processes.get(&string_of(&pod["metadata"]["uid"]));
        let process = process.filter(|process| process.cluster_and_member_id.is_some());
        process
            .and_then(|process| process.certificates.as_ref())
            .is_none_or(|mounted| {
                mounted.leaves.values().all(|leaf| leaf.until > world.now())
                    && world.certificates_of(pod).is_ok()
            })
    })
}

/// Since when each untruth has lasted.
#[derive(Clone, Default)]
pub struct Suspicions(BTreeMap<Finding, u64>);

impl Suspicions {
    /// Returns the untruths that have lasted for more than a minute.
    pub fn update(&mut self, untruths: Vec<Finding>, tick: u64) -> Vec<Finding> {
        let since = |untruth: Finding| {
            let since = self.0.get(&untruth).copied().unwrap_or(tick);
            (untruth, since)
        };
        self.0 = untruths.into_iter().map(since).collect();
        let old = self.0.iter().filter(|(_, since)| tick > **since + MINUTE);
        old.map(|(untruth, _)| untruth.clone()).collect()
    }

    /// Whether an untruth may yet become a finding.
    pub fn is_open(&self, tick: u64) -> bool {
        self.0.values().any(|since| tick <= since + MINUTE)
    }
}

/// Whether the status asks a user to act.
pub fn is_stalled(world: &World) -> bool {
    let cluster = cluster_of(world);
    is_true(world, STALLED)
        // An operator that cannot read the PVCs does not confirm the spec.
        && (cluster["status"]["observedGeneration"] == cluster["metadata"]["generation"] || reason(world, STALLED) == "RequestRefused")
}

/// Whether BackupHealthy names a trouble. It does that in place of Stalled, because the members serve.
pub fn reports_backup_trouble(world: &World) -> bool {
    let waits = ["", "ArchiverStarting", "AwaitingBase"];
    !is_true(world, BACKUP_HEALTHY) && !waits.contains(&reason(world, BACKUP_HEALTHY).as_str())
}

/// The status of the archiver's pod, or null.
pub fn archiver_status(world: &World) -> Value {
    let pods = world.store.list_objects("pods");
    let archiver = pods
        .iter()
        .find(|pod| pod["metadata"]["labels"][COMPONENT] == ARCHIVER_COMPONENT);
    archiver.map_or(Value::Null, |pod| pod["status"].clone())
}

/// What is left undone, apart from backups. `None` if the cluster has converged. `is_resting` says that no member has
/// served since the creation or a hibernation.
pub fn unfinished(world: &World, events: &[Applied], is_resting: bool) -> Option<String> {
    let cluster = cluster_of(world);
    let spec = &cluster["spec"];
    if cluster["status"]["observedGeneration"] != cluster["metadata"]["generation"] {
        return Some("the spec is not observed".into());
    }
    if is_true(world, STALLED) {
        return Some(format!("{STALLED}/{}", reason(world, STALLED)));
    }
    let is_standby = spec["replication"]["role"] == "Standby";
    if spec["paused"] == true {
        let is_fine = is_resting || is_standby || world.accepts_writes();
        return (!is_fine).then(|| "paused, and down".into());
    }
    if is_true(world, RECONCILING) {
        return Some(format!("{RECONCILING}/{}", reason(world, RECONCILING)));
    }
    // The loop for users and limits does not run here.
    if !is_true(world, READY) && reason(world, READY) != "AccessNotReady" {
        return Some(format!("not {READY}/{}", reason(world, READY)));
    }
    // The archiver's template is not reverted. BackupHealthy shows what such an edit breaks.
    let must_be_reverted = |applied: &&Applied| !matches!(&applied.event, Event::Edit((plural, ..), pointer, _) if plural == "deployments" && pointer.ends_with("image"));
    if events
        .iter()
        .filter(must_be_reverted)
        .any(|event| event.is_lasting_edit(world))
    {
        return Some("the hand edit stays".into());
    }
    if spec["hibernated"] == true || is_standby {
        return None;
    }

    let health = world.health();
    let is_open = |restore: &Value| {
        !matches!(
            restore["status"]["phase"].as_str(),
            Some("Completed" | "Failed")
        )
    };
    let replaced = &cluster["metadata"]["annotations"][REPLACE];
    let undone = if !world.accepts_writes() {
        "writes fail"
    } else if spec["replicas"] != health.healthy_voters
        || health.voters + health.learners > health.healthy_voters
    {
        "the members differ from the spec"
    } else if health.names.iter().any(|name| replaced == name) {
        "the requested replacement waits"
    } else if world
        .store
        .list_objects("etcdrestores")
        .iter()
        .any(|restore| is_open(restore))
    {
        "the restore waits"
    } else if reason(world, TLS_READY) == "CARotation"
        && spec["tls"]["client"]["bundleGrace"] == "0s"
        && !reports_backup_trouble(world)
    {
        "the CA rotation waits"
    } else {
        return None;
    };
    Some(undone.into())
}

/// Why the backups of a cluster that should have some are not healthy.
pub fn unfinished_backups(world: &World) -> Option<String> {
    let spec = &cluster_of(world)["spec"];
    let is_due = spec["backup"].is_object() && spec["paused"] != true && spec["hibernated"] != true;
    (is_due && !is_true(world, BACKUP_HEALTHY))
        .then(|| format!("not {BACKUP_HEALTHY}/{}", reason(world, BACKUP_HEALTHY)))
}
