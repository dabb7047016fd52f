//! A running node: the order in which its parts start and stop.

use std::{
    fs::File,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    thread::{Builder, JoinHandle},
    time::Duration,
};

use anyhow::Context;
use budget::Budget;
use config::Config;
use consensus::{Append, Boot, Driver, FetchRequest, health::Monitor};
use crossbeam_channel::{Receiver, unbounded};
use datadir::{DataPaths, failure::Failure, has_data};
use engine::RocksEngine;
use parking_lot::Mutex;
use standby::{Role, Standby};
use state::{Machine, Published};
use tokio::task::JoinSet;
use wal::{OsVfs, Reader, Wal};

use crate::{
    addresses,
    apply::{self, Applier, ApplyInput},
    auth,
    backend::NodeBackend,
    compactor, corruption, disk, downgrade, health, interceptor, log, open, peer_runtime, peers,
    raft::{self, Outbox, Pending, Raft, RaftInput, RaftQueue},
    reclaim,
    security::MemberTls,
    shared::{Settings, Shared, SharedParts, Snapshot, StopReason, min_lease_ttl},
    site::{self, Site},
    sweeper, tasks, truncate,
};

/// A running node.
pub(crate) struct Node {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    tasks: JoinSet<()>,
    peer_runtime: tokio::runtime::Handle,
    /// Keeps an etcd out of a data directory whose WAL is in `--wal-dir`. A standby has none.
    _etcd_lock: Option<File>,
}

/// The receiving ends of the channels to the node's threads.
struct ThreadInputs {
    raft: Receiver<RaftInput>,
    apply: std::sync::mpsc::Receiver<ApplyInput>,
    sweep: Receiver<sweeper::Job>,
}

/// What a member and a standby both begin with.
struct Core {
    settings: Settings,
    site: Site,
    interceptor: Option<api::Interceptor>,
    engine: Arc<RocksEngine>,
    machine: Machine<RocksEngine>,
    log: Reader<OsVfs>,
    ignore_peers_until_index: u64,
}

impl Core {
    fn assemble(
        self,
        config: &Config,
        tls: &MemberTls,
    ) -> anyhow::Result<(Arc<Mutex<Applier>>, ThreadInputs)> {
        let (to_raft, raft) = RaftQueue::new();
        // Crossbeam's receiver yields the core a few times before it sleeps. That lets batches gather for raft and the
        // WAL, but would only delay apply. So apply gets a channel of the standard library.
        let (to_apply, apply) = std::sync::mpsc::channel();
        let (to_sweeper, sweep) = unbounded();

        let authenticator = auth::Authenticator::from_config(config, self.machine.tokens())?;
        let budget = Budget::with_connections(config.client_memory_bytes, listen::max_clients());
        let shared = Arc::new(Shared::new(SharedParts {
            settings: self.settings,
            site: self.site,
            engine: self.engine,
            snapshot_folder: DataPaths::of(config).snapshot_folder(),
            published: self.machine.published(),
            log: self.log,
            ignore_peers_until_index: self.ignore_peers_until_index,
            lessor: self.machine.lessor(),
            authenticator,
            interceptor: self.interceptor,
            tls: tls.all(),
            extensive_metrics: config.extensive_metrics,
            budget,
            to_raft,
            to_apply,
        }));
        let applier = Applier::new(config, &shared, self.machine, to_sweeper);
        let inputs = ThreadInputs { raft, apply, sweep };
        Ok((Arc::new(Mutex::new(applier)), inputs))
    }
}

