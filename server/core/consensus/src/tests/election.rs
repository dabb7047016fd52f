use super::cluster::*;
use crate::{Boot, Config, Driver, Error, Role};
use proto::raftpb::{ConfState, HardState, MessageType};

#[test]
fn new_cluster_applies_members_and_elects_leader() {
    for members in [&[7][..], &[1, 2, 3]] {
        let mut cluster = Cluster::new(members);
        // Before any tick, each member has applied the bootstrap entries, one for each member, and has no leader.
        for node in cluster.nodes.values() {
            assert_eq!(node.applied, members.len() as u64);
            assert_eq!(node.conf_state.voters, members);
            assert_eq!(node.soft_state.unwrap().leader, 0);
        }
        cluster.run_ticks(ELECTION_TICKS);
        let leader = cluster.leader();
        for node in cluster.nodes.values() {
            let soft = node.soft_state.unwrap();
            assert_eq!(soft.leader, leader);
            assert_eq!(soft.role == Role::Leader, soft.leader == node.config.id);
            assert!(soft.term > 1);
            // The leader has added one empty entry for its term.
            assert_eq!(node.applied, members.len() as u64 + 1);
        }
    }
}

#[test]
fn single_member_leads_after_one_tick() {
    let mut cluster = Cluster::new(&[7]);
    cluster.tick();
    assert_eq!(cluster.leader(), 7);
}

#[test]
fn same_seed_repeats_the_run() {
    let run = |seed| {
        let mut cluster = Cluster::with_config(&[1, 2, 3], |id| Config {
            seed,
            ..Config::new(id)
        });
        let mut leaders = Vec::new();
        for _ in 0..4 {
            cluster.run_ticks(ELECTION_TICKS);
            leaders.push(cluster.leader());
            let leader = cluster.leader();
            cluster.isolated = [leader].into();
        }
        (leaders, cluster.sent)
    };
    assert_eq!(run(3), run(3));
    // At least one other seed elects a different sequence of leaders.
    let leaders_with = |seed| {
        let (leaders, _messages) = run(seed);
        leaders
    };
    assert!((4..20).any(|seed| leaders_with(seed) != leaders_with(3)));
}

#[test]
fn isolated_leader_is_replaced() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old_leader = cluster.leader();
    cluster.propose(old_leader, "a");
    cluster.isolated.insert(old_leader);
    cluster
        .node(old_leader)
        .driver
        .propose(vec!["lost".into()])
        .unwrap();
    cluster.run_ticks(ELECTION_TICKS);
    let new_leader = cluster.leader();
    assert_ne!(new_leader, old_leader);
    cluster.propose(new_leader, "b");
    // Without a majority, the old leader has stepped down by itself.
    assert_ne!(cluster.node(old_leader).driver.status().role, Role::Leader);
    assert_eq!(
        cluster.node(old_leader).driver.propose(vec!["c".into()]),
        Err(Error::NoLeader)
    );
    cluster.isolated.clear();
    cluster.run_ticks(ELECTION_TICKS);
    assert_eq!(cluster.agreed_applied_data(), ["a", "b"]);
}

#[test]
fn returning_member_does_not_disrupt_leader() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    let other = if leader == 1 { 2 } else { 1 };
    cluster.isolated.insert(other);
    cluster.run_ticks(5 * ELECTION_TICKS);
    cluster.isolated.clear();
    let term = cluster.node(leader).driver.status().term;
    cluster.run_ticks(ELECTION_TICKS);
    assert_eq!(cluster.leader(), leader);
    assert_eq!(cluster.node(leader).driver.status().term, term);
}

#[test]
fn leadership_transfers_within_a_tick() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old_leader = cluster.leader();
    let new_leader = if old_leader == 3 { 1 } else { 3 };
    cluster.node(old_leader).driver.transfer_leader(new_leader);
    cluster.settle();
    assert_eq!(cluster.leader(), new_leader);
    cluster.propose(old_leader, "by the follower");
    assert_eq!(cluster.agreed_applied_data(), ["by the follower"]);
}

#[test]
fn proposals_are_refused_during_leadership_transfer() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old_leader = cluster.leader();
    let new_leader = if old_leader == 3 { 1 } else { 3 };
    // The transferee is cut off, so the transfer stays pending.
    cluster.isolated.insert(new_leader);
    cluster.node(old_leader).driver.transfer_leader(new_leader);
    let driver = &mut cluster.node(old_leader).driver;
    assert_eq!(driver.status().transferee, new_leader);
    assert_eq!(driver.propose(vec!["a".into()]), Err(Error::Transferring));
    // The transfer is aborted after an election timeout of 10 ticks, and proposals are accepted again.
    cluster.run_ticks(15);
    cluster.propose(old_leader, "given up");
}

