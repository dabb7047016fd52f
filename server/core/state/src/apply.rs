//! What each committed request does, in etcd's order of checks: a raised alarm, permission, the
//! quota, the request itself.

use std::{
    cell::Cell,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use mvcc::{Engine, Family, Writer};
use proto::{
    etcdserverpb::{
        AlarmRequest, AlarmResponse, AlarmType, CompactionResponse, InternalRaftRequest,
        LeaseCheckpointRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeResponse,
        RequestHeader, alarm_request::AlarmAction,
    },
    membershippb::{ClusterMemberAttrSetRequest, DowngradeInfoSetRequest},
    raftpb::ConfChange,
};
use succession::history;

use crate::{
    alarms::Alarms,
    alarms::alarm_key,
    auth::{self, AuthInfo, TokenChange, Tokens},
    cost,
    counts::{self, Counts},
    error::Error,
    fatal::Fatal,
    lessor::Lessor,
    machine::{
        CLUSTER_VERSION_KEY, CONF_STATE_KEY, CONSISTENT_INDEX_KEY, ConfChangeOutcome,
        DOWNGRADE_KEY, Options, Published, Reply, STORAGE_VERSION_KEY, TERM_KEY, header, lock,
    },
    members::{self, MemberChange},
    request, site, v2request,
    version::{self, Downgrade, STORAGE_VERSION_SINCE, Version},
};

/// A batch of entries being applied.
pub(crate) struct Batch<'a, E: Engine> {
    pub writer: Writer<'a, E>,
    /// Locked per lease operation, not per batch: keepalives and raft need this lock too, and a request can take long.
    pub lessor: &'a Mutex<Lessor>,
    pub options: &'a Options,
    pub tokens: &'a Mutex<Tokens>,
    pub quota: Option<i64>,
    /// The state to publish after the batch. Its view of the store is set at the commit.
    pub next_state: Published<E::Snapshot>,
    pub now: Duration,
    /// The most bytes of the response to the request with this ID, if a client of this member waits for it.
    pub response_limit: &'a dyn Fn(u64) -> Option<usize>,
    /// The result of each request, with its request ID.
    pub replies: Vec<(u64, Result<Reply, Error>)>,
    /// The IDs of requests that exceeded the quota while no NOSPACE alarm was raised.
    pub over_quota_request_ids: Vec<u64>,
    pub conf_changes: Vec<ConfChangeOutcome>,
    pub counts: Counts,
    /// Whether the batch has the first entry of a new leader.
    pub term_began: bool,
    pub removed_self: bool,
}

/// The outer error is fatal to the process. The inner result is the reply or the error for the client.
type ApplyResult = Result<Result<Reply, Error>, Fatal>;

