//! Versions of servers, of the cluster and of the storage.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The etcd version that this server reports.
pub const SERVER: Version = Version::new(3, 7, 3);
/// The oldest release of other members. Older ones write entries that Cairn cannot apply, and 3.4 panics on entries
/// that Cairn writes.
pub const MIN_CLUSTER: Version = Version::new(3, 6, 0);
/// The oldest etcd release whose data directory Cairn can take over in a cluster of one member.
pub const OLDEST_DATA: Version = Version::new(3, 4, 0);
/// The version that etcd gives a new cluster until all members have reported their own versions.
pub const UNDECIDED: Version = Version::new(3, 0, 0);
/// From this cluster version on, the storage version and lease checkpoints are persisted.
pub const STORAGE_VERSION_SINCE: Version = Version::new(3, 6, 0);

/// A semantic version: `major.minor.patch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The major version.
    pub major: u32,
    /// The minor version. Major and minor together are called a release here.
    pub minor: u32,
    /// The patch version, which is 0 in a cluster version.
    pub patch: u32,
}

impl Version {
    /// Creates the version `major.minor.patch`.
    pub const fn new(major: u32, minor: u32, patch: u32) -> Self {
        Self {
            major,
            minor,
            patch,
        }
    }

    /// The version with patch 0, as cluster versions are.
    pub const fn release(self) -> Self {
        Self::new(self.major, self.minor, 0)
    }

    /// The previous minor release, to which a cluster may be downgraded.
    pub fn previous_minor(self) -> Option<Self> {
        let minor = self.minor.checked_sub(1)?;
        Some(Self::new(self.major, minor, 0))
    }

    /// Parses "3.6" or "3.6.5", and sets the patch version to 0.
    pub fn of_release(text: &str) -> Option<Self> {
        let version = text.parse().or_else(|_| format!("{text}.0").parse());
        version.ok().map(Self::release)
    }

    /// The form in which `/version` and metrics show a cluster version, such as "3.7".
    pub fn major_minor(self) -> String {
        format!("{}.{}", self.major, self.minor)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

impl FromStr for Version {
    type Err = String;

    /// Parses "3.7.3". A suffix that begins with "-" or "+" is ignored.
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid_version = || format!("{text:?} is no version such as 3.7.0");
        let mut numbers = text
            .split(['-', '+'])
            .next()
            .unwrap_or_default()
            .split('.')
            .map(str::parse);
        let mut next_number = || {
            numbers
                .next()
                .and_then(Result::ok)
                .ok_or_else(invalid_version)
        };
        let version = Self::new(next_number()?, next_number()?, next_number()?);
        match numbers.next() {
            None => Ok(version),
            Some(_) => Err(invalid_version()),
        }
    }
}

/// The cluster's next version; `None` if it should not change, or while the version of any member is unknown.
///
/// Normally the cluster version rises to the lowest release that any member runs. During a downgrade it drops to the
/// target, provided that the target is one minor version below both the cluster version and that lowest release.
pub fn next_cluster_version(
    current: Option<Version>,
    member_versions: impl IntoIterator<Item = Option<Version>>,
    downgrade: &Downgrade,
) -> Option<Version> {
    let versions: Option<Vec<Version>> = member_versions.into_iter().collect();
    let lowest_release = versions?.into_iter().min()?.release();
    let Some(current) = current else {
        return Some(lowest_release);
    };
    if downgrade.enabled {
        let target = downgrade.target();
        let is_allowed = target.is_some()
            && current.previous_minor() == target
            && lowest_release.previous_minor() == target;
        return if is_allowed { target } else { None };
    }
    let can_rise = current.major == lowest_release.major && current < lowest_release;
    can_rise.then_some(lowest_release)
}

/// The cluster's downgrade job, in etcd's JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downgrade {
    /// The target release; empty without a job.
    #[serde(rename = "target-version", default)]
    pub target_version: String,
    /// Whether there is a job.
    #[serde(default)]
    pub enabled: bool,
}

