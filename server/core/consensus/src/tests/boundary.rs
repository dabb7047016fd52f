use super::cluster::*;
use crate::Error;
use bytes::Bytes;
use proptest::prelude::*;
use proto::raftpb::{ConfState, Entry, Message, MessageType, Snapshot, SnapshotMetadata};

fn entry(index: u64, term: u64, data: &'static str) -> Entry {
    Entry {
        r#type: Some(NORMAL_ENTRY),
        term: Some(term),
        index: Some(index),
        data: Some(Bytes::from_static(data.as_bytes())),
    }
}

/// A message from member 2 to member 1, in term 50.
fn message(kind: MessageType) -> Message {
    Message {
        r#type: Some(kind as i32),
        to: Some(1),
        from: Some(2),
        term: Some(50),
        ..Message::default()
    }
}

#[test]
fn malformed_messages_are_refused() {
    let append = |index: u64, term: u64| Message {
        index: Some(3),
        log_term: Some(1),
        entries: vec![entry(index, term, "x")],
        ..message(MessageType::MsgApp)
    };
    let proposal = |kind, data| Message {
        entries: vec![Entry {
            r#type: Some(kind),
            ..entry(0, 0, data)
        }],
        ..message(MessageType::MsgProp)
    };

    let malformed = [
        // Addressed to another member.
        Message {
            to: Some(3),
            ..message(MessageType::MsgHeartbeat)
        },
        // Without a sender.
        Message {
            from: Some(0),
            ..message(MessageType::MsgHeartbeat)
        },
        // From the recipient itself.
        Message {
            from: Some(1),
            ..message(MessageType::MsgHeartbeat)
        },
        // Without a term.
        Message {
            term: Some(0),
            ..message(MessageType::MsgApp)
        },
        // With a commit index out of range.
        Message {
            commit: Some(u64::MAX),
            ..message(MessageType::MsgHeartbeat)
        },
        // Of an unknown type.
        Message {
            r#type: Some(99),
            ..message(MessageType::MsgApp)
        },
        // Types that never leave a process.
        message(MessageType::MsgStorageAppend),
        message(MessageType::MsgHup),
        message(MessageType::MsgCheckQuorum),
        // Requests without an entry.
        message(MessageType::MsgProp),
        message(MessageType::MsgReadIndex),
        // Empty data, a membership change that does not decode, and a ConfChangeV2.
        proposal(0, ""),
        proposal(1, "no change"),
        proposal(2, "x"),
        // `append(index, term)` after entry 3 of term 1: a gap, an overlap, a falling term, a term above the message's
        // 50.
        append(5, 1),
        append(3, 1),
        append(4, 0),
        append(4, 51),
    ];

    let mut cluster = Cluster::new(&[1, 2, 3]);
    for bad in malformed {
        let before = cluster.node(1).driver.status();
        let refused = cluster.node(1).driver.step(bad.clone());
        assert!(
            matches!(refused, Err(Error::Malformed { .. })),
            "{bad:?}: {refused:?}"
        );
        assert_eq!(cluster.node(1).driver.status(), before, "{bad:?}");
    }
    assert_eq!(cluster.node(1).driver.step(append(4, 1)), Ok(()));
}

/// A `MsgSnap` from member 2 to member 1, in term 50. `index` and `term` are those of the snapshot's last entry.
fn snapshot(index: u64, term: u64, voters: &[u64], learners: &[u64]) -> Message {
    let conf_state = ConfState {
        voters: voters.to_vec(),
        learners: learners.to_vec(),
        ..ConfState::default()
    };
    Message {
        snapshot: Some(Snapshot {
            data: None,
            metadata: Some(SnapshotMetadata {
                conf_state: Some(conf_state),
                index: Some(index),
                term: Some(term),
            }),
        }),
        ..message(MessageType::MsgSnap)
    }
}

fn with_metadata(mut message: Message, change: impl Fn(&mut SnapshotMetadata)) -> Message {
    let snapshot = message.snapshot.as_mut().unwrap();
    change(snapshot.metadata.as_mut().unwrap());
    message
}

