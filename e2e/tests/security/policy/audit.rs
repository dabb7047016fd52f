//! The audit stream.

use std::{fs, path::Path, process::Command, thread};

use e2e::{
    Collector, Kind, Process, Server, Volume,
    client::{self, eventually},
    etcdctl::assert_success,
    free_port,
    process::wait_for_page,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value as Any;
use proto::{
    etcdserverpb::{
        Compare, PutRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        kv_client::KvClient,
        request_op::Request,
    },
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use serde_json::{Value, json};
use tonic::Code;

use super::{AS_ANN, AS_ROOT, LOW_BCRYPT_COST_FLAG, add_users, etcdctl, port, post, run};

fn start_audited_server(folder: &Path, file: &Path, extra_flags: &[&str]) -> Server {
    let log = format!("--cairn-audit-log={}", file.display());
    Server::start(
        Kind::Cairn,
        folder,
        &[&[&log, LOW_BCRYPT_COST_FLAG], extra_flags].concat(),
    )
}

/// The records in a file, without the fields that differ from run to run.
fn records(file: &Path) -> Vec<Value> {
    let text = fs::read_to_string(file).unwrap();
    let parse_record = |line| {
        let mut record: Value = serde_json::from_str(line).unwrap();
        let fields = record.as_object_mut().unwrap();
        let mut take = |name| {
            fields
                .remove(name)
                .unwrap_or_else(|| panic!("{name} in {line}"))
        };
        assert!(take("time").as_str().unwrap().ends_with('Z'));
        assert!(take("address").as_str().unwrap().starts_with("127.0.0.1:"));
        assert!(take("microseconds").is_u64() && take("member").is_string());
        record
    };
    text.lines().map(parse_record).collect()
}

/// Asserts that one of the records has all fields of `expected`.
#[track_caller]
fn assert_recorded(records: &[Value], expected: &Value) {
    let fields = expected.as_object().unwrap();
    let has_all = |record: &Value| fields.iter().all(|(name, value)| record[name] == *value);
    assert!(
        records.iter().any(has_all),
        "{expected} in {:#}",
        json!(records)
    );
}

#[test]
fn changes_logins_and_denials_are_recorded_without_secrets() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("logs/audit.log");
    let mut server = start_audited_server(folder.path(), &file, &[]);
    let etcdctl = etcdctl(&server);
    add_users(&etcdctl);
    // Calls that succeed. The transaction's compare fails, so its delete runs.
    assert_success(run(&etcdctl, &format!("{AS_ANN} put ann/k secret-value")));
    assert_success(run(&etcdctl, &format!("{AS_ANN} get ann/k")));
    let txn = "value(\"ann/k\") = \"other\"\n\nput ann/then 1\n\ndel ann/k\n\n";
    assert_success(etcdctl.run_with_input(&[AS_ANN, "txn"], txn));
    // Calls that are denied, and a failed login.
    run(&etcdctl, &format!("{AS_ANN} get bob/ --prefix"));
    run(&etcdctl, &format!("{AS_ANN} watch bob/k"));
    run(&etcdctl, "--user=ann:wrong-password get ann/k");
    assert_success(run(
        &etcdctl,
        &format!("{AS_ROOT} snapshot save {}/copy", folder.path().display()),
    ));
    // An anonymous REST call. Its key is the byte 0xff, which is not UTF-8.
    post(&server, "/v3/kv/put", r#"{"key": "/w=="}"#);
    // A shutdown writes the last records.
    server.stop();

    let records = records(&file);
    let put = json!({
        "user": "ann", "protocol": "grpc", "service": "KV", "method": "Put", "code": "OK", "revision": 2,
        "operations": [{"type": "put", "key": "ann/k", "valueBytes": 12}],
    });
    assert!(records.contains(&put), "{records:?}");
    for expected in [
        json!({"method": "UserAdd", "name": "ann", "user": null, "code": "OK"}),
        json!({"method": "RoleGrantPermission", "role": "ann", "permission": "READWRITE", "key": "ann/"}),
        json!({"method": "AuthEnable", "code": "OK"}),
        json!({"method": "Authenticate", "name": "ann", "code": "OK"}),
        json!({"method": "Authenticate", "name": "ann", "code": "InvalidArgument"}),
        json!({"method": "Txn", "succeeded": false, "revision": 3,
            "operations": [{"type": "compare", "key": "ann/k"}, {"type": "delete", "key": "ann/k"}]}),
        json!({"method": "Range", "user": "ann", "code": "PermissionDenied",
            "operations": [{"type": "get", "key": "bob/", "rangeEnd": "bob0"}]}),
        json!({"method": "Watch", "user": "ann", "code": "PermissionDenied"}),
        json!({"method": "Snapshot", "user": "root", "code": "OK"}),
        json!({"protocol": "rest", "user": null, "error": "etcdserver: user name is empty",
            "operations": [{"type": "put", "keyBase64": "/w==", "valueBytes": 0}]}),
    ] {
        assert_recorded(&records, &expected);
    }
    let ranges = records.iter().filter(|record| record["method"] == "Range");
    assert_eq!(ranges.count(), 1, "only the denied read");
    let text = fs::read_to_string(&file).unwrap();
    assert!(
        !text.contains("secret-value") && !text.contains("-password"),
        "{text}"
    );
}

#[tokio::test]
async fn optional_reads_values_and_interrupted_calls_are_recorded() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.log");
    let mut server = start_audited_server(
        folder.path(),
        &file,
        &["--cairn-audit-reads", "--cairn-audit-values"],
    );
    let etcdctl = etcdctl(&server);
    assert_success(run(&etcdctl, "put k shown"));
    assert_success(run(&etcdctl, "get k"));
    // Stop the watch after its first event, which etcdctl prints as three lines.
    etcdctl.run_until(&["watch", "k", "--rev=1"], 3);
    // Take a lock, and cancel a second call for it as soon as that call waits.
    let mut locks = LockClient::new(client::channel(server.url()));
    let lock = LockRequest {
        name: "l".into(),
        lease: 0,
    };
    let lock_key = locks.lock(lock.clone()).await.unwrap().into_inner().key;
    let has_waiter = async || {
        let keys = assert_success(run(&etcdctl, "get l/ --prefix --keys-only"));
        (keys.matches("l/").count() == 2).then_some(()).ok_or(keys)
    };
    tokio::select! {
        second = locks.lock(lock) => panic!("{second:?}"),
        () = eventually("the second caller", has_waiter) => {}
    }
    server.stop();

    let records = records(&file);
    let lock_key = str::from_utf8(&lock_key).unwrap();
    for expected in [
        json!({"operations": [{"type": "put", "key": "k", "valueBytes": 5, "value": "shown"}]}),
        json!({"method": "Range", "code": "OK", "operations": [{"type": "get", "key": "k"}]}),
        json!({"method": "Watch", "code": "OK", "operations": [{"type": "watch", "key": "k"}]}),
        json!({"method": "Lock", "operations": [{"type": "put", "key": lock_key, "valueBytes": 0, "value": ""}]}),
        json!({"method": "Lock", "code": "Canceled"}),
    ] {
        assert_recorded(&records, &expected);
    }
}

#[tokio::test]
async fn late_collector_receives_all_records() {
    let folder = tempfile::tempdir().unwrap();
    let collector_port = free_port();
    let flag = format!("--cairn-audit-otlp-endpoint=http://127.0.0.1:{collector_port}");
    let server = Server::start(Kind::Cairn, folder.path(), &[&flag]);
    // Five puts get the revisions 2 to 6, while no collector listens.
    for _ in 0..5 {
        client::put(server.url(), "k", "v").await;
    }
    let failure_message = "could not write audit records";
    eventually(failure_message, async || {
        server
            .log()
            .contains(failure_message)
            .then_some(())
            .ok_or(())
    })
    .await;

    let (collector, collector_task) = Collector::serve(collector_port).await.unwrap();
    let has_all_records = async || {
        let logs = collector.logs();
        if logs.len() >= 5 { Ok(logs) } else { Err(()) }
    };
    let revisions = eventually("the records", has_all_records)
        .await
        .into_iter()
        .map(|record| {
            assert!(record.event_name == "cairn.audit" && record.time_unix_nano > 0);
            let Some(Any::KvlistValue(fields)) = record.body.unwrap().value else {
                panic!("the body is no map");
            };
            let revision = fields
                .values
                .into_iter()
                .find(|field| field.key == "revision");
            revision.unwrap().value.unwrap().value.unwrap()
        });
    assert!(revisions.eq((2..=6).map(Any::IntValue)));
    collector_task.abort();
}

#[tokio::test]
async fn required_audit_on_full_disk_refuses_writes() {
    let folder = tempfile::tempdir().unwrap();
    let volume = Volume::new(64 << 20);
    let file = volume.path().join("audit.log");
    let mut server = start_audited_server(
        folder.path(),
        &file,
        &["--cairn-audit-required", "--cairn-audit-values"],
    );
    volume.fill(100_000);
    let mut kv = KvClient::new(client::channel(server.url()));
    let put = PutRequest {
        key: "k".into(),
        value: vec![b'v'; 1 << 20].into(),
        ..PutRequest::default()
    };
    // Each record holds a value of 1 MiB, so the audit queue is full within 30 puts. Then only reads are served.
    let refused = loop {
        match kv.put(put.clone()).await {
            Ok(response) => assert!(response.get_ref().header.unwrap().revision < 30),
            Err(status) => break status,
        }
    };
    assert!(
        refused.code() == Code::Unavailable && refused.message().contains("audit"),
        "{refused}"
    );
    assert!(client::get(server.url(), "k", false).await.is_some());
    let probe = kv.txn(write_probe()).await.unwrap_err();
    assert_eq!(probe.message(), refused.message());

    // With free space, writes succeed again, and the file has a record for every revision.
    volume.clear();
    let last_put = eventually("a write", async || kv.put(put.clone()).await).await;
    wait_for_page(
        port(&server),
        "/metrics",
        200,
        "cairn_audit_queued_bytes{output=\"file\"} 0",
    );
    server.stop();
    let revisions = records(&file)
        .into_iter()
        .map(|record| record["revision"].as_i64().unwrap());
    assert!(revisions.eq(2..=last_put.get_ref().header.unwrap().revision));
}

/// The transaction with which the operator proves that a member commits writes. Its comparison is never true.
fn write_probe() -> TxnRequest {
    let put = PutRequest {
        key: "\0".into(),
        ..PutRequest::default()
    };
    TxnRequest {
        compare: vec![Compare {
            key: put.key.clone(),
            target: CompareTarget::Version.into(),
            result: CompareResult::Less.into(),
            target_union: Some(TargetUnion::Version(0)),
            ..Compare::default()
        }],
        success: vec![RequestOp {
            request: Some(Request::RequestPut(put)),
        }],
        failure: Vec::new(),
    }
}

#[tokio::test]
async fn write_probe_is_logged_changes_nothing_and_meets_the_quota() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.log");
    let mut server = start_audited_server(folder.path(), &file, &[]);
    client::put(server.url(), "k", &"v".repeat(200_000)).await;
    let before = client::status(server.url()).await;
    let mut kv = KvClient::new(client::channel(server.url()));
    for _ in 0..5 {
        assert!(!kv.txn(write_probe()).await.unwrap().get_ref().succeeded);
    }
    let after = client::status(server.url()).await;
    assert!(after.raft_index >= before.raft_index + 5);
    assert_eq!(
        after.header.unwrap().revision,
        before.header.unwrap().revision
    );
    // A change of members flushes the state. A restart would otherwise replay the writes, and they raise the alarm too.
    let id = after.header.unwrap().member_id;
    let update = format!("member update {id:x} --peer-urls=http://127.0.0.1:2");
    assert_success(run(&etcdctl(&server), &update));
    server.stop();
    assert_recorded(
        &records(&file),
        &json!({"method": "Txn", "succeeded": false}),
    );

    // A database above its quota has no alarm until a client writes.
    server.add_flags(&["--quota-backend-bytes=100000"]);
    server.restart();
    assert!(client::status(server.url()).await.errors.is_empty());
    let mut kv = KvClient::new(client::channel(server.url()));
    let refused = kv.txn(write_probe()).await.unwrap_err();
    assert!(refused.message().contains("space exceeded"), "{refused}");
    let alarms = client::status(server.url()).await.errors;
    assert!(alarms.concat().contains("NOSPACE"), "{alarms:?}");
}

