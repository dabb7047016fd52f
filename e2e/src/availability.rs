//! Lasting faults of running members, and what a real client sees of them. It needs root, strace and nft.

use std::{
    fs,
    path::Path,
    process::Command,
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use nix::{
    sched::{CloneFlags, unshare},
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;

use crate::{Kind, Member, Process, Server, client, free_port};

/// A sync that outlasts every run.
pub const HANG: Fault = Fault::SlowSyncs(1_000_000);
/// A throttled process runs once in this period.
const THROTTLE_PERIOD: Duration = Duration::from_millis(500);

/// What is wrong with a member. Network faults affect only the traffic between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Each sync takes this many milliseconds longer.
    SlowSyncs(u32),
    /// This percentage of its packets is lost, in each direction.
    LostPackets(u32),
    /// Packets reach it, and none leave it.
    OneWay,
    /// A firewall rejects its packets, so that connections are refused.
    Rejected,
    /// It runs for this percentage of the time.
    Throttled(u32),
    /// Its process is killed.
    Killed,
}

/// Delays each sync of a running process, until the result is dropped.
pub fn delay_syncs(pid: u32, millis: u32, folder: &Path) -> Process {
    let arguments = format!(
        "-fqq -o /dev/null -p {pid} -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter={millis}ms"
    );
    let arguments: Vec<&str> = arguments.split(' ').collect();
    let tracer = Process::spawn(
        Command::new("strace"),
        &folder.join(format!("strace-{pid}")),
        &arguments,
        &[],
    );

    let began = Instant::now();
    let is_untraced = |thread: fs::DirEntry| {
        fs::read_to_string(thread.path().join("status"))
            .is_ok_and(|status| status.contains("TracerPid:\t0\n"))
    };
    while fs::read_dir(format!("/proc/{pid}/task"))
        .unwrap()
        .flatten()
        .any(is_untraced)
    {
        assert!(began.elapsed() < client::LIMIT, "{}", tracer.log());
        thread::sleep(Duration::from_millis(10));
    }
    tracer
}

fn run(command: &str) {
    let words: Vec<&str> = command.split(' ').collect();
    assert!(
        Command::new(words[0])
            .args(&words[1..])
            .status()
            .unwrap()
            .success(),
        "{command}"
    );
}

fn address(member: usize) -> String {
    format!("192.0.2.{}", member + 1)
}

/// A cluster in a network namespace of its own, led by its first member.
pub struct Bed {
    tracers: Vec<Process>,
    throttles: Vec<(mpsc::Sender<()>, JoinHandle<()>)>,
    /// The members.
    pub servers: Vec<Server>,
    /// Their IDs.
    pub ids: Vec<u64>,
    folder: TempDir,
}

impl Bed {
    /// Moves the calling thread into the new namespace for good, so the runtime must have no other threads.
    pub async fn start(kinds: &[Kind], flags: &[&str]) -> Self {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        run("ip link set lo up");
        run("nft add table ip faults");
        run("nft add chain ip faults input { type filter hook input priority 0 ; }");

        // With this gate, a member's packets have its own address as their source.
        let flags = flags
            .iter()
            .chain(&["--feature-gates=SetMemberLocalAddr=true"])
            .map(|flag| (*flag).to_owned());
        let members = kinds.iter().enumerate().map(|(number, kind)| {
            run(&format!("ip address add {}/32 dev lo", address(number)));
            Member::new(*kind, &format!("m{number}"))
                .with_peer_url(&format!("http://{}:2380", address(number)))
                .with_flags(flags.clone().collect())
        });
        let folder = tempfile::tempdir().unwrap();
        let servers = Server::start_cluster(folder.path(), &members.collect::<Vec<_>>());

        let ids = client::ids(&servers).await;
        let leader = client::leader(servers[0].url()).await;
        let leader = ids.iter().position(|id| *id == leader).unwrap();
        client::transfer_leadership(servers[leader].url(), ids[0]).await;
        Self {
            tracers: Vec::new(),
            throttles: Vec::new(),
            servers,
            ids,
            folder,
        }
    }

    /// Gives a member a fault, until [`Bed::heal`].
    pub fn inject(&mut self, member: usize, fault: Fault) {
        let (pid, address) = (self.servers[member].pid(), address(member));
        let drop_packets =
            |rule: String| run(&format!("nft add rule ip faults input ip {rule} drop"));
        match fault {
            Fault::SlowSyncs(millis) => {
                self.tracers
                    .push(delay_syncs(pid, millis, self.folder.path()))
            }
            Fault::LostPackets(percent) => {
                for end in ["saddr", "daddr"] {
                    drop_packets(format!(
                        "{end} {address} numgen random mod 100 <= {}",
                        percent - 1
                    ));
                }
            }
            Fault::OneWay => drop_packets(format!("saddr {address}")),
            Fault::Rejected => {
                for end in ["saddr", "daddr"] {
                    run(&format!(
                        "nft add rule ip faults input ip {end} {address} ip protocol tcp reject"
                    ));
                }
            }
            Fault::Throttled(percent) => {
                let (stop, stopped) = mpsc::channel();
                let (pid, running) = (Pid::from_raw(pid as i32), THROTTLE_PERIOD * percent / 100);
                let throttle = thread::spawn(move || {
                    while stopped.recv_timeout(running) == Err(RecvTimeoutError::Timeout) {
                        kill(pid, Signal::SIGSTOP).unwrap();
                        thread::sleep(THROTTLE_PERIOD - running);
                        kill(pid, Signal::SIGCONT).unwrap();
                    }
                });
                self.throttles.push((stop, throttle));
            }
            Fault::Killed => self.servers[member].kill(),
        }
    }

    /// Ends all faults, except that killed members stay down.
    pub fn heal(&mut self) {
        self.tracers.clear();
        for (stop, throttle) in self.throttles.drain(..) {
            drop(stop);
            throttle.join().unwrap();
        }
        run("nft flush chain ip faults input");
    }

    /// Starts a program like `clients/go-steady` with the endpoints of these members, and waits for its first put.
    pub fn start_client(&self, program: Command, members: &[usize]) -> Client {
        let urls: Vec<&str> = members
            .iter()
            .map(|member| self.servers[*member].url())
            .collect();
        self.start_client_at(program, &urls)
    }

    /// Like [`Bed::start_client`], with any endpoints.
    pub fn start_client_at(&self, program: Command, urls: &[&str]) -> Client {
        let log = self.folder.path().join(format!("client-{}", free_port()));
        let mut process = Process::spawn(program, &log, urls, &[]);
        process.wait_for("put ");
        Client(process)
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        self.heal();
    }
}

/// A running client.
pub struct Client(Process);

/// A response, a watch event, or the loss of a lease.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// `put`, `get`, `lease`, or `watch` with a number.
    pub kind: String,
    /// When the request began, by [`unix_millis`]. For an event, that is its put.
    pub began: u64,
    /// The latency in milliseconds.
    pub millis: u64,
    /// The member that answered, or the error.
    pub member: Result<u64, String>,
}

/// The clock that clients and tests share.
pub fn unix_millis() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis() as u64
}

impl Client {
    /// All outcomes so far, in the order in which they ended.
    pub fn outcomes(&self) -> Vec<Outcome> {
        let parse = |line: &str| {
            let mut fields = line.strip_suffix('\n')?.splitn(4, ' ');
            Some(Outcome {
                kind: fields.next()?.to_owned(),
                began: fields.next()?.parse().ok()?,
                millis: fields.next()?.parse().ok()?,
                member: fields
                    .next()
                    .map(|text| text.parse().map_err(|_| text.to_owned()))?,
            })
        };
        self.0
            .log()
            .split_inclusive('\n')
            .filter_map(parse)
            .collect()
    }
}
