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
const CUTS_PER_DISK: u64 = 20;
/// On every second disk, this many of the first cuts happen during the bootstrap.
const BOOTSTRAP_CUTS: u64 = 6;
/// The approximate number of file system calls of the first start.
const BOOTSTRAP_CALLS: u64 = 300;
/// The cut of each disk that happens while the log switches to its next segment.
const SEGMENT_SWITCH_CUT: u64 = 9;
/// A member that does not sync must be caught within this many cuts.
const MAX_CONTROL_CUTS: u64 = 20;
/// Writers, each with keys of its own.
const WRITERS: u64 = 6;
/// Writers in every third run with small values. Their batches are so large that the log thread takes turns with raft.
const MANY_WRITERS: u64 = 100;
/// Keys of one writer.
const KEYS: u64 = 12;
/// Every nth operation on a key deletes it.
const DELETE_EVERY: u64 = 6;
/// Bytes of values: a few sectors, or many pages.
const SMALL_VALUE_BYTES: usize = 3000;
const LARGE_VALUE_BYTES: usize = 100_000;
/// Timeout for a start, or for reaching the moment of a cut, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// All values together exceed the client's default response limit.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
const LEASE_SECONDS: i64 = 100_000;

/// What went wrong after a cut.
enum Failure {
    /// An acknowledged write is lost, or a value exists that no client wrote.
    Lost(String),
    /// The member does not start, or exited while the power was on.
    Unavailable(String),
}

/// A key, as far as its writer knows. Its operations have numbers from 1 on.
#[derive(Clone, Debug, Default)]
struct KeyState {
    /// The last operation that is known to be done.
    done: u64,
    /// Its revision, when it was a put.
    revision: i64,
    /// The last operation that was sent.
    sent: u64,
    /// An operation since the last start whose outcome is unknown.
    in_flight: Option<u64>,
}

/// What is known of a step of a lease's life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Progress {
    #[default]
    NotSent,
    Sent,
    Done,
}

#[derive(Clone, Debug, Default)]
struct Lease {
    granted: Progress,
    /// The key that is attached to the lease.
    key: Progress,
    revoked: Progress,
}

/// What clients know.
#[derive(Default)]
struct Ledger {
    keys: HashMap<String, KeyState>,
    leases: BTreeMap<i64, Lease>,
    /// The highest revision that was compacted.
    compacted: i64,
    /// The highest revision in a response.
    revision: i64,
    acknowledged: u64,
}

impl Ledger {
    fn acknowledge(&mut self, header: Option<ResponseHeader>) -> i64 {
        let revision = header.unwrap().revision;
        self.revision = self.revision.max(revision);
        self.acknowledged += 1;
        revision
    }
}

type SharedLedger = Arc<Mutex<Ledger>>;

fn is_delete(operation: u64) -> bool {
    operation.is_multiple_of(DELETE_EVERY)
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
    let operation = number()?;
    let size = number()?;
    (value(key, operation, size as usize) == found).then_some(operation)
}

async fn connect(url: &str) -> Result<Channel, tonic::transport::Error> {
    Endpoint::from_shared(url.to_owned())
        .unwrap()
        .timeout(TIMEOUT)
        .connect()
        .await
}

fn kv(channel: &Channel) -> KvClient<Channel> {
    KvClient::new(channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

/// Flags of a member whose log is truncated continuously.
const SHORT_LOG: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];

/// Puts and deletes until the member stops responding.
async fn write(
    channel: Channel,
    ledger: SharedLedger,
    writer: u64,
    seed: u64,
    size: usize,
) -> Status {
    let mut rng = StdRng::seed_from_u64(seed ^ writer << 32);
    let mut client = kv(&channel);
    loop {
        let key = format!("w{writer}/{}", rng.random_range(0..KEYS));
        let operation = {
            let mut ledger = ledger.lock().unwrap();
            let key_state = ledger.keys.entry(key.clone()).or_default();
            key_state.sent += 1;
            key_state.in_flight = Some(key_state.sent);
            key_state.sent
        };

        let done = if is_delete(operation) {
            let delete = DeleteRangeRequest {
                key: key.clone().into(),
                ..DeleteRangeRequest::default()
            };
            client
                .delete_range(delete)
                .await
                .map(|response| response.into_inner().header)
        } else {
            let put = PutRequest {
                key: key.clone().into(),
                value: value(&key, operation, rng.random_range(0..size)),
                ..PutRequest::default()
            };
            client
                .put(put)
                .await
                .map(|response| response.into_inner().header)
        };

        let header = match done {
            Ok(header) => header,
            Err(status) => return status,
        };
        let mut ledger = ledger.lock().unwrap();
        let revision = ledger.acknowledge(header);
        let key_state = ledger.keys.get_mut(&key).unwrap();
        (key_state.done, key_state.revision, key_state.in_flight) = (operation, revision, None);
    }
}

/// Grants and revokes leases, compacts and defragments until the member stops responding.
async fn run_maintenance(
    channel: Channel,
    ledger: SharedLedger,
    seed: u64,
    defragment: bool,
) -> Status {
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        let done = match rng.random_range(0..10) {
            0..4 => grant(&channel, &ledger, rng.random_range(1..i64::MAX)).await,
            4..6 => revoke(&channel, &ledger).await,
            6..9 => compact(&channel, &ledger).await,
            // RocksDB writes its memtables to new files first.
            _ if defragment => MaintenanceClient::new(channel.clone())
                .defragment(DefragmentRequest {})
                .await
                .map(drop),
            _ => Ok(()),
        };
        if let Err(status) = done {
            return status;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..30))).await;
    }
}

