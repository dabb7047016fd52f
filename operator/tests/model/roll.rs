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
    backups::{backup_spec_with_replicas, scenario_with_backups},
    faults::{FaultPoints, assert_survives_faults},
    operator_settings,
    scenario::{
        Action, Expect, PASSES_BEYOND_TIMEOUTS, PASSES_IN_5_MINUTES, PASSES_IN_50_MINUTES,
        PASSES_TO_FINISH_OPERATION, PASSES_TO_REACT, PASSES_TO_STAY_STABLE, PASSES_TO_SYNC_STATUS,
        SpecEdit, create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::{Simulation, paused_clock_runtime, run_scenario},
    world::{
        BLOCK_OPERATOR_LABEL, MISSING_IMAGE, MISSING_PRIORITY_CLASS, TICK_SECONDS, World, string_of,
    },
};

const SET_LOG_LEVEL_DEBUG: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Debug;
const SET_LOG_LEVEL_INFO: SpecEdit = |spec| spec.etcd.log_level = LogLevel::Info;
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
/// The model's servers run out of memory with this limit.
const SET_TOO_LITTLE_MEMORY: SpecEdit = |spec| set_memory_limit(spec, "1Mi");
const SET_ENOUGH_MEMORY: SpecEdit = |spec| set_memory_limit(spec, "4Gi");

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

/// Labels the pods so that Kubernetes and the other members reach them, but the operator does not.
const MAKE_UNREACHABLE: SpecEdit = |spec| {
    spec.pod
        .labels
        .insert(BLOCK_OPERATOR_LABEL.into(), "yes".into());
};
const MAKE_REACHABLE: SpecEdit = |spec| spec.pod.labels.clear();

/// The API server accepts this StatefulSet, but refuses its pods.
const USE_MISSING_PRIORITY_CLASS: SpecEdit =
    |spec| spec.pod.priority_class_name = Some(MISSING_PRIORITY_CLASS.into());
const UNSET_PRIORITY_CLASS: SpecEdit = |spec| spec.pod.priority_class_name = None;

/// UIDs of the pods, by their names.
fn pod_uids(sim: &Simulation) -> BTreeMap<String, String> {
    sim.world
        .lock()
        .store
        .list_objects("pods")
        .into_iter()
        .map(|pod| {
            (
                string_of(&pod["metadata"]["name"]),
                string_of(&pod["metadata"]["uid"]),
            )
        })
        .collect()
}

/// The pods that were recreated since `uids_before`.
fn restarted_since(uids_before: &BTreeMap<String, String>, sim: &Simulation) -> Vec<String> {
    pod_uids(sim)
        .into_iter()
        .filter(|(name, uid)| uids_before.get(name) != Some(uid))
        .map(|(name, _)| name)
        .collect()
}

#[test]
fn rolling_update_restarts_leader_last() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(SET_LOG_LEVEL_DEBUG).then_wait_for(Expect::Ready),
    ];
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        let uids_before = pod_uids(&sim);
        sim.run_steps(&vec![
            Action::EditSpec(SET_LOG_LEVEL_DEBUG).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(
            restarted_since(&uids_before, &sim),
            ["db-0-0", "db-1-0", "db-2-0"]
        );

        let world = sim.world.lock();
        let evicted = world.log.iter().filter(|line| line.contains("/eviction"));
        // The seventh part of the request's path is the pod's name.
        let evicted: Vec<&str> = evicted.filter_map(|line| line.split('/').nth(6)).collect();
        assert_eq!(
            evicted,
            ["db-1-0", "db-2-0", "db-0-0"],
            "the leader db-0 must restart last"
        );
    });

    assert_survives_faults(
        "update 3 members",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::EditSpec(SET_LOG_LEVEL_DEBUG).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "update 1 member",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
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
        ("log", SET_LOG_LEVEL_DEBUG),
        ("memory", SET_ENOUGH_MEMORY),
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

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        for (setting, change) in changes {
            let uids_before = pod_uids(&sim);
            let result = sim
                .try_run_steps(&vec![
                    Action::EditSpec(*change).then_wait_for(Expect::Ready),
                ])
                .await;
            result.unwrap_or_else(|report| panic!("{setting}: {report}"));
            assert_eq!(restarted_since(&uids_before, &sim).len(), 3, "{setting}");
        }

        let world = sim.world.lock();
        for pod in world.store.list_objects("pods") {
            assert!(pod["metadata"]["labels"]["team"].is_null(), "{pod}");
            assert_eq!(pod["spec"]["containers"][0]["image"], "other:0.1.9");
        }
    });
}

