//! Events that happen during another operation, or after another failure.

use crds::EtcdClusterSpec;
use planner::names::REPLACE;

use crate::model::{
    Do, End, Run, Scenario, created, moments, plan, play, play_to_end, play_with_faults, replicas,
    runtime, some,
    world::{NAMESPACE, World},
};

const LARGER: fn(&mut EtcdClusterSpec) = |spec| spec.storage.size.0 = "16Gi".into();

/// Plays a scenario and returns the final members.
fn members(scenario: &Scenario) -> Vec<String> {
    play_to_end(scenario).world.lock().names()
}

/// A healthy member is removed only when all others are healthy, and a member on a dead node never will be.
#[test]
fn a_node_that_dies_while_another_member_is_replaced_holds_up_neither() {
    let scenario = |change: Do, passes| {
        vec![
            created(3),
            (change, End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Hand(|world| world.fail_node("db-2-0")), End::Any),
            (Do::Passes(10), End::Ready),
        ]
    };
    for passes in moments(150, 7) {
        for change in [Do::Spec(LARGER), Do::Annotate(REPLACE, Some("db-0"))] {
            let scenario = scenario(change, passes);
            play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
        }
    }
    let asked = |passes| scenario(Do::Annotate(REPLACE, Some("db-0")), passes);
    assert_eq!(members(&asked(5)), ["db-1", "db-3", "db-4"]);
    play_with_faults("a node dies during a replacement", &asked(5), some(3));
}

/// For example, a user changes the storage because a volume was lost. The model checks that no serving member is
/// removed before it has a successor.
#[test]
fn serving_members_stay_until_a_lost_member_has_a_successor() {
    for passes in moments(100, 9) {
        let scenario = vec![
            created(3),
            (Do::Spec(LARGER), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::EmptyDisk("db-2"), End::Any),
            (Do::DeletePod("db-2-0"), End::Ready),
        ];
        play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
    }
    let scenario = vec![
        created(3),
        (Do::EmptyDisk("db-1"), End::Any),
        (Do::DeletePod("db-1-0"), End::Any),
        (Do::Spec(LARGER), End::Ready),
    ];
    play_with_faults("a disk lost and others asked for", &scenario, some(1));
}

/// Fails the node of a new member, if its pod exists yet.
fn fail(world: &mut World, pod: &str) {
    if world.store.get("pods", NAMESPACE, pod).is_some() {
        world.fail_node(pod);
    }
}

#[test]
fn a_new_member_whose_node_dies_is_given_up() {
    let newest: fn(&mut World) = |world| fail(world, "db-1-0");
    let successor: fn(&mut World) = |world| fail(world, "db-3-0");
    for passes in moments(40, 3) {
        let grows = vec![
            created(1),
            (Do::Spec(replicas(3)), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Hand(newest), End::Any),
            (Do::Passes(10), End::Ready),
        ];
        let replaces = vec![
            created(3),
            (Do::Annotate(REPLACE, Some("db-0")), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Hand(successor), End::Any),
            (Do::Passes(10), End::Ready),
        ];
        for scenario in [grows, replaces] {
            play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
        }
    }
}

#[test]
fn a_new_member_whose_disk_does_not_reach_its_node_or_went_with_it_is_given_up() {
    let detach: fn(&mut World) = |world| _ = world.detached.insert("db-1".to_owned());
    let lose: fn(&mut World) = |world| {
        world.lose_node("db-1-0");
    };
    let detached = vec![
        created(1),
        (Do::Hand(detach), End::Any),
        (Do::Spec(replicas(3)), End::Any),
        (Do::Passes(10), End::Ready),
    ];
    assert_eq!(members(&detached), ["db-0", "db-2", "db-3"]);
    let lost = vec![
        created(1),
        (Do::Hand(World::keep_disks_on_nodes), End::Any),
        (Do::Spec(replicas(3)), End::Any),
        (Do::Passes(8), End::Any),
        (Do::Hand(lose), End::Any),
        (Do::Passes(10), End::Ready),
    ];
    assert_eq!(members(&lost), ["db-0", "db-2", "db-3"]);
}

fn corrupt(world: &mut World, wrong: &str, named: &str) {
    let named = world.space(named).1;
    let (space, wrong) = world.space(wrong);
    space.corrupt(wrong, named);
}

