//! Which crate may depend on which, and what the core must never depend on. A crate that is missing from the table
//! fails the test, so that its author must assign it a place.

use std::{collections::BTreeMap, path::Path, process::Command};

use serde_json::Value;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Layer {
    /// Plain structs: no runtime, no RPC library, no API client, no engine.
    Core,
    /// Crates that may use runtimes, sockets and the storage engine.
    Io,
}

use Layer::{Core, Io};

/// Every crate of the workspace, its layer, and the workspace crates that it may depend on outside of its tests.
#[rustfmt::skip]
const CRATES: &[(&str, Layer, &str)] = &[
    ("address", Core, ""),
    ("bolt", Core, ""),
    ("contract", Core, ""),
    ("crds", Core, "units"),
    ("cutover", Core, "succession"),
    ("failpoint", Core, ""),
    ("proto", Core, ""),
    ("units", Core, ""),
    ("x509", Core, ""),
    ("checker", Core, "proto"),
    ("config", Core, "address units"),
    ("syntax", Core, "config"),
    ("consensus", Core, "proto"),
    ("mvcc", Core, "failpoint proto"),
    ("succession", Core, "proto"),
    ("planner", Core, "contract crds cutover proto succession units x509"),
    ("wal", Core, "failpoint proto"),
    ("state", Core, "failpoint mvcc proto succession"),
    ("watch", Core, "mvcc proto"),
    ("snapshot", Core, "bolt failpoint mvcc proto state wal"),
    // (crate, layer, the workspace crates that it may depend on)
    ("audit", Io, ""),
    ("budget", Io, ""),
    ("http2", Io, ""),
    ("jwt", Io, ""),
    ("limiter", Io, "budget mvcc units"),
    ("metrics", Io, ""),
    ("reload", Io, ""),
    ("rest", Io, "budget proto"),
    ("spans", Io, "address"),
    ("tls", Io, "reload x509"),
    ("archive", Io, "address proto tls units"),
    ("connector", Io, "address tls"),
    ("client", Io, "address config connector contract proto tls"),
    ("discovery", Io, "address client proto tls"),
    ("e2e", Io, "checker proto"),
    ("engine", Io, "failpoint mvcc"),
    ("logging", Io, "config"),
    ("mtls", Io, "contract cutover planner proto tls"),
    ("oidc", Io, "address jwt reload tls units"),
    ("proxy", Io, "address connector metrics proto tls"),
    // (crate, layer, the workspace crates that it may depend on)
    ("api", Io, "audit budget contract failpoint http2 limiter logging metrics proto rest spans state succession"),
    ("inspect", Io, "client mvcc proto succession units"),
    ("console", Io, "client contract inspect proto succession"),
    ("mcp", Io, "client inspect metrics oidc proto"),
    ("peer", Io, "address connector failpoint proto state tls"),
    ("plugin", Io, "address contract crds mtls planner proto tls units"),
    ("process", Io, "logging"),
    ("sim", Io, "checker consensus mvcc proto state succession wal watch"),
    ("datadir", Io, "bolt config consensus contract cutover engine failpoint mvcc peer process proto snapshot state \
        succession units wal"),
    ("follower", Io, "client config contract cutover datadir engine failpoint metrics mvcc peer process proto \
        snapshot state succession wal x509"),
    ("standby", Io, "archive client config contract datadir engine failpoint metrics mvcc peer process \
        proto snapshot state succession wal"),
    ("fuzz", Io, "api archive bolt cli config consensus contract http2 inspect limiter mcp mvcc oidc peer proto \
        rest state succession tls wal"),
    ("listen", Io, "api budget config contract http2 process spans tls"),
    ("operator", Io, "contract crds cutover limiter mtls planner plugin proto spans succession tls"),
    ("archiver", Io, "archive bolt client config contract datadir engine inspect listen logging metrics mvcc \
        process proto snapshot state succession syntax units"),
    ("cli", Io, "address api archiver budget client config console contract cutover datadir discovery engine \
        failpoint follower inspect listen logging mcp metrics mvcc oidc process proto proxy snapshot state \
        succession syntax tls units wal"),
    ("node", Io, "api archive audit budget client config consensus contract cutover datadir discovery engine \
        failpoint follower jwt limiter listen logging metrics mvcc oidc peer process proto reload \
        snapshot spans standby state succession tls wal watch"),
    ("cairn", Io, "archiver cli config failpoint node process state"),
];

/// Dependencies that no core crate may have, even transitively.
const FORBIDDEN_IN_CORE: &[&str] = &[
    "tokio",
    "tonic",
    "kube-client",
    "hyper",
    "h2",
    "axum",
    "rustls",
    "rocksdb",
    "librocksdb-sys",
    "mio",
    "socket2",
    "rand",
];

/// Exceptions to [`FORBIDDEN_IN_CORE`], as (core crate, dependency). raft-rs uses `rand` for election timeouts, but
/// `consensus` narrows their range to one value, so nothing is random.
const CORE_EXCEPTIONS: &[(&str, &str)] = &[("consensus", "rand")];

/// Runs cargo in the workspace, without network access, and returns its output.
fn cargo(arguments: &[&str]) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .args(["--locked", "--offline"])
        .current_dir(root)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "cargo {arguments:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// The direct dependencies of each workspace crate, without dev-dependencies.
