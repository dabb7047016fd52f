//! The state machine: committed entries in, replies and events out, one engine write for each
//! batch of entries.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use mvcc::{
    Changes, CompactionHash, CompactionProgress, Engine, Family, Read, Store, Sweep, SweepStep,
    View,
};
use prost::Message;
use proto::{
    entries::data_bytes,
    etcdserverpb::{
        AlarmResponse, CompactionResponse, DeleteRangeResponse, LeaseGrantResponse,
        LeaseRevokeResponse, PutResponse, RangeResponse, ResponseHeader, TxnResponse,
    },
    raftpb::{ConfChange, ConfState, Entry, EntryType},
};

use crate::{
    alarms::Alarms,
    apply::Batch,
    auth::{self, Auth, AuthReply, Tokens},
    cost,
    counts::Counts,
    error::Error,
    fatal::Fatal,
    lessor::Lessor,
    members::{MemberChange, Members},
    request,
    version::{Downgrade, Version},
};

/// etcd's rows in family `meta`.
pub(crate) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
pub(crate) const TERM: &[u8] = b"term";
pub(crate) const CONF_STATE: &[u8] = b"confState";
pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";
/// etcd's rows in family `cluster`.
pub(crate) const CLUSTER_VERSION: &[u8] = b"clusterVersion";
pub(crate) const DOWNGRADE: &[u8] = b"downgrade";

/// A batch ends with the entry at which its rows and responses have this many bytes. A short entry can delete many keys,
/// copy a long value, or have a long response.
const MAX_BATCH_BYTES: usize = 16 << 20;
/// It also ends with the entry at which it has this many puts. The store's cache holds that many keys, so those that were
/// prefetched for a batch that ends early are not read again for the next one.
pub(crate) const MAX_BATCH_PUTS: usize = 32_768;

/// Settings that apply depends on. Members of one cluster must agree on all but the member ID.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// This member.
    pub member_id: u64,
    /// `--quota-backend-bytes`: 0 is etcd's default, less than 0 no quota.
    pub quota_bytes: i64,
    /// `--max-learners`.
    pub max_learners: usize,
    /// The shortest lease, in seconds: one and a half election timeouts, rounded up.
    pub min_lease_ttl: i64,
}

/// The last entry in the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Its place in the log.
    pub index: u64,
    /// Its term.
    pub term: u64,
}

/// The reply to a waiting caller.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// To a range that went through the log.
    Range(RangeResponse),
    /// To a put.
    Put(PutResponse),
    /// To a delete.
    DeleteRange(DeleteRangeResponse),
    /// To a transaction.
    Txn(TxnResponse),
    /// To a compaction, which is logically done.
    Compaction(CompactionResponse),
    /// To a lease grant.
    LeaseGrant(LeaseGrantResponse),
    /// To a lease revocation.
    LeaseRevoke(LeaseRevokeResponse, Box<crate::Revoked>),
    /// To a lease checkpoint, or a change of a version or of a member's attributes. Also in place of a response with
    /// KeyValues that no caller waits for.
    Done,
    /// To an alarm request.
    Alarm(AlarmResponse),
    /// To a conf change: the members after it.
    Members(Arc<Members>),
    /// To a request about users and roles.
    Auth(AuthReply),
}

/// What a conf change in the batch means for raft and for the transport.
#[derive(Clone, Debug, PartialEq)]
pub struct ConfChangeOutcome {
    /// The change for raft, or `None` when it was rejected and nothing changed.
    pub change: Option<ConfChange>,
    /// The change for the transport; also `None` when it was rejected.
    pub member: Option<MemberChange>,
}

