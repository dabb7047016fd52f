//! The commands for administrators, compared with etcdctl.

use proto::etcdserverpb::{
    AlarmRequest, AlarmType, alarm_request::AlarmAction, maintenance_client::MaintenanceClient,
};

use super::*;
use crate::clients::mcp::wait_until;

impl CairnAndEtcdctl {
    /// For output with IDs, ports or times, and for errors that Cairn words in its own way.
    fn compare_masked(&self, line: &str, expected_code: i32) {
        let [actual, expected] = [&self.cairn, &self.etcdctl]
            .map(|client| client.masked(&client.run(&split_arguments(line))));
        assert_eq!(
            (actual.code, expected.code, &actual.output),
            (expected_code, expected_code, &expected.output),
            "{line}: {actual:?} {expected:?}"
        );
    }
}

fn run_ok(client: &Etcdctl, line: &str) -> String {
    assert_success(client.run(&split_arguments(line)))
}

/// The second word, which is the ID of a new lease or member.
fn new_id(output: &str) -> String {
    output.split_whitespace().nth(1).unwrap().to_owned()
}

#[test]
fn users_and_roles_match_etcdctl() {
    let clients = CairnAndEtcdctl::start_with_test_keys();
    for format in ["-w simple", "-w fields", "-w json"] {
        for line in [
            "role add <r>",
            "user add u --no-password",
            "user grant-role u <r>",
            "role grant-permission <r> read k",
            "role grant-permission <r> WRITE a c",
            "role grant-permission <r> readwrite /p/ --prefix",
            "role grant-permission <r> read '' --from-key",
            "role get <r>",
            "role list",
            "role revoke-permission <r> k",
            "role revoke-permission <r> /p/ --prefix",
            "role revoke-permission <r> '' --prefix",
            "user revoke-role u <r>",
            "user delete u",
            "role delete <r>",
        ] {
            clients.compare(&format!("{line} {format}"), EXIT_SUCCESS);
        }
    }

    clients.compare("auth enable", EXIT_ERROR);
    clients.compare("user add root:old", EXIT_SUCCESS);
    clients.compare_with_input("user passwd root --interactive=false", "pw\n", EXIT_SUCCESS);
    clients.compare("auth enable", EXIT_SUCCESS);
    clients.compare("user list", EXIT_ERROR);
    clients.compare_masked("user list --user=root:old", EXIT_BAD_CONNECTION);
    for line in [
        "user add a:b --new-user-password=c",
        "user list",
        "user list -w protobuf",
        "user get root",
        "user get root -w json",
        "user get root --detail",
        "auth status",
        "auth status -w json",
        "auth disable",
    ] {
        clients.compare(&format!("{line} --user=root:pw"), EXIT_SUCCESS);
    }
}

#[test]
fn questions_about_members_and_leases_match_etcdctl() {
    let mut clients = CairnAndEtcdctl::start_with_test_keys();
    // These change nothing, so both ask one server, and even its ports and IDs must be equal.
    clients.etcdctl = Etcdctl::new(&tool("etcdctl"), clients._servers[0].url());
    let lease = new_id(&run_ok(&clients.cairn, "lease grant 900000"));
    run_ok(&clients.cairn, &format!("put leased v --lease {lease}"));
    for format in FORMATS.into_iter().chain(["-w json --hex", "-w table"]) {
        for line in ["member list", "endpoint status", "endpoint hashkv --rev 3"] {
            clients.compare(&format!("{line} {format}"), EXIT_SUCCESS);
        }
    }
    for format in FORMATS {
        clients.compare_masked(&format!("endpoint health {format}"), EXIT_SUCCESS);
        for line in [
            "lease list",
            "lease timetolive 1f",
            &format!("lease keep-alive --once {lease}"),
            "lease keep-alive 1f",
        ] {
            clients.compare(&format!("{line} {format}"), EXIT_SUCCESS);
        }
        // The remaining seconds differ.
        let [actual, expected] = [&clients.cairn, &clients.etcdctl].map(|client| {
            run_ok(client, &format!("lease timetolive {lease} --keys {format}"))
                .replace(char::is_numeric, "0")
        });
        assert_eq!(actual, expected);
    }
}

