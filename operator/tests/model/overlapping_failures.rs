//! Events that happen during another operation, or after another failure.

use planner::{names::REPLACE, plan::plan};

use crate::model::{
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, SpecEdit, create_cluster},
    simulation::{Simulation, final_members, play_to_end, runtime, try_play},
    world::World,
};

const GROW_STORAGE: SpecEdit = |spec| spec.storage.size.0 = "16Gi".into();

/// A healthy member is removed only when all others are healthy, and a member on a dead node never will be.
#[test]
fn node_failure_during_replacement_converges() {
    let scenario = |change: Action, passes| {
        vec![
            create_cluster(3),
            (change, Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (
                Action::Mutate(|world| world.fail_node_of("db-2-0")),
                Expect::Anything,
            ),
            (Action::Reconcile(10), Expect::Ready),
        ]
    };
    for passes in sample_of((1..150).step_by(7)) {
        for change in [
            Action::EditSpec(GROW_STORAGE),
            Action::Annotate(REPLACE, Some("db-0")),
        ] {
            let scenario = scenario(change, passes);
            try_play(&scenario, plan)
                .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
        }
    }

    let replacement = |passes| scenario(Action::Annotate(REPLACE, Some("db-0")), passes);
    assert_eq!(final_members(&replacement(5)), ["db-1", "db-3", "db-4"]);
    play_with_faults(
        "a node dies during a replacement",
        &replacement(5),
        Faults::sparse_from_step(3),
    );
}

/// For example, a user changes the storage because a volume was lost. The model checks that no serving member is
/// removed before it has a successor.
#[test]
fn storage_change_waits_for_lost_member_successor() {
    for passes in sample_of((1..100).step_by(9)) {
        let scenario = vec![
            create_cluster(3),
            (Action::EditSpec(GROW_STORAGE), Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::WipeDisk("db-2"), Expect::Anything),
            (Action::DeletePod("db-2-0"), Expect::Ready),
        ];
        try_play(&scenario, plan)
            .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
    }

    let scenario = vec![
        create_cluster(3),
        (Action::WipeDisk("db-1"), Expect::Anything),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (Action::EditSpec(GROW_STORAGE), Expect::Ready),
    ];
    play_with_faults(
        "disk lost during a storage change",
        &scenario,
        Faults::sparse_from_step(1),
    );
}

/// Fails the node of a new member, if its pod exists yet.
fn fail_node_if_scheduled(world: &mut World, pod: &str) {
    if world.store.pod(pod).is_some() {
        world.fail_node_of(pod);
    }
}

#[test]
fn new_member_on_dead_node_is_abandoned() {
    let fail_new_member: fn(&mut World) = |world| fail_node_if_scheduled(world, "db-1-0");
    let fail_successor: fn(&mut World) = |world| fail_node_if_scheduled(world, "db-3-0");
    for passes in sample_of((1..40).step_by(3)) {
        let scale_out = vec![
            create_cluster(1),
            (Action::ScaleTo(3), Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::Mutate(fail_new_member), Expect::Anything),
            (Action::Reconcile(10), Expect::Ready),
        ];
        let replacement = vec![
            create_cluster(3),
            (Action::Annotate(REPLACE, Some("db-0")), Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::Mutate(fail_successor), Expect::Anything),
            (Action::Reconcile(10), Expect::Ready),
        ];
        for scenario in [scale_out, replacement] {
            try_play(&scenario, plan)
                .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
        }
    }
}

#[test]
fn new_member_without_usable_volume_is_abandoned() {
    let detach: fn(&mut World) = |world| _ = world.unattachable.insert("db-1".to_owned());
    let delete_node: fn(&mut World) = |world| {
        world.delete_node_of("db-1-0");
    };
    let detached = vec![
        create_cluster(1),
        (Action::Mutate(detach), Expect::Anything),
        (Action::ScaleTo(3), Expect::Anything),
        (Action::Reconcile(10), Expect::Ready),
    ];
    assert_eq!(final_members(&detached), ["db-0", "db-2", "db-3"]);

    let lost = vec![
        create_cluster(1),
        (Action::Mutate(World::use_local_volumes), Expect::Anything),
        (Action::ScaleTo(3), Expect::Anything),
        (Action::Reconcile(8), Expect::Anything),
        (Action::Mutate(delete_node), Expect::Anything),
        (Action::Reconcile(10), Expect::Ready),
    ];
    assert_eq!(final_members(&lost), ["db-0", "db-2", "db-3"]);
}

/// Two of three members are left, with different keys. Requests fail, and only a user can decide which is correct.
#[test]
fn named_corrupt_member_is_replaced_despite_outage() {
    let members = ["db-0", "db-1", "db-2"];
    for failed in members {
        for corrupted in members.into_iter().filter(|corrupted| *corrupted != failed) {
            for accused in members.into_iter().filter(|accused| *accused != failed) {
                let case = async {
                    let mut sim = Simulation::new(plan);
                    sim.play(&vec![create_cluster(3)]).await;
                    {
                        let mut world = sim.world.lock();
                        world.fail_node_of(&format!("{failed}-0"));
                        world.corrupt(corrupted, accused);
                    }

                    let stalled = Expect::Stalled("CorruptUndecided");
                    let scenario = vec![
                        (Action::Reconcile(5), stalled),
                        (Action::Annotate(REPLACE, Some(corrupted)), Expect::Ready),
                    ];
                    sim.play(&scenario).await;
                    let remaining = sim.world.lock().member_names();
                    assert_eq!(remaining.len(), 3);
                    assert!(
                        remaining
                            .iter()
                            .all(|name| name != failed && name != corrupted)
                    );
                };
                runtime().block_on(case);
            }
        }
    }

    let disrupt: fn(&mut World) = |world| {
        world.fail_node_of("db-2-0");
        world.corrupt("db-0", "db-1");
    };
    let scenario = vec![
        create_cluster(3),
        (Action::Mutate(disrupt), Expect::Stalled("CorruptUndecided")),
        (Action::Annotate(REPLACE, Some("db-0")), Expect::Ready),
    ];
    play_with_faults(
        "corrupt while another member is down",
        &scenario,
        Faults::sparse_from_step(1),
    );
}

#[test]
fn failed_member_hides_no_alarm() {
    let disrupt: fn(&mut World) = |world| {
        world.fail_node_of("db-2-0");
        world.fill_quota_with_live_keys();
    };
    let scenario = vec![
        create_cluster(3),
        (Action::Mutate(disrupt), Expect::Anything),
        (Action::Reconcile(20), Expect::Stalled("NoSpace")),
    ];
    let sim = play_to_end(&scenario);
    assert!(sim.world.lock().member_names().contains(&"db-2".to_owned()));
}

#[test]
fn corrupt_member_is_removed_among_surplus_voters() {
    // The corrupt member is the successor of one that still votes.
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        sim.apply(&Action::Annotate(REPLACE, Some("db-0")));
        while sim.world.lock().voters_and_learners() != (4, 0) {
            sim.reconcile().await;
        }
        sim.world.lock().corrupt("db-3", "db-3");
        sim.play(&vec![(Action::Reconcile(2), Expect::Ready)]).await;
        assert_eq!(sim.world.lock().member_names(), ["db-1", "db-2", "db-4"]);
    });

    // Scale-in would normally remove the member that is down first.
    let disrupt: fn(&mut World) = |world| {
        world.fail_node_of("db-4-0");
        world.corrupt("db-1", "db-1");
    };
    let scenario = vec![
        create_cluster(5),
        (Action::Mutate(disrupt), Expect::Anything),
        (Action::ScaleTo(3), Expect::Ready),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-2", "db-3"]);
    play_with_faults(
        "corrupt during scale-in",
        &scenario,
        Faults::sparse_from_step(1),
    );
}

