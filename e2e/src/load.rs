//! A workload of readers, writers, watchers and lease holders. These clients send gRPC calls to members that join,
//! leave, restart and hang, and record a history of all calls. At the end, the crate `checker` checks all responses.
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

pub use self::convert::outcome_of_error;
use crate::{
    Kind, Server,
    client::{LIMIT, channel, eventually},
};

/// How long a call may take before its outcome counts as unknown.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of reference watchers. They watch all keys, each on a member of its choice, and the checker compares all
/// other responses with their combined events.
const REFERENCE_WATCHERS: usize = 2;
/// Compactions keep this many revisions before the one that the slowest reference watcher has reached.
const RETAINED_REVISIONS: i64 = 200;

/// The settings of a load.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The number of clients that read and write, each with one request at a time.
    pub clients: usize,
    /// The number of watchers, each of which watches a part of the keys.
    pub watchers: usize,
    /// The number of clients that grant a lease and keep renewing it.
    pub lease_holders: usize,
    /// The number of keys that the clients share.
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
            lease_holders: 2,
            keys: 16,
            value_bytes: 200,
            max_pause: Duration::from_millis(20),
            runs_maintenance: true,
            seed: 1,
        }
    }
}

/// A member to which the load sends requests. It is valid until [`Targets::set`] is called for its name again.
#[derive(Clone)]
struct Target {
    name: String,
    /// The server that answers. Some releases of etcd have faults that watchers must avoid.
    kind: Kind,
    /// Identifies the member in the history. It gets a new number with each [`Targets::set`], such as after a restart.
    incarnation: u64,
    channel: Channel,
    /// Set if the target is a Kubernetes Service, not one member. Each new connection may then reach a different
    /// member.
    service: Option<Endpoint>,
}

/// The members that the load may send requests to.
#[derive(Default)]
pub struct Targets {
    targets: Mutex<Vec<Target>>,
    next_incarnation: AtomicU64,
}

impl Targets {
    /// Adds a member, or replaces the one with this name. The checker treats it as a new member, so its serializable
    /// reads may be older than those of its predecessor.
    pub fn set(&self, name: &str, server: &Server) {
        self.set_channel(name, server.kind(), channel(server.url()));
    }

    /// Like [`Targets::set`], with a channel that has its own settings, such as TLS.
    pub fn set_channel(&self, name: &str, kind: Kind, channel: Channel) {
        self.register(name, channel, kind, None);
    }

    /// Like [`Targets::set`], for a proxy in front of Cairn members.
    pub fn set_proxy(&self, name: &str, url: &str) {
        self.set_channel(name, Kind::Cairn, channel(url));
    }

    /// Like [`Targets::set`], for a Kubernetes Service. The load fails if a read stays unanswered for a minute of
    /// retries.
    pub fn set_service(&self, name: &str, endpoint: Endpoint) {
        self.register(name, endpoint.connect_lazy(), Kind::Cairn, Some(endpoint));
    }

    fn register(&self, name: &str, channel: Channel, kind: Kind, service: Option<Endpoint>) {
        let target = Target {
            name: name.to_owned(),
            kind,
            incarnation: self.next_incarnation.fetch_add(1, Ordering::Relaxed),
            channel,
            service,
        };
        let mut targets = self.targets.lock();
        targets.retain(|member| member.name != name);
        targets.push(target);
    }

    /// Removes a member permanently.
    pub fn remove(&self, name: &str) {
        self.targets.lock().retain(|member| member.name != name);
    }

    /// Picks a random member. For a Service it opens a new connection, which may reach any member.
    fn pick(&self, rng: &mut StdRng) -> Target {
        let targets = self.targets.lock();
        let mut target = targets.choose(rng).expect("a member").clone();
        if let Some(service) = &target.service {
            target.channel = service.connect_lazy();
        }
        target
    }

    /// Looks up the current target with the same name, or `None` if it was removed. A Service is returned unchanged, so
    /// that the client stays on its connection.
    fn find_current(&self, target: Target) -> Option<Target> {
        if target.service.is_some() {
            return Some(target);
        }
        let targets = self.targets.lock();
        targets
            .iter()
            .find(|member| member.name == target.name)
            .cloned()
    }
}

