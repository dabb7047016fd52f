use super::cluster::*;
use crate::{Boot, Config, Driver, Error, Role};
use proto::raftpb::{ConfState, HardState, MessageType};

#[test]
fn new_cluster_applies_members_and_elects_leader() {
    for members in [&[7][..], &[1, 2, 3]] {
        let mut cluster = Cluster::new(members);
        for node in cluster.nodes.values() {
            assert_eq!(node.applied, members.len() as u64);
            assert_eq!(node.conf_state.voters, members);
            assert_eq!(node.soft.unwrap().leader, 0);
        }
        cluster.ticks(ELECTION_TICKS);
        let leader = cluster.leader();
        for node in cluster.nodes.values() {
            let soft = node.soft.unwrap();
            assert_eq!(soft.leader, leader);
            assert_eq!(soft.role == Role::Leader, soft.leader == node.config.id);
            assert!(soft.term > 1);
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
            cluster.ticks(ELECTION_TICKS);
            leaders.push(cluster.leader());
            let leader = cluster.leader();
            cluster.isolated = [leader].into();
        }
        (leaders, cluster.sent)
    };
    assert_eq!(run(3), run(3));
    assert!((4..20).any(|seed| run(seed).0 != run(3).0));
}

#[test]
fn isolated_leader_is_replaced() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old = cluster.leader();
    cluster.propose(old, "a");
    cluster.isolated.insert(old);
    cluster
        .node(old)
        .driver
        .propose(vec!["lost".into()])
        .unwrap();
    cluster.ticks(ELECTION_TICKS);
    let new = cluster.leader();
    assert_ne!(new, old);
    cluster.propose(new, "b");
    // Without a majority the old one has stepped down by itself.
    assert_ne!(cluster.node(old).driver.status().role, Role::Leader);
    assert_eq!(
        cluster.node(old).driver.propose(vec!["c".into()]),
        Err(Error::NoLeader)
    );
    cluster.isolated.clear();
    cluster.ticks(ELECTION_TICKS);
    assert_eq!(cluster.data(), ["a", "b"]);
}

#[test]
fn returning_member_does_not_disrupt_leader() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    let other = if leader == 1 { 2 } else { 1 };
    cluster.isolated.insert(other);
    cluster.ticks(5 * ELECTION_TICKS);
    cluster.isolated.clear();
    let term = cluster.node(leader).driver.status().term;
    cluster.ticks(ELECTION_TICKS);
    assert_eq!(cluster.leader(), leader);
    assert_eq!(cluster.node(leader).driver.status().term, term);
}

#[test]
fn leadership_transfers_within_a_tick() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old = cluster.leader();
    let new = if old == 3 { 1 } else { 3 };
    cluster.node(old).driver.transfer_leader(new);
    cluster.settle();
    assert_eq!(cluster.leader(), new);
    cluster.propose(old, "by the follower");
    assert_eq!(cluster.data(), ["by the follower"]);
}

#[test]
fn proposals_are_refused_during_leadership_transfer() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old = cluster.leader();
    let new = if old == 3 { 1 } else { 3 };
    cluster.isolated.insert(new);
    cluster.node(old).driver.transfer_leader(new);
    let driver = &mut cluster.node(old).driver;
    assert_eq!(driver.status().transferee, new);
    assert_eq!(driver.propose(vec!["a".into()]), Err(Error::Transferring));
    cluster.ticks(15);
    cluster.propose(old, "given up");
}

/// The next leader may have renewed the lease that ended by this one's clock.
#[test]
fn leader_only_proposal_fails_in_another_term() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old = cluster.leader();
    let new = cluster.leader() % 3 + 1;
    let propose_in_term = |cluster: &mut Cluster, id, term, data: &'static str| {
        let driver = &mut cluster.node(id).driver;
        driver.propose_as_leader(term, vec![data.into()])
    };
    let old_term = cluster.node(old).driver.status().term;
    assert_eq!(propose_in_term(&mut cluster, old, old_term, "a"), Ok(()));
    cluster.settle();
    cluster.node(old).driver.transfer_leader(new);
    let meanwhile = propose_in_term(&mut cluster, old, old_term, "b");
    assert_eq!(meanwhile, Err(Error::Transferring));
    cluster.ticks(2);
    let new_term = cluster.node(new).driver.status().term;
    for (id, term) in [(old, old_term), (old, new_term), (new, old_term)] {
        let refused = propose_in_term(&mut cluster, id, term, "c");
        assert_eq!(refused, Err(Error::NoLeader));
    }
    assert_eq!(propose_in_term(&mut cluster, new, new_term, "d"), Ok(()));
    cluster.settle();
    cluster.tick();
    assert_eq!(cluster.data(), ["a", "d"]);
}

