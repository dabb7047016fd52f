//! The programs of released commits, built from this repository's own history.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::{programs, root, target_folder};

/// The released commits, the newest first, one a line.
const RELEASED: &str = include_str!("../previous");

/// A released commit. Its data, clusters and flags must stay valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release(&'static str);

/// All releases, the newest first.
fn all() -> Vec<Release> {
    let commits = RELEASED.lines().filter_map(|line| {
        let commit = line.split_whitespace().next()?;
        (!commit.starts_with('#')).then_some(Release(commit))
    });
    let commits: Vec<Release> = commits.collect();
    assert!(!commits.is_empty(), "e2e/previous names no commit");
    commits
}

/// The newest and the oldest release or, with `CAIRN_PREVIOUS=all`, each one.
///
/// # Panics
/// When `CAIRN_PREVIOUS` has another value, or `e2e/previous` names no commit.
pub fn tried() -> Vec<Release> {
    let mut commits = all();
    match std::env::var("CAIRN_PREVIOUS").as_deref() {
        Err(_) => commits.retain(|&release| release == newest() || release == oldest()),
        Ok("all") => {}
        Ok(other) => panic!("CAIRN_PREVIOUS={other}: all, or unset for the newest and the oldest"),
    }
    commits
}

/// The newest release.
pub fn newest() -> Release {
    all()[0]
}

/// The first release. It sends snapshots only as etcd's database, and its operator sets no resource requests.
pub fn oldest() -> Release {
    *all().last().unwrap()
}

impl Release {
    /// Its commit.
    pub fn commit(self) -> &'static str {
        self.0
    }

    /// Builds one of its programs, `cairn` or `cairn-operator`. Returns `None` if this clone's history does not contain
    /// the commit.
    ///
    /// It is built once, in this build's target folder, with the same packages, features and profiles, so that only
    /// this repository's crates are compiled again. They get a different version number: cargo identifies crates by
    /// name and version regardless of their path, and would mix up the two trees.
    pub fn program(self, name: &str) -> Option<PathBuf> {
        let short = &self.0[..7];
        let new_name = format!("{name}-{short}");
        // If the programs under test are optimized, as for the benchmark, this one is too.
        let for_speed = programs() != target_folder();
        let folder = if for_speed {
            target_folder().with_file_name("release")
        } else {
            target_folder()
        };
        let built = folder.join(&new_name);
        // Tests that need it at the same time would each compile it, one after the other.
        let lock = fs::File::create(target_folder().join("previous.lock")).unwrap();
        lock.lock().unwrap();
        if built.exists() {
            return Some(built);
        }
        let tree = tempfile::tempdir().unwrap();
        if !self.extract(tree.path()) {
            return None;
        }
        let change = |manifest: &str, change: &dyn Fn(&str) -> String| {
            let manifest = tree.path().join(manifest);
            let text = fs::read_to_string(&manifest).unwrap();
            let changed = change(&text);
            assert_ne!(changed, text, "{manifest:?} is not as expected");
            fs::write(&manifest, changed).unwrap();
        };
        change("Cargo.toml", &|text| {
            let version = "[workspace.package]\nversion = \"";
            let older = format!("{version}0.0.0-{short}-before-");
            let settings = text.split("[profile.").next().unwrap_or_default();
            settings.replacen(version, &older, 1) + &profiles()
        });
        let manifest = match name {
            "cairn" => "server/Cargo.toml",
            _ => "operator/Cargo.toml",
        };
        let called = |name: &str| format!("[[bin]]\nname = \"{name}\"");
        change(manifest, &|text| {
            text.replacen(&called(name), &called(&new_name), 1)
        });
        // The packages of `make release` or of the gate, so that dependencies keep the features they were compiled with.
        let packages: &[&str] = if for_speed {
            &["--release", "--package=cairn", "--package=operator"]
        } else {
            &["--workspace", "--all-features", "--test=schema"]
        };
        // Not locked: the lock file has the versions that were just changed.
        let status = Command::new("cargo")
            .args(["build", "--bin", &new_name])
            .args(packages)
            .current_dir(tree.path())
            .env("CARGO_TARGET_DIR", target_folder().parent().unwrap())
            // The gate sets it to time tests. Here it would recompile all dependencies.
            .env_remove("RUSTC_BOOTSTRAP")
            .stdin(Stdio::null())
            .status()
            .unwrap();
        assert!(status.success(), "{name} of {} does not build", self.0);
        Some(built)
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

/// The profiles at the end of this tree's root manifest.
fn profiles() -> String {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let begin = manifest.find("[profile.").unwrap();
    manifest[begin..].to_owned()
}
