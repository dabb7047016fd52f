//! Admits one call: it passes rates, concurrency limits, the fair share and storage limits, in this order.

use std::{fmt, iter::once, sync::Arc, time::Duration};

use scopeguard::{ScopeGuard, guard};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{Account, Growth, Limiter, Subject, shares::Seat, stored::Reserved};

/// Maximum cost of the waiting calls of one client. Further calls that must wait are refused at once.
const MAX_WAITING_BYTES: usize = 16 << 20;
/// What a waiting call costs besides its request. So about 4000 small calls can wait.
const CALL_BYTES: usize = 4 << 10;
/// A call takes one seat, and another one for each of this many bytes of its request and its expected response.
const BYTES_PER_SEAT: usize = 16 << 10;
/// Or for each of this many keys that it goes through, if that is more.
const KEYS_PER_SEAT: u64 = 256;
/// And another one for each of this many operations of a transaction.
const OPERATIONS_PER_SEAT: usize = 4;
/// A write that is faster than this takes more seats, in proportion. A slow write mostly waits for disks and other
/// members, and many can share that wait. A fast one is mostly work, and 32 of them would keep the processors busy.
const SLOW_WRITE: Duration = Duration::from_millis(4);
/// So with the default seats, at least four small writes share a sync.
const MAX_WRITE_SEATS: u64 = 8;
/// A refusal for a rate is held back this long. A client that retries at once then costs little.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);
/// The time to wait after a refusal that no rate caused.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The part of its timeout that a call may wait. It needs time to run, and a refusal must arrive in time.
const MAX_WAIT_SHARE: f64 = 0.8;
/// The weight of the newest call in a moving average is one in this many.
const AVERAGE_WINDOW: u32 = 8;

/// What a call needs.
pub struct Demand<'a> {
    /// The caller.
    pub client: Arc<Account>,
    /// The result of [`Limiter::prefixes`].
    pub prefixes: Vec<Arc<Account>>,
    /// The size of its request.
    pub bytes: usize,
    /// The number of its operations on keys.
    pub operations: usize,
    /// How many keys of ranges it goes through, at most.
    pub scanned_keys: u64,
    /// Whether it ends as soon as the server can answer. Other calls, such as locks and streams, count only for rates.
    pub is_short: bool,
    /// Whether it goes through the log.
    pub is_write: bool,
    /// When the client gives up.
    pub deadline: Option<Instant>,
    /// What it can add to the keys under a prefix. It is called only for prefixes that have a limit.
    pub growth: Growth<'a>,
}

impl Demand<'_> {
    /// The caller's account, and then those of the prefixes.
    fn accounts(&self) -> impl Iterator<Item = &Arc<Account>> {
        once(&self.client).chain(&self.prefixes)
    }

    /// Its seats, if request and response have `bytes` together, and the client's writes take `write_time`.
    fn seats(&self, bytes: usize, write_time: Duration) -> u32 {
        let for_size = (self.scanned_keys / KEYS_PER_SEAT).max((bytes / BYTES_PER_SEAT) as u64);
        let mut seats = 1 + for_size + (self.operations / OPERATIONS_PER_SEAT) as u64;
        if self.is_write {
            let for_speed = SLOW_WRITE.div_duration_f64(write_time).ceil() as u64;
            seats = seats.max(for_speed.min(MAX_WRITE_SEATS));
        }
        u32::try_from(seats).unwrap_or(u32::MAX)
    }
}

/// The limit that refused a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// `requestsPerSecond`.
    Requests,
    /// `bytesPerSecond`.
    Bytes,
    /// `concurrentRequests`.
    Concurrency,
    /// `fairShare`.
    Share,
    /// Too many calls of the client wait already.
    Waiting,
    /// `watches`, with the limit.
    Watches(u64),
    /// `leases`, with the limit.
    Leases(u64),
    /// `storedBytes`.
    Stored {
        /// The prefix of the keys.
        prefix: String,
        /// What they take now, with the writes that are on their way.
        used: u64,
        /// The limit.
        limit: u64,
    },
}

