//! The state of pods, and why they do not run.

use contract::Termination;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};
use serde_json::Value;

use crate::{desired::TemplateId, names, normalize_message};

use super::{Set, Target, annotation, member::is_serving};

/// The name of the server's container. Tools may inject sidecars, which can come before it in lists.
pub const SERVER: &str = "cairn";
/// Signals that kill a server, by the resulting exit code.
const SIGNALS: [(i32, &str); 5] = [
    (134, "SIGABRT"),
    (135, "SIGBUS"),
    (137, "SIGKILL; its node may be out of memory"),
    (139, "SIGSEGV"),
    (143, "SIGTERM"),
];
/// Kubernetes' reason for a container that was killed for exceeding its memory limit.
pub const OUT_OF_MEMORY: &str = "OOMKilled";
/// Exit code of a server that cannot parse its flags, as in etcd.
const USAGE: u8 = 2;
/// What a server logs before it exits because of an invalid flag value, as in etcd. Many other failures have the same
/// exit code.
const FLAGS_REFUSED: &str = "failed to verify flags";
/// Reason in [`PodSeen::refused`]: the server rejects its flags.
pub const INVALID_FLAGS: &str = "InvalidFlags";
/// Reason in [`PodSeen::refused`]: the volume is empty but should have data.
pub const DATA_LOST: &str = "DataLost";
/// Reason in [`PodSeen::refused`]: the data on the volume are corrupt.
pub const DATA_DAMAGED: &str = "DataDamaged";
/// Reason in [`PodSeen::refused`]: the volume belongs to another member.
pub const FOREIGN_DATA: &str = "ForeignData";
/// Reason in [`PodSeen::refused`]: the volume returns I/O errors.
pub const DISK_FAILED: &str = "DiskFailed";
/// Number of restarts after which a member with damaged data counts as damaged even while it is ready.
const DAMAGED_RESTARTS: i32 = 3;
/// Condition of a pod whose volumes are mounted and whose network is set up.
const PREPARED: &str = "PodReadyToStartContainers";
/// Maximum number of lines that are reported from the end of a container's log.
const MAX_LOG_LINES: usize = 3;
/// Maximum number of characters that are reported of those lines.
const MAX_LOG_CHARS: usize = 300;

/// A pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodSeen {
    /// This version of it.
    pub target: Target,
    /// Its node.
    pub node: Option<String>,
    /// Its address.
    pub ip: Option<String>,
    /// When it was created.
    pub created: Option<Timestamp>,
    /// Whether its container runs.
    pub running: bool,
    /// Whether it is ready.
    pub ready: bool,
    /// When its readiness last changed.
    pub since: Option<Timestamp>,
    /// Whether its node is unreachable, and last reported the server's container as ready.
    pub unheard: bool,
    /// Identifies its template.
    pub made: TemplateId,
    /// When its template was written; `None` if an older operator wrote it.
    pub made_since: Option<Timestamp>,
    /// Whether it is being deleted.
    pub deleting: bool,
    /// Its deletion timestamp: the end of its grace period.
    pub ends_at: Option<Timestamp>,
    /// The bootstrap record in its annotation.
    pub record: Option<String>,
    /// Whether it has the label that the client Service selects.
    pub serving: bool,
    /// Why its server last refused to start.
    pub refused: Option<Termination>,
    /// Why it does not run, according to Kubernetes.
    pub trouble: Option<String>,
    /// How its server last terminated, while the restarted server is not ready yet.
    pub last_end: Option<String>,
    /// Since when it has not been ready to start containers: its volumes or its network are not set up.
    pub unprepared: Option<Timestamp>,
}

impl PodSeen {
    /// The first operator version stored the hash only on the StatefulSet, and never changed the template.
    pub(super) fn take_hash(&mut self, set: Option<&Set>) {
        if let Some(set) = set.filter(|set| self.made.is_older() && set.made.is_older()) {
            self.made.spec.clone_from(&set.made.spec);
        }
    }
}