impl Node {
    /// Opens the data directory and starts all threads and tasks. A member that runs under the operator (`is_guarded`)
    /// refuses to start if the cluster has removed it.
    ///
    /// # Errors
    /// The node cannot start. The error says what to do, and nothing is changed.
    pub async fn start(
        config: &Config,
        role: &Role,
        is_guarded: bool,
        tls: &MemberTls,
    ) -> anyhow::Result<Self> {
        let election_timeout = config.heartbeat * u32::try_from(config.election_ticks)?;
        let local_address = addresses::local_address(config);
        let client = peer::Client::new(tls.peer(), config.raft_write_timeout, local_address);
        let interceptor = interceptor::open(config)?;
        let site = Site::new(config, role)?;
        if site.is_standby {
            return Self::start_standby(config, (site, interceptor), election_timeout, client, tls);
        }

        let had_data = has_data(config)?;
        let disk_policy = disk::Policy::from_config(config);
        disk_policy
            .release_ballast_if_disk_is_low()
            .context("could not delete the ballast file in the data directory")?;
        let data = open::open(config, min_lease_ttl(election_timeout), &client).await?;

        // Refuse data that this member must not serve.
        let members = &data.machine.published().members;
        if is_guarded && members.is_removed(data.metadata.node_id) {
            return Err(contract::Refusal::Removed.into());
        }
        let settings = Settings::new(config, &data.metadata, election_timeout);
        if had_data && config.initial_corrupt_check {
            run_initial_corruption_check(&settings, &data.machine.published(), &client).await?;
        }

        let driver = create_driver(config, settings.member_id, data.boot)?;
        let core = Core {
            settings,
            site,
            interceptor,
            engine: data.engine,
            machine: data.machine,
            log: data.wal.reader(),
            ignore_peers_until_index: data.ignore_peers_until_index,
        };
        let (applier, inputs) = core.assemble(config, tls)?;
        let shared = Arc::clone(&applier.lock().shared);
        shared.engine.load().wait_for_space(true);

        // The first round of raft may come after the first wait for the replay.
        shared
            .raft
            .committed
            .store(driver.commit(), Ordering::Release);

        let peer_runtime = peer_runtime::start().context("could not start the peer thread")?;
        let transport = peers::start(&shared, client, &data.members, &peer_runtime);
        let outbox: Outbox = Arc::new(move |messages| transport.send(messages));
        // Not crossbeam's channel, whose receiver would yield the core four times after each write of a quiet cluster.
        let (to_log, appends) = std::sync::mpsc::channel();
        let (to_fetch, fetches) = unbounded();
        let wal = Arc::new(Mutex::new(data.wal));
        let raft = Raft {
            monitor: Monitor::new(&driver, config.heartbeat, config.drain_when_unhealthy),
            driver,
            wal: Arc::clone(&wal),
            shared: Arc::clone(&shared),
            to_log,
            to_fetch,
            outbox,
            applier: Arc::clone(&applier),
            pending: Pending::default(),
        };

        // Nothing can refuse the data any more, so no etcd has to restart on it. Retire the files that were imported.
        let etcd_lock = data.leftovers.retire_files()?;
        let mut threads = spawn_raft_threads(&shared, raft, inputs.raft, appends, fetches)?;
        threads.extend(spawn_apply_threads(
            &shared,
            applier,
            inputs.apply,
            inputs.sweep,
        )?);
        let log = (wal, DataPaths::of(config).log);
        let mut tasks = spawn_tasks(&shared, config, log);
        spawn_member_tasks(&mut tasks, &shared, config, disk_policy);
        tasks.spawn_on(health::ask_peers(Arc::clone(&shared)), &peer_runtime);
        Ok(Self {
            shared,
            threads,
            tasks,
            peer_runtime,
            _etcd_lock: etcd_lock,
        })
    }

