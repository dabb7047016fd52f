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
        binaries, images,
        layout::{Layout, Store, bridge_link, node_name},
        node, process,
        supervise::{self, KEEP_LOGS, Options, PREFIX},
    },
    server::target_folder,
};

/// Timeout for a node to stop or start.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the supervisor to clean up.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// The result of a program.
#[derive(Clone, Debug)]
pub struct Output {
    /// Whether its exit code was zero.
    pub ok: bool,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

/// A Kubernetes instance. If a test started it, dropping it removes everything. If the test fails, the logs are copied
/// to `k8s-logs` beside the binaries.
pub struct Kubernetes {
    layout: Layout,
    init_pid: u32,
    supervisor: Option<Child>,
}

impl Kubernetes {
    /// Builds what is needed, starts an instance with `nodes` nodes in a temporary folder, and waits until it is ready.
    pub fn start(nodes: usize, store: Store) -> Result<Self> {
        binaries::kubernetes(store)?;
        binaries::helm()?;
        let parent = std::env::temp_dir();
        supervise::sweep_folders(&parent)?;

        let folder = tempfile::Builder::new().prefix(PREFIX).tempdir()?;
        // The supervisor removes it, also when this process is killed.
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
        let mut supervisor = supervise::start(&target_folder().join("k8s"), &options, None)?;
        if let Err(error) = supervise::wait_ready(&layout, &mut supervisor, |_| ()) {
            stop_supervisor(&mut supervisor, true);
            return Err(error);
        }

        Ok(Self {
            init_pid: layout.init()?,
            layout,
            supervisor: Some(supervisor),
        })
    }

    /// Attaches to the instance that `make k8s-up` started. It keeps running when this value is dropped.
    pub fn attach() -> Result<Self> {
        let layout = supervise::own_layout()?;
        let running = layout.instance().is_ok_and(|instance| instance.is_alive());
        ensure!(
            running && layout.ready().exists(),
            "no Kubernetes is running; `make k8s-up NODES=3` starts one"
        );
        Ok(Self {
            init_pid: layout.init()?,
            layout,
            supervisor: None,
        })
    }

    /// How many nodes it has.
    pub fn nodes(&self) -> Result<usize> {
        Ok(self.layout.instance()?.nodes)
    }

    /// Where its files are.
    pub fn folder(&self) -> &Path {
        self.layout.root()
    }

    /// Builds a command that runs inside the instance, with its network, DNS and files, in the current folder.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        let target = self.init_pid.to_string();
        command.args(["--target", &target, "--net", "--mount", "--uts"]);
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

    /// kubectl, helm or etcdctl, as [`Kubernetes::command`].
    pub fn program(&self, name: &str) -> Command {
        self.command(self.layout.program(name))
    }

    /// Runs a program inside the instance.
    pub fn exec<S: AsRef<OsStr>>(&self, command_line: &[S]) -> Result<Output> {
        let (program, arguments) = command_line.split_first().context("no command was given")?;
        let mut command = self.command(program);
        command.args(arguments);
        output(&mut command, "")
    }

    /// Builds a command as [`Kubernetes::command`] does, for a program that a user types. kubectl, helm and etcdctl are on
    /// its path, and kubectl can run plugins.
    pub fn user_command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut path = self.layout.path("bin").into_os_string();
        if let Some(others) = std::env::var_os("PATH") {
            path.push(":");
            path.push(others);
        }
        // The instance's /proc does not show this process. kubectl needs /proc/self to run a plugin.
        let mut command = self.command("unshare");
        command.args(["--mount-proc", "--propagation=slave"]);
        command.arg(program).env("PATH", path);
        command
    }

    /// Runs a shell script inside the instance, as a [`Kubernetes::user_command`].
    pub fn script(&self, script: &str) -> Result<Output> {
        output(self.user_command("sh").args(["-c", script]), "")
    }

    /// Replaces this process with a program inside the instance. Returns only on failure.
    pub fn become_program(&self, mut command: Command) -> anyhow::Error {
        anyhow::Error::from(command.exec()).context("could not run nsenter")
    }

