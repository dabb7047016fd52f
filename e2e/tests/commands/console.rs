//! `cairn ui`: its guards by raw HTTP, and its pages in Chromium, which `clients/browser/console.js` drives.

mod space;

use std::{env, fs, os::unix::fs::PermissionsExt, path::Path, process::Command, time::Duration};

use e2e::{
    Kind, Member, Process, Server,
    http::{HttpRequest, HttpResponse},
    programs_folder, root, tool,
};
use etcd_client::{Client, LockOptions, PutOptions, Txn, TxnOp};
use k8s_pb::{
    api::core::v1::Secret,
    apimachinery::pkg::runtime::{TypeMeta, Unknown},
};
use prost::Message;
use tokio::time::sleep;

use super::inspect::{Ended, cairn};
use crate::clients::{
    libraries::run,
    mcp::{store::StoreClient, wait_until},
};

const TIMEOUT: Duration = Duration::from_secs(600);
/// The folders of the store in the pictures, each with its number of keys and the size of their values.
const FOLDERS: [(&str, usize, usize); 14] = [
    ("/shop/sessions/eu/", 1500, 1400),
    ("/shop/sessions/us/", 900, 1400),
    ("/shop/carts/", 1200, 900),
    ("/shop/orders/", 300, 2000),
    ("/shop/prices/", 400, 300),
    ("/metrics/hourly/", 240, 6000),
    ("/metrics/daily/", 90, 9000),
    ("/metrics/alerts/", 150, 1200),
    ("/gateway/routes/", 220, 2600),
    ("/gateway/certificates/", 60, 5200),
    ("/gateway/consumers/", 300, 500),
    ("/scheduler/runs/", 500, 1000),
    ("/scheduler/plans/", 80, 2500),
    ("/services/web/", 120, 2400),
];

/// Starts a console on a free port. Returns its link too.
fn start_console(folder: &Path, name: &str, endpoints: &str, flags: &[&str]) -> (Process, String) {
    let arguments = [
        &["ui", "--listen=127.0.0.1:0", "--endpoints", endpoints],
        flags,
    ]
    .concat();
    let mut console = Process::cairn(
        &folder.join(name),
        &arguments,
        &[("XDG_STATE_HOME", folder.to_str().unwrap())],
    );
    console.wait_for("?secret=");
    wait_until("the link is complete", || console.log().ends_with('\n'));
    let link = console.log().lines().last().unwrap().to_owned();
    (console, link)
}

/// The address and the secret.
fn split_link(link: &str) -> (&str, &str) {
    let link = link.trim_start_matches("http://");
    link.split_once("/?secret=").unwrap()
}

/// `line` is the method and the path, and each header is `Name: value`.
fn request(address: &str, line: &str, headers: &[&str]) -> HttpResponse {
    let (method, path) = line.split_once(' ').unwrap();
    let headers = headers.iter().map(|line| line.split_once(": ").unwrap());
    let headers = &headers.collect::<Vec<_>>();
    let body = if method == "POST" {
        "value=changed"
    } else {
        ""
    };
    let port = address.rsplit(':').next().unwrap().parse().unwrap();
    HttpRequest {
        method,
        path,
        headers,
        body,
    }
    .send(port)
}

/// A console, with a client that has logged in.
struct Tab {
    address: String,
    authorization: String,
    _console: Process,
    _folder: tempfile::TempDir,
}

impl Tab {
    fn open(endpoints: &str, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (console, link) = start_console(folder.path(), "console", endpoints, flags);
        let (address, secret) = split_link(&link);
        Self {
            address: address.to_owned(),
            authorization: format!("Bearer {secret}"),
            _console: console,
            _folder: folder,
        }
    }

    /// Returns the page, or the first update of a live part.
    fn send(&self, method: &str, path: &str, body: &str) -> String {
        let origin = format!("http://{}", self.address);
        let headers = &[
            ("Host", &*self.address),
            ("Authorization", &self.authorization),
            ("Origin", &origin),
        ];
        let mut response = HttpRequest {
            method,
            path,
            headers,
            body,
        }
        .open(self.address.rsplit(':').next().unwrap().parse().unwrap());
        if path.starts_with("/live/") {
            return std::iter::from_fn(|| response.line())
                .find(|line| line.starts_with("data:"))
                .unwrap();
        }
        response.read_all().body
    }

