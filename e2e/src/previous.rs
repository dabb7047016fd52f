//! Released commits, and their programs, which `.ci/previous` builds from this repository's history.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use crate::{programs_folder, root, target_folder, tool};

/// The file `e2e/previous`: one released commit on each line, the newest first.
const RELEASED: &str = include_str!("../previous");

/// A released commit, by its hash. The current tree must stay compatible with its data, clusters and flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release(&'static str);

/// Version 0.2.2, the last one without the index of changes.
pub const BEFORE_INDEX_OF_CHANGES: Release = Release("990c9658002d4060d2d2681a76ddbe80b75a4620");
/// Version 0.2.3, the last one whose histories have no ID.
pub const BEFORE_HISTORIES: Release = Release("feefa46b6d06278fe7a35292bff57d9f8962dc15");

/// All releases, the newest first.
pub fn all_releases() -> Vec<Release> {
    let commits = RELEASED.lines().filter_map(|line| {
        let commit = line.split_whitespace().next()?;
        (!commit.starts_with('#')).then_some(Release(commit))
    });
    let commits: Vec<Release> = commits.collect();
    assert!(!commits.is_empty(), "e2e/previous names no commit");
    commits
}

/// The releases that upgrade tests start from: the newest and the oldest or, with `CAIRN_PREVIOUS=all`, each one.
///
/// # Panics
/// When `CAIRN_PREVIOUS` has another value, or `e2e/previous` names no commit.
pub fn releases_to_test() -> Vec<Release> {
    let mut commits = all_releases();
    match std::env::var("CAIRN_PREVIOUS").as_deref() {
        Err(_) => commits.retain(|&release| release == newest() || release == oldest()),
        Ok("all") => {}
        Ok(other) => panic!("CAIRN_PREVIOUS={other}: all, or unset for the newest and the oldest"),
    }
    commits
}

/// The newest release.
pub fn newest() -> Release {
    all_releases()[0]
}

/// The first release. It sends snapshots only as etcd's database, and its operator sets no resource requests.
pub fn oldest() -> Release {
    *all_releases().last().unwrap()
}

impl Release {
    /// The hash of the release's commit.
    pub fn commit(self) -> &'static str {
        self.0
    }

    /// The beginning of the hash, which names the release's programs and its folder in `e2e/released`.
    pub fn name(self) -> &'static str {
        &self.0[..7]
    }

    /// One of the release's programs, `cairn` or `cairn-operator`.
    ///
    /// # Panics
    /// If `.ci/tools` has not built it.
    pub fn program(self, name: &str) -> PathBuf {
        // Only optimized programs, as for the benchmark, lie outside the target folder.
        let is_optimized = programs_folder() != target_folder();
        let suffix = if is_optimized { "-optimized" } else { "" };
        tool(&format!("{name}{suffix}-{}", self.name()))
    }

    /// Extracts the commit's folder `charts` into a folder.
    ///
    /// # Panics
    /// If the commit is not in this clone.
    pub fn extract_charts(self, folder: &Path) {
        let output = Command::new("git")
            .args(["archive", self.0, "charts"])
            .current_dir(root())
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "run `git fetch --unshallow`: {output:?}"
        );
        tar::Archive::new(&*output.stdout).unpack(folder).unwrap();
    }
}
