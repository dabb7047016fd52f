//! Leadership moves off a cordoned node, to the member that can take it soonest.

use crds::{EtcdClusterSpec, cluster::LogLevel};

use crate::model::{
    Do, End, Run, created, from, play_to_end, play_with_faults, replicas, some, world::World,
};

/// The number of attempts to transfer leadership.
fn tries(run: &Run) -> usize {
    let world = run.world.lock();
    let log = world.log.iter();
    log.filter(|line| line.contains("transfer leadership"))
        .count()
}

#[test]
fn leadership_goes_to_the_member_with_the_longest_log() {
    let behind: fn(&mut World) = |world| {
        world.behind.insert("db-1".to_owned());
        world.unfit.insert("db-1".to_owned());
    };
    let scenario = vec![
        created(3),
        (Do::Hand(behind), End::Any),
        (Do::Cordon("db-0-0"), End::Any),
        (Do::Passes(20), End::Ready),
    ];
    let run = play_to_end(&scenario);
    assert_eq!(run.world.lock().leader_name(), "db-2");
    assert_eq!(tries(&run), 1);
    play_with_faults("one is behind", &scenario, from(2));
}

/// Writes are blocked during each attempt.
#[test]
fn failed_leadership_transfers_back_off() {
    let unfit: fn(&mut World) = |world| {
        let names = ["db-1", "db-2"].map(str::to_owned);
        world.unfit.extend(names);
    };
    let scenario = vec![
        created(3),
        (Do::Hand(unfit), End::Any),
        (Do::Cordon("db-0-0"), End::Any),
        (Do::Spec(replicas(5)), End::Ready),
        (Do::Passes(120), End::Ready),
    ];
    // The scenario takes more than ten minutes.
    let tries = tries(&play_to_end(&scenario));
    assert!((2..=8).contains(&tries), "{tries}");
}

/// The leader is restarted last, and both followers seem equally suitable.
#[test]
fn a_restarting_leader_tries_each_transferee_in_turn() {
    let debug: fn(&mut EtcdClusterSpec) = |spec| spec.etcd.log_level = LogLevel::Debug;
    let unfit: fn(&mut World) = |world| _ = world.unfit.insert("db-1".to_owned());
    let scenario = vec![
        created(3),
        (Do::Hand(unfit), End::Any),
        (Do::Spec(debug), End::Ready),
    ];
    let run = play_to_end(&scenario);
    assert_eq!(run.world.lock().leader_name(), "db-2");
    assert_eq!(tries(&run), 2);
    play_with_faults("a leadership transfer fails", &scenario, some(2));
    let both_unfit: fn(&mut World) = |world| _ = world.unfit.insert("db-2".to_owned());
    let scenario = vec![
        created(3),
        (Do::Hand(unfit), End::Any),
        (Do::Hand(both_unfit), End::Any),
        (Do::Spec(debug), End::Any),
        (Do::Passes(120), End::Any),
    ];
    // The scenario takes ten minutes.
    let tries = tries(&play_to_end(&scenario));
    assert!((2..=8).contains(&tries), "{tries}");
}
