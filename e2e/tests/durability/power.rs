//! Power cuts: one member on a disk that loses unsynced writes. After each cut the member starts, has every
//! acknowledged write, and has no invented one. With fsync disabled the same check must fail, or it would prove
//! nothing.
//!
//! `CAIRN_CUTS` sets the number of cuts, `CAIRN_SEED` which writes they lose. `CAIRN_KEEP` names a folder to which a
//! failing test copies the disk as the member found it.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use bytes::Bytes;
use e2e::{
    Kind, Server,
    powerfs::{Moment, PowerFs},
    setting,
};
use proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, HashKvRequest, HashKvResponse,
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    ResponseHeader, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use rand::{Rng, RngCore, SeedableRng, rngs::StdRng};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

/// Cuts in the gate.
const CUTS: u64 = 40;
/// Cuts for each disk. After them, replaying only its log must give the same state.
const CUTS_OF_A_DISK: u64 = 20;
/// On every second disk, this many of the first cuts happen during the bootstrap.
const FOUNDING: u64 = 6;
/// The approximate number of file system calls of the first start.
const FOUNDING_CALLS: u64 = 300;
/// The cut of each disk that happens while the log switches to its next segment.
const NEXT_SEGMENT: u64 = 9;
/// A member that does not sync must be caught within this many cuts.
const CONTROL: u64 = 20;
/// Writers, each with keys of its own.
const WRITERS: u64 = 6;
/// Writers in every third run with small values. Their batches are so large that the log thread takes turns with raft.
const MANY_WRITERS: u64 = 100;
/// Keys of one writer.
const KEYS: u64 = 12;
/// Every nth operation on a key deletes it.
const DELETES: u64 = 6;
/// Bytes of values: a few sectors, or many pages.
const SMALL: usize = 3000;
const LARGE: usize = 100_000;
/// Timeout for a start, or for reaching the moment of a cut, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(5);
/// All values together exceed the client's default response limit.
const ANSWER_BYTES: usize = 64 << 20;
const LEASE_SECONDS: i64 = 100_000;

/// What went wrong after a cut.
enum Harm {
    /// An acknowledged write is lost, or a value exists that no client wrote.
    Lost(String),
    /// The member does not start, or exited while the power was on.
    Refused(String),
}

/// A key, as far as its writer knows. Its operations have numbers from 1 on.
#[derive(Clone, Debug, Default)]
struct Known {
    /// The last operation that is known to be done.
    done: u64,
    /// Its revision, when it was a put.
    revision: i64,
    /// The last operation that was sent.
    sent: u64,
    /// An operation since the last start whose outcome is unknown.
    open: Option<u64>,
}

/// What is known of a step of a lease's life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Never,
    Sent,
    Done,
}

#[derive(Clone, Debug, Default)]
struct Lease {
    granted: Step,
    /// The key that is attached to the lease.
    key: Step,
    revoked: Step,
}

/// What clients know.
#[derive(Default)]
struct Book {
    keys: HashMap<String, Known>,
    leases: BTreeMap<i64, Lease>,
    /// The highest revision that was compacted.
    compacted: i64,
    /// The highest revision in a response.
    revision: i64,
    acknowledged: u64,
}

impl Book {
    fn acknowledge(&mut self, header: Option<ResponseHeader>) -> i64 {
        let revision = header.unwrap().revision;
        self.revision = self.revision.max(revision);
        self.acknowledged += 1;
        revision
    }
}

type SharedBook = Arc<Mutex<Book>>;

fn deletes(operation: u64) -> bool {
    operation.is_multiple_of(DELETES)
}

/// The value that an operation puts. It is unique to the key and the operation.
fn value(key: &str, operation: u64, size: usize) -> Bytes {
    let mut value = format!("{operation} {size} {key} ").into_bytes();
    let from = value.len();
    value.resize(from + size, 0);
    let seed = key.bytes().fold(operation, |seed, byte| {
        seed.wrapping_mul(31).wrapping_add(byte.into())
    });
    StdRng::seed_from_u64(seed).fill_bytes(&mut value[from..]);
    value.into()
}

