//! Compares the output of every etcdctl command, in every output format, between Cairn and etcd.

use std::time::Instant;

use bytes::Bytes;
use e2e::{client::LIMIT, etcdctl::Outcome};
use prost::Message;
use proto::etcdserverpb::ResponseHeader;

use super::ServerPair;

const FORMATS: [&str; 4] = ["simple", "json", "fields", "table"];
/// The TTL of the test's leases, in seconds.
const TTL: i64 = 6000;
/// How many seconds of a lease's TTL may elapse during the test.
const MAX_ELAPSED: i64 = 600;
/// The first byte of a protobuf response: the tag of field 1, which is the response header.
const HEADER_TAG: u8 = 0x0a;

#[test]
#[ignore = "it runs each command in each format: make full SHARD=slow"]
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
    println!("{} commands said the same on both", pair.compared_count);
    assert!(pair.compared_count > 250, "only {}", pair.compared_count);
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

    // Empty lines separate a script's condition, success branch and failure branch. The condition holds only in the
    // first run, so both branches are printed.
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
    let mut digits = String::new();
    // Replace every number that could be a remaining TTL. The extra newline ends a number at the end of the output.
    for c in outcome.output.chars().chain(['\n']) {
        if c.is_ascii_digit() {
            digits.push(c);
            continue;
        }
        match digits.parse::<i64>() {
            Ok(ttl) if (TTL - MAX_ELAPSED..=TTL).contains(&ttl) => output.push_str("TTL"),
            _ => output.push_str(&digits),
        }
        digits.clear();
        output.push(c);
    }
    Outcome {
        output,
        ..outcome.clone()
    }
}

fn compare_leases(pair: &mut ServerPair, format_flag: &str) {
    // The first lease only compares the output of `grant`. The second is used below.
    pair.compare(&["lease", "grant", &TTL.to_string(), format_flag]);
    let lease_ids = pair.run_for_lease_ids(&["lease", "grant", &TTL.to_string()]);
    let lease_options = lease_ids.clone().map(|id| format!("--lease={id}"));
    // Attach only one key, because etcd lists the keys of a lease in random order.
    let lease_flag_position = 3;
    pair.compare_with_argument_at(
        &["put", "leased", "v", format_flag],
        &lease_options,
        lease_flag_position,
    );

    // These commands print the remaining TTL, which must be masked. "ID" stands for each server's lease ID.
    for arguments in [
        &["lease", "timetolive", "ID", format_flag][..],
        &["lease", "timetolive", "ID", "--keys", format_flag],
        &["lease", "keep-alive", "ID", "--once", format_flag],
    ] {
        let [cairn, etcd] = [0, 1].map(|index| {
            let fill_in_id = |argument: &&str| match *argument {
                "ID" => lease_ids[index].clone(),
                argument => argument.to_owned(),
            };
            let arguments: Vec<String> = arguments.iter().map(fill_in_id).collect();
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let etcdctl = &pair.etcdctl[index];
            mask_ttl(&etcdctl.masked(&etcdctl.run(&arguments)))
        });
        pair.compared_count += 1;
        assert_eq!(cairn, etcd, "etcdctl {arguments:?}: cairn left, etcd right");
    }

    pair.compare(&["get", "leased", "--prefix", format_flag]);
    // Revoke the lease. The commands after that find it missing.
    pair.compare_with_id(&["lease", "revoke", format_flag], &lease_ids);
    pair.compare_with_id(&["lease", "revoke", format_flag], &lease_ids);
    pair.compare_with_id(&["lease", "timetolive", format_flag], &lease_ids);
    pair.compare_with_id(&["lease", "keep-alive", "--once", format_flag], &lease_ids);

    // Revoke the first lease too, so that each format starts from the same state. Its ID follows "found 1 leases".
    let first_lease_ids = pair.run_for_nth_word(&["lease", "list"], 3);
    pair.compare(&["lease", "list", format_flag]);
    pair.compare_with_id(&["lease", "revoke", format_flag], &first_lease_ids);
    pair.compare(&["lease", "list", format_flag]);
}