/// A lease that has expired by the old leader's clock may have been renewed by the next leader. So a proposal to revoke
/// it must not reach another term.
#[test]
fn leader_only_proposal_fails_in_another_term() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old_leader = cluster.leader();
    let new_leader = next_member(cluster.leader());
    let propose_in_term = |cluster: &mut Cluster, id, term, data: &'static str| {
        let driver = &mut cluster.node(id).driver;
        driver.propose_as_leader(term, vec![data.into()])
    };
    let old_term = cluster.node(old_leader).driver.status().term;
    assert_eq!(
        propose_in_term(&mut cluster, old_leader, old_term, "a"),
        Ok(())
    );
    cluster.settle();
    cluster.node(old_leader).driver.transfer_leader(new_leader);
    let during_transfer = propose_in_term(&mut cluster, old_leader, old_term, "b");
    assert_eq!(during_transfer, Err(Error::Transferring));
    cluster.run_ticks(2);
    let new_term = cluster.node(new_leader).driver.status().term;
    // After the transfer, only the new leader may propose, and only for its own term. Anything else is `NoLeader`.
    for (id, term) in [
        (old_leader, old_term),
        (old_leader, new_term),
        (new_leader, old_term),
    ] {
        let refused = propose_in_term(&mut cluster, id, term, "c");
        assert_eq!(refused, Err(Error::NoLeader));
    }
    assert_eq!(
        propose_in_term(&mut cluster, new_leader, new_term, "d"),
        Ok(())
    );
    cluster.settle();
    cluster.tick();
    assert_eq!(cluster.agreed_applied_data(), ["a", "d"]);
}

/// A restarted member keeps its term and its applied index, and the cluster commits again.
#[test]
fn members_restart_from_their_logs() {
    for members in [&[7][..], &[1, 2, 3]] {
        let mut cluster = Cluster::started(members);
        let leader = cluster.leader();
        for data in ["a", "b", "c"] {
            cluster.propose(leader, data);
        }
        let term = cluster.node(leader).driver.status().term;
        for &id in members {
            cluster.node(id).restart();
            let status = cluster.node(id).driver.status();
            assert_eq!(status.term, term);
            assert_eq!(status.applied, cluster.node(id).applied);
        }
        cluster.run_ticks(ELECTION_TICKS);
        let leader = cluster.leader();
        cluster.propose(leader, "d");
        assert_eq!(cluster.agreed_applied_data(), ["a", "b", "c", "d"]);
    }
}

#[test]
fn applied_index_may_exceed_stored_commit() {
    let disk = bootstrapped_disk(&[7]);
    let boot = Boot {
        hard_state: HardState {
            commit: Some(0),
            ..disk.hard_state
        },
        conf_state: ConfState {
            voters: vec![7],
            ..ConfState::default()
        },
        applied: 1,
        entries: disk.entries,
        first_index: 1,
        last_index: 1,
        last_term: 1,
        terms: Vec::new(),
    };

    let driver = Driver::new(Config::new(7), boot.clone()).unwrap();
    assert_eq!(driver.status().commit, 1);

    // Each of these contradicts a log that holds only entry 1, of term 1. The last one has a joint membership.
    let invalid_boots = [
        Boot {
            applied: 2,
            ..boot.clone()
        },
        Boot {
            last_term: 2,
            ..boot.clone()
        },
        Boot {
            last_index: 3,
            ..boot.clone()
        },
        Boot {
            hard_state: HardState::default(),
            ..boot.clone()
        },
        Boot {
            first_index: 9,
            ..boot.clone()
        },
        Boot {
            conf_state: ConfState {
                voters: vec![7],
                voters_outgoing: vec![8],
                ..ConfState::default()
            },
            ..boot
        },
    ];
    for boot in invalid_boots {
        let refused = Driver::new(Config::new(7), boot.clone()).err();
        assert!(matches!(refused, Some(Error::Boot(_))), "{boot:?}");
    }

    // The heartbeat interval must be shorter than the election timeout of 10 ticks.
    let invalid = Config {
        heartbeat_ticks: 10,
        ..Config::new(7)
    };
    assert!(Driver::new(invalid, Boot::default()).is_err());
}