    fn get(&self, path: &str) -> String {
        self.send("GET", path, "")
    }
}

/// The value of the last such attribute before a text.
#[track_caller]
fn attribute_before(page: &str, attribute: &str, text: &str) -> String {
    let (before, _) = page.split_once(text).expect(page);
    before
        .rsplit_once(&format!("{attribute}=\""))
        .unwrap()
        .1
        .split('"')
        .next()
        .unwrap()
        .replace("&amp;", "&")
}

#[track_caller]
fn assert_has(page: &str, text: &str) {
    assert!(page.contains(text), "{text}: {page}");
}

/// The HTML of the overview of these endpoints.
pub(crate) fn fetch_overview(endpoints: &str) -> String {
    Tab::open(endpoints, &[]).get("/")
}

#[test]
fn overview_of_one_endpoint_names_a_dead_member() {
    for kind in [Kind::Cairn, Kind::Etcd] {
        let folder = tempfile::tempdir().unwrap();
        let mut servers = Server::start_cluster(
            folder.path(),
            &["a", "b", "c"].map(|name| Member::new(kind, name)),
        );
        let tab = Tab::open(servers[0].url(), &[]);
        let shows = |texts: &[&str]| texts.iter().all(|text| tab.get("/").contains(text));
        wait_until("good health", || shows(&["Healthy", "take 1 more failure"]));
        servers[2].signal("STOP");
        wait_until("the frozen member", || {
            shows(&["c: </strong>member", "take no more failures"])
        });
        servers[2].kill();
        wait_until("the dead member", || {
            shows(&[
                "Degraded",
                "c: </strong>member is down",
                "take no more failures",
            ])
        });
    }
}

#[test]
fn large_revision_is_listed_undone_and_reverted_whole() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let store = StoreClient::new(server.url());
    let keys = Vec::from_iter((0..120).map(|number| format!("/app/{}/{number:03}", number / 40)));
    store.put(&Vec::from_iter(keys.iter().map(String::as_str)), b"v", 0);
    let tab = Tab::open(server.url(), &["--write"]);
    let feed = attribute_before(&tab.get("/keys?prefix=/app/"), "data-live", "Connecting");
    Ended::of(&mut cairn(server.url(), "del --prefix /app/")).assert(0, &[]);
    assert_has(&tab.get(&feed), "119 more keys in this revision");

    let history = tab.get("/history");
    assert_has(
        &tab.get(&attribute_before(&history, "href", "117 more keys")),
        "/app/0/003",
    );
    let plan = tab.get(&attribute_before(&history, "href", "Undo to before this"));
    let button = attribute_before(&plan, "action", "Write 120 keys");
    assert_has(
        &Tab::open(server.url(), &["--write"]).send("POST", &button, ""),
        "Nothing was written",
    );

    store.compact(store.put(&["/app/new"], b"v", 0));
    assert_has(&tab.get(&feed), "may be missing");
    assert_has(&tab.send("POST", &button, ""), "Wrote 120 keys");
    let repeated = tab.send("POST", &button, "");
    assert_has(&repeated, "earlier run of this plan wrote 120 keys");
    let revert = tab.get(&attribute_before(&repeated, "href", "Revert these writes"));
    tab.send(
        "POST",
        &attribute_before(&revert, "action", "Delete 120 keys"),
        "",
    );
    assert_eq!(store.list("/").len(), 1);
}