#[test]
fn spec_change_during_update_converges() {
    // The delay varies, so that the second change meets each stage of the first update.
    for delay_in_passes in 1..60 {
        // (first change, second change during its rollout, state after the second change)
        for (first, second, expected) in [
            (SET_LOG_LEVEL_DEBUG, SET_LOG_LEVEL_INFO, Expect::Ready),
            (SET_LOG_LEVEL_DEBUG, SET_ENOUGH_MEMORY, Expect::Ready),
            (
                SET_ENOUGH_MEMORY,
                ADD_UNKNOWN_FLAG,
                Expect::Stalled("InvalidExtraArgs"),
            ),
            (ADD_UNKNOWN_FLAG, REMOVE_FLAGS, Expect::Ready),
        ] {
            let scenario = vec![
                create_cluster_with_replicas(3),
                Action::EditSpec(first).then_continue(),
                Action::ReconcileTimes(delay_in_passes).then_continue(),
                Action::EditSpec(second).then_wait_for(expected),
                Action::EditSpec(REMOVE_FLAGS).then_wait_for(Expect::Ready),
            ];
            run_scenario(&scenario);
        }
    }
}

#[test]
fn crashing_member_halts_rolling_update() {
    // (mistake, reason of the stall, correction, members restarted: one after a revert, all after a new value)
    for (mistake, reason, correction, expected_restarts) in [
        (ADD_UNKNOWN_FLAG, "InvalidExtraArgs", REMOVE_FLAGS, 1),
        (ADD_INVALID_FLAG_VALUE, "InvalidExtraArgs", REMOVE_FLAGS, 1),
        (SET_TOO_LITTLE_MEMORY, "UpdateHalted", SET_ENOUGH_MEMORY, 3),
        (USE_MISSING_IMAGE, "UpdateHalted", USE_DEFAULT_IMAGE, 1),
    ] {
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
            let uids_before = pod_uids(&sim);
            sim.run_steps(&vec![
                Action::EditSpec(mistake).then_wait_for(Expect::Stalled(reason)),
            ])
            .await;
            sim.run_steps(&vec![
                Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS)
                    .then_wait_for(Expect::Stalled(reason)),
            ])
            .await;
            // The update begins with db-1, and must not go on to another member.
            assert_eq!(restarted_since(&uids_before, &sim), ["db-1-0"], "{reason}");
            sim.run_steps(&vec![
                Action::EditSpec(correction).then_wait_for(Expect::Ready),
            ])
            .await;
            // A revert restarts only that member. A correction to a new value restarts all three.
            assert_eq!(
                restarted_since(&uids_before, &sim).len(),
                expected_restarts,
                "{reason}"
            );
        });

        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::EditSpec(mistake).then_wait_for(Expect::Stalled(reason)),
            Action::EditSpec(correction).then_wait_for(Expect::Ready),
        ];
        assert_survives_faults(reason, &scenario, FaultPoints::sampled_after_steps(1));
    }
}

