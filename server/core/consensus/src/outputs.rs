//! The node's outputs.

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
        self.clock.reset_burst();
        if self.stalled {
            return None;
        }

        self.reads.release(&mut self.node);
        let mut output = Output {
            install: self.hand_out_install(),
            ..Output::default()
        };
        let soft = self.soft_state();
        if !self.has_reported || soft != self.reported.0 {
            output.soft = Some(soft);
            self.has_reported = true;
        }

        if self.has_ready() {
            self.take_ready(&mut output);
        }
        self.reported = (soft, self.node.raft.hard_state());
        self.write_commit(&mut output);
        output.fetch = self.node.store().fetches.borrow_mut().next_unsent();
        output.needs_snapshot = self.needs_snapshot();
        (output != Output::default()).then_some(output)
    }

    fn hand_out_install(&mut self) -> Option<raftpb::SnapshotMetadata> {
        let install = self.installs.hand_out()?;
        self.handed_out = install.index.unwrap_or_default();
        Some(install)
    }

    fn needs_snapshot(&mut self) -> Vec<u64> {
        let lagging = self.node.store().take_needs_snapshot();
        if self.node.raft.state != StateRole::Leader || self.removed.is_self {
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
            || self.soft_state() != self.reported.0
            || raft.hard_state() != self.reported.1
            || (self.can_hand_out_entries()
                && raft.raft_log.has_next_entries_since(self.handed_out))
    }

    /// Whether more entries may be handed out for apply.
    fn can_hand_out_entries(&self) -> bool {
        let fetches = self.node.store().fetches.borrow();
        self.unapplied_bytes < self.config.max_unapplied_bytes
            && !fetches.is_fetching_for_apply()
            && !self.removed.is_self
    }

    fn take_ready(&mut self, output: &mut Output) {
        let read_purpose = if self.can_hand_out_entries() {
            ReadPurpose::Apply
        } else {
            ReadPurpose::ApplyPaused
        };
        self.node.store().read_purpose.set(read_purpose);
        let mut ready = self.node.ready();
        self.node
            .store()
            .read_purpose
            .set(ReadPurpose::ConfChangeScan);

        let number = ready.number();
        let hard_state = ready.hs().cloned();
        let snapshot = self.restart_log(ready.snapshot().get_metadata(), number);
        let entries = ready.take_entries();
        let must_sync = ready.must_sync();
        let mut send = ready.take_messages();
        let mut then_send = ready.take_persisted_messages();
        output.reads = own_reads(ready.take_read_states());
        output.apply = self.hand_out(ready.take_committed_entries());
        let bytes = self.node.mut_store().append(&entries);
        self.node.advance_append_async(ready);
        self.last_number = number;

        if self.durable_term < self.node.raft.term {
            // Only a leader that is the single voter can have a term that is not durable. After a crash it would reuse
            // the term, for different entries than its learners received.
            then_send.append(&mut send);
        }

        self.unwritten_hard_state = hard_state.or(self.unwritten_hard_state.take());
        let has_waiting_promise = !self.inflight.is_empty() && then_send.iter().any(is_promise);
        if must_sync || has_waiting_promise {
            let (promises, rest): (Vec<_>, Vec<_>) = then_send.into_iter().partition(is_promise);
            send.extend(rest);
            let append = Append {
                number,
                entries: entries.into_iter().map(codec::entry_out).collect(),
                snapshot,
                must_sync,
                then_send: promises.into_iter().map(codec::message_out).collect(),
                ..Append::default()
            };
            output.append = Some(self.write(append, bytes));
        } else {
            // Keep raft's order: a leader that already knows what a member has does not probe for what it lacks.
            send.extend(then_send);
            if self.inflight.is_empty() {
                self.node.on_persist_ready(number);
            }
        }
        output.send = send.into_iter().map(codec::message_out).collect();
    }

    fn hand_out(&mut self, entries: Vec<Entry>) -> Vec<raftpb::Entry> {
        let Some(last) = entries.last() else {
            return Vec::new();
        };
        self.handed_out = last.index;
        let bytes = entries.iter().map(entry_bytes).sum();
        self.unapplied.push_back((self.handed_out, bytes));
        self.unapplied_bytes += bytes;
        self.node.store().fetches.borrow_mut().to_apply = Vec::new();
        entries.into_iter().map(codec::entry_out).collect()
    }

    /// If there is a snapshot, restarts raft's log after it.
    fn restart_log(
        &mut self,
        metadata: &SnapshotMetadata,
        number: u64,
    ) -> Option<raftpb::SnapshotMetadata> {
        let index = metadata.index;
        let term = metadata.term;
        if index == 0 {
            return None;
        }
        self.node.mut_store().restart(index, term);
        self.installs.record_written(number);
        Some(codec::metadata_out(metadata))
    }

    fn write(&mut self, append: Append, bytes: usize) -> Append {
        let hard_state = self.unwritten_hard_state.take();
        self.inflight.push(Write {
            number: append.number,
            range: replaced_range(&append),
            term: hard_state.as_ref().map(|state| state.term),
            bytes,
        });
        Append {
            hard_state: hard_state.as_ref().map(codec::hard_state_out),
            ..append
        }
    }

    /// Writes a commit index that no append has carried, at most once a tick.
    fn write_commit(&mut self, output: &mut Output) {
        if !mem::take(&mut self.has_ticked) || !self.inflight.is_empty() || output.append.is_some()
        {
            return;
        }
        output.append = self.unwritten_hard_state.take().map(|state| Append {
            number: self.last_number,
            hard_state: Some(codec::hard_state_out(&state)),
            ..Append::default()
        });
    }
}

/// The range of indices that a write replaces and holds. A snapshot replaces all entries.
fn replaced_range(append: &Append) -> Option<(u64, u64)> {
    let index = |entry: &raftpb::Entry| entry.index.unwrap_or_default();
    let ends = append
        .entries
        .first()
        .zip(append.entries.last())
        .map(|(first, last)| (index(first), index(last)));
    match &append.snapshot {
        Some(snapshot) => {
            let snapshot_index = snapshot.index.unwrap_or_default();
            Some((0, ends.map_or(snapshot_index, |(_, last)| last)))
        }
        None => ends,
    }
}

/// Whether a message may be sent only after the pending write is durable. Forwarded requests promise nothing, and a
/// heartbeat response only shows that the member is alive and follows.
fn is_promise(message: &Message) -> bool {
    !matches!(
        message.msg_type,
        MessageType::MsgPropose
            | MessageType::MsgReadIndex
            | MessageType::MsgTransferLeader
            | MessageType::MsgHeartbeatResponse
    )
}

/// Ignores read states whose context this driver did not create.
fn own_reads(states: Vec<raft::ReadState>) -> Vec<ReadReady> {
    let ready = states.into_iter().filter_map(|state| {
        let ctx = reads::parse_context(&state.request_ctx)?;
        let index = state.index;
        Some(ReadReady { ctx, index })
    });
    ready.collect()
}