#[tokio::test]
async fn file_is_rotated_between_lines() {
    let folder = tempfile::tempdir().unwrap();
    let logs = folder.path().join("logs");
    let flags = [
        r#"--cairn-audit-log-rotation={"maxsize": 1}"#,
        "--cairn-audit-values",
    ];
    let mut server = start_audited_server(folder.path(), &logs.join("audit.log"), &flags);
    // 30 records of 100 kB need at least three files of 1 MB. Each file must consist of whole records.
    for _ in 0..30 {
        client::put(server.url(), "k", &"v".repeat(100_000)).await;
    }
    server.stop();
    let records_per_file: Vec<_> = fs::read_dir(logs)
        .unwrap()
        .map(|file| records(&file.unwrap().path()).len())
        .collect();
    assert!(
        records_per_file.len() >= 3 && records_per_file.iter().sum::<usize>() == 30,
        "{records_per_file:?}"
    );
}

#[tokio::test]
async fn moved_or_removed_file_is_recreated() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.log");
    let server = start_audited_server(folder.path(), &file, &["--cairn-audit-required"]);
    let put_and_expect_only_record = async |key: &str| {
        client::put(server.url(), key, "v").await;
        let text = async || {
            fs::read_to_string(&file)
                .ok()
                .filter(|text| text.ends_with('\n'))
                .ok_or(())
        };
        eventually("the record", text).await;
        let records = records(&file);
        assert!(
            records.len() == 1 && records[0]["operations"][0]["key"] == key,
            "{records:?}"
        );
    };
    put_and_expect_only_record("first").await;
    fs::rename(&file, folder.path().join("audit.log.1")).unwrap();
    put_and_expect_only_record("after a move").await;
    fs::remove_file(&file).unwrap();
    put_and_expect_only_record("after a removal").await;
}

