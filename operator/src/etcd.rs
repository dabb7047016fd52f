//! What the operator asks of etcd's members, and the members themselves over gRPC.

use std::{
    collections::BTreeMap,
    future::Future,
    task::{self, Poll},
    time::Duration,
};

use futures::future::join_all;
use http::{Request, Response};
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, AuthStatusRequest, CompactionRequest, DefragmentRequest,
    DowngradeRequest, HashKvRequest, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, RangeRequest, StatusRequest,
    alarm_request::AlarmAction, auth_client::AuthClient, cluster_client::ClusterClient,
    downgrade_request::DowngradeAction, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use record::backup::Report;
use spans::{Within, attribute};
use tonic::{
    body::Body,
    transport::{self, Channel, channel::ResponseFuture},
};
use tower::Service;

use crate::{
    pki::{
        Shown,
        reach::{Dialer, Ports, Reach},
    },
    slow::Slow,
    versions,
};

/// How long a member has to answer a question.
const CALL: Duration = Duration::from_secs(3);
/// How long a change of members may take.
const CHANGE: Duration = Duration::from_secs(8);
/// How long a defragmentation may take: a large database is written anew.
const DEFRAGMENT: Duration = Duration::from_secs(1800);
/// How long a member may take to sum up all its keys.
const HASH: Duration = Duration::from_secs(1800);
/// What a Cairn says beside its status of the end of its log (`server/api/src/maintenance.rs`).
const LAST_ENTRY: &str = "cairn-last-entry";
/// Beside a member's status: free space on its disk, and how much of it a snapshot needs, in bytes.
const SNAPSHOT_ROOM: &str = "cairn-snapshot-room";

/// What a member says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// The cluster that it is of.
    pub cluster_id: u64,
    /// Its own ID.
    pub member_id: u64,
    /// The leader's ID; 0 when it knows none.
    pub leader: u64,
    /// Version of etcd that it stands for.
    pub version: String,
    /// Bytes of its database.
    pub db_size: u64,
    /// Those of them that hold something; the others a defragmentation gives back.
    pub db_in_use: u64,
    /// Bytes from which on it refuses writes; 0 when it does not say.
    pub db_quota: u64,
    /// The store's revision.
    pub revision: i64,
    /// Whether it has no vote.
    pub learner: bool,
    /// Index of the last entry in its log that it knows to be committed.
    pub raft_index: u64,
    /// Its term.
    pub raft_term: u64,
    /// The last entry of its log, known to be committed or not. An etcd does not say it, nor does an older Cairn.
    pub last_entry: Option<Entry>,
    /// Space for a snapshot on its disk. Members that do not report it neither send nor take engine files as snapshots.
    pub snapshot_room: Option<SnapshotRoom>,
    /// What is wrong with it.
    pub errors: Vec<String>,
    /// The release whose form its database has, if it says so.
    pub storage: Option<versions::Number>,
    /// The release that its cluster was told to go down to.
    pub descends_to: Option<versions::Number>,
}

/// An entry of a member's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its term.
    pub term: u64,
    /// Its index.
    pub index: u64,
}

impl Entry {
    /// Out of what a member says beside its status.
    fn read(text: &str) -> Option<Self> {
        let (term, index) = text.split_once('/')?;
        Some(Self {
            term: term.parse().ok()?,
            index: index.parse().ok()?,
        })
    }
}

/// Space on a member's disk for a snapshot of another member, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotRoom {
    /// Free space.
    pub free: u64,
    /// Free space that the member needs.
    pub needed: u64,
}

impl SnapshotRoom {
    /// Reads the form `12884901888/9663676416`.
    fn read(text: &str) -> Option<Self> {
        let (free, needed) = text.split_once('/')?;
        Some(Self {
            free: free.parse().ok()?,
            needed: needed.parse().ok()?,
        })
    }
}

/// One line of the member list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// etcd's ID.
    pub id: u64,
    /// Empty until it has started for the first time.
    pub name: String,
    /// Where other members reach it.
    pub peer_urls: Vec<String>,
    /// Whether it has no vote.
    pub learner: bool,
}

/// Part of what a member says of itself while an alarm stands.
pub const ALARM: &str = "alarm:";

/// What members say with authentication on to who does not tell which user it is.
pub const NAMELESS: &str = "user name is empty";

/// An alarm that stands. While one does, no member of the cluster takes writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    /// What it says.
    pub kind: AlarmKind,
    /// etcd's ID of the member that it is about; 0 when nobody could say which.
    pub member: u64,
}

