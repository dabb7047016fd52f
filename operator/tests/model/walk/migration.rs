//! A migration beside the source's chart. No write is lost, clients that are cut off are reported, and the advice leads
//! to a cluster that serves them.

use crds::status::condition;
use planner::names::CUTOVER;
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{from_value, json};

use super::{DEFAULT_RUNS, arm_random_fault, number_from_env, play_seeds};
use crate::model::{
    faults::{FaultPoints, assert_survives_faults},
    scenario::{Action, Expect, Scenario, spec_with_replicas},
    simulation::{Simulation, paused_clock_runtime, run_scenario},
    world::{
        NAMESPACE, World,
        source::{HEADLESS, PODS, SOURCE},
    },
};

const ROUNDS: usize = 3;
/// More than a cut-over takes, or may be stuck without a report.
const PASSES_TO_SETTLE: usize = 40;
const MAX_ADVICE: usize = 8;
const CUT_OVER: Action = Action::ChangeWorld(request_cutover);

fn follow_source() -> Scenario {
    let mut spec = spec_with_replicas(1);
    let endpoints = PODS.map(|pod| format!("http://{pod}.{HEADLESS}:2379"));
    let migrate =
        json!({ "endpoints": endpoints, "statefulSet": SOURCE, "services": [SOURCE, HEADLESS] });
    spec.bootstrap = from_value(json!({ "migrate": migrate })).unwrap();
    let is_following =
        Expect::Predicate(|world| world.condition(condition::RECONCILING).reason == "Following");
    vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Stalled("MigrationRefused")),
        Action::ChangeWorld(install_and_grant).then_wait_for(is_following),
    ]
}

fn install_and_grant(world: &mut World) {
    world.apply_chart();
    world.grant_source();
}

fn request_cutover(world: &mut World) {
    let value = json!(world.tick.to_string());
    world.edit_cluster(|cluster| cluster["metadata"]["annotations"][CUTOVER] = value);
}

#[test]
fn cutover_survives_faults() {
    let mut scenario = follow_source();
    scenario.extend([
        CUT_OVER.then_wait_for(Expect::Ready),
        Action::ReconcileTimes(1).then_wait_for(Expect::Predicate(World::serves_old_names)),
    ]);
    assert_survives_faults("migration", &scenario, FaultPoints::sampled_after_steps(2));
}

#[test]
fn cutover_after_a_day_of_following_is_not_overdue() {
    let is_ready = Expect::Predicate(|world| {
        assert_ne!(world.condition(condition::STALLED).reason, "NoProgress");
        world.condition(condition::READY).status == "True"
    });
    let mut scenario = follow_source();
    scenario.extend([
        Action::ChangeWorld(|world| world.skip_days(1)).then_continue(),
        CUT_OVER.then_wait_for(is_ready),
    ]);
    run_scenario(&scenario);
}

#[test]
fn cutover_does_not_open_a_guarded_source_to_all() {
    let guard = Action::ChangeWorld(|world| {
        let policy = json!({ "metadata": { "name": SOURCE }, "spec": { "podSelector": { "matchLabels": { "app": SOURCE } } } });
        world.store.create("networkpolicies", NAMESPACE, policy);
        request_cutover(world);
    });
    let name_clients = Action::EditSpec(|spec| {
        spec.network_policy.client_from = from_value(json!([{ "podSelector": {} }])).unwrap()
    });
    let mut scenario = follow_source();
    scenario.extend([
        guard.then_continue(),
        Action::ReconcileTimes(PASSES_TO_SETTLE).then_wait_for(Expect::Stalled("MigrationRefused")),
        name_clients.then_wait_for(Expect::Ready),
    ]);
    run_scenario(&scenario);
}

#[test]
fn refused_endpoint_slice_is_found_before_the_fence() {
    let refuse = Action::ChangeWorld(|world| {
        world.refusal_predicate = Some(|resource, _| resource == "endpointslices");
        request_cutover(world);
    });
    let mut scenario = follow_source();
    scenario.extend([
        refuse.then_continue(),
        Action::ReconcileTimes(PASSES_TO_SETTLE).then_wait_for(Expect::Stalled("MigrationRefused")),
        Action::ChangeWorld(|world| world.refusal_predicate = None).then_wait_for(Expect::Ready),
    ]);
    run_scenario(&scenario);
}

