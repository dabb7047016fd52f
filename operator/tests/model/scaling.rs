//! Creating a cluster, scaling it out and in, and what happens to learners and PVCs meanwhile.

use std::time::Duration;

use crds::cluster::RetainPolicy;
use planner::plan::plan;

use crate::model::{
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, SpecEdit, cluster_spec, create_cluster},
    simulation::{MAX_PASSES, Simulation, final_members, play_to_end, runtime, try_play},
    world::World,
};

#[test]
fn one_member_is_created() {
    play_with_faults(
        "create 1",
        &vec![create_cluster(1)],
        Faults {
            first_step: 0,
            every_nth_write: 1,
            every_nth_call: 3,
        },
    );
}

#[test]
fn three_members_are_created() {
    play_with_faults("create 3", &vec![create_cluster(3)], Faults::from_step(0));
}

#[test]
fn five_members_are_created() {
    play_with_faults(
        "create 5",
        &vec![create_cluster(5)],
        Faults::sparse_from_step(0),
    );
}

#[test]
fn cluster_scales_out_from_one_to_five() {
    let scenario = vec![
        create_cluster(1),
        (Action::ScaleTo(3), Expect::Ready),
        (Action::ScaleTo(5), Expect::Ready),
    ];
    play_with_faults("grow", &scenario, Faults::from_step(1));
}

#[test]
fn cluster_scales_in_from_five_to_one() {
    let scenario = vec![
        create_cluster(5),
        (Action::ScaleTo(3), Expect::Ready),
        (Action::ScaleTo(1), Expect::Ready),
    ];
    play_with_faults("shrink", &scenario, Faults::from_step(1));
}

#[test]
fn every_size_is_reached_from_every_other() {
    for from in [1, 3, 5, 7, 9] {
        for to in [1, 3, 5, 7, 9] {
            let scenario = vec![
                create_cluster(from),
                (Action::ScaleTo(to), Expect::Ready),
                (Action::ScaleTo(from), Expect::Ready),
            ];
            try_play(&scenario, plan).unwrap_or_else(|report| panic!("{from} to {to}: {report}"));
        }
    }
}

#[test]
fn two_learners_join_and_are_promoted_together() {
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&vec![create_cluster(3)]).await;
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
        // The second promotion follows the first, and the steps that send clients to the first new voter.
        assert!(
            passes_with_even_voters <= 6,
            "{}",
            sim.failure_report(&format!("even for {passes_with_even_voters} passes"))
        );
        assert_eq!(sim.world.lock().voters_and_learners(), (5, 0));
    });
}

#[test]
fn unresponsive_new_members_delay_a_pass_one_second() {
    let mut spec = cluster_spec(1);
    spec.tls.enabled = Some(true);
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let creation = vec![(Action::CreateCluster(spec), Expect::Ready)];
        sim.play(&creation).await;
        sim.apply(&Action::ScaleTo(3));

        let mut outcome = None;
        let mut longest = Duration::ZERO;
        for _ in 0..MAX_PASSES {
            let started_at = tokio::time::Instant::now();
            outcome = sim.reconcile().await;
            longest = longest.max(started_at.elapsed());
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
        assert!(about_a_second.contains(&longest), "a pass took {longest:?}");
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
        for passes in sample_of((1..90).step_by(5)) {
            let scenario = vec![
                create_cluster(initial),
                (Action::ScaleTo(first_target), Expect::Anything),
                (Action::Reconcile(passes), Expect::Anything),
                (Action::ScaleTo(second_target), Expect::Ready),
            ];
            try_play(&scenario, plan).unwrap_or_else(|report| {
                panic!("{initial} to {first_target}, after {passes} passes to {second_target}: {report}")
            });
        }
    }

    let scenario = vec![
        create_cluster(3),
        (Action::ScaleTo(5), Expect::Anything),
        (Action::Reconcile(24), Expect::Anything),
        (Action::ScaleTo(3), Expect::Ready),
    ];
    play_with_faults("scale-out reverted", &scenario, Faults::sparse_from_step(1));
}

#[test]
fn surplus_learner_is_removed() {
    let scenario = vec![
        create_cluster(3),
        (Action::NeverCatchUp("db-4"), Expect::Anything),
        (Action::ScaleTo(5), Expect::Anything),
        (Action::Reconcile(30), Expect::Anything),
        (Action::RemoveFromEtcd("db-2"), Expect::Anything),
        (Action::ScaleTo(3), Expect::Ready),
    ];
    let sim = play_to_end(&scenario);
    assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-3"]);
    play_with_faults(
        "one learner too many",
        &scenario,
        Faults::sparse_from_step(2),
    );
}

