//! Clusters and archivers that change, fail and are restored.

use e2e::{Authority, Issue, Member, client, k8s::ApiServer, replace};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, api::ListParams, config::Kubeconfig};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn two_archivers_survive_kills_and_member_replacement() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Store::folder(folder);
    let members = [(Kind::Etcd, "a"), (Kind::Cairn, "b"), (Kind::Etcd, "c")]
        .map(|(kind, name)| Member::new(kind, name));
    let mut servers = Server::found(folder, &members);
    let url = servers[0].url().to_owned();
    let etcdctl = Etcdctl::new(&tool("etcdctl"), &url);
    let start =
        |name: &str| Archiver::start(&store, &servers[0], &folder.join(name), &["--cluster"]);

    // Kill the archiver at successive points of its start and of its first base.
    for step in 0..15 {
        let _killed = start("killed.log");
        sleep(Duration::from_millis(10 * step));
        put(&etcdctl, &format!("early/{step}"));
    }

    let first = start("first.log");
    store.wait_restorable(1);
    let second = start("second.log");
    ok(etcdctl.run(&["lease", "grant", "6000"]));
    ok(etcdctl.run(&["user", "add", "ann:hers"]));
    ok(etcdctl.run(&["del", "early/1", "--prefix"]));
    ok(etcdctl.run(&["compaction", &put(&etcdctl, "early/2").to_string()]));
    ok(etcdctl.run(&["defrag", "--cluster"]));

    // The only member with a journal is replaced.
    let new = Member::new(Kind::Cairn, "d");
    let all: Vec<&Member> = members.iter().chain([&new]).collect();
    let (_, successor) = client::add_voter(&url, &new, &all, folder).await;
    servers[1].kill();
    client::put(&url, "late", "1").await;
    // A base does not hide log objects, because it is ordered after them.
    let history = store.wait_restorable(revision(&etcdctl, &[]));
    assert_eq!(
        history["restorable"].as_array().unwrap().len(),
        1,
        "{history}"
    );
    let expected = dump_state(&etcdctl, &[]);
    let (_server, restored) = store.start_restored(&folder.join("restored"), &[]);
    assert_eq!(dump_state(&restored, &[]), expected);
    store.take_base(&successor);
    store.wait_restorable(put(&etcdctl, "after the base"));
    first.stop();
    second.stop();
    assert!(store.ok(&["verify"]).contains("equals the base"));
    assert_eq!(store.histories().len(), 1);
}

#[test]
fn two_restores_give_three_histories() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Store::folder(folder);
    let (mut server, mut etcdctl) = start_single(Kind::Cairn, folder, &[]);
    let mut last_revision = 0;
    for round in ["0", "1", "2"] {
        let _archiver = Archiver::start(&store, &server, &folder.join("archiver.log"), &[]);
        let start = revision(&etcdctl, &[]);
        assert!(start > last_revision, "revision {start} is used twice");
        store.wait_restorable(start);
        ok(etcdctl.run(&["user", "add", &format!("user{round}:x")]));
        last_revision = put(&etcdctl, round);
        // Shorter than the interval between log objects. The archiver flushes its buffer when the cluster is gone.
        sleep(Duration::from_secs(3));
        server.kill();
        store.wait_restorable(last_revision);
        (server, etcdctl) =
            store.start_restored(&folder.join(round), &["--to=revision=2", "--keep-users"]);
    }

    assert_eq!(ok(etcdctl.run(&["user", "list"])), "user0\nuser1\nuser2\n");
    let keys = store.histories().into_iter().map(|history| {
        let id = history["history"].as_str().unwrap();
        let (_server, etcdctl) = store.start_restored(&folder.join(id), &["--history", id]);
        ok(etcdctl.run(&["get", "", "--prefix", "--keys-only"])).replace('\n', "")
    });
    assert_eq!(keys.collect::<Vec<_>>(), ["0", "01", "02"]);
}

