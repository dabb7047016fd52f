//! One member in its own process, which is killed on drop.

use std::{
    fs::{self, File},
    net::TcpListener,
    ops::Range,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::atomic::{AtomicU16, Ordering},
    time::{Duration, Instant},
};

use crate::{
    failpoints::{self, Failpoints},
    previous::Release,
    process::{self, assert_no_panic},
    tools::tool,
};

/// Cairn and etcd both log this line when they start to serve clients.
const READY_MESSAGE: &str = "ready to serve client requests";
/// Ports for servers, below those that Linux gives to outgoing connections.
const PORTS: Range<u16> = 12_000..32_000;
/// Timeout for a start on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Linux counts CPU in hundredths of a second.
const TICKS_PER_SECOND: f64 = 100.0;
/// Indexes for [`Server::stat`]: the CPU ticks spent in user mode and in the kernel.
const STAT_USER_TIME: usize = 11;
const STAT_SYSTEM_TIME: usize = 12;
/// Timeout for a server to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Lines of a member's log that are printed when a test fails.
const LOG_TAIL_LINES: usize = 40;

/// The implementation and version that a server process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Cairn from this tree.
    Cairn,
    /// Cairn from a released commit.
    CairnRelease(Release),
    /// Real etcd, as `e2e/go.mod` pins it.
    Etcd,
    /// The previous minor version of etcd, as `e2e/etcd36/go.mod` pins it.
    Etcd36,
    /// The newest etcd 3.5, as `e2e/etcd35/go.mod` pins it.
    Etcd35,
    /// etcd 3.5.12, which does not record the promotion of a learner in its database.
    Etcd3512,
    /// etcd 3.4.23, as Debian 12 has it.
    Etcd34,
}

