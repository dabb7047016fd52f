//! Log messages, compared with etcd: those of a start, and those of slow requests. Here every request counts as slow.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Process, Server,
    client::{LIMIT, channel, eventually, put},
    free_port, program,
};
use proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
    compare::{CompareTarget, TargetUnion},
    kv_client::KvClient,
    lease_client::LeaseClient,
    request_op::Request,
};
use serde_json::{Map, Value};

/// With these flags every request is logged as slow.
const FLAGS: [&str; 2] = [
    "--warning-apply-duration=1ns",
    "--warning-unary-request-duration=1ns",
];
/// The fields of a slow request's log line whose values must be equal for Cairn and etcd.
const FIELDS: [&str; 5] = [
    "prefix",
    "response type",
    "request count",
    "request size",
    "response count",
];

/// Sends one request of each kind that is logged. Some keys need escaping, and no value may appear in the log.
async fn send_requests(url: &str) {
    let mut kv = KvClient::new(channel(url));
    let put = |key: &str, lease| PutRequest {
        key: key.to_owned().into(),
        value: "a secret".into(),
        lease,
        ..PutRequest::default()
    };
    let range = RangeRequest {
        key: "k\n\u{1}\"\u{e9}".into(),
        range_end: vec![0xff].into(),
        limit: 3,
        ..RangeRequest::default()
    };
    let op = |request| RequestOp {
        request: Some(request),
    };

    kv.put(put("k\n\u{1}\"\u{e9}", 0)).await.unwrap();
    // Lease 77 does not exist, so this put fails.
    kv.put(put("no lease", 77)).await.unwrap_err();
    kv.range(range.clone()).await.unwrap();

    let read_txn = TxnRequest {
        success: vec![op(Request::RequestRange(range.clone()))],
        ..TxnRequest::default()
    };
    kv.txn(read_txn.clone()).await.unwrap();
    let write_txn = TxnRequest {
        compare: vec![Compare {
            target: CompareTarget::Value.into(),
            key: "none".into(),
            target_union: Some(TargetUnion::Value("a secret".into())),
            ..Compare::default()
        }],
        success: Vec::new(),
        failure: vec![
            op(Request::RequestPut(put("t", 0))),
            op(Request::RequestTxn(read_txn)),
        ],
    };
    kv.txn(write_txn).await.unwrap();

    let delete = DeleteRangeRequest {
        key: "t".into(),
        prev_kv: true,
        ..DeleteRangeRequest::default()
    };
    kv.delete_range(delete).await.unwrap();
    let compact = CompactionRequest {
        revision: 2,
        physical: true,
    };
    kv.compact(compact).await.unwrap();
    let grant = LeaseGrantRequest { ttl: 60, id: 0x77 };
    LeaseClient::new(channel(url))
        .lease_grant(grant)
        .await
        .unwrap();
}

