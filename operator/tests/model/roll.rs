//! Rolling updates: members are updated one by one, the leader last. If one does not come back, no healthy member is
//! updated.

use std::collections::BTreeMap;

use crds::{
    EtcdClusterSpec,
    cluster::{AntiAffinity, Image, LogLevel, MaintenanceWindow},
};
use k8s_openapi::{
    api::core::v1::{ResourceRequirements, Toleration},
    apimachinery::pkg::api::resource::Quantity,
};
use planner::{
    Settings,
    names::{DEFRAGMENT, RESTART},
};

use crate::model::{
    Do, End, NAME, Run, created, from, plan, play, play_to_end, play_with_faults, replicas,
    runtime, settings, sized, some,
    world::{CLOSED, NO_CLASS, NO_IMAGE, World},
};

pub type Change = fn(&mut EtcdClusterSpec);

const DEBUG: Change = |spec| spec.etcd.log_level = LogLevel::Debug;
const INFO: Change = |spec| spec.etcd.log_level = LogLevel::Info;
/// No server knows this flag.
const WRONG: Change = |spec| flag(spec, "frobnicate", "yes");
/// An invalid value, which the server reports with a different message.
const OUTSIDE: Change = |spec| flag(spec, "compact-hash-check-time", "0s");
const LOST: Change = |spec| {
    spec.image.get_or_insert_default().repository = Some(NO_IMAGE.into());
};
/// The spec after `kubectl patch` unsets the repository.
const FOUND: Change = |spec| spec.image = Some(Image::default());
const RIGHT: Change = |spec| spec.etcd.extra_args.clear();
/// Servers run out of memory with this limit.
const TIGHT: Change = |spec| memory(spec, "1Mi");
const ROOMY: Change = |spec| memory(spec, "4Gi");

fn flag(spec: &mut EtcdClusterSpec, name: &str, value: &str) {
    spec.etcd.extra_args = vec![crds::cluster::ExtraArg {
        name: name.into(),
        value: value.into(),
    }];
}

fn memory(spec: &mut EtcdClusterSpec, limit: &str) {
    let limit = BTreeMap::from([("memory".to_owned(), Quantity(limit.into()))]);
    spec.pod.resources = Some(ResourceRequirements {
        limits: Some(limit),
        ..ResourceRequirements::default()
    });
}

/// Kubernetes and the other members reach the pods, but the operator does not.
const CLOSE: Change = |spec| {
    spec.pod.labels.insert(CLOSED.into(), "yes".into());
};
const OPEN: Change = |spec| spec.pod.labels.clear();

/// The API server accepts this StatefulSet, but refuses its pods.
const UNCLASSED: Change = |spec| spec.pod.priority_class_name = Some(NO_CLASS.into());
const CLASSED: Change = |spec| spec.pod.priority_class_name = None;

/// UIDs of the pods, by their names.
fn pods(run: &Run) -> BTreeMap<String, String> {
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let pods = run.world.lock().store.all("pods").into_iter();
    pods.map(|pod| {
        (
            text(&pod["metadata"]["name"]),
            text(&pod["metadata"]["uid"]),
        )
    })
    .collect()
}

/// The pods that were recreated since `before`.
fn restarted(before: &BTreeMap<String, String>, run: &Run) -> Vec<String> {
    let now = pods(run).into_iter();
    let new = now.filter(|(name, uid)| before.get(name) != Some(uid));
    new.map(|(name, _)| name).collect()
}

fn expect_success(story: Result<impl Sized, String>) {
    if let Err(story) = story {
        panic!("{story}");
    }
}

#[test]
fn every_member_is_updated_and_the_leader_is_last() {
    let scenario = vec![created(3), (Do::Spec(DEBUG), End::Ready)];
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(3)]).await);
        let before = pods(&run);
        expect_success(run.play(&vec![(Do::Spec(DEBUG), End::Ready)]).await);
        assert_eq!(restarted(&before, &run), ["db-0-0", "db-1-0", "db-2-0"]);
        let world = run.world.lock();
        let evicted = world.log.iter().filter(|line| line.contains("/eviction"));
        let evicted: Vec<&str> = evicted.filter_map(|line| line.split('/').nth(6)).collect();
        assert_eq!(evicted, ["db-1-0", "db-2-0", "db-0-0"], "db-0 led");
    });
    play_with_faults("roll 3", &scenario, from(1));
    let scenario = vec![created(1), (Do::Spec(DEBUG), End::Ready)];
    play_with_faults("roll 1", &scenario, from(1));
}