/// The successor never joins, or has to replace another member.
#[test]
fn replacement_survives_manual_member_removal() {
    let remove_db_1: fn(&mut World) = |world| remove_if_allowed(world, "db-1");
    let remove_db_2: fn(&mut World) = |world| remove_if_allowed(world, "db-2");
    let remove_db_3: fn(&mut World) = |world| remove_if_allowed(world, "db-3");
    for (replicas, removal) in [(1, remove_db_1), (3, remove_db_2), (3, remove_db_3)] {
        for passes in sample_of(1..30) {
            let scenario = vec![
                create_cluster(replicas),
                (Action::Annotate(REPLACE, Some("db-0")), Expect::Anything),
                (Action::Reconcile(passes), Expect::Anything),
                (Action::Mutate(removal), Expect::Ready),
            ];
            let names = final_members(&scenario);
            assert!(!names.contains(&"db-0".to_owned()), "{names:?}");
        }
    }
}

fn remove_if_allowed(world: &mut World, member: &str) {
    if world.may_remove(member) {
        world.remove_member(member);
    }
}

/// The hashes that were requested for the first alarm do not cover the second corruption.
#[test]
fn second_corruption_during_replacement_is_repaired() {
    for passes in sample_of(1..60) {
        let scenario = vec![
            create_cluster(5),
            (
                Action::Mutate(|world| world.corrupt("db-1", "db-1")),
                Expect::Anything,
            ),
            (Action::Reconcile(passes), Expect::Anything),
            (
                Action::Mutate(|world| world.corrupt("db-2", "db-2")),
                Expect::Ready,
            ),
        ];
        assert_eq!(
            final_members(&scenario),
            ["db-0", "db-3", "db-4", "db-5", "db-6"],
            "{passes}"
        );
    }
}

/// Its record and its pod are recreated, because its removal has no quorum without it.
#[test]
fn leaving_member_keeps_running_for_quorum() {
    let disrupt: fn(&mut World) = |world| {
        if world.restart_all_and_wipe("db-1") {
            world.store.remove("configmaps", "db-2");
        }
    };
    for passes in sample_of(1..12) {
        let scenario = vec![
            create_cluster(3),
            (Action::ScaleTo(1), Expect::Anything),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::Mutate(disrupt), Expect::Ready),
        ];
        try_play(&scenario, plan)
            .unwrap_or_else(|report| panic!("after {passes} passes: {report}"));
    }
}
