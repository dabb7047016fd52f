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
    powerfs::{CutTrigger, PowerFs},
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

/// The default number of power cuts.
const CUTS: u64 = 40;
/// The number of cuts on each disk. Afterwards, replaying the WAL from scratch must reproduce the engine's state.
const CUTS_PER_DISK: u64 = 20;
/// On every second disk, this many of the first cuts happen during the bootstrap.
const BOOTSTRAP_CUTS: u64 = 6;
/// The approximate number of file system calls of the first start.
const BOOTSTRAP_CALLS: u64 = 300;
/// On each disk, the cut with this number happens while the log switches to its next segment.
const SEGMENT_SWITCH_CUT: u64 = 9;
/// A member that does not sync must be caught within this many cuts.
const MAX_CONTROL_CUTS: u64 = 20;
/// The number of writers, each with its own keys.
const WRITERS: u64 = 6;
/// Every third run uses this many writers if its values are small. Their batches are large enough to be written by
/// the log thread, instead of by the raft thread.
const MANY_WRITERS: u64 = 100;
/// The number of keys of each writer.
const KEYS_PER_WRITER: u64 = 12;
/// Every nth operation on a key deletes it.
const DELETE_EVERY: u64 = 6;
/// The maximum sizes of values: a few sectors, or many pages.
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

/// What a writer knows about one of its keys. The operations on a key are numbered from 1.
#[derive(Clone, Debug, Default)]
struct KeyState {
    /// The last operation that is known to be applied.
    last_applied: u64,
    /// The revision of operation `last_applied`, if it was a put.
    revision: i64,
    /// The last operation that was sent.
    last_sent: u64,
    /// The operation that was sent since the member's last start and got no response.
    in_flight: Option<u64>,
}

/// How far a request has got: the grant of a lease, the put of its key, or its revocation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Progress {
    #[default]
    NotSent,
    Sent,
    Done,
}

/// What the client knows about a lease.
#[derive(Clone, Debug, Default)]
struct Lease {
    grant: Progress,
    /// The put that attaches a key to the lease.
    key_put: Progress,
    revocation: Progress,
}

/// The clients' record of what they sent and what was acknowledged. The member's state is checked against it.
#[derive(Default)]
struct ClientRecords {
    keys: HashMap<String, KeyState>,
    leases: BTreeMap<i64, Lease>,
    /// The highest revision that was compacted.
    compact_revision: i64,
    /// The highest revision in a response.
    revision: i64,
    /// The number of acknowledged writes.
    acknowledged_count: u64,
}

impl ClientRecords {
    /// Records an acknowledged write, and returns its revision.
    fn acknowledge(&mut self, header: Option<ResponseHeader>) -> i64 {
        let revision = header.unwrap().revision;
        self.revision = self.revision.max(revision);
        self.acknowledged_count += 1;
        revision
    }
}

type SharedRecords = Arc<Mutex<ClientRecords>>;

/// Whether the operation with this number is a delete. Operation 0, the state before any write, counts as one.
fn is_delete(operation: u64) -> bool {
    operation.is_multiple_of(DELETE_EVERY)
}

/// The value that an operation puts: a text header, and `size` random bytes that depend on the key and the operation.
fn value(key: &str, operation: u64, size: usize) -> Bytes {
    let mut value = format!("{operation} {size} {key} ").into_bytes();
    let header_length = value.len();
    value.resize(header_length + size, 0);
    let seed = key.bytes().fold(operation, |seed, byte| {
        seed.wrapping_mul(31).wrapping_add(byte.into())
    });
    StdRng::seed_from_u64(seed).fill_bytes(&mut value[header_length..]);
    value.into()
}

/// The number of the operation that put `found` into `key`, or `None` if no operation writes these bytes.
fn operation_of(key: &str, found: &[u8]) -> Option<u64> {
    let mut header_fields = found.split(|byte| *byte == b' ');
    let mut next_number = || {
        std::str::from_utf8(header_fields.next()?)
            .ok()?
            .parse::<u64>()
            .ok()
    };
    let operation = next_number()?;
    let size = next_number()?;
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
const SHORT_LOG_FLAGS: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];

