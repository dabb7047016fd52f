//! Members that fail in various ways are replaced, without affecting the others.

use crds::{
    EtcdClusterSpec,
    cluster::{ExtraArg, RepairMode},
    status::condition,
};
use serde_json::json;

use crate::model::{
    Do, End, Faults, NAME, Run, Scenario, created,
    edited::CLOSED,
    from, moments, plan, play, play_to_end, play_with_faults, runtime, sized, some,
    world::{NAMESPACE, World, text},
};

/// Plays a scenario and returns the final members.
fn members(scenario: &Scenario) -> Vec<String> {
    play_to_end(scenario).world.lock().names()
}

/// Plays a scenario and returns the reasons of its events.
fn event_reasons(scenario: &Scenario) -> Vec<String> {
    let events = play_to_end(scenario).world.lock().store.all("events");
    let reasons = events.iter().map(|event| text(&event["reason"]));
    reasons.collect()
}

#[test]
fn a_member_that_lost_its_disk_is_replaced() {
    for (what, lost) in [
        (Do::EmptyDisk("db-1"), "db-1"),
        (Do::EmptyDisk("db-0"), "db-0"),
        (Do::DeleteClaim("db-0"), "db-0"),
        (Do::DeleteClaim("db-2"), "db-2"),
    ] {
        let scenario = vec![
            created(3),
            (what, End::Any),
            (Do::DeleteAllPods, End::Any),
            (Do::Passes(10), End::Ready),
        ];
        let left = members(&scenario);
        assert!(left.len() == 3 && !left.contains(&lost.to_owned()));
        play_with_faults("disk lost", &scenario, some(1));
    }
}

#[test]
fn of_five_two_may_lose_their_disks() {
    let scenario = vec![
        created(5),
        (Do::EmptyDisk("db-1"), End::Any),
        (Do::DeleteClaim("db-3"), End::Any),
        (Do::DeleteAllPods, End::Any),
        (Do::Passes(10), End::Ready),
    ];
    let left = members(&scenario);
    assert_eq!(
        (left.len(), &left[..3]),
        (5, &["db-0", "db-2", "db-4"].map(String::from)[..])
    );
    play_with_faults("two disks lost", &scenario, some(1));
}

#[test]
fn a_serving_member_whose_pvc_is_deleted_stays_until_its_successor_votes() {
    for size in [1, 3] {
        let scenario = vec![
            created(size),
            (Do::DeleteClaim("db-0"), End::Any),
            (Do::Passes(10), End::Ready),
        ];
        assert!(!members(&scenario).contains(&"db-0".to_owned()));
        play_with_faults("claim deleted under a member", &scenario, from(1));
    }
}

#[test]
fn the_deleted_statefulset_of_a_leaving_voter_is_recreated() {
    let larger: fn(&mut EtcdClusterSpec) = |spec| spec.storage.size.0 = "16Gi".into();
    for passes in moments(60, 4) {
        let scenario = vec![
            created(1),
            (Do::Spec(larger), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::DeleteSet("db-0"), End::Ready),
        ];
        play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
    }
}

#[test]
fn a_member_on_a_dead_node_is_replaced_and_no_pod_deleted_by_force() {
    for size in [3, 5] {
        let mut scenario = vec![
            created(size),
            (Do::Hand(|world| world.fail_node("db-1-0")), End::Any),
            (Do::Passes(100), End::Any),
        ];
        // It is not replaced before the timeout, because it may return.
        assert!(members(&scenario).contains(&"db-1".to_owned()));
        scenario.push((Do::Passes(10), End::Ready));
        assert!(!members(&scenario).contains(&"db-1".to_owned()));
        // It returns, and finds that it was removed.
        scenario.push((Do::Hand(World::return_nodes), End::Ready));
        scenario.push((Do::Passes(10), End::Ready));
        let faults = Faults {
            from: 3,
            changes: 2,
            calls: 401,
        };
        play_with_faults("node dead", &scenario, faults);
    }
}

