//! The state of pods, and why they do not run.

use contract::{
    Termination,
    backup::{TaskFailure, UNDO_HAD_CONFLICTS},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodSpec};
use serde_json::{Value, json};

use crate::{
    desired::{compare::hash, template::TemplateId},
    message::normalize_message,
    metadata::{ObjectVersion, annotation, is_serving},
    names,
    observed::backups::TaskError,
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
const OOM_KILLED: &str = "OOMKilled";
/// Describes [`ObservedPod::out_of_memory`].
pub const OUT_OF_MEMORY_ADVICE: &str =
    "out of memory (OOMKilled); raise the memory limit in spec.pod.resources";
/// Exit code of a server that cannot parse its flags, as in etcd.
const USAGE_EXIT_CODE: u8 = 2;
/// What a server logs before it exits because of an invalid flag value, as in etcd. The log must be checked, because
/// many other failures also exit with 1.
const INVALID_FLAG_LOG_PREFIX: &str = "failed to verify flags";
/// Reason in [`ObservedPod::start_refusal`]: the server rejects its flags.
pub const INVALID_FLAGS: &str = "InvalidFlags";
/// Reason in [`ObservedPod::start_refusal`]: the volume is empty but should have data.
pub const DATA_LOST: &str = "DataLost";
/// Reason in [`ObservedPod::start_refusal`]: the data on the volume are corrupt.
pub const DATA_DAMAGED: &str = "DataDamaged";
/// Reason in [`ObservedPod::start_refusal`]: the volume belongs to another member.
pub const FOREIGN_DATA: &str = "ForeignData";
/// Reason in [`ObservedPod::start_refusal`]: the volume returns I/O errors.
pub const DISK_FAILED: &str = "DiskFailed";
/// After this many restarts, a server's report of damaged data is believed even while its pod is ready.
const MIN_RESTARTS_FOR_DAMAGE: i32 = 3;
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
    pub readiness_changed_at: Option<Timestamp>,
    /// Whether its node is unreachable, and last reported the server's container as ready.
    pub was_ready_before_node_loss: bool,
    /// A hash of what it needs of a node, other than the absence of other members.
    pub needs: String,
    /// Whether it has a required anti-affinity.
    pub has_required_anti_affinity: bool,
    /// Identifies its template.
    pub template: TemplateId,
    /// When its template was written; `None` if that template has held-back settings.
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
    pub start_refusal: Option<Termination>,
    /// Why it does not run, according to Kubernetes.
    pub problem: Option<String>,
    /// How its server last terminated, while the restarted server is not ready yet.
    pub last_termination: Option<String>,
    /// Whether its server was killed for exceeding its memory limit, and has not been ready since.
    pub out_of_memory: bool,
    /// Since when it has not been ready to start containers: its volumes or its network are not set up.
    pub sandbox_not_ready_since: Option<Timestamp>,
}

