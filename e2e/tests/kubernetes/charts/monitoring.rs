//! Alerts and dashboards, checked with Prometheus's own packages: queries parse, their series exist, each alert fires
//! when it should, and its runbook says what to do.

use std::{collections::BTreeSet, fs, path::PathBuf, process::Command};

use e2e::{etcd_metrics, root, target_folder};
use serde_json::{Value, json};

use crate::kubernetes::charts::{OPERATOR, file, of_kind, only, render, text};

const ALERTS: &str = "charts/cairn-operator/files/alerts.yaml";
const ENABLED: [&str; 2] = [
    "--set=metrics.alerts.enabled=true,metrics.dashboards.enabled=true",
    "--set=metrics.podMonitor.enabled=true",
];

/// Runs `e2e/rules`; Go's cache makes its build cheap after the first time.
fn rules(words: &[&str]) -> Result<String, String> {
    let binary = target_folder().join("tools/rules");
    fs::create_dir_all(binary.parent().unwrap()).unwrap();
    let built = Command::new("go")
        .args(["build", "-trimpath", "-gcflags=all=-dwarf=false -l", "-o"])
        .arg(&binary)
        .arg(".")
        .current_dir(root().join("e2e/rules"))
        .status();
    assert!(built.unwrap().success(), "e2e/rules does not build");
    let output = Command::new(binary)
        .args(words)
        .current_dir(root())
        .output();
    let output = output.unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

fn dashboards() -> Vec<PathBuf> {
    let folder = fs::read_dir(root().join(OPERATOR).join("files/dashboards")).unwrap();
    folder.map(|entry| entry.unwrap().path()).collect()
}

/// The series that Prometheus has: those of members, of the operator, and its own.
fn known() -> BTreeSet<String> {
    let page = fs::read_to_string(root().join("docs/reference/operator-metrics.md")).unwrap();
    let own = page.lines().filter_map(|line| line.strip_prefix("| `"));
    let own = own.filter_map(|row| row.split('`').next());
    let families = etcd_metrics::FAMILIES.iter().map(|(family, _)| *family);
    let mut names = BTreeSet::new();
    for family in own.chain(families) {
        names.extend(["", "_bucket", "_count", "_sum"].map(|part| format!("{family}{part}")));
    }
    let other = [
        "up",
        "cairn_disk_free_bytes",
        "cairn_snapshot_needed_bytes",
        "cairn_tls_certificate_not_after_seconds",
    ];
    names.extend(other.map(str::to_owned));
    names
}

#[test]
fn queries_parse_and_use_series_that_exist() {
    let mut files = vec![ALERTS.to_owned()];
    files.extend(dashboards().iter().map(|path| path.display().to_string()));
    let words: Vec<&str> = files.iter().map(String::as_str).collect();
    let asked = rules(&[&["names"][..], &words].concat()).unwrap();
    let asked: BTreeSet<String> = asked.lines().map(str::to_owned).collect();
    assert!(asked.len() > 30, "{asked:?}");
    let known = known();
    let unknown: Vec<&String> = asked.difference(&known).collect();
    assert!(unknown.is_empty(), "no scrape has {unknown:?}");
    // An invalid query is detected.
    let folder = tempfile::tempdir().unwrap();
    let wrong = folder.path().join("wrong.json");
    fs::write(&wrong, r#"{"panels": [{"expr": "sum(rate(up))"}]}"#).unwrap();
    let output = rules(&["names", wrong.to_str().unwrap()]).unwrap_err();
    assert!(output.contains("sum(rate(up))"), "{output}");
}

/// The alert's name, series with one value for each minute, the evaluation time, and a part of the alert's text. No
/// alert fires a minute earlier, or at any time with the other values.
type Case = (
    &'static str,
    &'static [(&'static str, &'static str)],
    u32,
    &'static str,
);

const CASES: &[Case] = &[
    (
        "CairnOperatorAbsent",
        // The operator of another release does not count.
        &[
            (LEADER, "0x60"),
            (
                r#"cairn_operator_leader{namespace="shop",pod="test-cairn-operator-5d8f7c9b6-x2v4k"}"#,
                "1x60",
            ),
        ],
        10,
        "No cairn-operator",
    ),
    (
        "CairnOperatorFailing",
        &[
            (
                r#"cairn_operator_reconciles_total{result="RequestRefused"}"#,
                "0+6x60",
            ),
            (
                r#"cairn_operator_reconciles_total{result="success"}"#,
                "0+4x60",
            ),
        ],
        16,
        "More than half",
    ),
    (
        "EtcdClusterUnavailable",
        &[
            (
                r#"cairn_operator_cluster_condition{condition="Available",namespace="a",name="b"}"#,
                "0x60",
            ),
            (
                r#"cairn_operator_cluster_members{namespace="a",name="b"}"#,
                "3x60",
            ),
        ],
        2,
        "a/b has no quorum",
    ),
    (
        "EtcdClusterStalled",
        &[(
            r#"cairn_operator_cluster_condition{condition="Stalled",namespace="a",name="b"}"#,
            "1x60",
        )],
        5,
        "a/b is stalled",
    ),
    (
        "EtcdClusterNotReady",
        &[(
            r#"cairn_operator_cluster_condition{condition="Ready",namespace="a",name="b"}"#,
            "0x60",
        )],
        30,
        "a/b has not been Ready",
    ),
    (
        "EtcdClusterOperationOverdue",
        &[(
            r#"cairn_operator_cluster_operation_start_time_seconds{namespace="a",name="b"}"#,
            "60x60",
        )],
        37,
        "a/b takes more",
    ),
    (
        "EtcdMemberDown",
        &[(r#"up{job="etcd/a/b",pod="b-0-0",namespace="a"}"#, "0x60")],
        5,
        "b-0-0 in a",
    ),
    (
        "EtcdNoLeader",
        &[(
            r#"etcd_server_has_leader{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "0x60",
        )],
        1,
        "b-0-0 in a has no leader",
    ),
    (
        "EtcdLeaderChangesOften",
        &[(
            r#"etcd_server_leader_changes_seen_total{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "0+1x60",
        )],
        9,
        "etcd/a/b changed",
    ),
    (
        "EtcdDiskSlow",
        &[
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
        11,
        "disk of etcd member b-0-0",
    ),
    (
        "EtcdNetworkSlow",
        &[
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
        11,
        "network between etcd member b-0-0",
    ),
    (
        "EtcdQuotaNearlyUsed",
        &[
            (
                r#"etcd_mvcc_db_total_size_in_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "900x60",
            ),
            (
                r#"etcd_server_quota_backend_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1000x60",
            ),
        ],
        10,
        "takes 90% of its quota",
    ),
    (
        "EtcdSnapshotDoesNotFit",
        &[
            (
                r#"cairn_disk_free_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1000x60",
            ),
            (
                r#"cairn_snapshot_needed_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1100x60",
            ),
        ],
        15,
        "has too little free space for a snapshot",
    ),
    (
        "EtcdAlarmRaised",
        &[(
            r#"etcd_debugging_server_alarms{alarm_type="NOSPACE",job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "1x60",
        )],
        1,
        "The alarm NOSPACE of etcd/a/b",
    ),
    (
        "EtcdSpaceUnused",
        &[
            (
                r#"etcd_mvcc_db_total_size_in_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "3000000000x90",
            ),
            (
                r#"etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "1000000000x90",
            ),
        ],
        60,
        "More than half of the database",
    ),
    (
        "EtcdProposalsFail",
        &[(
            r#"etcd_server_proposals_failed_total{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "0+1x60",
        )],
        21,
        "Writes to etcd/a/b fail",
    ),
    (
        "EtcdFilesRunOut",
        &[
            (
                r#"process_open_fds{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "90x60",
            ),
            (
                r#"process_max_fds{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
                "100x60",
            ),
        ],
        10,
        "uses 90% of its limit of open files",
    ),
    (
        "EtcdCertificateExpires",
        &[(
            r#"cairn_tls_certificate_not_after_seconds{job="etcd/a/b",pod="b-0-0",namespace="a"}"#,
            "90000x90",
        )],
        60,
        "b-0-0 in a expires in",
    ),
    (
        "EtcdBackupUnhealthy",
        &[(
            r#"cairn_operator_cluster_condition{condition="BackupHealthy",namespace="a",name="b"}"#,
            "0x60",
        )],
        30,
        "a/b have been unhealthy",
    ),
    (
        "EtcdBackupLagging",
        &[(
            r#"cairn_backup_lag_seconds{job="cairn-backup/a/b"}"#,
            "120x60",
        )],
        5,
        "is 2m 0s behind",
    ),
    (
        "EtcdBackupMissing",
        &[(
            r#"cairn_backup_problem{job="cairn-backup/a/b",reason="BaseFailed"}"#,
            "1x60",
        )],
        45,
        "is overdue",
    ),
    (
        "EtcdBackupBaseTooOld",
        &[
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
        131,
        "a/b was due 2h",
    ),
    (
        "EtcdBackupLost",
        &[(
            r#"cairn_backup_problem{job="cairn-backup/a/b",reason="ArchiveLost"}"#,
            "1x60",
        )],
        1,
        "lost or damaged",
    ),
    (
        "EtcdBackupHasGaps",
        &[(r#"cairn_backup_gaps{job="cairn-backup/a/b"}"#, "2x60")],
        5,
        "has gaps",
    ),
    (
        "EtcdBackupVerificationFailed",
        &[(
            r#"cairn_backup_problem{job="cairn-backup/a/b",reason="VerificationFailed"}"#,
            "1x60",
        )],
        15,
        "A test restore",
    ),
    (
        "EtcdBackupVolumeNearlyFull",
        &[(
            r#"cairn_backup_problem{job="cairn-backup/a/b",reason="ArchiveNearlyFull"}"#,
            "1x60",
        )],
        10,
        "nearly full",
    ),
];

/// Normal situations that look like trouble: no alert fires. The series have one value for each minute.
const QUIET: &[(&str, &[(&str, &str)])] = &[(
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

/// The leader series of the operator in the release that [`handed_over`] renders.
const LEADER: &str =
    r#"cairn_operator_leader{namespace="etcd-system",pod="test-cairn-operator-5d8f7c9b6-x2v4k"}"#;
/// Without this series, each case would also fire the alert for an absent operator.
const OPERATOR_WORKS: (&str, &str) = (LEADER, "1x140");

/// The alerts as the chart passes them to Prometheus.
fn handed_over() -> Value {
    let objects = render(OPERATOR, &ENABLED);
    only(&objects, "PrometheusRule")["spec"].clone()
}

#[test]
fn each_alert_fires_in_time_and_alone() {
    let with_operator = |series: &[(&str, &str)]| {
        let mut series: serde_json::Map<String, Value> = series
            .iter()
            .map(|(name, values)| ((*name).to_owned(), json!(values)))
            .collect();
        let (leader, works) = OPERATOR_WORKS;
        series.entry(leader).or_insert(json!(works));
        series
    };
    let quiet = QUIET.iter().map(|(name, series)| {
        json!({ "name": name, "series": with_operator(series), "minute": 59, "fires": {} })
    });
    let mut situations: Vec<Value> = quiet.collect();
    for (alert, series, minute, word) in CASES {
        let series = with_operator(series);
        for (minute, fires) in [(minute - 1, json!({})), (*minute, json!({ *alert: word }))] {
            let name = format!("{alert} after {minute} minutes");
            situations.push(json!({
                "name": name, "series": series, "minute": minute, "fires": fires,
            }));
        }
    }
    let folder = tempfile::tempdir().unwrap();
    let [alerts, cases] = ["alerts.yaml", "cases.json"].map(|name| folder.path().join(name));
    fs::write(&alerts, handed_over().to_string()).unwrap();
    fs::write(&cases, Value::from(situations).to_string()).unwrap();
    let output = rules(&["test", alerts.to_str().unwrap(), cases.to_str().unwrap()]);
    output.unwrap_or_else(|output| panic!("{output}"));
}

/// The conditions that the first row of the dashboard uses.
const CONDITIONS: [&str; 4] = ["Available", "Ready", "Stalled", "AllMembersReady"];

/// Values of these conditions, and the resulting counts: clusters that have no quorum, that are stalled, and that lack
/// a member.
const COUNTED: [(&str, [u8; 4], [u8; 3]); 4] = [
    ("all is well", [1, 1, 0, 1], [0, 0, 0]),
    ("the quorum is lost", [0, 0, 1, 0], [1, 1, 1]),
    ("the quorum is away for a moment", [0, 0, 0, 0], [1, 0, 1]),
    ("it hibernates", [0, 1, 0, 0], [0, 0, 0]),
];

#[test]
fn the_dashboard_counts_clusters_by_what_their_conditions_say() {
    let board = root().join(OPERATOR).join("files/dashboards/clusters.json");
    let board: Value = serde_json::from_str(&fs::read_to_string(board).unwrap()).unwrap();
    let panels = board["panels"].as_array().unwrap();
    let titles = ["Without a quorum", "Stalled", "With a missing member"];
    // A rule that always fires reports the value of a panel.
    let rules_of = titles.map(|title| {
        let panel = panels.iter().find(|panel| panel["title"] == title);
        let query = text(panel.unwrap(), "/targets/0/expr");
        let summary = json!({ "summary": "shows {{ $value }}" });
        json!({ "alert": title, "expr": format!("({query}) >= 0"), "annotations": summary })
    });
    let situations = COUNTED.map(|(name, holds, counts)| {
        let condition_series = CONDITIONS.iter().zip(holds).map(|(condition, holds)| {
            let labels = format!(r#"condition="{condition}",namespace="a",name="b""#);
            let series = format!("cairn_operator_cluster_condition{{{labels}}}");
            (series, json!(format!("{holds}x9")))
        });
        let mut series = serde_json::Map::from_iter(condition_series);
        let members = r#"cairn_operator_cluster_members{namespace="a",name="b"}"#;
        series.insert(members.to_owned(), json!("3x9"));
        let shown = titles.iter().zip(counts);
        let shown =
            shown.map(|(title, count)| ((*title).to_owned(), json!(format!("shows {count}"))));
        let fires = serde_json::Map::from_iter(shown);
        json!({ "name": name, "series": series, "minute": 5, "fires": fires })
    });
    let folder = tempfile::tempdir().unwrap();
    let [panels, cases] = ["panels.yaml", "cases.json"].map(|name| folder.path().join(name));
    let groups = json!({ "groups": [{ "name": "panels", "rules": rules_of }] });
    fs::write(&panels, groups.to_string()).unwrap();
    fs::write(&cases, json!(situations).to_string()).unwrap();
    let output = rules(&["test", panels.to_str().unwrap(), cases.to_str().unwrap()]);
    output.unwrap_or_else(|output| panic!("{output}"));
}

fn alerts() -> Vec<Value> {
    let groups = file(ALERTS)["groups"].as_array().cloned().unwrap();
    let rules = groups
        .iter()
        .flat_map(|group| group["rules"].as_array().cloned().unwrap());
    rules.collect()
}

#[test]
fn each_alert_has_a_case_a_page_and_words() {
    let page = fs::read_to_string(root().join("docs/troubleshooting/alerts.md")).unwrap();
    let mut headings: BTreeSet<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("## "))
        .collect();
    for alert in alerts() {
        let name = text(&alert, "/alert");
        assert!(
            headings.remove(name),
            "docs/troubleshooting/alerts.md says nothing of {name}"
        );
        assert!(
            CASES.iter().any(|(case, ..)| *case == name),
            "{name} is never tried"
        );
        let severity = text(&alert, "/labels/severity");
        assert!(
            ["critical", "warning", "info"].contains(&severity),
            "{name}"
        );
        for words in ["summary", "description"] {
            let words = text(&alert, &format!("/annotations/{words}"));
            assert!(words.ends_with('.'), "{name}: {words}");
        }
    }
    assert!(headings.is_empty(), "no alert is called {headings:?}");
}

#[test]
fn the_chart_hands_them_to_prometheus_and_grafana() {
    let objects = render(OPERATOR, &ENABLED);
    // helm leaves alert templates unchanged. It only adds the release's labels to the alert for an absent operator.
    let absent = "/groups/0/rules/0/expr";
    let (handed, mut own) = (handed_over(), file(ALERTS));
    assert!(text(&handed, absent).contains(r#"{namespace="etcd-system","#));
    own["groups"][0]["rules"][0]["expr"] = json!(text(&handed, absent));
    assert_eq!(handed, own);
    let page = "--set=metrics.alerts.runbookURL=https://docs.example/alerts.md";
    let linked = render(OPERATOR, &[ENABLED[0], page]);
    let first = &only(&linked, "PrometheusRule")["spec"]["groups"][0]["rules"][0];
    assert_eq!(
        text(first, "/annotations/runbook_url"),
        "https://docs.example/alerts.md#cairnoperatorabsent"
    );

    let map = only(&objects, "ConfigMap");
    assert_eq!(map["metadata"]["labels"]["grafana_dashboard"], "1");
    let data = map["data"].as_object().unwrap();
    assert_eq!(data.len(), dashboards().len());
    let mut ids = BTreeSet::new();
    for (name, content) in data {
        let board: Value = serde_json::from_str(content.as_str().unwrap()).unwrap();
        ids.insert(text(&board, "/uid").to_owned());
        assert!(!text(&board, "/title").is_empty() && name.ends_with(".json"));
    }
    assert_eq!(ids.len(), data.len());

    let monitors = of_kind(&objects, "PodMonitor");
    let endpoint = |monitor: &Value| monitor["spec"]["podMetricsEndpoints"][0].clone();
    assert_eq!(monitors.len(), 3);
    // etcd's own alerts count all pods of a job with etcd in its name as members.
    let job = |at: usize| endpoint(monitors[at])["relabelings"][0]["replacement"].clone();
    assert_eq!([job(1), job(2)], ["etcd/$1", "cairn-backup/$1"]);
    // The operator's series carry the namespace of a cluster, and Prometheus must not overwrite it.
    assert_eq!(endpoint(monitors[0])["honorLabels"], true);
    assert_eq!(
        endpoint(monitors[1])["relabelings"][0]["targetLabel"],
        "job"
    );
}
