//! Runs the same etcdctl commands against Cairn and etcd. Outputs, errors and exit codes must be equal, except for IDs,
//! sizes, times and raft's counters, which are masked.

mod clusters;
mod formats;
mod running;

use std::time::Duration;

use e2e::{Etcdctl, Kind, Server, etcdctl::Outcome, tool};

/// A Cairn server and an etcd server, each with an etcdctl. In every pair, Cairn has index 0 and etcd index 1.
struct ServerPair {
    _folder: tempfile::TempDir,
    servers: [Server; 2],
    etcdctl: [Etcdctl; 2],
    /// The number of commands compared so far.
    compared_count: usize,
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
            compared_count: 0,
        }
    }

    /// Runs a command against both servers and compares the outcomes. Returns Cairn's.
    fn compare(&mut self, arguments: &[&str]) -> Outcome {
        self.compare_with_input(arguments, "")
    }

    /// Like `compare`, with `input` on etcdctl's standard input.
    fn compare_with_input(&mut self, arguments: &[&str], input: &str) -> Outcome {
        let [cairn, etcd] = [0, 1].map(|index| {
            let etcdctl = &self.etcdctl[index];
            etcdctl.masked(&etcdctl.run_with_input(arguments, input))
        });
        self.compared_count += 1;
        assert_eq!(
            cairn, etcd,
            "etcdctl {arguments:?}: cairn left, etcd right\n{}\n{}",
            cairn.output, etcd.output
        );
        cairn
    }

    /// Compares a subcommand such as `lease revoke`, followed by each server's own lease or member ID.
    fn compare_with_id(&mut self, arguments: &[&str], ids: &[String; 2]) -> Outcome {
        let after_subcommand = 2;
        self.compare_with_argument_at(arguments, ids, after_subcommand)
    }

    /// Compares a command with one argument that differs between the servers. It is inserted at `position`.
    fn compare_with_argument_at(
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
        self.compared_count += 1;
        assert_eq!(cairn, etcd, "etcdctl {arguments:?}: cairn left, etcd right");
        cairn
    }

    /// Runs a command against each server, and returns word `n` (from 0) of each output.
    fn run_for_nth_word(&self, arguments: &[&str], n: usize) -> [String; 2] {
        [0, 1].map(|index| {
            let output = self.etcdctl[index].run(arguments).output;
            let word = output.split_whitespace().nth(n);
            word.unwrap_or_else(|| panic!("{arguments:?}: {output}"))
                .trim_end_matches(',')
                .to_owned()
        })
    }

    /// The ID of each server's only voting member, which is the second column of `endpoint status`.
    fn voter_ids(&self) -> [String; 2] {
        self.run_for_nth_word(&["endpoint", "status"], 1)
    }

    /// Grants a lease on each server with these arguments, and returns the IDs from "lease ID granted".
    fn run_for_lease_ids(&self, arguments: &[&str]) -> [String; 2] {
        self.run_for_nth_word(arguments, 1)
    }

    /// Compares a command that adds a learner, and returns the learner's ID on each server. Member lists are sorted by
    /// ID, so the learner is removed and added again until its random ID sorts after the voter's on both servers.
    fn compare_add_learner(&mut self, arguments: &[&str]) -> [String; 2] {
        let voter_ids = self.voter_ids();
        let parse_id = |id: &str| u64::from_str_radix(id, 16).unwrap();
        let learners = [0, 1].map(|index| {
            let etcdctl = &self.etcdctl[index];
            loop {
                let added = etcdctl.run(arguments);
                if added.errors.contains("member not found") {
                    // The new learner got the ID of the one that was just removed.
                    // IDs are derived from the current second, and a removed ID cannot be reused.
                    std::thread::sleep(Duration::from_secs(1));
                    continue;
                }

                let list = etcdctl.run(&["member", "list"]).output;
                let ids = list.lines().filter_map(|line| line.split(',').next());
                let learner = ids
                    .into_iter()
                    .find(|id| **id != *voter_ids[index])
                    .unwrap_or_else(|| panic!("{added:?}"))
                    .to_owned();
                // Member lists are sorted by ID. They are comparable only if the learner comes last on both servers.
                if parse_id(&learner) > parse_id(&voter_ids[index]) {
                    return (etcdctl.masked(&added), learner);
                }
                let removed = etcdctl.run(&["member", "remove", &learner]);
                assert_eq!(removed.code, 0, "{removed:?}");
            }
        });

        let [(cairn, cairn_learner), (etcd, etcd_learner)] = learners;
        self.compared_count += 1;
        assert_eq!(cairn, etcd, "etcdctl {arguments:?}: cairn left, etcd right");
        [cairn_learner, etcd_learner]
    }

    /// Compares the first `lines` lines of output of a command that does not exit by itself, such as `watch`.
    fn compare_first_lines(&mut self, arguments: &[&str], lines: usize) {
        self.compare_first_lines_with_input(arguments, "", lines);
    }

    fn compare_first_lines_with_input(&mut self, arguments: &[&str], input: &str, lines: usize) {
        let [cairn, etcd] = [0, 1].map(|index| {
            let output = self.etcdctl[index].run_until_with_input(arguments, input, lines);
            // Wrap the output in an `Outcome`, so that its IDs and times can be masked.
            let outcome = Outcome {
                code: 0,
                output,
                errors: String::new(),
            };
            self.etcdctl[index].masked(&outcome).output
        });
        self.compared_count += 1;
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

    println!("{} commands said the same on both", pair.compared_count);
    assert!(pair.compared_count > 90, "only {}", pair.compared_count);
    // Cairn must log no error. etcd's log is not checked, because it logs some rejected requests as errors.
    let [cairn, _] = &pair.servers;
    assert!(!cairn.log().contains("\"level\":\"error\""));
}