fn compare_users(pair: &mut ServerPair, format_flag: &str) {
    pair.compare(&["auth", "status", format_flag]);
    pair.compare(&["auth", "enable", format_flag]);

    // Many commands run twice: the second run must fail alike on both servers.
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

    // Revoke and delete everything. Each repeated command must fail in the same way on both servers.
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
    let url_flag = "--peer-urls=http://127.0.0.1:9";
    let learner_ids =
        pair.compare_add_learner(&["member", "add", "n", "--learner", url_flag, format_flag]);
    pair.compare(&["member", "list", format_flag]);
    pair.compare_with_id(&["member", "promote", format_flag], &learner_ids);
    let new_url_flag = "--peer-urls=http://127.0.0.1:11";
    pair.compare_with_id(
        &["member", "update", new_url_flag, format_flag],
        &learner_ids,
    );
    pair.compare_with_id(&["member", "remove", format_flag], &learner_ids);
    pair.compare_with_id(&["member", "remove", format_flag], &learner_ids);
}

fn compare_maintenance(pair: &mut ServerPair, format_flag: &str) {
    // Skip the table format, because the table's width depends on the measured time.
    if !format_flag.ends_with("table") {
        pair.compare(&["endpoint", "health", format_flag]);
    }

    pair.compare(&["alarm", "list", format_flag]);
    pair.compare(&["alarm", "disarm", format_flag]);
    pair.compare(&["defrag", format_flag]);
    // No member has this ID.
    pair.compare(&["move-leader", "1234", format_flag]);

    // On both servers, `snapshot save` must write a file and print the same text, and fail without a file name.
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("snapshot.db");
    let [cairn, etcd] = [0, 1].map(|index| {
        let saved =
            pair.etcdctl[index].run(&["snapshot", "save", file.to_str().unwrap(), format_flag]);
        assert!(file.metadata().unwrap().len() > 0);
        saved
    });
    assert_eq!(cairn, etcd, "snapshot save");
    pair.compared_count += 1;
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

    let status_rows = |server_index: usize| -> Vec<Vec<String>> {
        let etcdctl = &pair.etcdctl[server_index];
        let outcome = etcdctl.masked(&etcdctl.run(&["endpoint", "status", "-w", "table"]));
        assert_eq!(outcome.code, 0, "{outcome:?}");
        let lines = outcome.output.lines().filter(|line| line.contains('│'));
        let row = |line: &str| -> Vec<String> {
            let cells = line
                .trim_matches('│')
                .split('│')
                .enumerate()
                .filter(|(column, _)| EQUAL_STATUS_COLUMNS.contains(column));
            cells.map(|(_, cell)| cell.trim().to_owned()).collect()
        };
        lines.map(row).collect()
    };

    // Each server records its storage version some time after its start, so retry until the tables are equal.
    let began = Instant::now();
    let [mut cairn_rows, mut etcd_rows] = [0, 1].map(status_rows);
    while cairn_rows != etcd_rows && began.elapsed() < LIMIT {
        [cairn_rows, etcd_rows] = [0, 1].map(status_rows);
    }
    assert_eq!(cairn_rows, etcd_rows, "cairn left, etcd right");
    // The table has a heading and one row, and most of the compared columns must be present.
    assert!(
        cairn_rows.len() == 2 && cairn_rows[0].len() > 8,
        "{cairn_rows:?}"
    );
}

/// Splits a response into its header and the rest. The raft term is cleared, because it may differ between servers.
fn split_header(mut response: Bytes) -> (ResponseHeader, Bytes) {
    // The header is the tag, one byte of length (a varint below 128), and the encoded message.
    assert_eq!(response.first(), Some(&HEADER_TAG));
    let length = usize::from(response[1]);
    assert!(length < 128, "a header is short");
    let tag_and_length_bytes = 2;
    let mut rest = response.split_off(tag_and_length_bytes + length);
    let mut header = ResponseHeader::decode(response.split_off(tag_and_length_bytes)).unwrap();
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
        let [(cairn_code, cairn_output), (etcd_code, etcd_output)] =
            [0, 1].map(|index| pair.etcdctl[index].run_bytes(&arguments));
        assert_eq!(cairn_code, etcd_code, "{arguments:?}");
        if etcd_output.first() != Some(&HEADER_TAG) {
            // The output is not a protobuf response, because not every command supports this format.
            assert_eq!(cairn_output, etcd_output, "{arguments:?}");
            continue;
        }
        protobuf_responses += 1;
        let [cairn, etcd] =
            [cairn_output, etcd_output].map(|response| split_header(response.into()));
        assert_eq!(cairn, etcd, "{arguments:?}: cairn left, etcd right");
    }
    // Most of the commands must have printed protobuf, or little was compared.
    assert!(protobuf_responses > 15, "only {protobuf_responses}");
}
