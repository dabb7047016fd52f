//! Kubernetes on a Cairn store: nodes, volumes, DNS, evictions, and a node crash. `CAIRN_STORE=etcd` runs the same on
//! real etcd, to find out whether a failure is Cairn's.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use e2e::{
    k8s::{self, Kubernetes, Layout, Store},
    process::pid_with_argument,
};

/// Timeout for any step on a busy machine. Most steps take seconds.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The pods of the StatefulSet.
const PODS: [&str; 3] = ["web-0", "web-1", "web-2"];
/// Three pods with a volume each, one on each node, and a pod with tools.
const OBJECTS: &str = r"
apiVersion: v1
kind: Namespace
metadata: {name: proof, labels: {pod-security.kubernetes.io/enforce: restricted}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: proof}
spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {app: web}, ports: [{port: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: client, namespace: proof}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web, namespace: proof}
spec: {maxUnavailable: 0, selector: {matchLabels: {app: web}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web, namespace: proof}
spec:
  serviceName: web
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: web}}}
      securityContext: $POD
      containers:
      - name: web
        image: cairn.test/tools:1
        command: [/bin/sh, -c, 'test -f /data/name || hostname > /data/name; exec httpd -f -p 8080 -h /data']
        readinessProbe: {httpGet: {path: /name, port: 8080}, periodSeconds: 1}
        securityContext: $CONTAINER
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: tools, namespace: proof}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: $POD
  containers:
  - name: tools
    image: cairn.test/tools:1
    command: [/bin/sleep, '100000']
    securityContext: $CONTAINER
";
/// The security context that the namespace requires of a pod, for `$POD`.
const POD_SECURITY_CONTEXT: &str = "{runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, \
    seccompProfile: {type: RuntimeDefault}}";
/// The security context that the namespace requires of a container, for `$CONTAINER`.
const CONTAINER_SECURITY_CONTEXT: &str = "{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, \
    capabilities: {drop: [ALL]}}";
/// A pod that the namespace must reject.
const PRIVILEGED_POD: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: privileged, namespace: proof}
spec:
  containers:
  - {name: a, image: 'cairn.test/tools:1', securityContext: {privileged: true}}
";

#[test]
#[ignore = "three minutes on a whole Kubernetes: make full SHARD=kubernetes"]
fn kubernetes_runs_workloads_on_cairn() {
    // A new instance removes the files that a killed one has left behind.
    let leftovers = kill_starting_supervisor();
    let began = Instant::now();
    let kubernetes = Kubernetes::start(3, Store::from_env().unwrap()).unwrap();
    println!("up after {:.1} s", began.elapsed().as_secs_f32());
    for path in leftovers {
        assert!(!path.exists(), "{} was not swept", path.display());
    }
    run_scenarios(&kubernetes).unwrap();
    // An instance that is dropped removes its own files.
    let instance_paths = kubernetes.leftover_paths().unwrap();
    for path in &instance_paths {
        assert!(path.exists(), "{} is no trace", path.display());
    }
    drop(kubernetes);
    for path in &instance_paths {
        assert!(!path.exists(), "{} is left", path.display());
    }
    println!("all of it took {:.1} s", began.elapsed().as_secs_f32());
}

fn run_scenarios(kubernetes: &Kubernetes) -> Result<()> {
    for number in 1..=3 {
        ensure!(
            kubernetes.is_node_ready(number)?,
            "node {number} is not ready"
        );
    }
    let etcdctl = e2e::tool("etcdctl");
    kubernetes.load_image(&k8s::tools_image(&etcdctl)?)?;
    let objects = OBJECTS
        .replace("$POD", POD_SECURITY_CONTEXT)
        .replace("$CONTAINER", CONTAINER_SECURITY_CONTEXT);
    kubernetes.apply(&objects)?;
    wait_pods(kubernetes)?;
    kubernetes.wait_for_ready_pod("proof", "tools", TIMEOUT)?;
    report_step("three pods with volumes are ready");

    check_pod_security(kubernetes)?;
    report_step("a privileged pod is refused");
    check_dns_and_services(kubernetes)?;
    report_step("names and services lead to the pods");
    check_deleted_pod_keeps_data(kubernetes)?;
    report_step("a deleted pod came back with its data");
    check_disruption_budget(kubernetes)?;
    report_step("a disruption budget is kept");
    check_node_crash(kubernetes)?;
    report_step("a node crashed and returned with its data");
    check_volume_recycling(kubernetes)?;
    report_step("volumes without a claim are empty and available");
    Ok(())
}

