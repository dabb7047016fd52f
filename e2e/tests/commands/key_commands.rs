//! `cairn get`, `put`, `del` and `watch` beside etcdctl: the same arguments give the same output and exit code.

use std::{
    ffi::OsStr,
    fs::File,
    os::unix::ffi::OsStrExt,
    path::Path,
    process::{Command, Stdio},
};

use e2e::{
    Etcdctl, Kind, Member, Process, Server,
    etcdctl::{Outcome, ok},
    free_port, pages, program, tool,
};
use tempfile::TempDir;

const FORMATS: [&str; 5] = [
    "-w simple",
    "--hex",
    "-w fields",
    "-w fields --hex",
    "-w json",
];
/// Has each kind of character that a format may escape.
const SPECIAL_CHARACTERS: &str =
    "\"'\\<é e\u{301}\u{a0}\u{200b}\u{1f600}\u{e0001}\u{7}\t\r\n\u{1b}\u{7f}";

/// Each client with a server of its own. The servers have the same IDs, so that the whole output can be compared.
struct Clients {
    cairn: Etcdctl,
    etcdctl: Etcdctl,
    _servers: [Server; 2],
    _folders: [TempDir; 2],
}

fn start_server(folder: &Path) -> Server {
    Server::start(
        Kind::Cairn,
        folder,
        &["--watch-progress-notify-interval=1s"],
    )
}

fn client(url: &str) -> Etcdctl {
    Etcdctl::new(&program(Kind::Cairn), url)
}

/// The arguments of a line, in which `''` is an empty one.
fn split(line: &str) -> Vec<&str> {
    line.split_whitespace()
        .map(|word| if word == "''" { "" } else { word })
        .collect()
}

impl Clients {
    /// Both servers get the same keys, at revisions 2 to 6.
    fn start() -> Self {
        let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let servers = folders.each_ref().map(|folder| start_server(folder.path()));
        let clients = Self {
            cairn: client(servers[0].url()),
            etcdctl: Etcdctl::new(&tool("etcdctl"), servers[1].url()),
            _servers: servers,
            _folders: folders,
        };

        clients.compare("put a 3", 0);
        clients.compare_with_input("put b/1", SPECIAL_CHARACTERS, 0);
        for line in ["put b/2 ''", "put -- c -1", "put a 1"] {
            clients.compare(line, 0);
        }
        clients
    }

    fn compare(&self, line: &str, code: i32) {
        self.compare_with_input(line, "", code);
    }

    fn compare_with_input(&self, line: &str, input: &str, code: i32) {
        let expected = self.etcdctl.run_with(&split(line), input);
        assert_eq!(expected.code, code, "{line}: {expected:?}");
        assert_eq!(self.cairn.run_with(&split(line), input), expected, "{line}");
    }

    /// Compares the first `lines` lines of a command that does not end.
    fn compare_start(&self, arguments: &[&str], lines: usize) {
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
    let clients = Clients::start();
    for format in FORMATS.into_iter().chain(["-w protobuf"]) {
        for keys in ["a", "missing", "'' --prefix", "a c --limit 2"] {
            clients.compare(&format!("get {keys} {format}"), 0);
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
        clients.compare(&format!("get a --from-key {flags}"), 0);
    }
    clients.compare("-w json --command-timeout 30s get b/ --prefix", 0);
}

#[test]
fn put_and_del_output_matches_etcdctl() {
    let clients = Clients::start();
    for format in FORMATS.into_iter().chain(["-w protobuf"]) {
        for line in [
            "put d/1 x",
            "put d/1 y --prev-kv",
            "put d/1 --ignore-value --ignore-lease",
            "del d/ --prefix --prev-kv",
            "del missing",
        ] {
            clients.compare(&format!("{line} {format}"), 0);
        }
    }

    for line in [
        "del a b/2 --range",
        "del c --from-key",
        "get '' --from-key",
        "del '' --prefix",
    ] {
        clients.compare(line, 0);
    }
}

#[test]
fn watch_output_matches_etcdctl() {
    let clients = Clients::start();
    clients.compare("del a", 0);

    // The number of lines that each format prints for the three events.
    for (format, lines) in FORMATS.into_iter().zip([13, 13, 37, 37, 1]) {
        clients.compare_start(
            &split(&format!("watch a --rev 1 --prev-kv {format}")),
            lines,
        );
    }
    clients.compare_start(&split("watch b/2 d --rev 2"), 6);
    clients.compare_start(&split("watch idle --progress-notify -w json"), 2);

    let show = "env | grep ^ETCD_WATCH | sort";
    let watch = split("watch b/ --prefix --rev 2 -w json -- sh -c");
    clients.compare_start(&[&watch[..], &[show]].concat(), 9);
}

#[test]
fn usage_errors_exit_like_etcdctl() {
    let clients = Clients::start();
    for (line, code) in [
        ("get", 128),
        ("get a b --prefix", 128),
        ("get a --prefix --from-key", 128),
        ("get a --keys-only --count-only", 128),
        ("get a --count-only", 128),
        ("get a --print-value-only -w json", 128),
        ("get a --consistency x", 4),
        ("get a --order x", 4),
        ("get a --sort-by x", 4),
        ("get a --rev 99", 1),
        ("put", 128),
        ("put a", 128),
        ("put a b --ignore-value", 128),
        ("put '' b", 1),
        ("put a b --lease 1f", 1),
        ("del", 128),
        ("del a b c", 128),
        ("watch", 128),
        ("watch a --", 128),
        ("watch a b --prefix", 128),
        ("watch b a -w json", 5),
    ] {
        clients.compare(line, code);
    }

    // Cairn's messages for these say more.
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
            [&clients.cairn, &clients.etcdctl].map(|client| client.run(&split(line)));
        assert_ne!(expected.code, 0, "{line}");
        assert_eq!(actual.code, expected.code, "{line}: {actual:?}");
    }
}

#[test]
fn refused_put_writes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path());
    let cairn = client(server.url());
    for (line, code) in [("put a hello world", 128), ("put a b -w table", 4)] {
        assert_eq!(cairn.run(&split(line)).code, code, "{line}");
    }
    assert_eq!(ok(cairn.run(&["get", "a"])), "");
}

