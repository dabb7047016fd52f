//! The members as the operator reaches them, with etcd's rules for membership changes and leadership.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use contract::{backup::Report, clients::Client, health};
use mtls::connect::ConnectionSettings;
use operator::etcd::{CallOutcome, Etcd};
use parking_lot::Mutex;
use planner::{
    etcd::{Alarm, AlarmKind, CallError, Entry, Hash, Hashes, Member, StatusReport},
    pki::PresentedCertificates,
};
use proto::{
    cairnpb::{SiteStatus, site_change::Change},
    errors::NO_COPY,
};
use serde_json::Value;
use tokio::time::sleep;

use crate::model::world::{FaultKind, HashJob, PodProcess, World, writes::AUDIT_REFUSAL};

/// Ticks that a defragmentation takes.
const DEFRAGMENT_TICKS: u64 = 2;
/// Ticks that members need to hash their keys.
const HASH_TICKS: u64 = 3;
/// Ticks that a learner needs to catch up.
const CATCH_UP_TICKS: u64 = 3;

/// The commit index of a member that has caught up.
pub(super) const COMMIT_INDEX: u64 = 100;
/// The commit index of a member that lacks the last few entries.
const SHORT_LOG_INDEX: u64 = 95;
/// The commit index of a learner that is far behind.
const LAGGING_INDEX: u64 = 10;
/// The model holds no elections, so the raft term never changes.
const RAFT_TERM: u64 = 2;
const MAX_LEARNERS: usize = 2;
/// The number of entries after the commit index, in a log that has any.
const UNCOMMITTED_ENTRIES: u64 = 3;

/// The members as the operator reaches them. The model has no network, so a pod's UID serves as its address.
#[derive(Clone)]
pub struct ModelEtcd {
    world: Arc<Mutex<World>>,
    connection: ConnectionSettings,
}

impl ModelEtcd {
    pub fn new(world: &Arc<Mutex<World>>) -> Self {
        Self {
            world: world.clone(),
            connection: ConnectionSettings::default(),
        }
    }

    /// Waits for `timeout` if the server at `address` is still starting: it accepts connections but does not respond.
    async fn hang_if_starting(&self, address: &str, timeout: Duration) {
        let has_no_server = |process: &PodProcess| !process.has_server();
        let is_starting = self
            .world
            .lock()
            .processes
            .get(address)
            .is_some_and(has_no_server);
        if is_starting {
            sleep(timeout).await;
        }
    }

    /// Serves one call that changes nothing.
    async fn read<T>(
        &self,
        description: &str,
        serve: impl FnOnce(&mut World) -> Result<T, String> + Send,
    ) -> Result<T, CallError> {
        let is_write = false;
        self.call(is_write, description, serve).await
    }

    /// Serves one call that changes the cluster.
    async fn write<T>(
        &self,
        description: &str,
        serve: impl FnOnce(&mut World) -> Result<T, String> + Send,
    ) -> Result<T, CallError> {
        let is_write = true;
        self.call(is_write, description, serve).await
    }

    /// Serves one call, with its fault if it gets one.
    async fn call<T>(
        &self,
        is_write: bool,
        description: &str,
        serve: impl FnOnce(&mut World) -> Result<T, String> + Send,
    ) -> Result<T, CallError> {
        let fault_kind = self
            .world
            .lock()
            .count_call_and_get_fault(is_write, description);
        match fault_kind {
            FaultKind::None => {
                if is_write {
                    self.world
                        .lock()
                        .log_write(&format!("etcd {description}"), &Value::Null);
                }
                serve(&mut self.world.lock()).map_err(CallError::Refused)
            }
            FaultKind::Refuse(code) => Err(CallError::Refused(format!("injected {code}"))),
            FaultKind::Hang => futures::future::pending().await,
            FaultKind::LoseResponse => {
                let _ = serve(&mut self.world.lock());
                Err(CallError::connection("the connection broke"))
            }
            FaultKind::KillOperatorBefore => {
                self.world.lock().kill_operator();
                futures::future::pending().await
            }
            FaultKind::KillOperatorAfter => {
                let _ = serve(&mut self.world.lock());
                self.world.lock().kill_operator();
                futures::future::pending().await
            }
        }
    }
}

