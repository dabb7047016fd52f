//! This build opens the data of each release, and has the flags and metrics of the last one. No release is compiled for
//! that: each one has written a folder in `e2e/released`, by `make record`.

use std::{
    collections::BTreeSet,
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

use e2e::{
    Etcdctl, Kind, Member, Server,
    client::short_log_flags,
    etcdctl::{Outcome, assert_success},
    migration::{Migration, successors},
    pages, previous,
    process::{page, wait_for_page},
    program, root,
    sites::Site,
    tool,
};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use serde_json::{Value, json};

/// The stores have authentication. The lowest cost makes the login of each command cheap.
const USER: &str = "--user=root:secret";
const CHEAP_LOGINS: &str = "--bcrypt-cost=4";
/// The revision at which [`fill`] compacts.
const COMPACTED: usize = 5;
/// The first release with each format of a data directory, as `e2e/released/README.md` lists them.
const FIRST_OF_A_FORMAT: [&str; 6] = [
    "7c5cd4e", "37cc7ed", "4a1e75e", "990c965", "feefa46", "f946bc6",
];

fn folder_of(release: &str) -> PathBuf {
    root().join("e2e/released").join(release)
}

fn read_recorded(release: &str, file: &str) -> String {
    let text = fs::read_to_string(folder_of(release).join(file));
    text.unwrap_or_else(|error| panic!("{release}/{file}: {error}. Run `make record`"))
}

fn try_etcdctl(server: &Server, arguments: &str, input: &str) -> Outcome {
    let arguments: Vec<&str> = arguments.split(' ').collect();
    Etcdctl::new(&tool("etcdctl"), server.url()).run_with_input(&arguments, input)
}

#[track_caller]
fn etcdctl(server: &Server, arguments: &str) -> String {
    assert_success(try_etcdctl(server, arguments, ""))
}

/// What a store responds about its keys, history, leases, users and members.
fn responses(server: &Server) -> Value {
    let ask = |arguments: &str| etcdctl(server, &format!("{arguments} {USER}"));
    let ask_json = |arguments: &str| -> Value {
        serde_json::from_str(&ask(&format!("{arguments} -wjson"))).unwrap()
    };
    let hash = &ask_json("endpoint hashkv")[0]["HashKV"];
    let page_at = |revision: usize| {
        let page = ask_json(&format!("get k0200 l --limit=1 --rev={revision}"));
        json!([revision, page["count"], page["kvs"]]).to_string()
    };
    let leases = ask("lease list");
    let lease = ask_json(&format!(
        "lease timetolive --keys {}",
        leases.lines().last().unwrap()
    ));
    let members = ask_json("member list");
    json!({
        "cluster": hash["header"]["cluster_id"],
        "member": members["members"][0]["ID"],
        "revision": hash["header"]["revision"],
        "compacted": hash["compact_revision"],
        "hash": hash["hash"],
        "pages": ([COMPACTED, 7, 12, 0].map(page_at)),
        "lease": json!([lease["id"], lease["granted-ttl"], lease["keys"]]).to_string(),
        "auth": (["auth status", "user get app", "role get app"].map(ask)),
    })
}

/// The flags in the help of each command, as `COMMAND --FLAG`.
fn offered_flags() -> BTreeSet<String> {
    let reference = pages::page("docs/reference/flags.md");
    let headings = reference
        .lines()
        .filter_map(|line| line.strip_prefix("### "));
    let commands = headings.filter(|heading| heading.starts_with("cairn "));

    let mut flags = BTreeSet::new();
    for command in commands.chain(["cairn"]) {
        let mut help = Command::new(program(Kind::Cairn));
        let help = help.args(command.split(' ').skip(1)).arg("--help");
        let help = Outcome::from(help.output().unwrap());
        // For a command that it lacks, a release fails, or prints the help of the server or of the group.
        let is_of_server = help.output.contains("--election-timeout");
        if help.code != 0 || !help.output.contains(command) || is_of_server != (command == "cairn")
        {
            continue;
        }
        let lines = help.output.lines();
        let is_refused = |line: &str| line.ends_with("not accepted)") || line.ends_with("refused)");
        for line in lines.filter(|line| !is_refused(line)) {
            let names = line
                .split_whitespace()
                .take_while(|word| word.starts_with('-'));
            // A flag with an optional value is also offered without one.
            let names = names.flat_map(|name| [name, name.trim_end_matches("[=<BOOL>]")]);
            flags.extend(names.map(|name| format!("{command} {}", name.trim_end_matches(','))));
        }
    }
    flags
}

/// The metrics of a member that has served a write, as `NAME TYPE`. Some appear a moment after the start, so it
/// waits for the `expected` ones.
fn offered_metrics(expected: &[&str]) -> BTreeSet<String> {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    etcdctl(&server, "put key value");
    let port = server.url().rsplit(':').next().unwrap().parse().unwrap();
    for metric in expected {
        wait_for_page(port, "/metrics", 200, &format!("# TYPE {metric}\n"));
    }
    let (_, text) = page(port, "/metrics").unwrap();
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    types.map(str::to_owned).collect()
}

#[test]
fn flags_and_metrics_of_last_release_are_offered() {
    let [old_flags, old_metrics] = ["flags.txt", "server-metrics.txt"]
        .map(|file| read_recorded(previous::newest().name(), file));
    let metrics = offered_metrics(&Vec::from_iter(old_metrics.lines()));

    for (recorded, offered) in [(old_flags, offered_flags()), (old_metrics, metrics)] {
        assert!(recorded.lines().count() > 50, "{recorded}");
        let gone: Vec<&str> = recorded
            .lines()
            .filter(|line| !offered.contains(*line))
            .collect();
        assert!(gone.is_empty(), "{gone:#?}");
    }
}

/// The releases that the gate opens. Those between them store the same formats.
fn releases_of_gate() -> Vec<&'static str> {
    [&FIRST_OF_A_FORMAT[..], &[previous::newest().name()]].concat()
}

