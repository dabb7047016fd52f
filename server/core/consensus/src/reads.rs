//! Reads that wait until a leader can confirm them.
//!
//! raft-rs drops a read that reaches a leader before its first commit of the term, or a member
//! without a leader. These wait here instead, as in etcd's raft.

use std::collections::VecDeque;

use raft::{RawNode, StateRole, eraftpb::Message};

use crate::store::LogStore;

/// Maximum number of reads that wait here. The same limit applies to those inside raft. The oldest read is dropped
/// first; its caller retries after a while.
pub(crate) const MAX_READS: usize = 4096;

#[derive(Debug)]
enum HeldRead {
    /// A read of this member, with the caller's `ctx`.
    Own(u64),
    /// A `MsgReadIndex` from another member.
    Forwarded(Box<Message>),
}

#[derive(Debug, Default)]
pub(crate) struct Reads {
    held: VecDeque<HeldRead>,
    /// The number of read requests that this member has made. It is appended to `ctx`, so that each context is unique.
    request_count: u64,
}

impl Reads {
    pub(crate) fn queue_own_read(&mut self, ctx: u64) {
        self.hold(HeldRead::Own(ctx));
    }

    pub(crate) fn queue_forwarded_read(&mut self, message: Message) {
        self.hold(HeldRead::Forwarded(Box::new(message)));
    }

    fn hold(&mut self, read: HeldRead) {
        if self.held.len() >= MAX_READS {
            // Drop the oldest read. Its caller retries after a while.
            self.held.pop_front();
        }
        self.held.push_back(read);
    }

    /// Passes the waiting reads to raft, once raft can process them. Forwarded reads are dropped when this member is no
    /// longer the leader: their senders ask the new leader.
    ///
    /// A retried read gets a new context. The leader may have been paused since the first attempt, and delayed
    /// responses to that attempt do not prove that it is still the leader.
    pub(crate) fn pass_to_raft(&mut self, node: &mut RawNode<LogStore>) {
        if self.held.is_empty() {
            return;
        }
        let is_leader = node.raft.state == StateRole::Leader;
        if !is_leader {
            self.held.retain(|read| matches!(read, HeldRead::Own(_)));
        }
        let raft_accepts_reads = if is_leader {
            node.raft.commit_to_current_term()
        } else {
            node.raft.leader_id != 0
        };
        while raft_accepts_reads && node.raft.pending_read_count() < MAX_READS {
            match self.held.pop_front() {
                Some(HeldRead::Own(ctx)) => {
                    self.request_count += 1;
                    node.read_index([ctx.to_be_bytes(), self.request_count.to_be_bytes()].concat());
                }
                // raft always returns Ok for a read.
                Some(HeldRead::Forwarded(message)) => drop(node.step(*message)),
                None => return,
            }
        }
    }
}

/// Extracts the caller's `ctx` from a context that this driver created. The request's number follows it.
pub(crate) fn parse_context(bytes: &[u8]) -> Option<u64> {
    let (ctx, request_number) = bytes.split_first_chunk()?;
    (request_number.len() == size_of::<u64>()).then_some(u64::from_be_bytes(*ctx))
}
