//! A node: the raft, log and apply threads, their background tasks, the peers, and the backend of the client API.
//!
//! Owns: the process of a member, from its flags to its exit code.
//!
//! Must never know: any other command of `cairn`.
//!
//! Start reading in `run.rs`, then in [`Node::start`].
//!
//! - `open.rs` opens a data directory, and `takeover.rs` checks one that an etcd left.
//! - `raft.rs`, `log.rs` and `apply.rs` are the threads. `shared.rs` is their shared state, and `inbox.rs` batches
//!   what goes to the raft thread.
//! - `tasks.rs` has the periodic tasks.
//! - `backend.rs` serves clients, and `peers.rs` serves other members.
//! - `snapshots.rs` sends and receives snapshots, and `truncate.rs` truncates the WAL.
//! - `corruption.rs` compares hashes between members, and `disk.rs` handles low disk space.
//! - `sweeper.rs` reads what compactions delete, and `hasher.rs` computes their hashes.
//! - `pace.rs` slows background work, and `reclaim.rs` frees memory.
//! - `compactor.rs` is auto-compaction, and `downgrade.rs` is the cluster downgrade.

mod addresses;
mod apply;
mod auth;
mod backend;
mod bootstrap;
mod compactor;
mod corruption;
mod debug;
mod discover;
mod disk;
mod downgrade;
mod force_new_cluster;
mod startup_router;
mod guard;
mod hasher;
mod inbox;
mod interceptor;
mod journal;
mod log;
mod membership;
mod oidc;
mod open;
mod pace;
mod child_spans;
mod peer_runtime;
mod peers;
mod probes;
mod raft;
mod reads;
mod reclaim;
mod run;
mod security;
mod settings;
mod shared;
mod signer;
mod snapshots;
mod sweeper;
mod takeover;
mod tasks;
mod telemetry;
mod truncate;
mod watches;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, MutexGuard, PoisonError, atomic::Ordering},
    thread::{Builder, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::Context;
use budget::Budget;
use config::Config;
use consensus::Driver;
use crossbeam_channel::unbounded;
use datadir::{DataPaths, has_data};
use parking_lot::Mutex;
use state::Lessor;
use tokio::{sync::mpsc, task::JoinSet};

pub use self::run::{report_invalid_flags, start};
use self::{
    apply::{Applier, ApplyInput},
    backend::NodeBackend,
    bootstrap::NoAnswer,
    force_new_cluster::Unfit,
    raft::{Outbox, Pending, Raft, RaftInput, RaftQueue},
    security::MemberTls,
    shared::{Settings, Shared, SharedParts, Snapshot, StopReason},
};

/// A running node.
pub(crate) struct Node {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    tasks: JoinSet<()>,
    peer_runtime: tokio::runtime::Handle,
}

impl Node {
    /// Opens the data directory and starts all threads and tasks. `secured` has the TLS settings for calls to peers. A
    /// `guarded` member refuses to start if the cluster has removed it.
    ///
    /// # Errors
    /// The node cannot start. The error says what to do, and nothing is changed.
    pub async fn start(
        config: &Config,
        guarded: bool,
        secured: &MemberTls,
    ) -> anyhow::Result<Self> {
        let election = config.heartbeat * u32::try_from(config.election_ticks)?;
        let local = addresses::local_address(config);
        let client = peer::Client::new(secured.peer(), config.raft_write_timeout, local);
        let interceptor = interceptor::open(config)?;
        let had_data = has_data(config)?;
        let disk = disk::Policy::of(config);
        disk.release_ballast()
            .context("could not delete the ballast file in the data directory")?;
        let mut parts = open::open(config, min_lease_ttl(election), &client).await?;
        let members = &parts.machine.published().members;
        if guarded && members.is_removed(parts.metadata.node_id) {
            return Err(contract::Refusal::Removed.into());
        }
        let settings = Settings {
            member_id: parts.metadata.node_id,
            cluster_id: parts.metadata.cluster_id,
            name: config.name.clone(),
            advertise_client: config.advertise_client.clone(),
            advertise_peer: config.advertise_peer.clone(),
            tick: config.heartbeat,
            election,
            max_request_bytes: config.max_request_bytes,
            max_txn_ops: config.max_txn_ops,
            max_concurrent_streams: config.max_concurrent_streams,
            quota_bytes: config.quota_bytes,
            strict_reconfig: config.strict_reconfig,
            fast_lease_keep_alive: config.fast_lease_keep_alive,
            priority_request: config.priority_request,
            stop_service_on_defrag: config.stop_service_on_defrag,
            slow: api::SlowThresholds {
                unary: config.warning_unary_request,
                apply: config.warning_apply,
            },
            feature_gates: config.feature_gates.clone(),
            peer_read_timeout: config.raft_read_timeout,
        };
        if had_data && config.initial_corrupt_check {
            let local = corruption::Local {
                member_id: settings.member_id,
                cluster_id: settings.cluster_id,
                members: &parts.machine.published().members,
                client: &client,
                limit: settings.request_timeout(),
            };
            let view = &parts.machine.published().view;
            local
                .check(view.map_snapshot(Snapshot::without_cache_fill))
                .await?;
        }
        let mut raft_config = consensus::Config::new(settings.member_id);
        raft_config.election_ticks = config.election_ticks;
        raft_config.pre_vote = config.pre_vote;
        raft_config.seed = settings.member_id ^ process_seed();
        let mut driver = Driver::new(raft_config, parts.boot).context("raft cannot start")?;
        if config.election_tick_advance {
            driver.advance_election_clock(config.election_ticks.saturating_sub(2));
        }
        let (to_raft, raft_inputs) = RaftQueue::new();
        // Crossbeam's receiver yields the core before it sleeps, and a message cannot wake it meanwhile. That lets batches
        // gather for raft and the log. For apply, it only delays the responses.
        let (to_apply, apply_inputs) = std::sync::mpsc::channel();
        let (to_log, appends) = unbounded();
        let (to_fetch, fetches) = unbounded();
        let access = auth::Access::of(config, parts.machine.tokens())?;
        let budget = Budget::new(config.client_memory_bytes);
        parts.machine.limit_responses(budget.max_response_bytes());
        let shared = Arc::new(Shared::new(SharedParts {
            settings,
            engine: parts.engine,
            snapshot_folder: parts.snapshot_folder,
            published: parts.machine.published(),
            log: parts.wal.reader(),
            alone_from: parts.alone_from,
            lessor: parts.machine.lessor(),
            access,
            interceptor,
            tls: secured.all(),
            extensive_metrics: config.extensive_metrics,
            budget,
            to_raft,
            to_apply,
        }));
        let peer_runtime = peer_runtime::start().context("could not start the peer thread")?;
        let transport = peers::start(&shared, client, &parts.members, &peer_runtime);
        let sender = Arc::clone(&transport);
        let outbox: Outbox = Arc::new(move |messages| sender.send(messages));
        let reader = parts.wal.reader();
        let wal = Arc::new(Mutex::new(parts.wal));
        let (compactions, to_hash) = mpsc::unbounded_channel();
        let (sweeps, sweep_jobs) = unbounded();
        let applier = Arc::new(Mutex::new(Applier {
            machine: parts.machine,
            shared: Arc::clone(&shared),
            engines: parts.engines,
            flush_at: apply::FLUSH_AT_LOG_BYTES.min(config.wal_segment_bytes as usize / 2),
            runtime: tokio::runtime::Handle::current(),
            compactions,
            log_bytes: 0,
            flushed_at: Instant::now(),
            sweeps,
            sweep_number: 0,
            sweep_began: None,
            is_drained: true,
            is_failed: false,
        }));
        let raft = Raft {
            driver,
            wal: Arc::clone(&wal),
            shared: Arc::clone(&shared),
            to_log,
            to_fetch,
            outbox: Arc::clone(&outbox),
            applier: Arc::clone(&applier),
            pending: Pending::default(),
        };
        let for_truncation = Arc::clone(&wal);
        let for_log = Arc::clone(&shared);
        let for_fetches = Arc::clone(&shared);
        let for_sweeps = Arc::clone(&shared);
        // The start can no longer be refused, and the state changes from here on.
        parts.leftovers.clear()?;
        let threads = vec![
            spawn(&shared, "raft", move || raft::run(raft, &raft_inputs))?,
            spawn(&shared, "log", move || {
                log::run(&wal, &for_log, &appends, &outbox);
            })?,
            spawn(&shared, "fetch", move || {
                log::serve_fetches(&reader, &for_fetches, &fetches);
            })?,
            spawn(&shared, "apply", move || {
                apply::run(&applier, &apply_inputs)
            })?,
            spawn(&shared, "sweep", move || {
                sweeper::run(&for_sweeps, &sweep_jobs)
            })?,
        ];
        let mut tasks = tasks::spawn(&shared, config.progress_interval);
        tasks.spawn(hasher::run(Arc::clone(&shared), to_hash));
        let policy = truncate::Policy {
            folder: DataPaths::of(config).log,
            segment_bytes: config.wal_segment_bytes,
            catch_up_entries: config.catch_up_entries,
        };
        tasks.spawn(truncate::run(Arc::clone(&shared), for_truncation, policy));
        let checks = corruption::Checks {
            keys_every: config.corrupt_check_time,
            compactions_every: config.compact_hash_check_time,
        };
        corruption::spawn(&mut tasks, &shared, checks);
        interceptor::spawn(&mut tasks, &shared, config);
        tasks.spawn(reclaim::run(Arc::clone(&shared)));
        tasks.spawn(disk::run(Arc::clone(&shared), disk));
        if config.lease_checkpoint {
            lock_lessor(&shared).enable_checkpoints();
            tasks.spawn(tasks::checkpoint_leases(Arc::clone(&shared)));
        }
        if !config.downgrade_check_time.is_zero() {
            let period = config.downgrade_check_time;
            tasks.spawn(downgrade::run(Arc::clone(&shared), period));
        }
        if let Some(policy) = config.auto_compaction {
            tasks.spawn(compactor::run(Arc::clone(&shared), policy));
        }
        if let Some(signer) = shared.access.signer() {
            tasks.spawn(Arc::clone(signer).reload_on_change());
        }
        if let Some(verifier) = shared.access.oidc() {
            tasks.spawn(Arc::clone(verifier).run());
        }
        Ok(Self {
            shared,
            threads,
            tasks,
            peer_runtime,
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
                    (false, 0) => "StateCandidate",
                    (false, _) => "StateFollower",
                },
                "applied": shared.applied.load(Ordering::Acquire),
            })
        }
    }

    /// Where the peer port must be served.
    pub fn peer_runtime(&self) -> &tokio::runtime::Handle {
        &self.peer_runtime
    }

    /// The router of the peer port.
    pub fn peer_router(&self) -> axum::Router {
        let transport = self.shared.transport().map(Arc::clone);
        transport.map_or_else(axum::Router::new, peer::router)
    }

    /// Transfers leadership, if this member is the leader and another voter is reachable.
    pub async fn transfer_leadership(&self) {
        peers::transfer_leadership(&self.shared).await;
    }

    /// The audit stream, if there is one.
    pub fn audit(&self) -> Option<Arc<audit::Audit>> {
        self.shared.interceptor.as_ref()?.audit.clone()
    }

    /// Waits until the member is known in the cluster and may serve clients.
    pub async fn wait_ready(&self) {
        tasks::publish_attributes(&self.shared).await;
    }

    /// Waits until the node must stop, and returns the reason.
    pub async fn wait_ended(&self) -> StopReason {
        let mut ended = self.shared.ended.subscribe();
        loop {
            if let Some(why) = ended.borrow_and_update().clone() {
                return why;
            }
            if ended.changed().await.is_err() {
                return StopReason::Asked;
            }
        }
    }

    /// Stops all threads and tasks. Acknowledged writes are always durable, so it only waits for the threads to exit.
    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
        if let Some(transport) = self.shared.transport() {
            transport.stop();
        }
        let _ = self.shared.to_apply.send(ApplyInput::Stop);
        let _ = self.shared.to_raft.send(RaftInput::Stop);
        let threads = std::mem::take(&mut self.threads);
        let joined = tokio::task::spawn_blocking(move || {
            for thread in threads {
                // A panic has been reported where it was caught.
                let _ = thread.join();
            }
        });
        let _ = joined.await;
    }
}

/// The minimum lease TTL, as in etcd: 1.5 election timeouts, rounded up to whole seconds.
fn min_lease_ttl(election: Duration) -> i64 {
    let millis = i64::try_from((election * 3 / 2).as_millis()).unwrap_or(i64::MAX);
    millis / 1000 + i64::from(millis % 1000 != 0)
}

/// Differs for each start, so that members that start together do not campaign at the same time.
fn process_seed() -> u64 {
    let time = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    time.unwrap_or_default().as_nanos() as u64 ^ u64::from(std::process::id())
}

/// Starts a thread whose panic is fatal, because its state may be inconsistent afterwards.
fn spawn(
    shared: &Arc<Shared>,
    name: &'static str,
    run: impl FnOnce() + Send + 'static,
) -> anyhow::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    Builder::new()
        .name(name.to_owned())
        .spawn(move || {
            if catch_unwind(AssertUnwindSafe(run)).is_err() {
                shared.fail_node(format!("the {name} thread panicked"));
            }
        })
        .with_context(|| format!("could not start the {name} thread"))
}

/// Locks the lessor.
fn lock_lessor(shared: &Shared) -> MutexGuard<'_, Lessor> {
    shared.lessor.lock().unwrap_or_else(PoisonError::into_inner)
}
