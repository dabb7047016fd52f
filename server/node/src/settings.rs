//! The configuration in the startup log: etcd's line, with the settings that apply to Cairn.

use std::{collections::BTreeMap, path::Path, time::Duration};

use config::{AutoCompaction, Config, Discovery, Url};
use serde_json::{Map, Value, json};

use crate::addresses;

const MINUTE: Duration = Duration::from_secs(60);
/// The settings that are logged again when all ports are served.
pub(crate) const URL_SETTINGS: [&str; 5] = [
    "initial-advertise-peer-urls",
    "listen-peer-urls",
    "advertise-client-urls",
    "listen-client-urls",
    "listen-metrics-urls",
];

/// The mode of automatic compaction and its retention, as etcd logs them.
fn compaction_mode_and_retention(config: &Config) -> (&'static str, Duration) {
    match config.auto_compaction {
        None => ("periodic", Duration::ZERO),
        Some(AutoCompaction::Periodic(time)) => ("periodic", time),
        // etcd stores the count in the same field as the duration.
        Some(AutoCompaction::Revisions(count)) => {
            ("revision", Duration::from_nanos(count.unsigned_abs()))
        }
    }
}

/// The effective settings, with etcd's names and formats. The bootstrap flags are empty for a member that has data
/// already (`initialized`).
pub(crate) fn effective_settings(config: &Config, initialized: bool) -> Map<String, Value> {
    let path_json = |path: &Path| json!(path.display().to_string());
    let wal_dir = path_json(config.wal_dir.as_deref().unwrap_or(Path::new("")));
    let initial_cluster: Vec<String> = config
        .initial_cluster
        .iter()
        .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
        .collect();
    let blank_if_initialized = |text: &str| json!(if initialized { "" } else { text });
    let (mode, retention) = compaction_mode_and_retention(config);
    let election_timeout =
        config.heartbeat * u32::try_from(config.election_ticks).unwrap_or(u32::MAX);
    // A negative setting disables the quota, and is logged as it is.
    let quota = state::cost::quota(config.quota_bytes).unwrap_or(config.quota_bytes);
    let local_address = addresses::local_address(config).map(|address| address.to_string());

    let settings = [
        ("etcd-version", json!(state::version::SERVER.to_string())),
        ("cairn-version", json!(env!("CARGO_PKG_VERSION"))),
        ("max-cpu-set", json!(cores())),
        ("member-initialized", json!(initialized)),
        ("name", json!(config.name)),
        ("data-dir", path_json(&config.data_dir)),
        ("wal-dir", wal_dir.clone()),
        // etcd logs the same path under both names.
        ("wal-dir-dedicated", wal_dir),
        ("member-dir", path_json(&config.data_dir.join("member"))),
        ("force-new-cluster", json!(config.force_new_cluster)),
        ("heartbeat-interval", duration_json(config.heartbeat)),
        ("election-timeout", duration_json(election_timeout)),
        (
            "initial-election-tick-advance",
            json!(config.election_tick_advance),
        ),
        ("snapshot-catchup-entries", json!(config.catch_up_entries)),
        ("initial-advertise-peer-urls", json!(config.advertise_peer)),
        ("listen-peer-urls", urls_json(&config.listen_peer)),
        ("advertise-client-urls", json!(config.advertise_client)),
        ("listen-client-urls", urls_json(&config.listen_client)),
        (
            "listen-client-http-urls",
            urls_json(&config.listen_client_http),
        ),
        ("listen-metrics-urls", urls_json(&config.listen_metrics)),
        ("local-address", json!(local_address.unwrap_or_default())),
        ("cors", json!(config.cors)),
        ("host-whitelist", json!(config.host_whitelist)),
        (
            "initial-cluster",
            blank_if_initialized(&initial_cluster.join(",")),
        ),
        (
            "initial-cluster-state",
            json!(if config.join { "existing" } else { "new" }),
        ),
        (
            "initial-cluster-token",
            blank_if_initialized(&config.cluster_token),
        ),
        ("quota-backend-bytes", json!(quota)),
        ("max-request-bytes", json!(config.max_request_bytes)),
        (
            "max-concurrent-streams",
            json!(config.max_concurrent_streams),
        ),
        ("pre-vote", json!(config.pre_vote)),
        (
            "feature-gates",
            json!(non_default_gates(&config.feature_gates)),
        ),
        ("initial-corrupt-check", json!(config.initial_corrupt_check)),
        (
            "corrupt-check-time-interval",
            duration_json(config.corrupt_check_time),
        ),
        ("auto-compaction-mode", json!(mode)),
        ("auto-compaction-retention", duration_json(retention)),
        // etcd logs the retention under this name too.
        ("auto-compaction-interval", duration_json(retention)),
        (
            "downgrade-check-interval",
            duration_json(config.downgrade_check_time),
        ),
        ("max-learners", json!(config.max_learners)),
    ];

    let mut settings: Map<String, Value> = settings
        .map(|(name, value)| (name.to_owned(), value))
        .into_iter()
        .collect();
    if let Some(interval) = config.compact_hash_check_time {
        settings.insert(
            "compact-check-time-interval".to_owned(),
            duration_json(interval),
        );
    }
    if let Some(Discovery::Registry(registry)) = &config.discovery {
        let endpoints = registry.endpoints.join(",");
        settings.insert("discovery-token".to_owned(), json!(registry.token));
        settings.insert("discovery-endpoints".to_owned(), json!(endpoints));
    }
    settings
}

