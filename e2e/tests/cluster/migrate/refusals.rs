//! Each refusal names its remedy, and leaves the source as it was.

use std::{io::Write, net::TcpStream, process::Command};

use e2e::{
    Kind, Member, Server,
    client::{channel, put, status},
    etcdctl::{Outcome, assert_success},
    free_port,
    migration::{Migration, endpoints, migrate, stop_command},
    tool,
};
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, alarm_request::AlarmAction, maintenance_client::MaintenanceClient,
};
use serde_json::{Value, json};

use super::{Source, assert_fails, wait_until};

/// Runs the check on the first member only: it finds the others itself.
fn check(source: &Source, flags: &[&str]) -> Outcome {
    migrate(&[&["check", "--from", source.servers[0].url()], flags].concat())
}

#[track_caller]
fn assert_check_refuses(source: &Source, flags: &[&str], reason: &str) {
    let outcome = check(source, &[flags, &["-wjson"]].concat());
    let report: Value = serde_json::from_str(&outcome.output).unwrap();
    assert_eq!(
        (outcome.code, &report["refusals"][0]["reason"]),
        (1, &json!(reason)),
        "{report:#}"
    );
    assert_fails(
        &check(source, flags),
        report["refusals"][0]["remedy"].as_str().unwrap(),
    );
}

/// Asserts that a cut-over fails with this text, before it raises a fence or runs its stop command.
#[track_caller]
fn assert_cutover_refuses(source: &Source, migration: &Migration, flags: &[&str], text: &str) {
    let state = || ["endpoint hashkv", "alarm list"].map(|command| source.etcdctl(command).output);
    let before = state();
    let stop = stop_command(&source.servers);
    let outcome = migration.run("cutover", &[&["--stop-command", &stop], flags].concat());
    assert_fails(&outcome, text);
    assert!(!outcome.output.contains("Pausing"), "{outcome:?}");
    assert_eq!(state(), before);
}

#[test]
fn check_reports_what_the_source_has() {
    let source = Source::start_secured(Kind::Etcd35);
    for command in [
        "put a 1",
        "put a 2",
        "put b 1",
        "compact 3",
        "lease grant 600",
    ] {
        assert_success(source.etcdctl(command));
    }
    let flags = source.client_flags();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let text = assert_success(check(&source, &flags));
    for expected in [
        "Keys    2 at revision 4, history since revision 3",
        "a quota of 2.0 GiB",
        "Leases  1",
        "Users   2, roles 1; authentication is enabled",
        "certificates for 127.0.0.1, localhost",
        &format!("--cairn-follow={}", endpoints(&source.servers)),
    ] {
        assert!(text.contains(expected), "{expected:?}: {text}");
    }

    let without_certificate = check(&source, &flags[..1]);
    assert_eq!(without_certificate.code, 2);
    assert_fails(&without_certificate, "--cert and --key");
}

#[test]
fn check_needs_root() {
    for kind in [Kind::Etcd34, Kind::Etcd] {
        let mut source = Source::start(kind, 1, &[]);
        source.enable_passwords();
        for flags in [&[][..], &["--user=ann:ann"], &["--user=root:wrong"]] {
            assert_check_refuses(&source, flags, "NoRootRights");
        }
        assert!(
            assert_success(check(&source, &["--user=root:root"])).contains("with simple tokens")
        );
    }
}

#[tokio::test]
async fn alarm_and_v2_keys_refuse_the_cutover() {
    let source = Source::start(Kind::Etcd35, 1, &["--enable-v2"]);
    let url = source.servers[0].url();
    let mut migration = source.follow(&[]);
    assert_success(check(&source, &[]));

    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: status(url).await.header.unwrap().member_id,
        alarm: AlarmType::Nospace.into(),
    };
    MaintenanceClient::new(channel(url))
        .alarm(alarm)
        .await
        .unwrap();
    assert_check_refuses(&source, &[], "Alarm");
    assert_cutover_refuses(&source, &migration, &[], "the alarm NOSPACE");
    assert_success(source.etcdctl("alarm disarm"));

    let mut connection = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    write!(connection, "PUT /v2/keys/service?value=v HTTP/1.0\r\n\r\n").unwrap();
    std::io::read_to_string(connection).unwrap();
    assert_check_refuses(&source, &[], "V2Keys");
    assert_cutover_refuses(&source, &migration, &[], "/service");
    migration.flags.push("--drop-v2-keys".to_owned());
    migration.cut_over(&source.servers);
}

#[tokio::test]
async fn nearly_full_source_is_refused() {
    let source = Source::start(Kind::Etcd34, 1, &["--quota-backend-bytes=1100000"]);
    put(source.servers[0].url(), "large", &"v".repeat(1_000_000)).await;
    wait_until("the database's size", || check(&source, &[]).code != 0);
    assert_check_refuses(&source, &[], "NearlyFull");
}

#[tokio::test]
async fn small_quota_of_a_follower_is_reported() {
    let source = Source::start(Kind::Etcd, 1, &[]);
    let migration = source
        .follow_with(|member| member.with_flags(vec!["--quota-backend-bytes=1000".to_owned()]));
    migration.wait_for_all(|status| {
        status["problem"]
            .as_str()
            .is_some_and(|problem| problem.contains("quota"))
    });
    assert_fails(
        &migration.run("status", &[]),
        "Raise its --quota-backend-bytes",
    );
}

#[test]
fn stopped_or_diverged_member_is_refused() {
    let mut source = Source::start(Kind::Etcd, 3, &[]);
    assert_success(source.etcdctl("put key original"));
    assert_success(check(&source, &[]));
    source.servers[2].stop();
    assert_check_refuses(&source, &[], "MemberUnreachable");

    let database = source.folder.path().join("old2/member/snap/db");
    let mut replace = Command::new(tool("bolttool"));
    replace
        .arg("replace")
        .arg(database)
        .args(["key", "original", "diverged"]);
    assert!(replace.status().unwrap().success());
    source.servers[2].restart();
    assert_check_refuses(&source, &[], "HashesDiffer");
}