#[test]
fn whatever_goes_into_a_pod_may_be_changed() {
    let changes: &[(&str, Change)] = &[
        ("a flag", |spec| {
            spec.etcd.extra_args = vec![crds::cluster::ExtraArg {
                name: "snapshot-count".into(),
                value: "5000".into(),
            }];
        }),
        ("quota", |spec| {
            spec.etcd.quota_backend_bytes = Some(Quantity("4Gi".into()))
        }),
        ("heartbeats", |spec| {
            spec.etcd.heartbeat_interval = Some(200)
        }),
        ("elections", |spec| spec.etcd.election_timeout = Some(3000)),
        ("requests", |spec| {
            spec.etcd.max_request_bytes = Some(2 << 20)
        }),
        ("transactions", |spec| spec.etcd.max_txn_ops = Some(256)),
        ("log", DEBUG),
        ("memory", ROOMY),
        ("annotations", |spec| {
            spec.pod.annotations.insert("team".into(), "a".into());
        }),
        ("nodes", |spec| {
            spec.pod.node_selector.insert("disk".into(), "fast".into());
        }),
        ("tolerations", |spec| {
            spec.pod.tolerations = vec![Toleration {
                key: Some("disk".into()),
                ..Toleration::default()
            }];
        }),
        ("a node each", |spec| {
            spec.pod.anti_affinity = AntiAffinity::Required
        }),
        ("priority", |spec| {
            spec.pod.priority_class_name = Some("high".into())
        }),
        ("account", |spec| {
            spec.pod.service_account_name = Some("db".into())
        }),
        ("time to end", |spec| {
            spec.pod.termination_grace_period_seconds = 60
        }),
        ("labels", |spec| {
            spec.pod.labels.insert("team".into(), "a".into());
        }),
        ("no labels", |spec| spec.pod.labels.clear()),
        ("image", |spec| {
            spec.image.get_or_insert_default().repository = Some("other".into())
        }),
        ("up", |spec| spec.version = Some("0.2.0".into())),
        ("down", |spec| spec.version = Some("0.1.9".into())),
    ];
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(3)]).await);
        for (what, change) in changes {
            let before = pods(&run);
            let played = run.play(&vec![(Do::Spec(*change), End::Ready)]).await;
            played.unwrap_or_else(|story| panic!("{what}: {story}"));
            assert_eq!(restarted(&before, &run).len(), 3, "{what}");
        }
        let world = run.world.lock();
        for pod in world.store.all("pods") {
            assert!(pod["metadata"]["labels"]["team"].is_null(), "{pod}");
            assert_eq!(pod["spec"]["containers"][0]["image"], "other:0.1.9");
        }
    });
}

#[test]
fn a_change_of_mind_in_the_middle_leads_to_the_newest_spec() {
    for passes in 1..60 {
        for (first, then, end) in [
            (DEBUG, INFO, End::Ready),
            (DEBUG, ROOMY, End::Ready),
            (ROOMY, WRONG, End::Stalled("InvalidExtraArgs")),
            (WRONG, RIGHT, End::Ready),
        ] {
            let scenario = vec![
                created(3),
                (Do::Spec(first), End::Any),
                (Do::Passes(passes), End::Any),
                (Do::Spec(then), end),
                (Do::Spec(RIGHT), End::Ready),
            ];
            expect_success(play(&scenario, plan));
        }
    }
}

