//! A test's handle to a running Kubernetes.

use std::{
    ffi::{OsStr, OsString},
    fs,
    io::Write,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    k8s::{
        images,
        layout::{Layout, Store, bridge_link, node_name},
        node, process,
        supervise::{self, KEEP_LOGS, Options, TEMP_FOLDER_PREFIX},
    },
    server::target_folder,
};

/// Timeout for a node to stop or start.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the supervisor to clean up.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// An empty standard input.
const NO_INPUT: &str = "";

/// The result of a program.
#[derive(Clone, Debug)]
pub struct Output {
    /// Whether the exit code was zero.
    pub success: bool,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

/// A Kubernetes instance. If a test started it, dropping it removes everything. If the test fails, the logs are copied
/// to `k8s-logs` beside the binaries.
pub struct Kubernetes {
    layout: Layout,
    /// The control plane's init process. Commands enter its Linux namespaces.
    init_pid: u32,
    /// `None` after [`Kubernetes::attach`]: the Kubernetes instance then belongs to another process.
    supervisor: Option<Child>,
}

impl Kubernetes {
    /// Starts a Kubernetes instance with `nodes` nodes in a temporary folder, and waits until it is ready.
    pub fn start(nodes: usize, store: Store) -> Result<Self> {
        let parent = std::env::temp_dir();
        supervise::remove_orphaned_folders(&parent)?;

        let folder = tempfile::Builder::new()
            .prefix(TEMP_FOLDER_PREFIX)
            .tempdir()?;
        // The supervisor removes the folder, even if this process is killed.
        let dir = folder.keep();
        let name = dir.file_name().context("a folder has a name")?;
        let options = Options {
            logs: target_folder().join("k8s-logs").join(name),
            dir: dir.clone(),
            nodes,
            store,
            lock: None,
        };

        let layout = Layout::new(&dir)?;
        let output_file = None;
        let mut supervisor = supervise::start(&target_folder().join("k8s"), &options, output_file)?;
        let ignore_progress = |_: &str| ();
        if let Err(error) = supervise::wait_ready(&layout, &mut supervisor, ignore_progress) {
            let keep_logs = true;
            stop_supervisor(&mut supervisor, keep_logs);
            return Err(error);
        }

        Ok(Self {
            init_pid: layout.init_pid()?,
            layout,
            supervisor: Some(supervisor),
        })
    }

    /// Attaches to the Kubernetes instance that `make k8s-up` started. It keeps running when this value is dropped.
    pub fn attach() -> Result<Self> {
        let layout = supervise::user_instance_layout()?;
        let is_running = layout.instance().is_ok_and(|instance| instance.is_alive());
        ensure!(
            is_running && layout.ready_marker().exists(),
            "no Kubernetes is running; `make k8s-up NODES=3` starts one"
        );
        Ok(Self {
            init_pid: layout.init_pid()?,
            layout,
            supervisor: None,
        })
    }

    /// The number of nodes.
    pub fn node_count(&self) -> Result<usize> {
        Ok(self.layout.instance()?.node_count)
    }

    /// The folder with the Kubernetes instance's files.
    pub fn folder(&self) -> &Path {
        self.layout.root()
    }

    /// Builds a command that runs inside the Kubernetes instance, with its network, DNS and files, in the current
    /// folder.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        let target = self.init_pid.to_string();
        command.args(["--target", &target, "--net", "--mount", "--uts"]);
        // `--wdns` sets the working directory inside the entered mount namespace.
        if let Ok(folder) = std::env::current_dir() {
            let mut working_directory = OsString::from("--wdns=");
            working_directory.push(folder);
            command.arg(working_directory);
        }
        command.arg(program.as_ref());
        command
            .env("KUBECONFIG", self.layout.kubeconfig())
            .env("KUBECACHEDIR", self.layout.path("kubectl-cache"))
            .env("HELM_CACHE_HOME", self.layout.path("helm/cache"))
            .env("HELM_CONFIG_HOME", self.layout.path("helm/config"))
            .env("HELM_DATA_HOME", self.layout.path("helm/data"));
        command
    }

    /// Builds a command that runs kubectl, helm or etcdctl inside the Kubernetes instance, like
    /// [`Kubernetes::command`].
    pub fn program(&self, name: &str) -> Command {
        self.command(self.layout.program(name))
    }