/// The operation that put a value, if one of this key did.
fn operation_of(key: &str, found: &[u8]) -> Option<u64> {
    let mut words = found.split(|byte| *byte == b' ');
    let mut number = || std::str::from_utf8(words.next()?).ok()?.parse::<u64>().ok();
    let (operation, size) = (number()?, number()?);
    (value(key, operation, size as usize) == found).then_some(operation)
}

async fn connect(url: &str) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
    endpoint.timeout(PATIENCE).connect().await
}

fn kv(channel: &Channel) -> KvClient<Channel> {
    KvClient::new(channel.clone()).max_decoding_message_size(ANSWER_BYTES)
}

/// Flags of a member whose log is truncated continuously.
const SHORT: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];

/// Puts and deletes until the member stops responding.
async fn write(channel: Channel, book: SharedBook, writer: u64, seed: u64, size: usize) -> Status {
    let mut rng = StdRng::seed_from_u64(seed ^ writer << 32);
    let mut client = kv(&channel);
    loop {
        let key = format!("w{writer}/{}", rng.random_range(0..KEYS));
        let operation = {
            let mut book = book.lock().unwrap();
            let known = book.keys.entry(key.clone()).or_default();
            known.sent += 1;
            known.open = Some(known.sent);
            known.sent
        };
        let done = if deletes(operation) {
            let delete = DeleteRangeRequest {
                key: key.clone().into(),
                ..DeleteRangeRequest::default()
            };
            let deleted = client.delete_range(delete).await;
            deleted.map(|answer| answer.into_inner().header)
        } else {
            let put = PutRequest {
                key: key.clone().into(),
                value: value(&key, operation, rng.random_range(0..size)),
                ..PutRequest::default()
            };
            let put = client.put(put).await;
            put.map(|answer| answer.into_inner().header)
        };
        let header = match done {
            Ok(header) => header,
            Err(status) => return status,
        };
        let mut book = book.lock().unwrap();
        let revision = book.acknowledge(header);
        let known = book.keys.get_mut(&key).unwrap();
        (known.done, known.revision, known.open) = (operation, revision, None);
    }
}

/// Grants and revokes leases, compacts and defragments until the member stops responding.
async fn keep_house(channel: Channel, book: SharedBook, seed: u64, defragment: bool) -> Status {
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        let done = match rng.random_range(0..10) {
            0..4 => grant(&channel, &book, rng.random_range(1..i64::MAX)).await,
            4..6 => revoke(&channel, &book).await,
            6..9 => compact(&channel, &book).await,
            // RocksDB writes its memtables to new files first.
            _ if defragment => {
                let mut client = MaintenanceClient::new(channel.clone());
                client.defragment(DefragmentRequest {}).await.map(drop)
            }
            _ => Ok(()),
        };
        if let Err(status) = done {
            return status;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..30))).await;
    }
}

async fn grant(channel: &Channel, book: &SharedBook, id: i64) -> Result<(), Status> {
    let note = |change: fn(&mut Lease)| {
        let mut book = book.lock().unwrap();
        change(book.leases.entry(id).or_default());
    };
    note(|lease| lease.granted = Step::Sent);
    let grant = LeaseGrantRequest {
        id,
        ttl: LEASE_SECONDS,
    };
    let mut client = LeaseClient::new(channel.clone());
    client.lease_grant(grant).await?;
    note(|lease| {
        lease.granted = Step::Done;
        lease.key = Step::Sent;
    });
    let put = PutRequest {
        key: lease_key(id).into(),
        value: "leased".into(),
        lease: id,
        ..PutRequest::default()
    };
    let header = kv(channel).put(put).await?.into_inner().header;
    note(|lease| lease.key = Step::Done);
    book.lock().unwrap().acknowledge(header);
    Ok(())
}

