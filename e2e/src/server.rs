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

/// Both log this line when they serve clients.
const READY_MESSAGE: &str = "ready to serve client requests";
/// Ports for servers, below those that Linux gives to outgoing connections.
const PORTS: Range<u16> = 12_000..32_000;
/// Timeout for a start on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Linux counts CPU in hundredths of a second.
const TICKS_PER_SECOND: f64 = 100.0;
/// The fields of `/proc/PID/stat` with the ticks in user mode and in the kernel.
const STAT_USER_TIME: usize = 11;
const STAT_SYSTEM_TIME: usize = 12;
/// Timeout for a server to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Lines of a member's log that are printed when a test fails.
const LAST_LINES: usize = 40;

/// Which server a process is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Cairn from this tree.
    Cairn,
    /// Cairn from a released commit.
    CairnBefore(Release),
    /// Real etcd, as `e2e/go.mod` pins it.
    Etcd,
    /// The previous minor version of etcd, as `e2e/etcd36/go.mod` pins it.
    Etcd36,
    /// The newest etcd 3.5, as `e2e/etcd35/go.mod` pins it.
    Etcd35,
    /// etcd 3.5.12, which stores no promotion of a learner in its database.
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
    arguments: Vec<String>,
    environment: Environment,
    log: PathBuf,
    url: String,
}

/// Where cargo put what it built.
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

/// The folder with the server and the operator under test: that of this build, or `CAIRN_PROGRAMS`.
pub fn programs() -> PathBuf {
    let given = std::env::var_os("CAIRN_PROGRAMS");
    given.map_or_else(target_folder, PathBuf::from)
}

/// Picks a free port. It is outside the ephemeral range, so no outgoing connection takes it while a server restarts.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = std::process::id() as u16;
    loop {
        let next = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = PORTS.start + start.wrapping_mul(97).wrapping_add(next) % PORTS.len() as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

/// How a member is started.
#[derive(Clone)]
pub struct Member {
    kind: Kind,
    name: String,
    scheme: &'static str,
    peer_url: String,
    flags: Vec<String>,
    failpoints: Option<String>,
    disk: Option<PathBuf>,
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
            flags: Vec::new(),
            failpoints: None,
            disk: None,
            environment: Vec::new(),
        }
    }

    /// Runs the binary with failpoints (Cairn only). `terms` lists the failpoints to enable at the start.
    pub fn with_failpoints(mut self, terms: &str) -> Self {
        self.failpoints = Some(terms.to_owned());
        self
    }

    /// Puts the data directory under `disk`. The log output stays outside.
    pub fn with_data_on(mut self, disk: &Path) -> Self {
        self.disk = Some(disk.to_owned());
        self
    }

    /// Sets environment variables.
    pub fn with_environment(mut self, environment: Environment) -> Self {
        self.environment = environment;
        self
    }

    /// Enables TLS on all ports, with these flags.
    pub fn with_tls(mut self, flags: Vec<String>) -> Self {
        self.scheme = "https";
        self.peer_url = self.peer_url.replacen("http", "https", 1);
        self.flags = flags;
        self
    }

    /// Adds flags.
    pub fn with_flags(mut self, flags: Vec<String>) -> Self {
        self.flags.extend(flags);
        self
    }

    /// Changes the kind of server and drops the extra flags. Each kind can open the data directory of the other.
    pub fn with_kind(mut self, kind: Kind) -> Self {
        self.kind = kind;
        self.flags.clear();
        self
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Where other members reach it.
    pub fn peer_url(&self) -> &str {
        &self.peer_url
    }

    /// Its part of `--initial-cluster`.
    pub fn pair(&self) -> String {
        format!("{}={}", self.name, self.peer_url)
    }

    /// Starts it and does not wait: the first members of a cluster wait for each other.
    pub fn launch(&self, folder: &Path, cluster: &[&Member], state: &str) -> Server {
        let pairs: Vec<String> = cluster.iter().map(|member| member.pair()).collect();
        let url = format!("{}://127.0.0.1:{}", self.scheme, free_port());
        let data = self.disk.as_deref().unwrap_or(folder).join(&self.name);
        let mut arguments = vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", data.display()),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--listen-peer-urls={}", self.peer_url),
            format!("--initial-advertise-peer-urls={}", self.peer_url),
            format!("--initial-cluster={}", pairs.join(",")),
            format!("--initial-cluster-state={state}"),
        ];
        arguments.extend(self.flags.iter().cloned());

        let log = folder.join(format!("{}.log", self.name));
        let failpoints = self.failpoints.as_deref().map(Failpoints::new);
        let environment = self.environment.clone();
        Server::launch(self.kind, failpoints, arguments, environment, log, url)
    }
}

impl Server {
    /// Bootstraps a cluster of these members, each in its own folder under `folder`, and waits until all serve.
    pub fn found(folder: &Path, members: &[Member]) -> Vec<Self> {
        let all: Vec<&Member> = members.iter().collect();
        let launch = |member: &Member| member.launch(folder, &all, "new");
        let mut servers: Vec<Self> = members.iter().map(launch).collect();
        servers.iter_mut().for_each(Self::wait_ready);
        servers
    }

