//! A client that writes at each tick, and the volumes and archives that hold its acknowledged writes.
//!
//! This only records. `enumeration/judge.rs` compares the operator's deeds and words with it.

use std::collections::{BTreeMap, BTreeSet};

use planner::names::{ARCHIVER_COMPONENT, COMPONENT, SERVING_LABEL};
use serde_json::Value;

use crate::model::world::{
    NAMESPACE, TICK_SECONDS, World, data_pvc_of, kubelets::flag_value, pvcs_of, string_of,
};

/// The places of copies that are no PVC.
const BUCKET: &str = "bucket";
const OTHER_SITE: &str = "other site";

/// A set of writes, with one bit for each.
#[derive(Clone, Debug, Default)]
pub struct Writes(Vec<u64>);

impl Writes {
    fn only(number: usize) -> Self {
        let mut words = vec![0; number / 64 + 1];
        words[number / 64] = 1 << (number % 64);
        Self(words)
    }

    fn word(&self, index: usize) -> u64 {
        self.0.get(index).copied().unwrap_or_default()
    }

    fn add(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        for (word, added) in self.0.iter_mut().zip(&other.0) {
            *word |= added;
        }
    }

    fn keep(&mut self, other: &Self) {
        for (index, word) in self.0.iter_mut().enumerate() {
            *word &= other.word(index);
        }
    }

    /// The number of these writes that `other` lacks.
    pub fn count_missing_in(&self, other: &Self) -> u32 {
        let words = self.0.iter().enumerate();
        words
            .map(|(index, word)| (word & !other.word(index)).count_ones())
            .sum()
    }
}

#[derive(Clone, Debug, Default)]
pub struct Truth {
    /// Whether the client has stopped writing.
    pub is_client_idle: bool,
    /// Whether the client's write of the last tick was committed at this site.
    pub has_committed: bool,
    /// The number of acknowledged writes.
    pub count: usize,
    /// The acknowledged writes whose loss no user has asked for.
    owed: Writes,
    /// The writes in each place. The place of a volume is the UID of its PVC.
    copies: BTreeMap<String, Writes>,
    /// The place of the archive, and the tick at which it was last written.
    archive: Option<(String, u64)>,
}

impl Truth {
    fn writes_in<'a>(&self, places: impl IntoIterator<Item = &'a String>) -> Writes {
        let mut writes = Writes::default();
        for copy in places
            .into_iter()
            .filter_map(|place| self.copies.get(place))
        {
            writes.add(copy);
        }
        writes
    }

    fn copy(&mut self, writes: &Writes, places: &[String]) {
        for place in places {
            self.copies.entry(place.clone()).or_default().add(writes);
        }
    }

    fn acknowledge(&mut self, places: &[String]) {
        let write = Writes::only(self.count);
        self.count += 1;
        self.owed.add(&write);
        self.copy(&write, places);
    }
}

/// What is left once Kubernetes has carried out all requests so far.
pub struct Copies {
    /// The owed writes that have a copy which is not being deleted.
    pub intact: Writes,
    /// These, and those on a deleted PVC that a pod keeps alive.
    pub held: Writes,
    /// Whether the archive is intact or held.
    pub has_archive: bool,
}

/// What the members of the live cluster do.
#[derive(Default)]
pub struct Health {
    pub voters: usize,
    pub learners: usize,
    /// The voters that pass their readiness probe and have space.
    pub healthy_voters: usize,
    pub has_alarm: bool,
    pub names: Vec<String>,
}

