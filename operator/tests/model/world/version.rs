//! Models the cluster version with the real rules of `cairn`.

use operator::etcd::CallOutcome;
use planner::versions::Number;
use state::version::{Downgrade, Version, next_cluster_version};

/// The version state of a cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterVersion {
    /// The cluster version. No older server starts in the cluster.
    cluster_version: Option<Version>,
    downgrade: Downgrade,
    /// The storage version, which follows the cluster version with a delay.
    storage: Option<Version>,
    is_storage_delayed: bool,
}

fn to_version((major, minor): Number) -> Version {
    Version::new(major.try_into().unwrap(), minor.try_into().unwrap(), 0)
}

fn to_number(version: Version) -> Number {
    (version.major.into(), version.minor.into())
}

impl ClusterVersion {
    pub fn new(initial: Number) -> Self {
        let version = Some(to_version(initial));
        Self {
            cluster_version: version,
            storage: version,
            ..Self::default()
        }
    }

    /// Whether a server of this version can start in the cluster.
    pub fn admits(&self, server: Number) -> bool {
        Some(to_version(server)) >= self.cluster_version.max(self.storage)
    }

    pub fn cluster_version(&self) -> Option<Number> {
        self.cluster_version.map(to_number)
    }

    /// The target of the running downgrade.
    pub fn downgrade_target(&self) -> Option<Number> {
        self.downgrade.target().map(to_number)
    }

    pub fn storage_version(&self) -> Option<Number> {
        self.storage.map(to_number)
    }

    /// The leader derives the cluster version from the versions of all members.
    pub fn tick(&mut self, members: &[Number]) {
        let members = || members.iter().map(|member| Some(to_version(*member)));
        self.cluster_version =
            next_cluster_version(self.cluster_version, members(), &self.downgrade)
                .or(self.cluster_version);
        if self.storage != self.cluster_version
            && !std::mem::replace(&mut self.is_storage_delayed, true)
        {
            return;
        }
        (self.storage, self.is_storage_delayed) = (self.cluster_version, false);
        if self.downgrade.is_done(members()) {
            self.downgrade = Downgrade::default();
        }
    }

    pub fn set_downgrade(&mut self, to: Option<&str>) -> Result<CallOutcome, String> {
        let target = to.and_then(Version::of_release);
        if to.is_some() && self.downgrade.enabled {
            return Err("cluster has a downgrade job in progress".to_owned());
        }
        if to.is_some() && self.cluster_version.and_then(Version::previous_minor) != target {
            return Err("invalid downgrade target version".to_owned());
        }
        self.downgrade = Downgrade {
            enabled: to.is_some(),
            target_version: target.map(|target| target.to_string()).unwrap_or_default(),
        };
        Ok(CallOutcome::Done)
    }
}
