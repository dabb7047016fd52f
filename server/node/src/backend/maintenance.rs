//! Alarms, status, hashes, snapshots, defragmentation and leadership transfers.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use api::{
    Backend, Caller, SnapshotFile,
    backend::{JournalError, LogEntry, SnapshotRoom},
};
use budget::Client;
use mvcc::Engine;
use peer::MemberHash;
use process::format_error;
use proto::{
    cairnpb::{FollowResponse, Position, SiteChanged, SiteStatus, site_change::Change},
    etcdserverpb::{
        AlarmRequest, AlarmResponse, AlarmType, DowngradeInfo, DowngradeRequest, HashKvRequest,
        HashKvResponse, HashResponse, InternalRaftRequest, ResponseHeader, StatusResponse,
        alarm_request::AlarmAction,
    },
};
use state::{Error, Published, Reply, version};
use succession::{Fence, history};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};
use tonic::Status;
use tracing::info;

use super::{NodeBackend, POLL_INTERVAL, expect_reply};
use crate::{
    apply::ApplyInput,
    journal,
    raft::RaftInput,
    shared::{Shared, Snapshot},
    site, snapshots,
};

impl NodeBackend {
    /// The hash of this member's keys at a revision; 0 is the current one.
    pub async fn hash_at(&self, revision: i64) -> Result<MemberHash, Error> {
        let began = Instant::now();
        let compute_hash = move |published: &Published<Snapshot>| {
            // The hash reads the whole store, which would evict the clients' data from the block cache.
            let view = published.view.map_snapshot(Snapshot::without_cache_fill);
            let hash = process::priority::in_background("hash", || view.hash_kv(revision));
            hash.map(|hash| (hash, view.revision()))
        };
        let thread = self.take_read_thread(Client::SERVER).await?;
        let (hash, current_revision) = self
            .read_blocking(thread, self.published(), compute_hash)
            .await?;
        self.shared.counters.record_hash(began.elapsed());
        Ok(MemberHash {
            current: current_revision,
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            revision: hash.revision,
        })
    }
}

/// Rewrites the engine's files, and subtracts the reclaimed space from the database size.
async fn defragment(shared: Arc<Shared>) -> Result<(), Error> {
    // People compact and defragment in one go, and the rows of that compaction are what they want to be rid of.
    let scheduled = shared.published.load().view.compact_revision();
    let mut compacted = shared.compacted.subscribe();
    let finished = compacted.wait_for(|revision| *revision >= scheduled);
    finished.await.map(drop).map_err(|_| Error::Stopped)?;

    let engine = shared.engine.load_full();
    let counters = &shared.counters;
    let began = Instant::now();

    info!("starting defragment");
    counters.defragmenting.fetch_add(1, Ordering::Relaxed);
    let result = tokio::task::spawn_blocking(move || engine.defragment()).await;
    counters.defragmenting.fetch_sub(1, Ordering::Relaxed);
    counters.record_defragmentation(began.elapsed());
    if let Err(error) = result.map_err(|_| Error::Stopped)? {
        if error.fault == mvcc::Fault::FullDisk {
            return Err(Error::NoSpaceToDefragment);
        }
        shared.fail_node(error);
        return Err(Error::Stopped);
    }

    // Only the apply thread writes the state, so it updates the database size.
    let (done, size_updated) = oneshot::channel();
    let input = ApplyInput::Defragmented(done);
    shared.to_apply.send(input).map_err(|_| Error::Stopped)?;
    size_updated.await.map_err(|_| Error::Stopped)?;
    info!(took = ?began.elapsed(), "finished defragment");
    Ok(())
}

impl api::MaintenanceBackend for NodeBackend {
    async fn alarm(
        &self,
        caller: &Caller,
        mut request: AlarmRequest,
    ) -> Result<AlarmResponse, Error> {
        // `etcdctl alarm disarm` would otherwise let two sites write.
        if request.action() != AlarmAction::Get
            && Fence::of_site_alarm(request.alarm, request.member_id).is_some()
        {
            return Err(Error::FenceIsNoAlarm);
        }
        // A migration's fence behind a site's would stop the promotion, and its command could not lift it again.
        if request.action() == AlarmAction::Activate
            && Fence::of_alarm(request.alarm, request.member_id).is_some()
        {
            self.shared.site.check_primary()?;
        }
        // Only members name the history. A list does not depend on this field.
        if history::id_in(&request).is_some() {
            request.member_id = 0;
        }
        let proposal = InternalRaftRequest {
            alarm: Some(request),
            ..InternalRaftRequest::default()
        };
        expect_reply!(self.propose_as_caller(caller, proposal).await?, Alarm)
    }

