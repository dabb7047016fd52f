//! Long random runs. From one seed, users change the spec, delete objects and remove members, and the operator is
//! killed at random calls. Then the events stop, and the cluster must converge to its spec. The invariants are checked
//! at each tick.

use std::{env, thread};

use parking_lot::Mutex;
use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::model::{
    Do, End, FATES, Run, plan, play_until_converged, runtime, sized,
    world::{Fault, NAMESPACE},
};

/// The number of runs in `make test`. `CAIRN_LIVES` overrides it.
const LIVES: u64 = 60;
/// The number of events in a run.
const EVENTS: usize = 14;

fn number(variable: &str, otherwise: u64) -> u64 {
    let said = env::var(variable).ok();
    said.map_or(otherwise, |said| said.parse().expect("a number"))
}

/// Applies a random event, regardless of the state. Returns its description.
fn random_event(run: &Run, chance: &mut StdRng) -> Option<String> {
    let mut world = run.world.lock();
    let mut names = |plural: &str| {
        let all = world.store.all(plural).into_iter();
        let names = all.map(|object| object["metadata"]["name"].as_str().unwrap().to_owned());
        let names: Vec<String> = names.collect();
        (!names.is_empty()).then(|| names[chance.random_range(0..names.len())].clone())
    };
    let (pod, set, record) = (names("pods"), names("statefulsets"), names("configmaps"));
    let key = |plural: &str, name: &str| (plural.to_owned(), NAMESPACE.to_owned(), name.to_owned());
    let settings =
        |world: &mut crate::model::world::World, field: &str, value: serde_json::Value| {
            world
                .store
                .change("etcdclusters", NAMESPACE, crate::model::NAME, |object| {
                    object["spec"]["etcd"][field] = value;
                });
        };
    match chance.random_range(0..24) {
        0..=4 => {
            let replicas = 1 + 2 * chance.random_range(0..5);
            world
                .store
                .change("etcdclusters", NAMESPACE, crate::model::NAME, |object| {
                    object["spec"]["replicas"] = serde_json::json!(replicas);
                });
            Some(format!("{replicas} replicas"))
        }
        5 | 6 => {
            world.delete_pod(pod.as_ref()?);
            Some(format!("deletes pod {pod:?}"))
        }
        7 => {
            world
                .store
                .objects
                .remove(&key("statefulsets", set.as_ref()?));
            Some(format!("deletes set {set:?}"))
        }
        8 => {
            world
                .store
                .objects
                .remove(&key("configmaps", record.as_ref()?));
            Some(format!("deletes record {record:?}"))
        }
        9 => {
            world
                .store
                .change("etcdclusters", NAMESPACE, crate::model::NAME, |object| {
                    object["status"] = serde_json::json!({});
                });
            Some("wipes the status".to_owned())
        }
        10 => {
            world.delete_all_pods();
            Some("deletes all pods".to_owned())
        }
        11 | 12 => {
            let member = set?;
            if !world.can_lose(&member) {
                return None;
            }
            // Delete the pod too: a lost volume is not visible while its member runs.
            match chance.random_range(0..2) {
                0 => world.empty_disk(&member),
                _ => world.delete_claim(&member),
            }
            world.delete_pod(&format!("{member}-0"));
            Some(format!("destroys the disk of {member}"))
        }
        13 => {
            let member = set?;
            world.can_lose(&member).then(|| {
                let (space, id) = world.space(&member);
                space.corrupt(id, id);
                format!("corrupts {member}")
            })
        }
        14 => {
            world.fail_node(pod.as_ref()?);
            Some(format!("fails the node of {pod:?}"))
        }
        15 => {
            world.return_nodes();
            Some("returns all nodes".to_owned())
        }
        16 => {
            world.cordon_node_of(pod.as_ref()?);
            Some(format!("cordons the node of {pod:?}"))
        }
        17 => {
            world.fill();
            Some("fills the databases".to_owned())
        }
        18 | 19 => {
            let level = ["debug", "info", "warn"][chance.random_range(0..3)];
            settings(&mut world, "logLevel", level.into());
            Some(format!("asks for the log level {level}"))
        }
        20 => {
            let wrong = chance.random_range(0..2) == 1;
            let wrong = wrong.then(|| serde_json::json!({ "name": "frobnicate", "value": "x" }));
            let said = format!("gives flags {wrong:?}");
            let flags: Vec<serde_json::Value> = wrong.into_iter().collect();
            settings(&mut world, "extraArgs", flags.into());
            Some(said)
        }
        21 => {
            let sleeps = chance.random_range(0..2) == 1;
            world
                .store
                .change("etcdclusters", NAMESPACE, crate::model::NAME, |object| {
                    object["spec"]["hibernated"] = sleeps.into();
                });
            Some(format!("lets it sleep: {sleeps}"))
        }
        22 if chance.random_range(0..3) == 0 => {
            let wal = chance.random_range(0..3) > 0;
            world
                .store
                .change("etcdclusters", NAMESPACE, crate::model::NAME, |object| {
                    object["spec"]["storage"]["wal"] =
                        serde_json::json!(wal.then(|| serde_json::json!({})));
                });
            Some(format!("asks for WAL volumes: {wal}"))
        }
        22 => {
            let size = ["8Gi", "16Gi", "32Gi"][chance.random_range(0..3)];
            world
                .store
                .change("etcdclusters", NAMESPACE, crate::model::NAME, |object| {
                    object["spec"]["storage"]["size"] = size.into();
                });
            Some(format!("asks for disks of {size}"))
        }
        _ => {
            let member = set?;
            world.may_remove(&member).then(|| {
                world.remove_member(&member);
                format!("removes {member} by hand")
            })
        }
    }
}

