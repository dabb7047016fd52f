//! Creating a cluster, scaling it out and in, and what happens to learners and PVCs meanwhile.

use std::time::Duration;

use crds::cluster::RetainPolicy;

use crate::model::{
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, PASSES_IN_25_MINUTES, PASSES_IN_50_MINUTES, PASSES_TO_MAKE_PROGRESS,
        PASSES_TO_REACT, PASSES_TO_SYNC_STATUS, SpecEdit, create_cluster_with_replicas,
        spec_with_replicas,
    },
    simulation::{
        MAX_PASSES, Simulation, member_names_after, paused_clock_runtime, run_scenario,
        try_run_scenario,
    },
    world::World,
};

#[test]
fn one_member_is_created() {
    assert_survives_faults(
        "create 1",
        &vec![create_cluster_with_replicas(1)],
        FaultPoints {
            first_step: 0,
            every_nth_write: 1,
            every_nth_call: 3,
        },
    );
}

#[test]
fn three_members_are_created() {
    assert_survives_faults(
        "create 3",
        &vec![create_cluster_with_replicas(3)],
        FaultPoints::every_write_after_steps(0),
    );
}

#[test]
fn five_members_are_created() {
    assert_survives_faults(
        "create 5",
        &vec![create_cluster_with_replicas(5)],
        FaultPoints::sampled_after_steps(0),
    );
}

#[test]
fn cluster_scales_out_from_one_to_five() {
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
        Action::ScaleTo(5).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults("grow", &scenario, FaultPoints::every_write_after_steps(1));
}

#[test]
fn cluster_scales_in_from_five_to_one() {
    let scenario = vec![
        create_cluster_with_replicas(5),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
        Action::ScaleTo(1).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults("shrink", &scenario, FaultPoints::every_write_after_steps(1));
}

#[test]
fn every_size_is_reached_from_every_other() {
    for from in [1, 3, 5, 7, 9] {
        for to in [1, 3, 5, 7, 9] {
            let scenario = vec![
                create_cluster_with_replicas(from),
                Action::ScaleTo(to).then_wait_for(Expect::Ready),
                Action::ScaleTo(from).then_wait_for(Expect::Ready),
            ];
            try_run_scenario(&scenario).unwrap_or_else(|report| panic!("{from} to {to}: {report}"));
        }
    }
}

#[test]
fn two_learners_join_and_are_promoted_together() {
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        sim.apply(&Action::ScaleTo(5));
        let mut saw_two_learners = false;
        let mut passes_with_even_voters = 0;
        for _ in 0..200 {
            sim.reconcile().await;
            let (voters, learners) = sim.world.lock().voters_and_learners();
            saw_two_learners |= learners == 2;
            passes_with_even_voters += usize::from(voters % 2 == 0);
        }

        assert!(
            saw_two_learners,
            "{}",
            sim.failure_report("the learners joined one by one")
        );
        // The number of voters is even only between the two promotions, while clients are directed to the first new
        // voter.
        assert!(
            passes_with_even_voters <= 6,
            "{}",
            sim.failure_report(&format!("even for {passes_with_even_voters} passes"))
        );
        assert_eq!(sim.world.lock().voters_and_learners(), (5, 0));
    });
}

#[test]
fn starting_members_delay_a_pass_by_only_one_second() {
    let mut spec = spec_with_replicas(1);
    spec.tls.enabled = Some(true);
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let creation = vec![Action::CreateCluster(spec).then_wait_for(Expect::Ready)];
        sim.run_steps(&creation).await;
        sim.apply(&Action::ScaleTo(3));

        let mut outcome = None;
        let mut longest_pass = Duration::ZERO;
        for _ in 0..MAX_PASSES {
            let started_at = tokio::time::Instant::now();
            outcome = sim.reconcile().await;
            longest_pass = longest_pass.max(started_at.elapsed());
            if sim.has_reached(outcome, Expect::Ready) {
                break;
            }
        }

        assert!(
            sim.has_reached(outcome, Expect::Ready),
            "{}",
            sim.failure_report("stuck")
        );
        // The new members were queried, with one timeout of a second for all of them.
        let about_a_second = Duration::from_secs(1)..Duration::from_millis(1100);
        assert!(
            about_a_second.contains(&longest_pass),
            "a pass took {longest_pass:?}"
        );
    });
}

#[test]
fn rescaling_during_scaling_converges() {
    for (initial, first_target, second_target) in [
        (3, 5, 3),
        (5, 3, 5),
        (1, 3, 1),
        (3, 1, 3),
        (3, 1, 5),
        (3, 7, 1),
    ] {
        for delay_in_passes in sample_delays((1..90).step_by(5)) {
            let scenario = vec![
                create_cluster_with_replicas(initial),
                Action::ScaleTo(first_target).then_continue(),
                Action::ReconcileTimes(delay_in_passes).then_continue(),
                Action::ScaleTo(second_target).then_wait_for(Expect::Ready),
            ];
            try_run_scenario(&scenario).unwrap_or_else(|report| {
                panic!("{initial} to {first_target}, after {delay_in_passes} passes to {second_target}: {report}")
            });
        }
    }

    // Revert one scale-out midway, with faults.
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::ScaleTo(5).then_continue(),
        // The scale-out is then under way, and not yet complete.
        Action::ReconcileTimes(24).then_continue(),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "scale-out reverted",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

#[test]
fn surplus_learner_is_removed() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        Action::KeepLearnerLagging("db-4").then_continue(),
        Action::ScaleTo(5).then_continue(),
        Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_continue(),
        // Without db-2 the cluster has three voters, so the learner db-4 is no longer needed.
        Action::RemoveFromEtcd("db-2").then_continue(),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
    ];
    let sim = run_scenario(&scenario);
    assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-3"]);
    assert_survives_faults(
        "one learner too many",
        &scenario,
        FaultPoints::sampled_after_steps(2),
    );
}