#[test]
fn a_member_that_returns_in_time_stays() {
    let scenario = vec![
        created(3),
        (Do::Hand(|world| world.fail_node("db-1-0")), End::Any),
        (Do::Passes(110), End::Any),
        (Do::Hand(World::return_nodes), End::Ready),
        (Do::Passes(140), End::Ready),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-2"]);
    // It may return at any point of the replacement.
    for passes in (112..170).step_by(3) {
        let scenario = vec![
            created(3),
            (Do::Hand(|world| world.fail_node("db-1-0")), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Hand(World::return_nodes), End::Ready),
            (Do::Passes(10), End::Ready),
        ];
        play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
    }
}

#[test]
fn no_member_is_removed_while_its_successor_is_unschedulable() {
    let mut spec = sized(3);
    spec.repair.unreachable_timeout = "1m".into();
    let mut scenario = vec![
        (Do::Create(spec), End::Ready),
        (
            Do::Hand(|world| {
                for node in 0..7 {
                    world.cordon(&format!("node-{node}"), true);
                }
                world.fail_node("db-1-0");
            }),
            End::Any,
        ),
        (Do::Passes(200), End::Any),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push((Do::Hand(|world| world.cordon("node-5", false)), End::Ready));
    assert_eq!(members(&scenario), ["db-0", "db-2", "db-3"]);
}

#[test]
fn a_member_with_a_local_volume_is_replaced_if_its_node_is_deleted_but_not_if_drained() {
    let local = || (Do::Hand(World::keep_disks_on_nodes), End::Any);
    let scenario = vec![
        created(3),
        local(),
        (Do::Hand(|world| world.lose_node("db-2-0")), End::Any),
        (Do::Passes(10), End::Ready),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-3"]);
    play_with_faults("node gone", &scenario, some(2));
    let scenario = vec![
        created(3),
        local(),
        (Do::Cordon("db-2-0"), End::Any),
        (Do::DeletePod("db-2-0"), End::Any),
        (Do::Passes(200), End::Any),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-2"]);
}

/// The member has been down since a long drain, but the timeout counts only from the failure of its node.
#[test]
fn a_drained_member_is_not_replaced_as_soon_as_its_node_reboots() {
    let scenario = vec![
        created(3),
        (Do::Hand(World::keep_disks_on_nodes), End::Any),
        (Do::Cordon("db-2-0"), End::Any),
        (Do::DeletePod("db-2-0"), End::Any),
        (Do::Passes(200), End::Any),
        (Do::Hand(World::restart_cordoned), End::Any),
        (Do::Passes(100), End::Any),
        (Do::Hand(World::return_nodes), End::Any),
        (Do::Hand(World::uncordon_all), End::Ready),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-2"]);
    // It is replaced if the node stays down too long.
    let mut scenario = scenario[..7].to_vec();
    scenario.push((Do::Passes(60), End::Ready));
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-3"]);
}

#[test]
fn a_member_whose_pvc_is_lost_is_replaced() {
    let scenario = vec![
        created(3),
        (Do::Hand(|world| world.lose_disk("db-1")), End::Any),
        (Do::DeletePod("db-1-0"), End::Any),
        (Do::Passes(10), End::Ready),
    ];
    assert!(!members(&scenario).contains(&"db-1".to_owned()));
    play_with_faults("what is behind a claim lost", &scenario, some(1));
}

#[test]
fn a_member_whose_volume_cannot_be_attached_is_replaced_after_a_while() {
    let detach: fn(&mut World) = |world| _ = world.detached.insert("db-1".to_owned());
    let mut scenario = vec![
        created(3),
        (Do::Hand(detach), End::Any),
        (Do::DeletePod("db-1-0"), End::Any),
        (Do::Passes(100), End::Any),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push((Do::Passes(40), End::Ready));
    assert_eq!(members(&scenario), ["db-0", "db-2", "db-3"]);
}

#[test]
fn what_the_api_server_refuses_for_good_holds_up_no_repair() {
    let refuse: fn(&mut World) = |world| {
        world.refuses = Some(|resource, _| resource == "networkpolicies");
    };
    let mut scenario = vec![
        created(3),
        (Do::Hand(refuse), End::Ready),
        (Do::Spec(CLOSED), End::Stalled("RequestRefused")),
        (Do::EmptyDisk("db-1"), End::Any),
        (Do::DeletePod("db-1-0"), End::Any),
        (Do::Passes(100), End::Stalled("RequestRefused")),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-2", "db-3"]);
    // The operator retries automatically.
    scenario.push((Do::Hand(|world| world.refuses = None), End::Ready));
    play_with_faults("a policy refused", &scenario, some(2));
}

/// Neither an invalid pod template nor a deleted StatefulSet keeps the operator from managing the other members.
#[test]
fn what_is_refused_of_one_member_holds_up_no_other() {
    let labelled: fn(&mut EtcdClusterSpec) = |spec| {
        spec.pod.labels.insert("team".into(), "refused".into());
    };
    let refuse: fn(&mut World) = |world| {
        world.refuses = Some(|resource, body| {
            resource == "statefulsets"
                && body["spec"]["template"]["metadata"]["labels"]["team"] == "refused"
        });
    };
    let refuse_all: fn(&mut World) =
        |world| world.refuses = Some(|resource, _| resource == "statefulsets");
    let freeze: fn(&mut World) = |world| _ = world.frozen.insert("db-1".to_owned());
    let invalid = vec![
        (Do::Hand(refuse), End::Any),
        (Do::Hand(freeze), End::Any),
        (Do::DeletePod("db-1-0"), End::Any),
        (Do::Spec(labelled), End::Stalled("RequestRefused")),
    ];
    let deleted = vec![
        (Do::Hand(refuse_all), End::Any),
        (Do::DeleteSet("db-1"), End::Stalled("RequestRefused")),
    ];
    for happens in [invalid, deleted] {
        let mut scenario = vec![created(5)];
        scenario.extend(happens);
        scenario.push((
            Do::Hand(|world| world.space("db-0").0.fill(100, 950)),
            End::Any,
        ));
        scenario.push((Do::Passes(60), End::Stalled("RequestRefused")));
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.live(&scenario).await;
            let alarms = run.world.lock().space("db-0").0.alarms.len();
            assert_eq!(alarms, 0, "{}", run.story("the alarm stands"));
            run.world.lock().refuses = None;
            run.world.lock().frozen.clear();
            run.live(&vec![(Do::Passes(2), End::Ready)]).await;
        });
    }
}

#[test]
fn a_flag_that_no_server_knows_holds_up_no_repair() {
    let wrong: fn(&mut EtcdClusterSpec) = |spec| {
        spec.etcd.extra_args = vec![ExtraArg {
            name: "frobnicate".into(),
            value: "yes".into(),
        }];
    };
    let stalled = || End::Stalled("InvalidExtraArgs");
    let mut scenario = vec![
        created(5),
        (Do::Spec(wrong), stalled()),
        (
            Do::Hand(|world| world.space("db-0").0.fill(100, 950)),
            End::Any,
        ),
        (Do::Passes(60), stalled()),
        (Do::EmptyDisk("db-3"), End::Any),
        (Do::DeletePod("db-3-0"), End::Any),
        (Do::Passes(100), stalled()),
    ];
    let run = play_to_end(&scenario);
    assert_eq!(run.world.lock().names(), ["db-0", "db-1", "db-2", "db-4"]);
    assert!(run.world.lock().space("db-0").0.alarms.is_empty());
    scenario.push((Do::Spec(|spec| spec.etcd.extra_args.clear()), End::Ready));
    assert_eq!(play_to_end(&scenario).world.lock().counts(), (5, 0));
}

#[test]
fn a_drain_moves_leadership_first_and_a_second_eviction_is_blocked() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.play(&vec![
            created(3),
            (Do::Hand(World::keep_disks_on_nodes), End::Any),
        ])
        .await
        .unwrap();
        let leader = run.world.lock().leader_name();
        let pod = format!("{leader}-0");
        run.world.lock().cordon_node_of(&pod);
        for _ in 0..6 {
            run.pass().await;
        }
        let next = run.world.lock().leader_name();
        assert_ne!(leader, next, "{}", run.story("it leads on"));
        assert!(run.world.lock().drain(&pod));
        for _ in 0..20 {
            run.pass().await;
        }
        assert_eq!(run.world.lock().leader_name(), next);
        assert!(
            !run.world.lock().drain(&format!("{next}-0")),
            "a second one"
        );
        run.world.lock().uncordon_all();
        run.play(&vec![(Do::Passes(10), End::Ready)]).await.unwrap();
        assert!(run.world.lock().drain(&format!("{next}-0")));
    });
    let scenario = vec![
        created(5),
        (Do::Cordon("db-0-0"), End::Any),
        (Do::Passes(10), End::Ready),
    ];
    play_with_faults("node cordoned", &scenario, from(1));
}

#[test]
fn a_member_named_in_the_annotation_is_replaced_once() {
    for size in [1, 3, 5] {
        let scenario = vec![
            created(size),
            (Do::Hand(|world| ask(world, "db-0")), End::Any),
            (Do::Passes(40), End::Ready),
        ];
        let left = members(&scenario);
        assert!(!left.contains(&"db-0".to_owned()), "{left:?}");
        assert!(left.contains(&format!("db-{size}")), "{left:?}");
        play_with_faults("replaced by hand", &scenario, some(1));
    }
}

#[test]
fn manual_repair_replaces_a_member_only_on_request() {
    let mut spec = sized(3);
    spec.repair.mode = RepairMode::Manual;
    let mut scenario = vec![
        (Do::Create(spec), End::Ready),
        (Do::EmptyDisk("db-1"), End::Any),
        (Do::DeletePod("db-1-0"), End::Stalled("DataLost")),
        (Do::Passes(100), End::Stalled("DataLost")),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push((Do::Hand(|world| ask(world, "db-1")), End::Ready));
    assert_eq!(members(&scenario), ["db-0", "db-2", "db-3"]);
}

/// Five members keep a quorum without two. A third failure would lose it.
#[test]
fn a_deferred_replacement_blocks_no_other() {
    let lose = |member, pod| {
        let lose = [
            (Do::EmptyDisk(member), End::Any),
            (Do::DeletePod(pod), End::Any),
        ];
        lose.into_iter()
    };
    // The operator waits a day for the volume to be restored.
    let mut patient = sized(5);
    patient.repair.disk_grace = "24h".into();
    let mut scenario = vec![(Do::Create(patient), End::Ready)];
    scenario.extend(lose("db-1", "db-1-0"));
    scenario.push((Do::Hand(|world| world.fail_node("db-3-0")), End::Any));
    scenario.push((Do::Passes(200), End::Any));
    let run = play_to_end(&scenario);
    let left = ["db-0", "db-1", "db-2", "db-4", "db-5"];
    assert_eq!(run.world.lock().names(), left);
    assert_eq!(run.world.lock().counts(), (5, 0));
    play_with_faults("one waits, another one is replaced", &scenario, some(3));
    // The annotation does not name the first failed member, and automatic replacement is off or at its limit.
    let mut manual = sized(5);
    manual.repair.mode = RepairMode::Manual;
    let mut few = sized(5);
    few.repair.max_per_hour = 1;
    for (spec, before) in [(manual, None), (few, Some(("db-4", "db-4-0")))] {
        let mut scenario = vec![(Do::Create(spec), End::Ready)];
        if let Some((member, pod)) = before {
            scenario.extend(lose(member, pod));
            scenario.push((Do::Passes(10), End::Ready));
        }
        scenario.extend(lose("db-1", "db-1-0"));
        scenario.extend(lose("db-2", "db-2-0"));
        scenario.push((Do::Hand(|world| ask(world, "db-2")), End::Any));
        scenario.push((Do::Passes(100), End::Any));
        let run = play_to_end(&scenario);
        let names = run.world.lock().names();
        assert!(names.contains(&"db-1".to_owned()), "{names:?}");
        assert!(!names.contains(&"db-2".to_owned()), "{names:?}");
        assert_eq!(run.world.lock().counts(), (5, 0));
    }
}

#[test]
fn only_so_many_are_replaced_within_an_hour() {
    let mut spec = sized(3);
    spec.repair.max_per_hour = 1;
    let mut scenario = vec![
        (Do::Create(spec), End::Ready),
        (Do::EmptyDisk("db-1"), End::Any),
        (Do::DeletePod("db-1-0"), End::Any),
        (Do::Passes(10), End::Ready),
        (Do::EmptyDisk("db-2"), End::Any),
        (Do::DeletePod("db-2-0"), End::Any),
        (Do::Passes(600), End::Any),
    ];
    assert_eq!(members(&scenario), ["db-0", "db-2", "db-3"]);
    scenario.push((Do::Passes(10), End::Ready));
    assert_eq!(members(&scenario), ["db-0", "db-3", "db-4"]);
}

#[test]
fn the_only_member_is_never_replaced_by_an_empty_one() {
    for (what, reason) in [
        (Do::EmptyDisk("db-0"), "DataLost"),
        (Do::DeleteClaim("db-0"), "VolumeLost"),
    ] {
        let scenario = vec![
            created(1),
            (what, End::Any),
            (Do::DeleteAllPods, End::Stalled(reason)),
            (Do::Hand(|world| ask(world, "db-0")), End::Any),
            (Do::Passes(100), End::Stalled(reason)),
        ];
        play_with_faults("the only disk lost", &scenario, some(1));
    }
}

#[test]
fn a_lost_quorum_is_said_and_nothing_done() {
    let scenario = vec![
        created(3),
        (Do::EmptyDisk("db-0"), End::Any),
        (Do::EmptyDisk("db-2"), End::Any),
        (Do::DeleteAllPods, End::Stalled("QuorumLost")),
        (Do::WipeStatus, End::Stalled("QuorumLost")),
        (Do::Passes(200), End::Stalled("QuorumLost")),
    ];
    play_with_faults("quorum lost", &scenario, some(1));
}

#[test]
fn a_quorum_on_dead_nodes_is_reported_at_once_and_comes_back() {
    let mut scenario = vec![
        created(3),
        (
            Do::Hand(|world| {
                world.fail_node("db-0-0");
                world.fail_node("db-2-0");
            }),
            End::Any,
        ),
        (Do::Passes(4), End::Any),
    ];
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&scenario).await;
        let status = run.world.lock().cluster(NAME).unwrap().status.unwrap();
        let mut conditions = status.conditions.iter();
        let condition = conditions.find(|condition| condition.type_ == condition::AVAILABLE);
        let condition = condition.unwrap();
        assert_eq!(condition.status, "False");
        for member in ["db-0 is not ready", "db-2 is not ready"] {
            assert!(condition.message.contains(member), "{}", condition.message);
        }
    });
    scenario.push((Do::Passes(200), End::Any));
    scenario.push((Do::Hand(World::return_nodes), End::Ready));
    assert_eq!(members(&scenario), ["db-0", "db-1", "db-2"]);
}

