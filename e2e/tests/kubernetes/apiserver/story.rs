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
/// With these flags of kube-apiserver, events expire and history is compacted soon enough for a test. The interval
/// still lets a paginated list finish before its revision is compacted, also on a busy machine.
const FLAGS: [&str; 2] = ["--event-ttl=5s", "--etcd-compaction-interval=15s"];
/// Disables kube-apiserver's watch cache, so that every read and every watch goes to the store.
const NO_CACHE: &str = "--watch-cache-sizes=configmaps#0";
/// The name of the object whose creation ends a watch.
const END: &str = "end";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "three minutes, with 20,000 objects: make full SHARD=kubernetes"]
async fn apiserver_responds_as_on_etcd() {
    let etcd = transcript_on(Kind::Etcd).await.unwrap();
    let cairn = transcript_on(Kind::Cairn).await.unwrap();
    for (line_index, (etcd, cairn)) in etcd.iter().zip(&cairn).enumerate() {
        assert_eq!(etcd, cairn, "line {line_index}");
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
    let mut transcript = Vec::new();
    let folder = folder.path().join("api");
    // kube-apiserver runs without its watch cache, and then with it. The second run reuses the objects of the first.
    for (run, cached) in [("direct", false), ("cached", true)] {
        let began = Instant::now();
        let mut flags = FLAGS.to_vec();
        if !cached {
            flags.push(NO_CACHE);
        }
        let run_lines = run_once(&folder, &store, &flags, run, cached)
            .await
            .with_context(|| format!("{run} on {kind:?}"))?;
        transcript.extend(run_lines.into_iter().map(|line| format!("{run}: {line}")));
        println!("{kind:?}, {run}: {:.1} s", began.elapsed().as_secs_f32());
    }
    transcript.push(format!("calls: {:?}", served_methods(&store)?));
    Ok(transcript)
}

/// Starts a kube-apiserver on `store`, runs the whole scenario, and returns its transcript.
async fn run_once(
    folder: &Path,
    store: &Server,
    flags: &[&str],
    run: &str,
    cached: bool,
) -> Result<Vec<String>> {
    let (mut server, client) = start_apiserver(folder, &[store.url()], flags).await?;
    let objects: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE);
    let mut transcript = Vec::new();
    if !cached {
        // A third of the objects has the label `a`. Each value is 200 bytes long.
        let all = (0..OBJECTS).map(|n| {
            let label = if n % 3 == 0 { "a" } else { "b" };
            config_map(&format!("o-{n:05}"), label, &format!("{n:0200}"))
        });
        let failed = create_all(&objects, all.collect()).await?;
        transcript.push(format!("{failed} creates failed"));
    }

    let first_page = record_lists(&objects, &mut transcript).await?;
    record_watches(&objects, run, &mut transcript).await?;
    record_errors(&objects, &mut transcript).await?;
    record_event_expiry(&client, run, &mut transcript).await?;
    record_compaction(&objects, &first_page, &mut transcript).await?;
    if !cached {
        // This is checked only without the cache, which may still have revisions that the store has compacted.
        transcript.push(watch_compacted_version(&objects, &first_page).await?);
    }

    ensure!(server.is_running(), "it ended:\n{}", server.log());
    let log = server.log();
    // kube-apiserver mentions PrevKv when it aborts a watch because an event lacks the previous value.
    ensure!(!log.contains("PrevKv"), "{log}");
    Ok(transcript)
}

/// The first page of a list: its continue token, and the version that all pages belong to.
struct FirstPage {
    token: String,
    version: String,
}

fn list_params() -> ListParams {
    ListParams::default()
}

/// The number of objects in a list, and a hash of their names, data and labels.
fn summarize<'a>(objects: impl IntoIterator<Item = &'a ConfigMap>) -> String {
    let mut hasher = DefaultHasher::new();
    let mut count = 0;
    for item in objects {
        (item.name_any(), &item.data, &item.metadata.labels).hash(&mut hasher);
        count += 1;
    }
    format!("{count} objects, hash {:x}", hasher.finish())
}