/// Compares the downgrade commands, and cancels the downgrade at the end so that the cluster keeps its version.
fn compare_downgrades(pair: &mut ServerPair) {
    for release in ["3.6", "3.6.0", "3.7", "3.5", "3", "x"] {
        pair.compare(&["downgrade", "validate", release]);
    }
    pair.compare(&["downgrade", "cancel"]);
    pair.compare(&["downgrade", "enable", "3.5"]);

    // The second request for a downgrade must be refused, because the first is in progress.
    let [cairn, etcd] = pair.etcdctl.each_ref().map(enable_downgrade_twice);
    assert_eq!(cairn, etcd, "cairn left, etcd right");
    assert!(cairn[1].errors.contains("job in progress"), "{cairn:?}");

    // `cancel` prints the cluster version, which only one of the servers may have lowered to 3.6 so far.
    let [cairn, etcd] = pair.etcdctl.each_ref().map(|etcdctl| {
        let outcome = etcdctl.masked(&etcdctl.run(&["downgrade", "cancel"]));
        let output = outcome.output.replace("version 3.6", "version 3.7");
        Outcome { output, ..outcome }
    });
    assert_eq!(cairn, etcd, "cairn left, etcd right");
    assert!(cairn.output.contains("version 3.7"), "{cairn:?}");
    pair.compare(&["downgrade"]);
}

