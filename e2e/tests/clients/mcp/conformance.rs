//! The conformance suite and the inspector of the MCP project, for the specifications 2026-07-28 and 2025-11-25.

use std::{env, fs, process::Command};

use e2e::{Kind, programs_folder, tool};
use serde_json::{Value, json};

use super::{
    clients::TIMEOUT,
    harness::{Fixture, SECRET, field_of_each},
};
use crate::clients::libraries::run;

/// `(reason, scenarios)` for the scenarios that do not apply. An entry of the form `A:B` is only check B of scenario A.
const EXPECTED_FAILURES: [(&str, &[&str]); 5] = [
    (
        "they call a tool of the suite's own fixture server",
        &[
            "elicitation-sep1034-defaults",
            "elicitation-sep1330-enums",
            "input-required-result-basic-elicitation",
            "input-required-result-basic-list-roots",
            "input-required-result-basic-sampling",
            "input-required-result-capability-check",
            "input-required-result-ignore-extra-params",
            "input-required-result-missing-input-response",
            "input-required-result-multi-round",
            "input-required-result-multiple-input-requests",
            "input-required-result-request-state",
            "input-required-result-result-type",
            "input-required-result-tampered-state",
            "json-schema-2020-12",
            "server-stateless:sep-2575-http-server-no-independent-requests-on-stream",
            "server-stateless:sep-2575-missing-capability-http-400",
            "server-stateless:sep-2575-server-no-log-without-loglevel",
            "server-stateless:sep-2575-server-rejects-undeclared-capability",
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
            "caching:sep-2549-prompts-list-caching-hints",
            "caching:sep-2549-resources-list-caching-hints",
            "caching:sep-2549-resources-templates-list-caching-hints",
            "input-required-result-non-tool-request",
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
            "sep-2164-resource-not-found",
        ],
    ),
    (
        "the server declares no completions and no logging",
        &["completion-complete", "logging-set-level"],
    ),
    (
        "no tool takes an argument from a header",
        &["http-custom-header-server-validation"],
    ),
    (
        "these scenarios warn that the server has no sessions, which are optional",
        &[
            "server-sse-multiple-streams:server-sse-multiple-streams-session",
            "server-sse-polling",
        ],
    ),
];

/// For each MCP version, the scenarios that apply, as `(scenario, number of checks that pass)`.
const EXPECTED_PASSES: [(&str, &[(&str, usize)]); 2] = [
    (
        "2026-07-28",
        &[
            ("caching", 4),
            ("dns-rebinding-protection", 2),
            ("http-header-validation", 14),
            ("server-sse-multiple-streams", 1),
            ("server-stateless", 21),
            ("tools-list", 4),
        ],
    ),
    (
        "2025-11-25",
        &[
            ("dns-rebinding-protection", 2),
            ("ping", 2),
            ("server-initialize", 2),
            ("tools-list", 3),
        ],
    ),
];

/// Runs a program of the installed npm packages, with the test's folder as its home and working directory.
fn run_package(fixture: &Fixture, program: &str, node_options: &str, arguments: &[&str]) -> String {
    let folder = fixture.folder.path();
    let mut command = Command::new(
        tool("clients/mcp-tools")
            .join("node_modules/.bin")
            .join(program),
    );
    command.args(arguments).current_dir(folder).env_clear();
    command
        .env("HOME", folder)
        .env("NODE_OPTIONS", node_options)
        .env("PATH", env::var_os("PATH").unwrap());
    run(command, folder, TIMEOUT)
}

#[test]
#[ignore = "needs 150 MB of packages: make full SHARD=mcp"]
fn conformance_suite_passes_except_excused_scenarios() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let failing_scenarios: Vec<_> = EXPECTED_FAILURES
        .iter()
        .flat_map(|(_, names)| *names)
        .collect();
    // The suite expects a YAML file, and JSON is valid YAML.
    let expected_failures = json!({"server": failing_scenarios}).to_string();
    fs::write(fixture.folder.path().join("excused.yml"), expected_failures).unwrap();
    // The suite takes no header, so the URL has the secret. The scenario that uses `http.request` drops the query.
    let preload = format!(
        "const http = require('http'), {{ request }} = http;
         http.request = (to, ...rest) => request({{ ...to, path: to.path.split('?')[0] + '?secret={SECRET}' }}, ...rest);"
    );
    fs::write(fixture.folder.path().join("secret.cjs"), preload).unwrap();
    let url_flag = format!("--url={}?secret={SECRET}", fixture.mcp.url());
    for (version, passing_scenarios) in EXPECTED_PASSES {
        let arguments = [
            "server",
            &url_flag,
            "--suite=all",
            &format!("--spec-version={version}"),
            "--expected-failures=excused.yml",
        ];
        // The suite fails if an excused scenario passes, or another one fails.
        let output = run_package(
            &fixture,
            "conformance",
            "--require=./secret.cjs",
            &arguments,
        );
        for (scenario, check_count) in passing_scenarios {
            let line = format!(" {scenario}: {check_count} passed");
            assert!(output.contains(&line), "{version}:{line} in {output}");
        }
    }
}

#[test]
#[ignore = "needs 150 MB of packages: make full SHARD=mcp"]
fn inspector_accepts_schemas_and_calls_tools() {
    let fixture = Fixture::start(Kind::Cairn, &["--allow-delete"]);
    let cairn = programs_folder().join("cairn");
    let stdio = json!({"command": cairn, "args": ["mcp", "--endpoints", fixture.server.url(), "--allow-delete"]});
    let headers = json!({"Authorization": format!("Bearer {SECRET}")});
    let http = json!({"type": "http", "url": fixture.mcp.url(), "headers": headers});
    let servers = json!({"stdio": stdio, "http": http});
    let config = json!({"mcpServers": servers}).to_string();
    fs::write(fixture.folder.path().join("servers.json"), config).unwrap();

    // Over both transports and with both generations of the protocol, list the tools and claim a name.
    for server in ["stdio", "http"] {
        for protocol_era in ["legacy", "modern"] {
            let inspect = |extra_arguments: &[&str]| -> Value {
                let common = [
                    "--cli",
                    "--config",
                    "servers.json",
                    "--server",
                    server,
                    "--protocol-era",
                    protocol_era,
                    "--format",
                    "json",
                ];
                let output = run_package(
                    &fixture,
                    "mcp-inspector",
                    "",
                    &[&common, extra_arguments].concat(),
                );
                serde_json::from_str(&output).unwrap()
            };

            let listed = inspect(&["--method", "tools/list", "--strict"]);
            let names: Value =
                "claim renew release hand_over read write list wait register find my_claims add_job take_job \
                 complete_job fail_job ls du history diff delete"
                    .split(' ')
                    .collect();
            assert_eq!(field_of_each(&listed["result"]["tools"], "name"), names);

            let name_argument = format!("name={server}-{protocol_era}");
            let claimed = inspect(&[
                "--method",
                "tools/call",
                "--tool-name",
                "claim",
                "--tool-arg",
                &name_argument,
                "holder=a",
                "ttl_seconds=600",
            ]);
            // The handle that the inspector received must be valid.
            let handle = &claimed["result"]["structuredContent"]["handle"];
            fixture
                .mcp
                .expect_success("renew", json!({"handle": handle}));
        }
    }
}