/// Scale-in removes the member that the update broke. The update must not resume, because the next member would fail in
/// the same way.
#[test]
fn update_stays_halted_after_scale_in() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(5)]).await;
        let uids_before = pod_uids(&sim);
        let update_halted = || Expect::Stalled("UpdateHalted");
        let halt_and_scale_in = vec![
            Action::EditSpec(SET_TOO_LITTLE_MEMORY).then_wait_for(update_halted()),
            Action::ScaleTo(3).then_continue(),
            Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_wait_for(update_halted()),
        ];
        sim.run_steps(&halt_and_scale_in).await;
        assert_eq!(sim.world.lock().voters_and_learners(), (3, 0));
        // The only restarted member was the one that is now removed.
        assert_eq!(restarted_since(&uids_before, &sim).len(), 0);

        // The restart annotation retries the update on one member, which fails again.
        let retry = vec![
            Action::SetAnnotation(RESTART, "again").then_continue(),
            Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_wait_for(update_halted()),
        ];
        sim.run_steps(&retry).await;
        assert_eq!(restarted_since(&uids_before, &sim).len(), 1);
        sim.run_steps(&vec![
            Action::EditSpec(SET_ENOUGH_MEMORY).then_wait_for(Expect::Ready),
        ])
        .await;
    });
}

/// The kubelet reports a missing image within seconds. The operator must report it soon too, while the user still waits
/// for the result of the change.
#[test]
fn a_missing_image_is_reported_within_two_minutes() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        let started_at = sim.world.lock().now();
        sim.run_steps(&vec![
            Action::EditSpec(USE_MISSING_IMAGE).then_wait_for(Expect::Stalled("UpdateHalted")),
        ])
        .await;
        let elapsed = sim.world.lock().now().duration_since(started_at);
        assert!(elapsed.as_secs() < 120, "{elapsed}");
    });
}

#[test]
fn unschedulable_member_halts_rolling_update() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(|world| world.block_pod_start("db-1")).then_continue(),
        Action::EditSpec(SET_LOG_LEVEL_DEBUG).then_wait_for(Expect::Stalled("UpdateHalted")),
        Action::ChangeWorld(World::unblock_pod_starts).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "not scheduled",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );
}

#[test]
fn refused_pod_halts_rolling_update() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        let uids_before = pod_uids(&sim);
        let update_halted = || Expect::Stalled("UpdateHalted");
        sim.run_steps(&vec![
            Action::EditSpec(USE_MISSING_PRIORITY_CLASS).then_wait_for(update_halted()),
        ])
        .await;
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_wait_for(update_halted()),
        ])
        .await;
        let remaining: Vec<String> = pod_uids(&sim).into_keys().collect();
        assert_eq!(remaining, ["db-0-0", "db-2-0"]);
        sim.run_steps(&vec![
            Action::EditSpec(UNSET_PRIORITY_CLASS).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim), ["db-1-0"]);
    });

    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(USE_MISSING_PRIORITY_CLASS).then_wait_for(Expect::Stalled("UpdateHalted")),
        Action::EditSpec(UNSET_PRIORITY_CLASS).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "pod refused",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );

    // The cluster is created with a PriorityClass that does not exist.
    for replicas in [1, 3] {
        let mut spec = spec_with_replicas(replicas);
        USE_MISSING_PRIORITY_CLASS(&mut spec);
        let scenario = vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Stalled("PodNotMade")),
            Action::EditSpec(UNSET_PRIORITY_CLASS).then_wait_for(Expect::Ready),
        ];
        assert_survives_faults(
            "created without a pod",
            &scenario,
            FaultPoints::sampled_after_steps(0),
        );
    }

    // The only member gets no pod, so the cluster loses its quorum.
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::EditSpec(USE_MISSING_PRIORITY_CLASS).then_wait_for(Expect::Stalled("PodNotMade")),
        Action::EditSpec(UNSET_PRIORITY_CLASS).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "single member gets no pod",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

