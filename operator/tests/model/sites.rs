//! Two sites: each change of this one's role, also with a fault of the operator, a lost status or a member that is away.

use crds::{
    EtcdClusterSpec,
    cluster::RepairMode,
    replication::{DesiredRole, SiteRole},
    status::condition,
};
use planner::names::REJOIN;
use serde_json::{Value, from_value, json};

use crate::model::{
    CLUSTER_NAME,
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    neighbours::{DELETE_ALL_PVCS, IMPORT_ONLY_CLUSTER},
    scenario::{
        Action, Expect, PASSES_BEYOND_TIMEOUTS, PASSES_TO_REACT, PASSES_TO_STAY_STABLE, Scenario,
        ScenarioStep, annotate_to_adopt_pvcs, spec_with_replicas,
    },
    simulation::{run_scenario, try_run_scenario},
    world::{
        World,
        sites::{OTHER_SITE, OWN_SITE, token},
    },
};

const FOLLOWS: Expect = Expect::Predicate(|world| {
    has_role(world, SiteRole::Standby) && world.condition(condition::READY).status == "True"
});
const DEMOTE: ScenarioStep = Action::EditSpec(|spec| set_role(spec, DesiredRole::Standby))
    .then_wait_for(Expect::Predicate(|world| has_role(world, SiteRole::Fenced)));
const PROMOTE_OTHER_SITE: Action = Action::ChangeWorld(World::promote_other_site);
const SUPERSEDE: ScenarioStep = PROMOTE_OTHER_SITE.then_wait_for(Expect::Stalled("Superseded"));

fn has_role(world: &World, role: SiteRole) -> bool {
    let status = world
        .cluster(CLUSTER_NAME)
        .and_then(|cluster| cluster.status?.replication);
    status.is_some_and(|status| status.role == role)
}

fn set_role(spec: &mut EtcdClusterSpec, role: DesiredRole) {
    spec.replication.as_mut().unwrap().role = role;
}

fn create(role: DesiredRole) -> Action {
    let mut spec = spec_with_replicas(3);
    let source = json!({ "endpoints": ["http://west:2379"] });
    spec.replication = from_value(
        json!({ "site": OWN_SITE, "role": role, "successor": OTHER_SITE, "source": source }),
    )
    .unwrap();
    Action::CreateCluster(spec)
}

fn promote(world: &mut World, promotion: fn(&str) -> Value) {
    let promotion = promotion(&world.sites.remote.as_ref().unwrap().cluster_id);
    world.edit_cluster(|cluster| {
        cluster["spec"]["replication"]["role"] = json!("Primary");
        cluster["spec"]["replication"]["promotion"] = promotion;
    });
}

fn promote_with_token(world: &mut World) {
    promote(world, |id| json!({ "token": token(id, OWN_SITE) }));
}

fn abandon_other_site(world: &mut World) {
    world.sites.is_remote_lost = true;
    promote(world, |id| json!({ "abandonCluster": id }));
}

fn rejoin(world: &mut World) {
    world.edit_cluster(|cluster| {
        cluster["spec"]["replication"]["role"] = json!("Standby");
        cluster["metadata"]["annotations"][REJOIN] = cluster["status"]["clusterID"].clone();
    });
}

fn rejoin_slowly(world: &mut World) {
    world.sites.is_remote_slow = true;
    rejoin(world);
}

/// Scenarios whose last step changes the role.
fn changes() -> Vec<(&'static str, Scenario)> {
    let primary = || create(DesiredRole::Primary).then_wait_for(Expect::Ready);
    let follow = || PROMOTE_OTHER_SITE.then_wait_for(FOLLOWS);
    let serve = |change| Action::ChangeWorld(change).then_wait_for(Expect::Ready);
    let settle = || Action::ReconcileTimes(PASSES_TO_REACT).then_continue();
    let rejoin = || Action::ChangeWorld(rejoin).then_wait_for(FOLLOWS);
    vec![
        ("switch over", vec![primary(), DEMOTE, follow()]),
        (
            "switch back",
            vec![primary(), DEMOTE, follow(), serve(promote_with_token)],
        ),
        (
            "force",
            vec![
                create(DesiredRole::Standby).then_continue(),
                follow(),
                serve(abandon_other_site),
            ],
        ),
        ("rejoin", vec![primary(), SUPERSEDE, settle(), rejoin()]),
        (
            "return",
            vec![primary(), SUPERSEDE, settle(), serve(abandon_other_site)],
        ),
        (
            "return during a rejoin",
            vec![
                primary(),
                SUPERSEDE,
                settle(),
                Action::ChangeWorld(rejoin_slowly)
                    .then_wait_for(Expect::Predicate(|world| world.sites.is_rejoining())),
                settle(),
                serve(abandon_other_site),
            ],
        ),
    ]
}

