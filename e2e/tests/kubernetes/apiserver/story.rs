//! Runs one scenario on each store, and compares the transcripts line by line.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    pin::pin,
};

use anyhow::{Context, Result, bail, ensure};
use e2e::{Kind, Server, client::LIMIT, process::page};
use futures::{Stream, StreamExt};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Event, ObjectReference},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Api, Client, ResourceExt,
    api::{
        DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions,
        VersionMatch, WatchEvent, WatchParams,
    },
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::kubernetes::apiserver::{
    NAMESPACE, POLL_INTERVAL, config_map, create_all, start_apiserver,
};

/// The number of objects of one kind in a large cluster.
const OBJECTS: usize = 20_000;
/// The page size of Kubernetes' own clients.
const PAGE_SIZE: u32 = 500;
/// Objects that are created, changed and deleted while they are watched.
const CHANGED_OBJECTS: usize = 300;
/// Events expire and history is compacted soon enough for a test. A paginated list must finish before its revision is
/// compacted, also on a busy machine.
const FLAGS: [&str; 2] = ["--event-ttl=5s", "--etcd-compaction-interval=15s"];
/// With it every read and every watch goes to the store.
const NO_CACHE: &str = "--watch-cache-sizes=configmaps#0";
/// The last watched object that is created.
const END: &str = "end";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "three minutes, with 20,000 objects: make full SHARD=kubernetes"]
async fn apiserver_responds_as_on_etcd() {
    let etcd = transcript_on(Kind::Etcd).await.unwrap();
    let cairn = transcript_on(Kind::Cairn).await.unwrap();
    for (n, (etcd, cairn)) in etcd.iter().zip(&cairn).enumerate() {
        assert_eq!(etcd, cairn, "line {n}");
    }
    assert_eq!(etcd.len(), cairn.len());
    println!("{} lines are the same, such as:", etcd.len());
    for line in etcd.iter().filter(|line| !line.contains(": watch")) {
        println!("  {line}");
    }
}

/// The transcript of kube-apiserver on a store of this kind.
async fn transcript_on(kind: Kind) -> Result<Vec<String>> {
    let folder = tempfile::tempdir()?;
    let store = Server::start(kind, folder.path(), &[]);
    let mut lines = Vec::new();
    let folder = folder.path().join("api");
    // The second run fills its cache with the objects of the first.
    for (run, cached) in ["direct", "cached"].into_iter().zip([false, true]) {
        let began = Instant::now();
        let flags: Vec<&str> = FLAGS
            .into_iter()
            .chain((!cached).then_some(NO_CACHE))
            .collect();
        let transcript = run_once(&folder, &store, &flags, run, cached)
            .await
            .with_context(|| format!("{run} on {kind:?}"))?;
        lines.extend(transcript.into_iter().map(|line| format!("{run}: {line}")));
        println!("{kind:?}, {run}: {:.1} s", began.elapsed().as_secs_f32());
    }
    lines.push(format!("calls: {:?}", served_methods(&store)?));
    Ok(lines)
}

async fn run_once(
    folder: &Path,
    store: &Server,
    flags: &[&str],
    run: &str,
    cached: bool,
) -> Result<Vec<String>> {
    let (mut server, client) = start_apiserver(folder, &[store.url()], flags).await?;
    let objects: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE);
    let mut lines = Vec::new();
    if !cached {
        let all = (0..OBJECTS).map(|n| {
            let label = if n % 3 == 0 { "a" } else { "b" };
            config_map(&format!("o-{n:05}"), label, &format!("{n:0200}"))
        });
        let failed = create_all(&objects, all.collect()).await?;
        lines.push(format!("{failed} creates failed"));
    }

    let first = record_lists(&objects, &mut lines).await?;
    record_watches(&objects, run, &mut lines).await?;
    record_errors(&objects, &mut lines).await?;
    record_event_expiry(&client, run, &mut lines).await?;
    record_compaction(&objects, &first, &mut lines).await?;
    if !cached {
        // A cache may still have revisions that the store has compacted.
        lines.push(watch_compacted_version(&objects, &first).await?);
    }

    ensure!(server.is_running(), "it ended:\n{}", server.log());
    let log = server.log();
    // This message would mean that a watch was aborted.
    ensure!(!log.contains("PrevKv"), "{log}");
    Ok(lines)
}

/// The first page of a list: its continue token, and the version that all pages belong to.
struct FirstPage {
    token: String,
    version: String,
}

fn params() -> ListParams {
    ListParams::default()
}