/// Names and values of environment variables.
type Environment = Vec<(&'static str, String)>;

/// A running member. Dropping it kills the process.
pub struct Server {
    kind: Kind,
    failpoints: Option<Failpoints>,
    child: Child,
    sync_delay: Duration,
    arguments: Vec<String>,
    environment: Environment,
    log: PathBuf,
    url: String,
}

/// The folder with the programs that cargo built, such as `target/debug`.
pub fn target_folder() -> PathBuf {
    let executable = std::env::current_exe().unwrap();
    let folder = executable.parent().unwrap();
    // Test binaries are one folder deeper than programs.
    if folder.ends_with("deps") {
        folder.parent().unwrap().to_owned()
    } else {
        folder.to_owned()
    }
}

/// The folder with the server and the operator under test: `CAIRN_PROGRAMS`, or by default the target folder.
pub fn programs_folder() -> PathBuf {
    let configured = std::env::var_os("CAIRN_PROGRAMS");
    configured.map_or_else(target_folder, PathBuf::from)
}

/// Picks a free port. It is outside the ephemeral range, so no outgoing connection takes it while a server restarts.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Multiply the PID by an arbitrary prime, so that test processes with consecutive PIDs try different ports.
    let process_offset = (std::process::id() as u16).wrapping_mul(97);
    loop {
        let next = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = PORTS.start + process_offset.wrapping_add(next) % PORTS.len() as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

/// The configuration from which a member of a cluster is started. A running member is a [`Server`].
#[derive(Clone)]
pub struct Member {
    kind: Kind,
    name: String,
    scheme: &'static str,
    peer_url: String,
    /// `None` takes a free port at each launch.
    client_url: Option<String>,
    flags: Vec<String>,
    /// The failpoints to enable at the start. `None` runs the normal binary, which has none.
    failpoints: Option<String>,
    /// The parent of the data directory, if that is not the test's folder.
    disk: Option<PathBuf>,
    sync_delay: Duration,
    environment: Environment,
}

impl Member {
    /// A member with a peer URL of its own.
    pub fn new(kind: Kind, name: &str) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            scheme: "http",
            peer_url: format!("http://127.0.0.1:{}", free_port()),
            client_url: None,
            flags: Vec::new(),
            failpoints: None,
            disk: None,
            sync_delay: Duration::ZERO,
            environment: Vec::new(),
        }
    }

    /// Runs `cairn-failpoints`, the build of Cairn that has failpoints. `failpoints` lists those to enable at the
    /// start.
    pub fn with_failpoints(mut self, failpoints: &str) -> Self {
        self.failpoints = Some(failpoints.to_owned());
        self
    }

    /// Puts the data directory under the folder `disk`. The file with the server's output stays in the test's folder.
    pub fn with_data_on(mut self, disk: &Path) -> Self {
        self.disk = Some(disk.to_owned());
        self
    }

    /// Makes each sync of a file take this much longer, as on a network disk. It needs strace.
    pub fn with_sync_delay(mut self, delay: Duration) -> Self {
        self.sync_delay = delay;
        self
    }

    /// Sets environment variables.
    pub fn with_environment(mut self, environment: Environment) -> Self {
        self.environment = environment;
        self
    }

    /// Enables TLS on all ports. These flags replace any that were added before.
    pub fn with_tls(mut self, flags: Vec<String>) -> Self {
        self.scheme = "https";
        self.peer_url = self.peer_url.replacen("http", "https", 1);
        self.flags = flags;
        self
    }

    /// Serves clients at this URL, such as that of a server which the member replaces.
    pub fn with_client_url(mut self, url: &str) -> Self {
        self.client_url = Some(url.to_owned());
        self
    }

    /// Serves the other members at this URL.
    pub fn with_peer_url(mut self, url: &str) -> Self {
        url.clone_into(&mut self.peer_url);
        self
    }

    /// Adds flags.
    pub fn with_flags(mut self, flags: Vec<String>) -> Self {
        self.flags.extend(flags);
        self
    }

    /// Changes the kind of server, for the same data directory. Drops the extra flags, which the new kind may not know.
    pub fn with_kind(mut self, kind: Kind) -> Self {
        self.kind = kind;
        self.flags.clear();
        self
    }

    /// The member's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The URL at which other members reach this member.
    pub fn peer_url(&self) -> &str {
        &self.peer_url
    }

    /// The member's entry in `--initial-cluster`: `name=peer URL`.
    pub fn initial_cluster_entry(&self) -> String {
        format!("{}={}", self.name, self.peer_url)
    }

    /// Starts the member, but does not wait until it serves: the first members of a cluster wait for each other.
    /// `state` is the value of `--initial-cluster-state`, `new` or `existing`.
    pub fn launch(&self, folder: &Path, cluster: &[&Member], state: &str) -> Server {
        let initial_cluster: Vec<String> = cluster
            .iter()
            .map(|member| member.initial_cluster_entry())
            .collect();
        let free_url = || format!("{}://127.0.0.1:{}", self.scheme, free_port());
        let url = self.client_url.clone().unwrap_or_else(free_url);
        let data_dir = self.disk.as_deref().unwrap_or(folder).join(&self.name);
        let mut arguments = vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--listen-peer-urls={}", self.peer_url),
            format!("--initial-advertise-peer-urls={}", self.peer_url),
            format!("--initial-cluster={}", initial_cluster.join(",")),
            format!("--initial-cluster-state={state}"),
        ];
        arguments.extend(self.flags.iter().cloned());

        let log = folder.join(format!("{}.log", self.name));
        let failpoints = self.failpoints.as_deref().map(Failpoints::new);
        let environment = self.environment.clone();
        Server::launch(
            self.kind,
            failpoints,
            self.sync_delay,
            arguments,
            environment,
            log,
            url,
        )
    }
}

impl Server {
    /// Bootstraps a cluster of these members, each in its own folder under `folder`, and waits until all serve.
    pub fn start_cluster(folder: &Path, members: &[Member]) -> Vec<Self> {
        let all: Vec<&Member> = members.iter().collect();
        let launch = |member: &Member| member.launch(folder, &all, "new");
        let mut servers: Vec<Self> = members.iter().map(launch).collect();
        servers.iter_mut().for_each(Self::wait_ready);
        servers
    }