#[test]
fn one_that_does_not_come_back_halts_the_others_until_the_spec_is_mended() {
    for (bad, reason, good, count) in [
        (WRONG, "InvalidExtraArgs", RIGHT, 1),
        (OUTSIDE, "InvalidExtraArgs", RIGHT, 1),
        (TIGHT, "UpdateHalted", ROOMY, 3),
        (LOST, "UpdateHalted", FOUND, 1),
    ] {
        runtime().block_on(async {
            let mut run = Run::new(plan);
            expect_success(run.play(&vec![created(3)]).await);
            let before = pods(&run);
            expect_success(run.play(&vec![(Do::Spec(bad), End::Stalled(reason))]).await);
            expect_success(
                run.play(&vec![(Do::Passes(200), End::Stalled(reason))])
                    .await,
            );
            assert_eq!(restarted(&before, &run), ["db-1-0"], "{reason}");
            expect_success(run.play(&vec![(Do::Spec(good), End::Ready)]).await);
            // Members that never got the change need no revert.
            assert_eq!(restarted(&before, &run).len(), count, "{reason}");
        });
        let scenario = vec![
            created(3),
            (Do::Spec(bad), End::Stalled(reason)),
            (Do::Spec(good), End::Ready),
        ];
        play_with_faults(reason, &scenario, some(1));
    }
}

/// Scale-in removes the failed member first. The next member would fail with the same change.
#[test]
fn a_change_stays_halted_when_the_member_that_showed_it_has_left() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(5)]).await);
        let before = pods(&run);
        let halted = || End::Stalled("UpdateHalted");
        let left = vec![
            (Do::Spec(TIGHT), halted()),
            (Do::Spec(replicas(3)), End::Any),
            (Do::Passes(200), halted()),
        ];
        expect_success(run.play(&left).await);
        assert_eq!(run.world.lock().counts(), (3, 0));
        assert_eq!(restarted(&before, &run).len(), 0);
        // A user requests a retry.
        let again = vec![
            (Do::Annotate(RESTART, Some("again")), End::Any),
            (Do::Passes(200), halted()),
        ];
        expect_success(run.play(&again).await);
        assert_eq!(restarted(&before, &run).len(), 1);
        expect_success(run.play(&vec![(Do::Spec(ROOMY), End::Ready)]).await);
    });
}

/// The kubelet reports it within seconds, while the user that changed the spec is still watching.
#[test]
fn a_missing_image_is_reported_within_two_minutes() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(3)]).await);
        let began = run.world.lock().now();
        expect_success(
            run.play(&vec![(Do::Spec(LOST), End::Stalled("UpdateHalted"))])
                .await,
        );
        let took = run.world.lock().now().duration_since(began);
        assert!(took.as_secs() < 120, "{took}");
    });
}

#[test]
fn one_that_no_node_takes_halts_the_others_too() {
    let scenario = vec![
        created(3),
        (
            Do::Hand(|world| _ = world.frozen.insert("db-1".to_owned())),
            End::Any,
        ),
        (Do::Spec(DEBUG), End::Stalled("UpdateHalted")),
        (Do::Hand(|world| world.frozen.clear()), End::Ready),
    ];
    play_with_faults("not scheduled", &scenario, some(2));
}

#[test]
fn one_that_gets_no_pod_halts_the_others_until_the_spec_is_mended() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(3)]).await);
        let before = pods(&run);
        let halted = || End::Stalled("UpdateHalted");
        expect_success(run.play(&vec![(Do::Spec(UNCLASSED), halted())]).await);
        expect_success(run.play(&vec![(Do::Passes(200), halted())]).await);
        let left: Vec<String> = pods(&run).into_keys().collect();
        assert_eq!(left, ["db-0-0", "db-2-0"]);
        expect_success(run.play(&vec![(Do::Spec(CLASSED), End::Ready)]).await);
        assert_eq!(restarted(&before, &run), ["db-1-0"]);
    });
    let scenario = vec![
        created(3),
        (Do::Spec(UNCLASSED), End::Stalled("UpdateHalted")),
        (Do::Spec(CLASSED), End::Ready),
    ];
    play_with_faults("no pod", &scenario, some(1));
    // The same problem from the creation on, for the first member and for those that join.
    for replicas in [1, 3] {
        let mut spec = sized(replicas);
        UNCLASSED(&mut spec);
        let scenario = vec![
            (Do::Create(spec), End::Stalled("PodNotMade")),
            (Do::Spec(CLASSED), End::Ready),
        ];
        play_with_faults("created without a pod", &scenario, some(0));
    }
    // The only member fails, and the quorum with it.
    let scenario = vec![
        created(1),
        (Do::Spec(UNCLASSED), End::Stalled("PodNotMade")),
        (Do::Spec(CLASSED), End::Ready),
    ];
    play_with_faults("the only one gets no pod", &scenario, some(1));
}

