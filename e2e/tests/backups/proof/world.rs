//! Three members with writers, an archiver and a bucket, and the ways in which they fail.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use e2e::{Clock, Member, client, process::page};
use parking_lot::Mutex;
use proto::etcdserverpb::{PutRequest, kv_client::KvClient};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpListener,
    runtime::Runtime,
};

use super::super::*;

/// The index of the archiver's clock in `World::clocks`.
const ARCHIVER_CLOCK: usize = 3;

/// A temporary fault. A machine is the archiver together with a member.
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
    MemberClock(&'static str),
    ArchiverClock(&'static str),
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
        Self::MemberClock("+20"),
        Self::MemberClock("-20"),
        Self::ArchiverClock("+20"),
        Self::ArchiverClock("-20"),
        Self::StallUploads,
    ];
}

/// A fault of the bucket, with a part of the paths that it applies to.
#[derive(Clone, Copy, Debug)]
pub enum Damage {
    Empty,
    Lose(&'static str),
    FlipBit(&'static str),
    Truncate(&'static str),
}

impl Damage {
    pub const ALL: [Self; 7] = [
        Self::Empty,
        Self::Lose("/log/"),
        Self::Lose("/database"),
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
    pub sent: i64,
    pub acknowledged: Option<i64>,
    pub revision: Option<i64>,
}

/// Which connections pass no bytes.
#[derive(Clone, Default, PartialEq)]
enum Partition {
    #[default]
    None,
    /// The peer connections of the member with this number and ID.
    Member(usize, u64),
    Journal,
    Bucket,
}

pub struct World {
    archiver: Option<Archiver>,
    servers: Vec<Server>,
    pub store: Store,
    runtime: Runtime,
    /// The clocks of the three members, then the archiver's.
    clocks: Vec<Clock>,
    partition: Arc<Mutex<Partition>>,
    /// Where the archiver reaches the members and the bucket.
    endpoints: Vec<String>,
    bucket: String,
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
    pub fn start(has_short_log: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let clock = |number| Clock::new(folder.path().join(format!("clock{number}")));
        let clocks: Vec<Clock> = (0..4).map(clock).collect();
        let partition = Arc::<Mutex<Partition>>::default();
        let relay_to = |target: &str, blocked_by: Partition| {
            let listen_url = free_url();
            let partition = Arc::clone(&partition);
            relay(&runtime, &listen_url, target, move |_| {
                *partition.lock() == blocked_by
            });
            listen_url
        };

        let member = |number: usize| {
            let member = Member::new(Kind::Cairn, &format!("m{number}"));
            let listen = free_url();
            let partition = Arc::clone(&partition);
            relay(
                &runtime,
                member.peer_url(),
                &listen,
                move |head| matches!(*partition.lock(), Partition::Member(isolated, id) if isolated == number || head.contains(&format!("x-server-from: {id:x}"))),
            );
            let mut flags = vec![format!("--listen-peer-urls={listen}")];
            flags.extend(
                short_log_flags(Kind::Cairn)
                    .into_iter()
                    .filter(|_| has_short_log),
            );
            let environment = clocks[number].environment();
            member.with_flags(flags).with_environment(environment)
        };
        let servers = Server::found(folder.path(), &[0, 1, 2].map(member));
        let writes = Arc::default();
        for server in &servers {
            runtime.spawn(write(server.url().to_owned(), Arc::clone(&writes)));
        }

        let store = Store::s3(folder.path(), &[]);
        let to_member = |server: &Server| relay_to(server.url(), Partition::Journal);
        let endpoints = servers.iter().map(to_member).collect();
        let bucket = relay_to(&store.variables["AWS_ENDPOINT_URL"], Partition::Bucket);
        let mut world = Self {
            archiver: None,
            servers,
            store,
            runtime,
            clocks,
            partition,
            endpoints,
            bucket,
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
            .env("AWS_ENDPOINT_URL", &self.bucket)
            .envs(self.clocks[ARCHIVER_CLOCK].environment())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.archiver = Some(Archiver(command.spawn().unwrap()));
    }

    /// The member that the archiver follows.
    pub fn followed(&self) -> Option<usize> {
        let log = fs::read_to_string(self.log_path()).unwrap();
        let mut lines = log.lines();
        let line = lines.rfind(|line| line.contains("following the journal"))?;
        self.endpoints.iter().position(|url| line.contains(url))
    }

    /// Returns when the fault has ended.
    pub fn inject(&mut self, fault: Fault, member: usize, duration: Duration) {
        let partition_for = |partition| {
            *self.partition.lock() = partition;
            sleep(duration);
            *self.partition.lock() = Partition::None;
        };
        let shift = |clock: &Clock, offset| {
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
                partition_for(Partition::Member(member, ids[member]));
            }
            Fault::CutOffArchiver => partition_for(Partition::Journal),
            Fault::StallUploads => partition_for(Partition::Bucket),
            Fault::MemberClock(offset) => shift(&self.clocks[member], offset),
            Fault::ArchiverClock(offset) => shift(&self.clocks[ARCHIVER_CLOCK], offset),
            Fault::RestartMember => self.restart(&[member], false, duration),
            Fault::RestartArchiver => self.restart(&[], true, duration),
            Fault::RestartMachine => self.restart(&[member], true, duration),
            Fault::RestartAll => self.restart(&[0, 1, 2], true, duration),
        }
    }

    fn restart(&mut self, members: &[usize], with_archiver: bool, duration: Duration) {
        self.archiver.take_if(|_| with_archiver);
        members
            .iter()
            .for_each(|member| self.servers[*member].kill());
        sleep(duration);
        members
            .iter()
            .for_each(|member| self.servers[*member].relaunch());
        self.servers.iter_mut().for_each(Server::wait_ready);
        if with_archiver {
            self.start_archiver();
        }
    }

    /// `cairn backup now`.
    pub fn take_base(&self) {
        self.store.take_base(&self.servers[0]);
    }

    /// The objects that a damage can apply to.
    pub fn objects(&self, damage: Damage) -> Vec<PathBuf> {
        let archive = self.folder.path().join("buckets/backups/clusters/a/v1");
        let (Damage::Lose(part) | Damage::FlipBit(part) | Damage::Truncate(part)) = damage else {
            return vec![archive];
        };
        let mut objects = files(&archive);
        objects.retain(|path| path.to_str().unwrap().contains(part));
        objects.sort();
        objects
    }

    pub fn damage(&self, damage: Damage, path: &Path) {
        let changed = match damage {
            Damage::Empty => fs::rename(path, self.folder.path().join(now_millis().to_string())),
            Damage::Lose(_) => fs::remove_file(path),
            Damage::Truncate(_) => fs::write(path, ""),
            Damage::FlipBit(_) => {
                let mut bytes = fs::read(path).unwrap();
                let middle = bytes.len() / 2;
                bytes[middle] ^= 1;
                fs::write(path, bytes)
            }
        };
        changed.unwrap();
    }

    /// `null` while the archiver does not respond.
    pub fn status(&self) -> Value {
        let page = page(self.status_port, "/status");
        let mut status = page.map(|(_, body)| json(&body)).unwrap_or_default();
        status.as_object_mut().map(|fields| fields.remove("bases"));
        status
    }

    /// Waits until the status has a range up to `time`, and no problem but lasting damage.
    pub fn wait_recoverable(&self, time: i64) {
        let began = Instant::now();
        loop {
            let status = self.status();
            let is_lasting = |problem: &Value| {
                let message = problem["message"].as_str().unwrap();
                problem["reason"] == "ArchiveDamaged"
                    || (problem["reason"] == "VerificationFailed" && !message.contains("differ"))
            };
            if status["recoverableTo"].as_i64() >= Some(time)
                && status["problems"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .all(is_lasting)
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

/// Puts new keys at one member.
async fn write(url: String, writes: Arc<Mutex<Vec<Write>>>) {
    let mut kv = KvClient::new(channel(&url));
    for number in 0.. {
        let key = format!("{url}/{number}");
        let sent = now_millis();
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
            sent,
            acknowledged: header.as_ref().map(|_| now_millis()),
            revision: header.map(|header| header.revision),
        });
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Forwards connections from the URL `listen_url` to `target`. A connection stalls while `is_cut` holds for its first bytes.
fn relay(
    runtime: &Runtime,
    listen_url: &str,
    target: &str,
    is_cut: impl Fn(&str) -> bool + Send + Sync + 'static,
) {
    let listener = runtime.block_on(TcpListener::bind(listen_url.replace("http://", "")));
    let listener = listener.unwrap();
    let target = target.replace("http://", "");
    let is_cut = Arc::new(is_cut);
    runtime.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let target = target.clone();
            let is_cut = Arc::clone(&is_cut);
            tokio::spawn(async move {
                let mut server = tokio::net::TcpStream::connect(target).await?;
                client.set_nodelay(true).and(server.set_nodelay(true))?;
                let mut head = [0; 2048];
                let length = client.peek(&mut head).await?;
                let head = String::from_utf8_lossy(&head[..length]).to_lowercase();
                let is_cut = || is_cut(&head);
                let client = client.split();
                let server = server.split();
                tokio::select! {
                    ended = forward(client.0, server.1, &is_cut) => ended,
                    ended = forward(server.0, client.1, &is_cut) => ended,
                }
            });
        }
    });
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    is_cut: &impl Fn() -> bool,
) -> std::io::Result<()> {
    let mut buffer = vec![0; 1 << 16];
    loop {
        let length = from.read(&mut buffer).await?;
        while is_cut() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        if length == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..length]).await?;
    }
}
