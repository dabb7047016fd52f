//! Converts between etcd's raft messages (`raftpb`) and those of raft-rs (`eraftpb`).
//!
//! The two use almost the same protobuf tags and enum values, but number the types of a `ConfChange` differently.
//! raft-rs parses every proposed change, and would reject etcd's value for adding a learner. So inside raft, a
//! membership entry has the raft-rs encoding as its data and etcd's bytes as its context. Only etcd's bytes are applied
//! or leave the process.

use bytes::Bytes;
use prost::Message as _;
use proto::raftpb;
use protobuf::{Message as _, ProtobufEnum};
use raft::eraftpb;

/// Why external input is invalid.
pub(crate) type Problem = &'static str;

/// Converts an entry of etcd to one of raft-rs. A membership change keeps etcd's bytes in `context`.
pub(crate) fn entry_from_etcd(entry: raftpb::Entry) -> Result<eraftpb::Entry, Problem> {
    let mut translated = eraftpb::Entry {
        term: entry.term.unwrap_or_default(),
        index: entry.index.unwrap_or_default(),
        ..eraftpb::Entry::default()
    };
    let data = entry.data.unwrap_or_default();
    match raftpb::EntryType::try_from(entry.r#type.unwrap_or_default()) {
        Ok(raftpb::EntryType::EntryNormal) => translated.data = data,
        Ok(raftpb::EntryType::EntryConfChange) => {
            let change = raftpb::ConfChange::decode(data.clone())
                .map_err(|_| "a membership change does not decode")?;
            translated.entry_type = eraftpb::EntryType::EntryConfChange;
            translated.data = encode_proposed_change(&change)?;
            translated.context = data;
        }
        Ok(raftpb::EntryType::EntryConfChangeV2) => {
            return Err("a ConfChangeV2, which etcd cannot apply");
        }
        Err(_) => return Err("an entry of unknown kind"),
    }
    Ok(translated)
}

/// Converts an entry of raft-rs to one of etcd. A membership change gets etcd's bytes back from `context`.
pub(crate) fn entry_to_etcd(entry: eraftpb::Entry) -> raftpb::Entry {
    let (kind, data) = match entry.entry_type {
        eraftpb::EntryType::EntryNormal => (raftpb::EntryType::EntryNormal, entry.data),
        // ConfChangeV2 is never proposed, and is rejected from other members.
        eraftpb::EntryType::EntryConfChange | eraftpb::EntryType::EntryConfChangeV2 => {
            (raftpb::EntryType::EntryConfChange, entry.context)
        }
    };
    raftpb::Entry {
        r#type: Some(kind as i32),
        term: Some(entry.term),
        index: Some(entry.index),
        data: (!data.is_empty()).then_some(data),
    }
}

/// An entry that proposes a membership change.
pub(crate) fn conf_change_entry(change: &raftpb::ConfChange) -> Result<eraftpb::Entry, Problem> {
    Ok(eraftpb::Entry {
        entry_type: eraftpb::EntryType::EntryConfChange,
        data: encode_proposed_change(change)?,
        context: change.encode_to_vec().into(),
        ..eraftpb::Entry::default()
    })
}

/// Encodes a proposed change for raft-rs, which only checks that it parses. raft-rs has no `ConfChangeUpdateNode`, so
/// that type is encoded as a placeholder of the default type.
fn encode_proposed_change(change: &raftpb::ConfChange) -> Result<Bytes, Problem> {
    let placeholder = change_from_etcd(change)?.unwrap_or_else(|| eraftpb::ConfChange {
        node_id: change.node_id.unwrap_or_default(),
        ..eraftpb::ConfChange::default()
    });
    let bytes = placeholder.write_to_bytes();
    Ok(bytes
        .map_err(|_| "a membership change does not encode")?
        .into())
}