/// A short summary of a list.
fn summarize<'a>(objects: impl IntoIterator<Item = &'a ConfigMap>) -> String {
    let mut hasher = DefaultHasher::new();
    let mut count = 0;
    for item in objects {
        (item.name_any(), &item.data, &item.metadata.labels).hash(&mut hasher);
        count += 1;
    }
    format!("{count} objects, hash {:x}", hasher.finish())
}

async fn record_lists(objects: &Api<ConfigMap>, lines: &mut Vec<String>) -> Result<FirstPage> {
    let full_list = objects.list(&params()).await?;
    lines.push(format!("list: {}", summarize(&full_list)));
    let version = full_list.metadata.resource_version.context("no version")?;

    let mut first = None;
    let mut pages: Vec<ConfigMap> = Vec::new();
    let mut token: Option<String> = None;
    loop {
        let mut request = params().limit(PAGE_SIZE);
        request.continue_token.clone_from(&token);
        let page = objects.list(&request).await?;
        lines.push(format!(
            "page: {}, {:?} remain",
            summarize(&page),
            page.metadata.remaining_item_count
        ));
        let version = page
            .metadata
            .resource_version
            .clone()
            .context("no version")?;
        token = page
            .metadata
            .continue_
            .clone()
            .filter(|token| !token.is_empty());
        pages.extend(page);
        let Some(token) = &token else { break };
        let token = token.clone();
        let first_page = first.get_or_insert(FirstPage {
            token,
            version: version.clone(),
        });
        ensure!(
            first_page.version == version,
            "a page of {version}, not {}",
            first_page.version
        );
    }
    lines.push(format!("pages: {}", summarize(&pages)));
    let first = first.context("there was but one page")?;

    // Change the current state, so that it differs from the listed version.
    create_all(objects, vec![config_map("later", "a", "v")]).await?;
    let exactly = |version: &str| {
        let mut request = params();
        request.resource_version = Some(version.to_owned());
        request.version_match = Some(VersionMatch::Exact);
        request
    };
    let historical = objects.list(&exactly(&version)).await?;
    lines.push(format!("list of then: {}", summarize(&historical)));
    let listed_version = historical.metadata.resource_version.as_ref();
    ensure!(
        listed_version == Some(&version),
        "{listed_version:?} is not {version}"
    );
    let historical = objects.list(&exactly(&version).limit(PAGE_SIZE)).await?;
    lines.push(format!("page of then: {}", summarize(&historical)));

    let mut not_older = params();
    not_older.resource_version = Some(version.clone());
    not_older.version_match = Some(VersionMatch::NotOlderThan);
    let current = objects.list(&not_older).await?;
    let listed_version: u64 = current
        .metadata
        .resource_version
        .as_deref()
        .context("no version")?
        .parse()?;
    ensure!(
        listed_version >= version.parse()?,
        "{listed_version} is older than {version}"
    );

    let any = ListParams {
        resource_version: Some("0".to_owned()),
        ..params()
    };
    let any = objects.list(&any).await?;
    ensure!(any.items.len() >= OBJECTS, "{}", any.items.len());

    let selected = objects.list(&params().labels("step=a")).await?;
    lines.push(format!("chosen: {}", summarize(&selected)));
    let selected = objects
        .list(&params().labels("step=a").limit(PAGE_SIZE))
        .await?;
    lines.push(format!("a page of chosen: {}", summarize(&selected)));
    let item = objects
        .list(&params().fields("metadata.name=o-00042"))
        .await?;
    lines.push(format!("one: {}", summarize(&item)));
    objects.delete("later", &DeleteParams::default()).await?;
    Ok(first)
}

/// Creates, changes and deletes objects. One watch sees this live, one from history, and one only the objects with a
/// label.
async fn record_watches(
    objects: &Api<ConfigMap>,
    run: &str,
    lines: &mut Vec<String>,
) -> Result<()> {
    let start_version = objects
        .list(&params().limit(1))
        .await?
        .metadata
        .resource_version
        .context("no version")?;
    let live = tokio::spawn(watch_until_end(
        objects.clone(),
        start_version.clone(),
        None,
    ));
    for n in 0..CHANGED_OBJECTS {
        let name = format!("{run}-{n:03}");
        let label = if n % 2 == 0 { "even" } else { "odd" };
        let create = PostParams::default();
        objects
            .create(&create, &config_map(&name, label, "1"))
            .await?;
        let other = if n % 5 == 0 { "odd" } else { label };
        let patch = json!({"metadata": {"labels": {"step": other}}, "data": {"v": "2"}});
        let patch = Patch::Merge(patch);
        objects
            .patch(&name, &PatchParams::default(), &patch)
            .await?;
        if n % 3 == 0 {
            objects.delete(&name, &DeleteParams::default()).await?;
        }
        if n % 6 == 0 {
            objects
                .create(&create, &config_map(&name, label, "3"))
                .await?;
        }
    }

    let rest = params().labels("step=odd");
    objects
        .delete_collection(&DeleteParams::default(), &rest)
        .await?;
    create_all(objects, vec![config_map(END, "odd", "end")]).await?;

    let live = live.await??;
    let again = watch_until_end(objects.clone(), start_version.clone(), None).await?;
    ensure!(live == again, "history differs from what was seen live");
    let odd = watch_until_end(objects.clone(), start_version, Some("step=odd")).await?;
    lines.extend(live.into_iter().map(|event| format!("watch: {event}")));
    lines.extend(odd.into_iter().map(|event| format!("watch odd: {event}")));
    let all = params().labels("step in (even, odd)");
    objects
        .delete_collection(&DeleteParams::default(), &all)
        .await?;
    Ok(())
}

