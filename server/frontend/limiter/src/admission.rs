//! Admits one call: it passes rates, concurrency limits, the fair share and storage limits, in this order.

use std::{fmt, iter::once, sync::Arc, time::Duration};

use budget::{Client, Held};
use scopeguard::{ScopeGuard, guard};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{Account, AddedBytesFn, Limiter, Room, Subject, stored::StorageReservation};

/// Maximum estimated memory of one client's waiting calls. Further calls that would wait are refused at once.
const MAX_WAITING_BYTES: usize = 16 << 20;
/// Estimated memory of a waiting call besides its request. So about 4000 small calls can wait.
const WAITING_CALL_OVERHEAD_BYTES: usize = 4 << 10;
/// A seat is the unit of the fair share of the server. A call takes one seat, and another one for each of this many
/// bytes of its request and its expected response.
const BYTES_PER_SEAT: usize = 16 << 10;
/// A call takes another seat for each of this many scanned keys, if that gives more seats than its bytes do.
const KEYS_PER_SEAT: u64 = 256;
/// A transaction takes another seat for each of this many operations.
const OPERATIONS_PER_SEAT: usize = 4;
/// A write that is faster than this takes proportionally more seats. Fast writes mostly use the CPU, so 32 of them at
/// once would saturate it. Slow writes mostly wait for disks and other members, so many can run at once.
const SLOW_WRITE: Duration = Duration::from_millis(4);
/// Maximum seats that a write takes for being fast. With the default 32 seats, four writes can still run at once and
/// share an fsync.
const MAX_WRITE_SEATS: u64 = 8;
/// A refusal by a rate limit is delayed this long, so that a client that retries at once causes little load.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);
/// The retry delay that is suggested after a refusal by a limit other than a rate.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The fraction of its timeout that a call may wait. The rest is left for running it, or for delivering a refusal.
const MAX_WAIT_FRACTION: f64 = 0.8;
/// In a moving average, the newest call has the weight `1 / AVERAGE_WINDOW`.
const AVERAGE_WINDOW: u32 = 8;

/// The facts about a call that decide whether and when it is admitted.
pub struct AdmissionRequest<'a> {
    /// The caller's account.
    pub client: Arc<Account>,
    /// Among the calls of an account that wait for seats, connections take turns.
    pub connection: Client,
    /// The accounts of the prefixes that the call uses, from [`Limiter::prefix_accounts`].
    pub prefixes: Vec<Arc<Account>>,
    /// The size of the request.
    pub bytes: usize,
    /// The number of the call's operations on keys.
    pub operations: usize,
    /// An upper bound of the number of keys that the call scans.
    pub scanned_keys: u64,
    /// Whether the call counts toward concurrency limits and the fair share. Locks and streams do not, as they run
    /// long.
    pub is_concurrency_limited: bool,
    /// Whether the call goes through the raft log.
    pub is_write: bool,
    /// The client's deadline.
    pub deadline: Option<Instant>,
    /// Returns the bytes that the call can add under a prefix. It is called only for prefixes with a storage limit.
    pub added_bytes_under: AddedBytesFn<'a>,
}

impl AdmissionRequest<'_> {
    /// The caller's account, and then those of the prefixes.
    fn accounts(&self) -> impl Iterator<Item = &Arc<Account>> {
        once(&self.client).chain(&self.prefixes)
    }

    /// The fair-share seats that the call needs. `bytes` is the size of its request and its expected response, and
    /// `average_write_time` is the average duration of the client's writes.
    fn seats(&self, bytes: usize, average_write_time: Duration) -> u32 {
        let seats_for_size =
            (self.scanned_keys / KEYS_PER_SEAT).max((bytes / BYTES_PER_SEAT) as u64);
        let mut seats = 1 + seats_for_size + (self.operations / OPERATIONS_PER_SEAT) as u64;
        if self.is_write {
            let seats_for_speed = SLOW_WRITE.div_duration_f64(average_write_time).ceil() as u64;
            seats = seats.max(seats_for_speed.min(MAX_WRITE_SEATS));
        }
        u32::try_from(seats).unwrap_or(u32::MAX)
    }
}

/// The limit that refused a call. The names in backticks are the fields of the limits file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// `requestsPerSecond`.
    Requests,
    /// `bytesPerSecond`.
    Bytes,
    /// `concurrentRequests`.
    Concurrency,
    /// `fairShare`.
    FairShare,
    /// Too many calls of the client wait already.
    TooManyWaiting,
    /// `watches`, with the limit.
    Watches(u64),
    /// `leases`, with the limit.
    Leases(u64),
    /// `storedBytes`.
    StoredBytes {
        /// The prefix of the keys.
        prefix: String,
        /// The bytes that the keys take, including those reserved by running writes.
        used: u64,
        /// The limit.
        limit: u64,
    },
    /// The keys of a prefix take much more of the store's quota than `storedBytes` counts.
    SmallKeys {
        /// The prefix of the keys.
        prefix: String,
    },
    /// A prefix with `storedBytes` would leave too little of the store's quota to the others.
    History {
        /// The prefix of the keys.
        prefix: String,
        /// The bytes of their history.
        bytes: u64,
    },
}

