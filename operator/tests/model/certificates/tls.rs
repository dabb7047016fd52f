//! Enabling and disabling TLS on a running cluster.

use crds::status::{TlsChange, condition};
use planner::{
    names::CLIENTS_MOVED,
    observed::Observed,
    pki::PresentedCertificates,
    plan::{Plan, plan},
};

use crate::model::{
    certificates::{create_tls_cluster, default_tls_spec},
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, ScenarioStep, SpecEdit, adopt_old_pvcs, cluster_spec},
    simulation::{Planner, Simulation, play_to_end, runtime, try_play},
    world::{NAMESPACE, World},
};

const ENABLE_TLS: SpecEdit = |spec| spec.tls.enabled = Some(true);
const DISABLE_TLS: SpecEdit = |spec| spec.tls.enabled = Some(false);
const UNSET_TLS: SpecEdit = |spec| spec.tls.enabled = None;
const CLIENTS_USE_HTTP: Action = Action::Mutate(|world| world.client_schemes = ["http"].into());
const CLIENTS_USE_BOTH: Action =
    Action::Mutate(|world| world.client_schemes = ["http", "https"].into());
const CLIENTS_USE_HTTPS: Action = Action::Mutate(|world| world.client_schemes = ["https"].into());

/// From the status: whether clients are directed to TLS, and the stage of the change.
fn tls_state(sim: &Simulation) -> (bool, Option<TlsChange>) {
    let status = sim.status();
    let tls = status.tls.unwrap();
    (tls.enabled, tls.change)
}

fn enabling_tls(size: i32) -> Vec<ScenarioStep> {
    vec![
        (Action::CreateCluster(cluster_spec(size)), Expect::Ready),
        (CLIENTS_USE_HTTP, Expect::Ready),
        (Action::EditSpec(ENABLE_TLS), Expect::Anything),
        (Action::Reconcile(120), Expect::Ready),
        (CLIENTS_USE_BOTH, Expect::Ready),
        (CLIENTS_USE_HTTPS, Expect::Ready),
        (
            Action::Annotate(CLIENTS_MOVED, Some("tls")),
            Expect::Anything,
        ),
        (Action::Reconcile(80), Expect::Ready),
    ]
}

fn disabling_tls(size: i32) -> Vec<ScenarioStep> {
    vec![
        create_tls_cluster(size),
        (CLIENTS_USE_HTTPS, Expect::Ready),
        (Action::EditSpec(DISABLE_TLS), Expect::Anything),
        (Action::Reconcile(120), Expect::Ready),
        (CLIENTS_USE_BOTH, Expect::Ready),
        (CLIENTS_USE_HTTP, Expect::Ready),
        (
            Action::Annotate(CLIENTS_MOVED, Some("plain")),
            Expect::Anything,
        ),
        (Action::Reconcile(80), Expect::Ready),
    ]
}

/// The model checks at each tick that clients and peers reach every member.
#[test]
fn running_cluster_enables_and_disables_tls() {
    for (scenario, has_tls) in [(enabling_tls(3), true), (disabling_tls(3), false)] {
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            let mut state_after = async |steps: &[ScenarioStep]| {
                sim.play(&steps.to_vec()).await;
                tls_state(&sim)
            };

            let changing = Some(TlsChange::ChangingOver);
            assert_eq!(state_after(&scenario[..2]).await, (!has_tls, None));
            assert_eq!(state_after(&scenario[2..6]).await, (has_tls, changing));
            // The operator waits indefinitely for the confirmation.
            assert_eq!(
                state_after(&[(Action::Reconcile(300), Expect::Ready)]).await,
                (has_tls, changing)
            );
            assert_eq!(state_after(&scenario[6..]).await, (has_tls, None));

            let world = sim.world.lock();
            let scheme = if has_tls { "https" } else { "http" };
            for process in world.processes.values() {
                assert_eq!(process.schemes, [scheme.to_owned()].into());
            }
            assert_eq!(world.store.all("secrets").is_empty(), !has_tls);
            let trust = world.store.get("configmaps", NAMESPACE, "db-trust");
            assert_eq!(trust.is_some(), has_tls);
        });
    }

    play_with_faults("to TLS", &enabling_tls(3), Faults::sparse_from_step(2));
    play_with_faults("from TLS", &disabling_tls(3), Faults::sparse_from_step(2));
    play_with_faults(
        "single member to TLS",
        &enabling_tls(1),
        Faults::sparse_from_step(2),
    );
}