/// What a watch sees up to the object [`END`].
async fn watch_until_end(
    objects: Api<ConfigMap>,
    from: String,
    labels: Option<&str>,
) -> Result<Vec<String>> {
    let request = WatchParams {
        label_selector: labels.map(str::to_owned),
        ..WatchParams::default()
    };
    let events = objects.watch(&request, &from).await?;
    timeout(LIMIT, collect_until_end(events, &from)).await?
}

async fn collect_until_end(
    events: impl Stream<Item = kube::Result<WatchEvent<ConfigMap>>>,
    from: &str,
) -> Result<Vec<String>> {
    let mut events = pin!(events);
    let mut last_version: u64 = from.parse()?;
    let mut seen = Vec::new();
    while let Some(event) = events.next().await {
        let (what, item) = match event? {
            WatchEvent::Added(item) => ("added", item),
            WatchEvent::Modified(item) => ("modified", item),
            WatchEvent::Deleted(item) => ("deleted", item),
            WatchEvent::Bookmark(_) => continue,
            WatchEvent::Error(status) => bail!("{status:?}"),
        };
        let version = item.resource_version().context("no version")?.parse()?;
        ensure!(
            version > last_version,
            "{} at {version} after {last_version}",
            item.name_any()
        );
        last_version = version;
        let name = item.name_any();
        seen.push(format!(
            "{what} {name} {:?} {:?}",
            item.data, item.metadata.labels
        ));
        if name == END && what == "added" {
            return Ok(seen);
        }
    }
    bail!("it ended after {} events", seen.len())
}

/// The class of an error, with the numbers taken out of its message.
fn error_class<T>(result: kube::Result<T>) -> String {
    match result {
        Ok(_) => "no error".to_owned(),
        Err(kube::Error::Api(status)) => {
            let message = status.message.chars().filter(|c| !c.is_ascii_digit());
            let causes: Vec<_> = status
                .details
                .map(|details| details.causes)
                .into_iter()
                .flatten()
                .map(|cause| cause.reason)
                .collect();
            format!(
                "{} {} {causes:?} {}",
                status.code,
                status.reason,
                message.collect::<String>()
            )
        }
        Err(other) => format!("{other:?}"),
    }
}

async fn record_errors(objects: &Api<ConfigMap>, lines: &mut Vec<String>) -> Result<()> {
    let mut record = |what: &str, error_class: String| lines.push(format!("{what}: {error_class}"));
    let create = PostParams::default();
    let item = objects
        .create(&create, &config_map("one", "a", "1"))
        .await?;
    let again = objects.create(&create, &config_map("one", "a", "2")).await;
    record("created twice", error_class(again));
    let mut newer = item.clone();
    newer.data = Some([("v".to_owned(), "2".to_owned())].into());
    objects.replace("one", &create, &newer).await?;
    let stale = objects.replace("one", &create, &newer).await;
    record("replaced with an old version", error_class(stale));
    record("read and not there", error_class(objects.get("none").await));
    let missing = objects.delete("none", &DeleteParams::default()).await;
    record("deleted and not there", error_class(missing));

    let other = DeleteParams {
        preconditions: Some(Preconditions {
            uid: Some("another".to_owned()),
            resource_version: None,
        }),
        ..DeleteParams::default()
    };
    let refused = objects.delete("one", &other).await.map(|_| ());
    // The message has the object's own UID.
    let refused = error_class(refused)
        .replace(&item.uid().context("no UID")?, "")
        .split("UID in")
        .next()
        .unwrap_or_default()
        .to_owned();
    record("deleted under another's UID", refused);

    let future = ListParams {
        resource_version: Some("999999999999".to_owned()),
        ..params()
    };
    record(
        "a list of the future",
        error_class(objects.list(&future).await),
    );
    let mut exact = future;
    exact.version_match = Some(VersionMatch::Exact);
    record(
        "exactly of the future",
        error_class(objects.list(&exact).await),
    );

    let mut token = params().limit(PAGE_SIZE);
    token.continue_token = Some("nonsense".to_owned());
    record("an invalid token", error_class(objects.list(&token).await));
    let large = config_map("large", "a", &"x".repeat(1 << 21));
    record(
        "an object that is too large",
        error_class(objects.create(&create, &large).await),
    );
    objects.delete("one", &DeleteParams::default()).await?;
    Ok(())
}

