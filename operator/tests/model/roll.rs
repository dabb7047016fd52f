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
    plan::plan,
};

use crate::model::{
    faults::{Faults, play_with_faults},
    operator_settings,
    scenario::{Action, Expect, SpecEdit, cluster_spec, create_cluster},
    simulation::{Simulation, play_to_end, runtime},
    world::{
        BLOCK_OPERATOR_LABEL, MISSING_IMAGE, MISSING_PRIORITY_CLASS, TICK_SECONDS, World, string_of,
    },
};

const LOG_DEBUG: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Debug;
const LOG_INFO: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Info;
/// No server knows this flag.
const ADD_UNKNOWN_FLAG: SpecEdit = |spec| set_flag(spec, "frobnicate", "yes");
/// An invalid value, which the server reports with a different message.
const ADD_INVALID_FLAG_VALUE: SpecEdit = |spec| set_flag(spec, "compact-hash-check-time", "0s");
const USE_MISSING_IMAGE: SpecEdit = |spec| {
    spec.image.get_or_insert_default().repository = Some(MISSING_IMAGE.into());
};
/// The spec after `kubectl patch` unsets the repository.
const USE_DEFAULT_IMAGE: SpecEdit = |spec| spec.image = Some(Image::default());
const REMOVE_FLAGS: SpecEdit = |spec| spec.etcd.extra_args.clear();
/// Servers run out of memory with this limit.
const TOO_LITTLE_MEMORY: SpecEdit = |spec| set_memory_limit(spec, "1Mi");
const ENOUGH_MEMORY: SpecEdit = |spec| set_memory_limit(spec, "4Gi");

fn set_flag(spec: &mut EtcdClusterSpec, name: &str, value: &str) {
    spec.etcd.extra_args = vec![crds::cluster::ExtraArg {
        name: name.into(),
        value: value.into(),
    }];
}

fn set_memory_limit(spec: &mut EtcdClusterSpec, limit: &str) {
    let limit = BTreeMap::from([("memory".to_owned(), Quantity(limit.into()))]);
    spec.pod.resources = Some(ResourceRequirements {
        limits: Some(limit),
        ..ResourceRequirements::default()
    });
}

/// Kubernetes and the other members reach the pods, but the operator does not.
const BLOCK_OPERATOR: SpecEdit = |spec| {
    spec.pod
        .labels
        .insert(BLOCK_OPERATOR_LABEL.into(), "yes".into());
};
const UNBLOCK_OPERATOR: SpecEdit = |spec| spec.pod.labels.clear();

/// The API server accepts this StatefulSet, but refuses its pods.
const USE_MISSING_PRIORITY_CLASS: SpecEdit =
    |spec| spec.pod.priority_class_name = Some(MISSING_PRIORITY_CLASS.into());
const UNSET_PRIORITY_CLASS: SpecEdit = |spec| spec.pod.priority_class_name = None;

/// UIDs of the pods, by their names.
fn pod_uids(sim: &Simulation) -> BTreeMap<String, String> {
    sim.world
        .lock()
        .store
        .all("pods")
        .into_iter()
        .map(|pod| {
            (
                string_of(&pod["metadata"]["name"]),
                string_of(&pod["metadata"]["uid"]),
            )
        })
        .collect()
}

/// The pods that were recreated since `before`.
fn restarted_since(before: &BTreeMap<String, String>, sim: &Simulation) -> Vec<String> {
    pod_uids(sim)
        .into_iter()
        .filter(|(name, uid)| before.get(name) != Some(uid))
        .map(|(name, _)| name)
        .collect()
}