#[test]
fn lease_revocation_record_lists_first_keys() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.log");
    let mut server = start_audited_server(folder.path(), &file, &[]);
    let call = |path, body: Value| post(&server, path, &body.to_string());

    // Keys in base64: one short key, more keys than a record lists, one key that is too long for it, and none.
    let many = (0..120).map(|n| format!("m{n:03}")).collect();
    let long = vec!["bG9u".repeat(6000)];
    for (id, keys) in [
        (1, vec!["YQ==".to_owned()]),
        (2, many),
        (3, long),
        (4, vec![]),
    ] {
        call("/v3/lease/grant", json!({"ID": id, "TTL": 600}));
        let put = |key| json!({"request_put": {"key": key, "lease": id}});
        call(
            "/v3/kv/txn",
            json!({"success": keys.iter().map(put).collect::<Vec<_>>()}),
        );
        call("/v3/lease/revoke", json!({"ID": id}));
    }
    server.stop();

    let mut records = records(&file);
    records.retain(|record| record["method"] == "LeaseRevoke");
    for expected in [
        json!({"lease": "1", "deleted": 1, "operations": [{"type": "delete", "key": "a"}], "moreOperations": null}),
        // A record lists at most 100 keys, and counts the rest.
        json!({"lease": "2", "deleted": 120, "moreOperations": 20}),
        json!({"lease": "3", "deleted": 1, "operations": null, "moreOperations": 1}),
        json!({"lease": "4", "deleted": 0, "operations": null}),
    ] {
        assert_recorded(&records, &expected);
    }
}

