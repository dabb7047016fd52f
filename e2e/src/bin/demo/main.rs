//! `make demo`: three members on loopback, then a Kubernetes of three nodes, the operator by helm, a cluster that etcdctl
//! uses, and a failover under writes. Each step checks what it shows; `tests/` go further.
//!
//! Start reading at `run`. `show` prints the steps, and `writer` has the client's pod.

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

/// Nodes of the Kubernetes, and members of the cluster.
const CLUSTER_SIZE: usize = 3;
/// Where the cluster lives. Each run recreates it.
const NAMESPACE: &str = "demo";
/// The cluster.
const CLUSTER: &str = "my-etcd";
/// Where the operator lives. It stays from run to run.
const OPERATOR_NAMESPACE: &str = "cairn-system";
/// The operator's release.
const RELEASE: &str = "cairn-operator";
/// The registry in the names of our images.
const REGISTRY: &str = "cairn.test";

/// How long all nodes may take to be ready in a Kubernetes that runs already.
const NODES_READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long three members may take, or one to come back.
const CLUSTER_READY_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a pod of ours may take.
const POD_READY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long members may take to have the same data.
const EQUAL_HASHES_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two reads of the status.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Writes that are acknowledged before the leader's pod is deleted, and again after it is back.
const WRITES: usize = 100;

