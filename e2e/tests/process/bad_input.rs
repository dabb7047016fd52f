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
/// The same for SIGINT.
const SIGINT: i32 = 2;

/// A server in a folder of its own.
struct Setup {
    folder: tempfile::TempDir,
    client: u16,
    peer: u16,
}

impl Setup {
    fn new() -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            client: free_port(),
            peer: free_port(),
        }
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client)
    }

    fn arguments(&self, extra_flags: &[&str]) -> Vec<String> {
        let client = self.url();
        let peer = format!("http://127.0.0.1:{}", self.peer);
        let mut arguments = vec![
            "--name=m".to_owned(),
            format!("--data-dir={}", self.data().display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster=m={peer}"),
        ];
        arguments.extend(extra_flags.iter().map(|&argument| argument.to_owned()));
        arguments
    }

    fn start(&self) -> Process {
        Process::cairn(&self.folder.path().join("log"), &self.arguments(&[]), &[])
    }

    fn serve(&self) -> Process {
        let mut process = self.start();
        process.wait_for(READY);
        process
    }

    /// Asserts that the member exits, logs the reason, and changes nothing on its disk.
    fn assert_refuses(&self, expected_text: &[&str]) {
        let before = contents(&self.data());
        let mut process = self.start();
        let status = process.wait_end();
        let log = process.log();
        assert_eq!(status.code(), Some(1), "{log}");
        for expected_text in expected_text {
            assert!(
                log.contains(expected_text),
                "{expected_text:?} is missing: {log}"
            );
        }
        let after = contents(&self.data());
        for (path, found) in &before {
            assert_eq!(after.get(path), Some(found), "{} changed", path.display());
        }
        assert_eq!(before.len(), after.len(), "something was added");
    }

    fn segment(&self) -> PathBuf {
        let wal = self.data().join("member/wal");
        let names = fs::read_dir(wal)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let mut segments: Vec<PathBuf> = names
            .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
            .collect();
        segments.sort();
        segments.pop().unwrap()
    }
}

