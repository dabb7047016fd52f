//! `cairn ls`, `du`, `top`, `history`, `diff` and `undo`, against Cairn and real etcds. `backups/inspect.rs` has them on
//! archives, and the crate `inspect` compares them with a model.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::ffi::OsStrExt,
    process::{Command, Stdio},
};

use e2e::{Etcdctl, Kind, Server, etcdctl::assert_success, pages, process::signal, program, tool};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::clients::mcp::{store::StoreClient, wait_until};

/// How a command has ended.
#[derive(Debug)]
pub(crate) struct Ended {
    pub code: i32,
    pub output: String,
    pub errors: String,
}

impl Ended {
    pub fn of(command: &mut Command) -> Self {
        let ended = command.output().unwrap();
        Self {
            code: ended.status.code().unwrap(),
            output: String::from_utf8(ended.stdout).unwrap(),
            errors: String::from_utf8(ended.stderr).unwrap(),
        }
    }

    /// Asserts the exit code, and that the output or the errors have each of `parts`.
    #[track_caller]
    pub fn assert(self, code: i32, parts: &[&str]) -> Self {
        let has = |part: &&str| self.output.contains(*part) || self.errors.contains(*part);
        assert!(
            self.code == code && parts.iter().all(has),
            "{parts:?}: {self:#?}"
        );
        self
    }

    /// The JSON on each line of a successful command.
    #[track_caller]
    pub fn json_lines(self) -> Vec<Value> {
        let output = self.assert(0, &[]).output;
        output
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }
}

/// `line` is a command without quotes, with or without the word `cairn`.
pub(crate) fn cairn(endpoint: &str, line: &str) -> Command {
    let mut command = Command::new(program(Kind::Cairn));
    command.args(line.trim_start_matches("cairn ").split(' '));
    command
        .env_clear()
        .env("ETCDCTL_ENDPOINTS", endpoint)
        .stdin(Stdio::null());
    command
}

struct Fixture {
    store: StoreClient,
    server: Server,
    folder: TempDir,
}

impl Fixture {
    fn start(kind: Kind, flags: &[&str]) -> Self {
        println!("against {kind:?}");
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), flags);
        Self {
            store: StoreClient::new(server.url()),
            server,
            folder,
        }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = cairn(self.server.url(), line);
        command
            .current_dir(self.folder.path())
            .env("XDG_STATE_HOME", self.folder.path());
        command
    }

    fn run(&self, line: &str) -> Ended {
        Ended::of(&mut self.command(line))
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        self.run(&format!("{line} -w json")).json_lines().remove(0)
    }

    /// Writes `count` keys that begin with `prefix`, and returns the last revision.
    fn fill(&self, prefix: &str, count: usize, value: &[u8]) -> i64 {
        let keys: Vec<_> = (0..count)
            .map(|number| format!("{prefix}{number:04}"))
            .collect();
        let keys: Vec<_> = keys.iter().map(String::as_str).collect();
        keys.chunks(10)
            .map(|keys| self.store.put(keys, value, 0))
            .max()
            .unwrap()
    }

    fn values(&self, prefix: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.store
            .list(prefix)
            .into_iter()
            .map(etcd_client::KeyValue::into_key_value)
            .collect()
    }
}