fn main() -> ExitCode {
    match run() {
        Ok(passed) => {
            println!("demo passed: {passed}");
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
    let step = Step::begin(
        "Kubernetes: three nodes, with a Cairn server as their store",
        10,
    );
    if let Ok(running) = Kubernetes::attach() {
        let nodes = running.nodes()?;
        ensure!(
            nodes == CLUSTER_SIZE,
            "a Kubernetes with {nodes} node(s) is running, the demo wants {CLUSTER_SIZE}: \
             `make k8s-down` ends it"
        );

        let all_ready = || {
            let ready = (1..=nodes)
                .map(|number| running.node_ready(number))
                .collect::<Result<Vec<bool>>>()?;
            Ok(ready.iter().all(|&ready| ready).then_some(()))
        };
        let waited = running.wait_for("all nodes to be ready", NODES_READY_TIMEOUT, all_ready);
        waited
            .context("the Kubernetes that runs already is not healthy: `make k8s-down` ends it")?;
        step.end("it runs already");
        return Ok(running);
    }

    let mut child = Command::new(sibling_program("k8s")?)
        .args(["up", "--nodes", &CLUSTER_SIZE.to_string()])
        .stdout(Stdio::piped())
        .spawn()
        .context("could not run k8s, which `make build` makes")?;
    let output = child.stdout.take().context("k8s has an output")?;
    let mut is_hint = false;
    for line in BufReader::new(output).lines() {
        let line = line?;
        // The remaining lines are hints for `make k8s-up`.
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

/// A program that lies beside this one.
fn sibling_program(name: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name(name))
}

/// The parts of a cluster's status that the demo shows.
#[derive(PartialEq, Eq)]
struct ClusterState {
    ready: bool,
    leader: Option<String>,
    line: String,
    stalled: Option<String>,
}

struct Demo {
    kubernetes: Kubernetes,
}

impl Demo {
    fn load_images(&self) -> Result<()> {
        let step = Step::begin(
            "Images: cairn, cairn-operator and etcdctl, in every node",
            1,
        );
        let images: [Image; 3] = [
            k8s::cairn(&sibling_program("cairn")?)?,
            k8s::operator(&sibling_program("cairn-operator")?)?,
            k8s::tools(&e2e::tool("etcdctl"))?,
        ];
        for image in images {
            step.report(&self.kubernetes.load_image(&image)?);
        }
        step.end("loaded");
        Ok(())
    }

    fn install_operator(&self) -> Result<()> {
        let step = Step::begin("Operator: helm install", 2);
        self.remove_half_installed()?;

        let chart = e2e::root().join("charts/cairn-operator");
        let chart = chart
            .to_str()
            .context("the path of the charts is not UTF-8")?;
        // A rebuilt image has the same tag, so an annotation restarts the pod.
        let image_digest = digest(&sibling_program("cairn-operator")?)?;
        let settings = format!(
            "image.registry={REGISTRY},serverImage.registry={REGISTRY},\
             podAnnotations.demo/binary=sha256-{image_digest}"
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
            self.diagnose(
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

    /// A run that was interrupted while helm worked leaves a release that helm does not touch.
    fn remove_half_installed(&self) -> Result<()> {
        let namespaced = ["--namespace", OPERATOR_NAMESPACE];
        let arguments = [&["status", RELEASE, "--output=json"], &namespaced[..]].concat();
        let Ok(status) = self.kubernetes.helm(&arguments) else {
            return Ok(());
        };
        let status: Value = serde_json::from_str(&status)?;
        if status["info"]["status"] != "deployed" {
            let arguments = [&["uninstall", RELEASE, "--wait"], &namespaced[..]].concat();
            self.kubernetes.helm(&arguments)?;
        }
        Ok(())
    }

    fn create_cluster(&self) -> Result<()> {
        let step = Step::begin("Cluster: kubectl apply, three members", 1);
        let arguments = [
            "delete",
            "namespace",
            NAMESPACE,
            "--ignore-not-found",
            "--timeout=180s",
        ];
        let removed = self.kubernetes.kubectl_ok(&arguments)?;
        if !removed.is_empty() {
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
        self.show_plugin(&step)?;
        step.end("Ready");
        Ok(())
    }

    /// The folder with the kubectl that the user is given at the end.
    fn wrappers(&self) -> PathBuf {
        self.kubernetes.folder().with_file_name("bin")
    }

    fn show_plugin(&self, step: &Step) -> Result<()> {
        let arguments = ["cairn", "status", CLUSTER, "-n", NAMESPACE];
        let kubectl = self.wrappers().join("kubectl");
        let output = Command::new(kubectl)
            .args(arguments)
            .output()
            .context("could not run the demo's kubectl")?;
        let typed = format!("kubectl {}", arguments.join(" "));
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{typed}: {errors}");
        step.show_command(&typed, &String::from_utf8_lossy(&output.stdout));
        Ok(())
    }

    /// Waits until the cluster is Ready, and shows each change of its status.
    fn wait_ready(&self, step: &Step) -> Result<()> {
        let began = Instant::now();
        let mut shown = String::new();
        loop {
            let state = self.read_state()?;
            if state.line != shown {
                step.report(&state.line);
                shown.clone_from(&state.line);
            }
            if state.ready {
                return Ok(());
            }

            let failure = match state.stalled {
                Some(reason) => reason,
                None if began.elapsed() > CLUSTER_READY_TIMEOUT => {
                    format!(
                        "not Ready after {} s: {shown}",
                        CLUSTER_READY_TIMEOUT.as_secs()
                    )
                }
                None => {
                    std::thread::sleep(POLL_INTERVAL);
                    continue;
                }
            };
            let described = self.diagnose(
                "kubectl says",
                &["describe", "etcd", "-n", NAMESPACE, CLUSTER],
            );
            let pods = self.diagnose("its pods", &["get", "pods", "-n", NAMESPACE, "-o", "wide"]);
            bail!("{failure}\n{described}\n{pods}");
        }
    }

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
                let shown = if phase == "Ready" { role } else { phase };
                format!("{name} {}", shown.as_str().unwrap_or_default())
            })
            .collect();

        let is_current = status["observedGeneration"] == object["metadata"]["generation"];
        let stalled =
            condition(status, "Stalled").filter(|condition| condition["status"] == "True");
        Ok(ClusterState {
            ready: is_current
                && condition(status, "Ready").is_some_and(|ready| ready["status"] == "True"),
            leader: text(&status["leader"]),
            line: format!(
                "{:<11} {:<4} {}",
                text(&status["phase"]).unwrap_or_else(|| "Pending".into()),
                text(&status["ready"]).unwrap_or_default(),
                members.join("   "),
            ),
            stalled: stalled
                .map(|condition| format!("{}: {}", condition["reason"], condition["message"])),
        })
    }

    /// Runs a command in the pod that stands for a user of the cluster.
    fn exec_in_client(&self, arguments: &[&str]) -> Result<String> {
        let pod = ["exec", "-n", NAMESPACE, "client", "--"];
        self.kubernetes.kubectl_ok(&[&pod[..], arguments].concat())
    }

    fn put_and_get(&self) -> Result<()> {
        let step = Step::begin("etcdctl, in a pod, through the Service my-etcd-client", 1);
        let client = writer::pod("client", "while [ ! -e /tmp/stop ]; do sleep 1; done", None);
        self.kubernetes.apply(&client)?;
        self.kubernetes
            .wait_pod(NAMESPACE, "client", POD_READY_TIMEOUT)?;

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

    fn delete_leader_under_writes(&self) -> Result<String> {
        let step = Step::begin(
            "Failover: the leader's pod is deleted while a client writes",
            1,
        );
        let pod = writer::pod("writer", writer::SCRIPT, Some(writer::MAX_SECONDS));
        self.kubernetes.apply(&pod)?;
        let before = self.wait_writes(WRITES)?;
        step.report(&format!(
            "{} writes acknowledged, each by its own etcdctl",
            before.acknowledged.len()
        ));

        let leader = self
            .read_state()?
            .leader
            .context("the status names no leader")?;
        let pod = format!("{leader}-0");
        let uid = self
            .pod_uid(&pod)?
            .with_context(|| format!("there is no pod {pod}"))?;

        self.kubernetes
            .kubectl_ok(&["delete", "pod", "-n", NAMESPACE, &pod, "--wait=false"])?;
        step.report(&format!("kubectl delete pod {pod}, the leader"));
        let deleted = Instant::now();
        self.kubernetes
            .wait_for("the deleted pod to be recreated", POD_READY_TIMEOUT, || {
                Ok(self.pod_uid(&pod)?.filter(|new| *new != uid).map(|_| ()))
            })?;
        self.kubernetes
            .wait_pod(NAMESPACE, &pod, POD_READY_TIMEOUT)?;
        let seconds = deleted.elapsed().as_secs();
        step.report(&format!("{pod} is back with its data after {seconds} s"));

        self.wait_ready(&step)?;
        let after = self.writes()?.acknowledged.len();
        self.wait_writes(after + WRITES)?;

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

    fn writes(&self) -> Result<Writes> {
        let output = self
            .kubernetes
            .kubectl(&["logs", "-n", NAMESPACE, "writer"])?;
        // Before it runs it has no log.
        Ok(if output.ok {
            Writes::read(&output.stdout)?
        } else {
            Writes::default()
        })
    }

    fn wait_writes(&self, count: usize) -> Result<Writes> {
        let what = format!("{count} acknowledged writes");
        self.kubernetes.wait_for(&what, POD_READY_TIMEOUT, || {
            Ok(Some(self.writes()?).filter(|writes| writes.acknowledged.len() >= count))
        })
    }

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

        let phase = [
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
                let phase = self.kubernetes.kubectl_ok(&phase)?;
                ensure!(phase != "Failed", "the writer failed");
                Ok((phase == "Succeeded").then_some(()))
            })?;
        self.writes()
    }

    /// The acknowledged writes that the cluster does not have, or has with another value.
    fn find_lost_writes(&self, acknowledged: &BTreeSet<u64>) -> Result<Vec<u64>> {
        let output = self.exec_in_client(&["etcdctl", "get", "--prefix", writer::PREFIX])?;
        let lines: Vec<&str> = output.lines().collect();
        let found: BTreeSet<u64> = lines
            .chunks(2)
            .filter_map(|pair| {
                let [key, value] = pair else { return None };
                let number: u64 = key.strip_prefix(writer::PREFIX)?.parse().ok()?;
                (*value == number.to_string()).then_some(number)
            })
            .collect();
        Ok(acknowledged.difference(&found).copied().collect())
    }

    /// Waits until every member has the same hash of all that it keeps.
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
                Ok(hashes
                    .iter()
                    .all(|hash| *hash == hashes[0])
                    .then_some(hashes[0]))
            },
        )
    }

    /// kubectl's output, as context for an error.
    fn diagnose(&self, what: &str, arguments: &[&str]) -> String {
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
            self.wrappers().display()
        );
    }
}

fn condition<'a>(status: &'a Value, kind: &str) -> Option<&'a Value> {
    let conditions = status["conditions"].as_array()?;
    conditions
        .iter()
        .find(|condition| condition["type"] == kind)
}

fn digest(path: &PathBuf) -> Result<String> {
    let mut hash = Sha256::new();
    let mut file = File::open(path).with_context(|| format!("no {}", path.display()))?;
    io::copy(&mut file, &mut hash)?;
    Ok(hex::encode(hash.finalize()))
}

/// The namespace admits restricted pods only; the disks go with the cluster.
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
