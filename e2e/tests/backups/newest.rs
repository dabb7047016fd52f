//! A restore without `--to` gives the newest state, or says why it cannot.

use e2e::{Member, client, process::wait_for_page};

use super::{damage::objects, *};

/// Restores to a snapshot that is thrown away. Returns standard output and standard error.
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
    for base in store.histories()[0]["bases"].as_array().unwrap() {
        let restored = restore(&store, &["--to", base["taken"].as_str().unwrap()]).unwrap();
        assert_contains(&restored, &format!("revision {} ", base["revision"]));
    }
    assert_contains(&restore(&store, &["--to", ""]).unwrap_err(), "is empty");

    let database = &objects(&store, "database")[1];
    let moved = folder.path().join("moved");
    fs::rename(database, &moved).unwrap();
    assert_eq!(store.histories()[0]["damagedBases"][0], bases[1]["name"]);
    assert_contains(&restore(&store, &[]).unwrap_err(), "does not exist");
    fs::rename(moved, database).unwrap();

    let manifest = &objects(&store, "manifest")[1];
    fs::write(manifest, "").unwrap();
    let older = format!("index={}", bases[0]["index"]);
    assert_contains(&restore(&store, &[]).unwrap_err(), &older);
    assert_contains(&restore(&store, &["--to", &older]).unwrap(), "revision 2 ");
    fs::remove_file(manifest).unwrap();
    assert_contains(&restore(&store, &[]).unwrap(), "has no manifest");
}

#[test]
fn restore_picks_newest_history_or_refuses() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let back_up = |token: &str, keys: usize| {
        let member_folder = tempfile::tempdir().unwrap();
        let flag = format!("--initial-cluster-token={token}");
        let (server, etcdctl) = start_single(Kind::Cairn, member_folder.path(), &[&flag]);
        for _ in 0..keys {
            put(&etcdctl, "key");
        }
        let base = store.take_base(&server);
        base["history"].as_str().unwrap().to_owned()
    };
    let first = back_up("a", 2);
    let second = back_up("a", 1);
    let restored = restore(&store, &[]).unwrap();
    assert_contains(&restored, "revision 2 ");
    assert_contains(&restored, &format!("{first} is older, but has higher"));

    // The other objects of a history do not need its description.
    for id in [&first, &second] {
        let path = &objects(&store, &format!("{id}/history.json"))[0];
        let intact = fs::read(path).unwrap();
        fs::write(path, "").unwrap();
        assert_contains(&restore(&store, &[]).unwrap(), "revision 2 ");
        assert_contains(
            &restore(&store, &["--history", &first]).unwrap(),
            "revision 3 ",
        );
        assert_contains(&store.ok(&["list"]), "history.json is DAMAGED");
        fs::write(path, intact).unwrap();
    }

    let other = back_up("b", 0);
    assert_contains(&restore(&store, &[]).unwrap_err(), "two clusters");
    assert_contains(
        &restore(&store, &["--history", &other]).unwrap(),
        "revision 1 ",
    );
    fs::write(&objects(&store, &format!("{other}/bases"))[1], "").unwrap();
    assert_contains(&restore(&store, &[]).unwrap_err(), "missing or damaged");
}

#[tokio::test(flavor = "multi_thread")]
async fn recreated_cluster_with_same_last_entry_starts_history() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let members = ["a", "b"].map(|name| Member::new(Kind::Cairn, name));
    let mut bases = Vec::new();
    for owner in ["first", "second"] {
        let member_folder = tempfile::tempdir().unwrap();
        let servers = Server::found(member_folder.path(), &members);
        let url = servers[0].url();
        let ids = client::ids(&servers).await;
        let port = url.rsplit_once(':').unwrap().1.parse().unwrap();
        wait_for_page(port, "/version", 200, r#""etcdcluster":"3.7"#);

        let elect = async || {
            let leader = usize::from(client::leader(url).await == ids[1]);
            client::transfer_leadership(servers[leader].url(), ids[1 - leader]).await;
            client::get(url, "owner", false).await;
        };
        // Both logs end with the entry of an election, at the same index and in the same term.
        while client::status(url).await.raft_term < 6 {
            elect().await;
        }
        while client::status(url).await.raft_applied_index < 30 {
            client::put(url, "owner", owner).await;
        }
        elect().await;

        bases.push(store.take_base(&servers[0]));
        // The same cluster is recognized.
        assert_eq!(
            store.take_base(&servers[1])["history"],
            bases[bases.len() - 1]["history"]
        );
    }

    let last_entries = objects(&store, "manifest").into_iter().map(|path| {
        let manifest = json(&fs::read_to_string(path).unwrap());
        ["index", "term", "checksum"].map(|field| manifest[field].as_u64().unwrap())
    });
    assert_eq!(last_entries.collect::<Vec<_>>(), [[31, 7, 0]; 4]);
    assert_ne!(bases[0]["history"], bases[1]["history"]);
}
