//! A restore without `--to` gives the newest state, or says why it cannot.

use e2e::{Member, client, process::wait_for_page};

use super::{damage::objects, *};
use crate::cluster::takeover::wait_for_failure;

/// Restores to a snapshot file that is thrown away. Returns all that the command printed, as `Err` if it failed.
fn restore(store: &Store, extra_args: &[&str]) -> Result<String, String> {
    let folder = tempfile::tempdir().unwrap();
    let snapshot = format!("--snapshot={}", folder.path().join("db").display());
    let output = store.run(&[&["restore", &snapshot], extra_args].concat());
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is missing: {text}");
}

#[test]
fn restore_refuses_fallback_to_older_base() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    let bases = ["old", "new"].map(|key| {
        put(&etcdctl, key);
        store.take_base(&server)
    });
    // A restore to the time of a base backup gives that backup's revision. An empty target is refused.
    for base in store.histories()[0]["bases"].as_array().unwrap() {
        let restore_output = restore(&store, &["--to", base["taken"].as_str().unwrap()]).unwrap();
        assert_contains(&restore_output, &format!("revision {} ", base["revision"]));
    }
    assert_contains(&restore(&store, &["--to", ""]).unwrap_err(), "is empty");

    // The newest base loses its database. The restore fails instead of silently using the older base.
    let database = &objects(&store, "database")[1];
    let moved = folder.path().join("moved");
    fs::rename(database, &moved).unwrap();
    assert_eq!(store.histories()[0]["damagedBases"][0], bases[1]["name"]);
    assert_contains(&restore(&store, &[]).unwrap_err(), "does not exist");
    fs::rename(moved, database).unwrap();

    // The newest base has a damaged manifest. The error names the older base, which can be restored explicitly.
    let manifest = &objects(&store, "manifest")[1];
    fs::write(manifest, "").unwrap();
    let older_base_target = format!("index={}", bases[0]["index"]);
    assert_contains(&restore(&store, &[]).unwrap_err(), &older_base_target);
    // The newest users are unknown, so the older ones return only on request.
    assert_contains(
        &restore(&store, &["--to", &older_base_target]).unwrap_err(),
        "add --restore-users",
    );
    assert_contains(
        &restore(&store, &["--to", &older_base_target, "--restore-users"]).unwrap(),
        "revision 2 ",
    );
    // A base without any manifest is skipped, and the output mentions it.
    fs::remove_file(manifest).unwrap();
    assert_contains(&restore(&store, &[]).unwrap(), "has no manifest");
}

#[test]
fn restore_picks_newest_history_or_refuses() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    // Starts a new member, writes to it, and takes a base. Returns the ID of the base's history.
    let bootstrap_and_back_up = |cluster_token: &str, put_count: usize| {
        let member_folder = tempfile::tempdir().unwrap();
        let flag = format!("--initial-cluster-token={cluster_token}");
        let (server, etcdctl) = start_single(Kind::Cairn, member_folder.path(), &[&flag]);
        for _ in 0..put_count {
            put(&etcdctl, "key");
        }
        let base = store.take_base(&server);
        base["history"].as_str().unwrap().to_owned()
    };
    // The same token gives the same cluster ID. Two puts end at revision 3, one at 2. The newer history is no restore.
    let first = bootstrap_and_back_up("a", 2);
    let second = bootstrap_and_back_up("a", 1);
    assert_contains(&restore(&store, &[]).unwrap_err(), "two clusters");
    let restore_output = restore(&store, &["--history", &second]).unwrap();
    assert_contains(
        &restore_output,
        &format!("of history {second}, last changed at"),
    );

    // A history can be restored although its `history.json` is damaged.
    for id in [&first, &second] {
        let path = &objects(&store, &format!("{id}/history.json"))[0];
        let intact = fs::read(path).unwrap();
        fs::write(path, "").unwrap();
        assert_contains(&restore(&store, &[]).unwrap(), "revision 2 ");
        assert_contains(
            &restore(&store, &["--history", &first]).unwrap(),
            "revision 3 ",
        );
        assert_contains(
            &store.run_expecting_success(&["list"]),
            "history.json is DAMAGED",
        );
        fs::write(path, intact).unwrap();
    }

    // With histories of two clusters, the user must choose one.
    let other_cluster = bootstrap_and_back_up("b", 0);
    assert_contains(&restore(&store, &[]).unwrap_err(), "two clusters");
    assert_contains(
        &restore(&store, &["--history", &other_cluster]).unwrap(),
        "revision 1 ",
    );
    fs::write(&objects(&store, &format!("{other_cluster}/bases"))[1], "").unwrap();
    assert_contains(&restore(&store, &[]).unwrap_err(), "missing or damaged");
}

#[test]
fn stranger_in_the_archive_is_no_successor_and_hides_no_withdrawal() {
    let folder = tempfile::tempdir().unwrap();
    let [first, second, third] = ["first", "second", "third"].map(|name| folder.path().join(name));
    let store = Store::folder(folder.path());
    fs::create_dir(&first).unwrap();
    let (server, _) = start_single(Kind::Cairn, &first, &[]);
    let base = store.take_base(&server);
    let history = ["--history", base["history"].as_str().unwrap()];
    drop(server);

    // It comes later, and has higher revisions.
    fs::create_dir(&third).unwrap();
    let (stranger, etcdctl) = start_single(Kind::Cairn, &third, &[]);
    put(&etcdctl, "key");
    store.take_base(&stranger);
    assert_contains(&restore(&store, &[]).unwrap_err(), "two clusters");

    let (restored, etcdctl) = store.start_restored(&second, &history);
    assert_success(etcdctl.run(&["user", "add", "root:secret"]));
    assert_success(etcdctl.run(&["auth", "enable"]));
    store.run_expecting_success(&["now", "--endpoints", restored.url(), "--user=root:secret"]);
    store.take_base(&stranger);
    let refusal = restore(&store, &history).unwrap_err();
    assert_contains(&refusal, "authentication was enabled");
    restore(&store, &[&history[..], &["--keep-users"]].concat()).unwrap();
}