/// What an alarm says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmKind {
    /// A database is as large as it may be, or a disk nearly full.
    NoSpace,
    /// A member's keys are not those of the others.
    Corrupt,
}

/// The sum of a member's keys. Of members of one cluster it is the same for the same revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hash {
    /// Of which revision.
    pub revision: i64,
    /// Behind which compaction.
    pub compacted: i64,
    /// The sum.
    pub hash: u32,
}

/// Sums of members' keys, by the members' addresses.
pub type Hashes = BTreeMap<String, Hash>;

/// How a change of members ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Changed {
    /// It is done.
    Done,
    /// The cluster says: not yet. Nothing changed.
    NotYet,
}

/// The members of clusters. Addresses are IPs of pods.
pub trait Etcd: Send + Sync + Sized + 'static {
    /// The members of one cluster, as they are reached.
    fn reaching(&self, reach: &Reach) -> Self;
    /// The certificates that a member shows, and whom it believes. Each of its ports has this long
    /// to answer.
    fn shows(
        &self,
        address: &str,
        limit: Duration,
    ) -> impl Future<Output = Result<Shown, String>> + Send;
    /// What the archiver at this address reports, within this time.
    fn backup_report(
        &self,
        address: &str,
        limit: Duration,
    ) -> impl Future<Output = Result<Report, String>> + Send;
    /// What one member says of itself, within this time.
    fn status(
        &self,
        address: &str,
        limit: Duration,
    ) -> impl Future<Output = Result<Answer, String>> + Send;
    /// The member list, as a quorum knows it.
    fn members(
        &self,
        addresses: &[String],
    ) -> impl Future<Output = Result<Vec<Member>, String>> + Send;
    /// Whether authentication is on.
    fn authenticates(
        &self,
        addresses: &[String],
    ) -> impl Future<Output = Result<bool, String>> + Send;
    /// Adds a learner. One that is there already counts as done.
    fn add_learner(
        &self,
        addresses: &[String],
        peer_url: &str,
    ) -> impl Future<Output = Result<Changed, String>> + Send;
    /// Gives a learner its vote.
    fn promote(
        &self,
        addresses: &[String],
        id: u64,
    ) -> impl Future<Output = Result<Changed, String>> + Send;
    /// Changes where other members reach a member.
    fn move_member(
        &self,
        addresses: &[String],
        id: u64,
        peer_url: &str,
    ) -> impl Future<Output = Result<Changed, String>> + Send;
    /// Takes a member out of the list. One that is not there counts as done.
    fn remove(
        &self,
        addresses: &[String],
        id: u64,
    ) -> impl Future<Output = Result<Changed, String>> + Send;
    /// Lets the leader, at this address, hand the lead over to a voter.
    fn move_leader(
        &self,
        leader: &str,
        to: u64,
    ) -> impl Future<Output = Result<Changed, String>> + Send;
    /// The alarms that stand.
    fn alarms(
        &self,
        addresses: &[String],
    ) -> impl Future<Output = Result<Vec<Alarm>, String>> + Send;
    /// Takes an alarm back. One that does not stand counts as done.
    fn disarm(
        &self,
        addresses: &[String],
        alarm: Alarm,
    ) -> impl Future<Output = Result<Changed, String>> + Send;
    /// Tells a cluster to go down to a release, or no longer to go down. What it was told already counts as
    /// done.
    fn downgrade(
        &self,
        addresses: &[String],
        to: Option<&str>,
    ) -> impl Future<Output = Result<Changed, String>> + Send;
    /// Gives up the history before this revision. One that is given up already counts as done.
    fn compact(
        &self,
        addresses: &[String],
        revision: i64,
    ) -> impl Future<Output = Result<Changed, String>> + Send;
    /// Whether the history before this revision is given up.
    fn is_compacted(
        &self,
        addresses: &[String],
        revision: i64,
    ) -> impl Future<Output = Result<bool, String>> + Send;
    /// Lets one member give back the space that nothing uses. That may take minutes: `NotYet` says
    /// that it goes on, and whoever asks again waits for the same one.
    fn defragment(&self, address: &str) -> impl Future<Output = Result<Changed, String>> + Send;
    /// Lets the members at these addresses sum up their keys, and says by address what came of it; who
    /// fails is left out. They read all of them, which may take minutes: `None` says that they are still
    /// at it, and whoever asks again because of the same alarms waits for the same sums: of a member that was
    /// named since, they may be older than what befell it.
    fn hashes(
        &self,
        addresses: &[String],
        alarms: &[Alarm],
    ) -> impl Future<Output = Result<Option<Hashes>, String>> + Send;
}

