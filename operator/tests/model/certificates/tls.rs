//! Enabling and disabling TLS on a running cluster.

use crds::status::{TlsChange, condition};
use planner::{
    names::CLIENTS_MOVED,
    observed::Observed,
    pki::PresentedCertificates,
    plan::{Plan, plan},
};

use crate::model::{
    certificates::{create_tls_cluster_with_replicas, tls_spec_with_replicas},
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, PASSES_IN_5_MINUTES, PASSES_IN_25_MINUTES, PASSES_TO_FINISH_OPERATION,
        PASSES_TO_ROTATE_CA, ScenarioStep, SpecEdit, annotate_to_adopt_pvcs, spec_with_replicas,
    },
    simulation::{
        Planner, Simulation, paused_clock_runtime, run_scenario, try_run_scenario,
        try_run_with_planner,
    },
    world::{NAMESPACE, World},
};

const ENABLE_TLS: SpecEdit = |spec| spec.tls.enabled = Some(true);
const DISABLE_TLS: SpecEdit = |spec| spec.tls.enabled = Some(false);
const UNSET_TLS: SpecEdit = |spec| spec.tls.enabled = None;
const CLIENTS_USE_HTTP: Action =
    Action::ChangeWorld(|world| world.client_schemes = ["http"].into());
const CLIENTS_USE_BOTH: Action =
    Action::ChangeWorld(|world| world.client_schemes = ["http", "https"].into());
const CLIENTS_USE_HTTPS: Action =
    Action::ChangeWorld(|world| world.client_schemes = ["https"].into());

/// Enough passes for the rolling updates after which members accept both schemes.
const PASSES_TO_SERVE_BOTH_SCHEMES: usize = 120;
/// Enough passes for the rolling update that drops the old scheme.
const PASSES_TO_DROP_OLD_SCHEME: usize = 80;

/// What the status reports about TLS.
#[derive(Debug, PartialEq)]
struct TlsState {
    /// Whether clients are directed to TLS.
    enabled: bool,
    /// The stage of a change that is in progress.
    change: Option<TlsChange>,
}

impl TlsState {
    /// No change is in progress.
    fn settled(enabled: bool) -> Self {
        Self {
            enabled,
            change: None,
        }
    }

    /// Members accept both schemes, until a user confirms that all clients have moved to the new one.
    fn serving_both_schemes(enabled: bool) -> Self {
        Self {
            enabled,
            change: Some(TlsChange::ChangingOver),
        }
    }
}

const SETTLED_WITH_TLS: TlsState = TlsState {
    enabled: true,
    change: None,
};

fn tls_state(sim: &Simulation) -> TlsState {
    let tls = sim.status().tls.unwrap();
    TlsState {
        enabled: tls.enabled,
        change: tls.change,
    }
}

/// Creates a cluster without TLS, enables TLS, moves the clients to HTTPS, and confirms their move.
fn scenario_enabling_tls(replicas: i32) -> Vec<ScenarioStep> {
    vec![
        Action::CreateCluster(spec_with_replicas(replicas)).then_wait_for(Expect::Ready),
        CLIENTS_USE_HTTP.then_wait_for(Expect::Ready),
        Action::EditSpec(ENABLE_TLS).then_continue(),
        Action::ReconcileTimes(PASSES_TO_SERVE_BOTH_SCHEMES).then_wait_for(Expect::Ready),
        CLIENTS_USE_BOTH.then_wait_for(Expect::Ready),
        CLIENTS_USE_HTTPS.then_wait_for(Expect::Ready),
        Action::SetAnnotation(CLIENTS_MOVED, "tls").then_continue(),
        Action::ReconcileTimes(PASSES_TO_DROP_OLD_SCHEME).then_wait_for(Expect::Ready),
    ]
}

/// Creates a cluster with TLS, disables TLS, moves the clients to HTTP, and confirms their move.
fn scenario_disabling_tls(replicas: i32) -> Vec<ScenarioStep> {
    vec![
        create_tls_cluster_with_replicas(replicas),
        CLIENTS_USE_HTTPS.then_wait_for(Expect::Ready),
        Action::EditSpec(DISABLE_TLS).then_continue(),
        Action::ReconcileTimes(PASSES_TO_SERVE_BOTH_SCHEMES).then_wait_for(Expect::Ready),
        CLIENTS_USE_BOTH.then_wait_for(Expect::Ready),
        CLIENTS_USE_HTTP.then_wait_for(Expect::Ready),
        Action::SetAnnotation(CLIENTS_MOVED, "plain").then_continue(),
        Action::ReconcileTimes(PASSES_TO_DROP_OLD_SCHEME).then_wait_for(Expect::Ready),
    ]
}