/// The change as raft-rs applies it. `None` for an update, which changes only addresses.
pub(crate) fn change_from_etcd(
    change: &raftpb::ConfChange,
) -> Result<Option<eraftpb::ConfChange>, Problem> {
    use eraftpb::ConfChangeType as RaftRsType;
    use raftpb::ConfChangeType as EtcdType;
    let kind = match EtcdType::try_from(change.r#type.unwrap_or_default()) {
        Ok(EtcdType::ConfChangeAddNode) => RaftRsType::AddNode,
        Ok(EtcdType::ConfChangeRemoveNode) => RaftRsType::RemoveNode,
        Ok(EtcdType::ConfChangeAddLearnerNode) => RaftRsType::AddLearnerNode,
        Ok(EtcdType::ConfChangeUpdateNode) => return Ok(None),
        Err(_) => return Err("a membership change of unknown kind"),
    };
    Ok(Some(eraftpb::ConfChange {
        change_type: kind,
        node_id: change.node_id.unwrap_or_default(),
        ..eraftpb::ConfChange::default()
    }))
}

/// Converts a message of etcd to one of raft-rs.
pub(crate) fn message_from_etcd(message: raftpb::Message) -> Result<eraftpb::Message, Problem> {
    // Both enums have the same numbers up to 18. Higher numbers are messages that never leave a process.
    let kind = eraftpb::MessageType::from_i32(message.r#type.unwrap_or_default())
        .ok_or("a message of unknown kind")?;
    let entries: Result<Vec<_>, _> = message.entries.into_iter().map(entry_from_etcd).collect();
    // The fields `vote` (tag 13) and `responses` (14) are not copied: those tags mean something else in raft-rs.
    Ok(eraftpb::Message {
        msg_type: kind,
        to: message.to.unwrap_or_default(),
        from: message.from.unwrap_or_default(),
        term: message.term.unwrap_or_default(),
        log_term: message.log_term.unwrap_or_default(),
        index: message.index.unwrap_or_default(),
        entries: entries?.into(),
        commit: message.commit.unwrap_or_default(),
        reject: message.reject.unwrap_or_default(),
        reject_hint: message.reject_hint.unwrap_or_default(),
        context: message.context.unwrap_or_default(),
        // Older etcd versions put an empty snapshot into every message, so only that of a MsgSnap counts.
        snapshot: match kind {
            eraftpb::MessageType::MsgSnapshot => {
                message.snapshot.map(snapshot_from_etcd).transpose()?.into()
            }
            _ => None.into(),
        },
        ..eraftpb::Message::default()
    })
}

pub(crate) fn snapshot_from_etcd(snapshot: raftpb::Snapshot) -> Result<eraftpb::Snapshot, Problem> {
    let metadata = snapshot.metadata.unwrap_or_default();
    let members = conf_state_from_etcd(&metadata.conf_state.unwrap_or_default());
    let mut translated = eraftpb::Snapshot {
        data: snapshot.data.unwrap_or_default(),
        ..eraftpb::Snapshot::default()
    };
    let target = translated.mut_metadata();
    target.index = metadata.index.unwrap_or_default();
    target.term = metadata.term.unwrap_or_default();
    target.set_conf_state(members.ok_or("a snapshot with a joint membership")?);
    Ok(translated)
}

pub(crate) fn metadata_to_etcd(metadata: &eraftpb::SnapshotMetadata) -> raftpb::SnapshotMetadata {
    raftpb::SnapshotMetadata {
        conf_state: Some(conf_state_to_etcd(metadata.get_conf_state())),
        index: Some(metadata.index),
        term: Some(metadata.term),
    }
}

fn snapshot_to_etcd(snapshot: eraftpb::Snapshot) -> raftpb::Snapshot {
    raftpb::Snapshot {
        metadata: Some(metadata_to_etcd(snapshot.get_metadata())),
        data: (!snapshot.data.is_empty()).then_some(snapshot.data),
    }
}

/// Converts a message of raft-rs to one of etcd. As in etcd 3.6, fields are present even if their value is 0.
pub(crate) fn message_to_etcd(message: eraftpb::Message) -> raftpb::Message {
    raftpb::Message {
        r#type: Some(message.msg_type.value()),
        to: Some(message.to),
        from: Some(message.from),
        term: Some(message.term),
        log_term: Some(message.log_term),
        index: Some(message.index),
        entries: message.entries.into_iter().map(entry_to_etcd).collect(),
        commit: Some(message.commit),
        snapshot: message.snapshot.into_option().map(snapshot_to_etcd),
        reject: Some(message.reject),
        reject_hint: Some(message.reject_hint),
        context: (!message.context.is_empty()).then_some(message.context),
        vote: None,
        responses: Vec::new(),
    }
}

pub(crate) fn hard_state_from_etcd(state: &raftpb::HardState) -> eraftpb::HardState {
    eraftpb::HardState {
        term: state.term.unwrap_or_default(),
        vote: state.vote.unwrap_or_default(),
        commit: state.commit.unwrap_or_default(),
        ..eraftpb::HardState::default()
    }
}

pub(crate) fn hard_state_to_etcd(state: &eraftpb::HardState) -> raftpb::HardState {
    raftpb::HardState {
        term: Some(state.term),
        vote: Some(state.vote),
        commit: Some(state.commit),
    }
}

/// Converts voters and learners. Returns `None` for a joint configuration, which etcd members never enter.
pub(crate) fn conf_state_from_etcd(state: &raftpb::ConfState) -> Option<eraftpb::ConfState> {
    if !state.voters_outgoing.is_empty() || !state.learners_next.is_empty() {
        return None;
    }
    Some((state.voters.clone(), state.learners.clone()).into())
}

/// Sorts the IDs: raft-rs yields them in the order of its hash tables.
pub(crate) fn conf_state_to_etcd(state: &eraftpb::ConfState) -> raftpb::ConfState {
    let sorted = |ids: &[u64]| {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        ids
    };
    raftpb::ConfState {
        voters: sorted(&state.voters),
        learners: sorted(&state.learners),
        voters_outgoing: Vec::new(),
        learners_next: Vec::new(),
        auto_leave: Some(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // etcd's numbers for the entry types.
    const NORMAL_ENTRY: i32 = 0;
    const CONF_CHANGE_ENTRY: i32 = 1;
    const CONF_CHANGE_V2_ENTRY: i32 = 2;
    fn change(kind: i32) -> raftpb::ConfChange {
        raftpb::ConfChange {
            id: Some(77),
            r#type: Some(kind),
            node_id: Some(5),
            context: Some(Bytes::from_static(b"{\"id\":5}")),
        }
    }

    fn entry(kind: i32, data: &[u8]) -> raftpb::Entry {
        raftpb::Entry {
            r#type: Some(kind),
            term: Some(3),
            index: Some(9),
            data: (!data.is_empty()).then(|| Bytes::copy_from_slice(data)),
        }
    }

    #[test]
    fn conf_change_entry_keeps_etcds_bytes() {
        use eraftpb::ConfChangeType as RaftRsType;

        // etcd's number for the type (add, remove, update, add learner), and the type that raft-rs sees. raft-rs has no
        // update, and gets `AddNode` as a placeholder.
        let types = [
            (0, RaftRsType::AddNode),
            (1, RaftRsType::RemoveNode),
            (2, RaftRsType::AddNode),
            (3, RaftRsType::AddLearnerNode),
        ];
        for (kind, raft_rs_type) in types {
            // Repeat the field `id` (77), which re-encoding would drop. The bytes must come back unchanged.
            let mut bytes = change(kind).encode_to_vec();
            bytes.extend_from_slice(b"\x08\x4d");
            let etcd_entry = entry(CONF_CHANGE_ENTRY, &bytes);
            let translated = entry_from_etcd(etcd_entry.clone()).unwrap();
            let mut parsed = eraftpb::ConfChange::default();
            parsed.merge_from_bytes(&translated.data).unwrap();
            assert_eq!((parsed.change_type, parsed.node_id), (raft_rs_type, 5));
            assert_eq!(entry_to_etcd(translated), etcd_entry);
            // A change that this member proposes also leaves in etcd's encoding.
            let proposed = conf_change_entry(&change(kind)).unwrap();
            let sent = entry_to_etcd(proposed).data.unwrap();
            assert_eq!(raftpb::ConfChange::decode(sent).unwrap(), change(kind));
        }
    }

    #[test]
    fn member_update_never_reaches_raft() {
        let (update_type, unknown_type) = (2, 4);
        assert_eq!(change_from_etcd(&change(update_type)).unwrap(), None);
        assert!(change_from_etcd(&change(unknown_type)).is_err());
    }

    #[test]
    fn entry_data_is_not_copied() {
        let data = Bytes::from(vec![7; 1 << 20]);
        let etcd_entry = raftpb::Entry {
            data: Some(data.clone()),
            ..entry(NORMAL_ENTRY, b"")
        };
        let round_tripped = entry_to_etcd(entry_from_etcd(etcd_entry).unwrap());
        assert_eq!(round_tripped.data.unwrap().as_ptr(), data.as_ptr());
    }

    #[test]
    fn entries_etcd_cannot_apply_are_refused() {
        for bad in [
            entry(CONF_CHANGE_V2_ENTRY, b""),
            entry(7, b""),                         // unknown entry type
            entry(CONF_CHANGE_ENTRY, b"\xff\xff"), // not valid protobuf
            entry(CONF_CHANGE_ENTRY, b"\x10\x09"), // unknown change type 9
        ] {
            assert!(entry_from_etcd(bad.clone()).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn every_message_type_round_trips() {
        // etcd and raft-rs share the message types 0 to 18.
        for kind in 0..=18 {
            let message = raftpb::Message {
                r#type: Some(kind),
                to: Some(1),
                from: Some(u64::MAX),
                term: Some(2),
                log_term: Some(3),
                index: Some(4),
                entries: vec![
                    entry(NORMAL_ENTRY, b"abc"),
                    entry(NORMAL_ENTRY, b""),
                    entry(CONF_CHANGE_ENTRY, &change(3).encode_to_vec()),
                ],
                commit: Some(5),
                snapshot: None,
                reject: Some(true),
                reject_hint: Some(6),
                context: Some(Bytes::from_static(b"ctx")),
                vote: None,
                responses: Vec::new(),
            };
            let translated = message_from_etcd(message.clone()).unwrap();
            assert_eq!(message_to_etcd(translated), message);
            // etcd 3.6 sets `vote` in every message. The conversion drops it.
            let from_etcd_3_6 = raftpb::Message {
                vote: Some(0),
                ..message.clone()
            };
            assert_eq!(
                message_to_etcd(message_from_etcd(from_etcd_3_6).unwrap()),
                message
            );
        }

        // 19 and 23 are types that never leave an etcd process. -1 and 99 are unknown.
        for kind in [-1, 19, 23, 99] {
            let message = raftpb::Message {
                r#type: Some(kind),
                ..Default::default()
            };
            assert!(message_from_etcd(message).is_err());
        }
    }

    #[test]
    fn snapshot_round_trips_only_in_snapshot_message() {
        let message = |kind, snapshot| raftpb::Message {
            r#type: Some(kind),
            from: Some(2),
            snapshot,
            ..Default::default()
        };
        let snapshot = raftpb::Snapshot {
            data: Some(Bytes::from_static(b"{}")),
            metadata: Some(raftpb::SnapshotMetadata {
                conf_state: Some(raftpb::ConfState {
                    voters: vec![1, 2],
                    learners: vec![3],
                    auto_leave: Some(false),
                    ..Default::default()
                }),
                index: Some(7),
                term: Some(4),
            }),
        };

        // Type 7 is MsgSnap, and type 3 is MsgApp.
        let translated = message_from_etcd(message(7, Some(snapshot.clone()))).unwrap();
        assert_eq!(message_to_etcd(translated).snapshot, Some(snapshot.clone()));
        // A snapshot in any other message is dropped: older etcd versions put an empty one into every message.
        for stray in [raftpb::Snapshot::default(), snapshot] {
            let translated = message_from_etcd(message(3, Some(stray))).unwrap();
            assert_eq!(message_to_etcd(translated).snapshot, None);
        }
    }

    #[test]
    fn states_round_trip_unless_joint() {
        let hard = raftpb::HardState {
            term: Some(4),
            vote: Some(0),
            commit: Some(9),
        };
        assert_eq!(hard_state_to_etcd(&hard_state_from_etcd(&hard)), hard);
        let conf = raftpb::ConfState {
            voters: vec![1, 2],
            learners: vec![3],
            auto_leave: Some(false),
            ..Default::default()
        };
        assert_eq!(
            conf_state_to_etcd(&conf_state_from_etcd(&conf).unwrap()),
            conf
        );
        let joint = raftpb::ConfState {
            voters_outgoing: vec![1],
            ..conf
        };
        assert!(conf_state_from_etcd(&joint).is_none());
    }
}
