//! [`Driver::poll`], which turns raft's `Ready` into messages, log writes and entries to apply.

use std::mem;

use proto::raftpb;
use raft::{
    StateRole,
    eraftpb::{Entry, Message, MessageType, SnapshotMetadata},
};

use crate::{
    Append, Driver, Output, ReadReady, codec,
    inflight::Write,
    reads,
    store::{ReadPurpose, entry_bytes},
};

impl Driver {
    /// Returns the next batch of work, if there is any.
    pub fn poll(&mut self) -> Option<Output> {
        self.clock.record_poll();
        self.release_held_proposals();
        self.reads.pass_to_raft(&mut self.node);
        let mut output = Output {
            install: self.take_snapshot_to_install(),
            returned: mem::take(&mut self.forwarding.returned),
            ..Output::default()
        };
        let soft = self.soft_state();
        if !self.has_reported_soft_state || soft != self.last_soft_state {
            output.soft = Some(soft);
            self.has_reported_soft_state = true;
        }

        if self.has_ready() {
            self.take_ready(&mut output);
        }
        self.last_soft_state = soft;
        self.last_hard_state = self.node.raft.hard_state();
        self.write_commit_index(&mut output);
        output.fetch = self.node.store().fetches.borrow_mut().next_unsent();
        output.needs_snapshot = self.request_snapshots();
        (output != Output::default()).then_some(output)
    }

    /// Returns the received snapshot that the caller must install next, once it is durable.
    fn take_snapshot_to_install(&mut self) -> Option<raftpb::SnapshotMetadata> {
        let install = self.snapshot_installs.hand_out()?;
        self.handed_out_index = install.index.unwrap_or_default();
        Some(install)
    }

    /// Returns the followers that need a snapshot and for which none is requested yet.
    fn request_snapshots(&mut self) -> Vec<u64> {
        let lagging = self.node.store().take_peers_needing_snapshot();
        if self.node.raft.state != StateRole::Leader || self.removals.is_self_removed {
            self.snapshot_requests.clear();
            return Vec::new();
        }
        self.snapshot_requests.register(lagging)
    }

    /// raft's `has_ready`, ignoring committed entries that cannot be handed out now.
    fn has_ready(&self) -> bool {
        let raft = &self.node.raft;
        !raft.msgs.is_empty()
            || !raft.read_states.is_empty()
            || !raft.raft_log.unstable_entries().is_empty()
            || raft.snap().is_some()
            || self.soft_state() != self.last_soft_state
            || raft.hard_state() != self.last_hard_state
            || (self.can_hand_out_entries()
                && raft.raft_log.has_next_entries_since(self.handed_out_index))
    }

    /// Whether more entries may be handed out for apply.
    fn can_hand_out_entries(&self) -> bool {
        let fetches = self.node.store().fetches.borrow();
        self.unapplied_bytes < self.config.max_unapplied_bytes
            && !fetches.is_fetching_for_apply()
            && !self.removals.is_self_removed
    }

    /// Takes raft's `Ready` and moves its messages, reads, committed entries and log write into `output`.
    fn take_ready(&mut self, output: &mut Output) {
        // `ready()` reads committed entries from the store, which must know whether it may return any.
        let read_purpose = if self.can_hand_out_entries() {
            ReadPurpose::Apply
        } else {
            ReadPurpose::ApplyPaused
        };
        self.node.store().read_purpose.set(read_purpose);
        let mut ready = self.node.ready();
        // Restore the default: outside of `ready()`, raft reads synchronously only to scan for membership changes.
        self.node
            .store()
            .read_purpose
            .set(ReadPurpose::ConfChangeScan);

        let number = ready.number();
        let hard_state = ready.hs().cloned();
        let snapshot = self.reset_log_to_snapshot(ready.snapshot().get_metadata(), number);
        let entries = ready.take_entries();
        let must_sync = ready.must_sync();
        let mut send = ready.take_messages();
        let mut then_send = ready.take_persisted_messages();
        output.reads = convert_own_reads(ready.take_read_states());
        output.apply = self.hand_out_for_apply(ready.take_committed_entries());
        let bytes = self.node.mut_store().append(&entries);
        self.node.advance_append_async(ready);
        self.last_ready_number = number;

        if self.durable_term < self.node.raft.term {
            // Hold back all messages until the term is durable. A single voter becomes leader before that. After a
            // crash it would reuse the term, for different entries than its learners received.
            then_send.append(&mut send);
        }

        self.unwritten_hard_state = hard_state.or(self.unwritten_hard_state.take());
        let must_wait_for_earlier_write =
            !self.inflight_writes.is_empty() && then_send.iter().any(needs_durable_write);
        if must_sync || must_wait_for_earlier_write {
            let (deferred, immediate): (Vec<_>, Vec<_>) =
                then_send.into_iter().partition(needs_durable_write);
            send.extend(immediate);
            let append = Append {
                number,
                entries: entries.into_iter().map(codec::entry_to_etcd).collect(),
                snapshot,
                must_sync,
                then_send: deferred.into_iter().map(codec::message_to_etcd).collect(),
                ..Append::default()
            };
            output.append = Some(self.register_write(append, bytes));
        } else {
            // No write is needed, so all messages go out now, in the order in which raft produced them.
            send.extend(then_send);
            if self.inflight_writes.is_empty() {
                self.node.on_persist_ready(number);
            }
        }
        output.send = send.into_iter().map(codec::message_to_etcd).collect();
    }

