//! Log outputs, compared with etcd: rotated files, and systemd's journal.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::{fs::PermissionsExt, net::UnixDatagram},
    path::Path,
    process::{Command, Stdio},
};

use e2e::{
    Kind, Process, Server,
    client::{LIMIT, channel, eventually},
    free_port, program,
};
use proto::etcdserverpb::{PutRequest, kv_client::KvClient};

/// The number of rotated files that are kept.
const MAX_BACKUPS: usize = 2;
/// Each request is logged with its key. Keys of this size fill a log file quickly.
const KEY_BYTES: usize = 20_000;

/// The sorted file names in a folder, with every digit replaced by 0 to mask timestamps.
fn masked_names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mask_digits = |name: String| name.replace(|c: char| c.is_ascii_digit(), "0");
    let mut masked: Vec<String> = names.map(mask_digits).collect();
    masked.sort();
    masked
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_rotation_matches_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let mut outcomes = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let kind_folder = folder.path().join(format!("{kind:?}"));
        let logs = kind_folder.join("logs");
        fs::create_dir_all(&logs).unwrap();
        let log = logs.join("m.x.log");
        let rotation =
            format!("{{\"maxsize\": 1, \"maxbackups\": {MAX_BACKUPS}, \"compress\": true}}");
        let flags = [
            "--enable-log-rotation".to_owned(),
            format!("--log-outputs=stderr,{}", log.display()),
            format!("--log-rotation-config-json={rotation}"),
            // Every request counts as slow, and is logged.
            "--warning-apply-duration=1ns".to_owned(),
        ];
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let server = Server::start(kind, &kind_folder, &flags);

        let mut kv = KvClient::new(channel(server.url()));
        let long_put = PutRequest {
            key: "k".repeat(KEY_BYTES).into(),
            ..PutRequest::default()
        };

        // Write until the oldest rotated file has been deleted, which leaves `MAX_BACKUPS` of them and the live log.
        let mut names_ever_seen = BTreeSet::new();
        eventually("rotated files", async || {
            for _ in 0..20 {
                kv.put(long_put.clone()).await.unwrap();
            }
            let entries = fs::read_dir(&logs).unwrap();
            names_ever_seen.extend(entries.map(|entry| entry.unwrap().file_name()));
            let is_rotated = |name: &&std::ffi::OsString| name.to_string_lossy().ends_with(".gz");
            let rotated_count = names_ever_seen.iter().filter(is_rotated).count();
            let current_names = masked_names(&logs);
            if rotated_count > MAX_BACKUPS && current_names.len() == MAX_BACKUPS + 1 {
                Ok(())
            } else {
                Err(current_names)
            }
        })
        .await;

        let mode = fs::metadata(&log).unwrap().permissions().mode();
        let length = fs::metadata(&log).unwrap().len();
        // The configured `maxsize` is 1 MiB.
        assert!(length <= 1 << 20, "{length}");
        // The rotation must not split a line: each one parses as JSON.
        let text = fs::read_to_string(&log).unwrap();
        for line in text.lines() {
            serde_json::from_str::<serde_json::Value>(line).unwrap();
        }

        // A rotation may be in progress, so wait until the folder has its usual number of files again.
        let file_names = eventually("still the same", async || {
            let current_names = masked_names(&logs);
            if current_names.len() == MAX_BACKUPS + 1 {
                Ok(current_names)
            } else {
                Err(current_names)
            }
        });
        outcomes.push((file_names.await, mode));
    }
    // Cairn's file names and file mode equal etcd's.
    assert_eq!(outcomes[0], outcomes[1]);
}

/// Runs a server that must exit with code 1, and returns its output with quotes unescaped.
fn run_expecting_refusal(kind: Kind, folder: &Path, flags: &[&str]) -> String {
    let output = Command::new(program(kind))
        .env_clear()
        .current_dir(folder)
        .arg(format!("--data-dir={}", folder.join("none").display()))
        .args(flags)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1), "{kind:?} {flags:?}");
    let text = [output.stdout, output.stderr].concat();
    String::from_utf8_lossy(&text).replace("\\\"", "\"")
}