/// The settings with the given names.
pub(crate) fn select(settings: &Map<String, Value>, names: &[&str]) -> Map<String, Value> {
    names
        .iter()
        .map(|&name| name.to_owned())
        .filter_map(|name| settings.get(&name).cloned().map(|value| (name, value)))
        .collect()
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn urls_json(urls: &[Url]) -> Value {
    urls.iter().map(Url::as_str).collect()
}

/// The feature gates that differ from their defaults. Each gate is given as (name, stage, is enabled).
fn non_default_gates(gates: &[(&str, &str, bool)]) -> String {
    let changed: BTreeMap<&str, bool> = gates
        .iter()
        .filter(|(name, stage, is_enabled)| {
            // Beta gates are on by default. The switches for whole stages, `AllAlpha` and `AllBeta`, are off.
            let default = *stage == "BETA" && !name.starts_with("All");
            *is_enabled != default
        })
        .map(|(name, _, is_enabled)| (*name, *is_enabled))
        .collect();
    changed
        .iter()
        .map(|(name, is_enabled)| format!("{name}={is_enabled}"))
        .collect::<Vec<_>>()
        .join(",")
}

/// Formats a duration as Go does.
fn duration_json(time: Duration) -> Value {
    if time.is_zero() {
        return json!("0s");
    }
    let minutes = time.as_secs() / 60;
    let seconds = time - MINUTE * u32::try_from(minutes).unwrap_or_default();
    let seconds = if seconds.is_zero() {
        "0s".to_owned()
    } else {
        format!("{seconds:?}")
    };
    json!(match (minutes / 60, minutes % 60) {
        (0, 0) => seconds,
        (0, minutes) => format!("{minutes}m{seconds}"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_as_in_go() {
        for (millis, expected) in [
            (0, "0s"),
            (100, "100ms"),
            (1500, "1.5s"),
            (60_000, "1m0s"),
            (90_500, "1m30.5s"),
            (7_200_000, "2h0m0s"),
        ] {
            assert_eq!(
                duration_json(Duration::from_millis(millis)),
                json!(expected)
            );
        }
    }

    #[test]
    fn only_changed_gates_are_logged() {
        // (name, stage, is enabled). `AllBeta` is off by default, so only the two enabled alpha gates have changed.
        let all = [
            ("AllBeta", "BETA", false),
            ("FastLeaseKeepAlive", "BETA", true),
            ("InitialCorruptCheck", "ALPHA", true),
            ("CompactHashCheck", "ALPHA", false),
            ("AllAlpha", "ALPHA", true),
        ];
        assert_eq!(
            non_default_gates(&all),
            "AllAlpha=true,InitialCorruptCheck=true"
        );
    }
}