/// Unchecked, each malformed snapshot would make raft-rs panic, or acknowledge a snapshot that it did not restore.
#[test]
fn malformed_snapshots_are_refused() {
    let valid = snapshot(9, 4, &[3, 1, 2], &[5]);
    let make_joint_with_voter = |members: &mut ConfState| members.voters_outgoing = vec![1];
    let make_joint_with_learner = |members: &mut ConfState| members.learners_next = vec![2];
    let malformed = [
        // The snapshot, its metadata or its membership is missing.
        message(MessageType::MsgSnap),
        Message {
            snapshot: Some(Snapshot::default()),
            ..message(MessageType::MsgSnap)
        },
        with_metadata(valid.clone(), |metadata| metadata.conf_state = None),
        // The membership is a joint one.
        with_metadata(valid.clone(), |metadata| {
            make_joint_with_voter(metadata.conf_state.as_mut().unwrap())
        }),
        with_metadata(valid.clone(), |metadata| {
            make_joint_with_learner(metadata.conf_state.as_mut().unwrap())
        }),
        // snapshot(index, term, voters, learners): the index or the term is 0 or too large.
        // raft-rs gives a missing entry the term 0, so it would take a snapshot of term 0 for an entry that it has.
        snapshot(9, 0, &[1, 2], &[]),
        snapshot(0, 4, &[1, 2], &[]),
        snapshot(0, 0, &[1, 2], &[]),
        snapshot(u64::MAX, 4, &[1, 2], &[]),
        snapshot(9, u64::MAX, &[1, 2], &[]),
        // The snapshot's term is above its message's term of 50.
        snapshot(9, 51, &[1, 2], &[]),
        // There are no voters.
        snapshot(9, 4, &[], &[1]),
        snapshot(9, 4, &[], &[]),
        // A member has the ID 0.
        snapshot(9, 4, &[0, 1], &[]),
        snapshot(9, 4, &[1], &[0]),
        // A member is listed twice.
        snapshot(9, 4, &[1, 2, 1], &[]),
        snapshot(9, 4, &[1, 2], &[2]),
        snapshot(9, 4, &[1], &[3, 3]),
        // The recipient, member 1, is not listed.
        snapshot(9, 4, &[2, 3], &[4]),
        // The message has no term, or comes from the recipient itself.
        Message {
            term: Some(0),
            ..valid.clone()
        },
        Message {
            from: Some(1),
            ..valid.clone()
        },
    ];

    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.isolated = [2, 3].into();
    for bad in malformed {
        let before = cluster.node(1).driver.status();
        let refused = cluster.node(1).driver.step(bad.clone());
        let is_malformed = matches!(refused, Err(Error::Malformed { from: 2 | 1, .. }));
        assert!(is_malformed, "{bad:?}: {refused:?}");
        assert_eq!(cluster.node(1).driver.status(), before, "{bad:?}");
    }

    // This snapshot is from a different log: the committed entry 3 has term 1 here, not term 4.
    let refused = cluster.node(1).driver.step(snapshot(3, 4, &[1], &[]));
    assert_eq!(refused, Err(Error::Diverged { from: 2, index: 3 }));

    assert_eq!(cluster.node(1).driver.step(valid.clone()), Ok(()));
    cluster.settle();
    assert_eq!(cluster.node(1).installed_snapshots, [9]);
    let members = cluster.node(1).driver.conf_state();
    assert_eq!((members.voters, members.learners), (vec![1, 2, 3], vec![5]));
    // A snapshot with a later index but a lower term than the committed entry 9 is also from a different log.
    let lower_term = snapshot(10, 3, &[1], &[]);
    let refused = cluster.node(1).driver.step(lower_term);
    assert_eq!(refused, Err(Error::Diverged { from: 2, index: 9 }));

    // Stale snapshots are ignored, and so is one from the leader of term 49, now that the term is 50.
    for stale in [
        snapshot(4, 1, &[1], &[]),
        snapshot(9, 4, &[1], &[]),
        Message {
            term: Some(49),
            ..snapshot(30, 4, &[1], &[])
        },
    ] {
        assert_eq!(cluster.node(1).driver.step(stale), Ok(()));
        cluster.settle();
        assert_eq!(cluster.node(1).driver.installing_index(), None);
    }
    assert_eq!(cluster.node(1).installed_snapshots, [9]);
}

