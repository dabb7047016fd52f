use proto::raftpb::MessageType;

use super::cluster::*;
use crate::Role;

/// The default election timeout.
const TIMEOUT_TICKS: usize = 10;

fn role(cluster: &mut Cluster, id: u64) -> Role {
    cluster.node(id).driver.status().role
}

/// A cluster that `1` leads.
fn led_by_first(members: &[u64]) -> Cluster {
    let mut cluster = Cluster::started(members);
    let leader = cluster.leader();
    cluster.node(leader).driver.transfer_leader(1);
    cluster.run_ticks(1);
    assert_eq!(cluster.leader(), 1);
    cluster
}

#[test]
fn follower_with_hung_disk_confirms_no_leader() {
    let mut cluster = led_by_first(&[1, 2, 3]);
    cluster.node(2).disk_hangs = true;
    cluster.propose(1, "a");
    cluster.run_ticks(3 * TIMEOUT_TICKS);

    // Nothing waits for a commit, so only the silence can tell.
    cluster.isolated.insert(3);
    cluster.node(1).driver.read_index(7).unwrap();
    cluster.run_ticks(2 * TIMEOUT_TICKS);
    assert!(cluster.node(1).reads.is_empty());
    assert_ne!(role(&mut cluster, 1), Role::Leader);
}

#[test]
fn healthy_majority_replaces_a_leader_that_a_hung_member_supports() {
    let mut cluster = led_by_first(&[1, 2, 3, 4, 5]);
    cluster.node(2).disk_hangs = true;
    cluster.drops_message = |message| {
        let ends = [message.from(), message.to()];
        ends.iter().any(|id| [1, 2].contains(id)) && ends.iter().any(|id| [3, 4].contains(id))
    };
    cluster.propose(1, "a");
    cluster.run_ticks(7 * TIMEOUT_TICKS);
    cluster.propose(3, "b");
    assert_eq!(cluster.node(4).applied_data.last().unwrap(), "b");
}

#[test]
fn leader_stays_while_its_entries_are_on_their_way() {
    let mut cluster = led_by_first(&[1, 2, 3]);
    cluster.drops_message = |message| has_type(message, MessageType::MsgApp);
    cluster.propose(1, "a");
    assert!(!cluster.node(1).driver.is_progress_in_doubt());
    cluster.run_ticks(TIMEOUT_TICKS);
    assert!(cluster.node(1).driver.is_progress_in_doubt());
    cluster.run_ticks(9 * TIMEOUT_TICKS);
    assert_eq!(role(&mut cluster, 1), Role::Leader);
    assert!(!cluster.node(1).driver.is_progress_in_doubt());
    assert!(cluster.node(1).driver.is_commit_hung());
}

#[test]
fn leader_whose_disk_holds_up_commits_confirms_no_read_of_an_etcd() {
    let mut cluster = led_by_first(&[1, 2, 3]);
    cluster.node(1).driver.stalls.etcd_peers = vec![2];
    cluster.node(1).disk_hangs = true;
    for (ctx, is_confirmed) in [(7, true), (8, false)] {
        cluster.propose(1, "a");
        cluster.run_ticks(3 * TIMEOUT_TICKS);
        cluster.node(2).reads.clear();
        cluster.node(2).driver.read_index(ctx).unwrap();
        cluster.run_ticks(2);
        assert_eq!(!cluster.node(2).reads.is_empty(), is_confirmed);
        cluster.isolated.insert(3);
    }
}