    /// Starts a single member in `folder` and waits until it serves. Cairn and etcd get the same member and cluster ID,
    /// so that tests can compare their complete responses.
    pub fn start(kind: Kind, folder: &Path, extra_flags: &[&str]) -> Self {
        let mut server =
            Self::launch_single(kind, &folder.join("data"), folder.join("log"), extra_flags);
        server.wait_ready();
        server
    }

    /// Starts a single member with the data directory `data` and its output in the file `log`. Does not wait.
    pub fn launch_single(kind: Kind, data: &Path, log: PathBuf, extra_flags: &[&str]) -> Self {
        let client_port = free_port();
        let peer_port = free_port();
        let url = format!("http://127.0.0.1:{client_port}");
        // The advertised URLs are constant and unused. The IDs are derived from the peer URL, so they are constant too.
        let mut arguments = vec![
            "--name=m".to_owned(),
            format!("--data-dir={}", data.display()),
            format!("--listen-client-urls={url}"),
            "--advertise-client-urls=http://127.0.0.1:1".to_owned(),
            format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"),
            "--initial-advertise-peer-urls=http://127.0.0.1:2".to_owned(),
            "--initial-cluster=m=http://127.0.0.1:2".to_owned(),
        ];
        arguments.extend(extra_flags.iter().map(|&argument| argument.to_owned()));

        let (failpoints, environment) = (None, Vec::new());
        Self::launch(
            kind,
            failpoints,
            Duration::ZERO,
            arguments,
            environment,
            log,
            url,
        )
    }

    fn launch(
        kind: Kind,
        failpoints: Option<Failpoints>,
        sync_delay: Duration,
        arguments: Vec<String>,
        environment: Environment,
        log: PathBuf,
        url: String,
    ) -> Self {
        Self {
            kind,
            child: spawn(
                kind,
                failpoints.as_ref(),
                sync_delay,
                &arguments,
                &environment,
                &log,
            ),
            failpoints,
            sync_delay,
            arguments,
            environment,
            log,
            url,
        }
    }

    /// The implementation and version that this server runs.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Adds flags for the next start.
    pub fn add_flags(&mut self, flags: &[&str]) {
        self.arguments
            .extend(flags.iter().map(|flag| (*flag).to_owned()));
    }

    /// The server's client URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The ID of the server's process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The CPU time that the server has used, in seconds.
    pub fn cpu(&self) -> f64 {
        (self.stat(STAT_USER_TIME) + self.stat(STAT_SYSTEM_TIME)) / TICKS_PER_SECOND
    }