#[test]
fn questions_have_the_same_answers_on_cairn_and_etcd() {
    for kind in [Kind::Cairn, Kind::Etcd, Kind::Etcd3512, Kind::Etcd34] {
        let fixture = Fixture::start(kind, &[]);
        // Revisions 2 to 7. The compaction drops the first value of the configuration.
        for value in ["gone", "a\nb", "a\nc"] {
            fixture.store.put(&["/app/config"], value.as_bytes(), 0);
        }
        fixture
            .store
            .put(&["/app/orders/1", "/app/orders/2"], b"paid", 0);
        fixture.run("del /app/orders/2").assert(0, &[]);
        fixture.store.put(&["other"], b"12345", 0);
        fixture.store.compact(3);

        let rows = json!([
            {"type": "key", "name": "/app/config", "valueBytes": 3, "modRevision": 4, "version": 3, "lease": null},
            {"type": "prefix", "name": "/app/orders/", "keys": 1},
        ]);
        assert_eq!(fixture.json("ls /app/")["rows"], rows);
        assert_eq!(fixture.json("ls /app/ --at 5")["rows"][1]["keys"], 2);
        fixture
            .run("ls /app/ --limit 1")
            .assert(0, &["--after /app/config"]);

        // Live: 11 + 3 and 13 + 4. History: 11 + 3, and 13 + 4 with a deletion of 13.
        let space = fixture.json("du /app/");
        assert_eq!(
            space["total"],
            json!({"keys": 2, "liveBytes": 31, "historyBytes": 44})
        );
        fixture.run("snapshot save file").assert(0, &[]);
        assert_eq!(fixture.json("du /app/ --snapshot file"), space);

        let changes = fixture.run("history --prefix /app/ -w json").json_lines();
        let changes: Vec<_> = changes
            .iter()
            .map(|change| json!([change["revision"], change["change"]]))
            .collect();
        assert_eq!(
            json!(changes),
            json!([
                [4, "changed"],
                [5, "created"],
                [5, "created"],
                [6, "deleted"]
            ])
        );
        let patch = pages::command("docs/server/inspect.md", "--patch");
        fixture
            .run(&patch)
            .assert(0, &["    -b\n    +c\n", "up to revision 3 are compacted"]);
        let difference =
            "changed   /app/config\n     a\n    -b\n    +c\ncreated   /app/orders/1\n    +paid\n";
        assert_eq!(
            fixture.run("diff --prefix /app/ --from 3").output,
            difference
        );

        // Finding nothing says so, and a point that the store lacks is an error.
        fixture
            .run("ls /none")
            .assert(0, &["no keys in the prefix /none"]);
        fixture
            .run("du /none")
            .assert(0, &["no keys in the prefix /none"]);
        fixture
            .run("history /app")
            .assert(0, &["Found no changes", "use --prefix"]);
        fixture
            .run("diff --snapshot file")
            .assert(0, &["Found no differences"]);
        fixture
            .run("diff --from 2")
            .assert(1, &["the oldest one that the store has is 3"]);
        fixture.run("diff --from 8").assert(1, &["the newest is 7"]);
        fixture.run("diff --from 1h").assert(1, &["--archive"]);
    }
}

#[test]
fn large_values_after_small_ones_are_all_read() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    // The pages grow on the small values, until one of large values exceeds the limit of a response.
    fixture.fill("a/", 300, b"");
    for number in 0..70 {
        fixture
            .store
            .put(&[&format!("b/{number:04}")], &vec![7; 1 << 20], 0);
    }
    let total = json!({"keys": 370, "liveBytes": 370 * 6 + (70 << 20), "historyBytes": 0});
    assert_eq!(fixture.json("du")["total"], total);
    assert_eq!(fixture.json("ls b/")["rows"].as_array().unwrap().len(), 70);
}

#[test]
fn rows_of_du_add_up_and_can_be_passed_on() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    fixture.fill("order:", 100, &[7; 1000]);
    fixture.fill("inode", 50, &[7; 1000]);
    fixture.store.put(&["a/b", "lone"], b"1", 0);
    let run_with = |line: &str, argument: &[u8]| {
        let mut command = fixture.command(line);
        Ended::of(command.arg(OsStr::from_bytes(argument)))
    };
    for digit in b'0'..b'5' {
        let key = [&b"\xfdjfs"[..], &[digit]].concat();
        let mut command = fixture.command("put");
        command.arg(OsStr::from_bytes(&key)).arg("x".repeat(1000));
        Ended::of(&mut command).assert(0, &[]);
    }

    let table = fixture.run("du").assert(0, &[]).output;
    let rows = table.lines().skip(1).take_while(|line| !line.is_empty());
    let names = rows.map(|line| line.rsplit("  ").next().unwrap().trim());
    let expected = ["(all keys)", "order:", "inode", r"\xfdjfs"];
    let expected = expected.into_iter().chain(["a/", "(other keys)"]);
    assert!(names.eq(expected), "{table}");

    let space = fixture.json("du");
    let prefixes = space["prefixes"].as_array().unwrap();
    assert_eq!(prefixes[2]["nameBase64"], "/Wpmcw==");
    for field in ["keys", "liveBytes"] {
        let parts = prefixes.iter().chain([&space["rest"]]);
        let sum: u64 = parts.map(|part| part[field].as_u64().unwrap()).sum();
        assert_eq!(space["total"][field], sum);
    }
    for (row, prefix) in prefixes.iter().zip([&b"order:"[..], b"inode", b"\xfdjfs"]) {
        let total = &run_with("du -w json", prefix).json_lines()[0]["total"];
        assert_eq!(total["liveBytes"], row["liveBytes"]);
        let deleted = run_with("del --prefix", prefix).output;
        assert_eq!(deleted.trim(), row["keys"].to_string());
    }
}

