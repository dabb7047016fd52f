//! Quorum recovery: one member forces a new cluster if a user requests it, and never otherwise.

use crds::{EtcdClusterSpec, status::condition};
use planner::names::{FENCE, RECOVER};

use crate::model::{
    ADOPT, Do, End, Faults, NAME, Run, Scenario, created, moments, plan, play, play_with_faults,
    runtime, sized, some,
    world::{NAMESPACE, World},
};

const ASK: &str = r#"{"from":"db-0","discard":["db-1","db-2"]}"#;
const ACCEPT: &str = r#"{"from":"db-0","discard":["db-1","db-2"],"acceptSplitRisk":"db"}"#;
/// The result if the operator refuses the annotation.
const REFUSED: End = End::Stalled("RecoveryRefused");

fn annotate(text: &'static str) -> Do {
    Do::Annotate(RECOVER, Some(text))
}

/// Two of three members have lost their data.
fn two_disks_lost() -> Scenario {
    vec![
        created(3),
        (Do::EmptyDisk("db-1"), End::Any),
        (Do::EmptyDisk("db-2"), End::Any),
        (Do::DeleteAllPods, End::Stalled("QuorumLost")),
    ]
}

/// Two of three members are on failed nodes, with local volumes.
fn two_nodes_dead() -> Scenario {
    let fail: fn(&mut World) = |world| {
        world.keep_disks_on_nodes();
        world.fail_node("db-1-0");
        world.fail_node("db-2-0");
    };
    vec![created(3), (Do::Hand(fail), End::Stalled("QuorumLost"))]
}

/// Plays a scenario to its end.
async fn played(scenario: &Scenario) -> Run {
    let mut run = Run::new(plan);
    run.live(scenario).await;
    run
}

fn members(scenario: &Scenario) -> Vec<String> {
    runtime().block_on(async { played(scenario).await.world.lock().names() })
}

/// The message of the condition Stalled.
fn stalled(run: &Run) -> String {
    run.world.lock().condition(condition::STALLED).message
}

#[test]
fn one_member_forces_a_new_cluster_which_scales_out_again() {
    let mut scenario = two_disks_lost();
    scenario.push((annotate(ASK), End::Ready));
    assert_eq!(members(&scenario), ["db-0", "db-3", "db-4"]);
    // The annotation may stay: a later outage discards no member.
    scenario.push((Do::DeleteAllPods, End::Ready));
    scenario.push((Do::Passes(10), End::Ready));
    let faults = Faults {
        from: 4,
        changes: 1,
        calls: 101,
    };
    play_with_faults("quorum given up", &scenario, faults);
}

#[test]
fn disks_that_were_given_up_are_kept() {
    let mut spec = sized(3);
    spec.storage.retain.on_replace = "0s".into();
    let mut scenario = two_nodes_dead();
    scenario[0] = (Do::Create(spec), End::Ready);
    let off: fn(&mut World) = |world| {
        world.put_out_of_service("db-1-0");
        world.put_out_of_service("db-2-0");
    };
    scenario.push((Do::Hand(off), End::Any));
    scenario.push((annotate(ASK), End::Ready));
    scenario.push((Do::Passes(30), End::Ready));
    runtime().block_on(async {
        let run = played(&scenario).await;
        let world = run.world.lock();
        assert_eq!(world.names(), ["db-0", "db-3", "db-4"]);
        for claim in ["db-1", "db-2"] {
            let claim = world.store.get("persistentvolumeclaims", NAMESPACE, claim);
            let notes = &claim.unwrap()["metadata"]["annotations"];
            assert_eq!(notes["cairn.dev/retired-by"], "Recover");
        }
    });
    play_with_faults("nodes off for good", &scenario, some(3));
}