/// Puts and deletes until a request fails, and returns that error.
async fn write_until_error(
    channel: Channel,
    records: SharedRecords,
    writer: u64,
    seed: u64,
    max_value_bytes: usize,
) -> Status {
    let mut rng = StdRng::seed_from_u64(seed ^ (writer << 32));
    let mut client = kv(&channel);
    loop {
        let key = format!("w{writer}/{}", rng.random_range(0..KEYS_PER_WRITER));
        let operation = {
            let mut records = records.lock().unwrap();
            let key_state = records.keys.entry(key.clone()).or_default();
            key_state.last_sent += 1;
            key_state.in_flight = Some(key_state.last_sent);
            key_state.last_sent
        };

        let result = if is_delete(operation) {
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
                value: value(&key, operation, rng.random_range(0..max_value_bytes)),
                ..PutRequest::default()
            };
            client
                .put(put)
                .await
                .map(|response| response.into_inner().header)
        };

        let header = match result {
            Ok(header) => header,
            Err(status) => return status,
        };
        let mut records = records.lock().unwrap();
        let revision = records.acknowledge(header);
        let key_state = records.keys.get_mut(&key).unwrap();
        key_state.last_applied = operation;
        key_state.revision = revision;
        key_state.in_flight = None;
    }
}

/// Grants and revokes leases, compacts and defragments until a request fails, and returns that error.
async fn run_maintenance(
    channel: Channel,
    records: SharedRecords,
    seed: u64,
    defragment: bool,
) -> Status {
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        let result = match rng.random_range(0..10) {
            0..4 => grant(&channel, &records, rng.random_range(1..i64::MAX)).await,
            4..6 => revoke(&channel, &records).await,
            6..9 => compact(&channel, &records).await,
            // A defragmentation makes RocksDB flush its memtables to new files.
            _ if defragment => MaintenanceClient::new(channel.clone())
                .defragment(DefragmentRequest {})
                .await
                .map(drop),
            _ => Ok(()),
        };
        if let Err(status) = result {
            return status;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..30))).await;
    }
}

/// Grants a lease and attaches a key to it. Each request is recorded before it is sent and after its response.
async fn grant(channel: &Channel, records: &SharedRecords, id: i64) -> Result<(), Status> {
    let update_lease = |change: fn(&mut Lease)| {
        let mut records = records.lock().unwrap();
        change(records.leases.entry(id).or_default());
    };
    update_lease(|lease| lease.grant = Progress::Sent);
    let grant = LeaseGrantRequest {
        id,
        ttl: LEASE_SECONDS,
    };
    let mut client = LeaseClient::new(channel.clone());
    client.lease_grant(grant).await?;
    update_lease(|lease| {
        lease.grant = Progress::Done;
        lease.key_put = Progress::Sent;
    });
    let put = PutRequest {
        key: lease_key(id).into(),
        value: "leased".into(),
        lease: id,
        ..PutRequest::default()
    };
    let header = kv(channel).put(put).await?.into_inner().header;
    update_lease(|lease| lease.key_put = Progress::Done);
    records.lock().unwrap().acknowledge(header);
    Ok(())
}

/// Revokes the granted lease with the lowest ID, if there is one.
async fn revoke(channel: &Channel, records: &SharedRecords) -> Result<(), Status> {
    let lowest_id = {
        let mut records = records.lock().unwrap();
        let mut leases = records.leases.iter_mut();
        leases
            .find(|(_, lease)| lease.grant == Progress::Done)
            .map(|(id, lease)| {
                lease.revocation = Progress::Sent;
                *id
            })
    };
    let Some(id) = lowest_id else {
        return Ok(());
    };
    let mut client = LeaseClient::new(channel.clone());
    let revoked = client.lease_revoke(LeaseRevokeRequest { id }).await;
    match revoked {
        // `NotFound` is accepted: the lease may have been revoked already.
        Err(status) if status.code() != Code::NotFound => return Err(status),
        _ => {}
    }
    let mut records = records.lock().unwrap();
    let lease = records.leases.get_mut(&id).unwrap();
    lease.revocation = Progress::Done;
    // The lease no longer counts as granted, so it is not revoked again.
    lease.grant = Progress::NotSent;
    Ok(())
}