#[test]
fn a_corrupt_member_is_replaced_and_writes_are_let_in_again() {
    for (size, corrupted) in [(3, "db-0"), (3, "db-1"), (5, "db-3")] {
        let corrupt: fn(&mut World) = match corrupted {
            // A corrupt leader raises the alarm for another member.
            "db-0" => |world| corrupt(world, "db-0", "db-1"),
            "db-1" => |world| corrupt(world, "db-1", "db-1"),
            _ => |world| corrupt(world, "db-3", "db-3"),
        };
        let scenario = vec![
            created(size),
            (Do::Hand(corrupt), End::Any),
            (Do::Passes(3), End::Ready),
        ];
        assert!(!members(&scenario).contains(&corrupted.to_owned()));
        assert!(!event_reasons(&scenario).contains(&"CorruptUndecided".to_owned()));
        play_with_faults("corrupt", &scenario, some(1));
    }
    let scenario = vec![
        created(1),
        (Do::Hand(|world| corrupt(world, "db-0", "db-0")), End::Any),
        (Do::Passes(40), End::Stalled("MemberCorrupt")),
    ];
    play(&scenario, plan).unwrap_or_else(|story| panic!("{story}"));
    // The hashes have no majority, so a user must decide which members are correct.
    let scenario = vec![
        created(5),
        (
            Do::Hand(|world| {
                for wrong in ["db-0", "db-1", "db-2"] {
                    corrupt(world, wrong, wrong);
                }
                let (space, _) = world.space("db-0");
                space.differ = true;
            }),
            End::Any,
        ),
        (Do::Passes(40), End::Stalled("CorruptUndecided")),
        (Do::Hand(|world| ask(world, "db-0,db-1,db-2")), End::Ready),
    ];
    assert_eq!(members(&scenario), ["db-3", "db-4", "db-5", "db-6", "db-7"]);
}

