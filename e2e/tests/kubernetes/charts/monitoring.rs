//! Alerts and dashboards, checked with Prometheus's own packages: queries parse, their series exist, each alert fires
//! when it should, and its runbook says what to do.

use std::{collections::BTreeSet, fs, path::PathBuf, process::Command};

use e2e::{etcd_metrics, root, tool};
use serde_json::{Value, json};

use crate::kubernetes::charts::{
    OPERATOR_CHART, of_kind, only_of_kind, read_yaml, render, text_at,
};

const ALERTS: &str = "charts/cairn-operator/files/alerts.yaml";
const ENABLE_MONITORING: [&str; 2] = [
    "--set=metrics.alerts.enabled=true,metrics.dashboards.enabled=true",
    "--set=metrics.podMonitor.enabled=true",
];

/// Runs `e2e/rules`.
pub(crate) fn run_rules_tool(arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(tool("rules"))
        .args(arguments)
        .current_dir(root())
        .output()
        .unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

fn dashboards() -> Vec<PathBuf> {
    fs::read_dir(root().join(OPERATOR_CHART).join("files/dashboards"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect()
}

/// The series that Prometheus has: those of members, of the operator, and its own.
fn known_series() -> BTreeSet<String> {
    let pages = ["operator", "server"]
        .map(|program| {
            fs::read_to_string(root().join(format!("docs/reference/{program}-metrics.md"))).unwrap()
        })
        .concat();
    let documented = pages
        .lines()
        .filter_map(|line| line.strip_prefix("| `"))
        .filter_map(|row| row.split('`').next());
    let families = etcd_metrics::FAMILIES.iter().map(|(family, _)| *family);
    let mut names = BTreeSet::new();
    for family in documented.chain(families) {
        names.extend(["", "_bucket", "_count", "_sum"].map(|part| format!("{family}{part}")));
    }
    // Prometheus's own series.
    names.insert("up".to_owned());
    names
}

#[test]
#[ignore = "needs Prometheus' packages: make full SHARD=alerts"]
fn queries_parse_and_use_existing_series() {
    let mut files = vec![ALERTS.to_owned()];
    files.extend(dashboards().iter().map(|path| path.display().to_string()));
    let paths: Vec<&str> = files.iter().map(String::as_str).collect();
    let queried: BTreeSet<String> = run_rules_tool(&[&["names"][..], &paths].concat())
        .unwrap()
        .lines()
        .map(str::to_owned)
        .collect();
    // A small number would mean that the tool has missed most queries.
    assert!(queried.len() > 30, "{queried:?}");
    let known = known_series();
    let unknown: Vec<&String> = queried.difference(&known).collect();
    assert!(unknown.is_empty(), "no scrape has {unknown:?}");
    // An invalid query is detected.
    let folder = tempfile::tempdir().unwrap();
    let invalid_file = folder.path().join("wrong.json");
    fs::write(&invalid_file, r#"{"panels": [{"expr": "sum(rate(up))"}]}"#).unwrap();
    let output = run_rules_tool(&["names", invalid_file.to_str().unwrap()]).unwrap_err();
    assert!(output.contains("sum(rate(up))"), "{output}");
}

/// A situation in which exactly one alert fires.
struct Case {
    alert: &'static str,
    /// Series with one value for each minute. `1x60` is 1 for 60 minutes; `0+6x60` starts at 0 and adds 6 each minute.
    series: &'static [(&'static str, &'static str)],
    /// The first minute at which the alert fires.
    fires_at_minute: u32,
    /// A part of the alert's text.
    text: &'static str,
}

const CASES: &[Case] = &[
    Case {
        alert: "CairnOperatorAbsent",
        // The operator of another release does not count.
        series: &[
            (LEADER_SERIES, "0x60"),
            (
                r#"cairn_operator_leader{namespace="shop",pod="test-cairn-operator-5d8f7c9b6-x2v4k"}"#,
                "1x60",
            ),
        ],
        fires_at_minute: 10,
        text: "No cairn-operator",
    },
    Case {
        alert: "CairnOperatorFailing",
        series: &[
            (
                r#"cairn_operator_reconciles_total{result="RequestRefused"}"#,
                "0+6x60",
            ),
            (
                r#"cairn_operator_reconciles_total{result="success"}"#,
                "0+4x60",
            ),
        ],
        fires_at_minute: 16,
        text: "More than half",
    },
    Case {
        alert: "EtcdClusterUnavailable",
        series: &[
            (
                r#"cairn_operator_cluster_condition{condition="Available",namespace="a",name="b"}"#,
                "0x60",
            ),
            (
                r#"cairn_operator_cluster_members{namespace="a",name="b"}"#,
                "3x60",
            ),
        ],
        fires_at_minute: 2,
        text: "a/b is not known to accept writes",
    },
    Case {
        alert: "EtcdClusterStalled",
        series: &[(
            r#"cairn_operator_cluster_condition{condition="Stalled",namespace="a",name="b"}"#,
            "1x60",
        )],
        fires_at_minute: 5,
        text: "a/b is stalled",
    },
    Case {
        alert: "EtcdClusterNotReady",
        series: &[(
            r#"cairn_operator_cluster_condition{condition="Ready",namespace="a",name="b"}"#,
            "0x60",
        )],
        fires_at_minute: 30,
        text: "a/b has not been Ready",
    },
    Case {
        alert: "EtcdClusterOperationOverdue",
        series: &[(
            r#"cairn_operator_cluster_operation_start_time_seconds{namespace="a",name="b"}"#,
            "60x60",
        )],
        fires_at_minute: 37,
        text: "a/b takes more",
    },
    Case {
        alert: "EtcdMemberDown",
        series: &[(r#"up{job="etcd/a/b",pod="b-0-0",namespace="a"}"#, "0x60")],
        fires_at_minute: 5,
        text: "b-0-0 in a",
    },
    Case {
        alert: "EtcdNoLeader",
        series: &[(
            r#"etcd_server_has_leader{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "0x60",
        )],
        fires_at_minute: 1,
        text: "b-0-0 in a has no leader",
    },
    Case {
        alert: "EtcdLeaderChangesOften",
        series: &[(
            r#"etcd_server_leader_changes_seen_total{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "0+1x60",
        )],
        fires_at_minute: 9,
        text: "etcd/a/b changed",
    },
    Case {
        alert: "EtcdMemberUnhealthy",
        series: &[(
            r#"cairn_member_unhealthy{reason="SlowDisk",namespace="a",pod="b-0-0"}"#,
            "1x60",
        )],
        fires_at_minute: 2,
        text: "SlowDisk",
    },
    Case {
        alert: "EtcdDiskSlow",
        series: &[
            (
                r#"etcd_disk_wal_fsync_duration_seconds_bucket{le="0.064",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "0+90x60",
            ),
            (
                r#"etcd_disk_wal_fsync_duration_seconds_bucket{le="0.256",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "0+100x60",
            ),
            (
                r#"etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "0+100x60",
            ),
        ],
        fires_at_minute: 11,
        text: "disk of etcd member b-0-0",
    },
    Case {
        alert: "EtcdNetworkSlow",
        series: &[
            (
                r#"etcd_network_peer_round_trip_time_seconds_bucket{le="0.1",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "0+90x60",
            ),
            (
                r#"etcd_network_peer_round_trip_time_seconds_bucket{le="0.8",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "0+100x60",
            ),
            (
                r#"etcd_network_peer_round_trip_time_seconds_bucket{le="+Inf",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "0+100x60",
            ),
        ],
        fires_at_minute: 11,
        text: "network between etcd member b-0-0",
    },
    Case {
        alert: "EtcdQuotaNearlyUsed",
        series: &[
            (
                r#"etcd_mvcc_db_total_size_in_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "900x60",
            ),
            (
                r#"etcd_server_quota_backend_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1000x60",
            ),
        ],
        fires_at_minute: 10,
        text: "takes 90% of its quota",
    },
    Case {
        alert: "EtcdSnapshotDoesNotFit",
        series: &[
            (
                r#"cairn_disk_free_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1000x60",
            ),
            (
                r#"cairn_snapshot_needed_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1100x60",
            ),
        ],
        fires_at_minute: 15,
        text: "has too little free space for a snapshot",
    },
    Case {
        alert: "EtcdAlarmRaised",
        series: &[(
            r#"etcd_debugging_server_alarms{alarm_type="NOSPACE",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "1x60",
        )],
        fires_at_minute: 1,
        text: "The alarm NOSPACE of etcd/a/b",
    },
    Case {
        alert: "EtcdSpaceUnused",
        series: &[
            (
                r#"etcd_mvcc_db_total_size_in_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "3000000000x90",
            ),
            (
                r#"etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1000000000x90",
            ),
        ],
        fires_at_minute: 60,
        text: "More than half of the database",
    },
    Case {
        alert: "EtcdProposalsFail",
        series: &[(
            r#"etcd_server_proposals_failed_total{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "0+1x60",
        )],
        fires_at_minute: 21,
        text: "Writes to etcd/a/b fail",
    },
    Case {
        alert: "EtcdFilesRunOut",
        series: &[
            (
                r#"process_open_fds{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "90x60",
            ),
            (
                r#"process_max_fds{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "100x60",
            ),
        ],
        fires_at_minute: 10,
        text: "uses 90% of its limit of open files",
    },
    Case {
        alert: "EtcdCertificateExpires",
        series: &[(
            r#"cairn_tls_certificate_not_after_seconds{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "90000x90",
        )],
        fires_at_minute: 60,
        text: "b-0-0 in a expires in",
    },
    Case {
        alert: "EtcdBackupUnhealthy",
        series: &[(
            r#"cairn_operator_cluster_condition{condition="BackupHealthy",namespace="a",name="b"}"#,
            "0x60",
        )],
        fires_at_minute: 30,
        text: "a/b have not been healthy",
    },
    Case {
        alert: "EtcdBackupLagging",
        series: &[(
            r#"cairn_backup_lag_seconds{job="cairn-backup/a/b"}"#,
            "120x60",
        )],
        fires_at_minute: 5,
        text: "is 2m 0s behind",
    },
    Case {
        alert: "EtcdBackupMissing",
        series: &[(
            r#"cairn_backup_problem{job="cairn-backup/a/b",reason="BaseFailed"}"#,
            "1x60",
        )],
        fires_at_minute: 45,
        text: "is overdue",
    },
    Case {
        alert: "EtcdBackupBaseTooOld",
        series: &[
            (
                r#"cairn_operator_cluster_next_base_time_seconds{namespace="a",name="b"}"#,
                "30x140",
            ),
            // A cluster without backups.
            (
                r#"cairn_operator_cluster_next_base_time_seconds{namespace="a",name="c"}"#,
                "0x140",
            ),
        ],
        fires_at_minute: 131,
        text: "a/b was due 2h",
    },
    Case {
        alert: "EtcdBackupLost",
        series: &[(
            r#"cairn_backup_problem{job="cairn-backup/a/b",reason="ArchiveLost"}"#,
            "1x60",
        )],
        fires_at_minute: 1,
        text: "lost or damaged",
    },
    Case {
        alert: "EtcdBackupHasGaps",
        series: &[(r#"cairn_backup_gaps{job="cairn-backup/a/b"}"#, "2x60")],
        fires_at_minute: 5,
        text: "has gaps",
    },
    Case {
        alert: "EtcdBackupVerificationFailed",
        series: &[(
            r#"cairn_backup_problem{job="cairn-backup/a/b",reason="VerificationFailed"}"#,
            "1x60",
        )],
        fires_at_minute: 15,
        text: "A test restore",
    },
    Case {
        alert: "EtcdBackupVolumeNearlyFull",
        series: &[(
            r#"cairn_backup_problem{job="cairn-backup/a/b",reason="ArchiveNearlyFull"}"#,
            "1x60",
        )],
        fires_at_minute: 10,
        text: "nearly full",
    },
    Case {
        alert: "EtcdStandbyLagging",
        series: &[
            (
                r#"cairn_standby_lag_seconds{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "3720x60",
            ),
            (
                r#"cairn_standby_delay_seconds{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "3600x60",
            ),
            (
                r#"etcd_server_has_leader{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "0x60",
            ),
            (
                r#"cairn_site_role{role="standby",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1x60",
            ),
        ],
        fires_at_minute: 5,
        text: "is 2m 0s behind",
    },
    Case {
        alert: "EtcdStandbyFeedFails",
        series: &[(
            r#"cairn_standby_has_problem{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "1x60",
        )],
        fires_at_minute: 15,
        text: "b-0-0 in a fails",
    },
    Case {
        alert: "EtcdStandbyDiffers",
        series: &[(
            r#"cairn_standby_differs{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "1x60",
        )],
        fires_at_minute: 1,
        text: "b-0-0 in a differ",
    },
    Case {
        alert: "EtcdSiteFenced",
        series: &[
            (
                r#"cairn_site_role{role="fenced",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1x60",
            ),
            (
                r#"cairn_site_role{role="primary",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "0x60",
            ),
            (
                r#"etcd_debugging_server_alarms{alarm_type="CORRUPT",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1x60",
            ),
        ],
        fires_at_minute: 5,
        text: "etcd/a/b is fenced",
    },
];

/// Normal situations that look like trouble: no alert fires. The series have one value for each minute.
const QUIET_SITUATIONS: &[(&str, &[(&str, &str)])] = &[(
    "a cluster hibernates",
    &[
        (
            r#"cairn_operator_cluster_condition{condition="Available",namespace="a",name="b"}"#,
            "0x60",
        ),
        (
            r#"cairn_operator_cluster_condition{condition="Ready",namespace="a",name="b"}"#,
            "1x60",
        ),
        (
            r#"cairn_operator_cluster_members{namespace="a",name="b"}"#,
            "3x60",
        ),
    ],
)];

/// The leader series of the operator in the release that [`rendered_rules`] renders.
const LEADER_SERIES: &str =
    r#"cairn_operator_leader{namespace="etcd-system",pod="test-cairn-operator-5d8f7c9b6-x2v4k"}"#;
/// An operator that is the leader for 140 minutes. Without it, each case would also fire CairnOperatorAbsent.
const OPERATOR_IS_LEADER: (&str, &str) = (LEADER_SERIES, "1x140");

/// The alerts as the chart passes them to Prometheus.
fn rendered_rules() -> Value {
    let objects = render(OPERATOR_CHART, &ENABLE_MONITORING);
    only_of_kind(&objects, "PrometheusRule")["spec"].clone()
}

#[test]
#[ignore = "needs Prometheus' packages: make full SHARD=alerts"]
fn each_alert_fires_in_time_and_alone() {
    let with_operator_series = |series: &[(&str, &str)]| {
        let mut series: serde_json::Map<String, Value> = series
            .iter()
            .map(|(name, values)| ((*name).to_owned(), json!(values)))
            .collect();
        let (leader, values) = OPERATOR_IS_LEADER;
        series.entry(leader).or_insert(json!(values));
        series
    };

    let quiet = QUIET_SITUATIONS.iter().map(|(name, series)| {
        json!({ "name": name, "series": with_operator_series(series), "minute": 59, "fires": {} })
    });
    let mut situations: Vec<Value> = quiet.collect();
    // Each alert is silent a minute before its time, and then fires alone.
    for Case {
        alert,
        series,
        fires_at_minute,
        text,
    } in CASES
    {
        let series = with_operator_series(series);
        for (minute, fires) in [
            (fires_at_minute - 1, json!({})),
            (*fires_at_minute, json!({ *alert: text })),
        ] {
            let name = format!("{alert} after {minute} minutes");
            situations.push(json!({
                "name": name, "series": series, "minute": minute, "fires": fires,
            }));
        }
    }

    let folder = tempfile::tempdir().unwrap();
    let [alerts, cases] = ["alerts.yaml", "cases.json"].map(|name| folder.path().join(name));
    fs::write(&alerts, rendered_rules().to_string()).unwrap();
    fs::write(&cases, Value::from(situations).to_string()).unwrap();
    let output = run_rules_tool(&["test", alerts.to_str().unwrap(), cases.to_str().unwrap()]);
    output.unwrap_or_else(|output| panic!("{output}"));
}

/// The conditions that the first row of the dashboard uses.
const CONDITIONS: [&str; 4] = ["Available", "Ready", "Stalled", "AllMembersReady"];

/// Each row has a situation, the values of `CONDITIONS` in it (1 is true), and the counts that the panels must show:
/// clusters that are not available, that are stalled, and that lack a member.
const PANEL_COUNTS: [(&str, [u8; 4], [u8; 3]); 4] = [
    ("all is well", [1, 1, 0, 1], [0, 0, 0]),
    ("the quorum is lost", [0, 0, 1, 0], [1, 1, 1]),
    ("the quorum is away for a moment", [0, 0, 0, 0], [1, 0, 1]),
    ("it hibernates", [0, 1, 0, 0], [0, 0, 0]),
];

#[test]
#[ignore = "needs Prometheus' packages: make full SHARD=alerts"]
fn dashboard_counts_clusters_by_condition() {
    let dashboard = root()
        .join(OPERATOR_CHART)
        .join("files/dashboards/clusters.json");
    let dashboard: Value = serde_json::from_str(&fs::read_to_string(dashboard).unwrap()).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let titles = ["Not available", "Stalled", "With a missing member"];
    // Wrap each panel's query in an alert that always fires, and whose summary shows the query's value.
    let panel_rules = titles.map(|title| {
        let panel = panels.iter().find(|panel| panel["title"] == title);
        let query = text_at(panel.unwrap(), "/targets/0/expr");
        let summary = json!({ "summary": "shows {{ $value }}" });
        json!({ "alert": title, "expr": format!("({query}) >= 0"), "annotations": summary })
    });

    let situations = PANEL_COUNTS.map(|(name, values, counts)| {
        let condition_series = CONDITIONS.iter().zip(values).map(|(condition, value)| {
            let labels = format!(r#"condition="{condition}",namespace="a",name="b""#);
            let series = format!("cairn_operator_cluster_condition{{{labels}}}");
            (series, json!(format!("{value}x9")))
        });
        let mut series = serde_json::Map::from_iter(condition_series);
        let members = r#"cairn_operator_cluster_members{namespace="a",name="b"}"#;
        series.insert(members.to_owned(), json!("3x9"));
        let expected_summaries = titles
            .iter()
            .zip(counts)
            .map(|(title, count)| ((*title).to_owned(), json!(format!("shows {count}"))));
        let fires = serde_json::Map::from_iter(expected_summaries);
        json!({ "name": name, "series": series, "minute": 5, "fires": fires })
    });

    let folder = tempfile::tempdir().unwrap();
    let [panels, cases] = ["panels.yaml", "cases.json"].map(|name| folder.path().join(name));
    let groups = json!({ "groups": [{ "name": "panels", "rules": panel_rules }] });
    fs::write(&panels, groups.to_string()).unwrap();
    fs::write(&cases, json!(situations).to_string()).unwrap();
    let output = run_rules_tool(&["test", panels.to_str().unwrap(), cases.to_str().unwrap()]);
    output.unwrap_or_else(|output| panic!("{output}"));
}

#[test]
#[ignore = "needs Argo CD's Lua interpreter: make full SHARD=alerts"]
fn argo_cd_takes_no_unknown_condition_for_healthy() {
    let scripts = read_yaml("charts/cairn-operator/files/argocd-health.yaml");
    let script = text_at(
        &scripts,
        "/data/resource.customizations.health.cairn.dev_EtcdCluster",
    );
    for (phase, ready, (backups, reason), expected) in [
        ("Running", "True", ("True", "Archiving"), "Healthy"),
        ("Running", "Unknown", ("True", "Archiving"), "Unknown"),
        ("Running", "True", ("Unknown", "RequestRefused"), "Degraded"),
        ("Standby", "True", ("Unknown", "Standby"), "Healthy"),
        ("Hibernated", "True", ("True", "Hibernated"), "Suspended"),
        ("Hibernated", "True", ("False", "Hibernated"), "Degraded"),
    ] {
        let cluster = json!({
            "metadata": { "generation": 1 },
            "status": { "observedGeneration": 1, "phase": phase, "conditions": [
                { "type": "Ready", "status": ready },
                { "type": "BackupHealthy", "status": backups, "reason": reason },
            ] },
        });
        let output = Command::new(tool("luatool"))
            .arg(script)
            .arg(cluster.to_string())
            .output();
        assert_eq!(
            String::from_utf8_lossy(&output.unwrap().stdout),
            expected,
            "{cluster}"
        );
    }
}

fn alerts() -> Vec<Value> {
    let groups = read_yaml(ALERTS)["groups"].as_array().cloned().unwrap();
    groups
        .iter()
        .flat_map(|group| group["rules"].as_array().cloned().unwrap())
        .collect()
}

#[test]
fn each_alert_has_case_runbook_and_annotations() {
    let page = fs::read_to_string(root().join("docs/troubleshooting/alerts.md")).unwrap();
    let mut unmatched_headings: BTreeSet<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("## "))
        .collect();
    for alert in alerts() {
        let name = text_at(&alert, "/alert");
        assert!(
            unmatched_headings.remove(name),
            "docs/troubleshooting/alerts.md says nothing of {name}"
        );
        assert!(
            CASES.iter().any(|case| case.alert == name),
            "{name} is never tested"
        );
        let severity = text_at(&alert, "/labels/severity");
        assert!(
            ["critical", "warning", "info"].contains(&severity),
            "{name}"
        );
        for annotation in ["summary", "description"] {
            let sentence = text_at(&alert, &format!("/annotations/{annotation}"));
            assert!(sentence.ends_with('.'), "{name}: {sentence}");
        }
    }
    assert!(
        unmatched_headings.is_empty(),
        "no alert is called {unmatched_headings:?}"
    );
}

#[test]
fn chart_renders_alerts_dashboards_and_monitors() {
    let objects = render(OPERATOR_CHART, &ENABLE_MONITORING);
    // helm leaves alert templates unchanged. It only adds the release's labels to the alert for an absent operator.
    let absent_alert_query = "/groups/0/rules/0/expr";
    let rendered = rendered_rules();
    let mut source = read_yaml(ALERTS);
    assert!(text_at(&rendered, absent_alert_query).contains(r#"{namespace="etcd-system","#));
    source["groups"][0]["rules"][0]["expr"] = json!(text_at(&rendered, absent_alert_query));
    assert_eq!(rendered, source);

    // With a runbook URL, each alert links to its own section.
    let runbook_flag = "--set=metrics.alerts.runbookURL=https://docs.example/alerts.md";
    let linked = render(OPERATOR_CHART, &[ENABLE_MONITORING[0], runbook_flag]);
    let first = &only_of_kind(&linked, "PrometheusRule")["spec"]["groups"][0]["rules"][0];
    assert_eq!(
        text_at(first, "/annotations/runbook_url"),
        "https://docs.example/alerts.md#cairnoperatorabsent"
    );

    // Grafana gets all dashboards, each with a unique UID, from one ConfigMap.
    let config_map = only_of_kind(&objects, "ConfigMap");
    assert_eq!(config_map["metadata"]["labels"]["grafana_dashboard"], "1");
    let data = config_map["data"].as_object().unwrap();
    assert_eq!(data.len(), dashboards().len());
    let mut ids = BTreeSet::new();
    for (name, content) in data {
        let dashboard: Value = serde_json::from_str(content.as_str().unwrap()).unwrap();
        ids.insert(text_at(&dashboard, "/uid").to_owned());
        assert!(!text_at(&dashboard, "/title").is_empty() && name.ends_with(".json"));
    }
    assert_eq!(ids.len(), data.len());

    // The three PodMonitors are those of the operator, the members and the archivers, in this order.
    let monitors = of_kind(&objects, "PodMonitor");
    let endpoint = |monitor: &Value| monitor["spec"]["podMetricsEndpoints"][0].clone();
    assert_eq!(monitors.len(), 3);
    // etcd's own alerts count all pods of a job with etcd in its name as members.
    let job = |index: usize| endpoint(monitors[index])["relabelings"][0]["replacement"].clone();
    assert_eq!([job(1), job(2)], ["etcd/$1", "cairn-backup/$1"]);
    // The operator's series carry the namespace of a cluster, and Prometheus must not overwrite it.
    assert_eq!(endpoint(monitors[0])["honorLabels"], true);
    assert_eq!(
        endpoint(monitors[1])["relabelings"][0]["targetLabel"],
        "job"
    );
}