#[test]
fn each_refusal_has_its_own_error() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let step_expecting_error =
        |cluster: &mut Cluster, message| cluster.node(1).driver.step(message).unwrap_err();
    // Requests from member 9, which is not in the cluster.
    for kind in [
        MessageType::MsgProp,
        MessageType::MsgReadIndex,
        MessageType::MsgTransferLeader,
    ] {
        let from_non_member = Message {
            from: Some(9),
            entries: vec![entry(0, 0, "x")],
            ..message(kind)
        };
        assert_eq!(
            step_expecting_error(&mut cluster, from_non_member),
            Error::UnknownPeer(9),
            "{kind:?}"
        );
    }

    // Responses from member 9.
    for kind in [
        MessageType::MsgAppResp,
        MessageType::MsgVoteResp,
        MessageType::MsgHeartbeatResp,
    ] {
        let from_non_member = Message {
            from: Some(9),
            ..message(kind)
        };
        assert_eq!(
            step_expecting_error(&mut cluster, from_non_member),
            Error::UnknownPeer(9),
            "{kind:?}"
        );
    }

    // A commit index beyond the log, which ends at 3, shows that this member has lost entries.
    let heartbeat = Message {
        commit: Some(100),
        ..message(MessageType::MsgHeartbeat)
    };
    let refused = step_expecting_error(&mut cluster, heartbeat);
    assert!(refused.is_fatal() && matches!(refused, Error::LogLost { last_index: 3, .. }));

    // The committed entry 1 has term 1 here, so an entry 1 of term 4 belongs to another cluster.
    let other_cluster = Message {
        index: Some(0),
        log_term: Some(0),
        entries: vec![entry(1, 4, "x")],
        ..message(MessageType::MsgApp)
    };
    let refused = step_expecting_error(&mut cluster, other_cluster);
    assert_eq!(refused, Error::Diverged { from: 2, index: 1 });

    // A follower refuses a leadership transfer as if it had no leader, because raft-rs would panic forwarding it.
    let transfer = message(MessageType::MsgTransferLeader);
    assert_eq!(
        step_expecting_error(&mut cluster, transfer),
        Error::NoLeader
    );

    // A removed member can no longer ask for votes.
    let remove = change(proto::raftpb::ConfChangeType::ConfChangeRemoveNode, 3);
    cluster.node(1).driver.apply_conf_change(&remove).unwrap();
    let vote = Message {
        from: Some(3),
        ..message(MessageType::MsgVote)
    };
    assert_eq!(
        step_expecting_error(&mut cluster, vote),
        Error::RemovedPeer(3)
    );
}

prop_compose! {
    /// A message to member 1. Its numbers are small, so that they often match the state of the test cluster.
    fn any_message()(
        (kind, from, term, log_term) in (0..20i32, 0..5u64, 0..9u64, 0..9u64),
        (index, commit, reject, hint) in (0..12u64, 0..12u64, any::<bool>(), 0..20u64),
        terms in prop::collection::vec(0..9u64, 0..4),
        context in prop::sample::select(vec![&b""[..], b"CampaignTransfer", b"12345678"]),
        voters in prop::sample::select(vec![&[1, 2, 3][..], &[1], &[2, 3], &[1, 2, 3, 4], &[]]),
        learners in prop::sample::select(vec![&[][..], &[1], &[5]]),
    ) -> Message {
        // The snapshot's term never exceeds the message's, so that most snapshots pass validation and reach raft.
        let metadata = SnapshotMetadata {
            conf_state: Some(ConfState {
                voters: voters.to_vec(),
                learners: learners.to_vec(),
                ..ConfState::default()
            }),
            index: Some(hint),
            term: Some(log_term.min(term)),
        };
        let entries = (index + 1..).zip(terms).map(|(index, term)| entry(index, term, "x"));
        Message {
            r#type: Some(kind),
            to: Some(1),
            from: Some(from),
            term: Some(term),
            log_term: Some(log_term),
            index: Some(index),
            entries: entries.collect(),
            commit: Some(commit),
            reject: Some(reject),
            reject_hint: Some(hint),
            context: Some(Bytes::from_static(context)),
            snapshot: Some(Snapshot {
                data: None,
                metadata: Some(metadata),
            }),
            ..Message::default()
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// No sequence of messages makes a follower panic. A run ends at a fatal error, where a server would exit.
    #[test]
    fn no_message_makes_a_follower_panic(messages in prop::collection::vec((any_message(), any::<bool>()), 0..40)) {
        let mut cluster = Cluster::new(&[1, 2, 3]);
        cluster.isolated = [2, 3].into();
        for (message, advances_time) in messages {
            if let Err(refused) = cluster.node(1).driver.step(message)
                && refused.is_fatal()
            {
                break;
            }
            cluster.settle();
            if advances_time {
                cluster.run_ticks(4);
            }
        }
    }

    #[test]
    fn no_message_makes_a_leader_panic(messages in prop::collection::vec((any_message(), any::<bool>()), 0..40)) {
        let mut cluster = Cluster::started(&[1, 2, 3]);
        let leader = cluster.leader();
        cluster.propose(leader, "a");
        let peers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        cluster.isolated = peers.into_iter().collect();
        for (mut message, advances_time) in messages {
            message.to = Some(leader);
            if let Err(refused) = cluster.node(leader).driver.step(message)
                && refused.is_fatal()
            {
                break;
            }
            cluster.settle();
            if advances_time {
                cluster.tick();
            }
        }
    }
}