#[test]
fn data_of_each_format_opens_whole() {
    assert_data_opens_whole(&releases_of_gate());
}

#[test]
#[ignore = "takes minutes: make full SHARD=releases"]
fn data_of_other_releases_opens_whole() {
    let entries = fs::read_dir(root().join("e2e/released")).unwrap();
    let folders = entries
        .map(Result::unwrap)
        .filter(|entry| entry.path().is_dir());
    let names = Vec::from_iter(folders.map(|folder| folder.file_name().into_string().unwrap()));
    let mut others = Vec::from_iter(names.iter().map(String::as_str));
    others.retain(|name| !releases_of_gate().contains(name));
    assert!(others.len() > 10, "{others:?}");
    assert_data_opens_whole(&others);
}

fn assert_data_opens_whole(releases: &[&str]) {
    for release in releases {
        let members = read_recorded(release, "members.json");
        let members: Vec<Value> = serde_json::from_str(&members).unwrap();
        assert!(!members.is_empty(), "{release:?}");
        let folder = tempfile::tempdir().unwrap();
        let data = File::open(folder_of(release).join("data.tar.gz")).unwrap();
        tar::Archive::new(GzDecoder::new(data))
            .unpack(&folder)
            .unwrap();

        for recorded in members {
            let name = recorded["name"].as_str().unwrap();
            println!("{name} of {release}");
            let flags = serde_json::from_value(recorded["flags"].clone()).unwrap();
            let member = Member::new(Kind::Cairn, name).with_flags(flags);
            let mut server = member.launch(folder.path(), &[&member], "new");
            server.wait_ready();
            assert_eq!(responses(&server), recorded["responses"]);

            // The user has its password and its rights, and the store goes on.
            etcdctl(&server, "put k0200 new --user=app:word");
            let refused = try_etcdctl(&server, "put other new --user=app:word", "");
            assert!(refused.errors.contains("permission denied"), "{refused:?}");
            let changed = responses(&server);
            server.kill();
            server.restart();
            assert_eq!(responses(&server), changed);
        }
    }
}

/// Writes enough history for several chunks of the index of changes, with deletions, a compaction, a lease and users.
fn fill(server: &Server) {
    for round in 0..12 {
        let puts = (round * 25..).take(120);
        let puts: String = puts
            .map(|key| format!("put k{key:04} round-{round}\n"))
            .collect();
        assert_success(try_etcdctl(server, "txn", &format!("\n{puts}\n\n")));
    }
    let granted = etcdctl(server, "lease grant 86400");
    let lease = granted.split(' ').nth(1).unwrap();
    for command in [
        "del k0190 k0210",
        &format!("compact {COMPACTED} --physical"),
        &format!("put leased value --lease={lease}"),
        "user add root:secret",
        "user grant-role root root",
        "user add app:word",
        "role add app",
        "role grant-permission app readwrite k --prefix",
        "user grant-role app app",
    ] {
        etcdctl(server, command);
    }
}