#[test]
fn unreachable_member_halts_rolling_update() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        let uids_before = pod_uids(&sim);
        let update_halted = || Expect::Stalled("UpdateHalted");
        let blocked = vec![
            Action::EditSpec(MAKE_UNREACHABLE).then_wait_for(update_halted()),
            Action::ReconcileTimes(PASSES_BEYOND_TIMEOUTS).then_wait_for(update_halted()),
        ];
        sim.run_steps(&blocked).await;
        // The update halts at its first member, db-1, so the revert has to restart only that one.
        assert_eq!(restarted_since(&uids_before, &sim), ["db-1-0"]);
        sim.run_steps(&vec![
            Action::EditSpec(MAKE_REACHABLE).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim), ["db-1-0"]);
    });

    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(MAKE_UNREACHABLE).then_wait_for(Expect::Stalled("UpdateHalted")),
        Action::EditSpec(MAKE_REACHABLE).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "unreachable for the operator",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );

    // The only member becomes unreachable.
    let out_of_reach = || Expect::Stalled("MemberOutOfReach");
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::EditSpec(MAKE_UNREACHABLE).then_wait_for(out_of_reach()),
        Action::EditSpec(MAKE_REACHABLE).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "single member unreachable",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );

    // The cluster is created with unreachable members.
    for replicas in [1, 3] {
        let mut spec = spec_with_replicas(replicas);
        MAKE_UNREACHABLE(&mut spec);
        let scenario = vec![
            Action::CreateCluster(spec).then_wait_for(out_of_reach()),
            Action::EditSpec(MAKE_REACHABLE).then_wait_for(Expect::Ready),
        ];
        assert_survives_faults(
            "created unreachable",
            &scenario,
            FaultPoints::sampled_after_steps(0),
        );
    }
}

#[test]
fn missing_image_is_reported_for_new_members() {
    let not_running = || Expect::Stalled("PodNotRunning");
    for replicas in [1, 3] {
        let mut spec = spec_with_replicas(replicas);
        USE_MISSING_IMAGE(&mut spec);
        let scenario = vec![
            Action::CreateCluster(spec).then_wait_for(not_running()),
            Action::EditSpec(USE_DEFAULT_IMAGE).then_wait_for(Expect::Ready),
        ];
        assert_survives_faults(
            "created without an image",
            &scenario,
            FaultPoints::sampled_after_steps(0),
        );
    }

    // The image disappears from the registry. The running member continues, but new members cannot start.
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::ChangeWorld(|world| world.unpullable_image_prefix = Some("cairn")).then_continue(),
        Action::ScaleTo(3).then_wait_for(not_running()),
        Action::ChangeWorld(|world| world.unpullable_image_prefix = None)
            .then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "grows without an image",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );
}

#[test]
fn corrected_spec_reaches_failed_members() {
    // The cluster is created with an invalid spec.
    for replicas in [1, 3] {
        let mut spec = spec_with_replicas(replicas);
        ADD_UNKNOWN_FLAG(&mut spec);
        let scenario = vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Stalled("InvalidExtraArgs")),
            Action::EditSpec(REMOVE_FLAGS).then_wait_for(Expect::Ready),
        ];
        assert_survives_faults(
            "created with a wrong flag",
            &scenario,
            FaultPoints::sampled_after_steps(0),
        );
    }

    // All members fail at once. The correction must reach them although there is no quorum, and although the
    // PodDisruptionBudget would allow no eviction.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::RaiseMemoryNeedTo4Gi.then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_continue(),
        Action::EditSpec(SET_ENOUGH_MEMORY).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "all out of memory",
        &scenario,
        FaultPoints::sampled_after_steps(3),
    );

    // The update does not wait for a member whose PVC is gone, because no spec can fix it.
    let scenario = vec![
        create_cluster_with_replicas(5),
        Action::EditSpec(ADD_UNKNOWN_FLAG).then_wait_for(Expect::Stalled("InvalidExtraArgs")),
        Action::DeletePvc("db-3").then_continue(),
        Action::DeletePod("db-3-0").then_continue(),
        Action::EditSpec(REMOVE_FLAGS).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "wrong flag and lost disk",
        &scenario,
        FaultPoints::sampled_after_steps(4),
    );
}

