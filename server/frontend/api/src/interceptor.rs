//! Applies limits, writes the audit stream and counts traffic around each call. Without `--cairn-limits-file`, an audit
//! output and a running `cairn top`, the only cost for a call is the check in [`weight_if_intercepted`].
//!
//! `description.rs` describes what each request does, and `services.rs` wraps the services. KV calls and watchers use
//! [`Call`] directly. Health checks and lease renewals are not intercepted, because a delayed renewal could make a
//! client lose its locks. For the same reason, no limit delays reading the TTL of a lease with few keys.

mod description;
mod grant;
mod refusal;
mod services;

use std::{sync::Arc, time::Instant};

use audit::{Audit, Operation, OperationKind, Record};
use limiter::{Account, AdmissionRequest, LimitSlot, Limiter, Permit, Subject};
use proto::ON_BEHALF_OF;
use rest::Forwarded;
use state::Error;
use tonic::{Code, Request, Status};

use self::description::Description;
pub(crate) use self::{
    description::{Describe, DescribeResponse},
    grant::grant_lease,
    services::Intercepted,
};
use crate::{
    AuthBackend, Caller, CommonName, Meter, Remote, deadline,
    methods::{CODES, METHODS, Method},
    traffic::EndedCall,
};

/// Maximum size of the [`ON_BEHALF_OF`] name in an audit record.
const MAX_ON_BEHALF_OF_BYTES: usize = 1024;
/// Listing up to this many keys of a lease costs about as much as renewing the lease, so no limit applies to it.
const SMALL_LEASE_KEYS: usize = 16;
/// Maximum bytes that a stored key needs besides its name and value: revisions, version, lease and field tags.
const KEY_OVERHEAD: usize = 48;
/// The errors of a caller that lacks the identity or the permission.
const ACCESS_DENIED_ERRORS: [Error; 3] = [
    Error::PermissionDenied,
    Error::InvalidAuthToken,
    Error::UserEmpty,
];

/// A call that fails with one of these codes has had no effect. After a timeout or a cancellation, it may have had one.
const REJECTION_CODES: [Code; 7] = [
    Code::InvalidArgument,
    Code::NotFound,
    Code::PermissionDenied,
    Code::ResourceExhausted,
    Code::FailedPrecondition,
    Code::OutOfRange,
    Code::Unauthenticated,
];

/// The limits and the audit stream of a member.
#[derive(Clone, Default)]
pub struct Interceptor {
    /// Set if `--cairn-limits-file` is given.
    pub limiter: Option<Arc<Limiter>>,
    /// Set if an audit output is configured.
    pub audit: Option<Arc<Audit>>,
}

/// `None` if the next call is not intercepted. Otherwise its weight in the samples of traffic, which may be 0.
pub(crate) fn weight_if_intercepted<B: AuthBackend>(backend: &B) -> Option<u64> {
    let weight = backend.meter().traffic.next_weight();
    (weight > 0 || backend.interceptor().is_some()).then_some(weight)
}

/// The identity and connection of a call's client, for limits and audit records.
#[derive(Clone)]
pub(crate) struct ClientInfo {
    pub caller: Caller,
    pub remote: Option<Remote>,
    /// The common name of the connection's certificate. Unlike the name in `caller`, it is also set while
    /// authentication is disabled, and for calls through the JSON gateway.
    pub certificate_name: Option<CommonName>,
    pub is_rest: bool,
    pub deadline: Option<tokio::time::Instant>,
    pub on_behalf_of: Option<String>,
    /// For how many calls this one counts in samples of traffic.
    pub weight: u64,
}

impl ClientInfo {
    /// Extracts the client's details from a tonic request. `None` if calls are not intercepted.
    pub fn from_request<B: AuthBackend, T>(backend: &B, request: &Request<T>) -> Option<Box<Self>> {
        let weight = weight_if_intercepted(backend)?;
        // For a call through the JSON gateway, the connection's details are in the original HTTP request.
        let forwarded = request.extensions().get::<Forwarded>();
        let connection_details =
            forwarded.map_or(request.extensions(), |Forwarded(original)| original);
        let timeout = request.metadata().get(deadline::TIMEOUT_HEADER);
        let on_behalf_of = request.metadata().get_bin(ON_BEHALF_OF).and_then(|name| {
            let mut name = name.to_bytes().ok()?;
            name.truncate(MAX_ON_BEHALF_OF_BYTES);
            Some(String::from_utf8_lossy(&name).into_owned())
        });
        Some(Box::new(Self {
            caller: Caller::from_request(request),
            remote: connection_details.get().copied(),
            certificate_name: connection_details.get().cloned(),
            is_rest: forwarded.is_some(),
            deadline: timeout.and_then(|timeout| deadline::from_timeout_header(timeout.as_bytes())),
            on_behalf_of,
            weight,
        }))
    }