/// The log's lines about slow requests, without the parts that differ from run to run.
fn slow_request_lines(log: &str) -> BTreeSet<String> {
    let lines = log.lines().filter_map(|line| {
        let line: Value = serde_json::from_str(line).ok()?;
        let msg = line["msg"].as_str()?;
        let content = match msg {
            "request stats" => line["request content"].as_str()?,
            "apply request took too long" => {
                let request = line["request"].as_str()?;
                assert!(
                    line["took"].is_string() && line["expected-duration"] == "1ns",
                    "{line}"
                );
                // Drop the request's header, whose ID differs from run to run.
                if request.starts_with("header:") {
                    request.split_once(' ').unwrap().1
                } else {
                    request
                }
            }
            _ => return None,
        };

        let fields = FIELDS.map(|field| format!("{field}={}", line[field]));
        // The spacing of Go's protobuf text varies, between fields and before ">", so normalize it.
        let words: Vec<&str> = content.split_whitespace().collect();
        let content = words.join(" ").replace(" >", ">");
        Some(format!("{msg}: {content} {}", fields.join(" ")))
    });
    // Ignore the members' internal requests, whose names start with "cluster_".
    lines.filter(|line| !line.contains("cluster_")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_request_logs_match_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let [cairn, etcd] = [(Kind::Cairn, "cairn"), (Kind::Etcd, "etcd")].map(|(kind, name)| {
        let folder = folder.path().join(name);
        std::fs::create_dir(&folder).unwrap();
        Server::start(kind, &folder, &FLAGS)
    });
    for server in [&cairn, &etcd] {
        send_requests(server.url()).await;
    }

    // A request may be logged after its response is sent, so wait for the last one, the lease grant.
    let etcd_lines = eventually("lines", async || {
        let lines = slow_request_lines(&etcd.log());
        if lines.iter().any(|line| line.contains("LeaseGrant")) {
            Ok(lines)
        } else {
            Err("not yet")
        }
    })
    .await;
    assert!(etcd_lines.len() > 14, "{etcd_lines:#?}");

    eventually("the same", async || {
        let cairn_lines = slow_request_lines(&cairn.log());
        let only_cairn: Vec<_> = cairn_lines.difference(&etcd_lines).collect();
        let only_etcd: Vec<_> = etcd_lines.difference(&cairn_lines).collect();
        if only_cairn.is_empty() && only_etcd.is_empty() {
            Ok(())
        } else {
            Err(format!(
                "only Cairn: {only_cairn:#?}, only etcd: {only_etcd:#?}"
            ))
        }
    })
    .await;

    // Neither server logs values.
    for server in [&cairn, &etcd] {
        assert!(!server.log().contains("a secret"));
    }
}

/// Users search for this message first when a cluster is slow.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_sync_is_logged_like_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::new(Kind::Cairn, "m").with_failpoints("");
    let mut server = member.launch(folder.path(), &[&member], "new");
    server.wait_ready();
    // One sync takes 1.1 seconds, just above the threshold for the warning.
    server.failpoints().enable("walBeforeSync", "1*sleep(1100)");
    put(server.url(), "k", "v").await;
    let log = server.log();
    let line = log.lines().find(|line| line.contains("slow fdatasync"));
    let line: Value = serde_json::from_str(line.unwrap()).unwrap();
    assert_eq!(line["level"], "warn");
    assert_eq!(line["expected-duration"], "1s");
    assert!(line["took"].as_str().unwrap().ends_with('s'), "{line}");
}

/// The arguments that a server logs at its start, without the program name.
fn logged_arguments(server: &Server) -> Vec<Value> {
    let log = server.log();
    let logged = log.lines().find(|line| line.contains("\"Running: \""));
    let logged: Value = serde_json::from_str(logged.unwrap()).unwrap();
    logged["args"].as_array().unwrap()[1..].to_vec()
}

/// Fields of etcd's log line that are not compared: they vary, are specific to Go, or are settings that Cairn lacks.
const IGNORED_FIELDS: [&str; 10] = [
    "caller",
    "compact-check-time-interval",
    "git-sha",
    "initial-corrupt-check",
    "max-cpu-available",
    "max-snapshots",
    "max-wals",
    "snapshot-count",
    "ts",
    "v2-deprecation",
];

/// The settings that a server logs at its start, with placeholders for its folder and URLs.
fn logged_settings(server: &Server, folder: &str) -> Map<String, Value> {
    let log = server.log();
    let mut lines = log
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let line = lines
        .find(|line| line["msg"] == "starting an etcd server")
        .unwrap_or_else(|| panic!("no settings are logged: {log}"));
    let peer = line["listen-peer-urls"][0].as_str().unwrap().to_owned();
    let text = line
        .to_string()
        .replace(folder, "FOLDER")
        .replace(server.url(), "CLIENT")
        .replace(&peer, "PEER");
    let mut settings: Map<String, Value> = serde_json::from_str(&text).unwrap();
    remove_ignored_settings(&mut settings);
    settings
}

