//! Runs one worker for each cluster that has users, roles, `spec.auth` or `spec.clientLimits`.
//!
//! The client library's controller is not used. It reconciles only objects that exist, and the users of a deleted
//! cluster still need a pass.

use std::{
    collections::{BTreeSet, HashMap},
    fmt::Debug,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use crds::{
    EtcdCluster, EtcdRole, EtcdUser,
    status::condition::{ACCESS_READY, AVAILABLE, MEMBERS_UPDATED},
};
use futures::{
    Stream, StreamExt,
    future::ready,
    stream::{self, BoxStream, FuturesUnordered},
};
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, Client, Resource, ResourceExt,
    core::{DeserializeGuard, PartialObjectMeta},
    runtime::{
        WatchStreamExt,
        watcher::{self, Event},
    },
};
use planner::{
    access::{has_settings, plan::Managed},
    desired::hash,
    time::backoff,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::{
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};
use tracing::{Instrument, error_span, warn};

use crate::{
    Error,
    etcd::Etcd,
    reconcile::{Context, PassOutcome, REST, add_jitter},
};

use super::{observe::Memory, run_pass, session::Connect};

/// Maximum number of passes in a row, so that other clusters get their turn.
const MAX_PASSES: usize = 20;
/// Changes within this time cause only one pass. Objects that are applied together are then seen together.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// Interval of passes while a cluster is unavailable.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after the first failure, or after [`MAX_PASSES`]. It doubles up to [`REST`].
const FIRST_BACKOFF: Duration = Duration::from_secs(1);

/// The namespace and the name of a cluster.
type Key = (String, String);

/// A change that concerns a cluster's worker.
struct Trigger {
    key: Key,
    /// Whether the cluster needs a worker. Otherwise only an existing one is woken.
    starts: bool,
}

/// Watches a kind. `describe` returns the trigger of an object and the fields that matter. A change of other fields,
/// such as a status that a worker wrote, triggers nothing.
fn triggers<K>(
    api: Api<K>,
    describe: fn(&K) -> Option<(Trigger, Value)>,
) -> BoxStream<'static, Trigger>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let mut hashes: HashMap<String, String> = HashMap::new();
    let events = watcher::watcher(api, watcher::Config::default()).default_backoff();
    let triggers = events.filter_map(move |event| {
        ready(match event {
            Ok(Event::Apply(object) | Event::InitApply(object)) => {
                describe(&object).and_then(|(trigger, fields)| {
                    let is_deleting = object.meta().deletion_timestamp.is_some();
                    let current = hash(&json!([object.meta().generation, is_deleting, fields]));
                    let before = hashes.insert(object.uid()?, current.clone());
                    (before != Some(current)).then_some(trigger)
                })
            }
            Ok(Event::Delete(object)) => {
                hashes.remove(&object.uid().unwrap_or_default());
                describe(&object).map(|(trigger, _)| trigger)
            }
            Ok(Event::Init) => {
                hashes.clear();
                None
            }
            Ok(Event::InitDone) => None,
            Err(error) => {
                warn!(kind = %K::kind(&()), %error, "failed to watch; is its CRD installed?");
                None
            }
        })
    });
    triggers.boxed()
}

fn describe_managed<K: Managed>(object: &K) -> Option<(Trigger, Value)> {
    let key = (object.namespace()?, object.cluster().to_owned());
    Some((Trigger { key, starts: true }, Value::Null))
}

fn describe_cluster(cluster: &DeserializeGuard<EtcdCluster>) -> Option<(Trigger, Value)> {
    let cluster = cluster.0.as_ref().ok()?;
    let status = cluster.status.clone().unwrap_or_default();
    let trigger = Trigger {
        key: (cluster.namespace()?, cluster.name_any()),
        starts: has_settings(&cluster.spec, &status) || status.access.is_some(),
    };
    let conditions = [AVAILABLE, MEMBERS_UPDATED, ACCESS_READY].map(|name| status.condition(name));
    let conditions = conditions.map(|condition| condition.map(|condition| &condition.status));
    let fields = json!([
        status.cluster_id,
        status.ready_replicas,
        status.tls,
        conditions
    ]);
    Some((trigger, fields))
}

/// The names of the Secrets that change in a namespace. Only their metadata is transferred, and nothing is kept.
fn changed_secrets(client: &Client, namespace: &str) -> impl Stream<Item = String> + Send + use<> {
    let api: Api<PartialObjectMeta<Secret>> = Api::namespaced(client.clone(), namespace);
    let changes = watcher::watcher(api, watcher::Config::default()).default_backoff();
    // Without this watch, the periodic pass finds the change.
    let changes = changes.touched_objects();
    changes.filter_map(|secret| ready(secret.ok().map(|secret| secret.name_any())))
}