/// Kills a member whose last writes are only in its log; the defragmentation flushes the others to the engine.
/// Returns its entry for `members.json`.
fn finish(server: &mut Server, name: &str, flags: &[&str]) -> Value {
    for command in ["defrag", "put k0205 last", "del k0300", "auth enable"] {
        etcdctl(server, command);
    }
    let entry = json!({ "name": name, "flags": flags, "responses": responses(server) });
    server.kill();
    entry
}

/// Makes a member in each way: by a bootstrap, a migration and a promotion.
fn record_members(folder: &Path) -> Vec<Value> {
    let mut flags = short_log_flags(Kind::Cairn);
    flags.push(CHEAP_LOGINS.to_owned());
    let member = Member::new(Kind::Cairn, "plain").with_flags(flags.clone());
    let mut server = Server::start_cluster(folder, &[member]).remove(0);
    fill(&server);
    let mut members = vec![finish(&mut server, "plain", &[])];

    let etcd = Member::new(Kind::Etcd, "old").with_flags(vec![CHEAP_LOGINS.to_owned()]);
    let old = Server::start_cluster(folder, &[etcd]);
    fill(&old[0]);
    let follower = successors(&old).remove(0).with_flags(flags.clone());
    let mut migration = Migration::start(folder, &old, vec![follower]);
    migration.wait_until_following();
    migration.cut_over(&old);
    // With a leftover flag, only the record of the migration makes the member serve.
    members.push(finish(
        &mut migration.new[0],
        "new0",
        &["--cairn-follow=http://127.0.0.1:1"],
    ));

    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder, name, 1));
    east.start_primary(&[&flags[..], &[west.remote_flag()]].concat());
    fill(&east.servers[0]);
    west.launch_standby(&[&flags[..], &[east.remote_flag()]].concat());
    west.wait_until_following(&east, "journal");
    west.run_ok("standby switchover");
    west.wait_until_primary();
    // Likewise, the record of its role outweighs these.
    let flags = [
        "--cairn-site=west",
        "--cairn-standby",
        "--cairn-remote=http://127.0.0.1:1",
    ];
    members.push(finish(&mut west.servers[0], "west0", &flags));
    members
}

/// Checks that the engine's files have the keys, and removes RocksDB's messages, which describe the machine.
fn prepare_engine(engine: &Path) {
    let current = fs::read_to_string(engine.join("CURRENT")).unwrap();
    let mut has_keys = false;
    for file in fs::read_dir(engine.join(current.trim()))
        .unwrap()
        .map(Result::unwrap)
    {
        let name = file.file_name().into_string().unwrap();
        // A table with a few rows has less than half of this.
        has_keys |= name.ends_with(".sst") && file.metadata().unwrap().len() > 4096;
        if name.starts_with("LOG") {
            fs::remove_file(file.path()).unwrap();
        }
    }
    assert!(has_keys, "{engine:?} was not flushed");
}

/// Writes the folder `CAIRN_RECORD` with the server in `CAIRN_PROGRAMS`.
#[test]
#[ignore = "not a test: `make record` runs it"]
fn record() {
    let output = PathBuf::from(env::var_os("CAIRN_RECORD").unwrap());
    let folder = tempfile::tempdir().unwrap();
    let flags = offered_flags();
    let members = record_members(folder.path());

    fs::create_dir_all(&output).unwrap();
    let data = File::create(output.join("data.tar.gz")).unwrap();
    let mut archive = tar::Builder::new(GzEncoder::new(data, Compression::best()));
    for member in &members {
        let name = member["name"].as_str().unwrap();
        prepare_engine(&folder.path().join(name).join("member/engine"));
        archive
            .append_dir_all(name, folder.path().join(name))
            .unwrap();
    }
    archive.into_inner().unwrap().finish().unwrap();
    fs::write(
        output.join("members.json"),
        format!("{:#}\n", json!(members)),
    )
    .unwrap();
    for (file, lines) in [
        ("flags.txt", flags),
        ("server-metrics.txt", offered_metrics(&[])),
    ] {
        fs::write(output.join(file), Vec::from_iter(lines).join("\n") + "\n").unwrap();
    }
}
