//! Every command in every format.

use std::time::Instant;

use bytes::Bytes;
use e2e::{client::LIMIT, etcdctl::Outcome};
use prost::Message;
use proto::etcdserverpb::ResponseHeader;

use super::ServerPair;

const FORMATS: [&str; 4] = ["simple", "json", "fields", "table"];
/// The TTL of leases in seconds, and how much of it may elapse during a test.
const TTL: i64 = 6000;
const MAX_ELAPSED: i64 = 600;

#[test]
fn output_matches_etcd_in_every_format() {
    let mut pair = ServerPair::start(&["--bcrypt-cost=4"]);
    for format in FORMATS {
        let format_flag = format!("--write-out={format}");
        compare_keys(&mut pair, &format_flag);
        compare_leases(&mut pair, &format_flag);
        compare_users(&mut pair, &format_flag);
        compare_members(&mut pair, &format_flag);
        compare_maintenance(&mut pair, &format_flag);
    }
    println!("{} commands said the same on both", pair.compared);
    assert!(pair.compared > 250, "only {}", pair.compared);
}

fn compare_keys(pair: &mut ServerPair, format_flag: &str) {
    pair.compare(&["put", "k/1", "a", format_flag]);
    pair.compare(&["put", "k/1", "b", "--prev-kv", format_flag]);
    pair.compare(&["put", "k/2", "c", format_flag]);

    pair.compare(&["get", "k/", "--prefix", format_flag]);
    pair.compare(&["get", "k/", "--prefix", "--keys-only", format_flag]);
    pair.compare(&["get", "k/", "--prefix", "--count-only", format_flag]);
    pair.compare(&["get", "k/1", "--print-value-only", format_flag]);
    pair.compare(&["get", "k/1", "--hex", format_flag]);
    pair.compare(&["get", "none", format_flag]);
    pair.compare(&["get", "k/1", "--rev=100000", format_flag]);

    for script in [
        "value(\"k/1\") = \"b\"\n\nput k/1 d\nget k/ --prefix\ndel k/2 --prev-kv\n\n\n\n",
        "value(\"k/1\") = \"b\"\n\nput k/1 d\n\nget k/1\ndel none\n\n",
    ] {
        pair.compare_with_input(&["txn", format_flag], script);
        pair.compare_with_input(&["txn", "--interactive", format_flag], script);
    }

    pair.compare(&["del", "k/", "--prefix", "--prev-kv", format_flag]);
    pair.compare(&["del", "k/", "--prefix", format_flag]);
    pair.compare(&["compaction", "2", format_flag]);
    pair.compare(&["compaction", "0", format_flag]);
}

/// Masks the remaining TTL of a lease, because the two servers are not queried at the same moment.
fn mask_ttl(outcome: &Outcome) -> Outcome {
    let mut output = String::new();
    let mut word = String::new();
    for c in outcome.output.chars().chain(['\n']) {
        if c.is_ascii_digit() {
            word.push(c);
            continue;
        }
        match word.parse::<i64>() {
            Ok(ttl) if (TTL - MAX_ELAPSED..=TTL).contains(&ttl) => output.push_str("TTL"),
            _ => output.push_str(&word),
        }
        word.clear();
        output.push(c);
    }
    Outcome {
        output,
        ..outcome.clone()
    }
}

fn compare_leases(pair: &mut ServerPair, format_flag: &str) {
    pair.compare(&["lease", "grant", &TTL.to_string(), format_flag]);
    let ids = pair.nth_word(&["lease", "grant", &TTL.to_string()], 1);
    let options = ids.clone().map(|id| format!("--lease={id}"));
    // Only one key: etcd lists several in random order.
    pair.compare_inserting(&["put", "leased", "v", format_flag], &options, 3);

    for arguments in [
        &["lease", "timetolive", "ID", format_flag][..],
        &["lease", "timetolive", "ID", "--keys", format_flag],
        &["lease", "keep-alive", "ID", "--once", format_flag],
    ] {
        let [cairn, etcd] = [0, 1].map(|index| {
            let fill_in_id = |argument: &&str| match *argument {
                "ID" => ids[index].clone(),
                argument => argument.to_owned(),
            };
            let arguments: Vec<String> = arguments.iter().map(fill_in_id).collect();
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let etcdctl = &pair.etcdctl[index];
            mask_ttl(&etcdctl.masked(&etcdctl.run(&arguments)))
        });
        pair.compared += 1;
        assert_eq!(cairn, etcd, "etcdctl {arguments:?}: cairn left, etcd right");
    }

    pair.compare(&["get", "leased", "--prefix", format_flag]);
    pair.compare_inserting(&["lease", "revoke", format_flag], &ids, 2);
    pair.compare_inserting(&["lease", "revoke", format_flag], &ids, 2);
    pair.compare_inserting(&["lease", "timetolive", format_flag], &ids, 2);
    pair.compare_inserting(&["lease", "keep-alive", "--once", format_flag], &ids, 2);

    // Revoke the remaining lease from above, so that each format starts from the same state.
    let remaining_ids = pair.nth_word(&["lease", "list"], 3);
    pair.compare(&["lease", "list", format_flag]);
    pair.compare_inserting(&["lease", "revoke", format_flag], &remaining_ids, 2);
    pair.compare(&["lease", "list", format_flag]);
}