#[test]
fn rolling_update_restarts_leader_last() {
    let scenario = vec![
        create_cluster(3),
        (Action::EditSpec(LOG_DEBUG), Expect::Ready),
    ];
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        let before = pod_uids(&sim);
        sim.play(&vec![(Action::EditSpec(LOG_DEBUG), Expect::Ready)])
            .await;
        assert_eq!(
            restarted_since(&before, &sim),
            ["db-0-0", "db-1-0", "db-2-0"]
        );

        let world = sim.world.lock();
        let evicted = world.log.iter().filter(|line| line.contains("/eviction"));
        // The seventh part of the request's path is the pod's name.
        let evicted: Vec<&str> = evicted.filter_map(|line| line.split('/').nth(6)).collect();
        assert_eq!(evicted, ["db-1-0", "db-2-0", "db-0-0"], "db-0 led");
    });

    play_with_faults("roll 3", &scenario, Faults::from_step(1));
    let scenario = vec![
        create_cluster(1),
        (Action::EditSpec(LOG_DEBUG), Expect::Ready),
    ];
    play_with_faults("roll 1", &scenario, Faults::from_step(1));
}

#[test]
fn every_pod_setting_restarts_all_members() {
    let changes: &[(&str, SpecEdit)] = &[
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
        ("log", LOG_DEBUG),
        ("memory", ENOUGH_MEMORY),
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
        ("anti-affinity", |spec| {
            spec.pod.anti_affinity = AntiAffinity::Required
        }),
        ("priority", |spec| {
            spec.pod.priority_class_name = Some("high".into())
        }),
        ("account", |spec| {
            spec.pod.service_account_name = Some("db".into())
        }),
        ("grace period", |spec| {
            spec.pod.termination_grace_period_seconds = 60
        }),
        ("labels", |spec| {
            spec.pod.labels.insert("team".into(), "a".into());
        }),
        ("no labels", |spec| spec.pod.labels.clear()),
        ("image", |spec| {
            spec.image.get_or_insert_default().repository = Some("other".into())
        }),
        ("upgrade", |spec| spec.version = Some("0.2.0".into())),
        ("downgrade", |spec| spec.version = Some("0.1.9".into())),
    ];

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        for (setting, change) in changes {
            let before = pod_uids(&sim);
            let result = sim
                .try_play(&vec![(Action::EditSpec(*change), Expect::Ready)])
                .await;
            result.unwrap_or_else(|report| panic!("{setting}: {report}"));
            assert_eq!(restarted_since(&before, &sim).len(), 3, "{setting}");
        }

        let world = sim.world.lock();
        for pod in world.store.all("pods") {
            assert!(pod["metadata"]["labels"]["team"].is_null(), "{pod}");
            assert_eq!(pod["spec"]["containers"][0]["image"], "other:0.1.9");
        }
    });
}

#[test]
fn spec_change_during_update_converges() {
    for passes in 1..60 {
        for (first, second, expected) in [
            (LOG_DEBUG, LOG_INFO, Expect::Ready),
            (LOG_DEBUG, ENOUGH_MEMORY, Expect::Ready),
            (
                ENOUGH_MEMORY,
                ADD_UNKNOWN_FLAG,
                Expect::Stalled("InvalidExtraArgs"),
            ),
            (ADD_UNKNOWN_FLAG, REMOVE_FLAGS, Expect::Ready),
        ] {
            let scenario = vec![
                create_cluster(3),
                (Action::EditSpec(first), Expect::Anything),
                (Action::Reconcile(passes), Expect::Anything),
                (Action::EditSpec(second), expected),
                (Action::EditSpec(REMOVE_FLAGS), Expect::Ready),
            ];
            play_to_end(&scenario);
        }
    }
}

#[test]
fn crashing_member_halts_rolling_update() {
    for (mistake, reason, correction, expected_restarts) in [
        (ADD_UNKNOWN_FLAG, "InvalidExtraArgs", REMOVE_FLAGS, 1),
        (ADD_INVALID_FLAG_VALUE, "InvalidExtraArgs", REMOVE_FLAGS, 1),
        (TOO_LITTLE_MEMORY, "UpdateHalted", ENOUGH_MEMORY, 3),
        (USE_MISSING_IMAGE, "UpdateHalted", USE_DEFAULT_IMAGE, 1),
    ] {
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.play(&vec![create_cluster(3)]).await;
            let before = pod_uids(&sim);
            sim.play(&vec![(Action::EditSpec(mistake), Expect::Stalled(reason))])
                .await;
            sim.play(&vec![(Action::Reconcile(200), Expect::Stalled(reason))])
                .await;
            assert_eq!(restarted_since(&before, &sim), ["db-1-0"], "{reason}");
            sim.play(&vec![(Action::EditSpec(correction), Expect::Ready)])
                .await;
            // Members that never got the change need no revert.
            assert_eq!(
                restarted_since(&before, &sim).len(),
                expected_restarts,
                "{reason}"
            );
        });

        let scenario = vec![
            create_cluster(3),
            (Action::EditSpec(mistake), Expect::Stalled(reason)),
            (Action::EditSpec(correction), Expect::Ready),
        ];
        play_with_faults(reason, &scenario, Faults::sparse_from_step(1));
    }
}