    /// The client whose limits apply to the call: the user, else the certificate's name, else the IP address.
    fn subject(&self, user: Option<&str>) -> Subject {
        let certificate_name = self
            .certificate_name
            .as_ref()
            .map(|CommonName(name)| name.clone());
        match user.map(Arc::from).or(certificate_name) {
            Some(name) => Subject::User(name),
            None => Subject::Address(
                self.remote
                    .map(|Remote(address)| address.ip().to_canonical()),
            ),
        }
    }
}

/// An intercepted call. Its audit record is written on drop, so that a call whose client disconnects is recorded too:
/// its write may still be applied.
pub(crate) struct Call {
    interceptor: Interceptor,
    /// Set if the call counts in samples of traffic.
    sampling_meter: Option<Arc<Meter>>,
    response_bytes: usize,
    client_info: Box<ClientInfo>,
    /// The index in [`METHODS`].
    method: usize,
    description: Description,
    user: Option<String>,
    began: Instant,
    /// Whether the call was admitted and, if authentication is enabled, has a valid user.
    may_have_effect: bool,
    permit: Option<Permit>,
    /// The call's new watcher, counted toward the limits of each account.
    limit_slots: Vec<LimitSlot>,
    /// The response's revision, or the error's code and message; `None` until the call ends.
    outcome: Option<Result<i64, (Code, String)>>,
}

impl Call {
    /// Waits until the limits allow the call to run. Returns `None` if the call is not intercepted.
    ///
    /// # Errors
    /// A limit refuses the call, or auditing is required and the call's record could be lost.
    pub async fn begin<B: AuthBackend>(
        backend: &B,
        client_info: Option<Box<ClientInfo>>,
        method: usize,
        request: &impl Describe,
    ) -> Result<Option<Box<Self>>, Status> {
        let Some(client_info) = client_info else {
            return Ok(None);
        };
        let mut call = Box::new(Self {
            interceptor: backend.interceptor().cloned().unwrap_or_default(),
            sampling_meter: (client_info.weight > 0).then(|| Arc::clone(backend.meter())),
            response_bytes: 0,
            client_info,
            method,
            description: request.describe(),
            user: None,
            began: Instant::now(),
            may_have_effect: false,
            permit: None,
            limit_slots: Vec::new(),
            outcome: None,
        });
        // Box this large future. Inline, it would enlarge the future of every call, intercepted or not.
        match Box::pin(call.admit(backend, request.encoded_len())).await {
            Ok(()) => Ok(Some(call)),
            Err(status) => {
                call.outcome = Some(Err((status.code(), status.message().to_owned())));
                Err(status)
            }
        }
    }

    /// Resolves the user, waits for the limits, and checks that the audit stream can take the call's record.
    async fn admit<B: AuthBackend>(
        &mut self,
        backend: &B,
        request_bytes: usize,
    ) -> Result<(), Status> {
        // A login has no user yet, even if the client still sends its old token.
        if !self.description.is_login {
            self.user = backend.user_name(&self.client_info.caller).await;
        }
        let client = self.client_info.caller.client();
        let _memory_hold = backend.budget().hold_request(client, request_bytes);
        // Limits do not apply to cheap lease reads, because a delay could make a client lose its locks.
        let is_cheap_lease_read = |(id, lists_keys): (i64, bool)| {
            !lists_keys || backend.has_few_keys(id, SMALL_LEASE_KEYS)
        };
        if let Some(limiter) = self.interceptor.limiter.clone()
            && !self
                .description
                .inspected_lease
                .is_some_and(is_cheap_lease_read)
        {
            self.wait_for_limits(backend, &limiter, request_bytes)
                .await
                .map_err(|refused| refusal::to_status(&refused))?;
            // As in etcd, the backend checks the quota before the permission. A forbidden put could raise NOSPACE for all.
            let is_forbidden = |operation: &Operation| {
                operation.kind == OperationKind::Put
                    && !backend.is_permitted(self.user.as_deref(), true, &operation.key, &[])
            };
            if !self.description.is_read
                && backend.room().is_scarce()
                && let Some(put) = self
                    .description
                    .operations
                    .iter()
                    .find(|operation| is_forbidden(operation))
            {
                if self.user.is_none() {
                    // This error makes a client with an old token log in again.
                    let permit = backend
                        .permit_read(&self.client_info.caller, &put.key, &[])
                        .await;
                    permit.map_err(crate::status::from_error)?;
                }
                return Err(crate::status::from_error(state::Error::PermissionDenied));
            }
        }
        let audit = self.interceptor.audit.as_ref();
        if audit.is_some_and(|audit| self.is_recorded(audit) && audit.must_refuse_calls()) {
            // Do not record the refused call: it has no effect, and running calls need the remaining queue space.
            self.interceptor.audit = None;
            return Err(Status::unavailable(
                "cairn: the audit stream of this member is behind, and --cairn-audit-required is set: see its log",
            ));
        }
        // With authentication enabled, the backend rejects a call that has no valid user.
        self.may_have_effect = self.user.is_some() || !backend.needs_credentials();
        Ok(())
    }