/// A connection whose calls are parts of the trace under way, also for who is called.
struct Traced {
    channel: Channel,
    address: String,
}

impl Service<Request<Body>> for Traced {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = Within<ResponseFuture>;

    fn poll_ready(&mut self, context: &mut task::Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let part = spans::request(|| {
            let method = request.uri().path().trim_start_matches('/').to_owned();
            let system = attribute("rpc.system.name", "grpc");
            let member = attribute("server.address", self.address.clone());
            (method, [system, member])
        });
        part.announce(request.headers_mut());
        part.run(self.channel.call(request))
    }
}

/// Over gRPC.
#[derive(Clone, Default)]
pub struct Grpc {
    dialer: Dialer,
    defragmentations: Slow<()>,
    sums: Slow<Hashes>,
}

impl Grpc {
    /// Of members that listen elsewhere than those of Kubernetes.
    pub fn on(ports: Ports) -> Self {
        Self {
            dialer: Dialer::on(ports),
            ..Self::default()
        }
    }

    /// Asks one after the other until one answers.
    async fn first<T, F, Fut>(
        &self,
        addresses: &[String],
        limit: Duration,
        call: F,
    ) -> Result<T, String>
    where
        F: Fn(Traced) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let mut failed = "no member to ask".to_owned();
        for address in addresses {
            let asked = async {
                let channel = self.dialer.channel(address, limit).await?;
                let answer = call(Traced {
                    channel,
                    address: address.clone(),
                });
                let answer = answer.await;
                answer.map_err(|status| format!("{address}: {}", status.message()))
            };
            match tokio::time::timeout(limit, asked).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => failed = error,
                Err(_) => failed = format!("{address}: no answer in time"),
            }
        }
        Err(failed)
    }

    async fn hash(&self, address: String) -> Option<(String, Hash)> {
        let addresses = [address];
        let answer = self.first(&addresses, HASH, |channel| async {
            MaintenanceClient::new(channel)
                .hash_kv(HashKvRequest::default())
                .await
        });
        let answer = answer.await.ok()?.into_inner();
        let [address] = addresses;
        let hash = Hash {
            revision: answer.hash_revision,
            compacted: answer.compact_revision,
            hash: answer.hash,
        };
        Some((address, hash))
    }
}

impl Etcd for Grpc {
    fn reaching(&self, reach: &Reach) -> Self {
        Self {
            dialer: self.dialer.reaching(reach),
            defragmentations: self.defragmentations.clone(),
            sums: self.sums.clone(),
        }
    }

    async fn shows(&self, address: &str, limit: Duration) -> Result<Shown, String> {
        self.dialer.shows(address, limit).await
    }

    async fn backup_report(&self, address: &str, limit: Duration) -> Result<Report, String> {
        let page = self
            .dialer
            .metrics_page(address, record::backup::REPORT_PATH, limit)
            .await?;
        serde_json::from_str(&page).map_err(|error| error.to_string())
    }

    async fn status(&self, address: &str, limit: Duration) -> Result<Answer, String> {
        let addresses = [address.to_owned()];
        let answer = self.first(&addresses, limit, |channel| async {
            MaintenanceClient::new(channel)
                .status(StatusRequest::default())
                .await
        });
        let answer = answer.await?;
        let last_entry = answer.metadata().get(LAST_ENTRY);
        let last_entry = last_entry.and_then(|text| Entry::read(text.to_str().ok()?));
        let snapshot_room = answer.metadata().get(SNAPSHOT_ROOM);
        let snapshot_room = snapshot_room.and_then(|text| SnapshotRoom::read(text.to_str().ok()?));
        let answer = answer.into_inner();
        let header = answer.header.unwrap_or_default();
        Ok(Answer {
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            leader: answer.leader,
            version: answer.version,
            db_size: u64::try_from(answer.db_size).unwrap_or_default(),
            db_in_use: u64::try_from(answer.db_size_in_use).unwrap_or_default(),
            db_quota: u64::try_from(answer.db_size_quota).unwrap_or_default(),
            revision: header.revision,
            learner: answer.is_learner,
            raft_index: answer.raft_index,
            raft_term: answer.raft_term,
            last_entry,
            snapshot_room,
            errors: answer.errors,
            storage: versions::number(&answer.storage_version),
            descends_to: answer
                .downgrade_info
                .filter(|told| told.enabled)
                .and_then(|told| versions::number(&told.target_version)),
        })
    }

