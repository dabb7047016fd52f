//! Users and roles in clusters and on disk: etcdctl commands on both servers, mixed clusters of Cairn and etcd, data
//! that moves between them, and client certificate authentication.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use e2e::{
    Authority, CertificateSpec, Etcdctl, KeyFiles, Kind, Member, Server, client,
    etcdctl::assert_success, process::export, replace, tool,
};
use proto::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient};

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Cheap hashes, because many commands send a password.
const LOW_BCRYPT_COST_FLAG: &str = "--bcrypt-cost=4";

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

/// etcdctl commands that create root, ann, and the user `tls` without a password, and enable authentication. ann may
/// read and write the prefix `a/`, and read `b`.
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

const AS_ROOT: &str = "--user=root:pw";
const AS_ANN: &str = "--user=ann:ann";

#[test]
fn etcdctl_auth_commands_match_etcd() {
    let folders = [0, 1].map(|_| tempfile::tempdir().unwrap());
    let kinds = [Kind::Cairn, Kind::Etcd];
    let servers = [0, 1]
        .map(|index| Server::start(kinds[index], folders[index].path(), &[LOW_BCRYPT_COST_FLAG]));
    let assert_same_with_input = |arguments: &[&str], input: &str| {
        let [cairn, etcd] = [0, 1].map(|index| {
            let etcdctl = etcdctl(&servers[index]);
            etcdctl.masked(&etcdctl.run_with_input(arguments, input))
        });
        assert_eq!(cairn, etcd, "etcdctl {arguments:?}: cairn left, etcd right");
    };
    let assert_same = |arguments: &[&str]| assert_same_with_input(arguments, "");

    assert_same(&["auth", "status"]);
    assert_same(&["auth", "enable"]);
    assert_same(&["put", "b", "1"]);
    for command in AUTH_SETUP {
        assert_same(command);
    }
    assert_same(&["auth", "status"]);
    assert_same_with_input(
        &["user", "add", "bob", "--interactive=false", AS_ROOT],
        "secret\n",
    );

    for arguments in [
        // Logins, and access to keys.
        &["get", "b"][..],
        &["get", "b", AS_ANN],
        &["get", "b", "--user=ann:wrong"],
        &["get", "b", "--user=nosuch:x"],
        &["get", "b", "--user=tls:x"],
        &["put", "b", "2", AS_ANN],
        &["put", "a/1", "1", AS_ANN],
        &["put", "a/1", "2", "--prev-kv", AS_ANN],
        &["get", "a/", "--prefix", AS_ANN],
        &["get", "", "--prefix", AS_ANN],
        &["get", "", "--prefix", AS_ROOT],
        &["get", "a/", "b", AS_ANN],
        &["del", "a/1", AS_ANN],
        &["del", "b", AS_ANN],
        // Maintenance and membership.
        &["compaction", "2", AS_ANN],
        &["compaction", "2", AS_ROOT],
        &["member", "list", AS_ANN],
        &["member", "remove", "1", AS_ANN],
        &["endpoint", "hashkv", AS_ANN],
        &["alarm", "list", AS_ANN],
        &["alarm", "disarm", AS_ANN],
        &["move-leader", "1", AS_ANN],
        &["snapshot", "save", "/nonexistent/file", AS_ANN],
        &["lease", "list", AS_ANN],
        // Reading users and roles.
        &["user", "list", AS_ROOT],
        &["user", "list", AS_ANN],
        &["user", "get", "ann", AS_ANN],
        &["user", "get", "ann", "--detail", AS_ANN],
        &["user", "get", "root", AS_ANN],
        &["role", "list", AS_ROOT],
        &["role", "get", "r", AS_ANN],
        &["role", "get", "root", AS_ROOT],
        &["role", "add", "root", AS_ROOT],
        &["role", "get", "root", AS_ROOT],
        // Granting and revoking permissions, also with an inverted range and a second time.
        &["role", "grant-permission", "r", "write", "c", "d", AS_ROOT],
        &[
            "role",
            "grant-permission",
            "r",
            "read",
            "x",
            "--from-key",
            AS_ROOT,
        ],
        &["role", "grant-permission", "r", "read", "d", "c", AS_ROOT],
        &["role", "get", "r", AS_ROOT],
        &["get", "x", "--from-key", AS_ANN],
        &["role", "revoke-permission", "r", "c", "d", AS_ROOT],
        &["role", "revoke-permission", "r", "c", "d", AS_ROOT],
        // Deleting users and roles, also those of root.
        &["user", "revoke-role", "ann", "r", AS_ROOT],
        &["user", "revoke-role", "root", "root", AS_ROOT],
        &["user", "delete", "root", AS_ROOT],
        &["role", "delete", "root", AS_ROOT],
        &["role", "delete", "r", AS_ROOT],
        &["get", "b", AS_ANN],
        &["user", "delete", "ann", AS_ROOT],
        &["user", "delete", "ann", AS_ROOT],
        &["get", "b", AS_ANN],
        &["auth", "status", AS_ROOT],
        &["auth", "disable", AS_ANN],
        &["auth", "disable", AS_ROOT],
        &["auth", "status"],
        &["get", "b"],
    ] {
        assert_same(arguments);
    }
    assert_same_with_input(
        &["user", "passwd", "bob", "--interactive=false"],
        "another\n",
    );
}