#[test]
fn keys_and_values_cannot_control_the_terminal() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    fixture
        .store
        .put(&["/\x1b[2J/\u{202e}\nkey"], b"\x1b]0;title\x07", 0);
    for line in [
        "ls",
        "du",
        "history --prefix /",
        "diff --from 1",
        "undo --prefix / --to 1 --dry-run",
    ] {
        let Ended { output, errors, .. } = fixture.run(line).assert(0, &[r"/\x1b[2J/"]);
        assert!(
            !(output + &errors).contains(['\x1b', '\x07', '\u{202e}']),
            "{line}"
        );
    }
}

#[test]
fn full_database_leads_to_its_prefix_and_writer() {
    let fixture = Fixture::start(
        Kind::Cairn,
        &["--quota-backend-bytes=4000000", "--bcrypt-cost=4"],
    );
    fixture.fill("/app/config/", 20, b"small");
    let etcdctl = Etcdctl::new(&tool("etcdctl"), fixture.server.url());
    for line in [
        "user add root:pw",
        "user add ann:pw",
        "role add app",
        "role grant-permission app readwrite /app/ --prefix",
        "user grant-role ann app",
        "auth enable",
    ] {
        assert_success(etcdctl.run(&line.split(' ').collect::<Vec<_>>()));
    }
    let value = "x".repeat(100_000);
    let write = |number| fixture.run(&format!("put --user=ann:pw /app/sessions/{number} {value}"));
    let refused = (0..100).map(write).find(|ended| ended.code != 0);
    refused.unwrap().assert(1, &["database space exceeded"]);

    let du = pages::command("docs/server/inspect.md", "cairn du");
    let sizes = fixture.run(&format!("{du} --user=root:pw")).output;
    assert!(
        sizes.lines().nth(3).unwrap().ends_with(" /app/sessions/"),
        "{sizes}"
    );
    // The writer keeps trying, and its refused writes count.
    let sample_while_writing = |user: &str| {
        let top = pages::command("docs/server/inspect.md", "cairn top");
        std::thread::scope(|scope| {
            let top = scope.spawn(|| fixture.run(&format!("{top} --user={user}:pw")));
            while !top.is_finished() {
                write(0);
            }
            top.join().unwrap()
        })
    };
    sample_while_writing("root").assert(0, &["   ann   ", "127.0.0.1:", "/app/sessions/\n"]);

    // A user without the role root sees its own prefixes, and no clients.
    sample_while_writing("ann").assert(0, &["need the role root"]);
    fixture
        .run("du /app/ --user=ann:pw")
        .assert(0, &["/app/sessions/"]);
    fixture
        .run("du --user=ann:pw")
        .assert(1, &["choose a prefix that your roles cover"]);
    fixture.run("du").assert(1, &["log in with --user"]);
}

#[test]
fn top_shows_the_writes_of_an_etcd() {
    let fixture = Fixture::start(Kind::Etcd, &[]);
    let sample = std::thread::scope(|scope| {
        let top = scope.spawn(|| fixture.json("top"));
        while !top.is_finished() {
            fixture.store.put(&["/a/b/c/d"], b"value", 0);
        }
        top.join().unwrap()
    });
    assert_eq!(sample["rates"][0]["prefix"]["name"], "/a/b/", "{sample}");
    assert!(
        sample["notes"][0].as_str().unwrap().contains("etcd"),
        "{sample}"
    );
}

#[test]
fn deleted_prefix_comes_back_by_the_printed_commands() {
    for kind in [Kind::Cairn, Kind::Etcd] {
        // The undo must find out that this cluster takes fewer operations than usual.
        let fixture = Fixture::start(kind, &["--max-txn-ops=50"]);
        fixture.fill("/app/orders/", 300, b"paid");
        let orders = fixture.values("/app/orders/");
        fixture.run("del --prefix /app/orders/").assert(0, &[]);
        fixture
            .store
            .put(&["/app/orders/new", "/app/other"], b"later", 0);
        let printed_command = |text: &str| {
            text[text.rfind("cairn undo").unwrap()..]
                .lines()
                .next()
                .unwrap()
                .to_owned()
        };

        let history = fixture.run(&pages::command("docs/server/inspect.md", "--deleted"));
        let undo = printed_command(&history.assert(0, &["and 295 more keys"]).errors);
        // Without an answer, nothing is written.
        fixture
            .run(&undo)
            .assert(1, &["recreate: 300 keys", "several transactions", "--yes"]);
        assert_eq!(fixture.values("/app/orders/").len(), 1);
        let done = fixture
            .run(&format!(
                "{undo} --yes --endpoints={}",
                fixture.server.url()
            ))
            .assert(0, &["Wrote 300 keys"]);
        assert_eq!(fixture.values("/app/orders/0"), orders);
        assert_eq!(fixture.values("/app/").len(), 302);
        fixture
            .run(&format!("{undo} --yes"))
            .assert(0, &["Nothing to write"]);

        // The revert keeps what other clients wrote before the undo and after it.
        fixture
            .store
            .put(&["/app/orders/0007", "/app/orders/newest"], b"later", 0);
        let revert = printed_command(&done.output);
        assert!(revert.contains(fixture.server.url()), "{revert}");
        fixture
            .run(&format!("{revert} --yes"))
            .assert(3, &["Wrote 299 keys"]);
        assert_eq!(fixture.values("/app/").len(), 4);
    }
}