/// Scale-in removes the failed member first. The next member would fail with the same change.
#[test]
fn update_stays_halted_after_scale_in() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(5)]).await;
        let before = pod_uids(&sim);
        let halted = || Expect::Stalled("UpdateHalted");
        let halt_and_scale_in = vec![
            (Action::EditSpec(TOO_LITTLE_MEMORY), halted()),
            (Action::ScaleTo(3), Expect::Anything),
            (Action::Reconcile(200), halted()),
        ];
        sim.play(&halt_and_scale_in).await;
        assert_eq!(sim.world.lock().voters_and_learners(), (3, 0));
        assert_eq!(restarted_since(&before, &sim).len(), 0);

        // A user requests a retry.
        let retry = vec![
            (Action::Annotate(RESTART, Some("again")), Expect::Anything),
            (Action::Reconcile(200), halted()),
        ];
        sim.play(&retry).await;
        assert_eq!(restarted_since(&before, &sim).len(), 1);
        sim.play(&vec![(Action::EditSpec(ENOUGH_MEMORY), Expect::Ready)])
            .await;
    });
}

/// The kubelet reports it within seconds, while the user that changed the spec is still watching.
#[test]
fn a_missing_image_is_reported_within_two_minutes() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        let started_at = sim.world.lock().now();
        sim.play(&vec![(
            Action::EditSpec(USE_MISSING_IMAGE),
            Expect::Stalled("UpdateHalted"),
        )])
        .await;
        let took = sim.world.lock().now().duration_since(started_at);
        assert!(took.as_secs() < 120, "{took}");
    });
}

#[test]
fn unschedulable_member_halts_rolling_update() {
    let scenario = vec![
        create_cluster(3),
        (
            Action::Mutate(|world| world.block_pod_start("db-1")),
            Expect::Anything,
        ),
        (Action::EditSpec(LOG_DEBUG), Expect::Stalled("UpdateHalted")),
        (Action::Mutate(World::unblock_pod_starts), Expect::Ready),
    ];
    play_with_faults("not scheduled", &scenario, Faults::sparse_from_step(2));
}

#[test]
fn refused_pod_halts_rolling_update() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        let before = pod_uids(&sim);
        let halted = || Expect::Stalled("UpdateHalted");
        sim.play(&vec![(
            Action::EditSpec(USE_MISSING_PRIORITY_CLASS),
            halted(),
        )])
        .await;
        sim.play(&vec![(Action::Reconcile(200), halted())]).await;
        let remaining: Vec<String> = pod_uids(&sim).into_keys().collect();
        assert_eq!(remaining, ["db-0-0", "db-2-0"]);
        sim.play(&vec![(
            Action::EditSpec(UNSET_PRIORITY_CLASS),
            Expect::Ready,
        )])
        .await;
        assert_eq!(restarted_since(&before, &sim), ["db-1-0"]);
    });

    let scenario = vec![
        create_cluster(3),
        (
            Action::EditSpec(USE_MISSING_PRIORITY_CLASS),
            Expect::Stalled("UpdateHalted"),
        ),
        (Action::EditSpec(UNSET_PRIORITY_CLASS), Expect::Ready),
    ];
    play_with_faults("no pod", &scenario, Faults::sparse_from_step(1));

    // The same problem from the creation on, for the first member and for those that join.
    for replicas in [1, 3] {
        let mut spec = cluster_spec(replicas);
        USE_MISSING_PRIORITY_CLASS(&mut spec);
        let scenario = vec![
            (Action::CreateCluster(spec), Expect::Stalled("PodNotMade")),
            (Action::EditSpec(UNSET_PRIORITY_CLASS), Expect::Ready),
        ];
        play_with_faults(
            "created without a pod",
            &scenario,
            Faults::sparse_from_step(0),
        );
    }

    // The only member fails, and the quorum with it.
    let scenario = vec![
        create_cluster(1),
        (
            Action::EditSpec(USE_MISSING_PRIORITY_CLASS),
            Expect::Stalled("PodNotMade"),
        ),
        (Action::EditSpec(UNSET_PRIORITY_CLASS), Expect::Ready),
    ];
    play_with_faults(
        "single member gets no pod",
        &scenario,
        Faults::sparse_from_step(1),
    );
}

