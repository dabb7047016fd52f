//! `make demo`. It starts three members on loopback, and then a Kubernetes of three nodes. There it installs the
//! operator with helm, creates a cluster, uses it with etcdctl, and shows a failover under writes. Each step checks its
//! result.
//!
//! Start reading at `run`. `show` prints the steps, and `writer` defines the pods that run etcdctl.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod local;
mod show;
mod writer;

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, BufRead, BufReader},
    path::PathBuf,
    process::{Command, ExitCode, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use e2e::k8s::{self, Image, Kubernetes};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{show::Step, writer::Writes};

/// The number of Kubernetes nodes, and of members in the cluster.
const CLUSTER_SIZE: usize = 3;
/// The cluster's namespace. Each run recreates it.
const NAMESPACE: &str = "demo";
/// The name of the `EtcdCluster`.
const CLUSTER: &str = "my-etcd";
/// The operator's namespace. It is kept between runs.
const OPERATOR_NAMESPACE: &str = "cairn-system";
/// The name of the operator's helm release.
const RELEASE: &str = "cairn-operator";
/// The registry in the names of our images.
const REGISTRY: &str = "cairn.test";

/// Timeout for all nodes of an already running Kubernetes to be ready.
const NODES_READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the cluster to become Ready, after its creation or the loss of a member's pod.
const CLUSTER_READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a pod to become ready, and for the writer to make progress.
const POD_READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for all members to reach the same data.
const EQUAL_HASHES_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two reads of the status.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The number of acknowledged writes to wait for before the leader's pod is deleted, and again after it is back.
const WRITES_PER_PHASE: usize = 100;

fn main() -> ExitCode {
    match run() {
        Ok(summary) => {
            println!("demo passed: {summary}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("\ndemo failed: {error:#}");
            eprintln!(
                "Kubernetes keeps running, so that you can inspect it; `make demo-down` removes all of it."
            );
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<String> {
    let began = Instant::now();
    // These members are the demo's first step. They run until the end of this function.
    let _members = local::start_members()?;
    let demo = Demo {
        kubernetes: attach_or_start_kubernetes()?,
    };
    demo.load_images()?;
    demo.install_operator()?;
    demo.create_cluster()?;
    demo.put_and_get()?;
    let summary = demo.delete_leader_under_writes()?;
    demo.print_next_steps();
    let seconds = began.elapsed().as_secs();
    Ok(format!("{summary}; {seconds} s in all"))
}

/// The Kubernetes that runs already, or a new one.
fn attach_or_start_kubernetes() -> Result<Kubernetes> {
    let step = Step::begin("Kubernetes: three nodes, with a Cairn server as their store");
    if let Ok(running) = Kubernetes::attach() {
        let node_count = running.node_count()?;
        ensure!(
            node_count == CLUSTER_SIZE,
            "a Kubernetes with {node_count} node(s) is running, the demo wants {CLUSTER_SIZE}: \
             `make k8s-down` ends it"
        );

        let check_all_ready = || {
            let readiness = (1..=node_count)
                .map(|number| running.is_node_ready(number))
                .collect::<Result<Vec<bool>>>()?;
            let are_all_ready = readiness.iter().all(|&is_ready| is_ready);
            Ok(are_all_ready.then_some(()))
        };
        running
            .wait_for(
                "all nodes to be ready",
                NODES_READY_TIMEOUT,
                check_all_ready,
            )
            .context("the Kubernetes that runs already is not healthy: `make k8s-down` ends it")?;
        step.end("it runs already");
        return Ok(running);
    }

    let mut child = Command::new(sibling_program("k8s")?)
        .args(["up", "--nodes", &CLUSTER_SIZE.to_string()])
        .stdout(Stdio::piped())
        .spawn()
        .context("could not run k8s, which `make demo` builds")?;
    let output = child.stdout.take().context("k8s has an output")?;
    let mut is_hint = false;
    for line in BufReader::new(output).lines() {
        let line = line?;
        // From this line on, the output has hints for users of `make k8s-up`, which the demo does not show.
        is_hint = is_hint || line.starts_with("Kubernetes is up");
        if !is_hint {
            step.report(&line);
        }
    }

    ensure!(child.wait()?.success(), "Kubernetes did not start");
    let started = Kubernetes::attach()?;
    step.end("ready");
    Ok(started)
}

/// The path of a program in the same folder as the demo.
fn sibling_program(name: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name(name))
}

/// The parts of a cluster's status that the demo shows.
#[derive(PartialEq, Eq)]
struct ClusterState {
    is_ready: bool,
    leader: Option<String>,
    /// The phase of the cluster and the state of each member, in one line.
    summary: String,
    /// The reason and message of the condition `Stalled`, if it is true.
    stalled: Option<String>,
}

struct Demo {
    kubernetes: Kubernetes,
}

impl Demo {
    fn load_images(&self) -> Result<()> {
        let step = Step::begin("Images: cairn, cairn-operator and etcdctl, in every node");
        let images: [Image; 3] = [
            k8s::cairn_image(&sibling_program("cairn")?)?,
            k8s::operator_image(&sibling_program("cairn-operator")?)?,
            k8s::tools_image(&e2e::tool("etcdctl"))?,
        ];
        for image in images {
            step.report(&self.kubernetes.load_image(&image)?);
        }
        step.end("loaded");
        Ok(())
    }

    fn install_operator(&self) -> Result<()> {
        let step = Step::begin("Operator: helm install");
        self.remove_half_installed_release()?;

        let chart = e2e::root().join("charts/cairn-operator");
        let chart = chart
            .to_str()
            .context("the path of the charts is not UTF-8")?;
        // A rebuilt image has the same tag. The binary's digest in a pod annotation makes Kubernetes restart the pod.
        let binary_digest = sha256_of_file(&sibling_program("cairn-operator")?)?;
        let settings = format!(
            "image.registry={REGISTRY},serverImage.registry={REGISTRY},\
             podAnnotations.demo/binary=sha256-{binary_digest}"
        );

        let arguments = [
            "upgrade",
            RELEASE,
            chart,
            "--install",
            "--namespace",
            OPERATOR_NAMESPACE,
            "--create-namespace",
            "--set-string",
            &settings,
            "--wait",
            "--timeout",
            "3m",
        ];
        let installed = self.kubernetes.helm(&arguments);
        installed.with_context(|| {
            self.kubectl_for_error(
                "the operator's log",
                &[
                    "logs",
                    "--namespace",
                    OPERATOR_NAMESPACE,
                    "deployment/cairn-operator",
                    "--tail=20",
                ],
            )
        })?;

        step.end("it runs, its CRD is served");
        Ok(())
    }

    /// An interrupted run can leave a pending helm release, which `helm upgrade` refuses. Uninstalls such a release.
    fn remove_half_installed_release(&self) -> Result<()> {
        let namespace_flags = ["--namespace", OPERATOR_NAMESPACE];
        let arguments = [&["status", RELEASE, "--output=json"], &namespace_flags[..]].concat();
        // `helm status` fails if there is no release.
        let Ok(status) = self.kubernetes.helm(&arguments) else {
            return Ok(());
        };
        let status: Value = serde_json::from_str(&status)?;
        if status["info"]["status"] != "deployed" {
            let arguments = [&["uninstall", RELEASE, "--wait"], &namespace_flags[..]].concat();
            self.kubernetes.helm(&arguments)?;
        }
        Ok(())
    }

    fn create_cluster(&self) -> Result<()> {
        let step = Step::begin("Cluster: kubectl apply, three members");
        let arguments = [
            "delete",
            "namespace",
            NAMESPACE,
            "--ignore-not-found",
            "--timeout=180s",
        ];
        let delete_output = self.kubernetes.kubectl_ok(&arguments)?;
        if !delete_output.is_empty() {
            step.report("deleted the cluster of an earlier run");
        }

        step.quote(MANIFEST.trim_start());
        self.kubernetes.apply(MANIFEST)?;
        self.wait_ready(&step)?;

        step.show_command(
            "kubectl -n demo get etcd",
            &self
                .kubernetes
                .kubectl_ok(&["get", "etcd", "-n", NAMESPACE])?,
        );
        self.show_cluster_status(&step)?;
        step.end("Ready");
        Ok(())
    }

    /// The folder with the scripts that run kubectl, helm and etcdctl against this Kubernetes, for the user's `PATH`.
    fn wrappers_folder(&self) -> PathBuf {
        self.kubernetes.folder().with_file_name("bin")
    }

    /// Shows the output of `kubectl cairn status`.
    fn show_cluster_status(&self, step: &Step) -> Result<()> {
        let arguments = ["cairn", "status", CLUSTER, "-n", NAMESPACE];
        let kubectl = self.wrappers_folder().join("kubectl");
        let output = Command::new(kubectl)
            .args(arguments)
            .output()
            .context("could not run the demo's kubectl")?;
        let command_line = format!("kubectl {}", arguments.join(" "));
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{command_line}: {errors}");
        step.show_command(&command_line, &String::from_utf8_lossy(&output.stdout));
        Ok(())
    }

    /// Waits until the cluster is Ready, and shows each change of its status.
    fn wait_ready(&self, step: &Step) -> Result<()> {
        let began = Instant::now();
        let mut last_summary = String::new();
        loop {
            let state = self.read_state()?;
            if state.summary != last_summary {
                step.report(&state.summary);
                last_summary.clone_from(&state.summary);
            }
            if state.is_ready {
                return Ok(());
            }

            // Keep polling, unless the cluster is stalled or the time is up.
            let failure = match state.stalled {
                Some(reason) => reason,
                None if began.elapsed() > CLUSTER_READY_TIMEOUT => {
                    format!(
                        "not Ready after {} s: {last_summary}",
                        CLUSTER_READY_TIMEOUT.as_secs()
                    )
                }
                None => {
                    std::thread::sleep(POLL_INTERVAL);
                    continue;
                }
            };
            let cluster_description = self.kubectl_for_error(
                "kubectl says",
                &["describe", "etcd", "-n", NAMESPACE, CLUSTER],
            );
            let pods =
                self.kubectl_for_error("its pods", &["get", "pods", "-n", NAMESPACE, "-o", "wide"]);
            bail!("{failure}\n{cluster_description}\n{pods}");
        }
    }

    /// Reads the status of the `EtcdCluster`.
    fn read_state(&self) -> Result<ClusterState> {
        let object = self.kubernetes.get(&["etcd", CLUSTER, "-n", NAMESPACE])?;
        let status = &object["status"];

        let text = |value: &Value| value.as_str().map(str::to_owned);
        let members: Vec<String> = status["members"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|member| {
                let name = member["name"].as_str().unwrap_or_default();
                let role = &member["role"];
                let phase = &member["phase"];
                // Show the role of a ready member, and the phase of any other.
                let label = if phase == "Ready" { role } else { phase };
                format!("{name} {}", label.as_str().unwrap_or_default())
            })
            .collect();

        let is_current = status["observedGeneration"] == object["metadata"]["generation"];
        let stalled =
            condition(status, "Stalled").filter(|condition| condition["status"] == "True");
        Ok(ClusterState {
            is_ready: is_current
                && condition(status, "Ready").is_some_and(|ready| ready["status"] == "True"),
            leader: text(&status["leader"]),
            summary: format!(
                "{:<11} {:<4} {}",
                text(&status["phase"]).unwrap_or_else(|| "Pending".into()),
                text(&status["ready"]).unwrap_or_default(),
                members.join("   "),
            ),
            stalled: stalled
                .map(|condition| format!("{}: {}", condition["reason"], condition["message"])),
        })
    }

    /// Runs a command in the pod `client`, which plays an application that uses the cluster.
    fn exec_in_client(&self, arguments: &[&str]) -> Result<String> {
        let exec_prefix = ["exec", "-n", NAMESPACE, "client", "--"];
        self.kubernetes
            .kubectl_ok(&[&exec_prefix[..], arguments].concat())
    }

    fn put_and_get(&self) -> Result<()> {
        let step = Step::begin("etcdctl, in a pod, through the Service my-etcd-client");
        let deadline_seconds = None;
        let client = writer::pod(
            "client",
            "while [ ! -e /tmp/stop ]; do sleep 1; done",
            deadline_seconds,
        );
        self.kubernetes.apply(&client)?;
        self.kubernetes
            .wait_for_ready_pod(NAMESPACE, "client", POD_READY_TIMEOUT)?;

        for (arguments, expected) in [
            (["etcdctl", "put", "greeting", "hello"].as_slice(), "OK"),
            (&["etcdctl", "get", "greeting"], "greeting\nhello"),
        ] {
            let output = self.exec_in_client(arguments)?;
            step.show_command(&arguments.join(" "), &output);
            ensure!(
                output.trim() == expected,
                "{arguments:?} printed {output:?}, not {expected:?}"
            );
        }
        step.end("written and read");
        Ok(())
    }

    /// Shows a failover under writes, and returns a summary of it.
    fn delete_leader_under_writes(&self) -> Result<String> {
        let step = Step::begin("Failover: the leader's pod is deleted while a client writes");
        let writer_manifest = writer::pod("writer", writer::SCRIPT, Some(writer::MAX_SECONDS));
        self.kubernetes.apply(&writer_manifest)?;
        let initial_writes = self.wait_writes(WRITES_PER_PHASE)?;
        step.report(&format!(
            "{} writes acknowledged, each by its own etcdctl",
            initial_writes.acknowledged.len()
        ));

        // Each member has its own StatefulSet, whose only pod has the ordinal 0.
        let leader = self
            .read_state()?
            .leader
            .context("the status names no leader")?;
        let pod = format!("{leader}-0");
        let old_uid = self
            .pod_uid(&pod)?
            .with_context(|| format!("there is no pod {pod}"))?;

        self.kubernetes
            .kubectl_ok(&["delete", "pod", "-n", NAMESPACE, &pod, "--wait=false"])?;
        step.report(&format!("kubectl delete pod {pod}, the leader"));
        let deleted_at = Instant::now();
        self.kubernetes
            .wait_for("the deleted pod to be recreated", POD_READY_TIMEOUT, || {
                let is_recreated = self.pod_uid(&pod)?.is_some_and(|uid| uid != old_uid);
                Ok(is_recreated.then_some(()))
            })?;
        self.kubernetes
            .wait_for_ready_pod(NAMESPACE, &pod, POD_READY_TIMEOUT)?;
        let seconds = deleted_at.elapsed().as_secs();
        step.report(&format!("{pod} is back with its data after {seconds} s"));

        // The recovered cluster must accept further writes.
        self.wait_ready(&step)?;
        let acknowledged_so_far = self.read_writer_log()?.acknowledged.len();
        self.wait_writes(acknowledged_so_far + WRITES_PER_PHASE)?;

        // Every acknowledged write must be in the cluster, and on all members.
        let writes = self.stop_writer()?;
        step.report(&writes.to_string());
        let lost = self.find_lost_writes(&writes.acknowledged)?;
        ensure!(
            lost.is_empty(),
            "these acknowledged writes are lost: {lost:?}"
        );
        let count = writes.acknowledged.len();
        step.report(&format!(
            "all {count} acknowledged writes read back, value by value"
        ));

        let hash = self.wait_for_equal_hashes()?;
        step.report(&format!(
            "all three members have the same data: hash {hash}"
        ));
        step.end("nothing was lost");
        Ok(format!(
            "three members, {count} acknowledged writes, none lost when the leader's pod was deleted"
        ))
    }

    /// The UID of a pod, or `None` if the pod does not exist.
    fn pod_uid(&self, pod: &str) -> Result<Option<String>> {
        let arguments = [
            "get",
            "pod",
            pod,
            "-n",
            NAMESPACE,
            "--ignore-not-found",
            "-o",
        ];
        let uid = self
            .kubernetes
            .kubectl_ok(&[&arguments[..], &["jsonpath={.metadata.uid}"]].concat())?;
        Ok(Some(uid).filter(|uid| !uid.is_empty()))
    }

    /// The outcomes of the writer's writes so far.
    fn read_writer_log(&self) -> Result<Writes> {
        let output = self
            .kubernetes
            .kubectl(&["logs", "-n", NAMESPACE, "writer"])?;
        // `kubectl logs` fails until the writer's container has started.
        Ok(if output.success {
            Writes::read(&output.stdout)?
        } else {
            Writes::default()
        })
    }

    /// Waits until at least `count` writes are acknowledged.
    fn wait_writes(&self, count: usize) -> Result<Writes> {
        let what = format!("{count} acknowledged writes");
        self.kubernetes.wait_for(&what, POD_READY_TIMEOUT, || {
            let writes = self.read_writer_log()?;
            let has_enough = writes.acknowledged.len() >= count;
            Ok(has_enough.then_some(writes))
        })
    }

    /// Stops the writer by creating the file that its loop checks, and returns the outcomes of all its writes.
    fn stop_writer(&self) -> Result<Writes> {
        self.kubernetes.kubectl_ok(&[
            "exec",
            "-n",
            NAMESPACE,
            "writer",
            "--",
            "touch",
            "/tmp/stop",
        ])?;

        let get_phase = [
            "get",
            "pod",
            "writer",
            "-n",
            NAMESPACE,
            "-o",
            "jsonpath={.status.phase}",
        ];
        self.kubernetes
            .wait_for("the writer to end", POD_READY_TIMEOUT, || {
                let phase = self.kubernetes.kubectl_ok(&get_phase)?;
                ensure!(phase != "Failed", "the writer failed");
                Ok((phase == "Succeeded").then_some(()))
            })?;
        self.read_writer_log()
    }

    /// The acknowledged writes that the cluster does not have, or has with another value.
    fn find_lost_writes(&self, acknowledged: &BTreeSet<u64>) -> Result<Vec<u64>> {
        let output = self.exec_in_client(&["etcdctl", "get", "--prefix", writer::PREFIX])?;
        // etcdctl prints each key and its value on two lines. Both end in the number of the write.
        let lines: Vec<&str> = output.lines().collect();
        let stored: BTreeSet<u64> = lines
            .chunks(2)
            .filter_map(|pair| {
                let [key, value] = pair else { return None };
                let number: u64 = key.strip_prefix(writer::PREFIX)?.parse().ok()?;
                (*value == number.to_string()).then_some(number)
            })
            .collect();
        Ok(acknowledged.difference(&stored).copied().collect())
    }

    /// Waits until all members report the same hash of their keys and values, and returns it.
    fn wait_for_equal_hashes(&self) -> Result<u64> {
        let arguments = [
            "etcdctl",
            "endpoint",
            "hashkv",
            "--cluster",
            "--write-out=json",
        ];

        self.kubernetes.wait_for(
            "the members' hashes to be equal",
            EQUAL_HASHES_TIMEOUT,
            || {
                let responses: Value = serde_json::from_str(&self.exec_in_client(&arguments)?)?;
                let responses = responses.as_array().context("etcdctl gave no list")?.iter();
                let hashes = responses
                    .map(|response| response["HashKV"]["hash"].as_u64())
                    .collect::<Option<Vec<u64>>>()
                    .context("an answer has no hash")?;
                ensure!(
                    hashes.len() == CLUSTER_SIZE,
                    "{} members answer",
                    hashes.len()
                );
                let are_equal = hashes.iter().all(|hash| *hash == hashes[0]);
                Ok(are_equal.then_some(hashes[0]))
            },
        )
    }

    /// Runs kubectl, and formats its output under the heading `what`, as context for an error.
    fn kubectl_for_error(&self, what: &str, arguments: &[&str]) -> String {
        match self.kubernetes.kubectl(arguments) {
            Ok(output) => format!("{what}:\n{}{}", output.stdout, output.stderr),
            Err(error) => format!("{what}: {error:#}"),
        }
    }

    fn print_next_steps(&self) {
        println!(
            "What to try next
  export PATH={}:$PATH
  kubectl -n demo get etcd,statefulsets,pods,pvc
  kubectl cairn --help
  kubectl -n demo exec -it client -- sh        # etcdctl is in there
  kubectl -n demo patch etcd {CLUSTER} --type=merge -p '{{\"spec\":{{\"replicas\":5}}}}'
  helm -n {OPERATOR_NAMESPACE} test {RELEASE}
  make demo-down                               # removes all of it
",
            self.wrappers_folder().display()
        );
    }
}

/// Finds the condition of type `kind` in a status.
fn condition<'a>(status: &'a Value, kind: &str) -> Option<&'a Value> {
    let conditions = status["conditions"].as_array()?;
    conditions
        .iter()
        .find(|condition| condition["type"] == kind)
}

fn sha256_of_file(path: &PathBuf) -> Result<String> {
    let mut hash = Sha256::new();
    let mut file = File::open(path).with_context(|| format!("no {}", path.display()))?;
    io::copy(&mut file, &mut hash)?;
    Ok(hex::encode(hash.finalize()))
}

/// The demo's namespace, which admits only restricted pods, and its cluster, whose PVCs are deleted with it.
const MANIFEST: &str = "
apiVersion: v1
kind: Namespace
metadata:
  name: demo
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: cairn.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: my-etcd
  namespace: demo
spec:
  replicas: 3
  storage:
    size: 1Gi
    retain:
      onDelete: Delete
";