fn report_step(done: &str) {
    println!("{done}");
}

fn wait_pods(kubernetes: &Kubernetes) -> Result<()> {
    for pod in PODS {
        kubernetes.wait_for_ready_pod("proof", pod, TIMEOUT)?;
    }
    Ok(())
}

fn pod_field(kubernetes: &Kubernetes, name: &str, field: &str) -> Result<String> {
    let path = format!("jsonpath={{{field}}}");
    kubernetes.kubectl_ok(&["get", "pod", "--namespace=proof", name, "--output", &path])
}

/// Runs a shell command in a pod.
fn shell(kubernetes: &Kubernetes, pod: &str, script: &str) -> Result<String> {
    let command = ["--", "/bin/sh", "-c", script];
    let exec = ["exec", "--namespace=proof", pod];
    kubernetes.kubectl_ok(&[&exec[..], &command].concat())
}

/// The namespace rejects a privileged pod. Its pods run as the user 65532, with a read-only root file system.
fn check_pod_security(kubernetes: &Kubernetes) -> Result<()> {
    let refused = kubernetes.apply(PRIVILEGED_POD).unwrap_err().to_string();
    ensure!(refused.contains("violates PodSecurity"), "{refused}");
    let identity = shell(kubernetes, "web-0", "id -u; touch /x 2>&1 || true")?;
    ensure!(
        identity.contains("65532") && identity.contains("Read-only"),
        "{identity}"
    );
    Ok(())
}

/// Each pod is reachable by its DNS name, and the Service reaches one of the pods.
fn check_dns_and_services(kubernetes: &Kubernetes) -> Result<()> {
    let nodes: BTreeSet<String> = PODS
        .iter()
        .map(|name| pod_field(kubernetes, name, ".spec.nodeName"))
        .collect::<Result<_>>()?;
    ensure!(nodes.len() == 3, "not one on each node: {nodes:?}");
    for name in PODS {
        let address = pod_field(kubernetes, name, ".status.podIP")?;
        let host_name = format!("{name}.web.proof.svc.cluster.local");
        // CoreDNS learns about a pod a moment later than other components.
        kubernetes.wait_for(&host_name, TIMEOUT, || {
            let found = shell(
                kubernetes,
                "tools",
                &format!("nslookup {host_name} || true"),
            )?;
            Ok(found.contains(&address).then_some(()))
        })?;
        let http_get = |host: &str| format!("printf 'GET /name HTTP/1.0\\r\\n\\r\\n' | nc {host}");
        let from_pod = shell(kubernetes, "tools", &http_get(&format!("{host_name} 8080")))?;
        ensure!(from_pod.trim_end().ends_with(name), "{name}: {from_pod}");
        let from_service = shell(kubernetes, "tools", &http_get("client 80"))?;
        ensure!(from_service.contains("web-"), "the service: {from_service}");
    }
    Ok(())
}

fn check_deleted_pod_keeps_data(kubernetes: &Kubernetes) -> Result<()> {
    shell(kubernetes, "web-0", "echo kept > /data/more")?;
    let old_uid = pod_field(kubernetes, "web-0", ".metadata.uid")?;
    kubernetes.kubectl_ok(&["delete", "pod", "--namespace=proof", "web-0"])?;
    kubernetes.wait_for_ready_pod("proof", "web-0", TIMEOUT)?;
    let new_uid = pod_field(kubernetes, "web-0", ".metadata.uid")?;
    ensure!(old_uid != new_uid, "the pod is still the same");
    let data = shell(kubernetes, "web-0", "cat /data/name /data/more")?;
    ensure!(data == "web-0\nkept\n", "{data}");
    Ok(())
}