#[test]
fn single_deletions_leases_and_binary_keys_are_undone() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), fixture.server.url());
    let revision = fixture.store.put(&["/a/1", "/a/2"], b"v", 0);
    for key in ["/a/1", "/a/2"] {
        fixture.run(&format!("del {key}")).assert(0, &[]);
    }
    let first = format!("first of these deletions: cairn undo --to {revision} ");
    fixture
        .run("history --prefix /a/ --deleted")
        .assert(0, &[&first]);
    fixture
        .run(&format!("undo /a/ --to {revision}"))
        .assert(0, &["use --prefix"]);

    // A key that has only got a lease would expire.
    let revision = fixture.store.put(&["/b"], b"v", 0);
    let granted = assert_success(etcdctl.run(&["lease", "grant", "600"]));
    let lease = granted.split(' ').nth(1).unwrap();
    assert_success(etcdctl.run(&["put", "/b", "v", "--lease", lease]));
    fixture
        .run(&format!("diff /b --from {revision}"))
        .assert(0, &["only its lease"]);
    let undo = format!("undo /b --to {revision} --yes");
    fixture.run(&undo).assert(0, &["are skipped"]);
    fixture
        .run(&format!("{undo} --leases detach"))
        .assert(0, &["Wrote 1 key"]);
    assert_success(etcdctl.run(&["lease", "revoke", lease]));
    assert_eq!(fixture.values("/b").len(), 1);

    let run =
        |line: &str, last: &[u8]| Ended::of(fixture.command(line).arg(OsStr::from_bytes(last)));
    let revision = fixture.store.put(&["/c"], b"v", 0);
    Ended::of(
        fixture
            .command("put")
            .arg(OsStr::from_bytes(b"/c\xff/1"))
            .arg("v"),
    )
    .assert(0, &[]);
    run("ls", b"/c\xff/").assert(0, &[r"/c\xff/1"]);
    run(&format!("undo --to {revision} --yes"), b"--prefix=/c\xff").assert(0, &["Wrote 1 key"]);
}

#[test]
fn key_that_changes_during_the_question_stays() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let revision = fixture.store.put(&["/a", "/b"], b"old", 0);
    let newest = fixture.store.put(&["/a", "/b"], b"bad", 0);
    let mut undo = fixture.command(&format!("undo --prefix / --to {revision}"));
    let mut undo = undo
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(undo.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    assert!(lines.next().unwrap().starts_with("Plan"));

    // The plan also outlasts a compaction.
    fixture.store.put(&["/b"], b"new", 0);
    fixture.store.compact(newest + 1);
    undo.stdin.take().unwrap().write_all(b"y\n").unwrap();
    let rest = lines.collect::<Vec<_>>().join("\n");
    assert_eq!(undo.wait().unwrap().code(), Some(3));
    assert!(
        rest.contains("changed after the plan: 1 key\n    /b"),
        "{rest}"
    );
    let values: Vec<_> = fixture
        .values("/")
        .into_iter()
        .map(|(_, value)| value)
        .collect();
    assert_eq!(values, [b"old", b"new"]);
}

