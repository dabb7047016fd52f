//! Models the cluster version with the real rules of `cairn`, and tests upgrades and downgrades.

use operator::etcd::CallOutcome;
use planner::versions::Number;
use state::version::{Downgrade, Version, next_cluster_version};

use crate::model::{
    Do, End, Run, Scenario, created, moments, play_to_end, play_with_faults, roll::Change, sized,
    some,
};

/// The version state of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Level {
    /// The cluster version. No older server starts in the cluster.
    release: Option<Version>,
    job: Downgrade,
    /// The storage version, which follows the cluster version with a delay.
    form: Option<Version>,
    late: bool,
}

fn version((major, minor): Number) -> Version {
    Version::new(major.try_into().unwrap(), minor.try_into().unwrap(), 0)
}

fn number(version: Version) -> Number {
    (version.major.into(), version.minor.into())
}

impl Level {
    pub fn new(release: Number) -> Self {
        let release = Some(version(release));
        Self {
            release,
            form: release,
            ..Self::default()
        }
    }

    pub fn admits(&self, release: Number) -> bool {
        Some(version(release)) >= self.release.max(self.form)
    }

    /// The target of the running downgrade.
    pub fn goal(&self) -> Option<Number> {
        self.job.target().map(number)
    }

    pub fn form(&self) -> Option<Number> {
        self.form.map(number)
    }

    /// The leader derives the cluster version from the versions of all members.
    pub fn tick(&mut self, members: &[Number]) {
        let members = || members.iter().map(|release| Some(version(*release)));
        self.release = next_cluster_version(self.release, members(), &self.job).or(self.release);
        if self.form != self.release && !std::mem::replace(&mut self.late, true) {
            return;
        }
        (self.form, self.late) = (self.release, false);
        if self.job.is_done(members()) {
            self.job = Downgrade::default();
        }
    }

    pub fn set_downgrade(&mut self, to: Option<&str>) -> Result<CallOutcome, String> {
        let target = to.and_then(Version::of_release);
        if to.is_some() && self.job.enabled {
            return Err("cluster has a downgrade job in progress".to_owned());
        }
        if to.is_some() && self.release.and_then(Version::previous_minor) != target {
            return Err("invalid downgrade target version".to_owned());
        }
        self.job = Downgrade {
            enabled: to.is_some(),
            target_version: target.map(|target| target.to_string()).unwrap_or_default(),
        };
        Ok(CallOutcome::Done)
    }
}

fn to(version: &'static str) -> Change {
    match version {
        "0.2.0" => |spec| spec.version = Some("0.2.0".into()),
        "0.3.0" => |spec| spec.version = Some("0.3.0".into()),
        _ => |spec| spec.version = Some("0.4.0".into()),
    }
}

/// Three members of the newest release.
fn newest() -> Scenario {
    vec![
        created(3),
        (Do::Spec(to("0.2.0")), End::Ready),
        (Do::Spec(to("0.3.0")), End::Ready),
    ]
}

#[test]
fn versions_are_changed_one_release_at_a_time() {
    let scenario = vec![
        created(3),
        (Do::Spec(to("0.3.0")), End::Stalled("VersionRefused")),
        (Do::Spec(to("0.4.0")), End::Stalled("VersionRefused")),
        (Do::Spec(to("0.2.0")), End::Ready),
        (Do::Spec(to("0.3.0")), End::Ready),
    ];
    play_with_faults("versions", &scenario, some(1));
    // An unknown version bootstraps no cluster.
    let mut spec = sized(1);
    to("0.4.0")(&mut spec);
    let scenario = vec![
        (Do::Create(spec), End::Stalled("VersionRefused")),
        (Do::Spec(|spec| spec.version = None), End::Ready),
    ];
    play_with_faults("unknown version", &scenario, some(0));
}

/// The model checks that no older server starts before the cluster is downgraded.
#[test]
fn a_cluster_is_downgraded_to_the_previous_etcd() {
    let mut scenario = newest();
    scenario.push((Do::Spec(to("0.2.0")), End::Ready));
    let level = level(&play_to_end(&scenario));
    assert_eq!(
        (level.release.map(number), level.form(), level.goal()),
        (Some((3, 7)), Some((3, 7)), None)
    );
    play_with_faults("down", &scenario, some(3));
}

#[test]
fn a_downgrade_can_be_reverted_at_any_moment() {
    for passes in moments(40, 2) {
        let mut scenario = newest();
        scenario.push((Do::Spec(to("0.2.0")), End::Any));
        scenario.push((Do::Passes(passes), End::Any));
        scenario.push((Do::Spec(to("0.3.0")), End::Ready));
        let level = level(&play_to_end(&scenario));
        assert_eq!(
            (level.release.map(number), level.goal()),
            (Some((3, 8)), None),
            "after {passes}"
        );
    }
}

fn level(run: &Run) -> Level {
    let world = run.world.lock();
    world.levels().next().unwrap().clone()
}
