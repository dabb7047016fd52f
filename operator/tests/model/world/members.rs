//! The members as the operator reaches them, with etcd's rules for membership changes and leadership.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use contract::{backup::Report, clients::Client};
use mtls::connect::ConnectionSettings;
use operator::etcd::{CallOutcome, Etcd};
use parking_lot::Mutex;
use planner::{
    etcd::{Alarm, AlarmKind, Entry, Hash, Hashes, Member, StatusReport},
    pki::PresentedCertificates,
};
use serde_json::Value;
use tokio::time::sleep;

use super::{Fate, HashJob, PodProcess, World};

/// Ticks that a defragmentation takes.
const DEFRAGMENT: u64 = 2;
/// Ticks that members need to hash their keys.
const SUM: u64 = 3;
/// Ticks that a learner needs to catch up.
const CATCH_UP: u64 = 3;

/// The members as the operator reaches them. A pod's address is its UID.
#[derive(Clone)]
pub struct Members {
    world: Arc<Mutex<World>>,
    reach: ConnectionSettings,
}

impl Members {
    pub fn of(world: &Arc<Mutex<World>>) -> Self {
        Self {
            world: world.clone(),
            reach: ConnectionSettings::default(),
        }
    }

    /// A server that does not serve yet accepts connections but does not respond.
    async fn hang_until_timeout(&self, address: &str, limit: Duration) {
        let serves = |life: &PodProcess| life.runs.is_some();
        let waits = self.world.lock().lives.get(address).map(serves) == Some(false);
        if waits {
            sleep(limit).await;
        }
    }

    /// Serves one call, with its fault if it gets one.
    async fn call<T>(
        &self,
        changes: bool,
        what: &str,
        serve: impl FnOnce(&mut World) -> Result<T, String> + Send,
    ) -> Result<T, String> {
        let fate = self.world.lock().register_call(changes, what);
        match fate {
            Fate::Normal => {
                if changes {
                    self.world
                        .lock()
                        .changed(&format!("etcd {what}"), &Value::Null);
                }
                serve(&mut self.world.lock())
            }
            Fate::Refuse(code) => Err(format!("injected {code}")),
            Fate::Hang => futures::future::pending().await,
            Fate::LoseAnswer => {
                let _ = serve(&mut self.world.lock());
                Err("the connection broke".to_owned())
            }
            Fate::KillBefore => {
                self.world.lock().kill();
                futures::future::pending().await
            }
            Fate::KillAfter => {
                let _ = serve(&mut self.world.lock());
                self.world.lock().kill();
                futures::future::pending().await
            }
        }
    }
}

/// Finds a cluster with a quorum that has a voter at one of the addresses.
fn find_quorum(
    world: &World,
    reach: &ConnectionSettings,
    addresses: &[String],
) -> Result<u64, String> {
    world.authenticate(reach)?;
    for address in addresses {
        if let Some((cluster, member)) = world.runs(reach, address)
            && world.leader(cluster).is_some()
            && world.clusters[&cluster]
                .voters()
                .any(|voter| voter == member)
        {
            return Ok(cluster);
        }
    }
    Err("no voter with a quorum".to_owned())
}

/// The key hashes of members, by address.
fn sums(world: &World, reach: &ConnectionSettings, addresses: &[String]) -> Hashes {
    let sums = addresses.iter().filter_map(|address| {
        let (cluster, member) = world.runs(reach, address)?;
        let space = &world.clusters[&cluster].space;
        let hash = Hash {
            revision: space.revision,
            compacted: space.compacted,
            hash: space.hash(member),
        };
        Some((address.clone(), hash))
    });
    sums.collect()
}

impl Etcd for Members {
    fn for_cluster(&self, reach: &ConnectionSettings) -> Self {
        Self {
            world: self.world.clone(),
            reach: reach.clone(),
        }
    }

    async fn fetch_certificates(
        &self,
        address: &str,
        limit: Duration,
    ) -> Result<PresentedCertificates, String> {
        self.hang_until_timeout(address, limit).await;
        self.call(false, "shows", |world| {
            let life = world.lives.get(address).ok_or("cannot connect")?;
            let files = life.files.as_ref().filter(|_| life.runs.is_some());
            let files = files.ok_or("it says nothing yet")?;
            Ok(files.shown(&self.reach, world.now()))
        })
        .await
    }

    /// No step depends on the answer, so this call gets no faults.
    async fn fetch_clients(&self, _: &str, _: Duration) -> Result<Vec<Client>, String> {
        let connected = self.world.lock().connected.clone();
        connected.ok_or_else(|| "404 Not Found".to_owned())
    }