    /// Runs a program inside the Kubernetes instance.
    pub fn exec<S: AsRef<OsStr>>(&self, command_line: &[S]) -> Result<Output> {
        let (program, arguments) = command_line.split_first().context("no command was given")?;
        let mut command = self.command(program);
        command.args(arguments);
        run_and_capture(&mut command, NO_INPUT)
    }

    /// Like [`Kubernetes::command`], but with the environment of a user's shell: kubectl, helm and etcdctl are on the
    /// `PATH`, and kubectl can run plugins.
    pub fn user_command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut path = self.layout.path("bin").into_os_string();
        if let Some(inherited_path) = std::env::var_os("PATH") {
            path.push(":");
            path.push(inherited_path);
        }
        // kubectl needs /proc/self to run a plugin. The instance's /proc does not show this process, so mount a new
        // one.
        let mut command = self.command("unshare");
        command.args(["--mount-proc", "--propagation=slave"]);
        command.arg(program).env("PATH", path);
        command
    }

    /// Runs a shell script inside the Kubernetes instance, as a [`Kubernetes::user_command`].
    pub fn script(&self, script: &str) -> Result<Output> {
        run_and_capture(self.user_command("sh").args(["-c", script]), NO_INPUT)
    }

    /// Replaces this process with `command`, an `nsenter` from [`Kubernetes::command`]. Returns only on failure.
    pub fn become_program(&self, mut command: Command) -> anyhow::Error {
        anyhow::Error::from(command.exec()).context("could not run nsenter")
    }

    /// Runs kubectl. A nonzero exit code is not an error.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<Output> {
        run_and_capture(self.program("kubectl").args(arguments), NO_INPUT)
    }

    /// Runs kubectl, which must succeed, and returns its output.
    pub fn kubectl_ok(&self, arguments: &[&str]) -> Result<String> {
        let output = self.kubectl(arguments)?;
        ensure!(
            output.success,
            "kubectl {arguments:?}: {}",
            output.stderr.trim()
        );
        Ok(output.stdout)
    }

    /// Runs `kubectl get` and parses its JSON output, for example `get(&["pod", "a"])`.
    pub fn get(&self, arguments: &[&str]) -> Result<Value> {
        let text = self.kubectl_ok(&[&["get", "--output=json"], arguments].concat())?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Applies manifests.
    pub fn apply(&self, yaml: &str) -> Result<()> {
        let mut command = self.program("kubectl");
        command.args(["apply", "--filename=-"]);
        let output = run_and_capture(&mut command, yaml)?;
        ensure!(output.success, "kubectl apply: {}", output.stderr.trim());
        Ok(())
    }

    /// Runs helm, which must succeed, and returns its output.
    pub fn helm(&self, arguments: &[&str]) -> Result<String> {
        let output = run_and_capture(self.program("helm").args(arguments), NO_INPUT)?;
        ensure!(
            output.success,
            "helm {arguments:?}: {}",
            output.stderr.trim()
        );
        Ok(output.stdout)
    }

    /// Polls `attempt` until it returns a value. An error of `attempt` ends the wait, and `None` continues it.
    pub fn wait_for<T>(
        &self,
        what: &str,
        timeout: Duration,
        attempt: impl FnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        process::wait_for(what, timeout, attempt)
    }

    /// Waits until a pod is ready. The pod need not exist yet.
    pub fn wait_for_ready_pod(&self, namespace: &str, name: &str, timeout: Duration) -> Result<()> {
        let ready_status_query = "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}";
        let arguments = [
            "get",
            "pod",
            "--namespace",
            namespace,
            name,
            "--output",
            ready_status_query,
        ];
        process::wait_for(&format!("pod {namespace}/{name}"), timeout, || {
            let output = self.kubectl(&arguments)?;
            Ok((output.success && output.stdout == "True").then_some(()))
        })
        .with_context(|| self.describe(namespace, name))
    }

    /// Describes a pod with kubectl, for an error message.
    fn describe(&self, namespace: &str, name: &str) -> String {
        let arguments = ["describe", "pod", "--namespace", namespace, name];
        match self.kubectl(&arguments) {
            Ok(output) => output.stdout + &output.stderr,
            Err(error) => error.to_string(),
        }
    }

    /// Loads an image archive into every node.
    pub fn load_archive(&self, archive: &Path) -> Result<()> {
        for number in 1..=self.node_count()? {
            node::import(&self.layout, number, archive)?;
        }
        Ok(())
    }

    /// Builds an image, loads it into every node, and returns its name.
    pub fn load_image(&self, image: &images::Image) -> Result<String> {
        let archive = self.layout.path("image.tar");
        image.write(&archive)?;
        self.load_archive(&archive)?;
        fs::remove_file(archive)?;
        Ok(image.reference())
    }

    /// Kills all processes of node `number` at once, as a power failure does. Kubernetes has to detect it.
    pub fn crash_node(&self, number: usize) -> Result<()> {
        self.check_node_number(number)?;
        // The control plane's init process polls for this file. It kills the node, and then removes `running_marker`.
        fs::write(self.layout.node_down_marker(number), "")?;
        let running_marker = self.layout.node_running_marker(number);
        process::wait_for(
            &format!("{} to end", node_name(number)),
            NODE_TIMEOUT,
            || Ok((!running_marker.exists()).then_some(())),
        )
    }

    /// Restarts a crashed node with the contents of its disk. Does not wait until it is Ready.
    pub fn restart_node(&self, number: usize) -> Result<()> {
        self.check_node_number(number)?;
        // The control plane's init process starts the node once this file is gone, and then creates `running_marker`.
        let down_marker = self.layout.node_down_marker(number);
        fs::remove_file(&down_marker).with_context(|| format!("{} is up", node_name(number)))?;
        let running_marker = self.layout.node_running_marker(number);
        process::wait_for(
            &format!("{} to start", node_name(number)),
            NODE_TIMEOUT,
            || Ok(running_marker.exists().then_some(())),
        )
    }

    /// Partitions a node from the other nodes and the control plane. Its pods keep running.
    pub fn partition_node(&self, number: usize) -> Result<()> {
        self.set_link(number, "down")
    }

    /// Heals the partition of [`Kubernetes::partition_node`].
    pub fn heal_partition(&self, number: usize) -> Result<()> {
        self.set_link(number, "up")
    }

    /// Sets the network link between the node and the bridge `up` or `down`.
    fn set_link(&self, number: usize, state: &str) -> Result<()> {
        self.check_node_number(number)?;
        let link = bridge_link(number);
        let output = self.exec(&["ip", "link", "set", &link, state])?;
        ensure!(
            output.success,
            "ip link set {link}: {}",
            output.stderr.trim()
        );
        Ok(())
    }

    fn check_node_number(&self, number: usize) -> Result<()> {
        let nodes = self.node_count()?;
        ensure!(
            (1..=nodes).contains(&number),
            "there is no node {number}; they are numbered 1 to {nodes}"
        );
        Ok(())
    }

    /// Whether a node has the condition Ready.
    pub fn is_node_ready(&self, number: usize) -> Result<bool> {
        let ready_status_query = "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}";
        let state = self.kubectl_ok(&[
            "get",
            "node",
            &node_name(number),
            "--output",
            ready_status_query,
        ])?;
        Ok(state == "True")
    }

    /// The paths that must be gone after the Kubernetes instance stops.
    pub fn leftover_paths(&self) -> Result<Vec<PathBuf>> {
        self.layout.leftover_paths()
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        if let Some(supervisor) = &mut self.supervisor {
            let keep_logs = thread::panicking();
            stop_supervisor(supervisor, keep_logs);
        }
    }
}

/// Lets the supervisor clean up, and waits for it.
fn stop_supervisor(supervisor: &mut Child, keep_logs: bool) {
    if keep_logs {
        supervise::send_command(supervisor, KEEP_LOGS);
    }
    // The supervisor stops the instance when its standard input closes.
    drop(supervisor.stdin.take());
    let wait_result = process::wait_for("the supervisor to end", STOP_TIMEOUT, || {
        Ok(supervisor.try_wait()?.map(|_| ()))
    });
    if wait_result.is_err() {
        let _ = supervisor.kill();
    }
}

/// Runs an `nsenter` from [`Kubernetes::command`] with `input` as its standard input, and waits until it exits.
fn run_and_capture(command: &mut Command, input: &str) -> Result<Output> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("could not run nsenter")?;
    if let Some(mut stdin) = child.stdin.take() {
        // A write fails if the program exits before it has read all input. Its own error then says why.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    Ok(Output {
        success: output.status.success(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}
