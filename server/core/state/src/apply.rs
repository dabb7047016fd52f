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

use crate::{
    alarms::alarm_key,
    auth::{self, AuthInfo, TokenChange, Tokens},
    cost,
    counts::{self, Counts},
    error::Error,
    fatal::Fatal,
    lessor::Lessor,
    machine::{
        CLUSTER_VERSION, CONF_STATE, CONSISTENT_INDEX, ConfChangeOutcome, DOWNGRADE, Options,
        Published, Reply, STORAGE_VERSION, TERM, header, lock,
    },
    members::{self, MemberChange},
    request, v2request,
    version::{self, Downgrade, STORAGE_VERSION_SINCE, Version},
};

/// A batch of entries being applied.
pub(crate) struct Batch<'a, E: Engine> {
    pub writer: Writer<'a, E>,
    /// Locked for one lease at a time. Renewals and raft need it, and a client decides how long a request takes.
    pub lessor: &'a Mutex<Lessor>,
    pub options: &'a Options,
    pub tokens: &'a Mutex<Tokens>,
    pub quota: Option<i64>,
    /// What will be published; its view comes with the commit.
    pub next: Published<E::Snapshot>,
    pub now: Duration,
    pub is_awaited: &'a dyn Fn(u64) -> bool,
    pub max_response_bytes: usize,
    pub replies: Vec<(u64, Result<Reply, Error>)>,
    pub beyond_quota: Vec<u64>,
    pub conf_changes: Vec<ConfChangeOutcome>,
    pub counts: Counts,
    pub term_began: bool,
    pub removed_self: bool,
}

/// A request yields a reply or an error for the client, or is fatal to the process.
type ApplyResult = Result<Result<Reply, Error>, Fatal>;