/// Compacts all but the last 20 revisions. A compaction at an even revision is physical.
async fn compact(channel: &Channel, records: &SharedRecords) -> Result<(), Status> {
    let revision = {
        let records = records.lock().unwrap();
        records.revision - 20
    };
    let compact_revision = records.lock().unwrap().compact_revision;
    if revision <= compact_revision {
        return Ok(());
    }
    let request = CompactionRequest {
        revision,
        physical: revision % 2 == 0,
    };
    match kv(channel).compact(request).await {
        Ok(_) => records.lock().unwrap().compact_revision = revision,
        // This revision is already compacted: a power cut lost the response to an earlier compaction.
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
    /// Each key's value and revision.
    keys: HashMap<String, (Bytes, i64)>,
    leases: Vec<i64>,
    /// The result of a read just below the compacted revision.
    read_below_compaction: Option<Result<(), Status>>,
}

/// Reads all keys and leases, and tries a read below the revision `compact_revision`.
async fn read_state(channel: &Channel, compact_revision: i64) -> Result<MemberState, Status> {
    let all_keys = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    };
    let response = kv(channel).range(all_keys).await?.into_inner();
    let keys = response.kvs.into_iter().map(|kv| {
        let key = String::from_utf8_lossy(&kv.key).into_owned();
        (key, (kv.value, kv.mod_revision))
    });

    let mut client = LeaseClient::new(channel.clone());
    let leases = client
        .lease_leases(LeaseLeasesRequest {})
        .await?
        .into_inner()
        .leases;
    let read_below_compaction = match compact_revision {
        // Revisions start at 1, so nothing can be read below a compaction at 0 or 1.
        0..=1 => None,
        _ => {
            let request = RangeRequest {
                key: "w".into(),
                revision: compact_revision - 1,
                ..RangeRequest::default()
            };
            Some(kv(channel).range(request).await.map(drop))
        }
    };
    Ok(MemberState {
        revision: response.header.unwrap().revision,
        keys: keys.collect(),
        leases: leases.into_iter().map(|lease| lease.id).collect(),
        read_below_compaction,
    })
}

impl ClientRecords {
    /// Compares the member's state with the expected one, and adopts it as the new expectation.
    fn check_and_adopt(&mut self, found: &MemberState) -> Result<(), String> {
        if found.revision < self.revision {
            let found_revision = found.revision;
            let acknowledged_revision = self.revision;
            return Err(format!(
                "revision {found_revision} after an answer at {acknowledged_revision}"
            ));
        }

        let is_known = |key: &String| {
            let lease = key.strip_prefix("l/").and_then(|id| id.parse().ok());
            self.keys.contains_key(key) || lease.is_some_and(|id| self.leases.contains_key(&id))
        };
        if let Some(key) = found.keys.keys().find(|key| !is_known(key)) {
            return Err(format!("{key} was never written"));
        }

        for (key, key_state) in &mut self.keys {
            key_state.check_and_adopt(key, found.keys.get(key))?;
        }
        for (id, lease) in &mut self.leases {
            let exists = found.leases.contains(id);
            let has_key = found.keys.contains_key(&lease_key(*id));
            lease
                .check_and_adopt(exists, has_key)
                .map_err(|problem| format!("lease {id}: {problem}; {lease:?}"))?;
        }
        // Forget the leases that no longer exist.
        self.leases.retain(|_, lease| lease.grant == Progress::Done);

        // An acknowledged compaction must have survived, so the read below it must fail.
        match &found.read_below_compaction {
            None => Ok(()),
            Some(Err(status)) if status.code() == Code::OutOfRange => Ok(()),
            Some(other) => Err(format!(
                "below a compaction at {}: {other:?}",
                self.compact_revision
            )),
        }
    }
}

