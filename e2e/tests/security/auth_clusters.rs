//! Users and roles in clusters and on disk: etcdctl commands on both servers, mixed clusters of Cairn and etcd, data
//! that moves between them, and client certificate authentication.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use e2e::{
    Authority, Etcdctl, Issue, KeyFiles, Kind, Member, Server, client, etcdctl::ok,
    process::export, replace, tool,
};
use proto::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient};

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Cheap hashes, because many commands send a password.
const CHEAP_HASHES: &str = "--bcrypt-cost=4";

fn etcdctl(server: &Server) -> Etcdctl {
    Etcdctl::new(&tool("etcdctl"), server.url())
}

/// Retries a command until it succeeds: members restart and elect leaders meanwhile.
fn retry_until_ok(server: &Server, arguments: &[&str]) -> String {
    let began = Instant::now();
    loop {
        let outcome = etcdctl(server).run(arguments);
        if outcome.code == 0 {
            return outcome.output;
        }
        let is_late = began.elapsed() > TIMEOUT;
        assert!(!is_late, "{arguments:?}: {outcome:?}\n{}", log_tail(server));
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn log_tail(server: &Server) -> String {
    let log = server.log();
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(30)..].join("\n")
}

/// Waits until a command prints `expected`.
fn wait_for_output(server: &Server, arguments: &[&str], expected: &str) {
    let began = Instant::now();
    loop {
        let outcome = etcdctl(server).run(arguments);
        if outcome.code == 0 && outcome.output == expected {
            return;
        }
        let is_late = began.elapsed() > TIMEOUT;
        assert!(
            !is_late,
            "{arguments:?}: {outcome:?}, not {expected:?}\n{}",
            log_tail(server)
        );
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Creates root and ann. ann may read and write the prefix `a/`, and read `b`.
const AUTH_SETUP: [&[&str]; 9] = [
    &["user", "add", "root", "--new-user-password=pw"],
    &["user", "grant-role", "root", "root"],
    &["role", "add", "r"],
    &[
        "role",
        "grant-permission",
        "r",
        "readwrite",
        "a/",
        "--prefix",
    ],
    &["role", "grant-permission", "r", "read", "b"],
    &["user", "add", "ann", "--new-user-password=ann"],
    &["user", "grant-role", "ann", "r"],
    &["user", "add", "tls", "--no-password"],
    &["auth", "enable"],
];

const ROOT: &str = "--user=root:pw";
const ANN: &str = "--user=ann:ann";

#[test]
fn etcdctl_auth_commands_match_etcd() {
    let folders = [0, 1].map(|_| tempfile::tempdir().unwrap());
    let kinds = [Kind::Cairn, Kind::Etcd];
    let servers =
        [0, 1].map(|index| Server::start(kinds[index], folders[index].path(), &[CHEAP_HASHES]));
    let assert_same = |arguments: &[&str], input: &str| {
        let [cairn, etcd] = [0, 1].map(|index| {
            let etcdctl = etcdctl(&servers[index]);
            etcdctl.masked(&etcdctl.run_with(arguments, input))
        });
        assert_eq!(cairn, etcd, "etcdctl {arguments:?}: cairn left, etcd right");
    };

    assert_same(&["auth", "status"], "");
    assert_same(&["auth", "enable"], "");
    assert_same(&["put", "b", "1"], "");
    for command in AUTH_SETUP {
        assert_same(command, "");
    }
    assert_same(&["auth", "status"], "");
    assert_same(
        &["user", "add", "bob", "--interactive=false", ROOT],
        "secret\n",
    );

    for arguments in [
        &["get", "b"][..],
        &["get", "b", ANN],
        &["get", "b", "--user=ann:wrong"],
        &["get", "b", "--user=nosuch:x"],
        &["get", "b", "--user=tls:x"],
        &["put", "b", "2", ANN],
        &["put", "a/1", "1", ANN],
        &["put", "a/1", "2", "--prev-kv", ANN],
        &["get", "a/", "--prefix", ANN],
        &["get", "", "--prefix", ANN],
        &["get", "", "--prefix", ROOT],
        &["get", "a/", "b", ANN],
        &["del", "a/1", ANN],
        &["del", "b", ANN],
        &["compaction", "2", ANN],
        &["compaction", "2", ROOT],
        &["member", "list", ANN],
        &["member", "remove", "1", ANN],
        &["endpoint", "hashkv", ANN],
        &["alarm", "list", ANN],
        &["alarm", "disarm", ANN],
        &["move-leader", "1", ANN],
        &["snapshot", "save", "/nonexistent/file", ANN],
        &["lease", "list", ANN],
        &["user", "list", ROOT],
        &["user", "list", ANN],
        &["user", "get", "ann", ANN],
        &["user", "get", "ann", "--detail", ANN],
        &["user", "get", "root", ANN],
        &["role", "list", ROOT],
        &["role", "get", "r", ANN],
        &["role", "get", "root", ROOT],
        &["role", "add", "root", ROOT],
        &["role", "get", "root", ROOT],
        &["role", "grant-permission", "r", "write", "c", "d", ROOT],
        &[
            "role",
            "grant-permission",
            "r",
            "read",
            "x",
            "--from-key",
            ROOT,
        ],
        &["role", "grant-permission", "r", "read", "d", "c", ROOT],
        &["role", "get", "r", ROOT],
        &["get", "x", "--from-key", ANN],
        &["role", "revoke-permission", "r", "c", "d", ROOT],
        &["role", "revoke-permission", "r", "c", "d", ROOT],
        &["user", "revoke-role", "ann", "r", ROOT],
        &["user", "revoke-role", "root", "root", ROOT],
        &["user", "delete", "root", ROOT],
        &["role", "delete", "root", ROOT],
        &["role", "delete", "r", ROOT],
        &["get", "b", ANN],
        &["user", "delete", "ann", ROOT],
        &["user", "delete", "ann", ROOT],
        &["get", "b", ANN],
        &["auth", "status", ROOT],
        &["auth", "disable", ANN],
        &["auth", "disable", ROOT],
        &["auth", "status"],
        &["get", "b"],
    ] {
        assert_same(arguments, "");
    }
    assert_same(
        &["user", "passwd", "bob", "--interactive=false"],
        "another\n",
    );
}

/// Checks that each member reports the same users, roles and keys from its own state.
fn assert_members_agree(servers: &[Server]) {
    let outputs_of = |server: &Server| -> Vec<String> {
        [
            &["user", "list", ROOT][..],
            &["user", "get", "ann", ROOT],
            &["role", "list", ROOT],
            &["role", "get", "r", ROOT],
            &["auth", "status", ROOT],
            &["get", "a/", "--prefix", ANN],
        ]
        .map(|arguments| retry_until_ok(server, arguments))
        .to_vec()
    };
    let first = outputs_of(&servers[0]);
    for server in &servers[1..] {
        assert_eq!(outputs_of(server), first);
    }
    let revision = revision(&servers[0]);
    let hash = |server: &Server| {
        let rev = format!("--rev={revision}");
        let text = retry_until_ok(server, &["endpoint", "hashkv", &rev, "-w", "json", ROOT]);
        let json: serde_json::Value = serde_json::from_str(&text).unwrap();
        json[0]["HashKV"]["hash"].clone()
    };
    let first = hash(&servers[0]);
    for server in &servers[1..] {
        assert_eq!(hash(server), first);
    }
}

fn revision(server: &Server) -> i64 {
    let text = retry_until_ok(server, &["get", "b", "-w", "json", ROOT]);
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    json["header"]["revision"].as_i64().unwrap()
}

/// Small segments and few retained entries, so that a member that was down needs a snapshot.
const SHORT_LOG: [&str; 3] = [
    CHEAP_HASHES,
    "--snapshot-count=20",
    "--snapshot-catchup-entries=5",
];

#[test]
fn mixed_cluster_replicates_users() {
    let folder = tempfile::tempdir().unwrap();
    let kinds = [
        ("a", Kind::Etcd, vec![]),
        (
            "b",
            Kind::Cairn,
            vec!["--cairn-wal-segment-bytes=65536".to_owned()],
        ),
        (
            "c",
            Kind::Cairn,
            vec!["--cairn-wal-segment-bytes=65536".to_owned()],
        ),
    ];
    let members = kinds.map(|(name, kind, flags)| {
        let all = SHORT_LOG.iter().map(|&flag| flag.to_owned()).chain(flags);
        Member::new(kind, name).with_flags(all.collect())
    });
    let mut servers = Server::found(folder.path(), &members);

    for (n, command) in AUTH_SETUP.iter().enumerate() {
        retry_until_applied(&servers[n % 3], command);
    }
    for (n, server) in servers.iter().enumerate() {
        retry_until_ok(server, &["put", &format!("a/{n}"), "1", ANN]);
        let refused = etcdctl(server).run(&["put", "b", "1", ANN]);
        assert!(refused.errors.contains("permission denied"), "{refused:?}");
        let refused = etcdctl(server).run(&["get", "b", "--user=ann:wrong"]);
        let text = "invalid user ID or password";
        assert!(refused.errors.contains(text), "{refused:?}");
        retry_until_ok(
            server,
            &[
                "role",
                "grant-permission",
                "r",
                "read",
                &format!("n{n}"),
                ROOT,
            ],
        );
    }
    assert_members_agree(&servers);

    // First a Cairn and then the etcd fall behind the leader's log. The leader's snapshot must include the users.
    for stopped in [1, 0] {
        servers[stopped].stop();
        let running = (stopped + 1) % 3;
        let filler = "x".repeat(4000);
        for n in 0..60 {
            let key = format!("a/{stopped}/{n}");
            retry_until_ok(&servers[running], &["put", &key, &filler, ROOT]);
        }
        let role = format!("away{stopped}");
        retry_until_applied(&servers[running], &["role", "add", &role, ROOT]);
        retry_until_applied(
            &servers[running],
            &["user", "grant-role", "ann", &role, ROOT],
        );
        let change = ["user", "passwd", "ann", "--interactive=false", ROOT];
        let changed = etcdctl(&servers[running]).run_with(&change, "ann\n");
        assert_eq!(changed.code, 0, "{changed:?}");
        let compact = revision(&servers[running]).to_string();
        retry_until_ok(&servers[running], &["compaction", &compact, ROOT]);

        servers[stopped].restart();
        wait_for_output(
            &servers[stopped],
            &["get", "a/0", "--print-value-only", ANN],
            "1\n",
        );
        assert_members_agree(&servers);
    }

    retry_until_ok(&servers[1], &["auth", "disable", ROOT]);
    for server in &servers {
        wait_for_output(server, &["get", "a/0", "--print-value-only"], "1\n");
    }
}

/// Runs a command that can succeed only once. An earlier attempt that was applied without a response counts as success.
fn retry_until_applied(server: &Server, arguments: &[&str]) {
    let began = Instant::now();
    loop {
        let outcome = etcdctl(server).run(arguments);
        if outcome.code == 0 || outcome.errors.contains("already exists") {
            return;
        }
        assert!(began.elapsed() < TIMEOUT, "{arguments:?}: {outcome:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn users_survive_takeover_and_export() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    };
    let first = path("first");
    let mut etcd = Server::start(Kind::Etcd, &first, &[CHEAP_HASHES]);
    ok(etcdctl(&etcd).run(&["put", "b", "secret"]));
    for command in AUTH_SETUP {
        ok(etcdctl(&etcd).run(command));
    }
    ok(etcdctl(&etcd).run(&["put", "a/1", "etcd", ANN]));

    let check = |server: &Server, marker: &str| {
        let run = |arguments: &[&str]| etcdctl(server).run(arguments);
        let refused = run(&["get", "b"]);
        assert!(refused.errors.contains("user name is empty"), "{refused:?}");
        let refused = run(&["put", "b", "x", ANN]);
        assert!(refused.errors.contains("permission denied"), "{refused:?}");
        let refused = run(&["get", "b", "--user=ann:pw"]);
        assert!(
            refused.errors.contains("authentication failed"),
            "{refused:?}"
        );
        assert_eq!(
            ok(run(&["get", "b", "--print-value-only", ANN])),
            "secret\n"
        );
        ok(run(&["put", "a/1", marker, ANN]));
        ok(run(&["role", "add", marker, ROOT]));
        (
            ok(run(&["role", "list", ROOT])),
            ok(run(&["role", "get", "r", ROOT])),
            ok(run(&["auth", "status"])),
        )
    };

    etcd.stop();
    let mut cairn = Server::start(Kind::Cairn, &first, &[CHEAP_HASHES]);
    let on_cairn = check(&cairn, "cairn");
    assert_eq!(on_cairn.0, "cairn\nr\n");

    // A restart, and one more user whose password Cairn hashed.
    cairn.kill();
    cairn.restart();
    let add = ["user", "add", "bob", "--new-user-password=bob", ROOT];
    ok(etcdctl(&cairn).run(&add));
    ok(etcdctl(&cairn).run(&["user", "grant-role", "bob", "r", ROOT]));
    cairn.stop();

    let second = path("second");
    let exported = export(&first.join("data"), &second.join("data"));
    assert!(exported.status.success(), "{exported:?}");
    let etcd = Server::start(Kind::Etcd, &second, &[CHEAP_HASHES]);
    let on_etcd = check(&etcd, "etcd");
    assert_eq!(on_etcd.0, "cairn\netcd\nr\n");
    assert_eq!(on_etcd.1, on_cairn.1);
    let read = ["get", "b", "--print-value-only", "--user=bob:bob"];
    assert_eq!(ok(etcdctl(&etcd).run(&read)), "secret\n");
}

/// Runs etcdctl with a certificate.
fn with_certificate(
    url: &str,
    ca: &Path,
    identity: &KeyFiles,
    arguments: &[&str],
) -> (i32, String) {
    let output = Command::new(tool("etcdctl"))
        .args(arguments)
        .arg(format!("--cacert={}", ca.display()))
        .arg(format!("--cert={}", identity.certificate.display()))
        .arg(format!("--key={}", identity.key.display()))
        .env_clear()
        .env("ETCDCTL_ENDPOINTS", url)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let errors = stderr.lines().filter(|line| !line.starts_with('{'));
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.extend(errors.map(|line| format!("{line}\n")));
    (output.status.code().unwrap_or(-1), text)
}

#[test]
fn certificate_common_name_selects_user() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let issue = |file: &str, name: &'static str| {
        let issue = Issue {
            name,
            ..Issue::default()
        };
        ca.issue(folder.path(), file, &issue)
    };
    let server = issue("server", "server");
    let identities = ["root", "tls", "nosuch"].map(|name| issue(name, name));

    let results = [Kind::Cairn, Kind::Etcd].map(|kind| {
        let flag = |name: &str, path: &Path| format!("--{name}={}", path.display());
        let flags = vec![
            flag("cert-file", &server.certificate),
            flag("key-file", &server.key),
            flag("trusted-ca-file", &bundle),
            "--client-cert-auth".to_owned(),
            flag("peer-cert-file", &server.certificate),
            flag("peer-key-file", &server.key),
            flag("peer-trusted-ca-file", &bundle),
            CHEAP_HASHES.to_owned(),
        ];
        let member = Member::new(kind, &format!("{kind:?}")).with_tls(flags);
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();

        let run = |user: usize, arguments: &[&str]| {
            with_certificate(server.url(), &bundle, &identities[user], arguments)
        };
        for command in AUTH_SETUP {
            let (code, text) = run(1, command);
            assert_eq!(code, 0, "{kind:?}: {command:?}: {text}");
        }
        let grant = run(0, &["user", "grant-role", "tls", "r"]);
        assert_eq!(grant.0, 0, "{kind:?}: {grant:?}");
        [
            run(0, &["put", "x", "1"]),
            run(1, &["put", "a/1", "1"]),
            run(1, &["get", "a/1"]),
            run(1, &["put", "x", "1"]),
            run(1, &["user", "list"]),
            run(2, &["get", "a/1"]),
            run(2, &["user", "list"]),
            // A password takes precedence over the certificate.
            run(2, &["get", "a/1", ANN]),
            run(0, &["get", "x", ANN]),
        ]
    });
    assert_eq!(results[0], results[1], "cairn left, etcd right");
    assert_eq!(results[0][2], (0, "a/1\n1\n".to_owned()));
}

/// A client logs in at one member, and sends its calls to all of them.
#[tokio::test]
async fn simple_token_is_valid_on_all_members() {
    let folder = tempfile::tempdir().unwrap();
    let kinds = [Kind::Cairn, Kind::Cairn, Kind::Etcd];
    let member = |index: usize| {
        Member::new(kinds[index], &format!("m{index}")).with_flags(vec![CHEAP_HASHES.to_owned()])
    };
    let servers = Server::found(folder.path(), &[0, 1, 2].map(member));
    for command in AUTH_SETUP {
        retry_until_applied(&servers[0], command);
    }
    let login = AuthenticateRequest {
        name: "ann".to_owned(),
        password: "ann".to_owned(),
    };
    for issuer in &servers {
        let mut auth = AuthClient::new(client::channel(issuer.url()));
        let response =
            client::eventually("a login", async || auth.authenticate(login.clone()).await).await;
        let token = format!("--auth-jwt-token={}", response.into_inner().token);
        for server in &servers {
            retry_until_ok(server, &["get", "b", &token]);
        }
    }
}
