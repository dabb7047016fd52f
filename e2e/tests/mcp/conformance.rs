//! The conformance suite and the inspector of the MCP project. The suite is the last release that runs on Node 20. It
//! tests the specification 2025-11-25; the inspector and the Python client also speak 2026-07-28.

use std::{collections::BTreeSet, fs, path::PathBuf, process::Command, sync::LazyLock};

use e2e::{Kind, programs};
use serde_json::{Value, json};

use super::{
    clients::{LIMIT, sources},
    harness::{Site, column},
};
use crate::clients::{FETCH, fetched, run};

/// Scenarios that do not apply, with the reason.
const EXCUSED: [(&str, &[&str]); 4] = [
    (
        "they call a tool of the suite's own fixture server",
        &[
            "elicitation-sep1034-defaults",
            "elicitation-sep1330-enums",
            "json-schema-2020-12",
            "tools-call-audio",
            "tools-call-elicitation",
            "tools-call-embedded-resource",
            "tools-call-error",
            "tools-call-image",
            "tools-call-mixed-content",
            "tools-call-sampling",
            "tools-call-simple-text",
            "tools-call-with-logging",
            "tools-call-with-progress",
        ],
    ),
    (
        "the server declares no prompts and no resources",
        &[
            "prompts-get-embedded-resource",
            "prompts-get-simple",
            "prompts-get-with-args",
            "prompts-get-with-image",
            "prompts-list",
            "resources-list",
            "resources-read-binary",
            "resources-read-text",
            "resources-subscribe",
            "resources-templates-read",
            "resources-unsubscribe",
        ],
    ),
    (
        "the server declares no completions and no logging",
        &["completion-complete", "logging-set-level"],
    ),
    (
        "they warn that the server has no sessions, which are optional",
        &["server-sse-multiple-streams", "server-sse-polling"],
    ),
];

const PASSED: [&str; 4] = [
    "dns-rebinding-protection",
    "ping",
    "server-initialize",
    "tools-list",
];

static PACKAGES: LazyLock<PathBuf> = LazyLock::new(|| {
    let pins = ["package.json", "package-lock.json"];
    fetched(&sources("mcp-tools"), &pins, |folder| {
        let mut install = Command::new("npm");
        install
            .args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"])
            .current_dir(folder);
        run(install, folder, FETCH);
    })
});

/// Runs a program of the packages. What it stores goes to the folder of the test.
fn run_package(site: &Site, program: &str, arguments: &[&str]) -> String {
    let folder = site.folder.path();
    let mut command = Command::new(PACKAGES.join("node_modules/.bin").join(program));
    command.args(arguments).current_dir(folder).env_clear();
    command
        .env("HOME", folder)
        .env("PATH", std::env::var_os("PATH").unwrap());
    run(command, folder, LIMIT)
}

#[test]
#[ignore = "installs 150 MB of packages: make full SHARD=mcp"]
fn the_suite_passes_but_for_the_excused_scenarios() {
    let site = Site::start(Kind::Cairn, &[]);
    let excused = EXCUSED.iter().flat_map(|(_, names)| names.iter().copied());
    let excused: BTreeSet<&str> = excused.collect();
    // JSON is YAML.
    let baseline = json!({"server": excused}).to_string();
    fs::write(site.folder.path().join("excused.yml"), baseline).unwrap();
    let url = format!("--url={}", site.mcp.url());
    let arguments = [
        "server",
        &url,
        "--suite=all",
        "--expected-failures=excused.yml",
    ];
    let output = run_package(&site, "conformance", &arguments);
    // The suite fails if an excused scenario passes, or another one fails.
    for scenario in PASSED {
        assert!(output.contains(&format!("✓ {scenario}:")), "{output}");
    }
}

#[test]
#[ignore = "installs 150 MB of packages: make full SHARD=mcp"]
fn the_inspector_accepts_the_schemas_and_calls_tools() {
    let site = Site::start(Kind::Cairn, &["--allow-delete"]);
    let cairn = programs().join("cairn");
    let stdio = json!({"command": cairn, "args": ["mcp", "--endpoints", site.server.url(), "--allow-delete"]});
    let servers = json!({"stdio": stdio, "http": {"type": "http", "url": site.mcp.url()}});
    let config = json!({"mcpServers": servers}).to_string();
    fs::write(site.folder.path().join("servers.json"), config).unwrap();
    for server in ["stdio", "http"] {
        for era in ["legacy", "modern"] {
            let inspect = |more: &[&str]| -> Value {
                let common = [
                    "--cli",
                    "--config",
                    "servers.json",
                    "--server",
                    server,
                    "--protocol-era",
                    era,
                    "--format",
                    "json",
                ];
                let output = run_package(&site, "mcp-inspector", &[&common, more].concat());
                serde_json::from_str(&output).unwrap()
            };
            let listed = inspect(&["--method", "tools/list", "--strict"]);
            let names = "claim renew release hand_over read write list wait register find delete";
            let names: Value = names.split(' ').collect();
            assert_eq!(column(&listed["result"]["tools"], "name"), names);
            let name = format!("name={server}-{era}");
            let claimed = inspect(&[
                "--method",
                "tools/call",
                "--tool-name",
                "claim",
                "--tool-arg",
                &name,
                "holder=a",
                "ttl_seconds=600",
            ]);
            let handle = &claimed["result"]["structuredContent"]["handle"];
            site.mcp.ok("renew", json!({"handle": handle}));
        }
    }
}
