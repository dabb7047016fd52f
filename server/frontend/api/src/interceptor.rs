//! Limits and the audit stream, around each call. Without `--cairn-limits-file` and an audit output there is no
//! [`Interceptor`], and a call pays one branch.
//!
//! `description.rs` says what each request does, and `services.rs` wraps the services. KV calls and watchers use
//! [`Call`] themselves. Lease renewals and health checks are not intercepted: a limit must not cost a client its locks.
//! For the same reason, no limit holds back the check of a small lease.

mod description;
mod refusal;
mod services;

use std::{sync::Arc, time::Instant};

use audit::{Audit, Operation, OperationKind, Record};
use limiter::{Account, Demand, Held, Limiter, Permit, Subject};
use rest::Forwarded;
use state::Error;
use tonic::{Code, Request, Status};

use self::description::Description;
pub(crate) use self::{
    description::{Describe, Outcome},
    services::Intercepted,
};
use crate::{
    Caller, CommonName, Permissions, Remote, deadline,
    methods::{CODES, METHODS},
};

/// The metadata in which a client that serves others, such as `cairn mcp`, names its caller. It is only recorded.
pub(crate) const ON_BEHALF_OF: &str = "cairn-on-behalf-of-bin";
/// Maximum size of that name in a record.
const MAX_ON_BEHALF_OF_BYTES: usize = 1024;
/// Listing the keys of a lease with this many keys costs about as much as renewing it.
const SMALL_LEASE_KEYS: usize = 16;
/// What a key takes besides its name and its value, at most: revisions, version, lease and field tags.
const KEY_OVERHEAD: usize = 48;
/// The errors of a caller that lacks the identity or the permission.
const DENIED: [Error; 3] = [
    Error::PermissionDenied,
    Error::InvalidAuthToken,
    Error::UserEmpty,
];

/// After these codes a call has had no effect. After a timeout or a cancellation that is unknown.
const REJECTED: [Code; 7] = [
    Code::InvalidArgument,
    Code::NotFound,
    Code::PermissionDenied,
    Code::ResourceExhausted,
    Code::FailedPrecondition,
    Code::OutOfRange,
    Code::Unauthenticated,
];

/// The limits and the audit stream of a member. At least one of them is set.
#[derive(Clone)]
pub struct Interceptor {
    /// With `--cairn-limits-file`.
    pub limiter: Option<Arc<Limiter>>,
    /// With an audit output.
    pub audit: Option<Arc<Audit>>,
}

/// Where a call comes from.
#[derive(Clone)]
pub(crate) struct Source {
    pub caller: Caller,
    pub remote: Option<Remote>,
    /// The connection's certificate. Unlike the caller's, it is known without authentication, and on the JSON gateway.
    pub certificate: Option<CommonName>,
    pub is_rest: bool,
    pub deadline: Option<tokio::time::Instant>,
    pub on_behalf_of: Option<String>,
}

impl Source {
    /// The source of a call through the router. `None` without an interceptor.
    pub fn from_request<B: Permissions, T>(backend: &B, request: &Request<T>) -> Option<Box<Self>> {
        backend.interceptor()?;
        let forwarded = request.extensions().get::<Forwarded>();
        let connection = forwarded.map_or(request.extensions(), |forwarded| &forwarded.0);
        let timeout = request.metadata().get(deadline::TIMEOUT);
        let on_behalf_of = request.metadata().get_bin(ON_BEHALF_OF).and_then(|name| {
            let mut name = name.to_bytes().ok()?;
            name.truncate(MAX_ON_BEHALF_OF_BYTES);
            Some(String::from_utf8_lossy(&name).into_owned())
        });
        Some(Box::new(Self {
            caller: Caller::for_stream(request),
            remote: connection.get().copied(),
            certificate: connection.get().cloned(),
            is_rest: forwarded.is_some(),
            deadline: timeout.and_then(|timeout| deadline::parse(timeout.as_bytes())),
            on_behalf_of,
        }))
    }

    /// The account that the call counts for.
    fn subject(&self, user: Option<&str>) -> Subject {
        let certificate = self.certificate.as_ref().map(|name| name.0.clone());
        match user.map(Arc::from).or(certificate) {
            Some(name) => Subject::User(name),
            None => Subject::Address(self.remote.map(|remote| remote.0.ip().to_canonical())),
        }
    }

    /// Runs a grant that the server makes for the caller inside another call, within the caller's limit of leases. The
    /// lease counts even if that call fails afterwards.
    pub async fn count_grant<B: Permissions>(
        &self,
        backend: &B,
        grant: impl Future<Output = Result<i64, Status>>,
    ) -> Result<i64, Status> {
        let Some(limiter) = backend
            .interceptor()
            .and_then(|interceptor| interceptor.limiter.as_ref())
        else {
            return grant.await;
        };
        let user = backend.user_name(&self.caller).await;
        let held = limiter
            .client(self.subject(user.as_deref()))
            .hold_lease()
            .map_err(|refused| refusal::to_status(&refused))?;
        let id = grant.await?;
        limiter.leases().insert(id, held);
        Ok(id)
    }
}