pub(crate) fn pod_seen(pod: &Pod) -> PodSeen {
    let status = pod.status.clone().unwrap_or_default();
    let conditions = status.conditions.as_deref().unwrap_or_default();
    let condition = |name| conditions.iter().find(|found| found.type_ == name);
    let readiness = condition("Ready");
    let container = server(status.container_statuses.as_deref().unwrap_or_default());
    let state = container.and_then(|container| container.state.as_ref());
    let ended = state
        .and_then(|state| state.terminated.clone())
        .or_else(|| {
            let last = container.and_then(|container| container.last_state.as_ref());
            last.and_then(|last| last.terminated.clone())
        });
    let restarts = container.map_or(0, |container| container.restart_count);
    let running = state.is_some_and(|state| state.running.is_some());
    let refused = ended.as_ref().and_then(parse_refusal);
    let ready = readiness.is_some_and(|condition| condition.status == "True");
    // An unscheduled pod has no condition `Ready`.
    let since = readiness
        .or_else(|| condition("PodScheduled"))
        .and_then(|condition| condition.last_transition_time.as_ref());
    let started = state.and_then(|state| Some(state.running.as_ref()?.started_at.as_ref()?.0));
    // A termination before the pod was last ready is irrelevant.
    let again = running && !ready && started >= since.map(|time| time.0);
    let last_end = ended.as_ref().filter(|_| again).map(describe_termination);
    let prepared = condition(PREPARED).filter(|found| found.status == "False" && !running);
    let unprepared = prepared.and_then(|found| found.last_transition_time.as_ref());
    PodSeen {
        target: Target::of(&pod.metadata),
        node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        ip: status.pod_ip.clone(),
        created: pod.metadata.creation_timestamp.as_ref().map(|made| made.0),
        running,
        ready,
        since: since.map(|time| time.0),
        // For an unreachable node, Kubernetes resets the pod's readiness but keeps the container status.
        unheard: !ready && container.is_some_and(|container| container.ready),
        made: TemplateId::read(pod.metadata.annotations.as_ref()),
        made_since: annotation(&pod.metadata, names::TEMPLATE_SINCE)
            .and_then(|since| since.parse().ok()),
        deleting: pod.metadata.deletion_timestamp.is_some(),
        ends_at: pod.metadata.deletion_timestamp.as_ref().map(|end| end.0),
        record: annotation(&pod.metadata, names::RECORD),
        serving: is_serving(Some(&pod.metadata)),
        // The cause of a refusal may have been fixed, so it is dropped once the pod is ready. Damage remains, and
        // terminates the server whenever it is read.
        refused: refused.filter(|refused| {
            let damaged = refused.reason == DATA_DAMAGED && restarts >= DAMAGED_RESTARTS;
            !ready || damaged
        }),
        trouble: describe_problem(pod),
        last_end,
        unprepared: unprepared.map(|time| time.0),
    }
}

/// The result or the error of a task's pod; `None` until it has terminated.
pub(crate) fn task_end(pod: &Pod) -> Option<Result<String, String>> {
    let status = pod.status.as_ref()?;
    let container = server(status.container_statuses.as_deref().unwrap_or_default());
    let ended = container.and_then(|container| container.state.as_ref()?.terminated.as_ref());
    match ended.map(|ended| (ended.exit_code, ended.message.as_deref())) {
        Some((0, result)) => Some(Ok(result.unwrap_or_default().to_owned())),
        Some((1, Some(error))) => Some(Err(trouble_of_backup(&normalize_message(error)))),
        None if status.phase.as_deref() != Some("Failed") => None,
        _ => Some(Err(trouble_of_backup(
            &describe_problem(pod).unwrap_or_else(|| "its pod failed".to_owned()),
        ))),
    }
}

/// Adapts a pod's problem to a backup or restore pod, whose resources and flags come from other fields of the spec.
pub(crate) fn trouble_of_backup(trouble: &str) -> String {
    // After an unknown flag the server prints its help, and only the end of the log is known.
    let ends_with_help = ["--user string", "--write-out string"]
        .iter()
        .any(|line| trouble.contains(line));
    if ends_with_help || trouble.contains("unknown flag") {
        return "the server refuses a flag, most often because it is too old for formerEncryptionKeySecretRefs or \
                allowUnencrypted. Set a newer spec.version or spec.image, or remove the field"
            .to_owned();
    }
    trouble.replace("spec.pod.resources", "spec.backup.resources")
}