    /// A numeric field of `/proc/PID/stat`. Index 0 is the first field after the program's name.
    pub fn stat(&self, field: usize) -> f64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).unwrap();
        let (_, fields) = stat.rsplit_once(") ").unwrap();
        fields.split(' ').nth(field).unwrap().parse().unwrap()
    }

    /// The server's output since its last start.
    pub fn log(&self) -> String {
        crate::process::read_log(&self.child, &self.log)
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        // The server may have exited already. Tests that care check its exit status themselves.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGTERM and waits until the server exits.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal("TERM");
        let began = Instant::now();
        loop {
            if let Some(status) = self.exit_status() {
                return status;
            }
            assert!(began.elapsed() < STOP_TIMEOUT, "still there after SIGTERM");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Starts the server again on the same data directory, and waits until it serves.
    pub fn restart(&mut self) {
        self.relaunch();
        self.wait_ready();
    }

    /// Starts the server again on the same data directory, but does not wait until it serves.
    pub fn relaunch(&mut self) {
        // Check the log of the previous run first, because the new process overwrites it.
        self.assert_no_panic();
        let failpoints = self.failpoints.as_ref();
        self.child = spawn(
            self.kind,
            failpoints,
            self.sync_delay,
            &self.arguments,
            &self.environment,
            &self.log,
        );
    }

    /// The handle that enables and disables the server's failpoints.
    ///
    /// # Panics
    /// If the server was started without failpoints.
    pub fn failpoints(&mut self) -> &mut Failpoints {
        self.failpoints.as_mut().unwrap()
    }

    /// Sends a signal, such as `STOP`.
    pub fn signal(&self, name: &str) {
        process::signal(self.child.id(), name);
    }

    /// Whether the server has logged that it serves clients, since its last start.
    pub fn is_ready(&self) -> bool {
        self.log().contains(READY_MESSAGE)
    }

    /// The server's exit status, or `None` while it is running.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    fn assert_no_panic(&self) {
        if self.kind != Kind::Etcd {
            assert_no_panic(&self.log);
        }
    }

    /// Waits until the server serves clients.
    pub fn wait_ready(&mut self) {
        self.wait_ready_within(START_TIMEOUT);
    }

    /// Like [`Server::wait_ready`] with a given timeout, for a member whose start takes long.
    pub fn wait_ready_within(&mut self, limit: Duration) {
        let began = Instant::now();
        while !self.is_ready() {
            if let Some(status) = self.exit_status() {
                panic!("{:?} ended with {status}:\n{}", self.kind, self.log());
            }
            assert!(began.elapsed() < limit, "not ready:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The log is deleted with the test's folder, so print it now.
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
            eprintln!("the end of the log of {}:\n{}", self.url, tail.join("\n"));
        }
        self.kill();
        self.assert_no_panic();
    }
}

/// The path of the binary for a kind of server.
pub fn program(kind: Kind) -> PathBuf {
    match kind {
        Kind::Cairn => programs_folder().join("cairn"),
        Kind::CairnRelease(release) => release.program("cairn"),
        Kind::Etcd => tool("etcd"),
        Kind::Etcd36 => tool("etcd36"),
        Kind::Etcd35 => tool("etcd35"),
        Kind::Etcd3512 => tool("etcd3512"),
        Kind::Etcd34 => tool("etcd34"),
    }
}

/// Starts the server's process, with its standard output and standard error in the file `log`.
fn spawn(
    kind: Kind,
    failpoints: Option<&Failpoints>,
    sync_delay: Duration,
    arguments: &[String],
    environment: &Environment,
    log: &Path,
) -> Child {
    let binary = match failpoints {
        Some(_) => failpoints::program(),
        None => program(kind),
    };

    let mut command = if sync_delay.is_zero() {
        Command::new(&binary)
    } else {
        with_slow_syncs(&binary, sync_delay)
    };

    let log = File::create(log).unwrap();
    command
        .args(arguments)
        // Servers read flags from environment variables, so none may be inherited from the test.
        .env_clear()
        .envs(environment.iter().cloned())
        .envs(
            failpoints
                .map(Failpoints::environment)
                .into_iter()
                .flatten(),
        )
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap_or_else(|error| panic!("could not run {:?}: {error}", command.get_program()))
}

/// A command that runs `binary` with delayed syncs. The server keeps the command's process ID, and strace ends with it.
/// A seccomp filter lets all other system calls pass at full speed.
fn with_slow_syncs(binary: &Path, delay: Duration) -> Command {
    let micros = delay.as_micros();
    let mut strace = Command::new("strace");
    strace.args(["--daemonize", "--follow-forks", "--seccomp-bpf"]);
    // strace stops a new thread at every system call until it has made a traced one. Each begins with one of the last two.
    strace.args([
        "--output=/dev/null",
        "--trace=fsync,fdatasync,set_robust_list,sigaltstack",
    ]);
    strace.arg(format!("--inject=fsync,fdatasync:delay_exit={micros}us"));
    strace.arg(binary);
    strace
}