#[test]
fn one_that_does_not_let_the_operator_in_halts_the_others_until_the_spec_is_mended() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&vec![created(3)]).await;
        let before = pods(&run);
        let halted = || End::Stalled("UpdateHalted");
        let closed = vec![(Do::Spec(CLOSE), halted()), (Do::Passes(200), halted())];
        run.live(&closed).await;
        assert_eq!(restarted(&before, &run), ["db-1-0"]);
        run.live(&vec![(Do::Spec(OPEN), End::Ready)]).await;
        assert_eq!(restarted(&before, &run), ["db-1-0"]);
    });
    let scenario = vec![
        created(3),
        (Do::Spec(CLOSE), End::Stalled("UpdateHalted")),
        (Do::Spec(OPEN), End::Ready),
    ];
    play_with_faults("closed to the operator", &scenario, some(1));
    let alone = || End::Stalled("MemberOutOfReach");
    let scenario = vec![
        created(1),
        (Do::Spec(CLOSE), alone()),
        (Do::Spec(OPEN), End::Ready),
    ];
    play_with_faults("the only one is closed", &scenario, some(1));
    for replicas in [1, 3] {
        let mut spec = sized(replicas);
        CLOSE(&mut spec);
        let scenario = vec![(Do::Create(spec), alone()), (Do::Spec(OPEN), End::Ready)];
        play_with_faults("created closed", &scenario, some(0));
    }
}

#[test]
fn a_missing_image_is_reported_for_new_members_too() {
    let lacking = || End::Stalled("PodNotRunning");
    for replicas in [1, 3] {
        let mut spec = sized(replicas);
        LOST(&mut spec);
        let scenario = vec![(Do::Create(spec), lacking()), (Do::Spec(FOUND), End::Ready)];
        play_with_faults("created without an image", &scenario, some(0));
    }
    let scenario = vec![
        created(1),
        (Do::Hand(|world| world.gone_image = Some("cairn")), End::Any),
        (Do::Spec(replicas(3)), lacking()),
        (Do::Hand(|world| world.gone_image = None), End::Ready),
    ];
    play_with_faults("grows without an image", &scenario, some(2));
}

#[test]
fn a_change_reaches_members_that_do_not_run_without_it() {
    // The spec is wrong from the creation on.
    for replicas in [1, 3] {
        let mut spec = sized(replicas);
        WRONG(&mut spec);
        let scenario = vec![
            (Do::Create(spec), End::Stalled("InvalidExtraArgs")),
            (Do::Spec(RIGHT), End::Ready),
        ];
        play_with_faults("created with a wrong flag", &scenario, some(0));
    }
    // All members fail at once. There is no quorum, and the PodDisruptionBudget would allow no eviction.
    let scenario = vec![
        created(3),
        (Do::Hunger, End::Any),
        (Do::Passes(20), End::Any),
        (Do::Spec(ROOMY), End::Ready),
    ];
    play_with_faults("all out of memory", &scenario, some(3));
    // The update does not wait for a member whose PVC is gone, because no spec can fix it.
    let scenario = vec![
        created(5),
        (Do::Spec(WRONG), End::Stalled("InvalidExtraArgs")),
        (Do::DeleteClaim("db-3"), End::Any),
        (Do::DeletePod("db-3-0"), End::Any),
        (Do::Spec(RIGHT), End::Ready),
    ];
    play_with_faults("wrong flag and lost disk", &scenario, some(4));
}