impl World {
    /// Replicates, lets the client write once, and archives.
    pub(super) fn tick_truth(&mut self) {
        let Some(mut truth) = self.truth.take() else {
            return;
        };
        let pods = self.store.list_objects("pods");
        self.forget_lost_copies(&mut truth);

        truth.has_committed = false;
        for cluster in self
            .clusters
            .keys()
            .filter(|id| self.leader(**id).is_some())
        {
            let disks = self.replicating_disks(*cluster);
            truth.copy(&truth.writes_in(&disks), &disks);
            let accepts = |pod: &Value| {
                let address = string_of(&pod["metadata"]["uid"]);
                pod["metadata"]["labels"][SERVING_LABEL] == "true"
                    && self.processes.get(&address).is_some_and(|process| {
                        process.is_member_of(*cluster) && self.passes_readiness_probe(process)
                    })
                    && self.try_write(&address).is_ok()
            };
            if !truth.is_client_idle && pods.iter().any(|pod| accepts(pod)) {
                truth.acknowledge(&disks);
                truth.has_committed = true;
            }
        }

        if self.sites.remote.is_some() && !self.sites.is_remote_lost {
            let mut places = vec![OTHER_SITE.to_owned()];
            truth.acknowledge(&places);
            let followers = pods.iter().filter(|pod| {
                let address = string_of(&pod["metadata"]["uid"]);
                self.processes
                    .get(&address)
                    .is_some_and(|process| process.is_standby)
                    && self
                        .site_status(&address)
                        .is_ok_and(|status| status.index > 0)
            });
            let writes = truth.writes_in(&places);
            places.extend(followers.filter_map(|pod| self.pvc_uid(&data_pvc_of(pod))));
            truth.copy(&writes, &places);
        }

        let archiver = pods.iter().find(|pod| {
            pod["metadata"]["labels"][COMPONENT] == ARCHIVER_COMPONENT
                && pod["status"]["phase"] == "Running"
                && !self.is_refused_by_bucket(pod)
        });
        if let Some(pod) = archiver.filter(|_| !self.archive.is_full)
            && let Some(cluster) = self.serving_cluster()
        {
            let place = pvcs_of(pod).find_map(|name| self.pvc_uid(&name));
            let place = place.unwrap_or_else(|| BUCKET.to_owned());
            let writes = truth.writes_in(&self.replicating_disks(cluster));
            truth.copy(&writes, std::slice::from_ref(&place));
            truth.archive = Some((place, self.tick));
        }
        self.truth = Some(truth);
    }

    fn forget_lost_copies(&mut self, truth: &mut Truth) {
        let pvcs = self.store.list_objects("persistentvolumeclaims");
        truth.copies.retain(|place, _| match place.as_str() {
            BUCKET => true,
            OTHER_SITE => !self.sites.is_remote_lost,
            uid => {
                let is_wiped = self
                    .disks
                    .get(uid)
                    .is_some_and(|disk| disk.identity.is_none());
                !is_wiped && pvcs.iter().any(|pvc| pvc["metadata"]["uid"] == uid)
            }
        });
        if truth
            .archive
            .take_if(|(place, _)| !truth.copies.contains_key(place))
            .is_some()
        {
            self.archive.bases.clear();
            self.archive.bucket = Default::default();
        }
    }

    fn pvc_uid(&self, name: &str) -> Option<String> {
        Some(string_of(&self.store.pvc(name)?["metadata"]["uid"]))
    }

    /// The volumes of the members that get each entry of the leader.
    fn replicating_disks(&self, cluster: u64) -> Vec<String> {
        let running = self.running_members(cluster);
        let replicates = |(id, member)| {
            id == cluster
                && running.contains(&member)
                && (self.clusters[&id].is_voter(member) || self.has_caught_up(id, member))
        };
        let disks = self
            .disks
            .iter()
            .filter(|(_, disk)| disk.data.is_some_and(replicates));
        disks.map(|(uid, _)| uid.clone()).collect()
    }

    /// Fills a volume from the archive. An imported snapshot has none of the client's writes.
    pub(super) fn restore_writes(&mut self, pod: &Value, pvc_uid: &str) {
        if let Some(truth) = &mut self.truth
            && flag_value(pod, "stdin-sha256").is_none()
        {
            let writes = truth.writes_in(truth.archive.iter().map(|(place, _)| place));
            truth.copy(&writes, &[pvc_uid.to_owned()]);
        }
    }

    /// A user that asks for a restore or a recovery accepts the loss of what the chosen volume lacks.
    pub(super) fn give_up_writes_beyond(&mut self, pvc_uid: &str) {
        if let Some(truth) = &mut self.truth {
            let kept = truth.writes_in([&pvc_uid.to_owned()]);
            truth.owed.keep(&kept);
        }
    }