    /// Runs kubectl. A nonzero exit code is not an error.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<Output> {
        output(self.program("kubectl").args(arguments), "")
    }

    /// Runs kubectl, which must succeed, and returns its output.
    pub fn kubectl_ok(&self, arguments: &[&str]) -> Result<String> {
        let output = self.kubectl(arguments)?;
        ensure!(output.ok, "kubectl {arguments:?}: {}", output.stderr.trim());
        Ok(output.stdout)
    }

    /// Reads objects: `get(&["pod", "a"])`.
    pub fn get(&self, arguments: &[&str]) -> Result<Value> {
        let text = self.kubectl_ok(&[&["get", "--output=json"], arguments].concat())?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Applies manifests.
    pub fn apply(&self, yaml: &str) -> Result<()> {
        let mut command = self.program("kubectl");
        command.args(["apply", "--filename=-"]);
        let output = output(&mut command, yaml)?;
        ensure!(output.ok, "kubectl apply: {}", output.stderr.trim());
        Ok(())
    }

    /// Runs helm, which must succeed, and returns its output.
    pub fn helm(&self, arguments: &[&str]) -> Result<String> {
        let output = output(self.program("helm").args(arguments), "")?;
        ensure!(output.ok, "helm {arguments:?}: {}", output.stderr.trim());
        Ok(output.stdout)
    }

    /// Polls `attempt` until it returns a value. An error of `attempt` ends the wait, and `None` continues it.
    pub fn wait_for<T>(
        &self,
        what: &str,
        limit: Duration,
        attempt: impl FnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        process::wait_for(what, limit, attempt)
    }

    /// Waits until a pod is ready, also one that does not exist yet.
    pub fn wait_pod(&self, namespace: &str, name: &str, limit: Duration) -> Result<()> {
        let path = "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}";
        let arguments = [
            "get",
            "pod",
            "--namespace",
            namespace,
            name,
            "--output",
            path,
        ];
        process::wait_for(&format!("pod {namespace}/{name}"), limit, || {
            let output = self.kubectl(&arguments)?;
            Ok((output.ok && output.stdout == "True").then_some(()))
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
        for number in 1..=self.nodes()? {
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
        self.check_node(number)?;
        fs::write(self.layout.node_down(number), "")?;
        let running = self.layout.node_running(number);
        process::wait_for(
            &format!("{} to end", node_name(number)),
            NODE_TIMEOUT,
            || Ok((!running.exists()).then_some(())),
        )
    }

    /// Restarts a crashed node with the contents of its disk. Does not wait until it is Ready.
    pub fn return_node(&self, number: usize) -> Result<()> {
        self.check_node(number)?;
        let down = self.layout.node_down(number);
        fs::remove_file(&down).with_context(|| format!("{} is up", node_name(number)))?;
        let running = self.layout.node_running(number);
        process::wait_for(
            &format!("{} to start", node_name(number)),
            NODE_TIMEOUT,
            || Ok(running.exists().then_some(())),
        )
    }

    /// Partitions a node from the other nodes and the control plane. Its pods keep running.
    pub fn cut_node(&self, number: usize) -> Result<()> {
        self.set_link(number, "down")
    }

    /// Heals the partition of [`Kubernetes::cut_node`].
    pub fn join_node(&self, number: usize) -> Result<()> {
        self.set_link(number, "up")
    }

    fn set_link(&self, number: usize, state: &str) -> Result<()> {
        self.check_node(number)?;
        let link = bridge_link(number);
        let output = self.exec(&["ip", "link", "set", &link, state])?;
        ensure!(output.ok, "ip link set {link}: {}", output.stderr.trim());
        Ok(())
    }

    fn check_node(&self, number: usize) -> Result<()> {
        let nodes = self.nodes()?;
        ensure!(
            (1..=nodes).contains(&number),
            "there is no node {number}; they are numbered 1 to {nodes}"
        );
        Ok(())
    }

    /// Whether a node has the condition Ready.
    pub fn node_ready(&self, number: usize) -> Result<bool> {
        let path = "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}";
        let state = self.kubectl_ok(&["get", "node", &node_name(number), "--output", path])?;
        Ok(state == "True")
    }

    /// The paths that must be gone after the instance stops.
    pub fn traces(&self) -> Result<Vec<PathBuf>> {
        self.layout.traces()
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        if let Some(supervisor) = &mut self.supervisor {
            stop_supervisor(supervisor, thread::panicking());
        }
    }
}

/// Lets the supervisor clean up, and waits for it.
fn stop_supervisor(supervisor: &mut Child, keep_logs: bool) {
    if keep_logs {
        supervise::send_command(supervisor, KEEP_LOGS);
    }
    drop(supervisor.stdin.take());
    let ended = process::wait_for("the supervisor to end", STOP_TIMEOUT, || {
        Ok(supervisor.try_wait()?.map(|_| ()))
    });
    if ended.is_err() {
        let _ = supervisor.kill();
    }
}

fn output(command: &mut Command, input: &str) -> Result<Output> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("could not run nsenter")?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that does not read all its input reports the reason itself.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    Ok(Output {
        ok: output.status.success(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}
