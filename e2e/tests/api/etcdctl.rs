//! etcdctl on Cairn and on etcd: one script, the same outputs, errors and exit codes. Only IDs,
//! sizes, times and raft's counters may differ.

mod clusters;
mod formats;
mod running;

use std::time::Duration;

use e2e::{Etcdctl, Kind, Server, etcdctl::Outcome, tool};

/// Both servers.
struct ServerPair {
    _folder: tempfile::TempDir,
    servers: [Server; 2],
    etcdctl: [Etcdctl; 2],
    compared: usize,
}

impl ServerPair {
    fn start(extra_flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let servers = [(Kind::Cairn, "cairn"), (Kind::Etcd, "etcd")].map(|(kind, name)| {
            let folder = folder.path().join(name);
            std::fs::create_dir(&folder).unwrap();
            Server::start(kind, &folder, extra_flags)
        });
        let binary = tool("etcdctl");
        let etcdctl = [0, 1].map(|index| Etcdctl::new(&binary, servers[index].url()));
        Self {
            _folder: folder,
            servers,
            etcdctl,
            compared: 0,
        }
    }

    /// Runs a command against both servers and compares the outcomes. Returns Cairn's.
    fn compare(&mut self, arguments: &[&str]) -> Outcome {
        self.compare_with_input(arguments, "")
    }

    fn compare_with_input(&mut self, arguments: &[&str], input: &str) -> Outcome {
        let [cairn, etcd] = [0, 1].map(|index| {
            let etcdctl = &self.etcdctl[index];
            etcdctl.masked(&etcdctl.run_with(arguments, input))
        });
        self.compared += 1;
        assert_eq!(
            cairn, etcd,
            "etcdctl {arguments:?}: cairn left, etcd right\n{}\n{}",
            cairn.output, etcd.output
        );
        cairn
    }

    /// Runs a command with an argument that differs between the servers, such as an ID. It is inserted at `position`.
    fn compare_inserting(
        &mut self,
        arguments: &[&str],
        values: &[String; 2],
        position: usize,
    ) -> Outcome {
        let [cairn, etcd] = [0, 1].map(|index| {
            let mut arguments = arguments.to_vec();
            arguments.insert(position, &values[index]);
            let etcdctl = &self.etcdctl[index];
            etcdctl.masked(&etcdctl.run(&arguments))
        });
        self.compared += 1;
        assert_eq!(cairn, etcd, "etcdctl {arguments:?}: cairn left, etcd right");
        cairn
    }

    /// The `n`th word of the first output line, for each server.
    fn nth_word(&self, arguments: &[&str], n: usize) -> [String; 2] {
        [0, 1].map(|index| {
            let output = self.etcdctl[index].run(arguments).output;
            let word = output.split_whitespace().nth(n);
            word.unwrap_or_else(|| panic!("{arguments:?}: {output}"))
                .trim_end_matches(',')
                .to_owned()
        })
    }

    /// Adds a learner, again and again until its random ID sorts after this member's: lists are ordered by ID. Returns
    /// the learners.
    fn compare_add_learner(&mut self, arguments: &[&str]) -> [String; 2] {
        let own_ids = self.nth_word(&["endpoint", "status"], 1);
        let number = |id: &str| u64::from_str_radix(id, 16).unwrap();
        let added = [0, 1].map(|index| {
            let etcdctl = &self.etcdctl[index];
            loop {
                let added = etcdctl.run(arguments);
                if added.errors.contains("member not found") {
                    // IDs are derived from the current second, and a removed ID cannot be reused.
                    std::thread::sleep(Duration::from_secs(1));
                    continue;
                }

                let list = etcdctl.run(&["member", "list"]).output;
                let ids = list.lines().filter_map(|line| line.split(',').next());
                let learner = ids
                    .into_iter()
                    .find(|id| **id != *own_ids[index])
                    .unwrap_or_else(|| panic!("{added:?}"))
                    .to_owned();
                if number(&learner) > number(&own_ids[index]) {
                    return (etcdctl.masked(&added), learner);
                }
                let removed = etcdctl.run(&["member", "remove", &learner]);
                assert_eq!(removed.code, 0, "{removed:?}");
            }
        });

        let [(cairn, cairn_learner), (etcd, etcd_learner)] = added;
        self.compared += 1;
        assert_eq!(cairn, etcd, "etcdctl {arguments:?}: cairn left, etcd right");
        [cairn_learner, etcd_learner]
    }