#[test]
fn watch_of_compacted_revision_is_canceled() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path());
    let cairn = client(server.url());
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    for line in ["put a 1", "put a 2", "compact 3"] {
        ok(etcdctl.run(&split(line)));
    }

    for format in FORMATS {
        let line = format!("watch a --rev 1 {format}");
        let actual = cairn.run(&split(&line));
        assert_eq!(actual.code, 5, "{actual:?}");
        assert_eq!(actual, etcdctl.run(&split(&line)));
    }
}

#[test]
fn users_and_leases_work_with_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Etcd, folder.path(), &[]);
    let cairn = client(server.url());
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let granted = ok(etcdctl.run(&split("lease grant 600")));
    let lease = granted.split(' ').nth(1).unwrap();
    for line in [
        "user add root:secret",
        "user add guest:secret",
        "auth enable",
    ] {
        ok(etcdctl.run(&split(line)));
    }

    ok(cairn.run(&["put", "a", "1", "--lease", lease, "--user=root:secret"]));
    for (line, code) in [
        ("get a --user=root:secret -w json", 0),
        ("get a --user=root:secret -w fields --hex", 0),
        ("get a --user=root:wrong", 2),
        ("watch a --user=root:wrong", 2),
        ("get a --user=guest:secret", 1),
        ("watch a --user=guest:secret", 5),
        ("del a", 1),
    ] {
        let actual = cairn.run(&split(line));
        let expected = etcdctl.run(&split(line));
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

    let stored = client(server.url()).run_bytes(&["get", "", "--prefix"]);
    assert_eq!(stored, (0, b"\xfe\n\xff\n".to_vec()));
}

#[test]
fn lost_output_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path());
    ok(client(server.url()).run(&["put", "a", "1"]));

    let get = Command::new(program(Kind::Cairn))
        .args(["get", "a", "--endpoints", server.url()])
        .env_clear()
        .stdout(File::create("/dev/full").unwrap())
        .stderr(Stdio::null())
        .status();
    assert_eq!(get.unwrap().code(), Some(6));
}

#[test]
fn unreachable_endpoint_is_named_or_skipped() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path());
    let closed = format!("127.0.0.1:{}", free_port());

    let Outcome { code, errors, .. } = client(&closed).run(&split("get a --command-timeout 1s"));
    assert_eq!(code, 1);
    assert!(
        errors.contains(&closed) && errors.contains("refused"),
        "{errors}"
    );
    let both = client(&format!("{closed},{}", server.url()));
    assert_eq!(ok(both.run(&["put", "a", "1"])), "OK\n");
}

#[test]
fn watch_survives_restart_of_each_member() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::found(folder.path(), &members);
    let endpoints = Vec::from_iter(servers.iter().map(Server::url)).join(",");
    let variables = [
        ("ETCDCTL_ENDPOINTS", endpoints.as_str()),
        ("ETCDCTL_WATCH_KEY", "key"),
        ("ETCDCTL_WRITE_OUT", "fields"),
    ];
    let log = folder.path().join("watch.log");
    let mut watch = Process::cairn(&log, &["watch", "--rev=2"], &variables);

    // A put fails while the others elect a leader, and may be applied all the same.
    let cairn = client(&endpoints);
    for (number, server) in servers.iter_mut().enumerate() {
        server.kill();
        let value = format!("value {number}");
        let is_written = (0..20).any(|_| cairn.run(&["put", "key", &value]).code == 0);
        assert!(is_written, "{value}");
        watch.wait_for(&value);
        server.restart();
    }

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
    let run_documented = |page: &str, words: &str| {
        let command = pages::command(page, words);
        ok(client(server.url()).run(&split(&command)[1..]))
    };
    assert_eq!(run_documented("README.md", "cairn put greeting"), "OK\n");
    assert_eq!(
        run_documented("README.md", "cairn get greeting"),
        "greeting\nhello\n"
    );
}