    /// Starts a node without raft. It belongs to no cluster, so its responses have the cluster ID 0.
    fn start_standby(
        config: &Config,
        (site, interceptor): (Site, Option<api::Interceptor>),
        election_timeout: Duration,
        client: peer::Client,
        tls: &MemberTls,
    ) -> anyhow::Result<Self> {
        let (engine, log) = Standby::open_data(config)?;
        let engine = Arc::new(engine);
        let ids = wal::Metadata {
            node_id: state::ids::member_id(&config.advertise_peer, &config.site.name, None),
            cluster_id: 0,
        };
        let options = state::Options {
            member_id: 0,
            // No quota: the primary's alarms are in its entries.
            quota_bytes: -1,
            max_learners: usize::MAX,
            min_lease_ttl: min_lease_ttl(election_timeout),
        };
        let core = Core {
            settings: Settings::new(config, &ids, election_timeout),
            site,
            interceptor,
            machine: Machine::open(Arc::clone(&engine), options)?,
            engine,
            log: log.reader.clone(),
            ignore_peers_until_index: 0,
        };
        let (applier, inputs) = core.assemble(config, tls)?;
        let shared = Arc::clone(&applier.lock().shared);

        let files = (Arc::clone(&log.wal), log.folder.clone());
        let host = Arc::new(site::host::Host::new(Arc::clone(&shared)));
        let standby = Arc::new(Standby::new(
            config,
            log,
            host,
            Arc::clone(&shared.site.remote),
            client,
        )?);
        // Cannot fail: this is the only caller.
        let _ = shared.site.standby.set(Arc::clone(&standby));

        let threads = spawn_apply_threads(&shared, applier, inputs.apply, inputs.sweep)?.into();
        let mut tasks = spawn_tasks(&shared, config, files);
        let task_shared = Arc::clone(&shared);
        tasks.spawn(async move {
            let error = standby.run().await;
            task_shared.stop_node(StopReason::Fatal(Failure::from(&error)));
        });
        Ok(Self {
            shared,
            threads,
            tasks,
            peer_runtime: tokio::runtime::Handle::current(),
            _etcd_lock: None,
        })
    }

    /// The backend for the client API.
    pub fn backend(&self) -> NodeBackend {
        NodeBackend::new(Arc::clone(&self.shared))
    }

    /// The memory budget for clients.
    pub fn budget(&self) -> Budget {
        self.shared.budget.clone()
    }

    /// The ID of the cluster that the data belongs to.
    pub fn cluster_id(&self) -> u64 {
        self.shared.settings.cluster_id
    }

    /// This member's ID.
    pub fn member_id(&self) -> u64 {
        self.shared.settings.member_id
    }

    /// Returns a function that reports raft's status, with the names of raft's own JSON. Votes and progress are
    /// omitted, because only the raft thread has them.
    pub fn raft_status(&self) -> impl Fn() -> serde_json::Value + Send + Sync + use<> {
        let shared = Arc::clone(&self.shared);
        move || {
            let raft = &shared.raft;
            serde_json::json!({
                "id": format!("{:x}", shared.settings.member_id),
                "term": raft.term.load(Ordering::Acquire),
                "commit": raft.committed.load(Ordering::Acquire),
                "lead": format!("{:x}", shared.leader()),
                "raftState": match (shared.is_leader(), shared.leader()) {
                    (true, _) => "StateLeader",
                    // A member that knows no leader is reported as a candidate.
                    (false, 0) => "StateCandidate",
                    (false, _) => "StateFollower",
                },
                "applied": shared.applied.load(Ordering::Acquire),
            })
        }
    }

    /// The runtime on which the peer port must be served.
    pub fn peer_runtime(&self) -> &tokio::runtime::Handle {
        &self.peer_runtime
    }

    /// The router of the peer port, for a member that `migration` may have promoted.
    pub fn peer_router(&self, migration: Option<Box<datadir::role::Migration>>) -> axum::Router {
        if let Some(standby) = self.shared.site.standby.get() {
            return standby.peer_router();
        }
        let shared = Arc::clone(&self.shared);
        let find_problem = move || site::find_end_of_migration(&shared);
        let name = &self.shared.settings.name;
        let promoted =
            migration.map(|record| follower::promoted_routes(name, *record, find_problem));
        self.shared
            .transport()
            .map(Arc::clone)
            .map_or_else(axum::Router::new, peer::router)
            .merge(site::peer_router(&self.shared))
            .merge(promoted.unwrap_or_default())
    }

    /// Transfers leadership, if this member is the leader and another voter is reachable.
    pub async fn transfer_leadership(&self) {
        peers::transfer_leadership(&self.shared).await;
    }

    /// The audit stream, if there is one.
    pub fn audit(&self) -> Option<Arc<audit::Audit>> {
        self.shared.interceptor.as_ref()?.audit.clone()
    }