/// The model checks at each tick that clients and peers reach every member.
#[test]
fn running_cluster_enables_and_disables_tls() {
    for (scenario, has_tls) in [
        (scenario_enabling_tls(3), true),
        (scenario_disabling_tls(3), false),
    ] {
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            let mut state_after = async |steps: &[ScenarioStep]| {
                sim.run_steps(&steps.to_vec()).await;
                tls_state(&sim)
            };

            // The steps before the change of the spec, those until the user confirms that clients have moved to the new
            // scheme, and the rest.
            let (setup, change, confirmation) = (&scenario[..2], &scenario[2..6], &scenario[6..]);
            assert_eq!(state_after(setup).await, TlsState::settled(!has_tls));
            assert_eq!(
                state_after(change).await,
                TlsState::serving_both_schemes(has_tls)
            );
            // The operator waits indefinitely for the confirmation.
            let long_wait =
                [Action::ReconcileTimes(PASSES_IN_25_MINUTES).then_wait_for(Expect::Ready)];
            assert_eq!(
                state_after(&long_wait).await,
                TlsState::serving_both_schemes(has_tls)
            );
            assert_eq!(state_after(confirmation).await, TlsState::settled(has_tls));

            let world = sim.world.lock();
            let scheme = if has_tls { "https" } else { "http" };
            for process in world.processes.values() {
                assert_eq!(process.schemes, [scheme.to_owned()].into());
            }
            assert_eq!(world.store.list_objects("secrets").is_empty(), !has_tls);
            let trust = world.store.get("configmaps", NAMESPACE, "db-trust");
            assert_eq!(trust.is_some(), has_tls);
        });
    }

    assert_survives_faults(
        "to TLS",
        &scenario_enabling_tls(3),
        FaultPoints::sampled_after_steps(2),
    );
    assert_survives_faults(
        "from TLS",
        &scenario_disabling_tls(3),
        FaultPoints::sampled_after_steps(2),
    );
    assert_survives_faults(
        "single member to TLS",
        &scenario_enabling_tls(1),
        FaultPoints::sampled_after_steps(2),
    );
}

#[test]
fn tls_change_survives_revert_and_status_wipe() {
    // After the revert, the annotation confirms that clients use the original scheme again.
    for (spec, change, revert, confirmation) in [
        (spec_with_replicas(3), ENABLE_TLS, DISABLE_TLS, "plain"),
        (tls_spec_with_replicas(3), DISABLE_TLS, ENABLE_TLS, "tls"),
    ] {
        for delay_in_passes in sample_delays((1..130).step_by(3)) {
            // The change is reverted at any stage.
            let scenario = vec![
                Action::CreateCluster(spec.clone()).then_wait_for(Expect::Ready),
                Action::EditSpec(change).then_continue(),
                Action::ReconcileTimes(delay_in_passes).then_continue(),
                Action::EditSpec(revert).then_continue(),
                Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
                Action::SetAnnotation(CLIENTS_MOVED, confirmation).then_continue(),
                Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION).then_wait_for(Expect::Ready),
            ];
            let sim = run_scenario(&scenario);
            assert_eq!(
                tls_state(&sim),
                TlsState::settled(confirmation == "tls"),
                "after {delay_in_passes} passes"
            );

            // The status is lost at any stage.
            let scenario = vec![
                Action::CreateCluster(spec.clone()).then_wait_for(Expect::Ready),
                // The operator may then recreate a CA that no pod uses yet.
                Action::ChangeWorld(|world| world.ca_history.extra_cas_allowed += 1)
                    .then_wait_for(Expect::Ready),
                Action::EditSpec(change).then_continue(),
                Action::ReconcileTimes(delay_in_passes).then_continue(),
                Action::WipeStatus.then_continue(),
                Action::ReconcileTimes(PASSES_TO_SERVE_BOTH_SCHEMES).then_wait_for(Expect::Ready),
            ];
            try_run_scenario(&scenario).unwrap_or_else(|report| {
                panic!("status lost after {delay_in_passes} passes: {report}")
            });
        }
    }
}