    async fn backup_report(&self, _: &str, _: Duration) -> Result<Report, String> {
        self.call(false, "backup report", |world| Ok(world.backup_report()))
            .await
    }

    async fn status(&self, address: &str, limit: Duration) -> Result<StatusReport, String> {
        self.hang_until_timeout(address, limit).await;
        self.call(false, "status", |world| {
            let (cluster, member) = world.runs(&self.reach, address).ok_or("cannot connect")?;
            world.authenticate(&self.reach)?;
            let learner = !world.clusters[&cluster]
                .voters()
                .any(|voter| voter == member);
            let committed = if learner && !world.has_caught_up(cluster, member) {
                10
            } else if world.is_among(&world.behind, cluster, member) {
                95
            } else {
                100
            };
            let unknown = if world.is_among(&world.fuller, cluster, member) {
                3
            } else {
                0
            };
            let space = &world.clusters[&cluster].space;
            Ok(StatusReport {
                cluster_id: cluster,
                member_id: member,
                leader: world.leader(cluster).unwrap_or_default(),
                version: "3.7.3".to_owned(),
                db_size: space.size(member) << 20,
                db_in_use: space.in_use() << 20,
                db_quota: world.lives[address].quota << 20,
                revision: space.revision,
                learner,
                raft_index: committed,
                raft_term: 2,
                // The rules for sizes must also work for members that do not report this.
                snapshot_room: None,
                last_entry: Some(Entry {
                    term: 2,
                    index: committed + unknown,
                }),
                storage: world.clusters[&cluster].level.form(),
                downgrade_target: world.clusters[&cluster].level.goal(),
                errors: space
                    .alarms
                    .iter()
                    .map(|alarm| format!("memberID:{}  alarm:{:?}", alarm.member, alarm.kind))
                    .collect(),
            })
        })
        .await
    }

    async fn members(&self, addresses: &[String]) -> Result<Vec<Member>, String> {
        self.call(false, "members", |world| {
            let cluster = find_quorum(world, &self.reach, addresses)?;
            Ok(world.clusters[&cluster].members.clone())
        })
        .await
    }

    async fn is_auth_enabled(&self, addresses: &[String]) -> Result<bool, String> {
        self.call(false, "authenticates", |world| {
            find_quorum(world, &self.reach, addresses)?;
            Ok(world.authenticates)
        })
        .await
    }

