//! The state of pods, and why they do not run.

use contract::Termination;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};
use serde_json::Value;

use crate::{
    desired::TemplateId,
    message::normalize_message,
    metadata::{ObjectVersion, annotation, is_serving},
    names,
};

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
const USAGE_EXIT_CODE: u8 = 2;
/// What a server logs before it exits because of an invalid flag value, as in etcd. Many other failures have the same
/// exit code.
const FLAGS_REFUSED: &str = "failed to verify flags";
/// Reason in [`ObservedPod::refused`]: the server rejects its flags.
pub const INVALID_FLAGS: &str = "InvalidFlags";
/// Reason in [`ObservedPod::refused`]: the volume is empty but should have data.
pub const DATA_LOST: &str = "DataLost";
/// Reason in [`ObservedPod::refused`]: the data on the volume are corrupt.
pub const DATA_DAMAGED: &str = "DataDamaged";
/// Reason in [`ObservedPod::refused`]: the volume belongs to another member.
pub const FOREIGN_DATA: &str = "ForeignData";
/// Reason in [`ObservedPod::refused`]: the volume returns I/O errors.
pub const DISK_FAILED: &str = "DiskFailed";
/// Number of restarts after which a member with damaged data counts as damaged even while it is ready.
const DAMAGED_RESTARTS: i32 = 3;
/// Condition of a pod whose volumes are mounted and whose network is set up.
const SANDBOX_READY: &str = "PodReadyToStartContainers";
/// Maximum number of lines that are reported from the end of a container's log.
const MAX_LOG_LINES: usize = 3;
/// Maximum number of characters that are reported of those lines.
const MAX_LOG_CHARS: usize = 300;

/// A pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedPod {
    /// UID and resourceVersion, for preconditions.
    pub preconditions: ObjectVersion,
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
    pub was_ready_before_node_loss: bool,
    /// Identifies its template.
    pub template: TemplateId,
    /// When its template was written; `None` if an older operator wrote it.
    pub template_updated_at: Option<Timestamp>,
    /// Whether it is being deleted.
    pub deleting: bool,
    /// Its deletion timestamp: the end of its grace period.
    pub deletion_deadline: Option<Timestamp>,
    /// The bootstrap record in its annotation.
    pub record: Option<String>,
    /// Whether it has the label that the client Service selects.
    pub serving: bool,
    /// Why its server last refused to start.
    pub refused: Option<Termination>,
    /// Why it does not run, according to Kubernetes.
    pub problem: Option<String>,
    /// How its server last terminated, while the restarted server is not ready yet.
    pub last_termination: Option<String>,
    /// Since when it has not been ready to start containers: its volumes or its network are not set up.
    pub sandbox_not_ready_since: Option<Timestamp>,
}

impl ObservedPod {
    /// The first operator version stored the hash only on the StatefulSet, and never changed the template.
    pub fn inherit_spec_hash(&mut self, set_template: &TemplateId) {
        if self.template.is_from_first_operator() && set_template.is_from_first_operator() {
            self.template.spec_hash.clone_from(&set_template.spec_hash);
        }
    }
}

