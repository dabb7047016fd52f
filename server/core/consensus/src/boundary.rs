//! Validates messages from other members. raft-rs trusts its input: some messages would make it panic, and some would
//! commit entries that etcd cannot apply.

use proto::raftpb;
use protobuf::ProtobufEnum;
use raft::{
    RawNode, StateRole,
    eraftpb::{ConfState, Entry, Message, MessageType},
};

use crate::{Error, codec, store::LogStore};

/// The limit for indices and terms in messages. It leaves room to add a few of them without an overflow, and no real
/// log comes near it.
const MAX_INDEX: u64 = u64::MAX / 4;

/// Converts a message for raft, or returns why raft must not see it.
pub(crate) fn validate_and_convert(
    node: &RawNode<LogStore>,
    mut message: raftpb::Message,
) -> Result<Message, Error> {
    let from = message.from.unwrap_or_default();
    let malformed = |problem| Err(Error::Malformed { from, problem });

    if message.to != Some(node.raft.id) {
        return malformed("addressed to another member");
    }
    // A request that this member forwarded to a former leader comes back if this member is now the leader.
    let forwardable =
        [MessageType::MsgPropose, MessageType::MsgReadIndex].map(|kind| Some(kind.value()));
    if from == 0 || (from == node.raft.id && !forwardable.contains(&message.r#type)) {
        return malformed("no sender, or this member itself");
    }

    if message.r#type == Some(raftpb::MessageType::MsgSnap as i32) {
        let snapshot = message.snapshot.as_mut();
        let metadata = snapshot
            .as_ref()
            .and_then(|snapshot| snapshot.metadata.as_ref());
        if let Err(problem) = check_metadata(metadata) {
            return malformed(problem);
        }
        // Drop the data, which raft does not need: the state to install was received separately.
        snapshot.map(|snapshot| snapshot.data.take());
    }

    let mut message =
        codec::message_from_etcd(message).map_err(|problem| Error::Malformed { from, problem })?;
    let numbers = [message.index, message.commit, message.reject_hint];
    if numbers.iter().any(|number| *number > MAX_INDEX) || message.term > MAX_INDEX {
        return malformed("a number out of range");
    }

    match message.msg_type {
        MessageType::MsgPropose | MessageType::MsgReadIndex => {
            if message.entries.is_empty() {
                return malformed("a proposal or read without an entry");
            }
            // These carry no term, and one would make raft-rs panic when it forwards them.
            message.term = 0;
        }
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum => {
            return malformed("a message that never leaves a process");
        }
        // raft-rs treats a message without a term as a local one.
        _ if message.term == 0 => return malformed("no term"),
        _ => {}
    }

    match message.msg_type {
        MessageType::MsgPropose => check_proposal(node, &message)?,
        MessageType::MsgReadIndex | MessageType::MsgTransferLeader => {
            check_sender_is_member(node, from)?
        }
        MessageType::MsgAppend => check_append(node, &message)?,
        MessageType::MsgSnapshot => check_snapshot(node, &message)?,
        MessageType::MsgHeartbeat => check_heartbeat(node, &message)?,
        MessageType::MsgAppendResponse => check_acknowledgement(node, &message)?,
        _ => {}
    }
    Ok(message)
}

/// Rejects a sender that is neither a voter nor a learner.
fn check_sender_is_member(node: &RawNode<LogStore>, from: u64) -> Result<(), Error> {
    match node.raft.prs().get(from) {
        Some(_) => Ok(()),
        None => Err(Error::UnknownPeer(from)),
    }
}

fn check_proposal(node: &RawNode<LogStore>, message: &Message) -> Result<(), Error> {
    check_sender_is_member(node, message.from)?;
    if message.entries.iter().all(|entry| !entry.data.is_empty()) {
        Ok(())
    } else {
        Err(Error::Malformed {
            from: message.from,
            problem: "an empty proposal",
        })
    }
}

