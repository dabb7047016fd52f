//! While an update is held back, no new pod goes around it.

use crds::status::condition::AVAILABLE;
use serde_json::{from_value, json};

use crate::model::{
    CLUSTER_NAME,
    backups::{
        REQUEST_RESTORE, RESTORE_COMPLETED, backup_spec_with_replicas, scenario_with_backups,
        world_after,
    },
    scenario::{Action, Expect, PASSES_TO_FINISH_OPERATION, SpecEdit},
    world::World,
};

const CHANGE: Action = Action::EditSpec(|spec| {
    spec.pod
        .annotations
        .insert("changed".to_owned(), "yes".to_owned());
});
const WAIT: Action = Action::ReconcileTimes(PASSES_TO_FINISH_OPERATION);

fn count_changed_pods(world: &World) -> usize {
    let pods = world.store.list_objects("pods");
    pods.iter()
        .filter(|pod| pod["metadata"]["annotations"]["changed"] == "yes")
        .count()
}

#[test]
fn new_pods_get_the_old_settings_until_the_update_continues() {
    // Each hold, with the number of members that it lets through.
    let holds: [(SpecEdit, usize); 3] = [
        (|spec| spec.update.paused = true, 0),
        (|spec| spec.update.canary.pause_after_canary = true, 1),
        (|spec| spec.update.canary.soak = Some("24h".to_owned()), 1),
    ];
    for (hold, canaries) in holds {
        // The first member is the leader, and so not the canary.
        let replace = Action::SetAnnotation("cairn.dev/replace", "db-0").then_continue();
        for action in [
            replace,
            Action::ScaleTo(5).then_continue(),
            REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
        ] {
            let mut spec = backup_spec_with_replicas(3);
            hold(&mut spec);

            let mut scenario = scenario_with_backups(
                spec,
                vec![
                    CHANGE.then_continue(),
                    WAIT.then_continue(),
                    action,
                    WAIT.then_continue(),
                ],
            );
            let world = world_after(&scenario);
            assert!(world.store.pod("db-3-0").is_some());
            assert_eq!(
                count_changed_pods(&world),
                canaries,
                "{}",
                world.log.join("\n")
            );

            scenario.push(
                Action::EditSpec(|spec| spec.update = Default::default())
                    .then_wait_for(Expect::Ready),
            );
            scenario.push(WAIT.then_wait_for(Expect::Ready));
            let world = world_after(&scenario);
            assert_eq!(
                count_changed_pods(&world),
                world.store.list_objects("pods").len()
            );
        }
    }
}

#[test]
fn restore_does_not_start_the_settings_that_halted_an_update() {
    let world = world_after(&scenario_with_backups(
        backup_spec_with_replicas(3),
        vec![
            Action::EditSpec(|spec| {
                spec.etcd.extra_args =
                    from_value(json!([{ "name": "frobnicate", "value": "1" }])).unwrap()
            })
            .then_continue(),
            WAIT.then_continue(),
            REQUEST_RESTORE.then_wait_for(RESTORE_COMPLETED),
            WAIT.then_continue(),
        ],
    ));
    assert_eq!(
        world
            .cluster(CLUSTER_NAME)
            .unwrap()
            .status
            .unwrap()
            .ready_replicas,
        3
    );
    assert_eq!(world.condition(AVAILABLE).status, "True");
}

#[test]
fn deleted_stateful_set_comes_back_with_the_old_settings() {
    let mut spec = backup_spec_with_replicas(1);
    spec.update.paused = true;
    let world = world_after(&scenario_with_backups(
        spec,
        vec![
            CHANGE.then_continue(),
            Action::DeleteStatefulSet("db-0").then_continue(),
            WAIT.then_continue(),
        ],
    ));
    assert!(world.store.pod("db-0-0").is_some());
    assert_eq!(count_changed_pods(&world), 0);
}