#[test]
fn the_spec_holds_changes_back() {
    let paused: Change = |spec| {
        DEBUG(spec);
        spec.update.paused = true;
    };
    let canary: Change = |spec| {
        spec.update.paused = false;
        spec.update.canary.pause_after_canary = true;
    };
    let soak: Change = |spec| {
        spec.update.canary.pause_after_canary = false;
        spec.update.canary.soak_seconds = 3600;
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(3)]).await);
        let before = pods(&run);
        expect_success(
            run.play(&vec![(Do::Spec(paused), End::Rests("UpdatePaused"))])
                .await,
        );
        assert_eq!(restarted(&before, &run).len(), 0);
        expect_success(
            run.play(&vec![(Do::Spec(canary), End::Rests("CanaryPaused"))])
                .await,
        );
        assert_eq!(restarted(&before, &run), ["db-1-0"]);
        let began = run.world.lock().now();
        expect_success(
            run.play(&vec![
                (Do::Spec(soak), End::Any),
                (Do::Passes(600), End::Any),
            ])
            .await,
        );
        assert_eq!(restarted(&before, &run), ["db-1-0"]);
        expect_success(run.play(&vec![(Do::Passes(1), End::Ready)]).await);
        assert_eq!(restarted(&before, &run).len(), 3);
        let took = run.world.lock().now().duration_since(began);
        assert!(took.as_secs() > 3000, "{took}");
    });
}

/// A revert to the settings that the other members still run skips the canary wait.
#[test]
fn a_revert_skips_the_canary_wait() {
    let paused: Change = |spec| {
        DEBUG(spec);
        spec.update.canary.pause_after_canary = true;
    };
    let soaking: Change = |spec| {
        DEBUG(spec);
        spec.update.canary.soak_seconds = 36000;
    };
    for (canary, trial) in [(paused, End::Rests("CanaryPaused")), (soaking, End::Any)] {
        let scenario = vec![
            created(3),
            (Do::Spec(canary), trial),
            (Do::Passes(40), trial),
            // A further change that is no revert is tried on the same canary.
            (Do::Spec(ROOMY), trial),
            (Do::Passes(40), trial),
            // A drained member returns with its old settings.
            (Do::DeletePod("db-2-0"), trial),
            (Do::Passes(10), trial),
            (
                Do::Spec(|spec| {
                    INFO(spec);
                    spec.pod.resources = None;
                }),
                End::Any,
            ),
            (Do::Passes(40), End::Ready),
        ];
        play_with_faults("a canary that was wrong", &scenario, some(7));
    }
}

/// The number of pods that have the change [`DEBUG`].
fn debugging(run: &Run) -> usize {
    let pods = run.world.lock().store.all("pods").into_iter();
    let flags = pods.map(|pod| pod["spec"]["containers"][0]["args"].to_string());
    flags.filter(|flags| flags.contains("debug")).count()
}

/// The volumes are local, so drained members wait for their nodes.
#[test]
fn a_paused_update_reaches_no_drained_member() {
    let canary: Change = |spec| {
        DEBUG(spec);
        spec.update.canary.pause_after_canary = true;
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let held = || End::Rests("CanaryPaused");
        let scenario = vec![
            created(3),
            (Do::Hand(World::keep_disks_on_nodes), End::Any),
            (Do::Spec(canary), held()),
        ];
        run.live(&scenario).await;
        for pod in ["db-0-0", "db-1-0", "db-2-0"] {
            let scenario = vec![
                (Do::Cordon(pod), End::Any),
                (Do::DeletePod(pod), End::Any),
                // The update is not blamed for this, even on the canary.
                (Do::Passes(100), End::Stalled("PodUnschedulable")),
                (Do::Hand(World::uncordon_all), held()),
            ];
            run.live(&scenario).await;
            assert_eq!(debugging(&run), 1, "{}", run.story(pod));
        }
    });
}

/// The members on running nodes are updated while one still waits for its node.
#[test]
fn a_drained_member_does_not_block_the_update_of_others() {
    let mut scenario = vec![
        created(3),
        (Do::Hand(World::keep_disks_on_nodes), End::Any),
        (Do::Cordon("db-0-0"), End::Any),
        (Do::DeletePod("db-0-0"), End::Any),
        (Do::Hunger, End::Any),
        (Do::Passes(20), End::Any),
        (Do::Spec(ROOMY), End::Any),
        (Do::Passes(40), End::Any),
    ];
    let run = play_to_end(&scenario);
    let status = run.world.lock().cluster(NAME).unwrap().status.unwrap();
    assert_eq!(status.ready_replicas, 2, "{}", run.story("no quorum"));
    scenario.push((Do::Hand(World::uncordon_all), End::Ready));
    play_with_faults("drained and out of memory", &scenario, some(6));
}

