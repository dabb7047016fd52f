//! Commands that run until they are stopped, and commands that fill a store.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use e2e::{Etcdctl, Process, etcdctl::ok, tool};

use super::ServerPair;

/// How long anything may take on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn long_running_commands_match_etcd() {
    let mut pair = ServerPair::start(&[]);
    pair.compare_first_lines(&["lock", "l/1"], 1);
    pair.compare(&["lock", "l/2", "echo", "held"]);
    pair.compare(&["lock", "l/3", "--ttl=5", "sh", "-c", "exit 3"]);
    pair.compare(&["lock", "l/4", "--ttl=x"]);
    pair.compare(&["lock"]);

    pair.compare_first_lines(&["elect", "e", "me"], 2);
    // The killed candidate stays leader until its lease expires.
    pair.compare_first_lines(&["elect", "e", "--listen"], 2);
    pair.compare(&["elect", "e"]);
    pair.compare(&["elect"]);

    pair.compare(&["put", "w/1", "a"]);
    pair.compare(&["put", "w/1", "b"]);
    pair.compare(&["del", "w/1"]);
    let all = "watch w/1 --rev=1\n";
    pair.compare_first_lines_with_input(&["watch", "--interactive"], all, 8);
    let before = "watch w/1 --rev=1 --prev-kv\n";
    pair.compare_first_lines_with_input(&["watch", "-i"], before, 13);
    pair.compare_with_input(&["watch", "-i"], "nonsense\n");
    pair.compare_with_input(&["watch", "-i"], "");
    let script = "echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE";
    pair.compare_first_lines(&["watch", "w/1", "--rev=1", "--", "sh", "-c", script], 12);
    pair.compare(&["watch"]);
    pair.compare(&["watch", "w/1", "--rev=x"]);

    let ids = pair.nth_word(&["lease", "grant", "600"], 1);
    let renewals = [0, 1].map(|index| {
        let etcdctl = &pair.etcdctl[index];
        let output = etcdctl.run_until(&["lease", "keep-alive", &ids[index]], 1);
        output.replace(&ids[index], "ID")
    });
    assert_eq!(renewals[0], renewals[1]);
    assert_eq!(renewals[0], "lease ID keepalived with TTL(600)\n");
}

/// A running mirror, with its source and destination.
struct Mirror {
    etcdctl: PathBuf,
    from: String,
    to: String,
}

impl Mirror {
    fn start(&self, log: &Path, extra_flags: &[&str]) -> Process {
        let to = self.to.trim_start_matches("http://");
        let arguments = [&["make-mirror", to][..], extra_flags].concat();
        let env = [("ETCDCTL_ENDPOINTS", self.from.as_str())];
        Process::spawn(Command::new(&self.etcdctl), log, &arguments, &env)
    }

    fn wait_for(&self, prefix: &str, expected: &str) {
        let to = Etcdctl::new(&self.etcdctl, &self.to);
        let began = Instant::now();
        loop {
            let found = ok(to.run(&["get", prefix, "--prefix"]));
            if found == expected {
                return;
            }
            assert!(began.elapsed() < LIMIT, "{found:?}, not {expected:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

#[test]
fn make_mirror_works_in_both_directions() {
    let pair = ServerPair::start(&[]);
    let etcdctl = tool("etcdctl");
    let folder = tempfile::tempdir().unwrap();
    for (from, to) in [(0, 1), (1, 0)] {
        let mirror = Mirror {
            etcdctl: etcdctl.clone(),
            from: pair.servers[from].url().to_owned(),
            to: pair.servers[to].url().to_owned(),
        };
        let source = &pair.etcdctl[from];
        let prefix = format!("from-{from}/");
        let key = |name: &str| format!("{prefix}{name}");
        ok(source.run(&["put", &key("before"), "1"]));

        let copy = format!("copy-{from}/");
        let prefixes = [
            format!("--prefix={prefix}"),
            format!("--dest-prefix={copy}"),
        ];
        let prefixes = prefixes.each_ref().map(String::as_str);
        let _running = mirror.start(&folder.path().join(format!("{from}")), &prefixes);
        mirror.wait_for(&copy, &format!("{copy}before\n1\n"));

        let script = format!("\nput {0}a 2\nput {0}b 3\n\n\n", prefix);
        ok(source.run_with(&["txn"], &format!("\n{}", script.trim_start_matches('\n'))));
        ok(source.run(&["del", &key("before")]));
        mirror.wait_for(&copy, &format!("{copy}a\n2\n{copy}b\n3\n"));
    }
}

#[test]
fn full_store_output_matches_etcd() {
    let mut pair = ServerPair::start(&["--quota-backend-bytes=8388608"]);
    let value = "v".repeat(1 << 20);
    let refused = [0, 1].map(|index| {
        let etcdctl = &pair.etcdctl[index];
        for n in 0..64 {
            let put = etcdctl.run_with(&["put", &format!("big/{n}")], &value);
            if put.code != 0 {
                return etcdctl.masked(&put);
            }
        }
        panic!("64 MiB fit into 8");
    });
    assert_eq!(refused[0], refused[1], "cairn left, etcd right");

    // The other formats show how many writes succeeded on each server before the alarm.
    for format in ["simple", "table"] {
        pair.compare(&["alarm", "list", "-w", format]);
    }
    pair.compare(&["put", "small", "v"]);
    pair.compare(&["lease", "grant", "60"]);
    pair.compare_with_input(&["txn"], "\nput small v\n\n\n");
    pair.compare(&["get", "small"]);
    pair.compare(&["endpoint", "health"]);
    pair.compare(&["endpoint", "health", "-w", "json"]);

    for etcdctl in &pair.etcdctl {
        ok(etcdctl.run(&["del", "big/", "--prefix"]));
        let found = ok(etcdctl.run(&["get", "none", "-w", "fields"]));
        let revision = found
            .lines()
            .find(|line| line.starts_with("\"Revision\""))
            .unwrap()
            .rsplit(' ')
            .next()
            .unwrap()
            .to_owned();
        ok(etcdctl.run(&["compaction", &revision, "--physical"]));
    }

    pair.compare(&["defrag"]);
    pair.compare(&["alarm", "disarm"]);
    pair.compare(&["alarm", "disarm"]);
    pair.compare(&["alarm", "list"]);
    pair.compare(&["put", "small", "v"]);
    pair.compare(&["endpoint", "health"]);
}