/// Rejects an append whose entries are not consecutive, or that would overwrite a committed entry.
fn check_append(node: &RawNode<LogStore>, message: &Message) -> Result<(), Error> {
    let from = message.from;
    let malformed = |problem| Err(Error::Malformed { from, problem });
    // `index` and `log_term` name the entry before the new ones, and must be 0 together. raft-rs gives an entry beyond
    // its log the term 0, so a `log_term` of 0 would match an entry that is missing.
    if (message.index == 0) != (message.log_term == 0) {
        return malformed("an entry without a term, or a term without an entry");
    }

    let mut previous_index = message.index;
    let mut previous_term = message.log_term;
    for entry in &message.entries {
        if entry.index != previous_index + 1
            || entry.term < previous_term
            || entry.term > message.term
        {
            return malformed("entries that do not follow each other");
        }
        (previous_index, previous_term) = (entry.index, entry.term);
    }

    let raft = &node.raft;
    if message.term < raft.term || !raft.raft_log.match_term(message.index, message.log_term) {
        // raft safely rejects an append from an earlier term, or one that does not connect to its log.
        return Ok(());
    }

    let committed = raft.raft_log.committed;
    // Compare only entries whose term is known: those in the log, and the one just before it. raft ignores older ones.
    let comparable_indices = raft.raft_log.first_index() - 1..=committed;
    let differs = |entry: &&Entry| {
        comparable_indices.contains(&entry.index)
            && !raft.raft_log.match_term(entry.index, entry.term)
    };
    match message.entries.iter().find(differs) {
        Some(entry) => Err(Error::Diverged {
            from,
            index: entry.index,
        }),
        None => Ok(()),
    }
}

/// Validates the metadata of a snapshot. raft-rs panics on a membership that it cannot build, and on a commit index
/// without an entry.
pub(crate) fn check_metadata(
    metadata: Option<&raftpb::SnapshotMetadata>,
) -> Result<(), codec::Problem> {
    let Some(metadata) = metadata else {
        return Err("a snapshot without metadata");
    };
    let (index, term) = (
        metadata.index.unwrap_or_default(),
        metadata.term.unwrap_or_default(),
    );
    if index == 0 || term == 0 || index > MAX_INDEX || term > MAX_INDEX {
        return Err("a snapshot whose index or term is out of range");
    }

    let empty = raftpb::ConfState::default();
    let members = metadata.conf_state.as_ref().unwrap_or(&empty);
    if !members.voters_outgoing.is_empty() || !members.learners_next.is_empty() {
        return Err("a snapshot with a joint membership");
    }

    let mut ids: Vec<u64> = members.voters.clone();
    ids.extend(&members.learners);
    ids.sort_unstable();
    if members.voters.is_empty() || ids[0] == 0 || ids.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err("a snapshot without voters, or with a member ID that is 0 or listed twice");
    }
    Ok(())
}

/// Whether `id` is a voter or a learner.
pub(crate) fn is_member(members: &ConfState, id: u64) -> bool {
    members.voters.contains(&id) || members.learners.contains(&id)
}

/// Rejects a snapshot that raft cannot restore, or that contradicts the committed entries of this member.
fn check_snapshot(node: &RawNode<LogStore>, message: &Message) -> Result<(), Error> {
    let from = message.from;
    let malformed = |problem| Err(Error::Malformed { from, problem });
    let metadata = message.get_snapshot().get_metadata();
    if metadata.term > message.term {
        return malformed("a snapshot of a later term than its message's");
    }
    if !is_member(metadata.get_conf_state(), node.raft.id) {
        // raft would acknowledge it without restoring it, and the leader would send it again forever.
        return malformed("a snapshot whose membership lacks this member");
    }
    if message.term < node.raft.term {
        // raft ignores a snapshot from the leader of an earlier term.
        return Ok(());
    }

    let log = &node.raft.raft_log;
    let committed = log.committed;
    let diverged = |index| Err(Error::Diverged { from, index });
    match metadata.index {
        // Terms never decrease along a log, so a later snapshot cannot have a lower term than the committed entry.
        index if index > committed => match log.term(committed) {
            Ok(term) if term > metadata.term => diverged(committed),
            _ => Ok(()),
        },
        // The snapshot ends at a committed entry. If this log still knows that entry's term, the terms must match.
        index if index + 1 >= log.first_index() && !log.match_term(index, metadata.term) => {
            diverged(index)
        }
        _ => Ok(()),
    }
}

/// Detects lost entries. A leader never sends a member a commit index above what that member has acknowledged, so an
/// index beyond this log's end means that the log has lost entries.
fn check_heartbeat(node: &RawNode<LogStore>, message: &Message) -> Result<(), Error> {
    let last_index = node.raft.raft_log.last_index();
    if message.term >= node.raft.term && message.commit > last_index {
        return Err(Error::LogLost {
            from: message.from,
            commit: message.commit,
            last_index,
        });
    }
    Ok(())
}

/// Rejects an acknowledgement of entries beyond the end of this leader's log.
fn check_acknowledgement(node: &RawNode<LogStore>, message: &Message) -> Result<(), Error> {
    let raft = &node.raft;
    let is_for_this_leader = raft.state == StateRole::Leader && message.term == raft.term;
    if is_for_this_leader && !message.reject && message.index > raft.raft_log.last_index() {
        return Err(Error::Malformed {
            from: message.from,
            problem: "acknowledges entries that were never sent",
        });
    }
    Ok(())
}