#[test]
fn interrupted_undo_resumes_from_a_snapshot() {
    let fixture = Fixture::start(Kind::Cairn, &["--max-txn-ops=10"]);
    fixture.fill("/orders/", 3000, b"paid");
    let mut expected = fixture.values("/");
    fixture.run("snapshot save file").assert(0, &[]);
    fixture.run("del --prefix /").assert(0, &[]);

    // A file with one wrong byte is refused.
    let mut bytes = fs::read(fixture.folder.path().join("file")).unwrap();
    let position = bytes.windows(4).position(|bytes| bytes == b"paid").unwrap();
    bytes[position] = b'P';
    fs::write(fixture.folder.path().join("damaged"), bytes).unwrap();
    fixture
        .run("undo --prefix / --snapshot damaged --yes")
        .assert(1, &["nothing was written"]);

    let line = "undo --prefix /orders/ --snapshot file --scratch-dir . --yes";
    let undo = fixture
        .command(line)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait_until("the first key is back", || {
        !fixture.values("/orders/0000").is_empty()
    });
    signal(undo.id(), "INT");
    fixture.store.put(&["/orders/2999"], b"new", 0);
    expected[2999].1 = b"new".to_vec();

    let ended = undo.wait_with_output().unwrap();
    let errors = String::from_utf8(ended.stderr).unwrap();
    // On a busy machine the undo can end before the signal.
    if let Some((_, rest)) = errors.split_once("the same command with ") {
        assert_eq!(ended.status.code(), Some(130));
        let flags = rest.lines().next().unwrap();
        fixture
            .run(&format!("{line} {flags}"))
            .assert(3, &["/orders/2999"]);
    }
    assert_eq!(fixture.values("/"), expected, "{errors}");
    let is_temporary = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with('.');
    assert!(
        !fs::read_dir(fixture.folder.path())
            .unwrap()
            .flatten()
            .any(|entry| is_temporary(&entry))
    );
}

#[test]
fn commands_of_the_readme_work_on_an_empty_store() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    fixture
        .run(&pages::command("README.md", "cairn du"))
        .assert(0, &["no keys in the store"]);
    let console = pages::command("README.md", "cairn ui") + " --exit-with-stdin";
    fixture
        .run(&console)
        .assert(0, &["only reads", "http://127.0.0.1:", "/?secret="]);
}

#[test]
fn undo_refuses_the_backups_of_another_cluster() {
    for kind in [Kind::Cairn, Kind::Etcd] {
        let [staging, production] = [kind; 2].map(|kind| Fixture::start(kind, &[]));
        staging.fill("/app/", 1, b"staging");
        production.fill("/app/", 50, b"production");
        for fixture in [&staging, &production] {
            fixture.run("backup now --archive archive").assert(0, &[]);
            fixture.run("snapshot save snapshot").assert(0, &[]);
        }
        let expected = production.values("/");

        for source in ["archive", "snapshot"] {
            let undo = format!("undo --prefix /app/ --to newest --yes --{source}");
            let foreign = format!("{undo} {}", staging.folder.path().join(source).display());
            production
                .run(&foreign)
                .assert(1, &["nothing was written", "another cluster"]);
            production
                .run(&format!("{foreign} --other-history"))
                .assert(0, &["Wrote 50 keys"]);
            production.run(&format!("{undo} {source}")).assert(0, &[]);
            assert_eq!(production.values("/"), expected);
        }
    }
}

/// The rest of the line after `start`.
fn line_after<'a>(text: &'a str, start: &str) -> &'a str {
    text.split_once(start).unwrap().1.lines().next().unwrap()
}

#[test]
fn undo_beyond_the_quota_is_refused_and_outlasts_the_advised_compaction() {
    for kind in [Kind::Cairn, Kind::Etcd, Kind::Etcd34] {
        let fixture = Fixture::start(kind, &["--quota-backend-bytes=5000000"]);
        let revision = fixture.fill("/app/", 100, &[7; 30_000]);
        let expected = fixture.values("/app/");
        fixture.run("del --prefix /app/").assert(0, &[]);
        // etcd's size follows its commits, and this is one.
        fixture.run("compaction 1 --physical").assert(0, &[]);
        let undo = format!("undo /app/ --prefix --to {revision} --yes");
        let refused = fixture
            .run(&undo)
            .assert(1, &["nothing was written", "quota", "cairn compaction"]);
        assert_eq!(fixture.store.put(&["/other"], b"1", 0), revision + 2);

        fixture
            .run(&format!("compaction {} --physical", revision + 2))
            .assert(0, &[]);
        fixture.run("defrag --command-timeout=1m").assert(0, &[]);
        fixture
            .run(&format!(
                "{undo} {}",
                line_after(&refused.errors, "same command with ")
            ))
            .assert(0, &["Wrote 100 keys"]);
        assert!(fixture.values("/app/") == expected);
    }
}

