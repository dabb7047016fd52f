//! Runs one worker for each cluster that has users, roles, `spec.auth` or `spec.clientLimits`.
//!
//! kube's `Controller` is not used, because it reconciles only objects that exist. After an EtcdCluster is deleted, its
//! EtcdUsers and EtcdRoles must still be reconciled, to update their status and remove their finalizers.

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
    core::PartialObjectMeta,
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

use super::{observe::Memory, run_pass, session::Connect};
use crate::{
    Error,
    etcd::Etcd,
    reconcile::{Context, IDLE_INTERVAL, PassOutcome, add_jitter},
    watched::Watched,
};

/// Maximum number of passes in a row, so that other clusters get their turn.
const MAX_PASSES: usize = 20;
/// Changes within this time cause only one pass. Objects that are applied together are then seen together.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// Interval of passes while a cluster is unavailable.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after the first failure, or after [`MAX_PASSES`]. It doubles up to [`IDLE_INTERVAL`].
const FIRST_BACKOFF: Duration = Duration::from_secs(1);

/// The namespace and the name of a cluster.
type ClusterKey = (String, String);

/// A change that concerns a cluster's worker.
struct Trigger {
    key: ClusterKey,
    /// Whether to start a worker if the cluster has none. If false, the trigger only wakes an existing worker.
    needs_worker: bool,
}