    async fn add_learner(
        &self,
        addresses: &[String],
        peer_url: &str,
    ) -> Result<CallOutcome, String> {
        self.call(true, &format!("add {peer_url}"), |world| {
            let cluster = find_quorum(world, &self.reach, addresses)?;
            let running = world.running(cluster);
            let id = world.allocate_id();
            let members = &mut world.clusters.get_mut(&cluster).ok_or("gone")?.members;
            if members.iter().any(|member| member.peer_urls[0] == peer_url) {
                return Ok(CallOutcome::Done);
            }
            let voters = members.iter().filter(|member| !member.learner);
            let (up, voters) = voters.fold((0, 0_usize), |(up, voters), member| {
                (up + usize::from(running.contains(&member.id)), voters + 1)
            });
            // etcd's rule: the connected members must be a quorum of the cluster with one more voter.
            let few = voters > 1 && up < voters.div_ceil(2) + 1;
            let learners = members.iter().filter(|member| member.learner).count();
            if few || learners >= 2 {
                return Ok(CallOutcome::NotYet);
            }
            members.push(Member {
                id,
                name: String::new(),
                peer_urls: vec![peer_url.to_owned()],
                learner: true,
            });
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn promote(&self, addresses: &[String], id: u64) -> Result<CallOutcome, String> {
        self.call(true, &format!("promote {id}"), |world| {
            let cluster = find_quorum(world, &self.reach, addresses)?;
            let up = world.has_caught_up(cluster, id);
            let members = &mut world.clusters.get_mut(&cluster).ok_or("gone")?.members;
            let member = members
                .iter_mut()
                .find(|member| member.id == id)
                .ok_or("no such member")?;
            if member.learner && !up {
                return Ok(CallOutcome::NotYet);
            }
            member.learner = false;
            if world.leader(cluster).is_none() {
                world.record_violation("a promotion took the quorum".to_owned());
            }
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn update_peer_url(
        &self,
        addresses: &[String],
        id: u64,
        peer_url: &str,
    ) -> Result<CallOutcome, String> {
        self.call(true, &format!("call {id} by {peer_url}"), |world| {
            let cluster = find_quorum(world, &self.reach, addresses)?;
            let members = &mut world.clusters.get_mut(&cluster).ok_or("gone")?.members;
            let member = members.iter_mut().find(|member| member.id == id);
            member.ok_or("no such member")?.peer_urls = vec![peer_url.to_owned()];
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn remove(&self, addresses: &[String], id: u64) -> Result<CallOutcome, String> {
        self.call(true, &format!("remove {id}"), |world| {
            let cluster = find_quorum(world, &self.reach, addresses)?;
            let running = world.running(cluster);
            let leader = world.leader(cluster);
            let members = &world.clusters.get(&cluster).ok_or("gone")?.members;
            let Some(member) = members.iter().find(|member| member.id == id).cloned() else {
                return Ok(CallOutcome::Done);
            };
            let voters = members.iter().filter(|member| !member.learner).count();
            let up = |member: &&Member| !member.learner && running.contains(&member.id);
            let healthy = members.iter().filter(up).count();
            // etcd's rule: the connected members must be a quorum without this one.
            let left = healthy - usize::from(running.contains(&id) && !member.learner);
            if !member.learner && running.contains(&id) && left < 1 + (voters - 1) / 2 {
                return Ok(CallOutcome::NotYet);
            }
            world.check_removal(&member, leader, left);
            world.check_surplus(cluster, &member);
            let members = &mut world.clusters.get_mut(&cluster).ok_or("gone")?.members;
            members.retain(|member| member.id != id);
            // Its pod stays Ready for a while.
            world.check_budget(cluster);
            if world.leader(cluster).is_none() {
                world.record_violation("a removal took the quorum".to_owned());
            }
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn defragment(&self, address: &str) -> Result<CallOutcome, String> {
        let serve = |world: &mut World| world.defragment(&self.reach, address);
        self.call(true, "defragment", serve).await
    }

    async fn move_leader(&self, leader: &str, to: u64) -> Result<CallOutcome, String> {
        self.call(true, &format!("transfer leadership to {to}"), |world| {
            let (cluster, member) = world.runs(&self.reach, leader).ok_or("cannot connect")?;
            if world.leader(cluster) != Some(member) {
                return Ok(CallOutcome::NotYet);
            }
            let running = world.running(cluster);
            let cluster = world.clusters.get_mut(&cluster).ok_or("gone")?;
            if !cluster.voters().any(|voter| voter == to) || !running.contains(&to) {
                return Err("bad leader transferee".to_owned());
            }
            let mut members = cluster.members.iter();
            if members.any(|line| line.id == to && world.unfit.contains(&line.name)) {
                return Ok(CallOutcome::NotYet);
            }
            cluster.chosen = Some(to);
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn alarms(&self, addresses: &[String]) -> Result<Vec<Alarm>, String> {
        self.call(false, "alarms", |world| {
            let cluster = find_quorum(world, &self.reach, addresses)?;
            let alarms = world.clusters[&cluster].space.alarms.iter();
            Ok(alarms.copied().collect())
        })
        .await
    }

    async fn disarm(&self, addresses: &[String], alarm: Alarm) -> Result<CallOutcome, String> {
        self.call(true, &format!("disarm {alarm:?}"), |world| {
            let cluster = find_quorum(world, &self.reach, addresses)?;
            let quotas = world.quotas(cluster);
            let cluster = world.clusters.get_mut(&cluster).ok_or("gone")?;
            let wrong = &cluster.space.wrong;
            let early = match alarm.kind {
                AlarmKind::Corrupt => cluster.members.iter().any(|line| wrong.contains(&line.id)),
                AlarmKind::NoSpace => cluster.is_full(&quotas),
            };
            cluster.space.alarms.remove(&alarm);
            if early {
                world.record_violation(format!("{alarm:?} was disarmed too early"));
            }
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn downgrade(
        &self,
        addresses: &[String],
        to: Option<&str>,
    ) -> Result<CallOutcome, String> {
        self.call(true, &format!("go down to {to:?}"), |world| {
            let cluster = find_quorum(world, &self.reach, addresses)?;
            let cluster = world.clusters.get_mut(&cluster).ok_or("gone")?;
            cluster.level.set_downgrade(to)
        })
        .await
    }

    async fn compact(&self, addresses: &[String], revision: i64) -> Result<CallOutcome, String> {
        self.call(true, &format!("compact {revision}"), |world| {
            let cluster = find_quorum(world, &self.reach, addresses)?;
            let cluster = world.clusters.get_mut(&cluster).ok_or("gone")?;
            if revision > cluster.space.revision {
                return Err("a future revision".to_owned());
            }
            let mut alarms = cluster.space.alarms.iter();
            if alarms.any(|alarm| alarm.kind == AlarmKind::Corrupt) {
                return Err("corrupt cluster".to_owned());
            }
            let members: Vec<u64> = cluster.members.iter().map(|member| member.id).collect();
            cluster.space.compact(revision, &members);
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn is_compacted(&self, addresses: &[String], revision: i64) -> Result<bool, String> {
        self.call(false, "is compacted", |world| {
            let cluster = find_quorum(world, &self.reach, addresses)?;
            Ok(world.clusters[&cluster].space.compacted >= revision)
        })
        .await
    }

    async fn hashes(
        &self,
        addresses: &[String],
        alarms: &[Alarm],
    ) -> Result<Option<Hashes>, String> {
        self.call(false, "hashes", |world| {
            let same = |known: &HashJob| known.addresses == addresses && known.alarms == alarms;
            let known = world.summing.take().filter(|(known, _)| same(known));
            let (known, until) = known.unwrap_or_else(|| {
                let begun = HashJob {
                    addresses: addresses.to_vec(),
                    alarms: alarms.to_vec(),
                    sums: sums(world, &self.reach, addresses),
                };
                (begun, world.tick + SUM)
            });
            if world.tick < until {
                world.summing = Some((known, until));
                return Ok(None);
            }
            Ok(Some(known.sums))
        })
        .await
    }
}

impl World {
    /// Defragments a member, and checks that the operator was allowed to request it.
    fn defragment(
        &mut self,
        reach: &ConnectionSettings,
        address: &str,
    ) -> Result<CallOutcome, String> {
        let (cluster, member) = self.runs(reach, address).ok_or("cannot connect")?;
        let running = self.running(cluster);
        let leads = self.leader(cluster) == Some(member);
        let own = &self.clusters[&cluster];
        let members = &own.members;
        let line = members.iter().find(|line| line.id == member);
        let line = line.ok_or("gone")?;
        let name = line.name.clone();
        // A learner cannot take over leadership.
        let (alone, learner) = (own.voters().count() == 1, line.learner);
        let well = members.iter().all(|line| running.contains(&line.id));
        // During a NOSPACE alarm no client writes, and a member serves reads while it is defragmented. So a missing
        // member must not delay the return of writes.
        let mut alarms = own.space.alarms.iter();
        let may = well || alarms.any(|alarm| alarm.kind == AlarmKind::NoSpace);
        let busy = self.defragmenting.filter(|(_, until)| self.tick < *until);
        for (broken, what) in [
            (learner, "without a vote"),
            (leads && !alone, "while it leads"),
            (!may, "while another one is down"),
            (
                busy.is_some_and(|(other, _)| other != member),
                "beside another one",
            ),
        ] {
            if broken {
                self.record_violation(format!("{name} was defragmented {what}"));
            }
        }
        match self.defragmenting {
            Some((same, until)) if same == member && self.tick >= until => {
                self.defragmenting = None;
                if let Some(cluster) = self.clusters.get_mut(&cluster) {
                    cluster.space.defragment(member);
                }
                Ok(CallOutcome::Done)
            }
            Some((same, _)) if same == member => Ok(CallOutcome::NotYet),
            _ => {
                self.defragmenting = Some((member, self.tick + DEFRAGMENT));
                Ok(CallOutcome::NotYet)
            }
        }
    }

    fn has_caught_up(&self, cluster: u64, member: u64) -> bool {
        let members = &self.clusters[&cluster].members;
        let slow = members
            .iter()
            .any(|line| line.id == member && self.slow.contains(&line.name));
        if slow {
            return false;
        }
        let mut lives = self.lives.values();
        lives.any(|life| life.runs == Some((cluster, member)) && self.tick >= life.since + CATCH_UP)
    }

    fn is_among(&self, names: &BTreeSet<String>, cluster: u64, member: u64) -> bool {
        let mut members = self.clusters[&cluster].members.iter();
        members.any(|line| line.id == member && names.contains(&line.name))
    }

    /// With authentication enabled, only a client certificate identifies the operator.
    fn authenticate(&self, reach: &ConnectionSettings) -> Result<(), String> {
        if self.authenticates && !reach.is_secure() {
            Err("etcdserver: user name is empty".to_owned())
        } else {
            Ok(())
        }
    }

    /// The member at an address, if it accepts the operator's connection.
    fn runs(&self, reach: &ConnectionSettings, address: &str) -> Option<(u64, u64)> {
        let life = self.lives.get(address)?;
        let taken = match (reach.is_secure(), &life.files) {
            (true, Some(files)) => life.takes.contains("https") && files.takes(reach, self.now()),
            (true, None) => false,
            (false, _) => life.takes.contains("http"),
        };
        life.runs.filter(|_| taken && !life.cut && !life.closed)
    }
}