#[test]
fn deletion_of_all_keys_is_planned_once_and_reverted_exactly() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    fixture.store.put(&["/a", "b", "marker"], b"v", 0);
    fixture.run("del --prefix ").assert(0, &[]);
    let history = fixture
        .run("history --prefix= --deleted")
        .assert(0, &["--all-keys"]);
    let shown = fixture.run(&format!(
        "{} --dry-run",
        line_after(&history.errors, "deletion: ")
    ));
    fixture.store.put(&["marker", "new"], b"v", 0);

    let resume = format!("{} --yes", line_after(&shown.output, "this plan: "));
    let twin = Fixture::start(Kind::Cairn, &[]);
    // It has the same flags and writes. Only the ID of its history differs.
    twin.store.put(&["/a", "b", "marker"], b"v", 0);
    twin.run("del --prefix ").assert(0, &[]);
    twin.run(&resume).assert(1, &["another cluster"]);
    twin.run(&format!("{resume} --by-value"))
        .assert(1, &["another cluster"]);
    let done = fixture
        .run(&resume)
        .assert(0, &["Wrote 2 keys", "done the same: 1 key"]);
    fixture.run(&resume).assert(0, &["has been carried out"]);

    let revert = line_after(&done.output, "these writes: ");
    fixture.run(revert).assert(1, &["Delete 2 keys?"]);
    fixture.run(&format!("{revert} --yes")).assert(0, &[]);
    fixture.run(&resume).assert(1, &["and then reverted"]);
    assert_eq!(fixture.run("get --prefix ").output, "marker\nv\nnew\nv\n");
}

#[test]
fn repeated_undo_with_a_plan_file_makes_no_second_plan() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let folder = tempfile::tempdir().unwrap();
    let revision = fixture.fill("/a/", 2, b"v");
    let undo = |file: &str| {
        format!(
            "undo --prefix /a/ --to {revision} --yes --plan-file {}",
            folder.path().join(file).display()
        )
    };
    fixture
        .run(&undo("empty"))
        .assert(0, &["no change to undo"]);
    fixture.run("del --prefix /a/").assert(0, &[]);
    fixture
        .run(&undo("missing/plan"))
        .assert(1, &["nothing was written", "could not save"]);
    fixture.run(&undo("plan")).assert(0, &["Wrote 2 keys"]);

    fixture.store.put(&["/a/later"], b"v", 0);
    for file in ["empty", "plan"] {
        fixture.run(&undo(file)).assert(0, &["Nothing to write"]);
    }
    let revert = format!(
        "undo --yes --revert {}",
        folder.path().join("plan").display()
    );
    fixture.run(&revert).assert(0, &["Wrote 2 keys"]);
    assert_eq!(fixture.run("get --prefix /a/").output, "/a/later\nv\n");
}

#[test]
fn saved_plan_refuses_flags_that_mean_another_undo() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let revision = fixture.fill("/a/", 2, b"v");
    fixture.run("snapshot save good").assert(0, &[]);
    fixture.run("backup now --archive archive").assert(0, &[]);
    fixture.run("del --prefix /a/").assert(0, &[]);
    fixture.run("snapshot save empty").assert(0, &[]);
    let undo = |flags: &str| fixture.run(&format!("undo --yes --plan-file plan {flags}"));
    let same = "--prefix /a/ --snapshot good";

    // First the plan is unfinished, and then finished.
    undo(&format!("{same} --dry-run")).assert(0, &[]);
    for result in ["Wrote 2 keys", "has been carried out"] {
        for (flags, reason) in [
            ("--prefix /b/ --snapshot good", "is for the prefix /a/"),
            ("/a/ --snapshot good", "is for the prefix /a/"),
            ("--prefix /a/ --snapshot empty", "made with --snapshot /"),
            ("--prefix /a/ --to newest --archive archive", "--snapshot"),
            (&format!("--prefix /a/ --to {revision}"), "--snapshot"),
            (&format!("{same} --to 1"), "returns to revision 2"),
            (&format!("{same} --to 1h"), "another point"),
            (&format!("{same} --to index=2"), "another point"),
            (&format!("{same} --only-missing"), "without --only-missing"),
            (&format!("{same} --leases attach"), "with --leases skip"),
            (&format!("{same} --planned-at 2"), "without --planned-at"),
        ] {
            undo(flags).assert(1, &["nothing was written", reason, "another --plan-file"]);
        }
        undo(same).assert(0, &[result]);
    }

    // A snapshot counts by its content, and a resume does without it.
    fixture.store.put(&["/a/later"], b"v", 0);
    let path = |name| fixture.folder.path().join(name);
    fs::rename(path("good"), path("moved")).unwrap();
    undo("--prefix /a/ --snapshot moved").assert(0, &["has been carried out"]);
    undo(same).assert(0, &["has been carried out"]);
    fs::rename(path("empty"), path("good")).unwrap();
    undo(same).assert(1, &["another snapshot at that path"]);
    fixture
        .run("undo --resume plan --to 1h")
        .assert(1, &["another point"]);
}

