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
    cairnpb::History,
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
    request, site,
    version::{Downgrade, Version},
};

/// The keys of etcd's rows in family `meta`.
pub(crate) const CONSISTENT_INDEX_KEY: &[u8] = b"consistent_index";
pub(crate) const TERM_KEY: &[u8] = b"term";
pub(crate) const CONF_STATE_KEY: &[u8] = b"confState";
pub(crate) const STORAGE_VERSION_KEY: &[u8] = b"storageVersion";
/// The keys of etcd's rows in family `cluster`.
pub(crate) const CLUSTER_VERSION_KEY: &[u8] = b"clusterVersion";
pub(crate) const DOWNGRADE_KEY: &[u8] = b"downgrade";

/// A batch ends early once its rows and responses reach this size. Limiting the entries' size would not suffice: a
/// small entry can delete many keys, copy a long value, or have a long response. It is no more than plain puts make of a
/// batch of entries, because a batch is in memory several times on its way to disk, and each memtable overshoots by one.
const MAX_BATCH_BYTES: usize = 8 << 20;
/// A batch also ends early once it has this many puts. That is the capacity of the store's cache, so prefetched keys
/// are not evicted before they are used.
pub(crate) const MAX_BATCH_PUTS: usize = 32_768;

/// The settings that affect how entries are applied. Members of one cluster must agree on all but the member ID.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The ID of this member.
    pub member_id: u64,
    /// `--quota-backend-bytes`: 0 is etcd's default, less than 0 no quota.
    pub quota_bytes: i64,
    /// `--max-learners`.
    pub max_learners: usize,
    /// The shortest lease, in seconds: one and a half election timeouts, rounded up.
    pub min_lease_ttl: i64,
}

/// The log position of the last applied entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The raft index of the entry.
    pub index: u64,
    /// The raft term of the entry.
    pub term: u64,
}

/// The reply to a waiting caller.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The response to a range request that went through the log.
    Range(RangeResponse),
    /// The response to a put.
    Put(PutResponse),
    /// The response to a delete.
    DeleteRange(DeleteRangeResponse),
    /// The response to a transaction.
    Txn(TxnResponse),
    /// The response to a compaction. The old revisions are no longer readable; their rows are deleted later.
    Compaction(CompactionResponse),
    /// The response to a lease grant.
    LeaseGrant(LeaseGrantResponse),
    /// The response to a lease revocation, and the keys that it deleted.
    LeaseRevoke(LeaseRevokeResponse, Box<crate::Revoked>),
    /// Success without a response: for a lease checkpoint, or a change of a version or of a member's attributes. It
    /// also replaces a response with KeyValues that no caller waits for.
    Done,
    /// The response to an alarm request.
    Alarm(AlarmResponse),
    /// The members after a conf change.
    Members(Arc<Members>),
    /// The response to a request about users and roles.
    Auth(AuthReply),
}

/// What a conf change in the batch means for raft and for the transport.
#[derive(Clone, Debug, PartialEq)]
pub struct ConfChangeOutcome {
    /// The change for raft, or `None` when it was rejected and nothing changed.
    pub change: Option<ConfChange>,
    /// The change for the transport, or `None` when the conf change was rejected.
    pub member: Option<MemberChange>,
}

/// What a batch of entries did.
#[derive(Debug)]
pub struct Outcome<S> {
    /// The state after the batch.
    pub published: Arc<Published<S>>,
    /// The replies to callers, by request ID.
    pub replies: Vec<(u64, Result<Reply, Error>)>,
    /// Requests that were applied and left the store beyond its quota. The member raises the alarm, then returns
    /// `NoSpace` to these callers.
    pub over_quota_request_ids: Vec<u64>,
    /// The changes of keys, for watchers.
    pub changes: Changes,
    /// Conf changes, in order.
    pub conf_changes: Vec<ConfChangeOutcome>,
    /// If the batch scheduled a compaction, the hash to compute while that compaction runs.
    pub compaction_hash: Option<CompactionHash<S>>,
    /// Counts for metrics.
    pub counts: Counts,
    /// Whether the batch held a leader's first entry: everything of earlier terms is applied.
    pub term_began: bool,
    /// Whether this member was removed.
    pub removed_self: bool,
}

impl<S> Outcome<S> {
    /// The tail of `entries` that this batch did not apply because it ended early.
    pub fn rest_of<'a>(&self, entries: &'a [Entry]) -> &'a [Entry] {
        let is_applied = |entry: &Entry| entry.index() <= self.published.applied.index;
        &entries[entries.partition_point(is_applied)..]
    }
}