/// Removes the settings that Cairn need not log like etcd, including those of the Go runtime and of discovery.
fn remove_ignored_settings(settings: &mut Map<String, Value>) {
    settings.retain(|name, _| {
        let has_ignored_prefix = name.starts_with("go-") || name.starts_with("discovery-");
        !has_ignored_prefix && !IGNORED_FIELDS.contains(&name.as_str())
    });
}

#[test]
fn logged_settings_match_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let non_default_flags = [
        "--logger=zap",
        "--log-level=INFO",
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=1000",
        "--corrupt-check-time=90s",
        "--feature-gates=InitialCorruptCheck=true",
        "--feature-gates=CompactHashCheck=true",
        "--host-whitelist=b,a",
        "--initial-election-tick-advance=false",
        "--max-learners=2",
    ];
    // Go's flags accept hexadecimal, octal and binary numbers, signs and underscores.
    let number_flags = [
        "--heartbeat-interval=0x10",
        "--election-timeout=0_400",
        "--max-concurrent-streams=0b1_00",
        "--max-learners=+2",
        "--quota-backend-bytes=8_589_934_592",
    ];
    // A launch script passes such flags when its variables are not set.
    let empty_flags = [
        "--advertise-client-urls=",
        "--auto-compaction-retention=",
        "--config-file=",
        "--initial-advertise-peer-urls=",
        "--initial-cluster-token=",
        "--listen-client-http-urls=",
        "--listen-client-urls=",
        "--listen-metrics-urls=",
        "--listen-peer-urls=",
        "--log-format=",
        "--log-level=",
        "--wal-dir=",
        "--",
    ];

    let cases = [
        ("default", &[][..]),
        ("other", &non_default_flags[..]),
        ("numbers", &number_flags[..]),
        ("empty", &empty_flags[..]),
    ];
    for (name, flags) in cases {
        let mut servers = [Kind::Cairn, Kind::Etcd].map(|kind| {
            let kind_folder = folder.path().join(format!("{kind:?}-{name}"));
            fs::create_dir(&kind_folder).unwrap();
            let folder = kind_folder.display().to_string();
            (Server::start(kind, &kind_folder, flags), folder)
        });

        // Compare the first start, and a restart with existing data.
        for is_restart in [false, true] {
            if is_restart {
                for (server, _) in &mut servers {
                    server.stop();
                    server.restart();
                }
            }
            // The arguments contain different ports and folders, so only their number is compared.
            let [cairn_count, etcd_count] = servers
                .each_ref()
                .map(|(server, _)| logged_arguments(server).len());
            assert_eq!(cairn_count, etcd_count, "{name}");
            let [cairn, etcd] =
                [&servers[0], &servers[1]].map(|(server, folder)| logged_settings(server, folder));
            assert_eq!(etcd["member-initialized"], is_restart);
            for (setting, value) in &etcd {
                assert_eq!(cairn.get(setting), Some(value), "{name}: {setting}");
            }
        }
    }
}

/// Config files with the YAML features that programs and users write, as (name of the case, text). The test appends the
/// settings that a member needs.
const CONFIG_FILES: [(&str, &str); 10] = [
    (
        "helm",
        "quota-backend-bytes: 8.589934592e+09\nmax-request-bytes: 3.145728e+06\n",
    ),
    (
        "windows",
        "pre-vote: false\r\n# \u{e4}\r\n\r\nmax-learners: 2\r\n",
    ),
    (
        "words",
        "pre-vote: no\nstrict-reconfig-check: Off\ninitial-election-tick-advance: n\n",
    ),
    ("documents", "# first\n---\npre-vote: false # no\n"),
    ("twice", "max-learners: 2\nmax-learners: 3\n"),
    (
        "numbers",
        "heartbeat-interval: 0x10\nelection-timeout: 4_00\nmax-learners: +2\nauth-token-ttl: 010\n",
    ),
    (
        "nothing",
        "max-learners:\npre-vote: ~\ncors: null\nwal-dir: ''\n",
    ),
    ("case", "Max-Learners: 2\nPRE-VOTE: false\n"),
    (
        "aliases",
        "heartbeat-interval: &n 50\nmax-learners: *n\nx: &x {pre-vote: false}\n<<: *x\n",
    ),
    (
        "times",
        "corrupt-check-time: 9e+10\ndowngrade-check-time: 7000000000\n",
    ),
];

