//! Tests the command line: the errors for invalid input, and `probe`.

use std::process::{Command, Output};

fn run_operator(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_cairn-operator"))
        .args(arguments)
        .env_clear()
        .env("KUBECONFIG", "/nonexistent/kubeconfig")
        .output()
        .unwrap()
}

#[test]
fn version_flag_prints_version() {
    let output = run_operator(&["--version"]);
    assert!(output.status.success());
    let printed = String::from_utf8(output.stdout).unwrap();
    assert_eq!(
        printed.trim(),
        concat!("cairn-operator ", env!("CARGO_PKG_VERSION"))
    );
}

#[test]
fn invalid_input_is_reported_with_advice() {
    // (arguments, a part of the expected error message)
    let cases: &[(&[&str], &str)] = &[
        (&["--frobnicate"], "unexpected argument '--frobnicate'"),
        (&["run", "--concurrency=0"], "0 is not in 1..=256"),
        (&["--metrics-address=nowhere"], "invalid socket address"),
        (&["--log-format=xml"], "[possible values: json, console]"),
        (
            &["--distributed-tracing-address=http://collector:4317"],
            "a host and a port, such as localhost:4317",
        ),
        // The unclosed bracket makes the log filter invalid. Port 0 avoids a conflict over the metrics port.
        (
            &["--metrics-address=127.0.0.1:0", "--log-level=[loud"],
            "use error, warn, info",
        ),
        (
            &["--metrics-address=127.0.0.1:0"],
            "set KUBECONFIG to a kubeconfig file",
        ),
        // The sub-command `probe`: (arguments, a part of the expected error message)
        (&["probe"], "--endpoint"),
        (
            &["probe", "--endpoint=db-client:2379"],
            "it has to be a URL like https://",
        ),
        (
            &["probe", "--endpoint=https://127.0.0.1:1"],
            "give --cacert, --cert and --key",
        ),
        (
            &["probe", "--endpoint=https://127.0.0.1:1", "--cacert=ca.crt"],
            "--cert",
        ),
        (
            &["probe", "--endpoint=http://127.0.0.1:1", "--timeout=soon"],
            "a time such as 500ms",
        ),
        (
            &["probe", "--endpoint=http://127.0.0.1:1", "--timeout=300ms"],
            "cannot connect",
        ),
    ];

    for (arguments, message) in cases {
        let output = run_operator(arguments);
        assert!(!output.status.success(), "{arguments:?} succeeded");
        let printed = String::from_utf8(output.stderr).unwrap();
        assert!(printed.contains(message), "{arguments:?}: {printed}");
    }
}