    /// Starts a single member in `folder` and waits until it serves. Members of both kinds get the
    /// same IDs, so that their answers can be compared whole.
    pub fn start(kind: Kind, folder: &Path, extra_flags: &[&str]) -> Self {
        let mut server =
            Self::launch_single(kind, &folder.join("data"), folder.join("log"), extra_flags);
        server.wait_ready();
        server
    }

    /// Starts a single member with its data in `data`, its log outside of it, and does not wait.
    pub fn launch_single(kind: Kind, data: &Path, log: PathBuf, extra_flags: &[&str]) -> Self {
        let client = free_port();
        let peer = free_port();
        let url = format!("http://127.0.0.1:{client}");
        let mut arguments = vec![
            "--name=m".to_owned(),
            format!("--data-dir={}", data.display()),
            format!("--listen-client-urls={url}"),
            "--advertise-client-urls=http://127.0.0.1:1".to_owned(),
            format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
            "--initial-advertise-peer-urls=http://127.0.0.1:2".to_owned(),
            "--initial-cluster=m=http://127.0.0.1:2".to_owned(),
        ];
        arguments.extend(extra_flags.iter().map(|&argument| argument.to_owned()));

        Self::launch(kind, None, arguments, Vec::new(), log, url)
    }

    fn launch(
        kind: Kind,
        failpoints: Option<Failpoints>,
        arguments: Vec<String>,
        environment: Environment,
        log: PathBuf,
        url: String,
    ) -> Self {
        Self {
            kind,
            child: spawn(kind, failpoints.as_ref(), &arguments, &environment, &log),
            failpoints,
            arguments,
            environment,
            log,
            url,
        }
    }

    /// Which server it is.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Where clients connect.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Seconds of CPU that it has used.
    pub fn cpu(&self) -> f64 {
        (self.stat(STAT_USER_TIME) + self.stat(STAT_SYSTEM_TIME)) / TICKS_PER_SECOND
    }

    /// A field of `/proc/PID/stat` after the name, counted from 0.
    pub fn stat(&self, field: usize) -> f64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).unwrap();
        let (_, fields) = stat.rsplit_once(") ").unwrap();
        fields.split(' ').nth(field).unwrap().parse().unwrap()
    }

    /// What the server wrote since its last start.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Kills it with SIGKILL.
    pub fn kill(&mut self) {
        // It may have exited already, which tests check elsewhere.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGTERM and waits until it exits.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal("TERM");
        let began = Instant::now();
        loop {
            if let Some(status) = self.ended() {
                return status;
            }
            assert!(began.elapsed() < STOP_TIMEOUT, "still there after SIGTERM");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Starts it again on the same data and waits until it serves.
    pub fn restart(&mut self) {
        self.relaunch();
        self.wait_ready();
    }

    /// Starts it again on the same data and does not wait.
    pub fn relaunch(&mut self) {
        self.assert_no_panic();
        let failpoints = self.failpoints.as_ref();
        self.child = spawn(
            self.kind,
            failpoints,
            &self.arguments,
            &self.environment,
            &self.log,
        );
    }

    /// Its failpoints.
    ///
    /// # Panics
    /// If it was started without failpoints.
    pub fn failpoints(&mut self) -> &mut Failpoints {
        self.failpoints.as_mut().unwrap()
    }

    /// Sends a signal, such as `STOP_TIMEOUT`.
    pub fn signal(&self, name: &str) {
        process::signal(self.child.id(), name);
    }

    /// Whether it has served clients since its last start.
    pub fn is_ready(&self) -> bool {
        self.log().contains(READY_MESSAGE)
    }

    /// Its exit status, if it has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    fn assert_no_panic(&self) {
        if self.kind != Kind::Etcd {
            assert_no_panic(&self.log);
        }
    }

    /// Waits until it serves clients.
    pub fn wait_ready(&mut self) {
        self.wait_ready_within(START_TIMEOUT);
    }

    /// The same for a member that has much to do first.
    pub fn wait_ready_within(&mut self, limit: Duration) {
        let began = Instant::now();
        while !self.is_ready() {
            if let Some(status) = self.ended() {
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
            let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
            eprintln!("the end of the log of {}:\n{}", self.url, last.join("\n"));
        }
        self.kill();
        self.assert_no_panic();
    }
}

/// The program of a kind.
pub fn program(kind: Kind) -> PathBuf {
    match kind {
        Kind::Cairn => programs().join("cairn"),
        Kind::CairnBefore(release) => release
            .program("cairn")
            .expect("this clone reaches back to it"),
        Kind::Etcd => tool("etcd"),
        Kind::Etcd36 => tool("etcd36"),
        Kind::Etcd35 => tool("etcd35"),
        Kind::Etcd3512 => tool("etcd3512"),
        Kind::Etcd34 => tool("etcd34"),
    }
}

fn spawn(
    kind: Kind,
    failpoints: Option<&Failpoints>,
    arguments: &[String],
    environment: &Environment,
    log: &Path,
) -> Child {
    let binary = match failpoints {
        Some(_) => failpoints::program(),
        None => program(kind),
    };

    let log = File::create(log).unwrap();
    Command::new(&binary)
        .args(arguments)
        // No inherited variable may set a flag.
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
        .unwrap_or_else(|error| panic!("could not run {}: {error}", binary.display()))
}