/// The replacement has the change, but the update of the next member still needs approval.
#[test]
fn a_canary_is_waited_for_also_when_another_member_is_replaced() {
    let canary: Change = |spec| {
        DEBUG(spec);
        spec.update.canary.pause_after_canary = true;
    };
    let apply: Change = |spec| spec.update.canary.pause_after_canary = false;
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(3)]).await);
        let before = pods(&run);
        let scenario = vec![
            (Do::Spec(canary), End::Rests("CanaryPaused")),
            (Do::DeleteClaim("db-2"), End::Any),
            (Do::DeletePod("db-2-0"), End::Rests("CanaryPaused")),
            (Do::Passes(40), End::Rests("CanaryPaused")),
        ];
        expect_success(run.play(&scenario).await);
        assert_eq!(restarted(&before, &run), ["db-1-0", "db-3-0"]);
        expect_success(run.play(&vec![(Do::Spec(apply), End::Ready)]).await);
        assert_eq!(restarted(&before, &run).len(), 3);
    });
}

#[test]
fn no_member_gets_a_quota_that_its_data_exceed() {
    let tight: Change = |spec| {
        spec.etcd.quota_backend_bytes = Some(Quantity("512Mi".into()));
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(3)]).await);
        let before = pods(&run);
        let scenario = vec![
            (Do::Free("db-0", 700), End::Any),
            (Do::Spec(tight), End::Stalled("QuotaTooSmall")),
            (Do::Passes(40), End::Stalled("QuotaTooSmall")),
        ];
        expect_success(run.play(&scenario).await);
        assert_eq!(restarted(&before, &run).len(), 0);
        let scenario = vec![(Do::Annotate(DEFRAGMENT, Some("now")), End::Ready)];
        expect_success(run.play(&scenario).await);
        assert_eq!(restarted(&before, &run).len(), 3);
    });
}

#[test]
fn members_are_restarted_on_request() {
    let scenario = vec![
        created(3),
        (Do::Annotate(RESTART, Some("today")), End::Ready),
    ];
    play_with_faults("restart", &scenario, some(1));
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(3)]).await);
        for (asked, count) in [(Some("today"), 3), (None, 0), (Some("tomorrow"), 3)] {
            let before = pods(&run);
            expect_success(
                run.play(&vec![(Do::Annotate(RESTART, asked), End::Ready)])
                    .await,
            );
            assert_eq!(restarted(&before, &run).len(), count, "{asked:?}");
        }
    });
}

#[test]
fn a_new_operator_restarts_no_member() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(3)]).await);
        let before = pods(&run);
        let newer = Settings {
            server_image: "elsewhere/cairn".into(),
            version: "0.2.0".into(),
            ..settings()
        };
        run.context = Run::operator_with(&run.world, plan, newer);
        expect_success(
            run.play(&vec![(Do::Passes(60), End::Rests("RestartPending"))])
                .await,
        );
        expect_success(
            run.play(&vec![(Do::WipeStatus, End::Rests("RestartPending"))])
                .await,
        );
        assert_eq!(restarted(&before, &run).len(), 0);
        // The user's next change also applies the pending one.
        expect_success(
            run.play(&vec![(Do::Spec(DEBUG), End::Rests("AllMembersUpdated"))])
                .await,
        );
        for pod in run.world.lock().store.all("pods") {
            let image = &pod["spec"]["containers"][0]["image"];
            assert_eq!(image, "elsewhere/cairn:0.1.0");
        }
    });
}

/// Replaces the operator with one that uses this server image.
fn install(run: &mut Run, server_image: &str) {
    let other = Settings {
        server_image: server_image.into(),
        ..settings()
    };
    run.context = Run::operator_with(&run.world, plan, other);
}

#[test]
fn members_whose_image_is_not_there_take_the_one_of_the_next_operator() {
    runtime().block_on(async {
        for replicas in [1, 3] {
            let mut run = Run::new(plan);
            install(&mut run, NO_IMAGE);
            run.live(&vec![(Do::Create(sized(replicas)), End::Any)])
                .await;
            run.live(&vec![(Do::Passes(100), End::Any)]).await;
            assert_eq!(run.world.lock().counts(), (0, 0));
            install(&mut run, "cairn");
            run.live(&vec![(Do::Passes(1), End::Ready)]).await;
        }
    });
}

