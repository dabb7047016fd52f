//! A load that records its history: readers, writers, watchers and lease holders. They use gRPC on members that join,
//! leave, restart and hang. At the end the crate `checker` checks all responses.
//!
//! Start reading at [`Load::start`] and [`Load::finish`]. A test that changes the cluster must update the [`Targets`].

mod clients;
mod convert;
mod leases;
mod watchers;

use std::{
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use checker::{Base, History, Operation, Outcome, Request, Summary, WatchRecord};
use parking_lot::Mutex;
use proto::etcdserverpb::{RangeRequest, kv_client::KvClient};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};

pub use self::convert::refusal;
use crate::{
    Kind, Server,
    client::{LIMIT, channel, eventually},
};

/// How long a call may take before its outcome counts as unknown.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of witnesses, which watch all keys. Their combined events are the reference history, so each picks its
/// own member.
const WITNESSES: usize = 2;
/// Revisions that stay readable behind what the slowest witness has seen.
const RETAINED_REVISIONS: i64 = 200;

/// The settings of a load.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Clients that read and write, one request after the other.
    pub clients: usize,
    /// Watchers of a part of the keys.
    pub watchers: usize,
    /// Holders of leases that they renew.
    pub holders: usize,
    /// Keys that clients share.
    pub keys: usize,
    /// Maximum size of a value in bytes, not counting its unique prefix.
    pub value_bytes: usize,
    /// Maximum pause of a client between two requests.
    pub max_pause: Duration,
    /// Whether the load also compacts the history and defragments members.
    pub runs_maintenance: bool,
    /// The seed of all random choices.
    pub seed: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            clients: 5,
            watchers: 3,
            holders: 2,
            keys: 16,
            value_bytes: 200,
            max_pause: Duration::from_millis(20),
            runs_maintenance: true,
            seed: 1,
        }
    }
}

/// A member, until [`Targets::set`] is called for its name again.
#[derive(Clone)]
struct Target {
    name: String,
    /// Whether it is a real etcd, of any version.
    is_etcd: bool,
    incarnation: u64,
    channel: Channel,
    /// The Service to connect to. Each new connection may reach a different member.
    service: Option<Endpoint>,
}

/// The members that the load may send requests to.
#[derive(Default)]
pub struct Targets {
    members: Mutex<Vec<Target>>,
    next_incarnation: AtomicU64,
}

impl Targets {
    /// Adds a member, or replaces the one with this name. Its serializable reads may be older than those of its
    /// predecessor.
    pub fn set(&self, name: &str, server: &Server) {
        let is_etcd = matches!(server.kind(), Kind::Etcd | Kind::Etcd36);
        self.replace(name, channel(server.url()), is_etcd, None);
    }

    /// Like [`Targets::set`], for a proxy in front of Cairn members.
    pub fn set_proxy(&self, name: &str, url: &str) {
        self.replace(name, channel(url), false, None);
    }

    /// Like [`Targets::set`], for a Kubernetes Service. The cluster behind it must answer each read in time.
    pub fn set_service(&self, name: &str, endpoint: Endpoint) {
        self.replace(name, endpoint.connect_lazy(), false, Some(endpoint));
    }

    fn replace(&self, name: &str, channel: Channel, is_etcd: bool, service: Option<Endpoint>) {
        let target = Target {
            name: name.to_owned(),
            is_etcd,
            incarnation: self.next_incarnation.fetch_add(1, Ordering::Relaxed),
            channel,
            service,
        };
        let mut members = self.members.lock();
        members.retain(|member| member.name != name);
        members.push(target);
    }

    /// Removes a member permanently.
    pub fn remove(&self, name: &str) {
        self.members.lock().retain(|member| member.name != name);
    }

    fn pick(&self, rng: &mut StdRng) -> Target {
        let members = self.members.lock();
        let mut target = members.choose(rng).expect("a member").clone();
        if let Some(service) = &target.service {
            target.channel = service.connect_lazy();
        }
        target
    }

    /// Returns the current target with the same name, if there is one.
    fn refresh(&self, target: Target) -> Option<Target> {
        if target.service.is_some() {
            return Some(target);
        }
        let members = self.members.lock();
        members
            .iter()
            .find(|member| member.name == target.name)
            .cloned()
    }
}