#[test]
fn members_that_may_still_run_are_discarded_only_if_the_split_risk_is_accepted() {
    let cut: fn(&mut World) = |world| {
        for pod in ["db-2-0", "db-3-0", "db-4-0"] {
            world.cut_node(pod);
        }
    };
    let ask = r#"{"from":"db-0","discard":["db-2","db-3","db-4"]}"#;
    let accept = r#"{"from":"db-0","discard":["db-2","db-3","db-4"],"acceptSplitRisk":"db"}"#;
    let mut scenario = vec![
        created(5),
        (Do::Hand(cut), End::Stalled("QuorumLost")),
        (annotate(ask), REFUSED),
        (Do::Passes(30), REFUSED),
    ];
    runtime().block_on(async {
        let mut run = played(&scenario).await;
        assert!(
            stalled(&run).contains("out-of-service"),
            "{}",
            stalled(&run)
        );
        // They keep running behind the partition, and the operator has not touched them.
        let sets = run.world.lock().store.all("statefulsets");
        assert!(sets.iter().all(|set| set["spec"]["replicas"] == 1));
        assert_eq!(run.world.lock().count_partitioned(), 3);
        let back = vec![
            (Do::Hand(World::return_nodes), REFUSED),
            (Do::Annotate(RECOVER, None), End::Ready),
        ];
        run.play(&back)
            .await
            .unwrap_or_else(|story| panic!("{story}"));
        let names = run.world.lock().names();
        assert_eq!(names, ["db-0", "db-1", "db-2", "db-3", "db-4"]);
    });
    scenario.push((Do::Hand(|world| world.splits = true), End::Any));
    scenario.push((annotate(accept), End::Ready));
    // When the partition heals, they find that they were discarded.
    scenario.push((Do::Hand(World::return_nodes), End::Ready));
    scenario.push((Do::Passes(10), End::Ready));
    assert_eq!(members(&scenario), ["db-0", "db-5", "db-6", "db-7", "db-8"]);
    play_with_faults("split accepted", &scenario, some(5));
}

