//! Leadership moves off a cordoned node, to the member with the longest log. In a new cluster, db-0 leads.

use crds::cluster::LogLevel;

use crate::model::{
    faults::{FaultPoints, assert_survives_faults},
    scenario::{
        Action, Expect, PASSES_IN_10_MINUTES, PASSES_TO_REACT, SpecEdit,
        create_cluster_with_replicas,
    },
    simulation::{Simulation, run_scenario},
    world::World,
};

/// The number of attempts to transfer leadership.
fn transfer_attempts(sim: &Simulation) -> usize {
    let world = sim.world.lock();
    world
        .log
        .iter()
        .filter(|line| line.contains("transfer leadership"))
        .count()
}

#[test]
fn leadership_moves_to_longest_log() {
    let db_1_lags: fn(&mut World) = |world| {
        world.short_log_members.insert("db-1".to_owned());
        world.failing_transferees.insert("db-1".to_owned());
    };
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(db_1_lags).then_continue(),
        Action::CordonNodeOf("db-0-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Ready),
    ];
    let sim = run_scenario(&scenario);
    assert_eq!(sim.world.lock().leader_name(), "db-2");
    assert_eq!(transfer_attempts(&sim), 1);
    assert_survives_faults(
        "one is behind",
        &scenario,
        FaultPoints::every_write_after_steps(2),
    );
}

/// etcd blocks writes during each attempt to transfer leadership, so the operator must not retry in every pass.
#[test]
fn failed_leadership_transfers_back_off() {
    let fail_all_transfers: fn(&mut World) = |world| {
        let names = ["db-1", "db-2"].map(str::to_owned);
        world.failing_transferees.extend(names);
    };
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(fail_all_transfers).then_continue(),
        Action::CordonNodeOf("db-0-0").then_continue(),
        // The failing transfers must not block other work.
        Action::ScaleTo(5).then_wait_for(Expect::Ready),
        Action::ReconcileTimes(PASSES_IN_10_MINUTES).then_wait_for(Expect::Ready),
    ];
    // The scenario takes more than ten minutes, in which the backoff allows only a few attempts.
    let attempts = transfer_attempts(&run_scenario(&scenario));
    assert!((2..=8).contains(&attempts), "{attempts}");
}

/// A rolling update restarts the leader last. Both followers seem equally suitable to take over, but the transfer to
/// db-1 times out.
#[test]
fn restarting_leader_tries_each_transferee() {
    let start_rolling_update: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Debug;
    let fail_transfers_to_db_1: fn(&mut World) =
        |world| _ = world.failing_transferees.insert("db-1".to_owned());
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(fail_transfers_to_db_1).then_continue(),
        Action::EditSpec(start_rolling_update).then_wait_for(Expect::Ready),
    ];
    let sim = run_scenario(&scenario);
    assert_eq!(sim.world.lock().leader_name(), "db-2");
    assert_eq!(transfer_attempts(&sim), 2);
    assert_survives_faults(
        "a leadership transfer fails",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );

    // If the transfers to both followers fail, the operator backs off.
    let fail_transfers_to_db_2: fn(&mut World) =
        |world| _ = world.failing_transferees.insert("db-2".to_owned());
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(fail_transfers_to_db_1).then_continue(),
        Action::ChangeWorld(fail_transfers_to_db_2).then_continue(),
        Action::EditSpec(start_rolling_update).then_continue(),
        Action::ReconcileTimes(PASSES_IN_10_MINUTES).then_continue(),
    ];
    // The scenario takes ten minutes, in which the backoff allows only a few attempts.
    let attempts = transfer_attempts(&run_scenario(&scenario));
    assert!((2..=8).contains(&attempts), "{attempts}");
}