#[test]
fn uninstalled_service_keeps_its_node_port_and_reports_its_load_balancer() {
    fn expose(world: &mut World, kind: &str) {
        world
            .store
            .change("services", NAMESPACE, SOURCE, |service| {
                service["spec"]["type"] = json!(kind);
                service["spec"]["ports"][0]["nodePort"] = json!(32379);
            });
    }
    let has_node_port = Expect::Predicate(|world| {
        let service = world.store.get("services", NAMESPACE, SOURCE);
        service.is_some_and(|service| {
            service["spec"]["type"] == "NodePort"
                && service["spec"]["ports"][0]["nodePort"] == 32379
        })
    });
    let uninstall = || Action::ChangeWorld(|world| world.uninstall_chart(false));
    let mut scenario = follow_source();
    scenario.extend([
        Action::ChangeWorld(|world| expose(world, "NodePort")).then_continue(),
        CUT_OVER.then_wait_for(Expect::Ready),
        uninstall().then_wait_for(has_node_port),
        Action::ChangeWorld(|world| expose(world, "LoadBalancer")).then_wait_for(Expect::Ready),
        uninstall().then_wait_for(Expect::Stalled("ServiceNotMoved")),
    ]);
    run_scenario(&scenario);
}

#[test]
fn chart_of_the_source_costs_neither_writes_nor_clients() {
    let runs = number_from_env("CAIRN_LIVES", DEFAULT_RUNS).div_ceil(2);
    play_seeds(runs, |seed| {
        let sim = run_scenario(&follow_source());
        paused_clock_runtime().block_on(play(sim, seed))
    });
}

async fn play(mut sim: Simulation, seed: u64) -> Result<(), String> {
    sim.operator = Simulation::new_operator(&sim.world, sim.planner);
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..ROUNDS {
        sim.apply(&CUT_OVER);
        reconcile(&mut sim, rng.random_range(0..20)).await?;
        for _ in 0..rng.random_range(1..5) {
            apply_random_event(&mut sim.world.lock(), &mut rng);
            reconcile(&mut sim, rng.random_range(0..3)).await?;
        }
        settle(&mut sim).await?;
    }

    for _ in 0..MAX_ADVICE {
        if sim.world.lock().condition(condition::READY).status == "True" {
            return Ok(());
        }
        follow_advice(&mut sim.world.lock());
        settle(&mut sim).await?;
    }
    Err(sim.failure_report("the advice leads to no ready cluster"))
}

fn apply_random_event(world: &mut World, rng: &mut StdRng) {
    type Event = fn(&mut World, &mut StdRng);
    let events: [(&str, Event); 8] = [
        ("upgrades the chart", |world, _| world.apply_chart()),
        ("replaces the chart", |world, _| world.replace_chart()),
        ("uninstalls the chart", |world, rng| {
            world.uninstall_chart(rng.random())
        }),
        ("applies the old manifest", |world, _| {
            world.edit_cluster(|cluster| cluster["metadata"]["annotations"] = json!({}))
        }),
        ("deletes the first pod", |world, _| {
            world.delete_pod("db-0-0")
        }),
        ("wipes the status", |world, _| world.wipe_status()),
        ("stops the operator", |world, rng| {
            (0..rng.random_range(0..40)).for_each(|_| world.tick())
        }),
        ("arms a fault", arm_random_fault),
    ];
    let (name, event) = events[rng.random_range(0..events.len())];
    world.log.push(format!("tick {}: {name}", world.tick));
    event(world, rng);
}

async fn reconcile(sim: &mut Simulation, passes: usize) -> Result<(), String> {
    for _ in 0..passes {
        sim.reconcile().await;
    }
    sim.check_violations()
}

async fn settle(sim: &mut Simulation) -> Result<(), String> {
    reconcile(sim, PASSES_TO_SETTLE).await?;
    let is_honest = {
        let world = sim.world.lock();
        world.serves_old_names() || world.condition(condition::STALLED).status == "True"
    };
    is_honest
        .then_some(())
        .ok_or_else(|| sim.failure_report("clients are cut off, and no action is asked for"))
}

fn follow_advice(world: &mut World) {
    let stalled = world.condition(condition::STALLED);
    world
        .log
        .push(format!("tick {}: follows {}", world.tick, stalled.message));
    if let Some((_, command)) = stalled.message.split_once("set selector service ") {
        let words: Vec<&str> = command.split([' ', '\'']).collect();
        let selector = words[1]
            .split(',')
            .filter_map(|label| label.split_once('='))
            .collect();
        return world
            .store
            .change("services", NAMESPACE, words[0], |service| {
                service["spec"]["selector"] = selector
            });
    }
    match stalled.reason.as_str() {
        _ if stalled.message.contains("Allow it") => {
            world.grant_source();
            if stalled.message.contains("'kubectl cairn cutover' again") {
                request_cutover(world);
            }
        }
        "SourceRestarted" => world
            .store
            .change("statefulsets", NAMESPACE, SOURCE, |set| {
                set["spec"]["replicas"] = json!(0)
            }),
        // An object is missing, or the source does not run.
        "MigrationRefused" | "ServiceNotMoved" | "CutoverStuck" => world.apply_chart(),
        _ => request_cutover(world),
    }
}
