//! Peer messages on their way to raft. raft-rs trusts its input, so messages that could make it panic must be rejected
//! earlier.

use bytes::Bytes;
use consensus::{Boot, Config, Driver};
use prost::Message as _;
use proto::raftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, Message, MessageType,
    Snapshot, SnapshotMetadata,
};

use super::{join, pieces};

const LOCAL_ID: u64 = 1;
/// Marks a piece of the input that advances raft's clock. The next byte is the number of ticks.
const TICK_TAG: u8 = 0xf0;
/// The maximum number of outputs for one input: no input may cause endless work.
const MAX_OUTPUTS: usize = 1000;

/// The bootstrap entry that adds a member. Its index equals the member's ID.
fn add_member_entry(member_id: u64) -> Entry {
    let change = ConfChange {
        id: Some(member_id),
        r#type: Some(ConfChangeType::ConfChangeAddNode as i32),
        node_id: Some(member_id),
        context: Some(Bytes::from(format!("{{\"id\":{member_id}}}"))),
    };
    Entry {
        r#type: Some(EntryType::EntryConfChange as i32),
        term: Some(1),
        index: Some(member_id),
        data: Some(change.encode_to_vec().into()),
    }
}

fn entry(index: u64, term: u64) -> Entry {
    Entry {
        r#type: Some(EntryType::EntryNormal as i32),
        term: Some(term),
        index: Some(index),
        data: Some(Bytes::from_static(b"data")),
    }
}

/// One member of a cluster of three. Its log has the entries 1 to 8, of which 7 and 8 are not committed yet.
struct Node {
    driver: Driver,
    log: Vec<Entry>,
}

impl Node {
    fn new() -> Self {
        let mut log: Vec<Entry> = (1..=3).map(add_member_entry).collect();
        // Entries 4 and 5 have term 1, and entries 6 to 8 have term 2.
        log.extend((4..=5).map(|index| entry(index, 1)));
        log.extend((6..=8).map(|index| entry(index, 2)));
        let boot = Boot {
            hard_state: HardState {
                term: Some(2),
                vote: Some(0),
                commit: Some(6),
            },
            // The members are added when the first three entries are applied.
            conf_state: ConfState::default(),
            entries: log.clone(),
            first_index: 1,
            last_index: 8,
            last_term: 2,
            ..Boot::default()
        };
        let driver = Driver::new(Config::new(LOCAL_ID), boot).unwrap();
        Self { driver, log }
    }

    /// Handles all outputs of the driver, with a disk that is fast and never fails. Returns false if the process would
    /// exit.
    fn drain_outputs_and_survive(&mut self) -> bool {
        for _ in 0..MAX_OUTPUTS {
            let Some(output) = self.driver.poll() else {
                return true;
            };
            if let Some(append) = output.append {
                // New entries replace the log from their first index on.
                if let Some(first) = append.entries.first() {
                    let first = first.index.unwrap_or_default();
                    self.log.retain(|entry| entry.index < Some(first));
                    self.log.extend(append.entries);
                }
                if append.snapshot.is_some() {
                    self.log.clear();
                }
                self.driver.report_persisted(append.number);
            }
            if let Some(install) = output.install {
                self.driver
                    .report_applied(install.index.unwrap_or_default());
            }

            for entry in output.apply {
                if entry.r#type == Some(EntryType::EntryConfChange as i32) {
                    let data = entry.data.clone().unwrap_or_default();
                    // An undecodable change is fatal when it is applied.
                    let Ok(change) = ConfChange::decode(data) else {
                        return false;
                    };
                    if self.driver.apply_conf_change(&change).is_err() {
                        return false;
                    }
                }
                self.driver.report_applied(entry.index.unwrap_or_default());
            }

            if let Some(fetch) = output.fetch {
                let indexes = fetch.lo..fetch.hi;
                let entries = self
                    .log
                    .iter()
                    .filter(|entry| indexes.contains(&entry.index.unwrap_or_default()))
                    .cloned()
                    .collect();
                if self.driver.report_fetched(fetch, entries).is_err() {
                    return false;
                }
            }
            for member in output.needs_snapshot {
                let was_delivered = false;
                self.driver.report_snapshot(member, was_delivered);
            }
        }
        panic!("the driver has work without end");
    }
}