fn live(seed: u64) -> Result<(), String> {
    runtime().block_on(async {
        let mut chance = StdRng::seed_from_u64(seed);
        let mut run = Run::new(plan);
        let mut spec = sized([1, 3, 5][chance.random_range(0..3)]);
        spec.repair.max_per_hour = 20;
        run.play(&vec![(Do::Create(spec), End::Ready)]).await?;
        for _ in 0..EVENTS {
            let happened = random_event(&run, &mut chance);
            if let Some(happened) = happened {
                let mut world = run.world.lock();
                let line = format!("tick {}: the test {happened}", world.tick);
                world.log.push(line);
            }
            if chance.random_range(0..3) > 0 {
                let mut world = run.world.lock();
                let changes = chance.random_range(0..4) > 0;
                let (done, ahead) = if changes {
                    (world.changes, chance.random_range(1..6))
                } else {
                    (world.calls, chance.random_range(1..60))
                };
                world.fault = Some(Fault {
                    at: done + ahead,
                    changes,
                    fate: FATES[chance.random_range(0..FATES.len())],
                });
            }
            for _ in 0..chance.random_range(1..50) {
                run.pass().await;
                let broken = run.world.lock().broken.first().cloned();
                if let Some(broken) = broken {
                    return Err(run.story(&broken));
                }
            }
        }
        {
            let mut world = run.world.lock();
            world.fault = None;
            world.return_nodes();
            world.uncordon_all();
        }
        run.act(&Do::Spec(|spec| {
            spec.etcd.extra_args.clear();
            spec.hibernated = false;
        }));
        play_until_converged(&mut run).await
    })
}

#[test]
fn long_lives_end_as_the_spec_asks() {
    let seed = number("CAIRN_SEED", 0);
    let lives = number("CAIRN_LIVES", LIVES);
    let end = seed + lives;
    // With many runs this test ends last, so it uses all processors.
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for first in (seed..end).take(processors) {
            let failed = &failed;
            scope.spawn(move || {
                for seed in (first..end).step_by(processors) {
                    if let Err(story) = live(seed) {
                        println!("CAIRN_SEED={seed} CAIRN_LIVES=1: {story}");
                        failed.lock().push(seed);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner();
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    println!("{lives} lives of {EVENTS} events");
}