async fn grant(channel: &Channel, ledger: &SharedLedger, id: i64) -> Result<(), Status> {
    let update_lease = |change: fn(&mut Lease)| {
        let mut ledger = ledger.lock().unwrap();
        change(ledger.leases.entry(id).or_default());
    };
    update_lease(|lease| lease.granted = Progress::Sent);
    let grant = LeaseGrantRequest {
        id,
        ttl: LEASE_SECONDS,
    };
    let mut client = LeaseClient::new(channel.clone());
    client.lease_grant(grant).await?;
    update_lease(|lease| {
        lease.granted = Progress::Done;
        lease.key = Progress::Sent;
    });
    let put = PutRequest {
        key: lease_key(id).into(),
        value: "leased".into(),
        lease: id,
        ..PutRequest::default()
    };
    let header = kv(channel).put(put).await?.into_inner().header;
    update_lease(|lease| lease.key = Progress::Done);
    ledger.lock().unwrap().acknowledge(header);
    Ok(())
}

async fn revoke(channel: &Channel, ledger: &SharedLedger) -> Result<(), Status> {
    let oldest = {
        let mut ledger = ledger.lock().unwrap();
        let mut granted = ledger.leases.iter_mut();
        granted
            .find(|(_, lease)| lease.granted == Progress::Done)
            .map(|(id, lease)| {
                lease.revoked = Progress::Sent;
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
    let mut ledger = ledger.lock().unwrap();
    let lease = ledger.leases.get_mut(&id).unwrap();
    lease.revoked = Progress::Done;
    lease.granted = Progress::NotSent;
    Ok(())
}

async fn compact(channel: &Channel, ledger: &SharedLedger) -> Result<(), Status> {
    let revision = {
        let ledger = ledger.lock().unwrap();
        ledger.revision - 20
    };
    let compacted = ledger.lock().unwrap().compacted;
    if revision <= compacted {
        return Ok(());
    }
    let request = CompactionRequest {
        revision,
        physical: revision % 2 == 0,
    };
    match kv(channel).compact(request).await {
        Ok(_) => ledger.lock().unwrap().compacted = revision,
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
struct MemberState {
    revision: i64,
    keys: HashMap<String, (Bytes, i64)>,
    leases: Vec<i64>,
    /// The result of a read just below the compacted revision.
    compacted: Option<Result<(), Status>>,
}

async fn read_state(channel: &Channel, compacted: i64) -> Result<MemberState, Status> {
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
    let leases = client
        .lease_leases(LeaseLeasesRequest {})
        .await?
        .into_inner()
        .leases;
    let read_below_compaction = match compacted {
        0..=1 => None,
        _ => {
            let read_below_compaction = RangeRequest {
                key: "w".into(),
                revision: compacted - 1,
                ..RangeRequest::default()
            };
            Some(kv(channel).range(read_below_compaction).await.map(drop))
        }
    };
    Ok(MemberState {
        revision: all.header.unwrap().revision,
        keys: keys.collect(),
        leases: leases.into_iter().map(|lease| lease.id).collect(),
        compacted: read_below_compaction,
    })
}

impl Ledger {
    /// Compares the member's state with the expected one, and adopts it as the new expectation.
    fn check(&mut self, found: &MemberState) -> Result<(), String> {
        if found.revision < self.revision {
            let now = found.revision;
            let before = self.revision;
            return Err(format!("revision {now} after an answer at {before}"));
        }

        let is_known = |key: &String| {
            let lease = key.strip_prefix("l/").and_then(|id| id.parse().ok());
            self.keys.contains_key(key) || lease.is_some_and(|id| self.leases.contains_key(&id))
        };
        if let Some(key) = found.keys.keys().find(|key| !is_known(key)) {
            return Err(format!("{key} was never written"));
        }

        for (key, key_state) in &mut self.keys {
            key_state.check(key, found.keys.get(key))?;
        }
        for (id, lease) in &mut self.leases {
            let key = found.keys.contains_key(&lease_key(*id));
            lease
                .check(found.leases.contains(id), key)
                .map_err(|what| format!("lease {id}: {what}; {lease:?}"))?;
        }
        self.leases
            .retain(|_, lease| lease.granted == Progress::Done);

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

impl KeyState {
    fn check(&mut self, key: &str, found: Option<&(Bytes, i64)>) -> Result<(), String> {
        let matches_found = |operation: u64| match found {
            None => is_delete(operation),
            Some((value, _)) => {
                !is_delete(operation) && operation_of(key, value) == Some(operation)
            }
        };
        let candidates = [Some(self.done), self.in_flight];
        let Some(operation) = candidates
            .into_iter()
            .flatten()
            .find(|candidate| matches_found(*candidate))
        else {
            let found = found.map(|(value, revision)| {
                let start = &value[..value.len().min(40)];
                format!("{} at {revision}", start.escape_ascii())
            });
            return Err(format!("{key} is {found:?}, but known is {self:?}"));
        };
        let revision = found.map_or(0, |(_, revision)| *revision);
        if operation == self.done && !is_delete(operation) && revision != self.revision {
            return Err(format!(
                "{key} is at revision {revision}, but known is {self:?}"
            ));
        }
        (self.done, self.revision, self.in_flight) = (operation, revision, None);
        Ok(())
    }
}

impl Lease {
    fn check(&mut self, exists: bool, has_key: bool) -> Result<(), &'static str> {
        match (exists, has_key) {
            (true, _) if self.revoked == Progress::Done => return Err("revoked and there"),
            (false, _) if self.granted == Progress::Done && self.revoked == Progress::NotSent => {
                return Err("granted and gone");
            }
            (true, false) if self.key == Progress::Done => return Err("its key is gone"),
            (false, true) => return Err("it is gone and its key is there"),
            _ => {}
        }
        let progress = |is_done: bool| {
            if is_done {
                Progress::Done
            } else {
                Progress::NotSent
            }
        };
        (self.granted, self.key, self.revoked) =
            (progress(exists), progress(has_key), Progress::NotSent);
        Ok(())
    }
}

/// One run of a member: its workload, and when the power is cut.
#[derive(Clone, Copy, Debug)]
struct Run {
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
const CONTROL_RUN: Run = Run {
    moment: NEVER,
    limit: Duration::from_millis(300),
    size: SMALL_VALUE_BYTES,
    defragment: false,
};

/// A run that lasts until well after the second log segment was renamed into place.
const SECOND_SEGMENT: Run = Run {
    moment: Moment::Name(".wal", 1000),
    limit: TIMEOUT,
    size: LARGE_VALUE_BYTES,
    defragment: false,
};

/// One disk and its member.
struct World {
    server: Option<Server>,
    power: PowerFs,
    logs: tempfile::TempDir,
    flags: &'static [&'static str],
    ledger: SharedLedger,
    rng: StdRng,
    seed: u64,
    cuts: u64,
    /// Whether the first cuts happen during the bootstrap.
    cuts_bootstrap: bool,
    run: Option<Run>,
    /// Cuts before the member served.
    cuts_during_start: u64,
}

impl World {
    fn new(seed: u64, flags: &'static [&'static str]) -> Self {
        Self {
            server: None,
            power: PowerFs::new(seed),
            logs: tempfile::tempdir().unwrap(),
            flags,
            ledger: SharedLedger::default(),
            rng: StdRng::seed_from_u64(seed),
            seed,
            cuts: 0,
            cuts_bootstrap: seed.is_multiple_of(2),
            run: None,
            cuts_during_start: 0,
        }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap()
    }

    fn server(&mut self) -> &mut Server {
        self.server.as_mut().unwrap()
    }

    fn launch(&mut self) {
        match &mut self.server {
            Some(server) => server.relaunch(),
            None => {
                let data = self.power.path().join("data");
                let log = self.logs.path().join("log");
                self.server = Some(Server::launch_single(Kind::Cairn, &data, log, self.flags));
            }
        }
    }

    /// Starts the member and waits until it serves, or the power is cut: `false`.
    async fn start(&mut self) -> Result<bool, Failure> {
        self.launch();
        let began = Instant::now();
        loop {
            let ended = self.server().ended();
            if self.power.is_cut() {
                return Ok(false);
            }
            if let Some(status) = ended {
                let log = self.server().log();
                return Err(Failure::Unavailable(format!("{status}: {log}")));
            }
            if self.server().is_ready() {
                return Ok(true);
            }
            if began.elapsed() > TIMEOUT {
                let log = self.server().log();
                return Err(Failure::Unavailable(format!(
                    "it does not get ready: {log}"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that a call failed because of a power cut. Any other cause fails the test.
    fn expect_power_cut(&mut self, status: &Status) -> Result<(), Failure> {
        if self.power.is_cut() {
            Ok(())
        } else {
            Err(Failure::Unavailable(format!(
                "{status}: {}",
                self.server().log()
            )))
        }
    }

    /// Checks that the member has all expected data. `None` if the power was cut during the check.
    async fn check(&mut self) -> Result<Option<Channel>, Failure> {
        let compacted = self.ledger().compacted;
        let result = match connect(self.server().url()).await {
            Ok(channel) => read_state(&channel, compacted)
                .await
                .map(|found| (channel, found)),
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        match result {
            Ok((channel, found)) => {
                self.ledger().check(&found).map_err(Failure::Lost)?;
                Ok(Some(channel))
            }
            Err(status) => self.expect_power_cut(&status).map(|()| None),
        }
    }

    /// Lets the member start, checks it, and puts it under load until the power is cut.
    async fn run_until_cut(&mut self, run: Run) -> Result<(), Failure> {
        self.run = Some(run);
        self.power.arm(run.moment);
        let served = self.start().await?;
        self.cuts_during_start += u64::from(!served);
        let channel = if served { self.check().await? } else { None };
        if let Some(channel) = channel {
            self.load(&channel, run).await?;
        }
        self.power.cut();
        self.server().kill();
        self.power.power_on();
        self.cuts += 1;
        Ok(())
    }

    async fn load(&mut self, channel: &Channel, run: Run) -> Result<(), Failure> {
        let seed = self.rng.random();
        let ledger = || Arc::clone(&self.ledger);
        let has_many_writers = run.size == SMALL_VALUE_BYTES && self.cuts % 3 == 2;
        let writers = if has_many_writers {
            MANY_WRITERS
        } else {
            WRITERS
        };
        let mut tasks: Vec<_> = (0..writers)
            .map(|writer| write(channel.clone(), ledger(), writer, seed, run.size))
            .map(tokio::spawn)
            .collect();
        tasks.push(tokio::spawn(run_maintenance(
            channel.clone(),
            ledger(),
            seed,
            run.defragment,
        )));

        let began = Instant::now();
        while !self.power.is_cut() && began.elapsed() < run.limit {
            let stopped = tasks.iter().position(|task| task.is_finished());
            if let Some(stopped) = stopped {
                let status = tasks.swap_remove(stopped).await.unwrap();
                self.expect_power_cut(&status)?;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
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
        client
            .hash_kv(HashKvRequest { revision: 0 })
            .await
            .unwrap()
            .into_inner()
    }

    fn segments(&self) -> usize {
        let wal = self.power.path().join("data/member/wal");
        fs::read_dir(wal)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .filter(|name| name.to_string_lossy().ends_with(".wal"))
            .count()
    }

    /// Replaying only the log must give the same state as the engine that survived all cuts.
    async fn replay(&mut self) -> Result<(), Failure> {
        // The cut near the rename of the second segment may have undone that rename.
        while self.segments() < 2 {
            self.run_until_cut(SECOND_SEGMENT).await?;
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
    fn next_run(&mut self) -> Run {
        let rng = &mut self.rng;
        let mut run = Run {
            moment: NEVER,
            limit: Duration::from_millis(rng.random_range(30..500)),
            size: SMALL_VALUE_BYTES,
            defragment: true,
        };
        match (self.cuts, rng.random_range(0..10)) {
            (0..BOOTSTRAP_CUTS, _) if self.cuts_bootstrap => {
                run.moment = Moment::Calls(rng.random_range(0..BOOTSTRAP_CALLS));
            }
            // Data that the bootstrap did not sync must not survive the first cut by luck.
            (0, _) => {}
            (SEGMENT_SWITCH_CUT, _) => {
                run.moment = Moment::Name(".wal", rng.random_range(0..8));
                run.limit = TIMEOUT;
                run.size = LARGE_VALUE_BYTES;
            }
            (_, 0..3) => {}
            (_, 3..6) => run.moment = Moment::Calls(rng.random_range(0..3000)),
            (_, 6) => run.moment = Moment::Name("CURRENT", rng.random_range(0..6)),
            (_, _) => {
                run.moment = Moment::Name(".sst", rng.random_range(0..30));
                run.limit = Duration::from_secs(2);
            }
        }
        run
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let seed = self.seed;
        let cuts = self.cuts;
        let run = self.run;
        eprintln!("a disk with seed {seed}, after {cuts} cuts; the last run: {run:?}");
        if let Some(folder) = std::env::var_os("CAIRN_KEEP") {
            eprintln!("the disk is kept: {:?}", self.power.save(folder.as_ref()));
        }
    }
}

fn assert_no_failure(result: Result<(), Failure>) {
    match result {
        Ok(()) => {}
        Err(Failure::Lost(what)) => panic!("lost or invented: {what}"),
        Err(Failure::Unavailable(reason)) => panic!("the member does not start or go on: {reason}"),
    }
}

#[tokio::test]
async fn power_cuts_lose_no_acknowledged_write() {
    let cuts = setting("CAIRN_CUTS", CUTS);
    let seed = setting("CAIRN_SEED", 1);
    println!("CAIRN_CUTS={cuts} CAIRN_SEED={seed}");
    let mut done = 0;
    let mut cuts_during_start = 0;
    let mut acknowledged = 0;
    for disk in 0..cuts.div_ceil(CUTS_PER_DISK) {
        // Every second member truncates its log continuously, so its log alone cannot rebuild the state.
        let has_short_log = disk % 2 == 1;
        let flags: &[&str] = if has_short_log { &SHORT_LOG } else { &[] };
        let mut world = World::new(seed.wrapping_add(disk), flags);
        for _ in 0..CUTS_PER_DISK {
            let run = world.next_run();
            assert_no_failure(world.run_until_cut(run).await);
        }
        if !has_short_log {
            assert_no_failure(world.replay().await);
        }
        done += world.cuts;
        cuts_during_start += world.cuts_during_start;
        acknowledged += world.ledger().acknowledged;
    }
    assert!(
        cuts_during_start > 0,
        "no cut came before the member served"
    );
    println!(
        "{done} power cuts, {cuts_during_start} of them during the start; {acknowledged} acknowledged \
         writes, none lost"
    );
}

/// A member that was bootstrapped with fsync and then runs without it. Its directory entries are durable, so a cut
/// loses only file contents.
async fn world_without_fsync(seed: u64) -> World {
    let mut world = World::new(seed, &[]);
    assert_no_failure(world.run_until_cut(CONTROL_RUN).await);
    world.flags = &["--unsafe-no-fsync"];
    world.server = None;
    world
}

/// Without fsync the same workload must lose acknowledged writes, and the check must detect it.
#[tokio::test]
async fn member_without_fsync_is_caught() {
    let seed = setting("CAIRN_SEED", 1);
    let mut world = world_without_fsync(seed).await;
    let mut cuts = 0;
    let mut refused = 0;
    let lost = loop {
        match world.run_until_cut(CONTROL_RUN).await {
            Ok(()) => cuts += 1,
            Err(Failure::Lost(what)) => break what,
            Err(Failure::Unavailable(why)) => {
                // This is also a failure, but not the one that the test looks for.
                println!("refused: {}", why.lines().last().unwrap_or_default());
                refused += 1;
                world = world_without_fsync(seed.wrapping_add(refused)).await;
            }
        }
        assert!(
            cuts + refused < MAX_CONTROL_CUTS,
            "{cuts} power cuts, {refused} starts refused, and no acknowledged write was lost \
             without fsync: this test sees nothing"
        );
    };
    println!("without fsync, after {cuts} power cuts and {refused} refused starts: {lost}");
}