async fn revoke(channel: &Channel, book: &SharedBook) -> Result<(), Status> {
    let oldest = {
        let mut book = book.lock().unwrap();
        let mut granted = book.leases.iter_mut();
        let oldest = granted.find(|(_, lease)| lease.granted == Step::Done);
        oldest.map(|(id, lease)| {
            lease.revoked = Step::Sent;
            *id
        })
    };
    let Some(id) = oldest else {
        return Ok(());
    };
    let mut client = LeaseClient::new(channel.clone());
    let revoked = client.lease_revoke(LeaseRevokeRequest { id }).await;
    match revoked {
        // It may have been revoked already, since the start.
        Err(status) if status.code() != Code::NotFound => return Err(status),
        _ => {}
    }
    let mut book = book.lock().unwrap();
    let lease = book.leases.get_mut(&id).unwrap();
    lease.revoked = Step::Done;
    lease.granted = Step::Never;
    Ok(())
}

async fn compact(channel: &Channel, book: &SharedBook) -> Result<(), Status> {
    let revision = {
        let book = book.lock().unwrap();
        book.revision - 20
    };
    let compacted = book.lock().unwrap().compacted;
    if revision <= compacted {
        return Ok(());
    }
    let request = CompactionRequest {
        revision,
        physical: revision % 2 == 0,
    };
    match kv(channel).compact(request).await {
        Ok(_) => book.lock().unwrap().compacted = revision,
        // A compaction before the last cut was applied without a response.
        Err(status) if status.code() == Code::OutOfRange => {}
        Err(status) => return Err(status),
    }
    Ok(())
}

fn lease_key(id: i64) -> String {
    format!("l/{id}")
}

/// The state that a member reports.
struct Found {
    revision: i64,
    keys: HashMap<String, (Bytes, i64)>,
    leases: Vec<i64>,
    /// The result of a read just below the compacted revision.
    compacted: Option<Result<(), Status>>,
}

async fn read_state(channel: &Channel, compacted: i64) -> Result<Found, Status> {
    let all = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    };
    let all = kv(channel).range(all).await?.into_inner();
    let keys = all.kvs.into_iter().map(|kv| {
        let key = String::from_utf8_lossy(&kv.key).into_owned();
        (key, (kv.value, kv.mod_revision))
    });
    let mut client = LeaseClient::new(channel.clone());
    let leases = client.lease_leases(LeaseLeasesRequest {}).await?;
    let leases = leases.into_inner().leases;
    let below = match compacted {
        0..=1 => None,
        _ => {
            let below = RangeRequest {
                key: "w".into(),
                revision: compacted - 1,
                ..RangeRequest::default()
            };
            Some(kv(channel).range(below).await.map(drop))
        }
    };
    Ok(Found {
        revision: all.header.unwrap().revision,
        keys: keys.collect(),
        leases: leases.into_iter().map(|lease| lease.id).collect(),
        compacted: below,
    })
}

impl Book {
    /// Compares the member's state with the expected one, and adopts it as the new expectation.
    fn check(&mut self, found: &Found) -> Result<(), String> {
        if found.revision < self.revision {
            let (now, before) = (found.revision, self.revision);
            return Err(format!("revision {now} after an answer at {before}"));
        }
        let known = |key: &String| {
            let lease = key.strip_prefix("l/").and_then(|id| id.parse().ok());
            self.keys.contains_key(key) || lease.is_some_and(|id| self.leases.contains_key(&id))
        };
        if let Some(key) = found.keys.keys().find(|key| !known(key)) {
            return Err(format!("{key} was never written"));
        }
        for (key, known) in &mut self.keys {
            known.check(key, found.keys.get(key))?;
        }
        for (id, lease) in &mut self.leases {
            let key = found.keys.contains_key(&lease_key(*id));
            lease
                .check(found.leases.contains(id), key)
                .map_err(|what| format!("lease {id}: {what}; {lease:?}"))?;
        }
        self.leases.retain(|_, lease| lease.granted == Step::Done);
        match &found.compacted {
            None => Ok(()),
            Some(Err(status)) if status.code() == Code::OutOfRange => Ok(()),
            Some(other) => Err(format!(
                "below a compaction at {}: {other:?}",
                self.compacted
            )),
        }
    }
}