#[test]
fn undo_from_the_history_covers_only_the_keys_of_its_revision() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let (store, tab) = (
        StoreClient::new(server.url()),
        Tab::open(server.url(), &["--write"]),
    );
    let run = |line: &str| Ended::of(&mut cairn(server.url(), line)).assert(0, &[]);
    let keys = ["apple", "melon", "order:01", "order:02", "zoo"];
    // (the change, the history that shows it, the number of its keys)
    let changes: [(&dyn Fn(), &str, usize); 6] = [
        (&|| _ = run("del --prefix order:"), "/history", 2),
        (&|| _ = run("del --prefix order:"), "/history?prefix=o", 2),
        (&|| _ = run("del a n"), "/history", 2),
        (&|| _ = run("del zoo"), "/history?deleted=1", 1),
        (&|| _ = run("del order:01"), "/history?prefix=order:", 1),
        (&|| _ = store.put(&["apple", "zoo"], b"x", 0), "/history", 2),
    ];
    for (round, (change, history, count)) in changes.into_iter().enumerate() {
        run("del a zz");
        store.put(&keys, b"before", 0);
        change();
        let link = attribute_before(&tab.get(history), "href", "Undo to before this");
        // Later writes lie between the keys of each change, and have their prefixes.
        let later = ["banana", "order:011", "zoo2"];
        store.put(&later, round.to_string().as_bytes(), 0);

        let plan = tab.get(&link);
        assert!(!plan.contains("for all keys"), "{plan}");
        let button = attribute_before(&plan, "action", &format!(">Write {count} key"));
        assert_has(
            &tab.send("POST", &button, ""),
            &format!("Wrote {count} key"),
        );
        for key in keys {
            assert_eq!(store.list(key)[0].value(), b"before", "{key} in {link}");
        }
        for key in later {
            let value = round.to_string();
            assert_eq!(
                store.list(key)[0].value(),
                value.as_bytes(),
                "{key} in {link}"
            );
        }
    }
}

#[test]
fn browser_gets_the_link_in_a_private_file() {
    let folder = tempfile::tempdir().unwrap();
    let home = folder.path().to_str().unwrap();
    let launcher = folder.path().join("xdg-open");
    let script = r#"#!/bin/sh
{ echo "$@"; stat -c %a "$1"; cat "$1"; } >~/part; mv ~/part ~/opened
"#;
    fs::write(&launcher, script).unwrap();
    fs::set_permissions(&launcher, fs::Permissions::from_mode(0o755)).unwrap();

    // A browser is opened only from a terminal, which `script` provides.
    let line = "cairn ui --listen=127.0.0.1:0 --endpoints=127.0.0.1:1 & \
                until [ -e ~/opened ]; do sleep 0.05; done; kill $!; wait";
    let path = format!("{home}:{}:/usr/bin:/bin", programs_folder().display());
    let mut terminal = Process::spawn(
        Command::new("/usr/bin/script"),
        &folder.path().join("terminal"),
        &["--quiet", "--command", line, "/dev/null"],
        &[("HOME", home), ("PATH", &path), ("DISPLAY", ":0")],
    );
    terminal.wait_for_exit();

    let log = terminal.log();
    let link = log.lines().find(|line| line.starts_with("http")).unwrap();
    let opened = fs::read_to_string(folder.path().join("opened")).unwrap();
    let [arguments, mode, page] = opened.lines().collect::<Vec<_>>()[..] else {
        panic!("{opened}");
    };
    assert!(!arguments.contains(split_link(link).1), "{arguments}");
    assert_eq!(mode, "600");
    assert_has(page, &format!("url={link}\""));
    assert!(!Path::new(arguments).exists());
}