/// What all parts of the load share.
struct Shared {
    targets: Arc<Targets>,
    options: Options,
    began: Instant,
    /// The store's revision at the start. Older revisions may be compacted.
    base_revision: i64,
    /// Stops clients and lease holders.
    stop: AtomicBool,
    /// Whole ranges are not deleted for now.
    pauses_range_deletes: AtomicBool,
    /// Watchers of a key range stop when they reach this revision. It is 0 while they must continue.
    watchers_end: AtomicI64,
    /// The same for the witnesses.
    witnesses_end: AtomicI64,
    /// The revision that each witness has reached.
    seen: [AtomicI64; WITNESSES],
    operations: Mutex<Vec<Operation>>,
    watches: Mutex<Vec<WatchRecord>>,
    next_lease: AtomicI64,
    /// Failures that the history does not cover.
    failures: Mutex<Vec<String>>,
}

impl Shared {
    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn rng(&self, task: u64) -> StdRng {
        StdRng::seed_from_u64(self.options.seed.wrapping_mul(1_000_003).wrapping_add(task))
    }

    fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// The revision that all witnesses have reached.
    fn witnessed_revision(&self) -> i64 {
        let seen = self.seen.iter().map(|seen| seen.load(Ordering::Relaxed));
        seen.min().unwrap_or_default()
    }

    /// Sends a request and records its outcome. The end time is `None` if no response came.
    async fn send(&self, client: u64, target: &Target, request: Request) -> Outcome {
        let start = self.now();
        let call = convert::call(target.channel.clone(), &request);
        let outcome = match tokio::time::timeout(CALL_TIMEOUT, call).await {
            Ok(Ok(response)) => Outcome::Done(response),
            Ok(Err(status)) => convert::refusal(&status),
            Err(_) => Outcome::Unknown,
        };
        let end = (outcome != Outcome::Unknown).then(|| self.now());
        self.operations.lock().push(Operation {
            client,
            member: target.incarnation,
            request,
            start,
            end,
            outcome: outcome.clone(),
        });
        outcome
    }
}

/// The result of a load.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// What was checked.
    pub summary: Summary,
    /// The number of operations, including those with an unknown outcome.
    pub operations: usize,
    /// The longest time in which no write was answered.
    pub longest_pause: Duration,
    /// The longest time in which no read was answered.
    pub longest_read_pause: Duration,
}

/// A running load.
pub struct Load {
    shared: Arc<Shared>,
    base: Base,
    clients: Vec<JoinHandle<()>>,
    watchers: Vec<JoinHandle<()>>,
    witnesses: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts the load. From now on no other client may write.
    pub async fn start(targets: Arc<Targets>, options: Options) -> Self {
        let target = targets.pick(&mut StdRng::seed_from_u64(options.seed));
        let base = base(target.channel).await;
        let shared = Arc::new(Shared {
            targets,
            options,
            began: Instant::now(),
            base_revision: base.revision,
            stop: AtomicBool::new(false),
            pauses_range_deletes: AtomicBool::new(false),
            watchers_end: AtomicI64::new(0),
            witnesses_end: AtomicI64::new(0),
            seen: std::array::from_fn(|_| AtomicI64::new(base.revision)),
            operations: Mutex::default(),
            watches: Mutex::default(),
            // Leases of an earlier load on the same store have other IDs.
            next_lease: AtomicI64::new((base.revision << 20) + 1),
            failures: Mutex::default(),
        });

        let from = base.revision + 1;
        let witnesses = (0..WITNESSES)
            .map(|n| tokio::spawn(watchers::witness(Arc::clone(&shared), n, from)))
            .collect();
        let watchers = (0..options.watchers)
            .map(|n| tokio::spawn(watchers::watcher(Arc::clone(&shared), n, from)))
            .collect();

        let mut clients: Vec<JoinHandle<()>> = (0..options.clients)
            .map(|n| tokio::spawn(clients::client(Arc::clone(&shared), n as u64)))
            .collect();
        clients.extend((0..options.holders).map(|n| {
            let client = (options.clients + n) as u64;
            tokio::spawn(leases::holder(Arc::clone(&shared), client))
        }));
        if options.runs_maintenance {
            let client = (options.clients + options.holders) as u64;
            clients.push(tokio::spawn(clients::run_maintenance(
                Arc::clone(&shared),
                client,
            )));
        }

        Self {
            shared,
            base,
            clients,
            watchers,
            witnesses,
        }
    }

    /// Operations so far.
    pub fn operations(&self) -> usize {
        self.shared.operations.lock().len()
    }

    /// Continues the load until unrenewed leases have expired with their keys. Do not disturb the members meanwhile,
    /// because each new leader resets the TTLs. Range deletes pause: on a fast machine they would delete all keys
    /// before the expiry.
    pub async fn until_leases_end(&self) {
        self.shared
            .pauses_range_deletes
            .store(true, Ordering::Relaxed);
        tokio::time::sleep(clients::SHORT_TTL * 4).await;
        self.shared
            .pauses_range_deletes
            .store(false, Ordering::Relaxed);
    }

