//! The paths in a Kubernetes instance's folder, and the names of its components.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::k8s::{cgroups, process};

/// Where kube-apiserver listens.
pub const API_PORT: u16 = 6443;
/// The number of volumes on each node.
pub const VOLUMES_PER_NODE: usize = 8;
/// The declared capacity of a volume. Nothing enforces it.
pub const VOLUME_SIZE: &str = "10Gi";
/// Size of the last volume of each node, for members that need a larger one.
pub const LARGE_VOLUME_SIZE: &str = "20Gi";
/// Maximum number of nodes in a Kubernetes instance.
pub const MAX_NODES: usize = 3;
/// Maximum length of a socket path, without the terminating zero.
const MAX_SOCKET_PATH: usize = 107;

/// What kube-apiserver keeps its objects in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Store {
    /// Cairn.
    Cairn,
    /// Real etcd, for comparison.
    Etcd,
}

impl Store {
    /// The store that `CAIRN_STORE` selects: `cairn` (the default) or `etcd`.
    ///
    /// # Errors
    /// If it has any other value.
    pub fn from_env() -> Result<Self> {
        let name = std::env::var("CAIRN_STORE").unwrap_or_else(|_| "cairn".to_owned());
        let ignore_case = false;
        <Self as clap::ValueEnum>::from_str(&name, ignore_case)
            .map_err(|_| anyhow!("CAIRN_STORE={name}: use cairn or etcd"))
    }
}

/// The description of a Kubernetes instance, stored in its folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Instance {
    /// The number of nodes: one or three.
    #[serde(rename = "nodes")]
    pub node_count: usize,
    /// The store of kube-apiserver.
    pub store: Store,
    /// The PID of the supervisor.
    #[serde(rename = "supervisor")]
    pub supervisor_pid: u32,
    /// The supervisor's start time, in clock ticks since boot. PIDs are reused, so the PID is not enough.
    #[serde(rename = "since")]
    pub supervisor_start_time: u64,
}

impl Instance {
    /// The name of the Kubernetes instance's control groups.
    pub fn cgroup(&self) -> String {
        format!(
            "cairn-{}-{}",
            self.supervisor_pid, self.supervisor_start_time
        )
    }

    /// Whether the Kubernetes instance's supervisor is running.
    pub fn is_alive(&self) -> bool {
        process::start_time(self.supervisor_pid) == Some(self.supervisor_start_time)
    }
}

/// The folder of one Kubernetes instance.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// The layout of the folder `root`, which need not exist yet.
    pub fn new(root: &Path) -> Result<Self> {
        let root = std::path::absolute(root)?;
        let layout = Self { root };
        // The socket of the last node has the longest socket path.
        let socket = layout.containerd_socket(MAX_NODES);
        ensure!(
            socket.as_os_str().len() <= MAX_SOCKET_PATH,
            "{} is longer than the {MAX_SOCKET_PATH} bytes of a socket's path; choose a shorter folder",
            socket.display()
        );
        Ok(layout)
    }

    /// The Kubernetes instance's folder.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// A path in the Kubernetes instance's folder.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// The folder with the logs of all components.
    pub fn logs_folder(&self) -> PathBuf {
        self.path("logs")
    }

    /// A file with one line for each completed startup step.
    pub fn progress_log(&self) -> PathBuf {
        self.logs_folder().join("progress.log")
    }

    /// The log that shows why the control plane exited.
    pub fn control_log(&self) -> PathBuf {
        self.logs_folder().join("control.log")
    }

    /// One of the programs that run inside: kube-apiserver, kubectl, helm and so on.
    pub fn program(&self, name: &str) -> PathBuf {
        self.path("bin").join(name)
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.path("kubeconfig")
    }

    /// The kubeconfig of a component.
    pub fn kubeconfig_of(&self, component: &str) -> PathBuf {
        self.path("pki").join(format!("{component}.kubeconfig"))
    }

    /// A certificate (`crt`) or key (`key`).
    pub fn pki(&self, name: &str, extension: &str) -> PathBuf {
        self.path("pki").join(format!("{name}.{extension}"))
    }

    /// A file that exists once everything is up.
    pub fn ready_marker(&self) -> PathBuf {
        self.path("ready")
    }

    /// A file that exists once kube-apiserver responds. Nodes wait for it.
    pub fn api_ready_marker(&self) -> PathBuf {
        self.path("api-ready")
    }

    /// The folder of node `number`. Nodes are numbered from one.
    pub fn node(&self, number: usize) -> PathBuf {
        self.path("nodes").join(number.to_string())
    }

    /// A marker file. While it exists, the control plane keeps the node down.
    pub fn node_down_marker(&self, number: usize) -> PathBuf {
        self.node(number).join("down")
    }

    /// A file that exists while the node's processes run.
    pub fn node_running_marker(&self, number: usize) -> PathBuf {
        self.node(number).join("running")
    }

    /// The socket of the node's containerd.
    pub fn containerd_socket(&self, number: usize) -> PathBuf {
        self.node(number).join("containerd.sock")
    }

    /// One of the node's volumes, which are numbered from one.
    pub fn volume(&self, node: usize, volume: usize) -> PathBuf {
        self.node(node).join("volumes").join(volume.to_string())
    }

    /// Images that every node imports when it starts.
    pub fn images_folder(&self) -> PathBuf {
        self.path("images")
    }

    /// Reads the PID of the control plane's init process, as the host sees it.
    pub fn init_pid(&self) -> Result<u32> {
        let text = fs::read_to_string(self.path("init.pid")).context("it is not running")?;
        text.trim().parse().context("init.pid holds no process ID")
    }

    /// Saves the PID for [`Layout::init_pid`].
    pub fn save_init_pid(&self, pid: u32) -> Result<()> {
        Ok(fs::write(self.path("init.pid"), pid.to_string())?)
    }

    /// The paths that must be gone after the Kubernetes instance stops: its folder and its control groups.
    pub fn leftover_paths(&self) -> Result<Vec<PathBuf>> {
        let mut paths = cgroups::groups(&self.instance()?.cgroup())?;
        paths.push(self.root.clone());
        Ok(paths)
    }

    /// Reads the description of the Kubernetes instance.
    pub fn instance(&self) -> Result<Instance> {
        let path = self.path("instance.json");
        let text = fs::read(&path).with_context(|| format!("no {}", path.display()))?;
        Ok(serde_json::from_slice(&text)?)
    }

    /// Saves the description of the Kubernetes instance.
    pub fn save_instance(&self, instance: &Instance) -> Result<()> {
        let path = self.path("instance.json");
        Ok(fs::write(path, serde_json::to_vec(instance)?)?)
    }
}

/// The name of node `number`.
pub fn node_name(number: usize) -> String {
    format!("node-{number}")
}

/// The node's MAC address, which ends in the bytes of its IP address. It survives a crash, so ARP tables stay valid.
pub fn node_mac(number: usize) -> String {
    format!("02:00:0a:63:00:{:02x}", 10 + number)
}

/// The name of the bridge's end of the node's link.
pub fn bridge_link(number: usize) -> String {
    format!("n{number}")
}

/// Allows one or three nodes. With two, the loss of either loses the quorum.
pub fn check_nodes(node_count: usize) -> Result<()> {
    match node_count {
        1 | 3 => Ok(()),
        other => bail!("{other} nodes are not supported; use 1 or 3"),
    }
}