#[test]
fn changes_of_members_and_leases_match_etcdctl() {
    let clients = CairnAndEtcdctl::start_with_test_keys();
    for format in FORMATS {
        clients.compare_masked(&format!("lease grant 60 {format}"), EXIT_SUCCESS);
    }
    let [actual, expected] = [&clients.cairn, &clients.etcdctl].map(|client| {
        let added = run_ok(
            client,
            "member add new --learner --peer-urls=http://127.0.0.1:1",
        );
        let (id, lease) = (new_id(&added), new_id(&run_ok(client, "lease grant 60")));
        let own_id = run_ok(client, "endpoint status")
            .split(", ")
            .nth(1)
            .unwrap()
            .to_owned();
        let lines = [
            format!("member update {id} --peer-urls=http://127.0.0.1:2"),
            format!("member promote {id}"),
            format!("member remove {id}"),
            format!("move-leader {own_id}"),
            format!("lease revoke {lease}"),
        ];
        // The members are in the order of their IDs.
        let mut words = Vec::from_iter(
            added
                .replace(&id, "")
                .split([' ', '"', ','])
                .filter(|word| !word.is_empty())
                .map(str::to_owned),
        );
        words.sort();
        (
            words,
            lines.map(|line| client.masked(&client.run(&split_arguments(&line)))),
        )
    });
    assert_eq!(actual, expected);
}

#[test]
fn full_cluster_is_mended_as_with_etcdctl() {
    let [actual, expected] = [program(Kind::Cairn), tool("etcdctl")].map(|binary| {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(Kind::Cairn, folder.path(), &["--quota-backend-bytes=100kB"]);
        let client = Etcdctl::new(&binary, server.url());
        assert_eq!(
            client
                .run_with_input(&["put", "k"], &"v".repeat(200_000))
                .code,
            EXIT_ERROR
        );
        [
            "alarm list",
            "alarm list -w json",
            "alarm list -w fields",
            "endpoint health",
            "endpoint health -w json",
            "compact 1 --physical",
            "defrag",
            "alarm disarm",
            "alarm disarm -w json",
            "put k v",
        ]
        .map(|line| client.masked(&client.run(&split_arguments(line))))
    });
    assert_eq!(actual, expected);
    assert_eq!(actual.last().unwrap().code, EXIT_SUCCESS);
}

#[test]
fn transactions_match_etcdctl() {
    let clients = CairnAndEtcdctl::start_with_test_keys();
    let requests = "\n\nput 'x y' \"\\xff\\n\\u00e9\\101 é\" --prev-kv\nget b/ --prefix\ndel missing\n\nget \"x y\" --keys-only\n\n";
    for format in FORMATS.into_iter().chain(["-w protobuf", "-i"]) {
        clients.compare_with_input(
            &format!("txn {format}"),
            &format!("value(\"a\") = \"1\"{requests}"),
            EXIT_SUCCESS,
        );
    }
    for condition in [
        r#"mod("a") > "6""#,
        r#"c("a") < "3""#,
        r#"version("a") != "2""#,
    ] {
        clients.compare_with_input(
            "txn -w json",
            &format!("{condition}{requests}"),
            EXIT_SUCCESS,
        );
    }

    for input in ["\nput k v\n", "mod(a) = 1\n\n\n\n", "\nwatch a\n\n\n"] {
        assert_eq!(
            [&clients.cairn, &clients.etcdctl]
                .map(|client| client.run_with_input(&["txn"], input).code),
            [3, 3],
            "{input}"
        );
    }
    clients.compare("get '' --prefix -w json", EXIT_SUCCESS);
}

