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
    /// The version to link into the binary. If none is linked, nodes and API server disagree about supported features.
    version: &'static str,
    /// The Go module file in `e2e/k8s` that pins this version.
    module_file: &'static str,
    /// The file name of the binary that contains all Kubernetes components.
    program: &'static str,
}

const NEWEST_RELEASE: Release = Release {
    version: "1.37.2",
    module_file: "go.mod",
    program: "node",
};
/// The oldest version that the charts support.
const OLDEST_RELEASE: Release = Release {
    version: "1.33.13",
    module_file: "oldest.mod",
    program: "node-oldest",
};

impl Release {
    /// The release that `CAIRN_KUBERNETES` selects: `oldest`, or `newest` (the default).
    fn from_env() -> Result<&'static Self> {
        match std::env::var("CAIRN_KUBERNETES").as_deref() {
            Ok("oldest") => Ok(&OLDEST_RELEASE),
            Err(_) | Ok("newest") => Ok(&NEWEST_RELEASE),
            Ok(other) => bail!("CAIRN_KUBERNETES={other}: use oldest or newest"),
        }
    }

    /// The linker flags that strip the binary and set the version that Kubernetes reports.
    fn link_flags(&self) -> String {
        let minor = self.version.split('.').nth(1).unwrap_or_default();
        let set_variable =
            |name: &str, value: &str| format!(" -X k8s.io/component-base/version.{name}={value}");
        [
            "-ldflags=-s -w".to_owned(),
            set_variable("gitVersion", &format!("v{}", self.version)),
            set_variable("gitMajor", "1"),
            set_variable("gitMinor", minor),
            set_variable("gitTreeState", "clean"),
        ]
        .concat()
    }
}

/// The Go package of helm, which `e2e/k8s/go.mod` pins as a tool.
const HELM: &str = "helm.sh/helm/v4/cmd/helm";

/// The folder for the built programs.
pub fn folder() -> PathBuf {
    target_folder().join("tools")
}

/// The binary that contains all of Kubernetes.
///
/// # Errors
/// If `CAIRN_KUBERNETES` is invalid.
pub fn kubernetes_binary() -> Result<PathBuf> {
    Ok(folder().join(Release::from_env()?.program))
}

/// Builds the programs of a Kubernetes instance, and etcdctl.
pub fn build_kubernetes(store: Store) -> Result<()> {
    build(&["./dns", "./pause"])?;
    go_build(Release::from_env()?, &kubernetes_binary()?, &["./node"])?;
    // `tool` builds these programs. Their paths are not needed here.
    crate::tool("etcdctl");
    if store == Store::Etcd {
        crate::tool("etcd");
    }
    Ok(())
}

/// Builds helm and returns its path.
pub fn build_helm() -> Result<PathBuf> {
    build(&[HELM])?;
    Ok(folder().join("helm"))
}

/// Builds packages of the module `e2e/k8s`.
pub fn build(packages: &[&str]) -> Result<()> {
    let folder = folder();
    fs::create_dir_all(&folder)?;
    let mut output_path = folder.into_os_string();
    // With a trailing slash, `go build -o` treats the path as a folder.
    output_path.push("/");
    go_build(&NEWEST_RELEASE, Path::new(&output_path), packages)
}

fn go_build(release: &Release, output_path: &Path, packages: &[&str]) -> Result<()> {
    let module_folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("k8s");
    let module_file = module_folder.join(release.module_file);
    let mut go = Command::new("go");
    go.args([
        "build",
        "-trimpath",
        COMPILE_FLAGS,
        &release.link_flags(),
        "-o",
    ]);
    go.arg(output_path);
    if release.module_file != NEWEST_RELEASE.module_file {
        go.args(["-tags=oldest", "-modfile", release.module_file]);
    }
    let status = go
        .args(packages)
        .current_dir(&module_folder)
        .status()
        .context("could not run go; install Go 1.26 or later")?;
    ensure!(
        status.success(),
        "{packages:?} of {} do not build",
        module_file.display()
    );
    Ok(())
}