#[test]
fn save_changes_only_what_was_edited_and_warns_of_broken_json() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let (store, tab) = (
        StoreClient::new(server.url()),
        Tab::open(server.url(), &["--write"]),
    );
    store.put(&["k"], b"[1,\n2,\n3]", 0);
    let revision = store.put(&["other"], b"", 0);
    store.compact(revision);
    let save = attribute_before(&tab.get("/edit?key=k"), "action", "<textarea");
    tab.send("POST", &save, "value=[1,%0D%0A2,%0D%0A3]");
    assert_has(&tab.send("POST", &save, "value=[1,"), "not valid JSON");
    assert_has(
        &Tab::open(server.url(), &["--write"]).send("POST", &save, "value=[]"),
        "earlier console",
    );
    assert_eq!(store.put(&["k"], b"[1,\n2,\n9]", 0), revision + 1);

    let conflict = tab.send("POST", &save, "value=[7,%0D%0A2,%0D%0A3]");
    assert_has(&conflict, "[7,\n2,\n9]</textarea>");
    tab.send(
        "POST",
        &attribute_before(&conflict, "action", "<textarea"),
        "value=[1,&anyway=1",
    );
    assert_eq!(store.list("k")[0].value(), b"[1,");

    store.put(&["leased"], b"v", store.grant(1));
    let save = attribute_before(&tab.get("/edit?key=leased"), "action", "<textarea");
    wait_until("the end of the lease", || store.list("leased").is_empty());
    assert_has(&tab.send("POST", &save, "value=w"), "without a lease");
    assert!(store.list("leased").is_empty());
}

#[test]
fn restricted_user_sees_its_locks_and_each_claim_once() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--bcrypt-cost=4"]);
    let store = StoreClient::new(server.url());
    let lease = store.grant(600);
    store.put(
        &[
            &format!("/app/lock/{lease:x}"),
            &format!("/other/lock/{lease:x}"),
            "/app/claims/c",
            "/app/requests/owners/1/claims/c",
        ],
        b"",
        lease,
    );
    for line in [
        "user add root:pw",
        "user add ann:pw",
        "role add app",
        "role grant-permission app read /app/ --prefix",
        "user grant-role ann app",
        "auth enable",
    ] {
        Ended::of(&mut cairn(server.url(), line)).assert(0, &[]);
    }
    for (user, sees_others) in [("--user=root:pw", true), ("--user=ann:pw", false)] {
        let tab = Tab::open(server.url(), &[user]);
        assert_has(&tab.get("/keys?prefix=/"), "/keys?prefix=/app/");
        assert_eq!(tab.get("/load").contains("What your roles"), !sees_others);
        let page = tab.get("/live/locks");
        assert_eq!(
            ["/app/lock", "/app/claims/c", "owners", "/other/"].map(|text| page.contains(text)),
            [true, true, false, sees_others],
            "{page}"
        );
    }
}

#[tokio::test]
async fn only_its_own_pages_with_the_secret_are_served() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Etcd, folder.path(), &[]);
    for (flags, write_status) in [(&[][..], 403), (&["--write"], 303)] {
        let (_console, link) = start_console(folder.path(), "console", server.url(), flags);
        let (address, secret) = split_link(&link);
        let (host, origin) = (
            &*format!("Host: {address}"),
            &*format!("Origin: http://{address}"),
        );

        let bearer = &*format!("Authorization: Bearer {secret}");
        let wrong_bearer = &*format!("{bearer}0");
        for (line, headers, status) in [
            ("GET /", &[host][..], 401),
            ("GET /?secret=0", &[host], 401),
            (&format!("GET /?secret={secret}"), &[host], 200),
            ("GET /live/changes", &[host, wrong_bearer], 401),
            ("GET /", &["Host: console.example:2391", bearer], 403),
            ("GET /", &[host, bearer, "Origin: http://127.0.0.1:1"], 403),
            ("POST /edit?key=k", &[host, bearer], 403),
            ("POST /edit?key=k", &[host, bearer, "Origin: null"], 403),
            ("POST /edit?key=k", &[host, origin], 401),
            ("GET /nothing", &[host, bearer], 404),
            ("GET /key?key=k&revision=x", &[host, bearer], 400),
            ("GET /", &[host, bearer], 200),
            ("GET /space", &[host, bearer], 200),
            ("GET /history", &[host, bearer], 200),
        ] {
            let response = request(address, line, headers);
            assert_eq!(response.status, status, "{line} {headers:?}: {response:?}");
            // A browser would send a cookie to other ports.
            assert!(!response.headers.contains_key("set-cookie"));
            assert!(!response.body.contains(secret));
            assert!(
                response.headers["content-security-policy"].starts_with("default-src 'none'"),
                "{response:?}"
            );
        }

        let serializable = false;
        assert_eq!(
            e2e::client::get(server.url(), "k", serializable).await,
            None
        );
        let response = request(address, "POST /edit?key=k", &[host, bearer, origin]);
        assert_eq!(response.status, write_status, "{response:?}");
        let value = e2e::client::get(server.url(), "k", serializable).await;
        assert_eq!(value.is_some(), !flags.is_empty());
    }
}

