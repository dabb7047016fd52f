//! Models the start of `cairn`, with the real decision function of its bootstrap guard.

use std::collections::BTreeSet;

use contract::{Action, Decision, Disk as Held, Identity, Pod, Record, Refusal, decide_start};
use planner::etcd::Member;
use serde_json::{Value, json};

use crate::model::level::Level;

use super::{Cluster, Disk, NAMESPACE, World, claim_of, kubelets::flag, text};

impl World {
    /// Starts the server of a pod.
    pub(super) fn start(&mut self, pod: &Value, uid: &str, claim_uid: &str) {
        let environment = pod["spec"]["containers"][0]["env"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let cluster_uid = environment
            .iter()
            .find(|set| set["name"] == "CAIRN_CLUSTER_UID");
        let own = Pod {
            uid: uid.to_owned(),
            cluster_uid: cluster_uid
                .map(|set| text(&set["value"]))
                .unwrap_or_default(),
            member: claim_of(pod),
        };
        let wal = self.wal_uid(pod);
        let is_unmountable = wal.is_none() && flag(pod, "wal-dir").is_some();
        let disk = self.disks.entry(claim_uid.to_owned()).or_default();
        if disk.data.is_none() {
            disk.wal.clone_from(&wal);
        }
        let disk = disk.clone();
        if is_unmountable {
            return;
        }
        if disk.wal != wal {
            self.record_violation(format!("{} starts with another WAL", own.member));
        }
        let held = Held {
            data: disk.data.is_some(),
            identity: disk.identity.clone(),
        };
        let Some(life) = self.lives.get(uid).cloned() else {
            return;
        };
        let record = life.mounted.as_ref();
        let used = record.is_some_and(|record| life.marks.contains(&record.record_id));
        let decision = decide_start(&held, record, used, &own);
        let removed = disk.data.is_some_and(|(cluster, member)| {
            let members = self.clusters.get(&cluster).map(|cluster| &cluster.members);
            members.is_some_and(|members| members.iter().all(|line| line.id != member))
        });
        let given_up = disk
            .data
            .is_some_and(|(_, member)| self.given_up.contains(&member));
        if decision == Decision::Run && given_up {
            // With the other discarded members, it could form the old cluster again.
            self.record_violation(format!("{} was discarded and runs again", own.member));
        }
        let decision = match decision {
            Decision::Run if removed => Decision::Refuse(Refusal::Removed),
            other => other,
        };
        match decision {
            Decision::Run => self.run(uid, disk.data),
            Decision::Force(record) => self.force(uid, claim_uid, record),
            Decision::Begin => {
                if let Some(record) = record {
                    let url = flag(pod, "initial-advertise-peer-urls");
                    let line = format!("{}={}", own.member, url.unwrap_or_default());
                    if !record.initial_cluster.split(',').any(|other| other == line) {
                        self.record_violation(format!("a record has another URL than {line}"));
                        return;
                    }
                    self.begin(record, &own, claim_uid);
                }
            }
            Decision::Wait(_) => {}
            Decision::Refuse(refusal) => {
                let said = serde_json::to_string(&refusal.termination()).unwrap_or_default();
                let code = refusal.exit_code();
                self.store
                    .change("pods", NAMESPACE, &text(&pod["metadata"]["name"]), |pod| {
                        pod["status"]["ended"] = json!({ "exitCode": code, "message": said });
                    });
            }
        }
    }

    fn run(&mut self, uid: &str, data: Option<(u64, u64)>) {
        let tick = self.tick;
        let release = self.lives.get(uid).map(|life| life.release);
        let level = data.map(|(cluster, _)| self.clusters[&cluster].level.clone());
        if release
            .zip(level.as_ref())
            .is_some_and(|(own, level)| !level.admits(own))
        {
            self.record_violation(format!("a server of etcd {release:?} starts at {level:?}"));
            return;
        }
        if let Some(life) = self.lives.get_mut(uid) {
            life.runs = data;
            life.since = tick;
        }
    }

    /// Forces a new cluster from one member's data.
    fn force(&mut self, uid: &str, claim_uid: &str, record: String) {
        let disk = self.disks.entry(claim_uid.to_owned()).or_default();
        let (Some((cluster, member)), Some(identity)) = (disk.data, &mut disk.identity) else {
            return;
        };
        identity.last_record_id = Some(record);
        let data = disk.data;
        let mut lives = self.lives.values().filter_map(|life| life.runs);
        let others = lives.any(|(of, id)| of == cluster && id != member);
        if others && !self.splits {
            self.record_violation("a member forced a new cluster while others run".to_owned());
        }
        if let Some(cluster) = self.clusters.get_mut(&cluster) {
            let (own, others) = std::mem::take(&mut cluster.members)
                .into_iter()
                .partition(|line| line.id == member);
            cluster.members = own;
            let others: Vec<Member> = others;
            if others.is_empty() {
                // A second force could lose what was written after the first.
                self.broken
                    .push("a member forced a new cluster twice".to_owned());
            }
            self.given_up.extend(others.iter().map(|line| line.id));
        }
        self.run(uid, data);
    }

    fn begin(&mut self, record: &Record, own: &Pod, claim_uid: &str) {
        let listed: Vec<(String, String)> = record
            .initial_cluster
            .split(',')
            .filter_map(|pair| pair.split_once('='))
            .map(|(name, url)| (name.to_owned(), url.to_owned()))
            .collect();
        let Some(url) = listed
            .iter()
            .find(|(name, _)| *name == own.member)
            .map(|(_, url)| url.clone())
        else {
            self.record_violation(format!("the record of {} does not name it", own.member));
            return;
        };
        let data = match record.action {
            Action::New => self.found(record, own, url),
            _ => self.join(&listed, own, &url),
        };
        let Some(data) = data else { return };
        let wal = self.disks.get(claim_uid).and_then(|disk| disk.wal.clone());
        self.disks.insert(
            claim_uid.to_owned(),
            Disk {
                wal,
                identity: Some(Identity {
                    cluster_uid: own.cluster_uid.clone(),
                    member: own.member.clone(),
                    cluster_id: Some(format!("{:x}", data.0)),
                    last_record_id: Some(record.record_id.clone()),
                    begun: record.bootstrap_settings(),
                    forcing: None,
                }),
                data: Some(data),
            },
        );
        if let Some(life) = self.lives.get_mut(&own.uid) {
            life.marks.insert(record.record_id.clone());
        }
        self.run(&own.uid, Some(data));
    }

    fn found(&mut self, record: &Record, own: &Pod, url: String) -> Option<(u64, u64)> {
        let count = self.founded.entry(own.cluster_uid.clone()).or_default();
        *count += 1;
        if *count > 1 {
            let what = format!("a second cluster was founded for {}", own.cluster_uid);
            self.record_violation(what);
        }
        if !record.token.contains(&own.cluster_uid) {
            self.record_violation("the token could be another cluster's".to_owned());
        }
        let (cluster, member) = (self.allocate_id(), self.allocate_id());
        let release = self.lives.get(&own.uid).map(|life| life.release);
        let seed = Member {
            id: member,
            name: own.member.clone(),
            peer_urls: vec![url],
            learner: false,
        };
        self.clusters.insert(
            cluster,
            Cluster {
                members: vec![seed],
                level: Level::new(release.unwrap_or_default()),
                ..Cluster::default()
            },
        );
        Some((cluster, member))
    }

    fn join(&mut self, listed: &[(String, String)], own: &Pod, url: &str) -> Option<(u64, u64)> {
        let urls: BTreeSet<&String> = listed.iter().map(|(_, url)| url).collect();
        let with_quorum: Vec<u64> = self
            .clusters
            .keys()
            .copied()
            .filter(|id| self.leader(*id).is_some())
            .collect();
        for id in with_quorum {
            let Some(cluster) = self.clusters.get_mut(&id) else {
                continue;
            };
            let theirs: BTreeSet<&String> = cluster
                .members
                .iter()
                .flat_map(|member| &member.peer_urls)
                .collect();
            if theirs != urls {
                continue;
            }
            let member = cluster
                .members
                .iter_mut()
                .find(|member| member.peer_urls[0] == url)?;
            let before = std::mem::replace(&mut member.name, own.member.clone());
            let found = (id, member.id);
            if !before.is_empty() {
                let what = format!("{before} joined again with an empty disk");
                self.record_violation(what);
            }
            return Some(found);
        }
        None
    }
}
