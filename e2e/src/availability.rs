//! Faults of running members, and what a real client sees of them. It needs root, strace and nft.
//!
//! A [`Bed`] is a cluster that takes faults. [`twin`] runs a [`schedule`] of faults on two of them, Cairn and etcd, and
//! compares their [`score`]s.

mod router;
pub mod schedule;
pub mod score;
pub mod twin;

use std::{
    fs,
    path::{Path, PathBuf},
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

use self::router::Router;
use crate::{Kind, Member, Process, Server, Volume, client, free_port};

/// A sync that outlasts every run.
pub const HANG: Fault = Fault::SlowSyncs(1_000_000);
/// A throttled process runs once in this period.
const THROTTLE_PERIOD: Duration = Duration::from_millis(500);
/// The addresses of members. Hosts from [`FIRST_CLIENT_HOST`] on are clients.
const MEMBER_ADDRESSES: &str = "192.0.2.0/28";
const FIRST_CLIENT_HOST: usize = 100;
/// Cairn exits within this time after its data is deleted.
const EXIT_WITHOUT_DATA: Duration = Duration::from_secs(1);
const VOLUME_BYTES: u64 = 640 << 20;

/// What is wrong with a member. Except for a delay, network faults affect only the traffic between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Each sync takes this many milliseconds longer.
    SlowSyncs(u32),
    /// Each sync fails, as on a file system that has turned read-only.
    ReadOnlyDisk,
    /// Another program leaves this many MiB of its volume. It needs [`Layout::volumes`].
    FreeMebibytes(u64),
    /// Its data directory is deleted.
    DeletedData,
    /// This percentage of its packets is lost, in each direction.
    LostPackets(u32),
    /// Its packets take this many milliseconds longer, in each direction.
    Delayed(u32),
    /// Packets reach it, and none leave it.
    OneWay,
    /// No packet reaches it, and none leaves it.
    CutOff,
    /// The link between its zone and the next one is cut. Five voters lie in zones of 2, 2 and 1, and fewer in one each.
    ZoneLinkCut,
    /// A firewall rejects its packets, so that connections are refused.
    Rejected,
    /// Its own firewall answers its packets with resets, so that its peers seem to have exited.
    Reset,
    /// It runs for this percentage of the time.
    Throttled(u32),
    /// Its process is killed.
    Killed,
}

/// Delays each sync of a running process, until the result is dropped.
pub fn delay_syncs(pid: u32, millis: u32, folder: &Path) -> Process {
    tamper_with_syncs(pid, &format!("delay_enter={millis}ms"), folder)
}

