//! The only process of a Kubernetes instance outside its Linux namespaces. It creates the Kubernetes instance's folder
//! and control groups, and starts the control plane. It removes everything on request, when the control plane exits, or
//! when its own parent exits. If it is killed, the kernel kills the rest, and the next supervisor removes the remains.

use std::{
    env,
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

use crate::k8s::{
    cgroups, config,
    control::self_in_new_namespaces,
    layout::{Instance, Layout, Store, check_nodes},
    machine, process,
};

/// The programs that a Kubernetes instance needs on the host, as (program, Debian package).
const REQUIRED_PROGRAMS: [(&str, &str); 9] = [
    ("unshare", "util-linux"),
    ("setpriv", "util-linux"),
    ("mount", "mount"),
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("containerd", "containerd"),
    ("ctr", "containerd"),
    ("runc", "runc"),
    ("busybox", "busybox-static"),
];
/// Timeout for a start.
const START_TIMEOUT: Duration = Duration::from_secs(420);
/// Timeout for a Kubernetes instance to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the init process of the Linux namespaces to appear.
const INIT_TIMEOUT: Duration = Duration::from_secs(20);
/// A one-byte command on the supervisor's standard input: stay running after the parent exits.
const DETACH: u8 = b's';
/// A command on the supervisor's standard input: keep the logs.
pub const KEEP_LOGS: u8 = b'k';
/// The name prefix of the temporary folders of instances.
pub const TEMP_FOLDER_PREFIX: &str = "cairn-k8s-";

/// How a Kubernetes instance is run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The Kubernetes instance's folder, which the supervisor creates and removes.
    pub dir: PathBuf,
    /// The number of nodes: one or three.
    pub nodes: usize,
    /// What kube-apiserver keeps its objects in.
    pub store: Store,
    /// The folder to which the logs are copied if the Kubernetes instance or its test fails.
    pub logs: PathBuf,
    /// A lock file that is held while the Kubernetes instance runs, if only one instance is allowed.
    pub lock: Option<PathBuf>,
}

/// Runs a Kubernetes instance until it is stopped or fails, and then removes it.
pub fn supervise(options: &Options) -> Result<()> {
    let _lock = match &options.lock {
        Some(path) => Some(lock(path)?),
        None => None,
    };
    check_nodes(options.nodes)?;
    check_prerequisites()?;
    machine::load_bridge_filter()?;
    cgroups::remove_orphaned()?;

    let layout = Layout::new(&options.dir)?;
    let supervisor_pid = std::process::id();
    let instance = Instance {
        node_count: options.nodes,
        store: options.store,
        supervisor_pid,
        supervisor_start_time: process::start_time(supervisor_pid)
            .context("this process has no start time")?,
    };

    remove_folder(layout.root())?;
    fs::create_dir_all(layout.root())?;
    layout.save_instance(&instance)?;

    // Clean up even if the instance failed. Its error takes precedence over an error of the cleanup.
    let result = run(&layout, &instance, options);
    let cleanup_result = clean_up(&layout, &instance);
    result.and(cleanup_result)
}

fn run(layout: &Layout, instance: &Instance, options: &Options) -> Result<()> {
    config::write(layout, instance)?;
    cgroups::create(&instance.cgroup(), instance.node_count)?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let reason = runtime.block_on(run_control_plane(layout))?;
    if reason != StopReason::Requested {
        let logs = copy_logs(layout, &options.logs)?;
        println!("its logs are in {}", logs.display());
    }
    match reason {
        StopReason::Failed(details) => bail!("the control plane ended: {details}"),
        _ => Ok(()),
    }
}

/// Why a Kubernetes instance ended.
#[derive(Debug, PartialEq, Eq)]
enum StopReason {
    /// A stop was requested, or the parent exited.
    Requested,
    /// Like `Requested`, and the logs must be kept.
    RequestedKeepingLogs,
    /// The control plane exited.
    Failed(String),
}