/// What a batch of entries did.
#[derive(Debug)]
pub struct Outcome<S> {
    /// The state after it.
    pub published: Arc<Published<S>>,
    /// The replies to callers, by request ID.
    pub replies: Vec<(u64, Result<Reply, Error>)>,
    /// Requests that were applied and left the store beyond its quota. The member raises the alarm, then returns
    /// `NoSpace` to these callers.
    pub beyond_quota: Vec<u64>,
    /// The changes of keys, for watchers.
    pub changes: Changes,
    /// Conf changes, in order.
    pub conf_changes: Vec<ConfChangeOutcome>,
    /// A hash to be computed beside the compaction that the batch scheduled.
    pub compaction_hash: Option<CompactionHash<S>>,
    /// Counts for metrics.
    pub counts: Counts,
    /// Whether the batch held a leader's first entry: everything of earlier terms is applied.
    pub term_began: bool,
    /// Whether this member was removed.
    pub removed_self: bool,
}

impl<S> Outcome<S> {
    /// Those of `entries` that are still to be applied.
    pub fn rest_of<'a>(&self, entries: &'a [Entry]) -> &'a [Entry] {
        let is_applied = |entry: &Entry| entry.index() <= self.published.applied.index;
        &entries[entries.partition_point(is_applied)..]
    }
}

/// What [`Machine::replace`] changed.
#[derive(Debug)]
pub struct Replaced<S> {
    /// The state now.
    pub published: Arc<Published<S>>,
    /// The changes for the transport: how the members differ from the previous ones.
    pub members: Vec<MemberChange>,
    /// Whether this member was removed.
    pub removed_self: bool,
}

/// The state as readers see it.
#[derive(Clone, Debug)]
pub struct Published<S> {
    /// Keys.
    pub view: View<S>,
    /// The last entry in it.
    pub applied: Applied,
    /// Members.
    pub members: Arc<Members>,
    /// Alarms.
    pub alarms: Arc<Alarms>,
    /// The cluster's version; `None` until it is decided.
    pub cluster_version: Option<Version>,
    /// The storage's version; `None` before it is kept.
    pub storage_version: Option<Version>,
    /// The downgrade job.
    pub downgrade: Arc<Downgrade>,
    /// Users and roles.
    pub auth: Arc<Auth>,
}

/// The replicated state on an engine.
pub struct Machine<E: Engine> {
    store: Store<E>,
    options: Options,
    lessor: Arc<Mutex<Lessor>>,
    tokens: Arc<Mutex<Tokens>>,
    published: Arc<Published<E::Snapshot>>,
    /// Whether the auth revision row exists, which etcd writes before the first entry.
    has_auth_revision: bool,
    max_response_bytes: usize,
}

impl<E: Engine> Machine<E> {
    /// Opens the state that the engine holds. An empty engine is the state before the first
    /// entry.
    ///
    /// # Errors
    /// An engine error, or damage.
    pub fn open(engine: Arc<E>, options: Options) -> Result<Self, Fatal> {
        let store = Store::open(engine)?;
        let published = load(store.view())?;
        let mut lessor = Lessor::new(options.min_lease_ttl);
        for row in lease_rows(published.view.snapshot())? {
            lessor.load(&row).map_err(Fatal::Store)?;
        }
        Ok(Self {
            has_auth_revision: has_auth_revision(published.view.snapshot())?,
            max_response_bytes: usize::MAX,
            store,
            options,
            lessor: Arc::new(Mutex::new(lessor)),
            tokens: Arc::new(Mutex::new(Tokens::new(published.auth.is_enabled()))),
            published: Arc::new(published),
        })
    }