#[test]
fn overview_shows_a_standby_and_its_lost_primary() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] =
        ["east", "west"].map(|name| e2e::sites::Site::new(folder.path(), name, 1));
    east.start_primary(&[]);
    west.launch_standby(&[east.remote_flag()]);
    west.wait_until_following(&east, "journal");

    let tab = Tab::open(&west.endpoints(), &[]);
    let shows = |text: &str| tab.get("/").contains(text);
    wait_until("the feed", || {
        shows("<td>journal</td>") && shows("Standby") && shows("of the newest copy")
    });
    east.servers[0].kill();
    wait_until("the problem", || shows("the primary does not answer"));
}

#[test]
#[ignore = "needs a recent Node: make full SHARD=console"]
fn scripts_pass_the_type_checker_and_the_linter() {
    let folder = tempfile::tempdir().unwrap();
    let scripts = [
        root().join("server/tools/console/assets/console.js"),
        root().join("server/tools/console/assets/session.js"),
        tool("clients/browser").join("console.js"),
    ];
    let mut check = Command::new(tool("clients/browser").join("node_modules/.bin/tsc"));
    check
        .args([
            "--noEmit",
            "--allowJs",
            "--checkJs",
            "--strict",
            "--skipLibCheck",
        ])
        .args([
            "--target", "es2023", "--module", "nodenext", "--types", "node",
        ])
        .args(&scripts)
        .current_dir(tool("clients/browser"));
    run(check, folder.path(), TIMEOUT);
    let mut lint = Command::new(tool("clients/browser").join("node_modules/.bin/oxlint"));
    lint.arg("--deny-warnings").args(&scripts);
    run(lint, folder.path(), TIMEOUT);
}