/// An intercepted call. It is recorded when it is dropped, also after a disconnect: the write may still be applied.
pub(crate) struct Call {
    interceptor: Interceptor,
    source: Box<Source>,
    /// The index in [`METHODS`].
    method: usize,
    description: Description,
    user: Option<String>,
    began: Instant,
    /// Whether it was admitted, and its caller is authenticated, if that is required.
    may_have_effect: bool,
    permit: Option<Permit>,
    /// What its new lease or watcher counts for.
    held: Vec<Held>,
    /// The revision of its response, or its error.
    outcome: Option<Result<i64, (Code, String)>>,
}

impl Call {
    /// Waits until a call may run. `None` without an interceptor.
    ///
    /// # Errors
    /// A limit refuses it, or its record could be lost.
    pub async fn begin<B: Permissions>(
        backend: &B,
        source: Option<Box<Source>>,
        method: usize,
        request: &impl Describe,
    ) -> Result<Option<Box<Self>>, Status> {
        let (Some(source), Some(interceptor)) = (source, backend.interceptor()) else {
            return Ok(None);
        };
        let mut call = Box::new(Self {
            interceptor: interceptor.clone(),
            source,
            method,
            description: request.describe(),
            user: None,
            began: Instant::now(),
            may_have_effect: false,
            permit: None,
            held: Vec::new(),
            outcome: None,
        });
        // Boxed: the future would enlarge all calls, also without an interceptor.
        match Box::pin(call.admit(backend, request.encoded_len())).await {
            Ok(()) => Ok(Some(call)),
            Err(status) => {
                call.outcome = Some(Err((status.code(), status.message().to_owned())));
                Err(status)
            }
        }
    }

    async fn admit<B: Permissions>(&mut self, backend: &B, bytes: usize) -> Result<(), Status> {
        let _counted = backend.budget().hold_request(bytes);
        // A client that logs in again may still send its old token.
        if !self.description.is_login {
            self.user = backend.user_name(&self.source.caller).await;
        }
        let is_cheap_lease_read = |(id, lists_keys): (i64, bool)| {
            !lists_keys || backend.has_few_keys(id, SMALL_LEASE_KEYS)
        };
        if let Some(limiter) = self.interceptor.limiter.clone()
            && !self
                .description
                .inspected_lease
                .is_some_and(is_cheap_lease_read)
        {
            self.wait_for_limits(backend, &limiter, bytes)
                .await
                .map_err(|refused| refusal::to_status(&refused))?;
        }
        let audit = self.interceptor.audit.as_ref();
        if audit.is_some_and(|audit| self.is_recorded(audit) && audit.must_refuse()) {
            // It has no effect, and its record would take the space of the calls that are running.
            self.interceptor.audit = None;
            return Err(Status::unavailable(
                "cairn: the audit stream of this member is behind, and --cairn-audit-required is set: see its log",
            ));
        }
        self.may_have_effect = self.user.is_some() || !backend.needs_credentials();
        Ok(())
    }

    async fn wait_for_limits<B: Permissions>(
        &mut self,
        backend: &B,
        limiter: &Limiter,
        bytes: usize,
    ) -> Result<(), limiter::Refusal> {
        let description = &self.description;
        let user = self.user.as_deref();
        // A caller cannot use up, or learn the size of, a prefix that it has no permission for.
        let counts_for = |prefix: &[u8], operation: &Operation| {
            let is_write = operation.is_write();
            overlaps(operation, prefix)
                && backend.is_permitted(user, is_write, &operation.key, &operation.range_end)
        };

        let operations = &description.operations;
        let growth = |prefix: &[u8]| {
            let puts = operations
                .iter()
                .filter(|operation| operation.value.is_some() && counts_for(prefix, operation));
            added_bytes(backend, puts)
        };
        let scanned = description.scans.iter().map(|scan| {
            backend
                .key_count_at_most(&scan.key, &scan.range_end)
                .min(scan.max_keys)
        });

        let demand = Demand {
            client: limiter.client(self.source.subject(user)),
            prefixes: limiter.prefixes(|prefix| {
                operations
                    .iter()
                    .any(|operation| counts_for(prefix, operation))
            }),
            bytes,
            operations: operations.len(),
            scanned_keys: scanned.sum(),
            is_short: description.is_short,
            is_write: !description.is_read,
            deadline: self.source.deadline,
            growth: &growth,
        };
        let permit = limiter.admit(demand).await?;

        let is_watch = operations
            .first()
            .is_some_and(|operation| operation.kind == OperationKind::Watch);
        let held: Result<Vec<Held>, _> = if is_watch {
            permit.accounts().map(Account::hold_watch).collect()
        } else if description.is_grant {
            permit.accounts().take(1).map(Account::hold_lease).collect()
        } else {
            Ok(Vec::new())
        };
        self.held = held?;
        self.permit = Some(permit);
        Ok(())
    }