    /// Continues with the state in another engine: a later state of the same cluster, from a snapshot of the leader.
    /// The leases are replaced inside the existing lessor, so its holders need no new one.
    ///
    /// `now` is when the deadlines of leases start if this member is the leader. It is not while it installs a
    /// snapshot.
    ///
    /// # Errors
    /// An engine error, damage, or a state that is older than this one. This one is then unchanged.
    pub fn replace(
        &mut self,
        engine: Arc<E>,
        now: Duration,
    ) -> Result<Replaced<E::Snapshot>, Fatal> {
        let store = Store::open(engine)?;
        let next = load(store.view())?;
        let old = Arc::clone(&self.published);
        if next.applied.index < old.applied.index {
            return Err(Fatal::Store(format!(
                "the state that is to replace this one ends at entry {}, and this one at {}",
                next.applied.index, old.applied.index
            )));
        }

        let rows = next.view.snapshot();
        let has_auth_revision = has_auth_revision(rows)?;
        let leases = lease_rows(rows)?;
        let mut lessor = lock(&self.lessor);
        lessor.replace(&leases, now).map_err(Fatal::Store)?;
        self.store.replace(store);
        drop(lessor);

        // As in etcd, tokens survive a snapshot, even though it may have deleted their users.
        lock(&self.tokens).set_enabled(next.auth.is_enabled());
        self.has_auth_revision = has_auth_revision;
        self.published = Arc::new(next);
        self.republish();
        let members = &self.published.members;
        Ok(Replaced {
            members: old.members.changes_to(members),
            removed_self: members.is_removed(self.options.member_id),
            published: Arc::clone(&self.published),
        })
    }

    /// Limits the KeyValues in the reply to one request. A request beyond that is applied all the same, as on the other
    /// members, and its caller gets [`Error::AppliedWithoutResponse`].
    pub fn limit_responses(&mut self, bytes: usize) {
        self.max_response_bytes = bytes;
    }

    /// The state after the last batch.
    pub fn published(&self) -> Arc<Published<E::Snapshot>> {
        Arc::clone(&self.published)
    }

    /// The membership that raft starts with.
    pub fn conf_state(&self) -> ConfState {
        self.published.members.conf_state()
    }

    /// The leases. Others besides apply also read and set their deadlines.
    pub fn lessor(&self) -> Arc<Mutex<Lessor>> {
        Arc::clone(&self.lessor)
    }

    /// The simple tokens. Using a token renews it.
    pub fn tokens(&self) -> Arc<Mutex<Tokens>> {
        Arc::clone(&self.tokens)
    }

    /// The engine below.
    pub fn engine(&self) -> &E {
        self.store.engine()
    }

    /// Applies a batch of committed entries that follows the last batch. Entries that are already in the state are
    /// skipped: after a crash, the replay may start before the applied index.
    ///
    /// The batch ends early if it takes much memory, or has very many puts. Pass [`Outcome::rest_of`] the entries to the next call.
    ///
    /// `now` affects the deadlines of leases and never the data. `is_awaited` returns whether a caller waits for the
    /// reply to a request; if not, no rows are read for it.
    ///
    /// # Errors
    /// A client's mistake is never an error here. Any error is fatal.
    pub fn apply(
        &mut self,
        entries: &[Entry],
        now: Duration,
        is_awaited: &dyn Fn(u64) -> bool,
    ) -> Result<Outcome<E::Snapshot>, Fatal> {
        let (entries, put_keys) = limit_puts(entries);
        self.store.prefetch(put_keys)?;
        let mut writer = self.store.begin();
        writer.reserve(entries.len(), data_bytes(entries));

        let mut batch = Batch {
            writer,
            lessor: &self.lessor,
            options: &self.options,
            tokens: &self.tokens,
            quota: cost::quota(self.options.quota_bytes),
            next: Published::clone(&self.published),
            now,
            is_awaited,
            max_response_bytes: self.max_response_bytes,
            replies: Vec::with_capacity(entries.len()),
            beyond_quota: Vec::new(),
            conf_changes: Vec::new(),
            counts: Counts::default(),
            term_began: false,
            removed_self: false,
        };

        if !self.has_auth_revision {
            batch.write_auth_revision()?;
        }

        for entry in entries {
            let position = Applied {
                index: entry.index.unwrap_or_default(),
                term: entry.term.unwrap_or_default(),
            };
            if position.index <= batch.next.applied.index {
                continue;
            }
            if position.index != batch.next.applied.index + 1 {
                return Err(Fatal::Entry {
                    index: position.index,
                    reason: format!("entry {} was applied last", batch.next.applied.index),
                });
            }
            apply_entry(&mut batch, entry, position.index)?;
            batch.next.applied = position;
            if batch.writer.row_bytes() >= MAX_BATCH_BYTES {
                break;
            }
        }

        batch.write_applied()?;
        let Batch {
            writer,
            mut next,
            replies,
            beyond_quota,
            conf_changes,
            counts,
            term_began,
            removed_self,
            ..
        } = batch;

        let committed = writer.commit()?;
        next.view = committed.view;
        self.published = Arc::new(next);
        self.has_auth_revision = true;
        Ok(Outcome {
            published: Arc::clone(&self.published),
            replies,
            beyond_quota,
            changes: committed.changes,
            conf_changes,
            compaction_hash: committed.compaction_hash,
            counts,
            term_began,
            removed_self,
        })
    }