/// What [`Machine::replace`] changed.
#[derive(Debug)]
pub struct Replaced<S> {
    /// The state after the replacement.
    pub published: Arc<Published<S>>,
    /// The changes for the transport: how the members differ from the previous ones.
    pub members: Vec<MemberChange>,
    /// Whether this member was removed.
    pub removed_self: bool,
}

/// The state as readers see it.
#[derive(Clone, Debug)]
pub struct Published<S> {
    /// A snapshot of the key-value store.
    pub view: View<S>,
    /// The last entry that this state includes.
    pub applied: Applied,
    /// The members of the cluster.
    pub members: Arc<Members>,
    /// The raised alarms.
    pub alarms: Arc<Alarms>,
    /// The cluster's version; `None` until it is decided.
    pub cluster_version: Option<Version>,
    /// etcd's storage version; `None` until the cluster version reaches 3.6.
    pub storage_version: Option<Version>,
    /// The downgrade job.
    pub downgrade: Arc<Downgrade>,
    /// Users and roles.
    pub auth: Arc<Auth>,
    /// The history of this state, after those that it descends from.
    pub histories: Arc<Vec<History>>,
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
}

impl<E: Engine> Machine<E> {
    /// Opens the state that the engine holds. An empty engine is the state before the first
    /// entry.
    ///
    /// # Errors
    /// The engine fails, or a stored row is damaged.
    pub fn open(engine: Arc<E>, options: Options) -> Result<Self, Fatal> {
        let store = Store::open(engine)?;
        let published = load_published(store.view())?;
        let mut lessor = Lessor::new(options.min_lease_ttl);
        for row in lease_rows(published.view.snapshot())? {
            lessor.load(&row).map_err(Fatal::Store)?;
        }
        Ok(Self {
            has_auth_revision: has_auth_revision(published.view.snapshot())?,
            store,
            options,
            lessor: Arc::new(Mutex::new(lessor)),
            tokens: Arc::new(Mutex::new(Tokens::new(published.auth.is_enabled()))),
            published: Arc::new(published),
        })
    }

    /// Replaces the state by a later one of the same cluster: a snapshot from the leader, loaded into `engine`. The
    /// lessor is updated in place, so existing references to it stay valid.
    ///
    /// If this member is the leader, the TTLs of the leases restart at `now`. A member that installs a snapshot is
    /// never the leader.
    ///
    /// # Errors
    /// The engine fails, a row is damaged, or the new state is older than the current one, which then stays in place.
    pub fn replace(
        &mut self,
        engine: Arc<E>,
        now: Duration,
    ) -> Result<Replaced<E::Snapshot>, Fatal> {
        let store = Store::open(engine)?;
        let new_state = load_published(store.view())?;
        let old_state = Arc::clone(&self.published);
        if new_state.applied.index < old_state.applied.index {
            return Err(Fatal::Store(format!(
                "the state that is to replace this one ends at entry {}, and this one at {}",
                new_state.applied.index, old_state.applied.index
            )));
        }

        let snapshot = new_state.view.snapshot();
        let has_auth_revision = has_auth_revision(snapshot)?;
        let leases = lease_rows(snapshot)?;
        let mut lessor = lock(&self.lessor);
        lessor.replace(&leases, now).map_err(Fatal::Store)?;
        self.store.replace(store);
        drop(lessor);

        // As in etcd, tokens survive a snapshot, but here not one that hides a new password or a deleted user.
        let (old_auth, new_auth) = (&old_state.auth, &new_state.auth);
        let mut tokens = lock(&self.tokens);
        tokens.set_enabled(new_auth.is_enabled());
        tokens.retain_users(|user| old_auth.password_hash(user) == new_auth.password_hash(user));
        drop(tokens);
        self.has_auth_revision = has_auth_revision;
        self.published = Arc::new(new_state);
        self.republish();
        let members = &self.published.members;
        Ok(Replaced {
            members: old_state.members.changes_to(members),
            removed_self: members.is_removed(self.options.member_id),
            published: Arc::clone(&self.published),
        })
    }

    /// The state after the last batch.
    pub fn published(&self) -> Arc<Published<E::Snapshot>> {
        Arc::clone(&self.published)
    }

    /// The membership that raft starts with.
    pub fn conf_state(&self) -> ConfState {
        self.published.members.conf_state()
    }

    /// The lessor. Other threads lock it too, because keepalives and leader changes update the deadlines of leases.
    pub fn lessor(&self) -> Arc<Mutex<Lessor>> {
        Arc::clone(&self.lessor)
    }