#[test]
fn unreachable_member_halts_rolling_update() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        let before = pod_uids(&sim);
        let halted = || Expect::Stalled("UpdateHalted");
        let blocked = vec![
            (Action::EditSpec(BLOCK_OPERATOR), halted()),
            (Action::Reconcile(200), halted()),
        ];
        sim.play(&blocked).await;
        assert_eq!(restarted_since(&before, &sim), ["db-1-0"]);
        sim.play(&vec![(Action::EditSpec(UNBLOCK_OPERATOR), Expect::Ready)])
            .await;
        assert_eq!(restarted_since(&before, &sim), ["db-1-0"]);
    });

    let scenario = vec![
        create_cluster(3),
        (
            Action::EditSpec(BLOCK_OPERATOR),
            Expect::Stalled("UpdateHalted"),
        ),
        (Action::EditSpec(UNBLOCK_OPERATOR), Expect::Ready),
    ];
    play_with_faults(
        "unreachable for the operator",
        &scenario,
        Faults::sparse_from_step(1),
    );

    let unreachable = || Expect::Stalled("MemberOutOfReach");
    let scenario = vec![
        create_cluster(1),
        (Action::EditSpec(BLOCK_OPERATOR), unreachable()),
        (Action::EditSpec(UNBLOCK_OPERATOR), Expect::Ready),
    ];
    play_with_faults(
        "single member unreachable",
        &scenario,
        Faults::sparse_from_step(1),
    );

    for replicas in [1, 3] {
        let mut spec = cluster_spec(replicas);
        BLOCK_OPERATOR(&mut spec);
        let scenario = vec![
            (Action::CreateCluster(spec), unreachable()),
            (Action::EditSpec(UNBLOCK_OPERATOR), Expect::Ready),
        ];
        play_with_faults(
            "created unreachable",
            &scenario,
            Faults::sparse_from_step(0),
        );
    }
}

#[test]
fn missing_image_is_reported_for_new_members() {
    let not_running = || Expect::Stalled("PodNotRunning");
    for replicas in [1, 3] {
        let mut spec = cluster_spec(replicas);
        USE_MISSING_IMAGE(&mut spec);
        let scenario = vec![
            (Action::CreateCluster(spec), not_running()),
            (Action::EditSpec(USE_DEFAULT_IMAGE), Expect::Ready),
        ];
        play_with_faults(
            "created without an image",
            &scenario,
            Faults::sparse_from_step(0),
        );
    }

    let scenario = vec![
        create_cluster(1),
        (
            Action::Mutate(|world| world.unpullable_image = Some("cairn")),
            Expect::Anything,
        ),
        (Action::ScaleTo(3), not_running()),
        (
            Action::Mutate(|world| world.unpullable_image = None),
            Expect::Ready,
        ),
    ];
    play_with_faults(
        "grows without an image",
        &scenario,
        Faults::sparse_from_step(2),
    );
}