#[test]
fn what_cannot_be_followed_is_refused_with_what_to_do() {
    let cases: [(&'static str, &str); 10] = [
        ("db-0", "is invalid"),
        (
            r#"{"from":"db-0","discards":[]}"#,
            "unknown field `discards`",
        ),
        (r#"{"from":"db-7"}"#, "Members with data: db-0, db-1, db-2"),
        (r#"{"from":"db-0"}"#, "must also name db-1, db-2"),
        (
            r#"{"from":"db-0","discard":["db-1"]}"#,
            "must also name db-2",
        ),
        (
            r#"{"from":"db-0","discard":["db-1","db-2","db-0"]}"#,
            "\"db-0\", which is not one of the other members",
        ),
        // No member ever had this number, and it does not substitute for another.
        (
            r#"{"from":"db-0","discard":["db-1","db-3"]}"#,
            "must also name db-2",
        ),
        (
            r#"{"from":"db-1","discard":["db-0","db-2"]}"#,
            "Name another member",
        ),
        (
            r#"{"from":"db-0","discard":["db-1","db-2"],"acceptSplitRisk":"yes"}"#,
            "the cluster's name, db",
        ),
        (ASK, "may still run and accept writes"),
    ];
    runtime().block_on(async {
        let mut run = played(&two_nodes_dead()).await;
        let before = run.world.lock().store.all("statefulsets");
        for (text, words) in cases {
            run.play(&vec![(annotate(text), REFUSED), (Do::Passes(3), REFUSED)])
                .await
                .unwrap_or_else(|story| panic!("{text}: {story}"));
            let message = stalled(&run);
            assert!(message.contains(words), "{text}: {message}");
        }
        assert_eq!(before, run.world.lock().store.all("statefulsets"));
    });
}

#[test]
fn no_member_is_discarded_while_there_is_a_quorum() {
    // This also holds if the quorum is lost briefly later, while the annotation is still set.
    let scenario = vec![
        created(3),
        (annotate(ACCEPT), REFUSED),
        (Do::DeleteAllPods, End::Any),
        (Do::Passes(20), REFUSED),
        (Do::Annotate(RECOVER, None), End::Ready),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-2"]);
    play_with_faults("annotation beside a quorum", &scenario, some(1));
    let mut scenario = scenario;
    scenario.truncate(2);
    scenario.extend(two_nodes_dead().into_iter().skip(1));
    scenario.push((Do::Passes(60), End::Stalled("QuorumLost")));
    runtime().block_on(async {
        let mut run = played(&scenario).await;
        assert!(stalled(&run).contains("set it again"), "{}", stalled(&run));
        // Setting the annotation again confirms it.
        let accepted: fn(&mut World) = |world| world.splits = true;
        let again = vec![
            (Do::Hand(accepted), End::Any),
            (Do::Annotate(RECOVER, None), End::Any),
            (annotate(ACCEPT), End::Ready),
        ];
        run.play(&again)
            .await
            .unwrap_or_else(|story| panic!("{story}"));
    });
}

/// A refused annotation may stay while the nodes are repaired. It is stale afterwards.
#[test]
fn a_member_that_returns_with_its_data_is_not_discarded() {
    const SLEEP: fn(&mut EtcdClusterSpec) = |spec| spec.hibernated = true;
    const WAKE: fn(&mut EtcdClusterSpec) = |spec| spec.hibernated = false;
    let mut asked = two_nodes_dead();
    asked.push((annotate(ASK), REFUSED));
    let mut asleep = asked.clone();
    asleep.push((Do::Spec(SLEEP), End::Any));
    asleep.push((Do::Passes(20), End::Any));
    asleep.push((Do::Hand(World::return_nodes), End::Asleep));
    asleep.push((Do::Spec(WAKE), REFUSED));
    // Their nodes return long before their servers.
    let slowly: fn(&mut World) = |world| {
        world.frozen.extend(["db-1".to_owned(), "db-2".to_owned()]);
        world.return_nodes();
    };
    let mut slow = asked;
    slow.push((Do::Passes(70), REFUSED));
    slow.push((Do::Hand(slowly), REFUSED));
    slow.push((Do::Passes(40), REFUSED));
    slow.push((Do::Hand(|world| world.frozen.clear()), REFUSED));
    for mut scenario in [asleep, slow] {
        let back = scenario.len() - 1;
        scenario.push((Do::Passes(30), REFUSED));
        scenario.push((Do::Annotate(RECOVER, None), End::Ready));
        assert_eq!(members(&scenario), ["db-0", "db-1", "db-2"]);
        play_with_faults("back with their data", &scenario, some(back));
    }
}

/// Three of five members are permanently down.
fn two_of_five_left(world: &mut World) {
    world.keep_disks_on_nodes();
    for pod in ["db-2-0", "db-3-0", "db-4-0"] {
        world.fail_node(pod);
        world.put_out_of_service(pod);
    }
}

#[test]
fn the_member_with_the_longest_log_survives_and_the_loss_is_reported() {
    goes_on_with_the_most(95, 100, |world| {
        world.behind.insert("db-0".to_owned());
        two_of_five_left(world);
    });
}

/// It has the last acknowledged writes, but no remaining member can confirm that they are committed.
#[test]
fn uncommitted_entries_count_in_the_choice_of_the_survivor() {
    goes_on_with_the_most(100, 103, |world| {
        world.fuller.insert("db-1".to_owned());
        two_of_five_left(world);
    });
}

/// The last log entry of db-1 is newer than that of db-0.
fn goes_on_with_the_most(less: i64, most: i64, fail: fn(&mut World)) {
    let first = r#"{"from":"db-0","discard":["db-2","db-3","db-4"]}"#;
    let second = r#"{"from":"db-1","discard":["db-2","db-3","db-4"]}"#;
    let mut scenario = vec![created(5), (Do::Hand(fail), End::Stalled("QuorumLost"))];
    runtime().block_on(async {
        let mut run = played(&scenario).await;
        let message = stalled(&run);
        for known in [
            format!("db-0 has entry {less} of term 2"),
            format!("db-1 has entry {most} of term 2"),
            "the last entry seen before the failure is entry 100 of term 2".to_owned(),
        ] {
            assert!(message.contains(&known), "{message}");
        }
        // Another member responds, and has a longer log.
        run.play(&vec![(annotate(first), REFUSED)])
            .await
            .unwrap_or_else(|story| panic!("{story}"));
        assert!(stalled(&run).contains("must also name db-1"));
        run.play(&vec![(annotate(second), End::Ready)])
            .await
            .unwrap_or_else(|story| panic!("{story}"));
        let world = run.world.lock();
        assert_eq!(world.names(), ["db-1", "db-5", "db-6", "db-7", "db-8"]);
        let status = world.cluster(NAME).unwrap().status.unwrap();
        let survivor = status.recovery.unwrap().survivor.unwrap();
        assert_eq!((survivor.member.as_str(), survivor.index), ("db-1", most));
    });
    scenario.push((annotate(second), End::Ready));
    play_with_faults("one of two goes on", &scenario, some(2));
}

#[test]
fn a_recovery_can_be_cancelled_until_a_member_gets_force_new() {
    for passes in moments(45, 2) {
        let accepted: fn(&mut World) = |world| world.splits = true;
        let mut scenario = two_nodes_dead();
        scenario.push((Do::Hand(accepted), End::Any));
        scenario.push((annotate(ACCEPT), End::Any));
        scenario.push((Do::Passes(passes), End::Any));
        scenario.push((Do::Annotate(RECOVER, None), End::Any));
        scenario.push((Do::Passes(passes % 7 + 1), End::Any));
        scenario.push((Do::Hand(World::return_nodes), End::Ready));
        play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
    }
}

#[test]
fn a_status_wiped_or_a_sleep_at_any_moment_is_no_harm() {
    const SLEEP: fn(&mut EtcdClusterSpec) = |spec| spec.hibernated = true;
    const WAKE: fn(&mut EtcdClusterSpec) = |spec| spec.hibernated = false;
    for passes in moments(60, 4) {
        let mut scenario = two_disks_lost();
        scenario.push((annotate(ASK), End::Any));
        scenario.push((Do::Passes(passes), End::Any));
        let mut asleep = scenario.clone();
        scenario.push((Do::WipeStatus, End::Ready));
        play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
        asleep.push((Do::Spec(SLEEP), End::Asleep));
        asleep.push((Do::Spec(WAKE), End::Ready));
        play(&asleep, plan).unwrap_or_else(|story| panic!("asleep after {passes}: {story}"));
    }
}

#[test]
fn another_one_may_be_named_when_the_first_does_not_start() {
    let freeze: fn(&mut World) = |world| {
        world.splits = true;
        world.frozen.insert("db-0".to_owned());
    };
    let mut scenario = two_nodes_dead();
    scenario.push((Do::Hand(freeze), End::Any));
    scenario.push((annotate(ACCEPT), End::Stalled("RecoveryFailed")));
    scenario.push((Do::Hand(World::return_nodes), End::Any));
    let other = r#"{"from":"db-1","discard":["db-0","db-2"]}"#;
    scenario.push((annotate(other), End::Ready));
    assert_eq!(members(&scenario), ["db-1", "db-3", "db-4"]);
    play_with_faults("another one named", &scenario, some(4));
}

#[test]
fn a_fenced_member_is_no_survivor_and_is_discarded_only_by_name() {
    let mut scenario = vec![
        created(3),
        (Do::Annotate(FENCE, Some("db-1")), End::Any),
        (Do::Passes(30), End::Any),
        (Do::EmptyDisk("db-2"), End::Any),
        (Do::DeletePod("db-2-0"), End::Stalled("QuorumLost")),
    ];
    runtime().block_on(async {
        let mut run = played(&scenario).await;
        for (text, words) in [
            (r#"{"from":"db-1","discard":["db-0","db-2"]}"#, "is fenced"),
            (
                r#"{"from":"db-0","discard":["db-2"]}"#,
                "must also name db-1",
            ),
        ] {
            run.play(&vec![(annotate(text), REFUSED), (Do::Passes(3), REFUSED)])
                .await
                .unwrap_or_else(|story| panic!("{text}: {story}"));
            assert!(stalled(&run).contains(words), "{}", stalled(&run));
        }
    });
    // It was only fenced, and restores the quorum when the fence is removed.
    scenario.push((Do::Annotate(FENCE, None), End::Ready));
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-3"]);
}

/// Only a minority of the PVCs of a deleted cluster is left.
#[test]
fn what_is_left_of_a_cluster_that_was_taken_over_can_go_on() {
    let five = r#"{"from":"db-0","discard":["db-1","db-2","db-3","db-4"]}"#;
    let two = vec!["db-1", "db-2"];
    for (count, gone, ask, next) in [
        (3, two.clone(), ASK, 3),
        (3, two, r#"{"from":"db-0"}"#, 1),
        (5, vec!["db-2", "db-3", "db-4"], five, 5),
    ] {
        let mut scenario = vec![created(count), (Do::Delete, End::Gone)];
        scenario.extend(gone.iter().map(|claim| (Do::DeleteClaim(claim), End::Gone)));
        scenario.extend([
            (Do::Create(sized(count)), End::Stalled("AdoptionRequired")),
            (Do::Hand(ADOPT), End::Stalled("QuorumLost")),
        ]);
        runtime().block_on(async {
            let mut run = played(&scenario).await;
            let message = stalled(&run);
            assert!(message.contains("found no leader"), "{message}");
            assert!(
                message.contains("db-0 has entry 100 of term 2"),
                "{message}"
            );
            run.live(&vec![
                (annotate(ask), End::Ready),
                (Do::Passes(10), End::Ready),
            ])
            .await;
            // The names of discarded members are not reused.
            let others = next..next + i64::from(count) - 1;
            let names = std::iter::once(0).chain(others);
            let names: Vec<String> = names.map(|number| format!("db-{number}")).collect();
            assert_eq!(run.world.lock().names(), names);
        });
        scenario.push((annotate(ask), End::Ready));
        play_with_faults("a minority taken over", &scenario, some(scenario.len() - 2));
    }
}