/// The settings that a server logs when it starts with a config file.
fn settings_of_file(
    kind: Kind,
    folder: &Path,
    text: &str,
    encode: fn(&str) -> Vec<u8>,
) -> Map<String, Value> {
    let [client, peer] = [free_port(), free_port()].map(|port| format!("http://127.0.0.1:{port}"));
    let (data, file, log) = ["data", "file", "log"].map(|name| folder.join(name)).into();
    let _ = fs::remove_dir_all(&data);
    let text = format!(
        "{text}name: m\ndata-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\n\
         listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\ninitial-cluster: m={peer}\n",
        data.display()
    );
    fs::write(&file, encode(&text)).unwrap();

    let flag = format!("--config-file={}", file.display());
    let mut process = Process::spawn(Command::new(program(kind)), &log, &[flag], &[]);
    process.wait_for("ready to serve client requests");
    let log = process.log();
    let loaded_message = "loaded server configuration, other configuration command line flags and environment \
                  variables will be ignored if provided";
    assert!(log.contains(loaded_message), "{log}");

    let line = log
        .lines()
        .find(|line| line.contains("\"starting an etcd server\""))
        .unwrap()
        .replace(&client, "CLIENT")
        .replace(&peer, "PEER");
    let mut settings: Map<String, Value> = serde_json::from_str(&line).unwrap();
    remove_ignored_settings(&mut settings);
    settings
}

/// Files from Windows begin with a byte order mark, and may be in UTF-16.
#[test]
fn config_file_parsing_matches_etcd() {
    let utf8: fn(&str) -> Vec<u8> = |text| text.as_bytes().to_vec();
    let utf8_with_bom: fn(&str) -> Vec<u8> = |text| format!("\u{feff}{text}").into_bytes();
    let utf16: fn(&str) -> Vec<u8> = |text| {
        let with_bom = format!("\u{feff}{text}");
        with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect()
    };
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in CONFIG_FILES {
        let encodings = match name {
            "windows" => &[utf8, utf8_with_bom, utf16][..],
            _ => &[utf8],
        };
        for encode in encodings {
            let [cairn, etcd] = [Kind::Cairn, Kind::Etcd]
                .map(|kind| settings_of_file(kind, folder.path(), text, *encode));
            for (setting, value) in &etcd {
                assert_eq!(cairn.get(setting), Some(value), "{name}: {setting}");
            }
        }
    }
}

/// Users search the log for the ID of a lost member.
#[test]
fn lost_peer_logs_match_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let members = [(Kind::Cairn, "a"), (Kind::Etcd, "b"), (Kind::Cairn, "c")]
        .map(|(kind, name)| Member::new(kind, name));
    let mut servers = Server::start_cluster(folder.path(), &members);

    // Kill the third member. The first (Cairn) and the second (etcd) must log its loss alike.
    let log = servers[2].log();
    let id_line = log
        .lines()
        .find(|line| line.contains("\"local-member-id\""));
    let id_line: Value = serde_json::from_str(id_line.unwrap()).unwrap();
    let lost_id = id_line["local-member-id"].clone();
    servers[2].kill();

    let inactive_message = "peer became inactive (message send to peer failed)";
    // Finds the line with this message and the lost member's ID. Returns its fields, without the values that vary.
    let find_fields = |server: &Server, msg: &str| -> Option<Vec<String>> {
        let log = server.log();
        let mut lines = log
            .lines()
            .filter_map(|line| serde_json::from_str::<Map<String, Value>>(line).ok())
            .filter(|line| line["msg"] == msg);
        let line = lines.find(|line| line.values().any(|value| *value == lost_id))?;
        let describe_field = |(name, value): (&String, &Value)| match name.as_str() {
            "error" | "ts" | "caller" | "local-member-id" => name.clone(),
            _ => format!("{name}={value}"),
        };
        Some(line.iter().map(describe_field).collect())
    };

    let began = Instant::now();
    while !servers[..2]
        .iter()
        .all(|server| find_fields(server, inactive_message).is_some())
    {
        assert!(began.elapsed() < LIMIT, "{}", servers[0].log());
        std::thread::sleep(Duration::from_millis(20));
    }

    for msg in [
        "added remote peer",
        "peer became active",
        "established TCP streaming connection with remote peer",
        "lost TCP streaming connection with remote peer",
        inactive_message,
    ] {
        let [cairn, etcd] = [0, 1].map(|index| find_fields(&servers[index], msg));
        let mut cairn = cairn.unwrap();
        let mut etcd = etcd.unwrap();
        // A peer has two streams, which are logged in any order, so ignore the fields that name the stream.
        let is_comparable = |field: &String| !field.starts_with("stream-");
        cairn.retain(is_comparable);
        etcd.retain(is_comparable);
        assert_eq!(cairn, etcd, "{msg}");
    }
}