/// Why a server refused to start, if its termination shows that a restart will not help.
fn parse_refusal(ended: &ContainerStateTerminated) -> Option<Termination> {
    let words = ended.message.as_deref().unwrap_or_default();
    let exit_code = u8::try_from(ended.exit_code).ok()?;
    let flags = match exit_code {
        USAGE => Some(log_tail(words)),
        _ => {
            let last = words.lines().next_back().map(format_log_line);
            last.filter(|last| last.starts_with(FLAGS_REFUSED))
        }
    };
    if let Some(text) = flags {
        let message = if text.is_empty() {
            format!("exit code {exit_code}")
        } else {
            text
        };
        return Some(Termination {
            reason: INVALID_FLAGS.to_owned(),
            message,
            exit_code,
        });
    }
    let termination: Option<Termination> = serde_json::from_str(words).ok();
    let termination = termination.filter(|termination| termination.exit_code == exit_code)?;
    let message = normalize_message(&termination.message);
    Some(Termination {
        message,
        ..termination
    })
}

/// The status of the server's container.
fn server(containers: &[ContainerStatus]) -> Option<&ContainerStatus> {
    let own = containers.iter().find(|container| container.name == SERVER);
    own.or(containers.first())
}

/// Why a pod does not run, in one line. The server's container is checked first, then init containers and sidecars.
fn describe_problem(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let conditions = status.conditions.as_deref().unwrap_or_default().iter();
    let mut unscheduled = conditions
        .filter(|condition| condition.type_ == "PodScheduled" && condition.status == "False");
    if let Some(condition) = unscheduled.next() {
        return Some(append_message(
            "not scheduled",
            condition.message.as_deref(),
        ));
    }
    // For example after a node-pressure eviction, which leaves no container statuses.
    if let (Some("Failed"), Some(reason)) = (status.phase.as_deref(), &status.reason) {
        return Some(append_message(reason, status.message.as_deref()));
    }
    let containers = status.container_statuses.as_deref().unwrap_or_default();
    let server = server(containers);
    if let Some(stopped) = server.and_then(describe_stopped) {
        return Some(stopped);
    }
    let before = status.init_container_statuses.iter().flatten();
    let others = containers.iter().filter(|other| Some(*other) != server);
    let mut others = before.chain(others).filter(|other| !is_done(other));
    others.find_map(|other| {
        Some(format!(
            "container {}: {}",
            other.name,
            describe_stopped(other)?
        ))
    })
}

/// Appends Kubernetes' message, if there is one, to the description of a problem.
fn append_message(what: &str, message: Option<&str>) -> String {
    match normalize_message(message.unwrap_or_default()) {
        message if message.is_empty() => what.to_owned(),
        message => format!("{what}: {message}"),
    }
}

/// Whether a container has completed successfully.
fn is_done(container: &ContainerStatus) -> bool {
    let state = container.state.as_ref();
    let ended = state.and_then(|state| state.terminated.as_ref());
    ended.is_some_and(|ended| ended.exit_code == 0)
}

/// Why a container does not run; `None` if it runs or is starting.
fn describe_stopped(container: &ContainerStatus) -> Option<String> {
    let state = container.state.as_ref()?;
    let Some(waiting) = &state.waiting else {
        return Some(format!(
            "ended with {}",
            describe_termination(state.terminated.as_ref()?)
        ));
    };
    let reason = waiting.reason.as_deref().unwrap_or_default();
    if matches!(reason, "" | "ContainerCreating" | "PodInitializing") {
        return None;
    }
    // The back-off message contains a changing duration, which would cause constant status updates.
    let message = match reason {
        "CrashLoopBackOff" => Some("its container keeps exiting"),
        _ => waiting.message.as_deref(),
    };
    let last = container.last_state.as_ref();
    let ended = last.and_then(|last| last.terminated.as_ref());
    let ended = ended.map(|ended| format!(", last with {}", describe_termination(ended)));
    let ended = ended.unwrap_or_default();
    Some(append_message(reason, message) + &ended)
}

/// Describes a container's termination: the exit code, its meaning, and the last log lines.
fn describe_termination(ended: &ContainerStateTerminated) -> String {
    let code = ended.exit_code;
    if ended.reason.as_deref() == Some(OUT_OF_MEMORY) {
        return format!(
            "exit code {code}: out of memory ({OUT_OF_MEMORY}); raise the memory limit in spec.pod.resources"
        );
    }
    let mut signals = SIGNALS.iter();
    let signal = signals.find(|(of, _)| *of == code);
    let signal = signal.map_or_else(String::new, |(_, name)| format!(" ({name})"));
    let words = log_tail(ended.message.as_deref().unwrap_or_default());
    let separator = if words.is_empty() { "" } else { ": " };
    format!("exit code {code}{signal}{separator}{words}")
}

