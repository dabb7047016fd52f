//! Stopped members: a hibernated cluster, or a fenced member.

use crds::{
    EtcdClusterSpec,
    cluster::RetainPolicy,
    status::{Phase, condition},
};
use planner::names::{FENCE, REPLACE};

use crate::model::{
    Do, End, NAME, Run, created, from, moments, plan, play, play_to_end, play_with_faults,
    replicas, runtime, sized, some, world::World,
};

const SLEEP: fn(&mut EtcdClusterSpec) = |spec| spec.hibernated = true;
const WAKE: fn(&mut EtcdClusterSpec) = |spec| spec.hibernated = false;
const PAUSE: fn(&mut EtcdClusterSpec) = |spec| spec.paused = true;

#[test]
fn a_cluster_hibernates_and_comes_back_with_its_data() {
    for count in [1, 3] {
        let scenario = vec![
            created(count),
            (Do::Spec(SLEEP), End::Asleep),
            (Do::WipeStatus, End::Asleep),
            (Do::Spec(WAKE), End::Ready),
        ];
        play_with_faults("hibernate", &scenario, from(1));
    }
    // A new cluster is not bootstrapped while it is hibernated.
    let mut spec = sized(3);
    SLEEP(&mut spec);
    let scenario = vec![
        (Do::Create(spec), End::Asleep),
        (Do::Spec(WAKE), End::Ready),
    ];
    play_with_faults("created asleep", &scenario, some(0));
}

#[test]
fn hibernation_may_come_and_go_at_any_moment() {
    for passes in moments(80, 3) {
        for before in [1, 5] {
            let scenario = vec![
                created(3),
                (Do::Spec(replicas(before)), End::Any),
                (Do::Passes(passes), End::Any),
                (Do::Spec(SLEEP), End::Asleep),
                (Do::Spec(WAKE), End::Ready),
            ];
            play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes}: {story}"));
            let scenario = vec![
                created(3),
                (Do::Spec(SLEEP), End::Any),
                (Do::Passes(passes), End::Any),
                (Do::Spec(WAKE), End::Any),
                (Do::Spec(replicas(before)), End::Ready),
            ];
            play(&scenario, plan).unwrap_or_else(|story| panic!("{passes} later: {story}"));
        }
    }
}

/// A user deletes the cluster as soon as the status shows the new `observedGeneration`.
#[test]
fn pvc_retention_follows_the_spec_also_when_hibernated_or_paused() {
    const KEEP: fn(&mut EtcdClusterSpec) = |spec| {
        spec.storage.retain.on_delete = RetainPolicy::Retain;
    };
    const GIVE: fn(&mut EtcdClusterSpec) = |spec| {
        spec.storage.retain.on_delete = RetainPolicy::Delete;
    };
    let disks = |run: &Run| run.world.lock().store.all("persistentvolumeclaims").len();
    for (still, end) in [(WAKE, End::Ready), (SLEEP, End::Asleep), (PAUSE, End::Any)] {
        let mut spec = sized(3);
        GIVE(&mut spec);
        runtime().block_on(async {
            let mut run = Run::new(plan);
            let scenario = vec![(Do::Create(spec), End::Ready), (Do::Spec(still), end)];
            run.live(&scenario).await;
            run.act(&Do::Spec(KEEP));
            let is_observed = |run: &Run| {
                let cluster = run.world.lock().cluster(NAME).unwrap();
                let (status, now) = (cluster.status.unwrap(), cluster.metadata.generation);
                let mut conditions = status.conditions.iter();
                let all = conditions.all(|condition| condition.observed_generation == now);
                all && status.observed_generation == now
            };
            for _ in 0..20 {
                if !is_observed(&run) {
                    run.pass().await;
                }
            }
            run.live(&vec![(Do::Delete, End::Gone)]).await;
            assert_eq!(disks(&run), 3);
        });
    }
    let scenario = vec![
        created(3),
        (Do::Spec(SLEEP), End::Asleep),
        (Do::Spec(GIVE), End::Asleep),
        (Do::Delete, End::Gone),
    ];
    assert_eq!(disks(&play_to_end(&scenario)), 0);
    play_with_faults("disks given away asleep", &scenario, some(2));
}