    /// The simple tokens. Using a token renews it.
    pub fn tokens(&self) -> Arc<Mutex<Tokens>> {
        Arc::clone(&self.tokens)
    }

    /// The storage engine that holds the state.
    pub fn engine(&self) -> &E {
        self.store.engine()
    }

    /// Applies a batch of committed entries that follows the last batch. Entries that are already in the state are
    /// skipped: after a crash, the replay may start before the applied index.
    ///
    /// The batch ends early if it takes much memory, or has very many puts. [`Outcome::rest_of`] then returns the
    /// entries for the next call.
    ///
    /// `now` affects the deadlines of leases and never the data. `response_limit` returns the most bytes of key-values
    /// in the reply to a request, or `None` if no caller waits for it. A request that exceeds the limit is still applied,
    /// as on the other members, but its caller gets [`Error::AppliedWithoutResponse`].
    ///
    /// # Errors
    /// A client's mistake is never an error here. Any error is fatal.
    pub fn apply(
        &mut self,
        entries: &[Entry],
        now: Duration,
        response_limit: &dyn Fn(u64) -> Option<usize>,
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
            next_state: Published::clone(&self.published),
            now,
            response_limit,
            replies: Vec::with_capacity(entries.len()),
            over_quota_request_ids: Vec::new(),
            conf_changes: Vec::new(),
            counts: Counts::default(),
            term_began: false,
            removed_self: false,
        };

        // Like etcd, the first batch stores the auth revision, even though there are no users yet.
        if !self.has_auth_revision {
            batch.write_auth_revision()?;
        }

        for entry in entries {
            let position = Applied {
                index: entry.index.unwrap_or_default(),
                term: entry.term.unwrap_or_default(),
            };
            // A replay after a crash may repeat applied entries, but a gap in the log is fatal.
            if position.index <= batch.next_state.applied.index {
                continue;
            }
            if position.index != batch.next_state.applied.index + 1 {
                return Err(Fatal::Entry {
                    index: position.index,
                    reason: format!("entry {} was applied last", batch.next_state.applied.index),
                });
            }
            // No leader has the term 1. So a state of that term with a history was restored, also if etcdutl did it.
            if batch.next_state.applied.term <= 1 && position.term > 1 {
                batch.begin_history(0)?;
            }
            apply_entry(&mut batch, entry, position.index)?;
            batch.next_state.applied = position;
            if batch.writer.row_bytes() >= MAX_BATCH_BYTES || batch.writer.is_in_parts() {
                break;
            }
        }

        batch.write_applied()?;
        let Batch {
            writer,
            mut next_state,
            replies,
            over_quota_request_ids,
            conf_changes,
            counts,
            term_began,
            removed_self,
            ..
        } = batch;

        let committed = writer.commit()?;
        next_state.view = committed.view;
        self.published = Arc::new(next_state);
        // The batch has written the row if it was missing.
        self.has_auth_revision = true;
        Ok(Outcome {
            published: Arc::clone(&self.published),
            replies,
            over_quota_request_ids,
            changes: committed.changes,
            conf_changes,
            compaction_hash: committed.compaction_hash,
            counts,
            term_began,
            removed_self,
        })
    }

    /// Begins a sweep for the rows that a compaction deletes; see [`Store::begin_sweep`].
    pub fn begin_sweep(&self) -> Option<Sweep> {
        self.store.begin_sweep()
    }

    /// Applies one step of a sweep and publishes the result; see [`Store::apply_sweep`].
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

    /// The number of key versions that compactions have deleted since startup.
    pub fn compacted_rows(&self) -> u64 {
        self.store.compacted_rows()
    }

    /// Whether there is anything to compact.
    pub fn compaction_pending(&self) -> bool {
        self.store.compaction_pending()
    }

    /// Updates the store's size after a defragmentation of the engine, and makes that visible to readers.
    ///
    /// # Errors
    /// An engine error.
    pub fn record_defragmentation(&mut self) -> Result<(), Fatal> {
        self.store.record_defragmentation()?;
        self.republish();
        Ok(())
    }

    /// Gives readers a new read view of the engine; see [`Store::renew_snapshot`].
    ///
    /// # Errors
    /// An engine error.
    pub fn renew_snapshot(&mut self) -> Result<(), Fatal> {
        self.store.renew_snapshot()?;
        self.republish();
        Ok(())
    }

    /// Publishes the same state with the store's current view.
    fn republish(&mut self) {
        let mut next = Published::clone(&self.published);
        next.view = self.store.view();
        self.published = Arc::new(next);
    }
}