impl Downgrade {
    /// The target release, while there is a job.
    pub fn target(&self) -> Option<Version> {
        if self.enabled {
            Version::of_release(&self.target_version)
        } else {
            None
        }
    }

    /// Whether all members run the target release, so that the job is done.
    pub fn is_done(&self, member_versions: impl IntoIterator<Item = Option<Version>>) -> bool {
        let target = self.target();
        let mut member_versions = member_versions.into_iter();
        target.is_some() && member_versions.all(|member| member.map(Version::release) == target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_parse_and_print() {
        let check = |text: &str, expected: Option<Version>| {
            assert_eq!(text.parse::<Version>().ok(), expected, "{text}");
        };
        check("3.7.3", Some(Version::new(3, 7, 3)));
        check("3.8.0-alpha.0", Some(Version::new(3, 8, 0)));
        for bad in ["", "3.7", "3.7.x", "3.7.3.1", "v3.7.3"] {
            check(bad, None);
        }
        assert_eq!(SERVER.to_string(), "3.7.3");
        assert_eq!(SERVER.release().major_minor(), "3.7");
    }

    #[test]
    fn cluster_version_follows_oldest_member() {
        let (new, old) = (Version::new(3, 7, 3), Version::new(3, 6, 9));
        let no_downgrade = Downgrade::default();
        let release = |minor| Some(Version::new(3, minor, 0));
        let check = |current, members: &[Option<Version>], expected| {
            let decided = next_cluster_version(current, members.iter().copied(), &no_downgrade);
            assert_eq!(decided, expected, "{current:?} {members:?}");
        };
        // (current cluster version, members' versions or `None` if unknown, next version or `None` for no change).
        // `release(6)` is 3.6.0.
        check(None, &[Some(new), Some(old)], release(6));
        check(None, &[Some(new), None], None);
        check(None, &[], None);
        check(release(6), &[Some(new), Some(old)], None);
        check(release(6), &[Some(new), Some(new)], release(7));
        check(release(7), &[Some(new), Some(old)], None);
        check(Some(UNDECIDED), &[Some(new)], release(7));
        // The major version never changes.
        check(Some(Version::new(2, 3, 0)), &[Some(new)], None);
    }

    #[test]
    fn downgrade_lowers_version_by_one_release() {
        let downgrade_to = |target: &str| Downgrade {
            target_version: target.to_owned(),
            enabled: true,
        };
        let release = |minor| Some(Version::new(3, minor, 0));
        let (new, old) = (Some(Version::new(3, 7, 3)), Some(Version::new(3, 6, 9)));

        // The cluster version drops from 3.7 to the target 3.6, and then stays there.
        assert_eq!(
            next_cluster_version(release(7), [new, new], &downgrade_to("3.6.0")),
            release(6)
        );
        assert_eq!(
            next_cluster_version(release(6), [new, old], &downgrade_to("3.6.0")),
            None
        );
        // The result is `None`, no change, if the target 3.5 is two releases below the cluster version or the members.
        assert_eq!(
            next_cluster_version(release(7), [new], &downgrade_to("3.5.0")),
            None
        );
        assert_eq!(
            next_cluster_version(release(6), [new], &downgrade_to("3.5.0")),
            None
        );
        // Nor does it drop while a member's version is unknown, or if the target is invalid.
        assert_eq!(
            next_cluster_version(release(7), [new, None], &downgrade_to("3.6.0")),
            None
        );
        assert_eq!(
            next_cluster_version(release(7), [new], &downgrade_to("not a version")),
            None
        );

        // The downgrade is done only when all members are known to run the target release.
        assert!(!downgrade_to("3.6.0").is_done([new, old]));
        assert!(!downgrade_to("3.6.0").is_done([old, None]));
        assert!(downgrade_to("3.6.0").is_done([old, old]));
        assert!(!Downgrade::default().is_done([old]));

        assert_eq!(Version::of_release("3.6"), release(6));
        assert_eq!(Version::of_release("3.6.5"), release(6));
        assert_eq!(Version::of_release("3"), None);
        assert_eq!(Version::new(4, 0, 0).previous_minor(), None);
    }
}