#[test]
fn corrected_spec_reaches_failed_members() {
    // The spec is wrong from the creation on.
    for replicas in [1, 3] {
        let mut spec = cluster_spec(replicas);
        ADD_UNKNOWN_FLAG(&mut spec);
        let scenario = vec![
            (
                Action::CreateCluster(spec),
                Expect::Stalled("InvalidExtraArgs"),
            ),
            (Action::EditSpec(REMOVE_FLAGS), Expect::Ready),
        ];
        play_with_faults(
            "created with a wrong flag",
            &scenario,
            Faults::sparse_from_step(0),
        );
    }

    // All members fail at once. There is no quorum, and the PodDisruptionBudget would allow no eviction.
    let scenario = vec![
        create_cluster(3),
        (Action::OomKillServers, Expect::Anything),
        (Action::Reconcile(20), Expect::Anything),
        (Action::EditSpec(ENOUGH_MEMORY), Expect::Ready),
    ];
    play_with_faults("all out of memory", &scenario, Faults::sparse_from_step(3));

    // The update does not wait for a member whose PVC is gone, because no spec can fix it.
    let scenario = vec![
        create_cluster(5),
        (
            Action::EditSpec(ADD_UNKNOWN_FLAG),
            Expect::Stalled("InvalidExtraArgs"),
        ),
        (Action::DeletePvc("db-3"), Expect::Anything),
        (Action::DeletePod("db-3-0"), Expect::Anything),
        (Action::EditSpec(REMOVE_FLAGS), Expect::Ready),
    ];
    play_with_faults(
        "wrong flag and lost disk",
        &scenario,
        Faults::sparse_from_step(4),
    );
}

#[test]
fn pause_canary_and_soak_delay_updates() {
    let pause_update: SpecEdit = |spec| {
        LOG_DEBUG(spec);
        spec.update.paused = true;
    };
    let pause_after_canary: SpecEdit = |spec| {
        spec.update.paused = false;
        spec.update.canary.pause_after_canary = true;
    };
    let soak_for_an_hour: SpecEdit = |spec| {
        spec.update.canary.pause_after_canary = false;
        spec.update.canary.soak_seconds = 3600;
    };

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        let before = pod_uids(&sim);
        sim.play(&vec![(
            Action::EditSpec(pause_update),
            Expect::UpdateReason("UpdatePaused"),
        )])
        .await;
        assert_eq!(restarted_since(&before, &sim).len(), 0);

        sim.play(&vec![(
            Action::EditSpec(pause_after_canary),
            Expect::UpdateReason("CanaryPaused"),
        )])
        .await;
        assert_eq!(restarted_since(&before, &sim), ["db-1-0"]);

        let started_at = sim.world.lock().now();
        sim.play(&vec![
            (Action::EditSpec(soak_for_an_hour), Expect::Anything),
            (Action::Reconcile(600), Expect::Anything),
        ])
        .await;
        assert_eq!(restarted_since(&before, &sim), ["db-1-0"]);

        sim.play(&vec![(Action::Reconcile(1), Expect::Ready)]).await;
        assert_eq!(restarted_since(&before, &sim).len(), 3);
        let took = sim.world.lock().now().duration_since(started_at);
        assert!(took.as_secs() > 3000, "{took}");
    });
}

/// A revert to the settings that the other members still run skips the canary wait.
#[test]
fn a_revert_skips_the_canary_wait() {
    let paused: SpecEdit = |spec| {
        LOG_DEBUG(spec);
        spec.update.canary.pause_after_canary = true;
    };
    let soaking: SpecEdit = |spec| {
        LOG_DEBUG(spec);
        spec.update.canary.soak_seconds = 36000;
    };

    for (canary, canary_state) in [
        (paused, Expect::UpdateReason("CanaryPaused")),
        (soaking, Expect::Anything),
    ] {
        let scenario = vec![
            create_cluster(3),
            (Action::EditSpec(canary), canary_state),
            (Action::Reconcile(40), canary_state),
            // A further change that is no revert is tried on the same canary.
            (Action::EditSpec(ENOUGH_MEMORY), canary_state),
            (Action::Reconcile(40), canary_state),
            // A drained member returns with its old settings.
            (Action::DeletePod("db-2-0"), canary_state),
            (Action::Reconcile(10), canary_state),
            (
                Action::EditSpec(|spec| {
                    LOG_INFO(spec);
                    spec.pod.resources = None;
                }),
                Expect::Anything,
            ),
            (Action::Reconcile(40), Expect::Ready),
        ];
        play_with_faults("canary reverted", &scenario, Faults::sparse_from_step(7));
    }
}

