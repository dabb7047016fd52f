//! Long random runs, each determined by a seed. Users change the spec, delete objects and remove members, and the
//! operator is killed at random calls. Then the events stop, and the cluster must converge to its spec. The invariants
//! are checked at each tick.

mod backups;
mod migration;
mod tools;

use std::{env, thread};

use parking_lot::Mutex;
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::json;

use crate::model::{
    faults::FAULT_KINDS,
    scenario::{Action, Expect, spec_with_replicas},
    simulation::{Simulation, paused_clock_runtime},
    world::{Fault, World, string_of},
};

/// The number of runs in `make test`. `CAIRN_LIVES` overrides it.
const DEFAULT_RUNS: u64 = 60;
/// The number of events in a run.
const EVENTS_PER_RUN: usize = 14;

fn number_from_env(variable: &str, default: u64) -> u64 {
    let value = env::var(variable).ok();
    value.map_or(default, |value| value.parse().expect("a number"))
}

/// The name of a random object of a kind, if there is one.
fn random_name(world: &World, plural: &str, rng: &mut StdRng) -> Option<String> {
    let objects = world.store.list_objects(plural);
    if objects.is_empty() {
        return None;
    }
    let object = &objects[rng.random_range(0..objects.len())];
    Some(string_of(&object["metadata"]["name"]))
}

/// Applies a random event. Returns its description, or `None` if it was not possible or would have lost the quorum.
fn apply_random_event(world: &mut World, rng: &mut StdRng) -> Option<String> {
    let pod = random_name(world, "pods", rng);
    let member = random_name(world, "statefulsets", rng);
    let config_map = random_name(world, "configmaps", rng);

    // The width of each range is the weight of its event.
    match rng.random_range(0..26) {
        0..=4 => Some(scale_randomly(world, rng)),
        5 | 6 => {
            world.delete_pod(pod.as_ref()?);
            Some(format!("deletes pod {pod:?}"))
        }
        7 => {
            world.store.remove("statefulsets", member.as_ref()?);
            Some(format!("deletes StatefulSet {member:?}"))
        }
        8 => {
            world.store.remove("configmaps", config_map.as_ref()?);
            Some(format!("deletes ConfigMap {config_map:?}"))
        }
        9 => {
            world.wipe_status();
            Some("wipes the status".to_owned())
        }
        10 => {
            world.delete_all_pods();
            Some("deletes all pods".to_owned())
        }
        11 | 12 => destroy_disk(world, &member?, rng),
        13 => {
            let member = member?;
            world.can_lose_data_of(&member).then(|| {
                world.corrupt_member(&member);
                format!("corrupts {member}")
            })
        }
        14 => {
            world.fail_node_of(pod.as_ref()?);
            Some(format!("fails the node of {pod:?}"))
        }
        15 => {
            world.restore_nodes();
            Some("restores all failed nodes".to_owned())
        }
        16 => {
            world.cordon_node_of(pod.as_ref()?);
            Some(format!("cordons the node of {pod:?}"))
        }
        17 => {
            world.fill_quota_with_old_revisions();
            Some("fills the databases".to_owned())
        }
        18 | 19 => Some(change_log_level(world, rng)),
        20 => Some(set_invalid_flag_randomly(world, rng)),
        21 => Some(set_hibernation_randomly(world, rng)),
        22 => Some(change_storage(world, rng)),
        23 => {
            world.orphan_and_recreate();
            world.prune();
            world.adopt_objects();
            Some("recreates the cluster, and adopts its orphans".to_owned())
        }
        24 => {
            world.restore_nodes();
            world.export_and_import();
            world.prune();
            world.adopt_objects();
            Some("restores the namespace, and adopts it".to_owned())
        }
        _ => {
            let member = member?;
            world.may_remove(&member).then(|| {
                world.remove_member(&member);
                format!("removes {member} by hand")
            })
        }
    }
}

fn scale_randomly(world: &mut World, rng: &mut StdRng) -> String {
    // An odd number from 1 to 9.
    let replicas = 1 + 2 * rng.random_range(0..5);
    world.edit_cluster(|cluster| cluster["spec"]["replicas"] = json!(replicas));
    format!("scales to {replicas} replicas")
}

fn destroy_disk(world: &mut World, member: &str, rng: &mut StdRng) -> Option<String> {
    if !world.can_lose_data_of(member) {
        return None;
    }
    match rng.random_range(0..2) {
        0 => world.wipe_disk(member),
        _ => world.delete_pvc(member),
    }
    // Delete the pod too: a lost volume is not visible while its member runs.
    world.delete_pod(&format!("{member}-0"));
    Some(format!("destroys the disk of {member}"))
}