impl Known {
    fn check(&mut self, key: &str, found: Option<&(Bytes, i64)>) -> Result<(), String> {
        let is = |operation: u64| match found {
            None => deletes(operation),
            Some((value, _)) => !deletes(operation) && operation_of(key, value) == Some(operation),
        };
        let may_be = [Some(self.done), self.open];
        let Some(operation) = may_be.into_iter().flatten().find(|it| is(*it)) else {
            let found = found.map(|(value, revision)| {
                let start = &value[..value.len().min(40)];
                format!("{} at {revision}", start.escape_ascii())
            });
            return Err(format!("{key} is {found:?}, but known is {self:?}"));
        };
        let revision = found.map_or(0, |(_, revision)| *revision);
        if operation == self.done && !deletes(operation) && revision != self.revision {
            return Err(format!(
                "{key} is at revision {revision}, but known is {self:?}"
            ));
        }
        (self.done, self.revision, self.open) = (operation, revision, None);
        Ok(())
    }
}

impl Lease {
    fn check(&mut self, there: bool, key: bool) -> Result<(), &'static str> {
        match (there, key) {
            (true, _) if self.revoked == Step::Done => return Err("revoked and there"),
            (false, _) if self.granted == Step::Done && self.revoked == Step::Never => {
                return Err("granted and gone");
            }
            (true, false) if self.key == Step::Done => return Err("its key is gone"),
            (false, true) => return Err("it is gone and its key is there"),
            _ => {}
        }
        let done = |is: bool| if is { Step::Done } else { Step::Never };
        (self.granted, self.key, self.revoked) = (done(there), done(key), Step::Never);
        Ok(())
    }
}

/// One run of a member: its workload, and when the power is cut.
#[derive(Clone, Copy, Debug)]
struct Life {
    moment: Moment,
    /// How long the load runs if the moment is not reached.
    limit: Duration,
    /// The maximum size of values in bytes.
    size: usize,
    /// Whether the engine is defragmented, which flushes its memtables.
    defragment: bool,
}

/// A moment that is never reached.
const NEVER: Moment = Moment::Calls(u64::MAX);

/// The run of the control test. It does not flush the engine, which always syncs: a member whose engine is ahead of its
/// log refuses to start, before a client could see the lost writes.
const CONTROLLED: Life = Life {
    moment: NEVER,
    limit: Duration::from_millis(300),
    size: SMALL,
    defragment: false,
};

/// A run that lasts until well after the second log segment was renamed into place.
const SECOND_SEGMENT: Life = Life {
    moment: Moment::Name(".wal", 1000),
    limit: PATIENCE,
    size: LARGE,
    defragment: false,
};

/// One disk and its member.
struct World {
    server: Option<Server>,
    power: PowerFs,
    logs: tempfile::TempDir,
    more: &'static [&'static str],
    book: SharedBook,
    rng: StdRng,
    seed: u64,
    cuts: u64,
    /// Whether the first cuts happen during the bootstrap.
    founding: bool,
    life: Option<Life>,
    /// Cuts before the member served.
    early: u64,
}

