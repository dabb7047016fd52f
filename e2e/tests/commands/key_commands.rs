//! `cairn get`, `put`, `del` and `watch`, compared with etcdctl: the same arguments give the same output and exit code.

mod admin;

use std::{
    ffi::OsStr,
    fs::File,
    os::unix::ffi::OsStrExt,
    path::Path,
    process::{Command, Stdio},
};

use e2e::{
    Etcdctl, Kind, Member, Process, Server,
    etcdctl::{Outcome, assert_success},
    free_port, pages, program, tool,
};
use tempfile::TempDir;

// etcdctl's exit codes, which Cairn's commands share.
const EXIT_SUCCESS: i32 = 0;
const EXIT_ERROR: i32 = 1;
const EXIT_BAD_CONNECTION: i32 = 2;
const EXIT_BAD_FEATURE: i32 = 4;
const EXIT_INTERRUPTED: i32 = 5;
const EXIT_IO: i32 = 6;
const EXIT_BAD_ARGUMENTS: i32 = 128;

/// The flags that select each text format.
const FORMATS: [&str; 5] = [
    "-w simple",
    "--hex",
    "-w fields",
    "-w fields --hex",
    "-w json",
];
/// A value with each kind of character that an output format may escape.
const SPECIAL_CHARACTERS: &str =
    "\"'\\<é e\u{301}\u{a0}\u{200b}\u{1f600}\u{e0001}\u{7}\t\r\n\u{1b}\u{7f}";

/// Cairn's CLI and etcdctl, each with its own server. Equal cluster and member IDs make the whole output comparable.
struct CairnAndEtcdctl {
    cairn: Etcdctl,
    etcdctl: Etcdctl,
    _servers: [Server; 2],
    _folders: [TempDir; 2],
}

fn start_server(folder: &Path) -> Server {
    Server::start(
        Kind::Cairn,
        folder,
        &["--watch-progress-notify-interval=1s", "--bcrypt-cost=4"],
    )
}

/// Runs Cairn's own commands with the wrapper for etcdctl, since both take the same arguments.
fn cairn_client(url: &str) -> Etcdctl {
    Etcdctl::new(&program(Kind::Cairn), url)
}

/// Splits a command line at white space. `''` stands for an empty argument.
fn split_arguments(line: &str) -> Vec<&str> {
    line.split_whitespace()
        .map(|word| if word == "''" { "" } else { word })
        .collect()
}

impl CairnAndEtcdctl {
    /// Both servers get the same keys, at revisions 2 to 6.
    fn start_with_test_keys() -> Self {
        let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let servers = folders.each_ref().map(|folder| start_server(folder.path()));
        let clients = Self {
            cairn: cairn_client(servers[0].url()),
            etcdctl: Etcdctl::new(&tool("etcdctl"), servers[1].url()),
            _servers: servers,
            _folders: folders,
        };

        clients.compare("put a 3", EXIT_SUCCESS);
        clients.compare_with_input("put b/1", SPECIAL_CHARACTERS, EXIT_SUCCESS);
        for line in ["put b/2 ''", "put -- c -1", "put a 1"] {
            clients.compare(line, EXIT_SUCCESS);
        }
        clients
    }

    /// Runs a command line with both clients. Both must exit with `expected_code` and print the same.
    fn compare(&self, line: &str, expected_code: i32) {
        self.compare_with_input(line, "", expected_code);
    }

    fn compare_with_input(&self, line: &str, input: &str, expected_code: i32) {
        let expected = self.etcdctl.run_with_input(&split_arguments(line), input);
        assert_eq!(expected.code, expected_code, "{line}: {expected:?}");
        assert_eq!(
            self.cairn.run_with_input(&split_arguments(line), input),
            expected,
            "{line}"
        );
    }

