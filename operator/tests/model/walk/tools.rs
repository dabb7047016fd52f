//! Random runs in which only other tools act, and the user follows the operator's advice. The cluster must keep its data
//! and its CAs.

use crds::status::condition;
use planner::names::ADOPT;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};
use serde_json::{Value, json};

use super::{DEFAULT_RUNS, arm_random_fault, number_from_env, play_seeds};
use crate::model::{
    CLUSTER_NAME, operator_settings,
    scenario::{Action, Expect, spec_with_replicas},
    simulation::{Simulation, paused_clock_runtime},
    world::{NAMESPACE, World},
};

const EVENTS_PER_RUN: usize = 6;

#[test]
fn other_tools_cost_neither_data_nor_cas() {
    // With TLS, a run takes longer.
    let runs = number_from_env("CAIRN_LIVES", DEFAULT_RUNS).div_ceil(4);
    play_seeds(runs, |seed| paused_clock_runtime().block_on(play(seed)));
}

async fn play(seed: u64) -> Result<(), String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut sim = Simulation::new();
    let mut spec = spec_with_replicas([1, 3][rng.random_range(0..2)]);
    spec.tls.enabled = Some(true);
    let first_spec = json!(spec);
    let create = Action::CreateCluster(spec);
    sim.try_run_steps(&vec![create.clone().then_wait_for(Expect::Ready)])
        .await?;
    let before = data_and_cas(&sim);

    for _ in 0..EVENTS_PER_RUN {
        match rng.random_range(0..7) {
            0 => {
                sim.world.lock().orphan_and_recreate();
                adopt(&mut sim, &mut rng).await?;
            }
            // Also an uninstallation of the cluster's chart.
            1 | 2 => {
                if rng.random() {
                    sim.world.lock().delete_dependents();
                    pause(&mut sim, &mut rng, 5).await;
                }
                sim.apply(&Action::DeleteCluster);
                pause(&mut sim, &mut rng, 5).await;
                sim.apply(&create);
                adopt(&mut sim, &mut rng).await?;
            }
            3 | 4 => {
                let mut objects = sim.world.lock().export();
                objects.shuffle(&mut rng);
                // Most orders would begin with an object that reveals the restore.
                if rng.random() {
                    objects.sort_by_key(|(plural, _)| plural != "etcdclusters");
                }
                for object in objects {
                    sim.world.lock().import(object);
                    pause(&mut sim, &mut rng, 12).await;
                }
                adopt(&mut sim, &mut rng).await?;
            }
            // An upgrade of the cluster's chart, which is rolled back at any moment.
            5 => {
                sim.apply(&Action::EditSpec(|spec| {
                    spec.replicas += 2;
                    spec.pod.priority_class_name = Some("high".into());
                }));
                pause(&mut sim, &mut rng, 100).await;
                sim.world.lock().edit_cluster(|cluster| {
                    cluster["spec"] = first_spec.clone();
                    cluster["metadata"]["annotations"] = json!({});
                });
            }
            _ => reinstall_operator(&mut sim, &mut rng).await?,
        }
        sim.play_until_converged().await?;
        if data_and_cas(&sim) != before {
            return Err(sim.failure_report("the cluster is ready with other data or CAs"));
        }
    }
    Ok(())
}

fn data_and_cas(sim: &Simulation) -> Value {
    let cas = ["db-client-ca", "db-peer-ca"].map(|name| {
        sim.world
            .lock()
            .store
            .get("secrets", NAMESPACE, name)
            .unwrap()["data"]
            .clone()
    });
    json!([sim.status().cluster_id, cas])
}

/// Lets the operator and Argo CD work for a while.
async fn pause(sim: &mut Simulation, rng: &mut StdRng, max_passes: usize) {
    for _ in 0..rng.random_range(0..max_passes) {
        sim.reconcile().await;
        sim.world.lock().prune();
    }
}

fn advised_uid(world: &World) -> Option<String> {
    let status = world.cluster(CLUSTER_NAME)?.status?;
    let (_, rest) = status
        .condition(condition::STALLED)?
        .message
        .split_once(&format!("{ADOPT}="))?;
    rest.split(['\'', '.']).next().map(str::to_owned)
}

async fn adopt(sim: &mut Simulation, rng: &mut StdRng) -> Result<(), String> {
    let is_advised = Expect::Predicate(|world| advised_uid(world).is_some());
    sim.try_run_steps(&vec![
        Action::ChangeWorld(World::prune).then_wait_for(is_advised),
    ])
    .await?;
    arm_random_fault(&mut sim.world.lock(), rng);
    let annotate = Action::ChangeWorld(|world| {
        let uid = json!(advised_uid(world));
        world.edit_cluster(|cluster| cluster["metadata"]["annotations"][ADOPT] = uid);
    });
    // Flux removes what kubectl has added.
    let steps = vec![
        annotate.then_wait_for(Expect::Ready),
        Action::RemoveAnnotation(ADOPT).then_continue(),
    ];
    sim.try_run_steps(&steps).await.map(drop)
}

/// An upgrade or rollback of the operator's chart, after a time without an operator.
async fn reinstall_operator(sim: &mut Simulation, rng: &mut StdRng) -> Result<(), String> {
    let pod_uids = |sim: &Simulation| -> Vec<Value> {
        let pods = sim.world.lock().store.list_objects("pods");
        pods.iter()
            .map(|pod| pod["metadata"]["uid"].clone())
            .collect()
    };
    let before = pod_uids(sim);
    for _ in 0..rng.random_range(0..200) {
        sim.world.lock().tick();
    }
    let mut settings = operator_settings();
    settings.version = format!("0.1.{}", rng.random_range(0..3));
    sim.operator = Simulation::new_operator_with_settings(&sim.world, sim.planner, settings);
    sim.play_until_converged().await?;
    if pod_uids(sim) != before {
        return Err(sim.failure_report("another operator has restarted members"));
    }
    Ok(())
}