#[test]
fn restored_member_refuses_the_log_of_the_old_one() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let wal_flag = format!("--wal-dir={}", folder.path().join("wal").display());
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[&wal_flag]);
    store.take_base(&server);
    drop(server);

    let data = folder.path().join("restored");
    store.run_expecting_success(&["restore", &format!("--data-dir={}", data.display())]);
    let log = folder.path().join("restored.log");
    let refusal = wait_for_failure(Server::launch_single(Kind::Cairn, &data, log, &[&wal_flag]));
    assert_contains(&refusal, "has a log of its own");
}

#[tokio::test(flavor = "multi_thread")]
async fn recreated_cluster_with_same_last_entry_starts_history() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let members = ["a", "b"].map(|name| Member::new(Kind::Cairn, name));
    let mut bases = Vec::new();
    // Create the same cluster twice. Only the value of the key "owner" differs.
    for owner in ["first", "second"] {
        let member_folder = tempfile::tempdir().unwrap();
        let servers = Server::start_cluster(member_folder.path(), &members);
        let url = servers[0].url();
        let ids = client::ids(&servers).await;
        // Wait for the entry that sets the cluster version, so that it cannot be the last one in the log.
        let port = url.rsplit_once(':').unwrap().1.parse().unwrap();
        wait_for_page(port, "/version", 200, r#""etcdcluster":"3.7"#);
        // The same for the entry that names the history for its first reader.
        follow_journal(url, None, None).await.unwrap();

        let change_leader = async || {
            let leader = usize::from(client::leader(url).await == ids[1]);
            client::transfer_leadership(servers[leader].url(), ids[1 - leader]).await;
            // A linearizable read waits until the new leader's first entry is applied.
            client::get(url, "owner", false).await;
        };
        // Pad the log to an arbitrary term and index, so that both clusters' logs end with the same election entry.
        while client::status(url).await.raft_term < 6 {
            change_leader().await;
        }
        while client::status(url).await.raft_applied_index < 30 {
            client::put(url, "owner", owner).await;
        }
        change_leader().await;

        bases.push(store.take_base(&servers[0]));
        // A base from the other member of this cluster joins the same history.
        assert_eq!(
            store.take_base(&servers[1])["history"],
            bases[bases.len() - 1]["history"]
        );
    }

    // All four backups end at index 31 and term 7, one election after the loops above, and have no checksum. The two
    // clusters hold different data, so their histories must still differ.
    let last_entries = objects(&store, "manifest").into_iter().map(|path| {
        let manifest = json(&fs::read_to_string(path).unwrap());
        ["index", "term", "checksum"].map(|field| manifest[field].as_u64().unwrap())
    });
    assert_eq!(last_entries.collect::<Vec<_>>(), [[31, 7, 0]; 4]);
    assert_ne!(bases[0]["history"], bases[1]["history"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_commands_give_one_cluster_with_unused_revisions() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let servers = Server::start_cluster(folder.path(), &members);
    client::put(servers[0].url(), "key", "old").await;
    store.take_base(&servers[0]);
    drop(servers);

    // The first restore is never archived, so the second one cannot know its revisions.
    let mut last_revision = 0;
    for round in ["first try", "second"] {
        let round = folder.path().join(round);
        fs::create_dir(&round).unwrap();
        let snapshot = format!("--snapshot={}/moment.db", round.display());
        let printed = store.run_expecting_success(&["restore", &snapshot]);
        let commands: Vec<&str> = printed
            .lines()
            .filter(|line| line.starts_with("  "))
            .collect();
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", &commands.join("\n")])
            .current_dir(&round);
        assert!(
            shell
                .env("PATH", format!("{}:/bin", programs_folder().display()))
                .status()
                .unwrap()
                .success()
        );
        for name in ["a", "b", "c"] {
            fs::rename(round.join(format!("{name}.restored")), round.join(name)).unwrap();
        }

        let servers = Server::start_cluster(&round, &members);
        assert_eq!(
            client::get(servers[1].url(), "key", false).await.unwrap(),
            "old"
        );
        client::put(servers[0].url(), "key", "new").await;
        assert_eq!(
            client::get(servers[2].url(), "key", false).await.unwrap(),
            "new"
        );
        let revision = client::status(servers[0].url())
            .await
            .header
            .unwrap()
            .revision;
        assert!(
            revision > last_revision + 1000,
            "{revision} after {last_revision}"
        );
        last_revision = revision;
    }
}

#[test]
fn member_refuses_an_unfinished_restore() {
    let folder = tempfile::tempdir().unwrap();
    let data_dir = folder.path().join("data");
    fs::create_dir_all(data_dir.join("member.restoring")).unwrap();
    let server = Server::launch_single(Kind::Cairn, &data_dir, folder.path().join("log"), &[]);
    wait_until("the refusal", || server.log().contains("has not finished"));
    assert!(!data_dir.join("member").exists());
}