impl<E: Engine> Batch<'_, E> {
    /// Applies a normal entry.
    pub fn apply_request(&mut self, data: Bytes, index: u64) -> Result<(), Fatal> {
        let fatal = |reason: String| Fatal::Entry { index, reason };
        // etcd 3.5 logs member attributes and the cluster version as v2 requests.
        let request = request::decode(data.clone())
            .or_else(|error| v2request::translate(data).ok_or(error))
            .map_err(|error| fatal(format!("no request: {error}")))?;
        let header = request.header.clone().unwrap_or_default();
        // The request ID is in the field `id` or, if that is 0, in the header.
        let id = match request.id {
            0 if request.header.is_none() => {
                return Err(fatal("a request without an ID".to_owned()));
            }
            0 => header.id,
            id => id,
        };

        let exceeds_quota = self.is_beyond_quota(&request);
        let op = counts::operation_name(&request);

        // Only the member on which the client waits reads key-values for the response. Other members, and a replay of
        // the log, only make the changes.
        let response_limit = if may_return_key_values(&request) {
            (self.response_limit)(id)
        } else {
            Some(usize::MAX)
        };
        self.writer.limit_response(response_limit);
        let result = match self.find_rejection(header, &request)? {
            Some(rejection) => Err(rejection),
            None => self.dispatch(request, index)?,
        };

        // etcd's metrics count the error `Compacted` as a success.
        let succeeded = matches!(result, Ok(_) | Err(Error::Compacted));
        self.counts.count_request(op, succeeded && !exceeds_quota);

        if result.is_ok() && exceeds_quota {
            // As in etcd, the request is applied, but its caller gets `NoSpace`.
            let is_alarm_raised = self.next_state.alarms.is_raised(AlarmType::Nospace);
            if is_alarm_raised {
                self.replies.push((id, Err(Error::NoSpace)))
            } else {
                // The node replies to these callers after it has raised the alarm.
                self.over_quota_request_ids.push(id)
            }
        } else if result.is_err() || self.writer.is_response_complete() {
            self.replies.push((id, result));
        } else if response_limit.is_none() {
            self.replies.push((id, Ok(Reply::Done)));
        } else {
            // The changes were made, but the response exceeded its limit.
            self.replies.push((id, Err(Error::AppliedWithoutResponse)));
        }
        Ok(())
    }

    /// The error with which an alarm or a missing permission rejects a request; `None` if it may be applied.
    fn find_rejection(
        &self,
        header: RequestHeader,
        request: &InternalRaftRequest,
    ) -> Result<Option<Error>, Fatal> {
        let caller = AuthInfo {
            username: header.username,
            revision: header.auth_revision,
        };
        let auth = &self.next_state.auth;
        if let Err(rejection) = auth.check_admin_request(&caller, request) {
            return Ok(Some(rejection));
        }
        if let Some(alarm) = find_blocking_alarm(&self.next_state.alarms, request) {
            return Ok(Some(alarm));
        }
        if !auth.is_enabled() {
            return Ok(None);
        }

        // The callback's errors are for the client, so it leaves a failure of the store in this cell.
        let store_error = Cell::new(None);
        let keys_of_lease = |lease: i64, from: &[u8]| {
            self.writer.next_lease_key(lease, from).or_else(|error| {
                store_error.set(Some(error));
                Ok(None)
            })
        };
        let verdict = auth.check(&caller, request, &keys_of_lease);
        match store_error.take() {
            Some(error) => Err(error.into()),
            None => Ok(verdict.err()),
        }
    }

    fn is_beyond_quota(&self, request: &InternalRaftRequest) -> bool {
        let cost = match (&request.put, &request.txn, &request.lease_grant) {
            (Some(put), _, _) => cost::put(put),
            (_, Some(txn), _) => cost::txn(txn),
            (_, _, Some(_)) => cost::LEASE,
            _ => 0,
        };
        let quota = self.quota.unwrap_or(i64::MAX);
        cost > 0 && self.writer.size().saturating_add(cost) >= quota
    }

    /// Executes a request. `InternalRaftRequest` has one optional field for each type of request.
    fn dispatch(&mut self, r: InternalRaftRequest, index: u64) -> ApplyResult {
        if let Some(r) = r.cluster_version_set {
            return self.set_cluster_version(&r.ver, index);
        }
        if let Some(r) = r.cluster_member_attr_set {
            return self.set_member_attributes(r, index);
        }
        if let Some(r) = r.downgrade_info_set {
            return self.set_downgrade(r);
        }
        if r.downgrade_version_test.is_some() {
            return Ok(Ok(Reply::Done));
        }
        if let Some(r) = r.range {
            // A range whose response is skipped on this member is not counted.
            self.counts.ranges += u64::from(self.writer.is_response_complete());
            return separate_fatal_error(self.writer.range(&r).map(Reply::Range));
        }
        if let Some(r) = r.put {
            let response = self.writer.put(&r);
            if response.is_ok() {
                self.counts.count_put(&r);
            }
            return separate_fatal_error(response.map(Reply::Put));
        }
        if let Some(r) = r.delete_range {
            self.counts.deletes += 1;
            return separate_fatal_error(self.writer.delete_range(&r).map(Reply::DeleteRange));
        }
        if let Some(r) = r.txn {
            let response = self.writer.txn(&r);
            if let Ok(response) = &response {
                self.counts.count_txn(&r, response);
            }
            return separate_fatal_error(response.map(Reply::Txn));
        }
        if let Some(r) = r.compaction {
            let compacted = self.writer.compact(r.revision);
            let response = CompactionResponse {
                header: header(self.writer.revision()),
            };
            return separate_fatal_error(compacted.map(|()| Reply::Compaction(response)));
        }
        if let Some(r) = r.lease_grant {
            return self.grant_lease(r);
        }
        if let Some(r) = r.lease_revoke {
            return self.revoke_lease(r.id);
        }
        if let Some(r) = r.lease_checkpoint {
            return self.checkpoint_leases(r);
        }
        if let Some(r) = r.alarm {
            return self.apply_alarm(r);
        }
        self.apply_auth(&r, index)
    }

    /// Applies an auth request. All other known types were handled before, so any other request is unsupported.
    fn apply_auth(&mut self, request: &InternalRaftRequest, index: u64) -> ApplyResult {
        if auth::has_plaintext_password(request) {
            let reason = "a password that is not hashed, as no etcd since 3.5 writes it".to_owned();
            return Err(Fatal::Entry { index, reason });
        }
        if !auth::is_auth_request(request) {
            return Err(Fatal::Unsupported {
                index,
                request: "this request, which a newer etcd may have written",
            });
        }

        let header = header(self.writer.revision());
        let outcome = match auth::apply(&mut self.next_state.auth, request, index, header) {
            Ok(outcome) => outcome,
            Err(refusal) => return Ok(Err(refusal)),
        };

        for (family, key, value) in outcome.row_changes {
            match value {
                Some(value) => self.put_row(family, &key, value)?,
                None => self.delete_row(family, &key)?,
            }
        }

        let mut tokens = lock(self.tokens);
        match outcome.token_change {
            Some(TokenChange::Enabled(enabled)) => tokens.set_enabled(enabled),
            Some(TokenChange::Assign { token, user }) => tokens.assign(&token, &user, self.now),
            Some(TokenChange::Invalidate(user)) => tokens.invalidate(&user),
            None => {}
        }
        Ok(Ok(Reply::Auth(outcome.reply)))
    }

    fn grant_lease(&mut self, grant: LeaseGrantRequest) -> ApplyResult {
        let mut lessor = lock(self.lessor);
        let ttl = match lessor.grant(grant.id, grant.ttl, self.now) {
            Ok(ttl) => ttl,
            Err(refusal) => return Ok(Err(refusal)),
        };
        self.write_lease(lessor, grant.id)?;
        self.counts.granted_ttls.push(ttl);
        Ok(Ok(Reply::LeaseGrant(LeaseGrantResponse {
            header: header(self.writer.revision()),
            id: grant.id,
            ttl,
            error: String::new(),
        })))
    }

    /// Stores the row of a lease. The caller passes the guard under which it changed the lease. If the lock were
    /// released in between, a keepalive could clear the checkpoint, and the leader would store a different row than its
    /// followers.
    fn write_lease(&mut self, lessor: MutexGuard<'_, Lessor>, id: i64) -> Result<(), Fatal> {
        let row = lessor.row(id);
        drop(lessor);
        match row {
            Some(row) => self.put_row(Family::Lease, &id.to_be_bytes(), row),
            None => Ok(()),
        }
    }

    fn revoke_lease(&mut self, id: i64) -> ApplyResult {
        if let Err(refusal) = lock(self.lessor).revoke(id) {
            return Ok(Err(refusal));
        }
        // etcd deletes the keys of a lease one by one, so each key counts as one delete.
        let mut deleted_keys = Box::<crate::Revoked>::default();
        let deleted_count = self
            .writer
            .delete_lease_keys(id, |key| deleted_keys.add(key))?;
        self.counts.deletes += deleted_count as u64;
        self.counts.revoked += 1;
        self.delete_row(Family::Lease, &id.to_be_bytes())?;
        let header = header(self.writer.revision());
        Ok(Ok(Reply::LeaseRevoke(
            LeaseRevokeResponse { header },
            deleted_keys,
        )))
    }

    /// Records the remaining TTL of leases. As in etcd, it is persisted only from cluster version 3.6 on.
    fn checkpoint_leases(&mut self, request: LeaseCheckpointRequest) -> ApplyResult {
        let version = self.next_state.cluster_version;
        let persists_checkpoints = version.is_some_and(|version| version >= STORAGE_VERSION_SINCE);
        for checkpoint in request.checkpoints {
            let id = checkpoint.id;
            let mut lessor = lock(self.lessor);
            if lessor.checkpoint(id, checkpoint.remaining_ttl, self.now) && persists_checkpoints {
                self.write_lease(lessor, id)?;
            }
        }
        Ok(Ok(Reply::Done))
    }

    /// Begins a history that shares the entries up to `index` with the last one, if there is one.
    pub fn begin_history(&mut self, index: u64) -> Result<(), Fatal> {
        if self.next_state.histories.is_empty() {
            return Ok(());
        }
        history::begin(
            Arc::make_mut(&mut self.next_state.histories),
            index,
            self.writer.revision(),
        );
        self.write_histories()
    }

    fn write_histories(&mut self) -> Result<(), Fatal> {
        // Serializing strings and numbers cannot fail.
        let row = serde_json::to_vec(&*self.next_state.histories).unwrap_or_default();
        self.put_row(Family::Cluster, site::HISTORIES_KEY, row)
    }

    fn apply_alarm(&mut self, request: AlarmRequest) -> ApplyResult {
        if let Some(id) = history::id_in(&request) {
            history::name(Arc::make_mut(&mut self.next_state.histories), id);
            self.write_histories()?;
        }

        let mut response = AlarmResponse {
            header: header(self.writer.revision()),
            alarms: Vec::new(),
        };
        let alarm_type = request.alarm;
        match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => response.alarms = self.next_state.alarms.of(alarm_type),
            Ok(AlarmAction::Activate) if alarm_type != AlarmType::None as i32 => {
                let alarm =
                    Arc::make_mut(&mut self.next_state.alarms).raise(request.member_id, alarm_type);
                let key = alarm_key(&alarm);
                // The key encodes the whole alarm, so the value is empty.
                self.put_row(Family::Alarm, &key, Bytes::new())?;
                response.alarms.push(alarm);
            }
            // Activating the type `None` does nothing. Neither does an unknown action, which would crash etcd.
            Ok(AlarmAction::Activate) | Err(_) => {}
            Ok(AlarmAction::Deactivate) => {
                let cleared =
                    Arc::make_mut(&mut self.next_state.alarms).clear(request.member_id, alarm_type);
                if let Some(alarm) = cleared {
                    self.delete_row(Family::Alarm, &alarm_key(&alarm))?;
                    response.alarms.push(alarm);
                }
            }
        }
        Ok(Ok(Reply::Alarm(response)))
    }

    fn set_cluster_version(&mut self, version: &str, index: u64) -> ApplyResult {
        let version: Version = version
            .parse()
            .map_err(|reason| Fatal::Entry { index, reason })?;
        if version > version::SERVER {
            let own = version::SERVER;
            return Err(Fatal::Entry {
                index,
                reason: format!(
                    "the cluster's version is now {version}, and this server's is {own}: run a \
                     newer one"
                ),
            });
        }
        self.next_state.cluster_version = Some(version);
        let text = Bytes::from(version.to_string());
        self.put_row(Family::Cluster, CLUSTER_VERSION_KEY, text.clone())?;
        if version >= STORAGE_VERSION_SINCE {
            self.next_state.storage_version = Some(version);
            self.put_row(Family::Meta, STORAGE_VERSION_KEY, text)?;
        }
        Ok(Ok(Reply::Done))
    }

    fn set_member_attributes(
        &mut self,
        request: ClusterMemberAttrSetRequest,
        index: u64,
    ) -> ApplyResult {
        let attributes = request.member_attributes.unwrap_or_default();
        let members = Arc::make_mut(&mut self.next_state.members);
        let member = members
            .set_attributes(request.member_id, &attributes.name, &attributes.client_urls)
            .map_err(|reason| Fatal::Entry { index, reason })?;
        if let Some(member) = member {
            let (key, row) = member.row();
            self.put_row(Family::Members, &key, row)?;
        }
        Ok(Ok(Reply::Done))
    }

    fn set_downgrade(&mut self, request: DowngradeInfoSetRequest) -> ApplyResult {
        let downgrade = Downgrade {
            enabled: request.enabled,
            target_version: if request.enabled {
                request.ver
            } else {
                String::new()
            },
        };
        // Serializing a string and a boolean cannot fail.
        let row = serde_json::to_vec(&downgrade).unwrap_or_default();
        self.next_state.downgrade = Arc::new(downgrade);
        self.put_row(Family::Cluster, DOWNGRADE_KEY, row)?;
        Ok(Ok(Reply::Done))
    }

    /// Applies a conf change. It is validated again, because another change may have been applied since it was
    /// proposed. A rejected change has no effect and is not passed to raft.
    pub fn apply_conf_change(&mut self, change: ConfChange, index: u64) -> Result<(), Fatal> {
        let member_change =
            members::decode(&change).map_err(|reason| Fatal::Entry { index, reason })?;
        let request_id = change.id.unwrap_or_default();
        let max_learners = self.options.max_learners;
        if let Err(refusal) = self
            .next_state
            .members
            .validate(&member_change, max_learners)
        {
            self.replies.push((request_id, Err(refusal)));
            self.conf_changes.push(ConfChangeOutcome {
                change: None,
                member: None,
            });
            return Ok(());
        }

        let updated_member = Arc::make_mut(&mut self.next_state.members).apply(&member_change);
        match updated_member {
            Some(member) => {
                let (key, row) = member.row();
                self.put_row(Family::Members, &key, row)?;
            }
            // The change has removed the member.
            None => {
                if let MemberChange::Remove(removed_id) = member_change {
                    let key = members::member_key(removed_id);
                    self.delete_row(Family::Members, &key)?;
                    let removed = Bytes::from_static(members::REMOVED);
                    self.put_row(Family::MembersRemoved, &key, removed)?;
                    self.removed_self |= removed_id == self.options.member_id;
                    // Only `--force-new-cluster` removes a member without a request. It may have dropped entries.
                    if request_id == 0 {
                        self.begin_history(index - 1)?;
                    }
                }
            }
        }

        self.write_conf_state()?;
        let members = Arc::clone(&self.next_state.members);
        self.replies.push((request_id, Ok(Reply::Members(members))));
        self.conf_changes.push(ConfChangeOutcome {
            change: Some(change),
            member: Some(member_change),
        });
        Ok(())
    }

    /// Stores raft's `ConfState` (voters and learners). etcd reads this row when it starts raft.
    fn write_conf_state(&mut self) -> Result<(), Fatal> {
        let json = members::conf_state_json(&self.next_state.members.conf_state());
        self.put_row(Family::Meta, CONF_STATE_KEY, json)
    }

    /// Writes the auth revision, which etcd stores before there are any users. Every snapshot has this row.
    pub fn write_auth_revision(&mut self) -> Result<(), Fatal> {
        let first = auth::FIRST_REVISION.to_be_bytes();
        self.put_row(Family::Auth, auth::REVISION_KEY, first)
    }

    /// Writes the applied index, in the same batch as the effects of the entries: after a crash the log is replayed
    /// from exactly here.
    pub fn write_applied(&mut self) -> Result<(), Fatal> {
        let applied = self.next_state.applied;
        self.put_row(
            Family::Meta,
            CONSISTENT_INDEX_KEY,
            applied.index.to_be_bytes(),
        )?;
        self.put_row(Family::Meta, TERM_KEY, applied.term.to_be_bytes())
    }

    fn put_row(
        &mut self,
        family: Family,
        key: &[u8],
        value: impl AsRef<[u8]>,
    ) -> Result<(), Fatal> {
        Ok(self.writer.put_row(family, key, value.as_ref())?)
    }

    fn delete_row(&mut self, family: Family, key: &[u8]) -> Result<(), Fatal> {
        Ok(self.writer.delete_row(family, key)?)
    }
}