impl World {
    fn new(seed: u64, more: &'static [&'static str]) -> Self {
        Self {
            server: None,
            power: PowerFs::new(seed),
            logs: tempfile::tempdir().unwrap(),
            more,
            book: SharedBook::default(),
            rng: StdRng::seed_from_u64(seed),
            seed,
            cuts: 0,
            founding: seed.is_multiple_of(2),
            life: None,
            early: 0,
        }
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap()
    }

    fn server(&mut self) -> &mut Server {
        self.server.as_mut().unwrap()
    }

    fn launch(&mut self) {
        match &mut self.server {
            Some(server) => server.relaunch(),
            None => {
                let (data, log) = (self.power.path().join("data"), self.logs.path().join("log"));
                self.server = Some(Server::launch_single(Kind::Cairn, &data, log, self.more));
            }
        }
    }

    /// Starts the member and waits until it serves, or the power is cut: `false`.
    async fn start(&mut self) -> Result<bool, Harm> {
        self.launch();
        let began = Instant::now();
        loop {
            let ended = self.server().ended();
            if self.power.is_cut() {
                return Ok(false);
            }
            if let Some(status) = ended {
                let log = self.server().log();
                return Err(Harm::Refused(format!("{status}: {log}")));
            }
            if self.server().is_ready() {
                return Ok(true);
            }
            if began.elapsed() > PATIENCE {
                let log = self.server().log();
                return Err(Harm::Refused(format!("it does not get ready: {log}")));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Checks that a call failed because of a power cut. Any other cause fails the test.
    fn was_cut(&mut self, status: &Status) -> Result<(), Harm> {
        if self.power.is_cut() {
            Ok(())
        } else {
            Err(Harm::Refused(format!("{status}: {}", self.server().log())))
        }
    }

    /// Checks that the member has all expected data. `None` if the power was cut during the check.
    async fn check(&mut self) -> Result<Option<Channel>, Harm> {
        let compacted = self.book().compacted;
        let looked = match connect(self.server().url()).await {
            Ok(channel) => read_state(&channel, compacted)
                .await
                .map(|found| (channel, found)),
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        match looked {
            Ok((channel, found)) => {
                self.book().check(&found).map_err(Harm::Lost)?;
                Ok(Some(channel))
            }
            Err(status) => self.was_cut(&status).map(|()| None),
        }
    }

    /// Lets the member start, checks it, and puts it under load until the power is cut.
    async fn live(&mut self, life: Life) -> Result<(), Harm> {
        self.life = Some(life);
        self.power.arm(life.moment);
        let served = self.start().await?;
        self.early += u64::from(!served);
        let channel = if served { self.check().await? } else { None };
        if let Some(channel) = channel {
            self.load(&channel, life).await?;
        }
        self.power.cut();
        self.server().kill();
        self.power.power_on();
        self.cuts += 1;
        Ok(())
    }

    async fn load(&mut self, channel: &Channel, life: Life) -> Result<(), Harm> {
        let seed = self.rng.random();
        let book = || Arc::clone(&self.book);
        let is_crowded = life.size == SMALL && self.cuts % 3 == 2;
        let writers = if is_crowded { MANY_WRITERS } else { WRITERS };
        let mut tasks: Vec<_> = (0..writers)
            .map(|writer| write(channel.clone(), book(), writer, seed, life.size))
            .map(tokio::spawn)
            .collect();
        tasks.push(tokio::spawn(keep_house(
            channel.clone(),
            book(),
            seed,
            life.defragment,
        )));
        let began = Instant::now();
        while !self.power.is_cut() && began.elapsed() < life.limit {
            let stopped = tasks.iter().position(|task| task.is_finished());
            if let Some(stopped) = stopped {
                let status = tasks.swap_remove(stopped).await.unwrap();
                self.was_cut(&status)?;
            }
            tokio::time::sleep(POLL).await;
        }
        self.power.cut();
        self.server().kill();
        for task in tasks {
            task.await.unwrap();
        }
        Ok(())
    }

    async fn hash(&mut self) -> HashKvResponse {
        let channel = connect(self.server().url()).await.unwrap();
        let mut client = MaintenanceClient::new(channel);
        let hash = client.hash_kv(HashKvRequest { revision: 0 }).await;
        hash.unwrap().into_inner()
    }

    fn segments(&self) -> usize {
        let wal = self.power.path().join("data/member/wal");
        let names = fs::read_dir(wal).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name());
        names
            .filter(|name| name.to_string_lossy().ends_with(".wal"))
            .count()
    }

    /// Replaying only the log must give the same state as the engine that survived all cuts.
    async fn replay(&mut self) -> Result<(), Harm> {
        // The cut near the rename of the second segment may have undone that rename.
        while self.segments() < 2 {
            self.live(SECOND_SEGMENT).await?;
        }
        assert!(self.start().await?);
        self.check().await?;
        let before = self.hash().await;
        assert_eq!(self.server().stop().code(), Some(0));
        // After a clean shutdown, too, the member needs no unsynced data.
        self.power.cut();
        self.power.power_on();
        let engine = self.power.path().join("data/member/engine");
        fs::remove_dir_all(engine).unwrap();
        assert!(self.start().await?);
        self.check().await?;
        let after = self.hash().await;
        assert_eq!(
            (before.hash, before.hash_revision, before.compact_revision),
            (after.hash, after.hash_revision, after.compact_revision)
        );
        self.server().kill();
        Ok(())
    }

    /// Chooses the run for the next cut.
    fn next_life(&mut self) -> Life {
        let rng = &mut self.rng;
        let mut life = Life {
            moment: NEVER,
            limit: Duration::from_millis(rng.random_range(30..500)),
            size: SMALL,
            defragment: true,
        };
        match (self.cuts, rng.random_range(0..10)) {
            (0..FOUNDING, _) if self.founding => {
                life.moment = Moment::Calls(rng.random_range(0..FOUNDING_CALLS));
            }
            // Data that the bootstrap did not sync must not survive the first cut by luck.
            (0, _) => {}
            (NEXT_SEGMENT, _) => {
                life.moment = Moment::Name(".wal", rng.random_range(0..8));
                life.limit = PATIENCE;
                life.size = LARGE;
            }
            (_, 0..3) => {}
            (_, 3..6) => life.moment = Moment::Calls(rng.random_range(0..3000)),
            (_, 6) => life.moment = Moment::Name("CURRENT", rng.random_range(0..6)),
            (_, _) => {
                life.moment = Moment::Name(".sst", rng.random_range(0..30));
                life.limit = Duration::from_secs(2);
            }
        }
        life
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let (seed, cuts, life) = (self.seed, self.cuts, self.life);
        eprintln!("a disk with seed {seed}, after {cuts} cuts; the last life: {life:?}");
        if let Some(folder) = std::env::var_os("CAIRN_KEEP") {
            eprintln!("the disk is kept: {:?}", self.power.save(folder.as_ref()));
        }
    }
}

fn must(done: Result<(), Harm>) {
    match done {
        Ok(()) => {}
        Err(Harm::Lost(what)) => panic!("lost or invented: {what}"),
        Err(Harm::Refused(why)) => panic!("the member does not start or go on: {why}"),
    }
}

#[tokio::test]
async fn nothing_acknowledged_is_lost_to_power_cuts() {
    let (cuts, seed) = (setting("CAIRN_CUTS", CUTS), setting("CAIRN_SEED", 1));
    println!("CAIRN_CUTS={cuts} CAIRN_SEED={seed}");
    let (mut done, mut early, mut acknowledged) = (0, 0, 0);
    for disk in 0..cuts.div_ceil(CUTS_OF_A_DISK) {
        // Every second member truncates its log continuously, so its log alone cannot rebuild the state.
        let short = disk % 2 == 1;
        let more: &[&str] = if short { &SHORT } else { &[] };
        let mut world = World::new(seed.wrapping_add(disk), more);
        for _ in 0..CUTS_OF_A_DISK {
            let life = world.next_life();
            must(world.live(life).await);
        }
        if !short {
            must(world.replay().await);
        }
        done += world.cuts;
        early += world.early;
        acknowledged += world.book().acknowledged;
    }
    assert!(early > 0, "no cut came before the member served");
    println!(
        "{done} power cuts, {early} of them during the start; {acknowledged} acknowledged \
         writes, none lost"
    );
}

/// A member that was bootstrapped with fsync and then runs without it. Its directory entries are durable, so a cut
/// loses only file contents.
async fn without_sync(seed: u64) -> World {
    let mut world = World::new(seed, &[]);
    must(world.live(CONTROLLED).await);
    world.more = &["--unsafe-no-fsync"];
    world.server = None;
    world
}

/// Without fsync the same workload must lose acknowledged writes, and the check must detect it.
#[tokio::test]
async fn a_member_that_does_not_sync_is_caught() {
    let seed = setting("CAIRN_SEED", 1);
    let mut world = without_sync(seed).await;
    let (mut cuts, mut refused) = (0, 0);
    let lost = loop {
        match world.live(CONTROLLED).await {
            Ok(()) => cuts += 1,
            Err(Harm::Lost(what)) => break what,
            Err(Harm::Refused(why)) => {
                // This is also a failure, but not the one that the test looks for.
                println!("refused: {}", why.lines().last().unwrap_or_default());
                refused += 1;
                world = without_sync(seed.wrapping_add(refused)).await;
            }
        }
        assert!(
            cuts + refused < CONTROL,
            "{cuts} power cuts, {refused} starts refused, and no acknowledged write was lost \
             without fsync: this test sees nothing"
        );
    };
    println!("without fsync, after {cuts} power cuts and {refused} refused starts: {lost}");
}