    /// Waits until the limits of the caller and of the affected prefixes admit the call.
    async fn wait_for_limits<B: AuthBackend>(
        &mut self,
        backend: &B,
        limiter: &Limiter,
        bytes: usize,
    ) -> Result<(), limiter::Refusal> {
        let description = &self.description;
        let user = self.user.as_deref();
        // An operation counts toward a prefix only if the caller has permission for it. Otherwise any caller could use
        // up the prefix's limits, or learn its size.
        let counts_toward_prefix = |prefix: &[u8], operation: &Operation| {
            let is_write = operation.is_write();
            overlaps(operation, prefix)
                && backend.is_permitted(user, is_write, &operation.key, &operation.range_end)
        };

        let operations = &description.operations;
        let added_bytes_under = |prefix: &[u8]| {
            let puts = operations.iter().filter(|operation| {
                operation.value.is_some() && counts_toward_prefix(prefix, operation)
            });
            let old_length = |key: &[u8]| {
                backend
                    .value_length(key)
                    .filter(|_| !description.puts_new_key)
            };
            added_bytes(old_length, puts)
        };
        let keys_per_scan = description.scans.iter().map(|scan| {
            backend
                .key_count_at_most(&scan.key, &scan.range_end)
                .min(scan.max_keys)
        });

        let admission_request = AdmissionRequest {
            client: limiter.client_account(self.client_info.subject(user)),
            connection: self.client_info.caller.client(),
            prefixes: limiter.prefix_accounts(|prefix| {
                operations
                    .iter()
                    .any(|operation| counts_toward_prefix(prefix, operation))
            }),
            bytes,
            operations: operations.len(),
            scanned_keys: keys_per_scan.sum(),
            is_concurrency_limited: description.is_concurrency_limited,
            is_write: !description.is_read,
            deadline: self.client_info.deadline,
            added_bytes_under: &added_bytes_under,
        };
        let mut permit = limiter.admit(admission_request).await?;
        if !description.is_read {
            let written_under = |prefix: &[u8]| {
                let puts = operations.iter().filter(|operation| {
                    operation.kind == OperationKind::Put && counts_toward_prefix(prefix, operation)
                });
                puts.map(|put| written_bytes(backend, put)).sum()
            };
            limiter.reserve_room(&mut permit, backend.room(), &written_under)?;
        }

        // A new watcher counts toward all accounts.
        let is_watch = operations
            .first()
            .is_some_and(|operation| operation.kind == OperationKind::Watch);
        let limit_slots: Result<Vec<LimitSlot>, _> = if is_watch {
            permit.accounts().map(Account::hold_watch).collect()
        } else {
            Ok(Vec::new())
        };
        self.limit_slots = limit_slots?;
        self.permit = Some(permit);
        Ok(())
    }

    /// The accounts that a stream's responses are charged to: first the caller's, then those of the prefixes.
    pub fn accounts(&self) -> Vec<Arc<Account>> {
        self.permit
            .iter()
            .flat_map(Permit::accounts)
            .cloned()
            .collect()
    }

    /// Ends the call and records its outcome. Returns the slots of a new watcher, which count until they are dropped.
    pub fn end<R: DescribeResponse>(
        mut self: Box<Self>,
        reply: Result<&R, &Status>,
    ) -> Vec<LimitSlot> {
        self.response_bytes = reply.map_or(0, DescribeResponse::size_in_bytes);
        if let Some(permit) = self.permit.take() {
            permit.finish(self.response_bytes);
        }
        let reply = reply.map_err(|status| (status.code(), status.message().to_owned()));
        if let Ok(reply) = reply {
            reply.add_to_description(&mut self.description);
            if let (Some(limiter), Some(id)) = (&self.interceptor.limiter, self.description.lease)
                && !self.description.is_lease_grant
            {
                limiter.leases().remove(id);
            }
        }
        self.outcome = Some(reply.map(DescribeResponse::revision));
        std::mem::take(&mut self.limit_slots)
    }