/// With `CAIRN_SCREENSHOTS`, that folder gets a picture of each page.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium: make full SHARD=console"]
async fn pages_work_in_chromium() {
    let driver = tool("clients/browser").join("console.js");
    let folder = tempfile::tempdir().unwrap();
    let limits = folder.path().join("limits.yaml");
    fs::write(
        &limits,
        "clients: [{name: '*', requestsPerSecond: 5000, bytesPerSecond: 50MiB}]",
    )
    .unwrap();
    let flags = [
        format!("--cairn-limits-file={}", limits.display()),
        "--quota-backend-bytes=67108864".to_owned(),
    ];
    let members = ["db-0", "db-1", "db-2"]
        .map(|name| Member::new(Kind::Cairn, name).with_flags(flags.to_vec()));
    let servers = Server::start_cluster(folder.path(), &members);
    let endpoint = servers[0].url();

    let archive = format!("--archive={}", folder.path().join("archive").display());
    let arguments = [
        "backup",
        "run",
        "--verify=false",
        &archive,
        "--endpoints",
        endpoint,
    ];
    let _archiver = Process::cairn(&folder.path().join("archiver"), &arguments, &[]);
    // The log must have all changes, so they begin after the first base.
    let list = || {
        Ended::of(&mut cairn(
            endpoint,
            &format!("backup list {archive} -w json"),
        ))
    };
    wait_until("the archive has a base", || {
        list().output.contains(r#""from""#)
    });
    let client = Client::connect([endpoint], None).await.unwrap();
    fill(client.clone()).await;
    hold_locks(client.clone()).await;
    let load = tokio::spawn(keep_busy(client));

    let (_console, link) = start_console(
        folder.path(),
        "console",
        endpoint,
        &["--write", "--cluster", &archive],
    );
    // Nothing listens on this port.
    let (_lost_console, lost_link) = start_console(
        folder.path(),
        "lost",
        "127.0.0.1:1",
        &["--command-timeout=100ms"],
    );

    let small_folder = tempfile::tempdir().unwrap();
    let quota = ["--quota-backend-bytes=4000000"];
    let small = Server::start(Kind::Cairn, small_folder.path(), &quota);

    let mut node = Command::new("node");
    node.arg(driver)
        .args([&link, &lost_link, endpoint, small.url()])
        .arg(programs_folder().join("cairn"))
        .env("XDG_STATE_HOME", folder.path())
        .args(env::var_os("CAIRN_SCREENSHOTS"));
    let output = tokio::task::block_in_place(|| run(node, folder.path(), TIMEOUT));
    println!("{output}");
    assert!(output.ends_with("all steps passed\n") && !load.is_finished());
    load.abort();
}

async fn fill(mut client: Client) {
    for (folder, count, bytes) in FOLDERS {
        let put = |number| {
            TxnOp::put(
                format!("{folder}{number:04}"),
                format!(r#"{{"data":"{}"}}"#, "x".repeat(bytes)),
                None,
            )
        };
        let puts: Vec<_> = (0..count).map(put).collect();
        for puts in puts.chunks(100) {
            client.txn(Txn::new().and_then(puts)).await.unwrap();
        }
    }

    let secret = Secret {
        data: [("password".to_owned(), b"hunter2".to_vec())].into(),
        r#type: Some("Opaque".to_owned()),
        ..Secret::default()
    };
    let envelope = Unknown {
        type_meta: Some(TypeMeta {
            api_version: Some("v1".to_owned()),
            kind: Some("Secret".to_owned()),
        }),
        raw: Some(secret.encode_to_vec()),
        ..Unknown::default()
    };
    let settings = |replicas| {
        format!(
            r#"{{"region":"eu-west-1","replicas":{replicas},"features":{{"search":true,"reviews":false}}}}"#
        )
    };
    let values: [(&[u8], Vec<u8>); 6] = [
        (b"/shop/settings", settings(3).into()),
        (b"/shop/settings", settings(5).into()),
        (
            b"/shop/logging.yaml",
            "level: info\noutputs:\n  - stderr\nsampling:\n  rate: 0.1\n".into(),
        ),
        (b"/shop/thumbnail", (0..=u8::MAX).collect()),
        (
            b"/registry/secrets/shop/db",
            [b"k8s\0", &envelope.encode_to_vec()[..]].concat(),
        ),
        (
            b"/odd/<img src=x>&\xff\n",
            "</pre><script>document.title='broken'</script>".into(),
        ),
    ];
    for (key, value) in values {
        client.put(key, value, None).await.unwrap();
    }
}

/// A lock with two waiters, an election, and a claim.
async fn hold_locks(mut client: Client) {
    let mut leases = Vec::new();
    for seconds in [3600, 3000, 2400] {
        leases.push(client.lease_grant(seconds, None).await.unwrap().id());
    }
    let options = LockOptions::new().with_lease(leases[0]);
    client
        .lock("/locks/migration", Some(options))
        .await
        .unwrap();
    for &lease in &leases[1..] {
        let mut waiter = client.clone();
        tokio::spawn(async move {
            waiter
                .lock(
                    "/locks/migration",
                    Some(LockOptions::new().with_lease(lease)),
                )
                .await
        });
    }
    client
        .campaign("/scheduler/leader", "scheduler-7d9f", leases[1])
        .await
        .unwrap();
    let options = PutOptions::new().with_lease(leases[2]);
    client
        .put("mcp/claims/release-notes", "writer-agent", Some(options))
        .await
        .unwrap();
}

/// Reads and writes at a rate that rises and falls.
async fn keep_busy(mut client: Client) {
    for round in 0_u64.. {
        client
            .put(
                format!("/shop/sessions/eu/{:04}", round % 1500),
                "x".repeat(1400),
                None,
            )
            .await
            .unwrap();
        for key in [
            "/shop/prices/0001",
            "/gateway/routes/0001",
            "/shop/prices/0002",
        ] {
            client.get(key, None).await.unwrap();
        }
        sleep(Duration::from_millis(20 + (round % 160).abs_diff(80))).await;
    }
}
