//! Objects for the unit tests.

use clap::Parser;
use crds::{EtcdCluster, EtcdClusterStatus};
use jiff::Timestamp;
use kube::ResourceExt;
use serde_json::{Value, from_value, json};

use crate::{
    cli::Cli,
    members::{LiveStatus, LiveStatuses},
};

pub fn now() -> Timestamp {
    "2026-12-24T18:00:00Z".parse().unwrap()
}

/// Parses the words after `kubectl cairn`.
pub fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from([crate::PROGRAM].into_iter().chain(line.split(' ')))
}

pub fn strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// The healthy cluster prod/db with three members, TLS and backups. db-0 is the leader.
pub fn cluster() -> EtcdCluster {
    let member = |number: u8, role: &str| {
        json!({
            "name": format!("db-{number}"), "podName": format!("db-{number}-0"), "role": role,
            "phase": "Ready", "version": "0.1.0", "dbSize": "2Mi", "node": format!("node-{number}"),
        })
    };
    let ca = |name: &str| json!({ "name": name, "notAfter": "2036-12-21T18:00:00Z" });
    let mut cluster: EtcdCluster = from_value(json!({
        "apiVersion": "cairn.dev/v1alpha1", "kind": "EtcdCluster",
        "metadata": { "name": "db", "namespace": "prod", "generation": 1, "resourceVersion": "7" },
        "spec": { "replicas": 3, "backup": { "volume": { "size": "10Gi" } } },
        "status": {
            "observedGeneration": 1, "phase": "Running", "ready": "3/3", "version": "0.1.0",
            "clusterID": "c1", "leader": "db-0", "nextMember": 3,
            "members": [member(0, "Leader"), member(1, "Voter"), member(2, "Voter")],
            "tls": {
                "enabled": true, "notAfter": "2027-03-24T18:00:00Z",
                "clientCA": ca("client CA 1"), "peerCA": ca("peer CA 1"),
            },
            "backup": {
                "archive": "/archive/db", "lagSeconds": 2, "lastBase": "2026-12-24T15:00:00Z",
                "recoverableFrom": "2026-12-20T18:00:00Z", "recoverableTo": "2026-12-24T17:59:58Z",
            },
        },
    }))
    .unwrap();
    set_condition(&mut cluster, "Ready", "True", "Settled", "");
    set_condition(&mut cluster, "Available", "True", "QuorumAnswers", "");
    cluster
}

pub fn status_mut(cluster: &mut EtcdCluster) -> &mut EtcdClusterStatus {
    cluster.status.as_mut().unwrap()
}

/// Adds or replaces a condition, whose last transition was five minutes before [`now`].
pub fn set_condition(
    cluster: &mut EtcdCluster,
    name: &str,
    status: &str,
    reason: &str,
    message: &str,
) {
    let condition = json!({
        "type": name, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": "2026-12-24T17:55:00Z",
    });
    let conditions = &mut status_mut(cluster).conditions;
    conditions.retain(|condition| condition.type_ != name);
    conditions.push(from_value(condition).unwrap());
}

pub fn with_annotation(mut cluster: EtcdCluster, key: &str, value: &str) -> EtcdCluster {
    cluster
        .annotations_mut()
        .insert(key.to_owned(), value.to_owned());
    cluster
}

/// The value that a merge patch gives an annotation.
pub fn patched_annotation<'a>(patch: &'a Option<Value>, key: &str) -> &'a Value {
    &patch.as_ref().unwrap()["metadata"]["annotations"][key]
}

/// The live status of members db-0, db-1, … at these log indexes of term 7. `None` is a member that does not respond.
/// Their IDs are 1, 2, …, and db-0 is the leader.
pub fn statuses_at_indexes(indexes: &[Option<u64>]) -> LiveStatuses {
    let members = (0..).zip(indexes).map(|(number, index): (u64, _)| {
        let status = index
            .map(|index| LiveStatus {
                id: number + 1,
                leader: 1,
                revision: 50,
                committed: index,
                applied: index,
                last_entry: (7, index),
                db_size: 2 << 20,   // 2 MiB
                db_in_use: 1 << 20, // 1 MiB
                quota: 2 << 30,     // 2 GiB
                ..LiveStatus::default()
            })
            .ok_or_else(|| "no response".to_owned());
        (format!("db-{number}"), status)
    });
    members.collect()
}