/// A restart finds what was durable, applies on from there, and leads or follows as before.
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
            // Some of what was applied is lost, and comes again.
            let status = cluster.node(id).driver.status();
            assert_eq!(status.term, term);
            assert_eq!(status.applied, cluster.node(id).applied);
        }
        cluster.ticks(ELECTION_TICKS);
        let leader = cluster.leader();
        cluster.propose(leader, "d");
        assert_eq!(cluster.data(), ["a", "b", "c", "d"]);
    }
}

#[test]
fn applied_index_may_exceed_stored_commit() {
    let disk = bootstrapped(&[7]);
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

    let bad = [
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
    for boot in bad {
        let refused = Driver::new(Config::new(7), boot.clone()).err();
        assert!(matches!(refused, Some(Error::Boot(_))), "{boot:?}");
    }

    let invalid = Config {
        heartbeat_ticks: 10,
        ..Config::new(7)
    };
    assert!(Driver::new(invalid, Boot::default()).is_err());
}

/// raft-rs lets a leader send before its write is durable. A single voter has not even its term on disk then, and would
/// use the term twice after a crash.
#[test]
fn single_voter_sends_nothing_before_durable_term() {
    let mut cluster = Cluster::started(&[7]);
    cluster.change(proto::raftpb::ConfChangeType::ConfChangeAddLearnerNode, 9);
    cluster.join(9);
    cluster.ticks(5);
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
    cluster.node(7).disk_hangs = false;

    cluster.settle();
    assert!(
        cluster
            .sent
            .iter()
            .any(|m| has_type(m, MessageType::MsgApp) && is_of_new_term(m))
    );
    assert_eq!(cluster.data(), ["a"]);
}

/// The log's thread sends a vote request and reports the write a moment later, the wrong way round:
/// raft-rs would panic about a leader whose own entries are not durable.
#[test]
fn vote_before_persisted_report_is_dropped() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old = cluster.leader();
    let id = old % 3 + 1;
    cluster.node(id).disk_hangs = true;
    cluster.propose(old, "a");
    cluster.isolated.insert(id);

    let reply = |kind, term| proto::raftpb::Message {
        r#type: Some(kind as i32),
        to: Some(id),
        from: Some(old),
        term: Some(term),
        ..Default::default()
    };

    let node = cluster.node(id);
    let term = node.driver.status().term;
    while node.driver.status().role != Role::PreCandidate {
        node.driver.tick(0);
        while node.driver.poll().is_some() {}
    }

    let pre_vote = reply(MessageType::MsgPreVoteResp, term + 1);
    node.driver.step(pre_vote).unwrap();
    while let Some(output) = node.driver.poll() {
        node.writes.extend(output.append);
    }
    assert_eq!(node.driver.status().role, Role::Candidate);

    let vote = reply(MessageType::MsgVoteResp, term + 1);
    node.driver.step(vote.clone()).unwrap();
    assert_eq!(node.driver.status().role, Role::Candidate);

    let last = node.writes.back().unwrap().number;
    node.driver.persisted(last);
    node.driver.step(vote).unwrap();
    assert_eq!(node.driver.status().role, Role::Leader);
}

/// A single voter wins at once by its own vote; raft-rs would panic as above.
#[test]
fn single_voter_campaigns_only_with_durable_log() {
    let mut cluster = Cluster::started(&[1, 2]);
    let leader = cluster.leader();
    let other = 3 - leader;
    cluster.propose(leader, "a");
    let remove = change(proto::raftpb::ConfChangeType::ConfChangeRemoveNode, leader);
    cluster.node(other).disk_hangs = true;
    cluster.propose(leader, "b");
    // As if the removal had been applied just now, with "b" on its way to the disk.
    let node = cluster.node(other);
    node.driver.apply_conf_change(&remove).unwrap();
    for _ in 0..ELECTION_TICKS {
        node.driver.tick(1);
        while let Some(output) = node.driver.poll() {
            node.writes.extend(output.append);
        }
    }
    assert_eq!(node.driver.status().role, Role::Follower);
    node.disk_hangs = false;
    cluster.isolated.insert(leader);
    cluster.settle();
    cluster.tick();
    assert_eq!(cluster.leader(), other);
}

#[test]
fn advancing_election_clock_does_not_skip_timeout() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let driver = &mut cluster.node(1).driver;
    driver.advance_election_clock(usize::MAX);
    assert_eq!(driver.status().role, Role::Follower);
    let mut ticks = 0;
    while driver.status().role == Role::Follower {
        driver.tick(0);
        while driver.poll().is_some() {}
        ticks += 1;
    }
    assert!((1..=10).contains(&ticks), "{ticks}");
}