/// Checks that each member reports the same users, roles and keys from its own state.
fn assert_members_agree(servers: &[Server]) {
    let outputs_of = |server: &Server| -> Vec<String> {
        [
            &["user", "list", AS_ROOT][..],
            &["user", "get", "ann", AS_ROOT],
            &["role", "list", AS_ROOT],
            &["role", "get", "r", AS_ROOT],
            &["auth", "status", AS_ROOT],
            &["get", "a/", "--prefix", AS_ANN],
        ]
        .map(|arguments| retry_until_ok(server, arguments))
        .to_vec()
    };
    let first_outputs = outputs_of(&servers[0]);
    for server in &servers[1..] {
        assert_eq!(outputs_of(server), first_outputs);
    }
    let revision = revision(&servers[0]);
    let hash = |server: &Server| {
        let rev = format!("--rev={revision}");
        let text = retry_until_ok(server, &["endpoint", "hashkv", &rev, "-w", "json", AS_ROOT]);
        let json: serde_json::Value = serde_json::from_str(&text).unwrap();
        json[0]["HashKV"]["hash"].clone()
    };
    let first_hash = hash(&servers[0]);
    for server in &servers[1..] {
        assert_eq!(hash(server), first_hash);
    }
}

fn revision(server: &Server) -> i64 {
    let text = retry_until_ok(server, &["get", "b", "-w", "json", AS_ROOT]);
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    json["header"]["revision"].as_i64().unwrap()
}

/// Flags for frequent snapshots and few retained entries, so that a member that was down needs a snapshot.
const SHORT_LOG: [&str; 3] = [
    LOW_BCRYPT_COST_FLAG,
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
        let all_flags = SHORT_LOG.iter().map(|&flag| flag.to_owned()).chain(flags);
        Member::new(kind, name).with_flags(all_flags.collect())
    });
    let mut servers = Server::start_cluster(folder.path(), &members);

    // Spread the setup over all members. Then each of them must enforce the permissions.
    for (n, command) in AUTH_SETUP.iter().enumerate() {
        retry_until_applied(&servers[n % 3], command);
    }
    for (n, server) in servers.iter().enumerate() {
        retry_until_ok(server, &["put", &format!("a/{n}"), "1", AS_ANN]);
        let refused = etcdctl(server).run(&["put", "b", "1", AS_ANN]);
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
                AS_ROOT,
            ],
        );
    }
    assert_members_agree(&servers);

    // First a Cairn member (1) and then the etcd (0) fall behind the leader's log, while a role and a password change.
    // The leader's snapshot must include these changes.
    for stopped in [1, 0] {
        servers[stopped].stop();
        let running = (stopped + 1) % 3;
        let filler = "x".repeat(4000);
        for n in 0..60 {
            let key = format!("a/{stopped}/{n}");
            retry_until_ok(&servers[running], &["put", &key, &filler, AS_ROOT]);
        }
        let role = format!("away{stopped}");
        retry_until_applied(&servers[running], &["role", "add", &role, AS_ROOT]);
        retry_until_applied(
            &servers[running],
            &["user", "grant-role", "ann", &role, AS_ROOT],
        );
        let change = ["user", "passwd", "ann", "--interactive=false", AS_ROOT];
        let changed = etcdctl(&servers[running]).run_with_input(&change, "ann\n");
        assert_eq!(changed.code, 0, "{changed:?}");
        let current_revision = revision(&servers[running]).to_string();
        retry_until_ok(
            &servers[running],
            &["compaction", &current_revision, AS_ROOT],
        );

        servers[stopped].restart();
        wait_for_output(
            &servers[stopped],
            &["get", "a/0", "--print-value-only", AS_ANN],
            "1\n",
        );
        assert_members_agree(&servers);
    }

    retry_until_ok(&servers[1], &["auth", "disable", AS_ROOT]);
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
    let create_folder = |name: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    };
    let original_folder = create_folder("first");
    let mut etcd = Server::start(Kind::Etcd, &original_folder, &[LOW_BCRYPT_COST_FLAG]);
    assert_success(etcdctl(&etcd).run(&["put", "b", "secret"]));
    for command in AUTH_SETUP {
        assert_success(etcdctl(&etcd).run(command));
    }
    assert_success(etcdctl(&etcd).run(&["put", "a/1", "etcd", AS_ANN]));

    // Checks that a server enforces ann's permissions, and adds a role named `marker`. Returns the list of roles, the
    // permissions of the role `r`, and the auth status.
    let check_users = |server: &Server, marker: &str| {
        let run = |arguments: &[&str]| etcdctl(server).run(arguments);
        let refused = run(&["get", "b"]);
        assert!(refused.errors.contains("user name is empty"), "{refused:?}");
        let refused = run(&["put", "b", "x", AS_ANN]);
        assert!(refused.errors.contains("permission denied"), "{refused:?}");
        let refused = run(&["get", "b", "--user=ann:pw"]);
        assert!(
            refused.errors.contains("authentication failed"),
            "{refused:?}"
        );
        assert_eq!(
            assert_success(run(&["get", "b", "--print-value-only", AS_ANN])),
            "secret\n"
        );
        assert_success(run(&["put", "a/1", marker, AS_ANN]));
        assert_success(run(&["role", "add", marker, AS_ROOT]));
        (
            assert_success(run(&["role", "list", AS_ROOT])),
            assert_success(run(&["role", "get", "r", AS_ROOT])),
            assert_success(run(&["auth", "status"])),
        )
    };

    // Cairn takes over etcd's data directory.
    etcd.stop();
    let mut cairn = Server::start(Kind::Cairn, &original_folder, &[LOW_BCRYPT_COST_FLAG]);
    let (roles_on_cairn, permissions_on_cairn, _) = check_users(&cairn, "cairn");
    assert_eq!(roles_on_cairn, "cairn\nr\n");

    // After a crash and a restart, add a user whose password is hashed by Cairn.
    cairn.kill();
    cairn.restart();
    let add = ["user", "add", "bob", "--new-user-password=bob", AS_ROOT];
    assert_success(etcdctl(&cairn).run(&add));
    assert_success(etcdctl(&cairn).run(&["user", "grant-role", "bob", "r", AS_ROOT]));
    cairn.stop();

    // etcd runs on Cairn's export, and accepts that password too.
    let export_folder = create_folder("second");
    let exported = export(&original_folder.join("data"), &export_folder.join("data"));
    assert!(exported.status.success(), "{exported:?}");
    let etcd = Server::start(Kind::Etcd, &export_folder, &[LOW_BCRYPT_COST_FLAG]);
    let (roles_on_etcd, permissions_on_etcd, _) = check_users(&etcd, "etcd");
    assert_eq!(roles_on_etcd, "cairn\netcd\nr\n");
    assert_eq!(permissions_on_etcd, permissions_on_cairn);
    let read = ["get", "b", "--print-value-only", "--user=bob:bob"];
    assert_eq!(assert_success(etcdctl(&etcd).run(&read)), "secret\n");
}