    /// See [`Store::begin_sweep`].
    pub fn begin_sweep(&self) -> Option<Sweep> {
        self.store.begin_sweep()
    }

    /// See [`Store::apply_sweep`].
    ///
    /// # Errors
    /// An engine error.
    pub fn apply_sweep(&mut self, step: SweepStep) -> Result<CompactionProgress, Fatal> {
        let progress = self.store.apply_sweep(step)?;
        self.republish();
        Ok(progress)
    }

    /// Does one bounded piece of compaction; see [`Store::compaction_step`].
    ///
    /// # Errors
    /// An engine error.
    pub fn compaction_step(&mut self) -> Result<CompactionProgress, Fatal> {
        let progress = self.store.compaction_step()?;
        if progress != CompactionProgress::Idle {
            self.republish();
        }
        Ok(progress)
    }

    /// Rows of keys that compactions have deleted since the start.
    pub fn compacted_rows(&self) -> u64 {
        self.store.compacted_rows()
    }

    /// Whether there is anything to compact.
    pub fn compaction_pending(&self) -> bool {
        self.store.compaction_pending()
    }

    /// Accounts for a defragmentation of the engine.
    ///
    /// # Errors
    /// An engine error.
    pub fn record_defragmentation(&mut self) -> Result<(), Fatal> {
        self.store.record_defragmentation()?;
        self.republish();
        Ok(())
    }

    /// See [`Store::renew_snapshot`].
    ///
    /// # Errors
    /// An engine error.
    pub fn renew_snapshot(&mut self) -> Result<(), Fatal> {
        self.store.renew_snapshot()?;
        self.republish();
        Ok(())
    }

    fn republish(&mut self) {
        let mut next = Published::clone(&self.published);
        next.view = self.store.view();
        self.published = Arc::new(next);
    }
}

/// The first entries, up to [`MAX_BATCH_PUTS`], and the keys that they put.
fn limit_puts(entries: &[Entry]) -> (&[Entry], Vec<&[u8]>) {
    let mut keys = Vec::with_capacity(entries.len().min(MAX_BATCH_PUTS));
    for (position, entry) in entries.iter().enumerate() {
        request::add_put_keys(entry.data(), &mut keys);
        if keys.len() >= MAX_BATCH_PUTS {
            return (&entries[..=position], keys);
        }
    }
    (entries, keys)
}