/// Starts the control plane and waits for the first reason to stop.
async fn run_control_plane(layout: &Layout) -> Result<StopReason> {
    let mut control = self_in_new_namespaces()?;
    control.arg("control").arg("--dir").arg(layout.root());
    control.stdout(File::create(layout.progress_log())?);
    control.stderr(File::create(layout.control_log())?);
    let mut child = tokio::process::Command::from(control)
        .kill_on_drop(true)
        .spawn()
        .context("could not start unshare")?;
    let unshare_pid = child.id().context("unshare has a process ID")?;

    let mut commands = read_commands();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let init_pid = find_init_pid(&mut child, unshare_pid, layout);
    let reason = tokio::select! {
        status = child.wait() => StopReason::Failed(format!(
            "{}; the end of its log:\n{}", status?, process::tail(&layout.control_log())
        )),
        _ = terminate.recv() => StopReason::Requested,
        _ = interrupt.recv() => StopReason::Requested,
        reason = wait_for_stop_request(&mut commands) => reason,
    };

    // Prefer to kill the init process. It exits only after all other processes of its Linux namespaces, and unshare
    // waits for it. So no process is left once unshare has exited.
    match init_pid {
        Some(init_pid) => process::kill(init_pid),
        None => process::kill(unshare_pid),
    }
    child.wait().await?;
    Ok(reason)
}

/// Finds the init process of the Linux namespaces. `None` if unshare exited before starting it.
fn find_init_pid(
    child: &mut tokio::process::Child,
    unshare_pid: u32,
    layout: &Layout,
) -> Option<u32> {
    let found = process::wait_for("the first process", INIT_TIMEOUT, || {
        if child.try_wait()?.is_some() {
            bail!("unshare ended");
        }
        Ok(process::children(unshare_pid).first().copied())
    });
    let init_pid = found.ok()?;
    // If the PID cannot be saved, the commands that try to enter the instance report the error.
    let _ = layout.save_init_pid(init_pid);
    Some(init_pid)
}

/// Reads the parent's commands from standard input, one byte each. The channel closes when the parent exits.
fn read_commands() -> mpsc::Receiver<u8> {
    let (sender, receiver) = mpsc::channel(4);
    thread::spawn(move || {
        for byte in io::stdin().lock().bytes() {
            let Ok(byte) = byte else { return };
            if sender.blocking_send(byte).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Waits until the parent closes the supervisor's standard input. After [`DETACH`], it never returns.
async fn wait_for_stop_request(commands: &mut mpsc::Receiver<u8>) -> StopReason {
    let mut keeps_logs = false;
    loop {
        match commands.recv().await {
            Some(DETACH) => std::future::pending().await,
            Some(KEEP_LOGS) => keeps_logs = true,
            Some(_) => {}
            None if keeps_logs => return StopReason::RequestedKeepingLogs,
            None => return StopReason::Requested,
        }
    }
}

/// Removes the Kubernetes instance's control groups and its folder. The folder is removed even if the groups cannot be.
fn clean_up(layout: &Layout, instance: &Instance) -> Result<()> {
    let cgroups_result = cgroups::remove(&instance.cgroup());
    remove_folder(layout.root())?;
    cgroups_result
}

fn remove_folder(folder: &Path) -> Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("could not remove {}", folder.display()))
        }
        _ => Ok(()),
    }
}

/// Copies the Kubernetes instance's logs to the folder `to`, where they replace those of an earlier run.
fn copy_logs(layout: &Layout, to: &Path) -> Result<PathBuf> {
    remove_folder(to)?;
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
    }
    let from = layout.logs_folder().display().to_string();
    process::run("cp", &["-r", &from, &to.display().to_string()])?;
    Ok(to.to_owned())
}

/// Checks the host's prerequisites before anything is created.
fn check_prerequisites() -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "namespaces, control groups and containers need root; run it as root"
    );

    let missing = REQUIRED_PROGRAMS
        .iter()
        .filter(|(program, _)| process::find(program).is_none());
    let mut packages: Vec<&str> = missing.map(|&(_, package)| package).collect();
    if !Path::new(config::CNI_PLUGIN_FOLDER).join("bridge").exists() {
        packages.push("containernetworking-plugins");
    }
    packages.dedup();
    ensure!(
        packages.is_empty(),
        "these Debian packages are missing: {0}; run `make deps` or apt-get install {0}",
        packages.join(" ")
    );

    // Try to create the Linux namespaces now, to fail early with a clear message.
    process::run(
        "unshare",
        &[
            "--net", "--mount", "--pid", "--ipc", "--uts", "--fork", "true",
        ],
    )
    .context("this machine does not allow namespaces; a container needs --privileged")?;
    Ok(())
}