    /// Compares the first `lines` lines of a command that does not end.
    fn compare_first_lines(&self, arguments: &[&str], lines: usize) {
        let [actual, expected] = [&self.cairn, &self.etcdctl].map(|client| {
            let output = client.run_until(arguments, lines);
            Vec::from_iter(output.lines().take(lines).map(str::to_owned))
        });
        assert_eq!(expected.len(), lines, "{arguments:?}: {expected:?}");
        assert_eq!(actual, expected, "{arguments:?}");
    }
}

#[test]
fn get_output_matches_etcdctl() {
    let clients = CairnAndEtcdctl::start_with_test_keys();
    for format in FORMATS.into_iter().chain(["-w protobuf"]) {
        for key_selection in ["a", "missing", "'' --prefix", "a c --limit 2"] {
            clients.compare(&format!("get {key_selection} {format}"), EXIT_SUCCESS);
        }
    }

    for flags in [
        "--keys-only",
        "--print-value-only",
        "--count-only -w fields",
        "--consistency s --rev 3",
        "--order descend",
        "--sort-by VALUE",
        "--sort-by modify --order ASCEND --limit 1",
        "--sort-by create --order descend",
        "--sort-by version --order descend --limit 1",
        "--min-create-rev 3 --max-create-rev 4",
        "--min-mod-rev 4 --max-mod-rev 5",
        "--stream --limit 3 -w json",
    ] {
        clients.compare(&format!("get a --from-key {flags}"), EXIT_SUCCESS);
    }
    clients.compare(
        "-w json --command-timeout 30s get b/ --prefix",
        EXIT_SUCCESS,
    );
}

#[test]
fn put_and_del_output_matches_etcdctl() {
    let clients = CairnAndEtcdctl::start_with_test_keys();
    for format in FORMATS.into_iter().chain(["-w protobuf"]) {
        for line in [
            "put d/1 x",
            "put d/1 y --prev-kv",
            "put d/1 --ignore-value --ignore-lease",
            "del d/ --prefix --prev-kv",
            "del missing",
        ] {
            clients.compare(&format!("{line} {format}"), EXIT_SUCCESS);
        }
    }

    for line in [
        "del a b/2 --range",
        "del c --from-key",
        "get '' --from-key",
        "del '' --prefix",
    ] {
        clients.compare(line, EXIT_SUCCESS);
    }
}

#[test]
fn watch_output_matches_etcdctl() {
    let clients = CairnAndEtcdctl::start_with_test_keys();
    clients.compare("del a", EXIT_SUCCESS);

    // Key "a" has had two puts and a delete. They take 13 lines as plain text, 37 as fields, and one as JSON.
    for (format, line_count) in FORMATS.into_iter().zip([13, 13, 37, 37, 1]) {
        clients.compare_first_lines(
            &split_arguments(&format!("watch a --rev 1 --prev-kv {format}")),
            line_count,
        );
    }
    clients.compare_first_lines(&split_arguments("watch b/2 d --rev 2"), 6);
    clients.compare_first_lines(&split_arguments("watch idle --progress-notify -w json"), 2);

    // A watch can run a command for each event, which gets the event in environment variables.
    let print_variables = "env | grep ^ETCD_WATCH | sort";
    let watch = split_arguments("watch b/ --prefix --rev 2 -w json -- sh -c");
    clients.compare_first_lines(&[&watch[..], &[print_variables]].concat(), 9);
}

