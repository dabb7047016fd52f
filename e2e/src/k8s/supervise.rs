//! The only process of an instance outside its namespaces. It creates the instance's folder and control groups, and
//! starts the control plane. It removes everything on request, when the control plane exits, or when its own parent
//! exits. If it is killed, the kernel kills the rest, and the next supervisor removes the remains.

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
    binaries, cgroups, config,
    control::namespaces,
    layout::{Instance, Layout, Store, check_nodes},
    process,
};

/// The programs that the launcher needs, with their Debian packages.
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
/// Timeout for a start, not counting the build.
const START_TIMEOUT: Duration = Duration::from_secs(420);
/// Timeout for an instance to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the init process of the namespaces to appear.
const INIT_TIMEOUT: Duration = Duration::from_secs(20);
/// A command on the supervisor's standard input: keep running after the parent exits.
const DETACH: u8 = b's';
/// A command on the supervisor's standard input: keep the logs.
pub const KEEP_LOGS: u8 = b'k';
/// The name prefix of the temporary folders of instances.
pub const PREFIX: &str = "cairn-k8s-";

/// How an instance is run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Its folder, made and removed by the supervisor.
    pub dir: PathBuf,
    /// One or three.
    pub nodes: usize,
    /// What kube-apiserver keeps its objects in.
    pub store: Store,
    /// Where the logs are copied to when it fails.
    pub logs: PathBuf,
    /// A lock file that is held while it runs, if only one instance is allowed.
    pub lock: Option<PathBuf>,
}

/// Runs an instance to its end.
pub fn supervise(options: &Options) -> Result<()> {
    let _lock = match &options.lock {
        Some(path) => Some(lock(path)?),
        None => None,
    };
    check_nodes(options.nodes)?;
    preflight()?;
    cgroups::sweep()?;

    let layout = Layout::new(&options.dir)?;
    let supervisor = std::process::id();
    let instance = Instance {
        nodes: options.nodes,
        store: options.store,
        supervisor,
        since: process::start_time(supervisor).context("this process has no start time")?,
    };

    remove_folder(layout.root())?;
    fs::create_dir_all(layout.root())?;
    layout.save_instance(&instance)?;

    let result = run(&layout, &instance, options);
    let cleaned = clean(&layout, &instance);
    result.and(cleaned)
}

fn run(layout: &Layout, instance: &Instance, options: &Options) -> Result<()> {
    config::write(layout, instance)?;
    cgroups::create(&instance.cgroup(), instance.nodes)?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let reason = runtime.block_on(run_control_plane(layout))?;
    if reason != StopReason::Requested {
        let logs = keep_logs(layout, &options.logs)?;
        println!("its logs are in {}", logs.display());
    }
    match reason {
        StopReason::Failed(details) => bail!("the control plane ended: {details}"),
        _ => Ok(()),
    }
}

/// Why an instance ended.
#[derive(Debug, PartialEq, Eq)]
enum StopReason {
    /// A stop was requested, or the parent exited.
    Requested,
    /// Like `Requested`, and the logs must be kept.
    RequestedWithLogs,
    /// The control plane exited.
    Failed(String),
}

/// Starts the control plane and waits for the first reason to stop.
async fn run_control_plane(layout: &Layout) -> Result<StopReason> {
    let mut control = namespaces()?;
    control.arg("control").arg("--dir").arg(layout.root());
    control.stdout(File::create(layout.progress())?);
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
        reason = wait_for_parent(&mut commands) => reason,
    };

    // The init process exits only after all other processes of its namespaces, and unshare waits for it.
    match init_pid {
        Some(init_pid) => process::kill(init_pid),
        None => process::kill(unshare_pid),
    }
    child.wait().await?;
    Ok(reason)
}

/// Finds the init process of the namespaces. `None` if unshare exited before starting it.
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
    // If this fails, commands that try to enter the instance report it.
    let _ = layout.save_init(init_pid);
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

async fn wait_for_parent(commands: &mut mpsc::Receiver<u8>) -> StopReason {
    let mut keeps_logs = false;
    loop {
        match commands.recv().await {
            Some(DETACH) => std::future::pending().await,
            Some(KEEP_LOGS) => keeps_logs = true,
            Some(_) => {}
            None if keeps_logs => return StopReason::RequestedWithLogs,
            None => return StopReason::Requested,
        }
    }
}

fn clean(layout: &Layout, instance: &Instance) -> Result<()> {
    let groups = cgroups::remove(&instance.cgroup());
    remove_folder(layout.root())?;
    groups
}

fn remove_folder(folder: &Path) -> Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("could not remove {}", folder.display()))
        }
        _ => Ok(()),
    }
}

/// Replaces the logs of an earlier run.
fn keep_logs(layout: &Layout, to: &Path) -> Result<PathBuf> {
    remove_folder(to)?;
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
    }
    let from = layout.logs().display().to_string();
    process::run("cp", &["-r", &from, &to.display().to_string()])?;
    Ok(to.to_owned())
}

/// Checks the host's prerequisites before anything is created.
fn preflight() -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "namespaces, control groups and containers need root; run it as root"
    );

    let missing = REQUIRED_PROGRAMS
        .iter()
        .filter(|(program, _)| process::find(program).is_none());
    let mut packages: Vec<&str> = missing.map(|&(_, package)| package).collect();
    if !Path::new(config::CNI).join("bridge").exists() {
        packages.push("containernetworking-plugins");
    }
    packages.dedup();
    ensure!(
        packages.is_empty(),
        "these Debian packages are missing: {0}; run `make deps` or apt-get install {0}",
        packages.join(" ")
    );

    process::run(
        "unshare",
        &[
            "--net", "--mount", "--pid", "--ipc", "--uts", "--fork", "true",
        ],
    )
    .context("this machine does not allow namespaces; a container needs --privileged")?;
    Ok(())
}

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