/// Takes an exclusive lock on the file at `path`, or fails at once. The lock is held until the result is dropped.
fn lock(path: &Path) -> Result<File> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => {
            bail!("a Kubernetes is running already; `make k8s-down` ends it")
        }
        Err(fs::TryLockError::Error(error)) => Err(error.into()),
    }
}

/// Starts a supervisor, which stops with this process unless it reads [`DETACH`] from its standard input. Its output
/// goes to the file `output` if one is given, and otherwise to this process's output.
pub fn start(program: &Path, options: &Options, output: Option<&File>) -> Result<Child> {
    let mut supervisor = Command::new(program);
    supervisor.arg("supervise");
    supervisor.arg("--dir").arg(&options.dir);
    supervisor.args(["--nodes", &options.nodes.to_string()]);
    let store = match options.store {
        Store::Cairn => "cairn",
        Store::Etcd => "etcd",
    };
    supervisor.args(["--store", store]);
    supervisor.arg("--logs").arg(&options.logs);
    if let Some(lock) = &options.lock {
        supervisor.arg("--lock").arg(lock);
    }

    supervisor.stdin(Stdio::piped());
    if let Some(output) = output {
        supervisor.stdout(output.try_clone()?);
        supervisor.stderr(output.try_clone()?);
    }
    // In its own process group, the supervisor does not receive the terminal's signals, such as Ctrl-C.
    std::os::unix::process::CommandExt::process_group(&mut supervisor, 0);
    supervisor
        .spawn()
        .with_context(|| format!("could not run {}", program.display()))
}

/// Waits until the Kubernetes instance is ready, and passes each new line of its progress log to `show_progress`.
pub fn wait_ready(
    layout: &Layout,
    supervisor: &mut Child,
    mut show_progress: impl FnMut(&str),
) -> Result<()> {
    let mut shown_bytes = 0;
    process::wait_for("Kubernetes", START_TIMEOUT, || {
        let text = fs::read_to_string(layout.progress_log()).unwrap_or_default();
        if let Some(new_lines) = text
            .get(shown_bytes..)
            .filter(|new_lines| new_lines.ends_with('\n'))
        {
            show_progress(new_lines);
            shown_bytes = text.len();
        }
        if let Some(status) = supervisor.try_wait()? {
            bail!("it did not start: the supervisor ended with {status}");
        }
        Ok(layout.ready_marker().exists().then_some(()))
    })
}

/// The options of the Kubernetes instance that `make k8s-up` starts. Each user has one, in the user's cache folder.
fn user_options(nodes: usize, store: Store) -> Result<Options> {
    let cache = match env::var_os("XDG_CACHE_HOME").filter(|cache| !cache.is_empty()) {
        Some(cache) => PathBuf::from(cache),
        None => PathBuf::from(env::var_os("HOME").context("HOME is not set")?).join(".cache"),
    };
    let folder = cache.join("cairn/k8s");
    Ok(Options {
        dir: folder.join("run"),
        nodes,
        store,
        logs: folder.join("logs"),
        lock: Some(folder.join("lock")),
    })
}

/// The file layout of this user's Kubernetes instance.
pub fn user_instance_layout() -> Result<Layout> {
    // The folder does not depend on the number of nodes or on the store.
    Layout::new(&user_options(1, Store::Cairn)?.dir)
}