#[test]
fn updates_wait_for_pause_canary_and_soak_time() {
    let pause_update: SpecEdit = |spec| {
        SET_LOG_LEVEL_DEBUG(spec);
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

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        // A paused update restarts no member.
        let uids_before = pod_uids(&sim);
        sim.run_steps(&vec![
            Action::EditSpec(pause_update)
                .then_wait_for(Expect::MembersUpdatedReason("UpdatePaused")),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim).len(), 0);

        // With a pause after the canary, only one member is updated.
        sim.run_steps(&vec![
            Action::EditSpec(pause_after_canary)
                .then_wait_for(Expect::MembersUpdatedReason("CanaryPaused")),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim), ["db-1-0"]);

        // The other members wait while the canary soaks for an hour.
        let started_at = sim.world.lock().now();
        sim.run_steps(&vec![
            Action::EditSpec(soak_for_an_hour).then_continue(),
            Action::ReconcileTimes(PASSES_IN_50_MINUTES).then_continue(),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim), ["db-1-0"]);

        sim.run_steps(&vec![
            Action::ReconcileTimes(1).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim).len(), 3);
        let elapsed = sim.world.lock().now().duration_since(started_at);
        // The canary was restarted shortly before `started_at`, so somewhat less than an hour has passed.
        assert!(elapsed.as_secs() > 3000, "{elapsed}");
    });
}

/// A revert to the settings that the other members still run skips the canary wait.
#[test]
fn a_revert_skips_the_canary_wait() {
    let update_with_pause: SpecEdit = |spec| {
        SET_LOG_LEVEL_DEBUG(spec);
        spec.update.canary.pause_after_canary = true;
    };
    let update_with_long_soak: SpecEdit = |spec| {
        SET_LOG_LEVEL_DEBUG(spec);
        spec.update.canary.soak_seconds = 36000;
    };

    for (start_update, canary_state) in [
        (
            update_with_pause,
            Expect::MembersUpdatedReason("CanaryPaused"),
        ),
        (update_with_long_soak, Expect::AnyState),
    ] {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::EditSpec(start_update).then_wait_for(canary_state),
            Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(canary_state),
            // Any further change except a revert is tried on the same canary.
            Action::EditSpec(SET_ENOUGH_MEMORY).then_wait_for(canary_state),
            Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(canary_state),
            // A member whose pod is deleted returns with its old settings.
            Action::DeletePod("db-2-0").then_wait_for(canary_state),
            Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(canary_state),
            // Reverting both changes needs neither an approval nor the soak time.
            Action::EditSpec(|spec| {
                SET_LOG_LEVEL_INFO(spec);
                spec.pod.resources = None;
            })
            .then_continue(),
            Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(Expect::Ready),
        ];
        assert_survives_faults(
            "canary reverted",
            &scenario,
            FaultPoints::sampled_after_steps(7),
        );
    }
}

/// The number of pods that have the change [`SET_LOG_LEVEL_DEBUG`].
fn pods_logging_debug(sim: &Simulation) -> usize {
    let args_of_pods = sim
        .world
        .lock()
        .store
        .list_objects("pods")
        .into_iter()
        .map(|pod| pod["spec"]["containers"][0]["args"].to_string());
    args_of_pods.filter(|args| args.contains("debug")).count()
}

/// The volumes are local, so drained members wait for their nodes.
#[test]
fn drained_member_keeps_old_settings_while_update_is_paused() {
    let update_with_canary_pause: SpecEdit = |spec| {
        SET_LOG_LEVEL_DEBUG(spec);
        spec.update.canary.pause_after_canary = true;
    };
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let canary_paused = || Expect::MembersUpdatedReason("CanaryPaused");
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::ChangeWorld(World::use_local_volumes).then_continue(),
            Action::EditSpec(update_with_canary_pause).then_wait_for(canary_paused()),
        ];
        sim.run_steps(&scenario).await;
        for pod in ["db-0-0", "db-1-0", "db-2-0"] {
            let scenario = vec![
                Action::CordonNodeOf(pod).then_continue(),
                Action::DeletePod(pod).then_continue(),
                // The pending pod is reported as unschedulable, not as a failed update, even on the canary.
                Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION)
                    .then_wait_for(Expect::Stalled("PodUnschedulable")),
                Action::ChangeWorld(World::uncordon_all).then_wait_for(canary_paused()),
            ];
            sim.run_steps(&scenario).await;
            assert_eq!(pods_logging_debug(&sim), 1, "{}", sim.failure_report(pod));
        }
    });
}