/// Why a call is refused. It has had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The account that is at its limit.
    pub subject: Subject,
    /// The limit.
    pub reason: Reason,
    /// When the same call can pass. `None` if waiting does not help.
    pub retry_after: Option<Duration>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.subject)?;
        match &self.reason {
            Reason::Requests => write!(f, "is above its limit requestsPerSecond"),
            Reason::Bytes => write!(f, "is above its limit bytesPerSecond"),
            Reason::Concurrency => write!(f, "is at its limit concurrentRequests"),
            Reason::Share => write!(f, "uses its whole share of a busy server"),
            Reason::Waiting => write!(f, "has too many requests that wait for its limits"),
            Reason::Watches(limit) => write!(
                f,
                "is at its limit of {limit} watches: cancel one, or watch a prefix instead of many keys"
            ),
            Reason::Leases(limit) => write!(
                f,
                "is at its limit of {limit} leases: revoke one, or attach several keys to one lease"
            ),
            Reason::Stored {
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
    is_short: bool,
    /// The size of the response that the accounts were charged for.
    expected_bytes: usize,
    /// When it was admitted, if it is a short write.
    write_began: Option<Instant>,
    _permits: Vec<OwnedSemaphorePermit>,
    _seat: Option<Seat>,
    _reserved: Vec<Reserved>,
}

impl Permit {
    /// The caller's account, and then those of the prefixes.
    pub fn accounts(&self) -> impl Iterator<Item = &Arc<Account>> {
        once(&self.client).chain(&self.prefixes)
    }

    /// Ends the call with a response of this size.
    pub fn finish(self, response_bytes: usize) {
        let now = Instant::now();
        for account in self.accounts() {
            let mut state = account.lock();
            state.bytes += response_bytes as u64;
            if self.is_short {
                let decayed = state.response_bytes - state.response_bytes / AVERAGE_WINDOW as usize;
                state.response_bytes = decayed + response_bytes / AVERAGE_WINDOW as usize;
            }
            if let Some(began) = self.write_began {
                let decayed = state.write_time - state.write_time / AVERAGE_WINDOW;
                // One stall must not make the next hundred writes look slow.
                state.write_time = decayed + (now - began).min(2 * SLOW_WRITE) / AVERAGE_WINDOW;
            }
            if let Some(bucket) = &mut state.byte_rate {
                bucket.take(response_bytes as f64 - self.expected_bytes as f64, now);
            }
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        for account in self.accounts().filter(|_| self.is_short) {
            account.lock().running -= 1;
        }
    }
}

/// Counts a call among the waiting calls of its client, from its first wait on.
struct Waiting<'a> {
    client: &'a Account,
    cost: usize,
    has_begun: bool,
}

impl Waiting<'_> {
    fn begin(&mut self) -> Result<(), Refusal> {
        if self.has_begun {
            return Ok(());
        }
        let mut state = self.client.lock();
        if state.waiting_bytes > 0 && state.waiting_bytes + self.cost > MAX_WAITING_BYTES {
            drop(state);
            return Err(self.client.refuse(Reason::Waiting, Some(RETRY_AFTER)));
        }
        state.waiting_bytes += self.cost;
        self.has_begun = true;
        Ok(())
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.has_begun {
            self.client.lock().waiting_bytes -= self.cost;
        }
    }
}

impl Limiter {
    /// Waits until a call may run.
    ///
    /// # Errors
    /// It would wait for too long, or it would exceed the stored bytes.
    pub async fn admit(&self, demand: Demand<'_>) -> Result<Permit, Refusal> {
        let client = &demand.client;
        let now = Instant::now();
        let mut max_wait = self.accounts.read().rules.max_wait();
        if let Some(deadline) = demand.deadline {
            max_wait = max_wait.min(
                deadline
                    .saturating_duration_since(now)
                    .mul_f64(MAX_WAIT_SHARE),
            );
        }
        let until = now + max_wait;
        let mut waiting = Waiting {
            client,
            cost: CALL_BYTES + demand.bytes,
            has_begun: false,
        };

        let (expected_bytes, write_time, weight) = {
            let mut state = client.lock();
            state.called_at = Some(now);
            let expected = if demand.is_short {
                state.response_bytes
            } else {
                0
            };
            (expected, state.write_time, state.rule.weight())
        };
        let bytes = demand.bytes + expected_bytes;

        wait_for_rates(&demand, &mut waiting, bytes, now, max_wait).await?;
        let permits = acquire_concurrency(&demand, &mut waiting, until).await?;

        let width = demand.seats(bytes, write_time);
        let mut seat = Some(&self.shares)
            .filter(|_| demand.is_short)
            .and_then(|shares| shares.request_seats(client.id, weight, width, now));
        if let Some(seat) = seat.as_mut().filter(|seat| !seat.is_granted()) {
            waiting.begin()?;
            if timeout_at(until, seat.wait()).await.is_err() {
                return Err(client.refuse(Reason::Share, Some(RETRY_AFTER)));
            }
        }

        let reserved = self.reserve_storage(&demand, &mut waiting, until).await?;

        for account in demand.accounts() {
            let mut state = account.lock();
            state.requests += 1;
            state.delayed += u64::from(waiting.has_begun);
            state.bytes += demand.bytes as u64;
            state.running += u64::from(demand.is_short);
        }
        drop(waiting);
        Ok(Permit {
            client: demand.client,
            prefixes: demand.prefixes,
            is_short: demand.is_short,
            expected_bytes,
            write_began: (demand.is_short && demand.is_write).then(Instant::now),
            _permits: permits,
            _seat: seat,
            _reserved: reserved,
        })
    }