/// The state that all tasks of the load share.
struct Shared {
    targets: Arc<Targets>,
    options: Options,
    began: Instant,
    /// The store's revision at the start. Older revisions may be compacted.
    initial_revision: i64,
    /// Set to stop the clients and the lease holders.
    stop: AtomicBool,
    /// While this is set, clients delete only single keys. See [`Load::wait_for_lease_expiry`].
    pauses_range_deletes: AtomicBool,
    /// Watchers of a key range stop when they reach this revision. It is 0 while they must continue.
    watchers_stop_revision: AtomicI64,
    /// The reference watchers stop when they reach this revision. It is 0 while they must continue.
    reference_stop_revision: AtomicI64,
    /// The revision that each reference watcher has reached.
    reference_revisions: [AtomicI64; REFERENCE_WATCHERS],
    operations: Mutex<Vec<Operation>>,
    watches: Mutex<Vec<WatchRecord>>,
    /// The ID for the next lease that is granted.
    next_lease: AtomicI64,
    /// Failures that the checker cannot find in the history, such as the loss of a renewed lease.
    failures: Mutex<Vec<String>>,
}

impl Shared {
    /// The time in the history: nanoseconds since the start of the load.
    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// A reproducible random generator for one task. The prime multiplier keeps the tasks of different seeds apart.
    fn rng(&self, task: u64) -> StdRng {
        StdRng::seed_from_u64(self.options.seed.wrapping_mul(1_000_003).wrapping_add(task))
    }

    fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// The revision that all reference watchers have reached.
    fn reference_watchers_revision(&self) -> i64 {
        let revisions = self
            .reference_revisions
            .iter()
            .map(|revision| revision.load(Ordering::Relaxed));
        revisions.min().unwrap_or_default()
    }