/// For example, the registry moves, and then a node is drained.
#[test]
fn only_a_member_that_lost_its_pod_takes_the_image_of_the_next_operator() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.live(&vec![created(3)]).await;
        let before = pods(&run);
        run.world.lock().gone_image = Some("cairn:");
        install(&mut run, "elsewhere/cairn");
        let pending = || End::Rests("RestartPending");
        run.live(&vec![(Do::Passes(60), pending())]).await;
        assert_eq!(restarted(&before, &run).len(), 0);
        run.live(&vec![(Do::DeletePod("db-1-0"), pending())]).await;
        run.live(&vec![(Do::Passes(60), End::Ready)]).await;
        assert_eq!(restarted(&before, &run), ["db-1-0"]);
        // All members lose their pods, so there is no quorum to query.
        let asleep = (Do::Spec(|spec| spec.hibernated = true), End::Asleep);
        let awake = (Do::Spec(|spec| spec.hibernated = false), End::Ready);
        run.live(&vec![asleep, awake]).await;
    });
}

/// A window of ten minutes at half past each hour.
pub const WINDOWS: Change = |spec| {
    spec.maintenance_windows = vec![MaintenanceWindow {
        schedule: "30 * * * *".into(),
        time_zone: None,
        duration: "10m".into(),
    }];
};

/// Whether a window of [`WINDOWS`] is open in the model.
pub fn is_open(run: &Run) -> bool {
    let minute = run.world.lock().now().as_second() / 60 % 60;
    (30..40).contains(&minute)
}

#[test]
fn what_a_new_operator_adds_comes_in_a_maintenance_window() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(
            run.play(&vec![created(3), (Do::Spec(WINDOWS), End::Ready)])
                .await,
        );
        let newer = Settings {
            server_image: "elsewhere/cairn".into(),
            ..settings()
        };
        run.context = Run::operator_with(&run.world, plan, newer);
        let before = pods(&run);
        let mut count = 0;
        while count < 3 {
            run.pass().await;
            let now = restarted(&before, &run).len();
            assert!(now == count || is_open(&run), "{}", run.story("too early"));
            count = now;
            let hour = run.world.lock().tick < 3600 / 5;
            assert!(hour, "{}", run.story("the window went by"));
        }
        expect_success(
            run.play(&vec![(Do::Passes(1), End::Rests("AllMembersUpdated"))])
                .await,
        );
    });
}

#[test]
fn changes_wait_for_a_window_where_the_spec_says_so() {
    let waiting: Change = |spec| {
        WINDOWS(spec);
        spec.update.only_in_windows = true;
        DEBUG(spec);
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        expect_success(run.play(&vec![created(3)]).await);
        let before = pods(&run);
        expect_success(
            run.play(&vec![(Do::Spec(waiting), End::Rests("AwaitingWindow"))])
                .await,
        );
        assert_eq!(restarted(&before, &run).len(), 0);
        while !is_open(&run) {
            run.pass().await;
        }
        assert_eq!(restarted(&before, &run).len(), 0);
        expect_success(run.play(&vec![(Do::Passes(1), End::Ready)]).await);
        assert_eq!(restarted(&before, &run).len(), 3);
        // A requested restart does not wait for a window.
        while is_open(&run) {
            run.pass().await;
        }
        expect_success(
            run.play(&vec![(Do::Spec(INFO), End::Rests("AwaitingWindow"))])
                .await,
        );
        expect_success(
            run.play(&vec![(Do::Annotate(RESTART, Some("now")), End::Ready)])
                .await,
        );
        assert!(!is_open(&run));
    });
}

#[test]
fn a_status_wiped_in_the_middle_of_a_change_is_no_harm() {
    for passes in 1..60 {
        let scenario = vec![
            created(3),
            (
                Do::Spec(|spec| spec.version = Some("0.2.0".into())),
                End::Any,
            ),
            (Do::Passes(passes), End::Any),
            (Do::WipeStatus, End::Ready),
        ];
        expect_success(play(&scenario, plan));
    }
}