#[tokio::test]
async fn named_pipe_is_not_rotated() {
    let folder = tempfile::tempdir().unwrap();
    let pipe = folder.path().join("pipe");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let path = pipe.clone();
    let reader = thread::spawn(move || records(&path).len());
    let flags = [
        r#"--cairn-audit-log-rotation={"maxsize": 1}"#,
        "--cairn-audit-values",
    ];
    let mut server = start_audited_server(folder.path(), &pipe, &flags);
    // Three records of 700 kB exceed the size of 1 MB at which a file would be rotated.
    for _ in 0..3 {
        client::put(server.url(), "k", &"v".repeat(700_000)).await;
    }
    server.stop();
    let record_count = reader.join().unwrap();
    assert_eq!(record_count, 3);
    assert!(!pipe.is_file());
}

#[test]
fn invalid_audit_flags_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let data = format!("--data-dir={}/data", folder.path().display());
    let url = || format!("http://127.0.0.1:{}", free_port());
    let listen = [
        ("listen-client", url()),
        ("advertise-client", url()),
        ("listen-peer", url()),
    ]
    .map(|(flag, url)| format!("--{flag}-urls={url}"));
    let into_folder = format!("--cairn-audit-log={}", folder.path().display());
    // (flag, a part of the expected error)
    for (flag, expected) in [
        ("--cairn-audit-required", "needs an output"),
        (
            "--cairn-audit-otlp-endpoint=localhost:4317",
            "http://localhost:4317",
        ),
        ("--cairn-audit-otlp-ca-file=ca.crt", "needs an output"),
        (
            "--cairn-audit-log-rotation=daily",
            "--cairn-audit-log-rotation",
        ),
        ("--cairn-audit-log=/dev/stderr", "give stdout or a file"),
        (&into_folder, "--cairn-audit-log cannot be used"),
    ] {
        let flags = [&data, &listen[0], &listen[1], &listen[2], flag];
        let mut process = Process::cairn(&folder.path().join("log"), &flags, &[]);
        assert_eq!(process.wait_for_exit().code(), Some(1), "{flag}");
        assert!(
            process.log().contains(expected),
            "{flag}: {}",
            process.log()
        );
    }
}
