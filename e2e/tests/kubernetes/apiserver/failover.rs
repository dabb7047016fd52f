//! kube-apiserver on three members under load, while their leader is killed, or while Cairn replaces an etcd.

use std::{collections::BTreeMap, pin::pin};

use anyhow::{Context, Result, bail, ensure};
use e2e::{
    Kind, Member, Server,
    availability::delay_syncs,
    client::{LIMIT, status, wait_for_equal_hashes},
    migration::{Migration, successors},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, ResourceExt,
    api::{ListParams, WatchEvent, WatchParams},
};
use tokio::time::{Instant, sleep};

use crate::cluster::unhealthy::{fetch, wait_for_reason};
use crate::kubernetes::apiserver::{
    NAMESPACE, POLL_INTERVAL, config_map, create_all, start_apiserver,
};

/// The number of objects that the test creates.
const OBJECTS: usize = 6000;
/// The object counts at which the leader is killed and restarted.
const KILL_AT: usize = OBJECTS / 4;
const RESTART_AT: usize = OBJECTS / 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute and a half, with 6,000 objects: make full SHARD=kubernetes"]
async fn leader_kill_loses_no_object() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::start_cluster(folder.path(), &members);
    let urls = [0, 1, 2].map(|n: usize| servers[n].url().to_owned());
    let urls = urls.each_ref().map(String::as_str);
    // Disable the watch cache, so that every read and every watch goes to the store.
    let flags = ["--watch-cache-sizes=configmaps#0"];
    let (mut server, client) = start_apiserver(&folder.path().join("api"), &urls, &flags)
        .await
        .unwrap();
    let objects: Api<ConfigMap> = Api::namespaced(client, NAMESPACE);

    // Start a watch, and create the objects in the background.
    let start_version = objects
        .list(&ListParams::default())
        .await
        .unwrap()
        .metadata
        .resource_version
        .unwrap();
    let watcher = tokio::spawn(watch(objects.clone(), start_version));
    let config_maps = (0..OBJECTS).map(|n| config_map(&format!("o-{n:05}"), "a", "v"));
    let creator = {
        let objects = objects.clone();
        let all = config_maps.collect();
        tokio::spawn(async move { create_all(&objects, all).await })
    };

    // Kill the leader after a quarter of the objects, and restart it after half of them.
    wait_for_objects(&objects, KILL_AT).await.unwrap();
    let mut leader = None;
    for (index, url) in urls.iter().enumerate() {
        let status = status(url).await;
        if status.leader == status.header.unwrap().member_id {
            leader = Some(index);
        }
    }
    let leader = leader.expect("there is a leader");
    servers[leader].kill();
    wait_for_objects(&objects, RESTART_AT).await.unwrap();
    servers[leader].restart();

    let failed_creates = creator.await.unwrap().unwrap();
    // The object `end` makes the watcher return.
    create_all(&objects, vec![config_map("end", "a", "v")])
        .await
        .unwrap();
    let (watched_versions, watch_count) = watcher.await.unwrap().unwrap();

    // Every object exists, and the watcher saw it in the version that is listed.
    let listed: BTreeMap<_, _> = objects
        .list(&ListParams::default())
        .await
        .unwrap()
        .iter()
        .map(|item| (item.name_any(), item.resource_version().unwrap()))
        .collect();
    for n in 0..OBJECTS {
        let name = format!("o-{n:05}");
        assert!(listed.contains_key(&name), "{name} is lost");
    }
    for (name, version) in &listed {
        // Skip the objects that kube-apiserver creates itself.
        let is_ours = name.starts_with("o-") || name == "end";
        assert!(
            !is_ours || watched_versions.get(name) == Some(version),
            "{name} was not watched"
        );
    }
    wait_for_equal_hashes(&urls).await;
    assert!(server.is_running(), "{}", server.log());
    println!(
        "{failed_creates} of {OBJECTS} creates were tried again, {watch_count} watches were opened"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute: make full SHARD=kubernetes"]
async fn watches_continue_across_a_cutover() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Etcd35, name));
    let old = Server::start_cluster(folder.path(), &members);
    let urls: Vec<&str> = old.iter().map(Server::url).collect();
    let (mut server, client) = start_apiserver(&folder.path().join("api"), &urls, &[])
        .await
        .unwrap();
    let mut migration = Migration::start(folder.path(), &old, successors(&old));
    migration.wait_until_following();

    let objects: Api<ConfigMap> = Api::namespaced(client, NAMESPACE);
    let list = objects.list(&ListParams::default()).await.unwrap();
    let watcher = tokio::spawn(watch(
        objects.clone(),
        list.metadata.resource_version.unwrap(),
    ));
    let all = (0..OBJECTS)
        .map(|n| config_map(&format!("o-{n:05}"), "a", "v"))
        .collect();
    let creator = {
        let objects = objects.clone();
        tokio::spawn(async move { create_all(&objects, all).await })
    };
    wait_for_objects(&objects, KILL_AT).await.unwrap();
    println!("{}", migration.cut_over(&old));
    assert!(
        !creator.is_finished(),
        "the load has ended before the cut-over"
    );
    creator.await.unwrap().unwrap();
    create_all(&objects, vec![config_map("end", "a", "v")])
        .await
        .unwrap();

    // The watch cache ends all watches if it has to list again.
    let (watched_versions, watch_count) = watcher.await.unwrap().unwrap();
    let watched = watched_versions
        .keys()
        .filter(|name| name.starts_with("o-"));
    assert_eq!((watched.count(), watch_count), (OBJECTS, 1));
    assert!(server.is_running(), "{}", server.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute: make full SHARD=unhealthy"]
async fn watches_continue_when_a_disk_hangs() {
    const COUNT: usize = 200;
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let servers = Server::start_cluster(folder.path(), &members);
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    // Without the cache, this watch is one in the store.
    let flags = ["--watch-cache-sizes=configmaps#0"];
    let (_server, client) = start_apiserver(&folder.path().join("api"), &urls, &flags)
        .await
        .unwrap();
    let objects: Api<ConfigMap> = Api::namespaced(client, NAMESPACE);
    let list = objects.list(&ListParams::default()).await.unwrap();
    let watcher = tokio::spawn(watch(
        objects.clone(),
        list.metadata.resource_version.unwrap(),
    ));

    // Each disk hangs in turn, so one of them has the watch.
    for (number, server) in servers.iter().enumerate() {
        let hang = delay_syncs(server.pid(), 1_000_000, folder.path());
        e2e::client::put(urls[(number + 1) % 3], "k", "v").await;
        wait_for_reason(server, Some("HungDisk")).await;
        let all = (0..COUNT).map(|n| config_map(&format!("o-{number}-{n}"), "a", "v"));
        assert_eq!(create_all(&objects, all.collect()).await.unwrap(), 0);
        let metrics = fetch(server, "/metrics").1;
        assert!(
            metrics.contains("\netcd_debugging_mvcc_watcher_total 0\n"),
            "watches stay"
        );
        drop(hang);
        wait_for_reason(server, None).await;
    }
    create_all(&objects, vec![config_map("end", "a", "v")])
        .await
        .unwrap();
    let (watched_versions, _) = watcher.await.unwrap().unwrap();
    assert_eq!(
        watched_versions
            .keys()
            .filter(|name| name.starts_with("o-"))
            .count(),
        3 * COUNT
    );
}

/// Waits until the object with the number `count` exists. Retries failed reads.
async fn wait_for_objects(objects: &Api<ConfigMap>, count: usize) -> Result<()> {
    let name = format!("o-{count:05}");
    let began = Instant::now();
    while !matches!(objects.get_opt(&name).await, Ok(Some(_))) {
        ensure!(began.elapsed() < LIMIT * 2, "{name} did not appear in time");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Watches until the object `end` appears, and resumes whenever the watch breaks. Returns the resource version of each
/// object by name, and the number of watches that it opened. Each object must be added once and never change.
async fn watch(
    objects: Api<ConfigMap>,
    start_version: String,
) -> Result<(BTreeMap<String, String>, usize)> {
    let mut watched_versions = BTreeMap::new();
    let mut last_version = start_version;
    for watch_count in 1.. {
        let Ok(events) = objects.watch(&WatchParams::default(), &last_version).await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        let mut events = pin!(events);
        while let Some(Ok(event)) = events.next().await {
            let item = match event {
                WatchEvent::Added(item) => item,
                WatchEvent::Bookmark(mark) => {
                    last_version = mark.metadata.resource_version;
                    continue;
                }
                // A store without a leader ends a watch with code 500, and the watch is resumed. Any other error, such
                // as a compacted revision, fails the test.
                WatchEvent::Error(status) if status.code == 500 => break,
                WatchEvent::Error(status) => bail!("the watch at {last_version}: {status:?}"),
                WatchEvent::Modified(item) | WatchEvent::Deleted(item) => {
                    bail!("unexpected change of {}", item.name_any())
                }
            };
            let version = item.resource_version().context("no version")?;
            ensure!(
                version.parse::<u64>()? > last_version.parse()?,
                "{} at {version} came after {last_version}",
                item.name_any()
            );
            last_version.clone_from(&version);
            let name = item.name_any();
            ensure!(
                watched_versions.insert(name.clone(), version).is_none(),
                "{name} was seen twice"
            );
            if name == "end" {
                return Ok((watched_versions, watch_count));
            }
        }
    }
    bail!("unreachable: the loop never breaks")
}
