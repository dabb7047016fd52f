//! kube-apiserver on three members, whose leader is killed under load.

use std::{collections::BTreeMap, pin::pin};

use anyhow::{Context, Result, bail, ensure};
use e2e::{
    Kind, Member, Server,
    client::{LIMIT, agree, status},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, ResourceExt,
    api::{ListParams, WatchEvent, WatchParams},
};
use tokio::time::{Instant, sleep};

use crate::kubernetes::apiserver::{NAMESPACE, STEP, api, fill, object};

/// Objects that are created meanwhile.
const OBJECTS: usize = 6000;
/// The object counts at which the leader is killed and restarted.
const KILL_AT: usize = OBJECTS / 4;
const RETURN_AT: usize = OBJECTS / 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute and a half, with 20,000 objects: make full SHARD=kubernetes"]
async fn a_member_that_dies_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::found(folder.path(), &members);
    let urls = [0, 1, 2].map(|n: usize| servers[n].url().to_owned());
    let urls = urls.each_ref().map(String::as_str);
    // Every read and every watch goes to the store.
    let flags = ["--watch-cache-sizes=configmaps#0"];
    let (mut server, client) = api(&folder.path().join("api"), &urls, &flags)
        .await
        .unwrap();
    let objects: Api<ConfigMap> = Api::namespaced(client, NAMESPACE);

    let begin = objects.list(&ListParams::default()).await.unwrap();
    let begin = begin.metadata.resource_version.unwrap();
    let watching = tokio::spawn(watch(objects.clone(), begin));
    let names = (0..OBJECTS).map(|n| object(&format!("o-{n:05}"), "a", "v"));
    let filling = {
        let (objects, all) = (objects.clone(), names.collect());
        tokio::spawn(async move { fill(&objects, all).await })
    };
    there(&objects, KILL_AT).await.unwrap();
    let mut leads = None;
    for (n, url) in urls.iter().enumerate() {
        let status = status(url).await;
        if status.leader == status.header.unwrap().member_id {
            leads = Some(n);
        }
    }
    let leads = leads.expect("there is a leader");
    servers[leads].kill();
    there(&objects, RETURN_AT).await.unwrap();
    servers[leads].restart();
    let failed = filling.await.unwrap().unwrap();
    fill(&objects, vec![object("end", "a", "v")]).await.unwrap();
    let (seen, watches) = watching.await.unwrap().unwrap();

    let listed = objects.list(&ListParams::default()).await.unwrap();
    let listed: BTreeMap<_, _> = listed
        .iter()
        .map(|one| (one.name_any(), one.resource_version().unwrap()))
        .collect();
    for n in 0..OBJECTS {
        let name = format!("o-{n:05}");
        assert!(listed.contains_key(&name), "{name} is lost");
    }
    for (name, version) in &listed {
        // Other objects are those that every new server has.
        let ours = name.starts_with("o-") || name == "end";
        assert!(
            !ours || seen.get(name) == Some(version),
            "{name} was not watched"
        );
    }
    agree(&urls).await;
    assert!(server.is_running(), "{}", server.log());
    println!("{failed} of {OBJECTS} creates were tried again, {watches} watches were opened");
}

/// Waits until `count` objects exist. Retries failed reads.
async fn there(objects: &Api<ConfigMap>, count: usize) -> Result<()> {
    let name = format!("o-{count:05}");
    let began = Instant::now();
    while !matches!(objects.get_opt(&name).await, Ok(Some(_))) {
        ensure!(began.elapsed() < LIMIT * 2, "{name} does not come");
        sleep(STEP).await;
    }
    Ok(())
}

/// Watches until the object `end` appears, and resumes whenever the watch breaks. Returns the versions that it saw, and
/// the number of watches. Each object must be new and must be seen only once.
async fn watch(
    objects: Api<ConfigMap>,
    begin: String,
) -> Result<(BTreeMap<String, String>, usize)> {
    let mut seen = BTreeMap::new();
    let mut at = begin;
    for watches in 1.. {
        let Ok(events) = objects.watch(&WatchParams::default(), &at).await else {
            sleep(STEP).await;
            continue;
        };
        let mut events = pin!(events);
        while let Some(Ok(event)) = events.next().await {
            let one = match event {
                WatchEvent::Added(one) => one,
                WatchEvent::Bookmark(mark) => {
                    at = mark.metadata.resource_version;
                    continue;
                }
                // This is how a server without a leader ends its watches. A watch of a compacted revision could not be
                // resumed.
                WatchEvent::Error(status) if status.code == 500 => break,
                WatchEvent::Error(status) => bail!("the watch at {at}: {status:?}"),
                WatchEvent::Modified(one) | WatchEvent::Deleted(one) => {
                    bail!("unexpected change of {}", one.name_any())
                }
            };
            let version = one.resource_version().context("no version")?;
            ensure!(
                version.parse::<u64>()? > at.parse()?,
                "{} at {version} came after {at}",
                one.name_any()
            );
            at.clone_from(&version);
            let name = one.name_any();
            ensure!(
                seen.insert(name.clone(), version).is_none(),
                "{name} was seen twice"
            );
            if name == "end" {
                return Ok((seen, watches));
            }
        }
    }
    bail!("unreachable: the loop has no end")
}