/// Loads everything except leases from the rows.
fn load<S: Read>(view: View<S>) -> Result<Published<S>, Fatal> {
    let rows = view.snapshot();
    let members = all_rows(rows, Family::Members)?.into_iter();
    let removed = all_rows(rows, Family::MembersRemoved)?.into_iter();
    let alarms = all_rows(rows, Family::Alarm)?.into_iter();
    let downgrade = match rows.get(Family::Cluster, DOWNGRADE)? {
        Some(row) => serde_json::from_slice(&row)
            .map_err(|error| Fatal::Store(format!("the row of the downgrade: {error}")))?,
        None => Downgrade::default(),
    };
    let removed = removed.map(|(key, _)| key);

    let auth = Auth::load(
        all_rows(rows, Family::Auth)?.into_iter(),
        all_rows(rows, Family::AuthUsers)?.into_iter(),
        all_rows(rows, Family::AuthRoles)?.into_iter(),
    );

    Ok(Published {
        auth: Arc::new(auth.map_err(Fatal::Store)?),
        applied: Applied {
            index: number_row(rows, CONSISTENT_INDEX)?,
            term: number_row(rows, TERM)?,
        },
        members: Arc::new(Members::load(members, removed).map_err(Fatal::Store)?),
        alarms: Arc::new(Alarms::load(alarms.map(|(key, _)| key)).map_err(Fatal::Store)?),
        cluster_version: version_row(rows, Family::Cluster, CLUSTER_VERSION)?,
        storage_version: version_row(rows, Family::Meta, STORAGE_VERSION)?,
        downgrade: Arc::new(downgrade),
        view,
    })
}

fn lease_rows<R: Read>(rows: &R) -> Result<Vec<Bytes>, Fatal> {
    Ok(all_rows(rows, Family::Lease)?
        .into_iter()
        .map(|(_, row)| row)
        .collect())
}

fn has_auth_revision<R: Read>(rows: &R) -> Result<bool, Fatal> {
    Ok(rows.get(Family::Auth, auth::REVISION)?.is_some())
}

fn apply_entry<E: Engine>(
    batch: &mut Batch<'_, E>,
    entry: &Entry,
    index: u64,
) -> Result<(), Fatal> {
    let data = entry.data.clone().unwrap_or_default();
    match EntryType::try_from(entry.r#type.unwrap_or_default()) {
        Ok(EntryType::EntryNormal) if data.is_empty() => {
            batch.term_began = true;
            Ok(())
        }
        Ok(EntryType::EntryNormal) => {
            failpoint::BEFORE_APPLY_ONE_ENTRY_NORMAL.hit();
            batch.apply_request(data, index)
        }
        Ok(EntryType::EntryConfChange) => {
            failpoint::BEFORE_APPLY_ONE_CONF_CHANGE.hit();
            let change = ConfChange::decode(data).map_err(|error| Fatal::Entry {
                index,
                reason: format!("no conf change: {error}"),
            })?;
            batch.apply_conf_change(change, index)
        }
        _ => Err(Fatal::Entry {
            index,
            reason: format!("an entry of type {}", entry.r#type.unwrap_or_default()),
        }),
    }
}

/// Locks the lessor or the tokens, ignoring poison. They have no intermediate states, so a panic elsewhere leaves them
/// consistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The header of a reply. The API layer fills in the other fields.
pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

pub(crate) fn all_rows<R: Read>(rows: &R, family: Family) -> Result<Vec<(Bytes, Bytes)>, Fatal> {
    let mut found = Vec::new();
    let mut cursor = rows.scan(family, b"", None)?;
    while cursor.is_valid() {
        found.push((
            Bytes::copy_from_slice(cursor.key()),
            Bytes::copy_from_slice(cursor.value()),
        ));
        cursor.next()?;
    }
    Ok(found)
}

fn number_row<R: Read>(rows: &R, key: &[u8]) -> Result<u64, Fatal> {
    let Some(row) = rows.get(Family::Meta, key)? else {
        return Ok(0);
    };
    parse_meta_number(key, &row)
}

/// The number in a row of family `meta`.
pub(crate) fn parse_meta_number(key: &[u8], row: &[u8]) -> Result<u64, Fatal> {
    let bytes: [u8; 8] = row.try_into().map_err(|_| {
        let key = String::from_utf8_lossy(key);
        Fatal::Store(format!("the row {key} of family meta: {row:02x?}"))
    })?;
    Ok(u64::from_be_bytes(bytes))
}

fn version_row<R: Read>(rows: &R, family: Family, key: &[u8]) -> Result<Option<Version>, Fatal> {
    let Some(row) = rows.get(family, key)? else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&row);
    text.parse().map(Some).map_err(Fatal::Store)
}
