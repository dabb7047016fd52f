//! Builds Kubernetes and its tools from the Go modules that `e2e/k8s/go.mod` or `oldest.mod` pins. The first build
//! takes minutes, and Go's cache makes later ones fast.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};

use crate::{k8s::layout::Store, server::target_folder};

/// Without debug information and inlining the compile takes a quarter less processor time.
const COMPILE_FLAGS: &str = "-gcflags=all=-dwarf=false -l";

/// A version of Kubernetes that tests run on.
struct Release {
    /// The version number. Without it, nodes and API server disagree about the supported features.
    version: &'static str,
    /// Its module file, beside `node`.
    modules: &'static str,
    /// The name of the binary.
    program: &'static str,
}

const NEWEST: Release = Release {
    version: "1.37.2",
    modules: "go.mod",
    program: "node",
};
/// The oldest version that the charts support.
const OLDEST: Release = Release {
    version: "1.33.13",
    modules: "oldest.mod",
    program: "node-oldest",
};

impl Release {
    /// The release that `CAIRN_KUBERNETES` selects: `oldest`, or `newest` (the default).
    fn from_env() -> Result<&'static Self> {
        match std::env::var("CAIRN_KUBERNETES").as_deref() {
            Ok("oldest") => Ok(&OLDEST),
            Err(_) | Ok("newest") => Ok(&NEWEST),
            Ok(other) => bail!("CAIRN_KUBERNETES={other}: use oldest or newest"),
        }
    }

    fn link_flags(&self) -> String {
        let minor = self.version.split('.').nth(1).unwrap_or_default();
        let set =
            |name: &str, value: &str| format!(" -X k8s.io/component-base/version.{name}={value}");
        [
            "-ldflags=-s -w".to_owned(),
            set("gitVersion", &format!("v{}", self.version)),
            set("gitMajor", "1"),
            set("gitMinor", minor),
            set("gitTreeState", "clean"),
        ]
        .concat()
    }
}

/// helm is a tool of the module, the others are ours.
const HELM: &str = "helm.sh/helm/v4/cmd/helm";

/// Where the programs are put.
pub fn folder() -> PathBuf {
    target_folder().join("tools")
}

/// The binary that contains all of Kubernetes.
///
/// # Errors
/// If `CAIRN_KUBERNETES` is invalid.
pub fn node() -> Result<PathBuf> {
    Ok(folder().join(Release::from_env()?.program))
}

/// Builds the programs of an instance, and etcdctl.
pub fn kubernetes(store: Store) -> Result<()> {
    build(&["./dns", "./pause"])?;
    go_build(Release::from_env()?, &node()?, &["./node"])?;
    crate::tool("etcdctl");
    if store == Store::Etcd {
        crate::tool("etcd");
    }
    Ok(())
}

/// Builds helm and returns its path.
pub fn helm() -> Result<PathBuf> {
    build(&[HELM])?;
    Ok(folder().join("helm"))
}

/// Builds packages of the module `e2e/k8s`.
pub fn build(packages: &[&str]) -> Result<()> {
    let folder = folder();
    fs::create_dir_all(&folder)?;
    let mut target = folder.into_os_string();
    // The slash makes Go treat it as a folder.
    target.push("/");
    go_build(&NEWEST, Path::new(&target), packages)
}

fn go_build(release: &Release, target: &Path, packages: &[&str]) -> Result<()> {
    let module = Path::new(env!("CARGO_MANIFEST_DIR")).join("k8s");
    let modules = module.join(release.modules);
    let mut go = Command::new("go");
    go.args([
        "build",
        "-trimpath",
        COMPILE_FLAGS,
        &release.link_flags(),
        "-o",
    ]);
    go.arg(target);
    if release.modules != NEWEST.modules {
        go.args(["-tags=oldest", "-modfile", release.modules]);
    }
    let status = go
        .args(packages)
        .current_dir(&module)
        .status()
        .context("could not run go; install Go 1.26 or later")?;
    ensure!(
        status.success(),
        "{packages:?} of {} do not build",
        modules.display()
    );
    Ok(())
}