fn workspace_dependencies() -> BTreeMap<String, Vec<String>> {
    let metadata = cargo(&["metadata", "--format-version=1", "--no-deps"]);
    let metadata: Value = serde_json::from_str(&metadata).unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let packages = metadata["packages"].as_array().unwrap().iter();
    packages
        .map(|package| {
            let dependencies = package["dependencies"].as_array().unwrap().iter();
            let non_dev = dependencies.filter(|dependency| dependency["kind"] != "dev");
            let names = non_dev.map(|dependency| text(&dependency["name"]));
            (text(&package["name"]), names.collect())
        })
        .collect()
}

#[test]
fn crates_depend_on_each_other_in_one_direction() {
    let workspace = workspace_dependencies();
    for (name, dependencies) in &workspace {
        let row = CRATES.iter().find(|(crate_name, ..)| crate_name == name);
        let (_, _, allowed_crates) =
            row.unwrap_or_else(|| panic!("crate {name} has no row in the table of this test"));
        for dependency in dependencies {
            let is_workspace_crate = workspace.contains_key(dependency);
            assert!(
                !is_workspace_crate
                    || allowed_crates
                        .split(' ')
                        .any(|allowed| allowed == dependency),
                "{name} depends on {dependency}, which its row does not allow"
            );
        }
    }

    // Each row must name a crate that still exists.
    for (name, ..) in CRATES {
        assert!(
            workspace.contains_key(*name),
            "the row of {name} has no crate"
        );
    }
}

#[test]
fn core_has_no_runtime_or_engine() {
    for (name, layer, _) in CRATES {
        // The core is every layer other than `Io`.
        if *layer == Io {
            continue;
        }
        let tree = cargo(&["tree", "--package", name, "--edges=normal", "--prefix=none"]);
        for line in tree.lines() {
            // Each line of the tree is `name version`.
            let dependency = line.split(' ').next().unwrap();
            assert!(
                !FORBIDDEN_IN_CORE.contains(&dependency)
                    || CORE_EXCEPTIONS.contains(&(*name, dependency)),
                "{name} is built with {dependency}"
            );
        }
    }
}

/// Otherwise a new flag of a sub-command would rebuild the member. Each grammar needs one of these parsers.
#[test]
fn member_is_built_without_the_grammar_of_commands() {
    let tree = cargo(&["tree", "--package=node", "--edges=normal", "--prefix=none"]);
    let has = |name| {
        tree.lines()
            .any(|line| line.split(' ').next() == Some(name))
    };
    assert!(has("config"));
    for parser in ["syntax", "clap"] {
        assert!(!has(parser), "see `cargo tree -p node -i {parser}`");
    }
}

/// `core_has_no_runtime_or_engine` would always pass if `cargo tree` did not show indirect dependencies. This checks
/// that it does.
#[test]
fn engine_would_not_pass_as_core() {
    let tree = cargo(&[
        "tree",
        "--package=engine",
        "--edges=normal",
        "--prefix=none",
    ]);
    assert!(tree.lines().any(|line| line.starts_with("librocksdb-sys ")));
}

/// The modules of the planner that decide, from the bottom up. One may use only those of earlier rows, so no subject uses
/// another. All other modules lie below them.
const PLANNER_LAYERS: [&str; 6] = [
    "facts",
    "step",
    "safety",
    "access backups certificates maintenance members ownership recovery rollout sites volumes",
    "status",
    "plan",
];

/// The top modules that a source file names after `crate::`, also in a list in braces.
fn top_modules(source: &str) -> Vec<&str> {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    let mut starts = Vec::new();
    for path in source.split("crate::").skip(1) {
        starts.push(path);
        let mut depth = 0;
        for (position, character) in path.char_indices() {
            depth += i32::from(character == '{') - i32::from(character == '}');
            match (depth, character) {
                (0, _) => break,
                (1, '{' | ',') => starts.push(path[position + 1..].trim_start()),
                _ => {}
            }
        }
    }
    starts
        .into_iter()
        .filter_map(|start| start.split(|character| !is_word(character)).next())
        .collect()
}

#[test]
fn no_subject_of_the_planner_uses_another() {
    let imports = top_modules("use crate::{a::{b, c}, d};\nfn f() { crate::e::g(h, i) }");
    assert_eq!(imports, ["", "a", "d", "e"]);

    let layer = |module: &str| {
        PLANNER_LAYERS
            .iter()
            .position(|row| row.split(' ').any(|name| name == module))
    };
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../operator/planner/src");
    let mut paths = vec![root.clone()];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
        let own = name.split(['/', '.']).next().unwrap();
        let source = std::fs::read_to_string(&path).unwrap();
        let source = source.split("#[cfg(test)]").next().unwrap();
        let way_to_root = "super::".repeat(name.split('/').count());
        assert!(
            !source.contains(&way_to_root),
            "{name} must write crate:: for {way_to_root}"
        );
        for used in top_modules(source) {
            let is_allowed = used == own || layer(used).is_none() || layer(used) < layer(own);
            assert!(
                is_allowed,
                "{name} uses {used}: move what both need to facts or step"
            );
        }
    }
}
