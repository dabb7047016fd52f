//! Models the cluster version with the real rules of `cairn`.

use operator::etcd::CallOutcome;
use planner::versions::Number as MajorMinor;
use state::version::{Downgrade, Version, next_cluster_version};

/// The version state of a cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterVersion {
    /// The cluster version. No older server starts in the cluster.
    cluster_version: Option<Version>,
    downgrade: Downgrade,
    /// The storage version, which follows the cluster version with a delay.
    storage_version: Option<Version>,
    /// Whether the storage version has already waited its one tick.
    is_storage_delayed: bool,
}

fn to_version((major, minor): MajorMinor) -> Version {
    Version::new(major.try_into().unwrap(), minor.try_into().unwrap(), 0)
}

fn to_major_minor(version: Version) -> MajorMinor {
    (version.major.into(), version.minor.into())
}

impl ClusterVersion {
    pub fn new(initial: MajorMinor) -> Self {
        let version = Some(to_version(initial));
        Self {
            cluster_version: version,
            storage_version: version,
            ..Self::default()
        }
    }

    /// Whether a server of this version can start in the cluster.
    pub fn admits(&self, server_version: MajorMinor) -> bool {
        Some(to_version(server_version)) >= self.cluster_version.max(self.storage_version)
    }

    pub fn cluster_version(&self) -> Option<MajorMinor> {
        self.cluster_version.map(to_major_minor)
    }

    /// The target of the running downgrade.
    pub fn downgrade_target(&self) -> Option<MajorMinor> {
        self.downgrade.target().map(to_major_minor)
    }

    pub fn storage_version(&self) -> Option<MajorMinor> {
        self.storage_version.map(to_major_minor)
    }

    /// The leader derives the cluster version from the versions of all members.
    pub fn tick(&mut self, member_versions: &[MajorMinor]) {
        let member_versions = || {
            member_versions
                .iter()
                .map(|member| Some(to_version(*member)))
        };
        self.cluster_version =
            next_cluster_version(self.cluster_version, member_versions(), &self.downgrade)
                .or(self.cluster_version);
        // The storage version follows a new cluster version one tick later.
        if self.storage_version != self.cluster_version && !self.is_storage_delayed {
            self.is_storage_delayed = true;
            return;
        }
        self.storage_version = self.cluster_version;
        self.is_storage_delayed = false;
        if self.downgrade.is_done(member_versions()) {
            self.downgrade = Downgrade::default();
        }
    }

    /// Enables a downgrade to the version `to`, or cancels the downgrade if that is `None`.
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