/// The number of pods that have the change [`LOG_DEBUG`].
fn pods_logging_debug(sim: &Simulation) -> usize {
    let flags = sim
        .world
        .lock()
        .store
        .all("pods")
        .into_iter()
        .map(|pod| pod["spec"]["containers"][0]["args"].to_string());
    flags.filter(|flags| flags.contains("debug")).count()
}

/// The volumes are local, so drained members wait for their nodes.
#[test]
fn a_paused_update_reaches_no_drained_member() {
    let canary: SpecEdit = |spec| {
        LOG_DEBUG(spec);
        spec.update.canary.pause_after_canary = true;
    };
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let canary_paused = || Expect::UpdateReason("CanaryPaused");
        let scenario = vec![
            create_cluster(3),
            (Action::Mutate(World::use_local_volumes), Expect::Anything),
            (Action::EditSpec(canary), canary_paused()),
        ];
        sim.play(&scenario).await;
        for pod in ["db-0-0", "db-1-0", "db-2-0"] {
            let scenario = vec![
                (Action::CordonNodeOf(pod), Expect::Anything),
                (Action::DeletePod(pod), Expect::Anything),
                // The update is not blamed for this, even on the canary.
                (Action::Reconcile(100), Expect::Stalled("PodUnschedulable")),
                (Action::Mutate(World::uncordon_all), canary_paused()),
            ];
            sim.play(&scenario).await;
            assert_eq!(pods_logging_debug(&sim), 1, "{}", sim.failure_report(pod));
        }
    });
}

/// The members on running nodes are updated while one still waits for its node.
#[test]
fn drained_member_blocks_no_other_update() {
    let mut scenario = vec![
        create_cluster(3),
        (Action::Mutate(World::use_local_volumes), Expect::Anything),
        (Action::CordonNodeOf("db-0-0"), Expect::Anything),
        (Action::DeletePod("db-0-0"), Expect::Anything),
        (Action::OomKillServers, Expect::Anything),
        (Action::Reconcile(20), Expect::Anything),
        (Action::EditSpec(ENOUGH_MEMORY), Expect::Anything),
        (Action::Reconcile(40), Expect::Anything),
    ];
    let sim = play_to_end(&scenario);
    let status = sim.status();
    assert_eq!(
        status.ready_replicas,
        2,
        "{}",
        sim.failure_report("no quorum")
    );
    scenario.push((Action::Mutate(World::uncordon_all), Expect::Ready));
    play_with_faults(
        "drained and out of memory",
        &scenario,
        Faults::sparse_from_step(6),
    );
}

/// The replacement has the change, but the update of the next member still needs approval.
#[test]
fn canary_pause_survives_member_replacement() {
    let canary: SpecEdit = |spec| {
        LOG_DEBUG(spec);
        spec.update.canary.pause_after_canary = true;
    };
    let approve: SpecEdit = |spec| spec.update.canary.pause_after_canary = false;
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        let before = pod_uids(&sim);
        let scenario = vec![
            (
                Action::EditSpec(canary),
                Expect::UpdateReason("CanaryPaused"),
            ),
            (Action::DeletePvc("db-2"), Expect::Anything),
            (
                Action::DeletePod("db-2-0"),
                Expect::UpdateReason("CanaryPaused"),
            ),
            (Action::Reconcile(40), Expect::UpdateReason("CanaryPaused")),
        ];
        sim.play(&scenario).await;
        assert_eq!(restarted_since(&before, &sim), ["db-1-0", "db-3-0"]);
        sim.play(&vec![(Action::EditSpec(approve), Expect::Ready)])
            .await;
        assert_eq!(restarted_since(&before, &sim).len(), 3);
    });
}

