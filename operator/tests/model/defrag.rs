//! Defragmentation: by annotation, by schedule and by rule.

use crds::{
    EtcdClusterSpec,
    cluster::{Defrag, DefragRule},
    status::{DefragCause, DefragRun},
};
use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use planner::names::DEFRAGMENT;
use serde_json::{Value, json};

use crate::model::{
    Do, End, Run, created, from, plan, play_with_faults,
    roll::{WINDOWS, is_open},
    runtime, some,
    world::{NAMESPACE, World},
};

impl Run {
    /// The defragmentation runs in the status, newest first.
    pub(crate) fn runs(&self) -> Vec<DefragRun> {
        let cluster = self.world.lock().cluster(crate::model::NAME);
        let status = cluster.and_then(|cluster| cluster.status);
        let defrag = status.and_then(|status| status.defrag);
        defrag.map(|defrag| defrag.history).unwrap_or_default()
    }
}

fn every_twenty_minutes(spec: &mut EtcdClusterSpec) {
    spec.defrag = Some(Defrag {
        schedule: Some("*/20 * * * *".into()),
        ..Defrag::default()
    });
}

fn above_half_a_gibibyte(spec: &mut EtcdClusterSpec) {
    let rule = DefragRule {
        free_space_above: Some(Quantity("512Mi".into())),
        ..DefragRule::default()
    };
    spec.defrag = Some(Defrag {
        rule: Some(rule),
        ..Defrag::default()
    });
}

#[test]
fn the_annotation_lets_all_members_have_a_turn_at_once() {
    let scenario = vec![
        created(3),
        (Do::Free("db-0", 700), End::Any),
        (Do::Free("db-2", 100), End::Any),
        (Do::Annotate(DEFRAGMENT, Some("now")), End::Defragmented(1)),
        // The same value requests no new run.
        (Do::Passes(20), End::Defragmented(1)),
        (
            Do::Annotate(DEFRAGMENT, Some("again")),
            End::Defragmented(2),
        ),
    ];
    play_with_faults("defragment by annotation", &scenario, from(3));
    let alone = vec![
        created(1),
        (Do::Free("db-0", 700), End::Any),
        (Do::Annotate(DEFRAGMENT, Some("now")), End::Defragmented(1)),
    ];
    play_with_faults("defragment the only member", &alone, from(2));
}

#[test]
fn the_schedule_lets_all_members_have_a_turn_in_time() {
    let scenario = vec![
        created(3),
        (Do::Free("db-1", 10), End::Any),
        (Do::Spec(every_twenty_minutes), End::Defragmented(1)),
    ];
    play_with_faults("defragment by schedule", &scenario, some(2));
}

#[test]
fn the_rule_defragments_only_the_members_that_match_it() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let scenario = vec![
            created(3),
            (Do::Spec(above_half_a_gibibyte), End::Ready),
            (Do::Free("db-2", 500), End::Any),
            (Do::Passes(20), End::Ready),
            (Do::Free("db-2", 600), End::Defragmented(1)),
            // Not again within the hour, however much is free.
            (Do::Free("db-1", 600), End::Any),
            (Do::Passes(600), End::Ready),
        ];
        run.play(&scenario)
            .await
            .unwrap_or_else(|story| panic!("{story}"));
        let runs = run.runs();
        assert_eq!(runs.len(), 1, "{runs:?}");
        assert_eq!(runs[0].cause, DefragCause::Rule);
        assert_eq!(runs[0].size_before.as_deref(), Some("864Mi"));
        assert_eq!(runs[0].size_after.as_deref(), Some("256Mi"));
        let world = run.world.lock().clone();
        let noted = |claim: &str| {
            let claim = world.store.get("persistentvolumeclaims", NAMESPACE, claim);
            claim.unwrap()["metadata"]["annotations"]["cairn.dev/defragmented"].is_string()
        };
        assert!(noted("db-2") && !noted("db-0") && !noted("db-1"));
        let later = vec![(Do::Passes(300), End::Defragmented(2))];
        run.play(&later)
            .await
            .unwrap_or_else(|story| panic!("{story}"));
    });
}

#[test]
fn the_rule_waits_for_a_maintenance_window() {
    let both: fn(&mut EtcdClusterSpec) = |spec| {
        above_half_a_gibibyte(spec);
        WINDOWS(spec);
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let scenario = vec![
            created(3),
            (Do::Spec(both), End::Ready),
            (Do::Free("db-2", 700), End::Any),
            (Do::Passes(100), End::Ready),
        ];
        run.live(&scenario).await;
        assert!(!is_open(&run) && run.runs().is_empty());
        run.live(&vec![(Do::Passes(1), End::Defragmented(1))]).await;
        assert!(is_open(&run));
    });
}

#[test]
fn no_member_is_defragmented_while_one_is_down() {
    let scenario = vec![
        created(3),
        (Do::Free("db-0", 700), End::Any),
        (Do::Annotate(DEFRAGMENT, Some("now")), End::Any),
        (Do::DeletePod("db-1-0"), End::Defragmented(1)),
    ];
    play_with_faults("defragment while pods go", &scenario, some(2));
    for passes in 1..30 {
        let scenario = vec![
            created(3),
            (Do::Free("db-0", 700), End::Any),
            (Do::Annotate(DEFRAGMENT, Some("now")), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Spec(|spec| spec.replicas = 5), End::Any),
            (Do::Passes(2), End::Defragmented(1)),
        ];
        crate::model::play(&scenario, plan).unwrap_or_else(|story| panic!("{passes}: {story}"));
    }
}

#[test]
fn an_invalid_schedule_is_reported() {
    let never: fn(&mut EtcdClusterSpec) = |spec| {
        spec.defrag = Some(Defrag {
            schedule: Some("0 3 31 2 *".into()),
            ..Defrag::default()
        });
    };
    let scenario = vec![
        created(1),
        (Do::Spec(never), End::Stalled("InvalidSchedule")),
        (Do::Spec(|spec| spec.defrag = None), End::Ready),
    ];
    play_with_faults("bad schedule", &scenario, from(1));
}

/// If a run starts in the future, no member seems to be defragmented since its start.
#[test]
fn a_clock_that_goes_back_causes_no_endless_defragmentation() {
    let go_back: fn(&mut World) = |world| {
        let later = world.now() + SignedDuration::from_hours(2);
        let change = |object: &mut Value| {
            object["status"]["defrag"]["run"]["startedAt"] = json!(later.to_string());
        };
        world
            .store
            .change("etcdclusters", NAMESPACE, crate::model::NAME, change);
    };
    let scenario = vec![
        created(3),
        (Do::Free("db-0", 700), End::Any),
        (Do::Annotate(DEFRAGMENT, Some("now")), End::Any),
        (Do::Hand(go_back), End::Defragmented(1)),
    ];
    play_with_faults("the clock goes back", &scenario, some(3));
}
