//! Server versions: the etcd release that each implements, and the allowed upgrades and downgrades.

use std::cmp::Ordering;

use semver::Version;

/// The major and minor number of a release.
pub type Number = (u64, u64);

/// A release of Cairn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// The version of Cairn.
    pub cairn: Number,
    /// The etcd release that it implements.
    pub etcd: Number,
}

/// The releases whose servers this operator runs, oldest first.
pub const RELEASES: &[Release] = &[
    Release {
        cairn: (0, 2),
        etcd: (3, 7),
    },
    Release {
        cairn: (0, 3),
        etcd: (3, 7),
    },
];

/// Parses the major and minor number of a version.
pub fn parse_version(version: &str) -> Option<Number> {
    let version = Version::parse(version).ok()?;
    Some((version.major, version.minor))
}

/// Formats a release as `major.minor`.
pub fn text((major, minor): Number) -> String {
    format!("{major}.{minor}")
}

/// The index of a version in `releases`. For an unknown version, the error says what to do.
fn release_index(releases: &[Release], version: &str) -> Result<usize, String> {
    let number = parse_version(version)
        .ok_or_else(|| format!("{version} is not a version such as 0.3.0"))?;
    let index = releases.iter().position(|release| release.cairn == number);
    index.ok_or_else(|| match releases.last() {
        // The user wrote a version of etcd: it has etcd's major number, which is far above Cairn's.
        Some(newest) if number.0 == newest.etcd.0 && number.0 > newest.cairn.0 => {
            let matching = releases.iter().rev().find(|release| release.etcd == number);
            let suggested = matching.unwrap_or(newest);
            format!(
                "{version} is a version of etcd, but spec.version takes a version of Cairn: write {}.0, which matches \
                 etcd {}, or remove spec.version",
                text(suggested.cairn),
                text(suggested.etcd)
            )
        }
        Some(newest) if newest.cairn < number => format!(
            "this operator supports releases up to {}, not version {version}: upgrade the operator first",
            text(newest.cairn)
        ),
        Some(_) if number < releases[0].cairn => format!(
            "this operator does not support version {version}: upgrade members that run it to {} with an earlier operator",
            text(releases[0].cairn)
        ),
        _ => format!("this operator does not support version {version}"),
    })
}

/// The etcd release that a version matches, if it is known.
pub fn etcd_version(releases: &[Release], version: &str) -> Option<Number> {
    Some(releases[release_index(releases, version).ok()?].etcd)
}

/// Checks that a cluster whose members run the versions `from` can change to `to`. It can move by one Cairn release, up
/// or down, and down by at most one etcd release. Without members, every known release is allowed.
///
/// # Errors
/// The change is not allowed. The message says why, and what to do.
pub fn check(releases: &[Release], current_versions: &[&str], to: &str) -> Result<(), String> {
    let to_index = release_index(releases, to)?;
    let mut oldest_etcd: Option<Number> = None;
    for version in current_versions {
        let from_index = release_index(releases, version)?;
        let one_step_closer = match from_index.cmp(&to_index) {
            Ordering::Less => from_index + 1,
            Ordering::Equal => from_index,
            Ordering::Greater => from_index - 1,
        };
        if one_step_closer != to_index {
            return Err(format!(
                "members run version {version}, and {to} is more than one release away: go to {} first",
                text(releases[one_step_closer].cairn)
            ));
        }
        let etcd = releases[from_index].etcd;
        oldest_etcd = Some(oldest_etcd.map_or(etcd, |oldest| oldest.min(etcd)));
    }

    // etcd's cluster version is that of its oldest member, and can be downgraded by only one minor release at a time.
    let target_etcd = releases[to_index].etcd;
    let (major, minor) = target_etcd;
    match oldest_etcd {
        Some(oldest) if target_etcd < oldest && oldest != (major, minor + 1) => Err(format!(
            "version {to} matches etcd {}, and all members run {} or newer: a downgrade goes back by one etcd release \
             at most",
            text(target_etcd),
            text(oldest)
        )),
        _ => Ok(()),
    }
}

/// The highest of some versions.
pub fn highest_version<'a>(versions: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let known = versions.filter_map(|version| Some((Version::parse(version).ok()?, version)));
    known.max().map(|(_, version)| version)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made-up releases. The last one skips an etcd release, so a downgrade from it is too large.
    const TEST_RELEASES: &[Release] = &[
        Release {
            cairn: (0, 1),
            etcd: (3, 7),
        },
        Release {
            cairn: (0, 2),
            etcd: (3, 7),
        },
        Release {
            cairn: (1, 0),
            etcd: (3, 8),
        },
        Release {
            cairn: (1, 1),
            etcd: (3, 10),
        },
    ];

    #[test]
    fn current_version_is_the_newest_release() {
        assert_eq!(
            release_index(RELEASES, env!("CARGO_PKG_VERSION")),
            Ok(RELEASES.len() - 1)
        );
    }

    #[test]
    fn version_changes_by_one_release_only() {
        // (versions that members run, target version, part of the expected error or "" if the change is allowed)
        for (from, to, expected_error) in [
            (&[][..], "0.2.0", ""),
            (&[], "1.2.0", "upgrade the operator"),
            (&[], "0.3.0", "does not support version"),
            (&[], "0.0.9", "does not support version"),
            (&["0.0.9"], "0.1.0", "to 0.1 with an earlier operator"),
            (&[], "0.1", "is not a version"),
            (&["0.1.0"], "0.1.7", ""),
            (&["0.1.7"], "0.1.0-rc.1", ""),
            (&["0.1.0"], "0.2.3", ""),
            (&["0.2.3"], "1.0.0", ""),
            (&["1.0.0"], "0.2.0", ""),
            // This would downgrade by two etcd releases.
            (&["1.1.0"], "1.0.0", "matches etcd 3.8"),
            // The new version fails on one member, and the change is reverted.
            (&["1.0.0", "0.2.0"], "0.2.0", ""),
            (&["0.1.0"], "1.0.0", "go to 0.2 first"),
            (&["1.0.0"], "0.1.0", "go to 0.2 first"),
            // Half of the members already run the target version.
            (&["0.2.0", "0.1.0"], "0.1.0", ""),
            (&["0.2.0", "0.1.0"], "1.0.0", "members run version 0.1.0"),
            (&["0.9.0"], "0.9.1", "does not support version"),
            // Users enter an etcd version by mistake. If no release implements it, the newest is suggested.
            (&[], "3.7.3", "write 0.2.0, which matches etcd 3.7"),
            (&["0.1.0"], "3.8.0", "write 1.0.0, which matches etcd 3.8"),
            (&["0.1.0"], "3.6.4", "write 1.1.0, which matches etcd 3.10"),
            (&[], "2.0.0", "upgrade the operator"),
        ] {
            let error = check(TEST_RELEASES, from, to).err().unwrap_or_default();
            assert_eq!(
                error.is_empty(),
                expected_error.is_empty(),
                "{from:?} {to}: {error}"
            );
            assert!(error.contains(expected_error), "{from:?} {to}: {error}");
        }
        // Versions are compared as numbers, and invalid ones are skipped.
        assert_eq!(
            highest_version(["0.9.0", "x", "0.10.0"].into_iter()),
            Some("0.10.0")
        );
    }
}