#[test]
fn quota_below_data_size_is_refused() {
    let quota_512_mib: SpecEdit = |spec| {
        spec.etcd.quota_backend_bytes = Some(Quantity("512Mi".into()));
    };
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        let before = pod_uids(&sim);
        let scenario = vec![
            (Action::FragmentMib("db-0", 700), Expect::Anything),
            (
                Action::EditSpec(quota_512_mib),
                Expect::Stalled("QuotaTooSmall"),
            ),
            (Action::Reconcile(40), Expect::Stalled("QuotaTooSmall")),
        ];
        sim.play(&scenario).await;
        assert_eq!(restarted_since(&before, &sim).len(), 0);
        let scenario = vec![(Action::Annotate(DEFRAGMENT, Some("now")), Expect::Ready)];
        sim.play(&scenario).await;
        assert_eq!(restarted_since(&before, &sim).len(), 3);
    });
}

#[test]
fn members_are_restarted_on_request() {
    let scenario = vec![
        create_cluster(3),
        (Action::Annotate(RESTART, Some("today")), Expect::Ready),
    ];
    play_with_faults("restart", &scenario, Faults::sparse_from_step(1));
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        for (request, expected_restarts) in [(Some("today"), 3), (None, 0), (Some("tomorrow"), 3)] {
            let before = pod_uids(&sim);
            sim.play(&vec![(Action::Annotate(RESTART, request), Expect::Ready)])
                .await;
            assert_eq!(
                restarted_since(&before, &sim).len(),
                expected_restarts,
                "{request:?}"
            );
        }
    });
}

#[test]
fn a_new_operator_restarts_no_member() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        let before = pod_uids(&sim);

        let newer = Settings {
            server_image: "elsewhere/cairn".into(),
            version: "0.2.0".into(),
            ..operator_settings()
        };
        sim.context = Simulation::new_operator_with_settings(&sim.world, plan, newer);
        sim.play(&vec![(
            Action::Reconcile(60),
            Expect::UpdateReason("RestartPending"),
        )])
        .await;
        sim.play(&vec![(
            Action::WipeStatus,
            Expect::UpdateReason("RestartPending"),
        )])
        .await;
        assert_eq!(restarted_since(&before, &sim).len(), 0);

        // The user's next change also applies the pending one.
        sim.play(&vec![(
            Action::EditSpec(LOG_DEBUG),
            Expect::UpdateReason("AllMembersUpdated"),
        )])
        .await;
        for pod in sim.world.lock().store.all("pods") {
            let image = &pod["spec"]["containers"][0]["image"];
            assert_eq!(image, "elsewhere/cairn:0.1.0");
        }
    });
}

/// Replaces the operator with one that uses this server image.
fn install_operator(sim: &mut Simulation, server_image: &str) {
    let other = Settings {
        server_image: server_image.into(),
        ..operator_settings()
    };
    sim.context = Simulation::new_operator_with_settings(&sim.world, plan, other);
}

#[test]
fn new_operator_image_fixes_missing_image() {
    runtime().block_on(async {
        for replicas in [1, 3] {
            let mut sim = Simulation::new(plan);
            install_operator(&mut sim, MISSING_IMAGE);
            sim.play(&vec![(
                Action::CreateCluster(cluster_spec(replicas)),
                Expect::Anything,
            )])
            .await;
            sim.play(&vec![(Action::Reconcile(100), Expect::Anything)])
                .await;
            assert_eq!(sim.world.lock().voters_and_learners(), (0, 0));
            install_operator(&mut sim, "cairn");
            sim.play(&vec![(Action::Reconcile(1), Expect::Ready)]).await;
        }
    });
}

