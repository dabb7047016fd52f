//! Lets a standby feed the node's apply thread, in place of raft.

use std::sync::{Arc, atomic::Ordering};

use anyhow::bail;
use config::Command;
use consensus::{Role, SoftState};
use proto::raftpb::{Entry, SnapshotMetadata};
use state::Published;
use tokio::sync::oneshot;
use tracing::Dispatch;

use crate::{
    apply::ApplyInput,
    auth::Authenticator,
    run::parse_command_line,
    security::MemberTls,
    shared::{Shared, Snapshot, StopReason},
};

/// The node of a standby. Sending to the apply thread fails only when the node stops, and nothing returns then.
pub(crate) struct Host(pub Arc<Shared>);

/// Returns when the apply thread has done all earlier work, and the engine is durable.
pub(super) async fn flush(shared: &Shared) {
    let (done, flushed) = oneshot::channel();
    let _ = shared.to_apply.send(ApplyInput::Flush(done));
    if flushed.await.is_err() {
        std::future::pending().await
    }
}

impl Host {
    async fn send_and_wait(&self, input: ApplyInput, index: u64) {
        self.0.raft.committed.fetch_max(index, Ordering::AcqRel);
        let _ = self.0.to_apply.send(input);
        self.0.wait_applied(index).await;
    }
}

#[tonic::async_trait]
impl standby::Host for Host {
    fn state(&self) -> Arc<Published<Snapshot>> {
        self.0.published.load_full()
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
        flush(&self.0).await;
    }

    fn set_min_lease_ttl(&self, seconds: i64) {
        self.0.lock_lessor().set_min_ttl(seconds);
    }

    fn show_leader(&self, leader: u64) {
        let applied = self.state().applied;
        self.0
            .raft
            .committed
            .fetch_max(applied.index, Ordering::AcqRel);
        self.0.store_soft_state(SoftState {
            leader,
            role: Role::Follower,
            term: applied.term,
        });
    }

    fn check_restart(&self) -> anyhow::Result<()> {
        let Command::Run(config) = parse_command_line()? else {
            bail!("its command line starts no member");
        };
        // These would log the lines of a start each time.
        tracing::dispatcher::with_default(&Dispatch::none(), || {
            standby::Remote::new(&config.site)?;
            MemberTls::load(&config, tls::ExpectedName::Host)?;
            Authenticator::from_config(&config, Arc::default()).map(drop)
        })
    }

    fn restart(&self) {
        self.0.stop_node(StopReason::NewRole);
    }
}