impl<E: Engine> Batch<'_, E> {
    /// Applies a normal entry.
    pub fn apply_request(&mut self, data: Bytes, index: u64) -> Result<(), Fatal> {
        let fatal = |reason: String| Fatal::Entry { index, reason };
        let request = request::decode(data.clone())
            .or_else(|error| v2request::translate(data).ok_or(error))
            .map_err(|error| fatal(format!("no request: {error}")))?;
        let header = request.header.clone().unwrap_or_default();
        let id = match request.id {
            0 if request.header.is_none() => {
                return Err(fatal("a request without an ID".to_owned()));
            }
            0 => header.id,
            id => id,
        };

        let beyond_quota = self.is_beyond_quota(&request);
        let op = counts::operation_name(&request);

        // Only the member that was asked reads rows for a response. The others, and a replay, only make the changes.
        let is_skipped = returns_rows(&request) && !(self.is_awaited)(id);
        let limit = (!is_skipped).then_some(self.max_response_bytes);
        self.writer.limit_response(limit);
        let answer = match self.find_rejection(header, &request)? {
            Some(refusal) => Err(refusal),
            None => self.dispatch(request, index)?,
        };

        let succeeded = matches!(answer, Ok(_) | Err(Error::Compacted));
        self.counts.count_request(op, succeeded && !beyond_quota);

        if answer.is_ok() && beyond_quota {
            // As in etcd, the request is applied, but its caller gets `NoSpace`.
            let is_alarm_raised = self.next.alarms.is_raised(AlarmType::Nospace);
            if is_alarm_raised {
                self.replies.push((id, Err(Error::NoSpace)))
            } else {
                self.beyond_quota.push(id)
            }
        } else if answer.is_err() || self.writer.is_response_complete() {
            self.replies.push((id, answer));
        } else if is_skipped {
            self.replies.push((id, Ok(Reply::Done)));
        } else {
            self.replies.push((id, Err(Error::AppliedWithoutResponse)));
        }
        Ok(())
    }

    /// Why alarms or permissions reject a request, if they do.
    fn find_rejection(
        &self,
        header: RequestHeader,
        r: &InternalRaftRequest,
    ) -> Result<Option<Error>, Fatal> {
        let caller = AuthInfo {
            username: header.username,
            revision: header.auth_revision,
        };
        let auth = &self.next.auth;
        if let Err(refusal) = auth.check_admin_request(&caller, r) {
            return Ok(Some(refusal));
        }
        if let Some(alarm) = self.find_blocking_alarm(r) {
            return Ok(Some(alarm));
        }
        if !auth.is_enabled() {
            return Ok(None);
        }

        let store_error = Cell::new(None);
        let refusal = auth.check(&caller, r, &|lease| match self.writer.lease_keys(lease) {
            Ok(keys) => keys,
            Err(error) => {
                store_error.set(Some(error));
                Vec::new()
            }
        });
        match store_error.take() {
            Some(error) => Err(error.into()),
            None => Ok(refusal.err()),
        }
    }

    fn find_blocking_alarm(&self, r: &InternalRaftRequest) -> Option<Error> {
        let writes = r.put.is_some()
            || r.delete_range.is_some()
            || r.txn.is_some()
            || r.range.is_some()
            || r.compaction.is_some()
            || r.lease_grant.is_some()
            || r.lease_revoke.is_some();
        let alarms = &self.next.alarms;
        if writes && alarms.is_raised(AlarmType::Corrupt) {
            return Some(Error::Corrupt);
        }
        let grows = r.put.is_some()
            || r.lease_grant.is_some()
            || r.txn.as_ref().is_some_and(|txn| cost::txn(txn) > 0);
        if grows && alarms.is_raised(AlarmType::Nospace) {
            return Some(Error::NoSpace);
        }
        None
    }

    fn is_beyond_quota(&self, r: &InternalRaftRequest) -> bool {
        let cost = match (&r.put, &r.txn, &r.lease_grant) {
            (Some(put), _, _) => cost::put(put),
            (_, Some(txn), _) => cost::txn(txn),
            (_, _, Some(_)) => cost::LEASE,
            _ => 0,
        };
        let quota = self.quota.unwrap_or(i64::MAX);
        cost > 0 && self.writer.size().saturating_add(cost) >= quota
    }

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
            self.counts.ranges += u64::from(self.writer.is_response_complete());
            return split_fatal(self.writer.range(&r).map(Reply::Range));
        }
        if let Some(r) = r.put {
            let response = self.writer.put(&r);
            if response.is_ok() {
                self.counts.put(&r);
            }
            return split_fatal(response.map(Reply::Put));
        }
        if let Some(r) = r.delete_range {
            self.counts.deletes += 1;
            return split_fatal(self.writer.delete_range(&r).map(Reply::DeleteRange));
        }
        if let Some(r) = r.txn {
            let response = self.writer.txn(&r);
            if let Ok(response) = &response {
                self.counts.txn(&r, response);
            }
            return split_fatal(response.map(Reply::Txn));
        }
        if let Some(r) = r.compaction {
            let compacted = self.writer.compact(r.revision);
            let response = CompactionResponse {
                header: header(self.writer.revision()),
            };
            return split_fatal(compacted.map(|()| Reply::Compaction(response)));
        }
        if let Some(r) = r.lease_grant {
            return self.grant(r);
        }
        if let Some(r) = r.lease_revoke {
            return self.revoke(r.id);
        }
        if let Some(r) = r.lease_checkpoint {
            return self.checkpoint(r);
        }
        if let Some(r) = r.alarm {
            return self.alarm(r);
        }
        self.auth(&r, index)
    }

    fn auth(&mut self, r: &InternalRaftRequest, index: u64) -> ApplyResult {
        if auth::has_clear_password(r) {
            let reason = "a password that is not hashed, as no etcd since 3.5 writes it".to_owned();
            return Err(Fatal::Entry { index, reason });
        }
        if !auth::is_auth(r) {
            return Err(Fatal::Unsupported {
                index,
                request: "this request, which a newer etcd may have written",
            });
        }

        let header = header(self.writer.revision());
        let outcome = match auth::apply(&mut self.next.auth, r, index, header) {
            Ok(outcome) => outcome,
            Err(refusal) => return Ok(Err(refusal)),
        };

        for (family, key, row) in outcome.rows {
            match row {
                Some(row) => self.put_row(family, &key, row)?,
                None => self.delete_row(family, &key)?,
            }
        }

        let mut tokens = lock(self.tokens);
        match outcome.tokens {
            Some(TokenChange::Enabled(enabled)) => tokens.set_enabled(enabled),
            Some(TokenChange::Assign { token, user }) => tokens.assign(&token, &user, self.now),
            Some(TokenChange::Invalidate(user)) => tokens.invalidate(&user),
            None => {}
        }
        Ok(Ok(Reply::Auth(outcome.reply)))
    }

    fn grant(&mut self, r: LeaseGrantRequest) -> ApplyResult {
        let mut lessor = lock(self.lessor);
        let ttl = match lessor.grant(r.id, r.ttl, self.now) {
            Ok(ttl) => ttl,
            Err(refusal) => return Ok(Err(refusal)),
        };
        self.write_lease(lessor, r.id)?;
        self.counts.granted.push(ttl);
        Ok(Ok(Reply::LeaseGrant(LeaseGrantResponse {
            header: header(self.writer.revision()),
            id: r.id,
            ttl,
            error: String::new(),
        })))
    }

    /// Writes the row of a lease that was changed under this lock. A renewal in between would clear its checkpoint, and
    /// the leader would then store another row than its followers.
    fn write_lease(&mut self, lessor: MutexGuard<'_, Lessor>, id: i64) -> Result<(), Fatal> {
        let row = lessor.row(id);
        drop(lessor);
        match row {
            Some(row) => self.put_row(Family::Lease, &id.to_be_bytes(), row),
            None => Ok(()),
        }
    }

    fn revoke(&mut self, id: i64) -> ApplyResult {
        if let Err(refusal) = lock(self.lessor).revoke(id) {
            return Ok(Err(refusal));
        }
        // As in etcd each of its keys is deleted by itself.
        let mut revoked = Box::<crate::Revoked>::default();
        let keys = self.writer.delete_lease_keys(id, |key| revoked.add(key))?;
        self.counts.deletes += keys as u64;
        self.counts.revoked += 1;
        self.delete_row(Family::Lease, &id.to_be_bytes())?;
        let header = header(self.writer.revision());
        Ok(Ok(Reply::LeaseRevoke(
            LeaseRevokeResponse { header },
            revoked,
        )))
    }

    fn checkpoint(&mut self, r: LeaseCheckpointRequest) -> ApplyResult {
        let version = self.next.cluster_version;
        let is_persisted = version.is_some_and(|version| version >= STORAGE_VERSION_SINCE);
        for checkpoint in r.checkpoints {
            let id = checkpoint.id;
            let mut lessor = lock(self.lessor);
            if lessor.checkpoint(id, checkpoint.remaining_ttl, self.now) && is_persisted {
                self.write_lease(lessor, id)?;
            }
        }
        Ok(Ok(Reply::Done))
    }

    fn alarm(&mut self, r: AlarmRequest) -> ApplyResult {
        let mut response = AlarmResponse {
            header: header(self.writer.revision()),
            alarms: Vec::new(),
        };
        let alarm_type = r.alarm;
        match AlarmAction::try_from(r.action) {
            Ok(AlarmAction::Get) => response.alarms = self.next.alarms.of(alarm_type),
            Ok(AlarmAction::Activate) if alarm_type != AlarmType::None as i32 => {
                let alarm = Arc::make_mut(&mut self.next.alarms).raise(r.member_id, alarm_type);
                let key = alarm_key(&alarm);
                self.put_row(Family::Alarm, &key, Bytes::new())?;
                response.alarms.push(alarm);
            }
            // An unknown action does nothing here. It crashes the etcd that receives it.
            Ok(AlarmAction::Activate) | Err(_) => {}
            Ok(AlarmAction::Deactivate) => {
                let cleared = Arc::make_mut(&mut self.next.alarms).clear(r.member_id, alarm_type);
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
        self.next.cluster_version = Some(version);
        let text = Bytes::from(version.to_string());
        self.put_row(Family::Cluster, CLUSTER_VERSION, text.clone())?;
        if version >= STORAGE_VERSION_SINCE {
            self.next.storage_version = Some(version);
            self.put_row(Family::Meta, STORAGE_VERSION, text)?;
        }
        Ok(Ok(Reply::Done))
    }

    fn set_member_attributes(&mut self, r: ClusterMemberAttrSetRequest, index: u64) -> ApplyResult {
        let attributes = r.member_attributes.unwrap_or_default();
        let members = Arc::make_mut(&mut self.next.members);
        let member = members
            .set_attributes(r.member_id, &attributes.name, &attributes.client_urls)
            .map_err(|reason| Fatal::Entry { index, reason })?;
        if let Some(member) = member {
            let (key, row) = member.row();
            self.put_row(Family::Members, &key, row)?;
        }
        Ok(Ok(Reply::Done))
    }

    fn set_downgrade(&mut self, r: DowngradeInfoSetRequest) -> ApplyResult {
        let downgrade = Downgrade {
            enabled: r.enabled,
            target_version: if r.enabled { r.ver } else { String::new() },
        };
        // Strings and a flag always have a JSON form.
        let row = serde_json::to_vec(&downgrade).unwrap_or_default();
        self.next.downgrade = Arc::new(downgrade);
        self.put_row(Family::Cluster, DOWNGRADE, row)?;
        Ok(Ok(Reply::Done))
    }

    /// Applies a conf change. It is validated again, because another change may have been applied since it was
    /// proposed. A rejected change has no effect and is not passed to raft.
    pub fn apply_conf_change(&mut self, change: ConfChange, index: u64) -> Result<(), Fatal> {
        let member = members::decode(&change).map_err(|reason| Fatal::Entry { index, reason })?;
        let id = change.id.unwrap_or_default();
        let max_learners = self.options.max_learners;
        if let Err(refusal) = self.next.members.validate(&member, max_learners) {
            self.replies.push((id, Err(refusal)));
            self.conf_changes.push(ConfChangeOutcome {
                change: None,
                member: None,
            });
            return Ok(());
        }

        let changed = Arc::make_mut(&mut self.next.members).apply(&member);
        match changed {
            Some(member) => {
                let (key, row) = member.row();
                self.put_row(Family::Members, &key, row)?;
            }
            None => {
                if let MemberChange::Remove(removed_id) = member {
                    let key = members::member_key(removed_id);
                    self.delete_row(Family::Members, &key)?;
                    let removed = Bytes::from_static(members::REMOVED);
                    self.put_row(Family::MembersRemoved, &key, removed)?;
                    self.removed_self |= removed_id == self.options.member_id;
                }
            }
        }

        self.write_conf_state()?;
        let members = Arc::clone(&self.next.members);
        self.replies.push((id, Ok(Reply::Members(members))));
        self.conf_changes.push(ConfChangeOutcome {
            change: Some(change),
            member: Some(member),
        });
        Ok(())
    }

    /// Writes the row that etcd starts raft from.
    fn write_conf_state(&mut self) -> Result<(), Fatal> {
        let json = members::conf_state_json(&self.next.members.conf_state());
        self.put_row(Family::Meta, CONF_STATE, json)
    }

    /// Writes the auth revision, which etcd stores before there are any users. Every snapshot has this row.
    pub fn write_auth_revision(&mut self) -> Result<(), Fatal> {
        let first = auth::FIRST_REVISION.to_be_bytes();
        self.put_row(Family::Auth, auth::REVISION, first)
    }

    /// Writes the applied index, in the same batch as the effects of the entries: after a crash the log is replayed
    /// from exactly here.
    pub fn write_applied(&mut self) -> Result<(), Fatal> {
        let applied = self.next.applied;
        self.put_row(Family::Meta, CONSISTENT_INDEX, applied.index.to_be_bytes())?;
        self.put_row(Family::Meta, TERM, applied.term.to_be_bytes())
    }

    fn put_row(&mut self, family: Family, key: &[u8], row: impl AsRef<[u8]>) -> Result<(), Fatal> {
        Ok(self.writer.put_row(family, key, row.as_ref())?)
    }

    fn delete_row(&mut self, family: Family, key: &[u8]) -> Result<(), Fatal> {
        Ok(self.writer.delete_row(family, key)?)
    }
}

/// Whether the response to a request may have KeyValues.
fn returns_rows(r: &InternalRaftRequest) -> bool {
    r.range.is_some()
        || r.txn.is_some()
        || r.put.as_ref().is_some_and(|put| put.prev_kv)
        || r.delete_range.as_ref().is_some_and(|delete| delete.prev_kv)
}

/// Separates a client's error from a fatal one.
fn split_fatal(result: Result<Reply, mvcc::Error>) -> ApplyResult {
    match result {
        Ok(reply) => Ok(Ok(reply)),
        Err(error) => match Error::of_store(&error) {
            Some(refusal) => Ok(Err(refusal)),
            None => Err(error.into()),
        },
    }
}
