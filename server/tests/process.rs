//! The process as launchers see it: its output, its exit codes, and what it rejects.

#![allow(clippy::unwrap_used)]

use std::process::{Command, Output};

/// The exit code for invalid settings, and for a start that fails.
const EXIT_FAILED: i32 = 1;
/// The exit code for a command line that cannot be parsed.
const EXIT_USAGE: i32 = 2;

/// Runs the program with an empty environment, and waits until it exits.
fn run_cairn(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cairn"));
    command.args(arguments).env_clear().output().unwrap()
}

#[test]
fn version_shows_etcd_first_and_cairn_last() {
    let output = run_cairn(&["--version"]);
    assert!(output.status.success());
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text.lines().next(), Some("etcd Version: 3.7.3"));
    let last = text.lines().last().unwrap();
    assert_eq!(last, concat!("cairn Version: ", env!("CARGO_PKG_VERSION")));
}

/// jemalloc finds them by the name of a symbol, so a new version of its crate could drop them silently.
#[cfg(target_env = "gnu")]
#[test]
fn allocator_settings_are_in_effect() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cairn"));
    command.env("_RJEM_MALLOC_CONF", "stats_print:true");
    let statistics = String::from_utf8(command.arg("--version").output().unwrap().stderr).unwrap();
    for setting in [
        "opt.oversize_threshold: 1048576",
        "background_thread: true)",
    ] {
        assert!(statistics.contains(setting), "{statistics}");
    }
}

#[test]
fn help_describes_every_flag() {
    let output = run_cairn(&["--help"]);
    assert!(output.status.success());
    let text = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    // Each flag is followed by a line that describes it.
    let flags = lines.windows(2).filter(|pair| pair[0].starts_with("  --"));
    let descriptions: Vec<&str> = flags.map(|pair| pair[1]).collect();
    // The lower bound ensures that the filter above has really found the flags.
    assert!(descriptions.len() > 113, "{text}");
    for description in descriptions {
        assert!(
            description.starts_with("    ") && description.ends_with('.'),
            "{description}"
        );
    }
    for flag in ["--name", "--listen-client-urls", "--unsafe-no-fsync"] {
        assert!(text.contains(flag), "{flag}");
    }
}

#[test]
fn failed_start_explains_and_creates_no_data() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let data_dir = format!("--data-dir={}", data.display());
    let assert_fails = |flags: &[&str], exit_code: i32, expected_message: &str| {
        let mut arguments = vec![data_dir.as_str()];
        arguments.extend(flags);
        let output = run_cairn(&arguments);
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(exit_code), "{flags:?}: {text}");
        assert!(text.contains(expected_message), "{flags:?}: {text}");
        assert!(!data.exists(), "{flags:?} made the data directory");
    };

    assert_fails(
        &["--nonsense"],
        EXIT_USAGE,
        "flag provided but not defined: -nonsense",
    );
    assert_fails(
        &["--election-timeout=100"],
        EXIT_FAILED,
        "should be at least as 5 times",
    );
    assert_fails(
        &["--discovery-proxy=http://a:1"],
        EXIT_USAGE,
        "was removed with",
    );
    assert_fails(
        &["--listen-peer-urls=https://127.0.0.1:1"],
        EXIT_FAILED,
        "KeyFile and CertFile are not presented",
    );

    let occupied_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", occupied_port.local_addr().unwrap());
    assert_fails(
        &[
            &format!("--listen-client-urls={url}"),
            &format!("--advertise-client-urls={url}"),
        ],
        EXIT_FAILED,
        "is another server running on that port?",
    );
}

#[test]
fn invalid_database_is_refused_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    // A file that is no bbolt database lies where etcd keeps its database.
    let snap_folder = folder.path().join("member/snap");
    std::fs::create_dir_all(&snap_folder).unwrap();
    let garbage = b"etcd's";
    std::fs::write(snap_folder.join("db"), garbage).unwrap();
    let output = run_cairn(&[
        &format!("--data-dir={}", folder.path().display()),
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:1",
    ]);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(EXIT_FAILED), "{text}");
    assert!(text.contains("could not read etcd's database"), "{text}");
    assert!(text.contains("this is no bbolt file"), "{text}");
    // The failed start has neither changed the file nor created a WAL.
    assert_eq!(std::fs::read(snap_folder.join("db")).unwrap(), garbage);
    assert!(!folder.path().join("member/wal").exists());
}