/// Whether a request reads or changes keys, or grants or revokes a lease.
pub(crate) fn uses_store(request: &InternalRaftRequest) -> bool {
    request.put.is_some()
        || request.delete_range.is_some()
        || request.txn.is_some()
        || request.range.is_some()
        || request.compaction.is_some()
        || request.lease_grant.is_some()
        || request.lease_revoke.is_some()
}

/// Whether the response to a request may have KeyValues.
fn may_return_key_values(request: &InternalRaftRequest) -> bool {
    request.range.is_some()
        || request.txn.is_some()
        || request.put.as_ref().is_some_and(|put| put.prev_kv)
        || request
            .delete_range
            .as_ref()
            .is_some_and(|delete| delete.prev_kv)
}

/// Separates a client's error from a fatal one.
fn separate_fatal_error(result: Result<Reply, mvcc::Error>) -> ApplyResult {
    match result {
        Ok(reply) => Ok(Ok(reply)),
        Err(error) => match Error::of_store(&error) {
            Some(refusal) => Ok(Err(refusal)),
            None => Err(error.into()),
        },
    }
}

/// CORRUPT blocks key-value requests, lease grants and revocations. NOSPACE blocks only requests that add data.
pub fn find_blocking_alarm(alarms: &Alarms, request: &InternalRaftRequest) -> Option<Error> {
    if let Some(fence) = alarms.fence()
        && site::is_blocked_by(fence, request)
    {
        return Some(Error::Fenced);
    }
    if uses_store(request) && alarms.is_raised(AlarmType::Corrupt) {
        return Some(Error::Corrupt);
    }
    // A transaction has a cost only if it contains a put.
    let adds_data = request.put.is_some()
        || request.lease_grant.is_some()
        || request.txn.as_ref().is_some_and(|txn| cost::txn(txn) > 0);
    if adds_data && alarms.is_raised(AlarmType::Nospace) {
        return Some(Error::NoSpace);
    }
    None
}
