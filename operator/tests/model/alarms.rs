//! NOSPACE and CORRUPT alarms, and quotas that would raise them.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use planner::names::REPLACE;

use crate::model::{
    faults::{FaultPoints, assert_survives_faults},
    scenario::{
        Action, Expect, PASSES_BEYOND_TIMEOUTS, PASSES_IN_5_MINUTES, PASSES_TO_REACT, SpecEdit,
        create_cluster_with_replicas,
    },
    simulation::{member_names_after, run_scenario},
    world::World,
};

/// A CORRUPT alarm blocks compaction, so the corrupt member is removed before the NOSPACE alarm is handled.
#[test]
fn corrupt_member_is_replaced_despite_full_databases() {
    let corrupt_and_fill: fn(&mut World) = |world| {
        world.corrupt_member("db-1");
        world.fill_quota_with_old_revisions();
    };
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(corrupt_and_fill).then_continue(),
        Action::ReconcileTimes(3).then_wait_for(Expect::Ready),
    ];
    let names = member_names_after(&scenario);
    assert_eq!(names, ["db-0", "db-2", "db-3"]);
    assert_survives_faults(
        "corrupt and full",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

/// The spec sets a quota below the size of the data. One member with that quota would block all writes. So the quota
/// must not reach a member that fails briefly, loses its StatefulSet, or replaces another.
#[test]
fn a_refused_quota_reaches_no_member() {
    let store_700_mib: fn(&mut World) = |world| {
        let (live_mib, history_mib) = (600, 100);
        world.fill_databases(live_mib, history_mib);
    };
    let quota_512_mib: SpecEdit =
        |spec| spec.etcd.quota_backend_bytes = Some(Quantity("512Mi".into()));
    let quota_4_gib: SpecEdit = |spec| spec.etcd.quota_backend_bytes = Some(Quantity("4Gi".into()));
    let stop_member: fn(&mut World) = |world| {
        world.block_pod_start("db-0");
        world.delete_pod("db-0-0");
    };
    let quota_refused = || Expect::Stalled("QuotaTooSmall");

    for (members, disruption) in [
        (1, Action::ChangeWorld(stop_member)),
        (3, Action::ChangeWorld(stop_member)),
        (3, Action::DeleteStatefulSet("db-0")),
        (3, Action::SetAnnotation(REPLACE, "db-0")),
        (3, Action::ChangeWorld(|world| world.fail_node_of("db-0-0"))),
    ] {
        let scenario = vec![
            create_cluster_with_replicas(members),
            Action::ChangeWorld(store_700_mib).then_continue(),
            Action::EditSpec(quota_512_mib).then_wait_for(quota_refused()),
            disruption.clone().then_continue(),
            Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(quota_refused()),
            Action::ChangeWorld(World::unblock_pod_starts).then_continue(),
            Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_wait_for(quota_refused()),
            Action::EditSpec(quota_4_gib).then_wait_for(Expect::Ready),
        ];
        assert_survives_faults(
            &format!("{disruption:?} with a quota too small"),
            &scenario,
            FaultPoints::sampled_after_steps(3),
        );
    }
}

#[test]
fn refilled_database_is_compacted_again() {
    let fill = || Action::ChangeWorld(World::fill_quota_with_old_revisions).then_continue();
    let let_operator_compact = || Action::ReconcileTimes(50).then_continue();
    let scenario = vec![
        create_cluster_with_replicas(3),
        fill(),
        let_operator_compact(),
        fill(),
        let_operator_compact(),
    ];
    run_scenario(&scenario).assert_no_alarms();
}

/// The node of a member with a local volume is drained. The member will return, so it must not be replaced.
#[test]
fn nospace_is_cleared_while_member_is_drained() {
    let mut scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(World::use_local_volumes).then_continue(),
        Action::CordonNodeOf("db-1-0").then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        Action::ChangeWorld(World::fill_quota_with_old_revisions).then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
    ];
    let sim = run_scenario(&scenario);
    sim.assert_no_alarms();
    assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-2"]);
    scenario.push(Action::ChangeWorld(World::uncordon_all).then_wait_for(Expect::Ready));
    assert_survives_faults(
        "full while a member is drained",
        &scenario,
        FaultPoints::sampled_after_steps(4),
    );
}