/// Parses a pod.
pub fn parse_pod(pod: &Pod) -> ObservedPod {
    let status = pod.status.clone().unwrap_or_default();
    let conditions = status.conditions.as_deref().unwrap_or_default();
    let condition = |name| conditions.iter().find(|found| found.type_ == name);
    let readiness = condition("Ready");
    let container = server(status.container_statuses.as_deref().unwrap_or_default());
    let state = container.and_then(|container| container.state.as_ref());
    let termination = state
        .and_then(|state| state.terminated.clone())
        .or_else(|| {
            let last = container.and_then(|container| container.last_state.as_ref());
            last.and_then(|last| last.terminated.clone())
        });
    let restarts = container.map_or(0, |container| container.restart_count);
    let running = state.is_some_and(|state| state.running.is_some());
    let refused = termination.as_ref().and_then(parse_refusal);

    let ready = readiness.is_some_and(|condition| condition.status == "True");
    // An unscheduled pod has no condition `Ready`.
    let since = readiness
        .or_else(|| condition("PodScheduled"))
        .and_then(|condition| condition.last_transition_time.as_ref());
    let started = state.and_then(|state| Some(state.running.as_ref()?.started_at.as_ref()?.0));
    // A termination before the pod was last ready is irrelevant.
    let has_restarted = running && !ready && started >= since.map(|time| time.0);
    let last_termination = termination
        .as_ref()
        .filter(|_| has_restarted)
        .map(describe_termination);
    let sandbox_failure =
        condition(SANDBOX_READY).filter(|found| found.status == "False" && !running);
    let sandbox_failed_at = sandbox_failure.and_then(|found| found.last_transition_time.as_ref());

    ObservedPod {
        preconditions: ObjectVersion::of(&pod.metadata),
        node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        ip: status.pod_ip.clone(),
        created: pod.metadata.creation_timestamp.as_ref().map(|time| time.0),
        running,
        ready,
        since: since.map(|time| time.0),
        // For an unreachable node, Kubernetes resets the pod's readiness but keeps the container status.
        was_ready_before_node_loss: !ready && container.is_some_and(|container| container.ready),
        template: TemplateId::read(pod.metadata.annotations.as_ref()),
        template_updated_at: annotation(&pod.metadata, names::TEMPLATE_SINCE)
            .and_then(|since| since.parse().ok()),
        deleting: pod.metadata.deletion_timestamp.is_some(),
        deletion_deadline: pod.metadata.deletion_timestamp.as_ref().map(|end| end.0),
        record: annotation(&pod.metadata, names::RECORD),
        serving: is_serving(Some(&pod.metadata)),
        // The cause of a refusal may have been fixed, so it is dropped once the pod is ready. Damage remains, and
        // terminates the server whenever it is read.
        refused: refused.filter(|refused| {
            let damaged = refused.reason == DATA_DAMAGED && restarts >= DAMAGED_RESTARTS;
            !ready || damaged
        }),
        problem: describe_problem(pod),
        last_termination,
        sandbox_not_ready_since: sandbox_failed_at.map(|time| time.0),
    }
}

/// The result or the error of a task's pod; `None` until it has terminated.
pub fn parse_task_result(pod: &Pod) -> Option<Result<String, String>> {
    let status = pod.status.as_ref()?;
    let container = server(status.container_statuses.as_deref().unwrap_or_default());
    let termination = container.and_then(|container| container.state.as_ref()?.terminated.as_ref());
    match termination.map(|termination| (termination.exit_code, termination.message.as_deref())) {
        Some((0, result)) => Some(Ok(result.unwrap_or_default().to_owned())),
        Some((1, Some(error))) => Some(Err(describe_backup_problem(&normalize_message(error)))),
        None if status.phase.as_deref() != Some("Failed") => None,
        _ => Some(Err(describe_backup_problem(
            &describe_problem(pod).unwrap_or_else(|| "its pod failed".to_owned()),
        ))),
    }
}

/// Adapts a pod's problem to a backup or restore pod, whose resources and flags come from other fields of the spec.
pub(crate) fn describe_backup_problem(problem: &str) -> String {
    // After an unknown flag the server prints its help, and only the end of the log is known.
    let ends_with_help = ["--user string", "--write-out string"]
        .iter()
        .any(|line| problem.contains(line));
    if ends_with_help || problem.contains("unknown flag") {
        return "the server refuses a flag, most often because it is too old for formerEncryptionKeySecretRefs or \
                allowUnencrypted. Set a newer spec.version or spec.image, or remove the field"
            .to_owned();
    }
    problem.replace("spec.pod.resources", "spec.backup.resources")
}