#[test]
fn finished_plan_for_a_moving_point_fails_after_a_second_accident() {
    for accident in ["del /a/0001", "put /a/0001 bad"] {
        let fixture = Fixture::start(Kind::Cairn, &[]);
        fixture.fill("/a/", 2, b"v");
        fixture.run("backup now --archive archive").assert(0, &[]);
        fixture.run("del /a/0000").assert(0, &[]);
        let undo = "undo --prefix /a/ --to newest --archive archive --plan-file plan --yes";
        fixture.run(&format!("{undo} --dry-run")).assert(0, &[]);
        fixture.run(undo).assert(0, &["Wrote 1 key"]);

        fixture.store.compact(fixture.store.put(&["/b"], b"v", 0));
        fixture.run(undo).assert(0, &["has been carried out"]);
        fixture.run(accident).assert(0, &[]);
        fixture.run(undo).assert(1, &["keys have changed since"]);
    }
}

#[test]
#[ignore = "runs an earlier release: make full SHARD=releases"]
fn plan_of_the_last_release_is_resumed_only_for_its_own_point() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    fixture.fill("/a/", 2, b"v");
    fixture.run("snapshot save good").assert(0, &[]);
    fixture.run("del --prefix /a/").assert(0, &[]);
    fixture.run("snapshot save empty").assert(0, &[]);
    let undo = "undo --prefix /a/ --scratch-dir . --plan-file plan --yes --snapshot";
    let mut release = Command::new(program(Kind::CairnRelease(e2e::previous::newest())));
    release
        .args(format!("{undo} good --dry-run").split(' '))
        .args(["--endpoints", fixture.server.url()])
        .current_dir(fixture.folder.path());
    Ended::of(&mut release).assert(0, &[]);

    for result in ["Wrote 2 keys", "has been carried out"] {
        let other = fixture.run(&format!("{undo} empty"));
        other.assert(1, &["nothing was written", "the saved plan"]);
        fixture.run(&format!("{undo} good")).assert(0, &[result]);
    }
}

#[test]
fn writes_by_value_belong_to_their_plan() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("plan");
    let undo = |flags: &str| fixture.run(&format!("undo --yes {flags} {}", file.display()));
    let revision = fixture.store.put(&["/a", "/b", "/c"], b"good", 0);
    fixture.store.put(&["/a", "/b", "/c"], b"bad", 0);
    let first = format!("--prefix / --to {revision} --plan-file");
    undo(&format!("--only-missing {first}")).assert(0, &["Nothing to write"]);
    undo(&first).assert(1, &["made with --only-missing"]);
    std::fs::remove_file(&file).unwrap();

    undo(&format!("--dry-run {first}")).assert(0, &[]);
    fixture.store.put(&["/a"], b"bad", 0);
    undo("--resume").assert(3, &["Wrote 2 keys"]);
    // The plan has written this one already.
    fixture.store.put(&["/b"], b"bad", 0);
    undo("--by-value --resume").assert(0, &["Wrote 1 key"]);

    fixture.store.put(&["/c"], b"other", 0);
    undo("--by-value --revert").assert(3, &["Wrote 1 key"]);
    fixture.store.put(&["/a", "/c"], b"good", 0);
    undo("--by-value --revert").assert(0, &["Wrote 1 key"]);
    assert_eq!(
        fixture.run("get --prefix /").output,
        "/a\ngood\n/b\nbad\n/c\nbad\n"
    );
    undo(&first).assert(1, &["and then reverted"]);
}

#[test]
fn undo_checks_the_rights_before_its_first_write() {
    for kind in [Kind::Cairn, Kind::Etcd] {
        let fixture = Fixture::start(kind, &["--bcrypt-cost=4"]);
        fixture.fill("/a/", 200, b"v");
        let undo = format!(
            "undo --prefix / --to {} --yes --user=ann:pw",
            fixture.fill("/b/", 1, b"v")
        );
        for line in [
            "del --prefix /",
            "user add root:pw",
            "user add ann:pw",
            "role add app",
            "role grant-permission app read / --prefix",
            "role grant-permission app write /a/ --prefix",
            "user grant-role ann app",
            "auth enable",
        ] {
            fixture.run(line).assert(0, &[]);
        }
        fixture
            .run(&undo)
            .assert(1, &["nothing was written", "may not write /b/0000"]);
        fixture
            .run("role grant-permission app write /b/ --prefix --user=root:pw")
            .assert(0, &[]);
        fixture.run(&undo).assert(0, &["Wrote 201 keys"]);
    }
}