/// The `CLIENTS_MOVED` annotation still says "tls" from an earlier change. It must not end a later change, because
/// clients may have switched their scheme since.
#[test]
fn stale_tls_confirmation_is_ignored() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let mut state_after = async |steps: &[ScenarioStep]| {
            sim.run_steps(&steps.to_vec()).await;
            tls_state(&sim)
        };
        assert_eq!(
            state_after(&scenario_enabling_tls(3)).await,
            SETTLED_WITH_TLS
        );
        for (change, has_tls) in [(DISABLE_TLS, false), (ENABLE_TLS, true)] {
            let steps = [
                Action::EditSpec(change).then_continue(),
                // Enough passes for the change to reach the stage at which it waits for clients.
                Action::ReconcileTimes(150).then_wait_for(Expect::Ready),
            ];
            assert_eq!(
                state_after(&steps).await,
                TlsState::serving_both_schemes(has_tls)
            );
        }
        // Removing and setting the annotation makes it a new confirmation.
        let confirm_again = [
            Action::RemoveAnnotation(CLIENTS_MOVED).then_continue(),
            Action::SetAnnotation(CLIENTS_MOVED, "tls").then_continue(),
            Action::ReconcileTimes(PASSES_TO_DROP_OLD_SCHEME).then_wait_for(Expect::Ready),
        ];
        assert_eq!(state_after(&confirm_again).await, SETTLED_WITH_TLS);
    });
}

/// With authentication enabled, the operator needs TLS, because only a client certificate can identify it. Without TLS
/// it reports Stalled. Members still serve all other clients, so it reports no outage.
#[test]
fn authentication_blocks_disabling_tls() {
    let available = |sim: &Simulation| sim.world.lock().condition(condition::AVAILABLE).status;
    let enable_auth = || Action::ChangeWorld(|world| world.is_auth_enabled = true);
    let disable_auth = || Action::ChangeWorld(|world| world.is_auth_enabled = false);
    let stalled = Expect::Stalled("AuthenticationOn");

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        // Authentication is enabled on a cluster without TLS.
        sim.run_steps(&vec![
            Action::CreateCluster(spec_with_replicas(3)).then_wait_for(Expect::Ready),
            enable_auth().then_wait_for(stalled),
            Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION).then_wait_for(stalled),
        ])
        .await;
        assert_eq!(available(&sim), "Unknown");

        // The user disables authentication, enables TLS, and enables authentication again.
        sim.run_steps(&vec![
            disable_auth().then_wait_for(Expect::Ready),
            Action::EditSpec(ENABLE_TLS).then_continue(),
            Action::ReconcileTimes(PASSES_TO_SERVE_BOTH_SCHEMES).then_wait_for(Expect::Ready),
            enable_auth().then_wait_for(Expect::Ready),
            Action::SetAnnotation(CLIENTS_MOVED, "tls").then_continue(),
            Action::ReconcileTimes(PASSES_TO_DROP_OLD_SCHEME).then_wait_for(Expect::Ready),
        ])
        .await;
        assert_eq!(tls_state(&sim), SETTLED_WITH_TLS);

        // Disabling TLS waits until authentication is disabled.
        sim.run_steps(&vec![
            Action::EditSpec(DISABLE_TLS).then_wait_for(stalled),
            Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION).then_wait_for(stalled),
        ])
        .await;
        assert_eq!(available(&sim), "True");
        assert_eq!(tls_state(&sim), SETTLED_WITH_TLS);

        sim.run_steps(&vec![
            disable_auth().then_continue(),
            Action::ReconcileTimes(PASSES_TO_SERVE_BOTH_SCHEMES).then_wait_for(Expect::Ready),
        ])
        .await;
        let has_tls = false;
        assert_eq!(tls_state(&sim), TlsState::serving_both_schemes(has_tls));
    });
}

/// A member that is down must not be called with a scheme that it would not accept.
#[test]
fn failed_member_blocks_tls_change() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let mut state_after = async |steps: &[ScenarioStep]| {
            sim.run_steps(&steps.to_vec()).await;
            tls_state(&sim)
        };
        let preparing = TlsState {
            enabled: false,
            change: Some(TlsChange::Preparing),
        };
        let block_start: fn(&mut World) = |world| world.block_pod_start("db-1");
        state_after(&[
            Action::CreateCluster(spec_with_replicas(3)).then_wait_for(Expect::Ready),
            Action::ChangeWorld(block_start).then_continue(),
        ])
        .await;
        let while_down = [
            Action::DeletePod("db-1-0").then_continue(),
            Action::EditSpec(ENABLE_TLS).then_continue(),
            Action::ReconcileTimes(PASSES_IN_25_MINUTES).then_continue(),
        ];
        assert_eq!(state_after(&while_down).await, preparing);
        let after_return = [
            Action::ChangeWorld(World::unblock_pod_starts).then_continue(),
            Action::ReconcileTimes(PASSES_TO_SERVE_BOTH_SCHEMES).then_wait_for(Expect::Ready),
        ];
        let has_tls = true;
        assert_eq!(
            state_after(&after_return).await,
            TlsState::serving_both_schemes(has_tls)
        );
    });
}