    async fn members(&self, addresses: &[String]) -> Result<Vec<Member>, String> {
        let answer = self.first(addresses, CALL, |channel| async {
            let request = MemberListRequest { linearizable: true };
            ClusterClient::new(channel).member_list(request).await
        });
        let members = answer.await?.into_inner().members.into_iter();
        let members = members.map(|member| Member {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_ur_ls,
            learner: member.is_learner,
        });
        Ok(members.collect())
    }

    async fn authenticates(&self, addresses: &[String]) -> Result<bool, String> {
        let answer = self.first(addresses, CALL, |channel| async {
            AuthClient::new(channel)
                .auth_status(AuthStatusRequest::default())
                .await
        });
        match answer.await {
            Ok(answer) => Ok(answer.into_inner().enabled),
            // Otherwise nobody is refused.
            Err(error) if [NAMELESS, DENIED].iter().any(|text| error.contains(text)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    async fn add_learner(&self, addresses: &[String], peer_url: &str) -> Result<Changed, String> {
        let added = self.first(addresses, CHANGE, |channel| async move {
            let request = MemberAddRequest {
                peer_ur_ls: vec![peer_url.to_owned()],
                is_learner: true,
            };
            ClusterClient::new(channel).member_add(request).await
        });
        let added = added.await.map(|_| ());
        let known = ["Peer URLs already exist"];
        outcome(added, &known)
    }

    async fn promote(&self, addresses: &[String], id: u64) -> Result<Changed, String> {
        let promoted = self.first(addresses, CHANGE, |channel| async move {
            ClusterClient::new(channel)
                .member_promote(MemberPromoteRequest { id })
                .await
        });
        let promoted = promoted.await.map(|_| ());
        let known = ["can only promote a learner member"];
        outcome(promoted, &known)
    }

    async fn move_member(
        &self,
        addresses: &[String],
        id: u64,
        peer_url: &str,
    ) -> Result<Changed, String> {
        let moved = self.first(addresses, CHANGE, |channel| async move {
            let request = MemberUpdateRequest {
                id,
                peer_ur_ls: vec![peer_url.to_owned()],
            };
            ClusterClient::new(channel).member_update(request).await
        });
        outcome(moved.await.map(|_| ()), &[])
    }

    async fn remove(&self, addresses: &[String], id: u64) -> Result<Changed, String> {
        let removed = self.first(addresses, CHANGE, |channel| async move {
            ClusterClient::new(channel)
                .member_remove(MemberRemoveRequest { id })
                .await
        });
        let removed = removed.await.map(|_| ());
        outcome(removed, &["member not found"])
    }

    async fn move_leader(&self, leader: &str, to: u64) -> Result<Changed, String> {
        let addresses = [leader.to_owned()];
        let moved = self.first(&addresses, CHANGE, |channel| async move {
            MaintenanceClient::new(channel)
                .move_leader(MoveLeaderRequest { target_id: to })
                .await
        });
        match moved.await {
            Err(error) if error.contains(TIMED_OUT) => Ok(Changed::NotYet),
            moved => outcome(moved.map(|_| ()), &[]),
        }
    }

    async fn alarms(&self, addresses: &[String]) -> Result<Vec<Alarm>, String> {
        let answer = self.first(addresses, CALL, |channel| async {
            MaintenanceClient::new(channel)
                .alarm(AlarmRequest::default())
                .await
        });
        let standing = answer.await?.into_inner().alarms.into_iter();
        let known = standing.filter_map(|alarm| {
            let kind = match AlarmType::try_from(alarm.alarm) {
                Ok(AlarmType::Nospace) => AlarmKind::NoSpace,
                Ok(AlarmType::Corrupt) => AlarmKind::Corrupt,
                _ => return None,
            };
            let member = alarm.member_id;
            Some(Alarm { kind, member })
        });
        Ok(known.collect())
    }

    async fn disarm(&self, addresses: &[String], alarm: Alarm) -> Result<Changed, String> {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => AlarmType::Nospace,
            AlarmKind::Corrupt => AlarmType::Corrupt,
        };
        let disarmed = self.first(addresses, CHANGE, |channel| async move {
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member,
                alarm: kind.into(),
            };
            MaintenanceClient::new(channel).alarm(request).await
        });
        outcome(disarmed.await.map(|_| ()), &[])
    }

    async fn downgrade(&self, addresses: &[String], to: Option<&str>) -> Result<Changed, String> {
        let told = self.first(addresses, CHANGE, |channel| async move {
            let action = match to {
                Some(_) => DowngradeAction::Enable,
                None => DowngradeAction::Cancel,
            };
            let request = DowngradeRequest {
                action: action.into(),
                version: to.unwrap_or_default().to_owned(),
            };
            MaintenanceClient::new(channel).downgrade(request).await
        });
        outcome(told.await.map(|_| ()), &["a downgrade job in progress"])
    }

    async fn compact(&self, addresses: &[String], revision: i64) -> Result<Changed, String> {
        let compacted = self.first(addresses, CHANGE, |channel| async move {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            KvClient::new(channel).compact(request).await
        });
        outcome(compacted.await.map(|_| ()), &[COMPACTED])
    }

    async fn is_compacted(&self, addresses: &[String], revision: i64) -> Result<bool, String> {
        // Of the compacted revision itself what was there can still be read.
        let before = revision.saturating_sub(1);
        if before < 1 {
            return Ok(true);
        }
        let read = self.first(addresses, CALL, |channel| async move {
            let request = RangeRequest {
                key: vec![0].into(),
                revision: before,
                count_only: true,
                ..RangeRequest::default()
            };
            KvClient::new(channel).range(request).await
        });
        match read.await {
            Ok(_) => Ok(false),
            Err(error) if error.contains(COMPACTED) => Ok(true),
            Err(error) => Err(error),
        }
    }

    async fn defragment(&self, address: &str) -> Result<Changed, String> {
        let (own, addresses) = (self.clone(), [address.to_owned()]);
        let call = || async move {
            let done = own.first(&addresses, DEFRAGMENT, |channel| async {
                MaintenanceClient::new(channel)
                    .defragment(DefragmentRequest {})
                    .await
            });
            done.await.map(|_| ())
        };
        let ended = self.defragmentations.ask(address, call).await?;
        Ok(ended.map_or(Changed::NotYet, |()| Changed::Done))
    }

    async fn hashes(
        &self,
        addresses: &[String],
        alarms: &[Alarm],
    ) -> Result<Option<Hashes>, String> {
        let (own, all) = (self.clone(), addresses.to_vec());
        // One call for all: sums can only be compared when they are there together.
        let call = || async move {
            let sums = all.into_iter().map(|address| own.hash(address));
            Ok(join_all(sums).await.into_iter().flatten().collect())
        };
        let name = format!("{addresses:?} {alarms:?}");
        self.sums.ask(&name, call).await
    }
}

/// What etcd says of a revision whose history is given up.
const COMPACTED: &str = "required revision has been compacted";

/// What etcd says to a user who may not do something.
const DENIED: &str = "permission denied";

/// What Cairn says of a lead that was not taken in time.
const TIMED_OUT: &str = "request timed out";

/// What etcd says when a change of members has to wait: a learner is behind, a connection is
/// young, a member is down, another one leads by now or does not take the lead in time.
const NOT_NOW: [&str; 6] = [
    "in sync with leader",
    "unhealthy cluster",
    "not enough started members",
    "too many learner members",
    "not leader",
    "leader transfer took too long",
];

/// A refusal that is an answer: etcd tells it by its text.
fn outcome(result: Result<(), String>, done: &[&str]) -> Result<Changed, String> {
    match result {
        Ok(()) => Ok(Changed::Done),
        Err(error) if NOT_NOW.iter().any(|text| error.contains(text)) => Ok(Changed::NotYet),
        Err(error) if done.iter().any(|text| error.contains(text)) => Ok(Changed::Done),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_that_are_answers() {
        let said = |text: &str| outcome(Err(text.into()), &["Peer URLs already exist"]);
        assert_eq!(
            said("etcdserver: Peer URLs already exists"),
            Ok(Changed::Done)
        );
        let behind = "etcdserver: can only promote a learner member which is in sync with leader";
        assert_eq!(said(behind), Ok(Changed::NotYet));
        assert_eq!(said("etcdserver: unhealthy cluster"), Ok(Changed::NotYet));
        assert!(said("etcdserver: permission denied").is_err());
    }
}