/// Plays each change with the steps that `disturb` makes of its last action. It must end as it does without them.
fn assert_changes_end(disturb: impl Fn(Action) -> Vec<Action>) {
    let failures: Vec<String> = changes()
        .into_iter()
        .filter_map(|(name, mut scenario)| {
            let (change, expected) = scenario.pop().unwrap();
            scenario.extend(disturb(change).into_iter().map(Action::then_continue));
            scenario.push(Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(expected));
            try_run_scenario(&scenario)
                .err()
                .map(|report| format!("== {name}: {report}"))
        })
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn each_change_of_the_role_survives_faults() {
    for (name, scenario) in changes() {
        assert_survives_faults(
            name,
            &scenario,
            FaultPoints::every_write_after_steps(scenario.len() - 1),
        );
    }
}

#[test]
fn status_may_be_lost_during_a_change_of_the_role() {
    for delay in sample_delays(1..PASSES_TO_REACT) {
        assert_changes_end(|change| {
            vec![change, Action::ReconcileTimes(delay), Action::WipeStatus]
        });
    }
}

#[test]
fn member_that_has_missed_a_change_of_the_role_catches_up() {
    assert_changes_end(|change| {
        vec![
            Action::ChangeWorld(|world| world.block_pod_start("db-1")),
            Action::DeletePod("db-1-0"),
            change,
            Action::ReconcileTimes(PASSES_TO_STAY_STABLE),
            Action::ChangeWorld(|world| world.unstartable_members.clear()),
        ]
    });
}

#[test]
fn member_that_never_knew_the_successor_joins_the_site_that_has_returned() {
    let sim = run_scenario(&vec![
        create(DesiredRole::Primary).then_wait_for(Expect::Ready),
        Action::ChangeWorld(|world| world.block_pod_start("db-1")).then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        SUPERSEDE,
        Action::ChangeWorld(abandon_other_site).then_wait_for(Expect::Predicate(|world| {
            has_role(world, SiteRole::Primary)
        })),
        Action::ChangeWorld(|world| world.unstartable_members.clear()).then_wait_for(Expect::Ready),
    ]);
    assert_eq!(sim.status().next_member, 3);
}

#[test]
fn only_the_own_fence_is_lifted() {
    run_scenario(&vec![
        create(DesiredRole::Primary).then_wait_for(Expect::Ready),
        DEMOTE,
        Action::EditSpec(|spec| set_role(spec, DesiredRole::Primary)).then_wait_for(Expect::Ready),
        Action::ChangeWorld(World::fence_from_other_site).then_continue(),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(Expect::Stalled("Fenced")),
    ]);
}

/// Plays these steps on a standby of three, and returns the number of members that it has ever had.
fn members_of_standby_after(steps: Scenario) -> i64 {
    let start = vec![
        create(DesiredRole::Standby).then_continue(),
        PROMOTE_OTHER_SITE.then_wait_for(FOLLOWS),
    ];
    run_scenario(&[start, steps].concat()).status().next_member
}

fn at_length(expected: Expect) -> ScenarioStep {
    Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_wait_for(expected)
}

#[test]
fn mistyped_flag_halts_the_update_of_a_standby() {
    let steps = vec![
        Action::EditSpec(|spec| {
            spec.etcd.extra_args =
                from_value(json!([{ "name": "frobnicate", "value": "x" }])).unwrap()
        })
        .then_continue(),
        at_length(Expect::Stalled("InvalidExtraArgs")),
        Action::ChangeWorld(|world| {
            assert_eq!(
                world.condition(condition::ALL_MEMBERS_READY).message,
                "2 of 3 members follow the primary"
            )
        })
        .then_continue(),
        Action::EditSpec(|spec| spec.etcd.extra_args.clear()).then_wait_for(FOLLOWS),
    ];
    assert_eq!(members_of_standby_after(steps), 3);
}

#[test]
fn update_of_a_standby_has_a_pause_and_a_canary() {
    let steps = vec![
        Action::EditSpec(|spec| (spec.update.paused, spec.etcd.max_txn_ops) = (true, Some(200)))
            .then_wait_for(Expect::MembersUpdatedReason("UpdatePaused")),
        Action::EditSpec(|spec| {
            (spec.update.paused, spec.update.canary.pause_after_canary) = (false, true)
        })
        .then_wait_for(Expect::MembersUpdatedReason("CanaryPaused")),
        Action::EditSpec(|spec| spec.update.canary.pause_after_canary = false)
            .then_wait_for(Expect::MembersUpdatedReason("AllMembersUpdated")),
    ];
    assert_eq!(members_of_standby_after(steps), 3);
}

#[test]
fn repairs_of_a_standby_follow_the_spec() {
    let steps = vec![
        Action::EditSpec(|spec| {
            (spec.repair.mode, spec.repair.max_per_hour) = (RepairMode::Manual, 1)
        })
        .then_continue(),
        Action::ChangeWorld(|world| world.fail_node_of("db-1-0")).then_continue(),
        at_length(Expect::Stalled("MemberAway")),
        Action::EditSpec(|spec| spec.repair.mode = RepairMode::Auto).then_wait_for(FOLLOWS),
        Action::DeletePvc("db-2").then_continue(),
        Action::DeletePod("db-2-0").then_continue(),
        at_length(Expect::Predicate(|world| world.store.pvc("db-4").is_none())),
        Action::EditSpec(|spec| spec.repair.max_per_hour = 2).then_wait_for(FOLLOWS),
    ];
    assert_eq!(members_of_standby_after(steps), 5);
}

#[test]
fn standby_holds_deleted_volumes_until_it_has_another_copy() {
    let steps = vec![
        Action::ChangeWorld(|world| world.block_pod_start("db-3")).then_continue(),
        DELETE_ALL_PVCS.then_continue(),
        Action::SetAnnotation(planner::names::FENCE, "db-0").then_continue(),
        at_length(Expect::Stalled("VolumesTerminating")),
        Action::RemoveAnnotation(planner::names::FENCE).then_continue(),
        Action::ChangeWorld(|world| {
            assert_eq!(world.store.list_objects("persistentvolumeclaims").len(), 4);
            world.unblock_pod_starts();
        })
        .then_continue(),
        Action::EditSpec(|spec| spec.repair.max_per_hour = 3).then_wait_for(FOLLOWS),
    ];
    assert_eq!(members_of_standby_after(steps), 6);
}

#[test]
fn old_demotion_does_not_fence_a_site_that_was_promoted_by_force() {
    let (apply_old_manifest, is_fenced) = DEMOTE;
    let confirm = Action::ChangeWorld(|world| {
        assert!(has_role(world, SiteRole::Primary));
        world.edit_cluster(|cluster| {
            assert_eq!(cluster["status"]["replication"]["awaitsConfirmation"], true);
            cluster["metadata"]["annotations"][planner::names::DEMOTE] =
                cluster["status"]["clusterID"].clone()
        });
    });
    run_scenario(&vec![
        create(DesiredRole::Primary).then_wait_for(Expect::Ready),
        DEMOTE,
        PROMOTE_OTHER_SITE.then_wait_for(FOLLOWS),
        Action::ChangeWorld(abandon_other_site).then_wait_for(Expect::Ready),
        apply_old_manifest.then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Stalled("DemotionRefused")),
        confirm.then_wait_for(is_fenced),
    ]);
}

#[test]
fn copy_of_a_standby_waits_for_its_volumes() {
    members_of_standby_after(vec![
        Action::ReconcileTimes(PASSES_TO_REACT).then_continue(),
        IMPORT_ONLY_CLUSTER.then_wait_for(Expect::Stalled("VolumesMissing")),
    ]);
}

#[test]
fn manifest_that_promotes_a_standby_can_adopt_its_volumes() {
    let recreate = Action::ChangeWorld(|world| {
        create(DesiredRole::Primary).apply_to(world);
        abandon_other_site(world);
    });
    let steps = vec![
        Action::DeleteCluster.then_wait_for(Expect::NoCluster),
        recreate.then_wait_for(Expect::Stalled("AdoptionRequired")),
        Action::ChangeWorld(annotate_to_adopt_pvcs).then_wait_for(Expect::Ready),
    ];
    assert_eq!(members_of_standby_after(steps), 3);
}