    /// Whether the call gets an audit record. Writes and denied calls always do, other reads only if configured.
    fn is_recorded(&self, audit: &Audit) -> bool {
        let is_denied = match &self.outcome {
            Some(Err((_, message))) => ACCESS_DENIED_ERRORS
                .iter()
                .any(|error| error.text() == message),
            _ => false,
        };
        !self.description.is_read || audit.settings().reads || is_denied
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(meter) = &self.sampling_meter {
            meter.traffic.count(&EndedCall {
                weight: self.client_info.weight,
                client: self.client_info.subject(self.user.as_deref()),
                address: self.client_info.remote.map(|Remote(address)| address),
                operations: &self.description.operations,
                is_read: self.description.is_read,
                response_bytes: self.response_bytes,
                has_failed: matches!(self.outcome, Some(Err(_))),
            });
        }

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

        let Method {
            service,
            name: method,
            ..
        } = METHODS[self.method];
        audit.record(&Record {
            user: self.user.as_deref(),
            certificate: self
                .client_info
                .certificate_name
                .as_ref()
                .map(|name| &*name.0),
            on_behalf_of: self.client_info.on_behalf_of.as_deref(),
            address: self.client_info.remote.map(|Remote(address)| address),
            is_rest: self.client_info.is_rest,
            // The service name without its protobuf package.
            service: service.rsplit('.').next().unwrap_or(service),
            method,
            operations: &self.description.operations,
            details: &self.description.details,
            code: CODES[code as usize],
            error,
            is_rejected: !self.may_have_effect || REJECTION_CODES.contains(&code),
            revision,
            took: self.began.elapsed(),
        });
    }
}

/// Whether an operation's key range can contain a key with this prefix.
fn overlaps(operation: &Operation, prefix: &[u8]) -> bool {
    let key = &operation.key[..];
    let end = &operation.range_end[..];
    // A range end of one zero byte means that the range has no upper bound.
    let extends_into_prefix = key < prefix && (end == b"\0" || end > prefix);
    key.starts_with(prefix) || extends_into_prefix
}

/// The size of the version that a put writes, and of a later tombstone. With `ignore_value`, it has a copy of the stored value.
fn written_bytes<B: AuthBackend>(backend: &B, put: &Operation) -> u64 {
    let length = put
        .value
        .as_ref()
        .map(|value| value.len())
        .or_else(|| backend.value_length(&put.key));
    (2 * (put.key.len() + KEY_OVERHEAD) + length.unwrap_or(0)) as u64
}

/// The maximum number of bytes that puts can add to the store. A key that is in both branches of a transaction counts
/// once. A value that does not grow adds nothing, so it can be written even when the storage limit is reached.
fn added_bytes<'a>(
    old_length: impl Fn(&[u8]) -> Option<usize>,
    puts: impl Iterator<Item = &'a Operation>,
) -> u64 {
    let key_and_value_length = |put: &'a Operation| {
        (
            &put.key[..],
            put.value.as_ref().map_or(0, |value| value.len()),
        )
    };
    let mut puts: Vec<(&[u8], usize)> = puts.map(key_and_value_length).collect();
    // Sort in descending order, so that deduplication keeps the longest value of each key.
    puts.sort_unstable_by(|a, b| b.cmp(a));
    puts.dedup_by_key(|(key, _)| *key);
    puts.into_iter()
        .map(|(key, value_length)| match old_length(key) {
            Some(old_length) => value_length.saturating_sub(old_length),
            None => key.len() + value_length + KEY_OVERHEAD,
        })
        .sum::<usize>() as u64
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::RangeRequest;

    use super::{description::operation, *};

    #[test]
    fn limit_shortens_only_unfiltered_scans_in_key_order() {
        let max_scanned_keys = |change: fn(&mut RangeRequest)| {
            let mut request = RangeRequest {
                range_end: "z".into(),
                limit: 5,
                ..RangeRequest::default()
            };
            change(&mut request);
            request.describe().scans.first().map(|scan| scan.max_keys)
        };
        // The limit bounds a plain range. With no limit, a filter or another sort order, all keys are scanned.
        assert_eq!(max_scanned_keys(|_| {}), Some(5));
        assert_eq!(max_scanned_keys(|r| r.limit = 0), Some(u64::MAX));
        assert_eq!(max_scanned_keys(|r| r.min_mod_revision = 9), Some(u64::MAX));
        let sort_by_create_revision: fn(&mut RangeRequest) = |r| r.sort_target = 2;
        assert_eq!(max_scanned_keys(sort_by_create_revision), Some(u64::MAX));
        // Counting keys and reading a single key are not scans.
        assert_eq!(max_scanned_keys(|r| r.count_only = true), None);
        assert_eq!(max_scanned_keys(|r| r.range_end.clear()), None);
    }

    #[test]
    fn range_counts_for_overlapping_prefixes() {
        // (key, range end, whether the range overlaps the prefix "b/")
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