/// An adopted cluster first uses the URLs in its stored member list. Only then does it change to the spec's TLS mode.
#[test]
fn adopted_cluster_changes_tls_afterwards() {
    let spec_with_tls = |tls| {
        let mut spec = spec_with_replicas(3);
        spec.tls.enabled = Some(tls);
        spec
    };
    for wants_tls in [true, false] {
        let scenario = vec![
            Action::CreateCluster(spec_with_tls(!wants_tls)).then_wait_for(Expect::Ready),
            Action::DeleteCluster.then_wait_for(Expect::NoCluster),
            Action::CreateCluster(spec_with_tls(wants_tls))
                .then_wait_for(Expect::Stalled("AdoptionRequired")),
            Action::ChangeWorld(annotate_to_adopt_pvcs).then_continue(),
            // Enough passes for the adoption and for the change of TLS that follows it.
            Action::ReconcileTimes(200).then_wait_for(Expect::Ready),
        ];
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&scenario).await;
            assert_eq!(tls_state(&sim), TlsState::serving_both_schemes(wants_tls));
        });
    }
}

/// If the spec leaves TLS unset, a cluster keeps its current mode, even when its status is lost.
#[test]
fn unset_tls_keeps_current_mode() {
    for (spec, has_tls) in [
        (spec_with_replicas(1), false),
        (tls_spec_with_replicas(1), true),
    ] {
        let scenario = vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
            Action::EditSpec(UNSET_TLS).then_wait_for(Expect::Ready),
            Action::WipeStatus.then_wait_for(Expect::Ready),
            Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_wait_for(Expect::Ready),
        ];
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            sim.run_steps(&scenario).await;
            assert_eq!(tls_state(&sim), TlsState::settled(has_tls));
            let world = sim.world.lock();
            let mut log = world.log.iter();
            assert!(
                !log.any(|line| line.contains("/eviction")),
                "a member was restarted needlessly"
            );
        });
    }
}

/// The model must detect a planner that assumes that members have loaded new files.
#[test]
fn planner_that_assumes_reloaded_bundles_is_caught() {
    let planner_assuming_reload: Planner = |observed: &Observed| -> Plan {
        let mut observed = observed.clone();
        let numbers: Vec<i64> = observed.pki.pods.keys().copied().collect();
        for number in numbers {
            let expected = observed.pki.expected_certificates(number);
            if let Some(pod) = observed.pki.pods.get_mut(&number) {
                pod.confirmed = expected.as_ref().map(PresentedCertificates::to_string);
                pod.presented = expected;
            }
        }
        plan(&observed)
    };

    // If all three kubelets refresh their files at the same tick, the bug does no harm. A pod's refresh time depends on
    // its creation time, so recreate one pod at varying times.
    let scenario = |passes_before_restart, passes_after_restart| {
        vec![
            create_tls_cluster_with_replicas(3),
            Action::ReconcileTimes(passes_before_restart).then_continue(),
            Action::DeletePod("db-1-0").then_continue(),
            Action::ReconcileTimes(passes_after_restart).then_continue(),
            Action::AnnotateRotateCa("any-token").then_continue(),
            Action::ReconcileTimes(PASSES_TO_ROTATE_CA).then_continue(),
        ]
    };

    // The real planner succeeds. The broken one must fail with at least one of the timings.
    try_run_scenario(&scenario(2, 20)).unwrap();
    let report = (2..14)
        .flat_map(|passes_before_restart| {
            [20, 24, 28].map(|passes_after_restart| (passes_before_restart, passes_after_restart))
        })
        .filter_map(|(passes_before_restart, passes_after_restart)| {
            try_run_with_planner(
                &scenario(passes_before_restart, passes_after_restart),
                planner_assuming_reload,
            )
            .err()
        })
        .next()
        .unwrap();
    assert!(report.contains("does not trust"), "{report}");
}
