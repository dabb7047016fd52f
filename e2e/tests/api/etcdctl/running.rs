//! Commands that run until they are stopped, and commands that fill a store.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use e2e::{Etcdctl, Process, etcdctl::assert_success, tool};

use super::ServerPair;

/// The timeout of every wait, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn long_running_commands_match_etcd() {
    let mut pair = ServerPair::start(&[]);
    // `compare_first_lines` kills the command after the given number of output lines.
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

    // Create three events, and watch them interactively and with a command that runs for each event.
    pair.compare(&["put", "w/1", "a"]);
    pair.compare(&["put", "w/1", "b"]);
    pair.compare(&["del", "w/1"]);
    let watch_history = "watch w/1 --rev=1\n";
    // The numbers count output lines: each event prints its type, key and value, and a deletion has no value.
    pair.compare_first_lines_with_input(&["watch", "--interactive"], watch_history, 8);
    let watch_with_prev_kv = "watch w/1 --rev=1 --prev-kv\n";
    pair.compare_first_lines_with_input(&["watch", "-i"], watch_with_prev_kv, 13);
    pair.compare_with_input(&["watch", "-i"], "nonsense\n");
    pair.compare_with_input(&["watch", "-i"], "");
    let script = "echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE";
    pair.compare_first_lines(&["watch", "w/1", "--rev=1", "--", "sh", "-c", script], 12);
    pair.compare(&["watch"]);
    pair.compare(&["watch", "w/1", "--rev=x"]);

    // `keep-alive` runs until it is killed. Compare its first renewal.
    let ids = pair.run_for_lease_ids(&["lease", "grant", "600"]);
    let renewals = [0, 1].map(|index| {
        let etcdctl = &pair.etcdctl[index];
        let output = etcdctl.run_until(&["lease", "keep-alive", &ids[index]], 1);
        output.replace(&ids[index], "ID")
    });
    assert_eq!(renewals[0], renewals[1]);
    assert_eq!(renewals[0], "lease ID keepalived with TTL(600)\n");
}

/// The etcdctl binary and the source and destination URLs for `etcdctl make-mirror`.
struct Mirror {
    etcdctl_binary: PathBuf,
    source_url: String,
    destination_url: String,
}

impl Mirror {
    fn start(&self, log: &Path, extra_flags: &[&str]) -> Process {
        let destination = self.destination_url.trim_start_matches("http://");
        let arguments = [&["make-mirror", destination][..], extra_flags].concat();
        let env = [("ETCDCTL_ENDPOINTS", self.source_url.as_str())];
        Process::spawn(Command::new(&self.etcdctl_binary), log, &arguments, &env)
    }

    /// Waits until `etcdctl get` of the prefix prints `expected` at the destination.
    fn wait_for(&self, prefix: &str, expected: &str) {
        let destination = Etcdctl::new(&self.etcdctl_binary, &self.destination_url);
        let began = Instant::now();
        loop {
            let found = assert_success(destination.run(&["get", prefix, "--prefix"]));
            if found == expected {
                return;
            }
            assert!(began.elapsed() < TIMEOUT, "{found:?}, not {expected:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

#[test]
fn make_mirror_works_in_both_directions() {
    let pair = ServerPair::start(&[]);
    let etcdctl_binary = tool("etcdctl");
    let folder = tempfile::tempdir().unwrap();
    // Mirror from Cairn (0) to etcd (1), then from etcd to Cairn.
    for (from, to) in [(0, 1), (1, 0)] {
        let mirror = Mirror {
            etcdctl_binary: etcdctl_binary.clone(),
            source_url: pair.servers[from].url().to_owned(),
            destination_url: pair.servers[to].url().to_owned(),
        };
        let source = &pair.etcdctl[from];
        let prefix = format!("from-{from}/");
        let key = |name: &str| format!("{prefix}{name}");
        assert_success(source.run(&["put", &key("before"), "1"]));

        // The mirror first copies the existing key, under another prefix.
        let copy_prefix = format!("copy-{from}/");
        let prefixes = [
            format!("--prefix={prefix}"),
            format!("--dest-prefix={copy_prefix}"),
        ];
        let prefixes = prefixes.each_ref().map(String::as_str);
        let _running = mirror.start(&folder.path().join(format!("{from}")), &prefixes);
        mirror.wait_for(&copy_prefix, &format!("{copy_prefix}before\n1\n"));

        // It then follows a transaction and a deletion. The script's empty lines mean no condition and no else branch.
        let script = format!("\nput {prefix}a 2\nput {prefix}b 3\n\n\n");
        assert_success(source.run_with_input(&["txn"], &script));
        assert_success(source.run(&["del", &key("before")]));
        mirror.wait_for(
            &copy_prefix,
            &format!("{copy_prefix}a\n2\n{copy_prefix}b\n3\n"),
        );
    }
}

#[test]
fn full_store_output_matches_etcd() {
    let mut pair = ServerPair::start(&["--quota-backend-bytes=8388608"]);
    let value = "v".repeat(1 << 20);
    // Put values of 1 MiB until the quota of 8 MiB refuses one.
    let refused = [0, 1].map(|index| {
        let etcdctl = &pair.etcdctl[index];
        for n in 0..64 {
            let put = etcdctl.run_with_input(&["put", &format!("big/{n}")], &value);
            if put.code != 0 {
                return etcdctl.masked(&put);
            }
        }
        panic!("64 MiB fit into 8");
    });
    assert_eq!(refused[0], refused[1], "cairn left, etcd right");

    // The other formats are left out: they show the revision, and the servers accept different numbers of puts.
    for format in ["simple", "table"] {
        pair.compare(&["alarm", "list", "-w", format]);
    }
    pair.compare(&["put", "small", "v"]);
    pair.compare(&["lease", "grant", "60"]);
    pair.compare_with_input(&["txn"], "\nput small v\n\n\n");
    pair.compare(&["get", "small"]);
    pair.compare(&["endpoint", "health"]);
    pair.compare(&["endpoint", "health", "-w", "json"]);

    // Recover: delete the keys, compact at the current revision, defragment, and disarm the alarm.
    for etcdctl in &pair.etcdctl {
        assert_success(etcdctl.run(&["del", "big/", "--prefix"]));
        // Read a missing key, only for the revision in the response header.
        let found = assert_success(etcdctl.run(&["get", "none", "-w", "fields"]));
        let revision = found
            .lines()
            .find(|line| line.starts_with("\"Revision\""))
            .unwrap()
            .rsplit(' ')
            .next()
            .unwrap()
            .to_owned();
        assert_success(etcdctl.run(&["compaction", &revision, "--physical"]));
    }

    pair.compare(&["defrag"]);
    pair.compare(&["alarm", "disarm"]);
    // A second disarm finds no alarm.
    pair.compare(&["alarm", "disarm"]);
    pair.compare(&["alarm", "list"]);
    pair.compare(&["put", "small", "v"]);
    pair.compare(&["endpoint", "health"]);
}
