//! Leadership moves off a cordoned node, to the member that can take it soonest.

use crds::cluster::LogLevel;

use crate::model::{
    faults::{Faults, play_with_faults},
    scenario::{Action, Expect, SpecEdit, create_cluster},
    simulation::{Simulation, play_to_end},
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
        world.with_short_log.insert("db-1".to_owned());
        world.failing_transferees.insert("db-1".to_owned());
    };
    let scenario = vec![
        create_cluster(3),
        (Action::Mutate(db_1_lags), Expect::Anything),
        (Action::CordonNodeOf("db-0-0"), Expect::Anything),
        (Action::Reconcile(20), Expect::Ready),
    ];
    let sim = play_to_end(&scenario);
    assert_eq!(sim.world.lock().leader_name(), "db-2");
    assert_eq!(transfer_attempts(&sim), 1);
    play_with_faults("one is behind", &scenario, Faults::from_step(2));
}

/// Writes are blocked during each attempt.
#[test]
fn failed_leadership_transfers_back_off() {
    let fail_all_transfers: fn(&mut World) = |world| {
        let names = ["db-1", "db-2"].map(str::to_owned);
        world.failing_transferees.extend(names);
    };
    let scenario = vec![
        create_cluster(3),
        (Action::Mutate(fail_all_transfers), Expect::Anything),
        (Action::CordonNodeOf("db-0-0"), Expect::Anything),
        (Action::ScaleTo(5), Expect::Ready),
        (Action::Reconcile(120), Expect::Ready),
    ];
    // The scenario takes more than ten minutes.
    let attempts = transfer_attempts(&play_to_end(&scenario));
    assert!((2..=8).contains(&attempts), "{attempts}");
}

/// The leader is restarted last, and both followers seem equally suitable.
#[test]
fn restarting_leader_tries_each_transferee() {
    let log_debug: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Debug;
    let fail_transfers_to_db_1: fn(&mut World) =
        |world| _ = world.failing_transferees.insert("db-1".to_owned());
    let scenario = vec![
        create_cluster(3),
        (Action::Mutate(fail_transfers_to_db_1), Expect::Anything),
        (Action::EditSpec(log_debug), Expect::Ready),
    ];
    let sim = play_to_end(&scenario);
    assert_eq!(sim.world.lock().leader_name(), "db-2");
    assert_eq!(transfer_attempts(&sim), 2);
    play_with_faults(
        "a leadership transfer fails",
        &scenario,
        Faults::sparse_from_step(2),
    );

    let fail_transfers_to_db_2: fn(&mut World) =
        |world| _ = world.failing_transferees.insert("db-2".to_owned());
    let scenario = vec![
        create_cluster(3),
        (Action::Mutate(fail_transfers_to_db_1), Expect::Anything),
        (Action::Mutate(fail_transfers_to_db_2), Expect::Anything),
        (Action::EditSpec(log_debug), Expect::Anything),
        (Action::Reconcile(120), Expect::Anything),
    ];
    // The scenario takes ten minutes.
    let attempts = transfer_attempts(&play_to_end(&scenario));
    assert!((2..=8).contains(&attempts), "{attempts}");
}