#[test]
fn tls_change_survives_revert_and_status_wipe() {
    for (spec, change, revert, confirmation) in [
        (cluster_spec(3), ENABLE_TLS, DISABLE_TLS, "plain"),
        (default_tls_spec(3), DISABLE_TLS, ENABLE_TLS, "tls"),
    ] {
        for passes in sample_of((1..130).step_by(3)) {
            let scenario = vec![
                (Action::CreateCluster(spec.clone()), Expect::Ready),
                (Action::EditSpec(change), Expect::Anything),
                (Action::Reconcile(passes), Expect::Anything),
                (Action::EditSpec(revert), Expect::Anything),
                (Action::Reconcile(60), Expect::Anything),
                (
                    Action::Annotate(CLIENTS_MOVED, Some(confirmation)),
                    Expect::Anything,
                ),
                (Action::Reconcile(100), Expect::Ready),
            ];
            let sim = play_to_end(&scenario);
            assert_eq!(
                tls_state(&sim),
                (confirmation == "tls", None),
                "after {passes} passes"
            );

            let scenario = vec![
                (Action::CreateCluster(spec.clone()), Expect::Ready),
                // A CA that no pod uses yet is recreated.
                (
                    Action::Mutate(|world| world.ca_ledger.extra_cas_allowed += 1),
                    Expect::Ready,
                ),
                (Action::EditSpec(change), Expect::Anything),
                (Action::Reconcile(passes), Expect::Anything),
                (Action::WipeStatus, Expect::Anything),
                (Action::Reconcile(120), Expect::Ready),
            ];
            try_play(&scenario, plan)
                .unwrap_or_else(|report| panic!("lost after {passes}: {report}"));
        }
    }
}

/// The annotation is stale: clients have switched back since it was set.
#[test]
fn stale_tls_confirmation_is_ignored() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let mut state_after = async |steps: &[ScenarioStep]| {
            sim.play(&steps.to_vec()).await;
            tls_state(&sim)
        };
        let changing = Some(TlsChange::ChangingOver);
        assert_eq!(state_after(&enabling_tls(3)).await, (true, None));
        for (change, has_tls) in [(DISABLE_TLS, false), (ENABLE_TLS, true)] {
            let steps = [
                (Action::EditSpec(change), Expect::Anything),
                (Action::Reconcile(150), Expect::Ready),
            ];
            assert_eq!(state_after(&steps).await, (has_tls, changing));
        }
        let confirm_again = [
            (Action::Annotate(CLIENTS_MOVED, None), Expect::Anything),
            (
                Action::Annotate(CLIENTS_MOVED, Some("tls")),
                Expect::Anything,
            ),
            (Action::Reconcile(80), Expect::Ready),
        ];
        assert_eq!(state_after(&confirm_again).await, (true, None));
    });
}

/// Only a client certificate can identify the operator. Members serve all other clients, so this is not reported as an
/// outage.
#[test]
fn authentication_blocks_disabling_tls() {
    let is_available =
        |sim: &Simulation| sim.world.lock().condition(condition::AVAILABLE).status == "True";
    let enable_auth = || Action::Mutate(|world| world.is_auth_enabled = true);
    let disable_auth = || Action::Mutate(|world| world.is_auth_enabled = false);
    let stalled = Expect::Stalled("AuthenticationOn");

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![
            (Action::CreateCluster(cluster_spec(3)), Expect::Ready),
            (enable_auth(), stalled),
            (Action::Reconcile(100), stalled),
        ])
        .await;
        assert!(is_available(&sim));

        sim.play(&vec![
            (disable_auth(), Expect::Ready),
            (Action::EditSpec(ENABLE_TLS), Expect::Anything),
            (Action::Reconcile(120), Expect::Ready),
            (enable_auth(), Expect::Ready),
            (
                Action::Annotate(CLIENTS_MOVED, Some("tls")),
                Expect::Anything,
            ),
            (Action::Reconcile(80), Expect::Ready),
        ])
        .await;
        assert_eq!(tls_state(&sim), (true, None));

        sim.play(&vec![
            (Action::EditSpec(DISABLE_TLS), stalled),
            (Action::Reconcile(100), stalled),
        ])
        .await;
        assert!(is_available(&sim));
        assert_eq!(tls_state(&sim), (true, None));

        sim.play(&vec![
            (disable_auth(), Expect::Anything),
            (Action::Reconcile(120), Expect::Ready),
        ])
        .await;
        assert_eq!(tls_state(&sim), (false, Some(TlsChange::ChangingOver)));
    });
}