#[test]
fn a_full_database_is_made_smaller_and_writes_are_let_in_again() {
    let scenario = vec![
        created(3),
        (
            Do::Hand(|world| world.space("db-0").0.fill(100, 950)),
            End::Any,
        ),
        (Do::Passes(3), End::Ready),
    ];
    play_with_faults("no space", &scenario, from(1));
    // The database is full of live keys. A user must delete some, and the operator does the rest.
    let scenario = vec![
        created(3),
        (
            Do::Hand(|world| world.space("db-0").0.fill(950, 100)),
            End::Any,
        ),
        (Do::Passes(3), End::Stalled("NoSpace")),
        (
            Do::Hand(|world| world.space("db-0").0.fill(100, 950)),
            End::Any,
        ),
        (Do::Passes(3), End::Ready),
    ];
    play_with_faults("no space for keys", &scenario, some(1));
    // Other files fill the volume. The alarm returns, and the operator stops disarming it.
    let scenario = vec![
        created(3),
        (
            Do::Hand(|world| {
                let (space, member) = world.space("db-1");
                space.no_disk = Some(member);
            }),
            End::Any,
        ),
        (Do::Passes(20), End::Stalled("NoSpace")),
        (
            Do::Hand(|world| world.space("db-1").0.no_disk = None),
            End::Any,
        ),
        (Do::Passes(3), End::Ready),
    ];
    play(&scenario, plan).unwrap_or_else(|story| panic!("{story}"));
}