/// Each length-prefixed piece of the input is a raft message for the member, or a number of ticks.
pub(super) fn step(input: &[u8]) {
    let mut node = Node::new();
    if !node.drain_outputs_and_survive() {
        return;
    }

    for piece in pieces(input) {
        match piece.split_first() {
            Some((&TICK_TAG, rest)) => {
                let ticks = rest.first().copied().unwrap_or(1) % 64;
                for _ in 0..ticks {
                    node.driver.tick();
                    if !node.drain_outputs_and_survive() {
                        return;
                    }
                }
            }
            _ => {
                let Ok(mut message) = Message::decode(piece) else {
                    continue;
                };
                message.to = Some(LOCAL_ID);
                if node
                    .driver
                    .step(message)
                    .is_err_and(|error| error.is_fatal())
                {
                    return;
                }
            }
        }

        if !node.drain_outputs_and_survive() {
            return;
        }
        let status = node.driver.status();
        assert!(status.commit <= status.last_index, "{status:?}");
        assert!(status.applied <= status.commit, "{status:?}");
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let message = |kind: MessageType, from: u64, term: u64| Message {
        r#type: Some(kind as i32),
        from: Some(from),
        to: Some(LOCAL_ID),
        term: Some(term),
        ..Message::default()
    };
    // A `MsgApp` from member 2. The tuple is the term and the index of the entry before `entries`.
    let append =
        |term: u64, (log_term, index): (u64, u64), entries: Vec<Entry>, commit: u64| Message {
            log_term: Some(log_term),
            index: Some(index),
            commit: Some(commit),
            entries,
            ..message(MessageType::MsgApp, 2, term)
        };
    let join_messages =
        |messages: &[Message]| join(messages.iter().map(|item| item.encode_to_vec()));
    let ticks = |n: u8| join([[TICK_TAG, n]]);

    // Member 2 leads in term 3 and appends entries. Then it overwrites entry 10 in term 4.
    // append(term, (previous term, previous index), [entry(index, term)], commit index); message(type, sender, term)
    let as_follower = join_messages(&[
        append(3, (2, 8), vec![entry(9, 3), entry(10, 3)], 8),
        append(3, (3, 10), vec![entry(11, 3)], 11),
        message(MessageType::MsgHeartbeat, 2, 3),
        append(4, (3, 9), vec![entry(10, 4)], 10),
    ]);

    // Member 3 campaigns for term 3, with a log that is as long as the local one.
    let votes = join_messages(&[
        Message {
            log_term: Some(2),
            index: Some(8),
            ..message(MessageType::MsgPreVote, 3, 3)
        },
        Message {
            log_term: Some(2),
            index: Some(8),
            ..message(MessageType::MsgVote, 3, 3)
        },
    ]);

    // The local member times out and wins term 3 with the vote of member 2. Then it gets each kind of message that a
    // leader handles. The arguments of `message` are the type, the sender and the term.
    let as_leader = [
        ticks(25),
        join_messages(&[
            message(MessageType::MsgPreVoteResp, 2, 3),
            message(MessageType::MsgVoteResp, 2, 3),
            Message {
                index: Some(9),
                ..message(MessageType::MsgAppResp, 2, 3)
            },
            Message {
                index: Some(9),
                reject: Some(true),
                reject_hint: Some(4),
                log_term: Some(1),
                ..message(MessageType::MsgAppResp, 3, 3)
            },
            message(MessageType::MsgHeartbeatResp, 3, 3),
            Message {
                entries: vec![entry(0, 0)],
                ..message(MessageType::MsgProp, 2, 0)
            },
            Message {
                entries: vec![Entry {
                    // The eight-byte ID of the read request.
                    data: Some(Bytes::from_static(b"12345678")),
                    ..Entry::default()
                }],
                ..message(MessageType::MsgReadIndex, 3, 0)
            },
            message(MessageType::MsgTransferLeader, 3, 3),
        ]),
        ticks(12),
    ]
    .concat();

    let snapshot = Snapshot {
        metadata: Some(SnapshotMetadata {
            conf_state: Some(ConfState {
                voters: vec![1, 2, 3],
                ..ConfState::default()
            }),
            index: Some(20),
            term: Some(3),
        }),
        data: None,
    };
    // Member 2 sends a snapshot at index 20 and the entry after it, and then transfers leadership to the local member.
    // append(term, (previous term, previous index), [entry(index, term)], commit index); message(type, sender, term)
    let snapshot_install = join_messages(&[
        Message {
            snapshot: Some(snapshot),
            ..message(MessageType::MsgSnap, 2, 3)
        },
        append(3, (3, 20), vec![entry(21, 3)], 21),
        message(MessageType::MsgTimeoutNow, 2, 3),
    ]);
    vec![as_follower, votes, as_leader, snapshot_install]
}
