//! What the state of a standby and of its primary need: the effect of a fence, the forks that led to a state, and
//! answers without a log. The crate `succession` explains fences and forks.

use std::{sync::Mutex, time::Duration};

use mvcc::{Family, Read, View};
use proto::{
    cairnpb::{Fork, History},
    etcdserverpb::{AlarmResponse, InternalRaftRequest, alarm_request::AlarmAction},
};
use succession::Fence;

use crate::{
    AuthInfo, Error, Fatal, Published, Reply, Tokens,
    apply::uses_store,
    auth::{self, TokenChange},
    machine::{header, load_auth, lock},
    replica::read_leases,
};

/// The row of family `cluster` with the forks, as JSON. etcd keeps it, and ignores it.
pub(crate) const FORKS_KEY: &[u8] = b"cairnForks";
/// The same for the histories. Only a cluster that has had a site name or a reader of its journal has it.
pub(crate) const HISTORIES_KEY: &[u8] = b"cairnHistories";

/// Whether a request changes keys, leases or users, or reads keys through the log.
pub fn uses_data(request: &InternalRaftRequest) -> bool {
    uses_store(request)
        || request.lease_checkpoint.is_some()
        || (auth::is_auth_request(request) && !is_auth_read(request))
}

/// Whether a fence rejects a request. The data is frozen, and of two fences the first wins.
pub(crate) fn is_blocked_by(fence: Fence, request: &InternalRaftRequest) -> bool {
    let raised = request
        .alarm
        .filter(|alarm| alarm.action == AlarmAction::Activate as i32)
        .and_then(|alarm| Fence::of_site_alarm(alarm.alarm, alarm.member_id));
    uses_data(request) || raised.is_some_and(|raised| raised != fence)
}

fn is_auth_read(request: &InternalRaftRequest) -> bool {
    request.authenticate.is_some()
        || request.auth_status.is_some()
        || request.auth_user_get.is_some()
        || request.auth_user_list.is_some()
        || request.auth_role_get.is_some()
        || request.auth_role_list.is_some()
}

/// Answers a request that etcd sends through the log although it changes no data. A login gets a token that only this
/// member knows. `None` for any other request.
pub fn answer_locally<S: Read>(
    state: &Published<S>,
    caller: &AuthInfo,
    request: &InternalRaftRequest,
    (tokens, now): (&Mutex<Tokens>, Duration),
) -> Option<Result<Reply, Error>> {
    let header = header(state.view.revision());
    if let Some(alarm) = request.alarm
        && alarm.action == AlarmAction::Get as i32
    {
        let alarms = state.alarms.of(alarm.alarm);
        return Some(Ok(Reply::Alarm(AlarmResponse { header, alarms })));
    }
    is_auth_read(request).then(|| {
        state.auth.check_admin_request(caller, request)?;
        // None of these requests names a lease.
        state.auth.check(caller, request, &|_, _| Ok(None))?;
        let next_index = state.applied.index + 1;
        let outcome = auth::apply(&mut state.auth.clone(), request, next_index, header)?;
        if let Some(TokenChange::Assign { token, user }) = outcome.token_change {
            lock(tokens).assign(&token, &user, now);
        }
        Ok(Reply::Auth(outcome.reply))
    })
}

/// A checksum that distinguishes the states of one log that have the same revision. It reads no keys.
///
/// # Errors
/// The engine fails.
pub fn digest<S: Read>(view: &View<S>) -> Result<u32, Fatal> {
    let auth = load_auth(view.snapshot())?;
    let totals = [
        view.compact_revision(),
        view.key_count().cast_signed(),
        auth.revision().cast_signed(),
        auth.is_enabled().into(),
    ];
    let leases = read_leases(view.snapshot())?;
    let numbers = leases.into_iter().flat_map(|(id, ttl)| [id, ttl]);
    Ok(numbers.chain(totals).fold(0, |crc, number| {
        crc32c::crc32c_append(crc, &number.to_be_bytes())
    }))
}

/// The forks that led to a state, the oldest first.
///
/// # Errors
/// The engine fails, or the row is damaged.
pub fn forks<S: Read>(view: &View<S>) -> Result<Vec<Fork>, Fatal> {
    let Some(row) = view.snapshot().get(Family::Cluster, FORKS_KEY)? else {
        return Ok(Vec::new());
    };
    serde_json::from_slice(&row)
        .map_err(|error| Fatal::Store(format!("the row of the forks: {error}")))
}

/// The histories in a state. An unreadable row counts as missing: the history then gets a new ID, which replaces no copy.
///
/// # Errors
/// The engine fails.
pub fn read_histories(rows: &impl Read) -> Result<Vec<History>, Fatal> {
    let row = rows.get(Family::Cluster, HISTORIES_KEY)?;
    Ok(row
        .and_then(|row| serde_json::from_slice(&row).ok())
        .unwrap_or_default())
}