    /// The accounts that the responses of a stream count for: the caller's, then those of prefixes.
    pub fn accounts(&self) -> Vec<Arc<Account>> {
        self.permit
            .iter()
            .flat_map(Permit::accounts)
            .cloned()
            .collect()
    }

    /// Ends the call. A new watcher counts until the result is dropped.
    pub fn end<R: Outcome>(mut self: Box<Self>, reply: Result<&R, &Status>) -> Vec<Held> {
        if let Some(permit) = self.permit.take() {
            permit.finish(reply.map_or(0, Outcome::bytes));
        }
        let reply = reply.map_err(|status| (status.code(), status.message().to_owned()));
        if let Ok(reply) = reply {
            reply.add_to_description(&mut self.description);
            if let (Some(limiter), Some(id)) = (&self.interceptor.limiter, self.description.lease) {
                match self.held.pop() {
                    Some(held) => limiter.leases().insert(id, held),
                    None => limiter.leases().remove(id),
                }
            }
        }
        self.outcome = Some(reply.map(Outcome::revision));
        std::mem::take(&mut self.held)
    }

    fn is_recorded(&self, audit: &Audit) -> bool {
        let is_denied = match &self.outcome {
            Some(Err((_, text))) => DENIED.iter().any(|error| error.text() == text),
            _ => false,
        };
        !self.description.is_read || audit.settings().reads || is_denied
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let audit = self.interceptor.audit.as_ref();
        let Some(audit) = audit.filter(|audit| self.is_recorded(audit)) else {
            return;
        };
        let (code, error, revision) = match &self.outcome {
            Some(Ok(revision)) => (Code::Ok, None, *revision),
            Some(Err((code, text))) => (*code, Some(text.as_str()), 0),
            None => (
                Code::Cancelled,
                Some("the call was interrupted before its result"),
                0,
            ),
        };

        let (service, method, _) = METHODS[self.method];
        audit.record(&Record {
            user: self.user.as_deref(),
            certificate: self.source.certificate.as_ref().map(|name| &*name.0),
            on_behalf_of: self.source.on_behalf_of.as_deref(),
            address: self.source.remote.map(|remote| remote.0),
            is_rest: self.source.is_rest,
            service: service.rsplit('.').next().unwrap_or(service),
            method,
            operations: &self.description.operations,
            details: &self.description.details,
            code: CODES[code as usize],
            error,
            is_rejected: !self.may_have_effect || REJECTED.contains(&code),
            revision,
            took: self.began.elapsed(),
        });
    }
}

/// Whether an operation can use a key with this prefix.
fn overlaps(operation: &Operation, prefix: &[u8]) -> bool {
    let key = &operation.key[..];
    let end = &operation.range_end[..];
    key.starts_with(prefix) || (key < prefix && (end == b"\0" || end > prefix))
}

/// The bytes that puts can add. A key that is in both branches of a transaction counts once. A value that does not grow
/// adds none, so it can be written at the limit.
fn added_bytes<'a, B: Permissions>(backend: &B, puts: impl Iterator<Item = &'a Operation>) -> u64 {
    let key_and_length = |put: &'a Operation| {
        (
            &put.key[..],
            put.value.as_ref().map_or(0, |value| value.len()),
        )
    };
    let mut puts: Vec<(&[u8], usize)> = puts.map(key_and_length).collect();
    puts.sort_unstable_by(|a, b| b.cmp(a));
    puts.dedup_by_key(|(key, _)| *key);
    puts.into_iter()
        .map(|(key, length)| match backend.value_length(key) {
            Some(old_length) => length.saturating_sub(old_length),
            None => key.len() + length + KEY_OVERHEAD,
        })
        .sum::<usize>() as u64
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::RangeRequest;

    use super::{description::operation, *};

    #[test]
    fn limit_shortens_only_unfiltered_scans_in_key_order() {
        let scanned = |change: fn(&mut RangeRequest)| {
            let mut request = RangeRequest {
                range_end: "z".into(),
                limit: 5,
                ..RangeRequest::default()
            };
            change(&mut request);
            request.describe().scans.first().map(|scan| scan.max_keys)
        };
        assert_eq!(scanned(|_| {}), Some(5));
        assert_eq!(scanned(|r| r.limit = 0), Some(u64::MAX));
        assert_eq!(scanned(|r| r.min_mod_revision = 9), Some(u64::MAX));
        assert_eq!(scanned(|r| r.sort_target = 2), Some(u64::MAX));
        assert_eq!(scanned(|r| r.count_only = true), None);
        assert_eq!(scanned(|r| r.range_end.clear()), None);
    }

    #[test]
    fn range_counts_for_overlapping_prefixes() {
        for (key, end, expected) in [
            ("b/1", "", true),
            ("b/", "b0", true),
            ("b", "", false),
            ("a", "b/", false),
            ("a", "b/1", true),
            ("a", "z", true),
            ("a", "\0", true),
            ("b0", "\0", false),
        ] {
            let range = operation(OperationKind::Get, &key.into(), &end.into());
            assert_eq!(overlaps(&range, b"b/"), expected, "{key} {end}");
        }
    }
}