/// Runs etcdctl with a client certificate. Returns its exit code and its output, without the JSON log lines.
fn etcdctl_with_certificate(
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
        let spec = CertificateSpec {
            name,
            ..CertificateSpec::default()
        };
        ca.issue(folder.path(), file, &spec)
    };
    let server_identity = issue("server", "server");
    let [root, tls_user, unknown_user] = ["root", "tls", "nosuch"].map(|name| issue(name, name));

    let [on_cairn, on_etcd] = [Kind::Cairn, Kind::Etcd].map(|kind| {
        let flag = |name: &str, path: &Path| format!("--{name}={}", path.display());
        let flags = vec![
            flag("cert-file", &server_identity.certificate),
            flag("key-file", &server_identity.key),
            flag("trusted-ca-file", &bundle),
            "--client-cert-auth".to_owned(),
            flag("peer-cert-file", &server_identity.certificate),
            flag("peer-key-file", &server_identity.key),
            flag("peer-trusted-ca-file", &bundle),
            LOW_BCRYPT_COST_FLAG.to_owned(),
        ];
        let member = Member::new(kind, &format!("{kind:?}")).with_tls(flags);
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();

        let run_as = |identity: &KeyFiles, arguments: &[&str]| {
            etcdctl_with_certificate(server.url(), &bundle, identity, arguments)
        };
        for command in AUTH_SETUP {
            let (code, text) = run_as(&tls_user, command);
            assert_eq!(code, 0, "{kind:?}: {command:?}: {text}");
        }
        let (code, text) = run_as(&root, &["user", "grant-role", "tls", "r"]);
        assert_eq!(code, 0, "{kind:?}: {text}");
        [
            run_as(&root, &["put", "x", "1"]),
            run_as(&tls_user, &["put", "a/1", "1"]),
            run_as(&tls_user, &["get", "a/1"]),
            run_as(&tls_user, &["put", "x", "1"]),
            run_as(&tls_user, &["user", "list"]),
            run_as(&unknown_user, &["get", "a/1"]),
            run_as(&unknown_user, &["user", "list"]),
            // A password takes precedence over the certificate.
            run_as(&unknown_user, &["get", "a/1", AS_ANN]),
            run_as(&root, &["get", "x", AS_ANN]),
        ]
    });
    assert_eq!(on_cairn, on_etcd, "cairn left, etcd right");
    // The third command, the read by `tls`, has succeeded: the results are not only equal failures.
    assert_eq!(on_cairn[2], (0, "a/1\n1\n".to_owned()));
}

/// A client logs in at one member, and sends its calls to all of them.
#[tokio::test]
async fn simple_token_is_valid_on_all_members() {
    let folder = tempfile::tempdir().unwrap();
    let kinds = [Kind::Cairn, Kind::Cairn, Kind::Etcd];
    let member = |index: usize| {
        Member::new(kinds[index], &format!("m{index}"))
            .with_flags(vec![LOW_BCRYPT_COST_FLAG.to_owned()])
    };
    let servers = Server::start_cluster(folder.path(), &[0, 1, 2].map(member));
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