/// `how` is in the words of strace's option `inject`.
fn tamper_with_syncs(pid: u32, how: &str, folder: &Path) -> Process {
    let arguments = format!(
        "-fqq -o /dev/null -p {pid} -e trace=fsync,fdatasync -e inject=fsync,fdatasync:{how}"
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
            .is_ok_and(|status| status.contains("TracerPid:\t0\n") && !status.contains("(zombie)"))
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

fn address(host: usize) -> String {
    format!("192.0.2.{}", host + 1)
}

/// The members of a [`Bed`].
#[derive(Default)]
pub struct Layout {
    /// The voters, and then the learner.
    pub kinds: Vec<Kind>,
    /// Whether the last member is a learner.
    pub has_learner: bool,
    /// The members that have a small volume of their own.
    pub volumes: Vec<usize>,
    /// Whether [`Bed::public_url`] has TLS. The flags must then name a certificate.
    pub has_tls: bool,
    /// Flags for all members.
    pub flags: Vec<String>,
}

impl Layout {
    fn public_url(&self, member: usize) -> String {
        let scheme = if self.has_tls { "https" } else { "http" };
        format!("{scheme}://{}:2379", address(member))
    }

    fn voters(&self) -> usize {
        self.kinds.len() - usize::from(self.has_learner)
    }

    /// The addresses of the members in a zone, as a set of nft. The zones form a ring.
    fn zone_addresses(&self, zone: usize) -> String {
        let members = (0..self.kinds.len()).filter(|member| self.zone_of(*member) == zone % 3);
        format!(
            "{{ {} }}",
            members.map(address).collect::<Vec<_>>().join(",")
        )
    }

    fn zone_of(&self, member: usize) -> usize {
        member / self.voters().div_ceil(3) % 3
    }
}

/// What keeps a fault in effect.
enum Effect {
    Tracer(Process),
    Throttle(mpsc::Sender<()>, JoinHandle<()>),
    /// The name of a chain of nft.
    Firewall(String),
    Delay,
    Filler,
    Exit(JoinHandle<()>),
}

/// A cluster in a network namespace of its own, led by its first member.
pub struct Bed {
    /// The faults that can end, by their members.
    effects: Vec<(usize, Effect)>,
    /// The members.
    pub servers: Vec<Server>,
    /// Their IDs.
    pub ids: Vec<u64>,
    layout: Layout,
    router: Option<Router>,
    volumes: Vec<Option<Volume>>,
    folder: TempDir,
}

impl Bed {
    /// Like [`Bed::with_layout`], for voters whose volumes are in memory. The machine's disk stalls for seconds while other
    /// tests write to it, which would add a fault to those that a test injects.
    pub async fn start(kinds: &[Kind], flags: &[&str]) -> Self {
        Self::with_layout(Layout {
            kinds: kinds.to_vec(),
            volumes: (0..kinds.len()).collect(),
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            ..Layout::default()
        })
        .await
    }

    /// Moves the calling thread into the new namespace for good, so the runtime must have no other threads.
    pub async fn with_layout(layout: Layout) -> Self {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        run("ip link set lo up");
        run("nft add table ip faults");

        let folder = tempfile::tempdir().unwrap();
        let volumes: Vec<Option<Volume>> = (0..layout.kinds.len())
            .map(|member| layout.volumes.contains(&member))
            .map(|has_volume| has_volume.then(|| Volume::new(VOLUME_BYTES)))
            .collect();
        let member = |(number, kind): (usize, &Kind)| {
            run(&format!("ip address add {}/32 dev lo", address(number)));
            let url = format!("http://127.0.0.1:{}", free_port());
            let flags = vec![
                // With this gate, a member's packets have its own address as their source.
                "--feature-gates=SetMemberLocalAddr=true".to_owned(),
                format!("--listen-client-urls={url},{}", layout.public_url(number)),
            ];
            Member::new(*kind, &format!("m{number}"))
                .with_peer_url(&format!("http://{}:2380", address(number)))
                .with_client_url(&url)
                .with_data_on(volumes[number].as_ref().map_or(folder.path(), Volume::path))
                .with_flags([flags, layout.flags.clone()].concat())
        };
        let members: Vec<Member> = layout.kinds.iter().enumerate().map(member).collect();
        let (voters, learner) = members.split_at(layout.voters());
        let mut servers = Server::start_cluster(folder.path(), voters);

        let mut ids = client::ids(&servers).await;
        let leader = client::leader(servers[0].url()).await;
        let leader = ids.iter().position(|id| *id == leader).unwrap();
        client::transfer_leadership(servers[leader].url(), ids[0]).await;
        if let [learner] = learner {
            let all: Vec<&Member> = members.iter().collect();
            let (id, server) =
                client::add_learner(servers[0].url(), learner, &all, folder.path()).await;
            ids.push(id);
            servers.push(server);
        }
        // A member judges its health only after its first check of the leader, which takes up to two ticks.
        tokio::time::sleep(Duration::from_millis(500)).await;
        Self {
            effects: Vec::new(),
            servers,
            ids,
            layout,
            router: None,
            volumes,
            folder,
        }
    }

    /// The URL of a member at its own address. Unlike [`Server::url`], it has the member's delay.
    pub fn public_url(&self, member: usize) -> String {
        self.layout.public_url(member)
    }

    /// Adds a host for the client `number`, which is `millis` away from all members. Returns its address.
    pub fn add_client_host(&mut self, number: usize, millis: u32) -> String {
        let host = FIRST_CLIENT_HOST + number;
        run(&format!("ip address add {}/32 dev lo", address(host)));
        if millis > 0 {
            self.delay(host, millis);
        }
        address(host)
    }

    /// Makes the packets from and to a host take this many milliseconds.
    pub fn delay(&mut self, host: usize, millis: u32) {
        self.router
            .get_or_insert_with(Router::start)
            .set_delay(address(host).parse().unwrap(), millis);
    }

    /// Gives a member a fault, until [`Bed::heal_member`].
    pub fn inject(&mut self, member: usize, fault: Fault) {
        let (pid, own) = (self.servers[member].pid(), address(member));
        let both_ways = |verdict: &str| {
            let rules = ["saddr", "daddr"].map(|end| format!("ip {end} {own} {verdict}"));
            add_firewall(member, &rules)
        };
        let effect = match fault {
            Fault::SlowSyncs(millis) => {
                Effect::Tracer(delay_syncs(pid, millis, self.folder.path()))
            }
            Fault::ReadOnlyDisk => {
                Effect::Tracer(tamper_with_syncs(pid, "error=EROFS", self.folder.path()))
            }
            Fault::FreeMebibytes(free) => {
                self.volumes[member].as_ref().unwrap().fill(free << 20);
                Effect::Filler
            }
            Fault::DeletedData => {
                fs::remove_dir_all(self.data_dir(member)).unwrap();
                if self.servers[member].kind() != Kind::Etcd {
                    return;
                }
                // etcd exits too, but only at its next purge of files, within 30 s. Its service until then is no standard.
                // The moment is as arbitrary as Cairn's: a fixed one would always fall on one side of a readiness probe.
                Effect::Exit(thread::spawn(move || {
                    thread::sleep(EXIT_WITHOUT_DATA.mul_f64(rand::random()));
                    kill(Pid::from_raw(pid as i32), Signal::SIGKILL).unwrap();
                }))
            }
            Fault::LostPackets(percent) => {
                both_ways(&format!("numgen random mod 100 <= {} drop", percent - 1))
            }
            Fault::Delayed(millis) => {
                self.delay(member, millis);
                Effect::Delay
            }
            Fault::OneWay => add_firewall(member, &[format!("ip saddr {own} drop")]),
            Fault::CutOff => both_ways("drop"),
            Fault::ZoneLinkCut => {
                let zone = self.layout.zone_of(member);
                let [near, far] = [zone, zone + 1].map(|zone| self.layout.zone_addresses(zone));
                let rule = |from, to| format!("ip saddr {from} ip daddr {to} drop");
                add_firewall(member, &[rule(&near, &far), rule(&far, &near)])
            }
            Fault::Rejected => both_ways("ip protocol tcp reject"),
            Fault::Reset => {
                let rule = format!("ip saddr {own} ip protocol tcp reject with tcp reset");
                add_firewall(member, &[rule])
            }
            Fault::Throttled(percent) => throttle(pid, percent),
            Fault::Killed => return self.servers[member].kill(),
        };
        self.effects.push((member, effect));
    }

    fn data_dir(&self, member: usize) -> PathBuf {
        let volume = self.volumes[member].as_ref();
        let disk = volume.map_or(self.folder.path(), Volume::path);
        disk.join(format!("m{member}"))
    }

    /// Ends the faults of a member. A member that has exited stays down, and deleted data stays deleted.
    pub fn heal_member(&mut self, member: usize) {
        let effects = self.effects.extract_if(.., |(owner, _)| *owner == member);
        for (_, effect) in effects.collect::<Vec<_>>() {
            match effect {
                Effect::Tracer(tracer) => drop(tracer),
                Effect::Throttle(stop, throttle) => {
                    drop(stop);
                    throttle.join().unwrap();
                }
                Effect::Firewall(chain) => run(&format!("nft flush chain ip faults {chain}")),
                Effect::Exit(killer) => killer.join().unwrap(),
                Effect::Delay => self.delay(member, 0),
                Effect::Filler => self.volumes[member].as_ref().unwrap().clear(),
            }
        }
    }

    /// Ends the faults of all members.
    pub fn heal(&mut self) {
        (0..self.servers.len()).for_each(|member| self.heal_member(member));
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
    pub fn start_client_at(&self, program: Command, urls: &[impl AsRef<str>]) -> Client {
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

/// Applies rules of nft to the packets between members.
fn add_firewall(member: usize, rules: &[String]) -> Effect {
    let chain = format!("m{member}");
    let mut commands =
        format!("nft add chain ip faults {chain} {{ type filter hook input priority 0 ; }}");
    for rule in rules {
        commands += &format!(
            " ; add rule ip faults {chain} ip saddr {MEMBER_ADDRESSES} ip daddr {MEMBER_ADDRESSES} {rule}"
        );
    }
    run(&commands);
    Effect::Firewall(chain)
}

fn throttle(pid: u32, percent: u32) -> Effect {
    let (stop, stopped) = mpsc::channel();
    let (pid, running) = (Pid::from_raw(pid as i32), THROTTLE_PERIOD * percent / 100);
    let throttle = thread::spawn(move || {
        while stopped.recv_timeout(running) == Err(RecvTimeoutError::Timeout) {
            kill(pid, Signal::SIGSTOP).unwrap();
            thread::sleep(THROTTLE_PERIOD - running);
            kill(pid, Signal::SIGCONT).unwrap();
        }
    });
    Effect::Throttle(stop, throttle)
}

/// A running client.
pub struct Client(Process);

/// A response, a watch event, or the loss of a lease.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Such as `put`, `get`, `lease`, or `watch` with a number.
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