/// db-0 waits for its cordoned node, and the other members run out of memory. They must still get the higher limit.
#[test]
fn drained_member_blocks_no_other_update() {
    let mut scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(World::use_local_volumes).then_continue(),
        Action::CordonNodeOf("db-0-0").then_continue(),
        Action::DeletePod("db-0-0").then_continue(),
        Action::RaiseMemoryNeedTo4Gi.then_continue(),
        Action::ReconcileTimes(PASSES_TO_REACT).then_continue(),
        Action::EditSpec(SET_ENOUGH_MEMORY).then_continue(),
        Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_continue(),
    ];
    let sim = run_scenario(&scenario);
    let status = sim.status();
    assert_eq!(
        status.ready_replicas,
        2,
        "{}",
        sim.failure_report("no quorum")
    );
    scenario.push(Action::ChangeWorld(World::uncordon_all).then_wait_for(Expect::Ready));
    assert_survives_faults(
        "drained and out of memory",
        &scenario,
        FaultPoints::sampled_after_steps(6),
    );
}

/// A member is replaced while the update is paused after its canary. The successor starts with the new settings, but
/// the update of the next member still needs approval.
#[test]
fn canary_pause_survives_member_replacement() {
    let update_with_canary_pause: SpecEdit = |spec| {
        SET_LOG_LEVEL_DEBUG(spec);
        spec.update.canary.pause_after_canary = true;
    };
    let approve: SpecEdit = |spec| spec.update.canary.pause_after_canary = false;
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        let uids_before = pod_uids(&sim);
        let scenario = vec![
            Action::EditSpec(update_with_canary_pause)
                .then_wait_for(Expect::MembersUpdatedReason("CanaryPaused")),
            Action::DeletePvc("db-2").then_continue(),
            Action::DeletePod("db-2-0").then_wait_for(Expect::MembersUpdatedReason("CanaryPaused")),
            Action::ReconcileTimes(PASSES_TO_STAY_STABLE)
                .then_wait_for(Expect::MembersUpdatedReason("CanaryPaused")),
        ];
        sim.run_steps(&scenario).await;
        // db-1 is the canary, and db-3 is the successor of db-2.
        assert_eq!(restarted_since(&uids_before, &sim), ["db-1-0", "db-3-0"]);
        sim.run_steps(&vec![
            Action::EditSpec(approve).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim).len(), 3);
    });
}

#[test]
fn quota_below_data_size_is_refused() {
    let quota_512_mib: SpecEdit = |spec| {
        spec.etcd.quota_backend_bytes = Some(Quantity("512Mi".into()));
    };
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        let uids_before = pod_uids(&sim);
        let scenario = vec![
            // The free space makes the database larger than the new quota.
            Action::SetReclaimableMib("db-0", 700).then_continue(),
            Action::EditSpec(quota_512_mib).then_wait_for(Expect::Stalled("QuotaTooSmall")),
            Action::ReconcileTimes(PASSES_TO_STAY_STABLE)
                .then_wait_for(Expect::Stalled("QuotaTooSmall")),
        ];
        sim.run_steps(&scenario).await;
        assert_eq!(restarted_since(&uids_before, &sim).len(), 0);
        // After a defragmentation the database fits the quota, and the update proceeds.
        let scenario = vec![Action::SetAnnotation(DEFRAGMENT, "now").then_wait_for(Expect::Ready)];
        sim.run_steps(&scenario).await;
        assert_eq!(restarted_since(&uids_before, &sim).len(), 3);
    });
}

#[test]
fn members_are_restarted_on_request() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::SetAnnotation(RESTART, "today").then_wait_for(Expect::Ready),
    ];
    assert_survives_faults("restart", &scenario, FaultPoints::sampled_after_steps(1));
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        // Each new value restarts all members. Removing the annotation restarts none.
        for (request, expected_restarts) in [
            (Action::SetAnnotation(RESTART, "today"), 3),
            (Action::RemoveAnnotation(RESTART), 0),
            (Action::SetAnnotation(RESTART, "tomorrow"), 3),
        ] {
            let uids_before = pod_uids(&sim);
            sim.run_steps(&vec![request.clone().then_wait_for(Expect::Ready)])
                .await;
            assert_eq!(
                restarted_since(&uids_before, &sim).len(),
                expected_restarts,
                "{request:?}"
            );
        }
    });
}