/// Events live as long as their lease.
async fn record_event_expiry(client: &Client, run: &str, lines: &mut Vec<String>) -> Result<()> {
    let events: Api<Event> = Api::namespaced(client.clone(), NAMESPACE);
    let event = Event {
        metadata: ObjectMeta {
            name: Some(format!("{run}-event")),
            ..ObjectMeta::default()
        },
        involved_object: ObjectReference {
            namespace: Some(NAMESPACE.to_owned()),
            ..ObjectReference::default()
        },
        first_timestamp: Some(Time(k8s_openapi::jiff::Timestamp::now())),
        ..Event::default()
    };

    events.create(&PostParams::default(), &event).await?;
    let name = event.name_any();
    let began = Instant::now();
    while events.get_opt(&name).await?.is_some() {
        ensure!(began.elapsed() < LIMIT, "{name} is not forgotten");
        sleep(POLL_INTERVAL).await;
    }
    lines.push("an event is forgotten".to_owned());
    Ok(())
}

/// kube-apiserver compacts. Requests that continue from an earlier revision fail as expired.
async fn record_compaction(
    objects: &Api<ConfigMap>,
    first: &FirstPage,
    lines: &mut Vec<String>,
) -> Result<()> {
    let began = Instant::now();
    let mut token = params().limit(PAGE_SIZE);
    token.continue_token = Some(first.token.clone());
    let expired = loop {
        match objects.list(&token).await {
            Ok(_) => ensure!(began.elapsed() < LIMIT, "nothing is compacted"),
            Err(kube::Error::Api(status)) if status.code == 410 => break status,
            Err(other) => return Err(other).context("neither the page nor the end of it"),
        }
        sleep(POLL_INTERVAL).await;
    };

    lines.push(format!(
        "a token of before: {} {}",
        expired.reason, expired.message
    ));
    // The error contains a token to continue with.
    let rest = expired.metadata.and_then(|metadata| metadata.continue_);
    let mut next_page = params().limit(PAGE_SIZE);
    next_page.continue_token = rest;
    lines.push(format!(
        "the rest: {}",
        summarize(&objects.list(&next_page).await?)
    ));

    let request = ListParams {
        resource_version: Some(first.version.clone()),
        version_match: Some(VersionMatch::Exact),
        ..params()
    };
    lines.push(format!(
        "a list of before: {}",
        error_class(objects.list(&request).await)
    ));
    Ok(())
}

async fn watch_compacted_version(objects: &Api<ConfigMap>, first: &FirstPage) -> Result<String> {
    let watch = objects.watch(&WatchParams::default(), &first.version).await;
    let outcome = match watch {
        Err(error) => error_class::<()>(Err(error)),
        Ok(events) => match timeout(LIMIT, pin!(events).next()).await? {
            Some(Ok(WatchEvent::Error(status))) => format!("{} {}", status.code, status.reason),
            other => format!("{other:?}"),
        },
    };
    Ok(format!("a watch from before: {outcome}"))
}

/// The methods that the store has served.
fn served_methods(store: &Server) -> Result<BTreeSet<String>> {
    let port = store.url().rsplit(':').next().context("no port")?.parse()?;
    let (_, metrics) = page(port, "/metrics").context("no metrics")?;
    let started = metrics.lines().filter_map(|line| {
        let line = line.strip_prefix("grpc_server_started_total{")?;
        let (labels, count) = line.rsplit_once("} ")?;
        let field = |name: &str| {
            let from = labels.split_once(&format!("{name}=\""))?.1;
            Some(from.split_once('"')?.0.to_owned())
        };
        (count != "0").then(|| {
            Some(format!(
                "{}/{}",
                field("grpc_service")?,
                field("grpc_method")?
            ))
        })?
    });
    let methods: BTreeSet<String> = started.collect();
    for needed in ["Range", "RangeStream", "Txn", "Compact"] {
        ensure!(
            methods.contains(&format!("etcdserverpb.KV/{needed}")),
            "no {needed}: {methods:?}"
        );
    }
    Ok(methods)
}
