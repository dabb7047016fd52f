//! Runs the helm that `k8s/go.mod` pins, with a temporary home.

use std::{
    path::Path,
    process::{Command, Output},
};

/// Runs helm with a private cache and without a Kubernetes. For commands that need one, use
/// [`Kubernetes::helm`](crate::k8s::Kubernetes::helm).
pub struct Helm {
    home: tempfile::TempDir,
}

/// The result of a helm command.
#[derive(Debug)]
pub struct HelmOutput {
    /// Whether helm exited with code 0.
    pub success: bool,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Helm {
    /// A helm with an empty home folder.
    pub fn new() -> Self {
        Self {
            home: tempfile::tempdir().unwrap(),
        }
    }

    /// Runs helm, with the root of the repository as its working directory.
    pub fn run<I: AsRef<std::ffi::OsStr>>(
        &self,
        arguments: impl IntoIterator<Item = I>,
    ) -> HelmOutput {
        let home = self.home.path();
        let output = Command::new(crate::tool("helm"))
            .args(arguments)
            .current_dir(root())
            .env_clear()
            .env("HOME", home)
            .env("HELM_CACHE_HOME", home.join("cache"))
            .env("HELM_CONFIG_HOME", home.join("config"))
            .env("HELM_DATA_HOME", home.join("data"))
            // The file does not exist, so a command that needs a cluster fails instead of reaching one.
            .env("KUBECONFIG", home.join("none"))
            .output();
        to_helm_output(output.unwrap())
    }
}

impl Default for Helm {
    fn default() -> Self {
        Self::new()
    }
}

fn to_helm_output(output: Output) -> HelmOutput {
    HelmOutput {
        success: output.status.success(),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// The root folder of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}