    /// Waits until this member may serve clients. A member of a primary publishes its name and client URLs through raft.
    /// Meanwhile it asks the other site for a successor, unless it `is_new` in its role.
    pub async fn wait_until_ready(&self, is_new: bool) {
        let shared = &self.shared;
        if let Some(standby) = shared.site.standby.get() {
            return standby.wait_until_replayed().await;
        }
        if shared.site.is_superseded() {
            // Its status and `cairn history` would miss the last of the lost writes.
            return site::wait_for_replay(shared, 2 * shared.settings.election_timeout).await;
        }
        let look_for_successor = async {
            // The task that watches the other site reports an error.
            if !is_new {
                shared.wait_applied(1).await;
                let _ = tokio::join!(
                    site::look_for_successor(shared),
                    site::neighbours::look_for_successor(shared)
                );
            }
        };
        tokio::join!(tasks::publish_attributes(shared), look_for_successor);
        tasks::wait_for_cluster_version(shared).await;
        // A backup or a heartbeat without the ID could not be matched with this cluster later.
        if shared.site.has_name() && !shared.site.is_superseded() {
            crate::journal::name_history(shared).await;
        }
        site::heartbeat::check_restore(shared).await;
    }

    /// Waits for the work that a restart for a new role must not interrupt.
    pub async fn prepare_restart(&self) {
        std::mem::forget(self.shared.restart_lock.write().await);
    }

    /// Waits until the node must stop, and returns the reason.
    pub async fn wait_stop_reason(&self) -> StopReason {
        let mut stop_reason = self.shared.stop_reason.subscribe();
        loop {
            if let Some(reason) = stop_reason.borrow_and_update().clone() {
                return reason;
            }
            if stop_reason.changed().await.is_err() {
                // Cannot happen, because `self.shared` holds the sender.
                return StopReason::Signal;
            }
        }
    }

    /// Stops all threads and tasks. Acknowledged writes are always durable, so it only waits for the threads to exit.
    pub async fn stop(mut self) {
        // This ends the waits for disk space.
        self.shared.stop_node(StopReason::Signal);
        self.shared.engine.load().wait_for_space(false);
        self.tasks.shutdown().await;
        if let Some(transport) = self.shared.transport() {
            transport.stop();
        }
        let _ = self.shared.to_apply.send(ApplyInput::Stop);
        let _ = self.shared.to_raft.send(RaftInput::Stop);

        let threads = std::mem::take(&mut self.threads);
        let joining = tokio::task::spawn_blocking(move || {
            for thread in threads {
                // `spawn_thread` has already reported a panic of the thread.
                let _ = thread.join();
            }
        });
        let _ = joining.await;
    }
}

/// Compares the hash of this member's keys with those of its peers.
async fn run_initial_corruption_check(
    settings: &Settings,
    published: &Published<Snapshot>,
    client: &peer::Client,
) -> anyhow::Result<()> {
    let check = corruption::InitialCheck {
        member_id: settings.member_id,
        cluster_id: settings.cluster_id,
        members: &published.members,
        client,
        timeout: settings.request_timeout(),
    };
    // The hash reads the whole store once, so it bypasses the block cache.
    check
        .run(published.view.map_snapshot(Snapshot::without_cache_fill))
        .await
}

fn create_driver(config: &Config, member_id: u64, boot: Boot) -> anyhow::Result<Driver> {
    let mut raft_config = consensus::Config::new(member_id);
    raft_config.election_ticks = config.election_ticks;
    raft_config.pre_vote = config.pre_vote;
    raft_config.seed = member_id ^ process_seed();

    let mut driver = Driver::new(raft_config, boot).context("raft cannot start")?;
    if config.election_tick_advance {
        // As in etcd, skip all but two ticks of the first election timeout, so that a new cluster elects a leader soon.
        driver.advance_election_clock(config.election_ticks.saturating_sub(2));
    }
    Ok(driver)
}

fn spawn_raft_threads(
    shared: &Arc<Shared>,
    raft: Raft,
    inputs: Receiver<RaftInput>,
    appends: std::sync::mpsc::Receiver<Append>,
    fetches: Receiver<FetchRequest>,
) -> anyhow::Result<Vec<JoinHandle<()>>> {
    let wal = Arc::clone(&raft.wal);
    let outbox = Arc::clone(&raft.outbox);
    Ok(vec![
        spawn_thread(shared, "raft", move |_| raft::run(raft, &inputs))?,
        spawn_thread(shared, "log", move |shared| {
            log::run(&wal, shared, &appends, &outbox);
        })?,
        spawn_thread(shared, "fetch", move |shared| {
            log::serve_fetches(&shared.log, shared, &fetches);
        })?,
    ])
}

