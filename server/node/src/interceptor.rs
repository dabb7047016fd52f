//! Sets up the rate limits and the audit stream, and answers the limiter's questions about keys, leases and users.

use std::{
    fs::File,
    io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context, bail};
use api::{Caller, Interceptor, InterceptorBackend};
use audit::Audit;
use bytes::Bytes;
use client::collector_channel;
use config::{AuditLog, Config};
use limiter::{Limiter, Room, Rules};
use logging::RotatingFile;
use mvcc::{Revision, Selection};
use proto::etcdserverpb::RangeRequest;
use reload::Changes;
use state::{AuthInfo, Published};
use tls::Tls;
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep},
};
use tracing::{info, warn};

use super::{
    backend::NodeBackend,
    shared::{Shared, Snapshot},
};

/// How often the limiter drops the usage records of idle clients.
const DROP_IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// How often the limiter drops its records of leases that no longer exist.
const DROP_LEASES_INTERVAL: Duration = Duration::from_millis(100);
/// A scan of the history reads this much at a time.
const HISTORY_PIECE_BYTES: usize = 4 << 20;
/// After a scan, the next one waits this many times as long. Each new client can ask for one.
const HISTORY_PAUSE_FACTOR: u32 = 4;
/// Maximum size of the file of limits.
const MAX_FILE_BYTES: usize = 1 << 20;
const COLLECTOR_DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The interceptor that the flags describe, if any.
///
/// # Errors
/// The file of limits is invalid, or an audit output cannot be opened.
pub(super) fn open(config: &Config) -> anyhow::Result<Option<Interceptor>> {
    let limiter = config.limits_file.as_deref().map(|path| {
        let limiter = Limiter::default();
        let is_under_operator = config.guard.is_some();
        let rules = reload::read(path, MAX_FILE_BYTES)
            .map_err(anyhow::Error::from)
            .and_then(|bytes| parse_rules(&bytes, is_under_operator));
        let unusable = || format!("--cairn-limits-file={} cannot be used", path.display());
        limiter.set_rules(rules.with_context(unusable)?);
        anyhow::Ok(Arc::new(limiter))
    });
    let audit = config
        .audit
        .as_ref()
        .map(|settings| open_audit(settings, &config.name));
    let limiter = limiter.transpose()?;
    let audit = audit.transpose()?;
    Ok((limiter.is_some() || audit.is_some()).then_some(Interceptor { limiter, audit }))
}

/// Parses the file of limits, and refuses a rule that would never match. Under the operator such a rule is only logged:
/// it may date from before an upgrade, which must not stop the members, and the cluster's status reports it.
fn parse_rules(bytes: &[u8], is_under_operator: bool) -> anyhow::Result<Rules> {
    let rules = Rules::parse(bytes)?;
    match rules.find_unmatchable() {
        Some(problem) if is_under_operator => {
            warn!(problem, "a rule of the limits may never match")
        }
        Some(problem) => {
            bail!("{problem}. If the rule is meant as it stands, add literal: true to it")
        }
        None => {}
    }
    Ok(rules)
}

fn open_audit(settings: &config::Audit, member: &str) -> anyhow::Result<Arc<Audit>> {
    let mut audit = Audit::new(audit::Settings {
        member: member.to_owned(),
        reads: settings.reads,
        values: settings.values,
        required: settings.required,
    });

    match &settings.log {
        // A pipe or a device is opened without rotation, which would rename it.
        Some(AuditLog::File(path, _)) if path.exists() && !path.is_file() => {
            let file = File::options().append(true).open(path);
            audit.add_file(file.context("--cairn-audit-log cannot be used")?)?;
        }
        Some(AuditLog::File(path, rotation)) => {
            let file = RotatingFile::open(path, rotation);
            audit.add_file(file.context("--cairn-audit-log cannot be used")?)?;
        }
        Some(AuditLog::Stdout) => audit.add_file(io::stdout())?,
        None => {}
    }

    if let Some(url) = &settings.collector {
        let options = tls::Options {
            trusted_ca: settings.collector_ca.clone(),
            ..tls::Options::default()
        };
        let tls =
            Tls::load("audit", options).context("--cairn-audit-otlp-ca-file cannot be used")?;
        audit.add_collector(|| {
            tokio::spawn(Arc::clone(&tls).reload_on_change());
            collector_channel(url, &tls, COLLECTOR_DIAL_TIMEOUT)
        })?;
    }

    Ok(Arc::new(audit))
}

/// Starts the tasks of the limiter, if there is one.
pub(super) fn spawn(tasks: &mut JoinSet<()>, shared: &Arc<Shared>, config: &Config) {
    let (Some(limiter), Some(path)) = (shared.limiter(), &config.limits_file) else {
        return;
    };
    let is_under_operator = config.guard.is_some();
    tasks.spawn(reload_limits(
        Arc::clone(shared),
        Arc::clone(limiter),
        path.clone(),
        is_under_operator,
    ));
    tasks.spawn(count_bytes_under_prefixes(
        Arc::clone(shared),
        Arc::clone(limiter),
    ));
    tasks.spawn(count_history(Arc::clone(shared), Arc::clone(limiter)));

    let task_limiter = Arc::clone(limiter);
    tasks.spawn(async move {
        loop {
            sleep(DROP_IDLE_INTERVAL).await;
            task_limiter.drop_idle();
        }
    });

    let shared = Arc::clone(shared);
    let limiter = Arc::clone(limiter);
    tasks.spawn(async move {
        loop {
            sleep(DROP_LEASES_INTERVAL).await;
            limiter
                .leases()
                .sweep(|id| shared.lock_lessor().contains(id));
        }
    });
}