/// Two of three members are left, with different keys. Requests fail, and only a user can decide which is correct.
#[test]
fn a_named_corrupt_member_is_replaced_while_another_is_down() {
    let all = ["db-0", "db-1", "db-2"];
    for away in all {
        for wrong in all.into_iter().filter(|wrong| *wrong != away) {
            for named in all.into_iter().filter(|named| *named != away) {
                let play = async {
                    let mut run = Run::new(plan);
                    run.live(&vec![created(3)]).await;
                    {
                        let mut world = run.world.lock();
                        world.fail_node(&format!("{away}-0"));
                        corrupt(&mut world, wrong, named);
                    }
                    let stalled = End::Stalled("CorruptUndecided");
                    let scenario = vec![
                        (Do::Passes(5), stalled),
                        (Do::Annotate(REPLACE, Some(wrong)), End::Ready),
                    ];
                    run.live(&scenario).await;
                    let left = run.world.lock().names();
                    assert_eq!(left.len(), 3);
                    assert!(left.iter().all(|name| name != away && name != wrong));
                };
                runtime().block_on(play);
            }
        }
    }
    let happens: fn(&mut World) = |world| {
        world.fail_node("db-2-0");
        corrupt(world, "db-0", "db-1");
    };
    let scenario = vec![
        created(3),
        (Do::Hand(happens), End::Stalled("CorruptUndecided")),
        (Do::Annotate(REPLACE, Some("db-0")), End::Ready),
    ];
    play_with_faults("corrupt while another one is away", &scenario, some(1));
}

#[test]
fn a_member_that_is_down_hides_no_alarm() {
    let happens: fn(&mut World) = |world| {
        world.fail_node("db-2-0");
        world.space("db-0").0.fill(950, 100);
    };
    let scenario = vec![
        created(3),
        (Do::Hand(happens), End::Any),
        (Do::Passes(20), End::Stalled("NoSpace")),
    ];
    let run = play_to_end(&scenario);
    assert!(run.world.lock().names().contains(&"db-2".to_owned()));
}

#[test]
fn a_corrupt_member_leaves_also_when_more_vote_than_are_asked_for() {
    // The corrupt member is the successor of one that still votes.
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&vec![created(3)]).await;
        run.act(&Do::Annotate(REPLACE, Some("db-0")));
        while run.world.lock().counts() != (4, 0) {
            run.pass().await;
        }
        corrupt(&mut run.world.lock(), "db-3", "db-3");
        run.live(&vec![(Do::Passes(2), End::Ready)]).await;
        assert_eq!(run.world.lock().names(), ["db-1", "db-2", "db-4"]);
    });
    // Scale-in would normally remove the member that is down first.
    let happens: fn(&mut World) = |world| {
        world.fail_node("db-4-0");
        corrupt(world, "db-1", "db-1");
    };
    let scenario = vec![
        created(5),
        (Do::Hand(happens), End::Any),
        (Do::Spec(replicas(3)), End::Ready),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-2", "db-3"]);
    play_with_faults("corrupt when fewer are asked for", &scenario, some(1));
}

/// The successor never joins, or has to replace another member.
#[test]
fn a_replacement_survives_the_manual_removal_of_the_successor_or_another_member() {
    let removals: [fn(&mut World); 3] = [
        |world| remove(world, "db-1"),
        |world| remove(world, "db-2"),
        |world| remove(world, "db-3"),
    ];
    for (count, removal) in [(1, 0), (3, 1), (3, 2)] {
        for passes in moments(30, 1) {
            let scenario = vec![
                created(count),
                (Do::Annotate(REPLACE, Some("db-0")), End::Any),
                (Do::Passes(passes), End::Any),
                (Do::Hand(removals[removal]), End::Ready),
            ];
            let names = members(&scenario);
            assert!(!names.contains(&"db-0".to_owned()), "{names:?}");
        }
    }
}

fn remove(world: &mut World, member: &str) {
    if world.may_remove(member) {
        world.remove_member(member);
    }
}

/// The hashes that were requested for the first alarm do not cover the second corruption.
#[test]
fn a_member_that_becomes_corrupt_during_the_replacement_of_another_is_replaced_too() {
    for passes in moments(60, 1) {
        let scenario = vec![
            created(5),
            (Do::Hand(|world| corrupt(world, "db-1", "db-1")), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Hand(|world| corrupt(world, "db-2", "db-2")), End::Ready),
        ];
        assert_eq!(
            members(&scenario),
            ["db-0", "db-3", "db-4", "db-5", "db-6"],
            "{passes}"
        );
    }
}

/// Its record and its pod are recreated, because its removal has no quorum without it.
#[test]
fn a_leaving_member_is_kept_running_while_the_quorum_needs_it() {
    let happens: fn(&mut World) = |world| {
        if world.restart_without("db-1") {
            let record = ["configmaps", NAMESPACE, "db-2"].map(str::to_owned);
            world.store.objects.remove(&record.into());
        }
    };
    for passes in moments(12, 1) {
        let scenario = vec![
            created(3),
            (Do::Spec(replicas(1)), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Hand(happens), End::Ready),
        ];
        play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
    }
}
