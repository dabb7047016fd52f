//! Upgrades and downgrades. Of the model's releases, 0.1 and 0.2 implement etcd 3.7, and 0.3 implements etcd 3.8.

use crate::model::{
    faults::{FaultPoints, assert_survives_faults, sample_delays},
    scenario::{
        Action, Expect, Scenario, SpecEdit, create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::{Simulation, run_scenario},
    world::version::ClusterVersion,
};

/// An edit that sets `spec.version`. A [`SpecEdit`] cannot capture a variable, so each version needs its own closure.
fn version_edit(version: &'static str) -> SpecEdit {
    match version {
        "0.2.0" => |spec| spec.version = Some("0.2.0".into()),
        "0.3.0" => |spec| spec.version = Some("0.3.0".into()),
        "0.4.0" => |spec| spec.version = Some("0.4.0".into()),
        other => panic!("no edit for version {other}"),
    }
}

/// Creates three members, and upgrades them to the newest release.
fn upgrade_to_newest_release() -> Scenario {
    vec![
        create_cluster_with_replicas(3),
        Action::EditSpec(version_edit("0.2.0")).then_wait_for(Expect::Ready),
        Action::EditSpec(version_edit("0.3.0")).then_wait_for(Expect::Ready),
    ]
}

#[test]
fn versions_are_changed_one_release_at_a_time() {
    let scenario = vec![
        create_cluster_with_replicas(3),
        // 0.3.0 would skip a release, and 0.4.0 is unknown.
        Action::EditSpec(version_edit("0.3.0")).then_wait_for(Expect::Stalled("VersionRefused")),
        Action::EditSpec(version_edit("0.4.0")).then_wait_for(Expect::Stalled("VersionRefused")),
        Action::EditSpec(version_edit("0.2.0")).then_wait_for(Expect::Ready),
        Action::EditSpec(version_edit("0.3.0")).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults("versions", &scenario, FaultPoints::sampled_after_steps(1));
    // An unknown version bootstraps no cluster.
    let mut spec = spec_with_replicas(1);
    version_edit("0.4.0")(&mut spec);
    let scenario = vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Stalled("VersionRefused")),
        Action::EditSpec(|spec| spec.version = None).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "unknown version",
        &scenario,
        FaultPoints::sampled_after_steps(0),
    );
}

/// The model checks that no older server starts before the cluster is downgraded.
#[test]
fn cluster_downgrades_to_previous_etcd() {
    let mut scenario = upgrade_to_newest_release();
    // Release 0.3 implements etcd 3.8, and 0.2 implements etcd 3.7.
    scenario.push(Action::EditSpec(version_edit("0.2.0")).then_wait_for(Expect::Ready));
    let version = final_version_state(&run_scenario(&scenario));
    let etcd_3_7 = Some((3, 7));
    assert_eq!(version.cluster_version(), etcd_3_7);
    assert_eq!(version.storage_version(), etcd_3_7);
    assert_eq!(version.downgrade_target(), None);
    assert_survives_faults("downgrade", &scenario, FaultPoints::sampled_after_steps(3));
}

#[test]
fn a_downgrade_can_be_reverted_at_any_moment() {
    for delay_in_passes in sample_delays((1..40).step_by(2)) {
        let mut scenario = upgrade_to_newest_release();
        scenario.push(Action::EditSpec(version_edit("0.2.0")).then_continue());
        scenario.push(Action::ReconcileTimes(delay_in_passes).then_continue());
        scenario.push(Action::EditSpec(version_edit("0.3.0")).then_wait_for(Expect::Ready));
        let version = final_version_state(&run_scenario(&scenario));
        // The cluster is back at etcd 3.8, and no downgrade is in progress.
        assert_eq!(
            (version.cluster_version(), version.downgrade_target()),
            (Some((3, 8)), None),
            "after {delay_in_passes}"
        );
    }
}

#[test]
fn refused_version_can_be_reverted() {
    let unset: SpecEdit = |spec| spec.version = None;
    let scenario = vec![
        create_cluster_with_replicas(3),
        // The cluster runs 0.1.0, so this would skip a release.
        Action::EditSpec(version_edit("0.3.0")).then_wait_for(Expect::Stalled("VersionRefused")),
        Action::EditSpec(unset).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults("refused", &scenario, FaultPoints::sampled_after_steps(1));
}

fn final_version_state(sim: &Simulation) -> ClusterVersion {
    let world = sim.world.lock();
    world.cluster_versions().next().unwrap().clone()
}