/// Applies the file when it changes. An unusable file leaves the limits as they are.
async fn reload_limits(
    shared: Arc<Shared>,
    limiter: Arc<Limiter>,
    path: PathBuf,
    is_under_operator: bool,
) {
    let known_content = None;
    let mut changes = Changes::new(path.clone(), MAX_FILE_BYTES, known_content);
    loop {
        let rules = changes.wait().await.and_then(|bytes| {
            parse_rules(&bytes, is_under_operator).map_err(|error| error.to_string())
        });
        let unusable = &shared.counters.limits_file_unusable;
        unusable.store(rules.is_err(), Ordering::Relaxed);
        match rules {
            Ok(rules) => {
                limiter.set_rules(rules);
                info!(path = %path.display(), "loaded the limits");
            }
            Err(error) => {
                warn!(path = %path.display(), error, "the file of limits cannot be used; the previous limits stay");
            }
        }
    }
}

/// Counts the stored bytes of each prefix that gets a limit, one prefix at a time.
async fn count_bytes_under_prefixes(shared: Arc<Shared>, limiter: Arc<Limiter>) {
    loop {
        let load_view_and_revision = || {
            let view = &shared.published.load().view;
            (
                view.map_snapshot(Snapshot::without_cache_fill),
                view.revision(),
            )
        };
        let (pending_count, view) = limiter
            .storage_usage()
            .begin_scan(load_view_and_revision)
            .await;
        let prefix = pending_count.prefix().to_vec();
        let end = proto::keys::prefix_end(&prefix);
        match spawn_blocking(move || view.live_size(&prefix, end.as_deref())).await {
            Ok(Ok(size)) => limiter.storage_usage().finish_scan(&pending_count, size),
            Ok(Err(error)) => return shared.fail_node(error),
            // The blocking task has panicked, or the runtime is shutting down.
            Err(_) => return,
        }
    }
}

/// Counts the history that prefixes had when they got their limit.
async fn count_history(shared: Arc<Shared>, limiter: Arc<Limiter>) {
    loop {
        let began = Instant::now();
        limiter.track_users(shared.published.load().auth.user_names());
        let until = limiter.storage_usage().begin_history_scan(room(&shared));
        let mut next = Revision::start(0);
        while until.is_some_and(|until| next.main <= until) {
            let view = shared
                .published
                .load()
                .view
                .map_snapshot(Snapshot::without_cache_fill);
            let from = next.max(Revision::start(view.compact_revision() + 1));
            if from.main > view.revision() {
                break;
            }
            let limiter = Arc::clone(&limiter);
            match spawn_blocking(move || count_piece(&view, from, &limiter)).await {
                Ok(Ok(end)) => next = end,
                Ok(Err(error)) => return shared.fail_node(error),
                Err(_) => return,
            }
        }
        sleep(DROP_IDLE_INTERVAL + HISTORY_PAUSE_FACTOR * began.elapsed()).await;
    }
}

/// Returns where the next piece begins.
fn count_piece(
    view: &mvcc::View<Snapshot>,
    from: Revision,
    limiter: &Limiter,
) -> Result<Revision, mvcc::Error> {
    let usage = limiter.storage_usage();
    let piece = view.history(from, HISTORY_PIECE_BYTES, |revision, key| {
        if usage.is_in_history_scan(revision.main, key) {
            Selection::EventWithPrevious
        } else {
            Selection::Skip
        }
    })?;
    for (revision, event) in &piece.events {
        usage.record_scanned_history(revision.main, &event.key, event.history_bytes());
    }
    Ok(piece.next)
}

fn room(shared: &Shared) -> Room {
    Room {
        quota: crate::disk::quota(shared).unsigned_abs(),
        compacted: *shared.compacted.borrow(),
        used: shared.published.load().view.size_in_use().unsigned_abs(),
    }
}

impl InterceptorBackend for NodeBackend {
    fn room(&self) -> Room {
        room(self.shared())
    }

    fn interceptor(&self) -> Option<&Interceptor> {
        self.shared().interceptor.as_ref()
    }

    async fn user_name(&self, caller: &Caller) -> Option<String> {
        let user = self.identify(caller).await.ok().flatten()?;
        Some(user.username)
    }

    fn is_permitted(
        &self,
        user: Option<&str>,
        is_write: bool,
        key: &[u8],
        range_end: &[u8],
    ) -> bool {
        if !self.is_auth_enabled() {
            return true;
        }
        let auth = &self.shared().published.load().auth;
        let user = AuthInfo {
            username: user.unwrap_or_default().to_owned(),
            revision: auth.revision(),
        };
        let check = if is_write {
            state::Auth::check_write
        } else {
            state::Auth::check_read
        };
        check(auth, &user, key, range_end).is_ok()
    }

    fn key_count_at_most(&self, key: &[u8], range_end: &[u8]) -> u64 {
        let view = &self.shared().published.load().view;
        view.key_count_at_most(key, range_end)
    }

    fn has_few_keys(&self, lease: i64, limit: usize) -> bool {
        let view = &self.shared().published.load().view;
        let keys = self.map_store_error(view.first_lease_keys(lease, limit + 1));
        keys.is_ok_and(|keys| keys.len() <= limit)
    }

    fn value_length(&self, key: &[u8]) -> Option<usize> {
        let found = value_length(&self.shared().published.load(), Bytes::copy_from_slice(key));
        self.map_store_error(found).ok()?
    }
}

/// The length of a key's value; `None` if the key does not exist.
pub(super) fn value_length(
    state: &Published<Snapshot>,
    key: Bytes,
) -> Result<Option<usize>, mvcc::Error> {
    let get = RangeRequest {
        key,
        ..RangeRequest::default()
    };
    let found = state.view.range(&get)?;
    Ok(found.kvs.first().map(|kv| kv.value.len()))
}