    /// Stops the load, waits until the watchers have all events, and checks the history.
    ///
    /// # Panics
    /// If a client saw something that etcd could not have returned. The history is then saved beside the binaries.
    pub async fn finish(self) -> Verdict {
        let seed = self.shared.options.seed;
        let history = self.history().await;
        let summary = checker::check(&history).unwrap_or_else(|violation| {
            // Print this first, because the disk may have no space for the history.
            eprintln!("seed {seed}: {violation}");
            panic!("the history is in {:?}", save_history(&history, seed));
        });
        Verdict {
            summary,
            operations: history.operations.len(),
            longest_pause: longest_pause(&history.operations, is_write),
            longest_read_pause: longest_pause(&history.operations, is_read),
        }
    }

    /// Stops the load, waits until the watchers have all events, and returns the history unchecked.
    ///
    /// # Panics
    /// If a renewed lease was lost, or two watchers received conflicting events.
    pub async fn history(self) -> History {
        let shared = self.shared;
        shared.stop.store(true, Ordering::Relaxed);
        join(self.clients, "clients").await;

        // Leases keep expiring, so the witnesses must stop last.
        shared
            .watchers_end
            .store(revision(&shared).await, Ordering::Relaxed);
        join(self.watchers, "watchers").await;
        shared
            .witnesses_end
            .store(revision(&shared).await, Ordering::Relaxed);
        join(self.witnesses, "witnesses").await;

        let operations = std::mem::take(&mut *shared.operations.lock());
        let watches = std::mem::take(&mut *shared.watches.lock());
        let failures = std::mem::take(&mut *shared.failures.lock());
        assert!(failures.is_empty(), "{failures:#?}");
        let log = checker::log_of(&watches);
        History {
            base: self.base,
            operations,
            watches,
            log: log.unwrap_or_else(|violation| panic!("{violation}")),
        }
    }
}

/// Saves a history that failed the check.
fn save_history(history: &History, seed: u64) -> PathBuf {
    let folder = crate::target_folder().join("histories");
    fs::create_dir_all(&folder).unwrap();
    let file = folder.join(format!("{}-{seed}.txt", std::process::id()));
    fs::write(&file, format!("{history:#?}")).unwrap();
    file
}

async fn join(tasks: Vec<JoinHandle<()>>, what: &str) {
    for task in tasks {
        let ended = tokio::time::timeout(LIMIT * 2, task).await;
        ended
            .unwrap_or_else(|_| panic!("{what} do not end"))
            .unwrap();
    }
}

async fn base(channel: Channel) -> Base {
    let all = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    };
    let mut kv = KvClient::new(channel);
    let found = eventually("base", async || kv.range(all.clone()).await)
        .await
        .into_inner();
    Base {
        revision: found.header.unwrap().revision,
        kvs: found.kvs.into_iter().map(checker::wire::from_kv).collect(),
    }
}

/// Gets the current revision by a linearizable read from any member.
async fn revision(shared: &Shared) -> i64 {
    let mut rng = shared.rng(u64::MAX);
    let any_key = RangeRequest {
        key: "none".into(),
        ..RangeRequest::default()
    };
    eventually("revision", async || {
        let mut kv = KvClient::new(shared.targets.pick(&mut rng).channel);
        kv.range(any_key.clone()).await
    })
    .await
    .into_inner()
    .header
    .unwrap()
    .revision
}

fn is_write(request: &Request) -> bool {
    matches!(
        request,
        Request::Put { .. } | Request::Delete { .. } | Request::Txn(_)
    )
}

fn is_read(request: &Request) -> bool {
    matches!(request, Request::Range { .. })
}

fn longest_pause(operations: &[Operation], is_counted: fn(&Request) -> bool) -> Duration {
    let done = operations.iter().filter(|operation| {
        is_counted(&operation.request) && matches!(operation.outcome, Outcome::Done(_))
    });
    let mut end_times: Vec<u64> = done.filter_map(|operation| operation.end).collect();
    end_times.sort_unstable();
    let pauses = end_times.windows(2).map(|pair| pair[1] - pair[0]);
    Duration::from_nanos(pauses.max().unwrap_or_default())
}

/// Sleeps for a random time up to `max`.
async fn pause_randomly(rng: &mut StdRng, max: Duration) {
    tokio::time::sleep(max.mul_f64(rng.random::<f64>())).await;
}