#[test]
fn clients_reach_no_member_of_another_cluster() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let scenario = vec![
            created(3),
            (Do::Hand(|world| world.graft_foreign_data("db-1")), End::Any),
            (Do::DeletePod("db-1-0"), End::Stalled("ClusterIDMismatch")),
        ];
        run.live(&scenario).await;
        let world = run.world.lock();
        let serving = |pod: &str| {
            let pod = world.store.get("pods", NAMESPACE, pod).unwrap();
            pod["metadata"]["labels"]["cairn.dev/serving"] == "true"
        };
        let all = ["db-0-0", "db-1-0", "db-2-0"].map(serving);
        assert_eq!(all, [true, false, true]);
    });
}

#[test]
fn a_disk_of_another_member_is_put_aside_and_kept() {
    let mut spec = sized(3);
    spec.storage.retain.on_replace = "0s".into();
    let scenario = vec![
        (Do::Create(spec), End::Ready),
        (Do::Hand(|world| world.mislabel_disk("db-1")), End::Any),
        (Do::DeletePod("db-1-0"), End::Any),
        (Do::Passes(10), End::Ready),
        (Do::Passes(50), End::Ready),
    ];
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&scenario).await;
        let world = run.world.lock();
        assert_eq!(world.names(), ["db-0", "db-2", "db-3"]);
        let claim = world.store.get("persistentvolumeclaims", NAMESPACE, "db-1");
        let notes = &claim.unwrap()["metadata"]["annotations"];
        assert_eq!(notes["cairn.dev/retired-by"], "ForeignData");
    });
    play_with_faults("foreign disk", &scenario, some(1));
}