#[test]
fn invalid_log_outputs_are_refused_like_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let config = |json: &str| format!("--log-rotation-config-json={json}");
    // etcd's message misspells the flag as "rotate".
    let needs_one_file = "--log-outputs requires a single file path when --log-rotate-config-json is \
                  defined";
    let truncated = config("{\"maxsize\":");
    let wrong_type = config("{\"maxsize\": true}");
    let rotate = "--enable-log-rotation";

    let cases: [(&[&str], &str); 6] = [
        // (flags, part of the error message)
        (&[rotate], needs_one_file),
        (&[rotate, "--log-outputs=a.log,b.log"], needs_one_file),
        (
            &[rotate, "--log-outputs=a.log", &truncated],
            "improperly formatted log rotation config: ",
        ),
        (
            &[rotate, "--log-outputs=a.log", &wrong_type],
            "invalid log rotation config: ",
        ),
        (
            &["--log-outputs=default,a.log"],
            "multi logoutput for \"default\" is not supported yet",
        ),
        (
            &["--log-outputs=systemd/journal,stderr"],
            "running with systemd/journal but other '--log-outputs' values",
        ),
    ];

    for (flags, expected) in cases {
        for kind in [Kind::Cairn, Kind::Etcd] {
            let output = run_expecting_refusal(kind, folder.path(), flags);
            assert!(output.contains(expected), "{kind:?} {flags:?}: {output}");
        }
    }
}

/// Parses the fields of a journal entry.
fn parse_journal_fields(mut entry: &[u8]) -> BTreeMap<String, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    let mut fields = BTreeMap::new();
    while let Some(separator) = entry.iter().position(|&byte| byte == b'=' || byte == b'\n') {
        let name = text(&entry[..separator]);
        let rest = &entry[separator + 1..];

        // A field is `NAME=value`, or the name, a newline, a length of 8 bytes and the value.
        let (start, length) = match entry[separator] {
            b'=' => (0, rest.iter().position(|&byte| byte == b'\n').unwrap()),
            _ => (
                8,
                u64::from_le_bytes(rest[..8].try_into().unwrap()) as usize,
            ),
        };
        fields.insert(name, text(&rest[start..start + length]));
        entry = &rest[start + length + 1..];
    }
    fields
}

/// The server runs in its own mount namespace, where `/run/systemd` is a folder of the test.
#[test]
fn journal_entries_match_etcd() {
    let mut outcomes = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let folder = tempfile::tempdir().unwrap();
        let systemd = folder.path().join("systemd");
        fs::create_dir_all(systemd.join("journal")).unwrap();
        let journal = UnixDatagram::bind(systemd.join("journal/socket")).unwrap();
        journal.set_read_timeout(Some(LIMIT)).unwrap();

        let client_port = free_port();
        let peer_port = free_port();
        let script = format!(
            "mount -t tmpfs none /run && mkdir /run/systemd && mount --bind {} /run/systemd && \
             exec \"$0\" \"$@\"",
            systemd.display()
        );
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", &script]);
        command.arg(program(kind));
        let url = format!("http://127.0.0.1:{client_port}");
        let flags = [
            format!("--data-dir={}", folder.path().join("data").display()),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"),
            "--log-outputs=systemd/journal".to_owned(),
        ];
        let env = [("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")];
        let process = Process::spawn(command, &folder.path().join("log"), &flags, &env);

        // Receive journal entries until the server reports that it is ready.
        let mut entry = vec![0; 1 << 20];
        let ready_entry = loop {
            let length = journal.recv(&mut entry).unwrap();
            let entry_fields = parse_journal_fields(&entry[..length]);
            if entry_fields["MESSAGE"].contains("ready to serve client requests") {
                break entry_fields;
            }
        };
        drop(process);

        // The entry names the program, and the folder of the source file that logged it.
        let program = program(kind);
        let name = program.file_name().unwrap().to_str().unwrap();
        assert_eq!(ready_entry["SYSLOG_IDENTIFIER"], name);
        let message: serde_json::Value = serde_json::from_str(&ready_entry["MESSAGE"]).unwrap();
        let caller = message["caller"].as_str().unwrap();
        let folder_of_caller = caller.rsplit_once('/').map_or("", |(folder, _)| folder);
        // For a caller without a folder, etcd writes "." as the package.
        let package = ready_entry["PACKAGE"].trim_start_matches('.');
        assert_eq!(package, folder_of_caller);
        let names: Vec<String> = ready_entry.keys().cloned().collect();
        outcomes.push((names, ready_entry["PRIORITY"].clone()));
    }
    // Cairn's field names and priority equal etcd's.
    assert_eq!(outcomes[0], outcomes[1]);
}