/// Parses a pod.
pub fn parse_pod(pod: &Pod) -> ObservedPod {
    let status = pod.status.clone().unwrap_or_default();
    let conditions = status.conditions.as_deref().unwrap_or_default();
    let find_condition = |name| conditions.iter().find(|condition| condition.type_ == name);
    let readiness = find_condition("Ready");
    let container = find_server_status(status.container_statuses.as_deref().unwrap_or_default());
    let state = container.and_then(|container| container.state.as_ref());
    // The current termination, or the previous one if the container has restarted or is waiting to restart.
    let termination = state
        .and_then(|state| state.terminated.clone())
        .or_else(|| {
            let last = container.and_then(|container| container.last_state.as_ref());
            last.and_then(|last| last.terminated.clone())
        });
    let restarts = container.map_or(0, |container| container.restart_count);
    let running = state.is_some_and(|state| state.running.is_some());
    let refusal = termination.as_ref().and_then(parse_refusal);

    let ready = readiness.is_some_and(|condition| condition.status == "True");
    // An unscheduled pod has no condition `Ready`.
    let readiness_changed_at = readiness
        .or_else(|| find_condition("PodScheduled"))
        .and_then(|condition| condition.last_transition_time.as_ref());
    let started_at = state.and_then(|state| Some(state.running.as_ref()?.started_at.as_ref()?.0));
    // Report the termination only if the server started after the pod became not ready. Otherwise the pod has been
    // ready at some time after the termination, which is then irrelevant.
    let has_restarted = running && !ready && started_at >= readiness_changed_at.map(|time| time.0);
    let last_termination = termination
        .as_ref()
        .filter(|_| has_restarted)
        .map(describe_termination);
    let sandbox_failure =
        find_condition(SANDBOX_READY).filter(|condition| condition.status == "False" && !running);
    let sandbox_failed_at =
        sandbox_failure.and_then(|condition| condition.last_transition_time.as_ref());

    ObservedPod {
        preconditions: ObjectVersion::of(&pod.metadata),
        node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        ip: status.pod_ip.clone(),
        created: pod.metadata.creation_timestamp.as_ref().map(|time| time.0),
        running,
        ready,
        readiness_changed_at: readiness_changed_at.map(|time| time.0),
        // For an unreachable node, Kubernetes resets the pod's readiness but keeps all that it follows from.
        was_ready_before_node_loss: !ready
            && container.is_some_and(|container| container.ready)
            && unready_part(pod).is_none(),
        needs: pod.spec.as_ref().map(hash_needs).unwrap_or_default(),
        has_required_anti_affinity: pod.spec.iter().any(|spec| {
            let terms = spec
                .affinity
                .as_ref()
                .and_then(|affinity| affinity.pod_anti_affinity.as_ref());
            terms.is_some_and(|terms| {
                terms
                    .required_during_scheduling_ignored_during_execution
                    .iter()
                    .flatten()
                    .next()
                    .is_some()
            })
        }),
        template: TemplateId::read(pod.metadata.annotations.as_ref()),
        template_updated_at: annotation(&pod.metadata, names::TEMPLATE_SINCE)
            .and_then(|since| since.parse().ok()),
        deleting: pod.metadata.deletion_timestamp.is_some(),
        deletion_deadline: pod.metadata.deletion_timestamp.as_ref().map(|end| end.0),
        record: annotation(&pod.metadata, names::RECORD),
        serving: is_serving(Some(&pod.metadata)),
        // A ready pod shows that the cause of the refusal was fixed. Damaged data is the exception: the server can
        // become ready, but exits again whenever it reads the damaged part.
        start_refusal: refusal.filter(|refusal| {
            let is_repeatedly_damaged =
                refusal.reason == DATA_DAMAGED && restarts >= MIN_RESTARTS_FOR_DAMAGE;
            !ready || is_repeatedly_damaged
        }),
        problem: describe_problem(pod),
        last_termination,
        out_of_memory: (has_restarted || !running)
            && termination.as_ref().is_some_and(is_out_of_memory),
        sandbox_not_ready_since: sandbox_failed_at.map(|time| time.0),
    }
}

/// Whether the kubelet has failed to pull the image of the server's container.
pub fn lacks_server_image(pod: &Pod) -> bool {
    let reason = pod.status.as_ref().and_then(|status| {
        let server = find_server_status(status.container_statuses.as_deref()?)?;
        server.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
    });
    matches!(
        reason,
        Some("ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName")
    )
}

fn hash_needs(spec: &PodSpec) -> String {
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let resources: Vec<_> = containers.map(|container| &container.resources).collect();
    let affinity = spec
        .affinity
        .as_ref()
        .map(|affinity| (&affinity.node_affinity, &affinity.pod_affinity));
    let affinity = affinity.unwrap_or((&None, &None));
    hash(&json!([
        resources,
        spec.node_selector,
        spec.tolerations,
        affinity
    ]))
}