/// Authenticates, and returns the ID of a cluster that has a quorum and a voter at one of the addresses.
fn cluster_id_with_quorum(
    world: &World,
    connection: &ConnectionSettings,
    addresses: &[String],
) -> Result<u64, String> {
    world.authenticate(connection)?;
    for address in addresses {
        if let Some((cluster, member)) = world.member_at(connection, address)
            && world.leader(cluster).is_some()
            && world.clusters[&cluster].is_voter(member)
        {
            return Ok(cluster);
        }
    }
    Err("no voter with a quorum".to_owned())
}

/// Like [`cluster_id_with_quorum`], for a call that a member must audit.
fn cluster_id_for_change(
    world: &World,
    connection: &ConnectionSettings,
    addresses: &[String],
) -> Result<u64, String> {
    cluster_id_with_quorum(world, connection, addresses)?;
    let mut open = addresses.to_vec();
    open.retain(|address| world.pass_audit_gate(address).is_ok());
    cluster_id_with_quorum(world, connection, &open).map_err(|_| AUDIT_REFUSAL.to_owned())
}

/// The key hashes of members, by address.
fn hashes_of(world: &World, connection: &ConnectionSettings, addresses: &[String]) -> Hashes {
    addresses
        .iter()
        .filter_map(|address| {
            let (cluster, member) = world.member_at(connection, address)?;
            let databases = &world.clusters[&cluster].databases;
            let hash = Hash {
                revision: databases.revision,
                compacted: databases.compacted,
                hash: databases.hash(member),
            };
            Some((address.clone(), hash))
        })
        .collect()
}

impl Etcd for ModelEtcd {
    fn for_cluster(&self, connection: &ConnectionSettings) -> Self {
        Self {
            world: self.world.clone(),
            connection: connection.clone(),
        }
    }

    async fn ask_follower(
        &self,
        address: &str,
        request: Option<cutover::Request>,
    ) -> Result<cutover::Status, CallError> {
        self.call(
            request.is_some(),
            &format!("follower {request:?}"),
            |world| world.ask_follower(address, request),
        )
        .await
    }

    async fn site_status(&self, address: &str, _: Duration) -> Result<SiteStatus, CallError> {
        self.read("site status", |world| world.site_status(address))
            .await
    }

    async fn change_site(&self, address: &str, change: Change) -> Result<CallOutcome, CallError> {
        self.write(&format!("{change:?} at {address}"), |world| {
            world.change_site(address, change)
        })
        .await?;
        Ok(CallOutcome::Done)
    }

