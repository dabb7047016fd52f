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

/// The effective settings, with etcd's names and formats. The bootstrap flags are empty for a member that has data
/// already (`initialized`).
pub(crate) fn effective_settings(config: &Config, initialized: bool) -> Map<String, Value> {
    let dir = |path: &Path| json!(path.display().to_string());
    let wal_dir = dir(config.wal_dir.as_deref().unwrap_or(Path::new("")));
    let cluster: Vec<String> = config
        .initial_cluster
        .iter()
        .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
        .collect();
    let bootstrap_flag = |text: &str| json!(if initialized { "" } else { text });
    let (mode, retention) = match config.auto_compaction {
        None => ("periodic", Duration::ZERO),
        Some(AutoCompaction::Periodic(time)) => ("periodic", time),
        // etcd stores the count in the same field as the duration.
        Some(AutoCompaction::Revisions(count)) => {
            ("revision", Duration::from_nanos(count.unsigned_abs()))
        }
    };
    let election_timeout =
        config.heartbeat * u32::try_from(config.election_ticks).unwrap_or(u32::MAX);
    let quota = state::cost::quota(config.quota_bytes).unwrap_or(config.quota_bytes);
    let local = addresses::local_address(config).map(|address| address.to_string());

    let settings = [
        ("etcd-version", json!(state::version::SERVER.to_string())),
        ("cairn-version", json!(env!("CARGO_PKG_VERSION"))),
        ("max-cpu-set", json!(cores())),
        ("member-initialized", json!(initialized)),
        ("name", json!(config.name)),
        ("data-dir", dir(&config.data_dir)),
        ("wal-dir", wal_dir.clone()),
        ("wal-dir-dedicated", wal_dir),
        ("member-dir", dir(&config.data_dir.join("member"))),
        ("force-new-cluster", json!(config.force_new_cluster)),
        ("heartbeat-interval", format_duration(config.heartbeat)),
        ("election-timeout", format_duration(election_timeout)),
        (
            "initial-election-tick-advance",
            json!(config.election_tick_advance),
        ),
        ("snapshot-catchup-entries", json!(config.catch_up_entries)),
        ("initial-advertise-peer-urls", json!(config.advertise_peer)),
        ("listen-peer-urls", urls(&config.listen_peer)),
        ("advertise-client-urls", json!(config.advertise_client)),
        ("listen-client-urls", urls(&config.listen_client)),
        ("listen-client-http-urls", urls(&config.listen_client_http)),
        ("listen-metrics-urls", urls(&config.listen_metrics)),
        ("local-address", json!(local.unwrap_or_default())),
        ("cors", json!(config.cors)),
        ("host-whitelist", json!(config.host_whitelist)),
        ("initial-cluster", bootstrap_flag(&cluster.join(","))),
        (
            "initial-cluster-state",
            json!(if config.join { "existing" } else { "new" }),
        ),
        (
            "initial-cluster-token",
            bootstrap_flag(&config.cluster_token),
        ),
        ("quota-backend-bytes", json!(quota)),
        ("max-request-bytes", json!(config.max_request_bytes)),
        (
            "max-concurrent-streams",
            json!(config.max_concurrent_streams),
        ),
        ("pre-vote", json!(config.pre_vote)),
        ("feature-gates", json!(changed_gates(&config.feature_gates))),
        ("initial-corrupt-check", json!(config.initial_corrupt_check)),
        (
            "corrupt-check-time-interval",
            format_duration(config.corrupt_check_time),
        ),
        ("auto-compaction-mode", json!(mode)),
        ("auto-compaction-retention", format_duration(retention)),
        ("auto-compaction-interval", format_duration(retention)),
        (
            "downgrade-check-interval",
            format_duration(config.downgrade_check_time),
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
            format_duration(interval),
        );
    }
    if let Some(Discovery::Registry(registry)) = &config.discovery {
        let endpoints = registry.endpoints.join(",");
        settings.insert("discovery-token".to_owned(), json!(registry.token));
        settings.insert("discovery-endpoints".to_owned(), json!(endpoints));
    }
    settings
}

/// Selects some settings for another log line.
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

fn urls(urls: &[Url]) -> Value {
    urls.iter().map(Url::as_str).collect()
}

/// The feature gates that differ from their defaults.
fn changed_gates(gates: &[(&str, &str, bool)]) -> String {
    let changed: BTreeMap<&str, bool> = gates
        .iter()
        .filter(|(name, stage, is_enabled)| {
            // `AllAlpha` and `AllBeta` are off by default.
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
fn format_duration(time: Duration) -> Value {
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
                format_duration(Duration::from_millis(millis)),
                json!(expected)
            );
        }
    }

    #[test]
    fn only_changed_gates_are_logged() {
        let all = [
            ("AllBeta", "BETA", false),
            ("FastLeaseKeepAlive", "BETA", true),
            ("InitialCorruptCheck", "ALPHA", true),
            ("CompactHashCheck", "ALPHA", false),
            ("AllAlpha", "ALPHA", true),
        ];
        assert_eq!(
            changed_gates(&all),
            "AllAlpha=true,InitialCorruptCheck=true"
        );
    }
}
