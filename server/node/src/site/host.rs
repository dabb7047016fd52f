//! Lets a standby feed the node's apply thread, in place of raft.

use std::sync::{Arc, atomic::Ordering};

use anyhow::{bail, ensure};
use config::{Command, Config};
use consensus::{Role, SoftState};
use proto::raftpb::{Entry, SnapshotMetadata};
use state::Published;
use tokio::sync::oneshot;
use tracing::Dispatch;

use crate::{
    apply::ApplyInput,
    auth::Authenticator,
    interceptor,
    run::parse_command_line,
    security::MemberTls,
    shared::{Shared, Snapshot, StopReason},
};

/// The node of a standby. Sending to the apply thread fails only when the node stops, and nothing returns then.
pub(crate) struct Host {
    shared: Arc<Shared>,
    /// The settings at the start, before any was derived.
    settings: Option<Box<Config>>,
}

fn read_settings() -> anyhow::Result<Box<Config>> {
    match parse_command_line()? {
        Command::Run(config) => Ok(config),
        _ => bail!("its command line starts no member"),
    }
}

/// Returns when the apply thread has done all earlier work, and the engine is durable.
pub(super) async fn flush(shared: &Shared) {
    let (done, flushed) = oneshot::channel();
    let _ = shared.to_apply.send(ApplyInput::Flush(done));
    if flushed.await.is_err() {
        std::future::pending().await
    }
}

impl Host {
    pub fn new(shared: Arc<Shared>) -> Self {
        let settings = read_settings().ok();
        Self { shared, settings }
    }

    async fn send_and_wait(&self, input: ApplyInput, index: u64) {
        self.shared
            .raft
            .committed
            .fetch_max(index, Ordering::AcqRel);
        let _ = self.shared.to_apply.send(input);
        self.shared.wait_applied(index).await;
    }
}

#[tonic::async_trait]
impl standby::Host for Host {
    fn state(&self) -> Arc<Published<Snapshot>> {
        self.shared.published.load_full()
    }

    async fn apply(&self, entries: Vec<Entry>) {
        let last = entries.last().map_or(0, Entry::index);
        self.send_and_wait(ApplyInput::Entries(entries), last).await;
    }

    async fn install(&self, index: u64) {
        let snapshot = SnapshotMetadata {
            index: Some(index),
            ..SnapshotMetadata::default()
        };
        self.send_and_wait(ApplyInput::Install(snapshot), index)
            .await;
    }

    async fn flush(&self) {
        flush(&self.shared).await;
    }

    fn set_min_lease_ttl(&self, seconds: i64) {
        self.shared.lock_lessor().set_min_ttl(seconds);
    }

    fn show_leader(&self, leader: u64) {
        let applied = self.state().applied;
        self.shared
            .raft
            .committed
            .fetch_max(applied.index, Ordering::AcqRel);
        self.shared.store_soft_state(SoftState {
            leader,
            role: Role::Follower,
            term: applied.term,
        });
    }

    fn check_restart(&self) -> anyhow::Result<()> {
        let mut config = read_settings()?;
        // Only a start can try a port, a log or a data directory.
        ensure!(
            self.settings.as_ref() == Some(&config),
            "its config file has changed. Restart it now"
        );

        // The audit stream is open already.
        config.audit = None;
        // These would log the lines of a start each time.
        tracing::dispatcher::with_default(&Dispatch::none(), || {
            standby::Remote::new(&config.site)?;
            MemberTls::load(&config, tls::ExpectedName::Host)?;
            Authenticator::from_config(&config, Arc::default())?;
            interceptor::open(&config).map(drop)
        })
    }

    fn restart(&self) {
        self.shared.stop_node(StopReason::NewRole);
    }
}