/// Why a server refused to start, if its termination shows that a restart will not help.
fn parse_refusal(termination: &ContainerStateTerminated) -> Option<Termination> {
    let output = termination.message.as_deref().unwrap_or_default();
    let exit_code = u8::try_from(termination.exit_code).ok()?;
    let flag_error = match exit_code {
        USAGE_EXIT_CODE => Some(log_tail(output)),
        _ => {
            let last = output.lines().next_back().map(format_log_line);
            last.filter(|last| last.starts_with(FLAGS_REFUSED))
        }
    };
    if let Some(text) = flag_error {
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
    let termination: Option<Termination> = serde_json::from_str(output).ok();
    let termination = termination.filter(|termination| termination.exit_code == exit_code)?;
    let message = normalize_message(&termination.message);
    Some(Termination {
        message,
        ..termination
    })
}

/// The status of the server's container.
fn server(containers: &[ContainerStatus]) -> Option<&ContainerStatus> {
    let server_status = containers.iter().find(|container| container.name == SERVER);
    server_status.or(containers.first())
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
    let init_containers = status.init_container_statuses.iter().flatten();
    let others = containers.iter().filter(|other| Some(*other) != server);
    let mut others = init_containers
        .chain(others)
        .filter(|other| !is_done(other));
    others.find_map(|other| {
        Some(format!(
            "container {}: {}",
            other.name,
            describe_stopped(other)?
        ))
    })
}

/// Appends Kubernetes' message, if there is one, to the description of a problem.
fn append_message(description: &str, message: Option<&str>) -> String {
    match normalize_message(message.unwrap_or_default()) {
        message if message.is_empty() => description.to_owned(),
        message => format!("{description}: {message}"),
    }
}

/// Whether a container has completed successfully.
fn is_done(container: &ContainerStatus) -> bool {
    let state = container.state.as_ref();
    let termination = state.and_then(|state| state.terminated.as_ref());
    termination.is_some_and(|termination| termination.exit_code == 0)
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
    let termination = last
        .and_then(|last| last.terminated.as_ref())
        .map(|termination| format!(", last with {}", describe_termination(termination)))
        .unwrap_or_default();
    Some(append_message(reason, message) + &termination)
}

/// Describes a container's termination: the exit code, its meaning, and the last log lines.
fn describe_termination(termination: &ContainerStateTerminated) -> String {
    let code = termination.exit_code;
    if termination.reason.as_deref() == Some(OUT_OF_MEMORY) {
        return format!(
            "exit code {code}: out of memory ({OUT_OF_MEMORY}); raise the memory limit in spec.pod.resources"
        );
    }
    let mut signals = SIGNALS.iter();
    let signal = signals
        .find(|(signal_code, _)| *signal_code == code)
        .map_or_else(String::new, |(_, name)| format!(" ({name})"));
    let output = log_tail(termination.message.as_deref().unwrap_or_default());
    let separator = if output.is_empty() { "" } else { ": " };
    format!("exit code {code}{signal}{separator}{output}")
}

/// Joins a container's last log lines. Only the message and error of a JSON line are kept, because timestamps would
/// differ at each termination.
fn log_tail(log: &str) -> String {
    let lines: Vec<String> = log
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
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

    use super::{
        super::member::{ObservedStatefulSet, parse_stateful_set},
        *,
    };

    fn crashed(exit_code: u8, output: &str) -> ObservedPod {
        let pod = json!({
            "metadata": { "name": "db-0-0" },
            "status": { "containerStatuses": [{
                "name": "cairn", "image": "", "imageID": "", "ready": false, "restartCount": 3,
                "state": { "waiting": { "reason": "CrashLoopBackOff", "message": "back-off 20s" } },
                "lastState": { "terminated": { "exitCode": exit_code, "message": output } },
            }] },
        });
        parse_pod(&serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn old_pods_inherit_stateful_set_hash() {
        let set = |template| {
            let set = json!({
                "metadata": { "annotations": { names::SPEC_HASH: "old" } },
                "spec": {
                    "selector": {}, "serviceName": "db",
                    "template": { "metadata": { "annotations": template } },
                },
            });
            parse_stateful_set(&serde_json::from_value(set).unwrap())
        };
        let hash_of_pod = |set: &ObservedStatefulSet| {
            let mut pod = crashed(0, "");
            pod.inherit_spec_hash(&set.template);
            pod.template.spec_hash
        };
        let first = set(json!({}));
        assert_eq!(first.template.spec_hash, "old");
        assert_eq!(hash_of_pod(&first), "old");
        // The template has changed since the pod was created.
        let changed = set(json!({ names::SPEC_HASH: "new", names::TEMPLATE_HASH: "all" }));
        assert_eq!(changed.template.spec_hash, "new");
        assert_eq!(hash_of_pod(&changed), "");
    }

    #[test]
    fn last_log_lines_are_reported_without_timestamps() {
        let log = "{\"ts\":\"12:00\",\"msg\":\"opening\"}\n\n\
                   {\"ts\":\"12:01\",\"msg\":\"no disk\",\"error\":\"I/O error\"}\n";
        let pod = crashed(1, log);
        assert_eq!(
            pod.problem.unwrap(),
            "CrashLoopBackOff: its container keeps exiting, last with exit code 1: opening; \
             no disk: I/O error"
        );
        assert_eq!(pod.refused, None);
        assert!(log_tail(&"ä\n".repeat(9000)).chars().count() <= MAX_LOG_CHARS);
        assert!(log_tail("no disk.\nit ends.\n") == "no disk; it ends");
    }

    /// A pod with a running sidecar that is listed before the server.
    fn with_sidecar(server: &Value) -> ObservedPod {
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
        parse_pod(&serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn server_termination_is_reported_despite_sidecar() {
        let data_lost = json!({ "reason": "DataLost", "message": "no data.", "exitCode": 64 });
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
            let pod = with_sidecar(&json!({ "terminated": ended }));
            assert_eq!(pod.problem.as_deref(), Some(expected));
            assert!(!pod.running && pod.last_termination.is_none());
        }

        let refused = json!({ "exitCode": 64, "message": data_lost.to_string() });
        let refused = with_sidecar(&json!({ "terminated": refused }))
            .refused
            .unwrap();
        assert_eq!(
            (refused.reason.as_str(), refused.message.as_str()),
            (DATA_LOST, "no data")
        );
        assert!(with_sidecar(&json!({ "running": {} })).running);
    }

    #[test]
    fn last_termination_is_reported_until_ready() {
        let last_termination = |ready: &str, since: &str| {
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
            parse_pod(&serde_json::from_value(pod).unwrap()).last_termination
        };
        let message = last_termination("False", "2026-01-01T12:00:00Z").unwrap();
        assert!(message.contains("out of memory"), "{message}");
        assert_eq!(last_termination("True", "2026-01-01T12:00:09Z"), None);
        // The pod has been ready since that termination.
        assert_eq!(last_termination("False", "2026-01-03T00:00:00Z"), None);
    }

    #[test]
    fn sidecar_and_scheduling_problems_are_reported() {
        let problem = |status: Value| {
            let pod = json!({ "metadata": { "name": "db-0-0" }, "status": status });
            parse_pod(&serde_json::from_value(pod).unwrap()).problem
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
            assert_eq!(problem(status).as_deref(), expected);
        }
    }

    #[test]
    fn invalid_flags_are_parsed_as_refusal() {
        let invalid_value_log =
            "{\"msg\":\"Running: \"}\n{\"msg\":\"failed to verify flags\",\"error\":\"x is 0\"}\n";
        for (exit_code, output, message) in [
            (2, "flag not defined: -x\n", "flag not defined: -x"),
            (1, invalid_value_log, "failed to verify flags: x is 0"),
            (2, "", "exit code 2"),
        ] {
            let expected = Termination {
                reason: INVALID_FLAGS.into(),
                message: message.into(),
                exit_code,
            };
            assert_eq!(crashed(exit_code, output).refused, Some(expected));
        }
        let data_lost =
            json!({ "reason": "DataLost", "message": "gone", "exitCode": 64 }).to_string();
        assert_eq!(crashed(64, &data_lost).refused.unwrap().reason, "DataLost");
        let damaged = json!({ "reason": "DataDamaged", "message": "bad", "exitCode": 68 });
        assert!(crashed(68, &damaged.to_string()).refused.is_some());
        // A termination message that does not match the exit code is ignored.
        assert_eq!(crashed(65, &data_lost).refused, None);
    }
}