/// Returns the prefix of `entries` that fits into one batch, and the keys that it puts. The prefix ends with the entry
/// that reaches [`MAX_BATCH_PUTS`] puts.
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
pub(crate) fn load_published<S: Read>(view: View<S>) -> Result<Published<S>, Fatal> {
    let snapshot = view.snapshot();
    let members = all_rows(snapshot, Family::Members)?.into_iter();
    let removed_keys = all_rows(snapshot, Family::MembersRemoved)?.into_iter();
    let alarms = all_rows(snapshot, Family::Alarm)?.into_iter();
    let downgrade = match snapshot.get(Family::Cluster, DOWNGRADE_KEY)? {
        Some(row) => serde_json::from_slice(&row)
            .map_err(|error| Fatal::Store(format!("the row of the downgrade: {error}")))?,
        None => Downgrade::default(),
    };
    let removed_keys = removed_keys.map(|(key, _)| key);

    Ok(Published {
        auth: Arc::new(load_auth(snapshot)?),
        histories: Arc::new(site::read_histories(snapshot)?),
        applied: Applied {
            index: read_meta_number(snapshot, CONSISTENT_INDEX_KEY)?,
            term: read_meta_number(snapshot, TERM_KEY)?,
        },
        members: Arc::new(Members::load(members, removed_keys).map_err(Fatal::Store)?),
        alarms: Arc::new(Alarms::load(alarms.map(|(key, _)| key)).map_err(Fatal::Store)?),
        cluster_version: read_version(snapshot, Family::Cluster, CLUSTER_VERSION_KEY)?,
        storage_version: read_version(snapshot, Family::Meta, STORAGE_VERSION_KEY)?,
        downgrade: Arc::new(downgrade),
        view,
    })
}

pub(crate) fn load_auth<R: Read>(snapshot: &R) -> Result<Auth, Fatal> {
    Auth::load(
        all_rows(snapshot, Family::Auth)?.into_iter(),
        all_rows(snapshot, Family::AuthUsers)?.into_iter(),
        all_rows(snapshot, Family::AuthRoles)?.into_iter(),
    )
    .map_err(Fatal::Store)
}

pub(crate) fn lease_rows<R: Read>(snapshot: &R) -> Result<Vec<Bytes>, Fatal> {
    Ok(all_rows(snapshot, Family::Lease)?
        .into_iter()
        .map(|(_, row)| row)
        .collect())
}

fn has_auth_revision<R: Read>(snapshot: &R) -> Result<bool, Fatal> {
    Ok(snapshot.get(Family::Auth, auth::REVISION_KEY)?.is_some())
}

fn apply_entry<E: Engine>(
    batch: &mut Batch<'_, E>,
    entry: &Entry,
    index: u64,
) -> Result<(), Fatal> {
    let data = entry.data.clone().unwrap_or_default();
    match EntryType::try_from(entry.r#type.unwrap_or_default()) {
        // A new leader begins its term with an empty entry.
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

/// Reads all rows of a family into memory, as (key, value).
pub(crate) fn all_rows<R: Read>(
    snapshot: &R,
    family: Family,
) -> Result<Vec<(Bytes, Bytes)>, Fatal> {
    let mut pairs = Vec::new();
    let mut cursor = snapshot.scan(family, b"", None)?;
    while cursor.is_valid() {
        pairs.push((
            Bytes::copy_from_slice(cursor.key()),
            Bytes::copy_from_slice(cursor.value()),
        ));
        cursor.next()?;
    }
    Ok(pairs)
}

/// Reads a number from family `meta`. A missing row counts as 0.
fn read_meta_number<R: Read>(snapshot: &R, key: &[u8]) -> Result<u64, Fatal> {
    let Some(row) = snapshot.get(Family::Meta, key)? else {
        return Ok(0);
    };
    parse_meta_number(key, &row)
}

/// Parses the big-endian number in a row of family `meta`. `key` is only for the error message.
pub(crate) fn parse_meta_number(key: &[u8], row: &[u8]) -> Result<u64, Fatal> {
    let bytes: [u8; 8] = row.try_into().map_err(|_| {
        let key = String::from_utf8_lossy(key);
        Fatal::Store(format!("the row {key} of family meta: {row:02x?}"))
    })?;
    Ok(u64::from_be_bytes(bytes))
}

fn read_version<R: Read>(
    snapshot: &R,
    family: Family,
    key: &[u8],
) -> Result<Option<Version>, Fatal> {
    let Some(row) = snapshot.get(family, key)? else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&row);
    text.parse().map(Some).map_err(Fatal::Store)
}