/// Starts a supervisor that stops with this process, unless it receives [`DETACH`]. It writes errors to `output`, or to
/// this process's standard error.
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
    // Keeps the terminal's signals, such as Ctrl-C, away from it.
    std::os::unix::process::CommandExt::process_group(&mut supervisor, 0);
    supervisor
        .spawn()
        .with_context(|| format!("could not run {}", program.display()))
}

/// Waits until the instance is up; `show` gets the progress.
pub fn wait_ready(
    layout: &Layout,
    supervisor: &mut Child,
    mut show: impl FnMut(&str),
) -> Result<()> {
    let mut shown = 0;
    process::wait_for("Kubernetes", START_TIMEOUT, || {
        let text = fs::read_to_string(layout.progress()).unwrap_or_default();
        if let Some(more) = text.get(shown..).filter(|more| more.ends_with('\n')) {
            show(more);
            shown = text.len();
        }
        if let Some(status) = supervisor.try_wait()? {
            bail!("it did not start: the supervisor ended with {status}");
        }
        Ok(layout.ready().exists().then_some(()))
    })
}

/// The options of this user's instance.
fn user_options(nodes: usize, store: Store) -> Result<Options> {
    let cache = match env::var_os("XDG_CACHE_HOME") {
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

/// The folder of this user's instance.
pub fn own_layout() -> Result<Layout> {
    Layout::new(&user_options(1, Store::Cairn)?.dir)
}

/// Starts this user's instance and prints how to use it.
pub fn up(nodes: usize, store: Store) -> Result<()> {
    check_nodes(nodes)?;
    let options = user_options(nodes, store)?;
    let layout = Layout::new(&options.dir)?;
    // The supervisor checks this too, but only after minutes of building.
    if let Some(lock_path) = &options.lock {
        drop(lock(lock_path)?);
    }
    preflight()?;

    println!("building Kubernetes (minutes for the first time)");
    binaries::kubernetes(store)?;
    binaries::helm()?;

    println!("starting {nodes} node(s) on {store:?}");
    remove_folder(layout.root())?;
    let program = env::current_exe()?;
    let errors = tempfile::NamedTempFile::new()?;
    let mut supervisor = start(&program, &options, Some(errors.as_file()))?;
    let waited = wait_ready(&layout, &mut supervisor, |text| print!("{text}"));
    if waited.is_err() {
        send_command(&mut supervisor, KEEP_LOGS);
        drop(supervisor.stdin.take());
        supervisor.wait()?;
        print!("{}", fs::read_to_string(errors.path())?);
    }
    waited?;

    send_command(&mut supervisor, DETACH);
    let wrappers = write_wrappers(&layout, &program)?;
    println!(
        "Kubernetes is up: {nodes} node(s), objects in {store:?}, no network outside.
  export PATH={wrappers}:$PATH   # kubectl, helm and etcdctl inside of it
  kubectl get nodes
  kubeconfig: {kubeconfig} (for programs run by `{program} exec -- PROGRAM`)
  make k8s-down                  # removes all of it",
        wrappers = wrappers.display(),
        kubeconfig = layout.kubeconfig().display(),
        program = program.display(),
    );
    Ok(())
}

/// Sends a command to the supervisor. If it has exited, its exit status reports that.
pub fn send_command(supervisor: &mut Child, command: u8) {
    if let Some(stdin) = &mut supervisor.stdin {
        let _ = stdin.write_all(&[command]);
    }
}

/// Writes wrapper scripts that run commands inside the instance, and installs the kubectl plugin there.
fn write_wrappers(layout: &Layout, program: &Path) -> Result<PathBuf> {
    use std::os::unix::fs::{PermissionsExt, symlink};
    let plugin = layout.program("kubectl-cairn");
    symlink(program.with_file_name("cairn-operator"), plugin)?;

    let folder = layout.root().with_file_name("bin");
    fs::create_dir_all(&folder)?;
    let program = program.display();
    for name in ["kubectl", "helm", "etcdctl"] {
        let path = folder.join(name);
        fs::write(
            &path,
            format!("#!/bin/sh\nexec '{program}' {name} \"$@\"\n"),
        )?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    Ok(folder)
}

/// Stops this user's instance. It is no error if there is none.
pub fn down() -> Result<()> {
    let options = user_options(1, Store::Cairn)?;
    let layout = Layout::new(&options.dir)?;
    let running = layout.instance().ok().filter(Instance::is_alive);
    if let Some(instance) = running {
        process::run("kill", &["-TERM", &instance.supervisor.to_string()])?;
        process::wait_for("the instance to end", STOP_TIMEOUT, || {
            Ok((!instance.is_alive()).then_some(()))
        })?;
        println!("the Kubernetes and all that belonged to it is gone");
    } else {
        println!("no Kubernetes is running");
    }

    cgroups::sweep()?;
    remove_folder(layout.root())
}

/// Removes the folders of instances of tests whose supervisor was killed.
pub fn sweep_folders(parent: &Path) -> Result<()> {
    for entry in fs::read_dir(parent)?.flatten() {
        let path = entry.path();
        let is_ours = entry.file_name().to_string_lossy().starts_with(PREFIX);
        // A folder without a description is still being created.
        let Some(instance) = is_ours
            .then(|| Layout::new(&path).ok()?.instance().ok())
            .flatten()
        else {
            continue;
        };
        if !instance.is_alive() {
            remove_folder(&path)?;
        }
    }
    Ok(())
}