    async fn status(&self) -> Result<StatusResponse, Error> {
        let shared = &self.shared;
        let published = self.published();
        let own_state = self.member_state();

        let mut errors = Vec::new();
        if own_state.leader == 0 {
            errors.push(Error::NoLeader.text().to_owned());
        }
        errors.extend(self.health_problem().map(|problem| problem.to_string()));
        // The type `None` selects all alarms.
        for alarm in published.alarms.of(AlarmType::None) {
            let name = state::alarm_name(alarm.alarm);
            errors.push(format!("memberID:{}  alarm:{name}", alarm.member_id));
        }

        Ok(StatusResponse {
            header: Some(ResponseHeader {
                revision: own_state.revision,
                ..ResponseHeader::default()
            }),
            version: version::SERVER.to_string(),
            db_size: published.view.size(),
            leader: own_state.leader,
            raft_index: shared.raft.committed.load(Ordering::Acquire),
            raft_term: own_state.term,
            raft_applied_index: published.applied.index,
            errors,
            db_size_in_use: published.view.size_in_use(),
            is_learner: own_state.is_learner,
            storage_version: published
                .storage_version
                .map(|version| version.to_string())
                .unwrap_or_default(),
            // A negative setting disables the quota, and is reported as it is.
            db_size_quota: state::cost::quota(shared.settings.quota_bytes)
                .unwrap_or(shared.settings.quota_bytes),
            downgrade_info: Some(DowngradeInfo {
                enabled: published.downgrade.enabled,
                target_version: published.downgrade.target_version.clone(),
            }),
        })
    }

    fn last_entry(&self) -> Option<LogEntry> {
        let (term, index) = self.shared.log.last_synced()?;
        Some(LogEntry { term, index })
    }

    fn snapshot_room(&self) -> Option<SnapshotRoom> {
        self.shared.snapshots.recorded_space()
    }

    async fn hash(&self) -> Result<HashResponse, Error> {
        let began = Instant::now();
        let read = move |published: &Published<Snapshot>| {
            let header = ResponseHeader {
                revision: published.view.revision(),
                ..ResponseHeader::default()
            };
            state::hash(&published.view.snapshot().without_cache_fill()).map(|hash| HashResponse {
                header: Some(header),
                hash,
            })
        };
        let thread = self.take_read_thread(Client::SERVER).await?;
        let response = self.read_blocking(thread, self.published(), read).await?;
        self.shared.counters.record_full_hash(began.elapsed());
        Ok(response)
    }

    async fn hash_kv(&self, request: HashKvRequest) -> Result<HashKvResponse, Error> {
        let hash = self.hash_at(request.revision).await?;
        Ok(HashKvResponse {
            header: None,
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        })
    }

    async fn snapshot(&self) -> Result<SnapshotFile, Error> {
        let permit = self.shared.snapshots.acquire_client_permit().await;
        let published = self.published();
        let version = published.storage_version;
        let stream = snapshots::stream_database(&self.shared, published, permit)
            .await
            .map_err(|error| {
                self.shared.fail_node(error);
                Error::Stopped
            })?;
        Ok(SnapshotFile {
            bytes: stream.bytes,
            version: version
                .map(|version| version.to_string())
                .unwrap_or_default(),
            pieces: stream.chunks,
            stall_timeout: peer::STALL_TIMEOUT,
        })
    }

    async fn journal(
        &self,
        after: Option<Position>,
    ) -> Result<mpsc::Receiver<Result<FollowResponse, JournalError>>, JournalError> {
        journal::stream_entries(&self.shared, after).await
    }

    async fn site_status(&self) -> Result<SiteStatus, Error> {
        let status = site::status(&self.shared).await.map_err(|error| {
            self.shared.fail_node(format_error(&error));
            Error::Stopped
        })?;
        // A script that waits for the new role sends its next command at once, and would find the port closed.
        if self.shared.site.is_giving_way() {
            return Err(Error::Stopped);
        }
        Ok(status)
    }

    async fn change_site(&self, change: Change) -> Result<SiteChanged, Status> {
        // A task of its own, so that a client that disconnects cannot leave a switchover halfway.
        let changed = tokio::spawn(site::change(Arc::clone(&self.shared), change)).await;
        let changed = changed.unwrap_or_else(|panic| Err(panic.into()));
        changed.map_err(|error| {
            if error.is::<site::OtherSuccessor>() {
                Status::already_exists(format_error(&error))
            } else {
                Status::failed_precondition(format_error(&error))
            }
        })
    }

    async fn defragment(&self) -> Result<(), Error> {
        // Spawn a task, so that the work continues if the client disconnects, as in etcd. The reclaimed space must
        // still be subtracted from the database size.
        let done = tokio::spawn(defragment(self.shared.clone())).await;
        done.map_err(|_| Error::Stopped)?
    }

    async fn downgrade(&self, request: DowngradeRequest) -> Result<String, Error> {
        Ok(self.handle_downgrade_request(&request).await?.major_minor())
    }

    async fn move_leader(&self, target: u64) -> Result<(), Error> {
        let shared = &self.shared;
        if !shared.is_leader() {
            return Err(Error::NotLeader);
        }
        let is_voter = {
            let published = shared.published.load();
            let target = published.members.get(target);
            target.is_some_and(|member| !member.is_learner)
        };
        if !is_voter {
            return Err(Error::BadLeaderTransferee);
        }
        if target == shared.settings.member_id {
            return Ok(());
        }

        let input = RaftInput::Transfer(target);
        shared.to_raft.send(input)?;
        let wait_for_transfer = async {
            while shared.leader() != target {
                sleep(POLL_INTERVAL).await;
            }
        };
        let request_timeout = shared.settings.request_timeout();
        timeout(request_timeout, wait_for_transfer)
            .await
            .map_err(|_| Error::Timeout)
    }
}