fn check_disruption_budget(kubernetes: &Kubernetes) -> Result<()> {
    // Each eviction is refused while the disruption budget does not allow it.
    let node = pod_field(kubernetes, "web-1", ".spec.nodeName")?;
    let drain = [
        "drain",
        &node,
        "--ignore-daemonsets",
        "--force",
        "--timeout=4s",
    ];
    let refused = kubernetes.kubectl(&drain)?;
    ensure!(
        !refused.success,
        "the budget did not hold: {}",
        refused.stdout
    );
    ensure!(
        refused.stderr.contains("disruption budget"),
        "{}",
        refused.stderr
    );
    let old_uid = pod_field(kubernetes, "web-1", ".metadata.uid")?;

    // Once the budget allows one unavailable pod, the drain succeeds.
    let allow = r#"{"spec": {"maxUnavailable": 1}}"#;
    kubernetes.kubectl_ok(&["patch", "pdb", "web", "--namespace=proof", "--patch", allow])?;
    let drain = [
        "drain",
        &node,
        "--ignore-daemonsets",
        "--force",
        "--timeout=60s",
    ];
    kubernetes.kubectl_ok(&drain)?;
    // The pod's local volume binds it to this node, so it can only return when the node is uncordoned.
    kubernetes.kubectl_ok(&["uncordon", &node])?;
    kubernetes.wait_for_ready_pod("proof", "web-1", TIMEOUT)?;
    let new_uid = pod_field(kubernetes, "web-1", ".metadata.uid")?;
    ensure!(old_uid != new_uid, "the pod was not evicted");
    Ok(())
}

/// A crashed node and its pod become not ready. When the node returns, the container restarts with its data.
fn check_node_crash(kubernetes: &Kubernetes) -> Result<()> {
    let node = pod_field(kubernetes, "web-2", ".spec.nodeName")?;
    let node_number: usize = node.trim_start_matches("node-").parse()?;
    let restart_count_field = ".status.containerStatuses[0].restartCount";
    let restarts_before: u32 = pod_field(kubernetes, "web-2", restart_count_field)?.parse()?;
    kubernetes.crash_node(node_number)?;
    kubernetes.wait_for("the node to be missed", TIMEOUT, || {
        Ok((!kubernetes.is_node_ready(node_number)?).then_some(()))
    })?;
    let path = "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}";
    kubernetes.wait_for("its pod to be missed", TIMEOUT, || {
        let arguments = ["get", "pod", "--namespace=proof", "web-2", "--output", path];
        Ok((kubernetes.kubectl_ok(&arguments)? == "False").then_some(()))
    })?;
    kubernetes.restart_node(node_number)?;
    kubernetes.wait_for("the node to return", TIMEOUT, || {
        Ok(kubernetes.is_node_ready(node_number)?.then_some(()))
    })?;
    wait_pods(kubernetes)?;
    let restarts_after: u32 = pod_field(kubernetes, "web-2", restart_count_field)?.parse()?;
    ensure!(
        restarts_after > restarts_before,
        "its container survived a crash"
    );
    let data = shell(kubernetes, "web-2", "cat /data/name")?;
    ensure!(data == "web-2\n", "{data}");
    Ok(())
}

/// When their PVCs are deleted, the volumes are emptied and become available again.
fn check_volume_recycling(kubernetes: &Kubernetes) -> Result<()> {
    let pvc = kubernetes.get(&["pvc", "--namespace=proof", "data-web-0"])?;
    let name = pvc["spec"]["volumeName"].as_str().context("no volume")?;
    let volume = kubernetes.get(&["pv", name])?;
    let folder = volume["spec"]["local"]["path"]
        .as_str()
        .context("no path")?;
    // `check_deleted_pod_keeps_data` wrote the file `more` into this volume.
    ensure!(
        Path::new(folder).join("more").exists(),
        "{folder} is not its volume"
    );
    kubernetes.kubectl_ok(&["delete", "statefulset", "--namespace=proof", "web"])?;
    kubernetes.kubectl_ok(&["delete", "pvc", "--namespace=proof", "--all"])?;
    kubernetes.wait_for("the volumes", TIMEOUT, || {
        let path = "jsonpath={.items[*].status.phase}";
        let phases = kubernetes.kubectl_ok(&["get", "pv", "--output", path])?;
        Ok(phases
            .split_whitespace()
            .all(|phase| phase == "Available")
            .then_some(()))
    })?;
    let file_count = fs::read_dir(folder)?.count();
    ensure!(file_count == 0, "{file_count} files are left in {folder}");
    Ok(())
}

