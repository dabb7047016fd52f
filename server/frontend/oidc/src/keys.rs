//! Keeps the keys of one issuer current. One task makes all its fetches, so there is one at a time, and a client that
//! disconnects cancels none.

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
    files::{SavedKeys, blocking},
    key_set::KeySet,
    limits::{FETCH_WAIT, MIN_DEMAND_INTERVAL, RETRY_DELAYS},
    settings::{KeySource, Source},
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

pub(crate) struct Keys {
    pub source: Source,
    set: ArcSwap<KeySet>,
    progress: watch::Sender<Progress>,
}

#[derive(Default)]
struct Progress {
    /// Whether a fetch is running or about to begin.
    is_fetching: bool,
    /// When a token last caused a fetch.
    last_demanded_at: Option<Instant>,
    /// The number of finished fetches.
    finished_fetches: u64,
    failures: u64,
    fetched_at: f64,
    error: Option<String>,
}

impl Keys {
    /// `known` are in use until the first fetch succeeds.
    pub fn new(source: Source, known: Arc<KeySet>) -> Self {
        Self {
            source,
            set: ArcSwap::new(known),
            progress: watch::Sender::new(Progress {
                is_fetching: true,
                ..Progress::default()
            }),
        }
    }

    pub fn current(&self) -> Arc<KeySet> {
        self.set.load_full()
    }

    /// Waits for the running fetch, or for a new one if the rate limit allows it. For a token that no key fits.
    pub async fn refresh(&self) {
        let mut finished_before = None;
        self.progress.send_if_modified(|progress| {
            let is_due = |last: Instant| last.elapsed() >= MIN_DEMAND_INTERVAL;
            let should_fetch =
                !progress.is_fetching && progress.last_demanded_at.is_none_or(is_due);
            if should_fetch {
                progress.is_fetching = true;
                progress.last_demanded_at = Some(Instant::now());
            }
            finished_before = progress.is_fetching.then_some(progress.finished_fetches);
            should_fetch
        });
        if let Some(before) = finished_before {
            let mut progress = self.progress.subscribe();
            // After the timeout, the token is checked with the keys that there are.
            let _ = timeout(
                FETCH_WAIT,
                progress.wait_for(|progress| progress.finished_fetches > before),
            )
            .await;
        }
    }

    /// Fetches the keys now, periodically and on demand. After a failure the known keys stay in use.
    pub async fn run(self: Arc<Self>, cache: Arc<Cache>, saved: Option<Arc<SavedKeys>>) {
        let (first_retry, last_retry) = RETRY_DELAYS.into_inner();
        let mut retry = first_retry;
        let mut progress = self.progress.subscribe();
        loop {
            let delay = match fetch(&self.source).await {
                Ok(set) => {
                    self.publish(set, &cache);
                    self.save(saved.clone()).await;
                    self.finish(None);
                    retry = first_retry;
                    self.interval()
                }
                Err(error) => {
                    self.finish(Some(error));
                    let delay = retry.min(self.interval());
                    retry = last_retry.min(retry * 2);
                    delay
                }
            };
            // Both a demand and the timeout begin the next fetch.
            let _ = timeout(delay, progress.wait_for(|progress| progress.is_fetching)).await;
            self.progress
                .send_modify(|progress| progress.is_fetching = true);
        }
    }

    fn interval(&self) -> Duration {
        match self.source.key_source {
            KeySource::File(_) => reload::POLL,
            KeySource::Discovery(_) | KeySource::KeySet(_) => self.source.refresh,
        }
    }

    /// A valid set without keys replaces the old one too: the issuer has withdrawn them.
    fn publish(&self, set: KeySet, cache: &Cache) {
        if set.document() == self.set.load().document() {
            return;
        }
        let issuer = &self.source.name;
        let keys = set.len();
        let skipped = set.skipped;
        self.set.store(Arc::new(set));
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

    /// Runs after each successful fetch, so that a failed write is retried.
    async fn save(self: &Arc<Self>, saved: Option<Arc<SavedKeys>>) {
        let Some(saved) = saved else { return };
        let keys = Arc::clone(self);
        let save = move || {
            saved
                .save(&keys.source, &keys.current())
                .map_err(|error| error.to_string())
        };
        if let Err(error) = blocking(save).await {
            warn!(
                issuer = self.source.name,
                error,
                "could not save the keys of an OIDC issuer in the data directory; a restart will need the issuer"
            );
        }
    }

    /// Wakes the waiting tokens. An error is logged when it differs from the last one.
    fn finish(&self, error: Option<String>) {
        let issuer = &self.source.name;
        let has_changed = self.progress.borrow().error != error;
        match &error {
            Some(error) if has_changed => warn!(
                issuer,
                error,
                "known-keys" = self.set.load().len(),
                "could not fetch the keys of an OIDC issuer; retrying, and the known keys stay in use"
            ),
            None if has_changed => info!(issuer, "fetched the keys of an OIDC issuer again"),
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
            url: self.source.url.clone(),
            keys: self.set.load().len(),
            failures: progress.failures,
            fetched_at: progress.fetched_at,
            error: progress.error.clone(),
        }
    }
}