#[test]
fn undo_and_du_wait_for_a_rate_and_respect_stored_bytes() {
    let limits = tempfile::NamedTempFile::new().unwrap();
    fs::write(&limits, "{maxWaitSeconds: 0, prefixes: [{prefix: /slow/, requestsPerSecond: 20, burst: 1}, {prefix: /small/, storedBytes: 15kB}]}").unwrap();
    let fixture = Fixture::start(
        Kind::Cairn,
        &[&format!("--cairn-limits-file={}", limits.path().display())],
    );
    fixture.store.put(&["/slow/a"], b"v", 0);
    fixture.run("du /slow/").assert(0, &["/slow/a"]);
    fixture
        .run("undo --prefix /slow/ --to 1 --yes")
        .assert(0, &["Wrote 1 key"]);

    let revision = fixture.fill("/small/old", 10, &[7; 1000]);
    fixture.run("del --prefix /small/").assert(0, &[]);
    fixture.fill("/small/new", 10, &[7; 1000]);
    fixture
        .run(&format!(
            "undo --prefix /small/ --to {revision} --only-missing --yes"
        ))
        .assert(1, &["nothing was written", "storedBytes"]);
}

#[test]
fn plan_outlasts_a_switchover_with_both_sites_as_endpoints() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] =
        ["east", "west"].map(|name| e2e::sites::Site::new(folder.path(), name, 1));
    east.start_primary(&[west.remote_flag()]);
    east.run_ok("put key value");
    west.launch_standby(&[east.remote_flag(), "--cairn-standby-stale-reads".to_owned()]);
    west.wait_until_following(&east, "journal");

    let both = format!("{},{}", west.endpoints(), east.endpoints());
    let run = |line: &str| {
        Ended::of(
            cairn(&both, line)
                .arg("--yes")
                .env("XDG_STATE_HOME", folder.path()),
        )
        .assert(0, &["Wrote 1 key"])
    };
    let done = run("undo key --to 1");
    west.run_ok("standby switchover");
    run(line_after(&done.output, "these writes: "));
    assert_eq!(west.run_ok("get key"), "key\nvalue\n");
}

#[test]
fn two_undos_are_reverted_in_reverse_order() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let revisions = ["1", "2", "3"].map(|value| fixture.store.put(&["k"], value.as_bytes(), 0));
    let [first, second] = [revisions[1], revisions[0]].map(|revision| {
        let done = fixture.run(&format!("undo k --to {revision} --yes"));
        format!("{} --yes", line_after(&done.output, "these writes: "))
    });
    fixture.run(&second).assert(0, &[]);
    fixture.run(&first).assert(3, &["add --by-value"]);
    fixture.run(&format!("{first} --by-value")).assert(0, &[]);
    assert_eq!(fixture.values("k")[0].1, b"3");
}

/// The law of `inspect`'s property test, through the printed commands. So it can also try other releases.
#[test]
fn random_undo_and_its_revert_keep_the_writes_of_others() {
    let seed = e2e::setting("CAIRN_SEED", 1);
    let mut random = StdRng::seed_from_u64(seed);
    let fixture = Fixture::start(Kind::Cairn, &["--max-txn-ops=4"]);
    let keys = || BTreeMap::from_iter(fixture.values("/"));
    // With few values, others often write what the undo would.
    let mut write_some = |count| {
        let writes = (0..count).map(|_| {
            (
                format!("/{}", random.random_range(0..40)),
                vec![random.random_range(b'a'..=b'b')],
            )
        });
        BTreeMap::from_iter(
            writes
                .inspect(|(key, value)| _ = fixture.store.put(&[key], value, 0))
                .map(|(key, value)| (key.into_bytes(), value)),
        )
    };

    for round in 0..6 {
        write_some(20);
        let (revision, mut expected) = (fixture.store.put(&["/marker"], b"v", 0), keys());
        fixture.run("del --prefix /").assert(0, &[]);
        write_some(10);
        let mut undo = fixture.command(&format!("undo --prefix / --to {revision}"));
        let mut undo = undo
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(undo.stdout.take().unwrap())
            .lines()
            .map(Result::unwrap);
        lines.next();

        expected.extend(write_some(10));
        let mut without_undo = keys();
        undo.stdin.take().unwrap().write_all(b"y\n").unwrap();
        let output = Vec::from_iter(lines).join("\n");
        undo.wait().unwrap();
        assert_eq!(keys(), expected, "CAIRN_SEED={seed}, undo {round}");

        without_undo.extend(write_some(5));
        if round % 2 == 1 {
            fixture.store.compact(fixture.store.put(&["other"], b"", 0));
        }
        fixture.run(&format!("{} --yes", line_after(&output, "these writes: ")));
        assert_eq!(keys(), without_undo, "CAIRN_SEED={seed}, revert {round}");
    }
}
