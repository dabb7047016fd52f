//! Clusters and archivers that change, fail and are restored.

use e2e::{Authority, CertificateSpec, Member, client, k8s::ApiServer, replace};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, api::ListParams, config::Kubeconfig};

use super::*;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it kills archivers under load: make full SHARD=clouds"]
async fn two_archivers_survive_kills_and_member_replacement() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Store::folder(folder);
    let members = [(Kind::Etcd, "a"), (Kind::Cairn, "b"), (Kind::Etcd, "c")]
        .map(|(kind, name)| Member::new(kind, name));
    let mut servers = Server::start_cluster(folder, &members);
    let url = servers[0].url().to_owned();
    let etcdctl = Etcdctl::new(&tool("etcdctl"), &url);
    let start_archiver =
        |name: &str| Archiver::start(&store, &servers[0], &folder.join(name), &["--cluster"]);

    // Kill the archiver at successive points of its start and of its first base.
    for step in 0..15 {
        let _killed = start_archiver("killed.log");
        sleep(Duration::from_millis(10 * step));
        put(&etcdctl, &format!("early/{step}"));
    }

    // Two archivers write to the same archive while leases, users and keys change.
    let first_archiver = start_archiver("first.log");
    store.wait_restorable(1);
    let second_archiver = start_archiver("second.log");
    assert_success(etcdctl.run(&["lease", "grant", "6000"]));
    assert_success(etcdctl.run(&["user", "add", "ann:hers"]));
    assert_success(etcdctl.run(&["del", "early/1", "--prefix"]));
    let last_revision = put(&etcdctl, "early/2");
    assert_success(etcdctl.run(&["compaction", &last_revision.to_string()]));
    assert_success(etcdctl.run(&["defrag", "--cluster"]));

    // Member "d" joins and "b" is killed. The archivers can follow only Cairn members, so they must switch to "d".
    let new_member = Member::new(Kind::Cairn, "d");
    let all_members: Vec<&Member> = members.iter().chain([&new_member]).collect();
    let (_, successor) = client::add_voter(&url, &new_member, &all_members, folder).await;
    servers[1].kill();
    client::put(&url, "late", "1").await;
    // The archive must have one unbroken range, whose end restores to the current state.
    let history = store.wait_restorable(revision(&etcdctl, &[]));
    assert_eq!(
        history["restorable"].as_array().unwrap().len(),
        1,
        "{history}"
    );
    let expected = dump_state(&etcdctl, &[]);
    let (_server, restored_etcdctl) = store.start_restored(&folder.join("restored"), &[]);
    assert_eq!(dump_state(&restored_etcdctl, &[]), expected);

    // A base from the new member continues the same history, and equals the replay of the log.
    store.take_base(&successor);
    store.wait_restorable(put(&etcdctl, "after the base"));
    first_archiver.stop();
    second_archiver.stop();
    assert!(
        store
            .run_expecting_success(&["verify"])
            .contains("equals the base")
    );
    assert_eq!(store.histories().len(), 1);
}

#[test]
fn two_restores_give_three_histories() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Store::folder(folder);
    let (mut server, mut etcdctl) = start_single(Kind::Cairn, folder, &[]);
    let mut last_revision = 0;
    // Each round adds a user and a key, loses the cluster, and restores revision 2. The archiver of each restored
    // cluster starts a new history.
    for round in ["0", "1", "2"] {
        let _archiver = Archiver::start(&store, &server, &folder.join("archiver.log"), &[]);
        let start_revision = revision(&etcdctl, &[]);
        assert!(
            start_revision > last_revision,
            "revision {start_revision} is used twice"
        );
        store.wait_restorable(start_revision);
        assert_success(etcdctl.run(&["user", "add", &format!("user{round}:x")]));
        last_revision = put(&etcdctl, round);
        // Give the archiver time to receive the write, but not to upload it. The archiver must flush its buffer when
        // the cluster is gone.
        sleep(Duration::from_secs(3));
        server.kill();
        store.wait_restorable(last_revision);
        (server, etcdctl) =
            store.start_restored(&folder.join(round), &["--to=revision=2", "--keep-users"]);
    }

    assert_eq!(
        assert_success(etcdctl.run(&["user", "list"])),
        "user0\nuser1\nuser2\n"
    );
    // Each history ends with the key "0" from revision 2 and the key of its own round, which are concatenated here.
    let keys = store.histories().into_iter().map(|history| {
        let id = history["history"].as_str().unwrap();
        let (_server, etcdctl) = store.start_restored(&folder.join(id), &["--history", id]);
        assert_success(etcdctl.run(&["get", "", "--prefix", "--keys-only"])).replace('\n', "")
    });
    assert_eq!(keys.collect::<Vec<_>>(), ["0", "01", "02"]);
}