/// The container or readiness gate that keeps a pod from being ready.
fn unready_part(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let mut containers = status
        .container_statuses
        .iter()
        .chain(&status.init_container_statuses)
        .flatten();
    if let Some(container) =
        containers.find(|container| !container.ready && !has_completed(container))
    {
        return Some(format!("container {}", container.name));
    }
    let is_open = |name: &str| {
        let mut conditions = status.conditions.iter().flatten();
        conditions.any(|condition| condition.type_ == name && condition.status == "True")
    };
    let mut gates = pod.spec.as_ref()?.readiness_gates.iter().flatten();
    let gate = gates.find(|gate| !is_open(&gate.condition_type))?;
    Some(format!("the readiness gate {}", gate.condition_type))
}

/// The result or the error of a task's pod; `None` until it has terminated.
pub fn parse_task_result(pod: &Pod) -> Option<Result<String, TaskError>> {
    let status = pod.status.as_ref()?;
    let container = find_server_status(status.container_statuses.as_deref().unwrap_or_default());
    let termination = container.and_then(|container| container.state.as_ref()?.terminated.as_ref());
    let exit_code = termination.map(|termination| termination.exit_code);
    let output = termination.and_then(|termination| termination.message.as_deref());
    let failure = exit_code.and_then(TaskFailure::of);

    let problem = match (exit_code, output) {
        (Some(0), result) => return Some(Ok(result.unwrap_or_default().to_owned())),
        (Some(code), Some(result)) if code == i32::from(UNDO_HAD_CONFLICTS) => {
            return Some(Ok(result.to_owned()));
        }
        // Any other exit code is a problem of the pod, and not of the command.
        (Some(code), Some(error)) if code == 1 || failure.is_some() => normalize_message(error),
        (None, _) if status.phase.as_deref() != Some("Failed") => return None,
        _ => describe_problem(pod).unwrap_or_else(|| "its pod failed".to_owned()),
    };
    let message = describe_backup_problem(&problem);
    Some(Err(TaskError { failure, message }))
}

/// Rewords a problem for a backup or restore pod, whose resources come from `spec.backup`.
pub(crate) fn describe_backup_problem(problem: &str) -> String {
    problem.replace("spec.pod.resources", "spec.backup.resources")
}