    fn compare_first_lines(&mut self, arguments: &[&str], lines: usize) {
        self.compare_first_lines_with_input(arguments, "", lines);
    }

    fn compare_first_lines_with_input(&mut self, arguments: &[&str], input: &str, lines: usize) {
        let [cairn, etcd] = [0, 1].map(|index| {
            let output = self.etcdctl[index].run_until_with(arguments, input, lines);
            let outcome = Outcome {
                code: 0,
                output,
                errors: String::new(),
            };
            self.etcdctl[index].masked(&outcome).output
        });
        self.compared += 1;
        assert_eq!(cairn, etcd, "etcdctl {arguments:?}: cairn left, etcd right");
        assert!(cairn.lines().count() >= lines, "{arguments:?}: {cairn}");
    }
}

#[test]
fn script_output_matches_etcd() {
    let mut pair = ServerPair::start(&[]);
    compare_keys(&mut pair);
    compare_transactions(&mut pair);
    compare_watches(&mut pair);
    compare_endpoints(&mut pair);
    compare_compaction(&mut pair);
    compare_leases(&mut pair);
    compare_members(&mut pair);
    compare_downgrades(&mut pair);

    println!("{} commands said the same on both", pair.compared);
    assert!(pair.compared > 90, "only {}", pair.compared);
    // etcd logs some rejected requests as errors.
    for server in &pair.servers[..1] {
        assert!(!server.log().contains("\"level\":\"error\""));
    }
}

/// The cluster keeps its version: an active downgrade job would reject the remaining commands.
fn compare_downgrades(pair: &mut ServerPair) {
    for release in ["3.6", "3.6.0", "3.7", "3.5", "3", "x"] {
        pair.compare(&["downgrade", "validate", release]);
    }
    pair.compare(&["downgrade", "cancel"]);
    pair.compare(&["downgrade", "enable", "3.5"]);

    let [cairn, etcd] = pair.etcdctl.each_ref().map(enable_downgrade_twice);
    assert_eq!(cairn, etcd, "cairn left, etcd right");
    assert!(cairn[1].errors.contains("job in progress"), "{cairn:?}");

    // It prints the cluster version, which a timer may have lowered on one server only.
    let [cairn, etcd] = pair.etcdctl.each_ref().map(|etcdctl| {
        let outcome = etcdctl.masked(&etcdctl.run(&["downgrade", "cancel"]));
        let output = outcome.output.replace("version 3.6", "version 3.7");
        Outcome { output, ..outcome }
    });
    assert_eq!(cairn, etcd, "cairn left, etcd right");
    assert!(cairn.output.contains("version 3.7"), "{cairn:?}");
    pair.compare(&["downgrade"]);
}

/// The outcomes of two requests for the same downgrade. A server lowers its cluster version on a timer, and then calls
/// the target invalid. If that happens between the two, they are repeated.
fn enable_downgrade_twice(etcdctl: &Etcdctl) -> [Outcome; 2] {
    const ATTEMPTS: usize = 100;
    for _ in 0..ATTEMPTS {
        let enable = |()| etcdctl.masked(&etcdctl.run(&["downgrade", "enable", "3.6"]));
        let outcomes = [(); 2].map(enable);
        let is_invalid = |outcome: &Outcome| outcome.errors.contains("invalid downgrade target");
        if !outcomes.iter().any(is_invalid) {
            return outcomes;
        }
        etcdctl.run(&["downgrade", "cancel"]);
        // The same timer raises the version again.
        std::thread::sleep(Duration::from_millis(500));
    }
    panic!("the cluster version was lowered in each of {ATTEMPTS} attempts");
}

