//! NOSPACE and CORRUPT alarms, and quotas that would raise them.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use planner::names::REPLACE;

use crate::model::{
    faults::{Faults, play_with_faults},
    scenario::{Action, Expect, SpecEdit, create_cluster},
    simulation::{final_members, play_to_end},
    world::World,
};

/// A CORRUPT alarm blocks compaction, so the corrupt member is removed first.
#[test]
fn corrupt_member_is_replaced_despite_full_databases() {
    let corrupt_and_fill: fn(&mut World) = |world| {
        world.corrupt("db-1", "db-1");
        world.fill_quota_with_history();
    };
    let scenario = vec![
        create_cluster(3),
        (Action::Mutate(corrupt_and_fill), Expect::Anything),
        (Action::Reconcile(3), Expect::Ready),
    ];
    let names = final_members(&scenario);
    assert_eq!(names, ["db-0", "db-2", "db-3"]);
    play_with_faults("corrupt and full", &scenario, Faults::sparse_from_step(1));
}

/// One member with the small quota would block all writes. So it must not reach a member that fails briefly, loses its
/// StatefulSet, or replaces another.
#[test]
fn a_refused_quota_reaches_no_member() {
    let store_700_mib: fn(&mut World) = |world| world.fill_databases(600, 100);
    let quota_512_mib: SpecEdit =
        |spec| spec.etcd.quota_backend_bytes = Some(Quantity("512Mi".into()));
    let quota_4_gib: SpecEdit = |spec| spec.etcd.quota_backend_bytes = Some(Quantity("4Gi".into()));
    let stop_member: fn(&mut World) = |world| {
        world.block_pod_start("db-0");
        world.delete_pod("db-0-0");
    };
    let refused = || Expect::Stalled("QuotaTooSmall");

    for (members, disruption) in [
        (1, Action::Mutate(stop_member)),
        (3, Action::Mutate(stop_member)),
        (3, Action::DeleteStatefulSet("db-0")),
        (3, Action::Annotate(REPLACE, Some("db-0"))),
        (3, Action::Mutate(|world| world.fail_node_of("db-0-0"))),
    ] {
        let scenario = vec![
            create_cluster(members),
            (Action::Mutate(store_700_mib), Expect::Anything),
            (Action::EditSpec(quota_512_mib), refused()),
            (disruption.clone(), Expect::Anything),
            (Action::Reconcile(20), refused()),
            (Action::Mutate(World::unblock_pod_starts), Expect::Anything),
            (Action::Reconcile(200), refused()),
            (Action::EditSpec(quota_4_gib), Expect::Ready),
        ];
        play_with_faults(
            &format!("{disruption:?} with a quota too small"),
            &scenario,
            Faults::sparse_from_step(3),
        );
    }
}

#[test]
fn refilled_database_is_compacted_again() {
    let fill = || {
        (
            Action::Mutate(World::fill_quota_with_history),
            Expect::Anything,
        )
    };
    let wait = |passes| (Action::Reconcile(passes), Expect::Anything);
    let scenario = vec![create_cluster(3), fill(), wait(50), fill(), wait(50)];
    let sim = play_to_end(&scenario);
    let alarms = sim.world.lock().alarm_count();
    assert_eq!(
        alarms,
        0,
        "{}",
        sim.failure_report("the alarm was not disarmed")
    );
}

/// For example, a node with a local volume is drained. The member cannot be replaced, and will return.
#[test]
fn nospace_is_cleared_while_member_is_drained() {
    let mut scenario = vec![
        create_cluster(3),
        (Action::Mutate(World::use_local_volumes), Expect::Anything),
        (Action::CordonNodeOf("db-1-0"), Expect::Anything),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (
            Action::Mutate(World::fill_quota_with_history),
            Expect::Anything,
        ),
        (Action::Reconcile(60), Expect::Anything),
    ];
    let sim = play_to_end(&scenario);
    let alarms = sim.world.lock().alarm_count();
    assert_eq!(
        alarms,
        0,
        "{}",
        sim.failure_report("the alarm was not disarmed")
    );
    assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-2"]);
    scenario.push((Action::Mutate(World::uncordon_all), Expect::Ready));
    play_with_faults(
        "full while a member is drained",
        &scenario,
        Faults::sparse_from_step(4),
    );
}