/// Why a server refused to start, if its termination shows that a restart will not help.
fn parse_refusal(termination: &ContainerStateTerminated) -> Option<Termination> {
    let output = termination.message.as_deref().unwrap_or_default();
    let exit_code = u8::try_from(termination.exit_code).ok()?;
    let flag_error = match exit_code {
        USAGE_EXIT_CODE => Some(log_tail(output)),
        _ => {
            let last_line = output.lines().next_back().map(format_log_line);
            last_line.filter(|last_line| last_line.starts_with(INVALID_FLAG_LOG_PREFIX))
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
    // For other refusals the server writes a JSON termination message, which must agree with the exit code.
    let termination: Option<Termination> = serde_json::from_str(output).ok();
    let termination = termination.filter(|termination| termination.exit_code == exit_code)?;
    let message = normalize_message(&termination.message);
    Some(Termination {
        message,
        ..termination
    })
}

/// The status of the server's container, or of the first container if none has that name.
fn find_server_status(containers: &[ContainerStatus]) -> Option<&ContainerStatus> {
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

    // A pod can fail as a whole, without container statuses, for example after a node-pressure eviction.
    if let (Some("Failed"), Some(reason)) = (status.phase.as_deref(), &status.reason) {
        return Some(append_message(reason, status.message.as_deref()));
    }

    let containers = status.container_statuses.as_deref().unwrap_or_default();
    let server = find_server_status(containers);
    if let Some(stopped) = server.and_then(describe_not_running) {
        return Some(stopped);
    }
    let init_containers = status.init_container_statuses.iter().flatten();
    let others = containers.iter().filter(|other| Some(*other) != server);
    let mut others = init_containers
        .chain(others)
        .filter(|other| !has_completed(other));
    let stopped = others.find_map(|other| {
        Some(format!(
            "container {}: {}",
            other.name,
            describe_not_running(other)?
        ))
    });
    stopped.or_else(|| {
        server.filter(|server| server.ready)?;
        Some(format!("{} is not ready", unready_part(pod)?))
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
fn has_completed(container: &ContainerStatus) -> bool {
    let state = container.state.as_ref();
    let termination = state.and_then(|state| state.terminated.as_ref());
    termination.is_some_and(|termination| termination.exit_code == 0)
}

/// Why a container does not run; `None` if it runs or is starting.
fn describe_not_running(container: &ContainerStatus) -> Option<String> {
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

fn is_out_of_memory(termination: &ContainerStateTerminated) -> bool {
    termination.reason.as_deref() == Some(OOM_KILLED)
}

/// Describes a container's termination: the exit code, its meaning, and the last log lines.
fn describe_termination(termination: &ContainerStateTerminated) -> String {
    let code = termination.exit_code;
    if is_out_of_memory(termination) {
        return format!("exit code {code}: {OUT_OF_MEMORY_ADVICE}");
    }
    let mut signals = SIGNALS.iter();
    let signal = signals
        .find(|(exit_code, _)| *exit_code == code)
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
    let last_lines = &lines[lines.len().saturating_sub(MAX_LOG_LINES)..];
    let text: String = last_lines.join("; ").chars().take(MAX_LOG_CHARS).collect();
    normalize_message(&text)
}

/// Reduces a JSON log line to its message and error. Other lines are returned unchanged.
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

    use super::*;

    /// A pod in CrashLoopBackOff whose server last exited with this code and termination message.
    fn crashed_pod(exit_code: u8, output: &str) -> ObservedPod {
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
    fn last_log_lines_are_reported_without_timestamps() {
        let log = "{\"ts\":\"12:00\",\"msg\":\"opening\"}\n\n\
                   {\"ts\":\"12:01\",\"msg\":\"no disk\",\"error\":\"I/O error\"}\n";
        let pod = crashed_pod(1, log);
        assert_eq!(
            pod.problem.unwrap(),
            "CrashLoopBackOff: its container keeps exiting, last with exit code 1: opening; \
             no disk: I/O error"
        );
        assert_eq!(pod.start_refusal, None);
        // A long log is shortened, also if it has multi-byte characters.
        assert!(log_tail(&"ä\n".repeat(9000)).chars().count() <= MAX_LOG_CHARS);
        assert!(log_tail("no disk.\nit ends.\n") == "no disk; it ends");
    }

    /// A pod with a running sidecar that is listed before the server.
    fn pod_with_sidecar(server_state: &Value) -> ObservedPod {
        let status = |name: &str, state: &Value| {
            let ready = state["running"].is_object();
            let mut status = json!({ "name": name, "image": "", "imageID": "", "ready": ready, "restartCount": 1 });
            status["state"] = state.clone();
            status
        };
        let sidecar = status("agent", &json!({ "running": {} }));
        let pod = json!({
            "metadata": { "name": "db-0-0" },
            "status": { "containerStatuses": [sidecar, status(SERVER, server_state)] },
        });
        parse_pod(&serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn server_termination_is_reported_despite_sidecar() {
        // (termination of the server's container, expected problem)
        for (termination, expected) in [
            (
                json!({ "exitCode": 137, "reason": OOM_KILLED }),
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
            let pod = pod_with_sidecar(&json!({ "terminated": termination }));
            assert_eq!(pod.problem.as_deref(), Some(expected));
            assert_eq!(pod.out_of_memory, termination["reason"] == OOM_KILLED);
            assert!(!pod.running && pod.last_termination.is_none());
        }

        // The server's own termination message is also found although the sidecar is listed first.
        let data_lost = json!({ "reason": "DataLost", "message": "no data.", "exitCode": 64 });
        let termination = json!({ "exitCode": 64, "message": data_lost.to_string() });
        let refused = pod_with_sidecar(&json!({ "terminated": termination }))
            .start_refusal
            .unwrap();
        assert_eq!(
            (refused.reason.as_str(), refused.message.as_str()),
            (DATA_LOST, "no data")
        );
        assert!(pod_with_sidecar(&json!({ "running": {} })).running);
    }

    #[test]
    fn last_termination_is_reported_until_ready() {
        let last_termination = |ready: &str, since: &str| {
            let termination = json!({ "exitCode": 137, "reason": OOM_KILLED });
            let pod = json!({
                "metadata": { "name": "db-0-0" },
                "status": {
                    "conditions": [{ "type": "Ready", "status": ready, "lastTransitionTime": since }],
                    "containerStatuses": [{
                        "name": SERVER, "image": "", "imageID": "", "ready": false, "restartCount": 1,
                        "state": { "running": { "startedAt": "2026-01-01T12:00:05Z" } },
                        "lastState": { "terminated": termination },
                    }],
                },
            });
            let pod = parse_pod(&serde_json::from_value(pod).unwrap());
            assert_eq!(pod.out_of_memory, pod.last_termination.is_some());
            pod.last_termination
        };
        // The server restarted at 12:00:05. The arguments are the status of `Ready` and the time of its transition.
        let message = last_termination("False", "2026-01-01T12:00:00Z").unwrap();
        assert!(message.contains("out of memory"), "{message}");
        assert_eq!(last_termination("True", "2026-01-01T12:00:09Z"), None);
        // The pod became unready two days after the restart, so that termination is not the cause.
        assert_eq!(last_termination("False", "2026-01-03T00:00:00Z"), None);
    }

    #[test]
    fn sidecar_and_scheduling_problems_are_reported() {
        let problem_of = |status: Value| {
            let pod = json!({ "metadata": { "name": "db-0-0" }, "status": status });
            parse_pod(&serde_json::from_value(pod).unwrap()).problem
        };
        let container = |name: &str, state: Value| {
            json!({
                "name": name, "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state,
            })
        };
        let running_server = || container(SERVER, json!({ "running": {} }));
        let pull_failed =
            json!({ "waiting": { "reason": "ImagePullBackOff", "message": "no such image." } });
        let initializing = json!({ "waiting": { "reason": "PodInitializing" } });
        let failed = json!({ "terminated": { "exitCode": 1 } });
        let completed = json!({ "terminated": { "exitCode": 0 } });

        // (status of the pod, expected problem)
        for (status, expected) in [
            (
                json!({ "containerStatuses": [container("agent", pull_failed), running_server()] }),
                Some("container agent: ImagePullBackOff: no such image"),
            ),
            (
                json!({
                    "initContainerStatuses": [container("first", completed), container("second", failed)],
                    "containerStatuses": [container(SERVER, initializing)],
                }),
                Some("container second: ended with exit code 1"),
            ),
            (
                json!({ "phase": "Failed", "reason": "Evicted", "message": "The node was low on memory. " }),
                Some("Evicted: The node was low on memory"),
            ),
            (json!({ "containerStatuses": [running_server()] }), None),
            (
                json!({ "conditions": [{ "type": "PodScheduled", "status": "False" }] }),
                Some("not scheduled"),
            ),
        ] {
            assert_eq!(problem_of(status).as_deref(), expected);
        }
    }

    #[test]
    fn invalid_flags_are_parsed_as_refusal() {
        let invalid_value_log =
            "{\"msg\":\"Running: \"}\n{\"msg\":\"failed to verify flags\",\"error\":\"x is 0\"}\n";
        // (exit code, end of the log, expected message). An unknown flag exits with 2, an invalid value with 1.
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
            assert_eq!(crashed_pod(exit_code, output).start_refusal, Some(expected));
        }
        // Other refusals come as JSON, each with its own exit code.
        let data_lost =
            json!({ "reason": "DataLost", "message": "gone", "exitCode": 64 }).to_string();
        assert_eq!(
            crashed_pod(64, &data_lost).start_refusal.unwrap().reason,
            "DataLost"
        );
        let damaged = json!({ "reason": "DataDamaged", "message": "bad", "exitCode": 68 });
        assert!(
            crashed_pod(68, &damaged.to_string())
                .start_refusal
                .is_some()
        );
        // A termination message that does not match the exit code is ignored.
        assert_eq!(crashed_pod(65, &data_lost).start_refusal, None);
    }
}