#[test]
fn a_new_operator_restarts_no_member() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        let uids_before = pod_uids(&sim);

        // The new operator has another default image. It only reports that a restart is pending.
        let new_settings = Settings {
            server_image: "elsewhere/cairn".into(),
            version: "0.2.0".into(),
            ..operator_settings()
        };
        sim.operator = Simulation::new_operator_with_settings(&sim.world, plan, new_settings);
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_IN_5_MINUTES)
                .then_wait_for(Expect::MembersUpdatedReason("RestartPending")),
        ])
        .await;
        // The pending restart is also detected without the previous status.
        sim.run_steps(&vec![
            Action::WipeStatus.then_wait_for(Expect::MembersUpdatedReason("RestartPending")),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim).len(), 0);

        // The user's next change also applies the pending one.
        sim.run_steps(&vec![
            Action::EditSpec(SET_LOG_LEVEL_DEBUG)
                .then_wait_for(Expect::MembersUpdatedReason("AllMembersUpdated")),
        ])
        .await;
        for pod in sim.world.lock().store.list_objects("pods") {
            let image = &pod["spec"]["containers"][0]["image"];
            assert_eq!(image, "elsewhere/cairn:0.1.0");
        }
    });
}

/// Replaces the operator with one that uses this server image.
fn install_operator(sim: &mut Simulation, server_image: &str) {
    let settings = Settings {
        server_image: server_image.into(),
        ..operator_settings()
    };
    sim.operator = Simulation::new_operator_with_settings(&sim.world, plan, settings);
}

#[test]
fn new_default_server_image_fixes_missing_image() {
    paused_clock_runtime().block_on(async {
        for replicas in [1, 3] {
            let mut sim = Simulation::new();
            install_operator(&mut sim, MISSING_IMAGE);
            sim.run_steps(&vec![
                Action::CreateCluster(spec_with_replicas(replicas)).then_continue(),
            ])
            .await;
            sim.run_steps(&vec![
                Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION).then_continue(),
            ])
            .await;
            assert_eq!(sim.world.lock().voters_and_learners(), (0, 0));
            // No member could start. An operator with a valid image completes the creation.
            install_operator(&mut sim, "cairn");
            sim.run_steps(&vec![
                Action::ReconcileTimes(1).then_wait_for(Expect::Ready),
            ])
            .await;
        }
    });
}

/// The image moves to another registry, and the old one can no longer be pulled. A pod that is recreated, for example
/// after a drain, must get the new image.
#[test]
fn new_default_server_image_reaches_only_recreated_pods() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        let uids_before = pod_uids(&sim);
        sim.world.lock().unpullable_image_prefix = Some("cairn:");
        install_operator(&mut sim, "elsewhere/cairn");
        let pending = || Expect::MembersUpdatedReason("RestartPending");
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(pending()),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim).len(), 0);
        sim.run_steps(&vec![Action::DeletePod("db-1-0").then_wait_for(pending())])
            .await;
        sim.run_steps(&vec![
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim), ["db-1-0"]);

        // Waking from hibernation recreates all pods, while there is no quorum that the operator could query.
        let hibernate =
            Action::EditSpec(|spec| spec.hibernated = true).then_wait_for(Expect::Hibernated);
        let wake_up = Action::EditSpec(|spec| spec.hibernated = false).then_wait_for(Expect::Ready);
        sim.run_steps(&vec![hibernate, wake_up]).await;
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
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![
            create_cluster_with_replicas(3),
            Action::EditSpec(SET_HOURLY_WINDOW).then_wait_for(Expect::Ready),
        ])
        .await;

        let new_settings = Settings {
            server_image: "elsewhere/cairn".into(),
            ..operator_settings()
        };
        sim.operator = Simulation::new_operator_with_settings(&sim.world, plan, new_settings);

        let uids_before = pod_uids(&sim);
        let mut restarts = 0;
        // Every restart must happen while the window is open, and all within the first window.
        while restarts < 3 {
            sim.reconcile().await;
            let restarts_now = restarted_since(&uids_before, &sim).len();
            assert!(
                restarts_now == restarts || is_window_open(&sim),
                "{}",
                sim.failure_report("a member restarted outside of the window")
            );
            restarts = restarts_now;
            let is_first_hour = sim.world.lock().tick < 3600 / TICK_SECONDS.unsigned_abs();
            assert!(
                is_first_hour,
                "{}",
                sim.failure_report("the window went by")
            );
        }
        sim.run_steps(&vec![
            Action::ReconcileTimes(1)
                .then_wait_for(Expect::MembersUpdatedReason("AllMembersUpdated")),
        ])
        .await;
    });
}