/// Joins a container's last log lines. Only the message and error of a JSON line are kept, because timestamps would
/// differ at each termination.
fn log_tail(log: &str) -> String {
    let lines = log.lines().map(str::trim).filter(|line| !line.is_empty());
    let lines: Vec<String> = lines
        .map(|line| normalize_message(&format_log_line(line)))
        .collect();
    let last = &lines[lines.len().saturating_sub(MAX_LOG_LINES)..];
    let text: String = last.join("; ").chars().take(MAX_LOG_CHARS).collect();
    normalize_message(&text)
}

fn format_log_line(line: &str) -> String {
    let Ok(Value::Object(fields)) = serde_json::from_str(line) else {
        return line.to_owned();
    };
    let parts = ["msg", "message", "error"].map(|key| fields.get(key).and_then(Value::as_str));
    let parts: Vec<&str> = parts.into_iter().flatten().collect();
    parts.join(": ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::member::set_seen, *};

    fn crashed(exit_code: u8, words: &str) -> PodSeen {
        let pod = json!({
            "metadata": { "name": "db-0-0" },
            "status": { "containerStatuses": [{
                "name": "cairn", "image": "", "imageID": "", "ready": false, "restartCount": 3,
                "state": { "waiting": { "reason": "CrashLoopBackOff", "message": "back-off 20s" } },
                "lastState": { "terminated": { "exitCode": exit_code, "message": words } },
            }] },
        });
        pod_seen(&serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn pods_of_the_first_operator_are_known_by_their_set() {
        let set = |template| {
            let set = json!({
                "metadata": { "annotations": { names::SPEC_HASH: "old" } },
                "spec": {
                    "selector": {}, "serviceName": "db",
                    "template": { "metadata": { "annotations": template } },
                },
            });
            set_seen(&serde_json::from_value(set).unwrap())
        };
        let hash_of_pod = |set: &Set| {
            let mut pod = crashed(0, "");
            pod.take_hash(Some(set));
            pod.made.spec
        };
        let first = set(json!({}));
        assert_eq!(first.made.spec, "old");
        assert_eq!(hash_of_pod(&first), "old");
        // The template has changed since the pod was created.
        let changed = set(json!({ names::SPEC_HASH: "new", names::TEMPLATE_HASH: "all" }));
        assert_eq!(changed.made.spec, "new");
        assert_eq!(hash_of_pod(&changed), "");
    }

    #[test]
    fn last_log_lines_are_reported_without_timestamps() {
        let log = "{\"ts\":\"12:00\",\"msg\":\"opening\"}\n\n\
                   {\"ts\":\"12:01\",\"msg\":\"no disk\",\"error\":\"I/O error\"}\n";
        let seen = crashed(1, log);
        assert_eq!(
            seen.trouble.unwrap(),
            "CrashLoopBackOff: its container keeps exiting, last with exit code 1: opening; \
             no disk: I/O error"
        );
        assert_eq!(seen.refused, None);
        assert!(log_tail(&"ä\n".repeat(9000)).chars().count() <= MAX_LOG_CHARS);
        assert!(log_tail("no disk.\nit ends.\n") == "no disk; it ends");
    }

    /// A pod with a running sidecar that is listed before the server.
    fn accompanied(server: &Value) -> PodSeen {
        let status = |name: &str, state: &Value| {
            let ready = state["running"].is_object();
            let mut status = json!({ "name": name, "image": "", "imageID": "", "ready": ready, "restartCount": 1 });
            status["state"] = state.clone();
            status
        };
        let sidecar = status("agent", &json!({ "running": {} }));
        let pod = json!({
            "metadata": { "name": "db-0-0" },
            "status": { "containerStatuses": [sidecar, status(SERVER, server)] },
        });
        pod_seen(&serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn how_a_server_ended_is_named_also_beside_a_sidecar() {
        let own = json!({ "reason": "DataLost", "message": "no data.", "exitCode": 64 });
        for (ended, expected) in [
            (
                json!({ "exitCode": 137, "reason": OUT_OF_MEMORY }),
                "ended with exit code 137: out of memory (OOMKilled); raise the memory limit in spec.pod.resources",
            ),
            (
                json!({ "exitCode": 137, "reason": "Error" }),
                "ended with exit code 137 (SIGKILL; its node may be out of memory)",
            ),
            (
                json!({ "exitCode": 139 }),
                "ended with exit code 139 (SIGSEGV)",
            ),
            (
                json!({ "exitCode": 1, "message": "no disk." }),
                "ended with exit code 1: no disk",
            ),
        ] {
            let seen = accompanied(&json!({ "terminated": ended }));
            assert_eq!(seen.trouble.as_deref(), Some(expected));
            assert!(!seen.running && seen.last_end.is_none());
        }
        let refused = json!({ "exitCode": 64, "message": own.to_string() });
        let refused = accompanied(&json!({ "terminated": refused }))
            .refused
            .unwrap();
        assert_eq!(
            (refused.reason.as_str(), refused.message.as_str()),
            (DATA_LOST, "no data")
        );
        assert!(accompanied(&json!({ "running": {} })).running);
    }

    #[test]
    fn the_last_termination_is_reported_until_the_pod_is_ready() {
        let last_end = |ready: &str, since: &str| {
            let ended = json!({ "exitCode": 137, "reason": OUT_OF_MEMORY });
            let pod = json!({
                "metadata": { "name": "db-0-0" },
                "status": {
                    "conditions": [{ "type": "Ready", "status": ready, "lastTransitionTime": since }],
                    "containerStatuses": [{
                        "name": SERVER, "image": "", "imageID": "", "ready": false, "restartCount": 1,
                        "state": { "running": { "startedAt": "2026-01-01T12:00:05Z" } },
                        "lastState": { "terminated": ended },
                    }],
                },
            });
            pod_seen(&serde_json::from_value(pod).unwrap()).last_end
        };
        let message = last_end("False", "2026-01-01T12:00:00Z").unwrap();
        assert!(message.contains("out of memory"), "{message}");
        assert_eq!(last_end("True", "2026-01-01T12:00:09Z"), None);
        // The pod has been ready since that termination.
        assert_eq!(last_end("False", "2026-01-03T00:00:00Z"), None);
    }

    #[test]
    fn what_keeps_a_pod_from_running_beside_its_server_is_named() {
        let trouble = |status: Value| {
            let pod = json!({ "metadata": { "name": "db-0-0" }, "status": status });
            pod_seen(&serde_json::from_value(pod).unwrap()).trouble
        };
        let status = |name: &str, state: Value| {
            json!({
                "name": name, "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state,
            })
        };
        let runs = || status(SERVER, json!({ "running": {} }));
        let pull =
            json!({ "waiting": { "reason": "ImagePullBackOff", "message": "no such image." } });
        let waits = json!({ "waiting": { "reason": "PodInitializing" } });
        let fails = json!({ "terminated": { "exitCode": 1 } });
        let done = json!({ "terminated": { "exitCode": 0 } });
        for (status, expected) in [
            (
                json!({ "containerStatuses": [status("agent", pull), runs()] }),
                Some("container agent: ImagePullBackOff: no such image"),
            ),
            (
                json!({
                    "initContainerStatuses": [status("first", done), status("second", fails)],
                    "containerStatuses": [status(SERVER, waits)],
                }),
                Some("container second: ended with exit code 1"),
            ),
            (
                json!({ "phase": "Failed", "reason": "Evicted", "message": "The node was low on memory. " }),
                Some("Evicted: The node was low on memory"),
            ),
            (json!({ "containerStatuses": [runs()] }), None),
            (
                json!({ "conditions": [{ "type": "PodScheduled", "status": "False" }] }),
                Some("not scheduled"),
            ),
        ] {
            assert_eq!(trouble(status).as_deref(), expected);
        }
    }

    #[test]
    fn a_server_that_does_not_take_its_flags_has_refused() {
        let value =
            "{\"msg\":\"Running: \"}\n{\"msg\":\"failed to verify flags\",\"error\":\"x is 0\"}\n";
        for (exit_code, words, message) in [
            (2, "flag not defined: -x\n", "flag not defined: -x"),
            (1, value, "failed to verify flags: x is 0"),
            (2, "", "exit code 2"),
        ] {
            let expected = Termination {
                reason: INVALID_FLAGS.into(),
                message: message.into(),
                exit_code,
            };
            assert_eq!(crashed(exit_code, words).refused, Some(expected));
        }
        let own = json!({ "reason": "DataLost", "message": "gone", "exitCode": 64 }).to_string();
        assert_eq!(crashed(64, &own).refused.unwrap().reason, "DataLost");
        let damaged = json!({ "reason": "DataDamaged", "message": "bad", "exitCode": 68 });
        assert!(crashed(68, &damaged.to_string()).refused.is_some());
        // A termination message that does not match the exit code is ignored.
        assert_eq!(crashed(65, &own).refused, None);
    }
}