/// Returns when one of these Secrets changes.
async fn wait_for_secret(
    changes: &mut Option<BoxStream<'static, String>>,
    names: &BTreeSet<String>,
) {
    if let Some(changes) = changes {
        while let Some(name) = changes.next().await {
            if names.contains(&name) {
                return;
            }
        }
    }
    std::future::pending().await
}

async fn run_passes<E: Etcd + Connect>(
    context: &Context<E>,
    (namespace, name): &Key,
    memory: &mut Memory,
) -> Result<PassOutcome, Error> {
    for _ in 0..MAX_PASSES {
        let outcome = run_pass(context, &context.etcd, (namespace, name), memory).await?;
        if outcome != PassOutcome::Again {
            return Ok(outcome);
        }
    }
    Ok(PassOutcome::Again)
}

/// Reconciles one cluster until it has no users, roles and settings, or the operator shuts down.
async fn run_worker<E: Etcd + Connect>(
    context: &Context<E>,
    permits: &Semaphore,
    key: &Key,
    woken: &mut watch::Receiver<()>,
) {
    let mut memory = Memory::default();
    let mut secrets = None;
    let mut failures = 0;
    loop {
        sleep(DEBOUNCE).await;
        let permit = permits.acquire().await;
        woken.mark_unchanged();
        let result = run_passes(context, key, &mut memory).await;
        drop(permit);

        let retry = backoff(FIRST_BACKOFF, failures, REST);
        let pause;
        (pause, failures) = match result {
            Ok(PassOutcome::Gone) => return,
            Ok(PassOutcome::Resting) => (REST, 0),
            Ok(PassOutcome::Waiting) => (POLL_INTERVAL, 0),
            Ok(PassOutcome::Again) => {
                // Something reverts the changes, such as an admission webhook. Its writes must not wake this worker.
                let _ = timeout(retry, context.shutdown.cancelled()).await;
                (Duration::ZERO, failures.saturating_add(1))
            }
            Err(error) => {
                warn!(%error, "failed to reconcile users and roles; retrying");
                (retry, failures.saturating_add(1))
            }
        };

        if memory.secrets.is_empty() {
            secrets = None;
        } else if secrets.is_none() {
            secrets = Some(changed_secrets(&context.client, &key.0).boxed());
        }

        tokio::select! {
            biased;
            () = context.shutdown.cancelled() => return,
            _ = woken.changed() => {}
            () = wait_for_secret(&mut secrets, &memory.secrets) => {}
            () = sleep(add_jitter(pause)) => {}
        }
    }
}

/// Reconciles the users, roles and settings of the clusters in these APIs, at most `concurrency` clusters at a time.
/// Returns after [`Context::begin_shutdown`], when the running changes are complete.
pub async fn run<E: Etcd + Connect>(
    context: Arc<Context<E>>,
    concurrency: u16,
    clusters: Api<DeserializeGuard<EtcdCluster>>,
    users: Api<EtcdUser>,
    roles: Api<EtcdRole>,
) {
    let context = &*context;
    let permits = &Semaphore::new(concurrency.into());
    let mut triggers = pin!(stream::select_all([
        triggers(clusters, describe_cluster),
        triggers(users, describe_managed),
        triggers(roles, describe_managed),
    ]));

    let start = |key: Key, mut woken: watch::Receiver<()>| {
        let span = error_span!("access", namespace = key.0, cluster = key.1);
        Box::pin(async move {
            run_worker(context, permits, &key, &mut woken)
                .instrument(span)
                .await;
            (key, woken)
        })
    };

    let mut wakers: HashMap<Key, watch::Sender<()>> = HashMap::new();
    let mut workers = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            () = context.shutdown.cancelled() => break,
            Some((key, woken)) = workers.next() => {
                let woken: watch::Receiver<()> = woken;
                // An object may have appeared since the worker last looked.
                if woken.has_changed().unwrap_or_default() {
                    workers.push(start(key, woken));
                } else {
                    wakers.remove(&key);
                }
            }
            Some(Trigger { key, starts }) = triggers.next() => {
                if let Some(waker) = wakers.get(&key) {
                    waker.send_replace(());
                } else if starts {
                    let (waker, woken) = watch::channel(());
                    wakers.insert(key.clone(), waker);
                    workers.push(start(key, woken));
                }
            }
        }
    }

    while workers.next().await.is_some() {}
}