    async fn fetch_certificates(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<PresentedCertificates, CallError> {
        self.hang_if_starting(address, timeout).await;
        self.read("fetch certificates", |world| {
            let process = world.processes.get(address).ok_or("cannot connect")?;
            let certificates = process
                .certificates
                .as_ref()
                .filter(|_| process.cluster_and_member_id.is_some())
                .ok_or("the server has not started")?;
            Ok(certificates.presented_to(&self.connection, world.now()))
        })
        .await
    }

    /// No step depends on the answer, so this call gets no faults.
    async fn fetch_clients(&self, _: &str, _: Duration) -> Result<Vec<Client>, CallError> {
        let connected = self.world.lock().connected_clients.clone();
        connected.ok_or_else(|| CallError::Refused("404 Not Found".to_owned()))
    }

    async fn backup_report(&self, _: &str, _: Duration) -> Result<Report, CallError> {
        self.read("backup report", |world| Ok(world.backup_report()))
            .await
    }

    async fn status(&self, address: &str, timeout: Duration) -> Result<StatusReport, CallError> {
        self.hang_if_starting(address, timeout).await;
        self.read("status", |world| {
            if world
                .processes
                .get(address)
                .is_some_and(|process| process.is_standby && !process.is_partitioned)
            {
                if world.site_status(address)?.index == 0 {
                    return Err(NO_COPY.to_owned());
                }
                return Ok(StatusReport {
                    version: "3.7.3".to_owned(),
                    ..StatusReport::default()
                });
            }
            let (cluster, member) = world
                .member_at(&self.connection, address)
                .ok_or("cannot connect")?;
            world.authenticate(&self.connection)?;

            let learner = !world.clusters[&cluster].is_voter(member);
            let committed = if learner && !world.has_caught_up(cluster, member) {
                LAGGING_INDEX
            } else if world.is_among(&world.short_log_members, cluster, member) {
                SHORT_LOG_INDEX
            } else {
                COMMIT_INDEX
            };
            let uncommitted =
                if world.is_among(&world.members_with_uncommitted_entries, cluster, member) {
                    UNCOMMITTED_ENTRIES
                } else {
                    0
                };

            let is_slow = world.is_among(&world.slow_members, cluster, member);
            let health = is_slow.then_some(health::Problem {
                reason: health::Reason::SlowDisk,
                is_draining: true,
            });
            let health = health.or_else(|| world.low_space(cluster, member));
            let databases = &world.clusters[&cluster].databases;
            Ok(StatusReport {
                cluster_id: cluster,
                member_id: member,
                leader: world.leader(cluster).unwrap_or_default(),
                version: "3.7.3".to_owned(),
                // The model counts sizes in MiB, and etcd reports bytes.
                db_size: databases.size(member) << 20,
                db_in_use: databases.in_use() << 20,
                db_quota: world.processes[address].quota << 20,
                revision: databases.revision,
                learner,
                raft_index: committed,
                raft_term: RAFT_TERM,
                snapshot_room: None,
                health,
                last_entry: Some(Entry {
                    term: RAFT_TERM,
                    index: committed + uncommitted,
                }),
                storage: world.clusters[&cluster].version.storage_version(),
                downgrade_target: world.clusters[&cluster].version.downgrade_target(),
                errors: databases
                    .alarms
                    .iter()
                    .map(|alarm| format!("memberID:{}  alarm:{:?}", alarm.member, alarm.kind))
                    .chain(health.map(|problem| problem.to_string()))
                    .collect(),
            })
        })
        .await
    }

    async fn try_write(&self, address: &str, _: Duration) -> Result<(), CallError> {
        let reach = |world: &mut World| {
            world
                .member_at(&self.connection, address)
                .ok_or("cannot connect")?;
            let result = world.try_write(address);
            // Like a client's write, this one raises the alarm of the quota.
            if let Some(truth) = world.truth.as_mut().filter(|_| result.is_err()) {
                truth.is_client_idle = false;
            }
            Ok(result)
        };
        self.read("write", reach).await?
    }

    async fn members(&self, addresses: &[String]) -> Result<Vec<Member>, CallError> {
        self.read("members", |world| {
            let cluster = cluster_id_with_quorum(world, &self.connection, addresses)?;
            Ok(world.clusters[&cluster].members.clone())
        })
        .await
    }

    async fn is_auth_enabled(&self, addresses: &[String]) -> Result<bool, CallError> {
        self.read("auth status", |world| {
            cluster_id_with_quorum(world, &self.connection, addresses)?;
            Ok(world.is_auth_enabled)
        })
        .await
    }

    async fn add_learner(
        &self,
        addresses: &[String],
        peer_url: &str,
    ) -> Result<CallOutcome, CallError> {
        self.write(&format!("add {peer_url}"), |world| {
            let cluster = cluster_id_for_change(world, &self.connection, addresses)?;
            let running = world.running_members(cluster);
            let id = world.allocate_id();
            let members = &mut world.clusters.get_mut(&cluster).ok_or("not found")?.members;
            if members.iter().any(|member| member.peer_urls[0] == peer_url) {
                return Ok(CallOutcome::Done);
            }

            let voters = members.iter().filter(|member| !member.learner).count();
            let running_voters = members
                .iter()
                .filter(|member| !member.learner && running.contains(&member.id))
                .count();
            // etcd's rule: unless there is only one voter, the running ones must be a quorum with one more voter.
            let quorum_with_new_voter = voters.div_ceil(2) + 1;
            let lacks_quorum = voters > 1 && running_voters < quorum_with_new_voter;
            let learners = members.iter().filter(|member| member.learner).count();
            if lacks_quorum || learners >= MAX_LEARNERS {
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

    async fn promote(&self, addresses: &[String], id: u64) -> Result<CallOutcome, CallError> {
        self.write(&format!("promote {id}"), |world| {
            let cluster = cluster_id_for_change(world, &self.connection, addresses)?;
            let has_caught_up = world.has_caught_up(cluster, id);
            let members = &mut world.clusters.get_mut(&cluster).ok_or("not found")?.members;
            let member = members
                .iter_mut()
                .find(|member| member.id == id)
                .ok_or("no such member")?;
            if member.learner && !has_caught_up {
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
    ) -> Result<CallOutcome, CallError> {
        self.write(
            &format!("set the peer URL of {id} to {peer_url}"),
            |world| {
                let cluster = cluster_id_for_change(world, &self.connection, addresses)?;
                let members = &mut world.clusters.get_mut(&cluster).ok_or("not found")?.members;
                members
                    .iter_mut()
                    .find(|member| member.id == id)
                    .ok_or("no such member")?
                    .peer_urls = vec![peer_url.to_owned()];
                Ok(CallOutcome::Done)
            },
        )
        .await
    }

    async fn remove(&self, addresses: &[String], id: u64) -> Result<CallOutcome, CallError> {
        self.write(&format!("remove {id}"), |world| {
            let cluster = cluster_id_for_change(world, &self.connection, addresses)?;
            let running = world.running_members(cluster);
            let leader = world.leader(cluster);
            let members = &world.clusters.get(&cluster).ok_or("not found")?.members;
            let Some(member) = members.iter().find(|member| member.id == id).cloned() else {
                // The member is already removed.
                return Ok(CallOutcome::Done);
            };

            let voters = members.iter().filter(|member| !member.learner).count();
            let is_running_voter =
                |member: &&Member| !member.learner && running.contains(&member.id);
            let running_voters = members.iter().filter(is_running_voter).count();
            // etcd's rule: the running voters must still be a quorum without this one.
            let removes_running_voter = running.contains(&id) && !member.learner;
            let remaining_running_voters = running_voters - usize::from(removes_running_voter);
            if removes_running_voter && remaining_running_voters < 1 + (voters - 1) / 2 {
                return Ok(CallOutcome::NotYet);
            }

            world.check_removal(&member, leader, remaining_running_voters);
            world.check_removed_voter_is_surplus(cluster, &member);
            let members = &mut world.clusters.get_mut(&cluster).ok_or("not found")?.members;
            members.retain(|member| member.id != id);
            // The removed member's pod stays Ready for a while, and still counts for the PodDisruptionBudget.
            world.check_disruption_budget(cluster);
            if world.leader(cluster).is_none() {
                world.record_violation("a removal took the quorum".to_owned());
            }
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn defragment(&self, address: &str) -> Result<CallOutcome, CallError> {
        let serve = |world: &mut World| world.defragment(&self.connection, address);
        self.write("defragment", serve).await
    }

    async fn move_leader(&self, leader: &str, transferee: u64) -> Result<CallOutcome, CallError> {
        self.write(&format!("transfer leadership to {transferee}"), |world| {
            let (cluster, member) = world
                .member_at(&self.connection, leader)
                .ok_or("cannot connect")?;
            world.pass_audit_gate(leader)?;
            if world.leader(cluster) != Some(member) {
                return Ok(CallOutcome::NotYet);
            }
            let running = world.running_members(cluster);
            let cluster = world.clusters.get_mut(&cluster).ok_or("not found")?;
            if !cluster.voters().any(|voter| voter == transferee) || !running.contains(&transferee)
            {
                return Err("bad leader transferee".to_owned());
            }
            let mut members = cluster.members.iter();
            if members.any(|entry| {
                entry.id == transferee && world.failing_transferees.contains(&entry.name)
            }) {
                return Ok(CallOutcome::NotYet);
            }
            cluster.transferee = Some(transferee);
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn alarms(&self, addresses: &[String]) -> Result<Vec<Alarm>, CallError> {
        self.read("alarms", |world| {
            let cluster = cluster_id_with_quorum(world, &self.connection, addresses)?;
            let alarms = world.clusters[&cluster].databases.alarms.iter();
            Ok(alarms.copied().collect())
        })
        .await
    }

    async fn disarm(&self, addresses: &[String], alarm: Alarm) -> Result<CallOutcome, CallError> {
        self.write(&format!("disarm {alarm:?}"), |world| {
            let cluster = cluster_id_for_change(world, &self.connection, addresses)?;
            let quotas = world.quotas(cluster);
            let cluster = world.clusters.get_mut(&cluster).ok_or("not found")?;
            let corrupt = &cluster.databases.corrupt_members;
            let is_too_early = match alarm.kind {
                AlarmKind::Corrupt => cluster
                    .members
                    .iter()
                    .any(|entry| corrupt.contains(&entry.id)),
                AlarmKind::NoSpace => cluster.is_full(&quotas),
            };
            cluster.databases.alarms.remove(&alarm);
            if is_too_early {
                world.record_violation(format!("{alarm:?} was disarmed too early"));
            }
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn downgrade(
        &self,
        addresses: &[String],
        target_version: Option<&str>,
    ) -> Result<CallOutcome, CallError> {
        self.write(&format!("downgrade to {target_version:?}"), |world| {
            let cluster = cluster_id_for_change(world, &self.connection, addresses)?;
            let cluster = world.clusters.get_mut(&cluster).ok_or("not found")?;
            cluster.version.set_downgrade(target_version)
        })
        .await
    }

    async fn compact(&self, addresses: &[String], revision: i64) -> Result<CallOutcome, CallError> {
        self.write(&format!("compact {revision}"), |world| {
            let cluster = cluster_id_for_change(world, &self.connection, addresses)?;
            let cluster = world.clusters.get_mut(&cluster).ok_or("not found")?;
            if revision > cluster.databases.revision {
                return Err("a future revision".to_owned());
            }
            let mut alarms = cluster.databases.alarms.iter();
            if alarms.any(|alarm| alarm.kind == AlarmKind::Corrupt) {
                return Err("corrupt cluster".to_owned());
            }
            let members: Vec<u64> = cluster.members.iter().map(|member| member.id).collect();
            cluster.databases.compact(revision, &members);
            Ok(CallOutcome::Done)
        })
        .await
    }

    async fn is_compacted(&self, addresses: &[String], revision: i64) -> Result<bool, CallError> {
        self.read("is compacted", |world| {
            let cluster = cluster_id_with_quorum(world, &self.connection, addresses)?;
            Ok(world.clusters[&cluster].databases.compacted >= revision)
        })
        .await
    }

    async fn hashes(
        &self,
        addresses: &[String],
        alarms: &[Alarm],
    ) -> Result<Option<Hashes>, CallError> {
        self.read("hashes", |world| {
            // Hashing takes several ticks. An identical request continues the running job; a different one replaces it.
            let is_same_job = |job: &HashJob| job.addresses == addresses && job.alarms == alarms;
            let job = world.hash_job.take().filter(|(job, _)| is_same_job(job));
            let (job, done_at_tick) = job.unwrap_or_else(|| {
                let new_job = HashJob {
                    addresses: addresses.to_vec(),
                    alarms: alarms.to_vec(),
                    hashes: hashes_of(world, &self.connection, addresses),
                };
                (new_job, world.tick + HASH_TICKS)
            });
            if world.tick < done_at_tick {
                world.hash_job = Some((job, done_at_tick));
                return Ok(None);
            }
            Ok(Some(job.hashes))
        })
        .await
    }
}

impl World {
    /// Defragments a member, and checks that the operator was allowed to request it.
    fn defragment(
        &mut self,
        connection: &ConnectionSettings,
        address: &str,
    ) -> Result<CallOutcome, String> {
        let (cluster, member) = self
            .member_at(connection, address)
            .ok_or("cannot connect")?;
        self.pass_audit_gate(address)?;
        let running = self.running_members(cluster);
        let is_leader = self.leader(cluster) == Some(member);
        let etcd_cluster = &self.clusters[&cluster];
        let members = &etcd_cluster.members;
        let entry = members
            .iter()
            .find(|entry| entry.id == member)
            .ok_or("not found")?;
        let name = entry.name.clone();
        // The only voter may be defragmented while it leads, because a learner cannot take over leadership.
        let is_only_voter = etcd_cluster.voters().count() == 1;
        let is_learner = entry.learner;
        let are_all_running = members.iter().all(|entry| running.contains(&entry.id));
        // Normally all members must run. During a NOSPACE alarm a member may be defragmented although another is down,
        // because clients cannot write until that is done, and reads are still served.
        let mut alarms = etcd_cluster.databases.alarms.iter();
        let can_spare_member =
            are_all_running || alarms.any(|alarm| alarm.kind == AlarmKind::NoSpace);

        let in_progress = self.defragmenting.filter(|(_, until)| self.tick < *until);
        for (is_violated, circumstance) in [
            (is_learner, "without a vote"),
            (is_leader && !is_only_voter, "while it leads"),
            (!can_spare_member, "while another one is down"),
            (
                in_progress.is_some_and(|(other, _)| other != member),
                "beside another one",
            ),
        ] {
            if is_violated {
                self.record_violation(format!("{name} was defragmented {circumstance}"));
            }
        }

        // The first call starts the defragmentation. Repeated calls report `NotYet` until its ticks have passed.
        match self.defragmenting {
            Some((current, until)) if current == member && self.tick >= until => {
                self.defragmenting = None;
                if let Some(cluster) = self.clusters.get_mut(&cluster) {
                    cluster.databases.defragment(member);
                }
                Ok(CallOutcome::Done)
            }
            Some((current, _)) if current == member => Ok(CallOutcome::NotYet),
            _ => {
                self.defragmenting = Some((member, self.tick + DEFRAGMENT_TICKS));
                Ok(CallOutcome::NotYet)
            }
        }
    }

    pub(super) fn has_caught_up(&self, cluster: u64, member: u64) -> bool {
        let members = &self.clusters[&cluster].members;
        let is_lagging = members
            .iter()
            .any(|entry| entry.id == member && self.lagging_learners.contains(&entry.name));
        if is_lagging {
            return false;
        }
        self.processes.values().any(|process| {
            process.cluster_and_member_id == Some((cluster, member))
                && self.tick >= process.started_at_tick + CATCH_UP_TICKS
        })
    }

    /// Whether the name of the member with this ID is in `names`.
    pub(super) fn is_among(&self, names: &BTreeSet<String>, cluster: u64, member: u64) -> bool {
        self.clusters[&cluster]
            .members
            .iter()
            .any(|entry| entry.id == member && names.contains(&entry.name))
    }

    /// With authentication enabled, only a client certificate identifies the operator.
    fn authenticate(&self, connection: &ConnectionSettings) -> Result<(), String> {
        if self.is_auth_enabled && !connection.is_secure() {
            Err("etcdserver: user name is empty".to_owned())
        } else {
            Ok(())
        }
    }

    /// The cluster ID and member ID of the server at an address, if it accepts the operator's connection.
    fn member_at(&self, connection: &ConnectionSettings, address: &str) -> Option<(u64, u64)> {
        let process = self.processes.get(address)?;
        let accepts_connection = match (connection.is_secure(), &process.certificates) {
            (true, Some(certificates)) => {
                process.schemes.contains("https") && certificates.accepts(connection, self.now())
            }
            (true, None) => false,
            (false, _) => process.schemes.contains("http"),
        };
        process.cluster_and_member_id.filter(|_| {
            accepts_connection && !process.is_partitioned && !process.is_ready_but_unresponsive
        })
    }
}