/// Why a call is refused. A refused call has had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The account that is at its limit.
    pub subject: Subject,
    /// The limit.
    pub reason: Reason,
    /// How long until a retry can succeed. `None` if waiting does not help.
    pub retry_after: Option<Duration>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.subject)?;
        match &self.reason {
            Reason::Requests => write!(f, "is above its limit requestsPerSecond"),
            Reason::Bytes => write!(f, "is above its limit bytesPerSecond"),
            Reason::Concurrency => write!(f, "is at its limit concurrentRequests"),
            Reason::FairShare => write!(f, "uses its whole share of a busy server"),
            Reason::TooManyWaiting => write!(f, "has too many requests that wait for its limits"),
            Reason::Watches(limit) => write!(
                f,
                "is at its limit of {limit} watches: cancel one, or watch a prefix instead of many keys"
            ),
            Reason::Leases(limit) => write!(
                f,
                "is at its limit of {limit} leases: revoke one, or attach several keys to one lease"
            ),
            Reason::SmallKeys { prefix } => write!(
                f,
                "has too many small keys under {prefix:?}: beside its limit storedBytes, the store must have room to \
                 delete them; keep fewer keys, or have the store compacted or its quota raised"
            ),
            Reason::History { prefix, bytes } => write!(
                f,
                "would leave others too little of the store's quota: the history under {prefix:?} takes {bytes} bytes; \
                 wait for the next compaction, or have the store compacted or its quota raised"
            ),
            Reason::StoredBytes {
                prefix,
                used,
                limit,
            } => write!(
                f,
                "would exceed its limit storedBytes: the keys under {prefix:?} take {used} of {limit} bytes; \
                 delete keys, or have the limit raised"
            ),
        }
    }
}

/// An admitted call. Dropping it ends the call.
pub struct Permit {
    client: Arc<Account>,
    prefixes: Vec<Arc<Account>>,
    is_concurrency_limited: bool,
    /// The size of the response that the accounts were charged for.
    expected_bytes: usize,
    /// When the call was admitted, if it is a write that counts toward concurrency limits.
    write_began: Option<Instant>,
    _concurrency_permits: Vec<OwnedSemaphorePermit>,
    _fair_share_seats: Option<Held>,
    storage_reservations: Vec<StorageReservation>,
}

impl Permit {
    /// The caller's account, and then those of the prefixes.
    pub fn accounts(&self) -> impl Iterator<Item = &Arc<Account>> {
        once(&self.client).chain(&self.prefixes)
    }

    /// Ends the call: charges the response's actual size, and updates the moving averages of each account.
    pub fn finish(self, response_bytes: usize) {
        let now = Instant::now();
        for account in self.accounts() {
            let mut state = account.lock();
            state.bytes += response_bytes as u64;
            if self.is_concurrency_limited {
                let decayed = state.average_response_bytes
                    - state.average_response_bytes / AVERAGE_WINDOW as usize;
                state.average_response_bytes = decayed + response_bytes / AVERAGE_WINDOW as usize;
            }
            if let Some(began) = self.write_began {
                let decayed = state.average_write_time - state.average_write_time / AVERAGE_WINDOW;
                // Cap the sample, so that one stall does not make the next hundred writes look slow.
                state.average_write_time =
                    decayed + (now - began).min(2 * SLOW_WRITE) / AVERAGE_WINDOW;
            }
            if let Some(bucket) = &mut state.byte_bucket {
                // Admission already charged the expected size, so charge or refund only the difference.
                bucket.take(response_bytes as f64 - self.expected_bytes as f64, now);
            }
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.is_concurrency_limited {
            for account in self.accounts() {
                account.lock().running -= 1;
            }
        }
    }
}

/// Counts a call's memory toward its client's limit for waiting calls, from the call's first wait until it is dropped.
struct WaitingCharge<'a> {
    client: &'a Account,
    cost_bytes: usize,
    has_waited: bool,
}

impl WaitingCharge<'_> {
    /// Starts counting the call, unless it is counted already. A client's only waiting call is never refused here.
    fn charge_once(&mut self) -> Result<(), Refusal> {
        if self.has_waited {
            return Ok(());
        }
        let mut state = self.client.lock();
        if state.waiting_bytes > 0 && state.waiting_bytes + self.cost_bytes > MAX_WAITING_BYTES {
            drop(state);
            return Err(self
                .client
                .refuse(Reason::TooManyWaiting, Some(RETRY_AFTER)));
        }
        state.waiting_bytes += self.cost_bytes;
        self.has_waited = true;
        Ok(())
    }
}