/// Watches all objects of a kind. An object triggers when its spec or the fields that `trigger_and_fields` returns
/// change, or when it is deleted. A status that a worker wrote triggers nothing.
fn watch_triggers<K>(
    api: Api<Watched<K>>,
    trigger_and_fields: fn(&K) -> Option<(Trigger, Value)>,
) -> BoxStream<'static, Trigger>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let mut hashes_by_uid: HashMap<String, String> = HashMap::new();
    let trigger_and_fields =
        move |watched: &Watched<K>| trigger_and_fields(watched.object.as_ref().ok()?);
    let events = watcher::watcher(api, watcher::Config::default()).default_backoff();
    let triggers = events.filter_map(move |event| {
        ready(match event {
            Ok(Event::Apply(object) | Event::InitApply(object)) => trigger_and_fields(&object)
                .and_then(|(trigger, fields)| {
                    let is_deleting = object.meta().deletion_timestamp.is_some();
                    let new_hash = hash(&json!([object.meta().generation, is_deleting, fields]));
                    let old_hash = hashes_by_uid.insert(object.uid()?, new_hash.clone());
                    let has_changed = old_hash != Some(new_hash);
                    has_changed.then_some(trigger)
                }),
            Ok(Event::Delete(object)) => {
                hashes_by_uid.remove(&object.uid().unwrap_or_default());
                trigger_and_fields(&object).map(|(trigger, _)| trigger)
            }
            // The watch lists all objects again, and each of them triggers once.
            Ok(Event::Init) => {
                hashes_by_uid.clear();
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

/// The trigger of an EtcdUser or EtcdRole. No field of its status is relevant.
fn user_or_role_trigger<K: Managed>(object: &K) -> Option<(Trigger, Value)> {
    let key = (object.namespace()?, object.cluster().to_owned());
    Some((
        Trigger {
            key,
            needs_worker: true,
        },
        Value::Null,
    ))
}

/// The trigger of an EtcdCluster, and the fields of its status that users and roles depend on.
fn cluster_trigger(cluster: &EtcdCluster) -> Option<(Trigger, Value)> {
    let status = cluster.status.clone().unwrap_or_default();
    let trigger = Trigger {
        key: (cluster.namespace()?, cluster.name_any()),
        needs_worker: has_settings(&cluster.spec, &status) || status.access.is_some(),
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
    // Errors of this watch are ignored, because the periodic pass also finds a changed Secret.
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
    // Without a watch, or after it has ended, this function never returns.
    std::future::pending().await
}

/// Repeats passes while they return `Again`, up to [`MAX_PASSES`] times.
async fn run_passes<E: Etcd + Connect>(
    context: &Context<E>,
    (namespace, name): &ClusterKey,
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
    key: &ClusterKey,
    wakeups: &mut watch::Receiver<()>,
) {
    let mut memory = Memory::default();
    let mut secret_changes = None;
    let mut failures = 0;
    loop {
        sleep(DEBOUNCE).await;
        let permit = permits.acquire().await;
        wakeups.mark_unchanged();
        let result = run_passes(context, key, &mut memory).await;
        drop(permit);

        let retry_delay = backoff(FIRST_BACKOFF, failures, IDLE_INTERVAL);
        let pause;
        (pause, failures) = match result {
            Ok(PassOutcome::Gone) => return,
            Ok(PassOutcome::Idle) => (IDLE_INTERVAL, 0),
            Ok(PassOutcome::Waiting) => (POLL_INTERVAL, 0),
            Ok(PassOutcome::Again) => {
                // The passes did not converge: something, such as an admission webhook, reverts the changes. Sleep here
                // rather than in the `select!` below, which each reverting write would end early.
                let _ = timeout(retry_delay, context.shutdown.cancelled()).await;
                (Duration::ZERO, failures.saturating_add(1))
            }
            Err(error) => {
                warn!(%error, "failed to reconcile users and roles; retrying");
                (retry_delay, failures.saturating_add(1))
            }
        };

        // Watch Secrets only while an EtcdUser refers to one.
        if memory.secrets.is_empty() {
            secret_changes = None;
        } else if secret_changes.is_none() {
            let (namespace, _) = key;
            secret_changes = Some(changed_secrets(&context.client, namespace).boxed());
        }

        tokio::select! {
            biased;
            () = context.shutdown.cancelled() => return,
            _ = wakeups.changed() => {}
            () = wait_for_secret(&mut secret_changes, &memory.secrets) => {}
            () = sleep(add_jitter(pause)) => {}
        }
    }
}

/// Reconciles the users, roles and settings of the clusters in these APIs, at most `concurrency` clusters at a time.
/// Returns after [`Context::begin_shutdown`], when the running changes are complete.
pub async fn run<E: Etcd + Connect>(
    context: Arc<Context<E>>,
    concurrency: u16,
    clusters: Api<Watched<EtcdCluster>>,
    users: Api<Watched<EtcdUser>>,
    roles: Api<Watched<EtcdRole>>,
) {
    let context = &*context;
    let permits = &Semaphore::new(concurrency.into());
    let mut triggers = pin!(stream::select_all([
        watch_triggers(clusters, cluster_trigger),
        watch_triggers(users, user_or_role_trigger),
        watch_triggers(roles, user_or_role_trigger),
    ]));

    let start_worker = |key: ClusterKey, mut wakeups: watch::Receiver<()>| {
        let span = error_span!("access", namespace = key.0, cluster = key.1);
        Box::pin(async move {
            run_worker(context, permits, &key, &mut wakeups)
                .instrument(span)
                .await;
            (key, wakeups)
        })
    };

    let mut wakers: HashMap<ClusterKey, watch::Sender<()>> = HashMap::new();
    let mut workers = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            () = context.shutdown.cancelled() => break,
            Some((key, wakeups)) = workers.next() => {
                let wakeups: watch::Receiver<()> = wakeups;
                // The worker has ended. Restart it if a trigger arrived after its last pass began.
                if wakeups.has_changed().unwrap_or_default() {
                    workers.push(start_worker(key, wakeups));
                } else {
                    wakers.remove(&key);
                }
            }
            Some(Trigger { key, needs_worker }) = triggers.next() => {
                if let Some(waker) = wakers.get(&key) {
                    waker.send_replace(());
                } else if needs_worker {
                    let (waker, wakeups) = watch::channel(());
                    wakers.insert(key.clone(), waker);
                    workers.push(start_worker(key, wakeups));
                }
            }
        }
    }

    // At shutdown, let the workers complete their running changes.
    while workers.next().await.is_some() {}
}