    /// Records committed entries as handed out for apply, and converts them to etcd's type.
    fn hand_out_for_apply(&mut self, entries: Vec<Entry>) -> Vec<raftpb::Entry> {
        let Some(last) = entries.last() else {
            return Vec::new();
        };
        self.handed_out_index = last.index;
        let bytes = entries.iter().map(entry_bytes).sum();
        self.unapplied.push_back((self.handed_out_index, bytes));
        self.unapplied_bytes += bytes;
        self.node.store().fetches.borrow_mut().to_apply = Vec::new();
        entries.into_iter().map(codec::entry_to_etcd).collect()
    }

    /// If there is a snapshot, restarts raft's log after it.
    fn reset_log_to_snapshot(
        &mut self,
        metadata: &SnapshotMetadata,
        number: u64,
    ) -> Option<raftpb::SnapshotMetadata> {
        let index = metadata.index;
        let term = metadata.term;
        // A `Ready` without a snapshot has an empty one, at index 0.
        if index == 0 {
            return None;
        }
        self.node.mut_store().reset_to_snapshot(index, term);
        self.snapshot_installs.record_write_number(number);
        Some(codec::metadata_to_etcd(metadata))
    }

    /// Adds the unwritten hard state to `append`, and tracks the write until it is durable.
    fn register_write(&mut self, append: Append, bytes: usize) -> Append {
        let hard_state = self.unwritten_hard_state.take();
        self.inflight_writes.push(Write {
            number: append.number,
            range: replaced_range(&append),
            term: hard_state.as_ref().map(|state| state.term),
            bytes,
        });
        Append {
            hard_state: hard_state.as_ref().map(codec::hard_state_to_etcd),
            ..append
        }
    }

    /// Writes a commit index that no append has carried, at most once a tick.
    fn write_commit_index(&mut self, output: &mut Output) {
        if !mem::take(&mut self.has_ticked)
            || !self.inflight_writes.is_empty()
            || output.append.is_some()
        {
            return;
        }
        output.append = self.unwritten_hard_state.take().map(|state| Append {
            number: self.last_ready_number,
            hard_state: Some(codec::hard_state_to_etcd(&state)),
            ..Append::default()
        });
    }
}

/// The first and last index that a write covers. A snapshot replaces all entries, so its range starts at 0.
fn replaced_range(append: &Append) -> Option<(u64, u64)> {
    let index = |entry: &raftpb::Entry| entry.index.unwrap_or_default();
    let entry_range = match (append.entries.first(), append.entries.last()) {
        (Some(first), Some(last)) => Some((index(first), index(last))),
        _ => None,
    };
    match &append.snapshot {
        Some(snapshot) => {
            let snapshot_index = snapshot.index.unwrap_or_default();
            let last_index = entry_range.map_or(snapshot_index, |(_, last)| last);
            Some((0, last_index))
        }
        None => entry_range,
    }
}

/// Whether a message may be sent only after the pending write is durable. Forwarded requests and heartbeat responses
/// need not wait, because they make no claim about what is on this member's disk.
fn needs_durable_write(message: &Message) -> bool {
    !matches!(
        message.msg_type,
        MessageType::MsgPropose
            | MessageType::MsgReadIndex
            | MessageType::MsgTransferLeader
            | MessageType::MsgHeartbeatResponse
    )
}

/// Converts raft's read states, and skips those whose context this driver did not create.
fn convert_own_reads(states: Vec<raft::ReadState>) -> Vec<ReadReady> {
    let ready = states.into_iter().filter_map(|state| {
        let ctx = reads::parse_context(&state.request_ctx)?;
        let index = state.index;
        Some(ReadReady { ctx, index })
    });
    ready.collect()
}