impl KeyState {
    /// Checks that the key has the result of its last applied operation, or of the one in flight, and adopts that
    /// result.
    fn check_and_adopt(&mut self, key: &str, found: Option<&(Bytes, i64)>) -> Result<(), String> {
        let matches_found = |operation: u64| match found {
            None => is_delete(operation),
            Some((value, _)) => {
                !is_delete(operation) && operation_of(key, value) == Some(operation)
            }
        };
        let candidates = [Some(self.last_applied), self.in_flight];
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
        if operation == self.last_applied && !is_delete(operation) && revision != self.revision {
            return Err(format!(
                "{key} is at revision {revision}, but known is {self:?}"
            ));
        }
        self.last_applied = operation;
        self.revision = revision;
        self.in_flight = None;
        Ok(())
    }
}

impl Lease {
    /// Checks whether the lease and its key may exist, given what was acknowledged, and adopts what was found.
    fn check_and_adopt(&mut self, exists: bool, has_key: bool) -> Result<(), &'static str> {
        match (exists, has_key) {
            (true, _) if self.revocation == Progress::Done => return Err("revoked and there"),
            (false, _) if self.grant == Progress::Done && self.revocation == Progress::NotSent => {
                return Err("granted and gone");
            }
            (true, false) if self.key_put == Progress::Done => return Err("its key is gone"),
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
        self.grant = progress(exists);
        self.key_put = progress(has_key);
        self.revocation = Progress::NotSent;
        Ok(())
    }
}

/// One run of a member: its workload, and when the power is cut.
#[derive(Clone, Copy, Debug)]
struct RunPlan {
    /// When the power is cut.
    cut_trigger: CutTrigger,
    /// How long the load runs if the moment is not reached.
    max_duration: Duration,
    max_value_bytes: usize,
    /// Whether the engine is defragmented, which flushes its memtables.
    defragment: bool,
}

/// A moment that is never reached.
const NEVER: CutTrigger = CutTrigger::AfterCalls(u64::MAX);

/// The run of the control test, which must lose writes because fsync is off. A flush would sync the engine ahead
/// of the log. The member would then refuse to start, and no client would see the loss. So the run does not
/// defragment, and its values are too small for a fast machine to write the 4 MiB that cause a flush.
const CONTROL_RUN: RunPlan = RunPlan {
    cut_trigger: NEVER,
    max_duration: Duration::from_millis(300),
    max_value_bytes: 100,
    defragment: false,
};

/// A run that lasts until well after the second log segment was renamed into place.
const RUN_UNTIL_SECOND_SEGMENT: RunPlan = RunPlan {
    cut_trigger: CutTrigger::AfterNameChange(".wal", 1000),
    max_duration: TIMEOUT,
    max_value_bytes: LARGE_VALUE_BYTES,
    defragment: false,
};

/// One simulated disk, the member that runs on it, and the clients' records.
struct World {
    server: Option<Server>,
    disk: PowerFs,
    logs: tempfile::TempDir,
    flags: &'static [&'static str],
    records: SharedRecords,
    rng: StdRng,
    seed: u64,
    /// The number of power cuts so far.
    cuts: u64,
    /// Whether the first cuts happen during the bootstrap.
    interrupts_bootstrap: bool,
    /// The latest run, which is printed if the test fails.
    run: Option<RunPlan>,
    /// The number of cuts that happened before the member was ready.
    cuts_during_start: u64,
}

