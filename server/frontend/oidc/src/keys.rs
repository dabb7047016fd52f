//! Keeps the keys of one issuer current. One task runs all fetches, so only one runs at a time, and a client that
//! disconnects does not cancel it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use tokio::{sync::watch, time::timeout};
use tracing::{info, warn};

use crate::{
    cache::Cache,
    fetch::fetch,
    files::{KeyStore, run_blocking},
    key_set::KeySet,
    limits::{BACKOFF_RANGE, FETCH_WAIT, MIN_ON_DEMAND_FETCH_INTERVAL},
    settings::{IssuerSource, KeySource},
    token::now,
};

/// The state of an issuer's keys, for metrics.
#[derive(Clone, Debug)]
pub struct IssuerStatus {
    /// The issuer's name, a DNS label.
    pub name: String,
    /// The claim `iss` of its tokens.
    pub url: String,
    /// The number of signing keys in use.
    pub keys: usize,
    /// The number of failed fetches.
    pub failures: u64,
    /// The time of the last successful fetch, in seconds since 1970. 0 if there was none since the start.
    pub fetched_at: f64,
    /// Why the last fetch failed, if it did.
    pub error: Option<String>,
}

/// The current keys of one issuer, and the state of the task that fetches them.
pub(crate) struct KeyFetcher {
    pub source: IssuerSource,
    key_set: ArcSwap<KeySet>,
    progress: watch::Sender<Progress>,
}

#[derive(Default)]
struct Progress {
    /// Whether a fetch is running or about to begin.
    is_fetching: bool,
    /// When a token last caused a fetch.
    last_on_demand_fetch: Option<Instant>,
    /// The number of finished fetches.
    finished_fetches: u64,
    failures: u64,
    fetched_at: f64,
    error: Option<String>,
}

impl KeyFetcher {
    /// Creates the state of an issuer. The `known` keys are used until the first fetch succeeds.
    pub fn new(source: IssuerSource, known: Arc<KeySet>) -> Self {
        Self {
            source,
            key_set: ArcSwap::new(known),
            progress: watch::Sender::new(Progress {
                is_fetching: true,
                ..Progress::default()
            }),
        }
    }

    pub fn current(&self) -> Arc<KeySet> {
        self.key_set.load_full()
    }

    /// Waits for the running fetch, or for a new one if the rate limit allows it. Call it when no key fits a token.
    pub async fn refresh(&self) {
        // The number of finished fetches at this moment; stays `None` if there is no fetch to wait for.
        let mut finished_before = None;
        self.progress.send_if_modified(|progress| {
            let is_due = |last: Instant| last.elapsed() >= MIN_ON_DEMAND_FETCH_INTERVAL;
            let should_fetch =
                !progress.is_fetching && progress.last_on_demand_fetch.is_none_or(is_due);
            if should_fetch {
                // This wakes the task in `run`, which does the fetch.
                progress.is_fetching = true;
                progress.last_on_demand_fetch = Some(Instant::now());
            }
            finished_before = progress.is_fetching.then_some(progress.finished_fetches);
            should_fetch
        });
        if let Some(before) = finished_before {
            let mut progress = self.progress.subscribe();
            // After the timeout, the token is checked with the keys that are already known.
            let _ = timeout(
                FETCH_WAIT,
                progress.wait_for(|progress| progress.finished_fetches > before),
            )
            .await;
        }
    }

    /// Fetches the keys now, periodically and on demand. After a failure the known keys stay in use.
    pub async fn run(self: Arc<Self>, cache: Arc<Cache>, key_store: Option<Arc<KeyStore>>) {
        let (min_backoff, max_backoff) = BACKOFF_RANGE.into_inner();
        let mut backoff = min_backoff;
        let mut progress = self.progress.subscribe();
        loop {
            let delay = match fetch(&self.source).await {
                Ok(key_set) => {
                    self.publish(key_set, &cache);
                    self.save(key_store.clone()).await;
                    self.finish_fetch(None);
                    backoff = min_backoff;
                    self.refresh_interval()
                }
                Err(error) => {
                    self.finish_fetch(Some(error));
                    let delay = backoff.min(self.refresh_interval());
                    backoff = max_backoff.min(backoff * 2);
                    delay
                }
            };
            // Fetch again after the delay, or earlier if a token with an unknown key sets `is_fetching`.
            let _ = timeout(delay, progress.wait_for(|progress| progress.is_fetching)).await;
            self.progress
                .send_modify(|progress| progress.is_fetching = true);
        }
    }

    fn refresh_interval(&self) -> Duration {
        match self.source.key_source {
            KeySource::File(_) => reload::POLL_INTERVAL,
            KeySource::Discovery(_) | KeySource::KeySet(_) => self.source.refresh_interval,
        }
    }

    /// Puts fetched keys into use. An empty set replaces the old one too: the issuer has withdrawn its keys.
    fn publish(&self, key_set: KeySet, cache: &Cache) {
        if key_set.document() == self.key_set.load().document() {
            return;
        }
        let issuer = &self.source.name;
        let keys = key_set.len();
        let skipped = key_set.skipped;
        self.key_set.store(Arc::new(key_set));
        // Cached tokens were verified with the old keys.
        cache.clear();
        if keys == 0 {
            warn!(
                issuer,
                skipped,
                "an OIDC issuer has no usable key; it needs RSA of 2048 bits or more, P-256, P-384 or Ed25519"
            );
        } else {
            info!(issuer, keys, skipped, "loaded the keys of an OIDC issuer");
        }
    }

    /// Saves the current keys on disk. It runs after each successful fetch, so that a failed write is retried.
    async fn save(self: &Arc<Self>, key_store: Option<Arc<KeyStore>>) {
        let Some(key_store) = key_store else { return };
        let keys = Arc::clone(self);
        let save = move || {
            key_store
                .save(&keys.source, &keys.current())
                .map_err(|error| error.to_string())
        };
        if let Err(error) = run_blocking(save).await {
            warn!(
                issuer = self.source.name,
                error,
                "could not save the keys of an OIDC issuer in the data directory; a restart will need the issuer"
            );
        }
    }

    /// Records the result of a fetch and wakes the waiting calls. An error is logged only if it differs from the last.
    fn finish_fetch(&self, error: Option<String>) {
        let issuer = &self.source.name;
        let has_error_changed = self.progress.borrow().error != error;
        match &error {
            Some(error) if has_error_changed => warn!(
                issuer,
                error,
                "known-keys" = self.key_set.load().len(),
                "could not fetch the keys of an OIDC issuer; retrying, and the known keys stay in use"
            ),
            None if has_error_changed => info!(issuer, "fetched the keys of an OIDC issuer again"),
            _ => {}
        }
        self.progress.send_modify(|progress| {
            progress.is_fetching = false;
            progress.finished_fetches += 1;
            match error {
                Some(_) => progress.failures += 1,
                None => progress.fetched_at = now(),
            }
            progress.error = error;
        });
    }

    pub fn status(&self) -> IssuerStatus {
        let progress = self.progress.borrow();
        IssuerStatus {
            name: self.source.name.clone(),
            url: self.source.issuer_url.clone(),
            keys: self.key_set.load().len(),
            failures: progress.failures,
            fetched_at: progress.fetched_at,
            error: progress.error.clone(),
        }
    }
}