fn spawn_apply_threads(
    shared: &Arc<Shared>,
    applier: Arc<Mutex<Applier>>,
    inputs: std::sync::mpsc::Receiver<ApplyInput>,
    jobs: Receiver<sweeper::Job>,
) -> anyhow::Result<[JoinHandle<()>; 2]> {
    Ok([
        spawn_thread(shared, "apply", move |_| apply::run(&applier, &inputs))?,
        spawn_thread(shared, "sweep", move |shared| sweeper::run(shared, &jobs))?,
    ])
}

/// Starts the background tasks of every node. Dropping the set stops them.
fn spawn_tasks(
    shared: &Arc<Shared>,
    config: &Config,
    (wal, folder): (Arc<Mutex<Wal<OsVfs>>>, PathBuf),
) -> JoinSet<()> {
    let truncation = truncate::Policy {
        folder,
        segment_bytes: datadir::segment_bytes(config),
        catch_up_entries: config.catch_up_entries,
    };
    let mut tasks = tasks::spawn(shared, config.progress_interval);
    tasks.spawn(truncate::run(Arc::clone(shared), wal, truncation));
    interceptor::spawn(&mut tasks, shared, config);
    tasks.spawn(reclaim::run(Arc::clone(shared)));
    if let Some(signer) = shared.authenticator.signer() {
        tasks.spawn(Arc::clone(signer).reload_on_change());
    }
    if let Some(verifier) = shared.authenticator.oidc() {
        tasks.spawn(Arc::clone(verifier).run());
    }
    tasks
}

/// Adds the tasks that need raft.
fn spawn_member_tasks(
    tasks: &mut JoinSet<()>,
    shared: &Arc<Shared>,
    config: &Config,
    disk_policy: disk::Policy,
) {
    let corruption_checks = corruption::CheckIntervals {
        keys: config.corrupt_check_time,
        compactions: config.compact_hash_check_time,
    };
    corruption::spawn(tasks, shared, corruption_checks);
    tasks.spawn(disk::watch(Arc::clone(shared), disk_policy.clone()));
    tasks.spawn(disk::keep_alarm(Arc::clone(shared), disk_policy));
    tasks.spawn(site::announce_promotion(Arc::clone(shared)));

    // The tasks of optional features.
    if !config.site.name.is_empty() || shared.site.is_superseded() {
        tasks.spawn(site::watch(Arc::clone(shared)));
        tasks.spawn(site::neighbours::watch(Arc::clone(shared)));
    }
    if config.site.archive.is_some() {
        tasks.spawn(site::heartbeat::watch(Arc::clone(shared)));
    }
    if config.lease_checkpoint {
        shared.lock_lessor().enable_checkpoints();
        tasks.spawn(tasks::checkpoint_leases(Arc::clone(shared)));
    }
    if !config.downgrade_check_time.is_zero() {
        let period = config.downgrade_check_time;
        tasks.spawn(downgrade::run(Arc::clone(shared), period));
    }
    if let Some(policy) = config.auto_compaction {
        tasks.spawn(compactor::run(Arc::clone(shared), policy));
    }
}

/// A seed for the election timeouts. It differs for each start, so that members that start together do not campaign
/// at the same time.
fn process_seed() -> u64 {
    let time = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    time.unwrap_or_default().as_nanos() as u64 ^ u64::from(std::process::id())
}

/// Starts a thread whose panic is fatal, because its state may be inconsistent afterwards.
fn spawn_thread(
    shared: &Arc<Shared>,
    name: &'static str,
    run: impl FnOnce(&Arc<Shared>) + Send + 'static,
) -> anyhow::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    Builder::new()
        .name(name.to_owned())
        .spawn(move || {
            if catch_unwind(AssertUnwindSafe(|| run(&shared))).is_err() {
                shared.fail_node(format!("the {name} thread panicked"));
            }
        })
        .with_context(|| format!("could not start the {name} thread"))
}
