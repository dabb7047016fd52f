//! Three members with writers, an archiver and a bucket, and the ways in which they fail.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use e2e::{Clock, Link, Member, client, process::page};
use parking_lot::Mutex;
use proto::etcdserverpb::{PutRequest, kv_client::KvClient};
use tokio::runtime::Runtime;

use super::super::*;

/// The index of the archiver's clock in `World::clocks`, after those of the three members.
const ARCHIVER_CLOCK: usize = 3;

/// A temporary fault. `Machine` means the archiver together with one member. Clock offsets are in seconds.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    PauseMember,
    PauseMachine,
    CutOffMember,
    CutOffArchiver,
    RestartMember,
    RestartArchiver,
    RestartMachine,
    RestartAll,
    ShiftMemberClock(&'static str),
    ShiftArchiverClock(&'static str),
    StallUploads,
}

impl Fault {
    pub const ALL: [Self; 13] = [
        Self::PauseMember,
        Self::PauseMachine,
        Self::CutOffMember,
        Self::CutOffArchiver,
        Self::RestartMember,
        Self::RestartArchiver,
        Self::RestartMachine,
        Self::RestartAll,
        Self::ShiftMemberClock("+20"),
        Self::ShiftMemberClock("-20"),
        Self::ShiftArchiverClock("+20"),
        Self::ShiftArchiverClock("-20"),
        Self::StallUploads,
    ];
}

/// Damage to the bucket. The string selects the objects: their path must contain it.
#[derive(Clone, Copy, Debug)]
pub enum Damage {
    RemoveArchive,
    RemoveObject(&'static str),
    FlipBit(&'static str),
    Truncate(&'static str),
}

impl Damage {
    pub const ALL: [Self; 7] = [
        Self::RemoveArchive,
        Self::RemoveObject("/log/"),
        Self::RemoveObject("/database"),
        Self::FlipBit("/log/"),
        Self::FlipBit("/database"),
        Self::Truncate("/manifest.json"),
        Self::Truncate("/history.json"),
    ];
}

/// A put of a new key. Times are milliseconds since 1970.
#[derive(Clone, Debug)]
pub struct Write {
    pub key: String,
    pub sent_at: i64,
    pub acknowledged_at: Option<i64>,
    pub revision: Option<i64>,
}

/// What happens to the archiver while members are restarted.
#[derive(Clone, Copy, PartialEq)]
enum ArchiverAction {
    KeepRunning,
    Restart,
}
/// Which connections pass no bytes.
#[derive(Clone, Default, PartialEq)]
enum Partition {
    #[default]
    None,
    /// The peer connections of the member with this index and member ID.
    Member(usize, u64),
    /// The archiver's connections to the members.
    ArchiverToMembers,
    /// The archiver's connections to the object store.
    ArchiverToBucket,
}

/// A cluster with one writer for each member, its archiver, and an object store.
pub struct World {
    archiver: Option<Archiver>,
    servers: Vec<Server>,
    pub store: Store,
    runtime: Runtime,
    _link: Link,
    /// The clocks of the three members, then the archiver's.
    clocks: Vec<Clock>,
    partition: Arc<Mutex<Partition>>,
    /// The URLs of the relays through which the archiver reaches the members.
    endpoints: Vec<String>,
    /// The URL of the relay through which the archiver reaches the object store.
    bucket_relay_url: String,
    status_port: u16,
    writes: Arc<Mutex<Vec<Write>>>,
    folder: tempfile::TempDir,
}

pub fn now_millis() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap().as_millis() as i64
}

fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

impl World {
    pub fn start(truncates_log_early: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let clock = |number| Clock::new(folder.path().join(format!("clock{number}")));
        let clocks: Vec<Clock> = (0..=ARCHIVER_CLOCK).map(clock).collect();
        let partition = Arc::<Mutex<Partition>>::default();
        let link = Link::to(&[], Duration::ZERO);
        // Starts a relay to `target` that stalls during the partition `blocked_by`, and returns the relay's URL.
        let relay_to = |target: &str, blocked_by: Partition| {
            let listen_url = free_url();
            let partition = Arc::clone(&partition);
            link.relay(&listen_url, target, move |_| {
                *partition.lock() == blocked_by
            });
            listen_url
        };

        // Each member has a relay at its advertised peer URL. A connection stalls if it goes to the isolated member,
        // or comes from it. The HTTP header `X-Server-From` names the sender.
        let member = |number: usize| {
            let member = Member::new(Kind::Cairn, &format!("m{number}"));
            let listen_url = free_url();
            let partition = Arc::clone(&partition);
            link.relay(
                member.peer_url(),
                &listen_url,
                move |request_head| match *partition.lock() {
                    Partition::Member(isolated_index, id) => {
                        isolated_index == number
                            || request_head.contains(&format!("x-server-from: {id:x}"))
                    }
                    _ => false,
                },
            );
            let mut flags = vec![format!("--listen-peer-urls={listen_url}")];
            if truncates_log_early {
                flags.extend(short_log_flags(Kind::Cairn));
            }
            let environment = clocks[number].environment();
            member.with_flags(flags).with_environment(environment)
        };
        let servers = Server::start_cluster(folder.path(), &[0, 1, 2].map(member));
        let writes = Arc::default();
        for server in &servers {
            runtime.spawn(put_keys_forever(
                server.url().to_owned(),
                Arc::clone(&writes),
            ));
        }

        let store = match std::env::var("CAIRN_BUCKET").as_deref() {
            Err(_) | Ok("s3") => Store::s3(folder.path(), &[]),
            Ok("gcs") => Store::gcs(folder.path()),
            Ok("azure") => Store::azure(folder.path(), &[]),
            Ok(other) => panic!("CAIRN_BUCKET is {other}: set it to s3, gcs or azure"),
        };
        let to_member = |server: &Server| relay_to(server.url(), Partition::ArchiverToMembers);
        let endpoints = servers.iter().map(to_member).collect();
        let relay_url = relay_to(&store.address(), Partition::ArchiverToBucket);
        let bucket_relay_url = store.variables[store.endpoint_variable]
            .replace(&format!("http://{}", store.address()), &relay_url);
        let mut world = Self {
            archiver: None,
            servers,
            store,
            runtime,
            _link: link,
            clocks,
            partition,
            endpoints,
            bucket_relay_url,
            status_port: free_port(),
            writes,
            folder,
        };
        world.start_archiver();
        world
    }

    fn log_path(&self) -> PathBuf {
        self.folder.path().join("archiver.log")
    }

    fn start_archiver(&mut self) {
        let mut options = fs::File::options();
        let log = options
            .create(true)
            .append(true)
            .open(self.log_path())
            .unwrap();
        let mut command = self.store.command(&[
            "run",
            &format!("--endpoints={}", self.endpoints.join(",")),
            &format!("--listen-metrics-url=http://127.0.0.1:{}", self.status_port),
            "--base-interval=1m",
            "--scrub-interval=2s",
        ]);
        command
            .env(self.store.endpoint_variable, &self.bucket_relay_url)
            .envs(self.clocks[ARCHIVER_CLOCK].environment())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.archiver = Some(Archiver(command.spawn().unwrap()));
    }

    /// The index of the member whose journal the archiver follows, according to the archiver's log.
    pub fn followed_member(&self) -> Option<usize> {
        let log = fs::read_to_string(self.log_path()).unwrap();
        let mut lines = log.lines();
        let line = lines.rfind(|line| line.contains("following the journal"))?;
        self.endpoints.iter().position(|url| line.contains(url))
    }

    /// Injects a fault that lasts for `duration`, and returns when it has ended.
    pub fn inject(&mut self, fault: Fault, member: usize, duration: Duration) {
        let partition_temporarily = |partition| {
            *self.partition.lock() = partition;
            sleep(duration);
            *self.partition.lock() = Partition::None;
        };
        let shift_clock = |clock: &Clock, offset| {
            clock.set(offset);
            sleep(duration);
            clock.set("+0");
        };
        let pause = |processes: &[u32]| {
            processes.iter().for_each(|pid| signal(*pid, "STOP"));
            sleep(duration);
            processes.iter().for_each(|pid| signal(*pid, "CONT"));
        };

        let pid = self.servers[member].pid();
        match fault {
            Fault::PauseMember => pause(&[pid]),
            Fault::PauseMachine => pause(&[pid, self.archiver.as_ref().unwrap().0.id()]),
            Fault::CutOffMember => {
                let ids = self.runtime.block_on(client::ids(&self.servers));
                partition_temporarily(Partition::Member(member, ids[member]));
            }
            Fault::CutOffArchiver => partition_temporarily(Partition::ArchiverToMembers),
            Fault::StallUploads => partition_temporarily(Partition::ArchiverToBucket),
            Fault::ShiftMemberClock(offset) => shift_clock(&self.clocks[member], offset),
            Fault::ShiftArchiverClock(offset) => shift_clock(&self.clocks[ARCHIVER_CLOCK], offset),
            Fault::RestartMember => self.restart(&[member], ArchiverAction::KeepRunning, duration),
            Fault::RestartArchiver => self.restart(&[], ArchiverAction::Restart, duration),
            Fault::RestartMachine => self.restart(&[member], ArchiverAction::Restart, duration),
            Fault::RestartAll => self.restart(&[0, 1, 2], ArchiverAction::Restart, duration),
        }
    }

    /// Kills `members`, and starts them again after `duration`.
    fn restart(&mut self, members: &[usize], archiver: ArchiverAction, duration: Duration) {
        if archiver == ArchiverAction::Restart {
            // Dropping the archiver kills it.
            self.archiver = None;
        }
        members
            .iter()
            .for_each(|member| self.servers[*member].kill());
        sleep(duration);
        members
            .iter()
            .for_each(|member| self.servers[*member].relaunch());
        self.servers.iter_mut().for_each(Server::wait_ready);
        if archiver == ArchiverAction::Restart {
            self.start_archiver();
        }
    }

    /// Takes a base backup with `cairn backup now`.
    pub fn take_base(&self) {
        self.store.take_base(&self.servers[0]);
    }

    /// The objects that `damage` can apply to. For `Damage::RemoveArchive` that is the folder of the whole archive.
    pub fn objects(&self, damage: Damage) -> Vec<PathBuf> {
        let archive = self.folder.path().join("buckets/backups/clusters/a/v1");
        let (Damage::RemoveObject(substring)
        | Damage::FlipBit(substring)
        | Damage::Truncate(substring)) = damage
        else {
            return vec![archive];
        };
        let mut objects = if self.is_azure() {
            self.store
                .azure_blobs()
                .into_iter()
                .map(PathBuf::from)
                .collect()
        } else {
            files(&archive)
        };
        objects.retain(|path| path.to_str().unwrap().contains(substring));
        objects.sort();
        objects
    }

    fn is_azure(&self) -> bool {
        self.store.location.starts_with("az://")
    }

    pub fn damage(&self, damage: Damage, path: &Path) {
        if !self.is_azure() {
            return self.damage_file(damage, path);
        }

        // Azurite keeps its blobs in memory.
        let call = |blob: &str, flags: &[&str]| self.store.call_azure(&format!("/{blob}?"), flags);
        let delete = |blob: &str| drop(call(blob, &["--request", "DELETE"]));
        let blob = path.to_str().unwrap();
        match damage {
            Damage::RemoveArchive => self
                .store
                .azure_blobs()
                .iter()
                .for_each(|blob| delete(blob)),
            Damage::RemoveObject(_) => delete(blob),
            Damage::Truncate(_) | Damage::FlipBit(_) => {
                let copy = self.folder.path().join("blob");
                fs::write(&copy, call(blob, &[])).unwrap();
                self.damage_file(damage, &copy);
                let header = "x-ms-blob-type: BlockBlob";
                call(
                    blob,
                    &["--header", header, "--upload-file", copy.to_str().unwrap()],
                );
            }
        }
    }

    fn damage_file(&self, damage: Damage, path: &Path) {
        let result = match damage {
            Damage::RemoveArchive => {
                fs::rename(path, self.folder.path().join(now_millis().to_string()))
            }
            Damage::RemoveObject(_) => fs::remove_file(path),
            Damage::Truncate(_) => fs::write(path, ""),
            Damage::FlipBit(_) => {
                let mut bytes = fs::read(path).unwrap();
                let middle = bytes.len() / 2;
                bytes[middle] ^= 1;
                fs::write(path, bytes)
            }
        };
        result.unwrap();
    }

    /// The archiver's status without its list of bases, or `null` while the archiver does not respond.
    pub fn status(&self) -> Value {
        let page = page(self.status_port, "/status");
        let mut status = page.map(|(_, body)| json(&body)).unwrap_or_default();
        status.as_object_mut().map(|fields| fields.remove("bases"));
        status
    }

    /// Waits until the status reports `time` as recoverable, and has no problems except those that damage leaves
    /// behind.
    pub fn wait_recoverable(&self, time: i64) {
        let began = Instant::now();
        loop {
            let status = self.status();
            // Damage makes an object unreadable. A backup that differs from the replayed log is a real bug.
            let is_caused_by_damage = |problem: &Value| {
                let message = problem["message"].as_str().unwrap();
                problem["reason"] == "ArchiveDamaged"
                    || (problem["reason"] == "VerificationFailed" && !message.contains("differ"))
            };
            if status["recoverableTo"].as_i64() >= Some(time)
                && status["problems"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .all(is_caused_by_damage)
            {
                return;
            }
            assert!(began.elapsed() < TIMEOUT, "no recovery: {status}");
            sleep(Duration::from_millis(200));
        }
    }

    pub fn writes(&self) -> Vec<Write> {
        self.writes.lock().clone()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.log_path()).unwrap_or_default();
            eprintln!("the log of the archiver:\n{log}");
        }
    }
}

/// Puts a new key at one member every 100 ms, and records each attempt in `writes`.
async fn put_keys_forever(url: String, writes: Arc<Mutex<Vec<Write>>>) {
    let mut kv = KvClient::new(channel(&url));
    for number in 0.. {
        let key = format!("{url}/{number}");
        let sent_at = now_millis();
        let request = PutRequest {
            key: key.clone().into(),
            value: vec![b'v'; 500].into(),
            ..PutRequest::default()
        };
        let response = tokio::time::timeout(Duration::from_secs(1), kv.put(request)).await;
        let header = response
            .ok()
            .and_then(|result| result.ok()?.into_inner().header);
        writes.lock().push(Write {
            key,
            sent_at,
            acknowledged_at: header.as_ref().map(|_| now_millis()),
            revision: header.map(|header| header.revision),
        });
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