fn compare_users(pair: &mut ServerPair, format_flag: &str) {
    pair.compare(&["auth", "status", format_flag]);
    pair.compare(&["auth", "enable", format_flag]);

    pair.compare(&["role", "add", "r", format_flag]);
    pair.compare(&["role", "add", "r", format_flag]);
    pair.compare(&[
        "role",
        "grant-permission",
        "r",
        "readwrite",
        "a",
        format_flag,
    ]);
    pair.compare(&[
        "role",
        "grant-permission",
        "r",
        "read",
        "b",
        "c",
        format_flag,
    ]);
    pair.compare(&[
        "role",
        "grant-permission",
        "r",
        "write",
        "d",
        "--prefix",
        format_flag,
    ]);
    pair.compare(&[
        "role",
        "grant-permission",
        "r",
        "sideways",
        "d",
        format_flag,
    ]);
    pair.compare(&["role", "get", "r", format_flag]);
    pair.compare(&["role", "get", "none", format_flag]);
    pair.compare(&["role", "list", format_flag]);

    pair.compare(&["user", "add", "u", "--new-user-password=pw", format_flag]);
    pair.compare(&["user", "add", "u", "--new-user-password=pw", format_flag]);
    pair.compare(&["user", "add", "n", "--no-password", format_flag]);
    pair.compare(&["user", "add", "", "--no-password", format_flag]);
    pair.compare(&["user", "grant-role", "u", "r", format_flag]);
    pair.compare(&["user", "grant-role", "u", "none", format_flag]);
    pair.compare(&["user", "grant-role", "none", "r", format_flag]);
    pair.compare(&["user", "get", "u", format_flag]);
    pair.compare(&["user", "get", "u", "--detail", format_flag]);
    pair.compare(&["user", "get", "none", format_flag]);
    pair.compare(&["user", "list", format_flag]);
    pair.compare_with_input(
        &["user", "passwd", "u", "--interactive=false", format_flag],
        "new\n",
    );

    pair.compare(&["user", "revoke-role", "u", "r", format_flag]);
    pair.compare(&["user", "revoke-role", "u", "r", format_flag]);
    pair.compare(&["user", "delete", "u", format_flag]);
    pair.compare(&["user", "delete", "n", format_flag]);
    pair.compare(&["user", "delete", "n", format_flag]);

    pair.compare(&["role", "revoke-permission", "r", "b", "c", format_flag]);
    pair.compare(&["role", "revoke-permission", "r", "b", "c", format_flag]);
    pair.compare(&["role", "delete", "r", format_flag]);
    pair.compare(&["role", "delete", "r", format_flag]);
    pair.compare(&["auth", "disable", format_flag]);
}

fn compare_members(pair: &mut ServerPair, format_flag: &str) {
    pair.compare(&["member", "list", format_flag]);
    pair.compare(&["member", "list", "--consistency=s", format_flag]);
    let url = "--peer-urls=http://127.0.0.1:9";
    let learner = pair.compare_add_learner(&["member", "add", "n", "--learner", url, format_flag]);
    pair.compare(&["member", "list", format_flag]);
    pair.compare_inserting(&["member", "promote", format_flag], &learner, 2);
    let new_url = "--peer-urls=http://127.0.0.1:11";
    pair.compare_inserting(&["member", "update", new_url, format_flag], &learner, 2);
    pair.compare_inserting(&["member", "remove", format_flag], &learner, 2);
    pair.compare_inserting(&["member", "remove", format_flag], &learner, 2);
}

fn compare_maintenance(pair: &mut ServerPair, format_flag: &str) {
    if !format_flag.ends_with("table") {
        // The width of the table depends on the measured time.
        pair.compare(&["endpoint", "health", format_flag]);
    }

    pair.compare(&["alarm", "list", format_flag]);
    pair.compare(&["alarm", "disarm", format_flag]);
    pair.compare(&["defrag", format_flag]);
    pair.compare(&["move-leader", "1234", format_flag]);

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("snapshot.db");
    let [cairn, etcd] = [0, 1].map(|index| {
        let saved =
            pair.etcdctl[index].run(&["snapshot", "save", file.to_str().unwrap(), format_flag]);
        assert!(file.metadata().unwrap().len() > 0);
        saved
    });
    assert_eq!(cairn, etcd, "snapshot save");
    pair.compared += 1;
    pair.compare(&["snapshot", "save", format_flag]);
}