/// A case that both servers reject: flags, environment variables, the exit code, and a part of the message.
type Refusal<'a> = (&'a [&'a str], &'a [(&'a str, &'a str)], i32, &'a str);

/// etcd's log message for flags that parse but fail validation.
const VERIFY_FAILED: &str = "failed to verify flags";
/// Without this flag the other tracing flags are not validated.
const TRACING: &str = "--enable-distributed-tracing";

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn invalid_flags_are_refused_like_etcd() {
    let etcd = tool("etcd");
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    fs::write(path("bad.yml"), "name: [").unwrap();
    fs::write(path("file"), "").unwrap();
    let config_file = format!("--config-file={}", path("bad.yml").display());
    let data_in_file = format!("--data-dir={}", path("file/data").display());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let busy_url = format!("http://{}", listener.local_addr().unwrap());
    let url = format!("http://127.0.0.1:{}", free_port());
    let listen_taken = format!("--listen-client-urls={busy_url}");
    let advertise = format!("--advertise-client-urls={url}");
    let listen = format!("--listen-client-urls={url}");

    let cases: &[Refusal<'_>] = &[
        // Flags, environment variables, exit code, part of the message.
        (
            &["--nonsense"],
            &[],
            2,
            "flag provided but not defined: -nonsense",
        ),
        (
            &["--discovery="],
            &[],
            2,
            "flag provided but not defined: -discovery",
        ),
        (&["start"], &[], 1, "is not a valid flag"),
        (&["--", "--name"], &[], 1, "\"--name\" is not a valid flag"),
        (&["---name=x"], &[], 2, "bad flag syntax: ---name=x"),
        (&["--name"], &[], 2, "flag needs an argument: -name"),
        (
            &["--heartbeat-interval=abc"],
            &[],
            2,
            "invalid value \"abc\" for flag -heartbeat-interval: parse error",
        ),
        (
            &["--heartbeat-interval=-5"],
            &[],
            2,
            "invalid value \"-5\" for flag -heartbeat-interval: parse error",
        ),
        (
            &["--pre-vote=maybe"],
            &[],
            2,
            "invalid boolean value \"maybe\" for -pre-vote: parse error",
        ),
        (
            &["--heartbeat-interval=0"],
            &[],
            1,
            "must be >0 (set to 0ms)",
        ),
        (
            &["--election-timeout=100"],
            &[],
            1,
            "--election-timeout[100ms] should be at least as 5 times as --heartbeat-interval[100ms]",
        ),
        (
            &["--election-timeout=60000"],
            &[],
            1,
            "is too long, and should be set less than 50000ms",
        ),
        (
            &[&listen],
            &[],
            1,
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            &["--listen-client-urls=ftp://127.0.0.1:1"],
            &[],
            2,
            "URL scheme must be http, https, unix, or unixs: ftp://127.0.0.1:1",
        ),
        (
            &["--listen-client-urls=http://127.0.0.1"],
            &[],
            2,
            "URL address does not have the form \"host:port\": http://127.0.0.1",
        ),
        (
            &["--listen-client-urls=127.0.0.1:2379"],
            &[],
            2,
            "invalid value \"127.0.0.1:2379\" for flag -listen-client-urls: parse",
        ),
        (
            &["--advertise-client-urls=http://a:1/x"],
            &[],
            2,
            "URL must not contain a path: http://a:1/x",
        ),
        (
            &["--listen-peer-urls=http://example.com:2380"],
            &[],
            1,
            "expected IP in URL for binding (http://example.com:2380",
        ),
        (
            &["--initial-cluster=other=http://127.0.0.1:1"],
            &[],
            1,
            "in the initial cluster configuration",
        ),
        (
            &["--initial-cluster=default=http://127.0.0.1:9"],
            &[],
            1,
            "--initial-cluster has default=http://127.0.0.1:9 but missing from",
        ),
        (
            &["--initial-cluster-state=old"],
            &[],
            2,
            "initial-cluster-state",
        ),
        (&["--quota-backend-bytes=x"], &[], 2, "parse error"),
        (&["--quota-backend-bytes=1__0"], &[], 2, "parse error"),
        (
            &["--quota-backend-bytes=9223372036854775808"],
            &[],
            2,
            "value out of range",
        ),
        (
            &["--max-concurrent-streams=4294967296"],
            &[],
            2,
            "flag -max-concurrent-streams: strconv.ParseUint: parsing \"4294967296\": value out of range",
        ),
        (&["--max-txn-ops=-1"], &[], 2, "parse error"),
        (&["--log-level=loud"], &[], 2, "loud"),
        (
            &["--log-format=xml"],
            &[],
            1,
            "unknown log format: xml, supported values json, console",
        ),
        (
            &["--logger=capnslog"],
            &[],
            1,
            "--logger=capnslog is removed in v3.5",
        ),
        (&["--logger="], &[], 1, "unknown logger option \"\""),
        (
            &["--tls-min-version=TLS1.1"],
            &[],
            1,
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            &["--auto-compaction-mode="],
            &[],
            1,
            "undefined auto-compaction-mode",
        ),
        (
            &["--auto-compaction-mode=never"],
            &[],
            1,
            "unknown auto-compaction-mode",
        ),
        (
            &["--auto-compaction-retention=day"],
            &[],
            1,
            "error parsing CompactionRetention",
        ),
        (
            &["--feature-gates=Nothing=true"],
            &[],
            2,
            "unrecognized feature gate: Nothing",
        ),
        (
            &["--log-outputs=/nonexistent/x.log"],
            &[],
            1,
            "/nonexistent/x.log",
        ),
        (
            &[TRACING, "--distributed-tracing-sampling-rate=-1"],
            &[],
            1,
            "is not valid: (tracing sampling rate must be positive)",
        ),
        (
            &[TRACING, "--distributed-tracing-sampling-rate=1000001"],
            &[],
            1,
            "is not valid: (tracing sampling rate must be less than 1000000)",
        ),
        (
            &["--distributed-tracing-sampling-rate=x"],
            &[],
            2,
            "parse error",
        ),
        (
            &["--discovery-fallback=proxy"],
            &[],
            1,
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
        ),
        (&["--discovery-fallback=no"], &[], 2, "discovery-fallback"),
        (&["--config-file=/nonexistent"], &[], 1, "/nonexistent"),
        (&[&config_file], &[], 1, "error"),
        (&["--name=b"], &[("ETCD_NAME", "a")], 1, "ETCD_NAME"),
        (
            &[],
            &[("ETCD_HEARTBEAT_INTERVAL", "abc")],
            1,
            "for ETCD_HEARTBEAT_INTERVAL: parse error",
        ),
        (&[&data_in_file], &[], 1, "file/data"),
        (
            &[&listen_taken, &advertise],
            &[],
            1,
            "ddress already in use",
        ),
    ];

    let peer = format!("http://127.0.0.1:{}", free_port());
    let mut mismatches = Vec::new();
    for (arguments, env, code, expected_text) in cases {
        let mut etcd_failed_to_verify = false;
        for is_etcd in [true, false] {
            let data = path("data");
            let mut flags = vec![];
            let has_flag = |name| arguments.iter().any(|argument| argument.starts_with(name));
            // A config file replaces all flags. Otherwise the case's own flags come last, because the last value wins.
            if !has_flag("--config-file") {
                flags.push(format!("--data-dir={}", data.display()));
                flags.push(format!("--listen-peer-urls={peer}"));
                if !has_flag("--listen-client-urls") {
                    flags.push(listen.clone());
                    flags.push(advertise.clone());
                }
            }
            flags.extend(arguments.iter().map(|&argument| argument.to_owned()));

            let log = path("log");
            let mut process = if is_etcd {
                Process::spawn(Command::new(&etcd), &log, &flags, env)
            } else {
                Process::cairn(&log, &flags, env)
            };
            let status = process.wait_end();
            let log = process.log().replace("\\\"", "\"");

            let program = if is_etcd { "etcd" } else { "cairn" };
            let found = format!("{program} {arguments:?} {env:?}: {status}: {log}");
            let mut is_expected = status.code() == Some(*code) && log.contains(expected_text);
            // etcd validates some flags only when the server starts.
            is_expected &= log.contains(VERIFY_FAILED) || !etcd_failed_to_verify;
            etcd_failed_to_verify = log.contains(VERIFY_FAILED);
            if !is_expected || (!is_etcd && (data.exists() || log.contains("panicked"))) {
                mismatches.push(found);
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
        let in_flags = [
            "--heartbeat-interval=0".to_owned(),
            format!("--log-outputs={}", log.display()),
        ];
        let in_file = [format!("--config-file={}", file.display())];

        for (flags, logged) in [(&in_flags[..], true), (&in_file, false)] {
            let command = Command::new(program(kind));
            let mut process = Process::spawn(command, &path("output"), flags, &[]);
            assert_eq!(process.wait_end().code(), Some(1), "{}", process.log());
            let output = if logged {
                fs::read_to_string(&log).unwrap()
            } else {
                process.log()
            };
            assert_eq!(process.log().is_empty(), logged, "{}", process.log());
            let line: Value = serde_json::from_str(output.lines().last().unwrap()).unwrap();
            let line = ["level", "msg", "error"].map(|field| line[field].as_str().unwrap());
            let expected = "--heartbeat-interval must be >0 (set to 0ms)";
            assert_eq!(line, ["warn", VERIFY_FAILED, expected], "{kind:?}");
        }
    }

    // In this case etcd exits silently.
    let quiet = ["--heartbeat-interval=0", "--log-level=error"];
    let mut process = Process::cairn(&folder.path().join("quiet"), &quiet, &[]);
    assert_eq!(process.wait_end().code(), Some(1));
    assert!(process.log().contains(VERIFY_FAILED), "{}", process.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_directory_without_log_is_refused_unchanged() {
    let setup = Setup::new();
    let log = setup.folder.path().join("etcd.log");
    let mut etcd = Process::spawn(Command::new(tool("etcd")), &log, &setup.arguments(&[]), &[]);
    etcd.wait_for(READY);
    put(&setup.url(), "k", "v").await;

    let second = Setup {
        folder: tempfile::tempdir().unwrap(),
        client: free_port(),
        peer: free_port(),
    };
    let mut arguments = second.arguments(&[]);
    arguments.push(format!("--data-dir={}", setup.data().display()));
    let mut cairn = Process::cairn(&second.folder.path().join("log"), &arguments, &[]);
    assert_eq!(cairn.wait_end().code(), Some(1), "{}", cairn.log());
    let message = "another process has it open; end that etcd first";
    assert!(cairn.log().contains(message), "{}", cairn.log());

    put(&setup.url(), "k", "still there").await;
    etcd.kill();
    fs::remove_dir_all(setup.data().join("member/wal")).unwrap();
    setup.assert_refuses(&[
        "is a database of etcd",
        "give --wal-dir as that etcd had it",
    ]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_process_on_data_directory_is_refused() {
    let setup = Setup::new();
    let mut first = setup.serve();
    put(&setup.url(), "k", "v").await;

    let second = Setup {
        folder: tempfile::tempdir().unwrap(),
        client: free_port(),
        peer: free_port(),
    };
    let mut arguments = second.arguments(&[]);
    arguments[1] = format!("--data-dir={}", setup.data().display());
    let mut process = Process::cairn(&second.folder.path().join("log"), &arguments, &[]);
    assert_eq!(process.wait_end().code(), Some(1), "{}", process.log());
    assert!(
        process
            .log()
            .contains("another process uses this data directory"),
        "{}",
        process.log()
    );

    // With identical flags, the port conflict is detected first.
    let mut process = Process::cairn(
        &second.folder.path().join("log"),
        &setup.arguments(&[]),
        &[],
    );
    assert_eq!(process.wait_end().code(), Some(1), "{}", process.log());
    assert!(process.log().contains("is another server running"));

    // The first server is not affected.
    put(&setup.url(), "k", "w").await;
    first.kill();
    let _process = setup.serve();
    assert_eq!(get(&setup.url(), "k", false).await.as_deref(), Some("w"));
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
    let setup = Setup::new();
    let mut process = setup.serve();
    for n in 0..20 {
        put(&setup.url(), &format!("k{n}"), &"v".repeat(300)).await;
    }
    process.kill();

    // A torn write: its length and its first bytes reached the disk before the power cut.
    let segment = setup.segment();
    let end = end_of_records(&segment);
    let file = OpenOptions::new().write(true).open(&segment).unwrap();
    file.write_all_at(&4000_u64.to_le_bytes(), end).unwrap();
    file.write_all_at(&[8, 2, 16, 77], end + 8).unwrap();

    let mut process = setup.serve();
    assert!(
        process.log().contains("cut a torn tail off the log"),
        "{}",
        process.log()
    );
    for n in 0..20 {
        let found = get(&setup.url(), &format!("k{n}"), false).await;
        assert_eq!(found.map(|value| value.len()), Some(300));
    }
    put(&setup.url(), "after", "w").await;
    process.kill();

    // Corrupt a byte in the middle.
    let mut byte = [0];
    let offset = end / 2;
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(&segment)
        .unwrap();
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], offset).unwrap();
    setup.assert_refuses(&[
        "is damaged at byte",
        "the member does not start",
        "remove the member from the cluster",
    ]);

    // With the byte restored, the member starts.
    file.write_all_at(&byte, offset).unwrap();
    let _process = setup.serve();
    assert_eq!(
        get(&setup.url(), "after", false).await.as_deref(),
        Some("w")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mismatched_log_and_engine_are_refused() {
    let setup = Setup::new();
    let mut process = setup.serve();
    put(&setup.url(), "k", "v").await;
    process.kill();
    let member = setup.data().join("member");
    let older_log = setup.folder.path().join("kept");
    copy(&member.join("wal"), &older_log);

    // A membership change flushes the engine. Then the older log is restored.
    let mut process = setup.serve();
    let mut client = ClusterClient::new(channel(&setup.url()));
    let learner = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: true,
    };
    client.member_add(learner).await.unwrap();
    process.kill();
    let newer_log = setup.folder.path().join("newer");
    fs::rename(member.join("wal"), &newer_log).unwrap();
    copy(&older_log, &member.join("wal"));

    let mut process = setup.start();
    assert_eq!(process.wait_end().code(), Some(1), "{}", process.log());
    assert!(
        process.log().contains("parts of the log are missing"),
        "{}",
        process.log()
    );

    // No log at all.
    fs::remove_dir_all(member.join("wal")).unwrap();
    setup.assert_refuses(&["holds an engine, but there is no log", "--wal-dir"]);

    // An engine in a format that a later version writes.
    fs::rename(&newer_log, member.join("wal")).unwrap();
    let format = member.join("engine/0000000000000000/CAIRN_FORMAT");
    fs::write(&format, "2\n").unwrap();
    setup.assert_refuses(&["has engine format 2", "start the newer cairn"]);
    fs::write(&format, "1\n").unwrap();

    // Another member's engine.
    let other = Setup::new();
    let mut process = other.serve();
    put(&other.url(), "foreign", "v").await;
    process.kill();
    let own_engine = setup.folder.path().join("own");
    fs::rename(member.join("engine"), &own_engine).unwrap();
    fs::rename(other.data().join("member/engine"), member.join("engine")).unwrap();
    let mut process = setup.start();
    assert_eq!(process.wait_end().code(), Some(1), "{}", process.log());
    assert!(
        process.log().contains("and the log beside it that of"),
        "{}",
        process.log()
    );

    // As the message says: without an engine, the state is rebuilt from the log.
    fs::remove_dir_all(member.join("engine")).unwrap();
    let _process = setup.serve();
    assert_eq!(get(&setup.url(), "k", false).await.as_deref(), Some("v"));
    assert_eq!(get(&setup.url(), "foreign", false).await, None);
}

/// Whether this process ignores SIGINT, which its children inherit. A shell sets this for background jobs.
fn is_sigint_ignored() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = u64::from_str_radix(ignored.unwrap().trim(), 16).unwrap();
    ignored & 1 << (SIGINT - 1) != 0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn termination_signal_is_handled_during_start() {
    let setup = Setup::new();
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
        let mut process = setup.start();
        std::thread::sleep(Duration::from_millis(random.random_range(0..150)));
        process.signal(signals[round % 2]);
        let status = process.wait_end();
        use std::os::unix::process::ExitStatusExt;
        match (status.code(), status.signal()) {
            (Some(0), _) => clean_exits += 1,
            // Killed before it installed its signal handlers.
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
    let _process = setup.serve();
    put(&setup.url(), "k", "v").await;
    assert_eq!(
        status(&setup.url()).await.leader,
        status(&setup.url()).await.header.unwrap().member_id
    );
}
