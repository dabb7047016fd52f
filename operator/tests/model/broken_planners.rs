//! Planners with deliberate bugs. The model must catch them, or it could not tell a good planner from a bad one.

use planner::plan::{Step, plan};

use crate::model::{
    scenario::{Action, Expect, create_cluster},
    simulation::{Planner, Simulation, runtime, try_play},
};

/// The planner ignores the cluster ID on PVCs and members.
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
                pod.refused = None;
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
        create_cluster(1),
        (Action::WipeDisk("db-0"), Expect::Anything),
        (Action::DeleteAllPods, Expect::Anything),
        (Action::WipeStatus, Expect::Anything),
        (Action::Reconcile(60), Expect::Anything),
    ];
    try_play(&scenario, plan).unwrap();

    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        for (action, _) in &scenario {
            sim.apply(action);
            let passes = if matches!(action, Action::CreateCluster(_)) {
                120
            } else {
                2
            };
            for _ in 0..passes {
                sim.reconcile().await;
            }
        }

        sim.planner = ignores_cluster_id;
        sim.context = Simulation::new_operator(&sim.world, ignores_cluster_id);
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
    let lowers_budget: Planner = |observed| {
        let mut observed = observed.clone();
        if let Some(budget) = &mut observed.budget {
            budget.min_available += 1;
        }
        let mut plan = plan(&observed);
        plan.step = match plan.step {
            Step::CreateBudget(min_available) => Step::CreateBudget(min_available - 1),
            Step::ApplyBudget(min_available) => Step::ApplyBudget(min_available - 1),
            other => other,
        };
        plan
    };
    let report = try_play(&vec![create_cluster(3)], lowers_budget)
        .err()
        .unwrap();
    assert!(report.contains("the budget keeps"), "{report}");
}