#[test]
fn lagging_learner_is_abandoned_and_replaced() {
    let scenario = vec![
        create_cluster(1),
        (Action::NeverCatchUp("db-2"), Expect::Anything),
        (Action::ScaleTo(3), Expect::Ready),
    ];
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        sim.play(&scenario).await;
        let members = sim.status().members;
        let names: Vec<String> = members.into_iter().map(|member| member.name).collect();
        assert_eq!(names, ["db-0", "db-1", "db-3"]);
        assert_eq!(sim.world.lock().store.pvc("db-2"), None);
    });

    play_with_faults(
        "slow learner",
        &scenario,
        Faults {
            first_step: 2,
            every_nth_write: 3,
            every_nth_call: 401,
        },
    );
}

/// A new member that is not scheduled blocks nothing, so neither it nor the member that joins with it is abandoned.
#[test]
fn an_unscheduled_new_member_is_not_abandoned() {
    let scenario = vec![
        create_cluster(1),
        (
            Action::Mutate(|world| world.block_pod_start("db-2")),
            Expect::Anything,
        ),
        (Action::ScaleTo(3), Expect::Anything),
        (Action::Reconcile(600), Expect::Anything),
        (Action::Mutate(World::unblock_pod_starts), Expect::Anything),
        (Action::Reconcile(30), Expect::Ready),
    ];
    let sim = play_to_end(&scenario);
    assert_eq!(sim.world.lock().member_names(), ["db-0", "db-1", "db-2"]);
}

#[test]
fn learner_timeout_follows_spec() {
    let mut spec = cluster_spec(1);
    spec.repair.learner_timeout = "30m".into();
    let mut scenario = vec![
        (Action::CreateCluster(spec), Expect::Ready),
        (Action::NeverCatchUp("db-2"), Expect::Anything),
        (Action::ScaleTo(3), Expect::Anything),
        (Action::Reconcile(300), Expect::Anything),
    ];
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push((Action::Reconcile(10), Expect::Ready));
    assert_eq!(final_members(&scenario), ["db-0", "db-1", "db-3"]);
}

#[test]
fn scale_in_chooses_members_by_zone_and_cordon() {
    let remaining_after = |actions: Vec<Action>| {
        runtime().block_on(async {
            let mut sim = Simulation::new(plan);
            let mut scenario = vec![create_cluster(5)];
            scenario.extend(actions.into_iter().map(|action| (action, Expect::Anything)));
            scenario.push((Action::ScaleTo(3), Expect::Ready));
            sim.play(&scenario).await;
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
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let scale_in_and_retain: SpecEdit = |spec| {
            spec.storage.retain.on_scale_down = RetainPolicy::Retain;
            spec.replicas = 1;
        };
        let delete_on_scale_in: SpecEdit =
            |spec| spec.storage.retain.on_scale_down = RetainPolicy::Delete;

        sim.play(&vec![
            create_cluster(3),
            (Action::EditSpec(scale_in_and_retain), Expect::Ready),
        ])
        .await;
        assert!(has_pvc(&sim, "db-1") && has_pvc(&sim, "db-2"));
        sim.play(&vec![(Action::EditSpec(delete_on_scale_in), Expect::Ready)])
            .await;
        assert!(!has_pvc(&sim, "db-1") && !has_pvc(&sim, "db-2"));
    });

    // The PVC of a replaced member is kept for ten minutes.
    runtime().block_on(async {
        let mut sim = Simulation::new(plan);
        let mut spec = cluster_spec(3);
        spec.storage.retain.on_replace = "10m".into();
        let scenario = vec![
            (Action::CreateCluster(spec), Expect::Ready),
            (Action::RemoveFromEtcd("db-1"), Expect::Anything),
            (Action::Reconcile(20), Expect::Ready),
        ];
        sim.play(&scenario).await;
        assert!(has_pvc(&sim, "db-1") && has_pvc(&sim, "db-3"));

        sim.play(&vec![(Action::Reconcile(130), Expect::Ready)])
            .await;
        assert!(!has_pvc(&sim, "db-1") && has_pvc(&sim, "db-3"));
    });
}