#[test]
fn other_cluster_is_refused() {
    let [source, other] = [Kind::Etcd; 2].map(|kind| Source::start(kind, 1, &[]));
    let migration = source.follow(&[]);
    let [own_url, other_url] = [&source, &other].map(|source| source.servers[0].url());
    assert_cutover_refuses(
        &source,
        &migration,
        &["--from", other_url],
        "and the followers copy",
    );
    assert_check_refuses(
        &source,
        &["--from", &format!("{own_url},{other_url}")],
        "DifferentClusters",
    );
    assert_fails(
        &migrate(&["status", "--to", own_url]),
        "is not the peer URL",
    );
}

/// Each of these would otherwise serve the wrong data, or fail after the source is stopped.
#[test]
fn follower_refuses_unusable_settings_at_its_start() {
    let source = Source::start(Kind::Etcd, 1, &[]);
    let folder = source.folder.path();
    let follow = format!("--cairn-follow={}", source.servers[0].url());
    let assert_refused = |member: Member, flags: &[&str], text: &str| {
        let member = member.with_flags(flags.iter().map(|&flag| flag.to_owned()).collect());
        let mut server = member.launch(folder, &[&member], "new");
        wait_until(text, || server.exit_status().is_some());
        assert!(server.log().contains(text), "{}", server.log());
    };

    let used = Member::new(Kind::Cairn, "used");
    drop(Server::start_cluster(folder, std::slice::from_ref(&used)));
    assert_refused(used, &[&follow], "needs an empty data directory");
    drop(source.follow(&[]));
    assert_refused(
        Member::new(Kind::Cairn, "new0"),
        &[],
        "has an unfinished migration",
    );
    let remote = format!("--cairn-remote={}", source.servers[0].url());
    assert_refused(
        Member::new(Kind::Cairn, "new0"),
        &["--cairn-standby", "--cairn-site=west", &remote],
        "has that of a migration",
    );

    let taken_port = std::net::TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let taken_url = format!(
        "--listen-client-urls=http://{}",
        taken_port.local_addr().unwrap()
    );
    let unusable_log = format!("--wal-dir={}", folder.display());
    for (flag, text) in [
        (&taken_url[..], "could not listen"),
        (&unusable_log, "could not create the log"),
        (
            "--auth-token=jwt,priv-key=/missing,sign-method=HS256",
            "--auth-token=jwt cannot be used",
        ),
        ("--cairn-follow-password-file=/missing", "does not exist"),
    ] {
        assert_refused(Member::new(Kind::Cairn, "fresh"), &[&follow, flag], text);
    }
}

#[test]
fn followers_that_each_list_only_themselves_are_refused() {
    let source = Source::start(Kind::Etcd35, 1, &[]);
    let members = ["new0", "new1"].map(|name| Member::new(Kind::Cairn, name));
    let both = format!("--to={},{}", members[0].peer_url(), members[1].peer_url());
    let [mut first, second] =
        members.map(|member| Migration::start(source.folder.path(), &source.servers, vec![member]));
    for migration in [&first, &second] {
        migration.wait_for_all(|status| status["revision"] != 0);
    }
    first.flags.push(both);
    let split = "would form a cluster without member";
    assert_fails(&first.run("status", &[]), split);
    assert_cutover_refuses(&source, &first, &[], split);
}

#[test]
fn followers_with_weaker_tls_than_the_source_are_refused() {
    let uses_tls = true;
    let source = Source::start_with(Kind::Etcd35, 1, &[], uses_tls);
    assert_success(source.etcdctl("put secret private"));
    let plain = source.servers[0].url().replace("https", "http");
    let optional = vec!["--cairn-client-cert-optional".to_owned()];
    let wait_for_problem = |migration: &Migration, text: &str| {
        wait_until(text, || {
            let outcome = migration.run("status", &[]);
            outcome.code == 1 && outcome.errors.contains(text)
        });
    };

    let migration = source.follow_with(|member| member.with_client_url(&plain));
    wait_for_problem(&migration, "would serve plain HTTP");
    drop(migration);
    let mut migration = source.follow_with(|member| member.with_flags(optional.clone()));
    wait_for_problem(&migration, "refuses TLS clients without a certificate");

    migration.new[0].kill();
    migration.new[0].add_flags(&["--cairn-allow-weaker-tls"]);
    migration.new[0].relaunch();
    migration.wait_until_following();
    migration.cut_over(&source.servers);
    assert!(assert_success(source.etcdctl("get secret")).contains("private"));
}

#[test]
fn source_is_judged_by_the_urls_that_it_advertises() {
    let flags = ["--advertise-client-urls=https://127.0.0.1:1"];
    let source = Source::start(Kind::Etcd35, 1, &flags);
    let migration = source.follow_with(|member| member);
    let text = "would serve plain HTTP";
    wait_until(text, || migration.run("status", &[]).errors.contains(text));
}

#[test]
#[ignore = "a cut-over waits for a problem to pass: make full SHARD=migration"]
fn cutover_to_plain_http_is_refused_before_the_fence() {
    let source = Source::start_secured(Kind::Etcd35);
    let plain =
        |member: Member| member.with_client_url(&format!("http://127.0.0.1:{}", free_port()));
    let migration = source.follow_with(plain);
    migration.wait_for_all(|status| status["problem"].is_string());
    assert_cutover_refuses(&source, &migration, &[], "would serve plain HTTP");
}