/// The status columns that must be equal: all except sizes and raft counters.
const EQUAL_STATUS_COLUMNS: [usize; 11] = [0, 1, 2, 3, 7, 8, 9, 13, 14, 15, 16];

#[test]
fn status_table_matches_etcd() {
    let mut pair = ServerPair::start(&[]);
    pair.compare(&["put", "k", "v"]);
    for format in FORMATS {
        pair.compare(&["endpoint", "hashkv", "-w", format]);
    }

    let rows = |index: usize| -> Vec<Vec<String>> {
        let etcdctl = &pair.etcdctl[index];
        let printed = etcdctl.masked(&etcdctl.run(&["endpoint", "status", "-w", "table"]));
        assert_eq!(printed.code, 0, "{printed:?}");
        let rows = printed.output.lines().filter(|line| line.contains('│'));
        let row = |line: &str| -> Vec<String> {
            let cells = line
                .trim_matches('│')
                .split('│')
                .enumerate()
                .filter(|(index, _)| EQUAL_STATUS_COLUMNS.contains(index));
            cells.map(|(_, cell)| cell.trim().to_owned()).collect()
        };
        rows.map(row).collect()
    };

    // Each server records its storage version some time after its start.
    let began = Instant::now();
    let mut printed = [rows(0), rows(1)];
    while printed[0] != printed[1] && began.elapsed() < LIMIT {
        printed = [rows(0), rows(1)];
    }
    let rows = printed;
    assert_eq!(rows[0], rows[1], "cairn left, etcd right");
    assert!(rows[0].len() == 2 && rows[0][0].len() > 8, "{rows:?}");
}

/// Splits a response into its header, without the term, and the rest.
fn split_header(mut response: Bytes) -> (ResponseHeader, Bytes) {
    // Field 1, a message.
    assert_eq!(response.first(), Some(&0x0a));
    let length = usize::from(response[1]);
    assert!(length < 128, "a header is short");
    let mut rest = response.split_off(2 + length);
    let mut header = ResponseHeader::decode(response.split_off(2)).unwrap();
    header.raft_term = 0;
    // Some outputs end with a newline.
    if rest.ends_with(b"\n") {
        rest.truncate(rest.len() - 1);
    }
    (header, rest)
}

#[test]
fn protobuf_output_matches_etcd() {
    let pair = ServerPair::start(&["--bcrypt-cost=4"]);
    let mut protobuf_responses = 0;

    for arguments in [
        &["put", "k/1", "a"][..],
        &["put", "k/1", "b", "--prev-kv"],
        &["put", "k/2", "c"],
        &["get", "k/", "--prefix"],
        &["get", "k/1"],
        &["get", "none"],
        &["get", "k/", "--prefix", "--limit=1"],
        &["get", "k/", "--prefix", "--count-only"],
        &["del", "k/2", "--prev-kv"],
        &["del", "k/2"],
        &["get", "k/1", "--rev=900"],
        &["member", "list"],
        &["role", "add", "r"],
        &["role", "grant-permission", "r", "readwrite", "a"],
        &["role", "get", "r"],
        &["role", "list"],
        &["user", "add", "u", "--no-password"],
        &["user", "grant-role", "u", "r"],
        &["user", "get", "u"],
        &["user", "list"],
        &["auth", "status"],
        &["alarm", "list"],
        &["lease", "list"],
        &["lease", "grant", "x"],
        &["endpoint", "health"],
        &["endpoint", "status"],
        &["endpoint", "hashkv"],
    ] {
        let arguments = [arguments, &["--write-out=protobuf"]].concat();
        let [cairn, etcd] = [0, 1].map(|index| pair.etcdctl[index].run_bytes(&arguments));
        assert_eq!(cairn.0, etcd.0, "{arguments:?}");
        if etcd.1.first() != Some(&0x0a) {
            // Not every command supports this format.
            assert_eq!(cairn.1, etcd.1, "{arguments:?}");
            continue;
        }
        protobuf_responses += 1;
        let [cairn, etcd] = [cairn.1, etcd.1].map(|response| split_header(response.into()));
        assert_eq!(cairn, etcd, "{arguments:?}: cairn left, etcd right");
    }
    assert!(protobuf_responses > 15, "only {protobuf_responses}");
}