fn k8s_program() -> &'static str {
    env!("CARGO_BIN_EXE_k8s")
}

/// Kills the supervisor of a starting instance, and with it all its processes. Returns the paths of its files, which
/// the next instance removes at its start.
fn kill_starting_supervisor() -> Vec<PathBuf> {
    let folder = tempfile::Builder::new()
        .prefix("cairn-k8s-")
        .tempdir()
        .unwrap();
    let folder = folder.keep();
    let layout = Layout::new(&folder).unwrap();
    let mut supervisor = Command::new(k8s_program())
        .args([
            "supervise",
            "--nodes=1",
            "--store=cairn",
            "--logs=/dev/null",
            "--dir",
        ])
        .arg(&folder)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();

    // Wait until the supervisor has started its node and its store.
    let began = Instant::now();
    let store_pid = loop {
        assert!(began.elapsed() < TIMEOUT, "no store was started");
        assert!(supervisor.try_wait().unwrap().is_none(), "it ended");
        let is_node_running = layout.node_running_marker(1).exists();
        let found_pid = pid_with_argument(&format!("--data-dir={}/store", folder.display()));
        if is_node_running && let Some(pid) = found_pid {
            break pid;
        }
        thread::sleep(Duration::from_millis(50));
    };

    // The store must die with its supervisor, and the instance's files must remain.
    let instance_paths = layout.leftover_paths().unwrap();
    supervisor.kill().unwrap();
    supervisor.wait().unwrap();
    while Path::new(&format!("/proc/{store_pid}")).exists() {
        assert!(
            began.elapsed() < TIMEOUT,
            "process {store_pid} outlived its supervisor"
        );
        thread::sleep(Duration::from_millis(50));
    }
    for path in &instance_paths {
        assert!(path.exists(), "{} is not there to be swept", path.display());
    }
    instance_paths
}

/// Runs a command that must fail, and returns its standard error.
fn error_output(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap();
    assert!(!output.status.success(), "{command:?} succeeded");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn usage_errors_explain_remedy() {
    let home = tempfile::tempdir().unwrap();
    let k8s = || {
        let mut command = Command::new(k8s_program());
        command.env("XDG_CACHE_HOME", home.path());
        command
    };
    let not_running = error_output(k8s().args(["kubectl", "get", "nodes"]));
    assert!(not_running.contains("make k8s-up"), "{not_running}");
    let even_nodes = error_output(k8s().args(["up", "--nodes=2"]));
    assert!(even_nodes.contains("use 1 or 3"), "{even_nodes}");

    let folder = format!("/tmp/{}", "long".repeat(40));
    let supervise = [
        "supervise",
        "--nodes=1",
        "--store=cairn",
        "--logs=/dev/null",
        "--dir",
    ];
    let folder_too_long = error_output(k8s().args(supervise).arg(folder));
    assert!(
        folder_too_long.contains("choose a shorter folder"),
        "{folder_too_long}"
    );

    // Run as an unprivileged user (65534). It needs a copy of the program: cargo's target folder may be closed to it.
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let copy = home.path().join("k8s");
    fs::copy(k8s_program(), &copy).unwrap();
    let mut user = Command::new("setpriv");
    user.args(["--reuid=65534", "--clear-groups"]).arg(copy);
    user.args(supervise).arg(home.path().join("x"));
    let no_root = error_output(&mut user);
    assert!(no_root.contains("run it as root"), "{no_root}");
}

#[test]
fn second_kubernetes_of_user_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join("cairn/k8s");
    fs::create_dir_all(&folder).unwrap();
    // Hold the lock, as a running instance does.
    let lock = fs::File::create(folder.join("lock")).unwrap();
    lock.lock().unwrap();
    let mut up = Command::new(k8s_program());
    up.args(["up", "--nodes=1"])
        .env("XDG_CACHE_HOME", home.path());
    let second = error_output(&mut up);
    assert!(second.contains("running already"), "{second}");
}