fn compare_keys(pair: &mut ServerPair) {
    pair.compare(&["put", "a", "1"]);
    pair.compare(&["put", "a", "2", "--prev-kv"]);
    pair.compare(&["put", "b", "x", "-w", "json"]);
    pair.compare(&["put", "c", "y", "-w", "fields"]);
    pair.compare(&["put", "dir/1", "one"]);
    pair.compare(&["put", "dir/2", "two"]);
    pair.compare(&["put", "dir/3", ""]);
    pair.compare_with_input(&["put", "from-stdin"], "many\nlines\n");

    pair.compare(&["get", "dir/", "--prefix", "--stream"]);
    pair.compare(&["get", "dir/", "--prefix", "--stream", "-w", "json"]);
    pair.compare(&["check", "perf", "--load=none"]);

    pair.compare(&["put", "a", "--ignore-value"]);
    pair.compare(&["put", "none", "--ignore-value"]);
    pair.compare(&["put", "none", "v", "--lease=1234"]);
    pair.compare(&["put", "none", "--ignore-lease", "v"]);
    pair.compare(&["put"]);
    pair.compare(&["put", "", "v"]);

    for format in ["simple", "json", "fields", "table"] {
        pair.compare(&["get", "a", "-w", format]);
        pair.compare(&["get", "dir/", "--prefix", "-w", format]);
        pair.compare(&["get", "nothing", "-w", format]);
    }

    for extra_flags in [
        &["a", "--print-value-only"][..],
        &["a", "--rev=2"],
        &["a", "--rev=900"],
        &["a", "--rev=-1"],
        &["dir/", "--prefix", "--keys-only"],
        &["dir/", "--prefix", "--count-only", "-w", "fields"],
        &["dir/", "--prefix", "--limit=2"],
        &["dir/", "--prefix", "--limit=2", "--order=DESCEND"],
        &[
            "",
            "--from-key",
            "--sort-by=MODIFY",
            "--order=DESCEND",
            "--keys-only",
        ],
        &[
            "",
            "--prefix",
            "--sort-by=VERSION",
            "--order=ASCEND",
            "--keys-only",
        ],
        &["a", "c", "--keys-only"],
        &["c", "a"],
        &["a", "--hex"],
        &["a", "--consistency=s"],
        &["a", "--consistency=x"],
        &["a", "--order=SIDEWAYS"],
        &["a", "--prefix", "--from-key"],
        &[
            "",
            "--prefix",
            "--min-mod-rev=4",
            "--max-mod-rev=6",
            "--keys-only",
        ],
        &[""],
        &[],
    ] {
        let mut arguments = vec!["get"];
        arguments.extend(extra_flags);
        pair.compare(&arguments);
    }

    pair.compare(&["del", "dir/3", "--prev-kv"]);
    pair.compare(&["del", "dir/3"]);
    pair.compare(&["del", "b", "c"]);
    pair.compare(&["del", "dir/", "--prefix", "-w", "json"]);
    pair.compare(&["del", ""]);
}

fn compare_transactions(pair: &mut ServerPair) {
    pair.compare(&["put", "t", "1"]);
    for script in [
        "value(\"t\") = \"1\"\n\nput t 2\nget t\n\nput t 3\n\n",
        "value(\"t\") = \"1\"\n\nput t 2\n\nget t\ndel t\n\n",
        "mod(\"t\") > \"0\"\nver(\"t\") = \"0\"\n\n\n\n\n",
        "create(\"t2\") = \"0\"\n\nput t2 x\nput t3 y\n\n\n",
        "\n\nput t x\nput t y\n\n\n",
        "nonsense\n\n\n\n",
    ] {
        pair.compare_with_input(&["txn"], script);
        pair.compare_with_input(&["txn", "-w", "json"], script);
    }
    pair.compare(&["get", "t", "--prefix", "-w", "json"]);
}

fn compare_watches(pair: &mut ServerPair) {
    pair.compare(&["put", "w/1", "a"]);
    pair.compare(&["put", "w/2", "b"]);
    pair.compare(&["del", "w/1"]);
    pair.compare_first_lines(&["watch", "w/", "--prefix", "--rev=1"], 8);
    pair.compare_first_lines(&["watch", "w/", "--prefix", "--rev=1", "--prev-kv"], 10);
    pair.compare_first_lines(&["watch", "w/1", "--rev=1"], 5);
    pair.compare_first_lines(&["watch", "a", "--rev=1", "-w", "json"], 1);
}

/// Fields of `endpoint status` that may differ: sizes, the share in use, raft's term and indexes.
const VARYING_STATUS_COLUMNS: [usize; 7] = [4, 5, 6, 7, 10, 11, 12];