/// Records lists of all kinds: whole, paginated, of a past version, and filtered.
async fn record_lists(objects: &Api<ConfigMap>, transcript: &mut Vec<String>) -> Result<FirstPage> {
    let full_list = objects.list(&list_params()).await?;
    transcript.push(format!("list: {}", summarize(&full_list)));
    let version = full_list.metadata.resource_version.context("no version")?;

    // List in pages. All pages must belong to the version of the first one.
    let mut first = None;
    let mut paged_objects: Vec<ConfigMap> = Vec::new();
    let mut token: Option<String> = None;
    loop {
        let mut request = list_params().limit(PAGE_SIZE);
        request.continue_token.clone_from(&token);
        let page = objects.list(&request).await?;
        transcript.push(format!(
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
        paged_objects.extend(page);
        if let Some(first) = &first {
            let FirstPage {
                version: first_version,
                ..
            } = first;
            ensure!(
                *first_version == version,
                "a page of {version}, not {first_version}"
            );
        }
        let Some(token) = token.clone() else { break };
        first.get_or_insert(FirstPage { token, version });
    }
    transcript.push(format!("pages: {}", summarize(&paged_objects)));
    let first = first.context("the list had only one page")?;

    // Change the current state, so that it differs from the listed version.
    create_all(objects, vec![config_map("later", "a", "v")]).await?;
    let exact_version = |version: &str| {
        let mut request = list_params();
        request.resource_version = Some(version.to_owned());
        request.version_match = Some(VersionMatch::Exact);
        request
    };
    let historical = objects.list(&exact_version(&version)).await?;
    transcript.push(format!("list of then: {}", summarize(&historical)));
    let listed_version = historical.metadata.resource_version.as_ref();
    ensure!(
        listed_version == Some(&version),
        "{listed_version:?} is not {version}"
    );
    let historical = objects
        .list(&exact_version(&version).limit(PAGE_SIZE))
        .await?;
    transcript.push(format!("page of then: {}", summarize(&historical)));

    let mut not_older = list_params();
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

    // Version 0 allows any state, also a stale one.
    let any_version = ListParams {
        resource_version: Some("0".to_owned()),
        ..list_params()
    };
    let any_state = objects.list(&any_version).await?;
    ensure!(
        any_state.items.len() >= OBJECTS,
        "{}",
        any_state.items.len()
    );

    let selected = objects.list(&list_params().labels("step=a")).await?;
    transcript.push(format!("chosen: {}", summarize(&selected)));
    let selected = objects
        .list(&list_params().labels("step=a").limit(PAGE_SIZE))
        .await?;
    transcript.push(format!("a page of chosen: {}", summarize(&selected)));
    let item = objects
        .list(&list_params().fields("metadata.name=o-00042"))
        .await?;
    transcript.push(format!("one: {}", summarize(&item)));
    objects.delete("later", &DeleteParams::default()).await?;
    Ok(first)
}

/// Creates, changes and deletes objects. One watch sees this live, one from history, and one only the objects with a
/// label.
async fn record_watches(
    objects: &Api<ConfigMap>,
    run: &str,
    transcript: &mut Vec<String>,
) -> Result<()> {
    let start_version = objects
        .list(&list_params().limit(1))
        .await?
        .metadata
        .resource_version
        .context("no version")?;
    let live = tokio::spawn(watch_until_end(
        objects.clone(),
        start_version.clone(),
        None,
    ));
    // Create and patch each object. Every fifth gets the label `odd`, every third is deleted, every sixth is recreated.
    for n in 0..CHANGED_OBJECTS {
        let name = format!("{run}-{n:03}");
        let label = if n % 2 == 0 { "even" } else { "odd" };
        let create = PostParams::default();
        objects
            .create(&create, &config_map(&name, label, "1"))
            .await?;
        let new_label = if n % 5 == 0 { "odd" } else { label };
        let patch = json!({"metadata": {"labels": {"step": new_label}}, "data": {"v": "2"}});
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

    let odd_objects = list_params().labels("step=odd");
    objects
        .delete_collection(&DeleteParams::default(), &odd_objects)
        .await?;
    create_all(objects, vec![config_map(END, "odd", "end")]).await?;

    let live = live.await??;
    let from_history = watch_until_end(objects.clone(), start_version.clone(), None).await?;
    ensure!(
        live == from_history,
        "history differs from what was seen live"
    );
    let odd = watch_until_end(objects.clone(), start_version, Some("step=odd")).await?;
    transcript.extend(live.into_iter().map(|event| format!("watch: {event}")));
    transcript.extend(odd.into_iter().map(|event| format!("watch odd: {event}")));
    let changed_objects = list_params().labels("step in (even, odd)");
    objects
        .delete_collection(&DeleteParams::default(), &changed_objects)
        .await?;
    Ok(())
}

/// The events that a watch receives, up to the creation of the object [`END`].
async fn watch_until_end(
    objects: Api<ConfigMap>,
    start_version: String,
    labels: Option<&str>,
) -> Result<Vec<String>> {
    let request = WatchParams {
        label_selector: labels.map(str::to_owned),
        ..WatchParams::default()
    };
    let events = objects.watch(&request, &start_version).await?;
    timeout(LIMIT, collect_until_end(events, &start_version)).await?
}

async fn collect_until_end(
    events: impl Stream<Item = kube::Result<WatchEvent<ConfigMap>>>,
    start_version: &str,
) -> Result<Vec<String>> {
    let mut events = pin!(events);
    let mut last_version: u64 = start_version.parse()?;
    let mut event_lines = Vec::new();
    while let Some(event) = events.next().await {
        let (event_type, item) = match event? {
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
        event_lines.push(format!(
            "{event_type} {name} {:?} {:?}",
            item.data, item.metadata.labels
        ));
        if name == END && event_type == "added" {
            return Ok(event_lines);
        }
    }
    bail!("it ended after {} events", event_lines.len())
}

/// Describes an error by code, reason, causes and message. Digits are dropped, because revisions differ between runs.
fn describe_error<T>(result: kube::Result<T>) -> String {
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

/// Records the errors of requests that must fail.
async fn record_errors(objects: &Api<ConfigMap>, transcript: &mut Vec<String>) -> Result<()> {
    let mut record =
        |what: &str, describe_error: String| transcript.push(format!("{what}: {describe_error}"));
    let create = PostParams::default();
    let item = objects
        .create(&create, &config_map("one", "a", "1"))
        .await?;
    let again = objects.create(&create, &config_map("one", "a", "2")).await;
    record("created twice", describe_error(again));
    let mut newer = item.clone();
    newer.data = Some([("v".to_owned(), "2".to_owned())].into());
    objects.replace("one", &create, &newer).await?;
    let stale = objects.replace("one", &create, &newer).await;
    record("replaced with an old version", describe_error(stale));
    record(
        "read and not there",
        describe_error(objects.get("none").await),
    );
    let missing = objects.delete("none", &DeleteParams::default()).await;
    record("deleted and not there", describe_error(missing));

    let wrong_uid = DeleteParams {
        preconditions: Some(Preconditions {
            uid: Some("another".to_owned()),
            resource_version: None,
        }),
        ..DeleteParams::default()
    };
    let refused = objects.delete("one", &wrong_uid).await.map(|_| ());
    // The message contains the object's own UID, which differs between runs, so cut it out.
    let refused = describe_error(refused)
        .replace(&item.uid().context("no UID")?, "")
        .split("UID in")
        .next()
        .unwrap_or_default()
        .to_owned();
    record("deleted under another's UID", refused);

    let future_version = ListParams {
        resource_version: Some("999999999999".to_owned()),
        ..list_params()
    };
    record(
        "a list of the future",
        describe_error(objects.list(&future_version).await),
    );
    let mut exact = future_version;
    exact.version_match = Some(VersionMatch::Exact);
    record(
        "exactly of the future",
        describe_error(objects.list(&exact).await),
    );

    let mut invalid_continuation = list_params().limit(PAGE_SIZE);
    invalid_continuation.continue_token = Some("nonsense".to_owned());
    record(
        "an invalid token",
        describe_error(objects.list(&invalid_continuation).await),
    );
    // 2 MiB exceeds the size limit of a ConfigMap.
    let large = config_map("large", "a", &"x".repeat(1 << 21));
    record(
        "an object that is too large",
        describe_error(objects.create(&create, &large).await),
    );
    objects.delete("one", &DeleteParams::default()).await?;
    Ok(())
}

/// kube-apiserver stores an Event with a lease, so the Event must disappear when its TTL ends.
async fn record_event_expiry(
    client: &Client,
    run: &str,
    transcript: &mut Vec<String>,
) -> Result<()> {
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
    transcript.push("an event is forgotten".to_owned());
    Ok(())
}

/// Waits until kube-apiserver has compacted the version of `first_page`. Requests for it then fail with 410 Gone.
async fn record_compaction(
    objects: &Api<ConfigMap>,
    first_page: &FirstPage,
    transcript: &mut Vec<String>,
) -> Result<()> {
    let began = Instant::now();
    let mut second_page = list_params().limit(PAGE_SIZE);
    second_page.continue_token = Some(first_page.token.clone());
    let expired = loop {
        match objects.list(&second_page).await {
            Ok(_) => ensure!(began.elapsed() < LIMIT, "nothing is compacted"),
            Err(kube::Error::Api(status)) if status.code == 410 => break status,
            Err(other) => return Err(other).context("neither the page nor the end of it"),
        }
        sleep(POLL_INTERVAL).await;
    };

    transcript.push(format!(
        "a token of before: {} {}",
        expired.reason, expired.message
    ));
    // The error contains a token to continue with.
    let continue_token = expired.metadata.and_then(|metadata| metadata.continue_);
    let mut next_page = list_params().limit(PAGE_SIZE);
    next_page.continue_token = continue_token;
    transcript.push(format!(
        "the rest: {}",
        summarize(&objects.list(&next_page).await?)
    ));

    let request = ListParams {
        resource_version: Some(first_page.version.clone()),
        version_match: Some(VersionMatch::Exact),
        ..list_params()
    };
    transcript.push(format!(
        "a list of before: {}",
        describe_error(objects.list(&request).await)
    ));
    Ok(())
}

async fn watch_compacted_version(
    objects: &Api<ConfigMap>,
    first_page: &FirstPage,
) -> Result<String> {
    // A watch begins after its version, and only the page's own revision is known to be compacted.
    let version = (first_page.version.parse::<i64>()? - 1).to_string();
    let watch = objects.watch(&WatchParams::default(), &version).await;
    let outcome = match watch {
        Err(error) => describe_error::<()>(Err(error)),
        Ok(events) => match timeout(LIMIT, pin!(events).next()).await? {
            Some(Ok(WatchEvent::Error(status))) => format!("{} {}", status.code, status.reason),
            other => format!("{other:?}"),
        },
    };
    Ok(format!("a watch from before: {outcome}"))
}

/// The gRPC methods that the store has served, as `service/method`, according to its metrics.
fn served_methods(store: &Server) -> Result<BTreeSet<String>> {
    let port = store.url().rsplit(':').next().context("no port")?.parse()?;
    let (_, metrics) = page(port, "/metrics").context("no metrics")?;
    let started = metrics.lines().filter_map(|line| {
        let line = line.strip_prefix("grpc_server_started_total{")?;
        let (labels, count) = line.rsplit_once("} ")?;
        let label_value = |name: &str| {
            let (_, after_quote) = labels.split_once(&format!("{name}=\""))?;
            let (value, _) = after_quote.split_once('"')?;
            Some(value.to_owned())
        };
        if count == "0" {
            return None;
        }
        let service = label_value("grpc_service")?;
        let method = label_value("grpc_method")?;
        Some(format!("{service}/{method}"))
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
