//! Invalid flags, ports and data directories. The server exits with a message that says what to do, and changes
//! nothing. Where etcd also refuses, the exit code and the message are etcd's.

use std::{
    fs::{self, OpenOptions},
    net::TcpListener,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use e2e::{
    Kind, Process,
    client::{channel, get, put, status},
    free_port,
    process::{contents, copy},
    program, tool,
};
use proto::etcdserverpb::{MemberAddRequest, cluster_client::ClusterClient};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

const READY: &str = "ready to serve client requests";
/// The number of SIGTERM, which kills a process that has not yet installed its signal handler.
const SIGTERM: i32 = 15;
/// The number of SIGINT.
const SIGINT: i32 = 2;

/// The folder and ports of a single member, which a test can start several times.
struct MemberSetup {
    folder: tempfile::TempDir,
    client_port: u16,
    peer_port: u16,
}

impl MemberSetup {
    fn new() -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            client_port: free_port(),
            peer_port: free_port(),
        }
    }

    fn data_dir(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    fn arguments(&self, extra_flags: &[&str]) -> Vec<String> {
        let client_url = self.url();
        let peer_url = format!("http://127.0.0.1:{}", self.peer_port);
        let mut arguments = vec![
            "--name=m".to_owned(),
            format!("--data-dir={}", self.data_dir().display()),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--listen-peer-urls={peer_url}"),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--initial-cluster=m={peer_url}"),
        ];
        arguments.extend(extra_flags.iter().map(|&argument| argument.to_owned()));
        arguments
    }

    fn start(&self) -> Process {
        Process::cairn(&self.folder.path().join("log"), &self.arguments(&[]), &[])
    }

    /// Starts the member, and waits until it serves.
    fn start_until_ready(&self) -> Process {
        let mut process = self.start();
        process.wait_for(READY);
        process
    }

    /// Asserts that the member exits, logs the reason, and changes nothing on its disk.
    fn assert_refuses(&self, expected_texts: &[&str]) {
        let before = contents(&self.data_dir());
        let mut process = self.start();
        let status = process.wait_for_exit();
        let log = process.log();
        assert_eq!(status.code(), Some(1), "{log}");
        for expected_text in expected_texts {
            assert!(
                log.contains(expected_text),
                "{expected_text:?} is missing: {log}"
            );
        }
        let after = contents(&self.data_dir());
        for (path, fingerprint) in &before {
            assert_eq!(
                after.get(path),
                Some(fingerprint),
                "{} changed",
                path.display()
            );
        }
        assert_eq!(before.len(), after.len(), "something was added");
    }

    fn newest_segment(&self) -> PathBuf {
        let wal = self.data_dir().join("member/wal");
        let paths = fs::read_dir(wal)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let mut segments: Vec<PathBuf> = paths
            .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
            .collect();
        segments.sort();
        segments.pop().unwrap()
    }
}

