//! Programs that tests run beside Cairn: built from pinned Go modules, or unpacked from Debian's packages.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use parking_lot::Mutex;
use serde_json::Value;

use crate::{k8s::elf::Architecture, server::target_folder};

/// The version of Debian's packages of etcd.
const DEBIAN_ETCD: &str = "3.4.23";

/// Builds a Go program and returns its path. Each process builds it once, and Go's cache makes later builds fast.
/// `name` is one of:
///
/// - `etcd`, `etcdctl`, `etcdutl` or `benchmark` (etcd's load generator), from `go.mod`;
/// - with `CAIRN_ETCD=newest`, `etcd` from `newest/go.mod`;
/// - `etcd36`, `etcd35`, `etcd3512` or `h2spec`, from the `go.mod` in the folder of that name;
/// - `etcd34` or `etcdctl34`, which are not built but unpacked from Debian's packages;
/// - the S3 server `versitygw`, from `s3/go.mod`;
/// - a folder of `e2e`, such as `bolttool`, `waltool` or `clients/go`.
pub fn tool(name: &str) -> PathBuf {
    static BUILT: Mutex<BTreeMap<String, PathBuf>> = Mutex::new(BTreeMap::new());
    let mut built = BUILT.lock();
    let binary = built.entry(name.to_owned()).or_insert_with(|| match name {
        "etcd34" => unpack("etcd-server", "etcd"),
        "etcdctl34" => unpack("etcd-client", "etcdctl"),
        _ => build(name, Architecture::NATIVE),
    });
    binary.clone()
}

/// The same, for the image of any architecture.
pub(crate) fn tool_for(name: &str, architecture: Architecture) -> PathBuf {
    if architecture == Architecture::NATIVE {
        tool(name)
    } else {
        build(name, architecture)
    }
}

fn build(name: &str, architecture: Architecture) -> PathBuf {
    let modules = Path::new(env!("CARGO_MANIFEST_DIR"));
    let is_newest =
        name == "etcd" && std::env::var("CAIRN_ETCD").is_ok_and(|value| value == "newest");
    let name = if is_newest { "newest" } else { name };
    let modules = match name {
        "etcd36" | "etcd35" | "etcd3512" | "h2spec" | "newest" => modules.join(name),
        "unseal" | "versitygw" => modules.join("s3"),
        _ => modules.to_owned(),
    };
    let package = match name {
        "etcd" | "etcd36" | "etcd35" | "etcd3512" | "newest" => {
            "go.etcd.io/etcd/server/v3".to_owned()
        }
        "h2spec" => "github.com/summerwind/h2spec/cmd/h2spec".to_owned(),
        "benchmark" => "go.etcd.io/etcd/v3/tools/benchmark".to_owned(),
        "versitygw" => "github.com/versity/versitygw/cmd/versitygw".to_owned(),
        "bolttool" | "certtool" | "unseal" | "waltool" | "clients/go" | "clients/go-oidc"
        | "recipes/drivers/go" => format!("./{name}"),
        name => format!("go.etcd.io/etcd/{name}/v3"),
    };

    let mut binary = target_folder().join("tools");
    if architecture != Architecture::NATIVE {
        binary.push(architecture.name());
    }
    binary.push(name);
    fs::create_dir_all(binary.parent().unwrap()).unwrap();

    let status = Command::new("go")
        .args(["build", "-trimpath", "-o"])
        .arg(&binary)
        .arg(package)
        .env("GOARCH", architecture.name())
        .current_dir(modules)
        .status()
        .unwrap();
    assert!(status.success(), "{name} does not build");
    binary
}

/// A program from a Debian package of etcd 3.4. The package is not installed, because that would start a service.
fn unpack(package: &str, program: &str) -> PathBuf {
    let tools = target_folder().join("tools");
    let folder = tools.join(format!("{package}-{DEBIAN_ETCD}"));
    if !folder.exists() {
        fs::create_dir_all(&tools).unwrap();
        let draft = tempfile::tempdir_in(&tools).unwrap();
        let download = format!("apt-get download '{package}={DEBIAN_ETCD}-*'");
        // A machine that has all packages may have no lists of them.
        let script =
            format!("({download} || (apt-get update && {download})) && dpkg-deb -x *.deb files");
        let mut shell = Command::new("sh");
        let output = shell
            .args(["-c", &script])
            .current_dir(&draft)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{package} of Debian 12 is missing: {output:?}"
        );
        fs::rename(draft.path().join("files"), &folder).unwrap();
    }
    folder.join("usr/bin").join(program)
}

/// A file or folder in etcd's main module, which has its load generator, its sample config file and its mixin.
pub fn etcd_file(path: &str) -> PathBuf {
    let module = Command::new("go")
        .args(["mod", "download", "-json", "go.etcd.io/etcd/v3"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    let module: Value = serde_json::from_slice(&module.stdout).unwrap();
    Path::new(module["Dir"].as_str().unwrap()).join(path)
}