fn change_log_level(world: &mut World, rng: &mut StdRng) -> String {
    let level = ["debug", "info", "warn"][rng.random_range(0..3)];
    world.edit_cluster(|cluster| cluster["spec"]["etcd"]["logLevel"] = level.into());
    format!("sets the log level {level}")
}

fn set_invalid_flag_randomly(world: &mut World, rng: &mut StdRng) -> String {
    let flags = match rng.random_range(0..2) {
        1 => json!([{ "name": "frobnicate", "value": "x" }]),
        _ => json!([]),
    };
    let description = format!("sets the flags {flags}");
    world.edit_cluster(|cluster| cluster["spec"]["etcd"]["extraArgs"] = flags);
    description
}

fn set_hibernation_randomly(world: &mut World, rng: &mut StdRng) -> String {
    let hibernated = rng.random_range(0..2) == 1;
    world.edit_cluster(|cluster| cluster["spec"]["hibernated"] = hibernated.into());
    format!("sets hibernated to {hibernated}")
}

/// Adds or removes the WAL volumes, or changes the size of the data volumes.
fn change_storage(world: &mut World, rng: &mut StdRng) -> String {
    if rng.random_range(0..3) == 0 {
        // In two of three cases members get a WAL volume.
        let wal = json!((rng.random_range(0..3) > 0).then(|| json!({})));
        let description = format!("sets the WAL volumes to {wal}");
        world.edit_cluster(|cluster| cluster["spec"]["storage"]["wal"] = wal);
        description
    } else {
        let size = ["8Gi", "16Gi", "32Gi"][rng.random_range(0..3)];
        world.edit_cluster(|cluster| cluster["spec"]["storage"]["size"] = size.into());
        format!("sets the volume size {size}")
    }
}

/// Injects a fault of any kind at one of the next calls. Three of four faults hit a write.
fn arm_random_fault(world: &mut World, rng: &mut StdRng) {
    let counts_only_writes = rng.random_range(0..4) > 0;
    let call_number = if counts_only_writes {
        world.writes + rng.random_range(1..6_u64)
    } else {
        world.calls + rng.random_range(1..60_u64)
    };
    let kind = FAULT_KINDS[rng.random_range(0..FAULT_KINDS.len())];
    world.fault = Some(Fault {
        call_number,
        counts_only_writes,
        kind,
    });
}

fn play_random_run(seed: u64) -> Result<(), String> {
    paused_clock_runtime().block_on(async {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut sim = Simulation::new();
        let mut spec = spec_with_replicas([1, 3, 5][rng.random_range(0..3)]);
        // Members fail often here, so the default limit would delay their replacement.
        spec.repair.max_per_hour = 20;
        sim.try_run_steps(&vec![
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        ])
        .await?;

        for _ in 0..EVENTS_PER_RUN {
            let event = apply_random_event(&mut sim.world.lock(), &mut rng);
            if let Some(event) = event {
                let mut world = sim.world.lock();
                let line = format!("tick {}: the test {event}", world.tick);
                world.log.push(line);
            }
            // Two of three events are followed by a fault.
            if rng.random_range(0..3) > 0 {
                arm_random_fault(&mut sim.world.lock(), &mut rng);
            }
            for _ in 0..rng.random_range(1..50) {
                sim.reconcile().await;
                sim.check_violations()?;
            }
        }

        // All failures end, and the spec becomes valid again.
        {
            let mut world = sim.world.lock();
            world.fault = None;
            world.restore_nodes();
            world.uncordon_all();
        }
        sim.apply(&Action::EditSpec(|spec| {
            spec.etcd.extra_args.clear();
            spec.hibernated = false;
        }));
        sim.play_until_converged().await
    })
}

#[test]
fn random_event_sequences_converge() {
    play_seeds(
        number_from_env("CAIRN_LIVES", DEFAULT_RUNS),
        play_random_run,
    );
}

fn play_seeds(runs: u64, play: fn(u64) -> Result<(), String>) {
    let seed = number_from_env("CAIRN_SEED", 0);
    let end_seed = seed + runs;

    // With many runs this test outlasts all others, so it uses all processors.
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for first_seed in (seed..end_seed).take(processors) {
            let failed = &failed;
            scope.spawn(move || {
                for seed in (first_seed..end_seed).step_by(processors) {
                    if let Err(report) = play(seed) {
                        println!("CAIRN_SEED={seed} CAIRN_LIVES=1: {report}");
                        failed.lock().push(seed);
                    }
                }
            });
        }
    });

    let failed = failed.into_inner();
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    println!("{runs} runs");
}