fn corrupt(world: &mut World, wrong: &str, named: &str) {
    let named = world.space(named).1;
    let (space, wrong) = world.space(wrong);
    space.corrupt(wrong, named);
}

fn ask(world: &mut World, members: &str) {
    let change = |object: &mut serde_json::Value| {
        object["metadata"]["annotations"] = json!({ "cairn.dev/replace": members });
    };
    world.store.change("etcdclusters", NAMESPACE, NAME, change);
}

/// A restarted container keeps the broken mount.
#[test]
fn a_failing_volume_is_remounted_and_its_member_replaced_if_that_does_not_help() {
    for (mount, left) in [
        (true, ["db-0", "db-1", "db-2"]),
        (false, ["db-0", "db-2", "db-3"]),
    ] {
        let fail: fn(&mut World) = if mount {
            |world| world.break_disk("db-1", true)
        } else {
            |world| world.break_disk("db-1", false)
        };
        let scenario = vec![
            created(3),
            (Do::Hand(fail), End::Any),
            (Do::Passes(10), End::Ready),
        ];
        assert_eq!(play_to_end(&scenario).world.lock().names(), left);
        play_with_faults("a disk that fails", &scenario, some(1));
    }
    let scenario = vec![
        created(1),
        (Do::Hand(|world| world.break_disk("db-0", true)), End::Any),
        (Do::Passes(10), End::Ready),
    ];
    assert_eq!(play_to_end(&scenario).world.lock().names(), ["db-0"]);
}
