//! Each alert of etcd's monitoring mixin fires under its fault. Members are scraped before and during a real fault, and
//! Prometheus evaluates the alert as if their counters kept that pace.

use std::{
    collections::BTreeMap,
    fs,
    time::{Duration, Instant},
};

use e2e::{
    Kind,
    availability::{Bed, Fault},
    client::{channel, eventually, put, status, transfer_leadership},
    etcd_file,
};
use futures::future::join_all;
use proto::etcdserverpb::{
    CompactionRequest, MemberAddRequest, PutRequest, cluster_client::ClusterClient,
    kv_client::KvClient,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{cluster::unhealthy::fetch, kubernetes::charts::monitoring::run_rules_tool};

const MINUTES: u32 = 30;
const QUOTA_BYTES: i64 = 256 << 20;

/// The mixin's rules, with its default settings.
fn read_rules() -> Vec<Value> {
    let source = fs::read_to_string(etcd_file("contrib/mixin/alerts/alerts.libsonnet")).unwrap();
    let rules = source.split("alert: '").skip(1).map(|rule| {
        let between = |from, to| rule.split_once(from).unwrap().1.split_once(to).unwrap().0;
        let expression = between("|||", "|||")
            .replace("%(etcd_selector)s", "job=\"etcd\"")
            .replace("%(etcd_instance_labels)s", "instance")
            .replace("%(network_failure_range)s", "120");
        json!({ "alert": between("", "'"), "expr": expression, "for": between("'for': '", "'") })
    });
    rules.collect()
}

struct Scrape {
    at: Instant,
    series: BTreeMap<String, f64>,
}

fn scrape(bed: &mut Bed) -> Scrape {
    let mut series = BTreeMap::new();
    for (number, server) in bed.servers.iter_mut().enumerate() {
        if server.exit_status().is_some() {
            continue;
        }
        for line in fetch(server, "/metrics")
            .1
            .lines()
            .filter(|line| !line.starts_with('#'))
            .chain(["up 1"])
        {
            let (name, value) = line.rsplit_once(' ').unwrap();
            let (name, labels) = name.split_once('{').unwrap_or((name, "}"));
            series.insert(
                format!("{name}{{job=\"etcd\",instance=\"{number}\",{labels}"),
                value.parse().unwrap(),
            );
        }
    }
    Scrape {
        at: Instant::now(),
        series,
    }
}

/// Checks the rules of these alerts, and removes them from `rules`.
fn assert_fire(rules: &mut Vec<Value>, alerts: &[&str], before: &Scrape, during: &Scrape) {
    let minutes = (during.at - before.at).as_secs_f64() / 60.0;
    for rule in rules.extract_if(.., |rule| {
        alerts.iter().any(|alert| rule["alert"] == *alert)
    }) {
        let alert = rule["alert"].as_str().unwrap();
        let series = during.series.iter().filter_map(|(series, value)| {
            let (name, _) = series.split_once('{')?;
            let grows =
                name.ends_with("_total") || name.ends_with("_bucket") || alert.ends_with("Growth");
            let step = if grows {
                (value - before.series.get(series).unwrap_or(&0.0)) / minutes
            } else {
                0.0
            };
            rule["expr"]
                .as_str()?
                .contains(name)
                .then(|| (series, format!("{value}+{step}x{MINUTES}")))
        });
        let series: BTreeMap<_, _> = series.collect();
        let cases =
            json!([{ "name": alert, "series": series, "minute": MINUTES, "fires": { alert: "" } }]);

        let files = [
            json!({ "groups": [{ "name": "etcd", "rules": [rule] }] }),
            cases,
        ]
        .map(|content| {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, content.to_string()).unwrap();
            file
        });
        let [rules, cases] = files.each_ref().map(|file| file.path().to_str().unwrap());
        run_rules_tool(&["test", rules, cases]).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs Prometheus: make full SHARD=alerts"]
async fn each_alert_fires_under_its_fault() {
    let rules = &mut read_rules();
    let quota = format!("--quota-backend-bytes={QUOTA_BYTES}");
    let bed = &mut Bed::start(&[Kind::Cairn; 3], &["--metrics=extensive", &quota]).await;
    let url = &bed.servers[0].url().to_owned();
    let mut kv = KvClient::new(channel(url));

    // The pause outlasts the interval of the probes.
    let before = scrape(bed);
    transfer_leadership(url, bed.ids[1]).await;
    transfer_leadership(bed.servers[1].url(), bed.ids[0]).await;
    bed.servers[2].signal("STOP");
    sleep(Duration::from_millis(4500)).await;
    bed.servers[2].signal("CONT");
    sleep(Duration::from_secs(2)).await;
    assert_fire(
        rules,
        &[
            "etcdHighNumberOfLeaderChanges",
            "etcdMemberCommunicationSlow",
        ],
        &before,
        &scrape(bed),
    );

    // A commit of the engine waits for the disk only for a membership change, or when merges fall behind.
    let before = scrape(bed);
    bed.inject(1, Fault::SlowSyncs(1100));
    let learner = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: true,
    };
    let added = eventually("a learner", async || {
        ClusterClient::new(channel(url))
            .member_add(learner.clone())
            .await
    })
    .await;
    put(bed.servers[1].url(), "k", "v").await;
    assert_fire(
        rules,
        &[
            "etcdHighFsyncDurations",
            "etcdHighCommitDurations",
            "etcdGRPCRequestsSlow",
        ],
        &before,
        &scrape(bed),
    );
    bed.heal();
    e2e::client::remove_member(url, added.into_inner().member.unwrap().id).await;

    // Of the full store, 105 MiB stay in use.
    let before = scrape(bed);
    let value = "v".repeat(1 << 20);
    let mut keys = (0..105).cycle();
    while status(url).await.db_size < QUOTA_BYTES / 100 * 96 {
        put(url, &keys.next().unwrap().to_string(), &value).await;
    }
    let revision = status(url).await.header.unwrap().revision;
    kv.compact(CompactionRequest {
        revision,
        physical: true,
    })
    .await
    .unwrap();
    let alerts = [
        "etcdDatabaseQuotaLowSpace",
        "etcdExcessiveDatabaseGrowth",
        "etcdDatabaseHighFragmentationRatio",
    ];
    assert_fire(rules, &alerts, &before, &scrape(bed));

    let before = scrape(bed);
    bed.inject(2, Fault::Killed);
    sleep(Duration::from_secs(1)).await;
    // The alert's term for failed messages counts only where its term for `up` has no value.
    let mut during = scrape(bed);
    during.series.retain(|name, _| !name.starts_with("up{"));
    assert_fire(rules, &["etcdMembersDown"], &before, &during);

    let before = scrape(bed);
    bed.inject(1, Fault::Killed);
    join_all((0..200).map(async |_| {
        kv.clone()
            .put(PutRequest {
                key: "k".into(),
                ..Default::default()
            })
            .await
    }))
    .await;
    let mut during = scrape(bed);
    // Prometheus writes these itself.
    during
        .series
        .extend([1, 2].map(|number| (format!("up{{job=\"etcd\",instance=\"{number}\"}}"), 0.0)));
    let alerts = [
        "etcdNoLeader",
        "etcdInsufficientMembers",
        "etcdHighNumberOfFailedGRPCRequests",
        "etcdHighNumberOfFailedProposals",
    ];
    assert_fire(rules, &alerts, &before, &during);
    assert!(rules.is_empty(), "without a fault: {rules:?}");
}