/// For example, the registry moves, and then a node is drained.
#[test]
fn new_operator_image_reaches_only_recreated_pods() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        let before = pod_uids(&sim);
        sim.world.lock().unpullable_image = Some("cairn:");
        install_operator(&mut sim, "elsewhere/cairn");
        let pending = || Expect::UpdateReason("RestartPending");
        sim.play(&vec![(Action::Reconcile(60), pending())]).await;
        assert_eq!(restarted_since(&before, &sim).len(), 0);
        sim.play(&vec![(Action::DeletePod("db-1-0"), pending())])
            .await;
        sim.play(&vec![(Action::Reconcile(60), Expect::Ready)])
            .await;
        assert_eq!(restarted_since(&before, &sim), ["db-1-0"]);

        // All members lose their pods, so there is no quorum to query.
        let hibernate = (
            Action::EditSpec(|spec| spec.hibernated = true),
            Expect::Hibernated,
        );
        let wake_up = (
            Action::EditSpec(|spec| spec.hibernated = false),
            Expect::Ready,
        );
        sim.play(&vec![hibernate, wake_up]).await;
    });
}

/// A window of ten minutes at half past each hour.
pub const SET_HOURLY_WINDOW: SpecEdit = |spec| {
    spec.maintenance_windows = vec![MaintenanceWindow {
        schedule: "30 * * * *".into(),
        time_zone: None,
        duration: "10m".into(),
    }];
};

/// Whether a window of [`SET_HOURLY_WINDOW`] is open in the model.
pub fn is_window_open(sim: &Simulation) -> bool {
    let minute = sim.world.lock().now().as_second() / 60 % 60;
    (30..40).contains(&minute)
}

#[test]
fn operator_upgrade_restarts_in_maintenance_window() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![
            create_cluster(3),
            (Action::EditSpec(SET_HOURLY_WINDOW), Expect::Ready),
        ])
        .await;

        let newer = Settings {
            server_image: "elsewhere/cairn".into(),
            ..operator_settings()
        };
        sim.context = Simulation::new_operator_with_settings(&sim.world, plan, newer);

        let before = pod_uids(&sim);
        let mut restarts = 0;
        while restarts < 3 {
            sim.reconcile().await;
            let restarts_now = restarted_since(&before, &sim).len();
            assert!(
                restarts_now == restarts || is_window_open(&sim),
                "{}",
                sim.failure_report("too early")
            );
            restarts = restarts_now;
            let is_first_hour = sim.world.lock().tick < 3600 / TICK_SECONDS.unsigned_abs();
            assert!(
                is_first_hour,
                "{}",
                sim.failure_report("the window went by")
            );
        }
        sim.play(&vec![(
            Action::Reconcile(1),
            Expect::UpdateReason("AllMembersUpdated"),
        )])
        .await;
    });
}

#[test]
fn only_in_windows_delays_updates() {
    let update_in_window: SpecEdit = |spec| {
        SET_HOURLY_WINDOW(spec);
        spec.update.only_in_windows = true;
        LOG_DEBUG(spec);
    };

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
        let before = pod_uids(&sim);
        sim.play(&vec![(
            Action::EditSpec(update_in_window),
            Expect::UpdateReason("AwaitingWindow"),
        )])
        .await;
        assert_eq!(restarted_since(&before, &sim).len(), 0);

        while !is_window_open(&sim) {
            sim.reconcile().await;
        }
        assert_eq!(restarted_since(&before, &sim).len(), 0);
        sim.play(&vec![(Action::Reconcile(1), Expect::Ready)]).await;
        assert_eq!(restarted_since(&before, &sim).len(), 3);

        // A requested restart does not wait for a window.
        while is_window_open(&sim) {
            sim.reconcile().await;
        }
        sim.play(&vec![(
            Action::EditSpec(LOG_INFO),
            Expect::UpdateReason("AwaitingWindow"),
        )])
        .await;
        sim.play(&vec![(
            Action::Annotate(RESTART, Some("now")),
            Expect::Ready,
        )])
        .await;
        assert!(!is_window_open(&sim));
    });
}

#[test]
fn status_wipe_during_update_converges() {
    for passes in 1..60 {
        let scenario = vec![
            create_cluster(3),
            (
                Action::EditSpec(|spec| spec.version = Some("0.2.0".into())),
                Expect::Anything,
            ),
            (Action::Reconcile(passes), Expect::Anything),
            (Action::WipeStatus, Expect::Ready),
        ];
        play_to_end(&scenario);
    }
}