/// A member that is down must not be called with a scheme that it would not accept.
#[test]
fn failed_member_blocks_tls_change() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let mut state_after = async |steps: &[ScenarioStep]| {
            sim.play(&steps.to_vec()).await;
            tls_state(&sim)
        };
        let preparing = (false, Some(TlsChange::Preparing));
        let block_start: fn(&mut World) = |world| world.block_pod_start("db-1");
        state_after(&[
            (Action::CreateCluster(cluster_spec(3)), Expect::Ready),
            (Action::Mutate(block_start), Expect::Anything),
        ])
        .await;
        let while_down = [
            (Action::DeletePod("db-1-0"), Expect::Anything),
            (Action::EditSpec(ENABLE_TLS), Expect::Anything),
            (Action::Reconcile(300), Expect::Anything),
        ];
        assert_eq!(state_after(&while_down).await, preparing);
        let after_return = [
            (Action::Mutate(World::unblock_pod_starts), Expect::Anything),
            (Action::Reconcile(120), Expect::Ready),
        ];
        assert_eq!(
            state_after(&after_return).await,
            (true, Some(TlsChange::ChangingOver))
        );
    });
}

/// An adopted cluster first uses the URLs in its stored member list, regardless of the new spec, and then changes.
#[test]
fn adopted_cluster_changes_tls_afterwards() {
    let spec_with_tls = |tls| {
        let mut spec = cluster_spec(3);
        spec.tls.enabled = Some(tls);
        spec
    };
    for desired in [true, false] {
        let scenario = vec![
            (
                Action::CreateCluster(spec_with_tls(!desired)),
                Expect::Ready,
            ),
            (Action::DeleteCluster, Expect::NoCluster),
            (
                Action::CreateCluster(spec_with_tls(desired)),
                Expect::Stalled("AdoptionRequired"),
            ),
            (Action::Mutate(adopt_old_pvcs), Expect::Anything),
            (Action::Reconcile(200), Expect::Ready),
        ];
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.play(&scenario).await;
            assert_eq!(tls_state(&sim), (desired, Some(TlsChange::ChangingOver)));
        });
    }
}

/// If the spec leaves TLS unset, a cluster keeps its current mode, even when its status is lost.
#[test]
fn unset_tls_keeps_current_mode() {
    for (spec, has_tls) in [(cluster_spec(1), false), (default_tls_spec(1), true)] {
        let scenario = vec![
            (Action::CreateCluster(spec), Expect::Ready),
            (Action::EditSpec(UNSET_TLS), Expect::Ready),
            (Action::WipeStatus, Expect::Ready),
            (Action::Reconcile(60), Expect::Ready),
        ];
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            sim.play(&scenario).await;
            assert_eq!(tls_state(&sim), (has_tls, None));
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
    let assumes_reload: Planner = |observed: &Observed| -> Plan {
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

    // A pod's refresh time depends on its creation time, so all three may refresh at the same tick.
    let scenario = |before, after| {
        vec![
            create_tls_cluster(3),
            (Action::Reconcile(before), Expect::Anything),
            (Action::DeletePod("db-1-0"), Expect::Anything),
            (Action::Reconcile(after), Expect::Anything),
            (Action::RotateCa("1"), Expect::Anything),
            (Action::Reconcile(140), Expect::Anything),
        ]
    };

    try_play(&scenario(2, 20), plan).unwrap();
    let report = (2..14)
        .flat_map(|before| [20, 24, 28].map(|after| (before, after)))
        .filter_map(|(before, after)| try_play(&scenario(before, after), assumes_reload).err())
        .next()
        .unwrap();
    assert!(report.contains("does not trust"), "{report}");
}