/// Programs that run etcd pass these warnings on to their users.
#[test]
fn deprecated_flags_are_logged_like_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--max-snapshots=5", "--v2-deprecation=write-only"];
    let logged = [Kind::Cairn, Kind::Etcd].map(|kind| {
        let kind_folder = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&kind_folder).unwrap();
        let log = Server::start(kind, &kind_folder, &flags).log();
        let lines = log
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let deprecated = lines.filter(|line| {
            line["msg"]
                .as_str()
                .is_some_and(|msg| msg.contains("is deprecated"))
        });
        let logged = deprecated.map(|line| format!("{} {}", line["level"], line["msg"]));
        logged.collect::<BTreeSet<String>>()
    });
    assert_eq!(logged[0], logged[1]);
    assert_eq!(logged[0].len(), flags.len());
}

/// The length of a timestamp up to its time zone offset.
const TIME_LENGTH: usize = "2026-12-20T15:00:00.000000".len();

#[test]
fn timestamps_use_local_time_zone() {
    let folder = tempfile::tempdir().unwrap();
    // Both servers must log the same offset, also for an unknown or empty zone.
    for zone in ["UTC", "Asia/Kolkata", "America/New_York", "Nowhere", ""] {
        let [cairn, etcd] = [Kind::Cairn, Kind::Etcd].map(|kind| {
            let command = Command::new(program(kind));
            let log = folder.path().join("log");
            // An invalid flag makes the server log one line and exit.
            let invalid_flags = ["--heartbeat-interval=0"];
            let mut process = Process::spawn(command, &log, &invalid_flags, &[("TZ", zone)]);
            process.wait_for_exit();
            let log = process.log();
            let line: Value = serde_json::from_str(log.lines().last().unwrap()).unwrap();
            line["ts"].as_str().unwrap()[TIME_LENGTH..].to_owned()
        });
        assert_eq!(cairn, etcd, "{zone}");
    }
}

/// The console format has etcd's columns: time, level, caller, message, and the rest as JSON.
#[test]
fn console_format_matches_etcd() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let kind_folder = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&kind_folder).unwrap();
        let server = Server::start(kind, &kind_folder, &["--log-format=console"]);
        let log = server.log();
        let columns_of_line = |text: &str| -> Vec<String> {
            let line = log.lines().find(|line| line.contains(text)).unwrap();
            line.split('\t').map(str::to_owned).collect()
        };

        // A message without fields has four columns. With fields, it has a fifth.
        let ready = columns_of_line("ready to serve client requests");
        assert_eq!(ready.len(), 4, "{kind:?}: {ready:?}");
        assert!(ready[0].starts_with("20") && ready[1] == "info" && ready[2].contains(':'));
        let published = columns_of_line("published local member to cluster through raft");
        let rest: Value = serde_json::from_str(&published[4]).unwrap();
        assert!(rest["local-member-id"].is_string(), "{published:?}");
        assert!(
            published[4].starts_with("{\"local-member-id\": \""),
            "{published:?}"
        );
    }
}