    /// Reserves the bytes that a call can add, under each storage limit that applies to it.
    async fn reserve_storage(
        &self,
        demand: &Demand<'_>,
        waiting: &mut Waiting<'_>,
        until: Instant,
    ) -> Result<Vec<Reserved>, Refusal> {
        let mut reserved = Vec::new();
        for account in demand.accounts() {
            let Some(limit) = account.lock().storage_limit.clone() else {
                continue;
            };
            let bytes = (demand.growth)(&limit.prefix);
            if bytes == 0 {
                continue;
            }
            if self.stored.bytes(&limit.prefix).is_none() {
                waiting.begin()?;
                // After that, only the bytes that were written since count.
                let _ = timeout_at(until, self.stored.wait_counted(&limit.prefix)).await;
            }
            let reservation = self.stored.reserve(&limit, bytes);
            reserved.push(reservation.map_err(|reason| account.refuse(reason, None))?);
        }
        Ok(reserved)
    }
}

/// Takes the tokens of a call of `bytes`, and waits until its rates allow it.
async fn wait_for_rates(
    demand: &Demand<'_>,
    waiting: &mut Waiting<'_>,
    bytes: usize,
    now: Instant,
    max_wait: Duration,
) -> Result<(), Refusal> {
    let Some((wait, account, reason)) = longest_wait(demand.accounts(), now) else {
        take_tokens(demand.accounts(), bytes, now);
        return Ok(());
    };
    let counted = waiting.begin();
    if wait > max_wait {
        let delay = counted.map_or(Duration::ZERO, |()| max_wait.min(REFUSAL_DELAY));
        sleep(delay).await;
        return Err(account.refuse(reason, Some(wait.saturating_sub(delay))));
    }
    counted?;

    take_tokens(demand.accounts(), bytes, now);
    // Otherwise a client that reconnects would wait for the calls that its old connection has lost.
    let refund = guard((), |()| return_tokens(demand.accounts(), bytes));
    sleep_until(now + wait).await;
    ScopeGuard::into_inner(refund);
    Ok(())
}

/// Takes a permit of each account that limits its concurrent requests. Only short calls need them.
async fn acquire_concurrency(
    demand: &Demand<'_>,
    waiting: &mut Waiting<'_>,
    until: Instant,
) -> Result<Vec<OwnedSemaphorePermit>, Refusal> {
    let mut permits = Vec::new();
    for account in demand.accounts().filter(|_| demand.is_short) {
        let Some(semaphore) = account.lock().concurrency.clone() else {
            continue;
        };
        if let Ok(permit) = Arc::clone(&semaphore).try_acquire_owned() {
            permits.push(permit);
            continue;
        }
        waiting.begin()?;
        let Ok(Ok(permit)) = timeout_at(until, semaphore.acquire_owned()).await else {
            return Err(account.refuse(Reason::Concurrency, Some(RETRY_AFTER)));
        };
        permits.push(permit);
    }
    Ok(permits)
}

/// The rate that makes a call wait the longest; `None` if it need not wait.
fn longest_wait<'a>(
    accounts: impl Iterator<Item = &'a Arc<Account>>,
    now: Instant,
) -> Option<(Duration, &'a Arc<Account>, Reason)> {
    let waits = accounts.flat_map(|account| {
        let state = &mut *account.lock();
        let rates = [
            (&mut state.request_rate, 1.0, Reason::Requests),
            (&mut state.byte_rate, 0.0, Reason::Bytes),
        ];
        rates.map(|(bucket, tokens, reason)| {
            Some((bucket.as_mut()?.wait_for(tokens, now), account, reason))
        })
    });
    waits
        .flatten()
        .max_by_key(|(wait, ..)| *wait)
        .filter(|(wait, ..)| !wait.is_zero())
}

/// Takes the tokens of a call of `bytes`.
///
/// Calls on other threads can take the same tokens between [`longest_wait`] and this. Later calls pay that debt.
fn take_tokens<'a>(accounts: impl Iterator<Item = &'a Arc<Account>>, bytes: usize, now: Instant) {
    charge(accounts, 1.0, bytes, now);
}

/// Undoes [`take_tokens`].
fn return_tokens<'a>(accounts: impl Iterator<Item = &'a Arc<Account>>, bytes: usize) {
    charge(accounts, -1.0, bytes, Instant::now());
}

fn charge<'a>(
    accounts: impl Iterator<Item = &'a Arc<Account>>,
    calls: f64,
    bytes: usize,
    now: Instant,
) {
    for account in accounts {
        let state = &mut *account.lock();
        let rates = [(&mut state.request_rate, 1), (&mut state.byte_rate, bytes)];
        for (bucket, tokens) in rates {
            if let Some(bucket) = bucket {
                bucket.take(calls * tokens as f64, now);
            }
        }
    }
}
