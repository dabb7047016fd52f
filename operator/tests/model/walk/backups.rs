//! Random runs of a cluster with backups, in surroundings that get in its way: full nodes, a quota, admission, a bucket
//! that refuses, and a copy of its manifest in staging. The quota and admission stay to the end, and leave a legal way.

use crds::{
    EtcdClusterSpec, backup::ExistingBackupPolicy, cluster::RetainPolicy,
    status::condition::BACKUP_HEALTHY,
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{from_value, json};

use super::{DEFAULT_RUNS, arm_random_fault, number_from_env, play_seeds};
use crate::model::{
    CLUSTER_NAME,
    backups::{
        BACKUP_IS_HEALTHY, REQUEST_BACKUP, REQUEST_RESTORE, WAIT_UNTIL_SETTLED,
        set_existing_backup_policy,
    },
    scenario::{Action, Expect, PASSES_IN_5_MINUTES, spec_with_replicas},
    simulation::{Simulation, paused_clock_runtime},
    world::World,
};

const EVENTS_PER_RUN: usize = 6;
/// Three members, and one to spare.
const PVC_QUOTA: usize = 4;

#[test]
fn backups_keep_the_three_laws() {
    let runs = number_from_env("CAIRN_LIVES", DEFAULT_RUNS).div_ceil(4);
    play_seeds(runs, |seed| paused_clock_runtime().block_on(play(seed)));
}

async fn play(seed: u64) -> Result<(), String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut sim = Simulation::new();
    let mut spec = spec_with_replicas([1, 3][rng.random_range(0..2)]);
    spec.backup =
        from_value(json!({ "s3": { "bucket": "b", "ambientCredentials": true } })).unwrap();
    spec.storage.retain = from_value(json!({ "onReplace": "2m" })).unwrap();
    spec.storage.retain.on_scale_down = RetainPolicy::Delete;
    spec.storage.retain.on_delete = RetainPolicy::Delete;
    set_existing_backup_policy(&mut spec, ExistingBackupPolicy::Restore);
    draw_surroundings(&mut sim.world.lock(), &mut rng);
    create(&mut sim, spec).await?;

    for _ in 0..EVENTS_PER_RUN {
        match rng.random_range(0..10) {
            0 | 1 => sim.apply(&REQUEST_RESTORE),
            2 => sim.apply(&REQUEST_BACKUP),
            3 => sim.apply(&Action::ScaleTo([1, 3][rng.random_range(0..2)])),
            4 => {
                let size = ["8Gi", "12Gi", "16Gi"][rng.random_range(0..3)];
                sim.world
                    .lock()
                    .edit_cluster(|cluster| cluster["spec"]["storage"]["size"] = size.into());
            }
            5 | 6 => sim.world.lock().nodes.are_full ^= true,
            7 => sim.world.lock().archive.is_full ^= true,
            _ => {
                settle(&mut sim).await?;
                rebuild(&mut sim, &mut rng).await?;
            }
        }
        if rng.random() {
            arm_random_fault(&mut sim.world.lock(), &mut rng);
        }
        for _ in 0..rng.random_range(1..PASSES_IN_5_MINUTES) {
            sim.reconcile().await;
            sim.check_violations()?;
        }
    }
    settle(&mut sim).await
}

fn draw_surroundings(world: &mut World, rng: &mut StdRng) {
    if rng.random() {
        world.use_local_volumes();
    }
    if rng.random() {
        world.store.pvc_quota = Some(PVC_QUOTA);
    }
    if rng.random_range(0..3) == 0 {
        world.store.admission = Some(|plural, object| {
            if plural == "persistentvolumeclaims"
                && object["spec"]["resources"]["requests"]["storage"] == "8Gi"
            {
                object["spec"]["resources"]["requests"]["storage"] = json!("10Gi");
            }
        });
    }
}

async fn create(sim: &mut Simulation, spec: Box<EtcdClusterSpec>) -> Result<(), String> {
    let steps = vec![
        Action::CreateCluster(spec).then_wait_for(BACKUP_IS_HEALTHY),
        WAIT_UNTIL_SETTLED,
    ];
    sim.try_run_steps(&steps).await.map(drop)
}

/// Ends what leaves no legal way. The cluster must then converge.
async fn settle(sim: &mut Simulation) -> Result<(), String> {
    let heal = Action::ChangeWorld(|world| {
        (world.fault, world.nodes.are_full, world.archive.is_full) = (None, false, false);
    });
    let steps = vec![
        heal.then_continue(),
        WAIT_UNTIL_SETTLED,
        Action::ReconcileTimes(1).then_wait_for(BACKUP_IS_HEALTHY),
    ];
    sim.try_run_steps(&steps).await.map(drop)
}

/// Loses the cluster with its volumes, and applies its manifest again. Staging may apply that manifest meanwhile.
async fn rebuild(sim: &mut Simulation, rng: &mut StdRng) -> Result<(), String> {
    let mut spec = Box::new(sim.world.lock().cluster(CLUSTER_NAME).unwrap().spec);
    spec.bootstrap.get_or_insert_default().restore = None;
    let delete = Action::ChangeWorld(|world| {
        world.store.remove("etcdrestores", "undo");
        world.store.remove("etcdclusters", CLUSTER_NAME);
    });
    sim.try_run_steps(&vec![delete.then_wait_for(Expect::NoCluster)])
        .await?;
    if rng.random() {
        run_copy(sim, spec.clone()).await?;
    }

    let has_leftover = rng.random_range(0..3) == 0;
    if has_leftover {
        let source =
            json!({ "s3": { "bucket": "b", "ambientCredentials": true }, "to": { "revision": 7 } });
        spec.bootstrap.get_or_insert_default().restore = from_value(source).unwrap();
    }
    let restores = sim.world.lock().archive.restores;
    create(sim, spec).await?;

    let (is_restored, condition) = {
        let world = sim.world.lock();
        (
            world.archive.restores > restores,
            world.condition(BACKUP_HEALTHY),
        )
    };
    if !is_restored || condition.message.contains("names a moment") != has_leftover {
        return Err(sim.failure_report("the rebuild lacks newer data, and does not say so"));
    }
    Ok(())
}

/// Runs the manifest in a second world, which shares only the bucket.
async fn run_copy(original: &Simulation, spec: Box<EtcdClusterSpec>) -> Result<(), String> {
    let mut copy = Simulation::new();
    {
        let (original, mut copy) = (original.world.lock(), copy.world.lock());
        copy.archive.bases = original.archive.bases.clone();
        copy.archive.bucket = original.archive.bucket.clone();
        copy.archive.namespace = Some("staging");
    }
    let steps = vec![
        Action::CreateCluster(spec).then_continue(),
        Action::ReconcileTimes(2 * PASSES_IN_5_MINUTES).then_continue(),
    ];
    copy.try_run_steps(&steps).await?;
    original.world.lock().archive.bucket = copy.world.lock().archive.bucket.clone();
    Ok(())
}