fn compare_endpoints(pair: &mut ServerPair) {
    pair.compare(&["endpoint", "health"]);
    pair.compare(&["endpoint", "health", "-w", "json"]);
    pair.compare(&["endpoint", "health", "--cluster"]);
    pair.compare(&["endpoint", "hashkv"]);
    pair.compare(&["endpoint", "hashkv", "-w", "json"]);
    pair.compare(&["endpoint", "hashkv", "--rev=3"]);
    pair.compare(&["endpoint", "hashkv", "--rev=9000"]);
    pair.compare(&["endpoint", "status", "-w", "json"]);
    pair.compare(&["endpoint", "status", "-w", "fields"]);

    let status = [0, 1].map(|index| {
        let etcdctl = &pair.etcdctl[index];
        let outcome = etcdctl.masked(&etcdctl.run(&["endpoint", "status"]));
        assert_eq!(outcome.code, 0, "{}", outcome.errors);
        let fields = outcome
            .output
            .trim()
            .split(", ")
            .enumerate()
            .filter(|(column, _)| !VARYING_STATUS_COLUMNS.contains(column));
        fields
            .map(|(_, field)| field.to_owned())
            .collect::<Vec<_>>()
    });
    assert_eq!(status[0], status[1]);

    pair.compare(&["alarm", "list"]);
    pair.compare(&["alarm", "disarm"]);
    pair.compare(&["defrag"]);
    pair.compare(&["move-leader", "8211f1d0f64f3269"]);
    pair.compare(&["move-leader", "xyz"]);
    pair.compare(&["move-leader"]);
}

fn compare_compaction(pair: &mut ServerPair) {
    pair.compare(&["compaction", "3"]);
    pair.compare(&["compaction", "3"]);
    pair.compare(&["compaction", "5", "--physical"]);
    pair.compare(&["compaction", "90000"]);
    pair.compare(&["compaction", "x"]);
    pair.compare(&["compaction"]);
    pair.compare(&["get", "a", "--rev=2"]);
    pair.compare(&["endpoint", "hashkv"]);
    pair.compare_first_lines(&["watch", "a", "--rev=2"], 2);
}

fn compare_leases(pair: &mut ServerPair) {
    pair.compare(&["lease", "list"]);
    pair.compare(&["lease", "grant", "600"]);
    pair.compare(&["lease", "grant", "x"]);

    let ids = pair.nth_word(&["lease", "grant", "1000", "-w", "simple"], 1);
    let option = ids.clone().map(|id| format!("--lease={id}"));
    pair.compare_inserting(&["put", "leased", "v"], &option, 3);
    pair.compare_inserting(&["lease", "timetolive"], &ids, 2);
    pair.compare_inserting(&["lease", "timetolive", "--keys"], &ids, 2);
    pair.compare_inserting(&["lease", "keep-alive", "--once"], &ids, 2);
    pair.compare(&["lease", "list"]);
    pair.compare_inserting(&["lease", "revoke"], &ids, 2);
    pair.compare_inserting(&["lease", "revoke"], &ids, 2);
    pair.compare_inserting(&["lease", "timetolive"], &ids, 2);
    pair.compare_inserting(&["lease", "keep-alive", "--once"], &ids, 2);

    pair.compare(&["get", "leased"]);
    pair.compare(&["lease", "revoke", "xyz"]);
    pair.compare(&["lease", "timetolive"]);
    pair.compare(&["lock", "name", "echo", "held"]);
    // Last, because it expires within seconds: a list could show it on one server only.
    pair.compare(&["lease", "grant", "0"]);
}

fn compare_members(pair: &mut ServerPair) {
    for format in ["simple", "json", "fields", "table"] {
        pair.compare(&["member", "list", "-w", format]);
    }

    pair.compare(&["member", "add"]);
    pair.compare(&["member", "add", "n", "--peer-urls=nonsense"]);
    pair.compare(&["member", "add", "n", "--peer-urls=http://127.0.0.1:2"]);

    let learner = pair.compare_add_learner(&[
        "member",
        "add",
        "n",
        "--learner",
        "--peer-urls=http://127.0.0.1:9",
    ]);
    pair.compare(&[
        "member",
        "add",
        "n2",
        "--learner",
        "--peer-urls=http://127.0.0.1:10",
    ]);
    pair.compare(&["member", "list"]);

    let voter = pair.nth_word(&["endpoint", "status"], 1);
    pair.compare_inserting(&["member", "promote"], &learner, 2);
    pair.compare_inserting(&["member", "promote"], &voter, 2);
    pair.compare_inserting(
        &["member", "update", "--peer-urls=http://127.0.0.1:11"],
        &learner,
        2,
    );
    pair.compare_inserting(&["member", "update", "--peer-urls=x"], &learner, 2);

    pair.compare_inserting(&["member", "remove"], &learner, 2);
    pair.compare_inserting(&["member", "remove"], &learner, 2);
    pair.compare(&["member", "remove", "1234"]);
    pair.compare(&["member", "remove", "xyz"]);
    pair.compare(&["member", "promote", "1234"]);
    pair.compare(&["member", "list"]);
}