#[test]
fn mistakes_exit_like_etcdctl() {
    let clients = CairnAndEtcdctl::start_with_test_keys();
    for (code, lines) in [
        (
            EXIT_BAD_ARGUMENTS,
            "member add m;member remove x;alarm list x;compaction;move-leader;user add :pw;user get",
        ),
        (
            EXIT_BAD_ARGUMENTS,
            "role grant-permission r all k;lease grant x;lease revoke x;lock;elect e;elect e p -l;txn x",
        ),
        (
            EXIT_ERROR,
            "member remove 1;compaction x;compaction 99;move-leader 1;role get r;lease revoke 1;lock l missing",
        ),
        (
            EXIT_ERROR,
            "endpoint health --endpoints=127.0.0.1:1 --command-timeout=1s",
        ),
        (EXIT_BAD_CONNECTION, "lease keep-alive 1 --once"),
        (
            EXIT_BAD_FEATURE,
            "member list --consistency x;user list -w fields;alarm list -w table",
        ),
    ] {
        lines
            .split(';')
            .for_each(|line| clients.compare_masked(line, code));
    }
    assert_eq!(
        clients
            .cairn
            .run(&split_arguments("role add r -w table"))
            .code,
        EXIT_BAD_FEATURE
    );
    assert_eq!(run_ok(&clients.cairn, "role list"), "");
}

#[test]
fn locks_and_elections_are_shared_with_etcdctl() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Etcd, folder.path(), &[]);
    let client = cairn_client(server.url());
    let (cairn, etcdctl) = (program(Kind::Cairn), tool("etcdctl"));
    let start = |binary: &Path, log: &str, line: &str| {
        Process::spawn(
            Command::new(binary),
            &folder.path().join(log),
            &split_arguments(line),
            &[("ETCDCTL_ENDPOINTS", server.url())],
        )
    };
    let mut observer = start(&cairn, "observer", "elect name -l");

    for line in ["elect name proposal", "lock name --ttl 60"] {
        let mut queue = Vec::new();
        for binary in [&cairn, &etcdctl, &cairn] {
            queue.push(start(binary, &queue.len().to_string(), line));
            wait_until("its place", || {
                run_ok(&client, "get name/ --prefix")
                    .matches("name/")
                    .count()
                    == queue.len()
            });
        }
        while !queue.is_empty() {
            let mut holder = queue.remove(0);
            holder.wait_for("name/");
            observer.wait_for(&holder.log());
            assert!(queue.iter().all(|waiter| !waiter.log().contains("name/")));
            holder.signal("INT");
            assert!(holder.wait_for_exit().success());
        }
    }

    let script = [
        "lock",
        "name",
        "--",
        "sh",
        "-c",
        "test $ETCD_LOCK_REV -gt 1 && echo $ETCD_LOCK_KEY; exit 7",
    ];
    assert_eq!(
        client.masked(&client.run(&script)),
        client.masked(&Etcdctl::new(&etcdctl, server.url()).run(&script))
    );
}

#[test]
fn program_is_ended_when_its_lock_is_lost() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = start_server(folder.path());
    for is_deleted in [true, false] {
        let arguments = [
            "lock",
            "name",
            "--ttl=5",
            "--command-timeout=2s",
            "--endpoints",
            server.url(),
            "--",
            "/bin/sh",
            "-c",
            "trap '' TERM; echo $(sleep 100 >&2 & echo $!) runs; sleep 100",
        ];
        let mut holder = Process::cairn(&folder.path().join("holder"), &arguments, &[]);
        holder.wait_for(" runs");
        if is_deleted {
            run_ok(&cairn_client(server.url()), "del name/ --prefix");
        } else {
            server.kill();
        }
        assert_eq!(holder.wait_for_exit().code(), Some(EXIT_ERROR));
        let state = format!("/proc/{}/stat", holder.log().split(' ').next().unwrap());
        wait_until("the end of its child", || {
            !std::fs::read_to_string(&state).is_ok_and(|state| state.contains(") S "))
        });
    }
}

#[tokio::test]
async fn disarm_leaves_the_fence_of_a_migration() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Etcd, folder.path(), &[]);
    let fence = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 0xfe2c_ed00_0000_0001,
        alarm: AlarmType::Corrupt.into(),
    };
    MaintenanceClient::new(e2e::client::channel(server.url()))
        .alarm(fence)
        .await
        .unwrap();

    let client = cairn_client(server.url());
    let refused = client.run(&["alarm", "disarm"]);
    assert!(
        refused.code == EXIT_ERROR && refused.errors.contains("cairn migrate abort"),
        "{refused:?}"
    );
    assert!(run_ok(&client, "alarm list").contains("CORRUPT"));
}