/// raft-rs lets a leader send before its write is durable. A single voter may not even have its term on disk then, and
/// would reuse the term after a crash.
#[test]
fn single_voter_sends_nothing_before_durable_term() {
    let mut cluster = Cluster::started(&[7]);
    cluster.change_membership(proto::raftpb::ConfChangeType::ConfChangeAddLearnerNode, 9);
    cluster.join(9);
    cluster.run_ticks(5);
    // The voter restarts and elects itself at once, but cannot write its new term. The learner must hear nothing.
    cluster.node(7).restart();
    cluster.node(7).disk_hangs = true;
    cluster.sent.clear();
    cluster.tick();
    assert_eq!(cluster.node(7).driver.status().role, Role::Leader);
    cluster.propose(7, "a");
    let term = cluster.node(7).driver.status().term;
    let is_of_new_term = |m: &proto::raftpb::Message| m.from == Some(7) && m.term == Some(term);
    assert!(
        !cluster.sent.iter().any(is_of_new_term),
        "{:?}",
        cluster.sent
    );

    // The leader's messages to the learner go out once the term is durable.
    cluster.node(7).disk_hangs = false;
    cluster.settle();
    assert!(
        cluster
            .sent
            .iter()
            .any(|m| has_type(m, MessageType::MsgApp) && is_of_new_term(m))
    );
    assert_eq!(cluster.agreed_applied_data(), ["a"]);
}

/// The log thread sends a vote request just before it reports the write as persisted, so the response can overtake that
/// report. Counting the vote would make raft-rs panic, because a new leader's entries must be durable.
#[test]
fn vote_before_persisted_report_is_dropped() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old_leader = cluster.leader();
    let candidate = next_member(old_leader);
    cluster.node(candidate).disk_hangs = true;
    cluster.propose(old_leader, "a");
    cluster.isolated.insert(candidate);

    let reply = |kind, term| proto::raftpb::Message {
        r#type: Some(kind as i32),
        to: Some(candidate),
        from: Some(old_leader),
        term: Some(term),
        ..Default::default()
    };

    let node = cluster.node(candidate);
    let term = node.driver.status().term;
    // The follower has an unfinished write. Let it campaign early, and grant its pre-vote.
    node.driver.report_down(old_leader);
    while node.driver.status().role != Role::PreCandidate {
        node.driver.tick();
        while node.driver.poll().is_some() {}
    }

    let pre_vote = reply(MessageType::MsgPreVoteResp, term + 1);
    node.driver.step(pre_vote).unwrap();
    while let Some(output) = node.driver.poll() {
        node.writes.extend(output.append);
    }
    assert_eq!(node.driver.status().role, Role::Candidate);

    // The vote is ignored while the writes are not reported as persisted, and counts afterwards.
    let vote = reply(MessageType::MsgVoteResp, term + 1);
    node.driver.step(vote.clone()).unwrap();
    assert_eq!(node.driver.status().role, Role::Candidate);

    let last_write_number = node.writes.back().unwrap().number;
    node.driver.report_persisted(last_write_number);
    node.driver.step(vote).unwrap();
    assert_eq!(node.driver.status().role, Role::Leader);
}

/// A single voter must not campaign until its log is durable: it would win at once, and raft-rs would panic.
#[test]
fn single_voter_campaigns_only_with_durable_log() {
    let mut cluster = Cluster::started(&[1, 2]);
    let leader = cluster.leader();
    let follower = other_of_two(leader);
    cluster.propose(leader, "a");
    let remove = change(proto::raftpb::ConfChangeType::ConfChangeRemoveNode, leader);
    cluster.node(follower).disk_hangs = true;
    cluster.propose(leader, "b");
    // The follower applies the leader's removal and becomes the only voter, while its write of "b" is pending.
    let node = cluster.node(follower);
    node.driver.apply_conf_change(&remove).unwrap();
    for _ in 0..ELECTION_TICKS {
        node.driver.tick();
        while let Some(output) = node.driver.poll() {
            node.writes.extend(output.append);
        }
    }
    assert_eq!(node.driver.status().role, Role::Follower);
    // Once the write is durable, it elects itself on the next tick.
    node.disk_hangs = false;
    cluster.isolated.insert(leader);
    cluster.settle();
    cluster.tick();
    assert_eq!(cluster.leader(), follower);
}

#[test]
fn advancing_election_clock_does_not_skip_timeout() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let driver = &mut cluster.node(1).driver;
    driver.advance_election_clock(usize::MAX);
    assert_eq!(driver.status().role, Role::Follower);
    let mut ticks = 0;
    while driver.status().role == Role::Follower {
        driver.tick();
        while driver.poll().is_some() {}
        ticks += 1;
    }
    // With an election timeout of 10 ticks, the clock advanced only to 9, and the randomized timeout is 10 to 19.
    assert!((1..=10).contains(&ticks), "{ticks}");
}