    /// Sends a request and records it in the history. An operation with an unknown outcome gets no end time.
    async fn send(&self, client: u64, target: &Target, request: Request) -> Outcome {
        let start = self.now();
        let call = convert::call(target.channel.clone(), &request);
        let outcome = match tokio::time::timeout(CALL_TIMEOUT, call).await {
            Ok(Ok(response)) => Outcome::Done(response),
            Ok(Err(status)) => convert::outcome_of_error(&status),
            Err(_timeout) => Outcome::Unknown,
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
    /// The checker's summary of what it checked.
    pub summary: Summary,
    /// The number of operations, including those with an unknown outcome.
    pub operations: usize,
    /// The longest time in which no write was answered.
    pub longest_write_pause: Duration,
    /// The longest time in which no read was answered.
    pub longest_read_pause: Duration,
}

/// A running load.
pub struct Load {
    shared: Arc<Shared>,
    initial_state: Base,
    clients: Vec<JoinHandle<()>>,
    watchers: Vec<JoinHandle<()>>,
    reference_watchers: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts the load. From now on no other client may write.
    pub async fn start(targets: Arc<Targets>, options: Options) -> Self {
        let target = targets.pick(&mut StdRng::seed_from_u64(options.seed));
        let initial_state = read_initial_state(target.channel).await;
        let shared = Arc::new(Shared {
            targets,
            options,
            began: Instant::now(),
            initial_revision: initial_state.revision,
            stop: AtomicBool::new(false),
            pauses_range_deletes: AtomicBool::new(false),
            watchers_stop_revision: AtomicI64::new(0),
            reference_stop_revision: AtomicI64::new(0),
            reference_revisions: std::array::from_fn(|_| AtomicI64::new(initial_state.revision)),
            operations: Mutex::default(),
            watches: Mutex::default(),
            // Each revision has its own block of 2^20 lease IDs, so they differ from those of an earlier load.
            next_lease: AtomicI64::new((initial_state.revision << 20) + 1),
            failures: Mutex::default(),
        });

        let start_revision = initial_state.revision + 1;
        let reference_watchers = (0..REFERENCE_WATCHERS)
            .map(|index| {
                tokio::spawn(watchers::run_reference_watcher(
                    Arc::clone(&shared),
                    index,
                    start_revision,
                ))
            })
            .collect();
        let watchers = (0..options.watchers)
            .map(|index| {
                tokio::spawn(watchers::run_range_watcher(
                    Arc::clone(&shared),
                    index,
                    start_revision,
                ))
            })
            .collect();

        // Client IDs are consecutive: first the readers and writers, then the lease holders, then the maintenance task.
        let mut clients: Vec<JoinHandle<()>> = (0..options.clients)
            .map(|index| tokio::spawn(clients::run_client(Arc::clone(&shared), index as u64)))
            .collect();
        clients.extend((0..options.lease_holders).map(|index| {
            let client_id = (options.clients + index) as u64;
            tokio::spawn(leases::run_lease_holder(Arc::clone(&shared), client_id))
        }));
        if options.runs_maintenance {
            let client_id = (options.clients + options.lease_holders) as u64;
            clients.push(tokio::spawn(clients::run_maintenance(
                Arc::clone(&shared),
                client_id,
            )));
        }

        Self {
            shared,
            initial_state,
            clients,
            watchers,
            reference_watchers,
        }
    }

    /// The number of operations recorded so far.
    pub fn operations(&self) -> usize {
        self.shared.operations.lock().len()
    }

    /// Continues the load until unrenewed leases have expired with their keys. Do not disturb the members meanwhile,
    /// because each new leader resets the TTLs. Range deletes pause: on a fast machine they would delete all keys
    /// before the expiry.
    pub async fn wait_for_lease_expiry(&self) {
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
            longest_write_pause: longest_pause(&history.operations, is_write),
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
        join_tasks(self.clients, "clients").await;

        // Expiring leases keep adding revisions, so each group gets a fixed revision to stop at. The reference watchers
        // stop last, so that they see every event that the others saw.
        shared
            .watchers_stop_revision
            .store(current_revision(&shared).await, Ordering::Relaxed);
        join_tasks(self.watchers, "watchers").await;
        shared
            .reference_stop_revision
            .store(current_revision(&shared).await, Ordering::Relaxed);
        join_tasks(self.reference_watchers, "witnesses").await;

        let operations = std::mem::take(&mut *shared.operations.lock());
        let watches = std::mem::take(&mut *shared.watches.lock());
        let failures = std::mem::take(&mut *shared.failures.lock());
        assert!(failures.is_empty(), "{failures:#?}");
        let log = checker::log_of(&watches);
        History {
            base: self.initial_state,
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

/// Waits for all tasks, and panics if one of them panicked or hangs. `what` names them in the message.
async fn join_tasks(tasks: Vec<JoinHandle<()>>, what: &str) {
    for task in tasks {
        let join_result = tokio::time::timeout(LIMIT * 2, task).await;
        join_result
            .unwrap_or_else(|_| panic!("{what} do not end"))
            .unwrap();
    }
}

/// Reads all keys and the current revision: the state from which the history starts.
async fn read_initial_state(channel: Channel) -> Base {
    // In etcd's API, the range from "\0" to "\0" means all keys.
    let all_keys = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    };
    let mut kv = KvClient::new(channel);
    let response = eventually("base", async || kv.range(all_keys.clone()).await)
        .await
        .into_inner();
    Base {
        revision: response.header.unwrap().revision,
        kvs: response
            .kvs
            .into_iter()
            .map(checker::wire::from_kv)
            .collect(),
    }
}

/// Gets the current revision by a linearizable read from any member.
async fn current_revision(shared: &Shared) -> i64 {
    // No task has the number `u64::MAX`, so this generator is independent of theirs.
    let mut rng = shared.rng(u64::MAX);
    let revision_probe = RangeRequest {
        key: "none".into(),
        ..RangeRequest::default()
    };
    eventually("revision", async || {
        let mut kv = KvClient::new(shared.targets.pick(&mut rng).channel);
        kv.range(revision_probe.clone()).await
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

/// The longest time between the ends of two successful operations, among those that `is_counted` selects.
fn longest_pause(operations: &[Operation], is_counted: fn(&Request) -> bool) -> Duration {
    let successful = operations.iter().filter(|operation| {
        is_counted(&operation.request) && matches!(operation.outcome, Outcome::Done(_))
    });
    let mut end_times: Vec<u64> = successful.filter_map(|operation| operation.end).collect();
    end_times.sort_unstable();
    let pauses = end_times.windows(2).map(|pair| pair[1] - pair[0]);
    Duration::from_nanos(pauses.max().unwrap_or_default())
}

/// Sleeps for a random time up to `max`.
async fn pause_randomly(rng: &mut StdRng, max: Duration) {
    tokio::time::sleep(max.mul_f64(rng.random::<f64>())).await;
}