#[test]
fn archiver_uses_renewed_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Store::folder(folder);
    // The server and its clients share one certificate, "all.crt".
    let issue_from_new_ca = |name| {
        let ca = Authority::new(name);
        ca.issue(folder, "all", &CertificateSpec::default());
        replace(&folder.join("ca.crt"), ca.pem().as_bytes());
    };
    // Takes the names of the flags for the certificate, the key and the CA bundle.
    let tls_file_flags = |names: [&str; 3]| -> Vec<String> {
        names
            .into_iter()
            .zip(["all.crt", "all.key", "ca.crt"])
            .map(|(flag, file)| format!("--{flag}={}", folder.join(file).display()))
            .collect()
    };

    issue_from_new_ca("old");
    let server_flags = [
        tls_file_flags(["cert-file", "key-file", "trusted-ca-file"]),
        vec!["--peer-auto-tls".to_owned()],
    ];
    let mut server = Server::start_cluster(
        folder,
        &[Member::new(Kind::Cairn, "a").with_tls(server_flags.concat())],
    )
    .remove(0);
    let tls = tls_file_flags(["cert", "key", "cacert"]);
    let tls: Vec<&str> = tls.iter().map(String::as_str).collect();
    let _archiver = Archiver::start(&store, &server, &folder.join("archiver.log"), &tls);
    store.wait_restorable(1);

    // The CA and all certificates are replaced. The running archiver must reconnect with the new files.
    server.kill();
    issue_from_new_ca("new");
    server.restart();
    assert_success(
        Etcdctl::new(&tool("etcdctl"), server.url())
            .run(&[&["put", "key", "1"], &tls[..]].concat()),
    );
    store.wait_restorable(2);
}

#[test]
fn killed_restore_can_be_repeated() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    store.take_base(&start_single(Kind::Cairn, folder.path(), &[]).0);
    let volume = tempfile::tempdir().unwrap();
    let data_dir_flag = format!("--data-dir={}", volume.path().join("data").display());
    let restore = ["restore", &data_dir_flag, "--cluster-uid=uid", "-o", "json"];

    // Kill the restore a little later each time. `Archiver` serves only to kill the process on drop.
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

    // The next restore completes, and repeating it gives the same result. Another cluster's UID is refused.
    let result = json(&store.run_expecting_success(&restore));
    assert_eq!(json(&store.run_expecting_success(&restore)), result);
    let identity =
        json(&fs::read_to_string(volume.path().join("data/cairn-identity.json")).unwrap());
    assert_eq!(identity["clusterID"], result["clusterID"]);
    store.assert_fails(
        &["restore", &data_dir_flag, "--cluster-uid=other"],
        "not empty",
    );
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
    let config_maps: Api<ConfigMap> = Api::namespaced(config.try_into().unwrap(), "default");

    let create = async |name: &str| {
        let map =
            serde_json::from_value(serde_json::json!({ "metadata": { "name": name } })).unwrap();
        client::eventually("create", async || {
            config_maps.create(&Default::default(), &map).await
        })
        .await;
    };
    // Waits until `name` is the only ConfigMap in the API server's watch cache, which serves `match_any` lists.
    let wait_cached = async |name: &str| {
        client::eventually("the cache", async || {
            let cached = config_maps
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

    // At the restore point only "before" exists. Then "after" replaces it.
    create("before").await;
    let restore_point_flag = format!("--to=revision={}", revision(&etcdctl, &[]));
    config_maps
        .delete("before", &Default::default())
        .await
        .unwrap();
    create("after").await;
    wait_cached("after").await;
    store.wait_restorable(revision(&etcdctl, &[]));

    // Restore the member while the API server keeps running. Its cache must return to the restored state.
    server.kill();
    fs::remove_dir_all(folder.join("data")).unwrap();
    // Only the restored data directory is needed. The original server restarts on it, at the API server's endpoint.
    drop(store.start_restored(folder, &[&restore_point_flag]));
    server.restart();
    wait_cached("before").await;
}