impl Drop for WaitingCharge<'_> {
    fn drop(&mut self) {
        if self.has_waited {
            self.client.lock().waiting_bytes -= self.cost_bytes;
        }
    }
}

impl Limiter {
    /// Waits until a call may run.
    ///
    /// # Errors
    /// The call would have to wait too long, or would exceed a storage limit.
    pub async fn admit(&self, request: AdmissionRequest<'_>) -> Result<Permit, Refusal> {
        let client = &request.client;
        let now = Instant::now();
        let (mut max_wait, seats) = {
            let accounts = self.accounts.read();
            (accounts.rules.max_wait(), accounts.seats.clone())
        };
        if let Some(deadline) = request.deadline {
            let time_left = deadline.saturating_duration_since(now);
            max_wait = max_wait.min(time_left.mul_f64(MAX_WAIT_FRACTION));
        }
        let wait_deadline = now + max_wait;
        let mut waiting = WaitingCharge {
            client,
            cost_bytes: WAITING_CALL_OVERHEAD_BYTES + request.bytes,
            has_waited: false,
        };

        // The response's size is not known yet, so charge the client's average now and correct it in `Permit::finish`.
        let (expected_bytes, average_write_time, weight) = {
            let mut state = client.lock();
            state.last_called_at = Some(now);
            let expected = if request.is_concurrency_limited {
                state.average_response_bytes
            } else {
                0
            };
            (expected, state.average_write_time, state.rule.weight())
        };
        let bytes = request.bytes + expected_bytes;

        wait_for_rates(&request, &mut waiting, bytes, now, max_wait).await?;
        let permits = acquire_concurrency(&request, &mut waiting, wait_deadline).await?;

        // Locks and streams take no seats of the fair share.
        let mut seat = None;
        if let Some(seats) = seats.filter(|_| request.is_concurrency_limited) {
            let count = request.seats(bytes, average_write_time);
            let holder = request.connection.weighted(client.id, weight);
            seat = seats.try_take(holder, count, now);
            if seat.is_none() {
                waiting.charge_once()?;
                let taken = timeout_at(wait_deadline, Box::pin(seats.take(holder, count))).await;
                seat =
                    Some(taken.map_err(|_| client.refuse(Reason::FairShare, Some(RETRY_AFTER)))?);
            }
        }

        let reserved = self
            .reserve_storage(&request, &mut waiting, wait_deadline)
            .await?;

        // The call is admitted.
        for account in request.accounts() {
            let mut state = account.lock();
            state.requests += 1;
            state.delayed += u64::from(waiting.has_waited);
            state.bytes += request.bytes as u64;
            state.running += u64::from(request.is_concurrency_limited);
        }
        drop(waiting);
        Ok(Permit {
            client: request.client,
            prefixes: request.prefixes,
            is_concurrency_limited: request.is_concurrency_limited,
            expected_bytes,
            write_began: (request.is_concurrency_limited && request.is_write).then(Instant::now),
            _concurrency_permits: permits,
            _fair_share_seats: seat,
            storage_reservations: reserved,
        })
    }

    /// Reserves the bytes that an admitted call writes under each prefix with a storage limit.
    ///
    /// # Errors
    /// The history of such a prefix takes too much of the room.
    pub fn reserve_room(
        &self,
        permit: &mut Permit,
        room: Room,
        written_under: AddedBytesFn<'_>,
    ) -> Result<(), Refusal> {
        for account in once(&permit.client).chain(&permit.prefixes) {
            let limit = account.lock().storage_limit.clone();
            if let Some(limit) = limit
                && let bytes @ 1.. = written_under(&limit.prefix)
            {
                let reserved = self.storage_usage.reserve_room(
                    limit,
                    bytes,
                    room,
                    &permit.storage_reservations,
                );
                permit
                    .storage_reservations
                    .push(reserved.map_err(|reason| account.refuse(reason, None))?);
            }
        }
        Ok(())
    }

    /// Reserves the bytes that a call can add, under each storage limit that applies to it.
    async fn reserve_storage(
        &self,
        request: &AdmissionRequest<'_>,
        waiting: &mut WaitingCharge<'_>,
        wait_deadline: Instant,
    ) -> Result<Vec<StorageReservation>, Refusal> {
        let mut reserved = Vec::new();
        for account in request.accounts() {
            let Some(limit) = account.lock().storage_limit.clone() else {
                continue;
            };
            let bytes = (request.added_bytes_under)(&limit.prefix);
            if bytes == 0 {
                continue;
            }
            if self.storage_usage.bytes(&limit.prefix).is_none() {
                waiting.charge_once()?;
                // Wait for the prefix's first scan. After a timeout, the limit covers only what was written since it
                // began.
                let _ = timeout_at(
                    wait_deadline,
                    self.storage_usage.wait_scanned(&limit.prefix),
                )
                .await;
            }
            let reservation = self.storage_usage.reserve(&limit, bytes);
            reserved.push(reservation.map_err(|reason| account.refuse(reason, None))?);
        }
        Ok(reserved)
    }
}