/// The operator repairs nothing while the cluster is paused.
#[test]
fn failures_of_a_paused_cluster_are_reported() {
    let lost: fn(&mut World) = |world| {
        for claim in ["db-1", "db-2"] {
            world.lose_disk(claim);
            world.delete_pod(&format!("{claim}-0"));
            world.frozen.insert(claim.to_owned());
        }
    };
    let scenario = vec![
        created(3),
        (Do::Spec(PAUSE), End::Any),
        (Do::Hand(lost), End::Stalled("QuorumLost")),
    ];
    let run = play_to_end(&scenario);
    let status = run.world.lock().cluster(NAME).unwrap().status;
    assert_eq!(status.unwrap().phase, Some(Phase::QuorumLost));
    let condition = run.world.lock().condition(condition::STALLED);
    let why = "spec.paused is true";
    assert!(condition.message.contains(why), "{}", condition.message);
    // Members that are stopped on request are not reported as a failure.
    let scenario = vec![
        created(3),
        (Do::Spec(SLEEP), End::Asleep),
        (Do::Spec(PAUSE), End::Any),
        (Do::Spec(WAKE), End::Any),
        (Do::Passes(20), End::Any),
    ];
    let status = play_to_end(&scenario)
        .world
        .lock()
        .cluster(NAME)
        .unwrap()
        .status;
    assert_eq!(status.unwrap().phase, Some(Phase::Paused));
}

#[test]
fn a_fenced_member_stops_while_the_others_go_on() {
    let members = |run: &Run| run.world.lock().store.all("pods").len();
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let scenario = vec![
            created(3),
            // It is the leader.
            (Do::Annotate(FENCE, Some("db-0")), End::Any),
            (Do::Passes(60), End::Any),
        ];
        run.play(&scenario)
            .await
            .unwrap_or_else(|story| panic!("{story}"));
        assert_eq!(members(&run), 2);
        // A second fence would lose the quorum.
        let refused = vec![(
            Do::Annotate(FENCE, Some("db-0, db-1")),
            End::Stalled("FenceRefused"),
        )];
        run.play(&refused)
            .await
            .unwrap_or_else(|story| panic!("{story}"));
        assert_eq!(members(&run), 2);
        let back = vec![(Do::Annotate(FENCE, None), End::Ready)];
        run.play(&back)
            .await
            .unwrap_or_else(|story| panic!("{story}"));
    });
    let scenario = vec![
        created(3),
        (Do::Annotate(FENCE, Some("db-0")), End::Any),
        (Do::Passes(20), End::Any),
        (Do::Annotate(FENCE, None), End::Ready),
    ];
    play_with_faults("fenced", &scenario, some(1));
}

#[test]
fn a_fence_that_is_refused_holds_up_no_repair_and_no_growth() {
    let refused = (
        Do::Annotate(FENCE, Some("db-0")),
        End::Stalled("FenceRefused"),
    );
    let grown = vec![
        created(1),
        refused,
        (Do::Spec(replicas(3)), End::Any),
        (Do::Passes(200), End::Any),
    ];
    // Once there are other members, it can stop.
    let run = play_to_end(&grown);
    let world = run.world.lock();
    assert_eq!((world.counts(), world.store.all("pods").len()), ((3, 0), 2));
    let repaired = vec![
        created(3),
        (Do::EmptyDisk("db-2"), End::Any),
        (Do::DeletePod("db-2-0"), End::Any),
        (Do::Annotate(FENCE, Some("db-1")), End::Any),
        (Do::Passes(200), End::Any),
        (Do::Annotate(FENCE, None), End::Ready),
    ];
    let names = play_to_end(&repaired).world.lock().names();
    assert_eq!(names, ["db-0", "db-1", "db-3"]);
}