/// Requests the same downgrade twice, and returns both outcomes. After the first request, a timer lowers the cluster
/// version, which makes the target invalid. If that happens before the second request, both are repeated.
fn enable_downgrade_twice(etcdctl: &Etcdctl) -> [Outcome; 2] {
    const ATTEMPTS: usize = 100;
    for _ in 0..ATTEMPTS {
        let enable = || etcdctl.masked(&etcdctl.run(&["downgrade", "enable", "3.6"]));
        let outcomes = [enable(), enable()];
        let is_invalid = |outcome: &Outcome| outcome.errors.contains("invalid downgrade target");
        if !outcomes.iter().any(is_invalid) {
            return outcomes;
        }
        etcdctl.run(&["downgrade", "cancel"]);
        // Give the server time to raise the cluster version again.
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
    // An invalid load for the benchmark.
    pair.compare(&["check", "perf", "--load=none"]);

    // A valid put that keeps the value. Then invalid puts: the key or the lease does not exist, or no key is given.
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

    // Each option of `get`, including invalid values and combinations.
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
    // A script has three sections, each ended by an empty line: comparisons, success operations, failure operations.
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
    // The last argument is the number of output lines to compare.
    pair.compare_first_lines(&["watch", "w/", "--prefix", "--rev=1"], 8);
    pair.compare_first_lines(&["watch", "w/", "--prefix", "--rev=1", "--prev-kv"], 10);
    pair.compare_first_lines(&["watch", "w/1", "--rev=1"], 5);
    pair.compare_first_lines(&["watch", "a", "--rev=1", "-w", "json"], 1);
}

/// The columns of `endpoint status` that may differ between the servers: database sizes, share in use and quota
/// (4 to 7), and raft term, index and applied index (10 to 12).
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

    // The plain status line must be equal in all columns that do not vary.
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
    // Invalid targets: an unknown member, a malformed ID, and none.
    pair.compare(&["move-leader", "8211f1d0f64f3269"]);
    pair.compare(&["move-leader", "xyz"]);
    pair.compare(&["move-leader"]);
}

fn compare_compaction(pair: &mut ServerPair) {
    // Valid compactions, a repeated one, one in the future and malformed ones. Then reads of compacted history.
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

    // Attach a key to a lease and use the lease. Then revoke it, and repeat the commands on the missing lease.
    let ids = pair.run_for_lease_ids(&["lease", "grant", "1000", "-w", "simple"]);
    let lease_options = ids.clone().map(|id| format!("--lease={id}"));
    let lease_flag_position = 3;
    pair.compare_with_argument_at(&["put", "leased", "v"], &lease_options, lease_flag_position);
    pair.compare_with_id(&["lease", "timetolive"], &ids);
    pair.compare_with_id(&["lease", "timetolive", "--keys"], &ids);
    pair.compare_with_id(&["lease", "keep-alive", "--once"], &ids);
    pair.compare(&["lease", "list"]);
    pair.compare_with_id(&["lease", "revoke"], &ids);
    pair.compare_with_id(&["lease", "revoke"], &ids);
    pair.compare_with_id(&["lease", "timetolive"], &ids);
    pair.compare_with_id(&["lease", "keep-alive", "--once"], &ids);

    pair.compare(&["get", "leased"]);
    pair.compare(&["lease", "revoke", "xyz"]);
    pair.compare(&["lease", "timetolive"]);
    pair.compare(&["lock", "name", "echo", "held"]);
    // A lease with TTL 0 expires within seconds. It comes last, so that no list can show it on only one server.
    pair.compare(&["lease", "grant", "0"]);
}

fn compare_members(pair: &mut ServerPair) {
    for format in ["simple", "json", "fields", "table"] {
        pair.compare(&["member", "list", "-w", format]);
    }

    // Invalid additions: no name, a malformed peer URL, and the peer URL of the existing member.
    pair.compare(&["member", "add"]);
    pair.compare(&["member", "add", "n", "--peer-urls=nonsense"]);
    pair.compare(&["member", "add", "n", "--peer-urls=http://127.0.0.1:2"]);

    // The first learner is accepted. The second exceeds the limit of one learner.
    let learner_ids = pair.compare_add_learner(&[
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

    // Neither a learner that never started nor a voter can be promoted.
    let voter_ids = pair.voter_ids();
    pair.compare_with_id(&["member", "promote"], &learner_ids);
    pair.compare_with_id(&["member", "promote"], &voter_ids);
    pair.compare_with_id(
        &["member", "update", "--peer-urls=http://127.0.0.1:11"],
        &learner_ids,
    );
    pair.compare_with_id(&["member", "update", "--peer-urls=x"], &learner_ids);

    // Only the first removal succeeds. The later commands name a removed, unknown or malformed ID.
    pair.compare_with_id(&["member", "remove"], &learner_ids);
    pair.compare_with_id(&["member", "remove"], &learner_ids);
    pair.compare(&["member", "remove", "1234"]);
    pair.compare(&["member", "remove", "xyz"]);
    pair.compare(&["member", "promote", "1234"]);
    pair.compare(&["member", "list"]);
}