#[test]
fn update_can_be_limited_to_maintenance_windows() {
    let update_in_window: SpecEdit = |spec| {
        SET_HOURLY_WINDOW(spec);
        spec.update.only_in_windows = true;
        SET_LOG_LEVEL_DEBUG(spec);
    };

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        let uids_before = pod_uids(&sim);
        sim.run_steps(&vec![
            Action::EditSpec(update_in_window)
                .then_wait_for(Expect::MembersUpdatedReason("AwaitingWindow")),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim).len(), 0);

        // No member restarts before the window opens, and all restart afterwards.
        while !is_window_open(&sim) {
            sim.reconcile().await;
        }
        assert_eq!(restarted_since(&uids_before, &sim).len(), 0);
        sim.run_steps(&vec![
            Action::ReconcileTimes(1).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(restarted_since(&uids_before, &sim).len(), 3);

        // A requested restart does not wait for a window.
        while is_window_open(&sim) {
            sim.reconcile().await;
        }
        sim.run_steps(&vec![
            Action::EditSpec(SET_LOG_LEVEL_INFO)
                .then_wait_for(Expect::MembersUpdatedReason("AwaitingWindow")),
        ])
        .await;
        sim.run_steps(&vec![
            Action::SetAnnotation(RESTART, "now").then_wait_for(Expect::Ready),
        ])
        .await;
        assert!(!is_window_open(&sim));
    });
}

#[test]
fn status_wipe_during_update_converges() {
    // The delay varies, so that the status is lost at each stage of the update. Each run must end as Ready.
    for delay_in_passes in 1..60 {
        let scenario = vec![
            create_cluster_with_replicas(3),
            Action::EditSpec(|spec| spec.version = Some("0.2.0".into())).then_continue(),
            Action::ReconcileTimes(delay_in_passes).then_continue(),
            Action::WipeStatus.then_wait_for(Expect::Ready),
        ];
        run_scenario(&scenario);
    }
}

#[test]
fn new_default_server_image_reaches_archiver_after_members() {
    let archiver = |sim: &Simulation| {
        let deployments = sim.world.lock().store.list_objects("deployments");
        deployments[0]["spec"]["template"]["spec"]["containers"][0].to_string()
    };
    let keep_daily: SpecEdit = |spec| spec.backup.as_mut().unwrap().keep.daily = Some(7);
    let wait = || Action::ReconcileTimes(PASSES_TO_STAY_STABLE).then_wait_for(Expect::Ready);
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&scenario_with_backups(backup_spec_with_replicas(1), vec![]))
            .await;
        let uids_before = pod_uids(&sim);
        install_operator(&mut sim, "elsewhere/cairn");
        sim.run_steps(&vec![wait()]).await;
        assert_eq!(pod_uids(&sim), uids_before);

        sim.run_steps(&vec![Action::EditSpec(keep_daily).then_continue(), wait()])
            .await;
        let container = archiver(&sim);
        assert!(container.contains("--keep-daily=7") && !container.contains("elsewhere"));

        sim.run_steps(&vec![
            Action::SetAnnotation(RESTART, "1").then_continue(),
            wait(),
        ])
        .await;
        assert!(archiver(&sim).contains("elsewhere/cairn"));
    });
}