#[test]
fn usage_errors_exit_like_etcdctl() {
    let clients = CairnAndEtcdctl::start_with_test_keys();
    for (line, code) in [
        ("get", EXIT_BAD_ARGUMENTS),
        ("get a b --prefix", EXIT_BAD_ARGUMENTS),
        ("get a --prefix --from-key", EXIT_BAD_ARGUMENTS),
        ("get a --keys-only --count-only", EXIT_BAD_ARGUMENTS),
        ("get a --count-only", EXIT_BAD_ARGUMENTS),
        ("get a --print-value-only -w json", EXIT_BAD_ARGUMENTS),
        ("get a --consistency x", EXIT_BAD_FEATURE),
        ("get a --order x", EXIT_BAD_FEATURE),
        ("get a --sort-by x", EXIT_BAD_FEATURE),
        ("get a --rev 99", EXIT_ERROR),
        ("put", EXIT_BAD_ARGUMENTS),
        ("put a", EXIT_BAD_ARGUMENTS),
        ("put a b --ignore-value", EXIT_BAD_ARGUMENTS),
        ("put '' b", EXIT_ERROR),
        ("put a b --lease 1f", EXIT_ERROR),
        ("del", EXIT_BAD_ARGUMENTS),
        ("del a b c", EXIT_BAD_ARGUMENTS),
        ("watch", EXIT_BAD_ARGUMENTS),
        ("watch a --", EXIT_BAD_ARGUMENTS),
        ("watch a b --prefix", EXIT_BAD_ARGUMENTS),
        ("watch b a -w json", EXIT_INTERRUPTED),
    ] {
        clients.compare(line, code);
    }

    // Cairn's messages for these errors are more detailed than etcdctl's, so only the exit codes are compared.
    for line in [
        "get a -w table",
        "get a -w x",
        "get a --min-mod-rev 2 --max-mod-rev 1",
        "get a --unknown",
        "get a --cacert missing",
        "put a b --lease x",
        "watch a --rev 1 -- false",
    ] {
        let [actual, expected] =
            [&clients.cairn, &clients.etcdctl].map(|client| client.run(&split_arguments(line)));
        assert_ne!(expected.code, EXIT_SUCCESS, "{line}");
        assert_eq!(actual.code, expected.code, "{line}: {actual:?}");
    }
}

#[test]
fn refused_put_writes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path());
    let cairn = cairn_client(server.url());
    for (line, code) in [
        ("put a hello world", EXIT_BAD_ARGUMENTS),
        ("put a b -w table", EXIT_BAD_FEATURE),
    ] {
        assert_eq!(cairn.run(&split_arguments(line)).code, code, "{line}");
    }
    assert_eq!(assert_success(cairn.run(&["get", "a"])), "");
}

#[test]
fn watch_of_compacted_revision_is_canceled() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path());
    let cairn = cairn_client(server.url());
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    for line in ["put a 1", "put a 2", "compact 3"] {
        assert_success(etcdctl.run(&split_arguments(line)));
    }

    for format in FORMATS {
        let line = format!("watch a --rev 1 {format}");
        let actual = cairn.run(&split_arguments(&line));
        // The server cancels the watch, which etcdctl reports as an interruption.
        assert_eq!(actual.code, EXIT_INTERRUPTED, "{actual:?}");
        assert_eq!(actual, etcdctl.run(&split_arguments(&line)));
    }
}

#[test]
fn users_and_leases_work_with_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Etcd, folder.path(), &[]);
    let cairn = cairn_client(server.url());
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let granted = assert_success(etcdctl.run(&split_arguments("lease grant 600")));
    // etcdctl prints "lease ID granted with TTL(600s)".
    let lease = granted.split(' ').nth(1).unwrap();
    for line in [
        "user add root:secret",
        "user add guest:secret",
        "auth enable",
    ] {
        assert_success(etcdctl.run(&split_arguments(line)));
    }

    assert_success(cairn.run(&["put", "a", "1", "--lease", lease, "--user=root:secret"]));
    // etcdctl reports a failed login as a bad connection, and a denied watch as an interruption.
    for (line, code) in [
        ("get a --user=root:secret -w json", EXIT_SUCCESS),
        ("get a --user=root:secret -w fields --hex", EXIT_SUCCESS),
        ("get a --user=root:wrong", EXIT_BAD_CONNECTION),
        ("watch a --user=root:wrong", EXIT_BAD_CONNECTION),
        ("get a --user=guest:secret", EXIT_ERROR),
        ("watch a --user=guest:secret", EXIT_INTERRUPTED),
        ("del a", EXIT_ERROR),
    ] {
        let actual = cairn.run(&split_arguments(line));
        let expected = etcdctl.run(&split_arguments(line));
        assert_eq!(
            (actual.code, expected.code),
            (code, code),
            "{line}: {actual:?}"
        );
        assert_eq!(actual.output, expected.output, "{line}");
    }
}

