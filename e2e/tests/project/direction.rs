//! Which crate may depend on which, and what the core must never depend on. A crate that is missing from the table
//! fails the test, so that its author must assign it a place.

use std::{collections::BTreeMap, path::Path, process::Command};

use serde_json::Value;

/// The layer of a crate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    /// Plain structs: no runtime, no RPC library, no engine.
    Core,
    /// May use what the core may not.
    Edge,
}

use Part::{Core, Edge};

/// Every crate of the workspace, and the workspace crates that it may depend on outside of its tests.
const CRATES: &[(&str, Part, &[&str])] = &[
    ("proto", Core, &[]),
    ("failpoint", Core, &[]),
    ("mvcc", Core, &["failpoint", "proto"]),
    ("state", Core, &["failpoint", "proto", "mvcc"]),
    ("bolt", Core, &[]),
    ("wal", Core, &["failpoint", "proto"]),
    (
        "snapshot",
        Core,
        &["bolt", "failpoint", "mvcc", "proto", "state", "wal"],
    ),
    ("watch", Core, &["proto", "mvcc"]),
    ("consensus", Core, &["proto"]),
    ("address", Core, &[]),
    ("config", Core, &["address"]),
    ("contract", Core, &[]),
    ("engine", Edge, &["failpoint", "mvcc"]),
    ("reload", Edge, &[]),
    ("tls", Edge, &["reload"]),
    (
        "peer",
        Edge,
        &["address", "failpoint", "proto", "state", "tls"],
    ),
    ("rest", Edge, &["proto"]),
    ("spans", Edge, &["address"]),
    ("budget", Edge, &[]),
    ("http2", Edge, &[]),
    ("oidc", Edge, &["address", "reload", "tls"]),
    ("limiter", Edge, &[]),
    ("audit", Edge, &[]),
    (
        "api",
        Edge,
        &[
            "audit",
            "budget",
            "failpoint",
            "rest",
            "http2",
            "limiter",
            "proto",
            "spans",
            "state",
        ],
    ),
    ("proxy", Edge, &["address", "proto", "tls"]),
    ("mcp", Edge, &["oidc", "proto"]),
    ("discovery", Edge, &["address", "proto", "tls"]),
    ("archive", Edge, &["address", "proto", "tls"]),
    (
        "cairn",
        Edge,
        &[
            "address",
            "api",
            "archive",
            "audit",
            "bolt",
            "budget",
            "config",
            "consensus",
            "discovery",
            "engine",
            "failpoint",
            "http2",
            "limiter",
            "mcp",
            "mvcc",
            "oidc",
            "peer",
            "proto",
            "proxy",
            "contract",
            "reload",
            "snapshot",
            "spans",
            "state",
            "tls",
            "wal",
            "watch",
        ],
    ),
    ("checker", Core, &["proto"]),
    (
        "sim",
        Edge,
        &[
            "consensus",
            "checker",
            "mvcc",
            "proto",
            "state",
            "wal",
            "watch",
        ],
    ),
    (
        "fuzz",
        Edge,
        &[
            "api",
            "archive",
            "bolt",
            "config",
            "consensus",
            "rest",
            "http2",
            "limiter",
            "mcp",
            "mvcc",
            "oidc",
            "peer",
            "proto",
            "contract",
            "state",
            "tls",
            "wal",
        ],
    ),
    ("crds", Edge, &[]),
    (
        "operator",
        Edge,
        &["crds", "limiter", "proto", "contract", "spans", "tls"],
    ),
    ("e2e", Edge, &["checker", "proto"]),
];

/// Dependencies that no core crate may have, even transitively.
const NOT_IN_THE_CORE: &[&str] = &[
    "tokio",
    "tonic",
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

/// Allowed exceptions that have no effect: raft-rs draws random election timeouts, from a range that the driver narrows
/// to one value.
const EXCEPT: &[(&str, &str)] = &[("consensus", "rand")];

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
fn workspace() -> BTreeMap<String, Vec<String>> {
    let metadata = cargo(&["metadata", "--format-version=1", "--no-deps"]);
    let metadata: Value = serde_json::from_str(&metadata).unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let packages = metadata["packages"].as_array().unwrap().iter();
    packages
        .map(|package| {
            let all = package["dependencies"].as_array().unwrap().iter();
            let ours = all.filter(|dependency| dependency["kind"] != "dev");
            let names = ours.map(|dependency| text(&dependency["name"]));
            (text(&package["name"]), names.collect())
        })
        .collect()
}

#[test]
fn crates_depend_on_each_other_in_one_direction() {
    let workspace = workspace();
    for (name, dependencies) in &workspace {
        let rule = CRATES.iter().find(|(ruled, ..)| ruled == name);
        let (_, _, allowed) =
            rule.unwrap_or_else(|| panic!("crate {name} has no row in the table of this test"));
        for dependency in dependencies {
            let ours = workspace.contains_key(dependency);
            assert!(
                !ours || allowed.contains(&dependency.as_str()),
                "{name} depends on {dependency}, which its row does not allow"
            );
        }
    }
    for (name, ..) in CRATES {
        assert!(
            workspace.contains_key(*name),
            "the row of {name} has no crate"
        );
    }
}

#[test]
fn the_core_is_built_without_runtime_rpc_or_engine() {
    for (name, part, _) in CRATES {
        if *part == Edge {
            continue;
        }
        let tree = cargo(&["tree", "--package", name, "--edges=normal", "--prefix=none"]);
        for line in tree.lines() {
            let found = line.split(' ').next().unwrap();
            assert!(
                !NOT_IN_THE_CORE.contains(&found) || EXCEPT.contains(&(*name, found)),
                "{name} is built with {found}"
            );
        }
    }
}

/// The test above would always pass if it inspected the wrong dependency tree.
#[test]
fn the_engine_would_not_pass_as_core() {
    let tree = cargo(&[
        "tree",
        "--package=engine",
        "--edges=normal",
        "--prefix=none",
    ]);
    assert!(tree.lines().any(|line| line.starts_with("librocksdb-sys ")));
}