#[test]
fn lagging_learner_is_abandoned_and_replaced() {
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::KeepLearnerLagging("db-2").then_continue(),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
    ];
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&scenario).await;
        let members = sim.status().members;
        let names: Vec<String> = members.into_iter().map(|member| member.name).collect();
        assert_eq!(names, ["db-0", "db-1", "db-3"]);
        assert_eq!(sim.world.lock().store.pvc("db-2"), None);
    });

    assert_survives_faults(
        "slow learner",
        &scenario,
        FaultPoints {
            first_step: 2,
            every_nth_write: 3,
            // The scenario makes many calls, so only a few of its reads get a fault.
            every_nth_call: 401,
        },
    );
}

/// The learner timeout removes neither an unscheduled new member nor the one that joins with it: they harm no voter.
#[test]
fn an_unscheduled_new_member_is_not_abandoned() {
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::ChangeWorld(|world| world.block_pod_start("db-2")).then_continue(),
        Action::ScaleTo(3).then_continue(),
        Action::ReconcileTimes(PASSES_IN_50_MINUTES).then_continue(),
        Action::ChangeWorld(World::unblock_pod_starts).then_continue(),
        Action::ReconcileTimes(PASSES_TO_MAKE_PROGRESS).then_wait_for(Expect::Ready),
    ];
    let sim = run_scenario(&scenario);
    assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-2"]);
}

#[test]
fn learner_timeout_follows_spec() {
    let mut spec = spec_with_replicas(1);
    spec.repair.learner_timeout = "30m".into();
    let mut scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        Action::KeepLearnerLagging("db-2").then_continue(),
        Action::ScaleTo(3).then_continue(),
        Action::ReconcileTimes(PASSES_IN_25_MINUTES).then_continue(),
    ];
    // After 25 minutes the learner is still there, although the default timeout is 15. After 30 it is replaced.
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push(Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), ["db-0", "db-1", "db-3"]);
}

#[test]
fn scale_in_chooses_members_by_zone_and_cordon() {
    let remaining_after = |actions: Vec<Action>| {
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::new();
            let mut scenario = vec![create_cluster_with_replicas(5)];
            scenario.extend(actions.into_iter().map(|action| action.then_continue()));
            scenario.push(Action::ScaleTo(3).then_wait_for(Expect::Ready));
            sim.run_steps(&scenario).await;
            let members = sim.status().members;
            members
                .into_iter()
                .map(|member| member.name)
                .collect::<Vec<String>>()
        })
    };

    // The five members are in the zones 0, 1, 2, 0, 1. The newest member of each zone with two is removed.
    assert_eq!(remaining_after(Vec::new()), ["db-0", "db-1", "db-2"]);
    // A member on a cordoned node is removed first.
    let cordon = Action::CordonNodeOf("db-2-0");
    assert_eq!(remaining_after(vec![cordon]), ["db-0", "db-1", "db-3"]);
}

#[test]
fn retention_policy_applies_to_removed_members() {
    let has_pvc = |sim: &Simulation, name: &str| sim.world.lock().store.pvc(name).is_some();
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let scale_in_and_retain: SpecEdit = |spec| {
            spec.storage.retain.on_scale_down = RetainPolicy::Retain;
            spec.replicas = 1;
        };
        let delete_on_scale_in: SpecEdit =
            |spec| spec.storage.retain.on_scale_down = RetainPolicy::Delete;

        sim.run_steps(&vec![
            create_cluster_with_replicas(3),
            Action::EditSpec(scale_in_and_retain).then_wait_for(Expect::Ready),
        ])
        .await;
        assert!(has_pvc(&sim, "db-1") && has_pvc(&sim, "db-2"));
        sim.run_steps(&vec![
            Action::EditSpec(delete_on_scale_in).then_wait_for(Expect::Ready),
        ])
        .await;
        assert!(!has_pvc(&sim, "db-1") && !has_pvc(&sim, "db-2"));
    });

    // The PVC of a replaced member is kept for ten minutes.
    paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        let mut spec = spec_with_replicas(3);
        spec.storage.retain.on_replace = "10m".into();
        let scenario = vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
            Action::RemoveFromEtcd("db-1").then_continue(),
            Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Ready),
        ];
        sim.run_steps(&scenario).await;
        assert!(has_pvc(&sim, "db-1") && has_pvc(&sim, "db-3"));

        // At 5 seconds each, 130 passes exceed the PVC's retention of ten minutes.
        sim.run_steps(&vec![
            Action::ReconcileTimes(130).then_wait_for(Expect::Ready),
        ])
        .await;
        assert!(!has_pvc(&sim, "db-1") && has_pvc(&sim, "db-3"));
    });
}