#[test]
fn arguments_keep_bytes_that_are_not_utf8() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path());
    let put = Command::new(program(Kind::Cairn))
        .args(["put", "--endpoints", server.url()])
        .args([b"\xfe", b"\xff"].map(|bytes| OsStr::from_bytes(bytes)))
        .env_clear()
        .output();
    assert!(put.unwrap().status.success());

    let stored = cairn_client(server.url()).run_bytes(&["get", "", "--prefix"]);
    assert_eq!(stored, (EXIT_SUCCESS, b"\xfe\n\xff\n".to_vec()));
}

#[test]
fn lost_output_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path());
    assert_success(cairn_client(server.url()).run(&["put", "a", "1"]));

    // Every write to `/dev/full` fails.
    let get = Command::new(program(Kind::Cairn))
        .args(["get", "a", "--endpoints", server.url()])
        .env_clear()
        .stdout(File::create("/dev/full").unwrap())
        .stderr(Stdio::null())
        .status();
    assert_eq!(get.unwrap().code(), Some(EXIT_IO));
}

#[test]
fn unreachable_endpoint_is_named_or_skipped() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path());
    let closed_endpoint = format!("127.0.0.1:{}", free_port());

    let Outcome { code, errors, .. } =
        cairn_client(&closed_endpoint).run(&split_arguments("get a --command-timeout 1s"));
    assert_eq!(code, EXIT_ERROR);
    assert!(
        errors.contains(&closed_endpoint) && errors.contains("refused"),
        "{errors}"
    );
    let both = cairn_client(&format!("{closed_endpoint},{}", server.url()));
    assert_eq!(assert_success(both.run(&["put", "a", "1"])), "OK\n");
}

#[test]
fn watch_survives_restart_of_each_member() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::start_cluster(folder.path(), &members);
    let endpoints = Vec::from_iter(servers.iter().map(Server::url)).join(",");
    let variables = [
        ("ETCDCTL_ENDPOINTS", endpoints.as_str()),
        ("ETCDCTL_WATCH_KEY", "key"),
        ("ETCDCTL_WRITE_OUT", "fields"),
    ];
    let log = folder.path().join("watch.log");
    let mut watch = Process::cairn(&log, &["watch", "--rev=2"], &variables);

    // Puts are retried: one can fail during a leader election, and may be applied despite the error.
    let cairn = cairn_client(&endpoints);
    for (number, server) in servers.iter_mut().enumerate() {
        server.kill();
        let value = format!("value {number}");
        let is_written = (0..20).any(|_| cairn.run(&["put", "key", &value]).code == 0);
        assert!(is_written, "{value}");
        watch.wait_for(&value);
        server.restart();
    }

    // The watch must have printed each version of the key once and in order, and at least the three written above.
    let log = watch.log();
    let versions: Vec<usize> = log
        .lines()
        .filter_map(|line| line.strip_prefix("\"Version\" : ")?.parse().ok())
        .collect();
    assert_eq!(versions, Vec::from_iter(1..=versions.len().max(3)), "{log}");
}

#[test]
fn readme_commands_put_and_get_a_key() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path());
    // Runs the command on `page` that contains `snippet`, without its first word, `cairn`.
    let run_documented = |page: &str, snippet: &str| {
        let command = pages::command(page, snippet);
        assert_success(cairn_client(server.url()).run(&split_arguments(&command)[1..]))
    };
    assert_eq!(run_documented("README.md", "cairn put greeting"), "OK\n");
    assert_eq!(
        run_documented("README.md", "cairn get greeting"),
        "greeting\nhello\n"
    );
}