/// Starts this user's Kubernetes instance and prints how to use it.
pub fn up(nodes: usize, store: Store) -> Result<()> {
    check_nodes(nodes)?;
    let options = user_options(nodes, store)?;
    let layout = Layout::new(&options.dir)?;
    // The supervisor takes the lock too, but by then the folder of a running instance would be removed.
    if let Some(lock_path) = &options.lock {
        drop(lock(lock_path)?);
    }
    check_prerequisites()?;

    println!("starting {nodes} node(s) on {store:?}");
    remove_folder(layout.root())?;
    let program = env::current_exe()?;
    let supervisor_output = tempfile::NamedTempFile::new()?;
    let mut supervisor = start(&program, &options, Some(supervisor_output.as_file()))?;
    let start_result = wait_ready(&layout, &mut supervisor, |text| print!("{text}"));
    if start_result.is_err() {
        // Stop the supervisor by closing its standard input, and show what it printed.
        send_command(&mut supervisor, KEEP_LOGS);
        drop(supervisor.stdin.take());
        supervisor.wait()?;
        print!("{}", fs::read_to_string(supervisor_output.path())?);
    }
    start_result?;

    send_command(&mut supervisor, DETACH);
    let wrappers_folder = write_wrappers(&layout, &program)?;
    println!(
        "Kubernetes is up: {nodes} node(s), objects in {store:?}, no network outside.
  export PATH={wrappers_folder}:$PATH   # kubectl, helm and etcdctl inside of it
  kubectl get nodes
  kubeconfig: {kubeconfig} (for programs run by `{program} exec -- PROGRAM`)
  make k8s-down                  # removes all of it",
        wrappers_folder = wrappers_folder.display(),
        kubeconfig = layout.kubeconfig().display(),
        program = program.display(),
    );
    Ok(())
}

/// Sends a command to the supervisor. A failed write is ignored: the supervisor has exited, and its status says why.
pub fn send_command(supervisor: &mut Child, command: u8) {
    if let Some(stdin) = &mut supervisor.stdin {
        let _ = stdin.write_all(&[command]);
    }
}

fn wrappers_folder(layout: &Layout) -> PathBuf {
    layout.root().with_file_name("bin")
}

/// Writes wrapper scripts that run commands inside the Kubernetes instance, and returns their folder. Also installs the
/// kubectl plugin. `k8s_program` is the path of this program.
fn write_wrappers(layout: &Layout, k8s_program: &Path) -> Result<PathBuf> {
    use std::os::unix::fs::{PermissionsExt, symlink};
    let plugin = layout.program("kubectl-cairn");
    symlink(k8s_program.with_file_name("kubectl-cairn"), plugin)?;

    let folder = wrappers_folder(layout);
    fs::create_dir_all(&folder)?;
    let k8s_program = k8s_program.display();
    for name in ["kubectl", "helm", "etcdctl"] {
        let path = folder.join(name);
        fs::write(
            &path,
            format!("#!/bin/sh\nexec '{k8s_program}' {name} \"$@\"\n"),
        )?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    Ok(folder)
}

/// Stops this user's Kubernetes instance. It is no error if there is none.
pub fn down() -> Result<()> {
    // Only the folder is needed, which does not depend on the number of nodes or on the store.
    let options = user_options(1, Store::Cairn)?;
    let layout = Layout::new(&options.dir)?;
    let running = layout.instance().ok().filter(Instance::is_alive);
    if let Some(instance) = running {
        process::run("kill", &["-TERM", &instance.supervisor_pid.to_string()])?;
        process::wait_for("the instance to end", STOP_TIMEOUT, || {
            Ok((!instance.is_alive()).then_some(()))
        })?;
        println!("the Kubernetes and all that belonged to it is gone");
    } else {
        println!("no Kubernetes is running in {}", layout.root().display());
    }

    cgroups::remove_orphaned()?;
    // They are on the user's PATH, where they would hide the real kubectl and helm.
    remove_folder(&wrappers_folder(&layout))?;
    remove_folder(layout.root())
}

/// Removes the temporary folders in `parent` that were left by test instances whose supervisor was killed.
pub fn remove_orphaned_folders(parent: &Path) -> Result<()> {
    for entry in fs::read_dir(parent)?.flatten() {
        let path = entry.path();
        let is_ours = entry
            .file_name()
            .to_string_lossy()
            .starts_with(TEMP_FOLDER_PREFIX);
        if !is_ours {
            continue;
        }
        // A folder without the description of its instance is still being created.
        let Ok(instance) = Layout::new(&path).and_then(|layout| layout.instance()) else {
            continue;
        };
        if !instance.is_alive() {
            remove_folder(&path)?;
        }
    }
    Ok(())
}