#[test]
fn archiver_uses_renewed_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Store::folder(folder);
    let issue = |name| {
        let ca = Authority::new(name);
        ca.issue(folder, "all", &Issue::default());
        replace(&folder.join("ca.crt"), ca.pem().as_bytes());
    };
    let flags = |names: [&str; 3]| -> Vec<String> {
        names
            .into_iter()
            .zip(["all.crt", "all.key", "ca.crt"])
            .map(|(flag, file)| format!("--{flag}={}", folder.join(file).display()))
            .collect()
    };

    issue("old");
    let server_flags = [
        flags(["cert-file", "key-file", "trusted-ca-file"]),
        vec!["--peer-auto-tls".to_owned()],
    ];
    let mut server = Server::found(
        folder,
        &[Member::new(Kind::Cairn, "a").with_tls(server_flags.concat())],
    )
    .remove(0);
    let tls = flags(["cert", "key", "cacert"]);
    let tls: Vec<&str> = tls.iter().map(String::as_str).collect();
    let _archiver = Archiver::start(&store, &server, &folder.join("archiver.log"), &tls);
    store.wait_restorable(1);

    server.kill();
    issue("new");
    server.restart();
    ok(Etcdctl::new(&tool("etcdctl"), server.url())
        .run(&[&["put", "key", "1"], &tls[..]].concat()));
    store.wait_restorable(2);
}

#[test]
fn killed_restore_can_be_repeated() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    store.take_base(&start_single(Kind::Cairn, folder.path(), &[]).0);
    let volume = tempfile::tempdir().unwrap();
    let data = format!("--data-dir={}", volume.path().join("data").display());
    let restore = ["restore", &data, "--cluster-uid=uid", "-o", "json"];

    for step in 0..20 {
        let _killed = Archiver(
            store
                .command(&restore)
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        );
        sleep(Duration::from_millis(5 * step));
    }

    let result = json(&store.ok(&restore));
    assert_eq!(json(&store.ok(&restore)), result);
    let identity =
        json(&fs::read_to_string(volume.path().join("data/cairn-identity.json")).unwrap());
    assert_eq!(identity["clusterID"], result["clusterID"]);
    store.assert_fails(&["restore", &data, "--cluster-uid=other"], "not empty");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a kube-apiserver: make full SHARD=slow"]
async fn apiserver_watch_cache_follows_restore() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Store::folder(folder);
    let (mut server, etcdctl) = start_single(Kind::Cairn, folder, &[]);
    let _archiver = Archiver::start(&store, &server, &folder.join("archiver.log"), &[]);
    store.wait_restorable(1);
    let api = ApiServer::start(&folder.join("api"), &[server.url()], &[]).unwrap();
    let config = Kubeconfig::read_from(api.kubeconfig()).unwrap();
    let maps: Api<ConfigMap> = Api::namespaced(config.try_into().unwrap(), "default");

    let create = async |name: &str| {
        let map =
            serde_json::from_value(serde_json::json!({ "metadata": { "name": name } })).unwrap();
        client::eventually("create", async || {
            maps.create(&Default::default(), &map).await
        })
        .await;
    };
    let wait_cached = async |name: &str| {
        client::eventually("the cache", async || {
            let cached = maps
                .list(&ListParams::default().match_any())
                .await
                .map(|list| list.items)
                .unwrap_or_default();
            let names: Vec<String> = cached
                .into_iter()
                .filter_map(|map| map.metadata.name)
                .collect();
            if names == [name] { Ok(()) } else { Err(names) }
        })
        .await;
    };

    create("before").await;
    let to = format!("--to=revision={}", revision(&etcdctl, &[]));
    maps.delete("before", &Default::default()).await.unwrap();
    create("after").await;
    wait_cached("after").await;
    store.wait_restorable(revision(&etcdctl, &[]));

    server.kill();
    fs::remove_dir_all(folder.join("data")).unwrap();
    drop(store.start_restored(folder, &[&to]));
    server.restart();
    wait_cached("before").await;
}