    pub(super) fn archive_lag_seconds(&self) -> u64 {
        let archive = self.truth.as_ref().and_then(|truth| truth.archive.as_ref());
        archive.map_or(0, |(_, tick)| {
            // The real archiver stores its last entries when their member stops, which the model sees a tick later.
            (self.tick - tick).saturating_sub(1) * TICK_SECONDS.unsigned_abs()
        })
    }

    /// The number of owed writes that the members have, and the archive lacks.
    pub fn count_unarchived_writes(&self) -> u32 {
        let truth = self.truth.as_ref().unwrap();
        let mut writes = truth.writes_in(self.disks.keys());
        writes.keep(&truth.owed);
        writes.count_missing_in(&truth.writes_in(truth.archive.iter().map(|(place, _)| place)))
    }

    /// Whether a pod is on a node, and neither a deletion nor its controller is about to end it.
    fn is_staying(&self, pod: &Value) -> bool {
        let owner = &pod["metadata"]["ownerReferences"][0];
        let name = string_of(&owner["name"]);
        let controller = |plural| {
            let object = self.store.get(plural, NAMESPACE, &name);
            object.filter(|object| {
                object["metadata"]["uid"] == owner["uid"] && object["spec"]["replicas"] != 0
            })
        };
        let is_wanted = match owner["kind"].as_str() {
            Some("StatefulSet") => controller("statefulsets").is_some(),
            Some("Deployment") => controller("deployments").is_some_and(|deployment| {
                pod["metadata"]["name"]
                    == format!("{name}-g{}", deployment["metadata"]["generation"])
            }),
            _ => true,
        };
        is_wanted
            && pod["spec"]["nodeName"].is_string()
            && pod["metadata"]["deletionTimestamp"].is_null()
    }

    pub fn copies(&self) -> Copies {
        let truth = self.truth.as_ref().unwrap();
        let pods = self.store.list_objects("pods");
        let staying = pods.iter().filter(|pod| self.is_staying(pod));
        let mounted: BTreeSet<String> = staying.flat_map(|pod| pvcs_of(pod)).collect();

        let mut intact = vec![BUCKET.to_owned(), OTHER_SITE.to_owned()];
        let mut held = intact.clone();
        for pvc in self.store.list_objects("persistentvolumeclaims") {
            let metadata = &pvc["metadata"];
            let is_intact = metadata["deletionTimestamp"].is_null();
            if is_intact {
                intact.push(string_of(&metadata["uid"]));
            }
            if is_intact || mounted.contains(&string_of(&metadata["name"])) {
                held.push(string_of(&metadata["uid"]));
            }
        }
        let owed_in = |places: &[String]| {
            let mut writes = truth.writes_in(places);
            writes.keep(&truth.owed);
            writes
        };
        Copies {
            intact: owed_in(&intact),
            held: owed_in(&held),
            has_archive: truth.archive.iter().any(|(place, _)| held.contains(place)),
        }
    }

    /// Whether any member would commit a write, even one that the client Service does not select.
    pub fn accepts_writes(&self) -> bool {
        self.processes
            .keys()
            .any(|address| self.try_write(address).is_ok())
    }

    /// The health of the newest cluster that is neither staged nor replaced.
    pub fn health(&self) -> Health {
        let mut clusters = self.clusters.iter().rev();
        let Some((id, cluster)) = clusters.find(|(id, _)| self.archive.is_in_use(**id)) else {
            return Health::default();
        };
        let is_healthy = |voter: &u64| {
            self.low_space(*id, *voter).is_none()
                && self.processes.values().any(|process| {
                    process.cluster_and_member_id == Some((*id, *voter))
                        && self.passes_readiness_probe(process)
                })
        };
        let voters = cluster.voters().count();
        Health {
            voters,
            learners: cluster.members.len() - voters,
            healthy_voters: cluster.voters().filter(is_healthy).count(),
            has_alarm: !cluster.databases.alarms.is_empty(),
            names: cluster
                .members
                .iter()
                .map(|member| member.name.clone())
                .collect(),
        }
    }

    /// Whether the volume with this name has a member's data.
    pub fn has_data_on(&self, pvc: &str) -> bool {
        let disk = self.pvc_uid(pvc).and_then(|uid| self.disks.get(&uid));
        disk.is_some_and(|disk| disk.data.is_some())
    }
}
