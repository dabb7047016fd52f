//! Planners with deliberate bugs. The model must catch them, or it could not tell a good planner from a bad one.

use planner::{
    plan::plan,
    step::{SharedStep, Step},
};

use crate::model::{
    scenario::{Action, PASSES_IN_5_MINUTES, create_cluster_with_replicas},
    simulation::{
        Planner, Simulation, paused_clock_runtime, try_run_scenario, try_run_with_planner,
    },
};

/// The broken planner ignores all evidence that the cluster was bootstrapped: in the status, on PVCs and from members.
#[test]
fn planner_that_bootstraps_twice_is_caught() {
    let ignores_cluster_id: Planner = |observed| {
        let mut observed = observed.clone();
        observed.status.cluster_id = None;
        observed.member_list = None;
        for member in observed.members.values_mut() {
            member.response = None;
            if let Some(volume) = &mut member.volume {
                volume.cluster_id = None;
            }
            if let Some(pod) = &mut member.pod {
                pod.start_refusal = None;
            }
            if let Some(record) = member
                .record
                .as_mut()
                .and_then(|config_map| config_map.record.as_mut())
                && record.action == contract::Action::Run
            {
                record.action = contract::Action::Hold;
            }
        }
        plan(&observed)
    };

    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::WipeDisk("db-0").then_continue(),
        Action::DeleteAllPods.then_continue(),
        Action::WipeStatus.then_continue(),
        Action::ReconcileTimes(PASSES_IN_5_MINUTES).then_continue(),
    ];
    // The real planner violates no invariant in this scenario.
    try_run_scenario(&scenario).unwrap();

    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        // Repeat the scenario with the real planner.
        for (action, _) in &scenario {
            sim.apply(action);
            // Only the creation needs many passes to complete.
            let passes = if matches!(action, Action::CreateCluster(_)) {
                120
            } else {
                2
            };
            for _ in 0..passes {
                sim.reconcile().await;
            }
        }

        // The data and the status are gone. Switch to the broken planner, also for an operator that restarts.
        sim.planner = ignores_cluster_id;
        sim.operator = Simulation::new_operator(&sim.world, ignores_cluster_id);
        for _ in 0..80 {
            sim.reconcile().await;
        }
        let violations = sim.world.lock().violations.join("; ");
        assert!(
            violations.contains("a second cluster was bootstrapped"),
            "{}",
            sim.failure_report(&violations)
        );
    });
}

#[test]
fn planner_with_too_small_pdb_is_caught() {
    // The planner writes a `minAvailable` that is one too small, and reads it as one larger so that it does not notice.
    let lowers_budget: Planner = |observed| {
        let mut observed = observed.clone();
        if let Some(budget) = &mut observed.budget {
            budget.min_available += 1;
        }
        let mut plan = plan(&observed);
        plan.step = match plan.step {
            Step::Shared(SharedStep::CreateBudget(min_available)) => {
                Step::Shared(SharedStep::CreateBudget(min_available - 1))
            }
            Step::Shared(SharedStep::ApplyBudget(min_available)) => {
                Step::Shared(SharedStep::ApplyBudget(min_available - 1))
            }
            other => other,
        };
        plan
    };
    let report = try_run_with_planner(&vec![create_cluster_with_replicas(3)], lowers_budget)
        .err()
        .unwrap();
    assert!(report.contains("the budget keeps"), "{report}");
}