/// A case that both servers reject: flags, environment variables, the exit code, and a part of the message.
type RefusalCase<'a> = (&'a [&'a str], &'a [(&'a str, &'a str)], i32, &'a str);

/// The exit code for a command line that cannot be parsed.
const EXIT_USAGE: i32 = 2;
/// The exit code for settings that are invalid or cannot be applied.
const EXIT_FAILURE: i32 = 1;
const NO_ENV: &[(&str, &str)] = &[];
/// etcd's log message for flags that parse but fail validation.
const VERIFY_FAILED: &str = "failed to verify flags";
/// Without this flag the other tracing flags are not validated.
const TRACING_FLAG: &str = "--enable-distributed-tracing";

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn invalid_flags_are_refused_like_etcd() {
    let etcd = tool("etcd");
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    fs::write(path("bad.yml"), "name: [").unwrap();
    fs::write(path("file"), "").unwrap();
    let bad_config_file_flag = format!("--config-file={}", path("bad.yml").display());
    let data_dir_below_file_flag = format!("--data-dir={}", path("file/data").display());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let busy_url = format!("http://{}", listener.local_addr().unwrap());
    let url = format!("http://127.0.0.1:{}", free_port());
    let listen_on_busy_port = format!("--listen-client-urls={busy_url}");
    let advertise_flag = format!("--advertise-client-urls={url}");
    let listen_flag = format!("--listen-client-urls={url}");

    let cases: &[RefusalCase<'_>] = &[
        // (flags, environment variables, exit code, part of the message)
        (
            &["--nonsense"],
            NO_ENV,
            EXIT_USAGE,
            "flag provided but not defined: -nonsense",
        ),
        (
            &["--discovery="],
            NO_ENV,
            EXIT_USAGE,
            "flag provided but not defined: -discovery",
        ),
        (&["start"], NO_ENV, EXIT_FAILURE, "is not a valid flag"),
        (
            &["--", "--name"],
            NO_ENV,
            EXIT_FAILURE,
            "\"--name\" is not a valid flag",
        ),
        (
            &["---name=x"],
            NO_ENV,
            EXIT_USAGE,
            "bad flag syntax: ---name=x",
        ),
        (
            &["--name"],
            NO_ENV,
            EXIT_USAGE,
            "flag needs an argument: -name",
        ),
        (
            &["--heartbeat-interval=abc"],
            NO_ENV,
            EXIT_USAGE,
            "invalid value \"abc\" for flag -heartbeat-interval: parse error",
        ),
        (
            &["--heartbeat-interval=-5"],
            NO_ENV,
            EXIT_USAGE,
            "invalid value \"-5\" for flag -heartbeat-interval: parse error",
        ),
        (
            &["--pre-vote=maybe"],
            NO_ENV,
            EXIT_USAGE,
            "invalid boolean value \"maybe\" for -pre-vote: parse error",
        ),
        (
            &["--heartbeat-interval=0"],
            NO_ENV,
            EXIT_FAILURE,
            "must be >0 (set to 0ms)",
        ),
        (
            &["--election-timeout=100"],
            NO_ENV,
            EXIT_FAILURE,
            "--election-timeout[100ms] should be at least as 5 times as --heartbeat-interval[100ms]",
        ),
        (
            &["--election-timeout=60000"],
            NO_ENV,
            EXIT_FAILURE,
            "is too long, and should be set less than 50000ms",
        ),
        (
            &[&listen_flag],
            NO_ENV,
            EXIT_FAILURE,
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            &["--listen-client-urls=ftp://127.0.0.1:1"],
            NO_ENV,
            EXIT_USAGE,
            "URL scheme must be http, https, unix, or unixs: ftp://127.0.0.1:1",
        ),
        (
            &["--listen-client-urls=http://127.0.0.1"],
            NO_ENV,
            EXIT_USAGE,
            "URL address does not have the form \"host:port\": http://127.0.0.1",
        ),
        (
            &["--listen-client-urls=127.0.0.1:2379"],
            NO_ENV,
            EXIT_USAGE,
            "invalid value \"127.0.0.1:2379\" for flag -listen-client-urls: parse",
        ),
        (
            &["--advertise-client-urls=http://a:1/x"],
            NO_ENV,
            EXIT_USAGE,
            "URL must not contain a path: http://a:1/x",
        ),
        (
            &["--listen-peer-urls=http://example.com:2380"],
            NO_ENV,
            EXIT_FAILURE,
            "expected IP in URL for binding (http://example.com:2380",
        ),
        (
            &["--initial-cluster=other=http://127.0.0.1:1"],
            NO_ENV,
            EXIT_FAILURE,
            "in the initial cluster configuration",
        ),
        (
            &["--initial-cluster=default=http://127.0.0.1:9"],
            NO_ENV,
            EXIT_FAILURE,
            "--initial-cluster has default=http://127.0.0.1:9 but missing from",
        ),
        (
            &["--initial-cluster-state=old"],
            NO_ENV,
            EXIT_USAGE,
            "initial-cluster-state",
        ),
        (
            &["--quota-backend-bytes=x"],
            NO_ENV,
            EXIT_USAGE,
            "parse error",
        ),
        (
            &["--quota-backend-bytes=1__0"],
            NO_ENV,
            EXIT_USAGE,
            "parse error",
        ),
        (
            &["--quota-backend-bytes=9223372036854775808"],
            NO_ENV,
            EXIT_USAGE,
            "value out of range",
        ),
        (
            &["--max-concurrent-streams=4294967296"],
            NO_ENV,
            EXIT_USAGE,
            "flag -max-concurrent-streams: strconv.ParseUint: parsing \"4294967296\": value out of range",
        ),
        (&["--max-txn-ops=-1"], NO_ENV, EXIT_USAGE, "parse error"),
        (&["--log-level=loud"], NO_ENV, EXIT_USAGE, "loud"),
        (
            &["--log-format=xml"],
            NO_ENV,
            EXIT_FAILURE,
            "unknown log format: xml, supported values json, console",
        ),
        (
            &["--logger=capnslog"],
            NO_ENV,
            EXIT_FAILURE,
            "--logger=capnslog is removed in v3.5",
        ),
        (
            &["--logger="],
            NO_ENV,
            EXIT_FAILURE,
            "unknown logger option \"\"",
        ),
        (
            &["--tls-min-version=TLS1.1"],
            NO_ENV,
            EXIT_FAILURE,
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            &["--auto-compaction-mode="],
            NO_ENV,
            EXIT_FAILURE,
            "undefined auto-compaction-mode",
        ),
        (
            &["--auto-compaction-mode=never"],
            NO_ENV,
            EXIT_FAILURE,
            "unknown auto-compaction-mode",
        ),
        (
            &["--auto-compaction-retention=day"],
            NO_ENV,
            EXIT_FAILURE,
            "error parsing CompactionRetention",
        ),
        (
            &["--feature-gates=Nothing=true"],
            NO_ENV,
            EXIT_USAGE,
            "unrecognized feature gate: Nothing",
        ),
        (
            &["--log-outputs=/nonexistent/x.log"],
            NO_ENV,
            EXIT_FAILURE,
            "/nonexistent/x.log",
        ),
        (
            &[TRACING_FLAG, "--distributed-tracing-sampling-rate=-1"],
            NO_ENV,
            EXIT_FAILURE,
            "is not valid: (tracing sampling rate must be positive)",
        ),
        (
            &[TRACING_FLAG, "--distributed-tracing-sampling-rate=1000001"],
            NO_ENV,
            EXIT_FAILURE,
            "is not valid: (tracing sampling rate must be less than 1000000)",
        ),
        (
            &["--distributed-tracing-sampling-rate=x"],
            NO_ENV,
            EXIT_USAGE,
            "parse error",
        ),
        (
            &["--discovery-fallback=proxy"],
            NO_ENV,
            EXIT_FAILURE,
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
        ),
        (
            &["--discovery-fallback=no"],
            NO_ENV,
            EXIT_USAGE,
            "discovery-fallback",
        ),
        (
            &["--config-file=/nonexistent"],
            NO_ENV,
            EXIT_FAILURE,
            "/nonexistent",
        ),
        (&[&bad_config_file_flag], NO_ENV, EXIT_FAILURE, "error"),
        (
            &["--name=b"],
            &[("ETCD_NAME", "a")],
            EXIT_FAILURE,
            "ETCD_NAME",
        ),
        (
            &[],
            &[("ETCD_HEARTBEAT_INTERVAL", "abc")],
            EXIT_FAILURE,
            "for ETCD_HEARTBEAT_INTERVAL: parse error",
        ),
        (
            &[&data_dir_below_file_flag],
            NO_ENV,
            EXIT_FAILURE,
            "file/data",
        ),
        (
            &[&listen_on_busy_port, &advertise_flag],
            NO_ENV,
            EXIT_FAILURE,
            // Go writes "address", and Rust writes "Address".
            "ddress already in use",
        ),
    ];

    let peer_url = format!("http://127.0.0.1:{}", free_port());
    let mut mismatches = Vec::new();
    // Each case runs with etcd first, and then with Cairn.
    for (arguments, env, code, expected_text) in cases {
        let mut etcd_failed_to_verify = false;
        for is_etcd in [true, false] {
            let data = path("data");
            let mut flags = vec![];
            let has_flag = |name| arguments.iter().any(|argument| argument.starts_with(name));
            // A config file replaces all flags. Otherwise the case's own flags come last, because the last value wins.
            if !has_flag("--config-file") {
                flags.push(format!("--data-dir={}", data.display()));
                flags.push(format!("--listen-peer-urls={peer_url}"));
                if !has_flag("--listen-client-urls") {
                    flags.push(listen_flag.clone());
                    flags.push(advertise_flag.clone());
                }
            }
            flags.extend(arguments.iter().map(|&argument| argument.to_owned()));

            let log = path("log");
            let mut process = if is_etcd {
                Process::spawn(Command::new(&etcd), &log, &flags, env)
            } else {
                Process::cairn(&log, &flags, env)
            };
            let status = process.wait_for_exit();
            // The log is JSON, in which quotes are escaped.
            let log = process.log().replace("\\\"", "\"");

            let program = if is_etcd { "etcd" } else { "cairn" };
            let is_refused_as_expected =
                status.code() == Some(*code) && log.contains(expected_text);
            // etcd runs first. If it rejects a case in its flag validation, Cairn must reject it at that stage too.
            let failed_to_verify = log.contains(VERIFY_FAILED);
            let fails_later_than_etcd = etcd_failed_to_verify && !failed_to_verify;
            etcd_failed_to_verify = failed_to_verify;
            let is_unclean_exit = !is_etcd && (data.exists() || log.contains("panicked"));
            if !is_refused_as_expected || fails_later_than_etcd || is_unclean_exit {
                mismatches.push(format!("{program} {arguments:?} {env:?}: {status}: {log}"));
            }
            // etcd creates its data directory before it finds the error.
            let _ = fs::remove_dir_all(&data);
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Scripts look for the error in the configured log output. The log settings of a config file apply only if the whole
/// file is valid.
#[test]
fn flag_errors_go_to_the_configured_log() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let path = |name: &str| folder.path().join(format!("{kind:?}.{name}"));
        let log = path("log");
        let file = path("yaml");
        let settings = json!({"heartbeat-interval": 0, "log-outputs": [&log]});
        fs::write(&file, settings.to_string()).unwrap();
        let settings_as_flags = [
            "--heartbeat-interval=0".to_owned(),
            format!("--log-outputs={}", log.display()),
        ];
        let config_file_flag = [format!("--config-file={}", file.display())];

        for (flags, goes_to_log_file) in
            [(&settings_as_flags[..], true), (&config_file_flag, false)]
        {
            let command = Command::new(program(kind));
            let mut process = Process::spawn(command, &path("output"), flags, &[]);
            assert_eq!(process.wait_for_exit().code(), Some(1), "{}", process.log());
            let output = if goes_to_log_file {
                fs::read_to_string(&log).unwrap()
            } else {
                process.log()
            };
            assert_eq!(
                process.log().is_empty(),
                goes_to_log_file,
                "{}",
                process.log()
            );
            let line: Value = serde_json::from_str(output.lines().last().unwrap()).unwrap();
            let fields = ["level", "msg", "error"].map(|field| line[field].as_str().unwrap());
            let expected = "--heartbeat-interval must be >0 (set to 0ms)";
            assert_eq!(fields, ["warn", VERIFY_FAILED, expected], "{kind:?}");
        }
    }

    // At the log level "error", etcd exits without a message. Cairn still reports the invalid flag.
    let quiet = ["--heartbeat-interval=0", "--log-level=error"];
    let mut process = Process::cairn(&folder.path().join("quiet"), &quiet, &[]);
    assert_eq!(process.wait_for_exit().code(), Some(1));
    assert!(process.log().contains(VERIFY_FAILED), "{}", process.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_directory_without_log_is_refused_unchanged() {
    let member_setup = MemberSetup::new();
    let log = member_setup.folder.path().join("etcd.log");
    let mut etcd = Process::spawn(
        Command::new(tool("etcd")),
        &log,
        &member_setup.arguments(&[]),
        &[],
    );
    etcd.wait_for(READY);
    put(&member_setup.url(), "k", "v").await;

    // While etcd runs, Cairn refuses its data directory. The last value of a flag wins.
    let second_setup = MemberSetup::new();
    let mut arguments = second_setup.arguments(&[]);
    arguments.push(format!("--data-dir={}", member_setup.data_dir().display()));
    let mut cairn = Process::cairn(&second_setup.folder.path().join("log"), &arguments, &[]);
    assert_eq!(cairn.wait_for_exit().code(), Some(1), "{}", cairn.log());
    let message = "another process has it open; end that etcd first";
    assert!(cairn.log().contains(message), "{}", cairn.log());

    // etcd is unaffected. Once etcd's WAL is deleted, Cairn refuses to take the database over.
    put(&member_setup.url(), "k", "still there").await;
    etcd.kill();
    fs::remove_dir_all(member_setup.data_dir().join("member/wal")).unwrap();
    member_setup.assert_refuses(&[
        "is a database of etcd",
        "give --wal-dir as that etcd had it",
    ]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_process_on_data_directory_is_refused() {
    let member_setup = MemberSetup::new();
    let mut first_process = member_setup.start_until_ready();
    put(&member_setup.url(), "k", "v").await;

    // A second server with other ports, but the same data directory.
    let second_setup = MemberSetup::new();
    let mut arguments = second_setup.arguments(&[]);
    arguments[1] = format!("--data-dir={}", member_setup.data_dir().display());
    let mut process = Process::cairn(&second_setup.folder.path().join("log"), &arguments, &[]);
    assert_eq!(process.wait_for_exit().code(), Some(1), "{}", process.log());
    assert!(
        process
            .log()
            .contains("another process uses this data directory"),
        "{}",
        process.log()
    );

    // With identical flags, the port conflict is detected first.
    let mut process = Process::cairn(
        &second_setup.folder.path().join("log"),
        &member_setup.arguments(&[]),
        &[],
    );
    assert_eq!(process.wait_for_exit().code(), Some(1), "{}", process.log());
    assert!(process.log().contains("is another server running"));

    // The first server is not affected.
    put(&member_setup.url(), "k", "w").await;
    first_process.kill();
    let _process = member_setup.start_until_ready();
    assert_eq!(
        get(&member_setup.url(), "k", false).await.as_deref(),
        Some("w")
    );
}

/// The offset at which the records of a segment end. The rest is zeros.
fn end_of_records(segment: &Path) -> u64 {
    let bytes = fs::read(segment).unwrap();
    let last = bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64;
    // Records are padded to 8 bytes.
    (last / 8 + 1) * 8
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn torn_tail_is_cut_and_damage_is_refused() {
    let member_setup = MemberSetup::new();
    let mut process = member_setup.start_until_ready();
    for n in 0..20 {
        put(&member_setup.url(), &format!("k{n}"), &"v".repeat(300)).await;
    }
    process.kill();

    // Append a torn write: a length field that announces 4000 bytes, followed by only four bytes of the record.
    let segment = member_setup.newest_segment();
    let end = end_of_records(&segment);
    let file = OpenOptions::new().write(true).open(&segment).unwrap();
    file.write_all_at(&4000_u64.to_le_bytes(), end).unwrap();
    file.write_all_at(&[8, 2, 16, 77], end + 8).unwrap();

    // The member cuts the torn record off, and keeps all keys.
    let mut process = member_setup.start_until_ready();
    assert!(
        process.log().contains("cut a torn tail off the log"),
        "{}",
        process.log()
    );
    for n in 0..20 {
        let found = get(&member_setup.url(), &format!("k{n}"), false).await;
        assert_eq!(found.map(|value| value.len()), Some(300));
    }
    put(&member_setup.url(), "after", "w").await;
    process.kill();

    // A flipped bit in the middle of the log is no torn tail, so the member refuses to start.
    let mut byte = [0];
    let offset = end / 2;
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(&segment)
        .unwrap();
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], offset).unwrap();
    member_setup.assert_refuses(&[
        "is damaged at byte",
        "the member does not start",
        "remove the member from the cluster",
    ]);

    // With the byte restored, the member starts.
    file.write_all_at(&byte, offset).unwrap();
    let _process = member_setup.start_until_ready();
    assert_eq!(
        get(&member_setup.url(), "after", false).await.as_deref(),
        Some("w")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mismatched_log_and_engine_are_refused() {
    let member_setup = MemberSetup::new();
    let mut process = member_setup.start_until_ready();
    put(&member_setup.url(), "k", "v").await;
    process.kill();

    // Keep a copy of the log as it is now.
    let member_dir = member_setup.data_dir().join("member");
    let older_wal = member_setup.folder.path().join("kept");
    copy(&member_dir.join("wal"), &older_wal);

    // A membership change flushes the engine. With the older log put back, the engine is ahead of the log.
    let mut process = member_setup.start_until_ready();
    let mut client = ClusterClient::new(channel(&member_setup.url()));
    let learner = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: true,
    };
    client.member_add(learner).await.unwrap();
    process.kill();
    let newer_wal = member_setup.folder.path().join("newer");
    fs::rename(member_dir.join("wal"), &newer_wal).unwrap();
    copy(&older_wal, &member_dir.join("wal"));

    let mut process = member_setup.start();
    assert_eq!(process.wait_for_exit().code(), Some(1), "{}", process.log());
    assert!(
        process.log().contains("parts of the log are missing"),
        "{}",
        process.log()
    );

    // An engine without any log is refused.
    fs::remove_dir_all(member_dir.join("wal")).unwrap();
    member_setup.assert_refuses(&["holds an engine, but there is no log", "--wal-dir"]);

    // An engine in the format of a later version is refused.
    fs::rename(&newer_wal, member_dir.join("wal")).unwrap();
    let format_file = member_dir.join("engine/0000000000000000/CAIRN_FORMAT");
    fs::write(&format_file, "2\n").unwrap();
    member_setup.assert_refuses(&["has engine format 2", "start the newer cairn"]);
    fs::write(&format_file, "1\n").unwrap();

    // Another member's engine is refused.
    let other = MemberSetup::new();
    let mut process = other.start_until_ready();
    put(&other.url(), "foreign", "v").await;
    process.kill();
    let own_engine = member_setup.folder.path().join("own");
    fs::rename(member_dir.join("engine"), &own_engine).unwrap();
    fs::rename(
        other.data_dir().join("member/engine"),
        member_dir.join("engine"),
    )
    .unwrap();
    let mut process = member_setup.start();
    assert_eq!(process.wait_for_exit().code(), Some(1), "{}", process.log());
    assert!(
        process.log().contains("and the log beside it that of"),
        "{}",
        process.log()
    );

    // Follow the error's advice and delete the engine. The member then rebuilds its own state from the log.
    fs::remove_dir_all(member_dir.join("engine")).unwrap();
    let _process = member_setup.start_until_ready();
    assert_eq!(
        get(&member_setup.url(), "k", false).await.as_deref(),
        Some("v")
    );
    assert_eq!(get(&member_setup.url(), "foreign", false).await, None);
}

/// Whether this process ignores SIGINT, which its children inherit. A shell sets this for background jobs.
fn is_sigint_ignored() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    // `SigIgn` is a hexadecimal mask, in which signal N has bit N - 1.
    let mask_text = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored_mask = u64::from_str_radix(mask_text.unwrap().trim(), 16).unwrap();
    ignored_mask & (1 << (SIGINT - 1)) != 0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn termination_signal_is_handled_during_start() {
    let member_setup = MemberSetup::new();
    // A signal that the process inherits as ignored is lost until its handler is installed.
    let signals = if is_sigint_ignored() {
        ["TERM", "TERM"]
    } else {
        ["TERM", "INT"]
    };

    // Random delays, because the timing of a start differs from run to run.
    let mut random = StdRng::seed_from_u64(e2e::setting("CAIRN_SEED", 1));
    let mut clean_exits = 0;
    for round in 0..24 {
        let mut process = member_setup.start();
        std::thread::sleep(Duration::from_millis(random.random_range(0..150)));
        process.signal(signals[round % 2]);
        let status = process.wait_for_exit();
        use std::os::unix::process::ExitStatusExt;
        match (status.code(), status.signal()) {
            (Some(0), _) => clean_exits += 1,
            // The signal arrived before the process had installed its handlers.
            (None, Some(SIGTERM | SIGINT)) => {}
            _ => panic!("{status}: {}", process.log()),
        }
        assert!(
            !process.log().contains("\"level\":\"error\""),
            "{}",
            process.log()
        );
    }

    assert!(clean_exits > 0, "no start lived long enough to be asked");

    // After all interrupted starts, the member still starts and becomes the leader.
    let _process = member_setup.start_until_ready();
    put(&member_setup.url(), "k", "v").await;
    assert_eq!(
        status(&member_setup.url()).await.leader,
        status(&member_setup.url()).await.header.unwrap().member_id
    );
}
