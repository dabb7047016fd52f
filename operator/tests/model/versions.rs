//! Upgrades and downgrades. Of the model's releases, 0.1 and 0.2 implement etcd 3.7, and 0.3 implements etcd 3.8.

use crate::model::{
    faults::{Faults, play_with_faults, sample_of},
    scenario::{Action, Expect, Scenario, SpecEdit, cluster_spec, create_cluster},
    simulation::{Simulation, play_to_end},
    world::version::ClusterVersion,
};

fn set_version(version: &'static str) -> SpecEdit {
    match version {
        "0.2.0" => |spec| spec.version = Some("0.2.0".into()),
        "0.3.0" => |spec| spec.version = Some("0.3.0".into()),
        _ => |spec| spec.version = Some("0.4.0".into()),
    }
}

/// Three members of the newest release.
fn newest_release() -> Scenario {
    vec![
        create_cluster(3),
        (Action::EditSpec(set_version("0.2.0")), Expect::Ready),
        (Action::EditSpec(set_version("0.3.0")), Expect::Ready),
    ]
}

#[test]
fn versions_are_changed_one_release_at_a_time() {
    let scenario = vec![
        create_cluster(3),
        (
            Action::EditSpec(set_version("0.3.0")),
            Expect::Stalled("VersionRefused"),
        ),
        (
            Action::EditSpec(set_version("0.4.0")),
            Expect::Stalled("VersionRefused"),
        ),
        (Action::EditSpec(set_version("0.2.0")), Expect::Ready),
        (Action::EditSpec(set_version("0.3.0")), Expect::Ready),
    ];
    play_with_faults("versions", &scenario, Faults::sparse_from_step(1));
    // An unknown version bootstraps no cluster.
    let mut spec = cluster_spec(1);
    set_version("0.4.0")(&mut spec);
    let scenario = vec![
        (
            Action::CreateCluster(spec),
            Expect::Stalled("VersionRefused"),
        ),
        (Action::EditSpec(|spec| spec.version = None), Expect::Ready),
    ];
    play_with_faults("unknown version", &scenario, Faults::sparse_from_step(0));
}

/// The model checks that no older server starts before the cluster is downgraded.
#[test]
fn cluster_downgrades_to_previous_etcd() {
    let mut scenario = newest_release();
    scenario.push((Action::EditSpec(set_version("0.2.0")), Expect::Ready));
    let version = final_version(&play_to_end(&scenario));
    assert_eq!(
        (
            version.cluster_version(),
            version.storage_version(),
            version.downgrade_target()
        ),
        (Some((3, 7)), Some((3, 7)), None)
    );
    play_with_faults("downgrade", &scenario, Faults::sparse_from_step(3));
}

#[test]
fn a_downgrade_can_be_reverted_at_any_moment() {
    for passes in sample_of((1..40).step_by(2)) {
        let mut scenario = newest_release();
        scenario.push((Action::EditSpec(set_version("0.2.0")), Expect::Anything));
        scenario.push((Action::Reconcile(passes), Expect::Anything));
        scenario.push((Action::EditSpec(set_version("0.3.0")), Expect::Ready));
        let version = final_version(&play_to_end(&scenario));
        assert_eq!(
            (version.cluster_version(), version.downgrade_target()),
            (Some((3, 8)), None),
            "after {passes}"
        );
    }
}

#[test]
fn refused_version_can_be_reverted() {
    let unset: SpecEdit = |spec| spec.version = None;
    let scenario = vec![
        create_cluster(3),
        (
            Action::EditSpec(set_version("0.3.0")),
            Expect::Stalled("VersionRefused"),
        ),
        (Action::EditSpec(unset), Expect::Ready),
    ];
    play_with_faults("refused", &scenario, Faults::sparse_from_step(1));
}

fn final_version(sim: &Simulation) -> ClusterVersion {
    let world = sim.world.lock();
    world.cluster_versions().next().unwrap().clone()
}
