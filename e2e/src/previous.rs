//! The programs of released commits, built from this repository's own history.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::{programs_folder, root, target_folder};

/// The file `e2e/previous`: one released commit on each line, the newest first.
const RELEASED: &str = include_str!("../previous");

/// A released commit, by its hash. The current tree must stay compatible with its data, clusters and flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release(&'static str);

/// All releases, the newest first.
fn all_releases() -> Vec<Release> {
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

    /// Builds one of the release's programs, `cairn` or `cairn-operator`. Returns `None` if this clone's history does
    /// not contain the commit.
    ///
    /// The program is built once, in this build's target folder, with the same packages, features and profiles, so that
    /// only this repository's crates are compiled again. These crates get a different version number: cargo identifies
    /// crates by name and version regardless of their path, and would mix up the old and the current tree.
    pub fn program(self, name: &str) -> Option<PathBuf> {
        let short_hash = &self.0[..7];
        let binary_name = format!("{name}-{short_hash}");
        // Only optimized programs, as for the benchmark, lie outside the target folder. The release is then optimized
        // too.
        let is_optimized = programs_folder() != target_folder();
        let folder = if is_optimized {
            target_folder().with_file_name("release")
        } else {
            target_folder()
        };
        let binary = folder.join(&binary_name);
        // Without the lock, each of several concurrent tests would compile the program again.
        let lock = fs::File::create(target_folder().join("previous.lock")).unwrap();
        lock.lock().unwrap();
        if binary.exists() {
            return Some(binary);
        }
        let old_tree = tempfile::tempdir().unwrap();
        if !self.extract(old_tree.path()) {
            return None;
        }

        let edit_manifest = |manifest: &str, edit: &dyn Fn(&str) -> String| {
            let manifest = old_tree.path().join(manifest);
            let text = fs::read_to_string(&manifest).unwrap();
            let changed = edit(&text);
            assert_ne!(changed, text, "{manifest:?} is not as expected");
            fs::write(&manifest, changed).unwrap();
        };
        // A distinct version keeps cargo from mixing up old and current crates. Equal profiles let it reuse
        // dependencies.
        edit_manifest("Cargo.toml", &|text| {
            let version_prefix = "[workspace.package]\nversion = \"";
            let marked_prefix = format!("{version_prefix}0.0.0-{short_hash}-before-");
            let without_profiles = text.split("[profile.").next().unwrap_or_default();
            without_profiles.replacen(version_prefix, &marked_prefix, 1) + &profiles()
        });
        // Rename the binary, so that it does not overwrite the program under test.
        let manifest = match name {
            "cairn" => "server/Cargo.toml",
            _ => "operator/Cargo.toml",
        };
        let bin_section = |name: &str| format!("[[bin]]\nname = \"{name}\"");
        edit_manifest(manifest, &|text| {
            text.replacen(&bin_section(name), &bin_section(&binary_name), 1)
        });

        // Select the same packages as `make release` or the CI gate, so that the compiled dependencies can be reused.
        let selection_flags: &[&str] = if is_optimized {
            &["--release", "--package=cairn", "--package=operator"]
        } else {
            &["--workspace", "--all-features", "--test=schema"]
        };
        // There is no `--locked`, because the lock file still has the versions that were changed above.
        let status = Command::new("cargo")
            .args(["build", "--bin", &binary_name])
            .args(selection_flags)
            .current_dir(old_tree.path())
            .env("CARGO_TARGET_DIR", target_folder().parent().unwrap())
            // CI sets this variable so that tests report their duration. Here it would make cargo recompile all
            // dependencies.
            .env_remove("RUSTC_BOOTSTRAP")
            .stdin(Stdio::null())
            .status()
            .unwrap();
        assert!(status.success(), "{name} of {} does not build", self.0);
        Some(binary)
    }

    /// Extracts the commit's files into a folder. Returns false if the commit is not in this clone.
    pub fn extract(self, folder: &Path) -> bool {
        let archive = folder.join("files.tar");
        let status = Command::new("git")
            .args(["archive", "--output"])
            .arg(&archive)
            .arg(self.0)
            .current_dir(root())
            .status()
            .unwrap();
        if !status.success() {
            return false;
        }
        tar::Archive::new(fs::File::open(&archive).unwrap())
            .unpack(folder)
            .unwrap();
        true
    }
}

/// The `[profile.*]` sections at the end of this tree's root `Cargo.toml`.
fn profiles() -> String {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let begin = manifest.find("[profile.").unwrap();
    manifest[begin..].to_owned()
}