/// Takes the tokens for a call of `bytes`, and waits until the rate limits of all its accounts allow it.
async fn wait_for_rates(
    request: &AdmissionRequest<'_>,
    waiting: &mut WaitingCharge<'_>,
    bytes: usize,
    now: Instant,
    max_wait: Duration,
) -> Result<(), Refusal> {
    let Some((wait, account, reason)) = longest_wait(request.accounts(), now) else {
        take_tokens(request.accounts(), bytes, now);
        return Ok(());
    };
    let waiting_allowed = waiting.charge_once();
    if wait > max_wait {
        // Delay the refusal to slow down retries, unless the client already has too many waiting calls.
        let delay = waiting_allowed.map_or(Duration::ZERO, |()| max_wait.min(REFUSAL_DELAY));
        sleep(delay).await;
        return Err(account.refuse(reason, Some(wait.saturating_sub(delay))));
    }
    waiting_allowed?;

    take_tokens(request.accounts(), bytes, now);
    // Refund the tokens if the call is canceled while it waits. Otherwise a client that reconnects would have to wait
    // for the abandoned calls of its old connection.
    let refund = guard((), |()| return_tokens(request.accounts(), bytes));
    sleep_until(now + wait).await;
    // The wait is complete, so disarm the refund.
    ScopeGuard::into_inner(refund);
    Ok(())
}

/// Takes a permit of each account that limits its concurrent requests. Locks and streams need none.
async fn acquire_concurrency(
    request: &AdmissionRequest<'_>,
    waiting: &mut WaitingCharge<'_>,
    wait_deadline: Instant,
) -> Result<Vec<OwnedSemaphorePermit>, Refusal> {
    let mut permits = Vec::new();
    for account in request
        .accounts()
        .filter(|_| request.is_concurrency_limited)
    {
        let Some(semaphore) = account.lock().concurrency.clone() else {
            continue;
        };
        if let Ok(permit) = Arc::clone(&semaphore).try_acquire_owned() {
            permits.push(permit);
            continue;
        }
        waiting.charge_once()?;
        let Ok(Ok(permit)) = timeout_at(wait_deadline, semaphore.acquire_owned()).await else {
            return Err(account.refuse(Reason::Concurrency, Some(RETRY_AFTER)));
        };
        permits.push(permit);
    }
    Ok(permits)
}

/// The longest wait that any rate limit imposes, with the limit's account and reason; `None` if there is no wait.
fn longest_wait<'a>(
    accounts: impl Iterator<Item = &'a Arc<Account>>,
    now: Instant,
) -> Option<(Duration, &'a Arc<Account>, Reason)> {
    let waits = accounts.flat_map(|account| {
        let state = &mut *account.lock();
        // (bucket, tokens needed, reason). Bytes may go into debt, so their bucket only has to be out of debt.
        let buckets = [
            (&mut state.request_bucket, 1.0, Reason::Requests),
            (&mut state.byte_bucket, 0.0, Reason::Bytes),
        ];
        buckets.map(|(bucket, tokens, reason)| {
            Some((
                bucket.as_mut()?.time_until_available(tokens, now),
                account,
                reason,
            ))
        })
    });
    waits
        .flatten()
        .max_by_key(|(wait, ..)| *wait)
        .filter(|(wait, ..)| !wait.is_zero())
}

/// Takes the tokens of a call of `bytes`.
///
/// Calls on other threads can take the same tokens after [`longest_wait`]. The bucket then goes into debt, and later
/// calls wait longer.
fn take_tokens<'a>(accounts: impl Iterator<Item = &'a Arc<Account>>, bytes: usize, now: Instant) {
    charge(accounts, 1.0, bytes, now);
}

/// Undoes [`take_tokens`].
fn return_tokens<'a>(accounts: impl Iterator<Item = &'a Arc<Account>>, bytes: usize) {
    charge(accounts, -1.0, bytes, Instant::now());
}

/// Takes the tokens for `calls` calls of `bytes` each from all buckets. A negative `calls` refunds them.
fn charge<'a>(
    accounts: impl Iterator<Item = &'a Arc<Account>>,
    calls: f64,
    bytes: usize,
    now: Instant,
) {
    for account in accounts {
        let state = &mut *account.lock();
        let buckets = [
            (&mut state.request_bucket, 1),
            (&mut state.byte_bucket, bytes),
        ];
        for (bucket, tokens_per_call) in buckets {
            if let Some(bucket) = bucket {
                bucket.take(calls * tokens_per_call as f64, now);
            }
        }
    }
}
