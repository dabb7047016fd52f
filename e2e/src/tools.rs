//! Finds the programs and packages that tests run beside Cairn. `.ci/tools` builds them before the tests begin.

use std::{env, path::PathBuf};

use crate::{k8s::elf::Architecture, server::target_folder};

/// The path of a program, or of a folder with installed packages, by its name in `.ci/tools`. With `CAIRN_ETCD=newest`,
/// `etcd` is that of `newest/go.mod`.
///
/// # Panics
/// If the tool is missing.
pub fn tool(name: &str) -> PathBuf {
    let is_newest = name == "etcd" && env::var("CAIRN_ETCD").is_ok_and(|value| value == "newest");
    tool_for(
        if is_newest { "newest" } else { name },
        Architecture::NATIVE,
    )
}

/// Like [`tool`], for any architecture.
pub(crate) fn tool_for(name: &str, architecture: Architecture) -> PathBuf {
    let mut path = target_folder().join("tools");
    let mut command = format!("make tools TOOLS={name}");
    if architecture != Architecture::NATIVE {
        path.push(architecture.name());
        command += &format!(" GOARCH={}", architecture.name());
    }
    path.push(name);
    assert!(path.exists(), "{name} is missing: run `{command}`");
    path
}

/// The path of a file or folder in etcd's main Go module, which has the sample config file and the monitoring mixin.
pub fn etcd_file(path: &str) -> PathBuf {
    tool("etcd-sources").join(path)
}