impl World {
    fn new(seed: u64, flags: &'static [&'static str]) -> Self {
        Self {
            server: None,
            disk: PowerFs::new(seed),
            logs: tempfile::tempdir().unwrap(),
            flags,
            records: SharedRecords::default(),
            rng: StdRng::seed_from_u64(seed),
            seed,
            cuts: 0,
            interrupts_bootstrap: seed.is_multiple_of(2),
            run: None,
            cuts_during_start: 0,
        }
    }

    fn records(&self) -> MutexGuard<'_, ClientRecords> {
        self.records.lock().unwrap()
    }

    fn server(&mut self) -> &mut Server {
        self.server.as_mut().unwrap()
    }

    fn launch(&mut self) {
        match &mut self.server {
            Some(server) => server.relaunch(),
            None => {
                let data = self.disk.path().join("data");
                let log = self.logs.path().join("log");
                self.server = Some(Server::launch_single(Kind::Cairn, &data, log, self.flags));
            }
        }
    }

    /// Starts the member. Returns `true` when it serves, and `false` if the power is cut first.
    async fn start(&mut self) -> Result<bool, Failure> {
        self.launch();
        let began = Instant::now();
        loop {
            let exit_status = self.server().exit_status();
            if self.disk.is_cut() {
                return Ok(false);
            }
            if let Some(status) = exit_status {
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
        if self.disk.is_cut() {
            Ok(())
        } else {
            Err(Failure::Unavailable(format!(
                "{status}: {}",
                self.server().log()
            )))
        }
    }

    /// Checks that the member has all expected data. Returns the connection, or `None` if the power was cut meanwhile.
    async fn check_and_adopt(&mut self) -> Result<Option<Channel>, Failure> {
        let compact_revision = self.records().compact_revision;
        let result = match connect(self.server().url()).await {
            Ok(channel) => read_state(&channel, compact_revision)
                .await
                .map(|found| (channel, found)),
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        match result {
            Ok((channel, found)) => {
                self.records()
                    .check_and_adopt(&found)
                    .map_err(Failure::Lost)?;
                Ok(Some(channel))
            }
            Err(status) => self.expect_power_cut(&status).map(|()| None),
        }
    }

    /// Lets the member start, checks it, and puts it under load until the power is cut.
    async fn run_until_cut(&mut self, run: RunPlan) -> Result<(), Failure> {
        self.run = Some(run);
        self.disk.arm(run.cut_trigger);
        let became_ready = self.start().await?;
        self.cuts_during_start += u64::from(!became_ready);
        let channel = if became_ready {
            self.check_and_adopt().await?
        } else {
            None
        };
        if let Some(channel) = channel {
            self.run_load(&channel, run).await?;
        }
        self.disk.cut();
        self.server().kill();
        self.disk.power_on();
        self.cuts += 1;
        Ok(())
    }

    /// Runs the writers and the maintenance task until the power is cut or the run's time is up, then kills the member.
    async fn run_load(&mut self, channel: &Channel, run: RunPlan) -> Result<(), Failure> {
        let seed = self.rng.random();
        let records = || Arc::clone(&self.records);
        let has_many_writers = run.max_value_bytes == SMALL_VALUE_BYTES && self.cuts % 3 == 2;
        let writers = if has_many_writers {
            MANY_WRITERS
        } else {
            WRITERS
        };
        let mut tasks: Vec<_> = (0..writers)
            .map(|writer| {
                write_until_error(
                    channel.clone(),
                    records(),
                    writer,
                    seed,
                    run.max_value_bytes,
                )
            })
            .map(tokio::spawn)
            .collect();
        tasks.push(tokio::spawn(run_maintenance(
            channel.clone(),
            records(),
            seed,
            run.defragment,
        )));

        let began = Instant::now();
        while !self.disk.is_cut() && began.elapsed() < run.max_duration {
            // A task ends only with an error, and only a power cut may cause one.
            let finished_index = tasks.iter().position(|task| task.is_finished());
            if let Some(finished_index) = finished_index {
                let status = tasks.swap_remove(finished_index).await.unwrap();
                self.expect_power_cut(&status)?;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        self.disk.cut();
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

    /// The number of WAL segments.
    fn segment_count(&self) -> usize {
        let wal = self.disk.path().join("data/member/wal");
        fs::read_dir(wal)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .filter(|name| name.to_string_lossy().ends_with(".wal"))
            .count()
    }

    /// Replaying only the log must give the same state as the engine that survived all cuts.
    async fn check_wal_replay(&mut self) -> Result<(), Failure> {
        // The replay must cross a segment boundary, but a cut may have undone the rename of the second segment.
        while self.segment_count() < 2 {
            self.run_until_cut(RUN_UNTIL_SECOND_SEGMENT).await?;
        }
        assert!(self.start().await?);
        self.check_and_adopt().await?;
        let before = self.hash().await;
        assert_eq!(self.server().stop().code(), Some(0));
        // Cut the power after a clean shutdown too, and delete the engine, so that the next start replays the whole
        // log.
        self.disk.cut();
        self.disk.power_on();
        let engine = self.disk.path().join("data/member/engine");
        fs::remove_dir_all(engine).unwrap();
        assert!(self.start().await?);
        self.check_and_adopt().await?;
        let after = self.hash().await;
        assert_eq!(
            (before.hash, before.hash_revision, before.compact_revision),
            (after.hash, after.hash_revision, after.compact_revision)
        );
        self.server().kill();
        Ok(())
    }

    /// Chooses the run for the next cut.
    fn next_run(&mut self) -> RunPlan {
        let rng = &mut self.rng;
        let mut run = RunPlan {
            cut_trigger: NEVER,
            max_duration: Duration::from_millis(rng.random_range(30..500)),
            max_value_bytes: SMALL_VALUE_BYTES,
            defragment: true,
        };
        // Some cuts are fixed by their position in the sequence. For the others, a roll from 0 to 9 picks the trigger.
        match (self.cuts, rng.random_range(0..10)) {
            (0..BOOTSTRAP_CUTS, _) if self.interrupts_bootstrap => {
                run.cut_trigger = CutTrigger::AfterCalls(rng.random_range(0..BOOTSTRAP_CALLS));
            }
            // The first cut follows a short load, so that it catches files that the bootstrap failed to sync.
            (0, _) => {}
            (SEGMENT_SWITCH_CUT, _) => {
                run.cut_trigger = CutTrigger::AfterNameChange(".wal", rng.random_range(0..8));
                run.max_duration = TIMEOUT;
                run.max_value_bytes = LARGE_VALUE_BYTES;
            }
            // A cut under load, when the run's time is up.
            (_, 0..3) => {}
            (_, 3..6) => run.cut_trigger = CutTrigger::AfterCalls(rng.random_range(0..3000)),
            // The remaining cuts follow a switch of the engine's `CURRENT` file, or a new table file.
            (_, 6) => {
                run.cut_trigger = CutTrigger::AfterNameChange("CURRENT", rng.random_range(0..6))
            }
            (_, _) => {
                run.cut_trigger = CutTrigger::AfterNameChange(".sst", rng.random_range(0..30));
                run.max_duration = Duration::from_secs(2);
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
            eprintln!("the disk is kept: {:?}", self.disk.save(folder.as_ref()));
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
    let mut cuts_done = 0;
    let mut cuts_during_start = 0;
    let mut acknowledged_count = 0;
    for disk in 0..cuts.div_ceil(CUTS_PER_DISK) {
        // On odd disks the member truncates its log continuously, so its log alone cannot rebuild the state.
        let has_short_log = disk % 2 == 1;
        let flags: &[&str] = if has_short_log { &SHORT_LOG_FLAGS } else { &[] };
        let mut world = World::new(seed.wrapping_add(disk), flags);
        for _ in 0..CUTS_PER_DISK {
            let run = world.next_run();
            assert_no_failure(world.run_until_cut(run).await);
        }
        if !has_short_log {
            assert_no_failure(world.check_wal_replay().await);
        }
        cuts_done += world.cuts;
        cuts_during_start += world.cuts_during_start;
        acknowledged_count += world.records().acknowledged_count;
    }
    assert!(
        cuts_during_start > 0,
        "no cut came before the member served"
    );
    println!(
        "{cuts_done} power cuts, {cuts_during_start} of them during the start; {acknowledged_count} acknowledged \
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
            Err(Failure::Lost(description)) => break description,
            Err(Failure::Unavailable(reason)) => {
                // A refused start is a failure too, but this test needs a lost write. Try again on a new disk.
                println!("refused: {}", reason.lines().last().unwrap_or_default());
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