/// Another member has lost its data, so the removal has no quorum without the fenced member.
#[test]
fn a_fenced_leaving_member_starts_again_if_the_quorum_needs_it() {
    let happens: fn(&mut World) = |world| {
        world.restart_without("db-1");
    };
    for passes in moments(12, 1) {
        let scenario = vec![
            created(3),
            (Do::Spec(replicas(1)), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::Annotate(FENCE, Some("db-2")), End::Any),
            (Do::Passes(6), End::Any),
            (Do::Hand(happens), End::Any),
            (Do::Annotate(FENCE, None), End::Ready),
        ];
        play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
    }
}

#[test]
fn annotations_accept_pod_names_and_unknown_names_are_reported() {
    let wrong = End::Stalled("NoSuchMember");
    let scenario = vec![
        created(3),
        (Do::Annotate(FENCE, Some("db-1-0")), End::Any),
        (Do::Passes(60), End::Any),
    ];
    let pods = play_to_end(&scenario).world.lock().store.all("pods");
    assert_eq!(pods.len(), 2);
    let mut scenario = vec![created(3)];
    for name in ["db1", "db-7", "db-0, prod/db-1"] {
        scenario.push((Do::Annotate(FENCE, Some(name)), wrong));
        scenario.push((Do::Annotate(FENCE, None), End::Ready));
        scenario.push((Do::Annotate(REPLACE, Some(name)), wrong));
        scenario.push((Do::Annotate(REPLACE, None), End::Any));
        scenario.push((Do::Passes(60), End::Ready));
    }
    // The name of a replaced member may stay in the annotation.
    scenario.push((Do::Annotate(REPLACE, Some("db-2-0")), End::Any));
    scenario.push((Do::Passes(100), End::Ready));
    let names = play_to_end(&scenario).world.lock().names();
    assert!(!names.contains(&"db-2".to_owned()), "{names:?}");
}

/// A user fences it to inspect its volume, and find out why it does not catch up.
#[test]
fn a_new_member_that_is_fenced_is_not_given_up() {
    let scenario = vec![
        created(1),
        (Do::Slow("db-2"), End::Any),
        (Do::Spec(replicas(3)), End::Any),
        (Do::Passes(100), End::Any),
        (Do::Annotate(FENCE, Some("db-2")), End::Any),
        (Do::Passes(400), End::Any),
        (Do::Hand(|world| world.slow.clear()), End::Any),
        (Do::Annotate(FENCE, None), End::Ready),
    ];
    let run = play_to_end(&scenario);
    assert_eq!(run.world.lock().names(), ["db-0", "db-1", "db-2"]);
}

/// Their pods keep responding until the StatefulSet controller sees the scale-down.
#[test]
fn of_two_that_are_fenced_at_once_one_goes_on() {
    let scenario = vec![
        created(3),
        (Do::Hand(|world| world.set_lag = 20), End::Any),
        (Do::Annotate(FENCE, Some("db-1, db-2")), End::Any),
        (Do::Passes(60), End::Stalled("FenceRefused")),
    ];
    let pods = play_to_end(&scenario).world.lock().store.all("pods");
    assert_eq!(pods.len(), 2);
}

/// A member whose fence was refused hibernates with the others, and must resume with them.
#[test]
fn a_cluster_wakes_also_when_more_are_fenced_than_it_can_spare() {
    let refused = End::Stalled("FenceRefused");
    for (size, fenced, deleted) in [(3, "db-1, db-2", "db-2"), (1, "db-0", "db-0")] {
        let scenario = vec![
            created(size),
            (Do::Annotate(FENCE, Some(fenced)), End::Any),
            (Do::Passes(60), refused),
            (Do::Spec(SLEEP), End::Asleep),
            (Do::Spec(WAKE), End::Any),
            (Do::Passes(60), refused),
            // The StatefulSet is recreated for a member that the fence names.
            (Do::DeleteSet(deleted), End::Any),
            (Do::Passes(60), refused),
        ];
        let run = play_to_end(&scenario);
        let pods = run.world.lock().store.all("pods").len();
        assert_eq!(pods, if size == 1 { 1 } else { 2 });
        assert!(
            !run.world.lock().leader_name().is_empty(),
            "{}",
            run.story("no quorum")
        );
        play_with_faults("fenced and asleep", &scenario, some(3));
    }
}
