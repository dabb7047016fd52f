//! The last released commit, and its programs, which `.ci/previous` builds from this repository's history.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use crate::{programs_folder, root, target_folder, tool};

/// A released commit, by its hash. The current tree must stay compatible with its data, clusters and flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release(&'static str);

/// The last release, which the file `e2e/previous` names.
pub fn newest() -> Release {
    let mut lines = include_str!("../previous").lines();
    let line = lines.find(|line| !line.starts_with('#'));
    let commit = line.and_then(|line| line.split_whitespace().next());
    Release(commit.expect("e2e/previous names no commit"))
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
